//! `now` and `latest` restore the newest data, or refuse and offer a command for each choice.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::{shifted_clock_env, wait_for_next_second};
use etcdr_tests::etcd::{Cluster, free_port};
use etcdr_tests::process::run_to_exit;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions;

use crate::one_member_cluster;
use crate::stream::{start_archiving, wait_for_archive};

fn value_in(backup: &BackupFixture, source: &str) -> String {
    let output = backup.run(&["snapshot", "get", source, "/k", "--warnings-ok"]).assert_ok();
    output.stdout_text()
}

/// Runs a restore or an export into `target`, and returns the value of `/k` there.
#[track_caller]
fn written_value(backup: &BackupFixture, args: &[&str], target: &str) -> String {
    backup.run(&[args, &["--warnings-ok"]].concat()).assert_ok();
    let value = backup.run(&["snapshot", "get", target, "/k"]).stdout_text();
    if Path::new(target).is_dir() {
        remove_tree(target).unwrap();
    } else {
        fs::remove_file(target).unwrap();
    }
    value
}

/// Asserts that a command writes nothing, and returns the values that its offered commands write.
#[track_caller]
fn offered_values(backup: &BackupFixture, args: &[&str], target: &str) -> Vec<String> {
    let refusal = backup.run(&[args, &["--output", "json"]].concat()).assert_code(21);
    assert!(!Path::new(target).exists(), "{args:?}");

    let mut values = Vec::new();
    for command in refusal.suggested_commands() {
        let args: Vec<_> = command.iter().map(String::as_str).collect();
        if args.contains(&target) {
            values.push(written_value(backup, &args, target));
        } else {
            assert_eq!(args[..3], ["repository", "accept", "--loss"]);
        }
    }
    values
}

/// Asserts that every command that writes a database offers these values for `name`.
#[track_caller]
fn assert_offers(backup: &BackupFixture, name: &str, expected: &[&str]) {
    let target = &backup.path("target");
    backup.run(&["restore", name, "--data-dir", target, "--dry-run"]).assert_code(21);
    for args in [["restore", name, "--data-dir", target], ["snapshot", "export", name, target]] {
        assert_eq!(offered_values(backup, &args, target), expected, "{args:?}");
    }
}

/// Returns the values in the backups that `recover` names, on a host without etcd.
fn values_that_recover_offers(backup: &BackupFixture) -> Vec<String> {
    let none = backup.path("none");
    let mut recover =
        backup.command(&["recover", "--manifests", &none, "--data-dir", &none, "-o", "json"]);
    recover.env("ETCDCTL_ENDPOINTS", format!("http://127.0.0.1:{}", free_port()));
    let report = run_to_exit(&mut recover, &[]).json();

    let mut values = Vec::new();
    for step in report["instructions"].as_array().unwrap() {
        let command = step["commands"][0].as_str().unwrap_or_default();
        let name = command.split(' ').skip_while(|word| *word != "--to").nth(1);
        values.extend(name.map(|name| value_in(backup, name)));
    }
    values
}

#[track_caller]
fn restored_value(backup: &BackupFixture, source: &[&str]) -> String {
    let target = &backup.path("target");
    written_value(backup, &[&["restore"], source, &["--data-dir", target]].concat(), target)
}

#[test]
fn empty_cluster_is_never_chosen_over_the_lost_one() {
    let mut backup = BackupFixture::new();
    let mut cluster = one_member_cluster(&mut backup);
    cluster.put("/k", "lost");
    backup.save();

    cluster.kill();
    remove_tree(&cluster.members[0].data_dir).unwrap();
    cluster.start_member(0);
    wait_for_next_second();
    backup.save();

    assert_offers(&backup, "now", &["lost", ""]);
    assert_offers(&backup, "latest", &["lost", ""]);
    assert_eq!(restored_value(&backup, &["latest~1"]), "lost");
    backup.run(&["verify", "now"]).assert_code(3);
}

#[test]
fn latest_is_restored_without_the_archived_changes_only_on_request() {
    let mut backup = BackupFixture::new();
    let (mut cluster, mut agents) = start_archiving(&mut backup, |_| {});
    cluster.put("/k", "saved");
    backup.save();
    cluster.put("/k", "archived");
    wait_for_archive(&cluster, &agents);
    agents[0].kill();
    cluster.kill();

    let target = &backup.path("target");
    let restore = ["restore", "latest", "--data-dir", target];
    assert_eq!(offered_values(&backup, &restore, target), ["archived", "saved"]);
    assert_eq!(restored_value(&backup, &["now"]), "archived");
    assert_eq!(restored_value(&backup, &["latest", "--snapshot-only"]), "saved");
    let export = ["snapshot", "export", "latest", target];
    assert_eq!(offered_values(&backup, &export, target), ["archived", "saved"]);

    let wal = cluster.members[0].data_dir.display().to_string();
    assert_eq!(restored_value(&backup, &["latest", "--replay", &wal]), "archived");

    let plan = backup.run_json(&["restore", "now", "--data-dir", target, "--dry-run"]);
    assert_eq!(restored_value(&backup, &[plan["pinned_name"].as_str().unwrap()]), "archived");
}

