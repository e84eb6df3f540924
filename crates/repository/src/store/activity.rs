//! Observes the HTTP traffic of one storage request: whether its transfer is making progress, and
//! the time at which the server responded.
//!
//! object_store offers no way to pass this information from the HTTP client to its caller, so they
//! share it through a task-local variable.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use futures_util::StreamExt as _;
use http::HeaderMap;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, SizeHint};
use object_store::PutPayload;
use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use crate::error::RequestTimeout;

/// The amount of data whose transmission counts as progress.
const PROGRESS_STEP_BYTES: usize = 64 << 10;

tokio::task_local! {
    static CURRENT: Arc<Activity>;
}

/// The observations about a request. They also apply to the requests that enclose it.
#[derive(Debug)]
struct Activity {
    enclosing: Option<Arc<Self>>,
    observed: Mutex<Observed>,
}

#[derive(Debug, Clone, Copy)]
struct Observed {
    last_progress: Instant,
    server_time: Option<DateTime<Utc>>,
}

impl Activity {
    fn start() -> Arc<Self> {
        let observed = Observed { last_progress: Instant::now(), server_time: None };
        Arc::new(Self { enclosing: Self::current(), observed: Mutex::new(observed) })
    }

    fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    fn observed(&self) -> Observed {
        *self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, update: &dyn Fn(&mut Observed)) {
        for activity in std::iter::successors(Some(self), |activity| activity.enclosing.as_deref())
        {
            update(&mut activity.observed.lock().unwrap_or_else(PoisonError::into_inner));
        }
    }

    fn record_progress(&self) {
        self.record(&|observed| observed.last_progress = Instant::now());
    }

    /// Completes when there has been no progress for `timeout`.
    async fn stalled(&self, timeout: Duration) {
        loop {
            let Some(deadline) = self.observed().last_progress.checked_add(timeout) else {
                return std::future::pending().await;
            };
            if deadline <= Instant::now() {
                return;
            }
            sleep_until(deadline).await;
        }
    }
}

/// Runs `request`. Returns `None` if it neither completes nor makes progress for `timeout`.
pub(super) async fn unless_stalled<T>(
    timeout: Duration,
    request: impl Future<Output = T>,
) -> Option<T> {
    let activity = Activity::start();
    tokio::select! {
        biased;
        result = CURRENT.scope(Arc::clone(&activity), request) => Some(result),
        () = activity.stalled(timeout) => None,
    }
}

/// Runs `request`, and returns the server's time according to the last HTTP response.
pub(super) async fn server_time_of(request: impl Future) -> Option<DateTime<Utc>> {
    let activity = Activity::start();
    CURRENT.scope(Arc::clone(&activity), request).await;
    activity.observed().server_time
}

pub(super) fn timeout_error(timeout: Duration) -> HttpError {
    HttpError::new(HttpErrorKind::Timeout, RequestTimeout(timeout))
}

/// Returns the length of the byte range that a request asks for, or 0 if it has none.
pub(super) fn requested_range_len(headers: &HeaderMap) -> usize {
    let length = || {
        let range = headers.get(http::header::RANGE)?.to_str().ok()?;
        let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
        last.parse::<usize>().ok()?.checked_sub(first.parse().ok()?)?.checked_add(1)
    };
    length().unwrap_or(0)
}

/// Records the time of a response, and makes its body fail after `timeout` without progress. Only
/// the first `expected_bytes` count as progress, so that an endless body ends too.
pub(super) fn observe_response(
    response: HttpResponse,
    expected_bytes: usize,
    timeout: Duration,
) -> HttpResponse {
    let activity = Activity::start();
    let date = response.headers().get(http::header::DATE).and_then(|date| date.to_str().ok());
    if let Some(time) = date.and_then(|date| DateTime::parse_from_rfc2822(date).ok()) {
        activity.record(&|observed| observed.server_time = Some(time.to_utc()));
    }

    let deadline = Box::pin(sleep(timeout));
    response.map(|body| {
        let body = ObservedBody { body, received: 0, expected_bytes, activity, timeout, deadline };
        HttpResponseBody::new(body)
    })
}

struct ObservedBody {
    body: HttpResponseBody,
    received: usize,
    expected_bytes: usize,
    activity: Arc<Activity>,
    timeout: Duration,
    deadline: Pin<Box<Sleep>>,
}

impl Body for ObservedBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        if self.deadline.as_mut().poll(context).is_ready() {
            return Poll::Ready(Some(Err(timeout_error(self.timeout))));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));

        let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        let received = self.received.saturating_add(data.map_or(0, Bytes::len));
        let has_stepped = received / PROGRESS_STEP_BYTES > self.received / PROGRESS_STEP_BYTES;
        self.received = received;
        if has_stepped && received <= self.expected_bytes {
            self.activity.record_progress();
            self.deadline = Box::pin(sleep(self.timeout));
        }
        Poll::Ready(frame)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A piece of a request body. The HTTP client drops it after writing it to the connection.
struct BodyPiece(Bytes, Arc<Activity>);

impl AsRef<[u8]> for BodyPiece {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for BodyPiece {
    fn drop(&mut self) {
        self.1.record_progress();
    }
}

/// Returns `request` with a body that reports its progress to [`unless_stalled`].
pub(super) async fn with_progress_reports(request: HttpRequest) -> HttpRequest {
    // Only object data is sent as a stream, with an explicit length.
    let is_upload = request.body().as_bytes().is_none()
        && request.body().content_length() > PROGRESS_STEP_BYTES;
    let Some(activity) = Activity::current().filter(|_| is_upload) else { return request };

    let (parts, body) = request.into_parts();
    let mut chunks = body.into_data_stream();
    let mut pieces = Vec::new();
    while let Some(Ok(mut chunk)) = chunks.next().await {
        while !chunk.is_empty() {
            let piece = chunk.split_to(chunk.len().min(PROGRESS_STEP_BYTES));
            pieces.push(Bytes::from_owner(BodyPiece(piece, Arc::clone(&activity))));
        }
    }
    HttpRequest::from_parts(parts, PutPayload::from_iter(pieces).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a body of ten pieces, one every `pause`, inside two nested timeouts of 30 seconds.
    async fn upload(pause: Duration) -> Option<usize> {
        let timeout = Duration::from_secs(30);
        let send = async {
            let body = PutPayload::from(vec![0; 10 * PROGRESS_STEP_BYTES]);
            let request = with_progress_reports(HttpRequest::new(body.into())).await;
            let mut frames = request.into_body().into_data_stream().collect::<Vec<_>>().await;
            let mut sent = 0;
            for frame in frames.drain(..) {
                sleep(pause).await;
                sent += frame.unwrap().len();
            }
            sent
        };
        unless_stalled(timeout, unless_stalled(timeout, send)).await.flatten()
    }

    #[tokio::test(start_paused = true)]
    async fn upload_times_out_only_without_progress() {
        assert_eq!(upload(Duration::from_secs(29)).await, Some(10 * PROGRESS_STEP_BYTES));
        assert_eq!(upload(Duration::from_secs(31)).await, None);
    }
}
