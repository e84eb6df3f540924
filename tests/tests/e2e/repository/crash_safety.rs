//! Sends SIGKILL and SIGINT to saves and restores at random times. The repository and the target
//! must be either unchanged or complete, and the same command must succeed on the next run.
//!
//! Set `ETCDR_TEST_ROUNDS=100` for a full run.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::kills::RandomKiller;
use etcdr_tests::process::PROCESS_TIMEOUT;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::write_bulk;

use crate::{assert_nothing_restored, boot_restored, one_member_layout, restore};

/// Starts a cluster with enough data that a save runs long enough to be interrupted.
fn start_large_cluster(backup: &mut BackupFixture) -> Cluster {
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    write_bulk(&cluster, 21, 24);
    backup.use_cluster(&cluster);
    cluster
}

/// Declares two tests for a function that takes the number of kills: `briefly` in the extended
/// tier, and `in_full` for `make test-long`.
macro_rules! test_kills {
    ($name:ident) => {
        mod $name {
            #[test]
            #[ignore = "extended: randomized loop"]
            fn briefly() {
                super::$name(2);
            }

            #[test]
            #[ignore = "extended: randomized loop"]
            fn in_full() {
                super::$name(etcdr_tests::rounds(12));
            }
        }
    };
}

fn killed_save_leaves_only_complete_snapshots(count: usize) {
    let mut backup = BackupFixture::new();
    let cluster = start_large_cluster(&mut backup);

    let mut killer = RandomKiller::timed(22, || drop(backup.save()));
    while killer.kills() < count {
        killer.kill(&mut backup.spawn(&["snapshot", "save"]));
        for id in backup.snapshot_ids() {
            backup.run(&["verify", &id, "--level", "object"]).assert_ok();
        }
    }

    let id = backup.save();
    backup.run(&["verify", &id, "--level", "structure"]).assert_ok();
    drop(cluster);
}
test_kills!(killed_save_leaves_only_complete_snapshots);

fn killed_restore_leaves_no_target_or_a_complete_one(count: usize) {
    check_killed_restore(&[], count);
}
test_kills!(killed_restore_leaves_no_target_or_a_complete_one);

#[test]
#[ignore = "extended: randomized loop"]
fn killed_rebuild_leaves_no_partial_target_and_no_copy_of_the_source() {
    check_killed_restore(&["--rebuild"], etcdr_tests::rounds(12));
}

/// If the target already exists, a killed restore always leaves a directory at that path: either
/// the old one or the new one.
#[test]
#[ignore = "extended: randomized loop"]
fn killed_replacement_leaves_the_old_directory_or_the_new_one() {
    let mut backup = BackupFixture::new();
    let cluster = start_large_cluster(&mut backup);
    backup.save();
    drop(cluster);

    let members = one_member_layout(&backup);
    let target = &members[0].data_dir;
    let initial_cluster = etcdr_tests::etcd::initial_cluster(&members);
    let parent = target.parent().unwrap();
    let data_dir = target.display().to_string();
    let args = ["restore", "latest", "--data-dir", &data_dir, "--name", "m0", "--replace"];
    let args = [&args[..], &["--initial-cluster", &initial_cluster]].concat();

    let is_old_dir = |dir: &Path| dir.join("precious").exists();
    let reset_target = || {
        drop(remove_tree(parent));
        std::fs::create_dir_all(target).unwrap();
        std::fs::write(target.join("precious"), "old").unwrap();
    };
    reset_target();

    let mut killer = RandomKiller::timed(24, || drop(backup.run(&args)));
    let mut waits_for_rename = false;
    while waits_for_rename || killer.kills() < etcdr_tests::rounds(12).div_ceil(2) {
        reset_target();
        let mut running = backup.spawn(&args);
        if waits_for_rename {
            // Kills the process as close to the renames as possible.
            let is_moved_aside = |name: &String| name.contains("etcdr-moved");
            let started = Instant::now();
            while running.is_running() && !files_under(parent).iter().any(is_moved_aside) {
                assert!(started.elapsed() < PROCESS_TIMEOUT, "{}", running.log());
            }
            running.kill();
        } else {
            killer.kill(&mut running);
        }
        waits_for_rename = !waits_for_rename;

        let files_after_kill = files_under(parent);
        if is_old_dir(target) {
            let output = backup.run(&args);
            assert!(matches!(output.code, 0 | 3), "{output:?}");
        }
        assert_complete_data_dir(&backup, target);

        let files_after_retry = files_under(parent);
        let old_copies =
            files_after_retry.iter().filter(|name| name.ends_with("/precious")).count();
        assert_eq!(old_copies, 1, "{files_after_kill:?}, then {files_after_retry:?}");
    }
}

