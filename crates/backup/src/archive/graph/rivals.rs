//! Finds the segments that contain a revision, and the one whose records count.
//!
//! They normally have the same records, but an upload from another history may have arrived late.

use etcdr_repository::ListedSegment;
use etcdr_repository::precedence::{is_merged, outranks};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{SegmentHeader, SegmentKind, TimelineId};
use etcdr_setup::backup_cache::{CachedRead, ClusterBackupCache, UncachedObjects, is_unavailable};

use super::chains::competing_segments;

/// The maximum number of earlier segments that are searched for one that spans those after it.
const MAX_SPANNED_SEGMENTS: usize = 256;

/// Returns the segments that may contain `revision`: the last merged and short ones that start by
/// then, with the spooled ones in between, or else earlier ones that span those.
pub(super) fn segments_containing_revision(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
    revision: Revision,
) -> Result<Vec<(ListedSegment, &CachedRead<SegmentHeader>)>, UncachedObjects> {
    find_containing(cache, &cache.segments_around(timeline, revision..=revision)?, revision)
}

fn find_containing<'a>(
    cache: &'a ClusterBackupCache,
    listed: &[ListedSegment],
    revision: Revision,
) -> Result<Vec<(ListedSegment, &'a CachedRead<SegmentHeader>)>, UncachedObjects> {
    let started = listed.iter().rev().filter(|segment| segment.first <= revision);
    let containing = |candidates: Vec<&ListedSegment>| {
        let read = |segment: &ListedSegment| Ok((segment.clone(), cache.segment_header(segment)?));
        let mut segments = UncachedObjects::collect_all(candidates.into_iter().map(read))?;
        segments.retain(|(_, header)| {
            header
                .as_ref()
                .map_or_else(|error| is_unavailable(error), |header| header.last >= revision)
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
    earlier.retain(|(_, header)| header.is_ok());
    Ok(earlier)
}

/// Replaces each of `segments` with the one that outranks it, if `listed` has one. `listed` are the
/// segments around revision `up_to`, and the first of `segments` comes closest to it.
pub(super) fn replace_outranked(
    cache: &ClusterBackupCache,
    listed: &[ListedSegment],
    segments: &[&ListedSegment],
    up_to: Revision,
) -> Result<Vec<ListedSegment>, UncachedObjects> {
    let competing = listed.get(competing_segments(cache, listed, up_to, up_to)?);
    let mut packs = Vec::new();
    for pack in competing.unwrap_or_default().iter().filter(|it| it.kind == SegmentKind::Pack) {
        let header = cache.segment_header(pack)?.as_ref().ok();
        let header = header.filter(|_| !cache.damaged_segments.contains(pack.key()));
        packs.extend(header.map(|header| (pack, header)));
    }
    let has_spooled = packs.iter().any(|(_, header)| !is_merged(header));

    let mut leading = Vec::new();
    for (index, segment) in segments.iter().copied().enumerate() {
        let rival = if index == 0 || has_spooled {
            match cache.segment_header(segment)? {
                Ok(header) => find_outranking(cache, listed, header, header.last.min(up_to))?,
                Err(_) => None,
            }
        } else {
            // The keys suffice, which saves a request for each header.
            let covers =
                |header: &SegmentHeader| (header.first..=header.last).contains(&segment.first);
            packs.iter().find(|(_, header)| covers(header)).map(|(pack, _)| (*pack).clone())
        };
        let leader = rival.unwrap_or_else(|| segment.clone());
        if !leading.contains(&leader) {
            leading.push(leader);
        }
    }
    Ok(leading)
}

/// Returns the intact segment in `listed` that takes precedence over `header` at `revision`.
fn find_outranking(
    cache: &ClusterBackupCache,
    listed: &[ListedSegment],
    header: &SegmentHeader,
    revision: Revision,
) -> Result<Option<ListedSegment>, UncachedObjects> {
    if is_merged(header) {
        return Ok(None);
    }
    let mut leader = (None, header);
    for (segment, other) in find_containing(cache, listed, revision)? {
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
    (segment, header): (&ListedSegment, &SegmentHeader),
    revision: Revision,
) -> Result<bool, UncachedObjects> {
    let listed = cache.segments_around(header.timeline, revision..=revision)?;
    let Some(other) = find_outranking(cache, &listed, header, revision)? else { return Ok(false) };
    let reads = [segment, &other].map(|it| cache.last_mvcc_records(it, revision));
    let [Ok(own), Ok(others)] = UncachedObjects::collect_all(reads)?[..] else { return Ok(false) };
    Ok(own.iter().rev().zip(others.iter().rev()).any(|(own, other)| own != other))
}
