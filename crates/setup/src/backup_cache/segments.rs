//! Lists only the segments that a question about a timeline needs.
//!
//! A timeline can have millions of short segments that were merged but never deleted. Segment keys
//! sort by revision, and snapshot IDs show where to start, so the cost of a question does not
//! depend on the age of the timeline. Short segments are listed only for the last merged segment of
//! a range, and where merged segments are missing or unusable.
//!
//! Finding a recovery point thus lists the snapshots, and reads each timeline's record. `timeline`
//! also reads the manifests, and the headers of the merged segments within `stream.keep`. Audits,
//! prunes and the reports on the whole archive read every merged segment's header. The `aging`
//! benchmark measures these costs.

use std::ops::RangeInclusive;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{ArchiveTails, ListedSegment, precedence};
use etcdr_schemas::stream::{SegmentHeader, SegmentKind, TimelineId};
use etcdr_schemas::{Revision, SnapshotId};

use super::{ClusterBackupCache, ObjectRequest, UncachedObjects, is_unavailable};

/// The first revisions of all possible segments.
pub const ALL_REVISIONS: RangeInclusive<Revision> = Revision(0)..=Revision(i64::MAX);

/// The number of segments that a listing includes before, or after, the revision in question.
/// Readers try that many if some are corrupt, and compare their records.
const NEIGHBORING_SEGMENTS: usize = 16;

/// A listing starts this many snapshots before the revision in question.
const FIRST_SNAPSHOT_DISTANCE: usize = 2;

/// The factor by which that distance grows while the listing has too few segments.
const SNAPSHOT_DISTANCE_FACTOR: usize = 8;

/// The age up to which a timeline is listed from its start, which takes fewer requests.
const YOUNG_TIMELINE_AGE: TimeDelta = TimeDelta::hours(2);

/// For each kind, the minimum and maximum number of headers that are read to find the end of a
/// timeline. Between these limits, the times at which the segments were stored decide.
const FINAL_HEADER_LIMITS: [(SegmentKind, usize, usize); 2] =
    [(SegmentKind::Pack, 2, NEIGHBORING_SEGMENTS), (SegmentKind::Live, 8, 256)];

/// The tolerated difference between the clocks of an agent and the storage backend, when segments
/// are skipped because they were stored before the last change was made.
const STORAGE_CLOCK_MARGIN: TimeDelta = TimeDelta::seconds(30);

/// A request for the segments of one kind that start within a range of revisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentQuery {
    /// The timeline that the segments belong to.
    pub timeline: TimelineId,
    /// Short or merged segments.
    pub kind: SegmentKind,
    /// The range in which the first revision of a segment must lie.
    pub starts: RangeInclusive<Revision>,
    /// The number of earliest segments that are wanted, or `None` for all.
    pub limit: Option<usize>,
}

/// What a reader expects of a merged segment that cannot be read at present.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UnavailableSegments {
    /// Its short segments are listed, because they may replace it.
    Replace,
    /// It is assumed to extend to the next one.
    Trust,
}

impl ClusterBackupCache {
    /// Adds the listings that `archive` has, so that only earlier segments are listed again.
    pub fn add_tails(&mut self, archive: ArchiveTails) {
        self.timeline_ids = archive.timelines();
        for &timeline in self.timeline_ids.iter().flatten() {
            for kind in [SegmentKind::Pack, SegmentKind::Live] {
                let (start, listed) = archive.tail(timeline, kind);
                let starts = start..=Revision(i64::MAX);
                self.segments.push((SegmentQuery { timeline, kind, starts, limit: None }, listed));
            }
        }
    }

    /// Returns the segments that may contain any of these revisions, preceded by a few earlier
    /// ones. They are sorted by first revision, with a merged segment before a short one.
    pub fn segments_around(
        &self,
        timeline: TimelineId,
        revisions: RangeInclusive<Revision>,
    ) -> Result<Vec<ListedSegment>, UncachedObjects> {
        self.cover(timeline, revisions, UnavailableSegments::Replace)
    }

    /// Returns all segments of a timeline that have been listed so far.
    pub fn listed_segments(&self, timeline: TimelineId) -> Vec<ListedSegment> {
        let listings = self.segments.iter().filter(|(query, _)| query.timeline == timeline);
        merge(listings.map(|(_, listed)| listed.as_slice()))
    }

    /// Returns the segments at the end of a timeline.
    pub fn last_segments(
        &self,
        timeline: TimelineId,
    ) -> Result<Vec<ListedSegment>, UncachedObjects> {
        self.segments_around(timeline, Revision(i64::MAX)..=Revision(i64::MAX))
    }

