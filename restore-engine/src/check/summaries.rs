//! Summarizes the records of a database in one streaming pass.
//!
//! Each record is kept as a summary of 22 to 28 bytes until the B+tree is known, which determines
//! the leaves that are in use and their order.

use std::marker::PhantomData;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use prost::encoding::encode_varint;

use super::structure::Outline;
use crate::Result;
use crate::disk::scratch::ScratchFile;
use crate::format::bolt::Db;
use crate::format::bolt::db::ReadWindow;
use crate::format::bolt::page::Node;
use crate::format::mvcc::RunningCrc;
use crate::scan::rows::LeafRecordSummary;
use crate::scan::table::{AnalyzerFields, KeyRecordSummary, decode_varints};
use crate::stream::intake::{DatabaseLayout, DatabaseSink};

/// The combined memory use above which the summaries and the outline are abandoned. This is enough
/// for 8 GB of pods without a scratch file. It excludes the key table and the buffers.
const MAX_SUMMARY_MEMORY_BYTES: usize = 140 << 20;

/// The minimum size of a read from the scratch file, which covers about a dozen leaves.
const SCRATCH_READ_AHEAD_BYTES: u64 = 2 << 10;
/// The maximum size of the varint that precedes each summary and holds its length.
const MAX_LENGTH_PREFIX_BYTES: u64 = 5;

/// The average record size up to which copying a leaf costs far less than summarizing it.
const DENSE_RECORD_BYTES: u64 = 512;
/// The size of the leaves that threads share at once. Less would not repay the start of a thread.
const DENSE_BATCH_BYTES: usize = 4 << 20;

/// The encoded summaries of the leaves that have no findings, each prefixed with its length.
pub(crate) struct LeafSummaries<F> {
    /// The page number and byte offset of each summary, sorted by page number once the stream ends.
    offsets: Vec<(u32, u32)>,
    /// The file that holds the first `spilled_bytes` bytes of the summaries.
    scratch: ScratchFile,
    spilled_bytes: u64,
    /// The summaries that have not been spilled to the scratch file.
    unspilled_summaries: Vec<u8>,
    /// The number of bytes in memory above which the summaries are spilled to the scratch file.
    spill_threshold: usize,
    fields: PhantomData<F>,
}

impl<F: AnalyzerFields> LeafSummaries<F> {
    fn new(spill_threshold: usize, scratch_dir: Option<&Path>) -> Self {
        let scratch = ScratchFile::new(scratch_dir);
        Self {
            offsets: Vec::new(),
            scratch,
            spilled_bytes: 0,
            unspilled_summaries: Vec::new(),
            spill_threshold,
            fields: PhantomData,
        }
    }

    /// Takes over the summaries of `encoder`.
    fn take_from(&mut self, encoder: &mut SummaryEncoder<'_, F>) {
        let start = self.spilled_bytes + self.unspilled_summaries.len() as u64;
        for (page, offset) in encoder.offsets.drain(..) {
            if let Ok(offset) = u32::try_from(start + offset as u64) {
                self.offsets.push((page, offset));
            }
        }
        self.unspilled_summaries.append(&mut encoder.summaries);
    }

    /// Moves the summaries from memory to the scratch file if they exceed the spill threshold.
    fn spill_if_needed(&mut self) {
        if self.unspilled_summaries.len() <= self.spill_threshold {
            return;
        }

        if self.scratch.append(&self.unspilled_summaries).is_some() {
            self.spilled_bytes += self.unspilled_summaries.len() as u64;
            self.unspilled_summaries.clear();
        } else {
            self.spill_threshold = usize::MAX;
        }
    }

