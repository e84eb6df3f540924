//! Finds the segments that contain a revision, and the one whose records count.
//!
//! They normally have the same records, but an upload from another history may have arrived late.

use etcdr_repository::ListedSegment;
use etcdr_repository::precedence::{is_merged, outranks};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{HistoryId, SegmentHead, SegmentKind};

use crate::backup_cache::{CachedRead, ClusterBackupCache, UncachedObjects, is_unavailable};

/// The maximum number of earlier segments that are searched for one that spans those after it.
const MAX_SPANNED_SEGMENTS: usize = 256;

/// Returns the segments that may contain `revision`: the last merged and short ones that start by
/// then, with the spooled ones in between, or else earlier ones that span those.
pub(super) fn segments_containing_revision(
    cache: &ClusterBackupCache,
    history: HistoryId,
    revision: Revision,
) -> Result<Vec<(ListedSegment, &CachedRead<SegmentHead>)>, UncachedObjects> {
    let listed = cache.segments_around(history, revision..=revision)?;
    let started = listed.iter().rev().filter(|segment| segment.first <= revision);
    let containing = |candidates: Vec<&ListedSegment>| {
        let read = |segment: &ListedSegment| Ok((segment.clone(), cache.segment_header(segment)?));
        let mut segments = UncachedObjects::collect_all(candidates.into_iter().map(read))?;
        segments.retain(|(_, head)| {
            head.as_ref().map_or_else(|error| is_unavailable(error), |head| head.last >= revision)
        });
        Ok::<_, UncachedObjects>(segments)
    };

    let mut last_started = Vec::new();
    for pack in started.clone().filter(|segment| segment.kind == SegmentKind::Pack) {
        last_started.push(pack);
        if cache.is_merged(pack)? {
            break;
        }
    }
    last_started.extend(started.clone().find(|segment| segment.kind == SegmentKind::Live));
    let last = containing(last_started)?;
    if !last.is_empty() {
        return Ok(last);
    }
    let mut earlier = containing(started.take(MAX_SPANNED_SEGMENTS).collect())?;
    earlier.retain(|(_, head)| head.is_ok());
    Ok(earlier)
}

/// Returns the intact segment that takes precedence over `head` at `revision`, if there is one.
pub(super) fn find_outranking(
    cache: &ClusterBackupCache,
    head: &SegmentHead,
    revision: Revision,
) -> Result<Option<ListedSegment>, UncachedObjects> {
    if is_merged(head) {
        return Ok(None);
    }
    let mut leader = (None, head);
    for (segment, other) in segments_containing_revision(cache, head.history, revision)? {
        if let Ok(other) = other
            && outranks(other, leader.1)
            && !cache.damaged_segments.contains(segment.key())
        {
            leader = (Some(segment), other);
        }
    }
    Ok(leader.0)
}

/// Returns `true` if a segment that takes precedence has other records up to `revision`. Records
/// that cannot be read contradict nothing.
pub(super) fn is_contradicted(
    cache: &ClusterBackupCache,
    (segment, head): (&ListedSegment, &SegmentHead),
    revision: Revision,
) -> Result<bool, UncachedObjects> {
    let Some(other) = find_outranking(cache, head, revision)? else { return Ok(false) };
    let reads = [segment, &other].map(|it| cache.last_mvcc_records(it, revision));
    let [Ok(own), Ok(others)] = UncachedObjects::collect_all(reads)?[..] else { return Ok(false) };
    Ok(own.iter().rev().zip(others.iter().rev()).any(|(own, other)| own != other))
}
