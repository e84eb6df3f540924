//! Builds a compact outline of a database in one streaming pass, for use by the structural check.
//!
//! Almost all pages of a database are leaves of the `key` bucket. Each of these leaves is checked
//! as it streams past, and only its first and last key are kept. All other pages are kept in full.
//! The outline can then be read as a database whose leaves have only those two records, and the
//! structural check runs on that database. A defective leaf reads as zeros. This produces a finding
//! only if a tree references the leaf, because a free page may contain anything.
//!
//! An outline can therefore only confirm that a database is intact. To describe a defect, the
//! check must read the real pages.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::ops::ControlFlow;

use etcdr_schemas::{NoProgress, ReadAt, Revision};

use super::page::{BucketTreeId, check_leaf};
use super::{Structure, check_with_visitor};
use crate::Result;
use crate::format::bolt::page::{ELEMENT, HEADER, Header, LEAF, Node};
use crate::format::bolt::page_reader::NoopLeafVisitor;
use crate::format::bolt::{Db, ScanBudget};
use crate::format::mvcc::RowKey;
use crate::stream::intake::{DatabaseLayout, DatabaseSink};
use crate::stream::leaves::{KeyBucketLeafScanner, VisitLeaf, looks_like_key_bucket_leaf};

/// The memory use above which an outline is abandoned. The outline for 8 GB of pods needs half of
/// this.
const MAX_OUTLINE_BYTES: usize = 128 << 20;

/// The number of bits for the sub-revision in a packed key. One more bit holds the tombstone flag.
/// A leaf with larger numbers must be checked on the real pages.
const SUB_REVISION_BITS: u32 = 20;

/// The outline of a leaf of the `key` bucket that passed the single-page checks.
#[derive(Debug)]
struct LeafOutline {
    page: u32,
    overflow_pages: u32,
    /// The first and last key, each packed as main revision, sub-revision and tombstone flag.
    first_and_last_key: [u64; 2],
}

/// A compact representation of a database that is sufficient for the structural check.
#[derive(Debug, Default)]
pub struct Outline {
    /// The page size in bytes, or 0 if the outline has been abandoned.
    page_size: usize,
    next_page: u64,
    /// The outlined leaves, which are sorted by page number when the outline is opened.
    leaves: Vec<LeafOutline>,
    /// The pages that are kept in full, by page number.
    full_pages: BTreeMap<u64, CompressedPage>,
    full_page_bytes: usize,
    /// The first page number after the logical page that is currently being kept in full.
    current_full_page_end: u64,
    scanner: KeyBucketLeafScanner,
}

impl Outline {
    /// The memory budget for the results of one page request. It is small, because reading the
    /// pages of an outline is cheap, but has enough work for several threads.
    pub(crate) const RESULT_BUDGET_BYTES: usize = 6 << 20;

    /// Runs the `structure` level on the outline. Returns `None` unless the outline shows that the
    /// database is intact.
    #[must_use]
    pub fn structure(self) -> Option<Structure> {
        Self::intact_structure(&self.into_database()?)
    }

    /// Like [`Self::structure`], for an outline that has been opened.
    pub(crate) fn intact_structure(db: &Db<Self>) -> Option<Structure> {
        let budget = ScanBudget { answers: Self::RESULT_BUDGET_BYTES, ..2.into() };
        let ignore_leaves = &mut |_| Ok(ControlFlow::Continue(()));

        let findings =
            check_with_visitor(db, budget, &NoProgress, &NoopLeafVisitor, ignore_leaves).ok()?;
        Structure::from_findings(db, findings)
            .ok()
            .filter(|structure| structure.findings.is_empty())
    }

    /// Opens the outline as a database. Returns `None` if it was abandoned or cannot be opened.
    pub(crate) fn into_database(mut self) -> Option<Db<Self>> {
        self.leaves.sort_unstable_by_key(|leaf| leaf.page);
        Db::open(self).ok()
    }

    /// Adds whole pages to the outline, and calls `visit` for each leaf of the `key` bucket that
    /// passes the single-page checks.
    pub(crate) fn push_pages(&mut self, bytes: &[u8], visit: &mut VisitLeaf<'_>) {
        if self.try_push_pages(bytes, visit).is_none() {
            *self = Self::default();
        }
    }

