//! Rollbacks of a cluster. A rolled-back cluster keeps its ID and reaches the same revisions again
//! with different data, and etcdr must never confuse the two states.

use std::path::{Path, PathBuf};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::{CommandOutput, run_to_exit};
use etcdr_tests::trees::{copy_tree, remove_tree, replace_with_copy};
use etcdr_tests::wording::wording;
use etcdr_tests::{clock, versions};
use serde_json::{Value, json};

use super::retention::FutureClock;
use super::{
    archiving_agent, durable_revision, mark_point_in_time, restore_despite_alarm, restore_exact,
    restore_with_etcdutl, start_archiving, wait_for_archive,
};
use crate::{offered_names, reported_hash_kv};

/// A function that rolls a cluster back to a copy of its data directory or to a snapshot file.
type RollBack = fn(Cluster, &Path, &str) -> Cluster;

/// Restarts the cluster on `disk`, an earlier copy of its data directory.
fn roll_back_to_disk_copy(cluster: Cluster, disk: &Path, _: &str) -> Cluster {
    let members = cluster.members.clone();
    drop(cluster);
    replace_with_copy(disk, &members[0].data_dir);
    Cluster::from_members(versions::newest(), members, ClusterSettings::default())
}

fn put(cluster: &Cluster, value: &str, times: usize) {
    (0..times).for_each(|_| cluster.put("/a", value));
}

/// Restarts the agent against `cluster`, and waits until the agent is archiving.
fn restart_agent(agent: &mut Agent, backup: &BackupFixture, cluster: &Cluster) {
    agent.config["etcd"]["endpoint"] = cluster.endpoint().into();
    agent.write_config();
    agent.start(backup);
    wait_until("it archives", || durable_revision(agent).is_some(), || agent.log());
}

#[test]
#[ignore = "extended: slow"]
fn data_from_before_and_after_rollback_is_never_mixed() {
    let methods: [(&str, RollBack); 2] = [
        ("etcdutl", |cluster, _, file| restore_with_etcdutl(cluster, file)),
        ("an older disk", roll_back_to_disk_copy),
    ];
    for (method, roll_back) in methods {
        let mut backup = BackupFixture::new();
        let (mut cluster, mut agents) = start_archiving(&mut backup, |_| ());
        put(&cluster, "before", 5);
        let file = backup.path("before.db");
        let disk = PathBuf::from(backup.path("disk"));
        backup.run(&["snapshot", "save", &file]).assert_ok();
        cluster.kill();
        copy_tree(&cluster.members[0].data_dir, &disk);
        cluster.start_member(0);

        put(&cluster, "lost", 20);
        let earlier_revision = wait_for_archive(&cluster, &agents);
        let earlier_hash = cluster.hash_kv(earlier_revision)[0];
        let earlier_time = mark_point_in_time();
        put(&cluster, "lost", 1);
        let lost_revision = wait_for_archive(&cluster, &agents);
        let lost_hash = cluster.hash_kv(lost_revision)[0];
        agents[0].kill();

        let cluster = roll_back(cluster, &disk, &file);
        // Lease grants advance the raft log without adding revisions.
        for _ in 0..8 {
            put(&cluster, "new", 1);
            cluster.ctl(&["lease", "grant", "600"]);
        }
        backup.use_cluster(&cluster);
        let saved_id = backup.save();
        let receipt = restore_despite_alarm(&backup, "now", "saved");
        assert_eq!(receipt["plan"]["source"], saved_id.as_str(), "{method}: {receipt:#}");
        assert_eq!(
            reported_hash_kv(&restore_exact(&backup, &earlier_time, "then")),
            earlier_hash,
            "{method}"
        );

        // A hold must pick the right state too, even though it cannot decrypt the changes.
        let mut hold =
            backup.command(&["snapshot", "hold", &earlier_time, "--reason", "an incident"]);
        run_to_exit(hold.env_remove("ETCDR_IDENTITY"), &[]).assert_ok();
        let listed = backup.run_json(&["snapshot", "list"])["snapshots"].clone();
        let is_held = |snapshot: &&Value| {
            let reason = snapshot["held"].as_str();
            reason.is_some_and(|reason| reason.contains(wording("hold.point-in-time")))
        };
        let held: Vec<_> = listed.as_array().unwrap().iter().filter(is_held).collect();
        assert_eq!(held.len(), 1, "{method}: {listed:#}");
        assert_ne!(held[0]["id"], saved_id.as_str(), "{method}: {listed:#}");

        restart_agent(&mut agents[0], &backup, &cluster);
        put(&cluster, "new", 1);
        let last = wait_for_archive(&cluster, &agents);
        assert!(last < lost_revision);
        let receipt = restore_despite_alarm(&backup, "now", "now");
        let diagnostics = || backup.run(&["timeline"]).stdout_text() + &agents[0].log();
        let live_hash = cluster.hash_kv(last)[0];
        assert_eq!(
            reported_hash_kv(&receipt),
            live_hash,
            "{method}, {last}: {receipt:#}{}",
            diagnostics()
        );
        assert_eq!(
            reported_hash_kv(&restore_exact(&backup, &earlier_time, "again")),
            earlier_hash,
            "{method}"
        );

        // This revision exists in both states, with different data, so its restore is rejected.
        time_of_lost_revision(&backup, last - 4);
        let time = time_of_lost_revision(&backup, lost_revision);
        assert_eq!(
            reported_hash_kv(&restore_exact(&backup, &time, "by its time")),
            lost_hash,
            "{method}: {time}"
        );
    }
}

