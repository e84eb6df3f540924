//! The two sides of a split brain are never combined, and neither side's changes are lost.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use etcdr_schemas::stream::SegmentHeader;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember, free_port};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::trees::{copy_tree, read_objects};
use etcdr_tests::versions;

use super::outages::{spooled_files, wait_for_spool};
use super::{
    archiving_agent, durable_revision, restore_exact, segment_keys, start_archiving,
    wait_for_archive,
};
use crate::reported_hash_kv;

/// A cluster that has split in two. The east side's agent cannot reach the repository and has
/// spooled its changes. The west side's changes are archived, and that side has stopped.
struct SplitBrain {
    backup: BackupFixture,
    east: Cluster,
    agent: Agent,
    /// The link through which the agent reaches the repository, and its target.
    mount: (PathBuf, PathBuf),
    west_hash: (u64, i64),
}

fn put(cluster: &Cluster, side: &str, count: usize) {
    (0..count).for_each(|n| cluster.put(&format!("/{side}/{n}"), side));
}

impl SplitBrain {
    fn new() -> Self {
        let mut backup = BackupFixture::new();
        let repository = backup.object_path("etcdr.json").parent().unwrap().to_owned();
        let mount = (PathBuf::from(backup.path("mount")), repository.parent().unwrap().to_owned());
        symlink(&mount.1, &mount.0).unwrap();
        let url = format!("file://{}", mount.0.join(repository.file_name().unwrap()).display());
        let state = backup.path("state");
        let (east, [agent]) = start_archiving(&mut backup, |config| {
            config["repository"]["url"] = url.into();
            config["agent"]["state_dir"] = state.into();
        });
        put(&east, "shared", 2);
        wait_for_archive(&east, std::slice::from_ref(&agent));

        // A copy of the disk becomes the west side, at another client port.
        let disk = PathBuf::from(backup.path("west"));
        east.signal_member(0, "STOP");
        copy_tree(&east.members[0].data_dir, &disk);
        east.signal_member(0, "CONT");
        let member = TestMember::new(&east.members[0].name, disk);
        let west =
            Cluster::from_members(versions::newest(), vec![member], ClusterSettings::default());

        std::fs::remove_file(&mount.0).unwrap();
        for count in [4, 3] {
            put(&east, &format!("east-{count}"), count);
            wait_for_spool(&backup, &east, &agent);
        }

        let mut other = [archiving_agent(&backup, "two", west.endpoint())];
        other[0].start(&backup);
        wait_until("it joins", || durable_revision(&other[0]).is_some(), || other[0].log());
        put(&west, "west", 3);
        let west_hash = west.hash_kv(wait_for_archive(&west, &other))[0];
        other[0].kill();
        Self { backup, east, agent, mount, west_hash }
    }

    fn end_outage(&self) {
        symlink(&self.mount.1, &self.mount.0).unwrap();
    }

    fn restored_hash(&self, name: &str, dir: &str) -> (u64, i64) {
        reported_hash_kv(&restore_exact(&self.backup, name, dir))
    }

    /// Returns the output of `recover` on a host without etcd.
    fn recover(&self) -> String {
        let [none, config] = ["none", "host.yaml"].map(|name| self.backup.path(name));
        let settings = format!("etcd: {{endpoint: 'http://127.0.0.1:{}'}}", free_port());
        std::fs::write(&config, settings).unwrap();
        let args = ["recover", "--manifests", &none, "--data-dir", &none, "--config", &config];
        self.backup.run(&[&args[..], &["-o", "json"]].concat()).stdout_text()
    }
}

/// Encrypts the repository to a new key, which later commands use in place of the old one.
pub(super) fn rotate_key(backup: &mut BackupFixture) {
    let [old, new] = ["keys/identity.txt", "new/identity.txt"].map(|name| backup.path(name));
    backup.run(&["keygen", "--dir", &backup.path("new")]).assert_ok();
    backup.run(&["key", "replace", &backup.path("new/recipient.txt")]).assert_ok();
    backup.run(&["key", "rotate", "--identity", &old, "--identity", &new]).assert_ok();
    backup.set_env("ETCDR_IDENTITY", &new);
}

/// Returns the headers of the segments under `dir`, in the order of their keys.
fn headers_under(dir: &Path) -> Vec<SegmentHeader> {
    let parse = |(_, bytes): (String, Vec<u8>)| {
        serde_json::from_slice(bytes.split(|byte| *byte == b'\n').nth(1).unwrap()).unwrap()
    };
    read_objects(dir).into_iter().filter(|(key, _)| key.contains(".seg.")).map(parse).collect()
}

