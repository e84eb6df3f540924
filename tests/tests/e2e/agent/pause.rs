//! Tests of `etcdr agent pause --all`, which pauses a schedule on all agents.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, agent_per_member, wait_until};
use etcdr_tests::process::CommandOutput;
use etcdr_tests::s3::{RequestFilter, S3Server};
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use hyper::{Method, StatusCode};

/// Runs a space-separated `etcdr` command line against the admin socket of `agent`.
fn run_on_agent(backup: &BackupFixture, agent: &Agent, command_line: &str) -> CommandOutput {
    let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap();
    let args: Vec<_> = command_line.split(' ').chain(["--agent", socket]).collect();
    backup.run(&args)
}

fn wait_until_responding(backup: &BackupFixture, agent: &Agent) {
    wait_until("it answers", || run_on_agent(backup, agent, "status").code != 1, || agent.log());
}

fn is_paused(backup: &BackupFixture, agent: &Agent) -> bool {
    let status = run_on_agent(backup, agent, "status -o json").json();
    status["schedules"][0]["paused_for_all"]["by"].is_string()
}

/// Waits until the agent reports the pause and has no snapshot in progress.
fn wait_until_paused_and_idle(backup: &BackupFixture, agent: &Agent) {
    let is_paused_and_idle = || {
        let status = run_on_agent(backup, agent, "status -o json").json();
        is_paused(backup, agent) && status["capture"].is_null()
    };
    wait_until(&format!("{} rests", agent.name), is_paused_and_idle, || agent.log());
}

/// Returns the latest scheduled run for which any agent created a lock.
fn latest_contended_run(backup: &BackupFixture) -> Option<String> {
    let objects = backup.object_keys();
    let ticks =
        objects.iter().filter_map(|key| key.split_once("/claims/often.")?.1.split('/').nth(1));
    ticks.max().map(str::to_owned)
}

fn snapshots_started(agent: &Agent) -> usize {
    agent.log().matches(wording("log.snapshot-started")).count()
}

