//! Computes the periods that can be restored from snapshots and archived changes.

use std::ops::Range;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_repository::{Error as RepositoryError, Identities, ListedSegment, Listing, Repository};
use etcdr_schemas::lineage::State;
use etcdr_schemas::report::{
    DrillHistory, DrilledSnapshot, PeriodKind, SnapshotSummary, StreamPart, TimelinePeriod,
};
use etcdr_schemas::stream::{HistoryRecord, SegmentHead};
use etcdr_schemas::{ClusterId, ClusterName, Revision, SnapshotId};

use super::survey::SurveyedHistory;
use crate::archive::graph::breaks::leaves_timeline;
use crate::archive::graph::ends::archived_timelines;
use crate::archive::graph::losses::last_lost_change;
use crate::archive::graph::recovery_point::LastChange;
use crate::archive::graph::timeline_records::read_or_rebuild_record;
use crate::archive::graph::timelines::{Timeline, sort_chronologically};
use crate::setup::trust::known::{BackupCacheLoader, ClusterBackupCache, UncachedObjects};
use crate::setup::trust::memory::Memory;
use crate::setup::trust::memory::changes::MissingChanges;

/// Returns the restorable periods, the individual snapshots and the gaps in chronological order.
/// Excludes snapshots that are corrupt or have no plausible time, and changes without a base
/// snapshot.
#[must_use]
pub fn timeline(
    snapshots: &[SnapshotSummary],
    histories: &[SurveyedHistory],
) -> Vec<TimelinePeriod> {
    let is_usable = |snapshot: &&SnapshotSummary| {
        snapshot.damaged.is_none() && !snapshot.dated_ahead && snapshot.taken_at.is_some()
    };
    let mut ids: Vec<SnapshotId> =
        snapshots.iter().filter(is_usable).map(|snapshot| snapshot.id).collect();
    ids.sort_unstable();

    // A timeline without changes still ends the preceding gap, but is listed only as its snapshot.
    let all_periods = restorable_periods(&ids, histories, |_| true);
    let mut periods = restorable_periods(&ids, histories, has_changes_after_base);

    let member_snapshots: Vec<_> =
        snapshots.iter().filter(is_usable).filter(|snapshot| !snapshot.imported).collect();
    let gaps = find_gaps_between_periods(&all_periods).into_iter().map(|gap| {
        let diverged_in_gap = |history: &SurveyedHistory| {
            let apart = history.record.after.as_ref().is_some_and(|after| after.apart);
            apart && (gap.from..=gap.to).contains(&history.record.base.time())
        };
        let set_back = histories.iter().any(diverged_in_gap);
        let (first, last) = revisions_in_next_snapshot(&gap, &all_periods, &member_snapshots)
            .filter(|_| !set_back)
            .unzip();
        TimelinePeriod { first, last, set_back, ..gap }
    });
    periods.extend(gaps.collect::<Vec<_>>());

    for id in ids {
        let contains_snapshot = |period: &&mut TimelinePeriod| {
            period.kind == PeriodKind::Changes && (period.from..=period.to).contains(&id.time())
        };
        match periods.iter_mut().find(contains_snapshot) {
            Some(period) => period.snapshots.push(id),
            None => {
                let revisions = Some((id.revision(), id.revision()));
                let snapshot_period =
                    new_period(PeriodKind::Snapshot, id.time(), id.time(), revisions);
                periods.push(TimelinePeriod { snapshots: vec![id], ..snapshot_period });
            }
        }
    }

    periods.sort_by_key(|period| (period.from, period.to));
    periods
}

/// Adds the revisions that successful drills restored to the periods that contain them.
pub fn note_drills(periods: &mut [TimelinePeriod], drills: &DrillHistory) {
    for restored in drills.drills.iter().filter_map(|drill| Some(&drill.proven.as_ref()?.snapshot))
    {
        let DrilledSnapshot { id, moment, revision, taken_at, .. } = restored;
        let time = if moment.is_some() { *taken_at } else { Some(id.time()) };
        let contains_drill = |period: &&mut TimelinePeriod| {
            let revisions = period.first.zip(period.last).map(|(first, last)| first..=last);
            let times = period.from - TimeDelta::seconds(1)..=period.to;
            period.kind != PeriodKind::Gap
                && revisions.is_some_and(|revisions| revisions.contains(revision))
                && time.is_some_and(|time| times.contains(&time))
        };
        if let Some(period) = periods.iter_mut().find(contains_drill)
            && !period.drilled.contains(revision)
        {
            period.drilled.push(*revision);
        }
    }
}

