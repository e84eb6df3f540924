//! Decides which agent writes the change archive, and which one begins a history.
//!
//! Members are ranked, but not every member has an agent. So an agent yields only to agents whose
//! work it has seen in the repository.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use etcdr_repository::{Claim, Slot};
use tokio::time::{Instant, timeout};

use crate::interlock::{Life, Liveness, ON_DEMAND};
use crate::run::{Shared, monitor};
use crate::{Error, claims};

/// The time that each agent with a better rank gets to claim the base snapshot of a history.
const BEGIN_DELAY_PER_RANK: Duration = Duration::from_secs(4);
/// The wait for the first list of members, and for the claims of other agents.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The newest unscheduled snapshots whose claims are read.
const MAX_CLAIMS: usize = 4;

/// The evidence of other agents.
#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// When a segment of another agent was last seen.
    peer_seen: Option<Instant>,
    /// Whether this agent was the writer when it last made progress.
    was_writer: bool,
    /// Since when a new history is needed, and no other agent is seen to begin it.
    needed_since: Option<Instant>,
    captures: Liveness,
}

impl Turns {
    /// Records that another agent writes the archive.
    pub(super) fn record_peer(&self) {
        self.state().peer_seen = Some(Instant::now());
    }

    /// Records that the archive has a usable history.
    pub(super) fn record_progress(&self, is_writer: bool) {
        let mut state = self.state();
        state.was_writer = is_writer;
        state.needed_since = None;
    }

    /// Returns the number of agents that come before this one and may be alive.
    pub(super) fn rank(&self, shared: &Shared) -> usize {
        let silence = self.state().peer_seen.map(|seen| seen.elapsed());
        writer_rank(member_rank(shared), silence, shared.settings().config.agent.takeover.0)
    }

    /// Returns whether this agent takes the base snapshot of a new history now.
    pub(super) async fn may_begin(&self, shared: &Shared) -> bool {
        let since = *self.state().needed_since.get_or_insert_with(Instant::now);
        let mut members = shared.members.subscribe();
        drop(timeout(LOOKUP_TIMEOUT, members.wait_for(|members| !members.is_empty())).await);

        // If the claims cannot be read, the worst outcome is a redundant snapshot.
        let peer_captures = timeout(LOOKUP_TIMEOUT, self.is_peer_capturing(shared)).await;
        if matches!(peer_captures, Ok(Ok(true))) {
            self.state().needed_since = None;
            return false;
        }

        let was_writer = self.state().was_writer;
        since.elapsed() >= begin_delay(member_rank(shared), was_writer)
    }

    /// Returns whether another agent takes an unscheduled snapshot, as it does to begin a history.
    async fn is_peer_capturing(&self, shared: &Shared) -> Result<bool, Error> {
        let settings = shared.settings();
        let lineage = monitor::lineage(shared).await;
        let mut open = settings.open().await?.open_claims(&lineage, ON_DEMAND, MAX_CLAIMS).await?;

        let own_member = monitor::at_once(shared, &settings).member;
        let is_own = |claim: &Claim| {
            claim.record.agent == shared.identity.agent && claim.record.member == own_member
        };
        open.retain(|(_, claim)| !is_own(claim));

        let (takeover, now) = (settings.config.agent.takeover.0, Instant::now());
        let is_recent = |slot: &Slot| {
            ((shared.clock)() - slot.tick).abs().to_std().is_ok_and(|age| age < takeover)
        };
        let mut state = self.state();
        state.captures.note(&open, now);
        Ok(open.iter().any(|(slot, _)| match state.captures.life(slot, now, takeover) {
            Life::Alive => true,
            Life::Dead => false,
            // An agent that was killed long ago must not delay every start.
            Life::Unknown => is_recent(slot),
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The number of members that come before this agent's member; 1 until the members are known.
fn member_rank(shared: &Shared) -> usize {
    let max_lag = shared.settings().config.capture.max_lag;
    let members = shared.members.borrow();
    let own = members.iter().find(|member| member.own).map(|member| member.id);
    if members.is_empty() { 1 } else { claims::rank(&members, own, max_lag) }
}

/// `silence` is the time since another agent was seen. Each rank waits for one `takeover`.
fn writer_rank(member_rank: usize, silence: Option<Duration>, takeover: Duration) -> usize {
    let is_peer_alive = silence.is_some_and(|silence| silence < per_rank(takeover, member_rank));
    if is_peer_alive { member_rank } else { 0 }
}

/// The writer does not wait, because every second widens the gap.
fn begin_delay(member_rank: usize, was_writer: bool) -> Duration {
    if was_writer { Duration::ZERO } else { per_rank(BEGIN_DELAY_PER_RANK, member_rank) }
}

fn per_rank(duration: Duration, rank: usize) -> Duration {
    duration.saturating_mul(u32::try_from(rank).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_yields_only_to_agents_that_it_has_seen_recently() {
        // The member's rank, seconds since another agent was seen; the agent's rank.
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
            let rank =
                writer_rank(member_rank, silence.map(Duration::from_secs), Duration::from_secs(60));
            assert_eq!(rank, expected, "{member_rank} {silence:?}");
        }
    }

    #[test]
    fn a_history_begins_within_seconds_at_any_rank() {
        for (member_rank, was_writer, seconds) in
            [(0, false, 0), (1, false, 4), (2, false, 8), (2, true, 0)]
        {
            assert_eq!(begin_delay(member_rank, was_writer).as_secs(), seconds);
        }
    }
}