/// Kills a restore with `extra_args` at `count` random times, and checks the target each time.
#[track_caller]
fn check_killed_restore(extra_args: &[&str], count: usize) {
    let mut backup = BackupFixture::new();
    let cluster = start_large_cluster(&mut backup);
    backup.save();
    let live_hash = cluster.hash_kv(cluster.revision())[0];
    drop(cluster);

    let members = one_member_layout(&backup);
    let target = members[0].data_dir.clone();
    let parent = target.parent().unwrap().to_owned();
    let dir = parent.display().to_string();
    let initial_cluster = etcdr_tests::etcd::initial_cluster(&members);
    let args = ["restore", "latest", "--all-members", &dir, "--initial-cluster", &initial_cluster];
    let args = [&args[..], &["--bump-revision", "0"], extra_args].concat();

    let mut killer = RandomKiller::timed(23, || drop(backup.run(&args)));
    while killer.kills() < count {
        drop(remove_tree(&parent));
        killer.kill(&mut backup.spawn(&args));

        if target.exists() {
            assert_complete_data_dir(&backup, &target);
        } else {
            // The next run removes the leftovers of the killed run, and succeeds.
            let output = backup.run(&args);
            assert!(matches!(output.code, 0 | 3), "{output:?}");
            let is_leftover = |name: &String| name.contains("partial") || name.ends_with("source");
            let leftovers: Vec<_> = files_under(&parent).into_iter().filter(is_leftover).collect();
            assert_eq!(leftovers, Vec::<String>::new());
            assert_complete_data_dir(&backup, &target);
        }
    }

    let restored = boot_restored(versions::newest(), members);
    assert_eq!(restored.hash_kv(restored.revision()), [live_hash]);
}

#[track_caller]
fn assert_complete_data_dir(backup: &BackupFixture, target: &Path) {
    let db = target.join("member/snap/db").display().to_string();
    // A restored database has no trailing checksum, which causes a warning.
    let output = backup.run(&["verify", "--file", &db, "--level", "structure"]);
    assert!(matches!(output.code, 0 | 3), "{output:?}");

    let files = files_under(target);
    for suffix in [".wal", ".snap", "db"] {
        assert!(files.iter().any(|name| name.ends_with(suffix)), "no {suffix} in {files:?}");
    }
}

/// An interrupted command has less than a second to finish.
mod timing {
    use super::*;

    #[test]
    fn interrupted_save_cleans_up_and_reports_the_interruption() {
        let mut backup = BackupFixture::new();
        let cluster = start_large_cluster(&mut backup);
        let proxy = etcdr_tests::proxy::Proxy::start(
            cluster.endpoint().trim_start_matches("http://"),
            etcdr_tests::proxy::Fault::Slow(2 << 20),
        );
        backup.set_env("ETCDCTL_ENDPOINTS", &proxy.address);

        for signal in ["INT", "TERM"] {
            let mut running = backup.spawn(&["snapshot", "save"]);
            let before = proxy.bytes_transferred();
            while proxy.bytes_transferred() < before + 1_000_000 && running.is_running() {
                std::thread::sleep(Duration::from_millis(5));
            }

            running.signal(signal);
            assert_eq!(running.wait(), 130, "{}", running.log());
            assert!(running.log().contains(wording("command.interrupted")), "{}", running.log());
            assert_eq!(backup.object_keys(), ["etcdr.json"]);
        }
    }

    #[test]
    #[ignore = "extended: slow"]
    fn interrupted_restore_leaves_no_files() {
        let mut backup = BackupFixture::new();
        let cluster = start_large_cluster(&mut backup);
        backup.save();
        drop(cluster);

        let members = one_member_layout(&backup);
        let target = &members[0].data_dir;
        let data_dir = target.display().to_string();
        let initial_cluster = etcdr_tests::etcd::initial_cluster(&members);
        let args = [
            "restore",
            "latest",
            "--name",
            "m0",
            "--data-dir",
            &data_dir,
            "--initial-cluster",
            &initial_cluster,
        ];

        let mut interrupted = 0;
        for delay_ms in [5, 20, 40, 60, 80, 100, 120] {
            let mut running = backup.spawn(&args);
            running.wait_for_signal_handlers();
            std::thread::sleep(Duration::from_millis(delay_ms));
            running.signal("INT");
            match running.wait() {
                130 => {
                    interrupted += 1;
                    assert_nothing_restored(&backup);
                }
                // The restore finished first.
                0 | 3 => remove_tree(backup.path("restored")).unwrap(),
                code => panic!("{code}: {}", running.log()),
            }
        }
        assert!(interrupted > 0, "no restore was interrupted");
        restore(&backup, &["latest"], &members, &[]);
    }
}
