//! `latest` and `@TIME` select the right file, whatever the date order and the zone in its name.

use std::path::Path;

use etcdr_tests::backup::Backup;
use serde_json::Value;

use super::{THEN, codes, place, put_at, report, rows, snapshot};

const HOUR: u64 = 3600;
/// 2024-04-19T00:00:00Z.
const MIDNIGHT: u64 = THEN - THEN % (24 * HOUR);

/// Returns the file that a name selects, and the number of notices that the command prints.
fn resolve(place: &Backup, cluster: &str, name: &str) -> (String, usize) {
    let said = place.run(&["verify", name, "--cluster", cluster, "--output", "json"]);
    assert!([0, 3].contains(&said.code), "{cluster} {name}: {}", said.stderr);
    let subject = said.json()["subject"].as_str().unwrap().to_owned();
    let warnings = said.stderr.lines().filter(|line| line.starts_with("warning:")).count();
    (subject, warnings)
}

#[test]
fn names_select_the_same_file_in_each_date_order_and_zone() {
    let ((place, folder), bytes) = (place(), snapshot());
    // Both files were written on 2024-04-19, at 01:01 and at 05:02 UTC.
    let (early, late) = (MIDNIGHT + HOUR + 60, MIDNIGHT + 5 * HOUR + 120);
    let cases = [
        ("day-first", "etcd-19-04-2024_01-01.db", "etcd-19-04-2024_05-02.db"),
        ("month-first", "etcd-04-19-2024-01-01.db", "etcd-04-19-2024-05-02.db"),
        ("month-name", "etcd-19-Apr-2024-01-01.db", "etcd-19-Apr-2024-05-02.db"),
        ("west", "snapshot_2024-04-18_170100.db", "snapshot_2024-04-18_210200.db"),
        ("east", "db-2024-04-19_06-31", "db-2024-04-19_10-32"),
        ("west-date", "a-2024-04-18.db", "b-2024-04-18.db"),
        ("offset", "prod-2024-04-18T20:01:00-05:00.snap", "prod-2024-04-19T07:02:00+02.snap"),
    ];
    for (cluster, first, second) in cases {
        let (first, second) = (format!("{cluster}/{first}"), format!("{cluster}/{second}"));
        put_at(&folder, &first, &bytes, early);
        put_at(&folder, &second, &bytes, late);

        let list = report(&place, &format!("snapshot list --cluster {cluster}"), 0);
        let expected = ["2024-04-19T05:02:00Z", "2024-04-19T01:01:00Z"];
        assert_eq!(rows(&list["files"], &["taken_at"]), expected, "{cluster}");
        assert_eq!(resolve(&place, cluster, "latest"), (second, 0));
        assert_eq!(resolve(&place, cluster, "@2024-04-19T05:00+02"), (first, 0));
    }
}

#[test]
fn a_copy_that_would_change_the_choice_is_reported() {
    let ((place, folder), bytes) = (place(), snapshot());
    let (older, newer) = (format!("a-{THEN}"), format!("a-{}", THEN + HOUR));
    for (cluster, older_copied_at, warnings) in [("together", 30, 0), ("again", 40, 1)] {
        put_at(&folder, &format!("{cluster}/{older}"), &bytes, THEN + older_copied_at * HOUR);
        put_at(&folder, &format!("{cluster}/{newer}"), &bytes, THEN + 30 * HOUR);

        assert_eq!(resolve(&place, cluster, "latest"), (format!("{cluster}/{newer}"), warnings));
        let list = report(&place, &format!("snapshot list --cluster {cluster}"), 0);
        assert_eq!(codes(&list), ["external.time_conflict"][..warnings]);
    }
}

#[test]
fn a_file_is_selected_by_its_own_name() {
    let ((place, folder), bytes) = (place(), snapshot());
    for name in ["2024-04-18/etcd.db", "2024-04-19/etcd.db", "latest.db", "db", "old-db"] {
        put_at(&folder, name, &bytes, THEN);
    }
    for name in ["2024-04-18/etcd.db", "latest.db", "db", "old-db"] {
        assert_eq!(resolve(&place, "default", name), (name.to_owned(), 0));
    }
    let name = "2024-04-18/etcd.db";
    assert_eq!(report(&place, &format!("inspect {name}"), 0)["subject"], name);
    assert_ne!(
        report(&place, &format!("snapshot get {name} / --prefix"), 0)["keys"][0],
        Value::Null
    );

    // Two files have the first name, and the second is only a part of a name.
    for name in ["etcd.db", "test.db"] {
        place.run(&["verify", name]).ends_with(21);
    }
    place.run(&["verify", "latest.db", "--repository", &place.repository]).ends_with(2);
}

#[test]
fn an_imported_copy_has_the_time_in_its_name() {
    let place = Backup::new();
    let file = format!("etcd-snapshot-a-{THEN}");
    super::put(place.dir(), Path::new(&file), &snapshot());
    let imported = report(&place, &format!("snapshot import {file}"), 0);
    assert_eq!(imported["manifest"]["taken_at"], "2024-04-19T03:49:23Z");
}
