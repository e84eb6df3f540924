//! Decides which agent writes the change archive, and which agent starts a new timeline.
//!
//! Members are ranked, but not every member has an agent. An agent therefore yields only to agents
//! whose activity it has seen in the repository.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::run::SharedState;
use crate::run::snapshot_turn::{SnapshotTurn, local_member_rank, multiply_by_rank};

/// Decides whether this agent should write the change archive, based on other agents' activity.
#[derive(Debug, Default)]
pub(super) struct ArchiveWriterElection {
    state: Mutex<WriterElectionState>,
    base_snapshot_turn: SnapshotTurn,
}

#[derive(Debug, Default)]
struct WriterElectionState {
    /// The time at which a segment written by another agent was last seen.
    peer_segment_seen_at: Option<Instant>,
    /// Whether this agent was the writer when it last made progress.
    was_writer: bool,
}

impl ArchiveWriterElection {
    /// Records that another agent is writing the change archive.
    pub(super) fn record_peer_is_writing(&self) {
        self.state().peer_segment_seen_at = Some(Instant::now());
    }

    /// Records that the change archive has a usable timeline.
    pub(super) fn record_usable_timeline(&self, is_writer: bool) {
        self.state().was_writer = is_writer;
        self.base_snapshot_turn.reset();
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

    /// Returns `true` if this agent should now take the base snapshot of a new timeline. The
    /// previous writer does not wait, because every second widens the gap in the change archive.
    pub(super) async fn should_start_timeline(&self, shared: &SharedState) -> bool {
        let was_writer = self.state().was_writer;
        self.base_snapshot_turn.has_come(shared, was_writer).await
    }

    fn state(&self) -> MutexGuard<'_, WriterElectionState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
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
}
