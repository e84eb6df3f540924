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
use crate::secrets::IdentitySource;
use crate::units::Span;

mod agent;
mod backup;
mod check;
mod period;
mod resolve;

pub use agent::{
    AdminConfig, AgentConfig, CompactConfig, DefragmentConfig, FlagValue, LogFormat,
    MaintenanceConfig, NodeConfig, OnDataLoss, OnSupervisorDeath, Validation, WatchConfig,
};
pub use backup::{
    AgreementConfig, BackOff, DrillsConfig, OnStart, PruneConfig, Retention, SaveConfig,
    ScheduleConfig, SpoolConfig, StreamConfig,
};
pub use check::{Problem, normalize_values, parse};
pub use period::{AmbiguousPeriod, Period, PeriodMeaning};
pub use resolve::{ResolveConfigError, Runner, SettingOverride, resolve};

/// The etcdr configuration file, `etcdr.yaml`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The cluster name in the repository: 1 to 100 characters from `a-z A-Z 0-9 . _ -`, starting
    /// with a letter or digit.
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
    pub capture: SaveConfig,
    /// Host files and directories to encrypt and save with each snapshot. List what a replacement
    /// host needs in addition to etcd's data, such as `/etc/kubernetes/pki`.
    ///
    /// Use absolute paths. These rules apply:
    ///
    /// - If you include the static pod manifest of the API server, the controller manager or the
    ///   scheduler, etcdr also saves the files that its flags refer to. It follows the paths in
    ///   those files for two more levels, within the pod's `hostPath` volumes.
    ///
    /// - If a symbolic link points to a sibling directory (for example, `pki` points to `ssl`),
    ///   etcdr saves both the link and the directory.
    ///
    /// - A snapshot can include at most 1,000 host files, with a total size of at most 4 MiB.
    ///
    /// - etcdr prints a warning if it cannot read a file. However, it prints no warning if
    ///   `super-admin.conf` or `instance-config.yaml` is missing, because kubeadm does not create
    ///   these files on every host.
    ///
    /// - Host files are never saved to an unencrypted repository.
    ///
    /// A snapshot includes host files only from the host where it was taken. Because the same agent
    /// usually takes all scheduled snapshots, those snapshots cover only one host. Each agent
    /// therefore searches the 100 newest snapshots for an up-to-date copy of its own host's files.
    /// If it finds none, it takes an extra snapshot. This typically happens after you install the
    /// agent, change a file or prune the repository. The agent takes no extra snapshots while its
    /// member is down, while the cluster has no quorum, or while all schedules are paused.
    ///
    /// `prune` keeps the snapshot with a host's newest files while the host is a member, and for 30
    /// days after it has left. See docs/how-to/retention.md#snapshots-that-are-always-kept.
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
            capture: SaveConfig::default(),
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
///
/// To run the agent in monitor-only mode, in which it monitors repositories but takes no backups,
/// set `etcd: none`. In that mode, you can omit `repository.url` if you set `repositories`.
///
/// When you override one of the following settings with a flag or an environment variable, etcdr
/// also ignores the related values in the file:
///
/// - If you override the client certificate or its key, etcdr ignores both `etcd.cert` and
///   `etcd.key`.
///
/// - If you override the user, etcdr ignores `etcd.password_file`.
///
/// - If you override the etcd endpoints, etcdr ignores `metrics_url`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EtcdConfig {
    /// The endpoint of the agent's local member, such as `https://127.0.0.1:2379` or `unix://…`.
    /// Without a scheme, TLS is used if a certificate is configured. Other members are discovered
    /// from the member list.
    pub endpoint: String,
    /// The CA certificates (PEM file) used to verify etcd's certificate. Defaults to the system
    /// CAs.
    ///
    /// If that certificate is self-signed, you can specify it here directly. As in etcdctl, a name
    /// such as `*.etcd` matches one label.
    pub cacert: Option<String>,
    /// The name that the certificate of every member must contain, instead of the endpoint's host.
    ///
    /// Agents always verify certificates. With etcd's `--auto-tls`, set `cacert` to a file with the
    /// members' certificates (`fixtures/client/cert.pem` in each data directory), and set this name
    /// to the host of `--listen-client-urls`, such as `0.0.0.0`.
    pub server_name: Option<String>,
    /// The client certificate (PEM file).
    pub cert: Option<String>,
    /// The private key of the client certificate (PEM file).
    pub key: Option<String>,
    /// The etcd user name. If authentication is enabled, the user needs the root role.
    ///
    /// etcd's password authentication requires quorum, so an agent that logs in with a password
    /// cannot take a snapshot while quorum is lost. To avoid this problem, authenticate with a
    /// client certificate whose common name is an etcd user with the root role.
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
            server_name: None,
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
    ///
    /// These rules apply to the connection:
    ///
    /// - Region: `us-east-1`, unless you set `AWS_REGION` or `AWS_DEFAULT_REGION`.
    ///
    /// - Addressing: Requests are path-style (`https://host/bucket/key`). With
    ///   `AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true`, etcdr prepends the bucket name to the host in
    ///   `AWS_ENDPOINT_URL`, unless the host already includes it.
    ///
    /// - Proxies: etcdr honors `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`, which can list domains,
    ///   `*.DOMAIN`, addresses, networks, `HOST:PORT` or `*`. If you use an instance role, add the
    ///   metadata service (`169.254.169.254`) to `NO_PROXY`.
    ///
    /// - TLS: `https://` endpoints are verified against the system CA certificates. For a private
    ///   CA, set `--store-cacert` or `repository.cacert`. `http://` endpoints need no certificates.
    ///
    /// - Self-signed certificates: etcdr rejects a server certificate that has `CA:TRUE`, which
    ///   `openssl req -x509` sets by default. Generate the certificate with
    ///   `-addext basicConstraints=critical,CA:FALSE`, and pass that certificate to
    ///   `--store-cacert`.
    ///
    /// - Checksums: Uploads include a SHA-256 checksum, which buckets with default object lock
    ///   require. If the backend rejects checksums, etcdr omits them. `AWS_CHECKSUM_ALGORITHM`
    ///   selects another algorithm.
    pub url: String,
    /// A file of `NAME=value` lines with the storage credentials, using the provider's variable
    /// names (such as `AWS_ACCESS_KEY_ID`). It takes precedence over the environment and is
    /// reloaded when it changes.
    ///
    /// If the file sets a key or a token, etcdr ignores all keys and tokens for that storage
    /// backend in the environment. Other variables, such as the region, the endpoint and account or
    /// role IDs, still apply.
    ///
    /// The file can also contain `NAME: value` lines, or be a copy of `~/.aws/credentials`. If it
    /// has several profiles, etcdr uses the `default` profile. If it has an invalid line, etcdr
    /// reports an error with the line number instead of falling back to other credentials.
    pub credentials_file: Option<String>,
    /// CA certificates (PEM file) to trust for the storage backend, in addition to the system CAs.
    pub cacert: Option<String>,
    /// The age recipients (public keys) to encrypt to, or files that list them. Defaults to the
    /// recipients that `etcdr init` stored in the repository.
    ///
    /// When etcdr saves a snapshot, it takes the recipients from the first of these sources that is
    /// available:
    ///
    /// - The `--recipient` flag or the `repository.recipients` setting. If they share no recipient
    ///   with the repository or an earlier snapshot, the save fails with exit code 12.
    ///
    /// - The repository's `etcdr.json`, if it is signed with a trusted key. etcdr skips this source
    ///   if the host has already recorded a newer recipient list, or if the repository ID has
    ///   changed.
    ///
    /// - The recipient list that is recorded in the host's local state.
    ///
    /// By default, the trusted keys for `etcdr.json` are your `public_key` and the public key that
    /// corresponds to your `signing_key`. If you set `operator_key`, it becomes the only trusted
    /// key for that file.
    ///
    /// If etcdr takes the recipients from the local state, they can differ from those in
    /// `etcdr.json`. Such a mismatch does not stop backups. etcdr encrypts the snapshot to the
    /// recorded recipients, prints a warning and exits with code 3. It never falls back to saving
    /// unencrypted snapshots in an encrypted repository. If you set the recipients with a flag or
    /// in the configuration, etcdr uses them, and warns only if it has seen one of them in
    /// `etcdr.json` and that one is now gone.
    ///
    /// If none of the three sources is available, for example on a host without a state directory,
    /// etcdr cannot verify the recipients. It uses the ones in `etcdr.json` anyway and prints a
    /// note. This fallback does not apply if the file has a signature that is invalid, or if you
    /// set `operator_key` and the file is unsigned. In those cases, the command fails with exit
    /// code 12.
    pub recipients: Vec<String>,
    /// The minisign secret key file used to sign snapshot manifests. It must not have a passphrase.
    ///
    /// A host that only restores snapshots needs just the public key. On a host that takes backups,
    /// configure the signing key as well. If you set the public key but forget the signing key, the
    /// host saves unsigned snapshots, which etcdr rejects when you try to restore them.
    ///
    /// If you lose `signing.key`, generate a new key pair. Keep the old `signing.pub`, because you
    /// need it to verify the existing snapshots.
    pub signing_key: Option<String>,
    /// The minisign public key file used to verify snapshot manifests. If set, manifests without a
    /// valid signature are rejected.
    ///
    /// Such snapshots do not appear in listings, and etcdr skips them when it applies retention
    /// rules or checks the manifest chain. etcdr also skips them when it calculates how far to
    /// raise the revision during a restore. If you ask for `latest` and etcdr has to skip a newer
    /// snapshot because of its signature, the command prints a warning and exits with code 3.
    ///
    /// An agent that has `public_key` set also verifies the signatures of other agents' snapshots.
    /// If another agent marks a scheduled backup as done, but there is no signed snapshot to prove
    /// it, the backup does not count as done.
    pub public_key: Option<String>,
    /// Previous public keys whose signatures are still trusted, in addition to `public_key`.
    ///
    /// Requires `public_key`. See docs/how-to/keys.md#rotate-the-signing-key.
    pub trust: Vec<TrustedKey>,
    /// The minisign public key file of the operator who controls the recipients. If set, the
    /// recipients in `etcdr.json` are trusted only if this key signed them; a signature from a
    /// backup host is not enough. Keep the secret key off the backup hosts.
    pub operator_key: Option<String>,
    /// Whether `etcdr init` makes a local repository readable by the group (modes 0750 and 0640)
    /// instead of only the owner (0700 and 0600). An existing repository follows the mode of its
    /// `etcdr.json`.
    ///
    /// The modes apply regardless of the umask. To change the permissions of an existing
    /// repository, change the mode of `etcdr.json` and of the existing files and directories.
    pub group_readable: bool,
    /// The zstd compression level, 1 to 19.
    pub compression_level: i32,
    /// The timeout for one storage request. It starts again after every 64 KiB of snapshot data
    /// that is sent or received. Small requests other than listings time out after 30 seconds, or
    /// after this value if it is shorter.
    pub request_timeout: Span,
    /// How long to retry a request after a transient error, with random delays of up to 3 seconds.
    /// If the storage backend is unreachable and has never responded, etcdr gives up after 15
    /// seconds. Once it has responded, the time counts from the first failure of a request.
    /// Metadata that a disk fails to read is retried for 2 seconds.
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
    ///
    /// Setting `until` helps you notice any hosts that still sign with the old key. It also
    /// prevents an attacker who later obtains the old key from forging the latest snapshot.
    /// However, the attacker could still forge a snapshot with an earlier date.
    pub until: Option<DateTime<Utc>>,
}

