//! Storage that hangs or is briefly unavailable. A waiting command reports the wait and eventually
//! times out, and an outage of a few seconds causes no failure.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use etcdr_tests::backup::Backup;
use etcdr_tests::quirks::Refusal;
use etcdr_tests::s3::S3;
use etcdr_tests::source::Source;
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};

#[test]
#[ignore = "extended: slow"]
fn list_on_hanging_storage_reports_wait_and_times_out() {
    let s3 = S3::start();
    let mut backup = Backup::at(&s3.url(), &s3.env(&s3.address));
    let config = backup.path("etcdr.yaml");
    let text =
        format!("repository: {{url: \"{}\", request_timeout: 4s, retry_for: 14s}}\n", s3.url());
    std::fs::write(&config, text).unwrap();
    backup.set("ETCDR_CONFIG", &config);
    backup.run(&["snapshot", "list"]).ok();

    s3.quirks.is_frozen.store(true, Ordering::Relaxed);
    let started = Instant::now();
    let output = backup.run(&["snapshot", "list"]).ends_with(1);
    let elapsed = started.elapsed();

    let output = output
        .saying(&wording_with("storage.waiting-for", &[&10]))
        .saying(wording("storage.no-response"));
    assert!(output.stderr.contains("next:"), "{}", output.stderr);
    assert!(elapsed < Duration::from_secs(40), "{elapsed:?}");
}

/// Opening a named pipe without a writer blocks, like opening a file on an unreachable server.
#[test]
#[ignore = "extended: slow"]
fn hanging_file_system_times_out_like_object_storage() {
    let mut backup = Backup::new();
    let config = backup.path("etcdr.yaml");
    let text = format!(
        "repository: {{url: \"{}\", request_timeout: 12s, retry_for: 14s}}\n",
        backup.repository
    );
    std::fs::write(&config, text).unwrap();
    backup.set("ETCDR_CONFIG", &config);

    let repository_info = backup.object("etcdr.json");
    std::fs::remove_file(&repository_info).unwrap();
    let mkfifo = etcdr_tests::process::finish(
        etcdr_tests::process::command("mkfifo").arg(&repository_info),
        &[],
    );
    assert_eq!(mkfifo.code, 0, "{mkfifo:?}");

    let started = Instant::now();
    let output = backup.run(&["snapshot", "list"]).ends_with(1);
    output
        .saying(&wording_with("storage.waiting-for", &[&10]))
        .saying(wording("storage.no-response"));
    assert!(started.elapsed() < Duration::from_secs(40), "{:?}", started.elapsed());
}

#[test]
#[ignore = "extended: slow"]
fn import_survives_ten_second_storage_outage() {
    let s3 = S3::start();
    let backup = Backup::at(&s3.url(), &s3.env(&s3.address));
    let source = Source::of(versions::newest());

    s3.quirks.refuse(Some(Refusal {
        method: None,
        part: "",
        status: 503,
        code: "SlowDown",
        more: "",
    }));
    let quirks = Arc::clone(&s3.quirks);
    let recovery_thread = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_secs(11));
        quirks.refuse(None);
    });

    let output = backup.run(&["snapshot", "import", &source.file.display().to_string()]).ok();
    recovery_thread.join().unwrap();
    assert!(output.stderr.contains(wording("storage.waiting")), "{}", output.stderr);
    assert!(output.stderr.contains(wording("storage.responding-again")), "{}", output.stderr);
    assert_eq!(backup.ids().len(), 1);
}
