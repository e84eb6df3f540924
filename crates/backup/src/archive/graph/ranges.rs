//! Determines which ranges of a timeline can be restored.
//!
//! A range is a base snapshot and the chain of segments that continues it, as in a plan. No
//! decryption key is needed, so the records of a snapshot are not compared with the timeline.

use std::ops::RangeInclusive;

use chrono::{DateTime, Utc};
use etcdr_repository::lineages::evidence::Placement;
use etcdr_schemas::stream::SegmentHeader;
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects};

use super::base_snapshots::{Candidates, first_base};
use super::chains::segments_between;
use super::coverage::{Edge, contiguous_ranges, select_chain};
use super::timeline_end::{TimelineEnd, find_timeline_end};
use super::timelines::Timeline;

/// The maximum number of segments that are tried to find the start of a timeline's changes.
const MAX_SEGMENT_READS: usize = 16;

/// The revisions from a snapshot to `last`, and the times from that snapshot to `until`. Each of
/// them has a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::archive) struct RestorableRange {
    pub(in crate::archive) base: SnapshotId,
    pub(in crate::archive) last: Revision,
    /// The time at which `last` was received, or `None` if times select only the snapshot.
    pub(in crate::archive) last_at: Option<DateTime<Utc>>,
    /// The last time that is known to select `last`.
    pub(in crate::archive) until: DateTime<Utc>,
}

impl RestorableRange {
    /// Creates the range from `base` to `end`.
    fn new(timeline: &Timeline, base: SnapshotId, end: Option<TimelineEnd<'_>>) -> Self {
        let (last, last_at, until) = match end {
            None => (base.revision(), None, base.time()),
            // Only the segment's first change is known to precede the invalid ones.
            Some(TimelineEnd { header, .. }) if header.last > timeline.last_valid_revision => {
                (timeline.last_valid_revision, Some(header.from), header.from)
            }
            Some(TimelineEnd { header, until }) => (header.last, Some(header.to), until),
        };
        // Nothing changed until the next timeline started at the same revision.
        let next = timeline.continuation_snapshot.filter(|next| next.revision() == last);
        let until = next.map_or(until, |next| until.max(next.time()));
        // A clock that was behind can date all changes before their base, so no time selects them.
        let last_at = last_at.filter(|_| until >= base.time() || last == base.revision());
        Self { base, last, last_at, until: until.max(base.time()) }
    }
}

/// Returns the ranges whose base snapshots and changes are within `revisions`, in order. Reads the
/// header of every merged segment there.
pub(in crate::archive) fn restorable_ranges(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    revisions: RangeInclusive<Revision>,
) -> Result<Vec<RestorableRange>, UncachedObjects> {
    let listed = cache.segments_within(timeline.id, revisions.clone())?;
    let headers = UncachedObjects::collect_all(listed.iter().map(|it| cache.segment_header(it)))?;
    let mut snapshots = cache.snapshots()?.ids.clone();
    snapshots.retain(|id| revisions.contains(&id.revision()));
    let timeline = &with_proved_continuation(cache, timeline)?;
    let headers = headers.into_iter().flatten();
    let first = timeline.base_snapshot;
    let start = cache.snapshots()?.ids.contains(&first).then_some(first.revision());
    find_ranges(timeline, &snapshots, headers.clone(), |id| {
        let is_base =
            |is_enough| first_base(cache, timeline, [id], is_enough).map(|it| it.is_some());
        // Without records to compare, a restore rejects a snapshot that the timeline had passed.
        let has_records = start == Some(id.revision())
            || headers.clone().any(|header| header.first <= id.revision());
        Ok(is_base(Placement::is_possible)?
            && (has_records
                || is_base(Placement::is_proved)?
                || !timeline.had_passed(cache, id)?))
    })
}

/// Returns `timeline`, without its continuation snapshot unless that proves that nothing changed
/// after the end. Its revision alone does not, because a rollback can go unnoticed.
fn with_proved_continuation(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
) -> Result<Timeline, UncachedObjects> {
    let Some(next) = timeline.continuation_snapshot else { return Ok(*timeline) };
    // The snapshots of older versions have no answers, and are trusted.
    let is_proved = cache.state(&next)?.is_some_and(|state| {
        state.timeline_checks.is_empty() || timeline.place(state, next.revision()).is_proved()
    });
    Ok(Timeline { continuation_snapshot: is_proved.then_some(next), ..*timeline })
}

/// Returns the ranges that remain once the changes before `since` have expired: those from the last
/// snapshot before that time, and from the last snapshot before each `held` revision.
pub(in crate::archive) fn retained_ranges(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    since: DateTime<Utc>,
    held: &[Revision],
) -> Result<Vec<RestorableRange>, UncachedObjects> {
    let ids = &cache.snapshots()?.ids;
    let candidates = Candidates::new(timeline, ids, timeline.last_valid_revision).in_window;
    let last_base = |is_earlier: &dyn Fn(&&SnapshotId) -> bool| {
        let base = first_base(
            cache,
            timeline,
            candidates.iter().rev().filter(is_earlier),
            Placement::is_possible,
        )?;
        Ok::<_, UncachedObjects>(base.map(|base| base.revision()))
    };

    let start = last_base(&|id| id.time() <= since)?.unwrap_or_default();
    let mut periods = vec![(start, Revision(i64::MAX))];
    for held in held.iter().filter(|held| **held < start) {
        periods.extend(last_base(&|id| id.revision() <= *held)?.map(|base| (base, *held)));
    }
    periods.sort_unstable();

    let periods = contiguous_ranges(periods).into_iter();
    let ranges = periods.map(|(first, last)| restorable_ranges(cache, timeline, first..=last));
    Ok(UncachedObjects::collect_all(ranges)?.concat())
}

