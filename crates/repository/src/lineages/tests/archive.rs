//! Tables of the ends and breaks that the change archive adds, and of interleaved clusters.

use etcdr_schemas::stream::TimelineAnswer::{Contains, Lacks, Unknown};
use etcdr_schemas::stream::{TimelineAnswer, TimelineCheck};

use super::*;

const BUMPED: i64 = 1_000_000_100;

fn timeline_id(cluster: u64, number: u16) -> TimelineId {
    TimelineId { cluster_id: ClusterId(cluster), number }
}

impl Snapshots {
    fn last_state(&mut self) -> &mut State {
        &mut self.states.snapshots.get_mut(&self.candidates.last().unwrap().id).unwrap().0
    }

    /// Starts a timeline from the last snapshot. `end` is the revision and the minute of its last
    /// change.
    fn archive(&mut self, is_apart: bool, end: Option<(i64, i64)>) {
        let base = self.candidates.last().unwrap();
        let number = u16::try_from(self.states.timelines.len()).unwrap();
        let id = timeline_id(base.cluster_id.unwrap().0, number);
        let end = end.map(|(revision, at)| (Revision(revision), minute(at)));
        self.states.timelines.push(ArchivedTimeline::new(id, base.id, is_apart, end));
    }

    /// Records what the last save found out about the first timeline.
    fn answer(&mut self, revision: i64, answer: TimelineAnswer) {
        let check = TimelineCheck::new(timeline_id(1, 0), Revision(revision), None, answer);
        self.last_state().timeline_checks.push(check);
    }

    /// Returns the revisions of the lost ends whose alarms are active.
    fn alarms(&self) -> Vec<i64> {
        let newest = self.candidates.last().unwrap().id;
        let losses = self.lineages().losses_before(&newest, newest.time());
        losses.iter().filter(|loss| loss.is_active).map(|loss| loss.revision().0).collect()
    }

    fn kinds(&self) -> Vec<BreakKind> {
        self.lineages().breaks().iter().map(|report| report.origin.kind).collect()
    }
}

