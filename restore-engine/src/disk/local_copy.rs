//! Keeps the pages of a stored snapshot in a temporary file while they are first read.
//!
//! A replay then decodes the snapshot only once, and reads its leaves in revision order instead of
//! sorting their records. That pays only while the file stays in the page cache. It is never
//! synced, so it usually never reaches the disk.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use etcdr_schemas::ReadAt;
use etcdr_schemas::io::Chunks;

use super::outfile::OutFile;
use super::temporary::TemporaryFile;
use crate::memory;

/// A source that is read from a temporary copy after it has been read in order.
#[derive(Debug)]
pub struct LocalCopy<R> {
    source: R,
    file: Option<TemporaryFile>,
    /// The number of leading bytes that the file has.
    copied: AtomicU64,
}

impl<R: ReadAt> LocalCopy<R> {
    /// Prepares a copy next to `output`. There is none unless it fits in memory, and leaves
    /// `reserved` bytes of the disk. The copy is plaintext, so there is none either if `output` is
    /// encrypted.
    pub fn beside(output: &OutFile, source: R, reserved: u64) -> Self {
        let mut file = None;
        if output.scratch_key().is_none() && memory::can_cache_while_rewriting(source.size()) {
            file = TemporaryFile::create(output.dir(), None).ok();
        }
        let file = file.filter(|file| file.can_spare(source.size().saturating_add(reserved)));
        Self::new(source, file)
    }

    pub(crate) const fn new(source: R, file: Option<TemporaryFile>) -> Self {
        Self { source, file, copied: AtomicU64::new(0) }
    }

    /// Returns `true` if the source will be copied.
    pub const fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Appends the bytes at `offset`. After a failed write, the rest is read from the source.
    fn copy(&self, bytes: &[u8], offset: u64) {
        if let Some(file) = &self.file
            && self.copied.load(Ordering::Acquire) == offset
            && file.write_at(bytes, offset).is_ok()
        {
            self.copied.store(offset + bytes.len() as u64, Ordering::Release);
        }
    }
}

impl<R: ReadAt> ReadAt for LocalCopy<R> {
    fn size(&self) -> u64 {
        self.source.size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let end = offset.saturating_add(buf.len() as u64);
        match &self.file {
            Some(file) if end <= self.copied.load(Ordering::Acquire) => file.read_at(buf, offset),
            _ => self.source.read_exact_at(buf, offset),
        }
    }

    fn read_in_order(&self) -> Chunks<'_> {
        let mut offset = 0;
        Box::new(self.source.read_in_order().inspect(move |chunk| {
            if let Ok(bytes) = chunk {
                self.copy(bytes, offset);
                offset += bytes.len() as u64;
            }
        }))
    }

    fn has_cheap_seeks(&self) -> bool {
        self.copied.load(Ordering::Acquire) == self.size()
    }

    fn end_pass(&self) {
        self.source.end_pass();
    }
}

impl<R> Drop for LocalCopy<R> {
    /// Freeing the cached pages takes a tenth of a second for each gigabyte.
    fn drop(&mut self) {
        if let Some(file) = self.file.take() {
            std::thread::spawn(move || drop(file));
        }
    }
}
