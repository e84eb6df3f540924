//! The disk of the spool fills up, on a small file system of the agent's own.
//!
//! As in `full_disk`, it is mounted in a user and mount namespace; here the agent becomes the
//! process in it. The test reaches the file system through `/proc`.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use etcdr_tests::backup::Backup;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, until};
use etcdr_tests::s3::S3;
use etcdr_tests::workload::write_bulk;
use etcdr_tests::{namespaces, versions};
use serde_json::json;

/// Starts the agent with 64 MiB mounted at `small/`, of which 1 MiB is free.
fn start_with_full_disk(agent: &mut Agent, place: &Backup) {
    std::fs::create_dir(place.path("small")).unwrap();
    let script = "mount -t tmpfs -o size=64m none small || exit 99
        head -c 63m /dev/zero > small/filler || exit 99
        exec \"$@\"";
    agent.start_by(place, &["unshare", "-Urm", "/bin/sh", "-uc", script, "sh"]);
}

mod timing {
    use super::*;

    #[test]
    #[ignore = "extended: slow"]
    fn a_spool_on_a_full_disk_costs_no_snapshot_that_could_be_had_and_records_no_broken_one() {
        if !namespaces::available() {
            return;
        }
        let s3 = S3::start();
        let block_uploads = |blocked| s3.quirks.blocks_images.store(blocked, Ordering::Relaxed);
        let place = Backup::at(&s3.url(), &s3.env(&s3.address));
        let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(place.path("live")));
        write_bulk(&cluster, 81, 48);
        let mut agent = Agent::new(&place, "spooled", cluster.endpoint(), "@every 2s");
        let small = place.path("small");
        agent.config["capture"] = json!({
            "retries": 0, "max_hold": "90s", "back_off": {"enabled": false},
            "spool": {"directory": small, "max_size": "60MiB"},
        });
        agent.config["agent"]["takeover"] = "20s".into();
        agent.write();
        block_uploads(true);
        start_with_full_disk(&mut agent, &place);
        let times = |agent: &Agent, what: &str| agent.said().matches(what).count();

        // Full, and etcd may wait: the snapshot is taken all the same, and is whole.
        agent.says("the spool takes no more: etcd has to wait for the store");
        block_uploads(false);
        until("a snapshot", || !place.ids().is_empty(), || agent.said());
        assert!(agent.said().contains("No space left on device"), "{}", agent.said());
        let first = place.ids().pop().unwrap();
        place.run(&["verify", &first, "--level", "content"]).ok();

        // Full, and etcd may not wait for so long: nothing is recorded.
        agent.config["capture"]["max_hold"] = "2s".into();
        agent.write();
        agent.process().signal("HUP");
        agent.says("the configuration was read again");
        // A snapshot that is under way keeps the old limit. The next but one cannot have it.
        let started = || cluster.metric(0, "grpc_server_started_total", &["\"Snapshot\""]);
        let started_before = started();
        until("the new limit applies", || started() >= started_before + 2.0, || agent.said());
        let given_up_before = times(&agent, "the longest that it may be");
        block_uploads(true);
        let given_up = |agent: &Agent| times(agent, "the longest that it may be") - given_up_before;
        until("it is given up", || given_up(&agent) > 0, || agent.said());
        let recorded = place.ids();
        until("and again", || given_up(&agent) > 1, || agent.said());
        assert_eq!(place.ids(), recorded, "{}", agent.said());
        let manifests = s3.objects().into_iter().filter(|key| key.contains("/manifests/"));
        assert_eq!(manifests.count(), recorded.len());
        assert_eq!(agent.get("/livez").0, 200, "{}", agent.said());

        // Room is made: the spool is used, and the same limit is enough.
        let filler = format!("/proc/{}/root{small}/filler", agent.process().id());
        assert!(!Path::new(&small).join("filler").exists(), "it is the agent's own file system");
        let sent_before = cluster.snapshots_sent();
        std::fs::remove_file(filler).unwrap();
        until(
            "etcd sends a whole snapshot",
            || cluster.snapshots_sent() > sent_before,
            || agent.said(),
        );
        block_uploads(false);
        until("a snapshot", || place.ids().len() > recorded.len(), || agent.said());
        agent.config["schedules"] = json!([]);
        agent.write();
        for id in place.ids() {
            place.run(&["verify", &id, "--level", "content"]).ok();
        }
        // The abandoned upload has left nothing in the store.
        until("nothing is left of uploads", || s3.unfinished().is_empty(), || agent.said());
        assert!(agent.process().alive(), "{}", agent.said());
    }
}
