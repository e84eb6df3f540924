//! The causes of an outage with intact data, on both platforms.

use etcdr_platform::detect::saved_member;
use etcdr_platform::kubeadm::obstacles::{duplicate_manifest, stopped_runtime, unavailable_image};
use etcdr_platform::status::{ProcessState, StartObstacle};
use etcdr_platform::systemd::obstacles::{masked_unit, missing_user};
use etcdr_repository::{FileContent, HostFile};
use etcdr_schemas::report::RecoverCause;

use super::super::assessment::faults::find_blockers;
use super::super::probe::former_data::may_have_moved;
use super::lineages::{split_from_backups, this_host};
use super::*;

pub(super) const FLAGS: &str =
    "--name=cp1 --data-dir=/d --initial-advertise-peer-urls=https://cp1:2380 --new=1";
pub(super) const NEWER_DATA: &str = r#"version "3.7.0" is not supported"#;
pub(super) const UNKNOWN_FLAG: &str = "flag provided but not defined: -new";

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Platform {
    Kubeadm,
    Systemd,
}

impl Platform {
    pub(super) fn member(self, flags: &str) -> LocalMember {
        if self == Self::Kubeadm {
            return kubeadm_member(&format!("['{}']", flags.replace(' ', "', '")));
        }
        let content = FileContent::Bytes(format!("[Service]\nExecStart=/bin/etcd {flags}").into());
        let path = "/lib/systemd/system/etcd.service".into();
        let files = [HostFile { path, mode: 0o644, uid: 0, gid: 0, content }];
        saved_member(&files, "cp1", None).unwrap()
    }

    /// Returns the facts of a cluster whose members are all stopped, after applying `changes`.
    fn outage(self, changes: &[FactsChange]) -> RecoveryFacts {
        let mut facts = facts_with(&[DOWN, PEERS_DOWN]);
        facts.member = Some(self.member(FLAGS));
        set_process(&mut facts, ProcessState::Stopped);
        changes.iter().for_each(|change| change(&mut facts));
        facts
    }

    const fn start_command(self) -> &'static str {
        match self {
            Self::Kubeadm => "systemctl restart kubelet",
            Self::Systemd => "systemctl restart --no-block etcd.service",
        }
    }
}

const PLATFORMS: [Platform; 2] = [Platform::Kubeadm, Platform::Systemd];

pub(super) fn set_process(facts: &mut RecoveryFacts, process: ProcessState) {
    outage_of(facts).service.process = process;
}

fn fail_with(facts: &mut RecoveryFacts, error: &str) {
    set_process(facts, ProcessState::Failed(error.into()));
}

pub(super) fn add_obstacle(facts: &mut RecoveryFacts, obstacle: StartObstacle) {
    facts.outage.as_mut().unwrap().service.obstacles.push(obstacle);
}

pub(super) fn set_expired(facts: &mut RecoveryFacts, flag: &'static str) {
    facts.host_health.expired_member_certificates = vec![(flag, "/a.crt".into())];
}

const RUNNING: FactsChange = |f| {
    set_process(f, ProcessState::Running);
    f.own_member_state = NoQuorum(status(100));
};
const PEERS_WAIT: FactsChange =
    |f| f.peers.iter_mut().for_each(|peer| peer.state = NoQuorum(status(100)));
const PEERS_SERVE: FactsChange =
    |f| f.peers.iter_mut().for_each(|peer| peer.state = Serving(status(200)));
const BLOCKED: FactsChange = |f| {
    let peers = f.peers.iter().map(|it| (it.member.name.clone(), it.member.peer_urls.concat()));
    outage_of(f).blocked_peer_urls = peers.collect();
};
pub(super) const NO_RUNTIME: FactsChange = |f| add_obstacle(f, stopped_runtime("crio", false));
pub(super) const NO_IMAGE: FactsChange =
    |f| set_process(f, ProcessState::Obstructed(unavailable_image("etcd:9", "/m".as_ref())));
