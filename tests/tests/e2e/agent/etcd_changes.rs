//! Tests of running agents while etcd restarts, changes its leader, and loses or gains members.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember, free_port, initial_cluster};
use etcdr_tests::fleet::{Agent, agent_per_member, snapshots_by_tick, wait_until};
use etcdr_tests::process::{self, BackgroundProcess};
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::write_bulk;

use crate::snapshot_save::without_quorum::leader_index;

#[test]
#[ignore = "extended: slow"]
fn snapshots_resume_after_a_member_restarts() {
    let backup = BackupFixture::new();
    let dir = PathBuf::from(backup.path("live"));
    let mut cluster = Cluster::new(versions::newest(), 1, &dir);
    cluster.ctl(&["put", "/a", "1"]);
    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 2s");
    agent.start(&backup);
    wait_until("a snapshot", || !backup.snapshot_ids().is_empty(), || agent.log());

    cluster.kill();
    agent.wait_for_log(wording("log.snapshot-failed"));

    let count_before = backup.snapshot_ids().len();
    let members = cluster.members.clone();
    drop(cluster);
    let cluster = Cluster::from_members(versions::newest(), members, ClusterSettings::default());
    agent.config["etcd"]["endpoint"] = cluster.endpoint().into();
    agent.write_config();
    wait_until("it continues", || backup.snapshot_ids().len() > count_before + 1, || agent.log());
    assert!(agent.process().is_running());
}

/// Transfers the leadership between two endpoints, and returns the new leader's member ID.
fn move_leader(cluster: &Cluster, leader: &str, successor: &str) -> String {
    let status = cluster.ctl_json_at(successor, &["endpoint", "status"]);
    let id = format!("{:x}", status[0]["Status"]["header"]["member_id"].as_u64().unwrap());
    cluster.ctl_at(leader, &["move-leader", &id]).assert_ok();
    id
}

/// Returns `true` if none of the three newest snapshots was taken from the member with this ID.
fn recent_snapshots_avoid_member(backup: &BackupFixture, member: &str) -> bool {
    backup.snapshot_ids().iter().take(3).all(|id| {
        let details = backup.run_json(&["snapshot", "show", id]);
        details["manifest"]["source"]["member_id"] != member
    })
}

#[test]
#[ignore = "extended: slow"]
fn agents_continue_when_a_member_is_removed_and_replaced() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);
    // An agent sees that another one has finished a run only until the next run is due.
    let mut agents = agent_per_member(&backup, &cluster, "@every 5s");
    agents.iter_mut().for_each(|agent| agent.start(&backup));
    wait_until("a snapshot", || !backup.snapshot_ids().is_empty(), || agents[0].log());

    let removed_endpoint = cluster.endpoints[2].clone();
    let status = cluster.ctl_json_at(&removed_endpoint, &["endpoint", "status"]);
    let removed_id = format!("{:x}", status[0]["Status"]["header"]["member_id"].as_u64().unwrap());
    // etcd rejects the removal until the members have been connected for a few seconds.
    let try_remove =
        || cluster.ctl_at(cluster.endpoint(), &["member", "remove", &removed_id]).code == 0;
    wait_until("the member is removed", try_remove, String::new);
    let count_before = backup.snapshot_ids().len();
    wait_until(
        "it continues",
        || backup.snapshot_ids().len() > count_before + 2,
        || agents[0].log(),
    );
    assert_eq!(started_members_in_latest_snapshot(&backup), 2);

    let client_url = format!("http://127.0.0.1:{}", free_port());
    let new_member = TestMember::new("m9", PathBuf::from(backup.path("live/m9.etcd")));
    let add_args = ["member", "add", "m9", "--peer-urls", &new_member.peer_url];
    wait_until(
        "a member is added",
        || cluster.ctl_at(cluster.endpoint(), &add_args).code == 0,
        String::new,
    );

    let all_members = [&cluster.members[..2], std::slice::from_ref(&new_member)].concat();
    let mut etcd = process::command(cluster.version.tool("etcd"));
    let dir = new_member.data_dir.display().to_string();
    etcd.args(["--name", "m9", "--data-dir", &dir, "--initial-cluster-state", "existing"]);
    etcd.args([
        "--listen-peer-urls",
        &new_member.peer_url,
        "--initial-advertise-peer-urls",
        &new_member.peer_url,
    ]);
    etcd.args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url]);
    etcd.args(["--initial-cluster", &initial_cluster(&all_members)]);
    let _etcd = BackgroundProcess::start(&mut etcd, &backup.dir().join("m9.log"));

    let mut new_agent = Agent::new(&backup, "a9", &client_url, "@every 5s").with_short_takeover();
    new_agent.start(&backup);
    wait_until(
        "three members are saved",
        || started_members_in_latest_snapshot(&backup) == 3,
        || new_agent.log(),
    );
    // A follower may rank first, depending on its ID, and then never leaves a run to another agent.
    move_leader(&cluster, &cluster.endpoints[leader_index(&cluster)], &client_url);
    new_agent.wait_for_log(wording("log.schedule-run-by-other-agent"));
    assert!(snapshots_by_tick(&backup).values().all(|ids| ids.len() == 1));
    for agent in agents.iter_mut().chain([&mut new_agent]) {
        assert!(agent.process().is_running(), "{}", agent.log());
    }
}

