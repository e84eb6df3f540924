//! The names that commands have seen, kept for completion, which must not wait for a store.
//!
//! Nothing else reads them. A file that is broken or cannot be written is as good as none.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::PathBuf;

use etcdr_restore_engine::outfile;
use etcdr_schemas::SnapshotId;
use serde::{Deserialize, Serialize};

use crate::context;
use crate::options::Global;

/// Most clusters that names are kept of.
const MOST_CLUSTERS: usize = 32;
/// Most snapshots, and most kinds, of a cluster.
const MOST_NAMES: usize = 500;
/// Longest name of a kind, as of anything in DNS.
const MAX_KIND: usize = 253;
/// Largest file, in bytes.
const MAX_FILE: u64 = 8 << 20;

/// What was seen of one cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterNames {
    /// Where its repository is, without secrets.
    repository: String,
    pub(crate) cluster: String,
    /// The newest first.
    pub(crate) snapshots: Vec<String>,
    pub(crate) kinds: Vec<String>,
}

fn file() -> Option<PathBuf> {
    Some(context::cache()?.join("names.json"))
}

/// The repositories that were seen.
pub(crate) fn repositories() -> impl Iterator<Item = String> {
    read().into_iter().map(|one| one.repository)
}

/// What was seen in the repository of a command.
pub(crate) fn of_repository(global: &Global) -> impl Iterator<Item = ClusterNames> {
    let location = global.location().ok().map(|location| location.to_string());
    read().into_iter().filter(move |one| Some(&one.repository) == location.as_ref())
}

/// What was seen of its cluster.
pub(crate) fn of_cluster(global: &Global) -> Option<ClusterNames> {
    of_repository(global).find(|one| one.cluster == global.cluster.as_str())
}

fn read() -> Vec<ClusterNames> {
    let read = || {
        let text = io::read_to_string(File::open(file()?).ok()?.take(MAX_FILE)).ok()?;
        serde_json::from_str(&text).ok()
    };
    read().unwrap_or_default()
}

/// Keeps the snapshots that the cluster of a command has.
pub(crate) fn note_snapshots(global: &Global, mut ids: Vec<SnapshotId>) {
    ids.sort_unstable();
    let newest = ids.iter().rev().take(MOST_NAMES).map(ToString::to_string);
    update(global, |names| names.snapshots = newest.collect());
}

/// Keeps its custom kinds. A search by the index sees none, and forgets none.
pub(crate) fn note_kinds(global: &Global, kinds: Vec<String>) {
    if kinds.is_empty() {
        return;
    }
    let kinds = kinds.into_iter().filter(|kind| kind.len() <= MAX_KIND).take(MOST_NAMES);
    update(global, |names| names.kinds = kinds.collect());
}

fn update(global: &Global, change: impl FnOnce(&mut ClusterNames)) -> Option<()> {
    let (repository, cluster) = (global.location().ok()?.to_string(), global.cluster.to_string());
    let mut all = read();
    let at = all.iter().position(|one| one.repository == repository && one.cluster == cluster);
    let new = ClusterNames { repository, cluster, ..ClusterNames::default() };
    let before = at.map_or(new, |at| all.remove(at));
    let mut names = before.clone();
    change(&mut names);
    if names == before {
        return Some(());
    }
    all.insert(0, names);
    all.truncate(MOST_CLUSTERS);
    outfile::replace(&file()?, &serde_json::to_vec(&all).ok()?).ok()
}
