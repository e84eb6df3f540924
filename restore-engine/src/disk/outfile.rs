//! Files that a person asked for: there whole, or not there.

use std::io::{self, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use etcdr_schemas::diagnose::carry;

use crate::disk::durable::{Disk, NewFile, parent, sibling};
use crate::error::{Error, Result};

/// Writes a small new file with the given mode, synced. An existing one is never overwritten.
///
/// # Errors
/// [`Error::Local`], also when there is a file of that name.
pub fn write_new(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    let mut out = OutFile::create(path)?;
    out.file.write(bytes)?;
    out.file.set_mode(mode)?;
    out.commit()
}

/// Writes a small file in the place of an earlier one, readable by its owner only: whoever reads it
/// finds the old content or the new one. Folders that are missing are made, for their owner only.
///
/// # Errors
/// [`Error::Local`]; the earlier content is still there.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<()> {
    /// Keeps two threads apart, as the process id does with two processes.
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    let disk = Disk::default();
    disk.create_dirs(parent(path), 0o700, &mut Vec::new())?;
    let (process, number) = (std::process::id(), NUMBER.fetch_add(1, Ordering::Relaxed));
    let beside = sibling(path, ".", &format!(".{process}-{number}.etcdr-partial"));
    let replaced = disk.replace_by(&beside, path, bytes);
    if replaced.is_err() {
        // What was not renamed is of no use.
        let _ = disk.remove_file(&beside);
    }
    replaced
}

/// A large file on its way, readable by its owner only: it gets its name when it is whole. Until
/// then it has none, and a process that is killed leaves nothing; where the file system cannot do
/// that, it has a name of its own beside, and the next run for the same name removes what a killed
/// one left. Dropping it removes what was written.
#[derive(Debug)]
pub struct OutFile {
    disk: Disk,
    file: NewFile,
    /// Its name until it is whole, where it has one.
    beside: Option<PathBuf>,
    path: PathBuf,
    /// Whether it takes the place of an earlier file of its name.
    replaces: bool,
    committed: bool,
}

/// The end of the name of a file that is not whole.
const PARTIAL: &str = ".etcdr-partial";

impl OutFile {
    /// Begins a file that must not exist.
    ///
    /// # Errors
    /// [`Error::Local`].
    pub fn create(path: &Path) -> Result<Self> {
        if path.symlink_metadata().is_ok() {
            return Err(Error::io("create", path, io::ErrorKind::AlreadyExists.into()));
        }
        remove_left(path);
        if let Some(unseen) = Self::unseen(path)? {
            return Ok(unseen);
        }
        let (disk, beside) = (Disk::default(), beside(path));
        let file = disk.create(&beside)?;
        let (path, beside) = (path.to_owned(), Some(beside));
        Ok(Self { disk, file, beside, path, replaces: false, committed: false })
    }

    /// Begins a file that must not exist, if nothing is seen of it until it is whole: `None` where
    /// the file system needs a name for it.
    ///
    /// # Errors
    /// [`Error::Local`].
    pub fn unseen(path: &Path) -> Result<Option<Self>> {
        let disk = Disk::default();
        let (file, path) = (disk.create_unnamed(path)?, path.to_owned());
        let out = |file| Self { disk, file, beside: None, path, replaces: false, committed: false };
        Ok(file.map(out))
    }

    /// Where its bytes can be read as long as this exists, and before it has its name.
    #[must_use]
    pub fn now_at(&self) -> PathBuf {
        self.beside.clone().unwrap_or_else(|| self.file.descriptor())
    }

    /// The directory that it is in.
    #[must_use]
    pub fn dir(&self) -> &Path {
        parent(&self.path)
    }

    /// Begins a file that takes the place of one of its name, if there is one: that stays as it is
    /// until the new one is whole.
    ///
    /// # Errors
    /// [`Error::Local`], also when what has the name is no plain file.
    pub fn in_place_of(path: &Path) -> Result<Self> {
        if path.symlink_metadata().is_ok_and(|there| !there.is_file()) {
            return Err(Error::io("replace", path, io::ErrorKind::AlreadyExists.into()));
        }
        remove_left(path);
        // A file without a name can only get a free one.
        let (disk, beside) = (Disk::default(), beside(path));
        let file = disk.create(&beside)?;
        let (path, beside) = (path.to_owned(), Some(beside));
        Ok(Self { disk, file, beside, path, replaces: true, committed: false })
    }

