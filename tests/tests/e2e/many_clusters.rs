//! `--all-clusters` needs few requests, waits for no single cluster, and keeps its order.

use std::collections::BTreeSet;
use std::time::Duration;

use etcdr_tests::aged::{AgedRepository, SEGMENTS_PER_DAY};
use etcdr_tests::memory_bucket::Clones;
use serde_json::Value;

const STATUS: [&str; 4] = ["status", "--all-clusters", "--refresh", "-o=json"];
const AUDIT: [&str; 4] = ["audit", "--all-clusters", "--level=manifest", "-o=json"];

fn archived_until(aged: &AgedRepository) -> Value {
    aged.backup.run(&STATUS).json()["clusters"][0]["archived_until"].clone()
}

/// Returns the first cluster's status, without the fields that depend on the time of the run.
fn first_cluster(aged: &AgedRepository, flags: &[&str]) -> Value {
    let mut status = aged.backup.run(&[&STATUS, flags].concat()).json()["clusters"][0].take();
    for field in ["seen_at", "age_seconds", "loss_seconds"] {
        status[field].take();
    }
    status
}

#[test]
fn status_without_sizes_reports_the_rest_alike() {
    type Change = fn(&AgedRepository);
    let cases: [(&str, bool, Change); 6] = [
        ("an intact archive", true, |_| ()),
        ("no archive", false, |_| ()),
        ("a gap", true, |aged| aged.bucket.contents().series[0].exists[1950] = false),
        ("no timeline record", true, |aged| delete(aged, "/histories/", 0)),
        ("only an old snapshot", true, |aged| delete(aged, "/manifests/", 1)),
        ("no snapshot data", true, |aged| delete(aged, "/images/", 0)),
    ];
    let aged = AgedRepository::start();
    for (name, has_archive, change) in cases {
        aged.set_clusters(1, 163, has_archive);
        change(&aged);
        aged.bucket.contents().clones = Clones::new(1);

        let mut expected = first_cluster(&aged, &[]);
        assert!(expected["bytes"].as_u64() > Some(0), "{name}");
        expected["bytes"] = 0.into();
        assert_eq!(first_cluster(&aged, &["--no-size"]), expected, "{name}");
    }
}

/// Deletes the objects whose keys contain `part`, except for the first `kept` ones.
fn delete(aged: &AgedRepository, part: &str, kept: usize) {
    let mut keys = aged.bucket.contents().keys_containing(part);
    keys.sort();
    keys[kept..].iter().for_each(|key| aged.bucket.contents().delete(key));
}

#[test]
fn status_without_sizes_reads_as_much_of_an_old_archive_as_of_a_young_one() {
    let aged = AgedRepository::start();
    let requests = [1, 30].map(|days| {
        aged.set_age(days * SEGMENTS_PER_DAY);
        assert!(first_cluster(&aged, &["--no-size"])["archived_until"].is_string());
        let log = aged.bucket.take_log();
        log.iter().filter(|request| request.target.contains("/deltas/")).count()
    });
    assert!(requests[0] == requests[1] && requests[0] > 0, "{requests:?}");
}

#[test]
fn status_lists_a_cluster_once_and_still_finds_a_gap() {
    let aged = AgedRepository::start();
    aged.set_clusters(1, 163, true);
    let end_of = |index| serde_json::json!((aged.bucket.contents().series[0].entry)(index).1);

    assert_eq!(archived_until(&aged), end_of(1955));
    let mut log = aged.bucket.take_log();
    log.retain(|request| request.target.starts_with("c000000/"));
    let targets: BTreeSet<_> = log.iter().map(|request| &request.target).collect();
    let pages = log.iter().filter(|request| request.operation == "LIST").count();
    // Three manifests, the timeline's record, its base's manifest and signature, and 13 headers.
    assert_eq!((pages, log.len(), targets.len()), (3, 22, 22), "{targets:#?}");

    aged.bucket.contents().series[0].exists[1950] = false;
    aged.bucket.contents().clones = Clones::new(1);
    assert_eq!(archived_until(&aged), end_of(1949));

    // The only snapshot precedes the segments that the listing retains.
    aged.set_clusters(1, 90, true);
    delete(&aged, "/manifests/", 1);
    assert_eq!(archived_until(&aged), end_of(1079));
}

