//! Pruning, holding and deleting snapshots of a real cluster. The remaining snapshots can be
//! restored, and every deletion is reported.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::s3::{RequestFilter, S3Server};
use etcdr_tests::wording::{wording, wording_with};
use etcdr_tests::{rounds, versions, workload};
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use crate::one_member_cluster;

/// Saves `count` snapshots in different seconds, so that their order is unambiguous. Returns their
/// IDs, newest first.
fn save_snapshots(backup: &BackupFixture, count: usize) -> Vec<String> {
    let cluster = Cluster::new(versions::newest(), 1, Path::new(&backup.path("live")));
    let args = ["snapshot", "save", "--endpoints", cluster.endpoint()];
    let mut ids = Vec::new();
    for n in 0..count {
        if n > 0 {
            wait_for_next_second();
        }
        ids.insert(0, backup.run(&args).assert_ok().stdout_text().trim().to_owned());
    }
    ids
}

/// Returns the number of snapshot data objects among the object keys.
fn count_images(keys: &[String]) -> usize {
    keys.iter().filter(|key| key.contains("/images/")).count()
}

/// Returns the ID, the action and the matching rules of each snapshot in a prune report.
fn retention_decisions(report: &Value) -> Vec<(String, String, Vec<String>)> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let rows = report["snapshots"].as_array().unwrap().iter();
    rows.map(|row| {
        let rules = row["reasons"].as_array().unwrap().iter().map(|reason| text(&reason["rule"]));
        (text(&row["id"]), text(&row["action"]), rules.collect())
    })
    .collect()
}

#[test]
fn prune_applies_retention_rules_and_keeps_restorable_snapshots() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    backup.use_cluster(&cluster);
    let mut ids = Vec::new();
    for seed in 0..4 {
        workload::write(&cluster, seed, 1);
        ids.insert(0, backup.save());
    }
    let before = backup.object_keys();

    backup
        .run(&["prune"])
        .assert_code(2)
        .assert_stderr(wording("prune.no-policy"))
        .assert_stderr("--keep-last");
    backup
        .run(&["prune", "--keep-daily", "1", "--time-zone", "Mars/Olympus"])
        .assert_code(2)
        .assert_stderr("Mars");
    backup.run(&["prune", "--max-total-size", "0"]).assert_code(2);

    backup.run(&["snapshot", "hold", &ids[3]]).assert_code(2).assert_stderr("--reason");
    let held = backup.run_json(&[
        "snapshot",
        "hold",
        &ids[3],
        "--reason",
        "ticket 42",
        "--expires",
        "30d",
    ]);
    assert_eq!(held["hold"]["reason"], "ticket 42");
    let list = backup.run_json(&["snapshot", "list"]);
    assert!(list["snapshots"][3]["held"].as_str().unwrap().contains("ticket 42"), "{list}");
    assert!(
        backup.run(&["snapshot", "show", &ids[3]]).assert_ok().stdout_text().contains("ticket 42")
    );

    let planned = backup.run_json(&["prune", "--keep-last", "2", "--dry-run"]);
    let actions: Vec<_> =
        retention_decisions(&planned).into_iter().map(|(id, action, _)| (id, action)).collect();
    let expected = ["keep", "keep", "delete", "keep"].map(str::to_owned);
    assert_eq!(actions, ids.iter().cloned().zip(expected).collect::<Vec<_>>());
    assert_eq!(retention_decisions(&planned)[3].2, ["held"]);

    let hold_key = format!("default/holds/{}.json", ids[3]);
    let objects =
        || backup.object_keys().into_iter().filter(|key| *key != hold_key).collect::<Vec<_>>();
    assert_eq!(objects(), before, "a dry run deletes nothing");

    let table = backup.run(&["prune", "--keep-last", "2", "--dry-run"]).assert_ok().stdout_text();
    assert!(
        table.contains("ticket 42") && table.contains(&wording_with("prune.would-delete", &[&1])),
        "{table}"
    );

    let pruned = backup.run_json(&["prune", "--keep-last", "2"]);
    assert_eq!(pruned["snapshots"][2]["outcome"], "deleted");
    assert_eq!(backup.snapshot_ids(), [&*ids[0], &ids[1], &ids[3]]);
    assert_eq!(count_images(&backup.object_keys()), 4, "the image waits for the grace");
    let audited = backup.run(&["audit", "-o", "json"]).json();
    assert_eq!(audited["counts"]["image.orphan"], Value::Null, "{audited}");
    assert_eq!(audited["totals"]["good"], 3);

    backup.run(&["snapshot", "hold", &ids[3], "--release"]).assert_ok();
    let pruned = backup.run_json(&["prune", "--keep-last", "1", "--grace", "0"]);
    assert_eq!((&pruned["totals"]["deleted"], &pruned["totals"]["kept"]), (&2.into(), &1.into()));
    assert_eq!(backup.snapshot_ids(), [&*ids[0]]);

    let remaining = backup.object_keys();
    assert_eq!(count_images(&remaining), 1, "{remaining:?}");
    assert!(
        !remaining.iter().any(|key| key.contains("/deleted/") || key.contains("/holds/")),
        "{remaining:?}"
    );

    let repeated = backup.run_json(&["prune", "--keep-last", "1", "--grace", "0"]);
    assert_eq!(
        (&repeated["totals"]["deleted"], &repeated["totals"]["swept"]),
        (&0.into(), &0.into())
    );
    backup.run(&["verify", "latest", "--level", "semantic"]).assert_ok();
}

