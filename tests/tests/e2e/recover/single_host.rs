//! Recoveries of a cluster with one member.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::process::{find_processes, run_to_exit, send_signal};
use etcdr_tests::trees::{copy_tree, remove_tree};
use etcdr_tests::wording::{wording, wording_with};

use super::host::Host;
use crate::compatibility::{self, WITH_HOST_FILES};

#[test]
#[ignore = "extended: slow"]
fn host_that_lost_its_data_recovers_after_the_command_is_killed_at_any_time() {
    run_isolated(|| {
        let host = Host::new();
        host.put("one");
        host.put("two");
        host.save();
        assert_eq!(host.report(&[], 3)["situation"], "healthy");

        host.lose_data();
        assert_eq!(host.report(&[], 0)["situation"], "empty_cluster");
        assert_eq!(host.value(), "", "nothing was changed");

        for milliseconds in [50, 100, 200, 300, 400, 500, 600, 800, 1000, 1500] {
            let mut killed = host.recover(&["--yes"]).spawn().unwrap();
            sleep(Duration::from_millis(milliseconds));
            drop(killed.kill());
            killed.wait().unwrap();
        }
        // One of the killed runs may already have completed the recovery.
        if host.ctl(&["get", "a", "--command-timeout=6s"]).code != 0 || host.value() != "two" {
            host.run(&["--yes"]).assert_ok();
        }
        assert_eq!(host.value(), "two");

        let text = fs::read_to_string(host.manifest()).unwrap();
        assert!(text.contains("--name=cp0 # this host\n"), "{text}");
        assert!(text.contains("    - --initial-cluster-state=existing\n"), "{text}");
        assert_eq!(fs::metadata(host.manifest()).unwrap().permissions().mode() & 0o777, 0o640);
    });
}

#[test]
fn rollback_and_undo_each_take_the_one_suggested_command() {
    run_isolated(|| {
        let host = Host::new();
        host.ctl(&["put", "/registry/minions/cp0", "x"]).assert_ok();
        host.put("one");
        let id = host.save();
        host.put("two");
        host.ctl(&["put", "/registry/secrets/shop/db", "x"]).assert_ok();
        host.save();

        let text = host.run(&["--to", &id, "--restore"]).assert_ok().stdout_text();
        assert!(text.contains(&wording_with("restore.comparison", &[&1, &0, &1])), "{text}");
        let preview = host.report(&["--to", &id, "--restore"], 0);
        assert_eq!(preview["source"]["revisions_given_up"], 2);
        assert_eq!(preview["comparison"]["kinds"].to_string().matches("shop").count(), 1);

        let before = host.revision();
        let output = host
            .run_suggested_command(&preview)
            .assert_ok()
            .assert_stderr(&wording_with("recover.revisions-lost", &[&2]))
            .assert_stderr("HashKV");
        let text = output.stdout_text();
        let (_, end) = text.split_once(&format!("etcdr diff {id} ")).expect(&text);
        assert!(end.contains(&format!("-r{before:020}-")), "{text}");
        assert_eq!(host.value(), "one");
        let rolled_back = host.revision();
        assert!(rolled_back > before, "clients would wait forever");

        host.run_suggested_command(&host.report(&["--undo"], 0)).assert_ok();
        assert_eq!(host.value(), "two");
        assert!(host.revision() > rolled_back);
    });
}

#[test]
fn host_is_recovered_from_the_secondary_repository_with_a_piped_identity() {
    run_isolated(|| {
        let mut host = Host::new();
        crate::resolver::add_secondary_repository(&mut host.backup);
        host.backup.unset_env("ETCDR_IDENTITY");
        host.put("one");
        host.save();
        host.put("two");
        host.backup.run(&["snapshot", "save", "--repository", "second"]).assert_ok();
        host.put("three");

        let identity = fs::read(host.backup.path("keys/identity.txt")).unwrap();
        let flags = ["--to", "latest", "--restore", "--yes", "--identity", "/dev/stdin"];
        run_to_exit(&mut host.recover(&flags), &identity).assert_ok();
        assert_eq!(host.value(), "two");
    });
}

