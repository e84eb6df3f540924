//! Tracks the latest record of every key during a scan, in bounded memory.
//!
//! A table maps the fingerprint of each key to its last record. The table has 64 shards, so that
//! threads can share the work; each record belongs to exactly one shard. When a shard is full, it
//! spills further records to a scratch file. The spilled records are processed at the end of the
//! pass, one shard at a time. Without a scratch file, a full shard keeps half of its keys and
//! defers the other half to another pass. In addition to the table, a scan needs one bit per
//! record.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use etcdr_schemas::ReadAt as _;
use prost::encoding::encode_varint;

use super::fingerprint::{KeyPartition, SHARD_COUNT};
use super::table::{ENTRY_BYTES, LastRowTable, RowFacts, decode_varints};
use crate::disk::scratch::ScratchFile;
use crate::format::bolt::page_reader::run_on_threads;
use crate::{Error, Result};

pub(crate) use super::table::{LastRow, RowSummary};

/// The minimum number of records in a batch for which a second thread is worthwhile.
const MIN_PARALLEL_ROWS: usize = 4096;

/// The number of keys at which a shard starts to spill to the scratch file, even if its capacity is
/// higher. Across all shards, this is 900,000 keys and 37 MiB.
const SPILL_THRESHOLD_KEYS: usize = (1 << 14) / 8 * 7 - 1;
/// The factor by which a shard's capacity grows while it processes its backlog, which only one
/// shard does at a time. Across all shards, this allows 29 million keys.
const BACKLOG_CAPACITY_FACTOR: usize = 32;
/// The size at which a shard writes its buffered records to the scratch file.
const BACKLOG_BLOCK_BYTES: usize = 32 << 10;

/// A check that receives the records of each key in revision order.
pub(crate) trait RowAnalyzer: Sync {
    /// The data that the analyzer needs from each record.
    type Facts: RowFacts;
    /// The results that the analyzer accumulates.
    type Tally: Default + Send + Sync;
    /// Whether the results for a key are valid only if all of its records were seen in one pass.
    const NEEDS_ALL_ROWS: bool;

    /// Analyzes a record, given the previous record of the same key.
    fn visit_row(
        &self,
        tally: &mut Self::Tally,
        previous: Option<&LastRow<Self::Facts>>,
        row: &RowSummary<Self::Facts>,
    );

    /// Returns `true` if [`visit_row`](Self::visit_row) has recorded nothing in `tally` that a
    /// later pass would record again.
    fn has_no_findings(&self, tally: &Self::Tally) -> bool;

    /// Analyzes the last record of a key, after all of its records have been visited.
    fn finish_key(&self, tally: &mut Self::Tally, last: &LastRow<Self::Facts>);

    /// Adds the results in `other` to `total`.
    fn merge(&self, total: &mut Self::Tally, other: Self::Tally);
}

/// An analyzer that does nothing, for scans that only need the newest record of each key.
#[derive(Debug)]
pub(crate) struct NoAnalyzer;

impl RowAnalyzer for NoAnalyzer {
    type Facts = ();
    type Tally = ();
    const NEEDS_ALL_ROWS: bool = false;

    fn visit_row(&self, (): &mut (), _: Option<&LastRow<()>>, _: &RowSummary<()>) {}

    fn has_no_findings(&self, (): &()) -> bool {
        true
    }

    fn finish_key(&self, (): &mut (), _: &LastRow<()>) {}

    fn merge(&self, (): &mut (), (): ()) {}
}

/// The revision limits that determine which records a scan marks as the newest of their key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MarkLimits {
    /// The revision as of which a record must be the newest of its key in order to be marked.
    pub(crate) newest_as_of: i64,
    /// The highest revision of a record that can be marked as the newest of its key.
    pub(crate) mark_up_to: i64,
}

