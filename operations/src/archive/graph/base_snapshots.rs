//! Chooses the snapshot from which a recovery point is rebuilt.
//!
//! Normally, changes are replayed on an earlier snapshot. A later snapshot can be used too, because
//! it contains all revisions since its last compaction. This closes most gaps in the archive.

use etcdr_repository::LoadedManifest;
use etcdr_schemas::lineage::{LineageId, LineageRecord, State};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::stream::{Position, TimelineAnswer};
use etcdr_schemas::{ClusterId, Revision, SnapshotId};

use super::CacheQueryResult;
use super::breaks::{break_since, leaves_timeline};
use super::chains::segments_between;
use super::evidence::{Findings, Placement, Reason, contained_until, lacked_revision, place};
use super::records::{can_read, compare_with_snapshot, decryptable_copy};
use super::timeline_end::find_timeline_end;
use super::timelines::Timeline;
use crate::backup_cache::{ClusterBackupCache, UncachedObjects};

/// The maximum number of manifests that are read for one recovery point. Imported snapshots are
/// skipped, because they may not belong to the timeline.
const MAX_MANIFEST_READS: usize = 16;

/// The maximum number of snapshots outside a timeline's time window that are compared with it.
const MAX_BASES_AFTER_WINDOW: usize = 4;

/// Decides from the manifests whether the snapshot `id` has the history of `timeline` up to
/// revision `up_to`. Reads at most three of them, and needs no decryption key. `earlier` is a
/// snapshot of the timeline.
fn place_by_manifests(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    (id, up_to): (&SnapshotId, Revision),
    earlier: &SnapshotId,
) -> Result<Placement, UncachedObjects> {
    let state_of = |id: &SnapshotId| snapshot_state(cache, timeline, id);
    let Some(snapshot) = state_of(id)? else { return Ok(Placement::Refuted(Reason::ClusterId)) };
    let placement = place(timeline, &snapshot, up_to, Findings::default());
    // Other snapshots can only show a break, which outranks nothing else.
    if !matches!(placement, Placement::Unknown | Placement::Refuted(Reason::Behind)) {
        return Ok(placement);
    }

    let newest = cache.snapshots()?.ids.first().unwrap_or(id);
    let mut others = UncachedObjects::collect_all([newest, earlier].map(state_of))?.into_iter();
    let (newest, earlier) = (others.next().flatten(), others.next().flatten());
    // A wrong clock can date the end of the previous lineage into the timeline.
    let starts_here = |it: &&LineageRecord| it.id == LineageId::starting_at(timeline.base_snapshot);
    let origin = newest.as_ref().and_then(|it| it.record().filter(starts_here)?.origin);
    let is_lost = origin.is_some_and(|origin| {
        origin.kind.is_loss()
            && origin.parent == snapshot.record().map(|it| it.id)
            && origin.parent.is_some()
    }) || newest.is_some_and(|newest| refuted_base(timeline, &newest) == Some(*id));
    let findings = Findings { earlier: earlier.as_ref(), is_lost, ..Findings::default() };
    Ok(place(timeline, &snapshot, up_to, findings))
}

/// Like [`place_by_manifests`], for a snapshot as a base for the changes after it.
pub(super) fn place_base(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    id: &SnapshotId,
) -> Result<Placement, UncachedObjects> {
    place_by_manifests(cache, timeline, (id, id.revision()), &timeline.base_snapshot)
}

/// Decides whether a snapshot has the history of `timeline` up to revision `up_to`. Compares the
/// records, unless its save did.
pub(super) fn place_by_records(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    loaded: &LoadedManifest,
    up_to: Revision,
) -> CacheQueryResult<Placement> {
    let state = State::from_manifest(&loaded.manifest);
    let mut findings = Findings::default();
    if place(timeline, &state, up_to, findings).has_same_data().is_none() {
        let up_to = up_to.min(timeline.last_valid_revision);
        findings.same_records = compare_with_snapshot(cache, timeline, loaded, up_to)?;
    }
    Ok(place(timeline, &state, up_to, findings))
}

