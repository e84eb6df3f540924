//! etcd as a systemd unit of its own. Any control plane runs on other hosts.

pub(super) mod control;
pub(super) mod health;
pub mod obstacles;
mod properties;
mod relocation;
pub(super) mod search;
pub(super) mod status;
pub mod units;

use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use chrono::{DateTime, Utc};
use etcdr_node::{ConnectOptions, ProcessFilter};
use etcdr_repository::HostFile;
use etcdr_schemas::address::port_of;
use etcdr_schemas::manifest::Member;
use etcdr_setup::support::wait::EventCallback;

use self::control::UnitControl;
use self::units::{Unit, serves_endpoint};
use super::SavedFiles;
use super::control::{Admission, Learner, Platform, Recovered};
use super::health::HostHealth;
use super::layout::{DATABASE, HostLayout};
use super::member::{LocalMember, connect_with_own_certificate};
use super::profile::{Phrases, Profile, Runner};
use super::readdress::first_address;
use super::relocation::{FileChanges, Move, MoveChecklist, MoveObstacle, Moved};
use super::status::{ServiceCommands, ServiceStatus};
use crate::Error;
use crate::this_host::lacks_address;

#[derive(Debug)]
struct Systemd {
    unit: Unit,
    control: UnitControl,
}

/// Returns the member of a unit. The `configured` credentials take precedence over its own.
pub(super) fn member(unit: Unit, configured: &ConnectOptions) -> LocalMember {
    let settings = &unit.settings;
    let urls = settings.client_urls();
    let client_url = urls.first().cloned().unwrap_or_default();
    let endpoint = urls.iter().find(|url| **url == configured.endpoint).unwrap_or(&client_url);

    let loopback = loopback_url(endpoint, &settings.listen_urls());
    let endpoint = loopback.as_ref().unwrap_or(endpoint);

    let connect = connect_with_own_certificate(settings, configured, endpoint);

    let mut host_files = Vec::new();
    if let Some(unit_file) = unit.definition_files.first() {
        host_files.push(unit_file.clone());
    }
    if let Some((certificate, key)) = &unit.etcdctl_certificate {
        host_files.extend([certificate.clone(), key.clone()]);
    }

    let control = UnitControl::new(unit.clone());
    let profile = Profile {
        runner: Runner { name: unit.name.clone(), unit: Some(unit.name.clone()) },
        is_configured: settings.has_peer_urls(),
        layout: HostLayout { journal_dir: control.journal_dir(), manifests_dir: None },
        process: ProcessFilter {
            program: "etcd".to_owned(),
            open_file: Some(settings.data_dir().join(DATABASE)),
            ..ProcessFilter::default()
        },
        client_urls: urls,
        client_certificate: unit.etcdctl_certificate.clone(),
        host_files,
        control_plane: None,
        tokens: None,
        copies_database: false,
        manual_commands: None,
        manual_control: None,
        phrases: Phrases {
            hold: "Stop etcd, and hold it down with a drop-in",
            release: "Remove the drop-in, and start etcd",
            control_plane: Vec::new(),
            manager: "systemd",
            caveat: None,
        },
    };

    LocalMember {
        name: settings.name().to_owned(),
        data_dir: settings.data_dir(),
        wal_dir: settings.path("wal-dir"),
        peer_urls: settings.peer_urls(),
        client_url,
        connect,
        profile,
        platform: Arc::new(Systemd { unit, control }),
    }
}

/// Returns the loopback URL of an etcd that listens on all addresses, if its `advertised` URL has
/// an address that this host lacks. TLS rules it out, because the certificate may not match.
fn loopback_url(advertised: &str, listen_urls: &[String]) -> Option<String> {
    if !lacks_address(first_address(advertised)?) {
        return None;
    }

    let port = port_of(advertised)?;
    if !listen_urls.contains(&format!("http://0.0.0.0:{port}")) {
        return None;
    }
    Some(format!("http://127.0.0.1:{port}"))
}

#[async_trait]
impl Platform for Systemd {
    fn setting(&self, name: &str) -> Option<&str> {
        self.unit.settings.get(name)
    }

    fn setting_path(&self, name: &str) -> Option<PathBuf> {
        self.unit.settings.path(name)
    }

    fn argument(&self, name: &str) -> Option<&str> {
        self.unit.settings.argument(name)
    }

