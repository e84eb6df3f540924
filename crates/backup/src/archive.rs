//! The change archive, which records every change of a cluster for point-in-time recovery.
//!
//! A snapshot contains the cluster at one revision, and the segments contain the changes after it.
//! The records of a revision are the same whichever agent writes them, so agents need no
//! coordinator.
//!
//! The module has four parts, and each uses only the ones before it:
//!
//! - `graph` decides what can be restored, where it ends and where history broke, without I/O.
//! - `reading` finds a revision or a time ([`Finder`]), rebuilds the database at that point, and
//!   reports on the archive ([`survey()`], [`check`], [`timeline()`], [`key_history()`]).
//! - `retention` deletes expired changes ([`prune`]), protects points in time ([`hold`]), and
//!   determines which snapshots the remaining changes depend on ([`required_snapshots()`]).
//! - `writing` watches a member and stores its changes ([`Archiver`], [`follower`]).
//!
//! Public and stored names use their own words for some terms: a *history* is a timeline, a
//! *moment* is a recovery point, a *row* is an MVCC record, and a *head* is a segment header. A
//! *live* segment is a short segment that covers a few seconds, and a *pack* is a merged segment
//! that replaces several live segments.

pub mod graph;
#[cfg(test)]
mod model;
pub mod reading;
mod retention;
pub mod writing;

pub(crate) use graph::records::decryptable_copy;
pub use graph::recovery_point::SearchScope;
pub use graph::seen::{Position, Seen};
pub use reading::builder::WrittenPoint;
pub use reading::changes::{ChangeQuery, ScannedChange, ScannedPeriod, scan_timelines};
pub use reading::fallback::{BuiltPoint, MakeFile};
pub(crate) use reading::finder::Search;
pub use reading::finder::{Finder, FoundPoint, LastChange, PointName};
pub use reading::forks::{ForkedChanges, forked_changes};
pub use reading::gaps::Gaps;
pub use reading::gaps::{Stretch, find_stretches};
pub use reading::incidents::grouping::{MAX_GAP_WITHIN_COMMAND, MAX_GAP_WITHIN_NAMESPACE};
pub use reading::incidents::{
    Deletion, MassDeletion, last_deletion, last_mass_deletion, spans_all_kinds,
};
pub use reading::key_history::{HistoryQuestion, LabeledKeys, key_history};
pub(crate) use reading::lineages::read_timelines_and_missing_changes;
pub use reading::lineages::{read_losses_before, read_timelines};
pub(crate) use reading::local_state::{add_local_state, add_spools};
pub use reading::overview::read_loss_and_last_change;
pub use reading::records::read_timeline_record;
pub use reading::restorable_periods::{
    ArchivedTimes, archived_times, archived_times_and_losses, note_drills,
    random_restorable_second, timeline,
};
pub use reading::survey::survey_period;
pub(crate) use reading::survey::survey_since;
pub use reading::survey::{SurveyedSegment, SurveyedTimeline, survey};
pub use retention::dependencies::{KnownSnapshots, OldSegments, required_snapshots};
pub use retention::expiration::delete_timelines;
pub use retention::expiration::{infer_agent_retention, prune};
pub use retention::holds::copy_hold_if_stronger;
pub use retention::holds::{HoldEntry, hold, holds_of, holds_of_point, release};
pub use retention::merged::{MergedSegmentCheck, delete_merged_segments, find_merged_segments};
pub use retention::passes::ShortSegmentPasses;
pub use retention::snapshots::{Wanted, decide_snapshot_retention};
pub use writing::archiver::{ArchiveProgress, Archiver, BaseSnapshotThrottle};
pub use writing::backlog::Backlog;
pub use writing::deadline::{SeenRevisions, due_by_snapshots, is_archived};
pub use writing::spool_upload::upload_spool;

use crate::Error;
