//! Fuzzes the snapshot scanner and the conversion to a snapshot file, with various chunk sizes.

use bytes::Bytes;
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::facts::facts;
use etcdr_restore_engine::stream::{SnapshotScanner, as_snapshot_file};
use etcdr_schemas::Sha256Digest;

/// Checks that the scanner agrees with random access regardless of the chunk size, and that the
/// conversion only appends a checksum to bytes from the input.
pub(crate) fn run(data: &[u8]) {
    let scanned = scan(data, 32768);
    let seed = crc32c::crc32c(data) as usize;
    for chunk_size in [1 + seed % 999, 4096, data.len().max(1)] {
        let rescanned = scan(data, chunk_size);
        assert_eq!(
            scanned.is_ok(),
            rescanned.is_ok(),
            "pieces of {chunk_size}: {scanned:?} / {rescanned:?}"
        );
        if let (Ok(expected), Ok(actual)) = (&scanned, &rescanned) {
            assert_eq!(expected, actual, "pieces of {chunk_size}");
        }
    }

    if let Ok(scanned) = &scanned {
        assert_eq!(scanned.plain_sha256, Sha256Digest::of(data));
        if let Ok(random_access_facts) = Db::open(data).and_then(|db| facts(&db)) {
            assert_eq!(random_access_facts, scanned.facts);
        }
    }

    let chunks = data.chunks(5000).map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
    let mut snapshot_file = Vec::new();
    let conversion = as_snapshot_file(chunks, &mut |bytes| {
        snapshot_file.extend_from_slice(&bytes);
        Ok(())
    });
    if conversion.is_ok() {
        let db_len = snapshot_file.len() - Sha256Digest::LEN;
        assert!(data.starts_with(&snapshot_file[..db_len]), "bytes were invented");
        assert_eq!(
            Sha256Digest::of(&snapshot_file[..db_len]).as_bytes()[..],
            snapshot_file[db_len..]
        );
    }
}

fn scan(
    data: &[u8],
    chunk_size: usize,
) -> etcdr_restore_engine::Result<etcdr_restore_engine::stream::ScannedSnapshot> {
    let mut scanner = SnapshotScanner::new();
    for chunk in data.chunks(chunk_size) {
        scanner.push(chunk)?;
    }
    scanner.finish()
}

/// Repairs the checksums of the meta pages and the trailing SHA-256.
#[allow(clippy::ptr_arg, reason = "the signature must match `Target::fix`")]
pub(crate) fn fix(data: &mut Vec<u8>) {
    super::bolt::fix(data);
    let db_len = data.len().saturating_sub(Sha256Digest::LEN);
    let digest = Sha256Digest::of(&data[..db_len]);
    data.truncate(db_len);
    data.extend_from_slice(digest.as_bytes());
}
