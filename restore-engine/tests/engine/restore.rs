//! Tests restores onto a real file system, with injected faults.
//!
//! Whatever the source contains and whenever the process stops, the target must be either unchanged
//! or complete. The tests use the real snapshots in `tests/data` and a [`Disk`] with a callback.
//! The callback can record every durable step, fail one step, or fail all remaining steps to
//! simulate a killed process.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use bytes::Bytes;
use chrono::{DateTime, TimeZone, Utc};
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::bolt::writer::Writer;
use etcdr_restore_engine::durable::{Disk, Step};
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_restore_engine::plan::{
    Bump, Plan, RestoreOptions, RestoreRequest, Selection, Target, plan,
};
use etcdr_restore_engine::restore::{SourceBytes, receipt_paths, restore};
use etcdr_restore_engine::stream::{ExpectedChecksum, HashVerifier, RestoreSource};
use etcdr_restore_engine::wal::{Encoder, RecordKind, Segment};
use etcdr_restore_engine::{Error, buckets, check};
use etcdr_schemas::pb::disk::{RaftSnapshot, SnapFile};
use etcdr_schemas::report::{History, Level, RestoreReceipt, Severity};
use etcdr_schemas::{Diagnose, ExitCode, NoProgress, Revision, Sha256Digest, TargetVersion};
use prost::Message as _;
use tempfile::TempDir;

const ONE_MEMBER_CLUSTER: &str = "m=http://127.0.0.1:2380";
const THREE_MEMBER_CLUSTER: &str =
    "a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380";

fn read_golden(name: &str) -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name);
    fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn snapshot() -> Vec<u8> {
    read_golden("busy-3.5.30.db")
}

fn now() -> DateTime<Utc> {
    Utc.with_ymd_and_hms(2026, 11, 22, 7, 0, 0).unwrap()
}

fn request(file: &[u8], initial_cluster: &str, targets: Vec<Target>) -> RestoreRequest {
    let source = RestoreSource::inspect("test".into(), file.to_vec(), None, false).unwrap();
    let options = RestoreOptions {
        command: "etcdr restore test".into(),
        initial_cluster: InitialCluster::parse(initial_cluster).unwrap(),
        token: "fresh".into(),
        targets,
        target_version: None,
        bump: Bump::Auto { highest_seen: None, margin: 1000 },
        mark_compacted: false,
        replace: false,
        skip_hash_check: false,
        keep_alarms: false,
        selection: Selection::default(),
        owner: None,
        has_receipt_in_volume: false,
        pinned_name: None,
        repository_flags: String::new(),
        now: now(),
    };
    RestoreRequest { source, options, notices: Vec::new(), salvage: None, discarded_period: None }
}

fn target(name: &str, data_dir: PathBuf) -> Target {
    Target { name: name.into(), data_dir, wal_dir: None, advertise: None }
}

fn plan_one_member(file: &[u8], data_dir: PathBuf) -> Plan {
    plan(request(file, ONE_MEMBER_CLUSTER, vec![target("m", data_dir)])).unwrap()
}

fn plan_three_members(file: &[u8], dir: &Path) -> Plan {
    let targets = ["a", "b", "c"].map(|name| target(name, dir.join(name)));
    plan(request(file, THREE_MEMBER_CLUSTER, targets.to_vec())).unwrap()
}

/// Plans a restore that rebuilds the database.
fn plan_rebuild(initial_cluster: &str, file: &[u8], targets: Vec<Target>) -> Plan {
    let mut request = request(file, initial_cluster, targets);
    request.options.selection.rebuild = true;
    plan(request).unwrap()
}

fn chunks(file: &[u8]) -> impl Iterator<Item = io::Result<Bytes>> {
    file.chunks(5000).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect::<Vec<_>>().into_iter()
}

fn run_restore(plan: &Plan, file: &[u8]) -> Result<RestoreReceipt, Error> {
    restore(&Disk::default(), plan, SourceBytes::Chunks(chunks(file)), None, &now, &NoProgress)
}

/// Returns every path under `dir`, with the content of each file.
fn read_tree(dir: &Path) -> BTreeSet<(PathBuf, Option<Vec<u8>>)> {
    let mut entries = BTreeSet::new();
    for entry in fs::read_dir(dir).into_iter().flatten().map(Result::unwrap) {
        let path = entry.path();
        if path.is_dir() {
            entries.extend(read_tree(&path));
            entries.insert((path, None));
        } else {
            let content = fs::read(&path).unwrap();
            entries.insert((path, Some(content)));
        }
    }
    entries
}

/// Returns `true` if the data directory is complete and `false` if it is absent. Panics if it is
/// partially written.
fn is_complete(data_dir: &Path) -> bool {
    if !data_dir.join("member").exists() {
        assert!(
            read_tree(data_dir).iter().all(|(path, _)| is_staging_path(path)),
            "{:?}",
            read_tree(data_dir)
        );
        return false;
    }
    let verdict = check::data_dir(data_dir, None, &NoProgress).unwrap();
    assert_eq!(verdict.findings, []);
    true
}

fn is_staging_path(path: &Path) -> bool {
    path.components().any(|part| part.as_os_str().to_string_lossy().contains(".etcdr-partial-"))
}

fn staging_leftovers(dir: &Path) -> Vec<PathBuf> {
    read_tree(dir).into_iter().map(|(path, _)| path).filter(|path| is_staging_path(path)).collect()
}

