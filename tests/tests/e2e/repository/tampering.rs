//! An attacker can write to the bucket but has no keys. They edit `etcdr.json`, replay manifests
//! from other repositories and clusters, forge manifests with future times and huge revisions, and
//! delete the newest backups. etcdr must reject or report each of these changes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use etcdr_tests::backup::{BackupFixture, assert_matches_schema, files_under};
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::{CommandOutput, notice_text, run_to_exit};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::trees::{remove_tree, replace_with_copy};
use etcdr_tests::versions::newest;
use etcdr_tests::wording::wording;
use serde_json::{Value, json};

use crate::stream::retention::FutureClock;
use crate::stream::stored_segments::build_merged_archive;
use crate::stream::{restore_exact, segment_keys, start_archiving, wait_for_archive};
use crate::{
    backup_with_snapshot, one_member_cluster, one_member_layout, reported_hash_kv, restore,
    try_restore,
};

fn repository_root(backup: &BackupFixture) -> PathBuf {
    PathBuf::from(backup.repository.trim_start_matches("file://"))
}

fn edit_json(path: &Path, change: impl FnOnce(&mut Value)) {
    let mut value: Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
    change(&mut value);
    fs::write(path, serde_json::to_vec(&value).unwrap()).unwrap();
}

/// Builds a command that runs with the home directory `name`, as on a host with its own local
/// state.
fn command_on_host(backup: &BackupFixture, name: &str, args: &[&str]) -> Command {
    let mut command = backup.command(args);
    command.env("HOME", backup.path(name));
    command
}

fn run_command(mut command: Command) -> CommandOutput {
    run_to_exit(&mut command, &[])
}

/// Generates a key pair for the attacker, and returns its recipient.
fn attacker_recipient(backup: &BackupFixture) -> String {
    let dir = backup.path("stranger");
    backup.run(&["keygen", "--dir", &dir]).assert_ok();
    let text = fs::read_to_string(format!("{dir}/recipient.txt")).unwrap();
    text.lines().find(|line| line.starts_with("age1")).unwrap().trim().to_owned()
}

/// Returns the recipients that a snapshot is encrypted to.
fn snapshot_recipients(backup: &BackupFixture, id: &str) -> Value {
    let manifest = backup.run_json(&["snapshot", "show", id])["manifest"].clone();
    manifest["image"]["codec"]["encryption"]["recipients"].clone()
}

/// Returns the codes of the findings in an audit report.
fn finding_codes(report: &Value) -> Vec<String> {
    report["counts"].as_object().unwrap().keys().cloned().collect()
}

/// Makes all later commands sign new snapshots and require valid signatures.
fn enable_signing(backup: &mut BackupFixture) {
    backup.set_env("ETCDR_SIGNING_KEY", &backup.path("keys/signing.key"));
    backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));
}

