//! Takes scheduled and on-demand snapshots, and reports their results as events.

use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::save::ancestor::{AncestorCheck, Initiator};
use etcdr_backup::save::{self, AlwaysCommit, Gate, RetryBudget, SaveOutcome, SaveRequest};
use etcdr_backup::{Error as BackupError, verify};
use etcdr_repository::{Repository, Slot, StoreWatch};
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::claim::{ClaimRecord, ClaimStage, Trigger};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{Level, VerifyVerdict};
use etcdr_schemas::{Diagnose as _, NoProgress, Progress, SnapshotId};
use etcdr_setup::Error as SetupError;
use etcdr_setup::settings::Settings;
use etcdr_setup::support::schedule::Schedule;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::sleep;

use super::snapshot_turn::SnapshotTurn;
use super::tasks::{self, NextScheduledRun, ScheduledRunTracker};
use super::{
    SharedState, ShutdownPhase, heartbeat, monitor, pauses, snapshot_source, takeover, trust,
};
use crate::claims::{self, HeldRunLock, LockAcquisition};
use crate::event::{ClaimOutcome, Event, FailureCause, SavedSnapshot};
use crate::{Error, interlock};

/// The delay after which a scheduled run counts as overdue.
const RUN_OVERDUE_AFTER: TimeDelta = TimeDelta::minutes(1);

/// Ensures that this agent or another one takes the snapshot for the run at `tick`. Returns `false`
/// if the run must be retried.
async fn run_scheduled_snapshot(
    shared: &Arc<SharedState>,
    schedule: &Schedule,
    tick: DateTime<Utc>,
    mut stop: watch::Receiver<bool>,
) -> bool {
    let settings = shared.settings();
    if shared.primary_repository_state.should_fail_over(&settings) {
        for secondary in settings.config.copies().filter(|replica| replica.copy) {
            match save_to_secondary(shared, &secondary.name, schedule, tick).await {
                Ok(()) => return true,
                Err(Error::Stopping) => return false,
                Err(error) => shared.emit_event(&Event::SaveFailed {
                    schedule: Some(schedule.name().to_owned()),
                    error: format!(
                        "cannot save to secondary repository {}: {error}",
                        secondary.name
                    ),
                    cause: FailureCause::Other,
                    again: true,
                }),
            }
        }
    }

    let outcome = tokio::select! {
        outcome = try_save_to_primary(shared, schedule, tick, &mut stop) => outcome,
        () = shared.primary_repository_state.wait_until_failover_due(&settings) => return false,
    };
    match outcome {
        Ok(is_done) => is_done,
        Err(error) => {
            let schedule = schedule.name().to_owned();
            let holder = None;
            shared.report_store_failure(&error, error.is_refused_write());
            shared.emit_event(&Event::Claim {
                schedule,
                tick,
                outcome: ClaimOutcome::Failed,
                holder,
            });
            false
        }
    }
}

