//! Defines the flags that several commands share.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use etcdr_backup::lookup::NO_PUBLIC_KEY;
use etcdr_node::ConnectOptions;
use etcdr_schemas::ClusterName;
use etcdr_schemas::secrets::Secret;
use etcdr_schemas::units::{Span, UnitError};
use etcdr_setup::settings::Settings;

use crate::environment;
use crate::given_secrets::{repeatable_path, repeatable_value};
use crate::help::GLOBAL_OPTIONS_HEADING;
use crate::overrides::ConfigOverrides;

/// The flags that every command accepts, and the settings resolved from them.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = GLOBAL_OPTIONS_HEADING)]
pub(crate) struct Global {
    /// Repository URL (file:///path, s3://bucket/prefix, gs://…, az://…), or the name of a
    /// configured repository [config: repository.url]
    ///
    /// Without this flag, a name such as `latest` selects the most recent match in all configured
    /// repositories. The commands that search all repositories are `restore`, `recover`, `verify`,
    /// `drill`, `inspect`, `open`, `diff` and `undelete`, as well as the `snapshot` subcommands
    /// `get`, `export`, `show` and `status`. When a drill finishes, it stores its report in the
    /// repository where it found the backup.
    ///
    /// If you set `--repository` or `ETCDR_REPOSITORY`, only that repository is read. etcdr skips a
    /// secondary repository that does not respond within 4 seconds. If a backup in a replica is
    /// more recent but has a lower revision, or follows a rollback, reset or fork, etcdr uses the
    /// primary repository and prints a warning.
    ///
    /// etcdr does not search a `files+` repository (a location with snapshots from other tools)
    /// unless you select it explicitly.
    ///
    /// The commands `snapshot hold`, `snapshot delete`, `stream fold`, `copy` and `node recover`
    /// write or delete data, so they do not search all repositories for a backup. They use the
    /// primary repository unless you select a different one.
    #[arg(long, global = true, value_name = "URL|NAME", env = "ETCDR_REPOSITORY")]
    repository: Option<String>,

    /// Configuration file [default: the first that exists of ./etcdr.yaml, etcdr.yaml next to the
    /// etcdr binary, and /etc/etcdr/etcdr.yaml]
    ///
    /// A file in the first two places must belong to root, to you or to the caller of sudo.
    /// To run without a configuration file, pass `--config /dev/null`. The `keygen`, `demo` and
    /// `completions` commands never read the file.
    #[arg(long, global = true, value_name = "FILE", env = "ETCDR_CONFIG")]
    pub(crate) config: Option<PathBuf>,

    /// Name of the cluster in the repository [config: cluster] [default: default]
    #[arg(long = "cluster", global = true, value_name = "NAME", env = "ETCDR_CLUSTER")]
    named_cluster: Option<ClusterName>,

    /// The cluster to operate on, as resolved from the flags and the configuration file.
    #[arg(skip)]
    pub(crate) cluster: ClusterName,

    /// The secondary repository that the resolver selected, if the user did not choose a
    /// repository.
    #[arg(skip)]
    selected_repository: Option<String>,

    /// The command's settings, resolved from flags, the environment, the configuration file and
    /// defaults.
    #[arg(skip)]
    pub(crate) settings: Box<Settings>,

    /// Decryption key file (age identity); repeatable [config: restore.identities]
    ///
    /// `ETCDR_IDENTITY` may contain the key itself instead of a path. You can pass a decryption key
    /// through a pipe, for example with `--identity <(pass show etcdr)` or `--identity /dev/stdin`.
    /// If your key matches one of the snapshot's recipients (the public keys it was encrypted to)
    /// but decryption still fails, the snapshot is corrupt. In that case, the exit code is 20
    /// (corrupt data) rather than 12 (wrong key).
    #[arg(long, global = true, value_name = "FILE", env = "ETCDR_IDENTITY")]
    identity: Vec<PathBuf>,

    /// minisign public key for verifying signatures. Snapshots without a valid signature are
    /// rejected. `none` ignores the configured key [config: repository.public_key]
    #[arg(long, global = true, value_name = "FILE", env = "ETCDR_PUBLIC_KEY")]
    public_key: Option<PathBuf>,