#[test]
fn injected_recipient_is_not_used_until_it_is_explicitly_accepted() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    let own_recipient = backup.recipient();
    let attacker = attacker_recipient(&backup);
    let info_path = repository_root(&backup).join("etcdr.json");
    let first_id = backup.save();

    edit_json(&info_path, |value| value["recipients"] = json!([own_recipient, attacker]));
    let output = backup
        .run(&["snapshot", "save"])
        .assert_code(3)
        .assert_stderr(wording("repository.recipient-added"));
    assert!(output.stderr.contains("etcdr repository accept"), "{}", output.stderr);
    let id = output.stdout_text().trim().to_owned();
    assert_eq!(
        snapshot_recipients(&backup, &id),
        json!([own_recipient]),
        "it goes to the recipients that are known"
    );

    let report = backup.run(&["repository", "show", "-o", "json"]).assert_code(3).json();
    assert_matches_schema(&report);
    assert_eq!((&report["anchor"], &report["used"]), (&json!("pin"), &json!([own_recipient])));
    let report = backup.run(&["audit", "-o", "json"]).assert_code(3).json();
    assert!(finding_codes(&report).contains(&"repository.changed".to_owned()), "{report}");
    assert!(!finding_codes(&report).iter().any(|code| code.starts_with("image.")), "{report}");

    // Tampering cannot turn encryption off.
    edit_json(&info_path, |value| {
        (value["recipients"], value["unencrypted"]) = (json!([]), json!(true));
    });
    let output = backup
        .run(&["snapshot", "save"])
        .assert_code(3)
        .assert_stderr(wording("repository.recipient-removed"));
    assert_eq!(snapshot_recipients(&backup, output.stdout_text().trim()), json!([own_recipient]));

    // `accept` applies only to the recipients that it names, not to one that was added in the
    // meantime.
    edit_json(&info_path, |value| {
        (value["recipients"], value["unencrypted"]) =
            (json!([own_recipient, attacker]), json!(false));
    });
    backup
        .run(&["repository", "accept", "--recipient", &own_recipient])
        .assert_code(1)
        .assert_stderr(wording("repository.recipients-not-listed"));
    backup.run(&["snapshot", "save"]).assert_code(3);

    backup
        .run(&["repository", "accept", "--recipient", &own_recipient, "--recipient", &attacker])
        .assert_ok();
    let id = backup.save();
    assert_eq!(snapshot_recipients(&backup, &id), json!([own_recipient, attacker]));
    let report = backup.run(&["audit", "-o", "json"]).assert_ok().json();
    assert_eq!(report["counts"].get("image.recipients"), None, "both lists counted: {report}");

    // A host without local state compares consecutive snapshots, and reports the one that changed.
    let audit = run_command(command_on_host(&backup, "auditor", &["audit", "-o", "json"]))
        .assert_code(3)
        .json();
    let locations: Vec<&str> = audit["findings"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|finding| finding["code"] == "image.recipients")
        .map(|finding| finding["place"].as_str().unwrap())
        .collect();
    assert_eq!(locations.len(), 1, "{audit}");
    assert!(locations[0].contains(&id) && !locations[0].contains(&first_id), "{audit}");
}

#[test]
fn configured_recipients_take_precedence_and_missing_local_state_is_reported() {
    let (backup, _) = backup_with_snapshot(newest());
    let file = backup.path("plain.db");
    backup.run(&["snapshot", "export", "latest", &file]).assert_ok();
    let own_recipient = backup.recipient();
    let attacker = attacker_recipient(&backup);
    edit_json(&repository_root(&backup).join("etcdr.json"), |value| {
        value["recipients"] = json!([attacker]);
    });
    let import = ["snapshot", "import", file.as_str()];

    let mut without_home = backup.command(&import);
    without_home.env_remove("HOME");
    // Without local state, the recipients can be compared only with those of the newest snapshot.
    run_command(without_home)
        .assert_code(3)
        .assert_stderr(&format!("note: {}", wording("repository.recipients-unverified")))
        .assert_stderr(wording("repository.recipients-differ"));

    let mut configured = backup.command(&import);
    configured.env_remove("HOME").env("ETCDR_RECIPIENT", &own_recipient);
    let output = run_command(configured).assert_ok();
    assert!(!output.stderr.contains("etcdr.json"), "{}", output.stderr);
    assert_eq!(snapshot_recipients(&backup, output.stdout_text().trim()), json!([own_recipient]));

    // An unwritable state directory loses the local state, but does not prevent the import.
    fs::write(backup.path("file"), "x").unwrap();
    let mut unwritable_state = backup.command(&import);
    unwritable_state.env("XDG_STATE_HOME", backup.path("file"));
    assert!(run_command(unwritable_state).stderr.contains("note: "), "it is said");

    // Imports a newest snapshot whose recipients match etcdr.json. An imported file is dated by its
    // modification time, which must be in a later second to order it last.
    wait_for_next_second();
    fs::write(&file, fs::read(&file).unwrap()).unwrap();
    let mut with_new_recipient = backup.command(&import);
    with_new_recipient.env("ETCDR_RECIPIENT", &attacker);
    run_command(with_new_recipient).assert_ok();

    // The first use of a repository is reported, and recorded only in that user's local state.
    run_command(command_on_host(&backup, "new", &import))
        .assert_ok()
        .assert_stderr(wording("repository.first-use"));
    run_command(command_on_host(&backup, "new", &import)).assert_ok();
    let files = files_under(Path::new(&backup.path("new/.local/state/etcdr")));
    assert_eq!(files.len(), 1, "{files:?}");
}