/// Competes for the run's lock in the primary repository, and takes the snapshot if this agent
/// acquires the lock. Returns `true` if the run needs no further attempt.
async fn try_save_to_primary(
    shared: &Arc<SharedState>,
    schedule: &Schedule,
    tick: DateTime<Utc>,
    stop: &mut watch::Receiver<bool>,
) -> Result<bool, Error> {
    let settings = shared.settings();
    let terms = monitor::resolve_lock_parameters(shared, &settings).await;
    let repository = settings.open().await?;
    if pauses::is_paused_cluster_wide(shared, &repository, schedule.name()).await {
        return Ok(false);
    }

    let lineage = shared.cluster_identity();
    let slot = Slot { lineage, schedule: schedule.name().to_owned(), tick };
    let on_other_holder = |record: &ClaimRecord| {
        shared.peer_inactivity.record_activity();
        if record.agent == shared.identity.name && record.stage.is_open() {
            shared.emit_event(&Event::NameTwice { name: record.agent.clone() });
        }
    };
    let acquisition = claims::acquire_run_lock(
        &repository,
        slot.clone(),
        &shared.identity,
        terms,
        &*shared.clock,
        on_other_holder,
    );
    let result = tokio::select! {
        result = acquisition => result?,
        () = tasks::wait_until_next_run_due(shared, schedule, tick) => return Ok(true),
        _ = stop.changed() => return Ok(false),
    };

    let emit_claim = |outcome, holder| {
        let schedule = schedule.name().to_owned();
        shared.emit_event(&Event::Claim { schedule, tick, outcome, holder });
    };
    match result {
        LockAcquisition::RunAlreadyComplete(record) => {
            let is_other_agent = record.instance != shared.identity.instance_id;
            if is_other_agent {
                shared.peer_inactivity.record_activity();
            }

            let outcome = if is_other_agent { ClaimOutcome::Lost } else { ClaimOutcome::Done };
            emit_claim(outcome, is_other_agent.then_some(record.agent));
            shared.repository_changed.notify_one();
            Ok(true)
        }
        LockAcquisition::Held(held, outcome) => {
            // The schedule may have been paused while this agent waited for the lock.
            if pauses::is_paused_cluster_wide(shared, &repository, schedule.name()).await {
                held.release(&"the schedule is paused for all agents").await?;
                return Ok(false);
            }

            emit_claim(outcome, None);
            emit_clock_skew(shared, &repository, &slot).await;
            let destination = SnapshotDestination { repository: &repository, secondary_name: None };
            let result = save_under_lock(shared, destination, &held, schedule.name(), tick).await;
            match result {
                Err(Error::ClaimLost { .. }) => emit_claim(ClaimOutcome::LostLater, None),
                // The next attempt competes for the lock of that cluster.
                Err(Error::OtherCluster { cluster_id }) => shared.set_cluster_id(cluster_id),
                _ => {}
            }

            shared.repository_changed.notify_one();
            Ok(result.is_ok())
        }
    }
}

/// Ensures that the run at `tick` has a snapshot in the secondary repository `name`.
async fn save_to_secondary(
    shared: &Arc<SharedState>,
    name: &str,
    schedule: &Schedule,
    tick: DateTime<Utc>,
) -> Result<(), Error> {
    // Delays of the secondary repository must not be reported as delays of the primary.
    let settings = Settings { watch: StoreWatch::default(), ..shared.settings().at(name)? };
    let terms = monitor::resolve_lock_parameters(shared, &settings).await;
    let repository = settings.open().await?;

    let slot = Slot {
        lineage: monitor::resolve_cluster_identity(shared).await,
        schedule: schedule.name().to_owned(),
        tick,
    };
    let acquisition = claims::acquire_run_lock(
        &repository,
        slot,
        &shared.identity,
        terms,
        &*shared.clock,
        |_| {},
    );
    let result = tokio::select! {
        result = acquisition => result?,
        () = tasks::wait_until_next_run_due(shared, schedule, tick) => return Ok(()),
        () = shared.wait_for_shutdown(ShutdownPhase::Draining) => return Err(Error::Stopping),
    };

    let ids = match result {
        LockAcquisition::RunAlreadyComplete(ClaimRecord {
            stage: ClaimStage::Done { ids },
            ..
        }) => ids,
        LockAcquisition::RunAlreadyComplete(_) => Vec::new(),
        LockAcquisition::Held(held, _) => {
            let destination =
                SnapshotDestination { repository: &repository, secondary_name: Some(name) };
            save_under_lock(shared, destination, &held, schedule.name(), tick).await?
        }
    };

    shared.report_newest_snapshot_in(name, &repository).await;
    for id in ids {
        shared.emit_event(&Event::FailedOver { repository: name.to_owned(), id });
    }
    Ok(())
}

/// The repository to which a snapshot is saved.
#[derive(Clone, Copy)]
struct SnapshotDestination<'a> {
    repository: &'a Repository,
    /// The name of the secondary repository, or `None` for the primary repository.
    secondary_name: Option<&'a str>,
}

/// Reports the difference between the local clock and the storage backend's clock, measured on the
/// lock record that was just written.
async fn emit_clock_skew(shared: &SharedState, repository: &Repository, slot: &Slot) {
    if let Ok(Some(claim)) = repository.newest_claim(slot).await {
        let seconds = (claim.record.written_at - claim.stored_at).num_seconds();
        shared.emit_event(&Event::ClockSkew { seconds });
    }
}

