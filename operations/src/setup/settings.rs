//! Makes a configuration usable: connections, repository, keys. Files are read when they are
//! needed, so that rotated certificates, credentials and keys are followed.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use chrono::DateTime;
use etcdr_node::{ConnectOptions, SrvDiscovery};
use etcdr_repository::{
    Error as RepositoryError, Identities, Location, PublicKey, Recipients, Repository, SealOptions,
    SigningKey, Spool, StoreOptions, StoreWatch, read_secret_file,
};
use etcdr_restore_engine::outfile;
use etcdr_schemas::Sha256Digest;
use etcdr_schemas::config::{Config, FILES, PRIMARY, Problem, ScheduleConfig};
use etcdr_schemas::repository::{FORMAT, RepositoryInfo};

pub use crate::Error;
use crate::setup::state::StateFolder;

mod credentials;
pub(crate) mod secondaries;

pub use secondaries::Unreachable;
pub(crate) use secondaries::each_further;

/// Upper bound of a file with a password, credentials or a URL.
const MAX_SECRET: u64 = 64 << 10;

/// Variables that say whether and where this machine is asked for credentials.
const OF_MACHINE: [&str; 2] = ["AWS_EC2_METADATA_DISABLED", "AWS_METADATA_ENDPOINT"];

/// A configuration and the environment it is used in.
#[derive(Clone, Default)]
pub struct Settings {
    /// The configuration, resolved.
    pub config: Config,
    /// `AWS_*`, `GOOGLE_*` and `AZURE_*` variables of the environment.
    pub variables: BTreeMap<String, String>,
    /// What a file cannot say.
    pub typed: TypedOnly,
    /// Hears when requests wait for the store.
    pub watch: StoreWatch,
    /// The user's own folder for what a machine remembers, where there is one. That of the
    /// configuration comes before it.
    pub user_state: Option<PathBuf>,
    /// Whether the store was found to ignore the condition of writes, whatever the repository says.
    pub ignores_condition: bool,
    /// The repositories that were recently unreachable.
    pub unreachable: Unreachable,
}

/// The configuration alone: the rest may hold secrets.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings").field("config", &self.config).finish_non_exhaustive()
    }
}

/// What can be typed for a command and has no key in the file.
#[derive(Clone, Default)]
pub struct TypedOnly {
    /// Endpoints to choose from, in place of the configuration's one.
    pub endpoints: Vec<String>,
    /// Password of etcd's user.
    pub password: Option<String>,
    /// Authentication token, in place of a user and a password.
    pub token: Option<String>,
    /// The name that the members' certificates must contain, in place of their host names.
    pub server_name: Option<String>,
}

impl Settings {
    /// Checks that URL and endpoint can be used, without asking anybody. What only an agent needs
    /// is checked by its crate.
    ///
    /// # Errors
    /// Every value that cannot be used, with the path of its key.
    pub fn new(config: Config, variables: BTreeMap<String, String>) -> Result<Self, Vec<Problem>> {
        let mut problems = Vec::new();
        let mut wrong = |what: &str| problems.push(Problem::new("repository.url", what));
        if config.repository.url.is_empty() {
            if config.has_etcd() || config.repositories.is_empty() {
                wrong("must be set, for example to s3://bucket/prefix");
            }
        } else if let Err(error) = store_location(&config.repository.url) {
            wrong(&error.to_string());
        } else if config.repository.has_files() && config.has_etcd() {
            wrong(
                "cannot save backups to a location that contains external snapshots: set `etcd: \
                 none`, or list the location under `repositories` instead",
            );
        }
        for (at, one) in config.repositories.iter().enumerate() {
            if let Err(error) = store_location(&one.url) {
                problems.push(Problem::new(format!("repositories[{at}].url"), error.to_string()));
            }
        }
        let settings = Self { config, variables, ..Self::default() };
        if settings.config.has_etcd()
            && let Err(error) = settings.member(&settings.config.etcd.endpoint, None).check()
        {
            problems.push(Problem::new("etcd.endpoint", error.to_string()));
        }
        if problems.is_empty() { Ok(settings) } else { Err(problems) }
    }

