//! Uses the agents' locks to keep snapshots and defragmentation from overlapping in a cluster.
//!
//! Each side writes its own lock first and then reads the other side's locks. If both start at the
//! same time, at least one therefore sees the other. Snapshots have priority: a defragmentation
//! round that sees a snapshot releases its lock, whereas a snapshot that sees a round waits for the
//! round to end. A round needs to check only once, because any later snapshot waits for it. Locks
//! of dead agents are ignored (see [`LockLivenessTracker`]).
//!
//! A drill yields to snapshots, to defragmentation, and to drills with an earlier scheduled time.
//! It keeps checking for them while it runs, and no other task waits for a drill.
//!
//! Locks of another etcd cluster with the same cluster name are ignored. A lock without a cluster
//! ID applies to every cluster. Such locks are written by etcdr 0.1, and by agents that have not
//! yet determined their cluster ID.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::{Claim, Lineage, Repository, Slot};
use etcdr_schemas::ClusterId;
use etcdr_schemas::claim::ClaimRecord;
use etcdr_upkeep::maintenance::Refusal;
use tokio::time::{Instant, sleep};

use crate::Error;
use crate::claims::{HeldRunLock, lock_poll_interval};

/// The schedule name used in defragmentation locks.
pub(crate) const DEFRAGMENT_LOCK_NAME: &str = "_defragment";
/// The schedule name used in the locks of unscheduled snapshots.
pub(crate) const ON_DEMAND_LOCK_NAME: &str = "_demand";
/// The prefix of the schedule name used in replication locks. The repository ID follows it.
pub(crate) const REPLICATION_LOCK_PREFIX: &str = "_copy-";
/// The schedule name used in drill locks.
pub(crate) const DRILL_LOCK_NAME: &str = "_drill";
/// The progress stage that is shown while a snapshot waits for defragmentation.
pub(crate) const DEFRAGMENTATION_WAIT_STAGE: &str = "waiting for defragmentation";

/// The number of recent runs of each snapshot schedule to check for open locks. The newest run is
/// not enough, because other agents perform later runs while a slow snapshot is in progress.
const MAX_SNAPSHOT_RUNS_TO_CHECK: usize = 32;
/// The number of recent defragmentation or drill runs to check for open locks. Defragmentation
/// rounds exclude each other, so at most one is in progress.
const MAX_MAINTENANCE_RUNS_TO_CHECK: usize = 8;

/// Returns the reason why the defragmentation round for `slot` cannot start, or `None` if it can.
///
/// Finding out whether a lock holder is alive takes up to one takeover period. Call this before
/// acquiring the round's lock, so that snapshots are not blocked during that time.
pub(crate) async fn find_defragmentation_blocker(
    repository: &Repository,
    slot: &Slot,
    liveness: &mut LockLivenessTracker,
    takeover: Duration,
) -> Result<Option<Refusal>, Error> {
    loop {
        let open_claims = find_conflicting_locks(repository, slot).await?;
        let now = Instant::now();
        liveness.observe_open_locks(&open_claims, now);

        let statuses: Vec<_> = open_claims
            .iter()
            .map(|(slot, _)| liveness.holder_status(slot, now, takeover))
            .collect();
        if let Some(index) = statuses.iter().position(|status| *status == LockHolderStatus::Alive) {
            return Ok(open_claims.get(index).map(defragmentation_refusal));
        }
        if statuses.iter().all(|status| *status == LockHolderStatus::Dead) {
            return Ok(None);
        }
        sleep(lock_poll_interval(takeover)).await;
    }
}

/// Checks for conflicts after a defragmentation round has acquired its lock. If another holder may
/// be alive, releases the lock and returns the reason. This is the round's final check.
pub(crate) async fn release_lock_on_conflict(
    repository: &Repository,
    held: &HeldRunLock<'_>,
    liveness: &mut LockLivenessTracker,
) -> Result<Option<Refusal>, Error> {
    let open_claims = match find_conflicting_locks(repository, held.slot()).await {
        Ok(open_claims) => open_claims,
        Err(error) => {
            held.release(&error).await?;
            return Err(error);
        }
    };

    let blocker = liveness.find_possibly_live_lock(
        &open_claims,
        Instant::now(),
        held.parameters().takeover_period,
    );
    let refusal = blocker.map(defragmentation_refusal);
    if let Some(refusal) = &refusal {
        held.release(refusal).await?;
    }
    Ok(refusal)
}

