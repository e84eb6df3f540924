//! Replicates snapshots and the change archive to a secondary repository.
//!
//! Snapshots are copied after each save, and whenever the replica is missing any. Only one agent of
//! the cluster copies at a time, but every agent monitors the replication lag. A save never waits
//! for replication, whereas replication pauses during a save.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::archive::ArchiveProgress;
use etcdr_backup::lookup::replicas;
use etcdr_repository::{Lineage, Repository, Slot, StoreWatch};
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::config::CopyConfig;
use etcdr_schemas::report::{CopyOutcome, CopyReport, Level, VerifyVerdict};
use etcdr_schemas::{Diagnose as _, NoProgress, SnapshotId};
use etcdr_setup::alias;
use etcdr_setup::settings::Settings;
use etcdr_upkeep::Error as UpkeepError;
use etcdr_upkeep::copy::{
    Copied, CopiedUntil, CopyChanges, CopyContext, CopyRequest, Survey, Wanted,
};
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{SharedState, ShutdownPhase, monitor};
use crate::Error;
use crate::claims::{self, HeldRunLock};
use crate::event::{ArchiveReplication, CopyFailure, Event, SnapshotReplication};
use crate::interlock::{self, LockLivenessTracker};

/// The maximum interval between checks of a replica.
const REPLICA_CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// The interval between checks while snapshots are missing from the replica or replication is
/// failing.
const REPLICATION_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The time after which a batch starts no further snapshot, so that the replication status is
/// refreshed regularly.
const MAX_COPY_BATCH_DURATION: Duration = Duration::from_secs(60);
/// The delay before a corrupt snapshot is retried. It is long because each attempt reads the
/// snapshot data.
const CORRUPT_SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(6 * 3600);

/// The state of snapshot replication that is kept between passes.
#[derive(Default)]
struct ReplicationState {
    repository_comparison: Option<Survey>,
    lock_liveness: LockLivenessTracker,
    /// Snapshots that were corrupt or rejected, with the time of the failed attempt.
    uncopyable_snapshots: BTreeMap<SnapshotId, Instant>,
    /// Snapshots that exist only in the replica and need not be copied back to the primary.
    replica_only_snapshots: BTreeSet<SnapshotId>,
    status: SnapshotReplication,
}

/// Replicates snapshots to the repository `name` for as long as it is configured.
pub(super) async fn replicate_snapshots(
    shared: Arc<SharedState>,
    name: String,
    mut stop: watch::Receiver<bool>,
) {
    let mut state = ReplicationState::default();
    let mut last_saved = shared.last_saved_snapshot.subscribe();
    while !*stop.borrow() {
        let settings = shared.settings();
        let replica = settings.config.copies().find(|replica| replica.name == name);
        let Some(config) = replica.cloned() else {
            return shared.emit_event(&Event::CopiesForgotten { repository: name });
        };

        last_saved.mark_unchanged();
        let pass = run_replication_pass(&shared, &settings, &config, &mut state);
        let has_copied = tokio::select! {
            has_copied = pass => has_copied,
            () = shared.wait_for_shutdown(ShutdownPhase::Draining) => return,
        };
        if has_copied {
            continue;
        }

        let interval = match state.status.missing {
            0 if state.status.failure.is_none() => REPLICA_CHECK_INTERVAL,
            _ => REPLICATION_RETRY_INTERVAL,
        };
        tokio::select! {
            () = sleep(interval.min(config.within.0 / 3).max(Duration::from_secs(1))) => {}
            _ = last_saved.changed() => {}
            _ = stop.changed() => {}
        }
    }
}

impl SharedState {
    /// Finds the newest restorable snapshot of a secondary repository, for the status report.
    pub(super) async fn report_newest_snapshot_in(&self, name: &str, repository: &Repository) {
        let Lineage { name: cluster, cluster_id } = self.cluster_identity();
        match replicas::newest_restorable(repository, &cluster, cluster_id, (self.clock)()).await {
            Ok(snapshot) => {
                self.emit_event(&Event::NewestInSecondary {
                    repository: name.to_owned(),
                    snapshot,
                });
            }
            Err(error) => tracing::debug!(repository = name, %error, "cannot list the snapshots"),
        }
    }
}

