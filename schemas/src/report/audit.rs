//! The report of `etcdr audit`. A signed copy of the same JSON is stored in the repository, as
//! `<cluster>/reports/audits/<audit>-<sequence>.json`.
//!
//! Each report is self-contained: it has all results of the audit so far, including those from
//! earlier runs, and lists the remaining work. An audit can be resumed from its latest report
//! alone.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Finding, Level};
use crate::ids::{AuditId, ClusterName, SnapshotId};
use crate::revision::Revision;
use crate::stream::{SegmentKind, TimelineId};

/// The report of `etcdr audit`, with its results for the change archive.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AuditReport {
    /// The audit ID. A resumed audit keeps its ID.
    pub audit: AuditId,
    /// The sequence number of this report within the audit, starting at 1.
    pub sequence: u32,
    /// The repository ID.
    pub repository_id: String,
    /// The name of the audited cluster.
    pub cluster: ClusterName,
    /// The progress of the audit.
    pub state: AuditState,
    /// The overall result.
    pub verdict: AuditVerdict,
    /// The options of the audit.
    pub settings: AuditSettings,
    /// When the audit started. For a resumed audit, this is the start of its first run.
    pub started_at: DateTime<Utc>,
    /// When this report was written.
    pub written_at: DateTime<Utc>,
    /// The etcdr version.
    pub tool_version: String,
    /// A summary of the cluster's stored objects.
    pub inventory: AuditInventory,
    /// The number of selected snapshots, by outcome.
    pub totals: AuditTotals,
    /// Findings from listing objects and reading manifests, at most 1,000 per code. `counts` has
    /// the full totals.
    pub findings: Vec<Finding>,
    /// The number of findings per code, including those in `results`.
    pub counts: BTreeMap<String, u64>,
    /// The result for each snapshot, in the order checked.
    pub results: Vec<AuditResult>,
    /// The selected snapshots that have not been checked yet, in order.
    pub pending: Vec<SnapshotId>,
    /// The results for the segments. Absent if there are none, and in reports of older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveAudit>,
}

/// The results of an audit for the segments of the change archive.
///
/// An audit that reaches a limit leaves the remaining segments to the next one at the same level,
/// whose totals include the earlier results.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ArchiveAudit {
    /// The number of segments. Most short segments that a merged one contains are not counted.
    pub segments: u64,
    /// The number of segments that passed at the audit's level.
    pub valid: u64,
    /// The number of corrupt segments.
    pub damaged: u64,
    /// The number of segments that could not be read or decrypted.
    pub unchecked: u64,
    /// The number of segments whose body has not been read yet.
    pub pending: u64,
    /// The total size of the pending segments, in bytes.
    pub pending_bytes: u64,
    /// The number of pending segments that `now`, or the last point before a loss, needs.
    pub pending_needed: u64,
    /// The valid segments, in at most 10,000 ranges. The findings name the ones that failed.
    pub verified: Vec<SegmentRange>,
    /// The effect of damage on `now`; absent if none was found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged_changes: Option<DamagedChanges>,
}

/// Consecutive segments of one kind in a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SegmentRange {
    /// The timeline.
    #[serde(rename = "history")]
    pub timeline: TimelineId,
    /// The kind of the segments.
    pub kind: SegmentKind,
    /// The revision at which the first segment starts.
    pub first: Revision,
    /// The revision at which the last segment starts.
    pub last: Revision,
}

impl SegmentRange {
    /// Creates the range of the segments that start from `first` to `last`.
    #[must_use]
    pub const fn new(
        timeline: TimelineId,
        kind: SegmentKind,
        first: Revision,
        last: Revision,
    ) -> Self {
        Self { timeline, kind, first, last }
    }
}

/// Damage in the change archive that prevents restoring `now` until a new snapshot is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DamagedChanges {
    /// The time of the last recovery point before the damage.
    pub restorable_until: DateTime<Utc>,
    /// When the audit listed the archive. A later snapshot does not need the damaged changes.
    pub found_at: DateTime<Utc>,
}

impl DamagedChanges {
    /// Describes damage that was found at `found_at`.
    #[must_use]
    pub const fn new(restorable_until: DateTime<Utc>, found_at: DateTime<Utc>) -> Self {
        Self { restorable_until, found_at }
    }
}

