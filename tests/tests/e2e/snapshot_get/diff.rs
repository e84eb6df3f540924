//! The changes that `stream history` lists for a time range, and those that a restore would make.

use std::thread::sleep;
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::{Value, json};

use super::{start_archiving, wait_for_archive};

/// Returns the current time, with a pause on each side to separate it from any change.
#[expect(clippy::disallowed_methods, reason = "a test is at the edge, as cli is")]
fn time_between_changes() -> DateTime<Utc> {
    sleep(Duration::from_millis(20));
    let now = Utc::now();
    sleep(Duration::from_millis(20));
    now
}

#[test]
fn history_lists_changes_and_field_managers_between_local_times() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());

    // Writes the object as `manager`, and returns a time just after the write, in Tokyo time.
    let write = |manager: &str, age_hours| {
        let time = time_between_changes() - TimeDelta::hours(age_hours);
        let object = json!({"metadata": {"managedFields": [{"manager": manager, "time": time}]}});
        cluster.put("/registry/configmaps/shop/prices", object.to_string());
        wait_for_archive(&cluster, &agents);
        (time_between_changes() + TimeDelta::hours(9)).format("%H:%M:%S%.3f").to_string()
    };
    let [from, to, _] = [write("helm", 0), write("edit\x1b[2J", 0), write("long-ago", 1)];
    agents[0].kill();

    let managers = |report: Value| -> Value {
        report["changes"]
            .as_array()
            .unwrap()
            .iter()
            .map(|change| change["manager"].clone())
            .collect()
    };
    let time_range_args = ["stream", "history", "/", "--from", &from, "--to", &to];
    // The same time zone as a tz database name and as a POSIX rule.
    for zone in ["Asia/Tokyo", "JST-9"] {
        backup.set_env("TZ", zone);
        assert_eq!(managers(backup.run_json(&time_range_args)), json!(["edit\x1b[2J"]), "{zone}");
    }

    let output = backup
        .run(&time_range_args)
        .assert_ok()
        .assert_stderr(&wording_with("time.resolved", &[&from]))
        .assert_stderr("+09:00");
    assert!(output.stdout_text().contains("edit\\u{1b}[2J"), "{output:?}");

    let by_name = ["stream", "history", "cm/prices", "-n", "shop", "--from", "1h"];
    assert_eq!(managers(backup.run_json(&by_name)), json!(["helm", "edit\x1b[2J", null]));

    // A duration has only one meaning.
    let note = wording_with("time.resolved", &[&"1h"]);
    for (flags, is_printed) in [(&[][..], false), (&["--wide"], true), (&["--wide", "-q"], false)] {
        let output = backup.run(&[&by_name, flags].concat()).assert_ok();
        assert_eq!(output.stderr.contains(&note), is_printed, "{output:?}");
    }

    let point_in_time = format!("@{from}");
    let output =
        backup.run(&["snapshot", "get", &point_in_time, "cm/prices", "-n", "shop"]).assert_ok();
    assert!(output.stdout_text().contains("helm"), "{output:?}");
    for command in ["verify", "inspect"] {
        backup
            .run(&[command, &point_in_time])
            .assert_ok()
            .assert_stderr(&wording_with("time.resolved", &[&from]));
        backup.run(&[command, "@5"]).assert_code(2).assert_stderr("5m");
    }

    backup.run(&["stream", "history", "/", "--from", "1m", "--to", "2m"]).assert_code(2);
    backup
        .run(&["stream", "history", "/ab"])
        .assert_ok()
        .assert_stderr(&wording_with("get.nearest-is", &[&"/a"]));

    let last_key =
        backup.object_keys().into_iter().filter(|key| key.contains("/deltas/live/")).max();
    let last_segment = backup.object_path(&last_key.unwrap());
    let mut bytes = std::fs::read(&last_segment).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&last_segment, bytes).unwrap();
    let output = backup.run(&by_name).assert_code(20).assert_stderr(wording("history.unreadable"));
    assert!(output.stdout_text().contains("helm"), "{output:?}");
}

#[test]
#[ignore = "extended: slow"]
fn dry_run_reports_objects_that_restore_would_remove_or_recreate() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let put = |key: &str, value| cluster.ctl(&["put", &format!("/registry/{key}"), value]);
    for key in ["secrets/shop/gone", "secrets/shop/same", "secrets/shop/other"] {
        put(key, "1");
    }
    let point_in_time = format!("@r{}", cluster.revision());
    let file = backup.path("plain.db");
    backup.save();
    backup.run(&["snapshot", "save", &file]).assert_ok();

    put("secrets/shop/same", "1");
    put("secrets/shop/other", "2");
    put("secrets/shop/gone-again", "1");
    put("minions/new", "1");
    cluster.ctl(&["del", "/registry/secrets/shop/gone", "--prefix"]);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let dry_run = ["restore", "--data-dir", &backup.path("d"), "--name", "m0", "--dry-run"];
    let changes_by_kind = |source: &[&str]| {
        backup.run_json(&[&dry_run, source].concat())["comparison"]["kinds"].take()
    };
    let expected = json!([
        {"kind": "nodes", "vanish": 1, "come_back": 0, "change": 0},
        {"kind": "secrets", "namespace": "shop", "vanish": 0, "come_back": 1, "change": 1},
    ]);
    let latest = ["latest", "--snapshot-only"];
    for source in [&latest[..], &[&point_in_time], &["--file", &file]] {
        assert_eq!(changes_by_kind(source), expected, "{source:?}");
    }
    assert_eq!(changes_by_kind(&["now"]), json!([]));
    assert_eq!(
        changes_by_kind(&["now", "--exclude-prefix", "/registry/minions/"]),
        json!([expected[0]])
    );

    let report = backup.run_json(&[&dry_run[..], &latest].concat());
    let objects = report["comparison"]["objects"].as_array().unwrap();
    assert!(objects.iter().map(|object| &object["name"]).eq(["new", "gone", "other"].iter()));
    assert!(objects.iter().all(|object| object["fields"].is_null()), "{report:#}");

    let output = backup.run(&[&dry_run[..], &latest].concat()).assert_ok();
    assert!(output.stdout_text().contains("gone, other"), "{output:?}");
    assert!(
        output.stdout_text().contains(&wording_with("restore.comparison", &[&1, &1, &1])),
        "{output:?}"
    );

    remove_tree(backup.path("repository")).unwrap();
    let output = backup.run(&[&dry_run[..], &["--file", &file]].concat());
    output.assert_ok().assert_stderr(wording("restore.not-compared"));
}
