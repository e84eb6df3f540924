//! Temporary files that hold keys and values, encrypted with a key that is never stored.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use etcdr_schemas::diagnose::wrap_in_io_error;
use rustix::fs::Advice;

pub use super::cipher::TemporaryKey;
use super::durable::{MAX_WRITE_CALL_BYTES, open_temporary_file};
use super::space::TemporarySpace;

/// A file without a name, which disappears however the process exits.
#[derive(Debug)]
pub struct TemporaryFile {
    file: File,
    key: Option<TemporaryKey>,
    space: TemporarySpace,
    /// The number of bytes that have been written.
    written: AtomicU64,
}

impl TemporaryFile {
    /// Creates a file in `dir`. Without a key, its contents are not encrypted.
    ///
    /// # Errors
    /// Returns the system's error, as do the other methods.
    pub fn create(dir: &Path, key: Option<TemporaryKey>) -> io::Result<Self> {
        let file = open_temporary_file(dir)?;
        Ok(Self { file, key, space: TemporarySpace::in_dir(dir)?, written: 0.into() })
    }

    /// Returns `true` if this file may take `bytes` more although it only makes a command faster.
    #[must_use]
    pub fn can_spare(&self, bytes: u64) -> bool {
        self.space.can_spare(bytes)
    }

    /// Writes `bytes` at `offset`, if the directory has room for them.
    ///
    /// # Errors
    /// See [`Self::create`].
    pub fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let len = bytes.len() as u64;
        self.space.require(self.written.fetch_add(len, Relaxed), len).map_err(wrap_in_io_error)?;
        write_encrypted(self.key, bytes, offset, |bytes, at| self.file.write_all_at(bytes, at))
    }

    /// Fills `buf` with the bytes that were written at `offset`.
    ///
    /// # Errors
    /// See [`Self::create`].
    pub fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)?;
        self.key.map_or(Ok(()), |key| key.apply(buf, offset))
    }

    /// Starts to load `len` bytes at `offset` into the page cache.
    pub(crate) fn read_ahead(&self, offset: u64, len: u64) {
        // This is only a hint. A read reports any error.
        let _ = rustix::fs::fadvise(&self.file, offset, NonZeroU64::new(len), Advice::WillNeed);
    }

    /// Frees the disk space of everything after the first `len` bytes.
    ///
    /// # Errors
    /// See [`Self::create`].
    pub fn truncate(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    /// Returns the number of bytes available on the file's file system.
    ///
    /// # Errors
    /// See [`Self::create`].
    pub fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::fstatvfs(&self.file)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    /// Returns `true` unless the file is on tmpfs or ramfs, where it would use memory.
    #[must_use]
    pub const fn is_on_disk(&self) -> bool {
        !self.space.is_in_memory()
    }
}

/// Passes `bytes` to `write` in parts, each with its offset, and encrypted if there is a key.
pub(super) fn write_encrypted(
    key: Option<TemporaryKey>,
    bytes: &[u8],
    mut offset: u64,
    mut write: impl FnMut(&[u8], u64) -> io::Result<()>,
) -> io::Result<()> {
    let mut encrypted = Vec::new();
    for mut part in bytes.chunks(MAX_WRITE_CALL_BYTES) {
        if let Some(key) = key {
            part.clone_into(&mut encrypted);
            key.apply(&mut encrypted, offset)?;
            part = &encrypted;
        }
        write(part, offset)?;
        offset += part.len() as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encrypted_bytes_are_read_back_from_any_offset() {
        let dir = tempfile::tempdir().unwrap();
        let key = TemporaryKey::new([7; 32]);
        let text = b"a secret that is longer than one block of the cipher, ".repeat(3);

        let stored = [key, key.successor()].map(|key| {
            let file = TemporaryFile::create(dir.path(), Some(key)).unwrap();
            file.write_at(&text, 100).unwrap();
            let mut part = [0; 70];
            file.read_at(&mut part, 161).unwrap();
            assert_eq!(part, text[61..131]);

            let mut stored = text.clone();
            file.file.read_exact_at(&mut stored, 100).unwrap();
            stored
        });

        assert!(!stored[0].windows(6).any(|window| window == b"secret"));
        assert_ne!(stored[0], stored[1]);
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }
}
