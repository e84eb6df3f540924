//! Deletes all backups of one etcd cluster that shares a cluster name, such as a rehearsal's.

use chrono::{DateTime, Utc};
use etcdr_backup::archive;
use etcdr_repository::{Candidate, Clusters, Repository};
use etcdr_schemas::report::{DeleteReport, PruneOutcome};
use etcdr_schemas::{ClusterId, ClusterName, HasNotices as _, NoticeKind, SnapshotId};
use etcdr_setup::settings::Settings;

use super::manual::delete_and_forget;
use super::read_prune_input;
use crate::Error;

/// Returns the snapshots that [`delete_etcd_cluster`] deletes.
///
/// # Errors
/// Fails if the etcd cluster has no backups, or unless another one has the newest snapshot.
pub async fn snapshots_of_etcd_cluster(
    repository: &Repository,
    cluster: &ClusterName,
    cluster_id: ClusterId,
    now: DateTime<Utc>,
) -> Result<Vec<SnapshotId>, Error> {
    let repository = &repository.with_confirmed_listings();
    let candidates = read_prune_input(repository, cluster, now).await?.candidates;
    let timelines = repository.timelines(cluster).await?;
    let has_timeline = timelines.iter().any(|timeline| timeline.cluster_id == cluster_id);
    select_snapshots(&candidates, cluster_id, has_timeline)
}

/// Deletes the snapshots of an etcd cluster, including held ones, and then its archived changes.
///
/// # Errors
/// Fails like [`snapshots_of_etcd_cluster`], or if the storage backend fails. Another call then
/// deletes the rest.
pub async fn delete_etcd_cluster(
    settings: &Settings,
    repository: &Repository,
    cluster: &ClusterName,
    cluster_id: ClusterId,
    now: DateTime<Utc>,
) -> Result<DeleteReport, Error> {
    let ids = snapshots_of_etcd_cluster(repository, cluster, cluster_id, now).await?;
    let report = delete_and_forget(settings, repository, cluster, &ids, true, now).await?;

    let is_any_kept = report.snapshots.iter().any(|it| it.outcome == Some(PruneOutcome::Withheld));
    if !is_any_kept && archive::delete_timelines(repository, cluster, cluster_id, now).await? {
        return Ok(report);
    }
    Ok(report.with_notices([NoticeKind::DeleteKept.with(format!(
        "the archived changes of etcd cluster {cluster_id} were not all deleted: the storage \
         backend denied a deletion"
    ))]))
}

/// Archived changes have no grace period, so the operator must first have marked the cluster to
/// keep, by saving a snapshot of it.
fn select_snapshots(
    candidates: &[Candidate],
    cluster_id: ClusterId,
    has_timeline: bool,
) -> Result<Vec<SnapshotId>, Error> {
    let own = candidates.iter().filter(|candidate| candidate.cluster_id == Some(cluster_id));
    let ids: Vec<_> = own.map(|candidate| candidate.id).collect();

    let why = if ids.is_empty() && !has_timeline {
        "it has none under this cluster name"
    } else if Clusters::from_snapshots(candidates).current.is_none_or(|id| id == cluster_id) {
        "no other etcd cluster has a newer snapshot"
    } else {
        return Ok(ids);
    };
    Err(Error::EtcdClusterKept { cluster_id, why })
}
