//! The only layer that retries storage requests, and the notifications about slow requests.
//!
//! Retries use capped exponential backoff with jitter. They are limited by time, not by a number of
//! attempts: a few attempts are used up in a second, whereas a brief outage can last ten seconds.
//! Neither object_store nor any higher layer retries single requests, because the retries of
//! several layers would multiply.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use etcdr_schemas::Diagnose;
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::secrets::hide_in_answer;
use futures_util::FutureExt as _;
use object_store::retry::{RetryContext, RetryFailure};
use tokio::time::Instant;

use super::activity::unless_stalled;
use crate::error::{Error, RequestTimeout, Result, StoreFault};

/// The maximum delay between two attempts.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3);
/// The retry duration for an unreachable backend that has never responded. It is short, because the
/// address may be mistyped.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(15);
/// The retry duration for a file that a disk fails to read. The kernel has already retried, and a
/// recovery reads the same file several times before it can name it.
const DISK_READ_RETRY_DURATION: Duration = Duration::from_secs(2);
/// The default time for which a request is retried.
pub(crate) const DEFAULT_RETRY_DURATION: Duration = Duration::from_secs(60);

/// The retry policy for a storage backend: the backoff, retry duration and request timeout.
#[derive(Debug, Clone)]
pub struct RetryPolicy {
    backoff: Backoff,
    /// The time for which a request is retried after transient failures.
    retry_duration: Duration,
    /// The timeout for a single attempt.
    request_timeout: Duration,
    pub(crate) slow_request_watch: StoreWatch,
    /// Whether the backend has ever responded. Clones share this flag.
    store_has_responded: Arc<AtomicBool>,
    /// The number of requests whose first attempt was throttled. Clones share the count.
    throttled_requests: Arc<AtomicU64>,
}

impl RetryPolicy {
    /// Creates a policy that retries for `retry_duration`, with a first delay of at most
    /// `first_pause`.
    #[must_use]
    pub fn new(first_pause: Duration, retry_duration: Duration) -> Self {
        let slow_request_watch = StoreWatch::default();
        let request_timeout = Duration::from_secs(120);
        let backoff = Backoff { first: first_pause, most: MAX_RETRY_DELAY };
        Self {
            backoff,
            retry_duration,
            request_timeout,
            slow_request_watch,
            store_has_responded: Arc::default(),
            throttled_requests: Arc::default(),
        }
    }

    /// Sets the timeout for a single attempt, and the `watch` that is notified of slow requests.
    #[must_use]
    pub(crate) fn with_timeout_and_watch(
        self,
        request_timeout: Duration,
        slow_request_watch: StoreWatch,
    ) -> Self {
        Self { request_timeout, slow_request_watch, ..self }
    }

    /// Returns a policy that sends each request once.
    pub(crate) fn without_retries(&self) -> Self {
        Self { retry_duration: Duration::ZERO, ..self.clone() }
    }

    /// Returns the timeout for a single attempt.
    pub(crate) const fn request_timeout(&self) -> Duration {
        self.request_timeout
    }

    pub(crate) fn throttled_requests(&self) -> u64 {
        self.throttled_requests.load(Ordering::Relaxed)
    }

    /// Returns the time for which `error` is retried, which is zero for a permanent error. A
    /// transfer of `bytes` is worth a longer wait than a request for metadata.
    fn retry_duration_for(&self, error: &Error, bytes: u64) -> Duration {
        let unreachable = error.store_fault() == Some(StoreFault::Unreachable);
        let is_disk_read = matches!(
            error,
            Error::Store { operation: "read" | "stat" | "list", fault, .. }
                if fault.is_file_failure()
        );
        match (error.is_permanent(), self.store_has_responded.load(Ordering::Relaxed)) {
            (true, _) => Duration::ZERO,
            (false, false) if unreachable => self.retry_duration.min(FIRST_CONTACT_TIMEOUT),
            (false, _) if is_disk_read && bytes == 0 => {
                self.retry_duration.min(DISK_READ_RETRY_DURATION)
            }
            (false, _) => self.retry_duration,
        }
    }
}

