//! A save compares the members' hashes without putting undue load on them.
//!
//! A full HashKV blocks writes, so it runs only once a day or on request. Other saves compare the
//! hashes that etcd caches at each compaction. The tests count HashKV requests with etcd's metrics.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::wording::wording;
use serde_json::Value;

use super::member_consistency::{saved_value, start_inconsistent_cluster};
use crate::stream::etcd_load::{computed_hashes, put_values};

/// Writes and compacts twice, so that etcd caches a hash that was computed against a previous
/// compaction. Returns both compact revisions.
fn compact_twice(cluster: &Cluster) -> Vec<i64> {
    let mut revisions = Vec::new();
    for round in 0..2 {
        for number in 0..5 {
            cluster.put("/a", format!("{round} {number}"));
        }
        let revision = cluster.revision() - 2;
        // `--physical` returns once this member has cached the hash. The other members may lag.
        cluster.ctl(&["compact", &revision.to_string(), "--physical"]);
        revisions.push(revision);
    }

    // A member that has yet to apply the second compaction would compute the hash instead.
    let finished = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count";
    let have_compacted =
        || (0..cluster.members.len()).all(|member| cluster.metric(member, finished, &[]) >= 2.0);
    etcdr_tests::fleet::wait_until("all have compacted", have_compacted, String::new);

    let has_cached_hash = |endpoint: &String| {
        let args = ["endpoint", "hashkv", "--rev", &revisions[0].to_string()];
        cluster.ctl_at(endpoint, &args).code == 0
    };
    let all_have_cached_hash = || cluster.endpoints.iter().all(has_cached_hash);
    etcdr_tests::fleet::wait_until("all keep the hash", all_have_cached_hash, String::new);
    revisions
}

/// Returns the number of HashKV requests that each member has received.
fn hash_request_counts(cluster: &Cluster) -> Vec<f64> {
    let count = |member| cluster.metric(member, "grpc_server_started_total", &["\"HashKV\""]);
    (0..cluster.members.len()).map(count).collect()
}

/// Takes a snapshot, and returns its manifest.
fn save(backup: &BackupFixture, extra_args: &[&str]) -> Value {
    let report =
        backup.run(&[&["snapshot", "save", "-o", "json"], extra_args].concat()).assert_ok().json();
    etcdr_tests::backup::assert_matches_schema(&report);
    report["manifest"].clone()
}

#[test]
#[ignore = "extended: slow"]
fn only_first_save_compares_in_full_and_manifest_records_the_method() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    let revisions = compact_twice(&cluster);
    backup.use_cluster(&cluster);

    let before = hash_request_counts(&cluster);
    let first = save(&backup, &[]);
    assert_eq!(first["agreement"]["how"], "full", "{first}");
    assert_eq!(first["hash_kv"]["agreed"].as_array().unwrap().len(), 3, "{first}");
    assert_eq!(first["agreement"]["last_full"]["snapshot"], first["id"], "{first}");
    let after = hash_request_counts(&cluster);
    assert!(before.iter().zip(&after).all(|(before, after)| *after == before + 1.0), "each once");

    let second = save(&backup, &[]);
    let agreement = &second["agreement"];
    assert_eq!(agreement["how"], "cached", "{second}");
    assert!(
        agreement["reason"].to_string().contains(wording("save.last-comparison-too-old")),
        "{second}"
    );
    assert!(second.get("hash_kv").is_none(), "{second}");
    assert_eq!(agreement["last_full"]["snapshot"], first["id"], "{second}");
    let compared = &agreement["compared"];
    assert_eq!(compared["revision"], revisions[0], "what is kept, and not computed: {second}");
    assert_eq!(compared["agreed"].as_array().unwrap().len(), 3, "{second}");
    assert!(agreement.get("computed").is_none(), "{second}");

    let id = second["id"].as_str().unwrap();
    let verified = backup.run_json(&["verify", id, "--level", "semantic"]);
    assert_eq!(verified["contents"]["hash_kv_matches"], Value::Null, "{verified}");

    let text = backup.run(&["snapshot", "show", id]).assert_ok().stdout_text();
    let row = text.lines().find(|line| line.starts_with(wording("show.members-compared"))).unwrap();
    assert!(
        row.contains(wording("show.last-full-comparison"))
            && row.contains(first["id"].as_str().unwrap()),
        "{row}"
    );
    backup.run(&["audit", "--level", "manifest"]).assert_ok();

    for (method, has_hash) in [("full", true), ("cached", false), ("none", false)] {
        let manifest = save(&backup, &["--agreement", method]);
        assert_eq!(manifest["agreement"]["how"], method, "{manifest}");
        assert_eq!(manifest.get("hash_kv").is_some(), has_hash, "{manifest}");
    }
}

#[test]
#[ignore = "extended: slow"]
fn restarted_members_compute_their_hash_only_once() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    let revisions = compact_twice(&cluster);
    backup.use_cluster(&cluster);
    let first = save(&backup, &[]);

    let members = cluster.members.clone();
    drop(cluster);
    let cluster = Cluster::from_members(versions::newest(), members, ClusterSettings::default());
    backup.use_cluster(&cluster);

    // The next save looks up the latest snapshot, and snapshots from the same second have no order.
    std::thread::sleep(std::time::Duration::from_secs(1));
    let after_restart = save(&backup, &[]);
    let agreement = &after_restart["agreement"];
    assert_eq!(agreement["how"], "cached", "{after_restart}");
    assert_eq!(agreement["compared"]["revision"], revisions[1], "{after_restart}");
    assert_eq!(agreement["compared"]["agreed"].as_array().unwrap().len(), 3, "{after_restart}");
    assert_eq!(agreement["computed"]["members"].as_array().unwrap().len(), 3, "{after_restart}");

    let before = hash_request_counts(&cluster);
    let again = save(&backup, &[]);
    assert_eq!(again["agreement"]["how"], "none", "{again}");
    assert_eq!(again["agreement"]["computed"], agreement["computed"], "{again}");
    assert_eq!(again["agreement"]["last_full"]["snapshot"], first["id"], "{again}");
    assert_eq!(hash_request_counts(&cluster), before, "nobody computes");
}

