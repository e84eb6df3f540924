//! Rebuilds a database from an ordered scan of its records.
//!
//! The result is defragmented, has no leftover data in free pages, and omits the records that the
//! plan excludes. Records are streamed from the old file to the new one. A prescan first determines
//! which record is the newest for each key, and which keys have an expired lease. The prescan needs
//! one bit per record, plus tables whose size is bounded regardless of the database size.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Seek, Write};
use std::ops::ControlFlow;

use etcdr_schemas::report::{History, KubernetesFacts, PlannedRebuild, Rebuilt};
use etcdr_schemas::stream::RowSum;
use etcdr_schemas::{NoProgress, Progress, ReadAt, Revision};
use filter::RebuildRecordFilter;
use prescan::{
    KeyLeaseTracker, LeaseIndex, MAX_LEASED_KEYS_PER_PASS, count_keys_by_lease, missing_lease,
    track_record_lease,
};

use crate::error::{Error, Result};
use crate::format::bolt::patch::Patch;
use crate::format::bolt::writer::Writer;
use crate::format::bolt::{Bucket, Db};
use crate::format::buckets;
use crate::format::mvcc::{RowKey, RunningCrc, strip_lease_field};
use crate::kubernetes::ChecklistCounter;
use crate::ordered::IndexedDb;
use crate::scan::rows::{Row, for_each_key_record, invalid_key_record_error};

mod filter;
pub(crate) mod prescan;
mod written;

pub(crate) use prescan::{
    MissingLeases, RebuildPrescan, find_missing_leases, missing_leases_report,
    replacement_lease_records,
};
pub use written::WrittenRecords;

fn too_many_keys_error() -> Error {
    Error::Limit { what: "keys in a database", limit: 1 << 50 }
}

// The pass that reads the old database and writes the new one.

/// The statistics and findings of a rebuild.
#[derive(Debug)]
pub(crate) struct RebuildOutcome {
    pub(crate) summary: Rebuilt,
    pub(crate) missing_leases: MissingLeases,
    pub(crate) kubernetes_facts: Option<KubernetesFacts>,
    pub(crate) other_prefix_warning: Option<etcdr_schemas::Notice>,
    /// The checksum of the written records, for comparison when they are read back.
    pub(crate) checksum: RecordChecksum,
    /// A patch that gives the source the same records, unless too many records differ.
    pub(crate) as_patch: Option<Patch>,
}

/// The maximum number of removed records in [`RebuildOutcome::as_patch`]. They need about 8 MB.
const MAX_PATCHED_RECORDS: usize = 100_000;

/// Collects the records that a rebuild removes or adds, as long as they are few.
struct Difference(Option<Patch>);

impl Difference {
    fn remove(&mut self, bucket: &[u8], key: &[u8]) {
        let Some(patch) = &mut self.0 else { return };
        let removed = patch.remove.entry(bucket.to_vec()).or_default();
        removed.insert(key.to_vec());
        if removed.len() > MAX_PATCHED_RECORDS {
            self.0 = None;
        }
    }

    fn insert(&mut self, bucket: &[u8], records: BTreeMap<Vec<u8>, Vec<u8>>) {
        if let Some(patch) = &mut self.0 {
            patch.insert.insert(bucket.to_vec(), records);
        }
    }
}

/// Writes the records of `source` to a new database in `out`, applying `patch` and omitting
/// everything that `plan` excludes.
///
/// # Errors
/// Fails if `source` cannot be read or `out` cannot be written. Returns [`Error::Request`] if a
/// prefix to keep matches no key.
pub(crate) fn rewrite_database<R: ReadAt, W: Write + Seek>(
    source: &IndexedDb<'_, R>,
    patch: &Patch,
    (plan, prescan): (&PlannedRebuild, &RebuildPrescan),
    out: W,
    progress: &dyn Progress,
) -> Result<(W, RebuildOutcome)> {
    DatabaseRebuilder::new(source, patch, (plan, prescan), out)?.run(progress)
}

/// Returns the outcome that [`rewrite_database`] would have for `db`, whose `key` bucket holds the
/// `written` records. Reads only the other buckets.
pub(crate) fn rehearse_rewrite<R: ReadAt>(
    db: &Db<R>,
    patch: &Patch,
    written: &WrittenRecords,
) -> Result<RebuildOutcome> {
    let source = IndexedDb::without_index(db);
    let prescan = RebuildPrescan::with_api_server_leases(written.api_server_leases.clone());
    let rebuilder =
        DatabaseRebuilder::new(&source, patch, (written.plan(), &prescan), io::empty())?;
    let (_, outcome) =
        DatabaseRebuilder { written: Some(written), ..rebuilder }.run(&NoProgress)?;
    Ok(outcome)
}

