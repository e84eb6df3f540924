//! A reader of a signed repository finds no checksum against which it could test a guess, and the
//! hosts that have keys lose no evidence.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};

use chrono::{TimeDelta, Utc};
use etcdr_backup::archive::writing::accounts::Accounts;
use etcdr_backup::archive::writing::archiver::{ArchiveProgress, Archiver};
use etcdr_setup::settings::Settings;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::trees::remove_tree;
use futures_util::FutureExt as _;
use serde_json::{Value, json};

use super::outages::timeline_count;
use super::{
    archiving_agent, durable_revision, is_writer, restore_exact, start_archiving, wait_for_archive,
};
use crate::reported_hash_kv;

/// Starts a cluster and an agent that signs, and keeps its local state in `one-state`.
fn start_signing(backup: &mut BackupFixture) -> (Cluster, [Agent; 1]) {
    let (key, state) = (backup.path("keys/signing.key"), backup.path("one-state"));
    start_archiving(backup, |config| {
        config["repository"]["signing_key"] = key.into();
        config["agent"]["state_dir"] = state.into();
        config["stream"]["prove"] = "1s".into();
        config["agreement"] = json!({ "full_every": "0s" });
    })
}

fn archive_write(cluster: &Cluster, agents: &[Agent], value: &str) -> i64 {
    cluster.put("/pin", value);
    wait_for_archive(cluster, agents)
}

/// Returns the manifest of a new snapshot that the agent `one` saves.
fn save_through_agent(backup: &BackupFixture) -> Value {
    let agent = format!("unix://{}", backup.path("one.sock"));
    backup.run_json(&["snapshot", "save", "--agent", &agent])["manifest"].take()
}

/// Returns everything in the repository that can be read without a key, as JSON.
fn readable_objects(backup: &BackupFixture) -> Vec<Value> {
    let mut objects = Vec::new();
    for key in backup.object_keys() {
        let bytes = fs::read(backup.object_path(&key)).unwrap();
        if Path::new(&key).extension().is_some_and(|extension| extension == "json") {
            objects.push(serde_json::from_slice(&bytes).unwrap());
        } else if key.contains(".seg.") {
            let header = bytes.split(|byte| *byte == b'\n').nth(1).unwrap();
            objects.push(serde_json::from_slice(header).unwrap());
        }
    }
    objects
}

/// Adds the values of all fields that hold a checksum of records to `found`, with their names.
fn collect_checksums(value: &Value, found: &mut BTreeSet<(String, String)>) {
    for item in value.as_array().into_iter().flatten() {
        collect_checksums(item, found);
    }
    for (name, field) in value.as_object().into_iter().flatten() {
        if ["crc32c", "hash", "digest", "values"].contains(&name.as_str()) {
            found.insert((name.clone(), field.to_string()));
        }
        collect_checksums(field, found);
    }
}

#[test]
fn equal_writes_leave_no_equal_checksum_in_two_signed_repositories() {
    let mut backups = [BackupFixture::new(), BackupFixture::new()];
    // Not even a shared signing key makes them equal.
    for name in ["keys/signing.key", "keys/signing.pub"] {
        fs::copy(backups[0].path(name), backups[1].path(name)).unwrap();
    }

    let [first, second] = backups.each_mut().map(|backup| {
        let (cluster, mut agents) = start_signing(backup);
        let has_hash = |object: &Value| object["hash_kv"]["hash"].is_string();
        let mut hashes = Vec::new();
        let write_until_hashed = || {
            let revision = archive_write(&cluster, &agents, "482913");
            hashes.push(cluster.hash_kv(revision)[0].0.to_string());
            hashes.len() > 2 && readable_objects(backup).iter().any(has_hash)
        };
        wait_until("a segment with a hash", write_until_hashed, || agents[0].log());
        assert!(save_through_agent(backup)["timelines"][0]["position"]["sum"].is_object());
        agents[0].kill();

        // The decryption key alone makes every comparison.
        let verified = backup.run_json(&["verify", "latest", "--level", "semantic"]);
        assert_eq!(verified["contents"]["hash_kv_matches"], true, "{verified:#}");
        backup.run(&["verify", "--stream", "--level", "semantic"]).assert_ok();
        let drill = backup.run_json(&["drill", "latest", "--warnings-ok"]);
        let checks = drill["scenarios"][0]["checks"].as_array().unwrap();
        let saved = checks.iter().find(|check| check["name"] == "hashkv.saved").unwrap();
        assert_eq!(saved["outcome"], "passed", "{drill:#}");

        let objects = Value::from(readable_objects(backup));
        assert!(objects.to_string().contains("hashkv.saved"), "the drill stored no report");
        for hash in hashes {
            assert!(!objects.to_string().contains(&hash), "{hash} is in {objects:#}");
        }
        let mut found = BTreeSet::new();
        collect_checksums(&objects, &mut found);
        found
    });

    assert_eq!(first.intersection(&second).next(), None);
    let names: BTreeSet<_> = first.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["crc32c", "hash", "values"].into());
    assert!(first.iter().all(|(_, value)| value.starts_with('"')), "{first:?}");
}

