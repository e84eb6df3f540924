//! Computes HashKV, etcd's hash of the key space, and the number of live keys.
//!
//! Without a compaction, HashKV is a CRC of all records. After a compaction, a record at or below
//! the compact revision is included only if it is the newest record of a live key (FORMATS.md 5.1),
//! because members may differ in which records they have already removed. Each leaf page is
//! checksummed as it is read, and the checksums are combined at the end. A leaf that turns out to
//! contain excluded records is read again.

use std::ops::ControlFlow;
use std::path::Path;

use etcdr_schemas::report::OfflineHash;
use etcdr_schemas::{ReadAt, Revision, workers};

use super::fingerprint::KeyFingerprint;
use super::key_hash::{MultiPassHashKv, NEVER_COMPACTED, is_included_in_hash_kv};
use super::keys::{LastRecordTracker, LiveRecordLimits, NoopAnalyzer};
use super::rows::{
    LeafRecordSummary, ReadAnalyzerFields, ScanRevisionBounds, invalid_key_record_error,
};
use crate::format::bolt::page::{LeafElement, Node};
use crate::format::bolt::page_reader::{LeafVisitor, walk_leaves};
use crate::format::bolt::{Bucket, Db, ScanBudget};
use crate::format::facts::read_facts_and_key_bucket;
use crate::format::mvcc::{RowKey, RunningCrc, key_of};
use crate::{Error, Result};

/// The number of archived records that are processed as one batch.
const ARCHIVED_RECORDS_PER_BATCH: usize = 1 << 14;

/// A summary of the key space at one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeySpace {
    /// The HashKV value at that revision.
    pub hash: OfflineHash,
    /// The number of keys that a range request for all keys returns. The empty key is not counted.
    pub live_keys: u64,
}

/// Computes the value that etcd's `HashKV` returns at revision `at`, on `workers` threads. `None`
/// selects the current revision.
///
/// # Errors
/// Returns [`Error::NotCovered`] if `at` is compacted or in the future. Also fails if the database
/// is corrupt.
pub fn hash_kv<R: ReadAt>(db: &Db<R>, at: Option<Revision>, workers: usize) -> Result<OfflineHash> {
    let range = KeyBucketRange::new(db, at)?;
    let needs_keys = range.compact_revision != NEVER_COMPACTED;
    Ok(KeyBucketScan::run(db, &range, workers, needs_keys)?.key_space(db, &range)?.hash)
}

/// Computes the value that `HashKV` returned at revision `at` before a restore bumped the revision.
///
/// `compact_revision` is the compact revision before the restore, or -1 if there was no compaction.
/// The database may mark all earlier revisions as compacted, but etcd must not have opened it since
/// the restore.
///
/// # Errors
/// Fails if the database is corrupt.
pub fn hash_kv_before_bump<R: ReadAt>(
    db: &Db<R>,
    at: Revision,
    compact_revision: i64,
    workers: usize,
) -> Result<OfflineHash> {
    let (_, bucket) = read_facts_and_key_bucket(db)?;
    let range = KeyBucketRange { bucket, revision: at, compact_revision };
    let needs_keys = range.compact_revision != NEVER_COMPACTED;
    Ok(KeyBucketScan::run(db, &range, workers, needs_keys)?.key_space(db, &range)?.hash)
}

/// Returns the number of keys that are live at revision `at`. `None` selects the current revision.
///
/// # Errors
/// See [`hash_kv`].
pub fn live_keys<R: ReadAt>(db: &Db<R>, at: Option<Revision>) -> Result<u64> {
    let range = KeyBucketRange::new(db, at)?;
    Ok(KeyBucketScan::run(db, &range, workers::for_pages(), true)?.live_keys())
}

/// The totals over all records of the `key` bucket.
pub(crate) struct KeyBucketTotals {
    /// The checksum of all records.
    pub(crate) checksum: RunningCrc,
    pub(crate) record_count: u64,
    /// The number of keys that are not deleted, including the empty key.
    pub(crate) live_keys: u64,
    /// The record with the highest revision.
    pub(crate) last_record: Option<RowKey>,
}

/// A callback that receives the next leaves in revision order, each with its page number.
pub(crate) type SummarizedLeaves<'a> =
    dyn FnMut(&[(u64, LeafRecordSummary<()>)]) -> Result<()> + 'a;

