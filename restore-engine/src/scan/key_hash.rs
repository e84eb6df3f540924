//! Computes HashKV by combining the checksums of leaf pages, excluding superseded records.

use std::ops::ControlFlow;

use etcdr_schemas::{NoProgress, ReadAt};

use super::keys::{KeyHistoryAnalyzer, LastRecordTracker};
use super::rows::{
    LeafRecordSummary, ScanRevisionBounds, check_revision_order, invalid_key_record_error,
};
use crate::format::bolt::page::{LeafElement, Node};
use crate::format::bolt::page_reader::{LeafVisitor, PageReader, walk_leaves};
use crate::format::bolt::{Bucket, Db, Problem, Root};
use crate::format::buckets;
use crate::format::mvcc::{CrcCombiner, RowKey, RunningCrc};
use crate::{Error, Result};

/// The compact revision that etcd reports for a database that has never been compacted.
pub(crate) const NEVER_COMPACTED: i64 = -1;
/// The maximum number of leaf checksums kept in memory. Each takes 16 bytes, and the limit covers a
/// typical database of 16 GiB. Above it, all leaves are read again.
const MAX_LEAF_CHECKSUMS: usize = 4 << 20;
/// The number of leaf checksums allocated at a time. A single vector that doubles would need up to
/// three times the size of its contents.
const LEAF_CHECKSUMS_PER_CHUNK: usize = 4096;

/// A callback that returns the summary of a leaf, given its page number.
pub(crate) type StoredSummary<'a, F> = dyn FnMut(u64) -> Option<LeafRecordSummary<F>> + 'a;

/// The checksum of a leaf page that has records at or below the compact revision.
#[derive(Debug, Clone, Copy)]
struct LeafChecksum {
    page: u32,
    /// The number of records at or below the compact revision.
    compacted_record_count: u16,
    crc: u32,
    len: u32,
}

impl LeafChecksum {
    /// Returns `None` if the page number or the leaf is larger than any that etcd writes.
    fn from_leaf<F>(page: u64, leaf: &LeafRecordSummary<F>) -> Option<Self> {
        Some(Self {
            page: page.try_into().ok()?,
            compacted_record_count: leaf.compacted_record_count.try_into().ok()?,
            crc: leaf.checksum.crc(),
            len: leaf.checksum.len().try_into().ok()?,
        })
    }

    const fn to_running_crc(self) -> RunningCrc {
        RunningCrc::new(self.crc, self.len as u64)
    }
}

/// A list of leaf checksums in revision order, allocated in chunks.
#[derive(Debug, Default)]
struct LeafChecksumList(Vec<Vec<LeafChecksum>>);

impl LeafChecksumList {
    /// Appends a checksum. Returns `false` if the list is full.
    fn push(&mut self, leaf: LeafChecksum) -> bool {
        if self.0.last().is_none_or(|chunk| chunk.len() == LEAF_CHECKSUMS_PER_CHUNK) {
            if self.0.len() == MAX_LEAF_CHECKSUMS / LEAF_CHECKSUMS_PER_CHUNK {
                return false;
            }
            self.0.push(Vec::with_capacity(LEAF_CHECKSUMS_PER_CHUNK));
        }
        self.0.last_mut().map(|chunk| chunk.push(leaf)).is_some()
    }

    fn iter(&self) -> impl Iterator<Item = LeafChecksum> {
        self.0.iter().flatten().copied()
    }
}

/// Computes HashKV from leaf pages, which it receives in revision order in one or more passes.
pub(crate) struct MultiPassHashKv<A: KeyHistoryAnalyzer> {
    key_tracker: LastRecordTracker<A>,
    scan_bounds: ScanRevisionBounds,
    workers: usize,
    crc_combiner: CrcCombiner,
    is_first_pass: bool,
    /// The last record seen so far in the current pass.
    last_record_in_pass: Option<RowKey>,
    /// The total number of records, which is final after the first pass.
    record_count: u64,
    /// The record with the highest revision, which is set at the end of the first pass.
    final_record: Option<RowKey>,
    /// The checksums of the leaves that may contain superseded records, or `None` if there are too
    /// many.
    compacted_leaves: Option<LeafChecksumList>,
    /// The number of records at or below the compact revision.
    compacted_record_count: u64,
    /// The checksum of the leaves that lie entirely after the compact revision.
    uncompacted_checksum: RunningCrc,
    /// The checksum of all leaves.
    total_checksum: RunningCrc,
}

