//! Damages one member in various ways, and checks the restored data, the report and the advice.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_recovery::salvage::{ReplayOptions, assess};
use etcdr_restore_engine::bolt::Meta;
use etcdr_restore_engine::wal::{FrameLength, LENGTH_FIELD_BYTES};
use etcdr_schemas::report::SalvageBase;
use etcdr_schemas::{NoProgress, Progress, Revision};
use etcdr_tests::backup::{BackupFixture, assert_matches_schema, files_under};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::gateway::{Gateway, encode_base64};
use etcdr_tests::trees::{copy_tree, remove_tree};
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use serde_json::{Value, json};

use super::{
    DATABASE_PATH, FIRST_WAL_SEGMENT, PAGE_BYTES, RestoreOutcome, lagging_database, newest_meta,
    overwrite, put_keys, recommended_restore, revision_and_hash, zero_database, zero_root_page,
};
use crate::docs::assert_guide_shows;
use crate::{assert_nothing_restored, one_member_layout, run_in_namespace, try_restore};

/// A killed member with 60 keys in its WAL. Its database has the first 40 keys, and the older meta
/// page of the database leads to the first 20.
struct KilledMember {
    backup: BackupFixture,
    /// The member's data directory.
    dir: PathBuf,
    /// The revision and the HashKV that the member had before it was killed.
    revision_and_hash: (i64, (u64, i64)),
}

impl KilledMember {
    fn new(mut backup: BackupFixture) -> Self {
        let mut cluster =
            Cluster::with_settings(versions::newest(), 1, backup.dir(), lagging_database(&[]));
        backup.use_cluster(&cluster);

        // A snapshot makes etcd commit its database.
        for name in ["first", "second"] {
            put_keys(&cluster, name, 20);
            cluster.ctl(&["snapshot", "save", &backup.path(name)]);
        }
        put_keys(&cluster, "third", 20);
        let dir = cluster.members[0].data_dir.clone();

        // A HashKV request also commits the database, so the file is read before that request.
        let lagging_bytes = fs::read(dir.join(DATABASE_PATH)).unwrap();
        let revision_and_hash = revision_and_hash(&cluster);
        cluster.kill();
        fs::write(dir.join(DATABASE_PATH), lagging_bytes).unwrap();

        Self { backup, dir, revision_and_hash }
    }

    /// Copies the data directory, applies `damage` to the copy, and returns the path of the copy.
    fn damaged_copy(&self, damage: impl FnOnce(&Path)) -> String {
        let parent = tempfile::tempdir_in(self.backup.dir()).unwrap().keep();
        let dir = parent.join("a data dir").display().to_string();
        damage(&copy_tree(&self.dir, &dir));
        dir
    }
}

/// Writes `bytes` at `offset` within the WAL frame that contains `value`.
fn damage_frame(dir: &Path, value: &str, offset: u64, bytes: &[u8]) {
    let path = dir.join(FIRST_WAL_SEGMENT);
    let mut segment = Vec::new();
    fs::File::open(&path).unwrap().take(1 << 20).read_to_end(&mut segment).unwrap();
    let target =
        segment.windows(value.len()).position(|window| window == value.as_bytes()).unwrap();

    let mut start = 0;
    loop {
        let length = FrameLength::parse(*segment[start..].first_chunk().unwrap()).unwrap();
        let end =
            start + LENGTH_FIELD_BYTES + usize::try_from(length.record + length.padding).unwrap();
        if end > target {
            return overwrite(&path, start as u64 + offset, bytes);
        }
        start = end;
    }
}

/// Corrupts the WAL record of the 51st put, which is not in the database yet.
fn corrupt_record(dir: &Path) {
    damage_frame(dir, "third-10-end", 200, b"XX");
}

fn remove_wal(dir: &Path) {
    remove_tree(dir.join("member/wal")).unwrap();
}

