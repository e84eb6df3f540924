//! Keeps the pages of a stored snapshot in a temporary file while they are first read.
//!
//! A replay then decodes the snapshot only once, and reads its leaves in revision order instead of
//! sorting their records. The file consists of *runs*, within which the leaves are sorted by
//! revision. A scan thus reads each run from start to end, and needs only a small part of the file
//! in the page cache. The file is never synced, so a small one never reaches the disk.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use etcdr_schemas::ReadAt;
use etcdr_schemas::io::Chunks;

use crate::disk::outfile::OutFile;
use crate::disk::temporary::TemporaryFile;
use crate::format::mvcc::RowKey;
use crate::memory;
use crate::stream::leaves::first_revision_of_leaf;

/// The unit in which a run is sorted. A larger page stays in one piece.
const BLOCK_BYTES: usize = 4096;
/// The number of runs, unless they would exceed [`MAX_RUN_BYTES`].
const RUN_COUNT: u64 = 128;
/// The largest size of a run, which is sorted in memory.
const MAX_RUN_BYTES: usize = 16 << 20;
/// The size of each write to the file.
const WRITE_BYTES: usize = 256 << 10;
/// The size of the parts in which a run is read from the disk, one part ahead of a scan.
const WINDOW_BYTES: u64 = 128 << 10;
/// The size of a file divided by the page cache that a scan needs, which holds about eight windows
/// of each of the largest runs.
const CACHE_RATIO: u64 = 16;

/// The disk space that a replay needs without a copy, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct ReplaySpace {
    /// The space for its results, which a copy must leave free.
    pub reserved: u64,
    /// The space for the stored snapshot and the sorted records, which a copy saves.
    pub saved: u64,
}

/// A source that is read from a temporary copy after it has been read in order.
#[derive(Debug)]
pub struct LocalCopy<R> {
    source: R,
    file: Option<TemporaryFile>,
    run_bytes: usize,
    /// One entry for each run, which is set once the file has that run.
    runs: Vec<OnceLock<Run>>,
}

/// A part of the source, which has the same range in the file but another order.
#[derive(Debug)]
struct Run {
    /// The position in the sorted run of each block.
    positions: Vec<u16>,
    /// The number of the window that was read last.
    last_window: AtomicU64,
}

impl<R: ReadAt> LocalCopy<R> {
    /// Prepares a copy next to `output`, if that saves time and leaves the reserved space. The copy
    /// is plaintext, so there is none if `output` is encrypted.
    pub fn beside(output: &OutFile, source: R, space: ReplaySpace) -> Self {
        let size = source.size();
        let mut file = None;
        if output.scratch_key().is_none()
            && memory::can_cache_while_rewriting(required_cache_bytes(size, space))
        {
            file = TemporaryFile::create(output.dir(), None).ok();
        }

        let file = file.filter(|file| file.can_spare(size.saturating_add(space.reserved)));
        let run_bytes = usize::try_from(size / RUN_COUNT).unwrap_or(usize::MAX);
        Self::new(source, file, run_bytes)
    }

    pub(crate) fn new(source: R, file: Option<TemporaryFile>, run_bytes: usize) -> Self {
        let run_bytes = run_bytes.clamp(BLOCK_BYTES, MAX_RUN_BYTES).next_multiple_of(BLOCK_BYTES);
        let runs = (0..source.size()).step_by(run_bytes).map(|_| OnceLock::new()).collect();
        Self { source, file, run_bytes, runs }
    }

    /// Returns `true` if the source will be copied.
    pub const fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Returns the run that contains `offset`, if the file has it.
    fn run_at(&self, offset: u64) -> Option<&Run> {
        self.runs.get(usize::try_from(offset / self.run_bytes as u64).ok()?)?.get()
    }

    /// Returns the offset in the file of the source's byte at `offset`, and the number of bytes
    /// that follow it in both, up to `max_len`.
    fn locate(&self, run: &Run, offset: u64, max_len: usize) -> Option<(u64, usize)> {
        let in_run = usize::try_from(offset % self.run_bytes as u64).ok()?;
        let (first, following) = run.positions.get(in_run / BLOCK_BYTES..)?.split_first()?;
        let in_block = in_run % BLOCK_BYTES;

        let mut len = BLOCK_BYTES - in_block;
        for (position, adjacent) in following.iter().zip(usize::from(*first) + 1..) {
            if len >= max_len || usize::from(*position) != adjacent {
                break;
            }
            len += BLOCK_BYTES;
        }

        let run_start = offset - in_run as u64;
        let in_sorted_run = usize::from(*first) * BLOCK_BYTES + in_block;
        Some((run_start + in_sorted_run as u64, len.min(max_len)))
    }
}