    /// Returns the intact headers of the segments that may contain the last change of a timeline,
    /// merged segments first.
    ///
    /// A segment that starts earlier than the last one may still end later. It was then stored
    /// after the other one's changes were made.
    pub fn final_headers(
        &self,
        timeline: TimelineId,
    ) -> Result<Vec<&SegmentHeader>, UncachedObjects> {
        let listed = self.last_segments(timeline)?;
        let of_kind = |kind| listed.iter().rev().filter(move |segment| segment.kind == kind);
        let last_intact = |(kind, least, _)| {
            let last = of_kind(kind).take(least).map(|segment| self.segment_header(segment));
            UncachedObjects::collect_all(last)?;
            for segment in of_kind(kind) {
                if let Ok(header) = self.segment_header(segment)? {
                    return Ok(Some((segment, header)));
                }
            }
            Ok(None)
        };
        let last = UncachedObjects::collect_all(FINAL_HEADER_LIMITS.map(last_intact))?;
        let Some(&(last, header)) = last.iter().flatten().max_by_key(|(_, header)| header.last)
        else {
            return Ok(Vec::new());
        };

        let made_at = header.to.min(last.modified);
        let may_be_later = |segment: &ListedSegment| {
            header.late || made_at - segment.modified <= STORAGE_CLOCK_MARGIN
        };
        let candidates = FINAL_HEADER_LIMITS.into_iter().flat_map(|(kind, least, most)| {
            let is_candidate = move |(index, segment): &(usize, &ListedSegment)| {
                *index < least || segment.first >= last.first || may_be_later(segment)
            };
            of_kind(kind).enumerate().filter(is_candidate).take(most)
        });
        let headers = candidates.map(|(_, segment)| self.segment_header(segment));
        Ok(UncachedObjects::collect_all(headers)?.into_iter().flatten().chain([header]).collect())
    }

    /// Returns the header of the shortest intact segment that ends with a timeline's last change.
    pub fn last_segment_header(
        &self,
        timeline: TimelineId,
    ) -> Result<Option<&SegmentHeader>, UncachedObjects> {
        Ok(self
            .final_headers(timeline)?
            .into_iter()
            .max_by_key(|header| (header.last, header.first)))
    }

    /// Returns the segments that make up a whole timeline. This reads every merged segment's
    /// header.
    pub fn all_segments(
        &self,
        timeline: TimelineId,
    ) -> Result<Vec<ListedSegment>, UncachedObjects> {
        self.segments_within(timeline, ALL_REVISIONS)
    }

    /// Returns the segments that make up these revisions of a timeline, starting with the merged
    /// segment that contains the first one. This reads the header of each merged segment.
    pub fn segments_within(
        &self,
        timeline: TimelineId,
        revisions: RangeInclusive<Revision>,
    ) -> Result<Vec<ListedSegment>, UncachedObjects> {
        let from = *revisions.start();
        let mut listed = self.cover(timeline, revisions, UnavailableSegments::Trust)?;
        let started = listed.partition_point(|segment| segment.first <= from);
        let is_pack = |segment: &ListedSegment| segment.kind == SegmentKind::Pack;
        let pack = listed.iter().take(started).rposition(is_pack);
        listed.drain(..pack.unwrap_or(started.saturating_sub(NEIGHBORING_SEGMENTS)));
        Ok(listed)
    }

    /// Returns the first and last revision of each of these segments that is not known to be
    /// corrupt. An unavailable segment is assumed to extend to the next one of its kind.
    pub fn assumed_spans(
        &self,
        listed: &[ListedSegment],
    ) -> Result<Vec<(Revision, Revision)>, UncachedObjects> {
        let spans = listed.iter().enumerate().map(|(index, segment)| {
            let last = match self.segment_header(segment)? {
                _ if self.damaged_segments.contains(segment.key()) => return Ok(None),
                Ok(header) => header.last,
                Err(error) if is_unavailable(error) => {
                    let next = listed.iter().skip(index + 1).find(|next| next.kind == segment.kind);
                    next.map_or(Revision(i64::MAX), |next| Revision(next.first.0 - 1))
                }
                Err(_) => return Ok(None),
            };
            Ok(Some((segment.first, last)))
        });
        Ok(UncachedObjects::collect_all(spans)?.into_iter().flatten().collect())
    }

