//! Multipart uploads with bounded memory: a blocking writer fills parts, and a task sends them.
//!
//! Only [`MIN_BUFFERED_PARTS`] parts exist at a time, or as many as fit in the window. The object
//! appears only after the writer has been closed. If the source, a stage or the caller stops early,
//! it drops its end of the channel. The task then aborts the upload, so that no billable parts are
//! left behind.

use std::io::{self, Write};
use std::sync::{Arc, mpsc as blocking_mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etcdr_schemas::Diagnose as _;
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::buffers::BufferPool;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt, PutMultipartOptions, PutPayload, UploadPart};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::http::{WithoutPartChecksums, may_be_checksum_fault};
use super::location::Location;
use crate::bridge::flatten_join_result;
use crate::error::{Error, Result, StoreFault};
use crate::store::Store;
use crate::store::retry::{
    RetryPolicy, random_jitter, with_retries, with_timeout, with_total_timeout,
    with_transfer_retries,
};
use crate::store::window::{DownloadWindow, MAX_WINDOW_REQUESTS};

/// The number of parts in memory, unless the window allows more: one being filled, and the others
/// being uploaded.
const MIN_BUFFERED_PARTS: usize = 3;

/// The timeout for a single request to abort an upload.
const ABORT_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The time that a failed upload waits for its abort. If the process exits before the abort
/// succeeds, garbage collection removes the parts.
const ABORT_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The time for which a long-running process keeps retrying an abort.
const ABORT_RETRY_DURATION: Duration = Duration::from_secs(3600);

/// The delays between attempts to abort an upload.
const ABORT_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(1), most: Duration::from_secs(60) };

/// The time that an abort waits for parts in flight. Canceling their requests is not enough,
/// because a request may already have reached the backend.
const IN_FLIGHT_PARTS_TIMEOUT: Duration = Duration::from_secs(2);

/// A part of an upload, sent from the writer to the upload task.
pub(crate) enum UploadPartBody {
    /// A part that is followed by more parts.
    Intermediate(Bytes),
    /// The final part of the object.
    Last(Bytes),
}

/// A writer whose output takes effect only when it is closed.
pub(crate) trait CommitOnCloseWriter: Write {
    /// Completes the output after all bytes have been written.
    fn close(self) -> Result<()>;
}

/// The blocking half of an upload, which splits a byte stream into parts.
pub(crate) struct UploadPartWriter {
    parts: mpsc::Sender<UploadPartBody>,
    /// The writer takes one permit for each part that it starts.
    buffer_permits: blocking_mpsc::Receiver<()>,
    buffer: Vec<u8>,
    part_size: UploadPartSize,
    /// The target size of the part being filled, or 0 if no part has been started.
    target_part_bytes: usize,
    sent_bytes: u64,
    buffer_pool: BufferPool,
}

/// The async half of an upload, which receives the parts from a [`UploadPartWriter`].
pub(crate) struct UploadPartReceiver {
    parts: mpsc::Receiver<UploadPartBody>,
    buffer_permits: blocking_mpsc::SyncSender<()>,
    /// The number of permits that are unused, or whose parts have not been stored yet.
    issued_permits: usize,
    window: DownloadWindow,
}

/// Creates the two connected halves of an upload.
pub(crate) fn upload_part_channel(
    part_size: UploadPartSize,
) -> (UploadPartWriter, UploadPartReceiver) {
    let (parts, part_receiver) = mpsc::channel(1);
    let (permit_sender, buffer_permits) = blocking_mpsc::sync_channel(MAX_WINDOW_REQUESTS);
    let mut receiver = UploadPartReceiver {
        parts: part_receiver,
        buffer_permits: permit_sender,
        issued_permits: 0,
        window: DownloadWindow::default(),
    };
    receiver.issue_permits(MIN_BUFFERED_PARTS);

    let buffer_pool = BufferPool::new(MIN_BUFFERED_PARTS);
    let writer = UploadPartWriter {
        parts,
        buffer_permits,
        buffer: Vec::new(),
        part_size,
        target_part_bytes: 0,
        sent_bytes: 0,
        buffer_pool,
    };
    (writer, receiver)
}

impl UploadPartReceiver {
    /// Sends as many parts at a time as the link can carry, if `downloads` adapts too.
    pub(crate) fn with_window_like(self, downloads: &DownloadWindow) -> Self {
        Self { window: downloads.for_upload(), ..self }
    }

