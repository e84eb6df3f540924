//! The report of `etcdr copy`, which replicates backups to another repository.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Notice;
use crate::ids::{ClusterName, SnapshotId};
use crate::stream::TimelineId;

/// The report of `etcdr copy`, with the outcome for each snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CopyReport {
    /// The source URL, with secrets removed.
    pub from: String,
    /// The destination URL, with secrets removed.
    pub to: String,
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// Whether this was a dry run, in which nothing was copied.
    pub dry_run: bool,
    /// The snapshots that were missing from the destination or requested by name, newest first.
    pub snapshots: Vec<CopiedSnapshot>,
    /// The totals by outcome.
    pub totals: CopyTotals,
    /// The archived changes that were copied; absent in a dry run or if they were not requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes: Option<CopiedChanges>,
    /// Conditions that need attention.
    pub warnings: Vec<String>,
    /// The warnings and notes, each with a stable code.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// The result of copying one snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CopiedSnapshot {
    /// The snapshot ID.
    pub id: SnapshotId,
    /// The stored size of the snapshot data, in bytes.
    pub stored_size: u64,
    /// The outcome of the copy.
    pub outcome: CopyOutcome,
    /// Details on why the snapshot was not copied. For an external snapshot, this has at least the
    /// file name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The outcome of copying a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CopyOutcome {
    /// The snapshot is still missing from the destination, because this was a dry run or the run
    /// ended early.
    Missing,
    /// The snapshot was copied by this run.
    Copied,
    /// The snapshot was already in the destination.
    There,
    /// The snapshot was intentionally deleted from the destination. It is copied again only if
    /// requested by name.
    DeletedThere,
    /// The snapshot is corrupt in the source.
    Damaged,
    /// The snapshot is unusable in the source: it is unsigned, has a newer format or is in an
    /// archive storage class.
    Refused,
    /// The snapshot was deleted from the source before it could be copied.
    Gone,
    /// The snapshot is an external file that another tool is still writing.
    Incomplete,
}

/// The totals of a copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CopyTotals {
    /// The number of snapshots that were copied, or would be in a dry run.
    pub copied: u64,
    /// The total stored size of their snapshot data, in bytes.
    pub copied_bytes: u64,
    /// The number of snapshots that were already in the destination.
    pub there: u64,
    /// The number of snapshots that were intentionally deleted from the destination.
    pub deleted_there: u64,
    /// The number of snapshots that are corrupt or unusable in the source.
    pub damaged: u64,
    /// The number of snapshots that are still missing from the destination.
    pub missing: u64,
}

/// The result of copying the change archive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CopiedChanges {
    /// The number of segments that were missing from the destination.
    pub segments: u64,
    /// Their total size, in bytes.
    pub bytes: u64,
    /// The keys of objects that were not copied because they are corrupt in the source.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<String>,
    /// The timelines that were not copied because the destination has different timelines with the
    /// same IDs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub apart: Vec<TimelineId>,
}

crate::has_notices!(CopyReport { warnings: Warning });
