//! Tracks the latest record of every key during a scan, in bounded memory.
//!
//! A table maps the fingerprint of each key to its last record. The table has 64 shards, so that
//! threads can share the work; each record belongs to exactly one shard. When a shard is full, it
//! spills further records to a scratch file. The spilled records are processed at the end of the
//! pass, two shards at a time. Without a scratch file, a full shard keeps half of its keys and
//! defers the other half to another pass. In addition to the table, a scan needs one bit per
//! record.

use std::io;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use etcdr_schemas::ReadAt as _;
use prost::encoding::encode_varint;

use super::fingerprint::{KEY_SHARD_COUNT, KeyPartition};
use super::table::{AnalyzerFields, LastKeyRecordTable, TABLE_ENTRY_BYTES, decode_varints};
pub(crate) use super::table::{KeyRecordSummary, LastKeyRecord};
use crate::disk::scratch::ScratchFile;
use crate::format::bolt::page_reader::run_on_threads;
use crate::{Error, Result};

/// The minimum number of records in a batch for which a second thread is worthwhile.
const MIN_PARALLEL_RECORDS: usize = 4096;

/// The number of keys at which a shard starts to spill to the scratch file, even if its capacity is
/// higher. Across all shards, this is 900,000 keys and 37 MiB.
const SPILL_THRESHOLD_KEYS: usize = (1 << 14) / 8 * 7 - 1;
/// The factor by which a shard's capacity grows while it processes its backlog, which only
/// [`MAX_DRAINING_SHARDS`] do at a time. Across all shards, this allows 29 million keys.
const SPILL_DRAIN_CAPACITY_FACTOR: usize = 32;
/// The number of shards that process their backlog at the same time, each in up to 19 MiB.
const MAX_DRAINING_SHARDS: usize = 2;
/// The size at which a shard writes its buffered records to the scratch file.
const SPILL_BLOCK_BYTES: usize = 32 << 10;

/// A check that receives the records of each key in revision order.
pub(crate) trait KeyHistoryAnalyzer: Sync {
    /// The data that the analyzer needs from each record.
    type Facts: AnalyzerFields;
    /// The results that the analyzer accumulates.
    type Tally: Default + Send + Sync;
    /// Whether the results for a key are valid only if all of its records were seen in one pass.
    const NEEDS_ALL_RECORDS: bool;

    /// Analyzes a record, given the previous record of the same key.
    fn visit_row(
        &self,
        tally: &mut Self::Tally,
        previous: Option<&LastKeyRecord<Self::Facts>>,
        row: &KeyRecordSummary<Self::Facts>,
    );

    /// Returns `true` if [`visit_row`](Self::visit_row) has recorded nothing in `tally` that a
    /// later pass would record again.
    fn has_no_findings(&self, tally: &Self::Tally) -> bool;

    /// Analyzes the last record of a key, after all of its records have been visited.
    fn finish_key(&self, tally: &mut Self::Tally, last: &LastKeyRecord<Self::Facts>);

    /// Adds the results in `other` to `total`.
    fn merge(&self, total: &mut Self::Tally, other: Self::Tally);
}

/// An analyzer that does nothing, for scans that only need the newest record of each key.
#[derive(Debug)]
pub(crate) struct NoopAnalyzer;

impl KeyHistoryAnalyzer for NoopAnalyzer {
    type Facts = ();
    type Tally = ();
    const NEEDS_ALL_RECORDS: bool = false;

    fn visit_row(&self, (): &mut (), _: Option<&LastKeyRecord<()>>, _: &KeyRecordSummary<()>) {}

    fn has_no_findings(&self, (): &()) -> bool {
        true
    }

    fn finish_key(&self, (): &mut (), _: &LastKeyRecord<()>) {}

    fn merge(&self, (): &mut (), (): ()) {}
}

/// The revision limits that determine which records a scan marks as the newest of their key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LiveRecordLimits {
    /// The revision as of which a record must be the newest of its key in order to be marked.
    pub(crate) as_of_revision: i64,
    /// The highest revision of a record that can be marked as the newest of its key.
    pub(crate) max_record_revision: i64,
}