#[test]
fn manifest_shows_its_checksums_only_with_a_key() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_signing(&mut backup);
    archive_write(&cluster, &agents, "1");
    let hash = save_through_agent(&backup)["hash_kv"]["hash"].clone();
    assert!(hash.is_number());
    agents[0].kill();

    let [old, new] = ["keys/identity.txt", "new/identity.txt"].map(|name| backup.path(name));
    let signing_key = backup.path("keys/signing.key");
    backup.unset_env("ETCDR_IDENTITY");
    let shown_with = |variable: &str, file: &str| {
        let home = tempfile::tempdir().unwrap();
        let mut show = backup.command(&["snapshot", "show", "latest", "-o", "json"]);
        show.env(variable, file).env("HOME", home.path()).env_remove("XDG_STATE_HOME");
        let shown = etcdr_tests::process::run_to_exit(&mut show, &[]).assert_ok().json();
        shown["manifest"]["hash_kv"]["hash"].clone()
    };
    assert_eq!(shown_with("ETCDR_IDENTITY", &old), hash);
    let config = backup.path("signing.yaml");
    fs::write(&config, format!("repository: {{signing_key: {signing_key}}}")).unwrap();
    assert_eq!(shown_with("ETCDR_CONFIG", &config), hash);
    assert_eq!(shown_with("UNUSED", ""), Value::Null);
    let shown = backup.run(&["snapshot", "show", "latest"]).assert_ok().stdout_text();
    assert!(shown.contains("encrypted (pass --identity)"), "{shown}");

    backup.run(&["keygen", "--dir", "new"]).assert_ok();
    backup.run(&["key", "replace", "new/recipient.txt", "--signing-key", &signing_key]).assert_ok();
    let keys = ["--identity", &old, "--identity", &new, "--signing-key", &signing_key];
    backup.run(&[&["key", "rotate"], &keys[..]].concat()).assert_ok();
    assert_eq!(shown_with("ETCDR_IDENTITY", &new), hash);
    backup.run(&["verify", "--stream", "--level", "semantic", "--identity", &new]).assert_ok();
}

#[test]
fn timeline_survives_a_new_signing_key_and_only_a_lost_secret_ends_it() {
    let mut backup = BackupFixture::new();
    let (cluster, [one]) = start_signing(&mut backup);
    let mut agents = vec![one];
    let mut revisions = vec![archive_write(&cluster, &agents, "first key")];
    let rotate = || backup.run(&["keygen", "--dir", "keys", "--rotate-signing-key"]).assert_ok();

    // The restarted agent remembers the secret, and compares its snapshot with the last one.
    agents[0].kill();
    rotate();
    agents[0].start(&backup);
    revisions.push(archive_write(&cluster, &agents, "second key"));
    let manifest = save_through_agent(&backup);
    assert_eq!(manifest["lineage"]["checks"][0]["relation"], "continues", "{manifest:#}");
    assert_eq!(manifest["timelines"][0]["answer"], "contains", "{manifest:#}");
    // A host that still has the first key knows the only secret.
    let ids = readable_objects(&backup).into_iter().map(|it| match &it["checksums"] {
        Value::Null => it["secret"]["id"].clone(),
        checksums => checksums["secret"]["id"].clone(),
    });
    let ids: BTreeSet<_> = ids.filter_map(|id| id.as_str().map(str::to_owned)).collect();
    assert_eq!(ids.len(), 1, "{ids:?}");

    // An agent that has never had the first key learns the secret from the newer segments.
    let mut two = archiving_agent(&backup, "two", cluster.endpoint());
    two.config["repository"]["signing_key"] = backup.path("keys/signing.key").into();
    two.config["agent"]["state_dir"] = backup.path("two-state").into();
    two.write_config();
    agents[0].kill();
    two.start(&backup);
    let mut agents = [two];
    revisions.push(archive_write(&cluster, &agents, "another host"));
    assert_eq!(timeline_count(&backup), 1, "{}", agents[0].log());

    agents[0].kill();
    rotate();
    remove_tree(Path::new(&backup.path("two-state"))).unwrap();
    agents[0].start(&backup);
    let has_started = || is_writer(&agents[0]) && durable_revision(&agents[0]).is_some();
    wait_until("a new timeline", has_started, || agents[0].log());
    revisions.push(archive_write(&cluster, &agents, "lost secret"));
    assert_eq!(timeline_count(&backup), 2, "{}", agents[0].log());
    assert!(agents[0].log().contains("encrypted with another signing key"), "{}", agents[0].log());

    for revision in revisions {
        let receipt = restore_exact(&backup, &format!("@r{revision}"), &revision.to_string());
        assert_eq!(reported_hash_kv(&receipt), cluster.hash_kv(revision)[0]);
    }
    let list = backup.run_json(&["snapshot", "list"]);
    assert!(list["breaks"].as_array().is_none_or(Vec::is_empty), "{list:#}");
}

