//! Replays the entries after a base's consistent index, and writes the resulting database.

use std::collections::{BTreeMap, HashMap};
use std::io::{Seek, Write};
use std::ops::ControlFlow;
use std::path::Path;

use etcdr_schemas::report::{ReplayStop, Salvage, StopReason};
use etcdr_schemas::{Progress, RaftIndex, ReadAt, Revision, RunningSha256, Sha256Digest};

use super::apply::{ReplayState, WalEntryApplier, has_nospace_and_corrupt};
use super::auth::PlaintextPasswords;
use super::base::Base;
use super::keys::{KeysNeededByBatch, LiveKeys, RecordLocation};
use super::outcome::{ApplyEntryError, ApplyEntryResult};
use super::readable::RecordSample;
use super::small_buckets::InMemoryBuckets;
use super::spool::ReplayedRecordSpool;
use crate::disk::pipe::write_in_background;
use crate::format::bolt::Db;
use crate::format::buckets::{CLUSTER, MEMBERS, MEMBERS_REMOVED};
use crate::format::facts::read_facts_and_key_bucket;
use crate::format::mvcc::{KeyValue, RowKey, RunningCrc, TakeRow};
use crate::format::request::{RaftProposal, RaftRequest};
use crate::format::wal::survey::{Damage, Survey, Tail};
use crate::replay::{BucketRows, ReplayTarget, RowSource, replay};
use crate::scan::fingerprint::KeyFingerprint;
use crate::scan::rows::for_each_key_record;
use crate::{Error, Result};

/// The maximum number of uncommitted revisions to compare with a backup.
const MAX_COMPARED_REVISIONS: i64 = 100_000;
/// The maximum number of uncommitted records to look up in a snapshot. They need about 40 MB.
const MAX_COMPARED_RECORDS: usize = 250_000;
/// The maximum number of keys in a checksum of the live keys. They need 14 MB.
const MAX_SUMMED_KEYS: usize = 900_000;

/// The memory limits of a replay, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct ReplayLimits {
    /// The memory for the keys that a batch's entries refer to. A batch ends when it reaches this
    /// limit.
    pub batch: usize,
    /// The memory for all keys that are loaded for a batch, including keys matched by ranges.
    pub loaded_keys: usize,
    /// The memory for new records. Beyond this limit, they are written to a temporary file.
    pub buffered_rows: usize,
}

impl Default for ReplayLimits {
    fn default() -> Self {
        Self { batch: 48 << 20, loaded_keys: 112 << 20, buffered_rows: 4 << 20 }
    }
}

/// The result of comparing a replay with a [`RecordSample`], as numbers of sampled records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SampleMatches {
    /// The records that the replay reproduced.
    pub equal: usize,
    /// The records whose revision the replay reached with another result.
    pub different: usize,
    /// The records after the replay's last revision.
    pub later: usize,
}

/// A base database together with the changes from replaying the WAL entries that follow it.
pub struct Replay {
    base: Base,
    state: ReplayState,
    last_index: u64,
    /// The index and the revision up to which entries are known to be committed.
    last_committed: (u64, Revision),
    has_changes: bool,
    early_stop: Option<ReplayStop>,
}

impl Replay {
    /// Creates a replay that applies no entries to `base`. `stop` is the reason, if there is one.
    #[must_use]
    pub fn none(base: Base, stop: Option<ReplayStop>) -> Self {
        let facts = base.facts();
        let state = ReplayState {
            revision: facts.revision,
            compact_revision: facts.compact_revision.map_or(-1, |revision| revision.0),
            named_revision: 0,
            new_records: ReplayedRecordSpool::new(Path::new(""), 0),
            buckets: InMemoryBuckets::default(),
            passwords: PlaintextPasswords::default(),
            had_nospace_and_corrupt: false,
        };
        let last_index = base.index();
        let committed = (last_index, facts.revision);
        Self {
            base,
            state,
            last_index,
            last_committed: committed,
            has_changes: false,
            early_stop: stop,
        }
    }

