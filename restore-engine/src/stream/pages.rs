//! Summarizes each page of a streamed database, so that its B+ tree can be walked at the end.
//!
//! The pages on the path from the root to the last revision can arrive in any order, and free pages
//! look like used ones. The tracker therefore keeps a summary of every page whose header has the
//! correct ID: the last child of a branch, or the last revision of a leaf. Only the final walk
//! shows which summaries matter. Overflow pages are parsed like any other page, because the page
//! that claims them may itself be free. The walk never reaches their summaries.

use std::collections::BTreeMap;

use etcdr_schemas::Revision;
use metadata_leaves::{MetadataLeaf, MetadataLeaves};

use crate::format::bolt::page::{self, BRANCH, ELEMENT, HEADER, Header, LEAF, MAX_DEPTH, Node};
use crate::format::bolt::{Meta, Problem};
use crate::format::facts::{
    BucketRoots, ImageFacts, KeyBucketRoot, MembersBucketRoot, Membership, MetaBucketRoot,
    MetaBucketValues, missing_key_bucket_error,
};
use crate::format::mvcc::RowKey;
use crate::{Error, Result};

mod metadata_leaves;

/// The maximum number of keys and elements in overflow pages that can be pending at once. Only
/// the pages within one leaf's length of the current page have one, which is far fewer.
const MAX_OVERFLOW_READS: usize = 64 * 1024;
/// The maximum size of the buffered root page, including its overflow pages. etcd's root page is
/// smaller than 4 KiB.
const MAX_ROOT_PAGE_BYTES: u64 = 1 << 20;

/// A read of part of a leaf or branch that ends in an overflow page, which has not arrived yet.
#[derive(Debug)]
struct PendingOverflowRead {
    /// The ID of the leaf or branch.
    page: u64,
    part: PendingPagePart,
    /// The bytes collected so far.
    bytes: Vec<u8>,
    /// The total number of bytes to collect.
    len: usize,
}

/// The part of a page that a [`PendingOverflowRead`] collects.
#[derive(Debug, Clone, Copy)]
enum PendingPagePart {
    /// The child page ID in the last element of a branch.
    BranchElement,
    /// The last element of a leaf. `page_len` includes the overflow pages.
    LeafElement { element_offset: u64, page_len: u64 },
    /// The last key of a leaf.
    LastKey,
}

/// Collects page summaries from a streamed database, and derives its [`ImageFacts`] from them.
#[derive(Debug)]
pub(super) struct PageSummaryCollector {
    page_size: usize,
    high_water_mark: u64,
    /// The ID of the root bucket's root page.
    root_page_id: u64,
    /// The number of bytes received so far.
    received_bytes: u64,
    /// The start of a page that was split across chunks.
    partial_page: Vec<u8>,
    summaries: PageSummaryTable,
    /// The pending reads, keyed by the file offset of their next byte and by their page ID. A page
    /// has at most one pending read at a time.
    pending_reads: BTreeMap<(u64, u64), PendingOverflowRead>,
    metadata_leaves: MetadataLeaves,
    /// The bytes of the root page and its overflow pages.
    root_page_bytes: Vec<u8>,
    /// The number of bytes to collect in `root_page_bytes`.
    root_page_len: usize,
}

impl PageSummaryCollector {
    pub(super) fn new(meta: &Meta) -> Self {
        Self {
            page_size: meta.page_size as usize,
            high_water_mark: meta.high_water_mark,
            root_page_id: meta.root,
            received_bytes: 0,
            partial_page: Vec::new(),
            summaries: PageSummaryTable::default(),
            pending_reads: BTreeMap::new(),
            metadata_leaves: MetadataLeaves::default(),
            root_page_bytes: Vec::new(),
            root_page_len: 0,
        }
    }

    /// Processes the next bytes of the database, which need not end at a page boundary.
    pub(super) fn push(&mut self, mut data: &[u8]) {
        let mut page_id = self.received_bytes / self.page_size as u64;
        self.received_bytes += data.len() as u64;

        if !self.partial_page.is_empty() {
            let (head, rest) =
                data.split_at(data.len().min(self.page_size - self.partial_page.len()));
            self.partial_page.extend_from_slice(head);
            data = rest;
            if self.partial_page.len() < self.page_size {
                return;
            }
            let mut partial_page = std::mem::take(&mut self.partial_page);
            self.process_page(page_id, &partial_page);
            partial_page.clear();
            self.partial_page = partial_page;
            page_id += 1;
        }

        let mut pages = data.chunks_exact(self.page_size);
        for bytes in &mut pages {
            self.process_page(page_id, bytes);
            page_id += 1;
        }
        self.partial_page.extend_from_slice(pages.remainder());
    }

