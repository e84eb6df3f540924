//! External snapshots, which other tools write, are listed, verified and restored but never
//! modified.
//!
//! The snapshots come from a real etcd. These tests do not run k3s or kOps, but build their
//! layouts as their documentation describes.

mod all_clusters;
mod freshness;
mod layouts;
mod monitor_only;
mod times;

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use etcdr_tests::backup::{BackupFixture, assert_matches_schema, files_under};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::oracle::ClusterContents;
use etcdr_tests::process::{command, run, run_to_exit};
use etcdr_tests::s3::S3Server;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::wording::{wording, wording_with};
use etcdr_tests::{skip, versions};
use hyper::{Method, StatusCode};
use serde_json::Value;

/// The Unix time of 2024-04-19T03:49:23Z, used in the names of test snapshots.
const SNAPSHOT_TIME: u64 = 1_713_498_563;

/// Creates a fixture and an empty directory that its commands read as external snapshots.
fn external_fixture() -> (BackupFixture, PathBuf) {
    let mut backup = BackupFixture::new();
    let dirs = versions::versions().iter().map(|version| version.dir.display().to_string());
    backup.set_env("ETCD_BIN_DIR", &dirs.collect::<Vec<_>>().join(":"));

    let dir = backup.dir().join("theirs");
    fs::create_dir(&dir).unwrap();
    backup.set_env("ETCDR_REPOSITORY", &format!("files+file://{}", dir.display()));
    fs::write(backup.path("etcdr.yaml"), "etcd: none\n").unwrap();
    (backup, dir)
}

/// Returns the contents of a valid snapshot file from the newest etcd version.
fn snapshot_bytes() -> Vec<u8> {
    SourceSnapshot::for_version(versions::newest()).bytes()
}

/// Writes a file under `dir`, creating its parent directories, and returns its path.
fn write_file(dir: &Path, name: impl AsRef<Path>, bytes: &[u8]) -> PathBuf {
    let path = dir.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, bytes).unwrap();
    path
}

/// Writes a file with the given modification time, in Unix seconds.
fn write_file_at(dir: &Path, name: &str, bytes: &[u8], time: u64) {
    set_modified(&write_file(dir, name, bytes), time);
}

fn set_modified(path: &Path, time: u64) {
    fs::File::open(path).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(time)).unwrap();
}

/// Sets a file's modification time to the distant past, so that the file counts as fully written.
fn backdate(path: &Path) {
    set_modified(path, SNAPSHOT_TIME + 86_400);
}

/// Returns the current time in Unix seconds.
fn unix_now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Runs a shell script in a directory where the file `db` contains `bytes`, and returns its stdout.
fn pack_with_script(script: &str, bytes: &[u8]) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    write_file(dir.path(), "db", bytes);
    run_to_exit(command("sh").args(["-ec", script]).current_dir(dir.path()), &[]).assert_ok().stdout
}

pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
    pack_with_script("gzip -1nc db", bytes)
}

/// Builds a zip file of deflated entries with trailing data descriptors, as Go's `archive/zip`
/// does for k3s and RKE.
fn zip(entries: &[(&str, &[u8])]) -> Vec<u8> {
    let le_bytes = |number: usize| u32::try_from(number).unwrap().to_le_bytes();
    let entry_options = b"\x14\0\x08\0\x08\0\0\0\0\0";
    let mut local_entries = Vec::new();
    let mut central_directory = Vec::new();

    for (name, bytes) in entries {
        let gzip = gzip(bytes);
        let (deflated, trailer) = gzip[10..].split_at(gzip.len() - 18);
        let descriptor = [&trailer[..4], &le_bytes(deflated.len()), &trailer[4..]].concat();
        let name = name.as_bytes();
        let length = le_bytes(name.len());
        let offset = le_bytes(local_entries.len());

        central_directory.extend(
            [
                &b"PK\x01\x02\x14\0"[..],
                entry_options,
                &descriptor,
                &length,
                &[0; 10],
                &offset,
                name,
            ]
            .concat(),
        );
        local_entries.extend(
            [&b"PK\x03\x04"[..], entry_options, &[0; 12], &length, name, deflated].concat(),
        );
        local_entries.extend([&b"PK\x07\x08"[..], &descriptor].concat());
    }

    let count = &le_bytes(entries.len())[..2];
    let end_record = [
        &b"PK\x05\x06\0\0\0\0"[..],
        count,
        count,
        &le_bytes(central_directory.len()),
        &le_bytes(local_entries.len()),
    ];
    [&local_entries[..], &central_directory, &end_record.concat(), &[0; 2]].concat()
}

