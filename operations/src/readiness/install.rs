//! Installs the agent as a systemd service next to this host's etcd member.
//!
//! ```text
//! probe ─▶ plan ─▶ check ─▶ execute ─▶ confirm
//! (reads)  (pure)  (reads)
//! ```
//! [`run`] is the entry point. It needs no journal, because every step is safe to repeat.

use std::path::PathBuf;
use std::sync::Arc;

use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{InstallReport, StatusReport};
use etcdr_schemas::{ClusterName, Notice};
use futures_util::future::LocalBoxFuture;

use crate::recovery::recover::Event;
use crate::{Clock, Error};

mod access;
mod configuration;
mod confirm;
mod error;
mod execute;
mod files;
mod member;
mod probe;
mod report;
mod store;

#[cfg(test)]
mod tests;

pub use error::InstallError;

/// The options of `etcdr agent install`.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Request {
    /// The URL of the repository.
    pub repository: String,
    /// The name under which the cluster is backed up.
    pub cluster: ClusterName,
    /// The file with the storage backend's credentials, which is copied.
    pub credentials: Option<PathBuf>,
    /// The CA certificate of the storage backend, which is used in place.
    pub store_cacert: Option<PathBuf>,
    /// The recipients, or files that contain them.
    pub recipients: Vec<String>,
    /// The key that signs the backups, which is copied, or `None` for unsigned backups.
    pub signing_key: Option<PathBuf>,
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
}

/// The settings with which the agent connects to etcd. All paths are absolute.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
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
/// Fails before the first change if a check fails, or if a file differs from the one that would be
/// written. Fails later if the agent does not start or save. The same request then continues.
pub async fn run(request: &Request, context: &Context<'_>) -> Result<InstallReport, Error> {
    let host = Box::pin(probe::read_host(request, context)).await?;
    let planned = files::plan_files(request, &host)?;
    let missing = execute::select_missing_files(planned)?;
    let settings = configuration::settings_for_checks(request, &host)?;
    let has_repository = Box::pin(store::check(&settings, context, &host)).await?;

    let mut report = report::describe_plan(request, context, &host, has_repository);
    report.files = missing.iter().map(|file| file.path.display().to_string()).collect();
    if !request.is_confirmed {
        return Ok(report);
    }

    if !has_repository {
        Box::pin(store::create(&settings, context, &host)).await?;
    }
    execute::install(request, &host, &missing).await?;
    let snapshot = confirm::wait_for_backups(&settings, context, &host, missing.is_empty());
    report.snapshot = Some(Box::pin(snapshot).await?);
    report.instructions = report::next_steps(request, &host);
    Ok(report)
}
