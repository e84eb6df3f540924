//! Restores of snapshots that no healthy server would write, created by modifying a valid snapshot.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::ops::ControlFlow;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::bolt::writer::Writer;
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_schemas::Revision;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::oracle::ClusterContents;
use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::test_each_version;
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::wording::wording;
use sha2::{Digest as _, Sha256};

use crate::{
    assert_nothing_restored, boot_restored, one_member_layout, reported_hash_kv, restore,
    try_restore,
};

/// The contents of a database: a map from each bucket name to that bucket's keys and values.
pub(crate) type Buckets = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Writes a copy of the source's snapshot with `change` applied and a valid checksum, and returns
/// its path.
fn write_modified_snapshot(
    backup: &BackupFixture,
    source: &SourceSnapshot,
    change: impl Fn(&mut Buckets),
) -> String {
    write_modified_copy(backup, source.bytes(), change)
}

pub(crate) fn write_modified_copy(
    backup: &BackupFixture,
    snapshot: Vec<u8>,
    change: impl Fn(&mut Buckets),
) -> String {
    let db = Db::open(snapshot).unwrap();
    let mut buckets = Buckets::new();
    for bucket in db.buckets().unwrap() {
        let rows = buckets.entry(bucket.name.clone()).or_default();
        db.scan(&bucket, &mut |key, value| {
            rows.insert(key.to_vec(), value.to_vec());
            Ok(ControlFlow::Continue(()))
        })
        .unwrap();
    }

    change(&mut buckets);

    let mut writer = Writer::create(Cursor::new(Vec::new()), db.page_size()).unwrap();
    for (name, rows) in &buckets {
        writer.bucket(name).unwrap();
        for (key, value) in rows {
            writer.row(key, value).unwrap();
        }
    }

    let mut bytes = writer.finish().unwrap().into_inner();
    let digest = Sha256::digest(&bytes);
    bytes.extend_from_slice(&digest);
    let file = backup.path("crafted.db");
    std::fs::write(&file, bytes).unwrap();
    file
}

pub(crate) fn put_record(buckets: &mut Buckets, bucket: &[u8], key: &[u8], value: &[u8]) {
    buckets.entry(bucket.to_vec()).or_default().insert(key.to_vec(), value.to_vec());
}

/// Returns a key of the source that is attached to a lease, as a string for etcdctl.
fn leased_key(source: &SourceSnapshot) -> String {
    let has_lease =
        |row: &&serde_json::Value| row["lease"].as_i64().is_some_and(|lease| lease != 0);
    let row = source.contents.keys.values().find(has_lease).expect("a key with a lease");
    String::from_utf8(super::rebuild::decode_base64(row["key"].as_str().unwrap())).unwrap()
}

/// Another tool's restore can leave keys whose lease is missing. Writing to such a key crashes
/// etcd, so etcdr recreates the lease.
fn keys_with_a_missing_lease_do_not_crash_the_cluster(version: &EtcdVersion) {
    let source = SourceSnapshot::for_version(version);
    let key = leased_key(&source);
    let backup = BackupFixture::without_repository();
    let file = write_modified_snapshot(&backup, &source, |buckets| {
        drop(buckets.remove(b"lease".as_slice()));
    });
    let put_args = ["put", "--ignore-lease", &key, "after"];

    for (index, mode_args) in [&["--rebuild"][..], &[]].into_iter().enumerate() {
        let mut members = one_member_layout(&backup);
        members[0].data_dir = backup.path(&format!("restored-{index}/m0")).into();
        let extra_args = [&["--bump-revision", "0"], mode_args].concat();
        let receipt = restore(&backup, &["--file", &file], &members, &extra_args);
        assert_eq!(reported_hash_kv(&receipt), source.hash_kv, "the rows themselves are untouched");
        let added_leases = &receipt["dangling_leases"];
        assert!(added_leases["count"].as_u64().unwrap() >= 1, "{receipt}");

        let restored = boot_restored(version, members);
        assert_eq!(restored.hash_kv(source.workload.revision), [source.hash_kv]);
        restored.ctl(&put_args);
        assert!(restored.ctl(&["get", &key]).contains("after"));

        let ttl = added_leases["ttl_seconds"].as_i64().unwrap();
        let id = added_leases["ids"][0].as_str().unwrap();
        let lease = restored.ctl_json(&["lease", "timetolive", id]);
        assert_eq!(lease["granted-ttl"].as_i64(), Some(ttl), "{lease}");
    }
}
test_each_version!(keys_with_a_missing_lease_do_not_crash_the_cluster);