/// The last archived change is a heartbeat, whose value is the same in both states.
#[test]
#[ignore = "extended: slow"]
fn rollback_is_detected_despite_identical_heartbeats() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let heartbeat = |cluster: &Cluster| cluster.put("/beat", "alive");
    put(&cluster, "before", 5);
    heartbeat(&cluster);
    let file = backup.path("before.db");
    backup.run(&["snapshot", "save", &file]).assert_ok();

    put(&cluster, "lost", 3);
    wait_for_archive(&cluster, &agents);
    heartbeat(&cluster);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let cluster = restore_with_etcdutl(cluster, &file);
    put(&cluster, "new", 3);
    heartbeat(&cluster);
    restart_agent(&mut agents[0], &backup, &cluster);
    heartbeat(&cluster);
    let last = wait_for_archive(&cluster, &agents);
    assert_eq!(
        reported_hash_kv(&restore_despite_alarm(&backup, "now", "now")),
        cluster.hash_kv(last)[0]
    );
}

/// A repeated deployment ends with the same value at the same revision.
#[test]
#[ignore = "extended: slow"]
fn disk_rollback_is_detected_despite_identical_last_change() {
    let mut backup = BackupFixture::new();
    let (mut cluster, mut agents) = start_archiving(&mut backup, |_| ());
    put(&cluster, "before", 5);
    wait_for_archive(&cluster, &agents);
    cluster.kill();
    let disk = PathBuf::from(backup.path("disk"));
    copy_tree(&cluster.members[0].data_dir, &disk);
    cluster.start_member(0);

    let deploy = |cluster: &Cluster, value: &str| {
        put(cluster, value, 10);
        std::thread::sleep(std::time::Duration::from_secs(3));
        cluster.put("/status", "ready");
    };

    deploy(&cluster, "lost");
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let cluster = roll_back_to_disk_copy(cluster, &disk, "");
    deploy(&cluster, "new");
    put(&cluster, "later", 3);

    restart_agent(&mut agents[0], &backup, &cluster);
    put(&cluster, "later", 1);
    let last = wait_for_archive(&cluster, &agents);
    assert_eq!(
        reported_hash_kv(&restore_despite_alarm(&backup, "now", "now")),
        cluster.hash_kv(last)[0]
    );
}

