//! The relation of snapshots to timelines: the answers that a save records, and the base snapshots
//! that agents and copies provide.

use std::fs;
use std::path::Path;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::trees::{copy_tree, replace_with_copy};
use etcdr_tests::versions;
use serde_json::{Value, json};

use super::retention::FutureClock;
use super::{
    durable_revision, pinned_name, restore_exact, restore_with_etcdutl, start_archiving,
    wait_for_archive,
};
use crate::reported_hash_kv;

fn put_keys(cluster: &Cluster, value: &str, count: usize) {
    (0..count).for_each(|n| cluster.put(&format!("/{n}"), value));
}

/// Restarts the cluster on `disk`, an earlier copy of its data directory.
fn revert(cluster: Cluster, disk: &Path) -> Cluster {
    let members = cluster.members.clone();
    drop(cluster);
    replace_with_copy(disk, &members[0].data_dir);
    Cluster::from_members(versions::newest(), members, ClusterSettings::default())
}

/// Saves a snapshot, and returns its answer about the only timeline with the compared revision.
fn save_and_answer(backup: &mut BackupFixture, cluster: &Cluster) -> Value {
    backup.use_cluster(cluster);
    let saved = backup.run(&["snapshot", "save", "--warnings-ok"]).assert_ok().stdout_text();
    let manifest =
        fs::read(backup.object_path(&format!("default/manifests/{}.json", saved.trim())));
    let manifest: Value = serde_json::from_slice(&manifest.unwrap()).unwrap();
    let check = &manifest["timelines"][0];
    json!([check["answer"], check["revision"]])
}

#[test]
fn save_records_whether_the_snapshot_has_the_archived_changes() {
    let mut backup = BackupFixture::new();
    let (mut cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let first_snapshot = backup.snapshot_ids().remove(0);
    let disk = backup.path("disk");
    cluster.kill();
    copy_tree(&cluster.members[0].data_dir, &disk);
    cluster.start_member(0);
    put_keys(&cluster, "archived", 3);
    cluster.ctl(&["del", "/", "--prefix"]);
    let end = wait_for_archive(&cluster, &agents);
    agents[0].kill();
    let file = backup.path("all.db");
    cluster.ctl(&["snapshot", "save", &file]);

    type Event<'a> = &'a dyn Fn(Cluster) -> Cluster;
    let write = |cluster: Cluster| {
        put_keys(&cluster, "later", 5);
        cluster
    };
    let compact = |cluster: Cluster| {
        cluster.ctl(&["compaction", &end.to_string()]);
        cluster
    };
    // The event, whether the snapshots since the timeline's first are deleted, and the answer.
    let cases: [(&str, Event<'_>, bool, &str); 7] = [
        ("a lossless restore", &|cluster| restore_with_etcdutl(cluster, &file), true, "contains"),
        ("later writes", &write, true, "contains"),
        ("a compaction", &compact, false, "contains"),
        ("no earlier answer", &|cluster| cluster, true, "unknown"),
        ("a reverted disk", &|cluster| revert(cluster, Path::new(&disk)), true, "lacks"),
        ("other writes", &write, true, "lacks"),
        ("their compaction", &compact, false, "lacks"),
    ];
    for (name, event, forgets, expected) in cases {
        cluster = event(cluster);
        for id in backup.snapshot_ids().iter().filter(|id| forgets && **id != first_snapshot) {
            fs::remove_file(backup.object_path(&format!("default/manifests/{id}.json"))).unwrap();
        }
        assert_eq!(save_and_answer(&mut backup, &cluster), json!([expected, end]), "{name}");
    }
}

#[test]
fn agent_takes_a_new_base_snapshot_if_all_are_lost() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    for (lost, deletes_manifests) in [("data", false), ("manifests", true)] {
        cluster.put("/before", lost);
        wait_for_archive(&cluster, &agents);
        agents[0].kill();

        let ids = backup.snapshot_ids();
        let is_lost = |key: &&String| {
            ids.iter().any(|id| key.contains(id))
                && key.contains("/manifests/") == deletes_manifests
        };
        for key in backup.object_keys().iter().filter(is_lost) {
            fs::remove_file(backup.object_path(key)).unwrap();
        }

        agents[0].start(&backup);
        wait_until(lost, || durable_revision(&agents[0]).is_some(), || agents[0].log());
        cluster.put("/after", lost);
        let last = wait_for_archive(&cluster, &agents);
        let restored = restore_exact(&backup, "now", lost);
        assert_eq!(reported_hash_kv(&restored), cluster.hash_kv(last)[0], "{lost}");
    }
}

#[test]
fn copy_of_recent_snapshots_includes_the_base_of_a_lost_end() {
    let mut backup = BackupFixture::new();
    let (mut cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let disk = backup.path("disk");
    cluster.kill();
    copy_tree(&cluster.members[0].data_dir, &disk);
    cluster.start_member(0);
    put_keys(&cluster, "lost", 3);
    let end = wait_for_archive(&cluster, &agents);
    let name = pinned_name(&backup, end);
    agents[0].kill();

    let cluster = revert(cluster, Path::new(&disk));
    backup.use_cluster(&cluster);
    backup.run(&["snapshot", "save", "--warnings-ok"]).assert_ok();
    let later = FutureClock::new(&backup, 30);
    later.save(&backup);

    let replica = format!("file://{}", backup.path("second"));
    backup.run(&["--repository", &replica, "init", "--no-encryption"]).assert_ok();
    let copy = later.run(&backup, &["copy", "--since", "7d", "--to", &replica, "-o", "json"]);
    assert_eq!(copy.assert_ok().json()["totals"]["copied"], 2);
    let get = later.run(&backup, &["--repository", &replica, "snapshot", "get", &name, "/2"]);
    assert_eq!(get.assert_ok().stdout_text().trim(), "lost");
}
