//! The local directory backend, with private file modes and a reserve of disk space.
//!
//! New files and directories get the repository's modes, regardless of the umask. The modes are
//! derived from `etcdr.json`, which is 0600 after `init`, or 0640 with `repository.group_readable`.
//! All writers therefore use the same modes, and a repository created by an earlier version stays
//! as readable as it was.
//!
//! A small reserve file makes it possible to log deletions when the disk is full.

use std::fmt;
use std::fs::{self, DirBuilder, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path as FsPath, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};

use crate::error::StoreFault;
use crate::layout;

/// The name of the file that reserves disk space. It is not an object, and listings omit it.
const SPACE_RESERVE_FILE_NAME: &str = ".etcdr-reserve";
/// The size of the reserve file: enough for a few deletion log pages and tombstones.
const SPACE_RESERVE_BYTES: usize = 256 << 10;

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
}

impl fmt::Display for LocalStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl LocalStore {
    pub(super) fn new(inner: LocalFileSystem, root: &FsPath, group_readable: bool) -> Self {
        let modes = FileModes::from_repository(root, group_readable);
        Self { inner: Arc::new(inner), root: root.into(), modes }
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
                set_mode(&directory, self.modes.directory);
            }
        }
    }

    /// Applies the repository's file mode to a newly written object.
    fn set_object_mode(&self, key: &Path) {
        let mut file: PathBuf = self.root.to_path_buf();
        file.extend(key.parts().map(|part| part.as_ref().to_owned()));
        set_mode(&file, self.modes.file);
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
            Ok(()) => set_mode(&path, 0o600),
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
        self.create_parent_directories(key);
        let result = self.inner.put_opts(key, body, options).await?;
        self.set_object_mode(key);
        Ok(result)
    }
}

/// Sets the mode of `path`. A failure is only logged, because the file system may not support
/// modes, or the file may have been deleted in the meantime.
fn set_mode(path: &FsPath, mode: u32) {
    if let Err(error) = fs::set_permissions(path, Permissions::from_mode(mode)) {
        tracing::debug!(path = %path.display(), %error, "cannot change the file mode");
    }
}

/// Returns `true` if `key` records a snapshot's deletion, as a deletion log page or a tombstone.
fn is_deletion_record_key(key: &Path) -> bool {
    key.parts().nth(1).is_some_and(|part| matches!(part.as_ref(), "pruned" | "deleted"))
}

/// Returns `true` for every path except the reserve file.
fn is_object_key(key: &Path) -> bool {
    key.as_ref() != SPACE_RESERVE_FILE_NAME
}

#[async_trait]
impl ObjectStore for LocalStore {
    async fn put_opts(
        &self,
        key: &Path,
        body: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let first_attempt = self.put_once(key, body.clone(), options.clone()).await;
        match first_attempt {
            // Deleting snapshots frees space, but each deletion must be logged first.
            Err(error)
                if StoreFault::from_error(&error) == StoreFault::Full
                    && is_deletion_record_key(key)
                    && self.release_reserved_space() =>
            {
                self.put_once(key, body, options).await
            }
            Ok(result) if !is_deletion_record_key(key) => {
                self.reserve_disk_space();
                Ok(result)
            }
            other => other,
        }
    }

    async fn put_multipart_opts(
        &self,
        key: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.create_parent_directories(key);
        let inner = self.inner.put_multipart_opts(key, options).await?;
        Ok(Box::new(LocalUpload { inner, store: self.clone(), key: key.clone() }))
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        self.inner.get_opts(key, options).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.inner.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let is_visible = |entry: &Result<ObjectMeta>| {
            let visible = entry.as_ref().map_or(true, |entry| is_object_key(&entry.location));
            std::future::ready(visible)
        };
        self.inner.list(prefix).filter(is_visible).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let mut listing = self.inner.list_with_delimiter(prefix).await?;
        listing.objects.retain(|object| is_object_key(&object.location));
        Ok(listing)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.create_parent_directories(to);
        self.inner.copy_opts(from, to, options).await?;
        self.set_object_mode(to);
        Ok(())
    }
}

/// A multipart upload that sets the object's file mode when it completes.
#[derive(Debug)]
struct LocalUpload {
    inner: Box<dyn MultipartUpload>,
    store: LocalStore,
    key: Path,
}

#[async_trait]
impl MultipartUpload for LocalUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        self.inner.put_part(data)
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let result = self.inner.complete().await?;
        self.store.set_object_mode(&self.key);
        Ok(result)
    }

    async fn abort(&mut self) -> Result<()> {
        self.inner.abort().await
    }
}
