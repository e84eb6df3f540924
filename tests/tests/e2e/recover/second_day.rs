//! Faults around a recovery: repeats, interruptions, outages and misleading inputs.

use std::collections::BTreeSet;
use std::fs;

use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::file_faults::{FileFault, FileFaults};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::kubelet::etcd_command;
use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::process::{BackgroundProcess, command, run_to_exit, wrap_command};
use etcdr_tests::s3::S3Server;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions::newest;
use etcdr_tests::wording::wording;

use super::host::Host;

/// Keeps new writes out of the database file.
const NO_FLUSH: &str = "    - --backend-batch-interval=1h\n";
/// A URL at which no cluster ever appears.
const NOWHERE: &str = "http://127.0.0.1:1";

#[test]
fn joiner_counts_the_writes_that_are_only_in_its_wal() {
    run_isolated(|| {
        let mut host = Host::with_flags(NO_FLUSH);
        host.put("one");
        host.save();
        host.put("two");
        host.power_off();
        assert_eq!(crate::recover::revision_of(&host.database()).unwrap().0, 2);

        let cases: [(&[&str], _); 3] = [(&["3"], 0), (&["2"], 21), (&["2", "--rollback"], 0)];
        for (seed, code) in cases {
            let join = ["--join", NOWHERE, "--wait", "--dry-run", "--seed-revision"];
            host.run(&[&join, seed].concat()).assert_code(code);
        }
    });
}

#[test]
#[ignore = "extended: slow"]
fn repeated_rollback_prints_the_way_back_to_the_original_data() {
    run_isolated(|| {
        let host = Host::new();
        host.put("one");
        let id = host.save();
        host.put("original");

        let rollback = ["--to", &id, "--restore", "--yes"];
        assert_eq!(host.report(&rollback, 0)["instructions"], serde_json::json!([]));
        host.report(&rollback, 0);
        let third = host.report(&rollback, 0);
        assert!(third["found"].to_string().contains(wording("recover.done-before")), "{third:#}");

        let printed = third["instructions"][0]["commands"][0].as_str().unwrap();
        let preview = host.report(&printed.split(' ').skip(2).take(3).collect::<Vec<_>>(), 0);
        host.run_suggested_command(&preview).assert_ok();
        assert_eq!(host.value(), "original");
    });
}

/// Makes the bucket at `address` the primary repository, with an hour of retries.
fn use_bucket(host: &mut Host, s3: &S3Server, address: &str, secondaries: &str) {
    for (name, value) in s3.env(address) {
        host.backup.set_env(name, &value);
    }
    let url = s3.url();
    let config =
        format!("repository: {{url: '{url}', retry_for: 1h}}\nrepositories: {secondaries}");
    fs::write(host.backup.path("host.yaml"), config).unwrap();
    host.backup.set_env("ETCDR_CONFIG", &host.backup.path("host.yaml"));
    host.backup.unset_env("ETCDR_REPOSITORY");
}

/// With the configured retries, a single wait for the repository would outlast the test's limit.
#[test]
fn restore_from_local_data_does_not_wait_for_the_repository() {
    run_isolated(|| {
        let mut host = Host::new();
        host.put("one");
        let mut s3 = S3Server::start();
        use_bucket(&mut host, &s3, &s3.address, "[]");
        s3.stop();

        let report = host.report(&["--from", &host.backup.path("etcd"), "--restore", "--yes"], 3);
        assert_eq!((&report["running"], &*host.value()), (&true.into(), "one"));
        let steps = report["steps"].as_array().unwrap().iter();
        let in_steps: u64 = steps.map(|step| step["milliseconds"].as_u64().unwrap()).sum();
        assert!(report["milliseconds"].as_u64().unwrap() > in_steps, "{report:#}");
    });
}

#[test]
fn diagnosis_waits_for_a_member_that_is_starting() {
    run_isolated(|| {
        let mut host = Host::new();
        host.put("one");
        host.save();
        host.power_off();

        // The kubelet starts etcd only once the diagnosis is waiting.
        host.hold_containers(true);
        host.power_on();
        let mut diagnosis = host.recover(&["--output", "json"]);
        let log = host.backup.dir().join("recover.log");
        let mut diagnosis = BackgroundProcess::start(&mut diagnosis, &log);
        let is_waiting = || diagnosis.log().contains("etcd to start");
        wait_until("the diagnosis waits", is_waiting, || diagnosis.log());
        host.hold_containers(false);

        assert_eq!(diagnosis.wait(), 3);
        assert!(diagnosis.log().contains("\"healthy\""), "{}", diagnosis.log());
    });
}

