//! Tests that corrupt, truncated and forged files never cause a panic or a hang.

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::check::structure;
use etcdr_restore_engine::facts::facts;
use etcdr_restore_engine::scan::key_space;
use etcdr_restore_engine::stream::SnapshotScanner;
use etcdr_restore_engine::{Error, Result};
use etcdr_schemas::{NoProgress, Sha256Digest};
use proptest::prelude::*;

use crate::support::{
    bucket_rows, etcd_database, meta_rows, pod_records, read_golden, with_digest,
};

/// Runs every read operation on a file and ignores the results.
fn run_all_readers(bytes: &[u8]) {
    let Ok(db) = Db::open(bytes) else { return };
    let _ = structure::check(&db, 1, &NoProgress);
    let _ = facts(&db);
    let _ = key_space(&db, None, 2);
    if let Ok(buckets) = db.buckets() {
        for bucket in buckets {
            let _ = db.last(&bucket);
            let _ = db.get(&bucket, b"consistent_index");
        }
    }
}

/// Streams `file` through the snapshot scanner in chunks of `chunk_size` bytes.
fn scan_stream(file: &[u8], chunk_size: usize) -> Result<()> {
    let mut scanner = SnapshotScanner::new();
    for chunk in file.chunks(chunk_size) {
        scanner.push(chunk)?;
    }
    scanner.finish().map(|_| ())
}

#[test]
#[ignore = "extended: exhaustive loop"]
fn no_flipped_byte_causes_a_panic() {
    let file = read_golden("busy-3.5.30.db");
    let db_size = file.len() - Sha256Digest::LEN;
    // Flip every byte of the page headers and elements, and every seventh byte of keys and values.
    for offset in (0..db_size).filter(|offset| offset % 4096 < 512 || offset % 7 == 0) {
        let mut corrupt = file.clone();
        corrupt[offset] ^= 0xff;
        run_all_readers(&corrupt[..db_size]);
        // Recompute the checksum, so that the scanner goes on to parse the pages.
        if offset % 3 == 0 {
            let _ = scan_stream(&with_digest(corrupt[..db_size].to_vec()), 32768);
        }
    }
}

#[test]
fn flipped_bytes_fail_the_checksum() {
    let file = read_golden("history-3.4.23.db");
    for offset in (0..file.len()).step_by(61).chain(file.len() - 40..file.len()) {
        let mut corrupt = file.clone();
        corrupt[offset] ^= 1;
        assert!(scan_stream(&corrupt, 32768).is_err(), "byte {offset}");
    }
}

#[test]
fn truncated_or_extended_file_is_rejected() {
    let file = read_golden("busy-3.4.23.db");
    for len in (0..file.len()).step_by(37).chain(file.len() - 40..file.len()) {
        assert!(scan_stream(&file[..len], 32768).is_err(), "{len} bytes");
    }

    for extra_bytes in [1, 32, 4096, 1 << 20] {
        let longer = [file.clone(), vec![0; extra_bytes]].concat();
        let error = scan_stream(&longer, 32768).unwrap_err();
        assert!(matches!(error, Error::Length { .. }), "{error}");
    }
}

#[test]
fn non_database_files_are_rejected() {
    let noise: Vec<u8> =
        (0..300_000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    for file in [vec![], vec![0; 31], vec![0; 5000], vec![0; 1 << 20], noise] {
        assert!(matches!(Db::open(file.as_slice()), Err(Error::NotBolt { .. })));
        assert!(matches!(scan_stream(&file, 4096), Err(Error::NotBolt { .. })));
    }
}

/// A free page that claims overflow pages must not hide the used pages after it from the scanner.
#[test]
fn stale_headers_do_not_hide_pages() {
    let mut bytes = etcd_database(4096, pod_records(500, 300), meta_rows(9));
    let db = Db::open(bytes.clone()).unwrap();
    let expected = facts(&db).unwrap();
    let stale_id = db.meta().high_water_mark;
    let meta = etcdr_restore_engine::bolt::Meta { high_water_mark: stale_id + 1, ..*db.meta() };

    // Append a stale leaf whose overflow extends past the end of the database.
    let mut stale = bytes[2 * 4096..3 * 4096].to_vec();
    stale[..8].copy_from_slice(&stale_id.to_le_bytes());
    stale[12] = 200;
    bytes.extend_from_slice(&stale);

    // Raise the high-water mark in both meta pages to include the stale leaf.
    for page in [0u64, 1] {
        let offset = usize::try_from(page * 4096).unwrap();
        bytes[offset..offset + 80].copy_from_slice(&meta.encode(page));
    }

    let mut scanner = SnapshotScanner::new();
    scanner.push(&with_digest(bytes)).unwrap();
    let actual = scanner.finish().unwrap().facts;
    assert_eq!((actual.revision, actual.raft_index), (expected.revision, expected.raft_index));
}

#[test]
fn self_referencing_branch_page_is_an_error() {
    let bytes = etcd_database(1024, pod_records(400, 100), meta_rows(7));
    let db = Db::open(bytes.clone()).unwrap();
    for page in 2..db.meta().high_water_mark {
        let offset = usize::try_from(page * 1024).unwrap();
        if bytes[offset + 8] == 1 {
            let mut corrupt = bytes.clone();
            corrupt[offset + 24..offset + 32].copy_from_slice(&page.to_le_bytes());
            run_all_readers(&corrupt);
            assert!(key_space(&Db::open(corrupt).unwrap(), None, 2).is_err());
        }
    }
    assert_eq!(bucket_rows(&db, b"key").len(), 400);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn multiple_corrupt_bytes_cause_no_panic(
        corruptions in proptest::collection::vec((0usize..200 * 1024, any::<u8>()), 1..12)
    ) {
        let mut bytes = etcd_database(1024, pod_records(300, 120), meta_rows(7));
        for (offset, byte) in corruptions {
            // Skip the meta pages, because a meta checksum error would hide every other defect.
            let offset = 2048 + offset % (bytes.len() - 2048);
            bytes[offset] = byte;
        }
        run_all_readers(&bytes);
        let _ = scan_stream(&with_digest(bytes), 10_000);
    }
}
