//! Compares ordered scans of seeded, scattered databases with a walk of their trees.

use std::io::{self, Cursor};
use std::ops::ControlFlow;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use etcdr_schemas::NoProgress;
use proptest::prelude::*;

use super::*;
use crate::disk::temporary::TemporaryKey;
use crate::format::bolt::page::{BRANCH, ELEMENT, HEADER, Header};
use crate::format::bolt::writer::Writer;
use crate::local_copy::{LocalCopy, ReplaySpace};
use crate::scan::keys::KeyRecordSummary;

const PAGE_SIZE: usize = 1024;
const SMALL_LIMITS: SortLimits = SortLimits { region: 20_000, buffers: 40_000, write: (500, 3000) };

/// A file that counts the bytes that are read from it.
struct CountedFile(Vec<u8>, AtomicU64);

impl ReadAt for CountedFile {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.1.fetch_add(buf.len() as u64, Relaxed);
        self.0.read_exact_at(buf, offset)
    }
}

/// Writes one record for each of `sizes`, three to a revision.
fn database(sizes: &[usize]) -> Vec<u8> {
    let mut writer = Writer::create(Cursor::new(Vec::new()), 1024).unwrap();
    writer.bucket(buckets::KEY).unwrap();
    for (number, size) in (6i64..).zip(sizes) {
        let mut message = vec![0x0a, 2, b'k', number.to_le_bytes()[0], 0x2a];
        prost::encoding::encode_varint(*size as u64, &mut message);
        message.resize(message.len() + size, number.to_le_bytes()[0]);
        writer.row(&RowKey::put(Revision(number / 3), number % 3).encode(), &message).unwrap();
    }
    writer.finish().unwrap().into_inner()
}

/// Moves the leaves that have a parent to the end of the file in an order that depends on `seed`.
/// Their old copies stay behind as free pages.
fn scatter(mut file: Vec<u8>, seed: u64) -> Vec<u8> {
    let header = |file: &[u8], page: usize| Header::parse(&file[page * PAGE_SIZE..]).unwrap();
    let mut links = Vec::new();
    let mut page = 2;
    while page < file.len() / PAGE_SIZE {
        let Header { flags, count, overflow, .. } = header(&file, page);
        let children = if flags == BRANCH { 0..usize::from(count) } else { 0..0 };
        links.extend(children.map(|index| page * PAGE_SIZE + HEADER + index * ELEMENT + 8));
        page += 1 + overflow as usize;
    }
    links.sort_by_key(|link| crc32c::crc32c(&(*link as u64).wrapping_mul(seed | 1).to_le_bytes()));

    for link in links {
        let child = usize::from_le_bytes(file[link..link + 8].try_into().unwrap());
        let Header { flags, overflow, .. } = header(&file, child);
        if flags != BRANCH {
            let (start, id) = (file.len(), (file.len() / PAGE_SIZE).to_le_bytes());
            file.extend_from_within(child * PAGE_SIZE..(child + 1 + overflow as usize) * PAGE_SIZE);
            file[start..start + 8].copy_from_slice(&id);
            file[link..link + 8].copy_from_slice(&id);
        }
    }

    let high_water_mark = (file.len() / PAGE_SIZE) as u64;
    let meta = crate::bolt::Meta { high_water_mark, ..*Db::open(&file).unwrap().meta() };
    let mut file = Cursor::new(file);
    crate::bolt::writer::write_meta_pages(&mut file, &meta).unwrap();
    file.into_inner()
}

type Record = (u32, RowKey, Vec<u8>);

fn walk_tree(db: &Db<impl ReadAt>) -> Vec<Record> {
    let mut records = Vec::new();
    let mut add = |key: &[u8], value: &[u8]| {
        let index = records.len().try_into().unwrap();
        records.push((index, RowKey::parse(key).unwrap(), value.to_vec()));
        Ok(ControlFlow::Continue(()))
    };
    db.scan(&db.bucket(buckets::KEY).unwrap().unwrap(), &mut add).unwrap();
    records
}

fn any_sizes() -> impl Strategy<Value = Vec<usize>> {
    let size = prop_oneof![20 => 0usize..300, 10 => 900usize..2500, 1 => 20_000usize..50_000];
    proptest::collection::vec(size, 0..300)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn scan_matches_the_tree(
        sizes in any_sizes(),
        seed: u64,
        up_to in 0i64..140,
        wanted_one_in in 1u32..4,
        (has_index, has_dir, is_encrypted, has_copy) in any::<(bool, bool, bool, bool)>(),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut output = crate::outfile::OutFile::create(&dir.path().join("out")).unwrap();
        if is_encrypted {
            output = output.encrypted(TemporaryKey::new([1; 32]));
        }
        let copy = has_copy.then(|| TemporaryFile::create(dir.path(), None).unwrap());
        let source = LocalCopy::new(scatter(database(&sizes), seed), copy, 30_000);
        let db = Db::open(source).unwrap();
        let db = if has_dir { db.with_scratch_for(&output) } else { db };
        let mut indexed = IndexedDb::read(&db, Revision(up_to), &NoProgress).unwrap();
        prop_assert!(indexed.is_known_intact());
        indexed.outline = indexed.outline.filter(|_| has_index);
        indexed.limits = SMALL_LIMITS;

        let mut visited = Vec::new();
        let is_wanted = |index: u32, _| index.is_multiple_of(wanted_one_in);
        let is_summed = |_, row: RowKey| row.sub != 1;
        let mut visit = |row: Row<'_>| {
            visited.push((row.index, row.at, row.message.to_vec()));
            Ok(())
        };
        let totals = indexed.scan(&is_wanted, &is_summed, &mut visit, &NoProgress).unwrap();

        let mut expected = walk_tree(&db);
        expected.retain(|(_, row, _)| row.main.0 <= up_to);
        let mut checksum = RunningCrc::default();
        for (_, row, message) in expected.iter().filter(|(index, row, _)| is_summed(*index, *row)) {
            checksum.update_with_record(*row, message);
        }
        prop_assert_eq!((totals.records as usize, totals.checksum), (expected.len(), checksum));
        prop_assert_eq!(totals.last, expected.last().cloned().map(|(_, row, value)| (row, value)));
        expected.retain(|(index, row, _)| is_wanted(*index, *row));
        prop_assert_eq!(visited, expected);
    }

    #[test]
    fn lookups_in_file_order_match_single_lookups(sizes in any_sizes(), seed: u64) {
        let db = Db::open(scatter(database(&sizes), seed)).unwrap();
        let bucket = db.bucket(buckets::KEY).unwrap().unwrap();
        let key = |number: i64| RowKey::put(Revision(number / 4), number % 4).encode();
        let keys: Vec<_> = (0..450).rev().map(key).collect();

        let values = db.get_each(&bucket, &keys, &|_, value| value.to_vec()).unwrap();

        let expected: Vec<_> = keys.iter().map(|key| db.get(&bucket, key).unwrap()).collect();
        prop_assert_eq!(values, expected);
    }
}

