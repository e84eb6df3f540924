//! An object store behind a simulated network link, which records the downloads.

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::BoxStream;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::*;

/// The amount of data that a download sends before the next download has its turn.
const PACKET_BYTES: u64 = 64 << 10;

/// The speed of a link. The default link has no delays.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Speed {
    /// The time before the first byte of each download.
    pub(crate) latency: Duration,
    /// The rate that all downloads share, or `None` if it is unlimited.
    pub(crate) bytes_per_second: Option<u64>,
}

/// The downloads of snapshot data and segments.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) ranges: Vec<Range<u64>>,
    /// The highest number of concurrent downloads.
    pub(crate) peak_requests: usize,
    /// The number of downloads that have started and not completed, including canceled ones.
    pub(crate) unfinished: usize,
}

impl Traffic {
    pub(crate) fn bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.end - range.start).sum()
    }
}

/// An in-memory store whose downloads of snapshot data and segments cross a link.
#[derive(Debug, Default)]
pub(crate) struct LinkStore {
    pub(crate) inner: Arc<InMemory>,
    speed: Mutex<Speed>,
    traffic: Mutex<Traffic>,
    wire: tokio::sync::Mutex<()>,
}

impl LinkStore {
    pub(crate) fn set_speed(&self, speed: Speed) {
        *self.speed.lock().unwrap() = speed;
    }

    /// Returns the traffic since the previous call.
    pub(crate) fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut self.traffic.lock().unwrap())
    }

    async fn transfer(&self, range: Range<u64>) {
        let packets = (range.end - range.start).div_ceil(PACKET_BYTES);
        {
            let mut traffic = self.traffic.lock().unwrap();
            traffic.ranges.push(range);
            traffic.unfinished += 1;
            traffic.peak_requests = traffic.peak_requests.max(traffic.unfinished);
        }

        let Speed { latency, bytes_per_second } = *self.speed.lock().unwrap();
        if latency.is_zero() {
            tokio::task::yield_now().await;
        } else {
            tokio::time::sleep(latency).await;
        }
        if let Some(rate) = bytes_per_second {
            for _ in 0..packets {
                let _turn = self.wire.lock().await;
                tokio::time::sleep(Duration::from_millis(PACKET_BYTES * 1000 / rate)).await;
            }
        }

        let mut traffic = self.traffic.lock().unwrap();
        traffic.unfinished = traffic.unfinished.saturating_sub(1);
    }
}

impl fmt::Display for LinkStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LinkStore")
    }
}

#[async_trait::async_trait]
impl ObjectStore for LinkStore {
    async fn put_opts(&self, path: &Path, body: PutPayload, opts: PutOptions) -> Result<PutResult> {
        self.inner.put_opts(path, body, opts).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        opts: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(path, opts).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let is_download = !options.head && path.as_ref().contains(".zst");
        let result = self.inner.get_opts(path, options).await?;
        if is_download {
            self.transfer(result.range.clone()).await;
        }
        Ok(result)
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.inner.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}
