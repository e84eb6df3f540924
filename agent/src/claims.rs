//! Acquires, renews, takes over and releases the lock (*claim*) for a scheduled run.
//!
//! A lock is a sequence of numbered records (`etcdr_schemas::claim`). Each record is created with a
//! conditional write, so the storage backend determines which agent holds the lock.
//!
//! An agent judges other agents' locks by its own monotonic clock: a lock is stale if its newest
//! record was first seen a full takeover period ago. Likewise, a holder considers its lock lost if
//! none of its renewals has succeeded for that long.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use chrono::{DateTime, SubsecRound as _, TimeDelta, Utc};
use etcdr_backup::save::Gate;
use etcdr_node::Status;
use etcdr_repository::{Claim, Lineage, Repository, Slot, StoreFault};
use etcdr_schemas::claim::{ClaimRecord, ClaimStage, Trigger};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{Behavior, MemberId, SnapshotId};
use etcdr_upkeep::maintenance::ObservedMember;
use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::Error;
use crate::event::ClaimOutcome;

/// The identity that this agent writes into its lock records.
#[derive(Debug, Clone)]
pub(crate) struct AgentIdentity {
    /// A random ID that distinguishes this process from other runs of the same agent.
    pub(crate) instance_id: String,
    /// The name of the agent.
    pub(crate) name: String,
}

/// The parameters with which an agent competes for a lock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LockParameters {
    /// The number of agents that have priority over this agent.
    pub(crate) agent_rank: usize,
    /// The time since which no other agent has been seen holding a lock. The wait for
    /// higher-priority agents is measured from this time rather than from each run. Otherwise, this
    /// agent would never take over a schedule whose runs are close together.
    pub(crate) peers_inactive_since: Instant,
    /// The ID of the local etcd member, if known.
    pub(crate) local_member: Option<MemberId>,
    /// The time without a renewal after which another agent may take over the lock.
    pub(crate) takeover_period: Duration,
}

/// The result of competing for the lock of a scheduled run.
pub(crate) enum LockAcquisition<'a> {
    /// This agent holds the lock and must perform the run.
    Held(Box<HeldRunLock<'a>>, ClaimOutcome),
    /// The run is already complete. The record identifies the agent that performed it.
    RunAlreadyComplete(ClaimRecord),
}

/// The maximum interval between two reads of a lock.
pub(crate) const MAX_LOCK_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the interval at which to poll a lock, given the takeover period.
pub(crate) fn lock_poll_interval(takeover: Duration) -> Duration {
    (takeover / 12).min(MAX_LOCK_POLL_INTERVAL)
}

/// Competes for the lock of `slot` until this agent holds it or the run is complete.
///
/// Calls `on_other_holder` whenever the newest record belongs to another agent. Fails only if a
/// request to the storage backend fails. Drop the future to stop waiting.
pub(crate) async fn acquire_run_lock<'a>(
    repository: &'a Repository,
    slot: Slot,
    identity: &'a AgentIdentity,
    parameters: LockParameters,
    clock: &'a etcdr_setup::Clock,
    mut on_other_holder: impl FnMut(&ClaimRecord),
) -> Result<LockAcquisition<'a>, Error> {
    let mut held = HeldRunLock::new(repository, slot, identity, parameters, clock);
    let interval = lock_poll_interval(parameters.takeover_period);
    // The first agent starts immediately, and each later agent waits one more takeover period. A
    // less suitable member is therefore used only after the better ones have failed.
    let may_claim_at = parameters.peers_inactive_since
        + parameters.takeover_period * u32::try_from(parameters.agent_rank).unwrap_or(99);
    let mut last_seen: Option<(u32, Instant)> = None;

    loop {
        let newest = repository.newest_claim(&held.slot).await?;
        let (number, may_write, outcome) = match &newest {
            None => (0, Instant::now() >= may_claim_at, ClaimOutcome::Won),
            Some(Claim { record, .. }) if held.is_run_complete(record).await? => {
                return Ok(LockAcquisition::RunAlreadyComplete(record.clone()));
            }
            Some(Claim { number, record, .. }) => {
                let since = match last_seen {
                    Some((seen_number, since)) if seen_number == *number => since,
                    _ => Instant::now(),
                };
                last_seen = Some((*number, since));

                // This agent is not working on the run, so an open lock of its own comes from a
                // write whose response was lost.
                let is_own = record.instance == identity.instance_id;
                if !is_own {
                    on_other_holder(record);
                }

                // Give higher-priority agents the first chance.
                let stagger = interval * u32::try_from(parameters.agent_rank.min(8)).unwrap_or(8);
                let delay = match (record.stage.is_open(), is_own) {
                    // No work is running under this agent's own open lock, so resume at once.
                    (true, true) => Duration::ZERO,
                    // Either another agent holds the lock and is presumed alive for one takeover
                    // period, or this agent failed and lets the others try for that long.
                    (true, false) | (false, true) => parameters.takeover_period + stagger,
                    // Another agent released the lock, so the next agent may try at once.
                    (false, false) => stagger,
                };
                let outcome = if is_own { ClaimOutcome::Won } else { ClaimOutcome::TakenOver };
                (number + 1, since.elapsed() >= delay, outcome)
            }
        };

        if may_write {
            if let Some(record) = held.find_committed_record(newest.as_ref()).await? {
                return Ok(LockAcquisition::RunAlreadyComplete(record));
            }
            // The write is conditional, so only one agent can create this record number. The other
            // agents read the winner's record in their next iteration.
            if held.try_write_record(number, ClaimStage::Working).await? {
                *held.state.get_mut() = HeldLockState::acquired(number);
                return Ok(LockAcquisition::Held(Box::new(held), outcome));
            }
            continue;
        }
        sleep(interval).await;
    }
}

