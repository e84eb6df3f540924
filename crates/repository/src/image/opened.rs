//! The state and readers shared by all reads of snapshot data: header, seek table and stored bytes.

use std::io::{self, BufRead, Read, Seek, SeekFrom};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use age::stream::StreamReader;
use bytes::Bytes;
use etcdr_schemas::Sha256Digest;
use etcdr_schemas::manifest::{Compression, Encryption, Image};
use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::runtime::Handle;

use super::age_file::{
    AgeFileReader, AgeHeaderError, MAX_AGE_HEADER_BYTES, NONCE_BYTES, age_header_len,
    copy_leading_bytes, encrypted_range,
};
use super::chunk_cache::{CachedChunk, ChunkCache, ChunkCell, MIN_CACHED_CHUNKS};
use super::chunks::{ChunkChecksumList, ChunkLayout};
use crate::bridge;
use crate::download_cache::ObjectCache;
use crate::error::{Error, Result};
use crate::image::seek_table::{ExpectedFrameLayout, FOOTER_BYTES, MAX_FRAME_SIZE, SeekTable};
use crate::keys::{AgeFileKey, Identities, Recipients};
use crate::store::fetch::RangeReader;
use crate::store::window::{AbortGuard, RunningDownload, download_in_order, spawn_download};

/// The size of one request at the end of the object. It fits the seek table of an 8 GiB database.
const SEEK_TABLE_READ_BYTES: u64 = 128 << 10;

/// The state that all readers of one snapshot's data share. The age header has been decrypted, and
/// the seek table has been validated against the manifest.
pub(crate) struct OpenedSnapshotData {
    pub(crate) stored_object: StoredSnapshotObject,
    /// The manifest's description of the snapshot data.
    pub(crate) manifest_image: Image,
    pub(crate) identities: Identities,
    /// The age header, which is empty if the data is not encrypted.
    pub(crate) age_header: Bytes,
    /// The nonce after the age header, or empty. Each new reader starts by reading it, which would
    /// otherwise take another download of the first chunk.
    age_nonce: Bytes,
    pub(crate) seek_table: SeekTable,
    /// The uncompressed size of every frame except the last, in bytes.
    pub(crate) frame_size: u32,
    pub(crate) runtime: Handle,
    /// Whether the last 32 bytes are the SHA-256 of all preceding bytes. Set after a complete read.
    pub(crate) has_sha256_trailer: OnceLock<bool>,
    /// The SHA-256 of the snapshot file. Set after a complete read.
    pub(crate) read_sha256: OnceLock<Sha256Digest>,
}

impl OpenedSnapshotData {
    /// Reads the age header at the start of the object and the seek table at its end.
    pub(crate) async fn open(
        stored_object: StoredSnapshotObject,
        image: Image,
        identities: Identities,
    ) -> Result<Self> {
        let handle = Handle::current();

        // The seek table is downloaded together with the first chunk, which every reader needs.
        let size = stored_object.size();
        stored_object.prefetch_range(0..1, 0, &handle);
        stored_object.prefetch_range(size.saturating_sub(SEEK_TABLE_READ_BYTES)..size, 0, &handle);
        // Box the future, because the compiler limits how deeply futures can be nested.
        let age_header = Box::pin(read_age_header(&stored_object, &image)).await?;
        let age_nonce = Box::pin(read_age_nonce(&stored_object, &age_header)).await?;
        Self::with_header(stored_object, image, identities, age_header, age_nonce).await
    }

    /// Opens encrypted data for a few small reads, for which whole chunks would be too much.
    ///
    /// Only the age header is checked against `checksums`. It has the file key, with which age
    /// authenticates every other byte that is read.
    pub(crate) async fn open_for_small_reads(
        object: RangeReader,
        checksums: &ChunkChecksumList,
        image: Image,
        identities: Identities,
    ) -> Result<Self> {
        let header_range = 0..checksums.layout().age_header_size();
        let end = (header_range.end + NONCE_BYTES as u64).min(object.size());
        let mut age_header = object.read_range(0..end).await?;
        let age_nonce = age_header.split_off(age_header.len().saturating_sub(NONCE_BYTES));
        checksums.verify(&image.key, &header_range, &age_header)?;

        let stored_object = StoredSnapshotObject::new(object, &image.key, None);
        Self::with_header(stored_object, image, identities, age_header, age_nonce).await
    }

