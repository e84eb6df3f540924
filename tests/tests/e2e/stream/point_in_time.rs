//! A point in time can be drilled, verified, inspected and held like a snapshot.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::process::{CommandOutput, run_to_exit};
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use etcdr_tests::workload::Rng;
use serde_json::Value;

use super::retention::FutureClock;
use super::stored_segments::build_merged_archive;
use super::{
    archiving_agent, durable_revision, is_writer, restore_exact, segment_keys, wait_for_archive,
    wait_for_next_flush, write_changes,
};
use crate::reported_hash_kv;
use crate::snapshot_save::member_consistency::{
    inconsistent_member_id, start_inconsistent_cluster,
};
use crate::snapshot_save::without_quorum::leader_index;

/// Runs a drill that must pass, and returns the report of its first scenario.
#[track_caller]
fn assert_drill_passes(backup: &BackupFixture, args: &[&str]) -> Value {
    let report = backup.run_json(&[&["drill"], args].concat());
    assert_eq!(report["verdict"], "proven", "{report:#}");
    let scenario = report["scenarios"][0].clone();
    let checks = scenario["checks"].as_array().unwrap();
    let hashes = checks.iter().filter(|check| check["name"] == "hashkv.saved");
    // There are two hash checks: the rebuilt database against the member's hash, and the restored
    // database against the rebuilt one.
    assert_eq!(hashes.filter(|check| check["outcome"] == "passed").count(), 2, "{scenario:#}");
    scenario
}

#[test]
fn drill_counts_only_the_archived_changes_that_it_restored() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = super::start_archiving(&mut backup, |_| ());
    backup.set_env("ETCD_BIN_DIR", &versions::newest().dir.display().to_string());
    (0..3).for_each(|value| cluster.put("/late", value.to_string()));
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let drill = |name: &str, code: i32| {
        let report = backup.run(&["drill", name, "-o", "json"]).assert_code(code).json();
        report["scenarios"][0]["rpo"]["revisions_behind"].as_i64()
    };
    assert_eq!(drill("now", 0), Some(0));

    for key in [segment_keys(&backup, "live"), segment_keys(&backup, "packs")].concat() {
        let path = backup.object_path(&key);
        let mut bytes = std::fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&path, bytes).unwrap();
    }
    assert_eq!(drill("latest", 0), Some(3));
    assert_eq!(drill("now", 20), None);
}

#[test]
#[ignore = "extended: slow"]
fn point_in_time_is_drilled_verified_and_inspected_like_snapshot() {
    let (mut backup, cluster, last) = build_merged_archive();
    backup.set_env("ETCD_BIN_DIR", &versions::newest().dir.display().to_string());

    let name = format!("@r{}", last - 3);
    let scenario = assert_drill_passes(&backup, &[&name]);
    assert_eq!(scenario["snapshot"]["moment"], name.as_str());
    assert_eq!(scenario["snapshot"]["revision"], last - 3);
    let periods = backup.run_json(&["timeline"])["periods"].clone();
    assert_eq!(periods[0]["drilled"], serde_json::json!([last - 3]), "{periods:#}");

    // A random drill reports the point in time that it chose, so that the drill can be repeated.
    let scenario = assert_drill_passes(&backup, &["--random"]);
    let point_in_time = scenario["snapshot"]["moment"].as_str().unwrap().to_owned();
    assert!(point_in_time.starts_with("@20"), "{scenario:#}");
    let again = assert_drill_passes(&backup, &[&point_in_time]);
    assert_eq!(again["snapshot"]["revision"], scenario["snapshot"]["revision"]);

    // Agents select the same kind of drill by its scenario name.
    let scenario = assert_drill_passes(&backup, &["--scenario", "random-second"]);
    assert!(scenario["snapshot"]["moment"].as_str().unwrap().starts_with("@20"), "{scenario:#}");

    let text = backup.run(&["drill", &name]).assert_ok().stdout_text();
    assert!(text.contains(&wording_with("drill.point-in-time", &[&name])), "{text}");
    let fault_drill = backup.run_json(&["drill", &name, "--break", "row-removed"]);
    assert_eq!(fault_drill["ok"], true, "{fault_drill:#}");

    // An uncovered revision is an error, not a failed drill. `--snapshot-only` ignores the archive.
    backup.run(&["drill", &format!("@r{}", last + 9)]).assert_code(21);
    let snapshot_drill = backup.run_json(&["drill", &name, "--snapshot-only"]);
    assert!(snapshot_drill["scenarios"][0]["snapshot"]["moment"].is_null(), "{snapshot_drill:#}");

    let verified = backup.run_json(&["verify", "now", "--level", "semantic"]);
    assert_eq!((&verified["revision"], &verified["ok"]), (&last.into(), &true.into()));
    let contents = &verified["contents"];
    assert_eq!(reported_hash_kv(contents), cluster.hash_kv(last)[0], "{verified:#}");
    backup
        .run(&["verify", &name, "--level", "object"])
        .assert_code(2)
        .assert_stderr("verify --stream");

    let inspected = backup.run_json(&["inspect", &name]);
    assert_eq!(inspected["status"]["revision"], last - 3, "{inspected:#}");
    assert_eq!(inspected["subject"], name.as_str());
}

