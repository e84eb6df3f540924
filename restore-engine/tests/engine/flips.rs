//! Flips every byte of several small databases, and checks which flips the structure check detects.
//!
//! Each flip must be detected, leave the contents unchanged, or alter a key or value. Pages have no
//! checksums, so only the snapshot checksum protects keys and values.
//!
//! The `map` module classifies every byte of a valid file, and each kind of byte has an expected
//! outcome. The test also checks that flips of unused bytes cause no findings.

mod map;

use std::collections::BTreeMap;
use std::io::Cursor;

use bytes::Bytes;
use etcdr_restore_engine::bolt::page::{FREELIST, Header};
use etcdr_restore_engine::bolt::patch::{self, Patch};
use etcdr_restore_engine::bolt::writer::Writer;
use etcdr_restore_engine::bolt::{Db, Meta};
use etcdr_restore_engine::check;
use etcdr_restore_engine::check::structure;
use etcdr_restore_engine::inspect::{self, Options};
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_restore_engine::stream::{ExpectedChecksum, HashVerifier};
use etcdr_schemas::report::Severity;
use etcdr_schemas::report::inspect::Form;
use etcdr_schemas::{NoProgress, Revision, Sha256Digest};
use map::{ByteKind, classify_bytes};

use crate::semantic::examine_both;
use crate::support::{GOLDEN_FILES, Row, read_golden};

/// The required result of the structure check when a byte is flipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expectation {
    /// Every flip causes a finding.
    Detected,
    /// Every flip causes a finding or leaves the contents unchanged.
    DetectedOrHarmless,
    /// No flip causes a finding or changes the contents.
    Harmless,
    /// The contents change without a finding. Only the checksum detects the flip, or the `semantic`
    /// level if the value becomes malformed.
    ChecksumOnly,
    /// A flip causes a finding if it breaks the key order or format. Otherwise only the checksum
    /// detects it.
    DetectedOrChecksumOnly,
    /// Every flip causes a finding, unless the changed page ID points to a stale copy on a free
    /// page or to a descendant of the original page. The tree is then still valid, so only the
    /// checksum detects the flip.
    DetectedUnlessStale,
}

const fn expectation_for(kind: ByteKind) -> Expectation {
    match kind {
        ByteKind::Meta
        | ByteKind::MetaHeader
        | ByteKind::PageId
        | ByteKind::PageFlags
        | ByteKind::Count => Expectation::Detected,
        ByteKind::ElementFlags | ByteKind::Element | ByteKind::Freelist => Expectation::Detected,
        ByteKind::InlineLastSize => Expectation::Detected,
        ByteKind::Overflow | ByteKind::BranchKey | ByteKind::LastBranchKeySize => {
            Expectation::DetectedOrHarmless
        }
        ByteKind::Unused
        | ByteKind::MetaHeaderUnused
        | ByteKind::InlineHeaderUnused
        | ByteKind::Sequence => Expectation::Harmless,
        ByteKind::Value => Expectation::ChecksumOnly,
        ByteKind::Key | ByteKind::LastSize => Expectation::DetectedOrChecksumOnly,
        ByteKind::Child => Expectation::DetectedUnlessStale,
    }
}

/// The entries of every bucket, by bucket name.
type Contents = BTreeMap<Vec<u8>, Vec<Row>>;

/// Reads all buckets of a database, or returns `None` if any part is unreadable.
fn read_contents(bytes: &[u8]) -> Option<Contents> {
    let db = Db::open(bytes).ok()?;
    let mut contents = Contents::new();
    for bucket in db.buckets().ok()? {
        let mut rows = Vec::new();
        let scanned = db.scan(&bucket, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            Ok(std::ops::ControlFlow::Continue(()))
        });
        scanned.ok()?;
        contents.insert(bucket.name, rows);
    }
    Some(contents)
}

/// Returns `true` if the structure check reports a finding. Also asserts that the streaming outline
/// does not accept such a file.
fn has_structure_finding(bytes: &[u8]) -> bool {
    let detected = match Db::open(bytes) {
        Ok(db) => !structure::check(&db, 1, &NoProgress).unwrap().is_empty(),
        Err(_) => true,
    };
    assert!(!(detected && is_outline_valid(bytes, 4096)));
    detected
}

/// Returns `true` if one streaming pass, in chunks of `chunk_size` bytes, shows that the structure
/// is valid.
fn is_outline_valid(bytes: &[u8], chunk_size: usize) -> bool {
    let chunks = bytes.chunks(chunk_size).map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
    let size = bytes.len() as u64;
    let sha256 = Sha256Digest::from_bytes([0; 32]);
    let expected = Some(ExpectedChecksum { size, sha256, checked: HashVerifier::ByReader });
    let (_, outline) = check::content_and_outline(chunks, expected, &NoProgress).unwrap();
    outline.structure().is_some()
}

