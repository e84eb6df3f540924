//! Decides, by comparing positions, whether a writer's changes belong in a stored timeline.
//!
//! Every function is pure. `stored` is always the intact headers of the timeline's segments around
//! the writer's revisions, in any order.

use std::collections::BTreeMap;

use etcdr_repository::precedence::{outranks, overlap};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{Position, RowSum, SegmentHeader, SegmentKind, StoredPosition};

use crate::archive::graph::coverage::{RevisionSpan, contiguous_ranges};

/// The checksums of a run of records from its start up to some of its revisions, in order. The last
/// entry covers the whole run.
pub(crate) type RevisionSums = Vec<(Revision, RowSum)>;

/// The positions that a writer's own changes pass through.
#[derive(Debug, Clone)]
pub(crate) struct Trail {
    start: Position,
    end: Position,
    /// Each run with the position before it. Combining checksums is slow, so it happens on demand.
    runs: Vec<(Position, RevisionSums)>,
}

impl Trail {
    pub(crate) const fn new(start: Position) -> Self {
        Self { start, end: start, runs: Vec::new() }
    }

    /// Adds the records that follow the end of the trail.
    pub(crate) fn extend(&mut self, sums: RevisionSums) {
        if let Some(&(last, sum)) = sums.last() {
            self.runs.push((self.end, sums));
            self.end = self.end.advance(last, sum);
        }
    }

    /// Returns the first and the last revision of the trail's records.
    pub(crate) const fn span(&self) -> RevisionSpan {
        (Revision(self.start.revision.0.saturating_add(1)), self.end.revision)
    }

    #[cfg(test)]
    pub(crate) const fn end(&self) -> Position {
        self.end
    }

    fn at(&self, revision: Revision) -> Option<Position> {
        if revision == self.start.revision {
            return Some(self.start);
        }
        let earlier = self.runs.partition_point(|(start, _)| start.revision < revision);
        let (start, sums) = self.runs.get(earlier.checked_sub(1)?)?;
        let index = sums.binary_search_by_key(&revision, |(last, _)| *last).ok()?;
        Some(start.advance(revision, sums.get(index)?.1))
    }
}

/// Returns the position that a writer continues from after a segment with its own records. A
/// segment without a position starts a new anchor.
pub(crate) fn position_after(header: &SegmentHeader) -> Position {
    header.plain_end().unwrap_or_else(|| Position::anchored_at(header.last))
}

/// What a writer does with the records that it has not written yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AppendDecision {
    /// Nothing that is stored contradicts or replaces the records.
    Append,
    /// The timeline has the records up to this position. The writer decides again from there.
    Adopt(Position),
    /// The timeline extends beyond the records, which cannot be compared until more have arrived.
    Wait { stored_until: Revision },
    /// The timeline has other records at or before `revision`.
    Conflict { revision: Revision },
}

/// Decides whether a writer may continue the timeline. `own` is its position, followed by its
/// unwritten records.
pub(crate) fn decide_append(own: &Trail, stored: &[SegmentHeader]) -> AppendDecision {
    let Comparison { equal, conflict, stored_ranges, .. } = Comparison::new(own, stored);
    let next = Revision(own.start.revision.0.saturating_add(1));
    if let Some(revision) = conflict {
        return AppendDecision::Conflict { revision };
    }

    if let Some(last) = reach(&equal, next) {
        let ending = stored.iter().filter(|header| header.last == last);
        let adopted = ending.filter_map(SegmentHeader::plain_end).min_by_key(|end| end.anchor);
        return AppendDecision::Adopt(adopted.unwrap_or_else(|| Position::anchored_at(last)));
    }
    match reach(&stored_ranges, next) {
        Some(stored_until) if stored_until > own.end.revision => {
            AppendDecision::Wait { stored_until }
        }
        _ => AppendDecision::Append,
    }
}

/// What becomes of a spooled segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SpoolDecision {
    /// The timeline provably contains the segment.
    Delete,
    /// The timeline lacks some of its revisions, and agrees wherever the two can be compared.
    Upload(SegmentKind),
    /// The segment belongs to another history.
    Conflict,
    /// The timeline has its revisions, but no position shows that the records are the same.
    Unproved {
        /// Whether the timeline extends beyond the trail, so that later changes may prove it.
        needs_more: bool,
    },
}