/// The state of a rebuild in progress.
struct DatabaseRebuilder<'a, R, W> {
    source: &'a IndexedDb<'a, R>,
    /// The records of the source's `key` bucket, if they need not be read.
    written: Option<&'a WrittenRecords>,
    difference: Difference,
    patch: &'a Patch,
    plan: &'a PlannedRebuild,
    prescan: &'a RebuildPrescan,
    lease_index: LeaseIndex<'a, R>,
    out: ChecksumWriter<W>,
    summary: Rebuilt,
    missing_leases: MissingLeases,
    /// The tracked leases that must be kept because restored keys are still attached to them.
    used_leases: BTreeSet<i64>,
    checklist_counter: Option<ChecklistCounter>,
}

impl<'a, R: ReadAt, W: Write + Seek> DatabaseRebuilder<'a, R, W> {
    fn new(
        source: &'a IndexedDb<'a, R>,
        patch: &'a Patch,
        (plan, prescan): (&'a PlannedRebuild, &'a RebuildPrescan),
        out: W,
    ) -> Result<Self> {
        let db = source.db();
        Ok(Self {
            source,
            written: None,
            difference: Difference((!plan.drop_leases).then(|| patch.clone())),
            patch,
            plan,
            prescan,
            lease_index: LeaseIndex::load(db)?,
            out: ChecksumWriter::new(out, db.page_size())?,
            summary: Rebuilt { source_bytes: db.size(), ..Rebuilt::default() },
            missing_leases: MissingLeases::new(),
            used_leases: BTreeSet::new(),
            checklist_counter: None,
        })
    }

    fn run(mut self, progress: &dyn Progress) -> Result<(W, RebuildOutcome)> {
        let mut source_buckets: BTreeMap<Vec<u8>, Bucket> = BTreeMap::new();
        for bucket in self.source.db().buckets()? {
            source_buckets.insert(bucket.name.clone(), bucket);
        }

        let required = [buckets::LEASE.to_vec()];
        let appended = self.patch.append.iter().map(|(name, ..)| name);
        let bucket_names: BTreeSet<Vec<u8>> = source_buckets
            .keys()
            .chain(self.patch.replace.keys())
            .chain(appended)
            .chain(&required)
            .cloned()
            .collect();

        for name in bucket_names {
            self.write_bucket(&name, source_buckets.get(&name), progress)?;
        }

        let (out, checksum) = self.out.finish()?;
        let outcome = RebuildOutcome {
            summary: self.summary,
            missing_leases: self.missing_leases,
            other_prefix_warning: self
                .checklist_counter
                .as_ref()
                .and_then(ChecklistCounter::other_prefix_warning),
            kubernetes_facts: self.checklist_counter.map(ChecklistCounter::finish),
            checksum,
            as_patch: self.difference.0,
        };
        Ok((out, outcome))
    }

    /// Writes one bucket of the new database. `old` is the source's bucket of that name, if any.
    fn write_bucket(
        &mut self,
        name: &[u8],
        old: Option<&Bucket>,
        progress: &dyn Progress,
    ) -> Result<()> {
        self.out.start_bucket(name)?;
        match (self.patch.replace.get(name), old) {
            (Some(rows), _) => {
                let mut rows: Vec<_> = rows.iter().collect();
                rows.sort();
                rows.into_iter().try_for_each(|(key, value)| self.out.write_record(key, value))?;
            }
            (None, Some(old)) if name == buckets::KEY => match self.written {
                Some(written) => self.adopt_key_records(written)?,
                None => self.write_key_records(old, progress)?,
            },
            (None, old) if name == buckets::LEASE => self.write_lease_records(old)?,
            (None, Some(old)) => self.copy_bucket(old)?,
            (None, None) => {}
        }

        for (bucket, key, value) in &self.patch.append {
            if bucket == name {
                self.out.write_record(key, value)?;
            }
        }
        Ok(())
    }