/// Returns the snapshot that `witness` proves not to be on `timeline`: the witness lacks its data,
/// although it has the timeline's records up to its revision.
pub(super) fn refuted_base(timeline: &Timeline, witness: &State) -> Option<SnapshotId> {
    let lost = witness.record()?.origin.filter(|origin| origin.kind.is_loss())?.previous;
    (contained_until(timeline, witness) >= Some(lost.revision())).then_some(lost)
}

/// Returns `false` if the ID alone excludes a snapshot as a base for `timeline`. Its time only
/// limits the search, which at worst keeps an older base in use.
fn may_be_base(timeline: &Timeline, id: &SnapshotId) -> bool {
    let first = timeline.base_snapshot;
    *id == first || timeline.time_window().contains(id) && id.revision() >= first.revision()
}

/// Returns the snapshots up to revision `up_to` whose IDs fit `timeline`, by ascending revision.
/// Restores, listings and `prune` all choose their bases from this list.
pub(super) fn base_candidates(
    timeline: &Timeline,
    snapshots: &[SnapshotId],
    up_to: Revision,
) -> Vec<SnapshotId> {
    let mut candidates = snapshots.to_vec();
    candidates.retain(|id| may_be_base(timeline, id) && id.revision() <= up_to);
    candidates.sort_unstable_by_key(|id| (id.revision(), *id));
    candidates
}

/// Returns the few snapshots that are tried if none of the [`base_candidates`] remains. They are
/// dated after the next timeline started, but a clock may have been wrong, or an agent late.
pub(super) fn late_candidates(
    timeline: &Timeline,
    newest_first: &[SnapshotId],
    up_to: Revision,
) -> Vec<SnapshotId> {
    let first = timeline.base_snapshot;
    let late = newest_first.iter().rev().filter(|id| {
        id.time() >= first.time()
            && (first.revision()..=up_to).contains(&id.revision())
            && !may_be_base(timeline, id)
    });
    late.take(MAX_BASES_AFTER_WINDOW).copied().collect()
}

/// Returns the first few of `candidates`, and the timeline's first snapshot even if many imported
/// ones precede it.
pub(super) fn first_few<'a>(
    timeline: &Timeline,
    candidates: impl Iterator<Item = &'a SnapshotId>,
) -> impl Iterator<Item = &'a SnapshotId> {
    let is_tried = |(index, id): &(usize, &SnapshotId)| {
        *index < MAX_MANIFEST_READS || **id == timeline.base_snapshot
    };
    candidates.enumerate().filter(is_tried).map(|(_, id)| id)
}

/// Returns the position in `timeline` that the save of the snapshot `id` found it to contain.
pub(super) fn contained_position(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    id: &SnapshotId,
) -> Result<Option<Position>, UncachedObjects> {
    let loaded = cache.manifest(id)?.iter();
    let mut checks = loaded.flat_map(|loaded| loaded.manifest.timeline_checks());
    let own = checks.find(|it| (it.history, it.answer) == (timeline.id, TimelineAnswer::Contains));
    Ok(own.and_then(|check| check.position))
}

/// Returns the ID of the etcd cluster that a snapshot was taken from, or `None` for an imported
/// snapshot.
pub(super) fn source_cluster_id(manifest: &Manifest) -> Option<ClusterId> {
    manifest.cluster_id.filter(|_| manifest.source.member_id.is_some())
}

