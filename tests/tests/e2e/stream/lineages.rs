//! Breaks in a cluster's history. Names, warnings and retention must keep both sides apart, and one
//! history must have one timeline.

use std::collections::BTreeSet;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember, free_port, initial_cluster};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::{self, BackgroundProcess, CommandOutput, notice_text, run_to_exit};
use etcdr_tests::trees::remove_tree;
use etcdr_tests::{skip, versions};
use serde_json::{Value, json};

use super::retention::FutureClock;
use super::{
    archiving_agent, durable_revision, mark_point_in_time, pinned_name, restore_despite_alarm,
    restore_exact, segment_keys, start_archiving, wait_for_archive,
};
use crate::{offered_names, reported_hash_kv};

const WENT_BACK: &str = "revision.went_back";

fn put_keys(cluster: &Cluster, prefix: &str, count: usize) {
    (0..count).for_each(|n| cluster.put(&format!("/{prefix}/{n}"), prefix));
}

/// Restarts the cluster with the same flags, after `replace_data` has had its data directory.
fn restart_with(cluster: Cluster, replace_data: impl FnOnce(&TestMember)) -> Cluster {
    let members = cluster.members.clone();
    drop(cluster);
    wait_for_next_second();
    remove_tree(&members[0].data_dir).unwrap();
    replace_data(&members[0]);
    Cluster::from_members(versions::newest(), members, ClusterSettings::default())
}

fn timeline_count(backup: &BackupFixture) -> usize {
    let status = backup.run_json(&["stream", "status"]);
    let parts = status["parts"].as_array().unwrap().iter();
    parts.map(|part| part["history"].as_str().unwrap()).collect::<BTreeSet<_>>().len()
}

/// Starts a stopped agent, and waits until it has archived one more change.
fn resume_archiving(backup: &BackupFixture, cluster: &Cluster, agents: &mut [Agent; 1]) -> i64 {
    agents[0].config["etcd"]["endpoint"] = cluster.endpoint().into();
    agents[0].write_config();
    agents[0].start(backup);
    wait_until("it archives", || durable_revision(&agents[0]).is_some(), || agents[0].log());
    cluster.ctl(&["put", "/resumed", "1"]);
    wait_for_archive(cluster, agents)
}

/// Returns the arguments for a dry run of a restore with JSON output.
fn dry_run<'a>(name: &'a str, dir: &'a str) -> [&'a str; 9] {
    ["restore", name, "--data-dir", dir, "--name", "m0", "--dry-run", "--output", "json"]
}

/// Returns the names that a notice quotes.
fn suggested_names(output: &CommandOutput, code: &str) -> Vec<String> {
    let report = output.json();
    notice_text(&report, code).split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Runs a printed `etcdr` command in a shell, and returns its JSON output.
fn run_printed(backup: &BackupFixture, printed: &str) -> Value {
    let script = printed.replacen("etcdr", "\"$0\"", 1) + " --output json";
    let mut command = process::wrap_command(&backup.command(&[]), &["sh", "-c", &script]);
    run_to_exit(&mut command, &[]).assert_ok().json()
}

#[test]
fn command_for_other_members_restores_the_same_side_of_a_reset() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    put_keys(&cluster, "real", 5);
    wait_for_archive(&cluster, &agents);
    let before = mark_point_in_time();
    put_keys(&cluster, "last", 1);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let cluster = restart_with(cluster, |_| ());
    resume_archiving(&backup, &cluster, &mut agents);
    put_keys(&cluster, "empty", 9);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let dir = backup.path("member");
    let peers = "a=http://127.0.0.1:1,b=http://127.0.0.1:2,c=http://127.0.0.1:3";
    let flags = ["--data-dir", &dir, "--name", "a", "--initial-cluster", peers];
    let offered = offered_names(&backup, "now");
    for (name, keys) in [(before.as_str(), 6), (&offered[0], 7), (&offered[1], 10)] {
        let first = backup.run_json(&[&["restore", name], &flags[..]].concat());
        assert_eq!(first["live_keys"], keys, "{name}");
        remove_tree(&dir).unwrap();

        let printed = first["plan"]["member_commands"][0]["command"].as_str().unwrap();
        let second = run_printed(&backup, printed);
        assert_eq!(second["live_keys"], keys, "{printed}");
        assert_eq!(reported_hash_kv(&second), reported_hash_kv(&first), "{printed}");
        remove_tree(&dir).unwrap();
    }

    // Both sides have revision 7.
    let output = backup.run(&dry_run("@r7", &dir)).assert_code(3).assert_notice(WENT_BACK);
    let names = suggested_names(&output, WENT_BACK);
    let count_keys = |name: &String| restore_exact(&backup, name, name)["live_keys"].clone();
    assert_eq!(names.iter().map(count_keys).collect::<Vec<_>>(), [7, 6], "{names:?}");
    let base = backup.run_json(&["snapshot", "show", &names[1]]);
    assert_eq!(base["manifest"]["revision"], 2, "{base:#}");
    backup.run(&dry_run(&names[1].replace("-0000", "-0007"), &dir)).assert_code(21);
}

