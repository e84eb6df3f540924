//! Chooses the snapshot from which a recovery point is rebuilt.
//!
//! Normally, changes are replayed on an earlier snapshot. A later snapshot can be used too, because
//! it contains all revisions since its last compaction. This closes most gaps in the archive.
//!
//! A cluster keeps its ID if it is rolled back by etcd's own restore or from an older copy of its
//! disk. It then reuses revisions for different records, so each snapshot must be compared with the
//! timeline. The answer that its save recorded comes first, then its lineage ([`base_evidence`]),
//! and last a comparison of the records that remain.

use std::cmp::Reverse;

use etcdr_repository::LoadedManifest;
use etcdr_schemas::lineage::State;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::stream::{HistoryId, Position, TimelineAnswer};
use etcdr_schemas::{ClusterId, Revision, SnapshotId};

use super::CacheQueryResult;
use super::breaks::{break_since, leaves_timeline};
use super::records::compare_with_snapshot;
use super::timeline_end::find_timeline_end;
use super::timelines::Timeline;
use crate::setup::trust::known::{ClusterBackupCache, UncachedObjects};

/// The maximum number of manifests that are read for one recovery point. Imported snapshots are
/// skipped, because they may not belong to the timeline.
const MAX_MANIFEST_READS: usize = 16;

/// The maximum number of snapshots outside a timeline's time window that are compared with it.
const MAX_BASES_AFTER_WINDOW: usize = 4;

/// What the manifests show about a snapshot as a base for the changes of a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BaseEvidence {
    /// The snapshot is no base, and cannot make the changes expire.
    Excluded,
    /// No break is known. Only its records can show that the snapshot is from another history.
    Assumed,
    /// The timeline passes through the snapshot.
    Proved,
}

/// Decides whether a snapshot that was taken from a member is a base for `timeline`. `first` is the
/// snapshot that the timeline started from, if it remains.
///
/// The time in the snapshot's ID only limits the search: it can exclude a snapshot, which keeps an
/// older base in use, but never proves one.
pub(crate) fn base_evidence(
    timeline: &Timeline,
    first: Option<&State>,
    snapshot: &State,
) -> BaseEvidence {
    let is_same_cluster = snapshot.cluster_id == Some(timeline.id.cluster_id);
    let id = snapshot.snapshot.as_ref().map(|(id, _)| *id).filter(|_| is_same_cluster);
    match id {
        Some(id) if id == timeline.base_snapshot => BaseEvidence::Proved,
        Some(id) if may_be_base(timeline, &id) && lacked_revision(timeline, snapshot).is_none() => {
            if contained_until(timeline, snapshot) >= Some(id.revision()) {
                BaseEvidence::Proved
            } else if is_other_lineage(timeline, first, snapshot) {
                BaseEvidence::Excluded
            } else {
                BaseEvidence::Assumed
            }
        }
        _ => BaseEvidence::Excluded,
    }
}

/// Like [`base_evidence`], for a snapshot in the cache. Reads at most three manifests, and needs
/// no decryption key.
pub(crate) fn read_base_evidence(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    id: &SnapshotId,
) -> Result<BaseEvidence, UncachedObjects> {
    let state_of = |id| {
        let loaded = manifest_if_same_cluster(cache, timeline, id)?;
        Ok::<_, UncachedObjects>(loaded.map(|loaded| State::from_manifest(&loaded.manifest)))
    };
    let Some(snapshot) = state_of(id)? else { return Ok(BaseEvidence::Excluded) };

    let evidence = base_evidence(timeline, None, &snapshot);
    if evidence != BaseEvidence::Assumed {
        return Ok(evidence);
    }

    // Other snapshots can only exclude what is otherwise assumed.
    match (state_of(&timeline.base_snapshot), is_refuted(cache, timeline, id)) {
        (_, Ok(true)) => Ok(BaseEvidence::Excluded),
        (Ok(first), Ok(false)) => Ok(base_evidence(timeline, first.as_ref(), &snapshot)),
        (first, Err(unread)) => Err(unread.and(first.err())),
        (Err(unread), _) => Err(unread),
    }
}

/// Returns `true` if the newest snapshot proves that the snapshot `id` is not on `timeline`.
fn is_refuted(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    id: &SnapshotId,
) -> Result<bool, UncachedObjects> {
    let newest = cache.snapshots()?.ids.first().unwrap_or(id);
    let witness = manifest_if_same_cluster(cache, timeline, newest)?;
    let witness = witness.map(|loaded| State::from_manifest(&loaded.manifest));
    Ok(witness.is_some_and(|witness| refuted_base(timeline, &witness) == Some(*id)))
}

/// Returns the snapshot that `witness` proves not to be on `timeline`: the witness lacks its data,
/// although it has the timeline's records up to its revision.
pub(super) fn refuted_base(timeline: &Timeline, witness: &State) -> Option<SnapshotId> {
    let lost = witness.record()?.origin.filter(|origin| origin.kind.is_loss())?.previous;
    (contained_until(timeline, witness) >= Some(lost.revision())).then_some(lost)
}