    fn copy_bucket(&mut self, bucket: &Bucket) -> Result<()> {
        let out = &mut self.out;
        self.source.scan_small_bucket(bucket, &mut |key, value| {
            out.write_record(key, value)?;
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Writes the selected records of the `key` bucket, and tracks the leases that they refer to.
    fn write_key_records(&mut self, bucket: &Bucket, progress: &dyn Progress) -> Result<()> {
        let mut filter = RebuildRecordFilter::new(self.plan.clone());
        let mut tracker = KeyLeaseTracker::new(MAX_LEASED_KEYS_PER_PASS);
        let source = self.source;

        let mut write = |row: Row<'_>| {
            if !filter.should_keep(&row, self.prescan.state_of(&row)) {
                self.difference.remove(buckets::KEY, row.raw);
                return Ok(());
            }
            self.write_key_record(&row)?;
            track_record_lease(&mut tracker, &row, self.lease_to_track(&row)?)
        };
        source.scan(&|_, _| true, &|_, _| false, &mut write, progress)?;

        filter.require_prefixes_matched()?;
        self.finish_lease_pass(&mut tracker)?;
        // If the tracker ran out of room, scan again for the keys that it deferred. The disk has no
        // room to sort them again.
        while tracker.next_pass() {
            let mut filter = RebuildRecordFilter::new(self.plan.clone());
            for_each_key_record(source.db(), bucket, &mut |row| {
                if filter.should_keep(&row, self.prescan.state_of(&row)) {
                    track_record_lease(&mut tracker, &row, self.lease_to_track(&row)?)
                } else {
                    Ok(())
                }
            })?;
            self.finish_lease_pass(&mut tracker)?;
        }

        self.finish_key_bucket(filter)
    }

    /// Accounts for the `written` records as [`Self::write_key_records`] would, but writes none.
    fn adopt_key_records(&mut self, written: &WrittenRecords) -> Result<()> {
        for record in &written.excluded {
            self.difference.remove(buckets::KEY, &record.encode());
        }
        self.out.checksum.key_bucket = written.checksum.key_bucket;
        self.classify_leases(&written.live_keys_by_lease)?;
        self.finish_key_bucket(written.filter.clone())
    }

    fn finish_key_bucket(&mut self, filter: RebuildRecordFilter) -> Result<()> {
        self.summary.dropped = filter.dropped_keys();
        self.summary.rows_read = filter.read.records;
        self.summary.rows_kept = filter.kept.records;
        self.checklist_counter = filter.checklist_counter;
        self.preserve_last_revision(filter.read.last_revision, filter.kept.last_revision)
    }

    /// Writes one record of the `key` bucket, detaching it from its lease if the plan drops leases.
    fn write_key_record(&mut self, row: &Row<'_>) -> Result<()> {
        if !self.plan.drop_leases || row.kv.lease == 0 {
            return self.out.write_record(row.raw, row.message);
        }

        self.summary.rows_detached += 1;
        let invalid_value =
            || invalid_key_record_error(row.raw, "the value is not a valid KeyValue message");
        let detached = strip_lease_field(row.message).ok_or_else(invalid_value)?;
        self.out.write_record(row.raw, &detached)
    }

    /// Returns the record's lease if it is missing or belongs to an API server. If this is the
    /// key's newest record, that lease must be recreated or kept.
    fn lease_to_track(&self, row: &Row<'_>) -> Result<Option<i64>> {
        let lease = row.kv.lease;
        if self.plan.drop_leases || lease == 0 || row.at.tombstone {
            return Ok(None);
        }
        if self.prescan.is_api_server_lease(lease) {
            return Ok(Some(lease));
        }
        missing_lease(&self.lease_index, row)
    }

    fn finish_lease_pass(&mut self, tracker: &mut KeyLeaseTracker) -> Result<()> {
        let mut key_counts = MissingLeases::new();
        count_keys_by_lease(tracker, &mut key_counts)?;
        self.classify_leases(&key_counts)
    }

    /// Classifies each lease, given with its number of live keys, as either in use or missing.
    fn classify_leases(&mut self, key_counts: &BTreeMap<i64, u64>) -> Result<()> {
        for (&lease, keys) in key_counts {
            if self.lease_index.contains(lease)? {
                self.used_leases.insert(lease);
            } else {
                *self.missing_leases.entry(lease).or_default() += keys;
            }
        }
        Ok(())
    }

    /// Appends an empty record at `last_revision` if all of that revision's records were excluded.
    /// Otherwise, the database's revision would decrease.
    fn preserve_last_revision(
        &mut self,
        last_revision: Revision,
        last_kept_revision: Revision,
    ) -> Result<()> {
        let is_bumped = self.patch.append.iter().any(|(bucket, ..)| bucket == buckets::KEY);
        // No record is needed if the compaction marker is set to the last revision.
        if last_kept_revision >= last_revision || is_bumped || self.plan.history == History::Current
        {
            return Ok(());
        }
        self.summary.revision_held_at = Some(last_revision);
        let key = RowKey::put(last_revision, 0).encode();
        self.difference.insert(buckets::KEY, [(key.clone(), Vec::new())].into());
        self.out.write_record(&key, &[])
    }

    /// Writes the `lease` bucket, omitting dropped leases and inserting replacements for missing
    /// ones in key order.
    fn write_lease_records(&mut self, bucket: Option<&Bucket>) -> Result<()> {
        let replacements = replacement_lease_records(&self.missing_leases);
        self.difference.insert(buckets::LEASE, replacements.clone());
        let mut replacements = replacements.into_iter().peekable();
        let out = &mut self.out;
        let rebuilt = &mut self.summary;
        if let Some(bucket) = bucket {
            self.source.scan_small_bucket(bucket, &mut |key, value| {
                let id = prescan::decode_lease_id(key);
                let is_unused =
                    |id| self.prescan.is_api_server_lease(id) && !self.used_leases.contains(&id);
                if self.plan.drop_leases
                    || id.is_some_and(|id| self.prescan.is_lease_expired(id) || is_unused(id))
                {
                    rebuilt.leases_dropped += 1;
                    self.difference.remove(buckets::LEASE, key);
                    return Ok(ControlFlow::Continue(()));
                }

                while let Some((key, value)) =
                    replacements.next_if(|(new_key, _)| new_key.as_slice() < key)
                {
                    out.write_record(&key, &value)?;
                }
                out.write_record(key, value)?;
                Ok(ControlFlow::Continue(()))
            })?;
        }
        replacements.try_for_each(|(key, value)| out.write_record(&key, &value))
    }
}

/// A database writer that computes a [`RecordChecksum`] of everything it writes.
pub(super) struct ChecksumWriter<W> {
    writer: Writer<W>,
    checksum: RecordChecksum,
    is_key_bucket: bool,
}

impl<W: Write + Seek> ChecksumWriter<W> {
    pub(super) fn new(out: W, page_size: u32) -> Result<Self> {
        let writer = Writer::create(out, page_size)?;
        Ok(Self { writer, checksum: RecordChecksum::default(), is_key_bucket: false })
    }

    pub(super) fn start_bucket(&mut self, name: &[u8]) -> Result<()> {
        self.checksum.add_bucket_name(name);
        self.is_key_bucket = name == buckets::KEY;
        self.writer.bucket(name)
    }

    pub(super) fn write_record(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        if self.is_key_bucket {
            self.checksum.add_key_record(key, value);
        } else {
            self.checksum.add_other_record(key, value);
        }
        self.writer.row(key, value)
    }

    pub(super) fn finish(self) -> Result<(W, RecordChecksum)> {
        Ok((self.writer.finish()?, self.checksum))
    }
}

/// The count and checksum of a database's records in key order, independent of the page layout.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RecordChecksum {
    /// The count and checksum for the `key` bucket. The semantic check computes the same sum, so
    /// verification does not need to read these records twice.
    key_bucket: (u64, RunningCrc),
    /// The count and checksum for all other buckets. The sum also covers every bucket name and the
    /// lengths of keys and values.
    other_buckets: (u64, RunningCrc),
}

impl RecordChecksum {
    /// Computes the checksum of an existing database, given the record count and sum of its `key`
    /// bucket.
    ///
    /// # Errors
    /// Fails if the database is corrupt or cannot be read.
    pub(crate) fn from_database<R: ReadAt>(db: &Db<R>, rows: u64, sum: RowSum) -> Result<Self> {
        let mut checksum =
            Self { key_bucket: (rows, RunningCrc::new(sum.crc32c, sum.bytes)), ..Self::default() };
        for bucket in db.buckets()? {
            checksum.add_bucket_name(&bucket.name);
            if bucket.name != buckets::KEY {
                db.scan(&bucket, &mut |key, value| {
                    checksum.add_other_record(key, value);
                    Ok(ControlFlow::Continue(()))
                })?;
            }
        }
        Ok(checksum)
    }

    fn add_bucket_name(&mut self, name: &[u8]) {
        self.other_buckets.1.update(name);
    }

    /// Adds a record of the `key` bucket. Lengths are not hashed, because verification rejects any
    /// key that is not a valid revision.
    fn add_key_record(&mut self, key: &[u8], value: &[u8]) {
        let (rows, sum) = &mut self.key_bucket;
        *rows += 1;
        sum.update(key);
        sum.update(value);
    }

    fn add_other_record(&mut self, key: &[u8], value: &[u8]) {
        let (rows, sum) = &mut self.other_buckets;
        *rows += 1;
        let lengths = [key.len() as u64, value.len() as u64].map(u64::to_le_bytes);
        [lengths.as_flattened(), key, value].into_iter().for_each(|bytes| sum.update(bytes));
    }
}
