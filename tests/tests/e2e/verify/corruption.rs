//! Corrupt, missing, replaced or forged objects. Each check detects its defect, and no bad data
//! reaches a data directory.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::process::CommandOutput;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::Value;

use crate::{assert_nothing_restored, backup_with_snapshot, one_member_layout, try_restore};

/// Returns the key of the first object whose key ends with `suffix`.
fn find_key(backup: &BackupFixture, suffix: &str) -> String {
    backup.object_keys().into_iter().find(|key| key.ends_with(suffix)).expect("an object")
}

/// Returns the object key of the snapshot data.
fn image_key(backup: &BackupFixture) -> String {
    find_key(backup, ".age")
}

fn manifest_key(backup: &BackupFixture) -> String {
    backup.object_keys().into_iter().find(|key| key.contains("/manifests/")).expect("a manifest")
}

fn modify_object(backup: &BackupFixture, key: &str, change: impl FnOnce(&mut Vec<u8>)) {
    let path = backup.object_path(key);
    let mut bytes = std::fs::read(&path).unwrap();
    change(&mut bytes);
    std::fs::write(&path, bytes).unwrap();
}

/// Edits the JSON of the stored manifest.
fn edit_manifest(backup: &BackupFixture, change_value: impl FnOnce(&mut Value)) {
    modify_object(backup, &manifest_key(backup), |bytes| {
        let mut value: Value = serde_json::from_slice(bytes).unwrap();
        change_value(&mut value);
        *bytes = serde_json::to_vec(&value).unwrap();
    });
}

/// Asserts that both restore and export exit with `code` and write nothing. Returns the restore's
/// output.
#[track_caller]
fn assert_restore_and_export_fail(backup: &BackupFixture, code: i32) -> CommandOutput {
    let output =
        try_restore(backup, &["latest"], &one_member_layout(backup), &[]).assert_code(code);
    assert_nothing_restored(backup);

    let file = backup.path("exported.db");
    backup.run(&["snapshot", "export", "latest", &file]).assert_code(code);
    assert!(!std::path::Path::new(&file).exists(), "a damaged snapshot was exported");
    output
}

/// A record with an impossible key version is restored, with a warning in the output and receipt.
#[test]
fn impossible_key_version_is_restored_with_visible_warning() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    let file = backup.path("exported.db");
    backup.run(&["snapshot", "export", "latest", &file]).assert_ok();

    let mut bytes = std::fs::read(&file).unwrap();
    // Without its checksum, the file is a raw database copy, so only its records can be checked.
    bytes.truncate(bytes.len() - 32);
    // Find the first record with equal create and mod revisions, and falsify its `version`.
    let offset =
        bytes.windows(5).position(|window| matches!(window, [0x10, a, 0x18, b, 0x20] if a == b));
    let offset = offset.expect("a row");
    assert_eq!(bytes[offset + 5], 1);
    bytes[offset + 5] = 3;
    std::fs::write(&file, bytes).unwrap();

    let output =
        try_restore(&backup, &["--file", &file], &one_member_layout(&backup), &[]).assert_code(3);
    let output = output.assert_stderr("warning: mvcc.version at ");
    let receipt = std::fs::read_to_string(backup.path("restored/m0.etcdr-receipt.txt"));
    assert!(receipt.unwrap().contains("mvcc.version at "), "{}", output.stderr);
}

#[test]
fn bit_flip_anywhere_in_snapshot_data_is_detected() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    let key = image_key(&backup);
    let size = std::fs::metadata(backup.object_path(&key)).unwrap().len();
    let size = usize::try_from(size).unwrap();

    // Offsets in the age header, the first chunk, the middle, the seek table and the last byte.
    for position in [10, 300, size / 2, size - 60, size - 1] {
        modify_object(&backup, &key, |bytes| bytes[position] ^= 0x10);
        for level in ["object", "content", "structure"] {
            backup.run(&["verify", "latest", "--level", level]).assert_code(20);
        }
        backup.run(&["verify", "latest", "--level", "manifest"]).assert_ok();
        let output = try_restore(&backup, &["latest"], &one_member_layout(&backup), &[]);
        assert!(matches!(output.code, 12 | 20), "at {position}: {output:?}");
        assert_nothing_restored(&backup);
        modify_object(&backup, &key, |bytes| bytes[position] ^= 0x10);
    }

    backup.run(&["verify", "latest", "--level", "structure"]).assert_ok();
}

