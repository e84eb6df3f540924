//! Rotating the signing key with `keygen`. The `year` scenario covers the installed hosts.

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::wait_for_next_second;

use crate::one_member_cluster;

#[test]
fn keys_directory_verifies_each_key_until_it_is_retired_or_dropped() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    let dir = backup.path("rotated");
    let keygen =
        |flags: &[&str]| backup.run(&[&["keygen", "--dir", &dir, "-o", "json"], flags].concat());
    let public_key = |flags| keygen(flags).assert_ok().json()["signing_public_key"].take();
    let save = |key: &str| {
        let key = format!("{dir}/{key}");
        backup.run(&["snapshot", "save", "--signing-key", &key]).assert_ok();
        backup.snapshot_ids().into_iter().max().unwrap()
    };
    let is_trusted = |id: &String| {
        let key = format!("{dir}/signing.pub");
        backup.run(&["verify", id, "--level=manifest", "--public-key", &key, "--warnings-ok"]).code
            == 0
    };
    let other_keys =
        || ["identity.txt", "drill.key"].map(|it| fs::read(format!("{dir}/{it}")).unwrap());

    let first = public_key(&[]);
    let (unchanged, before) = (other_keys(), save("signing.key"));
    keygen(&["--rotate-signing-key"]).assert_ok();
    let (in_overlap, second) = (save("signing.key.previous"), save("signing.key"));
    wait_for_next_second();
    let current = public_key(&["--rotate-signing-key", "--overlap", "1s"]);
    wait_for_next_second();
    let snapshots = [before, in_overlap, second, save("signing.key.previous"), save("signing.key")];
    assert_eq!(snapshots.each_ref().map(is_trusted), [true, true, true, false, true]);

    keygen(&["--drop-key", current.as_str().unwrap()]).assert_code(12);
    keygen(&["--drop-key", first.as_str().unwrap()]).assert_ok();
    assert_eq!(snapshots.each_ref().map(is_trusted), [false, false, true, false, true]);
    assert_eq!(other_keys(), unchanged);
}

#[test]
fn lost_or_corrupt_signing_key_is_replaced_and_then_changes_the_recipients() {
    for contents in [None, Some("corrupt")] {
        let backup = BackupFixture::new();
        let (key, public_key) = (backup.path("keys/signing.key"), backup.path("keys/signing.pub"));
        let signature = || {
            let shown = backup.run_json(&["repository", "show", "--public-key", &public_key]);
            shown["signature"].clone()
        };
        backup.run(&["repository", "sign", "--signing-key", &key]).assert_ok();
        fs::remove_file(&key).unwrap();
        contents.iter().for_each(|text| fs::write(&key, text).unwrap());

        backup.run(&["keygen", "--dir", "keys", "--rotate-signing-key"]).assert_ok();
        assert_eq!(signature(), "good");
        assert_eq!(fs::read_to_string(format!("{key}.previous")).ok().as_deref(), contents);

        // The key that keygen writes beside a new recipient is the wrong one.
        backup.run(&["keygen", "--dir", "new"]).assert_ok();
        let add = ["key", "add", "new/recipient.txt", "--signing-key"];
        for flags in [&["new/signing.key"][..], &["new/signing.key", "--public-key", &public_key]] {
            backup.run(&[&add, flags].concat()).assert_code(12);
            assert_eq!(signature(), "good");
        }
        backup.run(&[&add[..], &[&key]].concat()).assert_ok();
        assert_eq!(signature(), "good");
    }
}

#[test]
fn deletions_need_the_signing_key_and_a_printed_command_signs_past_ones() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let (key, public_key) = (backup.path("keys/signing.key"), backup.path("keys/signing.pub"));
    for value in ["1", "2", "3", "4"] {
        cluster.put("/k", value);
        backup.run(&["snapshot", "save", "--signing-key", &key]).assert_ok();
    }
    let (ids, objects) = (backup.snapshot_ids(), backup.object_keys());
    let delete = ["snapshot", "delete", &ids[1], "--yes"];
    for args in [&["prune", "--keep-last", "1"][..], &delete] {
        backup.run(args).assert_code(12).assert_stderr("--signing-key");
        assert_eq!(backup.object_keys(), objects);
    }
    backup.run(&["prune", "--keep-last", "1", "--dry-run"]).assert_ok();

    backup.run(&[&delete[..], &["--signing-key", &key]].concat()).assert_ok();
    let is_log_signature = |key: &String| key.contains("/pruned/") && key.ends_with(".minisig");
    let signature = backup.object_keys().into_iter().find(is_log_signature).unwrap();
    fs::remove_file(backup.object_path(&signature)).unwrap();
    backup.run(&["prune", "--keep-last", "9", "--signing-key", &key]).assert_ok();

    let audit = ["audit", "--level", "manifest", "--no-report", "--public-key", &public_key];
    backup.run(&audit).assert_code(3);
    let report = backup.run_json(&audit);
    let mut findings = report["findings"].as_array().unwrap().iter();
    let finding = findings.find(|finding| finding["code"] == "ledger.unreadable").unwrap();
    let words = ["subcommand", "args"].map(|part| finding["commands"][0][part].as_array().unwrap());
    let accept: Vec<_> = words.into_iter().flatten().map(|word| word.as_str().unwrap()).collect();

    let listed = backup.run(&accept).assert_ok().stdout_text();
    assert!(listed.contains(&ids[1]) && listed.contains("--yes --signing-key FILE"), "{listed}");
    backup.run(&[&accept[..], &["--signing-key", &key]].concat()).assert_ok();
    backup.run(&[&accept[..], &["--yes"]].concat()).assert_code(2);
    backup.run(&audit).assert_code(3);
    backup.run(&[&accept[..], &["--yes", "--signing-key", &key]].concat()).assert_ok();
    backup.run(&audit).assert_ok();
}