impl<A: KeyHistoryAnalyzer> MultiPassHashKv<A> {
    pub(crate) fn new(
        key_tracker: LastRecordTracker<A>,
        scan_bounds: ScanRevisionBounds,
        workers: usize,
    ) -> Self {
        Self {
            key_tracker,
            scan_bounds,
            workers,
            crc_combiner: CrcCombiner::new(),
            is_first_pass: true,
            last_record_in_pass: None,
            record_count: 0,
            final_record: None,
            compacted_leaves: Some(LeafChecksumList::default()),
            compacted_record_count: 0,
            uncompacted_checksum: RunningCrc::default(),
            total_checksum: RunningCrc::default(),
        }
    }

    /// Adds the next leaves in revision order, each with its page number.
    pub(crate) fn add_leaves(
        &mut self,
        leaves: &[(u64, LeafRecordSummary<A::Facts>)],
    ) -> Result<()> {
        for (page, leaf) in leaves {
            if let Some((first, last)) = leaf.revision_range {
                check_revision_order(self.last_record_in_pass, first)?;
                self.last_record_in_pass = Some(last);
            }
            if self.is_first_pass {
                self.add_leaf_checksum(*page, leaf);
                self.record_count += leaf.records.len() as u64;
            }
        }

        let row_lists: Vec<_> = leaves.iter().map(|(_, leaf)| leaf.records.as_slice()).collect();
        self.key_tracker.add_records(&row_lists, self.workers)
    }

    fn add_leaf_checksum<F>(&mut self, page: u64, leaf: &LeafRecordSummary<F>) {
        self.total_checksum = self.crc_combiner.combine(self.total_checksum, leaf.checksum);
        if leaf.compacted_record_count == 0 {
            self.uncompacted_checksum =
                self.crc_combiner.combine(self.uncompacted_checksum, leaf.checksum);
            return;
        }

        self.compacted_record_count += u64::from(leaf.compacted_record_count);
        let is_stored = match (&mut self.compacted_leaves, LeafChecksum::from_leaf(page, leaf)) {
            (Some(leaves), Some(sum)) => leaves.push(sum),
            _ => false,
        };
        if !is_stored {
            self.compacted_leaves = None;
        }
    }

    /// Ends a pass over all leaves. Returns `true` if another pass is needed.
    pub(crate) fn end_pass(&mut self) -> Result<bool> {
        self.is_first_pass = false;
        self.final_record = self.final_record.or(self.last_record_in_pass.take());
        self.last_record_in_pass = None;
        self.key_tracker.end_pass(self.workers)
    }

    /// Returns the last record seen so far in the current pass.
    pub(crate) const fn last_record_in_pass(&self) -> Option<RowKey> {
        self.last_record_in_pass
    }

    /// Returns the number of live keys, including the empty key.
    pub(crate) fn live_key_count(&self) -> u64 {
        self.key_tracker.live_key_count()
    }

    /// Returns the number of records scanned.
    pub(crate) const fn record_count(&self) -> u64 {
        self.record_count
    }

    /// Returns the scanned record with the highest revision.
    pub(crate) const fn final_record(&self) -> Option<RowKey> {
        self.final_record
    }

    /// Returns the checksum of all records in the scan extent, including superseded ones.
    pub(crate) const fn total_checksum(&self) -> RunningCrc {
        self.total_checksum
    }

    /// Returns `true` if the record at `index` is the newest record of a live key. The result is
    /// only valid for records up to [`super::keys::LiveRecordLimits::max_record_revision`].
    pub(crate) fn is_newest(&self, index: u32) -> bool {
        self.key_tracker.is_newest(index)
    }

    pub(crate) fn into_analyzer_results(self) -> A::Tally {
        self.key_tracker.into_analyzer_results()
    }

