//! After a permanent loss of quorum, members recover as one cluster, whichever starts first.

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::file_faults::{FileFault, FileFaults};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::node::Node;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::wording::{wording, wording_with};
use serde_json::{Value, json};

use super::{etcdctl, voter_ids, wait_for_member_id, wait_until_serving};

/// Starts three nodes without a change archive. See [`start_recoverable_cluster`].
fn start_three_nodes(backup: &mut BackupFixture, version: &EtcdVersion) -> Vec<Node> {
    start_three_nodes_with_stream(backup, version, &json!({}))
}

fn start_three_nodes_with_stream(
    backup: &mut BackupFixture,
    version: &EtcdVersion,
    stream: &Value,
) -> Vec<Node> {
    start_recoverable_cluster(backup, version, &["a", "b", "c"], stream)
}

/// Starts nodes with `on_data_loss: recover`, and saves a snapshot in which the key `k` is `saved`.
/// The live cluster then moves on to the value `after`.
fn start_recoverable_cluster(
    backup: &mut BackupFixture,
    version: &EtcdVersion,
    names: &[&str],
    stream: &Value,
) -> Vec<Node> {
    let mut nodes = Node::new_cluster(backup, version, names);
    for node in &mut nodes {
        node.config["stream"] = stream.clone();
        node.config["node"]["on_data_loss"] = json!("recover");
        node.config["repository"]["signing_key"] = json!(backup.path("keys/signing.key"));
        node.config["repository"]["public_key"] = json!(backup.path("keys/signing.pub"));
        node.config["restore"] = json!({"identities": [backup.path("keys/identity.txt")]});
        node.write_config();
        node.start(backup);
    }
    nodes.iter().for_each(|node| wait_until_serving(version, node));

    etcdctl(version, &nodes[0], &["put", "k", "saved"]).assert_ok();
    let key = backup.path("keys/signing.key");
    backup.set_env("ETCDCTL_ENDPOINTS", &nodes[0].client_url);
    let _ = backup.run(&["snapshot", "save", "--signing-key", &key]).assert_ok();
    etcdctl(version, &nodes[0], &["put", "k", "after"]).assert_ok();
    nodes.iter().for_each(|node| {
        wait_for_member_id(node);
    });
    nodes
}

fn kill_and_delete_data(node: &mut Node) {
    node.kill();
    node.kill_etcd();
    remove_tree(node.data_dir()).unwrap();
}

fn cluster_id(version: &EtcdVersion, node: &Node) -> u64 {
    let output = etcdctl(version, node, &["endpoint", "status", "--write-out=json"]).assert_ok();
    output.json()[0]["Status"]["header"]["cluster_id"].as_u64().unwrap()
}

