//! Computes HashKV, etcd's hash of the key space, and the number of live keys.
//!
//! Without a compaction, HashKV is a CRC of all records. After a compaction, a record at or below
//! the compact revision is included only if it is the newest record of a live key (FORMATS.md 5.1),
//! because members may differ in which records they have already removed. Each leaf page is
//! checksummed as it is read, and the checksums are combined at the end. A leaf that turns out to
//! contain excluded records is read again.

use std::ops::ControlFlow;

use etcdr_schemas::report::OfflineHash;
use etcdr_schemas::{ReadAt, Revision};

use super::fingerprint::Fingerprint;
use super::key_hash::{KeyHasher, NEVER_COMPACTED, is_hashed};
use super::keys::{KeyTracker, MarkLimits, NoAnalyzer};
use super::rows::{LeafRows, ReadFacts, ScanExtent, invalid_row_error};
use crate::format::bolt::page::{LeafElement, Node};
use crate::format::bolt::page_reader::{LeafVisitor, walk_leaves};
use crate::format::bolt::{Bucket, Db, ScanBudget};
use crate::format::buckets;
use crate::format::facts::facts_and_key_bucket;
use crate::format::mvcc::{RowKey, RunningCrc, TakeRow, key_of};
use crate::{Error, Result};

/// The number of threads used by functions that have no `workers` parameter.
const DEFAULT_WORKERS: usize = 2;
/// The number of archived records that are processed as one batch.
const CHANGE_BATCH_ROWS: usize = 1 << 14;

/// A summary of the key space at one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeySpace {
    /// The HashKV value at that revision.
    pub hash: OfflineHash,
    /// The number of keys that a range request for all keys returns. The empty key is not counted.
    pub live_keys: u64,
}

/// Computes the value that etcd's `HashKV` returns at revision `at`. `None` selects the current
/// revision.
///
/// # Errors
/// Returns [`Error::NotCovered`] if `at` is compacted or in the future. Also fails if the database
/// is corrupt.
pub fn hash_kv<R: ReadAt>(db: &Db<R>, at: Option<Revision>) -> Result<OfflineHash> {
    hash_kv_with(db, at, DEFAULT_WORKERS)
}

/// Like [`hash_kv`], but reads the database on `workers` threads.
///
/// # Errors
/// See [`hash_kv`].
pub fn hash_kv_with<R: ReadAt>(
    db: &Db<R>,
    at: Option<Revision>,
    workers: usize,
) -> Result<OfflineHash> {
    let range = CoveredRange::new(db, at)?;
    let needs_keys = range.compact_revision != NEVER_COMPACTED;
    Ok(KeyScan::run(db, &range, workers, needs_keys)?.key_space(db, &range)?.hash)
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
    let (_, bucket) = facts_and_key_bucket(db)?;
    let range = CoveredRange { bucket, revision: at, compact_revision };
    let needs_keys = range.compact_revision != NEVER_COMPACTED;
    Ok(KeyScan::run(db, &range, workers, needs_keys)?.key_space(db, &range)?.hash)
}

/// Returns the number of keys that are live at revision `at`. `None` selects the current revision.
///
/// # Errors
/// See [`hash_kv`].
pub fn live_keys<R: ReadAt>(db: &Db<R>, at: Option<Revision>) -> Result<u64> {
    let range = CoveredRange::new(db, at)?;
    Ok(KeyScan::run(db, &range, DEFAULT_WORKERS, true)?.live_keys())
}

/// The totals over all records of the `key` bucket.
pub(crate) struct KeyBucketTotals {
    /// The checksum of all records.
    pub(crate) sum: RunningCrc,
    pub(crate) row_count: u64,
    /// The number of keys that are not deleted, including the empty key.
    pub(crate) live_keys: u64,
    /// The record with the highest revision.
    pub(crate) last_row: Option<RowKey>,
}

/// The set of records in the `key` bucket that are the newest record of a live key.
pub(crate) struct NewestRows(KeyHasher<NoAnalyzer>);