/// The options of an audit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditSettings {
    /// The verification level for each selected snapshot.
    pub level: Level,
    /// The order in which snapshots are checked.
    pub order: AuditOrder,
    /// The number of snapshots to select.
    pub sample: AuditSample,
    /// The seed for sampling, as 16 hex digits. The same seed selects the same snapshots.
    pub seed: String,
}

/// The order in which snapshots are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum AuditOrder {
    /// Newest first.
    Newest,
    /// Snapshots that were never verified come first, newest first, followed by the least recently
    /// verified.
    OldestVerified,
}

/// The number of snapshots to select.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum AuditSample {
    /// All snapshots.
    All,
    /// A fraction of all snapshots in thousandths, rounded up: 100 is 10%.
    PerMille(u32),
    /// A fixed number of snapshots.
    Count(u64),
}

/// The progress of an audit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum AuditState {
    /// An intermediate report, written in case the process is killed.
    Running,
    /// The audit was stopped by a signal, or the storage backend became unavailable.
    Interrupted,
    /// The audit reached its byte or time budget.
    OutOfBudget,
    /// All selected snapshots and segments were checked.
    Complete,
}

/// The overall result of an audit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum AuditVerdict {
    /// Nothing needs attention.
    Good,
    /// Something needs attention or could not be checked.
    Warnings,
    /// Corrupt data was found.
    Damaged,
}

/// A summary of the objects under the cluster's prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditInventory {
    /// The number of snapshot manifests.
    pub snapshots: u64,
    /// The number of objects of all kinds.
    pub objects: u64,
    /// The total size of all objects, in bytes.
    pub bytes: u64,
    /// The number of missing snapshots that the deletion log records as intentionally deleted.
    #[serde(default)]
    pub pruned: u64,
    /// The newest snapshot whose manifest is usable and whose data exists.
    pub newest: Option<SnapshotId>,
    /// The newest snapshot that passed this or an earlier audit at level `object` or higher.
    pub newest_verified: Option<SnapshotId>,
    /// The number of snapshots that have never passed an audit at level `object` or higher.
    pub never_verified: u64,
    /// The recipients that can decrypt the snapshots; at most 100.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub readers: Vec<AuditReader>,
    /// The number of snapshot data objects that no manifest refers to: uploads in progress, and
    /// data of deleted snapshots that has not been pruned yet. They can still be decrypted.
    #[serde(default)]
    pub unlisted_images: u64,
}

/// A recipient that can decrypt snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditReader {
    /// The public key.
    pub recipient: String,
    /// Whether new snapshots are encrypted to this recipient.
    pub current: bool,
    /// The number of snapshots that this recipient can decrypt.
    pub snapshots: u64,
}

/// The totals of an audit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditTotals {
    /// The number of selected snapshots.
    pub chosen: u64,
    /// The number of snapshots that passed at the requested level.
    pub good: u64,
    /// The number of corrupt snapshots.
    pub damaged: u64,
    /// The number of snapshots that could not be checked at the requested level.
    pub unchecked: u64,
    /// The number of stored bytes read. Snapshot data is counted once for each level that reads it,
    /// and a segment once.
    pub bytes_read: u64,
}

/// The audit result for one snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditResult {
    /// The snapshot ID.
    pub id: SnapshotId,
    /// The outcome of the verification.
    pub outcome: AuditOutcome,
    /// The highest level that passed.
    pub passed: Option<Level>,
    /// When the snapshot was checked.
    pub at: DateTime<Utc>,
    /// The number of stored bytes read.
    #[serde(default)]
    pub bytes: u64,
    /// The findings for this snapshot; at most 20.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<Finding>,
}

/// The outcome of verifying one snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum AuditOutcome {
    /// All checks at the requested level passed.
    Good,
    /// The snapshot is corrupt.
    Damaged,
    /// The snapshot could not be checked, for example because a key is missing, the storage backend
    /// did not respond or the manifest is untrusted.
    Unchecked,
}

/// The report of `etcdr audit --all-clusters`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AuditSet {
    /// One report per cluster.
    pub audits: Vec<AuditReport>,
    /// Findings that belong to no cluster, and clusters that could not be audited.
    pub findings: Vec<Finding>,
}
