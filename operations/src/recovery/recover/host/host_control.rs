//! Stops and starts the static pods of this host, and stores the journal.
//!
//! A pod is stopped by *parking* its manifest, which moves the manifest to a directory next to the
//! manifests directory. Both directories are on one file system, so the move is atomic.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use etcdr_node::ProcessFilter;
use etcdr_repository::HostFile;
use etcdr_restore_engine::check::data_dir::is_in_use;
use etcdr_restore_engine::{durable, outfile};
use tokio::process::Command;
use tokio::time::timeout;

use super::journal::{Journal, RecoveryPhase};
use crate::Error;
use crate::backup::host_files;
use crate::kubernetes::kubeadm::{API_SERVER, ETCD, Host, StaticPod};
use crate::recovery::recover::error::RecoverError;
use crate::recovery::recover::wait::{EventCallback, POD_START_STOP_TIMEOUT, PollTimer};
use crate::setup::state;

/// The name of the marker file that exists while manifests are parked because they were restored
/// from a snapshot.
const RESTORED_MANIFESTS_MARKER_FILE: &str = "manifests-restored";
/// The time between SIGTERM and SIGKILL for the API server, which would otherwise wait a minute for
/// its clients.
const API_SERVER_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// The time between SIGTERM and SIGKILL for etcd, which needs to flush its database.
pub(crate) const ETCD_GRACE_PERIOD: Duration = Duration::from_secs(15);
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum time to wait for the recovery lock. A run that was just killed releases the lock
/// within this time.
const RECOVERY_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a function that converts an I/O error into an [`Error::HostFile`] for `path`.
pub(crate) fn host_file_error(path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let path = path.to_owned();
    move |source| Error::HostFile { path, source }
}

/// A handle to this host's static pods and recovery journal.
#[derive(Debug)]
pub struct Recovery {
    /// The static pod manifests directory.
    manifests_dir: PathBuf,
    /// The directory that contains the parked manifests and the journal.
    recovery_dir: PathBuf,
}

impl Recovery {
    /// Creates a handle for the host whose static pod manifests are in `manifests`.
    #[must_use]
    pub fn new(manifests: &Path) -> Self {
        let recovery_dir = manifests.parent().unwrap_or(Path::new("/")).join("etcdr-recovery");
        Self { manifests_dir: manifests.to_owned(), recovery_dir }
    }

    /// Creates a handle for a systemd unit. Its directory has no static pod manifests.
    pub(crate) fn for_unit(name: &str) -> Self {
        let recovery_dir = Path::new("/var/lib/etcdr-recovery").join(name);
        Self { manifests_dir: recovery_dir.clone(), recovery_dir }
    }

    /// Returns the directory of the journal.
    pub(crate) fn directory(&self) -> &Path {
        &self.recovery_dir
    }

    pub(super) fn manifests_dir(&self) -> &Path {
        &self.manifests_dir
    }

    /// Returns the directory that contains the manifests directory and the kubeconfig files.
    pub(crate) fn kubernetes_dir(&self) -> &Path {
        self.recovery_dir.parent().unwrap_or(&self.recovery_dir)
    }

