//! Tests how an agent reports failures of the storage backend to an operator.
//!
//! The backend hangs, rejects some or all writes, fills up, responds slowly, and recovers. In each
//! case the status page, log, metrics, `/readyz` and command line must report the same, correct
//! cause. None of them may blame etcd, which is healthy throughout.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::quirks::RejectionRule;
use etcdr_tests::s3::S3Server;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use hyper::Method;

fn urgent_warning_codes(agent: &Agent) -> Vec<String> {
    let status = agent.status();
    let warnings = status["warnings"].as_array().unwrap().iter();
    warnings
        .filter(|warning| warning["urgent"] == true)
        .map(|warning| warning["code"].as_str().unwrap().to_owned())
        .collect()
}

/// Returns the current value of a metric that has no labels.
fn metric_value(agent: &Agent, name: &str) -> f64 {
    let text = agent.http_get("/metrics").1;
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in\n{text}"))
}

/// A failure of the storage backend, and the messages that the agent must report for it.
struct StorageFault {
    name: &'static str,
    /// The error response that the S3 server sends. `None` makes the server hang instead.
    refusal: Option<RejectionRule>,
    /// Two messages, one of which must appear in `/readyz`, the status page and `etcdr status`.
    reasons: [&'static str; 2],
    /// The message that must appear in the agent's log.
    log_message: &'static str,
    /// The text that must appear in the advice of the urgent warning.
    advice: &'static str,
}

/// Returns an error response for every PUT request whose path contains `part`.
fn reject_puts(status: u16, code: &'static str, part: &'static str) -> Option<RejectionRule> {
    let method = Some(Method::PUT);
    Some(RejectionRule { method, uri_contains: part, status, code, extra_xml: "" })
}

/// Waits until the agent has taken another snapshot, is ready, and has no urgent warnings.
fn wait_until_healthy(agent: &Agent, backup: &BackupFixture) {
    let count_before = backup.snapshot_ids().len();
    wait_until(
        "snapshots are taken",
        || backup.snapshot_ids().len() > count_before,
        || agent.log(),
    );
    wait_until(
        "it is ready",
        || agent.http_get("/readyz").0 == 200,
        || agent.http_get("/readyz").1,
    );
    wait_until(
        "nothing is urgent",
        || urgent_warning_codes(agent).is_empty(),
        || agent.status().to_string(),
    );
    assert!(metric_value(agent, "etcdr_store_up") > 0.0);
}

fn assert_fault_reported_everywhere(agent: &Agent, backup: &BackupFixture, fault: &StorageFault) {
    let StorageFault { name, reasons, log_message, advice: expected_advice, .. } = *fault;
    let contains_reason = |text: &str| {
        reasons.iter().any(|reason| text.to_lowercase().contains(&reason.to_lowercase()))
    };
    let is_not_ready = || {
        let (code, text) = agent.http_get("/readyz");
        code == 503 && contains_reason(&text)
    };
    wait_until(&format!("{name}: readyz says {reasons:?}"), is_not_ready, || {
        agent.http_get("/readyz").1
    });

    let has_one_warning = || urgent_warning_codes(agent) == ["store.failed"];
    wait_until(&format!("{name}: one item"), has_one_warning, || agent.status().to_string());
    let status = agent.status();
    let urgent_warning =
        status["warnings"].as_array().unwrap().iter().find(|warning| warning["urgent"] == true);
    let advice = urgent_warning.unwrap()["next"].as_str().unwrap();
    assert!(advice.contains(expected_advice), "{name}: {advice}");

    agent.wait_for_log(log_message);
    let page = agent.http_get("/").1;
    assert!(contains_reason(&page), "{name}: {page}");
    let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
    let text = backup.run(&["status", "--agent", &socket]).assert_code(3).stdout_text();
    assert!(contains_reason(&text) && text.contains(wording("status.cannot-save")), "{text}");

    assert_eq!(agent.http_get("/livez").0, 200, "{name}: the store is ill, the agent is not");
    for etcd_failure_message in [wording("ready.no-response-yet"), wording("log.member-down")] {
        let all_output =
            [agent.http_get("/readyz").1, page.clone(), text.clone(), agent.log()].concat();
        assert!(!all_output.contains(etcd_failure_message), "{name}: etcd is well\n{all_output}");
    }
}

/// A period in which the agent lists the repository again. A successful listing must not make the
/// agent ready, because it does not show that writes succeed.
const RELIST_WAIT: Duration = Duration::from_secs(18);

fn assert_stays_not_ready(agent: &Agent) {
    let start = Instant::now();
    while start.elapsed() < RELIST_WAIT {
        let (code, text) = agent.http_get("/readyz");
        assert_eq!(code, 503, "a store that can be read takes no snapshots yet: {text}");
        assert_eq!(urgent_warning_codes(agent), ["store.failed"]);
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
#[ignore = "extended: slow"]
fn slow_storage_raises_no_warnings() {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);

    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 15s");
    // Without a state directory in which to record the recipients, the agent would warn.
    agent.config["agent"]["state_dir"] = backup.path("state").into();
    agent.write_config();
    agent.start(&backup);
    wait_until_healthy(&agent, &backup);

    s3.quirks.delay_ms.store(1500, Ordering::Relaxed);
    let count_before = agent.log().matches(wording("log.snapshot-saved")).count();
    let has_saved_again =
        || agent.log().matches(wording("log.snapshot-saved")).count() > count_before;
    wait_until("snapshots are taken all the same", has_saved_again, || agent.log());

    let is_store_up = || metric_value(&agent, "etcdr_store_up") > 0.0;
    assert!(is_store_up(), "{}", agent.http_get("/metrics").1);
    assert_eq!(agent.http_get("/readyz").0, 200, "{}", agent.http_get("/readyz").1);
    assert_eq!(agent.status()["warnings"], serde_json::json!([]), "{}", agent.status());
    assert!(agent.http_get("/").1.contains(wording("page.all-reachable")));
    for unexpected in ["WARN", "ERROR", wording("log.snapshot-failed")] {
        assert!(!agent.log().contains(unexpected), "{unexpected}\n{}", agent.log());
    }

    let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
    let text = backup.run(&["status", "--agent", &socket]).assert_ok().stdout_text();
    assert!(text.contains(wording("status.can-save")), "{text}");
}

#[test]
#[ignore = "extended: slow"]
fn each_storage_failure_raises_one_warning_and_does_not_blame_etcd() {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);

    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 2s");
    let timeout_seconds = 8;
    agent.config["repository"]["request_timeout"] = format!("{timeout_seconds}s").into();
    agent.config["repository"]["retry_for"] = "16s".into();
    agent.config["capture"]["retries"] = 0.into();
    agent.write_config();
    agent.start(&backup);
    wait_until_healthy(&agent, &backup);

    let faults = [
        StorageFault {
            name: "hung",
            refusal: None,
            reasons: [wording("ready.waiting-for-storage"), wording("storage.no-response")],
            log_message: wording("log.waiting-for-storage"),
            advice: wording("status.check-storage"),
        },
        StorageFault {
            name: "refused",
            refusal: reject_puts(403, "AccessDenied", "/images/"),
            reasons: [wording("storage.denied"); 2],
            log_message: wording("storage.denied"),
            advice: wording("storage.denied-advice"),
        },
        StorageFault {
            name: "read-only",
            refusal: reject_puts(403, "AccessDenied", "/"),
            reasons: [wording("storage.denied"); 2],
            log_message: wording("storage.denied"),
            advice: wording("storage.denied-advice"),
        },
        StorageFault {
            name: "full",
            refusal: reject_puts(507, "XMinioStorageFull", "/images/"),
            reasons: [wording("storage.full"); 2],
            log_message: wording("storage.full"),
            advice: wording("storage.full-advice"),
        },
    ];

    for fault in faults {
        s3.quirks.is_frozen.store(fault.refusal.is_none(), Ordering::Relaxed);
        s3.quirks.set_rejection(fault.refusal.clone());
        assert_fault_reported_everywhere(&agent, &backup, &fault);
        if fault.name == "read-only" {
            assert_stays_not_ready(&agent);
        }
        if fault.refusal.is_none() {
            wait_until(
                "the wait is measured",
                || metric_value(&agent, "etcdr_store_waiting_seconds") > 9.0,
                || agent.http_get("/metrics").1,
            );
            assert!(metric_value(&agent, "etcdr_store_up") < 1.0);
        }

        s3.quirks.is_frozen.store(false, Ordering::Relaxed);
        s3.quirks.set_rejection(None);
        if fault.refusal.is_none() {
            // Frozen requests are never answered, and must not time out during a later fault.
            std::thread::sleep(Duration::from_secs(timeout_seconds + 1));
        }
        wait_until_healthy(&agent, &backup);
    }
    assert!(agent.process().is_running(), "{}", agent.log());
}