/// Takes the snapshot for a scheduled run while renewing its lock. Then marks the run as complete,
/// or releases the lock if the snapshot failed.
async fn save_under_lock(
    shared: &SharedState,
    destination: SnapshotDestination<'_>,
    held: &HeldRunLock<'_>,
    schedule: &str,
    tick: DateTime<Utc>,
) -> Result<Vec<SnapshotId>, Error> {
    let trigger = Trigger {
        agent: shared.identity.name.clone(),
        schedule: Some(schedule.to_owned()),
        tick: Some(tick),
    };
    let work = async {
        let progress: Arc<dyn Progress> = Arc::new(NoProgress);
        let wait = wait_for_defragmentation(
            shared,
            destination.repository,
            Some(schedule),
            &progress,
            ShutdownPhase::Draining,
        );
        wait.await.map_err(|error| report_aborted_snapshot(shared, schedule, error))?;
        let _save_guard = shared.snapshot_defragment_mutex.lock().await;
        if let Some(id) = find_covering_snapshot(shared, held.slot(), tick) {
            tracing::info!(
                schedule,
                tick = tick.to_rfc3339(),
                %id,
                "skipping the overdue run because a recent snapshot already covers it"
            );
            return Ok(vec![id]);
        }
        save_with_retries(shared, destination, trigger, held).await
    };

    let result = tokio::select! {
        result = work => result,
        // If the lock is lost, stop immediately, because another agent will perform this run.
        () = held.renew_until_lost() => {
            Err(report_aborted_snapshot(shared, schedule, held.lost_error()))
        }
        () = shared.wait_for_shutdown(ShutdownPhase::Aborting) => {
            Err(report_aborted_snapshot(shared, schedule, Error::Stopping))
        }
    };

    match result {
        Ok(ids) => {
            // Even if this write fails, other agents can see that the run is complete, because the
            // lock record contains the snapshot ID and the manifest exists.
            if let Err(error) = held.mark_run_complete(ids.clone()).await {
                tracing::warn!(%error, "cannot mark the lock as completed");
            }
            Ok(ids)
        }
        Err(error) => {
            if !is_lock_lost_or_commit_uncertain(&error)
                && let Err(error) = held.release(&error).await
            {
                tracing::warn!(%error, "cannot release the lock");
            }
            Err(error)
        }
    }
}

/// Returns a snapshot that makes the overdue run at `tick` unnecessary. After a restore or agent
/// downtime, every schedule has an overdue run, and one snapshot covers all of them.
fn find_covering_snapshot(
    shared: &SharedState,
    slot: &Slot,
    tick: DateTime<Utc>,
) -> Option<SnapshotId> {
    let (id, cluster_id) = (*shared.last_saved_snapshot.borrow())?;
    let is_same_cluster = cluster_id.is_some() && cluster_id == slot.lineage.cluster_id;
    let covers_run =
        is_same_cluster && (shared.clock)() - tick > RUN_OVERDUE_AFTER && id.time() >= tick;
    covers_run.then_some(id)
}

/// Waits until no agent is defragmenting. The caller must already hold the snapshot lock.
///
/// A storage failure ends the wait without an error, so that the snapshot is still taken. The only
/// error is [`Error::Stopping`], which is returned when the shutdown reaches `abort_phase`.
async fn wait_for_defragmentation(
    shared: &SharedState,
    repository: &Repository,
    schedule: Option<&str>,
    progress: &Arc<dyn Progress>,
    abort_phase: ShutdownPhase,
) -> Result<(), Error> {
    let settings = shared.settings();
    let lineage = shared.cluster_identity();
    let takeover = settings.config.agent.takeover.0;

    let mut has_waited = false;
    let on_wait = |record: &ClaimRecord| {
        has_waited = true;
        let schedule = schedule.map(str::to_owned);
        let holder = record.agent.clone();
        shared.emit_event(&Event::SaveWaits { schedule, holder });
        progress.begin(interlock::DEFRAGMENTATION_WAIT_STAGE, None);
    };

    let liveness = &shared.defragmentation_liveness;
    let wait =
        interlock::wait_for_defragmentation(repository, &lineage, liveness, takeover, on_wait);
    let result = tokio::select! {
        result = wait => result,
        () = shared.wait_for_shutdown(abort_phase) => Err(Error::Stopping),
    };
    if has_waited {
        progress.end();
    }

    match result {
        Err(Error::Stopping) => Err(Error::Stopping),
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot check for a running defragmentation; taking the snapshot anyway"
            );
            Ok(())
        }
        Ok(()) => Ok(()),
    }
}

