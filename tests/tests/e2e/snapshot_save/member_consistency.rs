//! A save reports a member whose data differs from the others, and marks the snapshot as suspect.
//!
//! The tests build a cluster from two snapshots that have the same revision but different data: two
//! members from one snapshot and the third from the other. etcd's worst bugs have left clusters in
//! this state.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::{Cluster, TestMember, initial_cluster};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::test_each_version;
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::wording::wording;

use crate::{boot_restored, three_member_layout};

/// Starts a three-member cluster whose last member has different data than the other two.
pub(crate) fn start_inconsistent_cluster(
    backup: &mut BackupFixture,
    version: &EtcdVersion,
) -> Cluster {
    let members = three_member_layout(backup);
    let initial_members = initial_cluster(&members);
    let (agreeing, inconsistent) = members.split_at(2);
    for (value, members) in [("agreed", agreeing), ("other", inconsistent)] {
        let id = save_with_value(backup, version, value);
        restore_each(backup, version, &id, members, &initial_members);
    }
    // Snapshots from one second have no order, so the clusters could appear to alternate.
    wait_for_next_second();
    boot_restored(version, members)
}

/// Returns the ID of the inconsistent member `m2`, in hexadecimal as etcdr prints it.
pub(crate) fn inconsistent_member_id(cluster: &Cluster) -> String {
    let listed = cluster.ctl_json(&["member", "list"]);
    let members = listed["members"].as_array().unwrap();
    let third = members.iter().find(|member| member["name"] == "m2").unwrap();
    format!("{:x}", third["ID"].as_u64().unwrap())
}

fn inconsistent_member_is_reported_and_snapshot_is_suspect(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let cluster = start_inconsistent_cluster(&mut backup, version);
    backup.use_cluster(&cluster);

    let output = backup.run(&["snapshot", "save", "--output", "json"]).assert_code(3);
    let report = output.assert_stderr(wording("save.hash-mismatch")).json();
    let hash = &report["manifest"]["hash_kv"];
    assert_eq!(hash["agreed"].as_array().unwrap().len(), 2, "{report}");
    let dissented = hash["dissented"].as_array().unwrap();
    assert_eq!(dissented.len(), 1, "{report}");
    let id = inconsistent_member_id(&cluster);
    assert_eq!(dissented[0]["member_id"], id, "{report}");
    assert!(!report["manifest"]["suspect"].as_array().unwrap().is_empty(), "{report}");

    let list = backup.run(&["snapshot", "list"]).assert_ok().stdout_text();
    assert!(list.contains(wording("list.suspect-mark")), "{list}");

    // With only the inconsistent member as endpoint, the save still stores the majority's data.
    let dissenter = &cluster.endpoints[2];
    let save = ["snapshot", "save", "--output", "json", "--endpoints", dissenter];
    let report = backup.run(&save).assert_code(3).json();
    assert_ne!(report["manifest"]["source"]["member_id"], id, "{report}");
    assert_eq!(report["manifest"]["hash_kv"]["dissented"][0]["member_id"], id, "{report}");
    assert_eq!(saved_value(&backup, &report), "agreed");
}
test_each_version!(inconsistent_member_is_reported_and_snapshot_is_suspect);

