//! An agent that starts during a storage outage spools the changes of its own history only.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::s3::S3Server;
use etcdr_tests::trees::move_tree;
use etcdr_tests::wording::wording;

use super::outages::{spooled_files, timeline_count, wait_for_spool};
use super::{
    restore_exact, restore_with_etcdutl, start_archiving, wait_for_archive, wait_for_next_flush,
};
use crate::reported_hash_kv;

fn start_with_spool(backup: &mut BackupFixture) -> (Cluster, [Agent; 1]) {
    let state = backup.path("state");
    start_archiving(backup, |config| {
        config["agent"]["state_dir"] = state.into();
        config["stream"]["prove"] = "60m".into();
    })
}

#[test]
fn timeline_without_changes_continues_while_the_repository_is_unmounted() {
    let mut backup = BackupFixture::new();
    let (mut cluster, [mut agent]) = start_with_spool(&mut backup);
    agent.kill();
    move_tree(backup.path("repository"), backup.path("away"));

    cluster.put("/secret", "before the start");
    agent.start(&backup);
    cluster.put("/secret", "after the start");
    wait_for_spool(&backup, &cluster, &agent);
    let hash = cluster.hash_kv(cluster.revision())[0];
    cluster.kill();

    move_tree(backup.path("away"), backup.path("repository"));
    wait_until("an empty spool", || spooled_files(&backup).is_empty(), || agent.log());
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "now")), hash);
}

#[test]
#[ignore = "extended: waits for timeouts"]
fn compacted_cluster_continues_while_the_bucket_is_unreachable() {
    let mut s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let (cluster, mut agents) = start_with_spool(&mut backup);
    cluster.put("/secret", "archived");
    wait_for_archive(&cluster, &agents);
    s3.stop();

    for spool in ["empty", "in use"] {
        agents[0].process().signal("TERM");
        agents[0].process().wait();
        cluster.ctl(&["compaction", "--physical", &cluster.revision().to_string()]);
        agents[0].start(&backup);
        cluster.put("/secret", spool);
        wait_for_spool(&backup, &cluster, &agents[0]);
    }

    s3.restart();
    wait_for_archive(&cluster, &agents);
    cluster.put("/secret", "last");
    let last = wait_for_archive(&cluster, &agents);
    assert_eq!(timeline_count(&backup), 1, "{}", agents[0].log());
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "now")), cluster.hash_kv(last)[0]);
}

#[test]
#[ignore = "extended: restarts etcd"]
fn restored_cluster_that_repeats_the_last_segment_spools_nothing() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_with_spool(&mut backup);
    let file = backup.path("old.db");
    backup.run(&["snapshot", "save", &file]).assert_ok();
    for key in ["/lost", "/repeated"] {
        cluster.put(key, "1");
        wait_for_archive(&cluster, &agents);
    }
    wait_for_next_flush(&agents[0]);
    agents[0].kill();
    move_tree(backup.path("repository"), backup.path("away"));

    let cluster = restore_with_etcdutl(cluster, &file);
    for key in ["/other", "/repeated", "/later"] {
        cluster.put(key, "1");
        // These Raft entries have no revision, and keep the counters from revealing the restore.
        (0..4).for_each(|_| drop(cluster.ctl(&["del", "/absent"])));
    }
    let [agent] = &mut agents;
    agent.config["etcd"]["endpoint"] = cluster.endpoint().into();
    agent.write_config();
    agent.start(&backup);

    let has_spooled = || !spooled_files(&backup).is_empty();
    let has_refused = || agent.log().contains(wording("stream.cannot-continue"));
    wait_until("the agent decides", || has_spooled() || has_refused(), || agent.log());
    assert!(!has_spooled(), "{}", agent.log());
}