#[test]
#[ignore = "extended: slow"]
fn held_point_in_time_survives_pruning() {
    let (backup, cluster, last) = build_merged_archive();
    let packs = segment_keys(&backup, "packs");
    let short_segments = segment_keys(&backup, "live");
    let first_revision = |key: &str| -> i64 {
        key.rsplit('/').next().unwrap().split('.').next().unwrap().parse().unwrap()
    };
    let held_revision = first_revision(&packs[1]);
    let name = format!("@r{held_revision}");
    let live_hash = cluster.hash_kv(held_revision)[0];

    // Placing a hold needs no decryption key.
    let run_without_key = |args: &[&str]| {
        let mut command = backup.command(args);
        run_to_exit(command.env_remove("ETCDR_IDENTITY"), &[])
    };
    run_without_key(&["snapshot", "hold", &name, "--reason", "an incident"]).assert_ok();
    let listed = backup.run_json(&["snapshot", "list"]);
    let hold_reason = listed["snapshots"][0]["held"].as_str().unwrap().to_owned();
    assert!(hold_reason.contains(&wording_with("hold.up-to", &[&name])), "{listed:#}");

    // Compact the older revisions, take a snapshot, and archive one more change.
    let compacted = first_revision(short_segments.last().unwrap()) - 1;
    cluster.ctl(&["compaction", &compacted.to_string()]);
    backup.save();
    let mut agents = [archiving_agent(&backup, "another", cluster.endpoint())];
    agents[0].start(&backup);
    cluster.ctl(&["put", "/later", "1"]);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    // A month later, all of these changes have expired.
    let later = FutureClock::new(&backup, 30);
    later.save(&backup);
    let prune = |extra_args: &[&str]| {
        later.run(&backup, &[&["prune", "--keep-last", "1"], extra_args].concat()).assert_ok()
    };
    let text = prune(&["--dry-run"]).stdout_text();
    assert!(text.contains(wording("prune.segments-held")), "{text}");
    assert_eq!(segment_keys(&backup, "packs"), packs);

    prune(&[]);
    assert_eq!(segment_keys(&backup, "packs"), packs[..2]);
    let newest: Vec<_> =
        segment_keys(&backup, "live").iter().map(|key| first_revision(key)).collect();
    assert_eq!(newest, [last + 1]);
    assert_eq!(reported_hash_kv(&restore_exact(&backup, &name, "held")), live_hash);
    dry_run_restore(&backup, &format!("@r{}", compacted - 1)).assert_code(21);
    let periods = backup.run_json(&["timeline"])["periods"].clone();
    assert_eq!(periods[0]["held"], serde_json::json!([held_revision]), "{periods:#}");

    // The changes pruned after the held revision are not reported as corruption.
    let report = backup.run_json(&["verify", "--stream", "--level", "content"]);
    assert_eq!(report["ok"], true, "{report:#}");

    run_without_key(&["snapshot", "hold", &name, "--release"]).assert_ok();
    // The snapshot is again listed as held by the change archive itself.
    let listed = backup.run(&["snapshot", "list", "--output", "json"]).stdout_text();
    assert!(listed.contains(wording("hold.archive-base")), "{listed}");
    prune(&[]);
    assert_eq!(segment_keys(&backup, "packs"), Vec::<String>::new());
    let report = backup.run_json(&["verify", "--stream", "--level", "content"]);
    assert_eq!(report["ok"], true, "{report:#}");

    // Without the deletion log, the pruned segments are reported as missing.
    for log_key in backup.object_keys().iter().filter(|key| key.starts_with("default/pruned/")) {
        std::fs::remove_file(backup.object_path(log_key)).unwrap();
    }
    backup
        .run(&["verify", "--stream", "--level", "manifest"])
        .assert_code(20)
        .assert_stderr("stream.hole");
    dry_run_restore(&backup, &name).assert_code(21);
}