/// Returns the page cache with which a copy of `size` bytes is faster than a sort.
const fn required_cache_bytes(size: u64, space: ReplaySpace) -> u64 {
    // A copy of mostly free pages would add to the writes, so it must not reach the disk.
    if size <= space.saved { size / CACHE_RATIO } else { size }
}

impl<R: ReadAt> ReadAt for LocalCopy<R> {
    fn size(&self) -> u64 {
        self.source.size()
    }

    fn read_exact_at(&self, mut buf: &mut [u8], mut offset: u64) -> io::Result<()> {
        if offset.saturating_add(buf.len() as u64) > self.size() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        while !buf.is_empty() {
            let Some((file, run)) = self.file.as_ref().zip(self.run_at(offset)) else {
                return self.source.read_exact_at(buf, offset);
            };
            let (start, len) =
                self.locate(run, offset, buf.len()).ok_or(io::ErrorKind::UnexpectedEof)?;

            // Linux's own read-ahead may be too large for hundreds of places in one file.
            let window = start / WINDOW_BYTES;
            if run.last_window.swap(window, Relaxed) != window {
                file.read_ahead(window * WINDOW_BYTES, 2 * WINDOW_BYTES);
            }

            let (part, rest) = buf.split_at_mut(len);
            file.read_at(part, start)?;
            buf = rest;
            offset += len as u64;
        }
        Ok(())
    }

    fn read_in_order(&self) -> Chunks<'_> {
        let mut writer = self.file.as_ref().map(|file| RunWriter {
            file,
            runs: &self.runs,
            run_bytes: self.run_bytes,
            offset: 0,
            size: self.size(),
            buffer: Vec::with_capacity(self.run_bytes),
            revision: None,
        });

        Box::new(self.source.read_in_order().inspect(move |chunk| {
            // After a failure, the rest is read from the source.
            writer.take_if(|writer| !chunk.as_ref().is_ok_and(|bytes| writer.push(bytes).is_ok()));
        }))
    }

    fn has_cheap_seeks(&self) -> bool {
        self.runs.last().is_some_and(|run| run.get().is_some())
    }

    fn end_pass(&self) {
        self.source.end_pass();
    }
}

/// Collects the bytes of a source, and writes them as sorted runs.
struct RunWriter<'a> {
    file: &'a TemporaryFile,
    /// The runs from the current one on.
    runs: &'a [OnceLock<Run>],
    run_bytes: usize,
    /// The start of the current run.
    offset: u64,
    size: u64,
    buffer: Vec<u8>,
    /// The first revision of the last leaf, which the blocks after that leaf share.
    revision: Option<RowKey>,
}