#[test]
fn copy_of_an_old_file_displaces_nothing() {
    let mut backup = BackupFixture::new();
    let mut cluster = one_member_cluster(&mut backup);
    let file = &backup.path("old.db");
    cluster.put("/k", "old");
    cluster.ctl(&["snapshot", "save", file]);
    cluster.put("/k", "new");
    backup.save();

    wait_for_next_second();
    fs::write(file, fs::read(file).unwrap()).unwrap();
    backup.run(&["snapshot", "import", file]).assert_ok();
    backup.run(&["prune", "--keep-last", "1", "--max-total-size", "1KiB"]).assert_ok();

    assert_eq!(value_in(&backup, "latest"), "new");
    backup.run(&["snapshot", "get", "now", "/k"]).assert_code(3);
    assert_offers(&backup, "now", &["old", "new"]);
    cluster.kill();
    assert_eq!(values_that_recover_offers(&backup), ["new", "old"]);

    cluster.start_member(0);
    cluster.put("/k", "newer");
    wait_for_next_second();
    backup.save();
    assert_eq!(restored_value(&backup, &["latest"]), "newer");
}

#[test]
fn wrong_clock_hides_no_snapshot_of_a_lineage() {
    for days in [-400, 400] {
        let mut backup = BackupFixture::new();
        let cluster = one_member_cluster(&mut backup);
        cluster.put("/k", "old");
        backup.save();

        cluster.put("/k", "new");
        let (variable, library) = shifted_clock_env(backup.dir(), days * 86_400);
        let mut save = backup.command(&["snapshot", "save", "--warnings-ok"]);
        run_to_exit(save.env(variable, library), &[]).assert_ok();

        backup.run(&["prune", "--keep-last", "1", "--warnings-ok"]).assert_ok();
        assert_eq!(restored_value(&backup, &["latest"]), "new", "{days} days");
    }
}

/// Saves a file for each value, and then dates them in reverse order, as a copy may.
fn save_files_and_reset_their_times(cluster: &Cluster, dir: &str, values: &[&str]) {
    fs::create_dir_all(dir).unwrap();
    let started = fs::metadata(dir).unwrap().modified().unwrap();
    for (age, value) in (1..).zip(values) {
        for _ in 0..20 {
            cluster.put("/k", value);
        }
        let file = format!("{dir}/etcd-{value}.db");
        cluster.ctl(&["snapshot", "save", &file]);
        let copied_at = started - Duration::from_secs(3600 + age);
        File::open(&file).unwrap().set_modified(copied_at).unwrap();

        if *value == "compacted" {
            cluster.ctl(&["compact", &cluster.revision().to_string(), "--physical"]);
        }
    }
}

#[test]
fn external_files_with_reset_times_are_ordered_by_their_data() {
    let mut backup = BackupFixture::without_repository();
    let cluster = Cluster::new(versions::newest(), 1, backup.dir());

    let dir = &backup.path("proved");
    save_files_and_reset_their_times(&cluster, dir, &["monday", "tuesday", "sunday"]);
    backup.set_env("ETCDR_REPOSITORY", &format!("files+{dir}"));
    for (name, value) in [("latest", "sunday"), ("latest~1", "tuesday"), ("latest~2", "monday")] {
        assert_eq!(restored_value(&backup, &[name]), value, "{name}");
    }
    let list = backup.run(&["snapshot", "list", "-o", "json"]).assert_ok().json();
    assert_eq!(list["files"][0]["name"], "etcd-sunday.db");
    let status = backup.run(&["status", "--all-clusters", "-o", "json"]).json();
    assert_eq!(status["clusters"][0]["newest"], "etcd-sunday.db");

    let dir = &backup.path("unproved");
    save_files_and_reset_their_times(&cluster, dir, &["first", "compacted", "last"]);
    backup.set_env("ETCDR_REPOSITORY", &format!("files+{dir}"));
    assert_offers(&backup, "latest", &["last", "first"]);
}
