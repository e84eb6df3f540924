//! An agent neither makes etcd load a large backlog, nor blocks its writes with long hashes.
//!
//! The tests count watch events and computed hashes with etcd's metrics.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::used::{block_on, connect};
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use serde_json::{Value, json};

use super::{archiving_agent, durable_revision, restore_exact, start_archiving, wait_for_archive};
use crate::reported_hash_kv;

/// Writes `count` revisions with a value of `bytes` each.
pub(crate) fn put_values(cluster: &Cluster, count: usize, bytes: usize) {
    block_on(async {
        let client = connect(cluster.endpoint()).await;
        for number in 0..count {
            let key = format!("/{bytes}/{number}");
            client.writer().put(key, vec![b'v'; bytes], 0).await.unwrap();
        }
    });
}

/// Returns the number of hashes that the members have computed, rather than read from their cache.
pub(crate) fn computed_hashes(cluster: &Cluster) -> f64 {
    let count = |member| cluster.metric(member, "etcd_mvcc_hash_rev_duration_seconds_count", &[]);
    (0..cluster.members.len()).map(count).sum()
}

fn sent_events(cluster: &Cluster) -> f64 {
    cluster.metric(0, "etcd_debugging_mvcc_events_total", &[])
}

#[test]
#[ignore = "extended: writes 200 MB"]
fn large_backlog_gets_a_snapshot_and_a_small_one_is_caught_up() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["stream"]["prove"] = json!("1h");
    });

    // The numbers of large and then small values that the agent misses, the number of snapshots
    // afterward, and the maximum number of events that etcd may send, including those for probes.
    // The join, the save and the checkpoint each read up to the gate's limit, which makes 460 and
    // 489 events. If one of them watched the whole backlog instead, there would be 590 or more.
    for (large, small, snapshots, max_events) in
        [(400, 0, 2, 500), (0, 300, 2, 5000), (50, 0, 2, 5000), (250, 21, 3, 500)]
    {
        put_values(&cluster, 1, 1);
        wait_for_archive(&cluster, &agents);
        agents[0].kill();
        put_values(&cluster, large, 300_000);
        put_values(&cluster, small, 10);

        let before = sent_events(&cluster);
        agents[0].start(&backup);
        wait_for_archive(&cluster, &agents);
        let events = sent_events(&cluster) - before;
        assert_eq!(backup.snapshot_ids().len(), snapshots, "{large} {small}: {}", agents[0].log());
        assert!(events <= f64::from(max_events), "{large} {small}: {events} events");
    }

    // A save compares its snapshot with the timeline only if that is cheap.
    put_values(&cluster, 30, 20);
    let last = wait_for_archive(&cluster, &agents);
    agents[0].kill();
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "now")), cluster.hash_kv(last)[0]);
    for (large, compares) in [(0, true), (200, false)] {
        put_values(&cluster, large, 300_000);
        let before = sent_events(&cluster);
        backup.run(&["snapshot", "save"]).assert_ok();
        let events = sent_events(&cluster) - before;
        assert_eq!(events >= (large + 30) as f64, compares, "{large}: {events} events");
    }
}

/// Restarts the agent with `window`, and a `max_stall` that no hash of the test's data meets.
fn restart_with_window(agent: &mut Agent, backup: &BackupFixture, window: Value) {
    agent.kill();
    agent.config["agreement"] = json!({ "max_stall": "1ms", "full_every": 0 });
    agent.config["agreement"]["window"] = window;
    agent.write_config();
    agent.start(backup);
    wait_until("a timeline", || durable_revision(agent).is_some(), || agent.log());
}

#[test]
#[ignore = "extended: slow"]
fn agent_computes_no_hash_that_exceeds_max_stall_outside_the_window() {
    let always = || json!("* * * * *");
    // A compaction leaves no records to compare in place of the base snapshot's hash.
    for (is_compacted, snapshots) in [(false, 1), (true, 2)] {
        let mut backup = BackupFixture::new();
        let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
        put_values(&cluster, 10, 1_000_000);
        put_values(&cluster, 40, 10);
        if is_compacted {
            cluster.ctl(&["compaction", &(cluster.revision() - 1).to_string(), "--physical"]);
        }
        backup.use_cluster(&cluster);
        let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
        restart_with_window(&mut agents[0], &backup, always());

        let before = computed_hashes(&cluster);
        restart_with_window(&mut agents[0], &backup, Value::Null);
        let has_skipped = || {
            put_values(&cluster, 1, 10);
            agents[0].log().contains(wording("stream.hash-skipped"))
        };
        wait_until("a hash is due", has_skipped, || agents[0].log());
        wait_for_archive(&cluster, &agents);
        assert!(computed_hashes(&cluster) <= before, "{}", agents[0].log());
        assert_eq!(backup.snapshot_ids().len(), snapshots, "{}", agents[0].log());

        let verified = backup.run_json(&["verify", "--stream", "--level", "semantic"]);
        assert_eq!((&verified["proven"], &verified["findings"]), (&json!([]), &json!([])));
        backup.run(&["audit"]).assert_ok();

        restart_with_window(&mut agents[0], &backup, always());
        let has_hashed = || {
            put_values(&cluster, 1, 10);
            computed_hashes(&cluster) > before
        };
        wait_until("a hash in the window", has_hashed, || agents[0].log());
    }
}
