//! Settings for the agent process, monitoring, etcd maintenance and the supervisor.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::units::{Size, Span};

/// Settings for the agent process.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AgentConfig {
    /// The agent name shown in locks, logs and the status page. Defaults to the hostname.
    pub name: Option<String>,
    /// The listen address for the read-only HTTP endpoints, such as `/`, `/metrics`, `/livez` and
    /// `/readyz`. Set to an empty string to disable them.
    pub http: String,
    /// Hostnames to accept on a loopback listener in addition to `localhost` and IP addresses, for
    /// example from a proxy that forwards its own hostname. Other hostnames are rejected to prevent
    /// DNS rebinding attacks.
    pub http_hosts: Vec<String>,
    /// The admin API.
    pub admin: AdminConfig,
    /// The directory for local state, which records each repository's recipients and newest
    /// snapshots. Without it, the agent cannot detect when an attacker with write access to the
    /// bucket changes them, and commands use the user's state directory.
    pub state_dir: Option<String>,
    /// How long the agent that holds the lock for a scheduled run can go without renewing it before
    /// another agent takes over.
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
    pub listen: String,
    /// The CA certificates (PEM file) used to verify client certificates.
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
    pub target_age: Span,
    /// The maximum acceptable age of the newest external snapshot. Other tools typically write one
    /// or two per day.
    pub files_target_age: Span,
    /// How often an agent in monitor-only mode lists its repositories.
    pub every: Span,
    /// A file whose first line is a URL to request (GET) after every snapshot, as a dead man's
    /// switch. The URL is kept in a file because it is a secret.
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
    pub defragment: Option<DefragmentConfig>,
    /// Compaction of old revisions. Disabled if unset. Kubernetes API servers already compact etcd.
    pub compact: Option<CompactConfig>,
    /// How often to check members, alarms and database sizes.
    pub every: Span,
    /// The members' `--quota-backend-bytes`, used if their metrics cannot be read.
    pub quota: Option<Size>,
    /// Warn if the database is forecast to reach the quota within this time.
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
    pub state_dir: String,
    /// The action to take when the member's data is missing or corrupt.
    pub on_data_loss: OnDataLoss,
    /// How thoroughly to check the data directory before each start. A full check always runs after
    /// an unclean shutdown.
    pub validation: Validation,
    /// The time limit for the data directory check. When it is reached, etcd is started.
    pub max_validation: Span,
    /// What happens to etcd if the supervisor dies: it either keeps running until the next
    /// supervisor adopts it, or stops.
    pub on_supervisor_death: OnSupervisorDeath,
    /// The time allowed for etcd to exit after SIGTERM. It starts after the agent's own grace
    /// period (`agent.grace`).
    pub grace: Span,
    /// Whether the supervisors confirm a recovery automatically once every voting member has
    /// declared its data lost. No operator reviews the recovery first.
    pub recover_unasked: bool,
    /// The number of consecutive unexpected etcd exits after which the log reports that an operator
    /// is needed. etcd is still restarted, with increasing delays.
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