/// The maximum number of consecutive one-second slots that an unscheduled task tries to lock.
const MAX_UNSCHEDULED_LOCK_ATTEMPTS: u32 = 60;

/// Acquires a new lock for an unscheduled task, without waiting for other agents. Uses the first
/// free one-second slot at or after `slot.tick`.
pub(crate) async fn acquire_unscheduled_lock<'a>(
    repository: &'a Repository,
    slot: Slot,
    identity: &'a AgentIdentity,
    parameters: LockParameters,
    clock: &'a etcdr_setup::Clock,
) -> Result<HeldRunLock<'a>, Error> {
    // Object keys store the time in whole seconds.
    let slot = Slot { tick: slot.tick.trunc_subsecs(0), ..slot };
    let mut held = HeldRunLock::new(repository, slot, identity, parameters, clock);

    for _ in 0..MAX_UNSCHEDULED_LOCK_ATTEMPTS {
        if held.try_write_record(0, ClaimStage::Working).await? {
            *held.state.get_mut() = HeldLockState::acquired(0);
            return Ok(held);
        }
        held.slot.tick += TimeDelta::seconds(1);
    }
    Err(held.lost_error())
}

/// A lock that this agent holds.
pub(crate) struct HeldRunLock<'a> {
    repository: &'a Repository,
    slot: Slot,
    identity: &'a AgentIdentity,
    parameters: LockParameters,
    clock: &'a etcdr_setup::Clock,
    state: Mutex<HeldLockState>,
    /// Whether the lock expired because the storage backend did not respond.
    is_expired: AtomicBool,
}

impl<'a> HeldRunLock<'a> {
    fn new(
        repository: &'a Repository,
        slot: Slot,
        identity: &'a AgentIdentity,
        parameters: LockParameters,
        clock: &'a etcdr_setup::Clock,
    ) -> Self {
        let state = Mutex::default();
        let is_expired = AtomicBool::new(false);
        Self { repository, slot, identity, parameters, clock, state, is_expired }
    }

    /// Renews the lock periodically, and returns only when the lock is lost. There are three
    /// renewals per takeover period, so two can fail before the lock becomes stale.
    pub(crate) async fn renew_until_lost(&self) {
        loop {
            sleep(self.parameters.takeover_period / 3).await;
            if !self.renew().await {
                return;
            }
        }
    }

    /// Like [`Self::renew_until_lost`], but also returns if no renewal has succeeded for a takeover
    /// period. Use this for locks that other agents ignore once stale instead of taking over.
    pub(crate) async fn renew_until_lost_or_expired(&self) {
        loop {
            sleep(self.parameters.takeover_period / 3).await;
            let mut state = self.state.lock().await;
            if state
                .renewed_at
                .is_none_or(|renewed_at| renewed_at.elapsed() >= self.parameters.takeover_period)
            {
                self.mark_expired(&mut state);
                return;
            }
            drop(state);

            if !self.renew().await {
                return;
            }
        }
    }

    /// Renews the lock once. Returns `false` if the lock is lost.
    async fn renew(&self) -> bool {
        let committing = self.state.lock().await.committing_snapshot;
        let stage = committing.map_or(ClaimStage::Working, |id| ClaimStage::Committing { id });
        match self.write_run_stage(stage).await {
            Err(Error::ClaimLost { .. }) => return false,
            Err(error) => tracing::warn!(%error, "cannot renew the lock"),
            Ok(()) => {}
        }
        true
    }

