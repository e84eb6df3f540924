//! The configuration file, `etcdr.yaml`.
//!
//! The agent and the command line share one file, so that a restore uses the same settings as the
//! backups. Every setting except the repository URL has a default. An unknown setting is rejected,
//! and the error suggests the most similar name. Secrets are kept in separate files or in the
//! environment, so the configuration is safe to share.

use chrono::{DateTime, Utc};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use crate::ClusterName;
use crate::units::Span;

mod agent;
mod backup;
mod check;
mod resolve;

pub use agent::{
    AdminConfig, AgentConfig, CompactConfig, DefragmentConfig, FlagValue, LogFormat,
    MaintenanceConfig, NodeConfig, OnDataLoss, OnSupervisorDeath, Validation, WatchConfig,
};
pub use backup::{
    AgreementConfig, BackOff, CaptureConfig, DrillsConfig, OnStart, PruneConfig, Retention,
    ScheduleConfig, SpoolConfig, StreamConfig,
};
pub use check::{Problem, normalize_values, parse};
pub use resolve::{ResolveConfigError, Runner, SettingOverride, resolve};

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports previous names")]
pub use crate::deprecated::{FILES, Refused, Typed, understood};

/// The etcdr configuration file, `etcdr.yaml`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The connection to the agent's local etcd member. Set to `none` for monitor-only mode.
    #[schemars(schema_with = "etcd_setting_schema")]
    pub etcd: EtcdConfig,
    /// The primary repository, where snapshots are stored.
    pub repository: RepositoryConfig,
    /// Secondary repositories that snapshots are replicated to.
    pub repositories: Vec<CopyConfig>,
    /// The decryption keys needed for restores.
    pub restore: RestoreConfig,
    /// Limits and retries for taking snapshots.
    pub capture: CaptureConfig,
    /// Host files and directories to encrypt and save with each snapshot. List what a replacement
    /// host needs in addition to etcd's data, such as `/etc/kubernetes/pki`.
    pub files: Vec<String>,
    /// The consistency check between members that runs before a snapshot.
    pub agreement: AgreementConfig,
    /// The snapshot schedules.
    pub schedules: Vec<ScheduleConfig>,
    /// Continuous backup, for point-in-time recovery.
    pub stream: StreamConfig,
    /// The retention policy. If no rule is set, no snapshot is ever deleted.
    pub retention: Retention,
    /// The schedule for applying the retention policy.
    pub prune: PruneConfig,
    /// Defragmentation, compaction, and monitoring of alarms and the quota.
    pub maintenance: MaintenanceConfig,
    /// Drills: automated restore tests.
    pub drills: DrillsConfig,
    /// The webhook for drill notifications.
    pub notify: NotifyConfig,
    /// Backup monitoring: age targets, verification and heartbeats.
    pub watch: WatchConfig,
    /// Settings for the agent process.
    pub agent: AgentConfig,
    /// The etcd member that `etcdr node` runs.
    pub node: NodeConfig,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            cluster: ClusterName::default(),
            etcd: EtcdConfig::default(),
            repository: RepositoryConfig::default(),
            repositories: Vec::new(),
            restore: RestoreConfig::default(),
            capture: CaptureConfig::default(),
            files: Vec::new(),
            agreement: AgreementConfig::default(),
            schedules: vec![ScheduleConfig::default()],
            stream: StreamConfig::default(),
            retention: Retention::default(),
            prune: PruneConfig::default(),
            maintenance: MaintenanceConfig::default(),
            drills: DrillsConfig::default(),
            notify: NotifyConfig::default(),
            watch: WatchConfig::default(),
            agent: AgentConfig::default(),
            node: NodeConfig::default(),
        }
    }
}

// The connection to etcd.

/// The endpoint value that represents `etcd: none` (monitor-only mode).
const MONITOR_ONLY_ENDPOINT: &str = "none";

/// Returns the JSON Schema of the `etcd` setting, which is either a section or `none`.
fn etcd_setting_schema(generator: &mut SchemaGenerator) -> Schema {
    let section = generator.subschema_for::<EtcdConfig>();
    json_schema!({ "anyOf": [section, { "const": MONITOR_ONLY_ENDPOINT }] })
}

/// The connection to etcd. Certificates and the password are reloaded for every connection, so
/// rotated files are picked up automatically.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EtcdConfig {
    /// The endpoint of the agent's local member, such as `https://127.0.0.1:2379` or `unix://…`.
    /// Without a scheme, TLS is used if a certificate is configured. Other members are discovered
    /// from the member list.
    pub endpoint: String,
    /// The CA certificates (PEM file) used to verify etcd's certificate. Defaults to the system
    /// CAs.
    pub cacert: Option<String>,
    /// The client certificate (PEM file).
    pub cert: Option<String>,
    /// The private key of the client certificate (PEM file).
    pub key: Option<String>,
    /// The etcd user name. If authentication is enabled, the user needs the root role.
    pub user: Option<String>,
    /// A file whose first line is the user's password.
    pub password_file: Option<String>,
    /// The URL of the member's Prometheus metrics, such as `http://127.0.0.1:2381/metrics`.
    /// Defaults to `/metrics` on the endpoint.
    pub metrics_url: Option<String>,
    /// The connection timeout.
    pub dial_timeout: Span,
    /// The timeout for short requests. The timeout for HashKV and defragmentation is 30 times this
    /// value.
    pub command_timeout: Span,
    /// The interval between keepalive pings on an active connection. It must be longer than etcd's
    /// `--grpc-keepalive-min-time` (5s by default), or etcd closes the connection.
    pub keepalive_time: Span,
    /// Abort a snapshot stream that makes no progress for this long.
    pub stall_timeout: Span,
}