    /// Reads the seek table of data whose age header has been read.
    async fn with_header(
        stored_object: StoredSnapshotObject,
        image: Image,
        identities: Identities,
        age_header: Bytes,
        age_nonce: Bytes,
    ) -> Result<Self> {
        let handle = Handle::current();
        let frame_size = validated_frame_size(&image)?;
        let mut opened = Self {
            stored_object,
            manifest_image: image,
            identities,
            age_header,
            age_nonce,
            seek_table: SeekTable::default(),
            frame_size,
            runtime: handle.clone(),
            has_sha256_trailer: OnceLock::new(),
            read_sha256: OnceLock::new(),
        };
        let task = bridge::spawn_blocking(&handle, move || {
            opened.seek_table = opened.read_seek_table()?;
            Ok(opened)
        });
        task.join().await
    }

    /// Returns a seekable reader for the decrypted, compressed data. `read_ahead` is the number of
    /// stored bytes to fetch at a time.
    pub(crate) fn open_compressed_reader(
        &self,
        read_ahead: Arc<AtomicU64>,
    ) -> Result<CompressedDataReader<SeekableObjectReader>> {
        let header_size = self.age_header.len() as u64;
        let mut reader = SeekableObjectReader::new(
            self.stored_object.clone(),
            self.runtime.clone(),
            header_size,
            read_ahead,
        );
        reader.buffer = self.age_nonce.clone();
        reader.buffer_offset = header_size;
        CompressedDataReader::open(
            &self.manifest_image,
            &self.identities,
            self.age_header.clone(),
            reader,
        )
    }

    /// Starts fetching the later chunks of the frame at `compressed_range`, so that a frame that
    /// spans chunks takes one round trip.
    pub(crate) fn prefetch_frame(&self, compressed_range: Range<u64>) {
        let stored_range = if self.age_header.is_empty() {
            compressed_range
        } else {
            encrypted_range(self.age_header.len() as u64, &compressed_range)
        };
        // The reader fetches the first chunk itself, unless its buffer already has that chunk.
        self.stored_object.prefetch_range(stored_range, 1, &self.runtime);
    }

    /// Streams all stored bytes in order.
    ///
    /// Highly compressed data uses one fewer concurrent fetch. Its chunks take longer to
    /// decompress, which gives the backend more time to deliver the next one.
    pub(crate) fn stream_stored_bytes(&self) -> BoxStream<'static, Result<Bytes>> {
        let is_highly_compressed = self.manifest_image.plain_size / HIGH_COMPRESSION_RATIO
            >= self.manifest_image.stored_size;
        self.stored_object.stream_with_concurrency(
            &self.runtime,
            MIN_CONCURRENT_FETCHES - usize::from(is_highly_compressed),
        )
    }

    fn read_seek_table(&self) -> Result<SeekTable> {
        let image = &self.manifest_image;
        let to_error = |error| Error::from_io(&image.key, error);
        let mut packed =
            self.open_compressed_reader(Arc::new(AtomicU64::new(SEEK_TABLE_READ_BYTES)))?;

        // In an age file, this seek authenticates the last age chunk and therefore the length.
        let compressed_size = packed.seek(SeekFrom::End(0)).map_err(to_error)?;
        let expected = ExpectedFrameLayout {
            object_key: &image.key,
            plain_size: image.plain_size,
            frame_size: self.frame_size,
            compressed_size,
        };

        let mut read_last = |size: u64| -> Result<Vec<u8>> {
            let offset = compressed_size.checked_sub(size).ok_or_else(|| {
                Error::damaged(&image.key, "it is too short to contain a seek table")
            })?;
            packed.seek(SeekFrom::Start(offset)).map_err(to_error)?;
            // The size is bounded: the footer has 9 bytes, and the table's frame count is limited.
            let mut bytes = vec![0; usize::try_from(size).unwrap_or(0)];
            packed.read_exact(&mut bytes).map_err(to_error)?;
            Ok(bytes)
        };

        let size = SeekTable::size_from_footer(&read_last(FOOTER_BYTES)?, expected)?;
        SeekTable::parse(&read_last(size)?, expected)
    }
}