/// A sharded table that tracks the last record of every key and passes the records to an analyzer.
pub(crate) struct KeyTracker<A: RowAnalyzer> {
    analyzer: A,
    marks: MarkLimits,
    /// The maximum number of table slots per shard.
    capacity: usize,
    shards: Vec<Shard<A>>,
    /// One bit per record, which is set if the record is the newest of a live key.
    newest_bits: Vec<AtomicU64>,
    scratch: ScratchFile,
    /// The index of the next record in the current pass.
    next_index: u32,
}

/// The keys whose fingerprints select the same shard. Only one thread uses a shard at a time.
struct Shard<A: RowAnalyzer> {
    table: LastRowTable<A::Facts>,
    /// The partition of keys handled in the current pass, or `None` if all keys are done.
    part: Option<KeyPartition>,
    /// The partitions of keys left for later passes.
    deferred_parts: Vec<KeyPartition>,
    /// The records of the current pass that have not been inserted into the table yet.
    backlog: Option<Backlog>,
    /// Whether a write to the scratch file failed for lack of space.
    is_scratch_full: bool,
    /// Whether the results of the current pass cover all records of the keys in the table.
    has_all_rows: bool,
    live_keys: u64,
    tally: A::Tally,
    /// The number of live keys counted in completed passes.
    completed_live_keys: u64,
    /// The analyzer's results from completed passes.
    completed_tally: A::Tally,
}

/// The encoded records that a full shard has spilled, in revision order.
#[derive(Default)]
struct Backlog {
    /// The offset and length of each block in the scratch file.
    blocks: Vec<(u64, usize)>,
    /// The records that follow the last block and are still in memory.
    buffer: Vec<u8>,
}

impl<A: RowAnalyzer> KeyTracker<A> {
    /// Creates a tracker whose shards use at most `max_table_bytes` of memory in total.
    pub(crate) fn new(
        analyzer: A,
        marks: MarkLimits,
        max_table_bytes: usize,
        scratch_dir: Option<&Path>,
    ) -> Self {
        // A hash map grows when it is 7/8 full, so the capacity stays just below that.
        let slots = max_table_bytes / SHARD_COUNT / ENTRY_BYTES;
        let capacity = (1usize << slots.max(16).ilog2()) / 8 * 7 - 1;
        Self::with_capacity(analyzer, marks, capacity, ScratchFile::new(scratch_dir))
    }

    fn with_capacity(
        analyzer: A,
        marks: MarkLimits,
        capacity: usize,
        scratch: ScratchFile,
    ) -> Self {
        let new_shard = |_| Shard {
            table: LastRowTable::default(),
            part: Some(KeyPartition::ALL),
            deferred_parts: Vec::new(),
            backlog: None,
            is_scratch_full: false,
            has_all_rows: true,
            live_keys: 0,
            tally: A::Tally::default(),
            completed_live_keys: 0,
            completed_tally: A::Tally::default(),
        };

        let shards = (0..SHARD_COUNT).map(new_shard).collect();
        Self { analyzer, marks, capacity, shards, newest_bits: Vec::new(), scratch, next_index: 0 }
    }

    /// Adds the next records, which are given as consecutive slices in revision order.
    pub(crate) fn add_rows(
        &mut self,
        row_lists: &[&[RowSummary<A::Facts>]],
        workers: usize,
    ) -> Result<()> {
        let row_count: usize = row_lists.iter().map(|rows| rows.len()).sum();
        let first_index = self.next_index;
        let limit_error =
            Error::Limit { what: "records in a database", limit: u64::from(u32::MAX) };
        let next_index =
            u32::try_from(row_count).ok().and_then(|count| first_index.checked_add(count));
        self.next_index = next_index.ok_or(limit_error)?;

        let words = usize::try_from(self.next_index.div_ceil(64)).unwrap_or(usize::MAX);
        if self.newest_bits.len() < words {
            self.newest_bits.resize_with(words, AtomicU64::default);
        }

        let context = ShardContext {
            analyzer: &self.analyzer,
            marks: self.marks,
            capacity: self.capacity,
            newest_bits: &self.newest_bits,
            scratch: &self.scratch,
        };
        let threads = if row_count < MIN_PARALLEL_ROWS { 1 } else { workers.clamp(1, SHARD_COUNT) };
        let shards_per_thread = SHARD_COUNT.div_ceil(threads);
        let groups = std::sync::Mutex::new(self.shards.chunks_mut(shards_per_thread).enumerate());
        let process_group = || {
            let group = groups.lock().ok().and_then(|mut groups| groups.next());
            let Some((group_index, shards)) = group else { return Ok(Vec::<()>::new()) };
            context
                .dispatch_rows(shards, group_index * shards_per_thread, row_lists, first_index)
                .map(|()| Vec::new())
        };
        run_on_threads(threads, &process_group).map(|_| ())
    }

