//! The safeguards of `undelete`: preflight checks, the watch after the writes, and the receipt.
//!
//! The preflight rules have unit tests, and `tests/kube/undelete-safety` runs them against real
//! controllers.

use std::fs;

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::{Value, json};

use super::{APPLY_FLAGS, get_value, put, report_entry, run_as_printed};
use crate::one_member_cluster;

/// Stores an object at `/registry/<path>`. Its UID is `path`, unless `fields` sets one.
pub(super) fn put_object(cluster: &Cluster, path: &str, mut fields: Value) {
    if fields["metadata"]["uid"].is_null() {
        fields["metadata"]["uid"] = path.into();
    }
    put(cluster, &format!("/registry/{path}"), &fields.to_string());
}

/// Returns an object whose owner is the object at `path`.
pub(super) fn owned_by(api_version: &str, kind: &str, path: &str) -> Value {
    let name = path.rsplit('/').next();
    let owner = json!({"apiVersion": api_version, "kind": kind, "name": name, "uid": path});
    json!({"metadata": {"ownerReferences": [owner]}})
}

/// Returns a CustomResourceDefinition for `mice.a.io` that has a single version.
fn crd_with_version(version: &str) -> Value {
    let names = json!({"plural": "mice", "kind": "Mouse"});
    json!({"spec": {"group": "a.io", "names": names, "versions": [{"name": version}]}})
}

fn mod_revision(cluster: &Cluster, path: &str) -> Value {
    cluster.ctl_json(&["get", &format!("/registry/{path}")])["kvs"][0]["mod_revision"].clone()
}

const CRD: &str = "apiextensions.k8s.io/customresourcedefinitions/mice.a.io";

#[test]
fn harmful_writes_are_blocked_and_the_rest_is_restored() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let address = json!({"spec": {"clusterIP": "10.96.0.5"}});
    let mut claim = owned_by("apps/v1", "StatefulSet", "statefulsets/shop/db");
    claim["spec"] = json!({"volumeName": "disk"});
    let claim_ref =
        json!({"namespace": "shop", "name": "data", "uid": "persistentvolumeclaims/shop/data"});
    let volume = json!({"status": {"phase": "Bound"},
        "spec": {"claimRef": claim_ref, "persistentVolumeReclaimPolicy": "Delete"}});

    // Each object's path, its fields, and the expected verdict.
    let objects = [
        ("services/specs/shop/web", address.clone(), "blocked"),
        ("a.io/mice/shop/old", json!({"apiVersion": "a.io/v1"}), "blocked"),
        ("configmaps/shop/orphan", owned_by("v1", "Secret", "secrets/shop/gone"), "blocked"),
        ("configmaps/shop/kept", owned_by("a.io/v2", "Mouse", "a.io/mice/shop/new"), "create"),
        ("deployments/shop/recreated", json!({}), "blocked"),
        ("jobs/shop/running", json!({}), "blocked"),
        ("masterleases/10.0.0.1", json!({}), "skipped"),
        ("services/endpoints/shop/external", json!({}), "create"),
        ("statefulsets/shop/db", json!({}), "create"),
        ("persistentvolumeclaims/shop/data", claim, "create"),
        ("persistentvolumes/disk", volume, "create"),
    ];
    put_object(&cluster, CRD, crd_with_version("v1"));
    objects.iter().for_each(|(path, fields, _)| put_object(&cluster, path, fields.clone()));
    backup.save();

    cluster.ctl(&["del", "/registry/", "--prefix"]);
    let mut current = crd_with_version("v2");
    current["status"] = json!({"storedVersions": ["v2"]});
    put_object(&cluster, CRD, current);
    put_object(&cluster, "a.io/mice/shop/new", json!({}));
    put_object(&cluster, "services/specs/blog/stand-in", address);
    put_object(&cluster, "deployments/shop/recreated", json!({"metadata": {"uid": "new"}}));
    put_object(&cluster, "replicasets/shop/r", owned_by("apps/v1", "Deployment", "new"));

    let args = ["undelete", "latest", "/registry/", "--prefix", "--replace", "-o", "json"];
    let before = cluster.revision();
    let report = backup.run(&[&args[..], &APPLY_FLAGS].concat()).assert_code(3).json();
    assert_matches_schema(&report);
    for (path, _, expected) in objects {
        let name = path.rsplit('/').next().unwrap();
        assert_eq!(report_entry(&report, name)["verdict"], expected, "{path}: {report}");
        let is_written = mod_revision(&cluster, path).as_i64() > Some(before);
        assert_eq!(is_written, expected == "create", "{path}");
    }

    let txn_revision = mod_revision(&cluster, "persistentvolumes/disk");
    assert_eq!(mod_revision(&cluster, "persistentvolumeclaims/shop/data"), txn_revision);
    assert_eq!(mod_revision(&cluster, "statefulsets/shop/db"), txn_revision);
    let first_undo = report["undo_commands"][0].as_str().unwrap();
    assert!(first_undo.contains("patch persistentvolumes disk"), "{first_undo}");
}

