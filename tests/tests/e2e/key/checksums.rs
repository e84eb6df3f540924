//! The SHA-256 of a signed, encrypted snapshot is readable only with a key.

use std::fs;

use etcdr_schemas::Sha256Digest;
use etcdr_tests::backup::BackupFixture;
use serde_json::{Value, json};

use crate::one_member_cluster;

/// Forgets the secret that the local state records, as on another host.
fn move_to_new_host(backup: &mut BackupFixture, name: &str) {
    backup.set_env("XDG_STATE_HOME", &backup.path(name));
    backup.unset_env("ETCDR_SIGNING_KEY");
}

fn shown_sha256(backup: &BackupFixture, id: &str) -> Value {
    let shown = backup.run(&["snapshot", "show", id, "-o", "json"]).assert_ok().json();
    shown["manifest"]["image"]["plain_sha256"].clone()
}

#[test]
fn no_object_publishes_the_hash_of_a_snapshot_file() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    backup.set_env("ETCDR_SIGNING_KEY", &backup.path("keys/signing.key"));
    let saved = backup.save();
    backup.run(&["snapshot", "export", &saved, "saved.db"]).assert_ok();
    backup.run(&["snapshot", "import", "saved.db", "--warnings-ok"]).assert_ok();
    backup.run(&["audit", "--level", "content", "--warnings-ok"]).assert_ok();
    backup.run(&["drill", &saved, "--warnings-ok"]).assert_ok();

    let file = fs::read(backup.path("saved.db")).unwrap();
    let sha256 = Sha256Digest::of(&file).to_string();
    let trailer = Sha256Digest::from_bytes(*file.last_chunk().unwrap()).to_string();
    let keys = backup.object_keys();
    assert!(keys.iter().any(|key| key.contains("/reports/drills/")), "{keys:?}");
    for key in keys {
        let bytes = fs::read(backup.object_path(&key)).unwrap();
        let text = String::from_utf8_lossy(&bytes);
        assert!(!text.contains(&sha256[..16]) && !text.contains(&trailer[..16]), "{key}: {text}");
    }

    move_to_new_host(&mut backup, "with-key");
    let ids = backup.snapshot_ids();
    assert_eq!(ids.len(), 2);
    ids.iter().for_each(|id| assert_eq!(shown_sha256(&backup, id), json!(sha256)));
    backup.unset_env("ETCDR_IDENTITY");
    ids.iter().for_each(|id| assert_eq!(shown_sha256(&backup, id), Value::Null));
}

#[test]
fn snapshot_is_readable_although_its_checksums_cannot_be_decrypted() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    backup.set_env("ETCDR_SIGNING_KEY", &backup.path("keys/signing.key"));
    let id = backup.save();
    let sha256 = shown_sha256(&backup, &id);

    move_to_new_host(&mut backup, "other-host");
    fs::remove_file(backup.path("keys/signing.pub")).unwrap();
    let path = backup.object_path(&format!("default/manifests/{id}.json"));
    let mut manifest: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    manifest["checksums"]["for_recipients"] = json!("");
    fs::write(path, manifest.to_string()).unwrap();

    assert_eq!(shown_sha256(&backup, &id), Value::Null);
    backup.run(&["verify", &id, "--level", "structure"]).assert_ok();
    assert_eq!(backup.run_json(&["snapshot", "export", &id, "out.db"])["sha256"], sha256);
    assert_eq!(backup.run_json(&["restore", &id, "--data-dir", "data"])["source_sha256"], sha256);
}
