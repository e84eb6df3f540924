//! Runs the scheduled maintenance tasks: pruning, defragmentation, compaction and drills. One agent
//! of the cluster performs each run.

use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::Client;
use etcdr_schemas::NoticeKind;
use etcdr_schemas::config::{Config, CopyConfig, OnStart};
use etcdr_setup::support::schedule::Schedule;
use etcdr_setup::trust::memory::Memory;
use etcdr_setup::{OperationError as _, alias};
use etcdr_upkeep::Error as UpkeepError;
use etcdr_upkeep::prune::{self, Rules, WhenFull};
use tokio::sync::watch;
use tokio::time::sleep;

use super::tasks::{NextScheduledRun, ScheduledRunTracker};
use super::{SharedState, defragmenting, drilling, monitor};
use crate::claims::{self, LockAcquisition};
use crate::event::{Event, PruneSummary};
use crate::{Error, maintenance};

/// The maximum time to sleep at once, because the system clock or the configuration may change.
const MAX_SCHEDULER_SLEEP: Duration = Duration::from_secs(1);
/// The delay before a blocked or failed maintenance run is retried.
const MAINTENANCE_RETRY_DELAY: Duration = Duration::from_secs(30);

/// A scheduled task other than taking a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MaintenanceTask {
    /// Applies the retention policy.
    Prune,
    /// Returns the free pages of the members' database files to the file system.
    Defragment,
    /// Discards old revisions from etcd.
    Compact,
    /// Restores a snapshot in a sandbox and verifies the result.
    Drill,
}

impl MaintenanceTask {
    pub(super) const ALL: [Self; 4] = [Self::Prune, Self::Defragment, Self::Compact, Self::Drill];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Prune => "prune",
            Self::Defragment => "defragment",
            Self::Compact => "compact",
            Self::Drill => "drill",
        }
    }

    /// Returns `true` if the task does its own cleanup when the agent stops, and so must not be
    /// dropped.
    const fn handles_shutdown(self) -> bool {
        matches!(self, Self::Defragment | Self::Drill)
    }

    /// Returns the task's cron expression and time zone, or `None` if the task is not scheduled.
    pub(super) fn cron_and_time_zone(self, config: &Config) -> Option<(&str, &str)> {
        let maintenance = &config.maintenance;
        match self {
            Self::Prune => {
                let cron = config.prune.cron.as_deref()?;
                Some((cron, config.prune.time_zone.as_str()))
            }
            Self::Defragment => {
                let defragment = maintenance.defragment.as_ref()?;
                Some((defragment.cron.as_str(), defragment.time_zone.as_str()))
            }
            Self::Compact => {
                let compact = maintenance.compact.as_ref()?;
                Some((compact.cron.as_str(), compact.time_zone.as_str()))
            }
            Self::Drill => {
                let cron = config.drills.cron.as_deref()?;
                Some((cron, config.drills.time_zone.as_str()))
            }
        }
    }
}

/// Runs `task` on its schedule for as long as it is configured. Runs that were missed before the
/// start are skipped, because maintenance is not urgent.
pub(super) async fn run_on_schedule(
    shared: Arc<SharedState>,
    task: MaintenanceTask,
    mut stop: watch::Receiver<bool>,
) {
    let mut ticks = ScheduledRunTracker::default();
    while !*stop.borrow() {
        let settings = shared.settings();
        let Some((cron, time_zone)) = task.cron_and_time_zone(&settings.config) else { return };
        let cluster = &settings.config.cluster;
        let Ok(schedule) = Schedule::plain(task.name(), cron, time_zone, cluster) else { return };

        let now = (shared.clock)();
        let wait = match ticks.next_run(&schedule, OnStart::Wait, now) {
            NextScheduledRun::Now(tick) => {
                let result = tokio::select! {
                    result = run_scheduled_maintenance(&shared, task, &schedule, tick) => result,
                    _ = stop.changed(), if !task.handles_shutdown() => return,
                };
                match result {
                    Ok(true) => {
                        ticks.mark_handled(tick);
                        continue;
                    }
                    // The reason has already been reported. Retry the same run.
                    Ok(false) => MAINTENANCE_RETRY_DELAY.min(settings.config.agent.takeover.0),
                    Err(Error::Stopping) => return,
                    Err(error) => {
                        tracing::warn!(
                            duty = task.name(),
                            %error,
                            "cannot acquire the lock for the maintenance task"
                        );
                        MAINTENANCE_RETRY_DELAY
                    }
                }
            }
            NextScheduledRun::At(time) => {
                (time - now).to_std().unwrap_or_default().min(MAX_SCHEDULER_SLEEP)
            }
            NextScheduledRun::Never => MAX_SCHEDULER_SLEEP,
        };

        tokio::select! {
            () = sleep(wait.max(Duration::from_millis(1))) => {}
            _ = stop.changed() => {}
        }
    }
}