    /// Additional CA certificates (PEM) to trust for object storage [config: repository.cacert]
    #[arg(long, global = true, value_name = "FILE", env = "ETCDR_STORE_CACERT")]
    store_cacert: Option<PathBuf>,

    /// File with the storage credentials as NAME=value lines [config: repository.credentials_file]
    #[arg(long, global = true, value_name = "FILE")]
    credentials: Option<PathBuf>,

    /// ID of a repository whose etcdr.json is lost, to read its backups without that file
    #[arg(long, global = true, value_name = "ID", value_parser = parse_repository_id)]
    repository_id: Option<String>,

    /// Output format
    #[arg(long, short, global = true, value_enum, default_value_t = OutputFormat::Table)]
    pub(crate) output: OutputFormat,

    /// Show everything: all table columns, full IDs, internal details and routine notes
    ///
    /// This flag does not affect warnings or exit codes. JSON output, YAML output and restore
    /// receipts are always complete.
    ///
    /// On a terminal, or if `COLUMNS` is exported, etcdr fits tables to the available width by
    /// hiding columns. It also shortens each ID to its last 8 characters, and every command accepts
    /// these short IDs. To see all columns and the full IDs, pass `--wide` or pipe the output.
    #[arg(long, global = true)]
    pub(crate) wide: bool,

    /// Print only results, warnings and errors
    ///
    /// On a terminal, etcdr shows a progress bar. Otherwise, it prints a progress line every 10 s
    /// for any stage of the command that takes at least 10 s. This flag turns off progress
    /// reporting.
    #[arg(long, short, global = true)]
    pub(crate) quiet: bool,

    /// Exit with code 0 instead of 3 after warnings, for Jobs and scripts that treat any other code
    /// as a failure. The warnings are still printed
    ///
    /// Even without this flag, the following warnings do not cause exit code 3:
    ///
    /// - `replica.failover`, which means that etcdr used a replica because it could not read the
    ///   primary repository.
    ///
    /// - `external.skipped`, which means that etcdr skipped an incomplete or unreadable file.
    ///
    /// - Warnings about a suspect snapshot in `snapshot export`, `snapshot get`, `diff` and
    ///   `undelete`.
    ///
    /// - `cluster.started_empty` in those four commands, which means that the cluster was not
    ///   restored from its predecessor.
    ///
    /// - Warnings about a rollback in those three commands, unless you request a point in time.
    ///   Here, a rollback is any break that raises an alarm within one etcd cluster.
    ///
    /// - Warnings that `inspect`, `open`, `snapshot show`, `snapshot status` and `snapshot hold`
    ///   print while they resolve a snapshot name such as `latest`.
    #[arg(long, global = true)]
    pub(crate) warnings_ok: bool,

    /// Format of log lines on stderr. Set the log level with ETCDR_LOG [default: text, or
    /// `agent.log_format` for an agent]
    #[arg(long, global = true, value_enum)]
    pub(crate) log_format: Option<LogFormat>,
}

impl Global {
    /// Returns the cluster from `--cluster` or `ETCDR_CLUSTER`, ignoring the configuration file.
    pub(crate) const fn explicit_cluster(&self) -> Option<&ClusterName> {
        self.named_cluster.as_ref()
    }

    /// Returns `true` if `--repository` or `ETCDR_REPOSITORY` selects the repository.
    pub(crate) const fn has_explicit_repository(&self) -> bool {
        self.repository.is_some()
    }

    /// Returns a copy of these options that operates on `cluster`.
    pub(crate) fn for_cluster(&self, cluster: &ClusterName) -> Self {
        let mut other = Self { cluster: cluster.clone(), ..self.clone() };
        other.settings.config.cluster = cluster.clone();
        other
    }

    /// Returns a copy of these options that uses the `secondary` repository, or an unchanged copy
    /// for `None`.
    pub(crate) fn with_secondary_repository(
        &self,
        secondary: Option<String>,
    ) -> Result<Self, etcdr_setup::Error> {
        let Some(name) = secondary else { return Ok(self.clone()) };
        let settings = self.settings.at(&name)?.into();
        Ok(Self { settings, selected_repository: Some(name), ..self.clone() })
    }