    /// Computes HashKV after the last pass. Leaves with superseded records are read again, unless
    /// `stored_summary` still has them.
    pub(crate) fn compute_hash<R: ReadAt>(
        &self,
        db: &Db<R>,
        bucket: &Bucket,
        stored_summary: &mut StoredSummary<'_, A::Facts>,
    ) -> Result<u32> {
        let mut sum = RunningCrc::default();
        sum.update(buckets::KEY);

        if self.compacted_record_count > 0 {
            let filter = HashKvRecordFilter {
                has_live_keys: self.key_tracker.live_key_count() > 0,
                hasher: self,
            };
            let compacted_sum = match (&self.compacted_leaves, &bucket.root) {
                (Some(leaves), Root::Page(_)) => {
                    filter.combine_stored_checksums(db, leaves, stored_summary)?
                }
                _ => filter.checksum_by_rescanning(db, bucket)?,
            };
            sum = self.crc_combiner.combine(sum, compacted_sum);
        }

        Ok(self.crc_combiner.combine(sum, self.uncompacted_checksum).crc())
    }
}

/// Computes the checksum of the compacted leaves over only the records that HashKV includes.
struct HashKvRecordFilter<'a, A: KeyHistoryAnalyzer> {
    hasher: &'a MultiPassHashKv<A>,
    /// Whether any key is live. Without a live key, no record is treated as superseded.
    has_live_keys: bool,
}

/// Returns `true` if HashKV includes the record. `is_superseded` is only called for records at or
/// below the compact revision.
pub(crate) fn is_included_in_hash_kv(
    extent: ScanRevisionBounds,
    row: RowKey,
    is_superseded: impl FnOnce() -> bool,
) -> bool {
    if row.main.0 > extent.compact_revision {
        return row.main <= extent.revision;
    }
    !(is_superseded() || row.main.0 == extent.compact_revision && row.tombstone)
}

