//! `etcdr node`: etcd keeps running if the supervisor fails. The supervisor repairs a member only
//! when no data can be lost, and otherwise waits for an operator.

mod certificates;
mod full_disk;
mod membership;
mod quorum_recovery;
mod random_faults;
mod reconfiguration;

use std::fs;
use std::path::Path;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::node::Node;
use etcdr_tests::process::{CommandOutput, run, send_signal};
use etcdr_tests::test_each_version;
use etcdr_tests::trees::{move_tree, remove_tree};
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::wording::{wording, wording_with};
use serde_json::json;

/// Starts a single-member cluster, and waits until it serves requests.
fn start_single_node(backup: &BackupFixture, version: &EtcdVersion) -> Node {
    let mut node = Node::new_cluster(backup, version, &["a"]).remove(0);
    node.start(backup);
    node.wait_for_phase("running", "");
    wait_until_serving(version, &node);
    node
}

/// Starts a three-member cluster, and waits until every member serves requests.
fn start_three_nodes(
    backup: &BackupFixture,
    version: &EtcdVersion,
    on_data_loss: &str,
) -> Vec<Node> {
    let mut nodes = Node::new_cluster(backup, version, &["a", "b", "c"]);
    for node in &mut nodes {
        node.config["node"]["on_data_loss"] = json!(on_data_loss);
        node.write_config();
        node.start(backup);
    }
    nodes.iter().for_each(|node| wait_until_serving(version, node));
    nodes
}

/// Runs `etcdctl` with a timeout that outlasts an election or a stalled member.
fn etcdctl(version: &EtcdVersion, node: &Node, args: &[&str]) -> CommandOutput {
    let endpoint = format!("--endpoints={}", node.client_url);
    run(&version.tool("etcdctl"), &[&[endpoint.as_str(), "--command-timeout=30s"], args].concat())
}

/// Runs `etcdctl` with a short timeout, for polling a member that may be down.
fn try_etcdctl(version: &EtcdVersion, node: &Node, args: &[&str]) -> CommandOutput {
    etcdctl(version, node, &[&["--command-timeout=3s"], args].concat())
}

#[track_caller]
fn wait_until_serving(version: &EtcdVersion, node: &Node) {
    let responds = || try_etcdctl(version, node, &["get", "no-such-key"]).code == 0;
    wait_until(&format!("{} serves", node.name), responds, || node.log());
}

/// Waits until the supervisor has recorded its member ID, and returns that ID. From then on, a
/// missing data directory counts as data loss.
#[track_caller]
fn wait_for_member_id(node: &Node) -> u64 {
    let read_record = || -> serde_json::Value {
        let bytes = fs::read(node.state_file("member.json")).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    };
    let is_recorded =
        || read_record()["member_id"].is_string() || read_record()["member_id"].is_u64();
    wait_until("the member is remembered", is_recorded, || node.log());

    let hex_id = read_record()["member_id"].as_str().unwrap_or_default().to_owned();
    u64::from_str_radix(&hex_id, 16).unwrap()
}

