//! Tests that agents compete for each scheduled run, and that exactly one of them saves a snapshot.

use std::path::PathBuf;
use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, agent_per_member, finished_runs, snapshots_by_tick, wait_until};
use etcdr_tests::grpc::{CallFault, GrpcProxy};
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::wording::wording;
use etcdr_tests::workload::{Rng, write_bulk};
use etcdr_tests::{rounds, versions};

use crate::snapshot_save::without_quorum::leader_index;

/// Starts a three-member cluster with one key and points the commands of `backup` at it.
fn start_three_members(backup: &mut BackupFixture) -> Cluster {
    let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/registry/a", "1"]);
    backup.use_cluster(&cluster);
    cluster
}

/// Asserts that no scheduled run has more than one snapshot, and that all snapshots pass
/// verification. Returns the number of runs that have a snapshot.
#[track_caller]
fn assert_one_snapshot_per_run(backup: &BackupFixture, agents: &[Agent]) -> usize {
    let ticks = snapshots_by_tick(backup);
    for (tick, ids) in &ticks {
        let logs: String = agents.iter().map(Agent::log).collect();
        assert_eq!(ids.len(), 1, "tick {tick}\n{logs}");
        backup.run(&["verify", &ids[0], "--level", "object"]).assert_ok();
    }
    ticks.len()
}

#[test]
#[ignore = "extended: slow"]
fn three_agents_save_once_per_scheduled_run_and_avoid_the_leader() {
    let mut backup = BackupFixture::new();
    let cluster = start_three_members(&mut backup);
    let mut agents = agent_per_member(&backup, &cluster, "@every 2s");
    for agent in &mut agents {
        // On a busy host the first agent may be late. Prevent the others from taking over.
        agent.config["agent"]["takeover"] = "30s".into();
        agent.write_config();
        agent.start(&backup);
    }

    wait_until("five snapshots", || backup.snapshot_ids().len() >= 5, || agents[0].log());
    assert!(assert_one_snapshot_per_run(&backup, &agents) >= 5);

    // On a busy host the leader may change, so repeat the check until the leader is stable.
    let source =
        |id: &String| backup.run_json(&["snapshot", "show", id])["manifest"]["source"].clone();
    loop {
        let leader = cluster.endpoints[leader_index(&cluster)].clone();
        let ids_before = backup.snapshot_ids();
        wait_until(
            "two more",
            || backup.snapshot_ids().len() >= ids_before.len() + 2,
            || agents[0].log(),
        );
        let new_ids: Vec<_> =
            backup.snapshot_ids().into_iter().filter(|id| !ids_before.contains(id)).collect();
        if cluster.endpoints[leader_index(&cluster)] == leader {
            let from_leader = new_ids.iter().find(|id| source(id)["endpoint"] == leader.as_str());
            assert_eq!(from_leader, None, "{leader}");
            break;
        }
    }

    // A full hash comparison blocks writes, so only one snapshot runs it. Later snapshots refer to
    // that one.
    let details = backup.run_json(&["snapshot", "show", "latest"]);
    assert!(details["manifest"].get("hash_kv").is_none(), "{details}");
    let compared_id = details["manifest"]["agreement"]["last_full"]["snapshot"].as_str().unwrap();
    let details = backup.run_json(&["snapshot", "show", compared_id]);
    assert_eq!(details["manifest"]["hash_kv"]["agreed"].as_array().unwrap().len(), 3, "{details}");
}

/// Each scheduled run has one intact snapshot, even if agents are killed at arbitrary times.
///
/// The test sends SIGKILL to a random agent at a random point of a two-second schedule, and
/// restarts the agent shortly afterwards. Set `ETCDR_TEST_ROUNDS=200` for a full run.
#[test]
#[ignore = "extended: randomized loop"]
fn randomly_killed_agents_leave_one_snapshot_per_run() {
    let mut backup = BackupFixture::new();
    let cluster = start_three_members(&mut backup);
    write_bulk(&cluster, 41, 6);
    let mut agents = agent_per_member(&backup, &cluster, "@every 2s");
    agents.iter_mut().for_each(|agent| agent.start(&backup));

    let mut rng = Rng(42);
    for _ in 0..rounds(12) {
        let victim = rng.below(3);
        let delay_ms = rng.below(1500);
        std::thread::sleep(Duration::from_millis(u64::try_from(delay_ms).unwrap()));
        agents[victim].kill();
        std::thread::sleep(Duration::from_millis(100));
        agents[victim].start(&backup);
    }

    let count_before = snapshots_by_tick(&backup).len();
    wait_until(
        "ticks go on",
        || snapshots_by_tick(&backup).len() > count_before + 2,
        || agents[0].log(),
    );
    assert_one_snapshot_per_run(&backup, &agents);
    for agent in &agents {
        assert!(!agent.log().contains("panicked"), "{}", agent.log());
    }
    let id = &backup.snapshot_ids()[0];
    backup.run(&["verify", id, "--level", "structure"]).assert_ok();
}