/// Waits until no defragmentation round is running. The caller must already hold a snapshot lock.
///
/// If there is a wait, calls `on_wait` once with the round's lock record. `liveness` remembers
/// stale locks across calls, so that not every snapshot has to wait for them.
pub(crate) async fn wait_for_defragmentation(
    repository: &Repository,
    lineage: &Lineage,
    liveness: &Mutex<LockLivenessTracker>,
    takeover: Duration,
    mut on_wait: impl FnMut(&ClaimRecord) + Send,
) -> Result<(), Error> {
    let mut is_wait_reported = false;
    loop {
        let mut open_claims = repository
            .open_claims(lineage, DEFRAGMENT_LOCK_NAME, MAX_MAINTENANCE_RUNS_TO_CHECK)
            .await?;
        if lineage.cluster_id.is_some() {
            let without_cluster_id = Lineage { cluster_id: None, ..lineage.clone() };
            open_claims.extend(
                repository
                    .open_claims(
                        &without_cluster_id,
                        DEFRAGMENT_LOCK_NAME,
                        MAX_MAINTENANCE_RUNS_TO_CHECK,
                    )
                    .await?,
            );
        }

        let blocker = {
            let mut liveness = liveness.lock().unwrap_or_else(PoisonError::into_inner);
            liveness.find_possibly_live_lock(&open_claims, Instant::now(), takeover)
        };
        let Some((_, claim)) = blocker else { return Ok(()) };

        if !is_wait_reported {
            on_wait(&claim.record);
            is_wait_reported = true;
        }
        sleep(lock_poll_interval(takeover)).await;
    }
}

/// Returns the tasks that a drill must yield to, each with its description: the snapshots,
/// defragmentation rounds and earlier drills whose lock holders may be alive. Each call updates
/// `liveness`.
pub(crate) async fn find_drill_blockers(
    repository: &Repository,
    drill_slot: &Slot,
    liveness: &mut LockLivenessTracker,
    takeover: Duration,
) -> Result<Vec<(Slot, String)>, Error> {
    let mut open_claims = find_conflicting_locks(repository, drill_slot).await?;
    let drills = repository
        .open_claims(&drill_slot.lineage, DRILL_LOCK_NAME, MAX_MAINTENANCE_RUNS_TO_CHECK)
        .await?;
    open_claims.extend(drills.into_iter().filter(|(slot, _)| slot.tick < drill_slot.tick));

    let now = Instant::now();
    liveness.observe_open_locks(&open_claims, now);
    open_claims
        .retain(|(slot, _)| liveness.holder_status(slot, now, takeover) != LockHolderStatus::Dead);
    let describe = |(slot, claim): (Slot, Claim)| {
        let activity = match slot.schedule.as_str() {
            DEFRAGMENT_LOCK_NAME => "defragmentation",
            DRILL_LOCK_NAME => "an earlier drill",
            _ => "a snapshot",
        };
        (slot, format!("{activity} by agent {}", claim.record.agent))
    };
    Ok(open_claims.into_iter().map(describe).collect())
}

/// Waits for the tasks that block a drill now. If there is a wait, calls `on_wait` once with the
/// description of a task.
///
/// Tasks that start in the meantime do not extend the wait. It would otherwise never end while each
/// snapshot starts before the previous one has finished.
pub(crate) async fn wait_for_drill_blockers(
    repository: &Repository,
    drill_slot: &Slot,
    liveness: &mut LockLivenessTracker,
    takeover: Duration,
    on_wait: impl FnOnce(String) + Send,
) -> Result<(), Error> {
    let mut awaited = find_drill_blockers(repository, drill_slot, liveness, takeover).await?;
    if let Some((_, description)) = awaited.first() {
        on_wait(description.clone());
    }
    while !awaited.is_empty() {
        sleep(lock_poll_interval(takeover)).await;
        let running = find_drill_blockers(repository, drill_slot, liveness, takeover).await?;
        awaited.retain(|(slot, _)| running.iter().any(|(other, _)| other == slot));
    }
    Ok(())
}

/// Returns the open locks of all snapshots and defragmentation rounds, excluding `own_slot`.
async fn find_conflicting_locks(
    repository: &Repository,
    own_slot: &Slot,
) -> Result<Vec<(Slot, Claim)>, Error> {
    let mut open_claims = Vec::new();
    for (lineage, schedule) in repository.claimed_schedules(&own_slot.lineage).await? {
        if let Some(max_ticks) = max_runs_to_check(&schedule) {
            let recent =
                repository.recent_open_claims(&lineage, &schedule, max_ticks, own_slot.tick);
            open_claims.extend(recent.await?);
        }
    }
    open_claims.retain(|(slot, _)| slot != own_slot);
    Ok(open_claims)
}

