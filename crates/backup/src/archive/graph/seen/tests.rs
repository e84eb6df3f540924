//! The data that counts as left behind.

use etcdr_schemas::lineage::{Fingerprint, LineageRecord};
use etcdr_setup::support::skipped::SkipReason;

use super::*;

const CLUSTER: ClusterId = ClusterId(7);
const OWN: TimelineId = TimelineId { cluster_id: CLUSTER, number: 1 };

type Change = fn(&mut Seen);

fn time(second: i64) -> DateTime<Utc> {
    DateTime::from_timestamp(second, 0).unwrap()
}

fn id(second: i64, revision: i64) -> SnapshotId {
    SnapshotId::new(time(second), Revision(revision), 0)
}

/// Returns the state of the save with this number in the chosen lineage.
fn saved(snapshot: SnapshotId, number: u64) -> State {
    let mut record = LineageRecord::first(id(0, 1), Fingerprint::default());
    record.number = number;
    let mut state = State::new(Some(CLUSTER), snapshot.revision(), None);
    state.snapshot = Some((snapshot, Some(record)));
    state
}

fn snapshot(seen: &mut Seen, id: SnapshotId, number: u64) {
    seen.add_snapshot((Place::ChosenRepository, "snapshot"), id, saved(id, number), false);
}

fn snapshot_id(seen: &mut Seen, id: SnapshotId, cluster_id: ClusterId) {
    seen.add_snapshot_id((Place::ChosenRepository, "id"), id, Some(cluster_id));
}

fn change(seen: &mut Seen, source: (Place, &str), revision: i64) {
    let timeline = ArchivedTimeline::new(OWN, id(100, 10), false, None);
    seen.add_change(source, timeline, (Revision(revision), time(300)));
}

/// Adds revision 90 of another timeline, which starts with `base`.
fn other_timeline(seen: &mut Seen, cluster_id: ClusterId, base: SnapshotId, is_apart: bool) {
    let timeline =
        ArchivedTimeline::new(TimelineId { cluster_id, number: 2 }, base, is_apart, None);
    seen.add_change((Place::ChosenRepository, "timeline"), timeline, (Revision(90), base.time()));
}

/// Revision 20, built from the fifth snapshot, which has revision 10 and is from second 100.
fn chosen() -> Position {
    Position { revision: Revision(20), timeline: Some(OWN), ..id(100, 10).into() }
}

fn left_behind(name: PointName, changes: &[Change]) -> Vec<SkippedData> {
    let mut seen = Seen::new(name, None);
    seen.states.insert(chosen().base, saved(chosen().base, 5));
    changes.iter().for_each(|change| change(&mut seen));
    seen.left_behind(Some(chosen()))
}

fn in_replica(seen: &mut Seen, change: Change) {
    let mut other = Seen::new(PointName::Now, None);
    change(&mut other);
    seen.add_repository("replica", &other, &chosen());
}

const END: Change = |it| change(it, (Place::ChosenRepository, "end"), 20);
const SEGMENT: Change = |it| change(it, (Place::ChosenRepository, "segment"), 21);
const SPOOL: Change = |it| change(it, (Place::Spool, "spool"), 22);
const CORRUPT: Change = |it| it.skipped.push(SkippedData::corrupt("corrupt", ""));
const DENIED_END: Change = |it| it.skipped.push(SkippedData::unreadable_file("end", ""));

#[test]
fn newest_data_of_each_source_counts_within_the_lineage() {
    let cases: [(&[Change], _); 19] = [
        (&[END], ""),
        (&[SEGMENT], "segment"),
        (&[SEGMENT, SPOOL], "spool segment"),
        (&[SEGMENT, |it| snapshot(it, id(200, 30), 6)], "snapshot"),
        (&[|it| snapshot(it, id(200, 20), 6)], ""),
        // A later save with a slow clock, and a concurrent one.
        (&[|it| snapshot(it, id(50, 30), 6)], "snapshot"),
        (&[|it| snapshot(it, id(99, 30), 5)], ""),
        (&[|it| snapshot_id(it, id(200, 30), CLUSTER)], "id"),
        (&[|it| snapshot_id(it, id(50, 30), CLUSTER)], ""),
        (&[|it| snapshot_id(it, id(200, 30), ClusterId(8))], ""),
        (&[|it| other_timeline(it, CLUSTER, id(200, 20), false)], "timeline"),
        (&[|it| other_timeline(it, CLUSTER, id(200, 20), true)], ""),
        (&[|it| other_timeline(it, ClusterId(8), id(200, 20), false)], ""),
        (&[|it| other_timeline(it, CLUSTER, id(50, 5), false)], ""),
        (&[SEGMENT, SPOOL, CORRUPT], "corrupt spool"),
        (&[|it| change(it, (Place::LocalState(String::new()), "state"), 21)], "state"),
        (&[|it| in_replica(it, SEGMENT)], "segment"),
        (&[|it| in_replica(it, DENIED_END)], "end"),
        (&[END, |it| in_replica(it, DENIED_END)], ""),
    ];
    for (row, (changes, expected)) in cases.into_iter().enumerate() {
        let left = left_behind(PointName::Now, changes);
        let names: Vec<_> = left.iter().map(|it| it.entry.name.as_str()).collect();
        assert_eq!(names.join(" "), expected, "row {row}");
    }
}

#[test]
fn only_data_that_matches_the_name_counts() {
    for (name, expected) in [
        (PointName::At(time(300)), 1),
        (PointName::At(time(299)), 0),
        (PointName::Revision(Revision(20)), 0),
    ] {
        assert_eq!(left_behind(name, &[SPOOL]).len(), expected, "{name}");
    }
}

#[test]
fn spool_stops_only_a_recovery_from_older_data() {
    let [spool] = &left_behind(PointName::Now, &[SPOOL])[..] else { panic!("one entry") };
    assert_eq!(spool.reason, SkipReason::Spooled);
    assert!(spool.is_unreadable() && spool.may_be_newer_than(Some(Revision(21))));
    assert!(!spool.may_be_newer_than(Some(Revision(22))));
}

#[test]
fn forbidden_spool_is_a_note_but_stops_a_recovery() {
    use std::io::ErrorKind::{Other, PermissionDenied};
    for (kind, is_warning) in [(PermissionDenied, false), (Other, true)] {
        let spool = SkippedData::unreadable_spool("spool".as_ref(), &kind.into());
        assert_eq!((spool.notice().is_warning(), spool.is_unreadable()), (is_warning, true));
    }
}
