//! Turns a configuration into etcd connection options, repositories and keys.
//!
//! Files are read each time they are needed, so that rotated certificates, credentials and keys
//! take effect.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use chrono::DateTime;
use etcdr_node::{ConnectOptions, SrvDiscovery};
use etcdr_repository::{
    ChecksumKeys, DownloadCache, Error as RepositoryError, FoundKeys, Identities, Location,
    PublicKey, ReadMemory, ReadMemoryHandle, Recipients, RememberedSecret, Repository, SealOptions,
    SigningKey, Spool, StoreOptions, StoreWatch, read_secret_file,
};
use etcdr_schemas::checksums::ChecksumSecret;
use etcdr_schemas::config::{Config, EXTERNAL_URL_PREFIX, PRIMARY, Problem, ScheduleConfig};
use etcdr_schemas::repository::{FORMAT, RepositoryInfo};
use etcdr_schemas::secrets::{IdentitySource, Secret, StoreVariables};
use etcdr_schemas::{Sha256Digest, key_text};

use crate::Error;
use crate::checksum_secrets;
use crate::state::{self, STATE_DIR, StateFolder, StateLookup, UsedRecipients};
use crate::support::download_cache::{DATABASES_PER_RESTORE, new_cache};

mod credentials;
mod file_notes;
mod lost_info;
pub mod secondaries;

pub use file_notes::ignored_key_notes;
pub use secondaries::Unreachable;
pub use secondaries::query_secondaries_in_background;

/// The maximum size of a file that contains a password, credentials or a URL.
const MAX_SECRET_FILE_BYTES: u64 = 64 << 10;

/// The variables that configure this host's instance metadata service, which provides credentials.
const INSTANCE_METADATA_VARIABLES: [&str; 2] =
    ["AWS_EC2_METADATA_DISABLED", "AWS_METADATA_ENDPOINT"];

/// A configuration, combined with the environment and the command-line options.
#[derive(Clone, Default)]
pub struct Settings {
    /// The resolved configuration.
    pub config: Config,
    /// The `AWS_*`, `GOOGLE_*` and `AZURE_*` environment variables.
    pub variables: StoreVariables,
    /// The command-line options that have no equivalent in the configuration file.
    pub typed: CommandLineOptions,
    /// The observer that is notified while requests wait for the storage backend.
    pub watch: StoreWatch,
    /// The user's directory for local state, if any. `agent.state_dir` takes precedence.
    pub user_state: Option<PathBuf>,
    /// Whether a test showed that the storage backend ignores conditional writes. This overrides
    /// the value recorded in the repository.
    pub ignores_condition: bool,
    /// The repositories that were recently unreachable.
    pub unreachable: Unreachable,
    /// The download options of the repositories that are opened with these settings.
    pub downloads: DownloadOptions,
    /// The public keys beside the key files. An agent has none.
    pub found_keys: FoundKeys,
    /// The recipients that this process has encrypted to.
    pub used_recipients: UsedRecipients,
    /// Whether this process runs in a pod of the Helm chart, so that advice may name its values.
    pub is_in_helm_chart: bool,
    /// Whether the command decrypts data, so that reading a manifest may start a key's plugin too.
    pub may_run_key_plugins: bool,
}

/// Prints only the configuration, because the other fields may contain secrets.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings").field("config", &self.config).finish_non_exhaustive()
    }
}

/// Command-line options that have no equivalent in the configuration file.
#[derive(Clone, Default)]
pub struct CommandLineOptions {
    /// The endpoints to use instead of the configured endpoint.
    pub endpoints: Vec<String>,
    /// The password of the etcd user.
    pub password: Option<Secret>,
    /// An authentication token to use instead of a user and a password.
    pub token: Option<Secret>,
    /// The name that the members' certificates must contain, in place of their host names.
    pub server_name: Option<String>,
    /// The ID of a repository whose `etcdr.json` is lost.
    pub repository_id: Option<String>,
}

/// The download options of a repository. By default, downloads are not cached, and use as few
/// connections as an agent may.
#[derive(Clone, Default)]
pub struct DownloadOptions {
    cache: Option<Arc<dyn DownloadCache>>,
    is_fast: bool,
    read_memory: ReadMemoryHandle,
}