    /// Returns the global flags that make another command use the same configuration, repository,
    /// cluster and keys. Values that the environment already provides are omitted.
    pub(crate) fn to_arguments(&self) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = Vec::new();
        let mut add_flag = |flag: &str, variable: &str, value: Option<OsString>| {
            if let Some(value) = value
                && std::env::var_os(variable).as_ref() != Some(&value)
            {
                let value =
                    repeatable_value(flag.trim_start_matches('-'), &value.to_string_lossy());
                arguments.extend([flag.into(), value.into()]);
            }
        };

        let path = |path: &PathBuf| path.clone().into_os_string();
        let cluster = self.named_cluster.as_ref().map(|name| name.as_str().into());
        let repository = self.selected_repository.as_ref().or(self.repository.as_ref());
        add_flag("--repository", "ETCDR_REPOSITORY", repository.map(Into::into));
        add_flag("--config", "ETCDR_CONFIG", self.config.as_ref().map(path));
        add_flag("--cluster", "ETCDR_CLUSTER", cluster);
        add_flag("--public-key", "ETCDR_PUBLIC_KEY", self.public_key.as_ref().map(path));
        add_flag("--store-cacert", "ETCDR_STORE_CACERT", self.store_cacert.as_ref().map(path));
        for file in &self.identity {
            add_flag("--identity", "ETCDR_IDENTITY", Some(path(file)));
        }
        if let Some(file) = self.typed_credentials() {
            let file = repeatable_value("credentials", &file.to_string_lossy());
            arguments.extend(["--credentials".into(), file.into()]);
        }
        if let Some(id) = &self.repository_id {
            arguments.extend(["--repository-id".into(), id.into()]);
        }

        arguments
    }

    /// Adds the global flags that override settings in the configuration file.
    pub(crate) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        overrides.set("--repository", "repository.url", self.repository.as_ref());
        overrides.set("--cluster", "cluster", self.named_cluster.as_ref());
        overrides.set_list("--identity", "restore.identities", &self.identity);
        if self.public_key.is_some() {
            overrides.unset("--public-key", &["repository.trust"]);
        }
        if self.public_key.as_deref() == Some(Path::new(NO_PUBLIC_KEY)) {
            overrides.unset("--public-key", &["repository.public_key"]);
        } else {
            overrides.set_path("--public-key", "repository.public_key", self.public_key.as_deref());
        }
        overrides.set_path("--store-cacert", "repository.cacert", self.store_cacert.as_deref());
        overrides.set_path(
            "--credentials",
            "repository.credentials_file",
            self.credentials.as_deref(),
        );
        overrides.cli_only_options.repository_id.clone_from(&self.repository_id);
    }

    /// Returns `--credentials`, unless a secondary repository was selected, which has its own.
    pub(crate) fn typed_credentials(&self) -> Option<&Path> {
        self.credentials.as_deref().filter(|_| self.selected_repository.is_none())
    }

    /// Returns `--public-key` if it was typed. A variable must not change what a service trusts.
    pub(crate) fn typed_public_key(&self) -> Option<PathBuf> {
        let is_flag = |word: OsString| word.as_encoded_bytes().starts_with(b"--public-key");
        self.public_key.clone().filter(|_| std::env::args_os().any(is_flag))
    }

    /// Returns `--repository`, `--cluster` and `--store-cacert`, for a command that reads no
    /// configuration file.
    pub(crate) fn repository_flags(
        &self,
    ) -> (Option<String>, Option<ClusterName>, Option<PathBuf>) {
        (self.repository.clone(), self.named_cluster.clone(), self.store_cacert.clone())
    }
}

pub(crate) fn parse_unit_name(text: &str) -> Result<String, &'static str> {
    let is_valid = |it: char| it.is_ascii_alphanumeric() || ":-_.@".contains(it);
    (!text.is_empty() && text.chars().all(is_valid))
        .then(|| text.to_owned())
        .ok_or("expected the name of a unit, such as etcd.service")
}

fn parse_repository_id(text: &str) -> Result<String, &'static str> {
    let is_valid = etcdr_repository::layout::is_repository_id(text);
    is_valid.then(|| text.to_owned()).ok_or("expected 32 lowercase hex digits")
}

/// Returns `true` if another process can read the same key file at `path`.
pub(crate) fn is_reusable_key_file(path: &Path) -> bool {
    path.is_file() && !path.starts_with("/dev/fd") && path != Path::new("/dev/stdin")
}

