//! A standby that cannot compare its member with the archive joins through the writer's next
//! segment, instead of starting a timeline of its own.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::versions;
use etcdr_tests::workload::{Churn, write_bulk};
use serde_json::json;

use super::etcd_load::computed_hashes;
use super::{
    archiving_agent, durable_revision, is_writer, restore_exact, wait_for_archive,
    wait_for_next_flush,
};
use crate::snapshot_save::without_quorum::leader_index;

/// Starts a cluster and one agent, and configures a standby on the leader, whose turn comes last.
fn start_writer(backup: &mut BackupFixture, interval: &str) -> (Cluster, [Agent; 2]) {
    let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);

    let is_leader = |member: &usize| cluster.metric(*member, "etcd_server_is_leader", &[]) > 0.0;
    let leader = (0..3).find(is_leader).unwrap_or(0);
    let mut agents = [(leader + 1) % 3, leader].map(|member| {
        let mut agent = archiving_agent(backup, &format!("a{member}"), &cluster.endpoints[member]);
        agent.config["stream"]["interval"] = interval.into();
        agent.config["stream"]["prove"] = "1h".into();
        agent.write_config();
        agent
    });
    agents[0].start(backup);
    wait_until("a timeline", || is_writer(&agents[0]), || agents[0].log());
    (cluster, agents)
}

/// Starts the standby, and waits until it has found one of the writer's segments on its member.
fn join(backup: &BackupFixture, standby: &mut Agent) {
    standby.start(backup);
    let has_compared =
        || durable_revision(standby).is_some() && standby.status()["stream"]["compared"].is_i64();
    wait_until("the standby has joined", has_compared, || standby.log());
}

/// Asserts that one snapshot and one timeline lead to the cluster's current revision.
fn assert_no_gap(backup: &BackupFixture, cluster: &Cluster, agents: &[Agent]) {
    let last = wait_for_archive(cluster, &agents[1..]);
    let logs = agents.iter().map(Agent::log).collect::<String>();
    let parts = backup.run_json(&["stream", "status"])["parts"].clone();
    assert_eq!((backup.snapshot_ids().len(), parts.as_array().unwrap().len()), (1, 1), "{logs}");
    assert_eq!(restore_exact(backup, "now", "now")["plan"]["revision"], last);
}

#[test]
#[ignore = "extended: three members"]
fn standby_joins_although_every_archived_revision_is_compacted() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_writer(&mut backup, "2s");
    let churn = Churn::start(&cluster.endpoints, Duration::from_millis(100));
    cluster.ctl(&["put", "/b", "1"]);
    wait_for_archive(&cluster, &agents[..1]);
    let hashes = computed_hashes(&cluster);

    let has_joined = AtomicBool::new(false);
    let compact = || {
        let revision = cluster.revision().to_string();
        cluster.ctl_at(cluster.endpoint(), &["compaction", &revision]);
    };
    compact();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let started = Instant::now();
            while !has_joined.load(Ordering::Relaxed) && started.elapsed().as_secs() < 60 {
                compact();
                sleep(Duration::from_millis(200));
            }
        });
        join(&backup, &mut agents[1]);
        has_joined.store(true, Ordering::Relaxed);
    });
    assert!(computed_hashes(&cluster) <= hashes);

    agents[0].kill();
    cluster.ctl(&["put", "/c", "1"]);
    drop(churn);
    assert_no_gap(&backup, &cluster, &agents);
}

#[test]
#[ignore = "extended: writes 1,500 revisions a second"]
fn standby_joins_a_busy_cluster_and_takes_over() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_writer(&mut backup, "5s");
    let start_churn = |_| Churn::start(&cluster.endpoints, Duration::from_millis(9));
    let churn: Vec<_> = (0..16).map(start_churn).collect();
    let (started, first) = (Instant::now(), cluster.revision());
    sleep(Duration::from_secs(11));

    join(&backup, &mut agents[1]);
    agents[0].kill();
    wait_until("a takeover", || is_writer(&agents[1]), || agents[1].log());
    let written = u64::try_from(cluster.revision() - first).unwrap();
    eprintln!("{} revisions a second", written / started.elapsed().as_secs());
    drop(churn);
    assert_no_gap(&backup, &cluster, &agents);
}

#[test]
#[ignore = "extended: three members"]
fn standby_starts_a_timeline_only_once_a_change_stays_unarchived() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_writer(&mut backup, "1s");
    cluster.ctl(&["put", "/b", "1"]);
    let last = wait_for_archive(&cluster, &agents[..1]);
    cluster.ctl(&["compaction", &last.to_string()]);
    agents[0].kill();

    agents[1].start(&backup);
    wait_for_archive(&cluster, &agents[1..]);
    assert!(!is_writer(&agents[1]) && backup.snapshot_ids().len() == 1, "{}", agents[1].log());

    cluster.ctl(&["put", "/c", "1"]);
    let last = wait_for_archive(&cluster, &agents[1..]);
    assert_eq!(restore_exact(&backup, "now", "now")["plan"]["revision"], last);
}

#[test]
#[ignore = "extended: restarts three hosts"]
fn three_agents_keep_one_timeline_without_a_hash() {
    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    write_bulk(&cluster, 1, 12);
    backup.use_cluster(&cluster);
    let mut agents = [0, 1, 2].map(|member| {
        let mut agent = archiving_agent(&backup, &format!("a{member}"), &cluster.endpoints[member]);
        agent.config["agreement"] = json!({ "max_stall": "1ms", "full_every": 0 });
        agent.write_config();
        agent
    });
    let start = |agent: &mut Agent| {
        agent.start(&backup);
        wait_until("it has joined", || durable_revision(agent).is_some(), || agent.log());
        wait_for_next_flush(agent);
    };
    agents.iter_mut().for_each(start);

    // The API server writes a key, and compacts up to the revision of its previous write.
    let mut previous = cluster.revision();
    let mut compact = |cluster: &Cluster, agents: &[Agent]| {
        assert!(computed_hashes(cluster) < 1.0);
        cluster.put("compact_rev_key", previous.to_string());
        cluster.ctl(&["compaction", &previous.to_string()]);
        previous = wait_for_archive(cluster, agents);
    };

    for is_busy in [true, false] {
        let interval = Duration::from_millis(50);
        let _churn = is_busy.then(|| Churn::start(&cluster.endpoints, interval));
        for member in 0..3 {
            let status = cluster.ctl_json_at(&cluster.endpoints[member], &["endpoint", "status"]);
            let id = format!("{:x}", status[0]["Status"]["header"]["member_id"].as_u64().unwrap());
            let leader = &cluster.endpoints[leader_index(&cluster)];
            cluster.ctl_at(leader, &["move-leader", &id]).assert_ok();
            compact(&cluster, &agents);

            agents[member].kill();
            start(&mut agents[member]);
            compact(&cluster, &agents);

            agents[member].kill();
            cluster.kill_member(member);
            cluster.start_member(member);
            start(&mut agents[member]);
        }
    }

    compact(&cluster, &agents);
    agents.iter_mut().for_each(Agent::kill);
    agents.iter_mut().for_each(start);
    compact(&cluster, &agents);
    assert_no_gap(&backup, &cluster, &agents);
}