#[test]
fn delete_requires_confirmation_and_protects_needed_snapshots() {
    let backup = BackupFixture::new();
    let ids = save_snapshots(&backup, 3);
    backup.run(&["snapshot", "hold", &ids[2], "--reason", "evidence", "--by", "ops"]).assert_ok();

    backup
        .run(&["snapshot", "delete", &ids[1]])
        .assert_code(2)
        .assert_stderr("--yes")
        .assert_stderr(&ids[1]);
    let refused = backup.run(&["snapshot", "delete", "--yes", &ids[1], &ids[2]]).assert_code(1);
    refused.assert_stderr(&wording_with("delete.held", &[&"ops", &"evidence"]));
    backup
        .run(&["snapshot", "delete", "--yes", "latest"])
        .assert_code(1)
        .assert_stderr(wording("delete.needed-for-restore"));
    assert_eq!(backup.snapshot_ids(), ids, "nothing was deleted");

    let report = backup.run_json(&["snapshot", "delete", "--yes", &ids[1]]);
    assert_eq!(
        (&report["left"], &report["snapshots"][0]["outcome"]),
        (&2.into(), &"deleted".into())
    );
    assert_eq!(backup.snapshot_ids(), [&*ids[0], &ids[2]]);
    backup.run(&["snapshot", "delete", "--yes", &ids[1]]).assert_code(21);

    // During the grace period, a deleted snapshot can be recovered by copying its manifest back.
    let name = format!("{}.json", ids[1]);
    let deleted_manifest = backup.object_path(&format!("default/deleted/{name}"));
    std::fs::copy(deleted_manifest, backup.object_path(&format!("default/manifests/{name}")))
        .unwrap();
    backup.run(&["verify", &ids[1], "--level", "semantic"]).assert_ok();

    backup.run(&["snapshot", "delete", "--yes", "--force", "latest", &ids[2]]).assert_ok();
    assert_eq!(backup.snapshot_ids(), [&*ids[1]]);
}

#[test]
fn prune_keeps_the_newest_intact_snapshot_and_ignores_expired_holds() {
    let backup = BackupFixture::new();
    let ids = save_snapshots(&backup, 3);
    let image =
        backup.run_json(&["snapshot", "show", "latest"])["manifest"]["image"]["key"].clone();
    let image = backup.object_path(image.as_str().unwrap());
    let mut bytes = std::fs::read(&image).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&image, &bytes).unwrap();

    backup.run(&["audit"]).assert_code(20);
    backup
        .run(&["snapshot", "hold", &ids[2], "--reason", "until soon", "--expires", "1ms"])
        .assert_ok();

    let report = backup.run_json(&["prune", "--keep-last", "1"]);
    let decisions: Vec<_> = retention_decisions(&report);
    let rules: Vec<Vec<&str>> =
        decisions.iter().map(|(_, _, rules)| rules.iter().map(String::as_str).collect()).collect();
    let expected =
        [vec!["last"], vec!["newest_verified", "last"], vec!["unneeded", "hold_expired"]];
    assert_eq!(rules, expected, "{report}");
    assert_eq!(backup.snapshot_ids(), [&*ids[0], &ids[1]]);
    backup.run(&["verify", &ids[1], "--level", "content"]).assert_ok();

    // While a manifest is unreadable, no data is treated as an orphan, and prune reports that.
    std::fs::write(backup.object_path(&format!("default/manifests/{}.json", ids[0])), b"{")
        .unwrap();
    let output = backup.run(&["prune", "--keep-last", "1", "--grace", "0"]).assert_code(3);
    output.assert_stderr(wording("prune.unreadable-manifest"));
    assert_eq!(count_images(&backup.object_keys()), 3);

    backup
        .run(&["snapshot", "delete", "--yes", &ids[0]])
        .assert_code(1)
        .assert_stderr(wording("delete.unusable-manifest"));
    backup.run(&["snapshot", "delete", "--yes", "--force", &ids[0]]).assert_ok();
    backup.run(&["prune", "--keep-last", "1", "--grace", "0"]).assert_ok();
    assert_eq!(
        (backup.snapshot_ids(), count_images(&backup.object_keys())),
        (vec![ids[1].clone()], 1)
    );
}