/// A site that lost its cluster and its primary repository. The cluster has been restored, and its
/// changes have been archived to a new primary repository.
struct LostSite {
    backup: BackupFixture,
    /// The URL of the replica, which still has the changes of the lost cluster.
    replica: String,
    cluster: Cluster,
    /// The last revision of the lost cluster, and its HashKV.
    lost_point: (i64, (u64, i64)),
    /// The last archived revision of the restored cluster.
    last_revision: i64,
}

/// Builds a [`LostSite`]. If `is_replica_configured`, the agent's configuration lists the replica.
fn lose_site(is_replica_configured: bool) -> LostSite {
    let mut backup = BackupFixture::new();
    let replica = format!("file://{}", backup.path("second"));
    backup.run(&["--repository", &replica, "init", "--no-encryption"]).assert_ok();
    let repositories = json!([{ "name": "second", "url": replica, "copy": true }]);
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        if is_replica_configured {
            config["repositories"] = repositories;
        }
    });

    let file = backup.path("before.db");
    backup.run(&["snapshot", "save", &file]).assert_ok();
    put(&cluster, "lost", 5);
    let lost_revision = wait_for_archive(&cluster, &agents);
    let lost_hash = cluster.hash_kv(lost_revision)[0];
    backup.run(&["copy", "--all", "--to", &replica]).assert_ok();
    agents[0].kill();

    remove_tree(backup.object_path("")).unwrap();
    backup.run(&["init", "--recipient", &backup.recipient()]).assert_ok();
    let cluster = restore_with_etcdutl(cluster, &file);
    restart_agent(&mut agents[0], &backup, &cluster);
    put(&cluster, "new", 3);
    let last_revision = wait_for_archive(&cluster, &agents);
    agents[0].kill();
    LostSite { backup, replica, cluster, lost_point: (lost_revision, lost_hash), last_revision }
}

#[test]
fn copy_skips_timeline_that_conflicts_with_replica() {
    let LostSite { backup, replica, cluster, lost_point, last_revision } = lose_site(false);
    let output = backup.run(&["copy", "--all", "--to", &replica]).assert_code(3);
    assert!(output.stdout_text().contains(wording("copy.conflicting-timeline")), "{output:?}");

    let restored_hash = |repository: &str, name: &str| {
        let dir = backup.path(&format!("from-{}", name.trim_start_matches('@')));
        let flags = ["--name", "m0", "--bump-revision", "0", "--data-dir", &dir];
        let args = ["--repository", repository, "restore", name];
        reported_hash_kv(&backup.run_json(&[&args[..], &flags[..]].concat()))
    };
    assert_eq!(restored_hash(&replica, &format!("@r{}", lost_point.0)), lost_point.1);

    // Copying to a new repository works, as the message suggests.
    let third = format!("file://{}", backup.path("third"));
    backup.run(&["--repository", &third, "init", "--no-encryption"]).assert_ok();
    backup.run(&["copy", "--all", "--to", &third]).assert_ok();
    assert_eq!(restored_hash(&third, "now"), cluster.hash_kv(last_revision)[0]);
}

