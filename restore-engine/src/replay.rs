//! Rebuilds a database at a given revision from a snapshot and the changes that followed it.
//!
//! Records are ordered by revision, so the archived records are appended to those of the snapshot.
//! The snapshot is read in file order, the archived records at most twice, and the new file is
//! written from start to end.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek, Write};
use std::ops::ControlFlow;

use etcdr_schemas::pb::disk::Lease;
use etcdr_schemas::report::History;
use etcdr_schemas::{Progress, ReadAt, Revision};
use prost::Message as _;

use crate::error::{DIVERGED_TIMELINE_MESSAGE, Error, Result};
use crate::format::bolt::writer::Writer;
use crate::format::bolt::{Bucket, Db};
use crate::format::buckets::{self, meta};
use crate::format::mvcc::{CrcCombiner, RowKey, RunningCrc, TakeRow};
use crate::ordered::{IndexedDb, ScanTotals};
use crate::restore::WrittenRecords;
use crate::scan::hash::{HashKvFilter, LiveRecordSet};
use crate::scan::keys::LiveRecordLimits;

mod first_pass;
mod leases;

pub use first_pass::FirstPass;
use leases::LeaseUsage;
pub use leases::{ENDED_LEASE_TTL, GuessReason, GuessedTtl};

/// The records of a small bucket, as a map from key to value.
pub type BucketRows = BTreeMap<Vec<u8>, Vec<u8>>;

/// A source of the records that follow a snapshot, in revision order.
pub trait RowSource {
    /// Passes every record up to revision `up_to` to `visit`. Later records may be passed too. A
    /// replay calls this method several times.
    ///
    /// # Errors
    /// Fails if the records cannot be read or if `visit` fails.
    fn rows(&mut self, up_to: Revision, visit: &mut TakeRow<'_>) -> Result<()>;

    /// Returns the total size of the records' keys and values, if it is known in advance.
    fn record_bytes(&self) -> Option<u64> {
        None
    }

    /// Returns `true` if there is enough memory to read the records while the snapshot is read.
    fn can_be_read_with_base(&self) -> bool {
        false
    }

    /// Returns the recorded TTL in seconds for each lease ID. The map is complete only after
    /// [`RowSource::rows`] has been called.
    fn leases(&self) -> &BTreeMap<i64, i64>;

    /// Returns `true` if the lease had already expired or been revoked when its TTL was requested.
    /// The result is valid only after [`RowSource::rows`] has been called.
    fn has_lease_ended(&self, _id: i64) -> bool {
        false
    }

    /// Returns the records that replace the small bucket `name`, if the source has its exact
    /// contents.
    fn bucket(&self, _name: &[u8]) -> Option<&BucketRows> {
        None
    }
}

/// The point in time that a replay rebuilds.
#[derive(Debug, Clone, Copy)]
pub struct ReplayTarget {
    /// The target revision. Later records are omitted.
    pub at: Revision,
    /// A compact revision above the snapshot's, if any. This is the cluster's compact revision at
    /// that time, or `at` to drop the revision history. Records that this compaction removed are
    /// omitted.
    pub compacted: Option<Revision>,
    /// The revision of the snapshot. If it is above `at`, leases that are missing from the snapshot
    /// had ended by the time it was taken.
    pub snapshot: Revision,
    /// The revision (at most `at`) and compact revision (-1 if never compacted) at which members
    /// reported their HashKV, if it should be computed. The hash covers the records before any are
    /// omitted.
    pub hashed: Option<(Revision, i64)>,
}

impl ReplayTarget {
    /// Returns the part of the revision history that the rebuilt database contains.
    #[must_use]
    pub fn history(self) -> History {
        if self.compacted == Some(self.at) { History::Current } else { History::All }
    }
}

/// The limits up to which each part of a replay needs the newest record of every key.
#[derive(Debug, Clone, Copy)]
struct NeededLiveRecords {
    hash: Option<LiveRecordLimits>,
    compaction: Option<LiveRecordLimits>,
    /// `None` also if the summary shares the records of the compaction.
    summary: Option<LiveRecordLimits>,
    has_summary: bool,
}

impl NeededLiveRecords {
    fn new(replay_target: ReplayTarget, wants_summary: bool) -> Self {
        let for_hash = |(at, compact)| HashKvFilter::required_live_record_limits(at, compact);
        let up_to =
            |at: Revision| LiveRecordLimits { as_of_revision: at.0, max_record_revision: at.0 };
        let hash = replay_target.hashed.and_then(for_hash);
        let compaction = replay_target.compacted.map(up_to);
        // The summary is not worth its own pass over the changes. Kubernetes always compacts.
        let has_summary = wants_summary && (hash.is_some() || compaction.is_some());
        let summary = (has_summary && replay_target.history() == History::All)
            .then(|| up_to(replay_target.at));
        Self { hash, compaction, summary, has_summary }
    }

