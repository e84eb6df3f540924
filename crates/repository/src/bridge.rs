//! Streams data between async and blocking code.
//!
//! zstd, age, SHA-256 and the restore engine block, whereas storage backends are async. Blocking
//! work runs on the runtime's blocking threads, never on the threads that drive requests. Every
//! channel between the two sides is bounded. A stage that stops drops its end of the channel,
//! which also stops the neighboring stages.

use std::future::Future;
use std::sync::mpsc::sync_channel;

use bytes::Bytes;
use etcdr_schemas::{RunningSha256, Sha256Digest};
use futures_util::{Stream, StreamExt};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::error::{Error, Result};

/// A handle to a task that runs on a blocking thread.
pub(crate) struct BlockingTask<T>(JoinHandle<Result<T>>);

/// Runs `work` on one of the runtime's blocking threads.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    handle: &Handle,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> BlockingTask<T> {
    BlockingTask(handle.spawn_blocking(work))
}

impl<T> BlockingTask<T> {
    /// Waits for the task's result. A panic is returned as [`Error::Worker`].
    pub(crate) async fn join(self) -> Result<T> {
        flatten_join_result(self.0.await)
    }
}

/// Flattens the result of joining a task. A panic or cancellation becomes [`Error::Worker`].
pub(crate) fn flatten_join_result<T>(
    outcome: Result<Result<T>, tokio::task::JoinError>,
) -> Result<T> {
    outcome.unwrap_or_else(|error| Err(Error::Worker(error.to_string())))
}

/// Runs `work` on the runtime and blocks the current thread until it finishes.
///
/// If the runtime shuts down and drops `work`, this returns [`Error::Stopped`] instead of
/// panicking.
pub(crate) fn block_on<T: Send + 'static>(
    handle: &Handle,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let (sender, receiver) = sync_channel(1);
    handle.spawn(async move {
        // If the receiver has been dropped, the result is no longer needed.
        let _ = sender.send(work.await);
    });
    receiver.recv().unwrap_or(Err(Error::Stopped))
}

/// Returns the size and SHA-256 of `stream`. The hashing runs on blocking threads.
pub(crate) async fn hash_stream(
    stream: impl Stream<Item = Result<Bytes>>,
) -> Result<(u64, Sha256Digest)> {
    let handle = Handle::current();
    let mut stream = std::pin::pin!(stream);
    let mut hasher = RunningSha256::new();
    let mut size = 0u64;

    while let Some(chunk) = stream.next().await {
        let chunk = chunk?;
        size = size.saturating_add(chunk.len() as u64);
        let update = move || {
            hasher.update(&chunk);
            Ok(hasher)
        };
        hasher = spawn_blocking(&handle, update).join().await?;
    }

    Ok((size, hasher.finish()))
}
