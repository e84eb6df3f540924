//! Adds snapshots to a repository.
//!
//! [`capture`] takes a snapshot of a live cluster, and saves the [`host_files`] along with it.
//! [`import`] stores an existing snapshot file.

pub mod capture;
pub mod host_files;
pub mod import;
