//! Durable local writes. This is the only module in the crate that creates, renames or removes
//! files.
//!
//! A file is durable once both its contents and its parent directory are synced. A rename is
//! durable once both directories are synced. Nothing here relies on the order in which the kernel
//! writes data back. Every operation first calls the watcher of its [`Disk`], so that a test can
//! stop between any two operations and examine the files.

use std::fmt;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::ErrorKind::{CrossesDevices, InvalidInput, PermissionDenied, Unsupported};
use std::io::{self, Read as _, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use etcdr_schemas::Progress;
use etcdr_schemas::diagnose::wrap_in_io_error;
use rustix::fs::{AtFlags, CWD, OFlags, RenameFlags, XattrFlags, linkat, renameat_with};
use rustix::io::Errno;

use super::local::FileAttributes;
use crate::error::{Error, Result};

/// A file system change that is about to be made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step<'a> {
    /// Creating a directory.
    CreateDir(&'a Path),
    /// Creating a file.
    Create(&'a Path),
    /// Writing bytes to a file.
    Write(&'a Path),
    /// Syncing the contents of a file.
    Sync(&'a Path),
    /// Syncing the entries of a directory.
    SyncDir(&'a Path),
    /// Renaming the first path to the second.
    Rename(&'a Path, &'a Path),
    /// Atomically swapping two paths.
    Exchange(&'a Path, &'a Path),
    /// Removing a file or directory that etcdr created.
    Remove(&'a Path),
    /// Changing the owner, mode or extended attributes of a path that etcdr created.
    Attributes(&'a Path),
}

/// A callback that runs before each [`Step`]. If it returns an error, the step fails with that
/// error.
pub type Watcher = dyn Fn(Step<'_>) -> io::Result<()> + Send + Sync;

/// A handle for changing the local file system. Clones share the same [`Watcher`].
#[derive(Clone)]
pub struct Disk(Arc<Watcher>);

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Disk")
    }
}

impl Default for Disk {
    fn default() -> Self {
        Self(Arc::new(|_| Ok(())))
    }
}

impl Disk {
    /// Creates a handle that calls `watcher` before every change. If the watcher returns an error,
    /// the change is not made.
    pub fn watched(watcher: impl Fn(Step<'_>) -> io::Result<()> + Send + Sync + 'static) -> Self {
        Self(Arc::new(watcher))
    }

    fn notify_watcher(&self, step: Step<'_>) -> io::Result<()> {
        (self.0)(step)
    }

    /// Creates a directory with owner-only permissions.
    pub(crate) fn create_dir(&self, path: &Path) -> Result<()> {
        self.notify_watcher(Step::CreateDir(path))
            .and_then(|()| DirBuilder::new().mode(0o700).create(path))
            .map_err(|source| Error::io("create the directory", path, source))
    }

    /// Creates `path` and its missing ancestors, and appends each new directory to `created`,
    /// outermost first.
    pub(crate) fn create_dirs(
        &self,
        path: &Path,
        mode: u32,
        created: &mut Vec<PathBuf>,
    ) -> Result<()> {
        let missing =
            path.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists());
        let missing: Vec<_> = missing.map(Path::to_path_buf).collect();

        for dir in missing.into_iter().rev() {
            self.notify_watcher(Step::CreateDir(&dir))
                .and_then(|()| DirBuilder::new().mode(mode).create(&dir))
                .map_err(|source| Error::io("create the directory", &dir, source))?;
            created.push(dir);
        }
        Ok(())
    }

    /// Creates a file with owner-only permissions. Fails if the file exists.
    pub(crate) fn create_file(&self, path: &Path) -> Result<NewFile> {
        let file = self
            .notify_watcher(Step::Create(path))
            .and_then(|()| OpenOptions::new().write(true).create_new(true).mode(0o600).open(path))
            .map_err(|source| Error::io("create", path, source))?;
        Ok(NewFile { file, path: path.to_owned(), disk: self.clone(), background_sync: None })
    }

    /// Opens an existing file for writing. Syncing the result reports any write-back error that has
    /// not been reported yet.
    fn reopen_for_writing(&self, path: &Path) -> Result<NewFile> {
        let file = OpenOptions::new().write(true).open(path);
        let file = file.map_err(|source| Error::io("open", path, source))?;
        Ok(NewFile { file, path: path.to_owned(), disk: self.clone(), background_sync: None })
    }

    /// Creates, writes and syncs a small file.
    pub(crate) fn write_new_file(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        let mut file = self.create_file(path)?;
        file.write(bytes)?;
        file.sync()
    }

    /// Atomically creates or replaces a small file. The data is written to a temporary file and
    /// synced before the rename, so a crash leaves either the old or the new contents.
    pub(crate) fn replace_file(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        self.replace_file_via(&sibling_path(path, ".", ".etcdr-partial"), path, bytes)
    }

    /// Like [`Disk::replace_file`], but writes to `temp_path`, a sibling of `path` that must not be
    /// in concurrent use.
    pub(crate) fn replace_file_via(
        &self,
        temp_path: &Path,
        path: &Path,
        bytes: &[u8],
    ) -> Result<()> {
        if temp_path.exists() {
            self.remove_file(temp_path)?;
        }

        self.write_new_file(temp_path, bytes)?;
        self.rename_over(temp_path, path)?;
        self.sync_dir(containing_dir(path))
    }

    /// Renames a file, replacing any file at `to`. Does not sync the directory.
    pub(crate) fn rename_over(&self, from: &Path, to: &Path) -> Result<()> {
        self.notify_watcher(Step::Rename(from, to))
            .and_then(|()| std::fs::rename(from, to))
            .map_err(|source| Error::io("rename a file or directory to", to, source))
    }

    /// Syncs the entries of a directory.
    pub(crate) fn sync_dir(&self, path: &Path) -> Result<()> {
        self.notify_watcher(Step::SyncDir(path))
            .and_then(|()| sync(path))
            .map_err(|source| Error::io("sync", path, source))
    }

    /// Renames `from` to `to`, which must not exist. Does not sync either directory.
    pub(crate) fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.notify_watcher(Step::Rename(from, to))
            .and_then(|()| rename_no_replace(from, to))
            .map_err(|source| Error::io("rename a file or directory to", to, source))
    }

    /// Atomically swaps two paths. Does not sync either directory.
    ///
    /// Returns `false`, without changing anything, if the file system does not support the swap.
    pub(crate) fn swap_paths(&self, a: &Path, b: &Path) -> Result<bool> {
        let exchange = |()| Ok(renameat_with(CWD, a, CWD, b, RenameFlags::EXCHANGE)?);
        match self.notify_watcher(Step::Exchange(a, b)).and_then(exchange) {
            Ok(()) => Ok(true),
            // `Unsupported` covers ENOSYS and EOPNOTSUPP, and `InvalidInput` is EINVAL.
            Err(error) if matches!(error.kind(), Unsupported | InvalidInput) => Ok(false),
            Err(source) => Err(Error::io("swap the restored directory with", b, source)),
        }
    }

    /// Sets the owner, mode and extended attributes of `path` to `wanted`.
    ///
    /// Returns the names of the attributes that the system did not allow to be set. A file is
    /// synced here, whereas a directory is synced later, together with its entries.
    pub(crate) fn apply_attributes(
        &self,
        path: &Path,
        wanted: &FileAttributes,
    ) -> Result<Vec<String>> {
        let current = FileAttributes::read(path)?;
        if current == *wanted {
            return Ok(Vec::new());
        }

        let to_error = |source| Error::io("change the owner or permissions of", path, source);
        self.notify_watcher(Step::Attributes(path)).map_err(to_error)?;

        let mut denied = Vec::new();
        let mut record_result = |name: &str, result: io::Result<()>| match result {
            Ok(()) => Ok(()),
            Err(error) if is_denied_or_unsupported(&error) => {
                denied.push(name.to_owned());
                Ok(())
            }
            Err(error) => Err(to_error(error)),
        };

        if current.owner != wanted.owner {
            let user = wanted.owner.uid;
            let group = wanted.owner.gid;
            record_result("owner", std::os::unix::fs::chown(path, Some(user), Some(group)))?;
        }

        // Changing the owner can clear mode bits, so set the mode afterward. An ACL includes its
        // own mode bits.
        let mode = std::fs::Permissions::from_mode(wanted.mode);
        record_result("mode", std::fs::set_permissions(path, mode))?;

        for (name, value) in &wanted.xattrs {
            if !current.xattrs.contains(&(name.clone(), value.clone())) {
                let result =
                    rustix::fs::lsetxattr(path, name.as_os_str(), value, XattrFlags::empty());
                record_result(&name.to_string_lossy(), result.map_err(io::Error::from))?;
            }
        }

        if path.is_file() {
            self.notify_watcher(Step::Sync(path))
                .and_then(|()| sync(path))
                .map_err(|source| Error::io("sync", path, source))?;
        }
        Ok(denied)
    }

    /// Copies a file to a new path, syncs the copy and returns its size in bytes. The kernel does
    /// the copying, and shares blocks if the file system supports that.
    pub(crate) fn copy_file(&self, from: &Path, to: &Path, progress: &dyn Progress) -> Result<u64> {
        let to_error = |source| Error::io("copy the database to", to, source);
        let mut target = self.create_file(to)?;
        let mut source = File::open(from).map_err(|source| Error::io("open", from, source))?;

        let mut copied = 0;
        loop {
            self.notify_watcher(Step::Write(to))
                .and_then(|()| progress.go_on())
                .map_err(to_error)?;
            let step_bytes = io::copy(&mut (&mut source).take(COPY_STEP_BYTES), &mut target.file)
                .map_err(to_error)?;
            copied += step_bytes;
            progress.advance(step_bytes);
            if step_bytes < COPY_STEP_BYTES {
                break;
            }
        }

        target.sync()?;
        Ok(copied)
    }

    /// Recursively removes a directory that etcdr created.
    pub(crate) fn remove_tree(&self, path: &Path) -> Result<()> {
        self.notify_watcher(Step::Remove(path))
            .and_then(|()| std::fs::remove_dir_all(path))
            .map_err(|source| Error::io("remove", path, source))
    }

    /// Removes an empty directory that etcdr created.
    pub(crate) fn remove_empty_dir(&self, path: &Path) -> Result<()> {
        self.notify_watcher(Step::Remove(path))
            .and_then(|()| std::fs::remove_dir(path))
            .map_err(|source| Error::io("remove", path, source))
    }

    /// Removes a file that etcdr created.
    pub(crate) fn remove_file(&self, path: &Path) -> Result<()> {
        self.notify_watcher(Step::Remove(path))
            .and_then(|()| std::fs::remove_file(path))
            .map_err(|source| Error::io("remove", path, source))
    }
}

// Changes that are durable when they return, for the crates that manage a host's files.

/// Creates a directory with `mode`, and its missing parents so that every user can traverse them.
/// The umask does not apply.
///
/// # Errors
/// Returns the system's error.
pub fn create_dirs(path: &Path, mode: u32) -> io::Result<()> {
    let mut created = Vec::new();
    Disk::default().create_dirs(path, mode, &mut created).map_err(into_system_error)?;
    created.iter().try_for_each(|dir| {
        let mode = if dir == path { mode } else { 0o755 };
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(mode))?;
        sync(containing_dir(dir))
    })
}

/// Renames a file, replacing any file at `to`, and syncs both directories.
///
/// # Errors
/// Returns the system's error.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    Disk::default().rename_over(from, to).map_err(into_system_error)?;
    sync(containing_dir(to))?;
    sync(containing_dir(from))
}

/// Removes a file and syncs its directory.
///
/// # Errors
/// Returns the system's error.
pub fn remove_file(path: &Path) -> io::Result<()> {
    Disk::default().remove_file(path).map_err(into_system_error)?;
    sync(containing_dir(path))
}

/// Syncs the contents of a file or the entries of a directory.
///
/// # Errors
/// Returns the system's error.
pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Gives the file at `from` the additional, unused name `to`, and syncs both the file and the name.
///
/// # Errors
/// Returns the system's error, for example if the paths are on different file systems.
pub fn link(from: &Path, to: &Path) -> io::Result<()> {
    sync(from)?;
    Disk::default().create_hard_link(from, to)?;
    sync(containing_dir(to))
}

fn into_system_error(error: Error) -> io::Error {
    match error {
        Error::Local { source, .. } => source,
        other => wrap_in_io_error(other),
    }
}

/// Returns `true` if the system denied a change, or the file system does not support it.
fn is_denied_or_unsupported(error: &io::Error) -> bool {
    // chown returns EINVAL for an ID that is not mapped in this user namespace.
    matches!(error.kind(), PermissionDenied | Unsupported | InvalidInput)
}

/// Renames `from` to `to`, and fails if `to` exists.
///
/// The check is atomic if the file system supports `RENAME_NOREPLACE`. Otherwise it runs before the
/// rename, which leaves a short race.
fn rename_no_replace(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        Err(Errno::INVAL | Errno::NOSYS) => {
            if to.symlink_metadata().is_ok() {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            std::fs::rename(from, to)
        }
        result => Ok(result?),
    }
}

/// A new file that is being written.
#[derive(Debug)]
pub(crate) struct NewFile {
    file: File,
    path: PathBuf,
    disk: Disk,
    /// The background sync thread, if one has been started.
    background_sync: Option<BackgroundSync>,
}

impl NewFile {
    /// Writes all of `bytes` at the current position.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.disk
            .notify_watcher(Step::Write(&self.path))
            .and_then(|()| {
                bytes.chunks(MAX_WRITE_CALL_BYTES).try_for_each(|chunk| self.file.write_all(chunk))
            })
            .map_err(|source| Error::io("write", &self.path, source))?;
        if let Some(syncer) = &mut self.background_sync {
            syncer.record_written_bytes(bytes.len() as u64);
        }
        Ok(())
    }

    /// Syncs the contents of the file. Its directory entry is durable only after
    /// [`Disk::sync_dir`].
    pub(crate) fn sync(&self) -> Result<()> {
        self.disk
            .notify_watcher(Step::Sync(&self.path))
            .and_then(|()| self.file.sync_all())
            .map_err(|source| Error::io("sync", &self.path, source))
    }

    /// Starts syncing written data on a background thread, so that the final sync is fast.
    pub(crate) fn start_background_sync(&mut self) -> Result<()> {
        self.start_background_sync_at(&self.path.clone())
    }

    /// Like [`NewFile::start_background_sync`], but opens the file through `path`.
    pub(crate) fn start_background_sync_at(&mut self, path: &Path) -> Result<()> {
        // Reopen the file instead of cloning the handle. Linux reports a write-back error once per
        // open file description, so a clone would consume the error that the final sync must see.
        let file = File::open(path).map_err(|source| Error::io("open", &self.path, source))?;

        let (request_sender, request_receiver) = sync_channel::<()>(1);
        let worker =
            std::thread::spawn(move || request_receiver.iter().try_for_each(|()| file.sync_data()));
        self.background_sync = Some(BackgroundSync {
            request_sender: Some(request_sender),
            worker: Some(worker),
            unsynced_bytes: 0,
        });
        Ok(())
    }

    /// Stops the background sync thread and returns its error, if any.
    ///
    /// [`NewFile::sync`] also reports that error, but a sync through a handle that is opened later
    /// does not.
    pub(crate) fn stop_background_sync(&mut self) -> Result<()> {
        let result = self.background_sync.take().map_or(Ok(()), |mut syncer| syncer.stop());
        result.map_err(|source| Error::io("sync", &self.path, source))
    }
}

/// Together with [`Seek`], supports the database writer, which writes the two meta pages last.
impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Self::write(self, bytes).map_err(wrap_in_io_error)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for NewFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

/// The maximum size of a single write call.
///
/// For a write of several megabytes, the kernel allocates page cache in equally large blocks. In a
/// virtual machine, the hypervisor has usually reclaimed such blocks, and faulting them in costs
/// five times as much as the copy. Small writes reuse recently freed memory.
pub(super) const MAX_WRITE_CALL_BYTES: usize = 128 << 10;

/// The number of bytes that the kernel copies per step. A copy can be canceled between steps.
const COPY_STEP_BYTES: u64 = 64 << 20;

/// The number of bytes written between two background syncs.
const BACKGROUND_SYNC_INTERVAL_BYTES: u64 = 64 << 20;

/// A background thread that syncs a file while it is being written.
#[derive(Debug)]
struct BackgroundSync {
    /// Requests a sync from the thread. Dropping the sender stops the thread.
    request_sender: Option<SyncSender<()>>,
    worker: Option<JoinHandle<io::Result<()>>>,
    /// The number of bytes written since the last sync request.
    unsynced_bytes: u64,
}

impl BackgroundSync {
    /// Counts written bytes and requests a sync every [`BACKGROUND_SYNC_INTERVAL_BYTES`], unless a
    /// request is already pending.
    fn record_written_bytes(&mut self, bytes: u64) {
        self.unsynced_bytes += bytes;
        if self.unsynced_bytes < BACKGROUND_SYNC_INTERVAL_BYTES {
            return;
        }

        self.unsynced_bytes = 0;
        if let Some(request_sender) = &self.request_sender {
            let _ = request_sender.try_send(());
        }
    }

    /// Waits for the thread to finish and returns its result.
    fn stop(&mut self) -> io::Result<()> {
        self.request_sender = None;
        let Some(worker) = self.worker.take() else { return Ok(()) };
        worker
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("a worker thread stopped unexpectedly")))
    }
}