#[test]
fn deleted_objects_are_reported_only_while_the_cluster_lacks_them() {
    run_isolated(|| {
        let mut host = Host::new();
        let put = |numbers: std::ops::Range<u32>| {
            for number in numbers {
                host.ctl(&["put", &format!("/registry/secrets/shop/s{number}"), "x"]).assert_ok();
            }
        };
        put(0..14);
        host.save();
        let log = host.backup.dir().join("archive.log");
        let archive = BackgroundProcess::start(&mut host.etcdr(&["stream", "run"]), &log);
        let has_segment = || host.backup.object_keys().iter().any(|key| key.contains(".seg"));
        let write_is_archived = || host.ctl(&["put", "b", "x"]).code == 0 && has_segment();
        wait_until("changes are archived", write_is_archived, || archive.log());

        host.ctl(&["del", "--prefix", "/registry/secrets/shop/"]).assert_ok();
        host.wait_for_diagnosis("objects_deleted");
        put(0..3);
        let partly = host.report(&[], 3);
        assert!(partly["instead"]["why"].as_str().unwrap().starts_with("11 "), "{partly:#}");
        put(3..14);
        assert_eq!(host.report(&[], 3)["situation"], "healthy");

        // Without a cluster to ask, the backups show that the objects are back.
        let newest = format!("@r{}", host.revision());
        let is_archived = || host.backup.run(&["verify", &newest, "--warnings-ok"]).code == 0;
        wait_until("the objects are archived", is_archived, || archive.log());
        host.power_off();
        remove_tree(host.backup.path("etcd/member")).unwrap();
        host.hold_containers(true);
        host.power_on();
        let report = host.wait_for_diagnosis("quorum_lost");
        assert!(report["source"].is_object(), "{report:#}");
        assert!(!report.to_string().contains("missing from the newest data"), "{report:#}");
    });
}

/// The old cluster starts a timeline after the diagnosis has listed the snapshots.
#[test]
fn restored_cluster_is_not_behind_an_old_one_that_comes_back() {
    run_isolated(|| {
        let host = Host::new();
        let mut old = Cluster::new(newest(), 1, &host.backup.dir().join("old"));
        let archive_a_write = |endpoint: &str, put: &dyn Fn(), timelines: usize| {
            let mut stream = host.etcdr(&["stream", "run"]);
            let log = host.backup.dir().join("archive.log");
            let archive = BackgroundProcess::start(stream.env("ETCDCTL_ENDPOINTS", endpoint), &log);
            let has_segment = || {
                put();
                let mut keys = host.backup.object_keys();
                keys.retain(|key| key.contains(".seg"));
                let names = keys.iter().filter_map(|key| key.split('/').nth(3));
                names.collect::<BTreeSet<_>>().len() == timelines
            };
            wait_until("a write is archived", has_segment, || archive.log());
        };
        archive_a_write(old.endpoint(), &|| old.put("a", "old"), 1);
        old.kill();
        let restore = ["--to=now", "--restore", "--others-stopped", "--yes", "--warnings-ok"];
        host.run(&restore).assert_ok();
        archive_a_write(&host.endpoint, &|| host.put("restored"), 2);

        old.start_member(0);
        let faults = FileFaults::new(host.backup.dir(), "diagnosis");
        // This file of the local state is read after the listing.
        faults.start(FileFault::Hang, "changes.json");
        let [preload, control] = faults.env();
        let mut command = wrap_command(&host.recover(&[]), &["env", &preload, &control]);
        let mut diagnosis = BackgroundProcess::start(&mut command, &host.backup.dir().join("log"));
        // It prints nothing before it hangs. If it is slower than this, it lists every snapshot.
        (0..3).for_each(|_| wait_for_next_second());
        archive_a_write(old.endpoint(), &|| old.put("a", "stale"), 3);
        faults.end();

        diagnosis.wait();
        assert!(diagnosis.log().contains("former member is still running"), "{}", diagnosis.log());
    });
}

