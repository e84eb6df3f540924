//! Reads an object in byte ranges, so that a failed read retries only one range, for a limited
//! time.

use std::ops::Range;

use bytes::Bytes;
use etcdr_schemas::buffers::BufferPool;
use futures_util::future::try_join_all;
use futures_util::{Stream, TryStreamExt as _};
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt};
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::error::{Error, Result, StoreFault};
use crate::store::Store;
use crate::store::retry::{RetryPolicy, with_retries, with_timeout, with_transfer_retries};
use crate::store::upload::RangeRequestSize;
use crate::store::window::{DownloadWindow, MAX_WINDOW_BYTES, download_in_order, spawn_download};

/// The number of concurrent requests in a sequential read, unless the window allows more.
const MIN_CONCURRENT_REQUESTS: usize = 4;

/// The maximum number of concurrent requests for one range that a reader is waiting for.
const MAX_RANGE_PARTS: u64 = 4;

/// The minimum size of such a request. A smaller one would take no less time.
const MIN_RANGE_PART_BYTES: u64 = 1 << 20;

/// The size from which a range is read into a reused buffer. Those have the size of a chunk.
const MIN_POOLED_BYTES: u64 = 2 << 20;
const MAX_IDLE_BUFFERS: usize = 4;

/// A reader for byte ranges of a stored object whose size is known.
#[derive(Clone)]
pub(crate) struct RangeReader {
    store: Store,
    key: Path,
    size: u64,
    retry_policy: RetryPolicy,
    /// The number of bytes that each request of a sequential read fetches.
    bytes_per_request: u64,
    window: DownloadWindow,
    buffers: BufferPool,
    /// The offset of a byte that is deliberately corrupted when read, to simulate damaged data.
    simulated_damage_offset: Option<u64>,
}

impl RangeReader {
    /// Opens the object at `key`. Fails if the object is missing or its size is not
    /// `expected_size`.
    pub(crate) async fn open(
        store: Store,
        key: Path,
        expected_size: u64,
        retry_policy: RetryPolicy,
        range_size: RangeRequestSize,
    ) -> Result<Self> {
        let head = with_retries(&retry_policy, || {
            with_timeout(&retry_policy, "stat", &key, store.head(&key))
        });
        let actual_size = match head.await {
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => {
                return Err(Error::ImageMissing { key: key.to_string() });
            }
            other => other?.size,
        };
        if actual_size != expected_size {
            return Err(Error::SizeMismatch {
                key: key.to_string(),
                expected: expected_size,
                found: actual_size,
            });
        }

        let bytes_per_request = range_size.bytes();
        Ok(Self {
            store,
            key,
            size: expected_size,
            retry_policy,
            bytes_per_request,
            window: DownloadWindow::default(),
            buffers: BufferPool::new(MAX_IDLE_BUFFERS),
            simulated_damage_offset: None,
        })
    }

    /// Reads ahead as far as `window` allows, and reports the duration of each read to it.
    pub(crate) fn with_window(self, window: DownloadWindow) -> Self {
        Self { window, ..self }
    }

    pub(crate) const fn window(&self) -> &DownloadWindow {
        &self.window
    }

    /// Returns the buffers for the chunks of the object, and for the frames that they become.
    pub(crate) const fn buffers(&self) -> &BufferPool {
        &self.buffers
    }

    /// Simulates corruption: reads return the middle byte of the object with one bit flipped.
    pub(crate) const fn with_simulated_damage(mut self) -> Self {
        self.simulated_damage_offset = Some(self.size / 2);
        self
    }

    pub(crate) const fn size(&self) -> u64 {
        self.size
    }

    /// Reads exactly the bytes in `range`.
    pub(crate) async fn read_range(&self, range: Range<u64>) -> Result<Bytes> {
        let started_at = Instant::now();
        let bytes = self.request_range(range).await?;
        self.window.record_download(bytes.len() as u64, started_at.elapsed());
        Ok(bytes)
    }

    /// Like [`RangeReader::read_range`], but uses several connections if the link is fast. This
    /// shortens a chain of reads that depend on each other.
    pub(crate) async fn read_range_in_parts(&self, range: Range<u64>) -> Result<Bytes> {
        let size = range.end.saturating_sub(range.start);
        let part_count = MAX_RANGE_PARTS.min(size / MIN_RANGE_PART_BYTES);
        if part_count < 2 || self.window.bytes() < MAX_WINDOW_BYTES {
            return self.read_range(range).await;
        }

        let started_at = Instant::now();
        let part_size = size.div_ceil(part_count);
        let start_of = |part: u64| range.start.saturating_add(part.saturating_mul(part_size));
        let requests = (0..part_count)
            .map(|part| self.request_range(start_of(part)..start_of(part + 1).min(range.end)));
        let parts = try_join_all(requests).await?;
        self.window.record_download(size, started_at.elapsed());
        Ok(parts.concat().into())
    }

