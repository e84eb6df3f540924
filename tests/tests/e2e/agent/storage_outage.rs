//! Tests of an agent during a long outage of the storage backend.
//!
//! An outage of any length must cost only the scheduled runs that fall within it. The agent stays
//! alive, reports why it is not ready, keeps its log and memory use bounded, and takes one snapshot
//! soon after the outage ends.
//!
//! The test stops the S3 server and restarts it at the same address. Set `ETCDR_TEST_OUTAGE=3600`
//! for an outage of one hour.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, snapshots_by_tick, wait_until};
use etcdr_tests::s3::S3Server;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;

/// The time limit for the first snapshot after the outage. It covers the longest pause between two
/// attempts of a scheduled run, plus the snapshot itself.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(75);
/// The time in which an agent with the default retry period must detect the outage.
const MAX_DETECTION_TIME: Duration = Duration::from_secs(45);
/// The time in which an agent with a short retry period must detect the outage.
const MAX_FAST_DETECTION_TIME: Duration = Duration::from_secs(15);
/// The shortest outage that is tested with the default retry period. A shorter outage could end
/// while the agent is still retrying.
const LONG_OUTAGE_THRESHOLD: Duration = Duration::from_secs(120);
/// The fixed allowance of log lines in the second half of the outage, when retries are rare.
const MAX_BASE_LOG_LINES: f64 = 4.0;
/// The additional allowance of log lines per minute in the second half of the outage.
const MAX_LOG_LINES_PER_MINUTE: f64 = 15.0;
/// The amount by which the agent's memory use may grow from early in the outage until its end.
const MAX_MEMORY_GROWTH_BYTES: u64 = 12 << 20;

/// Returns the duration of the outage, which `ETCDR_TEST_OUTAGE` can set in seconds.
fn outage_duration() -> Duration {
    let seconds = std::env::var("ETCDR_TEST_OUTAGE").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or(30)).max(MAX_FAST_DETECTION_TIME + Duration::from_secs(4))
}

fn max_detection_time(outage: Duration) -> Duration {
    if outage < LONG_OUTAGE_THRESHOLD { MAX_FAST_DETECTION_TIME } else { MAX_DETECTION_TIME }
}

/// Asserts that the agent stays alive throughout the outage, soon reports the storage failure on
/// `/readyz`, and keeps its memory use and log bounded.
#[track_caller]
fn check_agent_during_outage(agent: &mut Agent, outage: Duration) {
    let start = Instant::now();
    let mut early_memory = None;
    let mut lines_at_halfway = None;
    while start.elapsed() < outage {
        assert_eq!(agent.http_get("/livez").0, 200, "{}", agent.log());
        let (code, text) = agent.http_get("/readyz");
        if start.elapsed() > max_detection_time(outage) {
            assert!(
                code == 503 && text.contains(wording("ready.storage-failed")),
                "{text}\n{}",
                agent.log()
            );
            early_memory.get_or_insert_with(|| agent.resident_bytes());
        }
        if start.elapsed() > outage / 2 {
            lines_at_halfway.get_or_insert_with(|| agent.log().lines().count());
        }
        std::thread::sleep(Duration::from_secs(1));
    }

    let early_memory = early_memory.expect("it was long enough");
    let late_memory = agent.resident_bytes();
    eprintln!("memory in bytes: {early_memory} early in the outage, {late_memory} at its end");
    assert!(
        late_memory < early_memory + MAX_MEMORY_GROWTH_BYTES,
        "{early_memory} bytes have become {late_memory}"
    );

    let lines = agent.log().lines().count() - lines_at_halfway.expect("it was long enough");
    eprintln!("lines of log: {lines} in the second half of {outage:?}");
    let max_lines = MAX_BASE_LOG_LINES + MAX_LOG_LINES_PER_MINUTE * outage.as_secs_f64() / 120.0;
    assert!((lines as f64) < max_lines, "{lines} lines in half of {outage:?}\n{}", agent.log());
}

#[test]
#[ignore = "extended: slow"]
fn long_storage_outage_costs_only_the_runs_scheduled_during_it() {
    let outage = outage_duration();
    let interval = (outage.as_secs() / 60).clamp(3, 60);
    let mut s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);

    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), &format!("@every {interval}s"));
    if outage >= LONG_OUTAGE_THRESHOLD {
        agent.config["repository"]["retry_for"] = "1m".into();
        agent.write_config();
    }
    agent.start(&backup);
    wait_until("a snapshot", || !backup.snapshot_ids().is_empty(), || agent.log());
    wait_until("it is ready", || agent.http_get("/readyz").0 == 200, || agent.log());

    let outage_start = now();
    s3.stop();
    check_agent_during_outage(&mut agent, outage);

    s3.restart();
    let recovered_at = Instant::now();
    let ids_before = backup.snapshot_ids();
    wait_until("it continues", || backup.snapshot_ids().len() > ids_before.len(), || agent.log());
    eprintln!("the first snapshot was there {:?} after the store", recovered_at.elapsed());
    assert!(
        recovered_at.elapsed() < MAX_RECOVERY_TIME,
        "{:?}\n{}",
        recovered_at.elapsed(),
        agent.log()
    );

    let snapshot_count = backup.snapshot_ids().len();
    wait_until("it is ready again", || agent.http_get("/readyz").0 == 200, || agent.log());
    wait_until("ticks go on", || backup.snapshot_ids().len() > snapshot_count, || agent.log());
    assert_caught_up_once(&backup, outage_start, Duration::from_secs(interval));
    assert!(agent.process().is_running(), "{}", agent.log());
}

/// Asserts that every scheduled run has a single snapshot, and that the agent caught up on at most
/// the latest of the missed runs.
#[track_caller]
fn assert_caught_up_once(backup: &BackupFixture, outage_start: DateTime<Utc>, interval: Duration) {
    let ticks = snapshots_by_tick(backup);
    assert!(ticks.values().all(|ids| ids.len() == 1), "{ticks:?}");

    let times = ticks.keys().map(|tick| tick.parse::<DateTime<Utc>>().expect("a time"));
    let later_ticks: Vec<_> = times.filter(|tick| *tick > outage_start).collect();
    let [first, next, ..] = later_ticks[..] else {
        panic!("too few after {outage_start}: {ticks:?}")
    };
    let gap = (first - outage_start).to_std().expect("it is later");
    assert!(gap > interval * 2, "nothing was missed: {ticks:?}");
    assert!((next - first).to_std().expect("it is later") <= interval * 2, "{ticks:?}");
}

#[expect(clippy::disallowed_methods, reason = "a test is at the edge, as cli is")]
fn now() -> DateTime<Utc> {
    Utc::now()
}
