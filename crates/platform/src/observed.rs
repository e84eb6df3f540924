//! A member that is known from its process: in a container, behind any unit, or under another
//! program. The operator stops and starts it, and a recovery does the work in between.
//!
//! `agent install` observes the process and records it. The record stands in for the process while
//! etcd is down, and on a machine that replaces the host.

mod cgroup;
mod compose;
pub(super) mod definition;
mod engine;
mod executable;
pub mod observation;
pub mod record;
mod starter;
mod status;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use chrono::{DateTime, Utc};
use etcdr_node::{ConnectOptions, ProcessFilter};
use etcdr_repository::HostFile;
use etcdr_restore_engine::durable::create_dirs;
use etcdr_schemas::address::port_of;
use etcdr_schemas::manifest::Member;
use etcdr_setup::support::wait::EventCallback;

pub use self::executable::find_copyable_etcd;
use self::record::{RECORD_PATH, Record, Starter};
use super::SavedFiles;
use super::control::{Admission, Learner, Platform, Recovered};
use super::health::HostHealth;
use super::layout::{DATABASE, HostLayout, host_file_error};
use super::member::{LocalMember, connect_with_own_certificate};
use super::profile::{Phrases, Profile, Runner};
use super::relocation::{FileChanges, Move, MoveChecklist, MoveObstacle, Moved};
use super::status::{ServiceCommands, ServiceStatus};
use crate::Error;
use crate::process_settings::ProcessSettings;
use crate::program::run_program;

const JOURNAL_DIR: &str = "/var/lib/etcdr-recovery/member";

#[derive(Debug)]
struct Observed {
    record: Record,
    settings: ProcessSettings,
}

/// Returns the member of a record. The `configured` credentials take precedence over its own.
pub fn member(record: Record, configured: &ConnectOptions) -> LocalMember {
    let settings = record.etcd_settings();
    let endpoint = record.client_urls.first().cloned().unwrap_or_default();
    let advertised = settings.urls("advertise-client-urls", "").into_iter().next();
    let mut host_files = record.files.clone();
    host_files.push(RECORD_PATH.into());

    let profile = Profile {
        runner: Runner { name: record.starter.to_string(), unit: None },
        is_configured: true,
        layout: HostLayout { journal_dir: JOURNAL_DIR.into(), manifests_dir: None },
        process: ProcessFilter {
            program: "etcd".to_owned(),
            open_file: Some(settings.data_dir().join(DATABASE)),
            ..ProcessFilter::default()
        },
        client_urls: record.client_urls.clone(),
        client_certificate: None,
        host_files,
        control_plane: None,
        tokens: None,
        copies_database: false,
        manual_commands: None,
        manual_control: Some(status::control_of(&record.starter)),
        phrases: Phrases {
            hold: "Check that you have stopped etcd",
            release: "Print the command that starts etcd",
            control_plane: Vec::new(),
            manager: "its container or unit",
            caveat: None,
        },
    };

    LocalMember {
        name: settings.name().to_owned(),
        data_dir: settings.data_dir(),
        wal_dir: settings.path("wal-dir"),
        peer_urls: settings.peer_urls(),
        connect: connect_with_own_certificate(&settings, configured, &endpoint),
        client_url: advertised.unwrap_or(endpoint),
        profile,
        platform: Arc::new(Observed { record, settings }),
    }
}

impl Observed {
    fn failure(&self, reason: impl Into<String>) -> Error {
        let show_log = status::control_of(&self.record.starter).show_log;
        let starter = self.record.starter.to_string();
        Error::ManualStepNeeded { starter, reason: reason.into(), show_log }
    }

    fn cannot_move(&self, planned: &Move<'_>) -> MoveObstacle {
        MoveObstacle::new(
            format!("etcdr does not edit the settings of {}", self.record.starter),
            format!(
                "Give this machine the address {}, or follow \
                 docs/how-to/restore-a-cluster.md with new settings.",
                planned.from
            ),
        )
    }

    async fn give_to_owner(&self, flags: &str, path: &Path) -> Result<(), Error> {
        let arguments = [flags, "--", &self.record.owner, &path.to_string_lossy()];
        run_program("chown", &arguments).await.map_err(|reason| self.failure(reason))?;
        Ok(())
    }
}

#[async_trait]
impl Platform for Observed {
    fn setting(&self, name: &str) -> Option<&str> {
        self.settings.get(name)
    }

    fn setting_path(&self, name: &str) -> Option<PathBuf> {
        self.settings.path(name)
    }

    fn argument(&self, _name: &str) -> Option<&str> {
        None
    }

    fn may_serve(&self, endpoint: &str, _host_name: &str) -> bool {
        self.record.client_urls.iter().any(|url| port_of(url) == port_of(endpoint))
    }

    fn has_all_files(&self) -> bool {
        self.record.files.iter().all(|path| path.exists())
    }

    fn examine_files(
        &self,
        health: &mut HostHealth,
        _saved: Option<&SavedFiles>,
        _now: DateTime<Utc>,
    ) {
        health.needs_restorable_files = health
            .restorable_files
            .iter()
            .any(|path| self.record.files.contains(path) || path == RECORD_PATH);
        // etcd's CA is not part of its data, so a new one does not prevent a restore.
        health.mismatched_ca_files.clear();
    }