/// What the stored headers show about a trail.
#[derive(Debug)]
pub(in crate::archive) struct Comparison {
    /// The ranges in which the timeline provably has the trail's records.
    equal: Vec<RevisionSpan>,
    /// The first revision at which the positions are known to differ.
    conflict: Option<Revision>,
    stored_ranges: Vec<RevisionSpan>,
    /// The last revision of the trail.
    own_end: Revision,
    /// Whether a stored segment overlaps the trail, and only their secret could compare the two.
    has_uncompared_overlap: bool,
}

impl Comparison {
    pub(in crate::archive) fn new(own: &Trail, stored: &[SegmentHeader]) -> Self {
        let mut headers: Vec<_> = stored.iter().collect();
        headers.sort_by_key(|header| header.first);

        let mut matching = Vec::new();
        let mut conflicts = Vec::new();
        // The stored positions at revisions where the trail has none, under the trail's anchor,
        // with the first revision of the segments that lead there.
        let mut unmatched = BTreeMap::new();
        for header in &headers {
            let before = Revision(header.first.0.saturating_sub(1));
            let own_start = own.at(before);
            let stored_start = header.plain_start().filter(|it| it.anchor == own.start.anchor);
            if own_start.zip(stored_start).is_some_and(|(own, stored)| own != stored) {
                conflicts.push(before);
                continue;
            }

            // From a position of the trail, `sum` alone gives the next one, whatever the anchor.
            let start = own_start.or(stored_start).map(|start| (header.first, start));
            let chained = unmatched.get(&before).copied();
            let chained = chained.filter(|(_, end)| stored_start.is_none_or(|start| start == *end));
            let Some((first, start)) = chained.or(start) else { continue };
            let Some(sum) = header.plain_sum() else { continue };
            let end = start.advance(header.last, sum);
            match own.at(header.last) {
                Some(own_end) if own_end == end => matching.push((first, *header)),
                Some(_) => conflicts.push(header.last),
                None => drop(unmatched.insert(header.last, (first, end))),
            }
        }

        Self::from_findings(&matching, conflicts, own.end.revision, stored)
    }

    /// Compares consecutive spooled `files` whose secret is not known. Their positions cannot be
    /// extended, so only those at which a stored segment starts or ends too show anything.
    pub(in crate::archive) fn without_secret(
        files: &[SegmentHeader],
        stored: &[SegmentHeader],
    ) -> Self {
        let positions = files.iter().flat_map(|file| [file.start_position(), file.end_position()]);
        let own: BTreeMap<_, _> = positions.flatten().map(|it| (it.revision, it)).collect();
        let compare = |stored: &StoredPosition| own.get(&stored.revision)?.matches(stored);

        let mut matching = Vec::new();
        let mut conflicts = Vec::new();
        for header in stored {
            let (start, end) = (header.start_position(), header.end_position());
            for position in start.iter().chain(&end) {
                if compare(position) == Some(false) {
                    conflicts.push(position.revision);
                }
            }
            if end.as_ref().and_then(compare) == Some(true) {
                matching.push((header.first, header));
            }
        }

        let equal_until = matching.iter().map(|(_, header)| header.last).max();
        let mut uncompared = stored.iter().filter(|header| Some(header.last) > equal_until);
        let has_uncompared_overlap =
            uncompared.any(|header| files.iter().any(|file| overlap(header, file)));
        let own_end = files.last().map(|file| file.last).unwrap_or_default();
        Self {
            has_uncompared_overlap,
            ..Self::from_findings(&matching, conflicts, own_end, stored)
        }
    }

    /// `matching` has the segments that end on the trail, each with the first revision from which
    /// that proves the records equal.
    fn from_findings(
        matching: &[(Revision, &SegmentHeader)],
        conflicts: Vec<Revision>,
        own_end: Revision,
        stored: &[SegmentHeader],
    ) -> Self {
        // The writer's own upload may have arrived late, next to the segments that readers use.
        let is_outranked = |header: &SegmentHeader| {
            let is_matching = |other: &SegmentHeader| {
                matching.iter().any(|(first, it)| *first <= other.first && it.last == other.last)
            };
            stored.iter().any(|other| outranks(other, header) && !is_matching(other))
        };
        let proving = matching.iter().filter(|(_, header)| !is_outranked(header));
        let mut equal: Vec<_> = proving.map(|(first, header)| (*first, header.last)).collect();
        equal.sort_unstable();
        let mut stored_ranges: Vec<_> = stored.iter().map(|it| (it.first, it.last)).collect();
        stored_ranges.sort_unstable();
        Self {
            equal: contiguous_ranges(equal),
            conflict: conflicts.into_iter().min(),
            stored_ranges: contiguous_ranges(stored_ranges),
            own_end,
            has_uncompared_overlap: false,
        }
    }

