//! Tests of an agent whose spool disk is full.
//!
//! The spool is on a small file system that is mounted in a user and mount namespace, as in the
//! `full_disk` tests. The agent runs in that namespace, and the test accesses the file system
//! through `/proc`.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::s3::S3Server;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::write_bulk;
use etcdr_tests::{namespaces, versions};
use serde_json::json;

/// A value of `capture.max_hold` that is long enough for a busy host to write the snapshot to the
/// spool.
const MAX_HOLD: Duration = Duration::from_secs(10);

/// Starts the agent with 64 MiB mounted at `small/`, of which 1 MiB is free.
fn start_with_full_disk(agent: &mut Agent, backup: &BackupFixture) {
    std::fs::create_dir(backup.path("small")).unwrap();
    let script = "mount -t tmpfs -o size=64m none small || exit 99
        head -c 63m /dev/zero > small/filler || exit 99
        exec \"$@\"";
    agent.start_wrapped(backup, &["unshare", "-Urm", "/bin/sh", "-uc", script, "sh"]);
}

mod timing {
    use super::*;

    #[test]
    #[ignore = "extended: slow"]
    fn full_spool_disk_fails_saves_only_past_max_hold_and_commits_no_corrupt_snapshot() {
        if !namespaces::available() {
            return;
        }
        let s3 = S3Server::start();
        let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
        let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
        write_bulk(&cluster, 81, 48);

        let mut agent = Agent::new(&backup, "spooled", cluster.endpoint(), "@yearly");
        let spool_dir = backup.path("small");
        agent.config["schedules"] = json!([]);
        agent.config["capture"] = json!({
            "nice": 0,
            "retries": 0, "max_hold": "90s", "back_off": {"enabled": false},
            "spool": {"directory": spool_dir, "max_size": "60MiB"},
        });
        agent.write_config();
        start_with_full_disk(&mut agent, &backup);
        let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
        wait_until("it is ready", || agent.http_get("/readyz").0 == 200, || agent.log());

        // Requests a snapshot, blocks its upload while `wait` runs, and returns the exit code.
        let save_with_blocked_upload = |wait: &dyn Fn()| {
            s3.quirks.blocked_images.store(0, Ordering::Relaxed);
            s3.quirks.blocks_images.store(true, Ordering::Relaxed);
            let mut save_process = backup.spawn(&["snapshot", "save", "--agent", &socket]);
            let is_blocked = || s3.quirks.blocked_images.load(Ordering::Relaxed) > 0;
            wait_until("the upload is blocked", is_blocked, || save_process.log());
            wait();
            s3.quirks.blocks_images.store(false, Ordering::Relaxed);
            save_process.wait()
        };

        // The disk is full, but `max_hold` is generous, so the save still produces an intact
        // snapshot.
        let code = save_with_blocked_upload(&|| agent.wait_for_log(wording("log.spool-full")));
        assert_eq!(code, 0, "{}", agent.log());
        assert!(agent.log().contains("No space left on device"), "{}", agent.log());
        backup.run(&["verify", "latest", "--level", "content"]).assert_ok();

        // The disk is full, and the upload is blocked for longer than `max_hold`.
        agent.config["capture"]["max_hold"] = format!("{}s", MAX_HOLD.as_secs()).into();
        agent.write_config();
        agent.process().signal("HUP");
        agent.wait_for_log(wording("log.config-reloaded"));
        let ids_before = backup.snapshot_ids();
        for attempt in 1..=2 {
            let code =
                save_with_blocked_upload(&|| std::thread::sleep(MAX_HOLD + Duration::from_secs(1)));
            assert_eq!(code, 1, "{}", agent.log());
            let logged_aborts = || agent.log().matches(wording("save.max-hold-exceeded")).count();
            wait_until("it is logged", || logged_aborts() >= attempt, || agent.log());
        }
        assert_eq!(backup.snapshot_ids(), ids_before, "{}", agent.log());
        let manifests = s3.object_keys().into_iter().filter(|key| key.contains("/manifests/"));
        assert_eq!(manifests.count(), ids_before.len());
        assert_eq!(agent.http_get("/livez").0, 200, "{}", agent.log());

        // With free space, etcd finishes within the same limit while the upload is blocked.
        let filler = format!("/proc/{}/root{spool_dir}/filler", agent.process().id());
        assert!(
            !Path::new(&spool_dir).join("filler").exists(),
            "it is the agent's own file system"
        );
        std::fs::remove_file(filler).unwrap();
        let sent_before = cluster.snapshots_sent();
        let is_sent = || cluster.snapshots_sent() > sent_before;
        let code =
            save_with_blocked_upload(&|| wait_until("etcd finishes", is_sent, || agent.log()));
        assert_eq!(code, 0, "{}", agent.log());
        assert_eq!(backup.snapshot_ids().len(), ids_before.len() + 1);
        backup.run(&["verify", "latest", "--level", "content"]).assert_ok();

        wait_until(
            "no partial upload is left",
            || s3.unfinished_uploads().is_empty(),
            || agent.log(),
        );
        assert!(agent.process().is_running(), "{}", agent.log());
    }
}
