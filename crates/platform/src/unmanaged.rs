//! Guesses how etcd runs on a host whose member etcdr cannot control, to print the right steps.

use std::path::{Path, PathBuf};

use super::SavedFiles;
use super::server_commands::ServerCommands;
use super::server_token::is_k3s_or_rke2_token;

/// The default etcd data directories of Linux packages and Kubernetes distributions.
pub const DEFAULT_DATA_DIRS: [&str; 4] = [
    "/var/lib/etcd",
    "/var/lib/etcd/default",
    "/var/lib/rancher/k3s/server/db/etcd",
    "/var/lib/rancher/rke2/server/db/etcd",
];

/// The finding for a host on which no member was detected.
pub const NO_MEMBER_FINDING: &str = "This host has no etcd.yaml from kubeadm";

/// Recognizes k3s or RKE2 without a unit, by the path of the data directory or of the saved token.
pub fn guess_server(data_dir: &Path, saved: Option<&SavedFiles>) -> Option<ServerCommands> {
    let token = saved_server_token_path(saved);
    for distribution in ["k3s", "rke2"] {
        if has_component(data_dir, distribution)
            || token.is_some_and(|token| has_component(token, distribution))
        {
            let root = data_dir.ancestors().nth(3)?;
            return Some(ServerCommands::with_defaults(distribution, root));
        }
    }
    None
}

fn has_component(path: &Path, name: &str) -> bool {
    path.iter().any(|component| component == name)
}

/// Returns the path of the k3s or RKE2 server token among the saved files.
fn saved_server_token_path(saved: Option<&SavedFiles>) -> Option<&Path> {
    saved?.files.iter().map(|file| file.path.as_path()).find(|path| is_k3s_or_rke2_token(path))
}

/// Detects the data directory of a host without static pods, from the saved server token or the
/// directories that exist.
pub fn default_data_dir(saved: Option<&SavedFiles>) -> PathBuf {
    if let Some(token) = saved_server_token_path(saved) {
        return token.with_file_name("db/etcd");
    }

    for directory in DEFAULT_DATA_DIRS {
        let has_data = Path::new(directory).join("member").is_dir();
        if has_data {
            return directory.into();
        }
    }
    for directory in DEFAULT_DATA_DIRS.into_iter().rev() {
        let is_installed = Path::new(directory.trim_end_matches("/db/etcd")).is_dir();
        if is_installed {
            return directory.into();
        }
    }
    DEFAULT_DATA_DIRS[0].into()
}