    /// Processes a single page. `bytes` does not include its overflow pages.
    fn process_page(&mut self, id: u64, bytes: &[u8]) {
        self.metadata_leaves.continue_leaves(bytes);
        self.summarize_page(id, bytes);
        // This comes second, because a read that was just deferred may start in this page.
        self.fill_pending_reads(id, bytes);
    }

    /// Summarizes a branch or a leaf, or defers the reads that end in its overflow pages.
    fn summarize_page(&mut self, id: u64, bytes: &[u8]) {
        let Some(header) = Header::parse(bytes) else { return };

        if id == self.root_page_id {
            let size = (u64::from(header.overflow) + 1) * self.page_size as u64;
            self.root_page_len = usize::try_from(size.min(MAX_ROOT_PAGE_BYTES)).unwrap_or_default();
        }
        if self.root_page_bytes.len() < self.root_page_len {
            self.root_page_bytes.extend_from_slice(bytes);
        }

        if header.id != id {
            return;
        }
        match (header.flags, header.count.checked_sub(1)) {
            (LEAF, None) => self.summaries.set(id, PageSummary::Empty),
            (LEAF, Some(last)) => {
                self.process_leaf(id, &header, last, bytes);
                self.metadata_leaves.start_leaf(&header, bytes);
            }
            (BRANCH, Some(last)) => {
                let offset = HEADER + usize::from(last) * ELEMENT + 8;
                match page::u64_at(bytes, offset) {
                    Some(child) => self.summaries.set(id, PageSummary::Branch(child)),
                    None => self.defer_read_if_in_bounds(
                        id,
                        offset as u64,
                        8,
                        &header,
                        PendingPagePart::BranchElement,
                    ),
                }
            }
            _ => {}
        }
    }

    /// Reads the last element of a leaf, or defers the read if the element is in an overflow page.
    fn process_leaf(&mut self, id: u64, header: &Header, last: u16, bytes: &[u8]) {
        let element_offset = HEADER + usize::from(last) * ELEMENT;
        let page_len = (u64::from(header.overflow) + 1) * self.page_size as u64;
        match bytes.get(element_offset..element_offset + ELEMENT) {
            Some(element) => self.process_leaf_element(
                id,
                element_offset as u64,
                page_len,
                element,
                Some((header, bytes)),
            ),
            None => {
                let element_offset = element_offset as u64;
                let part = PendingPagePart::LeafElement { element_offset, page_len };
                self.defer_read_if_in_bounds(id, element_offset, ELEMENT, header, part);
            }
        }
    }

    /// Reads the key of a leaf's last element from `page`, or defers the read if the key ends in
    /// an overflow page.
    fn process_leaf_element(
        &mut self,
        id: u64,
        element_offset: u64,
        page_len: u64,
        element: &[u8],
        page: Option<(&Header, &[u8])>,
    ) {
        let field = |offset| page::u32_at(element, offset);
        let (Some(flags), Some(pos), Some(key_size)) = (field(0), field(4), field(8)) else {
            return;
        };
        let Ok(len) = usize::try_from(key_size) else { return };
        if flags != 0 || !(RowKey::LEN..=RowKey::LEN + 1).contains(&len) {
            return;
        }

        let start = element_offset + u64::from(pos);
        if start + u64::from(key_size) > page_len {
            return;
        }

        let key_in_page = page.and_then(|(_, bytes)| {
            let start = usize::try_from(start).ok()?;
            bytes.get(start..start + len)
        });
        match key_in_page {
            Some(key) => self.record_last_key(id, key),
            None => self.add_pending_read(id, start, len, PendingPagePart::LastKey),
        }
    }

    /// Records the revision in `key` as the summary of leaf `id`.
    fn record_last_key(&mut self, id: u64, key: &[u8]) {
        if let Some(row_key) = RowKey::parse(key) {
            self.summaries
                .set(id, PageSummary::Leaf(u64::try_from(row_key.main.0).unwrap_or_default()));
        }
    }

    /// Adds a pending read, unless the range extends past the overflow pages of page `id`.
    fn defer_read_if_in_bounds(
        &mut self,
        id: u64,
        offset: u64,
        len: usize,
        header: &Header,
        part: PendingPagePart,
    ) {
        let page_len = (u64::from(header.overflow) + 1) * self.page_size as u64;
        if offset + len as u64 <= page_len {
            self.add_pending_read(id, offset, len, part);
        }
    }

