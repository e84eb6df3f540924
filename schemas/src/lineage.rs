//! Lineages, and the record of them that each snapshot manifest stores.
//!
//! A *lineage* is a run of states in which each state continues the previous one. A cluster ID does
//! not identify it, because etcd derives that ID from the peer URLs and the token: a cluster that
//! restarts on empty directories keeps its ID and reuses every revision. Revisions are therefore
//! comparable only within a lineage, and [`relate`] is the only function that decides whether two
//! states belong to the same one. `docs/format.md` specifies the stored form.

use std::fmt;

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::digest::Sha256Digest;
use crate::ids::{ClusterId, SnapshotId};
use crate::manifest::Manifest;
use crate::revision::Revision;

mod relation;

pub use relation::{Evidence, Relation, RelationVerdict, State, relate};

/// The name of the manifest field that contains a [`LineageRecord`].
const MANIFEST_FIELD: &str = "lineage";

/// The maximum number of ranges in a stored fingerprint. A save writes fewer than 100.
const MAX_RANGES: usize = 128;

/// The maximum number of earlier snapshots that a save compares the new snapshot with.
pub const MAX_CHECKS: usize = 4;

/// The name of a lineage, which is the ID of the first snapshot that was saved under it.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(transparent)]
pub struct LineageId(SnapshotId);

impl LineageId {
    /// Returns the name of a lineage that starts with `snapshot`.
    #[must_use]
    pub const fn starting_at(snapshot: SnapshotId) -> Self {
        Self(snapshot)
    }

    /// Returns the time of the lineage's first snapshot.
    #[must_use]
    pub const fn started_at(self) -> DateTime<Utc> {
        self.0.time()
    }
}

impl fmt::Display for LineageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The lineage of a snapshot, as determined when the snapshot was saved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LineageRecord {
    /// The name of the lineage.
    pub id: LineageId,
    /// The number of earlier snapshots that were saved under this name.
    pub number: u64,
    /// The break that started the lineage; absent if none was observed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Break>,
    /// The earlier snapshots that this snapshot was compared with, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<Check>,
    /// The highest `fingerprint.unleased_keys` of the lineage so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub most_unleased_keys: Option<u64>,
    /// The evidence that the next save compares its snapshot with.
    #[serde(default)]
    pub fingerprint: Fingerprint,
}

impl LineageRecord {
    /// Creates the record of the first snapshot of a lineage.
    #[must_use]
    pub const fn first(snapshot: SnapshotId, fingerprint: Fingerprint) -> Self {
        let id = LineageId::starting_at(snapshot);
        let most_unleased_keys = fingerprint.unleased_keys;
        Self { id, number: 0, origin: None, checks: Vec::new(), most_unleased_keys, fingerprint }
    }
}

impl Manifest {
    /// Returns the snapshot's lineage record. Imported and suspect snapshots have none, nor do
    /// those that an older version saved. An invalid record counts as absent, because a restore
    /// does not depend on it.
    #[must_use]
    pub fn lineage(&self) -> Option<LineageRecord> {
        let record = LineageRecord::deserialize(self.extra.get(MANIFEST_FIELD)?).ok()?;
        let is_bounded =
            record.checks.len() <= MAX_CHECKS && record.fingerprint.ranges.len() <= MAX_RANGES;
        // A manifest that was derived from another one may carry the record of the original.
        let ranges = &record.fingerprint.ranges;
        let is_own = ranges.last().is_none_or(|range| range.last == self.revision);
        (is_bounded && is_own).then_some(record)
    }

    /// Returns the last snapshot before the loss with which this lineage began, if it did.
    #[must_use]
    pub fn last_before_loss(&self) -> Option<SnapshotId> {
        let origin = self.lineage()?.origin?;
        if origin.kind.is_loss() { Some(origin.previous) } else { None }
    }

    /// Stores the snapshot's lineage record.
    pub fn set_lineage(&mut self, record: &LineageRecord) {
        if let Ok(value) = serde_json::to_value(record) {
            self.extra.insert(MANIFEST_FIELD.to_owned(), value);
        }
    }
}

/// The result of comparing a new snapshot with an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Check {
    /// The earlier snapshot.
    pub snapshot: SnapshotId,
    /// The lineage that the earlier snapshot names, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<LineageId>,
    /// The relation of the new snapshot to the earlier one.
    #[serde(flatten)]
    pub verdict: RelationVerdict,
}

impl Check {
    /// Creates the result of a comparison with `snapshot`.
    #[must_use]
    pub const fn new(
        snapshot: SnapshotId,
        lineage: Option<LineageId>,
        verdict: RelationVerdict,
    ) -> Self {
        Self { snapshot, lineage, verdict }
    }
}