    /// Applies the entries of `tail`, which must follow the base, until one cannot be reproduced.
    ///
    /// # Errors
    /// Fails if the base, the WAL or the temporary file in `scratch_dir` cannot be accessed.
    pub fn run(
        base: Base,
        wal: &Survey,
        tail: &Tail,
        limits: ReplayLimits,
        scratch_dir: &Path,
        progress: &dyn Progress,
    ) -> Result<Self> {
        let mut replay = Self::none(base, None);
        replay.state.new_records = ReplayedRecordSpool::new(scratch_dir, limits.buffered_rows);

        progress.begin("replay WAL", None);
        let outcome =
            replay.apply_remaining_entries(&ReplayContext { wal, tail, limits, progress });
        progress.end();

        let damage = match outcome {
            Ok(()) => tail.damage.clone(),
            Err(ApplyEntryError::Failed(error)) => return Err(error),
            Err(ApplyEntryError::NotReproducible(reason)) => Some(Damage {
                reason: StopReason::NotReproducible,
                message: format!("entry {} cannot be replayed: {reason}", replay.last_index + 1),
            }),
        };
        replay.early_stop = damage.map(|damage| wal.stop_after(replay.last_index, damage));
        Ok(replay)
    }

    /// Returns the base database.
    #[must_use]
    pub const fn base(&self) -> &Base {
        &self.base
    }

    /// Replaces the base with another handle on the same database, which was checked while the
    /// replay ran. The digest of the result depends on that check.
    #[must_use]
    pub fn with_checked_base(self, base: Base) -> Self {
        Self { base, ..self }
    }

    /// Discards the replayed entries and returns the base.
    #[must_use]
    pub fn into_base(self) -> Base {
        self.base
    }

    /// Returns `true` if any replayed entry may have changed keys, leases, alarms or auth data.
    #[must_use]
    pub const fn has_changes(&self) -> bool {
        self.has_changes
    }

    /// Returns the last revision that is known to be committed.
    #[must_use]
    pub const fn committed_revision(&self) -> Revision {
        self.last_committed.1
    }

    /// Returns the highest revision that a replayed request shows a client to have seen.
    #[must_use]
    pub const fn named_revision(&self) -> Revision {
        Revision(self.state.named_revision)
    }

    /// Returns the salvage report, leaving `lost_revisions` and `rejected_bases` empty.
    #[must_use]
    pub fn report(&self) -> Salvage {
        Salvage {
            base: self.base.kind(),
            base_index: RaftIndex(self.base.index()),
            base_revision: self.base.facts().revision,
            last_index: RaftIndex(self.last_index),
            revision: self.state.revision,
            uncommitted_entries: self.last_index - self.last_committed.0,
            stop: self.early_stop.clone(),
            lost_revisions: Vec::new(),
            rejected_bases: Vec::new(),
        }
    }

