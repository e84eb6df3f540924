//! Caches the objects read from a cluster's repository, so that decisions can be pure functions.
//!
//! A decision takes a [`ClusterBackupCache`], and returns either a result or the objects that it
//! still needs ([`UncachedObjects`]). [`BackupCacheLoader::load_until_decided`] reads those objects
//! and calls the decision again. As a result, each object is read at most once, and decisions can
//! be tested without a storage backend. Concurrent deletions by agents are handled in one place, by
//! refreshing the listings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Error as RepositoryError, Ledger, ListedSegment, Listing, LoadedManifest, SnapshotName,
    StoreFault,
};
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_schemas::lineage::{RecordRange, State};
use etcdr_schemas::manifest::Image;
use etcdr_schemas::stream::{SegmentHeader, TimelineId, TimelineRecord};
use etcdr_schemas::{ClusterName, Diagnose as _, ExitCode, Revision, SnapshotId};

mod bodies;
mod reader;
mod segments;

pub use bodies::{ChangeReceiveTimes, NextChange, RawMvccRecord, digest_each_revision};
pub use reader::BackupCacheLoader;
pub use segments::{ALL_REVISIONS, SegmentQuery, merge as merge_listings};

/// The maximum total size of the small segments that are kept after their headers have been read.
const MAX_PREFETCHED_BYTES: u64 = 4 << 20;

/// The contents of an object, or the error that makes the object unusable.
pub type CachedRead<T> = Result<T, Arc<RepositoryError>>;

/// Returns `true` if the error means that an object exists but is corrupt.
pub fn is_corruption(error: &RepositoryError) -> bool {
    error.exit_code() == ExitCode::Damaged
}

/// Returns `true` if the error means that a manifest is corrupt or lacks a required signature. The
/// caller then falls back to other snapshots.
pub fn is_corrupt_or_unsigned(error: &RepositoryError) -> bool {
    is_corruption(error) || error.exit_code() == ExitCode::Key
}

/// Returns `true` if an object cannot be read at present although the storage backend works, as in
/// cold storage. Nothing is known about its contents.
pub fn is_unavailable(error: &RepositoryError) -> bool {
    error.store_fault().is_some_and(|fault| {
        fault.is_denied()
            || fault.is_file_failure()
            || matches!(fault, StoreFault::Archived | StoreFault::Encryption)
    })
}

/// Returns `true` if one object is unavailable or is encrypted to another key, so that other
/// objects may still be usable.
pub fn is_unreadable_object(error: &RepositoryError) -> bool {
    is_unavailable(error) || matches!(error, RepositoryError::WrongIdentity { .. })
}

/// The objects that a decision needs and that are not cached yet. They are read concurrently.
#[derive(Debug)]
pub struct UncachedObjects(Vec<ObjectRequest>);

/// An item of a cluster's repository data that a decision can request.
#[derive(Debug, Clone)]
pub enum ObjectRequest {
    /// The listing of snapshots.
    SnapshotListing,
    /// The listing of timelines.
    TimelineListing,
    /// The deletion log.
    DeletionLog,
    /// The losses that an operator has accepted.
    AcceptedLosses,
    /// A listing of some of a timeline's segments.
    SegmentListing(SegmentQuery),
    /// The merged segment that starts at a revision, which is looked up without a listing.
    MergedSegment((TimelineId, Revision)),
    /// The record that describes the start of a timeline.
    TimelineRecord(TimelineId),
    /// The manifest of a snapshot.
    Manifest(SnapshotId),
    /// The ID of the snapshot that a name such as `latest` resolves to.
    SnapshotIdForName(SnapshotName),
    /// The header of a segment.
    SegmentHeader(ListedSegment),
    /// The times at which a segment's changes were received.
    ReceiveTimes(ListedSegment),
    /// The MVCC records up to a revision, from the last block of a segment that has any.
    LastMvccRecords(ListedSegment, Revision),
    /// The digests of a snapshot's MVCC records with the given revision keys.
    MvccRecordsInSnapshot {
        /// The snapshot to read.
        snapshot: SnapshotId,
        /// Its data, according to the manifest.
        image: Box<Image>,
        /// The keys of the records.
        row_keys: Vec<RowKey>,
    },
}