#[test]
fn new_timeline_avoids_names_used_in_configured_replica() {
    let LostSite {
        backup,
        replica,
        cluster,
        lost_point: (lost_revision, lost_hash),
        last_revision,
    } = lose_site(true);
    backup.run(&["copy", "--all", "--to", &replica]).assert_ok();

    // Copy the replica back to the primary repository, as an operator would after such a loss.
    let primary = format!("file://{}", backup.object_path("").display());
    let copy_back = ["--repository", &replica, "copy", "--all", "--to", &primary];
    let copied = backup.run_json(&copy_back);
    assert!(copied["changes"]["apart"].is_null(), "{copied:#}");

    let restored_hash = |name: &str| {
        let dir = backup.path(&format!("restored/{name}"));
        let flags = ["--name", "m0", "--bump-revision", "0", "--data-dir", &dir];
        let args = ["--repository", &replica, "restore", name];
        reported_hash_kv(&backup.run_json(&[&args[..], &flags[..]].concat()))
    };
    let lost_time = time_of_lost_revision(&backup, lost_revision);
    let now = offered_names(&backup, "now").pop().unwrap();
    for (name, hash) in [(&now, cluster.hash_kv(last_revision)[0]), (&lost_time, lost_hash)] {
        assert_eq!(restored_hash(name), hash, "{name}");
        assert_eq!(reported_hash_kv(&restore_exact(&backup, name, &format!("first-{name}"))), hash);
    }
}

/// etcd restarts on an empty data directory, as a static pod does automatically, and derives the
/// same cluster ID from its flags.
#[test]
fn empty_cluster_with_same_id_does_not_hide_lost_cluster() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    put(&cluster, "lost", 20);
    let lost = wait_for_archive(&cluster, &agents);
    let hash = cluster.hash_kv(lost)[0];

    let members = cluster.members.clone();
    drop(cluster);
    remove_tree(&members[0].data_dir).unwrap();
    let cluster = Cluster::from_members(versions::newest(), members, ClusterSettings::default());
    agents[0].kill();
    restart_agent(&mut agents[0], &backup, &cluster);

    let lost_name = offered_names(&backup, "now").remove(0);
    assert_eq!(reported_hash_kv(&restore_exact(&backup, &lost_name, "lost")), hash);
    assert_eq!(offered_names(&backup, "latest")[0], lost_name);
    backup.run(&["verify", "now"]).assert_code(3).assert_stderr(wording("pitr.rolled-back"));
    assert_eq!(
        reported_hash_kv(&restore_exact(
            &backup,
            &time_of_lost_revision(&backup, lost),
            "by revision"
        )),
        hash
    );
}

/// Returns the recovery point that the agent's rollback warning suggests, if there is a warning.
fn suggested_recovery_point(agent: &Agent) -> Option<String> {
    let status = agent.status();
    let mut warnings = status["warnings"].as_array()?.iter();
    let warning = warnings.find(|warning| warning["code"] == "revision.went_back")?;
    let text = warning["text"].as_str().unwrap();
    // The cluster is serving, and may be the side to keep.
    assert!(
        text.contains("`etcdr recover`") && !warning.to_string().contains("etcdr restore"),
        "{warning}"
    );
    let is_pinned =
        |word: &&str| word.starts_with("@r") || word.parse::<etcdr_schemas::SnapshotId>().is_ok();
    Some(text.split([' ', '.']).find(is_pinned).unwrap().to_owned())
}

