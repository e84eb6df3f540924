use super::Relation::{Continues, Diverged, Unknown, Unrelated};
use super::{Evidence as E, *};

/// Returns a state of cluster 1 with these counters.
fn at(revision: i64, index: u64) -> State {
    State::new(Some(ClusterId(1)), Revision(revision), Some(RaftIndex(index)))
}

/// Adds ranges, each given as its last revision, its number of records and their sum.
fn with_ranges(mut state: State, ranges: &[(i64, u64, u64)]) -> State {
    let mut first = 1;
    for &(last, records, sum) in ranges {
        let range = RecordRange::new((Revision(first), Revision(last)), false, (records, sum));
        state.fingerprint.ranges.push(range);
        first = last + 1;
    }
    state
}

fn compacted(mut state: State, scheduled: i64, finished: i64) -> State {
    state.compact_revision = Some(Revision(scheduled));
    state.fingerprint.finished_compaction = Some(Revision(finished));
    state
}

fn in_new_cluster(state: State) -> State {
    State { cluster_id: Some(ClusterId(2)), ..state }
}

fn with_uid(mut state: State, uid: &str) -> State {
    state.fingerprint.set_kube_system_uid(uid);
    state
}

#[test]
fn counters_prove_breaks_but_never_continuation() {
    let bumped = 1_000_000_100;
    let cases = [
        ("writes", at(150, 260).current(), Unknown, E::None, None),
        ("idle", at(100, 200).current(), Unknown, E::None, None),
        ("a lagging member", at(90, 180), Unknown, E::None, None),
        ("no index", State::new(None, Revision(150), None).current(), Unknown, E::None, None),
        ("reverted", at(90, 180).current(), Diverged, E::RevisionDecreased, Some("rollback")),
        ("empty", at(1, 4).current(), Unrelated, E::RevisionDecreased, Some("reset")),
        ("overtaken", at(150, 160).current(), Diverged, E::RaftLog, Some("rollback")),
        ("overtaken, in any order", at(150, 160), Diverged, E::RaftLog, Some("rollback")),
        ("too few entries", at(150, 249).current(), Diverged, E::RaftLog, Some("rollback")),
        ("stock bump", at(bumped, 5), Diverged, E::RevisionBump, Some("rollback")),
        ("restore", in_new_cluster(at(bumped, 5)), Diverged, E::RevisionBump, Some("restore")),
        ("new ID", in_new_cluster(at(150, 260)), Diverged, E::ClusterId, Some("replacement")),
        ("new and empty", in_new_cluster(at(9, 14)), Unrelated, E::ClusterId, Some("reset")),
    ];
    let earlier = at(100, 200);
    for (name, later, relation, evidence, kind) in cases {
        let verdict = relate(&earlier, &later);
        assert_eq!((verdict.relation, verdict.evidence), (relation, evidence), "{name}");
        let found = serde_json::to_value(verdict.break_kind(&earlier, &later)).unwrap();
        assert_eq!(found.as_str(), kind, "{name}");
        assert_eq!(later.revisions_since(&earlier).is_none(), kind.is_some(), "{name}");
    }
}

#[test]
fn records_decide_unless_compaction_explains_the_difference() {
    let original = [(20, 19, 1), (60, 40, 2), (100, 40, 3)];
    let earlier = with_ranges(at(100, 200), &original);
    let later =
        |last: (i64, u64, u64)| with_ranges(at(150, 260), &[original[0], original[1], last]);
    let (same, fewer, other, more) = (original[2], (100, 9, 4), (100, 40, 4), (100, 41, 4));
    let settled = compacted(earlier.clone(), 80, 80);

    let cases = [
        ("same", &earlier, later(same), Continues),
        ("different", &earlier, later(other), Diverged),
        ("missing", &earlier, later(fewer), Diverged),
        ("compacted away", &earlier, compacted(later(fewer), 120, 120), Unknown),
        ("missing above the compaction", &earlier, compacted(later(fewer), 60, 60), Diverged),
        ("different below the compaction", &earlier, compacted(later(other), 120, 120), Diverged),
        ("additional", &settled, compacted(later(more), 120, 120), Diverged),
        ("not compacted yet", &settled, compacted(later(more), 80, 10), Unknown),
        ("a compaction that was undone", &settled, later(more), Diverged),
        ("an older compaction", &settled, compacted(later(more), 70, 70), Diverged),
        ("both half compacted", &settled, compacted(later(other), 120, 10), Unknown),
        ("missing after the same compaction", &settled, compacted(later(fewer), 80, 80), Diverged),
    ];
    for (name, earlier, later, relation) in cases {
        let verdict = relate(earlier, &later.current());
        assert_eq!(verdict.relation, relation, "{name}");
        let shared = if relation == Continues { 100 } else { 60 };
        assert_eq!(verdict.shared_until, Some(Revision(shared)), "{name}");
    }
}

#[test]
fn evidence_of_several_kinds_is_combined() {
    let original = [(20, 19, 1), (100, 80, 2)];
    let earlier = with_uid(with_ranges(at(100, 200), &original), "a");
    let mut bumped = with_ranges(at(1100, 2000), &original);
    bumped.fingerprint.last_bump = Some(Revision(1100));

    let cases = [
        ("a forced new cluster", with_ranges(at(110, 205), &original), Continues, None),
        (
            "a new log that lacks nothing",
            with_ranges(at(110, 15), &original),
            Diverged,
            Some(BreakKind::Restore),
        ),
        ("a bump that lacks nothing", bumped, Diverged, Some(BreakKind::Restore)),
        ("another UID", with_uid(at(150, 260), "b"), Unrelated, Some(BreakKind::Reset)),
        ("the same UID", with_uid(at(150, 260), "a"), Unknown, None),
        (
            "other first records",
            with_ranges(at(150, 260), &[(20, 19, 7), (100, 80, 8)]),
            Unrelated,
            Some(BreakKind::Reset),
        ),
        (
            "the same last records only",
            with_ranges(at(150, 60), &[(20, 19, 7), original[1]]),
            Diverged,
            Some(BreakKind::Rollback),
        ),
    ];
    for (name, later, relation, kind) in cases {
        let later = later.current();
        let verdict = relate(&earlier, &later);
        let found = (verdict.relation, verdict.break_kind(&earlier, &later));
        assert_eq!(found, (relation, kind), "{name}");
    }
}
