//! The stored bytes of snapshot data. If the manifest has chunk checksums, each chunk is verified
//! before any of its bytes are returned.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use etcdr_schemas::buffers::BufferPool;
use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::runtime::Handle;

use super::chunk_cache::{CachedChunk, ChunkCache, ChunkCell, MIN_CACHED_CHUNKS};
use super::chunks::{ChunkChecksumList, ChunkLayout};
use crate::bridge;
use crate::download_cache::ObjectCache;
use crate::error::Result;
use crate::known_digests::Passes;
use crate::store::fetch::RangeReader;
use crate::store::window::{AbortGuard, RunningDownload, download_in_order, spawn_download};

/// The number of chunks that a sequential read fetches and hashes concurrently, unless the download
/// window allows more.
const MIN_CONCURRENT_FETCHES: usize = 3;

/// The compression ratio at or above which snapshot data counts as highly compressed.
const HIGH_COMPRESSION_RATIO: u64 = 8;

/// The maximum total size of an object's cached and requested chunks if the download window adapts.
/// The buffers of the connections take about another 20 MiB.
const MAX_BUFFERED_BYTES: u64 = 48 << 20;

/// Verified, cached access to the stored bytes of snapshot data. Clones are cheap and share the
/// cache.
#[derive(Clone)]
pub(crate) struct StoredSnapshotObject {
    range_reader: RangeReader,
    /// The source of verified chunks, or `None` if the chunk checksums are not available.
    chunk_fetcher: Option<ChunkFetcher>,
    chunk_cache: Arc<Mutex<ChunkCache>>,
    prefetch_enabled: Arc<AtomicBool>,
}

impl StoredSnapshotObject {
    /// Wraps `range_reader`. `key` identifies the snapshot data in errors.
    pub(crate) fn new(
        range_reader: RangeReader,
        key: &str,
        chunk_checksums: Option<ChunkChecksumList>,
    ) -> Self {
        let max_chunks = chunk_checksums
            .as_ref()
            .filter(|_| range_reader.window().is_adaptive())
            .and_then(|list| usize::try_from(MAX_BUFFERED_BYTES / list.layout().chunk_bytes()).ok())
            .unwrap_or(MIN_CACHED_CHUNKS);
        let chunk_fetcher = chunk_checksums.map(|checksums| ChunkFetcher {
            range_reader: range_reader.clone(),
            key: key.into(),
            checksums,
            download_cache: None,
            local_streak: Arc::default(),
            downloaded_ahead: Arc::default(),
            is_last_pass: Arc::default(),
        });
        Self {
            range_reader,
            chunk_fetcher,
            chunk_cache: Arc::new(Mutex::new(ChunkCache::new(max_chunks))),
            prefetch_enabled: Arc::new(true.into()),
        }
    }

    /// Looks up each chunk in `download_cache` before downloading it.
    pub(crate) fn with_download_cache(mut self, download_cache: Option<ObjectCache>) -> Self {
        if let Some(fetcher) = &mut self.chunk_fetcher {
            fetcher.download_cache = download_cache;
        }
        self
    }

    /// Keeps nothing for another pass from now on, unless other readers share the download cache.
    pub(crate) fn expect_single_pass(&self) {
        if let Some(fetcher) = &self.chunk_fetcher
            && fetcher.download_cache.as_ref().is_none_or(ObjectCache::is_private)
        {
            fetcher.is_last_pass.store(true, Ordering::Relaxed);
        }
    }

    /// Returns `true` if each byte is checked against the manifest before it is returned.
    pub(super) const fn verifies_chunks(&self) -> bool {
        self.chunk_fetcher.is_some()
    }

    pub(super) const fn buffers(&self) -> &BufferPool {
        self.range_reader.buffers()
    }

    pub(crate) fn set_prefetch(&self, enabled: bool) {
        self.prefetch_enabled.store(enabled, Ordering::Relaxed);
    }

    /// Returns the size of the stored object in bytes.
    pub(crate) const fn size(&self) -> u64 {
        self.range_reader.size()
    }

    /// Fetches a range that contains `offset`, and returns its start and its bytes. The range is
    /// the whole chunk, or `read_ahead` bytes from `offset` if there are no chunk checksums.
    pub(crate) async fn fetch_range_containing(
        &self,
        offset: u64,
        read_ahead: u64,
    ) -> Result<(u64, Bytes)> {
        let Some(fetcher) = &self.chunk_fetcher else {
            let end = offset.saturating_add(read_ahead).min(self.size());
            return Ok((offset, self.range_reader.read_range(offset..end).await?));
        };

        let range = fetcher.layout().fetch_range_at(offset);
        let start = range.start;
        let cell = self.start_random_read(fetcher, fetcher.layout().fetch_index_at(offset));
        Ok((start, fetcher.fill(&cell, range, Urgency::Awaited).await?))
    }

