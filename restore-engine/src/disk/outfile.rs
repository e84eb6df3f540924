//! Atomic output files, which appear at their path either complete or not at all.

use std::io::{self, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use etcdr_schemas::diagnose::wrap_in_io_error;

use super::space::TemporarySpace;
use crate::disk::durable::{Disk, NewFile, containing_dir, sibling_path};
use crate::disk::local::LocalFile;
use crate::disk::temporary::{TemporaryKey, write_encrypted};
use crate::error::{Error, Result};

/// Writes and syncs a small new file with the given mode. Never overwrites an existing file.
///
/// # Errors
/// Returns [`Error::Local`] if the file cannot be written or already exists.
pub fn write_new(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    let mut out = OutFile::create(path)?;
    out.file.write(bytes)?;
    out.file.set_mode(mode)?;
    out.commit()
}

/// Atomically creates or replaces a small file, so that readers see either the old or the new
/// contents.
///
/// The file and any missing parent directories are created with owner-only permissions.
///
/// # Errors
/// Returns [`Error::Local`] if the file cannot be written. The old contents are then preserved.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<()> {
    /// Makes temporary names unique between threads, as the process ID does between processes.
    static NEXT_SEQUENCE: AtomicU32 = AtomicU32::new(0);

    let disk = Disk::default();
    disk.create_dirs(containing_dir(path), 0o700, &mut Vec::new())?;

    let process_id = std::process::id();
    let sequence = NEXT_SEQUENCE.fetch_add(1, Ordering::Relaxed);
    let temp_path = sibling_path(path, ".", &format!(".{process_id}-{sequence}.etcdr-partial"));

    let result = disk.replace_file_via(&temp_path, path, bytes);
    if result.is_err() {
        // Clean up the temporary file, which was not renamed.
        let _ = disk.remove_file(&temp_path);
    }
    result
}

/// A large output file that appears at its final path only when it is committed.
///
/// The file is readable only by its owner, and dropping it without a commit deletes it. Until the
/// commit the file has no name, so a killed process leaves nothing behind. If the file system does
/// not support unnamed files, the file has a temporary name next to its final path. The next
/// `OutFile` for the same path then removes the leftovers of killed processes.
#[derive(Debug)]
pub struct OutFile {
    disk: Disk,
    file: NewFile,
    /// The temporary path of the file until the commit. `None` if the file is unnamed.
    temp_path: Option<PathBuf>,
    path: PathBuf,
    /// Whether the commit may replace an existing file at `path`.
    replaces_existing: bool,
    committed: bool,
    /// The key that encrypts a file that is never committed.
    key: Option<TemporaryKey>,
    /// The limit of a temporary file.
    space: Option<TemporarySpace>,
}

/// The file name suffix of an incomplete file.
const PARTIAL_FILE_SUFFIX: &str = ".etcdr-partial";

impl OutFile {
    /// Starts a new file at `path`, which must not exist.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if `path` exists or the file cannot be created.
    pub fn create(path: &Path) -> Result<Self> {
        if path.symlink_metadata().is_ok() {
            return Err(Error::io("create", path, io::ErrorKind::AlreadyExists.into()));
        }

        remove_stale_partial_files(path);
        if let Some(unnamed) = Self::create_unnamed(path)? {
            return Ok(unnamed);
        }

        let disk = Disk::default();
        let temp_path = partial_file_path(path);
        let file = disk.create_file(&temp_path)?;
        Ok(Self {
            disk,
            file,
            temp_path: Some(temp_path),
            path: path.to_owned(),
            replaces_existing: false,
            committed: false,
            key: None,
            space: None,
        })
    }

    /// Starts a new file that has no name until it is committed to `path`, which must not exist.
    ///
    /// Returns `None` if the file system does not support unnamed files.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if the file cannot be created.
    pub fn create_unnamed(path: &Path) -> Result<Option<Self>> {
        let disk = Disk::default();
        let Some(file) = disk.create_unnamed_file(path)? else { return Ok(None) };
        Ok(Some(Self {
            disk,
            file,
            temp_path: None,
            path: path.to_owned(),
            replaces_existing: false,
            committed: false,
            key: None,
            space: None,
        }))
    }

