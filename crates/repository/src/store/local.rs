//! The local directory backend, with private file modes and a reserve of disk space.
//!
//! New files and directories get the repository's modes, regardless of the umask. The modes are
//! derived from `etcdr.json`, which is 0600 after `init`, or 0640 with `repository.group_readable`.
//! All writers therefore use the same modes, and a repository created by an earlier version stays
//! as readable as it was.
//!
//! If root writes to another user's repository, that user owns the new files and directories.
//!
//! Every file system call runs on a blocking thread, within the directory's [`ThreadLimit`].
//!
//! A write never recreates a repository whose directory was moved, deleted or unmounted, and never
//! goes to another repository that has been mounted in its place.
//!
//! A small reserve file makes it possible to log deletions when the disk is full.

mod listing;

use std::fmt;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{BufReader, Read as _, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path as FsPath, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use chrono::{DateTime, Utc};
use etcdr_schemas::buffers::BufferPool;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};

use super::thread_limit::{ThreadLimit, blocking};
use crate::error::{RepositoryGone, StoreFault};
use crate::layout;
use crate::ownership::give_to_directory_owner;

/// The name of the file that reserves disk space. It is not an object, and listings omit it.
const SPACE_RESERVE_FILE_NAME: &str = ".etcdr-reserve";
/// The size of the reserve file: enough for a few deletion log pages and tombstones.
const SPACE_RESERVE_BYTES: usize = 256 << 10;
/// The largest range of a file that is read with one call.
const MAX_SINGLE_READ_BYTES: u64 = 64 << 20;

/// The permission bits for new files and directories in a local repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileModes {
    file: u32,
    pub(super) directory: u32,
}

impl FileModes {
    /// Returns the modes for a new repository.
    pub(super) const fn new(group_readable: bool) -> Self {
        if group_readable {
            Self { file: 0o640, directory: 0o750 }
        } else {
            Self { file: 0o600, directory: 0o700 }
        }
    }

    /// Returns the modes of the repository at `root`, or the modes for a new one if none exists.
    fn from_repository(root: &FsPath, group_readable: bool) -> Self {
        let Ok(metadata) = fs::metadata(root.join(layout::REPOSITORY)) else {
            return Self::new(group_readable);
        };
        let readable = metadata.permissions().mode() & 0o044;
        // Users who may read the files must also be able to enter the directories.
        Self { file: 0o600 | readable, directory: 0o700 | readable | readable >> 2 }
    }
}

/// A storage backend in a local directory that sets file modes and reserves disk space.
#[derive(Debug, Clone)]
pub(super) struct LocalStore {
    inner: Arc<LocalFileSystem>,
    root: Arc<FsPath>,
    modes: FileModes,
    /// Whether `etcdr.json` has been seen. Before `init` writes it, only the directory must exist.
    is_initialized: Arc<AtomicBool>,
    /// Whether `etcdr.json` belongs to a user other than root.
    has_service_owner: bool,
    /// The ID of the repository that was opened, if it could be read.
    opened_id: Option<Arc<str>>,
    limit: ThreadLimit,
}

impl fmt::Display for LocalStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl LocalStore {
    pub(super) fn new(inner: LocalFileSystem, root: &FsPath, group_readable: bool) -> Self {
        let modes = FileModes::from_repository(root, group_readable);
        let is_initialized = Arc::new(root.join(layout::REPOSITORY).exists().into());
        let has_service_owner =
            fs::metadata(root.join(layout::REPOSITORY)).is_ok_and(|metadata| metadata.uid() != 0);
        let (inner, limit) = (Arc::new(inner), ThreadLimit::of(root));
        Self {
            inner,
            root: root.into(),
            modes,
            is_initialized,
            has_service_owner,
            opened_id: read_repository_id(root),
            limit,
        }
    }