/// The maximum number of timelines that [`archived_times`] includes.
const MAX_REPORTED_TIMELINES: usize = 50;

/// The maximum number of segments that are tried at each end of a timeline to find an intact
/// header.
const MAX_SEGMENT_READS: usize = 16;

/// A summary of the restorable periods of a cluster, returned by [`archived_times`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchivedTimes {
    /// The periods in which every second can be restored, and the gaps between them, in order.
    pub periods: Vec<TimelinePeriod>,
    /// If the cluster was rolled back or restarted without data: the etcd cluster ID of the newest
    /// timeline, and the last change before the loss.
    pub lost: Option<(ClusterId, LastChange)>,
}

/// Returns the periods in which every second can be restored, and the gaps between timelines.
///
/// Reads only the first and last segment header of each timeline, so that an agent can call it
/// often. Unlike [`timeline`], it does not detect gaps within a timeline.
///
/// # Errors
/// Fails if the storage backend is unavailable.
pub async fn archived_times(
    repository: &Repository,
    cluster: &ClusterName,
    snapshots: &[SnapshotId],
) -> Result<ArchivedTimes, RepositoryError> {
    let compute = |cache: &ClusterBackupCache| {
        let times = compute_archived_times(cache, snapshots)?;
        let newest = Timeline::load_all(cache, None)?.pop().map(|newest| newest.id.cluster_id);
        Ok(ArchivedTimes { lost: newest.zip(last_lost_change(cache)?), ..times })
    };
    BackupCacheLoader::decide(repository, cluster, compute).await
}

/// Returns the periods of [`archived_times`], the ends of the timelines, and the result of
/// [`Memory::missing_changes`], from one set of listings.
///
/// # Errors
/// Fails if the storage backend is unavailable.
pub async fn archived_times_and_losses(
    repository: &Repository,
    cluster: &ClusterName,
    listing: &Listing,
    memory: &Memory,
    now: DateTime<Utc>,
) -> Result<(ArchivedTimes, Vec<ArchivedTimeline>, Vec<MissingChanges>), RepositoryError> {
    let no_identities = Identities::none();
    let reader = BackupCacheLoader::new(repository, cluster, &no_identities);
    let mut cache = reader.cache_with(listing, now);
    let compute = |cache: &ClusterBackupCache| compute_archived_times(cache, &listing.ids);
    let times = reader.load_until_decided(&mut cache, compute).await?;
    let timelines = reader.load_until_decided(&mut cache, archived_timelines).await?;
    Ok((times, timelines, memory.find_missing_changes(&reader, &mut cache).await?))
}

fn compute_archived_times(
    cache: &ClusterBackupCache,
    snapshots: &[SnapshotId],
) -> Result<ArchivedTimes, UncachedObjects> {
    let newest = cache.timeline_ids()?.iter().rev().take(MAX_REPORTED_TIMELINES);
    let parts = UncachedObjects::collect_all(newest.map(|id| {
        let Some(resolved) = read_or_rebuild_record(cache, *id)? else { return Ok(None) };
        let part = timeline_range(cache, &resolved.record)?;
        Ok(Some((resolved.record, part)))
    }))?;

    let mut parts: Vec<_> = parts.into_iter().flatten().collect();
    sort_chronologically(&mut parts, |(record, _)| record);
    let records: Vec<_> = parts.iter().map(|(record, _)| record).collect();
    let timelines = Timeline::from_records(&records);

    let mut all_periods = Vec::new();
    let mut periods = Vec::new();
    for (timeline, (_, part)) in timelines.iter().zip(&parts) {
        let period = restorable_period(part, timeline, snapshots);
        periods.extend(period.clone().filter(|_| has_changes_after_base(part)));
        all_periods.extend(period);
    }

    periods.extend(find_gaps_between_periods(&all_periods));
    periods.sort_by_key(|period| (period.from, period.to));
    Ok(ArchivedTimes { periods, lost: None })
}

