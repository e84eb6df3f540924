//! Finds and takes back mistakes in the objects and keys of a running cluster.
//!
//! - [`diff`] compares two recovery points, for `etcdr diff` and the previews of restores.
//! - [`revert`] lists recent changes, and reads the versions that `etcdr-revert` undoes through the
//!   API server.
//! - [`undelete`] writes deleted keys back into etcd. The command saves a receipt before the first
//!   write and adds the results afterward, so that the operation can be undone.

pub mod diff;
mod error;
mod object_keys;
pub mod revert;
pub mod undelete;

pub use error::Error;

#[cfg(test)]
#[path = "../../backup/src/archive/reading/scripted.rs"]
mod scripted;
#[cfg(test)]
use etcdr_backup::archive::{
    ScannedChange, ScannedPeriod, Stretch,
    reading::incidents::{RemovalHistory, removals::RemovalTracker},
};