    /// Marks the run as complete, and records the IDs of the snapshots that it took.
    pub(crate) async fn mark_run_complete(&self, ids: Vec<SnapshotId>) -> Result<(), Error> {
        self.write_run_stage(ClaimStage::Done { ids }).await
    }

    /// Releases the lock after a failure, so that another agent can try immediately.
    pub(crate) async fn release(&self, reason: &(dyn Display + Sync)) -> Result<(), Error> {
        let error = reason.to_string().chars().take(1000).collect();
        self.write_run_stage(ClaimStage::Failed { error }).await
    }

    /// Writes a new lock record with `stage`. Fails with [`Error::ClaimLost`] if the lock is lost.
    async fn write_run_stage(&self, stage: ClaimStage) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        // A renewal that takes more than half a takeover period leaves no time for a retry before
        // other agents may take over.
        let limit = self.parameters.takeover_period / 2;
        let is_stale = state
            .renewed_at
            .is_none_or(|renewed_at| renewed_at.elapsed() >= self.parameters.takeover_period);

        if !state.is_lost {
            match tokio::time::timeout(limit, self.write_next_record(&mut state, &stage)).await {
                Ok(Ok(())) => {}
                // No renewal has succeeded for a takeover period, so another agent may have taken
                // over.
                Ok(Err(error)) if is_stale => {
                    tracing::warn!(%error, "lock expired because it could not be renewed");
                    self.mark_expired(&mut state);
                }
                Err(_) if is_stale => self.mark_expired(&mut state),
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(Error::ClaimUnsure { limit }),
            }
        }