    /// Decides what becomes of a spooled segment on the trail. `follows_conflict` is `true` if
    /// `file` continues a conflicting segment.
    pub(in crate::archive) fn decide_spooled(
        &self,
        file: &SegmentHeader,
        stored: &[SegmentHeader],
        follows_conflict: bool,
    ) -> SpoolDecision {
        if reach(&self.equal, file.first) >= Some(file.last) {
            return SpoolDecision::Delete;
        }
        if follows_conflict || self.conflict.is_some() {
            return SpoolDecision::Conflict;
        }
        if let Some(last) = reach(&self.stored_ranges, file.first).filter(|it| *it >= file.last) {
            return SpoolDecision::Unproved { needs_more: last > self.own_end };
        }
        if self.has_uncompared_overlap {
            return SpoolDecision::Unproved { needs_more: false };
        }

        // Readers list short segments only from the start of the last merged one, and expect them
        // not to overlap. They overlook nothing under the key of a merged segment.
        let overlaps = stored.iter().any(|header| overlap(header, file));
        SpoolDecision::Upload(if overlaps { SegmentKind::Pack } else { SegmentKind::Live })
    }
}

impl SpoolDecision {
    /// Returns the decision for a `file` whose header should not change. It keeps the key of a
    /// short segment, unless a stored one starts within it, so that readers could overlook it.
    pub(super) fn keeping_header(self, file: &SegmentHeader, stored: &[SegmentHeader]) -> Self {
        let is_hidden =
            stored.iter().any(|header| (file.first..=file.last).contains(&header.first));
        match self {
            Self::Upload(_) if !is_hidden => Self::Upload(SegmentKind::Live),
            decision => decision,
        }
    }
}

