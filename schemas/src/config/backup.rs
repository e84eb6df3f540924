//! Settings for snapshots, retention, continuous backup and drills.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Period;
use crate::TargetVersion;
use crate::scenario::DrillScenario;
use crate::units::{Size, Span};

// Snapshot schedules.

/// A snapshot schedule.
///
/// If the agents miss several runs, for example because of an outage or a pause, they catch up on
/// the most recent run only. A run is skipped if it has not started by the time the next run is
/// due. The agent skips a run that is more than a minute late if the agent has already taken
/// another snapshot since the run was due. The log shows the name of that snapshot. `etcdr status`
/// does not report a skipped run as the schedule's last run.
///
/// Each scheduled run normally produces one snapshot. A run can produce a duplicate snapshot in
/// these cases:
///
/// - The run takes place during a failover.
///
/// - The storage backend does not support conditional writes.
///
/// - An agent's member sends a snapshot but never reports its status, which has the cluster ID.
///
/// - An agent freezes just before it writes the snapshot manifest, and misses the time limit for
///   that write (half of `agent.takeover`). Another agent can then take over the run, and both
///   agents may commit a snapshot.
///
/// Completed runs are recorded in the repository, so an agent does not repeat a run if its clock
/// jumps backward. However, an agent whose clock is ahead starts runs early.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ScheduleConfig {
    /// The schedule name, which may contain letters, digits, `-` and `_`. It becomes part of object
    /// keys in the repository. Agents of the same cluster share schedules by name.
    ///
    /// The name has 1 to 40 characters, and starts with a letter or digit.
    pub name: String,
    /// A cron expression with five fields (minute, hour, day of month, month, day of week), or
    /// `@hourly`, `@daily`, `@weekly`, `@monthly`, `@yearly`, or an interval such as `@every 10s`.
    ///
    /// `@midnight` and `@annually` are also accepted. Intervals are counted from the Unix epoch, so
    /// all agents compute the same run times.
    ///
    /// In a cron expression, you can write the day of the week as a name or as a number from 0 to
    /// 7, where both 0 and 7 mean Sunday. As in Vixie cron, if neither the day of the month nor the
    /// day of the week starts with `*`, the schedule runs when either field matches. etcdr does not
    /// support a seconds field or the special characters `L`, `W`, `#` and `?`. A step can be as
    /// long as its field: `0 */24 * * *` runs at midnight. For a longer interval, use `@every`.
    ///
    /// When daylight saving time starts or ends, the clock skips or repeats an hour. The effect on
    /// a schedule depends on its hour field:
    ///
    /// - A schedule for specific hours, such as `30 2 * * *`, neither misses nor repeats a run. If
    ///   the clock skips 02:30, this schedule runs right after the clock change, at 03:00. If 02:30
    ///   occurs twice, the schedule runs only the first time.
    ///
    /// - A schedule with `*` in the hour field runs whenever the local time matches. Runs in a
    ///   repeated hour happen twice, and runs in a skipped hour do not happen at all.
    pub cron: String,
    /// The IANA time zone for `cron`.
    pub time_zone: String,
    /// The maximum random delay for each run. All agents of the cluster compute the same delay for
    /// a given run.
    ///
    /// This setting must not exceed the shortest interval between two runs.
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
///
/// The agent and one-off commands have different defaults for `capture.max_hold`,
/// `capture.back_off` and `capture.retries`. The defaults shown are those of the agent, which runs
/// unattended. By default, a one-off command such as `snapshot save` allows a snapshot to take up
/// to 7 days, does not pause when etcd is slow, and does not retry a failed snapshot. Values that
/// you set in the file apply to both the agent and one-off commands.
///
/// To take a snapshot, the agent needs only etcd's snapshot stream. Its other requests to etcd are
/// optional. If an optional request fails or takes longer than 2 seconds, the agent reports the
/// failure and takes the snapshot anyway.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SaveConfig {
    /// The maximum number of bytes per second to read from etcd. Unlimited if unset.
    ///
    /// Must be at least `64KiB`. Short bursts can exceed the limit. etcd can fill the connection's
    /// 4 MiB buffer at full speed, and after a stall, etcdr can read an extra 10% of the per-second
    /// limit at once.
    pub rate_limit: Option<Size>,
    /// The maximum time that a snapshot may keep etcd's read transaction open. Pages pinned by the
    /// transaction cannot be reused, so the database grows. A snapshot that takes longer is aborted
    /// and retried.
    ///
    /// Time spent uploading after the stream has ended does not count toward `max_hold`.
    pub max_hold: Span,
    /// The maximum number of revisions by which the source member may lag behind the cluster.
    pub max_lag: u64,
    /// A disk buffer for compressed and encrypted data, used when the storage backend is slower
    /// than etcd.
    ///
    /// The buffer lets the snapshot stream end sooner. If the spool or its disk fills up, the
    /// snapshot continues at the speed of the upload. The agent creates the spool as an unnamed
    /// file with mode 0600, so nothing is left behind if the agent is killed.
    pub spool: Option<SpoolConfig>,
    /// The thresholds at which a snapshot pauses to reduce load on etcd.
    ///
    /// A pause ends as soon as a sample shows that the latency is back within the limit. Even if
    /// etcd stays slow, the following rules keep the snapshot from stalling:
    ///
    /// - A single pause lasts no longer than `max_pause`.
    ///
    /// - Between two pauses, the stream runs for at least one sampling interval (`every`).
    ///
    /// - All the pauses in one snapshot add up to no more than half of `max_hold`.
    pub back_off: BackOff,
    /// The number of times to retry a failed snapshot before the scheduled run fails.
    pub retries: u32,
    /// The maximum delay before the first retry. It doubles with each retry, up to five minutes.
    /// The actual delay is a random fraction of the maximum.
    pub retry_pause: Span,
    /// The nice value of the process, from 0 (normal priority) to 19 (lowest).
    pub nice: u8,
}

