//! Shared test helpers that build, load and inspect bbolt databases.

#![allow(dead_code, reason = "each test binary uses its own part of this")]

pub(crate) mod corruptible;
pub(crate) mod log;

use std::fmt::Write as _;
use std::io::Cursor;
use std::ops::ControlFlow;
use std::path::PathBuf;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::bolt::writer::Writer;
use etcdr_restore_engine::check::structure;
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_schemas::report::Finding;
use etcdr_schemas::{NoProgress, ReadAt, Revision, Sha256Digest};

/// A key and its value in a bbolt bucket.
pub(crate) type Row = (Vec<u8>, Vec<u8>);

/// Builds a database from `buckets`, which must be sorted by name.
pub(crate) fn build_database(page_size: u32, buckets: &[(&[u8], Vec<Row>)]) -> Vec<u8> {
    let mut writer = Writer::create(Cursor::new(Vec::new()), page_size).unwrap();
    for (name, rows) in buckets {
        writer.bucket(name).unwrap();
        for (key, value) in rows {
            writer.row(key, value).unwrap();
        }
    }
    writer.finish().unwrap().into_inner()
}

/// Builds a database with etcd's buckets and the given contents of the `key` and `meta` buckets.
pub(crate) fn etcd_database(
    page_size: u32,
    key_bucket: Vec<Row>,
    meta_bucket: Vec<Row>,
) -> Vec<u8> {
    let member = (b"be1b32b7b1ce69d".to_vec(), br#"{"id":1,"name":"a"}"#.to_vec());
    build_database(
        page_size,
        &[
            (b"alarm", vec![]),
            (b"auth", vec![(b"authRevision".to_vec(), 1u64.to_be_bytes().to_vec())]),
            (b"cluster", vec![(b"clusterVersion".to_vec(), b"3.5.0".to_vec())]),
            (b"key", key_bucket),
            (b"lease", vec![]),
            (b"members", vec![member]),
            (b"members_removed", vec![]),
            (b"meta", meta_bucket),
        ],
    )
}

/// Returns typical contents of the `meta` bucket, with `index` as the consistent index.
pub(crate) fn meta_rows(index: u64) -> Vec<Row> {
    vec![
        (b"confState".to_vec(), br#"{"voters":[1],"auto_leave":false}"#.to_vec()),
        (b"consistent_index".to_vec(), index.to_be_bytes().to_vec()),
        (b"term".to_vec(), 3u64.to_be_bytes().to_vec()),
    ]
}

/// Returns an MVCC record that sets `key` to `value` at the given revision.
pub(crate) fn put_record(main: i64, sub: i64, key: &str, value: &[u8]) -> Row {
    let mut message = vec![0x0a];
    message.push(u8::try_from(key.len()).unwrap());
    message.extend_from_slice(key.as_bytes());

    message.push(0x2a);
    let mut len = value.len();
    while len >= 0x80 {
        message.push(u8::try_from(len & 0x7f).unwrap() | 0x80);
        len >>= 7;
    }
    message.push(u8::try_from(len).unwrap());
    message.extend_from_slice(value);

    (RowKey::put(Revision(main), sub).encode(), message)
}

/// Returns an MVCC record that deletes `key` at the given revision.
pub(crate) fn delete_record(main: i64, sub: i64, key: &str) -> Row {
    let row = RowKey { main: Revision(main), sub, tombstone: true };
    let mut message = vec![0x0a, u8::try_from(key.len()).unwrap()];
    message.extend_from_slice(key.as_bytes());
    (row.encode(), message)
}

/// Returns `count` put records with values of `size` bytes, starting at revision 2.
pub(crate) fn pod_records(count: i64, size: usize) -> Vec<Row> {
    let mut rows = Vec::new();
    for main in 2..2 + count {
        let mut key = String::new();
        write!(key, "/registry/pods/default/pod-{}", main % 1000).unwrap();
        rows.push(put_record(main, 0, &key, &vec![b'v'; size]));
    }
    rows
}

/// Appends the SHA-256 checksum that turns a database into a snapshot file.
pub(crate) fn with_digest(mut db: Vec<u8>) -> Vec<u8> {
    let digest = Sha256Digest::of(&db);
    db.extend_from_slice(digest.as_bytes());
    db
}

/// Runs the structure check on a database and returns its findings.
pub(crate) fn structure_findings(db: &[u8]) -> Vec<Finding> {
    structure::check(&Db::open(db.to_vec()).unwrap(), 1, &NoProgress).unwrap()
}

/// Runs the structure check on a database and returns the codes of its findings.
pub(crate) fn structure_codes(db: &[u8]) -> Vec<String> {
    structure_findings(db).into_iter().map(|finding| finding.code).collect()
}

/// Returns all key-value pairs of a bucket, or an empty list if the bucket does not exist.
pub(crate) fn bucket_rows<R: ReadAt>(db: &Db<R>, name: &[u8]) -> Vec<Row> {
    let mut rows = Vec::new();
    if let Some(bucket) = db.bucket(name).unwrap() {
        db.scan(&bucket, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            Ok(ControlFlow::Continue(()))
        })
        .unwrap();
    }
    rows
}

/// Reads a snapshot file from `tests/data`.
pub(crate) fn read_golden(name: &str) -> Vec<u8> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name);
    std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The snapshot files in `tests/data`, which were written by real etcd servers.
pub(crate) const GOLDEN_FILES: [&str; 9] = [
    "history-3.4.23.db",
    "compacted-3.4.23.db",
    "busy-3.4.23.db",
    "history-3.5.30.db",
    "busy-3.5.30.db",
    "compacted-3.6.14.db",
    "busy-3.6.14.db",
    "history-3.7.1.db",
    "busy-3.7.1.db",
];
