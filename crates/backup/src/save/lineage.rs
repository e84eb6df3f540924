//! Records in a new manifest how the snapshot relates to the snapshots before it.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::{Predecessors, RecentSnapshots, Repository};
use etcdr_restore_engine::lineage::Measured;
use etcdr_schemas::lineage::State;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{ClusterName, RaftIndex};

use super::query::OptionalEtcdQuery;

/// The timeout for reading the recent manifests. If it expires, the snapshot is taken as if there
/// were no earlier ones, and the next save makes up for the comparison.
const MANIFEST_READ_TIMEOUT: Duration = Duration::from_secs(15);

/// Reads the newest usable manifests, newest first. Returns none if the read fails.
pub(super) async fn read_recent_manifests(
    repository: &Repository,
    cluster: &ClusterName,
    now: DateTime<Utc>,
) -> Vec<Manifest> {
    let read = async {
        let listing = repository.list(cluster).await.ok()?;
        let mut recent = RecentSnapshots::new(repository, cluster, &listing, now);
        recent.load_until_usable().await.ok()?;
        Some(recent.manifests().cloned().collect())
    };
    tokio::time::timeout(MANIFEST_READ_TIMEOUT, read).await.ok().flatten().unwrap_or_default()
}

/// Returns the manifest with its lineage record. A suspect snapshot gets none, because its data may
/// be wrong or out of date. `reported_index` is the Raft index in the source member's status.
pub(super) fn assign(
    mut manifest: Manifest,
    measured: Option<Measured>,
    reported_index: Option<RaftIndex>,
    predecessors: &Predecessors,
) -> Manifest {
    if !manifest.suspect.is_empty() {
        return manifest;
    }

    let counters = || State::new(None, manifest.revision, manifest.raft_index);
    let mut state = measured.as_ref().map_or_else(counters, Measured::comparable);
    state.cluster_id = manifest.cluster_id;
    // etcd 3.4 does not store the index of entries without a write, such as logins. Another member
    // may have stored a much higher one at the same revision.
    state.raft_index = state.raft_index.map(|stored| stored.max(reported_index.unwrap_or(stored)));
    let read_name = OptionalEtcdQuery::LinearizableRead.manifest_code();
    state.is_current = manifest.unasked.iter().all(|query| query.question != read_name);

    let fingerprint = measured.map(|measured| measured.state.fingerprint).unwrap_or_default();
    manifest.set_lineage(&predecessors.assign(manifest.id, &state, fingerprint));
    manifest
}
