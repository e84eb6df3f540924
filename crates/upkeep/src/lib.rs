//! Maintains the stored backups and etcd's own database, and reports on their state.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`audit`], [`status`], [`doctor`] | Check the backups and the configuration |
//! | [`prune`], [`holds`], [`losses`] | Decide what is kept, and delete the rest |
//! | [`copy`], [`keys`] | Copy backups to another repository, and change their keys |
//! | [`maintenance`] | Compacts and defragments etcd |
//! | [`exit_code`] | Classifies the report of any command as a success, a warning or a failure |
//!
//! **A deletion reverses the order of a save:** deletion log, manifests, snapshot data. Every
//! listed manifest therefore has its data at all times.
//!
//! An audit first runs the checks that read no snapshot data. It then verifies snapshots until it
//! reaches its size or time limit, and stores checkpoints from which a later run resumes. With
//! `--reverify`, it starts from the reports of all hosts, and reads only what is due.

pub mod audit;
pub mod copy;
pub mod doctor;
mod error;
pub mod exit_code;
pub mod holds;
pub mod keys;
pub mod losses;
pub mod maintenance;
pub mod prune;
pub mod status;

pub use error::Error;