/// Reports `error` for a snapshot that was aborted before it could report a failure itself. Returns
/// the same error.
fn report_aborted_snapshot(shared: &SharedState, schedule: &str, error: Error) -> Error {
    shared.report_snapshot_failure(Some(schedule), &error, false);
    error
}

/// Returns `true` if the lock was lost or the snapshot may have been committed. In both cases, the
/// agent must neither retry nor modify the lock.
const fn is_lock_lost_or_commit_uncertain(error: &Error) -> bool {
    matches!(
        error,
        Error::ClaimLost { .. }
            | Error::Backup(BackupError::CommitUnsure { .. })
            | Error::Setup(SetupError::Repository(etcdr_repository::Error::CommitUnsure { .. }))
    )
}

/// Saves a snapshot, retrying transient failures a limited number of times.
async fn save_with_retries(
    shared: &SharedState,
    destination: SnapshotDestination<'_>,
    trigger: Trigger,
    held: &HeldRunLock<'_>,
) -> Result<Vec<SnapshotId>, Error> {
    // The delay grows with each retry, so that an overloaded etcd or storage backend can recover.
    let mut tries = RetryBudget::new(&shared.settings().config.capture);
    let gate = RunGate { shared, held };
    loop {
        gate.check_cluster_id().await?;

        let progress: Arc<dyn Progress> = Arc::new(NoProgress);
        let cause = (trigger.clone(), Initiator::Automatic);
        let result = save_snapshot(shared, destination, cause, &progress, &gate).await;
        let error = match result {
            Ok(saved) => return Ok(saved.iter().map(|saved| saved.manifest.id).collect()),
            Err(error @ Error::OtherCluster { .. }) => return Err(error),
            // The caller reports the error and tries the next repository.
            Err(error) if destination.secondary_name.is_some() => return Err(error),
            Err(error) => error,
        };

        let is_final = is_lock_lost_or_commit_uncertain(&error) || error.is_permanent();
        let retry_delay = if is_final { None } else { tries.next_delay((shared.random_u32)()) };
        shared.report_snapshot_failure(trigger.schedule.as_deref(), &error, retry_delay.is_some());
        let Some(retry_delay) = retry_delay else { return Err(error) };
        tokio::select! {
            () = sleep(retry_delay) => {}
            () = shared.wait_for_shutdown(ShutdownPhase::Draining) => return Err(error),
        }
    }
}

/// Permits the commit of a scheduled snapshot while this agent holds the right lock for the run.
struct RunGate<'a> {
    shared: &'a SharedState,
    held: &'a HeldRunLock<'a>,
}

impl RunGate<'_> {
    /// Returns [`Error::OtherCluster`] if the lock was acquired without a cluster ID and the ID is
    /// now available. Agents that have the ID use another lock, for which this agent must compete.
    async fn check_cluster_id(&self) -> Result<(), Error> {
        if self.held.slot().lineage.cluster_id.is_none()
            && let Some(cluster_id) =
                monitor::resolve_cluster_identity(self.shared).await.cluster_id
        {
            return Err(Error::OtherCluster { cluster_id });
        }
        Ok(())
    }
}

impl Gate for RunGate<'_> {
    type Error = Error;

    fn may_commit<'a>(
        &'a self,
        manifest: &'a Manifest,
    ) -> BoxFuture<'a, Result<Option<Duration>, Error>> {
        Box::pin(async move {
            // A member that returned during the attempt sent the snapshot, but not its status.
            if manifest.cluster_id.is_none() {
                self.check_cluster_id().await?;
            }
            self.held.may_commit(manifest).await
        })
    }
}

