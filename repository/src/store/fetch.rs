//! Reads an object in byte ranges, so that a failed read retries only one range, for a limited
//! time.

use std::ops::Range;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use object_store::ObjectStoreExt;
use object_store::path::Path;
use tokio::runtime::Handle;

use crate::bridge::flatten_join_result;
use crate::error::{Error, Result, StoreFault};
use crate::store::Store;
use crate::store::retry::{RetryPolicy, with_retries, with_timeout, with_transfer_retries};
use crate::store::upload::RangeRequestSize;

/// The number of concurrent requests in a sequential read. Multiplied by the range size, this
/// bounds the memory that the read uses.
const CONCURRENT_RANGE_REQUESTS: usize = 4;

/// A reader for byte ranges of a stored object whose size is known.
#[derive(Clone)]
pub(crate) struct RangeReader {
    store: Store,
    key: Path,
    size: u64,
    retry_policy: RetryPolicy,
    /// The number of bytes that each request of a sequential read fetches.
    bytes_per_request: u64,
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
            simulated_damage_offset: None,
        })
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
        let size = range.end.saturating_sub(range.start);
        with_transfer_retries(&self.retry_policy, size, || async {
            let request = self.store.get_range(&self.key, range.clone());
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

        stream::iter(starts)
            .map(move |start| {
                let object = object.clone();
                let end = start.saturating_add(range_bytes).min(object.size);
                let task = handle.spawn(async move { object.read_range(start..end).await });
                async { flatten_join_result(task.await) }
            })
            .buffered(CONCURRENT_RANGE_REQUESTS)
    }
}