/// A sharded table that tracks the last record of every key and passes the records to an analyzer.
pub(crate) struct LastRecordTracker<A: KeyHistoryAnalyzer> {
    analyzer: A,
    live_record_limits: LiveRecordLimits,
    /// The maximum number of table slots per shard.
    shard_capacity: usize,
    shards: Vec<KeyShard<A>>,
    /// One bit per record, which is set if the record is the newest of a live key.
    live_record_bitmap: Vec<AtomicU64>,
    spill_file: ScratchFile,
    /// The index of the next record in the current pass.
    next_record_index: u32,
}

/// The keys whose fingerprints select the same shard. Only one thread uses a shard at a time.
struct KeyShard<A: KeyHistoryAnalyzer> {
    last_records: LastKeyRecordTable<A::Facts>,
    /// The partition of keys handled in the current pass, or `None` if all keys are done.
    current_partition: Option<KeyPartition>,
    /// The partitions of keys left for later passes.
    deferred_partitions: Vec<KeyPartition>,
    /// The records of the current pass that have not been inserted into the table yet.
    spilled_records: Option<SpilledRecords>,
    /// Whether a write to the scratch file failed for lack of space.
    is_spill_file_full: bool,
    /// Whether the results of the current pass cover all records of the keys in the table.
    has_all_records: bool,
    live_keys: u64,
    analyzer_results: A::Tally,
    /// The number of live keys counted in completed passes.
    completed_live_keys: u64,
    /// The analyzer's results from completed passes.
    completed_analyzer_results: A::Tally,
}

/// The encoded records that a full shard has spilled, in revision order.
#[derive(Default)]
struct SpilledRecords {
    /// The offset and length of each block in the scratch file.
    blocks: Vec<(u64, usize)>,
    /// The records that follow the last block and are still in memory.
    buffer: Vec<u8>,
}

impl<A: KeyHistoryAnalyzer> LastRecordTracker<A> {
    /// Creates a tracker whose shards use at most `max_table_bytes` of memory in total.
    pub(crate) fn new(
        analyzer: A,
        marks: LiveRecordLimits,
        max_table_bytes: usize,
        scratch_dir: Option<&Path>,
    ) -> Self {
        // A hash map grows when it is 7/8 full, so the capacity stays just below that.
        let slots = max_table_bytes / KEY_SHARD_COUNT / TABLE_ENTRY_BYTES;
        let capacity = (1usize << slots.max(16).ilog2()) / 8 * 7 - 1;
        Self::with_capacity(analyzer, marks, capacity, ScratchFile::new(scratch_dir))
    }

    fn with_capacity(
        analyzer: A,
        live_record_limits: LiveRecordLimits,
        shard_capacity: usize,
        spill_file: ScratchFile,
    ) -> Self {
        let new_shard = |_| KeyShard {
            last_records: LastKeyRecordTable::default(),
            current_partition: Some(KeyPartition::ALL),
            deferred_partitions: Vec::new(),
            spilled_records: None,
            is_spill_file_full: false,
            has_all_records: true,
            live_keys: 0,
            analyzer_results: A::Tally::default(),
            completed_live_keys: 0,
            completed_analyzer_results: A::Tally::default(),
        };

        let shards = (0..KEY_SHARD_COUNT).map(new_shard).collect();
        Self {
            analyzer,
            live_record_limits,
            shard_capacity,
            shards,
            live_record_bitmap: Vec::new(),
            spill_file,
            next_record_index: 0,
        }
    }

