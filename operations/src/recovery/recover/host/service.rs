//! Stops, holds down and starts this host's etcd. This is all that a restore or a join needs to
//! know about the way that etcd runs.

use super::host_control::Recovery;
use super::member::{LocalMember, Runner};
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

    /// Stops etcd, and holds it down, also across reboots.
    pub(crate) async fn stop(&self, on_event: EventCallback<'_>) -> Result<(), Error> {
        match self {
            Self::StaticPods(recovery, host) => recovery.stop_pods(host, on_event).await,
            Self::Systemd(unit) => unit.stop(on_event).await,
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
