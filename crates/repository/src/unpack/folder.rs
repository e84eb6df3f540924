//! Read-only access to a directory or bucket of snapshot files that another tool writes.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use object_store::ObjectStoreExt as _;
use object_store::path::Path as Key;
use rustix::io::Errno;
use tokio::runtime::Handle;

use super::keyless::{MAX_KEYLESS_DATABASE_BYTES, is_keyless_database};
use super::peek::{Content, Head, MAX_PEEK_BYTES};
use crate::error::{Error, Result, StoreFault};
use crate::files::modification_time;
use crate::store::fetch::RangeReader;
use crate::store::location::{Location, StoreKind, StoreOptions};
use crate::store::retry::{RetryPolicy, with_retries, with_timeout};
use crate::store::upload::RangeRequestSize;
use crate::store::{self, Store, objects};

/// The maximum number of objects that a listing examines.
const MAX_LISTED_OBJECTS: u64 = 4_000_000;
/// The maximum number of files with snapshot-like names in a listing. The newest are kept.
const MAX_SNAPSHOT_NAMED_FILES: usize = 200_000;
/// The maximum number of files with other names in a listing. The newest are kept.
const MAX_OTHER_NAMED_FILES: usize = 1_000;
/// The maximum number of files in a listing that are too small to be snapshots, but may be failed
/// backups. The newest are kept.
const MAX_UNDERSIZED_FILES: usize = 10_000;
/// The maximum number of paths that cannot be examined. With more, the listing fails.
const MAX_FAILED_PATHS: usize = 1_000;
/// The smallest possible size of a snapshot in any compression format.
const MIN_SNAPSHOT_BYTES: u64 = 200;
/// The maximum depth to which local directories are searched.
const MAX_DIRECTORY_DEPTH: usize = 32;
/// The number of bytes that are read first to detect a file's format.
const INITIAL_PEEK_BYTES: u64 = 2 << 10;

/// An open directory or bucket prefix that contains external snapshots.
#[derive(Debug, Clone)]
pub struct Folder {
    store: Store,
    location: Location,
    retry_policy: RetryPolicy,
    skipped_object_count: Arc<AtomicU64>,
}

/// A file in a [`FolderListing`]. Files are ordered by modification time first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListedFile {
    /// The time of the last modification.
    pub modified: DateTime<Utc>,
    /// The path relative to the listed directory or prefix.
    pub name: String,
    /// The size in bytes.
    pub size: u64,
    /// The local path, or `None` for an object in a bucket.
    pub path: Option<PathBuf>,
}

/// A local file or directory that exists, but that the file system failed to examine.
#[derive(Debug, Clone)]
pub struct FailedPath {
    /// The path relative to the listed directory.
    pub name: String,
    /// The system's error.
    pub error: String,
}

/// The files found in a directory or under a bucket prefix.
#[derive(Debug, Default)]
pub struct FolderListing {
    /// The number of objects that were examined.
    pub objects: u64,
    /// The number of objects and directories that have invalid names or cannot be read.
    pub inaccessible: u64,
    /// The number of objects that were omitted because a limit was exceeded.
    pub left_out: u64,
    /// The paths that may be snapshots, or contain some.
    pub failed_paths: Vec<FailedPath>,
    snapshot_named_files: BinaryHeap<Reverse<ListedFile>>,
    other_named_files: BinaryHeap<Reverse<ListedFile>>,
    undersized_files: BinaryHeap<Reverse<ListedFile>>,
}

impl FolderListing {
    /// Returns `true` if the listing reached the maximum number of objects and may be incomplete.
    #[must_use]
    pub const fn is_cut_short(&self) -> bool {
        self.objects >= MAX_LISTED_OBJECTS
    }

    /// Returns the files that may be snapshots, in no particular order.
    pub fn into_files(self) -> impl Iterator<Item = ListedFile> {
        self.snapshot_named_files
            .into_iter()
            .chain(self.other_named_files)
            .map(|Reverse(file)| file)
    }

    /// Removes and returns the other files: those that are too small to be snapshots and are not
    /// named like one. A failed backup may be among them.
    pub fn take_tiny_files(&mut self) -> Vec<ListedFile> {
        self.undersized_files.drain().map(|Reverse(file)| file).collect()
    }

    /// Adds `file` to the listing. Each category has its own limit, so that other files cannot
    /// displace snapshots.
    fn add_file(&mut self, file: ListedFile, is_snapshot_name: fn(&str) -> bool) {
        self.objects += 1;

        // A failed download may be tiny, and have nothing but a compression suffix to identify it.
        let is_compressed =
            [".zip", ".gz", ".zst"].iter().any(|suffix| file.name.ends_with(suffix));
        let (heap, max_files) = if is_snapshot_name(&file.name) {
            (&mut self.snapshot_named_files, MAX_SNAPSHOT_NAMED_FILES)
        } else if file.size < MIN_SNAPSHOT_BYTES && !is_compressed {
            self.undersized_files.push(Reverse(file));
            if self.undersized_files.len() > MAX_UNDERSIZED_FILES {
                self.undersized_files.pop();
            }
            return;
        } else {
            (&mut self.other_named_files, MAX_OTHER_NAMED_FILES)
        };

        heap.push(Reverse(file));
        if heap.len() > max_files {
            heap.pop();
            self.left_out += 1;
        }
    }