    /// Reads this host's configuration from its static pod manifests, whether they are parked or
    /// not. Returns `None` if etcd has no manifest.
    ///
    /// # Errors
    /// Returns an error if a manifest cannot be read or is not supported.
    pub fn host(&self) -> Result<Option<Host>, Error> {
        Host::read(&[&self.manifests_dir, &self.recovery_dir]).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => {
                RecoverError::UnsupportedManifest(error.to_string()).into()
            }
            _ => host_file_error(&self.manifests_dir)(error),
        })
    }

    /// Reads the journal of this host's last recovery. Returns `None` if there is no journal.
    ///
    /// # Errors
    /// Returns an error if the journal cannot be read.
    pub fn journal(&self) -> Result<Option<Journal>, Error> {
        let path = self.recovery_dir.join("journal.json");
        state::read_json(&path).map_err(host_file_error(&path))
    }

    /// Writes the journal, replacing the previous one.
    ///
    /// # Errors
    /// Returns an error if the journal cannot be written.
    pub fn write_journal(&self, journal: &Journal) -> Result<(), Error> {
        let path = self.recovery_dir.join("journal.json");
        state::write_json(&path, journal).map_err(host_file_error(&path))
    }

    /// Acquires the lock that excludes other recoveries on this host. The lock is held until the
    /// returned file is closed.
    ///
    /// # Errors
    /// Returns [`Error::RecoveryRuns`] if another recovery holds the lock, and [`Error::HostFile`]
    /// if the lock file cannot be created or locked.
    pub async fn lock(&self) -> Result<File, Error> {
        let path = self.recovery_dir.join("lock");
        let open = || {
            if self.manifests_dir != self.recovery_dir {
                durable::create_dirs(&self.manifests_dir, 0o755)?;
            }
            durable::create_dirs(&self.recovery_dir, 0o700)?;
            File::create(&path)
        };
        let lock = open().map_err(host_file_error(&path))?;

        let mut wait = PollTimer::start(&|_| {});
        loop {
            match lock.try_lock() {
                Ok(()) => return Ok(lock),
                Err(TryLockError::Error(error)) => return Err(host_file_error(&path)(error)),
                Err(TryLockError::WouldBlock) => {}
            }
            if !wait.sleep_before_retry(RECOVERY_LOCK_TIMEOUT, "the lock").await {
                return Err(Error::RecoveryRuns);
            }
        }
    }

    /// Returns the path to which a saved file is restored. The manifests of etcd and the API server
    /// are restored as parked manifests, because etcd would start an empty cluster without its
    /// data.
    fn restore_destination(&self, path: &Path) -> PathBuf {
        let parked =
            [ETCD, API_SERVER].into_iter().find(|name| path == self.manifests_dir.join(name));
        parked.map_or_else(|| path.to_owned(), |name| self.recovery_dir.join(name))
    }

    /// Returns `true` if a saved file is missing on this host.
    #[must_use]
    pub fn lacks(&self, file: &HostFile) -> bool {
        let is_absent = |path: &Path| {
            path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        };
        let is_recovery_state = file.path.starts_with(&self.recovery_dir);
        !is_recovery_state
            && is_absent(&file.path)
            && is_absent(&self.restore_destination(&file.path))
    }

    /// Restores the saved files that are missing on this host, and returns the number of files
    /// written.
    ///
    /// # Errors
    /// Returns [`Error::HostFile`] or [`Error::HostWrite`] if a file cannot be written.
    pub fn restore_missing_files(&self, files: &[HostFile]) -> Result<usize, Error> {
        let mut missing: Vec<_> = files.iter().filter(|file| self.lacks(file)).collect();
        // Write the manifests last, so that the pods start with their keys in place.
        missing.sort_by_key(|file| file.path.starts_with(&self.manifests_dir));

        if missing.iter().any(|file| file.path == self.manifests_dir.join(ETCD)) {
            let marker = self.recovery_dir.join(RESTORED_MANIFESTS_MARKER_FILE);
            outfile::replace(&marker, b"").map_err(Error::HostWrite)?;
        }
        for file in &missing {
            let result = host_files::write(file, &self.restore_destination(&file.path));
            result.map_err(host_file_error(&file.path))?;
        }
        Ok(missing.len())
    }

    /// Returns `true` if etcd's manifest is parked.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.recovery_dir.join(ETCD).exists() && !self.manifests_dir.join(ETCD).exists()
    }

    /// Returns `true` if the API server's manifest is parked.
    pub(crate) fn is_api_server_stopped(&self) -> bool {
        self.recovery_dir.join(API_SERVER).exists() && !self.manifests_dir.join(API_SERVER).exists()
    }

    /// Returns `true` if the manifests are parked only because they were restored from a snapshot.
    #[must_use]
    pub fn has_restored_manifests(&self) -> bool {
        self.is_stopped() && self.recovery_dir.join(RESTORED_MANIFESTS_MARKER_FILE).exists()
    }

    /// Copies a database of the stopped host into the journal's directory, and returns the path of
    /// the copy.
    ///
    /// # Errors
    /// Returns [`Error::HostFile`] or [`Error::HostWrite`] if the copy fails.
    pub fn copy_database(&self, database: &Path) -> Result<PathBuf, Error> {
        let target = self.copied_database();
        let mut output = outfile::OutFile::in_place_of(&target).map_err(Error::HostWrite)?;
        let result = File::open(database).and_then(|mut input| io::copy(&mut input, &mut output));
        result.map_err(host_file_error(database))?;
        output.commit().map_err(Error::HostWrite)?;
        Ok(target)
    }

    /// Like [`Self::copy_database`], but needs no space if the file can be linked.
    pub(crate) fn keep_database(&self, database: &Path) -> Result<PathBuf, Error> {
        let target = self.copied_database();
        // If a file remains, the link fails, and the copy replaces that file.
        let _ = fs::remove_file(&target);
        durable::link(database, &target).map(|()| target).or_else(|_| self.copy_database(database))
    }

    /// Returns the path that [`Recovery::copy_database`] writes to.
    #[must_use]
    pub fn copied_database(&self) -> PathBuf {
        self.recovery_dir.join("survivor.db")
    }

    /// Stops the API server and etcd, and returns once both have exited.
    pub(crate) async fn stop_pods(
        &self,
        host: &Host,
        on_event: EventCallback<'_>,
    ) -> Result<(), Error> {
        // Ignore errors, because the marker usually does not exist.
        let _ = fs::remove_file(self.recovery_dir.join(RESTORED_MANIFESTS_MARKER_FILE));
        for name in [API_SERVER, ETCD] {
            move_if_present(&self.manifests_dir.join(name), &self.recovery_dir.join(name))?;
        }

        // A kubelet that has not reached an API server since it started ignores removed manifests
        // (kubernetes/kubernetes#112814), and would restart the containers. A restarted kubelet has
        // no record of these pods, and so applies no crash back-off when they return.
        let restart = self.restart_kubelet();
        PollTimer::start(on_event).run_attempt("the kubelet to restart", restart).await;

        if let Some(process) = host.api_server_process_filter() {
            stop_process(&process, API_SERVER_GRACE_PERIOD, || false, "kube-apiserver", on_event)
                .await?;
        }
        let is_locked = || is_in_use(&host.data_dir).unwrap_or(false);
        stop_process(&host.etcd_process_filter(), ETCD_GRACE_PERIOD, is_locked, "etcd", on_event)
            .await?;

        // A leader keeps its caches until its lease expires, and would apply them to the restored
        // cluster as soon as any API server is back. The restart after that reports any error.
        let _ = self.restart_controllers();
        Ok(())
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
        if !matches!(result, Ok(Ok(output)) if output.status.success()) {
            // Without systemd, rely on the kubelet's own supervisor to start it again.
            kubelet.terminate();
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
            let install = || {
                let original = fs::metadata(source)?;
                fs::set_permissions(&staged, original.permissions())?;
                chown(&staged, Some(original.uid()), Some(original.gid()))?;
                durable::rename(&staged, &active)
            };
            install().map_err(host_file_error(source))?;
        }

        // Keep the original manifest, so that the operator can compare it with the edited one.
        move_if_present(&parked, &self.recovery_dir.join("etcd.before.yaml"))
    }

    /// Starts the API server by moving its parked manifest back.
    pub(crate) fn install_api_server_manifest(&self) -> Result<(), Error> {
        move_if_present(&self.recovery_dir.join(API_SERVER), &self.manifests_dir.join(API_SERVER))
    }

    /// Starts etcd and the API server by moving their manifests back unchanged. If the current
    /// recovery has not replaced any data, marks its journal as finished.
    pub(crate) fn unpark_manifests(&self) -> Result<(), Error> {
        self.install_api_server_manifest()?;
        move_if_present(&self.recovery_dir.join(ETCD), &self.manifests_dir.join(ETCD))?;
        self.finish_untouched_journal()
    }

    /// Marks the journal as finished if its recovery has not replaced any data.
    pub(crate) fn finish_untouched_journal(&self) -> Result<(), Error> {
        match self.journal()? {
            Some(journal) if journal.done == RecoveryPhase::Decided => {
                self.write_journal(&Journal { done: RecoveryPhase::Started, ..journal })
            }
            _ => Ok(()),
        }
    }

    /// Terminates the controller manager and the scheduler, whose caches predate the restore. The
    /// kubelet starts them again. Returns `false` if this host has neither.
    ///
    /// # Errors
    /// Returns an error if a manifest cannot be read.
    pub fn restart_controllers(&self) -> Result<bool, Error> {
        let controllers = self.controller_process_filters()?;
        controllers.iter().for_each(ProcessFilter::terminate);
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
    let edited = pod
        .with_flag("initial-cluster", initial_cluster, "name")
        .and_then(|pod| pod.with_flag("initial-cluster-state", "existing", "initial-cluster"));

    // This flag may be left over from a manual recovery, and would split the cluster at the next
    // restart.
    let edited = match pod.flag("force-new-cluster") {
        Some(_) => edited.and_then(|pod| pod.with_flag("force-new-cluster", "false", "name")),
        None => edited,
    };
    edited.ok_or(Error::OtherManifest)
}

