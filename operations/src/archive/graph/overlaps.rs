//! Finds the timelines that go beyond a point of another one.
//!
//! An agent keeps writing to its timeline until it notices a newer one, and the two sides of a
//! split each write to their own. The newest timeline therefore need not have the last change.

use etcdr_repository::LoadedManifest;
use etcdr_schemas::lineage::State;
use etcdr_schemas::{Revision, SnapshotId};

use super::CacheQueryResult;
use super::base_snapshots::{manifest_if_same_cluster, place_by_records, source_cluster_id};
use super::evidence::{Findings, Placement, contained_until, lacked_revision, place};
use super::records::{compare_timelines, compare_with_snapshot};
use super::timeline_end::find_timeline_end;
use super::timelines::Timeline;
use crate::backup_cache::{ClusterBackupCache, UncachedObjects};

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
    let is_other = |it: &&Timeline| reached.timeline.is_none_or(|own| own.id != it.id);
    if !timelines.iter().any(|it| is_other(&it)) {
        return Ok(Vec::new());
    }
    let Ok(base) = cache.manifest(&reached.base)? else { return Ok(Vec::new()) };
    let cluster_id = source_cluster_id(&base.manifest);
    let others = timelines.iter().rev().filter(is_other);
    let others = others.filter(|it| Some(it.id.cluster_id) == cluster_id);
    let ends = others
        .take(MAX_OVERLAPPING_TIMELINES)
        .map(|timeline| Ok(find_timeline_end(cache, timeline.id)?.map(|end| (timeline, end.head))));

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
    (reached, base): (Reached<'_>, &LoadedManifest),
    is_continued: bool,
) -> CacheQueryResult<bool> {
    let state = State::from_manifest(&base.manifest);
    let lacked = lacked_revision(timeline, &state);
    // The cluster was behind, and nothing shows that the timeline has been extended since.
    if lacked > Some(reached.revision) && lacked >= Some(end) {
        return Ok(false);
    }

    let contains_base = contained_until(timeline, &state) >= Some(state.revision);
    let same_records = match reached.timeline.filter(|_| reached.revision > state.revision) {
        Some(own) => compare_timelines(cache, [timeline, own], reached.revision)?,
        // Every timeline continues an empty cluster.
        None if contains_base || state.revision <= Revision::FIRST => Some(true),
        None => compare_with_snapshot(cache, timeline, base, reached.revision)?,
    };
    let findings = Findings { same_records, ..Findings::default() };
    let placement = place(timeline, &state, reached.revision, findings);
    Ok(placement.is_proved() || placement == Placement::Unknown && (contains_base || is_continued))
}

/// Returns `true` if an agent kept archiving the same cluster into `timeline` after the next
/// timeline had started. Those changes may be the only copy.
pub(super) fn overlaps_next_timeline(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
) -> CacheQueryResult<bool> {
    let Some(next) = timeline.continuation_snapshot.filter(|_| timeline.replaced_at.is_none())
    else {
        return Ok(false);
    };
    let end = find_timeline_end(cache, timeline.id)?;
    if !end.is_some_and(|end| end.head.last > next.revision() && end.head.to >= next.time()) {
        return Ok(false);
    }

    let Some(snapshot) = manifest_if_same_cluster(cache, timeline, &next)? else {
        return Ok(false);
    };
    Ok(place_by_records(cache, timeline, snapshot, next.revision())?.has_same_data() != Some(false))
}