    /// Lets the writer fill further parts, after one of `bytes` took `elapsed` to store.
    fn record_stored_part(&mut self, bytes: u64, elapsed: Duration) {
        self.window.record_download(bytes, elapsed);
        self.issued_permits = self.issued_permits.saturating_sub(1);
        self.issue_permits(self.window.request_count(bytes).max(MIN_BUFFERED_PARTS));
    }

    fn issue_permits(&mut self, total: usize) {
        // Sending fails if the writer has finished, and then needs no permit.
        while self.issued_permits < total && self.buffer_permits.try_send(()).is_ok() {
            self.issued_permits += 1;
        }
    }
}

#[cfg(test)]
impl UploadPartReceiver {
    /// Receives the next part, for tests that act as the backend.
    pub(crate) async fn next(&mut self) -> Option<UploadPartBody> {
        self.parts.recv().await
    }

    /// Returns a permit to the writer after a part has been processed.
    pub(crate) fn release_buffer_permit(&self) {
        let _ = self.buffer_permits.try_send(());
    }
}

impl UploadPartWriter {
    /// Waits for a permit and takes a buffer for the next part.
    fn begin_part(&mut self) -> Result<()> {
        self.buffer_permits.recv().map_err(|_| Error::Stopped)?;
        self.target_part_bytes = self.part_size.next_part_bytes(self.sent_bytes);
        self.buffer = self.buffer_pool.take(self.target_part_bytes);
        Ok(())
    }

    fn send(&mut self, make_part: fn(Bytes) -> UploadPartBody) -> Result<()> {
        let body = std::mem::take(&mut self.buffer);
        self.sent_bytes = self.sent_bytes.saturating_add(body.len() as u64);
        self.target_part_bytes = 0;
        self.parts
            .blocking_send(make_part(self.buffer_pool.to_pooled_bytes(body)))
            .map_err(|_| Error::Stopped)
    }
}

impl Write for UploadPartWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.target_part_bytes != 0 && self.buffer.len() == self.target_part_bytes {
            self.send(UploadPartBody::Intermediate).map_err(Error::into_io)?;
        }
        if self.target_part_bytes == 0 {
            self.begin_part().map_err(Error::into_io)?;
        }

        let count = data.len().min(self.target_part_bytes - self.buffer.len());
        let (accepted, _) = data.split_at(count);
        self.buffer.extend_from_slice(accepted);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl CommitOnCloseWriter for UploadPartWriter {
    fn close(mut self) -> Result<()> {
        self.send(UploadPartBody::Last)
    }
}

/// Uploads the parts from `incoming` and completes the object at `key`. Aborts the upload on
/// failure.
pub(crate) async fn upload_parts(
    store: Store,
    key: Path,
    mut incoming: UploadPartReceiver,
    retry_policy: RetryPolicy,
) -> Result<()> {
    let first = match incoming.parts.recv().await {
        None => return Err(Error::Stopped),
        Some(UploadPartBody::Last(body)) => {
            return put_in_single_request(&store, &key, body, &retry_policy).await;
        }
        Some(UploadPartBody::Intermediate(first)) => first,
    };

    let mut source = PartSource { incoming, unconfirmed: vec![first], has_ended: false };
    let (mut upload, mut result) = start_and_send(&store, &key, &mut source, &retry_policy).await?;
    // This stops the writer, which would otherwise wait for the abort.
    drop(source);

    if result.is_ok() {
        result = complete_upload(upload.handle.as_mut(), &key, &store, &retry_policy).await;
    }
    if result.is_err() {
        wait_for_abort(&key, clean_up_failed_upload(upload, store)).await;
    }
    result
}

/// Starts a multipart upload, and returns it with the result of sending all parts.
async fn start_and_send(
    store: &Store,
    key: &Path,
    source: &mut PartSource,
    retry_policy: &RetryPolicy,
) -> Result<(RunningUpload, Result<()>)> {
    let mut options =
        PutMultipartOptions::default().with_retry_policy(Arc::new(retry_policy.clone()));
    let mut upload = RunningUpload::start(store, key, &options, retry_policy).await?;
    let mut result = upload.send_parts(source, retry_policy).await;

    let fault = result.as_ref().err().and_then(Error::store_fault);
    if fault.is_some_and(may_be_checksum_fault) && !source.unconfirmed.is_empty() {
        tracing::debug!(%key, "the storage backend rejects a part; uploading without checksums");
        wait_for_abort(key, upload.abort()).await;
        options.extensions.insert(WithoutPartChecksums);
        upload = RunningUpload::start(store, key, &options, retry_policy).await?;
        result = upload.send_parts(source, retry_policy).await;
    }
    Ok((upload, result))
}