/// Checks the replica once, reports its lag, and copies missing snapshots unless another agent is
/// doing so. Returns `true` if a snapshot was copied.
async fn run_replication_pass(
    shared: &Arc<SharedState>,
    settings: &Settings,
    config: &CopyConfig,
    state: &mut ReplicationState,
) -> bool {
    state.status.repository.clone_from(&config.name);
    state.status.url.clone_from(&config.url);
    state.status.within = config.within.0;

    let outcome = sync_replica(shared, settings, config, state).await;
    outcome.unwrap_or_else(|error| {
        let next = error.diagnosis().next;
        state.status.failure = Some(CopyFailure { error: error.to_string(), next });
        shared.emit_event(&Event::Copies(state.status.clone()));
        false
    })
}

/// Copies missing snapshots to the replica. If none were copied, copies any failover snapshots back
/// to the primary repository. Returns `true` if a snapshot was copied to the replica.
async fn sync_replica(
    shared: &Arc<SharedState>,
    settings: &Settings,
    config: &CopyConfig,
    state: &mut ReplicationState,
) -> Result<bool, Error> {
    let cluster = &settings.config.cluster;
    // Delays of the replica must not be reported as delays of the primary repository.
    let replica_settings = Settings { watch: StoreWatch::default(), ..settings.clone() };
    let from = match settings.open().await {
        Ok(from) => from,
        Err(error) => {
            // Without the primary repository, the copies are all that can be restored.
            if let Ok(secondary) = replica_settings.at(&config.name)?.open().await {
                shared.report_newest_snapshot_in(&config.name, &secondary).await;
            }
            return Err(error.into());
        }
    };

    let now = (shared.clock)();
    let surveyed = async {
        let to = alias::open_target(
            &replica_settings,
            &config.name,
            shared.probe_writer_identity(),
            now,
        )
        .await?;
        let survey = Survey::take(&from, &to, cluster, state.repository_comparison.take()).await?;
        Ok::<_, Error>((to, survey))
    };
    let (to, survey) = match surveyed.await {
        Ok(surveyed) => surveyed,
        Err(error) => {
            let repository = config.name.clone();
            shared.emit_event(&Event::NewestInSecondary { repository, snapshot: None });
            // The replica is unavailable, so estimate the lag from the snapshots that are newer
            // than its last known copy.
            let listing = from.list(cluster).await?;
            let since = replication_cutoff(config, now);
            let newer = listing.stored_at.iter().filter(|(id, stored_at)| {
                **stored_at >= since && state.status.newest.is_none_or(|newest| **id > newest)
            });
            state.status.waiting_since = newer.map(|(_, stored_at)| *stored_at).min();
            return Err(error);
        }
    };

    let ids = state.update_status(&survey, config, now);
    shared.report_newest_snapshot_in(&config.name, &to).await;
    shared.emit_event(&Event::Copies(state.status.clone()));

    let result = if ids.is_empty() || !config.copy {
        Ok(false)
    } else {
        copy_snapshots(shared, settings, config, (&from, &to), &survey, ids, state).await
    };
    let copy_back_result = match &result {
        Ok(false) if config.copy => {
            copy_back_to_primary(shared, config, (&to, &from), &survey, state).await
        }
        _ => Ok(()),
    };
    state.repository_comparison = Some(survey);
    copy_back_result.and(result)
}

/// Copies snapshots that were saved to the replica during a failover back to the primary
/// repository.
async fn copy_back_to_primary(
    shared: &Arc<SharedState>,
    config: &CopyConfig,
    (replica, primary): (&Repository, &Repository),
    survey: &Survey,
    state: &mut ReplicationState,
) -> Result<(), Error> {
    let settings = shared.settings();
    let now = (shared.clock)();
    let mut replica_only = survey.ids_in_target();
    let since = replication_cutoff(config, now);
    replica_only.retain(|id| id.time() >= since && !survey.inventory().entries.contains_key(id));

    // Select the snapshots that an agent saved directly to the replica.
    let cluster = &settings.config.cluster;
    let mut ids = Vec::new();
    for id in replica_only.difference(&state.replica_only_snapshots) {
        match replica.manifest(cluster, id).await.map(|loaded| loaded.manifest) {
            Ok(manifest)
                if manifest.trigger.is_some()
                    && manifest.repository_id.as_deref() == Some(replica.id()) =>
            {
                ids.push(*id);
            }
            Err(error) if !error.is_permanent() => return Err(error.into()),
            _ => {}
        }
    }

    if !ids.is_empty() {
        let deleted = primary.ledger(cluster).await?.deleted_ids();
        ids.retain(|id| !deleted.contains(id) && !state.uncopyable_snapshots.contains_key(id));
    }
    replica_only.retain(|id| !ids.contains(id));
    state.replica_only_snapshots = replica_only;
    if ids.is_empty() {
        return Ok(());
    }

    let primary = primary.clone().with_signer(settings.signing_key()?);
    let survey = Survey::take(replica, &primary, cluster, None).await?;
    copy_snapshots(
        shared,
        &settings,
        &settings.config.active_repository(),
        (replica, &primary),
        &survey,
        ids,
        state,
    )
    .await?;
    shared.repository_changed.notify_one();
    Ok(())
}

