//! Membership changes. etcd records its members in both the Raft log and the database, and some
//! versions fail to update the database.

use std::fs;
use std::path::Path;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::free_port;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::node::Node;
use etcdr_tests::process::{BackgroundProcess, command, run};
use etcdr_tests::wording::{wording, wording_with};
use etcdr_tests::{skip, versions};
use serde_json::json;

use super::{
    etcdctl, start_single_node, start_three_nodes, voter_ids, wait_for_cluster_version,
    wait_for_member_id, wait_until_serving,
};
use crate::snapshot_save::v2_keys::change_v2_key;

/// Up to 3.5.19, etcd does not record the promotion of a learner in its database. etcd 3.6 reads
/// the membership only from the database.
#[test]
#[ignore = "extended: needs several etcd versions"]
fn unrecorded_promotion_is_reported_and_blocks_an_upgrade_to_3_6() {
    let has_promotion_bug = |number| ((3, 5, 1)..=(3, 5, 19)).contains(&number);
    let Some(affected_version) =
        versions::all_releases().iter().find(|version| has_promotion_bug(version.number))
    else {
        // The tests in restore-engine/src/check/data_dir.rs and
        // restore-engine/tests/engine/restore.rs cover this case without etcd.
        return skip::record("needs an etcd from 3.5.1 to 3.5.19");
    };

    let backup = BackupFixture::new();
    let mut nodes = start_three_nodes(&backup, affected_version, "join");
    let old_id = wait_for_member_id(&nodes[2]);
    nodes[2].kill_etcd_and_delete_data();
    let is_replaced = || {
        let ids = voter_ids(affected_version, &nodes[0]);
        ids.len() == 3 && !ids.contains(&old_id)
    };
    wait_until("there are three voters again", is_replaced, || nodes[2].log());
    wait_until_serving(affected_version, &nodes[2]);

    nodes[0].stop();
    let dir = nodes[0].data_dir().display().to_string();
    let inspected = backup.run(&["inspect", &dir]);
    assert!(inspected.stdout_text().contains(wording("inspect.stale-learner")), "{inspected:?}");

    // The same etcd version starts again, and the supervisor reports the stale learner.
    nodes[0].start(&backup);
    nodes[0].wait_for_phase("running", wording("node.stale-learner"));
    assert!(nodes[0].status()["next"].as_str().unwrap().contains("3.5.26"));
    nodes[0].stop();

    // A binary that reports version 3.6 is not started.
    let bin_dir = backup.path("new");
    fs::create_dir(&bin_dir).unwrap();
    let fake_etcd = "#!/bin/sh\ntest \"$1\" = --version || touch \"$0.started\"\n\
                   echo 'etcd Version: 3.6.14'\n";
    // A process that another test forks could keep a file written here open, and so unexecutable.
    let source = backup.path("etcd.sh");
    fs::write(&source, fake_etcd).unwrap();
    run(Path::new("install"), &[source, format!("{bin_dir}/etcd")]).assert_ok();
    nodes[0].config["node"]["etcd_bin_dir"] = json!(bin_dir);
    nodes[0].write_config();
    nodes[0].start(&backup);
    nodes[0].wait_for_phase("waiting", &wording_with("node.unsafe-upgrade", &[&"3.6.14"]));
    assert!(!fs::exists(format!("{bin_dir}/etcd.started")).unwrap(), "it was started");
    nodes[0].stop();

    // A later 3.5 release repairs the database, once all members run it and the affected member
    // starts.
    let repairs_membership = |number| ((3, 5, 26)..(3, 6, 0)).contains(&number);
    let Some(fixed_version) =
        versions::all_releases().iter().find(|version| repairs_membership(version.number))
    else {
        return skip::record("the upgrade needs an etcd that repairs the membership");
    };
    for (index, node) in nodes.iter_mut().enumerate() {
        if index > 0 {
            node.stop();
        }
        node.config["node"]["etcd_bin_dir"] = json!(fixed_version.dir);
        node.write_config();
        node.start(&backup);
        wait_until_serving(fixed_version, node);
    }

    nodes[0].stop();
    let inspected = backup.run(&["inspect", &dir]);
    assert!(!inspected.stdout_text().contains(wording("inspect.stale-learner")), "{inspected:?}");
    nodes[1..].iter_mut().for_each(Node::stop);
}