/// Returns the range of a timeline, based only on its first and last segment.
fn timeline_range(
    cache: &ClusterBackupCache,
    record: &HistoryRecord,
) -> Result<StreamPart, UncachedObjects> {
    let history = record.history;
    let listed = cache.last_segments(history)?;
    let Some(newest) = first_intact_segment_header(cache, listed.iter().rev())? else {
        return Ok(StreamPart::from_base_snapshot(history, record.base));
    };
    let oldest = match first_intact_segment_header(cache, cache.first_segments(history)?.iter())? {
        Some(oldest) => oldest,
        // The oldest segments may be in cold storage.
        None => first_intact_segment_header(cache, listed.iter())?.unwrap_or(newest),
    };

    let follows_base = oldest.first.0 - 1 <= record.base.revision().0;
    Ok(StreamPart {
        history,
        first: oldest.first,
        last: newest.last,
        from: if follows_base { record.base.time().min(oldest.from) } else { oldest.from },
        to: newest.to,
        until: newest.until,
        segments: listed.len() as u64,
    })
}

/// Returns the first segment header that is intact and has any required signature.
fn first_intact_segment_header<'a, 's>(
    cache: &'a ClusterBackupCache,
    listed: impl Iterator<Item = &'s ListedSegment>,
) -> Result<Option<&'a SegmentHead>, UncachedObjects> {
    for segment in listed.take(MAX_SEGMENT_READS) {
        if let Ok(head) = cache.segment_header(segment)? {
            return Ok(Some(head));
        }
    }
    Ok(None)
}

/// Returns the gaps between `periods`, which must be in chronological order.
fn find_gaps_between_periods(periods: &[TimelinePeriod]) -> Vec<TimelinePeriod> {
    let mut gaps = Vec::new();
    let mut covered_until = None;
    for next in periods {
        if let Some(from) = covered_until.filter(|until| *until < next.from) {
            gaps.push(new_period(PeriodKind::Gap, from, next.from, None));
        }
        covered_until = covered_until.max(Some(next.to));
    }
    gaps
}

/// Returns the range of revisions in `gap` that the next snapshot still contains.
fn revisions_in_next_snapshot(
    gap: &TimelinePeriod,
    periods: &[TimelinePeriod],
    snapshots: &[&SnapshotSummary],
) -> Option<(Revision, Revision)> {
    let before = periods.iter().find(|period| period.to == gap.from)?.last?;
    let after = periods.iter().find(|period| period.from == gap.to)?.first?;
    let last = Revision(after.0 - 1);

    let is_later =
        |snapshot: &&&SnapshotSummary| snapshot.id.time() >= gap.from && snapshot.revision >= last;
    let next = snapshots.iter().filter(is_later).min_by_key(|snapshot| snapshot.id.time())?;
    let is_earlier = |snapshot: &&&SnapshotSummary| {
        snapshot.id.time() <= gap.from && snapshot.revision <= before
    };
    let base = snapshots.iter().filter(is_earlier).max_by_key(|snapshot| snapshot.revision)?;

    let state = |snapshot: &SnapshotSummary| {
        State::new(snapshot.cluster_id, snapshot.revision, snapshot.raft_index)
    };
    if leaves_timeline(&state(base), &state(next)) {
        return None;
    }
    let first = next.compact_revision.unwrap_or_default().max(Revision(before.0 + 1));
    (first <= last).then_some((first, last))
}

/// Selects one of the restorable seconds using the random number `random`. Returns `None` if no
/// second can be restored.
#[must_use]
pub fn random_restorable_second(
    snapshots: &[SnapshotId],
    histories: &[SurveyedHistory],
    random: u64,
) -> Option<DateTime<Utc>> {
    choose_random_restorable_time(
        &restorable_periods(snapshots, histories, has_changes_after_base),
        random,
    )
}