/// Waits until the member has applied the cluster version, which the leader sets some time after
/// its election.
#[track_caller]
pub(crate) fn wait_for_cluster_version(endpoint: &str, minor: &str) {
    let port = endpoint.rsplit(':').next().unwrap().parse().unwrap();
    let response = || etcdr_tests::fleet::http_get(port, "/version").1;
    let expected = format!(r#""etcdcluster":"{minor}."#);
    wait_until("the cluster version is set", || response().contains(&expected), response);
}

/// Returns the IDs of the started voting members, or an empty list if etcd does not respond.
fn voter_ids(version: &EtcdVersion, node: &Node) -> Vec<u64> {
    let output = try_etcdctl(version, node, &["member", "list", "--write-out=json"]);
    let Ok(list) = serde_json::from_slice::<serde_json::Value>(&output.stdout) else {
        return vec![];
    };

    let members = list["members"].as_array().cloned().unwrap_or_default();
    let voters =
        members.iter().filter(|member| member["isLearner"] != true && member["name"].is_string());
    voters.filter_map(|member| member["ID"].as_u64()).collect()
}

fn etcd_survives_the_supervisor_and_the_next_supervisor_adopts_it(version: &EtcdVersion) {
    let backup = BackupFixture::new();
    let mut node = start_single_node(&backup, version);
    etcdctl(version, &node, &["put", "k", "v"]).assert_ok();
    let pid = node.etcd_pid().unwrap();

    node.kill();
    assert_eq!(etcdctl(version, &node, &["get", "k"]).assert_ok().stdout_text(), "k\nv\n");

    node.start(&backup);
    node.wait_for_phase("running", "");
    wait_until("it is the same etcd", || node.etcd_pid() == Some(pid), || node.log());

    // If etcd exits, the supervisor restarts it on the same data.
    node.kill_etcd();
    wait_until(
        "etcd runs again",
        || node.etcd_pid().is_some_and(|new_pid| new_pid != pid),
        || node.log(),
    );
    wait_until_serving(version, &node);
    assert_eq!(etcdctl(version, &node, &["get", "k"]).assert_ok().stdout_text(), "k\nv\n");

    let pid = node.etcd_pid().unwrap();
    node.stop();
    assert!(!Path::new(&format!("/proc/{pid}")).exists(), "etcd ends with its node");
    assert_eq!(node.status()["phase"], "stopping");
}
test_each_version!(etcd_survives_the_supervisor_and_the_next_supervisor_adopts_it);

#[test]
fn etcd_stops_with_the_supervisor_if_configured() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let mut node = Node::new_cluster(&backup, version, &["a"]).remove(0);
    node.config["node"]["on_supervisor_death"] = json!("stop");

    // Uses an etcd configuration file instead of flags.
    let flags = node.config["node"]["flags"].take();
    fs::write(backup.path("etcd.yaml"), flags.to_string()).unwrap();
    node.config["node"]["flags"] = json!({});
    node.config["node"]["config_file"] = json!(backup.path("etcd.yaml"));
    node.write_config();

    node.start(&backup);
    node.wait_for_phase("running", "");
    wait_until_serving(version, &node);

    let pid = node.status()["etcd_pid"].as_i64().unwrap();
    node.kill();
    let has_exited = || !Path::new(&format!("/proc/{pid}")).exists();
    wait_until("etcd has ended", has_exited, || node.log());
}

/// A failure of the storage backend, the agent's port or the agent itself does not affect etcd.
#[test]
#[ignore = "extended: slow"]
fn agent_failures_do_not_affect_etcd() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let occupied_port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut node = Node::new_cluster(&backup, version, &["a"]).remove(0);
    node.config["agent"]["http"] = json!(occupied_port.local_addr().unwrap().to_string());
    node.write_config();
    node.start(&backup);

    let has_failed = || node.log().contains(wording("node.agent-exited"));
    wait_until("the agent has failed", has_failed, || node.log());
    node.wait_for_phase("running", "");
    wait_until_serving(version, &node);
    let pid = node.etcd_pid();
    assert!(pid.is_some());
    node.stop();

    let mut node = start_single_node(&backup, version);
    let http_status = |path: &str| {
        let mut stream = std::net::TcpStream::connect(("127.0.0.1", node.port)).ok()?;
        use std::io::{Read as _, Write as _};
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        text.split(' ').nth(1).map(str::to_owned)
    };
    let has_status = |path, code: &str| http_status(path).as_deref() == Some(code);
    wait_until(
        "both are ready",
        || has_status("/readyz", "200") && has_status("/etcd/readyz", "200"),
        || node.log(),
    );

    let repository = backup.object_path("");
    fs::rename(&repository, backup.path("away")).unwrap();
    wait_until("nothing can be saved", || has_status("/readyz", "503"), || node.log());
    assert!(has_status("/etcd/readyz", "200"), "etcd serves all the same");
    move_tree(backup.path("away"), &repository);
    node.stop();
}

#[test]
#[ignore = "extended: slow"]
fn member_that_lost_its_data_rejoins_as_a_new_member() {
    for version in versions::versions() {
        let backup = BackupFixture::new();
        let mut nodes = start_three_nodes(&backup, version, "join");
        etcdctl(version, &nodes[0], &["put", "k", "v"]).assert_ok();

        let old_id = wait_for_member_id(&nodes[2]);
        nodes[2].kill_etcd_and_delete_data();
        let is_replaced = || {
            let ids = voter_ids(version, &nodes[0]);
            ids.len() == 3 && !ids.contains(&old_id)
        };
        wait_until("there are three voters again", is_replaced, || nodes[2].log());
        wait_until_serving(version, &nodes[2]);

        let permissions = nodes[2].data_dir().metadata().unwrap().permissions();
        assert_eq!(std::os::unix::fs::PermissionsExt::mode(&permissions) & 0o777, 0o700);
        let read = etcdctl(version, &nodes[2], &["get", "k", "--consistency=s"]).assert_ok();
        assert_eq!(read.stdout_text(), "k\nv\n");
        nodes.iter_mut().for_each(Node::stop);
    }
}

