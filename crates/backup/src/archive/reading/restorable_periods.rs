//! Computes the periods that can be restored from snapshots and archived changes.

use std::collections::BTreeMap;
use std::ops::Range;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_repository::lineages::evidence::leaves_timeline;
use etcdr_repository::{Error as RepositoryError, HoldState, Listing, Repository};
use etcdr_schemas::lineage::State;
use etcdr_schemas::report::{
    DrillHistory, DrilledSnapshot, PeriodKind, SnapshotSummary, TimelinePeriod,
};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterId, ClusterName, Revision, SnapshotId};
use etcdr_setup::backup_cache::{BackupCacheLoader, ClusterBackupCache, UncachedObjects};
use etcdr_setup::trust::memory::Memory;
use etcdr_setup::trust::memory::changes::MissingChanges;

use super::finder::Finder;
use super::survey::{SurveyedTimeline, revisions_protected_by_holds, timelines_of};
use crate::archive::graph::ends::archived_timelines;
use crate::archive::graph::losses::last_lost_change;
use crate::archive::graph::ranges::{RestorableRange, find_ranges, outer_range, retained_ranges};
use crate::archive::graph::recovery_point::LastChange;
use crate::archive::graph::timelines::Timeline;

/// Returns the restorable periods, the individual snapshots and the gaps in chronological order.
/// Excludes snapshots that are corrupt or have no plausible time, and changes without a base
/// snapshot.
#[must_use]
pub fn timeline(
    snapshots: &[SnapshotSummary],
    timelines: &[SurveyedTimeline],
) -> Vec<TimelinePeriod> {
    let usable = snapshots.iter().filter(|snapshot| is_usable(snapshot) && !snapshot.imported);
    let bases: Vec<_> = usable.map(|snapshot| snapshot.id).collect();
    arrange_periods(snapshots, &surveyed_ranges(&bases, timelines))
}

impl Finder<'_> {
    /// Returns what [`timeline`] returns once the changes that are older than `keep` have been
    /// pruned, without reading those changes.
    ///
    /// # Errors
    /// Fails if the storage backend is unavailable.
    pub(crate) async fn restorable_periods(
        &self,
        snapshots: &[SnapshotSummary],
        keep: Span,
    ) -> Result<Vec<TimelinePeriod>, RepositoryError> {
        let Self { repository, cluster, now, .. } = *self;
        let mut loader = self.start_search();
        let (usable, unusable): (Vec<_>, Vec<_>) = snapshots.iter().partition(|it| is_usable(it));
        loader.cache.damaged_snapshots = unusable.iter().map(|snapshot| snapshot.id).collect();
        let list = |cache: &ClusterBackupCache| {
            let snapshots = cache.snapshots().err();
            Timeline::load_all(cache, None).map_err(|unread| unread.and(snapshots))
        };
        let timelines = loader.load_until_decided(list).await?;
        if timelines.is_empty() {
            return Ok(arrange_periods(snapshots, &[]));
        }

        // The archive of a cluster that is no longer backed up does not age.
        let bases = usable.iter().filter(|it| !it.imported).map(|snapshot| snapshot.id);
        let newest = bases.map(|id| id.time()).max().map_or(now, |newest| newest.min(now));
        let keep = TimeDelta::from_std(keep.0).unwrap_or(TimeDelta::MAX);
        let since = newest.checked_sub_signed(keep).unwrap_or(DateTime::<Utc>::MIN_UTC);

        let holds = repository.holds(cluster, DateTime::<Utc>::MIN_UTC).await?;
        let ranges = loader.load_until_decided(|cache| ranges_since(cache, since, &holds)).await?;
        Ok(arrange_periods(snapshots, &ranges))
    }

    /// Selects one of the past seconds that have a plan, using the random number `random`.
    pub async fn random_restorable_second(
        &self,
        random: u64,
    ) -> Result<Option<DateTime<Utc>>, RepositoryError> {
        let all = |cache: &_| ranges_since(cache, DateTime::<Utc>::MIN_UTC, &BTreeMap::new());
        let mut periods =
            periods_of(&self.start_search().load_until_decided(all).await?, has_changes);
        periods.retain(|period| period.from <= self.now);
        Ok(choose_random_restorable_time(&periods, random))
    }
}

fn ranges_since(
    cache: &ClusterBackupCache,
    since: DateTime<Utc>,
    holds: &BTreeMap<SnapshotId, HoldState>,
) -> Result<Vec<TimelineRanges>, UncachedObjects> {
    UncachedObjects::collect_all(Timeline::load_all(cache, None)?.into_iter().map(|timeline| {
        let held = revisions_protected_by_holds(holds, timeline.id);
        let ranges = retained_ranges(cache, &timeline, since, &held)?;
        Ok(TimelineRanges { timeline, ranges, held })
    }))
}

