//! Finds the timelines that go beyond a point of another one.
//!
//! An agent keeps writing to its timeline until it notices a newer one, and the two sides of a
//! split each write to their own. The newest timeline therefore need not have the last change.

use etcdr_repository::lineages::evidence::{Findings, Placement, leaves_timeline};
use etcdr_schemas::lineage::State;
use etcdr_schemas::stream::TimelineAnswer::Lacks;
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects};

use super::CacheQueryResult;
use super::records::{compare_timelines, compare_with_snapshot};
use super::timeline_end::find_timeline_end;
use super::timelines::Timeline;

/// The maximum number of other timelines that are compared with a point.
const MAX_OVERLAPPING_TIMELINES: usize = 4;

/// A state that a plan restores.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reached<'a> {
    pub(super) base: SnapshotId,
    pub(super) revision: Revision,
    /// The timeline of the plan, or `None` for a snapshot outside all timelines.
    pub(super) timeline: Option<&'a Timeline>,
}

/// Returns the other timelines that pass through `reached`, and were extended beyond it after its
/// snapshot was taken. Changes that were received earlier can be from before a rollback.
pub(super) fn further_timelines<'a>(
    cache: &ClusterBackupCache,
    timelines: &'a [Timeline],
    reached: Reached<'_>,
) -> CacheQueryResult<Vec<&'a Timeline>> {
    let mut others: Vec<_> = timelines.iter().rev().collect();
    others.retain(|it| reached.timeline.is_none_or(|own| own.id != it.id));
    let Some(base) = cache.state(&reached.base)? else { return Ok(Vec::new()) };
    others.retain(|it| Some(it.id.cluster_id) == base.cluster_id);
    others.truncate(MAX_OVERLAPPING_TIMELINES);
    let ends = others
        .into_iter()
        .map(|it| Ok(find_timeline_end(cache, it.id)?.map(|end| (it, end.header))));

    let mut further = Vec::new();
    for (timeline, end) in UncachedObjects::collect_all(ends)?.into_iter().flatten() {
        let has_no_break = |_: &SnapshotId| {
            reached.timeline.is_some_and(|own| own.replaced_at == timeline.replaced_at)
        };
        let next = timeline.continuation_snapshot.filter(has_no_break);
        let since = next.map_or(reached.base, |next| next.min(reached.base)).time();
        if end.last.min(timeline.last_valid_revision) > reached.revision
            && end.to >= since
            && passes_through(cache, (timeline, end.last), (reached, base), next.is_some())?
        {
            further.push(timeline);
        }
    }
    Ok(further)
}

/// Returns `true` if `timeline`, which ends at `end`, has the records of `reached`. If none can be
/// compared, that is assumed if it contains the snapshot `base`, or `is_continued` without a break.
fn passes_through(
    cache: &ClusterBackupCache,
    (timeline, end): (&Timeline, Revision),
    (reached, base): (Reached<'_>, &State),
    is_continued: bool,
) -> CacheQueryResult<bool> {
    let archived = timeline.archived(None);
    let lacked = archived.answer(base, Lacks);
    // The cluster was behind, and nothing shows that the timeline has been extended since.
    if lacked > Some(reached.revision) && lacked >= Some(end) {
        return Ok(false);
    }

    let contains_base = timeline.place(base, base.revision).is_proved();
    let same_records = match reached.timeline.filter(|_| reached.revision > base.revision) {
        Some(own) => compare_timelines(cache, [timeline, own], reached.revision)?,
        // Every timeline continues an empty cluster.
        None if contains_base || base.revision <= Revision::FIRST => Some(true),
        None => compare_with_snapshot(cache, timeline, &reached.base, reached.revision)?,
    };
    let findings = Findings { same_records, ..Findings::default() };
    let placement = archived.place(base, reached.revision, findings);
    Ok(placement.is_proved() || placement == Placement::Unknown && (contains_base || is_continued))
}

/// Returns `true` if a snapshot was taken from an etcd cluster that has no timeline, or that was
/// rolled back after its newest timeline ended. `newest_base` is the snapshot that the end of the
/// newest timeline is restored from.
pub(super) fn is_outside_timelines(
    cache: &ClusterBackupCache,
    id: &SnapshotId,
    timelines: &[Timeline],
    newest_base: Option<SnapshotId>,
) -> CacheQueryResult<bool> {
    let Some(state) = cache.state(id)?.filter(|it| it.cluster_id.is_some()) else {
        return Ok(false);
    };
    let own = timelines.iter().rfind(|it| Some(it.id.cluster_id) == state.cluster_id);
    let Some(timeline) = own else { return Ok(true) };
    let first = timeline.base_snapshot;
    if id.time() < first.time() || timeline.place(state, id.revision()).is_proved() {
        return Ok(false);
    }

    // Two snapshots from the same second can be in either order, and a clock may have gone back.
    let precedes = |start: &State| {
        if id.time() == first.time() {
            return timeline.place(state, id.revision()).is_possible()
                && !leaves_timeline(state, start);
        }
        start.record().is_some_and(|start| {
            start.checks.iter().any(|check| check.snapshot == *id)
                || state.record().is_some_and(|own| own.id == start.id && own.number < start.number)
        })
    };
    let is_pruned = cache.state(&first)?.is_none();
    let start = newest_base.filter(|base| is_pruned && base.time() < id.time()).unwrap_or(first);
    Ok(!(cache.state(&start)?.is_some_and(precedes)
        || timeline.place_by_manifests(cache, (id, id.revision()), &start)?.is_possible()
            && timeline.place_by_records(cache, id, id.revision())?.is_possible()))
}