/// Returns a random number for backoff jitter. It only has to differ between processes, and need
/// not be unpredictable.
pub(crate) fn random_jitter() -> u32 {
    u32::try_from(RandomState::new().hash_one(0) >> 32).unwrap_or_default()
}

/// Runs `operation` until it succeeds, fails permanently, or exceeds the retry duration.
pub(crate) async fn with_retries<T, F: Future<Output = Result<T>>>(
    retry_policy: &RetryPolicy,
    operation: impl Fn() -> F,
) -> Result<T> {
    with_transfer_retries(retry_policy, 0, operation).await
}

/// Like [`with_retries`], for an operation that transfers `bytes` bytes. A large transfer may take
/// longer before it is reported as slow.
pub(crate) async fn with_transfer_retries<T, F: Future<Output = Result<T>>>(
    retry_policy: &RetryPolicy,
    bytes: u64,
    operation: impl Fn() -> F,
) -> Result<T> {
    let mut pending = retry_policy.slow_request_watch.start_request(bytes);
    let mut tries = 0;
    let mut failing_since = Duration::ZERO;
    loop {
        let error = match pending.await_reporting_delays(catch_panic_and_flatten(operation())).await
        {
            Ok(value) => {
                retry_policy.store_has_responded.store(true, Ordering::Relaxed);
                pending.finish();
                return Ok(value);
            }
            Err(error) => error,
        };

        tries += 1;
        // A proxy, or a response without a body, reports throttling as a plain server error.
        let fault = error.store_fault();
        if tries == 1 && matches!(fault, Some(StoreFault::Slow | StoreFault::Unavailable)) {
            retry_policy.throttled_requests.fetch_add(1, Ordering::Relaxed);
        }

        // One silent connection to a working backend would otherwise use up the time for retries.
        if tries == 1 && retry_policy.store_has_responded.load(Ordering::Relaxed) {
            failing_since = pending.elapsed();
        }

        let delay = retry_policy.backoff.pause(tries, random_jitter());
        if pending.elapsed().saturating_sub(failing_since) + delay
            >= retry_policy.retry_duration_for(&error, bytes)
        {
            return Err(stop_retrying(retry_policy, pending, error));
        }

        tracing::debug!(%error, tries, "retrying");
        pending.record_failure(&error);
        pending.await_reporting_delays(tokio::time::sleep(delay)).await;
    }
}

/// Ends a request that is not retried any further, and returns its error.
///
/// A permanent error from the backend counts as a response. A transient error is annotated with
/// the time spent retrying.
fn stop_retrying(retry_policy: &RetryPolicy, pending: PendingRequest, error: Error) -> Error {
    if error.is_permanent() {
        if error.store_fault().is_some() {
            retry_policy.store_has_responded.store(true, Ordering::Relaxed);
        }
        pending.finish();
        return error;
    }
    error.with_retry_time(pending.elapsed())
}