#[test]
fn signed_recipient_list_applies_to_every_host_but_a_replayed_one_does_not() {
    let mut backup = BackupFixture::without_repository();
    enable_signing(&mut backup);
    let own_recipient = backup.recipient();
    let attacker = attacker_recipient(&backup);
    backup.run(&["init", "--recipient", &own_recipient]).assert_ok();
    let info_path = repository_root(&backup).join("etcdr.json");
    let signature = repository_root(&backup).join("etcdr.json.minisig");
    let first_info = fs::read(&info_path).unwrap();
    let first_signature = fs::read(&signature).unwrap();

    let show = |code: i32| {
        let report = backup.run(&["repository", "show", "-o", "json"]).assert_code(code).json();
        (report["anchor"].as_str().unwrap().to_owned(), report["used"].clone())
    };
    assert_eq!(show(0), ("signature".to_owned(), json!([own_recipient])));

    edit_json(&info_path, |value| value["recipients"] = json!([own_recipient, attacker]));
    assert_eq!(show(3), ("pin".to_owned(), json!([own_recipient])));

    // A host without local state does not trust a list with an invalid signature.
    let on_new_host = command_on_host(&backup, "new", &["repository", "show"]);
    run_command(on_new_host).assert_code(12).assert_stderr("repository.recipients");

    // Even with the signing key, a modified list must be accepted before it can be signed.
    backup
        .run(&["repository", "sign"])
        .assert_code(1)
        .assert_stderr(wording("repository.nothing-signed"));
    backup
        .run(&["repository", "accept", "--recipient", &own_recipient, "--recipient", &attacker])
        .assert_code(3);
    wait_for_next_second();
    backup.run(&["repository", "sign"]).assert_ok();
    assert_eq!(show(0), ("signature".to_owned(), json!([own_recipient, attacker])));
    run_command(command_on_host(&backup, "new", &["repository", "show"])).assert_ok();

    // The attacker replays the first list with its valid signature.
    fs::write(&info_path, first_info).unwrap();
    fs::write(&signature, first_signature).unwrap();
    assert_eq!(show(3), ("pin".to_owned(), json!([own_recipient, attacker])));
}

