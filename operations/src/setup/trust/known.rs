//! Caches the objects read from a cluster's repository, so that decisions can be pure functions.
//!
//! A decision takes a [`ClusterCache`], and returns either a result or the objects that it still
//! needs ([`UnreadObjects`]). [`CacheLoader::decide`] reads those objects and calls the decision
//! again. As a result, each object is read at most once, and decisions can be tested without a
//! storage backend. Concurrent deletions by agents are handled in one place, by refreshing the
//! listings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Error as RepositoryError, Ledger, ListedSegment, Listing, LoadedManifest, SnapshotName,
};
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_schemas::manifest::Image;
use etcdr_schemas::stream::{HistoryId, HistoryRecord, SegmentHead};
use etcdr_schemas::{ClusterName, Diagnose as _, ExitCode, Revision, SnapshotId};

mod bodies;
mod reader;

pub use bodies::NextChange;
pub(crate) use bodies::{ReceiveTimes, Row};
pub(crate) use reader::CacheLoader;

/// The contents of an object, or the error that makes the object unusable.
pub(crate) type CachedRead<T> = Result<T, Arc<RepositoryError>>;

/// Returns `true` if the error means that an object exists but is corrupt.
pub(crate) fn is_corruption(error: &RepositoryError) -> bool {
    error.exit_code() == ExitCode::Damaged
}

/// Returns `true` if the error means that a manifest is corrupt or lacks a required signature. The
/// caller then falls back to other snapshots.
pub(crate) fn is_unusable(error: &RepositoryError) -> bool {
    is_corruption(error) || error.exit_code() == ExitCode::Key
}

/// The objects that a decision needs and that are not cached yet. They are read concurrently.
#[derive(Debug)]
pub(crate) struct UnreadObjects(Vec<ObjectRequest>);

/// An item of a cluster's repository data that a decision can request.
#[derive(Debug, Clone)]
pub(crate) enum ObjectRequest {
    /// The listing of snapshots.
    Snapshots,
    /// The listing of timelines.
    Histories,
    /// The deletion log.
    Ledger,
    /// The listing of a timeline's segments.
    Segments(HistoryId),
    /// The record that describes the start of a timeline.
    Record(HistoryId),
    /// The manifest of a snapshot.
    Manifest(SnapshotId),
    /// The ID of the snapshot that a name such as `latest` resolves to.
    Named(SnapshotName),
    /// The header of a segment.
    Head(ListedSegment),
    /// The times at which a segment's changes were received.
    Times(ListedSegment),
    /// The MVCC records up to a revision, from the last block of a segment that has any.
    LastRows(ListedSegment, Revision),
    /// A check of whether a snapshot contains the given MVCC records.
    SharedRows {
        snapshot: SnapshotId,
        image: Box<Image>,
        /// The snapshot's compact revision. Records up to this revision may be absent.
        compacted: Revision,
        rows: Vec<Row>,
    },
}

/// The result of reading an [`ObjectRequest`], together with its cache key.
pub(crate) enum ObjectContent {
    Snapshots(Arc<Listing>),
    Histories(Vec<HistoryId>),
    Ledger(Ledger),
    Segments(HistoryId, Vec<ListedSegment>),
    Record(HistoryId, CachedRead<(HistoryRecord, bool)>),
    Manifest(SnapshotId, Box<CachedRead<LoadedManifest>>),
    Named(String, CachedRead<SnapshotId>),
    Head(String, Box<CachedRead<SegmentHead>>),
    Times(String, CachedRead<ReceiveTimes>),
    LastRows((String, Revision), CachedRead<Vec<Row>>),
    SharedRows((SnapshotId, Vec<RowKey>), CachedRead<Option<bool>>),
}

impl UnreadObjects {
    /// Returns the objects to read.
    pub(crate) fn into_objects(self) -> Vec<ObjectRequest> {
        self.0
    }

