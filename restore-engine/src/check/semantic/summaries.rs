//! The rows of a database, checked while its bytes pass once, and kept in some 22 bytes each until
//! the tree says which of them count, and in which order.

use etcdr_schemas::{ReadAt, Revision};
use prost::encoding::{decode_varint, encode_varint};

use super::row::{HistoryFacts, Leaf, NameCache, RowFindings, Rows};
use crate::Result;
use crate::check::structure::Outline;
use crate::format::bolt::Db;
use crate::format::bolt::db::Window;
use crate::format::bolt::page::Node;
use crate::format::bolt::page_reader::LeafVisitor;
use crate::format::mvcc::{RowKey, Sum};
use crate::scan::fingerprint::Fingerprint;
use crate::scan::rows::LeafRows;
use crate::scan::table::{Numbers, RowFacts as _};
use crate::stream::intake::{Shape, Sink};

/// Memory of them and the outline after which both are given up: 8 GB of pods. The table of keys
/// and the buffers come on top.
const MAX_BYTES: usize = 140 << 20;

/// What is kept of the leaves that have no finding.
#[derive(Default)]
pub(super) struct Summaries {
    /// The page of each, ascending, and where it begins in `bytes`.
    starts: Vec<(u32, u32)>,
    bytes: Vec<u8>,
}

impl Summaries {
    fn insert(&mut self, page: u64, Leaf { rows: leaf, row_findings }: &Leaf) -> Option<()> {
        let start = (page.try_into().ok()?, self.bytes.len().try_into().ok()?);
        let is_exact = leaf.rows.iter().all(|row| row.sub < u32::MAX);
        if leaf.error.is_some() || !row_findings.is_empty() || !is_exact {
            return None;
        }
        self.starts.push(start);
        let (out, mut last) = (&mut self.bytes, 0);
        let head = [
            leaf.sum.crc().into(),
            leaf.sum.len(),
            leaf.compacted.into(),
            leaf.ends_after.into(),
            leaf.rows.len() as u64,
        ];
        head.into_iter().for_each(|number| encode_varint(number, out));
        for row in &leaf.rows {
            let Numbers { create, version, size, labels } = row.facts.numbers();
            let numbers = [
                row.main.wrapping_sub(last).cast_unsigned(),
                u64::from(row.sub) << 1 | u64::from(row.tombstone),
                row.main.wrapping_sub(create).cast_unsigned(),
                version.cast_unsigned(),
                size.into(),
                labels,
            ];
            numbers.into_iter().for_each(|number| encode_varint(number, out));
            out.extend(row.fingerprint.to_bytes());
            last = row.main;
        }
        Some(())
    }

    fn get(&self, page: u64) -> Option<LeafRows<HistoryFacts>> {
        let at = self.starts.binary_search_by_key(&page, |(page, _)| (*page).into()).ok()?;
        let bytes = &mut self.bytes.get(self.starts.get(at)?.1 as usize..)?;
        let [crc, len, compacted, ends_after, count] = varints(bytes)?;
        let mut leaf = LeafRows {
            rows: Vec::with_capacity(count.try_into().ok()?),
            sum: Sum::new(crc.try_into().ok()?, len),
            compacted: compacted.try_into().ok()?,
            ends_after: ends_after == 1,
            ..LeafRows::default()
        };
        let mut main = 0i64;
        for _ in 0..count {
            let [step, sub, age, version, size, labels] = varints(bytes)?;
            main = main.wrapping_add(step.cast_signed());
            let key = RowKey {
                main: Revision(main),
                sub: (sub >> 1).cast_signed(),
                tombstone: sub & 1 == 1,
            };
            let numbers = Numbers {
                create: main.wrapping_sub(age.cast_signed()),
                version: version.cast_signed(),
                size: size.try_into().ok()?,
                labels,
            };
            let (fingerprint, rest) = bytes.split_first_chunk()?;
            leaf.push(key, Fingerprint::from_bytes(*fingerprint), HistoryFacts::of(numbers));
            *bytes = rest;
        }
        Some(leaf)
    }
}

fn varints<const N: usize>(bytes: &mut &[u8]) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = decode_varint(bytes).ok()?;
    }
    Some(numbers)
}

/// Makes the outline and the summaries of the bytes that pass.
pub(super) struct Summarizer<'a> {
    rows: Rows<'a>,
    cache: NameCache,
    outline: Outline,
    summaries: Summaries,
}

impl<'a> Summarizer<'a> {
    pub(super) fn new(rows: Rows<'a>) -> Self {
        Self {
            rows,
            cache: NameCache::default(),
            outline: Outline::default(),
            summaries: Summaries::default(),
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
            self.summaries.insert(header.id, &leaf);
        });
        let own = self.summaries.bytes.len() + size_of_val(self.summaries.starts.as_slice());
        if self.outline.memory().is_none_or(|outline| outline + own > MAX_BYTES) {
            (self.outline, self.summaries) = Default::default();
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
    type ThreadCache = (NameCache, Window);
    type Out = Leaf;

    fn leaf(
        &self,
        (cache, window): &mut Self::ThreadCache,
        page: u64,
        node: &Node<'_>,
    ) -> (Leaf, usize) {
        let Some(summaries) = self.summaries else { return self.rows.leaf(cache, page, node) };
        let rows = match summaries.get(page) {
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