#[test]
fn objects_that_do_not_persist_and_missing_names_are_reported() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let path = |name| format!("configmaps/shop/{name}");
    for name in ["stays", "deleted", "recreated", "marked"] {
        put_object(&cluster, &path(name), json!({}));
    }
    backup.save();
    cluster.ctl(&["del", "/registry/", "--prefix"]);

    let final_revision = cluster.revision() + 4;
    let args = ["undelete", "latest", "cm", "-n", "shop", "--yes", "--watch=5s", "--receipt=r"];
    let mut running = backup.spawn(&args);
    wait_until("the writes", || cluster.revision() == final_revision, String::new);

    // The command reads the objects when its watch ends, which must be after these changes.
    running.signal("STOP");
    let marked = json!({"metadata": {"deletionTimestamp": "t"}});
    let script = format!(
        "\ndel /registry/{}\ndel /registry/{}\nput /registry/{} {:?}\n\n\n",
        path("deleted"),
        path("recreated"),
        path("marked"),
        marked.to_string()
    );
    cluster.ctl_with_stdin(&["txn"], script.as_bytes());
    put_object(&cluster, &path("recreated"), json!({}));
    running.signal("CONT");

    assert_eq!(running.wait(), 3, "{}", running.log());
    let receipt: Value = serde_json::from_slice(&fs::read(backup.path("r")).unwrap()).unwrap();
    assert_eq!(receipt["back"], 1, "{receipt}");
    assert_eq!(report_entry(&receipt, "stays")["result"], "confirmed");
    for name in ["deleted", "recreated", "marked"] {
        assert_eq!(report_entry(&receipt, name)["result"], "deleted_again", "{name}");
    }

    let args = ["undelete", "latest", "cm/deleted", "cm/typo", "-n", "shop", "-o", "json"];
    let report = backup.run(&[&args[..], &APPLY_FLAGS].concat()).assert_code(3).json();
    assert_eq!((&report["back"], &report["not_found"]), (&json!(1), &json!(["cm/typo -n shop"])));
}

#[test]
fn preview_reports_how_target_cluster_relates_to_source() {
    let mut backup = BackupFixture::new();
    let source = one_member_cluster(&mut backup);
    put(&source, "/a", "1");
    put(&source, "/b", "2");
    backup.save();
    source.ctl(&["del", "/b"]);
    let other = Cluster::new(versions::newest(), 1, &backup.dir().join("other"));

    let preview = |cluster: &Cluster, code, relation: &str| {
        let args = ["undelete", "latest", "/b", "-o", "json", "--endpoints", cluster.endpoint()];
        let target = backup.run(&args).assert_code(code).json()["target"].clone();
        assert_eq!(target["endpoint"], cluster.endpoint());
        assert_eq!(target["relation"], relation);
    };
    preview(&source, 0, "source");
    preview(&other, 3, "other");
    // A restored cluster has the same keys at the same revisions as its source.
    put(&other, "/a", "1");
    preview(&other, 0, "same_data");

    let report = backup.run_json(&["undelete", "latest", "/b", "--yes"]);
    let receipt = report["receipt"].as_str().unwrap();
    let args = ["undelete", "--undo", receipt, "--yes", "--endpoints", other.endpoint()];
    backup.run(&args).assert_code(2).assert_stderr(wording("undelete.other-cluster"));
}

#[test]
fn cluster_that_restarted_empty_is_not_the_source() {
    let mut backup = BackupFixture::new();
    let mut cluster = one_member_cluster(&mut backup);
    put(&cluster, "/a", "1");
    put(&cluster, "/b", "2");
    backup.save();
    cluster.kill();
    remove_tree(&cluster.members[0].data_dir).unwrap();
    cluster.start_member(0);

    // The new values have the same keys, sizes and revisions as the old ones.
    for key in ["/a", "/b", "/c"] {
        put(&cluster, key, "9");
        let report = backup.run(&["undelete", "latest", "/b", "-o", "json"]).assert_code(3).json();
        assert_eq!(report["target"]["relation"], "other", "{key}");
        assert_eq!(report["target"]["unrelated"], true, "{key}");
    }
}

