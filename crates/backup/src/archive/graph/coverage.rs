//! Selects the segments needed to replay changes from a snapshot up to a revision.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::ops::Range;

use etcdr_repository::ListedSegment;
use etcdr_repository::precedence::outranks;
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{SegmentHeader, SegmentKind, StoredPosition};

/// Returns the index range of the segments in `listed` that may contain revisions after `base` and
/// up to `to`.
///
/// The range also includes the last merged segment that starts at or before `base`, because that
/// segment may extend beyond `base`.
#[must_use]
pub(crate) fn candidate_segments(
    listed: &[ListedSegment],
    base: Revision,
    to: Revision,
) -> Range<usize> {
    let end = listed.partition_point(|segment| segment.first <= to);
    let after_base = listed.partition_point(|segment| segment.first <= base);
    let earlier = listed.get(..after_base).unwrap_or_default();
    let last_pack = earlier.iter().rposition(|segment| segment.kind == SegmentKind::Pack);
    last_pack.unwrap_or(after_base).min(after_base.saturating_sub(1))..end
}

/// The first and last revision of a segment or of a contiguous range of segments.
pub(crate) type RevisionSpan = (Revision, Revision);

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
    let edges: Vec<_> =
        ranges.iter().map(|&(first, last)| Edge { first, last, header: None }).collect();
    select_chain(&edges, base, to).into_path(to)
}

/// A range of revisions that can be replayed.
#[derive(Debug, Clone, Copy)]
pub(in crate::archive) struct Edge<'a> {
    first: Revision,
    last: Revision,
    /// The header of the segment, which may have its positions.
    header: Option<&'a SegmentHeader>,
}

impl Edge<'_> {
    /// Returns `true` if a rival among `others`, which must be sorted, takes precedence.
    fn is_outranked<'b>(
        &self,
        others: impl Iterator<Item = &'b Edge<'b>>,
        is_rival: impl Fn(&SegmentHeader) -> bool,
    ) -> bool {
        let started = others.take_while(|other| other.first <= self.last);
        let mut pairs = started.filter_map(|other| other.header.zip(self.header));
        pairs.any(|(other, own)| outranks(other, own) && is_rival(other))
    }
}

impl<'a> From<&'a SegmentHeader> for Edge<'a> {
    fn from(header: &'a SegmentHeader) -> Self {
        Self { first: header.first, last: header.last, header: Some(header) }
    }
}

/// The edges that continue a state, each taking over where the previous one ends.
#[derive(Debug)]
pub(in crate::archive) struct Chain {
    /// The indexes of the edges, in order.
    pub(in crate::archive) indexes: Vec<usize>,
    /// The last revision of the last edge, or that of the state if there is no edge.
    pub(in crate::archive) reached: Revision,
}

impl Chain {
    /// Returns the indexes if the chain includes revision `to`, and otherwise its last revision.
    pub(super) fn into_path(self, to: Revision) -> Result<Vec<usize>, Revision> {
        if self.reached >= to { Ok(self.indexes) } else { Err(self.reached) }
    }
}

