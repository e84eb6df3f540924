//! Object storage that is down, flaky, slow or untrusted, denies access, or drops connections.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, free_port};
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::s3::{RequestFilter, S3Server};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::{rounds, versions, workload};
use hyper::{Method, StatusCode};

use crate::{one_member_layout, reported_hash_kv, restore};

fn manifest_keys(s3: &S3Server) -> Vec<String> {
    s3.object_keys().into_iter().filter(|key| key.contains("/manifests/")).collect()
}

/// Imports the shared test snapshot.
fn import(backup: &BackupFixture) -> etcdr_tests::process::CommandOutput {
    let source = SourceSnapshot::for_version(versions::newest());
    backup.run(&["snapshot", "import", &source.file.display().to_string()])
}

#[test]
fn save_verify_and_restore_work_over_s3() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    let load = workload::write(&cluster, 12, 6);
    // Enough data for a multipart upload with several parts.
    workload::write_bulk(&cluster, 12, 20);
    let live_hash = cluster.hash_kv(cluster.revision())[0];
    assert!(cluster.revision() > load.revision);

    backup.use_cluster(&cluster);
    let id = backup.save();
    assert_eq!(backup.snapshot_ids(), [id]);
    backup.run(&["verify", "latest", "--level", "structure"]).assert_ok();

    let receipt =
        restore(&backup, &["latest"], &one_member_layout(&backup), &["--bump-revision", "0"]);
    assert_eq!(reported_hash_kv(&receipt), live_hash);
    let stray: Vec<_> = s3.object_keys().into_iter().filter(|key| key.contains(".part")).collect();
    assert_eq!(stray, Vec::<String>::new());
}

#[test]
fn private_ca_is_trusted_only_when_configured() {
    let certs = Certs::new();
    let s3 = S3Server::start_with(Arc::new(|_: &Method, _: &str| None), Some(&certs.server));
    let mut env = s3.env(&s3.address);
    env.push(("ETCDR_STORE_CACERT", certs.ca.display().to_string()));
    let mut backup = BackupFixture::with_repository(&s3.url(), &env);
    import(&backup).assert_ok();
    assert_eq!(backup.snapshot_ids().len(), 1);

    backup.set_env("ETCDR_STORE_CACERT", &certs.wrong_ca.display().to_string());
    backup.run(&["snapshot", "list"]).assert_code(1).assert_stderr("certificate");
    backup.unset_env("ETCDR_STORE_CACERT");
    backup.run(&["snapshot", "list"]).assert_code(1);
}

#[test]
fn unreachable_storage_is_not_reported_as_empty() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let dead = format!("http://127.0.0.1:{}", free_port());
    backup.set_env("AWS_ENDPOINT_URL", &dead);
    std::fs::write(backup.path("etcdr.yaml"), "repository: {retry_for: 1s}").unwrap();

    backup.run(&["snapshot", "list"]).assert_code(1);
    import(&backup).assert_code(1);
    assert_eq!(manifest_keys(&s3), Vec::<String>::new());
}

#[test]
fn missing_bucket_or_repository_is_distinguished_from_access_denied() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::without_repository();
    for (name, value) in s3.env(&s3.address) {
        backup.set_env(name, &value);
    }

    backup.set_env("ETCDR_REPOSITORY", "s3://no-such-bucket/etcd");
    backup.run(&["snapshot", "list"]).assert_code(10).assert_stderr("no-such-bucket");
    backup.set_env("ETCDR_REPOSITORY", &s3.url());
    backup.run(&["snapshot", "list"]).assert_code(10);

    let deny_all: RequestFilter = Arc::new(|_: &Method, _: &str| Some(StatusCode::FORBIDDEN));
    let s3 = S3Server::start_with(deny_all, None);
    backup.set_env("AWS_ENDPOINT_URL", &format!("http://{}", s3.address));
    let output = backup.run(&["snapshot", "list"]).assert_code(1);
    let text = output.stderr.to_lowercase();
    assert!(text.contains("denied") || text.contains("403") || text.contains("refused"), "{text}");
    let recipient = backup.recipient();
    backup.run(&["init", "--recipient", &recipient]).assert_code(1);
    assert_eq!(s3.object_keys(), Vec::<String>::new());
}

/// Returns a rule that fails the first `count` requests that match `filter` with `status`.
fn fail_first_requests(
    count: u32,
    status: StatusCode,
    filter: fn(&Method, &str) -> bool,
) -> RequestFilter {
    let request_count = AtomicU32::new(0);
    Arc::new(move |method: &Method, path: &str| {
        (filter(method, path) && request_count.fetch_add(1, Ordering::Relaxed) < count)
            .then_some(status)
    })
}

#[test]
fn transient_errors_and_slow_storage_are_tolerated() {
    let flaky = fail_first_requests(3, StatusCode::INTERNAL_SERVER_ERROR, |method, _| {
        method != Method::HEAD
    });
    let s3 = S3Server::start_with(flaky, None);
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    import(&backup).assert_ok();
    backup.run(&["verify", "latest", "--level", "content"]).assert_ok();

    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    import(&backup).assert_ok();
    let slow_proxy = Proxy::start(&s3.address, Fault::Slow(4 << 20));
    let mut slow_backup =
        BackupFixture::with_repository(&format!("{}-slow", s3.url()), &s3.env(&s3.address));
    slow_backup.set_env("AWS_ENDPOINT_URL", &format!("http://{}", slow_proxy.address));
    import(&slow_backup).assert_ok();
}

#[test]
fn uploads_that_are_refused_leave_no_manifest() {
    let rules: [fn(&Method, &str) -> bool; 3] = [
        |method, path| *method == Method::PUT && path.contains("/images/"),
        |method, path| *method == Method::PUT && path.contains("/manifests/"),
        |method, path| *method == Method::GET && path.contains("/images/"),
    ];
    for filter in rules {
        let s3 = S3Server::start_with(
            fail_first_requests(u32::MAX, StatusCode::FORBIDDEN, filter),
            None,
        );
        let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
        let output = import(&backup).assert_code(1);
        assert!(
            output.stderr.contains("/images/") || output.stderr.contains("/manifests/"),
            "{}",
            output.stderr
        );
        assert_eq!(manifest_keys(&s3), Vec::<String>::new());
        assert_eq!(backup.snapshot_ids(), Vec::<String>::new());
    }
}

#[test]
fn an_upload_that_is_cut_off_leaves_no_manifest() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let counting_proxy = Proxy::start(&s3.address, Fault::None);
    backup.set_env("AWS_ENDPOINT_URL", &format!("http://{}", counting_proxy.address));
    import(&backup).assert_ok();
    let total_bytes = counting_proxy.bytes_transferred();
    assert_eq!(manifest_keys(&s3).len(), 1);

    let config = backup.path("etcdr.yaml");
    std::fs::write(&config, format!("repository: {{url: \"{}\", retry_for: 2s}}\n", s3.url()))
        .unwrap();
    backup.set_env("ETCDR_CONFIG", &config);

    let mut rng = workload::Rng(13);
    for _ in 0..rounds(3) {
        let limit = rng.next_u64() % (total_bytes * 9 / 10);
        let proxy = Proxy::start(&s3.address, Fault::CutAfter(limit));
        backup.set_env("AWS_ENDPOINT_URL", &format!("http://{}", proxy.address));
        import(&backup).assert_code(1);
        assert_eq!(manifest_keys(&s3).len(), 1, "cut at {limit} of {total_bytes}");
    }
}