impl Settings {
    /// Creates settings from a configuration, validating the repository URLs and the etcd endpoint
    /// without connecting to them. The `agent` crate validates the settings that only an agent
    /// uses.
    ///
    /// # Errors
    /// Returns a problem for each invalid value, with the path of its setting.
    pub fn new(config: Config, variables: BTreeMap<String, String>) -> Result<Self, Vec<Problem>> {
        let mut problems = Vec::new();
        let mut report_url_problem =
            |message: &str| problems.push(Problem::new("repository.url", message));
        if config.repository.url.is_empty() {
            if config.has_etcd() || config.repositories.is_empty() {
                report_url_problem("must be set, for example to s3://bucket/prefix");
            }
        } else if let Err(error) = parse_storage_location(&config.repository.url) {
            report_url_problem(&error.to_string());
        } else if config.repository.has_files() && config.has_etcd() {
            report_url_problem(
                "cannot save backups to a location that contains external snapshots: set `etcd: \
                 none`, or list the location under `repositories` instead",
            );
        }

        for (index, secondary) in config.repositories.iter().enumerate() {
            if let Err(error) = parse_storage_location(&secondary.url) {
                problems
                    .push(Problem::new(format!("repositories[{index}].url"), error.to_string()));
            }
        }

        let variables = variables.into_iter().collect();
        let settings = Self { config, variables, ..Self::default() };
        if settings.config.has_etcd()
            && let Err(error) =
                settings.connect_options(&settings.config.etcd.endpoint, None).check()
        {
            problems.push(Problem::new("etcd.endpoint", error.to_string()));
        }

        if problems.is_empty() { Ok(settings) } else { Err(problems) }
    }

    /// Returns the options for connecting to the local etcd member.
    ///
    /// # Errors
    /// Returns [`Error::NoEtcd`] in monitor-only mode, and [`Error::Local`] if the password file
    /// cannot be read.
    pub fn own_member(&self) -> Result<ConnectOptions, Error> {
        if !self.config.has_etcd() && self.typed.endpoints.is_empty() {
            return Err(Error::NoEtcd);
        }

        let password = match (&self.typed.password, &self.config.etcd.password_file) {
            (Some(password), _) => Some(password.clone()),
            (None, Some(file)) => Some(read_secret(file, key_text::password)?.into()),
            (None, None) => None,
        };
        Ok(self.connect_options(&self.config.etcd.endpoint, password))
    }

    /// Returns the connection options for each endpoint given on the command line, or for the
    /// configured endpoint if none were given.
    ///
    /// # Errors
    /// Returns the errors of [`Self::own_member`].
    pub fn endpoints(&self) -> Result<Vec<ConnectOptions>, Error> {
        let local_member = self.own_member()?;
        Ok(match self.typed.endpoints.as_slice() {
            [] => vec![local_member],
            endpoints => {
                endpoints.iter().map(|endpoint| local_member.with_endpoint(endpoint)).collect()
            }
        })
    }

    /// Replaces the endpoints with those listed in DNS SRV records. `query_id` should be random.
    ///
    /// # Errors
    /// Returns [`Error::Node`] if no endpoint is found.
    pub async fn discover_endpoints(
        &mut self,
        discovery: &SrvDiscovery,
        query_id: u16,
    ) -> Result<(), Error> {
        self.typed.endpoints = discovery.endpoints(query_id).await?;
        self.typed.server_name = self.typed.server_name.take().or(discovery.server_name());
        // The metrics URL applies only to the configured endpoint.
        self.config.etcd.metrics_url = None;
        Ok(())
    }