#[test]
fn wrong_size_of_snapshot_data_is_detected_without_decryption_key() {
    let (mut backup, _) = backup_with_snapshot(versions::newest());
    backup.unset_env("ETCDR_IDENTITY");
    let key = image_key(&backup);
    let original = std::fs::read(backup.object_path(&key)).unwrap();

    for content in
        [&original[..original.len() - 1], &original[..0], &[&original[..], b"x"].concat()]
    {
        std::fs::write(backup.object_path(&key), content).unwrap();
        backup.run(&["verify", "latest", "--level", "object"]).assert_code(20);
    }

    std::fs::write(backup.object_path(&key), &original).unwrap();
    backup.run(&["verify", "latest", "--level", "object"]).assert_ok();
}

#[test]
fn missing_data_is_corruption_but_data_without_manifest_is_no_snapshot() {
    let (backup, id) = backup_with_snapshot(versions::newest());
    let image = image_key(&backup);
    let manifest = manifest_key(&backup);
    let image_bytes = std::fs::read(backup.object_path(&image)).unwrap();
    std::fs::remove_file(backup.object_path(&image)).unwrap();
    assert_eq!(backup.snapshot_ids(), [id]);
    backup.run(&["verify", "latest", "--level", "object"]).assert_code(20);
    assert_restore_and_export_fail(&backup, 20).assert_stderr(&image);

    std::fs::write(backup.object_path(&image), image_bytes).unwrap();
    std::fs::remove_file(backup.object_path(&manifest)).unwrap();
    assert_eq!(backup.snapshot_ids(), Vec::<String>::new());
    assert_restore_and_export_fail(&backup, 21);
    assert!(
        backup.object_path(&image).exists(),
        "what cannot be proven replaceable is not deleted"
    );
}

#[test]
fn a_damaged_manifest_is_reported_and_does_not_hide_the_others() {
    let (backup, first) = backup_with_snapshot(versions::newest());
    let damaged = manifest_key(&backup);
    wait_for_next_second();
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    let second =
        backup.run(&["snapshot", "import", &file]).assert_ok().stdout_text().trim().to_owned();

    modify_object(&backup, &damaged, |bytes| bytes[0] = b'x');
    let output = backup.run(&["snapshot", "list", "-o", "json"]).assert_code(3);
    let list = output.json();
    assert_eq!(list["snapshots"].as_array().unwrap().len(), 1, "{list}");
    assert_eq!(list["snapshots"][0]["id"], second.as_str());
    assert_eq!(list["unusable"].as_array().unwrap().len(), 1, "{list}");
    backup.run(&["verify", &first, "--level", "manifest"]).assert_code(20);
    backup.run(&["verify", &second, "--level", "structure"]).assert_ok();
}

#[test]
fn manifests_that_contradict_the_image_or_themselves_are_refused() {
    let changes: [fn(&mut Value); 5] = [
        |value| value["image"]["plain_sha256"] = Value::from("00".repeat(32)),
        |value| value["image"]["stored_size"] = Value::from(1),
        |value| value["revision"] = Value::from(1),
        |value| value["image"]["plain_size"] = Value::from(u64::MAX),
        |value| value["image"]["codec"] = serde_json::json!({}),
    ];
    for (number, edit) in changes.into_iter().enumerate() {
        let (backup, _) = backup_with_snapshot(versions::newest());
        edit_manifest(&backup, edit);
        let output = backup.run(&["verify", "latest", "--level", "content"]);
        assert_eq!(output.code, 20, "change {number}: {output:?}");
        assert_restore_and_export_fail(&backup, 20);
    }
}

/// The chunk checksums prove each byte, so a restore hashes the whole object only without them.
#[test]
fn wrong_checksum_of_the_whole_object_fails_every_check_and_a_restore_without_chunk_checksums() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    edit_manifest(&backup, |value| value["image"]["stored_sha256"] = Value::from("00".repeat(32)));
    for level in ["object", "content", "semantic"] {
        backup.run(&["verify", "latest", "--level", level]).assert_code(20);
        backup.run(&["audit", "--level", level]).assert_code(20);
    }
    backup.run(&["snapshot", "export", "latest", &backup.path("proven.db")]).assert_ok();

    edit_manifest(&backup, |value| drop(value["image"].as_object_mut().unwrap().remove("pieces")));
    assert_restore_and_export_fail(&backup, 20);
}

