//! Cases for the `etcd` configuration keys, which control the connection to the cluster.

use std::path::PathBuf;

use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, ClusterSettings, free_port};
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::{Value, json};

use super::{ConfigFixture, CoveredBy, Inline, KeyCase, StubHttpServer};

const SAVE_COMMAND: &str = "snapshot save";

pub(super) fn cases() -> Vec<KeyCase> {
    vec![
        ("etcd.endpoint", SAVE_COMMAND, Inline(check_endpoint)),
        ("etcd.cacert", SAVE_COMMAND, Inline(|fixture| check_tls_key(fixture, "cacert"))),
        ("etcd.server_name", SAVE_COMMAND, CoveredBy("server_name_replaces_the_endpoints_host")),
        ("etcd.cert", SAVE_COMMAND, Inline(|fixture| check_tls_key(fixture, "cert"))),
        ("etcd.key", SAVE_COMMAND, Inline(|fixture| check_tls_key(fixture, "key"))),
        ("etcd.user", SAVE_COMMAND, Inline(|fixture| check_auth_key(fixture, "user"))),
        (
            "etcd.password_file",
            SAVE_COMMAND,
            Inline(|fixture| check_auth_key(fixture, "password_file")),
        ),
        ("etcd.metrics_url", SAVE_COMMAND, Inline(check_metrics_url)),
        ("etcd.dial_timeout", SAVE_COMMAND, Inline(check_dial_timeout)),
        ("etcd.command_timeout", SAVE_COMMAND, Inline(check_command_timeout)),
        (
            "etcd.keepalive_time",
            "stream run",
            CoveredBy("configured_keepalive_interval_avoids_the_ping_limit"),
        ),
        ("etcd.stall_timeout", SAVE_COMMAND, Inline(check_stall_timeout)),
    ]
}

fn check_endpoint(fixture: &ConfigFixture) {
    fixture.save(json!({})).assert_ok();

    let unreachable_url = format!("http://127.0.0.1:{}", free_port());
    let output = fixture
        .save(json!({"etcd": {"endpoint": unreachable_url}}))
        .assert_code(1)
        .assert_stderr(&unreachable_url);
    assert!(
        !output.stderr.contains(wording("save.retry")),
        "by hand nothing is tried again unasked: {output:?}"
    );

    // The `--endpoints` flag overrides the configuration file.
    let file = fixture.write_config(json!({"etcd": {"endpoint": unreachable_url}}));
    let args = ["--config", &file, "snapshot", "save", "--endpoints", fixture.cluster.endpoint()];
    fixture.backup.run(&args).assert_ok();
}

/// Checks that a save over mutual TLS succeeds with the setting `etcd.<key>` and fails without it.
fn check_tls_key(fixture: &ConfigFixture, key: &str) {
    let certs = Certs::new();
    let dir = PathBuf::from(fixture.backup.path(&format!("tls-{key}")));
    let cluster =
        Cluster::with_settings(versions::newest(), 1, &dir, ClusterSettings::mutual_tls(&certs));
    let mut etcd = json!({
        "endpoint": cluster.endpoint(),
        "cacert": certs.ca, "cert": certs.client.cert, "key": certs.client.key,
    });

    let cluster_name = format!("tls-{key}");
    fixture.save(json!({"cluster": cluster_name, "etcd": etcd})).assert_ok();

    etcd.as_object_mut().unwrap().remove(key);
    assert_ne!(
        fixture.save(json!({"cluster": cluster_name, "etcd": etcd})).code,
        0,
        "without {key}"
    );
}

/// Checks that a save with authentication succeeds with the setting `etcd.<key>` and fails without
/// it.
fn check_auth_key(fixture: &ConfigFixture, key: &str) {
    let dir = PathBuf::from(fixture.backup.path(&format!("auth-{key}")));
    let cluster = Cluster::new(versions::newest(), 1, &dir);
    for args in [
        &["user", "add", "root:hush"][..],
        &["user", "grant-role", "root", "root"],
        &["auth", "enable"],
    ] {
        cluster.ctl(args);
    }

    let file = fixture.write_file("password", "hush\n");
    let mut etcd = json!({"endpoint": cluster.endpoint(), "user": "root", "password_file": file});
    let cluster_name = format!("auth-{key}");
    let with_key = fixture.save(json!({"cluster": cluster_name, "etcd": etcd}));
    assert!(matches!(with_key.code, 0 | 3), "{with_key:?}");

    etcd.as_object_mut().unwrap().remove(key);
    let without_key = fixture.save(json!({"cluster": cluster_name, "etcd": etcd}));
    assert!(!matches!(without_key.code, 0 | 3), "without {key}");
}

/// Returns a configuration that reads the metrics at `url`. A manual save reads metrics only if the
/// file has a `back_off` section.
fn back_off_config(url: &str) -> Value {
    json!({"etcd": {"metrics_url": url}, "capture": {"back_off": {"every": "10ms"}}})
}

fn check_metrics_url(fixture: &ConfigFixture) {
    let metrics = StubHttpServer::start(Some(|_| String::new()));
    fixture.save(back_off_config(&metrics.url())).assert_ok();
    assert!(metrics.request_count() > 0);

    let unused_metrics = StubHttpServer::start(Some(|_| String::new()));
    fixture.save(json!({"etcd": {"metrics_url": unused_metrics.url()}})).assert_ok();
    assert_eq!(
        unused_metrics.request_count(),
        0,
        "by hand, back_off counts only where the file says it"
    );
}

fn check_dial_timeout(fixture: &ConfigFixture) {
    let silent_server = StubHttpServer::start(None);
    let endpoint = format!("https://{}", silent_server.address);
    let etcd = json!({"endpoint": endpoint, "dial_timeout": "300ms"});
    fixture
        .save(json!({"etcd": etcd}))
        .assert_code(1)
        .assert_stderr(&wording_with("etcd.timeout", &[&0.3]));

    let file = fixture.write_config(json!({"etcd": etcd}));
    let args = ["--config", &file, "snapshot", "save", "--dial-timeout", "400ms"];
    fixture.backup.run(&args).assert_code(1).assert_stderr(&wording_with("etcd.timeout", &[&0.4]));
}

fn check_command_timeout(fixture: &ConfigFixture) {
    let silent_server = StubHttpServer::start(None);
    let endpoint = format!("http://{}", silent_server.address);
    let etcd = json!({"endpoint": endpoint, "dial_timeout": "60s", "command_timeout": "300ms"});
    fixture
        .save(json!({"etcd": etcd}))
        .assert_code(1)
        .assert_stderr(&wording_with("etcd.timeout", &[&0.3]));
}

fn check_stall_timeout(fixture: &ConfigFixture) {
    let upstream = fixture.cluster.endpoint().trim_start_matches("http://");
    let proxy = Proxy::start(upstream, Fault::StallAfter(4 << 20));
    let endpoint = format!("http://{}", proxy.address);
    let etcd = json!({"endpoint": endpoint, "stall_timeout": "600ms"});
    fixture
        .save(json!({"etcd": etcd}))
        .assert_code(1)
        .assert_stderr(&wording_with("save.stalled", &[&0.6]));
}