    /// Returns the segments at the start of a timeline.
    pub fn first_segments(
        &self,
        timeline: TimelineId,
    ) -> Result<Vec<ListedSegment>, UncachedObjects> {
        // In a young timeline, this lists the start too.
        self.last_segments(timeline)?;
        if let Ok((record, true)) = self.timeline_record(timeline)? {
            let start = Revision(record.base.revision().0.saturating_add(1));
            let first = match self.segments_starting(timeline, SegmentKind::Pack, start..=start) {
                Ok(listed) => listed.first(),
                Err(_) => self.merged_segment((timeline, start))?,
            };
            if let Some(first) = first
                && self.segment_header(first)?.is_ok()
            {
                return Ok(vec![first.clone()]);
            }
        }
        self.next_segments(timeline, Revision(0))
    }

    /// Returns the first few segments of each kind that start at or after `revision`.
    pub fn next_segments(
        &self,
        timeline: TimelineId,
        revision: Revision,
    ) -> Result<Vec<ListedSegment>, UncachedObjects> {
        let (starts, limit) = (revision..=Revision(i64::MAX), Some(NEIGHBORING_SEGMENTS));
        let list =
            |kind| self.query(SegmentQuery { timeline, kind, starts: starts.clone(), limit });
        Ok(merge(UncachedObjects::collect_all([SegmentKind::Pack, SegmentKind::Live].map(list))?))
    }

    /// Returns all segments of one kind whose first revision is in `starts`, in order.
    pub fn segments_starting(
        &self,
        timeline: TimelineId,
        kind: SegmentKind,
        starts: RangeInclusive<Revision>,
    ) -> Result<&[ListedSegment], UncachedObjects> {
        self.query(SegmentQuery { timeline, kind, starts, limit: None })
    }

    /// Returns the revisions that a timeline went through in the hours around `time`, if the clocks
    /// were right.
    pub fn revisions_around_time(
        &self,
        timeline: TimelineId,
        time: DateTime<Utc>,
    ) -> Result<RangeInclusive<Revision>, UncachedObjects> {
        if self.is_young(timeline)? {
            return Ok(ALL_REVISIONS);
        }
        let snapshots = self.timeline_snapshots(timeline)?;
        let next = snapshots.partition_point(|id| id.time() <= time);
        let revision_at = |index: Option<usize>| Some(snapshots.get(index?)?.revision());

        let start = revision_at(next.checked_sub(FIRST_SNAPSHOT_DISTANCE + 1));
        let end = revision_at(next.checked_add(FIRST_SNAPSHOT_DISTANCE));
        Ok(start.unwrap_or_default()..=end.unwrap_or(Revision(i64::MAX)))
    }

    /// Answers a query from an earlier listing that includes it.
    pub fn query(&self, query: SegmentQuery) -> Result<&[ListedSegment], UncachedObjects> {
        let (start, end) = (*query.starts.start(), *query.starts.end());
        let includes_query = |earlier: &SegmentQuery| {
            *earlier == query
                || (earlier.timeline, earlier.kind, earlier.limit)
                    == (query.timeline, query.kind, None)
                    && earlier.starts.contains(&start)
                    && earlier.starts.contains(&end)
        };
        if start > end {
            return Ok(&[]);
        }
        let Some((_, listed)) = self.segments.iter().find(|(earlier, _)| includes_query(earlier))
        else {
            return Err(UncachedObjects(vec![ObjectRequest::SegmentListing(query)]));
        };

        let from = listed.partition_point(|segment| segment.first < start);
        let to = listed.partition_point(|segment| segment.first <= end);
        let to = to.min(from.saturating_add(query.limit.unwrap_or(usize::MAX)));
        Ok(listed.get(from..to).unwrap_or_default())
    }

    fn merged_segment(
        &self,
        start: (TimelineId, Revision),
    ) -> Result<Option<&ListedSegment>, UncachedObjects> {
        let cached = self.merged_segments.get(&start).map(Option::as_ref);
        cached.ok_or_else(|| UncachedObjects(vec![ObjectRequest::MergedSegment(start)]))
    }