#[test]
fn pinned_name_is_found_in_a_secondary_repository() {
    let mut backup = BackupFixture::new();
    let replica = format!("file://{}", backup.path("second"));
    backup.run(&["--repository", &replica, "init", "--no-encryption"]).assert_ok();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    put_keys(&cluster, "real", 3);
    let last = wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let name = pinned_name(&backup, last);
    backup.run(&["copy", "--all", "--to", &replica]).assert_ok();
    remove_tree(backup.object_path("default/deltas")).unwrap();
    agents[0].config["repositories"] = json!([{ "name": "second", "url": replica, "copy": true }]);
    agents[0].write_config();

    let config = agents[0].config_file().display().to_string();
    let mut get = backup.command(&["--config", &config, "snapshot", "get", &name, "/real/2"]);
    get.env_remove("ETCDR_REPOSITORY").env("XDG_STATE_HOME", backup.path("other-host"));
    assert_eq!(run_to_exit(&mut get, &[]).assert_ok().stdout_text().trim(), "real");
}

/// The agent returns only after the empty cluster has passed the lost revision.
#[test]
fn overtaken_reset_is_reported_and_its_last_changes_are_kept() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let first_snapshot = backup.snapshot_ids().remove(0);
    put_keys(&cluster, "real", 4);
    let lost = wait_for_archive(&cluster, &agents);
    let lost_hash = cluster.hash_kv(lost)[0];
    let lost_segments = segment_keys(&backup, "live");
    agents[0].kill();

    let cluster = restart_with(cluster, |_| ());
    put_keys(&cluster, "empty", 8);
    backup.use_cluster(&cluster);
    backup.save();
    wait_for_next_second();
    let last = resume_archiving(&backup, &cluster, &mut agents);
    let after = mark_point_in_time();
    put_keys(&cluster, "later", 1);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let dir = backup.path("none");
    let other_side = offered_names(&backup, "now").remove(0);
    assert!(other_side.starts_with(&format!("@r{lost}@")), "{other_side}");
    for name in [&after, &format!("@r{last}")] {
        let output = backup.run(&dry_run(name, &dir)).assert_code(3).assert_notice(WENT_BACK);
        assert_eq!(suggested_names(&output, WENT_BACK)[0], other_side, "{name}");
    }
    let later = FutureClock::new(&backup, 2).run(&backup, &dry_run("now", &dir));
    later.assert_ok().assert_notice("lineage.break");

    let prune_after = |days| {
        let later = FutureClock::new(&backup, days);
        later.save(&backup);
        later.run(&backup, &["prune", "--keep-last", "1"]);
    };
    [30, 60, 61].into_iter().for_each(prune_after);
    assert_eq!(segment_keys(&backup, "live"), lost_segments);
    assert_eq!(reported_hash_kv(&restore_exact(&backup, &other_side, "lost")), lost_hash);

    let delete = ["snapshot", "delete", &first_snapshot, "--force", "--yes"];
    FutureClock::new(&backup, 61).run(&backup, &delete);
    assert!(!backup.snapshot_ids().contains(&first_snapshot));
    prune_after(90);
    assert_eq!(segment_keys(&backup, "live"), Vec::<String>::new());
}

