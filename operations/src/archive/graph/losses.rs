//! Finds the rollback or reset that a user of a recovery point must know about.
//!
//! The cluster ID does not reveal such a loss, because an etcd that starts on an empty directory
//! with the same flags has the same ID.

use chrono::{DateTime, Utc};
use etcdr_repository::SnapshotName;
use etcdr_repository::lineages::LOSS_WARNING_PERIOD;
use etcdr_schemas::Revision;
use etcdr_schemas::lineage::{BreakKind, State};
use etcdr_schemas::stream::HistoryId;

use super::CacheQueryResult;
use super::base_snapshots::manifest_if_same_cluster;
use super::breaks::break_since;
use super::recovery_point::{FoundMoment, LastChange, MomentName, OtherSide};
use super::staleness::last_change_of_timeline;
use super::timelines::{Timeline, TimelineTransition};
use crate::setup::trust::known::ClusterBackupCache;

/// The maximum number of breaks between timelines that are examined.
const MAX_SEARCHED_BREAKS: usize = 16;

/// A rollback or reset between two timelines.
#[derive(Debug, Clone)]
pub(in crate::archive) struct ArchivedLoss {
    /// The last archived change before the loss.
    pub(in crate::archive) last: LastChange,
    /// The pinned name of the last recovery point before the loss.
    name: SnapshotName,
    /// The timelines before and after the loss.
    timelines: (Timeline, Timeline),
    /// Whether the base snapshot after the loss has a lineage record.
    is_recorded: bool,
    is_bumped: bool,
    is_reset: bool,
}

impl ArchivedLoss {
    /// Returns `true` if the alarm is still active for a cluster that has reached this revision.
    fn is_reported(&self, reached: Revision, now: DateTime<Utc>) -> bool {
        self.last.should_report_loss(Some(reached), now)
            || self.is_recorded && now - self.seen_at() < LOSS_WARNING_PERIOD
    }

    fn seen_at(&self) -> DateTime<Utc> {
        self.timelines.1.base_snapshot.time()
    }
}

/// Adds to `point` the loss that precedes it, if there is one.
pub(super) fn add_preceding_loss(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    point: FoundMoment,
) -> CacheQueryResult<FoundMoment> {
    let Some(loss) = find_loss_before(cache, timelines, point.history)? else { return Ok(point) };

    let is_active = is_alarm_active(cache, timelines, &point, &loss)?;
    let (previous, _) = loss.timelines;
    let fits_both_sides = matches!(point.name, MomentName::Revision(_))
        && (previous.base_snapshot.revision()..loss.last.revision).contains(&point.revision);
    let same_revision =
        fits_both_sides.then(|| SnapshotName::in_timeline(point.revision, previous.id));
    let other_side = OtherSide::Before { last: loss.last, name: loss.name, same_revision };
    Ok(FoundMoment {
        set_back: (is_active && point.name == MomentName::Now).then_some(loss.last),
        other_side: Some(Box::new((other_side, is_active))),
        ..point
    })
}

/// Adds to `point` that the timeline `next`, which follows a break, may have other data at the same
/// revision. `base` is the state of the base snapshot of `next`.
pub(super) fn add_reused_revision(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    (next, base): (&Timeline, &State),
    point: FoundMoment,
) -> CacheQueryResult<FoundMoment> {
    let shared_until = break_since(point.base, base).and_then(|origin| origin.shared_until);
    let is_reused = Some(point.revision) > shared_until.max(Some(Revision::FIRST))
        && Some(point.revision) >= base.compact_revision
        && point.revision <= base.revision;
    if !is_reused {
        return Ok(point);
    }
    let Some(loss) = find_loss_before(cache, timelines, next.id)? else { return Ok(point) };

    let is_active = loss.is_recorded && is_alarm_active(cache, timelines, &point, &loss)?;
    let other_side = OtherSide::After(SnapshotName::in_timeline(point.revision, next.id));
    Ok(FoundMoment { other_side: Some(Box::new((other_side, is_active))), ..point })
}