/// Returns the manifest's frame size after checking its range. Format 1 always uses compression.
fn validated_frame_size(image: &Image) -> Result<u32> {
    let Some(Compression::Zstd { frame_size, .. }) = image.codec.compression else {
        return Err(Error::damaged(
            &image.key,
            "its manifest does not specify a compression format",
        ));
    };
    if (1..=MAX_FRAME_SIZE).contains(&frame_size) {
        return Ok(frame_size);
    }
    let reason = format!(
        "its manifest specifies a frame size of {frame_size} bytes; the valid range is 1 to \
         {MAX_FRAME_SIZE}"
    );
    Err(Error::damaged(&image.key, reason))
}

// Readers for the layers of snapshot data, from the outside in: stored bytes, age, zstd frames.

/// A reader for the compressed frames and the seek table, which decrypts them if necessary.
pub(crate) enum CompressedDataReader<R> {
    Encrypted(Box<StreamReader<AgeFileReader<R>>>),
    Unencrypted(R),
}

impl<R: BufRead> CompressedDataReader<R> {
    /// Opens the encryption layer of `image`, if it has one. `stored` must be positioned after
    /// `header`, which has already been size-checked and is empty for unencrypted data.
    pub(crate) fn open(
        image: &Image,
        identities: &Identities,
        header: Bytes,
        stored: R,
    ) -> Result<Self> {
        let Some(Encryption::Age { recipients }) = &image.codec.encryption else {
            return Ok(Self::Unencrypted(stored));
        };
        let file = AgeFileReader::new(header, stored);
        Ok(Self::Encrypted(Box::new(identities.decrypt(file, &image.key, recipients)?)))
    }
}

impl<R: Read> Read for CompressedDataReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Encrypted(reader) => reader.read(buf),
            Self::Unencrypted(reader) => reader.read(buf),
        }
    }
}

impl<R: Read + Seek> Seek for CompressedDataReader<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        match self {
            Self::Encrypted(reader) => reader.seek(to),
            Self::Unencrypted(reader) => reader.seek(to),
        }
    }
}

/// A blocking, seekable reader for a stored object, with one read-ahead buffer.
pub(crate) struct SeekableObjectReader {
    stored_object: StoredSnapshotObject,
    runtime: Handle,
    position: u64,
    buffer: Bytes,
    buffer_offset: u64,
    read_ahead_bytes: Arc<AtomicU64>,
}

impl SeekableObjectReader {
    /// Creates a reader that starts at `position`.
    ///
    /// `read_ahead_bytes` is the number of bytes to fetch when a read misses the buffer. It is
    /// shared, so that it can be changed while the reader is wrapped in other readers.
    pub(crate) fn new(
        stored_object: StoredSnapshotObject,
        runtime: Handle,
        position: u64,
        read_ahead_bytes: Arc<AtomicU64>,
    ) -> Self {
        Self {
            stored_object,
            runtime,
            position,
            buffer: Bytes::new(),
            buffer_offset: 0,
            read_ahead_bytes,
        }
    }

    /// Returns the bytes of the buffer from the current position onward.
    fn buffered(&self) -> &[u8] {
        let skip = self.position.checked_sub(self.buffer_offset);
        let skip = skip.and_then(|skip| usize::try_from(skip).ok()).unwrap_or(usize::MAX);
        self.buffer.get(skip..).unwrap_or_default()
    }

    fn refill_buffer(&mut self) -> Result<()> {
        let stored = self.stored_object.clone();
        let position = self.position;
        let read_ahead = self.read_ahead_bytes.load(Ordering::Relaxed).max(1);
        // Free the old buffer first, so that two buffers are never in memory at once.
        self.buffer = Bytes::new();
        let fetch = async move { stored.fetch_range_containing(position, read_ahead).await };
        (self.buffer_offset, self.buffer) = bridge::block_on(&self.runtime, fetch)?;
        Ok(())
    }
}

impl BufRead for SeekableObjectReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.buffered().is_empty() && self.position < self.stored_object.size() {
            self.refill_buffer().map_err(Error::into_io)?;
        }
        Ok(self.buffered())
    }

    fn consume(&mut self, amount: usize) {
        self.position = self.position.saturating_add(amount as u64);
    }
}

impl Read for SeekableObjectReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = copy_leading_bytes(self.fill_buf()?, buf);
        self.consume(count);
        Ok(count)
    }
}

