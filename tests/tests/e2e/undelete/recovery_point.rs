//! The recovery point that `undelete` selects by default and that `stream history` suggests.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use serde_json::json;

use super::safety::put_object;
use super::{APPLY_FLAGS, get_value, put};
use crate::one_member_cluster;
use crate::stream::{start_archiving, wait_for_archive};

const PRICES: &str = "configmaps/shop/prices";
const NAMESPACE: &str = "namespaces/shop";

/// Rewrites an object with a deletion timestamp, as Kubernetes does before it deletes the object.
pub(super) fn mark_for_deletion(cluster: &Cluster, path: &str) {
    put_object(cluster, path, json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}));
}

pub(super) fn delete(cluster: &Cluster, path: &str) {
    cluster.ctl(&["del", &format!("/registry/{path}")]);
}

#[test]
fn undelete_selects_archived_revision_before_deletion_started() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let long_path = format!("secrets/shop/{}", "long-".repeat(20) + "name");
    for path in [NAMESPACE, PRICES, "configmaps/shop/old", &long_path] {
        put_object(&cluster, path, json!({}));
    }
    let before_old = cluster.revision();
    mark_for_deletion(&cluster, "configmaps/shop/old");
    delete(&cluster, "configmaps/shop/old");
    put_object(&cluster, PRICES, json!({"data": "last"}));
    put(&cluster, "/registry/leases/shop/leader", "{}");

    let before_namespace = cluster.revision();
    mark_for_deletion(&cluster, NAMESPACE);
    for path in [&long_path, PRICES, NAMESPACE] {
        delete(&cluster, path);
    }
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let cases = [("cm/old", before_old), ("cm/prices", before_namespace), ("-q", before_namespace)];
    for (arg, revision) in cases {
        let report = backup.run_json(&["undelete", arg, "-n", "shop"]);
        let point = crate::stream::pinned_name(&backup, revision);
        let pinned = format!("etcdr undelete {point} {arg} -n shop --output json --yes");
        assert_eq!(report["pinned_command"], pinned.as_str());
    }
    backup.run(&["undelete", "cm/typo", "-n", "shop"]).assert_code(1);
    assert_eq!(
        backup.run_json(&["undelete", "-n", "shop", APPLY_FLAGS[0], APPLY_FLAGS[1]])["back"],
        3
    );
    assert!(get_value(&cluster, &format!("/registry/{PRICES}")).contains("last"));

    backup.set_env("COLUMNS", "80");
    let history =
        |flags: &[&str]| backup.run(&[&["stream", "history", "/"], flags].concat()).assert_ok();
    let hint =
        format!("undelete {} -n shop", crate::stream::pinned_name(&backup, before_namespace));
    let table = history(&[]).assert_stderr(&hint).stdout_text();
    let mut rows = table.lines().filter(|line| line.starts_with("@r"));
    assert!(rows.all(|row| row.chars().count() <= 80), "{table}");
    assert!(table.contains("long-name") && !table.contains("leader"), "{table}");
    assert!(history(&["--all-kinds"]).stdout_text().contains("leader"));
    assert!(history(&["-o", "json"]).stdout_text().contains("leader"));
}

/// Without a deletion timestamp, the deletion of a namespace seems to start at an earlier one.
#[test]
fn objects_that_are_created_during_an_incident_come_back_too() {
    const LATE: &str = "configmaps/shop/late";
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    for path in [NAMESPACE, PRICES] {
        put_object(&cluster, path, json!({}));
    }
    delete(&cluster, PRICES);
    put_object(&cluster, LATE, json!({}));
    for path in [LATE, NAMESPACE] {
        delete(&cluster, path);
    }
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let report = backup.run_json(&["undelete", "-n", "shop", APPLY_FLAGS[0], APPLY_FLAGS[1]]);
    assert_eq!(report["back"], 3, "{report}");
    assert_ne!(get_value(&cluster, &format!("/registry/{LATE}")), "");
}

#[test]
fn without_archive_undelete_selects_newest_snapshot_before_deletion() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    put_object(&cluster, NAMESPACE, json!({}));
    put_object(&cluster, PRICES, json!({}));
    backup.save();
    put_object(&cluster, PRICES, json!({"data": "last"}));
    let intact_id = backup.save();
    mark_for_deletion(&cluster, NAMESPACE);
    delete(&cluster, PRICES);
    backup.save();
    delete(&cluster, NAMESPACE);
    backup.save();

    let key = format!("/registry/{PRICES}");
    for args in [&["-n", "shop"][..], &["configmap/prices", "-n", "shop"], &[&key, "--prefix"]] {
        assert_eq!(backup.run_json(&[&["undelete"], args].concat())["from"], intact_id.as_str());
    }
}

#[test]
fn deletion_that_is_not_archived_never_restores_outdated_values_silently() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let write = |path, data| put_object(&cluster, path, json!({"data": data}));
    let recreated = ["configmaps/a/gone", "configmaps/a/live", "configmaps/b/gone", "namespaces/b"];
    for path in recreated.iter().chain(&["namespaces/a", "secrets/a/old", "secrets/a/updated"]) {
        write(*path, "obsolete");
    }
    mark_for_deletion(&cluster, "namespaces/b");
    for path in recreated.iter().chain(&["secrets/a/old"]) {
        delete(&cluster, path);
    }
    for path in recreated.iter().rev().chain(&["secrets/a/updated"]) {
        write(*path, "current");
    }
    let end = crate::stream::pinned_name(&backup, wait_for_archive(&cluster, &agents));
    agents[0].kill();
    for path in ["configmaps/a/gone", "configmaps/b/gone", "namespaces/b", "secrets/a/updated"] {
        delete(&cluster, path);
    }

    // An export cannot tell whether the object has been deleted again.
    let export = ["undelete", "cm/gone", "-n", "a", "--to", "-"];
    backup.run(&export).assert_code(3).assert_stderr(&end);

    let undelete = |selection: &str| {
        let args = ["undelete"].into_iter().chain(selection.split(' ')).chain(APPLY_FLAGS);
        backup.run(&args.collect::<Vec<_>>())
    };
    // Nothing shows how far the deletion of a wide selection went.
    for selection in ["-n b", "secrets -n a"] {
        let revision = cluster.revision();
        undelete(selection).assert_code(21).assert_stderr(&format!("undelete {end} {selection}"));
        assert_eq!(cluster.revision(), revision);
    }

    for (selection, path, value) in [
        ("cm/gone -n a", "configmaps/a/gone", "current"),
        (&format!("{end} -n b"), "configmaps/b/gone", "current"),
        // The object exists, so the user wants the one that it has replaced.
        ("cm/live -n a --replace", "configmaps/a/live", "obsolete"),
        // No one point has both the old object and the last value of the other.
        ("secret old updated -n a", "secrets/a/old", "obsolete"),
    ] {
        undelete(selection).assert_ok();
        assert!(get_value(&cluster, &format!("/registry/{path}")).contains(value), "{selection}");
    }
    assert!(get_value(&cluster, "/registry/secrets/a/updated").contains("current"));
}