    /// Returns the options for connecting to `endpoint` with the configured credentials and
    /// timeouts.
    fn connect_options(&self, endpoint: &str, password: Option<Secret>) -> ConnectOptions {
        let etcd = &self.config.etcd;
        let mut options = ConnectOptions::new(endpoint);
        options.cacert = etcd.cacert.as_ref().map(PathBuf::from);
        options.cert = etcd.cert.as_ref().map(PathBuf::from);
        options.key = etcd.key.as_ref().map(PathBuf::from);
        options.user.clone_from(&etcd.user);
        options.password = password;
        options.token.clone_from(&self.typed.token);
        options.server_name = self.typed.server_name.clone().or_else(|| etcd.server_name.clone());
        options.dial_timeout = etcd.dial_timeout.0;
        options.command_timeout = etcd.command_timeout.0;
        options.keepalive_time = etcd.keepalive_time.0;
        options
    }

    /// Returns the options for accessing the storage backend. The credentials file takes precedence
    /// over the environment.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if the credentials file cannot be read or parsed.
    pub fn store_options(&self) -> Result<StoreOptions, Error> {
        let repository = &self.config.repository;
        let mut options = StoreOptions::from_variables(self.storage_variables()?);
        if let Some(file) = &repository.cacert {
            options.ca_bundle = Some(PathBuf::from(file));
        }
        options.request_timeout = repository.request_timeout.0;
        options.retry_for = repository.retry_for.0;
        options.group_readable = repository.group_readable;
        options.watch = self.watch.clone();
        options.read_memory = self.downloads.read_memory.clone();
        options.retries = usize::try_from(repository.retries).unwrap_or(usize::MAX);
        Ok(options)
    }

    /// Returns the storage backend's variables: the environment, overridden by the credentials
    /// file.
    ///
    /// A secondary repository with its own credentials file does not inherit the environment, whose
    /// endpoint and session token belong to another storage backend.
    pub fn storage_variables(&self) -> Result<StoreVariables, Error> {
        let repository = &self.config.repository;
        let ignores_environment = repository.is_copy() && repository.credentials_file.is_some();
        let mut variables = self.variables.clone();
        // The instance metadata settings describe this host, so they apply to every storage
        // backend.
        variables.retain(|name, _| {
            !ignores_environment || INSTANCE_METADATA_VARIABLES.contains(&name.as_str())
        });

        if let Some(file) = &repository.credentials_file {
            credentials::override_environment(&mut variables, read_credentials(file)?);
        }
        Ok(variables)
    }

    /// Returns the local state directory for the repository, or `None` if this host has no
    /// directory for local state.
    ///
    /// # Errors
    /// Fails if the repository URL or the credentials file is invalid.
    pub fn state(&self) -> Result<Option<StateFolder>, Error> {
        Ok(self.state_lookup()?.map(|lookup| lookup.folder()))
    }

    /// Returns the local state directories of this process and of an agent on this host. A command
    /// on the host does not have the configuration of an agent in a pod.
    pub(crate) fn host_state(&self) -> Vec<StateFolder> {
        let Ok(Some(own)) = self.state() else { return Vec::new() };
        let user_state = self.user_state.as_ref().filter(|_| self.config.agent.state_dir.is_none());
        let installed = user_state.and_then(|dir| own.moved(dir, Path::new(STATE_DIR)));
        installed.filter(|folder| *folder != own).into_iter().chain([own]).collect()
    }

    /// Returns the keys with which this host decrypts checksums. A signing key that cannot be read
    /// is reported by the commands that sign.
    pub fn checksum_keys(&self) -> ChecksumKeys {
        let remembered: Vec<_> =
            self.host_state().iter().flat_map(checksum_secrets::read).collect();
        ChecksumKeys::new(self.signing_key().ok().flatten().as_ref(), &remembered)
            .with_identities(self.identity_texts(), self.may_run_key_plugins)
    }

    /// Records a secret with which this host encrypts checksums.
    pub fn remember_secret(&self, repository: &Repository, secret: ChecksumSecret) {
        if let Ok(Some(folder)) = self.state() {
            let repository_id = repository.id().to_owned();
            checksum_secrets::remember(&folder, RememberedSecret { repository_id, secret });
        }
    }

