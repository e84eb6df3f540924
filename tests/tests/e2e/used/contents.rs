//! Whatever a command reads from a used database equals what etcd itself reported.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::gateway::encode_base64;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::used::{
    self, Compression, KeyspaceState, UsedDatabase, block_on, namespace_prefix, object_key,
};
use etcdr_tests::versions::{self, EtcdVersion};

use super::{ARCHIVE, DELETED_NAMESPACE, database_path};
use crate::{boot_restored, one_member_layout, restore};

/// Restores `source` without a revision bump, starts etcd on the result, and reads its state.
#[track_caller]
fn restored_state(backup: &BackupFixture, version: &EtcdVersion, source: &[&str]) -> KeyspaceState {
    let members = one_member_layout(backup);
    restore(backup, source, &members, &["--bump-revision", "0"]);
    let state = KeyspaceState::read(&boot_restored(version, members));
    remove_tree(backup.path("restored")).unwrap();
    state
}

#[test]
fn restored_snapshot_has_all_saved_data() {
    let (backup, _bucket) = ARCHIVE.serve();
    let source = ["latest", "--snapshot-only"];
    ARCHIVE.latest.assert_same(&restored_state(&backup, versions::newest(), &source));
}

#[test]
#[ignore = "extended: a used database for each etcd version"]
fn compressible_database_of_every_version_is_saved_and_restored() {
    for version in versions::versions() {
        let mut backup = BackupFixture::new();
        let cluster = Cluster::new(version, 1, backup.dir());
        let client = block_on(used::connect(cluster.endpoint()));
        block_on(UsedDatabase::create(&client, 2, 24_000_000, Compression::FourToOne));
        used::assert_scattered(&database_path(&cluster));
        let saved = KeyspaceState::read(&cluster);

        backup.use_cluster(&cluster);
        backup.save();
        let image = &backup.run_json(&["snapshot", "show"])["manifest"]["image"];
        let ratio = image["plain_size"].as_f64().unwrap() / image["stored_size"].as_f64().unwrap();
        assert!((3.0..5.0).contains(&ratio), "{image}");

        for source in [&["latest"][..], &["latest", "--rebuild"]] {
            saved.assert_same(&restored_state(&backup, version, source));
        }
    }
}

#[test]
fn restored_point_in_time_has_the_data_of_that_time() {
    let (backup, _bucket) = ARCHIVE.serve();
    for name in [&ARCHIVE.time, "now"] {
        ARCHIVE.state(name).assert_same(&restored_state(&backup, versions::newest(), &[name]));
    }
}

#[test]
fn get_returns_the_exact_value_of_every_kind_of_key() {
    let (backup, _bucket) = ARCHIVE.serve();
    let get = |name: &str, key: &str| backup.run(&["snapshot", "get", name, key]);

    // A single key of a snapshot is looked up in the index.
    let state = &ARCHIVE.latest;
    for prefix in ["/app/blobs/", "/app/flags/", "/app/paths/", "/registry/events/"] {
        let entry = state.with_prefix(prefix).next().unwrap();
        let output = get("latest", str::from_utf8(&entry.key).unwrap()).assert_ok();
        assert!(output.stdout == entry.value, "{:?}", entry.key);
    }
    let is_deleted = |key: &String| state.keys.iter().all(|entry| entry.key != *key);
    let deleted = (0..).map(object_key).find(is_deleted).unwrap();
    assert_eq!(get("latest", &deleted).assert_code(1).stdout, b"");

    let prefix = namespace_prefix(DELETED_NAMESPACE);
    for name in ["latest", &ARCHIVE.time] {
        let report = backup.run_json(&["snapshot", "get", name, &prefix, "--prefix"]);
        let listed = report["keys"].as_array().unwrap().iter();
        let listed = listed.map(|entry| entry["value"].as_str().unwrap());
        let expected = ARCHIVE.state(name).with_prefix(&prefix);
        assert!(listed.eq(expected.map(|entry| encode_base64(&entry.value))), "{name}");
    }
}

#[test]
fn salvage_recovers_every_write_of_a_killed_member() {
    let (backup, _bucket) = ARCHIVE.serve();
    let dir = ARCHIVE.copy_data_dir(&backup);
    let dir_arg = dir.to_str().unwrap();
    ARCHIVE.now.assert_same(&restored_state(&backup, versions::newest(), &["--file", dir_arg]));

    std::fs::write(dir.join("member/snap/db"), [0; 65_536]).unwrap();
    let on_top_of_backup = ["latest", "--replay", dir_arg];
    ARCHIVE.now.assert_same(&restored_state(&backup, versions::newest(), &on_top_of_backup));
}

#[test]
fn undelete_restores_the_last_values_of_a_deleted_namespace() {
    let (mut backup, _bucket) = ARCHIVE.serve();
    let cluster = ARCHIVE.restart_member(&mut backup);
    let prefix = namespace_prefix(DELETED_NAMESPACE);
    let deleted = ARCHIVE.before_deletion.with_prefix(&prefix);
    let deleted: Vec<_> = deleted.map(|entry| (&entry.key, &entry.value)).collect();
    assert!(!deleted.is_empty() && KeyspaceState::read_keys(&cluster, &prefix).is_empty());

    let name = format!("@r{}", ARCHIVE.before_deletion.revision);
    let namespace = format!("team-{DELETED_NAMESPACE}");
    let report = backup.run_json(&["undelete", &name, "-n", &namespace, "--yes", "--watch=0s"]);
    assert_eq!(report["back"], deleted.len());
    let restored = KeyspaceState::read_keys(&cluster, &prefix);
    assert!(restored.iter().map(|entry| (&entry.key, &entry.value)).eq(deleted));
}