    /// How the member beside this agent is reached.
    ///
    /// # Errors
    /// [`Error::Local`] when the password file cannot be read; [`Error::NoEtcd`].
    pub fn own_member(&self) -> Result<ConnectOptions, Error> {
        if !self.config.has_etcd() && self.typed.endpoints.is_empty() {
            return Err(Error::NoEtcd);
        }
        let file = self.config.etcd.password_file.as_deref();
        let password = match &self.typed.password {
            Some(password) => Some(password.clone()),
            None => file.map(|file| first_line(Path::new(file))).transpose()?,
        };
        Ok(self.member(&self.config.etcd.endpoint, password))
    }

    /// How the members are reached that a command may choose from.
    ///
    /// # Errors
    /// [`Error::Local`] when the password file cannot be read.
    pub fn endpoints(&self) -> Result<Vec<ConnectOptions>, Error> {
        let own = self.own_member()?;
        Ok(match self.typed.endpoints.as_slice() {
            [] => vec![own],
            typed => typed.iter().map(|endpoint| own.at(endpoint)).collect(),
        })
    }

    /// Replaces the endpoints with those that DNS lists. `query_id` should be random.
    ///
    /// # Errors
    /// [`Error::Node`] when no endpoint is found.
    pub async fn discover_endpoints(
        &mut self,
        discovery: &SrvDiscovery,
        query_id: u16,
    ) -> Result<(), Error> {
        self.typed.endpoints = discovery.endpoints(query_id).await?;
        self.typed.server_name = discovery.server_name();
        // This URL belongs to the configured endpoint.
        self.config.etcd.metrics_url = None;
        Ok(())
    }

    fn member(&self, endpoint: &str, password: Option<String>) -> ConnectOptions {
        let etcd = &self.config.etcd;
        let mut options = ConnectOptions::new(endpoint);
        options.cacert = etcd.cacert.as_ref().map(PathBuf::from);
        options.cert = etcd.cert.as_ref().map(PathBuf::from);
        options.key = etcd.key.as_ref().map(PathBuf::from);
        options.user.clone_from(&etcd.user);
        options.password = password;
        options.token.clone_from(&self.typed.token);
        options.server_name.clone_from(&self.typed.server_name);
        options.dial_timeout = etcd.dial_timeout.0;
        options.command_timeout = etcd.command_timeout.0;
        options.keepalive_time = etcd.keepalive_time.0;
        options
    }

    /// How the store is reached. The credentials file comes before the environment.
    ///
    /// # Errors
    /// [`Error::Local`] when the credentials file cannot be read.
    pub fn store_options(&self) -> Result<StoreOptions, Error> {
        let repository = &self.config.repository;
        let mut options = StoreOptions::from_variables(self.store_variables()?);
        if let Some(file) = &repository.cacert {
            options.ca_bundle = Some(PathBuf::from(file));
        }
        options.request_timeout = repository.request_timeout.0;
        options.retry_for = repository.retry_for.0;
        options.group_readable = repository.group_readable;
        options.watch = self.watch.clone();
        options.retries = usize::try_from(repository.retries).unwrap_or(usize::MAX);
        Ok(options)
    }

    /// The variables of the store: those of the environment, under those of the credentials file. A
    /// further repository with such a file has nothing from the environment, whose address and
    /// session are those of another store.
    fn store_variables(&self) -> Result<BTreeMap<String, String>, Error> {
        let repository = &self.config.repository;
        let own_alone = repository.is_copy() && repository.credentials_file.is_some();
        let mut variables = self.variables.clone();
        // What is said of this machine counts for every store.
        variables.retain(|name, _| !own_alone || OF_MACHINE.contains(&name.as_str()));
        if let Some(file) = &repository.credentials_file {
            let unusable = |error| Error::Local {
                what: format!("cannot use {file}"),
                source: io::Error::new(io::ErrorKind::InvalidData, error),
            };
            let text = read(Path::new(file))?;
            variables.extend(credentials::assignments(&text).map_err(unusable)?);
        }
        Ok(variables)
    }