#[test]
#[ignore = "extended: slow"]
fn without_majority_both_versions_are_saved_as_suspect() {
    let version = versions::newest();
    let mut backup = BackupFixture::new();
    let members: Vec<_> = three_member_layout(&backup).into_iter().take(2).collect();
    let initial_members = initial_cluster(&members);
    for (member, value) in members.iter().zip(["one", "two"]) {
        let id = save_with_value(&mut backup, version, value);
        restore_each(&backup, version, &id, std::slice::from_ref(member), &initial_members);
    }

    let before = backup.snapshot_ids();
    let cluster = boot_restored(version, members);
    backup.use_cluster(&cluster);
    backup.run(&["snapshot", "save"]).assert_code(3).assert_stderr(wording("save.no-majority"));

    let mut values = Vec::new();
    // Select the new snapshots by ID, because snapshots from the same second have no fixed order.
    let ids_except = |old_ids: &[String]| {
        backup.snapshot_ids().into_iter().filter(|id| !old_ids.contains(id)).collect::<Vec<_>>()
    };
    let saved = ids_except(&before);
    for id in &saved {
        let shown = backup.run_json(&["snapshot", "show", id]);
        assert!(!shown["manifest"]["suspect"].as_array().unwrap().is_empty(), "{shown}");
        values.push(saved_value(&backup, &shown));
    }
    values.sort();
    assert_eq!(values, ["one", "two"]);

    // A save through an agent has the same result: one report, which names the other snapshot.
    let mut agent = Agent::new(&backup, "split", cluster.endpoint(), "@yearly");
    agent.config["schedules"][0]["on_start"] = "wait".into();
    agent.write_config();
    agent.start(&backup);
    let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
    let run_via_agent = |args: &[&str]| backup.run(&[args, &["--agent", &socket]].concat());
    wait_until("it answers", || run_via_agent(&["status"]).code != 1, || agent.log());

    let output = run_via_agent(&["snapshot", "save", "--output", "json"]).assert_code(3);
    let report = output.assert_stderr(wording("save.no-majority")).json();
    let id = report["manifest"]["id"].as_str().unwrap();
    let by_agent = ids_except(&[before, saved].concat());
    assert_eq!(by_agent.len(), 2, "{report}");
    let other_id = by_agent.iter().find(|other_id| *other_id != id).unwrap();
    assert!(report["warnings"].to_string().contains(other_id.as_str()), "{report}");
}

/// Returns the value of `/a` in the snapshot that `report` describes, by searching the exported
/// file for the values that the tests write.
pub(crate) fn saved_value(backup: &BackupFixture, report: &serde_json::Value) -> String {
    let id = report["manifest"]["id"].as_str().unwrap();
    let file = backup.path("exported.db");
    let _ = std::fs::remove_file(&file);
    backup.run(&["snapshot", "export", id, &file]).assert_ok();
    let bytes = std::fs::read(&file).unwrap();

    let contains_value = |value: &str| {
        // The tag and length of the `value` field of an `mvccpb.KeyValue`, followed by the value.
        let needle = [&[0x2a, u8::try_from(value.len()).unwrap()][..], value.as_bytes()].concat();
        bytes.windows(needle.len()).any(|window| window == needle)
    };
    let values: Vec<_> = ["agreed", "other", "one", "two"]
        .into_iter()
        .filter(|value| contains_value(value))
        .collect();
    assert_eq!(values.len(), 1, "{values:?}");
    values[0].to_owned()
}

/// Starts a one-member cluster, writes `value` to three keys, and saves it. Returns the snapshot
/// ID, because `latest` is ambiguous for two saves within one second.
fn save_with_value(backup: &mut BackupFixture, version: &EtcdVersion, value: &str) -> String {
    let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path(value)));
    for key in ["/a", "/b", "/c"] {
        cluster.put(key, value);
    }
    backup.use_cluster(&cluster);
    backup.save()
}

/// Restores each member separately with etcd's own tool, as if on its own host. etcdr cannot be
/// used, because it gives members from different snapshots different cluster IDs.
fn restore_each(
    backup: &BackupFixture,
    version: &EtcdVersion,
    id: &str,
    members: &[TestMember],
    initial_members: &str,
) {
    let file = backup.path("one-side.db");
    let _ = std::fs::remove_file(&file);
    backup.run(&["snapshot", "export", id, &file]).assert_ok();

    for member in members {
        let mut tool = command(version.restore_tool());
        tool.args(["snapshot", "restore", &file, "--name", &member.name]);
        tool.arg("--data-dir").arg(&member.data_dir);
        tool.args(["--initial-cluster", initial_members, "--initial-cluster-token", "one-cluster"]);
        tool.args(["--initial-advertise-peer-urls", &member.peer_url]);
        run_to_exit(&mut tool, &[]).assert_ok();
    }
}