/// Returns `true` if `loss` is still reported, and the cluster has not been restored since.
fn is_alarm_active(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    point: &FoundMoment,
    loss: &ArchivedLoss,
) -> CacheQueryResult<bool> {
    let Some(newest) = timelines.last() else { return Ok(false) };
    let reached = if point.name == MomentName::Now {
        point.revision
    } else {
        last_point_of(cache, newest)?.revision
    };
    Ok(loss.is_reported(reached, cache.now) && find_loss(cache, timelines)?.is_some())
}

/// Like [`find_loss`], but ignores the timelines after `history`.
fn find_loss_before(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    history: HistoryId,
) -> CacheQueryResult<Option<ArchivedLoss>> {
    let index = timelines.iter().position(|timeline| timeline.id == history);
    find_loss(cache, timelines.get(..=index.unwrap_or_default()).unwrap_or_default())
}

/// Returns the most recent loss between `timelines`, unless the cluster has been restored since.
pub(in crate::archive) fn find_loss(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
) -> CacheQueryResult<Option<ArchivedLoss>> {
    let pairs = timelines.iter().zip(timelines.iter().skip(1)).rev();
    let breaks = pairs.filter(|(previous, timeline)| {
        timeline.diverged_from_previous || previous.id.cluster_id != timeline.id.cluster_id
    });

    let mut chosen: Option<ArchivedLoss> = None;
    for (previous, timeline) in breaks.take(MAX_SEARCHED_BREAKS) {
        let loss = match examine_break(cache, previous, timeline)? {
            Ok(loss) => loss,
            Err(TimelineTransition::Restored) => break,
            Err(_) => continue,
        };
        if let Some(later) = &chosen {
            if later.seen_at() - loss.seen_at() >= LOSS_WARNING_PERIOD {
                break;
            }
            // A restore soon after a loss is the response to it.
            if later.is_bumped {
                return Ok(None);
            }
            // If etcd restarted empty twice, the data is on the far side of the first break.
            if !loss.is_reset {
                break;
            }
        }
        chosen = Some(loss);
    }
    Ok(chosen)
}

/// Returns the loss between two consecutive timelines, or else their relation.
fn examine_break(
    cache: &ClusterBackupCache,
    previous: &Timeline,
    timeline: &Timeline,
) -> CacheQueryResult<Result<ArchivedLoss, TimelineTransition>> {
    let base = manifest_if_same_cluster(cache, timeline, &timeline.base_snapshot)?;
    let base = base.map(|loaded| State::from_manifest(&loaded.manifest));
    let mut last = last_point_of(cache, previous)?;
    last.revision = last.revision.min(previous.last_valid_revision);
    let mut name = SnapshotName::in_timeline(last.revision, previous.id);

    // Snapshots may have continued after archiving had stopped.
    let origin = base.as_ref().and_then(|base| break_since(previous.base_snapshot, base));
    if let Some(origin) = origin
        && origin.previous_cluster_id == Some(last.cluster_id)
        && origin.previous.revision() > last.revision
    {
        last.revision = origin.previous.revision();
        last.at = origin.previous.time();
        name = origin.previous.into();
    }

    let transition =
        TimelineTransition::classify(timeline, base.as_ref(), (previous.base_snapshot, &last));
    let TimelineTransition::RolledBack { is_bumped } = transition else {
        return Ok(Err(transition));
    };
    let is_empty = timeline.base_snapshot.revision() <= Revision::FIRST;
    Ok(Ok(ArchivedLoss {
        last,
        name,
        timelines: (*previous, *timeline),
        is_recorded: base.is_some_and(|base| base.record().is_some()),
        is_bumped,
        is_reset: is_empty || origin.is_some_and(|origin| origin.kind == BreakKind::Reset),
    }))
}

/// Returns the last change of a timeline, or its base snapshot if it has no changes.
fn last_point_of(cache: &ClusterBackupCache, timeline: &Timeline) -> CacheQueryResult<LastChange> {
    let base = timeline.base_snapshot;
    let start = LastChange {
        cluster_id: timeline.id.cluster_id,
        revision: base.revision(),
        at: base.time(),
    };
    Ok(last_change_of_timeline(cache, timeline.id)?.unwrap_or(start))
}
