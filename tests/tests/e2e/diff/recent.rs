//! `etcdr diff` without a recovery point, for plain keys and for periods without an archive.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::{shifted_clock_env, wait_for_next_second};
use serde_json::{Value, json};

use crate::one_member_cluster;
use crate::stream::{grant_lease, start_archiving, wait_for_archive};

fn run_printed(backup: &BackupFixture, change: &Value, flags: &[&str]) -> Value {
    let words: Vec<_> = change["command"].as_str().unwrap().split(' ').skip(1).collect();
    backup.run_json(&[&words, flags].concat())
}

#[test]
fn edit_of_a_plain_key_is_listed_and_busy_keys_are_only_counted() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let lease = grant_lease(&cluster);
    for number in 0..12 {
        cluster.put("/counter", number.to_string());
    }
    cluster.ctl(&["put", "/lock", "1", &lease]);
    cluster.ctl(&["put", "/lock", "2", &lease]);
    cluster.put("/a", "wrong");
    wait_for_archive(&cluster, &agents);

    let report = backup.run_json(&["diff"]);
    let [change] = &report["changes"].as_array().unwrap()[..] else { panic!("{report:#}") };
    assert_eq!((&change["summary"], &change["writer"]), (&"changed /a".into(), &Value::Null));
    assert_eq!(report["writers"][0]["writes"], 14, "{report:#}");

    // The next change is known only from a snapshot.
    agents[0].kill();
    cluster.put("/b", "unarchived");
    wait_for_next_second();
    backup.save();
    let report = backup.run_json(&["diff"]);
    let [period, edit] = &report["changes"].as_array().unwrap()[..] else { panic!("{report:#}") };
    assert_eq!(run_printed(&backup, period, &[])["objects"][0]["key"], "/b");

    run_printed(&backup, edit, &["--yes", "--watch=0s"]);
    assert_eq!(cluster.ctl(&["get", "/a", "--print-value-only"]).trim(), "1");
}

#[test]
fn list_that_ends_at_an_old_snapshot_is_not_complete() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    cluster.put("/a", "1");
    backup.save();
    backup.run(&["diff"]).assert_ok();

    let (variable, library) = shifted_clock_env(backup.dir(), 600);
    backup.set_env(&variable, &library);
    for command in [&["diff"][..], &["diff", "latest"]] {
        backup.run(command).assert_code(3).assert_stderr("etcdr snapshot save");
    }
    backup.run(&["diff", "latest", "latest"]).assert_ok();
}

#[test]
fn selection_names_what_was_created_and_deleted() {
    let mut backup = BackupFixture::new();
    let (cluster, agents) = start_archiving(&mut backup, |_| ());
    let owner = json!({"manager": "kubectl", "fieldsV1": {"f:data": {}}});
    let value =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"managedFields": [owner]}});
    for name in ["kept", "gone"] {
        cluster.put(&format!("/registry/configmaps/shop/{name}"), value.to_string());
    }
    cluster.ctl(&["del", "/registry/configmaps/shop/gone"]);
    wait_for_archive(&cluster, &agents);

    let output = backup.run(&["diff", "-n", "shop"]).assert_ok().stdout_text();
    assert!(output.contains("/kept  created") && output.contains("/gone  deleted"), "{output}");
}