/// Selects the edges that lead from revision `base` to `to`, or as far as possible. `edges` must be
/// sorted by first revision.
///
/// An edge is avoided if another one outranks it in the revisions that it would provide. If it
/// provably continues the chain, a short segment displaces it only with such a proof of its own.
/// Otherwise, a proved edge is preferred, and then the longest one. An edge whose starting position
/// differs from the chain's belongs to another history, and is never selected.
pub(in crate::archive) fn select_chain(edges: &[Edge<'_>], base: Revision, to: Revision) -> Chain {
    // The edges that end at `base` show which history it belongs to.
    let before = edges.iter().take_while(|edge| edge.first <= base);
    let at_base =
        before.filter(|edge| edge.last == base).filter_map(|it| it.header?.end_position());
    let mut passed = Positions::default();
    passed.extend(at_base);

    let mut chain = Chain { indexes: Vec::new(), reached: base };
    let mut remaining = edges.iter().enumerate().peekable();
    let mut started = Vec::new();
    while chain.reached < to {
        let next = Revision(chain.reached.0.saturating_add(1));
        started.extend(std::iter::from_fn(|| remaining.next_if(|(_, edge)| edge.first <= next)));
        started.retain(|(_, edge)| edge.last >= next);

        let later = edges.get(edges.partition_point(|edge| edge.first <= next)..);
        let joins = started.iter().filter_map(|&(index, edge)| {
            let start = edge.header.and_then(SegmentHeader::start_position);
            let matches = start.and_then(|start| passed.contains(&start));
            let is_proved = matches == Some(true) && edge.first == next;
            let reachable = LazyCell::new(|| reachable_positions(edges, start, edge.last));
            let is_rival = |other: &SegmentHeader| {
                !is_proved || other.kind == SegmentKind::Pack || reachable.is_continued_by(other)
            };
            let leads_later = !edge.is_outranked(later.unwrap_or_default().iter(), is_rival);
            let leads_now = !edge.is_outranked(started.iter().map(|(_, other)| *other), is_rival);
            let rank = (leads_later, leads_now, is_proved, edge.last, index);
            (matches != Some(false)).then_some((rank, edge, start))
        });
        let Some(((.., index), edge, start)) = joins.max_by_key(|(rank, ..)| *rank) else {
            break;
        };

        passed.extend(start.into_iter().chain(edge.header.and_then(SegmentHeader::end_position)));
        chain.indexes.push(index);
        chain.reached = edge.last;
    }
    chain
}

/// Returns the positions to which the edges that begin by revision `to` lead from `start`.
fn reachable_positions(
    edges: &[Edge<'_>],
    start: Option<StoredPosition>,
    to: Revision,
) -> Positions {
    let earlier = edges.partition_point(|edge| start.is_none_or(|it| edge.first <= it.revision));
    let following = edges.iter().skip(earlier).take_while(|edge| edge.first <= to);

    let mut reachable = Positions::default();
    reachable.extend(start);
    for header in following.filter_map(|edge| edge.header) {
        if reachable.is_continued_by(header) {
            reachable.extend(header.end_position());
        }
    }
    reachable
}

/// Positions by revision. One revision can have several, with different anchors or histories.
#[derive(Default)]
struct Positions(BTreeMap<Revision, Vec<StoredPosition>>);

impl Positions {
    fn extend(&mut self, positions: impl IntoIterator<Item = StoredPosition>) {
        for position in positions {
            self.0.entry(position.revision).or_default().push(position);
        }
    }

    /// Returns whether `position` is one of these, or `None` if none of them is comparable.
    fn contains(&self, position: &StoredPosition) -> Option<bool> {
        self.0.get(&position.revision)?.iter().filter_map(|other| other.matches(position)).max()
    }

    fn is_continued_by(&self, header: &SegmentHeader) -> bool {
        header.start_position().is_some_and(|start| self.contains(&start) == Some(true))
    }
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
    use chrono::TimeDelta;
    use etcdr_repository::precedence::sent_header;
    use etcdr_schemas::stream::SegmentKind::{Live, Pack};

    use super::*;
    use crate::archive::reading::joins::fixtures::Side::*;
    use crate::archive::reading::joins::fixtures::{Side, header};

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

    #[test]
    fn late_segment_of_another_history_displaces_none_that_was_sent_after_it() {
        // The west side's segment from revision 6 is a late one. Each has its key, and the minute
        // in which it was sent. The chain is given by the last revisions of its segments.
        type Sent = (Side, SegmentKind, i64, i64, i64);
        let cases: [(&str, &[Sent], &[i64]); 5] = [
            (
                "it starts with one that both sides have",
                &[(West, Pack, 6, 9, 2), (East, Live, 6, 7, 1), (East, Live, 8, 12, 3)],
                &[5, 7, 12],
            ),
            (
                "it spans several that both sides have",
                &[
                    (West, Pack, 6, 9, 2),
                    (East, Live, 6, 6, 1),
                    (East, Live, 7, 7, 1),
                    (East, Live, 8, 12, 3),
                ],
                &[5, 6, 7, 12],
            ),
            (
                "it is the short one",
                &[(East, Pack, 6, 7, 1), (West, Live, 6, 9, 2), (East, Live, 8, 12, 3)],
                &[5, 7, 12],
            ),
            ("it is longer", &[(West, Pack, 6, 12, 2), (East, Live, 6, 9, 3)], &[5, 9]),
            (
                "later ones need a proof",
                &[
                    (East, Live, 6, 10, 1),
                    (West, Live, 9, 11, 2),
                    (East, Live, 11, 14, 1),
                    (West, Live, 12, 13, 2),
                ],
                &[5, 10, 14],
            ),
        ];
        for (name, segments, expected) in cases {
            let to_header = |&(side, kind, first, last, minute): &Sent| {
                let header = header((side, Some(1), first, last));
                sent_header(&header, kind, header.to + TimeDelta::minutes(minute))
            };
            let headers: Vec<_> =
                [(East, Live, 2, 5, 0)].iter().chain(segments).map(to_header).collect();
            let edges: Vec<_> = headers.iter().map(Edge::from).collect();
            let chain = select_chain(&edges, Revision(1), Revision(*expected.last().unwrap()));
            let ends: Vec<_> = chain.indexes.iter().map(|index| headers[*index].last.0).collect();
            assert_eq!(ends, expected, "{name}");
        }
    }
}
