//! `etcdr key`: changing recipients and re-encrypting existing snapshots. No snapshot is lost, and
//! the old key can no longer decrypt any of them.

mod checksums;
mod list;
mod mismatches;
mod plugins;
mod signing;

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::kills::RandomKiller;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::write_bulk;
use etcdr_tests::{rounds, versions};
use serde_json::Value;

use crate::{boot_restored, one_member_cluster, one_member_layout, restore};

/// Generates a key pair in the directory `name`, and returns its identity file and its recipient.
fn generate_key_pair(backup: &BackupFixture, name: &str) -> (String, String) {
    let dir = backup.path(name);
    backup.run(&["keygen", "--dir", &dir]).assert_ok();
    let recipient = std::fs::read_to_string(format!("{dir}/recipient.txt")).unwrap();
    let recipient = recipient.lines().find(|line| line.starts_with("age1")).unwrap().to_owned();
    (format!("{dir}/identity.txt"), recipient)
}

fn rotate_args(old_identity: &str, new_identity: &str) -> Vec<String> {
    ["key", "rotate", "--identity", old_identity, "--identity", new_identity]
        .map(str::to_owned)
        .to_vec()
}

fn as_strs(args: &[String]) -> Vec<&str> {
    args.iter().map(String::as_str).collect()
}

/// Returns the time and revision of each snapshot. Unlike the ID, these survive a key rotation.
fn recovery_points(backup: &BackupFixture) -> Vec<String> {
    let mut points: Vec<_> =
        backup.snapshot_ids().iter().map(|id| id[..id.len() - 9].to_owned()).collect();
    points.sort();
    points
}

fn audit_objects(backup: &BackupFixture) -> Value {
    backup.run(&["audit", "--level", "object", "-o", "json"]).assert_ok().json()
}

#[test]
fn snapshots_from_one_second_keep_their_order_through_a_rotation() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    let (new_identity, recipient) = generate_key_pair(&backup, "new");

    // Without a write, the snapshots have the same revision, and several start in each second.
    let mut saved: Vec<_> = (0..12).map(|_| backup.save()).collect();
    saved.reverse();
    assert_eq!(backup.snapshot_ids(), saved);
    let latest = backup.run_json(&["snapshot", "show", "latest"]);
    assert_eq!(latest["manifest"]["id"], saved[0].as_str());

    let args = rotate_args(&backup.path("keys/identity.txt"), &new_identity);
    backup.run(&[&as_strs(&args)[..], &["--to", &recipient]].concat()).assert_ok();
    let original_of = |id: &String| {
        let report = backup.run_json(&["snapshot", "show", id]);
        report["manifest"]["replaces"].as_str().unwrap().to_owned()
    };
    assert_eq!(backup.snapshot_ids().iter().map(original_of).collect::<Vec<_>>(), saved);
}

#[test]
fn after_rotation_the_new_key_restores_and_the_old_key_decrypts_nothing() {
    let mut backup = BackupFixture::new();
    backup.set_env("ETCDR_SIGNING_KEY", &backup.path("keys/signing.key"));
    backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));
    let cluster = one_member_cluster(&mut backup);
    let old_identity = backup.path("keys/identity.txt");
    let (new_identity, recipient) = generate_key_pair(&backup, "new");

    for n in 0..3 {
        cluster.put("/n", n.to_string());
        backup.save();
        wait_for_next_second();
    }

    let live_hash = cluster.hash_kv(cluster.revision())[0];
    let before = recovery_points(&backup);
    let held_id = backup.snapshot_ids()[1].clone();
    backup.run(&["snapshot", "hold", &held_id, "--reason", "the last good one"]).assert_ok();

    // Recipients are added and removed individually. Removing the last one is rejected, because
    // that would disable encryption.
    let old_recipient = backup.recipient();
    backup
        .run(&["key", "remove", &old_recipient])
        .assert_code(2)
        .assert_stderr(wording("key.last-recipient"));
    let planned = backup.run_json(&["key", "add", &recipient, "--dry-run"]);
    assert_eq!(planned["added"][0], recipient.as_str());
    let printed = backup.run(&["key", "add", &recipient]).assert_ok().stdout_text();
    let flags = format!("--recipient '{old_recipient}' --recipient '{recipient}'");
    assert!(printed.contains(&format!("etcdr agent install --update {flags} --yes")), "{printed}");
    backup.run(&["key", "remove", &old_recipient]).assert_ok();
    let fourth_id = backup.save();

    let listed = backup.run_json(&["key", "list"]);
    let recipients = listed["recipients"].as_array().unwrap();
    let entry_for = |key: &str| recipients.iter().find(|entry| entry["recipient"] == key).unwrap();
    assert_eq!(entry_for(&old_recipient)["snapshots"], 3);
    assert_eq!(entry_for(&old_recipient)["current"], false);
    assert_eq!(entry_for(&recipient)["snapshots"], 1);

    let args = rotate_args(&old_identity, &new_identity);
    let dry_run = backup.run_json(&[&as_strs(&args)[..], &["--dry-run"]].concat());
    assert_eq!(dry_run["snapshots"].as_array().unwrap().len(), 3);
    assert_eq!(dry_run["current"], 1);
    assert_eq!(backup.run_json(&["key", "list"]), listed, "nothing was written");

    backup
        .run(&["key", "rotate"])
        .assert_code(12)
        .assert_stderr(wording("key.no-matching-identity"));
    let report = backup.run(&[&as_strs(&args)[..], &["-o", "json"]].concat()).assert_ok().json();
    etcdr_tests::backup::assert_matches_schema(&report);
    for row in report["snapshots"].as_array().unwrap() {
        assert_eq!(row["outcome"], "rotated", "{report}");
    }

    let mut expected = before.clone();
    expected.push(fourth_id[..fourth_id.len() - 9].to_owned());
    assert_eq!(recovery_points(&backup), expected, "the same snapshots");

    // The held snapshot is still held under its new ID.
    let list = backup.run_json(&["snapshot", "list"]);
    let is_held_snapshot =
        |row: &&Value| row["id"].as_str().unwrap().starts_with(&held_id[..held_id.len() - 9]);
    let row = list["snapshots"].as_array().unwrap().iter().find(is_held_snapshot).unwrap();
    assert!(row.to_string().contains("the last good one"), "{row}");
    backup.run(&["snapshot", "delete", row["id"].as_str().unwrap(), "--yes"]).assert_code(1);

    let audit = audit_objects(&backup);
    assert_eq!(audit["verdict"], "good", "{audit}");
    for id in backup.snapshot_ids() {
        backup.run(&["verify", &id, "--level", "object"]).assert_ok();
        backup.run(&["snapshot", "export", &id, "old.db"]).assert_code(12);
    }

    // Pruning removes the snapshot data that was encrypted to the old key.
    backup.run(&["prune", "--keep-last", "9", "--grace", "0s"]).assert_ok();
    assert_eq!(backup.object_keys().iter().filter(|key| key.contains("/images/")).count(), 4);
    assert_eq!(audit_objects(&backup)["verdict"], "good");

    backup.set_env("ETCDR_IDENTITY", &new_identity);
    backup.run(&["key", "test"]).assert_ok();

    drop(cluster);
    let members = one_member_layout(&backup);
    restore(&backup, &["latest"], &members, &["--bump-revision", "0"]);
    let restored = boot_restored(versions::newest(), members);
    assert_eq!(restored.hash_kv(restored.revision()), [live_hash]);
}

