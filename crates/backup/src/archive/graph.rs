//! The model of what can be restored. Every function is pure, and requests only the objects that
//! it needs from a cache.
//!
//! - Whether a state lies on a timeline: `evidence` gathers the findings for the table in
//!   [`etcdr_repository::lineages::evidence`].
//! - The plan for a name: `search` runs the steps. `timelines` orders the timelines,
//!   `revision_times` maps a time to a revision, `base_snapshots` chooses the snapshot to start
//!   from, `chains` selects the segments with [`coverage`], and `overlaps` looks for a timeline
//!   that goes further. `records` compares what no save has compared. `rivals` chooses among
//!   the segments with one revision. `losses` and `staleness` detect that the result may not be
//!   what the user meant. `nearest` checks the points that a failed search offers instead.
//! - The unusable objects that may be newer than a plan: `skipped`.
//! - The newer data that a choice has left behind: `seen`.
//! - The restorable ranges of a period: `ranges`, from the same bases and chains.
//! - The ends: `timeline_end` for one timeline, `ends` for the breaks between lineages, and `forks`
//!   for spooled changes that conflict with their timeline.
//! - The objects that all retained plans need: `retained`.
//!
//! `audit`, `prune`, `snapshot list` and `status` already hold the manifests, so they find breaks
//! with [`etcdr_repository::lineages`] directly, as `ends` does. A question about a timeline lists
//! only the segments that it needs. An operation that must visit all of them does so in passes.

use etcdr_setup::backup_cache::UncachedObjects;

use crate::Error;

pub(super) mod base_snapshots;
pub(super) mod chains;
pub mod coverage;
pub(super) mod ends;
pub(super) mod evidence;
pub(super) mod forks;
pub(super) mod losses;
pub(super) mod nearest;
mod overlaps;
pub(super) mod ranges;
pub(super) mod records;
pub(super) mod recovery_point;
pub(super) mod retained;
pub(super) mod revision_times;
mod rivals;
pub(super) mod search;
pub(super) mod seen;
pub(super) mod skipped;
pub(super) mod staleness;
pub(super) mod timeline_end;
pub mod timeline_records;
pub(super) mod timelines;

/// The result of a pure function that works only on objects already read from the repository.
pub(super) type CacheQueryResult<T> = Result<T, CacheQueryError>;

/// The reason why a [`CacheQueryResult`] has no value.
#[derive(Debug)]
pub(super) enum CacheQueryError {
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
pub(super) fn separate_cache_misses<T>(
    decision: CacheQueryResult<T>,
) -> Result<Result<T, Error>, UncachedObjects> {
    match decision {
        Ok(value) => Ok(Ok(value)),
        Err(CacheQueryError::Failed(error)) => Ok(Err(error)),
        Err(CacheQueryError::NeedsObjects(unread)) => Err(unread),
    }
}
