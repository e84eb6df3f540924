//! Settings for the agent process, monitoring, etcd maintenance and the supervisor.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::units::{Size, Span};

/// Settings for the agent process.
///
/// If a file system hangs, the agent waits 5 seconds for a local file, and
/// `repository.request_timeout` for a local repository. It leaves at most 32 calls waiting in a
/// repository and one in any other place, plus one more each time the length of the outage doubles.
/// If those calls never return, as after a lazy unmount, recovery can therefore take as long as the
/// outage did.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AgentConfig {
    /// The agent name shown in locks, logs and the status page. Defaults to the hostname.
    ///
    /// Locking does not depend on `agent.name`, which is only a label. If two agents have the same
    /// name, you get a warning, but the agents still coordinate correctly.
    pub name: Option<String>,
    /// The listen address for the read-only HTTP endpoints, such as `/`, `/metrics`, `/livez` and
    /// `/readyz`. Set to an empty string to disable them. If this is not set, and an etcd unit on
    /// the host is configured to use the default port, the agent runs without them.
    ///
    /// The HTTP server accepts up to 64 concurrent connections, and closes idle connections to make
    /// room for new ones. A client must send its request headers within 5 seconds, and the headers
    /// must not exceed 16 KiB. The server closes every connection after at most one minute.
    pub http: String,
    /// Hostnames to accept on a loopback listener in addition to `localhost` and IP addresses, for
    /// example from a proxy that forwards its own hostname. Other hostnames are rejected to prevent
    /// DNS rebinding attacks.
    pub http_hosts: Vec<String>,
    /// The admin API.
    ///
    /// The admin API accepts up to 32 connections, with up to 16 concurrent calls on each
    /// connection. A request can be at most 64 KiB in size. A call fails if the agent is too busy
    /// to accept it within 10 seconds.
    pub admin: AdminConfig,
    /// The directory for local state, which records each repository's recipients and newest
    /// snapshots, to detect when an attacker with write access to the bucket changes them.
    ///
    /// The agent also buffers changes there (`stream.spool`). Commands that read this configuration
    /// file use the same directory. The default is `$XDG_STATE_HOME/etcdr` or
    /// `~/.local/state/etcdr`, and `/var/lib/etcdr` for an agent without a home directory. If the
    /// default is not writable, or another agent of the cluster uses it, the agent runs without
    /// local state. It then still encrypts if it, or the last snapshot, has done so before.
    ///
    /// There is one directory for each repository location, and the files have mode 0600. The local
    /// state records the following:
    ///
    /// - The recipients (the public keys to encrypt to) and the repository ID. etcdr records these
    ///   when you run `init`, or when the host first uses the repository. Without a trusted
    ///   signature on `etcdr.json`, etcdr cannot rule out tampering before that first use.
    ///
    /// - The newest snapshot of each etcd cluster that this host has saved or read. If that
    ///   snapshot later disappears or is modified, `snapshot list`, `verify`, `restore`,
    ///   `snapshot export`, `audit` and the agent report the problem.
    ///
    /// - The range of archived changes that this host has seen. If some of these changes go
    ///   missing, the agent reports the loss, as do `verify --stream`, `audit` and `stream status`.
    ///   Changes that are older than `stream.keep` or that `prune` deleted do not count as lost. If
    ///   a point-in-time restore needs the lost changes, it fails with exit code 21 instead of
    ///   falling back to an earlier snapshot.
    ///
    /// - The holds on snapshots. `prune` records the holds each time it runs. If a recorded hold
    ///   disappears and you did not release it from this host, the next run prints a warning and
    ///   keeps the snapshot. Later runs can delete the snapshot, so place the hold again if you
    ///   still need it.
    pub state_dir: Option<String>,
    /// How long the agent that holds the lock for a scheduled run can go without renewing it before
    /// another agent takes over.
    ///
    /// If the primary repository is unavailable for five times this long, snapshots go to a
    /// secondary repository.
    ///
    /// Exactly one agent handles each scheduled run. When a run is due, every agent queries the
    /// status of all etcd members and ranks them. Up-to-date members rank first, then members
    /// without errors, and then followers. The agent of the highest-ranked member tries to acquire
    /// the lock for the run immediately. The second agent waits for one takeover period
    /// (`agent.takeover`, one minute by default), the third waits for two periods, and so on. A
    /// member without a leader also ranks after the members that its agent cannot reach.
    ///
    /// After a takeover, the first agent can no longer commit its snapshot.
    pub takeover: Span,
    /// The time allowed after SIGTERM to finish a snapshot and clean up.
    pub grace: Span,
    /// The log format.
    pub log_format: LogFormat,
    /// The log level: `error`, `warn`, `info`, `debug`, or filter directives as in `ETCDR_LOG`.
    pub log_level: String,
}

