//! Tests that a patch makes exactly the requested changes and leaves a valid database.

use std::collections::BTreeMap;
use std::path::PathBuf;

use etcdr_restore_engine::bolt::patch::{Patch, apply};
use etcdr_restore_engine::bolt::{Db, Meta};
use etcdr_restore_engine::facts::facts;
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_restore_engine::{Error, Result};
use etcdr_schemas::Revision;

use crate::support::{
    GOLDEN_FILES, Row, bucket_rows, build_database, etcd_database, meta_rows, pod_records,
    put_record, read_golden, structure_findings,
};

/// A database file in a temporary directory.
struct TempDatabase {
    _dir: tempfile::TempDir,
    path: PathBuf,
}

impl TempDatabase {
    fn new(bytes: &[u8]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        std::fs::write(&path, bytes).unwrap();
        Self { _dir: dir, path }
    }

    fn apply(&self, patch: &Patch) -> Result<Meta> {
        apply(&self.path, patch)
    }

    fn bytes(&self) -> Vec<u8> {
        std::fs::read(&self.path).unwrap()
    }
}

fn member_rows() -> Vec<Row> {
    (0..5).rev().map(|n| (format!("{n}f").into_bytes(), vec![b'm'; 120])).collect()
}

/// Returns a patch with the same bucket changes as a restore, plus a new record at `revision`.
fn restore_like_patch(revision: i64) -> Patch {
    let mut patch = Patch::default();
    patch.replace.insert(b"members".to_vec(), member_rows());
    patch.replace.insert(b"members_removed".to_vec(), vec![]);
    patch.replace.insert(b"alarm".to_vec(), vec![]);
    patch.replace.insert(b"meta".to_vec(), meta_rows(1));
    let (key, value) = put_record(revision, 0, "", b"");
    patch.append.push((b"key".to_vec(), key, value));
    patch
}

/// Applies `patch`, asserts that exactly the requested changes were made, and returns the new file.
#[track_caller]
fn apply_and_verify(bytes: &[u8], patch: &Patch) -> Vec<u8> {
    let database = TempDatabase::new(bytes);
    let before = Db::open(bytes.to_vec()).unwrap();
    let new_meta = database.apply(patch).unwrap();
    let after = database.bytes();

    assert_eq!(structure_findings(&after), []);
    assert_eq!(new_meta.database_size(), Some(after.len() as u64));
    let db = Db::open(after.clone()).unwrap();
    assert_eq!(db.meta().txid, before.meta().txid + 1);

    let mut expected: BTreeMap<Vec<u8>, Vec<Row>> = BTreeMap::new();
    for bucket in before.buckets().unwrap() {
        expected.insert(bucket.name.clone(), bucket_rows(&before, &bucket.name));
    }
    for (name, rows) in &patch.replace {
        let mut rows = rows.clone();
        rows.sort();
        expected.insert(name.clone(), rows);
    }
    for (name, key, value) in &patch.append {
        expected.entry(name.clone()).or_default().push((key.clone(), value.clone()));
    }
    for (name, insert) in &patch.insert {
        let rows = expected.remove(name).unwrap_or_default().into_iter();
        let rows: BTreeMap<_, _> = rows.chain(insert.clone()).collect();
        expected.insert(name.clone(), rows.into_iter().collect());
    }

    let actual: BTreeMap<_, _> = db
        .buckets()
        .unwrap()
        .into_iter()
        .map(|bucket| (bucket.name.clone(), bucket_rows(&db, &bucket.name)))
        .collect();
    assert!(actual == expected);
    after
}

#[test]
fn real_files_can_be_patched() {
    for name in GOLDEN_FILES {
        let patch = restore_like_patch(1_000_000_012);
        let after = apply_and_verify(&read_golden(name), &patch);
        let facts = facts(&Db::open(after).unwrap()).unwrap();
        assert_eq!(facts.revision, Revision(1_000_000_012), "{name}");
        assert_eq!(facts.raft_index.map(|index| index.0), Some(1));
    }
}

#[test]
fn records_can_be_appended_to_key_buckets_of_any_size() {
    for page_size in [1024, 4096, 65536] {
        for count in [0, 1, 5, 40, 400, 3000] {
            let db = etcd_database(page_size, pod_records(count, 90), meta_rows(3));
            apply_and_verify(&db, &restore_like_patch(100_000));
        }
    }
}

#[test]
fn database_stays_valid_after_repeated_patches() {
    let mut db = etcd_database(1024, pod_records(200, 90), meta_rows(3));
    for round in 0..60 {
        db = apply_and_verify(&db, &restore_like_patch(100_000 + round));
    }
    assert_eq!(bucket_rows(&Db::open(db).unwrap(), b"key").len(), 260);
}

#[test]
fn large_patch_spans_many_pages() {
    let mut patch = Patch::default();
    for main in 0..2000 {
        let (key, value) = put_record(10_000 + main, 0, "/new", &[b'n'; 200]);
        patch.append.push((b"key".to_vec(), key, value));
    }
    let (key, value) = put_record(20_000, 0, "/big", &vec![b'b'; 300_000]);
    patch.append.push((b"key".to_vec(), key, value));
    patch.replace.insert(b"lease".to_vec(), pod_records(500, 50));

    apply_and_verify(&etcd_database(4096, pod_records(300, 90), meta_rows(3)), &patch);
    apply_and_verify(&build_database(1024, &[]), &patch);
}

#[test]
fn entries_are_inserted_between_existing_entries() {
    for count in [0, 1, 5, 400] {
        let lease = |id: i64| (id.to_be_bytes().to_vec(), vec![b'l'; 30]);
        let existing: Vec<Row> = (0..count).map(|n| lease(10 * n + 5)).collect();
        for ids in [vec![], vec![0], vec![9999], vec![1, 5, 6, 15, 444, 3999, 9999]] {
            let insert: BTreeMap<_, _> = ids.into_iter().map(lease).collect();
            let insert = [(b"lease".to_vec(), insert)].into();
            let patch = Patch { insert, ..Patch::default() };
            apply_and_verify(
                &build_database(4096, &[(b"key", pod_records(3, 9)), (b"lease", existing.clone())]),
                &patch,
            );
            apply_and_verify(&build_database(1024, &[(b"key", pod_records(3, 9))]), &patch);
        }
    }
}

#[test]
fn trailing_bytes_are_truncated() {
    let mut file = read_golden("history-3.5.30.db");
    file.resize(1 << 20, 0xaa);
    apply_and_verify(&file, &restore_like_patch(500));
}

#[test]
fn out_of_order_and_duplicate_keys_are_rejected() {
    let db = etcd_database(4096, pod_records(10, 90), meta_rows(3));
    let append = |main| {
        let key = RowKey::put(Revision(main), 0).encode();
        Patch { append: vec![(b"key".to_vec(), key, vec![])], ..Patch::default() }
    };
    let duplicates = vec![(b"a".to_vec(), vec![]), (b"a".to_vec(), vec![])];
    let duplicates = Patch { replace: [(b"meta".to_vec(), duplicates)].into(), ..Patch::default() };

    for patch in [append(11), append(5), duplicates] {
        let error = TempDatabase::new(&db).apply(&patch).unwrap_err();
        assert!(matches!(error, Error::Rows { .. }), "{error}");
    }
    assert!(TempDatabase::new(&db).apply(&append(12)).is_ok());
}
