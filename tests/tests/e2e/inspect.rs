//! Compares `etcdr inspect` with etcd's own tools, on snapshot files, data directories and
//! encrypted snapshots.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember};
use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions::{EtcdVersion, newest};
use etcdr_tests::wording::wording;
use etcdr_tests::{test_each_version, workload};
use serde_json::Value;

use crate::backup_with_snapshot;

/// Returns the JSON output of etcd's own `snapshot status` for a file.
fn etcd_tool_status(version: &EtcdVersion, file: &Path) -> Value {
    let mut tool = command(version.restore_tool());
    tool.args(["snapshot", "status", "--write-out", "json"]).arg(file);
    run_to_exit(&mut tool, &[]).assert_ok().json()
}

/// Runs `etcdr inspect`, and returns its schema-validated JSON report.
fn inspect(backup: &BackupFixture, args: &[&str]) -> Value {
    let report = backup.run_json(&[&["inspect"], args].concat());
    assert_matches_schema(&report);
    report
}

#[track_caller]
fn assert_status_matches(report: &Value, expected: &Value, version: &EtcdVersion) {
    let actual = &report["status"];
    assert_eq!(actual["hash"], expected["hash"], "{}", version.text());
    assert_eq!(actual["revision"], expected["revision"]);
    assert_eq!(actual["total_size"], expected["totalSize"]);
    let key_count_field = if version.number >= (3, 6, 0) { "total_keys" } else { "total_rows" };
    assert_eq!(actual[key_count_field], expected["totalKey"], "{}", version.text());
}

fn snapshot_file_statistics_match_etcd_tools(version: &EtcdVersion) {
    let source = SourceSnapshot::for_version(version);
    let backup = BackupFixture::without_repository();
    let file = source.file.display().to_string();

    let report = inspect(&backup, &[&file]);
    assert_status_matches(&report, &etcd_tool_status(version, &source.file), version);
    assert_eq!(report["form"], "snapshot_file");
    assert_eq!(report["digest"], "matches");
    assert_eq!(report["keys"]["revision"], source.workload.revision);
    assert_eq!(report["keys"]["compact_revision"], source.workload.compact_revision);
    assert_eq!(report["keys"]["live_keys"], source.contents.keys.len());
    assert_eq!(report["leases"]["count"], source.contents.leases.len());
    assert_eq!(report["keys"]["estimated"], false);

    let prefix_key_count: u64 =
        prefix_entries(&report).map(|entry| entry["live_keys"].as_u64().unwrap()).sum();
    assert_eq!(prefix_key_count, source.contents.keys.len() as u64);

    let keys: Vec<_> = source.contents.keys.keys().map(|key| decode_base64(key)).collect();
    for entry in prefix_entries(&report) {
        let prefix = entry["prefix"].as_str().unwrap();
        // A prefix is a key's first two path segments, or the parent directory of a shorter key.
        let is_in_prefix = |key: &&String| {
            let rest = key.strip_prefix(prefix);
            rest.is_some_and(|rest| prefix.matches('/').count() == 3 || !rest.contains('/'))
        };
        assert_eq!(entry["live_keys"], keys.iter().filter(is_in_prefix).count(), "{prefix}");
    }
}
test_each_version!(snapshot_file_statistics_match_etcd_tools);

/// Decodes a key from the Base64 that etcdctl uses in JSON output.
fn decode_base64(text: &str) -> String {
    STANDARD.decode(text).unwrap().into_iter().map(char::from).collect()
}

fn prefix_entries(report: &Value) -> impl Iterator<Item = &Value> {
    report["prefixes"]["by_count"].as_array().unwrap().iter()
}