    /// Where this machine remembers what it has seen of the repository; `None` where there is no
    /// folder for that.
    ///
    /// # Errors
    /// Those of a URL or a credentials file that cannot be used.
    pub fn state(&self) -> Result<Option<StateFolder>, Error> {
        let configured = self.config.agent.state_dir.as_ref().map(PathBuf::from);
        let Some(dir) = configured.or_else(|| self.user_state.clone()) else { return Ok(None) };
        let variables = self.store_variables()?;
        let endpoints = variables.iter().filter(|(name, _)| name.contains("ENDPOINT"));
        let endpoints = endpoints.map(|(name, value)| (name.as_str(), value.as_str()));
        let url = if self.config.repository.has_files() {
            // No id tells two folders of one relative name apart.
            format!("{FILES}{}", self.store_location()?.absolute())
        } else {
            self.location()?.to_string()
        };
        Ok(Some(StateFolder::of(&dir, &url, &endpoints.collect())))
    }

    /// Where the repository is.
    ///
    /// # Errors
    /// That of a URL that cannot be used; [`Error::OnlyFiles`], so that nothing is ever written
    /// among other programs' files.
    pub fn location(&self) -> Result<Location, Error> {
        let location = self.store_location()?;
        if self.config.repository.has_files() {
            Err(Error::OnlyFiles { location: location.to_string() })
        } else {
            Ok(location)
        }
    }

    /// The same, also of a repository of files.
    pub(crate) fn store_location(&self) -> Result<Location, Error> {
        store_location(&self.config.repository.url)
    }

    /// The settings with another repository as the one that is worked on: `primary`, or one of
    /// `repositories` by its name or URL, with all that is its own. Another URL is reached as the
    /// primary one. [`Settings::open`] opens it.
    ///
    /// # Errors
    /// That of a text which is neither a name nor a URL.
    pub fn at(&self, repository: &str) -> Result<Self, Error> {
        let now = &self.config.repository;
        if repository == now.url || repository == now.called() {
            return Ok(self.clone());
        }
        // What was found out of one store says nothing of another one.
        let with = |config| Self { config, ignores_condition: false, ..self.clone() };
        if let Some(config) = self.config.with_repository(repository) {
            return Ok(with(config));
        }
        if !repository.contains([':', '/']) {
            let known = self.config.repositories.iter().map(|one| one.name.as_str());
            let known: Vec<_> = known.chain([now.called()]).collect();
            let reason = format!(
                "no repository with this name is configured; configured names: {}",
                known.join(", ")
            );
            let text = repository.to_owned();
            return Err(RepositoryError::BadLocation { text, reason }.into());
        }
        let primary = self.config.with_repository(PRIMARY);
        let mut config = primary.unwrap_or_else(|| self.config.clone());
        store_location(repository)?;
        config.repositories.insert(0, config.worked_on());
        config.repository.url = repository.to_owned();
        config.repository.name = repository.to_owned();
        Ok(with(config))
    }

    /// Opens the repository again, with the credentials that are valid now.
    ///
    /// # Errors
    /// Those of opening it.
    pub async fn open(&self) -> Result<Repository, Error> {
        let opened = Repository::open(&self.location()?, &self.store_options()?).await;
        let own = &self.config.repository;
        let further = own.is_copy().then_some(own.name.as_str());
        let mut repository = opened.map_err(|error| Error::of_opening(error, further))?;
        // One that cannot be read is said by whoever decides about it.
        if let Some(pin) = self.state()?.and_then(|state| state.pin().ok().flatten()) {
            repository = repository.with_id(&pin.repository_id);
        }
        if self.ignores_condition {
            repository = repository.without_write_condition();
        }
        Ok(match self.public_key()? {
            Some(key) => repository.with_public_key(key),
            None => repository,
        })
    }

