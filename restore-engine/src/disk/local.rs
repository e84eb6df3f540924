//! Random-access reads of local files, and queries about their owners, mounts, locks and use by
//! other processes.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::mem::MaybeUninit;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use etcdr_schemas::ReadAt;
use rustix::fd::OwnedFd;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::fs::{AtFlags, CWD, FlockOperation, StatxFlags};
use rustix::io::Errno;

use super::cipher::TemporaryKey;
use crate::{Error, Result, memory};

/// A local file with a fixed size that supports random-access reads.
#[derive(Debug)]
pub struct LocalFile {
    file: File,
    size: u64,
    /// The key of an encrypted temporary file.
    key: Option<TemporaryKey>,
    is_in_memory: bool,
}

impl LocalFile {
    /// Opens a file for reading. The size is recorded once, so later growth is ignored.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if the file cannot be opened.
    pub fn open(path: &Path) -> Result<Self> {
        let to_error = |source| Error::Local { action: "open", path: PathBuf::from(path), source };
        let file = File::open(path).map_err(to_error)?;
        let size = file.metadata().map_err(to_error)?.len();
        Ok(Self { file, size, key: None, is_in_memory: false })
    }

    /// Opens a file that this process has just written, and that may still be in the page cache.
    pub(crate) fn open_just_written(path: &Path) -> Result<Self> {
        let file = Self::open(path)?;
        Ok(Self { is_in_memory: memory::can_cache_while_rewriting(file.size), ..file })
    }

    pub(super) fn with_key(self, key: Option<TemporaryKey>) -> Self {
        Self { key, ..self }
    }
}

/// Returns the ID of the file system that contains `path`.
///
/// # Errors
/// Fails if `path` does not exist or is not accessible.
pub fn file_system_id(path: &Path) -> io::Result<u64> {
    Ok(rustix::fs::statvfs(path)?.f_fsid)
}

impl ReadAt for LocalFile {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)?;
        self.key.map_or(Ok(()), |key| key.apply(buf, offset))
    }

    fn has_cheap_seeks(&self) -> bool {
        self.is_in_memory
    }
}

// Owner, mode and extended attributes of a file or directory.

/// Linux's limit on the size of an extended attribute's value (XATTR_SIZE_MAX) and of the list of
/// names (XATTR_LIST_MAX).
const MAX_XATTR_BYTES: usize = 64 << 10;

/// The extended attribute that stores a file's SELinux label.
pub(crate) const SELINUX_XATTR: &str = "security.selinux";

/// The extended attribute that stores a file's POSIX access control list (ACL).
const ACL_XATTR: &str = "system.posix_acl_access";

/// Name prefixes of extended attributes that must not be copied, because they are tied to a file's
/// contents or to the underlying file system.
const UNCOPYABLE_XATTRS: [&str; 4] =
    ["security.capability", "security.evm", "security.ima", "trusted.overlay."];

/// The owner, mode and extended attributes of a file or directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileAttributes {
    pub(crate) owner: FileOwner,
    /// The permission bits.
    pub(crate) mode: u32,
    /// The name and value of each extended attribute.
    pub(crate) xattrs: Vec<(OsString, Vec<u8>)>,
}

/// A user ID and a group ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileOwner {
    /// The user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
}

impl FileOwner {
    /// Returns the effective user and group of this process, which own the files that it creates.
    pub(crate) fn current_process() -> Self {
        Self { uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() }
    }
}

/// Formats the owner as `user:group`, the syntax of `chown`.
impl fmt::Display for FileOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.uid, self.gid)
    }
}

impl FileAttributes {
    /// Reads the attributes of `path` without following a symbolic link.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let to_error = |source| Error::io("access", path, source);
        let metadata = path.symlink_metadata().map_err(to_error)?;

        let mut extended = Vec::new();
        for name in list_xattrs(path).map_err(to_error)? {
            let text = name.to_string_lossy();
            if UNCOPYABLE_XATTRS.iter().any(|prefix| text.starts_with(prefix)) {
                continue;
            }
            if let Some(value) = read_xattr(path, &name).map_err(to_error)? {
                extended.push((name, value));
            }
        }