impl Drop for BackgroundSync {
    fn drop(&mut self) {
        // Either the file's own sync has reported the error, or the file is being abandoned.
        let _ = self.stop();
    }
}

// Paths for incomplete files and for data that is moved aside.

/// Returns the directory that contains `path`, or `.` if `path` is a bare file name.
pub(crate) fn containing_dir(path: &Path) -> &Path {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    }
}

/// Returns `path` with `prefix` and `suffix` added to its last component.
pub(crate) fn sibling_path(path: &Path, prefix: &str, suffix: &str) -> PathBuf {
    let mut name = std::ffi::OsString::from(prefix);
    name.push(path.file_name().unwrap_or_default());
    name.push(suffix);
    path.with_file_name(name)
}

/// The marker in the name of a staging directory. An unlocked directory with this marker was left
/// by a killed restore.
pub(crate) const STAGING_NAME_MARKER: &str = ".etcdr-partial-";

/// The marker in the name of a file or directory that a restore moved aside.
pub(crate) const MOVED_ASIDE_NAME_MARKER: &str = ".etcdr-moved-";

/// The maximum number of names to try for data that is moved aside within the same second.
const MAX_MOVE_ASIDE_NAME_ATTEMPTS: u32 = 100;

/// Returns an unused path next to `path`, to which `path` can be moved aside.
///
/// If every candidate exists, returns the first one. The rename then fails, because it never
/// overwrites.
pub(crate) fn move_aside_path(path: &Path, stamp: &str) -> PathBuf {
    find_unused_move_aside_path(stamp, |suffix| sibling_path(path, "", suffix))
}

