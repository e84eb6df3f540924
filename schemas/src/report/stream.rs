//! What is archived between the snapshots.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Finding, TimelinePeriod};
use crate::ids::{ClusterId, ClusterName, SnapshotId};
use crate::level::Level;
use crate::revision::Revision;
use crate::stream::HistoryId;

/// `etcdr stream status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamReport {
    /// The cluster.
    pub cluster: ClusterName,
    /// When the report was made.
    pub at: DateTime<Utc>,
    /// What is archived without a gap, in order. Between two of a history are revisions that only
    /// snapshots may have.
    pub parts: Vec<StreamPart>,
    /// Revisions between the parts that no part contains, first and last. Parts that overlap or
    /// are adjacent have no gap.
    #[serde(default)]
    pub gaps: Vec<(Revision, Revision)>,
    /// The first revision of the cluster after each restore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restored: Vec<Revision>,
    /// The newest revision with a hash of the members, which a restore is compared with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hashed: Option<Revision>,
}

/// Revisions that are archived without a gap.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamPart {
    /// Their history.
    pub history: HistoryId,
    /// The first.
    pub first: Revision,
    /// The last.
    pub last: Revision,
    /// When the first was received.
    pub from: DateTime<Utc>,
    /// When the last was received.
    pub to: DateTime<Utc>,
    /// Up to this time nothing is missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<DateTime<Utc>>,
    /// In how many segments.
    pub segments: u64,
}

impl StreamPart {
    /// The part of a history that has nothing but its snapshot.
    #[must_use]
    pub fn none(history: HistoryId, base: SnapshotId) -> Self {
        let (at, time) = (base.revision(), base.time());
        let (from, to, until) = (time, time, None);
        Self { history, first: at, last: at, from, to, until, segments: 0 }
    }
}

/// `etcdr verify --stream`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamVerifyReport {
    /// The cluster.
    pub cluster: ClusterName,
    /// When the report was made.
    pub at: DateTime<Utc>,
    /// The level that was asked for.
    pub level: Level,
    /// Whether nothing is damaged.
    pub ok: bool,
    /// What is archived without a gap, in order.
    pub parts: Vec<StreamPart>,
    /// Segments that were checked.
    pub segments: u64,
    /// Bytes of them.
    pub bytes: u64,
    /// Changes in them; those that a pack holds besides count twice.
    pub rows: u64,
    /// Revisions that were built, and came to the hash that a member had said. From level
    /// `semantic` on.
    pub proven: Vec<Revision>,
    /// What was found; empty for a good stream.
    pub findings: Vec<Finding>,
}

/// `etcdr stream history`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyHistoryReport {
    /// The cluster.
    pub cluster: ClusterName,
    /// The key, or what the keys begin with. Bytes that are no text are escaped.
    pub key: String,
    /// Since when the changes were read.
    pub since: DateTime<Utc>,
    /// Up to when they were read, where an end was asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<DateTime<Utc>>,
    /// What is damaged and was passed over, a sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<String>,
    /// Up to when changes are archived: what has happened since is not here yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<DateTime<Utc>>,
    /// The changes, the oldest first.
    pub changes: Vec<KeyChange>,
    /// Whether there were more, and the older ones are left out.
    pub cut: bool,
    /// Revisions of which no change is archived, first and last: the key may have changed in them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<(Revision, Revision)>,
    /// The first revisions of the cluster after each restore of it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restored: Vec<Revision>,
    /// The etcd cluster whose changes are archived now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest: Option<ClusterId>,
}

/// One change of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyChange {
    /// The etcd cluster: another one can have the same revisions.
    pub cluster_id: ClusterId,
    /// The revision that it made.
    pub revision: Revision,
    /// When the agent received it.
    pub at: DateTime<Utc>,
    /// Whether that was late: it was made at that time or before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub late: bool,
    /// The key. Bytes that are no text are escaped.
    pub key: String,
    /// Whether it was deleted.
    pub deleted: bool,
    /// Whether it is an object that Kubernetes had begun to delete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleting: bool,
    /// Number of the change since the key was created, from 1; 0 for a deletion.
    pub version: i64,
    /// Bytes of the value.
    pub size: u64,
    /// Who wrote it, by the `managedFields` of an object of Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manager: Option<String>,
    /// The lease that the key is attached to, in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
}

/// What a prune did with the stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PrunedStream {
    /// Segments that stay.
    pub kept: u64,
    /// Bytes of them.
    pub kept_bytes: u64,
    /// Those of them that stay only because a moment is held.
    #[serde(default)]
    pub held: u64,
    /// Bytes of them.
    #[serde(default)]
    pub held_bytes: u64,
    /// Segments that are gone, or would be: they are older than `stream.keep` and what a moment of
    /// that time needs.
    pub deleted: u64,
    /// Bytes of them.
    pub deleted_bytes: u64,
    /// Those that stay because the store, or these credentials, do not let them go.
    #[serde(default)]
    pub withheld: u64,
}

/// How far an agent sees the stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamStatus {
    /// The last revision that is in the repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub durable: Option<Revision>,
    /// Revisions of the cluster that are not.
    pub behind: u64,
    /// Up to this time nothing is missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<DateTime<Utc>>,
    /// Whether this agent writes it; else it compares what another one writes.
    pub writes: bool,
    /// Why it does not go on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The last revision of which members said the hash: restores are compared with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hashed: Option<HashedRevision>,
    /// The last revision up to which two members had the same changes, row by row.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared: Option<Revision>,
    /// Times of which every second can be restored, and the gaps between them, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub periods: Vec<TimelinePeriod>,
    /// How late changes were archived, for each five minutes of the last day in which this agent
    /// looked, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lag: Vec<StreamLag>,
}

/// A revision of which members said the hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HashedRevision {
    /// The revision.
    pub revision: Revision,
    /// How many said the same.
    pub members: u64,
}

/// How late changes were archived at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamLag {
    /// When the five minutes begin.
    pub at: DateTime<Utc>,
    /// The longest time that would have been lost with the cluster, in seconds.
    pub seconds: u64,
}
