//! Divides an audit's budget between snapshots and segments. Performs no I/O.
//!
//! Urgent segments come first, but leave enough bytes for one snapshot. After that, whichever kind
//! has had fewer bytes is next, so that a limit which every audit reaches leaves neither kind
//! unchecked forever.

use etcdr_schemas::report::AuditState;

use super::choose::Budget;

/// The next step of an audit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    Snapshot,
    Segments,
    End(AuditState),
}

/// The progress of one run on snapshots, or on segments.
#[derive(Debug, Default)]
pub(super) struct Share {
    bytes: u64,
    /// The reason why no more can be verified.
    end: Option<AuditState>,
}

impl Share {
    /// Records a step that read `bytes`. Returns `true` if it was the last one.
    pub(super) const fn record(&mut self, end: Option<AuditState>, bytes: u64) -> bool {
        self.bytes = self.bytes.saturating_add(bytes);
        self.end = end;
        end.is_some()
    }
}

/// The progress of one run.
#[derive(Debug)]
pub(super) struct Turns {
    pub(super) snapshots: Share,
    pub(super) segments: Share,
    /// Whether the audits of other clusters had already used some of the budget.
    is_budget_shared: bool,
}

impl Turns {
    pub(super) fn new(budget: &Budget) -> Self {
        let is_budget_shared = budget.has_read_bytes();
        Self { snapshots: Share::default(), segments: Share::default(), is_budget_shared }
    }

    pub(super) fn next(&self, has_urgent_segment: bool) -> Turn {
        use AuditState::{Complete, Interrupted};
        let Self { snapshots, segments, .. } = self;
        let is_archive_due = has_urgent_segment || segments.bytes < snapshots.bytes;
        match (snapshots.end, segments.end) {
            (Some(Interrupted), _) | (_, Some(Interrupted)) => Turn::End(Interrupted),
            (Some(Complete), Some(state)) | (Some(state), Some(_)) => Turn::End(state),
            (Some(_), None) => Turn::Segments,
            (None, None) if is_archive_due => Turn::Segments,
            (None, _) => Turn::Snapshot,
        }
    }

    /// Returns the bytes that the next segments may use, given the size of the next snapshot.
    pub(super) fn segment_allowance(&self, budget: &Budget, next_snapshot: Option<u64>) -> u64 {
        let remaining = budget.bytes.unwrap_or(u64::MAX);
        let reserved = next_snapshot.filter(|_| self.snapshots.bytes == 0);
        reserved.and_then(|reserved| remaining.checked_sub(reserved)).unwrap_or(remaining)
    }

    /// Returns `true` if the budget did not suffice for one snapshot, or for anything at all.
    pub(super) fn is_budget_too_small(&self) -> bool {
        let is_starved = |it: &Share| it.end == Some(AuditState::OutOfBudget) && it.bytes == 0;
        !self.is_budget_shared
            && (is_starved(&self.snapshots)
                || is_starved(&self.segments) && self.snapshots.bytes == 0)
    }
}