/// Returns the newest snapshot of `timeline` at or before `revision`, or `None` if none remains.
/// One that nothing proves gives way to a proved one, if the changes lead from there.
pub(in crate::archive) fn find_base_snapshot(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    revision: Revision,
) -> CacheQueryResult<Option<SnapshotId>> {
    let candidates = base_candidates(timeline, &cache.snapshots()?.ids, revision);
    let mut unproved = None::<SnapshotId>;
    for id in first_few(timeline, candidates.iter().rev()) {
        let by_manifests = place_base(cache, timeline, id)?;
        let is_tried = by_manifests.is_proved() || !by_manifests.is_refuted() && unproved.is_none();
        let loaded = manifest_if_same_cluster(cache, timeline, id)?.filter(|_| is_tried);
        let Some(loaded) = loaded else { continue };
        let manifest = &decryptable_copy(cache, loaded)?.manifest;

        if let Some(later) = unproved {
            let (from, to) = (id.revision(), later.revision());
            let leads = from == to || segments_between(cache, timeline.id, from, to)?.reached >= to;
            return Ok(Some(if leads { manifest.id } else { later }));
        }
        let mut placement = place_by_records(cache, timeline, loaded, id.revision())?;
        if placement.is_proved() {
            return Ok(Some(manifest.id));
        }
        // It may have been taken after a restore, but before the next timeline started.
        if placement == Placement::Unknown {
            let was_overtaken = was_timeline_ahead_of_snapshot(cache, timeline, id)?;
            let findings = Findings { was_overtaken, ..Findings::default() };
            let state = State::from_manifest(&loaded.manifest);
            placement = place(timeline, &state, id.revision(), findings);
        }
        if !placement.is_refuted() {
            unproved = Some(manifest.id);
            // Only a compaction removes the last record. If the comparison failed for another
            // reason, such as a corrupt object, an earlier base is no safer.
            let lacks_records = id.revision() == timeline.base_snapshot.revision()
                || can_read(cache, loaded) && manifest.compact_revision >= Some(id.revision());
            if !lacks_records || manifest.timeline_checks().is_empty() {
                break;
            }
        }
    }
    unproved.map_or_else(|| find_base_after_window(cache, timeline, revision), |id| Ok(Some(id)))
}

/// Returns the first of the [`late_candidates`] that is proved to lie on `timeline`.
fn find_base_after_window(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    revision: Revision,
) -> CacheQueryResult<Option<SnapshotId>> {
    let ids = &cache.snapshots()?.ids;
    if late_candidates(timeline, ids, revision).is_empty() {
        return Ok(None);
    }
    // Beyond the end, the records show only what the snapshot continues.
    let Some(end) = find_timeline_end(cache, timeline.id)? else { return Ok(None) };
    for id in &late_candidates(timeline, ids, revision.min(end.head.last)) {
        if let Some(loaded) = manifest_if_same_cluster(cache, timeline, id)?
            && place_by_records(cache, timeline, loaded, id.revision())?.is_proved()
        {
            return Ok(Some(decryptable_copy(cache, loaded)?.manifest.id));
        }
    }
    Ok(None)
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
    let Ok(loaded) = cache.manifest(id)? else { return Ok(false) };
    let Some(cluster_id) = source_cluster_id(&loaded.manifest) else { return Ok(false) };
    let is_same_cluster = |timeline: &&Timeline| timeline.id.cluster_id == cluster_id;
    let Some(timeline) = timelines.iter().rfind(is_same_cluster) else { return Ok(true) };
    let (first, state) = (timeline.base_snapshot, State::from_manifest(&loaded.manifest));
    let is_proved = place(timeline, &state, id.revision(), Findings::default()).is_proved();
    if is_proved || id.time() < first.time() {
        return Ok(false);
    }
    if lacked_revision(timeline, &state).is_some() {
        return Ok(true);
    }

    let mut start = snapshot_state(cache, timeline, &first)?;
    if let Some(base) = newest_base.filter(|base| start.is_none() && base.time() < id.time()) {
        start = snapshot_state(cache, timeline, &base)?;
    }
    // Two snapshots from the same second can be in either order, and a clock may have gone back.
    let precedes = |start: &State| {
        if id.time() == first.time() {
            return break_since(first, &state).is_none() && !leaves_timeline(&state, start);
        }
        start.record().is_some_and(|start| {
            start.checks.iter().any(|check| check.snapshot == *id)
                || state.record().is_some_and(|own| own.id == start.id && own.number < start.number)
        })
    };
    let findings = Findings { earlier: start.as_ref(), ..Findings::default() };
    Ok(!start.as_ref().is_some_and(precedes)
        && (place(timeline, &state, id.revision(), findings).is_refuted()
            || place_by_records(cache, timeline, loaded, id.revision())?.is_refuted()))
}