#[test]
fn foreign_manifests_are_rejected_unless_etcdr_copied_them() {
    let mut backup = BackupFixture::new();
    enable_signing(&mut backup);
    let _cluster = one_member_cluster(&mut backup);
    let own_id = backup.save();

    let other_url = format!("file://{}", backup.path("other"));
    let recipient = backup.recipient();
    backup.run(&["--repository", &other_url, "init", "--recipient", &recipient]).assert_ok();
    wait_for_next_second();
    let replayed = backup.run(&["--repository", &other_url, "snapshot", "save"]).assert_ok();
    let replayed = replayed.stdout_text().trim().to_owned();
    let other_dir = PathBuf::from(backup.path("other/default"));
    for file in files_under(&other_dir).into_iter().filter(|file| file.contains(&replayed)) {
        fs::copy(other_dir.join(&file), repository_root(&backup).join("default").join(&file))
            .unwrap();
    }

    // The replayed snapshot has a valid signature and is the newest.
    backup.run(&["verify", &replayed, "--level", "manifest"]).assert_code(20);
    backup
        .run(&["snapshot", "show", &replayed])
        .assert_code(20)
        .assert_stderr(wording("repository.foreign-manifest"));
    let output = backup
        .run(&["snapshot", "show", "latest"])
        .assert_stderr(wording("snapshot.untrusted-skipped"));
    assert!(output.stdout_text().contains(&own_id), "{}", output.stdout_text());
    let list = backup.run_json(&["snapshot", "list"]);
    assert_eq!(list["snapshots"].as_array().unwrap().len(), 1, "{list}");
    let report = backup.run(&["audit", "-o", "json"]).assert_code(20).json();
    assert!(finding_codes(&report).contains(&"manifest.repository".to_owned()), "{report}");

    backup.unset_env("ETCDR_PUBLIC_KEY");
    backup.run(&["verify", "latest", "--level", "manifest"]).assert_code(20);
    enable_signing(&mut backup);

    // The attacker replays a manifest under another cluster name.
    let other_cluster_dir = repository_root(&backup).join("default2/manifests");
    fs::create_dir_all(&other_cluster_dir).unwrap();
    for extension in ["json", "json.minisig"] {
        let name = format!("{own_id}.{extension}");
        fs::copy(
            repository_root(&backup).join("default/manifests").join(&name),
            other_cluster_dir.join(name),
        )
        .unwrap();
    }
    backup
        .run(&["--cluster", "default2", "verify", &own_id, "--level", "manifest"])
        .assert_code(20);
}

#[test]
fn recreated_repository_is_accepted_by_its_id_and_loses_no_snapshots() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    backup.save();

    remove_tree(repository_root(&backup)).unwrap();
    let own_recipient = backup.recipient();
    run_command(command_on_host(&backup, "admin", &["init", "--recipient", &own_recipient]))
        .assert_ok();
    let info: Value =
        serde_json::from_slice(&fs::read(repository_root(&backup).join("etcdr.json")).unwrap())
            .unwrap();
    let id = info["repository_id"].as_str().unwrap();

    // Saves continue, under the repository ID in the local state.
    let saved = backup
        .run(&["snapshot", "save"])
        .assert_code(3)
        .assert_stderr(wording("repository.id-changed"));
    let saved = saved.stdout_text().trim().to_owned();
    run_command(command_on_host(&backup, "admin", &["verify", &saved, "--level", "manifest"]))
        .assert_code(20);

    backup
        .run(&["repository", "accept", "--recipient", &own_recipient])
        .assert_code(1)
        .assert_stderr("--repository-id");
    let accept = ["repository", "accept", "--recipient", &own_recipient, "--repository-id", id];
    let accepted = backup.run(&accept);
    assert!(
        accepted.code == 0 || accepted.stderr.contains(wording("snapshot.missing")),
        "{}",
        accepted.stderr
    );

    // The snapshot is now valid on this host and on all others.
    backup.run(&["snapshot", "show", &saved]).assert_ok();
    run_command(command_on_host(&backup, "admin", &["verify", &saved, "--level", "manifest"]))
        .assert_ok();

    // A copy record that belongs to another repository is ignored.
    let copies = repository_root(&backup).join("default/copies");
    let record = copies.join(&files_under(&copies)[0]);
    edit_json(&record, |value| value["repository_id"] = json!("0".repeat(32)));
    run_command(command_on_host(&backup, "admin", &["verify", &saved, "--level", "manifest"]))
        .assert_code(20);
}