/// Corrupts the newest meta page so that its freelist points to the root page.
fn corrupt_freelist(dir: &Path) {
    let (page, meta) = newest_meta(dir);
    let meta = Meta { freelist: Some(meta.root), ..meta };
    overwrite(&dir.join(DATABASE_PATH), page * PAGE_BYTES, &meta.encode(page));
}

/// Renames the database to a `.snap.db` file, like one that a follower receives from the leader.
fn leave_only_snap_db(dir: &Path) {
    fs::rename(dir.join(DATABASE_PATH), dir.join("member/snap/000000000000002c.snap.db")).unwrap();
}

/// Zeroes the database pages that contain `value`. Both meta pages lead to these pages.
fn zero_leaf(dir: &Path, value: &str) {
    let mut bytes = fs::read(dir.join(DATABASE_PATH)).unwrap();
    for page in bytes.chunks_mut(4096) {
        if page.windows(value.len()).any(|window| window == value.as_bytes()) {
            page.fill(0);
        }
    }
    fs::write(dir.join(DATABASE_PATH), bytes).unwrap();
}

#[test]
fn damaged_database_falls_back_to_another_replay_base() {
    type Case = (fn(&Path), &'static str);
    let cases: [Case; 8] = [
        (|_| {}, "database"),
        (corrupt_freelist, "database_without_freelist"),
        (leave_only_snap_db, "snap_db"),
        (zero_root_page, "older_meta_page"),
        (
            |dir| overwrite(&dir.join(DATABASE_PATH), newest_meta(dir).0 * PAGE_BYTES, &[0; 512]),
            "older_meta_page",
        ),
        (|dir| zero_leaf(dir, "first-7-end"), "empty"),
        (zero_database, "empty"),
        (|dir| remove_tree(dir.join("member/snap")).unwrap(), "empty"),
    ];
    let killed = KilledMember::new(BackupFixture::without_repository());

    for (damage, base) in cases {
        let restored =
            RestoreOutcome::from_source(&killed.backup, &["--file", &killed.damaged_copy(damage)]);
        assert_eq!(restored.salvage()["base"], base, "{}", restored.salvage());
        assert_eq!(restored.revision_and_hash(), killed.revision_and_hash, "{base}");

        let (code, warnings) =
            if base == "database" { (0, vec![]) } else { (3, vec!["salvage.base"]) };
        assert_eq!((restored.code, restored.notice_codes("warning")), (code, warnings), "{base}");
    }
}

#[test]
fn a_damaged_wal_is_replayed_up_to_the_damage_and_the_rest_is_reported() {
    type Case = (fn(&Path), u64, Value);
    let cases: [Case; 5] = [
        (corrupt_record, 50, json!(["corrupt_record", 10])),
        (|dir| damage_frame(dir, "third-10-end", 0, &[0; 8]), 50, json!(["data_after_end", 10])),
        (|dir| damage_frame(dir, "third-19-end", 16, &[0; 2048]), 59, json!(["torn_record", 0])),
        (remove_wal, 40, json!(["unreadable", 0])),
        (|dir| damage_frame(dir, "first-7-end", 200, b"XX"), 60, json!([null, null])),
    ];
    let killed = KilledMember::new(BackupFixture::without_repository());

    for (damage, live_keys, expected) in cases {
        let dir = killed.damaged_copy(damage);
        let restored = RestoreOutcome::from_source(&killed.backup, &["--file", &dir]);
        let stop = &restored.salvage()["stop"];
        assert_eq!(json!([stop["reason"], stop["entries_left"]]), expected);
        assert_eq!((restored.code, restored.live_keys()), (3, live_keys), "{expected}");

        let receipt = restored.member.data_dir.with_extension("etcdr-receipt.txt");
        let warning =
            format!("{}:\n  {}", wording("restore.receipt-warnings"), wording("salvage.stopped"));
        assert!(fs::read_to_string(receipt).unwrap().contains(&warning), "{expected}");
    }
}

#[test]
fn the_wal_of_another_cluster_is_never_replayed() {
    let killed = KilledMember::new(BackupFixture::without_repository());
    let other = KilledMember::new(BackupFixture::without_repository());
    let wal = other.dir.to_str().unwrap();

    let restored = RestoreOutcome::from_source(
        &killed.backup,
        &["--file", &killed.damaged_copy(|_| {}), "--replay", wal],
    );
    assert_eq!(restored.salvage()["stop"]["reason"], "mismatch");
    assert_eq!((restored.code, restored.live_keys()), (3, 40));

    let source = ["--file", &killed.backup.path("second"), "--replay", wal];
    let output = try_restore(&killed.backup, &source, &one_member_layout(&killed.backup), &[]);
    output.assert_code(21).assert_stderr(wording("salvage.foreign-wal"));
}

#[test]
fn an_assessment_uses_an_empty_base_only_on_request() {
    let killed = KilledMember::new(BackupFixture::without_repository());
    zero_leaf(&killed.dir, "first-7-end");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let progress: Arc<dyn Progress> = Arc::new(NoProgress);
    let assess = |allow_empty_base| {
        let options = ReplayOptions { allow_empty_base, ..ReplayOptions::default() };
        runtime.block_on(assess(&killed.dir, &options, killed.backup.dir(), &progress)).unwrap()
    };

    let default_assessment = assess(false);
    assert_eq!(
        (default_assessment.salvage, default_assessment.newest_readable_revision),
        (None, Some(Revision(41)))
    );
    let rejected: Vec<_> =
        default_assessment.rejected_bases.iter().map(|rejected| rejected.base).collect();
    assert_eq!(rejected, [SalvageBase::Database, SalvageBase::OlderMetaPage, SalvageBase::Empty]);

    let salvage = assess(true).salvage.unwrap();
    assert_eq!((salvage.base, salvage.revision), (SalvageBase::Empty, Revision(61)));
    assert_eq!(Some(salvage.last_index), default_assessment.wal.map(|wal| wal.last_index));
}

#[test]
fn restore_without_replay_warns_about_missing_writes() {
    let killed = KilledMember::new(BackupFixture::without_repository());
    let backup = &killed.backup;
    let intact = killed.damaged_copy(|_| {});
    let only_in_wal = "restore.changes_only_in_wal";
    let cases: [(&[&str], &[&str]); 4] = [
        (&[&intact, "--no-replay"], &[only_in_wal]),
        (&[&format!("{intact}/{DATABASE_PATH}")], &[only_in_wal]),
        (
            &[&killed.damaged_copy(corrupt_record), "--no-replay"],
            &[only_in_wal, "salvage.wal_damaged"],
        ),
        (&[&killed.damaged_copy(remove_wal), "--no-replay"], &["salvage.wal_damaged"]),
    ];
    for (source, warnings) in cases {
        let restored = RestoreOutcome::from_source(backup, &[&["--file"], source].concat());
        assert_eq!((restored.code, restored.live_keys()), (3, 40), "{source:?}");
        assert_eq!(restored.notice_codes("warning"), warnings, "{source:?}");
    }

    let like_etcdutl = ["snapshot", "restore", &intact, "--data-dir", &backup.path("like-etcdutl")];
    assert_eq!(backup.run_json(&like_etcdutl)["live_keys"], 40);
}

#[test]
fn readable_records_are_restored_only_on_request() {
    let killed = KilledMember::new(BackupFixture::without_repository());
    let backup = &killed.backup;
    let dir = killed.damaged_copy(|dir| {
        zero_leaf(dir, "first-7-end");
        remove_wal(dir);
    });

    try_restore(backup, &["--file", &dir], &one_member_layout(backup), &[])
        .assert_code(20)
        .assert_stderr("--allow-data-loss");
    assert_nothing_restored(backup);

    for source in [dir.clone(), format!("{dir}/{DATABASE_PATH}")] {
        let restored =
            RestoreOutcome::from_source(backup, &["--file", &source, "--allow-data-loss"]);
        assert_eq!(
            (restored.code, restored.notice_codes("warning")),
            (3, vec!["salvage.data_loss"])
        );

        let lost = &restored.salvage()["lost_revisions"][0];
        let lost = lost["first"].as_u64().unwrap()..=lost["last"].as_u64().unwrap();
        assert!(lost.contains(&9), "{lost:?}");
        assert_eq!(restored.live_keys(), 40 - lost.count() as u64);
        assert_eq!(crate::boot_restored(versions::newest(), vec![restored.member]).revision(), 41);
    }

    // The flag causes no data loss if an exact replay base exists.
    let restored = RestoreOutcome::from_source(
        backup,
        &["--file", &killed.damaged_copy(zero_root_page), "--allow-data-loss"],
    );
    assert_eq!(restored.revision_and_hash(), killed.revision_and_hash);
}

/// Runs the restore command that `inspect` suggests. Returns the command's arguments and the number
/// of restored keys.
fn follow_advice(backup: &BackupFixture, dir: &str, flags: &[&str]) -> (String, u64) {
    let output = backup.run(&[&["inspect", dir, "--output=json"], flags].concat());
    let report = output.json();
    assert_matches_schema(&report);
    assert!(
        output.stderr.contains("next: ") && output.stderr.contains("quorum"),
        "{}",
        output.stderr
    );

    let parts = report["advice"]["next_parts"].as_array().unwrap();
    let command = &parts.iter().rev().find_map(|part| part.get("command")).unwrap()["args"];
    let args: Vec<_> =
        command.as_array().unwrap().iter().map(|arg| arg.as_str().unwrap()).collect();
    let args: Vec<_> = args.iter().map(|arg| arg.trim_matches('\'')).collect();

    let before = files_under(Path::new(dir));
    let output = backup.run(&[&["restore", "--output=json"], args.as_slice()].concat());
    assert!(matches!(output.code, 0 | 3), "{args:?}: {}", output.stderr);
    let receipt = output.json();

    let moved_files = files_under(Path::new(receipt["moved_aside"][0]["to"].as_str().unwrap()));
    assert!(before.iter().all(|file| moved_files.contains(file)), "{before:?} {moved_files:?}");
    let undo = receipt["undo_command"].as_str().unwrap();
    assert!(
        !undo.contains(DATABASE_PATH) || args.contains(&"--wal-dir"),
        "it skips the WAL: {undo}"
    );
    (args.join(" "), receipt["live_keys"].as_u64().unwrap())
}

#[test]
#[ignore = "extended: slow"]
fn command_suggested_by_inspect_recovers_most_data() {
    let mut killed = KilledMember::new(BackupFixture::new());
    let damage_database_and_wal = |dir: &Path| {
        zero_database(dir);
        damage_frame(dir, "first-7-end", 200, b"XX");
    };
    let leave_only_records = |dir: &Path| {
        zero_root_page(dir);
        remove_wal(dir);
    };
    type Case<'a> = (&'a dyn Fn(&Path), &'a str, u64);
    let check = |killed: &KilledMember, cases: &[Case<'_>]| {
        for (damage, expected_arg, keys) in cases {
            let (command, restored_keys) =
                follow_advice(&killed.backup, &killed.damaged_copy(damage), &[]);
            assert!(
                command.contains(expected_arg) && restored_keys == *keys,
                "{command}: {restored_keys}"
            );
        }
    };

    check(
        &killed,
        &[
            (&|_| {}, "--file", 60),
            (&corrupt_record, "--file", 50),
            (&zero_root_page, "--file", 60),
            (&zero_database, "--file", 60),
            (&damage_database_and_wal, "--file", 7),
            (&leave_only_records, "--allow-data-loss", 40),
        ],
    );

    killed.backup.run(&["snapshot", "import", &killed.backup.path("second")]).assert_ok();
    check(
        &killed,
        &[
            (&corrupt_record, "--file", 50),
            (&zero_database, "--replay", 60),
            (&damage_database_and_wal, "--replay", 60),
            (&leave_only_records, "-r0", 40),
        ],
    );

    killed.backup.unset_env("ETCDR_REPOSITORY");
    let wal = killed.backup.path("separate-wal");
    let dir = killed.damaged_copy(|dir| fs::rename(dir.join("member/wal"), &wal).unwrap());
    assert_eq!(follow_advice(&killed.backup, &dir, &["--wal-dir", &wal]).1, 60);
}

#[test]
fn source_may_be_read_only_but_must_not_be_in_use() {
    let killed = KilledMember::new(BackupFixture::without_repository());
    let backup = &killed.backup;
    zero_root_page(&killed.dir);
    let script = "mount --bind m0.etcd m0.etcd && mount -o remount,bind,ro m0.etcd || exit 99
        unset ETCDR_REPOSITORY ETCDR_IDENTITY
        exec \"$1\" restore --file m0.etcd --data-dir new --output json";
    if let Some(output) = run_in_namespace(backup, script) {
        assert_eq!(output.assert_code(3).json()["live_keys"], 60);
    }

    let running = Cluster::new(versions::newest(), 1, Path::new(&backup.path("running")));
    let dir = running.members[0].data_dir.to_str().unwrap();
    let wal = format!("{dir}/member/wal");
    let snapshot = backup.path("first");
    for source in [&["--file", dir][..], &["--file", &snapshot, "--replay", &wal]] {
        try_restore(backup, source, &one_member_layout(backup), &[])
            .assert_code(11)
            .assert_stderr(wording("restore.source-in-use"));
    }
    assert_nothing_restored(backup);
}

#[test]
fn a_corrupt_freelist_does_not_prevent_the_restore_of_a_file() {
    let killed = KilledMember::new(BackupFixture::without_repository());
    let backup = &killed.backup;
    let (page, meta) = newest_meta(&killed.dir);
    let file = backup.path("copy.db");
    for freelist in [meta.root, meta.high_water_mark] {
        fs::copy(killed.dir.join(DATABASE_PATH), &file).unwrap();
        let corrupt = Meta { freelist: Some(freelist), ..meta };
        overwrite(Path::new(&file), page * PAGE_BYTES, &corrupt.encode(page));

        backup.run(&["verify", "--file", &file]).assert_code(20);
        for flags in [&[][..], &["--allow-data-loss"], &["--history", "current"]] {
            let restored =
                RestoreOutcome::from_source(backup, &[&["--file", &file], flags].concat());
            assert_eq!((restored.code, restored.live_keys()), (3, 40), "{flags:?}");
            assert!(restored.salvage().is_null(), "{flags:?}");
        }
    }

    // The checksum of a snapshot also covers its freelist.
    let snapshot = backup.path("second");
    let meta = Meta::parse(&fs::read(&snapshot).unwrap()).unwrap();
    overwrite(Path::new(&snapshot), 0, &Meta { freelist: Some(meta.root), ..meta }.encode(0));
    try_restore(backup, &["--file", &snapshot], &one_member_layout(backup), &[]).assert_code(20);
}

#[test]
fn zeros_early_in_the_wal_do_not_make_it_look_outdated() {
    let killed = KilledMember::new(BackupFixture::without_repository());
    let dir = killed.damaged_copy(|dir| damage_frame(dir, "first-7-end", 0, &[0; 8]));
    let (_, restore) = recommended_restore(&killed.backup, Path::new(&dir));
    assert_eq!(restore.unwrap().assert_code(3).json()["plan"]["revision"], 61);
}

#[test]
fn a_corrupt_last_entry_is_no_loss_if_the_database_has_it() {
    let backup = BackupFixture::without_repository();
    let mut cluster = Cluster::new(versions::newest(), 1, backup.dir());
    put_keys(&cluster, "key", 5);
    // A snapshot makes etcd commit its database.
    cluster.ctl(&["snapshot", "save", &backup.path("committed.db")]);
    let expected = revision_and_hash(&cluster);
    cluster.kill();
    damage_frame(&cluster.members[0].data_dir, "key-4-end", 200, b"XX");

    let restored = RestoreOutcome::from_dir(&backup, &cluster.members[0].data_dir);
    assert_eq!(restored.revision_and_hash(), expected);
    assert_eq!(restored.notice_codes("warning"), ["salvage.wal_damaged"]);
}

#[test]
fn stale_content_in_the_last_leaf_is_detected() {
    // The outcome of a transaction that tests a range of keys cannot be reconstructed.
    for (tests_a_range, is_whole_leaf_stale) in [(false, true), (true, true), (true, false)] {
        let backup = BackupFixture::without_repository();
        let mut cluster =
            Cluster::with_settings(versions::newest(), 1, backup.dir(), lagging_database(&[]));
        let dir = cluster.members[0].data_dir.clone();
        let gateway = Gateway::new(cluster.endpoint());
        // Creates a key as Kubernetes does and commits it. Returns the database, and the offset of
        // the value.
        let create = |number: usize, value: &str| {
            let key = encode_base64(format!("/k/{number}"));
            let end =
                encode_base64(if tests_a_range { format!("/k/{number}.") } else { String::new() });
            let compare = json!({"key": key, "range_end": end, "target": "MOD", "mod_revision": 0});
            let put = json!({"request_put": {"key": key, "value": encode_base64(value)}});
            gateway.call("kv/txn", &json!({"compare": [compare], "success": [put]}));
            gateway.call("maintenance/hash", &json!({}));
            let database = fs::read(dir.join(DATABASE_PATH)).unwrap();
            let offset = database.windows(value.len()).position(|it| it == value.as_bytes());
            (database, offset.unwrap())
        };
        (0..29).for_each(|number| drop(create(number, &format!("value-{number}-end"))));
        let (earlier, earlier_offset) = create(29, "value-29-end");
        let (_, offset) = create(30, "the value of the last key");
        let expected = revision_and_hash(&cluster);
        cluster.kill();
        if is_whole_leaf_stale {
            // The first 8 bytes are the page ID.
            let content = &earlier[earlier_offset / 4096 * 4096..][8..4096];
            overwrite(&dir.join(DATABASE_PATH), (offset / 4096 * 4096 + 8) as u64, content);
        } else {
            overwrite(&dir.join(DATABASE_PATH), offset as u64, b"old");
        }

        let case = format!("range: {tests_a_range}, whole leaf: {is_whole_leaf_stale}");
        let report = backup.run(&["inspect", dir.to_str().unwrap(), "--output=json"]);
        assert_eq!(report.json()["findings"][0]["code"], "db.wal.conflict", "{case}");
        report.assert_code(20);
        let restored = RestoreOutcome::from_dir(&backup, &dir);
        assert_eq!(restored.revision_and_hash(), expected, "{case}");
        assert_eq!(restored.notice_codes("warning"), ["salvage.base"], "{case}");
    }
}

#[test]
fn inspect_recommends_etcd_if_it_keeps_more_than_a_replay() {
    // Since 3.7, a replay continues after this transaction.
    let mut older = versions::all_releases().iter().filter(|version| version.number < (3, 7, 0));
    let Some(version) = older.next_back() else {
        return etcdr_tests::skip::record("needs an etcd before 3.7");
    };
    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::with_settings(version, 1, backup.dir(), lagging_database(&[]));
    backup.use_cluster(&cluster);
    put_keys(&cluster, "first", 10);
    cluster.ctl(&["compact", "8", "--physical"]);
    backup.save();
    let read = json!({"request_range": {"key": encode_base64("/first/1"), "revision": 3}});
    let put = json!({"request_put": {"key": encode_base64("/failed")}});
    let _ = Gateway::new(cluster.endpoint()).send("kv/txn", &json!({"success": [read, put]}));
    put_keys(&cluster, "second", 5);
    cluster.kill();

    let (advice, restore) = recommended_restore(&backup, &cluster.members[0].data_dir);
    assert!(restore.is_none() && advice.contains("--force-new-cluster"), "{advice}");
}

#[test]
fn startup_guide_shows_real_output() {
    let KilledMember { backup, dir, .. } = KilledMember::new(BackupFixture::new());
    zero_root_page(&dir);
    let output = backup.run(&["inspect", dir.to_str().unwrap()]).assert_code(20);
    assert_guide_shows("etcd-does-not-start.md", "Diagnose the data directory", &[&output]);
}

/// etcd exits at startup if it cannot decode a record, although every page is well-formed.
#[test]
fn an_undecodable_record_is_never_restored() {
    let killed = KilledMember::new(BackupFixture::without_repository());
    let backup = &killed.backup;
    // The tag of the value gets an invalid wire type, or the number of an integer field.
    for (tag, has_wal) in [(0x2f, true), (0x2f, false), (0x22, false)] {
        let dir = killed.damaged_copy(|dir| {
            let path = dir.join(DATABASE_PATH);
            let bytes = fs::read(&path).unwrap();
            // Create revision 9, mod revision 9 and version 1 precede the value.
            let fields = b"\x10\x09\x18\x09\x20\x01\x2a";
            for (offset, _) in bytes.windows(7).enumerate().filter(|(_, it)| it == fields) {
                overwrite(&path, offset as u64 + 6, &[tag]);
            }
            if !has_wal {
                remove_wal(dir);
            }
        });
        let database = format!("{dir}/{DATABASE_PATH}");
        backup.run(&["restore", "--file", &database, "--data-dir", "raw"]).assert_code(20);

        let (advice, restore) = recommended_restore(backup, Path::new(&dir));
        assert!(!advice.contains(wording("salvage.can-start")), "{advice}");
        let receipt = restore.unwrap().assert_code(3).json();
        let base = if has_wal { "empty" } else { "readable_records" };
        assert_eq!(receipt["plan"]["salvage"]["base"], base, "{advice}");
    }
}

/// Only a replay shows whether the transaction deleted the key, because its tombstone is compacted.
#[test]
fn a_stale_leaf_does_not_bring_back_a_deleted_key() {
    let backup = BackupFixture::without_repository();
    let mut cluster =
        Cluster::with_settings(versions::newest(), 1, backup.dir(), lagging_database(&[]));
    let dir = cluster.members[0].data_dir.clone();
    let gateway = Gateway::new(cluster.endpoint());
    let key = |number: usize| encode_base64(format!("/k/{number:02}"));
    let put = |number| {
        let value = encode_base64(format!("{number:0100}"));
        gateway.call("kv/put", &json!({"key": key(number), "value": value}));
    };
    let commit = || {
        gateway.call("maintenance/hash", &json!({}));
        fs::read(dir.join(DATABASE_PATH)).unwrap()
    };
    let is_first_leaf = |page: &[u8]| page.windows(5).any(|it| it == b"/k/00");

    (0..90).for_each(put);
    let earlier = commit();
    let compare = json!({"key": key(98), "range_end": key(99), "target": "MOD", "mod_revision": 0});
    let delete = json!({"request_delete_range": {"key": key(1)}});
    gateway.call("kv/txn", &json!({"compare": [compare], "success": [delete]}));
    put(90);
    cluster.ctl(&["compact", &cluster.revision().to_string(), "--physical"]);
    commit();
    put(91);
    let current = commit();
    cluster.kill();
    assert_eq!(RestoreOutcome::from_dir(&backup, &dir).code, 0);

    let stale = earlier.chunks(4096).find(|page| is_first_leaf(page)).unwrap();
    for (page, _) in current.chunks(4096).enumerate().filter(|(_, page)| is_first_leaf(page)) {
        // The first 8 bytes are the page ID.
        overwrite(&dir.join(DATABASE_PATH), page as u64 * PAGE_BYTES + 8, &stale[8..]);
    }
    let restored = RestoreOutcome::from_dir(&backup, &dir);
    assert_eq!((restored.code, restored.live_keys()), (3, 91), "{}", restored.salvage());
}
