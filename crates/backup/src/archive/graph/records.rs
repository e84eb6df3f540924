//! Compares the newest records of a timeline with those of a snapshot or of another timeline.
//!
//! A comparison has no result if the records cannot be decrypted, are corrupt or have been
//! compacted.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use etcdr_repository::{Error as RepositoryError, ListedSegment, LoadedManifest};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_schemas::lineage::{State, relate};
use etcdr_schemas::{Diagnose as _, ExitCode, Revision, SnapshotId};
use etcdr_setup::backup_cache::{
    ClusterBackupCache, RawMvccRecord, UncachedObjects, digest_each_revision, is_corruption,
    is_unavailable,
};

use super::CacheQueryResult;
use super::rivals::replace_outranked;
use super::timelines::Timeline;

/// The number of newest records that are compared.
const MAX_COMPARED_RECORDS: usize = 32;

/// Older records are compared too until they cover this many keys, because a heartbeat writes the
/// same value to one key in both histories.
const MIN_COMPARED_KEYS: usize = 4;

/// The maximum number of copies of one snapshot that are tried.
const MAX_COPIES: usize = 16;

/// The maximum number of segments that are read to find records for a comparison.
const MAX_SEGMENT_READS: usize = 16;

/// The size up to which those segments are read together rather than one after another.
const MAX_PREFETCHED_SEGMENT_BYTES: u64 = 256 << 10;

/// Returns whether a snapshot has the timeline's newest records up to revision `up_to`. Those of
/// the first revision are only in the timeline's first snapshot.
pub(super) fn compare_with_snapshot(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    id: &SnapshotId,
    up_to: Revision,
) -> CacheQueryResult<Option<bool>> {
    let rows = newest_records(cache, timeline, up_to)?;
    let mut row_keys: Vec<_> = rows.iter().map(|(row_key, _)| *row_key).collect();
    let first = timeline.base_snapshot;
    let archived = if !rows.is_empty() {
        let mut state = State::new(None, up_to, None);
        state.fingerprint.ranges =
            digest_each_revision(rows.iter().map(|(key, message)| (*key, Some(&message[..]))));
        Some(state)
    } else if [up_to, id.revision()] == [first.revision(); 2] {
        let revisions = (1..=up_to.0).rev().take(MAX_COMPARED_RECORDS);
        row_keys = revisions.map(|revision| RowKey::put(Revision(revision), 0)).collect();
        measure(cache, first, up_to, &row_keys)?
    } else {
        None
    };

    let Some(archived) = archived else { return Ok(None) };
    let Some(snapshot) = measure(cache, *id, up_to, &row_keys)? else { return Ok(None) };
    let verdict = relate(&archived, &snapshot);
    Ok(if verdict.is_break() { Some(false) } else { verdict.shared_until.map(|_| true) })
}

/// Returns the records of a snapshot that have these keys, as a state at revision `up_to`. It has
/// no other counters, so that only the records are related.
fn measure(
    cache: &ClusterBackupCache,
    id: SnapshotId,
    up_to: Revision,
    row_keys: &[RowKey],
) -> CacheQueryResult<Option<State>> {
    let id = decryptable_copy(cache, id)?;
    let (Ok(loaded), true) = (cache.manifest(&id)?, can_read(cache, &id)?) else { return Ok(None) };
    let mut state = State::new(None, up_to, None);
    state.compact_revision = loaded.manifest.compact_revision;
    match cache.snapshot_record_digests(loaded, row_keys.to_vec())? {
        Ok(digests) => state.fingerprint.ranges.clone_from(digests),
        // The error is reported when the recovery point is built.
        Err(error) if is_unreadable(error) => return Ok(None),
        Err(error) => return Err(error.clone().into()),
    }
    Ok(Some(state))
}

