//! Tests of an agent on a host whose clock jumps or is wrong.
//!
//! For jumps, the agent runs in the test process with a clock that the test controls. For a wrong
//! clock, the test shifts the clock of the storage backend.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::time::Duration;

use chrono::Utc;
use etcdr_agent::run::{self, AgentOptions};
use etcdr_setup::settings::Settings;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, snapshots_by_tick, wait_until};
use etcdr_tests::s3::S3Server;
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::json;
use tokio::sync::{mpsc, watch};

const SECONDS_PER_HOUR: i64 = 3600;

#[test]
fn clock_skew_raises_one_warning_and_snapshots_continue() {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    s3.quirks.clock_lag_seconds.store(2 * SECONDS_PER_HOUR, Ordering::Relaxed);

    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 2s");
    agent.start(&backup);
    agent.wait_for_log(wording("log.clock-skew"));
    wait_until("snapshots go on", || backup.snapshot_ids().len() > 1, || agent.log());
    wait_until(
        "it is ready",
        || agent.http_get("/readyz").0 == 200,
        || agent.http_get("/readyz").1,
    );

    let status = agent.status();
    let warnings = status["warnings"].as_array().unwrap();
    assert_eq!(warnings.len(), 1, "one cause, one item: {status}");
    assert!(warnings[0]["code"] == "clock.skew" && warnings[0]["urgent"] == true, "{status}");
    let skew_message = wording_with("status.clock-ahead", &[&"120 min"]);
    let page = agent.http_get("/").1;
    assert!(page.contains(&skew_message) && page.contains("NTP"), "{page}");

    let metrics = agent.http_get("/metrics").1;
    let skew_text = metrics.lines().find_map(|line| line.strip_prefix("etcdr_clock_skew_seconds "));
    let skew: f64 = skew_text.and_then(|text| text.parse().ok()).expect("a skew");
    assert!((skew - 7200.0).abs() < 10.0, "{skew}");

    let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
    let text = backup.run(&["status", "--agent", &socket]).assert_code(3).stdout_text();
    let urgent = format!("{}: {skew_message}", wording("status.urgent"));
    assert!(text.contains(&urgent) && text.contains("NTP"), "{text}");

    s3.quirks.clock_lag_seconds.store(0, Ordering::Relaxed);
    let has_no_warnings = || agent.status()["warnings"] == json!([]);
    wait_until("a clock that is right again is no item", has_no_warnings, || {
        agent.status().to_string()
    });
}

/// Returns the arguments for an in-process agent whose clock is `offset` seconds ahead.
#[expect(clippy::disallowed_methods, reason = "a test is at the edge, as cli is")]
fn start_args_with_clock_offset(settings: Settings, offset: &Arc<AtomicI64>) -> AgentOptions {
    let offset = Arc::clone(offset);
    let random = AtomicU32::new(1);
    let reloaded_settings = settings.clone();

    AgentOptions {
        settings,
        load: Box::new(move || Ok(reloaded_settings.clone())),
        name: "jumper".to_owned(),
        instance: "0123456789abcdef".to_owned(),
        tool_version: "test".to_owned(),
        clock: Arc::new(move || {
            Utc::now() + chrono::Duration::seconds(offset.load(Ordering::Relaxed))
        }),
        random: Box::new(move || random.fetch_add(1, Ordering::Relaxed)),
        drill: etcdr_agent::DrillProgram::default(),
        observer: Arc::new(|_| {}),
        upkeep: Arc::default(),
        turned: Arc::new(|| {}),
        configured: Box::new(|_| {}),
    }
}

#[test]
#[ignore = "extended: slow"]
fn clock_jumps_in_either_direction_neither_repeat_nor_skip_runs() {
    let backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    let config = etcdr_schemas::config::parse(json!({
        "etcd": {"endpoint": cluster.endpoint()},
        "repository": {"url": backup.repository},
        "agent": {"takeover": "30s", "grace": "6s"},
    }));
    let settings = Settings::new(config.unwrap(), Default::default()).ok().unwrap();

    let offset = Arc::new(AtomicI64::new(0));
    let (stop, stopped) = watch::channel(false);
    let start = start_args_with_clock_offset(settings, &offset);
    let agent = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        let (_command_sender, commands) = mpsc::channel(1);
        runtime.block_on(run::run(start, commands, stopped))
    });

    let wait = || std::thread::sleep(Duration::from_secs(4));
    wait_until("the tick that was due is taken", || backup.snapshot_ids().len() == 1, String::new);
    offset.store(SECONDS_PER_HOUR, Ordering::Relaxed);
    wait_until("the hour that is ahead is taken", || backup.snapshot_ids().len() == 2, String::new);

    for offset_seconds in [0, -SECONDS_PER_HOUR, 0] {
        offset.store(offset_seconds, Ordering::Relaxed);
        wait();
        assert_eq!(backup.snapshot_ids().len(), 2, "at {offset_seconds} s");
    }

    // Two hours ahead, a scheduled run is due that has no snapshot yet.
    offset.store(2 * SECONDS_PER_HOUR, Ordering::Relaxed);
    wait_until("it continues", || backup.snapshot_ids().len() == 3, String::new);
    assert!(snapshots_by_tick(&backup).values().all(|ids| ids.len() == 1));

    stop.send_replace(true);
    agent.join().unwrap().unwrap();
    for id in backup.snapshot_ids() {
        backup.run(&["verify", &id, "--level", "content"]).assert_ok();
    }
}
