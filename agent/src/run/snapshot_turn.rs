//! Decides which agent takes an unscheduled snapshot that all agents find to be needed.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use etcdr_repository::{Claim, Slot};
use tokio::time::{Instant, timeout};

use super::{SharedState, monitor};
use crate::interlock::{LockHolderStatus, LockLivenessTracker, ON_DEMAND_LOCK_NAME};
use crate::{Error, claims};

/// The time that each higher-priority agent is given to lock the snapshot.
const START_DELAY_PER_RANK: Duration = Duration::from_secs(4);
/// The timeout for the first member list, and for reading the locks of other agents.
const PEER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of recent unscheduled snapshots whose locks are checked.
const MAX_LOCKS_TO_CHECK: usize = 4;

/// Lets the agents take a snapshot in the order of their members' ranks.
#[derive(Debug, Default)]
pub(super) struct SnapshotTurn(Mutex<TurnState>);

#[derive(Debug, Default)]
struct TurnState {
    /// The time since which the snapshot has been needed without another agent taking one.
    needed_since: Option<Instant>,
    snapshot_lock_liveness: LockLivenessTracker,
}

impl SnapshotTurn {
    /// Records that no snapshot is needed.
    pub(super) fn reset(&self) {
        self.state().needed_since = None;
    }

    /// Returns `true` if this agent should take the snapshot now. With `goes_first`, it waits only
    /// for an agent that is already taking one.
    pub(super) async fn has_come(&self, shared: &SharedState, goes_first: bool) -> bool {
        let since = *self.state().needed_since.get_or_insert_with(Instant::now);
        let mut members = shared.members.subscribe();
        drop(timeout(PEER_LOOKUP_TIMEOUT, members.wait_for(|members| !members.is_empty())).await);

        if self.is_peer_taking_snapshot(shared, None).await {
            self.reset();
            return false;
        }

        since.elapsed() >= start_delay(local_member_rank(shared), goes_first)
    }

    /// Returns `true` if another agent is taking an unscheduled snapshot. With `own_lock`, only
    /// earlier locks count, so that one of two agents that start together continues.
    pub(super) async fn is_peer_taking_snapshot(
        &self,
        shared: &SharedState,
        own_lock: Option<&Slot>,
    ) -> bool {
        // If the locks cannot be read, the worst outcome is a redundant snapshot.
        let found = timeout(PEER_LOOKUP_TIMEOUT, self.has_live_peer_lock(shared, own_lock)).await;
        matches!(found, Ok(Ok(true)))
    }

    async fn has_live_peer_lock(
        &self,
        shared: &SharedState,
        own_lock: Option<&Slot>,
    ) -> Result<bool, Error> {
        let settings = shared.settings();
        let lineage = monitor::resolve_cluster_identity(shared).await;
        let mut open_claims = settings
            .open()
            .await?
            .recent_open_claims(&lineage, ON_DEMAND_LOCK_NAME, MAX_LOCKS_TO_CHECK, (shared.clock)())
            .await?;

        let local_member = monitor::uncontended_lock_parameters(shared, &settings).local_member;
        let is_own = |claim: &Claim| {
            claim.record.agent == shared.identity.name && claim.record.member == local_member
        };
        open_claims.retain(|(_, claim)| !is_own(claim));

        let takeover = settings.config.agent.takeover.0;
        let now = Instant::now();
        let is_recent = |slot: &Slot| {
            ((shared.clock)() - slot.tick).abs().to_std().is_ok_and(|age| age < takeover)
        };
        let mut state = self.state();
        state.snapshot_lock_liveness.observe_open_locks(&open_claims, now);
        open_claims.retain(|(slot, _)| own_lock.is_none_or(|own| slot.tick < own.tick));
        Ok(open_claims.iter().any(|(slot, _)| {
            match state.snapshot_lock_liveness.holder_status(slot, now, takeover) {
                LockHolderStatus::Alive => true,
                LockHolderStatus::Dead => false,
                // An agent that was killed long ago must not delay every start.
                LockHolderStatus::Unknown => is_recent(slot),
            }
        }))
    }

    fn state(&self) -> MutexGuard<'_, TurnState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the number of members that rank above the local member, or 1 until the members are
/// known.
pub(super) fn local_member_rank(shared: &SharedState) -> usize {
    let max_lag = shared.settings().config.capture.max_lag;
    let members = shared.members.borrow();
    let local_member = members.iter().find(|member| member.own).map(|member| member.id);
    if members.is_empty() { 1 } else { claims::agent_rank(&members, local_member, max_lag) }
}

fn start_delay(member_rank: usize, goes_first: bool) -> Duration {
    if goes_first { Duration::ZERO } else { multiply_by_rank(START_DELAY_PER_RANK, member_rank) }
}

pub(super) fn multiply_by_rank(duration: Duration, rank: usize) -> Duration {
    duration.saturating_mul(u32::try_from(rank).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turn_comes_within_seconds_at_any_rank() {
        for (member_rank, goes_first, seconds) in
            [(0, false, 0), (1, false, 4), (2, false, 8), (2, true, 0)]
        {
            assert_eq!(start_delay(member_rank, goes_first).as_secs(), seconds);
        }
    }
}
