//! Snapshots whose objects are intact but whose contents may be outdated or inconsistent.

use etcdr_schemas::{Revision, SnapshotId};
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::{Value, json};

use crate::{offered_names, one_member_cluster, one_member_layout, restore, try_restore};

/// Creates a fixture with one snapshot, whose etcd cluster is no longer running.
fn fixture_with_saved_snapshot() -> BackupFixture {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    cluster.ctl(&["put", "/a", "1"]);
    backup.save();
    backup
}

/// Returns the object key and the contents of the only snapshot manifest.
fn read_manifest(backup: &BackupFixture) -> (String, Value) {
    let mut keys = backup.object_keys().into_iter().filter(|key| key.contains("/manifests/"));
    let key = keys.next().expect("a manifest");
    let bytes = std::fs::read(backup.object_path(&key)).unwrap();
    (key, serde_json::from_slice(&bytes).unwrap())
}

fn write_manifest(backup: &BackupFixture, key: &str, manifest: &Value) {
    std::fs::write(backup.object_path(key), serde_json::to_vec(manifest).unwrap()).unwrap();
}

/// Asserts that verify and restore both print `text` and exit with code 3, and that the receipt
/// contains `text`.
#[track_caller]
fn assert_warning(backup: &BackupFixture, text: &str) {
    let verify = ["verify", "latest", "--level", "object", "--warnings-ok"];
    backup.run(&verify[..4]).assert_code(3).assert_stderr(text);
    backup.run(&verify).assert_ok().assert_stderr(text);

    try_restore(backup, &["latest"], &one_member_layout(backup), &[])
        .assert_code(3)
        .assert_stderr(text);
    let receipt = std::fs::read_to_string(backup.path("restored/m0.etcdr-receipt.txt")).unwrap();
    assert!(receipt.contains(text), "{receipt}");
}

#[test]
fn suspect_snapshot_is_restored_with_a_warning() {
    let backup = fixture_with_saved_snapshot();
    let (key, mut changed) = read_manifest(&backup);
    backup.run(&["verify", "latest", "--level", "object"]).assert_ok();

    changed["suspect"] = json!(["member 2a has raised alarm CORRUPT"]);
    write_manifest(&backup, &key, &changed);
    assert_warning(
        &backup,
        &wording_with("snapshot.suspect", &[&"member 2a has raised alarm CORRUPT"]),
    );
}

/// An earlier snapshot of the same etcd cluster has a higher revision, as happens when a member's
/// disk is replaced with an old one.
#[test]
fn snapshot_after_a_revision_regression_is_restored_only_by_its_id() {
    let backup = fixture_with_saved_snapshot();
    let (key, mut earlier) = read_manifest(&backup);
    let id = earlier["id"].as_str().unwrap().to_owned();
    let earlier_time = id.parse::<SnapshotId>().unwrap().time() - chrono::TimeDelta::hours(1);
    let earlier_id = SnapshotId::new(earlier_time, Revision(1_000_000), 7).to_string();
    earlier["id"] = earlier_id.clone().into();
    earlier["revision"] = 1_000_000.into();
    // The chunk list belongs to the original snapshot.
    earlier["image"].as_object_mut().unwrap().remove("pieces");
    write_manifest(&backup, &key.replace(&id, &earlier_id), &earlier);

    let verify = backup.run(&["verify", "latest", "--level", "object"]);
    verify.assert_code(3).assert_stderr(wording("snapshot.revision-regression"));
    assert_eq!(offered_names(&backup, "latest"), [earlier_id.as_str(), &id]);
    restore(&backup, &[&id], &one_member_layout(&backup), &[]);

    let listed = backup.run_json(&["snapshot", "list"]);
    assert_eq!(listed["snapshots"][0]["went_back_from"], earlier_id.as_str(), "{listed}");
    assert!(listed["snapshots"][1].get("went_back_from").is_none(), "{listed}");
    let table = backup.run(&["snapshot", "list"]).assert_ok().stdout_text();
    assert_eq!(table.matches(wording("list.regression-mark")).count(), 1, "{table}");
}

/// Once `verify` has checked a snapshot's data, `snapshot list` no longer marks it as unverified.
#[test]
fn snapshot_list_reflects_verifications_on_this_host() {
    let backup = fixture_with_saved_snapshot();
    let is_listed_as_unverified = || {
        backup
            .run(&["snapshot", "list"])
            .assert_ok()
            .stdout_text()
            .contains(wording("list.unverified-mark"))
    };

    for (level, expected) in [("manifest", true), ("object", false), ("semantic", false)] {
        backup.run(&["verify", "latest", "--level", level]).assert_ok();
        assert_eq!(is_listed_as_unverified(), expected, "after a verification at level {level}");
    }
}
