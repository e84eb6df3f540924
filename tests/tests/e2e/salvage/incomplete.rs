//! Directories whose WAL starts at its first entry, but lacks data that the member had.

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember};
use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions::{newest, of_minor, oldest};

use super::clusters::restore_with_etcd_tool;
use super::{DATABASE_PATH, RestoreOutcome, put_keys};

#[test]
fn kubespray_backup_directory_is_restored_from_its_snapshot() {
    let backup = BackupFixture::without_repository();
    let cluster = Cluster::new(oldest(), 1, backup.dir());
    put_keys(&cluster, "real", 20);
    let directory = backup.dir().join("etcd-backup");
    let mut v2 = command(oldest().tool("etcdctl"));
    v2.env("ETCDCTL_API", "2").args(["backup", "--data-dir"]).arg(&cluster.members[0].data_dir);
    run_to_exit(v2.arg("--backup-dir").arg(&directory), &[]).assert_ok();

    let empty = RestoreOutcome::from_dir(&backup, &directory);
    assert_eq!((empty.code, empty.live_keys()), (3, 0));
    assert!(!empty.receipt.to_string().contains("No write"), "{:#}", empty.receipt);

    cluster.ctl(&["snapshot", "save", &backup.path("etcd-backup/snapshot.db")]);
    assert_eq!(RestoreOutcome::from_dir(&backup, &directory).live_keys(), 20);
}

#[test]
fn writes_after_a_transaction_that_every_member_rejects_are_replayed() {
    let Some(version) = of_minor(7) else { return };
    let backup = BackupFixture::without_repository();
    let cluster = Cluster::new(version, 1, backup.dir());
    cluster.wait_for_cluster_version();
    put_keys(&cluster, "early", 5);
    cluster.ctl(&["compaction", "4"]);
    let mut txn = version.etcdctl();
    txn.args(["--endpoints", cluster.endpoint(), "txn"]);
    let rejected = run_to_exit(&mut txn, b"\nput /rejected 1\nget /early/1 --rev 2\n\n\n");
    rejected.assert_stderr("has been compacted");
    put_keys(&cluster, "late", 3);

    let directory = cluster.members[0].data_dir.clone();
    drop(cluster);
    fs::remove_file(directory.join(DATABASE_PATH)).unwrap();
    assert_eq!(RestoreOutcome::from_dir(&backup, &directory).live_keys(), 8);
}

#[test]
fn revisions_that_the_wal_names_but_never_reaches_are_lost() {
    let backup = BackupFixture::without_repository();
    let first = Cluster::new(newest(), 1, backup.dir());
    put_keys(&first, "seeded", 30);
    first.ctl(&["snapshot", "save", &backup.path("seed.db")]);

    let update = b"mod(\"/seeded/29\") = \"31\"\n\nput /seeded/29 updated\n\n\n";
    let cases: [(&[&str], &[u8]); 2] = [(&["txn"], update), (&["compact", "31"], b"")];
    for (request, input) in cases {
        let member = TestMember::new("m0", backup.dir().join(request[0]));
        let directory = member.data_dir.clone();
        restore_with_etcd_tool(newest(), &backup.path("seed.db"), &member);
        // Only the database is kept, so etcd starts a new WAL.
        let database = fs::read(directory.join(DATABASE_PATH)).unwrap();
        remove_tree(directory.join("member")).unwrap();
        fs::create_dir_all(directory.join("member/snap")).unwrap();
        fs::write(directory.join(DATABASE_PATH), database).unwrap();

        let cluster = Cluster::from_members(newest(), vec![member], ClusterSettings::default());
        cluster.ctl_with_stdin(request, input);
        put_keys(&cluster, "later", 5);
        drop(cluster);
        fs::remove_file(directory.join(DATABASE_PATH)).unwrap();

        let outcome = RestoreOutcome::from_dir(&backup, &directory);
        assert_eq!(outcome.code, 3, "{request:?}");
        assert_eq!(outcome.salvage()["lost_revisions"][0]["last"], 31, "{request:?}");
    }
}
