//! Finds the short segments whose changes are all in merged segments.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Error as RepositoryError, ListedSegment, Repository};
use etcdr_schemas::stream::SegmentHead;
use etcdr_schemas::{Diagnose as _, Revision};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::setup::trust::known::is_corruption;

/// The number of objects that are read concurrently.
const READ_CONCURRENCY: usize = 32;

/// The total size of the merged segments that are verified concurrently.
const MAX_VERIFIED_BYTES: u64 = 32 << 20;

/// The tolerated error of the clocks that date a segment.
const MAX_CLOCK_ERROR: TimeDelta = TimeDelta::hours(1);

/// The extent to which a merged segment is checked before it stands in for short ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MergedSegmentCheck {
    Header,
    /// The checksum of the body is verified too, as it must be before a deletion.
    Body,
}

/// A range of revisions that adjacent, intact merged segments contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct MergedRange {
    first: Revision,
    last: Revision,
    /// A time before the change at `last` was made, if one is known. A segment that was stored by
    /// then cannot extend beyond the range, so its header need not be read.
    predates_last: Option<DateTime<Utc>>,
}

impl MergedRange {
    fn new(head: &SegmentHead, stored_at: DateTime<Utc>) -> Self {
        let earlier = head.to.min(stored_at).checked_sub_signed(MAX_CLOCK_ERROR);
        Self { first: head.first, last: head.last, predates_last: earlier.filter(|_| !head.late) }
    }
}

/// Joins adjacent and overlapping ranges, which must be sorted by first revision.
fn join_ranges(ranges: impl Iterator<Item = MergedRange>) -> Vec<MergedRange> {
    let mut joined = Vec::<MergedRange>::new();
    for range in ranges {
        match joined.last_mut() {
            Some(previous) if range.first.0 <= previous.last.0.saturating_add(1) => {
                previous.last = previous.last.max(range.last);
                previous.predates_last = previous.predates_last.max(range.predates_last);
            }
            _ => joined.push(range),
        }
    }
    joined
}

/// Returns the first revisions of those `short` segments that `packs` contain in full. Both lists
/// must be sorted. `known_ends` maps the first revision of a short segment to its last.
///
/// # Errors
/// Fails if the storage backend is unavailable. An unreadable merged segment contains nothing.
pub(crate) async fn find_merged_segments(
    repository: &Repository,
    packs: &[ListedSegment],
    short: &[&ListedSegment],
    known_ends: &BTreeMap<Revision, Revision>,
    check: MergedSegmentCheck,
) -> Result<BTreeSet<Revision>, RepositoryError> {
    let ranges = read_merged_ranges(repository, packs, short, check).await?;

    let mut merged = BTreeSet::new();
    let mut undecided = Vec::new();
    for segment in short {
        let index = ranges.partition_point(|range| range.last < segment.first);
        let Some(range) = ranges.get(index).filter(|range| range.first <= segment.first) else {
            continue;
        };
        match known_ends.get(&segment.first) {
            Some(last) => merged.extend((*last <= range.last).then_some(segment.first)),
            None if Some(segment.modified) < range.predates_last => {
                merged.insert(segment.first);
            }
            None => undecided.push(read_if_contained(repository, segment, range.last)),
        }
    }

    let contained: Vec<_> =
        stream::iter(undecided).buffered(READ_CONCURRENCY).try_collect().await?;
    merged.extend(contained.into_iter().flatten());
    Ok(merged)
}

/// Reads the merged segments in which the short ones start, and those that follow them.
async fn read_merged_ranges(
    repository: &Repository,
    packs: &[ListedSegment],
    short: &[&ListedSegment],
    check: MergedSegmentCheck,
) -> Result<Vec<MergedRange>, RepositoryError> {
    let following =
        short.iter().map(|segment| packs.partition_point(|pack| pack.first <= segment.first));
    let indexes: BTreeSet<_> =
        following.filter_map(|next| Some([next.checked_sub(1)?, next])).flatten().collect();
    let packs: Vec<_> = indexes.into_iter().filter_map(|index| packs.get(index)).collect();

    let largest = packs.iter().map(|pack| pack.size).max().unwrap_or_default();
    let fitting = usize::try_from(MAX_VERIFIED_BYTES / largest.max(1)).unwrap_or(usize::MAX);
    let concurrency = match check {
        MergedSegmentCheck::Header => READ_CONCURRENCY,
        MergedSegmentCheck::Body => fitting.clamp(1, READ_CONCURRENCY),
    };

    let reads: Vec<_> = packs.into_iter().map(|pack| read_range(repository, pack, check)).collect();
    let ranges: Vec<_> = stream::iter(reads).buffered(concurrency).try_collect().await?;
    Ok(join_ranges(ranges.into_iter().flatten()))
}

async fn read_range(
    repository: &Repository,
    pack: &ListedSegment,
    check: MergedSegmentCheck,
) -> Result<Option<MergedRange>, RepositoryError> {
    let head = match check {
        MergedSegmentCheck::Header => Box::pin(repository.segment_head(pack)).await,
        MergedSegmentCheck::Body => Box::pin(repository.checked_segment_head(pack)).await,
    };
    match head {
        Err(error) if error.is_permanent() => Ok(None),
        head => Ok(Some(MergedRange::new(&head?, pack.modified))),
    }
}

/// Returns the first revision of `segment` if it has no usable change after `last`.
async fn read_if_contained(
    repository: &Repository,
    segment: &ListedSegment,
    last: Revision,
) -> Result<Option<Revision>, RepositoryError> {
    let is_contained = match Box::pin(repository.segment_head(segment)).await {
        Err(error) if error.is_permanent() => is_corruption(&error),
        head => head?.last <= last,
    };
    Ok(is_contained.then_some(segment.first))
}