    /// Adds whole pages. Returns `None` if the outline must be abandoned.
    fn try_push_pages(&mut self, bytes: &[u8], visit: &mut VisitLeaf<'_>) -> Option<()> {
        self.scanner.push(bytes, &mut |header, node| {
            if let Some(leaf) = LeafOutline::from_node(header, node) {
                self.leaves.push(leaf);
                visit(header, node);
            }
        })?;

        for page in bytes.chunks_exact(self.page_size) {
            let id = self.next_page;
            self.next_page += 1;

            // A logical page is kept in full or not at all, because a partial one could hide a
            // defect.
            if let Some(header) = Header::parse(page).filter(|header| header.id == id)
                && (id < self.current_full_page_end || !looks_like_key_bucket_leaf(&header, page))
            {
                self.current_full_page_end =
                    self.current_full_page_end.max(id + u64::from(header.overflow) + 1);
            }
            if id < self.current_full_page_end {
                let page = CompressedPage::compress(page);
                self.full_page_bytes += page.bytes.len() + 2 * size_of::<(u64, CompressedPage)>();
                self.full_pages.insert(id, page);
            }
        }

        (self.memory_bytes()? <= MAX_OUTLINE_BYTES).then_some(())
    }

    /// Returns the memory used by the outline in bytes, or `None` if it has been abandoned.
    pub(crate) fn memory_bytes(&self) -> Option<usize> {
        (self.page_size > 0).then(|| self.full_page_bytes + size_of_val(self.leaves.as_slice()))
    }

    /// Writes the pages from `first` onward into `buf`, which must be zeroed.
    fn fill_pages(&self, first: u64, buf: &mut [u8]) {
        let earlier = self.leaves.partition_point(|leaf| u64::from(leaf.page) < first);
        let mut leaves = self.leaves.iter().skip(earlier).peekable();
        let mut full_pages = self.full_pages.range(first..).peekable();
        for (id, page) in (first..).zip(buf.chunks_exact_mut(self.page_size)) {
            let leaf = leaves.next_if(|leaf| u64::from(leaf.page) == id);
            if let Some((_, packed)) = full_pages.next_if(|(page, _)| **page == id) {
                packed.decompress_into(page);
            } else if let Some(leaf) = leaf {
                // The smallest page has room for two keys.
                let _ = leaf.encode_into(page);
            }
        }
    }
}

impl LeafOutline {
    /// Outlines a leaf. Returns `None` if it has a defect or a number that is too large to pack.
    fn from_node(header: Header, node: &Node<'_>) -> Option<Self> {
        let defects = check_leaf(node, BucketTreeId::new(0, true), None, None);
        if defects.unreadable_tail.is_some() || !defects.problems.is_empty() {
            return None;
        }

        let pack_key = |index| {
            let key = RowKey::parse(node.row(index).ok()?.key)?;
            let main = u64::try_from(key.main.0).ok()?.checked_mul(2 << SUB_REVISION_BITS)?;
            let sub = u64::try_from(key.sub).ok().filter(|sub| sub >> SUB_REVISION_BITS == 0)?;
            Some(main | sub << 1 | u64::from(key.tombstone))
        };

        let first_and_last_key = [pack_key(0)?, pack_key(header.count.checked_sub(1)?)?];
        Some(Self {
            page: header.id.try_into().ok()?,
            overflow_pages: header.overflow,
            first_and_last_key,
        })
    }

    /// Encodes the start of a leaf page that contains only the first and last key, with empty
    /// values.
    fn encode_into(&self, mut page: &mut [u8]) -> io::Result<()> {
        let count = if self.first_and_last_key[0] == self.first_and_last_key[1] { 1 } else { 2 };
        let keys = self.first_and_last_key.map(|key| {
            let main = Revision((key >> (SUB_REVISION_BITS + 1)).cast_signed());
            let sub = ((key >> 1) % (1 << SUB_REVISION_BITS)).cast_signed();
            RowKey { main, sub, tombstone: key & 1 == 1 }
        });
        let keys = keys.iter().take(count.into());

        let header =
            Header { id: self.page.into(), flags: LEAF, count, overflow: self.overflow_pages };
        page.write_all(&header.encode())?;

        let mut key_offset = usize::from(count) * ELEMENT;
        for key in keys.clone() {
            let len = RowKey::LEN + usize::from(key.tombstone);
            for field in [0, key_offset, len, 0] {
                page.write_all(&u32::try_from(field).unwrap_or_default().to_le_bytes())?;
            }
            key_offset += len - ELEMENT;
        }
        for key in keys {
            key.with_encoded_bytes(|bytes| page.write_all(bytes))?;
        }
        Ok(())
    }
}

