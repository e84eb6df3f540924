//! Objects and keys whose surroundings have changed since the recovery point.
//!
//! `tests/kube/undelete-controllers` runs the Kubernetes cases against real controllers.

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::process::run_to_exit;
use serde_json::{Value, json};

use super::safety::{owned_by, put_object};
use super::{APPLY_FLAGS, get_value, put, report_entry};
use crate::one_member_cluster;

const LEADER_LEASE: &str = "leases/kube-system/kube-controller-manager";

/// Returns an object's verdict and reason codes, in which `!` marks a warning.
fn outcome(report: &Value, name: &str) -> String {
    let entry = report_entry(report, name);
    let reasons = entry["reasons"].as_array().into_iter().flatten().map(|reason| {
        let mark = if reason["warning"] == true { "!" } else { "" };
        format!(" {}{mark}", reason["code"].as_str().unwrap())
    });
    entry["verdict"].as_str().unwrap().to_owned() + &reasons.collect::<String>()
}

fn renew_leader_lease(cluster: &Cluster, holder: &str) {
    put_object(cluster, LEADER_LEASE, json!({"spec": {"holderIdentity": holder}}));
}

#[test]
fn garbage_collector_is_mentioned_for_an_object_without_dependents_only_with_wide() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    put_object(&cluster, "deployments/shop/web", json!({}));
    backup.save();
    drop(cluster.ctl(&["del", "/registry/deployments/shop/web"]));

    let run = |flags: &[&str]| {
        backup.run(&[&["undelete", "latest", "-n", "shop"], flags].concat()).assert_ok()
    };
    assert_eq!(outcome(&run(&["-o", "json"]).json(), "web"), "create owner_cached");
    for (flags, is_printed) in [(&[][..], false), (&["--wide"], true)] {
        let text = run(flags).stdout_text();
        assert_eq!(text.contains("kube-controller-manager"), is_printed, "{text}");
    }
}

#[test]
fn ownership_tree_needs_a_controller_manager_restart_since_its_deletion() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let paths = ["configmaps/shop/app", "secrets/shop/part", "configmaps/shop/leaf"];
    put_object(&cluster, paths[0], json!({}));
    put_object(&cluster, paths[1], owned_by("v1", "ConfigMap", paths[0]));
    put_object(&cluster, paths[2], owned_by("v1", "Secret", paths[1]));
    backup.save();

    let delete = |path: &str| drop(cluster.ctl(&["del", &format!("/registry/{path}")]));
    let check = |situation: &str, flags: &[&str], is_blocked: bool| {
        let args = [&["undelete", "latest", "-n", "shop", "-o", "json"], flags].concat();
        let report = backup.run(&args).assert_code(if is_blocked { 3 } else { 0 }).json();
        assert_matches_schema(&report);
        let expected = if is_blocked { "blocked owner_cached!" } else { "create" };
        assert_eq!(
            [outcome(&report, "part"), outcome(&report, "leaf")],
            [expected; 2],
            "{situation}"
        );
    };

    paths.into_iter().for_each(delete);
    check("no leader Lease", &APPLY_FLAGS, true);
    assert_eq!(get_value(&cluster, &format!("/registry/{}", paths[0])), "");
    check("the override", &["--assume-restarted"], false);
    renew_leader_lease(&cluster, "cp1_a");
    delete(LEADER_LEASE);
    renew_leader_lease(&cluster, "cp1_a");
    check("one leader that recreated its Lease", &[], true);

    renew_leader_lease(&cluster, "cp1_b");
    renew_leader_lease(&cluster, "cp1_b");
    check("a restart", &APPLY_FLAGS, false);
    paths.into_iter().for_each(delete);
    check("another deletion after the restart", &[], true);

    // Only the named owner is forced, so its dependents stay blocked.
    let forced = ["undelete", "latest", "cm/app", "-n", "shop", "--force", "-o", "json"];
    assert_eq!(backup.run(&[&forced[..], &APPLY_FLAGS].concat()).assert_code(3).json()["back"], 1);
    check("an owner from an earlier undelete", &[], true);
    renew_leader_lease(&cluster, "cp2_c");
    check("a failover", &[], false);
    cluster.ctl(&["compact", &cluster.revision().to_string()]);
    check("a compacted history", &[], true);
}

