//! What a new machine takes over, rehearses or sets aside, and the strangers at old addresses.

use etcdr_platform::installation::OtherInstallation;
use etcdr_platform::saved_search::{SavedHost, SavedHostSearch};

use super::*;
use crate::recover::host::relocation::{MoveRecord, Relocation};
use crate::recover::plan::stages::{JournaledStage, Stage, list_stages};
use crate::recover::probe::identity::{is_stranger, propose_takeover};
use crate::recover::probe::rehearsal::choose_host;

fn saved_host(number: u64) -> SavedHost {
    saved_host_at(number, &format!("cp{number}"))
}

fn saved_host_at(number: u64, address: &str) -> SavedHost {
    let etcd = format!(
        "[--name=cp{number}, --data-dir=/d, \
         '--initial-advertise-peer-urls=https://{address}:2380']"
    );
    let snapshot = SnapshotId::new(DateTime::UNIX_EPOCH, Revision(1), 1);
    SavedHost { member: kubeadm_member(&etcd), files: SavedFiles::of_move(snapshot, Vec::new()) }
}

#[test]
fn only_a_member_that_runs_nowhere_is_taken_over() {
    let serving = || Serving(status(100));
    let cases = [
        ([Unreachable, Unreachable], "new", Some("cp2")),
        ([Unreachable, Unreachable], "cp3.example", Some("cp3")),
        ([ConnectionRefused, Unreachable], "new", Some("cp3")),
        ([serving(), Unreachable], "cp2", Some("cp3")),
        ([serving(), NoQuorum(status(100))], "new", None),
    ];
    for (row, (states, host_name, expected)) in cases.into_iter().enumerate() {
        let mut facts = healthy_facts();
        (facts.member, facts.database) = (None, None);
        // cp9 has left the cluster.
        facts.backups.saved_hosts = [9, 3, 2].map(saved_host).into();
        [facts.peers[0].state, facts.peers[1].state] = states;
        let proposed = propose_takeover(&facts, host_name).map(|proposal| proposal.host);
        assert_eq!(proposed.as_deref(), expected, "row {row}");
    }
}

#[test]
fn files_from_before_a_move_are_superseded_for_a_blank_machine() {
    const FORMER: &str = "10.0.0.1";
    const OTHER: &str = "10.0.0.2";
    // The newest saved host, the address in the member list, and whether this machine is blank.
    let cases = [
        ("moved", (1, OTHER), OTHER, true, true),
        ("the old machine has returned", (1, OTHER), OTHER, false, false),
        ("a member with the same name", (1, OTHER), FORMER, true, false),
        ("not moved", (1, FORMER), FORMER, true, false),
        ("removed, but not moved", (2, OTHER), OTHER, true, false),
        ("a name may lead anywhere", (1, "cp1"), "cp1", true, false),
    ];
    for (case, (number, address), listed, is_blank, expected) in cases {
        let member = Member { peer_urls: vec![format!("https://{listed}:2380")], ..member(1) };
        let search = SavedHostSearch {
            is_blank,
            newest_members: Some(vec![member]),
            found: vec![saved_host_at(number, address)],
            ..SavedHostSearch::default()
        };
        assert_eq!(search.is_superseded(&saved_host_at(1, FORMER).member), expected, "{case}");
    }
}

#[test]
fn etcd_is_a_stranger_only_if_nothing_identifies_it() {
    let cases = [
        ("http", restored_cluster_status(9), true),
        ("https", restored_cluster_status(9), false),
        ("http", restored_cluster_status(2), false),
        ("http", empty_cluster_status(9), false),
    ];
    for (row, (scheme, status, expected)) in cases.into_iter().enumerate() {
        let mut facts = healthy_facts();
        facts.peers[0].member.client_urls = vec![format!("{scheme}://cp2:2379")];
        let known_ids = [facts.backups.cluster_id, facts.own_cluster_id()];
        assert_eq!(is_stranger(&known_ids, &facts.peers[0], &status), expected, "row {row}");
    }
}

fn move_record(is_rehearsal: bool) -> MoveRecord {
    MoveRecord {
        host: "cp1".into(),
        from: [10, 0, 0, 1].into(),
        to: [10, 0, 1, 1].into(),
        old_peer_urls: member(1).peer_urls,
        is_new_machine: is_rehearsal,
        peers: [].into(),
        swap: None,
        kept_cluster: None,
        is_reversed: false,
        is_rehearsal,
    }
}

fn commands(request: &Request, facts: &RecoveryFacts) -> Vec<String> {
    instructions(request, facts).into_iter().flat_map(|step| step.commands).collect()
}

fn with_move(mut facts: RecoveryFacts, record: MoveRecord) -> RecoveryFacts {
    let relocation = Relocation { record, changes: Default::default(), is_renewal: false };
    facts.relocation = Some(relocation);
    facts
}

