//! The rows of a database, checked while its bytes pass once, and kept in some 22 bytes each until
//! the tree says which of them count, and in which order.

use std::path::Path;

use etcdr_schemas::{ReadAt, Revision};
use prost::encoding::encode_varint;

use super::row::{HistoryFacts, Leaf, NameCache, RowFindings, Rows};
use crate::Result;
use crate::check::structure::Outline;
use crate::disk::scratch::Scratch;
use crate::format::bolt::Db;
use crate::format::bolt::db::Window;
use crate::format::bolt::page::Node;
use crate::format::bolt::page_reader::LeafVisitor;
use crate::format::mvcc::{RowKey, Sum};
use crate::scan::rows::LeafRows;
use crate::scan::table::{RowSummary, varints};
use crate::stream::intake::{Shape, Sink};

/// Memory of them and the outline after which both are given up: 8 GB of pods without a scratch
/// file. The table of keys and the buffers come on top.
const MAX_BYTES: usize = 140 << 20;

/// Bytes of the scratch file that are read at once: those of a dozen leaves.
const READ_AHEAD: u64 = 2 << 10;
/// Most bytes of the length before a summary.
const LENGTH: u64 = 5;

/// What is kept of the leaves that have no finding. Each summary begins with its length.
pub(super) struct Summaries {
    /// The page of each, ascending, and where it begins.
    starts: Vec<(u32, u32)>,
    /// The first `spilled` bytes of them.
    scratch: Scratch,
    spilled: u64,
    /// The others.
    bytes: Vec<u8>,
    /// How many bytes are kept in memory as long as the scratch file has room.
    spill_at: usize,
}

impl Summaries {
    fn new(spill_at: usize, scratch_dir: Option<&Path>) -> Self {
        let scratch = Scratch::new(scratch_dir);
        Self { starts: Vec::new(), scratch, spilled: 0, bytes: Vec::new(), spill_at }
    }

    fn insert(&mut self, page: u64, leaf: &Leaf, buffer: &mut Vec<u8>) -> Option<()> {
        let Leaf { rows: leaf, row_findings } = leaf;
        let start = self.spilled + self.bytes.len() as u64;
        let start = (page.try_into().ok()?, start.try_into().ok()?);
        let is_exact = leaf.rows.iter().all(|row| row.sub < u32::MAX);
        if leaf.error.is_some() || !row_findings.is_empty() || !is_exact {
            return None;
        }
        buffer.clear();
        let head = [
            leaf.sum.crc().into(),
            leaf.sum.len(),
            leaf.compacted.into(),
            leaf.ends_after.into(),
            leaf.rows.len() as u64,
        ];
        head.into_iter().for_each(|number| encode_varint(number, buffer));
        let mut last = 0;
        for row in &leaf.rows {
            row.encode(std::mem::replace(&mut last, row.main), buffer);
        }
        self.starts.push(start);
        encode_varint(buffer.len() as u64, &mut self.bytes);
        self.bytes.extend_from_slice(buffer);
        Some(())
    }

    /// Moves the summaries from memory to the scratch file, when they are many.
    fn spill(&mut self) {
        if self.bytes.len() <= self.spill_at {
            return;
        }
        if self.scratch.append(&self.bytes).is_some() {
            self.spilled += self.bytes.len() as u64;
            self.bytes.clear();
        } else {
            self.spill_at = usize::MAX;
        }
    }

    /// `None` also when the scratch file cannot be read: the leaf itself is read then.
    fn get(&self, page: u64, window: &mut Window) -> Option<LeafRows<HistoryFacts>> {
        let at = self.starts.binary_search_by_key(&page, |(page, _)| (*page).into()).ok()?;
        let bytes = &mut self.summary(self.starts.get(at)?.1.into(), window)?;
        let [_, crc, len, compacted, ends_after, count] = varints(bytes)?;
        let mut leaf = LeafRows {
            rows: Vec::with_capacity(u16::try_from(count).ok()?.into()),
            sum: Sum::new(crc.try_into().ok()?, len),
            compacted: compacted.try_into().ok()?,
            ends_after: ends_after == 1,
            ..LeafRows::default()
        };
        let mut last = 0;
        for _ in 0..count {
            let RowSummary { fingerprint, main, sub, tombstone, facts } =
                RowSummary::decode(last, bytes)?;
            leaf.push(
                RowKey { main: Revision(main), sub: sub.into(), tombstone },
                fingerprint,
                facts,
            );
            last = main;
        }
        Some(leaf)
    }