impl Default for AgentConfig {
    fn default() -> Self {
        Self {
            name: None,
            http: "127.0.0.1:2383".to_owned(),
            http_hosts: Vec::new(),
            admin: AdminConfig::default(),
            state_dir: None,
            takeover: Span::minutes(1),
            grace: Span::seconds(25),
            log_format: LogFormat::Text,
            log_level: "info".to_owned(),
        }
    }
}

/// The log format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// The admin API (gRPC).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AdminConfig {
    /// The listen address: `unix:///path` (mode 0600), or `IP:PORT`, which requires `cacert`,
    /// `cert` and `key`. Set to an empty string to disable the API.
    ///
    /// If the socket's directory does not exist, the agent creates it. Choose another path if the
    /// agent does not have permission to create that directory. The agent replaces an existing file
    /// at the socket's path only if the file is a socket that is no longer in use.
    pub listen: String,
    /// The CA certificates (PEM file) used to verify client certificates.
    ///
    /// You can also specify a client's self-signed certificate. Any client with a certificate
    /// signed by `cacert` has full access. The agent rereads these files for each connection, so
    /// renewed certificates take effect immediately. If the files are invalid, for example in the
    /// middle of a renewal, the agent keeps using the certificates that it loaded before.
    pub cacert: Option<String>,
    /// The agent's server certificate (PEM file).
    pub cert: Option<String>,
    /// The private key of the server certificate (PEM file).
    pub key: Option<String>,
}

impl Default for AdminConfig {
    fn default() -> Self {
        Self {
            listen: "unix:///run/etcdr/agent.sock".to_owned(),
            cacert: None,
            cert: None,
            key: None,
        }
    }
}

/// Backup monitoring: age targets, verification and heartbeats.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct WatchConfig {
    /// The maximum acceptable age of the newest restorable snapshot. The agent warns when it is
    /// exceeded.
    ///
    /// A cluster's backups are on target as long as the newest restorable snapshot, taken by any
    /// agent, is no older than `watch.target_age`. A snapshot counts as restorable if it exists, is
    /// not marked as suspect and has not been found to be corrupt.
    pub target_age: Span,
    /// The maximum acceptable age of the newest external snapshot. Other tools typically write one
    /// or two per day.
    ///
    /// etcdr also compares the latest external snapshot with earlier ones. If a check results in a
    /// warning, the command exits with code 3, and `status` shows the problem as `stale` or
    /// `unreadable`.
    ///
    /// - `revision.went_back`: This is expected once after a restore without a revision bump.
    ///   Otherwise, an old file was uploaded or the cluster has lost data.
    ///
    /// - `external.unchanged`: Check whether the backup job is uploading an old file or backing up
    ///   a stalled member.
    ///
    /// - `external.series_stopped`: Check the node or job that has stopped writing files. If you
    ///   have retired or renamed it, move its files to another directory.
    ///
    /// - `external.old`: This is only a note. To get a warning, use `status` or `audit --max-age`.
    ///
    /// - `external.not_compared`: Run `etcdr drill latest`, which compares files of any size.
    ///   `status` skips files that are encrypted or larger than 128 MiB, and downloads at most 512
    ///   MiB from each repository per run.
    ///
    /// etcdr detects a stopped node or job only if the file names contain timestamps. It ignores
    /// one-off backups, whose names contain a word such as `on-demand`, `manual`, `before` or
    /// `upgrade`.
    pub files_target_age: Span,
    /// How often an agent in monitor-only mode lists its repositories.
    ///
    /// At this interval, the agent reloads its configuration and lists the backups in each
    /// repository. To trigger a poll immediately, send the agent SIGHUP.
    pub every: Span,
    /// A file whose first line is a URL to request (GET) after every snapshot, as a dead man's
    /// switch. The URL is kept in a file because it is a secret.
    ///
    /// With `stream.enabled`, the agent withholds the request if a revision that it saw ten minutes
    /// ago is not in the change archive. That limit is ten times `agent.takeover` if this is less,
    /// but at least five times `stream.interval`.
    pub heartbeat_url_file: Option<String>,
    /// The heartbeat URL itself, if it is not a secret.
    pub heartbeat_url: Option<String>,
    /// The level at which each new snapshot is verified. `object` does not need a decryption key.
    pub verify: crate::level::Level,
}

