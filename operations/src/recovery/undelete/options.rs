//! The inputs of the preflight other than the objects and the live cluster.

use chrono::{DateTime, Utc};
use etcdr_schemas::Revision;

/// The flags that affect verdicts.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// Whether to overwrite live objects that differ from the backup.
    pub replace: bool,
    /// Whether to write blocked objects anyway, if they were requested by name.
    pub force: bool,
}

/// Further inputs that affect verdicts. Start from the default, and set the fields.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct ExtendedOptions {
    /// The current time. Without it, CronJobs are not checked for runs that are due.
    pub now: Option<DateTime<Utc>>,
    /// Whether to skip the keys that had a lease, unless they were requested by name.
    pub skip_leased: bool,
    /// Whether to assume that kube-controller-manager was restarted after the deletion.
    pub assume_restarted: bool,
}

/// The options of one preflight, and the age of its objects.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PreflightInputs {
    pub(super) options: Options,
    pub(super) extended: ExtendedOptions,
    /// The revision of the newest object that was read from the recovery point, if it is known.
    pub(super) newest_revision: Option<Revision>,
}