#[test]
fn outline_accepts_valid_databases_for_every_chunk_size() {
    let mut writer = Writer::create(Cursor::new(Vec::new()), 4096).unwrap();
    writer.bucket(b"key").unwrap();
    for main in 2..400u16 {
        let key = RowKey { main: Revision(main.into()), sub: 0, tombstone: main % 3 == 0 };
        writer.row(&key.encode(), &vec![7; usize::from(main) * 50]).unwrap();
    }
    let large = writer.finish().unwrap().into_inner();

    for (number, bytes) in GOLDEN_FILES.into_iter().map(read_golden).chain([large]).enumerate() {
        for chunk_size in [4096, 3 * 4096, 4 << 20] {
            assert!(
                is_outline_valid(&bytes, chunk_size),
                "database {number} in chunks of {chunk_size}"
            );
        }
    }
}

/// Returns the XOR masks to apply to a byte: every bit for meta pages and headers, and a sample
/// elsewhere.
fn flip_masks(kind: ByteKind, offset: usize) -> &'static [u8] {
    match kind {
        ByteKind::Value | ByteKind::Key | ByteKind::Unused if offset.is_multiple_of(2) => &[0x01],
        ByteKind::Value | ByteKind::Key | ByteKind::Unused => &[0xff],
        ByteKind::Element | ByteKind::ElementFlags | ByteKind::BranchKey => &[0x01, 0x80, 0xff],
        _ => &[1, 2, 4, 8, 16, 32, 64, 128, 0xff],
    }
}

/// The number of flips with each outcome.
#[derive(Debug, Default, Clone, Copy)]
struct FlipCounts {
    detected: u64,
    harmless: u64,
    /// Flips that pass the structure check but are detected by the `semantic` level.
    semantic: u64,
    checksum_only: u64,
}

/// Returns `true` if the `semantic` level reports a finding more severe than a notice.
fn has_semantic_finding(bytes: &[u8]) -> bool {
    let examined = examine_both(bytes, None, 1);
    let findings = examined.semantic.map(|semantic| semantic.findings).unwrap_or_default();
    findings.iter().any(|finding| finding.severity > Severity::Notice)
}

/// Flips each byte of `intact` in turn, asserts the expected outcome, and counts the outcomes per
/// kind of byte.
fn flip_every_byte(name: &str, intact: &[u8]) -> BTreeMap<ByteKind, FlipCounts> {
    assert!(!has_structure_finding(intact), "{name} is not sound");
    let kinds = classify_bytes(intact);
    let expected = read_contents(intact).unwrap();
    let free = map::free_pages(intact);

    let mut counts: BTreeMap<ByteKind, FlipCounts> = BTreeMap::new();
    let mut bytes = intact.to_vec();
    for (offset, kind) in kinds.into_iter().enumerate() {
        for mask in flip_masks(kind, offset) {
            bytes[offset] ^= mask;
            let detected = has_structure_finding(&bytes);
            let unchanged = read_contents(&bytes).as_ref() == Some(&expected);

            let count = counts.entry(kind).or_default();
            count.detected += u64::from(detected);
            count.harmless += u64::from(!detected && unchanged);
            // The semantic check is slow and values make up most of the file, so sample the values.
            let is_sampled = kind != ByteKind::Value || offset.is_multiple_of(16);
            let semantic = is_sampled && !detected && !unchanged && has_semantic_finding(&bytes);
            count.semantic += u64::from(semantic);
            count.checksum_only += u64::from(!detected && !unchanged && !semantic);

            let is_as_expected = match expectation_for(kind) {
                Expectation::Detected => detected,
                Expectation::DetectedOrHarmless => detected || unchanged,
                Expectation::Harmless => !detected && unchanged,
                Expectation::ChecksumOnly => !detected && !unchanged,
                Expectation::DetectedOrChecksumOnly => true,
                Expectation::DetectedUnlessStale => {
                    detected || points_to_other_valid_page(intact, &bytes, offset, &free)
                }
            };
            let page = offset / 4096;
            assert!(
                is_as_expected,
                "{name}: byte {offset} (4 KiB page {page}), {kind:?} ^ {mask:#04x}: \
                 found {detected}, same rows {unchanged}"
            );

            // `inspect` must handle the corrupt file too.
            if offset.is_multiple_of(8) {
                let options = Options { meta: None, prefix_depth: 2, top: 3 };
                let form = Form::RawDatabase;
                let bytes = bytes.as_slice();
                inspect::database("x".into(), form, bytes, |_| false, options, &NoProgress)
                    .unwrap();
            }
            bytes[offset] ^= mask;
        }
    }
    counts
}

/// Returns `true` if a page ID that may include the byte at `offset` has changed to a free page,
/// which may hold a stale copy, or to a descendant of the original page.
fn points_to_other_valid_page(intact: &[u8], bytes: &[u8], offset: usize, free: &[u64]) -> bool {
    let start = offset.saturating_sub(7);
    let candidate_ids = |bytes: &[u8]| -> Vec<u64> {
        let fields = bytes[start..].windows(8).take(8);
        fields.map(|field| u64::from_le_bytes(field.try_into().unwrap())).collect()
    };
    let pairs = candidate_ids(intact).into_iter().zip(candidate_ids(bytes));
    pairs.into_iter().any(|(old_id, new_id)| {
        free.contains(&new_id) || map::descendants(intact, old_id).contains(&new_id)
    })
}

