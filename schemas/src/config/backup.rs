//! Settings for snapshots, retention, continuous backup and drills.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::TargetVersion;
use crate::scenario::DrillScenario;
use crate::units::{Size, Span};

// Snapshot schedules.

/// A snapshot schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ScheduleConfig {
    /// The schedule name, which may contain letters, digits, `-` and `_`. It becomes part of object
    /// keys in the repository. Agents of the same cluster share schedules by name.
    pub name: String,
    /// A cron expression with five fields (minute, hour, day of month, month, day of week), or
    /// `@hourly`, `@daily`, `@weekly`, `@monthly`, `@yearly`, or an interval such as `@every 10s`.
    pub cron: String,
    /// The IANA time zone for `cron`.
    pub time_zone: String,
    /// The maximum random delay for each run. All agents of the cluster compute the same delay for
    /// a given run.
    pub jitter: Span,
    /// The maximum fixed delay, which is constant for each cluster. Use it to spread out the
    /// snapshots of many clusters.
    pub splay: Span,
    /// How to handle missed runs when the agent starts.
    pub on_start: OnStart,
    /// Whether to take a final snapshot on SIGTERM, within `agent.grace`.
    pub on_shutdown: bool,
    /// Whether the schedule starts paused.
    pub paused: bool,
}

impl Default for ScheduleConfig {
    fn default() -> Self {
        Self {
            name: "hourly".to_owned(),
            cron: "@hourly".to_owned(),
            time_zone: "UTC".to_owned(),
            jitter: Span::seconds(0),
            splay: Span::seconds(0),
            on_start: OnStart::Overdue,
            on_shutdown: false,
            paused: false,
        }
    }
}

/// How a schedule handles missed runs when the agent starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnStart {
    /// Wait for the next scheduled run.
    Wait,
    /// Take one snapshot for the most recent missed run, regardless of how many were missed.
    Overdue,
}

// Limits that protect etcd while a snapshot is taken.

/// Limits and retries for taking snapshots.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CaptureConfig {
    /// The maximum number of bytes per second to read from etcd. Unlimited if unset.
    pub rate_limit: Option<Size>,
    /// The maximum time that a snapshot may keep etcd's read transaction open. Pages pinned by the
    /// transaction cannot be reused, so the database grows. A snapshot that takes longer is aborted
    /// and retried.
    pub max_hold: Span,
    /// The maximum number of revisions by which the source member may lag behind the cluster.
    pub max_lag: u64,
    /// A disk buffer for compressed and encrypted data, used when the storage backend is slower
    /// than etcd.
    pub spool: Option<SpoolConfig>,
    /// The thresholds at which a snapshot pauses to reduce load on etcd.
    pub back_off: BackOff,
    /// The number of times to retry a failed snapshot before the scheduled run fails.
    pub retries: u32,
    /// The maximum delay before the first retry. It doubles with each retry, up to five minutes.
    /// The actual delay is a random fraction of the maximum.
    pub retry_pause: Span,
    /// The nice value of the process, from 0 (normal priority) to 19 (lowest).
    pub nice: u8,
}

impl Default for CaptureConfig {
    fn default() -> Self {
        Self {
            rate_limit: None,
            max_hold: Span::minutes(10),
            max_lag: 1000,
            spool: None,
            back_off: BackOff::default(),
            retries: 3,
            retry_pause: Span::seconds(5),
            nice: 10,
        }
    }
}

/// A disk buffer for compressed and encrypted snapshot data.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SpoolConfig {
    /// The spool directory. Use a different disk from etcd's.
    pub directory: String,
    /// The maximum size of the spool.
    #[serde(default = "SpoolConfig::default_size")]
    pub max_size: Size,
}

impl SpoolConfig {
    const fn default_size() -> Size {
        Size::mib(2048)
    }
}