/// After a loss, the agent's status names the last change. After a second loss, the name refers to
/// the restored cluster, which has a different ID.
#[test]
#[ignore = "extended: slow"]
fn agent_suggests_restore_of_last_change_after_each_loss() {
    let mut backup = BackupFixture::new();
    let (mut cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let members = cluster.members.clone();
    let dir = members[0].data_dir.clone();
    let agent = &mut agents[0];

    for loss in ["first", "second"] {
        put(&cluster, loss, 20);
        let last = cluster.revision();
        wait_until("it is archived", || durable_revision(agent) >= Some(last), || agent.log());
        let hash = cluster.hash_kv(last)[0];

        agent.kill();
        drop(cluster);
        remove_tree(&dir).unwrap();
        cluster =
            Cluster::from_members(versions::newest(), members.clone(), ClusterSettings::default());
        restart_agent(agent, &backup, &cluster);

        let is_suggested = || {
            suggested_recovery_point(agent)
                .is_some_and(|name| name.starts_with(&format!("@r{last}@")))
        };
        wait_until("what was lost", is_suggested, || agent.status().to_string());
        assert_eq!(agent.status()["newest"]["on_target"], false);
        let name = suggested_recovery_point(agent).unwrap();
        assert_eq!(reported_hash_kv(&restore_exact(&backup, &name, loss)), hash, "{name}");
        let is_on_page = || agent.http_get("/").1.contains(&format!("before that is {name}"));
        wait_until("the list of breaks has the point", is_on_page, || agent.http_get("/").1);

        agent.kill();
        drop(cluster);
        remove_tree(&dir).unwrap();
        backup
            .run(&["restore", &name, "--data-dir", dir.to_str().unwrap(), "--name", "m0"])
            .assert_ok();
        cluster =
            Cluster::from_members(versions::newest(), members.clone(), ClusterSettings::default());
        restart_agent(agent, &backup, &cluster);
        let is_healthy = || {
            suggested_recovery_point(agent).is_none()
                && agent.status()["newest"]["on_target"] == true
        };
        wait_until("all is well", is_healthy, || agent.status().to_string());
    }
    agent.kill();
}

/// Checks that a revision from before a rollback is rejected, and returns the point in time that
/// the error suggests instead.
fn time_of_lost_revision(backup: &BackupFixture, revision: i64) -> String {
    let dir = backup.path("none");
    let args = ["restore", &format!("@r{revision}"), "--data-dir", &dir, "--name", "m0"];
    let output = backup.run(&args).assert_code(21).assert_stderr(wording("pitr.before-rollback"));
    suggested_time(&output)
}

/// Returns the first `@<time>` that stderr quotes in backticks.
fn suggested_time(output: &CommandOutput) -> String {
    output.stderr.split('`').find(|word| word.starts_with('@')).unwrap().to_owned()
}

/// Expiry applies to each repository separately, so a replica can keep changes for longer.
#[test]
fn replica_keeps_changes_that_expired_in_primary_repository() {
    let mut backup = BackupFixture::new();
    let replica = format!("file://{}", backup.path("second"));
    backup.run(&["--repository", &replica, "init", "--no-encryption"]).assert_ok();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    put(&cluster, "old", 5);
    let old_revision = wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let copy_to_replica = || drop(backup.run(&["copy", "--all", "--to", &replica]).assert_ok());
    copy_to_replica();
    // After this compaction, later snapshots contain none of the old revisions.
    cluster.ctl(&["compaction", &old_revision.to_string()]);
    if !super::can_hash_compacted_revision(&cluster) {
        return;
    }

    for days in [30, 60] {
        FutureClock::new(&backup, days).save(&backup);
    }
    FutureClock::new(&backup, 60).run(&backup, &["prune", "--keep-last", "9"]).assert_ok();

    let dir = backup.path("none");
    let source = format!("@r{}", old_revision - 1);
    let restore = ["restore", &source, "--dry-run", "--data-dir", &dir, "--name", "m0"];
    backup.run(&restore).assert_code(21);
    copy_to_replica();
    backup.run(&["--repository", &replica, "prune", "--keep-last", "9"]).assert_ok();
    assert!(backup.run(&[&["--repository", &replica], &restore[..]].concat()).code != 21);
}

#[test]
#[ignore = "extended: slow"]
fn temporary_clock_skew_does_not_affect_later_timestamps() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    put(&cluster, "1", 1);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let (variable, library) = clock::shifted_clock_env(Path::new(&backup.path("")), 300);
    backup.set_env(&variable, &library);
    let mut ahead = [archiving_agent(&backup, "ahead", cluster.endpoint())];
    ahead[0].start(&backup);
    for value in 0..12 {
        put(&cluster, &value.to_string(), 1);
        wait_for_archive(&cluster, &ahead);
    }
    ahead[0].kill();
    backup.unset_env(&variable);

    restart_agent(&mut agents[0], &backup, &cluster);
    put(&cluster, "later", 1);
    let last = wait_for_archive(&cluster, &agents);
    let point_in_time = mark_point_in_time();
    put(&cluster, "latest", 1);
    wait_for_archive(&cluster, &agents);
    assert_eq!(restore_exact(&backup, &point_in_time, "then")["plan"]["revision"], last);
}