impl Seek for SeekableObjectReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let target = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(delta) => self.stored_object.size().checked_add_signed(delta),
            SeekFrom::Current(delta) => self.position.checked_add_signed(delta),
        };
        self.position = target.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

// Decompression of single frames, bounded by the sizes in a validated seek table.

/// Decompresses single frames and checks their sizes against the seek table.
pub(crate) struct FrameDecompressor(zstd::bulk::Decompressor<'static>);

impl FrameDecompressor {
    pub(crate) fn new() -> Result<Self> {
        zstd::bulk::Decompressor::new().map(Self).map_err(Error::Compress)
    }

    /// Decompresses `packed` into `out`, replacing its contents. Fails unless the result has
    /// exactly `plain_size` bytes.
    ///
    /// zstd never writes beyond the capacity of `out`, which comes from a validated seek table.
    pub(crate) fn decompress(
        &mut self,
        key: &str,
        packed: &[u8],
        plain_size: u32,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        out.clear();
        out.reserve_exact(plain_size as usize);
        let result = self.0.decompress_to_buffer(packed, out);
        result
            .map_err(|error| Error::damaged(key, format!("cannot decompress a frame: {error}")))?;
        if out.len() == plain_size as usize {
            return Ok(());
        }
        let reason = format!(
            "a frame decompressed to {} bytes instead of the expected {plain_size}",
            out.len()
        );
        Err(Error::damaged(key, reason))
    }
}

// The stored bytes of snapshot data. If the manifest has chunk checksums, each chunk is verified
// before any of its bytes are returned.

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
    fn prefetch_range(&self, range: Range<u64>, skipped_chunks: u64, handle: &Handle) {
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
            && let Some(cached) = cache.get(&range).await?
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
        if let Some(cache) = &self.download_cache {
            cache.put(&range, bytes.clone()).await?;
        }
        Ok(bytes)
    }

    /// Returns `bytes` if they match the checksums of `range`.
    async fn verify(&self, range: Range<u64>, bytes: Bytes) -> Result<Bytes> {
        let key = Arc::clone(&self.key);
        let checksums = self.checksums.clone();
        let task = bridge::spawn_blocking(&Handle::current(), move || {
            checksums.verify(&key, &range, &bytes)?;
            Ok(bytes)
        });
        task.join().await
    }
}

// The age header of stored snapshot data, which determines the recipients that can decrypt it. The
// header can be replaced without changing the bytes that follow it.

/// A stand-in for the nonce that follows an age header, for decrypting the header on its own.
const PLACEHOLDER_NONCE: [u8; NONCE_BYTES] = [0; NONCE_BYTES];

/// Reads the age header with a size limit, without the age library. Returns an empty header for
/// unencrypted data.
pub(crate) async fn read_age_header(stored: &StoredSnapshotObject, image: &Image) -> Result<Bytes> {
    if image.codec.encryption.is_none() {
        return Ok(Bytes::new());
    }

    let (_, bytes) = stored.fetch_range_containing(0, MAX_AGE_HEADER_BYTES as u64).await?;
    let prefix = bytes.get(..MAX_AGE_HEADER_BYTES).unwrap_or(&bytes);
    let bad_header = || Error::damaged(&image.key, AgeHeaderError.to_string());
    let end = age_header_len(prefix).ok_or_else(bad_header)?;
    // Copy the header, because a slice would keep the whole first chunk in memory.
    Ok(Bytes::copy_from_slice(prefix.get(..end).unwrap_or_default()))
}

/// Returns the nonce that follows `header` if it is in a chunk that has just been read, and no
/// bytes otherwise.
async fn read_age_nonce(stored: &StoredSnapshotObject, header: &Bytes) -> Result<Bytes> {
    if header.is_empty() || stored.chunk_fetcher.is_none() {
        return Ok(Bytes::new());
    }
    let (_, chunk) = stored.fetch_range_containing(0, 0).await?;
    let nonce = chunk.get(header.len()..).and_then(|payload| payload.get(..NONCE_BYTES));
    Ok(Bytes::copy_from_slice(nonce.unwrap_or_default()))
}

