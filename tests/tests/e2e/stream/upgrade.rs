//! Archiving while a cluster is upgraded one member at a time.

use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::workload::Churn;

use super::{
    archiving_agent, durable_revision, restore_exact, wait_for_archive, wait_for_next_flush,
};
use crate::reported_hash_kv;

#[test]
#[ignore = "extended: older etcd versions"]
fn rolling_upgrade_under_load_loses_no_member_and_no_change() {
    let versions = versions::all_releases();
    if versions.len() < 2 {
        return etcdr_tests::skip::record("needs two etcd versions");
    }
    for (old, new) in versions.iter().zip(&versions[1..]) {
        // etcd cannot skip a minor version.
        if new.number.1 <= old.number.1 + 1 {
            check_rolling_upgrade(old, new);
        }
    }
}

fn check_rolling_upgrade(old: &EtcdVersion, new: &EtcdVersion) {
    let case = format!("{} to {}", old.text(), new.text());
    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::new(old, 3, backup.path("live").as_ref());
    backup.use_cluster(&cluster);
    let mut agents = [0, 1, 2].map(|index| {
        archiving_agent(&backup, &format!("a{index}"), &cluster.endpoints[index])
            .with_short_takeover()
    });
    let wait_for_timeline = |agent: &Agent| {
        wait_until(&case, || durable_revision(agent).is_some(), || agent.log());
        wait_for_next_flush(agent);
    };
    agents.iter_mut().for_each(|agent| agent.start(&backup));
    agents.iter().for_each(wait_for_timeline);
    let first = cluster.revision();

    let churn = Churn::start(&cluster.endpoints, Duration::from_millis(10));
    for member in 0..3 {
        cluster.upgrade_member(member, new);
        agents.iter().for_each(wait_for_next_flush);

        // An agent sends each of its periodic requests when it starts.
        agents[member].kill();
        agents[member].start(&backup);
        wait_for_timeline(&agents[member]);
        let save = ["snapshot", "save", "--warnings-ok", "--endpoints", &cluster.endpoints[member]];
        backup.run(&save).assert_ok();

        // Nothing restarts a member that has exited, so it would fail this read.
        for endpoint in &cluster.endpoints {
            cluster.ctl_at(endpoint, &["--command-timeout=30s", "get", "/a"]).assert_ok();
        }
    }
    drop(churn);

    cluster.ctl(&["put", "/last", "1"]);
    let last = wait_for_archive(&cluster, &agents);
    assert!(last > first + 100, "{case}: the writer made only {} changes", last - first);
    let status = backup.run_json(&["stream", "status"]);
    let parts = status["parts"].as_array().unwrap();
    assert_eq!(parts.len(), 1, "{case}: {status}");
    assert!(parts[0]["first"].as_i64().unwrap() <= first + 1, "{case}: {status}");
    assert_eq!(parts[0]["last"], last, "{case}: {status}");
    let restored = restore_exact(&backup, "now", "now");
    assert_eq!(reported_hash_kv(&restored), cluster.hash_kv(last)[0], "{case}");
}