/// The result of reading an [`ObjectRequest`], together with its cache key.
pub enum ObjectContent {
    /// The listing of the cluster's snapshots.
    SnapshotListing(Arc<Listing>),
    /// The IDs of the cluster's timelines.
    TimelineListing(Vec<TimelineId>),
    /// The record of deliberate deletions.
    DeletionLog(Ledger),
    /// The snapshots whose losses an operator has accepted.
    AcceptedLosses(Vec<SnapshotId>),
    /// The segments that match a query.
    SegmentListing(SegmentQuery, Vec<ListedSegment>),
    /// The merged segment that starts at a revision of a timeline, if there is one.
    MergedSegment((TimelineId, Revision), Option<ListedSegment>),
    /// A listed merged segment that has expired since.
    DeletedSegment(ListedSegment),
    /// The record of a timeline, and whether its signature is trusted.
    TimelineRecord(TimelineId, CachedRead<(TimelineRecord, bool)>),
    /// The manifest of a snapshot.
    Manifest(SnapshotId, Box<CachedRead<LoadedManifest>>),
    /// The snapshot that a name resolves to.
    SnapshotIdForName(String, CachedRead<SnapshotId>),
    /// The header of the segment with this object key.
    SegmentHeader(String, Box<CachedRead<SegmentHeader>>),
    /// A header, and an entry that has the rest of its segment.
    PrefetchedSegment(ListedSegment, Box<SegmentHeader>),
    /// The times at which the changes of the segment with this object key were received.
    ReceiveTimes(String, CachedRead<ChangeReceiveTimes>),
    /// The last records of a segment, up to a revision.
    LastMvccRecords((String, Revision), CachedRead<Vec<RawMvccRecord>>),
    /// The requested records of a snapshot.
    MvccRecordsInSnapshot((SnapshotId, Vec<RowKey>), CachedRead<Vec<RecordRange>>),
}

impl ObjectRequest {
    /// Returns a text that is equal for equal requests, unless the request is for a body.
    fn identity(&self) -> Option<String> {
        match self {
            Self::SegmentHeader(segment) => Some(segment.key().to_owned()),
            Self::ReceiveTimes(_)
            | Self::LastMvccRecords(..)
            | Self::MvccRecordsInSnapshot { .. } => None,
            request => Some(format!("{request:?}")),
        }
    }
}

impl From<ObjectRequest> for UncachedObjects {
    fn from(request: ObjectRequest) -> Self {
        Self(vec![request])
    }
}

impl UncachedObjects {
    /// Returns the objects to read. Several decisions may lack the same one.
    pub fn into_requests(mut self) -> Vec<ObjectRequest> {
        let mut seen = BTreeSet::new();
        self.0.retain(|request| request.identity().is_none_or(|identity| seen.insert(identity)));
        self.0
    }

    /// Adds the objects that another decision lacks.
    pub fn and(mut self, other: Option<Self>) -> Self {
        self.0.extend(other.into_iter().flat_map(|other| other.0));
        self
    }

    /// Collects the values of all `results`. If any result lacks objects, returns the objects that
    /// all of them lack, so that they can be read in one batch.
    pub fn collect_all<T>(
        results: impl IntoIterator<Item = Result<T, Self>>,
    ) -> Result<Vec<T>, Self> {
        let mut values = Vec::new();
        let mut missing = Vec::new();
        for result in results {
            match result {
                Ok(value) => values.push(value),
                Err(Self(objects)) => missing.extend(objects),
            }
        }

        if missing.is_empty() { Ok(values) } else { Err(Self(missing)) }
    }
}

/// A cache of the objects that have been read from one cluster's part of a repository.
///
/// Each accessor returns [`UncachedObjects`] if its object is not cached yet.
#[derive(Default)]
pub struct ClusterBackupCache {
    /// The cluster name.
    pub name: ClusterName,
    /// The repository ID.
    pub(crate) repository_id: String,
    /// The current time, which is fixed for all decisions that use this cache.
    pub now: DateTime<Utc>,
    /// Whether at least one decryption key is available.
    pub has_decryption_key: bool,
    /// The snapshots that turned out to be corrupt while a point in time was being rebuilt.
    pub damaged_snapshots: BTreeSet<SnapshotId>,
    /// The object keys of the segments that turned out to be corrupt while a point in time was
    /// being rebuilt.
    pub damaged_segments: BTreeSet<String>,
    snapshots: Option<Arc<Listing>>,
    timeline_ids: Option<Vec<TimelineId>>,
    deletion_log: Option<Ledger>,
    accepted_losses: Option<Vec<SnapshotId>>,
    segments: Vec<(SegmentQuery, Vec<ListedSegment>)>,
    merged_segments: BTreeMap<(TimelineId, Revision), Option<ListedSegment>>,
    timeline_records: BTreeMap<TimelineId, CachedRead<(TimelineRecord, bool)>>,
    manifests: BTreeMap<SnapshotId, CachedRead<LoadedManifest>>,
    states: BTreeMap<SnapshotId, State>,
    snapshot_ids_by_name: BTreeMap<String, CachedRead<SnapshotId>>,
    segment_headers: BTreeMap<String, CachedRead<SegmentHeader>>,
    prefetched_segments: BTreeMap<String, ListedSegment>,
    prefetched_bytes: u64,
    receive_times: BTreeMap<String, CachedRead<ChangeReceiveTimes>>,
    last_mvcc_records: BTreeMap<(String, Revision), CachedRead<Vec<RawMvccRecord>>>,
    mvcc_records_in_snapshot: BTreeMap<(SnapshotId, Vec<RowKey>), CachedRead<Vec<RecordRange>>>,
}

