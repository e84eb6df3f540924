//! The report of `etcdr timeline`, which lists recovery points in chronological order.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ids::{ClusterName, SnapshotId};
use crate::lineage::{Break, BreakKind};
use crate::revision::Revision;

/// The report of `etcdr timeline`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TimelineReport {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// When the report was generated.
    pub at: DateTime<Utc>,
    /// The recovery points and gaps, sorted by start time.
    pub periods: Vec<TimelinePeriod>,
    /// The breaks, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub breaks: Vec<BreakReport>,
}

/// A period of time and its recovery points.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TimelinePeriod {
    /// The kind of period.
    pub kind: PeriodKind,
    /// The start of the period.
    pub from: DateTime<Utc>,
    /// The end of the period. For a snapshot, this equals `from`.
    pub to: DateTime<Utc>,
    /// The first restorable revision. For a gap, the range covers any revisions that the next
    /// snapshot still contains; their times are unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first: Option<Revision>,
    /// The last restorable revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<Revision>,
    /// For a gap: whether the cluster was restored or started empty, so that the next period does
    /// not continue the previous one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub set_back: bool,
    /// The snapshots in this period, oldest first.
    pub snapshots: Vec<SnapshotId>,
    /// The revisions in this period that have a hold.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held: Vec<Revision>,
    /// The revisions in this period that drills have restored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drilled: Vec<Revision>,
}

/// The kind of a period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PeriodKind {
    /// A single recovery point: a snapshot.
    Snapshot,
    /// Changes are archived, so any revision or second can be restored.
    Changes,
    /// A gap in the change archive. Only snapshots, if any, can be restored.
    Gap,
}

/// A break between two lineages, with the backups on either side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BreakReport {
    /// The break.
    #[serde(flatten)]
    pub origin: Break,
    /// The oldest remaining snapshot after the break.
    pub first_snapshot: SnapshotId,
    /// The newest healthy snapshot on the other side of the break; absent if none remains.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_snapshot: Option<SnapshotId>,
    /// The name of the last archived change on the other side, if it is newer than `last_snapshot`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_change: Option<String>,
}

impl BreakReport {
    /// Creates the report of a break from the snapshots on either side.
    #[must_use]
    pub const fn new(
        origin: Break,
        first_snapshot: SnapshotId,
        last_snapshot: Option<SnapshotId>,
    ) -> Self {
        Self { origin, first_snapshot, last_snapshot, last_change: None }
    }

    /// Names the last backup on the other side of the break, as a clause.
    #[must_use]
    pub fn other_side(&self) -> String {
        let is_fork = self.origin.kind == BreakKind::Fork;
        let side = if is_fork { "on the other side" } else { "before that" };
        match (&self.last_change, self.last_snapshot) {
            (Some(change), _) => format!("the last point {side} is {change}"),
            (None, Some(snapshot)) => format!("the last snapshot {side} is {snapshot}"),
            (None, None) => format!("no snapshot {side} remains"),
        }
    }
}