/// Returns the state of a snapshot for which [`manifest_if_same_cluster`] has a manifest.
pub(super) fn snapshot_state(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    id: &SnapshotId,
) -> Result<Option<State>, UncachedObjects> {
    let loaded = manifest_if_same_cluster(cache, timeline, id)?;
    Ok(loaded.map(|loaded| State::from_manifest(&loaded.manifest)))
}

/// Returns the manifest of a snapshot, if the snapshot is usable and was taken from a member of the
/// timeline's etcd cluster.
pub(crate) fn manifest_if_same_cluster<'a>(
    cache: &'a ClusterBackupCache,
    timeline: &Timeline,
    id: &SnapshotId,
) -> Result<Option<&'a LoadedManifest>, UncachedObjects> {
    if cache.damaged_snapshots.contains(id) {
        return Ok(None);
    }
    let loaded = cache.manifest(id)?.as_ref().ok();
    Ok(loaded.filter(|loaded| source_cluster_id(&loaded.manifest) == Some(timeline.id.cluster_id)))
}

/// Finds a later snapshot that may still contain `revision`. Returns it with the first revision at
/// or after `revision` that it contains, which is higher if `revision` had been compacted.
pub(super) fn find_later_snapshot(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    revision: Revision,
) -> CacheQueryResult<Option<(SnapshotId, Revision)>> {
    let base = find_base_snapshot(cache, timeline, revision)?;
    let earlier = base.unwrap_or(timeline.base_snapshot);

    let window = timeline.time_window();
    let started_at = timeline.base_snapshot.time();
    let mut later = cache.snapshots()?.ids.clone();
    let predates_restore =
        |id: &SnapshotId| timeline.replaced_at.is_none_or(|replaced_at| id.time() < replaced_at);
    later.retain(|id| id.revision() >= revision && id.time() >= started_at && predates_restore(id));
    later.sort_unstable_by_key(SnapshotId::time);

    for id in later.into_iter().take(MAX_MANIFEST_READS) {
        let Some(loaded) = manifest_if_same_cluster(cache, timeline, &id)? else { continue };
        // The name meant a snapshot or a change that has been pruned, and may have differed.
        let is_pruned = || {
            let pruned_until = cache.deletion_log()?.changes_until(timeline.id);
            let first = timeline.base_snapshot.revision();
            Ok::<_, UncachedObjects>(revision <= pruned_until.unwrap_or(first).max(first))
        };
        let is_in_timeline = match place_by_manifests(cache, timeline, (&id, revision), &earlier)? {
            Placement::Proved(_) => true,
            // A snapshot that is only behind the timeline's end may still have this revision.
            Placement::Refuted(reason) if reason != Reason::Behind => false,
            _ => {
                (base.is_some() || window.contains(&id))
                    && (loaded.manifest.timeline_checks().is_empty() || !is_pruned()?)
                    && !place_by_records(cache, timeline, loaded, id.revision())?.is_refuted()
            }
        };
        let first = loaded.manifest.compact_revision.unwrap_or(Revision(1)).max(revision);
        if is_in_timeline && first <= id.revision() {
            return Ok(Some((decryptable_copy(cache, loaded)?.manifest.id, first)));
        }
    }
    Ok(None)
}

/// Returns `true` if the segment headers show that the timeline had passed a snapshot's revision
/// before the snapshot was taken. The snapshot then belongs to a different state of the cluster.
pub(super) fn was_timeline_ahead_of_snapshot(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    id: &SnapshotId,
) -> Result<bool, UncachedObjects> {
    let next = Revision(id.revision().0 + 1);
    let segments = cache.segments_around(timeline.id, next..=next)?;
    let Some(segment) = segments.iter().rfind(|segment| segment.first <= next) else {
        return Ok(false);
    };
    let head = cache.segment_header(segment)?.as_ref();
    Ok(head.is_ok_and(|head| head.last >= next && head.to < id.time()))
}
