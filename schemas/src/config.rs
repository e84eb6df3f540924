//! `etcdr.yaml`: one file for the agent and the command line, so that a restore uses what the
//! backups used.
//!
//! Every key has a default, except the repository's URL. Unknown keys are refused with the nearest
//! name. Secrets are in files or in the environment, never in here: the file can be shown to
//! anybody.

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
pub use check::{Problem, parse, understood};
pub use resolve::{Refused, Runner, Typed, resolve};

/// The whole file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Name of the cluster in the repository.
    pub cluster: ClusterName,
    /// The member beside this agent; `none` for an agent that only watches repositories.
    #[schemars(schema_with = "etcd_or_none")]
    pub etcd: EtcdConfig,
    /// Where snapshots are kept.
    pub repository: RepositoryConfig,
    /// Further repositories, into which snapshots are copied.
    pub repositories: Vec<CopyConfig>,
    /// What only somebody who restores needs.
    pub restore: RestoreConfig,
    /// How a snapshot is taken.
    pub capture: CaptureConfig,
    /// Files and folders of this host that are saved with each snapshot, encrypted: what a new
    /// machine needs besides etcd's data, such as /etc/kubernetes/pki.
    pub files: Vec<String>,
    /// How the members are compared before a snapshot.
    pub agreement: AgreementConfig,
    /// When snapshots are taken.
    pub schedules: Vec<ScheduleConfig>,
    /// What changes between two snapshots.
    pub stream: StreamConfig,
    /// Which snapshots are kept. Without any rule nothing is ever deleted.
    pub retention: Retention,
    /// When the retention is carried out.
    pub prune: PruneConfig,
    /// Defragmentation, compaction, and the watch over alarms and quota.
    pub maintenance: MaintenanceConfig,
    /// Restores that are rehearsed.
    pub drills: DrillsConfig,
    /// Who is told of drills.
    pub notify: NotifyConfig,
    /// What is said to those who watch.
    pub watch: WatchConfig,
    /// The process itself.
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

// How etcd is reached.

/// `etcd: none` is read as this endpoint.
const NO_ETCD: &str = "none";

fn etcd_or_none(generator: &mut SchemaGenerator) -> Schema {
    json_schema!({ "anyOf": [generator.subschema_for::<EtcdConfig>(), { "const": NO_ETCD }] })
}

/// How etcd is reached. Certificates and the password are read again for every connection, so that
/// rotated files are followed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EtcdConfig {
    /// The member beside this agent, as etcd spells it: `https://127.0.0.1:2379`, `unix://…`.
    /// Without a scheme, TLS is used when a certificate is given. Other members are learned from
    /// its member list.
    pub endpoint: String,
    /// CA certificates (PEM file) that the server's is checked with; without it those of the
    /// system.
    pub cacert: Option<String>,
    /// Client certificate (PEM file).
    pub cert: Option<String>,
    /// Key of the client certificate (PEM file).
    pub key: Option<String>,
    /// User; with auth enabled it needs the root role.
    pub user: Option<String>,
    /// File whose first line is the user's password.
    pub password_file: Option<String>,
    /// Where the member's Prometheus metrics are, e.g. `http://127.0.0.1:2381/metrics`. Without it,
    /// `/metrics` of the endpoint.
    pub metrics_url: Option<String>,
    /// Time in which a connection must stand.
    pub dial_timeout: Span,
    /// Time in which a short request must be answered. HashKV and defragmentation get thirty times
    /// as long.
    pub command_timeout: Span,
    /// Time between two pings of a connection that is in use. Raise it above etcd's
    /// `--grpc-keepalive-min-time` where that was raised above 5s: etcd hangs up otherwise.
    pub keepalive_time: Span,
    /// Time without progress after which a snapshot stream counts as dead.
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

// Where snapshots are kept, and the keys.

/// What the repository of the section `repository` is called beside the names of `repositories`.
pub const PRIMARY: &str = "primary";

/// Before a URL: it is a folder of snapshot files that another program writes.
pub const FILES: &str = "files+";

/// Where snapshots are kept.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RepositoryConfig {
    /// Its name, where it was chosen from `repositories`, or the URL that was typed; no key.
    #[serde(skip)]
    pub name: String,
    /// `file:///path`, `s3://bucket/prefix`, `gs://…`, `az://…`. The one key without a default.
    pub url: String,
    /// File of `NAME=value` lines with the store's credentials, as its own tools name them
    /// (`AWS_ACCESS_KEY_ID`, …). They come before those of the environment, and are read again when
    /// the file changes.
    pub credentials_file: Option<String>,
    /// CA certificates (PEM file) to trust for the store, beside the system's.
    pub cacert: Option<String>,
    /// age recipients, or files of them; without any, those that `etcdr init` wrote into the
    /// repository.
    pub recipients: Vec<String>,
    /// minisign secret key (file, without password) that signs manifests.
    pub signing_key: Option<String>,
    /// minisign public key (file); with it, manifests that are not signed by its secret key are
    /// refused.
    pub public_key: Option<String>,
    /// Further keys whose signatures count: those that were used before `public_key`.
    pub trust: Vec<TrustedKey>,
    /// minisign public key (file) of whoever decides whom snapshots are encrypted to. With it, a
    /// list in `etcdr.json` counts only if this key has signed it, and not if a machine that saves
    /// has. Keep the secret half away from those machines.
    pub operator_key: Option<String>,
    /// Whether the group may read a local repository that `init` makes (0750 and 0640); otherwise
    /// only its owner may (0700 and 0600). A repository that is there keeps the mode of its
    /// etcdr.json.
    pub group_readable: bool,
    /// zstd level, 1 to 19.
    pub compression_level: i32,
    /// Time in which one request to the store, with its body, must be done.
    pub request_timeout: Span,
    /// For how long a request to the store is tried again after a failure that may pass.
    pub retry_for: Span,
    /// 0: no request is tried again. Any other number has no effect of its own: `retry_for` counts.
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

