//! Storage that hangs or is briefly unavailable. A waiting command reports the wait and eventually
//! times out, and an outage of a few seconds causes no failure.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::quirks::RejectionRule;
use etcdr_tests::s3::S3Server;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};

#[test]
#[ignore = "extended: slow"]
fn list_on_hanging_storage_reports_wait_and_times_out() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let config = backup.path("etcdr.yaml");
    let text =
        format!("repository: {{url: \"{}\", request_timeout: 4s, retry_for: 14s}}\n", s3.url());
    std::fs::write(&config, text).unwrap();
    backup.set_env("ETCDR_CONFIG", &config);
    backup.run(&["snapshot", "list"]).assert_ok();

    s3.quirks.is_frozen.store(true, Ordering::Relaxed);
    s3.quirks.repository_info_requests.store(0, Ordering::Relaxed);
    let output = backup.run(&["snapshot", "list"]).assert_code(1);

    let output = output
        .assert_stderr(&wording_with("storage.waiting-for", &[&10]))
        .assert_stderr(wording("storage.no-response"))
        .assert_stderr(&wording_with("storage.no-response-within", &[&4]));
    assert!(output.stderr.contains("next:"), "{}", output.stderr);

    // Each attempt takes at least 4 s, so the fourth ends after `retry_for`.
    let attempts = s3.quirks.repository_info_requests.load(Ordering::Relaxed);
    assert!((1..=4).contains(&attempts), "{attempts} attempts");
}

/// Opening a named pipe without a writer blocks, like opening a file on an unreachable server.
#[test]
#[ignore = "extended: slow"]
fn hanging_file_system_times_out_like_object_storage() {
    let mut backup = BackupFixture::new();
    let config = backup.path("etcdr.yaml");
    let text = format!(
        "repository: {{url: \"{}\", request_timeout: 12s, retry_for: 14s}}\n",
        backup.repository
    );
    std::fs::write(&config, text).unwrap();
    backup.set_env("ETCDR_CONFIG", &config);

    let repository_info = backup.object_path("etcdr.json");
    std::fs::remove_file(&repository_info).unwrap();
    let mkfifo = etcdr_tests::process::run_to_exit(
        etcdr_tests::process::command("mkfifo").arg(&repository_info),
        &[],
    );
    assert_eq!(mkfifo.code, 0, "{mkfifo:?}");

    backup.set_env("ETCDR_LOG", "warn,etcdr_repository=debug");
    let output = backup
        .run(&["snapshot", "list"])
        .assert_code(1)
        .assert_stderr(&wording_with("storage.waiting-for", &[&10]))
        .assert_stderr(wording("storage.no-response"))
        .assert_stderr(&wording_with("storage.no-response-within", &[&12]));

    // Each attempt takes at least 12 s, so the second ends after `retry_for`.
    let retries = output.stderr.matches(" tries=").count();
    assert!(retries <= 1, "{}", output.stderr);
}

#[test]
#[ignore = "extended: slow"]
fn import_survives_ten_second_storage_outage() {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let source = SourceSnapshot::for_version(versions::newest());

    s3.quirks.repository_info_requests.store(0, Ordering::Relaxed);
    s3.quirks.set_rejection(Some(RejectionRule {
        method: None,
        uri_contains: "",
        status: 503,
        code: "SlowDown",
        extra_xml: "",
    }));
    let mut import = backup.spawn(&["snapshot", "import", &source.file.display().to_string()]);
    let has_requested = || s3.quirks.repository_info_requests.load(Ordering::Relaxed) > 0;
    wait_until("the import has started", has_requested, || import.log());

    let started = Instant::now();
    let has_waited = || {
        started.elapsed() > Duration::from_secs(11)
            && import.log().contains(wording("storage.waiting"))
    };
    wait_until("the import reports the outage", has_waited, || import.log());
    s3.quirks.set_rejection(None);

    assert_eq!(import.wait(), 0, "{}", import.log());
    assert!(import.log().contains(wording("storage.responding-again")), "{}", import.log());
    assert_eq!(backup.snapshot_ids().len(), 1);
}