#[test]
fn undo_restores_any_value_and_reports_keys_it_cannot_revert() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let keys = ["/binary", "/changed", "/empty", "/leased"];
    keys.iter().for_each(|key| put(&cluster, key, "old-secret"));
    backup.save();

    let lease =
        format!("{:x}", cluster.ctl_json(&["lease", "grant", "600"])["ID"].as_i64().unwrap());
    cluster.ctl_with_stdin(&["put", "/binary"], b"\0\xff\n\n");
    put(&cluster, "/changed", "new-secret");
    put(&cluster, "/empty", "");
    cluster.ctl(&["put", "/leased", "new-secret", "--lease", &lease]);
    let value_and_lease = |key| {
        let stored = cluster.ctl_json(&["get", key])["kvs"][0].clone();
        (stored["value"].clone(), stored["lease"].clone())
    };
    let before = keys.map(value_and_lease);

    let args = ["undelete", "latest", "/", "--prefix", "--replace", "--yes"];
    let revision = cluster.revision();
    backup.run(&[&args[..], &["--receipt", "keys/identity.txt/r"]].concat()).assert_code(1);
    backup.run(&[&args[..], &["--receipt", "keys/identity.txt"]].concat()).assert_code(1);
    assert_eq!(cluster.revision(), revision, "nothing is written without a receipt");

    let report = backup.run_json(&args);
    let receipt = fs::read_to_string(report["receipt"].as_str().unwrap()).unwrap();
    assert!(!receipt.contains("-secret") && !receipt.contains("LXNlY3JldA"), "{receipt}");
    put(&cluster, "/changed", "newer");
    run_as_printed(&report["undo_commands"][0]).assert_code(3);
    assert_eq!(get_value(&cluster, "/changed"), "newer");
    for index in [0, 2, 3] {
        assert_eq!(value_and_lease(keys[index]), before[index], "{}", keys[index]);
    }

    let report = backup.run_json(&args);
    put(&cluster, "/later", "1");
    cluster.ctl(&["compact", &cluster.revision().to_string()]);
    let undone = run_as_printed(&report["undo_commands"][0]).assert_code(3).stdout_text();
    assert!(undone.contains(&wording_with("undelete.undo-result", &[&0, &0, &4])), "{undone}");
    assert_eq!(get_value(&cluster, "/binary"), "old-secret");
}

#[test]
fn a_killed_run_can_be_undone() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    put_object(&cluster, "configmaps/shop/a", json!({"data": "old"}));
    backup.save();
    put_object(&cluster, "configmaps/shop/a", json!({"data": "new"}));
    let key = "/registry/configmaps/shop/a";

    // The long watch keeps the process from recording its results before it is killed.
    let mut running =
        backup.spawn(&["undelete", key, "--replace", "--yes", "--watch=10m", "--receipt=r"]);
    wait_until("the write", || get_value(&cluster, key).contains("old"), String::new);
    running.kill();

    let receipt: Value = serde_json::from_slice(&fs::read(backup.path("r")).unwrap()).unwrap();
    assert_eq!(receipt["in_progress"], true);
    run_as_printed(&receipt["undo_commands"][0]).assert_ok();
    assert!(get_value(&cluster, key).contains("new"));
}

#[test]
fn the_undo_of_a_killed_run_reverts_only_its_own_writes() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    // These object names cannot be passed to kubectl, so `--undo` deletes the objects itself.
    let paths = ["clusterroles/own@x", "clusterroles/other@x"];
    let objects = paths.map(|path| format!("/registry/{path}"));
    let keys = ["/own", "/other", &objects[0], &objects[1]];
    keys[..2].iter().for_each(|key| put(&cluster, key, "saved"));
    paths.iter().for_each(|path| put_object(&cluster, path, json!({"data": "saved"})));
    backup.save();
    cluster.ctl(&["del", "/", "--prefix"]);

    let args = ["undelete", "latest", "/", "--prefix", "--yes", "--watch=10m", "--receipt=r"];
    let mut running = backup.spawn(&args);
    let are_written = || keys.iter().all(|key| get_value(&cluster, key).contains("saved"));
    wait_until("the writes", are_written, String::new);
    running.kill();

    // For the undo, this is the same as a run that was killed before it wrote these two keys.
    for key in [keys[1], keys[3]] {
        cluster.ctl(&["del", key]);
        put(&cluster, key, "foreign");
    }
    // A controller updates both objects.
    keys[2..].iter().for_each(|key| put(&cluster, key, "updated"));

    let receipt: Value = serde_json::from_slice(&fs::read(backup.path("r")).unwrap()).unwrap();
    run_as_printed(&receipt["undo_commands"][0]).assert_code(3);
    assert_eq!(keys.map(|key| get_value(&cluster, key)), ["", "foreign", "", "updated"]);
}
