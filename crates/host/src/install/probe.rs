//! Reads everything that an installation depends on, without changing anything.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use etcdr_platform::agent_config::CONFIG_PATH;
use etcdr_platform::collection::{FileSelection, collect};
use etcdr_platform::member::LocalMember;
use etcdr_platform::observed::record::RECORD_PATH;
use etcdr_platform::program::run_program;
use etcdr_platform::systemd::units::unit_using_port;
use etcdr_repository::{HostFile, Location, PublicKey, Recipients, SigningKey};
use etcdr_schemas::config::Config;
use etcdr_schemas::{ExitCode, key_text};
use etcdr_setup::settings::Settings;

use super::changes::{FileKind, PlannedFile, read_existing_text};
use super::error::refusal;
use super::installed::Installed;
use super::member::{HostRole, ProvedMember};
use super::observed::{RecordPlan, find_and_connect};
use super::paths::{
    CREDENTIALS_PATH, DRILL_KEY_PATH, HEADER, HEARTBEAT_PATH, PRUNE_CONFIG_PATH, PUBLIC_KEY_PATH,
    SIGNING_KEY_PATH, STORE_CACERT_PATH, access_drop_in_name,
};
use super::storage::{Credentials, installed_variables, read_secret};
use super::units::{AGENT_UNIT, Program, unit_path};
use super::{Context, Request, Sandbox};
use crate::Error;

/// The facts about this host, and the contents of the files that the request names.
pub(super) struct HostFacts {
    /// The static pod, the unit or the container, or `None` if only the flags describe the member.
    pub(super) runner: Option<LocalMember>,
    pub(super) member: ProvedMember,
    pub(super) record: RecordPlan,
    /// The directory of the static pod manifests.
    pub(super) manifests: PathBuf,
    /// The value of `files`.
    pub(super) host_files: Vec<PathBuf>,
    pub(super) location: Location,
    /// The given recipients. It is empty if they are the installed ones.
    pub(super) recipients: Vec<String>,
    /// The copies of the keys and the other files that the flags name.
    pub(super) copies: Vec<PlannedFile>,
    /// The storage backend's files that are used in place.
    pub(super) storage_files: Vec<PathBuf>,
    /// The network variables of the services.
    pub(super) variables: BTreeMap<String, String>,
    /// The unit that has the default HTTP port, and the address to use instead.
    pub(super) other_http_address: Option<(String, String)>,
    pub(super) program: Program,
    pub(super) sandbox: Sandbox,
    pub(super) installed: Option<Installed>,
    /// The files of `repository.trust` in a restored configuration that this host lacks.
    pub(super) missing_keys: Vec<String>,
    /// The existing configuration of the prune, if this command manages it.
    pub(super) prune_config: Option<String>,
}

impl HostFacts {
    /// Returns `true` if the member's data cannot be used without a server token.
    pub(super) fn needs_token(&self) -> bool {
        self.runner.as_ref().is_some_and(|runner| runner.profile.tokens.is_some())
    }

    /// Returns `true` if an update lists the host files again, unless the user has chosen none.
    pub(super) fn renews_host_files(&self) -> bool {
        self.needs_token() || matches!(self.record, RecordPlan::Write(_) | RecordPlan::Remove)
    }

    /// Reads the host files that an agent with `config` would save.
    pub(super) fn read_host_files(&self, config: &Config) -> Vec<HostFile> {
        let settings = Settings { config: config.clone(), ..Settings::default() };
        let mut selection = FileSelection::of(&settings);
        if let RecordPlan::Write(record) = &self.record {
            selection.planned_record = Some((**record).clone());
        }
        collect(selection).files.into_values().collect()
    }

    /// Returns the configuration that this host's agent runs with.
    pub(super) fn current(&self) -> Option<&Installed> {
        self.installed.as_ref().filter(|it| !it.is_restored)
    }

    /// Returns the keys that the agent will trust, if its public key file is replaced.
    pub(super) fn planned_public_keys(&self, config: &Config) -> Result<Option<PublicKey>, Error> {
        let Some(copy) = self.copies.iter().find(|file| file.path == Path::new(PUBLIC_KEY_PATH))
        else {
            return Ok(None);
        };
        let mut keys = PublicKey::parse(&key_text::key(&copy.content), "the public key")?;
        for trusted in config.repository.trust.iter().filter(|it| it.public_key != PUBLIC_KEY_PATH)
        {
            keys = keys.or(PublicKey::read(trusted.public_key.as_ref())?, trusted.until);
        }
        Ok(Some(keys))
    }