#[test]
fn single_member_is_restored_as_planned() {
    let dir = TempDir::new().unwrap();
    let data_dir = dir.path().join("new/parents/m");
    let file = snapshot();
    let plan = plan_one_member(&file, data_dir.clone());
    let receipt = run_restore(&plan, &file).unwrap();

    let verdict = check::data_dir(&data_dir, None, &NoProgress).unwrap();
    assert_eq!(verdict.findings, []);
    let facts = verdict.structure.facts.unwrap();
    assert_eq!(facts.revision, plan.report().bump.as_ref().unwrap().to);
    assert_eq!(facts.compact_revision, Some(facts.revision));
    assert_eq!(facts.raft_index.unwrap().0, 1);
    assert_eq!(receipt.hash_kv.revision, facts.revision);
    assert_eq!(receipt.source_sha256, Sha256Digest::of(&file));
    assert!(receipt.live_keys > 0);
    assert!(receipt.start_commands[0].starts_with("etcd --name m --data-dir "));

    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o7777;
    for (path, content) in read_tree(&data_dir) {
        let expected = if content.is_some() { 0o600 } else { 0o700 };
        assert_eq!(mode(&path), expected, "{}", path.display());
    }
    for path in receipt_paths(&data_dir) {
        let text = fs::read_to_string(path).unwrap();
        assert!(text.contains(&plan.report().cluster_id.to_string()));
    }
    assert_eq!(staging_leftovers(dir.path()), Vec::<PathBuf>::new());
}

#[test]
fn all_members_share_one_database_and_one_cluster() {
    let dir = TempDir::new().unwrap();
    let file = snapshot();
    let plan = plan_three_members(&file, &dir.path().join("all"));
    run_restore(&plan, &file).unwrap();

    let member = |name: &str| {
        let data_dir = dir.path().join("all").join(name);
        let db = fs::read(data_dir.join("member/snap/db")).unwrap();
        (check::data_dir(&data_dir, None, &NoProgress).unwrap(), db)
    };
    let members = ["a", "b", "c"].map(member);
    let ids: BTreeSet<_> = members.iter().map(|(verdict, _)| verdict.member).collect();
    assert_eq!(ids.len(), 3);

    for (verdict, db) in &members {
        assert_eq!(verdict.findings, []);
        assert_eq!(verdict.log.metadata.cluster_id, plan.report().cluster_id.0);
        assert_eq!(verdict.log.state.commit, 3);
        assert!(*db == members[0].1);
    }
}

#[test]
fn restore_is_deterministic() {
    let file = snapshot();
    let run_once = || {
        let dir = TempDir::new().unwrap();
        run_restore(&plan_three_members(&file, &dir.path().join("x")), &file).unwrap();
        let data = read_tree(&dir.path().join("x")).into_iter();
        data.filter(|(path, _)| !path.to_string_lossy().contains("receipt"))
            .map(|(path, content)| (path.strip_prefix(dir.path()).unwrap().to_owned(), content))
            .collect::<BTreeSet<_>>()
    };
    assert!(run_once() == run_once());
}

/// A recovery point from the change archive is built in a temporary file, which the restore may
/// consume.
#[test]
fn owned_source_file_becomes_the_database() {
    let file = snapshot();
    let raw = &file[..file.len() - Sha256Digest::LEN];
    let other_file_system = Some(Path::new("/dev/shm")).filter(|dir| dir.is_dir());
    for (rebuild, source_parent) in
        [(false, None), (true, None), (false, other_file_system), (true, other_file_system)]
    {
        let dir = TempDir::new().unwrap();
        let source_dir = source_parent.map(|parent| TempDir::new_in(parent).unwrap());
        let source_file = source_dir.as_ref().unwrap_or(&dir).path().join("own");
        fs::write(&source_file, raw).unwrap();
        let (inode, is_same_device) = {
            let [source_file, dir] =
                [source_file.as_path(), dir.path()].map(|path| path.metadata().unwrap());
            (source_file.ino(), source_file.dev() == dir.dev())
        };

        let plan_for = |name: &str| {
            let mut request =
                request(&file, ONE_MEMBER_CLUSTER, vec![target("m", dir.path().join(name))]);
            request.options.selection.rebuild = rebuild;
            let checked = HashVerifier::ByWriter(History::All);
            let size = raw.len() as u64;
            let sha256 = Sha256Digest::of(b"of no file");
            let expected = Some(ExpectedChecksum { size, sha256, checked });
            request.source =
                RestoreSource::inspect("test".into(), raw.to_vec(), expected, false).unwrap();
            plan(request).unwrap()
        };

        restore(
            &Disk::default(),
            &plan_for("chunks"),
            SourceBytes::Chunks(chunks(raw)),
            None,
            &now,
            &NoProgress,
        )
        .unwrap();
        let bytes: SourceBytes<std::iter::Empty<_>> = SourceBytes::File(source_file);
        restore(&Disk::default(), &plan_for("file"), bytes, None, &now, &NoProgress).unwrap();

        let [chunks, file] = ["chunks", "file"].map(|name| dir.path().join(name));
        assert!(is_complete(&file));
        assert_eq!(read_tree(&file.join("member")).len(), read_tree(&chunks.join("member")).len());
        let [chunks, file] = [chunks, file].map(|data_dir| data_dir.join("member/snap/db"));
        assert!(fs::read(&chunks).unwrap() == fs::read(&file).unwrap());
        // The file is not copied, unless it is rebuilt or is on another file system.
        assert_eq!(file.metadata().unwrap().ino() == inode, !rebuild && is_same_device);
    }
}

