//! Breaks in a cluster's history. etcd keeps its cluster ID and reuses its revisions after each of
//! them, and etcdr must neither lose nor hide the data from before.

mod disasters;
mod generator;
mod history;
mod judge;
mod rehearsal;
mod site;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::shifted_clock_env;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::run_to_exit;
use etcdr_tests::s3::{RequestFilter, S3Server};
use etcdr_tests::test_each_version;
use etcdr_tests::versions::{self, EtcdVersion};
use history::History;
use serde_json::Value;

use crate::{offered_names, one_member_cluster, one_member_layout, restore};

/// Plans a restore of `name`, and returns the exit code and the codes of the notices.
fn plan_restore(backup: &BackupFixture, name: &str, days_later: i64) -> (i32, Vec<String>) {
    let dir = backup.path("planned");
    let mut restore =
        backup.command(&["restore", name, "--data-dir", &dir, "--dry-run", "-o", "json"]);
    if days_later > 0 {
        let (name, library) = shifted_clock_env(backup.dir(), days_later * 86_400);
        restore.env(name, library);
    }

    let output = run_to_exit(&mut restore, &[]);
    let notices = output.json()["notices"].as_array().cloned().unwrap_or_default();
    let code = |notice: &Value| notice["code"].as_str().unwrap().to_owned();
    (output.code, notices.iter().map(code).collect())
}

fn last_snapshot_before_a_break_is_kept_and_named(version: &EtcdVersion) {
    type Break = fn(&mut History);
    // The break, the writes before the next snapshot, and the kind that is reported.
    let cases: [(Break, usize, &str); 4] = [
        (History::reset, 0, "reset"),
        (History::reset, 120, "reset"),
        (History::revert_disk, 80, "rollback"),
        (|history| history.restore_with_etcd_tool(false), 80, "rollback"),
    ];
    for (cause_break, writes, kind) in cases {
        let context = format!("{kind} and {writes} writes");
        let mut backup = BackupFixture::new();
        let mut history = History::start(version, &backup);
        history.write(50);
        history.set_checkpoint();
        history.write(50);
        backup.use_cluster(history.cluster());
        let last = backup.save();
        let data = history.log.clone();

        cause_break(&mut history);
        backup.use_cluster(history.cluster());
        history.write(writes);
        backup.save();
        history.write(1);
        let newest = backup.save();
        backup.run(&["prune", "--keep-last", "1", "--max-total-size", "1KiB"]).assert_ok();
        assert_eq!(backup.snapshot_ids(), [newest.clone(), last.clone()], "{context}");
        history.assert_restores(&backup, &last, &data);

        for command in [&["snapshot", "list"][..], &["timeline"]] {
            let breaks = backup.run_json(command)["breaks"].clone();
            assert_eq!(breaks.as_array().unwrap().len(), 1, "{context}: {breaks:#}");
            assert_eq!(breaks[0]["kind"], kind, "{context}: {breaks:#}");
            assert_eq!(breaks[0]["last_snapshot"], last.as_str(), "{context}");
        }
        let audit = backup.run_json(&["audit", "--no-report"]);
        assert_eq!(audit["verdict"], "warnings", "{context}: {audit:#}");
        for flag in ["--refresh", "--no-size"] {
            let status = backup.run_json(&["status", "--all-clusters", flag]);
            assert!(status["clusters"][0]["problems"].to_string().contains(&last), "{status:#}");
        }

        assert_eq!(offered_names(&backup, "latest"), [last.as_str(), &newest], "{context}");
        assert_eq!(plan_restore(&backup, &last, 0).0, 0, "{context}");
        if writes > 0 {
            // An ID is unambiguous, and the alarm clears after a day.
            for (name, days_later) in [(newest.as_str(), 0), ("latest", 2)] {
                let (code, notices) = plan_restore(&backup, name, days_later);
                assert!(code == 0 && notices.contains(&"lineage.break".into()), "{notices:?}");
            }
        }

        backup.run(&["snapshot", "delete", &last, "--yes"]).assert_ok();
        assert_eq!(plan_restore(&backup, "latest", 0).0, 0, "{context}");
    }
}
test_each_version!(last_snapshot_before_a_break_is_kept_and_named);

