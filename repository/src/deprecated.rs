//! The previous names of renamed public items, kept for compatibility.

use chrono::{DateTime, Utc};
use etcdr_schemas::claim::ClaimRecord;
use etcdr_schemas::lineage::State;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::recovery::RecoveryPlan;
use etcdr_schemas::stream::{HistoryRecord, SegmentHead, SegmentKind};
use etcdr_schemas::{AuditId, ClusterId, ClusterName, Revision, SnapshotId};
use object_store::path::Path;

use crate::catalog::RecentSnapshot;
use crate::lineages::{Lineages, SnapshotStates};
use crate::unpack::Head;
use crate::{
    AuditReportName, Candidate, Clusters, Error, HoldState, Identities, Ledger, Listing,
    PackedBlocks, RecentSnapshots, Repository, Result, SealedSegment, SigningKey, Slot,
    SnapshotTime, StoreFault, SweepSummary, VerificationStatus,
};

// Modules, enums and tuple structs keep all their uses only through a re-export, which Rust cannot
// mark as deprecated.
pub use crate::SnapshotTime as Taken;
pub use crate::VerificationStatus as Proof;
pub use crate::unpack as archive;

/// Renamed to [`crate::layout::parse_staging_id`].
#[deprecated(note = "renamed to `parse_staging_id`")]
pub fn part_of(key: &str) -> Option<AuditId> {
    crate::layout::parse_staging_id(key)
}

/// Renamed to [`crate::layout::parse_image_id`].
#[deprecated(note = "renamed to `parse_image_id`")]
pub fn image_of(key: &str) -> Option<SnapshotId> {
    crate::layout::parse_image_id(key)
}

/// Renamed to [`crate::layout::parse_schedule_segment`].
#[deprecated(note = "renamed to `parse_schedule_segment`")]
pub fn parse_segment(segment: &str) -> (&str, Option<ClusterId>) {
    crate::layout::parse_schedule_segment(segment)
}

/// Renamed to [`crate::layout::segments_prefix`].
#[deprecated(note = "renamed to `segments_prefix`")]
pub fn histories_of(cluster: &ClusterName, kind: SegmentKind) -> Path {
    crate::layout::segments_prefix(cluster, kind)
}

/// Renamed to [`crate::layout::references_own_pieces`].
#[deprecated(note = "renamed to `references_own_pieces`")]
pub fn names_own_pieces(manifest: &Manifest) -> bool {
    crate::layout::references_own_pieces(manifest)
}

/// Renamed to [`crate::layout::started_marker`].
#[deprecated(note = "renamed to `started_marker`")]
pub fn started(cluster: &ClusterName, lost: ClusterId, member: &str) -> Option<Path> {
    crate::layout::started_marker(cluster, lost, member)
}

/// Renamed to [`crate::ManifestStamps`].
#[deprecated(note = "renamed to `ManifestStamps`")]
pub type Shown = crate::ManifestStamps;

/// Renamed to [`crate::RecentSnapshots`].
#[deprecated(note = "renamed to `RecentSnapshots`")]
pub type Recent<'a> = RecentSnapshots<'a>;

/// Renamed to [`crate::catalog::HighestRevision`].
#[deprecated(note = "renamed to `HighestRevision`")]
pub type Highest = crate::catalog::HighestRevision;

/// Renamed to [`crate::names::parse_datetime`].
#[deprecated(note = "renamed to `parse_datetime`")]
pub fn time_of(text: &str) -> Option<DateTime<Utc>> {
    crate::names::parse_datetime(text)
}

/// Returns the last snapshot before a rollback that left `snapshot` at a lower revision.
#[deprecated(note = "use `Lineages::loss_before`, which also uses the evidence in the manifests")]
#[must_use]
pub fn find_rollback_before<'a>(
    sorted: &'a [Candidate],
    snapshot: &Candidate,
) -> Option<&'a Candidate> {
    let is_earlier = |other: &&Candidate| {
        other.id != snapshot.id
            && other.cluster_id.is_some()
            && other.cluster_id == snapshot.cluster_id
    };
    let candidates: Vec<_> = sorted.iter().filter(is_earlier).chain([snapshot]).copied().collect();
    let lineages = Lineages::new(&candidates, &SnapshotStates::default());
    let loss = lineages.loss_before(&snapshot.id, snapshot.id.time())?;
    sorted.iter().find(|other| loss.is_behind && other.id == loss.last)
}