#[test]
#[ignore = "extended: slow"]
fn cached_comparison_computes_no_hash_that_exceeds_max_stall_unless_requested() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    put_values(&cluster, 10, 1_000_000);
    compact_twice(&cluster);
    backup.use_cluster(&cluster);
    let file = backup.path("short.yaml");
    std::fs::write(&file, "agreement: {max_stall: 1ms}\n").unwrap();

    let before = computed_hashes(&cluster);
    let cached = save(&backup, &["--config", &file]);
    assert_eq!(cached["agreement"]["compared"]["agreed"].as_array().unwrap().len(), 3, "{cached}");
    assert!(computed_hashes(&cluster) <= before);

    // A restart empties the caches.
    let members = cluster.members.clone();
    drop(cluster);
    let cluster = Cluster::from_members(versions::newest(), members, ClusterSettings::default());
    backup.use_cluster(&cluster);

    let before = computed_hashes(&cluster);
    let skipped = save(&backup, &["--config", &file]);
    assert_eq!(skipped["agreement"]["how"], "none", "{skipped}");
    assert!(computed_hashes(&cluster) <= before);

    let requested = save(&backup, &["--config", &file, "--agreement", "cached"]);
    assert_eq!(requested["agreement"]["how"], "cached", "{requested}");
    assert!(computed_hashes(&cluster) > before);
}

#[test]
#[ignore = "extended: needs several etcd versions"]
fn members_without_cached_hashes_are_compared_once_a_day() {
    let version = versions::oldest();
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(version, 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);
    assert_eq!(save(&backup, &[])["agreement"]["how"], "full");

    let before = hash_request_counts(&cluster);
    let second = save(&backup, &[]);
    assert_eq!(second["agreement"]["how"], "none", "{second}");
    assert!(second["agreement"]["reason"].to_string().contains("3.5.10"), "{second}");
    assert_eq!(hash_request_counts(&cluster), before);

    // With `full_every: 0`, every save compares in full.
    let file = backup.path("often.yaml");
    std::fs::write(&file, "agreement: {full_every: 0}\n").unwrap();
    assert_eq!(save(&backup, &["--config", &file])["agreement"]["how"], "full");
}

#[test]
#[ignore = "extended: slow"]
fn cached_hashes_reveal_inconsistent_member() {
    let version = versions::newest();
    let mut backup = BackupFixture::new();
    let cluster = start_inconsistent_cluster(&mut backup, version);
    for key in ["/x", "/y"] {
        let revision = cluster.revision().to_string();
        cluster.put(key, "1");
        cluster.ctl(&["compact", &revision, "--physical"]);
    }
    backup.use_cluster(&cluster);

    let save = ["snapshot", "save", "--agreement", "cached", "-o", "json"];
    let reports_mismatch = || {
        let report = backup.run(&save).json();
        report["manifest"]["agreement"]["compared"]["dissented"].is_array()
    };
    etcdr_tests::fleet::wait_until("all keep the hash", reports_mismatch, String::new);

    let dissenter = &cluster.endpoints[2];
    let output = backup.run(&[&save[..], &["--endpoints", dissenter]].concat()).assert_code(3);
    let report = output.assert_stderr(wording("save.hash-mismatch")).json();
    let compared = &report["manifest"]["agreement"]["compared"];
    assert_eq!(compared["agreed"].as_array().unwrap().len(), 2, "{report}");
    assert_eq!(compared["dissented"].as_array().unwrap().len(), 1, "{report}");
    assert!(report["manifest"].get("hash_kv").is_none(), "{report}");
    assert_eq!(saved_value(&backup, &report), "agreed", "the majority is saved");

    // After a mismatch, every save compares in full by default until the members agree again.
    let auto = ["snapshot", "save", "-o", "json"];
    for _ in 0..2 {
        let report = backup.run(&auto).assert_code(3).json();
        assert_eq!(report["manifest"]["agreement"]["how"], "full", "{report}");
    }
}

/// A restored cluster is in this state until its first write.
fn cluster_that_is_compacted_at_its_current_revision_is_hashed(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    backup.use_cluster(&cluster);
    cluster.ctl(&["put", "/kept", "1"]);
    for last_write in [&["put", "/a", "1"][..], &["put", "/a", "2"], &["del", "/a"]] {
        cluster.ctl(last_write);
        cluster.ctl(&["compact", &cluster.revision().to_string(), "--physical"]);
        let manifest = save(&backup, &["--agreement", "full"]);
        assert_eq!(manifest["hash_kv"]["revision"], cluster.revision(), "{manifest:#}");
        backup.run(&["verify", "latest", "--level", "semantic"]).assert_ok();
    }
}
etcdr_tests::test_each_version!(cluster_that_is_compacted_at_its_current_revision_is_hashed);