/// Returns `false` if the ID alone excludes a snapshot as a base for `timeline`.
pub(crate) fn may_be_base(timeline: &Timeline, id: &SnapshotId) -> bool {
    let first = timeline.base_snapshot;
    *id == first || timeline.time_window().contains(id) && id.revision() >= first.revision()
}

/// Returns the revision up to which the save of `snapshot` found the records of `timeline`.
pub(super) fn contained_until(timeline: &Timeline, snapshot: &State) -> Option<Revision> {
    recorded_revision(timeline, snapshot, TimelineAnswer::Contains)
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

/// Returns `true` if the save of `snapshot` found the records of a timeline up to `revision`. The
/// snapshots of older versions have no answers, and are trusted.
pub(crate) fn is_known_to_contain(
    snapshot: &State,
    history: HistoryId,
    revision: Revision,
) -> bool {
    let mut checks = snapshot.timeline_checks.iter().filter(|check| check.history == history);
    snapshot.timeline_checks.is_empty()
        || checks.any(|it| it.answer == TimelineAnswer::Contains && it.revision >= revision)
}

/// Returns the revision of `timeline` that the save of `snapshot` found missing. The changes of an
/// outvoted member are not expected in any other member's snapshot.
pub(super) fn lacked_revision(timeline: &Timeline, snapshot: &State) -> Option<Revision> {
    let lacked = recorded_revision(timeline, snapshot, TimelineAnswer::Lacks);
    lacked.filter(|revision| *revision <= timeline.last_valid_revision)
}

fn recorded_revision(
    timeline: &Timeline,
    snapshot: &State,
    answer: TimelineAnswer,
) -> Option<Revision> {
    let check = snapshot.timeline_checks.iter().find(|check| check.history == timeline.id)?;
    (check.answer == answer).then_some(check.revision)
}

/// Returns the ID of the etcd cluster that a snapshot was taken from, or `None` for an imported
/// snapshot.
pub(super) fn source_cluster_id(manifest: &Manifest) -> Option<ClusterId> {
    manifest.cluster_id.filter(|_| manifest.source.member_id.is_some())
}

/// Returns the newest snapshot of `timeline` at or before `revision`, or `None` if none remains.
pub(in crate::archive) fn find_base_snapshot(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    revision: Revision,
) -> CacheQueryResult<Option<SnapshotId>> {
    let mut candidates = cache.snapshots()?.ids.clone();
    candidates.retain(|id| may_be_base(timeline, id) && id.revision() <= revision);
    candidates.sort_unstable_by_key(|id| Reverse((id.revision(), id.time())));

    // Always try the timeline's first snapshot, even if many imported snapshots sort ahead of it.
    let first_base =
        candidates.iter().skip(MAX_MANIFEST_READS).filter(|id| **id == timeline.base_snapshot);

    for id in candidates.iter().take(MAX_MANIFEST_READS).chain(first_base) {
        let Some(loaded) = manifest_if_same_cluster(cache, timeline, id)? else { continue };
        let is_in_timeline = match read_base_evidence(cache, timeline, id)? {
            BaseEvidence::Excluded => false,
            BaseEvidence::Proved => true,
            // It may have been taken after a restore, but before the next timeline started.
            BaseEvidence::Assumed => {
                match snapshot_matches_timeline(cache, timeline, loaded, id.revision())? {
                    Some(is_common) => is_common,
                    None => !was_timeline_ahead_of_snapshot(cache, timeline, id)?,
                }
            }
        };
        if is_in_timeline {
            return Ok(Some(*id));
        }
    }
    find_base_after_window(cache, timeline, revision)
}

/// Returns a snapshot at or before `revision` that is dated after the next timeline started, but
/// has the records of `timeline`. A clock may have been wrong, or an agent late.
fn find_base_after_window(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    revision: Revision,
) -> CacheQueryResult<Option<SnapshotId>> {
    let first = timeline.base_snapshot;
    let mut later = cache.snapshots()?.ids.clone();
    later.retain(|id| id.time() >= first.time() && !may_be_base(timeline, id));
    later.retain(|id| (first.revision()..=revision).contains(&id.revision()));
    let end = if later.is_empty() { None } else { find_timeline_end(cache, timeline.id)? };
    // Beyond the end, the records show only what the snapshot continues.
    later.retain(|id| end.is_some_and(|end| id.revision() <= end.head.last));

    for id in later.iter().rev().take(MAX_BASES_AFTER_WINDOW) {
        if let Some(loaded) = manifest_if_same_cluster(cache, timeline, id)?
            && snapshot_matches_timeline(cache, timeline, loaded, id.revision())? == Some(true)
        {
            return Ok(Some(*id));
        }
    }
    Ok(None)
}

/// Returns `true` if the snapshot `id` only has the revision at which `timeline` starts. The
/// timeline has no record of that revision, so nothing else can be compared.
pub(super) fn only_resembles_start(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    id: &SnapshotId,
) -> Result<bool, UncachedObjects> {
    if *id == timeline.base_snapshot || id.revision() != timeline.base_snapshot.revision() {
        return Ok(false);
    }
    let state = cache.manifest(id)?.as_ref().map(|loaded| State::from_manifest(&loaded.manifest));
    Ok(!state.is_ok_and(|state| is_known_to_contain(&state, timeline.id, id.revision())))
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
    if *id == timeline.base_snapshot || id.time() < timeline.base_snapshot.time() {
        return Ok(false);
    }

    let state = State::from_manifest(&loaded.manifest);
    if lacked_revision(timeline, &state).is_some() {
        return Ok(true);
    }
    if contained_until(timeline, &state) >= Some(id.revision()) {
        return Ok(false);
    }

    // Check both directions, because two snapshots from the same second can be in either order.
    let mut start = manifest_if_same_cluster(cache, timeline, &timeline.base_snapshot)?;
    if let Some(base) = newest_base.filter(|base| start.is_none() && base.time() < id.time()) {
        start = manifest_if_same_cluster(cache, timeline, &base)?;
    }
    let start = start.map(|start| State::from_manifest(&start.manifest));
    let precedes_start = start.as_ref().is_some_and(|start| {
        id.time() == timeline.base_snapshot.time()
            && break_since(timeline.base_snapshot, &state).is_none()
            && !leaves_timeline(&state, start)
    });
    // A clock may have gone back before the timeline started.
    let was_seen_by_start = start.as_ref().and_then(State::record).is_some_and(|start| {
        start.checks.iter().any(|check| check.snapshot == *id)
            || state.record().is_some_and(|own| own.id == start.id && own.number < start.number)
    });
    if was_seen_by_start && id.time() > timeline.base_snapshot.time() {
        return Ok(false);
    }
    if is_other_lineage(timeline, start.as_ref(), &state) && !precedes_start {
        return Ok(true);
    }
    Ok(snapshot_matches_timeline(cache, timeline, loaded, id.revision())? == Some(false))
}

/// Returns `true` if the manifests show a break between a timeline and a later snapshot. `base` is
/// a snapshot of that timeline, if one remains.
fn is_other_lineage(timeline: &Timeline, base: Option<&State>, later: &State) -> bool {
    break_since(timeline.base_snapshot, later).is_some()
        || base.is_some_and(|base| leaves_timeline(base, later))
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
    let base_manifest = match find_base_snapshot(cache, timeline, revision)? {
        Some(id) => manifest_if_same_cluster(cache, timeline, &id)?,
        None => None,
    };
    let base = base_manifest.map(|base| State::from_manifest(&base.manifest));

    let window = timeline.time_window();
    let started_at = timeline.base_snapshot.time();
    let mut later = cache.snapshots()?.ids.clone();
    let predates_restore =
        |id: &SnapshotId| timeline.replaced_at.is_none_or(|replaced_at| id.time() < replaced_at);
    later.retain(|id| id.revision() >= revision && id.time() >= started_at && predates_restore(id));
    later.sort_unstable_by_key(SnapshotId::time);

    for id in later.into_iter().take(MAX_MANIFEST_READS) {
        let Some(loaded) = manifest_if_same_cluster(cache, timeline, &id)? else { continue };
        let state = State::from_manifest(&loaded.manifest);
        let contained = contained_until(timeline, &state);
        // The name meant a snapshot or a change that has been pruned, and may have differed.
        let is_pruned = || {
            let pruned_until = cache.deletion_log()?.changes_until(timeline.id);
            let first = timeline.base_snapshot.revision();
            Ok::<_, UncachedObjects>(revision <= pruned_until.unwrap_or(first).max(first))
        };
        let is_in_timeline = contained >= Some(revision)
            || (base.is_some() || window.contains(&id))
                && (state.timeline_checks.is_empty() || !is_pruned()?)
                && !is_refuted(cache, timeline, &id)?
                && !is_other_lineage(timeline, base.as_ref(), &state)
                && snapshot_matches_timeline(cache, timeline, loaded, id.revision())?
                    .unwrap_or_else(|| lacked_revision(timeline, &state).is_none());
        let first = loaded.manifest.compact_revision.unwrap_or(Revision(1)).max(revision);
        if is_in_timeline && first <= id.revision() {
            return Ok(Some((id, first)));
        }
    }
    Ok(None)
}

/// Returns whether a snapshot contains the timeline's newest records up to revision `up_to`.
///
/// Returns `None` if its save recorded no answer and the records cannot be compared, because they
/// cannot be decrypted, are corrupt or have been compacted.
pub(super) fn snapshot_matches_timeline(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    loaded: &LoadedManifest,
    up_to: Revision,
) -> CacheQueryResult<Option<bool>> {
    // Records from an outvoted member are not in the snapshots of the other members.
    let up_to = up_to.min(timeline.last_valid_revision);
    let state = State::from_manifest(&loaded.manifest);
    if contained_until(timeline, &state) >= Some(up_to) {
        return Ok(Some(true));
    }
    if lacked_revision(timeline, &state).is_some_and(|lacked| lacked <= up_to) {
        return Ok(Some(false));
    }
    compare_with_snapshot(cache, timeline, loaded, up_to)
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
