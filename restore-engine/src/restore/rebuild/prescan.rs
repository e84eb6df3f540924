//! Collects the information about keys and leases that a rebuild needs before it writes any record.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::{Mutex, PoisonError};

use chrono::TimeDelta;
use etcdr_schemas::pb::disk::Lease;
use etcdr_schemas::report::{DanglingLeases, History, PlannedExpiry, PlannedRebuild};
use etcdr_schemas::{Progress, ReadAt};
use prost::Message as _;

use super::filter::RecordState;
use super::too_many_keys_error;
use crate::error::{Error, Result};
use crate::format::bolt::{Bucket, Db, patch};
use crate::format::buckets;
use crate::format::mvcc::KeyValue;
use crate::kubernetes::is_api_server_lease_key;
use crate::ordered::IndexedDb;
use crate::scan::fingerprint::{KeyFingerprint, KeyPartition, retain_and_rehash};
use crate::scan::hash::LiveRecordSet;
use crate::scan::keys::LiveRecordLimits;
use crate::scan::rows::{Row, for_each_key_record};

/// The maximum number of keys with an expired lease. This is the most that fit in a hash set of
/// 2^21 slots (36 MiB).
const MAX_EXPIRED_KEYS: usize = (1 << 21) / 8 * 7 - 1;
/// The maximum number of expired leases, whose IDs are kept in memory.
const MAX_EXPIRED_LEASES: usize = 1 << 20;
/// The maximum number of API server leases. Each API server has one or two, which it renews every
/// few seconds.
const MAX_API_SERVER_LEASES: usize = 1 << 16;

/// The results of scanning a database before a rebuild.
#[derive(Default)]
pub(crate) struct RebuildPrescan {
    /// The set of live records, or `None` if the plan does not need it.
    live_records: Option<LiveRecordSet>,
    /// The keys that are attached to expired leases.
    expired_keys: HashSet<KeyFingerprint>,
    /// The IDs of the expired leases, in ascending unsigned order.
    expired_leases: Vec<i64>,
    /// The leases with which Kubernetes API servers registered themselves.
    api_server_leases: BTreeSet<i64>,
}

impl RebuildPrescan {
    pub(super) fn with_api_server_leases(api_server_leases: BTreeSet<i64>) -> Self {
        Self { api_server_leases, ..Self::default() }
    }

    /// Scans the database if `plan` requires it.
    ///
    /// # Errors
    /// Fails if the database cannot be read or a memory limit is exceeded.
    pub(crate) fn scan<R: ReadAt>(
        source: &IndexedDb<'_, R>,
        plan: &PlannedRebuild,
        progress: &dyn Progress,
    ) -> Result<Self> {
        let mut prescan = Self::default();
        if let Some(expiry) = &plan.drop_expired {
            prescan.expired_leases = find_expired_leases(source.db(), expiry)?;
        }

        let needs_live_records = !plan.only_prefixes.is_empty()
            || !plan.exclude_prefixes.is_empty()
            || plan.history == History::Current
            || plan.kubernetes
            || !prescan.expired_leases.is_empty();
        if needs_live_records {
            let all = LiveRecordLimits { as_of_revision: i64::MAX, max_record_revision: i64::MAX };
            let mut sets = LiveRecordSet::scan_for_each_limit(
                source.db().scratch_dir(),
                &|consume| source.visit_summaries(consume),
                &[all],
                &mut |_, _| Ok(()),
            )?;
            prescan.live_records = sets.pop();
        }
        if plan.kubernetes || !prescan.expired_leases.is_empty() {
            prescan.scan_key_leases(source, plan.kubernetes, progress)?;
        }
        Ok(prescan)
    }