#[test]
#[ignore = "extended: slow"]
fn members_that_all_lost_their_data_recover_in_any_order() {
    let mut backup = BackupFixture::new();
    let version = versions::newest();
    let mut nodes = start_three_nodes(&mut backup, version);
    let old_cluster_id = cluster_id(version, &nodes[0]);

    nodes.iter_mut().for_each(kill_and_delete_data);
    for node in &mut nodes[..2] {
        node.start(&backup);
        node.wait_for_phase("recovering", wording("node.awaiting-plan"));
    }

    // The third member may have data newer than the snapshot, so recovery waits for its
    // declaration.
    nodes[0]
        .run_subcommand(&backup, &["recover", "--yes"])
        .assert_code(21)
        .assert_stderr(&wording_with("node.undeclared-voters", &[&"c"]));

    nodes[2].start(&backup);
    nodes[2].wait_for_phase("recovering", wording("node.awaiting-plan"));
    nodes[2].kill();

    let preview = nodes[0]
        .run_subcommand(&backup, &["recover"])
        .assert_ok()
        .assert_stderr(wording("node.needs-confirmation"));
    assert!(preview.stdout_text().contains("a, b, c"), "{preview:?}");

    // A second confirmation has no effect, either before or after its host has followed the plan.
    nodes[1].process().signal("STOP");
    nodes[0].run_subcommand(&backup, &["recover", "--yes"]).assert_ok();
    nodes[1]
        .run_subcommand(&backup, &["recover", "--yes"])
        .assert_code(3)
        .assert_stderr(wording("node.other-plan"));
    nodes[1].process().signal("CONT");
    nodes[..2].iter().for_each(|node| wait_until_serving(version, node));
    nodes[1]
        .run_subcommand(&backup, &["recover", "--yes"])
        .assert_code(21)
        .assert_stderr(wording("node.no-declared-loss"));

    assert_eq!(etcdctl(version, &nodes[0], &["get", "k"]).assert_ok().stdout_text(), "k\nsaved\n");
    let new_cluster_id = cluster_id(version, &nodes[0]);
    assert_ne!(old_cluster_id, new_cluster_id);
    etcdctl(version, &nodes[1], &["put", "k", "new"]).assert_ok();

    // A member that starts late restores the same snapshot and catches up.
    nodes[2].start(&backup);
    wait_until_serving(version, &nodes[2]);
    assert_eq!(cluster_id(version, &nodes[2]), new_cluster_id);
    assert_eq!(etcdctl(version, &nodes[2], &["get", "k"]).assert_ok().stdout_text(), "k\nnew\n");

    // A member that loses its data again may have voted, so it must rejoin rather than reuse the
    // plan.
    let old_member_id = wait_for_member_id(&nodes[0]);
    kill_and_delete_data(&mut nodes[0]);
    nodes[0].start(&backup);
    let is_replaced = || {
        let ids = voter_ids(version, &nodes[1]);
        ids.len() == 3 && !ids.contains(&old_member_id)
    };
    wait_until("it is a new member", is_replaced, || nodes[0].log());
    wait_until_serving(version, &nodes[0]);
    assert_eq!(etcdctl(version, &nodes[0], &["get", "k"]).assert_ok().stdout_text(), "k\nnew\n");
    nodes.iter_mut().for_each(Node::stop);
}

/// Recovery includes the changes that were archived after the snapshot. If they are corrupt or
/// missing, the supervisor offers the snapshot instead, and the operator decides.
#[test]
fn recovery_restores_the_latest_archived_revision() {
    let mut backup = BackupFixture::new();
    let version = versions::newest();
    let stream = json!({"enabled": true, "interval": "1s", "prove": "2s"});
    let mut nodes = start_three_nodes_with_stream(&mut backup, version, &stream);

    let last_archived_revision = || {
        let status = backup.run_json(&["stream", "status"]);
        status["parts"].as_array().and_then(|parts| parts.last()?["last"].as_i64())
    };
    wait_until("the stream has begun", || last_archived_revision().is_some(), || nodes[0].log());
    let put =
        etcdctl(version, &nodes[1], &["put", "k", "archived", "--write-out=json"]).assert_ok();
    let revision = put.json()["header"]["revision"].as_i64().unwrap();
    let is_archived = || last_archived_revision() >= Some(revision);
    wait_until("it is archived", is_archived, || nodes[0].log());

    nodes.iter_mut().for_each(kill_and_delete_data);
    for node in &mut nodes {
        node.start(&backup);
        node.wait_for_phase("recovering", wording("node.awaiting-plan"));
    }

    let live_segments = crate::stream::segment_keys(&backup, "live").into_iter();
    let newest_segment = backup.object_path(&live_segments.max().unwrap());
    let original = fs::read(&newest_segment).unwrap();

    // Deletes the newest segment after this host has recorded it in its local state.
    drop(backup.run(&["stream", "status"]));
    fs::remove_file(&newest_segment).unwrap();
    let preview = nodes[0].run_subcommand(&backup, &["recover"]).assert_code(3);
    preview
        .assert_stderr(wording("node.changes-excluded"))
        .assert_stderr(wording("stream.changes-missing"));

    let mut corrupt = original.clone();
    *corrupt.last_mut().unwrap() ^= 1;
    fs::write(&newest_segment, corrupt).unwrap();
    let preview = nodes[0].run_subcommand(&backup, &["recover"]).assert_code(3);
    let preview = preview.assert_stderr(wording("node.changes-excluded"));
    let snapshot = backup.snapshot_ids().remove(0);
    assert!(preview.stdout_text().contains(&snapshot), "{preview:?}");

    fs::write(&newest_segment, original).unwrap();
    let explicit_preview = nodes[0]
        .run_subcommand(&backup, &["recover", &format!("@r{revision}")])
        .assert_ok()
        .stdout_text();
    assert!(explicit_preview.contains(&format!("-r{revision:020}-")), "{explicit_preview}");
    let preview = nodes[0]
        .run_subcommand(&backup, &["recover"])
        .assert_ok()
        .assert_stderr(wording("node.needs-confirmation"));
    assert!(!preview.stderr.contains(wording("node.changes-excluded")), "{preview:?}");

    // With a quorum, the restored cluster would save its own first snapshot.
    [0, 2].into_iter().for_each(|index| nodes[index].process().signal("STOP"));
    let snapshot_count = backup.snapshot_ids().len();
    nodes[1].run_subcommand(&backup, &["recover", "--yes"]).assert_ok();
    assert_eq!(backup.snapshot_ids().len(), snapshot_count, "the moment is a snapshot already");
    [0, 2].into_iter().for_each(|index| nodes[index].process().signal("CONT"));

    nodes.iter().for_each(|node| wait_until_serving(version, node));
    let cluster_ids: Vec<u64> = nodes.iter().map(|node| cluster_id(version, node)).collect();
    assert!(cluster_ids.windows(2).all(|pair| pair[0] == pair[1]), "{cluster_ids:?}");
    assert_eq!(
        etcdctl(version, &nodes[2], &["get", "k"]).assert_ok().stdout_text(),
        "k\narchived\n"
    );
    nodes.iter_mut().for_each(Node::stop);
}

