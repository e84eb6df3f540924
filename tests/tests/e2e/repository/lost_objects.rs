//! Repositories that have lost objects to a lifecycle rule or a partial copy.

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::quirks::RejectionRule;
use etcdr_tests::s3::S3Server;
use etcdr_tests::trees::remove_tree;
use serde_json::Value;

use crate::one_member_cluster;
use crate::stream::{start_archiving, wait_for_archive};

/// Returns the repository ID, after deleting `etcdr.json` and this host's local state.
fn lose_info_file(backup: &mut BackupFixture, directory: &str) -> String {
    let file = backup.path(&format!("{directory}/etcdr.json"));
    let info: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    fs::remove_file(&file).unwrap();
    drop(fs::remove_file(format!("{file}.minisig")));

    let id = info["repository_id"].as_str().unwrap().to_owned();
    backup.set_env("XDG_STATE_HOME", &backup.path(&format!("state-{id}")));
    id
}

fn use_signing_keys(backup: &mut BackupFixture) {
    backup.set_env("ETCDR_SIGNING_KEY", &backup.path("keys/signing.key"));
    backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));
}

#[test]
fn backups_without_etcdr_json_are_read_only_until_init_adopts_them() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let unsigned = backup.save();
    cluster.ctl(&["put", "/key", "signed"]);
    use_signing_keys(&mut backup);
    let signed = backup.save();
    let id = lose_info_file(&mut backup, "repository");
    let objects = backup.object_keys();

    let with_id = |args: &[&str], id| backup.run(&[args, &["--repository-id", id]].concat());
    let restore = ["restore", &signed, "--data-dir", &backup.path("restored")];
    let refusal = backup.run(&restore).assert_code(10);
    assert!(refusal.stderr.contains("--repository-id") && refusal.stderr.contains(&id));
    with_id(&restore, "0123456789abcdef0123456789abcdef").assert_code(20);
    with_id(&restore, &id).assert_ok();
    with_id(&["verify", &unsigned], &id).assert_code(12);

    let writers: [&[&str]; 5] = [
        &["snapshot", "save"],
        &["snapshot", "save", "--recipient", &backup.recipient()],
        &["snapshot", "hold", &signed, "--reason", "test"],
        &["snapshot", "delete", &signed, "--yes", "--force"],
        &["prune", "--keep-last", "1", "--grace", "0s"],
    ];
    for args in writers {
        assert!(!matches!(with_id(args, &id).code, 0 | 3), "{args:?}");
        assert_eq!(backup.object_keys(), objects, "{args:?}");
    }

    assert_eq!(backup.run_json(&["init", "--recipient", &backup.recipient()])["repository_id"], id);
    backup.run(&["verify", &signed]).assert_ok();
}

#[test]
fn damaged_etcdr_json_is_bypassed_and_repaired_like_a_lost_one() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    use_signing_keys(&mut backup);
    let snapshot = backup.save();
    let file = backup.object_path("etcdr.json");
    let intact = fs::read(&file).unwrap();
    let id = lose_info_file(&mut backup, "repository");
    let init = ["init", "--recipient", &backup.recipient()];

    let contents: [&[u8]; 5] =
        [b"garbage", b"", &intact[..intact.len() / 2], br#"{"format": 1}"#, &vec![b' '; 2 << 20]];
    for (case, damaged) in contents.into_iter().enumerate() {
        fs::write(&file, damaged).unwrap();
        let restore = ["restore", "latest", "--data-dir", &backup.path(&format!("etcd-{case}"))];
        let with_id = |args: &[&str], id| backup.run(&[args, &["--repository-id", id]].concat());

        let refusal = backup.run(&restore).assert_code(20).assert_stderr(&id);
        for useless in ["--fallback", "snapshot list", "`now`"] {
            assert!(!refusal.stderr.contains(useless), "{case}: {}", refusal.stderr);
        }
        with_id(&restore, "0123456789abcdef0123456789abcdef").assert_code(20);
        with_id(&restore, &id).assert_ok();

        let objects = backup.object_keys();
        with_id(&["snapshot", "hold", &snapshot, "--reason", "test"], &id).assert_code(10);
        backup.run(&init).assert_code(20).assert_stderr("etcdr init");
        assert_eq!(backup.object_keys(), objects, "{case}");
        assert!(fs::read(&file).unwrap() == damaged, "{case}");
    }

    fs::remove_file(&file).unwrap();
    assert_eq!(backup.run_json(&init)["repository_id"], id);
    backup.run(&["verify", &snapshot]).assert_ok();
}