impl ClusterBackupCache {
    /// Creates an empty cache.
    pub fn new(
        name: ClusterName,
        repository_id: String,
        now: DateTime<Utc>,
        has_key: bool,
    ) -> Self {
        Self { name, repository_id, now, has_decryption_key: has_key, ..Self::default() }
    }

    /// Clears the listings and other data that can change, and keeps the immutable objects.
    pub fn forget_listings(&mut self) {
        self.snapshots = None;
        self.timeline_ids = None;
        self.deletion_log = None;
        self.accepted_losses = None;
        self.segments.clear();
        self.merged_segments.clear();
        self.timeline_records.clear();
        self.snapshot_ids_by_name.clear();
    }

    /// Inserts the result of a read into the cache.
    pub fn add(&mut self, content: ObjectContent) {
        match content {
            ObjectContent::SnapshotListing(listing) => self.snapshots = Some(listing),
            ObjectContent::TimelineListing(ids) => self.timeline_ids = Some(ids),
            ObjectContent::DeletionLog(ledger) => self.deletion_log = Some(ledger),
            ObjectContent::AcceptedLosses(ids) => self.accepted_losses = Some(ids),
            ObjectContent::SegmentListing(query, segments) => self.segments.push((query, segments)),
            ObjectContent::MergedSegment(start, segment) => {
                drop(self.merged_segments.insert(start, segment));
            }
            ObjectContent::DeletedSegment(deleted) => {
                for (_, listed) in &mut self.segments {
                    listed.retain(|it| it.first != deleted.first || it.key() != deleted.key());
                }
                for found in self.merged_segments.values_mut() {
                    found.take_if(|it| it.key() == deleted.key());
                }
                self.deletion_log = None;
            }
            ObjectContent::TimelineRecord(id, record) => {
                drop(self.timeline_records.insert(id, record));
            }
            ObjectContent::Manifest(id, loaded) => {
                let saved = loaded.iter().filter(|it| it.manifest.source.member_id.is_some());
                self.states.extend(saved.map(|it| (id, State::from_manifest(&it.manifest))));
                self.manifests.insert(id, *loaded);
            }
            ObjectContent::SnapshotIdForName(name, id) => {
                drop(self.snapshot_ids_by_name.insert(name, id));
            }
            ObjectContent::SegmentHeader(key, header) => {
                drop(self.segment_headers.insert(key, *header));
            }
            ObjectContent::PrefetchedSegment(segment, header) => {
                self.segment_headers.insert(segment.key().to_owned(), Ok(*header));
                self.prefetched_bytes = self.prefetched_bytes.saturating_add(segment.size);
                if self.prefetched_bytes <= MAX_PREFETCHED_BYTES {
                    self.prefetched_segments.insert(segment.key().to_owned(), segment);
                }
            }
            ObjectContent::ReceiveTimes(key, times) => drop(self.receive_times.insert(key, times)),
            ObjectContent::LastMvccRecords(key, rows) => {
                drop(self.last_mvcc_records.insert(key, rows));
            }
            ObjectContent::MvccRecordsInSnapshot(key, shared) => {
                drop(self.mvcc_records_in_snapshot.insert(key, shared));
            }
        }
    }

    /// Returns the listing of the cluster's snapshots.
    pub fn snapshots(&self) -> Result<&Arc<Listing>, UncachedObjects> {
        self.snapshots.as_ref().ok_or_else(|| ObjectRequest::SnapshotListing.into())
    }

    /// Returns the IDs of the cluster's timelines, in ascending order.
    pub fn timeline_ids(&self) -> Result<&[TimelineId], UncachedObjects> {
        self.timeline_ids.as_deref().ok_or_else(|| ObjectRequest::TimelineListing.into())
    }

    /// Returns the deletion log. It is read after the listings, so that it accounts for everything
    /// that was pruned from them.
    pub fn deletion_log(&self) -> Result<&Ledger, UncachedObjects> {
        self.deletion_log.as_ref().ok_or_else(|| ObjectRequest::DeletionLog.into())
    }

