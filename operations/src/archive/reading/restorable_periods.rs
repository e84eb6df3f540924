//! Which moments can be restored: those of snapshots, and all where the changes are archived.

use std::ops::Range;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Error as RepositoryError, Identities, ListedSegment, Repository};
use etcdr_schemas::report::{
    DrillHistory, DrilledSnapshot, PeriodKind, SnapshotSummary, StreamPart, TimelinePeriod,
};
use etcdr_schemas::stream::{HistoryRecord, SegmentHead};
use etcdr_schemas::{ClusterId, ClusterName, Revision, SnapshotId};

use super::base_snapshots::goes_on;
use super::recovery_point::LastChange;
use super::survey::SurveyedHistory;
use super::timeline_records::record;
use super::timelines::{Follows, History, in_order};
use crate::setup::trust::known::{KnownCluster, Reader, Unread};

/// Puts snapshots and archived changes in order of time. Snapshots that are damaged or have no
/// believable time are left out, and so are changes that no snapshot leads to.
#[must_use]
pub fn timeline(
    snapshots: &[SnapshotSummary],
    histories: &[SurveyedHistory],
) -> Vec<TimelinePeriod> {
    let usable = |one: &&SnapshotSummary| {
        one.damaged.is_none() && !one.dated_ahead && one.taken_at.is_some()
    };
    let mut ids: Vec<SnapshotId> = snapshots.iter().filter(usable).map(|one| one.id).collect();
    ids.sort_unstable();
    // A history without a change yet ends the gap before it, and is no more than its snapshot.
    let all = covered(&ids, histories, |_| true);
    let mut periods = covered(&ids, histories, has_changes);
    let later: Vec<_> = snapshots.iter().filter(usable).filter(|one| !one.imported).collect();
    let gaps = gaps(&all).into_iter().map(|gap| {
        let replaced = |one: &SurveyedHistory| {
            let apart = one.record.after.as_ref().is_some_and(|after| after.apart);
            apart && (gap.from..=gap.to).contains(&one.record.base.time())
        };
        let set_back = histories.iter().any(replaced);
        let (first, last) = still_held(&gap, &all, &later).filter(|_| !set_back).unzip();
        TimelinePeriod { first, last, set_back, ..gap }
    });
    periods.extend(gaps.collect::<Vec<_>>());
    for id in ids {
        let holds = |period: &&mut TimelinePeriod| {
            period.kind == PeriodKind::Changes && (period.from..=period.to).contains(&id.time())
        };
        match periods.iter_mut().find(holds) {
            Some(period) => period.snapshots.push(id),
            None => {
                let revisions = Some((id.revision(), id.revision()));
                let one = period(PeriodKind::Snapshot, id.time(), id.time(), revisions);
                periods.push(TimelinePeriod { snapshots: vec![id], ..one });
            }
        }
    }
    periods.sort_by_key(|period| (period.from, period.to));
    periods
}

/// Notes which moments were restored by drills that proved it.
pub fn note_drills(periods: &mut [TimelinePeriod], drills: &DrillHistory) {
    for restored in drills.drills.iter().filter_map(|drill| Some(&drill.proven.as_ref()?.snapshot))
    {
        let DrilledSnapshot { id, moment, revision, taken_at, .. } = restored;
        let at = if moment.is_some() { *taken_at } else { Some(id.time()) };
        let of = |period: &&mut TimelinePeriod| {
            let revisions = period.first.zip(period.last).map(|(first, last)| first..=last);
            let times = period.from - TimeDelta::seconds(1)..=period.to;
            period.kind != PeriodKind::Gap
                && revisions.is_some_and(|revisions| revisions.contains(revision))
                && at.is_some_and(|at| times.contains(&at))
        };
        if let Some(period) = periods.iter_mut().find(of)
            && !period.drilled.contains(revision)
        {
            period.drilled.push(*revision);
        }
    }
}

/// Histories of which [`archived_times`] tells.
const MOST_HISTORIES: usize = 50;

/// Damaged segments that it passes over.
const MOST_DAMAGED: usize = 16;

/// What [`archived_times`] finds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchivedTimes {
    /// The times of which every second can be restored, and the gaps between them, in order.
    pub periods: Vec<TimelinePeriod>,
    /// The etcd cluster of the newest history, and the last change before it was set back, or began
    /// with nothing.
    pub lost: Option<(ClusterId, LastChange)>,
}

