//! Stops and starts the static pods of this host.
//!
//! A pod is stopped by *parking* its manifest, which moves the manifest to a directory next to the
//! manifests directory. Both directories are on one file system, so the move is atomic.

use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use etcdr_node::ProcessFilter;
use etcdr_restore_engine::check::data_dir::is_in_use;
use etcdr_restore_engine::{durable, outfile};
use etcdr_setup::support::wait::{EventCallback, POD_START_STOP_TIMEOUT, PollTimer};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::Error;
use crate::control::ETCD_GRACE_PERIOD;
use crate::kubeadm::host::{Host, StaticPod};
use crate::layout::{API_SERVER, ETCD};
use crate::layout::{HostLayout, host_file_error};

/// The time between SIGTERM and SIGKILL for the API server, which would otherwise wait a minute for
/// its clients.
const API_SERVER_GRACE_PERIOD: Duration = Duration::from_secs(3);
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A handle to this host's static pods.
#[derive(Debug, Clone)]
pub struct StaticPods {
    pub(super) manifests_dir: PathBuf,
    /// The directory that contains the parked manifests and the journal.
    pub(super) recovery_dir: PathBuf,
}

impl StaticPods {
    /// Controls the static pods in `manifests`. Held manifests wait in a directory next to it.
    pub fn new(manifests: &Path) -> Self {
        let recovery_dir = manifests.parent().unwrap_or(Path::new("/")).join("etcdr-recovery");
        Self { manifests_dir: manifests.to_owned(), recovery_dir }
    }

    pub(crate) fn layout(&self) -> HostLayout {
        HostLayout {
            journal_dir: self.recovery_dir.clone(),
            manifests_dir: Some(self.manifests_dir.clone()),
        }
    }

    /// Returns the directory that contains the manifests directory and the kubeconfig files.
    pub(crate) fn kubernetes_dir(&self) -> &Path {
        self.recovery_dir.parent().unwrap_or(&self.recovery_dir)
    }

