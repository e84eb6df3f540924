//! Receives etcd's snapshot stream, and detects truncation, stalls and inconsistent framing.
//!
//! etcd sends the database as a series of blobs, each with the number of bytes that remain. After
//! the blob with 0 bytes remaining, a final message contains the 32-byte SHA-256 of the database.
//!
//! The etcd server ignores its own read errors and then sends empty blobs forever. An open stream
//! is therefore not necessarily healthy, and only received bytes count as progress.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use etcdr_schemas::Sha256Digest;
use etcdr_schemas::pb::etcd::SnapshotResponse;
use futures_util::{Stream, StreamExt};
use tokio::time::{Instant, Sleep};
use tonic::{Status, Streaming};

use crate::call;
use crate::call_context::{self, RpcErrorContext};
use crate::error::Error;

const SHA256_TRAILER_LEN: u64 = Sha256Digest::LEN as u64;
/// The number of empty messages that one poll handles before it yields, so that an endless series
/// of them cannot monopolize the runtime's thread.
const MAX_EMPTY_MESSAGES_PER_POLL: u32 = 64;

/// A stream of snapshot data from one member: the database followed by its 32-byte SHA-256, exactly
/// as `etcdctl snapshot save` writes it.
///
/// The consumer is responsible for verifying the checksum. Memory use is bounded by the
/// connection's flow-control window. The stream ends only after the complete file or an error.
pub struct SnapshotStream {
    messages: SnapshotResponseStream,
    message_validator: SnapshotMessageValidator,
    /// The first blob, which is read ahead to learn the snapshot's size.
    first_blob: Option<Bytes>,
    context: RpcErrorContext,
    stall_timeout: Duration,
    /// The timer that fires when the stream has stalled.
    stall_timer: Pin<Box<Sleep>>,
    /// Whether the consumer is waiting for data. Only this waiting time counts toward a stall.
    is_waiting_for_data: bool,
    has_ended: bool,
}

type SnapshotResponseStream = Pin<Box<dyn Stream<Item = Result<SnapshotResponse, Status>> + Send>>;

impl std::fmt::Debug for SnapshotStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotStream")
            .field("framing", &self.message_validator)
            .finish_non_exhaustive()
    }
}

impl SnapshotStream {
    /// Wraps the responses to a Snapshot RPC, and waits for the first blob.
    pub(crate) async fn start(
        messages: Streaming<SnapshotResponse>,
        context: RpcErrorContext,
        stall_timeout: Duration,
    ) -> Result<Self, Error> {
        Self::from_messages(Box::pin(messages), context, stall_timeout).await
    }

    async fn from_messages(
        messages: SnapshotResponseStream,
        context: RpcErrorContext,
        stall_timeout: Duration,
    ) -> Result<Self, Error> {
        let mut stream = Self {
            messages,
            message_validator: SnapshotMessageValidator::default(),
            first_blob: None,
            context,
            stall_timeout,
            stall_timer: Box::pin(tokio::time::sleep(stall_timeout)),
            is_waiting_for_data: true,
            has_ended: false,
        };

        stream.first_blob = match stream.next().await {
            Some(Ok(blob)) => Some(blob),
            // Before the first byte, report the cause itself rather than a truncated stream.
            Some(Err(Error::SnapshotTruncated { cause: Some(cause), .. })) => return Err(*cause),
            Some(Err(error)) => return Err(error),
            None => None,
        };
        Ok(stream)
    }