    /// Adds the next records, which are given as consecutive slices in revision order.
    pub(crate) fn add_records(
        &mut self,
        row_lists: &[&[KeyRecordSummary<A::Facts>]],
        workers: usize,
    ) -> Result<()> {
        let row_count: usize = row_lists.iter().map(|rows| rows.len()).sum();
        let first_index = self.next_record_index;
        let limit_error =
            Error::Limit { what: "records in a database", limit: u64::from(u32::MAX) };
        let next_index =
            u32::try_from(row_count).ok().and_then(|count| first_index.checked_add(count));
        self.next_record_index = next_index.ok_or(limit_error)?;

        let words = usize::try_from(self.next_record_index.div_ceil(64)).unwrap_or(usize::MAX);
        if self.live_record_bitmap.len() < words {
            self.live_record_bitmap.resize_with(words, AtomicU64::default);
        }

        let context = ShardContext {
            analyzer: &self.analyzer,
            live_record_limits: self.live_record_limits,
            capacity: self.shard_capacity,
            live_record_bitmap: &self.live_record_bitmap,
            spill_file: &self.spill_file,
        };
        let threads = thread_count(row_count, workers);
        let shards_per_thread = KEY_SHARD_COUNT.div_ceil(threads);
        let groups = Mutex::new(self.shards.chunks_mut(shards_per_thread).enumerate());
        let process_group = || {
            let group = groups.lock().ok().and_then(|mut groups| groups.next());
            let Some((group_index, shards)) = group else { return Ok(Vec::<()>::new()) };
            context
                .dispatch_records(shards, group_index * shards_per_thread, row_lists, first_index)
                .map(|()| Vec::new())
        };
        run_on_threads(threads, &process_group).map(|_| ())
    }

    /// Ends a pass over all records. Returns `true` if another pass is needed.
    pub(crate) fn end_pass(&mut self, workers: usize) -> Result<bool> {
        let row_count = std::mem::take(&mut self.next_record_index) as usize;
        let context = ShardContext {
            analyzer: &self.analyzer,
            live_record_limits: self.live_record_limits,
            capacity: (self.shard_capacity.min(SPILL_THRESHOLD_KEYS) + 1)
                * SPILL_DRAIN_CAPACITY_FACTOR
                - 1,
            live_record_bitmap: &self.live_record_bitmap,
            spill_file: &self.spill_file,
        };

        let shards = Mutex::new(self.shards.iter_mut());
        let next_shard = || shards.lock().ok()?.next();
        let end_shards = || {
            while let Some(shard) = next_shard() {
                shard.drain_spilled_records(&context)?;
                shard.end_pass(&self.analyzer, self.live_record_limits, &self.live_record_bitmap);
            }
            Ok(Vec::<()>::new())
        };
        run_on_threads(thread_count(row_count, workers.min(MAX_DRAINING_SHARDS)), &end_shards)?;

        self.spill_file.clear();
        Ok(self.shards.iter().any(|shard| shard.current_partition.is_some()))
    }

    /// Returns the number of keys whose newest record is not a tombstone.
    pub(crate) fn live_key_count(&self) -> u64 {
        self.shards.iter().map(|shard| shard.completed_live_keys).sum()
    }

    /// Returns `true` if the record at `index` is the newest of its key and is not a tombstone. The
    /// result is only valid for records up to the revision
    /// [`LiveRecordLimits::max_record_revision`].
    pub(crate) fn is_newest(&self, index: u32) -> bool {
        locate_bit(&self.live_record_bitmap, index)
            .is_some_and(|(word, mask)| word.load(Relaxed) & mask != 0)
    }

    /// Returns the merged results of the analyzer from all shards.
    pub(crate) fn into_analyzer_results(self) -> A::Tally {
        let mut total = A::Tally::default();
        for shard in self.shards {
            self.analyzer.merge(&mut total, shard.completed_analyzer_results);
        }
        total
    }
}

fn thread_count(row_count: usize, workers: usize) -> usize {
    if row_count < MIN_PARALLEL_RECORDS { 1 } else { workers.clamp(1, KEY_SHARD_COUNT) }
}

/// Returns the word of a bitmap that contains bit `index`, and the mask of that bit.
fn locate_bit(words: &[AtomicU64], index: u32) -> Option<(&AtomicU64, u64)> {
    let word = words.get(usize::try_from(index / 64).ok()?)?;
    Some((word, 1 << (index % 64)))
}

/// The parts of a [`LastRecordTracker`] that all shards share.
struct ShardContext<'a, A> {
    analyzer: &'a A,
    live_record_limits: LiveRecordLimits,
    capacity: usize,
    live_record_bitmap: &'a [AtomicU64],
    spill_file: &'a ScratchFile,
}

