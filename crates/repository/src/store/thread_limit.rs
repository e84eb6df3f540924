//! Applies an [`AccessLimit`] to the async operations in one local directory.
//!
//! A system call on an unresponsive mount cannot be cancelled, so a timeout only abandons its
//! thread. Without a limit, retries would use up the runtime's blocking threads, which all other
//! repositories need too.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use etcdr_schemas::file_watch::AccessLimit;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use object_store::{Error, Result};
use tokio::sync::Notify;
use tokio::time::Instant;

/// The number of operations that may be in progress in a directory.
const MAX_OPERATIONS: usize = 32;

/// The maximum number of a stream's items that one operation fetches.
const STREAM_BATCH_LEN: usize = 256;

/// The limit for one directory, which all of its users in this process share.
#[derive(Debug, Clone)]
pub(super) struct ThreadLimit {
    accesses: Arc<Mutex<AccessLimit>>,
    finished: Arc<Notify>,
}

/// An operation that counts against a limit until it is dropped.
struct Permit(ThreadLimit);

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.accesses().finish(Instant::now().into_std());
        self.0.finished.notify_one();
    }
}

impl ThreadLimit {
    /// Returns the limit for `directory`, without accessing it.
    pub(super) fn of(directory: &Path) -> Self {
        static LIMITS: Mutex<BTreeMap<PathBuf, ThreadLimit>> = Mutex::new(BTreeMap::new());
        let mut limits = LIMITS.lock().unwrap_or_else(PoisonError::into_inner);
        limits.retain(|_, limit| Arc::strong_count(&limit.accesses) > 1);
        let new_limit = || Self {
            accesses: Arc::new(AccessLimit::new(MAX_OPERATIONS, Instant::now().into_std()).into()),
            finished: Arc::default(),
        };
        limits.entry(directory.to_owned()).or_insert_with(new_limit).clone()
    }

    /// Runs an operation that waits for blocking threads. Once it has started, it counts against
    /// the limit until it ends, even if the caller stops waiting.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        operation: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let permit = self.acquire().await;
        let task = tokio::spawn(async move {
            let result = operation.await;
            drop(permit);
            result
        });
        task.await.map_err(to_store_error)?
    }

    /// Like [`Self::run`], for a function that blocks.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        operation: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        self.run(blocking(operation)).await
    }

    /// Returns a stream that fetches `items` within the limit.
    pub(super) fn stream<T: Send + 'static>(
        &self,
        items: BoxStream<'static, Result<T>>,
    ) -> BoxStream<'static, Result<T>> {
        let start = Some((self.clone(), items.ready_chunks(STREAM_BATCH_LEN)));
        let batches = stream::unfold(start, |state| async move {
            let (limit, mut batches) = state?;
            match limit.run(async move { Ok((batches.next().await, batches)) }).await {
                Ok((batch, batches)) => Some((batch?, Some((limit, batches)))),
                Err(error) => Some((vec![Err(error)], None)),
            }
        });
        batches.flat_map(stream::iter).boxed()
    }

    async fn acquire(&self) -> Permit {
        loop {
            // Wait from before the check, so that an operation that ends after it is not missed.
            let mut finished = std::pin::pin!(self.finished.notified());
            finished.as_mut().enable();
            if self.accesses().try_start(Instant::now().into_std()) {
                return Permit(self.clone());
            }
            finished.await;
        }
    }

    fn accesses(&self) -> MutexGuard<'_, AccessLimit> {
        self.accesses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs a function on a blocking thread, as part of an operation that [`ThreadLimit::run`] runs.
pub(super) async fn blocking<T: Send + 'static>(
    function: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(function).await.map_err(to_store_error)
}

fn to_store_error(source: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Generic { store: "etcdr", source: Box::new(source) }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_operations_stay_bounded_and_do_not_block_a_remounted_directory() {
        let started = Arc::new(AtomicUsize::new(0));
        let attempt = async |directory: &str, hangs: bool| {
            let started = Arc::clone(&started);
            let operation = async move {
                if hangs {
                    started.fetch_add(1, Ordering::Relaxed);
                    std::future::pending::<()>().await;
                }
                Ok(())
            };
            let limit = ThreadLimit::of(Path::new(directory));
            timeout(Duration::from_secs(10), limit.run(operation)).await.is_ok()
        };

        let attempts_in_a_day = 8640;
        for _ in 0..attempts_in_a_day {
            assert!(!attempt("/hung", true).await);
        }
        assert_eq!(started.load(Ordering::Relaxed), MAX_OPERATIONS + 14);
        assert!(attempt("/other", false).await);

        let mut failures = 0;
        while !attempt("/hung", false).await {
            failures += 1;
            assert!(failures <= attempts_in_a_day);
        }
        assert!(attempt("/hung", false).await);
    }
}
