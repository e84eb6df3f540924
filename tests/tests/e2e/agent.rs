//! Tests of agents that share a schedule and run for a long time.
//!
//! The tests kill, disconnect, stop and misconfigure agents, and make etcd and the storage backend
//! fail and recover. Each scheduled run must produce one snapshot, and every snapshot must be
//! intact.

mod access;
mod back_off;
mod clock;
mod conditional_writes;
mod configuration;
mod dependencies;
mod etcd_changes;
mod first_start;
mod host_files;
mod inconsistent_member;
mod maintenance;
mod network_partitions;
mod pause;
mod pod_commands;
mod quorum_loss;
mod rotation;
mod scheduled_drills;
mod scheduling;
mod silent_failures;
mod spool;
mod storage_alerts;
mod storage_failures;
mod storage_outage;
mod verification;