    /// Calls `visit` for each record up to [`Self::committed_revision`], in revision order.
    ///
    /// # Errors
    /// Fails if the base or the temporary file cannot be read.
    pub fn visit_committed_records(
        &self,
        visit: &mut dyn FnMut(RowKey, &KeyValue<'_>),
    ) -> Result<()> {
        for_each_key_record(self.base.db(), self.base.key_bucket(), &mut |row| {
            visit(row.at, &row.kv);
            Ok(())
        })?;
        self.state.new_records.scan(&mut |_, row, message| {
            if let Some(record) = KeyValue::parse(message)
                && row.main <= self.committed_revision()
            {
                visit(row, &record);
            }
            Ok(())
        })
    }

    /// Returns `true` if a snapshot of the cluster has different records for the uncommitted
    /// revisions.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read.
    pub fn is_contradicted_by_snapshot<R: ReadAt>(&self, snapshot: &Db<R>) -> Result<bool> {
        let (facts, bucket) = read_facts_and_key_bucket(snapshot)?;
        let mut keys = Vec::new();
        let mut digests = Vec::new();
        self.state.new_records.scan(&mut |_, row, message| {
            let is_covered = Some(row.main) > facts.compact_revision && row.main <= facts.revision;
            if is_covered && self.is_compared_with_backup(row) && keys.len() < MAX_COMPARED_RECORDS
            {
                keys.push(row.encode());
                digests.push(Sha256Digest::of(message));
            }
            Ok(())
        })?;

        let is_equal = |at, stored: &[u8]| digests.get(at) == Some(&Sha256Digest::of(stored));
        Ok(snapshot.get_each(&bucket, &keys, &is_equal)?.iter().any(|it| *it != Some(true)))
    }

    /// Returns `true` if the archived changes have different records for the uncommitted revisions.
    ///
    /// # Errors
    /// Fails if the changes cannot be read.
    pub fn is_contradicted_by_changes(&self, changes: &mut dyn RowSource) -> Result<bool> {
        let add = |sums: &mut BTreeMap<Revision, RunningCrc>, row: RowKey, message: &[u8]| {
            if self.is_compared_with_backup(row) {
                sums.entry(row.main).or_default().update_with_record(row, message);
            }
            Ok(())
        };
        let mut replayed = BTreeMap::new();
        self.state.new_records.scan(&mut |_, row, message| add(&mut replayed, row, message))?;
        let mut archived = BTreeMap::new();
        changes.rows(self.state.revision, &mut |row, message| add(&mut archived, row, message))?;

        Ok(archived.iter().any(|(revision, sum)| replayed.get(revision) != Some(sum)))
    }

    /// Compares the replayed records with records that the member stored.
    ///
    /// # Errors
    /// Fails if the temporary file cannot be read.
    pub fn compare_with_sample(&self, sample: &RecordSample) -> Result<SampleMatches> {
        let mut equal = 0;
        self.state.new_records.scan(&mut |_, row, message| {
            let is_equal = |checksum: &u32| *checksum == RecordSample::checksum(message);
            let is_applied = row.main <= self.state.revision;
            equal += usize::from(is_applied && sample.checksums.get(&row).is_some_and(is_equal));
            Ok(())
        })?;

        let count_after =
            |revision| sample.checksums.keys().filter(|row| row.main > revision).count();
        let later = count_after(self.state.revision);
        let different = count_after(self.base.facts().revision) - later - equal;
        Ok(SampleMatches { equal, different, later })
    }

    /// Returns a checksum of the current record of every key, which is comparable between replays
    /// on different bases. Returns `None` if there are too many keys.
    ///
    /// # Errors
    /// Fails if the base or the temporary file cannot be read.
    pub fn live_keys_checksum(&self) -> Result<Option<u64>> {
        let mut live = HashMap::new();
        let mut add = |row: RowKey, key: &[u8], message: &[u8]| {
            if live.len() < MAX_SUMMED_KEYS && row.main <= self.state.revision {
                let key = KeyFingerprint::from_key(key).table_key;
                if row.tombstone {
                    live.remove(&key);
                } else {
                    live.insert(key, crc32c::crc32c(message));
                }
            }
            Ok(())
        };
        for_each_key_record(self.base.db(), self.base.key_bucket(), &mut |row| {
            add(row.at, row.kv.key, row.message)
        })?;
        self.state.new_records.scan(&mut |_, row, message| {
            add(row, KeyValue::parse(message).unwrap_or_default().key, message)
        })?;
        Ok((live.len() < MAX_SUMMED_KEYS).then(|| live.into_values().map(u64::from).sum()))
    }

    /// Returns a digest of the resulting keys, leases, alarms and auth data. It is comparable only
    /// between replays on the same base.
    #[must_use]
    pub fn data_digest(&self) -> Sha256Digest {
        self.digest_without(&[CLUSTER, MEMBERS, MEMBERS_REMOVED])
    }

    /// Writes the database, and returns `out` and a digest that identifies the content.
    ///
    /// # Errors
    /// Fails if the base cannot be read or `out` cannot be written.
    pub fn write<W: Write + Seek + Send>(
        mut self,
        out: W,
        progress: &dyn Progress,
    ) -> Result<(W, Sha256Digest)> {
        let seed = self.digest();
        let passwords = std::mem::take(&mut self.state.passwords);
        passwords.store_hashes(&mut self.state.buckets, seed.as_bytes()).map_err(|error| {
            match error {
                ApplyEntryError::Failed(error) => error,
                ApplyEntryError::NotReproducible(problem) => {
                    Error::Rows { bucket: "authUsers".to_owned(), problem }
                }
            }
        })?;

        let at = self.state.revision;
        let compacted = Some(Revision(self.state.compact_revision)).filter(|compacted| {
            compacted.0 >= 0 && Some(*compacted) > self.base.facts().compact_revision
        });
        let replay_target = ReplayTarget { at, compacted, snapshot: at, hashed: None };
        let mut changes = ReplayedChanges { state: &self.state, empty_lease_ttls: BTreeMap::new() };

        let (out, ()) = write_in_background(out, |pipe| {
            replay(self.base.db(), &mut changes, replay_target, pipe, progress).map(drop)
        })?;
        Ok((out, self.digest()))
    }

    /// Returns `true` if the record is uncommitted and within the range that is compared with
    /// backups.
    fn is_compared_with_backup(&self, row: RowKey) -> bool {
        let after_commit = row.main.0 - self.last_committed.1.0;
        (1..=MAX_COMPARED_REVISIONS).contains(&after_commit) && row.main <= self.state.revision
    }

    fn digest(&self) -> Sha256Digest {
        self.digest_without(&[])
    }

    fn digest_without(&self, ignored_buckets: &[&[u8]]) -> Sha256Digest {
        let ReplayState { revision, compact_revision: compacted, new_records, buckets, .. } =
            &self.state;
        let mut sha = RunningSha256::new();
        let summary =
            format!("{:?} {:?} {revision} {compacted}", self.base.sum(), new_records.checksum());
        sha.update(summary.as_bytes());
        for (bucket, rows) in
            buckets.buckets().iter().filter(|(name, _)| !ignored_buckets.contains(name))
        {
            for part in rows.iter().flat_map(|(key, value)| [*bucket, key, value]) {
                sha.update(&(part.len() as u64).to_le_bytes());
                sha.update(part);
            }
        }
        sha.finish()
    }
}

// Batch processing.

/// The inputs that all batches of a replay share.
struct ReplayContext<'a> {
    wal: &'a Survey,
    tail: &'a Tail,
    limits: ReplayLimits,
    progress: &'a dyn Progress,
}