#[test]
#[ignore = "extended: needs several etcd versions"]
fn v2_keys_block_an_upgrade_to_3_6_until_the_advice_is_followed() {
    let (Some(old), Some(new)) = (versions::of_minor(5), versions::of_minor(6)) else { return };
    let backup = BackupFixture::new();
    let mut node = start_single_node(&backup, old);
    wait_for_cluster_version(&node.client_url, "3.5");
    let plain_flags = node.config["node"]["flags"].clone();
    // With a count of raft entries, the old version runs and gets a v2 request.
    let restart = |node: &mut Node, v2: Option<(u32, &str)>| {
        node.stop();
        node.config["node"]["flags"] = plain_flags.clone();
        node.config["node"]["etcd_bin_dir"] = json!(if v2.is_some() { &old.dir } else { &new.dir });
        if let Some((snapshot_count, _)) = v2 {
            node.config["node"]["flags"]["enable-v2"] = json!(true);
            node.config["node"]["flags"]["snapshot-count"] = json!(snapshot_count);
        }
        node.write_config();
        node.start(&backup);
        if let Some((_, method)) = v2 {
            wait_until_serving(old, node);
            change_v2_key(&node.client_url, method);
            etcdctl(old, node, &["put", "a", "1"]).assert_ok();
            etcdctl(old, node, &["put", "b", "2"]).assert_ok();
        }
    };

    // The key is in the WAL, and then in the raft snapshot.
    for snapshot_count in [10_000, 1] {
        restart(&mut node, Some((snapshot_count, "PUT")));
        restart(&mut node, None);
        node.wait_for_phase("waiting", wording("node.v2-keys"));
        assert!(!node.log().contains("disallowed"), "etcd was started: {}", node.log());
    }

    restart(&mut node, Some((1, "DELETE")));
    restart(&mut node, None);
    wait_until_serving(new, &node);
}

#[test]
fn adopt_accepts_the_data_of_another_member() {
    let backup = BackupFixture::new();
    let mut node = start_single_node(&backup, versions::newest());
    let member_id = wait_for_member_id(&node);
    node.stop();

    let file = node.state_file("member.json");
    let mut record: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    record["member_id"] = json!("1");
    fs::write(file, record.to_string()).unwrap();
    node.start(&backup);
    node.wait_for_phase("waiting", wording("node.other-member"));

    node.run_subcommand(&backup, &["adopt"]).assert_ok();
    wait_until_serving(versions::newest(), &node);
    assert_eq!(wait_for_member_id(&node), member_id);
}

#[test]
fn promote_makes_a_learner_a_voting_member() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let node = start_single_node(&backup, version);

    let peer = format!("http://127.0.0.1:{}", free_port());
    let client = format!("http://127.0.0.1:{}", free_port());
    etcdctl(version, &node, &["member", "add", "b", "--learner", "--peer-urls", &peer]).assert_ok();
    let existing = node.config["node"]["flags"]["initial-cluster"].as_str().unwrap();
    let mut etcd = command(version.tool("etcd"));
    etcd.args([
        "--name=b",
        "--data-dir",
        &backup.path("b.etcd"),
        "--initial-cluster-state=existing",
    ]);
    etcd.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    etcd.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    etcd.args(["--initial-cluster", &format!("{existing},b={peer}")]);
    let learner = BackgroundProcess::start(&mut etcd, &backup.dir().join("b.log"));
    assert_eq!(voter_ids(version, &node).len(), 1);

    // etcd rejects the promotion until the learner has caught up.
    wait_until(
        "it is promoted",
        || node.run_subcommand(&backup, &["promote"]).code == 0,
        || learner.log(),
    );
    wait_until("it votes", || voter_ids(version, &node).len() == 2, || learner.log());
}

#[test]
fn promote_does_not_choose_among_several_learners() {
    let version = versions::newest();
    if version.number < (3, 6, 0) {
        return skip::record("several learners need etcd 3.6");
    }
    let backup = BackupFixture::new();
    let mut node = Node::new_cluster(&backup, version, &["a"]).remove(0);
    node.config["node"]["flags"]["max-learners"] = json!(2);
    node.write_config();
    node.start(&backup);
    wait_until_serving(version, &node);
    node.run_subcommand(&backup, &["promote"]).assert_ok();

    for name in ["b", "c"] {
        let peer = format!("http://127.0.0.1:{}", free_port());
        let add = ["member", "add", name, "--learner", "--peer-urls", &peer];
        etcdctl(version, &node, &add).assert_ok();
    }
    let refused = node.run_subcommand(&backup, &["promote"]).assert_code(1);
    refused.assert_stderr("etcdctl member promote ID");
    assert_eq!(voter_ids(version, &node).len(), 1);
}