    /// Returns the last snapshot before each loss that an operator has accepted.
    pub fn accepted_losses(&self) -> Result<&[SnapshotId], UncachedObjects> {
        self.accepted_losses.as_deref().ok_or_else(|| ObjectRequest::AcceptedLosses.into())
    }

    /// Returns the record of a timeline, and whether the record is trusted on its own. If a public
    /// key is configured, only a signed record is.
    pub fn timeline_record(
        &self,
        id: TimelineId,
    ) -> Result<&CachedRead<(TimelineRecord, bool)>, UncachedObjects> {
        self.timeline_records.get(&id).ok_or_else(|| ObjectRequest::TimelineRecord(id).into())
    }

    /// Returns the timelines whose record was requested and is unavailable, with the reasons.
    pub fn unavailable_records(&self) -> impl Iterator<Item = (TimelineId, &Arc<RepositoryError>)> {
        let failed =
            self.timeline_records.iter().filter_map(|(id, it)| Some((*id, it.as_ref().err()?)));
        failed.filter(|(_, error)| is_unavailable(error))
    }

    /// Returns the manifest of a snapshot.
    pub fn manifest(
        &self,
        id: &SnapshotId,
    ) -> Result<&CachedRead<LoadedManifest>, UncachedObjects> {
        self.manifests.get(id).ok_or_else(|| ObjectRequest::Manifest(*id).into())
    }

    /// Returns the state of a snapshot, unless it was imported or its manifest is unusable.
    pub fn state(&self, id: &SnapshotId) -> Result<Option<&State>, UncachedObjects> {
        self.manifest(id).map(|_| self.states.get(id))
    }

    /// Returns the ID of the snapshot that `name` resolves to.
    pub fn resolve_snapshot_name(
        &self,
        name: &SnapshotName,
    ) -> Result<&CachedRead<SnapshotId>, UncachedObjects> {
        self.snapshots()?;
        let cached = self.snapshot_ids_by_name.get(&name.to_string());
        cached.ok_or_else(|| ObjectRequest::SnapshotIdForName(name.clone()).into())
    }

    /// Returns the header of a segment.
    pub fn segment_header(
        &self,
        segment: &ListedSegment,
    ) -> Result<&CachedRead<SegmentHeader>, UncachedObjects> {
        self.segment_headers
            .get(segment.key())
            .ok_or_else(|| ObjectRequest::SegmentHeader(segment.clone()).into())
    }

    /// Returns the reason why a segment's header was unavailable when it was requested.
    pub fn unavailable_segment(&self, segment: &ListedSegment) -> Option<&Arc<RepositoryError>> {
        self.segment_headers.get(segment.key())?.as_ref().err().filter(|it| is_unavailable(it))
    }

    /// Returns an entry for `segment` that has its contents, if they came with its header.
    pub fn prefetched<'a>(&'a self, segment: &'a ListedSegment) -> &'a ListedSegment {
        self.prefetched_segments.get(segment.key()).unwrap_or(segment)
    }

    /// Returns the times at which a segment's changes were received.
    pub fn receive_times(
        &self,
        segment: &ListedSegment,
    ) -> Result<&CachedRead<ChangeReceiveTimes>, UncachedObjects> {
        self.receive_times
            .get(segment.key())
            .ok_or_else(|| ObjectRequest::ReceiveTimes(self.prefetched(segment).clone()).into())
    }

    /// Returns the MVCC records up to revision `up_to`, from the last block of `segment` that has
    /// any.
    pub fn last_mvcc_records(
        &self,
        segment: &ListedSegment,
        up_to: Revision,
    ) -> Result<&CachedRead<Vec<RawMvccRecord>>, UncachedObjects> {
        let cached = self.last_mvcc_records.get(&(segment.key().to_owned(), up_to));
        cached.ok_or_else(|| {
            ObjectRequest::LastMvccRecords(self.prefetched(segment).clone(), up_to).into()
        })
    }

    /// Returns a digest per revision of those `row_keys` that a snapshot contains.
    pub fn snapshot_record_digests(
        &self,
        loaded: &LoadedManifest,
        row_keys: Vec<RowKey>,
    ) -> Result<&CachedRead<Vec<RecordRange>>, UncachedObjects> {
        let key = (loaded.manifest.id, row_keys);
        if let Some(digests) = self.mvcc_records_in_snapshot.get(&key) {
            return Ok(digests);
        }

        let (snapshot, row_keys) = key;
        let image = Box::new(loaded.manifest.image.clone());
        let request = ObjectRequest::MvccRecordsInSnapshot { snapshot, image, row_keys };
        Err(request.into())
    }
}