    /// Ends a pass over all records. Returns `true` if another pass is needed.
    pub(crate) fn end_pass(&mut self) -> Result<bool> {
        self.next_index = 0;
        let context = ShardContext {
            analyzer: &self.analyzer,
            marks: self.marks,
            capacity: (self.capacity.min(SPILL_THRESHOLD_KEYS) + 1) * BACKLOG_CAPACITY_FACTOR - 1,
            newest_bits: &self.newest_bits,
            scratch: &self.scratch,
        };

        let mut needs_another_pass = false;
        for shard in &mut self.shards {
            shard.drain_backlog(&context)?;
            shard.end_pass(&self.analyzer, self.marks, &self.newest_bits);
            needs_another_pass |= shard.part.is_some();
        }

        self.scratch.clear();
        Ok(needs_another_pass)
    }

    /// Returns the number of keys whose newest record is not a tombstone.
    pub(crate) fn live_key_count(&self) -> u64 {
        self.shards.iter().map(|shard| shard.completed_live_keys).sum()
    }

    /// Returns `true` if the record at `index` is the newest of its key and is not a tombstone. The
    /// result is only valid for records up to the revision [`MarkLimits::mark_up_to`].
    pub(crate) fn is_newest(&self, index: u32) -> bool {
        locate_bit(&self.newest_bits, index)
            .is_some_and(|(word, mask)| word.load(Relaxed) & mask != 0)
    }

    /// Returns the merged results of the analyzer from all shards.
    pub(crate) fn into_tally(self) -> A::Tally {
        let mut total = A::Tally::default();
        for shard in self.shards {
            self.analyzer.merge(&mut total, shard.completed_tally);
        }
        total
    }
}

/// Returns the word of a bitmap that contains bit `index`, and the mask of that bit.
fn locate_bit(words: &[AtomicU64], index: u32) -> Option<(&AtomicU64, u64)> {
    let word = words.get(usize::try_from(index / 64).ok()?)?;
    Some((word, 1 << (index % 64)))
}

/// The parts of a [`KeyTracker`] that all shards share.
struct ShardContext<'a, A> {
    analyzer: &'a A,
    marks: MarkLimits,
    capacity: usize,
    newest_bits: &'a [AtomicU64],
    scratch: &'a ScratchFile,
}

impl<A: RowAnalyzer> ShardContext<'_, A> {
    /// Passes each record that belongs to one of `shards` to its shard. `first_shard` is the number
    /// of the first shard in the slice.
    fn dispatch_rows(
        &self,
        shards: &mut [Shard<A>],
        first_shard: usize,
        row_lists: &[&[RowSummary<A::Facts>]],
        first_index: u32,
    ) -> Result<()> {
        let rows = row_lists.iter().copied().flatten();
        for (index, row) in (first_index..).zip(rows) {
            let position = row.fingerprint.shard().checked_sub(first_shard);
            if let Some(shard) = position.and_then(|position| shards.get_mut(position)) {
                shard.add_row(self, index, row)?;
            }
        }
        Ok(())
    }
}