    /// Adds a pending read of `len` bytes, starting at `offset_in_page` in the logical page `id`.
    fn add_pending_read(
        &mut self,
        id: u64,
        offset_in_page: u64,
        len: usize,
        part: PendingPagePart,
    ) {
        let offset = id * self.page_size as u64 + offset_in_page;
        if self.pending_reads.len() < MAX_OVERFLOW_READS {
            let bytes = Vec::with_capacity(len);
            self.pending_reads
                .insert((offset, id), PendingOverflowRead { page: id, part, bytes, len });
        }
    }

    /// Copies bytes from page `id` into the pending reads that cover it.
    fn fill_pending_reads(&mut self, id: u64, bytes: &[u8]) {
        let start = id * self.page_size as u64;
        let end = start + bytes.len() as u64;
        while let Some(entry) = self.pending_reads.first_entry() {
            if entry.key().0 >= end {
                return;
            }

            let ((offset, _), mut pending) = entry.remove_entry();
            // Bytes from any other offset could parse as a revision, so a missed read is dropped.
            let Some(offset_in_page) = offset.checked_sub(start) else { continue };
            let rest = usize::try_from(offset_in_page).ok().and_then(|offset| bytes.get(offset..));
            let rest = rest.unwrap_or_default();
            let copy_len = rest.len().min(pending.len - pending.bytes.len());
            pending.bytes.extend_from_slice(rest.get(..copy_len).unwrap_or_default());

            if pending.bytes.len() < pending.len {
                self.pending_reads.insert((end, pending.page), pending);
            } else {
                self.complete_pending_read(&pending);
            }
        }
    }

    /// Updates the page summary after all bytes of a pending read have arrived.
    fn complete_pending_read(&mut self, pending: &PendingOverflowRead) {
        match pending.part {
            PendingPagePart::LastKey => self.record_last_key(pending.page, &pending.bytes),
            PendingPagePart::LeafElement { element_offset, page_len } => {
                self.process_leaf_element(
                    pending.page,
                    element_offset,
                    page_len,
                    &pending.bytes,
                    None,
                );
            }
            PendingPagePart::BranchElement => {
                if let Some(child) = page::u64_at(&pending.bytes, 0) {
                    self.summaries.set(pending.page, PageSummary::Branch(child));
                }
            }
        }
    }

    /// Walks the tree to find the last revision, the markers and the members. Call this after all
    /// pages have been pushed.
    pub(super) fn image_facts(&self, meta: &Meta, db_size: u64) -> Result<ImageFacts> {
        let roots = self.bucket_roots()?;
        let last_row = match roots.key_bucket.ok_or_else(missing_key_bucket_error)? {
            KeyBucketRoot::Inline { last, .. } => last,
            KeyBucketRoot::Page(root) => self.last_revision(root)?,
        };

        let markers = match roots.meta_bucket {
            None => MetaBucketValues::default(),
            Some(MetaBucketRoot::Inline(markers)) => markers,
            Some(MetaBucketRoot::Page(id)) => {
                match (self.metadata_leaves.get(id), self.summaries.get(id)) {
                    (Some(MetadataLeaf::MetaBucket(Some(markers))), _) => markers.clone(),
                    (None, PageSummary::Empty) => MetaBucketValues::default(),
                    _ => return Err(self.missing_page_error(id)),
                }
            }
        };

        let members = match roots.members_bucket {
            Some(MembersBucketRoot::Inline(members)) => members,
            Some(MembersBucketRoot::Page(id)) => match self.metadata_leaves.get(id) {
                Some(MetadataLeaf::Members(members)) => members.clone(),
                _ => Membership::default(),
            },
            None => Membership::default(),
        };

        let membership = Membership { removed: roots.has_removed_members, ..members };
        Ok(ImageFacts::new(meta.page_size, db_size, last_row, markers, membership))
    }

