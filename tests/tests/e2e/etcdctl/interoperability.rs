//! etcd's own tools can restore snapshots that etcdr exports, and etcdr can restore theirs.

use std::path::PathBuf;

use etcdr_tests::backup::Backup;
use etcdr_tests::etcd::{Cluster, initial_cluster};
use etcdr_tests::oracle::State;
use etcdr_tests::process::{command, finish};
use etcdr_tests::source::Source;
use etcdr_tests::test_each_version;
use etcdr_tests::versions::EtcdVersion;
use etcdr_tests::{versions, workload};

use crate::{boot, hash_of, one_member, restore};

fn etcd_tools_restore_an_exported_file(version: &EtcdVersion) {
    let mut backup = Backup::new();
    let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    let load = workload::write(&cluster, 5, 8);
    let before = State::of(&cluster);
    let live_hash = cluster.hash_kv(load.revision)[0];
    backup.watch(&cluster);
    backup.save();
    drop(cluster);

    let file = backup.path("exported.db");
    backup.json(&["snapshot", "export", "latest", &file]);

    let members = one_member(&backup);
    let mut tool = command(version.restorer());
    tool.env("ETCDCTL_API", "3").args(["snapshot", "restore", &file, "--name", "m0"]);
    tool.arg("--data-dir").arg(&members[0].data_dir);
    tool.args(["--initial-cluster", &initial_cluster(&members)]);
    tool.args(["--initial-advertise-peer-urls", &members[0].peer]);
    finish(&mut tool, &[]).ok();

    let restored = boot(version, members);
    assert_eq!(restored.hash_kv(load.revision), [live_hash]);
    before.assert_same(&State::of(&restored));
}
test_each_version!(etcd_tools_restore_an_exported_file);

fn etcdr_restores_a_file_saved_by_etcdctl(version: &EtcdVersion) {
    let source = Source::of(version);
    let backup = Backup::without_repository();
    let members = one_member(&backup);
    let file = source.file.display().to_string();

    let receipt = restore(&backup, &["--file", &file], &members, &["--bump-revision", "0"]);
    assert_eq!(hash_of(&receipt), source.hash);

    let restored = boot(version, members);
    assert_eq!(restored.hash_kv(source.load.revision), [source.hash]);
    source.state.assert_same(&State::of(&restored));
}
test_each_version!(etcdr_restores_a_file_saved_by_etcdctl);

#[test]
fn export_reproduces_an_imported_file_exactly() {
    let source = Source::of(versions::newest());
    let backup = Backup::new();
    backup.run(&["snapshot", "import", &source.file.display().to_string()]).ok();

    let file = backup.path("exported.db");
    backup.run(&["snapshot", "export", "latest", &file]).ok();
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

    let source = Source::of(versions::newest());
    let backup = Backup::new();
    backup.run(&["snapshot", "import", &source.file.display().to_string()]).ok();
    let image = backup.objects().into_iter().find(|key| key.ends_with(".db.zst.age")).unwrap();

    let mut shell = command("/bin/sh");
    shell.args(["-c", "age -d -i \"$1\" \"$2\" | zstd -d", "sh"]);
    shell.arg(backup.path("keys/identity.txt")).arg(backup.object(&image));
    assert!(finish(&mut shell, &[]).ok().stdout == source.bytes());
}