/// A bucket with object lock is versioned, so deleted objects are billed until their lock expires.
/// S3 returns the version ID `null` for an unversioned bucket.
#[test]
fn versioned_bucket_stores_snapshot_data_only_once() {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    for (version, staged) in [("", 0), ("null", 0), ("3HL4kqtJvjVBH40Nrjfkd", 1)] {
        *s3.quirks.version_id.lock().unwrap() = version;
        let before = s3.object_keys();
        let ids = save_snapshots(&backup, 1);

        let new_keys: Vec<_> =
            s3.object_keys().into_iter().filter(|key| !before.contains(key)).collect();
        assert_eq!(count_images(&new_keys), 1, "{version}: {new_keys:?}");
        let parts = new_keys.iter().filter(|key| key.ends_with(".part")).count();
        assert_eq!(parts, staged, "{version}: {new_keys:?}");
        backup.run(&["verify", &ids[0], "--level", "content"]).assert_ok();
    }
}

#[test]
fn prune_notes_that_a_versioned_bucket_keeps_what_it_deletes() {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    save_snapshots(&backup, 2);

    // The version ID of the objects, the arguments, and whether the note is expected.
    let cases: [(_, &[&str], _); 6] = [
        ("", &["--keep-last", "1", "--dry-run"], false),
        ("null", &["--keep-last", "1", "--dry-run"], false),
        ("3HL4kqtJ", &["--keep-last", "2"], false),
        ("3HL4kqtJ", &["--keep-last", "1", "--dry-run"], true),
        ("3HL4kqtJ", &["--keep-last", "1"], true),
        ("3HL4kqtJ", &["--keep-last", "1", "--grace", "0s"], true),
    ];
    for (version, args, is_expected) in cases {
        *s3.quirks.version_id.lock().unwrap() = version;
        let report = backup.run(&[&["prune", "-o", "json"], args].concat()).assert_ok().json();
        let notices = report["notices"].as_array().unwrap();
        let has_note = notices.iter().any(|notice| notice["code"] == "prune.versions_kept");
        assert_eq!(has_note, is_expected, "{version} {args:?}: {report}");
    }
}

#[test]
#[ignore = "extended: slow"]
fn agent_without_delete_permission_saves_and_another_role_prunes() {
    let deletes_blocked = Arc::new(AtomicBool::new(true));
    let is_blocked = Arc::clone(&deletes_blocked);
    let rule: RequestFilter = Arc::new(move |method: &Method, path: &str| {
        let is_bulk_delete = *method == Method::POST && path.trim_end_matches('/') == "/backups";
        let is_delete = *method == Method::DELETE || is_bulk_delete;
        (is_delete && is_blocked.load(Ordering::SeqCst)).then_some(StatusCode::FORBIDDEN)
    });
    let s3 = S3Server::start_with(rule, None);

    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let ids = save_snapshots(&backup, 3);
    let count_parts =
        |s3: &S3Server| s3.object_keys().iter().filter(|key| key.ends_with(".part")).count();
    let counts = (count_parts(&s3), count_images(&s3.object_keys()));
    assert_eq!(counts, (3, 3), "without the right to delete, each image keeps its first key");

    // With the agent's credentials, nothing is deleted, and the command does not report success.
    let output =
        backup.run(&["prune", "--keep-last", "1", "--grace", "0", "-o", "json"]).assert_code(3);
    let report = output.clone().json();
    output.assert_notice("prune.deletion_denied");
    assert_eq!(report["totals"]["deleted"], 0);
    assert_eq!(report["snapshots"][1]["outcome"], "withheld");
    assert_eq!(backup.snapshot_ids(), ids);

    let delete = ["snapshot", "delete", "--yes", &ids[2], "-o", "json"];
    backup
        .run(&delete)
        .assert_code(3)
        .assert_notice("delete.kept")
        .assert_stderr(wording("delete.locked"));
    for id in &ids {
        backup.run(&["verify", id, "--level", "content"]).assert_ok();
    }

    // With credentials that allow deletes, the prune succeeds.
    deletes_blocked.store(false, Ordering::SeqCst);
    let report = backup.run_json(&["prune", "--keep-last", "1", "--grace", "0"]);
    assert_eq!(
        (&report["totals"]["deleted"], &report["totals"]["withheld"]),
        (&2.into(), &0.into())
    );
    assert_eq!((backup.snapshot_ids(), count_parts(&s3)), (vec![ids[0].clone()], 1));
    let remaining = s3.object_keys();
    assert_eq!(count_images(&remaining), 1, "{remaining:?}");
    backup.run(&["verify", "latest", "--level", "semantic"]).assert_ok();
}

