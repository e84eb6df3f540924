//! Salvage after events in a cluster's life: leader changes, restores and purged WAL segments.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember, initial_cluster};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::gateway::{Gateway, encode_base64};
use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::trees::copy_tree;
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::wording::wording;
use serde_json::json;

use super::{
    FIRST_WAL_SEGMENT, RestoreOutcome, lagging_database, put_keys, revision_and_hash,
    zero_database, zero_root_page,
};
use crate::stream::{archiving_agent, durable_revision, wait_for_archive};
use crate::{assert_nothing_restored, boot_restored, one_member_layout, try_restore};

/// Kills a three-member cluster so that the leader's WAL ends with an uncommitted put. Returns the
/// members, with the former leader first.
fn lose_leader_with_uncommitted_entry(
    version: &EtcdVersion,
    backup: &BackupFixture,
) -> Vec<TestMember> {
    // The leader must not step down before it has logged the put.
    let slow_elections = ClusterSettings {
        server_args: vec!["--election-timeout=3000".to_owned()],
        ..ClusterSettings::default()
    };
    let mut cluster = Cluster::with_settings(version, 3, backup.dir(), slow_elections);
    put_keys(&cluster, "before", 10);
    let leader = (0..3).find(|n| cluster.metric(*n, "etcd_server_is_leader", &[]) > 0.5).unwrap();

    (0..3).filter(|n| *n != leader).for_each(|follower| cluster.kill_member(follower));
    let put = ["--command-timeout=1s", "put", "/never-acknowledged", "value"];
    assert_ne!(cluster.ctl_at(&cluster.endpoints[leader], &put).code, 0);
    cluster.kill();

    cluster.members.swap(0, leader);
    cluster.members.clone()
}

#[test]
#[ignore = "extended: three elections"]
fn backups_reveal_entries_overwritten_by_new_leader() {
    let version = versions::newest();
    let mut backup = BackupFixture::new();
    let members = lose_leader_with_uncommitted_entry(version, &backup);
    let stale_dir = copy_tree(&members[0].data_dir, backup.path("stale"));

    // Without a backup to compare with, the put may have been acknowledged, so it is restored.
    let without_backup = RestoreOutcome::from_dir(&backup, &stale_dir);
    assert_eq!((without_backup.code, without_backup.live_keys()), (0, 11));
    assert!(without_backup.notice_codes("note").contains(&"salvage.uncommitted"));

    let majority = boot_restored(version, members[1..].to_vec());
    backup.use_cluster(&majority);
    let mut agents = [archiving_agent(&backup, "one", majority.endpoint())];
    agents[0].start(&backup);
    wait_until("an archive", || durable_revision(&agents[0]).is_some(), || agents[0].log());
    put_keys(&majority, "after", 5);
    wait_for_archive(&majority, &agents);
    agents[0].kill();

    for backup_kind in ["the change archive", "a snapshot"] {
        // The majority is still serving.
        let source = ["--file", stale_dir.to_str().unwrap(), "--force"];
        let restored = RestoreOutcome::from_source(&backup, &source);
        assert_eq!(restored.salvage()["stop"]["reason"], "overwritten", "{backup_kind}");
        assert_eq!(
            restored.notice_codes("warning"),
            ["salvage.stopped", "salvage.backup_newer"],
            "{backup_kind}"
        );
        assert!(restored.live_keys() <= 10, "{backup_kind}");
        // The save warns that the old leader is unreachable.
        backup.run(&["snapshot", "save"]).assert_code(3);
    }
    drop(majority);

    // Once the member has rejoined, its own WAL records the overwrite.
    let cluster = boot_restored(version, members.clone());
    let expected = revision_and_hash(&cluster);
    drop(cluster);
    zero_database(&members[0].data_dir);
    let restored = RestoreOutcome::from_dir(&backup, &members[0].data_dir);
    assert_eq!((restored.revision_and_hash(), restored.live_keys()), (expected, 15));
    assert_eq!(restored.notice_codes("warning"), ["salvage.base"]);
}

#[test]
#[ignore = "extended: three members"]
fn a_lagging_follower_is_recovered_and_reported() {
    let backup = BackupFixture::new();
    let mut cluster =
        Cluster::with_settings(versions::newest(), 3, backup.dir(), lagging_database(&[]));
    put_keys(&cluster, "seen", 10);
    let is_follower = |n: &usize| cluster.metric(*n, "etcd_server_is_leader", &[]) < 0.5;
    let follower = (1..3).find(is_follower).unwrap();
    // A linearizable read waits until the follower has caught up.
    cluster.ctl_at(&cluster.endpoints[follower], &["get", "/seen/9"]).assert_ok();
    cluster.kill_member(follower);

    put_keys(&cluster, "missed", 5);
    let saved = backup.run(&["snapshot", "save", "--endpoints", cluster.endpoint()]);
    assert!(matches!(saved.code, 0 | 3), "{}", saved.stderr);

    cluster.kill();
    let restored = RestoreOutcome::from_dir(&backup, &cluster.members[follower].data_dir);
    assert_eq!(
        (restored.live_keys(), restored.notice_codes("warning")),
        (10, vec!["salvage.backup_newer"])
    );
}