/// Flips one bit in the first WAL segment of a stopped node.
fn corrupt_first_wal_segment(node: &Node) {
    let wal = node.data_dir().join("member/wal");
    let segment = wal.read_dir().unwrap().flatten().map(|entry| entry.path());
    let segment = segment.filter(|path| path.extension().unwrap() == "wal").min();
    let segment = segment.unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    bytes[60] ^= 1;
    fs::write(segment, bytes).unwrap();
}

/// Deletes the data directory, and makes the member record refer to a different file system.
fn simulate_other_disk(node: &Node) {
    let file = node.state_file("member.json");
    let mut record: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    record["disk"]["file_system"] = json!(1);
    fs::write(file, record.to_string()).unwrap();
    remove_tree(node.data_dir()).unwrap();
}

/// Changes the member ID in the member record, so that the data belongs to a different member.
fn simulate_other_member(node: &Node) {
    let file = node.state_file("member.json");
    let mut record: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    record["member_id"] = json!("1");
    fs::write(file, record.to_string()).unwrap();
}

/// Checks the phase and the reason that the supervisor reports for each kind of damage.
#[test]
#[ignore = "extended: slow"]
fn data_loss_is_distinguished_from_an_unexpected_disk_or_member() {
    type Damage = fn(&Node);
    let backup = BackupFixture::new();
    let version = versions::newest();
    let cases: [(&str, Damage, &str, &str); 6] = [
        (
            "gone",
            |node| remove_tree(node.data_dir()).unwrap(),
            "resting",
            wording("node.data-missing"),
        ),
        (
            "one byte of the log",
            corrupt_first_wal_segment,
            "resting",
            wording("node.wal-truncated"),
        ),
        (
            "a database that is cut",
            |node| {
                let db = node.data_dir().join("member/snap/db");
                fs::OpenOptions::new().write(true).open(db).unwrap().set_len(9000).unwrap();
            },
            "resting",
            "",
        ),
        ("another disk", simulate_other_disk, "waiting", wording("node.other-disk")),
        ("another member", simulate_other_member, "waiting", wording("node.other-member")),
        ("nothing", |_| (), "running", ""),
    ];

    for (name, damage, phase, reason) in cases {
        eprintln!("{name}");
        let mut node = start_single_node(&backup, version);
        wait_for_member_id(&node);
        node.stop();

        damage(&node);
        node.start(&backup);
        node.wait_for_phase(phase, reason);
        if phase != "running" {
            assert!(node.etcd_pid().is_none(), "{name}: etcd was started");
        }

        // A torn WAL tail and an unclean shutdown are both normal after a power failure.
        drop(node);
        remove_tree(backup.path("a.state")).unwrap();
        let _ = remove_tree(backup.path("a.etcd"));
    }
}

/// etcd skips an empty Raft snapshot file, so the supervisor must not treat one as corruption.
fn empty_raft_snapshot_from_a_power_failure_is_not_corruption(version: &EtcdVersion) {
    let backup = BackupFixture::new();
    let mut node = Node::new_cluster(&backup, version, &["a"]).remove(0);
    node.config["node"]["flags"]["snapshot-count"] = json!(5);
    node.write_config();
    node.start(&backup);
    wait_until_serving(version, &node);
    for n in 0..30 {
        etcdctl(version, &node, &["put", "k", &n.to_string()]).assert_ok();
    }
    wait_for_member_id(&node);

    let snap_dir = node.data_dir().join("member/snap");
    let newest_raft_snapshot = || {
        let paths = snap_dir.read_dir().unwrap().flatten().map(|entry| entry.path());
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "snap")).max()
    };
    wait_until("there is a raft snapshot", || newest_raft_snapshot().is_some(), || node.log());
    node.stop();

    // Simulates a file whose name reached the disk but whose contents did not.
    fs::write(snap_dir.join("00000000000000ff-00000000000000ff.snap"), "").unwrap();
    node.start(&backup);
    node.wait_for_phase("running", "");
    wait_until_serving(version, &node);
    assert_eq!(etcdctl(version, &node, &["get", "k"]).assert_ok().stdout_text(), "k\n29\n");
    node.stop();
}
test_each_version!(empty_raft_snapshot_from_a_power_failure_is_not_corruption);

