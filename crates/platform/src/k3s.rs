//! A server of k3s, whose process contains etcd and the control plane. RKE2 is built on k3s and
//! has the same files, but a recovery only prints its steps there.

mod first_start;
mod health;
mod installation;
mod relocation;
mod search;
mod server;
mod settings;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use chrono::{DateTime, Utc};
use etcdr_node::{Client, ConnectOptions, ProcessFilter};
use etcdr_repository::HostFile;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::scan::Rows;
use etcdr_schemas::manifest::Member;
use etcdr_setup::support::wait::{EventCallback, POD_START_STOP_TIMEOUT, PollTimer};

use self::server::{NAME_FILE, Server};
use super::SavedFiles;
use super::control::{Admission, Platform, Recovered};
use super::health::HostHealth;
use super::layout::{DATABASE, HostLayout};
use super::member::LocalMember;
use super::profile::{ControlPlane, Phrases, Profile, Runner};
use super::readdress::replacement_command;
use super::relocation::{FileChanges, Move, MoveChecklist, MoveObstacle, Moved};
use super::saved::HostView;
use super::server_token::{BootstrapKeys, TokenStore};
use super::status::{ServiceCommands, ServiceStatus};
use super::systemd::control::{UnitControl, write_synced};
use super::systemd::status;
use super::systemd::units::{UnitFiles, UnitProblem, UnitSearch, serves_endpoint};
use crate::Error;
use crate::instructions::instruction_without_host;

const CAVEAT: &str = "Recovery on k3s is experimental: it is tested with a stand-in around a real \
    etcd. The alternative is k3s's own cluster reset, in docs/how-to/k3s.md.";
const RENEWAL_ADVICE: &str = "The data is intact. The server renews its certificates at a restart:";
const AGENT_ADVICE: &str =
    "On every agent node, discard the caches of the old cluster: systemctl restart k3s-agent";
const API_ADDRESSES_KEY: &str = "k3s/apiaddresses";
/// The time that a diagnosis waits for a server whose etcd already serves.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(20);

struct K3s {
    server: Server,
    control: UnitControl,
    tokens: TokenStore,
}

/// The settings contain secrets.
impl fmt::Debug for K3s {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.server.unit.name)
    }
}

/// Returns the member of the server in a `view` of a host.
pub(super) fn find_member(
    units: UnitSearch<'_>,
    host_name: &str,
    view: &mut HostView<'_>,
) -> Result<Option<LocalMember>, UnitProblem> {
    let server = match view {
        HostView::OnDisk => search::find_on_disk(units, host_name)?,
        HostView::Saved(files) => {
            let server = search::find_server(units, &UnitFiles::saved(host_name, files))?;
            server.filter(|server| server.has_member)
        }
        HostView::Restored { saved, staged, has_backups, .. } => {
            let server = search::find_restored(units, host_name, saved, staged)?;
            // Only backups of etcd suggest that a SQLite server is a replacement machine.
            if *has_backups { server } else { search::reject_sqlite(server)? }
        }
    };
    Ok(server.map(member))
}

fn connect_options(server: &Server) -> ConnectOptions {
    let directory = server.path("tls/etcd");
    ConnectOptions {
        cacert: Some(directory.join("server-ca.crt")),
        cert: Some(directory.join("client.crt")),
        key: Some(directory.join("client.key")),
        ..ConnectOptions::new(&server.local_url)
    }
}

/// Deletes the key from which servers without an API server read the addresses of the others. A
/// reset clears that key too, and k3s rewrites it.
async fn delete_api_addresses(server: &Server) -> Result<(), etcdr_node::Error> {
    let client = Client::connect(&connect_options(server)).await?;
    client.writer().delete_range(API_ADDRESSES_KEY, "").await?;
    Ok(())
}

