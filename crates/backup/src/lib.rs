//! Writes backups, and finds and reads them.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`save`] | Adds snapshots and host files to a repository |
//! | [`archive`] | The change archive, and the model of what can be restored |
//! | [`lookup`] | Turns a name or a path into restorable data, for every command |
//! | [`reports`] | Stores and reads the reports of audits and drills |
//! | [`verify`], [`list`], [`get`], [`export`] | The commands that others build on |
//!
//! # A save
//!
//! A save chooses a member, preferably a follower that reports no errors. It queries the other
//! members and compares their HashKV, but continues if these queries fail. The comparison runs
//! before the snapshot stream is opened, because etcd blocks writes while it computes a hash, and
//! hashing takes longer during a snapshot.
//!
//! The manifest takes the revision and the size from the stream itself, because a separate query
//! could be out of date. **The manifest is written last,** after the data has been scanned, stored
//! and read back, and after the caller's [`save::Gate`] has agreed. An agent's gate refuses if it
//! has lost the lock for the run. A save that fails or is killed leaves at most an orphaned object,
//! which a later prune deletes.

pub mod archive;
pub mod error;
pub mod export;
pub mod get;
pub mod list;
pub mod lookup;
pub mod reports;
pub mod save;
pub mod verify;

pub use error::Error;
