//! etcd and the API server as kubeadm's static pods.

mod announcement;
pub(crate) mod api_server;
mod certificates;
pub(crate) mod checklist;
mod components;
pub(crate) mod control_plane;
pub(crate) mod health;
pub mod host;
mod issuer;
pub(super) mod kubelet;
pub(super) mod named_files;
mod node_role;
pub mod obstacles;
pub mod pods;
mod relocation;
mod status;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use chrono::{DateTime, Utc};
use etcdr_repository::HostFile;
use etcdr_schemas::manifest::Member;
use etcdr_setup::support::wait::EventCallback;

use self::host::{Host, StaticPod};
use self::pods::{StaticPods, pod_for_existing_cluster};
use self::status::POD_LOGS_DIR;
use super::SavedFiles;
use super::control::{Admission, Learner, Platform, Recovered};
use super::health::HostHealth;
use super::layout::{API_SERVER, ETCD};
use super::member::LocalMember;
use super::profile::{ControlPlane, Phrases, Profile, Runner};
use super::relocation::{FileChanges, Move, MoveChecklist, MoveObstacle, Moved};
use super::status::{ServiceCommands, ServiceStatus};
use crate::Error;

const KUBEADM_FILES: [&str; 6] = [
    "pki",
    "admin.conf",
    "super-admin.conf",
    "controller-manager.conf",
    "scheduler.conf",
    "kubelet.conf",
];
const KUBELET_FILES: [&str; 4] =
    ["config.yaml", "instance-config.yaml", "kubeadm-flags.env", "pki"];

const RENEWAL_ADVICE: &str = "Expired certificates stop the cluster, but do not affect its data. \
    Renew the certificates, then restart the static pods by moving their manifests out of the \
    manifests directory for 20 seconds:";
const CREATION_ADVICE: &str = "Certificates are missing, but their CAs are present. Regenerate the \
    certificates. Add --config if this cluster has a kubeadm configuration file:";
const CONTROL_PLANE_STEPS: [&str; 2] = [
    "Start the API server, check /readyz, and confirm that the API server can list Secrets",
    "Restart the controller manager, the scheduler and the kubelet",
];

#[derive(Debug)]
struct Kubeadm {
    host: Host,
    pods: StaticPods,
}

/// Returns the host whose manifests are among `files`.
pub(super) fn saved_host(files: &[HostFile]) -> Option<Host> {
    Host::new(find_pod(files, ETCD)?, find_pod(files, API_SERVER)).ok()
}

/// Returns `host` as it will be once the `staged` files are in place.
pub(super) fn with_staged_files(host: Host, staged: &[HostFile]) -> Host {
    let etcd = find_pod(staged, ETCD).unwrap_or_else(|| host.etcd.clone());
    let api_server = find_pod(staged, API_SERVER).or_else(|| host.api_server.clone());
    Host::new(etcd, api_server).unwrap_or(host)
}

pub(super) fn find_pod(files: &[HostFile], name: &str) -> Option<StaticPod> {
    for file in files.iter().filter(|file| file.path.ends_with(name)) {
        let Some(pod) = StaticPod::from_host_file(file) else { continue };
        // etcd's configuration file may have the name of its manifest.
        if pod.is_pod() {
            return Some(pod);
        }
    }
    None
}

/// Returns the files and directories that a replacement of a control-plane host needs.
pub(super) fn control_plane_files(pods: &StaticPods) -> Vec<PathBuf> {
    let mut files = vec![pods.manifests_dir.clone()];
    files.extend(KUBEADM_FILES.map(|name| pods.kubernetes_dir().join(name)));
    files.extend(KUBELET_FILES.map(|name| Path::new("/var/lib/kubelet").join(name)));
    files
}

