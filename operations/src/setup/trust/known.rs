//! What was read of a cluster in a repository, for decisions that are pure functions.
//!
//! A decision takes [`KnownCluster`], and answers or names what it needs besides ([`Unread`]).
//! [`Reader::decide`] reads that and asks again. So each object is read once at most, a rule can be
//! tested without a store, and what agents delete meanwhile is a matter of one place: the listings
//! are made anew.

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
pub(crate) use bodies::{Row, Times};
pub(crate) use reader::Reader;

/// What an object holds, or why it cannot be used.
pub(crate) type Read<T> = Result<T, Arc<RepositoryError>>;

/// Whether an object is there and cannot be used.
pub(crate) fn is_damage(error: &RepositoryError) -> bool {
    error.exit_code() == ExitCode::Damaged
}

/// Whether a manifest is damaged, or not signed as it must be: others count then.
pub(crate) fn is_unusable(error: &RepositoryError) -> bool {
    is_damage(error) || error.exit_code() == ExitCode::Key
}

/// What a decision needs, and nobody has read yet. It is read at once.
#[derive(Debug)]
pub(crate) struct Unread(Vec<Object>);

/// Something that can be read of a cluster.
#[derive(Debug, Clone)]
pub(crate) enum Object {
    Snapshots,
    Histories,
    Ledger,
    Segments(HistoryId),
    Record(HistoryId),
    Manifest(SnapshotId),
    /// The snapshot that a name means.
    Named(SnapshotName),
    Head(ListedSegment),
    Times(ListedSegment),
    /// The rows of the last block of a segment that has any up to a revision.
    LastRows(ListedSegment, Revision),
    /// Whether an image has these rows. It may lack some that were compacted.
    SharedRows {
        snapshot: SnapshotId,
        image: Box<Image>,
        compacted: Revision,
        rows: Vec<Row>,
    },
}

/// The content of an [`Object`].
pub(crate) enum Content {
    Snapshots(Arc<Listing>),
    Histories(Vec<HistoryId>),
    Ledger(Ledger),
    Segments(HistoryId, Vec<ListedSegment>),
    Record(HistoryId, Read<(HistoryRecord, bool)>),
    Manifest(SnapshotId, Box<Read<LoadedManifest>>),
    Named(String, Read<SnapshotId>),
    Head(String, Box<Read<SegmentHead>>),
    Times(String, Read<Times>),
    LastRows((String, Revision), Read<Vec<Row>>),
    SharedRows((SnapshotId, Vec<RowKey>), Read<Option<bool>>),
}

impl Unread {
    /// What is to be read.
    pub(crate) fn into_objects(self) -> Vec<Object> {
        self.0
    }

    /// Gives all, or names everything that is missing for them.
    pub(crate) fn all<T>(each: impl IntoIterator<Item = Result<T, Self>>) -> Result<Vec<T>, Self> {
        let (mut all, mut missing) = (Vec::new(), Vec::new());
        for one in each {
            match one {
                Ok(one) => all.push(one),
                Err(Self(objects)) => missing.extend(objects),
            }
        }
        if missing.is_empty() { Ok(all) } else { Err(Self(missing)) }
    }
}

/// What was read of a cluster so far.
pub(crate) struct KnownCluster {
    /// The cluster's name.
    pub(crate) name: ClusterName,
    /// The id of the repository.
    pub(crate) repository_id: String,
    /// The time.
    pub(crate) now: DateTime<Utc>,
    /// Whether there is a key that may open what is encrypted.
    pub(crate) has_key: bool,
    /// Snapshots that proved to be damaged when a moment was built from them.
    pub(crate) damaged_snapshots: BTreeSet<SnapshotId>,
    /// The same for segments, by their keys.
    pub(crate) damaged_segments: BTreeSet<String>,
    snapshots: Option<Arc<Listing>>,
    histories: Option<Vec<HistoryId>>,
    ledger: Option<Ledger>,
    segments: BTreeMap<HistoryId, Vec<ListedSegment>>,
    records: BTreeMap<HistoryId, Read<(HistoryRecord, bool)>>,
    manifests: BTreeMap<SnapshotId, Read<LoadedManifest>>,
    named: BTreeMap<String, Read<SnapshotId>>,
    heads: BTreeMap<String, Read<SegmentHead>>,
    times: BTreeMap<String, Read<Times>>,
    last_rows: BTreeMap<(String, Revision), Read<Vec<Row>>>,
    shared_rows: BTreeMap<(SnapshotId, Vec<RowKey>), Read<Option<bool>>>,
}

