//! Tests of the agent's maintenance tasks (pruning, compaction and defragmentation), its admin
//! socket, and its integration with monitoring and systemd.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use etcdr_node::{Client, ConnectOptions};
use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::etcd::{Cluster, ClusterSettings, free_port};
use etcdr_tests::fleet::{Agent, finished_runs, wait_until};
use etcdr_tests::process::BackgroundProcess;
use etcdr_tests::test_each_version;
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::wording::{wording, wording_with};
use etcdr_tests::workload::write_bulk;
use serde_json::json;

/// Starts a single-member cluster with one key and points the commands of `backup` at it.
fn start_cluster(backup: &mut BackupFixture) -> Cluster {
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);
    cluster
}

#[test]
fn quota_is_known_without_metrics() {
    let Some(version) = versions::of_minor(7) else { return };
    let backup = BackupFixture::new();
    let http = format!("--listen-client-http-urls=http://127.0.0.1:{}", free_port());
    let server_args = vec![http, "--quota-backend-bytes=4000000".to_owned()];
    let settings = ClusterSettings { server_args, ..ClusterSettings::default() };
    let cluster = Cluster::with_settings(version, 1, &backup.dir().join("live"), settings);

    let mut agent = Agent::new(&backup, "a", cluster.endpoint(), "@yearly");
    agent.config["maintenance"] = json!({"every": "1s"});
    agent.write_config();
    agent.start(&backup);
    agent.wait_for_status("the quota", |status| status["quota"]["quota"] == 4_000_000);
}

/// After a restore or a long downtime, every schedule has missed a run.
#[test]
fn one_snapshot_satisfies_all_overdue_schedules() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "overdue", cluster.endpoint(), "0 0 1 1 *");
    let template = agent.config["schedules"][0].clone();
    let overdue_schedules = (0..3).map(|hour| {
        let mut schedule = template.clone();
        schedule["name"] = format!("overdue{hour}").into();
        schedule["cron"] = format!("0 {hour} 1 1 *").into();
        schedule["on_start"] = "overdue".into();
        schedule
    });
    agent.config["schedules"] = overdue_schedules.collect();
    agent.write_config();
    agent.start(&backup);

    wait_until(
        "every schedule has its tick",
        || finished_runs(&backup, "overdue") == 3,
        || agent.log(),
    );
    assert_eq!(backup.snapshot_ids().len(), 1, "{}", agent.log());
}

#[test]
fn agent_with_an_ambiguous_period_saves_but_does_not_prune() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "prune", cluster.endpoint(), "@every 1s");
    agent.config["retention"] = json!({"keep_within": 1});
    agent.config["prune"] = json!({"cron": "@every 2s"});
    agent.write_config();
    agent.start(&backup);

    agent.wait_for_log("`1d`");
    wait_until("five snapshots", || backup.snapshot_ids().len() >= 5, || agent.log());
    assert!(!agent.log().contains(wording("log.pruned")), "{}", agent.log());
}

#[test]
fn retention_policy_is_applied_on_schedule() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "prune", cluster.endpoint(), "@every 1s");
    agent.config["retention"] = json!({"keep_last": 3});
    agent.config["prune"] = json!({"cron": "@every 2s", "grace": "1s"});
    agent.write_config();
    agent.start(&backup);

    agent.wait_for_log(wording("log.pruned"));
    let saved_count = std::cell::Cell::new(0);
    wait_until(
        "many were taken and few stay",
        || {
            saved_count.set(agent.log().matches(wording("log.snapshot-saved")).count());
            saved_count.get() >= 10 && backup.snapshot_ids().len() <= 6
        },
        || agent.log(),
    );

    agent.process().signal("TERM");
    agent.process().wait();
    // The snapshots that remain are complete.
    for id in backup.snapshot_ids() {
        // A snapshot whose neighbor was pruned may verify with a warning (exit code 3).
        let output = backup.run(&["verify", &id, "--level", "content"]);
        assert!([0, 3].contains(&output.code), "{}", output.stderr);
    }

    let plan = backup.run_json(&["prune", "--dry-run", "--keep-last", "1"]);
    assert_eq!(plan["dry_run"], true);
}

