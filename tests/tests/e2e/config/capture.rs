//! Cases for the `capture`, `agreement` and `files` configuration keys, checked with `snapshot
//! save`.

use std::time::{Duration, Instant};

use etcdr_tests::etcd::free_port;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::wording::wording;
use serde_json::{Value, json};

use super::{ConfigFixture, CoveredBy, Inline, KeyCase, StubHttpServer};

const SAVE_COMMAND: &str = "snapshot save";

pub(super) fn cases() -> Vec<KeyCase> {
    vec![
        (
            "files",
            SAVE_COMMAND,
            CoveredBy("files_are_saved_copied_rotated_and_deleted_with_their_snapshot"),
        ),
        ("capture.rate_limit", SAVE_COMMAND, Inline(check_rate_limit)),
        ("capture.max_hold", SAVE_COMMAND, Inline(check_max_hold)),
        ("capture.max_lag", SAVE_COMMAND, CoveredBy("lagging_follower_is_chosen_after_the_leader")),
        ("capture.spool.directory", SAVE_COMMAND, Inline(check_spool)),
        (
            "capture.spool.max_size",
            SAVE_COMMAND,
            CoveredBy("spool_settings_come_from_the_configuration"),
        ),
        ("capture.back_off.enabled", SAVE_COMMAND, Inline(check_back_off_enabled)),
        ("capture.back_off.wal_fsync", SAVE_COMMAND, Inline(check_back_off_fsync)),
        ("capture.back_off.latency", SAVE_COMMAND, Inline(check_back_off_latency)),
        ("capture.back_off.every", SAVE_COMMAND, Inline(check_back_off_interval)),
        (
            "capture.back_off.max_pause",
            SAVE_COMMAND,
            CoveredBy("pause_ends_when_latency_recovers_and_pauses_have_a_minimum_gap"),
        ),
        ("capture.retries", SAVE_COMMAND, Inline(check_retries)),
        ("capture.retry_pause", SAVE_COMMAND, Inline(check_retries)),
        ("capture.nice", SAVE_COMMAND, Inline(check_nice)),
        (
            "agreement.full_every",
            SAVE_COMMAND,
            CoveredBy("members_without_cached_hashes_are_compared_once_a_day"),
        ),
        ("agreement.max_stall", SAVE_COMMAND, Inline(check_agreement)),
        ("agreement.window", SAVE_COMMAND, Inline(check_agreement)),
        ("agreement.time_zone", SAVE_COMMAND, CoveredBy("agreement_window_uses_its_time_zone")),
    ]
}

/// Checks `agreement.max_stall` and `agreement.window`. Hashing the fixture's 12 MiB takes about 5
/// ms, which exceeds a `max_stall` of 1 ms.
fn check_agreement(fixture: &ConfigFixture) {
    let comparison_method = |agreement: Value| {
        let report = fixture.run_json(json!({"agreement": agreement}), &["snapshot", "save"]);
        report["manifest"]["agreement"]["how"].as_str().unwrap().to_owned()
    };

    assert_eq!(comparison_method(json!({"full_every": 0})), "full");
    assert_eq!(comparison_method(json!({"full_every": 0, "max_stall": "1ms"})), "none");
    let with_open_window = json!({"full_every": 0, "max_stall": "1ms", "window": "* * * * *"});
    assert_eq!(comparison_method(with_open_window), "full");
}

fn check_rate_limit(fixture: &ConfigFixture) {
    let start = Instant::now();
    fixture.save(json!({"capture": {"rate_limit": "6MiB"}})).assert_ok();
    // The database has 12 MiB, part of which passes in the rate limiter's initial burst.
    assert!(start.elapsed() > Duration::from_millis(1500), "{:?}", start.elapsed());
}

fn check_max_hold(fixture: &ConfigFixture) {
    // At its default priority, a save on busy cores can exceed the limit at any rate.
    let capture = json!({"rate_limit": "256KiB", "max_hold": "8s", "nice": 0});
    let output = fixture.save(json!({"capture": capture})).assert_code(1);
    output.assert_stderr(wording("save.max-hold-exceeded"));

    let file = fixture.write_config(json!({"capture": capture}));
    // Overriding the rate limit with a flag leaves `max_hold` from the file in effect.
    let fast_save_args = ["--config", &file, "snapshot", "save", "--rate-limit", "1GiB"];
    fixture.backup.run(&fast_save_args).assert_ok();
}

fn check_spool(fixture: &ConfigFixture) {
    let spool = json!({"directory": "/proc/no-such-folder"});
    let output = fixture.save(json!({"capture": {"spool": spool}})).assert_ok();
    output.assert_stderr("/proc/no-such-folder");
}

