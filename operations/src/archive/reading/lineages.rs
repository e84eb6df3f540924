//! Reads the evidence that the change archive adds to the lineages of the snapshots.
//!
//! No fault of the archive prevents listing or restoring snapshots, so errors are only logged.

use chrono::{DateTime, Utc};
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_repository::{Identities, Listing, Loss, Repository};
use etcdr_schemas::ClusterName;
use etcdr_schemas::manifest::Manifest;

use crate::archive::graph::ends;
use crate::setup::trust::known::{BackupCacheLoader, ObjectContent};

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

/// Returns the loss that precedes a snapshot. The archive is not read unless `may_have_archive`.
pub(crate) async fn read_loss_before(
    repository: &Repository,
    (listing, may_have_archive): (&Listing, bool),
    manifest: &Manifest,
    now: DateTime<Utc>,
) -> Option<Loss> {
    let no_identities = Identities::none();
    let reader = BackupCacheLoader::new(repository, &manifest.cluster, &no_identities);
    let mut cache = reader.cache_with(listing, now);
    let decide =
        |cache: &_| ends::losses_before(cache, manifest).map(|losses| losses.first().copied());
    if may_have_archive {
        match Box::pin(reader.load_until_decided(&mut cache, decide)).await {
            Ok(loss) => return loss,
            Err(error) => tracing::warn!(%error, "cannot read the change archive"),
        }
    }

    cache.add(ObjectContent::TimelineListing(Vec::new()));
    Box::pin(reader.load_until_decided(&mut cache, decide)).await.ok().flatten()
}
