//! Commands on a full disk, simulated by a small dedicated file system.
//!
//! The file system is mounted in a user and mount namespace.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, free_port};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::process::{CommandOutput, run};
use etcdr_tests::s3::S3Server;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::Rng;
use serde_json::json;

use crate::{backup_with_snapshot, one_member_cluster, run_in_namespace};

/// Runs a shell script with a file system of `size` mounted at `small/`. `$1` is the etcdr binary.
/// Returns `None` if namespaces are unavailable.
fn on_small_disk(backup: &BackupFixture, size: &str, script: &str) -> Option<CommandOutput> {
    std::fs::create_dir_all(backup.path("small")).unwrap();
    let script = format!("mount -t tmpfs -o size={size} none small || exit 99\n{script}");
    run_in_namespace(backup, &script)
}

#[test]
fn a_repository_on_a_full_disk_gets_no_manifest() {
    let backup = BackupFixture::without_repository();
    let bulk = Rng(31).bytes(4 << 20);
    std::fs::write(backup.path("filler"), bulk).unwrap();
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    let recipient = backup.recipient();

    for filler_kib in ["4064", "4080", "4092"] {
        let script = format!(
            "export ETCDR_REPOSITORY=file://$PWD/small/repository
             \"$1\" init --recipient {recipient} >&2 || exit 98
             head -c {filler_kib}k filler > small/filler 2>/dev/null
             \"$1\" snapshot import {file}; code=$?
             find small -type f -name '*.json' -path '*manifests*'
             find small -type f -path '*images*'
             rm small/filler
             \"$1\" snapshot import {file} >/dev/null || exit 97
             exit $code"
        );

        let Some(output) = on_small_disk(&backup, "4m", &script) else { return };
        let output = output.assert_code(1);
        assert!(output.stderr.to_lowercase().contains("space"), "{}", output.stderr);
        assert_eq!(output.stdout_text().trim(), "", "left behind on the full disk");
    }
}

/// The disk has no free byte, yet each deletion must still be recorded in the deletion log.
#[test]
fn on_a_full_disk_snapshots_can_be_deleted_and_pruned() {
    let backup = BackupFixture::without_repository();
    let bulk = Rng(32).bytes(8 << 20);
    std::fs::write(backup.path("filler"), bulk).unwrap();
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    let recipient = backup.recipient();

    for command in ["prune --keep-last 1 --grace 0", "snapshot delete --yes --force \"$old\""] {
        let script = format!(
            "export ETCDR_REPOSITORY=file://$PWD/small/repository
             \"$1\" init --recipient {recipient} >&2 || exit 98
             old=$(\"$1\" snapshot import {file} --taken-at 2026-01-01T00:00:00Z) || exit 97
             new=$(\"$1\" snapshot import {file} --taken-at 2026-01-02T00:00:00Z) || exit 96
             cat filler filler > small/filler 2>/dev/null
             echo x > small/x 2>/dev/null; [ -s small/x ] && exit 95
             \"$1\" {command} >&2; code=$?
             \"$1\" snapshot list -q -o json | grep -c \"$new\" >/dev/null || exit 94
             find small -type f -name '*.json' -path '*manifests*' | wc -l
             exit $code"
        );

        let Some(output) = on_small_disk(&backup, "8m", &script) else { return };
        let manifest_count = output.assert_ok().stdout_text();
        assert_eq!(manifest_count.trim(), "1", "{command}");
    }
}

/// Returns a repository with four snapshots on a disk that is then filled, and its cluster.
fn repository_on_a_full_disk() -> (BackupFixture, Cluster) {
    let mut backup = BackupFixture::without_repository();
    let disk = backup.path("small");
    std::fs::create_dir(&disk).unwrap();
    run(Path::new("mount"), &["-t", "tmpfs", "-o", "size=8m", "none", &disk]).assert_ok();
    backup.repository = format!("file://{disk}/repository");
    backup.set_env("ETCDR_REPOSITORY", &backup.repository.clone());
    backup.run(&["init", "--recipient", &backup.recipient()]).assert_ok();

    let cluster = one_member_cluster(&mut backup);
    cluster.ctl_with_stdin(&["put", "/large"], &Rng(33).bytes(600_000));
    (0..4).for_each(|_| drop(backup.save()));
    std::fs::write(format!("{disk}/filler"), vec![1; 8 << 20]).unwrap_err();
    backup.run(&["snapshot", "save"]).assert_code(1).assert_stderr("etcdr prune");
    (backup, cluster)
}

#[test]
fn prune_on_a_full_disk_waits_for_the_grace_period_and_then_frees_space() {
    run_isolated(|| {
        let (backup, _cluster) = repository_on_a_full_disk();
        let prune =
            |grace| backup.run(&["prune", "--keep-last", "1", "--grace", grace]).assert_ok();
        prune("1h").assert_stderr("`etcdr prune --grace 0s --keep-last 1`");
        backup.run(&["snapshot", "save"]).assert_code(1);

        sleep(Duration::from_millis(2200));
        assert!(!prune("2s").stderr.contains("--grace"));
        backup.run(&["verify", &backup.save()]).assert_ok();
    });
}

#[test]
fn agent_prunes_a_full_disk_and_saves_again() {
    run_isolated(|| {
        let (backup, cluster) = repository_on_a_full_disk();
        let before = backup.snapshot_ids();
        let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 2s");
        agent.config["retention"] = json!({"keep_last": 1});
        agent.config["prune"] = json!({"cron": "@every 2s", "grace": "1s"});
        agent.write_config();
        agent.start(&backup);

        let has_saved = || backup.snapshot_ids().iter().any(|id| !before.contains(id));
        wait_until("the agent saves", has_saved, || agent.log());
    });
}

#[test]
fn bucket_over_its_quota_is_freed_only_by_the_explicit_flag() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let _cluster = one_member_cluster(&mut backup);
    let saved: Vec<_> = (0..5).map(|_| backup.save()).collect();
    backup.run(&["snapshot", "hold", &saved[0], "--reason", "evidence"]).assert_ok();
    backup.run(&["snapshot", "delete", &saved[1], "--yes", "--force"]).assert_ok();
    let images = || s3.object_keys().iter().filter(|key| key.contains("/images/")).count();
    s3.quirks.image_quota.store(3, Ordering::Relaxed);

    // The deletion that is already logged expires, although the bucket gets no newer object.
    sleep(Duration::from_millis(3200));
    let prune = ["prune", "--keep-last", "1", "--grace", "2s"];
    backup
        .run(&prune)
        .assert_code(1)
        .assert_stderr("prune --delete-first --keep-last 1 --grace 2s`");
    assert_eq!((images(), backup.snapshot_ids().len()), (4, 4));

    backup.run(&[&prune[..], &["--delete-first"]].concat()).assert_ok();
    assert_eq!((images(), backup.snapshot_ids().len()), (2, 2));
    assert!(backup.snapshot_ids().contains(&saved[0]));
    s3.quirks.image_quota.store(0, Ordering::Relaxed);
    backup.run(&["audit"]).assert_ok();
}

#[test]
fn restore_checks_free_space_before_writing() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    let script = "\"$1\" restore latest --name m0 --data-dir small/m0 \
         --initial-cluster m0=http://127.0.0.1:1
         code=$?; find small -mindepth 1; exit $code";
    let Some(output) = on_small_disk(&backup, "1m", script) else { return };
    let output = output.assert_code(1).assert_stderr(wording("restore.free-space"));
    assert_eq!(output.stdout_text().trim(), "", "left behind");
}

