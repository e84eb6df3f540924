//! Tests of an agent during a long outage of the storage backend.
//!
//! An outage of any length must cost only the scheduled runs that fall within it. The agent stays
//! alive, reports why it is not ready, keeps its log and memory use bounded, and takes one snapshot
//! with its first attempt after the outage.
//!
//! The test stops the S3 server and restarts it at the same address. Set `ETCDR_TEST_OUTAGE=3600`
//! for an outage of one hour.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, snapshots_by_tick, wait_until};
use etcdr_tests::memory_bucket::{self, MemoryBucket};
use etcdr_tests::s3::S3Server;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;

/// The shortest outage that the test simulates.
const MIN_OUTAGE: Duration = Duration::from_secs(19);
/// The number of failed attempts after which the pauses between attempts count as long.
const ATTEMPTS_UNTIL_RARE_RETRIES: usize = 4;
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
    Duration::from_secs(seconds.unwrap_or(30)).max(MIN_OUTAGE)
}

/// Returns the scheduled time of the run for each attempt that could not reach the repository,
/// oldest first.
pub(super) fn failed_attempts(agent: &Agent) -> Vec<DateTime<Utc>> {
    let log = agent.log();
    let lines = log.lines().filter(|line| line.contains(wording("log.lock-failed")));
    lines.filter_map(|line| line.split_once("tick=\"")?.1.split_once('"')?.0.parse().ok()).collect()
}

/// Returns `true` once an attempt has failed after a failed read. If an outage begins during an
/// attempt, the agent knows at first only that it cannot write.
fn has_found_repository_unreadable(agent: &Agent) -> bool {
    let log = agent.log();
    log.split_once(wording("log.repository-unusable"))
        .is_some_and(|(_, later)| later.contains(wording("log.lock-failed")))
}

