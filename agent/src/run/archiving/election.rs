//! Decides which agent writes the change archive, and which agent starts a new timeline.
//!
//! Members are ranked, but not every member has an agent. An agent therefore yields only to agents
//! whose activity it has seen in the repository.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use etcdr_repository::{Claim, Slot};
use tokio::time::{Instant, timeout};

use crate::interlock::{LockHolderStatus, LockLivenessTracker, ON_DEMAND_LOCK_NAME};
use crate::run::{SharedState, monitor};
use crate::{Error, claims};

/// The time that each higher-priority agent is given to lock the base snapshot of a new timeline.
const START_DELAY_PER_RANK: Duration = Duration::from_secs(4);
/// The timeout for the first member list, and for reading the locks of other agents.
const PEER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of recent unscheduled snapshots whose locks are checked.
const MAX_LOCKS_TO_CHECK: usize = 4;

/// Decides whether this agent should write the change archive, based on other agents' activity.
#[derive(Debug, Default)]
pub(super) struct ArchiveWriterElection(Mutex<WriterElectionState>);

#[derive(Debug, Default)]
struct WriterElectionState {
    /// The time at which a segment written by another agent was last seen.
    peer_segment_seen_at: Option<Instant>,
    /// Whether this agent was the writer when it last made progress.
    was_writer: bool,
    /// The time since which a new timeline has been needed without another agent starting one.
    timeline_needed_since: Option<Instant>,
    snapshot_lock_liveness: LockLivenessTracker,
}

impl ArchiveWriterElection {
    /// Records that another agent is writing the change archive.
    pub(super) fn record_peer_is_writing(&self) {
        self.state().peer_segment_seen_at = Some(Instant::now());
    }

    /// Records that the change archive has a usable timeline.
    pub(super) fn record_usable_timeline(&self, is_writer: bool) {
        let mut state = self.state();
        state.was_writer = is_writer;
        state.timeline_needed_since = None;
    }

    /// Returns the number of higher-priority agents that may be alive.
    pub(super) fn agent_rank(&self, shared: &SharedState) -> usize {
        let silence = self.state().peer_segment_seen_at.map(|seen| seen.elapsed());
        effective_writer_rank(
            local_member_rank(shared),
            silence,
            shared.settings().config.agent.takeover.0,
        )
    }

    /// Returns `true` if this agent should now take the base snapshot of a new timeline.
    pub(super) async fn should_start_timeline(&self, shared: &SharedState) -> bool {
        let since = *self.state().timeline_needed_since.get_or_insert_with(Instant::now);
        let mut members = shared.members.subscribe();
        drop(timeout(PEER_LOOKUP_TIMEOUT, members.wait_for(|members| !members.is_empty())).await);

        // If the locks cannot be read, the worst outcome is a redundant snapshot.
        let is_peer_capturing =
            timeout(PEER_LOOKUP_TIMEOUT, self.is_peer_taking_snapshot(shared)).await;
        if matches!(is_peer_capturing, Ok(Ok(true))) {
            self.state().timeline_needed_since = None;
            return false;
        }

        let was_writer = self.state().was_writer;
        since.elapsed() >= timeline_start_delay(local_member_rank(shared), was_writer)
    }

    /// Returns `true` if another agent is taking an unscheduled snapshot, which may be the base of
    /// a new timeline.
    async fn is_peer_taking_snapshot(&self, shared: &SharedState) -> Result<bool, Error> {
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
        Ok(open_claims.iter().any(|(slot, _)| {
            match state.snapshot_lock_liveness.holder_status(slot, now, takeover) {
                LockHolderStatus::Alive => true,
                LockHolderStatus::Dead => false,
                // An agent that was killed long ago must not delay every start.
                LockHolderStatus::Unknown => is_recent(slot),
            }
        }))
    }

    fn state(&self) -> MutexGuard<'_, WriterElectionState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the number of members that rank above the local member, or 1 until the members are
/// known.
fn local_member_rank(shared: &SharedState) -> usize {
    let max_lag = shared.settings().config.capture.max_lag;
    let members = shared.members.borrow();
    let local_member = members.iter().find(|member| member.own).map(|member| member.id);
    if members.is_empty() { 1 } else { claims::agent_rank(&members, local_member, max_lag) }
}

/// Returns this agent's effective rank, given the time (`silence`) since another agent was last
/// active. The agent ranks first after one takeover period of silence for each member above it.
fn effective_writer_rank(
    member_rank: usize,
    silence: Option<Duration>,
    takeover: Duration,
) -> usize {
    let is_peer_alive =
        silence.is_some_and(|silence| silence < multiply_by_rank(takeover, member_rank));
    if is_peer_alive { member_rank } else { 0 }
}

/// Returns the time to wait before starting a new timeline. The previous writer does not wait,
/// because every second widens the gap in the change archive.
fn timeline_start_delay(member_rank: usize, was_writer: bool) -> Duration {
    if was_writer { Duration::ZERO } else { multiply_by_rank(START_DELAY_PER_RANK, member_rank) }
}

fn multiply_by_rank(duration: Duration, rank: usize) -> Duration {
    duration.saturating_mul(u32::try_from(rank).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_yields_only_to_recently_active_agents() {
        // Columns: the member's rank, seconds since another agent was active, and the expected
        // rank.
        let cases = [
            (0, None, 0),
            (2, None, 0),
            (0, Some(0), 0),
            (1, Some(59), 1),
            (1, Some(60), 0),
            (2, Some(119), 2),
            (2, Some(120), 0),
        ];
        for (member_rank, silence, expected) in cases {
            let rank = effective_writer_rank(
                member_rank,
                silence.map(Duration::from_secs),
                Duration::from_secs(60),
            );
            assert_eq!(rank, expected, "{member_rank} {silence:?}");
        }
    }

    #[test]
    fn timeline_starts_within_seconds_at_any_rank() {
        for (member_rank, was_writer, seconds) in
            [(0, false, 0), (1, false, 4), (2, false, 8), (2, true, 0)]
        {
            assert_eq!(timeline_start_delay(member_rank, was_writer).as_secs(), seconds);
        }
    }
}
