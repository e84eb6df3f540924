//! A save needs only etcd's snapshot stream. Its other requests are optional.
//!
//! If an optional request fails, the save records and reports the failure, exits with code 3, and
//! still finishes within a few seconds. A proxy makes each request fail in each possible way.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::grpc::{CallFault, GrpcProxy};
use etcdr_tests::process::CommandOutput;
use etcdr_tests::wording::{wording, wording_with};
use etcdr_tests::{versions, workload};
use serde_json::Value;

/// The most calls of one method in a save that retries nothing. `Range` serves two requests.
const MAX_CALLS_PER_METHOD: usize = 2;

/// The ways in which a call can fail: five gRPC errors, and no response at all.
const FAILURES: [CallFault; 6] = [
    CallFault::Error(14, "etcdserver: no leader"),
    CallFault::Error(7, "etcdserver: permission denied"),
    CallFault::Error(12, "unknown method"),
    CallFault::Error(2, "context deadline exceeded"),
    CallFault::Error(16, "etcdserver: invalid auth token"),
    CallFault::Hangs,
];

/// The optional gRPC calls, each with the name under which the manifest records its failure.
/// `Alarm` is optional too, but is called only if `Status` fails.
const OPTIONAL_CALLS: [(&str, &str); 4] = [
    ("Status", "status"),
    ("MemberList", "members"),
    ("Range", "linearizable_read"),
    ("HashKV", "hash_kv"),
];

/// Returns the optional requests that the manifest lists as unanswered.
fn unanswered_questions(manifest: &Value) -> Vec<&str> {
    let entries = manifest["unasked"].as_array().into_iter().flatten();
    entries.map(|entry| entry["question"].as_str().unwrap()).collect()
}

/// Asserts that a save did not retry the failing method `call`. `calls` are those of the save.
#[track_caller]
fn assert_not_retried(calls: &[String], call: &str) {
    let count = calls.iter().filter(|received| *received == call).count();
    assert!(count <= MAX_CALLS_PER_METHOD, "{call} was retried: {calls:?}");
}

/// Asserts that `question` ended with the short timeout of an optional request, and not with the
/// command timeout.
#[track_caller]
fn assert_short_timeout(manifest: &Value, question: &str) {
    let seconds = if question == "hash_kv" { 4 } else { 2 };
    let mut entries = manifest["unasked"].as_array().unwrap().iter();
    let entry = entries.find(|entry| entry["question"] == question).unwrap();
    let reason = entry["reason"].as_str().unwrap();
    assert!(reason.contains(&wording_with("etcd.timeout", &[&seconds])), "{entry}");
}

/// Takes a snapshot with a full hash comparison, using the proxy as the only endpoint.
fn save(backup: &BackupFixture, proxy: &GrpcProxy) -> CommandOutput {
    let save = ["snapshot", "save", "--agreement", "full", "--output", "json"];
    backup.run(&[&save[..], &["--endpoints", &proxy.endpoint]].concat())
}

#[test]
#[ignore = "extended: slow"]
fn save_succeeds_when_any_optional_request_fails() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    workload::write(&cluster, 6, 4);
    backup.use_cluster(&cluster);
    let proxy = GrpcProxy::start(cluster.endpoint().trim_start_matches("http://"));

    let report = save(&backup, &proxy).assert_ok().json();
    assert!(report["manifest"].get("unasked").is_none(), "{report}");

    for (call, question) in OPTIONAL_CALLS {
        for failure in FAILURES {
            proxy.set_faults(&[(call, failure)]);
            let earlier_calls = proxy.received_calls().len();
            let output = save(&backup, &proxy).assert_code(3);
            assert_not_retried(&proxy.received_calls()[earlier_calls..], call);

            let report = output.json();
            let manifest = &report["manifest"];
            assert!(
                unanswered_questions(manifest).contains(&question),
                "{call} {failure:?}: {report}"
            );
            if failure == CallFault::Hangs {
                assert_short_timeout(manifest, question);
            }
            assert!(manifest.get("suspect").is_none(), "{call} {failure:?}: {report}");
            assert!(!manifest["warnings"].as_array().unwrap().is_empty(), "{report}");
            let id = manifest["id"].as_str().unwrap();
            backup.run(&["verify", id, "--level", "semantic"]).assert_ok();
        }
    }
}

