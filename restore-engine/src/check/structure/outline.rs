//! What the structural check needs of a database, collected while its bytes pass once.
//!
//! Almost all of a database is leaves of revisions. Each is checked by itself as it passes, and
//! only its first and last key are kept; other pages are kept whole. The outline then reads as a
//! database whose leaves have these two rows, and the check runs on that. A leaf with a defect
//! reads as zeroes, which is a finding if a tree leads to it: free pages may hold anything.
//!
//! So an outline can only show that nothing is wrong. What is wrong is asked of the real pages.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;

use etcdr_schemas::{Hidden, ReadAt, Revision};

use super::page::{TreeId, leaf};
use super::{Structure, check_with};
use crate::Result;
use crate::format::bolt::page::{ELEMENT, HEADER, Header, LEAF, Node};
use crate::format::bolt::page_reader::NoVisitor;
use crate::format::bolt::{Db, ScanBudget};
use crate::format::mvcc::RowKey;
use crate::stream::intake::{Shape, Sink};
use crate::stream::leaves::{LeafScanner, VisitLeaf, has_revisions};

/// Memory after which an outline is given up. That of 8 GB of pods has half of it.
const MAX_BYTES: usize = 128 << 20;

/// Bits of a packed key for the sub revision; one more is for the tombstone. A leaf whose numbers
/// need more is left to the real pages.
const SUB_BITS: u32 = 20;

/// A leaf of revisions without a defect of its own.
#[derive(Debug)]
struct Leaf {
    page: u32,
    overflow: u32,
    ends: [u64; 2],
}

/// The outline of a database.
#[derive(Debug, Default)]
pub struct Outline {
    /// 0 once it is given up.
    page_size: usize,
    next_page: u64,
    /// By their pages, once all have passed.
    leaves: Vec<Leaf>,
    whole: BTreeMap<u64, PackedPage>,
    whole_bytes: usize,
    /// Pages before this one belong to a logical page that is kept whole.
    whole_until: u64,
    scanner: LeafScanner,
}

impl Outline {
    /// Bytes of the answers to one request: its pages cost nothing to read.
    pub(crate) const ANSWERS: usize = 1 << 20;

    /// Level `structure` of the image that has passed, where the outline shows it to be sound.
    #[must_use]
    pub fn structure(self) -> Option<Structure> {
        let (db, budget) = (self.open()?, ScanBudget { answers: Self::ANSWERS, ..1.into() });
        let take = &mut |_| Ok(ControlFlow::Continue(()));
        let findings = check_with(&db, budget, &Hidden, &NoVisitor, take).ok()?;
        Structure::of(&db, findings).ok().filter(|structure| structure.findings.is_empty())
    }

    /// The database that it reads as.
    pub(crate) fn open(mut self) -> Option<Db<Self>> {
        self.leaves.sort_unstable_by_key(|leaf| leaf.page);
        Db::open(self).ok()
    }

    /// Takes whole pages, and shows `visit` each leaf of revisions that has no defect of its own.
    pub(crate) fn push(&mut self, bytes: &[u8], visit: &mut VisitLeaf<'_>) {
        if self.take(bytes, visit).is_none() {
            *self = Self::default();
        }
    }

    fn take(&mut self, bytes: &[u8], visit: &mut VisitLeaf<'_>) -> Option<()> {
        self.scanner.push(bytes, &mut |header, node| {
            if let Some(leaf) = Leaf::of(header, node) {
                self.leaves.push(leaf);
                visit(header, node);
            }
        })?;
        for page in bytes.chunks_exact(self.page_size) {
            let id = self.next_page;
            self.next_page += 1;
            // A logical page is kept whole or not at all: half of one could hide a defect.
            if let Some(header) = Header::parse(page).filter(|header| header.id == id)
                && (id < self.whole_until || !has_revisions(&header, page))
            {
                self.whole_until = self.whole_until.max(id + u64::from(header.overflow) + 1);
            }
            if id < self.whole_until {
                let page = PackedPage::of(page);
                self.whole_bytes += page.bytes.len() + 2 * size_of::<(u64, PackedPage)>();
                self.whole.insert(id, page);
            }
        }
        (self.memory()? <= MAX_BYTES).then_some(())
    }

    /// Bytes that it takes; `None` once it is given up.
    pub(crate) fn memory(&self) -> Option<usize> {
        (self.page_size > 0).then(|| self.whole_bytes + size_of_val(self.leaves.as_slice()))
    }

    /// Fills a page that is all zeroes.
    fn fill(&self, id: u64, page: &mut [u8]) {
        if let Some(whole) = self.whole.get(&id) {
            whole.unpack(page);
        } else if let Ok(at) = self.leaves.binary_search_by_key(&id, |leaf| leaf.page.into()) {
            let bytes = self.leaves.get(at).map(Leaf::encode).unwrap_or_default();
            page.iter_mut().zip(bytes).for_each(|(to, from)| *to = from);
        }
    }
}

