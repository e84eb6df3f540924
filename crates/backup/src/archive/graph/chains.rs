//! Reads the headers that are needed to select a chain of segments.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;

use etcdr_repository::{Error as RepositoryError, ListedSegment};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{SegmentHeader, SegmentKind, TimelineId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects, merge_listings};

use super::coverage::{Edge, candidate_segments, select_chain};

/// The maximum number of segments before a snapshot that are searched for one that spans it.
const MAX_SPANNED_SEGMENTS: usize = 16;

/// The intact segments that continue a snapshot.
pub(super) struct SegmentChain<'a> {
    /// The segments to replay, in order.
    pub(super) segments: Vec<(ListedSegment, &'a SegmentHeader)>,
    /// The last revision of the last segment, or that of the snapshot if there is no segment.
    pub(super) reached: Revision,
    /// All intact headers that were considered.
    pub(super) candidates: Vec<&'a SegmentHeader>,
    /// The error of an unavailable segment, which may be the one that continues the chain.
    pub(super) unavailable: Option<&'a Arc<RepositoryError>>,
}

/// Selects the segments that lead from revision `base` to `to`, or as far as possible.
pub(super) fn segments_between(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
    base: Revision,
    to: Revision,
) -> Result<SegmentChain<'_>, UncachedObjects> {
    let listed = &cache.segments_around(timeline, base..=to)?;
    let undamaged = |indexes: Range<usize>| -> Vec<_> {
        let segments = listed.get(indexes).unwrap_or_default().iter();
        segments.filter(|segment| !cache.damaged_segments.contains(segment.key())).collect()
    };

    let likely = competing_segments(cache, listed, base, to)?;
    let unmerged = without_merged_segments(cache, &undamaged(likely.clone()))?;
    let chain = read_chain(cache, &unmerged, base, to)?;
    if chain.reached >= to {
        return Ok(chain);
    }

    // A short segment may extend beyond the start of the next one, and beyond the snapshot.
    let earlier = likely.start.saturating_sub(MAX_SPANNED_SEGMENTS)..likely.end;
    let mut chain = read_chain(cache, &undamaged(earlier.clone()), base, to)?;
    if chain.reached < to {
        let overlooked = overlooked_segments(cache, timeline, listed, chain.reached)?;
        let all = merge_listings([listed.get(earlier).unwrap_or_default(), &overlooked]);
        let all = all.iter().filter(|segment| !cache.damaged_segments.contains(segment.key()));
        chain = read_chain(cache, &all.collect::<Vec<_>>(), base, to)?;
    }
    // An old segment in cold storage does not explain a gap.
    chain.unavailable = undamaged(likely).into_iter().find_map(|it| cache.unavailable_segment(it));
    Ok(chain)
}

/// Returns the short segments that may fill the gap after revision `reached`, although they start
/// several merged segments earlier. An older agent that has fallen behind stores such a segment
/// under a key that a merge has freed.
fn overlooked_segments(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
    listed: &[ListedSegment],
    reached: Revision,
) -> Result<Vec<ListedSegment>, UncachedObjects> {
    let is_earlier_pack = |it: &&ListedSegment| it.kind == SegmentKind::Pack && it.first <= reached;
    let packs = listed.iter().rev().filter(is_earlier_pack);
    let Some(earliest) = packs.take(MAX_SPANNED_SEGMENTS).last() else { return Ok(Vec::new()) };

    let starts = earliest.first..=reached;
    let mut short = cache.segments_starting(timeline, SegmentKind::Live, starts)?.to_vec();
    short.sort_by_key(|segment| Reverse(segment.modified));
    short.truncate(MAX_SPANNED_SEGMENTS);
    Ok(short)
}

/// Like [`candidate_segments`], but includes what a spooled segment at the start may overlap.
pub(in crate::archive) fn competing_segments(
    cache: &ClusterBackupCache,
    listed: &[ListedSegment],
    base: Revision,
    to: Revision,
) -> Result<Range<usize>, UncachedObjects> {
    let mut indexes = candidate_segments(listed, base, to);
    while indexes.start > 0
        && let Some(first) = listed.get(indexes.start).filter(|it| it.kind == SegmentKind::Pack)
        && !cache.is_merged(first)?
    {
        let before = Revision(first.first.0.saturating_sub(1));
        indexes.start = candidate_segments(listed, before, to).start.min(indexes.start - 1);
    }
    Ok(indexes)
}

/// Leaves out each short segment if the next one starts within the same intact merged segment.
fn without_merged_segments<'a>(
    cache: &ClusterBackupCache,
    listed: &[&'a ListedSegment],
) -> Result<Vec<&'a ListedSegment>, UncachedObjects> {
    let packs = listed.iter().filter(|segment| segment.kind == SegmentKind::Pack);
    UncachedObjects::collect_all(packs.map(|pack| cache.segment_header(pack)))?;

    let mut merged_until = None;
    let mut kept = Vec::new();
    for (index, segment) in listed.iter().enumerate() {
        if cache.is_merged(segment)? {
            merged_until = cache.segment_header(segment)?.as_ref().ok().map(|header| header.last);
        } else if segment.kind == SegmentKind::Live
            && listed.get(index + 1).is_some_and(|next| Some(next.first) <= merged_until)
        {
            continue;
        }
        kept.push(*segment);
    }
    Ok(kept)
}

fn read_chain<'a>(
    cache: &'a ClusterBackupCache,
    candidates: &[&ListedSegment],
    base: Revision,
    to: Revision,
) -> Result<SegmentChain<'a>, UncachedObjects> {
    let headers = UncachedObjects::collect_all(
        candidates.iter().map(|segment| cache.segment_header(segment)),
    )?;
    // Skip corrupt segments, because another segment may contain the same changes.
    let intact: Vec<_> = candidates
        .iter()
        .zip(headers)
        .filter_map(|(segment, header)| Some((*segment, header.as_ref().ok()?)))
        .collect();
    let edges: Vec<_> = intact.iter().map(|(_, header)| Edge::from(*header)).collect();
    let chain = select_chain(&edges, base, to);

    let selected = chain.indexes.iter().filter_map(|index| intact.get(*index));
    Ok(SegmentChain {
        segments: selected
            .map(|(segment, header)| (cache.prefetched(segment).clone(), *header))
            .collect(),
        reached: chain.reached,
        candidates: intact.into_iter().map(|(_, header)| header).collect(),
        unavailable: None,
    })
}