    /// Adds a local directory recursively. object_store is not used, because it fails at the first
    /// name that is not UTF-8.
    fn add_directory(
        &mut self,
        root: &Path,
        relative_path: &Path,
        is_snapshot_name: fn(&str) -> bool,
    ) -> io::Result<()> {
        for entry in fs::read_dir(root.join(relative_path))? {
            if self.is_cut_short() {
                break;
            }
            let entry = entry?;
            let name = relative_path.join(entry.file_name());
            match self.add_entry(root, &name, &entry, is_snapshot_name) {
                Ok(()) => {}
                Err(error) if self.failed_paths.len() >= MAX_FAILED_PATHS => return Err(error),
                Err(error) => {
                    let name = name.to_string_lossy().into_owned();
                    self.failed_paths.push(FailedPath { name, error: error.to_string() });
                }
            }
        }
        Ok(())
    }

    /// Adds the file or directory at the relative path `name`.
    fn add_entry(
        &mut self,
        root: &Path,
        name: &Path,
        entry: &fs::DirEntry,
        is_snapshot_name: fn(&str) -> bool,
    ) -> io::Result<()> {
        // Symbolic links to directories are not followed, because they may form a cycle.
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            if name.components().count() > MAX_DIRECTORY_DEPTH {
                self.inaccessible += 1;
            } else if let Err(error) = self.add_directory(root, name, is_snapshot_name) {
                // A healthy disk has private directories, such as `lost+found`.
                if !is_absence(&error) && error.kind() != io::ErrorKind::PermissionDenied {
                    return Err(error);
                }
                self.inaccessible += 1;
            }
            return Ok(());
        }

        let path = entry.path();
        match fs::metadata(&path) {
            Ok(metadata) if metadata.is_file() => {
                let name = name.to_string_lossy().into_owned();
                let modified = modification_time(&metadata);
                let file = ListedFile { modified, name, size: metadata.len(), path: Some(path) };
                self.add_file(file, is_snapshot_name);
            }
            Err(error) if !is_absence(&error) => return Err(error),
            _ => self.inaccessible += u64::from(link_may_hide_files(root, &path)),
        }
        Ok(())
    }
}

/// Returns `true` if `error` shows that a path was deleted, or is a link that leads nowhere.
fn is_absence(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP))
}

/// Returns `true` if `path` is a broken link, or a link to a directory outside `root` that the
/// listing does not otherwise reach.
fn link_may_hide_files(root: &Path, path: &Path) -> bool {
    match (path.canonicalize(), root.canonicalize()) {
        (Ok(target), Ok(root)) => target.is_dir() && !target.starts_with(root),
        // A file that was deleted during the listing is not a link.
        _ => path.is_symlink(),
    }
}

impl Folder {
    /// Opens the directory or bucket at `location`. No request is sent to a bucket yet.
    ///
    /// # Errors
    /// Returns [`Error::RepositoryMissing`] if the directory does not exist, and
    /// [`Error::BadVariable`] or [`Error::BadStoreSettings`] if the storage settings are invalid.
    pub async fn open(location: &Location, options: &StoreOptions) -> Result<Self> {
        let skipped_object_count = Arc::default();
        let options = StoreOptions {
            skipped_keys: Some(Arc::clone(&skipped_object_count)),
            ..options.clone()
        };
        let store = store::open_store(location, &options, false).await?.store;
        let location = location.clone();
        let retry_policy = store::retry_policy(&options);
        Ok(Self { store, location, retry_policy, skipped_object_count })
    }

    /// Returns the location of the directory or bucket.
    #[must_use]
    pub const fn location(&self) -> &Location {
        &self.location
    }

    /// Lists all files recursively. `is_snapshot_name` returns `true` for snapshot-like names.
    ///
    /// # Errors
    /// Returns [`Error::BucketMissing`], [`Error::Store`] or [`Error::File`] if the listing fails.
    pub async fn list(&self, is_snapshot_name: fn(&str) -> bool) -> Result<FolderListing> {
        if let StoreKind::File(root) = self.location.kind() {
            let walk = move |root: &Path| {
                let mut listing = FolderListing::default();
                listing.add_directory(root, Path::new(""), is_snapshot_name).map(|()| listing)
            };
            return self.run_file_operation(root, walk).await;
        }

        let listed = with_retries(&self.retry_policy, || self.list_bucket(is_snapshot_name)).await;
        listed.map_err(|error| match error.store_fault() {
            Some(StoreFault::NoBucket) => {
                Error::BucketMissing { location: self.location.to_string() }
            }
            _ => error,
        })
    }

