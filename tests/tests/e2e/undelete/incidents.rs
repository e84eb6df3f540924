//! `undelete` undoes one incident, with all that it caused, and asks if it could mean another.

use std::fs::File;

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::process::CommandOutput;
use serde_json::{Value, json};

use super::recovery_point::{delete, mark_for_deletion};
use super::safety::{owned_by, put_object};
use super::{APPLY_FLAGS, get_value, put, report_entry};
use crate::one_member_cluster;
use crate::stream::{start_archiving, wait_for_archive};

pub(super) fn undelete(backup: &BackupFixture, selection: &str) -> CommandOutput {
    let args = ["undelete"].into_iter().chain(selection.split(' ')).chain(APPLY_FLAGS);
    backup.run(&args.collect::<Vec<_>>())
}

/// Runs a command from a report, with the fixture's settings.
pub(super) fn run_listed(backup: &BackupFixture, command: &Value) -> CommandOutput {
    let words = command.as_str().unwrap().split(' ').skip(1).chain([APPLY_FLAGS[1]]);
    backup.run(&words.collect::<Vec<_>>())
}

fn exists(cluster: &Cluster, path: &str) -> bool {
    !get_value(cluster, &format!("/registry/{path}")).is_empty()
}

#[test]
fn a_later_deletion_does_not_hide_a_deleted_namespace() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let contents = ["configmaps/shop/prices", "secrets/shop/handmade", "namespaces/shop"];
    for path in contents {
        put_object(&cluster, path, json!({}));
    }
    mark_for_deletion(&cluster, "namespaces/shop");
    for path in contents {
        delete(&cluster, path);
    }
    for path in ["namespaces/shop", "configmaps/shop/prices", "serviceaccounts/shop/hook"] {
        put_object(&cluster, path, json!({"metadata": {"uid": format!("new {path}")}}));
    }
    delete(&cluster, "serviceaccounts/shop/hook");
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let revision = cluster.revision();
    undelete(&backup, "-n shop").assert_code(21).assert_stderr("all of namespaces/shop");
    backup.run(&["undelete", "-n", "shop", "--to", "-"]).assert_code(21);
    assert_eq!(cluster.revision(), revision);

    let preview = backup.run(&["undelete", "-n", "shop", "-o", "json"]).assert_code(3).json();
    assert_matches_schema(&preview);
    assert_eq!(preview["incidents"].as_array().unwrap().len(), 2, "{preview}");
    run_listed(&backup, &preview["incidents"][1]["command"]).assert_ok();
    assert!(exists(&cluster, "secrets/shop/handmade"));
    assert!(!exists(&cluster, "serviceaccounts/shop/hook"));
    undelete(&backup, "-n shop --incident @r1@0000000000000001-0000").assert_code(21);
}

#[test]
fn deletions_that_were_archived_late_are_not_undone_together_unasked() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let paths = ["secrets/a/leaked", "secrets/a/db", "secrets/b/s", "namespaces/b"];
    for path in paths.iter().chain(&["namespaces/a"]) {
        put_object(&cluster, path, json!({}));
    }
    wait_for_archive(&cluster, &agents);
    agents[0].kill();
    mark_for_deletion(&cluster, "namespaces/b");
    for path in paths {
        delete(&cluster, path);
    }
    agents[0].start(&backup);
    wait_for_archive(&cluster, &agents);

    let revision = cluster.revision();
    undelete(&backup, "-n a").assert_code(21).assert_stderr("archived late");
    assert_eq!(cluster.revision(), revision);
    let preview = backup.run(&["undelete", "-n", "a", "-o", "json"]).assert_code(3).json();
    run_listed(&backup, &preview["incidents"][1]["command"]).assert_ok();
    // One request needs no times.
    undelete(&backup, "-n b").assert_ok();
    assert_eq!(paths.map(|path| exists(&cluster, path)), [false, true, true, true]);
}