#[test]
fn scattered_file_is_read_twice_and_sorted_in_a_shrinking_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = CountedFile(scatter(database(&[900; 3000]), 7), 0.into());
    let db = Db::open(&file).unwrap().with_scratch_dir(Some(dir.path()));
    let mut indexed = IndexedDb::read(&db, Revision(i64::MAX), &NoProgress).unwrap();
    indexed.limits = SMALL_LIMITS;

    let sort_file_bytes = || {
        let descriptors = std::fs::read_dir("/proc/self/fd").unwrap().map(|it| it.unwrap().path());
        let mut own = descriptors.filter(|it| it.read_link().is_ok_and(|it| it.starts_with(&dir)));
        // The file is closed once its last region has been read.
        own.next().and_then(|it| it.metadata().ok()).map_or(0, |file| file.len())
    };
    let mut sizes = Vec::new();
    let mut visit = |row: Row<'_>| {
        sizes.extend([0, 1500, 2999].contains(&row.index).then(sort_file_bytes));
        Ok(())
    };
    indexed.scan(&|_, _| true, &|_, _| false, &mut visit, &NoProgress).unwrap();

    // Half of the file is free, and the second pass skips it.
    assert!(file.1.load(Relaxed) <= file.size() * 8 / 5, "{:?} of {}", file.1, file.size());
    assert!(sizes[0] > 2_700_000 && sizes[1] < 1_410_000 && sizes[2] == 0, "{sizes:?}");
}

#[test]
fn source_with_a_local_copy_is_read_once_and_not_sorted_in_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = CountedFile(scatter(database(&[900; 3000]), 7), 0.into());
    let copy = TemporaryFile::create(dir.path(), None).unwrap();
    let source = LocalCopy::new(&file, Some(copy), 100_000);
    let db = Db::open(source).unwrap().with_scratch_dir(Some(dir.path()));
    file.1.store(0, Relaxed);
    let mut indexed = IndexedDb::read(&db, Revision(i64::MAX), &NoProgress).unwrap();
    indexed.limits = SMALL_LIMITS;

    let leaves = indexed.list_leaves(&|_, _| true).unwrap().leaves;
    assert!(indexed.create_sort_file(&leaves).is_none());
    let totals = indexed.scan(&|_, _| true, &|_, _| false, &mut |_| Ok(()), &NoProgress).unwrap();
    assert_eq!((totals.records, file.1.load(Relaxed)), (3000, file.size()));
}

#[test]
fn leaves_that_threads_share_all_get_their_own_summary() {
    // This is two full batches of small records and a partial one, with large records in between.
    let sizes: Vec<_> = (0..100_000).map(|it| if it % 1000 == 0 { 3000 } else { 60 }).collect();
    let file = CountedFile(database(&sizes), 0.into());
    let db = Db::open(&file).unwrap();
    let expected: Vec<_> = walk_tree(&db).into_iter().map(|(_, row, _)| row).collect();
    let indexed = IndexedDb::read(&db, Revision(i64::MAX), &NoProgress).unwrap();
    file.1.store(0, Relaxed);

    let mut summarized = Vec::new();
    let mut add = |leaves: &[(u64, LeafRecordSummary<()>)]| {
        for (_, leaf) in leaves {
            summarized.extend(leaf.records.iter().map(KeyRecordSummary::row_key));
        }
        Ok(())
    };
    indexed.visit_summaries(&mut add).unwrap();

    assert!(summarized == expected);
    assert_eq!(file.1.load(Relaxed), 0, "a leaf without a summary was read again");
}

#[test]
fn no_copy_is_made_beside_an_encrypted_output_or_without_room() {
    // `/tmp` may be in memory, where no copy is made either.
    let dir = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
    let output = crate::outfile::OutFile::create(&dir.path().join("out")).unwrap();
    let space = |reserved| ReplaySpace { reserved, saved: 0 };
    assert!(!LocalCopy::beside(&output, vec![0], space(u64::MAX)).has_file());
    let output = output.encrypted(TemporaryKey::new([1; 32]));
    assert!(!LocalCopy::beside(&output, vec![0], space(0)).has_file());
}