/// Sends SIGTERM, and waits until the process has exited and `is_busy` returns `false`. Sends
/// SIGKILL after `grace_period`.
async fn stop_process(
    process: &ProcessFilter,
    grace_period: Duration,
    is_busy: impl Fn() -> bool,
    program: &'static str,
    on_event: EventCallback<'_>,
) -> Result<(), Error> {
    let mut wait = PollTimer::start(on_event);
    process.terminate();

    while process.is_running() || is_busy() {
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
        let recovery = Recovery::new(&root.path().join("manifests"));
        assert!(recovery.host().unwrap().is_none());
        for directory in [&recovery.manifests_dir, &recovery.recovery_dir] {
            fs::create_dir(directory).unwrap();
        }

        let etcd = "spec: {containers: [{command: [etcd, --name=a, --data-dir=/d, \
            --force-new-cluster, '--initial-advertise-peer-urls=http://a:1']}]}";
        fs::write(recovery.recovery_dir.join(ETCD), etcd).unwrap();
        assert!(recovery.is_stopped());
        assert_eq!(recovery.host().unwrap().unwrap().name, "a");

        for cluster in ["a=x", "a=x", "a=x,b=y"] {
            recovery.install_etcd_manifest(cluster).unwrap();
            assert!(!recovery.is_stopped());

            let pod = recovery.host().unwrap().unwrap().etcd;
            let flags = ["initial-cluster", "initial-cluster-state", "force-new-cluster"];
            assert_eq!(flags.map(|name| pod.flag(name)), [cluster, "existing", "false"].map(Some));
        }
        assert_eq!(
            fs::read_to_string(recovery.recovery_dir.join("etcd.before.yaml")).unwrap(),
            etcd
        );
    }
}