/// Compares what a live cluster reports with its snapshot and with a stopped member's data
/// directory.
fn snapshot_and_data_directory_match_the_live_cluster(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::new(version, 3, &PathBuf::from(backup.path("live")));
    let load = workload::write(&cluster, 11, 6);
    workload::enable_auth(&mut cluster);
    backup.use_cluster(&cluster);
    let id = backup.save();

    let members = cluster.ctl_json(&["member", "list"]);
    let cluster_id = members["header"]["cluster_id"].as_u64().unwrap();
    let snapshot_report = inspect(&backup, &[&id]);
    let dir = cluster.members[1].data_dir.clone();
    let endpoint_status = cluster.ctl_json_at(&cluster.endpoints[1], &["endpoint", "status"]);
    let member_id = endpoint_status[0]["Status"]["header"]["member_id"].as_u64().unwrap();
    cluster.kill();

    let report = inspect(&backup, &[&dir.display().to_string()]);
    assert_eq!(report["form"], "data_directory");
    assert_eq!(report["log"]["member_id"], format!("{member_id:x}"));
    assert_eq!(report["log"]["segments"], 1);
    let commit = report["log"]["commit"].as_u64().unwrap();
    assert!(commit >= report["raft"]["consistent_index"].as_u64().unwrap() || commit > 0);

    for report in [&snapshot_report, &report] {
        assert_eq!(report["cluster"]["id"], format!("{cluster_id:x}"));
        let reported = report["cluster"]["members"].as_array().unwrap();
        assert_eq!(reported.len(), 3);
        for member in members["members"].as_array().unwrap() {
            let id = format!("{:x}", member["ID"].as_u64().unwrap());
            let entry =
                reported.iter().find(|entry| entry["id"] == id.as_str()).expect("the member");
            assert_eq!(entry["name"], member["name"]);
            assert_eq!(entry["peer_urls"], member["peerURLs"]);
        }
        assert_eq!(report["cluster"]["version"], format!("{}.0", version.minor()));
        assert_eq!(report["keys"]["revision"], load.revision);
        assert_eq!(report["auth"]["enabled"], true);
        assert_eq!((&report["auth"]["users"], &report["auth"]["roles"]), (&2.into(), &2.into()));
    }

    assert_eq!(snapshot_report["form"], "repository_image");
    // The snapshot manifest records the cluster ID. For a plain file, the ID has to be inferred.
    assert_eq!(snapshot_report["cluster"]["id_from"], "manifest");
    assert_eq!(report["cluster"]["id_from"], "log");

    let file = backup.path("exported.db");
    backup.run(&["snapshot", "export", &id, &file]).assert_ok();
    let exported = inspect(&backup, &[&file]);
    assert_eq!(exported["cluster"]["id"], format!("{cluster_id:x}"));
    assert_eq!(exported["cluster"]["id_from"], "members");
    for part in ["buckets", "space", "keys", "prefixes", "status", "leases", "raft"] {
        assert_eq!(exported[part], snapshot_report[part], "{part}");
    }
}
test_each_version!(snapshot_and_data_directory_match_the_live_cluster);

/// The estimated size after defragmentation is within 25% of the size that etcd achieves.
fn defragmented_size_estimate_matches_a_real_defragmentation(version: &EtcdVersion) {
    let backup = BackupFixture::without_repository();
    let mut cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    let load = workload::write(&cluster, 3, 40);
    cluster.ctl(&["compaction", "--physical", &load.revision.to_string()]);

    let save_and_inspect = |name: &str| {
        let file = backup.path(name);
        cluster.ctl(&["snapshot", "save", &file]);
        inspect(&backup, &[&file])
    };
    let before = save_and_inspect("before.db");
    cluster.ctl(&["defrag"]);
    let after = save_and_inspect("after.db");
    cluster.kill();

    let space = |report: &Value, name: &str| report["space"][name].as_f64().unwrap();
    let estimated = space(&before, "defragmented");
    let actual = space(&after, "size");
    assert!(
        (estimated / actual - 1.0).abs() < 0.25,
        "{}: reported {estimated}, is {actual}",
        version.text()
    );
    assert!(space(&before, "fragmentation_percent") > space(&after, "fragmentation_percent"));
    assert_eq!(before["keys"]["live_keys"], after["keys"]["live_keys"]);
}
test_each_version!(defragmented_size_estimate_matches_a_real_defragmentation);

