//! When the data disk fills up, etcd exits, and no acknowledged write is lost.
//!
//! The disk is mounted in the supervisor's own user and mount namespace. The test accesses it
//! through `/proc`.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::node::Node;
use etcdr_tests::versions;
use etcdr_tests::wording::wording_with;
use serde_json::json;

use super::{etcdctl, try_etcdctl, wait_for_member_id, wait_until_serving};

/// A script that mounts a disk just large enough for a small database and the two WAL segments that
/// etcd preallocates.
const MOUNT_SMALL_DISK_SCRIPT: &str = "mount -t tmpfs -o size=160m none small || exit 99
    exec \"$@\"";

#[test]
#[ignore = "extended: slow"]
fn full_disk_does_not_cause_data_to_be_discarded() {
    if !etcdr_tests::namespaces::available() {
        return;
    }

    let backup = BackupFixture::new();
    let version = versions::newest();
    fs::create_dir(backup.path("small")).unwrap();
    let mut node = Node::new_cluster(&backup, version, &["a"]).remove(0);
    node.config["node"]["flags"]["data-dir"] = json!(backup.path("small/etcd"));
    node.config["node"]["on_data_loss"] = json!("join");
    node.config["node"]["restarts"] = json!(1);
    node.write_config();

    node.start_wrapped(
        &backup,
        &["unshare", "-Urm", "/bin/sh", "-uc", MOUNT_SMALL_DISK_SCRIPT, "sh"],
    );
    let mount_failed = || node.log().contains("unshare") || node.log().contains("mount:");
    wait_until(
        "it starts",
        || mount_failed() || node.status()["phase"] == "running",
        || node.log(),
    );
    assert!(!mount_failed(), "cannot mount a small file system: {}", node.log());
    wait_until_serving(version, &node);
    let member_id = wait_for_member_id(&node);

    let disk_root =
        PathBuf::from(format!("/proc/{}/root{}", node.process().id(), backup.path("small")));
    let mut filler = File::create(disk_root.join("filler")).unwrap();
    while filler.write_all(&[0; 4096]).is_ok() {}

    let value = "v".repeat(100_000);
    let mut acknowledged = 0;
    while try_etcdctl(version, &node, &["put", &format!("k{acknowledged:03}"), &value]).code == 0 {
        acknowledged += 1;
        assert!(acknowledged < 900, "the disk has room: {}", node.log());
    }
    node.wait_for_phase("waiting", &wording_with("node.crash-loop-disk-full", &[&""]));
    // The status shows the first count only until the next restart, but the log keeps it.
    let first = wording_with("node.crash-loop-disk-full", &[&2]);
    wait_until("the second exit is reported", || node.log().contains(&first), || node.log());
    assert!(node.log().contains("no space left on device"), "{}", node.log());

    drop(filler);
    fs::remove_file(disk_root.join("filler")).unwrap();
    wait_until_serving(version, &node);
    let keys =
        etcdctl(version, &node, &["get", "k", "--prefix", "--keys-only"]).assert_ok().stdout_text();
    let count = keys.lines().filter(|line| line.starts_with('k')).count();
    assert!(count >= acknowledged, "{count} of {acknowledged}");
    assert_eq!(wait_for_member_id(&node), member_id);
    node.stop();
}