    fn last_revision(self) -> Option<Revision> {
        self.limits().iter().map(|limits| Revision(limits.as_of_revision)).max()
    }

    fn limits(self) -> Vec<LiveRecordLimits> {
        [self.hash, self.compaction, self.summary].into_iter().flatten().collect()
    }
}

/// The result of a replay.
#[derive(Debug)]
pub struct ReplayOutput<W> {
    /// The output that the database was written to.
    pub out: W,
    /// The HashKV, if [`ReplayTarget::hashed`] requested it.
    pub hash: Option<u32>,
    /// The guessed TTLs of leases that have keys at the target revision but no recorded TTL.
    pub guessed_ttls: Vec<GuessedTtl>,
}

/// Writes the database as of `replay_target` to `out`, by adding the records and leases of `source`
/// to `base`. Scattered records are sorted in the scratch directory of `base`. Without one, `base`
/// is read again for each 16 MiB of them.
///
/// # Errors
/// Fails if `base` is corrupt, if the records of `source` do not continue from `base` up to the
/// target revision, or if `out` cannot be written.
pub fn replay<R: ReadAt, W: Write + Seek>(
    base: &Db<R>,
    source: &mut dyn RowSource,
    replay_target: ReplayTarget,
    out: W,
    progress: &dyn Progress,
) -> Result<ReplayOutput<W>> {
    let needed = NeededLiveRecords::new(replay_target, false);
    let first = first_pass::read(base, source, replay_target.at, needed.last_revision(), progress)?;
    Ok(complete_replay(&first, source, replay_target, false, out, progress)?.0)
}

/// Completes a [`replay`] whose `first` pass was made for `moment.at`.
///
/// With `needs_summary`, also returns a summary that makes a restore of `out` for Kubernetes
/// faster, unless that would take another pass or too much memory.
///
/// # Errors
/// See [`replay`].
pub fn complete_replay<R: ReadAt, W: Write + Seek>(
    first: &FirstPass<'_, R>,
    source: &mut dyn RowSource,
    replay_target: ReplayTarget,
    needs_summary: bool,
    out: W,
    progress: &dyn Progress,
) -> Result<(ReplayOutput<W>, Option<WrittenRecords>)> {
    let needed = NeededLiveRecords::new(replay_target, needs_summary);
    let base = &first.base;
    let mut out = Writer::create(out, base.db().page_size())?;
    let base_buckets = base.buckets()?;
    let mut hash = None;
    let mut usage = LeaseUsage::default();
    let mut guessed_ttls = Vec::new();
    let replaced = buckets::ALL.into_iter().filter(|name| source.bucket(name).is_some());
    let names: BTreeSet<_> =
        base_buckets.iter().map(|bucket| bucket.name.as_slice()).chain(replaced).collect();

    let mut summary = None;
    for name in names {
        out.bucket(name)?;
        if let Some(rows) = source.bucket(name) {
            rows.iter().try_for_each(|(key, value)| out.row(key, value))?;
            continue;
        }
        let Some(bucket) = base_buckets.iter().find(|bucket| bucket.name == name) else { continue };
        match name {
            buckets::KEY => {
                let selection =
                    RecordSelection::new(first, source, replay_target, needed, progress)?;
                if needed.has_summary {
                    summary = WrittenRecords::new(replay_target.history());
                }
                let mut write = |index, row: RowKey, message: &[u8]| {
                    // Records up to an earlier snapshot refer only to leases that it contains.
                    if replay_target.at < replay_target.snapshot
                        || row.main > replay_target.snapshot
                    {
                        usage.observe_record(row, message);
                    }
                    row.with_encoded_bytes(|key| {
                        if let Some(records) = &mut summary
                            && !records.add(key, message, selection.is_live(index))
                        {
                            summary = None;
                        }
                        out.row(key, message)
                    })
                };
                let write: &mut WriteRecord<'_> = &mut write;
                hash = replay_key_bucket(
                    base,
                    &selection,
                    source,
                    replay_target,
                    Some(write),
                    progress,
                )?;
            }
            buckets::LEASE => {
                let plan = usage.choose_leases_to_add(base, bucket, source, replay_target)?;
                guessed_ttls = plan.guessed_ttls;
                let mut added: Vec<_> =
                    plan.ttls.into_iter().map(|(id, ttl)| lease_row(id, ttl)).collect();
                added.sort();
                // If the snapshot already has a lease, keep its record.
                merge_bucket(base, bucket, &added, false, &mut out)?;
            }
            buckets::META => write_meta_bucket(base, bucket, replay_target, &mut out)?,
            _ => merge_bucket(base, bucket, &[], false, &mut out)?,
        }
    }

    Ok((ReplayOutput { out: out.finish()?, hash, guessed_ttls }, summary))
}

/// Reads and checks the same records as [`replay`], and returns the HashKV that
/// [`ReplayTarget::hashed`] requests. Reads `base` twice, and stores no keys or values.
///
/// # Errors
/// See [`replay`].
pub fn replay_hash<R: ReadAt>(
    base: &Db<R>,
    source: &mut dyn RowSource,
    replay_target: ReplayTarget,
    progress: &dyn Progress,
) -> Result<Option<u32>> {
    let replay_target = ReplayTarget { compacted: None, ..replay_target };
    let needed = NeededLiveRecords::new(replay_target, false);
    let first = first_pass::read(base, source, replay_target.at, needed.last_revision(), progress)?;
    let selection = RecordSelection::new(&first, source, replay_target, needed, progress)?;
    replay_key_bucket(&first.base, &selection, source, replay_target, None, progress)
}

/// Decides which records survive the compaction, and which ones HashKV includes.
struct RecordSelection {
    /// The compact revision, and the records up to that revision that survive the compaction.
    compaction: Option<(Revision, LiveRecordSet)>,
    hash_kv: Option<HashKvFilter>,
    /// The newest records at the target revision, if a summary needs them and they are not
    /// those of `compaction`.
    live: Option<LiveRecordSet>,
}

impl RecordSelection {
    /// Creates the selection. If `replay_target` needs a compaction or a hash, this first scans the
    /// records to find the newest record of each key.
    fn new<R: ReadAt>(
        FirstPass { base, keys }: &FirstPass<'_, R>,
        source: &mut dyn RowSource,
        replay_target: ReplayTarget,
        needed: NeededLiveRecords,
        progress: &dyn Progress,
    ) -> Result<Self> {
        let ReplayTarget { compacted, hashed, .. } = replay_target;
        let mut newest = LiveRecordSet::scan_for_each_limit(
            base.db().scratch_dir(),
            &|consume| base.visit_summaries(consume),
            &needed.limits(),
            &mut |up_to, visit| keys.visit(source, up_to, visit, progress),
        )?
        .into_iter();

        let newest_for_hash = needed.hash.and_then(|_| newest.next());
        let hash_kv = hashed.map(|(at, compact)| HashKvFilter::new(at, compact, newest_for_hash));
        let compaction = compacted.and_then(|up_to| Some((up_to, newest.next()?)));
        // If no key is live, a compaction removes nothing from the hash.
        let compaction = compaction.filter(|(_, newest)| newest.has_live_keys());
        Ok(Self { compaction, hash_kv, live: newest.next() })
    }