impl ReplayContext<'_> {
    fn check_interrupt(&self) -> Result<()> {
        self.progress.go_on().map_err(|source| Error::Source { source })
    }

    /// Chooses a batch that starts at index `first` and ends at or before `last`. Returns the keys
    /// that it needs and its last index.
    fn next_batch(&self, first: u64, mut last: u64) -> Result<(KeysNeededByBatch, u64)> {
        let mut needed = KeysNeededByBatch::default();
        self.wal.read(self.tail, first..=last, &mut |entry| {
            let proposal = RaftProposal::decode(entry);
            proposal.iter().for_each(|proposal| needed.add(proposal));
            if proposal.is_some() && needed.memory_bytes() < self.limits.batch {
                return Ok(ControlFlow::Continue(()));
            }
            last = entry.index;
            Ok(ControlFlow::Break(()))
        })?;
        Ok((needed, last))
    }
}

impl Replay {
    /// Applies all remaining entries in batches, halving a batch whose keys exceed the memory
    /// limit.
    fn apply_remaining_entries(&mut self, context: &ReplayContext<'_>) -> ApplyEntryResult {
        if self.last_index >= context.tail.last {
            return Ok(());
        }
        self.state.buckets = InMemoryBuckets::load(self.base.db())?;
        self.state.had_nospace_and_corrupt = has_nospace_and_corrupt(&self.state.buckets);

        let mut max_last = context.tail.last;
        while self.last_index < context.tail.last {
            let first = self.last_index + 1;
            let (needed, last) = context.next_batch(first, max_last)?;
            match self.load_keys(needed, context)? {
                Some(keys) => {
                    self.apply_batch(keys, last, context)?;
                    max_last = context.tail.last;
                }
                None if last > first => max_last = first + (last - first) / 2,
                None => {
                    return Err(ApplyEntryError::NotReproducible(
                        "the keys exceed the memory limit for replaying a WAL",
                    ));
                }
            }
        }
        Ok(())
    }