#[test]
fn golden_snapshots_restore_in_every_file_form() {
    for name in [
        "busy-3.4.23.db",
        "busy-3.5.30.db",
        "busy-3.6.14.db",
        "busy-3.7.1.db",
        "compacted-3.4.23.db",
        "history-3.5.30.db",
    ] {
        let file = read_golden(name);
        let raw = &file[..file.len() - 32];
        let mut padded = raw.to_vec();
        padded.resize(raw.len() + 65536, 0xAA);

        let mut hashes = BTreeSet::new();
        for form in [&file, raw, &padded] {
            let dir = TempDir::new().unwrap();
            let plan = plan_one_member(form, dir.path().join("m"));
            hashes.insert(run_restore(&plan, form).unwrap().hash_kv.hash);
            assert!(is_complete(&dir.path().join("m")), "{name}");

            let streamed = RestoreSource::inspect_stream("test".into(), chunks(form)).unwrap();
            let read = RestoreSource::inspect("test".into(), form.to_vec(), None, false).unwrap();
            let hashed = RestoreSource::inspect("test".into(), form.to_vec(), None, true).unwrap();
            assert_eq!([streamed.sha256, hashed.sha256], [read.sha256; 2], "{name}");
            assert_eq!((streamed.facts, streamed.form), (read.facts, read.form));
        }
        assert_eq!(hashes.len(), 1, "{name}");
    }
}

#[test]
fn occupied_target_is_rejected_or_moved_aside() {
    let dir = TempDir::new().unwrap();
    let data_dir = dir.path().join("m");
    fs::create_dir_all(data_dir.join("member")).unwrap();
    fs::write(data_dir.join("member/precious"), "old").unwrap();
    let before = read_tree(dir.path());
    let file = snapshot();

    let error = run_restore(&plan_one_member(&file, data_dir.clone()), &file).unwrap_err();
    assert!(matches!(error, Error::Occupied { .. }), "{error}");
    assert!(read_tree(dir.path()) == before);

    let mut request = request(&file, ONE_MEMBER_CLUSTER, vec![target("m", data_dir.clone())]);
    request.options.replace = true;
    let receipt = run_restore(&plan(request).unwrap(), &file).unwrap();
    assert!(is_complete(&data_dir));
    let aside = dir.path().join("m.etcdr-moved-20261122T070000Z");
    assert_eq!(receipt.moved_aside[0].to, aside.display().to_string());
    assert_eq!(fs::read_to_string(aside.join("member/precious")).unwrap(), "old");
}

#[test]
fn an_older_receipt_is_kept() {
    let dir = TempDir::new().unwrap();
    let data_dir = dir.path().join("m");
    let [json, _] = receipt_paths(&data_dir);
    fs::write(&json, "older").unwrap();
    let file = snapshot();
    run_restore(&plan_one_member(&file, data_dir), &file).unwrap();
    let kept = dir.path().join("m.etcdr-receipt.json.etcdr-moved-20261122T070000Z");
    assert_eq!(fs::read_to_string(kept).unwrap(), "older");
}

#[test]
fn a_running_etcd_is_not_replaced() {
    let dir = TempDir::new().unwrap();
    let db = dir.path().join("m/member/snap/db");
    fs::create_dir_all(db.parent().unwrap()).unwrap();
    fs::write(&db, "held").unwrap();
    let locked_file = fs::File::open(&db).unwrap();
    locked_file.lock().unwrap();

    let file = snapshot();
    let mut request = request(&file, ONE_MEMBER_CLUSTER, vec![target("m", dir.path().join("m"))]);
    request.options.replace = true;
    let error = run_restore(&plan(request).unwrap(), &file).unwrap_err();
    assert_eq!(error.exit_code(), ExitCode::Claimed);
    assert_eq!(fs::read_to_string(&db).unwrap(), "held");
}

#[test]
fn existing_empty_directory_is_filled_in_place() {
    // Like a mounted volume, the target exists, must not be replaced by a rename, and contains
    // `lost+found`.
    let dir = TempDir::new().unwrap();
    let [data_dir, wal_dir] = ["volume", "log"].map(|name| dir.path().join(name));
    fs::create_dir_all(data_dir.join("lost+found")).unwrap();
    fs::create_dir(&wal_dir).unwrap();
    let inode = |path: &Path| path.metadata().unwrap().ino();
    let before = (inode(&data_dir), inode(&wal_dir));

    let file = snapshot();
    let target = Target { wal_dir: Some(wal_dir.clone()), ..target("m", data_dir.clone()) };
    run_restore(&plan(request(&file, ONE_MEMBER_CLUSTER, vec![target])).unwrap(), &file).unwrap();

    assert_eq!((inode(&data_dir), inode(&wal_dir)), before);
    let verdict = check::data_dir(&data_dir, Some(&wal_dir), &NoProgress).unwrap();
    assert_eq!(verdict.findings, []);
    assert!(!data_dir.join("member/wal").exists());
    assert_eq!(staging_leftovers(dir.path()), Vec::<PathBuf>::new());
}

#[test]
fn symlink_target_is_followed_and_file_target_is_rejected() {
    let dir = TempDir::new().unwrap();
    let real = dir.path().join("disk/etcd");
    fs::create_dir_all(&real).unwrap();
    std::os::unix::fs::symlink(&real, dir.path().join("m")).unwrap();
    let file = snapshot();
    run_restore(&plan_one_member(&file, dir.path().join("m")), &file).unwrap();
    assert!(is_complete(&real));

    fs::write(dir.path().join("file"), "").unwrap();
    let error = run_restore(&plan_one_member(&file, dir.path().join("file")), &file).unwrap_err();
    assert_eq!(error.exit_code(), ExitCode::Usage);
}