#[test]
fn forged_manifests_with_future_times_or_huge_revisions_are_never_chosen() {
    let mut backup = BackupFixture::new();
    enable_signing(&mut backup);
    let cluster = one_member_cluster(&mut backup);
    let first = backup.save();
    let revision: i64 = first[18..38].parse().unwrap();
    let manifests = repository_root(&backup).join("default/manifests");
    let text = fs::read_to_string(manifests.join(format!("{first}.json"))).unwrap();

    // The forgeries have a future time, the maximum revision, or both. A fourth is an empty
    // manifest.
    let forged = [
        format!("20991231T235959Z-r{revision:020}-00000001"),
        format!("{}-r{:020}-00000002", &first[..16], i64::MAX),
        format!("20991231T235959Z-r{:020}-00000003", i64::MAX),
    ];
    for id in &forged {
        let mut value: Value = serde_json::from_str(&text).unwrap();
        value["id"] = json!(id);
        value["revision"] = json!(id[18..38].parse::<i64>().unwrap());
        fs::write(manifests.join(format!("{id}.json")), serde_json::to_vec(&value).unwrap())
            .unwrap();
        fs::write(manifests.join(format!("{id}.json.minisig")), "x").unwrap();
    }
    let empty_manifest_id = format!("{}-r{:020}-00000004", &first[..16], i64::MAX - 1);
    fs::write(manifests.join(format!("{empty_manifest_id}.json")), "{}").unwrap();

    // A backup under a newer signing key looks the same, so the operator must choose.
    let refusal = try_restore(&backup, &["latest"], &one_member_layout(&backup), &[]);
    assert_eq!(refusal.assert_code(21).suggested_commands()[0][..2], ["restore", &first]);

    let receipt = restore(&backup, &[&first], &one_member_layout(&backup), &[]);
    let bumped_revision =
        receipt["plan"]["bump"]["to"].as_i64().unwrap_or_else(|| panic!("no bump in {receipt}"));
    assert!(bumped_revision < revision + 2_000_000_000, "{receipt}");
    notice_text(&receipt, "restore.untrusted_revisions");
    remove_tree(backup.path("restored")).unwrap();

    // The chain continues from the signed manifests, and a removed link is detected.
    wait_for_next_second();
    cluster.ctl(&["put", "/registry/y", "1"]);
    let second = backup.save();
    wait_for_next_second();
    let third = backup.save();
    backup.run(&["verify", &second, "--level", "manifest"]).assert_ok();
    let list = backup.run_json(&["snapshot", "list"]);
    let listed: Vec<_> =
        list["snapshots"].as_array().unwrap().iter().map(|snapshot| &snapshot["id"]).collect();
    assert_eq!(listed, [&json!(third), &json!(second), &json!(first)]);

    for file in backup.object_keys().into_iter().filter(|file| file.contains(&second)) {
        fs::remove_file(backup.object_path(&file)).unwrap();
    }
    backup.run(&["verify", &third, "--level", "manifest"]).assert_stderr("manifest.chain.broken");
    let report = backup.run(&["audit", "-o", "json"]).json();
    assert!(finding_codes(&report).contains(&"manifest.chain.broken".to_owned()), "{report}");
}

#[test]
fn unsigned_manifest_with_a_huge_revision_does_not_block_a_restore() {
    let (backup, id) = backup_with_snapshot(newest());
    let empty_manifest_id = format!("{}-r{:020}-00000004", &id[..16], i64::MAX);
    fs::write(
        repository_root(&backup).join(format!("default/manifests/{empty_manifest_id}.json")),
        "{}",
    )
    .unwrap();

    let output = try_restore(&backup, &[&id], &one_member_layout(&backup), &[]).assert_code(3);
    assert!(
        output.json()["plan"]["bump"]["to"].as_i64().unwrap() < i64::MAX / 4,
        "{}",
        output.stdout_text()
    );
}