/// The format in which results are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// Human-readable text
    Table,
    /// A JSON document that includes its schema name
    Json,
    /// The JSON document as YAML
    Yaml,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable text
    Text,
    /// One JSON object per line
    Json,
}

/// The flags for connecting to etcd, with the same names and environment variables as in etcdctl.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "etcd connection")]
pub(crate) struct EtcdFlags {
    /// etcd endpoints. Snapshots are taken from one healthy member, preferably a follower [config:
    /// etcd.endpoint] [default: 127.0.0.1:2379]
    #[arg(long, value_name = "URL,…", env = "ETCDCTL_ENDPOINTS", value_delimiter = ',')]
    endpoints: Vec<String>,

    /// CA certificate for verifying etcd [config: etcd.cacert]
    #[arg(long, value_name = "FILE", env = "ETCDCTL_CACERT")]
    cacert: Option<PathBuf>,

    /// Name that etcd's certificate must contain, instead of the endpoint's host [config:
    /// etcd.server_name]
    ///
    /// The name applies to every member. With etcd's `--auto-tls`, pass the members' certificates
    /// (`fixtures/client/cert.pem` in each data directory) to `--cacert` as one file, and the host
    /// of `--listen-client-urls`, such as `0.0.0.0`, to this flag.
    #[arg(long, value_name = "NAME")]
    tls_server_name: Option<String>,

    /// Accept any certificate from etcd. Anyone on the network path can then impersonate etcd
    ///
    /// etcdr ignores `ETCDCTL_INSECURE_SKIP_TLS_VERIFY`, and agents always verify certificates. The
    /// flag does not apply to object storage.
    #[arg(long)]
    insecure_skip_tls_verify: bool,

    /// Client certificate [config: etcd.cert]
    #[arg(long, value_name = "FILE", env = "ETCDCTL_CERT")]
    cert: Option<PathBuf>,

    /// Private key of the client certificate [config: etcd.key]
    #[arg(long, value_name = "FILE", env = "ETCDCTL_KEY")]
    key: Option<PathBuf>,

    /// etcd user, as NAME or NAME:PASSWORD. The user needs the root role if authentication is
    /// enabled [config: etcd.user]
    #[arg(long, value_name = "NAME", env = "ETCDCTL_USER", hide_env_values = true)]
    user: Option<String>,

    /// Password of the etcd user. Prefer ETCDCTL_PASSWORD or --password-file, which keep it out of
    /// the process list
    #[arg(long, value_name = "TEXT")]
    password: Option<Secret>,

    /// Read the password from the first line of this file [config: etcd.password_file]
    #[arg(long, value_name = "FILE", conflicts_with = "password")]
    password_file: Option<PathBuf>,

    /// Connection timeout [config: etcd.dial_timeout] [default: 5s]
    #[arg(long, value_name = "TIME", env = "ETCDCTL_DIAL_TIMEOUT", value_parser = parse_duration)]
    dial_timeout: Option<Duration>,

    /// Timeout for requests other than the snapshot download [config: etcd.command_timeout]
    /// [default: 10s]
    #[arg(long, value_name = "TIME", env = "ETCDCTL_COMMAND_TIMEOUT")]
    #[arg(value_parser = parse_duration)]
    command_timeout: Option<Duration>,

    /// Abort a snapshot download that makes no progress for this long [config: etcd.stall_timeout]
    /// [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    stall_timeout: Option<Duration>,
}

impl EtcdFlags {
    /// Returns `true` if the command accepts any certificate from etcd.
    pub(crate) const fn skips_tls_verification(&self) -> bool {
        self.insecure_skip_tls_verify
    }

    /// Returns the flags that make another command accept the same server and log in as the same
    /// user. The password itself is never included.
    pub(crate) fn login_flags(&self) -> Vec<String> {
        let differs_from_env =
            |user: &&String| environment::non_empty_variable("ETCDCTL_USER").as_ref() != Some(user);
        let name =
            self.user.as_ref().filter(differs_from_env).and_then(|user| user.split(':').next());
        let user = name.map(|name| ["--user".to_owned(), name.to_owned()]);

        let path = self.password_file.as_deref().map(repeatable_path);
        let file = path.map(|path| ["--password-file".to_owned(), path]);
        let skip = self.insecure_skip_tls_verify.then(|| "--insecure-skip-tls-verify".to_owned());
        user.into_iter().chain(file).flatten().chain(skip).collect()
    }