/// Returns the ranges that `snapshots` form with the segments that have these headers, which must
/// be sorted by first revision. A timeline without changes has one range, its first snapshot.
pub(in crate::archive) fn find_ranges<'a, E>(
    timeline: &Timeline,
    snapshots: &[SnapshotId],
    headers: impl Iterator<Item = &'a SegmentHeader>,
    is_base: impl Fn(&SnapshotId) -> Result<bool, E>,
) -> Result<Vec<RestorableRange>, E> {
    // A header does not show when the last valid change within its segment was received.
    let headers: Vec<_> =
        headers.filter(|header| header.last <= timeline.last_valid_revision).collect();
    let edges: Vec<_> = headers.iter().copied().map(Edge::from).collect();

    let mut ranges = Vec::<RestorableRange>::new();
    for base in Candidates::new(timeline, snapshots, timeline.last_valid_revision).in_window {
        if ranges.last().is_some_and(|range| base.revision() <= range.last) {
            continue;
        }
        let chain = select_chain(&edges, base.revision(), Revision(i64::MAX));
        let last = chain.indexes.last().and_then(|index| headers.get(*index).copied());
        let end = end_of_chain(last, chain.reached, &headers);
        let is_only_range = headers.is_empty() && base == timeline.base_snapshot;
        if (end.is_some() || is_only_range) && is_base(&base)? {
            ranges.push(RestorableRange::new(timeline, base, end));
        }
    }
    Ok(ranges)
}

/// Returns the range that starts at the newest base snapshot of a timeline, or `None` if it has no
/// base among `snapshots`. The range ends with the timeline's newest point that has a plan.
pub(in crate::archive) fn newest_range(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    snapshots: &[SnapshotId],
) -> Result<Option<RestorableRange>, UncachedObjects> {
    let timeline = &with_proved_continuation(cache, timeline)?;
    let candidates = Candidates::new(timeline, snapshots, timeline.last_valid_revision).in_window;
    let end = find_timeline_end(cache, timeline.id)?;
    let Some(base) = first_base(cache, timeline, candidates.iter().rev(), Placement::is_possible)?
    else {
        return Ok(None);
    };

    let last = end.map(|end| end.header.last.min(timeline.last_valid_revision));
    let Some(last) = last.filter(|last| *last >= base.revision()) else {
        return Ok(Some(RestorableRange::new(timeline, base, None)));
    };
    let chain = segments_between(cache, timeline.id, base.revision(), last)?;
    let last = chain.segments.last().map(|(_, header)| *header);
    let headers = [chain.candidates, cache.final_headers(timeline.id)?].concat();
    Ok(Some(RestorableRange::new(timeline, base, end_of_chain(last, chain.reached, &headers))))
}

/// Returns one range from the oldest to the newest restorable change of a timeline, or `None` if it
/// has no base snapshot. Gaps before the newest base snapshot are not detected.
pub(in crate::archive) fn outer_range(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    snapshots: &[SnapshotId],
) -> Result<Option<RestorableRange>, UncachedObjects> {
    let Some(end) = find_timeline_end(cache, timeline.id)? else {
        let (timeline, start) =
            (&with_proved_continuation(cache, timeline)?, timeline.base_snapshot);
        return Ok(snapshots.contains(&start).then(|| RestorableRange::new(timeline, start, None)));
    };

    // The oldest segments may be in cold storage.
    let oldest = cache.first_segments(timeline.id)?.into_iter().take(MAX_SEGMENT_READS);
    let recent = cache.last_segments(timeline.id)?.into_iter().take(MAX_SEGMENT_READS);
    let mut first = end.header.first;
    for segment in oldest.chain(recent) {
        if cache.segment_header(&segment)?.is_ok() {
            first = segment.first;
            break;
        }
    }

    let mut candidates =
        Candidates::new(timeline, snapshots, timeline.last_valid_revision).in_window;
    candidates.retain(|id| (first.0 - 1..=end.header.last.0).contains(&id.revision().0));
    let Some(base) = first_base(cache, timeline, candidates.iter(), Placement::is_possible)? else {
        return Ok(None);
    };
    let newest = newest_range(cache, timeline, &candidates)?;
    Ok(newest.map(|newest| RestorableRange { base, ..newest }))
}

/// Returns the end of a chain that reaches revision `reached` with the segment `last`. The other
/// segments that end there may confirm a later time.
fn end_of_chain<'a>(
    last: Option<&'a SegmentHeader>,
    reached: Revision,
    headers: &[&'a SegmentHeader],
) -> Option<TimelineEnd<'a>> {
    let others = headers.iter().copied().filter(|header| header.last == reached);
    TimelineEnd::among(last.into_iter().chain(others))
}
