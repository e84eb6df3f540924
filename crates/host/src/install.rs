//! Installs the agent as a systemd service next to this host's etcd member.
//!
//! ```text
//! probe ─▶ plan ─▶ check ─▶ rehearse ─▶ execute ─▶ confirm
//! (reads)  (pure)  (reads)  (sandbox)
//! ```
//! [`run`] is the entry point. It needs no journal, because every step is safe to repeat.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use etcdr_platform::agent_config::CONFIG_PATH;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{InstallReport, StatusReport};
use etcdr_schemas::{ClusterName, Notice};
use etcdr_setup::Clock;
use etcdr_setup::support::wait::Event;
use futures_util::future::LocalBoxFuture;

use crate::Error;

mod access;
mod changes;
mod configuration;
mod confirm;
mod directory;
mod error;
mod execute;
mod files;
mod installed;
mod member;
mod observed;
mod paths;
mod probe;
mod rehearsal;
mod removal;
mod report;
mod retention;
mod sandbox_watch;
mod storage;
mod store;
mod trusted_keys;
mod uninstall;
mod units;
pub mod upkeep;
mod user;

#[cfg(test)]
mod tests;

pub use error::InstallError;
pub use sandbox_watch::watch_sandbox;
pub use storage::{NETWORK_VARIABLES, installed_variables};

/// The options of `etcdr agent install`.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The URL of the repository.
    pub repository: String,
    /// The name under which the cluster is backed up.
    pub cluster: ClusterName,
    /// The file with the storage backend's credentials, which is copied.
    pub credentials: Option<PathBuf>,
    /// The CA certificate of the storage backend, which is copied.
    pub store_cacert: Option<PathBuf>,
    /// The recipients, or files that contain them.
    pub recipients: Vec<String>,
    /// The key that signs the backups, which is copied, or `None` for unsigned backups.
    pub signing_key: Option<PathBuf>,
    /// The public keys to trust, which are copied, or `None` to keep the installed ones.
    pub public_key: Option<PathBuf>,
    /// The URL of a dead man's switch.
    pub heartbeat_url: Option<String>,
    /// `true` to leave the host files out of the backups.
    pub omits_host_files: bool,
    /// `true` to prune a local repository on this host.
    pub prunes: bool,
    /// The static pod manifests directory.
    pub manifests: PathBuf,
    /// The unit that runs etcd, or `None` to detect it.
    pub unit: Option<String>,
    /// The connection settings that override the detected ones.
    pub etcd: EtcdAccess,
    /// `true` to make the changes, and `false` to only check and describe them.
    pub is_confirmed: bool,
    /// `true` to replace what differs. An empty or default option then keeps its installed value.
    pub is_update: bool,
    /// `true` to make an update without `signing_key` turn signing off.
    pub is_unsigned: bool,
    /// `true` to back up a restored cluster under the name of an ancestor that is still running.
    pub takes_over: bool,
    /// The sandbox, or `None` for the installed one. A new agent gets the strict one.
    pub sandbox: Option<Sandbox>,
    /// The [`NETWORK_VARIABLES`] of this process, which the services get too.
    pub variables: BTreeMap<String, String>,
}

impl Request {
    /// Returns the given file of public keys, or the one beside the signing key.
    fn public_key_file(&self) -> Option<PathBuf> {
        let beside = self.signing_key.as_ref().map(|key| key.with_file_name("signing.pub"));
        self.public_key.clone().or(beside)
    }
}

/// The confinement of an agent that needs private files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sandbox {
    /// The agent sees only the files that it needs.
    Strict,
    /// The agent can read every file.
    Weak,
}

/// The settings with which the agent connects to etcd. All paths are absolute.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EtcdAccess {
    /// The client URL of this host's member.
    pub endpoint: Option<String>,
    /// etcd's CA certificate.
    pub cacert: Option<PathBuf>,
    /// The client certificate and its key.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The name of an etcd user, and the file with its password.
    pub login: Option<(String, PathBuf)>,
}

/// The manifests and the notices of a save.
pub type Saved = (Vec<Manifest>, Vec<Notice>);

/// The calls to the installed agent. An error is a message.
pub trait Agent {
    /// Saves a snapshot.
    fn save(&self) -> LocalBoxFuture<'_, Result<Saved, String>>;
    /// Returns the agent's status.
    fn status(&self) -> LocalBoxFuture<'_, Result<StatusReport, String>>;
}