    /// Runs one operation on `key` within the thread limit.
    async fn limited<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        key: &Path,
        operation: impl FnOnce(Self, Path) -> F,
    ) -> Result<T> {
        self.limit.run(operation(self.clone(), key.clone())).await
    }

    /// Runs a step of an operation on `key` on a blocking thread.
    async fn blocking<T: Send + 'static>(
        &self,
        key: &Path,
        step: impl FnOnce(&Self, &Path) -> T + Send + 'static,
    ) -> Result<T> {
        let (store, key) = (self.clone(), key.clone());
        blocking(move || step(&store, &key)).await
    }

    /// Runs `write`, which creates a file at or next to `key`, only while the repository exists.
    ///
    /// `LocalFileSystem` creates every missing directory of a path, including the repository's own.
    /// A check before the write cannot rule that out, so a write that turns out to have gone to
    /// another directory is undone.
    async fn write_if_present<T>(
        &self,
        key: &Path,
        write: impl Future<Output = Result<T>>,
        abort: impl FnOnce(T) -> BoxFuture<'static, Result<()>>,
    ) -> Result<T> {
        let prepare = |store: &Self, key: &Path| {
            let directory = store.directory_id();
            store.check_present().map(|()| store.create_parent_directories(key))?;
            Result::<_>::Ok(directory)
        };
        let directory = self.blocking(key, prepare).await??;

        let written = write.await;
        let after = self.blocking(key, |store, _| (store.check_present(), store.directory_id()));
        let (Err(error), directory_after) = after.await? else { return written };
        if directory_after != directory {
            if let Ok(written) = written {
                drop(abort(written).await);
            }
            self.blocking(key, Self::remove_stray_object).await?;
        }
        Err(error)
    }

    /// Fails if the repository has disappeared. Other errors are left for the write to report.
    fn check_present(&self) -> Result<()> {
        let is_missing = |path: &FsPath| matches!(path.try_exists(), Ok(false));
        if !is_missing(&self.root.join(layout::REPOSITORY)) {
            self.is_initialized.store(true, Ordering::Relaxed);
        } else if self.is_initialized.load(Ordering::Relaxed) || is_missing(&self.root) {
            return Err(self.gone_error());
        }
        self.check_same_id()
    }

    /// Fails if another repository has taken the place of the one that was opened.
    fn check_same_id(&self) -> Result<()> {
        match self.opened_id.as_ref().zip(read_repository_id(&self.root)) {
            Some((opened, found)) if *opened != found => Err(self.gone_error()),
            _ => Ok(()),
        }
    }

    fn gone_error(&self) -> object_store::Error {
        let source = Box::new(RepositoryGone(self.root.to_path_buf()));
        object_store::Error::Generic { store: "etcdr", source }
    }

    /// Returns the device and inode of the directory that is now at the repository's path.
    fn directory_id(&self) -> Option<(u64, u64)> {
        fs::metadata(&self.root).ok().map(|metadata| (metadata.dev(), metadata.ino()))
    }

    /// Removes an object that was written in place of a repository, and its empty parents. The root
    /// stays, because it may be a mount point.
    fn remove_stray_object(&self, key: &Path) {
        // In another repository, the object may not be the one that was just written.
        if self.root.join(layout::REPOSITORY).exists() {
            return;
        }
        let file = self.object_path(key);
        drop(fs::remove_file(&file));
        for directory in file.ancestors().skip(1).take_while(|path| *path != &*self.root) {
            drop(fs::remove_dir(directory));
        }
    }

    fn object_path(&self, key: &Path) -> PathBuf {
        let mut file: PathBuf = self.root.to_path_buf();
        file.extend(key.parts().map(|part| part.as_ref().to_owned()));
        file
    }

    /// Creates the parent directories of `key`, so that they are private before the object is
    /// written.
    fn create_parent_directories(&self, key: &Path) {
        let mut directory: PathBuf = self.root.to_path_buf();
        let mut parts: Vec<_> = key.parts().collect();
        parts.pop();

        for part in parts {
            directory.push(part.as_ref());
            let created = DirBuilder::new().mode(self.modes.directory).create(&directory);
            if created.is_ok() {
                // The umask may have removed permissions, or an ACL may have added some.
                self.set_mode_and_owner(&directory, self.modes.directory);
            }
        }
    }

    /// Applies the repository's file mode and owner to a newly written object.
    fn set_object_mode(&self, key: &Path) {
        self.set_mode_and_owner(&self.object_path(key), self.modes.file);
    }

    fn set_mode_and_owner(&self, path: &FsPath, mode: u32) {
        set_mode(path, mode);
        if self.has_service_owner {
            give_to_directory_owner(&self.root, path);
        }
    }

    /// Returns the directory that reads go to. Its links were resolved when it was opened.
    fn resolved_root(&self) -> Result<PathBuf> {
        let mut path = self.inner.path_to_filesystem(&layout::REPOSITORY.into())?;
        path.pop();
        Ok(path)
    }

    /// Reads a listing within the thread limit.
    fn list_after(
        &self,
        prefix: Option<&Path>,
        offset: Option<Path>,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        let prefix = prefix.cloned().unwrap_or_default();
        match self.resolved_root() {
            Ok(root) => self.limit.stream(listing::list_recursively(root, prefix, offset)),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    fn space_reserve_path(&self) -> PathBuf {
        self.root.join(SPACE_RESERVE_FILE_NAME)
    }

    /// Creates the reserve file if it does not exist and the disk has enough space.
    fn reserve_disk_space(&self) {
        let path = self.space_reserve_path();
        if path.symlink_metadata().is_ok() {
            return;
        }

        let mut options = fs::OpenOptions::new();
        let created = options.write(true).create_new(true).mode(0o600).open(&path);
        // Write real data instead of setting the length, because a sparse file reserves no space.
        let written = created.and_then(|mut file| file.write_all(&vec![0x55; SPACE_RESERVE_BYTES]));
        match written {
            Ok(()) => self.set_mode_and_owner(&path, 0o600),
            Err(_) => drop(fs::remove_file(&path)),
        }
    }

    /// Deletes the reserve file to free disk space. Returns `true` if the file was deleted.
    fn release_reserved_space(&self) -> bool {
        fs::remove_file(self.space_reserve_path()).is_ok()
    }

    async fn put_once(
        &self,
        key: &Path,
        body: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let put = self.inner.put_opts(key, body, options);
        let result = self.write_if_present(key, put, abort_nothing).await?;
        self.blocking(key, Self::set_object_mode).await?;
        Ok(result)
    }

    async fn put_using_reserve(
        self,
        key: Path,
        body: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let first_attempt = self.put_once(&key, body.clone(), options.clone()).await;
        match first_attempt {
            // Deleting snapshots frees space, but each deletion must be logged first.
            Err(error)
                if StoreFault::from_error(&error) == StoreFault::Full
                    && is_deletion_record_key(&key) =>
            {
                if self.blocking(&key, |store, _| store.release_reserved_space()).await? {
                    self.put_once(&key, body, options).await
                } else {
                    Err(error)
                }
            }
            Ok(result) if !is_deletion_record_key(&key) => {
                self.blocking(&key, |store, _| store.reserve_disk_space()).await?;
                Ok(result)
            }
            other => other,
        }
    }
}

fn read_repository_id(root: &FsPath) -> Option<Arc<str>> {
    let path = Some(root.join(layout::REPOSITORY)).filter(|path| path.is_file())?;
    let text = BufReader::new(fs::File::open(path).ok()?.take(1 << 20));
    let info: serde_json::Value = serde_json::from_reader(text).ok()?;
    info.get("repository_id")?.as_str().map(Into::into)
}

/// Returns the time of the file system that contains `directory`, which may be a file server's.
pub(super) fn file_system_time(directory: &FsPath) -> Option<DateTime<Utc>> {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let times = Timestamps { last_access: now, last_modification: now };
    utimensat(CWD, directory, &times, AtFlags::empty()).ok()?;
    Some(fs::metadata(directory).ok()?.modified().ok()?.into())
}

/// Aborts a write that has no temporary file.
fn abort_nothing<T>(_: T) -> BoxFuture<'static, Result<()>> {
    Box::pin(async { Ok(()) })
}