#[test]
#[ignore = "extended: slow"]
fn recovery_killed_after_any_step_can_be_resumed_or_undone() {
    run_isolated(|| {
        let host = Host::new();
        host.put("one");
        let id = host.save();
        let args = ["--to", &id, "--restore", "--yes"];

        for step in [
            wording("recover.step-stopped"),
            wording("recover.step-restored"),
            wording("recover.step-started"),
        ] {
            for continues in [true, false] {
                let value = format!("{step} {continues}");
                host.put(&value);
                host.kill_after_step(step, &args);
                remove_newer_journal_fields(&host);
                if continues {
                    host.run(&args).assert_ok();
                    assert_eq!(host.value(), "one");
                }
                host.run(&["--undo", "--yes"]).assert_ok();
                host.wait_for_etcd();
                assert_eq!(host.value(), value);
            }
        }
    });
}

/// Leaves the journal as 78a751fe writes it. The sweep resumes today's journals.
fn remove_newer_journal_fields(host: &Host) {
    let path = host.backup.path("kubernetes/etcdr-recovery/journal.json");
    let mut journal: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    journal.as_object_mut().unwrap().remove("directory_birth");
    fs::write(path, journal.to_string()).unwrap();
}

/// The restore step fails without moving a file, but by then etcd has been stopped. The second run
/// resumes the recovery, and finds etcd already stopped.
#[test]
#[ignore = "extended: slow"]
fn failure_after_etcd_was_stopped_does_not_claim_that_nothing_changed() {
    run_isolated(|| {
        let host = Host::new();
        host.put("one");
        let id = host.save();
        host.put("two");

        let other_restore = host.backup.path(".etcd.etcdr-partial-other");
        fs::create_dir(&other_restore).unwrap();
        let lock = fs::File::open(&other_restore).unwrap();
        lock.lock().unwrap();

        let args = ["--to", &id, "--restore", "--yes"];
        for _ in 0..2 {
            let failed = host.run(&args).assert_stderr(&other_restore);
            failed.assert_stderr(wording("recover.nothing-deleted"));
            assert!(!host.manifest().exists());
        }

        drop(lock);
        host.run(&args).assert_ok();
        assert_eq!(host.value(), "one");
    });
}

#[test]
fn new_host_gets_its_missing_files_back_and_keeps_existing_ones() {
    run_isolated(|| {
        let mut host = Host::new();
        let [directory, ca_key, existing_file] =
            ["kubernetes", "kubernetes/ca.key", "kubernetes/kept"]
                .map(|name| host.backup.path(name));
        fs::write(&ca_key, "old").unwrap();
        fs::write(&existing_file, "old").unwrap();
        fs::write(host.backup.path("host.yaml"), format!("files: [{directory}]")).unwrap();
        host.backup.set_env("ETCDR_CONFIG", &host.backup.path("host.yaml"));
        host.put("one");
        host.save();
        host.put("two");

        // Only the host files are lost. Restoring the snapshot as well would lose the last write.
        host.power_off();
        remove_tree(&directory).unwrap();
        host.power_on();
        let refused = host.report(&["--yes"], 3);
        assert_eq!(refused["situation"], "files_lost");
        host.run_suggested_command(&refused)
            .assert_ok()
            .assert_stderr(&wording_with("recover.step-host-files", &[&3]));

        // Simulates a recovery that was killed right after it restored the last file.
        host.power_off();
        fs::rename(host.manifest(), format!("{directory}/etcdr-recovery/etcd.yaml")).unwrap();
        host.power_on();
        host.run(&["--files", "--yes"]).assert_ok().assert_stderr(wording("recover.step-started"));
        host.wait_for_etcd();
        assert_eq!(host.value(), "two");

        host.power_off();
        remove_tree(&directory).unwrap();
        remove_tree(host.backup.path("etcd")).unwrap();
        host.power_on();
        let plan = host.report(&["--dry-run"], 0)["plan"].to_string();
        assert!(plan.contains(&ca_key) && plan.contains("HashKV"), "{plan}");
        fs::create_dir(&directory).expect("a dry run creates no directory");

        fs::write(&ca_key, "new").unwrap();
        assert_eq!(host.report(&["--yes"], 3)["situation"], "other_authorities");
        fs::rename(&ca_key, &existing_file).unwrap();
        host.run(&["--yes"])
            .assert_ok()
            .assert_stderr(wording("recover.step-never-ran"))
            .assert_stderr(&wording_with("recover.step-host-files", &[&2]));
        assert_eq!(host.value(), "one");
        assert_eq!(
            [ca_key, existing_file].map(|file| fs::read_to_string(file).unwrap()),
            ["old", "new"]
        );
    });
}