    fn may_serve(&self, endpoint: &str, host_name: &str) -> bool {
        serves_endpoint(&self.unit, endpoint, host_name)
    }

    fn has_all_files(&self) -> bool {
        self.unit.files().iter().all(|path| path.exists())
    }

    fn examine_files(
        &self,
        health: &mut HostHealth,
        saved: Option<&SavedFiles>,
        _now: DateTime<Utc>,
    ) {
        health::examine_files(health, &self.unit, saved);
    }

    /// A unit that failed to start, or that a package started, leaves such a database.
    fn leaves_empty_database(&self, has_wal: bool, health: &HostHealth) -> bool {
        !has_wal
            || self.unit.definition_files.iter().any(|file| health.restorable_files.contains(file))
    }

    async fn inspect(&self) -> ServiceStatus {
        status::of_unit(&self.unit).await
    }

    async fn api_server_problems(
        &self,
        _peers: &[&Member],
        _on_event: EventCallback<'_>,
    ) -> Vec<String> {
        Vec::new()
    }

    fn commands(&self, status: Option<&ServiceStatus>, _is_held: bool) -> ServiceCommands {
        status::commands(&self.unit, status)
    }

    fn check_settings(&self, health: &HostHealth, has_peers: bool) -> Result<(), Error> {
        health::check_unit(&self.unit, health, has_peers)
    }

    async fn hold(&self, on_event: EventCallback<'_>) -> Result<String, Error> {
        self.control.stop(on_event).await?;
        Ok(format!("Stopped {}, and held it down", self.unit.name))
    }

    fn is_held(&self) -> bool {
        self.control.is_held()
    }

    fn is_api_server_held(&self) -> bool {
        false
    }

    async fn hold_for_files(&self, saved: &[&HostFile]) -> Result<(), Error> {
        self.control.prepare_for_settings(saved).await
    }

    fn is_held_for_files(&self, restored_settings: bool) -> bool {
        restored_settings
    }

    async fn reload(&self, _paths: &[PathBuf]) -> Result<(), Error> {
        self.control.reload().await
    }

    async fn release(&self) -> Result<(), Error> {
        self.control.end_hold().await
    }

    async fn prepare_directories(&self) -> Result<(), Error> {
        self.control.prepare_directories().await
    }

    async fn start_restored(&self) -> Result<(), Error> {
        self.control.start(None).await
    }

    async fn join(&self, cluster: &dyn Admission) -> Result<(), Error> {
        cluster.add_and_promote(self).await
    }

    async fn keep_running(&self) -> Result<(), Error> {
        self.control.keep_running().await
    }

    async fn is_running(&self) -> bool {
        self.control.is_running().await
    }

    fn not_ready_error(&self, reason: String) -> Error {
        self.control.failure(format!("etcd did not become ready: {reason}"))
    }

    async fn confirm(&self, _recovered: &Recovered<'_>) -> Result<Vec<String>, Error> {
        self.control.remove_join_settings().await?;
        Ok(Vec::new())
    }

    fn plan_move(&self, planned: &Move<'_>) -> Result<FileChanges, MoveObstacle> {
        relocation::plan_move(&self.unit, planned)
    }

    async fn check_issuer(
        &self,
        planned: &Move<'_>,
        changes: &FileChanges,
    ) -> Result<(), MoveObstacle> {
        Err(relocation::missing_issuer(planned, changes))
    }

    async fn issue_certificates(
        &self,
        planned: &Move<'_>,
        changes: &FileChanges,
    ) -> Result<Vec<HostFile>, Error> {
        Err(relocation::missing_issuer(planned, changes).into())
    }

    async fn announce_move(&self, moved: &Moved<'_>) -> MoveChecklist {
        let (old, new) = moved.change;
        let task = format!(
            "Replace {old} with {new} in DNS and in the endpoints of etcd's clients, such as the \
             --etcd-servers of each kube-apiserver"
        );
        MoveChecklist { redirections: vec![task], ..MoveChecklist::default() }
    }
}

#[async_trait]
impl Learner for Systemd {
    async fn start_joining(&self, initial_cluster: &str) -> Result<(), Error> {
        let config_path = self.control.join_file("json");
        let command = self.unit.settings.join_command(initial_cluster, &config_path);
        self.control.start(Some(&command)).await
    }
}