/// Returns the number of recent runs of `schedule` to check for open locks, or `None` for internal
/// tasks that never conflict.
fn max_runs_to_check(schedule: &str) -> Option<usize> {
    match schedule {
        DEFRAGMENT_LOCK_NAME => Some(MAX_MAINTENANCE_RUNS_TO_CHECK),
        ON_DEMAND_LOCK_NAME => Some(MAX_SNAPSHOT_RUNS_TO_CHECK),
        internal if internal.starts_with('_') => None,
        _ => Some(MAX_SNAPSHOT_RUNS_TO_CHECK),
    }
}

/// Returns the reason to report when an open lock blocks a defragmentation round.
fn defragmentation_refusal((slot, claim): &(Slot, Claim)) -> Refusal {
    let agent = claim.record.agent.clone();
    match slot.schedule.as_str() {
        DEFRAGMENT_LOCK_NAME => Refusal::NotMine,
        ON_DEMAND_LOCK_NAME => Refusal::SavingBy(agent, None),
        schedule => Refusal::SavingBy(agent, Some(schedule.to_owned())),
    }
}

// Liveness of lock holders. This part does no I/O, and uses only the local monotonic clock.

/// Tracks when each open lock last changed, to determine whether its holder is alive.
#[derive(Debug, Default)]
pub(crate) struct LockLivenessTracker {
    observations: BTreeMap<LockSlotKey, LockObservation>,
}

type LockSlotKey = (Option<ClusterId>, String, DateTime<Utc>);

fn lock_slot_key(slot: &Slot) -> LockSlotKey {
    (slot.lineage.cluster_id, slot.schedule.clone(), slot.tick)
}

/// The newest record number of an open lock, and the time at which that number was first seen.
#[derive(Debug, Clone, Copy)]
struct LockObservation {
    record_number: u32,
    unchanged_since: Instant,
    /// Whether the record number has changed since the lock was first seen.
    was_renewed: bool,
}

/// The liveness of the agent that holds a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockHolderStatus {
    /// The holder renewed the lock less than one takeover period ago.
    Alive,
    /// The holder has not renewed the lock for a full takeover period.
    Dead,
    /// No renewal has been seen, but the lock has been observed for less than a takeover period.
    Unknown,
}

impl LockLivenessTracker {
    /// Records the locks that are currently open, and forgets all others.
    pub(crate) fn observe_open_locks(&mut self, open_claims: &[(Slot, Claim)], now: Instant) {
        let observations = open_claims.iter().map(|(slot, claim)| {
            let key = lock_slot_key(slot);
            let record_number = claim.number;
            let observation = match self.observations.get(&key) {
                Some(previous) if previous.record_number == record_number => *previous,
                // Only a renewal shows that the holder is alive. A lock that is seen for the first
                // time may belong to an agent that died long ago.
                previous => LockObservation {
                    record_number,
                    unchanged_since: now,
                    was_renewed: previous.is_some(),
                },
            };
            (key, observation)
        });
        self.observations = observations.collect();
    }

    /// Records `open_claims`, and returns the first lock whose holder is not known to be dead.
    pub(crate) fn find_possibly_live_lock<'a>(
        &mut self,
        open_claims: &'a [(Slot, Claim)],
        now: Instant,
        takeover: Duration,
    ) -> Option<&'a (Slot, Claim)> {
        self.observe_open_locks(open_claims, now);
        open_claims
            .iter()
            .find(|(slot, _)| self.holder_status(slot, now, takeover) != LockHolderStatus::Dead)
    }

    /// Returns the liveness of the holder of `slot`, based on the observations so far.
    pub(crate) fn holder_status(
        &self,
        slot: &Slot,
        now: Instant,
        takeover: Duration,
    ) -> LockHolderStatus {
        match self.observations.get(&lock_slot_key(slot)) {
            Some(observed) if now.duration_since(observed.unchanged_since) >= takeover => {
                LockHolderStatus::Dead
            }
            Some(observed) if observed.was_renewed => LockHolderStatus::Alive,
            _ => LockHolderStatus::Unknown,
        }
    }
}

#[cfg(test)]
mod tests;
