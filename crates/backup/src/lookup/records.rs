//! Compares the MVCC records of a backup, a data directory and a live cluster, as evidence for
//! [`relate`].
//!
//! The fingerprint in a manifest is too coarse to relate a snapshot to an earlier state, and a live
//! cluster cannot measure it. A recovery has the decryption key, so it compares single records.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hasher as _};

use etcdr_restore_engine::kubernetes::{ObjectKey, PREFIXES, Role};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::plan::DEFAULT_BUMP_MARGIN;
use etcdr_schemas::Revision;
use etcdr_schemas::lineage::{RecordRange, RelationVerdict, State, relate};
use tokio::task::spawn_blocking;

use crate::Error;
use crate::lookup::keyspace::Keyspace;

mod samples;
#[cfg(test)]
mod tests;

pub use samples::{KeySample, KeySampler, compare_with_cluster};

/// The maximum number of records in a [`RecordSummary`], which then uses 24 MiB.
const MAX_RECORDS: usize = 1 << 20;
/// The maximum number of live keys that are counted, which uses 18 MiB.
const MAX_COUNTED_KEYS: usize = (1 << 21) / 8 * 7 - 1;
/// The maximum number of revision bumps that are remembered.
const MAX_BUMPS: usize = 1024;
/// The smallest gap between two records that counts as a revision bump. A restore that marks the
/// raised revision as compacted leaves no record of it.
const MIN_BUMP_WITHOUT_RECORD: i64 = DEFAULT_BUMP_MARGIN / 2;
/// The maximum length of a key that is kept in memory.
const MAX_KEY_BYTES: usize = 256;

/// The result of comparing the records that two states have at the same revisions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecordEvidence {
    /// The last revision before `conflict` at which both states have the same record.
    pub matched: Option<Revision>,
    /// The first revision at which the states differ in a way that compaction cannot explain.
    pub conflict: Option<Revision>,
}

impl RecordEvidence {
    /// Adds the comparison of one record. Records must be added in revision order.
    fn add(&mut self, revision: Revision, is_equal: bool) {
        if self.conflict.is_some() {
            return;
        }

        if is_equal {
            self.matched = Some(revision);
        } else {
            self.conflict = Some(revision);
            self.matched = self.matched.min(Some(Revision(revision.0.saturating_sub(1))));
        }
    }

    /// Relates two states by their counters and by this evidence, which replaces their own ranges.
    pub fn relate(self, earlier: &State, later: &State) -> RelationVerdict {
        let common = earlier.revision.min(later.revision);
        let matched = self.matched.map(|matched| matched.min(common));
        let conflict_start = Revision(matched.map_or(1, |matched| matched.0.saturating_add(1)));

        let with_ranges = |state: &State, conflicting_records: u64| {
            let range = |bounds, records| RecordRange::new(bounds, true, (records, 0));
            let equal = matched.map(|last| range((Revision::FIRST, last), 1));
            let other =
                self.conflict.map(|last| range((conflict_start, last), conflicting_records));

            let mut state = state.clone();
            state.fingerprint.ranges = equal.into_iter().chain(other).collect();
            // Compaction has been ruled out as the cause of the conflict.
            state.compact_revision = state.compact_revision.filter(|_| other.is_none());
            state
        };
        relate(&with_ranges(earlier, 1), &with_ranges(later, 0))
    }
}

/// The checksums of one MVCC record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RecordChecksums {
    /// The revision, and the position within its transaction.
    position: (Revision, i64),
    key: u32,
    value: u32,
}

/// The parts of one MVCC record that a [`RecordSummary`] needs.
pub struct Record {
    checksums: RecordChecksums,
    key_hash: u64,
    is_client_write: bool,
    /// `true` for the record with an empty key that a restore writes to raise the revision.
    is_bump: bool,
    is_deletion: bool,
    /// The record as a sample, unless its key is too long.
    sample: Option<KeySample>,
}

