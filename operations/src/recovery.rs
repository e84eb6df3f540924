//! Restores data and repairs clusters.
//!
//! [`restore`] writes data directories, optionally with the last writes that [`salvage`] reads from
//! a WAL. [`undelete`] writes individual objects into a live cluster. [`maintenance`] compacts and
//! defragments, and [`reclaim`] uses it to clear a NOSPACE alarm. [`member`] repairs a supervised
//! etcd member, and [`recover`] repairs the control plane of a kubeadm host. [`old_cluster`]
//! keeps a restore from splitting a cluster that is still serving.

pub mod maintenance;
pub mod member;
pub mod old_cluster;
pub mod reclaim;
mod records;
pub mod recover;
pub mod restore;
pub mod salvage;
pub mod undelete;