    /// Returns the summary of a leaf, or `None` if there is none or the scratch file cannot be
    /// read. The caller then reads the leaf itself.
    pub(crate) fn get(&self, page: u64, window: &mut ReadWindow) -> Option<LeafRecordSummary<F>> {
        let index = self.offsets.binary_search_by_key(&page, |(page, _)| (*page).into()).ok()?;
        let bytes = &mut self.summary_bytes_at(self.offsets.get(index)?.1.into(), window)?;
        let [_, crc, len, compacted_rows, has_later_rows, count] = decode_varints(bytes)?;

        let mut leaf = LeafRecordSummary {
            records: Vec::with_capacity(u16::try_from(count).ok()?.into()),
            checksum: RunningCrc::new(crc.try_into().ok()?, len),
            compacted_record_count: compacted_rows.try_into().ok()?,
            has_records_past_bound: has_later_rows == 1,
            ..LeafRecordSummary::default()
        };

        let mut previous_revision = 0;
        for _ in 0..count {
            let record = KeyRecordSummary::<F>::decode(previous_revision, bytes)?;
            leaf.push(record.row_key(), record.fingerprint, record.analyzer_fields);
            previous_revision = record.main_revision;
        }
        for _ in 0..compacted_rows {
            let (crc, rest) = bytes.split_first_chunk()?;
            *bytes = rest;
            let [len] = decode_varints(bytes)?;
            leaf.partial_checksums.push((u32::from_le_bytes(*crc), len.try_into().ok()?));
        }
        Some(leaf)
    }

    /// Returns a slice that starts with the complete summary at offset `start`.
    fn summary_bytes_at<'a>(&'a self, start: u64, window: &'a mut ReadWindow) -> Option<&'a [u8]> {
        if let Some(start) = start.checked_sub(self.spilled_bytes) {
            return self.unspilled_summaries.get(start.try_into().ok()?..);
        }
        let [len] =
            decode_varints(&mut self.read_spilled(start, MAX_LENGTH_PREFIX_BYTES, window)?)?;
        self.read_spilled(start, len.checked_add(MAX_LENGTH_PREFIX_BYTES)?, window)
    }

    /// Reads `len` bytes from the scratch file, or fewer if the file ends first.
    fn read_spilled<'a>(
        &self,
        start: u64,
        len: u64,
        window: &'a mut ReadWindow,
    ) -> Option<&'a [u8]> {
        let remaining = self.spilled_bytes - start;
        if window.slice(start, len.min(remaining)).is_none() {
            window
                .fill(&self.scratch, start, len.max(SCRATCH_READ_AHEAD_BYTES).min(remaining))
                .ok()?;
        }
        window.slice(start, len.min(remaining))
    }
}

/// A callback that returns the summary of a leaf, or `None` if the leaf must be read again later.
pub(crate) type Summarize<'a, F> =
    dyn FnMut(u64, &Node<'_>) -> Option<LeafRecordSummary<F>> + Send + 'a;

/// Summarizes leaves on one thread.
struct SummaryEncoder<'a, F> {
    summarize: Box<Summarize<'a, F>>,
    /// The page number of each summary, and its offset in `summaries`.
    offsets: Vec<(u32, usize)>,
    summaries: Vec<u8>,
    buffer: Vec<u8>,
}

impl<F: AnalyzerFields> SummaryEncoder<'_, F> {
    /// Adds the summary of a leaf, unless the leaf has an error or cannot be represented exactly.
    fn add(&mut self, page: u64, node: &Node<'_>) {
        let (Some(leaf), Ok(page)) = ((self.summarize)(page, node), u32::try_from(page)) else {
            return;
        };
        let is_exact = leaf.records.iter().all(|row| row.sub_revision < u32::MAX);
        if leaf.error.is_some() || !is_exact {
            return;
        }

        let buffer = &mut self.buffer;
        buffer.clear();
        let header = [
            leaf.checksum.crc().into(),
            leaf.checksum.len(),
            leaf.compacted_record_count.into(),
            leaf.has_records_past_bound.into(),
            leaf.records.len() as u64,
        ];
        header.into_iter().for_each(|number| encode_varint(number, buffer));

        let mut previous_revision = 0;
        for row in &leaf.records {
            row.encode(std::mem::replace(&mut previous_revision, row.main_revision), buffer);
        }

        for (crc, len) in &leaf.partial_checksums {
            buffer.extend(crc.to_le_bytes());
            encode_varint((*len).into(), buffer);
        }

        self.offsets.push((page, self.summaries.len()));
        encode_varint(buffer.len() as u64, &mut self.summaries);
        self.summaries.extend_from_slice(buffer);
    }
}