    /// Returns the size of the snapshot file in bytes, including the checksum.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.message_validator.expected_bytes()
    }

    /// Returns the size of the database in bytes.
    #[must_use]
    pub fn db_size(&self) -> u64 {
        self.message_validator.db_size.unwrap_or(0)
    }

    /// Returns the storage version, or `None` before etcd 3.6.
    #[must_use]
    pub fn storage_version(&self) -> Option<&str> {
        self.message_validator.version.as_deref()
    }

    fn end_with_error(&mut self, error: Error) -> Poll<Option<Result<Bytes, Error>>> {
        self.has_ended = true;
        Poll::Ready(Some(Err(error)))
    }

    fn truncated_error(&self, cause: Option<Error>) -> Error {
        Error::SnapshotTruncated {
            endpoint: self.context.endpoint.clone(),
            got: self.message_validator.received_bytes,
            expected: self.message_validator.expected_bytes(),
            cause: cause.map(Box::new),
        }
    }

    fn stalled_error(&self) -> Error {
        Error::SnapshotStalled {
            endpoint: self.context.endpoint.clone(),
            got: self.message_validator.received_bytes,
            expected: self.message_validator.expected_bytes(),
            after: self.stall_timeout,
        }
    }

    /// Handles the end of the response stream, which is an error unless the snapshot is complete.
    fn handle_end_of_stream(&mut self) -> Poll<Option<Result<Bytes, Error>>> {
        self.has_ended = true;
        if self.message_validator.is_complete {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(Err(self.truncated_error(None))))
    }

    /// Restarts the stall timer, unless the consumer is already waiting.
    fn start_stall_timer(&mut self) {
        if !self.is_waiting_for_data {
            self.is_waiting_for_data = true;
            let deadline = Instant::now() + self.stall_timeout;
            self.stall_timer.as_mut().reset(deadline);
        }
    }
}

impl Stream for SnapshotStream {
    type Item = Result<Bytes, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if let Some(first_blob) = this.first_blob.take() {
            return Poll::Ready(Some(Ok(first_blob)));
        }
        if this.has_ended {
            return Poll::Ready(None);
        }

        this.start_stall_timer();
        for _ in 0..MAX_EMPTY_MESSAGES_PER_POLL {
            // Check the deadline before every message, not just when none is ready, so that an
            // endless series of empty messages also counts as a stall.
            if this.stall_timer.as_mut().poll(cx).is_ready() {
                let error = this.stalled_error();
                return this.end_with_error(error);
            }

            let message = match this.messages.as_mut().poll_next(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) => return this.handle_end_of_stream(),
                Poll::Ready(Some(Err(status))) => {
                    let cause = this.context.grpc_status_error(call::SNAPSHOT.name, &status);
                    let error = this.truncated_error(Some(cause));
                    return this.end_with_error(error);
                }
                Poll::Ready(Some(Ok(message))) => message,
            };

            match this.message_validator.accept_message(message) {
                Ok(None) => {}
                Ok(Some(blob)) => {
                    this.is_waiting_for_data = false;
                    return Poll::Ready(Some(Ok(blob)));
                }
                Err(error) => {
                    let error = Error::SnapshotFraming {
                        endpoint: this.context.endpoint.clone(),
                        got: this.message_validator.received_bytes,
                        what: error.to_string(),
                    };
                    return this.end_with_error(error);
                }
            }
        }

        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// The progress of a snapshot stream, used to check each message against the previous ones.
#[derive(Debug, Default)]
struct SnapshotMessageValidator {
    /// The database size in bytes, or `None` before the first message.
    db_size: Option<u64>,
    /// The number of database bytes that have not arrived yet.
    remaining_db_bytes: u64,
    /// The number of bytes received so far, including the checksum.
    received_bytes: u64,
    is_complete: bool,
    version: Option<String>,
}

/// An inconsistency between a snapshot message and the previous messages.
#[derive(Debug, thiserror::Error)]
enum SnapshotMessageError {
    #[error("the server sent {0} unexpected bytes after the final checksum")]
    DataAfterChecksum(u64),
    #[error("the reported database size does not fit in 64 bits")]
    TooLarge,
    #[error("the reported database size is zero")]
    EmptyDatabase,
    #[error(
        "inconsistent byte counts: the server reported {before} bytes remaining, sent {len} \
         bytes, and then reported {remaining} bytes remaining"
    )]
    InconsistentRemaining { len: u64, before: u64, remaining: u64 },
    #[error("the server reported {0} bytes remaining after the end of the database")]
    RemainingAfterDatabase(u64),
    #[error("the checksum is {0} bytes long instead of {SHA256_TRAILER_LEN}")]
    ChecksumLength(u64),
}

impl SnapshotMessageValidator {
    /// Returns the size of the snapshot file including the checksum, or 0 before the first message.
    fn expected_bytes(&self) -> u64 {
        self.db_size.map_or(0, |db_size| db_size.saturating_add(SHA256_TRAILER_LEN))
    }

