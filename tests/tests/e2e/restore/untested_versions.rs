//! The data of an etcd that is newer than etcdr: edited snapshots of 3.7, and a copy of etcd 3.5
//! that calls itself 3.8.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::stream::SnapshotScanner;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::run;
use etcdr_tests::skip;
use etcdr_tests::versions::{self, EtcdVersion};
use serde_json::json;

use super::malformed_snapshots::{Buckets, put_record, write_modified_copy};
use crate::{assert_nothing_restored, boot_restored, one_member_layout, try_restore};

type Edit = fn(&mut Buckets);

/// Each addition of a later version, and the words that name it.
const ADDITIONS: [(Edit, &str); 4] = [
    (|all| drop(all.insert(b"zones".to_vec(), Default::default())), "the bucket zones"),
    (|all| put_record(all, b"meta", b"epoch", b"1"), "the key epoch in the bucket meta"),
    (|all| add_field(all, b"key"), "field 9 in the bucket key"),
    (|all| put_record(all, b"lease", &[1; 8], b"\x48\x01"), "field 9 in the bucket lease"),
];

fn add_field(all: &mut Buckets, bucket: &[u8]) {
    all.get_mut(bucket).unwrap().last_entry().unwrap().get_mut().extend(b"\x48\x01");
}

/// Writes a snapshot of etcd 3.7 that is marked as 3.8.
fn write_marked_snapshot(backup: &BackupFixture, edit: Edit) -> String {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../restore-engine/tests/data");
    write_modified_copy(backup, fs::read(data.join("history-3.7.1.db")).unwrap(), |all| {
        put_record(all, b"meta", b"storageVersion", b"3.8.0");
        put_record(all, b"cluster", b"clusterVersion", b"3.8.0");
        edit(all);
    })
}

/// Returns what a save finds in a snapshot file.
fn scan(file: &str) -> Option<String> {
    let mut scanner = SnapshotScanner::new().sent_by("3.8.0".parse().ok());
    fs::read(file).unwrap().chunks(5000).for_each(|chunk| scanner.push(chunk).unwrap());
    let untested = scanner.take_untested_data().unwrap();
    scanner.finish().unwrap();
    untested.describe_unknown()
}

#[test]
fn known_contents_are_restored_with_their_markers_and_a_warning() {
    for mode in [&[][..], &["--rebuild"]] {
        let backup = BackupFixture::without_repository();
        let file = write_marked_snapshot(&backup, |_| {});
        assert_eq!(scan(&file), None);

        let members = one_member_layout(&backup);
        let output = try_restore(&backup, &["--file", &file], &members, mode);
        output.assert_code(3).assert_notice("restore.untested_version");
        let db = Db::open(fs::read(members[0].data_dir.join("member/snap/db")).unwrap()).unwrap();
        for (bucket, key) in [("meta", "storageVersion"), ("cluster", "clusterVersion")] {
            let bucket = db.bucket(bucket.as_bytes()).unwrap().unwrap();
            assert_eq!(db.get(&bucket, key.as_bytes()).unwrap().unwrap(), b"3.8.0");
        }
    }
}

#[test]
fn saves_and_restores_name_the_same_unknown_contents() {
    for (edit, name) in ADDITIONS {
        let backup = BackupFixture::without_repository();
        let file = write_marked_snapshot(&backup, edit);
        assert!(scan(&file).unwrap().ends_with(name), "{name}");

        for mode in [&[][..], &["--rebuild"]] {
            let output =
                try_restore(&backup, &["--file", &file], &one_member_layout(&backup), mode);
            output.assert_code(1).assert_stderr(name).assert_stderr("etcdutl snapshot restore");
            assert_nothing_restored(&backup);
        }
    }
}

/// Returns a copy of etcd 3.5 whose version strings say 3.8.
fn patched_etcd(backup: &BackupFixture) -> Option<EtcdVersion> {
    let Some(real) = versions::versions().iter().rfind(|it| it.number.1 == 5) else {
        skip::record_unless_ci("etcd 3.5 is not installed");
        return None;
    };
    let mut program = fs::read(real.tool("etcd")).unwrap();
    let texts = [real.text(), "3.5.0".to_owned()];
    for index in 0..program.len() {
        if program[index] == b'3'
            && texts.iter().any(|it| program[index..].starts_with(it.as_bytes()))
        {
            program[index + 2] = b'8';
        }
    }

    // A file that this process has had open for writing may be busy when a child executes it.
    let (copy, dir) = (backup.path("patched"), backup.dir().join("bin"));
    fs::write(&copy, program).unwrap();
    run(Path::new("install"), &["-D", &copy, &backup.path("bin/etcd")]).assert_ok();
    for tool in ["etcdctl", "etcdutl"] {
        symlink(real.tool(tool), dir.join(tool)).unwrap();
    }
    Some(EtcdVersion { number: (3, 8, real.number.2), dir })
}

