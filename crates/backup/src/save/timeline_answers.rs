//! Decides what a new manifest records about the timelines of its etcd cluster. Every function is
//! pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use etcdr_schemas::lineage::State;
use etcdr_schemas::stream::{Position, TimelineAnswer, TimelineCheck, TimelineId};
use etcdr_schemas::{Revision, SnapshotId};

use super::member_records::RecordComparison;

/// The number of timelines that the first save in a new timeline compares.
const MAX_COMPARED_TIMELINES: usize = 4;

/// What a save saw of one timeline, and of the member that it takes the snapshot from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimelineObservation {
    pub(crate) timeline: TimelineId,
    /// The snapshot that the timeline starts from, if its record is trusted.
    pub(crate) base: Option<SnapshotId>,
    /// The last archived revision, or that of the base snapshot.
    pub(crate) end: Revision,
    /// The position at `end`, if the segment has one.
    pub(crate) position: Option<Position>,
    /// The result of a linearizable read that began after the segments were listed.
    pub(crate) cluster_revision: Revision,
    /// The comparison of the records up to `end`.
    pub(crate) records: RecordComparison,
}

/// Returns those of an etcd cluster's `timelines`, which must be sorted, that a save compares.
/// `previous` has the answers of the cluster's newest manifest.
///
/// The timeline before the newest matters only until a save has seen the newest one start, to the
/// side of a fork that the newest one does not follow, and while the cluster is behind its end,
/// because the disk with its changes may come back. Still earlier ones are compared once for each
/// new timeline, because a spool may have extended them since.
pub(crate) fn select_timelines(
    timelines: &[TimelineId],
    previous: &[TimelineCheck],
) -> Vec<TimelineId> {
    let mut answers =
        timelines.iter().rev().map(|id| previous.iter().find(|it| it.timeline == *id));
    let lacks = |check: &&TimelineCheck| check.answer == TimelineAnswer::Lacks;
    let Some(newest) = answers.next().flatten() else {
        return timelines.iter().rev().take(MAX_COMPARED_TIMELINES).copied().collect();
    };
    let lacked = answers.next().flatten().filter(lacks).map(|check| check.revision);
    let follows_newest = !lacks(&newest) && Some(newest.revision) >= lacked;
    timelines.iter().rev().take(if follows_newest { 1 } else { 2 }).copied().collect()
}

/// Returns the answers for the manifest of `snapshot`, newest timeline first. `snapshot` has its
/// lineage record, and `recent` are the snapshots before it.
pub(crate) fn decide_answers(
    snapshot: &State,
    recent: &[State],
    observations: &[TimelineObservation],
) -> Vec<TimelineCheck> {
    let mut checks: Vec<_> =
        observations.iter().map(|observed| answer(snapshot, recent, observed)).collect();
    checks.extend(inherited_answers(snapshot, recent));

    // The sort is stable, so a new answer precedes an inherited one unless it is unknown.
    checks.sort_by_key(|check| (Reverse(check.timeline), check.answer == TimelineAnswer::Unknown));
    checks.dedup_by_key(|check| check.timeline);
    checks
}

fn answer(snapshot: &State, recent: &[State], observed: &TimelineObservation) -> TimelineCheck {
    let TimelineObservation { timeline, end, position, .. } = *observed;
    let is_shared = |revision| {
        revision <= Revision::FIRST || shared_until(snapshot, recent, observed) >= Some(revision)
    };
    let answer = match observed.records {
        _ if observed.cluster_revision < end => TimelineAnswer::Lacks,
        RecordComparison::Different { .. } => TimelineAnswer::Lacks,
        RecordComparison::Same { after, is_conclusive } if is_conclusive || is_shared(after) => {
            TimelineAnswer::Contains
        }
        _ if is_shared(end) => TimelineAnswer::Contains,
        _ => TimelineAnswer::Unknown,
    };

    if answer == TimelineAnswer::Contains && snapshot.revision < end {
        // The cluster went on after the snapshot, which merely precedes the end.
        return TimelineCheck::new(timeline, snapshot.revision, None, answer);
    }
    TimelineCheck::new(timeline, end, position, answer)
}