pub(super) const MASKED: FactsChange = |f| add_obstacle(f, masked_unit("e"));
pub(super) const NO_USER: FactsChange = |f| add_obstacle(f, missing_user("u", "/d".as_ref()));
pub(super) const DUPLICATE: FactsChange = |f| {
    f.host_health.duplicate_manifests = vec!["/b".into()];
    f.host_health.rival_definition = Some(duplicate_manifest("/b".as_ref(), MANIFESTS.as_ref()));
};
pub(super) const READ_ONLY: FactsChange = |f| f.host_health.read_only_directory = Some("/d".into());
const MOVED: FactsChange = |f| outage_of(f).former_database = Some(database("/old", 100));
pub(super) const HELD: FactsChange = |f| f.is_held = true;
pub(super) const LOCKED: FactsChange =
    |f| f.outage.as_mut().unwrap().service.lock_holder = Some((7, "bbolt".into()));
const YOUNG: FactsChange =
    |f| f.outage.as_mut().unwrap().service.time_to_start = Some(std::time::Duration::from_secs(25));
const WRONG_CERTIFICATE: FactsChange = |f| {
    let service = &mut f.outage.as_mut().unwrap().service;
    service.rejected_certificate = Some(("/peer.crt".into(), "is wrong"));
};
const BEHIND: FactsChange = |f| f.database = Some(database("/d", 80));
const RESTORED_LATER: FactsChange =
    |f| f.backups.highest_revision = Some(Revision(RESTORED_REVISION));

/// Each cause, the changes that produce it, and a part of its first command.
const CAUSES: [(&str, &[FactsChange], &str); 26] = [
    ("etcd_too_old", &[|f| fail_with(f, NEWER_DATA)], "systemctl"),
    ("stopped", &[], "systemctl"),
    ("stopped", &[|f| fail_with(f, "flag provided but not defined: -removed")], "systemctl"),
    ("not_mounted", &[NO_DATA, |f| f.host_health.unmounted_disk = Some("/d".into())], "mount /d"),
    ("database_locked", &[RUNNING, LOCKED], "ps -fp 7"),
    ("frozen", &[|f| set_process(f, ProcessState::Frozen("kill -CONT 7".into()))], "kill -CONT"),
    ("killed", &[|f| set_process(f, ProcessState::Killed("by signal 9".into()))], "journalctl"),
    ("start_limit", &[|f| set_process(f, ProcessState::StartLimit)], "journalctl"),
    ("peer_certificate", &[RUNNING, PEERS_WAIT, YOUNG, WRONG_CERTIFICATE], "-in /peer.crt"),
    ("starting", &[RUNNING, PEERS_WAIT, YOUNG], "etcdr recover"),
    ("starting", &[|f| set_process(f, ProcessState::Unknown), YOUNG], "etcdr recover"),
    ("exited", &[|f| fail_with(f, "permission denied"), YOUNG], "journalctl"),
    ("disk_read_only", &[READ_ONLY, |f| fail_with(f, "read-only")], "remount,rw"),
    ("disk_full", &[|f| f.host_health.free_disk_bytes = Some(1)], "df -h /d"),
    ("runtime_stopped", &[NO_RUNTIME, NO_KUBELET], "systemctl start crio"),
    ("unit_masked", &[MASKED], "systemctl unmask e "),
    ("user_missing", &[NO_USER], "useradd"),
    ("kubelet_stopped", &[NO_KUBELET], "systemctl"),
    ("certificates_expired", &[RUNNING, PEERS_WAIT, |f| set_expired(f, "peer-cert-file")], ""),
    ("duplicate_manifest", &[DUPLICATE], "mv "),
    ("image_unavailable", &[NO_IMAGE], "grep -Hni -e etcd:9 "),
    ("flag_rejected", &[|f| fail_with(f, UNKNOWN_FLAG)], "grep -Hni -e new "),
    ("exited", &[|f| fail_with(f, "address already in use")], "journalctl"),
    ("unknown", &[RUNNING, PEERS_WAIT], "journalctl"),
    ("peer_urls_blocked", &[RUNNING, PEERS_WAIT, BLOCKED], "etcdr recover"),
    ("peers_down", &[RUNNING, PEERS_LOST, NO_KUBELET], "etcdr recover"),
];

