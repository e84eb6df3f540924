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
    ///
    /// The keys, revision history, leases and HashKV of a rebuilt database are the same as after a
    /// normal restore. etcdr checks that there is enough space before it writes anything.
    ///
    /// Excluding keys, history or leases changes etcd's hash of the data (HashKV), so the restored
    /// data has a different hash than the source. To check a restored member, compare its hash with
    /// the one in the restore receipt. Excluding data never lowers the database's revision. If your
    /// flags exclude all changes in the latest revision, etcdr preserves the revision number by
    /// writing an empty placeholder record. Clients do not see this record when they read keys.
    ///
    /// After a restore, the `rebuilt` field of the receipt shows the number of excluded keys and
    /// revisions, grouped by reason and by prefix. It also shows the number of excluded leases and
    /// users.
    #[arg(long)]
    rebuild: bool,

    /// Exclude keys with prefix P; repeatable. Their revision history is excluded too
    #[arg(long, value_name = "P", conflicts_with = "only_prefix")]
    exclude_prefix: Vec<String>,

    /// Restore only keys with prefix P; repeatable
    ///
    /// This flag cannot be combined with --exclude-prefix. If an `--only-prefix` value matches no
    /// key, etcdr assumes that you mistyped the prefix and fails with exit code 2.
    #[arg(long, value_name = "P")]
    only_prefix: Vec<String>,

    /// Which revisions to keep. `current` keeps only the latest value of each key, and marks
    /// earlier revisions as compacted [default: all, or current for a point-in-time restore that
    /// bumps the revision]
    ///
    /// With `current`, create revisions, mod revisions and versions are preserved. To keep the
    /// history that the cluster had at the recovery point, pass `--history all`. Agents take a few
    /// seconds to detect a compaction, so if your recovery point falls within those seconds, the
    /// restored cluster has slightly more history than the original cluster had.
    #[arg(long, value_name = "all|current")]
    history: Option<HistoryArg>,

    /// Drop all leases. Their keys are kept and never expire, except for the entries of Kubernetes
    /// API servers. This changes the HashKV
    ///
    /// If you restore with `--drop-leases`, locks and leader election keys no longer expire. They
    /// remain until you delete them.
    #[arg(long)]
    drop_leases: bool,

    /// Drop keys whose lease would have expired by TIME, counting from when the snapshot was taken
    /// [default: now]
    ///
    /// `--drop-expired` drops a lease if the snapshot is older than the lease's TTL. If etcd
    /// recorded how much of the TTL was left, etcdr uses that remaining time instead. etcdr
    /// calculates the snapshot's age from the time in the snapshot manifest. If you restore from a
    /// file, or from an imported snapshot whose time is unknown, pass `--taken-at TIME`.
    ///
    /// If you pass `--drop-expired` without a value, etcdr checks which leases have expired at the
    /// time of the restore. To check against a different time, pass `--drop-expired=TIME`. If you
    /// restore the members separately, specify the same time for every member, so that they all
    /// drop the same leases.
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true)]
    #[expect(clippy::option_option, reason = "given or not, with a time or not")]
    drop_expired: Option<Option<DateTime<Utc>>>,

    /// When the snapshot was taken, such as 2026-11-22T07:00:00Z [default: the time in the snapshot
    /// manifest]
    #[arg(long, value_name = "TIME", requires = "drop_expired")]
    taken_at: Option<DateTime<Utc>>,

    /// Drop all users and roles, and disable authentication. Use this if the root password is lost
    ///
    /// If you restore with `--drop-auth`, anyone who can reach etcd's client port can read and
    /// write data. Add users and enable authentication before you let clients connect.
    #[arg(long)]
    drop_auth: bool,

    /// Prepare the data for a Kubernetes cluster. Drops the entries and leases of the old API
    /// servers, and prints a checklist for after the restore
    ///
    /// `--kubernetes` excludes the registration keys of the old API servers, along with any etcd
    /// leases that only those keys use. These keys are under `/registry/masterleases/` and
    /// `/registry/peerserverleases/`, or the same paths under `/kubernetes.io/`. Running API
    /// servers re-register within seconds.
    ///
    /// Only the default and the OpenShift key prefixes are handled. If an API server used another
    /// `--etcd-prefix`, the restore warns and names it.
    ///
    /// `--kubernetes` keeps all of your own objects, as well as node leases and events. To drop
    /// events, add `--exclude-prefix /registry/events/`.
    ///
    /// With `--kubernetes`, the restore plan and the receipt include a checklist of tasks to
    /// complete after the restore. The checklist names the required encryption-at-rest keys and the
    /// components to restart. It also gives you commands for checking webhooks, aggregated APIs,
    /// nodes, pods on deleted nodes, volumes and tokens.
    ///
    /// Events often take up much of the database, and even if you restore them, they expire an hour
    /// after etcd starts.
    #[arg(long)]
    kubernetes: bool,

    /// Keep active alarms [default: clear and report them]
    ///
    /// If you pass `--keep-alarms`, the alarms stay active, and the cluster rejects writes until
    /// you run `etcdctl alarm disarm`.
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
