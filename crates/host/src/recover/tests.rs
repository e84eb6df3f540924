//! Table-driven tests for the parts of a recovery that have no side effects. Each case modifies the
//! facts of a healthy cluster of cp1, cp2 and cp3, as seen from cp1.

use std::path::{Path, PathBuf};

use chrono::DateTime;
use etcdr_backup::archive::MassDeletion;
use etcdr_backup::lookup::records::RecordEvidence;
use etcdr_platform::kubeadm::host::{Host, MANIFESTS, StaticPod};
use etcdr_platform::member::LocalMember;
use etcdr_platform::status::ServiceStatus;
use etcdr_platform::{SavedFiles, kubeadm};
use etcdr_recovery::restore::members::MemberState::{
    ConnectionRefused, NoLogin, NoQuorum, NotReady, Serving, Unqueryable, Unreachable,
};
use etcdr_recovery::restore::members::{MemberStatus, Peer};
use etcdr_schemas::manifest::{Alarm, Member};
use etcdr_schemas::report::{RecoverInstruction, RecoverPoint, SalvageBase};
use etcdr_schemas::{ClusterId, Diagnose as _, MemberId, RaftIndex, Revision, SnapshotId, Term};

use super::assessment::{Problem, assess};
use super::decision::{Case, decide};
use super::host::journal::{Journal, Origin, RecoveryPhase};
use super::host::local::{LocalDatabase, WalReplayState, WalReplaySummary};
use super::plan::target::{ExpectedCluster, JoinRejection};
use super::plan::vetoes::find_vetoes;
use super::plan::{
    RecoveryPlan, RecoveryTask, RestoreSource, SourceChoiceReason, SourceLocation, TaskObjection,
    check_no_split_brain,
};
use super::preflight::Checks;
use super::preflight::source::CheckedSource;
use super::probe::declarations::StopDeclarations;
use super::probe::facts::{
    ClusterFacts, HistoryFacts, HostFacts, JournalState, OutageFacts, RecoveryFacts,
};
use super::report::findings::describe_restore_source;
use super::request::{Action, JoinOptions, Mode, Request};
use super::{Outcome, report};
use crate::Error;
use crate::error::recover::{RecoverError, wrap_error_after_changes};

mod causes;
mod command_line;
mod discards;
mod generator;
mod identity;
mod lineages;
mod moves;
mod omissions;
mod overtaken;
mod properties;
mod waits;

const OLD_CLUSTER_ID: ClusterId = ClusterId(0xa);
const NEW_CLUSTER_ID: ClusterId = ClusterId(0xb);
/// The first revision of a cluster that was restored at revision 100.
const RESTORED_REVISION: i64 = 1_000_000_100;

/// A modification of the facts of the healthy cluster.
type FactsChange = fn(&mut RecoveryFacts);

fn member(number: u64) -> Member {
    Member {
        id: MemberId(number),
        name: format!("cp{number}"),
        peer_urls: vec![format!("https://cp{number}:2380")],
        client_urls: vec![format!("https://cp{number}:2379")],
        learner: false,
    }
}

fn status(revision: i64) -> MemberStatus {
    MemberStatus {
        cluster_id: OLD_CLUSTER_ID,
        member_id: MemberId(1),
        revision: Revision(revision),
        raft_term: Term(2),
        raft_index: RaftIndex(9),
        cluster_uid: Some("ours".into()),
        alarms: Vec::new(),
        members: (1..=3).map(member).collect(),
        records: RecordEvidence::default(),
    }
}

/// Returns the status of a member that lost its data and started an empty cluster with the old
/// cluster ID.
fn empty_cluster_status(number: u64) -> MemberStatus {
    MemberStatus { cluster_uid: Some("new".into()), members: vec![member(number)], ..status(7) }
}

/// Returns the status of the only member of a restored cluster.
fn restored_cluster_status(number: u64) -> MemberStatus {
    MemberStatus {
        cluster_id: NEW_CLUSTER_ID,
        members: vec![member(number)],
        ..status(RESTORED_REVISION)
    }
}

fn database(directory: &str, revision: i64) -> LocalDatabase {
    LocalDatabase {
        path: Path::new(directory).join("member/snap/db"),
        revision: Some(Revision(revision)),
        cluster_id: Some(OLD_CLUSTER_ID),
        cluster_uid: Some("ours".into()),
        members: (1..=3).map(member).collect(),
        ..LocalDatabase::default()
    }
}

fn kubeadm_member(etcd: &str) -> LocalMember {
    let host = Host::new(StaticPod::parse(etcd).unwrap(), None).unwrap();
    kubeadm::member(&host, &kubeadm::pods::StaticPods::new(MANIFESTS.as_ref()))
}

