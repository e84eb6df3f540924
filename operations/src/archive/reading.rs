//! Finds and rebuilds points in time, and reports on the change archive.
//!
//! [`finder`] is the entry point. It reads the repository, and leaves every decision to pure
//! functions: `search` has the steps, `timelines` orders the lines of revisions, `revision_times`
//! maps a time to a revision, `base_snapshots` chooses the snapshot to start from, [`coverage`]
//! selects the segments, and `staleness` detects that a later state is missing. `builder` then
//! writes the database, and `fallback` skips damaged snapshots and segments.

use crate::Error;
use crate::setup::trust::known::Unread;

pub(super) mod base_snapshots;
pub(super) mod builder;
pub mod check;
pub mod coverage;
pub(super) mod deletions;
pub(super) mod fallback;
pub mod finder;
pub(super) mod gaps;
pub(super) mod key_history;
pub(super) mod metadata;
pub(super) mod recovery_point;
pub(super) mod restorable_periods;
mod revision_times;
mod search;
mod staleness;
pub(super) mod survey;
pub(crate) mod timeline_records;
pub(super) mod timelines;

/// What a decision comes to.
type Decided<T> = Result<T, Undecided>;

/// Why a decision does not answer.
#[derive(Debug)]
enum Undecided {
    /// Something must be read first.
    Unread(Unread),
    /// There is no answer, whatever is read.
    Failed(Error),
}

impl From<Unread> for Undecided {
    fn from(unread: Unread) -> Self {
        Self::Unread(unread)
    }
}

impl<E: Into<Error>> From<E> for Undecided {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// The answer, or the error that takes its place, unless something must be read first.
fn settled<T>(decided: Decided<T>) -> Result<Result<T, Error>, Unread> {
    match decided {
        Ok(answer) => Ok(Ok(answer)),
        Err(Undecided::Failed(error)) => Ok(Err(error)),
        Err(Undecided::Unread(unread)) => Err(unread),
    }
}
