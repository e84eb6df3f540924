//! The scheduled audits of several hosts share their work.

use std::collections::BTreeMap;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::{shifted_clock_env, wait_for_next_second};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::memory_bucket::{self, MemoryBucket};
use serde_json::Value;

use super::{edit_bytes, flip_middle_bit};
use crate::stream::{segment_keys, start_archiving, wait_for_archive};

/// Returns the command of the example unit, without its configuration file.
fn scheduled_audit() -> Vec<&'static str> {
    let unit = include_str!("../../../../examples/systemd/etcdr-audit.service");
    let command = unit.lines().find(|line| line.starts_with("ExecStart=")).unwrap();
    let flags = command.split_once(".yaml ").unwrap().1.split(' ');
    ["audit", "--output=json"].into_iter().chain(flags).collect()
}

/// Runs an audit whose report sorts after the earlier ones.
#[track_caller]
fn audit(backup: &BackupFixture, args: &[&str], code: i32) -> Value {
    wait_for_next_second();
    backup.run(args).assert_code(code).json()
}

fn bytes_read(report: &Value) -> u64 {
    report["totals"]["bytes_read"].as_u64().unwrap()
}

/// Stores a base snapshot, and then `count` segments and snapshots.
fn fill(backup: &mut BackupFixture, count: usize) {
    let (cluster, agents) = start_archiving(backup, |_| ());
    for _ in 0..count {
        backup.save();
        cluster.put("/a", "changed");
        wait_for_archive(&cluster, &agents);
    }
}

#[test]
fn second_audit_reads_only_what_is_new() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    cluster.ctl(&["put", "/a", "changed"]);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let first = audit(&backup, &scheduled_audit(), 0);
    let new = backup.save();
    let second = audit(&backup, &scheduled_audit(), 0);
    let result = second["results"].as_array().unwrap().iter().find(|result| result["id"] == new);
    assert_eq!(result.unwrap()["bytes"], bytes_read(&second));
    assert_eq!((&second["totals"]["good"], &second["archive"]), (&2.into(), &first["archive"]));

    let plain = backup.run_json(&["audit"]);
    assert_eq!(bytes_read(&plain), bytes_read(&first) + bytes_read(&second));
}

#[test]
#[ignore = "extended: slow"]
fn earlier_pass_does_not_hide_known_damage() {
    let mut backup = BackupFixture::new();
    fill(&mut backup, 1);
    audit(&backup, &scheduled_audit(), 0);
    let damage =
        |report: Value| ["totals", "archive"].map(|part| report[part]["damaged"].as_u64().unwrap());

    let mut images = backup.object_keys();
    images.retain(|key| key.contains("/images/") && key.ends_with(".age"));
    let flip_bits = || {
        flip_middle_bit(&backup.object_path(&images[0]));
        let segment = backup.object_path(&segment_keys(&backup, "live")[0]);
        edit_bytes(&segment, |bytes| *bytes.last_mut().unwrap() ^= 1);
    };
    flip_bits();
    audit(&backup, &["audit", "--level=content", "--output=json"], 20);
    assert_eq!(damage(audit(&backup, &scheduled_audit(), 20)), [1, 1], "found at another level");

    flip_bits();
    edit_bytes(&backup.object_path(&images[1]), |bytes| bytes.truncate(100));
    assert_eq!(damage(audit(&backup, &scheduled_audit(), 20)), [1, 0], "repaired and truncated");
}

#[test]
#[ignore = "extended: slow"]
fn month_of_audits_on_eight_hosts_reads_everything_once() {
    let bucket = MemoryBucket::start();
    let mut backup = BackupFixture::with_repository(memory_bucket::URL, &bucket.env());
    fill(&mut backup, 5);
    let stored = bytes_read(&audit(&backup, &scheduled_audit(), 0));
    drop((bucket.take_log(), bucket.take_sent_bytes()));

    // These are more reports than an audit reads.
    let mut read = 0;
    for night in 1..=30 {
        let (name, library) = shifted_clock_env(backup.dir(), night * 86_400);
        backup.set_env(&name, &library);
        for _host in 0..8 {
            let report = backup.run(&scheduled_audit()).json();
            assert_eq!(report["totals"]["good"], 6, "{report}");
            read += bytes_read(&report);
        }
    }

    let mut downloads = BTreeMap::<_, u32>::new();
    for request in bucket.take_log() {
        if request.operation == "GET" && request.target.contains("/images/") {
            *downloads.entry(request.target).or_default() += 1;
        }
    }
    let metadata = (bucket.take_sent_bytes() - read) / 240;
    println!("{stored} bytes stored, {read} read, and {metadata} of metadata per audit");
    // The test's own run time extends the month, so an object can be due twice.
    assert!((stored..stored * 3 / 2).contains(&read), "{read} of {stored}");
    assert!(downloads.len() >= 6 && downloads.values().all(|count| *count <= 2), "{downloads:?}");
}

#[test]
#[ignore = "extended: slow"]
fn audit_waits_for_the_one_that_is_running() {
    let bucket = MemoryBucket::start();
    let mut backup = BackupFixture::with_repository(memory_bucket::URL, &bucket.env());
    fill(&mut backup, 1);
    bucket.contents().refusal = Some(Box::new(|operation, key| {
        (operation == "GET" && key.contains("/images/")).then_some((503, "SlowDown"))
    }));
    let has_read = |part: &str| {
        let log = bucket.take_log();
        log.iter().any(|request| request.operation == "GET" && request.target.contains(part))
    };
    drop(bucket.take_log());

    let mut first = backup.spawn(&scheduled_audit());
    wait_until("the first audit downloads", || has_read("/images/"), || first.log());
    first.signal("STOP");
    bucket.contents().refusal = None;
    std::thread::scope(|scope| {
        let second = scope.spawn(|| audit(&backup, &scheduled_audit(), 0));
        wait_until("the second audit finds the first", || has_read("/audits/"), String::new);
        first.signal("CONT");
        assert_eq!(first.wait(), 0, "{}", first.log());
        assert_eq!(bytes_read(&second.join().unwrap()), 0);
    });
}