/// Aborts a multipart upload, which removes its temporary file.
fn abort_upload(mut upload: Box<dyn MultipartUpload>) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move { upload.abort().await })
}

/// Sets the mode of `path`. A failure is only logged, because the file system may not support
/// modes, or the file may have been deleted in the meantime.
pub(super) fn set_mode(path: &FsPath, mode: u32) {
    if let Err(error) = fs::set_permissions(path, Permissions::from_mode(mode)) {
        tracing::debug!(path = %path.display(), %error, "cannot change the file mode");
    }
}

/// Returns `true` if `key` records a snapshot's deletion, as a deletion log page or a tombstone.
fn is_deletion_record_key(key: &Path) -> bool {
    key.parts().nth(1).is_some_and(|part| matches!(part.as_ref(), "pruned" | "deleted"))
}

/// Reads the range of an open file, into one of `buffers` if the caller has passed any.
async fn read_whole(opened: GetResult, buffers: Option<BufferPool>) -> Result<bytes::Bytes> {
    match (opened.payload, buffers) {
        (GetResultPayload::File(file, _), Some(buffers)) => {
            let range = opened.range;
            let len = usize::try_from(range.end - range.start).unwrap_or_default();
            let read = move || {
                let mut buffer = buffers.take_filled(len);
                file.read_exact_at(&mut buffer, range.start)?;
                Ok::<_, std::io::Error>(buffers.to_pooled_bytes(buffer))
            };
            let read = blocking(read).await?;
            read.map_err(|error| object_store::Error::Generic {
                store: "LocalFileSystem",
                source: error.into(),
            })
        }
        (payload, _) => GetResult { payload, ..opened }.bytes().await,
    }
}