#[test]
fn deletion_of_the_newest_snapshot_is_detected() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    let first = backup.save();
    wait_for_next_second();
    let second = backup.save();

    let stash_dir = backup.path("kept");
    let files: Vec<_> =
        backup.object_keys().into_iter().filter(|file| file.contains(&second)).collect();
    for (index, file) in files.iter().enumerate() {
        fs::create_dir_all(&stash_dir).unwrap();
        fs::copy(backup.object_path(file), Path::new(&stash_dir).join(index.to_string())).unwrap();
        fs::remove_file(backup.object_path(file)).unwrap();
    }

    for _ in 0..2 {
        backup
            .run(&["verify", "latest", "--level", "manifest"])
            .assert_code(3)
            .assert_stderr(wording("snapshot.missing"));
    }
    let receipt =
        try_restore(&backup, &["latest"], &one_member_layout(&backup), &[]).assert_code(3).json();
    assert!(receipt["plan"]["warnings"].to_string().contains(&second), "{receipt}");

    // The warning stops once the snapshot is put back or its loss is accepted.
    for (index, file) in files.iter().enumerate() {
        fs::copy(Path::new(&stash_dir).join(index.to_string()), backup.object_path(file)).unwrap();
    }
    backup.run(&["verify", "latest", "--level", "manifest"]).assert_ok();

    for file in &files {
        fs::remove_file(backup.object_path(file)).unwrap();
    }
    backup.run(&["verify", "latest", "--level", "manifest"]).assert_code(3);
    backup.run(&["repository", "accept", "--missing", &first]).assert_code(2);
    backup.run(&["repository", "accept", "--missing", &second]).assert_ok();
    backup.run(&["verify", "latest", "--level", "manifest"]).assert_ok();

    // A snapshot that this host deletes by name causes no warning.
    wait_for_next_second();
    let third = backup.save();
    backup.run(&["snapshot", "delete", &third, "--yes", "--force"]).assert_ok();
    backup.run(&["verify", "latest", "--level", "manifest"]).assert_ok();
}

#[test]
fn agent_keeps_saving_and_reports_a_changed_repository_until_accepted() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let own_recipient = backup.recipient();
    let attacker = attacker_recipient(&backup);
    let mut agent = Agent::new(&backup, "a", cluster.endpoint(), "@every 2s");
    agent.config["agent"]["state_dir"] = json!(backup.path("state"));
    agent.write_config();
    agent.start(&backup);
    agent.wait_for_log(wording("log.snapshot-saved"));

    let info_path = repository_root(&backup).join("etcdr.json");
    edit_json(&info_path, |value| value["recipients"] = json!([own_recipient, attacker]));
    agent.wait_for_log(wording("log.repository-changed"));
    let saved_count = agent.log().matches(wording("log.snapshot-saved")).count();
    let keeps_saving =
        || agent.log().matches(wording("log.snapshot-saved")).count() > saved_count + 1;
    wait_until("it goes on", keeps_saving, || agent.log());
    let newest = backup.snapshot_ids().remove(0);
    assert_eq!(snapshot_recipients(&backup, &newest), json!([own_recipient]));

    let status_contains = |code: &str| agent.http_get("/status.json").1.contains(code);
    assert!(status_contains("repository.changed"), "{}", agent.http_get("/status.json").1);
    assert!(agent.http_get("/metrics").1.contains("etcdr_repository_changed 1"));
    assert_eq!(agent.log().matches(wording("log.repository-changed")).count(), 1, "said once");

    let file = agent.config_file().display().to_string();
    let accept = [
        "--config",
        &file,
        "repository",
        "accept",
        "--recipient",
        &own_recipient,
        "--recipient",
        &attacker,
    ];
    backup.run(&accept).assert_ok();
    wait_until("it is over", || !status_contains("repository.changed"), || agent.log());
    agent.kill();
}