#[test]
fn rehearsal_saves_and_announces_nothing() {
    use JournaledStage::{FinishRehearsal, Hold, ReplaceData, StartRestored};
    let facts = facts_with(&[NO_DATA, |f| f.peers.clear()]);
    let facts = with_move(facts, move_record(true));
    let request = Request { rehearsal: true, ..request(Action::Recover) };

    let printed = commands(&request, &facts);
    assert!(printed.len() == 1 && printed[0].ends_with("--rehearsal --yes"), "{printed:?}");
    let stages = list_stages(&facts, &plan_recovery(&request, &facts).unwrap());
    let journaled = vec![Hold, ReplaceData, StartRestored, FinishRehearsal];
    assert_eq!(stages, [Stage::PrepareMove, Stage::Journaled(journaled)]);
}

#[test]
fn finished_rehearsal_can_only_be_removed() {
    let origin = Origin::Point("latest".into());
    let journal =
        Journal::for_data_dir("/d".as_ref(), None, origin, "t".into(), DateTime::UNIX_EPOCH);
    let journal =
        Journal { done: RecoveryPhase::Started, moved: Some(move_record(true)), ..journal };
    let mut facts = healthy_facts();
    (facts.peers, facts.journal) = (Vec::new(), Some(journal));
    assert_eq!(diagnose(&facts), Problem::Rehearsal);

    let join = Action::Join("https://cp2:2379".into(), JoinOptions::default());
    let backup = Action::RestoreBackup("latest".parse().unwrap());
    for action in [Action::Recover, backup, join, Action::RestoreFiles, Action::Stop, Action::Undo]
    {
        let order = request(action.clone()).forced(true).confirmed();
        let plan = plan_recovery(&order, &facts).unwrap();
        assert_eq!(plan.is_ordered, action == Action::Undo, "{action:?}");
        assert_eq!(plan.task == RecoveryTask::UndoMove, action == Action::Undo, "{action:?}");
    }
}

#[test]
fn rehearsal_is_refused_on_a_host_of_production() {
    let blank = || {
        let mut facts = healthy_facts();
        (facts.member, facts.database) = (None, None);
        facts.backups.saved_hosts = [3, 2].map(saved_host).into();
        facts
    };
    let mut with_data = blank();
    with_data.database = Some(database("/d", 5));
    let cases = [
        (blank(), None, false, Ok("cp3")),
        (blank(), Some("cp2"), false, Ok("cp2")),
        (blank(), Some("cp9"), false, Err("no files of cp9")),
        (blank(), None, true, Err("it is set up")),
        (with_data, None, false, Err("it has etcd data")),
    ];
    for (facts, requested, is_set_up, expected) in cases {
        match (choose_host(&facts, requested, is_set_up), expected) {
            (Ok(host), Ok(expected)) => assert_eq!(host, expected),
            (Err(obstacle), Err(part)) => assert!(obstacle.reason.contains(part), "{obstacle:?}"),
            other => panic!("{other:?}"),
        }
    }
    let offer = commands(&request(Action::Recover), &blank()).pop();
    assert_eq!(offer.as_deref(), Some("etcdr recover --rehearsal"));
}

#[test]
fn learner_is_not_moved_with_its_data() {
    for is_learner in [false, true] {
        let mut facts = with_move(facts_with(&[DOWN]), move_record(false));
        for peer in &mut facts.peers {
            let Serving(status) = &mut peer.state else { panic!() };
            status.members[0].learner = is_learner;
        }
        let task = plan_recovery(&request(Action::Recover), &facts).unwrap().task;
        assert_eq!(task == RecoveryTask::MoveMember, !is_learner);
    }
}

#[test]
fn other_installation_is_set_aside_only_on_request() {
    let mut facts = facts_with(&[EMPTY]);
    let paths = vec![PathBuf::from("/d")];
    facts.host_health.default_settings.clone_from(&paths);
    facts.host_health.other_installation = Some(OtherInstallation {
        description: "it is new".into(),
        unit: "a.service".into(),
        paths,
        later_paths: Vec::new(),
    });

    let join = "cp1: etcdr recover --join https://cp2:2379 --restore --yes";
    assert_eq!(advice(&facts, &request(Action::Recover)), join);
    PEERS_LOST(&mut facts);
    assert_eq!(advice(&facts, &request(Action::Recover)), "cp1: etcdr recover --restore --yes");

    let own_data = Action::RestoreDirectory("/d".into());
    for (action, force, expected) in
        [(Action::Recover, true, true), (Action::Recover, false, false), (own_data, true, false)]
    {
        let plan = plan_recovery(&request(action).forced(force).confirmed(), &facts).unwrap();
        assert_eq!(plan.task == RecoveryTask::SetAside, expected);
    }
}
