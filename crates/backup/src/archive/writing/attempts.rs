//! Sends the storage requests of an archive writer, which waits out failures but must report those
//! that last.

use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use etcdr_repository::{
    Error as RepositoryError, Repository, SealedSegment, StoreFault, WriteCondition,
};
use etcdr_schemas::Diagnose;
use etcdr_setup::Error as SetupError;
use tokio::time::timeout;

use crate::Error;

/// The base timeout of a storage request, after which its segment is spooled instead.
const STORAGE_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The transfer rate assumed for a slow storage backend, used to extend the timeout for large
/// segments.
const SLOW_STORAGE_BYTES_PER_SECOND: u64 = 100 << 10;
/// The timeout for a step that takes many requests, once the storage backend has responded.
const STORAGE_STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The factor by which a vote extends the timeout for storing a segment.
const VOTE_TIMEOUT_FACTOR: u32 = 2;
/// The number of failures in a row from which they are reported.
const LASTING_FAILURES: u32 = 4;

/// The number of failures since changes were last stored, and the last one until it is reported.
#[derive(Debug, Default)]
pub(super) struct StorageAttempts(Mutex<(u32, Option<Error>)>);

impl StorageAttempts {
    /// Runs a storage request with a timeout that grows with `bytes`.
    ///
    /// Returns `None` if the request times out or is rejected, for example because the storage is
    /// full or the credentials have expired. The changes must then wait until the problem is fixed.
    pub(super) async fn request<T>(
        &self,
        bytes: u64,
        request: impl Future<Output = Result<T, RepositoryError>>,
    ) -> Result<Option<T>, RepositoryError> {
        self.try_within(STORAGE_REQUEST_TIMEOUT + transfer_time(bytes), request).await
    }

    /// Like [`Self::request`], for a step that takes many requests.
    pub(super) async fn step<T>(
        &self,
        bytes: u64,
        step: impl Future<Output = Result<T, RepositoryError>>,
    ) -> Result<Option<T>, RepositoryError> {
        self.try_within(STORAGE_STEP_TIMEOUT + transfer_time(bytes), Box::pin(step)).await
    }

    /// Uploads a segment. Returns `Some(false)` if another segment already starts at the same
    /// revision, and `None` if the storage backend is unavailable.
    pub(super) async fn write_segment(
        &self,
        repository: &Repository,
        segment: &SealedSegment,
    ) -> Result<Option<bool>, RepositoryError> {
        let size = segment.bytes().len() as u64;
        let write = repository.write_segment(segment);
        if repository.write_condition() != WriteCondition::NotKept {
            return self.request(size, write).await;
        }

        // A vote can choose another agent's segment, which may be much larger than this one.
        let is_lasting =
            self.0.lock().unwrap_or_else(PoisonError::into_inner).0 >= LASTING_FAILURES;
        let base = if is_lasting { STORAGE_STEP_TIMEOUT } else { STORAGE_REQUEST_TIMEOUT };
        self.try_within((base + transfer_time(size)) * VOTE_TIMEOUT_FACTOR, write).await
    }

    /// Returns the last failure once, if it is one of many.
    pub(super) fn take_lasting_failure(&self) -> Option<Error> {
        let (count, failure) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        failure.take_if(|_| *count >= LASTING_FAILURES)
    }

    async fn try_within<T>(
        &self,
        time_limit: Duration,
        request: impl Future<Output = Result<T, RepositoryError>>,
    ) -> Result<Option<T>, RepositoryError> {
        let error = match timeout(time_limit, request).await {
            Ok(Err(error)) if is_storage_outage(&error) => error.into(),
            Ok(result) => return result.map(Some),
            Err(_) => Error::Setup(SetupError::Local {
                what: "cannot upload changes to the storage backend".to_owned(),
                source: io::ErrorKind::TimedOut.into(),
            }),
        };
        tracing::debug!(%error, "cannot archive changes until the storage backend responds");
        let mut failures = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *failures = (failures.0.saturating_add(1), Some(error));
        Ok(None)
    }
}

const fn transfer_time(bytes: u64) -> Duration {
    Duration::from_secs(bytes / SLOW_STORAGE_BYTES_PER_SECOND)
}

/// Returns `true` if `error` is a temporary or fixable storage problem, in which case the changes
/// are kept and the write is retried.
pub(super) fn is_storage_outage(error: &RepositoryError) -> bool {
    let is_rejection = |fault| !matches!(fault, StoreFault::Missing | StoreFault::Exists);
    !error.is_permanent()
        || matches!(error, RepositoryError::RepositoryMissing { .. })
        || error.store_fault().is_some_and(is_rejection)
}
