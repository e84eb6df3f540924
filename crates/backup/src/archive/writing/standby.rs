//! Decides when a standby reads the segments of the writing agent, and when it takes over.

use std::time::Duration;

use etcdr_schemas::Revision;
use tokio::time::Instant;

/// The maximum time, and number of flushes, between an agent's checks for a new timeline.
const TIMELINE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const FLUSHES_PER_TIMELINE_CHECK: u32 = 20;

/// The extent to which other agents have already stored this writer's pending records.
#[derive(Debug, Clone, Copy)]
pub(super) enum PeerSegmentStatus {
    /// No other agent has stored the pending records.
    Absent,
    /// Another agent's segment extends beyond the records that this agent has received.
    Ahead,
    /// The storage backend did not respond.
    Unknown,
}

/// The inputs for deciding whether this agent writes its pending records now.
#[derive(Debug, Clone, Copy)]
pub(super) struct SegmentWriteSchedule {
    /// The number of agents that take precedence over this one.
    pub(super) agents_ahead: usize,
    /// The time for which no agent has written any of the records.
    pub(super) unwritten_for: Duration,
    /// Whether waiting could lose the records, because the watch has ended or memory is running
    /// out.
    pub(super) is_urgent: bool,
}

impl SegmentWriteSchedule {
    /// Returns `true` if this agent must write the records now. Each agent that takes precedence
    /// gets two intervals to write them first.
    pub(super) fn is_due(self, peer_segments: PeerSegmentStatus, interval: Duration) -> bool {
        let intervals = u32::try_from(self.agents_ahead).unwrap_or(u32::MAX).saturating_mul(2);
        match peer_segments {
            PeerSegmentStatus::Ahead => false,
            _ if self.is_urgent => true,
            PeerSegmentStatus::Absent => self.unwritten_for >= interval.saturating_mul(intervals),
            // Duplicates from another agent are detected once the storage backend responds.
            PeerSegmentStatus::Unknown => self.agents_ahead == 0,
        }
    }
}

/// What a standby remembers, so that it sends about one request per interval.
#[derive(Debug)]
pub(super) struct StandbyState {
    /// Whether the last read found a segment, which shows that the archive still exists.
    pub(super) is_following: bool,
    /// The last revision that had been received at the end of the previous flush.
    pub(super) received_by_last_flush: Revision,
    timeline_checked_at: Instant,
}

impl StandbyState {
    pub(super) fn new(received_by_last_flush: Revision) -> Self {
        Self { is_following: false, received_by_last_flush, timeline_checked_at: Instant::now() }
    }

    /// Returns `true` if the segment that starts at `first` is not expected yet, because the one
    /// before it has just been read and the change is less than an interval old.
    pub(super) fn has_caught_up(&self, first: Revision) -> bool {
        self.is_following && first > self.received_by_last_flush
    }

    /// Returns `true` once in each [`TIMELINE_CHECK_INTERVAL`], or sooner with a short `interval`.
    pub(super) fn take_due_timeline_check(&mut self, interval: Duration) -> bool {
        let flushes = interval.saturating_mul(FLUSHES_PER_TIMELINE_CHECK);
        let is_due = self.timeline_checked_at.elapsed() >= TIMELINE_CHECK_INTERVAL.min(flushes);
        if is_due {
            self.timeline_checked_at = Instant::now();
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::PeerSegmentStatus::{Absent, Ahead, Unknown};
    use super::*;

    #[test]
    fn standby_waits_for_its_turn_unless_records_could_be_lost() {
        // The rank, age in seconds, urgency and state of other agents' segments, and whether the
        // records are due.
        let cases = [
            (0, 0, false, Absent, true),
            (0, 0, false, Unknown, true),
            (0, 99, false, Ahead, false),
            (1, 9, false, Absent, false),
            (1, 10, false, Absent, true),
            (2, 19, false, Absent, false),
            (2, 20, false, Absent, true),
            (2, 99, false, Unknown, false),
            (2, 0, true, Absent, true),
            (2, 0, true, Unknown, true),
            (2, 0, true, Ahead, false),
            (usize::MAX, 0, true, Absent, true),
        ];
        for (agents_ahead, age, is_urgent, peer_segments, is_due) in cases {
            let schedule = SegmentWriteSchedule {
                agents_ahead,
                unwritten_for: Duration::from_secs(age),
                is_urgent,
            };
            let actual = schedule.is_due(peer_segments, Duration::from_secs(5));
            assert_eq!(actual, is_due, "{schedule:?} {peer_segments:?}");
        }
    }
}