    /// Validates the next message and returns its blob, or `None` if the blob is empty.
    fn accept_message(
        &mut self,
        message: SnapshotResponse,
    ) -> Result<Option<Bytes>, SnapshotMessageError> {
        let SnapshotResponse { remaining_bytes, blob, version } = message;
        let len = blob.len() as u64;

        if self.is_complete {
            return Err(SnapshotMessageError::DataAfterChecksum(len));
        }
        if self.db_size.is_some() && self.remaining_db_bytes == 0 {
            return self.accept_checksum(remaining_bytes, blob);
        }

        self.accept_data(remaining_bytes, len)?;
        if self.version.is_none() && !version.is_empty() {
            self.version = Some(call_context::sanitize_server_value(&version));
        }
        Ok((len > 0).then_some(blob))
    }

    fn accept_data(&mut self, remaining: u64, len: u64) -> Result<(), SnapshotMessageError> {
        let before = match self.db_size {
            Some(_) => self.remaining_db_bytes,
            None => remaining.checked_add(len).ok_or(SnapshotMessageError::TooLarge)?,
        };
        if before == 0 {
            return Err(SnapshotMessageError::EmptyDatabase);
        }
        if remaining.checked_add(len) != Some(before) {
            return Err(SnapshotMessageError::InconsistentRemaining { len, before, remaining });
        }

        self.db_size.get_or_insert(before);
        self.remaining_db_bytes = remaining;
        self.received_bytes += len;
        Ok(())
    }

