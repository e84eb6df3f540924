//! Reads the record of one timeline from the repository.

use etcdr_repository::{Error as RepositoryError, Repository};
use etcdr_schemas::ClusterName;
use etcdr_schemas::stream::TimelineId;
use etcdr_setup::backup_cache::BackupCacheLoader;

use crate::archive::graph::timeline_records::{ResolvedTimelineRecord, read_or_rebuild_record};

/// Reads the record of a timeline from the repository. See [`read_or_rebuild_record`].
///
/// # Errors
/// Fails if the storage backend is unavailable.
pub async fn read_timeline_record(
    repository: &Repository,
    cluster: &ClusterName,
    timeline: TimelineId,
) -> Result<Option<ResolvedTimelineRecord>, RepositoryError> {
    BackupCacheLoader::decide(repository, cluster, |cache| read_or_rebuild_record(cache, timeline))
        .await
}