fn healthy_facts() -> RecoveryFacts {
    let etcd = "[--name=cp1, --data-dir=/d, '--initial-advertise-peer-urls=https://cp1:2380', \
        '--advertise-client-urls=https://cp1:2379']";
    let peer = |number| Peer {
        member: member(number),
        state: Serving(status(100)),
        is_former_member: false,
    };

    let mut facts =
        HostFacts { member_name: "cp1".into(), data_dir: "/d".into(), ..HostFacts::default() };
    facts.member = Some(kubeadm_member(etcd));
    facts.backups.members = (1..=3).map(member).collect();
    facts.database = Some(database("/d", 100));
    facts.backups.cluster_uid = Some("ours".into());
    facts.backups.cluster_id = Some(OLD_CLUSTER_ID);
    facts.backups.recovery_points = vec![RecoverPoint {
        name: "now".into(),
        at: DateTime::UNIX_EPOCH,
        revision: Some(Revision(90)),
        what: String::new(),
    }];

    let cluster = ClusterFacts {
        host: facts,
        own_member_state: Serving(status(100)),
        peers: vec![peer(2), peer(3)],
        port_holder: None,
        stop_declarations: StopDeclarations::default(),
        is_own_member_starting: false,
        api_server_problems: Some(Vec::new()),
        database_copies: Vec::new(),
        are_backups_from_clone: false,
    };
    let history = HistoryFacts {
        cluster,
        journal_state: JournalState::Settled,
        original_database: None,
        backup_splits: Vec::new(),
        peer_split: None,
    };
    RecoveryFacts {
        history,
        outage: None,
        members_declared_stopped: Vec::new(),
        is_archive_advancing: false,
        filling_kind: None,
    }
}

/// Sets foreign backups aside, as the probe does.
fn without_foreign_backups(mut facts: RecoveryFacts) -> RecoveryFacts {
    if facts.has_foreign_backups() {
        facts.host = facts.host.clone().without_backups();
    }
    facts
}

/// Returns the facts about the outage, as if they had been probed.
fn outage_of(facts: &mut RecoveryFacts) -> &mut OutageFacts {
    facts.outage.get_or_insert_with(|| OutageFacts {
        service: ServiceStatus::default(),
        blocked_peer_urls: Vec::new(),
        former_database: None,
    })
}

/// Returns the facts of the healthy cluster after applying `changes`.
fn facts_with(changes: &[FactsChange]) -> RecoveryFacts {
    let mut facts = healthy_facts();
    changes.iter().for_each(|change| change(&mut facts));
    facts
}

fn request(action: Action) -> Request {
    Request { action, manifests: MANIFESTS.into(), ..Request::default() }
}

fn pki_paths(name: &str) -> Vec<PathBuf> {
    vec![Path::new("/etc/kubernetes/pki").join(name)]
}

fn set_alarm(facts: &mut RecoveryFacts, member: u64, kind: &str) {
    let alarms = vec![Alarm { member_id: MemberId(member), kind: kind.into() }];
    facts.own_member_state = Serving(MemberStatus { alarms, ..status(100) });
}

fn set_wal_replayed(facts: &mut RecoveryFacts, base: SalvageBase, revision: i64) {
    let replayed =
        WalReplaySummary { base, base_snapshot: None, reached_revision: Revision(revision) };
    facts.database.as_mut().unwrap().wal = WalReplayState::Replayed(replayed);
}

const DOWN: FactsChange = |f| f.own_member_state = ConnectionRefused;
const NO_DATA: FactsChange = |f| (f.own_member_state, f.database) = (ConnectionRefused, None);
const CORRUPT: FactsChange = |f| f.database.as_mut().unwrap().corruption = Some("page 7".into());
const PEERS_DOWN: FactsChange =
    |f| f.peers.iter_mut().for_each(|peer| peer.state = ConnectionRefused);
const PEERS_LOST: FactsChange = |f| f.peers.iter_mut().for_each(|peer| peer.state = Unreachable);
const NO_BACKUPS: FactsChange = |f| f.backups = Default::default();
const EMPTY: FactsChange = |f| {
    f.own_member_state = Serving(empty_cluster_status(1));
    f.database = Some(LocalDatabase { cluster_uid: Some("new".into()), ..database("/d", 7) });
};
const LOST_FILES: FactsChange = |f| {
    (f.host_health.restorable_files, f.host_health.needs_restorable_files) =
        (pki_paths("ca.crt"), true);
};
const DELETION: FactsChange = |f| {
    f.backups.recent_mass_deletion = Some(MassDeletion {
        before: Revision(50),
        at: DateTime::UNIX_EPOCH,
        keys: vec!["/registry/namespaces/shop".into()],
        namespace: Some("shop".into()),
    });
};
const ONLY_SHARED_FILES: FactsChange = |f| {
    (f.member, f.database, f.own_member_state) = (None, None, ConnectionRefused);
    f.backups.host_files = Some(SavedFiles {
        snapshot: SnapshotId::new(DateTime::UNIX_EPOCH, Revision(1), 1),
        host: None,
        files: Vec::new(),
        is_from_other_host: true,
        etcd_credentials: None,
    });
};

const NO_KUBELET: FactsChange =
    |f| f.host_health.stopped_manager = Some(kubeadm::obstacles::stopped_kubelet());

fn diagnose(facts: &RecoveryFacts) -> Problem {
    assess(facts).problem
}

fn plan_recovery(request: &Request, facts: &RecoveryFacts) -> Result<RecoveryPlan, Error> {
    super::plan::plan_recovery(request, facts, &assess(facts))
}

