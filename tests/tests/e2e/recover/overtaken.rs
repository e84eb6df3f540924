//! Rollbacks that were interrupted, after which someone started etcd without etcdr.

use std::fs;

use etcdr_tests::file_faults::{FileFault, FileFaults};
use etcdr_tests::namespaces::run_isolated;

use super::host::Host;
use super::several_hosts::on_three_hosts;

/// Starts a rollback to the snapshot `id` that fails after it has stopped etcd.
fn interrupt_rollback(host: &Host, id: &str) {
    let faults = FileFaults::new(host.backup.dir(), "rollback");
    faults.start(FileFault::Full, ".etcdr-partial-");
    let mut rollback = host.recover(&["--to", id, "--restore", "--others-stopped", "--yes"]);
    faults.run_traced(&mut rollback).0.assert_code(1);
    assert!(!host.manifest().exists());

    let preview = host.report(&[], 0);
    assert_eq!(preview["source"]["name"], id, "{preview:#}");
    assert_eq!(preview["source"]["revisions_given_up"], 1, "{preview:#}");
    assert!(preview["abandoned_recovery"].is_null(), "{preview:#}");
}

fn start_by_hand(host: &Host) {
    fs::rename(host.backup.path("kubernetes/etcdr-recovery/etcd.yaml"), host.manifest()).unwrap();
}

#[test]
fn writes_after_an_interrupted_rollback_survive_the_next_recovery() {
    run_isolated(|| {
        let mut host = Host::new();
        host.put("one");
        let id = host.save();
        host.put("two");
        interrupt_rollback(&host, &id);
        start_by_hand(&host);
        host.wait_for_etcd();
        host.put("three");

        let healthy = host.report(&[], 3);
        assert!(healthy["abandoned_recovery"].is_string(), "{healthy:#}");
        assert!(!healthy["instructions"].to_string().contains("--yes"), "{healthy:#}");

        host.power_off();
        fs::rename(host.manifest(), host.backup.path("kubernetes/etcdr-recovery/etcd.yaml"))
            .unwrap();
        host.power_on();
        assert!(host.report(&["--yes"], 0)["abandoned_recovery"].is_string());
        assert_eq!(host.value(), "three");
    });
}

#[test]
#[ignore = "extended: slow"]
fn rollback_is_abandoned_if_the_other_members_went_on() {
    on_three_hosts(|hosts, id| {
        hosts[0].put("two");
        for host in &hosts[1..] {
            host.run(&["--stop", "--yes"]).assert_ok();
        }
        interrupt_rollback(&hosts[0], id);
        hosts[1..].iter().for_each(start_by_hand);
        hosts[1].wait_for_etcd();
        hosts[1].put("three");
        let saved = hosts[1].etcdr(&["snapshot", "save", "--warnings-ok"]).output().unwrap();
        assert!(saved.status.success(), "{saved:?}");

        let stopped = hosts[0].report(&[], 3);
        assert_eq!(stopped["situation"], "stopped");
        assert!(stopped["abandoned_recovery"].is_string(), "{stopped:#}");

        // Only the backups show the progress now. Neither the journal's confirmation nor the
        // recorded stops count, even once the journal is closed.
        hosts[1..].iter_mut().for_each(|host| host.kubelet = None);
        for _ in 0..2 {
            hosts[0].run(&["--yes"]).assert_code(21);
            assert!(!hosts[0].manifest().exists());
        }
        hosts[0].report(&["--others-stopped", "--yes"], 3);
        assert_eq!(hosts[0].value(), "three");
    });
}