/// Copies of leaves with many small records, which are worth sharing between threads.
#[derive(Default)]
struct DenseLeaves {
    /// The page number of each leaf, and its range in `bytes`.
    ranges: Vec<(u64, Range<usize>)>,
    bytes: Vec<u8>,
}

impl DenseLeaves {
    fn push(&mut self, page: u64, node: &Node<'_>) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(node.bytes());
        self.ranges.push((page, start..self.bytes.len()));
    }

    /// Summarizes and removes the leaves, with one thread for each encoder.
    fn summarize<F: AnalyzerFields>(&mut self, encoders: &mut [SummaryEncoder<'_, F>]) {
        let next = AtomicUsize::new(0);
        let work = |encoder: &mut SummaryEncoder<'_, F>| {
            while let Some((page, range)) = self.ranges.get(next.fetch_add(1, Relaxed)) {
                if let Some(Ok(node)) = self.bytes.get(range.clone()).map(Node::parse) {
                    encoder.add(*page, &node);
                }
            }
        };

        let Some((own, others)) = encoders.split_first_mut() else { return };
        std::thread::scope(|scope| {
            if self.bytes.len() >= DENSE_BATCH_BYTES {
                for encoder in others {
                    scope.spawn(|| work(encoder));
                }
            }
            work(own);
        });
        self.ranges.clear();
        self.bytes.clear();
    }
}

/// A sink that builds the outline and the leaf summaries from a stream of database bytes.
pub(crate) struct LeafSummarySink<'a, F> {
    encoders: Vec<SummaryEncoder<'a, F>>,
    dense_leaves: DenseLeaves,
    outline: Outline,
    summaries: LeafSummaries<F>,
}

impl<'a, F: AnalyzerFields> LeafSummarySink<'a, F> {
    /// Creates a sink with one thread for each of the `summarizers`. It spills to a file in
    /// `scratch_dir` when the summaries exceed `spill_threshold` bytes.
    pub(crate) fn new(
        summarizers: impl Iterator<Item = Box<Summarize<'a, F>>>,
        spill_threshold: usize,
        scratch_dir: Option<&Path>,
    ) -> Self {
        let new_encoder = |summarize| SummaryEncoder {
            summarize,
            offsets: Vec::new(),
            summaries: Vec::new(),
            buffer: Vec::new(),
        };
        Self {
            encoders: summarizers.map(new_encoder).collect(),
            dense_leaves: DenseLeaves::default(),
            outline: Outline::default(),
            summaries: LeafSummaries::new(spill_threshold, scratch_dir),
        }
    }

    /// Returns the outline as a database together with the summaries, or `None` if they were
    /// abandoned.
    pub(crate) fn finish(mut self) -> Option<(Db<Outline>, LeafSummaries<F>)> {
        self.dense_leaves.summarize(&mut self.encoders);
        self.collect_summaries();
        self.summaries.offsets.sort_unstable();
        Some((self.outline.into_database()?, self.summaries))
    }

    fn collect_summaries(&mut self) {
        for encoder in &mut self.encoders {
            self.summaries.take_from(encoder);
        }
        self.summaries.spill_if_needed();
    }
}

impl<F: AnalyzerFields> DatabaseSink for LeafSummarySink<'_, F> {
    fn begin(&mut self, shape: &DatabaseLayout) -> Result<()> {
        self.outline.begin(shape)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.outline.push_pages(bytes, &mut |header, node| {
            let is_dense = node.size() <= u64::from(node.count()) * DENSE_RECORD_BYTES;
            if is_dense {
                self.dense_leaves.push(header.id, node);
            } else if let Some(encoder) = self.encoders.first_mut() {
                encoder.add(header.id, node);
            }

            if self.dense_leaves.bytes.len() >= DENSE_BATCH_BYTES {
                self.dense_leaves.summarize(&mut self.encoders);
            }
        });
        self.collect_summaries();

        let summary_bytes = self.summaries.unspilled_summaries.len()
            + size_of_val(self.summaries.offsets.as_slice());
        let outline_bytes = self.outline.memory_bytes();
        if outline_bytes.is_none_or(|bytes| bytes + summary_bytes > MAX_SUMMARY_MEMORY_BYTES) {
            self.outline = Outline::default();
            self.summaries = LeafSummaries::new(0, None);
        }
        Ok(())
    }
}