fn dry_run_restore(backup: &BackupFixture, name: &str) -> CommandOutput {
    backup.run(&["restore", name, "--data-dir", &backup.path("none"), "--name", "m0", "--dry-run"])
}

#[test]
#[ignore = "extended: slow"]
fn verify_reports_member_with_hash_mismatch() {
    let version = versions::newest();
    let mut backup = BackupFixture::new();
    let cluster = start_inconsistent_cluster(&mut backup, version);
    let dissenter = inconsistent_member_id(&cluster);

    // The leader's agent yields to other agents. There are none here, so it must not wait forever.
    let leader = leader_index(&cluster);
    let endpoint = &cluster.endpoints[if leader == 2 { 0 } else { leader }];
    let mut agents = [archiving_agent(&backup, "one", endpoint)];
    agents[0].start(&backup);
    wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());

    // Wait for the `stream.prove` interval, after which the agent compares the members' hashes.
    std::thread::sleep(std::time::Duration::from_secs(2));
    cluster.ctl(&["put", "/a", "1"]);
    wait_for_archive(&cluster, &agents);

    let report = backup.run_json(&["verify", "--stream", "--level", "manifest"]);
    let findings = report["findings"].as_array().unwrap();
    let finding = findings.iter().find(|finding| finding["code"] == "stream.dissent");
    let message = finding.unwrap_or_else(|| panic!("{report:#}"))["message"].as_str().unwrap();
    assert!(message.contains(&wording_with("stream.source-mismatch", &[&dissenter])), "{message}");
}

/// A transaction's outcome depends on the member's data, so an inconsistent member keeps diverging.
#[test]
#[ignore = "extended: slow"]
fn agent_on_inconsistent_member_archives_majority_data() {
    assert_majority_is_archived(|_, _| {}, |stream| stream["prove"] = "6s".into());
}

/// After a full comparison that found no mismatch, saves compare only cached hashes for a day.
#[test]
#[ignore = "extended: slow"]
fn outvoted_member_is_not_the_source_of_the_next_base_snapshot() {
    let compare_without_it = |backup: &mut BackupFixture, cluster: &mut Cluster| {
        cluster.kill_member(2);
        // If that member was the leader, a write fails until the next election.
        let put = || cluster.ctl_at(&cluster.endpoints[0], &["put", "/elected", "1"]);
        wait_until("a leader", || put().code == 0, || put().stderr);
        backup.use_cluster(cluster);
        backup.run(&["snapshot", "save", "--warnings-ok"]).assert_ok();
        cluster.start_member(2);
    };
    assert_majority_is_archived(compare_without_it, |stream| stream["prove"] = "6s".into());
}

/// The witness member reveals the different changes long before the next hash comparison.
#[test]
#[ignore = "extended: slow"]
fn witness_member_detects_diverging_changes() {
    let configure = |stream: &mut Value| {
        (stream["prove"], stream["witness"]) = ("24h".into(), true.into());
    };
    assert_majority_is_archived(|_, _| {}, configure);
}