/// Returns the revision up to which `snapshot` has the records of a timeline because it shares them
/// with an earlier snapshot that has them.
fn shared_until(
    snapshot: &State,
    recent: &[State],
    observed: &TimelineObservation,
) -> Option<Revision> {
    let shared_with = |state: &State, known: &BTreeMap<SnapshotId, Revision>| {
        let compared = state.record()?.checks.iter();
        compared
            .filter_map(|it| Some(it.verdict.shared_until?.min(*known.get(&it.snapshot)?)))
            .max()
    };

    let mut known = BTreeMap::from_iter(observed.base.map(|base| (base, base.revision())));
    for state in recent.iter().rev() {
        let check = state.timeline_checks.iter().find(|check| check.timeline == observed.timeline);
        let contained = check.filter(|check| check.answer == TimelineAnswer::Contains);
        let revision = contained.map(|check| check.revision).max(shared_with(state, &known));
        if let Some(((id, _), revision)) = state.snapshot.as_ref().zip(revision) {
            known.entry(*id).or_insert(revision);
        }
    }
    shared_with(snapshot, &known)
}

/// Returns the answers of earlier snapshots that also hold for `snapshot`, best first: those of its
/// own lineage, and those about records that it is proved to share across a break.
fn inherited_answers(snapshot: &State, recent: &[State]) -> Vec<TimelineCheck> {
    let Some(record) = snapshot.record() else { return Vec::new() };
    let mut own: Vec<_> =
        recent.iter().filter(|it| it.record().is_some_and(|it| it.id == record.id)).collect();
    own.sort_by_key(|state| Reverse(state.record().map(|record| record.number)));
    // A lineage can hide a break, so it must not prove that the snapshot is a base.
    let proves_base = |check: &&TimelineCheck| {
        check.answer == TimelineAnswer::Contains && check.revision == snapshot.revision
    };
    let checks = own.iter().flat_map(|state| &state.timeline_checks);
    let mut inherited: Vec<_> = checks.filter(|check| !proves_base(check)).copied().collect();

    for compared in &record.checks {
        let earlier = recent.iter().filter(|state| is_snapshot(state, compared.snapshot));
        inherited.extend(earlier.flat_map(|state| &state.timeline_checks).filter(|check| {
            check.answer == TimelineAnswer::Contains
                && compared.verdict.shared_until >= Some(check.revision)
        }));
    }

    // Saves that run at the same time may finish in either order.
    inherited.retain(|check| match check.answer {
        TimelineAnswer::Contains => check.revision <= snapshot.revision,
        answer => answer == TimelineAnswer::Lacks,
    });
    inherited
}