impl Default for SaveConfig {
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
    /// The maximum size of the spool. Must be at least `16MiB`.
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
///
/// The `cached` check runs for every snapshot and normally does not block writes. It compares
/// hashes that the members already have: etcd 3.5.10 and later compute a hash at each compaction
/// and keep the last ten. Each hash covers only the data written before its compaction, so the
/// check cannot detect differences in newer data. The check is not available on older etcd versions
/// or in clusters that never compact.
///
/// The `full` check asks each member to hash its keyspace (HashKV) at the revision that is current
/// when the check starts. Later, `verify --level semantic` can recompute this hash from the
/// snapshot to confirm that the snapshot matches the live data. The drawback is that each member
/// blocks writes while it reads its entire keyspace.
///
/// If one member's data differs from that of the majority, the agent takes the snapshot from a
/// member in the majority. It still marks the snapshot as suspect (possibly outdated or
/// inconsistent), because you need to investigate the mismatch. To find the inconsistent member,
/// check the snapshot manifest, the log or the status page. The `etcdr_members_dissenting` metric
/// shows how many members differ. The agent avoids that member until it matches the majority again,
/// unless the member has no leader. Until then, each snapshot runs a full comparison if
/// `agreement.max_stall` allows it.
///
/// If the members' data differs and there is no majority, the agent takes one snapshot from each
/// group of members that have the same data. All of these snapshots are marked as suspect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AgreementConfig {
    /// The minimum time between full comparisons. The first snapshot after this interval runs one.
    ///
    /// Set to `0` to run a full comparison for every snapshot. If a full check finds a mismatch,
    /// the agent repeats the check before every snapshot until the members have the same data
    /// again. To see how long ago the last full check ran, use `etcdr snapshot show`.
    pub full_every: Span,
    /// The maximum time that a HashKV may block writes on a member, estimated from the database
    /// size and the duration of the previous comparison. It applies to the full check, to
    /// `stream.prove`, and to every other hash that you did not request with `--agreement`.
    ///
    /// If the estimate exceeds this value, the agent skips the full check, even after a mismatch.
    /// If your database is too large for that limit, set `agreement.window` to the times at which a
    /// longer stall is acceptable. `etcdr config check` warns you if the full check would never
    /// run. Above the limit, the `cached` check of a snapshot also needs etcd's metrics, which show
    /// whether a member has the hash without computing it.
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
///
/// The newest healthy snapshot is always kept. A snapshot is healthy if it is not suspect, its data
/// exists and has the right size, and its last audit found no corruption. A snapshot that has never
/// been audited can still be healthy. A series of corrupt or suspect snapshots cannot displace your
/// healthy ones.
///
/// If a cluster has no healthy snapshot, `prune` keeps the newest one that is suspect but not
/// corrupt. If all of the cluster's snapshots are corrupt, `prune` keeps the newest corrupt one.
/// Whenever it chooses the newest snapshot to keep, `prune` prefers a correctly dated snapshot to
/// one whose timestamp is in the future.
///
/// If a snapshot's timestamp is more than 5 minutes in the future, `prune` keeps that snapshot and
/// ignores it when applying the rules to the other snapshots. Only `--max-total-size` can delete
/// such a snapshot, and only after all other candidates have been deleted.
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
    /// Keep all snapshots taken within this duration of the newest snapshot, such as `30d`, or
    /// `6mo` for six months of 31 days. Pruning refuses an `m` that may mean months, as in `6m` or
    /// `5m7d3h`, and a number without a unit.
    pub keep_within: Option<Period>,
    /// Delete the oldest snapshots until the total size of the snapshot data is within this limit,
    /// even if a keep rule matches them. Snapshots with a hold and the newest healthy snapshot are
    /// never deleted.
    ///
    /// See docs/how-to/retention.md#snapshots-that-are-always-kept.
    pub max_total_size: Option<Size>,
    /// The IANA time zone that defines the boundaries of hours, days, weeks, months and years.
    pub time_zone: Option<String>,
}

