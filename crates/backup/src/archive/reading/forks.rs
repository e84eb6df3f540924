//! Reports the forks that hold the only copy of their writes.

use chrono::{DateTime, Utc};
use etcdr_repository::lineages::LOSS_WARNING_PERIOD;
use etcdr_repository::{Error as RepositoryError, Repository, SnapshotName};
use etcdr_schemas::{ClusterName, Revision};
use etcdr_setup::backup_cache::{BackupCacheLoader, ClusterBackupCache, UncachedObjects};

use crate::archive::graph::forks::Fork;
use crate::archive::graph::recovery_point::PointName;
use crate::archive::graph::{search, separate_cache_misses};

/// The maximum number of forks that are reported, newest first.
const MAX_REPORTED_FORKS: usize = 16;

/// Changes that an agent spooled and could not add to their timeline, and that no snapshot is
/// proved to contain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForkedChanges {
    /// The name that restores the state after the changes.
    pub name: SnapshotName,
    /// The agent that read the changes.
    pub agent: String,
    /// The first revision.
    pub first: Revision,
    /// The last revision.
    pub last: Revision,
    /// When the last change was received.
    pub at: DateTime<Utc>,
    /// When the fork was stored.
    pub stored_at: DateTime<Utc>,
    /// Whether the changes are proved to differ from the timeline's, or may be duplicates.
    pub differs: bool,
}

impl ForkedChanges {
    /// Returns `true` while the changes raise an alarm.
    #[must_use]
    pub fn is_alarm_active(&self, now: DateTime<Utc>) -> bool {
        self.differs && now - self.stored_at < LOSS_WARNING_PERIOD
    }

    /// Describes the changes in a sentence without its final period.
    #[must_use]
    pub fn describe(&self) -> String {
        let Self { agent, first, last, .. } = self;
        let relation = if self.differs { "differ from" } else { "could not be compared with" };
        format!(
            "The changes that agent {agent} read at revisions {first} to {last} {relation} the \
             archived ones, and are stored separately"
        )
    }
}

/// Returns the forks of a cluster that can be restored and are not known to be in a snapshot.
/// Without forks, this takes one request.
///
/// # Errors
/// Fails if the storage backend is unavailable.
pub async fn forked_changes(
    repository: &Repository,
    cluster: &ClusterName,
) -> Result<Vec<ForkedChanges>, RepositoryError> {
    let ids = repository.forks(cluster).await?;
    let found = BackupCacheLoader::decide(repository, cluster, |cache| {
        let forks = UncachedObjects::collect_all(ids.iter().map(|id| Fork::load(cache, *id)))?;
        let mut forks: Vec<_> = forks.into_iter().flatten().collect();
        forks.sort_by_key(|fork| std::cmp::Reverse((fork.differs, fork.stored_at())));
        forks.truncate(MAX_REPORTED_FORKS);
        UncachedObjects::collect_all(forks.iter().map(|fork| describe_if_lost(cache, fork)))
    })
    .await?;
    Ok(found.into_iter().flatten().collect())
}

pub(in crate::archive) fn describe_if_lost(
    cache: &ClusterBackupCache,
    fork: &Fork,
) -> Result<Option<ForkedChanges>, UncachedObjects> {
    let start = PointName::Revision(fork.shared_until);
    let plan = separate_cache_misses(search::find_by_timeline_id(cache, fork.timeline, start))?;
    if plan.is_err() || fork.is_in_snapshot(cache)? {
        return Ok(None);
    }
    Ok(Some(ForkedChanges {
        name: fork.name(),
        agent: fork.end.writer.agent.clone(),
        first: Revision(fork.shared_until.0.saturating_add(1)),
        last: fork.end.last,
        at: fork.end.to,
        stored_at: fork.stored_at(),
        differs: fork.differs,
    }))
}
