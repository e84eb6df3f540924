//! Decides how far downloads run ahead of their consumer, and runs them.
//!
//! A request's own rate is a lower bound for the rate of the link. The window is the amount of data
//! that this rate transfers in a fraction of the request timeout. Even if all requests share one
//! slow link, the whole window therefore arrives long before a timeout.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _, stream};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use crate::bridge::flatten_join_result;
use crate::error::Result;

/// The maximum size of the window in bytes.
pub(crate) const MAX_WINDOW_BYTES: u64 = 40 << 20;

/// The maximum number of concurrent requests of one sequential read, however small they are.
pub(super) const MAX_WINDOW_REQUESTS: usize = 16;

/// The maximum time that the transfer of a whole window may take. It is less than the time after
/// which the download of a chunk is reported as slow.
const MAX_WINDOW_DURATION: Duration = Duration::from_secs(15);

/// The factor by which a link can slow down before a window takes as long as the request timeout.
const TIMEOUT_MARGIN: u32 = 8;

/// The smallest download that is measured. Latency and bursts dominate the time of smaller ones.
const MIN_MEASURED_BYTES: u64 = 512 << 10;

/// The number of bytes that a read may request ahead of its consumer. Clones share the window.
///
/// The default window is always empty, which leaves each reader with its minimum concurrency.
#[derive(Debug, Clone, Default)]
pub(crate) struct DownloadWindow(Option<Arc<MeasuredWindow>>);

#[derive(Debug)]
struct MeasuredWindow {
    /// The time that the transfer of a whole window may take.
    duration: Duration,
    bytes: AtomicU64,
}

impl DownloadWindow {
    /// Creates a window that starts empty and follows the rate of the latest download.
    pub(crate) fn adaptive(request_timeout: Duration) -> Self {
        let duration = MAX_WINDOW_DURATION.min(request_timeout / TIMEOUT_MARGIN);
        Self(Some(Arc::new(MeasuredWindow { duration, bytes: AtomicU64::new(0) })))
    }

    /// Returns an empty window of the same kind for an upload, because the two directions of a link
    /// can have different rates.
    pub(crate) fn for_upload(&self) -> Self {
        let empty = |duration| Arc::new(MeasuredWindow { duration, bytes: AtomicU64::new(0) });
        Self(self.0.as_ref().map(|window| empty(window.duration)))
    }

    pub(crate) const fn is_adaptive(&self) -> bool {
        self.0.is_some()
    }

    /// Records that a download of `bytes` took `elapsed`, including its retries. A backend that
    /// throttles requests thus shrinks the window.
    pub(crate) fn record_download(&self, bytes: u64, elapsed: Duration) {
        let Some(window) = self.0.as_ref().filter(|_| bytes >= MIN_MEASURED_BYTES) else { return };
        let size = u128::from(bytes) * window.duration.as_micros() / elapsed.as_micros().max(1);
        let size = u64::try_from(size).unwrap_or(u64::MAX).min(MAX_WINDOW_BYTES);
        window.bytes.store(size, Ordering::Relaxed);
    }

    /// Returns the current size of the window in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.as_ref().map_or(0, |window| window.bytes.load(Ordering::Relaxed))
    }

    /// Returns the number of requests of `request_bytes` that fit in the window, which may be 0.
    pub(crate) fn request_count(&self, request_bytes: u64) -> usize {
        let count = usize::try_from(self.bytes() / request_bytes.max(1)).unwrap_or(usize::MAX);
        count.min(MAX_WINDOW_REQUESTS)
    }
}

/// A download that runs in its own task, so that it makes progress while it is not polled.
pub(crate) type RunningDownload = BoxFuture<'static, Result<Bytes>>;

/// Starts `download` in its own task. Dropping the result cancels the download.
pub(crate) fn spawn_download(
    handle: &Handle,
    download: impl Future<Output = Result<Bytes>> + Send + 'static,
) -> RunningDownload {
    let task = handle.spawn(download);
    let guard = AbortGuard::new(task.abort_handle());
    Box::pin(async move {
        let _guard = guard;
        flatten_join_result(task.await)
    })
}

/// Streams the bytes of `ranges` in order.
///
/// `start` receives a range and the number of downloads that have not been consumed yet. It returns
/// `None` to postpone the range, which it must not do if that number is 0.
pub(crate) fn download_in_order(
    ranges: impl Iterator<Item = Range<u64>> + Send + 'static,
    start: impl Fn(Range<u64>, usize) -> Option<RunningDownload> + Send + 'static,
) -> impl Stream<Item = Result<Bytes>> + Send + 'static {
    let state = (ranges.peekable(), VecDeque::new(), start);
    stream::unfold(state, |(mut ranges, mut started, start)| async move {
        while let Some(download) =
            ranges.peek().and_then(|range| start(range.clone(), started.len()))
        {
            started.push_back(download);
            ranges.next();
        }
        let download = started.pop_front()?;
        Some((download.await, (ranges, started, start)))
    })
    .fuse()
}

/// Aborts a task when dropped. The default value has no task.
#[derive(Default)]
pub(crate) struct AbortGuard(Option<AbortHandle>);

impl AbortGuard {
    pub(crate) const fn new(task: AbortHandle) -> Self {
        Self(Some(task))
    }

    /// Lets the task run to its end.
    pub(crate) fn detach(&mut self) {
        self.0 = None;
    }
}

impl Drop for AbortGuard {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each case has the request timeout in seconds, the size in KiB and the duration in
    /// milliseconds of each download, and the expected window in MiB.
    #[test]
    fn window_follows_the_latest_large_download() {
        type Downloads = &'static [(u64, u64)];
        let cases: [(u64, Downloads, u64); 8] = [
            (120, &[], 0),
            (120, &[(4096, 0)], 40),
            (120, &[(4096, 130)], 40),
            (120, &[(4096, 3000)], 20),
            (120, &[(4096, 130), (4096, 30_000)], 2),
            (120, &[(4096, 30_000), (8, 1)], 2),
            (3600, &[(4096, 3000)], 20),
            (8, &[(4096, 500)], 8),
        ];
        for (timeout, downloads, expected) in cases {
            let window = DownloadWindow::adaptive(Duration::from_secs(timeout));
            for &(size, milliseconds) in downloads {
                window.record_download(size << 10, Duration::from_millis(milliseconds));
            }
            assert_eq!(window.bytes(), expected << 20, "{timeout} {downloads:?}");
        }
    }
}