    /// Finds the keys with an expired lease and, if `kubernetes` is set, the API server leases.
    fn scan_key_leases<R: ReadAt>(
        &mut self,
        source: &IndexedDb<'_, R>,
        kubernetes: bool,
        progress: &dyn Progress,
    ) -> Result<()> {
        let found = Mutex::new((HashSet::new(), BTreeSet::new()));
        let visit = |row: &Row<'_>| {
            let KeyValue { key, lease, .. } = row.kv;
            if lease == 0 {
                return Ok(());
            }

            let (keys, leases) = &mut *found.lock().unwrap_or_else(PoisonError::into_inner);
            if self.is_live_record(row) == Some(true) && self.is_lease_expired(lease) {
                keys.insert(KeyFingerprint::from_key(key));
            }
            if kubernetes && is_api_server_lease_key(key) {
                leases.insert(lease);
            }
            require_within("keys with an expired lease", keys.len(), MAX_EXPIRED_KEYS)?;
            require_within("API server leases", leases.len(), MAX_API_SERVER_LEASES)
        };

        source.visit_unordered(&visit, progress)?;
        (self.expired_keys, self.api_server_leases) =
            found.into_inner().unwrap_or_else(PoisonError::into_inner);
        Ok(())
    }

    /// Returns whether a record is the newest for its key and not a tombstone, or `None` if the
    /// plan did not require this information.
    fn is_live_record(&self, row: &Row<'_>) -> Option<bool> {
        self.live_records.as_ref().map(|newest| newest.is_newest(row.index))
    }

    pub(super) fn state_of(&self, row: &Row<'_>) -> RecordState {
        RecordState {
            is_newest: self.is_live_record(row),
            is_expired: self.is_key_expired(row.kv.key),
        }
    }

    fn is_key_expired(&self, key: &[u8]) -> bool {
        !self.expired_keys.is_empty() && self.expired_keys.contains(&KeyFingerprint::from_key(key))
    }

    pub(super) fn is_lease_expired(&self, lease: i64) -> bool {
        self.expired_leases
            .binary_search_by_key(&lease.cast_unsigned(), |id| id.cast_unsigned())
            .is_ok()
    }

    pub(super) fn is_api_server_lease(&self, lease: i64) -> bool {
        self.api_server_leases.contains(&lease)
    }
}

fn require_within(what: &'static str, count: usize, limit: usize) -> Result<()> {
    if count > limit { Err(Error::Limit { what, limit: limit as u64 }) } else { Ok(()) }
}