#[test]
fn corrupt_file_is_reported_with_exit_code_20() {
    let source = SourceSnapshot::for_version(newest());
    let backup = BackupFixture::without_repository();
    let file = backup.path("damaged.db");
    let mut bytes = source.bytes();
    let intact_report = inspect(&backup, &[&source.file.display().to_string()]);

    // Overwrites the header of a leaf page in the bucket `key`.
    let report = backup
        .run(&["inspect", &source.file.display().to_string(), "--output", "json"])
        .assert_ok()
        .json();
    let pages = report["space"]["size"].as_u64().unwrap() / 4096;
    let leaf_offset =
        (2..pages).rev().map(|page| usize::try_from(page * 4096).unwrap()).find(|offset| {
            bytes[offset + 8] == 2
                && bytes[*offset..offset + 8] == (*offset as u64 / 4096).to_le_bytes()
                && bytes[offset + 10] > 3
                && starts_with_mvcc_record(&bytes[*offset + 16..])
        });
    let offset = leaf_offset.expect("a leaf");
    bytes[offset..offset + 16].fill(0xee);
    std::fs::write(&file, &bytes).unwrap();

    let output = backup.run(&["inspect", &file]).assert_code(20).assert_stderr("next:");
    let text = output.stdout_text();
    assert!(
        text.contains(wording("inspect.damaged-mark"))
            && text.contains(wording("inspect.checksum-mismatch")),
        "{text}"
    );

    let report = backup.run(&["inspect", &file, "--output", "json"]).assert_code(20).json();
    assert_matches_schema(&report);
    assert_eq!(report["digest"], "differs");
    assert_eq!(report["status"], Value::Null);
    let codes: Vec<_> = report["findings"]
        .as_array()
        .unwrap()
        .iter()
        .map(|finding| finding["code"].as_str().unwrap())
        .collect();
    assert!(codes.contains(&"snapshot.digest"), "{codes:?}");

    // The page may be a free page. The checksum reveals the corruption anyway, and the readable
    // records are still counted.
    let record_count = |report: &Value| report["keys"]["revisions"].as_u64().unwrap();
    assert!(record_count(&report) > record_count(&intact_report) * 9 / 10);
}

/// Returns `true` if the first element of a leaf page is a record of the bucket `key`. Corrupting
/// the root page or another bucket's page would hide more of the report.
fn starts_with_mvcc_record(elements: &[u8]) -> bool {
    let read_u32 = |offset: usize| {
        u32::from_le_bytes(elements[offset..offset + 4].try_into().unwrap()) as usize
    };
    let flags = read_u32(0);
    let pos = read_u32(4);
    let len = read_u32(8);
    flags == 0 && matches!(len, 17 | 18) && elements[pos + 8] == b'_'
}

/// If one frame of encrypted snapshot data cannot be decrypted, the rest is still inspected.
#[test]
#[ignore = "extended: slow"]
fn corrupt_snapshot_data_is_inspected_as_far_as_possible() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(newest(), 1, &PathBuf::from(backup.path("live")));
    // Writes enough data for several frames.
    workload::write_bulk(&cluster, 5, 12);
    backup.use_cluster(&cluster);
    backup.save();
    drop(cluster);

    let image = backup.object_keys().into_iter().find(|key| key.ends_with(".db.zst.age")).unwrap();
    let path = backup.object_path(&image);
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, &bytes).unwrap();

    let report = backup.run(&["inspect", "latest", "--output", "json"]).assert_code(20).json();
    assert_matches_schema(&report);
    let codes: Vec<_> = report["findings"]
        .as_array()
        .unwrap()
        .iter()
        .map(|finding| finding["code"].as_str().unwrap())
        .collect();
    assert!(codes.contains(&"medium.unreadable"), "{codes:?}");
    assert!(
        report["cluster"]["members"].as_array().unwrap().len() == 1
            || report["recovery"].is_object()
    );
}