#[test]
fn archived_end_is_lost_only_if_a_later_snapshot_is_known_to_lack_it() {
    use BreakKind::{Restore, Rollback};
    // After a snapshot at revision 100, changes are archived up to revision 150 at minute 50. The
    // next snapshot, its answer, whether a timeline starts apart from it, and the break.
    type Case = (&'static str, Counters, TimelineAnswer, Option<bool>, Option<BreakKind>);
    let cases: [Case; 13] = [
        ("writes", (60, 1, 160, 260), Contains, None, None),
        ("a gap", (60, 1, 160, 260), Unknown, Some(false), None),
        ("another agent wrote on", (40, 1, 140, 240), Unknown, Some(false), None),
        ("reverted disk", (60, 1, 120, 220), Unknown, Some(true), Some(Rollback)),
        ("reverted disk, overtaken", (60, 1, 160, 260), Unknown, Some(true), Some(Rollback)),
        ("reverted disk, no agent", (60, 1, 160, 260), Lacks, None, Some(Rollback)),
        ("wrongly found apart", (60, 1, 160, 260), Contains, Some(true), None),
        ("lossless restore", (60, 1, 150, 4), Contains, Some(true), Some(Restore)),
        ("restore, not compared", (60, 1, 150, 4), Unknown, Some(true), Some(Rollback)),
        ("bumped rollback", (60, 1, BUMPED, 4), Unknown, Some(true), Some(Rollback)),
        ("restored by etcdr", (60, 2, BUMPED, 4), Unknown, Some(true), Some(Restore)),
        ("new cluster with less", (60, 2, 120, 125), Unknown, Some(true), Some(Rollback)),
        ("second cluster", (10, 2, 120, 125), Unknown, Some(true), Some(BreakKind::Replacement)),
    ];
    for (name, next, answer, next_timeline, kind) in cases {
        let mut snapshots = Snapshots::default();
        snapshots.save((0, 1, 100, 200));
        snapshots.archive(false, Some((150, 50)));
        snapshots.save(next);
        snapshots.answer(150, answer);
        next_timeline.inspect(|is_apart| snapshots.archive(*is_apart, None));

        let is_lost = kind == Some(Rollback);
        assert_eq!(snapshots.kinds(), Vec::from_iter(kind), "{name}");
        assert_eq!(snapshots.alarms(), Vec::from_iter(is_lost.then_some(150)), "{name}");
        assert_eq!(snapshots.ends(), Vec::from_iter(kind.map(|_| 100)), "{name}");
        for (end, report) in snapshots.lineages().ends().iter().zip(snapshots.lineages().breaks()) {
            assert_eq!((end.is_lost, &end.timelines), (is_lost, &vec![timeline_id(1, 0)]));
            assert_eq!(report.last_change.unwrap(), "@r150@0000000000000001-0000", "{name}");
        }
    }
}

#[test]
fn point_before_a_restore_is_the_end_of_the_cluster_that_it_replaced() {
    const RESTORED: Counters = (10, 2, BUMPED, 4);
    const AGAIN: Counters = (90, 9, 3 * BUMPED, 4);
    // The snapshots between one at revision 100 and a restore that lacks nothing of that one, the
    // minute at which the first cluster reached revision 101, and the revision before the restore.
    // Every other cluster has one change after its snapshot.
    type Case = (&'static str, &'static [Counters], Counters, i64, i64);
    let cases: [Case; 7] = [
        ("one restore", &[], AGAIN, 5, 101),
        ("two restores", &[RESTORED], AGAIN, 5, BUMPED + 1),
        ("three restores", &[RESTORED, (20, 3, 2 * BUMPED, 4)], AGAIN, 5, 2 * BUMPED + 1),
        ("one cluster ID", &[(10, 1, BUMPED, 4)], (90, 1, 3 * BUMPED, 4), 5, BUMPED + 1),
        ("a rehearsal in between", &[RESTORED], AGAIN, 80, 101),
        ("a reset in between", &[(10, 2, 1, 4)], AGAIN, 5, 101),
        ("a rollback after a rehearsal", &[RESTORED], (90, 1, 50, 60), 5, 101),
    ];
    for (name, between, last, changed_at, expected) in cases {
        let mut snapshots = Snapshots::default();
        snapshots.save((0, 1, 100, 200));
        snapshots.archive(false, Some((101, changed_at)));
        for &(at, cluster, revision, index) in between {
            snapshots.save_seeing(1, (at, cluster, revision, index));
            snapshots.archive(true, Some((revision + 1, at + 1)));
        }
        snapshots.save_seeing(1, last);

        let report = snapshots.lineages().breaks().pop().unwrap();
        assert!(report.last_change.unwrap().starts_with(&format!("@r{expected}@")), "{name}");
        assert_eq!(report.origin.previous.revision().0, expected - 1, "{name}");
        assert_eq!(report.last_snapshot, Some(report.origin.previous), "{name}");
    }
}

#[test]
fn upgrade_raises_no_alarm_for_an_archived_break_that_was_not_reported() {
    for (revision, alarms) in [(120, vec![150]), (160, vec![])] {
        let mut snapshots = Snapshots::default();
        snapshots.add_unrecorded((0, 1, 100, 200));
        snapshots.archive(false, Some((150, 50)));
        snapshots.add_unrecorded((60, 1, revision, 260));
        snapshots.archive(true, None);
        assert_eq!((snapshots.alarms(), snapshots.ends()), (alarms, vec![100]), "{revision}");
    }
}

#[test]
fn archived_loss_outlives_pruning_and_its_alarm_clears_like_any_other() {
    let mut snapshots = Snapshots::default();
    snapshots.save((0, 1, 90, 190));
    snapshots.archive(false, Some((150, 50)));
    snapshots.save((30, 1, 100, 200));
    snapshots.save((60, 1, 120, 220));
    snapshots.archive(true, None);
    snapshots.candidates.remove(0);
    for number in 2..=33 {
        snapshots.save((60 + number, 1, 120, 220));
        let expected = Vec::from_iter((number <= 32).then_some(150));
        assert_eq!((snapshots.alarms(), snapshots.ends()), (expected, vec![100]), "{number}");
    }

    snapshots.candidates.drain(1..10);
    assert_eq!(snapshots.ends(), [100], "the base of the next timeline was pruned");
    snapshots.candidates.remove(0);
    assert_eq!((snapshots.ends(), snapshots.kinds()), (vec![], vec![]), "deleted by a user");
}

#[test]
fn every_lost_end_is_reported_and_the_one_with_most_writes_comes_first() {
    for (first, second, expected) in [(21, 41, [41, 21]), (100, 9, [100, 9])] {
        let mut snapshots = Snapshots::default();
        let saves = [(0, 1, first, 200), (10, 1, 1, 4), (20, 1, second, 50), (30, 1, 1, 4)];
        saves.into_iter().for_each(|counters| snapshots.save(counters));
        assert_eq!(snapshots.alarms(), expected);
    }
}

#[test]
fn clusters_are_interleaved_until_one_side_is_chosen() {
    const ALL: &[u32] = &[1, 2, 3];
    const FIRST: &[u32] = &[1];
    // The snapshots after one of cluster 1 on all hosts, and whether `latest` is ambiguous.
    type Case = (&'static str, &'static [(Counters, &'static [u32])], bool);
    const RESTORED: (Counters, &[u32]) = ((10, 2, BUMPED, 4), FIRST);
    const STALE: (Counters, &[u32]) = ((20, 1, 110, 210), ALL);
    let cases: [Case; 9] = [
        ("restored, then reset", &[RESTORED, ((20, 1, 1, 4), ALL)], false),
        ("restore undone", &[((10, 2, BUMPED, 4), ALL), STALE], false),
        ("split brain", &[RESTORED, STALE], true),
        ("and continuing", &[RESTORED, STALE, ((30, 2, BUMPED, 4), FIRST)], true),
        ("stale hosts joined", &[RESTORED, STALE, ((30, 2, BUMPED, 9), ALL)], false),
        ("stale side silent", &[RESTORED, STALE, ((1500, 2, BUMPED, 4), FIRST)], false),
        ("restored again", &[RESTORED, STALE, ((30, 3, 3 * BUMPED, 4), ALL)], false),
        ("two clusters", &[((10, 2, 9, 14), &[4]), STALE], true),
        ("isolated clone", &[((10, 2, BUMPED, 4), ALL), STALE, ((30, 2, BUMPED, 4), ALL)], true),
    ];
    for (name, later, is_ambiguous) in cases {
        let mut snapshots = Snapshots::default();
        for (counters, hosts) in [((0, 1, 100, 200), ALL)].iter().chain(later) {
            snapshots.save(*counters);
            snapshots.last_state().hosts = hosts.to_vec();
        }
        let clusters = snapshots.lineages().clusters(&snapshots.candidates);
        assert_eq!(clusters.ambiguous().is_some(), is_ambiguous, "{name}");
        assert_eq!(clusters.interleaved.is_empty(), !is_ambiguous, "{name}");
    }
}

#[test]
fn change_of_an_earlier_cluster_disputes_the_handover_until_one_side_is_chosen() {
    const ALL: &[u32] = &[1, 2, 3];
    const COPY: (Counters, &[u32]) = ((10, 2, BUMPED, 4), &[7]);
    // The snapshots after one of cluster 1 on all hosts, and the clusters that a change at minute
    // 20 would show to be running next to the newest one.
    type Case = (&'static str, &'static [(Counters, &'static [u32])], &'static [u64]);
    let cases: [Case; 10] = [
        ("one cluster", &[((10, 1, 110, 210), ALL)], &[]),
        ("a rehearsal", &[COPY], &[1]),
        ("at the same addresses", &[(COPY.0, ALL)], &[1]),
        ("without a revision bump", &[((10, 2, 100, 4), &[7])], &[1]),
        ("the copy saves again", &[COPY, ((30, 2, BUMPED, 4), &[7])], &[1]),
        ("a second rehearsal", &[COPY, ((15, 3, 3 * BUMPED, 4), &[8])], &[2, 1]),
        ("only the copy saved for a day", &[COPY, ((1500, 2, BUMPED, 4), &[7])], &[]),
        ("restored since", &[COPY, ((30, 3, 3 * BUMPED, 4), ALL)], &[]),
        ("stale hosts joined since", &[(COPY.0, &[1]), ((30, 2, BUMPED, 9), ALL)], &[]),
        ("a reset, which has its own alarm", &[((10, 2, 1, 4), ALL)], &[]),
    ];
    for (name, later, expected) in cases {
        let mut snapshots = Snapshots::default();
        for (counters, hosts) in [((0, 1, 100, 200), ALL)].iter().chain(later) {
            snapshots.save(*counters);
            snapshots.last_state().hosts = hosts.to_vec();
        }
        let mut handovers = snapshots.lineages().handovers(&snapshots.candidates);
        handovers.retain(|it| it.since.time() < minute(20) && it.is_recent(minute(20)));
        let running: Vec<_> = handovers.iter().map(|handover| handover.from.0).collect();
        assert_eq!(running, expected, "{name}");
    }
}