/// The thresholds at which a snapshot pauses to reduce load on etcd.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackOff {
    /// Whether to pause the snapshot when etcd is slow.
    pub enabled: bool,
    /// Pause when the member's WAL fsync duration (99th percentile) exceeds this value.
    pub wal_fsync: Span,
    /// Pause when a linearizable read takes longer than this. Used if the member's metrics cannot
    /// be read.
    pub latency: Span,
    /// How often to measure the member's latency.
    pub every: Span,
    /// The maximum length of one pause. The read transaction stays open during a pause.
    pub max_pause: Span,
}

impl Default for BackOff {
    fn default() -> Self {
        Self {
            enabled: true,
            wal_fsync: Span(std::time::Duration::from_millis(250)),
            latency: Span(std::time::Duration::from_millis(500)),
            every: Span::seconds(1),
            max_pause: Span::seconds(5),
        }
    }
}

// Consistency checks between members.

/// The consistency check between members that runs before a snapshot. The hashes that etcd caches
/// at compaction are compared for every snapshot. A full HashKV blocks writes on the member, so
/// these settings limit when it runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AgreementConfig {
    /// The minimum time between full comparisons. The first snapshot after this interval runs one.
    pub full_every: Span,
    /// The maximum time that a full comparison may block writes on a member, estimated from the
    /// database size and the duration of the previous comparison.
    pub max_stall: Span,
    /// A window in which `max_stall` may be exceeded, as a cron expression. Every matching minute
    /// is part of the window: `* 2-4 * * *` means 02:00 to 04:59. There is no window by default.
    pub window: Option<String>,
    /// The IANA time zone for `window`.
    pub time_zone: String,
}

impl Default for AgreementConfig {
    fn default() -> Self {
        Self {
            full_every: Span::hours(24),
            max_stall: Span(std::time::Duration::from_millis(200)),
            window: None,
            time_zone: "UTC".to_owned(),
        }
    }
}

// Retention and pruning.

/// A retention policy. A snapshot is kept if any keep rule matches it. If no rule is set, all
/// snapshots are kept.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Retention {
    /// Keep the N newest snapshots.
    pub keep_last: Option<u32>,
    /// Keep the newest snapshot from each of the last N hours that have one.
    pub keep_hourly: Option<u32>,
    /// Keep the newest snapshot from each of the last N days that have one.
    pub keep_daily: Option<u32>,
    /// Keep the newest snapshot from each of the last N ISO weeks that have one.
    pub keep_weekly: Option<u32>,
    /// Keep the newest snapshot from each of the last N months that have one.
    pub keep_monthly: Option<u32>,
    /// Keep the newest snapshot from each of the last N years that have one.
    pub keep_yearly: Option<u32>,
    /// Keep all snapshots taken within this duration of the newest snapshot.
    pub keep_within: Option<Span>,
    /// Delete the oldest snapshots until the total size of the snapshot data is within this limit,
    /// even if a keep rule matches them. Snapshots with a hold and the newest healthy snapshot are
    /// never deleted.
    pub max_total_size: Option<Size>,
    /// The IANA time zone that defines the boundaries of hours, days, weeks, months and years.
    pub time_zone: Option<String>,
}

/// The schedule for applying the retention policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PruneConfig {
    /// The prune schedule, as a cron expression. If unset, the agent never prunes; run `etcdr
    /// prune` with credentials that have delete permission instead.
    pub cron: Option<String>,
    /// The IANA time zone for `cron`.
    pub time_zone: String,
    /// The minimum age at which an object without a manifest is deleted. A newer object may belong
    /// to a snapshot or restore that is still in progress.
    pub grace: Span,
}

impl Default for PruneConfig {
    fn default() -> Self {
        Self { cron: None, time_zone: "UTC".to_owned(), grace: Span::days(1) }
    }
}

// Continuous backup of the changes between snapshots.