#[test]
fn standby_with_another_signing_key_warns_until_it_has_that_of_the_writer() {
    const CODE: &str = "stream.secret_unknown";

    let mut backup = BackupFixture::new();
    let (cluster, agents) = start_signing(&mut backup);
    archive_write(&cluster, &agents, "1");
    backup.run(&["keygen", "--dir", "other"]).assert_ok();

    let mut two = archiving_agent(&backup, "two", cluster.endpoint());
    two.config["agent"]["state_dir"] = backup.path("two-state").into();
    for (key, lacks_secret) in [("other/signing.key", true), ("keys/signing.key", false)] {
        two.config["repository"]["signing_key"] = backup.path(key).into();
        two.write_config();
        two.start(&backup);
        let status = two.wait_for_status("progress", |it| it["stream"]["durable"].is_number());
        let warnings = status["warnings"].as_array().unwrap();
        assert_eq!(warnings.iter().any(|it| it["code"] == CODE), lacks_secret, "{status:#}");
        two.kill();
    }
    assert_eq!(timeline_count(&backup), 1);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a test is at the edge, as cli is")]
fn timeline_with_plain_checksums_is_replaced_an_hour_after_the_agent_began_to_sign() {
    static MINUTES_AHEAD: AtomicI64 = AtomicI64::new(0);
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    archive_write(&cluster, &agents, "plain");
    agents[0].kill();

    let mut config = agents[0].config.clone();
    config["repository"]["signing_key"] = backup.path("keys/signing.key").into();
    config["agent"] = json!({ "state_dir": backup.path("one-state") });
    let config = etcdr_schemas::config::parse(config).unwrap();
    let settings = Settings { config, ..Settings::default() };

    let (durable, number) = (AtomicI64::new(0), AtomicI64::new(-1));
    let hear = |progress: ArchiveProgress| {
        number.store(progress.timeline.number.into(), Ordering::SeqCst);
        durable.store(progress.durable.0, Ordering::SeqCst);
    };
    let accounts = Accounts::default();
    let archiver = Archiver {
        settings: &settings,
        agent: "one",
        instance: "a test",
        clock: &|| Utc::now() + TimeDelta::minutes(MINUTES_AHEAD.load(Ordering::SeqCst)),
        others: &Vec::new,
        rank: &|| 0,
        heard_other: &|| (),
        may_begin: &|| async { true }.boxed(),
        take_base: &|| async { Ok(backup.save().parse().unwrap()) }.boxed(),
        prune: &|| async {}.boxed(),
        accounts: &|| accounts.seen(),
        compared: &|_| {},
        hear: &hear,
        report_lost: &|error| panic!("{error}"),
    };

    let (stop, stopped) = tokio::sync::watch::channel(false);
    let timeline_after_writes = |minute| {
        MINUTES_AHEAD.store(minute, Ordering::SeqCst);
        // The first write is the last one of a timeline that is due.
        for _ in 0..3 {
            cluster.put("/pin", "482913");
            let revision = cluster.revision();
            wait_until("the write", || durable.load(Ordering::SeqCst) >= revision, String::new);
        }
        number.load(Ordering::SeqCst)
    };
    let numbers = std::thread::scope(|scope| {
        // Dropping the sender stops the archiver, even if the test panics.
        let _stop = stop;
        let run = || {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.block_on(Box::pin(archiver.run_until_stopped(stopped, &|_| ())));
        };
        std::thread::Builder::new().stack_size(8 << 20).spawn_scoped(scope, run).unwrap();
        [0, 55, 61, 130].map(timeline_after_writes)
    });
    assert_eq!(numbers, [0, 0, 1, 1]);

    for object in readable_objects(&backup).iter().filter(|it| it["history"].is_string()) {
        let is_new = object["history"].as_str().unwrap().ends_with("-0001");
        assert_eq!(object["secret"].is_object(), is_new, "{object}");
        // An older version needs a number in a header, and a base in a record.
        let is_readable_before = object["sum"]["crc32c"].is_number() || object["base"].is_string();
        assert_eq!(is_readable_before, !is_new, "{object}");
    }
}
