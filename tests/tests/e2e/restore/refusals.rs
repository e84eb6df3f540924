//! A restore whose result would be harmful stops before its first change, and prints the commands
//! that go on from there.

use std::fs;
use std::path::Path;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember, initial_cluster};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::process::CommandOutput;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions::newest;
use serde_json::{Value, json};

use crate::{boot_restored, one_member_cluster};

const BUMP: i64 = 1_000_000_000;

fn run(backup: &BackupFixture, line: &str) -> CommandOutput {
    let words: Vec<_> = line.split_whitespace().chain(["-o", "json", "--warnings-ok"]).collect();
    backup.run(&words)
}

/// Asserts that `line` is refused, and returns the code and the words of each suggested command.
#[track_caller]
fn refusal(backup: &BackupFixture, line: &str) -> Vec<(String, Vec<String>)> {
    let output = run(backup, line).assert_code(21);
    let report: Value = serde_json::from_str(output.stderr.lines().last().unwrap()).unwrap();
    let mut commands = Vec::new();
    for part in report["next_parts"].as_array().unwrap() {
        let Ok(command) = serde_json::from_value(part["command"].clone()) else { continue };
        let etcdr_schemas::SuggestedCommand { code, subcommand, args, .. } = command;
        commands.push((code, [subcommand, args].concat()));
    }
    commands
}

fn codes(commands: &[(String, Vec<String>)]) -> Vec<&str> {
    commands.iter().map(|(code, _)| code.as_str()).collect()
}

fn run_words(backup: &BackupFixture, words: &[String]) -> CommandOutput {
    backup.run(&words.iter().map(String::as_str).collect::<Vec<_>>())
}

fn wait_for_quorum(cluster: &Cluster) {
    let can_write = || cluster.ctl_at(cluster.endpoint(), &["put", "probe", "1"]).code == 0;
    wait_until("the cluster accepts a write", can_write, || cluster.log());
}

#[test]
#[ignore = "extended: waits for elections"]
fn one_member_of_a_serving_cluster_is_not_restored() {
    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::new(newest(), 3, &backup.dir().join("live"));
    backup.use_cluster(&cluster);
    cluster.put("a", "b");
    let id = backup.save();
    cluster.kill_member(2);
    wait_for_quorum(&cluster);

    let TestMember { name, data_dir, .. } = cluster.members[2].clone();
    let database = fs::read(data_dir.join("member/snap/db")).unwrap();
    let in_place = format!("restore {id} --data-dir {} --replace", data_dir.display());
    let commands = refusal(&backup, &in_place);
    assert_eq!(codes(&commands), ["recover", "rerun"]);
    assert!(cluster.endpoints[..2].contains(&commands[0].1[2]), "{commands:?}");
    assert!(fs::read(data_dir.join("member/snap/db")).unwrap() == database);
    run(&backup, &format!("{in_place} --dry-run")).assert_ok().assert_notice("restore.old_cluster");

    let clone = "--initial-advertise-peer-urls http://127.0.0.1:1";
    refusal(&backup, &format!("restore {id} --data-dir clone --name {name} {clone}"));
    let clone = "--initial-cluster a=http://127.0.0.1:1,b=http://127.0.0.1:2";
    run(&backup, &format!("restore {id} --all-members clone {clone}")).assert_ok();
    let commands = refusal(&backup, &format!("restore {id} --data-dir blank --name {name}"));
    assert!(!backup.dir().join("blank").exists());
    run_words(&backup, &commands[1].1).assert_ok();

    cluster.kill_member(1);
    assert_eq!(codes(&refusal(&backup, &in_place)), ["rerun"], "there is no quorum to rejoin");
    cluster.kill_member(0);
    run(&backup, &in_place).assert_ok();
}

#[test]
#[ignore = "extended: waits for elections"]
fn members_that_joined_after_the_backup_are_asked_too() {
    let mut backup = BackupFixture::new();
    let settings = ClusterSettings::growing();
    let mut cluster = Cluster::with_settings(newest(), 1, &backup.dir().join("live"), settings);
    backup.use_cluster(&cluster);
    let id = backup.save();
    for name in ["m1", "m2"] {
        cluster.add_member(TestMember::new(name, backup.dir().join(name)));
    }
    run(&backup, &format!("restore {id} --data-dir scratch --name scratch")).assert_ok();

    // Only the first member can name the silent one.
    cluster.kill_member(2);
    let line = format!("restore {id} --data-dir restored --name other");
    refusal(&backup, &line);

    // Only a later snapshot can name those that serve.
    cluster.start_member(2);
    etcdr_tests::clock::wait_for_next_second();
    run(&backup, "snapshot save").assert_ok();
    cluster.kill_member(0);
    refusal(&backup, &line);
}

#[test]
fn cluster_with_a_loss_alarm_is_not_offered_for_rejoining() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(newest(), 3, &backup.dir().join("live"));
    backup.use_cluster(&cluster);
    cluster.put("a", "b");
    let id = backup.save();

    let members = cluster.members.clone();
    drop(cluster);
    members.iter().for_each(|member| remove_tree(&member.data_dir).unwrap());
    let mut emptied = boot_restored(newest(), members);
    backup.use_cluster(&emptied);
    etcdr_tests::clock::wait_for_next_second();
    backup.save();
    // A higher revision leaves the alarm as the only evidence.
    ["x", "y", "z"].iter().for_each(|key| emptied.put(key, "new"));
    emptied.kill_member(2);
    wait_for_quorum(&emptied);

    let line =
        format!("restore {id} --replace --data-dir {}", emptied.members[2].data_dir.display());
    assert_eq!(codes(&refusal(&backup, &line)), ["rerun"]);
}