    /// Bytes that begin with the whole summary at `start`.
    fn summary<'a>(&'a self, start: u64, window: &'a mut Window) -> Option<&'a [u8]> {
        if let Some(start) = start.checked_sub(self.spilled) {
            return self.bytes.get(start.try_into().ok()?..);
        }
        let [len] = varints(&mut self.read(start, LENGTH, window)?)?;
        self.read(start, len.checked_add(LENGTH)?, window)
    }

    /// `len` bytes of the scratch file, or those up to its end.
    fn read<'a>(&self, start: u64, len: u64, window: &'a mut Window) -> Option<&'a [u8]> {
        let left = self.spilled - start;
        if window.slice(start, len.min(left)).is_none() {
            window.fill(&self.scratch, start, len.max(READ_AHEAD).min(left)).ok()?;
        }
        window.slice(start, len.min(left))
    }
}

/// Makes the outline and the summaries of the bytes that pass.
pub(super) struct Summarizer<'a> {
    rows: Rows<'a>,
    cache: NameCache,
    outline: Outline,
    summaries: Summaries,
    buffer: Vec<u8>,
}

impl<'a> Summarizer<'a> {
    /// Summaries beyond `spill_at` bytes go into a file in `scratch_dir`.
    pub(super) fn new(rows: Rows<'a>, spill_at: usize, scratch_dir: Option<&Path>) -> Self {
        Self {
            rows,
            cache: NameCache::default(),
            outline: Outline::default(),
            summaries: Summaries::new(spill_at, scratch_dir),
            buffer: Vec::new(),
        }
    }

    /// `None` where it was given up.
    pub(super) fn finish(mut self) -> Option<(Db<Outline>, Summaries)> {
        self.summaries.starts.sort_unstable();
        Some((self.outline.open()?, self.summaries))
    }
}

impl Sink for Summarizer<'_> {
    fn begin(&mut self, shape: &Shape) -> Result<()> {
        self.outline.begin(shape)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.outline.push(bytes, &mut |header, node| {
            let (leaf, _) = self.rows.leaf(&mut self.cache, header.id, node);
            self.summaries.insert(header.id, &leaf, &mut self.buffer);
        });
        self.summaries.spill();
        let own = self.summaries.bytes.len() + size_of_val(self.summaries.starts.as_slice());
        if self.outline.memory().is_none_or(|outline| outline + own > MAX_BYTES) {
            (self.outline, self.summaries) = (Outline::default(), Summaries::new(0, None));
        }
        Ok(())
    }
}

/// Visits the leaves of `db`, or with summaries those of its outline.
pub(super) struct Visitor<'a, R> {
    pub(super) rows: Rows<'a>,
    pub(super) db: &'a Db<R>,
    pub(super) summaries: Option<&'a Summaries>,
}

impl<R: ReadAt> LeafVisitor for Visitor<'_, R> {
    /// Names, pages of the database, and bytes of the scratch file.
    type ThreadCache = (NameCache, Window, Window);
    type Out = Leaf;

    fn leaf(
        &self,
        (cache, window, spilled): &mut Self::ThreadCache,
        page: u64,
        node: &Node<'_>,
    ) -> (Leaf, usize) {
        let Some(summaries) = self.summaries else { return self.rows.leaf(cache, page, node) };
        let rows = match summaries.get(page, spilled) {
            Some(rows) => rows,
            None => match self.db.load(window, page, 0) {
                Ok(real) => return self.rows.leaf(cache, page, &real),
                Err(error) => LeafRows { error: Some(error), ..LeafRows::default() },
            },
        };
        let weight = rows.weight();
        (Leaf { rows, row_findings: RowFindings::default() }, weight)
    }
}