fn cause_of(facts: &RecoveryFacts) -> Option<RecoverCause> {
    preview(&request(Action::Recover), facts).report.cause
}

fn commands_of(cause: &RecoverCause) -> Vec<String> {
    cause.steps.iter().flat_map(|step| step.commands.clone()).collect()
}

#[test]
fn each_cause_is_found_and_fixed_without_replacing_data() {
    for platform in PLATFORMS {
        for (code, changes, command) in CAUSES {
            let cause = cause_of(&platform.outage(changes)).unwrap();
            let commands = commands_of(&cause);
            assert_eq!(cause.code, code, "{platform:?}");
            assert!(commands[0].contains(command), "{platform:?}: {cause:#?}");
            assert!(!commands.concat().contains("--yes"), "{platform:?}: {cause:#?}");

            let needs_start =
                !["not_mounted", "peer_urls_blocked", "peers_down", "frozen", "starting"]
                    .contains(&code);
            let starts = commands.iter().any(|it| it.ends_with(platform.start_command()));
            assert_eq!(starts, needs_start, "{platform:?}: {cause:#?}");
        }
    }
}

#[test]
fn member_is_held_down_before_its_directory_is_corrected() {
    for platform in PLATFORMS {
        for state in [NO_DATA, EMPTY] {
            let cause = cause_of(&platform.outage(&[state, MOVED])).unwrap();
            assert_eq!(cause.code, "data_moved");
            assert_eq!(
                commands_of(&cause),
                ["etcdr recover --stop --yes && etcdr recover", "etcdr recover"]
            );
        }

        let commands = commands_of(&cause_of(&platform.outage(&[NO_DATA, MOVED, HELD])).unwrap());
        assert!(commands[0].starts_with("grep -Hni -e /d ") && !commands[0].contains("manifests"));
        assert_eq!(commands[1], "etcdr recover --undo --yes");
    }
}

#[test]
fn member_is_not_pointed_back_at_data_that_it_has_left_behind() {
    fn set_positions(facts: &mut RecoveryFacts, term: u64, index: u64) {
        use etcdr_schemas::{RaftIndex, Term};
        outage_of(facts).former_database.as_mut().unwrap().raft_position =
            Some((Term(5), RaftIndex(120)));
        let raft_position = Some((Term(term), RaftIndex(index)));
        facts.database = Some(LocalDatabase { raft_position, ..database("/d", 1) });
    }
    let cases: [(FactsChange, &str); 5] = [
        (|f| set_positions(f, 6, 125), "log_behind"),
        (|f| set_positions(f, 6, 3), "safe"),
        (|f| set_positions(f, 2, 125), "safe"),
        (|f| f.members_declared_stopped = vec![MemberId(2)], "unverified"),
        (RESTORED_LATER, "later_restore"),
    ];
    for (change, start) in cases {
        let cause = cause_of(&Platform::Kubeadm.outage(&[NO_DATA, MOVED, HELD, change])).unwrap();
        assert_eq!(cause.start, start);
        let edits = commands_of(&cause).concat().contains("grep");
        assert_eq!(edits, ["safe", "unverified"].contains(&start), "{cause:#?}");
    }
}

#[test]
fn commands_for_all_hosts_name_the_credentials() {
    let facts = &Platform::Systemd.outage(&[]);
    let global_arguments = vec!["--credentials".into(), "store.env".into()];
    let request = &Request { global_arguments, ..request(Action::Recover) };
    let steps = instructions(request, facts);
    let loads: Vec<_> =
        steps.iter().map(|it| it.commands[0].contains("--credentials store.env")).collect();
    assert_eq!(loads, [true; 3]);
}