#[test]
fn an_export_to_a_full_disk_leaves_no_file() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    let script =
        "\"$1\" snapshot export latest small/out.db; code=$?; find small -mindepth 1; exit $code";
    let Some(output) = on_small_disk(&backup, "200k", script) else { return };
    let output = output.assert_code(1).assert_stderr("space");
    assert_eq!(output.stdout_text().trim(), "", "left behind");
}

/// Small Helm charts use a 100 MB volume. etcd must start on the restored data and accept writes.
#[test]
fn small_database_is_restored_and_runs_on_100_mb_volume() {
    let backup = BackupFixture::without_repository();
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    let [peer, client] = [(); 2].map(|()| format!("http://127.0.0.1:{}", free_port()));
    let script = format!(
        "PATH={}:$PATH
         \"$1\" snapshot restore {file} --data-dir small/d || exit 98
         etcd --data-dir small/d --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} \
             --initial-cluster default={peer} --listen-client-urls {client} \
             --advertise-client-urls {client} >etcd.log 2>&1 &
         trap \"kill $!\" EXIT
         for try in $(seq 300); do
             etcdctl --endpoints {client} put a b && exit
             sleep 0.1
         done
         cat etcd.log; exit 97",
        versions::newest().dir.display()
    );

    let Some(output) = on_small_disk(&backup, "100000000", &script) else { return };
    output.assert_ok();
}

/// A rebuild needs twice the database's size in free space, and checks this before it writes.
#[test]
fn rebuild_requires_free_space_for_two_databases() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    let database_bytes = SourceSnapshot::for_version(versions::newest()).bytes().len() as u64;
    // Enough for the database, the 64 MB WAL and etcd's additions, but not for a second database.
    let size = ((72 << 20) + database_bytes / 4 * 7).to_string();
    let script = "restore() {
            \"$@\" restore latest --name m0 --initial-cluster m0=http://127.0.0.1:1 \
            --rebuild --data-dir small/m0
        }
        restore \"$1\"; code=$?; find small -mindepth 1; [ $code = 1 ] || exit 98
        \"$1\" restore latest --name m0 --initial-cluster m0=http://127.0.0.1:1 \
        --data-dir small/m0 >/dev/null
        exit $code";

    let Some(output) = on_small_disk(&backup, &size, script) else { return };
    let output = output.assert_code(1).assert_stderr(wording("restore.free-space"));
    assert_eq!(output.stdout_text().trim(), "", "left behind");
}