/// Sends one part of the usual size, and aborts the upload, so that nothing is stored.
pub(crate) async fn send_test_part(
    store: &Store,
    key: &Path,
    retry_policy: &RetryPolicy,
) -> Result<()> {
    let (_, incoming) = upload_part_channel(UploadPartSize::REMOTE);
    let part = vec![0; UploadPartSize::REMOTE.next_part_bytes(0)];
    let mut source = PartSource { incoming, unconfirmed: vec![part.into()], has_ended: true };
    let (upload, result) = start_and_send(store, key, &mut source, retry_policy).await?;
    wait_for_abort(key, upload.abort()).await;
    result
}

/// Waits for `abort` for a limited time, after which it continues in the background.
async fn wait_for_abort(key: &Path, abort: impl Future<Output = ()> + Send + 'static) {
    if tokio::time::timeout(ABORT_WAIT_TIMEOUT, tokio::spawn(abort)).await.is_err() {
        tracing::warn!(
            %key,
            "the upload has not been aborted yet; its parts may remain in the bucket"
        );
    }
}

/// The maximum size of one slice of a payload. The local backend writes each slice separately, and
/// small writes can use readily available page cache memory. See the engine's `durable` module.
const MAX_PAYLOAD_SLICE_BYTES: usize = 128 << 10;

/// Splits `body` into a payload of slices without copying it.
fn sliced_payload(body: &Bytes) -> PutPayload {
    let starts = (0..body.len()).step_by(MAX_PAYLOAD_SLICE_BYTES);
    starts.map(|start| body.slice(start..body.len().min(start + MAX_PAYLOAD_SLICE_BYTES))).collect()
}

/// Uploads an object that fits in one part with a single request. Retrying is safe, because the
/// staging key is unique to this run.
async fn put_in_single_request(
    store: &Store,
    key: &Path,
    body: Bytes,
    retry_policy: &RetryPolicy,
) -> Result<()> {
    with_transfer_retries(retry_policy, body.len() as u64, || async {
        with_timeout(retry_policy, "upload", key, store.put(key, sliced_payload(&body)))
            .await
            .map(drop)
    })
    .await
}

/// Completes a multipart upload. The backend's client retries the request.
///
/// If a response is lost, the object exists, but the retry reports that the upload is missing. An
/// existing object therefore counts as success. The read-back verifies its contents later.
async fn complete_upload(
    upload: &mut dyn MultipartUpload,
    key: &Path,
    store: &Store,
    retry_policy: &RetryPolicy,
) -> Result<()> {
    let mut pending = retry_policy.slow_request_watch.start_request(0);
    let completed = pending
        .await_reporting_delays(with_total_timeout(
            retry_policy,
            "complete the upload of",
            key,
            upload.complete(),
        ))
        .await;
    let Err(error) = completed else {
        pending.finish();
        return Ok(());
    };

    let may_have_succeeded =
        !error.is_permanent() || error.store_fault() == Some(StoreFault::Missing);
    if may_have_succeeded && with_timeout(retry_policy, "stat", key, store.head(key)).await.is_ok()
    {
        Ok(())
    } else {
        Err(error)
    }
}

/// The parts of an object that needs a multipart upload.
struct PartSource {
    incoming: UploadPartReceiver,
    /// The parts received so far, until the backend has accepted one. With them, the upload can
    /// start again. They share the buffers of the parts in flight, and so use no further memory.
    unconfirmed: Vec<Bytes>,
    /// Whether the last part has been received.
    has_ended: bool,
}

/// A multipart upload that has been started, and its parts in flight.
struct RunningUpload {
    key: Path,
    handle: Box<dyn MultipartUpload>,
    in_flight: JoinSet<Result<(u64, Duration)>>,
}

impl RunningUpload {
    async fn start(
        store: &Store,
        key: &Path,
        options: &PutMultipartOptions,
        retry_policy: &RetryPolicy,
    ) -> Result<Self> {
        let handle = with_retries(retry_policy, || {
            let request = store.put_multipart_opts(key, options.clone());
            with_timeout(retry_policy, "upload", key, request)
        });
        Ok(Self { key: key.clone(), handle: handle.await?, in_flight: JoinSet::new() })
    }