/// The environment of an installation.
pub struct Context<'a> {
    /// The name of this host.
    pub host_name: String,
    /// `true` if this process runs as root.
    pub is_root: bool,
    /// `true` to treat this host as one without systemd.
    pub ignores_systemd: bool,
    /// `true` if the environment has storage credentials, which the agent would not inherit.
    pub has_credential_variables: bool,
    /// Random bits for the IDs of a new repository and of test objects.
    pub random: u128,
    /// The source of the current time.
    pub clock: Arc<Clock>,
    /// The agent at the default address.
    pub agent: &'a dyn Agent,
    /// The callback that receives progress events and notices.
    pub on_event: &'a (dyn Fn(Event<'_>) + Sync),
}

/// Checks that the agent would work on this host, and installs it if the request is confirmed.
///
/// # Errors
/// Fails before the first change if a check fails, or if a setting differs outside an update. Fails
/// later if the agent does not start or save. An update is then reverted, and an installation
/// continues with the same request.
pub async fn run(request: &Request, context: &Context<'_>) -> Result<InstallReport, Error> {
    upkeep::check_absent()?;
    let host = &Box::pin(probe::read_host(request, context)).await?;
    let text = configuration::agent_configuration(request, host)?;
    let config = configuration::parse(&text)?;
    let saved = host.read_host_files(&config);
    let views =
        access::Views::read(&config, &saved, &host.storage_files, host.program.path.as_ref());
    let planned = files::plan_files(request, host, &text, &views)?;
    let changes = changes::Changes::find(&planned, request.is_update)?;
    let settings = &configuration::settings_for_checks(&text, request, host)?;
    store::report_file_notes(settings, request.public_key_file().as_deref(), context);
    let uid = directory::check(&host.location, context).await?;
    let has_repository = Box::pin(store::check(settings, context, host)).await?;
    if has_repository && !request.takes_over {
        Box::pin(store::check_ancestor_ended(settings, context, host)).await?;
    }

    let mut report = report::describe_plan(request, context, host, &config, &views, has_repository);
    report.files = changes.paths();
    removal::mention_kept_settings(CONFIG_PATH.as_ref(), context);
    if request.prunes && has_repository {
        let text = configuration::prune_configuration(&text, host.prune_config.as_deref())?;
        let mut prune = settings.clone();
        prune.config.retention = configuration::parse(&text)?.retention;
        let file = paths::PRUNE_CONFIG_PATH.as_ref();
        report.instructions = Box::pin(retention::check_first_prune(&prune, file, context)).await?;
    }
    let enables_prune = request.prunes && report.instructions.is_empty();
    report.schedule = report::describe_schedule(&config, enables_prune);
    report.instructions.extend(report::missing_files_note(request, host, &saved));
    if !request.is_confirmed {
        return Ok(report);
    }

    if changes.has(paths::HEARTBEAT_PATH.as_ref()) {
        store::test_heartbeat(settings).await?;
    }

    let owner = user::create(uid).await.map_err(error::failure)?;
    if !has_repository {
        Box::pin(store::create(settings, context, host, owner)).await?;
    }
    if let Some(current) = host.current() {
        store::keep_local_state(&current.config, settings)?;
    }
    let has_new_key = host.current().is_some() && changes.has(paths::SIGNING_KEY_PATH.as_ref());
    let installation =
        execute::Installation { request, context, host, settings, planned, changes, enables_prune };
    report.snapshot = Some(Box::pin(installation.run(owner)).await?);
    if has_new_key
        && let Err(error) = Box::pin(trusted_keys::sign_again(settings, (context.clock)())).await
    {
        (context.on_event)(Event::Info(&format!(
            "etcdr.json keeps its earlier signature: {error}"
        )));
    }
    if !request.is_update || host.current().is_none() {
        report.instructions.splice(..0, report::next_steps(request, host, &config));
    }
    Ok(report)
}

/// Lists the files that [`run`] wrote. If `is_confirmed`, stops the agent and removes them.
///
/// # Errors
/// Fails if the agent was set up in another way, or if a unit or a file cannot be removed.
pub async fn uninstall(is_confirmed: bool, context: &Context<'_>) -> Result<InstallReport, Error> {
    let result = uninstall::run(is_confirmed, context).await;
    result.map_err(|error| error::during("uninstall the agent", error))
}