#[test]
fn init_keeps_the_id_of_a_replica_and_does_not_choose_between_two() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    let snapshot = backup.save();
    let (replica, recipient) = (backup.path("replica"), backup.recipient());
    let init = ["init", "--repository", &replica, "--recipient", &recipient];
    backup.run(&init).assert_ok();
    backup.run(&["copy", "--all", "--to", &replica]).assert_ok();

    let id = lose_info_file(&mut backup, "replica");
    assert_eq!(backup.run_json(&init)["repository_id"], id);
    backup.run(&["verify", &snapshot, "--repository", &replica]).assert_ok();

    backup.run(&["snapshot", "save", "--repository", &replica]).assert_ok();
    remove_tree(format!("{replica}/default/copies")).unwrap();
    lose_info_file(&mut backup, "replica");
    backup.set_env("XDG_STATE_HOME", &backup.path("new-host"));
    backup.run(&init).assert_code(3).assert_stderr(&id);
    lose_info_file(&mut backup, "replica");
    let chosen = backup.run_json(&[&init[..], &["--repository-id", &id]].concat());
    assert_eq!(chosen["repository_id"], id);
}

/// With a new ID, the repository would reject every backup as foreign.
#[test]
fn init_does_not_mistake_an_outage_for_a_repository_without_backups() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let _cluster = one_member_cluster(&mut backup);
    let snapshot = backup.save();
    let info_key = s3.object_keys().into_iter().find(|key| key.ends_with("etcdr.json")).unwrap();
    fs::remove_file(s3.bucket_dir().join(&info_key)).unwrap();
    let config = backup.path("short-retries.yaml");
    fs::write(&config, "repository: {retry_for: 1s}").unwrap();
    let init = ["init", "--recipient", &backup.recipient(), "--config", &config];

    s3.quirks.set_rejection(Some(RejectionRule {
        method: None,
        uri_contains: "/manifests/",
        status: 503,
        code: "ServiceUnavailable",
        extra_xml: "",
    }));
    assert!(!matches!(backup.run(&init).code, 0 | 3));
    assert!(!s3.object_keys().contains(&info_key));

    s3.quirks.set_rejection(None);
    backup.run(&init).assert_ok();
    backup.run(&["verify", &snapshot]).assert_ok();
}

#[test]
#[ignore = "extended: slow"]
fn each_kind_of_object_takes_only_its_dependents_with_it() {
    let mut backup = BackupFixture::without_repository();
    use_signing_keys(&mut backup);
    backup.run(&["init", "--recipient", &backup.recipient()]).assert_ok();
    let key = backup.path("keys/signing.key");
    let (cluster, mut agents) =
        start_archiving(&mut backup, |config| config["repository"]["signing_key"] = key.into());
    for value in ["pruned", "saved"] {
        cluster.put("/key", value);
        backup.save();
    }
    cluster.ctl(&["put", "/key", "archived"]);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();
    let pruned = backup.run_json(&["prune", "--keep-last", "1"]);
    backup.run(&["audit"]).assert_ok();

    // A part of the keys of one kind, and the values that `latest` and `now` have without them.
    let all = [Some("saved"), Some("archived")];
    let cases = [
        ("etcdr.json.minisig", all),
        ("/pieces/", all),
        ("/holds/", all),
        ("/claims/", all),
        ("/pruned/", all),
        ("/deleted/", all),
        ("/reports/", all),
        ("/deltas/histories/", all),
        ("/deltas/live/", [Some("saved"), Some("saved")]),
        ("/images/", [None, None]),
        ("/manifests/", [None, None]),
    ];
    let keys = backup.object_keys();
    let is_covered = |key: &String| cases.iter().any(|(kind, _)| key.contains(kind));
    let others: Vec<_> = keys.iter().filter(|key| !is_covered(key)).collect();
    assert!(
        others.iter().all(|key| key.ends_with("etcdr.json") || key.starts_with('.')),
        "{others:?}"
    );

    for (number, (kind, expected)) in cases.into_iter().enumerate() {
        backup.set_env("XDG_STATE_HOME", &backup.path(&format!("state-{number}")));
        let paths = keys.iter().filter(|key| key.contains(kind)).map(|key| backup.object_path(key));
        let lost: Vec<_> = paths.map(|path| (fs::read(&path).unwrap(), path)).collect();
        assert!(!lost.is_empty(), "no {kind} after {pruned:#}");
        lost.iter().for_each(|(_, path)| fs::remove_file(path).unwrap());

        for (name, expected) in ["latest", "now"].into_iter().zip(expected) {
            let output = backup.run(&["snapshot", "get", name, "/key", "--warnings-ok"]);
            let value = (output.code == 0).then(|| output.stdout_text());
            assert_eq!(value.as_deref(), expected, "{name} without {kind}: {}", output.stderr);
        }
        lost.iter().for_each(|(bytes, path)| fs::write(path, bytes).unwrap());
    }
}