    /// Reads the bucket roots from the root page or, if it is a branch, from its children.
    pub(super) fn bucket_roots(&self) -> Result<BucketRoots> {
        let to_error = |problem| self.page_error(self.root_page_id, problem);
        let header = Header::parse(&self.root_page_bytes)
            .ok_or_else(|| self.missing_page_error(self.root_page_id))?;
        if header.id != self.root_page_id {
            return Err(to_error(Problem::WrongId(header.id)));
        }

        let node = Node::parse(&self.root_page_bytes).map_err(to_error)?;
        let mut roots = BucketRoots::default();
        if node.is_leaf() {
            roots.add_from_root_leaf(self.root_page_id, node)?;
            return Ok(roots);
        }

        for child in node.children() {
            let id = child.map_err(to_error)?.child;
            match self.metadata_leaves.get(id) {
                Some(MetadataLeaf::RootBucket(leaf_roots)) => {
                    roots.key_bucket = roots.key_bucket.or_else(|| leaf_roots.key_bucket.clone());
                    roots.meta_bucket =
                        roots.meta_bucket.or_else(|| leaf_roots.meta_bucket.clone());
                    roots.members_bucket =
                        roots.members_bucket.or_else(|| leaf_roots.members_bucket.clone());
                    roots.has_removed_members |= leaf_roots.has_removed_members;
                }
                _ => return Err(self.missing_page_error(id)),
            }
        }
        Ok(roots)
    }

    /// Follows the last child of each branch to the last revision. Returns `None` for an empty
    /// tree.
    fn last_revision(&self, root: u64) -> Result<Option<Revision>> {
        let mut id = root;
        for _ in 0..MAX_DEPTH {
            if !(2..self.high_water_mark).contains(&id) {
                return Err(self.page_error(id, Problem::Range(self.high_water_mark)));
            }
            match self.summaries.get(id) {
                PageSummary::Branch(child) => id = child,
                PageSummary::Leaf(main) => return Ok(i64::try_from(main).ok().map(Revision)),
                PageSummary::Empty if id == root => return Ok(None),
                PageSummary::Empty => return Err(self.page_error(id, Problem::Empty)),
                PageSummary::Unknown => return Err(self.missing_page_error(id)),
            }
        }
        Err(self.page_error(id, Problem::Depth(MAX_DEPTH)))
    }

    fn missing_page_error(&self, page: u64) -> Error {
        self.page_error(page, Problem::Lost)
    }

    fn page_error(&self, page: u64, problem: Problem) -> Error {
        Error::Page { page, offset: page.saturating_mul(self.page_size as u64), problem }
    }
}

// Compact storage for the page summaries.
//
// This memory grows with the database, so each page normally takes four bytes. A typical 8 GiB
// database has two million pages and needs 8 MiB.

/// The number of page summaries that are allocated together.
const PAGE_SUMMARIES_PER_CHUNK: usize = 8192;

/// The information about one page that the final walk needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PageSummary {
    /// The page is not a recognized branch or leaf, or has not been seen.
    Unknown,
    /// A branch, with the ID of its last child.
    Branch(u64),
    /// A leaf, with the main revision of its last record.
    Leaf(u64),
    /// A leaf without records.
    Empty,
}

/// The page summaries, indexed by page ID.
#[derive(Debug, Default)]
pub(super) struct PageSummaryTable(Vec<Option<PageSummaryChunk>>);

/// The packed summaries of consecutive pages. Neighboring pages usually have similar revisions, so
/// small offsets suffice.
#[derive(Debug)]
enum PageSummaryChunk {
    /// 32-bit summaries, with revisions stored relative to `base`.
    Packed32 { base: Option<u64>, summaries: Box<[u32]> },
    /// 64-bit summaries, used once a value does not fit in 32 bits.
    Packed64(Box<[u64]>),
}

/// Packs a summary into `bits` bits: two for its kind and the rest for its value. Returns `None` if
/// the value does not fit.
fn encode_page_summary(summary: PageSummary, bits: u32, base: u64) -> Option<u64> {
    let (tag, value) = match summary {
        PageSummary::Unknown => (0, 0),
        PageSummary::Branch(child) => (1, child),
        PageSummary::Leaf(main) => (2, main.checked_sub(base)?),
        PageSummary::Empty => (3, 0),
    };
    (value >> (bits - 2) == 0).then_some(tag << (bits - 2) | value)
}

fn decode_page_summary(packed: u64, bits: u32, base: u64) -> PageSummary {
    let value = packed & ((1 << (bits - 2)) - 1);
    match packed >> (bits - 2) {
        1 => PageSummary::Branch(value),
        2 => PageSummary::Leaf(value.saturating_add(base)),
        3 => PageSummary::Empty,
        _ => PageSummary::Unknown,
    }
}

impl PageSummaryChunk {
    fn new() -> Self {
        Self::Packed32 { base: None, summaries: vec![0; PAGE_SUMMARIES_PER_CHUNK].into() }
    }

