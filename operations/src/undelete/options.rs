//! The inputs of the preflight other than the objects and the live cluster.

use chrono::{DateTime, Utc};
use etcdr_schemas::Revision;

/// The choices that affect what an undelete writes. The default is the safe choice.
#[derive(Debug, Clone, Copy, Default)]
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
}

/// The options of one preflight, and the age of its objects.
#[derive(Debug, Clone, Copy)]
pub(super) struct PreflightInputs {
    pub(super) options: Options,
    pub(super) now: DateTime<Utc>,
    /// The revision of the newest object that was read from the recovery point, if it is known.
    pub(super) newest_revision: Option<Revision>,
}