#[test]
#[ignore = "extended: slow"]
fn survivor_that_was_given_up_joins_the_new_cluster() {
    let mut backup = BackupFixture::new();
    let version = versions::newest();
    let mut nodes = start_three_nodes(&mut backup, version);

    nodes[..2].iter_mut().for_each(kill_and_delete_data);
    for node in &mut nodes[..2] {
        node.start(&backup);
        node.wait_for_phase("recovering", wording("node.awaiting-plan"));
    }

    let refused = nodes[0].run_subcommand(&backup, &["recover", "--yes"]).assert_code(21);
    refused
        .assert_stderr(&wording_with("node.newer-survivor", &[&"c"]))
        .assert_stderr("snapshot import");
    let output =
        nodes[0].run_subcommand(&backup, &["recover", "--give-up", "c", "--yes"]).assert_ok();
    output
        .assert_stderr(&wording_with("node.newer-survivor", &[&"c"]))
        .assert_stderr(wording("node.older-revision-restored"));
    nodes[..2].iter().for_each(|node| wait_until_serving(version, node));

    let new_cluster_id = cluster_id(version, &nodes[0]);
    let joined = || voter_ids(version, &nodes[0]).len() == 3;
    wait_until("the survivor has joined", joined, || nodes[2].log());
    wait_until_serving(version, &nodes[2]);
    assert_eq!(cluster_id(version, &nodes[2]), new_cluster_id);

    let entries = nodes[2].data_dir().read_dir().unwrap().flatten();
    let moved_aside =
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("member.2"));
    assert_eq!(moved_aside.count(), 2, "its data and a note are kept");
    nodes.iter_mut().for_each(Node::stop);
}

#[test]
#[ignore = "extended: slow"]
fn nodes_recover_without_confirmation_if_configured() {
    let mut backup = BackupFixture::new();
    let version = versions::newest();
    let mut nodes = start_three_nodes(&mut backup, version);

    nodes.iter_mut().for_each(kill_and_delete_data);
    for node in &mut nodes {
        node.config["node"]["recover_unasked"] = json!(true);
        node.write_config();
        node.start(&backup);
    }

    nodes.iter().for_each(|node| wait_until_serving(version, node));
    assert_eq!(etcdctl(version, &nodes[2], &["get", "k"]).assert_ok().stdout_text(), "k\nsaved\n");
    let cluster_ids: Vec<u64> = nodes.iter().map(|node| cluster_id(version, node)).collect();
    assert!(cluster_ids.windows(2).all(|pair| pair[0] == pair[1]), "{cluster_ids:?}");
    nodes.iter_mut().for_each(Node::stop);
}