    fn accept_checksum(
        &mut self,
        remaining: u64,
        blob: Bytes,
    ) -> Result<Option<Bytes>, SnapshotMessageError> {
        let len = blob.len() as u64;
        if remaining != 0 {
            return Err(SnapshotMessageError::RemainingAfterDatabase(remaining));
        }

        match len {
            0 => Ok(None),
            SHA256_TRAILER_LEN => {
                self.received_bytes += len;
                self.is_complete = true;
                Ok(Some(blob))
            }
            _ => Err(SnapshotMessageError::ChecksumLength(len)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    const STALL_TIMEOUT: Duration = Duration::from_secs(30);

    fn message(remaining_bytes: u64, len: usize) -> SnapshotResponse {
        SnapshotResponse { remaining_bytes, blob: vec![7; len].into(), version: String::new() }
    }

    async fn read_stream(messages: SnapshotResponseStream) -> Result<u64, Error> {
        let context = RpcErrorContext { endpoint: "h:1".into(), ..RpcErrorContext::default() };
        let mut stream = SnapshotStream::from_messages(messages, context, STALL_TIMEOUT).await?;
        let mut bytes_read = 0;
        while let Some(chunk) = stream.next().await {
            bytes_read += chunk?.len() as u64;
        }
        assert_eq!(bytes_read, stream.total());
        assert!(stream.next().await.is_none(), "the end is the end");
        Ok(bytes_read)
    }

    async fn read_messages(messages: &[(u64, usize)]) -> Result<u64, Error> {
        let messages: Vec<_> =
            messages.iter().map(|(remaining, len)| Ok(message(*remaining, *len))).collect();
        read_stream(Box::pin(stream::iter(messages))).await
    }

    #[tokio::test]
    async fn complete_streams_are_read_in_full() {
        for messages in [
            &[(0, 100), (0, 32)][..],
            &[(50, 50), (0, 50), (0, 32)],
            &[(50, 50), (50, 0), (0, 50), (0, 0), (0, 32)],
            &[(100, 0), (0, 100), (0, 32)],
        ] {
            assert_eq!(read_messages(messages).await.unwrap(), 132, "{messages:?}");
        }
    }

    #[tokio::test]
    async fn streams_that_end_early_are_truncated() {
        for (messages, expected_counts) in [
            (&[][..], (0, 0)),
            (&[(50, 50)], (50, 132)),
            (&[(50, 50), (0, 50)], (100, 132)),
            (&[(50, 50), (0, 50), (0, 0)], (100, 132)),
        ] {
            match read_messages(messages).await {
                Err(Error::SnapshotTruncated { got, expected, cause: None, .. }) => {
                    assert_eq!((got, expected), expected_counts, "{messages:?}");
                }
                other => panic!("{messages:?}: {other:?}"),
            }
        }
    }

    #[tokio::test]
    async fn inconsistent_byte_counts_are_rejected() {
        for messages in [
            &[(0, 0)][..],
            &[(50, 50), (10, 50)],
            &[(50, 50), (50, 50)],
            &[(50, 50), (60, 50)],
            &[(50, 50), (0, 60)],
            &[(0, 100), (0, 31)],
            &[(0, 100), (0, 33)],
            &[(0, 100), (1, 32)],
            &[(0, 100), (0, 32), (0, 0)],
            &[(0, 100), (0, 32), (0, 32)],
            &[(u64::MAX, 1)],
        ] {
            let error = read_messages(messages).await.unwrap_err();
            assert!(matches!(error, Error::SnapshotFraming { .. }), "{messages:?}: {error}");
        }
    }

    #[tokio::test]
    async fn error_status_is_a_truncation_only_after_the_first_blob() {
        let interrupted = vec![Ok(message(50, 50)), Err(Status::unavailable("going down"))];
        let error = read_stream(Box::pin(stream::iter(interrupted))).await.unwrap_err();
        assert!(
            matches!(error, Error::SnapshotTruncated { cause: Some(_), got: 50, .. }),
            "{error}"
        );
        assert!(error.to_string().contains("going down"), "{error}");

        let denied = vec![Err(Status::permission_denied("etcdserver: permission denied"))];
        let error = read_stream(Box::pin(stream::iter(denied))).await.unwrap_err();
        assert!(matches!(error, Error::Denied { .. }), "{error}");

        // An error after the checksum still fails the stream, because etcd did not report success.
        let failed_after_checksum =
            vec![Ok(message(0, 9)), Ok(message(0, 32)), Err(Status::internal("oops"))];
        assert!(read_stream(Box::pin(stream::iter(failed_after_checksum))).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_stream_stalls() {
        let started_at = Instant::now();
        let silent = stream::iter(vec![Ok(message(50, 50))]).chain(stream::pending());
        let error = read_stream(Box::pin(silent)).await.unwrap_err();
        assert!(matches!(error, Error::SnapshotStalled { got: 50, expected: 132, .. }), "{error}");
        assert_eq!(started_at.elapsed().as_secs(), STALL_TIMEOUT.as_secs());
    }

    #[tokio::test]
    async fn endless_empty_blobs_count_as_a_stall() {
        let context = RpcErrorContext { endpoint: "h:1".into(), ..RpcErrorContext::default() };
        let empty = stream::once(async { Ok(message(50, 50)) })
            .chain(stream::repeat_with(|| Ok(message(50, 0))));
        let stall_timeout = Duration::from_millis(50);
        let mut stream =
            SnapshotStream::from_messages(Box::pin(empty), context, stall_timeout).await.unwrap();

        assert!(stream.next().await.unwrap().is_ok());
        let error = stream.next().await.unwrap().unwrap_err();
        assert!(matches!(error, Error::SnapshotStalled { got: 50, .. }), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_consumer_and_slow_server_do_not_cause_a_stall() {
        let slow = stream::unfold(0u64, |sent| async move {
            tokio::time::sleep(STALL_TIMEOUT - Duration::from_secs(1)).await;
            let next = match sent {
                0..100 => message(100 - sent - 10, 10),
                100 => message(0, 32),
                _ => return None,
            };
            Some((Ok(next), sent + 10))
        });

        let context = RpcErrorContext { endpoint: "h:1".into(), ..RpcErrorContext::default() };
        let mut stream =
            SnapshotStream::from_messages(Box::pin(slow), context, STALL_TIMEOUT).await.unwrap();
        let mut chunks = 0;
        while let Some(chunk) = stream.next().await {
            chunk.unwrap();
            chunks += 1;
            tokio::time::sleep(10 * STALL_TIMEOUT).await;
        }
        assert_eq!(chunks, 11);
    }
}
