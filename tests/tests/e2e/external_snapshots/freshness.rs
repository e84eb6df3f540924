//! Stale backups are never reported as healthy, and an idle cluster is not reported as stale.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, free_port};
use etcdr_tests::fleet::{http_get, wait_until};
use etcdr_tests::gateway::Gateway;
use etcdr_tests::versions;
use serde_json::{Value, json};

use super::{external_fixture, format_rows, gzip, notice_codes, run_json, unix_now, write_file_at};

const DAY_SECONDS: u64 = 86_400;

/// Returns three snapshots of one cluster, oldest first. Only the last has a Kubernetes lease.
fn sample_snapshots() -> &'static [Vec<u8>; 3] {
    static SNAPSHOTS: OnceLock<[Vec<u8>; 3]> = OnceLock::new();
    SNAPSHOTS.get_or_init(|| {
        let dir = tempfile::tempdir().unwrap();
        let cluster = Cluster::new(versions::newest(), 1, dir.path());
        let file = dir.path().join("snapshot.db");
        ["/a", "/b", "/registry/leases/kube-node-lease/n1"].map(|key| {
            cluster.put(key, "x");
            cluster.ctl(&["snapshot", "save", file.to_str().unwrap()]);
            fs::read(&file).unwrap()
        })
    })
}

/// Writes a file that is `days` days and one hour old. An `@` in `name` becomes its Unix time.
fn write_aged_file(dir: &Path, name: &str, bytes: &[u8], days: u64) {
    let time = unix_now() - days * DAY_SECONDS - 3600;
    write_file_at(dir, &name.replace('@', &time.to_string()), bytes, time);
}

/// Returns a cluster's problems other than `unproven`, followed by the codes of its notices.
fn problems_and_notices(status: &Value, cluster: &str) -> Vec<String> {
    let mut entries = status["clusters"].as_array().unwrap().iter();
    let entry = entries.find(|entry| entry["cluster"] == cluster).unwrap();
    let mut problems = format_rows(&entry["problems"], &["kind"]);
    problems.retain(|kind| kind != "unproven");
    [problems, notice_codes(entry)].concat()
}