    pub(super) fn has_copy(&self, path: &str) -> bool {
        self.copies.iter().any(|file| file.path == Path::new(path))
    }
}

pub(super) async fn read_host(
    request: &Request,
    context: &Context<'_>,
) -> Result<HostFacts, Error> {
    check_host(context).await?;
    let installed = Installed::read(request)?;
    let current = installed.as_ref().filter(|it| !it.is_restored);
    let has_signing_choice = request.signing_key.is_some() || request.is_unsigned;
    let is_complete =
        has_signing_choice && !request.repository.is_empty() && !request.recipients.is_empty();
    if request.is_update && current.is_none() && !is_complete {
        let next = "To install one, pass --repository, --recipient and --signing-key.";
        return Err(refusal(ExitCode::Usage, "this host has no agent to update", next));
    }

    let config = current.map(|it| it.config.clone()).unwrap_or_default();
    let recipients = read_new_recipients(request, &config)?;
    let location = read_location(request, context, &config)?;
    let keeps_variables = current.is_some() && !request.is_update;
    let variables = if keeps_variables { installed_variables() } else { request.variables.clone() };
    let mut storage = read_storage_files(request, &config)?;
    let certificates = variables.iter().filter(|(name, _)| name.starts_with("SSL_"));
    storage.in_place.extend(certificates.map(|(_, it)| PathBuf::from(it)).filter(|it| it.exists()));
    let copies = [storage.files, read_keys(request, installed.as_ref())?].concat();

    let found = find_and_connect(request, installed.as_ref(), &context.host_name);
    let (role, member, record) = Box::pin(found).await?;
    let host_files = list_host_files(request, &role, &record);
    let drop_in = read_existing_text(unit_path(&access_drop_in_name(AGENT_UNIT)))?;
    let is_weak = drop_in.is_some_and(|text| !text.contains("TemporaryFileSystem="));
    let is_managed = |text: &String| request.prunes || request.is_update && text.contains(HEADER);
    Ok(HostFacts {
        manifests: request.manifests.clone(),
        other_http_address: installed.is_none().then(find_other_http_address).flatten(),
        program: Program::read()?,
        sandbox: request.sandbox.unwrap_or(if is_weak { Sandbox::Weak } else { Sandbox::Strict }),
        prune_config: read_existing_text(PRUNE_CONFIG_PATH)?.filter(is_managed),
        storage_files: storage.in_place,
        missing_keys: installed
            .iter()
            .filter(|it| it.is_restored)
            .flat_map(Installed::missing_keys)
            .collect(),
        runner: role.member().cloned(),
        member,
        record,
        host_files,
        location,
        recipients,
        copies,
        variables,
        installed,
    })
}

/// Returns the value of `files`, including the files that the installation writes.
fn list_host_files(request: &Request, role: &HostRole, record: &RecordPlan) -> Vec<PathBuf> {
    let Some(mut files) = role.host_files().filter(|_| !request.omits_host_files) else {
        return Vec::new();
    };
    if matches!(record, RecordPlan::Write(_)) && !files.contains(&RECORD_PATH.into()) {
        files.push(RECORD_PATH.into());
    }
    files.push(CONFIG_PATH.into());
    files
}

fn read_new_recipients(request: &Request, current: &Config) -> Result<Vec<String>, Error> {
    if request.is_update && request.recipients.is_empty() {
        return Ok(Vec::new());
    }
    let given = Recipients::parse_or_read(&request.recipients)?;
    let current = Recipients::parse_or_read(&current.repository.recipients);
    let is_same = current.is_ok_and(|current| current.texts() == given.texts());
    Ok(if is_same { Vec::new() } else { given.texts().to_vec() })
}

fn read_storage_files(request: &Request, current: &Config) -> Result<Credentials, Error> {
    let mut storage = match (&request.credentials, &current.repository.credentials_file) {
        (Some(given), _) => Credentials::read_new(given, CREDENTIALS_PATH.as_ref())?,
        (None, Some(it)) => {
            Credentials { files: Vec::new(), ..Credentials::read(it.as_ref(), it.as_ref())? }
        }
        (None, None) => Credentials::default(),
    };
    storage.in_place.retain(|path| !path.starts_with("/etc/etcdr"));

    let in_place = current.repository.cacert.as_deref().map(Path::new);
    if let Some(path) = request.store_cacert.as_deref().filter(|it| Some(*it) != in_place) {
        storage.files.push(PlannedFile::new(
            STORE_CACERT_PATH,
            FileKind::Secret,
            read_secret(path)?,
        ));
    }
    Ok(storage)
}

