//! Checks the nearest recovery points that a failed search names.
//!
//! A search takes them from the timelines, whose records outlive their snapshots and changes.

use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects};

use super::base_snapshots::Candidates;
use super::recovery_point::{FoundPoint, PointName, SearchScope};
use super::search::find_recovery_point;
use super::timelines::Timeline;
use super::{CacheQueryError, CacheQueryResult, separate_cache_misses};
use crate::Error;

/// Returns `result`. If it is [`Error::NotCovered`], an expired earlier point is left out, and an
/// expired later one gives way to the next snapshot.
pub(in crate::archive) fn without_expired_points(
    cache: &ClusterBackupCache,
    scope: SearchScope,
    result: CacheQueryResult<Option<FoundPoint>>,
) -> CacheQueryResult<Option<FoundPoint>> {
    let Err(CacheQueryError::Failed(Error::NotCovered { wanted, mut before, mut after })) = result
    else {
        return result;
    };
    let mut timelines = Timeline::load_all(cache, scope.cluster_id())?;
    timelines.retain(|timeline| scope.includes(timeline.id));

    if let Some(revision) = before
        && has_expired(cache, &timelines, scope, revision)?
    {
        before = None;
    }
    if let Some(revision) = after
        && has_expired(cache, &timelines, scope, revision)?
    {
        let snapshots = cache.snapshots()?.ids.iter();
        let own = snapshots.filter(|id| timelines.iter().any(|timeline| timeline.is_in_window(id)));
        after = own.map(SnapshotId::revision).filter(|later| *later > revision).min();
    }
    Err(Error::NotCovered { wanted, before, after }.into())
}

/// Returns `true` if the timeline of `revision` has no base snapshot for it, and no other plan
/// leads there.
fn has_expired(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    scope: SearchScope,
    revision: Revision,
) -> Result<bool, UncachedObjects> {
    let own = timelines.iter().rfind(|timeline| timeline.base_snapshot.revision() <= revision);
    let Some(own) = own else { return Ok(false) };
    if !Candidates::new(own, &cache.snapshots()?.ids, revision).in_window.is_empty() {
        return Ok(false);
    }
    let found = find_recovery_point(cache, None, PointName::Revision(revision), scope);
    Ok(matches!(separate_cache_misses(found)?, Err(Error::NotCovered { .. })))
}
