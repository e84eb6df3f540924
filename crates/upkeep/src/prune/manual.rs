//! Adds the rules for deletions that a user starts, possibly on a host without an agent.

use chrono::{DateTime, Utc};
use etcdr_backup::archive;
use etcdr_repository::{Error as RepositoryError, Repository};
use etcdr_schemas::report::DeleteReport;
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterName, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::memory::Memory;

use crate::Error;

/// Returns how long a prune on this host must keep archived changes.
///
/// This host may not have the agents' configuration, so the longer of this host's period and the
/// agents' period applies.
///
/// # Errors
/// Fails if the storage backend fails.
pub async fn archive_retention(
    settings: &Settings,
    repository: &Repository,
    cluster: &ClusterName,
    now: DateTime<Utc>,
) -> Result<Span, RepositoryError> {
    let repository = &repository.with_confirmed_listings();
    let agent_retention = archive::infer_agent_retention(repository, cluster, now).await?;
    Ok(settings.config.stream.keep.span().max(agent_retention))
}

/// Deletes snapshots, and removes them from the local state so that this host does not report them
/// as missing.
///
/// # Errors
/// Returns the errors of [`delete`](super::delete). On error, the local state is unchanged.
pub async fn delete_and_forget(
    settings: &Settings,
    repository: &Repository,
    cluster: &ClusterName,
    ids: &[SnapshotId],
    force: bool,
    now: DateTime<Utc>,
) -> Result<DeleteReport, Error> {
    let report = super::delete(repository, cluster, ids, force, now).await?;
    Memory::from_settings(settings).forget(ids);
    Ok(report)
}