#[test]
fn cause_changes_neither_the_situation_nor_the_restore_commands() {
    let printed = |facts: &RecoveryFacts| {
        let request = &request(Action::Recover);
        (diagnose(facts), instructions(request, facts))
    };
    let changes: [FactsChange; 3] =
        [|f| fail_with(f, "in use"), |f| set_expired(f, "trusted-ca-file"), MOVED];
    for platform in PLATFORMS {
        let expected = printed(&platform.outage(&[|f| f.outage = None]));
        assert_eq!(expected.0, Problem::QuorumLost);
        for change in changes {
            assert_eq!(printed(&platform.outage(&[change])), expected);
        }
    }
}

#[test]
fn no_cause_is_reported_if_etcd_serves_or_its_data_is_the_problem() {
    let replaced: FactsChange = |f| f.peers[1].state = Serving(restored_cluster_status(3));
    let cases: [&[FactsChange]; 6] = [
        &[PEERS_SERVE, |f| f.own_member_state = Serving(status(200))],
        &[NO_DATA],
        &[CORRUPT],
        &[EMPTY],
        &[|f| f.database = Some(database("/d", 1))],
        &[replaced],
    ];
    for platform in PLATFORMS {
        for (index, changes) in cases.into_iter().enumerate() {
            assert_eq!(cause_of(&platform.outage(changes)), None, "{platform:?}, row {index}");
        }
    }
}

#[test]
fn other_directories_are_searched_only_for_a_member_that_has_started_empty() {
    let stub: FactsChange = |f| f.database = Some(LocalDatabase::default());
    let cases: [(&[FactsChange], bool); 9] = [
        (&[NO_DATA], true),
        (&[EMPTY], true),
        (&[stub], true),
        (&[|f| f.database = Some(database("/d", 1))], true),
        (&[EMPTY, |f| f.backups.saved_data_dirs = vec!["/d".into(), "/old".into()]], true),
        (&[NO_DATA, |f| f.backups.saved_data_dirs = vec!["/d".into()]], false),
        (&[], false),
        (&[BEHIND], false),
        (&[CORRUPT, |f| f.database.as_mut().unwrap().revision = None], false),
    ];
    for (index, (changes, expected)) in cases.into_iter().enumerate() {
        assert_eq!(may_have_moved(&Platform::Kubeadm.outage(changes)), expected, "row {index}");
    }
}