#[test]
fn history_is_compacted_on_its_schedule() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup);
    for n in 0..40 {
        cluster.put("/a", n.to_string());
    }

    let mut agent = Agent::new(&backup, "compact", cluster.endpoint(), "@hourly");
    agent.config["maintenance"]["compact"] = json!({"cron": "@every 1s", "keep_revisions": 10});
    agent.write_config();
    agent.start(&backup);
    agent.wait_for_log(wording("log.compacted"));

    let revision = cluster.revision();
    let compacted_rev_flag = format!("--rev={}", revision - 20);
    let output = cluster.ctl_at(cluster.endpoint(), &["get", "/a", &compacted_rev_flag]);
    assert!(output.stderr.contains("compacted"), "{}", output.stderr);

    let retained_rev_flag = format!("--rev={}", revision - 5);
    cluster.ctl(&["get", "/a", &retained_rev_flag]);
}

#[test]
fn admin_socket_serves_status_save_pause_and_defragment() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "asked", cluster.endpoint(), "@yearly");
    agent.config["schedules"][0]["on_start"] = "wait".into();
    agent.config["retention"] = json!({"keep_last": 1});
    agent.write_config();
    agent.start(&backup);
    let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
    let run_on_agent = |args: &[&str]| backup.run(&[args, &["--agent", &socket]].concat());
    wait_until("it answers", || run_on_agent(&["status"]).code != 1, || agent.log());

    let id = run_on_agent(&["snapshot", "save"]).assert_ok().stdout_text().trim().to_owned();
    assert_eq!(backup.snapshot_ids(), std::slice::from_ref(&id));
    let status = run_on_agent(&["status", "--output", "json"]).assert_ok().json();
    assert_matches_schema(&status);
    assert_eq!(status["newest"]["id"], id, "{status}");

    assert_eq!(run_on_agent(&["agent", "pause"]).assert_ok().stdout_text().trim(), "often");
    let status = run_on_agent(&["status", "--output", "json"]).json();
    assert_eq!(status["schedules"][0]["paused"], true, "{status}");
    assert_eq!(
        run_on_agent(&["agent", "resume", "often"]).assert_ok().stdout_text().trim(),
        "often"
    );

    let output = run_on_agent(&["agent", "defragment", "--force"]).assert_ok().stdout_text();
    assert!(output.contains(wording("defragment.sizes")), "{output}");

    assert_eq!(agent.http_get("/livez").0, 200);
    wait_until(
        "it is ready",
        || agent.http_get("/readyz").0 == 200,
        || agent.http_get("/readyz").1,
    );
    assert!(agent.http_get("/").1.contains(wording("page.newest-snapshot")));

    let metadata = std::fs::metadata(socket.trim_start_matches("unix://")).unwrap();
    let mode = std::os::unix::fs::PermissionsExt::mode(&metadata.permissions());
    assert_eq!(mode & 0o777, 0o600);

    drop(cluster);
    wait_until("it cannot save now", || agent.http_get("/readyz").0 == 503, || agent.log());
    assert_eq!(agent.http_get("/livez").0, 200, "etcd is down, the agent is not");
}

/// Starts a two-member cluster with `mebibytes` of data, and configures an agent for each member.
/// The agents are not started, and take snapshots only on request.
fn two_members_with_agents(backup: &mut BackupFixture, mebibytes: usize) -> (Cluster, [Agent; 2]) {
    let cluster = Cluster::new(versions::newest(), 2, &PathBuf::from(backup.path("live")));
    write_bulk(&cluster, 61, mebibytes);
    backup.use_cluster(&cluster);
    let agents = [0, 1].map(|n| {
        let mut agent = Agent::new(backup, &format!("a{n}"), &cluster.endpoints[n], "@yearly")
            .with_short_takeover();
        agent.config["schedules"][0]["on_start"] = "wait".into();
        agent
    });
    (cluster, agents)
}

fn admin_socket(agent: &Agent) -> String {
    agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned()
}

/// Starts the agent and waits until its admin socket responds.
fn start_and_wait(agent: &mut Agent, backup: &BackupFixture) {
    agent.write_config();
    agent.start(backup);
    let status_args = ["status", "--agent", &admin_socket(agent)];
    wait_until("it answers", || backup.run(&status_args).code != 1, || agent.log());
}