/// Ensures that one agent of the cluster performs the run at `tick`. Returns `false` if the run
/// must be retried.
async fn run_scheduled_maintenance(
    shared: &Arc<SharedState>,
    task: MaintenanceTask,
    schedule: &Schedule,
    tick: DateTime<Utc>,
) -> Result<bool, Error> {
    match task {
        MaintenanceTask::Prune => {
            let result = run_under_lock(shared, task, tick, prune_all_repositories(shared)).await;
            if !result.as_ref().is_err_and(Error::is_storage_full) {
                return result;
            }
            // The lock only saves duplicate work, and only a prune can make space for it.
            prune_all_repositories(shared).await;
            Ok(true)
        }
        MaintenanceTask::Compact => run_under_lock(shared, task, tick, compact_etcd(shared)).await,
        // A defragmentation round releases its own lock when the agent stops.
        MaintenanceTask::Defragment => {
            defragmenting::run_scheduled_defragmentation(shared, schedule, tick).await
        }
        MaintenanceTask::Drill => drilling::run_scheduled_drill(shared, schedule, tick).await,
    }
}

/// Competes for the run's lock, and runs `work` if this agent acquires it. `work` must report its
/// own result.
async fn run_under_lock(
    shared: &Arc<SharedState>,
    task: MaintenanceTask,
    tick: DateTime<Utc>,
    work: impl Future<Output = ()>,
) -> Result<bool, Error> {
    let settings = shared.settings();
    let terms = monitor::resolve_lock_parameters(shared, &settings).await;
    let repository = settings.open().await?;

    let slot = claims::maintenance_lock_slot(shared.cluster_identity(), task.name(), tick);
    let acquisition = claims::acquire_run_lock(
        &repository,
        slot,
        &shared.identity,
        terms,
        &*shared.clock,
        |_| {},
    );
    let LockAcquisition::Held(held, _) = acquisition.await? else { return Ok(true) };

    tokio::select! {
        () = work => held.mark_run_complete(Vec::new()).await?,
        () = held.renew_until_lost() => return Err(held.lost_error()),
    }
    Ok(true)
}

/// Applies the retention policy of the primary repository, and of each replica that has one.
async fn prune_all_repositories(shared: &SharedState) {
    prune_primary_repository(shared).await;

    let settings = shared.settings();
    let mode = prune::Mode::Execute { by: Some(&shared.identity.name) };
    for CopyConfig { name, .. } in settings.config.copies() {
        let pruning = async {
            let replica_settings = settings.at(name).map_err(|error| error.to_string())?;
            let repository = alias::open_distinct(
                &replica_settings,
                shared.probe_writer_identity(),
                (shared.clock)(),
            )
            .await;
            let signer = settings.signing_key().map_err(|error| error.to_string())?;
            let repository = repository.map_err(|error| error.to_string())?.with_signer(signer);

            let cluster = &settings.config.cluster;
            let rules =
                Rules::from_config(&replica_settings.config).map_err(|error| error.to_string())?;
            let memory = Memory::from_settings(&replica_settings);
            let now = (shared.clock)();
            match prune::run(&repository, cluster, rules, &memory, now, mode, WhenFull::Fail).await
            {
                Err(UpkeepError::NoRule) => Ok(None),
                other => other.map(Some).map_err(|error| error.to_string()),
            }
        };

        match pruning.await {
            Ok(None) => {}
            Ok(Some(report)) => {
                let kept = report.totals.kept;
                let deleted = report.totals.deleted;
                tracing::info!(repository = name, kept, deleted, "applied the retention policy");
            }
            Err(error) => {
                shared.emit_event(&Event::PruneFailed { error: format!("{name}: {error}") });
            }
        }
    }
}

async fn prune_primary_repository(shared: &SharedState) {
    let settings = shared.settings();
    let cluster = &settings.config.cluster;

    let pruning = async {
        let open =
            async { Ok::<_, UpkeepError>((settings.open().await?, settings.signing_key()?)) };
        let (repository, signer) = open.await.map_err(|error| error.to_string())?;
        let repository = repository.with_signer(signer);

        let now = (shared.clock)();
        let mode = prune::Mode::Execute { by: Some(&shared.identity.name) };
        let memory = Memory::from_settings(&settings);
        let rules = Rules::from_config(&settings.config).map_err(|error| error.to_string())?;
        let run = prune::run(&repository, cluster, rules, &memory, now, mode, WhenFull::Fail);
        run.await.map_err(|error| error.to_string())
    };

    match pruning.await {
        Ok(report) => {
            for warning in &report.warnings {
                tracing::warn!(warning, "pruning finished with a warning");
            }
            for note in report.notices.iter().filter(|it| it.is(NoticeKind::PruneGracePeriod)) {
                tracing::info!(
                    note = note.text.to_string(),
                    "pruning left data within its grace period"
                );
            }
            shared.emit_event(&Event::Pruned(PruneSummary::from(&report)));
            shared.repository_changed.notify_one();
        }
        Err(error) => shared.emit_event(&Event::PruneFailed { error }),
    }
}

async fn compact_etcd(shared: &SharedState) {
    let settings = shared.settings();
    let Some(config) = &settings.config.maintenance.compact else { return };
    let compaction = async {
        let client = Client::connect(&settings.own_member()?).await?;
        Ok::<_, Error>(maintenance::compact(&client, config).await)
    };
    match compaction.await {
        Ok(Some(event)) => shared.emit_event(&event),
        Ok(None) => {}
        Err(error) => shared.emit_event(&Event::Compacted { result: Err(error.to_string()) }),
    }
}