/// Connects each agent to its member through a slow proxy. A snapshot of a few mebibytes then takes
/// seconds, so a test can interrupt it.
fn throttle_members(agents: &mut [Agent], cluster: &Cluster) -> Vec<Proxy> {
    let start_proxy = |endpoint: &String| {
        Proxy::start(endpoint.trim_start_matches("http://"), Fault::Slow(2 << 20))
    };
    let proxies: Vec<_> = cluster.endpoints.iter().map(start_proxy).collect();
    for (agent, proxy) in agents.iter_mut().zip(&proxies) {
        agent.config["etcd"]["endpoint"] = format!("http://{}", proxy.address).into();
        agent.write_config();
    }
    proxies
}

/// If an agent is suspended (SIGSTOP) during a save, another agent takes over after the takeover
/// period. The suspended agent commits nothing when it resumes.
#[test]
#[ignore = "extended: slow"]
fn agent_suspended_during_a_save_is_replaced_and_commits_nothing() {
    let mut backup = BackupFixture::new();
    let cluster = start_three_members(&mut backup);
    write_bulk(&cluster, 43, 8);

    // The only scheduled run is long overdue, and no other run becomes due during the test.
    let mut agents = agent_per_member(&backup, &cluster, "@yearly");
    let _proxies = throttle_members(&mut agents, &cluster);
    agents.iter_mut().for_each(|agent| agent.start(&backup));

    let combined_logs = |agents: &[Agent]| agents.iter().map(Agent::log).collect::<String>();
    let find_saving_agent = |agents: &[Agent]| {
        agents.iter().position(|agent| agent.log().contains(wording("log.snapshot-started")))
    };
    wait_until("one works", || find_saving_agent(&agents).is_some(), || combined_logs(&agents));
    let holder = find_saving_agent(&agents).unwrap();
    agents[holder].process().signal("STOP");
    assert_eq!(backup.snapshot_ids().len(), 0, "stopped too late\n{}", combined_logs(&agents));

    wait_until(
        "another has done it",
        || !backup.snapshot_ids().is_empty(),
        || combined_logs(&agents),
    );
    assert!(
        combined_logs(&agents).contains(wording("log.run-taken-over")),
        "{}",
        combined_logs(&agents)
    );

    agents[holder].process().signal("CONT");
    agents[holder].wait_for_log(wording("log.run-lost"));
    agents[holder].wait_for_log(wording("log.schedule-run-by-other-agent"));
    assert!(
        !agents[holder].log().contains(wording("log.snapshot-saved")),
        "{}",
        agents[holder].log()
    );
    assert_eq!(assert_one_snapshot_per_run(&backup, &agents), 1);
}

/// An agent that starts while its member is unreachable has no cluster ID yet. It therefore locks
/// the scheduled run separately from the agents that have the ID.
#[test]
fn agent_that_connects_late_does_not_repeat_a_finished_run() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);

    let proxy = Proxy::start(cluster.endpoint().trim_start_matches("http://"), Fault::None);
    proxy.cut();
    let mut late = Agent::new(&backup, "late", &format!("http://{}", proxy.address), "@yearly");
    late.config["capture"]["retries"] = 100.into();
    late.write_config();
    late.start(&backup);
    late.wait_for_log(wording("log.snapshot-failed"));

    let mut early = Agent::new(&backup, "early", cluster.endpoint(), "@yearly");
    early.start(&backup);
    wait_until("the run is done", || finished_runs(&backup, "often") > 0, || early.log());

    proxy.heal();
    late.wait_for_log(wording("log.schedule-run-by-other-agent"));
    assert_eq!(assert_one_snapshot_per_run(&backup, &[late, early]), 1);
}

/// The member returns after the requests for its status have failed, and before the snapshot ends.
/// Neither the lock nor the snapshot then has a cluster ID.
#[test]
fn agent_that_connects_during_its_save_does_not_repeat_a_finished_run() {
    let mut backup = BackupFixture::new();
    let cluster = crate::one_member_cluster(&mut backup);
    let mut early = Agent::new(&backup, "early", cluster.endpoint(), "@yearly");
    early.start(&backup);
    wait_until("the run is done", || finished_runs(&backup, "often") > 0, || early.log());

    let proxy = GrpcProxy::start(cluster.endpoint().trim_start_matches("http://"));
    let unavailable = CallFault::Error(14, "unavailable");
    proxy.set_faults(&["Status", "MemberList", "Alarm", "Range"].map(|call| (call, unavailable)));
    cluster.signal_member(0, "STOP");
    let mut late = Agent::new(&backup, "late", &proxy.endpoint, "@yearly");
    late.start(&backup);
    let has_requested = || proxy.received_calls().iter().any(|call| call == "Snapshot");
    wait_until("the snapshot is requested", has_requested, || late.log());

    proxy.set_faults(&[]);
    cluster.signal_member(0, "CONT");
    let has_ended = || {
        let log = late.log();
        log.contains(wording("log.schedule-run-by-other-agent"))
            || log.contains(wording("log.snapshot-saved"))
    };
    wait_until("the run ends", has_ended, || late.log());
    assert_eq!(assert_one_snapshot_per_run(&backup, &[late, early]), 1);
}