impl Record {
    /// Summarizes the MVCC record with the key `row`.
    pub fn new(row: RowKey, record: &KeyValue<'_>) -> Self {
        let value = crc32c::crc32c(record.value);
        let mut hasher = DefaultHasher::new();
        hasher.write(record.key);

        let key = crc32c::crc32c(record.key);
        Self {
            checksums: RecordChecksums { position: (row.main, row.sub), key, value },
            key_hash: hasher.finish(),
            is_client_write: !is_written_by_new_control_plane(record.key),
            is_bump: record.key.is_empty(),
            is_deletion: row.tombstone,
            sample: KeySample::new(row, record, value),
        }
    }
}

/// A summary of a database's records, of bounded size.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecordSummary {
    /// The records in revision order. Those up to `incomplete_until` are thinned out.
    records: Vec<RecordChecksums>,
    incomplete_until: Option<Revision>,
    /// Each revision bump, as the revision of the record before it and the raised revision.
    bumps: Vec<(Revision, Revision)>,
    /// The revision of the last record that raised the revision. Unlike a gap between records, it
    /// does not move when the database is compacted.
    last_bump_record: Option<Revision>,
    /// The hashes of the live keys, up to one more than [`MAX_COUNTED_KEYS`].
    live_keys: HashSet<u64>,
    sampler: KeySampler,
    /// The revision of the newest record that a new Kubernetes control plane does not write.
    pub last_client_write: Option<Revision>,
    /// The key of the newest record, unless it is too long.
    pub last_key: Option<Vec<u8>>,
}