impl Default for WatchConfig {
    fn default() -> Self {
        Self {
            target_age: Span::hours(2),
            files_target_age: Span::hours(26),
            every: Span::minutes(5),
            heartbeat_url_file: None,
            heartbeat_url: None,
            verify: crate::level::Level::Object,
        }
    }
}

// Maintenance of etcd itself: defragmentation, compaction, alarms and quota.

/// Defragmentation, compaction, and monitoring of alarms and the quota.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MaintenanceConfig {
    /// Rolling defragmentation. Disabled if unset.
    ///
    /// Defragmentation runs on one member at a time, starting with the followers in order of member
    /// ID and ending with the leader. An etcd member serves no requests while it is being
    /// defragmented. After defragmenting a member, the agent waits up to two minutes for that
    /// member to catch up and serve a linearizable read.
    ///
    /// Before it defragments each member, the agent checks the cluster. It stops if any of the
    /// following is true:
    ///
    /// - At least one voting member or learner is unreachable, has not started, reports an error or
    ///   is more than 1000 revisions behind.
    ///
    /// - The cluster does not have exactly one leader.
    ///
    /// - An alarm other than NOSPACE is active.
    ///
    /// - A snapshot is in progress.
    ///
    /// If an etcd member is asked to defragment while it is streaming a snapshot, it serves no
    /// requests until the stream ends. The agents of a cluster therefore use locks to keep
    /// defragmentation and snapshots from overlapping. Snapshots take priority, but a snapshot
    /// waits if defragmentation has already started. The wait can be long if you have configured a
    /// long `pause` between members.
    ///
    /// Snapshots taken without an agent hold no lock. To detect snapshots that you take with
    /// `etcdctl` or directly with `etcdr snapshot save`, the agent reads each member's metrics
    /// before defragmenting that member. It stops if they show an open snapshot stream. The agent
    /// reads the local member's metrics from `etcd.metrics_url`, and those of the other members
    /// from `/metrics` on their client URLs. If the metrics are unavailable, the agent logs a debug
    /// message and continues with the defragmentation.
    ///
    /// Defragmentation and a snapshot can still overlap in these cases:
    ///
    /// - A client such as etcdctl requests a snapshot from a member that is already being
    ///   defragmented. etcd makes the client wait until defragmentation ends.
    ///
    /// - You run `etcdctl defrag` or `etcdr recover --reclaim-space`. Neither command takes a lock.
    ///
    /// - The agents use different repositories, for example during a failover, so they cannot see
    ///   each other's locks.
    ///
    /// - An agent cannot read the defragmentation lock. The agent logs a warning and takes the
    ///   snapshot anyway.
    ///
    /// - An agent's process is suspended during a snapshot for longer than `agent.takeover`, so its
    ///   lock expires. When the process resumes, it may continue the snapshot.
    ///
    /// - A scheduled snapshot takes so long that 32 later runs of the same schedule start before it
    ///   finishes. Agents overlook the snapshot's lock, because they read only the locks of each
    ///   schedule's 32 most recent runs.
    ///
    /// In the last two cases, the member's metrics are the only remaining safeguard.
    pub defragment: Option<DefragmentConfig>,
    /// Compaction of old revisions. Disabled if unset. Kubernetes API servers already compact etcd.
    pub compact: Option<CompactConfig>,
    /// How often to check members, alarms and database sizes.
    pub every: Span,
    /// The members' `--quota-backend-bytes`, if neither their status nor their metrics have it.
    pub quota: Option<Size>,
    /// Warn if the database is forecast to reach the quota within this time.
    ///
    /// The agent samples the size of the largest member database over time, and assumes that growth
    /// will continue at a constant rate. While a NOSPACE alarm is active, the time left is reported
    /// as zero.
    ///
    /// To avoid false alarms, the agent reports a forecast only if the growth is clearly greater
    /// than the normal fluctuations in size. The database must also still be growing in the second
    /// half of the sampling period, so that a one-time data load does not trigger a forecast.
    ///
    /// The agent samples the database size for at least ten minutes before it makes its first quota
    /// forecast. A forecast can cover a period up to ten times as long as the sampling period. For
    /// example, the agent needs 17 hours of samples to warn you seven days in advance. Sampling
    /// starts over after a defragmentation or an agent restart.
    pub quota_warning: Span,
}

