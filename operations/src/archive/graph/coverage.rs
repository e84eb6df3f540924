//! Selects the segments needed to replay changes from a snapshot up to a revision.

use std::ops::Range;

use etcdr_repository::ListedSegment;
use etcdr_schemas::Revision;
use etcdr_schemas::stream::SegmentKind;

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports previous names")]
pub use crate::deprecated::{HeldRevisions as Held, between, runs, way};

/// Returns the index range of the segments in `listed` that may contain revisions after `base` and
/// up to `to`.
///
/// The range also includes the last merged segment that starts at or before `base`, because that
/// segment may extend beyond `base`.
#[must_use]
pub fn candidate_segments(listed: &[ListedSegment], base: Revision, to: Revision) -> Range<usize> {
    let end = listed.partition_point(|segment| segment.first <= to);
    let after_base = listed.partition_point(|segment| segment.first <= base);
    let earlier = listed.get(..after_base).unwrap_or_default();
    let last_pack = earlier.iter().rposition(|segment| segment.kind == SegmentKind::Pack);
    last_pack.unwrap_or(after_base).min(after_base.saturating_sub(1))..end
}

/// The first and last revision of a segment or of a contiguous range of segments.
pub type RevisionSpan = (Revision, Revision);

/// Returns the index of the range that contains `revision` and extends farthest. `ranges` must be
/// sorted by first revision.
#[must_use]
pub fn next(ranges: &[RevisionSpan], revision: Revision) -> Option<usize> {
    let started_count = ranges.partition_point(|(first, _)| *first <= revision);
    let containing =
        ranges.iter().enumerate().take(started_count).filter(|(_, (_, last))| *last >= revision);
    containing.max_by_key(|(_, (_, last))| *last).map(|(index, _)| index)
}

/// Returns the indexes of the ranges that cover the revisions after `base` and up to `to`, in
/// order.
///
/// # Errors
/// Returns the last reachable revision if a gap follows it.
pub fn find_path(
    ranges: &[RevisionSpan],
    base: Revision,
    to: Revision,
) -> Result<Vec<usize>, Revision> {
    let mut reached = base;
    let mut path = Vec::new();
    while reached < to {
        let Some(index) = next(ranges, Revision(reached.0 + 1)) else { return Err(reached) };
        path.push(index);
        reached = ranges.get(index).map_or(to, |(_, last)| *last);
    }
    Ok(path)
}

/// Merges overlapping and adjacent ranges. `ranges` must be sorted by first revision.
#[must_use]
pub fn contiguous_ranges(ranges: impl IntoIterator<Item = RevisionSpan>) -> Vec<RevisionSpan> {
    let mut merged = Vec::<RevisionSpan>::new();
    for (first, last) in ranges {
        match merged.last_mut() {
            Some(previous) if first.0 <= previous.1.0.saturating_add(1) => {
                previous.1 = previous.1.max(last);
            }
            _ => merged.push((first, last)),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_prefers_longest_segments_and_detects_gaps() {
        let to_ranges = |pairs: &[(i64, i64)]| -> Vec<RevisionSpan> {
            pairs.iter().map(|(first, last)| (Revision(*first), Revision(*last))).collect()
        };
        let segments = to_ranges(&[(10, 40), (10, 14), (15, 20), (35, 45), (46, 50), (60, 70)]);
        let path = |base, to| find_path(&segments, Revision(base), Revision(to));
        assert_eq!(path(9, 9), Ok(vec![]));
        assert_eq!(path(9, 12), Ok(vec![0]));
        assert_eq!(path(9, 50), Ok(vec![0, 3, 4]));
        assert_eq!(path(20, 44), Ok(vec![0, 3]));
        assert_eq!(path(9, 51), Err(Revision(50)));
        assert_eq!(path(5, 20), Err(Revision(5)));
        assert_eq!(path(59, 70), Ok(vec![5]));
        assert_eq!(contiguous_ranges(segments.clone()), to_ranges(&[(10, 50), (60, 70)]));
    }
}