/// A losslessly compressed page. A branch of the `key` bucket shrinks to a quarter of its size.
///
/// Consecutive elements in a page are similar, and so are consecutive keys. Each group of eight
/// bytes is stored as a mask of the bytes that differ from the previous element or key, followed by
/// only those bytes.
#[derive(Debug)]
struct CompressedPage {
    keys_offset: usize,
    bytes: Box<[u8]>,
}

impl CompressedPage {
    fn compress(page: &[u8]) -> Self {
        let count = Header::parse(page).map_or(0, |header| usize::from(header.count));
        let keys_offset = HEADER + count * ELEMENT;

        let mut bytes = Vec::with_capacity(page.len());
        for (start, group) in (0..).step_by(8).zip(page.as_chunks::<8>().0) {
            let predicted = Self::predict_group(page, keys_offset, start);
            let mut mask = 0u8;
            for (bit, (byte, predicted)) in group.iter().zip(predicted).enumerate() {
                mask |= u8::from(*byte != predicted) << bit;
            }
            bytes.push(mask);
            bytes.extend(set_bits(mask).filter_map(|bit| group.get(bit)));
        }
        Self { keys_offset, bytes: bytes.as_slice().into() }
    }

    fn decompress_into(&self, page: &mut [u8]) {
        let mut bytes = self.bytes.iter().copied();
        for start in (0..page.len()).step_by(8) {
            let mut group = Self::predict_group(page, self.keys_offset, start);
            for bit in set_bits(bytes.next().unwrap_or(0)) {
                if let Some(byte) = group.get_mut(bit) {
                    *byte = bytes.next().unwrap_or(0);
                }
            }
            if let Some(target) = page.get_mut(start..).and_then(<[u8]>::first_chunk_mut) {
                *target = group;
            }
        }
    }

    /// Returns the eight bytes at the same position in the previous element or key.
    fn predict_group(page: &[u8], keys_offset: usize, start: usize) -> [u8; 8] {
        let source = start.checked_sub(if start < keys_offset { ELEMENT } else { RowKey::LEN });
        source.and_then(|source| page.get(source..)?.first_chunk()).copied().unwrap_or_default()
    }
}

/// Returns the positions of the bits that are set, lowest first.
fn set_bits(mut mask: u8) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let bit = (mask != 0).then(|| mask.trailing_zeros() as usize);
        mask &= mask.wrapping_sub(1);
        bit
    })
}

impl DatabaseSink for Outline {
    fn begin(&mut self, shape: &DatabaseLayout) -> Result<()> {
        self.page_size = shape.meta.page_size as usize;
        // The two meta pages are kept in full.
        self.current_full_page_end = 2;
        self.scanner = KeyBucketLeafScanner::new(self.page_size);
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.push_pages(bytes, &mut |_, _| {});
        Ok(())
    }
}

impl ReadAt for Outline {
    fn size(&self) -> u64 {
        self.next_page * self.page_size as u64
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        if self.page_size == 0 || offset.saturating_add(buf.len() as u64) > self.size() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let first = offset / self.page_size as u64;
        let skip = usize::try_from(offset % self.page_size as u64).map_err(io::Error::other)?;
        if skip > 0 || !buf.len().is_multiple_of(self.page_size) {
            let mut pages = vec![0; (skip + buf.len()).next_multiple_of(self.page_size)];
            self.read_exact_at(&mut pages, offset - skip as u64)?;
            return pages.read_exact_at(buf, skip as u64);
        }

        buf.fill(0);
        self.fill_pages(first, buf);
        Ok(())
    }

    fn has_cheap_seeks(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_page_round_trips() {
        let file = std::fs::read("tests/data/busy-3.5.30.db").unwrap();
        // The 1000-byte chunks are not aligned with the pages, so their headers are arbitrary.
        for page in file.chunks(4096).chain(file.chunks(1000)) {
            let mut unpacked = vec![0; page.len()];
            CompressedPage::compress(page).decompress_into(&mut unpacked);
            assert_eq!(unpacked, page);
        }
    }
}