/// Returns the member that `host` describes, and that `pods` controls.
pub fn member(host: &Host, pods: &StaticPods) -> LocalMember {
    let connect = host.connect_options();
    let has_api_server = host.api_server.is_some();

    let profile = Profile {
        runner: Runner { name: "static pod".to_owned(), unit: None },
        is_configured: true,
        layout: pods.layout(),
        process: host.etcd_process_filter(),
        client_urls: vec![connect.endpoint.clone()],
        client_certificate: connect.cert.clone().zip(connect.key.clone()),
        host_files: control_plane_files(pods),
        control_plane: Some(ControlPlane {
            has_api_server,
            member_label: None,
            encryption_config: host.encryption_config_on_host(),
            kubeconfig: pods.kubernetes_dir().join("admin.conf"),
        }),
        tokens: None,
        copies_database: false,
        manual_commands: None,
        manual_control: None,
        phrases: Phrases {
            hold: if has_api_server {
                "Move the manifests away, restart the kubelet, and stop etcd and the API server"
            } else {
                "Move the manifest away, restart the kubelet, and stop etcd"
            },
            release: "Move the manifests back unchanged",
            control_plane: if has_api_server { CONTROL_PLANE_STEPS.to_vec() } else { Vec::new() },
            manager: "the kubelet",
            caveat: None,
        },
    };

    LocalMember {
        name: host.name.clone(),
        data_dir: host.data_dir.clone(),
        wal_dir: host.wal_dir.clone(),
        peer_urls: host.peer_urls.clone(),
        client_url: host.client_url(),
        connect,
        profile,
        platform: Arc::new(Kubeadm { host: host.clone(), pods: pods.clone() }),
    }
}

#[async_trait]
impl Platform for Kubeadm {
    fn setting(&self, name: &str) -> Option<&str> {
        self.host.etcd.flag(name)
    }

    fn setting_path(&self, name: &str) -> Option<PathBuf> {
        self.host.etcd.host_path_from_flag(name)
    }

    fn argument(&self, name: &str) -> Option<&str> {
        self.host.etcd.flag(&name.replace('_', "-"))
    }

    fn may_serve(&self, _endpoint: &str, _host_name: &str) -> bool {
        true
    }

    fn has_all_files(&self) -> bool {
        self.host.missing_files().is_empty()
    }

    fn examine_files(
        &self,
        health: &mut HostHealth,
        saved: Option<&SavedFiles>,
        now: DateTime<Utc>,
    ) {
        health::examine_files(health, &self.host, &self.pods.manifests_dir, saved, now);
    }

    fn leaves_empty_database(&self, _has_wal: bool, _health: &HostHealth) -> bool {
        false
    }

    async fn inspect(&self) -> ServiceStatus {
        status::of_pod(&self.host, &self.pods.manifests_dir).await
    }

    async fn api_server_problems(
        &self,
        peers: &[&Member],
        on_event: EventCallback<'_>,
    ) -> Vec<String> {
        let directory = self.pods.kubernetes_dir();
        control_plane::api_server_problems(&self.host, directory, peers, on_event).await
    }

    fn commands(&self, _status: Option<&ServiceStatus>, is_held: bool) -> ServiceCommands {
        commands(if is_held { &self.pods.recovery_dir } else { &self.pods.manifests_dir })
    }

    fn check_settings(&self, _health: &HostHealth, _has_peers: bool) -> Result<(), Error> {
        pod_for_existing_cluster(&self.host.etcd, &self.host.single_member_initial_cluster())?;
        Ok(())
    }

    async fn hold(&self, on_event: EventCallback<'_>) -> Result<String, Error> {
        let has_never_run = self.is_held_for_files(false) && !self.is_running().await;
        let stopped = self.pods.stop_pods(&self.host, on_event).await?;
        if has_never_run {
            return Ok("Checked that etcd is stopped".to_owned());
        }
        Ok(format!("Stopped {}", stopped.join(" and ")))
    }

    fn is_held(&self) -> bool {
        self.pods.is_parked(ETCD)
    }

    fn is_api_server_held(&self) -> bool {
        self.pods.is_parked(API_SERVER)
    }

    /// The manifests are restored as parked manifests.
    async fn hold_for_files(&self, _saved: &[&HostFile]) -> Result<(), Error> {
        Ok(())
    }

    fn is_held_for_files(&self, _restored_settings: bool) -> bool {
        self.is_held() && self.pods.layout().restored_manifests_marker().exists()
    }

    async fn reload(&self, paths: &[PathBuf]) -> Result<(), Error> {
        if paths.iter().any(|path| kubelet::is_drop_in(path)) {
            kubelet::restart_with_new_definition().await?;
        } else if paths.iter().any(|path| path.ends_with("kubelet.conf")) {
            self.pods.restart_kubelet().await;
        }
        Ok(())
    }