    /// Returns the cell of the chunk at `index`, and reads ahead if the read continues a scan.
    fn start_random_read(&self, fetcher: &ChunkFetcher, index: u64) -> ChunkCell {
        let mut cache = self.lock_cache();
        cache.set_local_streak(fetcher.local_streak_at(index));
        let ahead = if self.prefetch_enabled.load(Ordering::Relaxed) {
            cache.plan_read_ahead(index, fetcher.window_chunks())
        } else {
            index..index
        };
        let cell = cache.cell(index);
        fetcher.prefetch(&mut cache, ahead, Urgency::Ahead, &Handle::current());
        cell
    }

    /// Starts fetching the chunks that overlap `range`, which is about to be read, except for the
    /// first `skipped_chunks`. Does nothing unless the download window adapts.
    pub(super) fn prefetch_range(&self, range: Range<u64>, skipped_chunks: u64, handle: &Handle) {
        let is_enabled = self.range_reader.window().is_adaptive() && !range.is_empty();
        let Some(fetcher) = self.chunk_fetcher.as_ref().filter(|_| is_enabled) else { return };

        let first = fetcher.layout().fetch_index_at(range.start).saturating_add(skipped_chunks);
        let end = fetcher.layout().fetch_index_at(range.end - 1).saturating_add(1);
        let indexes = first..end.min(first.saturating_add(MIN_CONCURRENT_FETCHES as u64));
        fetcher.prefetch(&mut self.lock_cache(), indexes, Urgency::Awaited, handle);
    }

    /// Streams all stored bytes in order. Separate tasks fetch and verify chunks ahead of the
    /// consumer.
    pub(crate) fn stream(&self, handle: &Handle) -> BoxStream<'static, Result<Bytes>> {
        self.stream_with_concurrency(handle, MIN_CONCURRENT_FETCHES)
    }

    /// Like [`Self::stream`], for data that decompresses to `plain_size` bytes.
    ///
    /// Highly compressed data uses one fewer concurrent fetch. Its chunks take longer to
    /// decompress, which gives the backend more time to deliver the next one.
    pub(super) fn stream_for_decoding(
        &self,
        handle: &Handle,
        plain_size: u64,
    ) -> BoxStream<'static, Result<Bytes>> {
        let is_highly_compressed = plain_size / HIGH_COMPRESSION_RATIO >= self.size();
        self.stream_with_concurrency(
            handle,
            MIN_CONCURRENT_FETCHES - usize::from(is_highly_compressed),
        )
    }

    fn stream_with_concurrency(
        &self,
        handle: &Handle,
        min_concurrency: usize,
    ) -> BoxStream<'static, Result<Bytes>> {
        let Some(fetcher) = self.chunk_fetcher.clone() else {
            return self.range_reader.stream(handle).boxed();
        };
        let layout = fetcher.layout();
        let this = self.clone();
        let handle = handle.clone();
        let start =
            move |range: Range<u64>, started_count: usize| -> Option<RunningDownload> {
                let index = layout.fetch_index_at(range.start);
                let mut cache = this.lock_cache();
                let may_start = started_count < min_concurrency
                    || started_count < fetcher.window_chunks() && cache.has_room_to_stream(index);
                let chunk = may_start.then(|| cache.start_streaming(index))?;
                drop(cache);

                let guard = StreamedChunkGuard { cache: Arc::clone(&this.chunk_cache), chunk };
                let cell = Arc::clone(&guard.chunk.cell);
                let fetcher = fetcher.clone();
                let download = spawn_download(&handle, async move {
                    fetcher.fill(&cell, range, Urgency::Ahead).await
                });
                Some(Box::pin(async move {
                    let _guard = guard;
                    download.await
                }))
            };
        download_in_order(layout.fetch_ranges(), start).boxed()
    }

    fn lock_cache(&self) -> MutexGuard<'_, ChunkCache> {
        self.chunk_cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Downloads the chunks in order into the download cache, and keeps none in memory. Stops at an
    /// error, which the reader of that chunk reports, or as soon as the cache discards a chunk.
    /// Once `stop` is set, only the downloads that have begun are finished.
    pub(crate) async fn fill_download_cache(&self, stop: &AtomicBool) {
        let Some(fetcher) = &self.chunk_fetcher else { return };
        let Some(cache) = &fetcher.download_cache else { return };
        let store = |range: Range<u64>| async move {
            if cache.has(&range) {
                return true;
            }
            if stop.load(Ordering::Relaxed) {
                return false;
            }
            fetcher.fetch(range.clone(), Urgency::Ahead).await.is_ok() && cache.has(&range)
        };
        let stored = stream::iter(fetcher.layout().fetch_ranges()).map(store);
        // The caller's other downloads need a part of the window's memory.
        let stored = stored.buffered(MIN_CONCURRENT_FETCHES.max(fetcher.window_chunks() * 3 / 4));
        let count = stored.take_while(|is_stored| std::future::ready(*is_stored)).count().await;
        fetcher.downloaded_ahead.store(count as u64, Ordering::Relaxed);
    }

    /// Frees all cached chunks.
    pub(crate) fn clear_cache(&self) {
        self.lock_cache().clear();
        self.buffers().clear();
    }
}