#[test]
fn snapshot_files_are_sources_as_they_are_for_restore() {
    run_isolated(|| {
        let mut host = Host::new();
        host.put("one");
        let [directory, file] = ["cron", "cron/snapshot.db"].map(|name| host.backup.path(name));
        fs::create_dir(&directory).unwrap();
        host.ctl(&["snapshot", "save", &file]).assert_ok();
        run_to_exit(command("gzip").arg(&file), &[]).assert_ok();

        for source in [format!("--repository=files+{directory}"), format!("--from={file}.gz")] {
            host.put("two");
            host.power_off();
            remove_tree(host.backup.path("etcd/member")).unwrap();
            host.hold_containers(true);
            host.power_on();
            let report = host.run(&[&source, "--output", "json"]).json();
            assert_eq!(report["source"]["revision"], 2, "{report:#}");

            host.hold_containers(false);
            let output = host.run(&[&source, "--restore", "--yes", "--warnings-ok"]);
            let output = output.assert_ok();
            assert_eq!(host.value(), "one", "{source}: {}{}", output.stdout_text(), output.stderr);
        }
    });
}

/// The container runtime completes a start after the recovery has seen that etcd is stopped.
#[test]
fn etcd_that_starts_late_is_stopped_again_and_keeps_its_writes() {
    run_isolated(|| {
        // An etcd that does not flush, and is killed, has its last write only in the WAL.
        let cases = [(None, false, 0), (Some("late"), false, 11), (Some("late"), true, 11)];
        for (late_write, is_killed, code) in cases {
            let host = Host::with_flags(if is_killed { NO_FLUSH } else { "" });
            host.put("one");
            let id = host.save();
            let faults = FileFaults::new(host.backup.dir(), "restore");
            let [preload, control] = faults.env();
            host.put("two");
            let pod = fs::read_to_string(host.manifest()).unwrap();
            faults.start(FileFault::Hang, "kubernetes/manifests)");
            let restore = host.recover(&["--to", &id, "--restore", "--yes", "--warnings-ok"]);
            let mut command = wrap_command(&restore, &["env", &preload, &control]);
            let log = host.backup.dir().join(format!("recover{code}.log"));
            let mut restore = BackgroundProcess::start(&mut command, &log);
            // The recovery hangs in the sync of the manifests, and next just before the restore.
            wait_until("the manifest is parked", || !host.manifest().exists(), || restore.log());
            faults.start(FileFault::Hang, ".etcdr-receipt.json");
            let is_held = || restore.log().contains(" s  Stopped ");
            wait_until("etcd is stopped", is_held, || restore.log());

            let mut late = etcd_command(host.backup.dir(), &pod);
            let mut late = BackgroundProcess::start(&mut late, &host.backup.dir().join("late.log"));
            host.wait_for_etcd();
            if let Some(value) = late_write {
                host.put(value);
            }
            if is_killed {
                late.signal("STOP");
            }
            faults.end();
            if is_killed {
                let status = format!("/proc/{}/status", late.id());
                let no_signal = "ShdPnd:\t0000000000000000";
                let is_signaled = || !fs::read_to_string(&status).unwrap().contains(no_signal);
                wait_until("etcd is told to stop", is_signaled, || restore.log());
                late.kill();
            }

            assert_eq!(restore.wait(), code, "{}", restore.log());
            assert!(!late.is_running());
            if late_write.is_some() {
                host.run(&["--undo", "--yes", "--warnings-ok"]).assert_ok();
                host.wait_for_etcd();
            }
            assert_eq!(host.value(), late_write.unwrap_or("one"));
        }
    });
}

#[test]
fn database_that_etcd_was_still_creating_is_not_corrupt() {
    run_isolated(|| {
        let host = Host::new();
        host.put("one");
        host.save();
        host.lose_data();

        let (database, complete) = (host.database(), host.backup.path("complete"));
        fs::rename(&database, &complete).unwrap();
        fs::write(&database, "").unwrap();
        let mut restore = host.recover(&["--restore", "--yes", "--warnings-ok"]);
        let mut restore = BackgroundProcess::start(&mut restore, &host.backup.dir().join("log"));
        // The command reads the database at once, and then waits 5 s for the lock on the WAL.
        (0..2).for_each(|_| wait_for_next_second());
        fs::rename(&complete, &database).unwrap();

        assert_eq!((restore.wait(), host.value().as_str()), (0, "one"), "{}", restore.log());
    });
}