        Ok(Self {
            owner: FileOwner { uid: metadata.uid(), gid: metadata.gid() },
            mode: metadata.permissions().mode() & 0o7777,
            xattrs: extended,
        })
    }

    /// Keeps the attributes that a new file inherits from the file that it replaces. Other extended
    /// attributes are dropped, because they may describe the old contents.
    pub(crate) fn for_replacement_file(mut self) -> Self {
        self.xattrs.retain(|(name, _)| name == SELINUX_XATTR || name == ACL_XATTR);
        self
    }

    /// Keeps the attributes that a new file or directory inherits from its parent, and sets `mode`.
    pub(crate) fn for_child(mut self, mode: u32) -> Self {
        self.xattrs.retain(|(name, _)| name == SELINUX_XATTR);
        Self { mode, ..self }
    }
}

/// Returns `true` if `path` has an SELinux label.
pub(crate) fn has_selinux_label(path: &Path) -> bool {
    read_xattr(path, OsStr::new(SELINUX_XATTR)).is_ok_and(|label| label.is_some())
}

/// Returns the names of the extended attributes of `path`, without following a symbolic link.
fn list_xattrs(path: &Path) -> io::Result<Vec<OsString>> {
    let mut list = vec![0_u8; MAX_XATTR_BYTES];
    let length = match rustix::fs::llistxattr(path, &mut list) {
        Ok(length) => length,
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => 0,
        Err(error) => return Err(error.into()),
    };

    let names = list.get(..length).unwrap_or_default().split(|byte| *byte == 0);
    Ok(names.filter(|name| !name.is_empty()).map(|name| OsStr::from_bytes(name).into()).collect())
}

/// Returns the value of an extended attribute, or `None` if it is absent or not readable.
fn read_xattr(path: &Path, name: &OsStr) -> io::Result<Option<Vec<u8>>> {
    let mut value = vec![0_u8; MAX_XATTR_BYTES];
    match rustix::fs::lgetxattr(path, name, &mut value) {
        Ok(length) => {
            value.truncate(length);
            Ok(Some(value))
        }
        // The attribute was removed after it was listed, or this process cannot read it.
        Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::ACCESS | Errno::PERM) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

// Identifying the mount that contains a file.
//
// Device numbers are not enough: two directories on one device can be on different mounts (a bind
// mount), and one mount can span two devices (files on overlayfs). The kernel's mount ID is
// unambiguous.

/// The identity of a mount on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MountIdentity {
    /// The mount ID, as in the first column of /proc/self/mountinfo.
    Id(u64),
    /// The device number. Used on kernels before 5.8, which do not report the mount ID.
    Device(u64),
}

/// Returns the mount that contains `path`, without following a symbolic link.
pub(crate) fn mount_of(path: &Path) -> io::Result<MountIdentity> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    match rustix::fs::statx(CWD, path, flags, StatxFlags::MNT_ID) {
        Ok(stat) if stat.stx_mask & StatxFlags::MNT_ID.bits() != 0 => {
            Ok(MountIdentity::Id(stat.stx_mnt_id))
        }
        Ok(_) | Err(Errno::NOSYS) => Ok(MountIdentity::Device(path.symlink_metadata()?.dev())),
        Err(error) => Err(error.into()),
    }
}

/// Returns `None` if an access to old data failed because the disk or the file system is damaged.
///
/// Such data must remain replaceable. etcd cannot start on it, and an etcd that is still running
/// shows by its other locks and its open files.
pub(crate) fn unless_damaged<T>(access: Result<T>) -> Result<Option<T>> {
    // ext4 and XFS report corrupt metadata as `EUCLEAN`, and a wrong checksum as `EBADMSG`.
    let is_damage = |error: &io::Error| {
        matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::UCLEAN | Errno::BADMSG))
    };
    match access {
        Err(Error::Local { source, .. }) if is_damage(&source) => Ok(None),
        access => access.map(Some),
    }
}

