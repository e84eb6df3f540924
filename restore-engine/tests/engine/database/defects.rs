//! Injects one defect for each finding code of the structure check.

use std::io::Cursor;

use etcdr_restore_engine::Error;
use etcdr_restore_engine::bolt::page::{FREELIST, Header};
use etcdr_restore_engine::bolt::writer::Writer;
use etcdr_restore_engine::bolt::{Db, Meta};
use etcdr_restore_engine::check::structure;
use etcdr_schemas::{NoProgress, ReadAt};

use crate::support::corruptible::{
    COUNT_OFFSET, CorruptibleDb, ELEMENTS_OFFSET, FLAGS_OFFSET, OVERFLOW_OFFSET, PAGE_SIZE,
};
use crate::support::{build_database, structure_codes, structure_findings};

#[test]
fn corrupt_meta_pages_are_detected() {
    CorruptibleDb::new().overwrite(1, 30, &[1]).assert_finding("bolt.meta.invalid");
    CorruptibleDb::new().overwrite(0, FLAGS_OFFSET, &[2]).assert_finding("bolt.meta.header");
    CorruptibleDb::new()
        .overwrite(0, 30, &[1])
        .overwrite(1, 30, &[1])
        .assert_open_fails("bolt.meta.invalid");
    CorruptibleDb::new()
        .with_meta(|meta| Meta { root: 1, ..meta })
        .assert_open_fails("bolt.meta.root");
    let past_end = |meta: Meta| Meta { high_water_mark: meta.high_water_mark + 1, ..meta };
    CorruptibleDb::new().with_meta(past_end).assert_open_fails("bolt.meta.high-water-mark");

    let mut truncated = CorruptibleDb::new();
    truncated.bytes.truncate(PAGE_SIZE + 900);
    truncated.assert_open_fails("bolt.meta.size");
}

#[test]
fn corrupt_page_headers_are_detected() {
    let leaf = CorruptibleDb::new().sample_leaf();
    CorruptibleDb::new().overwrite(leaf, 0, &[0xee]).assert_finding("bolt.page.id");
    CorruptibleDb::new()
        .overwrite(leaf, FLAGS_OFFSET, &[FREELIST.to_le_bytes()[0]])
        .assert_finding("bolt.page.kind");
    CorruptibleDb::new()
        .overwrite(leaf, OVERFLOW_OFFSET, &[0xff])
        .assert_finding("bolt.page.overflow");
    CorruptibleDb::new().overwrite(leaf, COUNT_OFFSET, &[0, 0]).assert_finding("bolt.page.empty");
    CorruptibleDb::new()
        .overwrite(leaf, COUNT_OFFSET, &[0xff, 0])
        .assert_finding("bolt.element.bounds");
    // A leaf that claims the next page as overflow shares that page with another node.
    CorruptibleDb::new().overwrite(leaf, OVERFLOW_OFFSET, &[1]).assert_finding("bolt.page.shared");
}

#[test]
fn corrupt_branch_elements_are_detected() {
    let database = CorruptibleDb::new();
    let (branch, leaf) = database.lowest_branch_and_leaf();
    let high_water_mark = database.meta().high_water_mark;
    let child_offset = ELEMENTS_OFFSET + 8;
    database
        .overwrite(branch, child_offset, &high_water_mark.to_le_bytes())
        .assert_finding("bolt.page.range");
    CorruptibleDb::new()
        .overwrite(branch, child_offset, &leaf.to_le_bytes())
        .assert_finding("bolt.page.shared");
    CorruptibleDb::new()
        .overwrite(branch, child_offset, &branch.to_le_bytes())
        .assert_finding("bolt.page.shared");
    CorruptibleDb::new().overwrite(branch, COUNT_OFFSET, &[0, 0]).assert_finding("bolt.page.empty");
    CorruptibleDb::new()
        .overwrite(branch, ELEMENTS_OFFSET + 4, &[0, 0, 0, 0])
        .assert_finding("bolt.key.size");
}