/// Returns the leases that would have expired by `expiry.now` if they were never renewed after the
/// snapshot.
///
/// Each lease is assumed to have been renewed just before the snapshot, with its whole TTL left.
fn find_expired_leases<R: ReadAt>(db: &Db<R>, expiry: &PlannedExpiry) -> Result<Vec<i64>> {
    let mut expired_leases = Vec::new();
    let Some(bucket) = db.bucket(buckets::LEASE)? else { return Ok(expired_leases) };

    db.scan(&bucket, &mut |key, value| {
        let (Some(id), Ok(lease)) = (decode_lease_id(key), Lease::decode(value)) else {
            let key = key.iter().take(32).map(|byte| format!("{byte:02x}")).collect();
            let bucket = buckets::display(buckets::LEASE);
            return Err(Error::Row { bucket, key, problem: "the record is not a valid lease" });
        };
        if has_lease_expired(&lease, expiry) {
            expired_leases.push(id);
            require_within("expired leases", expired_leases.len(), MAX_EXPIRED_LEASES)?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(expired_leases)
}

fn has_lease_expired(lease: &Lease, expiry: &PlannedExpiry) -> bool {
    let remaining = lease.remaining_ttl.filter(|seconds| *seconds > 0);
    let seconds = remaining.or(lease.ttl).unwrap_or_default();
    let expires_at =
        TimeDelta::try_seconds(seconds).and_then(|ttl| expiry.taken_at.checked_add_signed(ttl));
    expires_at.is_some_and(|expires_at| expires_at <= expiry.now)
}

// Missing leases: leases that keys refer to but that are not in the database.
//
// Tools that filter or merge databases can produce them. etcd starts normally, but a put that keeps
// the key's lease then panics every member, again after each restart (FORMATS.md 6.3). A restore
// therefore recreates every missing lease.

/// The TTL of a recreated lease: ten years. Its keys did not expire in the source, so the restore
/// must not cause their deletion.
const RECREATED_LEASE_TTL_SECONDS: i64 = 10 * 365 * 86_400;

/// The maximum number of lease IDs cached in memory (8 MiB). Other leases are looked up in the
/// database.
const MAX_CACHED_LEASES: usize = 1 << 20;
/// The maximum number of missing leases that a restore recreates, which bounds memory use.
const MAX_MISSING_LEASES: usize = 1 << 18;
/// The maximum number of lease IDs listed in a report.
const MAX_REPORTED_LEASE_IDS: usize = 100;

/// A map from the ID of each missing lease to the number of live keys that refer to it.
pub(crate) type MissingLeases = BTreeMap<i64, u64>;

/// An index for checking whether a lease exists in a database.
pub(super) struct LeaseIndex<'a, R> {
    db: &'a Db<R>,
    bucket: Option<Bucket>,
    /// The first lease IDs in the bucket, in ascending unsigned order.
    cached_ids: Vec<i64>,
    /// Whether `cached_ids` contains every lease in the database.
    has_all_ids_cached: bool,
}

impl<'a, R: ReadAt> LeaseIndex<'a, R> {
    pub(super) fn load(db: &'a Db<R>) -> Result<Self> {
        Self::load_with_limit(db, MAX_CACHED_LEASES)
    }

    fn load_with_limit(db: &'a Db<R>, limit: usize) -> Result<Self> {
        let bucket = db.bucket(buckets::LEASE)?;
        let mut cached_ids = Vec::new();
        let mut has_all_ids_cached = true;
        if let Some(bucket) = &bucket {
            db.scan(bucket, &mut |key, _| {
                if cached_ids.len() == limit {
                    has_all_ids_cached = false;
                    return Ok(ControlFlow::Break(()));
                }
                cached_ids.extend(decode_lease_id(key));
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(Self { db, bucket, cached_ids, has_all_ids_cached })
    }

    pub(super) fn contains(&self, id: i64) -> Result<bool> {
        // The bucket's keys sort as unsigned integers.
        if self
            .cached_ids
            .binary_search_by_key(&id.cast_unsigned(), |id| id.cast_unsigned())
            .is_ok()
        {
            return Ok(true);
        }
        match &self.bucket {
            Some(bucket) if !self.has_all_ids_cached => {
                Ok(self.db.get(bucket, &encode_lease_id(id))?.is_some())
            }
            _ => Ok(false),
        }
    }
}

/// Decodes the lease ID from a key of the `lease` bucket.
pub(super) fn decode_lease_id(key: &[u8]) -> Option<i64> {
    key.try_into().ok().map(i64::from_be_bytes)
}

fn encode_lease_id(id: i64) -> [u8; 8] {
    id.to_be_bytes()
}

/// Finds the leases that live keys refer to but that are not in the database.
///
/// # Errors
/// Fails if the database is corrupt or has more than [`MAX_MISSING_LEASES`] missing leases.
pub(crate) fn find_missing_leases<R: ReadAt>(db: &Db<R>) -> Result<MissingLeases> {
    let leases = LeaseIndex::load(db)?;
    let mut missing_leases = MissingLeases::new();
    let Some(key_bucket) = db.bucket(buckets::KEY)? else { return Ok(missing_leases) };

    let mut tracker = KeyLeaseTracker::new(MAX_LEASED_KEYS_PER_PASS);
    loop {
        for_each_key_record(db, &key_bucket, &mut |row| {
            track_record_lease(&mut tracker, &row, missing_lease(&leases, &row)?)
        })?;
        count_keys_by_lease(&mut tracker, &mut missing_leases)?;
        if !tracker.next_pass() {
            return Ok(missing_leases);
        }
    }
}

/// Returns the record's lease ID if that lease is not in the database.
pub(super) fn missing_lease<R: ReadAt>(
    leases: &LeaseIndex<'_, R>,
    row: &Row<'_>,
) -> Result<Option<i64>> {
    let lease = Some(row.kv.lease).filter(|lease| *lease != 0 && !row.at.tombstone);
    match lease {
        Some(lease) if !leases.contains(lease)? => Ok(Some(lease)),
        _ => Ok(None),
    }
}

/// Passes a record to `tracker`, and fails if there are too many keys to track.
pub(super) fn track_record_lease(
    tracker: &mut KeyLeaseTracker,
    row: &Row<'_>,
    lease: Option<i64>,
) -> Result<()> {
    if tracker.observe_record(row.kv.key, lease) { Ok(()) } else { Err(too_many_keys_error()) }
}

/// Drains the current pass of `tracker`, and adds the number of keys per lease to `key_counts`.
pub(super) fn count_keys_by_lease(
    tracker: &mut KeyLeaseTracker,
    key_counts: &mut MissingLeases,
) -> Result<()> {
    for (_, lease) in tracker.drain() {
        *key_counts.entry(lease).or_default() += 1;
        require_within("references to missing leases", key_counts.len(), MAX_MISSING_LEASES)?;
    }
    Ok(())
}

/// Returns a `lease` bucket record for each missing lease, in key order.
pub(crate) fn replacement_lease_records(
    missing_leases: &MissingLeases,
) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let lease_record = |id: i64| {
        let lease =
            Lease { id: Some(id), ttl: Some(RECREATED_LEASE_TTL_SECONDS), remaining_ttl: None };
        let (key, value): patch::Row = (encode_lease_id(id).to_vec(), lease.encode_to_vec());
        (key, value)
    };
    missing_leases.keys().copied().map(lease_record).collect()
}

/// Summarizes the missing leases for the receipt. Returns `None` if there are none.
pub(crate) fn missing_leases_report(missing_leases: &MissingLeases) -> Option<DanglingLeases> {
    let ids =
        missing_leases.keys().take(MAX_REPORTED_LEASE_IDS).map(|id| format!("{id:x}")).collect();
    (!missing_leases.is_empty()).then(|| DanglingLeases {
        count: missing_leases.len() as u64,
        keys: missing_leases.values().sum(),
        ttl_seconds: RECREATED_LEASE_TTL_SECONDS,
        ids,
    })
}

// Tracks the lease of each key, in memory that does not grow with the number of keys.
//
// Only a key's newest record determines its lease. Older records may refer to leases that no longer
// exist, and a tombstone has no lease. The caller chooses which leases to track. When the table is
// full, half of the keys are deferred to another pass over the records.

/// The capacity of a [`KeyLeaseTracker`]. This is the most keys that fit in a hash map of 2^18
/// slots (9 MiB).
pub(crate) const MAX_LEASED_KEYS_PER_PASS: usize = (1 << 18) / 8 * 7 - 1;

/// A bounded map from keys to their current leases, filled in one or more passes over the records.
#[derive(Debug)]
pub(crate) struct KeyLeaseTracker {
    lease_by_key: HashMap<KeyFingerprint, i64>,
    /// The partition of the keys that the current pass covers.
    current_partition: KeyPartition,
    /// The partitions that are deferred to later passes.
    pending_partitions: Vec<KeyPartition>,
    capacity: usize,
}

impl KeyLeaseTracker {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            lease_by_key: HashMap::new(),
            current_partition: KeyPartition::ALL,
            pending_partitions: Vec::new(),
            capacity,
        }
    }

    /// Processes the next record in revision order. `lease` is `None` if the record has no lease to
    /// track. Returns `false` if there are too many keys to partition further.
    #[must_use]
    pub(crate) fn observe_record(&mut self, key: &[u8], lease: Option<i64>) -> bool {
        if lease.is_none() && self.lease_by_key.is_empty() {
            return true;
        }

        let fingerprint = KeyFingerprint::from_key(key);
        let Some(lease) = lease else {
            self.lease_by_key.remove(&fingerprint);
            return true;
        };
        if !self.current_partition.contains(fingerprint.table_key) {
            return true;
        }

        self.lease_by_key.insert(fingerprint, lease);
        while self.lease_by_key.len() > self.capacity {
            let Some(other) = self.current_partition.split_off_half() else { return false };
            self.pending_partitions.push(other);
            let part = self.current_partition;
            retain_and_rehash(&mut self.lease_by_key, |fingerprint| {
                part.contains(fingerprint.table_key)
            });
        }
        true
    }

    /// Ends the current pass and returns its keys and leases in arbitrary order.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = (KeyFingerprint, i64)> {
        std::mem::take(&mut self.lease_by_key).into_iter()
    }

    /// Starts the next pass. Returns `false` if no more passes are needed.
    #[must_use]
    pub(crate) fn next_pass(&mut self) -> bool {
        match self.pending_partitions.pop() {
            Some(part) => {
                self.current_partition = part;
                true
            }
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::Cursor;

    use chrono::DateTime;
    use proptest::prelude::*;

    use super::*;
    use crate::format::bolt::writer::Writer;

    #[test]
    fn lease_expires_after_its_remaining_ttl() {
        let timestamp = |seconds| DateTime::from_timestamp(seconds, 0).unwrap();
        let lease = |ttl, remaining_ttl| Lease { id: Some(1), ttl, remaining_ttl };
        let cases = [
            (lease(Some(100), None), 100, true),
            (lease(Some(100), None), 99, false),
            // A lease checkpoint records a shorter remaining TTL.
            (lease(Some(100), Some(30)), 30, true),
            (lease(Some(100), Some(0)), 30, false),
            (lease(Some(i64::MAX), None), 1 << 40, false),
            (lease(Some(100), None), -5, false),
        ];
        for (lease, elapsed, expected) in cases {
            let expiry =
                PlannedExpiry { taken_at: timestamp(1000), now: timestamp(1000 + elapsed) };
            assert_eq!(has_lease_expired(&lease, &expiry), expected, "{lease:?} after {elapsed}");
        }
    }

    #[test]
    fn uncached_leases_are_looked_up_in_the_database() {
        let mut writer = Writer::create(Cursor::new(Vec::new()), 1024).unwrap();
        writer.bucket(buckets::LEASE).unwrap();
        for id in 0..500i64 {
            writer.row(&encode_lease_id(3 * id), b"lease").unwrap();
        }
        // Lease IDs are random 63-bit numbers. An ID with the highest bit set sorts last.
        writer.row(&encode_lease_id(-7), b"lease").unwrap();
        let db = Db::open(writer.finish().unwrap().into_inner()).unwrap();

        for limit in [0, 1, 100, 501, MAX_CACHED_LEASES] {
            let leases = LeaseIndex::load_with_limit(&db, limit).unwrap();
            assert_eq!(leases.has_all_ids_cached, limit >= 501);
            for id in 0..1500 {
                assert_eq!(leases.contains(id).unwrap(), id % 3 == 0, "{id} of {limit}");
            }
            assert!(leases.contains(-7).unwrap() && !leases.contains(-8).unwrap());
        }
    }

    #[test]
    fn tracker_capacity_stays_bounded_after_repeated_splits() {
        let max_capacity = 1024 / 8 * 7;
        let mut tracker = KeyLeaseTracker::new(max_capacity - 1);
        for key in 0u32..60_000 {
            assert!(tracker.observe_record(&key.to_be_bytes(), Some(1)));
            assert!(
                tracker.lease_by_key.capacity() <= max_capacity,
                "{key}: {}",
                tracker.lease_by_key.capacity()
            );
        }
        assert!(
            tracker.current_partition.halving_count() > 3,
            "{}",
            tracker.current_partition.halving_count()
        );
    }

    proptest! {
        #[test]
        fn tracker_matches_a_plain_map(
            rows in proptest::collection::vec((0u8..60, proptest::option::of(1i64..9)), 0..300),
            capacity in 1usize..70,
        ) {
            let mut model = BTreeMap::new();
            for (key, lease) in &rows {
                model.insert(*key, *lease);
            }
            let mut expected = BTreeMap::new();
            for lease in model.values().flatten() {
                *expected.entry(*lease).or_insert(0) += 1;
            }

            let mut tracker = KeyLeaseTracker::new(capacity);
            let mut actual = BTreeMap::new();
            loop {
                for (key, lease) in &rows {
                    prop_assert!(tracker.observe_record(&[*key], *lease));
                }
                for (_, lease) in tracker.drain() {
                    *actual.entry(lease).or_insert(0) += 1;
                }
                if !tracker.next_pass() {
                    break;
                }
            }
            prop_assert_eq!(actual, expected);
        }
    }
}
