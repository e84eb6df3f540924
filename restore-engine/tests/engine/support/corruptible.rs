//! A valid database with helpers that corrupt specific bytes.

use etcdr_restore_engine::Error;
use etcdr_restore_engine::bolt::page::{FREELIST, Header, Node};
use etcdr_restore_engine::bolt::{Bucket, Db, Meta, Root};

use super::{etcd_database, meta_rows, pod_records, structure_findings};

/// The page size of the test database, in bytes.
pub(crate) const PAGE_SIZE: usize = 1024;

/// A database that starts out valid and can be corrupted in targeted ways.
pub(crate) struct CorruptibleDb {
    pub(crate) bytes: Vec<u8>,
}

impl CorruptibleDb {
    /// Creates a valid database whose `key` bucket has two levels of branch pages.
    pub(crate) fn new() -> Self {
        let database = Self { bytes: etcd_database(1024, pod_records(400, 100), meta_rows(7)) };
        assert_eq!(structure_findings(&database.bytes), []);
        database
    }

    pub(crate) fn meta(&self) -> Meta {
        *Db::open(self.bytes.as_slice()).unwrap().meta()
    }

    /// Returns the ID of the root page of the `key` bucket.
    pub(crate) fn key_bucket_root(&self) -> u64 {
        let bucket: Bucket =
            Db::open(self.bytes.as_slice()).unwrap().bucket(b"key").unwrap().unwrap();
        match bucket.root {
            Root::Page(id) => id,
            Root::Inline { .. } => panic!("the bucket is too small"),
        }
    }

    pub(crate) fn node(&self, id: u64) -> Node<'_> {
        Node::parse(self.page(id)).unwrap()
    }

    pub(crate) fn page(&self, id: u64) -> &[u8] {
        let start = usize::try_from(id).unwrap() * PAGE_SIZE;
        &self.bytes[start..start + PAGE_SIZE]
    }

    /// Returns the IDs of a branch page directly above the leaves and of its second leaf.
    pub(crate) fn lowest_branch_and_leaf(&self) -> (u64, u64) {
        let mut id = self.key_bucket_root();
        loop {
            let child = self.node(id).child(1).unwrap().child;
            if self.node(child).is_leaf() {
                return (id, child);
            }
            id = child;
        }
    }

    /// Returns the ID of a leaf page in the middle of the `key` bucket.
    pub(crate) fn sample_leaf(&self) -> u64 {
        self.lowest_branch_and_leaf().1
    }

    /// Overwrites the bytes at `offset` within `page`.
    pub(crate) fn overwrite(mut self, page: u64, offset: usize, bytes: &[u8]) -> Self {
        let start = usize::try_from(page).unwrap() * PAGE_SIZE + offset;
        self.bytes[start..start + bytes.len()].copy_from_slice(bytes);
        self
    }

    /// Overwrites the bytes at `offset` within the key of element `index` on `page`.
    pub(crate) fn overwrite_key(self, page: u64, index: u16, offset: usize, bytes: &[u8]) -> Self {
        let page_address = self.page(page).as_ptr() as usize;
        let node = self.node(page);
        let leaf_key = || node.row(index).unwrap().key;
        let key = if node.is_leaf() { leaf_key() } else { node.child(index).unwrap().key };
        let key_offset = key.as_ptr() as usize - page_address;
        self.overwrite(page, key_offset + offset, bytes)
    }

    /// Applies `change` to both meta pages, and updates their checksums.
    pub(crate) fn with_meta(mut self, change: impl Fn(Meta) -> Meta) -> Self {
        let meta = change(self.meta());
        for page in [0, 1] {
            let start = usize::try_from(page).unwrap() * PAGE_SIZE;
            self.bytes[start..start + 80].copy_from_slice(&meta.encode(page));
        }
        self
    }

    /// Appends a freelist page that lists `ids`.
    pub(crate) fn with_freelist(mut self, ids: &[u64]) -> Self {
        let id = self.meta().high_water_mark;
        let count = u16::try_from(ids.len()).unwrap();
        let header = Header { id, flags: FREELIST, count, overflow: 0 };
        let mut page = header.encode().to_vec();
        ids.iter().for_each(|id| page.extend_from_slice(&id.to_le_bytes()));
        page.resize(PAGE_SIZE, 0);

        self.bytes.extend_from_slice(&page);
        self.with_meta(|meta| Meta { freelist: Some(id), high_water_mark: id + 1, ..meta })
    }

    /// Appends zeroed pages that no tree references.
    pub(crate) fn with_unused_pages(mut self, pages: u64) -> Self {
        let high_water_mark = self.meta().high_water_mark + pages;
        self.bytes.resize(usize::try_from(high_water_mark).unwrap() * PAGE_SIZE, 0);
        self.with_meta(|meta| Meta { high_water_mark, ..meta })
    }

    /// Asserts that the structure check reports a finding with `code`.
    #[track_caller]
    pub(crate) fn assert_finding(self, code: &str) {
        let reported = structure_findings(&self.bytes);
        assert!(reported.iter().any(|finding| finding.code == code), "{code}: {reported:?}");
    }

    /// Asserts that opening the database fails with the problem `code`.
    #[track_caller]
    pub(crate) fn assert_open_fails(self, code: &str) {
        match Db::open(self.bytes).map(|_| ()) {
            Err(Error::NotBolt { problem }) => assert_eq!(problem.code(), code),
            other => panic!("{other:?}"),
        }
    }
}

/// The offset of the flags in a page header.
pub(crate) const FLAGS_OFFSET: usize = 8;
/// The offset of the element count in a page header.
pub(crate) const COUNT_OFFSET: usize = 10;
/// The offset of the overflow page count in a page header.
pub(crate) const OVERFLOW_OFFSET: usize = 12;
/// The offset of the first element in a page.
pub(crate) const ELEMENTS_OFFSET: usize = 16;
