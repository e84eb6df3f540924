//! The flags that select which data a restore keeps, and their conversion to a `Selection`.

use chrono::{DateTime, Utc};
use clap::ValueEnum;
use etcdr_restore_engine::plan::Selection;
use etcdr_schemas::report::History;

/// The flags that select the data to restore. The receipt counts the excluded records.
#[derive(Debug, Default, clap::Args)]
#[command(next_help_heading = "Content (all but --keep-alarms imply --rebuild)")]
pub(super) struct ContentFlags {
    /// Rebuild and defragment the database. This also drops deleted values that remain in free
    /// pages, and temporarily needs twice the disk space
    #[arg(long)]
    rebuild: bool,

    /// Exclude keys with prefix P; repeatable. Their revision history is excluded too
    #[arg(long, value_name = "P", conflicts_with = "only_prefix")]
    exclude_prefix: Vec<String>,

    /// Restore only keys with prefix P; repeatable
    #[arg(long, value_name = "P")]
    only_prefix: Vec<String>,

    /// Which revisions to keep. `current` keeps only the latest value of each key, and marks
    /// earlier revisions as compacted [default: all, or current for a point-in-time restore that
    /// bumps the revision]
    #[arg(long, value_name = "all|current")]
    history: Option<HistoryArg>,

    /// Drop all leases. Their keys are kept and never expire, except for the entries of Kubernetes
    /// API servers. This changes the HashKV
    #[arg(long)]
    drop_leases: bool,

    /// Drop keys whose lease would have expired by TIME, counting from when the snapshot was taken
    /// [default: now]
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true)]
    #[expect(clippy::option_option, reason = "given or not, with a time or not")]
    drop_expired: Option<Option<DateTime<Utc>>>,

    /// When the snapshot was taken, such as 2026-11-22T07:00:00Z [default: the time in the snapshot
    /// manifest]
    #[arg(long, value_name = "TIME", requires = "drop_expired")]
    taken_at: Option<DateTime<Utc>>,

    /// Drop all users and roles, and disable authentication. Use this if the root password is lost
    #[arg(long)]
    drop_auth: bool,

    /// Prepare the data for a Kubernetes cluster. Drops the entries and leases of the old API
    /// servers, and prints a checklist for after the restore
    #[arg(long)]
    kubernetes: bool,

    /// Keep active alarms [default: clear and report them]
    #[arg(long)]
    pub(super) keep_alarms: bool,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
enum HistoryArg {
    #[default]
    All,
    Current,
}

impl ContentFlags {
    /// Converts the flags into a selection. `default_history` applies if `--history` is not set.
    pub(super) fn to_content_selection(&self, default_history: History) -> Selection {
        Selection {
            rebuild: self.rebuild,
            only_prefixes: self.only_prefix.clone(),
            exclude_prefixes: self.exclude_prefix.clone(),
            history: match self.history {
                None => default_history,
                Some(HistoryArg::All) => History::All,
                Some(HistoryArg::Current) => History::Current,
            },
            drop_leases: self.drop_leases,
            drop_expired: self.drop_expired.is_some(),
            expired_at: self.drop_expired.flatten(),
            taken_at: self.taken_at,
            drop_auth: self.drop_auth,
            kubernetes: self.kubernetes,
        }
    }
}
