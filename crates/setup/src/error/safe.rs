//! The statements of what is safe that the errors of several crates make.

/// The command stopped before its first change.
pub const NOTHING_CHANGED: &str = "Nothing was changed.";
/// A save or an import failed.
pub const SNAPSHOT_NOT_SAVED: &str =
    "No snapshot was saved. etcd and all earlier snapshots are unchanged.";
/// The command only reads.
pub const DATA_UNMODIFIED: &str = "Neither the repository nor etcd was modified.";
/// A recovery stopped before its first step.
pub const NOTHING_STOPPED: &str = "Nothing was stopped or replaced.";
/// A step of a recovery failed.
pub const DATA_MOVED_ASIDE: &str = "Nothing was deleted. Any data that was replaced has \
    been moved aside and is kept next to the new data.";
