//! Detects that a recovery point is older than the user intended, because archived changes were
//! deleted.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, SnapshotName};
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{ClusterId, Revision};
use etcdr_setup::backup_cache::{ClusterBackupCache, is_corrupt_or_unsigned};
use etcdr_setup::trust::memory::changes::{
    MissingChanges, SeenChangeArchive, compare_with_local_state,
};

use super::CacheQueryResult;
use super::recovery_point::{FoundPoint, LastChange, PointName, SearchScope};
use super::timeline_end::find_timeline_end;
use crate::Error;

/// The cluster state that a restore would use in place of the requested recovery point.
#[derive(Debug, Clone, Copy)]
struct FallbackClusterState {
    cluster_id: Option<ClusterId>,
    revision: Revision,
    time: DateTime<Utc>,
}

impl FallbackClusterState {
    fn from_recovery_point(point: &FoundPoint) -> Self {
        let snapshot_time = point.base.time();
        Self {
            cluster_id: Some(point.timeline.cluster_id),
            revision: point.revision,
            time: point.at.map_or(snapshot_time, |at| at.max(snapshot_time)),
        }
    }

    /// Returns `true` if the missing changes came after this position and are needed to reach
    /// `name`.
    fn is_missing_changes(self, missing: &MissingChanges, name: PointName) -> bool {
        let Self { cluster_id, revision, time: at } = self;
        let is_exact = name == PointName::Revision(revision);
        !is_exact
            && may_precede_recovery_point(missing, name)
            && !missing.is_before(cluster_id, revision, at)
    }
}

/// Returns `true` if the recovery point `name` lies after the start of the timeline of the
/// changes.
fn may_precede_recovery_point(changes: &MissingChanges, name: PointName) -> bool {
    match name {
        PointName::Now => true,
        PointName::Revision(revision) => revision > changes.base.revision(),
        PointName::At(time) => time >= changes.base.time(),
    }
}

/// Returns `true` if the recovery point `name` lies within the missing changes.
fn covers_recovery_point(changes: &MissingChanges, name: PointName) -> bool {
    match name {
        PointName::Now => true,
        PointName::Revision(revision) => (changes.first..=changes.last).contains(&revision),
        PointName::At(time) => (changes.base.time()..=changes.at).contains(&time),
    }
}

/// Returns `true` if `result` may lead to an older state than requested: the newest remaining
/// point, or the snapshot before the requested point. Other errors have their own cause.
fn may_restore_older_state(name: PointName, result: &Result<Option<FoundPoint>, Error>) -> bool {
    match result {
        Ok(Some(_)) => name == PointName::Now,
        Ok(None) => true,
        Err(error) => name != PointName::Now && matches!(error, Error::NotCovered { .. }),
    }
}

/// Returns `result`, unless the local state shows that changes needed for the requested point have
/// been deleted. In that case, `result` would be an older state, and this fails with
/// [`Error::Gone`].
pub(super) fn reject_if_changes_missing(
    cache: &ClusterBackupCache,
    seen: &SeenChangeArchive,
    (name, scope): (PointName, SearchScope),
    result: Result<Option<FoundPoint>, Error>,
) -> CacheQueryResult<Option<FoundPoint>> {
    let is_possibly_older = may_restore_older_state(name, &result);
    if !is_possibly_older && result.is_err() {
        return Ok(result?);
    }

    // Compare even if nothing can be missing, because the caller records the comparison in the
    // local state.
    let mut missing = compare_with_local_state(cache, seen)?.missing_changes;
    missing.retain(|changes| scope.includes(changes.timeline));
    if missing.is_empty() || !is_possibly_older {
        return Ok(result?);
    }

    let fallback = match &result {
        Ok(Some(point)) => Some(FallbackClusterState::from_recovery_point(point)),
        Ok(None) => fallback_snapshot_state(cache, name, scope.cluster_id())?,
        Err(_) => None,
    };
    let is_needed = |changes: &MissingChanges| match (&result, fallback) {
        (Err(_), _) => covers_recovery_point(changes, name),
        (Ok(_), Some(fallback)) => fallback.is_missing_changes(changes, name),
        (Ok(_), None) => may_precede_recovery_point(changes, name),
    };
    let Some(lost) = missing.into_iter().find(is_needed) else { return Ok(result?) };

    let before = match result {
        Ok(point) => point.map(|point| point.revision),
        Err(Error::NotCovered { before, .. }) => before,
        Err(_) => None,
    };
    Err(Error::Gone { wanted: name.to_string(), before, gone: Box::new(lost) }.into())
}

/// Returns the position of the snapshot that `name` resolves to if no changes are archived.
fn fallback_snapshot_state(
    cache: &ClusterBackupCache,
    name: PointName,
    cluster_id: Option<ClusterId>,
) -> CacheQueryResult<Option<FallbackClusterState>> {
    let suffix = cluster_id.map(|id| format!("@{id}")).unwrap_or_default();
    let name: SnapshotName = format!("{name}{suffix}").parse().map_err(Error::from)?;
    let id = match cache.resolve_snapshot_name(&name)? {
        Ok(id) => id,
        Err(error) if is_corrupt_or_unsigned(error) => return Ok(None),
        Err(error) if matches!(**error, RepositoryError::UnknownSnapshot { .. }) => {
            return Ok(None);
        }
        Err(error) => return Err(error.clone().into()),
    };

    let loaded = cache.manifest(id)?.as_ref().map_err(Clone::clone)?;
    Ok(Some(FallbackClusterState {
        cluster_id: loaded.manifest.cluster_id,
        revision: id.revision(),
        time: id.time(),
    }))
}

/// Returns the last change of a timeline, or `None` if the timeline has no changes.
pub(in crate::archive) fn last_change_of_timeline(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
) -> CacheQueryResult<Option<LastChange>> {
    let header = find_timeline_end(cache, timeline)?.map(|end| end.header);
    let cluster_id = timeline.cluster_id;
    Ok(header.map(|header| LastChange { cluster_id, revision: header.last, at: header.to }))
}