    /// Reads the manifests, whether they are parked or not. Returns `None` if etcd has none.
    pub(crate) fn host(&self) -> Result<Option<Host>, Error> {
        match Host::read(&[&self.manifests_dir, &self.recovery_dir]) {
            Ok(host) => Ok(host),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                Err(Error::UnsupportedManifest(error.to_string()))
            }
            Err(error) => Err(host_file_error(&self.manifests_dir)(error)),
        }
    }

    /// Returns `true` if the manifest with this file name is parked.
    pub(crate) fn is_parked(&self, name: &str) -> bool {
        self.recovery_dir.join(name).exists() && !self.manifests_dir.join(name).exists()
    }

    /// Stops any API server and etcd, and returns the names of those that are then seen not to run.
    pub(crate) async fn stop_pods(
        &self,
        host: &Host,
        on_event: EventCallback<'_>,
    ) -> Result<Vec<&'static str>, Error> {
        // Ignore errors, because the marker usually does not exist.
        let _ = fs::remove_file(self.layout().restored_manifests_marker());
        for name in [API_SERVER, ETCD] {
            move_if_present(&self.manifests_dir.join(name), &self.recovery_dir.join(name))?;
        }

        // A kubelet that has not reached an API server since it started ignores removed manifests
        // (kubernetes/kubernetes#112814), and would restart the containers. A restarted kubelet has
        // no record of these pods, and so applies no crash back-off when they return.
        let restart = self.restart_kubelet();
        PollTimer::start(on_event).run_attempt("the kubelet to restart", restart).await;

        let mut stopped = vec!["etcd"];
        if let Some(process) = host.api_server_process_filter() {
            stop_process(&process, API_SERVER_GRACE_PERIOD, None, "kube-apiserver", on_event)
                .await?;
            stopped.push("the API server");
        }
        let etcd = host.etcd_process_filter();
        stop_process(&etcd, ETCD_GRACE_PERIOD, Some(&host.data_dir), "etcd", on_event).await?;

        // A leader keeps its caches until its lease expires, and would apply them to the restored
        // cluster as soon as any API server is back. The restart after that reports any error.
        let _ = self.restart_controllers();
        Ok(stopped)
    }

    /// Restarts the kubelet, if this host has one.
    #[expect(clippy::disallowed_methods, reason = "systemd does the work, and outlives us")]
    pub(crate) async fn restart_kubelet(&self) {
        let kubelet = ProcessFilter::in_host_network("kubelet");
        if !kubelet.is_running() && !self.kubernetes_dir().join("kubelet.conf").exists() {
            return;
        }

        let mut systemctl = Command::new("systemctl");
        systemctl.args(["restart", "kubelet"]).stdin(Stdio::null()).kill_on_drop(true);
        let result = timeout(SYSTEMCTL_TIMEOUT, systemctl.output()).await;
        if matches!(result, Ok(Ok(output)) if output.status.success()) {
            return;
        }

        // Without systemd, rely on the kubelet's own supervisor to start it again.
        let old_pids = kubelet.pids();
        kubelet.terminate();
        // Until it has exited, it restarts the containers that are stopped.
        if timeout(SYSTEMCTL_TIMEOUT, wait_for_exit(&kubelet, &old_pids)).await.is_err() {
            kubelet.kill();
        }
    }

    /// Installs a manifest that starts etcd as a member of `initial_cluster`. Leaves the active
    /// manifest unchanged if it already has these settings.
    pub(crate) fn install_etcd_manifest(&self, initial_cluster: &str) -> Result<(), Error> {
        let active = self.manifests_dir.join(ETCD);
        let parked = self.recovery_dir.join(ETCD);
        let source = if active.exists() { &active } else { &parked };
        let Some(pod) = StaticPod::read(source).map_err(host_file_error(source))? else {
            return Ok(());
        };

        let edited = pod_for_existing_cluster(&pod, initial_cluster)?;
        if *source == parked || edited != pod {
            let staged = self.recovery_dir.join("etcd.new.yaml");
            outfile::replace(&staged, edited.text().as_bytes()).map_err(Error::HostWrite)?;
            install_with_attributes_of(source, &staged, &active)
                .map_err(host_file_error(source))?;
        }

        // Keep the original manifest, so that the operator can compare it with the edited one.
        move_if_present(&parked, &self.recovery_dir.join("etcd.before.yaml"))
    }

    /// Starts the API server by moving its parked manifest back.
    pub(crate) fn install_api_server_manifest(&self) -> Result<(), Error> {
        move_if_present(&self.recovery_dir.join(API_SERVER), &self.manifests_dir.join(API_SERVER))
    }

    /// Starts etcd and the API server by moving their manifests back unchanged.
    pub(crate) fn unpark_manifests(&self) -> Result<(), Error> {
        self.install_api_server_manifest()?;
        move_if_present(&self.recovery_dir.join(ETCD), &self.manifests_dir.join(ETCD))
    }

    /// Terminates the controller manager and the scheduler, which the kubelet starts again. Returns
    /// `false` if this host has neither.
    pub(crate) fn restart_controllers(&self) -> Result<bool, Error> {
        let controllers = self.controller_process_filters()?;
        for controller in &controllers {
            controller.terminate();
        }
        Ok(!controllers.is_empty())
    }

    /// Returns process filters for the controller manager and the scheduler, if they run as static
    /// pods.
    pub(crate) fn controller_process_filters(&self) -> Result<Vec<ProcessFilter>, Error> {
        let mut controllers = Vec::new();
        for program in ["kube-controller-manager", "kube-scheduler"] {
            let path = self.manifests_dir.join(format!("{program}.yaml"));
            if let Some(pod) = StaticPod::read(&path).map_err(host_file_error(&path))? {
                let arguments = Some(pod.arguments());
                controllers
                    .push(ProcessFilter { arguments, ..ProcessFilter::in_host_network(program) });
            }
        }
        Ok(controllers)
    }
}