/// The times of which every second can be restored, as the first and the last segment of each
/// history say, and the gaps between histories. It reads few objects, so that an agent can ask
/// often; [`timeline`] also finds what is missing within a history.
///
/// # Errors
/// When the store does not answer.
pub async fn archived_times(
    repository: &Repository,
    cluster: &ClusterName,
    snapshots: &[SnapshotId],
) -> Result<ArchivedTimes, RepositoryError> {
    let none = Identities::none();
    let reader = Reader::new(repository, cluster, &none);
    // What is there does not depend on the time.
    let mut known = reader.nothing(DateTime::<Utc>::MIN_UTC);
    reader.decide(&mut known, |known| times_of(known, snapshots)).await
}

fn times_of(known: &KnownCluster, snapshots: &[SnapshotId]) -> Result<ArchivedTimes, Unread> {
    let newest = known.histories()?.iter().rev().take(MOST_HISTORIES);
    let parts = Unread::all(newest.map(|id| {
        let Some(found) = record(known, *id)? else { return Ok(None) };
        let part = ends_of(known, &found.record)?;
        Ok(Some((found.record, part)))
    }))?;
    let mut parts: Vec<_> = parts.into_iter().flatten().collect();
    in_order(&mut parts, |(record, _)| record);
    let records: Vec<_> = parts.iter().map(|(record, _)| record).collect();
    let histories = History::of(&records);
    let (mut all, mut periods) = (Vec::new(), Vec::new());
    for (history, (_, part)) in histories.iter().zip(&parts) {
        let period = changes(part, history, snapshots);
        periods.extend(period.clone().filter(|_| has_changes(part)));
        all.extend(period);
    }
    periods.extend(gaps(&all));
    periods.sort_by_key(|period| (period.from, period.to));
    let parts: Vec<_> = parts.into_iter().map(|(_, part)| part).collect();
    Ok(ArchivedTimes { periods, lost: lost(&histories, &parts) })
}

/// What a history has, as its first and its last segment say.
fn ends_of(known: &KnownCluster, record: &HistoryRecord) -> Result<StreamPart, Unread> {
    let (history, listed) = (record.history, known.segments(record.history)?);
    let ends = [first_readable(known, listed.iter()), first_readable(known, listed.iter().rev())];
    let ends = Unread::all(ends)?;
    let [Some(oldest), Some(newest)] = ends[..] else {
        return Ok(StreamPart::none(history, record.base));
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

/// The first head that is whole, and signed as it must be.
fn first_readable<'a>(
    known: &'a KnownCluster,
    listed: impl Iterator<Item = &'a ListedSegment>,
) -> Result<Option<&'a SegmentHead>, Unread> {
    for one in listed.take(MOST_DAMAGED) {
        if let Ok(head) = known.head(one)? {
            return Ok(Some(head));
        }
    }
    Ok(None)
}

fn lost(histories: &[History], parts: &[StreamPart]) -> Option<(ClusterId, LastChange)> {
    let own = histories.last()?.id.cluster_id;
    let befores = parts.iter().zip(histories.iter().skip(1));
    for (part, history) in befores.rev() {
        let cluster_id = part.history.cluster_id;
        let last = LastChange { cluster_id, revision: part.last, at: part.to };
        match Follows::of(history, &last) {
            Follows::On => {}
            Follows::Restored => break,
            Follows::SetBack => return Some((own, last)),
        }
    }
    None
}

/// What lies between periods that are in order.
fn gaps(periods: &[TimelinePeriod]) -> Vec<TimelinePeriod> {
    let mut gaps = Vec::new();
    let mut covered_until = None;
    for next in periods {
        if let Some(from) = covered_until.filter(|until| *until < next.from) {
            gaps.push(period(PeriodKind::Gap, from, next.from, None));
        }
        covered_until = covered_until.max(Some(next.to));
    }
    gaps
}

