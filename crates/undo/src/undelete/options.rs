//! The options of an undelete.

use chrono::{DateTime, Utc};

/// The settings that affect what an undelete writes. For each flag, `false` is the safe choice.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Whether to overwrite live objects that differ from the backup.
    pub replace: bool,
    /// Whether to write blocked objects anyway, if they were requested by name.
    pub force: bool,
    /// Whether to write the keys that had a lease, even if they were not requested by name.
    pub restore_leased: bool,
    /// Whether to assume that kube-controller-manager was restarted after the deletion.
    pub assume_restarted: bool,
    /// Whether the target may be another cluster than the one that was backed up.
    pub allow_other_cluster: bool,
    /// The current time, which determines the runs of CronJobs that are due.
    pub now: DateTime<Utc>,
}