    /// Adds the connection flags that override settings in the configuration file.
    ///
    /// Related values never come partly from flags and partly from the file. This applies to a
    /// certificate and its key, a user and password, and an endpoint and its metrics URL.
    pub(crate) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        if !self.endpoints.is_empty() {
            overrides.cli_only_options.endpoints = rejoin_socket_paths(&self.endpoints);
            overrides.unset("--endpoints", &["etcd.metrics_url"]);
        }

        overrides.set_path("--cacert", "etcd.cacert", self.cacert.as_deref());
        overrides.cli_only_options.server_name.clone_from(&self.tls_server_name);
        overrides.skips_tls_verification = self.insecure_skip_tls_verify;
        if self.cert.is_some() || self.key.is_some() {
            overrides.unset("--cert", &["etcd.cert", "etcd.key"]);
        }
        overrides.set_path("--cert", "etcd.cert", self.cert.as_deref());
        overrides.set_path("--key", "etcd.key", self.key.as_deref());

        let (user, inline_password) = match self.user.as_deref().map(|user| user.split_once(':')) {
            Some(Some((name, password))) => (Some(name), Some(password.to_owned())),
            _ => (self.user.as_deref(), None),
        };
        if user.is_some() {
            overrides.unset("--user", &["etcd.password_file"]);
        }
        overrides.set("--user", "etcd.user", user);
        overrides.set_path("--password-file", "etcd.password_file", self.password_file.as_deref());
        let fallback = environment::non_empty_variable("ETCDCTL_PASSWORD").or(inline_password);
        if self.password_file.is_none() {
            overrides.cli_only_options.password =
                self.password.clone().or(fallback.map(Secret::from));
        }

        overrides.set("--dial-timeout", "etcd.dial_timeout", self.dial_timeout.map(Span));
        overrides.set("--command-timeout", "etcd.command_timeout", self.command_timeout.map(Span));
        overrides.set("--stall-timeout", "etcd.stall_timeout", self.stall_timeout.map(Span));
    }
}

/// Rejoins socket paths that contain a comma, after clap has split the endpoint list at every
/// comma.
fn rejoin_socket_paths(parts: &[String]) -> Vec<String> {
    let mut endpoints: Vec<String> = Vec::new();
    for part in parts {
        let is_socket = |endpoint: &&mut String| {
            endpoint.starts_with("unix:") || endpoint.starts_with("unixs:")
        };
        match endpoints.last_mut().filter(is_socket) {
            Some(socket) if ConnectOptions::new(part).check().is_err() => {
                socket.push(',');
                socket.push_str(part);
            }
            _ => endpoints.push(part.clone()),
        }
    }
    endpoints
}

/// Parses a duration in the syntax of [`Span`], and rejects zero.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let Span(duration) = text.parse().map_err(|error: UnitError| error.to_string())?;
    if !duration.is_zero() {
        Ok(duration)
    } else {
        Err(format!("the duration {text:?} must be greater than zero"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comma_in_socket_path_does_not_split_endpoint() {
        for (list, expected) in [
            ("a:1,b:2", &["a:1", "b:2"][..]),
            ("unix:///a,b/c.sock:0", &["unix:///a,b/c.sock:0"]),
            (
                "unix:///a,b.sock,unix:///c,127.0.0.1:1",
                &["unix:///a,b.sock", "unix:///c", "127.0.0.1:1"],
            ),
            ("a:1,b", &["a:1", "b"]),
        ] {
            let parts: Vec<_> = list.split(',').map(str::to_owned).collect();
            assert_eq!(rejoin_socket_paths(&parts), expected, "{list}");
        }
    }

    #[test]
    fn duration_accepts_go_syntax_and_rejects_zero() {
        let cases = [
            ("300ms", 300),
            ("5s", 5000),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("1d", 86_400_000),
            ("1.5", 1500),
        ];
        for (text, millis) in cases {
            assert_eq!(parse_duration(text).unwrap(), Duration::from_millis(millis), "{text}");
        }
        for text in ["", "s", "5q", "-1s", "0", "1e300h", "NaN"] {
            assert!(parse_duration(text).is_err(), "{text:?}");
        }
    }
}
