//! An agent does not report changes as archived after they have been deleted from the repository.

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::s3::S3Server;
use etcdr_tests::trees::{move_tree, remove_tree};

use super::{durable_revision, restore_exact, start_archiving, wait_for_archive};
use crate::reported_hash_kv;

#[test]
fn an_emptied_prefix_is_reported_and_receives_no_segments() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let (cluster, agents) = start_archiving(&mut backup, |_| ());
    let [agent] = &agents;
    cluster.ctl(&["put", "/a", "2"]);
    wait_for_archive(&cluster, &agents);

    let (prefix, moved) = (s3.bucket_dir().join("etcd"), s3.bucket_dir().join("moved"));
    fs::rename(&prefix, &moved).unwrap();
    wait_until(
        "the idle agent reports the loss",
        || durable_revision(agent).is_none(),
        || agent.log(),
    );

    // Each round of archiving requests the cluster's revision.
    cluster.ctl(&["put", "/a", "3"]);
    let range_requests = || cluster.metric(0, "grpc_server_handled_total", &["\"Range\""]);
    let before = range_requests();
    wait_until("two more rounds", || range_requests() >= before + 6.0, || agent.log());
    let status = agent.status();
    let stream = &status["stream"];
    assert!(stream["durable"].is_null() && stream["until"].is_null(), "{status:#}");
    assert!(stream["error"].is_string(), "{status:#}");
    assert!(!prefix.join("default/deltas").exists(), "{:?}", s3.object_keys());

    // Put the objects back, as an operator would from a versioned bucket.
    move_tree(&moved, &prefix);
    let last = wait_for_archive(&cluster, &agents);
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "now")), cluster.hash_kv(last)[0]);
    assert_eq!(backup.run_json(&["stream", "status"])["parts"].as_array().unwrap().len(), 1);
}

#[test]
#[ignore = "extended: takes several snapshots"]
fn an_idle_agent_replaces_changes_that_were_deleted() {
    for deleted in ["default/deltas/live", "default/deltas", "default"] {
        let s3 = S3Server::start();
        let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
        let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
        cluster.put("/a", "2");
        wait_for_archive(&cluster, &agents);
        // Restart the agent, because a new process may take the next snapshot without delay.
        agents[0].start(&backup);
        wait_for_archive(&cluster, &agents);

        remove_tree(s3.bucket_dir().join("etcd").join(deleted)).unwrap();

        let value = || backup.run(&["snapshot", "get", "now", "/a"]).stdout_text();
        wait_until(deleted, || value().trim() == "2", || agents[0].log());
    }
}