#[test]
fn api_server_flags_block_a_recovery_only_for_files_that_are_missing() {
    run_isolated(|| {
        let host = Host::new();
        host.save();
        let file = host.backup.path("keys/recipient.txt");
        let cases = [
            (format!("--tls-sni-cert-key={file},{file}:api.example.com"), 0),
            (format!("--tls-sni-cert-key={file},/no/sni.key"), 21),
            ("--kubelet-certificate-authority=/no/ca.crt".to_owned(), 21),
            ("--vendor-license-key=/not/a/file".to_owned(), 0),
        ];
        for (flag, code) in cases {
            let manifest = host.manifest().with_file_name("kube-apiserver.yaml");
            fs::write(manifest, format!("- {flag}")).unwrap();
            host.run(&["--restore", "--dry-run"]).assert_code(code);
        }
    });
}

/// Otherwise, a power failure could lose the journal or bring a parked manifest back.
#[test]
#[ignore = "extended: slow"]
fn recovery_stops_if_a_changed_directory_cannot_be_synced() {
    run_isolated(|| {
        let host = Host::new();
        host.put("one");
        let faults = FileFaults::new(host.backup.dir(), "recover");
        let [library, control] = faults.env();
        for directory in ["kubernetes", "kubernetes/manifests"] {
            faults.start(FileFault::Fail, &format!("fsync({})", host.backup.path(directory)));
            let stop = host.recover(&["--stop", "--yes"]);
            let output = run_to_exit(&mut wrap_command(&stop, &["env", &library, &control]), &[]);
            output.assert_code(1).assert_stderr("os error 5");
        }
    });
}

mod timing {
    use std::net::TcpListener;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    #[ignore = "extended: waits for a timeout"]
    fn commands_on_local_data_give_up_early_on_a_hung_repository() {
        run_isolated(|| {
            let mut host = Host::with_flags(NO_FLUSH);
            host.put("one");
            host.save();
            host.put("only in the WAL");
            host.power_off();
            // This server accepts connections but never responds.
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let (s3, address) = (S3Server::start(), listener.local_addr().unwrap().to_string());

            let [dir, manifests] = ["etcd", "kubernetes/manifests"].map(|it| host.backup.path(it));
            let recover = ["recover", "--manifests", &manifests, "--from", &dir, "--restore"];
            let replica = format!("[{{name: second, url: '{}'}}]", host.backup.repository);
            let cases: [(&[&str], &str); 4] = [
                (&["inspect", &dir], "[]"),
                (&["restore", "--file", &dir, "--data-dir", "copy"], "[]"),
                (&recover, "[]"),
                (&recover, &replica),
            ];
            for (command, secondaries) in cases {
                use_bucket(&mut host, &s3, &address, secondaries);
                let started = Instant::now();
                host.backup.run(command).assert_ok();
                let elapsed = started.elapsed();
                assert!(elapsed < Duration::from_secs(15), "{command:?} took {elapsed:?}");
            }
        });
    }

    #[test]
    fn interrupted_recovery_says_what_is_stopped_and_how_to_go_on() {
        run_isolated(|| {
            let host = Host::new();
            host.put("one");
            let mut join = host.recover(&["--join", NOWHERE, "--wait", "--yes"]);
            let mut join = BackgroundProcess::start(&mut join, &host.backup.dir().join("join.log"));
            let has_stopped = || join.log().contains(wording("recover.step-stopped"));
            wait_until("the host is stopped", has_stopped, || join.log());
            join.signal("INT");
            assert_eq!(join.wait(), 130);

            let log = join.log();
            let (_, advice) = log.split_once(wording("recover.is-stopped")).expect(&log);
            for command in [&format!("recover --join {NOWHERE} --wait --yes"), "recover --undo"] {
                assert!(advice.contains(command), "{log}");
            }
            host.run_suggested_command(&host.report(&["--undo"], 0)).assert_ok();
            host.wait_for_etcd();
            assert_eq!(host.value(), "one");
        });
    }
}
