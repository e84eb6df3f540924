//! Reads the change archive: rebuilds points in time, and reports on the archive.
//!
//! [`finder`] is the entry point. It reads the repository, and leaves every decision to the graph.
//! `builder` then writes the database, `joins` rejects a segment of another history, and `fallback`
//! skips unusable snapshots and segments. `skipped` reports those that may have newer data.

pub(super) mod accounts;
pub(super) mod builder;
pub mod changes;
pub mod check;
pub(super) mod fallback;
pub(super) mod finder;
pub(super) mod forks;
pub mod gaps;
pub mod incidents;
pub(super) mod joins;
pub(super) mod key_history;
pub(super) mod lineages;
pub(super) mod local_state;
pub(super) mod metadata;
pub(super) mod overview;
mod read_plan;
pub(super) mod records;
pub(super) mod restorable_periods;
mod skipped;
pub(super) mod spool;
pub(super) mod survey;

#[cfg(test)]
mod scripted;
#[cfg(test)]
use self::{
    changes::{ScannedChange, ScannedPeriod},
    gaps::Stretch,
    incidents::{RemovalHistory, removals::RemovalTracker},
};