#[test]
fn corrupt_leaf_elements_are_detected() {
    let leaf = CorruptibleDb::new().sample_leaf();
    CorruptibleDb::new()
        .overwrite(leaf, ELEMENTS_OFFSET, &[2])
        .assert_finding("bolt.element.flags");
    CorruptibleDb::new()
        .overwrite(leaf, ELEMENTS_OFFSET, &[1])
        .assert_finding("bolt.bucket.nested");
    CorruptibleDb::new()
        .overwrite(leaf, ELEMENTS_OFFSET + 4, &[0, 0, 1, 0])
        .assert_finding("bolt.element.bounds");
    CorruptibleDb::new()
        .overwrite(leaf, ELEMENTS_OFFSET + 8, &[0, 0, 0, 0])
        .assert_finding("bolt.key.size");
    CorruptibleDb::new()
        .overwrite(leaf, ELEMENTS_OFFSET + 12, &[0, 0, 1, 0])
        .assert_finding("bolt.element.bounds");
    CorruptibleDb::new().overwrite_key(leaf, 1, 8, b"-").assert_finding("etcd.key.malformed");
}

#[test]
fn misordered_keys_are_detected() {
    let database = CorruptibleDb::new();
    let (branch, leaf) = database.lowest_branch_and_leaf();
    let last = database.node(leaf).count() - 1;
    database.overwrite_key(leaf, 1, 6, &[9]).assert_finding("bolt.key.order");
    CorruptibleDb::new().overwrite_key(leaf, 0, 6, &[0, 0]).assert_finding("bolt.key.parent");
    CorruptibleDb::new().overwrite_key(leaf, last, 0, &[1]).assert_finding("bolt.key.next");
    CorruptibleDb::new().overwrite_key(branch, 1, 0, &[1]).assert_finding("bolt.key.order");
}

#[test]
fn corrupt_bucket_entries_are_detected() {
    let root = CorruptibleDb::new().meta().root;
    CorruptibleDb::new().overwrite(root, ELEMENTS_OFFSET, &[0]).assert_finding("bolt.bucket.plain");
    CorruptibleDb::new()
        .overwrite(root, ELEMENTS_OFFSET, &[4])
        .assert_finding("bolt.element.flags");
    CorruptibleDb::new()
        .overwrite(root, ELEMENTS_OFFSET + 12, &[15, 0, 0, 0])
        .assert_finding("bolt.bucket.header");

    let names: Vec<_> = (0..1025).map(|n| format!("b{n:04}").into_bytes()).collect();
    let buckets: Vec<_> = names.iter().map(|name| (name.as_slice(), vec![])).collect();
    assert!(
        structure_codes(&build_database(4096, &buckets)).contains(&"bolt.bucket.count".to_owned())
    );
}

#[test]
fn inline_buckets_are_checked() {
    let database = CorruptibleDb::new();
    // Zero the key length of the only entry in the `auth` bucket.
    let root = database.meta().root;
    let key_offset =
        database.page(root).windows(12).position(|window| window == b"authRevision").unwrap();
    database.overwrite(root, key_offset - 8, &[0, 0, 0, 0]).assert_finding("bolt.key.size");
}

#[test]
fn corrupt_freelists_are_detected() {
    let unused = CorruptibleDb::new().meta().high_water_mark;
    let leaf = CorruptibleDb::new().sample_leaf();
    let reported = structure_findings(
        &CorruptibleDb::new().with_unused_pages(2).with_freelist(&[unused, unused + 1]).bytes,
    );
    assert_eq!(reported, []);

    CorruptibleDb::new()
        .with_unused_pages(2)
        .with_freelist(&[unused])
        .assert_finding("bolt.page.unreachable");
    CorruptibleDb::new()
        .with_unused_pages(1)
        .with_freelist(&[unused, unused])
        .assert_finding("bolt.freelist.duplicate");
    CorruptibleDb::new()
        .with_unused_pages(2)
        .with_freelist(&[unused + 1, unused])
        .assert_finding("bolt.freelist.order");
    CorruptibleDb::new().with_freelist(&[leaf]).assert_finding("bolt.freelist.reachable");
    CorruptibleDb::new().with_freelist(&[unused + 9]).assert_finding("bolt.freelist.range");
    CorruptibleDb::new()
        .with_freelist(&[])
        .overwrite(unused, COUNT_OFFSET, &[0xf0, 0])
        .assert_finding("bolt.freelist.count");

    // In the long form, the header's count is 0xffff and the first entry holds the real count.
    let long_form = |ids: &[u64]| {
        CorruptibleDb::new().with_unused_pages(1).with_freelist(ids).overwrite(
            unused + 1,
            COUNT_OFFSET,
            &[0xff; 2],
        )
    };
    assert_eq!(structure_findings(&long_form(&[1, unused]).bytes), []);
    long_form(&[0, unused]).assert_finding("bolt.page.unreachable");
    long_form(&[1 << 60, unused]).assert_finding("bolt.freelist.count");
}