/// Returns the last snapshot of an etcd cluster if the cluster's current `revision` is lower.
#[deprecated(note = "use `Lineages::loss_before_live`")]
#[must_use]
pub fn find_snapshot_above_revision(
    sorted: &[Candidate],
    cluster_id: ClusterId,
    revision: Revision,
) -> Option<&Candidate> {
    let live = State::new(Some(cluster_id), revision, None).current();
    let lineages = Lineages::new(sorted, &SnapshotStates::default());
    let loss = lineages.loss_before_live(&live, DateTime::UNIX_EPOCH)?;
    sorted.iter().find(|other| loss.is_behind && other.id == loss.last)
}

/// Renamed to [`find_rollback_before`].
#[deprecated(note = "use `Lineages::loss_before`")]
#[expect(deprecated, reason = "forwards to the later name")]
pub fn went_back<'a>(sorted: &'a [Candidate], snapshot: &Candidate) -> Option<&'a Candidate> {
    find_rollback_before(sorted, snapshot)
}

/// Renamed to [`find_snapshot_above_revision`].
#[deprecated(note = "use `Lineages::loss_before_live`")]
#[expect(deprecated, reason = "forwards to the later name")]
pub fn beyond(
    sorted: &[Candidate],
    cluster_id: ClusterId,
    revision: Revision,
) -> Option<&Candidate> {
    find_snapshot_above_revision(sorted, cluster_id, revision)
}

/// Renamed to [`crate::SweepSummary`].
#[deprecated(note = "renamed to `SweepSummary`")]
pub type Swept = SweepSummary;

/// Renamed to [`crate::SourceSnapshot`].
#[deprecated(note = "renamed to `SourceSnapshot`")]
pub type Original = crate::SourceSnapshot;

/// Renamed to [`crate::TransferThrottle`].
#[deprecated(note = "renamed to `TransferThrottle`")]
pub type Turn = crate::TransferThrottle;

/// Renamed to [`crate::RetryPolicy`].
#[deprecated(note = "renamed to `RetryPolicy`")]
pub type Patience = crate::RetryPolicy;

/// Renamed to [`crate::unpack::is_truncated`].
#[deprecated(note = "renamed to `is_truncated`")]
pub fn ends_early(error: &Error) -> bool {
    crate::unpack::is_truncated(error)
}

impl AuditReportName {
    /// Renamed to [`Self::MAX_SEQUENCE`].
    #[deprecated(note = "renamed to `MAX_SEQUENCE`")]
    pub const MOST: u32 = Self::MAX_SEQUENCE;
}

impl Candidate {
    /// Renamed to [`Self::from_manifest`].
    #[deprecated(note = "renamed to `from_manifest`")]
    pub fn of(manifest: &Manifest, stored_at: Option<DateTime<Utc>>, now: DateTime<Utc>) -> Self {
        Self::from_manifest(manifest, stored_at, now)
    }
}

impl Clusters {
    /// Renamed to [`Self::from_snapshots`].
    #[deprecated(note = "renamed to `from_snapshots`")]
    pub fn of(snapshots: &[Candidate]) -> Self {
        Self::from_snapshots(snapshots)
    }
}

impl Head {
    /// Renamed to [`Self::from_first_bytes`].
    #[deprecated(note = "renamed to `from_first_bytes`")]
    pub fn of(bytes: &[u8]) -> Self {
        Self::from_first_bytes(bytes)
    }
}

impl HoldState {
    /// Renamed to [`Self::hold_description`].
    #[deprecated(note = "renamed to `hold_description`")]
    pub fn holding(&self) -> Option<String> {
        self.hold_description()
    }
}

impl Identities {
    /// Renamed to [`Self::is_inline_key`].
    #[deprecated(note = "renamed to `is_inline_key`")]
    pub fn is_one(text: &str) -> bool {
        Self::is_inline_key(text)
    }
}

impl Ledger {
    /// Renamed to [`Self::contains_snapshot`].
    #[deprecated(note = "renamed to `contains_snapshot`")]
    pub fn names(&self, id: &SnapshotId) -> bool {
        self.contains_snapshot(id)
    }
}

impl PackedBlocks {
    /// Renamed to [`Self::from_blocks`].
    #[deprecated(note = "renamed to `from_blocks`")]
    pub fn of(blocks: &[Vec<u8>]) -> Result<Self> {
        Self::from_blocks(blocks)
    }
}

impl Repository {
    /// Renamed to [`Self::commit_without_relinking`].
    #[deprecated(note = "renamed to `commit_without_relinking`")]
    pub async fn commit_as_it_is(
        &self,
        manifest: Manifest,
        signing_key: Option<&SigningKey>,
    ) -> Result<Manifest> {
        self.commit_without_relinking(manifest, signing_key).await
    }