impl Default for MaintenanceConfig {
    fn default() -> Self {
        Self {
            defragment: None,
            compact: None,
            every: Span::seconds(15),
            quota: None,
            quota_warning: Span::days(7),
        }
    }
}

/// Rolling defragmentation: one member at a time, with the leader last. It never runs while a
/// member is unhealthy or a snapshot is in progress.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DefragmentConfig {
    /// The defragmentation schedule, as a cron expression.
    pub cron: String,
    /// The IANA time zone for `cron`.
    pub time_zone: String,
    /// The minimum fraction of the database file that must be unused, 0 to 1.
    pub min_fragmentation: f64,
    /// The minimum size of a database file to defragment.
    pub min_size: Size,
    /// The delay between members.
    pub pause: Span,
}

impl Default for DefragmentConfig {
    fn default() -> Self {
        Self {
            cron: "30 3 * * *".to_owned(),
            time_zone: "UTC".to_owned(),
            min_fragmentation: 0.45,
            min_size: Size::mib(100),
            pause: Span::seconds(30),
        }
    }
}

/// Compaction of old revisions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CompactConfig {
    /// The compaction schedule, as a cron expression.
    pub cron: String,
    /// The IANA time zone for `cron`.
    pub time_zone: String,
    /// The number of recent revisions to keep.
    pub keep_revisions: u64,
}

impl Default for CompactConfig {
    fn default() -> Self {
        Self { cron: "0 * * * *".to_owned(), time_zone: "UTC".to_owned(), keep_revisions: 100_000 }
    }
}

// The etcd member that `etcdr node` runs.

