//! Reads the state of a change archive for a caller that has already listed the cluster.

use chrono::{DateTime, Utc};
use etcdr_repository::{ClusterOverview, LoadedManifest, Loss, Repository};
use etcdr_schemas::manifest::Manifest;
use etcdr_setup::backup_cache::{BackupCacheLoader, ObjectContent};

use super::finder::{Finder, LastChange};
use super::lineages::load_losses_before;

/// Returns the loss that precedes the snapshot `newest`, and the last change of its etcd cluster
/// that can be restored. Neither `listed` nor `manifests` is read again.
///
/// Errors are ignored, because a fault of the change archive must not hide the snapshots.
pub async fn read_loss_and_last_change(
    repository: &Repository,
    listed: ClusterOverview,
    manifests: &[LoadedManifest],
    newest: &Manifest,
    now: DateTime<Utc>,
) -> (Option<Loss>, Option<LastChange>) {
    let ClusterOverview { overview, archive, is_partial, .. } = listed;
    let may_have_archive = is_partial || !overview.segments.is_empty();
    let has_older_snapshots = overview.snapshots > overview.listing.ids.len() as u64;

    let mut search =
        BackupCacheLoader::new(repository, &newest.cluster, now).with_listing(&overview.listing);
    if !is_partial {
        search.cache.add_tails(archive);
    }
    for loaded in manifests {
        search.cache.add(ObjectContent::Manifest(loaded.manifest.id, Box::new(Ok(loaded.clone()))));
    }

    let loss = load_losses_before(&mut search, may_have_archive, newest).await.first().copied();
    let has_no_timeline = search.cache.timeline_ids().is_ok_and(<[_]>::is_empty);
    if !may_have_archive || has_no_timeline || newest.cluster_id.is_none() {
        return (loss, None);
    }

    let mut last = Box::pin(Finder::archived_until_in(&mut search, newest.cluster_id)).await;
    if matches!(last, Ok(None)) && has_older_snapshots {
        // The only base snapshot may be one that the overview has left out.
        search.cache.forget_listings();
        last = Box::pin(Finder::archived_until_in(&mut search, newest.cluster_id)).await;
    }
    (loss, last.unwrap_or_default())
}