impl RunWriter<'_> {
    fn push(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(self.run_bytes - self.buffer.len()));
            self.buffer.extend_from_slice(part);
            bytes = rest;

            let end = self.offset + self.buffer.len() as u64;
            if self.buffer.len() == self.run_bytes || end == self.size {
                let run = self.runs.split_off_first().ok_or(io::ErrorKind::InvalidData)?;
                if run.get().is_none() {
                    let written = self.write_run()?;
                    run.get_or_init(|| written);
                }
                self.buffer.clear();
                self.offset = end;
            }
        }
        Ok(())
    }

    fn write_run(&mut self) -> io::Result<Run> {
        self.buffer.resize(self.buffer.len().next_multiple_of(BLOCK_BYTES), 0);
        let mut blocks = Vec::new();
        for (index, block) in self.buffer.chunks(BLOCK_BYTES).enumerate() {
            // The revision only decides the order, so a block that imitates a leaf does no harm.
            let page = self.buffer.get(index * BLOCK_BYTES..).unwrap_or_default();
            self.revision = first_revision_of_leaf(page).or(self.revision);
            blocks.push((self.revision, index, block));
        }
        blocks.sort_unstable_by_key(|(revision, index, _)| (*revision, *index));

        let mut positions = vec![0; blocks.len()];
        for (position, (_, index, _)) in (0..=u16::MAX).zip(&blocks) {
            *positions.get_mut(*index).ok_or(io::ErrorKind::InvalidData)? = position;
        }

        let mut offset = self.offset;
        let mut sorted = Vec::with_capacity(WRITE_BYTES);
        for group in blocks.chunks(WRITE_BYTES / BLOCK_BYTES) {
            sorted.clear();
            for (_, _, block) in group {
                sorted.extend_from_slice(block);
            }
            self.file.write_at(&sorted, offset)?;
            offset += sorted.len() as u64;
        }
        Ok(Run { positions, last_window: AtomicU64::new(u64::MAX) })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use etcdr_schemas::Revision;
    use proptest::prelude::*;

    use super::*;
    use crate::format::bolt::page::{ELEMENT, Header, LEAF};

    /// A source that is read in chunks of one size.
    struct Chunked(Vec<u8>, usize);

    impl ReadAt for Chunked {
        fn size(&self) -> u64 {
            self.0.size()
        }

        fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
            self.0.read_exact_at(buf, offset)
        }

        fn read_in_order(&self) -> Chunks<'_> {
            Box::new(self.0.chunks(self.1).map(|chunk| Ok(Bytes::copy_from_slice(chunk))))
        }
    }

    /// Returns leaves with these first revisions and numbers of overflow pages.
    fn leaves(shapes: &[(i64, u32)]) -> Vec<u8> {
        let mut file = Vec::new();
        for (revision, overflow) in shapes {
            let end = file.len() + (*overflow as usize + 1) * BLOCK_BYTES;
            file.extend(Header { id: 0, flags: LEAF, count: 1, overflow: *overflow }.encode());
            for field in [0, ELEMENT, RowKey::LEN, 0] {
                file.extend(u32::try_from(field).unwrap().to_le_bytes());
            }
            file.extend(RowKey::put(Revision(*revision), 0).encode());
            while file.len() < end {
                file.push(u8::try_from(file.len() % 251).unwrap());
            }
        }
        file
    }

    fn copy_of<R: ReadAt>(source: R, blocks_per_run: usize) -> LocalCopy<R> {
        let file = TemporaryFile::create(&std::env::temp_dir(), None).unwrap();
        LocalCopy::new(source, Some(file), blocks_per_run * BLOCK_BYTES)
    }

    proptest! {
        #[test]
        fn any_range_equals_the_source_after_any_passes(
            shapes in proptest::collection::vec((0i64..50, 0u32..4), 1..30),
            trailer in 0usize..40,
            (blocks_per_run, chunk_bytes) in (1usize..12, 1000usize..50_000),
            chunks_per_pass in proptest::collection::vec(0usize..40, 0..3),
            ranges in proptest::collection::vec((0u64..300_000, 0usize..40_000), 20),
        ) {
            let mut bytes = leaves(&shapes);
            bytes.resize(bytes.len() + trailer, 7);
            let copy = copy_of(Chunked(bytes.clone(), chunk_bytes), blocks_per_run);

            let mut copied = 0;
            for chunks in chunks_per_pass {
                copy.read_in_order().take(chunks).for_each(drop);
                copied = copied.max(chunks * chunk_bytes);
            }

            prop_assert_eq!(copy.has_cheap_seeks(), copied >= bytes.len());
            for (offset, len) in ranges.into_iter().chain([(0, bytes.len()), (1, bytes.len())]) {
                let read = |source: &dyn ReadAt| {
                    let mut part = vec![0; len];
                    source.read_exact_at(&mut part, offset).ok().map(|()| part)
                };
                prop_assert!(read(&copy) == read(&bytes), "{offset} {len}");
            }
        }
    }

    #[test]
    fn each_run_has_its_leaves_in_revision_order_and_in_one_piece() {
        // The leaf of revision 8 continues in the second run.
        let copy = copy_of(leaves(&[(9, 0), (3, 1), (5, 0), (8, 2), (2, 0), (10, 0), (7, 0)]), 6);

        copy.read_in_order().for_each(drop);

        let positions: Vec<_> = copy.runs.iter().map(|run| &run.get().unwrap().positions).collect();
        assert_eq!(positions, [&vec![5, 0, 1, 2, 3, 4], &vec![2, 0, 3, 1]]);
    }

    #[test]
    fn copy_may_reach_the_disk_only_if_it_saves_writes() {
        let required = |saved| required_cache_bytes(1600, ReplaySpace { reserved: 0, saved });
        assert_eq!([3000, 1600, 1599].map(required), [100, 100, 1600]);
    }
}