#[test]
fn data_directory_is_the_default_source_if_it_is_newer_than_the_backups() {
    run_isolated(|| {
        let host = Host::new();
        host.put("one");
        host.save();
        host.put("two");
        host.run(&["--stop", "--yes"]).assert_ok();
        host.run(&["--from", &host.backup.path("keys"), "--yes"]).assert_code(21);

        let preview = host.report(&[], 0);
        assert_eq!(preview["source"]["name"], host.backup.path("etcd"));
        assert_eq!(preview["members"][0]["revision"], 3);
        assert!(preview["members"][0]["raft_index"].as_u64() > Some(3));

        host.run(&["--yes"]).assert_ok();
        assert_eq!(host.value(), "two");
        assert_eq!(host.report(&["--restore"], 0)["survivors"].as_array().unwrap().len(), 2);
    });
}

/// A member that has just joined has its log, and a database without buckets.
#[test]
fn stop_is_undone_although_only_the_wal_has_data() {
    run_isolated(|| {
        let host = Host::new();
        host.put("one");
        host.save();
        host.run(&["--stop", "--yes"]).assert_ok();
        fs::write(host.database(), "").unwrap();

        host.run(&["--undo", "--yes", "--warnings-ok"]).assert_ok();
        assert_eq!(host.value(), "one");
    });
}

#[test]
fn corrupt_database_without_a_wal_is_restored_from_the_snapshot_and_not_from_a_local_copy() {
    run_isolated(|| {
        let mut host = Host::new();
        host.put("one");
        host.save();
        for number in 0..6 {
            let value = format!("value-{number}-{}", "x".repeat(3000));
            host.ctl(&["put", &format!("key{number}"), &value]).assert_ok();
        }
        host.wait_for_flush();
        host.power_off();

        let kubeadm_backup = host.backup.path("kubernetes/tmp/kubeadm-backup-etcd-2026-01-01/etcd");
        copy_tree(host.backup.path("etcd"), &kubeadm_backup);
        host.corrupt_pages_with("value-2-");
        remove_tree(host.backup.path("etcd/member/wal")).unwrap();
        host.run(&["--stop", "--yes"]).assert_ok();
        host.power_on();

        let preview = host.wait_for_diagnosis("quorum_lost");
        assert_eq!(preview["source"]["revision"], 2);
        // The database still opens, but its revision must not be reported as usable.
        assert!(crate::recover::revision_of(&host.database()).is_some());
        assert!(preview["members"][0]["revision"].is_null(), "{preview:#}");
        assert!(
            preview["survivors"][1].as_str().unwrap().starts_with(&kubeadm_backup),
            "{preview:#}"
        );
        host.run_suggested_command(&preview).assert_ok();
        assert_eq!(host.value(), "one");
    });
}

#[test]
fn success_is_not_reported_if_etcd_starts_on_other_data() {
    run_isolated(|| {
        let host = Host::new();
        host.put("one");
        let id = host.save();

        let mounted = host.backup.path("mounted");
        fs::write(&mounted, host.backup.path("other")).unwrap();
        copy_tree(host.backup.path("etcd"), host.backup.path("other"));
        let args = ["--to", &id, "--restore", "--yes"];
        host.run(&args).assert_code(1).assert_stderr(wording("recover.wrong-data"));
    });
}

