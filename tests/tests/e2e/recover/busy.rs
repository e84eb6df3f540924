//! Diagnoses of a member that is writing, and of a cluster that is electing a leader.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use etcdr_tests::namespaces::{run_isolated, run_isolated_within};

use super::host::Host;
use super::several_hosts::with_three_hosts;

const MARKER: &str = "the page to corrupt";

/// Runs `test`, and meanwhile calls `change` with increasing numbers.
fn while_changing(change: impl Fn(u64), test: impl FnOnce() + Send) {
    thread::scope(|scope| {
        let test = scope.spawn(test);
        (0..).take_while(|_| !test.is_finished()).for_each(change);
    });
}

fn fill(host: &Host, count: usize, bytes: usize) {
    for number in 0..count {
        host.ctl_with_input(&["put", &format!("/{number}")], &vec![b'x'; bytes]).assert_ok();
    }
}

#[test]
fn only_a_steady_file_or_a_snapshot_shows_corruption() {
    run_isolated(|| {
        let host = Host::new();
        host.ctl(&["put", "/marked", MARKER]).assert_ok();
        fill(&host, 16, 1 << 20);
        host.wait_for_flush();
        let database = File::options().write(true).open(host.database()).unwrap();
        let bytes = fs::read(host.database()).unwrap();
        for (page, offset) in bytes.chunks(4096).zip((0..).step_by(4096)) {
            if String::from_utf8_lossy(page).contains(MARKER) {
                database.write_all_at(&[0; 4096], offset).unwrap();
            }
        }

        let (file, directory) = (host.database().display().to_string(), host.backup.path("etcd"));
        let target = host.backup.path("restored");
        let commands: [&[&str]; 3] = [
            &["verify", "--file", &file],
            &["snapshot", "get", &file, "/marked"],
            &["restore", "--file", &file, "--data-dir", &target],
        ];
        // A diagnosis reads every page of a serving member only if it may be restored.
        let is_called_corrupt =
            || host.run(&["--restore"]).stdout_text().contains("no usable database");
        for command in commands {
            host.backup.run(command).assert_code(20);
        }
        assert!(is_called_corrupt());

        let touch =
            |number| database.set_modified(UNIX_EPOCH + Duration::from_secs(number)).unwrap();
        while_changing(touch, || {
            // A read may fit between two changes, and its verdict then stands.
            for command in commands {
                assert!((0..20).any(|_| host.backup.run(command).code == 11), "{command:?}");
            }
            assert!((0..20).any(|_| !is_called_corrupt()));
            let restore = || host.run(&["--from", &directory, "--restore", "--dry-run"]);
            assert!((0..20).any(|_| restore().code == 20));
        });
    });
}

#[test]
#[ignore = "extended: slow"]
fn writes_and_elections_cause_no_false_diagnosis() {
    run_isolated_within(Duration::from_secs(1800), || {
        let host = Host::with_flags("    - --backend-batch-limit=1\n");
        fill(&host, 100, 64 << 10);
        host.save();
        let directory = host.backup.path("etcd");
        while_changing(
            |number| host.put(&number.to_string()),
            || {
                for _ in 0..200 {
                    let report = host.report(&["--from", &directory, "--restore"], 0);
                    let found = report["found"].to_string();
                    assert_eq!(report["situation"], "healthy");
                    assert!(!found.contains("corrupt") && !found.contains("no usable"), "{found}");
                }
            },
        );
        drop(host);

        with_three_hosts(|hosts, _| {
            for _ in 0..20 {
                let is_leader = |host: &Host| {
                    let status =
                        &host.ctl(&["endpoint", "status", "-w", "json"]).json()[0]["Status"];
                    status["leader"] == status["header"]["member_id"]
                };
                let leader = hosts.iter().position(is_leader).unwrap();
                hosts[leader].kubelet = None;
                let report = hosts[(leader + 1) % 3].report(&[], 3);
                assert_eq!(report["situation"], "peer_down", "{report:#}");
                assert!(!report["found"].to_string().contains("corrupt"), "{report:#}");
                hosts[leader].power_on();
                hosts.iter().for_each(Host::wait_for_etcd);
            }
        });
    });
}