/// Returns an unused path inside `dir`, to which the entries of `dir` can be moved aside.
pub(crate) fn move_aside_path_in(dir: &Path, stamp: &str) -> PathBuf {
    find_unused_move_aside_path(stamp, |suffix| dir.join(suffix))
}

fn find_unused_move_aside_path(stamp: &str, path_with_suffix: impl Fn(&str) -> PathBuf) -> PathBuf {
    let first = path_with_suffix(&format!("{MOVED_ASIDE_NAME_MARKER}{stamp}"));
    let others = (2..=MAX_MOVE_ASIDE_NAME_ATTEMPTS)
        .map(|n| path_with_suffix(&format!("{MOVED_ASIDE_NAME_MARKER}{stamp}-{n}")));
    let mut candidates = std::iter::once(first.clone()).chain(others);
    candidates.find(|path| path.symlink_metadata().is_err()).unwrap_or(first)
}

// Unnamed files, which are linked into place when complete and vanish if the process is killed.

impl Disk {
    /// Creates an unnamed file with owner-only permissions in the parent directory of `path`.
    ///
    /// The file vanishes if this process is killed. Returns `None` if the file system does not
    /// support unnamed files, or if /proc is not available to refer to them, as in some rescue
    /// shells.
    pub(crate) fn create_unnamed_file(&self, path: &Path) -> Result<Option<NewFile>> {
        if !Path::new("/proc/self/fd").is_dir() {
            return Ok(None);
        }

        let to_error = |source| Error::io("create", path, source);
        self.notify_watcher(Step::Create(path)).map_err(to_error)?;

        match open_unnamed_file(containing_dir(path)) {
            Ok(file) => Ok(Some(NewFile {
                file,
                path: path.to_owned(),
                disk: self.clone(),
                background_sync: None,
            })),
            // Kernels without `O_TMPFILE` return EISDIR.
            Err(Errno::OPNOTSUPP | Errno::ISDIR | Errno::INVAL | Errno::NOSYS) => Ok(None),
            Err(error) => Err(to_error(error.into())),
        }
    }

