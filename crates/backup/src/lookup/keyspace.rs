//! The one way to read the keys of a recovery point in place, without restoring it.
//!
//! A [`Keyspace`] is an opened snapshot, file or point in time. `reader` has its blocking reads,
//! which fail if corruption could affect their result. Those that end in `_readable` return the
//! unread revisions instead. `search` has the searches that commands print.

use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};

use chrono::{DateTime, Utc};
use etcdr_repository::{Repository, SealedImage};
use etcdr_restore_engine::kubernetes::Continuation;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::mvcc::TakeRow;
use etcdr_restore_engine::replay::RowSource as _;
use etcdr_restore_engine::scan::{Changes, Rows};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{ClusterId, ClusterName, NoProgress, Progress, ReadAt, Revision, SnapshotId};
use etcdr_setup::support::at_rest::EncryptionConfig;
use etcdr_setup::support::file_stamp::FileStamp;

use crate::Error;
use crate::archive::{Finder, FoundPoint, PointName};

mod absence;
mod reader;
mod saved_keys;
mod search;

pub use reader::Version;
pub use reader::{KnownDeletions, Reader, Record, Selected, Summary};
pub use saved_keys::find_saved_encryption_configs;
pub use search::{KeyMatches, Values, read_labeled_keys, resolve_kinds};

/// The default limit of the memory for the selected keys and what is kept of their values.
const MAX_SELECTED_BYTES: usize = 256 << 20;

/// An opened recovery point. A clone shares its downloads.
#[derive(Clone)]
pub struct Keyspace {
    /// A name that keeps referring to the same data, unlike `latest` or `now`.
    pub label: String,
    /// The ID of the etcd cluster that was backed up, if the source records it.
    pub cluster_id: Option<ClusterId>,
    /// The position of a snapshot or point in time in its repository, or `None` for a file.
    pub position: Option<KeysPosition>,
    /// The snapshots that were listed to resolve the name of a stored snapshot.
    pub listed: Option<Vec<SnapshotId>>,
    /// Whether no intact snapshot leads to this point in time.
    pub has_corrupt_base: bool,

    /// Opens a new reader, whose caches are freed when it is dropped.
    open_database: Arc<dyn Fn() -> Database + Send + Sync>,
    /// The archived changes to apply on top of the snapshot, for a point in time.
    archived_changes: Option<Changes>,
    /// The version of a local file when it was opened.
    stamp: Option<FileStamp>,
    origin: Option<Origin>,

    encryption: Arc<EncryptionConfig>,
    progress: Arc<dyn Progress>,
    max_bytes: usize,
}

/// The revision and the time of a recovery point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeysPosition {
    /// The revision of the keys.
    pub revision: Revision,
    /// The time at which the revision was archived, or else the time of the snapshot.
    pub at: DateTime<Utc>,
    /// The last time at which the cluster is known to have had no later revision.
    pub until: DateTime<Utc>,
    /// Whether it is a point in the change archive.
    pub is_archived: bool,
}

impl KeysPosition {
    /// Returns the position of a snapshot, which its ID states.
    pub const fn of_snapshot(id: SnapshotId) -> Self {
        Self { revision: id.revision(), at: id.time(), until: id.time(), is_archived: false }
    }
}

/// The stored objects that the records come from.
#[derive(Clone)]
struct Origin {
    repository: Repository,
    cluster: ClusterName,
    base: SnapshotId,
    snapshot_data: SealedImage,
    segment_keys: Vec<String>,
}

/// A local file or stored snapshot data, with random access.
pub struct Database(Arc<dyn ReadAt>);

impl ReadAt for Database {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }
}

impl Keyspace {
    fn new(open_database: impl Fn() -> Database + Send + Sync + 'static) -> Self {
        Self {
            label: String::new(),
            cluster_id: None,
            position: None,
            listed: None,
            has_corrupt_base: false,
            open_database: Arc::new(open_database),
            archived_changes: None,
            stamp: None,
            origin: None,
            encryption: Arc::default(),
            progress: Arc::new(NoProgress),
            max_bytes: MAX_SELECTED_BYTES,
        }
    }