/// Returns the paths of the entries of `dir`, in order.
pub(crate) fn sorted_children(dir: &Path) -> Result<Vec<PathBuf>> {
    let read_error = |source| Error::io("read", dir, source);
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).map_err(read_error)? {
        paths.push(entry.map_err(read_error)?.path());
    }
    paths.sort();
    Ok(paths)
}

// Taking locks on files and directories, and detecting etcd's locks.

/// An advisory lock, held until it is dropped or the process ends.
#[derive(Debug)]
pub(crate) struct FileLock {
    _file: File,
}

impl FileLock {
    /// Locks a file or directory. Returns `None` if another process holds the lock.
    pub(crate) fn try_exclusive(path: &Path) -> Result<Option<Self>> {
        let file = File::open(path).map_err(|source| Error::io("lock", path, source))?;
        Self::try_from_file(file, path)
    }

    /// Locks an open file. Returns `None` if another process holds the lock.
    pub(crate) fn try_from_file(file: File, path: &Path) -> Result<Option<Self>> {
        let to_error = |source| Error::io("lock", path, source);
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(Self { _file: file })),
            Err(Errno::WOULDBLOCK) => Ok(None),
            // On a file system without locks no other process can hold one either.
            Err(Errno::OPNOTSUPP | Errno::NOLCK) => Ok(Some(Self { _file: file })),
            Err(error) => Err(to_error(error.into())),
        }
    }
}

/// Returns `true` if another process holds a write lock on the file, as etcd does on its WAL
/// segments.
pub(crate) fn is_locked_for_writing(path: &Path) -> Result<bool> {
    let to_error = |source| Error::io("lock", path, source);
    let file = File::open(path).map_err(to_error)?;

    // etcd locks its database with flock, but its WAL segments with fcntl. The lock taken here is
    // released when `file` is closed.
    match rustix::fs::fcntl_lock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOLCK) => Ok(false),
        Err(Errno::AGAIN | Errno::ACCESS) => Ok(true),
        Err(error) => Err(to_error(error.into())),
    }
}

// Detecting other processes that open etcd's files.
//
// Holding a lock blocks etcd, but does not reveal that etcd has already opened the file and is
// waiting for the lock.

/// The device and inode numbers that identify a file.
type FileId = (u64, u64);

/// Returns `true` if `path` is named like an etcd database, a WAL segment or a raft snapshot.
fn is_etcd_data_file(path: &Path) -> bool {
    let has_extension = |extension| path.extension() == Some(OsStr::new(extension));
    path.file_name() == Some(OsStr::new("db")) || has_extension("wal") || has_extension("snap")
}

/// Detects processes that open etcd's data files in a set of directories.
///
/// Two sources are combined. inotify reports new opens by any process on the same kernel, including
/// those of other containers and users. /proc covers only the processes that this process may
/// inspect, but also shows files that were opened earlier.
#[derive(Debug)]
pub(crate) struct FileOpenMonitor {
    /// The inotify instance. `None` if the system cannot provide another one.
    inotify: Option<OwnedFd>,
    /// The etcd data files that existed when monitoring started.
    monitored_files: BTreeSet<FileId>,
}

impl FileOpenMonitor {
    /// Starts monitoring `dirs`, skipping those that do not exist.
    ///
    /// # Errors
    /// Fails if a directory cannot be read.
    pub(crate) fn start(dirs: &[PathBuf]) -> Result<Self> {
        let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).ok();
        let mut monitored_files = BTreeSet::new();