fn is_snapshot(state: &State, id: SnapshotId) -> bool {
    state.snapshot.as_ref().is_some_and(|(own, _)| *own == id)
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;
    use etcdr_schemas::lineage::{Check, Fingerprint, LineageId, LineageRecord, relate};
    use etcdr_schemas::stream::TimelineAnswer::{Contains, Lacks, Unknown};
    use etcdr_schemas::{ClusterId, MemberId};

    use super::*;

    const fn timeline(number: u16) -> TimelineId {
        TimelineId { cluster_id: ClusterId(7), number }
    }

    fn check(number: u16, revision: i64, answer: TimelineAnswer) -> TimelineCheck {
        TimelineCheck::new(timeline(number), Revision(revision), None, answer)
    }

    fn id(revision: i64) -> SnapshotId {
        SnapshotId::new(DateTime::UNIX_EPOCH, Revision(revision), 1)
    }

    /// Returns a snapshot of the lineage that starts at revision `lineage`, which was compared with
    /// the snapshot at one revision and shares the records up to another.
    fn snapshot(revision: i64, lineage: i64, compared: Option<(i64, Option<i64>)>) -> State {
        let mut record = LineageRecord::first(id(revision), Fingerprint::default());
        record.id = LineageId::starting_at(id(lineage));
        record.number = revision.unsigned_abs();
        record.checks.extend(compared.map(|(earlier, shared_until)| {
            let mut verdict = relate(&State::default(), &State::default());
            verdict.shared_until = shared_until.map(Revision);
            Check::new(id(earlier), None, verdict)
        }));
        let mut state = State::new(Some(ClusterId(7)), Revision(revision), None);
        state.snapshot = Some((id(revision), Some(record)));
        state
    }

    /// Returns an observation of timeline 0, which runs from revision 20 to 40.
    fn observed(cluster_revision: i64, records: RecordComparison) -> TimelineObservation {
        TimelineObservation {
            timeline: timeline(0),
            base: Some(id(20)),
            end: Revision(40),
            position: None,
            cluster_revision: Revision(cluster_revision),
            records,
        }
    }

    #[test]
    fn answer_needs_evidence() {
        let same =
            |after, is_conclusive| RecordComparison::Same { after: Revision(after), is_conclusive };
        let different =
            RecordComparison::Different { first: Revision(30), archived_from: MemberId(1) };
        let none = RecordComparison::Impossible;
        // The revisions of the snapshot and of the cluster, the revision up to which the snapshot
        // shares the records of the base snapshot, the comparison, and the answer.
        for (name, (revision, cluster), shared, records, expected) in [
            ("varied records", (45, 45), None, same(30, true), (40, Contains)),
            ("heartbeats", (45, 45), Some(20), same(30, false), (40, Unknown)),
            ("all records since the base", (40, 40), Some(20), same(20, false), (40, Contains)),
            ("the same, on another base", (40, 40), Some(16), same(20, false), (40, Unknown)),
            ("other records", (45, 45), Some(20), different, (40, Lacks)),
            ("a cluster that went back", (26, 26), Some(20), none, (40, Lacks)),
            ("compacted records", (45, 45), Some(20), none, (40, Unknown)),
            ("a snapshot before the end", (38, 41), None, same(20, true), (38, Contains)),
            ("the same, compacted", (38, 41), None, none, (40, Unknown)),
        ] {
            let snapshot = snapshot(revision, 20, Some((20, shared)));
            let actual = decide_answers(&snapshot, &[], &[observed(cluster, records)]);
            assert_eq!(actual, [check(0, expected.0, expected.1)], "{name}");
        }
    }

    #[test]
    fn answers_are_repeated_only_where_they_still_hold() {
        let same = RecordComparison::Same { after: Revision(30), is_conclusive: false };
        let unknown = Some(observed(50, RecordComparison::Impossible));
        // The earlier answer, the lineage of the new snapshot, the revision up to which both
        // snapshots share their records, the new observation, and the answer.
        for (earlier, lineage, shared, observation, expected) in [
            ((40, Lacks), 20, None, None, Some((40, Lacks))),
            ((40, Lacks), 20, None, unknown, Some((40, Lacks))),
            ((40, Lacks), 50, Some(45), None, None),
            ((30, Unknown), 20, None, None, None),
            ((30, Contains), 20, None, unknown, Some((30, Contains))),
            ((30, Contains), 20, Some(45), Some(observed(50, same)), Some((40, Contains))),
            ((30, Contains), 20, None, Some(observed(39, same)), Some((40, Lacks))),
            ((40, Contains), 50, Some(45), None, Some((40, Contains))),
            ((40, Contains), 50, Some(32), None, None),
            ((40, Contains), 50, None, unknown, Some((40, Unknown))),
        ] {
            let mut previous = snapshot(45, 20, None);
            previous.timeline_checks = vec![check(0, earlier.0, earlier.1)];
            let snapshot = snapshot(50, lineage, Some((45, shared)));

            let actual = decide_answers(&snapshot, &[previous], observation.as_slice());
            let expected = expected.map(|(revision, answer)| check(0, revision, answer));
            assert_eq!(actual, expected.as_slice(), "{earlier:?} {lineage} {shared:?}");
        }
    }

    #[test]
    fn earlier_timeline_is_compared_until_the_newest_is_followed() {
        let timelines = [0, 1, 2].map(timeline);
        for (previous, expected) in [
            (check(1, 9, Contains), &[2, 1, 0][..]),
            (check(2, 9, Lacks), &[2, 1]),
            (check(2, 9, Contains), &[2]),
            (check(2, 9, Unknown), &[2]),
        ] {
            let selected = select_timelines(&timelines, &[previous]);
            assert!(selected.iter().map(|it| &it.number).eq(expected), "{previous:?}");
        }
    }
}