#[test]
fn key_commands_test_identities_and_count_snapshots() {
    let (backup, _) = backup_with_snapshot(newest());
    backup.run(&["keygen", "--dir", &backup.path("others")]).assert_ok();
    let own_identity = backup.path("keys/identity.txt");
    let other_identity = backup.path("others/identity.txt");

    let report = backup.run_json(&[
        "key",
        "test",
        "--identity",
        &own_identity,
        "--identity",
        &other_identity,
    ]);
    let opens: Vec<_> =
        report["tried"].as_array().unwrap().iter().map(|attempt| &attempt["opens"]).collect();
    assert_eq!(
        (&report["ok"], opens),
        (&json!(true), vec![&json!(true), &json!(false)]),
        "{report}"
    );
    backup.run(&["key", "test", "--identity", &other_identity]).assert_code(12);

    let file = &SourceSnapshot::for_version(newest()).file;
    let recipient = backup.path("others/recipient.txt");
    let import = ["snapshot", "import", &file.display().to_string(), "--recipient", &recipient];
    backup.run(&["key", "add", &recipient]).assert_ok();
    backup.run(&import).assert_ok();
    backup.run(&["key", "remove", &recipient]).assert_ok();
    let listed = backup.run_json(&["key", "list"]);
    let usage = |entry: &Value| (entry["current"] == true, entry["snapshots"].as_u64().unwrap());
    let mut counts: Vec<_> = listed["recipients"].as_array().unwrap().iter().map(usage).collect();
    counts.sort_unstable();
    assert_eq!(counts, [(false, 1), (true, 1)], "{listed}");
}