/// The restorable ranges of one timeline.
struct TimelineRanges {
    timeline: Timeline,
    ranges: Vec<RestorableRange>,
    /// The last revision that each hold protects.
    held: Vec<Revision>,
}

const fn is_usable(snapshot: &SnapshotSummary) -> bool {
    snapshot.damaged.is_none() && !snapshot.dated_ahead && snapshot.taken_at.is_some()
}

/// Returns the periods of the ranges, the gaps between them and the snapshots outside them.
fn arrange_periods(
    snapshots: &[SnapshotSummary],
    timelines: &[TimelineRanges],
) -> Vec<TimelinePeriod> {
    let usable = snapshots.iter().filter(|snapshot| is_usable(snapshot));
    let mut ids: Vec<SnapshotId> = usable.clone().map(|snapshot| snapshot.id).collect();
    ids.sort_unstable();

    // A timeline without changes still ends the preceding gap, but is listed only as its snapshot.
    let all_periods = periods_of(timelines, |_| true);
    let mut periods = periods_of(timelines, has_changes);

    let member_snapshots: Vec<_> = usable.filter(|snapshot| !snapshot.imported).collect();
    let gaps = find_gaps_between_periods(&all_periods).into_iter().map(|gap| {
        let set_back = timelines.iter().any(|TimelineRanges { timeline, .. }| {
            timeline.diverged_from_previous
                && (gap.from..=gap.to).contains(&timeline.base_snapshot.time())
        });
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
        let DrilledSnapshot { id, point, revision, taken_at, .. } = restored;
        let time = if point.is_some() { *taken_at } else { Some(id.time()) };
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
/// Each period ends with its timeline's newest point that has a plan. Unlike [`timeline`], this
/// does not detect gaps before a timeline's newest snapshot, so that an agent can call it often.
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
    let mut loader = BackupCacheLoader::new(repository, cluster, now).with_listing(listing);
    let compute = |cache: &ClusterBackupCache| compute_archived_times(cache, &listing.ids);
    let times = loader.load_until_decided(compute).await?;
    let timelines = loader.load_until_decided(archived_timelines).await?;
    Ok((times, timelines, memory.find_missing_changes(&mut loader).await?))
}

fn compute_archived_times(
    cache: &ClusterBackupCache,
    snapshots: &[SnapshotId],
) -> Result<ArchivedTimes, UncachedObjects> {
    let timelines = Timeline::load_all(cache, None)?;
    let newest = timelines.iter().skip(timelines.len().saturating_sub(MAX_REPORTED_TIMELINES));
    let ranges = UncachedObjects::collect_all(newest.map(|&timeline| {
        let ranges = Vec::from_iter(outer_range(cache, &timeline, snapshots)?);
        Ok(TimelineRanges { timeline, ranges, held: Vec::new() })
    }))?;

    let all_periods = periods_of(&ranges, |_| true);
    let mut periods = periods_of(&ranges, has_changes);
    periods.extend(find_gaps_between_periods(&all_periods));
    periods.sort_by_key(|period| (period.from, period.to));
    Ok(ArchivedTimes { periods, lost: None })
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
    timelines: &[SurveyedTimeline],
    random: u64,
) -> Option<DateTime<Utc>> {
    let periods = periods_of(&surveyed_ranges(snapshots, timelines), has_changes);
    choose_random_restorable_time(&periods, random)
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

const fn has_changes(range: &RestorableRange) -> bool {
    range.last_at.is_some()
}

/// Returns the ranges of surveyed timelines. Their manifests are not known, so each of `snapshots`
/// whose ID fits a timeline counts as a base.
fn surveyed_ranges(
    snapshots: &[SnapshotId],
    timelines: &[SurveyedTimeline],
) -> Vec<TimelineRanges> {
    let to_ranges = |(surveyed, timeline): (&SurveyedTimeline, Timeline)| {
        let is_base = |_: &SnapshotId| Ok::<_, !>(true);
        let Ok(ranges) = find_ranges(&timeline, snapshots, surveyed.intact_headers(), is_base);
        TimelineRanges { timeline, ranges, held: surveyed.held.clone() }
    };
    timelines.iter().zip(timelines_of(timelines)).map(to_ranges).collect()
}

/// Returns the periods of the ranges that `include` selects.
fn periods_of(
    timelines: &[TimelineRanges],
    include: fn(&RestorableRange) -> bool,
) -> Vec<TimelinePeriod> {
    let mut periods = Vec::new();
    for TimelineRanges { ranges, held, .. } in timelines {
        for RestorableRange { base, last, until, .. } in ranges.iter().copied().filter(include) {
            let revisions = (base.revision(), last);
            let period = new_period(PeriodKind::Changes, base.time(), until, Some(revisions));
            let held = held.iter().filter(|held| (base.revision()..=last).contains(held));
            periods.push(TimelinePeriod { held: held.copied().collect(), ..period });
        }
    }
    periods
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