/// Counts a snapshot as in progress until the guard is dropped. Replication waits for such
/// snapshots.
struct SnapshotInProgressGuard<'a>(&'a watch::Sender<usize>);

impl<'a> SnapshotInProgressGuard<'a> {
    fn new(saves: &'a watch::Sender<usize>) -> Self {
        saves.send_modify(|count| *count = count.saturating_add(1));
        Self(saves)
    }
}

impl Drop for SnapshotInProgressGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count = count.saturating_sub(1));
    }
}

/// Makes one attempt to save a snapshot, verifies the result, and emits the related events.
async fn save_snapshot(
    shared: &SharedState,
    destination: SnapshotDestination<'_>,
    (trigger, initiator): (Trigger, Initiator),
    progress: &Arc<dyn Progress>,
    gate: &impl Gate<Error: Into<Error>>,
) -> Result<Vec<SaveOutcome>, Error> {
    let settings = shared.settings();
    let _active_save = SnapshotInProgressGuard::new(&shared.snapshots_in_progress);
    let schedule = trigger.schedule.clone();
    shared.emit_event(&Event::SaveBegan { schedule: schedule.clone() });

    let SnapshotDestination { repository, secondary_name } = destination;
    let (recipients, warning) = if secondary_name.is_some() {
        (shared.primary_repository_state.recipients(&settings)?, None)
    } else {
        let chosen = trust::resolve_recipients(shared, &settings, repository).await?;
        let warning = chosen.warning().cloned();
        (chosen.recipients, warning)
    };

    let nonce = (shared.random_u32)();
    let version = &shared.tool_version;
    let mut request = SaveRequest::new(&settings, recipients, nonce, version, (shared.clock)())?;
    request.trigger = Some(trigger);
    snapshot_source::choose_source(shared, &settings, &mut request)?;
    let failures = shared.upkeep.failed_ancestor_checks.clone();
    let check = AncestorCheck::new(&settings, initiator).with_failures(failures);
    let save = save::save(repository, request, Some(&check), &*shared.clock, progress, gate);
    let mut saved = takeover::save_unless_waiting(shared, initiator, Box::pin(save)).await?;

    for snapshot in &saved {
        emit_snapshot_saved(shared, &schedule, snapshot, secondary_name.is_some());
    }

    // If the members disagree, there are several snapshots, and none of them can cover another
    // schedule's run.
    let healthy =
        saved.first().filter(|snapshot| saved.len() == 1 && snapshot.manifest.suspect.is_empty());
    let ids = healthy.map(|snapshot| (snapshot.manifest.id, snapshot.manifest.cluster_id));
    shared.last_saved_snapshot.send_replace(ids);
    verify_and_send_heartbeat(shared, repository, &saved).await;

    // The status page reports this warning separately. Attach it here for the requester.
    if let Some(first) = saved.first_mut() {
        first.notices.extend(warning);
    }
    Ok(saved)
}

fn emit_snapshot_saved(
    shared: &SharedState,
    schedule: &Option<String>,
    saved: &SaveOutcome,
    failed_over: bool,
) {
    if let Some(hash_kv) = saved.manifest.compared_hashes() {
        let members: Vec<_> = hash_kv.dissented.iter().map(|dissent| dissent.member_id).collect();
        let revision = hash_kv.revision;
        shared.outvoted_members().record(revision, &hash_kv.agreed, &hash_kv.dissented);
        shared.emit_event(&Event::Dissent { members, revision });
    }

    let snapshot = SavedSnapshot {
        schedule: schedule.clone(),
        manifest: saved.manifest.clone(),
        stages: saved.stages,
        notices: saved.notices.iter().filter(|notice| notice.is_warning()).cloned().collect(),
        lineage: saved.lineage(),
        without_quorum: saved.without_quorum,
        failed_over,
    };
    shared.emit_event(&Event::Saved(Box::new(snapshot)));
}