    async fn request_range(&self, range: Range<u64>) -> Result<Bytes> {
        let size = range.end.saturating_sub(range.start);
        with_transfer_retries(&self.retry_policy, size, || async {
            let request = self.get_range(range.clone());
            let bytes = with_timeout(&self.retry_policy, "read", &self.key, request).await?;
            if bytes.len() as u64 == size {
                return Ok(self.apply_simulated_damage(bytes, range.start));
            }

            // Treat a truncated body like any other failed read, so that it is retried.
            let source = object_store::Error::Generic {
                store: "etcdr",
                source: format!(
                    "the response for byte range {range:?} has the wrong length ({} bytes)",
                    bytes.len()
                )
                .into(),
            };
            Err(Error::from_store_error("read", &self.key, source))
        })
        .await
    }

    async fn get_range(&self, range: Range<u64>) -> object_store::Result<Bytes> {
        let size = range.end.saturating_sub(range.start);
        if size < MIN_POOLED_BYTES {
            return self.store.get_range(&self.key, range).await;
        }

        let mut options = GetOptions::new().with_range(Some(range));
        options.extensions.insert(self.buffers.clone());
        let mut parts = self.store.get_opts(&self.key, options).await?.into_stream();
        let first = parts.try_next().await?.unwrap_or_default();
        // A local directory has used the pool itself.
        if first.len() as u64 == size {
            return Ok(first);
        }

        let mut body = self.buffers.take(usize::try_from(size).unwrap_or_default());
        body.extend_from_slice(&first);
        drop(first);
        while body.len() as u64 <= size
            && let Some(part) = parts.try_next().await?
        {
            body.extend_from_slice(&part);
        }
        Ok(self.buffers.to_pooled_bytes(body))
    }

    /// Flips the bit at `simulated_damage_offset` if it falls within `bytes`, which were read at
    /// `start`.
    fn apply_simulated_damage(&self, bytes: Bytes, start: u64) -> Bytes {
        let index = self
            .simulated_damage_offset
            .and_then(|offset| usize::try_from(offset.checked_sub(start)?).ok());
        let Some(index) = index.filter(|index| *index < bytes.len()) else { return bytes };

        let mut bytes = Vec::from(bytes);
        bytes.iter_mut().skip(index).take(1).for_each(|byte| *byte ^= 1);
        bytes.into()
    }

    /// Streams the whole object in order. Each request runs in its own task, so that it makes
    /// progress while the consumer processes earlier ranges.
    pub(crate) fn stream(
        &self,
        handle: &Handle,
    ) -> impl Stream<Item = Result<Bytes>> + Send + 'static + use<> {
        let object = self.clone();
        let handle = handle.clone();
        let range_bytes = self.bytes_per_request;
        let starts = (0..self.size.div_ceil(range_bytes))
            .map(move |index| index.saturating_mul(range_bytes));
        let size = self.size;
        let ranges = starts.map(move |start| start..start.saturating_add(range_bytes).min(size));

        download_in_order(ranges, move |range, started_count| {
            let limit = object.window.request_count(range_bytes).max(MIN_CONCURRENT_REQUESTS);
            let object = (started_count < limit).then(|| object.clone())?;
            Some(spawn_download(&handle, async move { object.read_range(range).await }))
        })
    }
}

/// Makes one attempt to read a whole object of `size` bytes on several connections. Returns `None`
/// if a request fails, or if the object has another size.
pub(crate) async fn try_read_in_parts(
    store: &dyn ObjectStore,
    key: &Path,
    size: u64,
    retry_policy: &RetryPolicy,
) -> Option<Bytes> {
    let mut body = vec![0; usize::try_from(size).ok()?];
    let part_size = usize::try_from(size.div_ceil(MAX_RANGE_PARTS)).ok()?;
    let mut requests = Vec::new();
    for (start, mut part) in (0u64..).step_by(part_size).zip(body.chunks_mut(part_size)) {
        let request = async move {
            let options = GetOptions::new().with_range(Some(start..start + part.len() as u64));
            let response = store.get_opts(key, options).await?;
            let has_size = response.meta.size == size;
            let mut pieces = response.into_stream();
            while let Some(piece) = pieces.try_next().await? {
                let Some(target) = part.split_off_mut(..piece.len()) else { return Ok(false) };
                target.copy_from_slice(&piece);
            }
            Ok(has_size && part.is_empty())
        };
        requests.push(with_timeout(retry_policy, "read", key, request));
    }

    let complete = try_join_all(requests).await.ok()?;
    complete.into_iter().all(|is_complete| is_complete).then(|| body.into())
}