impl<A: RowAnalyzer> Shard<A> {
    /// Inserts a record into the table, or appends it to the backlog if the table is full.
    fn add_row(
        &mut self,
        context: &ShardContext<'_, A>,
        index: u32,
        row: &RowSummary<A::Facts>,
    ) -> Result<()> {
        if !self.part.is_some_and(|part| part.contains(row.fingerprint.table_key)) {
            return Ok(());
        }

        let is_full = self.table.used_slots() >= context.capacity.min(SPILL_THRESHOLD_KEYS);
        if !is_full || self.is_scratch_full || !context.scratch.is_available() {
            return self.insert(context, index, row);
        }

        let Backlog { blocks, buffer } = self.backlog.get_or_insert_default();
        encode_varint(index.into(), buffer);
        row.encode(0, buffer);
        if buffer.len() < BACKLOG_BLOCK_BYTES {
            return Ok(());
        }

        let Some(offset) = context.scratch.append(buffer) else {
            self.is_scratch_full = true;
            return self.drain_backlog(context);
        };
        blocks.push((offset, buffer.len()));
        buffer.clear();
        Ok(())
    }

    /// Inserts all records of the backlog into the table.
    fn drain_backlog(&mut self, context: &ShardContext<'_, A>) -> Result<()> {
        let Some(Backlog { blocks, buffer }) = self.backlog.take() else { return Ok(()) };

        let mut block = Vec::new();
        for (offset, len) in blocks {
            block.resize(len, 0);
            let result = context.scratch.read_exact_at(&mut block, offset);
            result.map_err(|source| context.scratch.read_error(source))?;
            self.insert_encoded(context, &block)?;
        }
        self.insert_encoded(context, &buffer)
    }

    fn insert_encoded(&mut self, context: &ShardContext<'_, A>, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            let index = decode_varints(&mut bytes).and_then(|[index]| index.try_into().ok());
            let corrupt_scratch_error =
                || context.scratch.read_error(io::ErrorKind::InvalidData.into());
            let (index, row) =
                index.zip(RowSummary::decode(0, &mut bytes)).ok_or_else(corrupt_scratch_error)?;
            self.insert(context, index, &row)?;
        }
        Ok(())
    }

    /// Makes `row` the last record of its key, and passes it to the analyzer.
    fn insert(
        &mut self,
        context: &ShardContext<'_, A>,
        index: u32,
        row: &RowSummary<A::Facts>,
    ) -> Result<()> {
        let Some(part) = self.part.filter(|part| part.contains(row.fingerprint.table_key)) else {
            return Ok(());
        };

        let RowSummary { main, sub, tombstone, facts, .. } = *row;
        let last = LastRow { main, sub, index, tombstone, facts };
        let previous = self.table.insert(row.fingerprint.table_key, last);

        let revision = context.marks.newest_as_of;
        if let Some(previous) =
            previous.filter(|previous| previous.main <= revision && main > revision)
        {
            self.live_keys += mark_newest(&previous, context.marks, context.newest_bits);
        }

        context.analyzer.visit_row(&mut self.tally, previous.as_ref(), row);
        if self.table.used_slots() > context.capacity {
            self.defer_excess_keys(part, context)?;
        }
        Ok(())
    }

    /// Defers half of the keys to a later pass, repeatedly, until the remaining keys fit.
    fn defer_excess_keys(
        &mut self,
        mut part: KeyPartition,
        context: &ShardContext<'_, A>,
    ) -> Result<()> {
        while self.table.used_slots() > context.capacity {
            let limit_error = Error::Limit { what: "keys in a database", limit: 1 << 50 };
            self.deferred_parts.push(part.halve().ok_or(limit_error)?);
            self.table.retain(part);
        }
        self.part = Some(part);

        if self.live_keys > 0 || !context.analyzer.has_no_findings(&self.tally) {
            // The results so far may include deferred keys, which a later pass would count again.
            self.has_all_rows = false;
            self.live_keys = 0;
            self.tally = A::Tally::default();
        }
        Ok(())
    }

    fn end_pass(&mut self, analyzer: &A, marks: MarkLimits, newest_bits: &[AtomicU64]) {
        if self.part.is_none() {
            return;
        }

        if A::NEEDS_ALL_ROWS && !self.has_all_rows {
            // The partition fits in the table at this point. Repeat the pass for it, so that the
            // analyzer sees all records of each key.
            self.table = LastRowTable::default();
            self.live_keys = 0;
            self.tally = A::Tally::default();
            self.has_all_rows = true;
            return;
        }

        for last in std::mem::take(&mut self.table).drain() {
            if last.main <= marks.newest_as_of {
                self.live_keys += mark_newest(&last, marks, newest_bits);
            }
            analyzer.finish_key(&mut self.tally, &last);
        }

        self.completed_live_keys += std::mem::take(&mut self.live_keys);
        analyzer.merge(&mut self.completed_tally, std::mem::take(&mut self.tally));
        self.part = self.deferred_parts.pop();
        self.has_all_rows = true;
    }
}

