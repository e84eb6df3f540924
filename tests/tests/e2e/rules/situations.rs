//! The situations of the matrix. The key has the value `old` in the first backups, and `new` in the
//! last ones that are worth restoring.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions::newest;
use serde_json::json;

use super::supervisor::STALE_SIGNING_KEY;
use super::{HOST_FILE, KEY, Point, Situation};
use crate::external_snapshots::gzip;
use crate::stream::{archiving_agent, durable_revision, wait_for_archive};
use crate::{boot_restored, offered_names};

/// Starts a cluster with ten keys, whose snapshots include the host file.
fn start(members: usize) -> (BackupFixture, Cluster) {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(newest(), members, &backup.dir().join("live"));
    backup.use_cluster(&cluster);
    backup.set_env("ETCD_BIN_DIR", &newest().dir.display().to_string());
    backup.set_env("SYSTEMD_OFFLINE", "1");
    let config =
        json!({"files": [backup.path(HOST_FILE)], "node": {"state_dir": backup.path("node")}});
    fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();
    let replica = format!("file://{}", backup.path("replica"));
    backup.run(&["init", "--repository", &replica, "--recipient", &backup.recipient()]).assert_ok();
    for number in 1..10 {
        cluster.put(&format!("/other/{number}"), "data");
    }
    (backup, cluster)
}

fn write(backup: &BackupFixture, cluster: &Cluster, value: &str) {
    cluster.put(KEY, value);
    fs::write(backup.path(HOST_FILE), value).unwrap();
}

/// Writes `value`, and returns the ID of a snapshot that has it.
fn save(backup: &BackupFixture, cluster: &Cluster, value: &str) -> String {
    write(backup, cluster, value);
    wait_for_next_second();
    backup.save()
}

fn start_agent(backup: &BackupFixture, cluster: &Cluster, name: &str) -> [Agent; 1] {
    let mut agent = archiving_agent(backup, name, cluster.endpoint());
    agent.config["files"] = json!([backup.path(HOST_FILE)]);
    agent.write_config();
    agent.start(backup);
    wait_until("a timeline", || durable_revision(&agent).is_some(), || agent.log());
    [agent]
}

/// Starts the cluster again without its data. A client then writes one key.
fn lose_data(backup: &mut BackupFixture, cluster: Cluster) -> Cluster {
    let members = cluster.members.clone();
    drop(cluster);
    remove_tree(&members[0].data_dir).unwrap();
    let emptied = boot_restored(newest(), members);
    backup.use_cluster(&emptied);
    wait_for_next_second();
    write(backup, &emptied, "emptied");
    emptied
}

fn newest_points() -> Vec<Point> {
    vec![Point::new("now", "new", "new"), Point::new("latest", "new", "new")]
}

#[test]
#[ignore = "extended: runs every command with every name"]
fn healthy_archive_beside_a_running_agent() {
    let (backup, cluster) = start(1);
    write(&backup, &cluster, "old");
    let mut agents = start_agent(&backup, &cluster, "one");
    let id = backup.snapshot_ids().remove(0);
    let file = backup.path("old.db");
    cluster.ctl(&["snapshot", "save", &file]);
    fs::write(format!("{file}.gz"), gzip(&fs::read(&file).unwrap())).unwrap();
    let directory = backup.path("old-member");
    backup.run(&["snapshot", "restore", &file, "--data-dir", &directory]).assert_ok();
    cluster.put(KEY, "new");
    let revision = wait_for_archive(&cluster, &agents);

    // The last time that `timeline` prints must select the last change.
    let timeline = backup.run(&["timeline"]).assert_ok().stdout_text();
    let range = timeline.lines().find(|line| line.contains("any point in time")).unwrap();
    let range: Vec<_> = range.split_whitespace().collect();
    let time = format!("@{}T{}Z", range[2], range[3]);

    let mut points = Vec::new();
    for name in ["now", "latest", &time, &format!("@r{revision}")] {
        points.push(Point::new(name, "new", "old"));
    }
    for name in [&id, &file, &format!("{file}.gz"), &directory] {
        points.push(Point::new(name, "old", "old"));
    }
    backup.run(&["audit"]).assert_ok();
    let situation = Situation::new(backup, cluster, points);
    Situation { has_fault: false, has_archive: true, ..situation }.check(|| agents[0].kill());
}

