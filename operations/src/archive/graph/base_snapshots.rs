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
use std::collections::BTreeSet;

use etcdr_repository::{Error as RepositoryError, ListedSegment, LoadedManifest};
use etcdr_restore_engine::mvcc::KeyValue;
use etcdr_schemas::lineage::{State, relate};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::stream::TimelineAnswer;
use etcdr_schemas::{ClusterId, Revision, SnapshotId};

use super::CacheQueryResult;
use super::breaks::{break_since, leaves_timeline};
use super::timelines::Timeline;
use crate::setup::trust::known::{
    ClusterBackupCache, RawMvccRecord, UncachedObjects, digest_each_revision, is_corruption,
    is_unavailable,
};

/// The maximum number of manifests that are read for one recovery point. Imported snapshots are
/// skipped, because they may not belong to the timeline.
const MAX_MANIFEST_READS: usize = 16;

/// The number of newest records that are compared.
const MAX_COMPARED_RECORDS: usize = 32;

/// Older records are compared too until they cover this many keys, because a heartbeat writes the
/// same value to one key in both histories.
const MIN_COMPARED_KEYS: usize = 4;

/// The maximum number of segments that are read to find records for a comparison.
const MAX_SEGMENT_READS: usize = 16;

/// The size up to which those segments are read together rather than one after another.
const MAX_PREFETCHED_SEGMENT_BYTES: u64 = 256 << 10;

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

/// Like [`base_evidence`], for a snapshot in the cache. Reads at most two manifests, and needs no
/// decryption key.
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

    // The first snapshot can only exclude what is otherwise assumed.
    Ok(match base_evidence(timeline, None, &snapshot) {
        BaseEvidence::Assumed => {
            base_evidence(timeline, state_of(&timeline.base_snapshot)?.as_ref(), &snapshot)
        }
        evidence => evidence,
    })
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
    Ok(None)
}

/// Returns `true` if a snapshot was taken from an etcd cluster that has no timeline, or that was
/// rolled back after its newest timeline ended.
pub(super) fn is_outside_timelines(
    cache: &ClusterBackupCache,
    id: &SnapshotId,
    timelines: &[Timeline],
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
    let start = manifest_if_same_cluster(cache, timeline, &timeline.base_snapshot)?;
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
        let is_in_timeline = contained_until(timeline, &state) >= Some(revision)
            || (base.is_some() || window.contains(&id))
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

    let rows = newest_records(cache, timeline, up_to)?;
    if rows.is_empty() {
        return Ok(None);
    }

    // Only the records are related here, so both states get the same counters.
    let mut archived = State::new(None, up_to, None);
    let mut snapshot = archived.clone();
    archived.fingerprint.ranges =
        digest_each_revision(rows.iter().map(|(key, message)| (*key, Some(message.as_slice()))));
    snapshot.compact_revision = loaded.manifest.compact_revision;
    let row_keys = rows.iter().map(|(row_key, _)| *row_key).collect();
    snapshot.fingerprint.ranges = match cache.snapshot_record_digests(loaded, row_keys)? {
        Ok(digests) => digests.clone(),
        // The error is reported when the recovery point is built.
        Err(error) if is_unreadable(error) => return Ok(None),
        Err(error) => return Err(error.clone().into()),
    };

    let verdict = relate(&archived, &snapshot);
    Ok(if verdict.is_break() { Some(false) } else { verdict.shared_until.map(|_| true) })
}

/// Returns the newest records up to revision `up_to`, from the last block of each segment.
fn newest_records(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    up_to: Revision,
) -> CacheQueryResult<Vec<RawMvccRecord>> {
    let mut rows = Vec::<RawMvccRecord>::new();
    let mut keys = BTreeSet::new();
    let is_usable = |segment: &&ListedSegment| {
        let can_decrypt = !segment.is_encrypted() || cache.has_decryption_key;
        segment.first <= up_to && can_decrypt && !cache.damaged_segments.contains(segment.key())
    };

    let segments = cache.segments_around(timeline.id, up_to..=up_to)?;
    let segments = segments.iter().rev().filter(is_usable).take(MAX_SEGMENT_READS);
    for (index, segment) in segments.clone().enumerate() {
        if index == 1 {
            // Few keys change, so the other segments are likely to be needed too.
            let small = segments.clone().filter(|it| it.size <= MAX_PREFETCHED_SEGMENT_BYTES);
            UncachedObjects::collect_all(small.map(|it| cache.last_mvcc_records(it, up_to)))?;
        }
        let last_rows = match cache.last_mvcc_records(segment, up_to)? {
            Ok(last_rows) => last_rows,
            Err(error) if is_unreadable(error) || is_unavailable(error) => continue,
            Err(error) => return Err(error.clone().into()),
        };
        for (row_key, message) in last_rows.iter().rev() {
            let key = KeyValue::parse(message).map(|row| row.key.to_vec());
            let adds_key = keys.len() < MIN_COMPARED_KEYS && keys.insert(key);
            // A merged segment repeats the records of short segments.
            let is_new = rows.iter().all(|(other, _)| other != row_key);
            if is_new && (adds_key || rows.len() < MAX_COMPARED_RECORDS) {
                rows.push((*row_key, message.clone()));
            }
        }
        if keys.len() == MIN_COMPARED_KEYS {
            break;
        }
    }
    Ok(rows)
}

fn is_unreadable(error: &RepositoryError) -> bool {
    is_corruption(error) || matches!(error, RepositoryError::NoIdentity { .. })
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