/// With an outdated member list, `recover` would start a second cluster next to the serving one.
#[test]
#[ignore = "extended: slow"]
fn membership_change_is_saved_by_one_agent_without_waiting_for_the_schedule() {
    let mut backup = BackupFixture::new();
    let dir = backup.dir().join("live");
    let mut cluster =
        Cluster::with_settings(versions::newest(), 1, &dir, ClusterSettings::growing());
    backup.use_cluster(&cluster);
    let start_agent = |name: &str, endpoint: &str| {
        let mut agent = Agent::new(&backup, name, endpoint, "@yearly");
        agent.config["agent"]["log_level"] = "debug".into();
        agent.write_config();
        agent.start(&backup);
        agent.wait_for_status("a snapshot", |status| status["newest"]["id"].is_string());
        agent
    };
    let mut agents = vec![start_agent("m0", cluster.endpoint())];
    let wait_for_saved_members = |count: usize, agents: &[Agent]| {
        let is_saved = || started_members_in_latest_snapshot(&backup) == count;
        wait_until("the members are saved", is_saved, || agents.iter().map(Agent::log).collect());
    };

    // The new hosts have no agents yet.
    for name in ["m1", "m2"] {
        cluster.add_member(TestMember::new(name, backup.path(name).into()));
    }
    wait_for_saved_members(3, &agents);

    agents.extend([1, 2].map(|index| start_agent(&format!("m{index}"), &cluster.endpoints[index])));
    let before = backup.snapshot_ids().len();
    cluster.add_member(TestMember::new("m3", backup.path("m3").into()));
    wait_for_saved_members(4, &agents);
    for agent in &agents {
        let is_settled =
            |line: &str| line.contains(wording("log.members-saved")) && line.contains("members=4");
        wait_until("the agent has settled", || agent.log().lines().any(is_settled), || agent.log());
    }
    let logs: String = agents.iter().map(Agent::log).collect();
    assert_eq!(backup.snapshot_ids().len(), before + 1, "{logs}");
}

fn started_members_in_latest_snapshot(backup: &BackupFixture) -> usize {
    let details = backup.run_json(&["snapshot", "show", "latest"]);
    let members = details["manifest"]["members"].as_array().unwrap();
    // A member that has been added but has not started yet has no name.
    members.iter().filter(|member| member["name"] != "").count()
}

/// On a busy host, a save outlasts the takeover period, and the leader's agent rightly steps in.
mod timing {
    use super::*;

    #[test]
    #[ignore = "extended: slow"]
    fn agents_avoid_the_new_leader_after_leadership_moves() {
        let mut backup = BackupFixture::new();
        let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
        write_bulk(&cluster, 61, 2);
        backup.use_cluster(&cluster);
        let mut agents = agent_per_member(&backup, &cluster, "@every 2s");
        agents.iter_mut().for_each(|agent| agent.start(&backup));

        for _ in 0..3 {
            let count_before = backup.snapshot_ids().len();
            wait_until(
                "a snapshot",
                || backup.snapshot_ids().len() > count_before,
                || agents[0].log(),
            );

            let leader = cluster.endpoints[leader_index(&cluster)].clone();
            let successor = cluster.endpoints.iter().find(|endpoint| **endpoint != leader).unwrap();
            let successor_id = move_leader(&cluster, &leader, successor);

            // A scheduled run may be in progress. From the next run on, the new leader's agent
            // waits for the other agents.
            let count_before = backup.snapshot_ids().len();
            wait_until(
                "four more",
                || backup.snapshot_ids().len() >= count_before + 4,
                || agents[0].log(),
            );
            assert!(recent_snapshots_avoid_member(&backup, &successor_id), "{}", agents[0].log());
            let cluster_status = cluster.ctl_json_at(cluster.endpoint(), &["endpoint", "status"]);
            assert_eq!(
                format!("{:x}", cluster_status[0]["Status"]["leader"].as_u64().unwrap()),
                successor_id
            );
        }

        assert!(
            snapshots_by_tick(&backup).values().all(|ids| ids.len() == 1),
            "{:?}",
            snapshots_by_tick(&backup)
        );
    }
}