/// Returns the time before which missing snapshots are not replicated.
fn replication_cutoff(config: &CopyConfig, now: DateTime<Utc>) -> DateTime<Utc> {
    let span = TimeDelta::from_std(config.since.longest_span().0).unwrap_or(TimeDelta::MAX);
    now.checked_sub_signed(span).unwrap_or(DateTime::<Utc>::MIN_UTC)
}

impl ReplicationState {
    /// Updates the replication status from `survey`. Returns the missing snapshots that should be
    /// copied, newest first.
    fn update_status(
        &mut self,
        survey: &Survey,
        config: &CopyConfig,
        now: DateTime<Utc>,
    ) -> Vec<SnapshotId> {
        self.uncopyable_snapshots
            .retain(|_, failed_at| failed_at.elapsed() < CORRUPT_SNAPSHOT_RETRY_DELAY);

        let rows = survey.rows(&Wanted::Since(replication_cutoff(config, now)), now);
        let missing = rows.iter().filter(|row| row.outcome == CopyOutcome::Missing);
        let missing: Vec<_> = missing.map(|row| row.id).collect();

        let newest = survey.ids_in_target().last().copied();
        let stored_at = &survey.inventory().objects.stored_at;
        let newer = missing.iter().filter(|id| newest.is_none_or(|newest| **id > newest));
        self.status.newest = newest;
        self.status.waiting_since = newer.filter_map(|id| stored_at.get(id).copied()).min();
        self.status.missing = missing.len() as u64;
        self.status.failure = None;

        missing.into_iter().filter(|id| !self.uncopyable_snapshots.contains_key(id)).collect()
    }
}

/// Copies the snapshots `ids`, unless another agent is already copying. Returns `true` if any
/// snapshot was copied.
async fn copy_snapshots(
    shared: &Arc<SharedState>,
    settings: &Settings,
    config: &CopyConfig,
    (from, to): (&Repository, &Repository),
    survey: &Survey,
    ids: Vec<SnapshotId>,
    state: &mut ReplicationState,
) -> Result<bool, Error> {
    let Some(held) =
        try_acquire_replication_lock(shared, settings, (from, to), &mut state.lock_liveness)
            .await?
    else {
        return Ok(false);
    };

    let request =
        CopyRequest { from, to, cluster: &settings.config.cluster, wanted: Wanted::Named(ids) };
    let start = Instant::now();
    let last_saved = shared.last_saved_snapshot.subscribe();
    let saves = shared.snapshots_in_progress.subscribe();
    let attendants = CopyContext {
        clock: &*shared.clock,
        progress: &NoProgress,
        turn: &move || wait_for_running_snapshots(saves.clone()),
        // End the batch when a new snapshot is saved, so that the newest snapshot is copied next.
        goes_on: &|| {
            !last_saved.has_changed().unwrap_or(false) && start.elapsed() < MAX_COPY_BATCH_DURATION
        },
    };
    let Copied { report, failure } = tokio::select! {
        copied = request.run(survey, &attendants) => copied,
        () = held.renew_until_lost_or_expired() => return Err(held.lost_error()),
    };

    report_copied_snapshots(shared, config, &report, &mut state.uncopyable_snapshots);
    let unlock_result = match &failure {
        None => held.mark_run_complete(Vec::new()).await,
        Some(error) => held.release(error).await,
    };
    if let Err(error) = unlock_result {
        tracing::debug!(%error, "cannot release the replication lock");
    }
    failure.map_or(Ok(report.totals.copied > 0), |error: UpkeepError| Err(error.into()))
}