fn flip_middle_bit(mut bytes: Vec<u8>) -> Vec<u8> {
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    bytes
}

fn first_half(bytes: &[u8]) -> Vec<u8> {
    bytes[..bytes.len() / 2].to_vec()
}

/// Runs a command line, asserts its exit code, and returns its schema-validated JSON report.
#[track_caller]
fn run_json(backup: &BackupFixture, line: &str, code: i32) -> Value {
    let args: Vec<_> = line.split(' ').chain(["--output", "json"]).collect();
    let report = backup.run(&args).assert_code(code).json();
    assert_matches_schema(&report);
    report
}

/// Formats each entry of a JSON array as the values of `fields`, separated by spaces.
fn format_rows(list: &Value, fields: &[&str]) -> Vec<String> {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let row = |entry: &Value| {
        let cells = fields.iter().filter_map(|field| entry.pointer(&format!("/{field}")));
        cells.map(text).collect::<Vec<_>>().join(" ")
    };
    list.as_array().unwrap().iter().map(row).collect()
}

/// Returns the codes of the notices in a report.
fn notice_codes(report: &Value) -> Vec<String> {
    report.get("notices").map(|notices| format_rows(notices, &["code"])).unwrap_or_default()
}

#[test]
#[ignore = "extended: needs several etcd versions"]
fn drill_verifies_etcdctl_and_etcdutl_files_of_every_version() {
    let (backup, dir) = external_fixture();
    let mut expected = Vec::new();
    for version in versions::versions() {
        let source = SourceSnapshot::for_version(version);
        let version_text = version.text();
        let saved = write_file(&dir, format!("{version_text}-etcdctl/backup.db"), &source.bytes());
        // etcdutl cannot save a snapshot, so its test input is a restored data directory.
        let data_dir = dir.join(format!("{version_text}-etcdutl"));
        let saved = saved.to_str().unwrap();
        let data_dir = data_dir.to_str().unwrap();
        run(&version.restore_tool(), &["snapshot", "restore", saved, "--data-dir", data_dir])
            .assert_ok();
        let revision = source.workload.revision;
        for tool in ["etcdctl", "etcdutl"] {
            expected.push(format!("{version_text}-{tool} proven {revision}"));
        }
    }
    expected.sort();

    let drills = &run_json(&backup, "drill --all-clusters", 0)["drills"];
    assert_eq!(
        format_rows(drills, &["cluster", "verdict", "scenarios/0/snapshot/revision"]),
        expected
    );
    for row in format_rows(drills, &["cluster", "scenarios/0/etcd_version"]) {
        let (saved, started) = row.split_once(' ').unwrap();
        assert_eq!(saved[..3], started[..3], "the file says which etcd is started: {row}");
    }
}