    /// Returns the directories that may contain the repository's local state.
    pub(crate) fn state_lookup(&self) -> Result<Option<StateLookup>, Error> {
        let configured = self.config.agent.state_dir.as_ref().map(PathBuf::from);
        let Some(dir) = configured.or_else(|| self.user_state.clone()) else { return Ok(None) };

        let variables = self.storage_variables()?;
        let endpoints = variables.iter().filter(|(name, _)| name.contains("ENDPOINT"));
        let endpoints = endpoints.map(|(name, value)| (name.as_str(), value.as_str()));

        let location = self.storage_location()?;
        let canonical = location.canonical_name(&variables);
        let (current, legacy) = if self.config.repository.has_files() {
            let prefix = EXTERNAL_URL_PREFIX;
            (format!("{prefix}{canonical}"), format!("{prefix}{}", location.absolute()))
        } else {
            (canonical, location.to_string())
        };
        Ok(Some(StateLookup {
            current: StateFolder::new(&dir, &current, &BTreeMap::new()),
            legacy: StateFolder::new(&dir, &legacy, &endpoints.collect()),
        }))
    }

    /// Returns the location of the repository.
    ///
    /// # Errors
    /// Fails if the URL is invalid. Returns [`Error::OnlyFiles`] for a location with external
    /// snapshots, so that etcdr never writes among another tool's files.
    pub fn location(&self) -> Result<Location, Error> {
        let location = self.storage_location()?;
        if self.config.repository.has_files() {
            Err(Error::OnlyFiles { location: location.to_string() })
        } else {
            Ok(location)
        }
    }

    /// Returns the location of the repository. Unlike [`Self::location`], this also accepts a
    /// location with external snapshots.
    pub fn storage_location(&self) -> Result<Location, Error> {
        parse_storage_location(&self.config.repository.url)
    }

    /// Returns a copy of these settings in which `repository` is the selected repository, which
    /// [`Settings::open`] opens.
    ///
    /// `repository` is `primary`, or the name or URL of an entry in `repositories`, whose own
    /// options then apply. Any other URL is accessed with the options of the primary repository.
    ///
    /// # Errors
    /// Fails if `repository` is neither a configured name nor a valid URL.
    pub fn at(&self, repository: &str) -> Result<Self, Error> {
        let current = &self.config.repository;
        if repository == current.url || repository == current.display_name() {
            return Ok(self.clone());
        }

        // The result of a conditional write test applies only to the storage backend that was
        // tested.
        let with_config = |config| Self { config, ignores_condition: false, ..self.clone() };
        if let Some(config) = self.config.with_repository(repository) {
            return Ok(with_config(config));
        }

        if !repository.contains([':', '/']) {
            let names = self.config.repositories.iter().map(|secondary| secondary.name.as_str());
            let names: Vec<_> = names.chain([current.display_name()]).collect();
            let reason = format!(
                "no repository with this name is configured; configured names: {}",
                names.join(", ")
            );
            let text = repository.to_owned();
            return Err(RepositoryError::BadLocation { text, reason }.into());
        }

        let primary = self.config.with_repository(PRIMARY);
        let mut config = primary.unwrap_or_else(|| self.config.clone());
        parse_storage_location(repository)?;
        config.repositories.insert(0, config.active_repository());
        config.repository.url = repository.to_owned();
        config.repository.name = repository.to_owned();
        Ok(with_config(config))
    }

    /// Applies [`Repository::with_fast_downloads`] to the repositories that these settings open.
    /// An agent must not do this, because it shares the link with etcd's Raft traffic.
    pub const fn enable_fast_downloads(&mut self) {
        self.downloads.is_fast = true;
    }

    /// Returns a copy of these settings whose repositories share one cache of downloads, for a
    /// command whose steps read the same backup. The cache is in the temporary directory, or in
    /// `/var/tmp` if that is in memory.
    #[must_use]
    pub fn with_shared_downloads(&self) -> Self {
        let dirs = vec![std::env::temp_dir(), "/var/tmp".into()];
        let mut settings = self.clone();
        settings.downloads.cache = Some(new_cache(dirs, DATABASES_PER_RESTORE));
        settings
    }