/// Asserts that `verify` and `audit` report a broken manifest chain if and only if `broken` is
/// set. Returns the audit's inventory.
#[track_caller]
fn assert_chain(backup: &BackupFixture, id: &str, broken: bool) -> Value {
    // A broken chain is only a warning, because the snapshot itself is intact.
    let code = if broken { 3 } else { 0 };
    let output = backup.run(&["verify", id, "--level", "object"]).assert_code(code);
    assert_eq!(output.stderr.contains("manifest.chain.broken"), broken, "{}", output.stderr);

    let output = backup.run(&["audit", "--no-report", "-o", "json"]).assert_code(code);
    let report = output.json();
    let count = &report["counts"]["manifest.chain.broken"];
    assert_eq!(*count, if broken { json!(1) } else { Value::Null }, "{report}");
    report["inventory"].clone()
}

fn deletion_log_pages(keys: &[String]) -> Vec<&String> {
    keys.iter().filter(|key| key.contains("/pruned/")).collect()
}

#[test]
#[ignore = "extended: slow"]
fn pruning_keeps_the_manifest_chain_intact_but_manual_deletion_breaks_it() {
    let backup = BackupFixture::new();
    let ids = save_snapshots(&backup, 6);
    backup.run(&["snapshot", "hold", &ids[5], "--reason", "ticket 42"]).assert_ok();
    backup.run(&["snapshot", "delete", "--yes", &ids[3]]).assert_ok();
    backup.run(&["prune", "--keep-last", "2"]).assert_ok();
    assert_eq!(backup.snapshot_ids(), [&*ids[0], &ids[1], &ids[5]]);
    let keys = backup.object_keys();
    assert_eq!(deletion_log_pages(&keys).len(), 2, "{keys:?}");

    // Log pages written in the same second have no defined order.
    let read_page = |key: &&String| -> Value {
        serde_json::from_slice(&std::fs::read(backup.object_path(key)).unwrap()).unwrap()
    };
    let pages: Vec<_> = deletion_log_pages(&keys).iter().map(read_page).collect();
    let page = pages
        .into_iter()
        .find(|page| page["snapshots"][0]["id"] == ids[3])
        .expect("a page of the deletion");
    assert_eq!(page["snapshots"][0]["reason"], wording("delete.requested"), "{page}");
    assert_eq!(assert_chain(&backup, &ids[1], false)["pruned"], 3);
    assert!(
        backup
            .run(&["audit"])
            .assert_ok()
            .stdout_text()
            .contains(&wording_with("audit.deleted", &[&3]))
    );

    // The chain stays intact after the grace period, when only the log entries remain.
    backup.run(&["prune", "--keep-last", "2", "--grace", "0"]).assert_ok();
    assert!(!backup.object_keys().iter().any(|key| key.contains("/deleted/")));
    assert_chain(&backup, &ids[1], false);

    // Removing a manifest manually breaks the chain. A log entry with the wrong checksum does not
    // repair it.
    let manifest_path = |id: &str| backup.object_path(&format!("default/manifests/{id}.json"));
    let read_manifest = |id: &str| -> Value {
        serde_json::from_slice(&std::fs::read(manifest_path(id)).unwrap()).unwrap()
    };
    let newest = read_manifest(&ids[0]);
    let lost = read_manifest(&ids[1]);
    std::fs::remove_file(manifest_path(&ids[1])).unwrap();
    assert_chain(&backup, &ids[0], true);

    let forge_log_entry = |digest: &Value| {
        let mut forged = page.clone();
        forged["snapshots"] = json!([{
            "id": ids[1],
            "manifest_sha256": digest,
            "previous_manifest_sha256": lost["previous_manifest_sha256"],
            "noted_at": "2026-11-22T07:00:00Z",
            "reason": "forged",
        }]);
        let key = backup.object_path("default/pruned/20261122T070000Z-00000007.json");
        std::fs::write(key, serde_json::to_vec(&forged).unwrap()).unwrap();
    };
    forge_log_entry(&newest["image"]["plain_sha256"]);
    assert_chain(&backup, &ids[0], true);
    forge_log_entry(&newest["previous_manifest_sha256"]);
    assert_chain(&backup, &ids[0], false);

    // Log pages that no remaining snapshot needs are deleted.
    backup.run(&["snapshot", "hold", &ids[5], "--release"]).assert_ok();
    backup.run(&["prune", "--keep-last", "1", "--grace", "0"]).assert_ok();
    let keys = backup.object_keys();
    assert_eq!(deletion_log_pages(&keys).len(), 1, "{keys:?}");
    assert_chain(&backup, &ids[0], false);
}