#[test]
fn corrupt_source_leaves_no_files() {
    let file = snapshot();
    let dir = TempDir::new().unwrap();
    let plan = plan_one_member(&file, dir.path().join("x/m"));

    let assert_rejected = |bad: &[u8]| {
        let error = run_restore(&plan, bad).unwrap_err();
        assert_eq!(error.exit_code(), ExitCode::Damaged, "{error}");
        assert!(read_tree(dir.path()).is_empty(), "{:?}", read_tree(dir.path()));
    };

    for offset in (0..file.len()).step_by(997) {
        let mut bad = file.clone();
        bad[offset] ^= 0x10;
        assert_rejected(&bad);
    }
    for length in (0..file.len()).step_by(1999) {
        assert_rejected(&file[..length]);
    }

    let mut extended = file.clone();
    extended.resize(file.len() + (200 << 20), 0);
    assert_rejected(&extended);
    assert_rejected(&[0; 4096]);
    assert_rejected(&read_golden("compacted-3.4.23.db"));
}

#[test]
fn skip_hash_check_still_checks_the_structure() {
    let mut file = snapshot();
    let dir = TempDir::new().unwrap();
    let mut request = request(&file, ONE_MEMBER_CLUSTER, vec![target("m", dir.path().join("m"))]);
    request.options.skip_hash_check = true;
    let plan = plan(request).unwrap();

    // The option accepts a wrong checksum, but not a corrupt page.
    let last = file.len() - 1;
    file[last] ^= 1;
    run_restore(&plan, &file).unwrap();

    let root = Db::open(file.clone()).unwrap().meta().root;
    let flags = usize::try_from(root).unwrap() * 4096 + 8;
    file[flags] ^= 0xFF;
    let other = TempDir::new().unwrap();
    let error = restore_without_hash_check(&other, &snapshot(), &file);
    assert_eq!(error.exit_code(), ExitCode::Damaged, "{error}");
    assert!(read_tree(other.path()).is_empty());
}

/// Plans a restore of `planned` with `skip_hash_check`, supplies `actual` instead, and returns the
/// error.
fn restore_without_hash_check(dir: &TempDir, planned: &[u8], actual: &[u8]) -> Error {
    let mut request = request(planned, ONE_MEMBER_CLUSTER, vec![target("m", dir.path().join("m"))]);
    request.options.skip_hash_check = true;
    run_restore(&plan(request).unwrap(), actual).unwrap_err()
}

#[test]
fn source_must_match_the_manifest() {
    let file = snapshot();
    let dir = TempDir::new().unwrap();
    let restore_expecting = |expected| {
        let mut request =
            request(&file, ONE_MEMBER_CLUSTER, vec![target("m", dir.path().join("m"))]);
        request.source.expected = Some(expected);
        request.options.skip_hash_check = true;
        run_restore(&plan(request).unwrap(), &file)
    };
    let good = ExpectedChecksum {
        size: file.len() as u64,
        sha256: Sha256Digest::of(&file),
        checked: HashVerifier::Here,
    };

    for bad in [
        ExpectedChecksum { size: good.size - 1, ..good },
        ExpectedChecksum { size: good.size + 1, ..good },
        ExpectedChecksum { sha256: Sha256Digest::of(b"other"), ..good },
    ] {
        assert_eq!(restore_expecting(bad).unwrap_err().exit_code(), ExitCode::Damaged);
        assert!(read_tree(dir.path()).is_empty());
    }
    restore_expecting(good).unwrap();
}

/// The new member IDs are derived from the file that the plan was made for.
#[test]
fn source_that_changed_after_planning_is_rejected() {
    let file = snapshot();
    let db_size = file.len() - Sha256Digest::LEN;
    let mut other = file[..db_size].to_vec();
    other[db_size - 1] ^= 1;
    let digest = Sha256Digest::of(&other);
    other.extend_from_slice(digest.as_bytes());

    for (planned, actual) in [(&file[..], &other[..]), (&file[..db_size], &other[..db_size])] {
        let dir = TempDir::new().unwrap();
        let error =
            run_restore(&plan_one_member(planned, dir.path().join("m")), actual).unwrap_err();
        assert!(matches!(error, Error::NotAsPlanned { .. }), "{error}");
        assert!(read_tree(dir.path()).is_empty());
    }
}

#[test]
fn source_error_or_panic_leaves_no_files() {
    let file = snapshot();
    let dir = TempDir::new().unwrap();
    let plan = plan_one_member(&file, dir.path().join("x/m"));
    for failing_step in 0..file.len() / 5000 {
        let read_error = || Err(io::Error::other("connection lost"));
        let failing = chunks(&file).take(failing_step).chain(std::iter::once_with(read_error));
        let error =
            restore(&Disk::default(), &plan, SourceBytes::Chunks(failing), None, &now, &NoProgress)
                .unwrap_err();
        assert!(error.to_string().contains("connection lost"), "{error}");
        assert!(read_tree(dir.path()).is_empty());
    }

    let panicking = chunks(&file).chain(std::iter::once_with(|| panic!("a bug in the source")));
    let caught = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let _ = restore(
            &Disk::default(),
            &plan,
            SourceBytes::Chunks(panicking),
            None,
            &now,
            &NoProgress,
        );
    }));
    assert!(caught.is_err());
    assert!(read_tree(dir.path()).is_empty());
}

#[test]
fn insufficient_space_is_detected_before_writing() {
    let file = snapshot();
    let dir = TempDir::new().unwrap();
    let mut request = request(&file, ONE_MEMBER_CLUSTER, vec![target("m", dir.path().join("x/m"))]);
    request.source.facts.db_size = 1 << 60;
    let error = run_restore(&plan(request).unwrap(), &file).unwrap_err();
    assert!(matches!(error, Error::NoSpace { .. }), "{error}");
    assert!(read_tree(dir.path()).is_empty());
}