/// Returns the end of the range that contains `revision`.
fn reach(ranges: &[RevisionSpan], revision: Revision) -> Option<Revision> {
    let containing = ranges.iter().find(|(first, last)| (*first..=*last).contains(&revision));
    containing.map(|(_, last)| *last)
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::stream::SegmentKind::{Live, Pack};

    use super::*;
    use crate::archive::reading::joins::fixtures::Side::*;
    use crate::archive::reading::joins::fixtures::{Side, Span, header, position, sums};

    /// Returns the trail of `side` through `files`. An older spool knows only where its files end.
    fn trail(side: Side, files: &[(i64, i64)], is_old: bool) -> Trail {
        let before = files[0].0 - 1;
        let mut trail = Trail::new(position(side, if is_old { before } else { 1 }, before));
        for (first, last) in files {
            let mut sums = sums(side, *first, *last);
            trail.extend(sums.split_off(if is_old { sums.len() - 1 } else { 0 }));
        }
        trail
    }

    #[test]
    fn writer_appends_only_at_its_own_position() {
        use AppendDecision::{Adopt, Append};
        let conflict = |at| AppendDecision::Conflict { revision: Revision(at) };
        let wait = |until| AppendDecision::Wait { stored_until: Revision(until) };
        let adopt = |anchor, at| Adopt(position(East, anchor, at));
        // The writer is on the east side at revision 11, and has the records up to revision 15.
        let cases: [(&str, &[Span], _); 14] = [
            ("nothing stored", &[], Append),
            ("its own end", &[(East, Some(1), 8, 11)], Append),
            ("an end without a position", &[(East, None, 8, 11)], Append),
            ("an end with another anchor", &[(East, Some(7), 8, 11)], Append),
            ("the other side's end", &[(West, Some(1), 8, 11)], conflict(11)),
            ("a peer went on", &[(East, Some(1), 12, 13)], adopt(1, 13)),
            ("a peer merged", &[(East, Some(1), 2, 14)], adopt(1, 14)),
            ("a peer with another anchor", &[(East, Some(7), 12, 15)], adopt(7, 15)),
            ("an older peer", &[(East, None, 12, 13)], adopt(13, 13)),
            ("an older peer's merge is compared by readers", &[(East, None, 2, 14)], Append),
            ("a peer is ahead", &[(East, Some(1), 12, 20)], wait(20)),
            ("the other side merged", &[(West, Some(1), 2, 14)], conflict(14)),
            ("the other side, by an older agent", &[(West, None, 12, 13)], conflict(13)),
            ("the other side is ahead", &[(West, Some(1), 14, 20)], conflict(13)),
        ];
        for (name, stored, expected) in cases {
            let stored: Vec<_> = stored.iter().copied().map(header).collect();
            let actual = decide_append(&trail(East, &[(12, 15)], false), &stored);
            assert_eq!(actual, expected, "{name}");
        }
    }

    #[test]
    fn spooled_segment_is_deleted_only_on_proof_and_never_joins_another_history() {
        use SpoolDecision::{Conflict, Delete, Unproved, Upload};
        const AHEAD: SpoolDecision = Unproved { needs_more: true };
        const UNKNOWN: SpoolDecision = Unproved { needs_more: false };
        let new = |side, first, last| (side, Some(1), first, last);
        let old = |side, first, last| (side, None, first, last);
        // The east side has spooled 8 to 12 and 13 to 17. The decisions for the first file, in a
        // spool of this version and in one of an older version.
        let cases: [(&str, &[Span], _, _); 18] = [
            ("nothing stored", &[], Upload(Live), Upload(Live)),
            ("the timeline ends before it", &[new(West, 2, 5)], Upload(Live), Upload(Live)),
            ("the timeline ends at its start", &[new(East, 2, 7)], Upload(Live), Upload(Live)),
            ("a gap after it", &[new(East, 18, 20)], Upload(Live), Upload(Live)),
            ("the same segment", &[new(East, 8, 12)], Delete, Delete),
            ("the same, cut elsewhere", &[new(East, 8, 9), new(East, 10, 17)], Delete, Delete),
            ("the same, by an older agent", &[old(East, 8, 9), old(East, 10, 12)], Delete, Delete),
            ("merged", &[new(East, 2, 14)], Delete, UNKNOWN),
            ("merged by an older agent", &[old(East, 2, 14)], UNKNOWN, UNKNOWN),
            ("inside a longer segment", &[new(East, 8, 30)], AHEAD, AHEAD),
            ("inside the other side's", &[new(West, 8, 30)], AHEAD, AHEAD),
            ("its beginning", &[new(East, 8, 10)], Upload(Pack), Upload(Pack)),
            ("its middle", &[new(East, 10, 11)], Upload(Pack), Upload(Pack)),
            ("an overlap", &[new(East, 2, 9)], Upload(Pack), Upload(Pack)),
            ("the other side", &[new(West, 8, 12)], Conflict, Conflict),
            ("the other side, shorter", &[new(West, 8, 10)], Conflict, Upload(Pack)),
            ("the other side, by an older agent", &[old(West, 8, 15)], Conflict, UNKNOWN),
            ("the other side after a gap", &[new(West, 15, 30)], Conflict, Upload(Live)),
        ];
        for (name, stored, expected, expected_if_old) in cases {
            let stored: Vec<_> = stored.iter().copied().map(header).collect();
            let file = header(new(East, 8, 12));
            let decide = |is_old, follows_conflict| {
                let own = trail(East, &[(8, 12), (13, 17)], is_old);
                Comparison::new(&own, &stored).decide_spooled(&file, &stored, follows_conflict)
            };
            assert_eq!(decide(false, false), expected, "{name}");
            assert_eq!(decide(true, false), expected_if_old, "{name}, older spool");
            assert!(matches!(decide(false, true), Delete | Conflict), "{name}");
        }
    }

    #[test]
    fn own_late_upload_does_not_prove_that_the_timeline_has_a_spooled_segment() {
        let file = header((East, Some(1), 8, 12));
        let own = trail(East, &[(8, 12)], false);
        let cases = [
            (East, 10, SpoolDecision::Delete),
            (West, 10, SpoolDecision::Conflict),
            (West, 20, SpoolDecision::Unproved { needs_more: true }),
        ];
        for (side, last, expected) in cases {
            let merged = SegmentHeader { kind: Pack, ..header((side, Some(1), 8, last)) };
            let stored = [merged, file.clone()];
            let actual = Comparison::new(&own, &stored).decide_spooled(&file, &stored, false);
            assert_eq!(actual, expected, "{side:?} {last}");
        }
    }

    #[test]
    fn changes_before_a_split_are_deleted_and_the_rest_conflicts() {
        let stored = [header((West, Some(1), 2, 7)), header((West, Some(1), 8, 15))];
        let own = trail(East, &[(4, 6), (7, 9), (10, 20)], false);
        let decide = |first, last| {
            let file = header((East, Some(1), first, last));
            Comparison::new(&own, &stored).decide_spooled(&file, &stored, false)
        };
        assert_eq!((decide(4, 6), decide(7, 9)), (SpoolDecision::Delete, SpoolDecision::Conflict));
    }
}