    /// Returns a copy of these settings whose repositories send each listing and small read only
    /// once while `memory` exists. This suits a step that only reads, and waits for no change.
    #[must_use]
    pub fn remembering(&self, memory: &ReadMemory) -> Self {
        let mut settings = self.clone();
        settings.downloads.read_memory = memory.handle();
        settings
    }

    /// Opens the selected repository with the current credentials.
    ///
    /// # Errors
    /// Fails if the repository cannot be opened, or if its credentials or public keys cannot be
    /// read.
    pub async fn open(&self) -> Result<Repository, Error> {
        let result = lost_info::open(self, &self.location()?, &self.store_options()?).await;
        let config = &self.config.repository;
        let secondary_name = config.is_copy().then_some(config.name.as_str());
        let mut repository =
            result.map_err(|error| Error::from_open_error(error, secondary_name))?;

        let lookup = self.state_lookup()?;
        if let Some(Err(error)) =
            lookup.as_ref().map(|it| it.claim(&repository.info().repository_id))
        {
            tracing::debug!(%error, "cannot claim the state directory of an earlier version");
        }
        let mut ignores_condition = self.ignores_condition;
        // Unreadable state is ignored here, because `trust` reports it.
        if let Some(state) = lookup.map(|lookup| lookup.folder())
            && let Ok(pin) = state.pin()
        {
            ignores_condition |= state.has_lost_conditional_writes();
            if let Some(pin) = pin {
                repository = repository.with_id(&pin.repository_id);
            }
        }
        if ignores_condition {
            repository = repository.without_write_condition();
        }
        repository = repository.with_checksum_keys(self.checksum_keys());
        if self.downloads.is_fast {
            repository = repository.with_fast_downloads();
        }
        if let Some(cache) = &self.downloads.cache {
            repository = repository.with_download_cache(Arc::clone(cache));
        }
        Ok(match self.public_key()? {
            Some(key) => repository.with_public_key(key),
            None => repository.with_found_keys(self.found_keys.clone()),
        })
    }

    /// Reads the repository's public key, combined with the earlier keys in `repository.trust`.
    /// Returns `None` if no public key is configured.
    ///
    /// # Errors
    /// Fails if a file cannot be read or does not contain a public key.
    pub fn public_key(&self) -> Result<Option<PublicKey>, Error> {
        let Some(file) = &self.config.repository.public_key else { return Ok(None) };
        let mut keys = PublicKey::read(Path::new(file))?;
        for trusted in &self.config.repository.trust {
            keys = keys.or(PublicKey::read(Path::new(&trusted.public_key))?, trusted.until);
        }
        Ok(Some(keys))
    }

    /// Reads the public operator key, which authorizes changes to the recipients independently of
    /// the hosts that save snapshots. Returns `None` if none is configured.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not contain a public key.
    pub fn operator_key(&self) -> Result<Option<PublicKey>, Error> {
        let file = self.config.repository.operator_key.as_deref();
        Ok(file.map(|file| PublicKey::read(Path::new(file))).transpose()?)
    }

    /// Returns the recipients in the configuration, or `None` if there are none.
    ///
    /// # Errors
    /// Fails if a recipient is invalid or its file cannot be read.
    pub fn recipients(&self) -> Result<Option<Recipients>, Error> {
        Ok(match self.config.repository.recipients.as_slice() {
            [] => None,
            entries => Some(Recipients::parse_or_read(entries)?),
        })
    }

    /// Returns the options for compressing snapshot data and encrypting it to `recipients`.
    #[must_use]
    pub fn seal(&self, recipients: Option<Recipients>) -> SealOptions {
        let options = SealOptions::new(recipients);
        let level = self.config.repository.compression_level;
        SealOptions { level, spool: self.spool(), ..options }
    }

    fn spool(&self) -> Option<Spool> {
        self.config.capture.spool.as_ref().map(|spool| Spool {
            directory: PathBuf::from(&spool.directory),
            max_size: spool.max_size.0,
        })
    }

    /// Reads the key that signs manifests. Returns `None` if none is configured.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not contain a signing key.
    pub fn signing_key(&self) -> Result<Option<SigningKey>, Error> {
        let file = self.config.repository.signing_key.as_deref();
        Ok(file.map(|file| SigningKey::read(Path::new(file))).transpose()?)
    }