#[test]
fn start_is_advised_only_for_a_current_member_without_a_sign_of_a_recovery() {
    let restored_without_bump: FactsChange = |f| {
        f.backups.cluster_id = Some(NEW_CLUSTER_ID);
        f.backups.recovery_points[0].revision = Some(Revision(150));
    };
    let given_up_host: FactsChange = |f| {
        f.database = Some(LocalDatabase {
            cluster_id: Some(NEW_CLUSTER_ID),
            ..database("/d", RESTORED_REVISION)
        });
        (f.peers[0].state, f.peers[0].is_former_member) = (NoQuorum(status(100)), true);
    };
    let removed: FactsChange = |f| {
        f.peers[0].state = Serving(MemberStatus { members: vec![member(2)], ..status(200) });
    };
    let other_id: FactsChange =
        |f| f.peers[0].state = NoQuorum(MemberStatus { cluster_id: NEW_CLUSTER_ID, ..status(95) });
    let cases: [(&[FactsChange], &str); 20] = [
        (&[], "safe"),
        (&[BEHIND, PEERS_SERVE], "safe"),
        (&[BEHIND, PEERS_WAIT], "safe"),
        (&[BEHIND, |f| set_wal_replayed(f, SalvageBase::Database, 90)], "safe"),
        (&[given_up_host], "safe"),
        (&[NO_BACKUPS], "unverified"),
        (&[BEHIND], "behind"),
        (&[|f| fail_with(f, "panic: tocommit(9) is out of range [lastIndex(5)]")], "log_behind"),
        (&[BEHIND, |f| f.peers[0].state = NoQuorum(status(85))], "behind"),
        (&[NO_DATA, |f| outage_of(f).former_database = Some(database("/old", 80))], "behind"),
        (&[|f| split_from_backups(f, this_host(), [5, 15])], "behind"),
        (&[|f| f.is_held = true], "held"),
        (&[|f| f.members_declared_stopped = vec![MemberId(2)]], "held"),
        (&[RESTORED_LATER], "later_restore"),
        (&[restored_without_bump], "later_restore"),
        (&[other_id], "other_cluster"),
        (&[|f| f.peers[0].state = Serving(empty_cluster_status(2))], "other_data"),
        (&[removed], "not_a_member"),
        (&[|f| f.database.as_mut().unwrap().cluster_id = None], "not_a_member"),
        (&[|f| f.database.as_mut().unwrap().members = vec![member(2)]], "not_a_member"),
    ];
    for platform in PLATFORMS {
        let mut forced = platform.outage(&[]);
        forced.member = Some(platform.member(&format!("{FLAGS} --force-new-cluster")));
        let rows = cases.into_iter().map(|(changes, start)| (platform.outage(changes), start));

        for (index, (facts, start)) in rows.chain([(forced, "force_new_cluster")]).enumerate() {
            let cause = cause_of(&facts).unwrap();
            assert_eq!(cause.start, start, "{platform:?}, row {index}");
            let starts = commands_of(&cause).concat().contains("systemctl");
            assert_eq!(starts, ["safe", "unverified"].contains(&start), "row {index}: {cause:#?}");
            let has_condition = cause.steps.first().is_some_and(|it| it.why.contains("only if"));
            assert_eq!(has_condition, start == "unverified", "row {index}: {cause:#?}");
        }
    }
}

#[test]
fn no_cause_has_steps_after_a_later_restore() {
    for platform in PLATFORMS {
        // The data of a disk that is not mounted cannot be compared.
        for (code, changes, _) in CAUSES.into_iter().filter(|(code, ..)| *code != "not_mounted") {
            let cause = cause_of(&platform.outage(&[changes, &[RESTORED_LATER]].concat())).unwrap();
            assert_eq!((&*cause.code, &*cause.start), (code, "later_restore"));
            assert_eq!(cause.steps, []);
        }
    }
}

#[test]
fn stopped_kubelet_is_not_started_on_missing_or_old_data() {
    let cases: [(&[FactsChange], &str); 7] = [
        (&[], "systemctl restart kubelet"),
        (&[BEHIND, PEERS_SERVE], "systemctl restart kubelet"),
        (&[NO_RUNTIME], "systemctl start crio && systemctl restart kubelet"),
        (&[NO_DATA, |f| f.is_held = true], "systemctl restart kubelet"),
        (&[NO_DATA], "etcdr recover --restore"),
        (&[RESTORED_LATER], "etcdr recover --restore"),
        (&[NO_DATA, PEERS_SERVE], "etcdr recover --join https://cp2:2379 --yes"),
    ];
    for (changes, command) in cases {
        let facts = Platform::Kubeadm.outage(&[&[NO_KUBELET], changes].concat());
        assert_eq!(diagnose(&facts), Problem::ManagerStopped);
        assert_eq!(advice(&facts, &request(Action::Recover)), format!("cp1: {command}"));
    }
}

#[test]
fn member_is_stopped_before_a_repair_that_could_revive_an_old_cluster() {
    let repairs: [(FactsChange, &str); 2] = [
        (|f| f.host_health.expired_certificates = vec!["/a.crt".into()], "kubeadm certs renew"),
        (|f| f.host_health.free_disk_bytes = Some(1), "df -h"),
    ];
    // The changes, whether a stop comes first, and whether a condition does.
    let cases: [(&[FactsChange], bool, bool); 7] = [
        (&[], false, false),
        (&[BEHIND], false, false),
        (&[NO_BACKUPS], false, true),
        (&[RESTORED_LATER], true, false),
        (&[RESTORED_LATER, RUNNING], true, false),
        (&[RESTORED_LATER, |f| f.is_held = true], false, false),
        (&[NO_DATA], true, false),
    ];
    for (repair, command) in repairs {
        for (index, (changes, stops, has_condition)) in cases.into_iter().enumerate() {
            let facts = &Platform::Kubeadm.outage(&[&[repair], changes].concat());
            let request = &request(Action::Recover);
            let steps = advise(request, facts);
            let first = &steps[0];
            assert_eq!(first.commands == ["etcdr recover --stop --yes"], stops, "row {index}");
            assert_eq!(first.why.contains("only if"), has_condition, "row {index}");
            assert!(steps[usize::from(stops)].commands[0].contains(command), "{steps:#?}");
        }
    }
}

