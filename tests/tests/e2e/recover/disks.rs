//! Recoveries on a disk that is small or has failed, which must not stop a serving etcd.

use std::fs;
use std::time::Duration;

use etcdr_tests::file_faults::{FileFault, FileFaults};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::namespaces::{run_isolated, run_isolated_within};
use etcdr_tests::process::{command, run_to_exit};

use super::host::Host;
use crate::stream::{archiving_agent, durable_revision};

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
#[ignore = "extended: slow"]
fn database_on_a_bind_mount_needs_room_for_its_copy() {
    run_isolated(|| {
        let mut host = Host::new();
        host.ctl_with_input(&["put", "a"], &vec![b'x'; 1 << 20]).assert_ok();
        host.run(&["--stop", "--yes", "--warnings-ok"]).assert_ok();
        host.power_off();
        shell(
            &host,
            "mkdir disk; mount -t tmpfs none disk; mv etcd kubernetes disk; ln -s disk/* .",
        );
        // A copy has the full size of the file, whereas a restore needs only its pages.
        shell(&host, "truncate -s 50m etcd/member/snap/db");
        let size = "$(($(df -m --output=used disk | tail -n 1) + 100))m";
        shell(&host, &format!("mount --options-mode=ignore -o remount,size={size} disk"));

        let preview = || host.run(&["--restore", "--dry-run", "--warnings-ok"]);
        preview().assert_ok();
        shell(&host, "mount --bind disk/etcd disk/etcd");
        preview().assert_stderr("MiB");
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

#[test]
#[ignore = "extended: slow"]
fn temporary_files_leave_room_for_a_running_etcd() {
    run_isolated(|| {
        let mut host = Host::new();
        host.power_off();
        shell(
            &host,
            "mkdir disk; mount -t tmpfs -o size=250m none disk; mv etcd disk; ln -s disk/* .",
        );
        host.power_on();
        host.wait_for_etcd();
        for key in ["b", "c", "d"] {
            host.ctl_with_input(&["put", key], &vec![b'x'; 1 << 20]).assert_ok();
        }
        let mut agent = archiving_agent(&host.backup, "one", &host.endpoint);
        agent.start(&host.backup);
        for value in ["one", "two"] {
            host.put(value);
            wait_until(
                "the archive",
                || durable_revision(&agent) == Some(host.revision()),
                || agent.log(),
            );
        }
        agent.kill();
        let exported = host.backup.path("file");
        host.backup
            .run(&["snapshot", "export", "latest", &exported, "--snapshot-only"])
            .assert_ok();
        shell(&host, "gzip file");

        let (disk, file) = (host.backup.path("disk"), host.backup.path("file.gz"));
        let run = |host: &Host, args: &[&str]| {
            run_to_exit(host.backup.command(args).arg("--warnings-ok").env("TMPDIR", &disk), &[])
        };
        let commands: [&[&str]; 4] = [
            &["verify", "now"],
            &["inspect", "now"],
            &["snapshot", "export", "now", "-"],
            &["inspect", &file],
        ];
        for args in commands {
            run(&host, args).assert_code(1).assert_stderr(&disk).assert_stderr("TMPDIR");
        }
        // `ProcSubset=pid` hides the list of locks, and `ProtectProc=invisible` their holders.
        for hide in [
            "mount -t proc -o subset=pid none /proc",
            "mount -t proc none /proc; for it in 1 $(pidof etcd); do mount -B /etc /proc/$it; done",
        ] {
            shell(&host, hide);
            run(&host, commands[0]).assert_code(1).assert_stderr("TMPDIR");
            shell(&host, "umount -l /proc");
        }
        host.power_off();
        for args in commands {
            run(&host, args).assert_ok();
        }
        shell(&host, "umount -l disk");
    });
}

#[test]
fn data_that_cannot_be_moved_or_compared_is_refused_before_the_stop() {
    run_isolated(|| {
        let host = Host::new();
        host.put("one");
        host.save();
        shell(&host, "mkdir etcd/member/other; mount -t tmpfs none etcd/member/other");
        host.run(&["--restore", "--yes"]).assert_code(1).assert_stderr("member/other");
        assert!(host.manifest().exists());
        shell(&host, "umount etcd/member/other");

        let faults = FileFaults::new(host.backup.dir(), "wal");
        faults.make_unreadable(host.backup.path("etcd/member/wal").as_ref());
        let url = format!("http://127.0.0.1:{}", etcdr_tests::etcd::free_port());
        faults
            .run_traced(&mut host.recover(&["--join", &url, "--wait", "--yes"]))
            .0
            .assert_code(21);
        assert!(host.manifest().exists());
    });
}