/// Returns a disk that fails every step from `failing_step` onward, including cleanup, and a
/// counter of the attempted steps.
fn disk_killed_at_step(failing_step: usize) -> (Disk, Arc<AtomicUsize>) {
    let steps = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&steps);
    let disk = Disk::watched(move |_| {
        let step = counter.fetch_add(1, Ordering::SeqCst);
        if step < failing_step { Ok(()) } else { Err(io::Error::other("killed")) }
    });
    (disk, steps)
}

/// Kills a restore at each step in turn, checks the targets, and then retries the restore.
fn kill_at_every_step(make_plan: impl Fn(&Path) -> Plan, members: &[&str], file: &[u8]) {
    for failing_step in 0.. {
        let dir = TempDir::new().unwrap();
        let plan = make_plan(dir.path());
        let (disk, steps) = disk_killed_at_step(failing_step);
        let result =
            restore(&disk, &plan, SourceBytes::Chunks(chunks(file)), None, &now, &NoProgress);

        let complete: Vec<_> =
            members.iter().map(|member| is_complete(&dir.path().join(member))).collect();
        if result.is_ok() {
            assert!(complete.iter().all(|complete| *complete), "step {failing_step}");
        }
        // Leftover files must not block the next restore. Checking every third step is enough.
        if failing_step % 3 == 0 && complete.iter().all(|complete| !complete) {
            run_restore(&plan, file)
                .unwrap_or_else(|error| panic!("after step {failing_step}: {error}"));
            assert!(members.iter().all(|member| is_complete(&dir.path().join(member))));
            assert_eq!(staging_leftovers(dir.path()), Vec::<PathBuf>::new(), "step {failing_step}");
        }

        if steps.load(Ordering::SeqCst) <= failing_step {
            assert!(failing_step > 20, "only {failing_step} steps");
            return;
        }
    }
}

#[test]
#[ignore = "extended: exhaustive loop"]
fn a_kill_at_any_step_leaves_the_target_absent_or_complete() {
    let file = snapshot();
    kill_at_every_step(|dir| plan_one_member(&file, dir.join("m")), &["m"], &file);

    // If the target directories exist, the members appear one at a time, and each is complete.
    let existing_dirs = |dir: &Path| {
        for name in ["a", "b", "c"] {
            fs::create_dir_all(dir.join(name)).unwrap();
        }
        plan_three_members(&file, dir)
    };
    kill_at_every_step(existing_dirs, &["a", "b", "c"], &file);
}

#[test]
#[ignore = "extended: exhaustive loop"]
fn a_kill_at_any_step_of_a_rebuild_leaves_the_target_absent_or_complete() {
    let file = snapshot();
    let single_member =
        |dir: &Path| plan_rebuild(ONE_MEMBER_CLUSTER, &file, vec![target("m", dir.join("m"))]);
    kill_at_every_step(single_member, &["m"], &file);

    // With a mounted volume, the staging directory and its copy of the source are inside the
    // target.
    let volumes = |dir: &Path| {
        let targets = ["a", "b", "c"].map(|name| target(name, dir.join(name)));
        targets.iter().for_each(|target| fs::create_dir_all(&target.data_dir).unwrap());
        plan_rebuild(THREE_MEMBER_CLUSTER, &file, targets.to_vec())
    };
    kill_at_every_step(volumes, &["a", "b", "c"], &file);
}

#[test]
fn an_error_at_any_step_of_a_rebuild_leaves_nothing() {
    let file = snapshot();
    for failing_step in 0.. {
        let dir = TempDir::new().unwrap();
        let steps = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&steps);
        let disk = Disk::watched(move |_| match counter.fetch_add(1, Ordering::SeqCst) {
            step if step == failing_step => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        });

        let plan =
            plan_rebuild(ONE_MEMBER_CLUSTER, &file, vec![target("m", dir.path().join("x/m"))]);
        let result =
            restore(&disk, &plan, SourceBytes::Chunks(chunks(&file)), None, &now, &NoProgress);
        if result.is_err() {
            assert!(
                read_tree(dir.path()).is_empty(),
                "step {failing_step}: {:?}",
                read_tree(dir.path())
            );
        } else {
            // A failure during cleanup or while writing the receipts does not fail the restore.
            assert!(is_complete(&dir.path().join("x/m")), "step {failing_step}");
        }

        if steps.load(Ordering::SeqCst) <= failing_step {
            assert!(failing_step > 20, "only {failing_step} steps");
            return;
        }
    }
}

#[test]
fn members_of_a_rebuild_share_one_database() {
    let dir = TempDir::new().unwrap();
    let file = snapshot();
    let names = ["a", "b", "c"];
    let targets = names.map(|name| target(name, dir.path().join("all").join(name)));
    run_restore(&plan_rebuild(THREE_MEMBER_CLUSTER, &file, targets.to_vec()), &file).unwrap();

    let database =
        |name| fs::read(dir.path().join("all").join(name).join("member/snap/db")).unwrap();
    let databases = names.map(database);
    assert!(databases.iter().all(|database| *database == databases[0]));
    let paths: Vec<_> = read_tree(dir.path()).into_iter().map(|(path, _)| path).collect();
    assert!(paths.iter().all(|path| !path.ends_with("source")), "{paths:?}");
}

#[test]
fn cluster_in_a_new_directory_appears_atomically() {
    let file = snapshot();
    for failing_step in 0.. {
        let dir = TempDir::new().unwrap();
        let (disk, steps) = disk_killed_at_step(failing_step);
        let plan = plan_three_members(&file, &dir.path().join("all"));
        let _ = restore(&disk, &plan, SourceBytes::Chunks(chunks(&file)), None, &now, &NoProgress);
        let complete = ["a", "b", "c"].map(|name| is_complete(&dir.path().join("all").join(name)));
        assert!(
            complete == [true; 3] || complete == [false; 3],
            "step {failing_step}: {complete:?}"
        );
        if steps.load(Ordering::SeqCst) <= failing_step {
            return;
        }
    }
}