/// Returns `false` if a snapshot is encrypted and there is no decryption key.
pub(super) fn can_read(
    cache: &ClusterBackupCache,
    id: &SnapshotId,
) -> Result<bool, UncachedObjects> {
    let is_plain = |it: &LoadedManifest| it.manifest.image.codec.encryption.is_none();
    Ok(cache.has_decryption_key || cache.manifest(id)?.as_ref().is_ok_and(is_plain))
}

/// Returns the snapshot `id`, or a copy with the same data if only that can be decrypted. A key
/// rotation can leave both. Without a key to try, the re-encrypted one is returned.
pub(crate) fn decryptable_copy(
    cache: &ClusterBackupCache,
    id: SnapshotId,
) -> Result<SnapshotId, UncachedObjects> {
    let twins = cache.snapshots()?.ids.iter().filter(|other| {
        (other.time(), other.revision()) == (id.time(), id.revision())
            && **other != id
            && !cache.damaged_snapshots.contains(other)
    });
    let opens = |loaded| {
        let opened = cache.snapshot_record_digests(loaded, Vec::new());
        opened.map(|it| !it.as_ref().is_err_and(|error| error.exit_code() == ExitCode::Key))
    };
    for twin in twins.take(MAX_COPIES) {
        if let (Ok(own), Ok(copy)) = (cache.manifest(&id)?, cache.manifest(twin)?)
            && copy.manifest.save_id() == own.manifest.save_id()
            && copy.manifest.replaces.or(own.manifest.replaces).is_some()
        {
            let is_better = if cache.has_decryption_key {
                !opens(own)? && opens(copy)?
            } else {
                copy.manifest.replaces == Some(id) || own.manifest.replaces.is_none()
            };
            if is_better {
                return Ok(*twin);
            }
        }
    }
    Ok(id)
}

/// Returns whether two timelines have the same newest records up to revision `up_to`.
pub(super) fn compare_timelines(
    cache: &ClusterBackupCache,
    [one, other]: [&Timeline; 2],
    up_to: Revision,
) -> CacheQueryResult<Option<bool>> {
    let (one, other) = (newest_records(cache, one, up_to)?, newest_records(cache, other, up_to)?);
    let compare = |(key, message): &RawMvccRecord| {
        other.iter().find(|(other_key, _)| other_key == key).map(|(_, other)| other == message)
    };
    Ok(one.iter().filter_map(compare).min())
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

    let listed = cache.segments_around(timeline.id, up_to..=up_to)?;
    let segments = listed.iter().rev().filter(is_usable).take(MAX_SEGMENT_READS).collect();
    let segments = furthest_first(cache, segments, up_to)?;
    let segments = replace_outranked(cache, &listed, &segments, up_to)?;
    let segments = segments.iter();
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

/// Orders `segments` by how close they come to `up_to`, unless the first one reaches it. A segment
/// that starts earlier may end later.
fn furthest_first<'a>(
    cache: &ClusterBackupCache,
    segments: Vec<&'a ListedSegment>,
    up_to: Revision,
) -> Result<Vec<&'a ListedSegment>, UncachedObjects> {
    let reach = |segment| {
        let header = cache.segment_header(segment)?.as_ref().ok();
        Ok::<_, UncachedObjects>(header.map(|header| header.last.min(up_to)))
    };
    if segments.first().copied().map(reach).transpose()?.is_none_or(|it| it == Some(up_to)) {
        return Ok(segments);
    }
    let reached = UncachedObjects::collect_all(segments.iter().copied().map(reach))?;
    let mut ordered: Vec<_> = segments.into_iter().zip(reached).collect();
    ordered.sort_by_key(|(_, reached)| Reverse(*reached));
    Ok(ordered.into_iter().map(|(segment, _)| segment).collect())
}

/// Returns `true` if a comparison must do without an object. It reads further back than a restore,
/// so the object may be encrypted to a key that has been lost and replaced.
fn is_unreadable(error: &RepositoryError) -> bool {
    is_corruption(error)
        || matches!(
            error,
            RepositoryError::NoIdentity { .. } | RepositoryError::WrongIdentity { .. }
        )
}