/// Until every member has responded, etcd records 3.0.0 as the cluster version.
#[test]
#[ignore = "extended: slow"]
fn members_restart_before_the_cluster_version_is_decided() {
    for version in versions::versions() {
        let backup = BackupFixture::new();
        let mut nodes = Node::new_cluster(&backup, version, &["a", "b", "c"]);
        nodes[..2].iter_mut().for_each(|node| node.start(&backup));
        nodes[..2].iter().for_each(|node| wait_until_serving(version, node));
        nodes[..2].iter().for_each(|node| wait_for_cluster_version(&node.client_url, "3.0"));

        for node in &mut nodes[..2] {
            wait_for_member_id(node);
            node.stop();
            node.start(&backup);
            node.wait_for_phase("running", "");
        }

        nodes[2].start(&backup);
        nodes.iter().for_each(|node| wait_until_serving(version, node));
        nodes.iter_mut().for_each(Node::stop);
    }
}

/// Corrupts one byte of a leaf page, which would not prevent etcd from starting.
#[test]
#[ignore = "extended: slow"]
fn full_validation_checks_every_page_within_its_time_limit() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let mut node = start_single_node(&backup, version);

    // Writes enough data that no host can check every page within a millisecond.
    let value = "v".repeat(100_000);
    for n in 0..300 {
        etcdctl(version, &node, &["put", &format!("k{n:03}"), &value]).assert_ok();
    }
    // Otherwise the leaf chosen below may be a free page, whose corruption is harmless.
    etcdctl(version, &node, &["--command-timeout=60s", "defrag"]).assert_ok();
    wait_for_member_id(&node);
    node.stop();

    // Corrupts the page ID of a leaf in the middle of the file.
    let db = node.data_dir().join("member/snap/db");
    let mut bytes = fs::read(&db).unwrap();
    let page_id = |index: usize| {
        u64::from_le_bytes(bytes[index * 4096..index * 4096 + 8].try_into().unwrap())
    };
    let is_leaf = |index: &usize| page_id(*index) == *index as u64 && bytes[index * 4096 + 8] == 2;
    let leaves: Vec<usize> = (4..bytes.len() / 4096).filter(is_leaf).collect();
    let leaf = leaves[leaves.len() / 2];
    bytes[leaf * 4096] ^= 0xff;
    fs::write(&db, bytes).unwrap();

    node.config["node"]["validation"] = json!("full");
    node.write_config();
    node.start(&backup);
    node.wait_for_phase("resting", "page");
    node.stop();

    node.config["node"]["max_validation"] = json!("1ms");
    node.write_config();
    node.start(&backup);
    let has_timed_out = || node.log().contains(wording("node.check-timeout"));
    wait_until("the check is given up", has_timed_out, || node.log());
}

/// After an unclean shutdown, the supervisor checks that MVCC records are consistent with each
/// other. It reports a problem but starts etcd anyway.
#[test]
fn inconsistent_record_is_reported_and_etcd_still_runs() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let mut node = start_single_node(&backup, version);
    etcdctl(version, &node, &["put", "planted", "v"]).assert_ok();
    wait_for_member_id(&node);
    node.stop();

    node.start(&backup);
    node.wait_for_phase("running", wording("node.healthy"));
    assert_eq!(node.status()["why"], wording("node.healthy"), "nothing is wrong yet");
    wait_until_serving(version, &node);
    node.kill();
    node.kill_etcd();

    // Changes the key's version from 1 to 7.
    let db = node.data_dir().join("member/snap/db");
    let mut bytes = fs::read(&db).unwrap();
    let record_offsets: Vec<usize> = bytes
        .windows(9)
        .enumerate()
        .filter(|(_, window)| *window == b"\x0a\x07planted")
        .map(|(offset, _)| offset)
        .collect();
    for offset in record_offsets {
        let version_offset =
            bytes[offset..].windows(2).position(|window| window == [0x20, 1]).unwrap();
        bytes[offset + version_offset + 1] = 7;
    }
    fs::write(&db, bytes).unwrap();

    node.start(&backup);
    node.wait_for_phase("running", wording("node.corrupt"));
    assert!(node.status()["next"].as_str().unwrap().contains("node replace"));
    wait_until_serving(version, &node);
    node.stop();
}