/// After a failure at any step, the old data is either in place or moved aside with a receipt next
/// to it. If the file system can exchange directories atomically, the target is never missing.
#[test]
#[ignore = "extended: exhaustive loop"]
fn old_data_survives_a_kill_or_an_error_at_any_step() {
    let file = snapshot();
    for (is_killed, supports_exchange) in
        [(true, true), (false, true), (true, false), (false, false)]
    {
        for failing_step in 0.. {
            let dir = TempDir::new().unwrap();
            let data_dir = dir.path().join("m");
            fs::create_dir_all(data_dir.join("member")).unwrap();
            fs::write(data_dir.join("member/precious"), "old").unwrap();
            let mut request =
                request(&file, ONE_MEMBER_CLUSTER, vec![target("m", data_dir.clone())]);
            request.options.replace = true;
            let plan = plan(request).unwrap();

            let steps = Arc::new(AtomicUsize::new(0));
            let counter = Arc::clone(&steps);
            let disk = Disk::watched(move |step| {
                let number = counter.fetch_add(1, Ordering::SeqCst);
                match step {
                    _ if number == failing_step || (is_killed && number > failing_step) => {
                        Err(io::Error::other("stopped"))
                    }
                    Step::Exchange(..) if !supports_exchange => {
                        Err(io::ErrorKind::Unsupported.into())
                    }
                    _ => Ok(()),
                }
            });

            let result =
                restore(&disk, &plan, SourceBytes::Chunks(chunks(&file)), None, &now, &NoProgress);
            let entries = read_tree(dir.path());
            let has_old_data = |path: &Path| {
                entries.contains(&(path.join("member/precious"), Some(b"old".to_vec())))
            };

            let aside = dir.path().join("m.etcdr-moved-20261122T070000Z");
            let context =
                format!("dies {is_killed}, exchanges {supports_exchange}, step {failing_step}");
            assert!(has_old_data(&data_dir) || has_old_data(&aside), "{context}");
            if has_old_data(&aside) {
                let receipt =
                    aside.with_file_name("m.etcdr-moved-20261122T070000Z.etcdr-receipt.txt");
                let receipt = fs::read_to_string(receipt).unwrap();
                assert!(receipt.contains(&aside.display().to_string()), "{context}: {receipt}");
            }
            if supports_exchange || !is_killed {
                assert!(has_old_data(&data_dir) || is_complete(&data_dir), "{context}: a hole");
            }
            if let Err(error) = &result
                && !has_old_data(&data_dir)
            {
                assert!(matches!(error, Error::RollbackFailed { .. }), "{context}: {error}");
            }
            if !is_killed && result.is_err() {
                assert!(has_old_data(&data_dir), "{context}");
                let names: Vec<_> = fs::read_dir(dir.path()).unwrap().collect();
                assert_eq!(names.len(), 1, "{context}: {names:?}");
            }
            // After a kill, the next restore succeeds and removes the leftovers.
            if is_killed && has_old_data(&data_dir) {
                run_restore(&plan, &file)
                    .unwrap_or_else(|error| panic!("after {context}: {error}"));
                assert!(is_complete(&data_dir), "{context}");
                assert_eq!(staging_leftovers(dir.path()), Vec::<PathBuf>::new(), "{context}");
                let entries = read_tree(dir.path()).into_iter().map(|(path, _)| path);
                let databases: Vec<_> = entries.filter(|path| path.ends_with("snap/db")).collect();
                assert_eq!(databases.len(), 1, "{context}: {databases:?}");
            }

            if steps.load(Ordering::SeqCst) <= failing_step {
                assert!(failing_step > 20, "only {failing_step} steps");
                break;
            }
        }
    }
}

#[test]
fn everything_is_synced_before_the_first_rename() {
    let dir = TempDir::new().unwrap();
    let file = snapshot();
    // The state is the unsynced files, the unsynced directories, and whether a rename has occurred.
    let sync_state = Arc::new(Mutex::new((BTreeSet::new(), BTreeSet::new(), false)));
    let shared_state = Arc::clone(&sync_state);
    let disk = Disk::watched(move |step| {
        let mut state = shared_state.lock().unwrap();
        let (dirty, unsynced_dirs, renamed) = &mut *state;
        let parent = |path: &Path| path.parent().unwrap().to_owned();
        match step {
            Step::Create(path) | Step::Write(path) if !*renamed => {
                dirty.insert(path.to_owned());
                unsynced_dirs.insert(parent(path));
            }
            Step::CreateDir(path) if is_staging_path(path) => {
                unsynced_dirs.insert(parent(path));
                unsynced_dirs.insert(path.to_owned());
            }
            Step::Sync(path) => drop(dirty.remove(path)),
            Step::SyncDir(path) => drop(unsynced_dirs.remove(path)),
            Step::Rename(..) if !*renamed => {
                *renamed = true;
                assert_eq!(dirty.iter().next(), None);
                assert_eq!(unsynced_dirs.iter().next(), None);
            }
            _ => {}
        }
        Ok(())
    });

    let plan = plan_three_members(&file, &dir.path().join("all"));
    restore(&disk, &plan, SourceBytes::Chunks(chunks(&file)), None, &now, &NoProgress).unwrap();
    assert!(sync_state.lock().unwrap().2);
}