#[test]
fn first_cluster_can_finish_last_and_is_still_reported_first() {
    let aged = AgedRepository::start();
    for (args, field) in [(STATUS, "clusters"), (AUDIT, "audits")] {
        aged.set_clusters(130, 1, false);
        aged.bucket.contents().held_until = Some(("c000000/", "c000129/manifests/"));

        let output = aged.backup.run(&args);

        let report = output.json();
        let rows = report[field].as_array().unwrap().iter();
        let reported: Vec<_> = rows.map(|row| row["cluster"].as_str().unwrap()).collect();
        assert_eq!(reported, aged.bucket.contents().clones.names(), "{output:?}");
        assert!(matches!(output.code, 0 | 3), "{output:?}");
        assert!(output.stderr.lines().filter(|line| line.contains("/reports/audits/")).is_sorted());
    }
}

#[test]
#[ignore = "extended: lists 100,000 objects"]
fn status_lists_some_clusters_while_others_wait() {
    let aged = AgedRepository::start();
    aged.set_clusters(100, 70, true);
    aged.bucket.contents().held_until = Some(("c0", "c000099/"));

    assert_eq!(aged.backup.run(&STATUS).json()["clusters"].as_array().unwrap().len(), 100);

    let mut listings = aged.bucket.take_log();
    listings.retain(|request| request.operation == "LIST" && request.target.starts_with("c0"));
    assert_eq!(listings.len(), 200);
    let mut between_pages = BTreeSet::new();
    for request in &listings {
        let cluster = request.target.split('/').next().unwrap();
        if !between_pages.remove(cluster) {
            between_pages.insert(cluster);
        }
        assert!(between_pages.len() <= 64);
    }
}

#[test]
fn throttling_reduces_the_concurrency_and_loses_no_cluster() {
    let aged = AgedRepository::start();
    for (args, field, at_first, refusal) in
        [(STATUS, "clusters", 128, (503, "SlowDown")), (AUDIT, "audits", 16, (429, "Throttling"))]
    {
        aged.set_clusters(2 * at_first, 1, false);
        let names = aged.bucket.contents().clones.names();
        let mut not_yet_throttled: BTreeSet<_> = names.iter().cloned().collect();
        aged.bucket.contents().refusal = Some(Box::new(move |_, target| {
            not_yet_throttled.remove(target.split('/').next()?).then_some(refusal)
        }));
        drop(aged.bucket.take_log());

        let output = aged.backup.run(&args);

        assert!(matches!(output.code, 0 | 3), "{output:?}");
        assert_eq!(output.json()[field].as_array().unwrap().len(), names.len());
        let log = aged.bucket.take_log();
        let first_to_last_request = |name: &String| {
            let mut own = (0..log.len()).filter(|index| log[*index].target.starts_with(name));
            own.next().unwrap()..=own.next_back().unwrap()
        };
        let spans: Vec<_> = names.iter().map(first_to_last_request).collect();
        for later in &spans[at_first..] {
            let running = spans.iter().filter(|span| span.contains(later.start())).count();
            assert!(running < at_first * 3 / 4, "{args:?}: {running} clusters at a time");
        }
    }
}

#[test]
fn deeper_audits_share_one_budget() {
    let aged = AgedRepository::start();
    aged.set_clusters(4, 1, false);
    let size = aged.backup.run(&STATUS).json()["clusters"][0]["newest_bytes"].as_u64().unwrap();

    let limit = format!("--max-bytes={}", 2 * size);
    let report = aged.backup.run(&["audit", "--all-clusters", &limit, "-o=json"]).json();

    let read = [0, 1, 2, 3].map(|index| report["audits"][index]["totals"]["bytes_read"].clone());
    assert_eq!(read, [size, size, 0, 0]);
}

#[test]
#[ignore = "extended: waits for a slow bucket"]
fn status_without_sizes_opens_at_most_512_connections() {
    const DELAY: Duration = Duration::from_millis(500);
    let aged = AgedRepository::start();
    aged.set_clusters(200, 3, true);
    aged.bucket.contents().delay = DELAY;

    let report = aged.backup.run(&[&STATUS[..], &["--no-size"]].concat()).json();
    let clusters = report["clusters"].as_array().unwrap().iter();
    assert_eq!(clusters.filter(|status| status["archived_until"].is_string()).count(), 200);

    // Requests whose responses are less than the delay apart have been running at the same time.
    let log = aged.bucket.take_log();
    assert!(log.len() > 2000);
    assert!(log.windows(513).all(|requests| requests[512].at - requests[0].at >= DELAY));
}
