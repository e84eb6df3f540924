//! Adds snapshots to a repository.
//!
//! [`capture`] takes a snapshot of a live cluster, and saves the [`host_files`] along with it.
//! [`import`] stores an existing snapshot file. A save also compares the member with the change
//! archive (`member_records`), and records the result in the manifest (`timeline_answers`).
//! Every watch on etcd, including the archiver's, passes the `watch_gate`. [`ancestor`] keeps a
//! restored copy from taking over the cluster name of a cluster that is still running.

pub mod ancestor;
pub mod capture;
pub mod host_files;
pub mod import;
pub(crate) mod member_records;
pub(crate) mod timeline_answers;
pub(crate) mod watch_gate;
