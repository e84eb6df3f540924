//! Rebuilds a database at a given revision from a snapshot and the changes that followed it.
//!
//! Records are ordered by revision, so the archived records are appended to those of the snapshot.
//! The new file is written in one pass, using a fixed amount of memory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek, Write};
use std::ops::ControlFlow;

use etcdr_schemas::pb::disk::Lease;
use etcdr_schemas::{Progress, ReadAt, Revision};
use prost::Message as _;

use crate::error::{Error, Result};
use crate::format::bolt::writer::Writer;
use crate::format::bolt::{Bucket, Db};
use crate::format::buckets::{self, meta};
use crate::format::mvcc::{RowKey, TakeRow};
use crate::scan::hash::{LiveRecordSet, StreamingHashKv};
use crate::scan::keys::LiveRecordLimits;

mod leases;

use leases::LeaseUsage;
pub use leases::{ENDED_LEASE_TTL, GuessReason, GuessedTtl};

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports previous names")]
pub use crate::deprecated::{Moment, Replayed};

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

/// Writes the database as of `moment` to `out`, by adding the records and leases of `source` to
/// `base`.
///
/// # Errors
/// Fails if `base` is corrupt, if the records of `source` do not continue from `base` up to the
/// target revision, or if `out` cannot be written.
pub fn replay<R: ReadAt, W: Write + Seek>(
    base: &Db<R>,
    source: &mut dyn RowSource,
    moment: ReplayTarget,
    out: W,
    progress: &dyn Progress,
) -> Result<ReplayOutput<W>> {
    let mut out = Writer::create(out, base.page_size())?;
    let base_buckets = base.buckets()?;
    let mut hash = None;
    let mut usage = LeaseUsage::default();
    let mut guessed_ttls = Vec::new();
    let replaced = buckets::ALL.into_iter().filter(|name| source.bucket(name).is_some());
    let names: BTreeSet<_> =
        base_buckets.iter().map(|bucket| bucket.name.as_slice()).chain(replaced).collect();

    progress.begin("replay", Some(base.size()));
    for name in names {
        out.bucket(name)?;
        if let Some(rows) = source.bucket(name) {
            rows.iter().try_for_each(|(key, value)| out.row(key, value))?;
            continue;
        }
        let Some(bucket) = base_buckets.iter().find(|bucket| bucket.name == name) else { continue };
        match name {
            buckets::KEY => {
                let mut filter = CompactedRecordFilter::new(base, bucket, source, moment)?;
                write_key_bucket(base, bucket, source, &mut filter, &mut out, progress)?;
                hash = filter.hash_kv.map(|hash| hash.value());
                usage = filter.lease_usage;
            }
            buckets::LEASE => {
                let plan = usage.choose_leases_to_add(base, bucket, source, moment)?;
                guessed_ttls = plan.guessed_ttls;
                let mut added: Vec<_> =
                    plan.ttls.into_iter().map(|(id, ttl)| lease_row(id, ttl)).collect();
                added.sort();
                // If the snapshot already has a lease, keep its record.
                merge_bucket(base, bucket, &added, false, &mut out)?;
            }
            buckets::META => {
                let marker_record = |key: &[u8], revision| {
                    (key.to_vec(), RowKey::put(revision, 0).encode().to_vec())
                };
                let markers = [meta::FINISHED_COMPACT, meta::SCHEDULED_COMPACT];
                let markers = moment
                    .compacted
                    .map(|revision| markers.map(|key| marker_record(key, revision)));
                let markers = markers.as_ref().map_or(&[][..], |markers| markers);
                merge_bucket(base, bucket, markers, true, &mut out)?;
            }
            _ => merge_bucket(base, bucket, &[], false, &mut out)?,
        }
    }

    progress.end();
    Ok(ReplayOutput { out: out.finish()?, hash, guessed_ttls })
}

/// A filter that drops compacted records of the `key` bucket, while computing the HashKV and
/// tracking lease usage.
struct CompactedRecordFilter {
    /// The target revision.
    target_revision: Revision,
    /// The compact revision, and the records up to that revision that survive the compaction.
    compaction: Option<(Revision, LiveRecordSet)>,
    hash_kv: Option<StreamingHashKv>,
    /// The revision after which records may refer to leases that the snapshot lacks.
    track_leases_after: Revision,
    /// The leases that records after `track_leases_after` refer to.
    lease_usage: LeaseUsage,
    /// The position of the next record in the `key` bucket.
    next_record_index: u32,
}