    async fn list_bucket(&self, is_snapshot_name: fn(&str) -> bool) -> Result<FolderListing> {
        let root = Key::default();
        let mut listing = FolderListing::default();
        self.skipped_object_count.store(0, Ordering::Relaxed);

        let mut entries = objects::list_prefix(self.store.as_ref(), &root, &self.retry_policy);
        while !listing.is_cut_short()
            && let Some(entry) = entries.next().await
        {
            let entry = entry?;
            let modified = entry.last_modified;
            let name = entry.location.into();
            listing.add_file(
                ListedFile { modified, name, size: entry.size, path: None },
                is_snapshot_name,
            );
        }

        listing.inaccessible = self.skipped_object_count.load(Ordering::Relaxed);
        Ok(listing)
    }

    /// Reads the first bytes of `file` and detects its format.
    ///
    /// # Errors
    /// Returns [`Error::Store`] or [`Error::File`] if the file cannot be read.
    pub async fn head(&self, file: &ListedFile) -> Result<Head> {
        let head = Head::from_first_bytes(&self.read_first_bytes(file, INITIAL_PEEK_BYTES).await?);
        if head.content == Content::Unknown && head.layers.last() == Some(&"zst") {
            Ok(Head::from_first_bytes(&self.read_first_bytes(file, MAX_PEEK_BYTES).await?))
        } else {
            Ok(head)
        }
    }

    /// Returns `true` if `file` is a database without keys, as `etcdctl backup` writes it.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub async fn is_keyless_database(&self, file: &ListedFile) -> Result<bool> {
        Ok(is_keyless_database(&*self.read_first_bytes(file, MAX_KEYLESS_DATABASE_BYTES).await?))
    }

    async fn read_first_bytes(&self, file: &ListedFile, count: u64) -> Result<Bytes> {
        if let Some(path) = &file.path {
            let read = move |path: &Path| {
                let mut bytes = Vec::new();
                File::open(path)?.take(count).read_to_end(&mut bytes).map(|_| bytes.into())
            };
            return self.run_file_operation(path, read).await;
        }

        if file.size == 0 {
            // Backends reject a request for an empty range.
            return Ok(Bytes::new());
        }
        let key = object_key(file)?;
        let end = count.min(file.size);
        let read =
            || with_timeout(&self.retry_policy, "read", &key, self.store.get_range(&key, 0..end));
        with_retries(&self.retry_policy, read).await
    }

    /// Streams the contents of an object in a bucket.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request fails, and [`Error::ImageMissing`] or
    /// [`Error::SizeMismatch`] if the object has changed since it was listed.
    pub async fn download(&self, file: &ListedFile) -> Result<BoxStream<'static, Result<Bytes>>> {
        let store = Arc::clone(&self.store);
        let range_size = RangeRequestSize::for_location(&self.location);
        let object = RangeReader::open(
            store,
            object_key(file)?,
            file.size,
            self.retry_policy.clone(),
            range_size,
        );
        Ok(object.await?.stream(&Handle::current()).boxed())
    }

    /// Returns `true` if `file` was modified or deleted since it was listed, and `false` if it is
    /// unchanged or cannot be checked.
    pub async fn has_changed(&self, file: &ListedFile) -> bool {
        let stat = async {
            if let Some(path) = &file.path {
                let metadata = self.run_file_operation(path, |path| fs::metadata(path)).await?;
                return Ok((metadata.len(), modification_time(&metadata)));
            }
            let key = object_key(file)?;
            let metadata =
                with_timeout(&self.retry_policy, "stat", &key, self.store.head(&key)).await?;
            Ok((metadata.size, metadata.last_modified))
        };

        match stat.await {
            // Compare whole seconds, because a listing has subsecond precision and `HEAD` does not.
            Ok((size, modified)) => {
                size != file.size || (modified - file.modified).num_seconds() > 0
            }

            Err(Error::File { source, .. }) => source.kind() == io::ErrorKind::NotFound,
            Err(error) => error.store_fault() == Some(StoreFault::Missing),
        }
    }

    /// Runs `work` on a blocking thread with the request timeout, because a file server can hang
    /// like any other backend.
    async fn run_file_operation<T: Send + 'static>(
        &self,
        path: &Path,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let owned_path = path.to_owned();
        let path = path.display().to_string();

        let task = tokio::task::spawn_blocking(move || work(&owned_path));
        let joined =
            with_timeout(&self.retry_policy, "read", &path, async { Ok(task.await) }).await?;
        let result = joined.map_err(|error| Error::Worker(error.to_string()))?;
        result.map_err(|source| Error::File { path, source })
    }
}

fn object_key(file: &ListedFile) -> Result<Key> {
    Key::parse(&file.name)
        .map_err(|error| Error::from_store_error("read", &file.name, error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_unrelated_files_do_not_displace_snapshot() {
        let mut listing = FolderListing::default();
        for second in 0..100_000 {
            let name = if second == 0 { "a.db" } else { "log" }.to_owned();
            let modified = DateTime::from_timestamp(second, 0).unwrap();
            let file = ListedFile { modified, name, size: 4096, path: None };
            listing.add_file(file, |name| name == "a.db");
        }

        assert_eq!((listing.objects, listing.left_out), (100_000, 98_999));
        let old: Vec<_> =
            listing.into_files().filter(|file| file.modified.timestamp() < 99_000).collect();
        assert!(matches!(&old[..], [only] if only.name == "a.db"), "{old:?}");
    }
}