/// Starts an `etcdr` command in the background and writes its output to the file `name`.
fn spawn_with_log(backup: &BackupFixture, name: &str, args: &[&str]) -> BackgroundProcess {
    BackgroundProcess::start(&mut backup.command(args), &PathBuf::from(backup.path(name)))
}

/// Requests a defragmentation round, asserts that the command exits with `code`, and returns its
/// stdout.
fn defragment(backup: &BackupFixture, agent: &Agent, code: i32) -> String {
    let args = ["agent", "defragment", "--force", "--agent", &admin_socket(agent)];
    backup.run(&args).assert_code(code).stdout_text()
}

#[test]
#[ignore = "extended: slow"]
fn snapshot_blocks_defragmentation_by_other_agents_until_its_agent_dies() {
    let mut backup = BackupFixture::new();
    let (_cluster, [mut first, mut second]) = two_members_with_agents(&mut backup, 24);
    first.config["schedules"][0]["on_start"] = "overdue".into();
    first.config["capture"]["rate_limit"] = "1MiB".into();
    start_and_wait(&mut first, &backup);
    first.wait_for_log(wording("log.snapshot-started"));
    start_and_wait(&mut second, &backup);

    let output = defragment(&backup, &second, 1);
    assert!(
        output.contains(&wording_with("defragment.blocked-by-agent", &[&"a0", &"often"])),
        "{output}"
    );
    assert!(!second.log().contains(wording("log.defragmented")), "{}", second.log());
    assert!(!first.log().contains(wording("log.snapshot-saved")), "too fast to be a test");

    first.kill();
    // The killed agent does not release its lock, which stays valid for one more takeover period.
    let start_time = Instant::now();
    let output = defragment(&backup, &second, 0);
    assert_eq!(output.matches(wording("defragment.sizes")).count(), 2, "{output}");
    assert!(start_time.elapsed() >= Duration::from_secs(10), "{:?}", start_time.elapsed());
}

/// A scheduled defragmentation round is postponed until another agent's snapshot has finished.
#[test]
#[ignore = "extended: slow"]
fn scheduled_defragmentation_waits_for_another_agents_snapshot() {
    let mut backup = BackupFixture::new();
    let (_cluster, [mut first, mut second]) = two_members_with_agents(&mut backup, 16);
    first.config["schedules"][0]["on_start"] = "overdue".into();
    first.config["capture"]["rate_limit"] = "1MiB".into();
    second.config["maintenance"]["defragment"] = json!({
        "cron": "@every 10s", "min_size": "1MiB", "min_fragmentation": 0.0, "pause": "0s",
    });
    start_and_wait(&mut first, &backup);
    first.wait_for_log(wording("log.snapshot-started"));
    start_and_wait(&mut second, &backup);

    second.wait_for_log(&wording_with("defragment.blocked-by-agent", &[&"a0", &"often"]));
    let is_defragmented_after_snapshot = || {
        let is_defragmented = second.log().contains(wording("log.defragmented"));
        // Read the first agent's log last, so that it includes any save that preceded the round.
        let is_saved = first.log().contains(wording("log.snapshot-saved"));
        assert!(is_saved || !is_defragmented, "{}\n{}", first.log(), second.log());
        is_defragmented
    };
    wait_until("it is defragmented", is_defragmented_after_snapshot, || second.log());
}

fn member_is_not_defragmented_while_it_streams_a_snapshot(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    write_bulk(&cluster, 62, 24);
    backup.use_cluster(&cluster);
    let mut agent = Agent::new(&backup, "a0", cluster.endpoint(), "@yearly");
    agent.config["schedules"][0]["on_start"] = "wait".into();
    start_and_wait(&mut agent, &backup);

    let runtime = tokio::runtime::Runtime::new().unwrap();
    // Open a snapshot stream and leave it unread.
    let stream = runtime.block_on(async {
        let client = Client::connect(&ConnectOptions::new(cluster.endpoint())).await.unwrap();
        (client.snapshot(Duration::from_secs(60)).await.unwrap(), client)
    });

    let output = defragment(&backup, &agent, 1);
    assert!(
        output.contains(wording("defragment.blocked-by-snapshot")),
        "{} {output}",
        version.text()
    );
    assert!(!agent.log().contains(wording("log.defragmented")), "{}", agent.log());

    drop(stream);
    drop(runtime);
    let has_stream_ended =
        || cluster.metric(0, "grpc_server_handled_total", &["\"Snapshot\""]) > 0.0;
    wait_until("etcd ends the stream", has_stream_ended, || cluster.log());
    let output = defragment(&backup, &agent, 0);
    assert!(output.contains(wording("defragment.sizes")), "{} {output}", version.text());
}
test_each_version!(member_is_not_defragmented_while_it_streams_a_snapshot);