#[test]
#[ignore = "extended: slow"]
fn save_succeeds_when_all_optional_requests_fail() {
    let backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    let proxy = GrpcProxy::start(cluster.endpoint().trim_start_matches("http://"));

    for failure in FAILURES {
        let rules: Vec<_> = OPTIONAL_CALLS.iter().map(|(call, _)| (*call, failure)).collect();
        proxy.set_faults(&[&rules[..], &[("Alarm", failure), ("Watch", failure)]].concat());
        let earlier_calls = proxy.received_calls().len();
        let output =
            backup.run(&["snapshot", "save", "--endpoints", &proxy.endpoint]).assert_code(3);
        for call in OPTIONAL_CALLS.map(|(call, _)| call).into_iter().chain(["Alarm"]) {
            assert_not_retried(&proxy.received_calls()[earlier_calls..], call);
        }
        assert!(output.stderr.contains(wording("save.alarms-unknown")), "{output:?}");

        let report = backup.run_json(&["snapshot", "show", output.stdout_text().trim()]);
        let manifest = &report["manifest"];
        let expected = ["status", "linearizable_read", "alarms", "members"];
        assert_eq!(unanswered_questions(manifest), expected, "{failure:?}: {report}");
        if failure == CallFault::Hangs {
            expected.iter().for_each(|question| assert_short_timeout(manifest, question));
        }
        assert!(manifest.get("suspect").is_none(), "{failure:?}: {report}");
    }

    // If the snapshot call itself is denied, the save fails and names the required role.
    proxy.set_faults(&[("Snapshot", FAILURES[1])]);
    let denied = backup.run(&["snapshot", "save", "--endpoints", &proxy.endpoint]);
    denied.assert_code(1).assert_stderr(wording("etcd.root-role-needed"));
}

#[test]
#[ignore = "extended: slow"]
fn config_check_warns_about_optional_requests_and_fails_on_required_ones() {
    let backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    let proxy = GrpcProxy::start(cluster.endpoint().trim_start_matches("http://"));
    let file = backup.path("check.yaml");
    let config = serde_json::json!({
        "etcd": {"endpoint": proxy.endpoint},
        "repository": {"url": backup.repository},
    });
    std::fs::write(&file, config.to_string()).unwrap();

    let check_result = |name: &str| -> String {
        let output = backup.run(&["config", "check", "--config", &file, "--output", "json"]);
        let report = output.json();
        let checks = report["checks"].as_array().unwrap();
        let Some(check) = checks.iter().find(|check| check["name"] == name) else {
            panic!("no {name} in {report}");
        };
        check["result"].as_str().unwrap().into()
    };

    for (call, name) in [
        ("Status", "etcd.connect"),
        ("MemberList", "etcd.members"),
        ("Range", "etcd.quorum"),
        ("HashKV", "etcd.rights"),
    ] {
        for failure in [FAILURES[1], CallFault::Hangs] {
            proxy.set_faults(&[(call, failure)]);
            assert_eq!(check_result(name), "warning", "{call} {failure:?}");
        }
    }

    for failure in [FAILURES[1], CallFault::Hangs] {
        proxy.set_faults(&[("Status", failure), ("Alarm", failure)]);
        assert_eq!(check_result("etcd.alarms"), "warning", "{failure:?}");
    }

    proxy.set_faults(&[("Snapshot", FAILURES[1])]);
    assert_eq!(check_result("etcd.rights"), "failed");
    proxy.set_faults(&[]);
    assert_eq!(check_result("etcd.rights"), "passed");
}

#[test]
fn failed_login_does_not_block_save_when_auth_is_disabled() {
    let backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    let proxy = GrpcProxy::start(cluster.endpoint().trim_start_matches("http://"));

    for failure in [FAILURES[0], FAILURES[2], CallFault::Hangs] {
        proxy.set_faults(&[("Authenticate", failure)]);
        let save = ["snapshot", "save", "--user", "root:x", "--endpoints", &proxy.endpoint];
        let output = backup.run(&save);
        assert!(matches!(output.code, 0 | 3), "{failure:?}: {output:?}");
    }
}