impl NewestRows {
    /// Scans the whole `key` bucket to find the newest record of each live key.
    pub(crate) fn scan<R: ReadAt>(db: &Db<R>, bucket: &Bucket) -> Result<Self> {
        let revision = Revision(i64::MAX);
        let extent =
            ScanExtent { revision, compact_revision: NEVER_COMPACTED, reads_later_rows: false };
        let marks = MarkLimits { newest_as_of: revision.0, mark_up_to: revision.0 };
        KeyScan::with_marks(db, bucket, extent, DEFAULT_WORKERS, true, marks)
            .map(|scan| Self(scan.hasher))
    }

    /// Finds the newest records for each entry of `marks`, sharing the passes over the data.
    ///
    /// Each pass reads the `key` bucket, and then calls `read_changes` to visit the archived
    /// records that follow it, up to a given revision.
    pub(crate) fn scan_each<R: ReadAt>(
        db: &Db<R>,
        bucket: &Bucket,
        marks: &[MarkLimits],
        read_changes: &mut dyn FnMut(Revision, &mut TakeRow<'_>) -> Result<()>,
    ) -> Result<Vec<Self>> {
        let Some(revision) = marks.iter().map(|marks| Revision(marks.newest_as_of)).max() else {
            return Ok(Vec::new());
        };
        let extent =
            ScanExtent { revision, compact_revision: NEVER_COMPACTED, reads_later_rows: false };

        // The tables share the memory budget of a single scan.
        let table_bytes = ScanBudget::from(DEFAULT_WORKERS).table / marks.len();
        let new_set = |marks: &MarkLimits| {
            let keys = KeyTracker::new(NoAnalyzer, *marks, table_bytes, db.scratch_dir());
            Self(KeyHasher::new(keys, extent, DEFAULT_WORKERS))
        };
        let mut sets: Vec<_> = marks.iter().map(new_set).collect();

        let visitor = LeafSummarizer { extent, tracks_keys: true };
        loop {
            walk_leaves(db, bucket, DEFAULT_WORKERS, &visitor, &mut |mut leaves| {
                let flow = check_leaves(&mut leaves)?;
                Self::add_leaves(&mut sets, &leaves)?;
                Ok(flow)
            })?;

            let last_stored_row = sets.first().and_then(|set| set.0.last_row_in_pass());
            let last_stored_revision = last_stored_row.map_or(Revision(0), |row| row.main);
            let mut batch = LeafRows::default();
            read_changes(revision, &mut |row, message| {
                if row.main <= last_stored_revision || row.main > revision {
                    return Ok(());
                }
                let key = key_of(message).ok_or_else(|| {
                    invalid_row_error(&row.encode(), "the value is not a valid KeyValue message")
                })?;
                batch.push(row, Fingerprint::from_key(key), ());
                if batch.rows.len() >= CHANGE_BATCH_ROWS {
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

    fn add_leaves(sets: &mut [Self], leaves: &[(u64, LeafRows<()>)]) -> Result<()> {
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

/// Computes HashKV incrementally from records that arrive in revision order.
pub(crate) struct StreamingHashKv {
    extent: ScanExtent,
    /// The newest record of each live key, or `None` if no record is treated as superseded.
    newest: Option<NewestRows>,
    sum: RunningCrc,
}

impl StreamingHashKv {
    /// Returns the limits of the scan that must find the newest records before hashing starts, or
    /// `None` if there was no compaction and no scan is needed.
    pub(crate) fn required_marks(revision: Revision, compact_revision: i64) -> Option<MarkLimits> {
        (compact_revision != NEVER_COMPACTED)
            .then_some(MarkLimits { newest_as_of: revision.0, mark_up_to: compact_revision })
    }

    /// Starts a hash at `revision`. `newest` is the result of a scan with the limits from
    /// [`StreamingHashKv::required_marks`].
    pub(crate) fn new(
        revision: Revision,
        compact_revision: i64,
        newest: Option<NewestRows>,
    ) -> Self {
        let mut sum = RunningCrc::default();
        sum.feed(buckets::KEY);

        let newest = newest.filter(NewestRows::has_live_keys);
        Self {
            extent: ScanExtent { revision, compact_revision, reads_later_rows: false },
            newest,
            sum,
        }
    }

    /// Adds the record at the zero-based `index` to the hash, unless HashKV excludes it.
    pub(crate) fn add_row(&mut self, index: u32, row: RowKey, message: &[u8]) {
        let is_superseded = || self.newest.as_ref().is_some_and(|newest| !newest.is_newest(index));
        if is_hashed(self.extent, row, is_superseded) {
            self.sum.feed_row(row, message);
        }
    }

    /// Returns the hash of the records added so far.
    pub(crate) const fn value(&self) -> u32 {
        self.sum.crc()
    }
}

/// Scans the whole `key` bucket and returns its totals.
pub(crate) fn scan_key_bucket<R: ReadAt>(
    db: &Db<R>,
    bucket: &Bucket,
    workers: usize,
) -> Result<KeyBucketTotals> {
    let revision = Revision(i64::MAX);
    let extent =
        ScanExtent { revision, compact_revision: NEVER_COMPACTED, reads_later_rows: false };
    let marks = MarkLimits { newest_as_of: revision.0, mark_up_to: NEVER_COMPACTED };
    let KeyScan { hasher, .. } = KeyScan::with_marks(db, bucket, extent, workers, true, marks)?;

    Ok(KeyBucketTotals {
        sum: hasher.total_sum(),
        row_count: hasher.row_count(),
        live_keys: hasher.live_key_count(),
        last_row: hasher.final_row(),
    })
}

/// Computes HashKV and the number of live keys at revision `at` in a single scan.
///
/// # Errors
/// See [`hash_kv`].
pub fn key_space<R: ReadAt>(db: &Db<R>, at: Option<Revision>) -> Result<KeySpace> {
    key_space_with(db, at, DEFAULT_WORKERS)
}

/// Like [`key_space`], but reads the database on `workers` threads.
///
/// # Errors
/// See [`hash_kv`].
pub fn key_space_with<R: ReadAt>(
    db: &Db<R>,
    at: Option<Revision>,
    workers: usize,
) -> Result<KeySpace> {
    let range = CoveredRange::new(db, at)?;
    KeyScan::run(db, &range, workers, true)?.key_space(db, &range)
}

/// The records of the `key` bucket up to a revision that the database is known to cover.
pub(crate) struct CoveredRange {
    pub(crate) bucket: Bucket,
    pub(crate) revision: Revision,
    pub(crate) compact_revision: i64,
}

impl CoveredRange {
    /// Fails if the requested revision is compacted or in the future. `None`, zero and negative
    /// revisions select the current revision.
    pub(crate) fn new<R: ReadAt>(db: &Db<R>, requested: Option<Revision>) -> Result<Self> {
        let (facts, bucket) = facts_and_key_bucket(db)?;
        let revision = requested.filter(|revision| revision.0 > 0).unwrap_or(facts.revision);
        let compact_revision =
            facts.compact_revision.map_or(NEVER_COMPACTED, |revision| revision.0);

        if revision > facts.revision || revision.0 < compact_revision {
            let oldest = facts.compact_revision.unwrap_or(Revision::FIRST);
            return Err(Error::NotCovered { asked: revision, oldest, newest: facts.revision });
        }
        Ok(Self { bucket, revision, compact_revision })
    }

    pub(crate) const fn extent(&self) -> ScanExtent {
        ScanExtent {
            revision: self.revision,
            compact_revision: self.compact_revision,
            reads_later_rows: false,
        }
    }
}

/// The result of scanning the key space: the newest record of each key, and the leaf checksums.
pub(crate) struct KeyScan {
    empty_key_is_live: bool,
    pub(crate) hasher: KeyHasher<NoAnalyzer>,
}

impl KeyScan {
    fn run<R: ReadAt>(
        db: &Db<R>,
        range: &CoveredRange,
        workers: usize,
        tracks_keys: bool,
    ) -> Result<Self> {
        let marks =
            MarkLimits { newest_as_of: range.revision.0, mark_up_to: range.compact_revision };
        Self::with_marks(db, &range.bucket, range.extent(), workers, tracks_keys, marks)
    }

    /// Scans the `key` bucket in as many passes as needed. Afterward, [`KeyHasher::is_newest`] is
    /// valid for records up to the revision `marks.marked`.
    pub(crate) fn with_marks<R: ReadAt>(
        db: &Db<R>,
        bucket: &Bucket,
        extent: ScanExtent,
        workers: usize,
        tracks_keys: bool,
        marks: MarkLimits,
    ) -> Result<Self> {
        let visitor = LeafSummarizer { extent, tracks_keys };
        let keys =
            KeyTracker::new(NoAnalyzer, marks, ScanBudget::from(workers).table, db.scratch_dir());
        let hasher = KeyHasher::new(keys, extent, workers);
        let mut scan = Self { empty_key_is_live: false, hasher };

        loop {
            walk_leaves(db, bucket, workers, &visitor, &mut |leaves| scan.add_leaves(leaves))?;
            if !scan.hasher.end_pass()? {
                return Ok(scan);
            }
        }
    }

    fn add_leaves(&mut self, mut leaves: Vec<(u64, LeafRows<()>)>) -> Result<ControlFlow<()>> {
        let flow = check_leaves(&mut leaves)?;

        let empty_key = Fingerprint::from_key(b"");
        let rows = leaves.iter().flat_map(|(_, leaf)| &leaf.rows);
        for row in rows.filter(|row| row.fingerprint == empty_key) {
            self.empty_key_is_live = !row.tombstone;
        }

        self.hasher.add_leaves(&leaves)?;
        Ok(flow)
    }

    fn live_keys(&self) -> u64 {
        self.hasher.live_key_count().saturating_sub(u64::from(self.empty_key_is_live))
    }

    fn key_space<R: ReadAt>(&self, db: &Db<R>, range: &CoveredRange) -> Result<KeySpace> {
        let hash = self.hasher.compute_hash(db, &range.bucket)?;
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
fn check_leaves(leaves: &mut [(u64, LeafRows<()>)]) -> Result<ControlFlow<()>> {
    if let Some(error) = leaves.iter_mut().find_map(|(_, leaf)| leaf.error.take()) {
        return Err(error);
    }

    let is_past_end = leaves.iter().any(|(_, leaf)| leaf.has_later_rows);
    Ok(if is_past_end { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
}

/// Computes the checksum of each leaf page, and the fingerprints of its keys if `tracks_keys` is
/// set.
struct LeafSummarizer {
    extent: ScanExtent,
    tracks_keys: bool,
}

impl LeafVisitor for LeafSummarizer {
    type ThreadCache = ();
    type Out = LeafRows<()>;

    fn visit_leaf(&self, (): &mut (), page: u64, node: &Node<'_>) -> (Self::Out, usize) {
        let page_error = |problem| Error::Page { page, offset: 0, problem };
        let mut read_fingerprint = |_: RowKey, element: &LeafElement<'_>| {
            let key = key_of(element.value).ok_or_else(|| {
                invalid_row_error(element.key, "the value is not a valid KeyValue message")
            })?;
            Ok((Fingerprint::from_key(key), ()))
        };
        let read_facts: Option<ReadFacts<'_, ()>> =
            if self.tracks_keys { Some(&mut read_fingerprint) } else { None };

        let leaf = LeafRows::from_node(node, self.extent, page_error, read_facts);
        let heap_bytes = leaf.heap_bytes();
        (leaf, heap_bytes)
    }
}