#[test]
#[ignore = "extended: runs every command with every name"]
fn archived_cluster_has_restarted_empty() {
    let (mut backup, cluster) = start(1);
    write(&backup, &cluster, "old");
    let mut agents = start_agent(&backup, &cluster, "one");
    let id = backup.snapshot_ids().remove(0);
    cluster.put(KEY, "new");
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let cluster = lose_data(&mut backup, cluster);
    let mut agents = start_agent(&backup, &cluster, "two");
    wait_for_archive(&cluster, &agents);

    let mut points = vec![Point::new("now", "new", "old"), Point::new("latest", "new", "old")];
    points.push(Point::new(&id, "old", "old"));
    let situation = Situation::new(backup, cluster, points);
    Situation { has_archive: true, ..situation }.check(|| agents[0].kill());
}

#[test]
#[ignore = "extended: runs every command with every name"]
fn emptied_cluster_has_been_saved_for_days_until_the_loss_is_accepted() {
    let (mut backup, cluster) = start(1);
    backup.set_env("ETCDR_SIGNING_KEY", &backup.path("keys/signing.key"));
    let id = save(&backup, &cluster, "new");
    // The second start loses nothing of value, and must not hide the first.
    let cluster = lose_data(&mut backup, cluster);
    cluster.put(KEY, "emptied");
    backup.save();
    let cluster = lose_data(&mut backup, cluster);
    // No reader's window of manifests reaches the loss.
    for _ in 0..66 {
        backup.save();
    }
    let mut situation = Situation::new(backup, cluster, newest_points());
    situation.check(|| ());

    let backup = &mut situation.backup;
    assert_eq!(offered_names(backup, "now")[0], id);
    backup.run(&["audit"]).assert_code(3);
    let mut agent = Agent::new(backup, "restarted", situation.cluster.endpoint(), "@daily");
    agent.config["schedules"] = json!([]);
    agent.write_config();
    agent.start(backup);
    agent.wait_for_warning("revision.went_back");
    agent.kill();

    let refusal = backup.run(&["restore", "now", "--data-dir", "refused", "--output", "json"]);
    let accept = refusal.suggested_commands().pop().unwrap();
    let accept: Vec<_> = accept.iter().map(String::as_str).collect();
    assert_eq!(accept, ["repository", "accept", "--loss", &id]);
    backup.run(&["repository", "accept", "--loss", &backup.snapshot_ids()[0]]).assert_code(21);
    backup.unset_env("ETCDR_SIGNING_KEY");
    assert_ne!(backup.run(&accept).code, 0, "the backups are signed");

    backup.set_env("ETCDR_SIGNING_KEY", &backup.path("keys/signing.key"));
    backup.run(&accept).assert_ok();
    backup.set_env("XDG_STATE_HOME", &backup.path("other-host"));
    backup.run(&["restore", "now", "--data-dir", "rebuilt"]).assert_ok();
    backup.run(&["audit"]).assert_ok();
    agent.start(backup);
    let status = agent.wait_for_status("a listing", |status| status["newest"]["id"].is_string());
    assert!(!status["warnings"].to_string().contains("revision.went_back"), "{status}");

    let replica = format!("file://{}", backup.path("replica"));
    backup.run(&["copy", "--all", "--to", &replica]).assert_ok();
    backup.run(&["restore", "now", "--repository", &replica, "--data-dir", "copied"]).assert_ok();

    let signature = format!("recovery/accepted/{id}.json.minisig");
    let signature = backup.object_keys().into_iter().find(|key| key.ends_with(&signature)).unwrap();
    fs::remove_file(backup.object_path(&signature)).unwrap();
    assert_eq!(offered_names(backup, "now")[0], id, "anyone could have stored that record");
}

#[test]
#[ignore = "extended: runs every command with every name"]
fn public_key_is_from_before_a_rotation() {
    let (mut backup, cluster) = start(1);
    backup.set_env("ETCDR_SIGNING_KEY", &backup.path("keys/signing.key"));
    let id = save(&backup, &cluster, "old");
    fs::copy(backup.path("keys/signing.pub"), backup.path("stale.pub")).unwrap();
    fs::copy(backup.path("keys/signing.key"), backup.path(STALE_SIGNING_KEY)).unwrap();
    backup.run(&["keygen", "--dir", "keys", "--rotate-signing-key"]).assert_ok();
    save(&backup, &cluster, "new");
    backup.unset_env("ETCDR_SIGNING_KEY");
    backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("stale.pub"));
    backup.set_env("XDG_STATE_HOME", &backup.path("other-host"));

    let mut points = newest_points();
    points.push(Point::new(&id, "old", "old"));
    Situation::new(backup, cluster, points).check(|| ());
}

