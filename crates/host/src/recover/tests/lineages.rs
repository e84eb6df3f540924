//! Diagnoses and plans when a break separates the members, the data directory and the backups.

use etcdr_schemas::lineage::{BreakKind, State};

use super::super::probe::backups::RecordedLoss;
use super::super::probe::split::{Holder, Side, Split};
use super::super::report::findings::describe_facts;
use super::*;

const LAST_POINT: &str = "@r90@000000000000000a-0001";

pub(super) fn this_host() -> Holder {
    Holder::ThisHost("cp1".into())
}

fn split(holders: [Holder; 2], changes: [u64; 2]) -> Split {
    let side = |index: usize| Side {
        holder: holders[index].clone(),
        revision: Revision(100),
        keys: Some(7),
        changes: Some(changes[index]),
        has_client_writes: changes[index] > 0,
        last_key: None,
    };
    Split { shared_until: Some(Revision(50)), sides: [side(0), side(1)] }
}

/// Records the number of changes that only this host has, and that only cp3 has.
pub(super) fn split_from_cp3(facts: &mut RecoveryFacts, changes: [u64; 2]) {
    facts.peer_split = Some(split([this_host(), Holder::Peer("cp3".into())], changes));
}

/// Records the number of changes that only the backups have, and that only `other` has.
pub(super) fn split_from_backups(facts: &mut RecoveryFacts, other: Holder, changes: [u64; 2]) {
    let pinned = etcdr_repository::SnapshotName::in_timeline(
        Revision(90),
        etcdr_schemas::stream::TimelineId { cluster_id: OLD_CLUSTER_ID, number: 1 },
    );
    let backup = Holder::Backup(pinned.to_string(), DateTime::UNIX_EPOCH);
    facts.backups.pinned_newest = Some(pinned.to_string());
    facts.backup_splits = vec![split([backup, other], changes)];
}

/// Makes every member serve plain etcd data at revision 500, with this evidence.
fn overtake(facts: &mut RecoveryFacts, matched: Option<i64>, conflict: Option<i64>) {
    let records =
        RecordEvidence { matched: matched.map(Revision), conflict: conflict.map(Revision) };
    let status =
        MemberStatus { cluster_uid: None, raft_index: RaftIndex(600), records, ..status(500) };
    facts.peers.iter_mut().for_each(|peer| peer.state = Serving(status.clone()));
    facts.own_member_state = Serving(status);
    facts.database = Some(LocalDatabase { cluster_uid: None, ..database("/d", 500) });
    facts.backups.cluster_uid = None;
}

const RESET: FactsChange = |f| overtake(f, None, Some(2));
const ROLLED_BACK: FactsChange = |f| overtake(f, Some(50), Some(51));
const NO_EVIDENCE: FactsChange = |f| overtake(f, None, None);
const BOTH_WROTE: FactsChange = |f| split_from_backups(f, this_host(), [40, 450]);
const RECORDED_RESET: FactsChange = |f| {
    let newest = State::new(Some(OLD_CLUSTER_ID), Revision(400), Some(RaftIndex(410)));
    f.backups.loss =
        Some(RecordedLoss { kind: BreakKind::Reset, seen_at: DateTime::UNIX_EPOCH, newest });
};

#[test]
fn cluster_on_the_far_side_of_a_loss_is_never_healthy() {
    use Problem::*;
    let history = "cp1: etcdr stream history / --prefix --within 1h";
    let new_kubernetes: FactsChange = |f| {
        f.own_member_state =
            Serving(MemberStatus { revision: Revision(500), ..empty_cluster_status(1) });
    };
    let restored: FactsChange = |f| {
        f.own_member_state = Serving(restored_cluster_status(1));
        f.peers.clear();
    };
    let full: FactsChange = |f| {
        let Serving(status) = &mut f.own_member_state else { return };
        status.alarms = vec![Alarm { member_id: MemberId(1), kind: "NOSPACE".into() }];
    };
    let peer_wrote: FactsChange = |f| split_from_backups(f, Holder::Peer("cp2".into()), [40, 450]);
    let choice = format!("?: etcdr recover --to {LAST_POINT} --restore");

    check_diagnoses(&[
        (&[|f| overtake(f, Some(90), None)], Healthy, history),
        (&[NO_EVIDENCE], Healthy, history),
        (&[RESET], EmptyCluster, ""),
        (&[NO_EVIDENCE, RECORDED_RESET], EmptyCluster, ""),
        (&[new_kubernetes, PEERS_DOWN], EmptyCluster, ""),
        (&[ROLLED_BACK, BOTH_WROTE], Behind, &choice),
        (&[RECORDED_RESET, restored], Healthy, history),
        // The lineage that is serving can still be repaired.
        (&[RESET, BOTH_WROTE, full], NoSpace, "cp1: etcdr recover --reclaim-space --yes"),
        (
            &[RESET, NO_DATA, peer_wrote],
            MemberLost,
            "cp1: etcdr recover --join https://cp2:2379 --yes",
        ),
    ]);

    let findings = describe_facts(&facts_with(&[RESET, BOTH_WROTE]), false).join("\n");
    for part in ["1970-01-01 00:00:00", LAST_POINT, "7 keys", "40 changes", "450 changes"] {
        assert!(findings.contains(part), "{part}: {findings}");
    }
}