/// The revisions of a gap that the snapshot after it still has.
fn still_held(
    gap: &TimelinePeriod,
    periods: &[TimelinePeriod],
    snapshots: &[&SnapshotSummary],
) -> Option<(Revision, Revision)> {
    let before = periods.iter().find(|period| period.to == gap.from)?.last?;
    let after = periods.iter().find(|period| period.from == gap.to)?.first?;
    let last = Revision(after.0 - 1);
    let later = |one: &&&SnapshotSummary| one.id.time() >= gap.from && one.revision >= last;
    let next = snapshots.iter().filter(later).min_by_key(|one| one.id.time())?;
    let earlier = |one: &&&SnapshotSummary| one.id.time() <= gap.from && one.revision <= before;
    let base = snapshots.iter().filter(earlier).max_by_key(|one| one.revision)?;
    if !goes_on((base.revision, base.raft_index), (next.revision, next.raft_index)) {
        return None;
    }
    let first = next.compact_revision.unwrap_or_default().max(Revision(before.0 + 1));
    (first <= last).then_some((first, last))
}

/// One of all seconds that can be restored; `chance` is a random number. `None` where there is no
/// such second.
#[must_use]
pub fn any_second(
    snapshots: &[SnapshotId],
    histories: &[SurveyedHistory],
    chance: u64,
) -> Option<DateTime<Utc>> {
    choose(&covered(snapshots, histories, has_changes), chance)
}

fn choose(periods: &[TimelinePeriod], chance: u64) -> Option<DateTime<Utc>> {
    // Whole seconds only: from the first that begins in a period.
    let seconds = |period: &TimelinePeriod| {
        let first = (period.from - TimeDelta::nanoseconds(1)).timestamp().saturating_add(1);
        first..period.to.timestamp().saturating_add(1)
    };
    let count = |range: &Range<i64>| u64::try_from(range.end - range.start).unwrap_or(0);
    let all: Vec<_> = periods.iter().map(seconds).collect();
    let mut at = chance.checked_rem(all.iter().map(count).sum())?;
    for range in &all {
        match at.checked_sub(count(range)) {
            Some(rest) => at = rest,
            None => return DateTime::from_timestamp(range.start + i64::try_from(at).ok()?, 0),
        }
    }
    None
}

/// Whether there is more than the snapshot that a history begins with.
const fn has_changes(part: &StreamPart) -> bool {
    part.segments > 0
}

/// The times of which every moment can be restored.
fn covered(
    snapshots: &[SnapshotId],
    histories: &[SurveyedHistory],
    wanted: fn(&StreamPart) -> bool,
) -> Vec<TimelinePeriod> {
    let records: Vec<_> = histories.iter().map(|one| &one.record).collect();
    let mut periods = Vec::new();
    for (history, line) in histories.iter().zip(History::of(&records)) {
        for part in history.parts().iter().filter(|part| wanted(part)) {
            let within = |held: &&Revision| (part.first..=part.last).contains(held);
            let held = history.held.iter().filter(within).copied().collect();
            periods
                .extend(changes(part, &line, snapshots).map(|one| TimelinePeriod { held, ..one }));
        }
    }
    periods
}

/// The moments of a part, from the first snapshot that leads to it.
fn changes(
    part: &StreamPart,
    history: &History,
    snapshots: &[SnapshotId],
) -> Option<TimelinePeriod> {
    let snapshots = history.window().of(snapshots);
    let leads = |id: &&SnapshotId| (part.first.0 - 1..=part.last.0).contains(&id.revision().0);
    let base = snapshots.iter().filter(leads).min_by_key(|id| id.revision())?;
    let from = if base.revision() <= part.first { part.from } else { base.time() };
    let revisions = Some((base.revision().max(part.first), part.last));
    // No change is missing before a history that begins at a revision of this part.
    let next = history.continued_by.filter(|next| next.revision() <= part.last);
    let to = part.until.unwrap_or(part.to).max(from).max(next.map_or(from, |next| next.time()));
    Some(period(PeriodKind::Changes, from, to, revisions))
}

fn period(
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
    fn every_second_that_is_covered_can_be_chosen_and_no_other() {
        let at = |millis: i64| DateTime::from_timestamp_millis(millis).unwrap();
        let of = |(from, to)| period(PeriodKind::Changes, at(from), at(to), None);
        let periods = [(1_000, 2_999), (5_100, 5_900), (7_500, 9_000)].map(of);
        let chosen = |chance| choose(&periods, chance).map(|time| time.timestamp());
        assert_eq!([0, 1, 2, 3, 4, 7].map(chosen), [1, 2, 8, 9, 1, 9].map(Some));
        assert_eq!(choose(&periods[1..2], 7), None);
        assert_eq!(choose(&[], 7), None);
    }
}