/// The restored snapshot is the latest one, so only the change archive shows what was lost.
#[test]
fn bumped_restore_with_the_same_cluster_id_is_reported() {
    let tool = versions::newest().restore_tool();
    let help = process::run(&tool, &["snapshot", "restore", "--help"]).stdout_text();
    if !help.contains("--bump-revision") {
        return skip::record_unless_ci("this etcd cannot bump the revision");
    }

    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let file = backup.path("before.db");
    backup.run(&["snapshot", "export", "latest", &file]).assert_ok();
    put_keys(&cluster, "lost", 3);
    let lost_hash = cluster.hash_kv(wait_for_archive(&cluster, &agents))[0];
    agents[0].kill();

    let cluster = restart_with(cluster, |member| {
        let dir = member.data_dir.display().to_string();
        let peers = initial_cluster(std::slice::from_ref(member));
        let mut flags = vec!["snapshot", "restore", &file, "--data-dir", &dir];
        flags.extend(["--name", &member.name, "--initial-cluster", &peers]);
        flags.extend(["--initial-advertise-peer-urls", &member.peer_url]);
        flags.extend(["--bump-revision", "1000000000", "--mark-compacted"]);
        process::run(&tool, &flags).assert_ok();
    });
    resume_archiving(&backup, &cluster, &mut agents);

    let other_side = offered_names(&backup, "now").remove(0);
    assert_eq!(reported_hash_kv(&restore_exact(&backup, &other_side, "lost")), lost_hash);
}

/// If the only snapshot is of an empty cluster, every later snapshot seems to continue it.
#[test]
#[ignore = "extended: slow"]
fn timeline_marks_a_reset_once_whether_or_not_snapshots_show_it() {
    for (saved_keys, new_keys) in [(0, 0), (0, 2), (0, 9), (2, 0)] {
        let mut backup = BackupFixture::new();
        let cluster = Cluster::new(versions::newest(), 1, Path::new(&backup.path("live")));
        put_keys(&cluster, "saved", saved_keys);
        let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
        resume_archiving(&backup, &cluster, &mut agents);
        put_keys(&cluster, "real", 4);
        let lost_hash = cluster.hash_kv(wait_for_archive(&cluster, &agents))[0];
        agents[0].kill();

        let cluster = restart_with(cluster, |_| ());
        put_keys(&cluster, "empty", new_keys);
        backup.use_cluster(&cluster);
        resume_archiving(&backup, &cluster, &mut agents);
        agents[0].kill();

        let later = FutureClock::new(&backup, 60);
        later.save(&backup);
        later.run(&backup, &["prune", "--keep-last", "1"]).assert_ok();
        let report = later.run(&backup, &["timeline", "--output", "json"]).assert_ok().json();
        let context = format!("{saved_keys} saved, {new_keys} new: {report:#}");
        assert_eq!(report["breaks"].as_array().map(Vec::len), Some(1), "{context}");
        let name = report["breaks"][0]["last_change"].as_str().unwrap();
        assert_eq!(reported_hash_kv(&restore_exact(&backup, name, "lost")), lost_hash, "{context}");
    }
}

/// The timeline has no changes that the agent could compare with those of the new cluster.
#[test]
fn timeline_without_changes_is_not_continued_after_a_reset() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    agents[0].kill();

    let cluster = restart_with(cluster, |_| ());
    put_keys(&cluster, "empty", 4);
    (0..4).for_each(|_| drop(cluster.ctl(&["lease", "grant", "600"])));
    let last = resume_archiving(&backup, &cluster, &mut agents);

    assert_eq!(
        reported_hash_kv(&restore_despite_alarm(&backup, "now", "now")),
        cluster.hash_kv(last)[0]
    );
}

#[test]
fn reset_from_before_the_first_timeline_is_reported() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, Path::new(&backup.path("live")));
    backup.use_cluster(&cluster);
    put_keys(&cluster, "real", 4);
    let lost = backup.save();

    let cluster = restart_with(cluster, |_| ());
    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
    let last = resume_archiving(&backup, &cluster, &mut agents);

    let dir = backup.path("none");
    assert_eq!(offered_names(&backup, "now"), [lost, pinned_name(&backup, last)]);
    backup.run(&dry_run(&pinned_name(&backup, last), &dir)).assert_ok();
}