#[test]
fn status_and_audit_report_each_kind_of_stale_backup() {
    type Files<'a> = &'a [(&'a str, &'a [u8], u64)];
    let (backup, dir) = external_fixture();
    let [old, new, leases] = sample_snapshots();
    let xz = [&b"\xfd7zXZ\0"[..], &[7; 300]].concat();

    // Each case has the cluster name, its files with their ages in days, the problems and notices
    // that `status` reports, and the exit code of `audit`.
    let cases: [(&str, Files<'_>, &[&str], i32); 14] = [
        ("healthy", &[("e-@", new, 1), ("e-@", leases, 0)], &[], 0),
        ("idle", &[("e-@", old, 1), ("e-@", old, 0)], &["external.idle"], 0),
        ("same", &[("e-@", leases, 1), ("e-@", leases, 0)], &["stale", "external.unchanged"], 3),
        (
            "same-packed",
            &[("a.db.gz", &gzip(leases), 1), ("b.db.gz", &gzip(leases), 0)],
            &["stale", "external.unchanged"],
            3,
        ),
        ("back", &[("e-@", new, 1), ("e-@", old, 0)], &["stale", "revision.went_back"], 3),
        (
            "back-earlier",
            &[("e-@", new, 2), ("e-@", old, 1), ("e-@", old, 0)],
            // The file with the newest data is also too old.
            &["stale", "stale", "revision.went_back"],
            3,
        ),
        (
            "nodes",
            &[("etcd-snapshot-a-@", old, 9), ("etcd-snapshot-b-@", new, 0)],
            &["stale", "external.series_stopped"],
            3,
        ),
        ("manual", &[("on-demand-a-@", old, 9), ("etcd-snapshot-a-@", new, 0)], &[], 0),
        ("bitnami", &[("db-2024-04-19_03-49", b"", 0), ("e-@", new, 0)], &["unreadable"], 20),
        ("any-name", &[("dump.1", old, 1), ("dump.2", b"", 0)], &["unreadable"], 20),
        ("error-text", &[("dump.1", old, 1), ("dump.2", b"Error: EOF", 0)], &["unreadable"], 20),
        (
            "abandoned",
            &[("e-@", old, 1), ("e-@.part", new, 0)],
            &["unreadable", "external.skipped"],
            3,
        ),
        (
            "other-format",
            &[("e-@", old, 1), ("dump.xz", &xz, 0)],
            &["unreadable", "external.skipped", "external.unrecognized"],
            3,
        ),
        ("unknown", &[("e-@", old, 0), ("blob", &[7; 300], 0)], &["external.unrecognized"], 0),
    ];
    for (cluster, files, ..) in cases {
        for (name, bytes, days) in files {
            write_aged_file(&dir, &format!("{cluster}/{name}"), bytes, *days);
        }
    }
    write_aged_file(&dir, "no-cluster/dump.xz", &xz, 0);

    let status = run_json(&backup, "status --all-clusters", 3);
    assert_eq!(notice_codes(&status["repositories"][0]), ["external.unrecognized"]);

    // The audits must not depend on the revisions that `status` has cached.
    let (mut uncached, _) = external_fixture();
    uncached.set_env("ETCDR_REPOSITORY", &format!("files+file://{}", dir.display()));
    for (cluster, _, expected, code) in cases {
        assert_eq!(problems_and_notices(&status, cluster), expected, "{cluster}");
        run_json(&uncached, &format!("audit --cluster {cluster}"), code);
    }
}

#[test]
fn file_overwritten_with_the_same_data_is_stale() {
    let (backup, dir) = external_fixture();
    let [_, _, leases] = sample_snapshots();

    for (days, expected) in [(1, &[][..]), (0, &["stale", "external.unchanged"])] {
        write_aged_file(&dir, "snapshot.db", leases, days);
        assert_eq!(
            problems_and_notices(&run_json(&backup, "status --all-clusters", 3), "default"),
            expected
        );
    }
}

/// Runs a drill, and returns its verdict followed by the outcomes of its freshness checks.
fn drill_freshness(backup: &BackupFixture, cluster: &str, code: i32) -> Vec<String> {
    let drill = run_json(backup, &format!("drill latest --cluster {cluster}"), code);
    let mut checks = format_rows(&drill["scenarios"][0]["checks"], &["name", "outcome"]);
    checks.retain(|check| check.starts_with("snapshot.fresh"));
    [vec![drill["verdict"].as_str().unwrap().to_owned()], checks].concat()
}

#[test]
#[ignore = "extended: runs two drills and an agent"]
fn drill_and_monitor_only_agent_report_stale_data() {
    let (backup, dir) = external_fixture();
    let port = free_port();
    let [old, _, leases] = sample_snapshots();
    for days in [1, 0] {
        write_aged_file(&dir, "idle/e-@", old, days);
        write_aged_file(&dir, "same/e-@", leases, days);
    }

    assert_eq!(drill_freshness(&backup, "idle", 0), ["proven", "snapshot.fresh unchecked"]);
    assert_eq!(
        drill_freshness(&backup, "same", 3),
        ["proven_with_warnings", "snapshot.fresh warning"]
    );

    let config = json!({
        "etcd": "none",
        "drills": { "cron": "0 0 1 1 *" },
        "repositories": [{ "name": "cron", "url": dir, "files": true }],
        "agent": { "http": format!("127.0.0.1:{port}") },
    });
    fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();

    let _agent = backup.spawn(&["agent"]);
    for (cluster, stale) in [("idle", 0), ("same", 1)] {
        let line = format!("etcd_cluster=\"{cluster}\",problem=\"stale\"}} {stale}");
        wait_until(
            &line,
            || http_get(port, "/metrics").1.contains(&line),
            || http_get(port, "/metrics").1,
        );
    }
    let page = http_get(port, "/").1;
    assert!(page.contains("idle/e-") && page.contains("same/e-"), "{page}");
}

/// The revisions and raft indexes of all files increase, so only their records show the breaks.
#[test]
fn break_between_two_files_is_reported_after_the_counters_have_caught_up() {
    let (backup, dir) = external_fixture();
    let save_after = |cluster: &Cluster, value: &str, count: usize| {
        let gateway = Gateway::new(cluster.endpoint());
        for number in 0..count {
            gateway.put(&format!("/k/{number}"), value);
        }
        let file = backup.path("snapshot.db");
        cluster.ctl(&["snapshot", "save", &file]);
        fs::read(file).unwrap()
    };
    let start = |name| Cluster::new(versions::newest(), 1, Path::new(&backup.path(name)));

    let original = start("original");
    let first = save_after(&original, "original", 40);
    let cases: [(&str, Vec<u8>, &[&str]); 2] = [
        ("continued", save_after(&original, "more", 20), &[]),
        ("reset", save_after(&start("reset"), "other", 60), &["stale", "revision.went_back"]),
    ];
    for (cluster, second, _) in &cases {
        write_aged_file(&dir, &format!("{cluster}/e-@"), &first, 1);
        write_aged_file(&dir, &format!("{cluster}/e-@"), second, 0);
    }

    let status = run_json(&backup, "status --all-clusters", 3);
    for (cluster, _, expected) in cases {
        assert_eq!(problems_and_notices(&status, cluster), expected, "{cluster}");
    }
}