#[test]
fn nospace_alarm_is_cleared_by_one_command_unless_live_data_fills_the_quota() {
    run_isolated(|| {
        let host = Host::with_flags("    - --quota-backend-bytes=2000000\n");
        let value = vec![b'x'; 200_000];
        let fill_and_reclaim = |key: &dyn Fn(usize) -> String| {
            let is_refused = |number| host.ctl_with_input(&["put", &key(number)], &value).code != 0;
            assert!((0..100).any(is_refused));
            host.run_suggested_command(&host.wait_for_diagnosis("no_space"))
        };

        fill_and_reclaim(&|_| "a".to_owned()).assert_ok();
        assert_eq!(host.backup.snapshot_ids().len(), 1);
        host.put("one");

        // Free pages also count toward the quota, so the first rounds still find space to reclaim.
        let mut rounds = (0..20).map(|round| {
            fill_and_reclaim(&|number| format!("/registry/events/default/{round}-{number}"))
        });
        let refused = rounds.find(|reclaimed| reclaimed.code != 0).unwrap().assert_code(1);
        refused.assert_stderr("/registry/events").assert_stderr("--quota-backend-bytes=");
        let diagnosis = host.wait_for_diagnosis("no_space").to_string();
        assert!(diagnosis.contains("events take") && diagnosis.contains("etcdr diff"));
    });
}

#[test]
fn unfinished_journal_from_an_earlier_version_is_resumed() {
    run_isolated(|| {
        let mut backup = compatibility::open_archived_repository(&WITH_HOST_FILES);
        backup.set_env("ETCDR_SIGNING_KEY", &backup.path("written/keys/signing.key"));
        let mut host = Host::without_manifest(backup, "cp1", "http://127.0.0.1:2379");

        let recovery = host.backup.dir().join("kubernetes/etcdr-recovery");
        fs::rename(host.backup.path("written/etcdr-recovery"), &recovery).unwrap();

        // The fixture has no data directory, so its manifest is run once to create one.
        let moved_manifest = recovery.join("etcd.yaml");
        let pod = fs::read_to_string(&moved_manifest).unwrap();
        fs::write(host.manifest(), pod.replace("/var/lib/etcd", &host.backup.path("etcd")))
            .unwrap();
        host.power_on();
        host.wait_for_etcd();
        host.put("to be replaced");
        fs::rename(host.manifest(), moved_manifest).unwrap();

        let text = host.run(&[]);
        assert!(text.stdout_text().contains("2026-12-26 01:27:56"), "{text:?}");
        host.run(&["--yes"]).assert_ok();
        // The value "two" is at revision 22, which only the journal selects. The newest backup has
        // the value "spooled".
        assert_eq!(host.value(), "two");
    });
}

/// A kubelet that is still shutting down would start etcd again.
#[test]
#[ignore = "extended: slow"]
fn etcd_is_stopped_only_after_the_old_kubelet_has_exited() {
    run_isolated(|| {
        let host = Host::new();
        host.put("one");
        let (kubelet, etcd) = (find_processes("bin/kubelet")[0], find_processes("--name=cp0"));
        send_signal(kubelet, "STOP").assert_ok();

        let mut stop = host.recover(&["--stop", "--yes", "--warnings-ok"]).spawn().unwrap();
        wait_until("the manifest is parked", || !host.manifest().exists(), || host.log());
        sleep(Duration::from_secs(1));
        assert_eq!(find_processes("--name=cp0"), etcd);

        send_signal(kubelet, "CONT").assert_ok();
        assert!(stop.wait().unwrap().success());
        assert_eq!(find_processes("--name=cp0"), [0; 0]);
    });
}

