//! Holds a database's small buckets in memory: leases, alarms, auth data and members.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use etcdr_schemas::ReadAt;

use super::outcome::{ApplyEntryError, ApplyEntryResult};
use crate::format::bolt::Db;
use crate::format::bolt::page::MAX_KEY_BYTES;
use crate::format::buckets;
use crate::replay::BucketRows;

/// The memory limit for all small buckets together, which is enough for 400,000 leases.
const MAX_TOTAL_BYTES: usize = 48 << 20;
const MAX_VALUE_BYTES: usize = 1 << 20;
const RECORD_OVERHEAD_BYTES: usize = 96;
const MEMORY_LIMIT_ERROR: ApplyEntryError = ApplyEntryError::NotReproducible(
    "the leases and authentication data exceed the memory limit for replaying a WAL",
);

/// An in-memory copy of every etcd bucket except `key` and `meta`.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct InMemoryBuckets {
    buckets: BTreeMap<&'static [u8], BucketRows>,
    memory_bytes: usize,
}

impl InMemoryBuckets {
    /// Reads the small buckets from `db`.
    pub(super) fn load<R: ReadAt>(db: &Db<R>) -> ApplyEntryResult<Self> {
        let is_small = |name: &&[u8]| ![buckets::KEY, buckets::META].contains(name);
        Self::load_buckets(db, buckets::ALL.into_iter().filter(is_small))
    }

    /// Reads the named buckets from `db`.
    pub(super) fn load_buckets<R: ReadAt>(
        db: &Db<R>,
        names: impl IntoIterator<Item = &'static [u8]>,
    ) -> ApplyEntryResult<Self> {
        let mut loaded = Self::default();
        for name in names {
            loaded.buckets.insert(name, BucketRows::new());
            let Some(bucket) = db.bucket(name)? else { continue };

            let mut outcome = Ok(());
            db.scan(&bucket, &mut |key, value| {
                outcome = loaded.put(name, key, value.to_vec());
                Ok(if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
            })?;
            outcome?;
        }
        Ok(loaded)
    }

    /// Returns a copy of the named buckets. The omitted buckets still count toward the copy's
    /// memory limit.
    pub(super) fn clone_buckets(&self, names: &[&[u8]]) -> Self {
        let named = self.buckets.iter().filter(|(name, _)| names.contains(name));
        let buckets = named.map(|(name, records)| (*name, records.clone())).collect();
        Self { buckets, memory_bytes: self.memory_bytes }
    }

    pub(super) const fn buckets(&self) -> &BTreeMap<&'static [u8], BucketRows> {
        &self.buckets
    }

    pub(super) fn get(&self, bucket: &[u8], key: &[u8]) -> Option<&[u8]> {
        self.buckets.get(bucket)?.get(key).map(Vec::as_slice)
    }

    pub(super) fn keys(&self, bucket: &[u8]) -> impl Iterator<Item = &[u8]> {
        self.buckets.get(bucket).into_iter().flat_map(|records| records.keys().map(Vec::as_slice))
    }

    /// Inserts or replaces a record. Nothing changes on failure, and replacing a record with a
    /// smaller one always succeeds.
    pub(super) fn put(
        &mut self,
        bucket: &'static [u8],
        key: &[u8],
        value: Vec<u8>,
    ) -> ApplyEntryResult {
        let freed = self.get(bucket, key).map_or(0, |old| record_size(key, old));
        let bytes = self.memory_bytes - freed + record_size(key, &value);
        let is_valid_key = (1..=MAX_KEY_BYTES as usize).contains(&key.len());
        if bytes > MAX_TOTAL_BYTES || value.len() > MAX_VALUE_BYTES || !is_valid_key {
            return Err(MEMORY_LIMIT_ERROR);
        }

        self.memory_bytes = bytes;
        self.buckets.entry(bucket).or_default().insert(key.to_vec(), value);
        Ok(())
    }

    /// Removes a record, and returns `true` if it existed.
    pub(super) fn remove(&mut self, bucket: &[u8], key: &[u8]) -> bool {
        let old = self.buckets.get_mut(bucket).and_then(|records| records.remove(key));
        self.memory_bytes -= old.as_ref().map_or(0, |old| record_size(key, old));
        old.is_some()
    }
}

const fn record_size(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + RECORD_OVERHEAD_BYTES
}