/// The agent calls the heartbeat URL after each successful snapshot, and never reveals the URL.
#[test]
fn heartbeat_follows_successful_snapshots_and_its_url_stays_secret() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup);

    let request_count = Arc::new(AtomicUsize::new(0));
    let status_code = Arc::new(AtomicU16::new(200));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn({
        let request_count = Arc::clone(&request_count);
        let status_code = Arc::clone(&status_code);
        move || {
            for mut client in listener.incoming().flatten() {
                let mut request = [0; 2048];
                let length = client.read(&mut request).unwrap_or(0);
                assert!(
                    String::from_utf8_lossy(&request[..length]).starts_with("GET /ping/hunter2 ")
                );
                request_count.fetch_add(1, Ordering::Relaxed);
                let code = status_code.load(Ordering::Relaxed);
                let _ = write!(
                    client,
                    "HTTP/1.1 {code} x\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
                );
            }
        }
    });

    let url_file = backup.path("heartbeat");
    std::fs::write(&url_file, format!("http://{address}/ping/hunter2\n")).unwrap();
    let mut agent = Agent::new(&backup, "beat", cluster.endpoint(), "@every 1s");
    agent.config["watch"] = json!({"heartbeat_url_file": url_file});
    agent.write_config();
    agent.start(&backup);
    wait_until("it is notified", || request_count.load(Ordering::Relaxed) >= 2, || agent.log());

    status_code.store(500, Ordering::Relaxed);
    agent.wait_for_log(wording("log.heartbeat-failed"));
    assert!(!agent.log().contains("hunter2"), "{}", agent.log());
    let metrics = agent.http_get("/metrics").1;
    assert!(!metrics.contains("hunter2"));
}

#[test]
fn rejected_reload_sets_a_metric_that_has_an_alert_rule() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "alert", cluster.endpoint(), "@hourly");
    agent.start(&backup);
    wait_until("a snapshot", || !backup.snapshot_ids().is_empty(), || agent.log());

    std::fs::write(agent.config_file(), "nonsense: true").unwrap();
    agent.process().signal("HUP");
    agent.wait_for_log(wording("log.config-rejected"));
    agent.wait_for_status("the rejection is reported", |status| {
        status["refused_config"].as_array().is_some_and(|problems| !problems.is_empty())
    });

    let metrics = agent.http_get("/metrics").1;
    let alerts = std::fs::read_to_string(
        std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/prometheus/alerts.yaml"),
    )
    .unwrap();
    let line =
        metrics.lines().find(|line| line.starts_with("etcdr_config") && !line.ends_with(" 0"));
    let name = line.expect("a metric of the configuration").split([' ', '{']).next().unwrap();
    assert!(alerts.contains(name), "no alert on {name}");
}

/// The test receives the agent's notifications on its own socket, which stands in for systemd.
#[test]
fn agent_notifies_systemd_of_readiness_liveness_and_shutdown() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup);
    let path = backup.path("notify");
    let notify_socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    notify_socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    backup.set_env("NOTIFY_SOCKET", &path);
    backup.set_env("WATCHDOG_USEC", "2000000");
    let mut agent = Agent::new(&backup, "unit", cluster.endpoint(), "@hourly");
    agent.start(&backup);

    let wait_for_message = |expected: &str| {
        let mut buffer = [0; 4096];
        for _ in 0..20 {
            let length = notify_socket
                .recv(&mut buffer)
                .unwrap_or_else(|error| panic!("no {expected}: {error}"));
            if String::from_utf8_lossy(&buffer[..length]).contains(expected) {
                return;
            }
        }
        panic!("no {expected}");
    };

    wait_for_message("READY=1");
    wait_for_message("WATCHDOG=1");
    wait_for_message("WATCHDOG=1");
    agent.process().signal("TERM");
    wait_for_message("STOPPING=1");
    assert_eq!(agent.process().wait(), 0, "{}", agent.log());
}