/// A key that was used before.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TrustedKey {
    /// minisign public key (file).
    pub public_key: String,
    /// Its signatures count for what is dated before this; without it, for everything.
    pub until: Option<DateTime<Utc>>,
}

/// A further repository, into which snapshots are copied. Keys that it does not have are those of
/// `repository`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CopyConfig {
    /// How it is called: `--repository NAME`, `--to NAME`. Letters, digits, `-` and `_`.
    pub name: String,
    /// Where it is, as `repository.url`.
    pub url: String,
    /// Whether it is a folder of snapshot files that another program writes. It is only read.
    pub files: bool,
    /// File of `NAME=value` lines with the credentials of its store. With it, the environment's
    /// are not used for this repository.
    pub credentials_file: Option<String>,
    /// CA certificates (PEM file) to trust for its store, beside the system's.
    pub cacert: Option<String>,
    /// minisign public key (file); without it, that of `repository`: copies keep their signatures.
    pub public_key: Option<String>,
    /// Whether the agents copy into it; otherwise they only look how far the copies are.
    pub copy: bool,
    /// Time within which a new snapshot is to be in it.
    pub within: Span,
    /// The agents copy what is younger than this and not there; `etcdr copy --all` copies all.
    pub since: Span,
    /// Which snapshots are kept in it. Without any rule nothing is ever deleted.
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
    /// Whether it is a folder of other programs' files.
    #[must_use]
    pub fn has_files(&self) -> bool {
        self.files || self.url.starts_with(FILES)
    }

    /// Its URL as it is typed.
    fn typed_url(&self) -> String {
        let prefix = if self.files && !self.url.starts_with(FILES) { FILES } else { "" };
        format!("{prefix}{}", self.url)
    }
}

impl Config {
    /// Whether there is a member to save from.
    #[must_use]
    pub fn has_etcd(&self) -> bool {
        self.etcd.endpoint != NO_ETCD
    }

    /// The further repositories that etcdr writes.
    pub fn copies(&self) -> impl Iterator<Item = &CopyConfig> {
        self.repositories.iter().filter(|one| !one.has_files() && !one.url.is_empty())
    }

    /// The configuration with another repository as the one that is worked on: one of
    /// `repositories`, by its name or URL. The one before it is among the others then.
    #[must_use]
    pub fn with_repository(&self, name: &str) -> Option<Self> {
        let meant =
            |one: &CopyConfig| one.name == name || one.url == name || one.typed_url() == name;
        let at = self.repositories.iter().position(meant)?;
        let mut config = self.clone();
        let chosen = config.repositories.remove(at);
        config.repositories.insert(0, self.worked_on());
        let primary = config.repositories.iter().find(|one| one.name == PRIMARY);
        let public_key = if chosen.name == PRIMARY {
            None
        } else {
            primary.and_then(|primary| primary.public_key.clone())
        };
        config.repository = RepositoryConfig {
            url: chosen.typed_url(),
            name: chosen.name,
            credentials_file: chosen.credentials_file,
            cacert: chosen.cacert,
            public_key: chosen.public_key.or(public_key),
            ..self.repository.clone()
        };
        config.retention = chosen.retention;
        Some(config)
    }

    /// The repository that is worked on, as one of the others.
    #[must_use]
    pub fn worked_on(&self) -> CopyConfig {
        let now = self.repository.clone();
        CopyConfig {
            name: now.called().to_owned(),
            url: now.url,
            credentials_file: now.credentials_file,
            cacert: now.cacert,
            public_key: now.public_key,
            retention: self.retention.clone(),
            ..CopyConfig::default()
        }
    }
}

impl RepositoryConfig {
    /// Whether it is a folder of other programs' files.
    #[must_use]
    pub fn has_files(&self) -> bool {
        self.url.starts_with(FILES)
    }

    /// Its name, for people.
    #[must_use]
    pub fn called(&self) -> &str {
        if self.name.is_empty() { PRIMARY } else { &self.name }
    }

    /// Whether it is one of `repositories`: neither the section `repository` nor a URL that was
    /// typed.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        self.called() != PRIMARY && !self.name.contains([':', '/'])
    }
}

/// What only somebody who restores needs: the agent works without.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreConfig {
    /// age identity files that decrypt images.
    pub identities: Vec<String>,
}

// Who is told what.

/// A webhook that hears when a drill fails, and when one succeeds again. Whoever runs the drill
/// calls it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NotifyConfig {
    /// File whose first line is the URL that JSON is posted to. A file, because such URLs are
    /// secrets.
    pub url_file: Option<String>,
    /// For how long it is tried again when it does not take the message.
    pub retry_for: Span,
}

impl Default for NotifyConfig {
    fn default() -> Self {
        Self { url_file: None, retry_for: Span::minutes(1) }
    }
}