/// Continuous backup: every change reaches the repository within seconds, so you can restore to any
/// revision or point in time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StreamConfig {
    /// Whether agents archive changes.
    pub enabled: bool,
    /// How often to upload changes, from 1s to 60s. This is approximately the potential data loss.
    pub interval: Span,
    /// How often to merge short segments into one object.
    pub pack: Span,
    /// How long point-in-time recovery is available. Beyond this period, only snapshots can be
    /// restored. Older segments and base snapshots are kept as long as a recovery point in the
    /// period needs them.
    pub keep: Span,
    /// The memory limit for changes waiting to be uploaded, at most 128MiB. If it is exceeded, the
    /// agent takes a snapshot and resumes archiving from there.
    pub memory: Size,
    /// The disk space in `agent.state_dir` for buffering changes during a storage outage. They are
    /// compressed and encrypted as in the repository. Set to 0 to disable the disk buffer.
    pub spool: Size,
    /// How often to record the members' HashKV, which is used to verify restores. A member accepts
    /// no writes while it computes the hash.
    pub prove: Span,
    /// Whether a single agent also reads the changes from a second member and compares them. Agents
    /// running on several members always compare their changes.
    pub witness: bool,
}

impl Default for StreamConfig {
    fn default() -> Self {
        Self {
            enabled: false,
            interval: Span::seconds(5),
            pack: Span::minutes(5),
            keep: Span::days(7),
            memory: Size::mib(64),
            spool: Size::mib(1024),
            prove: Span::minutes(60),
            witness: false,
        }
    }
}

// Drills, which verify a backup by restoring it.

/// Drills: automated restore tests in a sandbox. `etcdr drill` uses these settings unless a flag
/// overrides them. Run drills on a host that does not run etcd. An agent runs drills only if `cron`
/// is set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DrillsConfig {
    /// The drill schedule, as a cron expression. If unset, the agent never runs drills. Drills
    /// require a decryption key (`restore.identities`), so an attacker who compromises the host can
    /// read every snapshot.
    pub cron: Option<String>,
    /// The IANA time zone for `cron`.
    pub time_zone: String,
    /// The scenarios to run, in order.
    pub scenarios: Vec<DrillScenario>,
    /// The number of members in the restored cluster: 1 or 3.
    pub members: u32,
    /// The directory in which a drill creates its private working directory. Use a different disk
    /// from etcd's. Defaults to the system's temporary directory.
    pub sandbox: Option<String>,
    /// Directories that contain the etcd binary, or one subdirectory per etcd version. If empty,
    /// `PATH` is searched.
    pub etcd_bin_dirs: Vec<String>,
    /// The etcd minor version to start. Defaults to the version of the backed-up cluster or, if
    /// that is not installed, the next newer one.
    pub target_version: Option<TargetVersion>,
    /// The maximum size of a database to restore in a drill.
    pub max_size: Option<Size>,
    /// The memory limit for all members combined, checked against an estimate before they start.
    pub max_memory: Option<Size>,
    /// The timeout for each scenario.
    pub max_time: Span,
    /// The nice value of the members, from 0 (normal priority) to 19 (lowest). If an agent runs the
    /// drill, it applies to the whole drill.
    pub nice: u8,
    /// The minisign secret key file used to sign drill reports. It must not have a passphrase. Use
    /// a dedicated key: with the snapshot signing key, an attacker who compromises the drill host
    /// could forge snapshots.
    pub signing_key: Option<String>,
    /// The minisign public key files trusted for drill reports, in addition to
    /// `repository.public_key`. If any public key is set, reports without a valid signature are not
    /// trusted.
    pub public_keys: Vec<String>,
    /// Warn if no drill has succeeded for this long. Applies only if a drill report exists, or
    /// `cron` or `public_keys` is set.
    pub target_age: Span,
}

impl Default for DrillsConfig {
    fn default() -> Self {
        Self {
            cron: None,
            time_zone: "UTC".to_owned(),
            scenarios: vec![DrillScenario::Latest],
            members: 1,
            sandbox: None,
            etcd_bin_dirs: Vec::new(),
            target_version: None,
            max_size: None,
            max_memory: None,
            max_time: Span::hours(1),
            nice: 10,
            signing_key: None,
            public_keys: Vec::new(),
            target_age: Span::hours(48),
        }
    }
}