#[test]
fn a_snapshot_from_the_middle_of_a_deletion_is_not_used_unasked() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let paths = ["secrets/a/1", "secrets/a/2", "secrets/a/3"];
    let others = ["secrets/b/old", "secrets/b/s", "namespaces/b"];
    for path in paths.iter().chain(&others).chain(&["namespaces/a"]) {
        put_object(&cluster, path, json!({}));
    }
    let mut ids = Vec::new();
    for (path, other) in paths.iter().zip(others) {
        ids.insert(0, backup.save());
        delete(&cluster, path);
        delete(&cluster, other);
    }

    let revision = cluster.revision();
    for selection in ["-n a", "secrets -n a", "-A", "/registry/secrets/a/ --prefix"] {
        undelete(&backup, selection).assert_code(21).assert_stderr(&ids[2]);
    }
    assert_eq!(cluster.revision(), revision);
    let preview = backup.run(&["undelete", "-n", "a", "-o", "json"]).assert_code(3).json();
    run_listed(&backup, &preview["incidents"][2]["command"]).assert_ok();
    assert_eq!(paths.map(|path| exists(&cluster, path)), [true; 3]);

    // The deletion of a namespace begins after the last snapshot in which it is intact.
    undelete(&backup, "-n b").assert_ok();
    assert_eq!(others.map(|path| exists(&cluster, path)), [false, false, true]);
}

#[test]
fn labels_choose_the_deletion() {
    for has_archive in [true, false] {
        let mut backup = BackupFixture::new();
        let (cluster, agents) = start_archiving(&mut backup, |_| ());
        for app in ["web", "db"] {
            put_object(&cluster, &format!("namespaces/{app}"), json!({}));
            let object = json!({"metadata": {"labels": {"app": app}}});
            put_object(&cluster, &format!("secrets/{app}/s"), object);
        }
        backup.save();
        delete(&cluster, "secrets/web/s");
        backup.save();
        mark_for_deletion(&cluster, "namespaces/db");
        delete(&cluster, "secrets/db/s");
        delete(&cluster, "namespaces/db");
        wait_for_archive(&cluster, &agents);

        let flags = if has_archive { "" } else { " --snapshot-only" };
        undelete(&backup, &format!("-A -l app=web{flags}")).assert_ok();
        assert!(exists(&cluster, "secrets/web/s") && !exists(&cluster, "secrets/db/s"));
    }
}

#[test]
fn a_selected_object_brings_what_its_deletion_caused_and_nothing_else() {
    const CRD: &str = "apiextensions.k8s.io/customresourcedefinitions/mice.a.io";
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let names = json!({"plural": "mice", "kind": "Mouse", "shortNames": ["ms"]});
    let crd = json!({"spec": {"group": "a.io", "names": names, "versions": [{"name": "v1"}]}});
    put_object(&cluster, CRD, crd);
    put_object(&cluster, "a.io/mice/b/m", json!({"apiVersion": "a.io/v1", "kind": "Mouse"}));
    for path in ["namespaces/a", "secrets/a/s", "namespaces/b", "configmaps/b/other"] {
        put_object(&cluster, path, json!({}));
    }
    for path in ["secrets/b/owned", "secrets/b/orphaned"] {
        put_object(&cluster, path, owned_by("a.io/v1", "Mouse", "a.io/mice/b/m"));
    }
    let snapshot = backup.save();

    mark_for_deletion(&cluster, "namespaces/a");
    mark_for_deletion(&cluster, CRD);
    put_object(&cluster, "secrets/b/orphaned", json!({}));
    for path in ["secrets/a/s", "namespaces/a", "a.io/mice/b/m", "secrets/b/owned", CRD] {
        delete(&cluster, path);
    }
    for path in ["secrets/b/orphaned", "configmaps/b/other"] {
        delete(&cluster, path);
    }
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    undelete(&backup, "namespace/a").assert_ok();
    assert!(exists(&cluster, "secrets/a/s"));
    // An interrupted run is completed, although the namespace is back.
    delete(&cluster, "secrets/a/s");
    undelete(&backup, &format!("{snapshot} namespace/a")).assert_ok();
    assert!(exists(&cluster, "secrets/a/s"));

    // Only a selected object is overwritten.
    put_object(&cluster, "secrets/a/s", json!({"data": "new"}));
    undelete(&backup, &format!("{snapshot} namespace/a --replace")).assert_code(3);
    assert!(get_value(&cluster, "/registry/secrets/a/s").contains("new"));

    // The namespace `b` was never deleted, so it has caused nothing.
    undelete(&backup, &format!("{snapshot} namespace/b --replace")).assert_code(3);
    // Only a snapshot has the short name.
    let preview = backup.run(&["undelete", "ms/m", "-n", "b", "--assume-restarted", "-o", "json"]);
    assert_eq!(report_entry(&preview.assert_ok().json(), "owned")["verdict"], "create");

    let preview = backup.run_json(&["undelete", "crd/mice.a.io", "--assume-restarted"]);
    run_listed(&backup, &preview["pinned_command"]).assert_ok();
    let paths = ["a.io/mice/b/m", "secrets/b/owned", "secrets/b/orphaned", "configmaps/b/other"];
    assert_eq!(paths.map(|path| exists(&cluster, path)), [true, true, false, false]);
}