impl Leaf {
    fn of(header: Header, node: &Node<'_>) -> Option<Self> {
        let found = leaf(node, TreeId::new(0, true), None, None);
        if found.cut.is_some() || !found.problems.is_empty() {
            return None;
        }
        let key = |index| {
            let key = RowKey::parse(node.row(index).ok()?.key)?;
            let main = u64::try_from(key.main.0).ok()?.checked_mul(2 << SUB_BITS)?;
            let sub = u64::try_from(key.sub).ok().filter(|sub| sub >> SUB_BITS == 0)?;
            Some(main | sub << 1 | u64::from(key.tombstone))
        };
        let ends = [key(0)?, key(header.count.checked_sub(1)?)?];
        Some(Self { page: header.id.try_into().ok()?, overflow: header.overflow, ends })
    }

    /// The beginning of a leaf that has only the first and the last key, without values.
    fn encode(&self) -> Vec<u8> {
        let count = if self.ends[0] == self.ends[1] { 1 } else { 2 };
        let keys = self.ends.map(|key| {
            let main = Revision((key >> (SUB_BITS + 1)).cast_signed());
            let sub = ((key >> 1) % (1 << SUB_BITS)).cast_signed();
            RowKey { main, sub, tombstone: key & 1 == 1 }.encode()
        });
        let keys = keys.iter().take(count.into());
        let header = Header { id: self.page.into(), flags: LEAF, count, overflow: self.overflow };
        let mut bytes = Vec::with_capacity(HEADER + 2 * (ELEMENT + RowKey::LEN + 1));
        bytes.extend(header.encode());
        let mut position = usize::from(count) * ELEMENT;
        for key in keys.clone() {
            for field in [0, position, key.len(), 0] {
                bytes.extend(u32::try_from(field).unwrap_or_default().to_le_bytes());
            }
            position += key.len() - ELEMENT;
        }
        bytes.extend(keys.flatten());
        bytes
    }
}

/// Any page, without loss; a branch of revisions takes a quarter. Its elements are much alike, and
/// so are its keys: for each eight bytes a mask says which differ from the element or key before,
/// and only these follow.
#[derive(Debug)]
struct PackedPage {
    keys_at: usize,
    bytes: Box<[u8]>,
}

impl PackedPage {
    fn of(page: &[u8]) -> Self {
        let count = Header::parse(page).map_or(0, |header| usize::from(header.count));
        let (keys_at, mut bytes) = (HEADER + count * ELEMENT, Vec::with_capacity(page.len()));
        for (start, group) in (0..).step_by(8).zip(page.chunks(8)) {
            let differing = group
                .iter()
                .enumerate()
                .filter(|(bit, byte)| **byte != Self::predicted(page, keys_at, start + bit));
            bytes.push(differing.clone().fold(0, |mask, (bit, _)| mask | 1 << bit));
            bytes.extend(differing.map(|(_, byte)| byte));
        }
        Self { keys_at, bytes: bytes.as_slice().into() }
    }

    fn unpack(&self, page: &mut [u8]) {
        let (mut bytes, mut mask) = (self.bytes.iter().copied(), 0);
        for at in 0..page.len() {
            mask = if at % 8 == 0 { bytes.next().unwrap_or(0) } else { mask >> 1 };
            let stored = if mask & 1 == 1 { bytes.next() } else { None };
            let value = stored.unwrap_or_else(|| Self::predicted(page, self.keys_at, at));
            if let Some(byte) = page.get_mut(at) {
                *byte = value;
            }
        }
    }

    fn predicted(page: &[u8], keys_at: usize, at: usize) -> u8 {
        let before = at.checked_sub(if at < keys_at { ELEMENT } else { RowKey::LEN });
        before.and_then(|before| page.get(before)).copied().unwrap_or(0)
    }
}

impl Sink for Outline {
    fn begin(&mut self, shape: &Shape) -> Result<()> {
        // The meta pages.
        (self.page_size, self.whole_until) = (shape.meta.page_size as usize, 2);
        self.scanner = LeafScanner::new(self.page_size);
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.push(bytes, &mut |_, _| {});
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
        for (id, page) in (first..).zip(buf.chunks_exact_mut(self.page_size)) {
            self.fill(id, page);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packed_page_unpacks_to_its_bytes() {
        let file = std::fs::read("tests/data/busy-3.5.30.db").unwrap();
        // Also out of step with the pages, where headers are anything.
        for page in file.chunks(4096).chain(file.chunks(1001)) {
            let mut unpacked = vec![0; page.len()];
            PackedPage::of(page).unpack(&mut unpacked);
            assert_eq!(unpacked, page);
        }
    }
}