#[test]
fn last_host_is_restored_while_the_new_cluster_is_serving() {
    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::new(newest(), 3, &backup.dir().join("live"));
    backup.use_cluster(&cluster);
    let id = backup.save();
    cluster.kill();

    let members = initial_cluster(&cluster.members);
    let restore = |member: &TestMember| {
        format!(
            "restore {id} --replace --initial-cluster {members} --initial-cluster-token new \
             --bump-revision {BUMP} --mark-compacted --name {} --data-dir {}",
            member.name,
            member.data_dir.display()
        )
    };
    let lines: Vec<_> = cluster.members.iter().map(restore).collect();
    for line in &lines[..2] {
        run(&backup, line).assert_ok();
    }
    cluster.spawn_member(0);
    cluster.spawn_member(1);
    wait_for_quorum(&cluster);

    refusal(&backup, &lines[2].replace("token new", "token other"));
    run(&backup, &lines[2]).assert_ok();
    cluster.start_member(2);
}

#[test]
fn old_members_are_asked_with_the_configured_or_saved_certificates() {
    let (backup, certs) = (BackupFixture::new(), Certs::new());
    let settings = ClusterSettings::mutual_tls(&certs);
    let cluster = Cluster::with_settings(newest(), 2, &backup.dir().join("live"), settings);
    let copies = ["ca.crt", "client.crt", "client.key"].map(|name| backup.path(name));
    for (file, copy) in [&certs.ca, &certs.client.cert, &certs.client.key].iter().zip(&copies) {
        fs::copy(file, copy).unwrap();
    }
    let [cacert, cert, key] = &copies;
    let etcd = json!({"endpoint": cluster.endpoint(), "cacert": cacert, "cert": cert, "key": key});
    fs::write(backup.path("tls.yaml"), json!({"etcd": etcd, "files": copies}).to_string()).unwrap();
    run(&backup, "snapshot save --config tls.yaml").assert_ok();

    let line = format!("restore latest --data-dir restored --name {}", cluster.members[1].name);
    refusal(&backup, &format!("{line} --config tls.yaml"));
    copies.iter().for_each(|copy| fs::remove_file(copy).unwrap());
    refusal(&backup, &format!("{line} --config tls.yaml"));
    run(&backup, &line).assert_ok().assert_notice("restore.old_cluster");
}

#[test]
fn directory_above_a_data_directory_is_not_restored_into() {
    let backup = BackupFixture::without_repository();
    let file = SourceSnapshot::for_version(newest()).file.display().to_string();
    run(&backup, &format!("restore --file {file} --data-dir volume/data")).assert_ok();

    let commands = refusal(&backup, &format!("restore --file {file} --data-dir=volume --replace"));
    assert!(!backup.dir().join("volume/member").exists());
    let receipt = run_words(&backup, &commands[0].1).assert_ok().json();
    assert_eq!(receipt["moved_aside"][0]["from"], backup.path("volume/data"));
    run_words(&backup, &commands[1].1).assert_ok();
}

#[test]
fn snapshot_restore_bumps_kubernetes_data_above_every_known_revision() {
    let mut backup = BackupFixture::without_repository();
    backup.unset_env("ETCDR_REPOSITORY");
    let cluster = one_member_cluster(&mut backup);
    let bump_of = |line: &str| run(&backup, line).assert_ok().json()["plan"]["bump"]["by"].clone();

    cluster.put("/registry/services/orders", "a service registry");
    run(&backup, "snapshot save other.db").assert_ok();
    assert_eq!(bump_of("snapshot restore other.db --data-dir other"), Value::Null);

    // The key bucket is inline in the first file, and has its own pages in the second.
    cluster.put("/registry/namespaces/kube-system", "{}");
    run(&backup, "snapshot save small.db").assert_ok();
    (0..20).for_each(|number| cluster.put(&format!("/filler/{number}"), [b'x'; 1000]));
    run(&backup, "snapshot save large.db").assert_ok();
    etcdr_tests::process::run(Path::new("gzip"), &[backup.path("large.db")]).assert_ok();
    assert_eq!(bump_of("snapshot restore large.db.gz --data-dir large"), BUMP);
    assert_eq!(
        bump_of("snapshot restore small.db --data-dir as-is --bump-revision 0"),
        Value::Null
    );

    let line = "snapshot restore small.db --data-dir data";
    let first = run(&backup, line).assert_ok().json()["plan"]["bump"].clone();
    assert_eq!(first["by"], BUMP);
    run(&backup, line).assert_ok();

    remove_tree(backup.path("data")).unwrap();
    let receipt = run(&backup, line).assert_ok().json();
    assert_eq!(receipt["plan"]["bump"], first, "etcd has never run on the earlier restore");

    remove_tree(backup.path("data")).unwrap();
    let member = TestMember::new("default", backup.dir().join("data"));
    let urls = initial_cluster(std::slice::from_ref(&member)).replace("default=", "");
    run(&backup, &format!("{line} --initial-advertise-peer-urls {urls}")).assert_ok();
    let mut restored = boot_restored(newest(), vec![member]);
    restored.put("written", "after the restore");
    restored.ctl(&["defrag"]);
    restored.kill();
    fs::rename(backup.path("data"), backup.path("data.old")).unwrap();
    let commands = refusal(&backup, line);
    assert!(!backup.dir().join("data").exists());
    let words = [&commands[0].1[..], &["-o".to_owned(), "json".to_owned()]].concat();
    let second = run_words(&backup, &words).assert_ok().json()["plan"]["bump"].clone();
    assert_eq!(second["to"], first["to"].as_i64().unwrap() + BUMP);
}