    fn cover(
        &self,
        timeline: TimelineId,
        revisions: RangeInclusive<Revision>,
        unavailable: UnavailableSegments,
    ) -> Result<Vec<ListedSegment>, UncachedObjects> {
        let packs = self.list_back(timeline, SegmentKind::Pack, Revision(0), &revisions)?;
        let earlier = packs.partition_point(|pack| pack.first <= *revisions.start());
        let anchor = self.last_merged(packs.get(..earlier).unwrap_or_default())?;
        let needed =
            &self.only_merged(packs.get(anchor.unwrap_or(earlier)..).unwrap_or_default())?;
        let mut spans = self.assumed_spans(needed)?;
        for (first, last) in &mut spans {
            let is_trusted = unavailable == UnavailableSegments::Trust && last.0 < i64::MAX;
            let pack = needed.get(needed.partition_point(|pack| pack.first < *first));
            let header = pack.map(|pack| self.segment_header(pack)).transpose()?;
            if !is_trusted && header.is_some_and(Result::is_err) {
                *last = Revision(first.0 - 1);
            }
        }

        let gaps = find_uncovered(spans.into_iter(), &revisions);
        let short = gaps.into_iter().flat_map(|(floor, gap)| {
            let list_from = |floor| self.list_back(timeline, SegmentKind::Live, floor, &gap);
            // The floor is rarely lowered, so the listing does not wait for that decision.
            [list_from(floor), self.lowered_floor(packs, floor).and_then(list_from)]
        });
        Ok(merge(UncachedObjects::collect_all(short.chain([Ok(packs)]))?))
    }

    /// Returns `floor`, the start of one of `packs`, or the start of the one before it if the short
    /// segments in between were never merged. An older version merges without noticing that one of
    /// them spans its own.
    fn lowered_floor(
        &self,
        packs: &[ListedSegment],
        floor: Revision,
    ) -> Result<Revision, UncachedObjects> {
        let (earlier, later) = packs.split_at(packs.partition_point(|pack| pack.first < floor));
        let Some(pack) = later.first().filter(|pack| pack.first == floor) else { return Ok(floor) };
        if !self.segment_header(pack)?.as_ref().is_ok_and(|it| it.start_position().is_none()) {
            return Ok(floor);
        }

        let Some(previous) = earlier.last() else { return Ok(Revision(0)) };
        let header = self.segment_header(previous)?.as_ref();
        let leaves_gap = header.is_ok_and(|header| header.last.0.saturating_add(1) < floor.0);
        Ok(if leaves_gap { previous.first } else { floor })
    }

    /// Lists the segments of one kind that start within `revisions`, and enough earlier ones, but
    /// none that start before `floor`.
    fn list_back(
        &self,
        timeline: TimelineId,
        kind: SegmentKind,
        floor: Revision,
        revisions: &RangeInclusive<Revision>,
    ) -> Result<&[ListedSegment], UncachedObjects> {
        let (from, to) = (*revisions.start(), *revisions.end());
        let mut landmarks = Vec::new();
        if self.is_young(timeline)? {
            self.segments_starting(timeline, kind, ALL_REVISIONS)?;
        } else if from > floor {
            landmarks.extend(self.timeline_snapshots(timeline)?.iter().map(SnapshotId::revision));
            landmarks.retain(|revision| (floor..=from).contains(revision));
            landmarks.sort_unstable_by(|left, right| right.cmp(left));
            landmarks.dedup();
        }

        let mut distance = FIRST_SNAPSHOT_DISTANCE;
        while let Some(start) = landmarks.get(distance) {
            let listed = self.segments_starting(timeline, kind, *start..=to)?;
            let (earlier, _) = listed.split_at(listed.partition_point(|it| it.first <= from));
            if earlier.len() >= NEIGHBORING_SEGMENTS && self.last_undamaged(earlier)?.is_some() {
                return Ok(listed);
            }
            distance = distance.saturating_mul(SNAPSHOT_DISTANCE_FACTOR);
        }
        self.segments_starting(timeline, kind, floor..=to)
    }

    fn is_young(&self, timeline: TimelineId) -> Result<bool, UncachedObjects> {
        let record = self.timeline_record(timeline)?.as_ref();
        let age = record.map(|(record, _)| self.now - record.base.time());
        Ok(age.is_ok_and(|age| age.abs() < YOUNG_TIMELINE_AGE))
    }

    /// Returns `true` if a segment is, or may be, the result of a merge.
    pub fn is_merged(&self, segment: &ListedSegment) -> Result<bool, UncachedObjects> {
        Ok(segment.kind == SegmentKind::Pack
            && self.segment_header(segment)?.as_ref().map_or(true, precedence::is_merged))
    }

    fn only_merged(&self, packs: &[ListedSegment]) -> Result<Vec<ListedSegment>, UncachedObjects> {
        let merged = packs.iter().map(|pack| Ok(self.is_merged(pack)?.then(|| pack.clone())));
        Ok(UncachedObjects::collect_all(merged)?.into_iter().flatten().collect())
    }

    /// Like [`Self::last_undamaged`], for the results of merges.
    fn last_merged(&self, mut packs: &[ListedSegment]) -> Result<Option<usize>, UncachedObjects> {
        while let Some(index) = self.last_undamaged(packs)?
            && let Some((earlier, [pack, ..])) = packs.split_at_checked(index)
        {
            if self.is_merged(pack)? {
                return Ok(Some(index));
            }
            packs = earlier;
        }
        Ok(None)
    }

