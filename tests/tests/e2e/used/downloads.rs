//! The bytes that a command downloads do not depend on how the snapshot's pages are arranged.

use std::fmt::Write as _;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::downloads::count_downloads;
use etcdr_tests::namespaces;
use etcdr_tests::process::{BackgroundProcess, wrap_command};
use etcdr_tests::trees::remove_tree;

use self::Access::{Compares, Fails, Reads, Writes};
use self::Disk::{Ample, HalfCopy, NoTempDir, OneCopy};
use super::{ARCHIVE, scaled};

/// The size of a stored chunk, which is the least that a reader downloads.
const CHUNK_BYTES: u64 = 4 << 20;
/// An allowance for manifests, listings and segment headers.
const METADATA_BYTES: u64 = 256 << 10;
/// The passes that any command may make if the disk has no room for a second copy of the database.
const MAX_PASSES_ON_SMALL_DISK: u64 = 8;
/// The free space that a restore requires for the WAL.
const WAL_RESERVE_BYTES: u64 = 72 << 20;

/// Stands for the point in time between the snapshot and the last change.
const TIME: &str = "@TIME";
const ALL: &[&str] = &["latest", "now", TIME];
const LATEST: &[&str] = &["latest"];
const NOW: &[&str] = &["now"];

/// A command line in which `NAME` stands for each of the recovery points in turn.
type Row = (&'static str, &'static [&'static str], Access, Disk);

const ROWS: &[Row] = &[
    ("restore NAME --name m --data-dir out/data", ALL, Writes, Ample),
    ("restore NAME --name m --data-dir out/data --kubernetes", ALL, Writes, Ample),
    ("restore NAME --name m --data-dir out/data --dry-run", LATEST, Compares, Ample),
    ("diff NAME now -A", &["latest", TIME], Compares, Ample),
    ("snapshot export NAME out/snapshot.db", ALL, Writes, Ample),
    ("drill NAME --sandbox out --nice 0 --no-report", ALL, Writes, Ample),
    ("open NAME --sandbox out", ALL, Writes, Ample),
    ("verify NAME", ALL, Reads, Ample),
    ("verify NAME --level semantic", ALL, Reads, Ample),
    ("snapshot get NAME /app/blobs/0", ALL, Reads, Ample),
    ("snapshot get NAME /registry/configmaps/team-4/ --prefix", ALL, Reads, Ample),
    ("inspect NAME", ALL, Reads, Ample),
    ("undelete NAME -n team-4", ALL, Reads, Ample),
    ("undelete -n team-5", NOW, Reads, Ample),
    ("verify --stream --level semantic", NOW, Reads, Ample),
    ("restore NAME --name m --data-dir out/data", NOW, Writes, NoTempDir),
    ("snapshot export NAME out/snapshot.db", NOW, Writes, NoTempDir),
    ("verify NAME --level semantic", LATEST, Reads, NoTempDir),
    ("snapshot get NAME /app/blobs/0", LATEST, Reads, NoTempDir),
    ("snapshot get NAME /registry/configmaps/team-4/ --prefix", LATEST, Reads, NoTempDir),
    ("inspect NAME", LATEST, Reads, NoTempDir),
    ("undelete NAME -n team-4", LATEST, Reads, NoTempDir),
    ("snapshot get NAME /app/blobs/0", NOW, Reads, NoTempDir),
    ("undelete NAME -n team-4", NOW, Reads, HalfCopy),
    ("restore NAME --name m --data-dir out/data", NOW, Fails, HalfCopy),
    ("restore NAME --name m --data-dir out/data", NOW, Writes, OneCopy),
    ("snapshot export NAME out/snapshot.db", NOW, Writes, OneCopy),
    ("verify NAME --level semantic", NOW, Reads, OneCopy),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    /// The command writes a database, and downloads each object once.
    Writes,
    /// The command compares a snapshot with `now`, and downloads each object once.
    Compares,
    /// The command lacks space, and stops within three passes.
    Fails,
    /// The command only reads, and makes at most three passes.
    Reads,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disk {
    Ample,
    /// `TMPDIR` does not exist.
    NoTempDir,
    /// `TMPDIR` and the output share a file system with room for only one copy of the database.
    OneCopy,
    /// That file system has room for half of the database.
    HalfCopy,
}

#[test]
fn downloads_are_bounded_by_the_stored_size() {
    check_rows(is_quick);
}

#[test]
#[ignore = "extended: the other recovery points, and small disks"]
fn downloads_are_bounded_for_every_recovery_point_and_disk() {
    check_rows(|line, name, disk| !is_quick(line, name, disk));
}

#[test]
fn replay_reuses_the_manifest_of_its_search() {
    let (backup, bucket) = ARCHIVE.serve();
    backup.run(&["restore", "now", "--name", "m", "--data-dir", "data"]).assert_ok();

    let log = bucket.take_log();
    let later = log.iter().skip_while(|it| !it.target.contains("/images/"));
    let later = later.filter(|it| it.target.contains("/manifests/"));
    assert_eq!(later.count(), 0, "{log:#?}");
}

/// The quick tier runs every command on `now`, restores of every recovery point, and the commands
/// that have no room for the database.
fn is_quick(line: &str, name: &str, disk: Disk) -> bool {
    match disk {
        Ample => name == "now" || line.starts_with("restore "),
        NoTempDir => name == "now" && line.starts_with("snapshot get "),
        OneCopy => false,
        HalfCopy => true,
    }
}

/// Runs the selected rows, and reports all that fail.
fn check_rows(is_selected: fn(&str, &str, Disk) -> bool) {
    let snapshot_bytes = ARCHIVE.repository.snapshot_bytes();
    assert!(snapshot_bytes > scaled(36 << 20) as u64, "caches hold much of {snapshot_bytes} bytes");
    let leases = ARCHIVE.lease_scatter;
    eprintln!("leases: {leases:?}");
    assert!(leases.loads > 6, "a cache of six frames holds the leases: {leases:?}");

    let (mut backup, _bucket) = ARCHIVE.serve();
    let _cluster = ARCHIVE.restart_member(&mut backup);
    let mut failures = String::new();
    for &(line, names, access, disk) in ROWS {
        for name in names.iter().filter(|name| is_selected(line, name, disk)) {
            if matches!(disk, OneCopy | HalfCopy) && !namespaces::available() {
                continue;
            }
            let last_read = if access == Compares { "now" } else { name };
            let stored = ARCHIVE.repository.bytes_up_to(ARCHIVE.state(last_read).revision);
            let max_bytes = max_downloaded_bytes(stored, name, access, disk);
            let line = line.replace("NAME", name);
            let line = line.replace("restore latest", "restore latest --snapshot-only");
            let line = line.replace("export latest", "export latest --snapshot-only");
            let (bytes, error) = run_command(&backup, &line, disk, max_bytes);

            let ratio = bytes as f64 / stored as f64;
            let row = format!("{line} ({disk:?}): {ratio:.2} times the stored {stored} bytes");
            eprintln!("{row}");
            if bytes > max_bytes {
                writeln!(failures, "{row}; stopped at the limit of {max_bytes}").unwrap();
            } else if access == Fails {
                assert!(error.as_ref().is_some_and(|it| it.contains("space")), "{row}; {error:?}");
            } else if let Some(error) = error {
                writeln!(failures, "{row}; {error}").unwrap();
            } else if bytes < CHUNK_BYTES {
                writeln!(failures, "{row}; the snapshot was not read").unwrap();
            }
        }
    }
    assert!(failures.is_empty(), "\n{failures}");
}

fn max_downloaded_bytes(stored: u64, name: &str, access: Access, disk: Disk) -> u64 {
    match (access, disk) {
        (Fails, _) => 3 * stored,
        (_, OneCopy | HalfCopy) => MAX_PASSES_ON_SMALL_DISK * stored + METADATA_BYTES,
        (Reads, _) => 3 * stored + METADATA_BYTES,
        // The plan for a snapshot reads a few of its pages before the download starts.
        (Writes, _) if name == "latest" => stored * 6 / 5 + 3 * CHUNK_BYTES,
        (Writes | Compares, _) => stored * 6 / 5,
    }
}

/// Runs a command until it has downloaded more than `max_bytes`. Returns the downloaded bytes, and
/// the command's error if it failed.
fn run_command(
    backup: &BackupFixture,
    line: &str,
    disk: Disk,
    max_bytes: u64,
) -> (u64, Option<String>) {
    let out_dir = backup.dir().join("out");
    std::fs::create_dir(&out_dir).unwrap();
    // In a shared bucket, the last requests of a killed command would count for the next one.
    let bucket = ARCHIVE.repository.serve();
    let line = line.replace(TIME, &ARCHIVE.time);
    let mut command = backup.command(&line.split(' ').collect::<Vec<_>>());
    command.envs(bucket.env());
    command
        .env("TMPDIR", if disk == NoTempDir { out_dir.join("missing") } else { out_dir.clone() });
    if matches!(disk, OneCopy | HalfCopy) {
        let wal_bytes = if line.starts_with("restore ") { WAL_RESERVE_BYTES } else { 0 };
        let size = match disk {
            HalfCopy => ARCHIVE.database_bytes / 2,
            _ => ARCHIVE.database_bytes * 5 / 4 + wal_bytes,
        };
        let script = format!("mount -t tmpfs -o size={size} tmpfs out && exec \"$@\"");
        command = wrap_command(&command, &["unshare", "-Urm", "/bin/sh", "-c", &script, "sh"]);
    }

    let mut process = BackgroundProcess::start(&mut command, &backup.dir().join("log"));
    let is_serving = |process: &BackgroundProcess| {
        line.starts_with("open ") && process.log().contains("ENDPOINTS=")
    };
    let bytes = count_downloads(&bucket, &mut process, max_bytes, is_serving);
    if process.is_running() {
        process.signal("INT");
    }

    let code = process.wait();
    remove_tree(&out_dir).unwrap();
    let error = || format!("exit code {code}: {:.500}", process.log());
    (bytes, (!matches!(code, 0 | 3)).then(error))
}
