//! A temporary file for what a check cannot keep in memory.
//!
//! It never has a name, so nothing is left of it however the process ends. It only saves time:
//! whoever cannot have one, or more room in it, reads the database again instead.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use etcdr_schemas::ReadAt;

use super::durable::open_unnamed;
use crate::Error;

/// Most bytes of one file: enough for 70 million rows.
const LIMIT: u64 = 2 << 30;
/// Bytes of the file system that are left to others.
const RESERVE: u64 = 256 << 20;

/// tmpfs and ramfs, as statfs(2) names them: a file there is memory, too.
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// An append-only file that is made when it is first needed.
#[derive(Debug)]
pub(crate) struct Scratch {
    dir: Option<PathBuf>,
    file: OnceLock<Option<File>>,
    size: AtomicU64,
    limit: u64,
}

impl Scratch {
    /// A file in `dir`; without a directory, one that takes nothing.
    pub(crate) fn new(dir: Option<&Path>) -> Self {
        Self { dir: dir.map(Path::to_owned), file: OnceLock::new(), size: 0.into(), limit: LIMIT }
    }

    /// Whether there is a file, or one can be made.
    pub(crate) fn is_available(&self) -> bool {
        self.file().is_some()
    }

    /// Appends bytes and returns their offset; `None` when there is no room for them.
    pub(crate) fn append(&self, bytes: &[u8]) -> Option<u64> {
        let (file, len) = (self.file()?, bytes.len() as u64);
        let stat = rustix::fs::fstatvfs(file).ok()?;
        stat.f_bavail.saturating_mul(stat.f_frsize).checked_sub(RESERVE + len)?;
        let grow = |size: u64| Some(size + len).filter(|size| *size <= self.limit);
        let offset = self.size.fetch_update(Relaxed, Relaxed, grow).ok()?;
        file.write_all_at(bytes, offset).ok().map(|()| offset)
    }

    /// Gives the room back.
    pub(crate) fn clear(&mut self) {
        (self.file, self.size) = Default::default();
    }

    /// The error for bytes that do not come back.
    pub(crate) fn unreadable(&self, source: io::Error) -> Error {
        let dir = self.dir.as_deref().unwrap_or(Path::new(""));
        Error::io("read a temporary file in", dir, source)
    }

    fn file(&self) -> Option<&File> {
        let create = || {
            let file = open_unnamed(self.dir.as_ref()?).ok()?;
            let kind = i128::from(rustix::fs::fstatfs(&file).ok()?.f_type);
            (!IN_MEMORY.map(i128::from).contains(&kind)).then_some(file)
        };
        self.file.get_or_init(create).as_ref()
    }
}

impl ReadAt for Scratch {
    fn size(&self) -> u64 {
        self.size.load(Relaxed)
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file().ok_or(io::ErrorKind::UnexpectedEof)?.read_exact_at(buf, offset)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    impl Scratch {
        pub(crate) fn with_room(dir: &Path, limit: u64) -> Self {
            Self { limit, ..Self::new(Some(dir)) }
        }
    }

    /// A directory on a disk: that for temporary files may be in memory.
    pub(crate) fn on_disk() -> tempfile::TempDir {
        tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap()
    }

    #[test]
    fn it_gives_back_what_was_appended_and_has_no_name() {
        let dir = on_disk();
        let mut scratch = Scratch::new(Some(dir.path()));
        assert_eq!([b"one", b"two"].map(|bytes| scratch.append(bytes)), [Some(0), Some(3)]);
        let mut read = [0; 4];
        scratch.read_exact_at(&mut read, 2).unwrap();
        assert_eq!(&read, b"etwo");
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
        scratch.clear();
        assert!(scratch.read_exact_at(&mut read, 0).is_err());
        assert_eq!(scratch.append(b"three"), Some(0));
    }

    #[test]
    fn there_is_none_without_a_directory_on_a_disk() {
        for dir in [None, Some("/no/such/directory"), Some("/proc"), Some("/dev/shm")] {
            let scratch = Scratch::new(dir.map(Path::new));
            assert!(!scratch.is_available() && scratch.append(b"x").is_none(), "{dir:?}");
        }
    }
}