#[test]
#[ignore = "extended: slow"]
fn read_only_bucket_with_k3s_and_kops_snapshots_is_verified() {
    let write_count = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&write_count);
    let read_only = move |method: &Method, _: &str| {
        let is_write = ![Method::GET, Method::HEAD].contains(method);
        counter.fetch_add(is_write.into(), Ordering::Relaxed);
        is_write.then_some(StatusCode::FORBIDDEN)
    };
    let s3 = S3Server::start_with(Arc::new(read_only), None);
    let (mut backup, _) = external_fixture();
    s3.env(&s3.address).iter().for_each(|(name, value)| backup.set_env(name, value));
    let config = "etcd: none\nrepositories: [{name: k3s, url: 's3://backups/k3s', files: true}]";
    fs::write(backup.path("etcdr.yaml"), config).unwrap();

    let bucket = s3.bucket_dir();
    let bytes = snapshot_bytes();
    let name = format!("etcd-snapshot-server-1-{SNAPSHOT_TIME}");
    write_file(&bucket, format!("k3s/{name}.zip"), &zip(&[(&name, &bytes)]));
    write_file(&bucket, format!("k3s/.metadata/{name}.zip"), b"{\"cluster\": \"a\"}");
    write_file(&bucket, format!("k3s/on-demand-ä %41#+-{}", SNAPSHOT_TIME - 60), &bytes);
    write_file(&bucket, "k3s/line\nfeed", b"");
    for cluster in ["main", "events"] {
        let kops_dir =
            bucket.join(format!("kops/backups/etcd/{cluster}/2024-04-19T03:49:23Z-000001"));
        write_file(&kops_dir, "etcd.backup.gz", &gzip(&bytes));
        write_file(&kops_dir, "_etcd_backup.meta", b"{\"etcdVersion\": \"3.5.30\"}");
        write_file(&kops_dir, "../control/etcd-cluster-spec", b"{\"memberCount\": 3}");
    }

    let drill = run_json(&backup, "drill latest --repository k3s", 0);
    assert_eq!(drill["scenarios"][0]["snapshot"]["file"], format!("{name}.zip"));
    let list = run_json(&backup, "snapshot list --repository k3s", 0);
    let expected = ["db.zip 2024-04-19T03:49:23Z name", "db 2024-04-19T03:48:23Z name"];
    assert_eq!(format_rows(&list["files"], &["form", "taken_at", "time_from"]), expected);
    assert_eq!(list["files"][0]["proven_at"], drill["ended_at"]);
    assert_eq!(list["notices"][0]["code"], "external.inaccessible", "{list}");
    assert_eq!(run_json(&backup, "audit --repository k3s", 0)["totals"]["good"], 2);

    backup.set_env("ETCDR_REPOSITORY", "files+s3://backups/kops/backups/etcd");
    backup
        .run(&["drill"])
        .assert_code(21)
        .assert_stderr(&wording_with("external.known-clusters", &[&"events, main"]));
    assert_eq!(run_json(&backup, "drill --cluster main", 0)["verdict"], "proven");
    assert_eq!(write_count.load(Ordering::Relaxed), 0);
}

#[test]
fn file_formats_are_detected_by_content_and_files_are_copied_once() {
    if !skip::has_tools(&["age", "zstd"]) {
        return;
    }

    let (backup, dir) = external_fixture();
    let bytes = snapshot_bytes();
    let tar_data_dir = "mkdir -p member/snap; mv db member/snap; tar -cz member";
    let files = [
        ("a.gz", bytes.clone(), "db object"),
        ("b", bytes[..bytes.len() - 32].to_vec(), "db object"),
        (
            "c",
            fs::read(&SourceSnapshot::for_version(versions::newest()).raw_db).unwrap(),
            "db object",
        ),
        (
            "d.txt",
            pack_with_script(&format!("touch -d @{SNAPSHOT_TIME} db; gzip -1c db"), &bytes),
            "db.gz metadata",
        ),
        ("e", pack_with_script("zstd -qc db", &bytes), "db.zst object"),
        ("f", zip(&[("x", &bytes)]), "db.zip object"),
        ("g", pack_with_script(tar_data_dir, &bytes), "tar.gz object"),
        ("h", pack_with_script(&format!("age -r {} db", backup.recipient()), &bytes), "age object"),
    ];
    files.iter().for_each(|(name, bytes, _)| backdate(&write_file(&dir, name, bytes)));
    write_file(&dir, "notes.gz", &gzip(&bytes[9000..]));

    let mut listed = format_rows(
        &run_json(&backup, "snapshot list", 0)["files"],
        &["name", "form", "time_from"],
    );
    listed.sort();
    assert_eq!(listed, files.map(|(name, _, expected)| format!("{name} {expected}")));

    let partial_audit = run_json(&backup, &format!("audit --max-bytes {}", 3 * bytes.len()), 0);
    assert_eq!(partial_audit["state"], "out_of_budget");
    let resumed_audit = run_json(&backup, "audit --resume", 0);
    assert_eq!(
        (&resumed_audit["audit"], &resumed_audit["totals"]["good"]),
        (&partial_audit["audit"], &8.into())
    );

    let copy = format!("copy --all --to {}", backup.repository);
    assert_eq!(run_json(&backup, &format!("{copy} --dry-run"), 0)["totals"]["copied"], 8);
    assert_eq!(run_json(&backup, &copy, 0)["totals"]["copied"], 8);
    assert_eq!(run_json(&backup, &copy, 0)["totals"]["there"], 8);
    let copies = run_json(&backup, &format!("snapshot list --repository {}", backup.repository), 0);
    assert_eq!(
        format_rows(&copies["snapshots"], &["taken_at", "encrypted"])[7..],
        ["2024-04-19T03:49:23Z true"]
    );
}