/// Runs one request with the request timeout. Some backends have no timeout of their own, such as a
/// network file system whose server is down.
pub(crate) async fn with_timeout<T>(
    retry_policy: &RetryPolicy,
    operation: &'static str,
    key: &impl std::fmt::Display,
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<T> {
    run_with_timeout(retry_policy.request_timeout, operation, key, request).await
}

/// Runs an upload request that the backend's client retries internally. The timeout covers all
/// attempts.
pub(crate) async fn with_total_timeout<T>(
    retry_policy: &RetryPolicy,
    operation: &'static str,
    key: &impl std::fmt::Display,
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<T> {
    run_with_timeout(
        retry_policy.request_timeout + retry_policy.retry_duration,
        operation,
        key,
        request,
    )
    .await
}

/// Runs `request`, and converts a timeout, a panic or a backend error into an [`Error`]. The
/// timeout starts again whenever a transfer makes progress.
async fn run_with_timeout<T>(
    timeout: Duration,
    operation: &'static str,
    key: &impl std::fmt::Display,
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<T> {
    // The box keeps the futures of all callers small, which unoptimized builds copy on the stack.
    match unless_stalled(timeout, Box::pin(catch_panic(request))).await {
        Some(result) => result?.map_err(|source| Error::from_store_error(operation, key, source)),
        None => {
            let source = Box::new(RequestTimeout(timeout));
            let source = object_store::Error::Generic { store: "etcdr", source };
            Err(Error::from_store_error(operation, key, source))
        }
    }
}

/// Like [`catch_panic`], but flattens the result of a fallible future.
async fn catch_panic_and_flatten<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    catch_panic(future).await?
}

/// Converts a panic in `future` into an error, so that a library's panic does not end the task.
pub(super) async fn catch_panic<T>(future: impl Future<Output = T>) -> Result<T> {
    AssertUnwindSafe(future).catch_unwind().await.map_err(|panic| panic_to_error(panic.as_ref()))
}

/// Converts a panic payload into an [`Error::Panicked`] with a short, redacted message.
pub(crate) fn panic_to_error(panic: &(dyn std::any::Any + Send)) -> Error {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    let text = text.unwrap_or("panic without a message");
    let what = hide_in_answer(text).chars().take(200).collect();
    Error::Panicked { what }
}

/// Decides the retries of upload parts, which only object_store can resend.
#[async_trait]
impl object_store::retry::RetryPolicy for RetryPolicy {
    async fn retry(&self, context: RetryContext) -> bool {
        let Some(delay) =
            self.upload_part_retry_delay(&context.failure, context.attempt, context.elapsed)
        else {
            return false;
        };
        tracing::debug!(failure = ?context.failure, "retrying an upload part");
        tokio::time::sleep(delay).await;
        true
    }
}

impl RetryPolicy {
    /// Returns the delay before an upload part is resent, or `None` if it must not be retried.
    pub(crate) fn upload_part_retry_delay(
        &self,
        failure: &RetryFailure,
        attempt: usize,
        elapsed: Duration,
    ) -> Option<Duration> {
        let is_transient = match failure {
            // A failure with a success status has an error in its body, and counts as a server
            // error. A backend that lacks a feature (501) will not gain it.
            RetryFailure::Status(status) => {
                status.is_success()
                    || status.is_server_error() && *status != http::StatusCode::NOT_IMPLEMENTED
                    || matches!(status.as_u16(), 408 | 429)
            }
            RetryFailure::Transport(_) => true,
            _ => false,
        };

        let delay = self.backoff.pause(u32::try_from(attempt).unwrap_or(u32::MAX), random_jitter());
        (is_transient && elapsed + delay < self.retry_duration).then_some(delay)
    }
}

// Notifications about slow requests. They let a command or the agent report the duration and cause
// of a delay while it lasts, instead of only at the end.

/// The time after which a pending request is first reported as slow.
const SLOW_REQUEST_THRESHOLD: Duration = Duration::from_secs(10);
/// The interval between reports about the same delay.
const SLOW_REQUEST_REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// The slowest expected transfer rate. The first report is postponed by the time that the body
/// takes at this rate.
const MIN_TRANSFER_BYTES_PER_SECOND: u64 = 256 << 10;

/// A notification about requests that are waiting for the storage backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreWait {
    /// One or more requests are still waiting.
    Waiting {
        /// The time for which the oldest request has been waiting.
        so_far: Duration,
        /// The error of the last failed attempt, or `None` if the first attempt is still pending.
        why: Option<String>,
    },
    /// The backend has responded, and no slow requests remain.
    Over {
        /// The time for which the last slow request waited.
        after: Duration,
    },
    /// The last slow request was abandoned.
    GivenUp {
        /// The time for which the request waited.
        after: Duration,
    },
}

/// A callback that receives [`StoreWait`] notifications.
type SlowRequestListener = dyn Fn(&StoreWait) + Send + Sync;

/// Notifies a listener of slow storage requests. The default value has no listener.
///
/// Cloning is cheap, and clones share their state.
#[derive(Clone, Default)]
pub struct StoreWatch(Option<Arc<StoreWatchState>>);

struct StoreWatchState {
    listener: Box<SlowRequestListener>,
    slow_requests: Mutex<SlowRequests>,
}

/// The requests that have been waiting long enough to be reported.
#[derive(Default)]
struct SlowRequests {
    /// The most recently assigned request ID.
    last_id: u64,
    /// The start time of each slow request, by request ID.
    start_times: BTreeMap<u64, Instant>,
    last_reported_at: Option<Instant>,
    /// The most recent error of any request.
    last_error: Option<String>,
}

impl StoreWatch {
    /// Creates a watch that calls `listener`, possibly from any thread.
    pub fn new(listener: impl Fn(&StoreWait) + Send + Sync + 'static) -> Self {
        let listener = Box::new(listener);
        Self(Some(Arc::new(StoreWatchState { listener, slow_requests: Mutex::default() })))
    }

    /// Starts tracking a request that transfers `bytes` bytes.
    pub(crate) fn start_request(&self, bytes: u64) -> PendingRequest {
        let report_delay =
            SLOW_REQUEST_THRESHOLD + Duration::from_secs(bytes / MIN_TRANSFER_BYTES_PER_SECOND);
        let started_at = Instant::now();
        PendingRequest {
            watch: self.clone(),
            started_at,
            next_report_at: started_at + report_delay,
            slow_request_id: None,
            last_error: None,
        }
    }

    fn lock_slow_requests(&self) -> Option<(&StoreWatchState, MutexGuard<'_, SlowRequests>)> {
        let shared = self.0.as_deref()?;
        Some((shared, shared.slow_requests.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}

impl std::fmt::Debug for StoreWatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_some() { "StoreWatch(heard)" } else { "StoreWatch(unheard)" })
    }
}

/// Tracks one request across all its attempts, and reports it to a [`StoreWatch`] if it is slow.
pub(crate) struct PendingRequest {
    watch: StoreWatch,
    started_at: Instant,
    next_report_at: Instant,
    /// The request's ID in [`SlowRequests`], or `None` if the request is not slow yet.
    slow_request_id: Option<u64>,
    last_error: Option<String>,
}

impl PendingRequest {
    pub(crate) fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Records the error of the latest attempt.
    pub(crate) fn record_failure(&mut self, error: &impl std::fmt::Display) {
        self.last_error = Some(error.to_string());
        if let Some((_, mut slow_requests)) = self.watch.lock_slow_requests() {
            slow_requests.last_error.clone_from(&self.last_error);
        }
    }

    /// Awaits `future`, and periodically notifies the listener if the request is slow.
    pub(crate) async fn await_reporting_delays<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        loop {
            tokio::select! {
                output = &mut future => return output,
                () = tokio::time::sleep_until(self.next_report_at) => self.report_waiting(),
            }
        }
    }

    fn report_waiting(&mut self) {
        self.next_report_at = Instant::now() + SLOW_REQUEST_REPORT_INTERVAL;
        let Some((shared, mut slow_requests)) = self.watch.lock_slow_requests() else { return };

        let id = *self.slow_request_id.get_or_insert_with(|| {
            slow_requests.last_id += 1;
            slow_requests.last_id
        });
        slow_requests.start_times.insert(id, self.started_at);

        // Send only one report per interval, however many requests are waiting.
        if slow_requests
            .last_reported_at
            .is_some_and(|reported_at| reported_at.elapsed() < SLOW_REQUEST_REPORT_INTERVAL)
        {
            return;
        }

        slow_requests.last_reported_at = Some(Instant::now());
        let why = self.last_error.clone().or_else(|| slow_requests.last_error.clone());
        let oldest = slow_requests.start_times.values().min().copied().unwrap_or(self.started_at);
        drop(slow_requests);
        let so_far = oldest.elapsed();
        (shared.listener)(&StoreWait::Waiting { so_far, why });
    }

    /// Ends the request after the backend has responded, with either a result or a permanent error.
    pub(crate) fn finish(mut self) {
        self.unregister(|after| StoreWait::Over { after });
    }

    /// Unregisters the request. If it was the last slow request, sends the listener the event from
    /// `make_event`.
    fn unregister(&mut self, make_event: impl FnOnce(Duration) -> StoreWait) {
        let Some(id) = self.slow_request_id.take() else { return };
        let Some((shared, mut slow_requests)) = self.watch.lock_slow_requests() else { return };
        slow_requests.start_times.remove(&id);
        let was_last = slow_requests.start_times.is_empty();
        if was_last {
            slow_requests.last_reported_at = None;
            slow_requests.last_error = None;
        }

        drop(slow_requests);
        if was_last {
            (shared.listener)(&make_event(self.started_at.elapsed()));
        }
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        self.unregister(|after| StoreWait::GivenUp { after });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use super::*;

    fn store_error(text: &str) -> Error {
        let source = object_store::Error::Generic { store: "S3", source: text.into() };
        Error::from_store_error("read", "k", source)
    }

    fn default_policy() -> RetryPolicy {
        RetryPolicy::new(Duration::from_millis(200), DEFAULT_RETRY_DURATION)
    }

    #[tokio::test(start_paused = true)]
    async fn request_succeeds_after_ten_second_outage() {
        for text in ["broken off", "tcp connect error: Connection refused"] {
            let started_at = Instant::now();
            let retry_policy = default_policy();
            let operation = || async {
                if started_at.elapsed() < Duration::from_secs(10) {
                    Err(store_error(text))
                } else {
                    Ok(7)
                }
            };
            assert_eq!(with_retries(&retry_policy, operation).await.unwrap(), 7, "{text}");
        }
    }

    /// Each case has the error text, whether the backend has responded before, and the expected
    /// retry duration in seconds.
    #[tokio::test(start_paused = true)]
    async fn retries_are_limited_by_time() {
        let refused = "tcp connect error: Connection refused";
        let cases = [("broken off", false, 60), (refused, true, 60), (refused, false, 15)];
        for (text, has_responded, expected_seconds) in cases {
            let retry_policy = default_policy();
            let tries = AtomicU32::new(0);
            retry_policy.store_has_responded.store(has_responded, Ordering::Relaxed);
            let started_at = Instant::now();
            let operation = || async {
                tries.fetch_add(1, Ordering::Relaxed);
                Err::<(), _>(store_error(text))
            };

            let error = with_retries(&retry_policy, operation).await.unwrap_err();
            let elapsed_seconds = started_at.elapsed().as_secs();
            assert!(
                (expected_seconds - 4..=expected_seconds).contains(&elapsed_seconds),
                "{text}: {elapsed_seconds} s"
            );
            assert!(error.to_string().contains("(gave up after"), "{error}");
            let tries = tries.into_inner();
            assert!((8..=200).contains(&tries), "{tries} tries are a loop, or too few");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_connection_is_replaced_once_if_the_backend_has_responded() {
        for (has_responded, silent_tries, succeeds) in
            [(true, 1, true), (true, 2, false), (false, 1, false)]
        {
            let policy = default_policy();
            policy.store_has_responded.store(has_responded, Ordering::Relaxed);
            let tries = AtomicU32::new(0);
            let request = || async {
                if tries.fetch_add(1, Ordering::Relaxed) < silent_tries {
                    std::future::pending::<()>().await;
                }
                Ok(())
            };
            let result =
                with_retries(&policy, || with_timeout(&policy, "read", &"k", request())).await;
            assert_eq!(result.is_ok(), succeeds, "{has_responded}, {silent_tries}");
        }
    }

    #[test]
    fn only_small_reads_from_a_failing_disk_give_up_early() {
        for (operation, bytes, seconds) in [("read", 0, 2), ("read", 1, 60), ("upload", 0, 60)] {
            let source = Box::new(std::io::Error::from_raw_os_error(5));
            let source = object_store::Error::Generic { store: "LocalFileSystem", source };
            let error = Error::from_store_error(operation, "k", source);
            assert_eq!(default_policy().retry_duration_for(&error, bytes).as_secs(), seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn permanent_error_is_not_retried() {
        let tries = AtomicU32::new(0);
        let operation = || async {
            tries.fetch_add(1, Ordering::Relaxed);
            Err::<(), _>(store_error("<Code>ExpiredToken</Code>"))
        };
        with_retries(&default_policy(), operation).await.unwrap_err();
        assert_eq!(tries.into_inner(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_request_counts_once() {
        for (text, count) in [("<Code>SlowDown</Code>", 1), ("<Code>AccessDenied</Code>", 0)] {
            let policy = default_policy();
            with_retries(&policy, || async { Err::<(), _>(store_error(text)) }).await.unwrap_err();
            assert_eq!(policy.throttled_requests(), count, "{text}");
        }
    }

    #[tokio::test]
    async fn library_panic_becomes_error() {
        let operation = || async {
            assert!(std::hint::black_box(false), "request must be valid");
            Ok(())
        };
        let error = with_retries(&default_policy(), operation).await.unwrap_err();
        assert!(matches!(&error, Error::Panicked { what } if what.contains("must be valid")));
    }

    #[test]
    fn upload_parts_are_retried_for_the_retry_duration() {
        let status = |code| RetryFailure::Status(http::StatusCode::from_u16(code).unwrap());
        let timeout = RetryFailure::Transport(object_store::client::HttpErrorKind::Timeout);
        let cases = [
            (status(503), 1, 0, true),
            (status(200), 30, 40, true),
            (timeout, 1, 30, true),
            (status(403), 1, 0, false),
            (status(501), 1, 0, false),
            (status(503), 1, 60, false),
        ];
        for (failure, attempt, seconds, is_retried) in cases {
            let elapsed = Duration::from_secs(seconds);
            let delay = default_policy().upload_part_retry_delay(&failure, attempt, elapsed);
            assert_eq!(delay.is_some(), is_retried, "{failure:?} {seconds}");
        }
    }

    fn recording_watch() -> (StoreWatch, Arc<Mutex<Vec<StoreWait>>>) {
        let events = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&events);
        (StoreWatch::new(move |event| recorded.lock().unwrap().push(event.clone())), events)
    }

    #[tokio::test(start_paused = true)]
    async fn slow_request_is_reported_after_ten_seconds_and_when_it_ends() {
        let (watch, events) = recording_watch();
        let mut quick = watch.start_request(0);
        quick.await_reporting_delays(tokio::time::sleep(Duration::from_secs(9))).await;
        quick.finish();
        assert!(events.lock().unwrap().is_empty());

        let mut slow = watch.start_request(0);
        let mut concurrent = watch.start_request(0);
        slow.record_failure(&"connection refused");
        tokio::join!(
            slow.await_reporting_delays(tokio::time::sleep(Duration::from_secs(45))),
            concurrent.await_reporting_delays(tokio::time::sleep(Duration::from_secs(20))),
        );
        concurrent.finish();
        slow.finish();

        let second = Duration::from_secs(1);
        let why = Some("connection refused".to_owned());
        assert_eq!(
            *events.lock().unwrap(),
            [
                StoreWait::Waiting { so_far: 10 * second, why: why.clone() },
                StoreWait::Waiting { so_far: 40 * second, why },
                StoreWait::Over { after: 45 * second },
            ]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn large_request_is_reported_later_and_dropping_it_gives_up() {
        let (watch, events) = recording_watch();
        let mut large = watch.start_request(8 << 20);
        large.await_reporting_delays(tokio::time::sleep(Duration::from_secs(40))).await;
        assert!(events.lock().unwrap().is_empty());

        large.await_reporting_delays(tokio::time::sleep(Duration::from_secs(10))).await;
        drop(large);
        assert!(matches!(
            events.lock().unwrap().as_slice(),
            [StoreWait::Waiting { .. }, StoreWait::GivenUp { .. }]
        ));
    }
}