impl<A: KeyHistoryAnalyzer> ShardContext<'_, A> {
    /// Passes each record that belongs to one of `shards` to its shard. `first_shard` is the number
    /// of the first shard in the slice.
    fn dispatch_records(
        &self,
        shards: &mut [KeyShard<A>],
        first_shard: usize,
        row_lists: &[&[KeyRecordSummary<A::Facts>]],
        first_index: u32,
    ) -> Result<()> {
        let rows = row_lists.iter().copied().flatten();
        for (index, row) in (first_index..).zip(rows) {
            let position = row.fingerprint.shard().checked_sub(first_shard);
            if let Some(shard) = position.and_then(|position| shards.get_mut(position)) {
                shard.add_record(self, index, row)?;
            }
        }
        Ok(())
    }
}

impl<A: KeyHistoryAnalyzer> KeyShard<A> {
    /// Inserts a record into the table, or appends it to the backlog if the table is full.
    fn add_record(
        &mut self,
        context: &ShardContext<'_, A>,
        index: u32,
        row: &KeyRecordSummary<A::Facts>,
    ) -> Result<()> {
        if !self.current_partition.is_some_and(|part| part.contains(row.fingerprint.table_key)) {
            return Ok(());
        }

        let is_full = self.last_records.used_slots() >= context.capacity.min(SPILL_THRESHOLD_KEYS);
        if !is_full || self.is_spill_file_full || !context.spill_file.is_available() {
            return self.insert(context, index, row);
        }

        let SpilledRecords { blocks, buffer } = self.spilled_records.get_or_insert_default();
        encode_varint(index.into(), buffer);
        row.encode(0, buffer);
        if buffer.len() < SPILL_BLOCK_BYTES {
            return Ok(());
        }

        let Some(offset) = context.spill_file.append(buffer) else {
            self.is_spill_file_full = true;
            return self.drain_spilled_records(context);
        };
        blocks.push((offset, buffer.len()));
        buffer.clear();
        Ok(())
    }

    /// Inserts all records of the backlog into the table.
    fn drain_spilled_records(&mut self, context: &ShardContext<'_, A>) -> Result<()> {
        let Some(SpilledRecords { blocks, buffer }) = self.spilled_records.take() else {
            return Ok(());
        };

        let mut block = Vec::new();
        for (offset, len) in blocks {
            block.resize(len, 0);
            let result = context.spill_file.read_exact_at(&mut block, offset);
            result.map_err(|source| context.spill_file.read_error(source))?;
            self.insert_encoded_records(context, &block)?;
        }
        self.insert_encoded_records(context, &buffer)
    }

    fn insert_encoded_records(
        &mut self,
        context: &ShardContext<'_, A>,
        mut bytes: &[u8],
    ) -> Result<()> {
        while !bytes.is_empty() {
            let index = decode_varints(&mut bytes).and_then(|[index]| index.try_into().ok());
            let corrupt_scratch_error =
                || context.spill_file.read_error(io::ErrorKind::InvalidData.into());
            let (index, row) = index
                .zip(KeyRecordSummary::decode(0, &mut bytes))
                .ok_or_else(corrupt_scratch_error)?;
            self.insert(context, index, &row)?;
        }
        Ok(())
    }