/// Returns the checks of a plan as they are if everything beyond the facts is in order.
fn check(case: Case<'_>, plan: RecoveryPlan) -> (RecoveryPlan, Checks) {
    let Case { request, facts, .. } = case;
    let result = match find_vetoes(request, facts, &plan.task).into_iter().next() {
        _ if !plan.needs_checks(request) => Ok(None),
        Some(veto) => Err(veto.error),
        None => Ok(plan.task.sources().first().cloned().map(CheckedSource::unread)),
    };
    Checks::conclude(request, facts, plan, result, &[])
}

/// Returns the report of a run that changes nothing.
fn preview(request: &Request, facts: &RecoveryFacts) -> Outcome {
    let case = Case { request, facts, assessment: &assess(facts) };
    let (plan, checks) = check(case, plan_recovery(request, facts).unwrap());
    let decision = decide(case, &plan, &checks);
    report::of_preview(case, (&plan, checks), &decision, &[])
}

fn instructions(request: &Request, facts: &RecoveryFacts) -> Vec<RecoverInstruction> {
    preview(request, facts).report.instructions
}

/// Returns the steps for the diagnosed problem, which are none if it needs a restore.
fn advise(request: &Request, facts: &RecoveryFacts) -> Vec<RecoverInstruction> {
    let case = Case { request, facts, assessment: &assess(facts) };
    report::to_instructions(case, &case.advise(case.assessment.problem))
}