/// A secondary repository that snapshots are replicated to. Settings that do not exist here are
/// inherited from `repository`.
///
/// You can list up to 256 repositories in total, including read-only ones (`files: true`). No more
/// than 16 of the listed repositories can be writable, unless the agent runs in monitor-only mode
/// and therefore takes no snapshots.
///
/// If your configuration lists secondary `repositories` (replicas), the agents copy backups to
/// them, starting with the newest snapshot. Each agent starts copying its own snapshots as soon as
/// it has saved them. If an agent fails, one of the others finishes the work. A lock ensures that
/// only one agent at a time writes to each replica.
///
/// Snapshots take priority over replication. An agent suspends replication while it takes a
/// snapshot, and an unreachable replica never delays a snapshot or causes it to fail.
///
/// If a snapshot is corrupt, the agent skips it, raises the `verify.failed` warning and continues
/// to replicate the remaining snapshots. The agent also skips a snapshot that has been deleted from
/// a replica, instead of copying it there again.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CopyConfig {
    /// The name to use with `--repository NAME` and `--to NAME`: 1 to 40 letters, digits, `-` or
    /// `_`, starting with a letter or digit. The name `primary` is reserved, and refers to the
    /// repository that is defined in the `repository` section.
    pub name: String,
    /// The repository URL, in the same form as `repository.url`.
    ///
    /// A replica must not point to the same storage as the primary repository, for example through
    /// a different URL, a symbolic link, a mount or two-way bucket replication. etcdr rejects such
    /// a replica. You can use a one-way copy as a replica, for example a copy made with `cp -a` or
    /// with one-way bucket replication.
    pub url: String,
    /// Whether the location contains external snapshots (files written by another tool). etcdr only
    /// reads from such a location.
    ///
    /// Equivalent to the URL prefix `files+`.
    ///
    /// When you run a drill or an audit on snapshots from other tools, etcdr stores the report on
    /// the local host, in `agent.state_dir` or `~/.local/state/etcdr`.
    ///
    /// If a snapshot file is remote or compressed, etcdr needs free disk space to read it. Drills
    /// use space in their own temporary directory (the sandbox), `status --all-clusters` uses the
    /// state directory, and other commands use `TMPDIR`.
    ///
    /// To decide whether a file is a snapshot, etcdr reads the beginning of the file. It accepts
    /// both the output of `etcdctl snapshot save` and raw copies of etcd's database file,
    /// `member/snap/db`. Either kind of file can be compressed (gzip, zlib, zstd), archived (zip,
    /// tar) or encrypted (age). If a file is named like a snapshot, such as `*.db` or `*snapshot*`,
    /// but does not contain one, etcdr reports the file as corrupt.
    ///
    /// If the first entry of a zip file or tarball is not the database, etcdr searches the
    /// remaining entries only when the file looks like an etcd backup, for example because its name
    /// contains `etcd` or `backup`.
    ///
    /// etcdr treats a file as incomplete if it is hidden or its name ends in `.part`, `.partial` or
    /// `.tmp`. A truncated file also counts as incomplete if it was modified in the last 10
    /// minutes. When you select a snapshot with `latest` or `@TIME`, etcdr skips incomplete files
    /// and prints a warning. It skips corrupt files only if you pass `--fallback`.
    ///
    /// When etcdr searches a location for snapshots, it skips broken symbolic links, links to
    /// directories outside the repository, and objects whose names contain control characters or
    /// `//`. A note in the output shows how many paths were skipped. On Azure, however, etcdr
    /// cannot skip objects with invalid names, so a single such object causes the listing of the
    /// container to fail.
    ///
    /// Directories that are named after a date do not become part of the cluster name. For example,
    /// kOps stores each backup in its own dated directory under `backups/etcd/main` or
    /// `backups/etcd/events`. If you point etcdr at `backups/etcd`, it groups these backups into
    /// two clusters, `main` and `events`.
    ///
    /// `snapshot list` shows a timestamp for each file, with a label that indicates where the
    /// timestamp came from:
    ///
    /// - `name`: the file name.
    ///
    /// - `metadata`: the gzip, zip or tar header inside the file.
    ///
    /// - `object`: the modification time of the object in the bucket, or of the file on disk.
    ///
    /// The time in a file name often has no time zone, and the modification time changes when a
    /// file is copied. Because neither is reliable on its own, etcdr compares both across files
    /// with similar names. A Unix time, or a time with a zone, avoids this ambiguity.
    ///
    /// When you use `latest` or `@TIME`, the file names may suggest one snapshot while the
    /// modification times suggest another. In that case, etcdr prints the warning
    /// `external.time_conflict`. To choose one of the files, pass its name.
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
    ///
    /// Agents also fail over to a repository that they copy to:
    ///
    /// - `etcdr status` shows which repository has the latest snapshot. Both `etcdr status` and
    ///   `audit --max-age` take the snapshots saved during a failover into account, so they
    ///   do not report your backups as stale.
    ///
    /// - Failover applies only to scheduled snapshots, not to on-demand snapshots. While the
    ///   primary repository is unreachable, continuous backup buffers changes on the agent's disk.
    ///
    /// - The agents fail over only if they cannot read from the primary repository.
    pub copy: bool,
    /// The maximum acceptable delay before a new snapshot reaches this repository.
    ///
    /// Agents warn if the replication lag exceeds this value. Replication lag is how long a
    /// snapshot has been waiting to be copied to a replica. Only snapshots that are newer than the
    /// replica's latest snapshot count toward the lag. Each agent measures the lag at least every
    /// five minutes, and reports it in `etcdr status`, on the status page, in `/status.json` and in
    /// the `etcdr_copy_lag_seconds` metric.
    ///
    /// With continuous backup, one agent writes etcd's changes to the change archive in batches
    /// called segments. That agent copies each new segment to the replicas immediately, and
    /// compares the whole archive with the replicas' copies every five minutes. It is also the only
    /// agent that reports the `etcdr_copy_stream_age_seconds` metric.
    pub within: Span,
    /// Agents copy missing snapshots that are newer than this age. Use `etcdr copy --all` to copy
    /// all snapshots.
    ///
    /// With `6m` or a number without a unit, the agents warn, and assume months or days: write
    /// `6mo`, `6min` or `30d`.
    pub since: Period,
    /// The retention policy for this repository. If no rule is set, no snapshot is ever deleted.
    ///
    /// It is applied on the `prune.cron` schedule or by `etcdr prune --repository NAME`.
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
            since: Span::days(7).into(),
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
    pub identities: Vec<IdentitySource>,
}

// Notifications.

/// A webhook that is called when a drill fails and when drills succeed again. The process that runs
/// the drill sends the request.
///
/// etcdr calls the webhook once when drills start to fail, and once when they succeed again. The
/// request is a POST with a JSON body (`etcdr/drill-notice/v1`). The body's `text` field contains a
/// human-readable summary for chat services to display. Each request has an `Idempotency-Key`
/// header, which keeps the same value when the request is retried.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NotifyConfig {
    /// A file whose first line is the URL to POST JSON to. The URL is kept in a file because it is
    /// a secret.
    pub url_file: Option<String>,
    /// How long to retry a failed webhook request.
    ///
    /// If a message is not delivered, the next drill sends it again.
    pub retry_for: Span,
}

impl Default for NotifyConfig {
    fn default() -> Self {
        Self { url_file: None, retry_for: Span::minutes(1) }
    }
}
