//! etcd's own tools can restore snapshots that etcdr exports, and etcdr can restore theirs.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, initial_cluster};
use etcdr_tests::oracle::ClusterContents;
use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions::EtcdVersion;
use etcdr_tests::{test_each_version, versions, workload};

use crate::{boot_restored, one_member_layout, reported_hash_kv, restore};

fn etcd_tools_restore_an_exported_file(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    let load = workload::write(&cluster, 5, 8);
    let before = ClusterContents::read(&cluster);
    let live_hash = cluster.hash_kv(load.revision)[0];
    backup.use_cluster(&cluster);
    backup.save();
    drop(cluster);

    let file = backup.path("exported.db");
    backup.run_json(&["snapshot", "export", "latest", &file]);

    let members = one_member_layout(&backup);
    let mut tool = command(version.restore_tool());
    tool.args(["snapshot", "restore", &file, "--name", "m0"]);
    tool.arg("--data-dir").arg(&members[0].data_dir);
    tool.args(["--initial-cluster", &initial_cluster(&members)]);
    tool.args(["--initial-advertise-peer-urls", &members[0].peer_url]);
    run_to_exit(&mut tool, &[]).assert_ok();

    let restored = boot_restored(version, members);
    assert_eq!(restored.hash_kv(load.revision), [live_hash]);
    before.assert_same(&ClusterContents::read(&restored));
}
test_each_version!(etcd_tools_restore_an_exported_file);

fn etcdr_restores_a_file_saved_by_etcdctl(version: &EtcdVersion) {
    let source = SourceSnapshot::for_version(version);
    let backup = BackupFixture::without_repository();
    let members = one_member_layout(&backup);
    let file = source.file.display().to_string();

    let receipt = restore(&backup, &["--file", &file], &members, &["--bump-revision", "0"]);
    assert_eq!(reported_hash_kv(&receipt), source.hash_kv);

    let restored = boot_restored(version, members);
    assert_eq!(restored.hash_kv(source.workload.revision), [source.hash_kv]);
    source.contents.assert_same(&ClusterContents::read(&restored));
}
test_each_version!(etcdr_restores_a_file_saved_by_etcdctl);

#[test]
fn export_reproduces_an_imported_file_exactly() {
    let source = SourceSnapshot::for_version(versions::newest());
    let backup = BackupFixture::new();
    backup.run(&["snapshot", "import", &source.file.display().to_string()]).assert_ok();

    let file = backup.path("exported.db");
    backup.run(&["snapshot", "export", "latest", &file]).assert_ok();
    assert!(std::fs::read(&file).unwrap() == source.bytes());
}

/// Backups must be readable without etcdr, using only the standard `age` and `zstd` tools.
///
/// If those tools are missing, the test is skipped, except in CI. The tests of the `repository`
/// crate also decode both layers, using the libraries.
#[test]
fn snapshot_data_is_readable_with_stock_age_and_zstd() {
    if !etcdr_tests::skip::has_tools(&["age", "zstd"]) {
        return;
    }

    let source = SourceSnapshot::for_version(versions::newest());
    let backup = BackupFixture::new();
    backup.run(&["snapshot", "import", &source.file.display().to_string()]).assert_ok();
    let image = backup.object_keys().into_iter().find(|key| key.ends_with(".db.zst.age")).unwrap();

    let mut shell = command("/bin/sh");
    shell.args(["-c", "age -d -i \"$1\" \"$2\" | zstd -d", "sh"]);
    shell.arg(backup.path("keys/identity.txt")).arg(backup.object_path(&image));
    assert!(run_to_exit(&mut shell, &[]).assert_ok().stdout == source.bytes());
}