#[test]
fn staging_directory_of_a_running_restore_is_not_removed() {
    let dir = TempDir::new().unwrap();
    let staging_dir = dir.path().join(".m.etcdr-partial-20200101T000000Z");
    fs::create_dir(&staging_dir).unwrap();
    let file = snapshot();
    let plan = plan_one_member(&file, dir.path().join("m"));

    let lock_holder = fs::File::open(&staging_dir).unwrap();
    lock_holder.lock().unwrap();
    let error = run_restore(&plan, &file).unwrap_err();
    assert_eq!(error.exit_code(), ExitCode::Claimed);
    assert!(staging_dir.exists());

    drop(lock_holder);
    let receipt = run_restore(&plan, &file).unwrap();
    assert!(!staging_dir.exists());
    assert!(receipt.changes.iter().any(|change| change.contains("interrupted")));
}

/// Builds a database with every record that a new cluster must not inherit.
fn database_with_old_cluster_state() -> Vec<u8> {
    let mut writer = Writer::create(io::Cursor::new(Vec::new()), 16384).unwrap();
    let mut write_bucket = |name: &[u8], rows: &[(&[u8], &[u8])]| {
        writer.bucket(name).unwrap();
        for (key, value) in rows {
            writer.row(key, value).unwrap();
        }
    };
    let revision_key = |main| RowKey { main: Revision(main), sub: 0, tombstone: false }.encode();
    write_bucket(buckets::ALARM, &[(b"\x08\x01\x10\x01", b""), (b"\x08\x01\x10\x02", b"")]);
    write_bucket(
        buckets::CLUSTER,
        &[
            (buckets::cluster::VERSION, b"3.6.0"),
            (buckets::cluster::DOWNGRADE, br#"{"target-version":"3.5.0","enabled":true}"#),
        ],
    );
    write_bucket(
        buckets::KEY,
        &[(&revision_key(2), b"\x0a\x01a\x10\x02\x18\x02\x20\x01\x2a\x01x")],
    );
    write_bucket(buckets::MEMBERS, &[(b"be1b32b7b1ce69d", b"{}")]);
    write_bucket(buckets::MEMBERS_REMOVED, &[(b"abc", b"removed")]);
    write_bucket(
        buckets::META,
        &[
            (buckets::meta::CONF_STATE, b"old"),
            (buckets::meta::CONSISTENT_INDEX, &77u64.to_be_bytes()),
            (buckets::meta::FINISHED_COMPACT, &revision_key(5)),
            (buckets::meta::STORAGE_VERSION, b"3.6.0"),
            (buckets::meta::TERM, &9u64.to_be_bytes()),
        ],
    );
    writer.finish().unwrap().into_inner()
}

fn read_bucket(db: &Path, bucket: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let db = Db::open(LocalFile::open(db).unwrap()).unwrap();
    let mut rows = Vec::new();
    let bucket = db.bucket(bucket).unwrap().unwrap();
    db.scan(&bucket, &mut |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        Ok(std::ops::ControlFlow::Continue(()))
    })
    .unwrap();
    rows
}

#[test]
fn a_new_cluster_inherits_no_membership_alarms_or_versions() {
    let file = database_with_old_cluster_state();
    let restore_for = |version: TargetVersion| {
        let dir = TempDir::new().unwrap();
        let mut request =
            request(&file, ONE_MEMBER_CLUSTER, vec![target("m", dir.path().join("m"))]);
        request.options.target_version = Some(version);
        let receipt = run_restore(&plan(request).unwrap(), &file).unwrap();
        (dir.path().join("m/member/snap/db"), receipt, dir)
    };

    for version in TargetVersion::ALL {
        let (db, receipt, _dir) = restore_for(version);
        let keeps_versions = version >= TargetVersion::V3_6;
        assert_eq!(read_bucket(&db, buckets::ALARM), []);
        assert_eq!(read_bucket(&db, buckets::MEMBERS_REMOVED), []);
        assert_eq!(read_bucket(&db, buckets::MEMBERS).len(), 1);
        assert_eq!(read_bucket(&db, buckets::CLUSTER), [], "{version}");

        let meta: std::collections::BTreeMap<_, _> =
            read_bucket(&db, buckets::META).into_iter().collect();
        assert_eq!(meta[buckets::meta::CONSISTENT_INDEX], 1u64.to_be_bytes());
        assert_eq!(meta[buckets::meta::TERM], 1u64.to_be_bytes());
        assert!(meta[buckets::meta::CONF_STATE].starts_with(b"{\"voters\":["));
        assert_eq!(meta.contains_key(buckets::meta::STORAGE_VERSION), keeps_versions, "{version}");

        // The compact revision is higher than the last record's revision, so the bump starts from
        // it.
        let bumped = RowKey { main: Revision(1005), sub: 0, tombstone: false }.encode();
        assert_eq!(meta[buckets::meta::SCHEDULED_COMPACT], bumped);
        assert_eq!(read_bucket(&db, buckets::KEY).pop(), Some((bumped, Vec::new())));
        assert!(receipt.plan.warnings.iter().any(|warning| warning.contains("CORRUPT")));
        assert_eq!(receipt.live_keys, 1);
    }
}

