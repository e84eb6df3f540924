//! Archiving while a cluster is upgraded and downgraded one member at a time.

use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::workload::Churn;

use super::{
    archiving_agent, durable_revision, restore_exact, wait_for_archive, wait_for_next_flush,
};
use crate::node::wait_for_cluster_version;
use crate::{boot_restored, one_member_layout, reported_hash_kv, restore};

/// One cluster goes through every installed release, and then back by one minor version.
#[test]
#[ignore = "extended: older etcd versions"]
fn rolling_upgrade_under_load_loses_no_member_and_no_change() {
    let releases = versions::all_releases();
    let (Some(_), Some(previous), Some(_)) =
        (versions::of_minor(5), versions::of_minor(6), versions::of_minor(7))
    else {
        return;
    };
    let mut scene = Scene::start(&releases[0]);
    for release in &releases[1..] {
        scene.replace_members(release);
    }

    scene.enable_downgrade(previous);
    scene.replace_members(previous);

    let members = one_member_layout(&scene.backup);
    let receipt = restore(&scene.backup, &["now"], &members, &[]);
    assert!(!receipt.to_string().contains("canceled a downgrade"), "{receipt:#}");
    let restored = boot_restored(previous, members);
    assert_eq!(restored.ctl(&["get", "/last", "--print-value-only"]).trim(), previous.text());
}

/// A cluster of three members, each with an agent.
struct Scene {
    agents: [Agent; 3],
    cluster: Cluster,
    backup: BackupFixture,
    first_revision: i64,
}

impl Scene {
    fn start(version: &EtcdVersion) -> Self {
        let mut backup = BackupFixture::new();
        let cluster = Cluster::new(version, 3, backup.path("live").as_ref());
        backup.use_cluster(&cluster);
        let mut agents = [0, 1, 2].map(|index| {
            archiving_agent(&backup, &format!("a{index}"), &cluster.endpoints[index])
                .with_short_takeover()
        });
        agents.iter_mut().for_each(|agent| agent.start(&backup));
        agents.iter().for_each(wait_for_timeline);
        Self { first_revision: cluster.revision(), agents, cluster, backup }
    }

    /// Waits until every member has converted its data for `target`.
    fn enable_downgrade(&self, target: &EtcdVersion) {
        let cluster = &self.cluster;
        cluster.ctl(&["downgrade", "enable", &target.minor()]);
        for endpoint in &cluster.endpoints {
            let status = || cluster.ctl_json_at(endpoint, &["endpoint", "status"]);
            let expected = format!("{}.0", target.minor());
            let is_converted = || status()[0]["Status"]["storageVersion"] == *expected;
            wait_until("the data is converted", is_converted, || status().to_string());
        }
    }

    /// Restarts each member on `new` under load, and checks that the archive has every change.
    fn replace_members(&mut self, new: &EtcdVersion) {
        let Self { agents, cluster, backup, first_revision } = self;
        let case = format!("{} to {}", cluster.version.text(), new.text());
        let before = cluster.revision();

        let churn = Churn::start(&cluster.endpoints, Duration::from_millis(10));
        for member in 0..3 {
            cluster.upgrade_member(member, new);
            agents.iter().for_each(wait_for_next_flush);

            // An agent sends each of its periodic requests when it starts.
            agents[member].kill();
            agents[member].start(backup);
            wait_for_timeline(&agents[member]);
            let endpoint = &cluster.endpoints[member];
            backup.run(&["snapshot", "save", "--warnings-ok", "--endpoints", endpoint]).assert_ok();

            // Nothing restarts a member that has exited, so it would fail this read.
            for endpoint in &cluster.endpoints {
                cluster.ctl_at(endpoint, &["--command-timeout=30s", "get", "/a"]).assert_ok();
            }
        }
        drop(churn);
        for endpoint in &cluster.endpoints {
            wait_for_cluster_version(endpoint, &new.minor());
        }

        cluster.ctl(&["put", "/last", &new.text()]);
        let last = wait_for_archive(cluster, agents);
        assert!(last > before + 100, "{case}: the writer made only {} changes", last - before);
        let status = backup.run_json(&["stream", "status"]);
        let parts = status["parts"].as_array().unwrap();
        assert_eq!(parts.len(), 1, "{case}: {status}");
        assert!(parts[0]["first"].as_i64().unwrap() <= *first_revision + 1, "{case}: {status}");
        assert_eq!(parts[0]["last"], last, "{case}: {status}");
        let restored = restore_exact(backup, "now", &format!("r{last}"));
        assert_eq!(reported_hash_kv(&restored), cluster.hash_kv(last)[0], "{case}");
    }
}

fn wait_for_timeline(agent: &Agent) {
    wait_until("the agent archives", || durable_revision(agent).is_some(), || agent.log());
    wait_for_next_flush(agent);
}