#[test]
#[ignore = "extended: slow"]
fn agents_with_the_same_name_share_runs_and_log_the_conflict() {
    let mut backup = BackupFixture::new();
    let cluster = start_three_members(&mut backup);
    write_bulk(&cluster, 45, 4);
    let mut agents = agent_per_member(&backup, &cluster, "@every 5s");
    // Slow down the snapshots, so that agents see each other's locks while they are held.
    let _proxies = throttle_members(&mut agents, &cluster);
    for agent in &mut agents {
        agent.config["agent"]["name"] = "twin".into();
        agent.write_config();
        agent.start(&backup);
    }

    wait_until("three snapshots", || backup.snapshot_ids().len() >= 3, || agents[0].log());
    assert_one_snapshot_per_run(&backup, &agents);
    let has_logged_duplicate =
        |agent: &Agent| agent.log().contains(wording("log.duplicate-agent-name"));
    wait_until("one says so", || agents.iter().any(has_logged_duplicate), || agents[0].log());
}

#[test]
#[ignore = "extended: slow"]
fn lone_agent_continues_and_saves_from_another_member_when_its_own_is_down() {
    let mut backup = BackupFixture::new();
    let mut cluster = start_three_members(&mut backup);
    let mut agents = agent_per_member(&backup, &cluster, "@every 2s");
    // Only the last-ranked agent runs. It waits two takeover periods, and then performs all runs.
    let mut agent = agents.pop().unwrap();
    agent.start(&backup);
    wait_until("two snapshots", || backup.snapshot_ids().len() >= 2, || agent.log());

    let status = cluster.ctl_json_at(&cluster.endpoints[2], &["endpoint", "status"]);
    let local_member_id =
        format!("{:x}", status[0]["Status"]["header"]["member_id"].as_u64().unwrap());
    cluster.kill_member(2);
    let is_from_other_member = || {
        let details = backup.run_json(&["snapshot", "show", "latest"]);
        details["manifest"]["source"]["member_id"] != local_member_id.as_str()
    };
    let count_before = backup.snapshot_ids().len();
    wait_until(
        "it continues",
        || backup.snapshot_ids().len() > count_before + 1 && is_from_other_member(),
        || agent.log(),
    );
}

#[test]
fn final_snapshot_is_taken_on_sigterm_if_configured() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);
    let mut agent = Agent::new(&backup, "last", cluster.endpoint(), "@yearly");
    agent.config["schedules"][0]["on_start"] = "wait".into();
    agent.config["schedules"][0]["on_shutdown"] = true.into();
    agent.config["agent"]["grace"] = "60s".into();
    agent.write_config();
    agent.start(&backup);
    agent.wait_until_listening();

    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(backup.snapshot_ids().len(), 0);
    agent.process().signal("TERM");
    assert_eq!(agent.process().wait(), 0, "{}", agent.log());
    assert_eq!(backup.snapshot_ids().len(), 1, "{}", agent.log());
}

mod timing {
    use super::*;

    /// After SIGTERM, the agent exits within its grace period and leaves no snapshot data without a
    /// manifest.
    #[test]
    fn sigterm_during_an_upload_exits_within_the_grace_period_without_orphans() {
        let backup = BackupFixture::new();
        let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
        write_bulk(&cluster, 44, 24);
        let proxy =
            Proxy::start(cluster.endpoint().trim_start_matches("http://"), Fault::Slow(1 << 20));

        let mut agent =
            Agent::new(&backup, "slow", &format!("http://{}", proxy.address), "@every 1h");
        agent.config["agent"]["grace"] = "7s".into();
        agent.write_config();
        agent.start(&backup);
        wait_until("the stream flows", || proxy.bytes_transferred() > 1 << 20, || agent.log());

        agent.process().signal("TERM");
        let start = std::time::Instant::now();
        let code = agent.process().wait();
        assert!(
            start.elapsed() < Duration::from_secs(12),
            "{:?}\n{}",
            start.elapsed(),
            agent.log()
        );
        assert_eq!(code, 0, "{}", agent.log());

        let images = backup.object_keys().into_iter().filter(|key| key.contains("/images/"));
        assert_eq!(images.count(), backup.snapshot_ids().len(), "{}", agent.log());
    }
}