fn choose_random_restorable_time(periods: &[TimelinePeriod], random: u64) -> Option<DateTime<Utc>> {
    // Count only whole seconds, starting with the first one that begins within the period.
    let seconds = |period: &TimelinePeriod| {
        let first = (period.from - TimeDelta::nanoseconds(1)).timestamp().saturating_add(1);
        first..period.to.timestamp().saturating_add(1)
    };
    let count = |range: &Range<i64>| u64::try_from(range.end - range.start).unwrap_or(0);
    let ranges: Vec<_> = periods.iter().map(seconds).collect();

    let mut offset = random.checked_rem(ranges.iter().map(count).sum())?;
    for range in &ranges {
        match offset.checked_sub(count(range)) {
            Some(rest) => offset = rest,
            None => return DateTime::from_timestamp(range.start + i64::try_from(offset).ok()?, 0),
        }
    }
    None
}

/// Returns `true` if `part` contains more than the timeline's base snapshot.
const fn has_changes_after_base(part: &StreamPart) -> bool {
    part.segments > 0
}

/// Returns the fully restorable periods of the ranges that `include` selects.
fn restorable_periods(
    snapshots: &[SnapshotId],
    histories: &[SurveyedHistory],
    include: fn(&StreamPart) -> bool,
) -> Vec<TimelinePeriod> {
    let records: Vec<_> = histories.iter().map(|history| &history.record).collect();
    let mut periods = Vec::new();
    for (history, timeline) in histories.iter().zip(Timeline::from_records(&records)) {
        for part in history.parts().iter().filter(|part| include(part)) {
            let is_within = |held: &&Revision| (part.first..=part.last).contains(held);
            let held = history.held.iter().filter(is_within).copied().collect();
            let period = restorable_period(part, &timeline, snapshots);
            periods.extend(period.map(|period| TimelinePeriod { held, ..period }));
        }
    }
    periods
}

/// Returns the restorable period of `part`, which starts at its oldest usable snapshot. Returns
/// `None` if `part` has no base snapshot.
fn restorable_period(
    part: &StreamPart,
    timeline: &Timeline,
    snapshots: &[SnapshotId],
) -> Option<TimelinePeriod> {
    let snapshots = timeline.time_window().snapshots_within(snapshots);
    let is_usable_base =
        |id: &&SnapshotId| (part.first.0 - 1..=part.last.0).contains(&id.revision().0);
    let base = snapshots.iter().filter(is_usable_base).min_by_key(|id| id.revision())?;

    let from = if base.revision() <= part.first { part.from } else { base.time() };
    let revisions = Some((base.revision().max(part.first), part.last));

    // If the next timeline starts at a revision within this part, the period extends to its start.
    let next = timeline.continuation_snapshot.filter(|next| next.revision() <= part.last);
    let to = part.until.unwrap_or(part.to).max(from).max(next.map_or(from, |next| next.time()));
    Some(new_period(PeriodKind::Changes, from, to, revisions))
}

fn new_period(
    kind: PeriodKind,
    from: DateTime<Utc>,
    to: DateTime<Utc>,
    revisions: Option<(Revision, Revision)>,
) -> TimelinePeriod {
    let (first, last) = revisions.unzip();
    TimelinePeriod {
        kind,
        from,
        to,
        first,
        last,
        set_back: false,
        snapshots: Vec::new(),
        held: Vec::new(),
        drilled: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_covered_seconds_are_chosen() {
        let from_millis = |millis: i64| DateTime::from_timestamp_millis(millis).unwrap();
        let to_period =
            |(from, to)| new_period(PeriodKind::Changes, from_millis(from), from_millis(to), None);
        let periods = [(1_000, 2_999), (5_100, 5_900), (7_500, 9_000)].map(to_period);
        let chosen =
            |random| choose_random_restorable_time(&periods, random).map(|time| time.timestamp());
        assert_eq!([0, 1, 2, 3, 4, 7].map(chosen), [1, 2, 8, 9, 1, 9].map(Some));
        assert_eq!(choose_random_restorable_time(&periods[1..2], 7), None);
        assert_eq!(choose_random_restorable_time(&[], 7), None);
    }
}