    /// Has the disk take its bytes while more are written, so that a later sync finds little to do.
    ///
    /// # Errors
    /// [`Error::Local`].
    pub fn with_write_behind(mut self) -> Result<Self> {
        self.file.write_behind_at(&self.now_at())?;
        Ok(self)
    }

    /// Ends that. Call it before somebody else opens the file to sync it.
    ///
    /// # Errors
    /// [`Error::Local`] when the disk did not take some bytes.
    pub fn end_write_behind(&mut self) -> Result<()> {
        self.file.end_write_behind()
    }

    /// Gives it another mode than its owner's alone.
    ///
    /// # Errors
    /// [`Error::Local`].
    pub fn set_mode(&self, mode: u32) -> Result<()> {
        self.file.set_mode(mode)
    }

    /// Syncs and gives the file its name.
    ///
    /// # Errors
    /// [`Error::Local`]; a file that has appeared under the name meanwhile is overwritten only by
    /// one that was begun to do so.
    pub fn commit(mut self) -> Result<()> {
        self.file.sync()?;
        match &self.beside {
            Some(beside) if self.replaces => self.disk.rename_over(beside, &self.path)?,
            Some(beside) => self.disk.rename(beside, &self.path)?,
            None => self.disk.link(&self.file, &self.path)?,
        }
        self.committed = true;
        self.disk.sync_dir(parent(&self.path))
    }
}

/// The name of the file until it is whole. The process id keeps two exports to one name apart.
fn beside(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}.{}{PARTIAL}", std::process::id()))
}

/// Removes what processes that are gone have left of a file of this name: it may be the plain text
/// of a snapshot. What cannot be removed is in nobody's way.
fn remove_left(path: &Path) {
    let start = format!(".{}.", path.file_name().unwrap_or_default().to_string_lossy());
    let Ok(entries) = std::fs::read_dir(parent(path)) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let process = name
            .to_str()
            .and_then(|name| name.strip_prefix(&start)?.strip_suffix(PARTIAL)?.parse::<u32>().ok());
        let gone = |id: u32| !Path::new("/proc").join(id.to_string()).exists();
        if Path::new("/proc/self").exists() && process.is_some_and(gone) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

impl Write for OutFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes).map_err(carry)?;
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
        if let Some(beside) = self.beside.as_ref().filter(|_| !self.committed) {
            // It is ours, and nothing depends on its going.
            let _ = std::fs::remove_file(beside);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_file_is_there_whole_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        let names = || std::fs::read_dir(dir.path()).unwrap().count();
        let mut out = OutFile::create(&path).unwrap();
        out.write_all(b"half").unwrap();
        assert!(!path.exists());
        drop(out);
        assert_eq!(names(), 0);
        let mut out = OutFile::create(&path).unwrap();
        out.write_all(b"whole").unwrap();
        out.commit().unwrap();
        assert_eq!((std::fs::read(&path).unwrap().as_slice(), names()), (b"whole".as_slice(), 1));
        assert!(OutFile::create(&path).is_err());
        assert!(write_new(&path, b"other", 0o600).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"whole");
    }

    #[test]
    fn an_earlier_file_stays_until_the_new_one_is_whole() {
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

    /// What a process leaves that is killed has no name, or is removed by the next one.
    #[test]
    fn a_killed_process_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        let mut out = OutFile::create(&path).unwrap();
        out.write_all(b"half of a secret").unwrap();
        std::mem::forget(out);
        let left = || std::fs::read_dir(dir.path()).unwrap().flatten().map(|one| one.file_name());
        // A file system without such files names it after this process, which is not gone.
        let named = |name: std::ffi::OsString| name.to_string_lossy().ends_with(PARTIAL);
        assert!(left().all(named) && left().count() <= 1);
        for (name, stays) in [
            (".out.4294967295.etcdr-partial", false),
            (".out.x.etcdr-partial", true),
            (".other.4294967295.etcdr-partial", true),
            (".out.1.etcdr-partial", true),
        ] {
            std::fs::write(dir.path().join(name), b"x").unwrap();
            drop(OutFile::create(&path).unwrap());
            assert_eq!(dir.path().join(name).exists(), stays, "{name}");
        }
    }

    #[test]
    fn the_mode_is_what_was_asked_for() {
        let dir = tempfile::tempdir().unwrap();
        for mode in [0o600, 0o644] {
            let path = dir.path().join(mode.to_string());
            write_new(&path, b"x", mode).unwrap();
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, mode);
        }
    }
}