/// The object key in a manifest is untrusted input, and must not lead outside the repository.
#[test]
fn image_key_cannot_escape_repository() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    std::fs::write(backup.path("outside.db.zst.age"), "secret").unwrap();
    edit_manifest(&backup, |value| value["image"]["key"] = Value::from("../outside.db.zst.age"));
    assert_restore_and_export_fail(&backup, 20);
}

#[test]
fn newer_format_is_reported_as_unsupported() {
    let (backup, id) = backup_with_snapshot(versions::newest());
    edit_manifest(&backup, |value| value["format"] = Value::from(7));
    backup
        .run(&["verify", &id])
        .assert_code(1)
        .assert_stderr(&wording_with("repository.unsupported-format", &[&7]))
        .assert_stderr(wording("repository.upgrade-etcdr"));

    let list = backup.run(&["snapshot", "list"]).assert_code(3);
    assert!(
        list.stderr.contains(&wording_with("repository.unsupported-format", &[&7])),
        "{}",
        list.stderr
    );

    let (backup, _) = backup_with_snapshot(versions::newest());
    modify_object(&backup, "etcdr.json", |bytes| {
        let mut value: Value = serde_json::from_slice(bytes).unwrap();
        value["format"] = Value::from(9);
        *bytes = serde_json::to_vec(&value).unwrap();
    });
    backup
        .run(&["snapshot", "list"])
        .assert_code(1)
        .assert_stderr(&wording_with("repository.unsupported-format", &[&9]));
}

#[test]
fn unknown_fields_of_a_later_version_are_ignored() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    edit_manifest(&backup, |value| value["something_new"] = Value::from("x"));
    assert_eq!(backup.snapshot_ids().len(), 1);
    backup.run(&["verify", "latest", "--level", "structure"]).assert_ok();
}

#[test]
fn wrong_or_missing_decryption_key_is_not_reported_as_corruption() {
    let (mut backup, _) = backup_with_snapshot(versions::newest());
    let recipient = backup.recipient();
    backup.unset_env("ETCDR_IDENTITY");
    assert_restore_and_export_fail(&backup, 12).assert_stderr(&recipient);
    backup.run(&["verify", "latest", "--level", "content"]).assert_code(12);
    backup.run(&["verify", "latest", "--level", "object"]).assert_ok();

    backup.run(&["keygen", "--dir", &backup.path("other")]).assert_ok();
    backup.set_env("ETCDR_IDENTITY", &backup.path("other/identity.txt"));
    assert_restore_and_export_fail(&backup, 12).assert_stderr(&recipient);

    backup.set_env("ETCDR_IDENTITY", &backup.path("no-such-file"));
    let output = assert_restore_fails_on_identity(&backup);
    assert!(output.stderr.contains("no-such-file"), "{}", output.stderr);

    std::fs::write(backup.path("garbage"), "AGE-SECRET-KEY-1NOTREALLY\n").unwrap();
    backup.set_env("ETCDR_IDENTITY", &backup.path("garbage"));
    assert_restore_fails_on_identity(&backup);
}

/// Asserts that a restore with an unusable decryption key file fails and writes nothing.
fn assert_restore_fails_on_identity(backup: &BackupFixture) -> CommandOutput {
    let output = try_restore(backup, &["latest"], &one_member_layout(backup), &[]);
    assert!(matches!(output.code, 1 | 12), "{output:?}");
    assert_nothing_restored(backup);
    output
}

#[test]
fn only_signed_manifests_are_trusted_with_public_key() {
    let mut backup = BackupFixture::new();
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    backup.run(&["snapshot", "import", &file]).assert_ok();
    backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));
    assert_restore_and_export_fail(&backup, 12).assert_stderr(wording("signature.missing"));

    let mut backup = BackupFixture::new();
    let key = backup.path("keys/signing.key");
    backup.run(&["snapshot", "import", &file, "--signing-key", &key]).assert_ok();
    backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));
    let report = backup.run_json(&["snapshot", "show"]);
    assert_eq!(report["signature"], "verified");
    backup.run(&["verify", "latest", "--level", "structure"]).assert_ok();

    // A single added space invalidates the manifest's signature.
    let manifest =
        backup.object_keys().into_iter().find(|key| key.ends_with(".json") && key != "etcdr.json");
    modify_object(&backup, &manifest.unwrap(), |bytes| bytes.push(b' '));
    assert_restore_and_export_fail(&backup, 12);

    backup.run(&["keygen", "--dir", &backup.path("other")]).assert_ok();
    backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("other/signing.pub"));
    assert_restore_and_export_fail(&backup, 12);
}