    /// Uploads the parts concurrently, and waits until all of them are stored.
    async fn send_parts(
        &mut self,
        source: &mut PartSource,
        retry_policy: &RetryPolicy,
    ) -> Result<()> {
        for body in &source.unconfirmed {
            self.spawn_part(body, retry_policy);
        }

        loop {
            tokio::select! {
                part = source.incoming.parts.recv(), if !source.has_ended => {
                    let part = part.ok_or(Error::Stopped)?;
                    source.has_ended = matches!(part, UploadPartBody::Last(_));
                    let (UploadPartBody::Intermediate(body) | UploadPartBody::Last(body)) = part;
                    self.spawn_part(&body, retry_policy);
                    if !source.unconfirmed.is_empty() {
                        source.unconfirmed.push(body);
                    }
                }
                Some(part_result) = self.in_flight.join_next() => {
                    let (bytes, elapsed) = flatten_join_result(part_result)?;
                    source.unconfirmed.clear();
                    source.incoming.record_stored_part(bytes, elapsed);
                }
                else => return Ok(()),
            }
        }
    }

    fn spawn_part(&mut self, body: &Bytes, retry_policy: &RetryPolicy) {
        let part = self.handle.put_part(sliced_payload(body));
        let size = body.len() as u64;
        self.in_flight.spawn(send_part(part, self.key.clone(), retry_policy.clone(), size));
    }

    /// Aborts the upload.
    ///
    /// The cause of a failure often makes the abort fail too, and leftover parts are billed, so the
    /// abort is retried until the backend recovers.
    async fn abort(self) {
        let Self { key, mut handle, mut in_flight } = self;
        // Wait for the parts in flight, because one that arrives after the abort is never removed.
        let drain_parts = async { while in_flight.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(IN_FLIGHT_PARTS_TIMEOUT, drain_parts).await;
        in_flight.shutdown().await;

        let started_at = Instant::now();
        let mut failures = 0;
        loop {
            let cause = match tokio::time::timeout(ABORT_REQUEST_TIMEOUT, handle.abort()).await {
                Ok(Ok(())) => break,
                // The upload no longer exists.
                Ok(Err(error)) if StoreFault::from_error(&error) == StoreFault::Missing => break,
                Ok(Err(error)) => error.to_string(),
                Err(_) => "timed out".to_owned(),
            };

            if started_at.elapsed() > ABORT_RETRY_DURATION {
                tracing::warn!(
                    %key,
                    error = cause,
                    "cannot abort the upload; its parts remain in the bucket"
                );
                break;
            }
            tracing::debug!(%key, error = cause, "cannot abort the upload yet");
            failures += 1;
            tokio::time::sleep(ABORT_BACKOFF.pause(failures, random_jitter())).await;
        }
    }
}

/// Uploads one part. The backend's client does the retries, because only the client can resend a
/// part under the same part number. Returns `size` and the time that all attempts took.
async fn send_part(
    part: UploadPart,
    key: Path,
    retry_policy: RetryPolicy,
    size: u64,
) -> Result<(u64, Duration)> {
    let mut pending = retry_policy.slow_request_watch.start_request(size);
    pending.await_reporting_delays(with_total_timeout(&retry_policy, "upload", &key, part)).await?;
    let elapsed = pending.elapsed();
    pending.finish();
    Ok((size, elapsed))
}

/// Aborts a failed upload and deletes its object key.
///
/// The key is deleted because a completion request whose response was lost may have created the
/// object. Without permission to delete, the object is left for garbage collection.
async fn clean_up_failed_upload(upload: RunningUpload, store: Store) {
    let key = upload.key.clone();
    upload.abort().await;

    let deleted = tokio::time::timeout(ABORT_REQUEST_TIMEOUT, store.delete(&key)).await;
    if deleted.is_err() {
        tracing::warn!(%key, "timed out while cleaning up an incomplete upload");
    }
}

// Part sizes for uploads and range sizes for reads, for local and remote backends.

/// The number of bytes that each request of a sequential read fetches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RangeRequestSize(u64);

impl RangeRequestSize {
    /// Remote ranges are larger, because each request costs a round trip.
    const REMOTE: Self = Self(2 << 20);
    /// Local ranges are smaller, because a disk responds quickly and reading ahead uses memory.
    const LOCAL: Self = Self(512 << 10);

    /// Returns the range size for the backend at `location`.
    pub(crate) const fn for_location(location: &Location) -> Self {
        if location.is_local() { Self::LOCAL } else { Self::REMOTE }
    }