#[test]
fn a_helm_release_comes_back_as_deployed() {
    let mut backup = BackupFixture::new();
    let (cluster, agents) = start_archiving(&mut backup, |_| ());
    for (namespace, keeps_history) in [("a", false), ("b", true)] {
        let record = format!("secrets/{namespace}/sh.helm.release.v1.store.v1");
        let set_status = |status| {
            let labels = json!({"owner": "helm", "status": status});
            put_object(&cluster, &record, json!({"metadata": {"labels": labels}}));
        };
        let annotations = json!({"meta.helm.sh/release-name": "store",
            "meta.helm.sh/release-namespace": namespace});
        let objects =
            [format!("configmaps/{namespace}/prices"), format!("clusterroles/{namespace}")];
        for path in &objects {
            put_object(&cluster, path, json!({"metadata": {"annotations": annotations}}));
        }
        set_status("deployed");

        set_status("uninstalling");
        for path in &objects {
            delete(&cluster, path);
        }
        if keeps_history {
            set_status("uninstalled");
        } else {
            delete(&cluster, &record);
        }
        wait_for_archive(&cluster, &agents);

        undelete(&backup, &format!("-n {namespace}")).assert_ok();
        assert!(get_value(&cluster, &format!("/registry/{record}")).contains("deployed"));
        assert!(objects.iter().all(|path| exists(&cluster, path)), "{namespace}");
    }
}

#[test]
fn a_terminating_claim_is_saved_and_waiting_is_never_advised_first() {
    const CLAIM: &str = "persistentvolumeclaims/shop/db";
    let mut backup = BackupFixture::new();
    let (cluster, agents) = start_archiving(&mut backup, |_| ());
    let claim = json!({"spec": {"volumeName": "disk"}});
    let reference = json!({"namespace": "shop", "name": "db", "uid": CLAIM});
    let volume = json!({"claimRef": reference, "persistentVolumeReclaimPolicy": "Delete"});
    put_object(&cluster, "namespaces/shop", json!({}));
    put_object(&cluster, "persistentvolumes/disk", json!({"spec": volume}));
    put_object(&cluster, CLAIM, claim);
    mark_for_deletion(&cluster, CLAIM);
    put(&cluster, "/a", "2");
    wait_for_archive(&cluster, &agents);
    cluster.ctl(&["compact", "--physical", &cluster.revision().to_string()]);
    backup.save();

    undelete(&backup, "pvc/db -n shop").assert_ok();
    assert!(!get_value(&cluster, &format!("/registry/{CLAIM}")).contains("deletionTimestamp"));

    mark_for_deletion(&cluster, "namespaces/shop");
    mark_for_deletion(&cluster, CLAIM);
    wait_for_archive(&cluster, &agents);
    undelete(&backup, "-n shop").assert_code(11).assert_stderr("patch pv disk");
}

#[test]
fn the_search_continues_across_a_gap_but_not_across_a_rollback_unasked() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    put(&cluster, "/app/password", "old");
    backup.save();
    put(&cluster, "/app/password", "new");
    wait_for_archive(&cluster, &agents);
    agents[0].kill();
    cluster.ctl(&["del", "/app/password"]);
    put(&cluster, "/other", "1");
    put(&cluster, "/other", "2");
    cluster.ctl(&["compact", "--physical", &cluster.revision().to_string()]);
    agents[0].start(&backup);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    undelete(&backup, "/app/ --prefix").assert_code(21);
    undelete(&backup, "/app/password").assert_ok();
    assert_eq!(get_value(&cluster, "/app/password"), "new");

    // Another cluster takes the name, and is saved.
    let successor = Cluster::new(etcdr_tests::versions::newest(), 1, &backup.dir().join("next"));
    backup.use_cluster(&successor);
    put(&successor, "/successor", "1");
    backup.run(&["snapshot", "save", "--warnings-ok"]).assert_ok();
    for flags in ["--allow-other-cluster", "--allow-other-cluster --snapshot-only"] {
        undelete(&backup, &format!("/app/password {flags}"))
            .assert_code(21)
            .assert_stderr("replaced");
    }
    assert_eq!(get_value(&successor, "/app/password"), "");
}

#[test]
fn a_file_that_is_no_export_is_refused_at_once() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    let path = backup.path("disk.img");
    File::create(&path).unwrap().set_len(1 << 40).unwrap();
    backup.run(&["undelete", "--from", &path]).assert_code(20);
}