/// Asserts that the agent is alive and reports the storage failure on `/readyz` during `period`.
#[track_caller]
fn assert_reports_outage(agent: &Agent, period: Duration) {
    let start = Instant::now();
    loop {
        assert_eq!(agent.http_get("/livez").0, 200, "{}", agent.log());
        let (code, text) = agent.http_get("/readyz");
        assert!(
            code == 503 && text.contains(wording("ready.storage-failed")),
            "{text}\n{}",
            agent.log()
        );
        if start.elapsed() >= period {
            return;
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}

/// Asserts that the agent stays alive throughout the outage, reports the storage failure on
/// `/readyz` from its first failed attempt on, and keeps its memory use and log bounded.
#[track_caller]
fn check_agent_during_outage(agent: &mut Agent, outage: Duration) {
    let start = Instant::now();
    let has_failed = || {
        assert_eq!(agent.http_get("/livez").0, 200, "{}", agent.log());
        let has_failed = !failed_attempts(agent).is_empty();
        assert!(!has_failed || agent.http_get("/readyz").0 == 503, "{}", agent.log());
        has_found_repository_unreadable(agent)
    };
    wait_until("an attempt fails", has_failed, || agent.log());
    let early_memory = agent.resident_bytes();
    assert_reports_outage(agent, (outage / 2).saturating_sub(start.elapsed()));

    let are_retries_rare = || {
        assert_reports_outage(agent, Duration::ZERO);
        failed_attempts(agent).len() >= ATTEMPTS_UNTIL_RARE_RETRIES
    };
    wait_until("the agent backs off", are_retries_rare, || agent.log());
    let halfway = Instant::now();
    let lines_at_halfway = agent.log().lines().count();
    assert_reports_outage(agent, outage / 2);

    let late_memory = agent.resident_bytes();
    eprintln!("memory in bytes: {early_memory} early in the outage, {late_memory} at its end");
    assert!(
        late_memory < early_memory + MAX_MEMORY_GROWTH_BYTES,
        "{early_memory} bytes have become {late_memory}"
    );

    let lines = agent.log().lines().count() - lines_at_halfway;
    let period = halfway.elapsed();
    eprintln!("lines of log: {lines} in the last {period:?}");
    let max_lines = MAX_BASE_LOG_LINES + MAX_LOG_LINES_PER_MINUTE * period.as_secs_f64() / 60.0;
    assert!((lines as f64) < max_lines, "{lines} lines in {period:?}\n{}", agent.log());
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

    s3.stop();
    let outage_start = now();
    check_agent_during_outage(&mut agent, outage);

    let recovered_at = now();
    s3.restart();
    let failures_before = failed_attempts(&agent).len();
    let ids_before = backup.snapshot_ids();
    wait_until("it continues", || backup.snapshot_ids().len() > ids_before.len(), || agent.log());
    // Only an attempt that was in progress when the outage ended may still fail.
    assert!(failed_attempts(&agent).len() <= failures_before + 1, "{}", agent.log());

    let snapshot_count = backup.snapshot_ids().len();
    wait_until("it is ready again", || agent.http_get("/readyz").0 == 200, || agent.log());
    wait_until("ticks go on", || backup.snapshot_ids().len() > snapshot_count, || agent.log());
    let first = assert_caught_up_once(&backup, &agent, recovered_at);
    assert!(
        first > outage_start + Duration::from_secs(2 * interval),
        "nothing was missed: {first}"
    );
    assert!(agent.process().is_running(), "{}", agent.log());
}

#[test]
#[ignore = "extended: slow"]
fn listing_that_began_before_an_outage_does_not_end_it() {
    // The outage begins with any request, or in the middle of an attempt.
    ["", "PUT default/claims/"].into_iter().for_each(check_outage_during_listing);
}

fn check_outage_during_listing(first_denied_request: &'static str) {
    let bucket = MemoryBucket::start();
    let mut backup = BackupFixture::with_repository(memory_bucket::URL, &bucket.env());
    let cluster = crate::one_member_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 3s");
    agent.config["schedules"][0]["on_start"] = "wait".into();
    // After a wait of ten seconds, any response counts as the end of the outage.
    agent.config["repository"]["retry_for"] = "6s".into();
    agent.write_config();

    // The outage starts after the listing reaches the change archive, where it keeps retrying.
    let denied = (403, "AccessDenied");
    let (mut is_listing, mut is_down) = (false, false);
    bucket.contents().refusal = Some(Box::new(move |operation, key| {
        if key.contains("deltas") {
            is_listing = true;
            return Some((503, "SlowDown"));
        }
        is_down |= is_listing && format!("{operation} {key}").starts_with(first_denied_request);
        is_down.then_some(denied)
    }));
    agent.start(&backup);
    agent.wait_until_listening();
    wait_until("an attempt fails", || has_found_repository_unreadable(&agent), || agent.log());

    bucket.contents().refusal = Some(Box::new(move |_, _| Some(denied)));
    let has_failed_often = || {
        assert_reports_outage(&agent, Duration::ZERO);
        failed_attempts(&agent).len() >= ATTEMPTS_UNTIL_RARE_RETRIES
    };
    wait_until("more attempts fail", has_failed_often, || agent.log());
}

/// Asserts that every scheduled run has a single snapshot, and that the agent caught up on at most
/// the latest of the missed runs. Returns the first run after the outage that has a snapshot.
#[track_caller]
pub(super) fn assert_caught_up_once(
    backup: &BackupFixture,
    agent: &Agent,
    recovered_at: DateTime<Utc>,
) -> DateTime<Utc> {
    let ticks = snapshots_by_tick(backup);
    assert!(ticks.values().all(|ids| ids.len() == 1), "{ticks:?}");

    let failed = failed_attempts(agent);
    let [first_failed, .., last_failed] = failed[..] else { panic!("no outage: {}", agent.log()) };
    assert!(last_failed > first_failed, "the agent retries an old run: {failed:?}");

    let times = ticks.keys().map(|tick| tick.parse::<DateTime<Utc>>().expect("a time"));
    let later_ticks: Vec<_> = times.filter(|tick| *tick > first_failed).collect();
    let [first, _, ..] = later_ticks[..] else { panic!("too few after {first_failed}: {ticks:?}") };
    assert!(first >= last_failed, "the agent returned to an old run: {ticks:?}, {failed:?}");

    // An attempt that was in progress when the outage ended may precede the latest missed run.
    let caught_up = later_ticks.iter().filter(|tick| **tick <= recovered_at).count();
    assert!(caught_up <= 2, "{ticks:?}, back at {recovered_at}");
    first
}

#[expect(clippy::disallowed_methods, reason = "a test is at the edge, as cli is")]
pub(super) fn now() -> DateTime<Utc> {
    Utc::now()
}
