//! Chooses the snapshot from which a recovery point is rebuilt.
//!
//! Normally, changes are replayed on an earlier snapshot. A later snapshot can be used too, because
//! it contains all revisions since its last compaction. This closes most gaps in the archive.

use etcdr_repository::lineages::evidence::{Placement, Reason};
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects};

use super::CacheQueryResult;
use super::chains::segments_between;
use super::records::{can_read, decryptable_copy};
use super::timeline_end::find_timeline_end;
use super::timelines::Timeline;

/// The maximum number of manifests that are read for one recovery point. Imported snapshots are
/// skipped, because they may not belong to the timeline.
const MAX_MANIFEST_READS: usize = 16;

/// The maximum number of snapshots whose records are compared with a timeline that has no other
/// base, both within its time window and after it.
const MAX_COMPARED_BASES: usize = 4;

/// The snapshots whose IDs fit a timeline, by ascending revision. Restores, listings and `prune`
/// all choose their bases from them. Times only limit the search.
pub(in crate::archive) struct Candidates {
    pub(in crate::archive) in_window: Vec<SnapshotId>,
    /// A few that are tried if no other remains. They are dated after the next timeline started,
    /// but a clock may have been wrong, or an agent late.
    pub(super) late: Vec<SnapshotId>,
}

impl Candidates {
    pub(in crate::archive) fn new(
        timeline: &Timeline,
        snapshots: &[SnapshotId],
        up_to: Revision,
    ) -> Self {
        let first = timeline.base_snapshot;
        let revisions = first.revision()..=up_to;
        let mut ids = snapshots.to_vec();
        ids.retain(|id| timeline.precedes(id) && revisions.contains(&id.revision()));
        ids.sort_unstable_by_key(|id| (id.revision(), *id));
        let (in_window, mut late): (Vec<_>, Vec<_>) =
            ids.iter().partition(|id| **id == first || timeline.is_in_window(id));
        late.truncate(MAX_COMPARED_BASES);
        Self { in_window, late }
    }
}

/// Returns the first of `candidates` whose placement by the manifests `is_enough`. Tries only a
/// few, and the timeline's first snapshot even if many imported ones precede it.
pub(super) fn first_base<'a>(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    candidates: impl IntoIterator<Item = &'a SnapshotId>,
    is_enough: fn(Placement) -> bool,
) -> Result<Option<SnapshotId>, UncachedObjects> {
    let first = &timeline.base_snapshot;
    for (index, id) in candidates.into_iter().enumerate() {
        if (index < MAX_MANIFEST_READS || id == first)
            && !cache.damaged_snapshots.contains(id)
            && is_enough(timeline.place_by_manifests(cache, (id, id.revision()), first)?)
        {
            return Ok(Some(*id));
        }
    }
    Ok(None)
}

/// Returns the newest snapshot of `timeline` at or before `revision`, and whether it is proved to
/// lie on it. One that nothing proves gives way to a proved one, if the changes lead from there.
pub(in crate::archive) fn find_base_snapshot(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    revision: Revision,
) -> CacheQueryResult<Option<(SnapshotId, bool)>> {
    let Candidates { in_window, late } =
        Candidates::new(timeline, &cache.snapshots()?.ids, revision);
    let found = |id, is_proved| Ok(Some((decryptable_copy(cache, id)?, is_proved)));
    let first = timeline.base_snapshot;
    let is_tried = |(index, id)| (index < MAX_MANIFEST_READS || id == &first).then_some(id);
    let mut remaining = in_window.iter().rev().enumerate().filter_map(is_tried);

    while let Some(id) = first_base(cache, timeline, &mut remaining, Placement::is_possible)? {
        match timeline.place_by_records(cache, &id, id.revision())? {
            Placement::Proved(_) => return found(id, true),
            Placement::Unknown if !timeline.had_passed(cache, &id)? => {}
            _ => continue,
        }
        // Only a compaction removes the last record. If the comparison failed for another reason,
        // such as a corrupt object, an earlier base is no safer.
        let to = id.revision();
        if let Some(state) = cache.state(&id)?.filter(|it| !it.timeline_checks.is_empty())
            && (to == first.revision()
                || can_read(cache, &id)? && state.compact_revision >= Some(to))
            && let Some(proved) = first_base(cache, timeline, remaining, Placement::is_proved)?
            && (proved.revision() == to
                || segments_between(cache, timeline.id, proved.revision(), to)?.reached >= to)
        {
            return found(proved, true);
        }
        return found(id, false);
    }

    // An agent can continue the timeline after a break. Only the records show that.
    let after_break = in_window.iter().rev().take(MAX_COMPARED_BASES).copied();
    for id in late.into_iter().chain(after_break) {
        if cache.damaged_snapshots.contains(&id) {
            continue;
        }
        // Beyond the end, the records show only what the snapshot continues.
        if find_timeline_end(cache, timeline.id)?
            .is_some_and(|end| id.revision() <= end.header.last)
            && timeline.place_by_records(cache, &id, id.revision())?.is_proved()
        {
            return found(id, true);
        }
    }
    Ok(None)
}

/// Finds a later snapshot that may still contain `revision`. Returns it with the first revision at
/// or after `revision` that it contains, which is higher if `revision` had been compacted.
pub(super) fn find_later_snapshot(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    revision: Revision,
) -> CacheQueryResult<Option<(SnapshotId, Revision)>> {
    let base = find_base_snapshot(cache, timeline, revision)?.map(|(id, _)| id);
    let start = timeline.base_snapshot;
    let last_before_break = last_snapshot_before_break(cache, timeline)?;
    let later = cache.snapshots()?.ids.iter().rev().filter(|id| {
        id.revision() >= revision
            && timeline.precedes(id)
            && (timeline.replaced_at.is_none_or(|replaced_at| id.time() < replaced_at)
                || Some(**id) == last_before_break)
            && !cache.damaged_snapshots.contains(id)
    });
    // The name meant a snapshot or a change that has been pruned, and may have differed.
    let pruned_until =
        || cache.deletion_log().map(|it| it.changes_until(timeline.id).max(Some(start.revision())));

    for id in later.take(MAX_MANIFEST_READS) {
        let Some(state) = cache.state(id)? else { continue };
        let is_in_timeline =
            match timeline.place_by_manifests(cache, (id, revision), &base.unwrap_or(start))? {
                // A snapshot that is only behind the timeline's end may still have this revision.
                Placement::Unknown | Placement::Refuted(Reason::Behind) => {
                    (base.is_some() || timeline.is_in_window(id))
                        && (state.timeline_checks.is_empty() || Some(revision) > pruned_until()?)
                        && timeline.place_by_records(cache, id, id.revision())?.is_possible()
                }
                placement => placement.is_proved(),
            };
        let first = state.compact_revision.unwrap_or(Revision::FIRST).max(revision);
        if is_in_timeline && first <= id.revision() {
            return Ok(Some((decryptable_copy(cache, *id)?, first)));
        }
    }
    Ok(None)
}

/// Returns the snapshot that the next timeline's first save found before its break. A wrong clock
/// can date the break earlier than that snapshot.
fn last_snapshot_before_break(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
) -> Result<Option<SnapshotId>, UncachedObjects> {
    let next = timeline.next_base_snapshot.filter(|_| timeline.replaced_at.is_some());
    let Some(next) = next else { return Ok(None) };
    Ok(cache.state(&next)?.and_then(|state| Some(state.record()?.origin?.previous)))
}