#[test]
fn agent_that_cannot_listen_does_not_notify_systemd_of_readiness() {
    let mut backup = BackupFixture::new();
    let path = backup.path("notify");
    let notify_socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    notify_socket.set_nonblocking(true).unwrap();
    backup.set_env("NOTIFY_SOCKET", &path);

    let occupied_port = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = occupied_port.local_addr().unwrap().to_string();
    let mut agent = Agent::new(&backup, "unit", &format!("http://{address}"), "@hourly");
    agent.config["agent"]["http"] = json!(address);
    agent.write_config();
    agent.start(&backup);
    assert_ne!(agent.process().wait(), 0);
    assert!(agent.log().contains(&format!("listen on {address}")), "{}", agent.log());

    let mut buffer = [0; 4096];
    while let Ok(length) = notify_socket.recv(&mut buffer) {
        assert!(!String::from_utf8_lossy(&buffer[..length]).contains("READY=1"));
    }
}

mod timing {
    use super::*;

    #[test]
    #[ignore = "extended: slow"]
    fn snapshot_waits_for_defragmentation_and_waiting_agent_stops_promptly() {
        let mut backup = BackupFixture::new();
        let (_cluster, [mut first, mut second]) = two_members_with_agents(&mut backup, 2);
        second.config["maintenance"]["defragment"] = json!({"cron": "@yearly", "pause": "6s"});
        start_and_wait(&mut first, &backup);
        start_and_wait(&mut second, &backup);

        let round_args = ["agent", "defragment", "--force", "--agent", &admin_socket(&second)];
        let save_args = ["snapshot", "save", "--wide", "--agent", &admin_socket(&first)];
        let wait_for_defragmented = |agent: &Agent, count: usize| {
            let has_count = || agent.log().matches(wording("log.defragmented")).count() == count;
            wait_until("a member is defragmented", has_count, || agent.log());
        };

        let mut round_process = spawn_with_log(&backup, "round", &round_args);
        wait_for_defragmented(&second, 1);
        let mut save_process = spawn_with_log(&backup, "save", &save_args);
        first.wait_for_log(wording("log.snapshot-waits-for-defragmentation"));
        wait_for_defragmented(&second, 2);
        assert_eq!(
            (round_process.wait(), save_process.wait()),
            (0, 0),
            "{} {}",
            round_process.log(),
            save_process.log()
        );

        // Log lines start with a timestamp, so comparing them shows that the round finished first.
        let last_log_line = |agent: &Agent, message: &str| {
            let log = agent.log();
            log.lines().rfind(|line| line.contains(message)).unwrap().to_owned()
        };
        let snapshot_started = last_log_line(&first, wording("log.snapshot-started"));
        let round_finished = last_log_line(&second, wording("log.defragmented"));
        assert!(snapshot_started > round_finished, "{snapshot_started}\n{round_finished}");
        assert!(
            save_process.log().contains(wording("save.waiting-for-defragmentation")),
            "{}",
            save_process.log()
        );
        assert_eq!(backup.snapshot_ids().len(), 1);

        let mut round_process = spawn_with_log(&backup, "round", &round_args);
        wait_for_defragmented(&second, 3);
        let _abandoned_save = spawn_with_log(&backup, "given-up", &save_args);
        let is_waiting =
            || first.log().matches(wording("log.snapshot-waits-for-defragmentation")).count() == 2;
        wait_until("it waits", is_waiting, || first.log());

        first.process().signal("TERM");
        let start_time = Instant::now();
        assert_eq!(first.process().wait(), 0, "{}", first.log());
        assert!(start_time.elapsed() < Duration::from_secs(5), "{:?}", start_time.elapsed());
        assert!(round_process.is_running(), "{}", round_process.log());
        assert_eq!(backup.snapshot_ids().len(), 1);
    }
}