    /// Renamed to [`Self::was_deliberately_deleted`].
    #[deprecated(note = "renamed to `was_deliberately_deleted`")]
    pub async fn is_gone_since(&self, cluster: &ClusterName, id: &SnapshotId) -> Result<bool> {
        self.was_deliberately_deleted(cluster, id).await
    }

    /// Renamed to [`Self::write_claim_without_precheck`].
    #[deprecated(note = "renamed to `write_claim_without_precheck`")]
    pub async fn write_claim_blindly(
        &self,
        slot: &Slot,
        number: u32,
        record: &ClaimRecord,
    ) -> Result<bool> {
        self.write_claim_without_precheck(slot, number, record).await
    }

    /// Renamed to [`Self::repair_history`].
    #[deprecated(note = "renamed to `repair_history`")]
    pub async fn mend_history(&self, record: &HistoryRecord) -> Result<()> {
        self.repair_history(record).await
    }

    /// Renamed to [`Self::stored_segment_head`].
    #[deprecated(note = "renamed to `stored_segment_head`")]
    pub async fn head_in_place_of(&self, segment: &SealedSegment) -> Result<SegmentHead> {
        self.stored_segment_head(segment).await
    }

    /// Renamed to [`Self::record_started`].
    #[deprecated(note = "renamed to `record_started`")]
    pub async fn note_started(
        &self,
        cluster: &ClusterName,
        plan: &RecoveryPlan,
        member: &str,
    ) -> Result<bool> {
        self.record_started(cluster, plan, member).await
    }
}

impl SnapshotTime {
    /// Renamed to [`Self::from_manifest`].
    #[deprecated(note = "renamed to `from_manifest`")]
    pub fn of(manifest: &Manifest, stored_at: Option<DateTime<Utc>>, now: DateTime<Utc>) -> Self {
        Self::from_manifest(manifest, stored_at, now)
    }
}

impl StoreFault {
    /// Renamed to [`Self::is_transient`].
    #[deprecated(note = "renamed to `is_transient`")]
    pub const fn passes(self) -> bool {
        self.is_transient()
    }

    /// Renamed to [`Self::from_error`].
    #[deprecated(note = "renamed to `from_error`")]
    pub fn of(error: &object_store::Error) -> Self {
        Self::from_error(error)
    }

    /// Renamed to [`Self::is_protected`].
    #[deprecated(note = "renamed to `is_protected`")]
    pub const fn is_withheld(self) -> bool {
        self.is_protected()
    }

    /// Renamed to [`Self::lacks_conditional_writes`].
    #[deprecated(note = "renamed to `lacks_conditional_writes`")]
    pub const fn lacks_condition(self) -> bool {
        self.lacks_conditional_writes()
    }
}

impl SweepSummary {
    /// Renamed to [`Self::merge`].
    #[deprecated(note = "renamed to `merge`")]
    pub fn and(self, later: Self) -> Self {
        self.merge(later)
    }
}

impl VerificationStatus {
    /// Renamed to [`Self::is_healthy`].
    #[deprecated(note = "renamed to `is_healthy`")]
    pub const fn is_sound(self) -> bool {
        self.is_healthy()
    }
}

impl<'a> RecentSnapshots<'a> {
    /// Renamed to [`Self::new`].
    #[deprecated(note = "renamed to `new`")]
    pub fn of(
        repository: &'a Repository,
        cluster: &'a ClusterName,
        listing: &'a Listing,
        now: DateTime<Utc>,
    ) -> Self {
        Self::new(repository, cluster, listing, now)
    }

    /// Renamed to [`Self::load_next_window`].
    #[deprecated(note = "renamed to `load_next_window`")]
    pub async fn more(&mut self) -> Result<bool> {
        self.load_next_window().await
    }

    /// Renamed to [`Self::load_snapshot`].
    #[deprecated(note = "renamed to `load_snapshot`")]
    pub async fn one(&self, id: &SnapshotId) -> Result<Option<RecentSnapshot>> {
        self.load_snapshot(id).await
    }

    /// Renamed to [`Self::load_until_usable`].
    #[deprecated(note = "renamed to `load_until_usable`")]
    pub async fn until_usable(&mut self) -> Result<()> {
        self.load_until_usable().await
    }
}

impl Repository {
    /// Superseded by [`Self::cluster_overview`].
    #[deprecated(note = "use `cluster_overview`")]
    pub async fn overview_noting_prune(
        &self,
        cluster: &ClusterName,
    ) -> Result<(crate::Overview, bool)> {
        let listed = self.cluster_overview(cluster).await?;
        Ok((listed.overview, listed.has_prune_record))
    }
}