#[test]
fn crash_loop_is_reported_and_restarts_back_off() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let mut node = Node::new_cluster(&backup, version, &["a"]).remove(0);
    node.config["node"]["flags"]["no-such-flag"] = json!(1);
    node.config["node"]["restarts"] = json!(2);
    node.write_config();

    node.start(&backup);
    node.wait_for_phase("waiting", &wording_with("node.crash-loop", &[&3]));
    assert!(node.log().contains(wording("node.crash-loop-log")));
    assert!(node.log().contains("no-such-flag"), "etcd's own words are in the log");
    node.stop();
}

#[test]
fn unresponsive_etcd_is_killed_after_the_grace_period() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let mut node = Node::new_cluster(&backup, version, &["a"]).remove(0);
    node.config["node"]["grace"] = json!("1s");
    node.write_config();
    node.start(&backup);
    node.wait_for_phase("running", "");
    wait_until_serving(version, &node);

    let pid = node.etcd_pid().unwrap();
    send_signal(pid, "STOP").assert_ok();
    node.stop();
    assert!(!Path::new(&format!("/proc/{pid}")).exists());
}

#[test]
fn empty_cluster_is_not_bootstrapped_if_snapshots_exist() {
    let (backup, _) = crate::backup_with_snapshot(versions::newest());
    let version = versions::newest();
    let mut node = Node::new_cluster(&backup, version, &["a"]).remove(0);
    node.start(&backup);
    node.wait_for_phase("resting", "snapshots");
    assert!(!node.data_dir().exists());

    let repository = backup.object_path("");
    fs::rename(&repository, backup.path("away")).unwrap();
    let _ = node.run_subcommand(&backup, &["retry"]);
    node.wait_for_phase("waiting", wording("node.snapshots-unknown"));
    move_tree(backup.path("away"), &repository);

    node.start_with_args(&backup, &["--bootstrap-empty"]);
    node.wait_for_phase("running", "");
    wait_until_serving(version, &node);
    node.stop();
}

#[test]
#[ignore = "extended: needs several etcd versions"]
fn etcd_version_that_is_incompatible_with_the_data_is_not_started() {
    let backup = BackupFixture::new();
    let old_version = versions::oldest();
    let new_version = versions::newest();
    let mut node = start_single_node(&backup, new_version);
    wait_for_member_id(&node);
    wait_for_cluster_version(&node.client_url, &new_version.minor());
    node.stop();

    if old_version.minor() == new_version.minor() {
        return etcdr_tests::skip::record("needs two minor versions of etcd");
    }

    node.config["node"]["etcd_bin_dir"] = json!(old_version.dir);
    node.write_config();
    node.start(&backup);
    node.wait_for_phase("waiting", wording("node.incompatible-version"));
    assert!(node.etcd_pid().is_none());
}

#[test]
#[ignore = "extended: needs several etcd versions"]
fn restored_data_of_any_version_is_started() {
    let (backup, id) = crate::backup_with_snapshot(&versions::versions()[0]);
    let version = versions::newest();
    for target in ["3.4", &versions::versions()[0].minor(), &version.minor()] {
        let mut node = Node::new_cluster(&backup, version, &[&target.replace('.', "-")]).remove(0);
        let flags = &node.config["node"]["flags"];
        let members = flags["initial-cluster"].as_str().unwrap();
        let dir = node.data_dir().display().to_string();
        let member = ["--name", &node.name, "--initial-cluster", members, "--data-dir", &dir];
        let restore = ["restore", &id, "--warnings-ok", "--target-version", target];
        backup.run(&[&restore[..], &member].concat()).assert_ok();

        node.start(&backup);
        node.wait_for_phase("running", "");
        node.stop();
    }
}

