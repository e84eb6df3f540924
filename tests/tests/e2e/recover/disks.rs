//! Recoveries on a disk that is small or has failed, which must not stop a serving etcd.

use std::fs;
use std::time::Duration;

use etcdr_tests::file_faults::{FileFault, FileFaults};
use etcdr_tests::namespaces::{run_isolated, run_isolated_within};
use etcdr_tests::process::{command, run_to_exit};

use super::host::Host;

const DATABASE_MIB: usize = 8;

fn shell(host: &Host, script: &str) {
    run_to_exit(command("sh").args(["-ec", script]).current_dir(host.backup.dir()), &[])
        .assert_ok();
}

/// Grows the disk by half a database until `recover` succeeds. Returns the free space in MiB.
fn smallest_sufficient_space(host: &Host, source: &[&str]) -> usize {
    // A stop would free the preallocated segment, which makes up for a small database.
    shell(host, "ln --backup=numbered etcd/member/wal/*.tmp disk");
    let succeeds = |free: &usize| {
        let size = format!("$(($(df -m --output=used disk | tail -n 1) + {free}))m");
        shell(host, &format!("mount --options-mode=ignore -o remount,size={size} disk"));
        let output = host.run(&[source, &["--yes", "--warnings-ok"]].concat());
        assert!(host.manifest().exists(), "etcd was stopped with {free} MiB free: {output:?}");
        assert!(output.code == 0 || output.stderr.contains("MiB"), "{output:?}");
        output.code == 0
    };
    (78..140).step_by(DATABASE_MIB / 2).find(succeeds).expect("no size is enough")
}

#[test]
#[ignore = "extended: slow"]
fn restore_succeeds_or_stops_nothing_at_each_disk_size() {
    run_isolated_within(Duration::from_secs(900), || {
        let mut host = Host::new();
        host.power_off();
        shell(
            &host,
            "mkdir disk; mount -t tmpfs none disk; mv etcd kubernetes disk; ln -s disk/* .",
        );
        fs::write(host.backup.path("etcd/server.crt"), "").unwrap();
        host.power_on();
        host.wait_for_etcd();
        for number in 0..8 * DATABASE_MIB {
            let key = format!("/large/{number}");
            host.ctl_with_input(&["put", &key], &vec![b'x'; 128 << 10]).assert_ok();
        }
        host.put("saved");
        host.save();
        host.put("later");

        // A copy of a member's database includes up to 16 MiB of preallocated space.
        let sources: [(&[&str], _, _); 3] = [
            (&["--to", "latest", "--restore"], 2, "saved"),
            (&["--undo"], 5, "later"),
            (&["--restore"], 5, "later"),
        ];
        for (source, databases, value) in sources {
            let free = smallest_sufficient_space(&host, source);
            assert!(free <= 74 + (databases + 1) * DATABASE_MIB, "{source:?} needs {free} MiB");
            assert_eq!(host.value(), value);
            assert!(fs::exists(host.backup.path("etcd/server.crt")).unwrap());
        }
        host.power_off();
        shell(&host, "umount -l disk");
    });
}

#[test]
fn disk_that_fails_to_sync_is_refused_although_it_is_mounted_for_writing() {
    run_isolated(|| {
        let host = Host::new();
        host.put("one");
        host.save();
        let faults = FileFaults::new(host.backup.dir(), "disk");
        faults.start(FileFault::Fail, &format!("fsync({}", host.backup.dir().display()));
        let (output, _) = faults.run_traced(&mut host.recover(&["--restore", "--dry-run"]));
        output.assert_code(21).assert_stderr("read-only");
        assert_eq!(host.value(), "one");
    });
}