fn member(server: Server) -> LocalMember {
    let Server { unit, settings, commands, .. } = &server;
    let etcd = &unit.settings;
    let name = commands.distribution;
    let connect = connect_options(&server);

    let control = UnitControl::new(unit.clone());
    let tokens = TokenStore {
        file: server.path("token"),
        configured: server.token.clone().map(|token| (token, unit.definition_files.clone())),
        kept_dir: control.journal_dir().join("tokens"),
    };

    let kubeconfig = format!("/etc/rancher/{name}/{name}.yaml").into();
    let profile = Profile {
        runner: Runner { name: unit.name.clone(), unit: Some(unit.name.clone()) },
        is_configured: server.has_member,
        layout: HostLayout { journal_dir: control.journal_dir(), manifests_dir: None },
        process: ProcessFilter {
            program: if server.is_automated() { "k3s" } else { "etcd" }.to_owned(),
            open_file: Some(etcd.data_dir().join(DATABASE)),
            ..ProcessFilter::default()
        },
        client_urls: vec![server.local_url.clone()],
        client_certificate: connect.cert.clone().zip(connect.key.clone()),
        host_files: server.host_files(),
        control_plane: Some(ControlPlane {
            has_api_server: !settings.is_enabled("disable-apiserver"),
            member_label: Some("node-role.kubernetes.io/etcd"),
            encryption_config: Some(server.path("cred/encryption-config.json")),
            kubeconfig: settings.path("write-kubeconfig").unwrap_or(kubeconfig),
        }),
        tokens: Some(tokens.clone()),
        copies_database: true,
        manual_commands: if server.is_automated() { None } else { Some(commands.clone()) },
        manual_control: None,
        phrases: Phrases {
            hold: "Stop k3s, and hold it down with a drop-in. Its pods keep running",
            release: "Remove the drop-in, and start k3s",
            control_plane: vec![
                "Wait until k3s is ready, with the token, CAs and keys of that data",
            ],
            manager: "k3s",
            caveat: Some(CAVEAT),
        },
    };

    LocalMember {
        name: etcd.name().to_owned(),
        data_dir: etcd.data_dir(),
        wal_dir: etcd.path("wal-dir"),
        peer_urls: etcd.peer_urls(),
        client_url: etcd.client_urls().first().cloned().unwrap_or_default(),
        connect,
        profile,
        platform: Arc::new(K3s { server, control, tokens }),
    }
}

impl K3s {
    /// Waits while the unit starts, and returns its state. It is active once the API server is.
    async fn settled_state(
        &self,
        timeout: Duration,
        on_event: EventCallback<'_>,
    ) -> Result<String, Error> {
        let mut wait = PollTimer::start(on_event);
        loop {
            let state = self.control.show("ActiveState").await?;
            let waiting_for = "the server to become ready";
            if state != "activating" || !wait.sleep_before_retry(timeout, waiting_for).await {
                return Ok(state);
            }
        }
    }
}

#[async_trait]
impl Platform for K3s {
    fn setting(&self, name: &str) -> Option<&str> {
        self.server.unit.settings.get(name)
    }

    fn setting_path(&self, name: &str) -> Option<PathBuf> {
        self.server.unit.settings.path(name)
    }

    fn argument(&self, name: &str) -> Option<&str> {
        self.server.settings.argument(name)
    }

    fn may_serve(&self, endpoint: &str, host_name: &str) -> bool {
        serves_endpoint(&self.server.unit, endpoint, host_name)
    }

    fn has_all_files(&self) -> bool {
        self.tokens.file.exists() && self.server.unit.files().iter().all(|path| path.exists())
    }

    fn examine_files(
        &self,
        health: &mut HostHealth,
        saved: Option<&SavedFiles>,
        now: DateTime<Utc>,
    ) {
        health::examine_files(health, &self.server, saved, now);
    }

    fn leaves_empty_database(&self, has_wal: bool, _health: &HostHealth) -> bool {
        !has_wal
    }

    async fn inspect(&self) -> ServiceStatus {
        let mut status = status::of_unit(&self.server.unit).await;
        health::explain(&mut status, &self.server, &self.tokens);
        // RKE2 runs etcd as a static pod, so the unit's process does not lock the database.
        if !self.server.is_automated() {
            status.pid = ProcessFilter::in_host_network("etcd").youngest().map(|(pid, _)| pid);
        }
        status
    }

    async fn api_server_problems(
        &self,
        _peers: &[&Member],
        on_event: EventCallback<'_>,
    ) -> Vec<String> {
        match self.settled_state(DIAGNOSIS_TIMEOUT, on_event).await {
            Ok(state) if state != "active" => {
                vec![format!("{} is not ready: it is {state}", self.server.unit.name)]
            }
            _ => Vec::new(),
        }
    }

    fn commands(&self, status: Option<&ServiceStatus>, _is_held: bool) -> ServiceCommands {
        let mut commands = status::commands(&self.server.unit, status);
        commands.renew_certificates = Some((RENEWAL_ADVICE, commands.start.clone()));
        commands.data_dir_setting = "the server's data-dir setting";
        commands.settings_files.push(self.server.path(NAME_FILE));
        commands
    }