impl Default for EtcdConfig {
    fn default() -> Self {
        Self {
            endpoint: "127.0.0.1:2379".to_owned(),
            cacert: None,
            cert: None,
            key: None,
            user: None,
            password_file: None,
            metrics_url: None,
            dial_timeout: Span::seconds(5),
            command_timeout: Span::seconds(10),
            keepalive_time: Span::seconds(10),
            stall_timeout: Span::seconds(30),
        }
    }
}

// Repositories and their keys.

/// The name of the primary repository, which the `repository` section configures.
pub const PRIMARY: &str = "primary";

/// The URL prefix that marks a location of external snapshots (files written by another tool).
pub const EXTERNAL_URL_PREFIX: &str = "files+";

/// The primary repository, where snapshots are stored.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RepositoryConfig {
    /// The name of the selected entry of `repositories`, or the URL given on the command line.
    /// Empty by default, which means the primary repository. This field cannot be set in the file.
    #[serde(skip)]
    pub name: String,
    /// The repository URL: `file:///path`, `s3://bucket/prefix`, `gs://…` or `az://…`. Required.
    pub url: String,
    /// A file of `NAME=value` lines with the storage credentials, using the provider's variable
    /// names (such as `AWS_ACCESS_KEY_ID`). It takes precedence over the environment and is
    /// reloaded when it changes.
    pub credentials_file: Option<String>,
    /// CA certificates (PEM file) to trust for the storage backend, in addition to the system CAs.
    pub cacert: Option<String>,
    /// The age recipients (public keys) to encrypt to, or files that list them. Defaults to the
    /// recipients that `etcdr init` stored in the repository.
    pub recipients: Vec<String>,
    /// The minisign secret key file used to sign snapshot manifests. It must not have a passphrase.
    pub signing_key: Option<String>,
    /// The minisign public key file used to verify snapshot manifests. If set, manifests without a
    /// valid signature are rejected.
    pub public_key: Option<String>,
    /// Previous public keys whose signatures are still trusted, in addition to `public_key`.
    pub trust: Vec<TrustedKey>,
    /// The minisign public key file of the operator who controls the recipients. If set, the
    /// recipients in `etcdr.json` are trusted only if this key signed them; a signature from a
    /// backup host is not enough. Keep the secret key off the backup hosts.
    pub operator_key: Option<String>,
    /// Whether `etcdr init` makes a local repository readable by the group (modes 0750 and 0640)
    /// instead of only the owner (0700 and 0600). An existing repository follows the mode of its
    /// `etcdr.json`.
    pub group_readable: bool,
    /// The zstd compression level, 1 to 19.
    pub compression_level: i32,
    /// The timeout for one storage request, including the transfer of its body.
    pub request_timeout: Span,
    /// How long to retry a storage request after a transient error.
    pub retry_for: Span,
    /// Set to 0 to disable retries of storage requests. Any other value enables them, limited by
    /// `retry_for`.
    pub retries: u32,
}

impl Default for RepositoryConfig {
    fn default() -> Self {
        Self {
            name: String::new(),
            url: String::new(),
            credentials_file: None,
            cacert: None,
            recipients: Vec::new(),
            signing_key: None,
            public_key: None,
            trust: Vec::new(),
            operator_key: None,
            group_readable: false,
            compression_level: 3,
            request_timeout: Span::minutes(2),
            retry_for: Span::minutes(1),
            retries: 5,
        }
    }
}

/// A previous public key that is still trusted.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TrustedKey {
    /// The minisign public key file.
    pub public_key: String,
    /// Trust the key only for objects dated before this time. If unset, the key is trusted for all
    /// objects.
    pub until: Option<DateTime<Utc>>,
}

/// A secondary repository that snapshots are replicated to. Settings that do not exist here are
/// inherited from `repository`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CopyConfig {
    /// The name to use with `--repository NAME` and `--to NAME`. It may contain letters, digits,
    /// `-` and `_`.
    pub name: String,
    /// The repository URL, in the same form as `repository.url`.
    pub url: String,
    /// Whether the location contains external snapshots (files written by another tool). etcdr only
    /// reads from such a location.
    pub files: bool,
    /// A file of `NAME=value` lines with the storage credentials. If set, credentials in the
    /// environment are not used for this repository.
    pub credentials_file: Option<String>,
    /// CA certificates (PEM file) to trust for the storage backend, in addition to the system CAs.
    pub cacert: Option<String>,
    /// The minisign public key file. Defaults to `repository.public_key`, because copies keep their
    /// original signatures.
    pub public_key: Option<String>,
    /// Whether agents copy snapshots to this repository. If `false`, they only monitor the
    /// replication lag.
    pub copy: bool,
    /// The maximum acceptable delay before a new snapshot reaches this repository.
    pub within: Span,
    /// Agents copy missing snapshots that are newer than this age. Use `etcdr copy --all` to copy
    /// all snapshots.
    pub since: Span,
    /// The retention policy for this repository. If no rule is set, no snapshot is ever deleted.
    pub retention: Retention,
}