/// The etcd member that `etcdr node` runs. `etcdr agent` ignores these settings because it does not
/// start etcd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NodeConfig {
    /// etcd's flags, without the leading dashes: `data-dir: /var/lib/etcd`.
    pub flags: BTreeMap<String, FlagValue>,
    /// The path of an etcd configuration file, as an alternative to `flags`. etcd uses only one of
    /// the two.
    pub config_file: Option<String>,
    /// The directory that contains the etcd binary. By default, the directory of the etcdr binary
    /// is searched, then `PATH`.
    pub etcd_bin_dir: Option<String>,
    /// The directory where the supervisor records its member's state. Use a different disk from
    /// etcd's data directory.
    ///
    /// Before it starts etcd, the supervisor checks the data directory against this record. A
    /// different disk lets it tell an unmounted disk from an empty one.
    pub state_dir: String,
    /// The action to take when the member's data is missing or corrupt.
    ///
    /// For `recover`, note the following:
    ///
    /// - All supervisors must share one repository, and its storage backend must support
    ///   conditional writes.
    ///
    /// - If you set `repository.public_key`, supervisors accept only signed recovery plans. Without
    ///   this setting, anyone with write access to the repository can forge a plan. A forged plan
    ///   lets an attacker choose which of the repository's snapshots is restored on members that
    ///   have lost their data.
    pub on_data_loss: OnDataLoss,
    /// How thoroughly to check the data directory before each start. A full check always runs after
    /// an unclean shutdown.
    ///
    /// If the data is missing from its disk or is corrupt, `on_data_loss` applies. If the disk is
    /// not mounted, the data belongs to another member, or a file is unreadable, etcd does not
    /// start, nothing is changed, and the check is repeated every 10 seconds.
    ///
    /// After an unclean shutdown, the records are checked too. If one contains something that etcd
    /// would never write, etcd starts, and the supervisor reports what you should compare with the
    /// other members.
    pub validation: Validation,
    /// The time limit for a full check. When it is reached, the supervisor falls back to a quick
    /// check.
    pub max_validation: Span,
    /// What happens to etcd if the supervisor dies: it either keeps running until the next
    /// supervisor adopts it, or stops.
    pub on_supervisor_death: OnSupervisorDeath,
    /// The time allowed for etcd to exit after SIGTERM. It starts after the agent's own grace
    /// period (`agent.grace`).
    pub grace: Span,
    /// Whether the supervisors confirm a recovery automatically once every voting member has
    /// declared its data lost. No operator reviews the recovery first.
    ///
    /// Automatic recovery does not discard changes from continuous backup. If etcdr cannot apply
    /// those changes to the snapshot, you must confirm the plan yourself, even with
    /// `recover_unasked: true`.
    pub recover_unasked: bool,
    /// The number of consecutive unexpected etcd exits after which the log reports that an operator
    /// is needed. etcd is still restarted, with delays that increase up to 10 minutes.
    pub restarts: u32,
}

/// The value of an etcd flag.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum FlagValue {
    /// `true` or `false`.
    Switch(bool),
    /// An integer.
    Number(i64),
    /// A string. Write durations in etcd's format, such as `100ms`.
    Text(String),
}

impl std::fmt::Display for FlagValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Switch(value) => value.fmt(f),
            Self::Number(value) => value.fmt(f),
            Self::Text(value) => f.write_str(value),
        }
    }
}

/// The action to take when the member's data is missing or corrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnDataLoss {
    /// Leave etcd stopped and report what the operator can do.
    Fail,
    /// If the other members have quorum, remove this member from the cluster and rejoin with an
    /// empty data directory. The old directory is moved aside.
    Join,
    /// Like `join`, but if quorum is permanently lost, declare this member's data lost and restore
    /// the plan that an operator confirms with `etcdr node recover`. This requires a decryption key
    /// (`restore.identities`), so an attacker who compromises the host can read every snapshot.
    Recover,
}

/// How thoroughly a data directory is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Validation {
    /// Check the WAL, the newest raft snapshot and the first database pages, and that they all
    /// belong to this member.
    Quick,
    /// Also check every page of the database.
    Full,
}

/// What happens to etcd if its supervisor dies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnSupervisorDeath {
    /// etcd keeps running.
    RunOn,
    /// etcd receives SIGTERM.
    Stop,
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            flags: BTreeMap::new(),
            config_file: None,
            etcd_bin_dir: None,
            state_dir: "/var/lib/etcdr/node".to_owned(),
            on_data_loss: OnDataLoss::Fail,
            validation: Validation::Quick,
            max_validation: Span::minutes(5),
            on_supervisor_death: OnSupervisorDeath::RunOn,
            grace: Span::seconds(30),
            recover_unasked: false,
            restarts: 10,
        }
    }
}