    async fn release(&self) -> Result<(), Error> {
        self.pods.unpark_manifests()
    }

    async fn prepare_directories(&self) -> Result<(), Error> {
        Ok(())
    }

    async fn start_restored(&self) -> Result<(), Error> {
        self.pods.install_etcd_manifest(&self.host.single_member_initial_cluster())
    }

    async fn join(&self, cluster: &dyn Admission) -> Result<(), Error> {
        cluster.add_and_promote(self).await
    }

    /// The kubelet restarts etcd on its own.
    async fn keep_running(&self) -> Result<(), Error> {
        Ok(())
    }

    async fn is_running(&self) -> bool {
        let process = self.host.etcd_process_filter();
        tokio::task::spawn_blocking(move || process.is_running()).await.unwrap_or(false)
    }

    fn not_ready_error(&self, reason: String) -> Error {
        Error::PodSilent { program: "etcd", reason }
    }

    async fn confirm(&self, recovered: &Recovered<'_>) -> Result<Vec<String>, Error> {
        control_plane::start(&self.host, &self.pods, recovered).await
    }

    fn plan_move(&self, planned: &Move<'_>) -> Result<FileChanges, MoveObstacle> {
        relocation::plan_move(&self.host, &self.pods, planned)
    }

    async fn check_issuer(
        &self,
        planned: &Move<'_>,
        _changes: &FileChanges,
    ) -> Result<(), MoveObstacle> {
        issuer::Issuer::prepare(&self.host, &self.pods, planned).await.map(drop)
    }

    async fn issue_certificates(
        &self,
        planned: &Move<'_>,
        _changes: &FileChanges,
    ) -> Result<Vec<HostFile>, Error> {
        let issuer = issuer::Issuer::prepare(&self.host, &self.pods, planned).await?;
        issuer.issue(&self.pods.recovery_dir.join("kubeadm")).await
    }

    async fn announce_move(&self, moved: &Moved<'_>) -> MoveChecklist {
        announcement::announce(&self.host, self.pods.kubernetes_dir(), moved).await
    }
}

#[async_trait]
impl Learner for Kubeadm {
    async fn start_joining(&self, initial_cluster: &str) -> Result<(), Error> {
        self.pods.install_etcd_manifest(initial_cluster)
    }
}

/// Returns the commands for an etcd whose manifest is in `manifests`.
fn commands(manifests: &Path) -> ServiceCommands {
    ServiceCommands {
        // This also ends the kubelet's back-off.
        start: "systemctl restart kubelet".to_owned(),
        start_delay: ". The kubelet can take two minutes",
        show_log: format!(
            "journalctl -u kubelet -n 20 --no-pager && \
             tail -n 20 {POD_LOGS_DIR}/kube-system_etcd-*/etcd/*.log"
        ),
        show_api_server_log: Some(format!(
            "tail -n 20 {POD_LOGS_DIR}/kube-system_kube-apiserver-*/*/*.log"
        )),
        renew_certificates: Some((RENEWAL_ADVICE, "kubeadm certs renew all".to_owned())),
        create_certificates: Some((CREATION_ADVICE, "kubeadm init phase certs all")),
        data_dir_setting: "the hostPath of etcd's data volume",
        settings_files: vec![manifests.join(ETCD)],
    }
}

#[cfg(test)]
mod tests {
    use etcdr_repository::FileContent;

    use super::*;

    #[test]
    fn configuration_with_the_name_of_a_manifest_is_not_taken_for_it() {
        let texts = [
            ("/etc/etcd", "name: a"),
            ("/etc/etcd/broken", "["),
            ("/etc/kubernetes/manifests", "metadata: {name: b}"),
        ];
        let files = texts.map(|(directory, text)| {
            let (path, content) =
                (Path::new(directory).join(ETCD), FileContent::Bytes(text.into()));
            HostFile { path, mode: 0o600, uid: 0, gid: 0, content }
        });
        assert_eq!(find_pod(&files, ETCD).unwrap().name(), Some("b"));
    }
}
