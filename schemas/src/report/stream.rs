//! Reports about the change archive.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Finding, TimelinePeriod};
use crate::ids::{ClusterId, ClusterName, SnapshotId};
use crate::level::Level;
use crate::revision::Revision;
use crate::stream::TimelineId;

/// The report of `etcdr stream status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamReport {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// When the report was generated.
    pub at: DateTime<Utc>,
    /// The contiguous ranges of archived revisions, in order. Revisions between two ranges of a
    /// timeline can only be found in snapshots.
    pub parts: Vec<StreamPart>,
    /// The revision ranges that no part contains, each as `[first, last]`. Overlapping or adjacent
    /// parts have no gap between them.
    #[serde(default)]
    pub gaps: Vec<(Revision, Revision)>,
    /// The first revision of the cluster after each restore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restored: Vec<Revision>,
    /// The newest revision with a recorded HashKV, which restores are checked against.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hashed: Option<Revision>,
}

/// A contiguous range of archived revisions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamPart {
    /// The timeline ID.
    #[serde(rename = "history")]
    pub timeline: TimelineId,
    /// The first revision.
    pub first: Revision,
    /// The last revision.
    pub last: Revision,
    /// When the first revision was received.
    pub from: DateTime<Utc>,
    /// When the last revision was received.
    pub to: DateTime<Utc>,
    /// The time up to which the range is known to be complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<DateTime<Utc>>,
    /// The number of segments.
    pub segments: u64,
}

impl StreamPart {
    /// Creates the range of a timeline that has only its base snapshot and no segments.
    #[must_use]
    pub fn from_base_snapshot(timeline: TimelineId, base: SnapshotId) -> Self {
        let revision = base.revision();
        let time = base.time();

        Self {
            timeline,
            first: revision,
            last: revision,
            from: time,
            to: time,
            until: None,
            segments: 0,
        }
    }
}

/// The report of `etcdr verify --stream`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamVerifyReport {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// When the report was generated.
    pub at: DateTime<Utc>,
    /// The requested verification level.
    pub level: Level,
    /// Whether no corruption was found.
    pub ok: bool,
    /// The contiguous ranges of archived revisions, in order.
    pub parts: Vec<StreamPart>,
    /// The number of segments checked.
    pub segments: u64,
    /// Their total size, in bytes.
    pub bytes: u64,
    /// The number of changes in those segments. A change that is also in a merged segment is
    /// counted twice.
    pub rows: u64,
    /// The revisions that were rebuilt and matched a member's recorded HashKV. Requires level
    /// `semantic`.
    pub proven: Vec<Revision>,
    /// The findings; empty for an intact change archive.
    pub findings: Vec<Finding>,
}

/// The report of `etcdr stream history`, which lists the changes to a key or prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyHistoryReport {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The etcd key or key prefix. Bytes that are not valid UTF-8 are escaped.
    pub key: String,
    /// The start of the time range that was searched.
    pub since: DateTime<Utc>,
    /// The end of the time range, if one was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<DateTime<Utc>>,
    /// The corrupt data that was skipped, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<String>,
    /// The time up to which changes are archived. Later changes are not included.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<DateTime<Utc>>,
    /// The changes, oldest first.
    pub changes: Vec<KeyChange>,
    /// Whether the list was truncated by omitting older changes.
    pub cut: bool,
    /// The revision ranges that are not archived, each as `[first, last]`. The key may have changed
    /// within them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<(Revision, Revision)>,
    /// The first revision of the cluster after each restore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restored: Vec<Revision>,
    /// The ID of the etcd cluster whose changes are currently being archived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest: Option<ClusterId>,
}

/// One change to a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyChange {
    /// The etcd cluster ID. Different clusters can use the same revision numbers.
    pub cluster_id: ClusterId,
    /// The revision of the change.
    pub revision: Revision,
    /// When the agent received the change.
    pub at: DateTime<Utc>,
    /// Whether the change was received late, so that `at` is only an upper bound on its time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub late: bool,
    /// The etcd key. Bytes that are not valid UTF-8 are escaped.
    pub key: String,
    /// Whether the change deleted the key.
    pub deleted: bool,
    /// Whether the value is a Kubernetes object that is marked for deletion.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleting: bool,
    /// The number of writes since the key was created, starting at 1; 0 for a deletion.
    pub version: i64,
    /// The size of the value, in bytes.
    pub size: u64,
    /// The client that made the change, according to the Kubernetes object's `managedFields`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manager: Option<String>,
    /// The lease that the key is attached to, in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
}

/// The result of pruning the change archive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PrunedStream {
    /// The number of segments kept.
    pub kept: u64,
    /// Their total size, in bytes.
    pub kept_bytes: u64,
    /// How many of the kept segments are kept only because a recovery point has a hold.
    #[serde(default)]
    pub held: u64,
    /// Their total size, in bytes.
    #[serde(default)]
    pub held_bytes: u64,
    /// The number of segments deleted, or that would be in a dry run. They are older than
    /// `stream.keep` and no recovery point within that period needs them.
    pub deleted: u64,
    /// Their total size, in bytes.
    pub deleted_bytes: u64,
    /// The number of segments whose deletion the storage backend denied.
    #[serde(default)]
    pub withheld: u64,
}

/// The status of continuous backup, as seen by one agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamStatus {
    /// The last revision stored in the repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub durable: Option<Revision>,
    /// The number of the cluster's revisions that are not stored yet.
    pub behind: u64,
    /// The time up to which the change archive is known to be complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<DateTime<Utc>>,
    /// Whether this agent writes the change archive. If not, it verifies what another agent writes.
    pub writes: bool,
    /// The error that is preventing archiving.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The last revision with a recorded HashKV, which restores are checked against.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hashed: Option<HashedRevision>,
    /// The last revision up to which the changes from two members were compared and found
    /// identical.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared: Option<Revision>,
    /// The periods that support point-in-time recovery and the gaps between them, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub periods: Vec<TimelinePeriod>,
    /// The archiving lag for each five-minute interval that this agent observed in the last day, in
    /// order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lag: Vec<StreamLag>,
}

/// A revision for which members reported their HashKV.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HashedRevision {
    /// The revision.
    pub revision: Revision,
    /// The number of members that reported the same hash.
    pub members: u64,
}

/// The archiving lag in a five-minute interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamLag {
    /// The start of the interval.
    pub at: DateTime<Utc>,
    /// The maximum potential data loss during the interval, in seconds.
    pub seconds: u64,
}