/// The schedule for applying the retention policy.
///
/// The storage backend may refuse a deletion because of an object lock, WORM retention or a missing
/// permission. `prune` then skips the object and lists it as `withheld` in the report. If the
/// object is a snapshot's manifest, the snapshot's data is kept too.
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
///
/// Use the same values on all of a cluster's agents, because any of them may be the one that
/// archives the changes.
///
/// Every agent watches its own etcd member and buffers the changes in memory. Only one agent writes
/// segments, and the other agents are standbys. When a new segment appears in the archive, each
/// standby compares the segment with its buffer. The first standby takes over after two intervals
/// (`stream.interval`) without a new segment, the second after four intervals, and so on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StreamConfig {
    /// Whether agents archive changes.
    ///
    /// Each timeline starts with its own base snapshot, which the agent takes even if a scheduled
    /// snapshot already exists. When the agent first starts, you may therefore see two snapshots of
    /// the same revision: a scheduled snapshot and a base snapshot.
    ///
    /// Changes to users, roles or the authentication setting trigger a new snapshot. The agent
    /// detects such a change within 10 seconds, but takes a snapshot for this reason at most once
    /// every 5 minutes. If no agent is running, the change is included in the next snapshot. While
    /// a member runs etcd 3.4, detection needs etcd's metrics (`etcd.metrics_url`).
    ///
    /// The agents handle failures as follows:
    ///
    /// - The repository is unreachable, full, unmounted or deleted, or the credentials have
    ///   expired: Changes are buffered in `agent.state_dir`. After 2 minutes, every agent reports
    ///   the warning `stream.late`. The metric `etcdr_stream_age_seconds` shows the potential data
    ///   loss.
    ///
    /// - Archived changes are deleted: The agent stops reporting those changes as archived and
    ///   starts a new timeline.
    ///
    /// - Members have different data: The agents archive the changes that the majority of members
    ///   agree on. If an agent's own member is inconsistent, the agent switches to a member in the
    ///   majority and starts a new timeline.
    pub enabled: bool,
    /// How often to upload changes, from 1s to 60s. This is approximately the potential data loss.
    pub interval: Span,
    /// How often to merge short segments into one object.
    pub pack: Span,
    /// How long point-in-time recovery is available. Beyond this period, only snapshots can be
    /// restored. Older segments and base snapshots are kept as long as a recovery point in the
    /// period needs them.
    ///
    /// Changes made after the newest snapshot are always kept. With `6m` or a number without a
    /// unit, nothing is pruned: write `6mo`, `6min` or `30d`.
    ///
    /// `etcdr prune` uses the value that is configured on the agents, even if you run the command
    /// on another host.
    ///
    /// The agents place holds on the snapshots that the changes depend on. You may see the holds in
    /// `etcdr snapshot list`. They expire automatically, so you do not need to release them.
    pub keep: Period,
    /// The memory limit for changes waiting to be uploaded, at most 128MiB. If it is exceeded, the
    /// agent takes a snapshot and resumes archiving from there.
    ///
    /// An upload starts immediately when an eighth of this memory is in use. If the limit is
    /// exceeded, the change archive has a gap. Each change counts with its size plus 144 bytes, so
    /// the default suffices for the deletion of about 300,000 keys at once.
    pub memory: Size,
    /// The disk space in `agent.state_dir` for buffering changes during a storage outage. They are
    /// compressed and encrypted as in the repository. Set to 0 to disable the disk buffer.
    ///
    /// A spool file that is unreadable for a minute is renamed to `.unread-…` and kept. With `0`,
    /// or without local state, changes are buffered only in memory.
    ///
    /// With continuous backup, an agent saves its buffered changes when its etcd watch ends, even
    /// if it is a standby. It writes them to the repository or to its spool on the local disk. If
    /// neither is writable, the agent keeps the changes in memory and retries. A watch ends if the
    /// cluster loses members or quorum, etcd compacts its history, another agent starts a new
    /// timeline, or the agent reloads its configuration or receives SIGTERM.
    pub spool: Size,
    /// How often to record the members' HashKV, which is used to verify restores. A member accepts
    /// no writes while it computes the hash. If that would exceed `agreement.max_stall`, the agent
    /// logs a note and postpones the hash until `agreement.window`.
    ///
    /// The hashes are also used to compare the members. Between these checks, the agent uses the
    /// compaction hashes that etcd 3.5.10 and later keep in memory.
    pub prove: Span,
    /// Whether a single agent also reads the changes from a second member and compares them. Agents
    /// running on several members always compare their changes.
    ///
    /// The agent switches to a different second member every hour. On a mismatch, the agent records
    /// HashKV as soon as `agreement.max_stall` allows, to identify the inconsistent member. Reading
    /// the changes from a member puts as much load on etcd as a watch on all keys.
    pub witness: bool,
}