    /// Returns a path at which the uncommitted file can be opened while this `OutFile` exists.
    #[must_use]
    pub fn current_path(&self) -> PathBuf {
        self.temp_path.clone().unwrap_or_else(|| self.file.proc_fd_path())
    }

    /// Returns the directory that contains the file.
    #[must_use]
    pub fn dir(&self) -> &Path {
        containing_dir(&self.path)
    }

    /// Starts a file that replaces any existing file at `path`. The existing file is unchanged
    /// until the commit.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if `path` exists but is not a regular file, or if the new file
    /// cannot be created.
    pub fn in_place_of(path: &Path) -> Result<Self> {
        if path.symlink_metadata().is_ok_and(|existing| !existing.is_file()) {
            return Err(Error::io("replace", path, io::ErrorKind::AlreadyExists.into()));
        }

        remove_stale_partial_files(path);

        // An unnamed file can only be linked to an unused path, so use a temporary name.
        let disk = Disk::default();
        let temp_path = partial_file_path(path);
        let file = disk.create_file(&temp_path)?;
        Ok(Self {
            disk,
            file,
            temp_path: Some(temp_path),
            path: path.to_owned(),
            replaces_existing: true,
            committed: false,
            key: None,
            space: None,
        })
    }

    /// Starts syncing written data on a background thread, so that the final sync is fast.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if the file cannot be opened for syncing.
    pub fn with_write_behind(mut self) -> Result<Self> {
        self.file.start_background_sync_at(&self.current_path())?;
        Ok(self)
    }

    /// Marks this file as temporary, so that it never takes the space that a running etcd needs.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if the directory cannot be examined.
    pub fn temporary(mut self) -> Result<Self> {
        let space = TemporarySpace::in_dir(self.dir());
        self.space = Some(space.map_err(|source| Error::io("access", self.dir(), source))?);
        Ok(self)
    }

    /// Checks that this empty file may grow to `bytes`, if it is temporary.
    ///
    /// # Errors
    /// Returns [`Error::NoTemporarySpace`] if it may not.
    pub fn require_room(&self, bytes: u64) -> Result<()> {
        self.space.as_ref().map_or(Ok(()), |space| space.require(0, bytes))
    }

    /// Encrypts everything that is written to this empty file. The file can then only be read
    /// through [`Self::reader`], and cannot be committed.
    #[must_use]
    pub const fn encrypted(mut self, key: TemporaryKey) -> Self {
        self.key = Some(key);
        self
    }

    /// Returns the key for a temporary file that holds the same data, if this file is encrypted.
    pub(crate) fn scratch_key(&self) -> Option<TemporaryKey> {
        self.key.map(TemporaryKey::successor)
    }

    /// Opens the bytes that have been written. They stay readable after this file is dropped.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if the file cannot be opened.
    pub fn reader(&self) -> Result<LocalFile> {
        Ok(LocalFile::open(&self.current_path())?.with_key(self.key))
    }

    /// Stops the background syncing. Call this before other code opens the file to sync it.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if a background sync failed.
    pub fn end_write_behind(&mut self) -> Result<()> {
        self.file.stop_background_sync()
    }

    /// Sets the file's permission bits. By default, only the owner has access.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if the permissions cannot be changed.
    pub fn set_mode(&self, mode: u32) -> Result<()> {
        self.file.set_mode(mode)
    }

    /// Syncs the file and moves it to its final path.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if syncing or renaming fails. Also fails if another file has
    /// appeared at the path, unless this file was started with [`Self::in_place_of`].
    pub fn commit(mut self) -> Result<()> {
        if self.key.is_some() {
            return Err(Error::io("create", &self.path, io::ErrorKind::Unsupported.into()));
        }
        self.file.sync()?;

        match &self.temp_path {
            Some(temp_path) if self.replaces_existing => {
                self.disk.rename_over(temp_path, &self.path)?;
            }
            Some(temp_path) => self.disk.rename(temp_path, &self.path)?,
            None => self.disk.link_unnamed_file(&self.file, &self.path)?,
        }
        self.committed = true;

        self.disk.sync_dir(containing_dir(&self.path))
    }
}

/// Returns the temporary path for an incomplete file. The path includes the process ID, so that
/// concurrent exports to the same path do not collide.
fn partial_file_path(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}.{}{PARTIAL_FILE_SUFFIX}", std::process::id()))
}