impl Default for CopyConfig {
    fn default() -> Self {
        Self {
            name: String::new(),
            url: String::new(),
            files: false,
            credentials_file: None,
            cacert: None,
            public_key: None,
            copy: true,
            within: Span::minutes(15),
            since: Span::days(7),
            retention: Retention::default(),
        }
    }
}

impl CopyConfig {
    /// Returns `true` if the repository contains external snapshots (files written by other tools).
    #[must_use]
    pub fn has_files(&self) -> bool {
        self.files || self.url.starts_with(EXTERNAL_URL_PREFIX)
    }

    /// Returns the URL in its command-line form, with the `files+` prefix for external snapshots.
    fn command_line_url(&self) -> String {
        let prefix = if self.files && !self.url.starts_with(EXTERNAL_URL_PREFIX) {
            EXTERNAL_URL_PREFIX
        } else {
            ""
        };
        format!("{prefix}{}", self.url)
    }
}

impl Config {
    /// Returns `true` if an etcd member is configured, and `false` in monitor-only mode.
    #[must_use]
    pub fn has_etcd(&self) -> bool {
        self.etcd.endpoint != MONITOR_ONLY_ENDPOINT
    }

    /// Returns the secondary repositories that etcdr can write to.
    pub fn copies(&self) -> impl Iterator<Item = &CopyConfig> {
        self.repositories
            .iter()
            .filter(|repository| !repository.has_files() && !repository.url.is_empty())
    }

    /// Returns a copy of the configuration with another repository as the active one.
    ///
    /// `name` is the name or URL of an entry of `repositories`. That entry moves into the
    /// `repository` section, and the previously active repository moves into `repositories`.
    /// Returns `None` if no entry matches.
    #[must_use]
    pub fn with_repository(&self, name: &str) -> Option<Self> {
        let index = self.repositories.iter().position(|entry| {
            entry.name == name || entry.url == name || entry.command_line_url() == name
        })?;

        let mut config = self.clone();
        let selected = config.repositories.remove(index);
        config.repositories.insert(0, self.active_repository());

        let primary = config.repositories.iter().find(|entry| entry.name == PRIMARY);
        let inherited_public_key = if selected.name == PRIMARY {
            None
        } else {
            primary.and_then(|primary| primary.public_key.clone())
        };

        config.repository = RepositoryConfig {
            url: selected.command_line_url(),
            name: selected.name,
            credentials_file: selected.credentials_file,
            cacert: selected.cacert,
            public_key: selected.public_key.or(inherited_public_key),
            ..self.repository.clone()
        };
        config.retention = selected.retention;

        Some(config)
    }

    /// Returns the active repository (the `repository` section) as an entry for `repositories`.
    #[must_use]
    pub fn active_repository(&self) -> CopyConfig {
        let active = self.repository.clone();
        CopyConfig {
            name: active.display_name().to_owned(),
            url: active.url,
            credentials_file: active.credentials_file,
            cacert: active.cacert,
            public_key: active.public_key,
            retention: self.retention.clone(),
            ..CopyConfig::default()
        }
    }
}

impl RepositoryConfig {
    /// Returns `true` if the repository contains external snapshots (files written by other tools).
    #[must_use]
    pub fn has_files(&self) -> bool {
        self.url.starts_with(EXTERNAL_URL_PREFIX)
    }

    /// Returns the repository's display name, which is [`PRIMARY`] if `name` is empty.
    #[must_use]
    pub fn display_name(&self) -> &str {
        if self.name.is_empty() { PRIMARY } else { &self.name }
    }

    /// Returns `true` if this repository was selected from `repositories`, and `false` for the
    /// primary repository or a URL given on the command line.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        self.display_name() != PRIMARY && !self.name.contains([':', '/'])
    }
}

/// The settings needed only for restores. The agent does not need them to take backups.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreConfig {
    /// The age identity files (decryption keys) used to decrypt snapshots.
    pub identities: Vec<String>,
}

// Notifications.

/// A webhook that is called when a drill fails and when drills succeed again. The process that runs
/// the drill sends the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NotifyConfig {
    /// A file whose first line is the URL to POST JSON to. The URL is kept in a file because it is
    /// a secret.
    pub url_file: Option<String>,
    /// How long to retry a failed webhook request.
    pub retry_for: Span,
}

impl Default for NotifyConfig {
    fn default() -> Self {
        Self { url_file: None, retry_for: Span::minutes(1) }
    }
}