#[test]
fn commands_read_external_snapshots_without_modifying_the_directory() {
    let (backup, dir) = external_fixture();
    let source = SourceSnapshot::for_version(versions::newest());
    let unprintable_name = OsStr::from_bytes(b"\x1b[2J\xff\n-1713498563.gz");
    write_file(&dir, unprintable_name, &gzip(&source.bytes()));
    write_file(&dir, format!("a-{}", SNAPSHOT_TIME + 60), &flip_middle_bit(source.bytes()));
    let before = files_under(&dir);

    let members = crate::one_member_layout(&backup);
    crate::try_restore(&backup, &["latest"], &members, &[]).assert_code(20);
    let receipt = crate::restore(&backup, &["latest", "--fallback"], &members, &[]);
    ClusterContents::read(&crate::boot_restored(versions::newest(), members))
        .assert_same(&source.contents);

    let id = receipt["plan"]["source"].as_str().unwrap();
    for name in [id, &id[id.len() - 8..], "latest~1", "1713498563", "@2024-04-19T03:50:00Z"] {
        assert_eq!(
            run_json(&backup, &format!("verify {name}"), 0)["revision"],
            source.workload.revision
        );
    }
    assert_eq!(run_json(&backup, "inspect latest~1", 0)["ok"], true);
    assert_ne!(run_json(&backup, "snapshot get latest~1 / --prefix", 0)["keys"][0], Value::Null);
    backup.run(&["snapshot", "get", "latest", "/", "--prefix"]).assert_code(20);
    assert!(!backup.run(&["snapshot", "list"]).assert_ok().stdout.contains(&0x1b));

    let mut open = backup.spawn(&["open", "latest~1", "--socket"]);
    let names_snapshot = |line: &str| line.starts_with("# ") && line.contains(id);
    wait_until("it is open", || open.log().lines().any(names_snapshot), || open.log());
    open.signal("TERM");
    assert_eq!(open.wait(), 0);

    for line in [
        "init --no-encryption",
        "prune --keep-last 1",
        "snapshot hold latest --reason x",
        "snapshot show latest",
        "key rotate",
        "verify latest --level object",
        "verify @r5",
        "audit --level manifest",
        "drill --scenario lost-key",
    ] {
        backup
            .run(&line.split(' ').collect::<Vec<_>>())
            .assert_code(2)
            .assert_stderr(wording("external.needs-manifests"));
    }
    assert_eq!(files_under(&dir), before);
}

#[test]
fn file_that_cannot_be_examined_is_a_warning_if_it_may_be_newer() {
    let (backup, dir) = external_fixture();
    let name_at = |time| format!("etcd-{time}.db");
    write_file_at(&dir, &name_at(SNAPSHOT_TIME), &snapshot_bytes(), SNAPSHOT_TIME);

    let cases = [
        (name_at(SNAPSHOT_TIME + 60), 3),
        ("undated.db".to_owned(), 3),
        ("2024-04-19".to_owned(), 3),
        (name_at(SNAPSHOT_TIME - 60), 0),
        ("2024-03-19".to_owned(), 0),
        ("etcd.db.sha256".to_owned(), 0),
    ];
    for (name, code) in cases {
        // stat(2) fails on this link, even for root.
        std::os::unix::fs::symlink("x".repeat(300), dir.join(&name)).unwrap();
        let target = backup.path(&format!("exported-{name}"));
        backup
            .run(&["snapshot", "export", "latest", &target])
            .assert_code(code)
            .assert_stderr(&name);
        fs::remove_file(dir.join(name)).unwrap();
    }
}