/// Verifies new snapshots at the configured level. Sends the heartbeat (a dead man's switch) only
/// if all of them are healthy.
async fn verify_and_send_heartbeat(
    shared: &SharedState,
    repository: &Repository,
    saved: &[SaveOutcome],
) {
    let settings = shared.settings();
    let level = settings.config.watch.verify;
    let mut is_healthy = saved.iter().all(|saved| saved.manifest.suspect.is_empty());

    for snapshot in saved {
        let id = snapshot.manifest.id;
        // The save has read the object back, which verifies the snapshot at level `object`.
        let verdict = match level {
            Level::Manifest | Level::Object => VerifyVerdict::Good,
            _ => verify_snapshot(shared, repository, id, level).await.0,
        };
        // If the deeper check could not run, the snapshot is still verified at level `object`.
        is_healthy &= !matches!(verdict, VerifyVerdict::Damaged(_));
        shared.emit_event(&Event::Verified { id, level: level.max(Level::Object), verdict });
    }

    if is_healthy && let Some(saved) = saved.first() {
        heartbeat::send(shared, &saved.manifest).await;
    }
}

/// Verifies a stored snapshot. If the check could not be performed, also returns the reason.
pub(super) async fn verify_snapshot(
    shared: &SharedState,
    repository: &Repository,
    id: SnapshotId,
    level: Level,
) -> (VerifyVerdict, Option<Error>) {
    let settings = shared.settings();
    let now = (shared.clock)();
    let verification = async {
        let identities = settings.identities()?;
        let progress: Arc<dyn Progress> = Arc::new(NoProgress);
        let cluster = &settings.config.cluster;
        let report =
            verify::snapshot(repository, cluster, &id, level, &identities, &progress, now).await?;
        verify::remember(&settings, &id, &report);
        Ok::<_, Error>(report.findings)
    };

    match verification.await {
        Ok(findings) => (verify::verdict::<Error>(&findings, Ok(())), None),
        Err(error) => (verify::verdict(&[], Err(&error)), Some(error)),
    }
}

// The loop of a snapshot schedule.

/// The maximum time to sleep at once, because the system clock may jump or the configuration may
/// change.
const MAX_SCHEDULER_SLEEP: Duration = Duration::from_secs(1);
/// The backoff between attempts at a failed run.
const SNAPSHOT_RETRY_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(1), most: Duration::from_secs(60) };