/// Restores a snapshot file with etcd's own tool, which keeps the member and cluster IDs.
pub(super) fn restore_with_etcd_tool(version: &EtcdVersion, snapshot: &str, member: &TestMember) {
    let mut restorer = command(version.restore_tool());
    restorer.args(["snapshot", "restore", snapshot, "--name", "m0"]);
    restorer.args(["--initial-cluster", &initial_cluster(std::slice::from_ref(member))]);
    restorer
        .args(["--initial-advertise-peer-urls", &member.peer_url, "--data-dir"])
        .arg(&member.data_dir);
    run_to_exit(&mut restorer, &[]).assert_ok();
}

#[test]
fn backup_from_before_a_rollback_is_not_newer_than_the_data_directory() {
    let mut backup = BackupFixture::new();
    let original = crate::one_member_cluster(&mut backup);
    put_keys(&original, "good", 10);
    let good = backup.path("good.db");
    original.ctl(&["snapshot", "save", &good]);
    put_keys(&original, "bad", 30);
    let id = backup.save();
    let member =
        TestMember { data_dir: backup.path("again").into(), ..original.members[0].clone() };
    drop(original);

    restore_with_etcd_tool(versions::newest(), &good, &member);
    let lagging = lagging_database(&[]);
    let cluster = Cluster::from_members(versions::newest(), vec![member.clone()], lagging);
    put_keys(&cluster, "later", 10);
    let expected = revision_and_hash(&cluster);
    drop(cluster);

    let dir = member.data_dir.to_str().unwrap();
    let restored = RestoreOutcome::from_dir(&backup, &member.data_dir);
    assert_eq!(restored.revision_and_hash(), expected);
    assert_eq!(restored.notice_codes("warning"), ["revision.went_back"]);
    try_restore(&backup, &[&id, "--replay", dir], &one_member_layout(&backup), &[]).assert_code(21);

    // Without the decryption key, the relation is unknown. Both commands are offered either way.
    for phrase in [wording("salvage.other-lineage"), wording("salvage.unknown-lineage")] {
        let advice = backup.run_json(&["inspect", dir])["advice"].take();
        let parts = advice["next_parts"].as_array().unwrap().iter();
        let sources: Vec<_> =
            parts.filter_map(|part| part["command"]["args"][0].as_str()).collect();
        assert_eq!(sources, ["--file", &id], "{advice:#}");
        assert!(advice["next"].as_str().unwrap().contains(phrase), "{advice:#}");
        backup.unset_env("ETCDR_IDENTITY");
    }
}

/// A cluster restored by etcd's own tool keeps its IDs and reuses raft indexes and terms, so its
/// WAL must not be replayed on a snapshot from before the restore.
fn a_restored_cluster_needs_a_snapshot_from_after_the_restore(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let original = Cluster::new(version, 1, backup.dir());
    put_keys(&original, "original", 10);
    let earlier_snapshot = backup.path("before.db");
    original.ctl(&["snapshot", "save", &earlier_snapshot]);
    let member =
        TestMember { data_dir: backup.path("again").into(), ..original.members[0].clone() };
    drop(original);

    restore_with_etcd_tool(version, &earlier_snapshot, &member);

    let cluster = boot_restored(version, vec![member.clone()]);
    put_keys(&cluster, "restored", 20);
    backup.use_cluster(&cluster);
    backup.save();
    put_keys(&cluster, "last", 5);
    let expected = revision_and_hash(&cluster);
    drop(cluster);
    zero_database(&member.data_dir);
    let dir = member.data_dir.to_str().unwrap();

    let restore_from =
        |source: &[&str]| try_restore(&backup, source, &one_member_layout(&backup), &[]);
    restore_from(&["--file", dir])
        .assert_code(20)
        .assert_stderr(wording("salvage.restored-cluster"));
    restore_from(&["--file", &earlier_snapshot, "--replay", dir])
        .assert_code(21)
        .assert_stderr(wording("salvage.write-missing"));
    assert_nothing_restored(&backup);

    let restored = RestoreOutcome::from_source(&backup, &["latest", "--replay", dir]);
    assert_eq!((restored.code, restored.revision_and_hash()), (0, expected));
}
etcdr_tests::test_each_version!(a_restored_cluster_needs_a_snapshot_from_after_the_restore);

