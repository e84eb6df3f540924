//! Reads from a repository which snapshots the archived changes depend on.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_repository::{Error as RepositoryError, Repository};
use etcdr_schemas::{ClusterName, SnapshotId};
use etcdr_setup::backup_cache::{BackupCacheLoader, UncachedObjects};

use crate::archive::graph::retained::RetainedPlans;
pub use crate::archive::graph::retained::{KnownSnapshots, OldSegments};

/// Returns the snapshots that retention must keep because archived changes are replayed on them.
/// Segments in `expired` are ignored, whether or not they have been deleted yet.
///
/// # Errors
/// Fails if the storage backend is unavailable.
pub async fn required_snapshots(
    repository: &Repository,
    cluster: &ClusterName,
    snapshots: KnownSnapshots<'_>,
    expired: Option<&OldSegments>,
    now: DateTime<Utc>,
) -> Result<BTreeSet<SnapshotId>, RepositoryError> {
    Ok(snapshots.required_with_timelines(repository, cluster, expired, now).await?.0)
}

impl KnownSnapshots<'_> {
    /// Like [`required_snapshots`], but also returns the timelines, which can end a lineage.
    pub async fn required_with_timelines(
        self,
        repository: &Repository,
        cluster: &ClusterName,
        expired: Option<&OldSegments>,
        now: DateTime<Utc>,
    ) -> Result<(BTreeSet<SnapshotId>, Vec<ArchivedTimeline>), RepositoryError> {
        self.query_plans(repository, cluster, now, |plans| {
            Ok((plans.required_snapshots(expired)?, plans.archived))
        })
        .await
    }

    /// Returns the snapshots that are needed to restore the end of every lineage and fork.
    pub async fn needed_by_ends(
        self,
        repository: &Repository,
        cluster: &ClusterName,
        now: DateTime<Utc>,
    ) -> Result<BTreeSet<SnapshotId>, RepositoryError> {
        let forks = repository.forks(cluster).await?;
        self.query_plans(repository, cluster, now, |plans| plans.snapshots_of_ends(&forks)).await
    }

    /// Answers a query about the retained plans, and reads the objects that it requests.
    pub(super) async fn query_plans<T>(
        self,
        repository: &Repository,
        cluster: &ClusterName,
        now: DateTime<Utc>,
        query: impl Fn(RetainedPlans<'_>) -> Result<T, UncachedObjects>,
    ) -> Result<T, RepositoryError> {
        let loader = BackupCacheLoader::new(repository, cluster, now);
        let mut loader = loader.with_listing(&self.inventory.objects.listing());
        loader.load_until_decided(|cache| query(RetainedPlans::new(cache, self)?)).await
    }
}
