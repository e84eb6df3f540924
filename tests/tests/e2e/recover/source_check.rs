//! The check that `recover` and drills run on their source.

use etcdr_restore_engine::mvcc::RowKey;
use etcdr_schemas::Revision;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions::newest;

use super::host::Host;
use crate::restore::malformed_snapshots::{put_record, write_modified_copy};
use crate::stream::{archiving_agent, durable_revision};

#[test]
fn point_that_ends_with_a_deletion_passes_every_check() {
    run_isolated(|| {
        let mut host = Host::new();
        host.ctl(&["put", "old", "1"]).assert_ok();
        let mut agent = archiving_agent(&host.backup, "one", &host.endpoint);
        agent.start(&host.backup);
        wait_until("the agent archives", || durable_revision(&agent).is_some(), || agent.log());
        host.put("precious");
        host.ctl(&["del", "old"]).assert_ok();
        let revision = host.revision();
        let is_archived = || durable_revision(&agent) >= Some(revision);
        wait_until("the deletion is archived", is_archived, || agent.log());
        agent.kill();

        let backup = &host.backup;
        backup.run(&["drill", "now"]).assert_ok();
        let dir = backup.path("restored");
        let restore = ["restore", "now", "--history", "current", "--bump-revision", "0"];
        backup.run(&[&restore[..], &["--data-dir", &dir, "--warnings-ok"]].concat()).assert_ok();
        let report = backup.run_json(&["verify", "--file", &dir, "--level", "semantic"]);
        assert_eq!(report["revision"], revision);
        assert!(!report["findings"].to_string().contains("mvcc."), "{report:#}");

        host.hold_containers(true);
        host.power_off();
        remove_tree(host.backup.path("etcd/member")).unwrap();
        host.power_on();
        let preview = host.run(&["--dry-run"]).assert_ok();
        assert!(preview.stdout_text().contains(&format!("revision {revision}")), "{preview:?}");

        host.hold_containers(false);
        host.run(&["--to", "now", "--restore", "--yes", "--warnings-ok"]).assert_ok();
        assert_eq!(host.value(), "precious");
        assert_eq!(host.ctl(&["get", "old"]).assert_ok().stdout_text(), "");
    });
}

#[test]
fn drill_fails_for_a_snapshot_that_recover_refuses() {
    run_isolated(|| {
        let host = Host::new();
        let source = SourceSnapshot::for_version(newest());
        // etcd serves this record of the key `k`, which has version 9 at its creation.
        let revision = source.workload.revision + 1;
        let mut record = b"\x0a\x01k".to_vec();
        prost::encoding::int64::encode(2, &revision, &mut record);
        prost::encoding::int64::encode(3, &revision, &mut record);
        prost::encoding::int64::encode(4, &9, &mut record);
        let file = write_modified_copy(&host.backup, source.bytes(), |buckets| {
            put_record(buckets, b"key", &RowKey::put(Revision(revision), 0).encode(), &record);
        });
        let id = host.backup.run(&["snapshot", "import", &file]).assert_ok().stdout_text();

        let recovery = host.run(&["--to", id.trim(), "--restore", "--dry-run"]);
        recovery.assert_code(20).assert_stderr("mvcc.generation");
        let drill = host.backup.run(&["drill", id.trim()]).assert_code(20);
        assert!(drill.stdout_text().contains("mvcc.generation"), "{drill:?}");
    });
}