/// Starts an agent, and returns once it has archived the key `/last`.
fn archive_a_change(backup: &BackupFixture, cluster: &Cluster) -> Agent {
    let mut agent = Agent::new(backup, "a", cluster.endpoint(), "@yearly");
    agent.config["stream"] = json!({"enabled": true, "interval": "1s"});
    agent.write_config();
    agent.start(backup);
    wait_until("a snapshot exists", || !backup.snapshot_ids().is_empty(), || agent.log());
    cluster.put("/last", "value");
    let is_archived =
        || backup.run(&["snapshot", "get", "now", "/last"]).stdout_text().contains("value");
    wait_until("the change is archived", is_archived, || agent.log());
    agent
}

#[test]
fn later_version_is_archived_drilled_restored_and_inspected() {
    let backup = BackupFixture::new();
    let Some(etcd) = patched_etcd(&backup) else { return };
    let cluster = Cluster::new(&etcd, 1, &backup.dir().join("live"));
    cluster.wait_for_cluster_version();
    let agent = archive_a_change(&backup, &cluster);

    agent.wait_for_status("a member", |status| status["members"][0]["version"].is_string());
    let config = agent.config_file().to_str().unwrap();
    let notices = &backup.run(&["status", "--config", config, "-o", "json"]).json()["notices"];
    let note = notices.as_array().unwrap().iter().find(|it| it["code"] == "etcd.untested_version");
    let note = note.and_then(|it| it["text"].as_str()).unwrap_or_else(|| panic!("{notices}"));

    // The directory is relative to the fixture's.
    let drill = |dir: &str| backup.run(&["drill", "now", "--etcd-bin-dir", dir, "-o", "json"]);
    drill("bin").assert_ok().assert_stderr(note);
    let older = drill(versions::oldest().dir.to_str().unwrap()).json();
    assert_eq!(older["verdict"], "not_carried_out", "{older}");

    let members = one_member_layout(&backup);
    let output = try_restore(&backup, &["now"], &members, &[]);
    output.assert_code(3).assert_notice("restore.untested_version");
    let data_dir = members[0].data_dir.clone();
    let mut restored = boot_restored(&etcd, members);
    assert!(restored.ctl(&["get", "/last"]).contains("value"));
    restored.kill();

    // A received database replaces the local one, which no `.snap` file announces.
    let snap = data_dir.join("member/snap");
    fs::remove_file(snap.join("0000000000000001-0000000000000001.snap")).unwrap();
    fs::rename(snap.join("db"), snap.join("0000000000000001.snap.db")).unwrap();
    backup.run(&["inspect", data_dir.to_str().unwrap(), "--warnings-ok"]).assert_ok();
}

#[test]
fn unknown_contents_are_reported_at_once_and_restored_by_etcdutl() {
    let backup = BackupFixture::new();
    let Some(etcd) = patched_etcd(&backup) else { return };
    let cluster = Cluster::new(&etcd, 1, &backup.dir().join("live"));
    cluster.wait_for_cluster_version();
    cluster.put("/first", "value");
    cluster.ctl(&["snapshot", "save", &backup.path("plain.db")]);
    drop(cluster);

    let boot_with_etcdutl = |file: &str, name: &str| {
        let member = etcdr_tests::etcd::TestMember::new("m0", backup.dir().join(name));
        let flags = [
            format!("--data-dir={}", member.data_dir.display()),
            format!("--initial-cluster=m0={}", member.peer_url),
            format!("--initial-advertise-peer-urls={}", member.peer_url),
        ];
        let words = ["snapshot", "restore", file, "--name=m0"].map(str::to_owned);
        run(&etcd.tool("etcdutl"), &[&words[..], &flags].concat()).assert_ok();
        boot_restored(&etcd, vec![member])
    };
    let (edit, name) = ADDITIONS[0];
    let edited = write_modified_copy(&backup, fs::read(backup.path("plain.db")).unwrap(), edit);
    let cluster = boot_with_etcdutl(&edited, "edited");
    cluster.wait_for_cluster_version();
    let agent = archive_a_change(&backup, &cluster);
    agent.wait_for_status(name, |status| status["warnings"].to_string().contains(name));

    let refused = try_restore(&backup, &["now"], &one_member_layout(&backup), &[]);
    refused.assert_code(1).assert_stderr(name).assert_stderr("snapshot export @r");
    let file = backup.path("snapshot.db");
    backup.run(&["snapshot", "export", "now", &file, "--warnings-ok"]).assert_ok();
    assert!(scan(&file).unwrap().ends_with(name));
    assert!(boot_with_etcdutl(&file, "again").ctl(&["get", "/last"]).contains("value"));
}
