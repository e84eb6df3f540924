//! Tests that the change archive is copied to a replica completely and promptly.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::s3::S3Server;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::{Value, json};

use crate::reported_hash_kv;
use crate::stream::{restore_exact, segment_keys, start_archiving, wait_for_archive};

/// Returns the age in seconds of the change archive in the replica, or `None` if the agent does not
/// report it yet.
fn replica_archive_age(agent: &Agent) -> Option<f64> {
    let (_, metrics) = agent.http_get("/metrics");
    let name = "etcdr_copy_stream_age_seconds{repository=\"second\"} ";
    metrics.lines().find_map(|line| line.strip_prefix(name)?.parse().ok())
}

/// Returns the latest archived revision in the replica.
fn last_copied_revision(backup: &BackupFixture) -> Option<i64> {
    let output = backup.run(&["stream", "status", "--repository", "second", "--output", "json"]);
    let status: Value = serde_json::from_slice(&output.stdout).ok()?;
    status["parts"].as_array()?.last()?["last"].as_i64()
}

/// Writes a key and waits until the change is archived. Returns the revision, and the hash and
/// compact revision that etcd reports for it.
fn put_and_archive(cluster: &Cluster, agents: &[Agent]) -> (i64, (u64, i64)) {
    cluster.ctl(&["put", "/a", "new"]);
    let revision = wait_for_archive(cluster, agents);
    (revision, cluster.hash_kv(revision)[0])
}

/// The agent must copy changes as they are archived, without waiting for the full comparison of the
/// repositories that runs every five minutes.
#[test]
#[ignore = "extended: slow"]
fn changes_reach_the_replica_within_seconds() {
    let mut s3 = S3Server::start();
    let mut backup = BackupFixture::new();
    let credentials = s3
        .env(&s3.address)
        .iter()
        .fold(String::new(), |text, (name, value)| format!("{text}{name}={value}\n"));
    std::fs::write(backup.path("second.env"), credentials).unwrap();

    let replicas = json!([{
        "name": "second", "url": s3.url(), "credentials_file": backup.path("second.env"),
    }]);
    let config = json!({ "repository": { "url": backup.repository }, "repositories": replicas });
    std::fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();
    backup.run(&["init", "--repository", "second", "--recipient", &backup.recipient()]).assert_ok();

    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["repositories"] = replicas;
        config["stream"]["pack"] = "3s".into();
    });

    for n in 0..3 {
        let (revision, hash) = put_and_archive(&cluster, &agents);
        wait_until(
            "it is copied",
            || last_copied_revision(&backup) >= Some(revision),
            || agents[0].log(),
        );
        let target = format!("copy{n}");
        let receipt = restore_exact(&backup, &format!("@r{revision}"), &target);
        assert_eq!(reported_hash_kv(&receipt), hash);
    }
    wait_until(
        "its age is told",
        || replica_archive_age(&agents[0]).is_some_and(|age| age < 10.0),
        || agents[0].http_get("/metrics").1,
    );

    // While the replica is unreachable, the agent merges the short segments and deletes them.
    s3.stop();
    let pack_count = segment_keys(&backup, "packs").len();
    wait_until(
        "more packs",
        || {
            put_and_archive(&cluster, &agents);
            segment_keys(&backup, "packs").len() > pack_count + 1
        },
        || agents[0].log(),
    );
    agents[0].wait_for_log(wording("log.archive-copy-delayed"));

    s3.restart();
    let (revision, hash) = put_and_archive(&cluster, &agents);
    wait_until(
        "all of it is copied",
        || last_copied_revision(&backup) >= Some(revision),
        || agents[0].log(),
    );

    agents[0].kill();
    remove_tree(backup.object_path("default")).unwrap();
    let dir = backup.path("from-second");
    let flags = ["--data-dir", &dir, "--name", "m0", "--bump-revision", "0"];
    let source_flags = ["--initial-cluster", "m0=http://127.0.0.1:2380", "--repository", "second"];
    let receipt = backup.run_json(&[&["restore", "now"], &flags[..], &source_flags].concat());
    assert_eq!(reported_hash_kv(&receipt), hash);
}

#[test]
fn corrupt_segment_is_reported_and_the_others_are_copied() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    for _ in 0..4 {
        put_and_archive(&cluster, &agents);
    }
    agents[0].kill();

    let segment_keys = segment_keys(&backup, "live");
    let corrupt_file = backup.object_path(&segment_keys[1]);
    let mut bytes = std::fs::read(&corrupt_file).unwrap();
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    std::fs::write(&corrupt_file, bytes).unwrap();

    let replica_url = format!("file://{}", backup.path("second"));
    backup.run(&["init", "--repository", &replica_url, "--no-encryption"]).assert_ok();
    let output = backup.run(&["copy", "--all", "--to", &replica_url]).assert_code(20);
    assert!(
        output.stdout_text().contains(&wording_with("copy.segment-damaged", &[&segment_keys[1]])),
        "{output:?}"
    );

    let is_in_replica = |key: &String| PathBuf::from(backup.path("second")).join(key).exists();
    let copied: Vec<_> = segment_keys.iter().filter(|key| is_in_replica(key)).collect();
    assert_eq!(copied.len(), segment_keys.len() - 1, "{copied:?}");
}