/// Runs a save with the metrics at `url` and the given `back_off` settings. Returns `true` if the
/// save logs that it paused for etcd.
fn save_backs_off(fixture: &ConfigFixture, url: &str, back_off: Value) -> bool {
    let capture = json!({"rate_limit": "8MiB", "back_off": back_off});
    let file = fixture.write_config(json!({"etcd": {"metrics_url": url}, "capture": capture}));
    let mut command = fixture.backup.command(&["--config", &file, "snapshot", "save"]);
    command.env("ETCDR_LOG", "info");
    let output = etcdr_tests::process::run_to_exit(&mut command, &[]).assert_ok();
    output.stderr.contains(wording("save.yields-to-etcd"))
}

/// Starts a metrics server that reports WAL fsyncs of several seconds.
fn slow_disk_metrics() -> StubHttpServer {
    StubHttpServer::start(Some(|number| {
        let name = "etcd_disk_wal_fsync_duration_seconds_bucket";
        format!(
            "{name}{{le=\"1\"}} 0\n{name}{{le=\"4\"}} {number}\n{name}{{le=\"+Inf\"}} {number}\n"
        )
    }))
}

fn check_back_off_enabled(fixture: &ConfigFixture) {
    let back_off =
        |enabled: bool| json!({"enabled": enabled, "every": "10ms", "max_pause": "20ms"});
    assert!(save_backs_off(fixture, &slow_disk_metrics().url(), back_off(true)));
    assert!(!save_backs_off(fixture, &slow_disk_metrics().url(), back_off(false)));
}

fn check_back_off_fsync(fixture: &ConfigFixture) {
    let back_off = |limit: &str| json!({"wal_fsync": limit, "every": "10ms", "max_pause": "20ms"});
    assert!(save_backs_off(fixture, &slow_disk_metrics().url(), back_off("250ms")));
    assert!(!save_backs_off(fixture, &slow_disk_metrics().url(), back_off("1h")));
}

fn check_back_off_latency(fixture: &ConfigFixture) {
    let unreachable_url = format!("http://127.0.0.1:{}/metrics", free_port());
    let back_off = |limit: &str| json!({"latency": limit, "every": "10ms", "max_pause": "20ms"});
    assert!(save_backs_off(fixture, &unreachable_url, back_off("0")));
    assert!(!save_backs_off(fixture, &unreachable_url, back_off("1h")));
}

fn check_back_off_interval(fixture: &ConfigFixture) {
    let count_requests = |interval: &str| {
        let metrics = StubHttpServer::start(Some(|_| String::new()));
        save_backs_off(fixture, &metrics.url(), json!({"every": interval}));
        metrics.request_count()
    };

    let frequent = count_requests("20ms");
    let rare = count_requests("1h");
    assert!(frequent > rare && rare == 1, "{frequent} {rare}");
}

fn check_retries(fixture: &ConfigFixture) {
    let unreachable_url = format!("http://127.0.0.1:{}", free_port());
    for (pause, limits_ms) in [("20ms", [20, 40]), ("1ms", [1, 2])] {
        let capture = json!({"retries": 2, "retry_pause": pause});
        let settings = json!({"etcd": {"endpoint": unreachable_url}, "capture": capture});
        let output = fixture.save(settings).assert_code(1);

        let pauses_ms: Vec<u64> = output
            .stderr
            .lines()
            .filter_map(|line| line.split_once(wording("save.retry"))?.1.split("ms").next())
            .map(|number| number.parse().unwrap_or(0))
            .collect();
        assert_eq!(pauses_ms.len(), 2, "{output:?}");
        assert!(
            pauses_ms.iter().zip(limits_ms).all(|(pause, limit)| *pause <= limit),
            "{output:?}"
        );
    }
}

fn check_nice(fixture: &ConfigFixture) {
    let file = fixture.write_config(json!({"capture": {"nice": 12, "rate_limit": "4MiB"}}));
    let mut save_process = fixture.backup.spawn(&["--config", &file, "snapshot", "save"]);

    let task_dir = format!("/proc/{}/task", save_process.id());
    let priorities = || -> Vec<String> {
        let threads = std::fs::read_dir(&task_dir).into_iter().flatten().flatten();
        let stats =
            threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
        stats
            .filter_map(|stat| stat.rsplit(") ").next()?.split(' ').nth(16).map(str::to_owned))
            .collect()
    };

    let has_configured_priority = || priorities().iter().any(|nice| nice == "12");
    wait_until("a thread has the priority", has_configured_priority, || {
        format!("{:?}", priorities())
    });
    assert_eq!(save_process.wait(), 0, "{}", save_process.log());
}
