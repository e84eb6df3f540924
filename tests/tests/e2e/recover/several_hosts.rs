//! Recoveries of a cluster with three members.

use std::fs;

use etcdr_tests::fleet::wait_until;
use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::network::Bridge;
use etcdr_tests::process::{BackgroundProcess, run_to_exit};
use etcdr_tests::wording::{wording, wording_with};
use serde_json::Value;

use super::host::Host;
use super::lineages::own_changes;
use crate::docs::assert_guide_shows;

/// Runs a test on three hosts. The test also receives the ID of a snapshot in which the key has the
/// value "one".
pub(super) fn on_three_hosts(test: impl FnOnce(&mut [Host], &str)) {
    run_isolated(|| with_three_hosts(test));
}

pub(super) fn with_three_hosts(test: impl FnOnce(&mut [Host], &str)) {
    let log = tempfile::NamedTempFile::new().unwrap();
    let Some(network) = Bridge::new(3, log.path()) else { return };
    let mut hosts = Host::start_on_bridge(&network);
    hosts[0].put("one");
    let id = hosts[0].save();
    test(&mut hosts, &id);
}

/// Runs on each host the command that the first host's report suggests for it.
fn run_suggested_commands_on_all(hosts: &[Host], report: &Value) {
    let mut joins: Vec<_> = hosts[1..]
        .iter()
        .map(|host| {
            let log = host.backup.dir().join("join.log");
            BackgroundProcess::start(&mut host.suggested_command(report, &hosts[0]), &log)
        })
        .collect();
    for join in &joins {
        wait_until(
            "the host stops",
            || join.log().contains(wording("recover.step-stopped")),
            || join.log(),
        );
    }

    let restored = hosts[0].run_suggested_command(report);
    assert!(matches!(restored.code, 0 | 3), "{restored:?}");
    for join in &mut joins {
        assert_eq!(join.wait(), 0, "{}", join.log());
    }
}

/// Asserts that all hosts are voting members of one cluster and have the same data.
fn assert_one_cluster(hosts: &[Host], value: &str) {
    let members = hosts[0].ctl(&["member", "list"]).assert_ok().stdout_text();
    let voters = members.lines().filter(|line| line.contains("started") && line.ends_with("false"));
    assert_eq!(voters.count(), 3, "{members}");

    hosts[2].ctl(&["put", "b", value]).assert_ok();
    assert!(hosts.iter().all(|host| host.value() == value));
    let state = |host: &Host| {
        let hash = host.ctl(&["endpoint", "hashkv", "-w", "json"]).json()[0]["HashKV"].take();
        [&hash["header"]["cluster_id"], &hash["header"]["revision"], &hash["hash"]]
            .map(|number| number.as_u64().unwrap())
    };
    assert!(hosts.iter().all(|host| state(host) == state(&hosts[0])));
}

/// Without quorum, a member can check no password, and so does not report its status.
#[test]
#[ignore = "extended: waits for timeouts"]
fn newer_survivor_is_found_although_it_cannot_check_the_password() {
    on_three_hosts(|hosts, _| {
        for args in ["user add root:secret", "user grant-role root root", "auth enable"] {
            hosts[0].ctl(&args.split(' ').collect::<Vec<_>>()).assert_ok();
        }
        hosts[0].hold_containers(true);
        hosts[0].power_off();
        let put = || hosts[2].ctl(&["--user=root:secret", "put", "a", "two"]).code == 0;
        wait_until("the others take a write", put, || hosts[2].log());
        hosts[1].power_off();
        hosts[0].power_on();
        hosts[0].reconnect();

        let password = hosts[0].backup.path("password");
        fs::write(&password, "secret").unwrap();
        let report = hosts[0].report(&["--user", "root", "--password-file", &password], 3);
        assert_eq!(report["situation"], "peer_is_newer", "{report:#}");
    });
}

#[test]
#[ignore = "extended: slow"]
fn rollback_and_undo_each_take_one_command_per_host() {
    on_three_hosts(|hosts, id| {
        hosts[0].put("two");
        let preview = hosts[0].report(&["--to", id, "--restore"], 0);
        hosts[0]
            .run_suggested_command(&preview)
            .assert_code(21)
            .assert_stderr(&wording_with("recover.still-running", &[&"cp1, cp2"]));

        run_suggested_commands_on_all(hosts, &preview);
        assert_one_cluster(hosts, "one");
        // Repeating a completed join does not stop the member.
        run_to_exit(&mut hosts[1].suggested_command(&preview, &hosts[0]), &[]).assert_ok();
        assert_eq!(hosts[1].value(), "one");

        run_suggested_commands_on_all(hosts, &hosts[0].report(&["--undo"], 0));
        assert_one_cluster(hosts, "two");
    });
}

