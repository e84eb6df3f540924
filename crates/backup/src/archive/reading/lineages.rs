//! Reads the evidence that the change archive adds to the lineages of the snapshots.
//!
//! No fault of the archive prevents listing or restoring snapshots, so errors are only logged.

use chrono::{DateTime, Utc};
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_repository::{Listing, Loss, Repository};
use etcdr_schemas::ClusterName;
use etcdr_schemas::manifest::Manifest;
use etcdr_setup::backup_cache::{BackupCacheLoader, ObjectContent};
use etcdr_setup::trust::memory::Memory;
use etcdr_setup::trust::memory::changes::MissingChanges;

use crate::archive::graph::ends;

/// Returns the start and the end of each timeline, oldest first.
pub async fn read_timelines(
    repository: &Repository,
    cluster: &ClusterName,
) -> Vec<ArchivedTimeline> {
    let timelines = BackupCacheLoader::decide(repository, cluster, ends::archived_timelines).await;
    timelines
        .inspect_err(|error| tracing::warn!(%error, "cannot read the change archive"))
        .unwrap_or_default()
}

/// Returns the results of [`read_timelines`] and [`Memory::missing_changes`], from one set of
/// listings.
pub(crate) async fn read_timelines_and_missing_changes(
    repository: &Repository,
    cluster: &ClusterName,
    listing: &Listing,
    memory: &Memory,
    now: DateTime<Utc>,
) -> (Vec<ArchivedTimeline>, Vec<MissingChanges>) {
    let mut loader = BackupCacheLoader::new(repository, cluster, now).with_listing(listing);
    let missing = memory.find_missing_changes(&mut loader).await;
    let timelines = loader.load_until_decided(ends::archived_timelines).await;
    if let Some(error) = timelines.as_ref().err().or(missing.as_ref().err()) {
        tracing::warn!(%error, "cannot read the change archive");
    }
    (timelines.unwrap_or_default(), missing.unwrap_or_default())
}

/// Returns the losses that precede a snapshot, the most important first.
pub async fn read_losses_before(
    repository: &Repository,
    listing: &Listing,
    manifest: &Manifest,
    now: DateTime<Utc>,
) -> Vec<Loss> {
    let mut loader =
        BackupCacheLoader::new(repository, &manifest.cluster, now).with_listing(listing);
    load_losses_before(&mut loader, true, manifest).await
}

/// Like [`read_losses_before`], with a cache that may already have some of the objects. The archive
/// is not read unless `may_have_archive`.
pub(super) async fn load_losses_before(
    loader: &mut BackupCacheLoader<'_>,
    may_have_archive: bool,
    manifest: &Manifest,
) -> Vec<Loss> {
    let decide = |cache: &_| ends::losses_before(cache, manifest);
    if may_have_archive {
        match loader.load_until_decided(decide).await {
            Ok(losses) => return losses,
            Err(error) => tracing::warn!(%error, "cannot read the change archive"),
        }
    }

    loader.cache.add(ObjectContent::TimelineListing(Vec::new()));
    loader.load_until_decided(decide).await.unwrap_or_default()
}
