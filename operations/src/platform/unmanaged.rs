//! Guesses how etcd runs on a host whose member etcdr cannot control, to print the right steps.

use std::path::{Path, PathBuf};

use super::SavedFiles;
use super::server_commands::ServerCommands;
use super::server_token::is_k3s_or_rke2_token;

/// The default etcd data directories of Linux packages and Kubernetes distributions.
pub(crate) const DEFAULT_DATA_DIRS: [&str; 4] = [
    "/var/lib/etcd",
    "/var/lib/etcd/default",
    "/var/lib/rancher/k3s/server/db/etcd",
    "/var/lib/rancher/rke2/server/db/etcd",
];

pub(crate) const NO_MEMBER_FINDING: &str = "This host has no etcd.yaml from kubeadm";

/// Recognizes k3s or RKE2 without a unit, by the path of the data directory or of the saved token.
pub(crate) fn guess_server(data_dir: &Path, saved: Option<&SavedFiles>) -> Option<ServerCommands> {
    let paths = || std::iter::once(data_dir).chain(saved_server_token_path(saved));
    let has_component = |name: &&str| paths().any(|path| path.iter().any(|part| part == *name));
    let distribution = ["k3s", "rke2"].into_iter().find(has_component)?;
    Some(ServerCommands::with_defaults(distribution, data_dir.ancestors().nth(3)?))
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
