//! Stale backups are never reported as healthy, and an idle cluster is not reported as stale.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

use etcdr_tests::backup::Backup;
use etcdr_tests::etcd::{Cluster, free_port};
use etcdr_tests::fleet::{get, until};
use etcdr_tests::versions;
use serde_json::{Value, json};

use super::{codes, gzip, now, place, put_at, report, rows};

const DAY: u64 = 86_400;

/// Three snapshots of one cluster, by rising revision. Only the last has a Kubernetes lease.
fn snapshots() -> &'static [Vec<u8>; 3] {
    static SNAPSHOTS: OnceLock<[Vec<u8>; 3]> = OnceLock::new();
    SNAPSHOTS.get_or_init(|| {
        let dir = tempfile::tempdir().unwrap();
        let cluster = Cluster::new(versions::newest(), 1, dir.path());
        let file = dir.path().join("snapshot.db");
        ["/a", "/b", "/registry/leases/kube-node-lease/n1"].map(|key| {
            cluster.ctl(&["put", key, "x"]);
            cluster.ctl(&["snapshot", "save", file.to_str().unwrap()]);
            fs::read(&file).unwrap()
        })
    })
}

/// Writes a file that is so many days and one hour old. `@` in its name is its Unix time.
fn write(folder: &Path, name: &str, bytes: &[u8], days: u64) {
    let time = now() - days * DAY - 3600;
    put_at(folder, &name.replace('@', &time.to_string()), bytes, time);
}

/// The problems of a cluster other than `unproven`, followed by the codes of its notices.
fn remarks(status: &Value, cluster: &str) -> Vec<String> {
    let mut all = status["clusters"].as_array().unwrap().iter();
    let one = all.find(|one| one["cluster"] == cluster).unwrap();
    let mut remarks = rows(&one["problems"], &["kind"]);
    remarks.retain(|kind| kind != "unproven");
    [remarks, codes(one)].concat()
}

#[test]
fn status_and_audit_report_each_kind_of_stale_backup() {
    type Files<'a> = &'a [(&'a str, &'a [u8], u64)];
    let (place, folder) = place();
    let [old, new, leases] = snapshots();
    let xz = [&b"\xfd7zXZ\0"[..], &[7; 300]].concat();
    // The cluster, its files and their ages, the remarks of `status`, and `audit`'s exit code.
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
            &["stale", "revision.went_back"],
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
            write(&folder, &format!("{cluster}/{name}"), bytes, *days);
        }
    }
    write(&folder, "no-cluster/dump.xz", &xz, 0);

    let status = report(&place, "status --all-clusters", 3);
    assert_eq!(codes(&status["repositories"][0]), ["external.unrecognized"]);
    // The audits must not depend on the revisions that `status` has cached.
    let (mut fresh, _) = super::place();
    fresh.set("ETCDR_REPOSITORY", &format!("files+file://{}", folder.display()));
    for (cluster, _, expected, code) in cases {
        assert_eq!(remarks(&status, cluster), expected, "{cluster}");
        report(&fresh, &format!("audit --cluster {cluster}"), code);
    }
}

#[test]
fn a_file_that_is_overwritten_with_the_same_data_is_stale() {
    let (place, folder) = place();
    let [_, _, leases] = snapshots();
    for (days, expected) in [(1, &[][..]), (0, &["stale", "external.unchanged"])] {
        write(&folder, "snapshot.db", leases, days);
        assert_eq!(remarks(&report(&place, "status --all-clusters", 3), "default"), expected);
    }
}

/// The verdict of a drill, and the outcomes of its freshness checks.
fn drill(place: &Backup, cluster: &str, code: i32) -> Vec<String> {
    let drill = report(place, &format!("drill latest --cluster {cluster}"), code);
    let mut checks = rows(&drill["scenarios"][0]["checks"], &["name", "outcome"]);
    checks.retain(|check| check.starts_with("snapshot.fresh"));
    [vec![drill["verdict"].as_str().unwrap().to_owned()], checks].concat()
}

#[test]
#[ignore = "extended: runs two drills and an agent"]
fn a_drill_and_the_monitor_only_agent_report_stale_data() {
    let ((place, folder), port) = (place(), free_port());
    let [old, _, leases] = snapshots();
    for days in [1, 0] {
        write(&folder, "idle/e-@", old, days);
        write(&folder, "same/e-@", leases, days);
    }
    assert_eq!(drill(&place, "idle", 0), ["proven", "snapshot.fresh unchecked"]);
    assert_eq!(drill(&place, "same", 3), ["proven_with_warnings", "snapshot.fresh warning"]);

    let config = json!({
        "etcd": "none",
        "drills": { "cron": "0 0 1 1 *" },
        "repositories": [{ "name": "cron", "url": folder, "files": true }],
        "agent": { "http": format!("127.0.0.1:{port}") },
    });
    fs::write(place.path("etcdr.yaml"), config.to_string()).unwrap();
    let _agent = place.spawn(&["agent"]);
    for (cluster, stale) in [("idle", 0), ("same", 1)] {
        let line = format!("etcd_cluster=\"{cluster}\",problem=\"stale\"}} {stale}");
        until(&line, || get(port, "/metrics").1.contains(&line), || get(port, "/metrics").1);
    }
    let page = get(port, "/").1;
    assert!(page.contains("idle/e-") && page.contains("same/e-"), "{page}");
}