/// Returns the advice as lines of `host: command`.
fn advice(facts: &RecoveryFacts, request: &Request) -> String {
    let instructions = advise(request, facts);
    let lines = instructions.iter().flat_map(|step| {
        let host = step.host.as_deref().unwrap_or("?");
        step.commands.iter().map(move |command| format!("{host}: {command}"))
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Asserts that each set of changes leads to the expected situation and suggested commands.
fn check_diagnoses(cases: &[(&[FactsChange], Problem, &str)]) {
    for (index, (changes, situation, commands)) in cases.iter().enumerate() {
        let facts = facts_with(changes);
        assert_eq!(diagnose(&facts), *situation, "row {index}");
        assert_eq!(advice(&facts, &request(Action::Recover)), *commands, "row {index}");
    }
}

#[test]
fn serving_cluster_is_never_restored() {
    use Problem::*;
    let history = "cp1: etcdr stream history / --prefix --within 1h";
    let rejoin = "cp1: etcdr recover --join https://cp2:2379 --yes";
    let rejoin_cp3 = "cp3: etcdr recover --join https://cp1:2379 --yes";
    let replaced = "cp1: etcdr recover --join https://cp3:2379 --rollback --yes";
    let excludes_cp3: FactsChange = |f| {
        (f.own_member_state, f.database) =
            (Serving(restored_cluster_status(1)), Some(database("/d", RESTORED_REVISION)));
        f.peers.iter_mut().for_each(|peer| peer.is_former_member = true);
        f.peers[0].state = Unreachable;
    };
    let stale = "cp3: etcdr recover --join https://cp1:2379 --rollback --yes";
    let clone: FactsChange = |f| {
        f.backups.recovery_points[0].revision = Some(Revision(RESTORED_REVISION));
        f.are_backups_from_clone = true;
    };

    check_diagnoses(&[
        (&[], Healthy, history),
        (&[clone], Healthy, "?: etcdr recover --stop --yes"),
        (&[DELETION], ObjectsDeleted, "cp1: etcdr undelete @r50 -n shop"),
        (&[|f| f.peers[1].state = Unreachable], PeerDown, rejoin_cp3),
        (&[PEERS_DOWN, |f| f.peers[0].state = NoQuorum(status(100))], PeerDown, rejoin_cp3),
        (&[|f| f.peers[1].state = Serving(empty_cluster_status(3))], PeerDown, rejoin_cp3),
        (&[|f| set_alarm(f, 2, "NOSPACE")], NoSpace, "cp1: etcdr recover --reclaim-space --yes"),
        (&[|f| set_alarm(f, 1, "CORRUPT")], CorruptAlarm, rejoin),
        (&[|f| set_alarm(f, 3, "CORRUPT")], CorruptAlarm, rejoin_cp3),
        (&[|f| set_alarm(f, 0, "CORRUPT")], CorruptAlarm, "cp1: etcdr recover --restore"),
        (&[NO_DATA], MemberLost, rejoin),
        (&[NO_DATA, LOST_FILES, NO_KUBELET], MemberLost, rejoin),
        (&[DOWN, CORRUPT], MemberLost, rejoin),
        (&[EMPTY], MemberLost, rejoin),
        (&[EMPTY, NO_BACKUPS], MemberLost, rejoin),
        (
            &[DOWN, |f| f.is_stopped_with_original_data = true],
            Stopped,
            "cp1: etcdr recover --undo --yes",
        ),
        // The stale cluster is replaced whether or not it has regained its quorum.
        (&[|f| f.peers[1].state = Serving(restored_cluster_status(3))], Replaced, replaced),
        (
            &[DOWN, PEERS_DOWN, |f| f.peers[1].state = Serving(restored_cluster_status(3))],
            Replaced,
            replaced,
        ),
        (&[excludes_cp3, |f| lineages::split_from_cp3(f, [5, 0])], StalePeers, stale),
        // A member that does not respond may have writes of its own.
        (&[excludes_cp3, |f| f.peers[1].state = NotReady], StalePeers, "cp3: etcdr recover"),
        (&[excludes_cp3, PEERS_LOST], Healthy, history),
    ]);
}

#[test]
fn stopped_member_is_not_started_next_to_a_restored_cluster() {
    let stopped: FactsChange = |f| f.is_stopped_with_original_data = true;
    let restored: FactsChange = |f| f.peers[1].state = Serving(restored_cluster_status(3));
    let unreadable: FactsChange = |f| f.database.as_mut().unwrap().revision = None;
    let undo = request(Action::Undo);
    for data in [DOWN, CORRUPT, unreadable] {
        let check = |peer| {
            let facts = facts_with(&[DOWN, stopped, data, peer]);
            check_no_split_brain(&undo, &facts, &RecoveryTask::StartPods)
        };
        assert!(check(PEERS_DOWN).is_ok());
        assert!(matches!(check(restored), Err(Error::RestoredAt(_))));
    }
}

#[test]
fn outage_needs_restore_only_without_other_cause() {
    use Problem::*;
    let diagnose_again = "cp1: etcdr recover";
    let files = "cp1: etcdr recover --files --yes";
    let unqueryable: FactsChange = |f| f.peers[0].state = Unqueryable("no certificate".into());
    let other_cluster: FactsChange = |f| {
        let (cluster_id, revision) = (NEW_CLUSTER_ID, Revision(500));
        f.own_member_state =
            Serving(MemberStatus { cluster_id, revision, ..empty_cluster_status(1) });
    };
    let rolled_back: FactsChange =
        |f| (f.own_member_state, f.database) = (Serving(status(40)), Some(database("/d", 40)));

    check_diagnoses(&[
        (&[DOWN, PEERS_DOWN], QuorumLost, ""),
        (&[|f| f.own_member_state = NotReady, PEERS_LOST], QuorumLost, ""),
        (&[|f| f.own_member_state = NoQuorum(status(100)), PEERS_LOST], QuorumLost, ""),
        (&[NO_DATA, PEERS_DOWN, LOST_FILES], QuorumLost, ""),
        (&[EMPTY, PEERS_DOWN], EmptyCluster, ""),
        (
            &[DOWN, PEERS_DOWN, |f| f.peers[0].state = Serving(empty_cluster_status(2))],
            EmptyCluster,
            "",
        ),
        (
            &[NO_DATA, PEERS_DOWN, |f| f.peers[0].state = Serving(empty_cluster_status(2))],
            EmptyCluster,
            "",
        ),
        (
            &[EMPTY, NO_BACKUPS, PEERS_DOWN, |f| f.peers[1].state = NoQuorum(status(100))],
            PeerIsNewer,
            "cp3: etcdr recover",
        ),
        (
            &[DOWN, PEERS_DOWN, |f| f.peers[1].state = NoLogin(Revision(120))],
            PeerIsNewer,
            "cp3: etcdr recover",
        ),
        (&[rolled_back, PEERS_DOWN], Behind, "cp1: etcdr timeline"),
        (&[other_cluster, PEERS_DOWN], OtherCluster, "cp1: etcdr status --all-clusters"),
        (&[NO_DATA, PEERS_DOWN, unqueryable], PeersUnqueryable, diagnose_again),
        (&[NO_DATA, PEERS_DOWN, unqueryable, LOST_FILES], PeersUnqueryable, files),
        (
            &[DOWN, PEERS_LOST, |f| f.is_archive_advancing = true],
            ArchiveAdvancing,
            "?: etcdr recover",
        ),
        (
            &[DOWN, PEERS_DOWN, |f| f.peers[1].state = NoQuorum(status(101))],
            PeerIsNewer,
            "cp3: etcdr recover",
        ),
    ]);
}

#[test]
fn host_problems_are_fixed_without_restore() {
    use Problem::*;
    let list = "cp1: ls -lR /etc/kubernetes/pki";
    let cases: [(FactsChange, _, _); 9] = [
        (LOST_FILES, FilesLost, "cp1: etcdr recover --files --yes"),
        (
            |f| f.host_health.expired_certificates = pki_paths("a.crt"),
            CertificatesExpired,
            "cp1: kubeadm certs renew all",
        ),
        (|f| f.host_health.free_disk_bytes = Some(100), DiskFull, "cp1: df -h /d"),
        (NO_KUBELET, ManagerStopped, "cp1: systemctl restart kubelet"),
        (
            |f| f.host_health.missing_files = pki_paths("a.key"),
            FilesMissing,
            "cp1: kubeadm init phase certs all",
        ),
        // New CAs or keys would invalidate every node, token and Secret.
        (|f| f.host_health.missing_files = pki_paths("front-proxy-ca.crt"), FilesMissing, list),
        (|f| f.host_health.missing_files = pki_paths("sa.pub"), FilesMissing, list),
        (|f| f.host_health.missing_files = pki_paths("encryption.yaml"), FilesMissing, list),
        (
            |f| f.host_health.mismatched_ca_files = pki_paths("ca.crt"),
            OtherAuthorities,
            "cp1: mv -T /etc/kubernetes /etc/kubernetes.new && etcdr recover",
        ),
    ];
    for (problem, situation, commands) in cases {
        check_diagnoses(&[
            (&[DOWN, PEERS_DOWN, problem], situation, commands),
            (&[DOWN, problem], situation, commands),
        ]);
    }
}

#[test]
fn verdict_covers_the_api_server_the_address_and_a_starting_member() {
    let api_down: FactsChange = |f| f.api_server_problems = Some(vec!["not ready".into()]);
    let starting: FactsChange =
        |f| (f.own_member_state, f.is_own_member_starting) = (NotReady, true);
    let moved: FactsChange = |f| f.host_health.lost_address = Some([10, 0, 0, 1].into());
    let cases: [(&[FactsChange], _, _); 8] = [
        (&[api_down], "api_server_down", "kube-apiserver"),
        (&[api_down, DELETION], "api_server_down", "kube-apiserver"),
        (&[api_down, NO_KUBELET], "api_server_down", "systemctl restart kubelet"),
        (&[api_down, |f| set_alarm(f, 2, "NOSPACE")], "no_space", "--reclaim-space"),
        (&[starting], "member_starting", "etcdr recover"),
        (&[|f| f.own_member_state = NotReady], "member_lost", "--join"),
        (&[DOWN, moved], "address_changed", "etcdr recover"),
        (&[DOWN, PEERS_DOWN, moved], "address_changed", "etcdr recover"),
    ];
    for (index, (changes, code, command)) in cases.into_iter().enumerate() {
        let (facts, request) = (&facts_with(changes), &request(Action::Recover));
        let plan = plan_recovery(request, facts).unwrap();
        assert_eq!(diagnose(facts).code(), code, "row {index}");
        assert_eq!(plan.objection, Some(TaskObjection::WrongRemedy), "row {index}");

        let last = advise(request, facts).pop();
        assert!(last.unwrap().commands.concat().contains(command), "row {index}");
    }
}

#[test]
fn host_without_known_settings_gets_no_guessed_or_circular_command() {
    let cases = [
        (Action::Recover, "etcdr recover --data-dir DIR"),
        (Action::Join("u".into(), JoinOptions::default()), "etcdctl --endpoints u member list"),
        (Action::Stop, ""),
    ];
    for (action, expected) in cases {
        let facts = facts_with(&[NO_DATA, PEERS_DOWN, |f| f.member = None]);
        let request = request(action);
        let steps = instructions(&request, &facts).into_iter();
        assert_eq!(steps.flat_map(|step| step.commands).collect::<String>(), expected);
    }
}

#[test]
fn kubeadm_init_is_never_printed() {
    let cases: [(&[FactsChange], bool); 7] = [
        (&[], true),
        (&[PEERS_LOST], false),
        (&[PEERS_DOWN, |f| f.peers[0].state = NotReady], true),
        (&[PEERS_DOWN, |f| f.peers[0].state = Unqueryable(String::new())], true),
        (&[PEERS_LOST, |f| f.is_archive_advancing = true], true),
        (&[PEERS_LOST], true),
        (&[PEERS_DOWN], false),
    ];
    for (index, (changes, others_stopped)) in cases.into_iter().enumerate() {
        let facts = facts_with(&[&[ONLY_SHARED_FILES], changes].concat());
        let commands = advice(&facts, &Request { others_stopped, ..request(Action::Recover) });
        assert!(!commands.contains("kubeadm init"), "row {index}: {commands}");
        assert!(commands.contains("kubeadm join"), "row {index}: {commands}");
    }
}

#[test]
fn default_source_is_newest_intact_data_of_this_cluster() {
    let copy: FactsChange =
        |f| f.database_copies = vec![database("/etc/kubernetes/tmp/kubeadm-backup", 999)];
    let locked: FactsChange = |f| f.database.as_mut().unwrap().wal = WalReplayState::Locked;
    let foreign: FactsChange = |f| f.database.as_mut().unwrap().cluster_uid = Some("other".into());
    let alarm: FactsChange = |f| f.database.as_mut().unwrap().has_corrupt_alarm = true;
    let cases: [(&[FactsChange], &[&str], Option<SourceChoiceReason>); 20] = [
        (&[], &["/d", "now"], None),
        (&[copy], &["/d", "now"], None),
        (&[|f| f.database = Some(database("/d", 90))], &["/d", "now"], None),
        (&[CORRUPT, |f| set_wal_replayed(f, SalvageBase::Snapshot, 90)], &["now", "/d"], None),
        (&[NO_BACKUPS, |f| f.database = Some(database("/d", 1))], &[], None),
        (&[NO_DATA, |f| f.backups.recovery_points[0].revision = Some(Revision(1))], &[], None),
        (&[CORRUPT], &["now"], None),
        (&[CORRUPT, |f| set_wal_replayed(f, SalvageBase::Snapshot, 95)], &["/d", "now"], None),
        (&[CORRUPT, |f| set_wal_replayed(f, SalvageBase::OlderMetaPage, 80)], &["now", "/d"], None),
        (&[CORRUPT, |f| set_wal_replayed(f, SalvageBase::Empty, 80)], &["now"], None),
        (
            &[CORRUPT, |f| set_wal_replayed(f, SalvageBase::Empty, 95)],
            &["now"],
            Some(SourceChoiceReason::WalNeedsEmptyBase),
        ),
        (
            &[CORRUPT, NO_BACKUPS, |f| set_wal_replayed(f, SalvageBase::Empty, 9)],
            &[],
            Some(SourceChoiceReason::WalNeedsEmptyBase),
        ),
        (&[CORRUPT, locked], &["now"], Some(SourceChoiceReason::LockedWal)),
        (&[foreign], &["now"], None),
        (&[EMPTY], &["now"], None),
        (&[NO_BACKUPS], &["/d"], None),
        (&[NO_BACKUPS, NO_DATA, copy], &[], None),
        (&[alarm], &["/d", "now"], Some(SourceChoiceReason::CorruptAlarm)),
        (&[DELETION], &["/d", "now"], Some(SourceChoiceReason::MassDeletion)),
        (
            &[|f| f.are_backups_from_clone = true],
            &["/d", "now"],
            Some(SourceChoiceReason::BackupsFromClone),
        ),
    ];
    for (index, (changes, expected, choice_reason)) in cases.into_iter().enumerate() {
        let facts = facts_with(&[&[DOWN, PEERS_DOWN], changes].concat());
        let planned = plan_recovery(&request(Action::Recover), &facts).unwrap();
        let RecoveryTask::Restore(sources) = planned.task else { panic!("row {index}") };
        assert_eq!(sources.iter().map(RestoreSource::name).collect::<Vec<_>>(), expected);
        assert_eq!(
            planned.objection,
            choice_reason.map(TaskObjection::SourceChoiceRequired),
            "row {index}"
        );

        let chosen = request(Action::RestoreBackup("@r50".parse().unwrap()));
        assert_eq!(plan_recovery(&chosen, &facts).unwrap().objection, None, "row {index}");
    }
}

#[test]
fn source_is_called_most_recent_only_if_its_revision_is_known() {
    let facts = healthy_facts();
    let highest = facts.max_restorable_revision().unwrap();
    let cases = [(Some(highest), true), (Some(Revision(highest.0 - 1)), false), (None, false)];

    for (revision, is_most_recent) in cases {
        let data = SourceLocation::Backup("latest~3".parse().unwrap());
        let text = describe_restore_source(
            &facts,
            &RestoreSource { location: data, revision },
            &Default::default(),
        );
        assert_eq!(text.contains("most recent"), is_most_recent, "{text}");
        assert_eq!(text.contains("discards"), !is_most_recent, "{text}");
    }
}

#[test]
fn errors_after_the_stop_do_not_claim_that_nothing_changed() {
    let cases: [(fn() -> Error, bool); 5] = [
        (|| std::io::Error::other("disk failure").into(), true),
        (|| etcdr_restore_engine::Error::Stopped.into(), true),
        (|| Error::NothingToUndo, true),
        (|| RecoverError::NoDatabase("/d".into()).into(), true),
        (|| RecoverError::WrongCluster { url: "u".into(), reason: "r".into() }.into(), false),
    ];

    for (error, is_wrapped) in cases {
        let before = error().diagnosis();
        let after = wrap_error_after_changes(error());
        assert_eq!(after.to_string(), error().to_string());
        assert_eq!(after.diagnosis().safe.contains("moved aside"), is_wrapped, "{after}");
        assert_eq!(after.diagnosis().with_safe(before.safe.clone()), before);
    }
}

#[test]
fn dry_run_on_healthy_cluster_tests_backups() {
    let request = Request { mode: Mode::DryRun, ..request(Action::Recover) };
    let planned = plan_recovery(&request, &healthy_facts()).unwrap();
    assert_eq!(planned.objection, Some(TaskObjection::WrongRemedy));
    let RecoveryTask::Restore(sources) = planned.task else { panic!() };
    assert_eq!(sources.iter().map(RestoreSource::name).collect::<Vec<_>>(), ["now"]);
}

#[test]
fn restore_prints_one_command_per_host_with_pinned_source() {
    let join = "etcdr recover --join https://cp1:2379 --wait --seed-revision 100";
    let older = || Action::RestoreBackup("@r50".parse().unwrap());
    let undo: FactsChange = |f| f.requested_database = Some(database("/d.old", 60));
    let cases: [(&[FactsChange], _, _, _, _); 5] = [
        (&[DOWN, PEERS_LOST], Action::Recover, None, "--from /d --give-up cp2 --give-up cp3", 0),
        (&[DOWN, PEERS_DOWN], Action::Recover, Some(""), "--from /d --others-stopped", 0),
        (&[DOWN, PEERS_DOWN], older(), Some(" --rollback"), "--to @r50 --others-stopped", 50),
        (&[], older(), Some(" --rollback"), "--to @r50 --restore --others-stopped", 50),
        (&[undo], Action::Undo, Some(" --rollback"), "--undo --others-stopped", 40),
    ];
    for (changes, action, join_flags, seed, given_up) in cases {
        let facts = facts_with(changes);
        let global_arguments = vec!["--repository".into(), "a b".into()];
        let force = changes.is_empty();
        let request = Request { global_arguments, force, ..request(action) };
        let planned = plan_recovery(&request, &facts).unwrap();

        let printed = instructions(&request, &facts).into_iter();
        let printed: Vec<_> = printed.map(|step| (step.host.unwrap(), step.commands)).collect();
        let joins = join_flags
            .iter()
            .flat_map(|flags| ["cp2", "cp3"].map(|host| (host, join.to_owned() + flags)));
        let expected =
            joins.chain([("cp1", format!("etcdr recover {seed}"))]).map(|(host, start)| {
                (host.to_owned(), vec![format!("{start} --yes --repository 'a b'")])
            });
        assert_eq!(printed, expected.collect::<Vec<_>>());

        let RecoveryTask::Restore(sources) = planned.task else { panic!("{seed}") };
        assert_eq!(sources[0].discarded_revision_count(&facts), given_up, "{seed}");
    }
}

#[test]
fn restore_requires_peers_to_be_down_and_declared_stopped() {
    let declared = Request { others_stopped: true, ..request(Action::Recover) };
    let check = |request: &Request, facts: &RecoveryFacts| {
        check_no_split_brain(request, facts, &RecoveryTask::Restore(vec![]))
    };

    for state in [Serving(status(1)), NoQuorum(status(1)), NotReady, Unqueryable(String::new())] {
        for is_former in [false, true] {
            let mut facts = facts_with(&[DOWN, PEERS_DOWN]);
            facts.peers[1] =
                Peer { member: member(3), state: state.clone(), is_former_member: is_former };
            let result = check(&declared, &facts);
            assert!(
                matches!(&result, Err(Error::OthersRun(names)) if names == &["cp3"]),
                "{state:?}"
            );
        }
    }

    for peers_not_running in [PEERS_DOWN, PEERS_LOST] {
        let mut facts = facts_with(&[DOWN, peers_not_running]);
        check(&declared, &facts).unwrap();

        let partly = Request { give_up: vec!["cp2".into()], ..request(Action::Recover) };
        let result = check(&partly, &facts);
        assert!(matches!(result, Err(Error::OthersUnconfirmed(names)) if names == ["cp3"]));
        facts.members_declared_stopped = vec![MemberId(3)];
        check(&partly, &facts).unwrap();
    }
}

#[test]
fn same_request_resumes_journal() {
    let url = || "https://cp2:2379".to_owned();
    let join = |options| Action::Join(url(), options);
    let rollback = JoinOptions { rollback: true, ..JoinOptions::default() };
    let cases: [(_, _, &[FactsChange], _); 7] = [
        (RecoveryPhase::Decided, Action::Recover, &[], true),
        (RecoveryPhase::Decided, join(rollback), &[], true),
        (RecoveryPhase::Restored, join(rollback), &[NO_DATA], true),
        (RecoveryPhase::Confirmed, join(rollback), &[NO_DATA], false),
        (RecoveryPhase::Decided, Action::Join("https://cp3:2379".into(), rollback), &[], false),
        (RecoveryPhase::Decided, Action::Stop, &[], false),
        (RecoveryPhase::Started, Action::Recover, &[], false),
    ];
    for (done, action, changes, is_continued) in cases {
        let mut facts = facts_with(changes);
        let (key, origin) = (join(rollback).journal_key(), Origin::Cluster(url()));
        let journal = Journal::for_data_dir(
            &facts.data_dir,
            key,
            origin,
            String::new(),
            DateTime::UNIX_EPOCH,
        );
        facts.journal = Some(Journal { done, ..journal });

        let task = plan_recovery(&request(action.clone()), &facts).unwrap().task;
        assert_eq!(
            matches!(task, RecoveryTask::ResumeInterrupted(_)),
            is_continued,
            "{done:?} {action:?}"
        );
        if let RecoveryTask::ResumeInterrupted(journal) = task {
            assert_eq!(journal.join.rollback, action != Action::Recover);
        }
    }
}

#[test]
fn resumed_restore_names_api_servers_that_may_be_stopped() {
    let mut stacked = healthy_facts().member.take().unwrap();
    stacked.profile.control_plane.as_mut().unwrap().has_api_server = true;
    let cases = [
        (stacked, ""),
        (healthy_facts().member.take().unwrap(), "Start the API servers."),
        (generator::k3s_member(), "If you stopped API servers"),
    ];
    for (member, start) in cases {
        let mut facts = healthy_facts();
        facts.member = Some(member);
        let impact = super::preflight::clients::ClientImpact::without_source(&facts);
        let advice = impact.api_server_advice().unwrap_or_default();
        assert!(advice.starts_with(start) && advice.is_empty() == start.is_empty(), "{advice}");
    }
}

#[test]
fn later_outage_is_not_a_repetition() {
    let backup = |name: &str| Action::RestoreBackup(name.parse().unwrap());
    let directory = |path: &str| Action::RestoreDirectory(path.into());
    // The action, the state of the cluster, the hours since its first run, and the result.
    let cases: [(_, &[FactsChange], _, _); 7] = [
        (backup("now"), &[], 0, true),
        (backup("now"), &[DOWN], 0, false),
        (backup("@r50"), &[DOWN], 0, true),
        (backup("@r50"), &[], 25, false),
        (directory("/copy"), &[], 0, true),
        (directory("/d"), &[], 0, false),
        (directory("/d"), &[DOWN], 0, false),
    ];
    for (row, (action, changes, hours, expected)) in (0..).zip(cases) {
        let mut facts = facts_with(changes);
        if let Action::RestoreDirectory(path) = &action {
            facts.requested_database = Some(database(&path.to_string_lossy(), 100));
        }
        let (origin, began) = (Origin::Point(String::new()), DateTime::UNIX_EPOCH);
        let journal = Journal::for_data_dir(
            &facts.data_dir,
            action.journal_key(),
            origin,
            String::new(),
            began,
        );
        let before = Some("/d.old".into());
        facts.journal = Some(Journal { done: RecoveryPhase::Started, before, ..journal });

        let now = began + chrono::TimeDelta::hours(hours);
        assert_eq!(facts.original_if_repeated(&action, now).is_some(), expected, "row {row}");
    }
}

#[test]
fn host_joins_only_expected_cluster() {
    let plain = JoinOptions::default();
    let waiting = JoinOptions { wait: true, ..plain };
    let seed = |revision| JoinOptions { seed_revision: Some(Revision(revision)), ..waiting };
    let foreign = MemberStatus { cluster_uid: Some("other".into()), ..restored_cluster_status(2) };
    let unnamed_empty = MemberStatus { cluster_uid: None, ..empty_cluster_status(2) };
    let newer: FactsChange = |f| f.database = Some(database("/d", 120));

    let in_wal: FactsChange = |f| set_wal_replayed(f, SalvageBase::Database, 120);
    let cases: [(&[FactsChange], _, _, &str); 18] = [
        (&[DOWN], plain, status(100), "join"),
        (&[DOWN], waiting, restored_cluster_status(2), "join"),
        (&[DOWN], seed(100), restored_cluster_status(2), "join"),
        (&[NO_DATA], waiting, restored_cluster_status(2), "join"),
        // The old cluster and a cluster from an earlier recovery are both rejected.
        (&[DOWN], waiting, status(150), "wrong"),
        (&[NO_DATA], waiting, status(150), "wrong"),
        (&[DOWN], seed(100), MemberStatus { cluster_id: NEW_CLUSTER_ID, ..status(150) }, "wrong"),
        (&[NO_DATA], seed(RESTORED_REVISION), restored_cluster_status(2), "wrong"),
        (&[NO_DATA], plain, foreign, "wrong"),
        (&[NO_DATA], plain, unnamed_empty.clone(), "wrong"),
        (&[DOWN, NO_BACKUPS], JoinOptions { rollback: true, ..plain }, unnamed_empty, "wrong"),
        (&[DOWN, newer], seed(100), restored_cluster_status(2), "newer"),
        (&[DOWN, newer], waiting, restored_cluster_status(2), "newer"),
        (
            &[DOWN, newer],
            JoinOptions { rollback: true, ..seed(100) },
            restored_cluster_status(2),
            "join",
        ),
        (&[DOWN, newer, CORRUPT], seed(100), restored_cluster_status(2), "join"),
        (&[DOWN, in_wal], seed(100), restored_cluster_status(2), "newer"),
        (&[DOWN, CORRUPT, in_wal], waiting, restored_cluster_status(2), "newer"),
        // The member's own cluster has every entry that was committed.
        (&[DOWN, in_wal], plain, status(100), "join"),
    ];
    for (index, (changes, options, target, expected)) in cases.into_iter().enumerate() {
        let expectation = ExpectedCluster::new(&facts_with(changes), options, false);
        let compacted =
            (target.revision.0 >= RESTORED_REVISION).then_some(Revision(RESTORED_REVISION));
        let verdict = match expectation.check_cluster(&target, compacted) {
            Ok(()) => "join",
            Err(JoinRejection::WrongCluster(_) | JoinRejection::Unrelated(_)) => "wrong",
            Err(JoinRejection::NewerLocalData { .. }) => "newer",
        };
        assert_eq!(verdict, expected, "row {index}");
    }
}

#[test]
fn manual_steps_match_platform() {
    let cases: [(&str, &[&str]); 3] = [
        (
            "/var/lib/etcd",
            &["verify", "kube-apiserver", "systemctl stop e1", "--kubernetes", "start e1"],
        ),
        (
            "/var/lib/rancher/k3s/server/db/etcd",
            &[
                "UNTESTED",
                "export",
                "--bump-revision",
                "stop k3s",
                "server:",
                "K3S_TOKEN=\"$(cat /var/lib/rancher/k3s/server/token)\" k3s",
                "--etcd-s3=false",
                "mv -T",
                "rm $PWD",
            ],
        ),
        (
            "/var/lib/rancher/rke2/server/db/etcd",
            &["UNTESTED", "stop rke2-server", "rke2-killall.sh", "rke2 server --cluster-reset"],
        ),
    ];
    for (data_dir, in_order) in cases {
        let mut facts = facts_with(&[NO_DATA, PEERS_DOWN]);
        (facts.member, facts.data_dir) = (None, data_dir.into());
        let request = Request {
            data_dir: Some(data_dir.into()),
            unit: Some("e1".into()),
            ..request(Action::Recover)
        };
        let steps = instructions(&request, &facts);
        let text: String =
            steps.into_iter().map(|step| step.why + &step.commands.join("\n")).collect();

        in_order.iter().fold(text.as_str(), |rest, part| {
            rest.split_once(part).unwrap_or_else(|| panic!("no {part} in order: {text}")).1
        });
    }
}