    fn get(&self, index: usize) -> Option<PageSummary> {
        match self {
            Self::Packed32 { base, summaries } => summaries
                .get(index)
                .map(|packed| decode_page_summary((*packed).into(), 32, base.unwrap_or_default())),
            Self::Packed64(summaries) => {
                summaries.get(index).map(|packed| decode_page_summary(*packed, 64, 0))
            }
        }
    }

    fn set(&mut self, index: usize, summary: PageSummary) {
        if let Self::Packed32 { base, summaries } = self {
            if let PageSummary::Leaf(main) = summary {
                // Center the 30-bit range on the first revision in the chunk.
                base.get_or_insert(main.saturating_sub(1 << 29));
            }
            let packed = encode_page_summary(summary, 32, base.unwrap_or_default());
            if let Some(packed) = packed.and_then(|packed| u32::try_from(packed).ok()) {
                if let Some(slot) = summaries.get_mut(index) {
                    *slot = packed;
                }
                return;
            }

            let widened = (0..PAGE_SUMMARIES_PER_CHUNK).map(|index| {
                let summary = self.get(index).unwrap_or(PageSummary::Unknown);
                encode_page_summary(summary, 64, 0).unwrap_or_default()
            });
            *self = Self::Packed64(widened.collect());
        }

        if let Self::Packed64(summaries) = self
            && let Some(slot) = summaries.get_mut(index)
        {
            // No valid page ID or revision is too large to pack, so such a value becomes `Unknown`.
            *slot = encode_page_summary(summary, 64, 0).unwrap_or_default();
        }
    }
}

impl PageSummaryTable {
    pub(super) fn set(&mut self, page: u64, summary: PageSummary) {
        let Ok(index) = usize::try_from(page) else { return };
        let chunk_index = index / PAGE_SUMMARIES_PER_CHUNK;
        if self.0.len() <= chunk_index {
            self.0.resize_with(chunk_index + 1, || None);
        }
        if let Some(chunk) = self.0.get_mut(chunk_index) {
            chunk
                .get_or_insert_with(PageSummaryChunk::new)
                .set(index % PAGE_SUMMARIES_PER_CHUNK, summary);
        }
    }

    pub(super) fn get(&self, page: u64) -> PageSummary {
        let Ok(index) = usize::try_from(page) else { return PageSummary::Unknown };
        let chunk = self.0.get(index / PAGE_SUMMARIES_PER_CHUNK).and_then(Option::as_ref);
        chunk
            .and_then(|chunk| chunk.get(index % PAGE_SUMMARIES_PER_CHUNK))
            .unwrap_or(PageSummary::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    fn any_summary() -> impl Strategy<Value = PageSummary> {
        let number = || prop_oneof![0u64..100, (1u64 << 30) - 2..(1 << 30) + 2, 0u64..1 << 62];
        prop_oneof![
            Just(PageSummary::Unknown),
            Just(PageSummary::Empty),
            number().prop_map(PageSummary::Branch),
            number().prop_map(PageSummary::Leaf),
        ]
    }

    proptest! {
        #[test]
        fn summaries_round_trip(
            writes in proptest::collection::vec((0u64..20_000, any_summary()), 0..60),
        ) {
            let mut summaries = PageSummaryTable::default();
            let mut model = HashMap::new();
            for (page, summary) in writes {
                summaries.set(page, summary);
                model.insert(page, summary);
            }

            for (page, summary) in &model {
                prop_assert_eq!(summaries.get(*page), *summary);
            }
            prop_assert_eq!(summaries.get(20_000), PageSummary::Unknown);
            prop_assert_eq!(summaries.get(u64::MAX), PageSummary::Unknown);
        }
    }

    #[test]
    fn typical_pages_take_four_bytes_and_oversized_values_become_unknown() {
        let mut summaries = PageSummaryTable::default();
        for page in 0..PAGE_SUMMARIES_PER_CHUNK as u64 {
            summaries.set(page, PageSummary::Leaf(1_000_000_000_000 + page * 50_000));
        }
        assert!(matches!(summaries.0.as_slice(), [Some(PageSummaryChunk::Packed32 { .. })]));

        summaries.set(1, PageSummary::Leaf(1 << 62));
        assert_eq!(summaries.get(1), PageSummary::Unknown);
        assert_eq!(summaries.get(2), PageSummary::Leaf(1_000_000_100_000));
    }
}