    /// The public key, where there is one, and those that were used before it.
    ///
    /// # Errors
    /// That of a file that is no such key.
    pub fn public_key(&self) -> Result<Option<PublicKey>, Error> {
        let Some(file) = &self.config.repository.public_key else { return Ok(None) };
        let mut all = PublicKey::read(Path::new(file))?;
        for former in &self.config.repository.trust {
            all = all.or(PublicKey::read(Path::new(&former.public_key))?, former.until);
        }
        Ok(Some(all))
    }

    /// The key of whoever decides whom snapshots are encrypted to, where that is nobody who saves.
    ///
    /// # Errors
    /// That of a file that is no such key.
    pub fn operator_key(&self) -> Result<Option<PublicKey>, Error> {
        let file = self.config.repository.operator_key.as_deref();
        Ok(file.map(|file| PublicKey::read(Path::new(file))).transpose()?)
    }

    /// The recipients of the configuration, where it has any.
    ///
    /// # Errors
    /// Those of recipients that cannot be used.
    pub fn recipients(&self) -> Result<Option<Recipients>, Error> {
        Ok(match self.config.repository.recipients.as_slice() {
            [] => None,
            texts => Some(Recipients::parse_or_read(texts)?),
        })
    }

    /// How images are packed.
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

    /// The key that signs manifests, where there is one.
    ///
    /// # Errors
    /// That of a file that is no such key.
    pub fn signing_key(&self) -> Result<Option<SigningKey>, Error> {
        let file = self.config.repository.signing_key.as_deref();
        Ok(file.map(|file| SigningKey::read(Path::new(file))).transpose()?)
    }

    /// Identities that decrypt, where there are any.
    ///
    /// # Errors
    /// That of a file that is no identity.
    pub fn identities(&self) -> Result<Identities, Error> {
        Ok(Identities::read(&self.config.restore.identities)?)
    }

    /// The URL of the dead man's switch.
    ///
    /// # Errors
    /// [`Error::Local`] when its file cannot be read.
    pub fn heartbeat(&self) -> Result<Option<String>, Error> {
        let watch = &self.config.watch;
        match &watch.heartbeat_url_file {
            Some(file) => first_line(Path::new(file)).map(Some),
            None => Ok(watch.heartbeat_url.clone()),
        }
    }

    /// The URL of the webhook that hears of drills, where there is one.
    ///
    /// # Errors
    /// [`Error::Local`] when its file cannot be read.
    pub fn webhook(&self) -> Result<Option<String>, Error> {
        let file = self.config.notify.url_file.as_deref();
        file.map(|file| first_line(Path::new(file))).transpose()
    }

    /// The key that signs reports of drills, where there is one: that of snapshots where drills
    /// have none of their own.
    ///
    /// # Errors
    /// That of a file that is no such key.
    pub fn drill_signing_key(&self) -> Result<Option<SigningKey>, Error> {
        match &self.config.drills.signing_key {
            Some(file) => Ok(Some(SigningKey::read(Path::new(file))?)),
            None => self.signing_key(),
        }
    }

    /// Keys that vouch for reports of drills, besides that of the repository.
    ///
    /// # Errors
    /// That of a file that is no such key.
    pub fn drill_public_keys(&self) -> Result<Vec<PublicKey>, Error> {
        let files = &self.config.drills.public_keys;
        Ok(files.iter().map(|file| PublicKey::read(Path::new(file))).collect::<Result<_, _>>()?)
    }

    /// A schedule by its name.
    #[must_use]
    pub fn schedule(&self, name: &str) -> Option<&ScheduleConfig> {
        self.config.schedules.iter().find(|schedule| schedule.name == name)
    }
}

fn store_location(url: &str) -> Result<Location, Error> {
    Ok(url.strip_prefix(FILES).unwrap_or(url).parse()?)
}

fn first_line(path: &Path) -> Result<String, Error> {
    let text = read(path)?;
    let text = text.trim_start_matches('\u{feff}');
    Ok(text.split(['\n', '\r']).next().unwrap_or_default().trim_end().to_owned())
}