    /// Returns the size in bytes.
    pub(crate) const fn bytes(self) -> u64 {
        self.0
    }
}

/// The size of an upload's parts, in bytes. Cloudflare R2 requires all but the last to be equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UploadPartSize(u64);

/// The number of parts that are planned. S3 allows 10,000.
const PLANNED_PARTS: u64 = 8000;
/// The limit on the memory that an announced size can claim. It is enough for 500 GiB.
const MAX_PLANNED_PART_BYTES: u64 = 64 << 20;
/// The number of equal parts. The margin covers the framing of incompressible data.
const MAX_EQUAL_PARTS: u64 = 8200;
/// The ratio of the bytes uploaded so far to the size of each further part. It keeps an object of
/// unknown size within 10,000 parts up to 5 TiB.
const UPLOADED_TO_PART_SIZE_RATIO: u64 = 256;

impl UploadPartSize {
    /// The smallest part size that S3 accepts.
    pub(crate) const REMOTE: Self = Self(5 << 20);
    /// The part size for local backends, which have no minimum.
    const LOCAL: Self = Self(1 << 20);

    /// Returns the part size for the backend at `location`.
    pub(crate) const fn for_location(location: &Location) -> Self {
        if location.is_local() { Self::LOCAL } else { Self::REMOTE }
    }

    /// Raises the size as far as an object of `max_bytes` needs.
    pub(crate) fn for_object(self, max_bytes: u64) -> Self {
        Self(
            max_bytes
                .div_ceil(PLANNED_PARTS)
                .next_multiple_of(1 << 20)
                .clamp(self.0, MAX_PLANNED_PART_BYTES),
        )
    }

    /// Returns the size of the next part after `sent_bytes` bytes have been uploaded.
    pub(crate) fn next_part_bytes(self, sent_bytes: u64) -> usize {
        let is_planned = sent_bytes / self.0 < MAX_EQUAL_PARTS;
        let grown = if is_planned { 0 } else { sent_bytes / UPLOADED_TO_PART_SIZE_RATIO };
        let size = grown.next_multiple_of(1 << 20).clamp(self.0, 5 << 30);
        usize::try_from(size).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;
    use object_store::throttle::{ThrottleConfig, ThrottledStore};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn more_parts_are_in_flight_only_on_request_and_on_a_fast_link() {
        let adaptive = DownloadWindow::adaptive(Duration::from_secs(120));
        let body = Bytes::from(vec![0; 5 << 20]);
        for (window, seconds, expected) in
            [(&DownloadWindow::default(), 1, 3), (&adaptive, 1, 8), (&adaptive, 9, 3)]
        {
            let wait_put_per_call = Duration::from_secs(seconds);
            let config = ThrottleConfig { wait_put_per_call, ..ThrottleConfig::default() };
            let store = Arc::new(ThrottledStore::new(InMemory::new(), config));
            let (writer, parts) = upload_part_channel(UploadPartSize::REMOTE);
            let policy = RetryPolicy::new(Duration::ZERO, Duration::ZERO);
            tokio::spawn(upload_parts(store, "k".into(), parts.with_window_like(window), policy));

            for expected in [3, expected, expected] {
                assert_eq!(writer.buffer_permits.try_iter().count(), expected, "{seconds} s");
                for _ in 0..expected {
                    writer.parts.send(UploadPartBody::Intermediate(body.clone())).await.unwrap();
                }
                tokio::time::sleep(2 * wait_put_per_call).await;
            }
        }
    }

    #[test]
    fn throttled_parts_shrink_the_window() {
        let (writer, parts) = upload_part_channel(UploadPartSize::REMOTE);
        let mut parts = parts.with_window_like(&DownloadWindow::adaptive(Duration::from_secs(120)));
        let permits = [1, 9, 9, 9, 9, 9, 9].map(|seconds| {
            parts.record_stored_part(5 << 20, Duration::from_secs(seconds));
            writer.buffer_permits.try_iter().count()
        });
        assert_eq!(permits, [9, 0, 0, 0, 0, 0, 1]);
    }

    #[test]
    fn largest_s3_object_fits_in_ten_thousand_parts() {
        for size in [0, 5 << 40].map(|known| UploadPartSize::REMOTE.for_object(known)) {
            let mut sent_bytes = 0u64;
            let mut parts = 0u32;
            while sent_bytes < 5 << 40 {
                sent_bytes += size.next_part_bytes(sent_bytes) as u64;
                parts += 1;
            }
            assert!(parts < 10_000, "{size:?}: {parts}");
        }
    }

    #[test]
    fn parts_of_an_object_of_known_size_are_equal() {
        for (bytes, mebibytes) in [(0, 5), (8 << 30, 5), (39 << 30, 5), (100 << 30, 13)] {
            let size = UploadPartSize::REMOTE.for_object(bytes);
            let parts = [0, bytes + bytes / 100].map(|sent| size.next_part_bytes(sent));
            assert_eq!(parts, [mebibytes << 20; 2], "{bytes}");
        }
    }
}