/// Waits until this agent is not taking a snapshot.
fn wait_for_running_snapshots(mut saves: watch::Receiver<usize>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        // The sender lives as long as the agent.
        let _ = saves.wait_for(|saves| *saves == 0).await;
    })
}

/// Reports the copied snapshots, and adds corrupt or rejected snapshots to `uncopyable`.
fn report_copied_snapshots(
    shared: &SharedState,
    config: &CopyConfig,
    report: &CopyReport,
    uncopyable: &mut BTreeMap<SnapshotId, Instant>,
) {
    let snapshots = report.totals.copied;
    let bytes = report.totals.copied_bytes;
    let repository = config.name.clone();
    if snapshots > 0 {
        shared.emit_event(&Event::SnapshotsCopied { repository, snapshots, bytes });
    }

    for row in &report.snapshots {
        let reason = || row.reason.clone().unwrap_or_default();
        match row.outcome {
            CopyOutcome::Damaged => {
                let verdict = VerifyVerdict::Damaged(reason());
                shared.emit_event(&Event::Verified { id: row.id, level: Level::Object, verdict });
            }
            CopyOutcome::Refused => {
                tracing::warn!(id = %row.id, reason = reason(), "cannot replicate snapshot");
            }
            _ => continue,
        }
        uncopyable.insert(row.id, Instant::now());
    }

    for warning in &report.warnings {
        tracing::warn!(repository = config.name, warning, "replication finished with a warning");
    }
}

/// The number of recent replication locks to check. Agents exclude each other, so normally only one
/// lock is open.
const MAX_LOCKS_TO_CHECK: usize = 8;

/// Acquires the lock for copying to the repository `to`. Returns `None` if another agent may be
/// copying.
///
/// If two agents start at the same time, they see each other's locks and the earlier one continues.
/// Even if both continue, they write identical bytes.
async fn try_acquire_replication_lock<'a>(
    shared: &'a SharedState,
    settings: &Settings,
    (from, to): (&'a Repository, &Repository),
    liveness: &mut LockLivenessTracker,
) -> Result<Option<HeldRunLock<'a>>, Error> {
    let lineage = Lineage { name: settings.config.cluster.clone(), cluster_id: None };
    let schedule = format!("{}{:.8}", interlock::REPLICATION_LOCK_PREFIX, to.id());
    let takeover = settings.config.agent.takeover.0;

    let read_locks =
        || from.recent_open_claims(&lineage, &schedule, MAX_LOCKS_TO_CHECK, (shared.clock)());
    let open_claims = read_locks().await?;
    if liveness.find_possibly_live_lock(&open_claims, Instant::now(), takeover).is_some() {
        return Ok(None);
    }

    let slot =
        Slot { lineage: lineage.clone(), schedule: schedule.clone(), tick: (shared.clock)() };
    let terms = monitor::uncontended_lock_parameters(shared, settings);
    let held =
        claims::acquire_unscheduled_lock(from, slot, &shared.identity, terms, &*shared.clock)
            .await?;

    let mut open_claims = read_locks().await?;
    open_claims.retain(|(slot, _)| slot.tick < held.slot().tick);
    if liveness.find_possibly_live_lock(&open_claims, Instant::now(), takeover).is_some() {
        held.release(&"another agent is replicating").await?;
        return Ok(None);
    }
    Ok(Some(held))
}

// Continuous replication of the change archive. The agent that writes the archive also copies it,
// in a task separate from snapshot replication, which can take a long time.

/// The interval between full comparisons of the two change archives. They are needed because short
/// segments are merged over time.
const ARCHIVE_FULL_SYNC_INTERVAL: Duration = Duration::from_secs(300);
/// The minimum time between two full comparisons, as a multiple of the time that one takes. It
/// limits their cost in a repository that is never pruned.
const FULL_SYNC_PAUSE_FACTOR: u32 = 50;
/// The backoff after a failure, or after the next segment was not found under its expected name.
const ARCHIVE_COPY_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(5), most: Duration::from_secs(120) };

/// The source and destination of change replication, and the position that has been reached.
struct ChangeArchiveCopier {
    from: Repository,
    to: Repository,
    copied_until: CopiedUntil,
    next_full_sync_at: Instant,
}