#[test]
fn every_kind_of_corruption_is_detected_and_reported() {
    if !skip::has_tools(&["zstd"]) {
        return;
    }

    let (backup, dir) = external_fixture();
    let bytes = snapshot_bytes();
    let oversized_script = "{ cat db; head -c 200000000 /dev/zero; } | zstd -1qc";
    let mut torn = bytes[..bytes.len() - 32].to_vec();
    torn[8192..].fill(0);
    let corrupt_files = [
        ("empty.db", Vec::new(), wording("file.empty")),
        ("page.zip", b"<html><h1>502 Bad Gateway</h1></html>".to_vec(), wording("file.web-page")),
        ("cut.db", first_half(&bytes), wording("file.truncated")),
        ("cut.db.gz", first_half(&gzip(&bytes)), wording("file.truncated-compressed")),
        ("cut.db.zip", first_half(&zip(&[("db", &bytes)])), wording("file.truncated-compressed")),
        ("flipped.db", flip_middle_bit(bytes.clone()), wording("file.checksum-mismatch")),
        ("flipped.db.gz", flip_middle_bit(gzip(&bytes)), wording("file.cannot-decompress")),
        ("torn.db", torn, "page"),
        ("zeroes.db.gz", gzip(&[0; 1 << 20]), wording("file.not-a-database")),
        (
            "endless.db.zst",
            pack_with_script(oversized_script, &bytes),
            wording("file.size-mismatch"),
        ),
    ];
    for (name, bytes, _) in &corrupt_files {
        backdate(&write_file(&dir, format!("{name}/{name}"), bytes));
    }

    let audits = run_json(&backup, "audit --all-clusters", 20)["audits"].take();
    let audits =
        format_rows(&audits, &["verdict", "results/0/findings/0/place", "results/0/findings"]);
    let drills =
        format_rows(&run_json(&backup, "drill --all-clusters", 20)["drills"], &["summary"]);
    for (name, _, reason) in corrupt_files {
        let reports_file =
            |row: &String| row.starts_with(&format!("damaged {name}")) && row.contains(reason);
        assert!(audits.iter().any(reports_file), "{name}: {audits:#?}");
        let summary = format!("{name}: {}", wording_with("drill.bad-file", &[&name]));
        assert!(drills.iter().any(|row| row.starts_with(&summary)), "{name}: {drills:#?}");
    }

    assert_eq!(run_json(&backup, "verify latest --cluster empty.db", 20)["ok"], false);
    let list = run_json(&backup, "snapshot list --cluster flipped.db", 3);
    assert_eq!(list["files"][0]["state"], "damaged");

    // A file in an unsupported format may be intact, so it is not reported as corrupt.
    write_file(&dir, "xz/a.db.xz", b"\xfd7zXZ\0\0\x04");
    assert_eq!(run_json(&backup, "drill --cluster xz", 1)["verdict"], "not_carried_out");
}

#[test]
fn file_that_is_still_being_written_is_incomplete_rather_than_corrupt() {
    if !skip::has_tools(&["age", "zstd"]) {
        return;
    }

    let (backup, dir) = external_fixture();
    let bytes = snapshot_bytes();
    let complete_name = format!("a-{SNAPSHOT_TIME}");
    write_file(&dir, &complete_name, &bytes);
    let encrypted = pack_with_script(&format!("age -r {} db", backup.recipient()), &bytes);
    let forms = [
        Vec::new(),
        gzip(&bytes),
        zip(&[("a", &bytes)]),
        pack_with_script("zstd -qc db", &bytes),
        encrypted,
    ];
    for (time, form) in (SNAPSHOT_TIME + 1..).zip(forms.iter().chain([&bytes])) {
        write_file(&dir, format!("a-{time}"), &first_half(form));
    }
    write_file(&dir, "a.db.part", &bytes);

    let states = format_rows(&run_json(&backup, "snapshot list", 0)["files"], &["state"]);
    assert_eq!(states, [&["incomplete"; 7][..], &["listed"]].concat());
    assert_eq!(run_json(&backup, "verify latest", 0)["subject"], complete_name);
    backup
        .run(&["verify", &(SNAPSHOT_TIME + 2).to_string()])
        .assert_code(21)
        .assert_stderr(wording("external.incomplete"));
    assert_eq!(run_json(&backup, "audit", 0)["counts"]["file.incomplete"], 7);
    let copied = run_json(&backup, &format!("copy --all --to {}", backup.repository), 0);
    assert_eq!(copied["totals"]["copied"], 1);
}