/// Decrypts the file key in an age `header` with `identities`. `name` is the object key, for
/// errors.
pub(crate) async fn decrypt_file_key(
    header: &Bytes,
    name: &str,
    encryption: &Encryption,
    identities: &Identities,
) -> Result<AgeFileKey> {
    let Encryption::Age { recipients } = encryption;
    let header = header.clone();
    let identities = identities.clone();
    let name = name.to_owned();
    let recipients = recipients.clone();

    let task = bridge::spawn_blocking(&Handle::current(), move || {
        identities.decrypt_file_key(
            AgeFileReader::new(header, PLACEHOLDER_NONCE.as_slice()),
            &name,
            &recipients,
        )
    });
    task.join().await
}

/// Creates an age header that encrypts the file key `key` to `recipients`. May block, because it
/// runs age plugins.
pub(crate) fn build_age_header(recipients: &Recipients, key: &AgeFileKey) -> Result<Bytes> {
    let to_error = |error| Error::from_io("the age header", error);
    let bad_header = || Error::Encrypt { reason: AgeHeaderError.to_string() };

    let writer =
        recipients.encryptor_with_file_key(key)?.wrap_output(Vec::new()).map_err(to_error)?;
    let mut header = writer.finish().map_err(to_error)?;
    let end = age_header_len(&header)
        .filter(|end| *end <= MAX_AGE_HEADER_BYTES)
        .ok_or_else(bad_header)?;
    header.truncate(end);

    // Replace the MAC with one that is computed from `key`.
    header.truncate(mac_input(&header).ok_or_else(bad_header)?.len());
    let mac_suffix = format!(" {}\n", key.header_mac(&header));
    header.extend_from_slice(mac_suffix.as_bytes());
    Ok(header.into())
}

/// Returns `true` if the MAC of `header` was computed with the file key `key`.
pub(crate) fn has_valid_mac(header: &[u8], key: &AgeFileKey) -> bool {
    mac_input(header).is_some_and(|covered| {
        header.get(covered.len()..) == Some(format!(" {}\n", key.header_mac(covered)).as_bytes())
    })
}

/// Returns the part of `header` that its MAC covers: everything through the `---` of the last line.
fn mac_input(header: &[u8]) -> Option<&[u8]> {
    let last_line = header.windows(5).rposition(|window| window == b"\n--- ")?;
    header.get(..last_line + 4)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::keys::generate;

    /// The age library decrypts the file with the new header, and only for the new recipient.
    #[test]
    fn replaced_header_decrypts_only_for_new_recipient() {
        let old = generate();
        let new = generate();
        let recipients = |pair: &crate::keys::AgePair| Recipients::parse(&[&pair.recipient]);
        let identity = |pair: &crate::keys::AgePair| Identities::parse(&pair.identity_file, "x");
        let encryptor = recipients(&old).unwrap().encryptor().unwrap();
        let mut writer = encryptor.wrap_output(Vec::new()).unwrap();
        writer.write_all(b"the plain bytes").unwrap();
        let file = writer.finish().unwrap();
        let (header, payload) = file.split_at(age_header_len(&file).unwrap());

        let decrypt_file_key = |pair, header: &[u8]| {
            let header = Bytes::copy_from_slice(header);
            identity(pair).unwrap().decrypt_file_key(
                AgeFileReader::new(header, PLACEHOLDER_NONCE.as_slice()),
                "k",
                &[],
            )
        };
        let file_key = decrypt_file_key(&old, header).unwrap();
        assert!(has_valid_mac(header, &file_key));
        assert!(matches!(decrypt_file_key(&new, header), Err(Error::WrongIdentity { .. })));
        let new_header = build_age_header(&recipients(&new).unwrap(), &file_key).unwrap();
        assert!(has_valid_mac(&new_header, &file_key));
        assert_eq!(age_header_len(&new_header), Some(new_header.len()));

        let rewrapped = [&new_header, payload].concat();
        let open = |pair| identity(pair).unwrap().decrypt(rewrapped.as_slice(), "k", &[]);
        let mut plain = Vec::new();
        open(&new).unwrap().read_to_end(&mut plain).unwrap();
        assert_eq!(plain, b"the plain bytes");
        assert!(matches!(open(&old), Err(Error::WrongIdentity { .. })));

        let mut forged = new_header.to_vec();
        forged[30] ^= 1;
        assert!(!has_valid_mac(&forged, &file_key));
        assert!(decrypt_file_key(&new, &forged).is_err());
        assert!(!has_valid_mac(b"", &file_key) && !has_valid_mac(b"\n--- ", &file_key));
    }
}
