//! Tests that a running snapshot pauses while etcd is overloaded.

use std::path::PathBuf;
use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, free_port};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::write_bulk;
use serde_json::json;

mod timing {
    use super::*;

    /// The snapshot stream pauses while the cluster cannot serve reads, and completes afterwards.
    ///
    /// While the agent's member streams the snapshot, the test stops the other two members, so
    /// linearizable reads get no response. The metrics URL is unreachable, which makes the agent
    /// rely on the latency of those reads.
    #[test]
    #[ignore = "extended: slow"]
    fn snapshot_pauses_while_etcd_is_unresponsive_and_completes_afterwards() {
        let backup = BackupFixture::new();
        let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
        write_bulk(&cluster, 91, 12);

        let proxy = Proxy::start(cluster.endpoint().trim_start_matches("http://"), Fault::None);
        let mut agent =
            Agent::new(&backup, "polite", &format!("http://{}", proxy.address), "@yearly");
        agent.config["etcd"]["metrics_url"] = format!("http://127.0.0.1:{}", free_port()).into();
        agent.config["capture"] = json!({
            "nice": 0,
            "rate_limit": "2MiB",
            "back_off": {"latency": "500ms", "every": "200ms", "max_pause": "3s"},
        });
        agent.write_config();
        agent.start(&backup);

        agent.wait_for_log(wording("log.snapshot-started"));
        let bytes_at_start = proxy.bytes_transferred();
        wait_until(
            "the stream flows",
            || proxy.bytes_transferred() > bytes_at_start + (3 << 20),
            || agent.log(),
        );
        assert!(
            !agent.log().contains(wording("save.yields-to-etcd")),
            "without a reason: {}",
            agent.log()
        );

        for member in [1, 2] {
            cluster.signal_member(member, "STOP");
        }
        agent.wait_for_log(wording("save.yields-to-etcd"));
        let bytes_before_pause = proxy.bytes_transferred();
        std::thread::sleep(Duration::from_secs(1));
        let bytes_during_pause = proxy.bytes_transferred() - bytes_before_pause;
        for member in [1, 2] {
            cluster.signal_member(member, "CONT");
        }

        assert!(
            bytes_during_pause < 512 << 10,
            "{bytes_during_pause} bytes were taken in a second of a pause"
        );
        assert_eq!(backup.snapshot_ids().len(), 0, "{}", agent.log());
        wait_until("it is finished", || !backup.snapshot_ids().is_empty(), || agent.log());
        assert!(!agent.log().contains(wording("log.snapshot-failed")), "{}", agent.log());
        backup.run(&["verify", "latest", "--level", "content"]).assert_ok();
    }
}