    /// Returns the index of the last segment that is not known to be corrupt or forged.
    fn last_undamaged(&self, listed: &[ListedSegment]) -> Result<Option<usize>, UncachedObjects> {
        for (index, segment) in listed.iter().enumerate().rev() {
            if !self.damaged_segments.contains(segment.key())
                && self.segment_header(segment)?.as_ref().err().is_none_or(|it| is_unavailable(it))
            {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// Returns the snapshots that were taken between the start of a timeline and that of the next,
    /// oldest first. They only show where to start a listing, so a wrong one costs only requests.
    fn timeline_snapshots(&self, timeline: TimelineId) -> Result<Vec<SnapshotId>, UncachedObjects> {
        let start_of = |id| {
            let record = self.timeline_record(id)?.as_ref().ok();
            Ok(record.map(|(record, _)| record.base.time()))
        };
        let starts =
            UncachedObjects::collect_all(self.timeline_ids()?.iter().copied().map(start_of))?;
        let start = start_of(timeline)?;
        let end = starts.into_iter().filter(|other| start.is_some() && *other > start).min();

        let is_within = |id: &&SnapshotId| {
            Some(id.time()) >= start && end.is_none_or(|end| Some(id.time()) < end)
        };
        Ok(self.snapshots()?.ids.iter().rev().filter(is_within).copied().collect())
    }
}

/// Returns the parts of `revisions` for which short segments are listed: the gaps between the
/// merged segments with these first and last revisions, and the end. Each comes with the first
/// revision of the merged segment before it, because a short segment can straddle that one's end.
fn find_uncovered(
    merged: impl Iterator<Item = (Revision, Revision)>,
    revisions: &RangeInclusive<Revision>,
) -> Vec<(Revision, RangeInclusive<Revision>)> {
    let (from, to) = (*revisions.start(), *revisions.end());
    let mut uncovered = Vec::new();
    let mut floor = Revision(0);
    let mut next = Revision(0);
    for (first, last) in merged {
        if first > next.max(from) {
            uncovered.push((floor, next.max(from)..=Revision(first.0 - 1)));
        }
        if last.0.saturating_add(1) >= next.0 {
            (floor, next) = (first, Revision(last.0.saturating_add(1)));
        }
    }
    uncovered.push((floor, next.max(from).min(to)..=to));
    uncovered
}

/// Joins listings in order of first revision, with a merged segment before a short one.
pub fn merge<'a>(listings: impl IntoIterator<Item = &'a [ListedSegment]>) -> Vec<ListedSegment> {
    let mut segments: Vec<_> = listings.into_iter().flatten().cloned().collect();
    segments.sort_by_key(|segment| (segment.first, segment.kind == SegmentKind::Live));
    segments.dedup_by(|left, right| left.key() == right.key());
    segments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_segments_are_listed_for_gaps_and_for_the_end() {
        const MAX: i64 = i64::MAX;
        // The merged segments, the revisions in question, and each listing's floor and range.
        type Case = (&'static [(i64, i64)], (i64, i64), &'static [(i64, i64, i64)]);
        let cases: [Case; 8] = [
            (&[], (5, 9), &[(0, 5, 9)]),
            (&[(1, 10)], (MAX, MAX), &[(1, MAX, MAX)]),
            (&[(1, 10)], (4, 4), &[(1, 4, 4)]),
            (&[(1, 10), (11, 20)], (5, 30), &[(11, 21, 30)]),
            (&[(1, 10), (15, 20)], (5, 18), &[(1, 11, 14), (15, 18, 18)]),
            (&[(1, 10), (15, 20)], (13, 30), &[(1, 13, 14), (15, 21, 30)]),
            (&[(3, 10)], (0, MAX), &[(0, 0, 2), (3, 11, MAX)]),
            // A merged segment within another one hides nothing.
            (&[(1, 50), (20, 30), (60, 70)], (5, 70), &[(1, 51, 59), (60, 70, 70)]),
        ];
        for (merged, (from, to), expected) in cases {
            let spans = merged.iter().map(|(first, last)| (Revision(*first), Revision(*last)));
            let actual: Vec<_> = find_uncovered(spans, &(Revision(from)..=Revision(to)))
                .into_iter()
                .map(|(floor, gap)| (floor.0, gap.start().0, gap.end().0))
                .collect();
            assert_eq!(actual, expected, "{merged:?} {from} {to}");
        }
    }
}