/// Marks a record as the newest of its key. Returns 1 if the key is live, and 0 for a tombstone.
fn mark_newest<F>(row: &LastRow<F>, marks: MarkLimits, newest_bits: &[AtomicU64]) -> u64 {
    if row.tombstone {
        return 0;
    }

    if row.main <= marks.mark_up_to
        && let Some((word, mask)) = locate_bit(newest_bits, row.index)
    {
        word.fetch_or(mask, Relaxed);
    }
    1
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::super::fingerprint::Fingerprint;
    use super::super::table::NumericFacts;
    use super::*;
    use crate::disk::scratch::tests::disk_backed_tempdir;
    use proptest::prelude::*;

    impl RowFacts for u8 {
        fn to_numbers(self) -> NumericFacts {
            NumericFacts { labels: u64::from(self), ..NumericFacts::default() }
        }

        fn from_numbers(numbers: NumericFacts) -> Self {
            numbers.labels.to_le_bytes()[0]
        }
    }

    /// An analyzer that records the first byte and last revision of each key. It also counts the
    /// records, unless `silent` is set.
    struct CountingAnalyzer {
        silent: bool,
    }

    impl RowAnalyzer for CountingAnalyzer {
        type Facts = u8;
        type Tally = (Vec<(u8, i64)>, u64);
        const NEEDS_ALL_ROWS: bool = true;

        fn visit_row(
            &self,
            tally: &mut Self::Tally,
            previous: Option<&LastRow<u8>>,
            row: &RowSummary<u8>,
        ) {
            assert!(
                previous
                    .is_none_or(|previous| previous.facts == row.facts && previous.main < row.main)
            );
            tally.1 += u64::from(!self.silent);
        }

        fn has_no_findings(&self, tally: &Self::Tally) -> bool {
            tally.1 == 0
        }

        fn finish_key(&self, tally: &mut Self::Tally, last: &LastRow<u8>) {
            tally.0.push((last.facts, last.main));
        }

        fn merge(&self, total: &mut Self::Tally, other: Self::Tally) {
            total.0.extend(other.0);
            total.1 += other.1;
        }
    }

    /// Uses enough records to fill backlog blocks, with scratch space for all, some or none of
    /// them.
    #[test]
    fn many_keys_need_one_pass_if_scratch_space_suffices() {
        const KEYS: u32 = 100_000;
        let new_row = |number: u32| RowSummary {
            fingerprint: Fingerprint::from_key(&(number % KEYS).to_be_bytes()),
            main: number.into(),
            sub: 0,
            tombstone: number.is_multiple_of(7),
            facts: (number % KEYS).to_le_bytes()[0],
        };
        let rows: Vec<_> = (0..3 * KEYS).map(new_row).collect();
        let is_live = |number: u32| number >= 2 * KEYS && !number.is_multiple_of(7);
        let dir = disk_backed_tempdir();
        let marks = MarkLimits { newest_as_of: i64::MAX, mark_up_to: i64::MAX };

        // Each case has the shard capacity, the scratch space in bytes, and whether one pass
        // suffices.
        let cases =
            [(500, u64::MAX, true), (500, 3 << 20, false), (500, 0, false), (30, u64::MAX, false)];
        for (capacity, scratch_bytes, is_single_pass) in cases {
            let scratch = ScratchFile::with_max_bytes(dir.path(), scratch_bytes);
            let mut keys = KeyTracker::with_capacity(
                CountingAnalyzer { silent: false },
                marks,
                capacity,
                scratch,
            );

            let mut passes = 0;
            while passes == 0 || keys.end_pass().unwrap() {
                keys.add_rows(&[&rows], 2).unwrap();
                passes += 1;
            }

            assert_eq!(passes == 1, is_single_pass, "{capacity} {scratch_bytes}: {passes}");
            assert!((0..3 * KEYS).all(|number| keys.is_newest(number) == is_live(number)));
            assert_eq!(
                keys.live_key_count(),
                (0..3 * KEYS).filter(|number| is_live(*number)).count() as u64
            );
            let (last_rows, visited_rows) = keys.into_tally();
            assert_eq!((last_rows.len() as u64, visited_rows), (KEYS.into(), rows.len() as u64));
        }
    }

    proptest! {
        #[test]
        fn tracker_matches_hash_map_model(
            rows in proptest::collection::vec((0u8..250, any::<bool>()), 0..600),
            capacity in 1usize..9,
            workers in 1usize..4,
            revision in 0i64..700,
            rows_per_list in 1usize..50,
            silent: bool,
            spills: bool,
        ) {
            let rows: Vec<_> = (1..).zip(&rows).map(|(main, (key, tombstone))| RowSummary {
                fingerprint: Fingerprint::from_key(&[*key]),
                main,
                sub: 0,
                tombstone: *tombstone,
                facts: *key,
            }).collect();
            let marks = MarkLimits { newest_as_of: revision, mark_up_to: revision };
            let dir = disk_backed_tempdir();
            let scratch = ScratchFile::new(spills.then(|| dir.path()));
            let analyzer = CountingAnalyzer { silent };
            let mut keys = KeyTracker::with_capacity(analyzer, marks, capacity, scratch);

            let mut passes = 0;
            loop {
                let lists: Vec<_> = rows.chunks(rows_per_list).collect();
                for lists in lists.chunks(3) {
                    keys.add_rows(lists, workers).unwrap();
                }
                passes += 1;
                if !keys.end_pass().unwrap() {
                    break;
                }
            }
            prop_assert!(passes == 1 || !spills);

            let mut newest = HashMap::new();
            let mut last_revisions = HashMap::new();
            for (index, row) in (0u32..).zip(&rows) {
                if row.main <= revision {
                    newest.insert(row.facts, (index, row.tombstone));
                }
                last_revisions.insert(row.facts, row.main);
            }

            let live = newest.values().filter(|(_, tombstone)| !tombstone).count();
            prop_assert_eq!(keys.live_key_count(), live as u64);
            for (index, row) in (0u32..).zip(&rows) {
                let expected = newest.get(&row.facts) == Some(&(index, false));
                prop_assert_eq!(
                    keys.is_newest(index), expected, "row {} in {} passes", index, passes
                );
            }

            let (mut last_rows, count) = keys.into_tally();
            last_rows.sort_unstable();
            let mut expected: Vec<_> = last_revisions.into_iter().collect();
            expected.sort_unstable();
            let expected_count = if silent { 0 } else { rows.len() as u64 };
            prop_assert_eq!((last_rows, count), (expected, expected_count));
        }
    }
}