#[test]
#[ignore = "extended: waits for the change archive"]
fn point_in_time_is_rejected_as_replay_base() {
    let mut backup = BackupFixture::new();
    let (cluster, agents) = crate::stream::start_archiving(&mut backup, |_| {});
    put_keys(&cluster, "archived", 3);
    wait_for_archive(&cluster, &agents);
    let dir = cluster.members[0].data_dir.display().to_string();
    drop((agents, cluster));

    let exported = backup.path("exported.db");
    backup.run(&["snapshot", "export", "now", &exported]).assert_ok();
    for source in [&["now"][..], &["--file", &exported]] {
        let output = try_restore(&backup, source, &one_member_layout(&backup), &["--replay", &dir]);
        output.assert_code(21).assert_stderr(wording("salvage.point-in-time"));
    }
}

#[test]
#[ignore = "extended: fills a WAL segment"]
fn purged_wal_replays_only_on_recent_snapshot() {
    let backup = BackupFixture::without_repository();
    let flags = lagging_database(&["--snapshot-count=10"]);
    let mut cluster = Cluster::with_settings(versions::newest(), 1, backup.dir(), flags);
    let dir = cluster.members[0].data_dir.clone();
    let [old, recent] = ["old.db", "recent.db"].map(|name| backup.path(name));
    put_keys(&cluster, "first", 5);
    cluster.ctl(&["snapshot", "save", &old]);

    // The put in the transaction's unused branch fills the WAL, but not the database.
    let large_value = encode_base64(vec![7; 1 << 20]);
    let unused = json!({"request_put": {"key": encode_base64("unused"), "value": large_value}});
    let filler = json!({"failure": [unused]});
    let gateway = Gateway::new(cluster.endpoint());
    for _ in 0..64 {
        gateway.call("kv/txn", &filler);
    }

    put_keys(&cluster, "second", 30);
    cluster.ctl(&["snapshot", "save", &recent]);
    put_keys(&cluster, "third", 5);
    cluster.kill();
    let unpurged = copy_tree(&dir, backup.path("unpurged"));

    // etcd purges old WAL segments when it starts.
    let purging = lagging_database(&["--max-wals=1"]);
    let cluster = Cluster::from_members(versions::newest(), cluster.members.clone(), purging);
    wait_until("the purge", || !dir.join(FIRST_WAL_SEGMENT).exists(), || cluster.log());
    let expected = revision_and_hash(&cluster);
    drop(cluster);

    for (snapshot, dir) in [(&old, &unpurged), (&recent, &dir)] {
        let source = ["--file", snapshot, "--replay", dir.to_str().unwrap()];
        assert_eq!(RestoreOutcome::from_source(&backup, &source).revision_and_hash(), expected);
    }

    zero_database(&dir);
    let dir = dir.to_str().unwrap();
    let restore_from =
        |source: &[&str]| try_restore(&backup, source, &one_member_layout(&backup), &[]);
    restore_from(&["--file", dir])
        .assert_code(20)
        .assert_stderr(wording("salvage.wal-starts-late"));
    restore_from(&["--file", &old, "--replay", dir])
        .assert_code(21)
        .assert_stderr(wording("salvage.wal-does-not-cover"));
}

/// Older versions discard the last entry, although the database contains it. Newer ones keep it.
fn a_forced_new_cluster_is_replayed_exactly_or_with_a_warning(version: &EtcdVersion) {
    let backup = BackupFixture::without_repository();
    let cluster = Cluster::new(version, 2, backup.dir());
    let snapshot = backup.path("before.db");
    put_keys(&cluster, "first", 5);
    cluster.ctl(&["snapshot", "save", &snapshot]);
    put_keys(&cluster, "second", 5);
    // A snapshot makes etcd commit its database, but not the commit index in the WAL.
    cluster.ctl(&["snapshot", "save", &backup.path("after.db")]);
    let member = cluster.members[0].clone();
    drop(cluster);

    let forced = lagging_database(&["--force-new-cluster"]);
    let cluster = Cluster::from_members(version, vec![member.clone()], forced);
    put_keys(&cluster, "third", 5);
    let expected = revision_and_hash(&cluster);
    let has_discarded = cluster.log().contains("uncommitted WAL entries");
    drop(cluster);

    let source = ["--file", &snapshot, "--replay", member.data_dir.to_str().unwrap()];
    zero_root_page(&member.data_dir);
    let decided = RestoreOutcome::from_source(&backup, &source);
    assert_eq!((decided.code, decided.revision_and_hash()), (0, expected));

    zero_database(&member.data_dir);
    let undecided = RestoreOutcome::from_source(&backup, &source);
    assert_eq!(undecided.revision_and_hash(), expected);
    assert_eq!(undecided.notice_codes("warning") == ["salvage.forced_new_cluster"], has_discarded);
}
etcdr_tests::test_each_version!(a_forced_new_cluster_is_replayed_exactly_or_with_a_warning);