#[test]
#[ignore = "extended: slow"]
fn survivor_keeps_its_writes_and_stale_hosts_are_detected_on_both_sides() {
    on_three_hosts(|hosts, _| {
        hosts[0].put("two");
        hosts[0].wait_for_flush();
        hosts.iter_mut().for_each(Host::power_off);
        hosts[0].reconnect();
        hosts[0].power_on();

        hosts[0]
            .run(&["--yes"])
            .assert_code(21)
            .assert_stderr(&wording_with("recover.stop-unconfirmed", &[&"cp1, cp2"]));
        let preview = hosts[0].wait_for_diagnosis("quorum_lost");
        hosts[0]
            .run_suggested_command(&preview)
            .assert_code(3)
            .assert_stderr(&wording_with("recover.fence-host", &[&"cp2"]));
        assert_eq!(hosts[0].value(), "two");

        // The other two hosts return, regain quorum in the old cluster, and accept a write.
        for host in &mut hosts[1..] {
            host.reconnect();
            host.power_on();
        }
        hosts[1].wait_for_etcd();
        hosts[1].put("stale");
        (0..3).for_each(|_| hosts[0].put("two"));
        let save = ["snapshot", "save", "--warnings-ok"];
        for index in [1, 0, 1] {
            run_to_exit(&mut hosts[index].etcdr(&save), &[]).assert_ok();
        }
        let url = hosts[0].endpoint.clone();
        hosts[1].run(&["--join", &url, "--yes"]).assert_code(21).assert_stderr("--rollback");
        assert_eq!(hosts[1].value(), "stale");

        let from_restored_side = hosts[0].wait_for_diagnosis("stale_peers");
        let from_stale_side = hosts[1].wait_for_diagnosis("replaced");
        for report in [&from_restored_side, &from_stale_side] {
            let found = report["found"].to_string();
            assert!([1, 3].iter().all(|n| found.contains(&own_changes(*n))), "{report:#}");
            assert!(!report["instead"].to_string().contains("--yes"), "{report:#}");
        }
        hosts[1].run_suggested_command(&from_stale_side).assert_ok();
        run_to_exit(&mut hosts[2].suggested_command(&from_restored_side, &hosts[0]), &[])
            .assert_ok();
        assert_one_cluster(hosts, "two");

        // Both clusters have saved under the same cluster name, which must not block the next
        // recovery.
        let dry_run = hosts[0].report(&["--dry-run"], 3);
        assert!(dry_run["source"]["revision"].as_i64() > Some(1_000_000_000), "{dry_run:#}");
    });
}

#[test]
#[ignore = "extended: slow"]
fn lost_member_rejoins_after_the_command_is_killed_at_any_step() {
    on_three_hosts(|hosts, _| {
        let url = hosts[0].endpoint.clone();
        let args = ["--join", &url, "--yes"];
        assert_eq!(hosts[2].report(&args, 3)["situation"], "healthy");

        hosts[2].kubelet = None;
        fs::write(hosts[2].database(), "not a database").unwrap();
        hosts[2].power_on();
        assert_eq!(hosts[0].wait_for_diagnosis("peer_down")["instructions"][0]["host"], "cp2");
        assert_eq!(hosts[2].wait_for_diagnosis("member_lost")["situation"], "member_lost");
        hosts[2]
            .run(&["--join", "http://127.0.0.1:1", "--yes"])
            .assert_code(1)
            .assert_stderr(wording("recover.cannot-join"));

        for step in [wording("recover.step-stopped"), wording("recover.step-found-cluster")] {
            hosts[2].kill_after_step(step, &args);
            assert_eq!(hosts[1].value(), "one");
        }
        hosts[2].run(&args).assert_ok();
        assert_one_cluster(hosts, "one");
    });
}