        if state.is_lost { Err(self.lost_error()) } else { Ok(()) }
    }

    /// Returns the slot that this lock reserves.
    pub(crate) const fn slot(&self) -> &Slot {
        &self.slot
    }

    /// Returns the parameters with which the lock was acquired.
    pub(crate) const fn parameters(&self) -> LockParameters {
        self.parameters
    }

    /// Marks the lock as lost because no renewal reached the storage backend in time.
    fn mark_expired(&self, state: &mut HeldLockState) {
        state.is_lost = true;
        self.is_expired.store(true, Ordering::Relaxed);
    }

    /// Returns the error that reports the loss of this lock.
    pub(crate) fn lost_error(&self) -> Error {
        let Slot { schedule, tick, .. } = &self.slot;
        let unanswered = self.is_expired.load(Ordering::Relaxed);
        Error::ClaimLost { schedule: schedule.clone(), tick: *tick, unanswered }
    }

    /// Writes the next lock record, or marks the lock as lost if another agent wrote it first.
    /// Skips records that this agent wrote without receiving a response.
    async fn write_next_record(
        &self,
        state: &mut HeldLockState,
        stage: &ClaimStage,
    ) -> Result<(), Error> {
        // Each iteration skips this agent's own records, of which there are only a few.
        for _ in 0..8 {
            let number = state.last_record_number + 1;
            if self.try_write_record(number, stage.clone()).await? {
                state.last_record_number = number;
                state.renewed_at = Some(Instant::now());
                return Ok(());
            }

            match self.repository.newest_claim(&self.slot).await? {
                Some(claim) if claim.record.instance == self.identity.instance_id => {
                    state.last_record_number = claim.number.max(number);
                }
                _ => break,
            }
        }

        state.is_lost = true;
        Ok(())
    }

    /// Creates lock record `number`. Returns `false` if that record already exists.
    async fn try_write_record(&self, number: u32, stage: ClaimStage) -> Result<bool, Error> {
        let record = ClaimRecord {
            instance: self.identity.instance_id.clone(),
            agent: self.identity.name.clone(),
            member: self.parameters.local_member,
            written_at: (self.clock)(),
            stage,
        };
        Ok(self.repository.write_claim(&self.slot, number, &record).await?)
    }

    /// Returns the `newest` lock record if its snapshot was committed. The previous holder may have
    /// written the manifest and then died before marking the run as complete.
    async fn find_committed_record(
        &self,
        newest: Option<&Claim>,
    ) -> Result<Option<ClaimRecord>, Error> {
        let Some(Claim { record, .. }) = newest else { return Ok(None) };
        let ClaimStage::Committing { id } = record.stage else { return Ok(None) };
        if self.repository.checks_signatures() {
            return Ok(self.is_snapshot_of_this_run(&id).await?.then(|| record.clone()));
        }

        let listing = self.repository.list(&self.slot.lineage.name).await?;
        Ok(listing.ids.contains(&id).then(|| record.clone()))
    }

    /// Returns `true` if `record` shows that the run is complete.
    ///
    /// If a public key is configured, another agent's record must be backed by a signed manifest.
    /// Otherwise, an attacker with write access to the repository could suppress every run.
    /// Maintenance tasks are exempt because they write no manifest.
    async fn is_run_complete(&self, record: &ClaimRecord) -> Result<bool, Error> {
        let ClaimStage::Done { ids } = &record.stage else { return Ok(false) };
        let is_own = record.instance == self.identity.instance_id;
        let is_maintenance = self.slot.schedule.starts_with('_');
        if is_own || is_maintenance || !self.repository.checks_signatures() {
            return Ok(true);
        }

        // A run has only a few snapshots, even if the members' data has no majority.
        for id in ids.iter().take(8) {
            if self.is_snapshot_of_this_run(id).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns `true` if the signed manifest of snapshot `id` shows that it was taken for this run.
    async fn is_snapshot_of_this_run(&self, id: &SnapshotId) -> Result<bool, Error> {
        let loaded = match self.repository.manifest(&self.slot.lineage.name, id).await {
            Err(error) if error.store_fault().is_some_and(StoreFault::is_transient) => {
                return Err(error.into());
            }
            Err(_) => return Ok(false),
            Ok(loaded) => loaded,
        };

        let matches_slot = |trigger: &Trigger| {
            trigger.schedule.as_deref() == Some(&self.slot.schedule)
                && trigger.tick.is_some_and(|tick| tick.timestamp() == self.slot.tick.timestamp())
        };
        Ok(loaded.manifest.trigger.as_ref().is_some_and(matches_slot))
    }
}

impl Gate for HeldRunLock<'_> {
    type Error = Error;

    /// Renews the lock with the snapshot ID, and returns the time allowed for the commit.
    ///
    /// The renewal confirms that this agent still holds the lock. It also lets an agent that takes
    /// over after a crash find the manifest. Other agents may take over after the returned time.
    ///
    /// Rejects a snapshot whose etcd cluster ID differs from the lock's. Agents that have that
    /// cluster ID use a different lock, and may already have performed this run.
    fn may_commit<'a>(
        &'a self,
        manifest: &'a Manifest,
    ) -> BoxFuture<'a, Result<Option<Duration>, Error>> {
        Box::pin(async move {
            let id = manifest.id;
            if let Some(cluster_id) = manifest.cluster_id
                && self.slot.lineage.cluster_id != Some(cluster_id)
            {
                return Err(Error::OtherCluster { cluster_id });
            }

            self.state.lock().await.committing_snapshot = Some(id);
            self.write_run_stage(ClaimStage::Committing { id }).await?;
            Ok(Some(self.parameters.takeover_period / 2))
        })
    }
}

/// Returns the slot for a run of the maintenance task `name`. The schedule name starts with `_`,
/// which user-defined schedules cannot use.
pub(crate) fn maintenance_lock_slot(lineage: Lineage, name: &str, tick: DateTime<Utc>) -> Slot {
    Slot { lineage, schedule: format!("_{name}"), tick }
}

/// The mutable state of a held lock.
#[derive(Default)]
struct HeldLockState {
    /// The number of the newest lock record that this agent wrote.
    last_record_number: u32,
    /// The time of the last successful write of a lock record.
    renewed_at: Option<Instant>,
    /// The snapshot that is being committed. Each renewal includes this ID.
    committing_snapshot: Option<SnapshotId>,
    /// Whether the lock has expired or was taken over by another agent.
    is_lost: bool,
}

impl HeldLockState {
    fn acquired(number: u32) -> Self {
        Self { last_record_number: number, renewed_at: Some(Instant::now()), ..Self::default() }
    }
}

// Ranking of the agents. Each agent computes the same order from the members' status.