impl Default for StreamConfig {
    fn default() -> Self {
        Self {
            enabled: false,
            interval: Span::seconds(5),
            pack: Span::minutes(5),
            keep: Span::days(7).into(),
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
    ///
    /// If you schedule drills on the agents, only one agent per cluster runs a drill at a time.
    /// When a snapshot or a defragmentation is due during a drill, the agent stops the drill,
    /// performs that task, and then restarts the drill. To ensure that the drill finishes even if
    /// snapshots are frequent, the agent interrupts it at most three times. After that, the drill
    /// runs alongside the other tasks.
    ///
    /// In monitor-only mode, the agent runs drills on the `drills.cron` schedule, by default every
    /// day at 05:15, and sends the results to the `notify` webhook.
    pub cron: Option<String>,
    /// The IANA time zone for `cron`.
    pub time_zone: String,
    /// The scenarios to run, in order. With continuous backup, add `random-second`.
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
    ///
    /// Defaults to `repository.signing_key`.
    pub signing_key: Option<String>,
    /// The minisign public key files trusted for drill reports, in addition to
    /// `repository.public_key`. If any public key is set, reports without a valid signature are not
    /// trusted.
    pub public_keys: Vec<String>,
    /// Warn if no drill has succeeded for this long. Applies only if a drill report exists, or
    /// drills are `expected`.
    pub target_age: Span,
    /// Whether a drill counts as overdue before the first report exists. Defaults to `true` if
    /// `public_keys` is set. With `cron`, drills are always expected.
    pub expected: Option<bool>,
    /// Declares that the keys of the Kubernetes values that are encrypted at rest are kept outside
    /// the backups. A drill then reports a missing key as a note instead of a warning.
    pub keys_kept_elsewhere: bool,
}

impl DrillsConfig {
    /// Returns `true` if a drill counts as overdue before the first report exists.
    #[must_use]
    pub fn are_expected(&self) -> bool {
        self.cron.is_some() || self.expected.unwrap_or(!self.public_keys.is_empty())
    }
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
            expected: None,
            keys_kept_elsewhere: false,
        }
    }
}