/// Removes the incomplete files for `path` that were left by processes that have exited.
///
/// Such a file may contain an unencrypted snapshot. Failures are ignored, because a leftover does
/// not block the new file.
fn remove_stale_partial_files(path: &Path) {
    let prefix = format!(".{}.", path.file_name().unwrap_or_default().to_string_lossy());
    let Ok(entries) = std::fs::read_dir(containing_dir(path)) else { return };

    for entry in entries.flatten() {
        let name = entry.file_name();
        let process_id = name.to_str().and_then(|name| {
            name.strip_prefix(&prefix)?.strip_suffix(PARTIAL_FILE_SUFFIX)?.parse::<u32>().ok()
        });
        let has_exited = |id: u32| !Path::new("/proc").join(id.to_string()).exists();
        if Path::new("/proc/self").exists() && process_id.is_some_and(has_exited) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

impl Write for OutFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let offset = self.file.stream_position()?;
        if let Some(space) = &self.space {
            space.require(offset, bytes.len() as u64).map_err(wrap_in_io_error)?;
        }
        write_encrypted(self.key, bytes, offset, |part, _| {
            self.file.write(part).map_err(wrap_in_io_error)
        })?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for OutFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

impl Drop for OutFile {
    fn drop(&mut self) {
        if let Some(temp_path) = self.temp_path.as_ref().filter(|_| !self.committed) {
            // This process created the file, and a failure to remove it is harmless.
            let _ = std::fs::remove_file(temp_path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn file_appears_only_after_commit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        let file_count = || std::fs::read_dir(dir.path()).unwrap().count();
        let mut out = OutFile::create(&path).unwrap();
        out.write_all(b"half").unwrap();
        assert!(!path.exists());
        drop(out);
        assert_eq!(file_count(), 0);

        let mut out = OutFile::create(&path).unwrap();
        out.write_all(b"whole").unwrap();
        out.commit().unwrap();
        assert_eq!(
            (std::fs::read(&path).unwrap().as_slice(), file_count()),
            (b"whole".as_slice(), 1)
        );

        assert!(OutFile::create(&path).is_err());
        assert!(write_new(&path, b"other", 0o600).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"whole");
    }

    #[test]
    fn existing_file_is_kept_until_the_replacement_is_committed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        let content = || std::fs::read(&path).unwrap();
        for (earlier, new) in [(None, "first"), (Some("first"), "second")] {
            let mut out = OutFile::in_place_of(&path).unwrap();
            out.write_all(b"half").unwrap();
            drop(out);
            assert_eq!(path.exists().then(content), earlier.map(|text| text.as_bytes().to_vec()));
            let mut out = OutFile::in_place_of(&path).unwrap();
            out.write_all(new.as_bytes()).unwrap();
            out.commit().unwrap();
            assert_eq!(content(), new.as_bytes());
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(OutFile::in_place_of(dir.path()).is_err(), "a directory is no earlier file");
    }

    /// The partial file of a killed process is either unnamed or removed by the next process.
    #[test]
    fn killed_process_leaves_no_partial_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        let mut out = OutFile::create(&path).unwrap();
        out.write_all(b"half of a secret").unwrap();
        std::mem::forget(out);

        let leftovers =
            || std::fs::read_dir(dir.path()).unwrap().flatten().map(|entry| entry.file_name());
        // Without unnamed files, the partial file has the ID of this process, which is still
        // running.
        let is_partial =
            |name: std::ffi::OsString| name.to_string_lossy().ends_with(PARTIAL_FILE_SUFFIX);
        assert!(leftovers().all(is_partial) && leftovers().count() <= 1);

        for (name, is_kept) in [
            (".out.4294967295.etcdr-partial", false),
            (".out.x.etcdr-partial", true),
            (".other.4294967295.etcdr-partial", true),
            (".out.1.etcdr-partial", true),
        ] {
            std::fs::write(dir.path().join(name), b"x").unwrap();
            drop(OutFile::create(&path).unwrap());
            assert_eq!(dir.path().join(name).exists(), is_kept, "{name}");
        }
    }

    #[test]
    fn write_new_sets_the_requested_mode() {
        let dir = tempfile::tempdir().unwrap();
        for mode in [0o600, 0o644] {
            let path = dir.path().join(mode.to_string());
            write_new(&path, b"x", mode).unwrap();
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, mode);
        }
    }
}