/// After a split brain, the agent of a host that rejoins finds another cluster's timeline last.
#[test]
#[ignore = "extended: slow"]
fn writer_moves_to_the_timeline_that_a_rejoining_agent_starts() {
    let mut backup = BackupFixture::new();
    let (cluster, agents) = start_archiving(&mut backup, |_| ());
    put(&cluster, "old", 3);
    wait_for_archive(&cluster, &agents);

    let stale = Cluster::new(versions::newest(), 1, Path::new(&backup.path("stale")));
    for (name, endpoint) in [("stale", stale.endpoint()), ("rejoined", cluster.endpoint())] {
        let mut other = archiving_agent(&backup, name, endpoint);
        other.start(&backup);
        wait_until("its timeline", || durable_revision(&other).is_some(), || other.log());
        other.kill();
    }

    let newest_has_a_write = || {
        put(&cluster, "new", 1);
        let status = backup.run(&["stream", "status", "--output=json"]).json();
        let mut parts = status["parts"].as_array().into_iter().flatten();
        parts.any(|it| {
            it["history"].as_str().unwrap().ends_with("-0001") && it["last"].as_i64() > Some(8)
        })
    };
    wait_until("the writer has moved", newest_has_a_write, || agents[0].log());
}

/// An operator restores the wrong recovery point, notices, and starts the original cluster again.
#[test]
#[ignore = "extended: slow"]
fn original_cluster_is_restorable_after_restore_is_undone() {
    let mut backup = BackupFixture::new();
    let (mut cluster, mut agents) = start_archiving(&mut backup, |_| ());
    put(&cluster, "old", 5);
    wait_for_archive(&cluster, &agents);
    let old_cluster_id =
        backup.run_json(&["snapshot", "list"])["snapshots"][0]["cluster_id"].clone();

    cluster.kill();
    let mut member = cluster.members[0].clone();
    let peer = format!("{}={}", member.name, member.peer_url);
    member.data_dir = PathBuf::from(backup.path("wrong"));
    let flags = ["--name", &member.name, "--initial-cluster", &peer, "--data-dir"];
    let dir = member.data_dir.display().to_string();
    backup.run(&[&["restore", "@r3"], &flags[..], &[&dir]].concat()).assert_ok();
    let wrong = Cluster::from_members(versions::newest(), vec![member], ClusterSettings::default());
    agents[0].kill();
    restart_agent(&mut agents[0], &backup, &wrong);
    put(&wrong, "wrong", 3);
    wait_for_archive(&wrong, &agents);
    agents[0].kill();

    drop(wrong);
    cluster.start_member(0);
    restart_agent(&mut agents[0], &backup, &cluster);
    put(&cluster, "on", 3);
    let last = wait_for_archive(&cluster, &agents);
    let live_hash = cluster.hash_kv(last)[0];

    // The other cluster ran at the same address, so it is gone, and its writes are lost.
    let name = format!("now@{}", old_cluster_id.as_str().unwrap());
    assert_eq!(reported_hash_kv(&restore_despite_alarm(&backup, "now", "at once")), live_hash);
    assert_eq!(reported_hash_kv(&restore_despite_alarm(&backup, &name, "by its id")), live_hash);

    let listed = backup.run_json(&["snapshot", "list"])["snapshots"].clone();
    let is_from_other_cluster = |snapshot: &&Value| snapshot["cluster_id"] != old_cluster_id;
    for snapshot in listed.as_array().unwrap().iter().filter(is_from_other_cluster) {
        backup
            .run(&["snapshot", "delete", snapshot["id"].as_str().unwrap(), "--yes", "--force"])
            .assert_ok();
    }
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "now")), live_hash);
}