#[async_trait]
impl ObjectStore for LocalStore {
    async fn put_opts(
        &self,
        key: &Path,
        body: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.limited(key, |store, key| store.put_using_reserve(key, body, options)).await
    }

    async fn put_multipart_opts(
        &self,
        key: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let begin = |store: Self, key: Path| async move {
            let begin = store.inner.put_multipart_opts(&key, options);
            store.write_if_present(&key, begin, abort_upload).await
        };
        let inner = Some(self.limited(key, begin).await?);
        Ok(Box::new(LocalUpload { inner, store: self.clone(), key: key.clone() }))
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        let buffers = options.extensions.get::<BufferPool>().cloned();
        let open =
            |store: Self, key: Path| async move { store.inner.get_opts(&key, options).await };
        let file = self.limited(key, open).await?;
        let (meta, range) = (file.meta.clone(), file.range.clone());
        let (attributes, extensions) = (file.attributes.clone(), file.extensions.clone());

        let chunks = if range.end.saturating_sub(range.start) <= MAX_SINGLE_READ_BYTES {
            let limit = self.limit.clone();
            stream::once(async move { limit.run(read_whole(file, buffers)).await }).boxed()
        } else {
            self.limit.stream(file.into_stream())
        };
        let payload = GetResultPayload::Stream(chunks);
        Ok(GetResult { payload, meta, range, attributes, extensions })
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let store = self.clone();
        let checked = locations.then(move |key| {
            let store = store.clone();
            async move {
                store
                    .blocking(&key?, |store, key| store.check_same_id().map(|()| key.clone()))
                    .await?
            }
        });

        // Every file is missing from the mount point of an unmounted disk, but none is deleted.
        let store = self.clone();
        let confirmed = self.inner.delete_stream(checked.boxed()).then(move |deleted| {
            let store = store.clone();
            async move {
                if matches!(deleted, Err(object_store::Error::NotFound { .. })) {
                    blocking(move || store.check_present()).await??;
                }
                deleted
            }
        });
        self.limit.stream(confirmed.boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_after(prefix, None)
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_after(prefix, Some(offset.clone()))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let root = self.resolved_root()?;
        let prefix = prefix.cloned().unwrap_or_default();
        self.limit.run_blocking(move || listing::list_directory(&root, prefix)).await?
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let from = from.clone();
        let copy = |store: Self, to: Path| async move {
            let copy = store.inner.copy_opts(&from, &to, options);
            store.write_if_present(&to, copy, abort_nothing).await?;
            store.blocking(&to, Self::set_object_mode).await
        };
        self.limited(to, copy).await
    }
}

/// A multipart upload that sets the object's file mode when it completes.
#[derive(Debug)]
struct LocalUpload {
    /// `None` while the upload is being completed or aborted.
    inner: Option<Box<dyn MultipartUpload>>,
    store: LocalStore,
    key: Path,
}

impl LocalUpload {
    fn ended_error() -> object_store::Error {
        object_store::Error::Generic { store: "etcdr", source: "Upload aborted".into() }
    }
}

#[async_trait]
impl MultipartUpload for LocalUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let part = self.inner.as_mut().map(|upload| upload.put_part(data));
        let limit = self.store.limit.clone();
        Box::pin(async move { limit.run(part.ok_or_else(Self::ended_error)?).await })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let mut upload = self.inner.take().ok_or_else(Self::ended_error)?;
        let complete = |store: LocalStore, key: Path| async move {
            let completed = upload.complete().await;
            let finish = |store: &LocalStore, key: &Path| {
                store.check_present()?;
                completed.inspect(|_| store.set_object_mode(key))
            };
            Ok((store.blocking(&key, finish).await?, upload))
        };
        let (result, upload) = self.store.limited(&self.key, complete).await?;
        self.inner = Some(upload);
        result
    }

    async fn abort(&mut self) -> Result<()> {
        // An upload that is dropped removes its temporary file.
        let Some(upload) = self.inner.take() else { return Ok(()) };
        self.store.limit.run(abort_upload(upload)).await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, poll};
    use object_store::ObjectStoreExt as _;

    use super::*;
    use crate::Error;

    type Write = for<'a> fn(&'a LocalStore, &'a Path) -> BoxFuture<'a, Result<()>>;

    const WRITES: [(&str, Write); 3] = [
        ("put", |store, key| async { store.put(key, "data".into()).await.map(drop) }.boxed()),
        ("upload", |store, key| {
            async {
                let mut upload = store.put_multipart(key).await?;
                upload.put_part("data".into()).await?;
                upload.complete().await.map(drop)
            }
            .boxed()
        }),
        ("copy", |store, key| async { store.copy(&layout::REPOSITORY.into(), key).await }.boxed()),
    ];

    /// Moves a repository away before or during a write, and checks that the write fails and
    /// leaves nothing behind. With `is_mount_point`, an empty directory takes its place.
    async fn check(name: &str, write: Write, is_during_write: bool, is_mount_point: bool) {
        let context = format!("{name}, during: {is_during_write}, mount point: {is_mount_point}");
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("repository");
        fs::create_dir(&root).unwrap();
        fs::write(root.join(layout::REPOSITORY), "{}").unwrap();
        let store = LocalStore::new(LocalFileSystem::new_with_prefix(&root).unwrap(), &root, false);

        // The only blocking thread runs the queued calls in order. While it is occupied, the write
        // queues its first check, so that the move comes between that check and the write itself.
        let (release, released) = std::sync::mpsc::sync_channel::<()>(0);
        tokio::task::spawn_blocking(move || released.recv());
        let key = Path::from("default/locks/one");
        let mut writing = write(&store, &key);
        if is_during_write {
            assert!(poll!(&mut writing).is_pending());
            tokio::task::yield_now().await;
        }
        let (from, to) = (root.clone(), parent.path().join("away"));
        tokio::task::spawn_blocking(move || {
            fs::rename(&from, to).unwrap();
            if is_mount_point {
                fs::create_dir(&from).unwrap();
            }
        });
        drop(release);

        let error = Error::from_store_error("write", &key, writing.await.expect_err(&context));
        assert!(matches!(error, Error::RepositoryMissing { .. }), "{context}: {error}");
        assert_eq!(root.read_dir().map_or(0, Iterator::count), 0, "{context}");
        if !is_during_write {
            assert_eq!(root.exists(), is_mount_point, "{context}");
        }
    }

    #[test]
    fn write_does_not_recreate_a_repository_that_disappeared() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.max_blocking_threads(1).build().unwrap();
        for (name, write) in WRITES {
            for is_during_write in [true, false] {
                runtime.block_on(check(name, write, is_during_write, false));
                runtime.block_on(check(name, write, is_during_write, true));
            }
        }
    }
}