    /// Loads the current versions of the needed keys. Returns `None` if they exceed the memory
    /// limit.
    fn load_keys(
        &self,
        needed: KeysNeededByBatch,
        context: &ReplayContext<'_>,
    ) -> Result<Option<LiveKeys>> {
        let mut keys = LiveKeys::default();
        if needed.memory_bytes() == 0 {
            return Ok(Some(keys));
        }

        let mut record = |row: RowKey, kv: &KeyValue<'_>, location| {
            let fits = keys.memory_bytes() <= context.limits.loaded_keys;
            if fits && (needed.contains(kv) || keys.get(kv.key).is_some()) {
                keys.apply_record(row, kv, location);
            }
            context.check_interrupt()
        };
        for_each_key_record(self.base.db(), self.base.key_bucket(), &mut |row| {
            record(row.at, &row.kv, RecordLocation::BaseDatabase { sub: row.at.sub })
        })?;
        self.state.new_records.scan(&mut |offset, row, message| {
            record(
                row,
                &KeyValue::parse(message).unwrap_or_default(),
                RecordLocation::Spool { offset },
            )
        })?;
        Ok((keys.memory_bytes() <= context.limits.loaded_keys).then_some(keys))
    }

    fn apply_batch(
        &mut self,
        live_keys: LiveKeys,
        last: u64,
        context: &ReplayContext<'_>,
    ) -> ApplyEntryResult {
        let mut applier = WalEntryApplier { base: &self.base, state: &mut self.state, live_keys };
        let mut outcome = Ok(());
        context.wal.read(context.tail, self.last_index + 1..=last, &mut |entry| {
            context.check_interrupt()?;
            context.progress.advance(entry.data.as_ref().map_or(0, |data| data.len() as u64));
            let Some(proposal) = RaftProposal::decode(entry) else {
                outcome = Err(ApplyEntryError::NotReproducible(
                    "etcdr does not support this type of request",
                ));
                return Ok(ControlFlow::Break(()));
            };
            outcome = applier.apply(&proposal);
            if outcome.is_err() {
                return Ok(ControlFlow::Break(()));
            }

            self.last_index = entry.index;
            self.has_changes |=
                !matches!(proposal.request, RaftRequest::NoEffect | RaftRequest::Cluster(_));
            if entry.index <= context.tail.commit {
                self.last_committed = (entry.index, applier.state.revision);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        outcome?;

        let is_complete = self.last_index == last;
        if is_complete {
            Ok(())
        } else {
            Err(ApplyEntryError::NotReproducible("it is not in the WAL"))
        }
    }
}

/// The replayed records and buckets, as a [`RowSource`] for writing the new database.
struct ReplayedChanges<'a> {
    state: &'a ReplayState,
    empty_lease_ttls: BTreeMap<i64, i64>,
}

impl RowSource for ReplayedChanges<'_> {
    fn rows(&mut self, _: Revision, visit: &mut TakeRow<'_>) -> Result<()> {
        self.state.new_records.scan(&mut |_, row, message| visit(row, message))
    }

    fn leases(&self) -> &BTreeMap<i64, i64> {
        &self.empty_lease_ttls
    }

    fn bucket(&self, name: &[u8]) -> Option<&BucketRows> {
        self.state.buckets.buckets().get(name)
    }
}