/// Confirms that the problem exists: after etcdutl restores the same file, the write crashes etcd.
#[test]
fn keys_with_a_missing_lease_crash_a_cluster_restored_by_etcdutl() {
    let version = versions::newest();
    let source = SourceSnapshot::for_version(version);
    let backup = BackupFixture::without_repository();
    let file = write_modified_snapshot(&backup, &source, |buckets| {
        drop(buckets.remove(b"lease".as_slice()));
    });

    let members = one_member_layout(&backup);
    let mut tool = command(version.restore_tool());
    tool.args(["snapshot", "restore", &file, "--name", "m0"]);
    tool.arg("--data-dir").arg(&members[0].data_dir);
    tool.args(["--initial-cluster", &etcdr_tests::etcd::initial_cluster(&members)]);
    tool.args(["--initial-advertise-peer-urls", &members[0].peer_url]);
    run_to_exit(&mut tool, &[]).assert_ok();

    let restored = boot_restored(version, members);
    let key = leased_key(&source);
    let output = restored.ctl_at(
        restored.endpoint(),
        &["--command-timeout=6s", "put", "--ignore-lease", &key, "after"],
    );
    assert_ne!(output.code, 0, "this etcd takes the write: {output:?}");
    assert!(restored.log().contains("unexpected error from lease Attach"), "{}", restored.log());
}

fn compact_revision_above_all_records_determines_the_revision(version: &EtcdVersion) {
    let source = SourceSnapshot::for_version(version);
    let backup = BackupFixture::without_repository();
    let compact_revision = source.workload.revision + 5;
    let marker = RowKey::put(Revision(compact_revision), 0).encode();
    let file = write_modified_snapshot(&backup, &source, |buckets| {
        put_record(buckets, b"meta", b"finishedCompactRev", &marker);
        put_record(buckets, b"meta", b"scheduledCompactRev", &marker);
    });

    let cases: [(&[&str], i64); 4] = [
        (&["--bump-revision", "0"], compact_revision),
        (&["--bump-revision", "0", "--rebuild"], compact_revision),
        (&["--bump-revision", "100", "--mark-compacted"], compact_revision + 100),
        (&["--rebuild"], compact_revision + 1_000_000_000),
    ];
    for (index, (extra_args, expected)) in cases.into_iter().enumerate() {
        let mut members = one_member_layout(&backup);
        members[0].data_dir = backup.path(&format!("restored-{index}/m0")).into();
        let receipt = restore(&backup, &["--file", &file], &members, extra_args);
        assert_eq!(receipt["plan"]["revision"], compact_revision, "{extra_args:?}");

        let restored = boot_restored(version, members);
        assert_eq!(restored.revision(), expected, "{version:?} {extra_args:?}");
        restored.put("/after", "x");
        assert_eq!(restored.revision(), expected + 1);
        let keys = ClusterContents::read(&restored).keys.len();
        assert_eq!(keys, source.contents.keys.len() + 1, "{version:?} {extra_args:?}");
    }
}
test_each_version!(compact_revision_above_all_records_determines_the_revision);

fn newer_storage_version_is_converted_for_every_target_version(version: &EtcdVersion) {
    let source = SourceSnapshot::for_version(version);
    let backup = BackupFixture::without_repository();
    let file = write_modified_snapshot(&backup, &source, |buckets| {
        put_record(buckets, b"meta", b"storageVersion", b"3.7.0");
        put_record(buckets, b"cluster", b"clusterVersion", b"3.7.0");
        let downgrade = br#"{"target-version":"3.6.0","enabled":true}"#;
        put_record(buckets, b"cluster", b"downgrade", downgrade);
    });

    for (index, mode_args) in [&["--rebuild"][..], &[]].into_iter().enumerate() {
        let mut members = one_member_layout(&backup);
        members[0].data_dir = backup.path(&format!("restored-{index}/m0")).into();
        let minor = version.minor();
        let extra_args =
            [&["--bump-revision", "0", "--target-version", &minor], mode_args].concat();
        let receipt = restore(&backup, &["--file", &file], &members, &extra_args);
        let steps = receipt["plan"]["steps"].to_string();
        assert_eq!(
            steps.contains(wording("restore.convert-storage-version")),
            version.number.1 < 7,
            "{steps}"
        );

        let restored = boot_restored(version, members);
        assert_eq!(restored.hash_kv(source.workload.revision), [source.hash_kv]);
        source.contents.assert_same(&ClusterContents::read(&restored));
        restored.put("/after", "x");
    }
}
test_each_version!(newer_storage_version_is_converted_for_every_target_version);

#[test]
fn conversion_of_an_unknown_version_is_rejected_with_advice_to_downgrade() {
    let source = SourceSnapshot::for_version(versions::newest());
    let backup = BackupFixture::without_repository();

    for (bucket, key) in [(&b"meta"[..], &b"storageVersion"[..]), (b"cluster", b"clusterVersion")] {
        for (future_version, target) in
            [("3.8.0", &["--target-version", "3.7"][..]), ("4.0.0", &[])]
        {
            let file = write_modified_snapshot(&backup, &source, |buckets| {
                put_record(buckets, bucket, key, future_version.as_bytes());
            });
            for mode_args in [&[][..], &["--rebuild"]] {
                let output = try_restore(
                    &backup,
                    &["--file", &file],
                    &one_member_layout(&backup),
                    &[mode_args, target].concat(),
                );
                let output = output.assert_code(1).assert_stderr(future_version);
                assert!(output.stderr.contains("downgrade"), "{}", output.stderr);
                assert_nothing_restored(&backup);
            }
        }
    }
}