/// Reads the signing key and the public drill key beside it, and adds the heartbeat's URL.
fn read_keys(request: &Request, installed: Option<&Installed>) -> Result<Vec<PlannedFile>, Error> {
    let mut files = Vec::new();
    if let Some(path) = request.public_key.as_ref().filter(|_| !request.is_unsigned) {
        PublicKey::read(path)?;
        files.push(PlannedFile::new(PUBLIC_KEY_PATH, FileKind::Text, read_secret(path)?));
    }
    if let Some(path) = &request.signing_key {
        files.push(PlannedFile::new(SIGNING_KEY_PATH, FileKind::Secret, read_secret(path)?));
        let public_key = read_public_keys_of(path)?;
        if request.public_key.is_none() && !installed.is_some_and(Installed::has_public_key) {
            files.push(PlannedFile::new(PUBLIC_KEY_PATH, FileKind::Text, public_key));
        }
        // No flag names this key, so it must not make a repeated run fail.
        let may_add = request.is_update || installed.is_none_or(|it| it.is_restored);
        let drill_key = path.with_file_name("drill.pub");
        if may_add && drill_key.exists() {
            PublicKey::read(&drill_key)?;
            files.push(PlannedFile::new(DRILL_KEY_PATH, FileKind::Text, read_secret(&drill_key)?));
        }
    }
    if let Some(url) = &request.heartbeat_url {
        files.push(PlannedFile::new(HEARTBEAT_PATH, FileKind::Secret, format!("{url}\n")));
    }
    Ok(files)
}

/// Returns the `signing.pub` beside a signing key if it matches, because only that file has the
/// earlier keys. Otherwise, derives the public key.
fn read_public_keys_of(signing_key: &Path) -> Result<Vec<u8>, Error> {
    let key = SigningKey::read(signing_key)?;
    let beside = signing_key.with_file_name("signing.pub");
    if beside.exists() && key.check_matches(&PublicKey::read(&beside)?).is_ok() {
        return read_secret(&beside);
    }
    Ok(key.public_key_file()?.into())
}

pub(super) async fn check_host(context: &Context<'_>) -> Result<(), Error> {
    let (reason, next) = if !context.is_root {
        ("this command must run as root", "Run it again with sudo.")
    } else if context.ignores_systemd || !Path::new("/run/systemd/system").is_dir() {
        (
            "this host does not run systemd",
            "Run `etcdr agent` under this host's service manager, and the upkeep from cron.",
        )
    } else if context.agent.status().await.is_ok()
        && run_program("systemctl", &["is-active", AGENT_UNIT]).await.is_err()
    {
        (
            "another agent already runs on this host, such as the Helm chart's",
            "Keep that agent, or uninstall it first. `etcdr status` shows whether it works.",
        )
    } else {
        return Ok(());
    };
    Err(refusal(ExitCode::NotCovered, reason, next))
}

fn read_location(
    request: &Request,
    context: &Context<'_>,
    current: &Config,
) -> Result<Location, Error> {
    let mut settings = Settings::default();
    let url =
        if request.repository.is_empty() { &current.repository.url } else { &request.repository };
    settings.config.repository.url.clone_from(url);
    let location = settings.location()?.absolute();

    let (reason, next) = if location.is_local() {
        return Ok(location);
    } else if request.prunes {
        (
            "--prune needs credentials that can delete, which do not belong on an etcd host",
            "Remove --prune. The output then shows how to prune from another host.",
        )
    } else if request.credentials.is_none()
        && current.repository.credentials_file.is_none()
        && context.has_credential_variables
    {
        (
            "the agent would not inherit the credentials in this shell's variables",
            "Write them to a file as NAME=value lines, and pass it with --credentials.",
        )
    } else {
        return Ok(location);
    };
    Err(refusal(ExitCode::Usage, reason, next))
}

fn find_other_http_address() -> Option<(String, String)> {
    let unit = unit_using_port(&Config::default().agent.http)?;
    let mut addresses = (2384..2400).map(|port| format!("127.0.0.1:{port}"));
    Some((unit, addresses.find(|it| unit_using_port(it).is_none()).unwrap_or_default()))
}