/// A description, and a function that deletes part of the change archive.
type Deletion = (&'static str, fn(&BackupFixture));

/// The ways in which an attacker deletes archived changes.
const DELETIONS: [Deletion; 3] = [
    ("all of them", |backup| remove_tree(backup.object_path("default/deltas")).unwrap()),
    ("all but where they began", |backup| {
        for kind in ["live", "packs"] {
            remove_tree(backup.object_path(&format!("default/deltas/{kind}"))).unwrap();
        }
    }),
    ("the newest", |backup| {
        let newest = segment_keys(backup, "packs").split_off(1);
        for key in newest.iter().chain(&segment_keys(backup, "live")) {
            fs::remove_file(backup.object_path(key)).unwrap();
        }
    }),
];

/// Every command that reads the change archive reports the deletion, rather than silently using an
/// older state.
#[test]
#[ignore = "extended: slow"]
fn deletion_of_archived_changes_is_reported_by_every_command() {
    let (backup, cluster, last_revision) = build_merged_archive();
    let live_hash = cluster.hash_kv(last_revision)[0];
    let repository = backup.object_path("");
    let pristine = PathBuf::from(backup.path("sound"));
    replace_with_copy(&repository, &pristine);

    let revision = format!("@r{last_revision}");
    let dir = backup.path("none");
    let file = backup.path("none.db");
    let restore_args = |name| ["restore", name, "--dry-run", "--data-dir", &dir, "--name", "m0"];
    let commands: [(&[&str], i32); 10] = [
        (&restore_args("now"), 21),
        (&restore_args(&revision), 21),
        (&["restore", "latest", "--snapshot-only", "--dry-run", "--data-dir", &dir], 3),
        (&["snapshot", "get", "now", "/leased"], 21),
        (&["snapshot", "export", &revision, &file], 21),
        (&["verify", "now"], 21),
        (&["verify", "--stream", "--level", "manifest"], 20),
        (&["audit", "--no-report"], 20),
        (&["stream", "status"], 3),
        (&["repository", "show"], 3),
    ];

    backup.run(&["stream", "status"]).assert_ok();
    for (description, delete_changes) in DELETIONS {
        delete_changes(&backup);
        for (args, code) in &commands {
            let output = backup.run(args);
            assert_eq!(output.code, *code, "{description}: {args:?}: {}", output.stderr);
            assert!(
                output.stderr.contains(wording("stream.changes-missing")),
                "{description}: {args:?}: {}",
                output.stderr
            );
        }

        // A host without local state cannot detect the deletion.
        let new_host_output =
            run_command(command_on_host(&backup, description, &["stream", "status"]));
        assert!(
            !new_host_output.stderr.contains(wording("stream.changes-missing")),
            "{}",
            new_host_output.stderr
        );

        replace_with_copy(&pristine, &repository);
        assert_eq!(
            reported_hash_kv(&restore_exact(&backup, "now", description)),
            live_hash,
            "brought back"
        );
        backup.run(&["stream", "status"]).assert_ok();
    }
}

/// Changes that were deleted deliberately are not reported as missing.
#[test]
#[ignore = "extended: slow"]
fn deliberately_deleted_changes_are_not_reported_as_missing() {
    let assert_nothing_missing = |backup: &BackupFixture| {
        let show_output = backup.run(&["repository", "show"]).assert_ok();
        let verify_output = backup.run(&["verify", "--stream", "--level", "manifest"]);
        assert!(matches!(verify_output.code, 0 | 3), "{}", verify_output.stderr);
        for output in [show_output, verify_output] {
            assert!(
                !output.stderr.contains(wording("stream.changes-missing")),
                "{}",
                output.stderr
            );
        }
    };

    let (backup, cluster, last_revision) = build_merged_archive();
    backup.run(&["stream", "status"]).assert_ok();
    let repository = backup.object_path("");
    let pristine = PathBuf::from(backup.path("sound"));
    replace_with_copy(&repository, &pristine);

    // The operator accepts the deletion with the suggested command.
    DELETIONS[0].1(&backup);
    let output = backup.run(&["repository", "show"]).assert_code(3);
    let accept = output.stderr.split('`').find_map(|text| text.strip_prefix("etcdr ")).unwrap();
    let accept: Vec<_> = accept.split_whitespace().collect();
    backup.run(&accept).assert_ok();
    assert_nothing_missing(&backup);
    replace_with_copy(&pristine, &repository);
    backup.run(&["stream", "status"]).assert_ok();

    // Retention prunes the changes, which are old and which no later snapshot depends on.
    cluster.ctl(&["compaction", &last_revision.to_string()]);
    for days in [30, 60] {
        FutureClock::new(&backup, days).save(&backup);
    }
    let later = FutureClock::new(&backup, 60);
    (0..2).for_each(|_| drop(later.run(&backup, &["prune", "--keep-last", "9"]).assert_ok()));
    assert!(segment_keys(&backup, "packs").is_empty());
    assert_nothing_missing(&backup);

    // The repository is deleted and initialized again.
    replace_with_copy(&pristine, &repository);
    backup.run(&["stream", "status"]).assert_ok();
    remove_tree(&repository).unwrap();
    backup.run(&["init", "--recipient", &backup.recipient()]).assert_ok();
    backup.save();
    let verified = backup.run(&["stream", "status"]).assert_code(3);
    assert!(!verified.stderr.contains(wording("stream.changes-missing")), "{}", verified.stderr);
}

/// An attacker with delete permission removes the change archive while the agent is writing to it.
#[test]
#[ignore = "extended: slow"]
fn agent_reports_a_deleted_change_archive_and_starts_a_new_one() {
    let mut backup = BackupFixture::new();
    let state_dir = backup.path("state");
    // Without a state directory, the agent would report the loss only until it has started a new
    // timeline.
    let set_state_dir =
        |config: &mut Value| config["agent"]["state_dir"] = state_dir.clone().into();
    let (cluster, mut agents) = start_archiving(&mut backup, set_state_dir);
    let put = || cluster.put("/a", "1");
    put();
    wait_for_archive(&cluster, &agents);

    DELETIONS[0].1(&backup);
    let is_reported = || {
        put();
        let status = agents[0].status();
        let warnings = status["warnings"].as_array().unwrap();
        warnings
            .iter()
            .any(|warning| warning["text"].to_string().contains(wording("stream.changes-missing")))
    };
    wait_until("it says so", is_reported, || agents[0].log());

    let is_covered = || {
        put();
        backup
            .run(&["restore", "now", "--dry-run", "--data-dir", &backup.path("d"), "--name", "m0"])
            .code
            != 21
    };
    wait_until("the newest moment is covered again", is_covered, || agents[0].log());

    let last_revision = wait_for_archive(&cluster, &agents);
    agents[0].kill();
    assert_eq!(
        reported_hash_kv(&restore_exact(&backup, "now", "now")),
        cluster.hash_kv(last_revision)[0]
    );
}
