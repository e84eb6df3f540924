//! Retains the end of the change archive from a listing of any length and order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use chrono::{DateTime, Utc};
use etcdr_schemas::stream::{SegmentKind, TimelineId};
use etcdr_schemas::{ClusterName, Revision};
use object_store::ObjectMeta;
use object_store::path::Path;

use crate::layout;
use crate::segments::{ListedSegment, MAX_LISTED_TIMELINES};

/// The number of segments of each kind that are retained. By default, agents write this many merged
/// segments in three and a half days.
const MAX_SEGMENTS_PER_KIND: usize = 1024;

/// A cluster's timelines, and the segments that were stored last.
#[derive(Debug, Default)]
pub struct ArchiveTails {
    timelines: BTreeSet<TimelineId>,
    newest: BTreeMap<SegmentKind, BinaryHeap<Reverse<Entry>>>,
    /// The highest first revision of a segment that was not retained.
    dropped: BTreeMap<(TimelineId, SegmentKind), Revision>,
    /// The directory of the previous segment, which most segments share, and what its name says.
    last_directory: Option<(String, (TimelineId, SegmentKind))>,
}

/// A segment, ordered by the time at which it was stored.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    modified: DateTime<Utc>,
    first: Revision,
    timeline: TimelineId,
    key: Path,
    size: u64,
}

impl Entry {
    fn to_segment(&self, kind: SegmentKind) -> ListedSegment {
        let Self { modified, first, size, .. } = *self;
        ListedSegment { kind, first, size, modified, key: self.key.clone(), contents: None }
    }
}

impl ArchiveTails {
    /// Returns the result of [`crate::Repository::histories`], or `None` if there are too many
    /// timelines.
    #[must_use]
    pub fn timelines(&self) -> Option<Vec<TimelineId>> {
        self.has_all_timelines().then(|| self.timelines.iter().copied().collect())
    }

    /// Returns a revision, and all segments of one kind that start at or after it, in order.
    /// `timeline` must be one of the [`Self::timelines`].
    #[must_use]
    pub fn tail(&self, timeline: TimelineId, kind: SegmentKind) -> (Revision, Vec<ListedSegment>) {
        let dropped = self.dropped.get(&(timeline, kind));
        let start = Revision(dropped.map_or(0, |first| first.0.saturating_add(1)));

        let entries = self.newest.get(&kind).into_iter().flatten().map(|entry| &entry.0);
        let entries = entries.filter(|entry| entry.timeline == timeline && entry.first >= start);
        let mut segments: Vec<_> = entries.map(|entry| entry.to_segment(kind)).collect();
        segments.sort_unstable_by(|a, b| (a.first, &a.key).cmp(&(b.first, &b.key)));
        (start, segments)
    }

    pub(super) fn newest_of_each_kind(&self) -> Vec<ListedSegment> {
        let heaps = self.newest.iter();
        heaps.filter_map(|(kind, heap)| Some(heap.iter().min()?.0.to_segment(*kind))).collect()
    }

    pub(super) fn add_object(&mut self, cluster: &ClusterName, object: ObjectMeta) {
        let ObjectMeta { location: key, last_modified: modified, size, .. } = object;
        let Some((timeline, kind)) = self.parse_directory(cluster, &key) else {
            if let Some(timeline) = layout::parse_timeline(&key)
                && key.prefix_matches(&layout::timelines(cluster))
            {
                self.add_timeline(timeline);
            }
            return;
        };
        self.add_timeline(timeline);
        let Some(first) = layout::parse_stream_segment(&key) else { return };

        let newest = self.newest.entry(kind).or_default();
        newest.push(Reverse(Entry { modified, first, timeline, key, size }));
        if newest.len() > MAX_SEGMENTS_PER_KIND
            && let Some(Reverse(oldest)) = newest.pop()
            && self.timelines.contains(&oldest.timeline)
        {
            let dropped = self.dropped.entry((oldest.timeline, kind)).or_default();
            *dropped = oldest.first.max(*dropped);
        }
    }

    fn parse_directory(
        &mut self,
        cluster: &ClusterName,
        key: &Path,
    ) -> Option<(TimelineId, SegmentKind)> {
        let (directory, _) = key.as_ref().rsplit_once('/')?;
        if self.last_directory.as_ref().is_none_or(|(last, _)| last != directory) {
            let parsed = layout::parse_segment_directory(cluster, key)?;
            self.last_directory = Some((directory.to_owned(), parsed));
        }
        self.last_directory.as_ref().map(|(_, parsed)| *parsed)
    }

    fn add_timeline(&mut self, timeline: TimelineId) {
        if !timeline.is_fork() && self.has_all_timelines() {
            self.timelines.insert(timeline);
        }
    }

    fn has_all_timelines(&self) -> bool {
        self.timelines.len() <= MAX_LISTED_TIMELINES
    }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::ClusterId;

    use super::*;

    fn timeline(cluster_id: u64) -> TimelineId {
        TimelineId { cluster_id: ClusterId(cluster_id), number: 0 }
    }

    fn add(tails: &mut ArchiveTails, location: Path, second: i64) {
        let last_modified = DateTime::from_timestamp(second, 0).unwrap();
        let object = ObjectMeta { location, last_modified, size: 1, e_tag: None, version: None };
        tails.add_object(&ClusterName::default(), object);
    }

    #[test]
    fn tail_is_bounded_and_has_no_holes_whatever_the_clock() {
        // The time at which each segment was stored, and the expected start of the tail.
        type Case = (fn(i64) -> i64, i64);
        let cases: [Case; 4] = [
            (|first| first, 1976),
            (|_| 0, 1976),
            (|first| if first == 2900 { 0 } else { first }, 2901),
            (|first| -first, 3000),
        ];
        let (cluster, kind) = (ClusterName::default(), SegmentKind::Pack);
        for (stored_at, expected) in cases {
            let mut tails = ArchiveTails::default();
            for first in (0..3000).map(|index| index * 7 % 3000) {
                let key =
                    layout::stream_segment(&cluster, timeline(1), kind, Revision(first), true);
                add(&mut tails, key, stored_at(first));
            }

            let (start, segments) = tails.tail(timeline(1), kind);
            assert_eq!(start, Revision(expected));
            assert!(segments.iter().map(|segment| segment.first.0).eq(expected..3000));
            assert_eq!(tails.tail(timeline(1), SegmentKind::Live), (Revision(0), Vec::new()));
            assert_eq!(tails.timelines(), Some(vec![timeline(1)]));
        }
    }

    #[test]
    fn too_many_timelines_are_not_taken_for_all() {
        let mut tails = ArchiveTails::default();
        for count in 1..MAX_LISTED_TIMELINES + 9 {
            add(&mut tails, layout::timeline(&ClusterName::default(), timeline(count as u64)), 0);
            let expected = (count <= MAX_LISTED_TIMELINES).then_some(count);
            assert_eq!(tails.timelines().map(|ids| ids.len()), expected);
        }
        assert_eq!(tails.timelines.len(), MAX_LISTED_TIMELINES + 1);
    }
}