    fn is_live(&self, index: u32) -> bool {
        let compacted = self.compaction.as_ref().map(|(_, newest)| newest);
        self.live.as_ref().or(compacted).is_some_and(|live| live.is_newest(index))
    }

    /// Like etcd, keeps the tombstones at the compact revision, which a watch from that revision
    /// must receive (FORMATS.md 2.3).
    fn survives(&self, index: u32, row: RowKey) -> bool {
        let Some((up_to, newest)) = &self.compaction else { return true };
        row.main > *up_to || row.main == *up_to && row.tombstone || newest.is_newest(index)
    }

    fn is_hashed(&self, index: u32, row: RowKey) -> bool {
        self.hash_kv.as_ref().is_some_and(|filter| filter.includes(index, row))
    }
}

/// A callback that receives a record, and its position among the records before any are omitted.
type WriteRecord<'a> = dyn FnMut(u32, RowKey, &[u8]) -> Result<()> + 'a;

/// Passes the surviving records up to the target revision to `write`: first those of `base`, then
/// the later ones from `source`. Returns the HashKV, if `replay_target` requests it.
fn replay_key_bucket<R: ReadAt>(
    base: &IndexedDb<'_, R>,
    selection: &RecordSelection,
    source: &mut dyn RowSource,
    replay_target: ReplayTarget,
    mut write: Option<&mut WriteRecord<'_>>,
    progress: &dyn Progress,
) -> Result<Option<u32>> {
    let is_written = write.is_some();
    let is_wanted = |index, row| is_written && selection.survives(index, row);
    let mut write =
        |index, row, message: &[u8]| write.as_mut().map_or(Ok(()), |it| it(index, row, message));

    let ScanTotals { records: mut next_index, mut checksum, last } = base.scan(
        &is_wanted,
        &|index, row| selection.is_hashed(index, row),
        &mut |row| write(row.index, row.at, row.message),
        progress,
    )?;

    let (last_row, last_message) = last.unwrap_or((RowKey::put(Revision(0), 0), Vec::new()));
    let mut append = |row: RowKey, message: &[u8]| {
        if row == last_row && message != last_message {
            return Err(Error::Stream { problem: DIVERGED_TIMELINE_MESSAGE });
        }
        if row.main <= last_row.main || row.main > replay_target.at {
            return Ok(());
        }

        let index = next_index;
        next_index = index.saturating_add(1);
        if selection.is_hashed(index, row) {
            checksum.update_with_record(row, message);
        }
        if is_wanted(index, row) { write(index, row, message) } else { Ok(()) }
    };
    read_changes(source, replay_target.at, &mut append, "replay", progress)?;

    let mut bucket_name = RunningCrc::default();
    bucket_name.update(buckets::KEY);
    Ok(replay_target.hashed.map(|_| CrcCombiner::new().combine(bucket_name, checksum).crc()))
}

/// Passes the records of `source` to `visit`, and reports that as `stage`.
fn read_changes(
    source: &mut dyn RowSource,
    up_to: Revision,
    visit: &mut TakeRow<'_>,
    stage: &'static str,
    progress: &dyn Progress,
) -> Result<()> {
    progress.begin(stage, source.record_bytes());
    source.rows(up_to, &mut |row, message| {
        progress.go_on().map_err(|source| Error::Source { source })?;
        progress.advance((RowKey::LEN + message.len()) as u64);
        visit(row, message)
    })?;
    progress.end();
    Ok(())
}

/// Copies the `meta` bucket, and records the compaction of `replay_target` in it.
fn write_meta_bucket<R: ReadAt, W: Write + Seek>(
    base: &IndexedDb<'_, R>,
    bucket: &Bucket,
    replay_target: ReplayTarget,
    out: &mut Writer<W>,
) -> Result<()> {
    let marker_record =
        |key: &[u8], revision| (key.to_vec(), RowKey::put(revision, 0).encode().to_vec());
    let markers = [meta::FINISHED_COMPACT, meta::SCHEDULED_COMPACT];
    let markers =
        replay_target.compacted.map(|revision| markers.map(|key| marker_record(key, revision)));
    let markers = markers.as_ref().map_or(&[][..], |markers| markers);
    merge_bucket(base, bucket, markers, true, out)
}

/// Copies a bucket, merging in the sorted records in `added`. If both have the same key, the added
/// record wins only if `prefer_added` is set.
fn merge_bucket<R: ReadAt, W: Write + Seek>(
    base: &IndexedDb<'_, R>,
    bucket: &Bucket,
    added: &[(Vec<u8>, Vec<u8>)],
    prefer_added: bool,
    out: &mut Writer<W>,
) -> Result<()> {
    let mut added = added.iter().peekable();
    base.scan_small_bucket(bucket, &mut |key, value| {
        while let Some((key, value)) = added.next_if(|(added_key, _)| added_key.as_slice() < key) {
            out.row(key, value)?;
        }
        let replacement =
            added.next_if(|(added_key, _)| added_key.as_slice() == key).filter(|_| prefer_added);
        out.row(key, replacement.map_or(value, |(_, value)| value))?;
        Ok(ControlFlow::Continue(()))
    })?;
    added.try_for_each(|(key, value)| out.row(key, value))
}

/// Encodes the key and value of a record in the `lease` bucket. `ttl` is in seconds.
#[must_use]
pub fn lease_row(id: i64, ttl: i64) -> (Vec<u8>, Vec<u8>) {
    let lease = Lease { id: Some(id), ttl: Some(ttl), remaining_ttl: None };
    (id.to_be_bytes().to_vec(), lease.encode_to_vec())
}