/// Counts a chunk toward the cache's memory limit until a sequential read has consumed it.
struct StreamedChunkGuard {
    cache: Arc<Mutex<ChunkCache>>,
    chunk: CachedChunk,
}

impl Drop for StreamedChunkGuard {
    fn drop(&mut self) {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner).finish_streaming();
    }
}

/// The time at which a reader needs a chunk.
#[derive(Clone, Copy)]
enum Urgency {
    /// A reader cannot continue without the chunk.
    Awaited,
    /// The chunk is one of several that are read ahead.
    Ahead,
}

/// Fetches and verifies single chunks, from the download cache or the storage backend.
#[derive(Clone)]
struct ChunkFetcher {
    range_reader: RangeReader,
    key: Arc<str>,
    checksums: ChunkChecksumList,
    download_cache: Option<ObjectCache>,
    /// The number of chunks in a row that `download_cache` has had.
    local_streak: Arc<AtomicUsize>,
    /// The number of leading chunks that have been put into `download_cache` for a later read.
    downloaded_ahead: Arc<AtomicU64>,
    /// Whether the chunks will not be read again.
    is_last_pass: Arc<AtomicBool>,
}

impl ChunkFetcher {
    const fn layout(&self) -> ChunkLayout {
        self.checksums.layout()
    }

    /// Returns the streak for a read of the chunk at `index`. Chunks that were downloaded ahead
    /// have no latency to hide, so their streak exceeds every limit.
    fn local_streak_at(&self, index: u64) -> usize {
        if index < self.downloaded_ahead.load(Ordering::Relaxed) {
            return usize::MAX;
        }
        self.local_streak.load(Ordering::Relaxed)
    }

    /// Returns the number of chunks that fit in the download window.
    fn window_chunks(&self) -> usize {
        self.range_reader.window().request_count(self.layout().chunk_bytes())
    }

    /// Starts fetching the chunks at `indexes` into `cache`, unless they are already there.
    fn prefetch(
        &self,
        cache: &mut ChunkCache,
        indexes: Range<u64>,
        urgency: Urgency,
        handle: &Handle,
    ) {
        for index in indexes {
            let Some(range) = self.layout().fetch_range(index) else { return };
            cache.prefetch(index, |cell| {
                let fetcher = self.clone();
                // Errors are ignored here. A reader that needs the chunk fetches it again and gets
                // the error.
                let fetch = async move { drop(fetcher.fill(&cell, range, urgency).await) };
                AbortGuard::new(handle.spawn(fetch).abort_handle())
            });
        }
    }

    /// Returns the chunk in `cell`, and fetches it from `range` unless another task does.
    async fn fill(&self, cell: &ChunkCell, range: Range<u64>, urgency: Urgency) -> Result<Bytes> {
        cell.get_or_try_init(|| Box::pin(self.fetch(range, urgency))).await.cloned()
    }

    /// Fetches and verifies `range`, which is one chunk or the header and the first chunk.
    async fn fetch(&self, range: Range<u64>, urgency: Urgency) -> Result<Bytes> {
        if let Some(cache) = &self.download_cache
            && let Some(cached) = cache.get(&range, self.range_reader.buffers()).await?
            && cached.len() as u64 == range.end.saturating_sub(range.start)
            && let Ok(bytes) = self.verify(range.clone(), cached).await
        {
            self.local_streak.fetch_add(1, Ordering::Relaxed);
            return Ok(bytes);
        }

        self.local_streak.store(0, Ordering::Relaxed);
        let bytes = match urgency {
            Urgency::Awaited => self.range_reader.read_range_in_parts(range.clone()).await?,
            Urgency::Ahead => self.range_reader.read_range(range.clone()).await?,
        };
        let bytes = self.verify(range.clone(), bytes).await?;
        if let Some(cache) = &self.download_cache
            && self.passes() == Passes::Several
        {
            cache.put(&range, bytes.clone()).await?;
        }
        Ok(bytes)
    }

    fn passes(&self) -> Passes {
        if self.is_last_pass.load(Ordering::Relaxed) { Passes::One } else { Passes::Several }
    }

    /// Returns `bytes` if they match the checksums of `range`.
    async fn verify(&self, range: Range<u64>, bytes: Bytes) -> Result<Bytes> {
        let key = Arc::clone(&self.key);
        let (checksums, passes) = (self.checksums.clone(), self.passes());
        let task = bridge::spawn_blocking(&Handle::current(), move || {
            checksums.verify(&key, &range, &bytes, passes)?;
            Ok(bytes)
        });
        task.join().await
    }
}