#[test]
fn forged_snapshot_gives_a_new_host_neither_its_data_nor_its_files() {
    run_isolated(|| {
        let mut host = Host::new();
        let [directory, ca_key, planted] =
            ["kubernetes", "kubernetes/ca.key", "kubernetes/planted"]
                .map(|name| host.backup.path(name));
        fs::write(&ca_key, "genuine").unwrap();
        fs::write(host.backup.path("host.yaml"), format!("files: [{directory}]")).unwrap();
        host.backup.set_env("ETCDR_CONFIG", &host.backup.path("host.yaml"));
        host.put("signed");
        let sign = ["snapshot", "save", "--signing-key", "keys/signing.key"];
        run_to_exit(&mut host.etcdr(&sign), &[]).assert_ok();

        wait_for_next_second();
        fs::write(&planted, "forged").unwrap();
        host.put("forged");
        host.save();
        host.power_off();
        remove_tree(&directory).unwrap();
        host.power_on();
        host.run(&["--files", "--yes"]).assert_ok();
        assert!(Path::new(&ca_key).exists() && !Path::new(&planted).exists());

        host.power_off();
        remove_tree(&directory).unwrap();
        remove_tree(host.backup.path("etcd")).unwrap();
        host.power_on();
        host.report(&["--to", "now", "--yes"], 21);
        let refused = host.report(&["--yes"], 21);
        assert!(!Path::new(&directory).exists());

        let mut steps = refused["instructions"].as_array().unwrap().iter();
        let signed = steps.find_map(|step| step["commands"][0].as_str()).unwrap();
        let args: Vec<_> = signed.split(' ').skip(1).chain(["--yes", "--warnings-ok"]).collect();
        run_to_exit(&mut host.etcdr(&args), &[]).assert_ok();
        assert_eq!(host.value(), "signed");
        assert!(!Path::new(&planted).exists());
    });
}

#[test]
fn recovery_of_an_etcd_with_a_login_ends_with_any_password() {
    run_isolated(|| {
        let mut host = Host::new();
        host.put("one");
        host.ctl(&["user", "add", "root:old"]).assert_ok();
        host.ctl(&["auth", "enable"]).assert_ok();
        let save = ["snapshot", "save", "--user", "root:old"];
        let id = run_to_exit(&mut host.etcdr(&save), &[]).assert_ok().stdout_text();
        for password in ["old", "new"] {
            fs::write(host.backup.path(password), password).unwrap();
        }

        let login = |password| ["--user", "root", "--password-file", password];
        for (flags, is_accepted) in
            [(&login("old")[..], true), (&login("new"), false), (&[], false)]
        {
            host.power_off();
            remove_tree(host.backup.path("etcd")).unwrap();
            host.power_on();
            let preview =
                host.run(&[&["--to", id.trim(), "--restore", "-o", "json"], flags].concat());
            let command = preview.json()["instructions"].to_string();
            assert_eq!(command.contains("--password-file"), !flags.is_empty(), "{command}");

            let args = [&["--to", id.trim(), "--restore", "--yes"], flags].concat();
            let report = host.report(&args, if is_accepted { 0 } else { 3 });
            assert_eq!(report["steps"].to_string().contains("HashKV"), is_accepted, "{report}");
            let value = host.ctl(&["get", "a", "--print-value-only", "--user", "root:old"]);
            assert_eq!(value.assert_ok().stdout_text().trim(), "one");
        }
    });
}

#[test]
fn corrupt_signed_snapshot_is_not_replaced_by_an_unsigned_one() {
    run_isolated(|| {
        let mut host = Host::new();
        host.put("unsigned");
        let unsigned = host.save();
        wait_for_next_second();
        host.put("signed");
        let sign = ["snapshot", "save", "--signing-key", "keys/signing.key"];
        let signed = run_to_exit(&mut host.etcdr(&sign), &[]).assert_ok().stdout_text();

        let is_data = |key: &String| key.contains("/images/") && key.contains(signed.trim());
        let image = host.backup.object_keys().into_iter().find(is_data).unwrap();
        let mut bytes = fs::read(host.backup.object_path(&image)).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(host.backup.object_path(&image), bytes).unwrap();
        host.power_off();
        remove_tree(host.backup.path("etcd")).unwrap();
        host.power_on();

        let refused = host.report(&["--restore", "--yes"], 21);
        assert!(refused["instructions"].to_string().contains(&unsigned), "{refused}");
        host.run(&["--to", &unsigned, "--restore", "--yes", "--warnings-ok"]).assert_ok();
        assert_eq!(host.value(), "unsigned");
    });
}