    /// Makes `row` the last record of its key, and passes it to the analyzer.
    fn insert(
        &mut self,
        context: &ShardContext<'_, A>,
        index: u32,
        row: &KeyRecordSummary<A::Facts>,
    ) -> Result<()> {
        let Some(part) =
            self.current_partition.filter(|part| part.contains(row.fingerprint.table_key))
        else {
            return Ok(());
        };

        let KeyRecordSummary { main_revision, sub_revision, is_tombstone, analyzer_fields, .. } =
            *row;
        let last =
            LastKeyRecord { main_revision, sub_revision, index, is_tombstone, analyzer_fields };
        let previous = self.last_records.insert(row.fingerprint.table_key, last);

        let revision = context.live_record_limits.as_of_revision;
        if let Some(previous) = previous
            .filter(|previous| previous.main_revision <= revision && main_revision > revision)
        {
            self.live_keys += mark_newest_record(
                &previous,
                context.live_record_limits,
                context.live_record_bitmap,
            );
        }

        context.analyzer.visit_row(&mut self.analyzer_results, previous.as_ref(), row);
        if self.last_records.used_slots() > context.capacity {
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
        while self.last_records.used_slots() > context.capacity {
            let limit_error = Error::Limit { what: "keys in a database", limit: 1 << 50 };
            self.deferred_partitions.push(part.split_off_half().ok_or(limit_error)?);
            self.last_records.retain(part);
        }
        self.current_partition = Some(part);

        if self.live_keys > 0 || !context.analyzer.has_no_findings(&self.analyzer_results) {
            // The results so far may include deferred keys, which a later pass would count again.
            self.has_all_records = false;
            self.live_keys = 0;
            self.analyzer_results = A::Tally::default();
        }
        Ok(())
    }

    fn end_pass(&mut self, analyzer: &A, marks: LiveRecordLimits, newest_bits: &[AtomicU64]) {
        if self.current_partition.is_none() {
            return;
        }

        if A::NEEDS_ALL_RECORDS && !self.has_all_records {
            // The partition fits in the table at this point. Repeat the pass for it, so that the
            // analyzer sees all records of each key.
            self.last_records = LastKeyRecordTable::default();
            self.live_keys = 0;
            self.analyzer_results = A::Tally::default();
            self.has_all_records = true;
            return;
        }

        for last in std::mem::take(&mut self.last_records).drain() {
            if last.main_revision <= marks.as_of_revision {
                self.live_keys += mark_newest_record(&last, marks, newest_bits);
            }
            analyzer.finish_key(&mut self.analyzer_results, &last);
        }

        self.completed_live_keys += std::mem::take(&mut self.live_keys);
        analyzer.merge(
            &mut self.completed_analyzer_results,
            std::mem::take(&mut self.analyzer_results),
        );
        self.current_partition = self.deferred_partitions.pop();
        self.has_all_records = true;
    }
}

/// Marks a record as the newest of its key. Returns 1 if the key is live, and 0 for a tombstone.
fn mark_newest_record<F>(
    row: &LastKeyRecord<F>,
    marks: LiveRecordLimits,
    newest_bits: &[AtomicU64],
) -> u64 {
    if row.is_tombstone {
        return 0;
    }

    if row.main_revision <= marks.max_record_revision
        && let Some((word, mask)) = locate_bit(newest_bits, row.index)
    {
        word.fetch_or(mask, Relaxed);
    }
    1
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::super::fingerprint::KeyFingerprint;
    use super::super::table::NumericAnalyzerFields;
    use super::*;
    use crate::disk::scratch::tests::disk_backed_tempdir;

    impl AnalyzerFields for u8 {
        fn to_numbers(self) -> NumericAnalyzerFields {
            NumericAnalyzerFields {
                analyzer_bits: u64::from(self),
                ..NumericAnalyzerFields::default()
            }
        }

        fn from_numbers(numbers: NumericAnalyzerFields) -> Self {
            numbers.analyzer_bits.to_le_bytes()[0]
        }
    }

    /// An analyzer that records the first byte and last revision of each key. It also counts the
    /// records, unless `silent` is set.
    struct CountingAnalyzer {
        silent: bool,
    }

    impl KeyHistoryAnalyzer for CountingAnalyzer {
        type Facts = u8;
        type Tally = (Vec<(u8, i64)>, u64);
        const NEEDS_ALL_RECORDS: bool = true;

        fn visit_row(
            &self,
            tally: &mut Self::Tally,
            previous: Option<&LastKeyRecord<u8>>,
            row: &KeyRecordSummary<u8>,
        ) {
            assert!(
                previous.is_none_or(|previous| previous.analyzer_fields == row.analyzer_fields
                    && previous.main_revision < row.main_revision)
            );
            tally.1 += u64::from(!self.silent);
        }

        fn has_no_findings(&self, tally: &Self::Tally) -> bool {
            tally.1 == 0
        }

        fn finish_key(&self, tally: &mut Self::Tally, last: &LastKeyRecord<u8>) {
            tally.0.push((last.analyzer_fields, last.main_revision));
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
        let new_row = |number: u32| KeyRecordSummary {
            fingerprint: KeyFingerprint::from_key(&(number % KEYS).to_be_bytes()),
            main_revision: number.into(),
            sub_revision: 0,
            is_tombstone: number.is_multiple_of(7),
            analyzer_fields: (number % KEYS).to_le_bytes()[0],
        };
        let rows: Vec<_> = (0..3 * KEYS).map(new_row).collect();
        let is_live = |number: u32| number >= 2 * KEYS && !number.is_multiple_of(7);
        let dir = disk_backed_tempdir();
        let marks = LiveRecordLimits { as_of_revision: i64::MAX, max_record_revision: i64::MAX };

        // Each case has the shard capacity, the scratch space in bytes, and whether one pass
        // suffices.
        let cases =
            [(500, u64::MAX, true), (500, 3 << 20, false), (500, 0, false), (30, u64::MAX, false)];
        for (capacity, scratch_bytes, is_single_pass) in cases {
            let scratch = ScratchFile::with_max_bytes(dir.path(), scratch_bytes);
            let mut keys = LastRecordTracker::with_capacity(
                CountingAnalyzer { silent: false },
                marks,
                capacity,
                scratch,
            );

            let mut passes = 0;
            while passes == 0 || keys.end_pass(2).unwrap() {
                keys.add_records(&[&rows], 2).unwrap();
                passes += 1;
            }

            assert_eq!(passes == 1, is_single_pass, "{capacity} {scratch_bytes}: {passes}");
            assert!((0..3 * KEYS).all(|number| keys.is_newest(number) == is_live(number)));
            assert_eq!(
                keys.live_key_count(),
                (0..3 * KEYS).filter(|number| is_live(*number)).count() as u64
            );
            let (last_rows, visited_rows) = keys.into_analyzer_results();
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
            let rows: Vec<_> = (1..).zip(&rows).map(|(main, (key, tombstone))| KeyRecordSummary {
                fingerprint: KeyFingerprint::from_key(&[*key]),
                main_revision: main,
                sub_revision: 0,
                is_tombstone: *tombstone,
                analyzer_fields: *key,
            }).collect();
            let limits =
                LiveRecordLimits { as_of_revision: revision, max_record_revision: revision };
            let dir = disk_backed_tempdir();
            let scratch = ScratchFile::new(spills.then(|| dir.path()));
            let analyzer = CountingAnalyzer { silent };
            let mut keys = LastRecordTracker::with_capacity(analyzer, limits, capacity, scratch);

            let mut passes = 0;
            loop {
                let lists: Vec<_> = rows.chunks(rows_per_list).collect();
                for lists in lists.chunks(3) {
                    keys.add_records(lists, workers).unwrap();
                }
                passes += 1;
                if !keys.end_pass(workers).unwrap() {
                    break;
                }
            }
            prop_assert!(passes == 1 || !spills);

            let mut newest = HashMap::new();
            let mut last_revisions = HashMap::new();
            for (index, row) in (0u32..).zip(&rows) {
                if row.main_revision <= revision {
                    newest.insert(row.analyzer_fields, (index, row.is_tombstone));
                }
                last_revisions.insert(row.analyzer_fields, row.main_revision);
            }

            let live = newest.values().filter(|(_, tombstone)| !tombstone).count();
            prop_assert_eq!(keys.live_key_count(), live as u64);
            for (index, row) in (0u32..).zip(&rows) {
                let expected = newest.get(&row.analyzer_fields) == Some(&(index, false));
                prop_assert_eq!(
                    keys.is_newest(index), expected, "row {} in {} passes", index, passes
                );
            }

            let (mut last_rows, count) = keys.into_analyzer_results();
            last_rows.sort_unstable();
            let mut expected: Vec<_> = last_revisions.into_iter().collect();
            expected.sort_unstable();
            let expected_count = if silent { 0 } else { rows.len() as u64 };
            prop_assert_eq!((last_rows, count), (expected, expected_count));
        }
    }
}
