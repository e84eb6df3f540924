//! Recovers a member's last writes by replaying its WAL on a database, without etcd.
//!
//! ```text
//! Base::open ─▶ check ─▶ compare_with_wal ─▶ Replay::run ─▶ write ─▶ database file
//! ```
//! This module provides the steps, and the caller decides which [`Base`] to trust. A replay either
//! reproduces etcd's behavior exactly or stops; FORMATS.md 9 lists the cases. If no base is intact,
//! [`write_readable_records`] copies the remaining records of a corrupt database.
//!
//! The source is never modified. Memory is bounded: entries are replayed in batches, and each batch
//! loads only the keys that it uses.

mod agreement;
mod apply;
mod auth;
mod base;
mod keys;
mod members;
mod outcome;
mod readable;
mod replay;
mod small_buckets;
mod spool;

pub use agreement::{Agreement, Comparison, compare_with_wal};
pub use base::{Base, Condition, is_unusable_database, newest_revision_on_any_page};
pub use readable::{ReadableRecords, RecordSample, write_readable_records};
pub use replay::{Replay, ReplayLimits, SampleMatches};