/// An attacker who can write to the repository but has no key can delay a recovery, but nothing
/// more.
#[test]
#[ignore = "extended: slow"]
fn forged_recovery_plan_is_reported_and_moves_no_data() {
    for signed in [true, false] {
        let mut backup = BackupFixture::new();
        let version = versions::newest();
        let mut node =
            start_recoverable_cluster(&mut backup, version, &["a"], &json!({})).remove(0);
        node.kill();
        node.kill_etcd();
        let db = node.data_dir().join("member/snap/db");
        fs::OpenOptions::new().write(true).open(&db).unwrap().set_len(5000).unwrap();
        if !signed {
            let repository = node.config["repository"].as_object_mut().unwrap();
            repository.remove("signing_key");
            repository.remove("public_key");
            node.write_config();
        }
        node.start(&backup);
        node.wait_for_phase("recovering", wording("node.awaiting-plan"));

        let find_declaration =
            || backup.object_keys().into_iter().find(|name| name.contains("/lost/"));
        let declaration_key = find_declaration().filter(|name| name.ends_with(".json")).unwrap();
        let declaration: Value =
            serde_json::from_slice(&fs::read(backup.object_path(&declaration_key)).unwrap())
                .unwrap();
        let (prefix, _) = declaration_key.split_once("/lost/").unwrap();
        let plan_path = backup.object_path(&format!("{prefix}/plan.json"));
        let forged = json!({
            "format": 1,
            "lost": declaration["cluster_id"],
            "snapshot": backup.snapshot_ids()[0],
            "token": "t",
            "bump": 0,
            "cluster_id": "1",
            "members": declaration["members"],
            "given_up": [],
            "planned_at": "2026-01-01T00:00:00Z",
        });
        fs::write(&plan_path, forged.to_string()).unwrap();

        let mismatch = wording_with("node.plan-cluster-mismatch", &[&1]);
        let reason = if signed { wording("node.plan-unsigned") } else { &mismatch };
        let is_reported =
            || node.status()["why"].as_str().is_some_and(|text| text.contains(reason));
        wait_until("the node says what it thinks of it", is_reported, || {
            format!("{:#}\n{}", node.status(), node.log())
        });
        assert!(node.status()["next"].as_str().unwrap().contains("plan.json"), "{signed}");

        let output = node.run_subcommand(&backup, &["recover", "--yes"]);
        assert!(
            output.code != 0 && !output.stderr.contains(wording("node.other-plan")),
            "{output:?}"
        );
        output.assert_stderr("plan.json").assert_stderr(wording("node.delete-plan"));
        assert!(db.exists(), "nothing was moved");

        fs::remove_file(plan_path).unwrap();
        node.run_subcommand(&backup, &["recover", "--yes"]).assert_ok();
        wait_until_serving(version, &node);
        assert_eq!(etcdctl(version, &node, &["get", "k"]).assert_ok().stdout_text(), "k\nsaved\n");
        node.stop();
    }
}

#[test]
#[ignore = "extended: slow"]
fn restored_database_is_committed_only_after_an_external_wal_directory_is_synced() {
    let mut backup = BackupFixture::new();
    let version = versions::newest();
    let mut node = start_recoverable_cluster(&mut backup, version, &["a"], &json!({})).remove(0);
    kill_and_delete_data(&mut node);
    let wal_dir = backup.path("wal");
    node.config["node"]["flags"]["wal-dir"] = json!(wal_dir);
    node.write_config();

    let faults = FileFaults::new(backup.dir(), "a");
    faults.start(FileFault::Fail, &format!("fsync({wal_dir})"));
    let [library, control] = faults.env();
    node.start_wrapped(&backup, &["env", &library, &control]);
    node.wait_for_phase("recovering", wording("node.awaiting-plan"));
    node.run_subcommand(&backup, &["recover", "--yes"]).assert_ok();
    wait_until("the sync fails", || node.log().contains("os error 5"), || node.log());
    assert!(!node.data_dir().join("member").exists());

    faults.end();
    wait_until_serving(version, &node);
    assert_eq!(etcdctl(version, &node, &["get", "k"]).assert_ok().stdout_text(), "k\nsaved\n");
    node.stop();
}