/// A callback that receives the key of each archived record, or `None` if the record is invalid.
pub(crate) type TakeChangedKey<'a> = dyn FnMut(RowKey, Option<KeyFingerprint>) -> Result<()> + 'a;

/// The set of records in the `key` bucket that are the newest record of a live key.
pub(crate) struct LiveRecordSet(MultiPassHashKv<NoopAnalyzer>);

impl LiveRecordSet {
    /// Finds the newest records for each entry of `marks`, sharing the passes over the data.
    ///
    /// Each pass calls `read_leaves` to visit the `key` bucket, and then `read_changes` to visit
    /// the archived records that follow it, up to a given revision.
    pub(crate) fn scan_for_each_limit(
        scratch_dir: Option<&Path>,
        read_leaves: &dyn Fn(&mut SummarizedLeaves<'_>) -> Result<()>,
        marks: &[LiveRecordLimits],
        read_changes: &mut dyn FnMut(Revision, &mut TakeChangedKey<'_>) -> Result<()>,
    ) -> Result<Vec<Self>> {
        let Some(revision) = marks.iter().map(|marks| Revision(marks.as_of_revision)).max() else {
            return Ok(Vec::new());
        };
        let scan_bounds = ScanRevisionBounds {
            revision,
            compact_revision: NEVER_COMPACTED,
            reads_past_revision: false,
        };

        // The tables share the memory budget of a single scan.
        let table_bytes = ScanBudget::from(workers::for_pages()).table / marks.len();
        let new_set = |marks: &LiveRecordLimits| {
            let keys = LastRecordTracker::new(NoopAnalyzer, *marks, table_bytes, scratch_dir);
            Self(MultiPassHashKv::new(keys, scan_bounds, workers::for_pages()))
        };
        let mut sets: Vec<_> = marks.iter().map(new_set).collect();

        loop {
            read_leaves(&mut |leaves| Self::add_leaves(&mut sets, leaves))?;

            let last_stored_row = sets.first().and_then(|set| set.0.last_record_in_pass());
            let last_stored_revision = last_stored_row.map_or(Revision(0), |row| row.main);
            let mut batch = LeafRecordSummary::default();
            read_changes(revision, &mut |row, key| {
                if row.main <= last_stored_revision || row.main > revision {
                    return Ok(());
                }
                let key = key.ok_or_else(|| {
                    invalid_key_record_error(
                        &row.encode(),
                        "the value is not a valid KeyValue message",
                    )
                })?;
                batch.push(row, key, ());
                if batch.records.len() >= ARCHIVED_RECORDS_PER_BATCH {
                    Self::add_leaves(&mut sets, &[(0, std::mem::take(&mut batch))])?;
                }
                Ok(())
            })?;
            Self::add_leaves(&mut sets, &[(0, batch)])?;

            // Every set must end its pass, so this must not stop at the first unfinished one.
            let unfinished = sets.iter_mut().map(|set| set.0.end_pass().map(usize::from));
            if unfinished.sum::<Result<usize>>()? == 0 {
                return Ok(sets);
            }
        }
    }

    fn add_leaves(sets: &mut [Self], leaves: &[(u64, LeafRecordSummary<()>)]) -> Result<()> {
        sets.iter_mut().try_for_each(|set| set.0.add_leaves(leaves))
    }

    /// Returns `true` if at least one key is live.
    pub(crate) fn has_live_keys(&self) -> bool {
        self.0.live_key_count() > 0
    }

    /// Returns `true` if the record at the zero-based `index` is the newest record of a live key.
    pub(crate) fn is_newest(&self, index: u32) -> bool {
        self.0.is_newest(index)
    }
}

/// Decides which records HashKV includes.
pub(crate) struct HashKvFilter {
    scan_bounds: ScanRevisionBounds,
    /// The newest record of each live key, or `None` if no record is treated as superseded.
    live_records: Option<LiveRecordSet>,
}

impl HashKvFilter {
    /// Returns the limits of the scan that must find the newest records before hashing starts, or
    /// `None` if there was no compaction and no scan is needed.
    pub(crate) fn required_live_record_limits(
        revision: Revision,
        compact_revision: i64,
    ) -> Option<LiveRecordLimits> {
        (compact_revision != NEVER_COMPACTED).then_some(LiveRecordLimits {
            as_of_revision: revision.0,
            max_record_revision: compact_revision,
        })
    }

    /// Creates the filter for `revision`. `live_records` is the result of a scan with the limits
    /// from [`HashKvFilter::required_live_record_limits`].
    pub(crate) fn new(
        revision: Revision,
        compact_revision: i64,
        live_records: Option<LiveRecordSet>,
    ) -> Self {
        let live_records = live_records.filter(LiveRecordSet::has_live_keys);
        Self {
            scan_bounds: ScanRevisionBounds {
                revision,
                compact_revision,
                reads_past_revision: false,
            },
            live_records,
        }
    }

    /// Returns `true` if the hash includes the record at the zero-based `index`.
    pub(crate) fn includes(&self, index: u32, row: RowKey) -> bool {
        let is_superseded =
            || self.live_records.as_ref().is_some_and(|newest| !newest.is_newest(index));
        is_included_in_hash_kv(self.scan_bounds, row, is_superseded)
    }
}

/// Scans the whole `key` bucket and returns its totals.
pub(crate) fn scan_key_bucket<R: ReadAt>(
    db: &Db<R>,
    bucket: &Bucket,
    workers: usize,
) -> Result<KeyBucketTotals> {
    let revision = Revision(i64::MAX);
    let extent = ScanRevisionBounds {
        revision,
        compact_revision: NEVER_COMPACTED,
        reads_past_revision: false,
    };
    let marks =
        LiveRecordLimits { as_of_revision: revision.0, max_record_revision: NEVER_COMPACTED };
    let KeyBucketScan { hasher, .. } =
        KeyBucketScan::run_with_limits(db, bucket, extent, workers, true, marks)?;

    Ok(KeyBucketTotals {
        checksum: hasher.total_checksum(),
        record_count: hasher.record_count(),
        live_keys: hasher.live_key_count(),
        last_record: hasher.final_record(),
    })
}

/// Computes HashKV and the number of live keys at revision `at` in a single scan, on `workers`
/// threads.
///
/// # Errors
/// See [`hash_kv`].
pub fn key_space<R: ReadAt>(db: &Db<R>, at: Option<Revision>, workers: usize) -> Result<KeySpace> {
    let range = KeyBucketRange::new(db, at)?;
    KeyBucketScan::run(db, &range, workers, true)?.key_space(db, &range)
}

/// The records of the `key` bucket up to a revision that the database is known to cover.
pub(crate) struct KeyBucketRange {
    pub(crate) bucket: Bucket,
    pub(crate) revision: Revision,
    pub(crate) compact_revision: i64,
}

impl KeyBucketRange {
    /// Fails if the requested revision is compacted or in the future. `None`, zero and negative
    /// revisions select the current revision.
    pub(crate) fn new<R: ReadAt>(db: &Db<R>, requested: Option<Revision>) -> Result<Self> {
        let (facts, bucket) = read_facts_and_key_bucket(db)?;
        let revision = requested.filter(|revision| revision.0 > 0).unwrap_or(facts.revision);
        let compact_revision =
            facts.compact_revision.map_or(NEVER_COMPACTED, |revision| revision.0);

        if revision > facts.revision || revision.0 < compact_revision {
            let oldest = facts.compact_revision.unwrap_or(Revision::FIRST);
            return Err(Error::NotCovered { asked: revision, oldest, newest: facts.revision });
        }
        Ok(Self { bucket, revision, compact_revision })
    }

    pub(crate) const fn scan_bounds(&self) -> ScanRevisionBounds {
        ScanRevisionBounds {
            revision: self.revision,
            compact_revision: self.compact_revision,
            reads_past_revision: false,
        }
    }
}

/// The result of scanning the key space: the newest record of each key, and the leaf checksums.
pub(crate) struct KeyBucketScan {
    empty_key_is_live: bool,
    pub(crate) hasher: MultiPassHashKv<NoopAnalyzer>,
}

impl KeyBucketScan {
    fn run<R: ReadAt>(
        db: &Db<R>,
        range: &KeyBucketRange,
        workers: usize,
        tracks_keys: bool,
    ) -> Result<Self> {
        let marks = LiveRecordLimits {
            as_of_revision: range.revision.0,
            max_record_revision: range.compact_revision,
        };
        Self::run_with_limits(db, &range.bucket, range.scan_bounds(), workers, tracks_keys, marks)
    }

    /// Scans the `key` bucket in as many passes as needed. Afterward,
    /// [`MultiPassHashKv::is_newest`] is valid for records up to the revision
    /// `marks.max_record_revision`.
    pub(crate) fn run_with_limits<R: ReadAt>(
        db: &Db<R>,
        bucket: &Bucket,
        scan_bounds: ScanRevisionBounds,
        workers: usize,
        tracks_keys: bool,
        marks: LiveRecordLimits,
    ) -> Result<Self> {
        let visitor = LeafSummarizer { scan_bounds, tracks_keys };
        let keys = LastRecordTracker::new(
            NoopAnalyzer,
            marks,
            ScanBudget::from(workers).table,
            db.scratch_dir(),
        );
        let hasher = MultiPassHashKv::new(keys, scan_bounds, workers);
        let mut scan = Self { empty_key_is_live: false, hasher };

        loop {
            walk_leaves(db, bucket, workers, &visitor, &mut |leaves| scan.add_leaves(leaves))?;
            if !scan.hasher.end_pass()? {
                return Ok(scan);
            }
        }
    }

    fn add_leaves(
        &mut self,
        mut leaves: Vec<(u64, LeafRecordSummary<()>)>,
    ) -> Result<ControlFlow<()>> {
        let flow = check_leaf_errors(&mut leaves)?;

        let empty_key = KeyFingerprint::from_key(b"");
        let rows = leaves.iter().flat_map(|(_, leaf)| &leaf.records);
        for row in rows.filter(|row| row.fingerprint == empty_key) {
            self.empty_key_is_live = !row.is_tombstone;
        }

        self.hasher.add_leaves(&leaves)?;
        Ok(flow)
    }

    fn live_keys(&self) -> u64 {
        self.hasher.live_key_count().saturating_sub(u64::from(self.empty_key_is_live))
    }

    fn key_space<R: ReadAt>(&self, db: &Db<R>, range: &KeyBucketRange) -> Result<KeySpace> {
        let hash = self.hasher.compute_hash(db, &range.bucket, &mut |_| None)?;
        let hash = OfflineHash {
            revision: range.revision,
            compact_revision: range.compact_revision,
            hash,
        };
        Ok(KeySpace { hash, live_keys: self.live_keys() })
    }
}

/// Checks a batch of leaves for errors. Returns `Break` if the scan has passed its last revision.
///
/// # Errors
/// Returns the error of the first leaf that could not be read.
pub(crate) fn check_leaf_errors(
    leaves: &mut [(u64, LeafRecordSummary<()>)],
) -> Result<ControlFlow<()>> {
    if let Some(error) = leaves.iter_mut().find_map(|(_, leaf)| leaf.error.take()) {
        return Err(error);
    }

    let is_past_end = leaves.iter().any(|(_, leaf)| leaf.has_records_past_bound);
    Ok(if is_past_end { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
}

/// Computes the checksum of each leaf page, and the fingerprints of its keys if `tracks_keys` is
/// set.
pub(crate) struct LeafSummarizer {
    scan_bounds: ScanRevisionBounds,
    tracks_keys: bool,
}

impl LeafSummarizer {
    /// Creates a summarizer for the records up to `revision` and their keys.
    pub(crate) const fn with_keys(revision: Revision) -> Self {
        let compact_revision = NEVER_COMPACTED;
        let scan_bounds =
            ScanRevisionBounds { revision, compact_revision, reads_past_revision: false };
        Self { scan_bounds, tracks_keys: true }
    }

    pub(crate) fn summarize(&self, page: u64, node: &Node<'_>) -> LeafRecordSummary<()> {
        self.visit_leaf(&mut (), page, node).0
    }
}

impl LeafVisitor for LeafSummarizer {
    type ThreadCache = ();
    type Out = LeafRecordSummary<()>;

    fn visit_leaf(&self, (): &mut (), page: u64, node: &Node<'_>) -> (Self::Out, usize) {
        let page_error = |problem| Error::Page { page, offset: 0, problem };
        let mut read_fingerprint = |_: RowKey, element: &LeafElement<'_>| {
            let key = key_of(element.value).ok_or_else(|| {
                invalid_key_record_error(element.key, "the value is not a valid KeyValue message")
            })?;
            Ok((KeyFingerprint::from_key(key), ()))
        };
        let read_facts: Option<ReadAnalyzerFields<'_, ()>> =
            if self.tracks_keys { Some(&mut read_fingerprint) } else { None };

        let leaf = LeafRecordSummary::from_node(node, self.scan_bounds, page_error, read_facts);
        let heap_bytes = leaf.heap_bytes();
        (leaf, heap_bytes)
    }
}
