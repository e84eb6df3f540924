//! Checks the data of the etcd member that `etcdr node` supervises, and rejoins the member to its
//! cluster if that data is lost.
//!
//! Automatic repair is dangerous. A member that restarts without its data but with its old ID has
//! lost its Raft votes and log entries, so the cluster may lose writes that it has acknowledged. A
//! member that has lost its data therefore always rejoins as a new member with a new ID, and only
//! while the other members have quorum. Data that could not be examined is never treated as lost.
//!
//! - [`etcd_settings`] validates etcd's settings, and builds its command line.
//! - [`record`] stores this host's record of its member, on a different disk than the data.
//! - [`examine`] checks the data directory against that record.
//! - [`find_startup_blocker()`] detects temporary conditions that prevent etcd from running.
//! - [`join`] decides and applies the next membership change for a rejoining member.
//! - [`recover`] restores a cluster that has permanently lost its quorum.
//! - [`survivor`] queries the members of such a cluster that still respond.
//! - [`point`] saves a point in time from the change archive as a snapshot.
//! - [`aside`] moves old data aside. Nothing is deleted.

pub mod etcd_settings;
pub mod examine;
pub mod point_import;
pub mod recover;
mod startup_blocker;
pub mod survivor;

pub use startup_blocker::find_startup_blocker;
