//! Round-trip tests of the bulk writer and the reader at every page size.

use std::collections::BTreeMap;
use std::io::Cursor;

use etcdr_restore_engine::Error;
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::bolt::writer::Writer;
use etcdr_restore_engine::facts::facts;
use etcdr_restore_engine::scan::key_space;
use etcdr_restore_engine::stream::SnapshotScanner;
use etcdr_schemas::Revision;
use etcdr_schemas::report::OfflineHash;
use proptest::prelude::*;

use crate::support::{
    bucket_rows, build_database, delete_record, etcd_database, meta_rows, pod_records, put_record,
    structure_findings, with_digest,
};

const PAGE_SIZES: [u32; 4] = [1024, 4096, 16384, 65536];

/// Streams a database through the snapshot scanner and returns the extracted metadata.
fn scan_facts(db: Vec<u8>, chunk_size: usize) -> etcdr_restore_engine::facts::ImageFacts {
    let mut scanner = SnapshotScanner::new();
    with_digest(db).chunks(chunk_size).for_each(|chunk| scanner.push(chunk).unwrap());
    scanner.finish().unwrap().facts
}

#[test]
fn large_values_and_deep_trees_round_trip() {
    for page_size in PAGE_SIZES {
        let mut records = pod_records(3000, 40);
        for (main, size) in [(4000, 5000), (4001, 1 << 20), (4002, 3), (4003, 70_000)] {
            records.push(put_record(main, 0, "/big", &vec![b'x'; size]));
        }
        let db = etcd_database(page_size, records.clone(), meta_rows(77));

        assert_eq!(structure_findings(&db), [], "{page_size}");
        let opened = Db::open(db.clone()).unwrap();
        assert_eq!(opened.page_size(), page_size);
        assert!(bucket_rows(&opened, b"key") == records, "{page_size}");
        assert_eq!(scan_facts(db, 32768), facts(&opened).unwrap());
        assert_eq!(facts(&opened).unwrap().revision, Revision(4003));
    }
}

/// The last key of a leaf can be many overflow pages after the leaf's first page.
#[test]
fn scanner_finds_keys_after_large_values() {
    for kilobytes in 1..40 {
        let mut records = pod_records(20, 10);
        records.push(put_record(100, 0, "/big", &vec![b'x'; 1000 * kilobytes]));
        let mut db = etcd_database(1024, records, meta_rows(5));
        // Put a large and a small record in one leaf, as bbolt does: it keeps at least two entries
        // on a page.
        join_last_leaves(&mut db);

        let opened = Db::open(db.clone()).unwrap();
        assert_eq!(structure_findings(&db), []);
        assert_eq!(scan_facts(db, 777), facts(&opened).unwrap());
        assert_eq!(facts(&opened).unwrap().revision, Revision(101));
    }
}

/// Replaces the tree of the `key` bucket with one leaf that contains the bucket's last record
/// followed by a small record.
fn join_last_leaves(db: &mut Vec<u8>) {
    use etcdr_restore_engine::bolt::Meta;
    use etcdr_restore_engine::bolt::page::{Header, LEAF};

    let opened = Db::open(db.clone()).unwrap();
    let records = bucket_rows(&opened, b"key");
    let (key, value) = records.last().unwrap();
    let (small_key, small_value) = put_record(101, 0, "/small", b"y");
    let id = opened.meta().high_water_mark;

    let data = [key.as_slice(), value, &small_key, &small_value].concat();
    let pages = (16 + 32 + data.len()).div_ceil(1024);
    let overflow = u32::try_from(pages - 1).unwrap();
    let mut page = Header { id, flags: LEAF, count: 2, overflow }.encode().to_vec();
    let second_position = 16 + key.len() + value.len();
    for (pos, key, value) in [(32, key, value), (second_position, &small_key, &small_value)] {
        for number in [0, pos, key.len(), value.len()] {
            page.extend_from_slice(&u32::try_from(number).unwrap().to_le_bytes());
        }
    }
    page.extend_from_slice(&data);
    page.resize(pages * 1024, 0);

    let root = usize::try_from(opened.meta().root).unwrap() * 1024;
    let meta = Meta { high_water_mark: id + pages as u64, ..*opened.meta() };
    db.extend_from_slice(&page);
    for page in [0u64, 1] {
        let offset = usize::try_from(page).unwrap() * 1024;
        db[offset..offset + 80].copy_from_slice(&meta.encode(page));
    }

    // The value of the `key` bucket's entry in the root leaf starts with the ID of its root page.
    let leaf = &db[root..root + 1024];
    let name_offset = leaf.windows(3).position(|bytes| bytes == b"key").unwrap();
    db[root + name_offset + 3..root + name_offset + 11].copy_from_slice(&id.to_le_bytes());
}

#[test]
fn many_buckets_round_trip() {
    let names: Vec<_> = (0..200).map(|n| format!("bucket-{n:03}").into_bytes()).collect();
    let mut buckets: Vec<(&[u8], Vec<_>)> = Vec::new();
    for name in &names {
        buckets.push((name, vec![(b"name".to_vec(), name.clone())]));
    }
    buckets.push((b"key", pod_records(3, 10)));
    buckets.push((b"meta", meta_rows(5)));
    let db = build_database(1024, &buckets);

    assert_eq!(structure_findings(&db), []);
    let opened = Db::open(db.clone()).unwrap();
    assert_eq!(opened.buckets().unwrap().len(), 202);
    assert_eq!(scan_facts(db, 4096), facts(&opened).unwrap());
}

