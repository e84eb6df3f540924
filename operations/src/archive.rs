//! The archive: every change of a cluster is archived as it happens, and a restore may name any
//! revision or time.
//!
//! A snapshot holds the cluster at one revision, and the segments hold what changed after it. Rows
//! of a revision are the same whoever writes them, so that agents need no coordinator here.
//!
//! - [`archiver`] is who archives, and with what; [`accounts`] takes a snapshot when users change.
//! - [`following`] finds out where the archive goes on, and follows a member from there;
//!   `beginning` is for where it cannot go on. `spool` keeps what the store does not take, and
//!   `offline` goes on with that after a restart. [`Backlog`] holds the changes of a watch that has
//!   ended until they are stored, and `presence` checks that stored changes still exist.
//! - [`coverage`] decides which segments lead from a snapshot to a revision (pure).
//! - [`finder`] finds a revision or time. `finding` has the model and the steps of that, which are
//!   pure: `history` says which lines of revisions there are, `times` what was there at a time,
//!   `bases` from which snapshot a moment is built, and `lost` whether a later one is missing.
//! - `building` writes the database as it was then, and `fallback` passes over what is damaged.
//! - [`survey()`] reads what is there; [`check`] looks whether it is sound, [`key_history()`] what
//!   has happened to a key, [`timeline()`] which moments can be restored, and [`prune`] deletes
//!   what is too old, except for moments that are held ([`hold`]); [`needed()`] says which
//!   snapshots must stay for the rest.
//! - [`last_mass_deletion`] finds the revision before a deletion in a key history (pure).

pub use crate::Error;
use crate::trust::known::Unread;

pub mod accounts;
pub mod archiver;
mod backlog;
mod bases;
mod beginning;
mod building;
pub mod check;
pub mod coverage;
mod deletions;
mod fallback;
pub mod finder;
mod finding;
pub mod following;
mod gaps;
mod history;
mod holding;
mod joining;
mod keeping;
mod key_history;
mod leases;
mod lost;
mod metadata;
mod moment;
mod needed;
mod offline;
mod packing;
mod presence;
mod proving;
mod received;
pub(crate) mod records;
mod spool;
mod survey;
mod timeline;
mod times;
mod witness;
mod writing;

pub use archiver::{Archived, Archiver, BasePace};
pub use backlog::Backlog;
pub use building::WrittenMoment;
pub use deletions::{Deletion, MassDeletion, deletion_history, last_deletion, last_mass_deletion};
pub use fallback::{BuiltMoment, MakeFile};
pub use finder::{Finder, FoundMoment, LastChange, MomentName};
pub use gaps::Gaps;
pub use holding::{Held, hold, holds_of, holds_of_moment, release};
pub(crate) use holding::{copy_hold, is_of_archive};
pub use keeping::{kept_by_agents, prune};
pub use key_history::{HistoryQuestion, key_history};
pub use needed::{KnownSnapshots, OldSegments, needed};
pub use survey::{SurveyedHistory, SurveyedSegment, survey};
pub use timeline::{ArchivedTimes, any_second, archived_times, note_drills, timeline};

// Earlier names.
#[doc(hidden)]
pub use {
    BuiltMoment as BuiltPoint, FoundMoment as FoundPoint, MomentName as PointName,
    WrittenMoment as WrittenPoint, finder as point,
};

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
