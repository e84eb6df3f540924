//! `latest` and `@TIME` select the right file for every date order and time zone in file names.

use std::path::Path;

use etcdr_tests::backup::BackupFixture;
use serde_json::Value;

use super::{
    SNAPSHOT_TIME, external_fixture, format_rows, notice_codes, run_json, snapshot_bytes,
    write_file_at,
};

const HOUR_SECONDS: u64 = 3600;
/// The Unix time of 2024-04-19T00:00:00Z.
const MIDNIGHT: u64 = SNAPSHOT_TIME - SNAPSHOT_TIME % (24 * HOUR_SECONDS);

/// Returns the file that `name` selects, and the number of warnings that the command prints.
fn resolve(backup: &BackupFixture, cluster: &str, name: &str) -> (String, usize) {
    let output = backup.run(&["verify", name, "--cluster", cluster, "--output", "json"]);
    assert!([0, 3].contains(&output.code), "{cluster} {name}: {}", output.stderr);
    let subject = output.json()["subject"].as_str().unwrap().to_owned();
    let warnings = output.stderr.lines().filter(|line| line.starts_with("warning:")).count();
    (subject, warnings)
}

#[test]
fn names_select_the_same_file_for_each_date_order_and_time_zone() {
    let (backup, dir) = external_fixture();
    let bytes = snapshot_bytes();

    // Both files were written on 2024-04-19, at 01:01 and at 05:02 UTC.
    let early = MIDNIGHT + HOUR_SECONDS + 60;
    let late = MIDNIGHT + 5 * HOUR_SECONDS + 120;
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
        let first = format!("{cluster}/{first}");
        let second = format!("{cluster}/{second}");
        write_file_at(&dir, &first, &bytes, early);
        write_file_at(&dir, &second, &bytes, late);

        let list = run_json(&backup, &format!("snapshot list --cluster {cluster}"), 0);
        let expected = ["2024-04-19T05:02:00Z", "2024-04-19T01:01:00Z"];
        assert_eq!(format_rows(&list["files"], &["taken_at"]), expected, "{cluster}");
        assert_eq!(resolve(&backup, cluster, "latest"), (second, 0));
        assert_eq!(resolve(&backup, cluster, "@2024-04-19T05:00+02"), (first, 0));
    }
}

#[test]
fn modification_time_that_conflicts_with_the_name_order_is_reported() {
    let (backup, dir) = external_fixture();
    let bytes = snapshot_bytes();
    let older = format!("a-{SNAPSHOT_TIME}");
    let newer = format!("a-{}", SNAPSHOT_TIME + HOUR_SECONDS);
    for (cluster, older_copied_at, warnings) in [("together", 30, 0), ("again", 40, 1)] {
        write_file_at(
            &dir,
            &format!("{cluster}/{older}"),
            &bytes,
            SNAPSHOT_TIME + older_copied_at * HOUR_SECONDS,
        );
        write_file_at(
            &dir,
            &format!("{cluster}/{newer}"),
            &bytes,
            SNAPSHOT_TIME + 30 * HOUR_SECONDS,
        );

        assert_eq!(resolve(&backup, cluster, "latest"), (format!("{cluster}/{newer}"), warnings));
        let list = run_json(&backup, &format!("snapshot list --cluster {cluster}"), 0);
        assert_eq!(notice_codes(&list), ["external.time_conflict"][..warnings]);
    }
}

#[test]
fn file_is_selected_by_its_name() {
    let (backup, dir) = external_fixture();
    let bytes = snapshot_bytes();
    for name in ["2024-04-18/etcd.db", "2024-04-19/etcd.db", "latest.db", "db", "old-db"] {
        write_file_at(&dir, name, &bytes, SNAPSHOT_TIME);
    }

    for name in ["2024-04-18/etcd.db", "latest.db", "db", "old-db"] {
        assert_eq!(resolve(&backup, "default", name), (name.to_owned(), 0));
    }

    let name = "2024-04-18/etcd.db";
    assert_eq!(run_json(&backup, &format!("inspect {name}"), 0)["subject"], name);
    assert_ne!(
        run_json(&backup, &format!("snapshot get {name} / --prefix"), 0)["keys"][0],
        Value::Null
    );

    // `etcd.db` matches two files, and `test.db` is only a substring of a file name.
    for name in ["etcd.db", "test.db"] {
        backup.run(&["verify", name]).assert_code(21);
    }
    backup.run(&["verify", "latest.db", "--repository", &backup.repository]).assert_code(2);
}

#[test]
fn import_takes_the_snapshot_time_from_the_file_name() {
    let backup = BackupFixture::new();
    let file = format!("etcd-snapshot-a-{SNAPSHOT_TIME}");
    super::write_file(backup.dir(), Path::new(&file), &snapshot_bytes());
    let imported = run_json(&backup, &format!("snapshot import {file}"), 0);
    assert_eq!(imported["manifest"]["taken_at"], "2024-04-19T03:49:23Z");
}
