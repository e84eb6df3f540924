//! Reads the evidence that the change archive adds to the lineages of the snapshots.
//!
//! No fault of the archive prevents listing or restoring snapshots, so errors are only logged.

use chrono::{DateTime, Utc};
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_repository::{Listing, Loss, Repository};
use etcdr_schemas::ClusterName;
use etcdr_schemas::manifest::Manifest;

use crate::archive::graph::ends;
use crate::backup_cache::{BackupCacheLoader, ObjectContent};
use crate::setup::trust::memory::Memory;
use crate::setup::trust::memory::changes::MissingChanges;

/// Returns the start and the end of each timeline, oldest first.
pub(crate) async fn read_timelines(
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

/// Returns the loss that precedes a snapshot. The archive is not read unless `may_have_archive`.
pub(crate) async fn read_loss_before(
    repository: &Repository,
    (listing, may_have_archive): (&Listing, bool),
    manifest: &Manifest,
    now: DateTime<Utc>,
) -> Option<Loss> {
    let mut loader =
        BackupCacheLoader::new(repository, &manifest.cluster, now).with_listing(listing);
    load_loss_before(&mut loader, may_have_archive, manifest).await
}

/// Like [`read_loss_before`], with a cache that may already have some of the objects.
pub(super) async fn load_loss_before(
    loader: &mut BackupCacheLoader<'_>,
    may_have_archive: bool,
    manifest: &Manifest,
) -> Option<Loss> {
    let decide =
        |cache: &_| ends::losses_before(cache, manifest).map(|losses| losses.first().copied());
    if may_have_archive {
        match loader.load_until_decided(decide).await {
            Ok(loss) => return loss,
            Err(error) => tracing::warn!(%error, "cannot read the change archive"),
        }
    }

    loader.cache.add(ObjectContent::TimelineListing(Vec::new()));
    loader.load_until_decided(decide).await.ok().flatten()
}