    /// Opens a plain snapshot file or database.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub fn file(path: &Path) -> Result<Self, Error> {
        let stamp = Some(FileStamp::of(path));
        Ok(Self { stamp, ..Self::from_file(LocalFile::open(path)?) })
    }

    /// Reads the keys of a database file that is already open.
    pub fn from_file(file: LocalFile) -> Self {
        let file = Arc::new(file);
        Self::new(move || Database(file.clone()))
    }

    /// Opens a stored snapshot of the finder's cluster.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read, or cannot be decrypted with the finder's keys.
    pub async fn snapshot(finder: &Finder<'_>, id: &SnapshotId) -> Result<Self, Error> {
        let manifest = finder.repository.manifest(finder.cluster, id).await?.manifest;
        Self::from_manifest(finder, &manifest).await
    }

    async fn from_manifest(finder: &Finder<'_>, manifest: &Manifest) -> Result<Self, Error> {
        let id = manifest.id;
        let image = finder.repository.open_image(&manifest.image, finder.identities).await?;
        let origin = Origin {
            repository: finder.repository.clone(),
            cluster: finder.cluster.clone(),
            base: id,
            snapshot_data: image.clone(),
            segment_keys: Vec::new(),
        };
        Ok(Self {
            label: id.to_string(),
            position: Some(KeysPosition::of_snapshot(id)),
            origin: Some(origin),
            ..Self::new(move || Database(Arc::new(image.random())))
        })
    }

    /// Opens a point in time in the change archive. No database is built, so the HashKV is not
    /// verified.
    ///
    /// # Errors
    /// Fails in the same cases as [`Keyspace::snapshot`].
    pub async fn point(finder: &Finder<'_>, point: &FoundPoint) -> Result<Self, Error> {
        Ok(Self::snapshot(finder, &point.base).await?.with_changes(finder, point))
    }

    /// Like [`Keyspace::point`], but reuses the snapshot of this keyspace, and what its repository
    /// has measured of the link. Returns `None` if the point has another base or repository.
    pub(crate) fn point_on_same_base(
        &self,
        finder: &Finder<'_>,
        point: &FoundPoint,
    ) -> Option<Self> {
        let Origin { repository, base, .. } = self.origin.as_ref()?;
        if *base != point.base || repository.location() != finder.repository.location() {
            return None;
        }
        Some(self.clone().with_changes(&finder.with_repository(repository), point))
    }

    fn with_changes(mut self, finder: &Finder<'_>, point: &FoundPoint) -> Self {
        let segments = Mutex::new(finder.segment_record_source(point));
        let source = Arc::new(move |up_to, take: &mut TakeRow<'_>| {
            segments.lock().unwrap_or_else(PoisonError::into_inner).rows(up_to, take)
        });
        let changes = Changes { source, after: point.base.revision(), up_to: point.revision };
        if let Some(origin) = &mut self.origin {
            let segments = point.segments.iter();
            origin.segment_keys = segments.map(|(segment, _)| segment.key().to_owned()).collect();
        }

        let at = point.at.unwrap_or(point.base.time());
        let mut until = at;
        if let Some((_, last)) = point.segments.last()
            && last.last == point.revision
        {
            until = until.max(last.until.unwrap_or(last.to));
        }
        if let PointName::At(time) = point.name {
            until = time;
        }
        Self {
            label: point.pinned_name(),
            cluster_id: Some(point.timeline.cluster_id),
            position: Some(KeysPosition { revision: point.revision, at, until, is_archived: true }),
            listed: None,
            archived_changes: Some(changes),
            ..self
        }
    }

    /// Makes the reads decrypt the values that are encrypted at rest.
    pub fn with_encryption(self, encryption: &EncryptionConfig) -> Self {
        Self { encryption: Arc::new(encryption.clone()), ..self }
    }

    /// Reports each scan to `progress`.
    pub(crate) fn with_progress(self, progress: Arc<dyn Progress>) -> Self {
        Self { progress, ..self }
    }

    /// Limits the memory for the result of each selection.
    pub fn with_memory_limit(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    pub(crate) fn with_label(self, label: String) -> Self {
        Self { label, ..self }
    }

    /// Returns the repository of a stored snapshot or a point in time.
    pub fn repository(&self) -> Option<&Repository> {
        Some(&self.origin.as_ref()?.repository)
    }

    /// Returns the last snapshot before the one that this keyspace reads.
    ///
    /// # Errors
    /// Fails if the snapshots cannot be listed.
    pub async fn earlier_snapshot(&self) -> Result<Option<SnapshotId>, Error> {
        let Some(Origin { repository, cluster, base, .. }) = &self.origin else { return Ok(None) };
        let age = |id: &SnapshotId| (id.time(), id.revision());
        let ids = repository.list(cluster).await?.ids;
        Ok(ids.into_iter().filter(|id| age(id) < age(base)).max_by_key(age))
    }

    /// Returns the changes of this keyspace if it only adds archived changes to `earlier`.
    pub fn continuation_of(&self, earlier: &Self) -> Option<Continuation> {
        let (origin, earlier_origin) = (self.origin.as_ref()?, earlier.origin.as_ref()?);
        let changes = self.archived_changes.clone()?;
        let same_until = earlier.archived_changes.as_ref().map_or(changes.after, |own| own.up_to);

        let continues = origin.base == earlier_origin.base
            && origin.segment_keys.starts_with(&earlier_origin.segment_keys)
            && (changes.after..=changes.up_to).contains(&same_until);
        continues.then_some(Continuation { changes, same_until })
    }

    /// Downloads the snapshot data for a later scan, if the repository has a download cache.
    /// Begins no download after `stop` is set.
    pub async fn download_ahead(self, stop: Arc<AtomicBool>) {
        if let Some(origin) = self.origin {
            origin.snapshot_data.download_ahead(&stop).await;
        }
    }

    /// Opens the MVCC records, for code that needs the history of the keys. This function blocks.
    pub fn open_mvcc_records(&self) -> etcdr_restore_engine::Result<Rows<Database>> {
        let workers = etcdr_schemas::workers::for_pages();
        let rows = Rows::open((self.open_database)(), self.archived_changes.clone(), workers)?;
        Ok(rows.with_progress(Arc::clone(&self.progress)))
    }
}