#[test]
#[ignore = "extended: slow"]
fn pause_all_applies_to_every_agent_and_survives_restarts_until_resumed() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);
    let mut agents = agent_per_member(&backup, &cluster, "@every 2s");
    agents.truncate(2);
    agents.iter_mut().for_each(|agent| agent.start(&backup));
    agents.iter().for_each(|agent| wait_until_responding(&backup, agent));
    wait_until("they save", || backup.snapshot_ids().len() >= 2, || agents[0].log());

    run_on_agent(&backup, &agents[0], "agent pause nosuch --all")
        .assert_code(1)
        .assert_stderr(&wording_with("agent.unknown-schedule", &[&"nosuch"]));
    let output = run_on_agent(&backup, &agents[0], "agent pause --all").assert_ok();
    assert_eq!(output.stdout_text().trim(), "often");
    output.assert_stderr(wording("pause.all-agents"));
    agents.iter().for_each(|agent| wait_until_paused_and_idle(&backup, agent));
    agents.iter().for_each(|agent| agent.wait_for_log(wording("log.paused-for-all")));

    // The second agent shows which agent received the pause request.
    let text = run_on_agent(&backup, &agents[1], "status").assert_code(3).stdout_text();
    assert!(
        text.contains(wording("status.paused-for-all"))
            && text.contains(&wording_with("status.paused-by", &[&"a0"])),
        "{text}"
    );
    assert_matches_schema(&run_on_agent(&backup, &agents[1], "status -o json").json());
    let metrics = agents[1].http_get("/metrics").1;
    assert!(metrics.contains("etcdr_schedule_paused{schedule=\"often\"} 1"), "{metrics}");
    assert!(agents[1].http_get("/").1.contains(wording("page.paused-for-all")));

    run_on_agent(&backup, &agents[1], "agent pause often --all")
        .assert_code(3)
        .assert_stderr(wording("pause.already-paused-for-all"));
    let output = run_on_agent(&backup, &agents[1], "agent resume often").assert_code(3);
    output.assert_stderr(&wording_with(
        "resume.still-paused-for-all",
        &[&"often", &"etcdr agent resume --all"],
    ));

    // A restarted agent is paused too, and garbage collection does not remove the pause.
    let count_before = agents[1].log().matches(wording("log.paused-for-all")).count();
    let started_before = snapshots_started(&agents[1]);
    agents[1].start(&backup);
    wait_until_responding(&backup, &agents[1]);
    wait_until_paused_and_idle(&backup, &agents[1]);
    let has_logged_again =
        || agents[1].log().matches(wording("log.paused-for-all")).count() > count_before;
    wait_until("it says so again", has_logged_again, || agents[1].log());
    let prune_args = ["prune", "--keep-last", "100", "--grace", "0s"];
    assert!([0, 3].contains(&backup.run(&prune_args).code));
    assert_eq!(snapshots_started(&agents[1]), started_before, "{}", agents[1].log());

    // Two scheduled runs pass, and no agent tries to lock them.
    let ids_before = backup.snapshot_ids();
    let run_before = latest_contended_run(&backup);
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(
        backup.snapshot_ids(),
        ids_before,
        "{}",
        agents.iter().map(Agent::log).collect::<String>()
    );
    assert_eq!(latest_contended_run(&backup), run_before);
    assert!(agents.iter().all(|agent| is_paused(&backup, agent)));

    let output = run_on_agent(&backup, &agents[1], "agent resume --all").assert_ok();
    assert_eq!(output.stdout_text().trim(), "often");
    run_on_agent(&backup, &agents[1], "agent resume --all")
        .assert_code(3)
        .assert_stderr(wording("resume.not-paused-for-all"));
    wait_until(
        "they save again",
        || backup.snapshot_ids().len() > ids_before.len() + 1,
        || agents[0].log(),
    );
    let are_all_resumed = || agents.iter().all(|agent| !is_paused(&backup, agent));
    wait_until("both contend again", are_all_resumed, || agents[0].log());
    agents[0].wait_for_log(wording("log.resumed-for-all"));

    // The agent that did not receive the resume request also takes snapshots on its own.
    agents[1].kill();
    let count_before = backup.snapshot_ids().len();
    wait_until(
        "the other saves",
        || backup.snapshot_ids().len() > count_before,
        || agents[0].log(),
    );
}

#[test]
#[ignore = "extended: slow"]
fn unreadable_pause_record_does_not_stop_backups() {
    let denies_reads = Arc::new(AtomicBool::new(false));
    let rule: RequestFilter = {
        let denies_reads = Arc::clone(&denies_reads);
        Arc::new(move |method: &Method, path: &str| {
            let is_pause_read = path.contains("_pause.") && method == Method::GET;
            (is_pause_read && denies_reads.load(Ordering::Relaxed)).then_some(StatusCode::FORBIDDEN)
        })
    };
    let s3 = S3Server::start_with(rule, None);
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);

    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 2s");
    agent.start(&backup);
    wait_until_responding(&backup, &agent);
    run_on_agent(&backup, &agent, "agent pause --all").assert_ok();
    wait_until_paused_and_idle(&backup, &agent);

    let count_before = backup.snapshot_ids().len();
    denies_reads.store(true, Ordering::Relaxed);
    wait_until("it saves", || backup.snapshot_ids().len() > count_before, || agent.log());
    agent.wait_for_log(wording("log.pauses-unreadable"));

    // The pause applies again as soon as the agent can read the record.
    denies_reads.store(false, Ordering::Relaxed);
    wait_until_paused_and_idle(&backup, &agent);

    // A malformed pause record is ignored, and does not prevent a new pause.
    let key = s3.object_keys().into_iter().rfind(|key| key.contains("/_pause.")).expect("a record");
    std::fs::write(s3.bucket_dir().join(key), "x").unwrap();
    let count_before = backup.snapshot_ids().len();
    wait_until("it saves again", || backup.snapshot_ids().len() > count_before, || agent.log());
    run_on_agent(&backup, &agent, "agent pause often --all").assert_ok();
    wait_until_paused_and_idle(&backup, &agent);
}
