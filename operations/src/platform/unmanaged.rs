//! Guesses how etcd runs on a host whose member etcdr cannot control, to print the right steps.

use std::path::{Path, PathBuf};

use super::saved::{SavedFiles, is_k3s_or_rke2_token};

/// The default etcd data directories of Linux packages and Kubernetes distributions.
pub(crate) const DEFAULT_DATA_DIRS: [&str; 4] = [
    "/var/lib/etcd",
    "/var/lib/etcd/default",
    "/var/lib/rancher/k3s/server/db/etcd",
    "/var/lib/rancher/rke2/server/db/etcd",
];

/// The way that etcd is run on a host without kubeadm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EtcdPlatform {
    /// etcd runs as its own systemd service.
    Systemd,
    /// etcd is embedded in k3s.
    K3s,
    /// etcd is managed by RKE2.
    Rke2,
}

impl EtcdPlatform {
    /// Detects the platform from the path of the data directory or of the saved server token.
    pub(crate) fn detect(data_dir: &Path, saved: Option<&SavedFiles>) -> Self {
        let paths = || std::iter::once(data_dir).chain(saved_server_token_path(saved));
        let has_component =
            |name: &str| paths().any(|path| path.iter().any(|component| component == name));
        if has_component("k3s") {
            Self::K3s
        } else if has_component("rke2") {
            Self::Rke2
        } else {
            Self::Systemd
        }
    }

    /// Returns `true` if the platform, rather than its user, chooses the data directory.
    pub(crate) const fn has_fixed_data_dir(self) -> bool {
        match self {
            Self::Systemd => false,
            Self::K3s | Self::Rke2 => true,
        }
    }

    /// Returns the steps that replace one member, as a clause.
    pub(crate) const fn rejoin_steps(self) -> &'static str {
        match self {
            Self::Systemd => {
                "follow docs/how-to/restore-one-member.md, or use `kubeadm join --control-plane` \
                 on a kubeadm host"
            }
            Self::K3s | Self::Rke2 => {
                "delete its Node, stop its service, move server/db aside, and start the service \
                 with `server:` set to a healthy host (untested)"
            }
        }
    }
}

/// Returns the path of the k3s or RKE2 server token among the saved files.
fn saved_server_token_path(saved: Option<&SavedFiles>) -> Option<&Path> {
    saved?.files.iter().map(|file| file.path.as_path()).find(|path| is_k3s_or_rke2_token(path))
}

/// Detects the data directory of a host without static pods, from the saved server token or the
/// directories that exist.
pub(crate) fn default_data_dir(saved: Option<&SavedFiles>) -> PathBuf {
    if let Some(token) = saved_server_token_path(saved) {
        return token.with_file_name("db/etcd");
    }

    let has_data = |dir: &&&str| Path::new(dir).join("member").is_dir();
    let is_installed = |dir: &&&str| Path::new(dir.trim_end_matches("/db/etcd")).is_dir();
    let detected = DEFAULT_DATA_DIRS
        .iter()
        .find(has_data)
        .or_else(|| DEFAULT_DATA_DIRS.iter().rfind(is_installed));
    detected.unwrap_or(&DEFAULT_DATA_DIRS[0]).into()
}