#[test]
fn findings_beyond_the_limit_are_only_counted() {
    let database = CorruptibleDb::new().with_unused_pages(300).with_freelist(&[]);
    let reported = structure_findings(&database.bytes);
    assert_eq!(reported.len(), 101);
    assert_eq!(reported[100].code, "bolt.findings.more");
    assert_eq!(reported[100].message, "200 more findings not shown");
}

#[test]
fn check_reports_the_location_and_continues_after_a_finding() {
    let database = CorruptibleDb::new();
    let (branch, leaf) = database.lowest_branch_and_leaf();
    let other = database.node(branch).child(2).unwrap().child;

    let reported = structure_findings(
        &database.overwrite(leaf, 0, &[0xee]).overwrite(other, FLAGS_OFFSET, &[0x10]).bytes,
    );
    let places: Vec<_> = reported.iter().map(|finding| finding.place.clone()).collect();
    let place = |page: u64| format!("page {page} (byte {}), bucket key", page * PAGE_SIZE as u64);
    assert_eq!(places, [place(leaf), place(other)]);
}

/// Builds a chain of single-child branch pages that is deeper than any real tree.
#[test]
fn excessive_tree_depth_is_detected() {
    let mut writer = Writer::create(Cursor::new(Vec::new()), 1024).unwrap();
    writer.bucket(b"key").unwrap();
    let mut database = CorruptibleDb { bytes: writer.finish().unwrap().into_inner() };

    let first = database.meta().high_water_mark;
    for id in first..first + 70 {
        let header = Header { id, flags: 1, count: 1, overflow: 0 };
        let mut page = header.encode().to_vec();
        page.extend_from_slice(&[16, 0, 0, 0, 3, 0, 0, 0]);
        page.extend_from_slice(&(id + 1).to_le_bytes());
        page.extend_from_slice(b"key");
        page.resize(PAGE_SIZE, 0);
        database.bytes.extend_from_slice(&page);
    }

    let root = database.meta().root;
    let mut leaf = database.page(root).to_vec();
    leaf[..8].copy_from_slice(&(first + 70).to_le_bytes());
    database.bytes.extend_from_slice(&leaf);
    let database =
        database.with_meta(|meta| Meta { root: first, high_water_mark: first + 71, ..meta });

    let db = Db::open(database.bytes.clone()).unwrap();
    assert!(matches!(db.buckets(), Err(Error::Page { .. })));
    database.assert_finding("bolt.page.depth");
}

/// A small database padded with zeros to a huge size.
struct SparseFile {
    bytes: Vec<u8>,
    size: u64,
}

impl ReadAt for SparseFile {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> std::io::Result<()> {
        for (position, byte) in (offset..).zip(buf) {
            let index = usize::try_from(position).ok();
            *byte = index.and_then(|index| self.bytes.get(index)).copied().unwrap_or(0);
        }
        Ok(())
    }
}

#[test]
#[ignore = "extended: slow"]
fn pages_larger_than_etcd_writes_are_not_read() {
    let database = CorruptibleDb::new();
    let leaf = database.sample_leaf();
    let pages = 1u64 << 20;
    let overflow = u32::try_from(pages / 2).unwrap().to_le_bytes();
    let database = database.overwrite(leaf, OVERFLOW_OFFSET, &overflow);
    let database = database.with_meta(|meta| Meta { high_water_mark: pages, ..meta });

    let db =
        Db::open(SparseFile { bytes: database.bytes, size: pages * PAGE_SIZE as u64 }).unwrap();
    let reported = structure::check(&db, 1, &NoProgress).unwrap();
    assert!(reported.iter().any(|finding| finding.code == "bolt.page.size"), "{reported:?}");
}