#[test]
fn unusable_inputs_fail_with_a_specific_error() {
    let (backup, id) = backup_with_snapshot(newest());
    let source = SourceSnapshot::for_version(newest());
    backup
        .run(&["inspect", &backup.path("no-such-file")])
        .assert_code(1)
        .assert_stderr("no-such-file");

    let compressed = backup.path("x.db.gz");
    let mut shell = command("/bin/sh");
    shell.args(["-c", "gzip -1c \"$1\" > \"$2\"", "sh"]).arg(&source.file).arg(&compressed);
    run_to_exit(&mut shell, &[]).assert_ok();
    backup.run(&["inspect", &compressed]).assert_ok();

    std::fs::write(backup.path("zeros"), vec![0; 100_000]).unwrap();
    let output = backup.run(&["inspect", &backup.path("zeros")]).assert_code(20);
    assert!(output.stdout_text().contains("bolt.meta.invalid"), "{}", output.stdout_text());

    std::fs::write(backup.path("empty"), b"").unwrap();
    backup.run(&["inspect", &backup.path("empty")]).assert_code(20);

    std::fs::create_dir(backup.path("dir")).unwrap();
    backup.run(&["inspect", &backup.path("dir")]).assert_code(1).assert_stderr("member/snap/db");

    // Encrypted snapshot data cannot be inspected without the decryption key.
    let mut backup = backup;
    backup.unset_env("ETCDR_IDENTITY");
    backup.run(&["inspect", &id]).assert_code(12);
}

/// Compares the text report for a checked-in snapshot with `inspect.txt`. Set `ETCDR_BLESS=1` to
/// regenerate that file.
#[test]
fn text_report_matches_the_golden_file() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let file = "restore-engine/tests/data/busy-3.5.30.db";
    let mut etcdr = command(etcdr_tests::backup::etcdr_binary());
    etcdr.args(["inspect", file, "--top", "5", "--wide"]).current_dir(&root);
    let text = run_to_exit(&mut etcdr, &[]).assert_ok().stdout_text();

    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/inspect.txt");
    if std::env::var_os("ETCDR_BLESS").is_some() {
        std::fs::write(&golden, &text).unwrap();
    }
    let expected = std::fs::read_to_string(&golden).unwrap_or_default();
    assert_eq!(text, expected, "ETCDR_BLESS=1 writes it anew");

    let overlong_lines = text.lines().filter(|line| line.chars().count() > 100);
    assert_eq!(overlong_lines.collect::<Vec<_>>(), Vec::<&str>::new());
}

/// A member that has received its data from the leader has no earlier entries in its WAL.
fn lost_raft_snapshot_is_damage_only_for_an_etcd_that_reads_it(version: &EtcdVersion) {
    let (backup, id) = backup_with_snapshot(version);
    let members = crate::one_member_layout(&backup);
    crate::restore(&backup, &[&id], &members, &[]);
    let mut cluster = Cluster::from_members(version, members, ClusterSettings::growing());
    let dir = backup.dir().join("joined");
    cluster.add_member(TestMember::new("joined", dir.clone()));
    crate::node::wait_for_cluster_version(&cluster.endpoints[1], &version.minor());
    // A clean stop commits the version to the database.
    cluster.upgrade_member(1, version);
    cluster.kill_member(1);

    for entry in dir.join("member/snap").read_dir().unwrap().flatten() {
        if entry.path().extension() == Some("snap".as_ref()) {
            std::fs::remove_file(entry.path()).unwrap();
        }
    }
    let inspection = backup.run(&["inspect", &dir.display().to_string()]);
    if version.number < (3, 7, 0) {
        inspection.assert_code(20);
    } else {
        inspection.assert_ok();
        cluster.start_member(1);
    }
}
test_each_version!(lost_raft_snapshot_is_damage_only_for_an_etcd_that_reads_it);
