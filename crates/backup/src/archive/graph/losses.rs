//! Adds to a recovery point the other side of a rollback or reset, which its name may have meant.

use etcdr_repository::lineages::evidence::break_since;
use etcdr_repository::{Loss, SnapshotName};
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects};

use super::recovery_point::{FoundPoint, LastChange, OtherSide, PointName};
use super::timelines::Timeline;
use super::{CacheQueryResult, ends};

/// Adds to `point` the loss that precedes it, if there is one.
pub(super) fn add_preceding_loss(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    point: FoundPoint,
) -> CacheQueryResult<FoundPoint> {
    let mut alarms = losses_before(cache, &point.base)?;
    let Some(loss) = alarms.first().copied() else { return Ok(point) };
    alarms.retain(|loss| loss.is_active);

    let has_revision = |timeline: &&Timeline| {
        Some(timeline.id.cluster_id) == loss.cluster_id
            && timeline.id != point.timeline
            && timeline.base_snapshot.time() <= loss.time()
            && (timeline.base_snapshot.revision()..loss.revision()).contains(&point.revision)
    };
    let same_revision = timelines
        .iter()
        .rfind(has_revision)
        .filter(|_| matches!(point.name, PointName::Revision(_)))
        .map(|timeline| SnapshotName::in_timeline(point.revision, timeline.id));

    let is_reported = loss.is_active && point.name == PointName::Now;
    Ok(FoundPoint {
        set_back: LastChange::before(&loss).filter(|_| is_reported),
        other_side: Some(Box::new((OtherSide::Before { loss, same_revision }, loss.is_active))),
        alarms,
        ..point
    })
}

/// Adds to `point` that the timeline `next`, which follows a break, may have other data at the same
/// revision.
pub(super) fn add_reused_revision(
    cache: &ClusterBackupCache,
    next: &Timeline,
    point: FoundPoint,
) -> CacheQueryResult<FoundPoint> {
    let Some(base) = cache.state(&next.base_snapshot)? else { return Ok(point) };
    let shared_until = break_since(point.base, base).and_then(|origin| origin.shared_until);
    let is_reused = Some(point.revision) > shared_until.max(Some(Revision::FIRST))
        && Some(point.revision) >= base.compact_revision
        && point.revision <= base.revision;
    if !is_reused {
        return Ok(point);
    }

    let losses = losses_before(cache, &next.base_snapshot)?;
    let Some(loss) = losses.first() else { return Ok(point) };
    let is_active = loss.is_active && base.record().is_some();
    let other_side = OtherSide::After(SnapshotName::in_timeline(point.revision, next.id));
    Ok(FoundPoint { other_side: Some(Box::new((other_side, is_active))), ..point })
}

/// Returns the last change before the loss that precedes the newest snapshot.
pub(in crate::archive) fn last_lost_change(
    cache: &ClusterBackupCache,
) -> Result<Option<LastChange>, UncachedObjects> {
    let Some(newest) = cache.snapshots()?.ids.first() else { return Ok(None) };
    Ok(losses_before(cache, newest)?.first().and_then(LastChange::before))
}

fn losses_before(
    cache: &ClusterBackupCache,
    snapshot: &SnapshotId,
) -> Result<Vec<Loss>, UncachedObjects> {
    let Ok(loaded) = cache.manifest(snapshot)? else { return Ok(Vec::new()) };
    ends::losses_before(cache, &loaded.manifest)
}