        for dir in dirs.iter().filter(|dir| dir.is_dir()) {
            for path in unless_damaged(sorted_children(dir))?.unwrap_or_default() {
                if is_etcd_data_file(&path)
                    && let Ok(metadata) = path.metadata()
                {
                    monitored_files.insert((metadata.dev(), metadata.ino()));
                }
            }

            if let Some(events) = &events {
                // If inotify cannot watch the directory, its files are still found through /proc.
                let _ = inotify::add_watch(events, dir, WatchFlags::OPEN | WatchFlags::ONLYDIR);
            }
        }
        Ok(Self { inotify: events, monitored_files })
    }

    /// Returns `true` if an etcd data file was opened after monitoring started, or is open in
    /// another process.
    pub(crate) fn has_detected_open(&self) -> bool {
        self.has_open_event() || self.is_open_elsewhere()
    }

    /// Returns `true` if inotify reported an open of an etcd data file, or has dropped events.
    fn has_open_event(&self) -> bool {
        let Some(events) = &self.inotify else { return false };
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(events, &mut buffer);

        while let Ok(event) = events.next() {
            let name = event.file_name().map(|name| name.to_string_lossy().into_owned());
            let is_etcd_file = name.is_some_and(|name| is_etcd_data_file(Path::new(&name)));
            if is_etcd_file || event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                return true;
            }
        }
        false
    }

    /// Returns `true` if /proc shows that another process has one of the monitored files open.
    fn is_open_elsewhere(&self) -> bool {
        let own_pid = std::process::id().to_string();
        let list_dir = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
        let processes = list_dir(Path::new("/proc")).filter(|entry| {
            let name = entry.file_name();
            name != *own_pid && name.as_encoded_bytes().iter().all(u8::is_ascii_digit)
        });

        processes.flat_map(|process| list_dir(&process.path().join("fd"))).any(|fd| {
            // Check the name first, because calling stat on an arbitrary file can hang on a dead
            // disk.
            let has_etcd_name = fs::read_link(fd.path()).is_ok_and(|path| is_etcd_data_file(&path));
            let metadata = has_etcd_name.then(|| fs::metadata(fd.path()).ok()).flatten();
            metadata.is_some_and(|metadata| {
                self.monitored_files.contains(&(metadata.dev(), metadata.ino()))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Mutex, MutexGuard, PoisonError};

    use super::*;

    /// Keeps a test from starting a process while another test has files open. Until its `exec`,
    /// the child holds copies of those files, and with them their locks.
    fn run_alone() -> MutexGuard<'static, ()> {
        static RUNNING: Mutex<()> = Mutex::new(());
        RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[test]
    fn exclusive_lock_blocks_a_second_lock_until_dropped() {
        let _alone = run_alone();
        let dir = tempfile::tempdir().unwrap();
        let lock = FileLock::try_exclusive(dir.path()).unwrap().unwrap();
        assert!(FileLock::try_exclusive(dir.path()).unwrap().is_none());
        drop(lock);
        assert!(FileLock::try_exclusive(dir.path()).unwrap().is_some());
    }

    #[test]
    fn only_opens_of_etcd_files_are_detected() {
        let _alone = run_alone();
        let dir = tempfile::tempdir().unwrap();
        let path_to = |name: &str| dir.path().join(name);
        for name in ["db", "0.wal", "1.snap", "other"] {
            fs::write(path_to(name), "").unwrap();
        }

        for (name, is_detected) in
            [("db", true), ("0.wal", true), ("1.snap", true), ("other", false)]
        {
            let watch =
                FileOpenMonitor::start(&[dir.path().to_owned(), path_to("absent")]).unwrap();
            assert!(!watch.has_detected_open(), "{name}");
            drop(File::open(path_to(name)).unwrap());
            assert_eq!(watch.has_detected_open(), is_detected, "{name}");
        }
    }

    /// Another process opens the file before monitoring starts, and the file is then moved.
    #[test]
    #[expect(clippy::disallowed_methods, reason = "only another process has files of its own")]
    fn file_open_in_another_process_is_detected_after_a_rename() {
        let _alone = run_alone();
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        fs::create_dir(&old).unwrap();
        fs::write(old.join("db"), "").unwrap();
        let open_file = File::open(old.join("db")).unwrap();
        let mut sleep = std::process::Command::new("sleep");
        let mut child = sleep.arg("60").stdin(open_file).spawn().unwrap();

        let watch = FileOpenMonitor::start(std::slice::from_ref(&old)).unwrap();
        fs::rename(&old, &new).unwrap();
        assert!(watch.has_detected_open());

        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!watch.has_detected_open());
    }
}