/// etcd 3.4 stores the index of entries without a write when it sends a snapshot to a new member.
#[test]
#[ignore = "extended: older etcd versions"]
fn members_that_stored_different_raft_indexes_are_one_lineage() {
    let mut backup = BackupFixture::new();
    let mut history = History::start(versions::oldest(), &backup);
    history.write(20);
    backup.use_cluster(history.cluster());
    let members = one_member_layout(&backup);
    restore(&backup, &[&backup.save()], &members, &[]);

    let mut cluster =
        Cluster::from_members(versions::oldest(), members, ClusterSettings::growing());
    cluster.add_member(TestMember::new("second", backup.path("second").into()));
    for _ in 0..40 {
        cluster.ctl(&["alarm", "list"]);
    }
    cluster.add_member(TestMember::new("third", backup.path("third").into()));
    for member in [2, 1] {
        backup.run(&["snapshot", "save", "--endpoints", &cluster.endpoints[member]]).assert_ok();
    }

    let breaks = backup.run_json(&["snapshot", "list"])["breaks"].clone();
    let kinds: Vec<_> = breaks.as_array().unwrap().iter().map(|it| &it["kind"]).collect();
    assert_eq!(kinds, ["restore"]);
    backup.run(&["audit", "--no-report"]).assert_ok();
}

#[test]
fn agent_reports_a_reset_that_has_overtaken_until_the_cluster_is_restored() {
    let mut backup = BackupFixture::new();
    let mut history = History::start(versions::newest(), &backup);
    history.write(50);
    backup.use_cluster(history.cluster());
    let last = backup.save();
    history.reset();
    history.write(60);

    let start_agent = |history: &History| {
        let mut agent = Agent::new(&backup, "one", history.cluster().endpoint(), "@every 5s");
        agent.start(&backup);
        agent
    };
    let mut agent = start_agent(&history);
    let newest = |agent: &Agent| {
        let is_up = agent.http_get("/status.json").0 == 200;
        if is_up { agent.status()["newest"].clone() } else { Value::Null }
    };
    wait_until("the alarm", || newest(&agent)["went_back_from"] == last.as_str(), || agent.log());
    assert!(agent.status()["warnings"].to_string().contains(&last));
    assert!(agent.http_get("/metrics").1.contains("\netcdr_on_target 0"));
    agent.kill();

    history.restore_with_etcdr(&backup, &last);
    let agent = start_agent(&history);
    wait_until("the alarm clears", || newest(&agent)["on_target"] == true, || agent.log());
    assert!(agent.http_get("/").1.contains(&last), "the page still marks the break");
}

fn fork_keeps_the_last_snapshot_of_both_sides(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let mut one = History::start(version, &backup);
    one.write(50);
    one.set_checkpoint();
    let mut other = one.fork();

    let mut last = Vec::new();
    for _ in 0..3 {
        last.clear();
        for side in [&mut one, &mut other] {
            side.write(20);
            backup.use_cluster(side.cluster());
            last.push((backup.save(), side.log.clone()));
            std::thread::sleep(Duration::from_secs(1));
        }
    }

    let breaks = backup.run_json(&["snapshot", "list"])["breaks"].clone();
    assert_eq!(breaks.as_array().unwrap().len(), 1, "{breaks:#}");
    assert_eq!(breaks[0]["kind"], "fork", "{breaks:#}");
    backup.run(&["prune", "--keep-last", "1"]).assert_ok();
    assert_eq!(backup.snapshot_ids().len(), 2);
    for (id, log) in &last {
        one.assert_restores(&backup, id, log);
    }
    assert_eq!(offered_names(&backup, "latest"), [last[0].0.as_str(), &last[1].0]);
}
test_each_version!(fork_keeps_the_last_snapshot_of_both_sides);

#[test]
fn storage_requests_of_a_save_do_not_grow_with_the_number_of_snapshots() {
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    let count_request: RequestFilter = Arc::new(move |_, _| {
        counter.fetch_add(1, Ordering::Relaxed);
        None
    });
    let server = S3Server::start_with(count_request, None);
    let mut backup = BackupFixture::with_repository(&server.url(), &server.env(&server.address));
    let _cluster = one_member_cluster(&mut backup);
    let template = backup.save();
    let dir = server.bucket_dir().join("etcd/default/manifests");
    let manifest = std::fs::read_to_string(dir.join(format!("{template}.json"))).unwrap();

    let requests_with = |count: u32| {
        for nonce in 0..count {
            let id = format!("{}{nonce:08x}", &template[..template.len() - 8]);
            let copy = manifest.replace(&template, &id);
            std::fs::write(dir.join(format!("{id}.json")), copy).unwrap();
        }
        requests.store(0, Ordering::Relaxed);
        backup.save();
        requests.load(Ordering::Relaxed)
    };
    let (with_few, with_many) = (requests_with(40), requests_with(400));
    assert!(with_few > 0 && with_many <= with_few, "{with_few} and then {with_many} requests");
}