/// Runs an agent on the inconsistent member, and checks that restores yield the majority's data.
fn assert_majority_is_archived(
    prepare: fn(&mut BackupFixture, &mut Cluster),
    configure: fn(&mut Value),
) {
    let mut backup = BackupFixture::new();
    let mut cluster = start_inconsistent_cluster(&mut backup, versions::newest());
    prepare(&mut backup, &mut cluster);
    let mut agents = [archiving_agent(&backup, "one", &cluster.endpoints[2])];
    agents[0].config["agent"]["takeover"] = "10s".into();
    configure(&mut agents[0].config["stream"]);
    agents[0].write_config();
    agents[0].start(&backup);
    wait_until("it writes", || is_writer(&agents[0]), || agents[0].log());

    let txn = b"value(\"/a\") = \"agreed\"\n\nput /b right\n\nput /b wrong\n\n";
    cluster.ctl_with_stdin(&["txn"], txn);
    let divergent_revision = cluster.revision();
    wait_for_archive(&cluster, &agents);

    let timeline_count =
        || backup.run_json(&["stream", "status"])["parts"].as_array().unwrap().len();
    let put = || cluster.put("/later", "1");
    wait_until(
        "a new history",
        || {
            put();
            timeline_count() == 2
        },
        || agents[0].log(),
    );

    put();
    let last = wait_for_archive(&cluster, &agents);
    agents[0].wait_for_log(wording("stream.member-mismatch"));
    for (name, revision) in
        [("now", last), (&format!("@r{divergent_revision}"), divergent_revision)]
    {
        let receipt = restore_exact(&backup, name, &revision.to_string());
        assert_eq!(reported_hash_kv(&receipt), cluster.hash_kv(revision)[0], "{name}");
    }
}

/// Returns the revisions for which the headers of the short segments record a member's HashKV.
fn hashed_revisions(backup: &BackupFixture) -> Vec<i64> {
    let hashed_revision = |key: &String| {
        let bytes = std::fs::read(backup.object_path(key)).unwrap();
        let line = bytes.split(|byte| *byte == b'\n').nth(1).unwrap();
        serde_json::from_slice::<Value>(line).unwrap()["hash_kv"]["revision"].as_i64()
    };
    segment_keys(backup, "live").iter().filter_map(hashed_revision).collect()
}

#[test]
#[ignore = "extended: slow"]
fn cached_compaction_hashes_verify_change_archive() {
    for version in versions::versions() {
        let mut backup = BackupFixture::new();
        let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
        cluster.put("/a", "1");
        backup.use_cluster(&cluster);
        let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
        agents[0].config["stream"]["prove"] = "1h".into();
        agents[0].write_config();
        agents[0].start(&backup);
        wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());

        let mut rng = Rng(5);
        let mut compacted = Vec::new();
        for _ in 0..4 {
            write_changes(&cluster, &mut rng, 8);
            compacted.push(wait_for_archive(&cluster, &agents) - 3);
            cluster.ctl(&["compaction", &compacted[compacted.len() - 1].to_string()]);
            wait_for_next_flush(&agents[0]);
        }
        cluster.put("/after", "it");
        wait_for_archive(&cluster, &agents);

        // The newest compaction's hash is not cached, and etcd before 3.5.10 caches none.
        let cached = if version.number >= (3, 5, 10) { &compacted[..3] } else { &[] };
        let hashed = hashed_revisions(&backup);
        let name = version.text();
        assert!(
            cached.iter().all(|revision| hashed.contains(revision)),
            "{name}: {hashed:?}, {compacted:?}"
        );
        assert_eq!(hashed.len(), cached.len(), "{name}: {hashed:?}");

        let report = backup.run_json(&["verify", "--stream", "--level", "semantic"]);
        assert_eq!(report["ok"], true, "{name}: {report:#}");
        assert_eq!(report["proven"][0].as_i64(), hashed.last().copied(), "{name}: {report:#}");
    }
}

#[test]
#[ignore = "extended: slow"]
fn separate_restores_of_same_point_in_time_have_same_content() {
    let (backup, _, last) = build_merged_archive();
    let content_hash = |name: &str, target_name| {
        restore_exact(&backup, name, target_name)["plan"]["content_sha256"].clone()
    };
    let now = content_hash("now", "now");
    assert_eq!(content_hash(&format!("@r{last}"), "again"), now);
    assert_ne!(content_hash(&format!("@r{}", last - 1), "before"), now);

    // The revisions that were omitted while building the database are not reported as zero.
    let dir = backup.path("raised");
    let output = backup.run(&["restore", "now", "--data-dir", &dir, "--name", "m0", "--wide"]);
    let text = output.assert_ok().stdout_text();
    assert!(text.contains(&wording_with("restore.history-dropped", &[&last])), "{text}");
    assert!(!text.contains(&wording_with("restore.revisions-dropped", &[&0])), "{text}");
}