    /// Reads the configured decryption keys (age identities). The result may be empty.
    ///
    /// # Errors
    /// Fails if a file cannot be read or does not contain a decryption key.
    pub fn identities(&self) -> Result<Identities, Error> {
        Ok(Identities::read(&self.identity_texts())?)
    }

    fn identity_texts(&self) -> Vec<String> {
        let sources = self.config.restore.identities.iter();
        sources.map(IdentitySource::expose).map(str::to_owned).collect()
    }

    /// Returns the heartbeat URL (a dead man's switch), if one is configured.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if the URL file cannot be read.
    pub fn heartbeat(&self) -> Result<Option<Secret>, Error> {
        let watch = &self.config.watch;
        match &watch.heartbeat_url_file {
            Some(file) => read_url(file).map(Some),
            None => Ok(watch.heartbeat_url.as_deref().map(Secret::from)),
        }
    }

    /// Returns the URL of the webhook that receives drill notifications, if one is configured.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if the URL file cannot be read.
    pub fn webhook(&self) -> Result<Option<Secret>, Error> {
        let file = self.config.notify.url_file.as_deref();
        file.map(read_url).transpose()
    }

    /// Reads the key that signs drill reports. Falls back to the repository's signing key if drills
    /// have no key of their own.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not contain a signing key.
    pub fn drill_signing_key(&self) -> Result<Option<SigningKey>, Error> {
        match &self.config.drills.signing_key {
            Some(file) => Ok(Some(SigningKey::read(Path::new(file))?)),
            None => self.signing_key(),
        }
    }

    /// Reads the public keys that verify drill reports in addition to the repository's public key.
    ///
    /// # Errors
    /// Fails if a file cannot be read or does not contain a public key.
    pub fn drill_public_keys(&self) -> Result<Vec<PublicKey>, Error> {
        let files = &self.config.drills.public_keys;
        Ok(files.iter().map(|file| PublicKey::read(Path::new(file))).collect::<Result<_, _>>()?)
    }

    /// Returns the configuration of the schedule with the given name.
    #[must_use]
    pub fn schedule(&self, name: &str) -> Option<&ScheduleConfig> {
        self.config.schedules.iter().find(|schedule| schedule.name == name)
    }
}

/// Parses a repository URL, ignoring the `files+` prefix that marks external snapshots.
fn parse_storage_location(url: &str) -> Result<Location, Error> {
    Ok(url.strip_prefix(EXTERNAL_URL_PREFIX).unwrap_or(url).parse()?)
}

fn read_credentials(file: &str) -> Result<BTreeMap<String, String>, Error> {
    let text = read_secret(file, |bytes| Ok(key_text::lines(bytes)))?;
    credentials::parse_credentials(&text).map_err(|error| Error::Local {
        what: format!("cannot use {file}"),
        source: io::Error::new(io::ErrorKind::InvalidData, error),
    })
}

/// Reads the first line of a file that is not blank.
fn read_url(file: &str) -> Result<Secret, Error> {
    let text = read_secret(file, |bytes| Ok(key_text::key(bytes)))?;
    Ok(text.lines().next().unwrap_or_default().into())
}

fn read_secret(file: &str, decode: fn(&[u8]) -> io::Result<String>) -> Result<String, Error> {
    let text = read_secret_file(Path::new(file), MAX_SECRET_FILE_BYTES).and_then(|it| decode(&it));
    text.map_err(|source| Error::Local { what: format!("cannot read {file}"), source })
}

// Storage for drill and audit reports. etcdr never writes next to external snapshots, so their
// reports go into a separate repository in the local state directory.