    fn leaves_empty_database(&self, has_wal: bool, _health: &HostHealth) -> bool {
        !has_wal
    }

    async fn inspect(&self) -> ServiceStatus {
        status::read_status(&self.record).await
    }

    async fn api_server_problems(
        &self,
        _peers: &[&Member],
        _on_event: EventCallback<'_>,
    ) -> Vec<String> {
        Vec::new()
    }

    fn commands(&self, status: Option<&ServiceStatus>, _is_held: bool) -> ServiceCommands {
        let control = status::control_of(&self.record.starter);
        ServiceCommands {
            start: match &self.record.starter {
                Starter::Unit(name) => super::systemd::status::start_command(name, status),
                Starter::Container(_) | Starter::Unknown => control.start,
            },
            show_log: control.show_log,
            data_dir_setting: "etcd's data-dir setting",
            settings_files: self.record.files.clone(),
            ..ServiceCommands::default()
        }
    }

    fn check_settings(&self, health: &HostHealth, _has_peers: bool) -> Result<(), Error> {
        let Some(reason) = super::systemd::health::find_unusable_setting(&self.settings, health)
        else {
            return Ok(());
        };
        let unit = self.record.starter.to_string();
        Err(Error::UnitNotReady { unit, reason })
    }

    async fn hold(&self, _on_event: EventCallback<'_>) -> Result<String, Error> {
        if self.is_running().await {
            return Err(self.failure("it must be stopped first"));
        }
        Ok(format!("Checked that {} is stopped", self.record.starter))
    }

    fn is_held(&self) -> bool {
        false
    }

    fn is_api_server_held(&self) -> bool {
        false
    }

    async fn hold_for_files(&self, _saved: &[&HostFile]) -> Result<(), Error> {
        Ok(())
    }

    fn is_held_for_files(&self, _restored_settings: bool) -> bool {
        false
    }

    async fn reload(&self, _paths: &[PathBuf]) -> Result<(), Error> {
        if matches!(self.record.starter, Starter::Unit(_)) {
            let reloaded = run_program("systemctl", &["daemon-reload"]).await;
            reloaded.map_err(|reason| self.failure(reason))?;
        }
        Ok(())
    }

    async fn release(&self) -> Result<(), Error> {
        self.keep_running().await
    }

    /// A volume may have other contents, so only etcd's own directories change their owner.
    async fn prepare_directories(&self) -> Result<(), Error> {
        let data_dir = self.settings.data_dir();
        let wal_dir = self.settings.path("wal-dir");
        create_private_directory(&data_dir)?;
        if let Some(wal_dir) = &wal_dir {
            create_private_directory(wal_dir)?;
        }

        self.give_to_owner("-c", &data_dir).await?;
        let member_dir = data_dir.join("member");
        if member_dir.exists() {
            self.give_to_owner("-hR", &member_dir).await?;
        }
        if let Some(wal_dir) = &wal_dir
            && wal_dir.exists()
        {
            self.give_to_owner("-hR", wal_dir).await?;
        }
        Ok(())
    }

    async fn start_restored(&self) -> Result<(), Error> {
        self.keep_running().await
    }

    async fn join(&self, cluster: &dyn Admission) -> Result<(), Error> {
        cluster.add_and_promote(self).await
    }

    async fn keep_running(&self) -> Result<(), Error> {
        if self.is_running().await { Ok(()) } else { Err(self.failure("etcd is not running")) }
    }

    async fn is_running(&self) -> bool {
        self.inspect().await.is_active
    }

    fn not_ready_error(&self, reason: String) -> Error {
        self.failure(format!("etcd did not become ready: {reason}"))
    }

    async fn confirm(&self, _recovered: &Recovered<'_>) -> Result<Vec<String>, Error> {
        Ok(Vec::new())
    }

    fn plan_move(&self, planned: &Move<'_>) -> Result<FileChanges, MoveObstacle> {
        if planned.from == planned.to || self.record.is_portable() {
            return Ok(FileChanges::default());
        }
        Err(self.cannot_move(planned))
    }

    async fn check_issuer(
        &self,
        planned: &Move<'_>,
        _changes: &FileChanges,
    ) -> Result<(), MoveObstacle> {
        Err(self.cannot_move(planned))
    }

    async fn issue_certificates(
        &self,
        planned: &Move<'_>,
        _changes: &FileChanges,
    ) -> Result<Vec<HostFile>, Error> {
        Err(self.cannot_move(planned).into())
    }

    async fn announce_move(&self, _moved: &Moved<'_>) -> MoveChecklist {
        MoveChecklist::default()
    }
}

#[async_trait]
impl Learner for Observed {
    /// The operator has started etcd, on a WAL that has the learner's IDs.
    async fn start_joining(&self, _initial_cluster: &str) -> Result<(), Error> {
        self.keep_running().await
    }
}

/// Creates a directory that only its owner can enter, below parents that anyone can.
fn create_private_directory(directory: &Path) -> Result<(), Error> {
    let parent = directory.parent().unwrap_or(directory);
    create_dirs(parent, 0o755).map_err(host_file_error(directory))?;
    create_dirs(directory, 0o700).map_err(host_file_error(directory))?;
    Ok(())
}
