//! The reports of `etcdr prune`, `etcdr snapshot delete` and `etcdr snapshot hold`.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{PrunedStream, Unusable};
use crate::Notice;
use crate::config::Retention;
use crate::hold::Hold;
use crate::ids::{ClusterId, ClusterName, SnapshotId};
use crate::units::Span;

/// The report of `etcdr prune`, with the retention decision and its outcome for each snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PruneReport {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// Whether this was a dry run, in which nothing was deleted.
    pub dry_run: bool,
    /// The reference time for the retention decisions.
    pub decided_at: DateTime<Utc>,
    /// The retention policy.
    pub policy: Retention,
    /// The minimum age at which an orphaned object (one without a manifest) is deleted.
    pub grace: Span,
    /// All snapshots with a usable manifest, newest first.
    pub snapshots: Vec<PrunedSnapshot>,
    /// The unusable manifests. They are never deleted.
    pub unusable: Vec<Unusable>,
    /// The orphaned objects that were deleted, or would be in a dry run; at most 1,000. `totals`
    /// has the full count.
    pub swept: Vec<SweptObject>,
    /// The totals.
    pub totals: PruneTotals,
    /// The result for the change archive; absent if no changes are archived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<PrunedStream>,
    /// Conditions that need attention.
    pub warnings: Vec<String>,
    /// The warnings and notes, each with a stable code.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// The retention decision for one snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PrunedSnapshot {
    /// The snapshot ID.
    pub id: SnapshotId,
    /// The stored size of the snapshot data, in bytes.
    pub stored_size: u64,
    /// Whether the snapshot is kept or deleted.
    pub action: PruneAction,
    /// The reasons for the decision; at least one.
    pub reasons: Vec<PruneReason>,
    /// The outcome of the deletion; absent for a kept snapshot and in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<PruneOutcome>,
}

/// The retention decision for a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PruneAction {
    /// Keep the snapshot.
    Keep,
    /// Delete the snapshot.
    Delete,
}

/// The outcome of deleting an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PruneOutcome {
    /// The object was deleted. A deleted snapshot is no longer listed, and its data is removed
    /// after the grace period.
    Deleted,
    /// The storage backend denied the deletion: the object is locked, or the credentials lack
    /// delete permission.
    Withheld,
    /// The snapshot was kept because a hold was placed on it after the decision.
    Held,
    /// Another process had already deleted the object.
    Gone,
}

/// One reason for a retention decision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PruneReason {
    /// The rule that applied.
    pub rule: PruneRule,
    /// A human-readable explanation, such as `daily snapshot for 2026-11-22`.
    pub detail: String,
    /// The etcd cluster that the rule was applied to, if the repository has several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// `detail` without the name of that cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule_detail: Option<String>,
}

impl PruneReason {
    /// Creates a reason that does not name an etcd cluster.
    #[must_use]
    pub const fn new(rule: PruneRule, detail: String) -> Self {
        Self { rule, detail, cluster_id: None, rule_detail: None }
    }
}

/// A rule that keeps or deletes a snapshot.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum PruneRule {
    /// Kept: the snapshot has a hold.
    Held,
    /// Kept: the newest snapshot known to be restorable.
    NewestVerified,
    /// Kept by `keep_last`.
    Last,
    /// Kept by `keep_hourly`.
    Hourly,
    /// Kept by `keep_daily`.
    Daily,
    /// Kept by `keep_weekly`.
    Weekly,
    /// Kept by `keep_monthly`.
    Monthly,
    /// Kept by `keep_yearly`.
    Yearly,
    /// Kept by `keep_within`.
    Within,
    /// Kept: no keep rule is configured.
    NoRule,
    /// Kept: the snapshot is dated in the future, so no rule applies.
    Future,
    /// Deleted by `max_total_size`, which overrides the keep rules.
    MaxTotalSize,
    /// Deleted: no keep rule matches.
    Unneeded,
    /// Deleted: replaced by a snapshot with the same content, encrypted to other recipients.
    Replaced,
    /// Deleted: requested by name.
    Asked,
    /// Informational: the snapshot had a hold that has expired.
    HoldExpired,
}

/// An orphaned object: one that no manifest refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SweptObject {
    /// The object key.
    pub key: String,
    /// The kind of object.
    pub kind: SweptKind,
    /// The size, in bytes.
    pub size: u64,
    /// The outcome of the deletion; absent in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<PruneOutcome>,
}

/// The kind of an orphaned object.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum SweptKind {
    /// Snapshot data that no manifest refers to.
    Image,
    /// The chunk checksums of snapshot data that no manifest refers to.
    #[serde(rename = "pieces")]
    ChunkList,
    /// The host files of a deleted snapshot.
    Files,
    /// An upload that was never committed.
    Part,
    /// The signature of a deleted manifest.
    Signature,
    /// The record that was written when a snapshot was deleted.
    Tombstone,
    /// The lock for an old scheduled run.
    Claim,
    /// A page of the deletion log that is no longer needed to explain a gap.
    Ledger,
}

/// The totals of a prune. In a dry run, these are the projected totals.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PruneTotals {
    /// The number of snapshots kept, including those whose deletion was denied.
    pub kept: u64,
    /// The total stored size of their snapshot data, in bytes.
    pub kept_bytes: u64,
    /// The number of snapshots deleted.
    pub deleted: u64,
    /// The total stored size of their snapshot data, in bytes. The data is removed after the grace
    /// period.
    pub deleted_bytes: u64,
    /// The number of orphaned objects deleted.
    pub swept: u64,
    /// Their total size, in bytes. A bucket with versioning frees this space later.
    pub swept_bytes: u64,
    /// The number of orphaned objects that are still within the grace period.
    pub waiting: u64,
    /// Their total size, in bytes.
    pub waiting_bytes: u64,
    /// The number of objects whose deletion the storage backend denied.
    pub withheld: u64,
}

/// The report of `etcdr snapshot delete`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeleteReport {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The snapshots that were requested for deletion.
    pub snapshots: Vec<PrunedSnapshot>,
    /// The number of snapshots that remain for the cluster.
    pub left: u64,
    /// Conditions that need attention.
    pub warnings: Vec<String>,
    /// The warnings and notes, each with a stable code.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// The report of `etcdr snapshot hold`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HoldReport {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The snapshot ID.
    pub id: SnapshotId,
    /// Whether the snapshot now has a hold.
    pub held: bool,
    /// The hold that was placed; absent after a release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<Hold>,
}

crate::has_notices!(PruneReport { warnings: Warning });

crate::has_notices!(DeleteReport { warnings: Warning });