impl Settings {
    /// Opens the repository that stores drill and audit reports. This is the selected repository
    /// or, for external snapshots, a local repository that is created on first use.
    ///
    /// # Errors
    /// Fails if the repository cannot be opened or created. Returns [`Error::Local`] if a local
    /// repository is needed and this host has no state directory.
    pub async fn open_reports(&self) -> Result<Repository, Error> {
        if !self.config.repository.has_files() {
            return self.open().await;
        }

        let directory = self.reports_directory()?;
        let options = StoreOptions::default();
        let location = Location::directory(&directory);
        match Repository::open(&location, &options).await {
            Err(RepositoryError::RepositoryMissing { .. }) => {}
            result => return Ok(result?),
        }

        // Record the URL so that a user can identify the directory. This also creates the parent
        // directories.
        let url = format!("{}\n", self.storage_location()?);
        state::write_file(&directory.with_file_name("url"), url)
            .map_err(no_reports_directory_error)?;
        match Repository::init(&location, &options, self.reports_repository_info()?).await {
            Err(RepositoryError::AlreadyRepository { .. }) => {
                Ok(Repository::open(&location, &options).await?)
            }
            result => Ok(result?),
        }
    }

    /// Opens the report repository like [`Settings::open_reports`], but without requiring a state
    /// directory. For external snapshots, a failure yields an empty in-memory repository.
    ///
    /// # Errors
    /// Fails if a regular repository cannot be opened.
    pub async fn open_reports_or_empty(&self) -> Result<Repository, Error> {
        match self.open_reports().await {
            Err(error) if self.config.repository.has_files() => {
                tracing::debug!(%error, "cannot open earlier reports; continuing without them");
                let options = StoreOptions::default();
                let info = self.reports_repository_info()?;
                Ok(Repository::init(&Location::memory(), &options, info).await?)
            }
            result => result,
        }
    }

    fn reports_directory(&self) -> Result<PathBuf, Error> {
        let state = self
            .state()?
            .ok_or_else(|| no_reports_directory_error("set agent.state_dir or HOME"))?;
        Ok(state.path_of("reports"))
    }

    /// Returns the `etcdr.json` contents for a local report repository, with an ID derived from the
    /// URL.
    fn reports_repository_info(&self) -> Result<RepositoryInfo, Error> {
        let url = self.storage_location()?.to_string();
        Ok(RepositoryInfo {
            format: FORMAT,
            repository_id: Sha256Digest::of(url.as_bytes()).to_string().chars().take(32).collect(),
            created_at: DateTime::UNIX_EPOCH,
            recipients: Vec::new(),
            unencrypted: true,
            conditional_writes: None,
            extra: serde_json::Map::new(),
        })
    }
}

fn no_reports_directory_error(cause: impl Into<etcdr_repository::BoxError>) -> Error {
    let what = "no local directory is available to store reports on external snapshots".to_owned();
    Error::Local { what, source: io::Error::other(cause) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_invalid_setting_is_reported() {
        let mut config = Config::default();
        config.repository.url = "ftp://x".to_owned();
        config.etcd.endpoint = "carrier pigeon".to_owned();

        let problems = Settings::new(config, BTreeMap::new()).err().unwrap();
        let paths: Vec<_> = problems.iter().map(|problem| problem.path.as_str()).collect();
        assert_eq!(paths, ["repository.url", "etcd.endpoint"]);
    }

    #[test]
    fn spool_settings_come_from_the_configuration() {
        let document = serde_json::json!({
            "capture": {"spool": {"directory": "/spool", "max_size": "32MiB"}},
        });
        let config = etcdr_schemas::config::parse(document).unwrap();
        let spool = Settings { config, ..Settings::default() }.spool().unwrap();
        assert_eq!((spool.directory, spool.max_size), (PathBuf::from("/spool"), 32 << 20));
        assert!(Settings::default().spool().is_none());
    }

    #[test]
    fn command_line_endpoints_override_the_configured_endpoint() {
        let mut settings = Settings::default();
        let endpoint_urls = |settings: &Settings| {
            let endpoints = settings.endpoints().ok().unwrap();
            endpoints.into_iter().map(|options| options.endpoint).collect::<Vec<_>>()
        };

        assert_eq!(endpoint_urls(&settings), ["127.0.0.1:2379"]);
        settings.typed.endpoints = vec!["a:1".to_owned(), "b:1".to_owned()];
        assert_eq!(endpoint_urls(&settings), ["a:1", "b:1"]);
    }
}