#[test]
fn stray_timeline_record_does_not_stop_archiving() {
    let mut backup = BackupFixture::new();
    let signing_key = backup.path("keys/signing.key");
    let public_key = backup.path("keys/signing.pub");
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["repository"]["signing_key"] = signing_key.into();
        config["repository"]["public_key"] = public_key.into();
    });
    put_keys(&cluster, "before", 1);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let record = backup.object_keys().into_iter().find(|key| key.ends_with("-0000.json")).unwrap();
    std::fs::write(backup.object_path(&record.replace("-0000.", "-65535.")), "stray").unwrap();
    agents[0].config["stream"]["pack"] = "1s".into();
    agents[0].write_config();
    resume_archiving(&backup, &cluster, &mut agents);
    let is_merged = || {
        put_keys(&cluster, "after", 1);
        !segment_keys(&backup, "packs").is_empty()
    };
    wait_until("a merged segment", is_merged, || agents[0].log());
    let last = wait_for_archive(&cluster, &agents);

    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "now")), cluster.hash_kv(last)[0]);
    assert_eq!((timeline_count(&backup), backup.snapshot_ids().len()), (1, 1));
}

/// Adds a learner and suspends it, which makes every check of the members take seconds.
fn add_suspended_learner(backup: &BackupFixture, cluster: &Cluster) -> BackgroundProcess {
    let learner = TestMember::new("learner", backup.path("learner").into());
    cluster.wait_for_cluster_version();
    cluster.ctl(&["member", "add", "learner", "--learner", "--peer-urls", &learner.peer_url]);

    let client_url = format!("http://127.0.0.1:{}", free_port());
    let mut etcd = process::command(versions::newest().tool("etcd"));
    let peers = initial_cluster(&[cluster.members[0].clone(), learner.clone()]);
    etcd.args(["--name", "learner", "--data-dir"]).arg(&learner.data_dir);
    etcd.args(["--initial-cluster", &peers, "--initial-cluster-state", "existing"]);
    for flag in ["--listen-client-urls", "--advertise-client-urls"] {
        etcd.args([flag, &client_url]);
    }
    for flag in ["--listen-peer-urls", "--initial-advertise-peer-urls"] {
        etcd.args([flag, &learner.peer_url]);
    }

    let etcd = BackgroundProcess::start(&mut etcd, Path::new(&backup.path("learner.log")));
    let has_joined = || cluster.ctl(&["member", "list"]).contains(&client_url);
    wait_until("the learner has joined", has_joined, || etcd.log());
    etcd.signal("STOP");
    etcd
}

/// The second agent finds that the old timeline has ended while the first one takes the base
/// snapshot, and acts on that finding after the new timeline has started.
#[test]
#[ignore = "extended: slow"]
fn two_agents_start_one_timeline_after_a_reset() {
    let mut backup = BackupFixture::new();
    let (cluster, mut first) = start_archiving(&mut backup, |_| ());
    put_keys(&cluster, "real", 20);
    wait_for_archive(&cluster, &first);
    first[0].kill();

    let cluster = restart_with(cluster, |_| ());
    let _learner = add_suspended_learner(&backup, &cluster);
    let mut agents =
        ["two", "three"].map(|name| archiving_agent(&backup, name, cluster.endpoint()));
    agents[0].start(&backup);
    sleep(Duration::from_millis(3600));
    agents[1].start(&backup);

    let logs = || agents.iter().map(Agent::log).collect();
    wait_until("both archive", || agents.iter().all(|one| durable_revision(one).is_some()), logs);
    put_keys(&cluster, "new", 3);
    let last = wait_for_archive(&cluster, &agents);

    assert_eq!(timeline_count(&backup), 2, "{}", agents[1].log());
    let live_hash = cluster.hash_kv(last)[0];
    drop(cluster);
    assert_eq!(reported_hash_kv(&restore_despite_alarm(&backup, "now", "now")), live_hash);
}