#[test]
fn writer_rejects_invalid_keys_and_page_sizes() {
    let mut writer = Writer::create(Cursor::new(Vec::new()), 4096).unwrap();
    assert!(matches!(writer.row(b"a", b""), Err(Error::Rows { .. })));
    writer.bucket(b"key").unwrap();
    writer.row(b"b", b"").unwrap();
    for key in [&b"a"[..], b"b", b"", &[b'x'; 40000]] {
        assert!(matches!(writer.row(key, b""), Err(Error::Rows { .. })), "{key:?}");
    }
    writer.row(b"c", b"").unwrap();
    assert!(writer.bucket(b"key").is_ok());
    assert!(matches!(writer.finish(), Err(Error::Rows { .. })));

    for page_size in [0, 512, 5000, 1 << 17] {
        assert!(Writer::create(Cursor::new(Vec::new()), page_size).is_err());
    }
}

/// Computes HashKV and the live key count at `revision`, directly from FORMATS.md section 5.1.
fn reference_hash_kv(history: &[(i64, i64, u8, bool)], revision: i64, compact: i64) -> (u32, u64) {
    let row = |(main, sub, key, deleted): (i64, i64, u8, bool)| {
        let name = format!("/k{key}");
        if deleted {
            delete_record(main, sub, &name)
        } else {
            put_record(main, sub, &name, &[key; 9])
        }
    };

    let mut newest = BTreeMap::new();
    for (main, sub, key, deleted) in history.iter().filter(|row| row.0 <= revision) {
        newest.insert(*key, (*main, *sub, *deleted));
    }
    newest.retain(|_, (_, _, deleted)| !*deleted);
    let keep: Vec<_> = newest.values().map(|(main, sub, _)| (*main, *sub)).collect();

    let mut bytes = b"key".to_vec();
    for entry in history.iter().filter(|row| row.0 <= revision) {
        let (main, sub, _, deleted) = *entry;
        let skipped = main <= compact && !keep.is_empty() && !keep.contains(&(main, sub));
        let kept_tombstone = main == compact && deleted;
        if !skipped && !kept_tombstone {
            let (key, value) = row(*entry);
            bytes.extend(key);
            bytes.extend(value);
        }
    }
    (crc32c::crc32c(&bytes), keep.len() as u64)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    #[ignore = "extended: exhaustive loop"]
    fn entries_round_trip_and_metadata_matches(
        records in proptest::collection::btree_map(
            proptest::collection::vec(any::<u8>(), 1..40),
            proptest::collection::vec(any::<u8>(), 0..3000), 0..120),
        revisions in 0i64..200,
        page_size in prop::sample::select(&PAGE_SIZES[..]),
        chunk_size in 1usize..50_000,
    ) {
        let records: Vec<_> = records.into_iter().collect();
        let db = build_database(page_size, &[
            (b"key", pod_records(revisions, 60)),
            (b"meta", meta_rows(3)),
            (b"other", records.clone()),
        ]);
        prop_assert_eq!(structure_findings(&db), vec![]);
        let opened = Db::open(db.clone()).unwrap();
        prop_assert!(bucket_rows(&opened, b"other") == records);
        prop_assert_eq!(scan_facts(db, chunk_size), facts(&opened).unwrap());
    }

    #[test]
    fn hash_kv_and_live_keys_match_the_reference(
        changes in proptest::collection::vec((0u8..6, any::<bool>(), 0i64..2), 1..40),
        compact in prop::option::of(2i64..40),
        revisions_back in 0i64..10,
    ) {
        let mut history: Vec<(i64, i64, u8, bool)> = Vec::new();
        for (key, deleted, advance) in changes {
            let (main, sub) = match history.last() {
                Some((main, sub, ..)) if advance == 0 => (*main, sub + 1),
                Some((main, ..)) => (main + 1, 0),
                None => (2, 0),
            };
            history.push((main, sub, key, deleted));
        }

        let mut meta_bucket = meta_rows(3);
        if let Some(compact) = compact {
            let (key, _) = put_record(compact, 0, "", b"");
            meta_bucket.insert(2, (b"scheduledCompactRev".to_vec(), key));
        }
        let stored = history.iter().map(|&(main, sub, key, deleted)| {
            let name = format!("/k{key}");
            if deleted {
                delete_record(main, sub, &name)
            } else {
                put_record(main, sub, &name, &[key; 9])
            }
        });
        let db = Db::open(etcd_database(4096, stored.collect(), meta_bucket)).unwrap();

        let current = history.last().map_or(1, |row| row.0).max(compact.unwrap_or(1));
        let compact = compact.unwrap_or(-1);
        let revision = (current - revisions_back).max(compact).max(1);
        let actual = key_space(&db, Some(Revision(revision)), 2).unwrap();
        let (hash, live) = reference_hash_kv(&history, revision, compact);
        let expected =
            OfflineHash { revision: Revision(revision), compact_revision: compact, hash };
        prop_assert_eq!((actual.hash, actual.live_keys), (expected, live));
    }
}
