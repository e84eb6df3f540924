//! Tests of the bbolt reader and writer on real, corrupt and generated databases.

use etcdr_restore_engine::bolt::{Db, Root};
use etcdr_restore_engine::facts::facts;
use etcdr_restore_engine::scan::{hash_kv, key_space, live_keys};
use etcdr_restore_engine::stream::SnapshotScanner;
use etcdr_restore_engine::{Error, buckets};
use etcdr_schemas::Revision;

use crate::support::{GOLDEN_FILES, read_golden};

mod defects;
mod malformed;
mod patching;
mod streaming;
mod writing;

fn open_golden(name: &str) -> Db<Vec<u8>> {
    Db::open(read_golden(name)).unwrap()
}

#[test]
fn real_files_pass_the_structure_check() {
    for name in GOLDEN_FILES {
        assert_eq!(crate::support::structure_findings(&read_golden(name)), [], "{name}");
    }
}

#[test]
fn real_files_contain_the_standard_buckets() {
    for name in GOLDEN_FILES {
        let names: Vec<_> =
            open_golden(name).buckets().unwrap().into_iter().map(|bucket| bucket.name).collect();
        for bucket in [buckets::KEY, buckets::META, buckets::MEMBERS, buckets::LEASE] {
            assert!(names.iter().any(|name| name == bucket), "{name}: {names:?}");
        }
    }
}

#[test]
fn scans_and_lookups_agree() {
    for name in GOLDEN_FILES {
        let db = open_golden(name);
        for bucket in db.buckets().unwrap() {
            let rows = crate::support::bucket_rows(&db, &bucket.name);
            for (key, value) in &rows {
                assert_eq!(db.get(&bucket, key).unwrap().as_ref(), Some(value));
                let absent_key = [key.as_slice(), b"!"].concat();
                assert_eq!(db.get(&bucket, &absent_key).unwrap(), None);
            }
            assert_eq!(db.last(&bucket).unwrap(), rows.last().cloned());
        }
    }
}

#[test]
fn real_files_cover_inline_and_paged_buckets() {
    let is_inline = |name: &str| {
        let key = open_golden(name).bucket(buckets::KEY).unwrap().unwrap();
        matches!(key.root, Root::Inline { .. })
    };
    assert!(is_inline("history-3.4.23.db"));
    assert!(!is_inline("busy-3.5.30.db"));
}

/// The revisions of the `history-*` files, with the HashKV values that etcd reported for them.
const HISTORY_HASHES: [(i64, u32); 11] = [
    (2, 2_150_085_451),
    (3, 2_014_884_989),
    (4, 589_092_985),
    (5, 2_673_453_993),
    (6, 647_154_229),
    (7, 3_836_470_467),
    (8, 1_664_597_429),
    (9, 992_534_133),
    (10, 1_165_203_179),
    (11, 2_244_901_079),
    (12, 2_428_280_166),
];

#[test]
fn hash_kv_matches_the_values_reported_by_etcd() {
    // Each case has a file name, a revision, the compact revision and the expected hash.
    let mut cases: Vec<(&str, i64, i64, u32)> = vec![
        ("compacted-3.4.23.db", 7, 6, 1_787_867_249),
        ("compacted-3.4.23.db", 12, 6, 1_877_774_896),
        ("busy-3.4.23.db", 20, 6, 2_338_072_037),
        ("busy-3.4.23.db", 53, 6, 3_840_923_075),
        ("busy-3.5.30.db", 20, 6, 3_471_906_595),
        ("busy-3.5.30.db", 53, 6, 2_223_792_392),
        ("compacted-3.6.14.db", 7, 6, 1_787_867_249),
        ("compacted-3.6.14.db", 12, 6, 1_877_774_896),
        ("busy-3.6.14.db", 20, 6, 543_906_754),
        ("busy-3.6.14.db", 53, 6, 1_271_933_391),
        ("busy-3.7.1.db", 20, 6, 1_608_297_815),
        ("busy-3.7.1.db", 53, 6, 1_531_258_939),
    ];
    for name in ["history-3.4.23.db", "history-3.5.30.db", "history-3.7.1.db"] {
        cases.extend(HISTORY_HASHES.map(|(revision, hash)| (name, revision, -1, hash)));
    }

    for (name, revision, compact, hash) in cases {
        let db = open_golden(name);
        let actual = hash_kv(&db, Some(Revision(revision)), 2).unwrap();
        assert_eq!((actual.hash, actual.compact_revision), (hash, compact), "{name} at {revision}");
        assert_eq!(key_space(&db, Some(Revision(revision)), 2).unwrap().hash, actual);
    }
}

#[test]
fn live_key_count_is_correct_at_every_revision() {
    let db = open_golden("history-3.5.30.db");
    let count_at = |revision| live_keys(&db, Some(Revision(revision))).unwrap();
    let actual: Vec<_> = (2..=12).map(count_at).collect();
    assert_eq!(actual, [1, 1, 2, 3, 2, 3, 6, 7, 8, 9, 6]);
    assert_eq!(key_space(&db, None, 2).unwrap().live_keys, 6);
}

#[test]
fn compacted_and_future_revisions_are_rejected() {
    let db = open_golden("compacted-3.4.23.db");
    for revision in [5, 13] {
        let error = hash_kv(&db, Some(Revision(revision)), 2).unwrap_err();
        assert!(matches!(error, Error::NotCovered { .. }), "{error}");
    }
}

#[test]
fn metadata_is_extracted_from_real_files() {
    let history = facts(&open_golden("history-3.4.23.db")).unwrap();
    assert_eq!((history.revision, history.compact_revision), (Revision(12), None));
    assert_eq!((history.page_size, history.db_size, history.raft_term), (4096, 20480, None));
    assert!(history.raft_index.is_some());
    let busy = facts(&open_golden("busy-3.5.30.db")).unwrap();
    assert_eq!((busy.revision, busy.compact_revision), (Revision(53), Some(Revision(6))));
    assert!(busy.raft_term.is_some());
    for (name, version) in [("busy-3.6.14.db", "3.6.0"), ("busy-3.7.1.db", "3.7.0")] {
        assert_eq!(
            facts(&open_golden(name)).unwrap().storage_version.as_deref(),
            Some(version),
            "{name}"
        );
    }
}

#[test]
fn scanner_matches_random_access_for_every_chunk_size() {
    for name in GOLDEN_FILES {
        let file = read_golden(name);
        for chunk_size in [1, 7, 1000, 4096, 32768, 1 << 20] {
            let mut scanner = SnapshotScanner::new();
            for chunk in file.chunks(chunk_size) {
                scanner.push(chunk).unwrap();
            }
            let scanned = scanner.finish().unwrap();
            assert_eq!(scanned.facts, facts(&open_golden(name)).unwrap(), "{name} by {chunk_size}");
            assert_eq!(scanned.plain_size, file.len() as u64);
            assert_eq!(scanned.plain_sha256, etcdr_schemas::Sha256Digest::of(&file));
        }
    }
}
