//! Finds and deletes the short segments whose changes are all in merged segments.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Error as RepositoryError, ListedSegment, Repository, Work, precedence};
use etcdr_schemas::stream::{SegmentHeader, SegmentKind, StoredPosition, TimelineId};
use etcdr_schemas::{ClusterName, Diagnose as _, Revision};
use etcdr_setup::backup_cache::is_corruption;
use futures_util::TryStreamExt as _;

use crate::archive::graph::coverage::contiguous_ranges;

/// The tolerated error of the clocks that date a segment.
const MAX_CLOCK_ERROR: TimeDelta = TimeDelta::hours(1);

/// The extent to which a merged segment is checked before it stands in for short ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergedSegmentCheck {
    /// Only its header is read.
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
    fn new(header: &SegmentHeader, stored_at: DateTime<Utc>) -> Self {
        let earlier = header.to.min(stored_at).checked_sub_signed(MAX_CLOCK_ERROR);
        Self {
            first: header.first,
            last: header.last,
            predates_last: earlier.filter(|_| !header.late),
        }
    }
}

/// Joins adjacent and overlapping ranges, which must be sorted by first revision.
fn join_ranges(ranges: &[MergedRange]) -> Vec<MergedRange> {
    let spans = contiguous_ranges(ranges.iter().map(|range| (range.first, range.last)));
    let to_range = |(first, last)| {
        let parts = ranges.iter().skip(ranges.partition_point(|range| range.first < first));
        let times = parts.take_while(|range| range.first <= last).map(|range| range.predates_last);
        MergedRange { first, last, predates_last: times.max().flatten() }
    };
    spans.into_iter().map(to_range).collect()
}

/// Deletes the short segments that start within `pack`, up to `last`, and that it contains. Returns
/// the number of refusals. `known_ends` is as for [`find_merged_segments`].
///
/// # Errors
/// Fails if the storage backend fails.
pub async fn delete_merged_segments(
    repository: &Repository,
    (cluster, timeline): (&ClusterName, TimelineId),
    (pack, last): (&ListedSegment, Revision),
    known_ends: &BTreeMap<Revision, Revision>,
) -> Result<u64, RepositoryError> {
    let starts = pack.first..=last;
    let short =
        repository.list_segments(cluster, timeline, SegmentKind::Live, starts, None).await?;

    let mut short: Vec<_> = short.iter().collect();
    let (packs, check) = (std::slice::from_ref(pack), MergedSegmentCheck::Body);
    let merged = find_merged_segments(repository, packs, &short, known_ends, check).await?;
    short.retain(|segment| merged.contains(&segment.first));
    repository.delete_segments(&short).await
}

/// Returns the first revisions of those `short` segments that `packs` contain in full. Both lists
/// must be sorted. `known_ends` maps the first revision of a short segment to its last.
///
/// # Errors
/// Fails if the storage backend is unavailable. An unreadable merged segment contains nothing.
pub async fn find_merged_segments(
    repository: &Repository,
    packs: &[ListedSegment],
    short: &[&ListedSegment],
    known_ends: &BTreeMap<Revision, Revision>,
    check: MergedSegmentCheck,
) -> Result<BTreeSet<Revision>, RepositoryError> {
    let (ranges, positions) = read_merged_ranges(repository, packs, short, check).await?;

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
            None => undecided.push(read_if_contained(repository, segment, range.last, &positions)),
        }
    }

    let contained: Vec<_> = repository.overlap(Work::Request).run(undecided).try_collect().await?;
    merged.extend(contained.into_iter().flatten());
    Ok(merged)
}

/// Reads the merged segments in which the short ones start, and those that follow them. Returns
/// their ranges, and their positions by revision.
async fn read_merged_ranges(
    repository: &Repository,
    packs: &[ListedSegment],
    short: &[&ListedSegment],
    check: MergedSegmentCheck,
) -> Result<(Vec<MergedRange>, BTreeMap<Revision, StoredPosition>), RepositoryError> {
    let following =
        short.iter().map(|segment| packs.partition_point(|pack| pack.first <= segment.first));
    let indexes: BTreeSet<_> =
        following.filter_map(|next| Some([next.checked_sub(1)?, next])).flatten().collect();
    let packs: Vec<_> = indexes.into_iter().filter_map(|index| packs.get(index)).collect();

    let reads = packs.into_iter().map(|pack| {
        let bytes = if check == MergedSegmentCheck::Body { pack.size } else { 0 };
        (bytes, read_range(repository, pack, check))
    });
    let read: Vec<_> = repository.overlap(Work::Request).run_sized(reads).try_collect().await?;
    let (ranges, positions): (Vec<_>, Vec<_>) = read.into_iter().flatten().unzip();
    let positions = positions.into_iter().flatten().flatten().map(|it| (it.revision, it));
    Ok((join_ranges(&ranges), positions.collect()))
}

async fn read_range(
    repository: &Repository,
    pack: &ListedSegment,
    check: MergedSegmentCheck,
) -> Result<Option<(MergedRange, [Option<StoredPosition>; 2])>, RepositoryError> {
    let header = match check {
        MergedSegmentCheck::Header => Box::pin(repository.segment_header(pack)).await,
        MergedSegmentCheck::Body => Box::pin(repository.checked_segment_header(pack)).await,
    };
    match header {
        Err(error) if error.is_permanent() => Ok(None),
        Ok(header) if !precedence::is_merged(&header) => Ok(None),
        header => header
            .map(|header| Some((MergedRange::new(&header, pack.modified), positions_of(&header)))),
    }
}

fn positions_of(header: &SegmentHeader) -> [Option<StoredPosition>; 2] {
    [header.start_position(), header.end_position()]
}

/// Returns the first revision of `segment` if it has no usable change after `last`, and does not
/// contradict the positions of the merged segments.
async fn read_if_contained(
    repository: &Repository,
    segment: &ListedSegment,
    last: Revision,
    merged: &BTreeMap<Revision, StoredPosition>,
) -> Result<Option<Revision>, RepositoryError> {
    let agrees = |own: &StoredPosition| {
        merged.get(&own.revision).and_then(|it| it.matches(own)) != Some(false)
    };
    let is_contained = match Box::pin(repository.segment_header(segment)).await {
        Err(error) if error.is_permanent() => is_corruption(&error),
        header => header.map(|header| {
            header.last <= last && positions_of(&header).iter().flatten().all(agrees)
        })?,
    };
    Ok(is_contained.then_some(segment.first))
}