    /// Links an unnamed file to `path`, which must not exist.
    pub(crate) fn link_unnamed_file(&self, file: &NewFile, path: &Path) -> Result<()> {
        self.create_hard_link(&file.proc_fd_path(), path)
            .map_err(|source| Error::io("create", path, source))
    }

    fn create_hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.notify_watcher(Step::Rename(from, to))?;
        Ok(linkat(CWD, from, CWD, to, AtFlags::SYMLINK_FOLLOW)?)
    }

    /// Hard-links `from` to `to`, which must not exist, and opens the result. Copies the file if it
    /// cannot be linked, for example because it is on another file system.
    pub(crate) fn link_or_copy(
        &self,
        from: &Path,
        to: &Path,
        progress: &dyn Progress,
    ) -> Result<NewFile> {
        match self.create_hard_link(from, to) {
            Ok(()) => {}
            Err(error) if error.kind() == CrossesDevices || is_denied_or_unsupported(&error) => {
                self.copy_file(from, to, progress)?;
            }
            Err(source) => return Err(Error::io("create", to, source)),
        }
        self.reopen_for_writing(to)
    }
}

/// Creates an unnamed file in `dir`, or else a named one whose name is removed at once.
pub(super) fn open_temporary_file(dir: &Path) -> io::Result<File> {
    static NEXT_SEQUENCE: AtomicU32 = AtomicU32::new(0);

    open_unnamed_file(dir).or_else(|_| {
        let sequence = NEXT_SEQUENCE.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!(".etcdr-temporary-{}-{sequence}", std::process::id()));
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        std::fs::remove_file(&path).map(|()| file)
    })
}

