//! Adds snapshots to a repository.
//!
//! [`capture`] saves a live cluster, together with the [`host_files`] of its host. [`import`] stores
//! an existing snapshot file.

pub mod capture;
pub mod host_files;
pub mod import;
