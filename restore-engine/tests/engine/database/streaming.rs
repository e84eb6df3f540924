//! Tests that the streaming readers agree with the tree reader, wherever pages and chunks end.

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::bolt::page::{ELEMENT, MAX_PAGE_SIZE};
use etcdr_restore_engine::facts::facts;
use etcdr_restore_engine::index::{IndexSearch, IndexWriter};
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_restore_engine::lineage::measure;
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_restore_engine::stream::SnapshotScanner;
use etcdr_schemas::Revision;
use generator::{MEMBER_COUNT, Shape};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::support::{structure_findings, with_digest};

mod generator;

/// The scanner buffers this much of a file, so only later chunk boundaries reach its parsers.
const BUFFERED_BYTES: usize = 2 * MAX_PAGE_SIZE as usize;

/// Streams a generated database in chunks whose sizes repeat `chunk_sizes`, and asserts that the
/// facts, the lineage evidence and the key index agree with the tree.
#[track_caller]
fn check(shape: &Shape, chunk_sizes: &[usize]) {
    let bytes = shape.build();
    assert_eq!(structure_findings(&bytes), [], "{shape:?}");
    let file = with_digest(bytes);
    let db = Db::open(file.as_slice()).unwrap();
    let expected = facts(&db).unwrap();
    assert_eq!(expected.revision, shape.newest.main);
    assert_eq!(expected.membership.members.len(), MEMBER_COUNT);

    let mut scanner = SnapshotScanner::new().measuring(expected.revision, Vec::new());
    let (head, mut rest) = file.split_at(file.len().min(BUFFERED_BYTES));
    scanner.push(head).unwrap();
    let mut sizes = chunk_sizes.iter().cycle();
    while !rest.is_empty() {
        let (chunk, after) = rest.split_at(rest.len().min(*sizes.next().unwrap()));
        scanner.push(chunk).unwrap();
        rest = after;
    }
    let (scanned, measured) =
        scanner.finish_measuring().unwrap_or_else(|error| panic!("{error}: {shape:?}"));
    assert_eq!(scanned.facts, expected, "{shape:?}");
    assert_eq!(measured, Some(measure(&db, &[]).unwrap()), "{shape:?}");

    // The index is built from whole pages, and its first chunk must hold both meta pages.
    let key = shape.newest_key.clone().into_bytes();
    let selector = Selector { keys: vec![key.clone()], ..Selector::default() };
    let mut search = IndexSearch::new(&selector);
    let mut writer = IndexWriter::default();
    for pages in file.chunks(shape.page_size * (2 + chunk_sizes[0] % 3)) {
        search.push(&writer.push(pages).unwrap()).unwrap();
    }
    assert!(search.candidates[&key].contains(&shape.newest), "{shape:?}");
}

/// With these etcd keys, bytes that are read from a wrong offset are also a valid revision.
#[test]
fn newest_key_is_read_wherever_a_page_ends_in_it() {
    for newest_key in ["/b".to_owned(), "/".repeat(b'_'.into()), "________t".to_owned()] {
        for (tombstone, last_leaf_records) in [(false, 2), (true, 2), (false, 70), (true, 70)] {
            for bytes_in_page in 0..=RowKey::LEN + 2 {
                let shape = Shape {
                    newest: RowKey { tombstone, ..Shape::default().newest },
                    newest_key: newest_key.clone(),
                    newest_offset: 1024 - bytes_in_page,
                    last_leaf_records,
                    ..Shape::default()
                };
                check(&shape, &[4096]);
            }
        }
    }
}

#[test]
fn last_element_is_read_on_either_side_of_the_end_of_a_page() {
    for count in (62..=66).chain(126..=130) {
        check(&Shape { last_leaf_records: count, ..Shape::default() }, &[4096]);
        check(&Shape { earlier_leaves: count - 1, ..Shape::default() }, &[4096]);
    }
}

/// The padding moves the end of a page through every byte of every field.
#[test]
fn metadata_is_read_wherever_a_page_ends_in_it() {
    for metadata_padding in 0..1024 {
        for (has_paged_metadata, root_split) in [(true, 0), (true, 1), (false, 2)] {
            let shape =
                Shape { metadata_padding, has_paged_metadata, root_split, ..Shape::default() };
            check(&shape, &[4096]);
        }
    }
}

#[test]
fn every_field_is_read_from_chunks_of_one_byte() {
    let shape = Shape {
        newest_offset: 1015,
        last_leaf_records: 70,
        earlier_leaves: 70,
        metadata_padding: 900,
        has_paged_metadata: true,
        root_split: 3,
        old_root_copies: BUFFERED_BYTES / 1024,
        ..Shape::default()
    };
    check(&shape, &[1]);
}

/// Commits leave such copies behind while a slow client is downloading a snapshot.
#[test]
fn old_copies_of_the_root_bucket_do_not_displace_the_leaves_in_use() {
    for root_split in [0, 3] {
        let shape = Shape {
            old_root_copies: 20_000,
            has_paged_metadata: true,
            root_split,
            ..Shape::default()
        };
        check(&shape, &[1 << 20]);
    }
}

/// Returns the strategy for a number of elements that is small, or about fills one or two pages.
fn any_count(page_size: usize) -> impl Strategy<Value = usize> {
    let full = page_size / ELEMENT;
    prop_oneof![4 => 2..6usize, 1 => full - 3..full + 2, 1 => 2 * full - 3..2 * full + 2]
}

/// Returns the strategy for the key of the newest record. An underscore in a number resembles the
/// separator of a revision.
fn any_newest() -> impl Strategy<Value = RowKey> {
    let main = prop_oneof![2000..100_000i64, Just(0x5f5f_5f5f), 1i64 << 30..1 << 42];
    let sub = prop_oneof![Just(0i64), Just(0x5f), Just(0x5f5f), 0..100_000i64];
    (main, sub, any::<bool>()).prop_map(|(main, sub, tombstone)| RowKey {
        main: Revision(main),
        sub,
        tombstone,
    })
}

prop_compose! {
    fn any_shape()(page_size in prop_oneof![5 => Just(1024usize), 1 => Just(4096)])(
        page_size in Just(page_size),
        newest in any_newest(),
        newest_key in "[_t/]{1,9}|/[a-z]{94}",
        newest_offset in prop_oneof![3 => page_size - 20..=page_size, 1 => 0..page_size],
        last_leaf_records in any_count(page_size),
        leaves in any_count(page_size),
        metadata_padding in 0..2 * page_size,
        (has_paged_metadata, has_stale_tree, order) in any::<(bool, bool, u64)>(),
        root_split in 0..6usize,
    ) -> Shape {
        Shape {
            page_size,
            newest,
            newest_key,
            newest_offset,
            last_leaf_records,
            earlier_leaves: leaves - 2,
            metadata_padding,
            has_paged_metadata,
            root_split,
            old_root_copies: BUFFERED_BYTES / page_size,
            has_stale_tree,
            order,
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(300)
    })]

    #[test]
    fn streaming_readers_agree_with_the_tree_reader(
        shape in any_shape(),
        chunk_sizes in proptest::collection::vec(prop_oneof![1..40usize, 900..9000usize], 1..6),
    ) {
        check(&shape, &chunk_sizes);
    }
}
