//! What was copied into another repository.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Notice;
use crate::ids::{ClusterName, SnapshotId};
use crate::stream::HistoryId;

/// `etcdr copy`: what became of each snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CopyReport {
    /// Where the snapshots come from, without secrets.
    pub from: String,
    /// Where they are copied to, without secrets.
    pub to: String,
    /// The cluster.
    pub cluster: ClusterName,
    /// Whether nothing was copied because that was asked for.
    pub dry_run: bool,
    /// Snapshots that were not there, and those that were named; newest first.
    pub snapshots: Vec<CopiedSnapshot>,
    /// Numbers.
    pub totals: CopyTotals,
    /// What is archived between the snapshots; absent where it was not asked for, or a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes: Option<CopiedChanges>,
    /// Things that need a look.
    pub warnings: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// One snapshot, and what became of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CopiedSnapshot {
    /// The snapshot.
    pub id: SnapshotId,
    /// Bytes of its image as stored.
    pub stored_size: u64,
    /// What became of it.
    pub outcome: CopyOutcome,
    /// Why it was not copied, where there is more to say; of a file, at least its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// What became of a snapshot that was to be copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CopyOutcome {
    /// It is not there yet: a dry run, or the run ended before.
    Missing,
    /// It was copied now.
    Copied,
    /// It was there already.
    There,
    /// It was deleted there on purpose. Only one that is named is copied all the same.
    DeletedThere,
    /// It is damaged where it is.
    Damaged,
    /// It cannot be used where it is: not signed, of a later format, moved to an archive.
    Refused,
    /// It was deleted where it was, before it could be copied.
    Gone,
    /// It is a file that another program is still writing.
    Incomplete,
}

/// Numbers of a copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CopyTotals {
    /// Snapshots that were copied, or would be.
    pub copied: u64,
    /// Bytes of their images.
    pub copied_bytes: u64,
    /// Snapshots that were there already.
    pub there: u64,
    /// Snapshots that were deleted there on purpose.
    pub deleted_there: u64,
    /// Snapshots that are damaged, or cannot be used, where they are.
    pub damaged: u64,
    /// Snapshots that are still missing there.
    pub missing: u64,
}

/// Changes between the snapshots that were copied.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CopiedChanges {
    /// Segments that were not there.
    pub segments: u64,
    /// Bytes of them.
    pub bytes: u64,
    /// Keys of what is damaged where it is, and was not copied.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<String>,
    /// Histories that were not copied, as the target has others with these names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub apart: Vec<HistoryId>,
}

crate::has_notices!(CopyReport { warnings: Warning });