impl<A: KeyHistoryAnalyzer> HashKvRecordFilter<'_, A> {
    fn includes_record(&self, index: u32, row: RowKey) -> bool {
        let is_superseded = || self.has_live_keys && !self.hasher.key_tracker.is_newest(index);
        is_included_in_hash_kv(self.hasher.scan_bounds, row, is_superseded)
    }

    /// Combines the stored leaf checksums. Only leaves that may contain excluded records are read
    /// again.
    fn combine_stored_checksums<R: ReadAt>(
        &self,
        db: &Db<R>,
        leaves: &LeafChecksumList,
        stored_summary: &mut StoredSummary<'_, A::Facts>,
    ) -> Result<RunningCrc> {
        let mut summarized_sums = Vec::new();
        let mut leaves_to_reread = Vec::new();
        let mut first_index = 0u32;
        for leaf in leaves.iter() {
            let indexes =
                first_index..first_index.saturating_add(leaf.compacted_record_count.into());
            if !self.has_live_keys
                || indexes.clone().any(|index| !self.hasher.key_tracker.is_newest(index))
            {
                let page = u64::from(leaf.page);
                match stored_summary(page) {
                    Some(it) => {
                        summarized_sums.push((page, self.summary_checksum(first_index, &it)));
                    }
                    None => leaves_to_reread.push((page, first_index)),
                }
            }
            first_index = indexes.end;
        }

        let reread_sums = self.reread_leaves(db, &leaves_to_reread)?;
        let mut filtered_sums = [summarized_sums, reread_sums].map(|it| it.into_iter().peekable());
        let mut total = RunningCrc::default();
        for leaf in leaves.iter() {
            let filtered = filtered_sums
                .iter_mut()
                .find_map(|sums| sums.next_if(|(page, _)| *page == u64::from(leaf.page)));
            let sum = filtered.map_or(leaf.to_running_crc(), |(_, sum)| sum);
            total = self.hasher.crc_combiner.combine(total, sum);
        }
        Ok(total)
    }

    /// Like [`Self::leaf_checksum`], but from the summary of the leaf.
    fn summary_checksum(&self, first_index: u32, leaf: &LeafRecordSummary<A::Facts>) -> RunningCrc {
        let combiner = &self.hasher.crc_combiner;
        let mut sum = RunningCrc::default();
        let mut previous = RunningCrc::default();
        let records = (first_index..=u32::MAX).zip(&leaf.records);
        for ((index, record), (crc, len)) in records.zip(&leaf.partial_checksums) {
            let partial = RunningCrc::new(*crc, u64::from(*len));
            if self.includes_record(index, record.row_key()) {
                sum = combiner.combine(sum, combiner.strip_prefix(partial, previous));
            }
            previous = partial;
        }
        // The remaining records follow the compact revision.
        combiner.combine(sum, combiner.strip_prefix(leaf.checksum, previous))
    }

    /// Reads leaves again, and returns the page number and filtered checksum of each. A leaf is
    /// given as its page number and the index of its first record.
    fn reread_leaves<R: ReadAt>(
        &self,
        db: &Db<R>,
        leaves: &[(u64, u32)],
    ) -> Result<Vec<(u64, RunningCrc)>> {
        let reader = PageReader::new(db, self.hasher.workers, &NoProgress);
        let pages: Vec<u64> = leaves.iter().map(|(page, _)| *page).collect();

        let mut sums = Vec::with_capacity(pages.len());
        while sums.len() < pages.len() {
            let offset = sums.len();
            let remaining = pages.get(offset..).unwrap_or_default();
            let results =
                reader.read_pages(remaining, &|(): &mut (), position, node: &Node<'_>| {
                    let first_index = leaves.get(offset + position).map_or(0, |(_, index)| *index);
                    (self.leaf_checksum(first_index, node), 0)
                })?;

            for (page, result) in remaining.iter().zip(results.values) {
                let sum =
                    result.and_then(|sum| sum).map_err(|problem| db.page_error(*page, problem))?;
                sums.push((*page, sum));
            }
        }
        Ok(sums)
    }

    /// Computes the checksum of the records in one leaf that HashKV includes.
    fn leaf_checksum(&self, first_index: u32, node: &Node<'_>) -> Result<RunningCrc, Problem> {
        let mut sum = RunningCrc::default();
        for (position, element) in (0u16..).zip(node.rows()) {
            let element = element?;
            let row = RowKey::parse(element.key).ok_or(Problem::Revision(position))?;
            if self.includes_record(first_index.saturating_add(u32::from(position)), row) {
                sum.update(element.key);
                sum.update(element.value);
            }
        }
        Ok(sum)
    }

    /// Reads every leaf with records at or below the compact revision again, and returns their
    /// filtered checksum.
    fn checksum_by_rescanning<R: ReadAt>(&self, db: &Db<R>, bucket: &Bucket) -> Result<RunningCrc> {
        let mut index = 0u32;
        let mut total = RunningCrc::default();

        walk_leaves(db, bucket, self.hasher.workers, &RecordChecksumVisitor, &mut |leaves| {
            for (_, rows) in leaves {
                let rows = rows?;
                // The remaining leaves are already included in `uncompacted_checksum`.
                if rows
                    .first()
                    .is_some_and(|(key, _)| key.main.0 > self.hasher.scan_bounds.compact_revision)
                {
                    return Ok(ControlFlow::Break(()));
                }

                for (key, sum) in rows {
                    if self.includes_record(index, key) {
                        total = self.hasher.crc_combiner.combine(total, sum);
                    }
                    index = index.saturating_add(1);
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(total)
    }
}

/// Computes a separate checksum for each record, because the index of a record is not known until
/// the preceding leaves have been read.
struct RecordChecksumVisitor;

impl LeafVisitor for RecordChecksumVisitor {
    type ThreadCache = ();
    type Out = Result<Vec<(RowKey, RunningCrc)>>;

    fn visit_leaf(&self, (): &mut (), page: u64, node: &Node<'_>) -> (Self::Out, usize) {
        let sum_row = |element: Result<LeafElement<'_>, Problem>| {
            let element = element.map_err(|problem| Error::Page { page, offset: 0, problem })?;
            let key = RowKey::parse(element.key).ok_or_else(|| {
                invalid_key_record_error(element.key, "the key is not a valid revision")
            })?;

            let mut sum = RunningCrc::default();
            sum.update(element.key);
            sum.update(element.value);
            Ok((key, sum))
        };

        let rows: Result<Vec<_>> = node.rows().map(sum_row).collect();
        let heap_bytes =
            rows.as_ref().map_or(0, |rows| rows.len() * size_of::<(RowKey, RunningCrc)>());
        (rows, heap_bytes)
    }
}