/// Replicates the change archive to the repository `name` for as long as it is configured.
pub(in crate::run) async fn replicate_change_archive(
    shared: Arc<SharedState>,
    name: String,
    mut stop: watch::Receiver<bool>,
) {
    let mut archive_progress = shared.archive_progress.subscribe();
    let mut settings_updates = shared.settings.subscribe();
    let mut copier = None;
    let mut failures = 0;

    while !*stop.borrow() {
        let settings = Arc::clone(&settings_updates.borrow_and_update());
        let config = settings.config.copies().find(|replica| replica.name == name);
        if !(settings.config.stream.enabled && config.is_some_and(|config| config.copy)) {
            return;
        }

        let newest = archive_progress.borrow_and_update().filter(|archived| archived.writes);
        let mut status = ArchiveReplication {
            repository: name.clone(),
            copies: newest.is_some(),
            until: None,
            error: None,
        };
        if let Some(newest) = newest {
            let copy = copy_archive_to_replica(&shared, &settings, &name, newest, &mut copier);
            let copied = tokio::select! {
                copied = copy => copied,
                () = shared.wait_for_shutdown(ShutdownPhase::Draining) => return,
            };
            failures = if matches!(copied, Ok(true)) { 0 } else { failures + 1 };
            match copied {
                Ok(is_complete) => status.until = newest.until.filter(|_| is_complete),
                Err(error) => {
                    status.error = Some(error.to_string());
                    copier = None;
                }
            }
        }
        shared.emit_event(&Event::ChangesCopied(status));

        let delay = if failures > 0 {
            ARCHIVE_COPY_BACKOFF.pause(failures, u32::MAX)
        } else {
            ARCHIVE_FULL_SYNC_INTERVAL
        };
        tokio::select! {
            () = sleep(delay) => {}
            _ = archive_progress.changed(), if failures == 0 => {}
            _ = settings_updates.changed() => copier = None,
            _ = stop.changed() => {}
        }
    }
}

/// Copies the archived changes that the replica lacks. Returns `false` if some changes up to
/// `newest` were not found.
async fn copy_archive_to_replica(
    shared: &SharedState,
    settings: &Settings,
    name: &str,
    newest: ArchiveProgress,
    copier: &mut Option<ChangeArchiveCopier>,
) -> Result<bool, Error> {
    let cluster = &settings.config.cluster;
    let is_reusable = |copier: &ChangeArchiveCopier| {
        Instant::now() < copier.next_full_sync_at && copier.copied_until.timeline == newest.timeline
    };
    if !copier.as_ref().is_some_and(is_reusable) {
        *copier = None;
        // Delays of the replica must not be reported as delays of the primary repository.
        let replica_settings = Settings { watch: StoreWatch::default(), ..settings.clone() };
        let to = alias::open_target(
            &replica_settings,
            name,
            shared.probe_writer_identity(),
            (shared.clock)(),
        )
        .await?;
        let from = settings.open().await?;
        let started_at = Instant::now();

        let changes = CopyChanges { from: &from, to: &to, cluster };
        let (copied, until) = changes.copy_all(&|| true).await?;
        for key in copied.damaged {
            tracing::warn!(key, "skipped replication of a corrupt change archive segment");
        }
        if copied.apart.contains(&newest.timeline) {
            let location = to.location().to_string();
            let timeline = newest.timeline;
            return Err(UpkeepError::OtherTimeline { location, timeline }.into());
        }
        let pause = started_at.elapsed() * FULL_SYNC_PAUSE_FACTOR;
        let next_full_sync_at = started_at + pause.max(ARCHIVE_FULL_SYNC_INTERVAL);
        *copier = until.map(|until| ChangeArchiveCopier {
            from,
            to,
            copied_until: until,
            next_full_sync_at,
        });
    }

    let Some(ChangeArchiveCopier { from, to, copied_until: until, .. }) = copier else {
        return Ok(false);
    };
    if until.last < newest.durable {
        CopyChanges { from, to, cluster }.copy_new_segments(until).await?;
    }

    let is_complete = until.last >= newest.durable && until.timeline == newest.timeline;
    if !is_complete {
        // The short segments may have been merged, so do a full comparison next time.
        *copier = None;
    }
    Ok(is_complete)
}
