//! Archiving while a cluster is upgraded one member at a time.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::versions;

use super::{archiving_agent, durable_revision, restore_exact, wait_for_archive};

/// `AuthStatus` goes through Raft, and etcd 3.4 members can panic when they apply it.
#[test]
#[ignore = "extended: older etcd versions"]
fn auth_status_waits_for_the_end_of_an_upgrade_from_3_4() {
    let of_minor = |minor| versions::versions().iter().rfind(|it| it.number.1 == minor);
    let Some((old, new)) = of_minor(4).zip(of_minor(5)) else {
        return etcdr_tests::skip::record("needs etcd 3.4 and 3.5");
    };

    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::new(old, 3, &PathBuf::from(backup.path("live")));
    let upgrade = |cluster: &mut Cluster, member| {
        cluster.kill_member(member);
        cluster.version = new.clone();
        cluster.start_member(member);
    };
    let requests =
        |cluster: &Cluster| cluster.metric(0, "grpc_server_started_total", &["AuthStatus"]);
    upgrade(&mut cluster, 0);
    backup.use_cluster(&cluster);

    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
    agents[0].start(&backup);
    wait_until("a timeline", || durable_revision(&agents[0]).is_some(), || agents[0].log());
    cluster.ctl(&["put", "/during", "1"]);
    wait_for_archive(&cluster, &agents);
    assert!(requests(&cluster) < 1.0);

    upgrade(&mut cluster, 1);
    upgrade(&mut cluster, 2);
    wait_until("the agent reads the accounts", || requests(&cluster) >= 1.0, || agents[0].log());
    cluster.ctl(&["put", "/after", "1"]);
    let revision = wait_for_archive(&cluster, &agents);
    assert_eq!(restore_exact(&backup, "now", "now")["plan"]["revision"], revision);
}