/// Builds a database with branch pages, overflow pages, inline buckets, free pages and, optionally,
/// a stored freelist.
fn database_with_all_page_kinds(freelist: bool) -> Vec<u8> {
    let mut rows = crate::support::pod_records(150, 40);
    rows.push(crate::support::put_record(900, 0, "/big", &[b'b'; 2500]));
    rows.push(crate::support::delete_record(901, 0, "/big"));
    let bytes = crate::support::etcd_database(1024, rows, crate::support::meta_rows(7));

    // Patching frees the pages that it replaces.
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    std::fs::write(&path, bytes).unwrap();
    let (key, value) = crate::support::put_record(902, 0, "/last", b"v");
    let mut patch = Patch { append: vec![(b"key".to_vec(), key, value)], ..Patch::default() };
    patch.replace.insert(b"members".to_vec(), vec![(b"1".to_vec(), b"{\"id\":1}".to_vec())]);
    patch::apply(&path, &patch).unwrap();
    let bytes = std::fs::read(&path).unwrap();
    if freelist { with_freelist(bytes) } else { bytes }
}

/// Appends a freelist page that lists all unused pages.
fn with_freelist(mut bytes: Vec<u8>) -> Vec<u8> {
    let meta = *Db::open(bytes.as_slice()).unwrap().meta();
    let size = usize::try_from(meta.page_size).unwrap();

    let id = meta.high_water_mark;
    let free = map::free_pages(&bytes);
    let count = u16::try_from(free.len()).unwrap();
    let mut page = Header { id, flags: FREELIST, count, overflow: 0 }.encode().to_vec();
    free.iter().for_each(|free| page.extend_from_slice(&free.to_le_bytes()));
    page.resize(size, 0);

    bytes.truncate(usize::try_from(id).unwrap() * size);
    bytes.extend_from_slice(&page);

    let meta = Meta { freelist: Some(id), high_water_mark: id + 1, ..meta };
    for page in [0, 1] {
        let offset = usize::try_from(page).unwrap() * size;
        bytes[offset..offset + 80].copy_from_slice(&meta.encode(page));
    }
    bytes
}

/// Reads a golden snapshot file without its trailing checksum.
fn read_raw_golden(name: &str) -> Vec<u8> {
    let mut bytes = read_golden(name);
    bytes.truncate(bytes.len() - Sha256Digest::LEN);
    bytes
}

#[test]
#[ignore = "extended: exhaustive loop"]
fn every_flipped_byte_is_detected_harmless_or_left_to_the_checksum() {
    let generated = database_with_all_page_kinds(false);
    let files = [
        ("real, its rows inline", read_raw_golden("history-3.5.30.db")),
        ("real, with a tree", read_raw_golden("busy-3.4.23.db")),
        ("all kinds of pages", generated),
        ("a stored freelist", database_with_all_page_kinds(true)),
    ];

    let mut totals: BTreeMap<ByteKind, FlipCounts> = BTreeMap::new();
    std::thread::scope(|scope| {
        let threads =
            files.each_ref().map(|(name, bytes)| scope.spawn(|| flip_every_byte(name, bytes)));
        for (kind, count) in threads.into_iter().flat_map(|thread| thread.join().unwrap()) {
            let sum = totals.entry(kind).or_default();
            sum.detected += count.detected;
            sum.harmless += count.harmless;
            sum.semantic += count.semantic;
            sum.checksum_only += count.checksum_only;
        }
    });

    // Every kind of byte must occur, or its expectation would go untested.
    let kinds: Vec<_> = totals.keys().copied().collect();
    assert_eq!(kinds, ByteKind::ALL, "{totals:#?}");

    // Of the flips that pass the structure check, the `semantic` level detects every wrong length,
    // every wrong page ID and nearly every changed key. Only the checksum protects data that is
    // still well formed: values, and keys that nothing else references, such as those of users, the
    // built-in role and tombstones.
    assert_eq!(
        (totals[&ByteKind::LastSize].checksum_only, totals[&ByteKind::Child].checksum_only),
        (0, 0),
        "{totals:#?}"
    );
    assert!(
        totals[&ByteKind::Key].checksum_only * 10 < totals[&ByteKind::Key].semantic,
        "{totals:#?}"
    );
    assert!(totals[&ByteKind::Value].checksum_only > 10_000, "{totals:#?}");
}

#[test]
#[ignore = "extended: exhaustive loop"]
fn checksum_detects_every_flipped_byte() {
    let file = read_golden("history-3.4.23.db");
    for offset in 0..file.len() {
        let mut bytes = file.clone();
        bytes[offset] ^= 1 << (offset % 8);
        let chunks = [Ok(Bytes::from(bytes))].into_iter();
        let content = check::content(chunks, None, &NoProgress).unwrap();
        assert!(!content.findings.is_empty(), "byte {offset}");
    }
}
