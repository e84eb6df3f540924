//! An agent does not report changes as archived after they have been deleted from the repository.

use std::fs;

use etcdr_tests::backup::Backup;
use etcdr_tests::fleet::until;
use etcdr_tests::s3::S3;

use super::{archived, archiving, durable_revision, restored};
use crate::hash_of;

#[test]
fn an_emptied_prefix_is_reported_and_receives_no_segments() {
    let s3 = S3::start();
    let mut backup = Backup::at(&s3.url(), &s3.env(&s3.address));
    let (cluster, agents) = archiving(&mut backup, |_| ());
    let [agent] = &agents;
    cluster.ctl(&["put", "/a", "2"]);
    archived(&cluster, &agents);

    let (prefix, moved) = (s3.bucket().join("etcd"), s3.bucket().join("moved"));
    fs::rename(&prefix, &moved).unwrap();
    until("the idle agent reports the loss", || durable_revision(agent).is_none(), || agent.said());

    // Each round of archiving requests the cluster's revision.
    cluster.ctl(&["put", "/a", "3"]);
    let range_requests = || cluster.metric(0, "grpc_server_handled_total", &["\"Range\""]);
    let before = range_requests();
    until("two more rounds", || range_requests() >= before + 6.0, || agent.said());
    let status = agent.status();
    let stream = &status["stream"];
    assert!(stream["durable"].is_null() && stream["until"].is_null(), "{status:#}");
    assert!(stream["error"].is_string(), "{status:#}");
    assert!(!prefix.join("default/deltas").exists(), "{:?}", s3.objects());

    // Put the objects back, as an operator would from a versioned bucket.
    drop(fs::remove_dir_all(&prefix));
    fs::rename(&moved, &prefix).unwrap();
    let last = archived(&cluster, &agents);
    assert_eq!(hash_of(&restored(&backup, "now", "now")), cluster.hash_kv(last)[0]);
    assert_eq!(backup.json(&["stream", "status"])["parts"].as_array().unwrap().len(), 1);
}

#[test]
#[ignore = "extended: takes several snapshots"]
fn an_idle_agent_replaces_changes_that_were_deleted() {
    for deleted in ["default/deltas/live", "default/deltas", "default"] {
        let s3 = S3::start();
        let mut backup = Backup::at(&s3.url(), &s3.env(&s3.address));
        let (cluster, mut agents) = archiving(&mut backup, |_| ());
        cluster.ctl(&["put", "/a", "2"]);
        archived(&cluster, &agents);
        // Restart the agent, because a new process may take the next snapshot without delay.
        agents[0].start(&backup);
        archived(&cluster, &agents);

        fs::remove_dir_all(s3.bucket().join("etcd").join(deleted)).unwrap();

        let value = || backup.run(&["snapshot", "get", "now", "/a"]).stdout_text();
        until(deleted, || value().trim() == "2", || agents[0].said());
    }
}