/// If a hold succeeds, the snapshot still exists afterward, even if a prune was about to delete it.
#[test]
#[ignore = "extended: randomized loop"]
fn hold_during_a_prune_either_keeps_the_snapshot_or_fails() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    backup.save();
    for round in 0..rounds(12) {
        let old_id = backup.snapshot_ids()[0].clone();
        wait_for_next_second();
        backup.save();

        let hold = || {
            std::thread::sleep(Duration::from_millis(round as u64 * 13 % 80));
            backup.run(&["snapshot", "hold", &old_id, "--reason", "keep", "--by", "anna"])
        };
        let prune = || drop(backup.run(&["prune", "--keep-last", "1"]).assert_ok());
        let output = std::thread::scope(|scope| {
            scope.spawn(prune);
            scope.spawn(hold).join().unwrap()
        });

        let was_kept = backup.snapshot_ids().contains(&old_id);
        assert!(was_kept || output.code != 0, "round {round}: {output:?}");
        if was_kept {
            backup.run(&["verify", &old_id]).assert_ok();
            drop(backup.run(&["snapshot", "hold", &old_id, "--release"]));
            backup.run(&["prune", "--keep-last", "1"]).assert_ok();
        }
    }
}

/// Many users add and release holds at once, in a local directory and in a bucket that supports
/// conditional writes.
#[test]
fn concurrent_holds_do_not_overwrite_each_other() {
    let s3 = S3Server::start();
    for mut backup in
        [BackupFixture::new(), BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address))]
    {
        let _cluster = one_member_cluster(&mut backup);
        let id = backup.save();

        let hold = |user: usize, extra_args: &[&str]| {
            let user = format!("person{user}");
            backup
                .run(&[&["snapshot", "hold", &id, "--by", &user], extra_args].concat())
                .assert_ok();
        };
        let add_hold = |user| hold(user, &["--reason", "mine"]);
        std::thread::scope(|scope| {
            (0..8).for_each(|user| drop(scope.spawn(move || add_hold(user))));
        });

        // Some users release their holds while others add new ones.
        std::thread::scope(|scope| {
            (0..4).for_each(|user| drop(scope.spawn(move || hold(user, &["--release"]))));
            (8..12).for_each(|user| drop(scope.spawn(move || add_hold(user))));
        });

        let report = backup.run_json(&["snapshot", "show", &id]).to_string();
        let holders: Vec<_> =
            (0..12).filter(|user| report.contains(&format!("person{user}:"))).collect();
        assert_eq!(holders, (4..12).collect::<Vec<_>>(), "{}: {report}", backup.repository);
    }
}

/// A copy made with the signing key records why snapshots are missing from the replica, so that an
/// audit with the public key accepts the gaps.
#[test]
fn audit_of_signed_copies_accepts_snapshots_deleted_before_the_copy() {
    let mut backup = BackupFixture::new();
    backup.set_env("ETCDR_SIGNING_KEY", &backup.path("keys/signing.key"));
    backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));
    let ids = save_snapshots(&backup, 4);
    backup.run(&["snapshot", "delete", &ids[1], "--yes"]).assert_ok();

    let replica_url = format!("file://{}", backup.path("second"));
    backup
        .run(&["init", "--repository", &replica_url, "--recipient", &backup.recipient()])
        .assert_ok();
    backup.run(&["copy", "--all", "--to", &replica_url]).assert_ok();

    let audit = ["audit", "--level", "object", "--no-report", "--repository", &replica_url];
    let report = backup.run_json(&audit);
    assert_eq!(report["counts"], json!({}), "{report:#}");
}