#[test]
fn disk_of_a_removed_member_is_not_mounted_to_bring_it_back() {
    let cause = cause_of(&Platform::Kubeadm.outage(&[
        NO_DATA,
        |f| f.host_health.unmounted_disk = Some("/d".into()),
        |f| f.peers[0].state = Serving(MemberStatus { members: vec![member(2)], ..status(200) }),
    ]));
    assert_eq!(cause.map(|it| (it.start, it.steps)), Some(("not_a_member".into(), Vec::new())));
}

#[test]
fn restore_and_join_are_refused_only_on_proof() {
    let starts_runtime: FactsChange = |f| add_obstacle(f, stopped_runtime("crio", true));
    let both = |code| [Some(code); 2];
    // The changes, and the cause that blocks a restore and a join.
    let cases: [(&[FactsChange], [Option<&str>; 2]); 24] = [
        (&[], [None; 2]),
        (&[NO_KUBELET], [None; 2]),
        (&[|f| fail_with(f, "panic: corrupt WAL")], [None; 2]),
        (&[READ_ONLY], both("disk_read_only")),
        (&[LOCKED], both("database_locked")),
        (&[|f| set_process(f, ProcessState::StartLimit)], [None; 2]),
        (&[RUNNING, MASKED], both("unit_masked")),
        (&[NO_DATA, NO_USER], both("user_missing")),
        (&[NO_DATA, NO_RUNTIME], both("runtime_stopped")),
        (&[RUNNING, NO_RUNTIME], both("runtime_stopped")),
        (&[starts_runtime], [None; 2]),
        (&[NO_IMAGE], both("image_unavailable")),
        (&[|f| fail_with(f, UNKNOWN_FLAG)], both("flag_rejected")),
        (&[|f| fail_with(f, "flag provided but not defined: -removed")], [None; 2]),
        (&[|f| fail_with(f, "invalid value \"1\" for flag -new: no")], both("flag_rejected")),
        (&[|f| fail_with(f, "invalid value \"2\" for flag -new: no")], [None; 2]),
        (&[|f| fail_with(f, "invalid value \"1\" for ETCD_NEW: no")], both("flag_rejected")),
        (&[|f| fail_with(f, "invalid value \"2\" for ETCD_NEW: no")], [None; 2]),
        (&[|f| set_expired(f, "cert-file")], both("certificates_expired")),
        (&[|f| set_expired(f, "peer-cert-file")], [None, Some("certificates_expired")]),
        (&[|f| set_expired(f, "trusted-ca-file")], [None; 2]),
        (
            &[|f| set_expired(f, "cert-file"), |f| f.host_health.accepts_any_certificate = true],
            [None; 2],
        ),
        (&[PEERS_SERVE, BLOCKED], [None, Some("peer_urls_blocked")]),
        (&[PEERS_SERVE, BLOCKED, |f| outage_of(f).blocked_peer_urls.truncate(1)], [None; 2]),
    ];
    for platform in PLATFORMS {
        for (index, (changes, expected)) in cases.into_iter().enumerate() {
            let facts = platform.outage(changes);
            let found =
                [false, true].map(|is_join| Some(find_blockers(&facts, is_join).first()?.code()));
            assert_eq!(found, expected, "{platform:?}, row {index}");
        }
    }
}