impl RecordSummary {
    /// Reads every record of a backup or a database file.
    pub async fn read(source: Keyspace) -> Result<Self, Error> {
        spawn_blocking(move || {
            let mut summary = Self::default();
            let choose = |row, record: &KeyValue<'_>| {
                Some((Record::new(row, record), record.key.len().min(MAX_KEY_BYTES)))
            };
            let records = source.open_mvcc_records()?.with_bump_records();
            let unread = records.select_readable(&choose, &mut |row| summary.add(row))?;
            summary.incomplete_until = summary.incomplete_until.max(unread.until());
            Ok(summary)
        })
        .await?
    }

    /// Adds the next record in revision order.
    pub fn add(&mut self, record: Record) {
        let revision = record.checksums.position.0;
        let before = self.last_revision();
        let follows_bump = revision.0.saturating_sub(before.0) >= MIN_BUMP_WITHOUT_RECORD;
        if (record.is_bump || follows_bump) && self.bumps.len() < MAX_BUMPS {
            let raised = revision.0.saturating_sub(i64::from(!record.is_bump));
            self.bumps.push((before, Revision(raised)));
        }

        if record.is_bump {
            self.last_bump_record = Some(revision);
        } else {
            self.count_key(&record);
            self.last_client_write =
                self.last_client_write.max(record.is_client_write.then_some(revision));
            self.last_key = record.sample.as_ref().map(|sample| sample.key.clone());
            if let Some(sample) = record.sample {
                self.sampler.add(sample, record.is_deletion);
            }
        }

        if self.records.len() >= MAX_RECORDS {
            self.thin_out();
        }
        self.records.push(record.checksums);
    }

    fn count_key(&mut self, record: &Record) {
        if self.live_keys.len() > MAX_COUNTED_KEYS {
            return;
        }

        if record.is_deletion {
            self.live_keys.remove(&record.key_hash);
        } else {
            self.live_keys.insert(record.key_hash);
        }
    }

    /// Drops every second record of the older half.
    fn thin_out(&mut self) {
        let half = self.records.len() / 2;
        self.incomplete_until = self.records.get(half).map(|record| record.position.0);
        let mut indexes = 0..;
        self.records
            .retain(|_| indexes.next().is_some_and(|n: usize| n >= half || n.is_multiple_of(2)));
    }

    /// Returns the revision of the newest record.
    pub fn last_revision(&self) -> Revision {
        self.records.last().map_or(Revision::FIRST, |record| record.position.0)
    }

    /// Returns the number of live keys, or `None` if there are too many to count.
    pub fn key_count(&self) -> Option<usize> {
        Some(self.live_keys.len()).filter(|count| *count <= MAX_COUNTED_KEYS)
    }

    /// Returns the number of revisions that were written after `shared`. A raised revision is not a
    /// write.
    pub fn changes_after(&self, shared: Revision) -> u64 {
        let distance = |from: Revision, to: Revision| to.0.saturating_sub(from.0).max(0);
        let raised =
            self.bumps.iter().map(|(before, raised)| distance(shared.max(*before), *raised));
        let written = raised.fold(distance(shared, self.last_revision()), i64::saturating_sub);
        written.try_into().unwrap_or(0)
    }

    /// Returns the state of the database, given its counters.
    pub fn state(&self, mut counters: State) -> State {
        counters.fingerprint.last_bump = self.last_bump_record;
        counters
    }

    /// Compares the records that both databases have. Records never change, so a difference at one
    /// position is a conflict however the databases were compacted.
    pub fn compare(&self, other: &Self) -> RecordEvidence {
        let mut evidence = RecordEvidence::default();
        for record in &self.records {
            let found = other.records.binary_search_by_key(&record.position, |it| it.position);
            if let Some(counterpart) = found.ok().and_then(|index| other.records.get(index)) {
                evidence.add(record.position.0, record == counterpart);
            }
        }

        if evidence == RecordEvidence::default() {
            let is_later = self.last_revision() > other.last_revision();
            let (earlier, later) = if is_later { (other, self) } else { (self, other) };
            let live = later.sampler.oldest_live().map(|sample| (&*sample.key, sample.modified));
            evidence.conflict = earlier.first_missing_record(live);
        }
        evidence
    }

    /// Returns the last revision that two databases are known to share, given their comparison.
    pub fn shared_until(&self, other: &Self, evidence: RecordEvidence) -> Option<Revision> {
        // A restore compacts its source, whose last record still shows how far the source went.
        let matched = evidence.matched?;
        let bumps = self.bumps.iter().chain(&other.bumps).filter(|(_, raised)| *raised > matched);
        let source = bumps.map(|(before, _)| *before).min().filter(|_| evidence.conflict.is_none());
        let common = self.last_revision().min(other.last_revision());
        Some(source.map_or(matched, |source| source.min(common).max(matched)))
    }

    /// Returns the lowest revision at which this database lacks one of the keys that are `live` in
    /// a later state. Compaction never removes the newest record of a key.
    fn first_missing_record<'a>(
        &self,
        live: impl Iterator<Item = (&'a [u8], Revision)>,
    ) -> Option<Revision> {
        let is_missing = |(key, revision): &(&[u8], Revision)| {
            let key = crc32c::crc32c(key);
            let start = self.records.partition_point(|record| record.position.0 < *revision);
            let later = self.records.iter().skip(start);
            let mut transaction = later.take_while(|record| record.position.0 == *revision);
            Some(*revision) > self.incomplete_until
                && *revision <= self.last_revision()
                && transaction.all(|record| record.key != key)
        };
        live.filter(is_missing).map(|(_, revision)| revision).min()
    }
}

/// Returns `true` for the keys that Kubernetes writes on its own when it starts on an empty etcd.
///
/// The objects in the system namespaces and most cluster-scoped objects count as such, because the
/// key does not show who wrote them. So do the kinds that controllers create from stale caches.
fn is_written_by_new_control_plane(key: &[u8]) -> bool {
    let Some(object) = ObjectKey::parse(key) else {
        let has_prefix = PREFIXES.iter().any(|prefix| key.starts_with(prefix.as_bytes()));
        return has_prefix || key == b"compact_rev_key";
    };

    let is_system = |name| matches!(name, "kube-system" | "kube-public" | "kube-node-lease");
    match (object.namespace, object.resource) {
        _ if matches!(object.role(), Role::Internal | Role::Transient | Role::Derived) => true,
        (Some(namespace), _) => {
            is_system(namespace)
                || matches!(object.name, "default" | "kubernetes" | "kube-root-ca.crt")
        }
        (None, "namespaces") => object.name == "default" || is_system(object.name),
        (None, resource) => !matches!(resource, "persistentvolumes" | "customresourcedefinitions"),
    }
}