#[test]
fn side_with_client_writes_is_never_discarded_automatically() {
    let stopped: &[FactsChange] = &[DOWN, PEERS_DOWN];
    let cases: [(&[FactsChange], _, _, _); 6] = [
        (&[RESET], [40, 450], LAST_POINT, true),
        (&[RESET], [40, 0], LAST_POINT, false),
        // The data directory has the higher revision, which does not rank it.
        (stopped, [40, 0], LAST_POINT, false),
        (stopped, [40, 3], LAST_POINT, true),
        (stopped, [0, 3], "/d", false),
        (stopped, [0, 0], LAST_POINT, false),
    ];
    for (row, (changes, counts, source, needs_choice)) in (0..).zip(cases) {
        let mut facts = facts_with(changes);
        split_from_backups(&mut facts, this_host(), counts);

        let planned = plan_recovery(&request(Action::Recover), &facts).unwrap();
        let choice = TaskObjection::SourceChoiceRequired(SourceChoiceReason::Split);
        assert_eq!(planned.objection, needs_choice.then_some(choice), "row {row}");
        let RecoveryTask::Restore(sources) = planned.task else { panic!("row {row}") };
        assert_eq!(sources.iter().map(RestoreSource::name).collect::<Vec<_>>(), [source]);
        let discarded = counts[usize::from(source == LAST_POINT)];
        assert_eq!(sources[0].discarded_revision_count(&facts), discarded, "row {row}");
    }
}

#[test]
fn several_lost_ends_are_all_offered_and_need_a_choice() {
    const OTHER: &str = "@r21@0000000000000001-0000";
    let lost_twice: FactsChange = |f| {
        let point = f.backups.recovery_points[0].clone();
        f.backups.other_lost_ends = vec![RecoverPoint { name: OTHER.to_owned(), ..point }];
    };
    for (own_changes, reason) in
        [(0, SourceChoiceReason::SeveralLostEnds), (5, SourceChoiceReason::Split)]
    {
        let mut facts = facts_with(&[RESET, lost_twice]);
        split_from_backups(&mut facts, this_host(), [40, own_changes]);
        let request = request(Action::Recover);

        let planned = plan_recovery(&request, &facts).unwrap();
        assert_eq!(planned.objection, Some(TaskObjection::SourceChoiceRequired(reason)));
        let choices = instructions(&request, &facts);
        let choices = format!("{choices:?}");
        assert!(choices.contains(LAST_POINT) && choices.contains(OTHER), "{choices}");
    }
}

#[test]
fn disputed_backup_is_offered_as_a_choice() {
    const OTHER: &str = "20261122T070000Z-r00000000000000000002-1a2b3c4d";
    let request = request(Action::Recover);
    let mut facts = facts_with(&[RESET]);
    let choice = Some(TaskObjection::SourceChoiceRequired(SourceChoiceReason::OrderUnknown));
    assert_ne!(plan_recovery(&request, &facts).unwrap().objection, choice);

    facts.backups.disputed.insert(OTHER.to_owned());
    assert_eq!(plan_recovery(&request, &facts).unwrap().objection, choice);
    let choices = format!("{:?}", instructions(&request, &facts));
    assert!(choices.contains("--to now") && choices.contains(OTHER), "{choices}");
}

#[test]
fn raised_revision_does_not_outrank_writes() {
    let replaced: FactsChange = |f| f.peers[1].state = Serving(restored_cluster_status(3));
    let join = "cp1: etcdr recover --join https://cp3:2379 --rollback --yes";
    let choice = format!("?: etcdr timeline\n{join}\n?: etcdr recover --from /d --restore");
    let both_wrote: FactsChange = |f| split_from_cp3(f, [986, 2]);
    check_diagnoses(&[
        (&[replaced, |f| split_from_cp3(f, [0, 2])], Problem::Replaced, join),
        (&[replaced, both_wrote], Problem::Replaced, &choice),
    ]);

    let facts = facts_with(&[replaced, both_wrote]);
    let expectation = ExpectedCluster::new(&facts, JoinOptions::default(), false);
    let rejection = expectation.check_cluster(&restored_cluster_status(3), None);
    assert!(matches!(rejection, Err(JoinRejection::NewerLocalData { .. })), "{rejection:?}");
}

#[test]
fn revision_bump_is_not_counted_as_writes() {
    let mut facts = facts_with(&[DOWN, PEERS_DOWN]);
    facts.backups.recovery_points[0].revision = Some(Revision(RESTORED_REVISION));
    let source = RestoreSource {
        location: SourceLocation::Backup("@r50".parse().unwrap()),
        revision: Some(Revision(50)),
    };

    assert_eq!(source.discarded_revision_count(&facts), 0);
    assert!(describe_restore_source(&facts, &source, &Default::default()).contains("discards"));
    assert!(!describe_facts(&facts, true).concat().contains("1000000000"));
}