#[test]
fn verify_reports_the_defects_of_a_file() {
    let good = snapshot();
    let codes = |file: &[u8]| {
        let verdict = check::file(file, Level::Structure, &NoProgress).unwrap();
        verdict.findings().map(|finding| finding.code.clone()).collect::<Vec<_>>()
    };

    assert_eq!(codes(&good), Vec::<String>::new());
    let raw = &good[..good.len() - 32];
    assert_eq!(codes(raw), ["snapshot.digest.none"]);
    let mut flipped = good.clone();
    flipped[5000] ^= 1;
    assert_eq!(codes(&flipped), ["snapshot.digest"]);
    assert_eq!(codes(&good[..good.len() - 100]), ["snapshot.length"]);
    for bad in [&[][..], &[7; 100_000]] {
        assert_eq!(codes(bad).len(), 1);
    }

    let root = usize::try_from(Db::open(good.clone()).unwrap().meta().root).unwrap();
    let mut corrupt = raw.to_vec();
    corrupt[root * 4096 + 8] ^= 0xFF;
    let verdict = check::file(corrupt.as_slice(), Level::Structure, &NoProgress).unwrap();
    assert!(verdict.findings().any(|finding| finding.severity == Severity::Damage));
    let content_only = check::file(corrupt.as_slice(), Level::Content, &NoProgress).unwrap();
    assert!(content_only.structure.is_none());
}

fn find_raft_snapshot(data_dir: &Path) -> PathBuf {
    let mut paths = read_tree(data_dir).into_iter().map(|(path, _)| path);
    let is_snapshot =
        |path: &PathBuf| path.extension().is_some_and(|extension| extension == "snap");
    paths.find(is_snapshot).unwrap()
}

/// Rewrites a WAL segment without the entry at position `lost`, counting from 1.
fn remove_wal_entry(log: &Path, lost: usize) {
    let bytes = fs::read(log).unwrap();
    let size = bytes.len() as u64;
    let mut segment = Segment::new(bytes.as_slice(), log.to_owned(), size, 0, true);
    let mut shorter = Encoder::default();
    let mut entries_seen = 0;
    shorter.push(RecordKind::Crc, None);
    while let Some((kind, data)) = segment.next_record().unwrap() {
        entries_seen += usize::from(kind == RecordKind::Entry);
        if kind != RecordKind::Crc && (kind != RecordKind::Entry || entries_seen != lost) {
            shorter.push(kind, Some(data.to_vec()));
        }
    }
    fs::write(log, shorter.finish()).unwrap();
}

#[test]
fn verify_reports_why_etcd_would_not_start_on_a_data_directory() {
    let dir = TempDir::new().unwrap();
    let file = snapshot();
    run_restore(&plan_three_members(&file, &dir.path().join("all")), &file).unwrap();
    let [a, b] = ["a", "b"].map(|name| dir.path().join("all").join(name));
    let codes = |data_dir: &Path| {
        let verdict = check::data_dir(data_dir, None, &NoProgress).unwrap();
        verdict.findings.into_iter().map(|finding| finding.code).collect::<Vec<_>>()
    };
    assert_eq!(codes(&a), Vec::<String>::new());

    // etcd does not notice a WAL from another member of the same cluster until it votes twice. A
    // WAL from another cluster is detected immediately.
    let other = TempDir::new().unwrap();
    run_restore(&plan_one_member(&file, other.path().join("m")), &file).unwrap();
    let log = "member/wal/0000000000000000-0000000000000000.wal";
    fs::copy(other.path().join("m").join(log), a.join(log)).unwrap();
    let reported = codes(&a);
    assert!(reported.contains(&"member.unknown".to_owned()), "{reported:?}");
    // This WAL has no record of the Raft snapshot, and ends before the database's index.
    assert!(reported.contains(&"snap.skipped".to_owned()), "{reported:?}");
    assert!(reported.contains(&"db.index.ahead".to_owned()), "{reported:?}");

    // Entries are missing, and no Raft snapshot covers them.
    for (name, lost, code) in [("the last", 3, "wal.commit"), ("the first", 1, "snap.missing")] {
        let test_dir = TempDir::new().unwrap();
        let a = test_dir.path().join("all/a");
        run_restore(&plan_three_members(&file, &test_dir.path().join("all")), &file).unwrap();
        fs::remove_file(find_raft_snapshot(&a)).unwrap();
        remove_wal_entry(&a.join(log), lost);
        assert!(codes(&a).contains(&code.to_owned()), "{name}: {:?}", codes(&a));
    }

    // Combine the WAL with an older database, and then with a newer one.
    let db = "member/snap/db";
    fs::copy(other.path().join("m").join(db), b.join(db)).unwrap();
    assert!(codes(&b).contains(&"db.index.behind".to_owned()));
    fs::write(b.join(db), &file).unwrap();
    assert!(codes(&b).contains(&"db.index.ahead".to_owned()));
    fs::write(b.join(log), b"torn").unwrap();
    assert!(codes(&b).contains(&"wal.torn".to_owned()));

    let c = dir.path().join("all/c");
    let path = find_raft_snapshot(&c);
    let good = fs::read(&path).unwrap();
    let check_modified = |modify: &dyn Fn(&mut RaftSnapshot)| {
        let file = SnapFile::decode(good.as_slice()).unwrap();
        let mut snapshot = RaftSnapshot::decode(file.data.unwrap()).unwrap();
        modify(&mut snapshot);
        let data = snapshot.encode_to_vec();
        let file = SnapFile { crc: crc32c::crc32c(&data), data: Some(data.into()) };
        fs::write(&path, file.encode_to_vec()).unwrap();
        codes(&c)
    };
    assert_eq!(
        check_modified(&|snapshot| snapshot.metadata.conf_state.voters.clear()),
        ["snap.voters"]
    );
    // The Raft snapshot lists the members as learners, but the database lists them as voters.
    let learners = check_modified(&|snapshot| {
        let store = String::from_utf8(snapshot.data.take().unwrap().to_vec()).unwrap();
        let store = store.replace(r#"{\"peerURLs"#, r#"{\"isLearner\":true,\"peerURLs"#);
        snapshot.data = Some(store.into());
    });
    assert_eq!(learners, ["members.differ"; 3]);
}