/// Returns etcd's manifest, edited to start a member of an existing cluster. Such a member does not
/// start an empty cluster if it loses its data again.
pub(crate) fn pod_for_existing_cluster(
    pod: &StaticPod,
    initial_cluster: &str,
) -> Result<StaticPod, Error> {
    let mut edited = pod
        .with_flag("initial-cluster", initial_cluster, "name")
        .ok_or(Error::OtherManifest)?
        .with_flag("initial-cluster-state", "existing", "initial-cluster")
        .ok_or(Error::OtherManifest)?;

    // This flag may be left over from a manual recovery, and would split the cluster at the next
    // restart.
    if pod.flag("force-new-cluster").is_some() {
        edited =
            edited.with_flag("force-new-cluster", "false", "name").ok_or(Error::OtherManifest)?;
    }
    Ok(edited)
}

/// Gives the `staged` file the mode and the owner of `original`, and renames it to `active`.
fn install_with_attributes_of(original: &Path, staged: &Path, active: &Path) -> io::Result<()> {
    let original = fs::metadata(original)?;
    fs::set_permissions(staged, original.permissions())?;
    chown(staged, Some(original.uid()), Some(original.gid()))?;
    durable::rename(staged, active)
}

async fn wait_for_exit(process: &ProcessFilter, old_pids: &[i32]) {
    while process.pids().iter().any(|pid| old_pids.contains(pid)) {
        sleep(EXIT_POLL_INTERVAL).await;
    }
}

/// Sends SIGTERM, and waits until the process has exited and any `data_dir` is no longer in use.
/// Sends SIGKILL after `grace_period`.
async fn stop_process(
    process: &ProcessFilter,
    grace_period: Duration,
    data_dir: Option<&Path>,
    program: &'static str,
    on_event: EventCallback<'_>,
) -> Result<(), Error> {
    let mut wait = PollTimer::start(on_event);
    process.terminate();

    while process.is_running() || data_dir.is_some_and(|dir| is_in_use(dir).unwrap_or(false)) {
        if wait.elapsed() > grace_period {
            process.kill();
        }
        if !wait.sleep_before_retry(POD_START_STOP_TIMEOUT, &format!("{program} to exit")).await {
            return Err(Error::StillRuns { program });
        }
    }
    Ok(())
}

fn move_if_present(from: &Path, to: &Path) -> Result<(), Error> {
    if from.exists() { durable::rename(from, to).map_err(host_file_error(from)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn installing_parked_etcd_manifest_is_idempotent() {
        let root = tempfile::tempdir().unwrap();
        let pods = StaticPods::new(&root.path().join("manifests"));
        assert!(pods.host().unwrap().is_none());
        for directory in [&pods.manifests_dir, &pods.recovery_dir] {
            fs::create_dir(directory).unwrap();
        }

        let etcd = "spec: {containers: [{command: [etcd, --name=a, --data-dir=/d, \
            --force-new-cluster, '--initial-advertise-peer-urls=http://a:1']}]}";
        fs::write(pods.recovery_dir.join(ETCD), etcd).unwrap();
        assert!(pods.is_parked(ETCD));
        assert_eq!(pods.host().unwrap().unwrap().name, "a");

        for cluster in ["a=x", "a=x", "a=x,b=y"] {
            pods.install_etcd_manifest(cluster).unwrap();
            assert!(!pods.is_parked(ETCD));

            let pod = pods.host().unwrap().unwrap().etcd;
            let flags = ["initial-cluster", "initial-cluster-state", "force-new-cluster"];
            assert_eq!(flags.map(|name| pod.flag(name)), [cluster, "existing", "false"].map(Some));
        }
        assert_eq!(fs::read_to_string(pods.recovery_dir.join("etcd.before.yaml")).unwrap(), etcd);
    }
}