impl CompactedRecordFilter {
    /// Creates a filter. If `moment` needs a compaction or a hash, this first scans the records to
    /// find the newest record of each key.
    fn new<R: ReadAt>(
        base: &Db<R>,
        bucket: &Bucket,
        source: &mut dyn RowSource,
        ReplayTarget { at, compacted, hashed, snapshot }: ReplayTarget,
    ) -> Result<Self> {
        let hash_marks = hashed
            .and_then(|(at, compact)| StreamingHashKv::required_live_record_limits(at, compact));
        let compaction_marks = compacted
            .map(|at| LiveRecordLimits { as_of_revision: at.0, max_record_revision: at.0 });
        let marks: Vec<_> = hash_marks.into_iter().chain(compaction_marks).collect();
        let mut read_source = |up_to, visit: &mut TakeRow<'_>| source.rows(up_to, visit);
        let mut newest =
            LiveRecordSet::scan_for_each_limit(base, bucket, &marks, &mut read_source)?.into_iter();

        let newest_for_hash = hash_marks.and_then(|_| newest.next());
        let hash_kv =
            hashed.map(|(at, compact)| StreamingHashKv::new(at, compact, newest_for_hash));
        // If no key is live, a compaction removes nothing from the hash.
        let compacted = compacted.zip(newest.next()).filter(|(_, newest)| newest.has_live_keys());
        let track_leases_after = if at < snapshot { Revision(0) } else { snapshot };
        Ok(Self {
            target_revision: at,
            compaction: compacted,
            hash_kv,
            track_leases_after,
            lease_usage: LeaseUsage::default(),
            next_record_index: 0,
        })
    }

    /// Processes the next record, and returns `true` if it should be written.
    fn admit_record(&mut self, row: RowKey, message: &[u8]) -> bool {
        let index = self.next_record_index;
        self.next_record_index = index.saturating_add(1);
        if let Some(hash) = &mut self.hash_kv {
            hash.add_record(index, row, message);
        }
        if row.main > self.track_leases_after {
            self.lease_usage.observe_record(row, message);
        }

        let survives = |(up_to, newest): &(Revision, LiveRecordSet)| {
            row.main > *up_to || newest.is_newest(index)
        };
        self.compaction.as_ref().is_none_or(survives)
    }
}

const INVALID_REVISION_MESSAGE: &str = "the snapshot contains a record without a valid revision";
const DIVERGED_TIMELINE_MESSAGE: &str =
    "the snapshot and the archive contain different changes for the same revision";

/// Writes the `key` bucket up to the target revision: first the records of `base`, then the later
/// ones from `source`.
fn write_key_bucket<R: ReadAt, W: Write + Seek>(
    base: &Db<R>,
    bucket: &Bucket,
    source: &mut dyn RowSource,
    filter: &mut CompactedRecordFilter,
    out: &mut Writer<W>,
    progress: &dyn Progress,
) -> Result<()> {
    let target_revision = filter.target_revision;
    let mut last_base_row = RowKey::put(Revision(0), 0);
    let mut last_base_message = Vec::new();
    base.scan(bucket, &mut |key, value| {
        progress.advance((key.len() + value.len()) as u64);
        let row = RowKey::parse(key).ok_or(Error::Stream { problem: INVALID_REVISION_MESSAGE })?;
        if row.main > target_revision {
            return Ok(ControlFlow::Break(()));
        }
        last_base_row = row;
        last_base_message.clear();
        last_base_message.extend_from_slice(value);
        if filter.admit_record(row, value) {
            out.row(key, value)?;
        }
        Ok(ControlFlow::Continue(()))
    })?;

    source.rows(target_revision, &mut |row, added| {
        if row == last_base_row && added != last_base_message.as_slice() {
            return Err(Error::Stream { problem: DIVERGED_TIMELINE_MESSAGE });
        }
        if row.main <= last_base_row.main
            || row.main > target_revision
            || !filter.admit_record(row, added)
        {
            return Ok(());
        }
        row.with_encoded_bytes(|key| out.row(key, added))
    })
}

/// Copies a bucket, merging in the sorted records in `added`. If both have the same key, the added
/// record wins only if `prefer_added` is set.
fn merge_bucket<R: ReadAt, W: Write + Seek>(
    base: &Db<R>,
    bucket: &Bucket,
    added: &[(Vec<u8>, Vec<u8>)],
    prefer_added: bool,
    out: &mut Writer<W>,
) -> Result<()> {
    let mut added = added.iter().peekable();
    base.scan(bucket, &mut |key, value| {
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
