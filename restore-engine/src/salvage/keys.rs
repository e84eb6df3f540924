//! Tracks the current versions of the keys that a batch of WAL entries uses.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Bound;
use std::rc::Rc;

use crate::format::mvcc::{KeyValue, RowKey};
use crate::format::request::{KeyRange, KvOperation, RaftProposal, RaftRequest};

/// The memory that each key uses in [`LiveKeys`], in addition to the key itself.
const KEY_OVERHEAD_BYTES: usize = 160;

/// The keys that a batch of entries reads or writes.
#[derive(Debug, Default)]
pub(super) struct KeysNeededByBatch {
    keys: HashSet<Box<[u8]>>,
    /// Disjoint key ranges, as a map from start to end. `None` means that the range has no end.
    ranges: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The leases whose attached keys are needed.
    leases: HashSet<i64>,
    memory_bytes: usize,
}

impl KeysNeededByBatch {
    /// Returns the estimated memory for the keys, ranges and leases added so far.
    pub(super) const fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Adds the keys that applying `proposal` depends on.
    pub(super) fn add(&mut self, proposal: &RaftProposal<'_>) {
        // Attaching a key to a lease requires write permission for all of the lease's keys.
        let checks_leases = !matches!(proposal.caller.user, b"" | b"root");
        match &proposal.request {
            RaftRequest::LeaseRevoke { id } => self.add_lease(*id),
            RaftRequest::Kv(operation) => {
                operation.visit_recursively(&mut |operation| match operation {
                    KvOperation::Put(put) => {
                        self.add_range(KeyRange::single_key(put.key));
                        self.add_lease(if checks_leases { put.lease } else { 0 });
                    }
                    KvOperation::Delete { range, .. } => self.add_range(*range),
                    KvOperation::Txn(txn) => {
                        txn.compares.iter().for_each(|compare| self.add_range(compare.range));
                    }
                    KvOperation::Range { .. } => {}
                });
            }
            _ => {}
        }
    }

    pub(super) fn contains(&self, kv: &KeyValue<'_>) -> bool {
        let is_in_range = || {
            let up_to_key = (Bound::Unbounded, Bound::Included(kv.key));
            let nearest = self.ranges.range::<[u8], _>(up_to_key).next_back();
            nearest.is_some_and(|(_, end)| end.as_deref().is_none_or(|end| kv.key < end))
        };
        self.keys.contains(kv.key) || self.leases.contains(&kv.lease) || is_in_range()
    }

    pub(super) fn add_lease(&mut self, id: i64) {
        if id != 0 && self.leases.insert(id) {
            self.memory_bytes += KEY_OVERHEAD_BYTES;
        }
    }

    pub(super) fn add_range(&mut self, range: KeyRange<'_>) {
        if range.is_inverted() || range.end.is_empty() && self.keys.contains(range.key) {
            return;
        }
        self.memory_bytes += range.key.len() + range.end.len() + KEY_OVERHEAD_BYTES;
        if range.end.is_empty() {
            self.keys.insert(range.key.into());
            return;
        }

        // Absorb every range that overlaps or touches the new one, from the last to the first.
        let mut start = range.key.to_vec();
        let mut end = range.exclusive_end();
        loop {
            let upper = end.as_deref().map_or(Bound::Unbounded, Bound::Included);
            let nearest = self.ranges.range::<[u8], _>((Bound::Unbounded, upper)).next_back();
            let touching = nearest.filter(|(_, to)| to.as_ref().is_none_or(|to| *to >= start));
            let Some((from, to)) = touching.map(|(from, to)| (from.clone(), to.clone())) else {
                break;
            };
            self.ranges.remove(&from);
            start = start.min(from);
            end = end.zip(to).map(|(end, to)| end.max(to));
        }
        self.ranges.insert(start, end);
    }
}

/// The newest version of a live key, without its value.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct KeyVersion {
    pub(super) create_revision: i64,
    pub(super) mod_revision: i64,
    pub(super) version: i64,
    pub(super) lease: i64,
    pub(super) location: RecordLocation,
}

/// The location of the record that holds a key's value.
#[derive(Debug, Clone, Copy)]
pub(super) enum RecordLocation {
    BaseDatabase { sub: i64 },
    Spool { offset: u64 },
}

impl Default for RecordLocation {
    fn default() -> Self {
        Self::BaseDatabase { sub: 0 }
    }
}

/// A set of live keys, indexed by key and by lease.
#[derive(Debug, Default)]
pub(super) struct LiveKeys {
    by_key: BTreeMap<Rc<[u8]>, KeyVersion>,
    by_lease: BTreeSet<(i64, Rc<[u8]>)>,
    memory_bytes: usize,
}

impl LiveKeys {
    pub(super) const fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&KeyVersion> {
        self.by_key.get(key)
    }

    /// Returns the live keys in `range`, in order.
    pub(super) fn range<'a>(
        &'a self,
        range: KeyRange<'a>,
    ) -> impl Iterator<Item = (&'a Rc<[u8]>, &'a KeyVersion)> {
        let from_start =
            self.by_key.range::<[u8], _>((Bound::Included(range.key), Bound::Unbounded));
        from_start.take_while(move |(key, _)| range.contains(key))
    }

    /// Returns the keys attached to `lease`, in order.
    pub(super) fn attached_to_lease(&self, lease: i64) -> impl Iterator<Item = &Rc<[u8]>> {
        let from_lease = self.by_lease.range((lease, Rc::from([]))..);
        from_lease.take_while(move |(id, _)| *id == lease).map(|(_, key)| key)
    }

    /// Updates a key from its next record. A tombstone removes the key.
    pub(super) fn apply_record(
        &mut self,
        row: RowKey,
        kv: &KeyValue<'_>,
        location: RecordLocation,
    ) {
        let old = self.by_key.remove_entry(kv.key);
        if let Some((key, old)) = &old {
            self.by_lease.remove(&(old.lease, Rc::clone(key)));
            self.memory_bytes -= key.len() + KEY_OVERHEAD_BYTES;
        }
        if row.tombstone {
            return;
        }

        let key = old.map_or_else(|| Rc::from(kv.key), |(key, _)| key);
        if kv.lease != 0 {
            self.by_lease.insert((kv.lease, Rc::clone(&key)));
        }
        self.memory_bytes += key.len() + KEY_OVERHEAD_BYTES;
        let version = KeyVersion {
            create_revision: kv.create_revision.0,
            mod_revision: row.main.0,
            version: kv.version,
            lease: kv.lease,
            location,
        };
        self.by_key.insert(key, version);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn merged_ranges_contain_exactly_the_keys_of_their_parts(
            parts in proptest::collection::vec((1u8..12, proptest::option::of(0u8..12)), 0..6),
        ) {
            let parts = parts.iter().map(|(key, end)| ([*key], Vec::from_iter(*end)));
            let parts: Vec<_> = parts.collect();
            let ranges: Vec<_> = parts.iter().map(|(key, end)| KeyRange { key, end }).collect();
            let mut needed = KeysNeededByBatch::default();
            ranges.iter().for_each(|range| needed.add_range(*range));

            for key in (0..13).flat_map(|byte| [vec![byte], vec![byte, 0]]) {
                let expected = ranges.iter().any(|range| range.contains(&key));
                let kv = KeyValue { key: &key, ..KeyValue::default() };
                prop_assert_eq!(needed.contains(&kv), expected);
            }
        }
    }
}