/// The event that separates a lineage from its parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Break {
    /// The kind of event.
    pub kind: BreakKind,
    /// The observation that proves the break.
    pub evidence: Evidence,
    /// The time of the first backup after the break. The break itself happened earlier.
    pub seen_at: DateTime<Utc>,
    /// The last snapshot before the break.
    pub previous: SnapshotId,
    /// The lineage that `previous` names, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<LineageId>,
    /// The etcd cluster ID of `previous`, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_cluster_id: Option<ClusterId>,
    /// A revision up to which both lineages are known to have the same records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_until: Option<Revision>,
}

impl Break {
    /// Describes the break that `check` found between two states, or returns `None` if it found
    /// none.
    #[must_use]
    pub fn from_check(
        check: &Check,
        (earlier, later): (&State, &State),
        seen_at: DateTime<Utc>,
    ) -> Option<Self> {
        Some(Self {
            kind: check.verdict.break_kind(earlier, later)?,
            evidence: check.verdict.evidence,
            seen_at,
            previous: check.snapshot,
            parent: check.lineage,
            previous_cluster_id: earlier.cluster_id,
            shared_until: check.verdict.shared_until,
        })
    }
}

impl fmt::Display for Break {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (first seen {})", self.kind, self.seen_at.format("%Y-%m-%d %H:%M:%S UTC"))
    }
}

/// The kind of a break between lineages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum BreakKind {
    /// The cluster was restored. It has a new cluster ID and a raised revision, or lacks nothing
    /// that the last snapshot contains.
    Restore,
    /// A cluster with another ID took over, and its revision is neither raised nor lower.
    Replacement,
    /// The cluster continued from an earlier state, or lost an unknown part of its history.
    Rollback,
    /// etcd started again without data.
    Reset,
    /// Two descendants of one state are both being backed up.
    Fork,
}

impl BreakKind {
    /// Returns `true` if the break may have lost data without anyone having asked for it.
    #[must_use]
    pub const fn is_loss(self) -> bool {
        matches!(self, Self::Rollback | Self::Reset | Self::Fork)
    }
}

impl fmt::Display for BreakKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Restore => "the cluster was restored",
            Self::Replacement => "a new etcd cluster took over",
            Self::Rollback => "the cluster was rolled back or lost data",
            Self::Reset => "etcd restarted with no data",
            Self::Fork => "the cluster split into two with different data",
        })
    }
}

/// A summary of a database's MVCC records, from which a later state can be recognized.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Fingerprint {
    /// Digests of the records in some ranges of revisions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<RecordRange>,
    /// The revision of the last compaction that had finished; absent if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished_compaction: Option<Revision>,
    /// The revision of the newest record that a restore wrote to raise the revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_bump: Option<Revision>,
    /// The first 16 hex digits of the SHA-256 of the `kube-system` namespace's UID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kube_system: Option<String>,
    /// An estimate of the number of keys without a lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unleased_keys: Option<u64>,
}

impl Fingerprint {
    /// Records the UID of the `kube-system` namespace. An empty UID is ignored.
    pub fn set_kube_system_uid(&mut self, uid: &str) {
        let digest = || Sha256Digest::of(uid.as_bytes()).to_string().chars().take(16).collect();
        self.kube_system = (!uid.is_empty()).then(digest);
    }
}

/// The number and the digest of the MVCC records in a range of revisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecordRange {
    /// The first revision.
    pub first: Revision,
    /// The last revision.
    pub last: Revision,
    /// Whether deletions are included. They are left out wherever compaction has been, because the
    /// deletions that a compaction leaves behind depend on the etcd version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deletions: bool,
    /// The number of records.
    pub records: u64,
    /// A 16-bit digest of the records' revisions, keys and values.
    pub digest: u16,
}

impl RecordRange {
    /// Creates a range from the number of its records and the wrapping sum of their hashes.
    ///
    /// The digest reveals too little of the sum to subtract one range from another, which would
    /// isolate a single record.
    #[must_use]
    pub fn new(
        (first, last): (Revision, Revision),
        deletions: bool,
        (records, sum): (u64, u64),
    ) -> Self {
        let [high, low, ..] = *Sha256Digest::of(&sum.to_be_bytes()).as_bytes();
        Self { first, last, deletions, records, digest: u16::from_be_bytes([high, low]) }
    }

    /// Returns `true` if both ranges select the same records of a database.
    #[must_use]
    pub(crate) fn is_comparable_with(&self, other: &Self) -> bool {
        (self.first, self.last, self.deletions) == (other.first, other.last, other.deletions)
    }
}