/// Performs each run of the schedule `name` once. Returns when the agent stops or the schedule is
/// removed from the configuration.
pub(super) async fn run_snapshot_schedule(
    shared: Arc<SharedState>,
    name: String,
    mut stop: watch::Receiver<bool>,
) {
    let mut ticks = ScheduledRunTracker::default();
    let mut failures = 0;
    while !*stop.borrow() {
        let settings = shared.settings();
        let Some(config) = settings.schedule(&name) else { return };
        let Ok(schedule) = Schedule::parse(config, &settings.config.cluster) else { return };

        let now = (shared.clock)();
        let is_paused = shared.is_paused_locally(&name) || shared.cluster_pause(&name).is_some();
        let next = if is_paused || shared.living_ancestor().is_some() {
            NextScheduledRun::Never
        } else {
            ticks.next_run(&schedule, config.on_start, now)
        };

        let wait = match next {
            NextScheduledRun::Now(tick) => {
                let is_done = run_scheduled_snapshot(&shared, &schedule, tick, stop.clone()).await;
                if is_done {
                    ticks.mark_handled(tick);
                    failures = 0;
                    continue;
                }
                failures += 1;
                SNAPSHOT_RETRY_BACKOFF.pause(failures, (shared.random_u32)())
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

// Unscheduled snapshots: on demand, and at shutdown.

/// Takes the snapshot that an operator has asked for.
pub(super) async fn take_requested_snapshot(
    shared: &SharedState,
    progress: &Arc<dyn Progress>,
) -> Result<Vec<SaveOutcome>, Error> {
    take_unscheduled_snapshot(
        shared,
        Initiator::Operator,
        None,
        None,
        progress,
        ShutdownPhase::Draining,
    )
    .await
}

/// Takes a snapshot that the agent needs immediately, outside any schedule.
pub(super) async fn take_on_demand_snapshot(
    shared: &SharedState,
    progress: &Arc<dyn Progress>,
) -> Result<Vec<SaveOutcome>, Error> {
    take_unscheduled_snapshot(
        shared,
        Initiator::Automatic,
        None,
        None,
        progress,
        ShutdownPhase::Draining,
    )
    .await
}

/// Like [`take_on_demand_snapshot`], but saves nothing if another agent has just started one.
pub(super) async fn take_snapshot_in_turn(
    shared: &SharedState,
    turn: &SnapshotTurn,
) -> Result<Vec<SaveOutcome>, Error> {
    let progress: Arc<dyn Progress> = Arc::new(NoProgress);
    take_unscheduled_snapshot(
        shared,
        Initiator::Automatic,
        None,
        Some(turn),
        &progress,
        ShutdownPhase::Draining,
    )
    .await
}

/// Takes a final snapshot before the agent stops, if any schedule sets `on_shutdown`.
pub(super) async fn take_shutdown_snapshot(shared: &SharedState) {
    let settings = shared.settings();
    let Some(schedule) = settings.config.schedules.iter().find(|schedule| schedule.on_shutdown)
    else {
        return;
    };

    let name = Some(schedule.name.clone());
    let progress: Arc<dyn Progress> = Arc::new(NoProgress);
    let snapshot = take_unscheduled_snapshot(
        shared,
        Initiator::Automatic,
        name,
        None,
        &progress,
        ShutdownPhase::Aborting,
    );
    if let Err(error) = snapshot.await {
        shared.report_snapshot_failure(Some(&schedule.name), &error, false);
    }
}

/// Takes a snapshot under a new lock, which keeps other agents from defragmenting. Stops waiting
/// for a running defragmentation when the shutdown reaches `abort_phase`.
async fn take_unscheduled_snapshot(
    shared: &SharedState,
    initiator: Initiator,
    schedule: Option<String>,
    turn: Option<&SnapshotTurn>,
    progress: &Arc<dyn Progress>,
    abort_phase: ShutdownPhase,
) -> Result<Vec<SaveOutcome>, Error> {
    let trigger = Trigger { agent: shared.identity.name.clone(), schedule, tick: None };
    let settings = shared.settings();
    let repository = &settings.open().await?;
    let slot = Slot {
        lineage: monitor::resolve_cluster_identity(shared).await,
        schedule: interlock::ON_DEMAND_LOCK_NAME.to_owned(),
        tick: (shared.clock)(),
    };
    let terms = monitor::uncontended_lock_parameters(shared, &settings);
    let held =
        claims::acquire_unscheduled_lock(repository, slot, &shared.identity, terms, &*shared.clock)
            .await?;

    if let Some(turn) = turn
        && turn.is_peer_taking_snapshot(shared, Some(held.slot())).await
    {
        return held.release(&"another agent is taking the snapshot").await.map(|()| Vec::new());
    }

    let work = async {
        let schedule = trigger.schedule.as_deref();
        wait_for_defragmentation(shared, repository, schedule, progress, abort_phase).await?;
        let _save_guard = shared.snapshot_defragment_mutex.lock().await;
        let destination = SnapshotDestination { repository, secondary_name: None };
        save_snapshot(shared, destination, (trigger, initiator), progress, &AlwaysCommit).await
    };
    tokio::pin!(work);
    let result = tokio::select! {
        result = &mut work => result,
        () = held.renew_until_lost() => {
            // No other agent takes over this lock. Finishing the snapshot is worth the risk that a
            // defragmentation round starts in the meantime.
            tracing::warn!("cannot renew the snapshot lock; continuing with the snapshot");
            work.await
        }
    };

    let unlock_result = match &result {
        Ok(saved) => {
            held.mark_run_complete(saved.iter().map(|saved| saved.manifest.id).collect()).await
        }
        Err(error) => held.release(error).await,
    };
    if let Err(error) = unlock_result {
        tracing::warn!(%error, "cannot release the snapshot lock");
    }
    result
}