#[test]
fn reassigned_pod_cidr_blocks_a_node_and_a_due_run_is_a_warning() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let node = |cidr: &str| json!({"spec": {"podCIDR": cidr}});
    put_object(&cluster, "minions/old", node("10.244.0.0/24"));
    put_object(&cluster, "minions/free", node("10.244.1.0/24"));
    let cron_job = json!({"spec": {"schedule": "@daily"},
        "status": {"lastScheduleTime": "2020-01-01T00:00:00Z"}});
    put_object(&cluster, "cronjobs/default/billing", cron_job);
    backup.save();
    cluster.ctl(&["del", "/registry/", "--prefix"]);
    put_object(&cluster, "minions/new", node("10.244.0.0/24"));

    let args = ["undelete", "latest", "nodes,cronjobs", "--assume-restarted", "-o", "json"];
    let report = backup.run(&[&args[..], &APPLY_FLAGS].concat()).assert_code(3).json();
    assert_eq!(
        ["old", "free", "billing"].map(|name| outcome(&report, name)),
        ["blocked address_conflict!", "create", "create runs_again!"]
    );
    assert_eq!(get_value(&cluster, "/registry/minions/old"), "");
}

#[test]
fn leased_keys_are_left_out_unless_they_are_requested() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let lease = cluster.ctl_json(&["lease", "grant", "600"])["ID"].as_i64().unwrap();
    put(&cluster, "/app/settings", "value");
    cluster.ctl(&["put", "/app/lock", "holder", "--lease", &format!("{lease:x}")]);
    backup.save();
    cluster.ctl(&["del", "/app/", "--prefix"]);

    let by_prefix = ["undelete", "latest", "/app/", "--prefix"];
    let export = backup.run(&[&by_prefix[..], &["--to", "-"]].concat()).assert_ok().stdout;
    let piped =
        run_to_exit(&mut backup.command(&["undelete", "--from", "-", "-o", "json"]), &export);
    let run = |flags: &[&str]| backup.run(&[&by_prefix[..], &["-o", "json"], flags].concat());
    for preview in [run(&[]), run(&["--skip-leased"]), piped] {
        let report = preview.assert_ok().json();
        assert_eq!(outcome(&report, "/app/lock"), "skipped lease_dropped");
        assert_eq!(outcome(&report, "/app/settings"), "create");
    }
    let named = backup.run_json(&["undelete", "latest", "/app/lock", "--skip-leased"]);
    assert_eq!(outcome(&named, "/app/lock"), "create lease_dropped");

    let report = run(&["--yes"]).assert_ok().json();
    assert_eq!(outcome(&report, "/app/lock"), "skipped lease_dropped");
    assert_eq!(["/app/settings", "/app/lock"].map(|key| get_value(&cluster, key)), ["value", ""]);

    let report = run(&["--skip-leased=false", "--yes"]).assert_ok().json();
    assert_eq!(outcome(&report, "/app/lock"), "create lease_dropped");
    assert_eq!(get_value(&cluster, "/app/lock"), "holder");
}

#[test]
fn preview_fits_80_columns_and_lists_every_name() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let namespace = "a-namespace-with-a-rather-long-name";
    let names: Vec<_> = (1..=9).map(|length| format!("n{}", "x".repeat(7 * length))).collect();
    for name in &names {
        let kind = "operators.example.com/clusterserviceversions";
        put_object(&cluster, &format!("{kind}/{namespace}/{name}"), json!({}));
    }
    put_object(&cluster, &format!("jobs/{namespace}/running"), json!({}));
    backup.save();
    cluster.ctl(&["del", "/registry/", "--prefix"]);

    let preview = backup.run(&["undelete", "latest", "-n", namespace]).assert_code(3).stdout_text();
    // The last line is a command, which is never wrapped.
    assert!(preview.lines().rev().skip(1).all(|line| line.chars().count() <= 80), "{preview}");
    let words: Vec<_> = preview.split([' ', ',', '\n']).collect();
    assert!(names.iter().all(|name| words.contains(&name.as_str())), "{preview}");
}