#[test]
#[ignore = "extended: runs every command with every name"]
fn last_external_files_are_of_an_emptied_cluster() {
    for extension in ["db", "db.gz"] {
        let (mut backup, mut cluster) = start(1);
        fs::create_dir(backup.path("files")).unwrap();
        for hour in 1..=5 {
            match hour {
                1 => write(&backup, &cluster, "old"),
                2 => write(&backup, &cluster, "new"),
                3 => cluster = lose_data(&mut backup, cluster),
                _ => {}
            }
            let file = backup.path(&format!("files/etcd-20260101-0{hour}0000.{extension}"));
            cluster.ctl(&["snapshot", "save", &file]);
            if extension == "db.gz" {
                fs::write(&file, gzip(&fs::read(&file).unwrap())).unwrap();
            }
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_767_225_600 + hour * 3600);
            fs::File::open(&file).unwrap().set_modified(time).unwrap();
        }
        backup.repository = format!("files+{}", backup.path("files"));
        backup.set_env("ETCDR_REPOSITORY", &backup.repository.clone());
        Situation::new(backup, cluster, newest_points()).check(|| ());
    }
}

#[test]
#[ignore = "extended: runs every command with every name"]
fn newest_snapshot_has_a_flipped_byte() {
    let (backup, cluster) = start(1);
    let id = save(&backup, &cluster, "old");
    let newest = save(&backup, &cluster, "new");
    let manifest = backup.run_json(&["snapshot", "show", &newest]);
    let image = backup.object_path(manifest["manifest"]["image"]["key"].as_str().unwrap());
    let mut bytes = fs::read(&image).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&image, bytes).unwrap();

    let mut points = newest_points();
    points.push(Point::new(&id, "old", "old"));
    Situation { is_corrupt: true, ..Situation::new(backup, cluster, points) }.check(|| ());
}

#[test]
#[ignore = "extended: runs every command with every name"]
fn one_member_is_lost_and_the_others_serve() {
    let (backup, mut cluster) = start(3);
    let id = save(&backup, &cluster, "new");
    let file = backup.path("new.db.gz");
    cluster.ctl(&["snapshot", "save", &file]);
    fs::write(&file, gzip(&fs::read(&file).unwrap())).unwrap();
    cluster.kill_member(2);
    let can_write = || cluster.ctl_at(cluster.endpoint(), &["put", "probe", "1"]).code == 0;
    wait_until("the cluster accepts a write", can_write, || cluster.log());

    let like_etcdutl = ["snapshot", "restore", &file, "--data-dir", "split", "--output", "json"];
    let forced = backup.run(&like_etcdutl).assert_code(21).suggested_commands().pop().unwrap();
    assert!(!Path::new(&backup.path("split")).exists());
    backup.run(&forced.iter().map(String::as_str).collect::<Vec<_>>()).assert_ok();

    let mut points = newest_points();
    points.extend([Point::new(&id, "new", "new"), Point::new(&file, "new", "new")]);
    Situation { harmful: &["restore"], ..Situation::new(backup, cluster, points) }.check(|| ());
}

#[test]
#[ignore = "extended: runs every command with every name"]
fn endpoint_is_that_of_an_unrelated_cluster() {
    let (mut backup, cluster) = start(1);
    let id = save(&backup, &cluster, "new");
    drop(cluster);
    let unrelated = Cluster::new(newest(), 1, &backup.dir().join("unrelated"));
    for number in 0..20 {
        unrelated.put("/unrelated", number.to_string());
    }
    unrelated.ctl(&["compact", "--physical", &unrelated.revision().to_string()]);
    backup.use_cluster(&unrelated);

    let mut points = newest_points();
    points.push(Point::new(&id, "new", "new"));
    Situation { harmful: &["undelete"], ..Situation::new(backup, unrelated, points) }.check(|| ());
}
