//! Estimates the number of keys without a lease, from each leaf on its own.
//!
//! A compaction leaves one record of each key, and every later key begins with version 1 and ends
//! with a deletion, so the keys can be counted without an index. A deletion does not show whether
//! its key had a lease. The estimate is therefore too high if keys without a lease were deleted
//! since the last compaction, by at most the number of keys that have one. A key also counts twice
//! if it was changed in the leaf that contains the compacted revision.

use std::collections::BTreeMap;

use etcdr_schemas::Revision;

use crate::format::bolt::page::Node;
use crate::format::mvcc::{KeyValue, RowKey};

/// The maximum number of pages to count. A larger database is sampled.
const MAX_COUNTED_PAGES: u64 = 32_768;

/// A contribution to the numbers of keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Keys {
    /// The keys that exist, with or without a lease.
    existing: i32,
    /// The keys that began without a lease, even if they were deleted again.
    unleased: i32,
}

/// The contribution of one leaf, which depends on a compaction that is not known yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeafKeys {
    first_revision: Revision,
    if_compacted: Keys,
    otherwise: Keys,
}

/// Collects the contributions of a database's leaves.
#[derive(Debug)]
pub(super) struct KeyCount {
    /// One page in this many is counted.
    step: u64,
    leaves: Vec<LeafKeys>,
}

impl KeyCount {
    pub(super) fn new(pages: u64) -> Self {
        Self { step: pages.div_ceil(MAX_COUNTED_PAGES).max(1), leaves: Vec::new() }
    }

    /// Returns the contribution of the leaf at `page`, if that page is counted.
    pub(super) fn examine_leaf(&self, page: u64, node: &Node<'_>) -> Option<LeafKeys> {
        // Leaves of several pages lie at regular distances, which the sample must not follow.
        if !u64::from(crc32c::crc32c(&page.to_le_bytes())).is_multiple_of(self.step) {
            return None;
        }

        let mut records = Vec::new();
        for row in node.rows().map_while(Result::ok) {
            records.extend(RowKey::parse(row.key).zip(KeyValue::parse(row.value)));
        }
        count_records(&records)
    }

    pub(super) fn add(&mut self, leaf: LeafKeys) {
        self.leaves.push(leaf);
    }

    /// Returns the estimate for a database whose last finished compaction is `compacted`.
    pub(super) fn finish(&self, compacted: Option<Revision>) -> u64 {
        let (mut existing, mut unleased) = (0_i64, 0_i64);
        for leaf in &self.leaves {
            let is_compacted = Some(leaf.first_revision) <= compacted;
            let keys = if is_compacted { leaf.if_compacted } else { leaf.otherwise };
            existing += i64::from(keys.existing);
            unleased += i64::from(keys.unleased);
        }
        u64::try_from(existing.min(unleased)).unwrap_or(0).saturating_mul(self.step)
    }
}

fn count_records(records: &[(RowKey, KeyValue<'_>)]) -> Option<LeafKeys> {
    let mut otherwise = Keys::default();
    let mut leases = BTreeMap::new();
    for (row_key, record) in records {
        // The record that raises the revision has an empty key.
        if record.key.is_empty() {
            continue;
        }
        if row_key.tombstone {
            otherwise.existing -= 1;
            leases.remove(record.key);
            continue;
        }
        if record.version == 1 {
            otherwise.add_key(record.lease);
        }
        leases.insert(record.key, record.lease);
    }

    let mut if_compacted = Keys::default();
    for lease in leases.into_values() {
        if_compacted.add_key(lease);
    }
    Some(LeafKeys { first_revision: records.first()?.0.main, if_compacted, otherwise })
}

impl Keys {
    const fn add_key(&mut self, lease: i64) {
        self.existing += 1;
        if lease == 0 {
            self.unleased += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts leaves of records such as `a2` (key a at version 2), `B1` (with a lease) and `a-`.
    fn estimate(leaves: &str, compacted: Option<i64>) -> u64 {
        let mut count = KeyCount::new(1);
        let mut revision = 0;
        for leaf in leaves.split('|') {
            let mut records = Vec::new();
            for record in leaf.split_whitespace() {
                let (key, version) = record.split_at(1);
                revision += 1;
                let row_key =
                    RowKey { main: Revision(revision), sub: 0, tombstone: version == "-" };
                let lease = i64::from(key.chars().all(char::is_uppercase));
                let (key, version) = (key.as_bytes(), version.parse().unwrap_or(0));
                records.push((row_key, KeyValue { key, version, lease, ..KeyValue::default() }));
            }
            count.add(count_records(&records).unwrap());
        }
        count.finish(compacted.map(Revision))
    }

    #[test]
    fn history_and_leases_add_no_keys() {
        let cases = [
            ("a1 b1 | c1", None, 3),
            ("a1 a2 a3 | a4 a5", None, 1),
            ("a1 a- a1 | a- a1 a-", None, 0),
            ("a1 B1 C1 | B- D1", None, 1),
            ("a1 B1 B- | B1 B-", None, 1),
            ("a7 b9 | c4 D2", Some(4), 3),
            ("a7 a8 a9 | a10 a11", Some(1), 1),
            ("a7 b9 | a8 b- c1", Some(2), 2),
            // Since etcd 3.6, a compaction keeps the deletions of its last revision.
            ("a7 b- | c- d-", Some(4), 1),
        ];
        for (leaves, compacted, expected) in cases {
            assert_eq!(estimate(leaves, compacted), expected, "{leaves}");
        }
    }
}
