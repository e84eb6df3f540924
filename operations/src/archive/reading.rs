//! Finds and rebuilds points in time, and reports on the change archive.
//!
//! [`finder`] is the entry point. It reads the repository, and leaves every decision to pure
//! functions: `search` runs the steps, `timelines` orders the timelines, `revision_times` maps a
//! time to a revision, `base_snapshots` chooses the snapshot to start from, [`coverage`] selects
//! the segments, `losses` finds rollbacks, and `staleness` detects deleted changes. `builder` then
//! writes the database, and `fallback` skips corrupt snapshots and segments.

use crate::Error;
use crate::setup::trust::known::UncachedObjects;

pub(super) mod base_snapshots;
pub(super) mod breaks;
pub(super) mod builder;
pub mod check;
pub mod coverage;
pub(super) mod deletions;
pub(super) mod fallback;
pub mod finder;
pub(super) mod gaps;
pub(super) mod key_history;
mod losses;
pub(super) mod metadata;
pub(super) mod recovery_point;
pub(super) mod restorable_periods;
mod revision_times;
mod search;
mod staleness;
pub(super) mod survey;
pub(crate) mod timeline_records;
pub(super) mod timelines;

/// The result of a pure function that works only on objects already read from the repository.
type CacheQueryResult<T> = Result<T, CacheQueryError>;

/// The reason why a [`CacheQueryResult`] has no value.
#[derive(Debug)]
enum CacheQueryError {
    /// The caller must read these objects from the repository and then retry.
    NeedsObjects(UncachedObjects),
    /// The operation failed, and reading more objects would not help.
    Failed(Error),
}

impl From<UncachedObjects> for CacheQueryError {
    fn from(unread: UncachedObjects) -> Self {
        Self::NeedsObjects(unread)
    }
}

impl<E: Into<Error>> From<E> for CacheQueryError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// Separates pending reads (the outer `Err`) from the final result (the inner `Result`), so that
/// `?` propagates only the pending reads.
fn separate_cache_misses<T>(
    decision: CacheQueryResult<T>,
) -> Result<Result<T, Error>, UncachedObjects> {
    match decision {
        Ok(value) => Ok(Ok(value)),
        Err(CacheQueryError::Failed(error)) => Ok(Err(error)),
        Err(CacheQueryError::NeedsObjects(unread)) => Err(unread),
    }
}
