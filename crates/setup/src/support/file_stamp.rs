//! Notices that a database has changed while it was read.
//!
//! A running etcd reuses pages two commits after it has freed them. A reader without a transaction
//! then finds what looks like corruption in an intact file.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use etcdr_restore_engine::Error as EngineError;
use etcdr_schemas::{Diagnose, ExitCode};

/// The size of bbolt's two meta pages, one of which every commit rewrites.
const META_PAGES_BYTES: u64 = 2 * 4096;

/// The version of a file before it is read.
#[derive(Debug, Clone)]
pub struct FileStamp {
    path: PathBuf,
    /// `None` if the file cannot be examined, which its reader reports.
    version: Option<Version>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Version {
    inode: u64,
    size: u64,
    modified_at: (i64, i64),
    /// Some file systems record only the second of a change.
    meta_pages_crc: u32,
}

impl Version {
    fn read(path: &Path) -> Option<Self> {
        let metadata = path.metadata().ok().filter(std::fs::Metadata::is_file)?;
        let mut meta_pages = Vec::new();
        File::open(path).ok()?.take(META_PAGES_BYTES).read_to_end(&mut meta_pages).ok()?;
        Some(Self {
            inode: metadata.ino(),
            size: metadata.len(),
            modified_at: (metadata.mtime(), metadata.mtime_nsec()),
            meta_pages_crc: crc32c::crc32c(&meta_pages),
        })
    }
}

impl FileStamp {
    /// Notes the version of the file at `path`, before it is read.
    pub fn of(path: &Path) -> Self {
        Self { path: path.to_owned(), version: Version::read(path) }
    }

    /// Returns `true` if the file has been written or replaced since the stamp was taken.
    pub fn has_changed(&self) -> bool {
        // The path of an unnamed temporary file leads to another file once that has been closed.
        let versions = self.version.as_ref().zip(Version::read(&self.path));
        !self.path.starts_with("/proc/self") && versions.is_some_and(|(before, now)| *before != now)
    }

    /// Returns the `result` of reading the file, unless it reports corruption in a file that has
    /// changed. `shows_corruption` examines a successful result.
    pub fn check<T, E: Diagnose + From<EngineError>>(
        &self,
        result: Result<T, E>,
        shows_corruption: impl FnOnce(&T) -> bool,
    ) -> Result<T, E> {
        let is_corrupt = match &result {
            Ok(value) => shows_corruption(value),
            Err(error) => error.exit_code() == ExitCode::Damaged,
        };
        if is_corrupt && self.has_changed() {
            return Err(changed_file_error(&self.path).into());
        }
        result
    }
}

/// Returns the error for a file that seemed corrupt, but has changed while it was read.
pub fn changed_file_error(path: &Path) -> EngineError {
    let by =
        "it changed while it was read, so it was not checked. Use a snapshot of a running member";
    EngineError::Busy { path: path.to_owned(), by }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn corruption_counts_only_in_a_file_that_has_not_changed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (content, is_corrupt, is_kept) in
            [("a", true, true), ("b", false, true), ("b", true, false)]
        {
            let write = |text| {
                fs::write(file.path(), text).unwrap();
                file.as_file().set_modified(std::time::UNIX_EPOCH).unwrap();
            };
            write("a");
            let stamp = FileStamp::of(file.path());
            write(content);
            assert_eq!(stamp.check(Ok::<_, EngineError>(()), |()| is_corrupt).is_ok(), is_kept);
        }
    }
}
