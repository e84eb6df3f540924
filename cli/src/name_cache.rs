//! Caches names for shell completion, which must not wait for a storage backend.
//!
//! Only completion uses the cache. A cache file that is corrupt or cannot be written is ignored.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::PathBuf;

use etcdr_restore_engine::outfile;
use etcdr_schemas::SnapshotId;
use serde::{Deserialize, Serialize};

use crate::context;
use crate::options::Global;

/// The maximum number of clusters in the cache.
const MAX_CACHED_CLUSTERS: usize = 32;
/// The maximum number of snapshot IDs, and separately of kinds, that are cached per cluster.
const MAX_NAMES_PER_CLUSTER: usize = 500;
/// The maximum length of a kind name, which is the limit for DNS names.
const MAX_RESOURCE_KIND_BYTES: usize = 253;
/// The maximum number of bytes that are read from the cache file.
const MAX_CACHE_FILE_BYTES: u64 = 8 << 20;

/// The cached names of one cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterCompletions {
    /// The location of the cluster's repository, without secrets.
    repository: String,
    /// The cluster name.
    pub(crate) cluster: String,
    /// The snapshot IDs, newest first.
    pub(crate) snapshots: Vec<String>,
    /// The custom Kubernetes kinds found in the cluster's backups.
    pub(crate) kinds: Vec<String>,
}

fn cache_path() -> Option<PathBuf> {
    Some(context::cache_dir()?.join("names.json"))
}

/// Returns the repository location of each cached cluster.
pub(crate) fn cached_repositories() -> impl Iterator<Item = String> {
    read_cache().into_iter().map(|entry| entry.repository)
}

/// Returns the cached clusters in the command's repository.
pub(crate) fn cached_clusters(global: &Global) -> impl Iterator<Item = ClusterCompletions> {
    let location = global.repository_location().ok().map(|location| location.to_string());
    read_cache().into_iter().filter(move |entry| Some(&entry.repository) == location.as_ref())
}

/// Returns the cached names of the command's cluster.
pub(crate) fn cached_completions(global: &Global) -> Option<ClusterCompletions> {
    cached_clusters(global).find(|entry| entry.cluster == global.cluster.as_str())
}

/// Reads the cache file. Returns no entries if the file is missing or invalid.
fn read_cache() -> Vec<ClusterCompletions> {
    let try_read = || {
        let file = File::open(cache_path()?).ok()?;
        let text = io::read_to_string(file.take(MAX_CACHE_FILE_BYTES)).ok()?;
        serde_json::from_str(&text).ok()
    };
    try_read().unwrap_or_default()
}

/// Caches the newest of `ids` as the snapshots of the command's cluster.
pub(crate) fn record_snapshot_ids(global: &Global, mut ids: Vec<SnapshotId>) {
    ids.sort_unstable();
    let newest = ids.iter().rev().take(MAX_NAMES_PER_CLUSTER).map(ToString::to_string);
    update_cluster_entry(global, |names| names.snapshots = newest.collect());
}

/// Caches the custom kinds of the command's cluster. An empty list leaves the cache unchanged,
/// because a search that uses the index reports no kinds.
pub(crate) fn record_custom_resource_kinds(global: &Global, kinds: Vec<String>) {
    if kinds.is_empty() {
        return;
    }
    let kinds = kinds
        .into_iter()
        .filter(|kind| kind.len() <= MAX_RESOURCE_KIND_BYTES)
        .take(MAX_NAMES_PER_CLUSTER);
    update_cluster_entry(global, |names| names.kinds = kinds.collect());
}

/// Applies `change` to the entry of the command's cluster, and moves a changed entry to the front
/// of the cache. Returns `None` if the cache could not be updated.
fn update_cluster_entry(
    global: &Global,
    change: impl FnOnce(&mut ClusterCompletions),
) -> Option<()> {
    let repository = global.repository_location().ok()?.to_string();
    let cluster = global.cluster.to_string();

    let mut entries = read_cache();
    let position =
        entries.iter().position(|entry| entry.repository == repository && entry.cluster == cluster);
    let before = match position {
        Some(index) => entries.remove(index),
        None => ClusterCompletions { repository, cluster, ..ClusterCompletions::default() },
    };

    let mut names = before.clone();
    change(&mut names);
    if names == before {
        return Some(());
    }

    entries.insert(0, names);
    entries.truncate(MAX_CACHED_CLUSTERS);
    outfile::replace(&cache_path()?, &serde_json::to_vec(&entries).ok()?).ok()
}
