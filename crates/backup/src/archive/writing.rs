//! Watches an etcd member and stores its changes as segments.
//!
//! [`archiver`] holds the settings. [`follower`] determines where the archive ends and watches the
//! member from there: `timeline_join` continues an existing timeline, if necessary after a
//! `join_wait`, and `timeline_start` starts a new one. `segment_writer` stores the changes unless
//! the agent is a `standby`, `presence_check` verifies that they still exist, and `housekeeping`
//! deletes old ones.
//!
//! While storage is unavailable, changes wait in the `backlog` or the `spool`, and
//! `offline_start` continues the spool or the `checkpoint` after a restart. `stored_end` then reads
//! the timeline again, `placement` decides whether the changes still belong in it, and
//! `fork_writer` stores those that do not. [`accounts`] detects changes to users and roles, which
//! have no revisions and therefore need a snapshot. `auth_state` reads their state from etcd.
//! `spool_upload` stores a spool without an agent.

pub mod accounts;
pub mod archiver;
mod attempts;
mod auth_state;
pub(super) mod backlog;
mod changes;
mod checkpoint;
pub(super) mod deadline;
pub mod follower;
pub(super) mod fork_writer;
mod housekeeping;
mod join_wait;
mod leases;
mod member_hashes;
mod merge_buffer;
mod offline_start;
pub(super) mod placement;
mod presence_check;
mod segment_keys;
mod segment_writer;
mod spool;
pub(super) mod spool_upload;
mod standby;
mod stored_end;
pub(super) mod timeline_join;
mod timeline_start;
mod witness;