    /// Collects the values of all `results`. If any result lacks objects, returns the objects that
    /// all of them lack, so that they can be read in one batch.
    pub(crate) fn collect_all<T>(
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
/// Each accessor returns [`UnreadObjects`] if its object is not cached yet.
pub(crate) struct ClusterCache {
    /// The cluster name.
    pub(crate) name: ClusterName,
    /// The repository ID.
    pub(crate) repository_id: String,
    /// The current time, which is fixed for all decisions that use this cache.
    pub(crate) now: DateTime<Utc>,
    /// Whether at least one decryption key is available.
    pub(crate) has_decryption_key: bool,
    /// The snapshots that turned out to be corrupt while a point in time was being rebuilt.
    pub(crate) damaged_snapshots: BTreeSet<SnapshotId>,
    /// The object keys of the segments that turned out to be corrupt while a point in time was
    /// being rebuilt.
    pub(crate) damaged_segments: BTreeSet<String>,
    snapshots: Option<Arc<Listing>>,
    histories: Option<Vec<HistoryId>>,
    ledger: Option<Ledger>,
    segments: BTreeMap<HistoryId, Vec<ListedSegment>>,
    records: BTreeMap<HistoryId, CachedRead<(HistoryRecord, bool)>>,
    manifests: BTreeMap<SnapshotId, CachedRead<LoadedManifest>>,
    resolved_names: BTreeMap<String, CachedRead<SnapshotId>>,
    heads: BTreeMap<String, CachedRead<SegmentHead>>,
    times: BTreeMap<String, CachedRead<ReceiveTimes>>,
    last_rows: BTreeMap<(String, Revision), CachedRead<Vec<Row>>>,
    shared_rows: BTreeMap<(SnapshotId, Vec<RowKey>), CachedRead<Option<bool>>>,
}

impl ClusterCache {
    /// Creates an empty cache.
    pub(crate) fn new(
        name: ClusterName,
        repository_id: String,
        now: DateTime<Utc>,
        has_key: bool,
    ) -> Self {
        Self {
            name,
            repository_id,
            now,
            has_decryption_key: has_key,
            damaged_snapshots: BTreeSet::new(),
            damaged_segments: BTreeSet::new(),
            snapshots: None,
            histories: None,
            ledger: None,
            segments: BTreeMap::new(),
            records: BTreeMap::new(),
            manifests: BTreeMap::new(),
            resolved_names: BTreeMap::new(),
            heads: BTreeMap::new(),
            times: BTreeMap::new(),
            last_rows: BTreeMap::new(),
            shared_rows: BTreeMap::new(),
        }
    }

    /// Clears the listings and other data that can change, and keeps the immutable objects.
    pub(crate) fn forget_listings(&mut self) {
        self.snapshots = None;
        self.histories = None;
        self.ledger = None;
        self.segments.clear();
        self.records.clear();
        self.resolved_names.clear();
    }

    /// Inserts the result of a read into the cache.
    pub(crate) fn add(&mut self, content: ObjectContent) {
        match content {
            ObjectContent::Snapshots(listing) => self.snapshots = Some(listing),
            ObjectContent::Histories(ids) => self.histories = Some(ids),
            ObjectContent::Ledger(ledger) => self.ledger = Some(ledger),
            ObjectContent::Segments(id, segments) => drop(self.segments.insert(id, segments)),
            ObjectContent::Record(id, record) => drop(self.records.insert(id, record)),
            ObjectContent::Manifest(id, manifest) => drop(self.manifests.insert(id, *manifest)),
            ObjectContent::Named(name, id) => drop(self.resolved_names.insert(name, id)),
            ObjectContent::Head(key, head) => drop(self.heads.insert(key, *head)),
            ObjectContent::Times(key, times) => drop(self.times.insert(key, times)),
            ObjectContent::LastRows(key, rows) => drop(self.last_rows.insert(key, rows)),
            ObjectContent::SharedRows(key, shared) => drop(self.shared_rows.insert(key, shared)),
        }
    }

    /// Returns the listing of the cluster's snapshots.
    pub(crate) fn snapshots(&self) -> Result<&Arc<Listing>, UnreadObjects> {
        self.snapshots.as_ref().ok_or_else(|| UnreadObjects(vec![ObjectRequest::Snapshots]))
    }

    /// Returns the IDs of the cluster's timelines, in ascending order.
    pub(crate) fn histories(&self) -> Result<&[HistoryId], UnreadObjects> {
        self.histories.as_deref().ok_or_else(|| UnreadObjects(vec![ObjectRequest::Histories]))
    }

    /// Returns the deletion log. It is read after the listings, so that it accounts for everything
    /// that was pruned from them.
    pub(crate) fn ledger(&self) -> Result<&Ledger, UnreadObjects> {
        self.ledger.as_ref().ok_or_else(|| UnreadObjects(vec![ObjectRequest::Ledger]))
    }

    /// Returns the segments of a timeline, ordered by first revision. Merged segments (packs) come
    /// first.
    pub(crate) fn segments(&self, history: HistoryId) -> Result<&[ListedSegment], UnreadObjects> {
        let cached = self.segments.get(&history).map(Vec::as_slice);
        cached.ok_or_else(|| UnreadObjects(vec![ObjectRequest::Segments(history)]))
    }

    /// Returns the record of a timeline, and whether the record is trusted on its own. If a public
    /// key is configured, only a signed record is.
    pub(crate) fn record(
        &self,
        id: HistoryId,
    ) -> Result<&CachedRead<(HistoryRecord, bool)>, UnreadObjects> {
        self.records.get(&id).ok_or_else(|| UnreadObjects(vec![ObjectRequest::Record(id)]))
    }

    /// Returns the manifest of a snapshot.
    pub(crate) fn manifest(
        &self,
        id: &SnapshotId,
    ) -> Result<&CachedRead<LoadedManifest>, UnreadObjects> {
        self.manifests.get(id).ok_or_else(|| UnreadObjects(vec![ObjectRequest::Manifest(*id)]))
    }

    /// Returns the ID of the snapshot that `name` resolves to.
    pub(crate) fn resolve(
        &self,
        name: &SnapshotName,
    ) -> Result<&CachedRead<SnapshotId>, UnreadObjects> {
        self.snapshots()?;
        let cached = self.resolved_names.get(&name.to_string());
        cached.ok_or_else(|| UnreadObjects(vec![ObjectRequest::Named(name.clone())]))
    }

    /// Returns the header of a segment.
    pub(crate) fn head(
        &self,
        segment: &ListedSegment,
    ) -> Result<&CachedRead<SegmentHead>, UnreadObjects> {
        self.heads
            .get(segment.key())
            .ok_or_else(|| UnreadObjects(vec![ObjectRequest::Head(segment.clone())]))
    }

    /// Returns the times at which a segment's changes were received.
    pub(crate) fn times(
        &self,
        segment: &ListedSegment,
    ) -> Result<&CachedRead<ReceiveTimes>, UnreadObjects> {
        self.times
            .get(segment.key())
            .ok_or_else(|| UnreadObjects(vec![ObjectRequest::Times(segment.clone())]))
    }

    /// Returns the MVCC records up to revision `up_to`, from the last block of `segment` that has
    /// any.
    pub(crate) fn last_rows(
        &self,
        segment: &ListedSegment,
        up_to: Revision,
    ) -> Result<&CachedRead<Vec<Row>>, UnreadObjects> {
        let cached = self.last_rows.get(&(segment.key().to_owned(), up_to));
        cached.ok_or_else(|| UnreadObjects(vec![ObjectRequest::LastRows(segment.clone(), up_to)]))
    }

    /// Returns whether a snapshot contains the given MVCC records. The result is `None` if this
    /// cannot be determined because etcd had compacted them.
    pub(crate) fn shares_rows(
        &self,
        loaded: &LoadedManifest,
        rows: Vec<Row>,
    ) -> Result<&CachedRead<Option<bool>>, UnreadObjects> {
        let manifest = &loaded.manifest;
        let row_keys = rows.iter().map(|(key, _)| *key).collect();
        if let Some(shared) = self.shared_rows.get(&(manifest.id, row_keys)) {
            return Ok(shared);
        }

        let image = Box::new(manifest.image.clone());
        let compacted = manifest.compact_revision.unwrap_or_default();
        Err(UnreadObjects(vec![ObjectRequest::SharedRows {
            snapshot: manifest.id,
            image,
            compacted,
            rows,
        }]))
    }
}