fn read(path: &Path) -> Result<String, Error> {
    let fail = |source| Error::Local { what: format!("cannot read {}", path.display()), source };
    let bytes = read_secret_file(path, MAX_SECRET).map_err(fail)?;
    io::read_to_string(bytes.as_slice()).map_err(fail)
}

// Where reports of drills and audits are kept. Among other programs' files nothing is written, so
// their reports go into a repository without snapshots in the state folder of this machine.

impl Settings {
    /// Opens the repository that keeps reports: the one that is worked on, unless that holds files.
    ///
    /// # Errors
    /// Those of opening it; [`Error::Local`] where this machine has no folder for it.
    pub async fn open_reports(&self) -> Result<Repository, Error> {
        if !self.config.repository.has_files() {
            return self.open().await;
        }
        let (folder, options) = (self.reports_folder()?, StoreOptions::default());
        let location = Location::directory(&folder);
        match Repository::open(&location, &options).await {
            Err(RepositoryError::RepositoryMissing { .. }) => {}
            opened => return Ok(opened?),
        }
        // Tells people whose folder it is, and makes those above it.
        let url = format!("{}\n", self.store_location()?);
        outfile::replace(&folder.with_file_name("url"), url.as_bytes()).map_err(not_kept)?;
        match Repository::init(&location, &options, self.reports_info()?).await {
            Err(RepositoryError::AlreadyRepository { .. }) => {
                Ok(Repository::open(&location, &options).await?)
            }
            made => Ok(made?),
        }
    }

    /// As [`Settings::open_reports`], for work that must not depend on a state folder: without
    /// one, there are no reports of files.
    ///
    /// # Errors
    /// Those of opening a repository that holds no files.
    pub async fn open_reports_or_empty(&self) -> Result<Repository, Error> {
        match self.open_reports().await {
            Err(error) if self.config.repository.has_files() => {
                tracing::debug!(%error, "cannot open earlier reports; continuing without them");
                let (options, info) = (StoreOptions::default(), self.reports_info()?);
                Ok(Repository::init(&Location::memory(), &options, info).await?)
            }
            opened => opened,
        }
    }

    fn reports_folder(&self) -> Result<PathBuf, Error> {
        let state = self.state()?.ok_or_else(|| not_kept("set agent.state_dir or HOME"))?;
        Ok(state.file("reports"))
    }

    fn reports_info(&self) -> Result<RepositoryInfo, Error> {
        let url = self.store_location()?.to_string();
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

fn not_kept(why: impl Into<etcdr_repository::BoxError>) -> Error {
    let what = "no local directory is available to store reports on external snapshots".to_owned();
    Error::Local { what, source: io::Error::other(why) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_that_cannot_be_used_is_named() {
        let mut config = Config::default();
        config.repository.url = "ftp://x".to_owned();
        config.etcd.endpoint = "carrier pigeon".to_owned();
        let problems = Settings::new(config, BTreeMap::new()).err().unwrap();
        let paths: Vec<_> = problems.iter().map(|problem| problem.path.as_str()).collect();
        assert_eq!(paths, ["repository.url", "etcd.endpoint"]);
    }

    #[test]
    fn a_spool_is_as_the_configuration_says() {
        let document = serde_json::json!({
            "capture": {"spool": {"directory": "/spool", "max_size": "32MiB"}},
        });
        let config = etcdr_schemas::config::parse(document).unwrap();
        let spool = Settings { config, ..Settings::default() }.spool().unwrap();
        assert_eq!((spool.directory, spool.max_size), (PathBuf::from("/spool"), 32 << 20));
        assert!(Settings::default().spool().is_none());
    }

    #[test]
    fn typed_endpoints_take_the_place_of_the_configured_one() {
        let mut settings = Settings::default();
        let names = |settings: &Settings| {
            let all = settings.endpoints().ok().unwrap();
            all.into_iter().map(|options| options.endpoint).collect::<Vec<_>>()
        };
        assert_eq!(names(&settings), ["127.0.0.1:2379"]);
        settings.typed.endpoints = vec!["a:1".to_owned(), "b:1".to_owned()];
        assert_eq!(names(&settings), ["a:1", "b:1"]);
    }
}
