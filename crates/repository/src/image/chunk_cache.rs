//! The chunks of one snapshot's data that are in memory, and the limit on their number.
//!
//! Random reads cache their chunks, including those that they read ahead. Sequential reads take
//! chunks out of the cache, and the chunks that they hold count toward the same limit.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::OnceCell;

use super::scans::ScanDetector;
use crate::store::window::AbortGuard;

/// The number of chunks that can always be cached. Neighboring frames often share a chunk.
pub(super) const MIN_CACHED_CHUNKS: usize = 4;

/// The limit while chunks come from the download cache, which has no latency to hide.
const MAX_LOCAL_CHUNKS: usize = MIN_CACHED_CHUNKS + 2;

/// The bytes of a chunk, which are set once the chunk has been fetched.
pub(super) type ChunkCell = Arc<OnceCell<Bytes>>;

/// A chunk that has been fetched or is being fetched.
pub(super) struct CachedChunk {
    index: u64,
    pub(super) cell: ChunkCell,
    /// Cancels a prefetch that no reader waits for, so that an evicted chunk uses no memory.
    prefetch: AbortGuard,
}

impl CachedChunk {
    fn new(index: u64) -> Self {
        Self { index, cell: ChunkCell::default(), prefetch: AbortGuard::default() }
    }
}

/// The cached chunks of one object.
pub(super) struct ChunkCache {
    /// The chunks, ordered from least to most recently used.
    chunks: VecDeque<CachedChunk>,
    scans: ScanDetector,
    /// The number of chunks that sequential reads have requested but not consumed.
    streamed_count: usize,
    /// The limit for cached and streamed chunks together, apart from [`MIN_CACHED_CHUNKS`].
    max_chunks: usize,
    /// The number of chunks in a row that have come from the download cache.
    local_streak: usize,
}

impl ChunkCache {
    pub(super) fn new(max_chunks: usize) -> Self {
        Self {
            chunks: VecDeque::new(),
            scans: ScanDetector::default(),
            streamed_count: 0,
            max_chunks,
            local_streak: 0,
        }
    }

    /// Records the number of chunks in a row that have come from the download cache.
    pub(super) const fn set_local_streak(&mut self, chunks: usize) {
        self.local_streak = chunks;
    }

    /// Returns the cell of the chunk at `index`, and marks the chunk as most recently used.
    pub(super) fn cell(&mut self, index: u64) -> ChunkCell {
        let mut chunk = self.remove(index).unwrap_or_else(|| CachedChunk::new(index));
        chunk.prefetch.detach();
        let cell = Arc::clone(&chunk.cell);
        self.insert(chunk);
        cell
    }

    /// Adds the chunk at `index` unless it is cached. `start` starts the task that fills the cell.
    pub(super) fn prefetch(&mut self, index: u64, start: impl FnOnce(ChunkCell) -> AbortGuard) {
        if !self.contains(index) {
            let cell = ChunkCell::default();
            let prefetch = start(Arc::clone(&cell));
            self.insert(CachedChunk { index, cell, prefetch });
        }
    }

    /// Records a random read of the chunk at `index`, and returns the indexes of the chunks to read
    /// ahead. `window` is the number of chunks that the link can carry.
    pub(super) fn plan_read_ahead(&mut self, index: u64, window: usize) -> Range<u64> {
        let max_ahead = window.min(self.capacity() - MIN_CACHED_CHUNKS);
        self.scans.record_read(index, max_ahead as u64)
    }

    /// Returns `true` if a sequential read should request the chunk at `index` now.
    ///
    /// Sequential reads evict chunks only until they have two thirds of the memory, because they
    /// would have to download an evicted chunk again.
    pub(super) fn has_room_to_stream(&self, index: u64) -> bool {
        self.streamed_count < self.max_chunks * 2 / 3
            || self.streamed_count + self.chunks.len() < self.max_chunks
            || self.contains(index)
    }

    /// Hands the chunk at `index` to a sequential read, until [`ChunkCache::finish_streaming`].
    pub(super) fn start_streaming(&mut self, index: u64) -> CachedChunk {
        let chunk = self.remove(index).unwrap_or_else(|| CachedChunk::new(index));
        self.streamed_count += 1;
        self.evict_down_to(self.capacity());
        chunk
    }

    pub(super) const fn finish_streaming(&mut self) {
        self.streamed_count = self.streamed_count.saturating_sub(1);
    }

    /// Frees all cached chunks.
    pub(super) fn clear(&mut self) {
        self.chunks.clear();
        self.scans = ScanDetector::default();
    }

    fn capacity(&self) -> usize {
        // After a shorter streak, an evicted chunk might have to be downloaded again.
        let is_local = self.local_streak > self.max_chunks;
        let limit = if is_local { self.max_chunks.min(MAX_LOCAL_CHUNKS) } else { self.max_chunks };
        limit.saturating_sub(self.streamed_count).max(MIN_CACHED_CHUNKS)
    }

    fn contains(&self, index: u64) -> bool {
        self.chunks.iter().any(|chunk| chunk.index == index)
    }

    fn remove(&mut self, index: u64) -> Option<CachedChunk> {
        let position = self.chunks.iter().position(|chunk| chunk.index == index)?;
        self.chunks.remove(position)
    }

    fn insert(&mut self, chunk: CachedChunk) {
        self.evict_down_to(self.capacity() - 1);
        self.chunks.push_back(chunk);
    }

    /// Evicts the least recently used chunks, starting with those that no scan is about to read.
    fn evict_down_to(&mut self, count: usize) {
        while self.chunks.len() > count {
            let unexpected = self.chunks.iter().position(|chunk| !self.scans.expects(chunk.index));
            self.chunks.remove(unexpected.unwrap_or(0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_and_streamed_chunks_share_one_limit() {
        for (cached, expected_streamed) in [(0, 16), (5, 11), (8, 10), (40, 10)] {
            let mut cache = ChunkCache::new(16);
            (0..cached).for_each(|index| drop(cache.cell(100 + index)));
            let mut streamed = 0;
            while cache.has_room_to_stream(streamed) {
                cache.start_streaming(streamed);
                streamed += 1;
            }
            assert_eq!(streamed, expected_streamed, "{cached}");
            assert_eq!(cache.chunks.len() as u64, 16 - streamed, "{cached}");
        }
    }

    #[test]
    fn fewer_chunks_are_kept_once_all_come_from_the_download_cache() {
        for (streak, expected) in [(0, (12, 8)), (12, (12, 8)), (13, (6, 2))] {
            let mut cache = ChunkCache::new(12);
            cache.set_local_streak(streak);
            let mut ahead = 0;
            for index in 0..40 {
                ahead = cache.plan_read_ahead(index, 10).count();
                cache.cell(index);
            }
            assert_eq!((cache.chunks.len(), ahead), expected, "{streak}");
        }
    }

    #[test]
    fn fast_scan_does_not_evict_the_chunks_of_a_slow_one() {
        let mut cache = ChunkCache::new(16);
        let mut downloads = Vec::new();
        let reads = (0..12).flat_map(|step| (8 * step..8 * step + 8).chain([1000 + step]));
        for index in reads {
            let ahead = cache.plan_read_ahead(index, 12);
            downloads.extend((!cache.contains(index)).then_some(index));
            cache.cell(index);
            for index in ahead {
                cache.prefetch(index, |_| {
                    downloads.push(index);
                    AbortGuard::default()
                });
            }
            assert!(cache.chunks.len() <= 16);
        }

        downloads.sort_unstable();
        assert!(downloads.windows(2).all(|pair| pair[0] != pair[1]), "{downloads:?}");
    }
}