#[test]
#[ignore = "extended: randomized loop"]
fn killed_rotation_loses_nothing_and_can_be_resumed() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    write_bulk(&cluster, 51, 12);
    backup.use_cluster(&cluster);
    for _ in 0..3 {
        backup.save();
        wait_for_next_second();
    }
    drop(cluster);
    let before = recovery_points(&backup);

    let mut current_key = (backup.path("keys/identity.txt"), backup.recipient());
    let next_key = generate_key_pair(&backup, "first");
    let args =
        [rotate_args(&current_key.0, &next_key.0), vec!["--to".to_owned(), next_key.1.clone()]]
            .concat();
    let mut killer = RandomKiller::timed(52, || drop(backup.run(&as_strs(&args)).assert_ok()));
    current_key = next_key;

    let mut round = 0;
    while round < rounds(6) || killer.kills() == 0 {
        round += 1;
        let next_key = generate_key_pair(&backup, &format!("keys-{round}"));
        let args =
            [rotate_args(&current_key.0, &next_key.0), vec!["--to".to_owned(), next_key.1.clone()]]
                .concat();
        let mut running = backup.spawn(&as_strs(&args));
        killer.kill(&mut running);

        let mut after_kill = recovery_points(&backup);
        after_kill.dedup();
        assert_eq!(after_kill, before, "{}", running.log());
        for id in backup.snapshot_ids() {
            backup.run(&["verify", &id, "--level", "object"]).assert_ok();
            let both_identities = ["--identity", &current_key.0, "--identity", &next_key.0];
            backup
                .run(&[&["verify", &id, "--level", "content"][..], &both_identities].concat())
                .assert_ok();
        }

        backup.run(&as_strs(&args)).assert_ok();
        assert_eq!(recovery_points(&backup), before, "each once");
        current_key = next_key;
    }

    // Only the last key can decrypt the snapshots.
    backup.set_env("ETCDR_IDENTITY", &current_key.0);
    for id in backup.snapshot_ids() {
        backup.run(&["verify", &id, "--level", "content"]).assert_ok();
        backup.set_env("ETCDR_IDENTITY", &backup.path("keys/identity.txt"));
        backup.run(&["verify", &id, "--level", "content"]).assert_code(12);
        backup.set_env("ETCDR_IDENTITY", &current_key.0);
    }
}

/// A secondary repository has its own recipient list, which does not change with the primary's.
/// Rotating there must not re-encrypt copies to the old key.
#[test]
fn rotation_does_not_revert_copies_to_the_old_key() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    let old_identity = backup.path("keys/identity.txt");
    let (new_identity, recipient) = generate_key_pair(&backup, "new");
    let replica_url = format!("file://{}", backup.path("copies"));
    backup
        .run(&["--repository", &replica_url, "init", "--recipient", &backup.recipient()])
        .assert_ok();
    backup.save();

    backup.run(&["key", "add", &recipient]).assert_ok();
    backup.run(&["key", "remove", &backup.recipient()]).assert_ok();
    backup.run(&as_strs(&rotate_args(&old_identity, &new_identity))).assert_ok();
    backup.run(&["copy", "--all", "--to", &replica_url]).assert_ok();

    let rotate_replica = |extra_args: &[&str]| {
        let args = rotate_args(&old_identity, &new_identity);
        backup.run(&[&["--repository", &replica_url], &as_strs(&args)[..], extra_args].concat())
    };
    rotate_replica(&[])
        .assert_code(12)
        .assert_stderr(wording("key.copied-snapshot"))
        .assert_stderr("--to");
    rotate_replica(&["--to", &recipient]).assert_ok();

    let listed = backup.run_json(&["--repository", &replica_url, "key", "list"]);
    let recipients = listed["recipients"].as_array().unwrap();
    let snapshot_count = |key: &str| {
        recipients.iter().find(|entry| entry["recipient"] == key).map(|entry| &entry["snapshots"])
    };
    assert_eq!(snapshot_count(&recipient), Some(&1.into()), "{listed:#}");
}
