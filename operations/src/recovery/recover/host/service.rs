//! Stops, holds down and starts this host's etcd. This is all that a restore or a join needs to
//! know about the way that etcd runs.

use etcdr_repository::HostFile;

use super::host_control::Recovery;
use super::member::{LocalMember, Runner};
use super::status::ServiceStatus;
use super::unit_control::UnitControl;
use crate::Error;
use crate::kubernetes::kubeadm::Host;
use crate::recovery::recover::wait::EventCallback;

/// The control of this host's etcd. Every operation is safe to repeat.
pub(crate) enum Service<'a> {
    StaticPods(&'a Recovery, &'a Host),
    Systemd(UnitControl<'a>),
}

impl<'a> Service<'a> {
    pub(crate) fn new(recovery: &'a Recovery, member: &'a LocalMember) -> Self {
        match &member.runner {
            Runner::StaticPod(host) => Self::StaticPods(recovery, host),
            Runner::Systemd(unit) => Self::Systemd(UnitControl::new(recovery, member, unit)),
        }
    }

    /// Returns `true` if etcd is held down.
    pub(crate) fn is_held(&self) -> bool {
        match self {
            Self::StaticPods(recovery, _) => recovery.is_stopped(),
            Self::Systemd(unit) => unit.is_held(),
        }
    }

    /// Reads the state of etcd, and of what runs it.
    pub(crate) async fn inspect(&self) -> ServiceStatus {
        match self {
            Self::StaticPods(recovery, host) => {
                ServiceStatus::of_pod(host, recovery.manifests_dir()).await
            }
            Self::Systemd(unit) => ServiceStatus::of_unit(unit.unit).await,
        }
    }

    /// Stops etcd, and holds it down, also across reboots.
    pub(crate) async fn stop(&self, on_event: EventCallback<'_>) -> Result<(), Error> {
        match self {
            Self::StaticPods(recovery, host) => recovery.stop_pods(host, on_event).await,
            Self::Systemd(unit) => unit.stop(on_event).await,
        }
    }

    /// Describes a completed [`Self::stop`].
    pub(crate) fn describe_stop(&self) -> String {
        match self {
            Self::StaticPods(..) => "Stopped etcd and the API server".to_owned(),
            Self::Systemd(unit) => format!("Stopped {}, and held it down", unit.name()),
        }
    }

    /// Keeps etcd from bootstrapping with the `saved` settings that are about to be restored.
    /// Static pod manifests need nothing, because they are restored as parked manifests.
    pub(crate) async fn prepare_for_settings(
        &self,
        saved: impl Iterator<Item = &HostFile>,
    ) -> Result<(), Error> {
        match self {
            Self::StaticPods(..) => Ok(()),
            Self::Systemd(unit) => unit.prepare_for_settings(saved).await,
        }
    }

    /// Returns `true` if etcd is held down only because its settings were restored.
    /// `restored_settings` means that this run restored them while etcd was not held.
    pub(crate) fn is_held_for_files(&self, restored_settings: bool) -> bool {
        match self {
            Self::StaticPods(recovery, _) => recovery.has_restored_manifests(),
            Self::Systemd(_) => restored_settings,
        }
    }

    /// Prepares the directories that a restore writes to.
    pub(crate) async fn prepare_directories(&self) -> Result<(), Error> {
        match self {
            Self::StaticPods(..) => Ok(()),
            Self::Systemd(unit) => unit.prepare_directories().await,
        }
    }

    /// Returns what the operator must do for Kubernetes after a restore, if the control plane runs
    /// on other hosts.
    pub(crate) const fn kubernetes_advice(&self) -> Option<&'static str> {
        match self {
            Self::StaticPods(..) => None,
            Self::Systemd(_) => Some(
                "Start the API servers. Then restart every controller manager, scheduler and \
                 kubelet, because their caches are newer than the restored data",
            ),
        }
    }

    /// Starts etcd on a restored data directory. It never bootstraps an empty cluster afterward.
    pub(crate) async fn start_restored(&self, initial_cluster: &str) -> Result<(), Error> {
        match self {
            Self::StaticPods(recovery, _) => recovery.install_etcd_manifest(initial_cluster),
            Self::Systemd(unit) => unit.start(None).await,
        }
    }

    /// Starts etcd without data, as a new member of `initial_cluster`.
    pub(crate) async fn start_joining(&self, initial_cluster: &str) -> Result<(), Error> {
        match self {
            Self::StaticPods(recovery, _) => recovery.install_etcd_manifest(initial_cluster),
            Self::Systemd(unit) => unit.start(Some(initial_cluster)).await,
        }
    }

    /// Starts etcd with unchanged settings.
    pub(crate) async fn release(&self) -> Result<(), Error> {
        match self {
            Self::StaticPods(recovery, _) => recovery.unpark_manifests(),
            Self::Systemd(unit) => unit.release().await,
        }
    }

    /// Starts etcd again if it has exited, as the kubelet does on its own. Returns an error if a
    /// unit keeps failing.
    pub(crate) async fn keep_running(&self) -> Result<(), Error> {
        match self {
            Self::StaticPods(..) => Ok(()),
            Self::Systemd(unit) => unit.keep_running().await,
        }
    }

    pub(crate) async fn is_running(&self) -> bool {
        match self {
            Self::StaticPods(_, host) => {
                let process = host.etcd_process_filter();
                tokio::task::spawn_blocking(move || process.is_running()).await.unwrap_or(false)
            }
            Self::Systemd(unit) => unit.is_running().await,
        }
    }

    /// Removes the settings that only the first start needed.
    pub(crate) async fn finish(&self) -> Result<(), Error> {
        match self {
            Self::StaticPods(..) => Ok(()),
            Self::Systemd(unit) => unit.remove_join_settings().await,
        }
    }

    /// Returns the phrase for the wait until etcd has started.
    pub(crate) const fn start_description(&self) -> &'static str {
        match self {
            Self::StaticPods(..) => "the kubelet to start etcd",
            Self::Systemd(_) => "systemd to start etcd",
        }
    }

    /// Returns the error for an etcd that did not become ready.
    pub(crate) fn not_ready_error(&self, reason: String) -> Error {
        match self {
            Self::StaticPods(..) => Error::PodSilent { program: "etcd", reason },
            Self::Systemd(unit) => unit.failure(format!("etcd did not become ready: {reason}")),
        }
    }
}