/// Returns the members that can provide a snapshot, most suitable first.
///
/// Members are sorted by these criteria: up to date before lagging, without errors before with
/// errors, followers and learners before the leader, and finally by ID. A snapshot should contain
/// complete and recent data, and should not slow down the leader, which serves all writes. The ID
/// makes the order the same on every agent.
///
/// Unreachable members are excluded, as are etcd 3.4 learners, which cannot serve snapshots.
#[must_use]
pub(crate) fn rank_snapshot_sources(members: &[ObservedMember], max_lag: u64) -> Vec<MemberId> {
    let newest_revision = members
        .iter()
        .filter_map(|member| Some(member.state.as_ref().ok()?.revision.0))
        .max()
        .unwrap_or(0);
    let is_lagging = |state: &Status| {
        u64::try_from(newest_revision.saturating_sub(state.revision.0)).unwrap_or(0) > max_lag
    };

    let mut candidates: Vec<_> = members
        .iter()
        .filter_map(|member| {
            let state = member.state.as_ref().ok()?;
            let is_unusable =
                state.learner && !Behavior::LearnerServesSnapshots.is_in(&state.version);
            let is_stale = state.leader.is_none() || is_lagging(state);
            let sort_key = (is_stale, !state.errors.is_empty(), state.is_leader(), member.id);
            (!is_unusable).then_some(sort_key)
        })
        .collect();

    candidates.sort_unstable();
    candidates.into_iter().map(|(_, _, _, id)| id).collect()
}

/// Returns the number of agents that have priority over the agent of `local_member`. If that member
/// cannot provide a snapshot, its agent ranks last.
///
/// A member without a leader may be cut off from a majority that its agent cannot see either, so
/// the members that did not respond have priority over it too.
#[must_use]
pub(crate) fn agent_rank(
    members: &[ObservedMember],
    local_member: Option<MemberId>,
    max_lag: u64,
) -> usize {
    let order = rank_snapshot_sources(members, max_lag);
    let position = local_member.and_then(|member| order.iter().position(|id| *id == member));
    let rank = position.unwrap_or(order.len());

    let local = members.iter().find(|member| Some(member.id) == local_member);
    let local_state = local.and_then(|member| member.state.as_ref().ok());
    if local_state.is_none_or(|state| state.leader.is_some()) {
        return rank;
    }
    let silent = members.iter().filter(|member| member.voter && member.state.is_err()).count();
    rank + silent
}

#[cfg(test)]
mod order_tests {
    use etcdr_schemas::Revision;
    use etcdr_upkeep::maintenance::ProbeError;

    use super::*;

    fn member(id: u64, change: impl FnOnce(&mut Status)) -> ObservedMember {
        let mut state = Status {
            version: "3.5.30".to_owned(),
            member_id: MemberId(id),
            leader: Some(MemberId(99)),
            learner: false,
            db_size: 0,
            db_size_in_use: 0,
            quota: None,
            revision: Revision(5_000),
            errors: Vec::new(),
            cluster_id: etcdr_schemas::ClusterId(7),
            ..Status::default()
        };
        change(&mut state);
        ObservedMember {
            id: MemberId(id),
            name: String::new(),
            own: false,
            voter: true,
            client_urls: Vec::new(),
            state: Ok(state),
        }
    }

    #[test]
    fn healthy_up_to_date_followers_rank_first() {
        let down = ObservedMember {
            state: Err(ProbeError::Unreachable("gone".to_owned())),
            ..member(1, |_| {})
        };
        let members = [
            down,
            member(2, |state| state.leader = Some(state.member_id)),
            member(3, |state| state.errors.push("alarm".to_owned())),
            member(4, |state| state.revision = Revision(10)),
            member(6, |_| {}),
            member(5, |state| state.learner = true),
            member(7, |state| (state.learner, state.version) = (true, "3.4.23".to_owned())),
        ];

        let order: Vec<u64> = rank_snapshot_sources(&members, 1000).iter().map(|id| id.0).collect();
        assert_eq!(order, [5, 6, 2, 3, 4]);
        assert_eq!(agent_rank(&members, Some(MemberId(6)), 1000), 1);
        assert_eq!(agent_rank(&members, Some(MemberId(1)), 1000), 5, "own member is down");
        assert_eq!(agent_rank(&members, None, 1000), 5);
    }

    #[test]
    fn member_without_a_leader_ranks_after_every_member_that_may_have_one() {
        let silent = |id| ObservedMember {
            state: Err(ProbeError::Unreachable("gone".to_owned())),
            ..member(id, |_| {})
        };
        let cut_off = |id| member(id, |state| state.leader = None);
        let cases = [
            ("sees nobody", [cut_off(1), silent(2), silent(3)], 2),
            (
                "sees the leader",
                [cut_off(1), member(2, |own| own.leader = Some(own.member_id)), silent(3)],
                2,
            ),
            ("nobody has a leader", [cut_off(1), cut_off(2), cut_off(3)], 0),
            ("has a leader", [member(1, |_| {}), silent(2), silent(3)], 0),
        ];
        for (name, members, expected) in cases {
            assert_eq!(agent_rank(&members, Some(MemberId(1)), 1000), expected, "{name}");
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