impl KnownCluster {
    /// Nothing was read yet.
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
            has_key,
            damaged_snapshots: BTreeSet::new(),
            damaged_segments: BTreeSet::new(),
            snapshots: None,
            histories: None,
            ledger: None,
            segments: BTreeMap::new(),
            records: BTreeMap::new(),
            manifests: BTreeMap::new(),
            named: BTreeMap::new(),
            heads: BTreeMap::new(),
            times: BTreeMap::new(),
            last_rows: BTreeMap::new(),
            shared_rows: BTreeMap::new(),
        }
    }

    /// Forgets what can change, and keeps what was read of objects that are written once.
    pub(crate) fn forget_listings(&mut self) {
        (self.snapshots, self.histories, self.ledger) = (None, None, None);
        self.segments.clear();
        self.records.clear();
        self.named.clear();
    }

    /// Adds what was read.
    pub(crate) fn add(&mut self, content: Content) {
        match content {
            Content::Snapshots(listing) => self.snapshots = Some(listing),
            Content::Histories(all) => self.histories = Some(all),
            Content::Ledger(ledger) => self.ledger = Some(ledger),
            Content::Segments(id, all) => drop(self.segments.insert(id, all)),
            Content::Record(id, record) => drop(self.records.insert(id, record)),
            Content::Manifest(id, manifest) => drop(self.manifests.insert(id, *manifest)),
            Content::Named(name, id) => drop(self.named.insert(name, id)),
            Content::Head(key, head) => drop(self.heads.insert(key, *head)),
            Content::Times(key, times) => drop(self.times.insert(key, times)),
            Content::LastRows(of, rows) => drop(self.last_rows.insert(of, rows)),
            Content::SharedRows(of, shared) => drop(self.shared_rows.insert(of, shared)),
        }
    }

    /// The snapshots, from a listing of their keys.
    pub(crate) fn snapshots(&self) -> Result<&Arc<Listing>, Unread> {
        self.snapshots.as_ref().ok_or_else(|| Unread(vec![Object::Snapshots]))
    }

    /// The histories, ascending.
    pub(crate) fn histories(&self) -> Result<&[HistoryId], Unread> {
        self.histories.as_deref().ok_or_else(|| Unread(vec![Object::Histories]))
    }

    /// What was deleted for its age. It is read after the listings, so that it explains them.
    pub(crate) fn ledger(&self) -> Result<&Ledger, Unread> {
        self.ledger.as_ref().ok_or_else(|| Unread(vec![Object::Ledger]))
    }

    /// The segments of a history, by their first revision; packs come first.
    pub(crate) fn segments(&self, history: HistoryId) -> Result<&[ListedSegment], Unread> {
        let found = self.segments.get(&history).map(Vec::as_slice);
        found.ok_or_else(|| Unread(vec![Object::Segments(history)]))
    }

    /// The record of a history, and whether it can be believed by itself.
    pub(crate) fn record(&self, id: HistoryId) -> Result<&Read<(HistoryRecord, bool)>, Unread> {
        self.records.get(&id).ok_or_else(|| Unread(vec![Object::Record(id)]))
    }

    /// The manifest of a snapshot.
    pub(crate) fn manifest(&self, id: &SnapshotId) -> Result<&Read<LoadedManifest>, Unread> {
        self.manifests.get(id).ok_or_else(|| Unread(vec![Object::Manifest(*id)]))
    }

    /// The snapshot that a name means.
    pub(crate) fn resolve(&self, name: &SnapshotName) -> Result<&Read<SnapshotId>, Unread> {
        self.snapshots()?;
        let found = self.named.get(&name.to_string());
        found.ok_or_else(|| Unread(vec![Object::Named(name.clone())]))
    }

    /// The head of a segment.
    pub(crate) fn head(&self, one: &ListedSegment) -> Result<&Read<SegmentHead>, Unread> {
        self.heads.get(one.key()).ok_or_else(|| Unread(vec![Object::Head(one.clone())]))
    }

    /// When the changes of a segment were received.
    pub(crate) fn times(&self, one: &ListedSegment) -> Result<&Read<Times>, Unread> {
        self.times.get(one.key()).ok_or_else(|| Unread(vec![Object::Times(one.clone())]))
    }

    /// The last rows of a segment up to a revision, as far as one block has them.
    pub(crate) fn last_rows(
        &self,
        one: &ListedSegment,
        up_to: Revision,
    ) -> Result<&Read<Vec<Row>>, Unread> {
        let found = self.last_rows.get(&(one.key().to_owned(), up_to));
        found.ok_or_else(|| Unread(vec![Object::LastRows(one.clone(), up_to)]))
    }

    /// Whether a snapshot has rows. `None` where nobody can say, as etcd had dropped them.
    pub(crate) fn shares_rows(
        &self,
        loaded: &LoadedManifest,
        rows: Vec<Row>,
    ) -> Result<&Read<Option<bool>>, Unread> {
        let manifest = &loaded.manifest;
        let places = rows.iter().map(|(at, _)| *at).collect();
        if let Some(shared) = self.shared_rows.get(&(manifest.id, places)) {
            return Ok(shared);
        }
        let (image, compacted) = (Box::new(manifest.image.clone()), manifest.compact_revision);
        let compacted = compacted.unwrap_or_default();
        Err(Unread(vec![Object::SharedRows { snapshot: manifest.id, image, compacted, rows }]))
    }
}