    fn check_settings(&self, health: &HostHealth, _has_peers: bool) -> Result<(), Error> {
        let Some(reason) = health::find_problem(&self.server, health) else { return Ok(()) };
        Err(Error::UnitNotReady { unit: self.server.unit.name.clone(), reason })
    }

    async fn hold(&self, on_event: EventCallback<'_>) -> Result<String, Error> {
        self.control.stop(on_event).await?;
        Ok(format!("Stopped {}, and held it down", self.server.unit.name))
    }

    fn is_held(&self) -> bool {
        self.control.is_held()
    }

    fn is_api_server_held(&self) -> bool {
        false
    }

    async fn hold_for_files(&self, saved: &[&HostFile]) -> Result<(), Error> {
        if self.server.is_automated() {
            self.control.prepare_for_settings(saved).await?;
        }
        Ok(())
    }

    fn is_held_for_files(&self, restored_settings: bool) -> bool {
        restored_settings && self.server.is_automated()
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
        let server = &self.server;
        if self.is_held() {
            let database = LocalFile::open(&server.unit.settings.data_dir().join(DATABASE))?;
            let keys = BootstrapKeys::of_database(move || Rows::open(database, None, 1)).await?;
            if let Some(token) = self.tokens.find(&keys)? {
                self.tokens.install(&token)?;
            }
            first_start::prepare_files(server, &self.control.journal_dir())?;

            // The flag makes the server replace the Secret with its Node's password.
            write_synced(&server.path("db/reset-flag"), "", 0o600)?;
        }

        // A configured server would supply its own CAs and keys.
        if server.settings.get("server").is_some() {
            return self.control.start(Some(&first_start::command(server, ""))).await;
        }
        self.control.start(None).await
    }

    async fn join(&self, cluster: &dyn Admission) -> Result<(), Error> {
        if self.is_held() {
            first_start::prepare_files(&self.server, &self.control.journal_dir())?;
        }
        let url = self.server.commands.join_url(cluster.url());
        self.control.start(Some(&first_start::command(&self.server, &url))).await?;
        cluster.wait_for_voter().await
    }

    async fn keep_running(&self) -> Result<(), Error> {
        self.control.keep_running().await
    }

    async fn is_running(&self) -> bool {
        self.control.is_running().await
    }

    fn not_ready_error(&self, reason: String) -> Error {
        self.control.failure(format!("k3s did not become ready: {reason}"))
    }

    async fn confirm(&self, recovered: &Recovered<'_>) -> Result<Vec<String>, Error> {
        let state = self.settled_state(POD_START_STOP_TIMEOUT, recovered.on_event).await?;
        if state != "active" {
            return Err(self.not_ready_error(format!("its unit is {state}")));
        }

        self.control.remove_join_settings().await?;
        recovered.steps.record("k3s is ready");

        let mut tasks = Vec::new();
        if recovered.is_kubernetes_restore {
            tasks.push(AGENT_ADVICE.to_owned());
        }
        Ok(tasks)
    }

    fn plan_move(&self, planned: &Move<'_>) -> Result<FileChanges, MoveObstacle> {
        relocation::plan_move(&self.server, planned)
    }

    async fn check_issuer(&self, _: &Move<'_>, _: &FileChanges) -> Result<(), MoveObstacle> {
        Ok(())
    }

    async fn issue_certificates(
        &self,
        _planned: &Move<'_>,
        _changes: &FileChanges,
    ) -> Result<Vec<HostFile>, Error> {
        Ok(Vec::new())
    }

    async fn announce_move(&self, moved: &Moved<'_>) -> MoveChecklist {
        let (old, new) = moved.change;
        let task = format!(
            "Replace {old} with {new} in DNS, load balancers, kubeconfigs, and the `server` \
             setting of every other node"
        );
        let why = "On each agent node that was installed with K3S_URL, within five minutes:";
        let edit = replacement_command(moved.change, "/etc/systemd/system/k3s-agent.service.env");
        let step = instruction_without_host(why, [edit, "systemctl restart k3s-agent".to_owned()]);

        let mut tasks = Vec::new();
        if let Err(error) = delete_api_addresses(&self.server).await {
            tasks.push(format!("Delete the key {API_ADDRESSES_KEY}: {error}"));
        }

        MoveChecklist {
            redirections: vec![task],
            instructions: vec![step],
            tasks,
            done: Vec::new(),
        }
    }
}