#[test]
fn spool_of_a_lost_side_is_named_and_can_be_restored() {
    run_isolated(|| {
        let mut split = SplitBrain::new();
        let revision = split.east.revision();
        let east_hash = split.east.hash_kv(revision)[0];
        split.agent.kill();
        split.east.kill();
        split.end_outage();
        split.agent.start(&split.backup);
        let SplitBrain { backup, agent, .. } = &split;
        wait_until("an empty spool", || spooled_files(backup).is_empty(), || agent.log());
        let offered = crate::offered_names(backup, "now");
        assert_eq!(split.restored_hash(&offered[1], "now"), split.west_hash);

        let name = format!(
            "@r{revision}@{}",
            backup.run_json(&["stream", "status"])["parts"][0]["history"].as_str().unwrap()
        )
        .replace("-0000", "-50000");
        assert_eq!(offered[0], name);
        agent.wait_for_status("the fork", |status| status["warnings"].to_string().contains(&name));
        assert!(split.recover().contains(&name), "{}", split.recover());
        assert_eq!(split.restored_hash(&name, "east"), east_hash);

        let holds = backup.object_path("default/holds");
        let has_reason = |hold: &Vec<u8>| String::from_utf8_lossy(hold).contains("-50000");
        assert!(read_objects(&holds).values().any(has_reason), "the fork's start has no hold");
        backup.run(&["audit"]).assert_ok();

        let replica = format!("file://{}", backup.path("replica"));
        backup
            .run(&["init", "--repository", &replica, "--recipient", &backup.recipient()])
            .assert_ok();
        backup.run(&["copy", "--all", "--to", &replica]).assert_ok();
        let get = ["snapshot", "get", &name, "/", "--prefix", "--repository", &replica];
        let keys = backup.run(&get).assert_ok().stdout_text();
        assert!(keys.contains("/east-3/2") && !keys.contains("/west/"), "{keys}");

        split.agent.kill();
        rotate_key(&mut split.backup);
        assert_eq!(split.restored_hash(&name, "rotated"), east_hash);
    });
}

#[test]
fn side_that_is_still_running_continues_in_a_new_timeline() {
    run_isolated(|| {
        let split = SplitBrain::new();
        let SplitBrain { backup, east, agent, .. } = &split;
        let west_end = backup.run_json(&["stream", "status"])["parts"][0].clone();
        split.end_outage();
        wait_for_archive(east, std::slice::from_ref(agent));
        put(east, "later", 1);
        let last = wait_for_archive(east, std::slice::from_ref(agent));

        let now = backup.run(&["snapshot", "get", "now", "/", "--prefix"]).stdout_text();
        assert!(
            now.contains("/east-4/0") && now.contains("/later/0") && !now.contains("/west/"),
            "{now}"
        );
        let timeline = west_end["history"].as_str().unwrap();
        let west = format!("@r{}@{timeline}", west_end["last"]);
        assert_eq!(split.restored_hash(&west, "west"), split.west_hash);
        let east_now = format!("@r{last}@{}", timeline.replace("-0000", "-0001"));
        assert_eq!(split.restored_hash(&east_now, "east"), east.hash_kv(last)[0]);

        // The base snapshot of the new timeline contains the fork.
        assert!(!headers_under(&backup.object_path("default/deltas/forked")).is_empty());
        assert!(!split.recover().contains("-50000"), "{}", split.recover());
    });
}

#[test]
fn stored_positions_follow_from_the_sums_and_survive_a_key_rotation() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["stream"]["pack"] = "2s".into();
    });
    let deltas = backup.object_path("default/deltas");
    for round in 0..2 {
        let merged = || segment_keys(&backup, "packs").len();
        let before = merged();
        let has_merged = || {
            put(&cluster, "key", 1);
            merged() > before
        };
        wait_until("a merge", has_merged, || agents[0].log());
        wait_for_archive(&cluster, &agents);
        agents[0].kill();
        if round == 0 {
            agents[0].start(&backup);
        }
    }

    let headers = headers_under(&deltas);
    let starts: Vec<_> = headers.iter().map(|header| header.start_position().unwrap()).collect();
    let base = headers[0].begun.as_ref().unwrap().base.revision();
    for start in &starts {
        let is_an_end = headers.iter().any(|header| header.end_position() == Some(*start));
        assert!(start.anchor == base && (is_an_end || start.revision == base), "{start:?}");
    }

    rotate_key(&mut backup);
    let rotated = headers_under(&deltas);
    assert_ne!(rotated[0].body, headers[0].body);
    assert!(rotated.iter().map(|header| header.start_position().unwrap()).eq(starts));
}