#[test]
fn operator_can_replace_a_member_and_remove_another() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let nodes = start_three_nodes(&backup, version, "fail");
    let old_id = wait_for_member_id(&nodes[2]);
    nodes[2].kill_etcd_and_delete_data();
    nodes[2].wait_for_phase("resting", wording("node.data-missing"));

    let preview = nodes[2]
        .run_subcommand(&backup, &["replace"])
        .assert_ok()
        .assert_stderr(wording("node.needs-confirmation"));
    assert!(preview.stdout_text().contains(wording("node.replace-plan")), "{preview:?}");
    nodes[2].run_subcommand(&backup, &["replace", "--yes"]).assert_ok().assert_stderr("running");
    let is_replaced = || {
        voter_ids(version, &nodes[0]).len() == 3 && !voter_ids(version, &nodes[0]).contains(&old_id)
    };
    wait_until("there are three voters again", is_replaced, || nodes[2].log());

    let running_id = wait_for_member_id(&nodes[0]);
    nodes[0]
        .run_subcommand(&backup, &["replace", "--yes"])
        .assert_code(1)
        .assert_stderr("etcdr node leave --yes");
    // No response is an empty list, which is not evidence of a removal.
    let mut voters = Vec::new();
    let responds = || {
        voters = voter_ids(version, &nodes[0]);
        !voters.is_empty()
    };
    wait_until("the member responds", responds, || nodes[0].log());
    assert!(voters.contains(&running_id));

    let status = nodes[0].run_subcommand(&backup, &["status"]).assert_ok();
    let healthy = format!("running: {}", wording("node.healthy"));
    assert!(status.stdout_text().contains(&healthy), "{status:?}");

    wait_for_member_id(&nodes[1]);
    let leave_output = nodes[1].run_subcommand(&backup, &["leave", "--yes"]);
    assert!(leave_output.stderr.contains(wording("node.left-cluster")), "{leave_output:?}");
    wait_until("two are left", || voter_ids(version, &nodes[0]).len() == 2, || nodes[1].log());

    let has_moved_data = nodes[1]
        .data_dir()
        .read_dir()
        .unwrap()
        .flatten()
        .any(|entry| entry.file_name().to_string_lossy().starts_with("member."));
    assert!(has_moved_data, "its data were moved aside");

    // A stopped member cannot leave, but it can rejoin, as the error of `replace` advises.
    nodes[1]
        .run_subcommand(&backup, &["leave", "--yes"])
        .assert_code(1)
        .assert_stderr("etcdctl member remove");
    nodes[1].run_subcommand(&backup, &["replace", "--yes"]).assert_ok();
    let has_rejoined = || voter_ids(version, &nodes[0]).len() == 3;
    wait_until("the member is a voter again", has_rejoined, || nodes[1].log());
}

/// A member with corrupt data and no record of its peers cannot rejoin without an operator's help.
#[test]
#[ignore = "extended: slow"]
fn requests_are_processed_while_the_member_cannot_rejoin() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let mut nodes = start_three_nodes(&backup, version, "join");
    let old_id = wait_for_member_id(&nodes[2]);
    nodes[2].stop();
    corrupt_first_wal_segment(&nodes[2]);
    fs::remove_file(nodes[2].state_file("member.json")).unwrap();
    nodes[2].run_subcommand(&backup, &["leave", "--yes"]).assert_ok();
    nodes[2].start(&backup);

    // The queued request to leave is discarded, and does not end the attempts to rejoin.
    let is_ignored = || nodes[2].log().contains(wording("node.leave-ignored"));
    wait_until("the request is ignored", is_ignored, || nodes[2].log());
    nodes[2].wait_for_phase("joining", "no record");

    let replace = ["replace", "--endpoint", &nodes[0].client_url, "--yes"];
    nodes[2].run_subcommand(&backup, &replace).assert_ok();
    let is_replaced = || {
        let voters = voter_ids(version, &nodes[0]);
        voters.len() == 3 && !voters.contains(&old_id)
    };
    wait_until("there are three voters again", is_replaced, || nodes[2].log());
}

#[test]
fn unreadable_status_does_not_block_a_request() {
    let backup = BackupFixture::new();
    let node = Node::new_cluster(&backup, versions::newest(), &["a"]).remove(0);
    fs::create_dir_all(node.state_file("")).unwrap();
    fs::write(node.state_file("status.json"), "{").unwrap();

    let requests: [&[&str]; 4] =
        [&["retry"], &["adopt"], &["replace", "--yes"], &["leave", "--yes"]];
    for request in requests {
        node.run_subcommand(&backup, request).assert_code(1).assert_stderr("status.json");
        let order = fs::read_to_string(node.state_file("order.json")).unwrap();
        assert!(order.contains(request[0]), "{request:?}: {order}");
    }
}