/// Creates an unnamed file with owner-only permissions in `dir`.
fn open_unnamed_file(dir: &Path) -> rustix::io::Result<File> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    rustix::fs::open(dir, flags, 0o600.into()).map(File::from)
}

impl NewFile {
    /// Returns the /proc path that refers to this file while it is open, even if it has no name.
    pub(crate) fn proc_fd_path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }

    /// Sets the file's permission bits.
    pub(crate) fn set_mode(&self, mode: u32) -> Result<()> {
        self.file
            .set_permissions(std::fs::Permissions::from_mode(mode))
            .map_err(|source| Error::io("set the permissions of", &self.path, source))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aside_names_with_the_same_timestamp_are_unique() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("m");
        let names: Vec<_> = (0..3)
            .map(|_| {
                let name = move_aside_path(&path, "now");
                std::fs::create_dir(&name).unwrap();
                name.file_name().unwrap().to_owned()
            })
            .collect();
        assert_eq!(names, ["m.etcdr-moved-now", "m.etcdr-moved-now-2", "m.etcdr-moved-now-3"]);
        assert_eq!(move_aside_path_in(dir.path(), "now"), dir.path().join(".etcdr-moved-now"));
    }

    /// Linux reports a write-back error only once, so the background thread must pass it on.
    #[test]
    fn background_sync_failure_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        let mut file = Disk::default().create_file(&path).unwrap();

        // A device cannot be synced.
        for (synced, fails) in [(path.as_path(), false), (Path::new("/dev/null"), true)] {
            file.start_background_sync_at(synced).unwrap();
            file.background_sync
                .as_mut()
                .unwrap()
                .record_written_bytes(BACKGROUND_SYNC_INTERVAL_BYTES);
            assert_eq!(file.stop_background_sync().is_err(), fails);
        }
    }

    #[test]
    fn host_changes_set_modes_and_keep_the_kind_of_error() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("a/b");
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        create_dirs(&inner, 0o700).unwrap();
        create_dirs(&inner, 0o777).unwrap();
        assert_eq!((mode(containing_dir(&inner)), mode(&inner)), (0o755, 0o700));

        let (from, to) = (dir.path().join("file"), inner.join("file"));
        std::fs::write(&from, "new").unwrap();
        std::fs::write(&to, "old").unwrap();
        rename(&from, &to).unwrap();
        assert_eq!(std::fs::read(&to).unwrap(), b"new");
        remove_file(&to).unwrap();
        assert_eq!(remove_file(&to).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn rename_never_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        let path_to = |name: &str| dir.path().join(name);
        let disk = Disk::default();
        disk.write_new_file(&path_to("a"), b"a").unwrap();
        disk.write_new_file(&path_to("b"), b"b").unwrap();

        assert!(disk.rename(&path_to("a"), &path_to("b")).is_err());
        assert_eq!(std::fs::read(path_to("b")).unwrap(), b"b");
        disk.create_dir(&path_to("empty")).unwrap();
        assert!(disk.rename(&path_to("a"), &path_to("empty")).is_err());
        assert!(disk.create_file(&path_to("b")).is_err());
    }

    #[test]
    fn replace_is_atomic_at_every_step() {
        for failing_step in 0.. {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("receipt");
            Disk::default().replace_file(&path, b"old").unwrap();

            let steps = std::sync::atomic::AtomicUsize::new(0);
            let disk = Disk::watched(move |_| {
                let step = steps.fetch_add(1, Ordering::SeqCst);
                if step >= failing_step { Err(io::Error::other("stopped")) } else { Ok(()) }
            });

            let result = disk.replace_file(&path, b"new");
            let contents = std::fs::read(&path).unwrap();
            assert!(contents == b"old" || contents == b"new");
            if result.is_ok() {
                assert_eq!(contents, b"new");
                return;
            }
        }
    }
}