/// The other hosts are stopped before the restore, and join after it.
#[test]
#[ignore = "extended: slow"]
fn restore_is_blocked_by_an_old_stop_declaration_or_a_reconnected_host() {
    on_three_hosts(|hosts, _| {
        let stopped = hosts[1].report(&["--stop", "--yes"], 0);
        assert!(!stopped["next"].to_string().contains("--others-stopped"), "{stopped:#}");
        hosts[2].power_off();
        let args = ["--restore", "--give-up", "cp2", "--yes"];

        let key =
            hosts[0].backup.object_keys().into_iter().find(|key| key.contains("/lost/")).unwrap();
        let file = hosts[0].backup.object_path(&key);
        let mut declaration: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        declaration["declared_at"] = "2020-01-01T00:00:00Z".into();
        fs::write(&file, declaration.to_string()).unwrap();
        hosts[0]
            .run(&args)
            .assert_code(21)
            .assert_stderr(&wording_with("recover.stop-unconfirmed", &[&"cp1"]));
        hosts[1].run(&["--stop", "--yes"]).assert_ok();

        hosts[0].kill_after_step(wording("recover.step-stopped"), &args);
        hosts[2].reconnect();
        hosts[2].power_on();
        let state = || hosts[0].run(&["--output", "json"]).json()["members"][2]["state"].take();
        wait_until("cp2 is back", || state() == "not_ready", || state().to_string());
        hosts[0]
            .run(&args)
            .assert_code(21)
            .assert_stderr(&wording_with("recover.still-running", &[&"cp2"]));
        hosts[2].run(&["--stop", "--yes"]).assert_ok();

        let restored = hosts[0].report(&["--yes"], 3);
        hosts[1]
            .run(&["--undo", "--yes"])
            .assert_code(21)
            .assert_stderr(wording("recover.undo-after-restore"));
        for host in &hosts[1..] {
            run_to_exit(&mut host.suggested_command(&restored, &hosts[0]), &[]).assert_ok();
        }
        assert_one_cluster(hosts, "one");
    });
}

/// The first host's manifest does not list the other members, as on a host that ran `kubeadm init`.
#[test]
#[ignore = "extended: slow"]
fn without_a_repository_a_zeroed_member_finds_its_peers_in_the_wal_and_rejoins() {
    on_three_hosts(|hosts, _| {
        let host = &mut hosts[0];
        host.backup.unset_env("ETCDR_REPOSITORY");
        host.kubelet = None;
        fs::write(host.database(), [0; 32768]).unwrap();

        let manifest = fs::read_to_string(host.manifest()).unwrap();
        let (start, others) = manifest.split_once(",cp1=").unwrap();
        let rest = others.split_once('\n').unwrap().1;
        fs::write(host.manifest(), format!("{start}\n{rest}")).unwrap();
        host.power_on();

        host.run_suggested_command(&host.wait_for_diagnosis("member_lost")).assert_code(3);
        assert_one_cluster(hosts, "one");
    });
}

#[test]
#[ignore = "extended: slow"]
fn member_with_a_corrupt_alarm_is_replaced_and_writes_resume() {
    on_three_hosts(|hosts, _| {
        hosts[2].raise_corrupt_alarm();
        assert_ne!(hosts[0].ctl(&["put", "b", "x"]).code, 0);

        let report = hosts[0].wait_for_diagnosis("corrupt_alarm");
        let joined = run_to_exit(&mut hosts[2].suggested_command(&report, &hosts[0]), &[]);
        assert!(matches!(joined.code, 0 | 3), "{joined:?}");
        assert_one_cluster(hosts, "one");
    });
}

#[test]
#[ignore = "extended: slow"]
fn partitioned_host_does_not_restore_while_the_change_archive_advances() {
    on_three_hosts(|hosts, _| {
        let log = hosts[1].backup.dir().join("archive.log");
        let archive = BackgroundProcess::start(&mut hosts[1].etcdr(&["stream", "run"]), &log);
        let has_segment = || hosts[0].backup.object_keys().iter().any(|key| key.contains(".seg"));
        let write_is_archived = || hosts[1].ctl(&["put", "b", "x"]).code == 0 && has_segment();
        wait_until("changes are archived", write_is_archived, || archive.log());
        hosts[0].disconnect();

        let args = ["--others-stopped", "--yes", "--output", "json"];
        let refused = std::thread::scope(|scope| {
            let recover = scope.spawn(|| hosts[0].run(&args));
            while !recover.is_finished() {
                hosts[1].ctl(&["put", "b", "x"]);
                std::thread::sleep(std::time::Duration::from_millis(300));
            }
            recover.join().unwrap()
        });
        assert_eq!(refused.assert_code(3).json()["situation"], "archive_advancing");
    });
}

#[test]
#[ignore = "extended: slow"]
fn recovery_guide_shows_real_output() {
    on_three_hosts(|hosts, _| {
        hosts[2].kubelet = None;
        fs::write(hosts[2].database(), "not a database").unwrap();
        hosts[2].power_on();
        let joined = hosts[2].run_suggested_command(&hosts[2].wait_for_diagnosis("member_lost"));
        assert_guide_shows("recover.md", "Replace a lost member", &[&joined.assert_ok()]);

        hosts[0].put("two");
        hosts[0].wait_for_flush();
        hosts[1..].iter_mut().for_each(|host| host.kubelet = None);
        hosts[0].wait_for_diagnosis("quorum_lost");
        assert_guide_shows("recover.md", "Restore", &[&hosts[0].run(&[]).assert_ok()]);
    });
}
