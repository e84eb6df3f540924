//! Counts the records and live keys of the `key` bucket, in total and by prefix.
//!
//! If there are more keys than fit in memory, the live counts are estimated from a sample, and the
//! report marks them as estimates. With about a million keys in the sample, the error is a fraction
//! of a percent.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::BuildHasherDefault;

use etcdr_schemas::Revision;
use etcdr_schemas::report::inspect::{KeyFacts, PrefixFacts, Prefixes};

use crate::format::bolt::page::Node;
use crate::format::bolt::page_reader::LeafVisitor;
use crate::format::buckets::display;
use crate::format::mvcc::{RowKey, RunningCrc, key_of};
use crate::scan::fingerprint::{
    FingerprintTableKey, IdentityHasher, InternCache, KeyFingerprint, KeyPartition, NameInterner,
    NameInternerLimits, retain_and_rehash,
};

/// The maximum number of keys in the sample, which fills a hash map of 2^21 slots (80 MiB).
pub(super) const MAX_SAMPLED_KEYS: usize = (1 << 21) / 8 * 7 - 1;

/// The newest record of a key seen so far.
#[derive(Debug, Clone, Copy)]
struct NewestKeyRecord {
    main_revision: i64,
    sub_revision: u32,
    size: u32,
    prefix: KeyPrefixId,
    is_tombstone: bool,
}

/// Accumulates statistics about the records of the `key` bucket.
#[derive(Debug)]
pub(super) struct KeyStatsCollector {
    facts: KeyFacts,
    newest_revision: Option<Revision>,
    sampled_keys: KeySample<NewestKeyRecord>,
    empty_key_fingerprint: FingerprintTableKey,
    /// The newest record of the empty key, which a revision bump writes. It is tracked separately,
    /// because clients cannot read that key.
    empty_key_record: Option<NewestKeyRecord>,
    prefix_counts: UsageByKeyPrefix,
}

/// The final statistics for the `key` bucket.
#[derive(Debug)]
pub(super) struct KeyBucketStats {
    pub(super) facts: KeyFacts,
    /// The highest revision of any record.
    pub(super) newest_revision: Option<Revision>,
    /// Whether the empty key is live. It is not included in the count of live keys.
    pub(super) is_empty_key_live: bool,
    pub(super) prefix_counts: UsageByKeyPrefix,
}

impl KeyStatsCollector {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            facts: KeyFacts::default(),
            newest_revision: None,
            sampled_keys: KeySample::new(capacity),
            empty_key_fingerprint: KeyFingerprint::from_key(b"").table_key,
            empty_key_record: None,
            prefix_counts: UsageByKeyPrefix::default(),
        }
    }

    /// Counts the records of a leaf.
    pub(super) fn add_leaf(&mut self, leaf: &LeafStats) {
        let facts = &mut self.facts;
        facts.revisions += leaf.record_count;
        facts.bytes += leaf.key_bytes + leaf.value_bytes;
        facts.malformed += leaf.malformed_records;
        leaf.key_records.iter().for_each(|row| self.add_record(row));
    }

    fn add_record(&mut self, row: &KeyRecordSummary) {
        let main_revision = Revision(row.main_revision);
        let size = u64::from(row.size);
        let facts = &mut self.facts;
        facts.largest_row = facts.largest_row.max(size);
        facts.deletions += u64::from(row.is_tombstone);
        facts.oldest_row =
            Some(facts.oldest_row.map_or(main_revision, |oldest| oldest.min(main_revision)));
        self.newest_revision = self.newest_revision.max(Some(main_revision));
        self.prefix_counts.add_record(row.prefix, size);

        let KeyRecordSummary {
            key_fingerprint: key,
            main_revision,
            sub_revision,
            size,
            prefix,
            is_tombstone,
        } = *row;
        let newest = NewestKeyRecord { main_revision, sub_revision, size, prefix, is_tombstone };
        // The leaves of a corrupt tree may arrive out of order.
        let is_newer = |existing: &NewestKeyRecord| {
            (existing.main_revision, existing.sub_revision) >= (main_revision, sub_revision)
        };
        if key != self.empty_key_fingerprint {
            self.sampled_keys.insert(key, newest, is_newer);
        } else if !self.empty_key_record.as_ref().is_some_and(is_newer) {
            self.empty_key_record = Some(newest);
        }
    }

    /// Computes the totals, scaling the live counts up if the keys were sampled.
    pub(super) fn finish(self) -> KeyBucketStats {
        let Self { mut facts, sampled_keys, mut prefix_counts, .. } = self;
        let halvings = sampled_keys.times_halved();
        let keys_per_sample = 1 << halvings;

        for newest in sampled_keys.values().filter(|newest| !newest.is_tombstone) {
            let bytes = u64::from(newest.size) << halvings;
            facts.live_keys += keys_per_sample;
            facts.live_bytes = facts.live_bytes.saturating_add(bytes);
            prefix_counts.add_live_keys(newest.prefix, keys_per_sample, bytes);
        }

        facts.estimated = halvings > 0;
        let is_empty_key_live = self.empty_key_record.is_some_and(|newest| !newest.is_tombstone);
        KeyBucketStats {
            facts,
            newest_revision: self.newest_revision,
            is_empty_key_live,
            prefix_counts,
        }
    }
}

// Extraction of statistics from leaf pages, which runs on several threads.

/// The maximum size of a leaf outside the `key` bucket whose records are parsed.
const MAX_COPIED_LEAF_BYTES: u64 = 4 << 20;

/// Extracts [`LeafStats`] from each leaf page.
#[derive(Debug)]
pub(super) struct LeafStatsVisitor {
    pub(super) prefixes: KeyPrefixInterner,
}

/// The statistics of one leaf page.
#[derive(Debug, Default)]
pub(super) struct LeafStats {
    /// The size of the logical page in bytes, including overflow pages.
    pub(super) size: u64,
    pub(super) record_count: u64,
    pub(super) key_bytes: u64,
    pub(super) value_bytes: u64,
    /// The CRC of the records in the leaf.
    pub(super) records_crc: RunningCrc,
    /// The parsed records, if the leaf belongs to the `key` bucket.
    pub(super) key_records: Vec<KeyRecordSummary>,
    /// The number of records of the `key` bucket that cannot be parsed.
    pub(super) malformed_records: u64,
    /// The total size of the malformed records.
    pub(super) malformed_bytes: u64,
    /// A copy of the page, if the leaf belongs to a bucket other than `key`.
    pub(super) page_copy: Vec<u8>,
}

/// A summary of one record of the `key` bucket.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeyRecordSummary {
    /// A 64-bit fingerprint of the etcd key. Keys that collide are counted as one; with a million
    /// keys, this happens in one of 30 million databases.
    pub(super) key_fingerprint: FingerprintTableKey,
    pub(super) main_revision: i64,
    pub(super) sub_revision: u32,
    /// The combined size of the bbolt key and value, in bytes.
    pub(super) size: u32,
    pub(super) prefix: KeyPrefixId,
    pub(super) is_tombstone: bool,
}

impl LeafVisitor for LeafStatsVisitor {
    type ThreadCache = InternCache;
    type Out = LeafStats;

    fn visit_leaf(&self, cache: &mut InternCache, _: u64, node: &Node<'_>) -> (LeafStats, usize) {
        let mut leaf = LeafStats { size: node.size(), ..LeafStats::default() };
        leaf.key_records.reserve_exact(usize::from(node.count()));

        for row in node.rows().map_while(Result::ok) {
            let size = leaf.count_record(row.key, row.value);
            match (RowKey::parse(row.key), key_of(row.value)) {
                (Some(row_key), Some(key)) => leaf.key_records.push(KeyRecordSummary {
                    key_fingerprint: KeyFingerprint::from_key(key).table_key,
                    main_revision: row_key.main.0,
                    sub_revision: u32::try_from(row_key.sub).unwrap_or(u32::MAX),
                    size: u32::try_from(size).unwrap_or(u32::MAX),
                    prefix: self.prefixes.intern_prefix(cache, key),
                    is_tombstone: row_key.tombstone,
                }),
                _ => {
                    leaf.malformed_records += 1;
                    leaf.malformed_bytes += size;
                }
            }
        }

        let heap_bytes = leaf.key_records.capacity() * size_of::<KeyRecordSummary>();
        (leaf, heap_bytes)
    }

    fn visit_non_key_bucket_leaf(&self, node: &Node<'_>) -> Option<(LeafStats, usize)> {
        let mut leaf = LeafStats { size: node.size(), ..LeafStats::default() };
        for row in node.rows().map_while(Result::ok) {
            leaf.count_record(row.key, row.value);
        }

        if node.size() <= MAX_COPIED_LEAF_BYTES {
            leaf.page_copy = node.bytes().to_vec();
        }
        let heap_bytes = leaf.page_copy.len();
        Some((leaf, heap_bytes))
    }
}

impl LeafStats {
    /// Adds a record to the counts and the CRC, and returns its size in bytes.
    fn count_record(&mut self, key: &[u8], value: &[u8]) -> u64 {
        self.record_count += 1;
        self.key_bytes += key.len() as u64;
        self.value_bytes += value.len() as u64;
        self.records_crc.update(key);
        self.records_crc.update(value);
        (key.len() + value.len()) as u64
    }
}

// Counts by key prefix, in a table of bounded size.

/// The maximum number of prefixes that are counted separately.
const MAX_COUNTED_KEY_PREFIXES: usize = 64 * 1024;
/// The maximum total size of the stored prefixes.
const MAX_TOTAL_PREFIX_BYTES: usize = 8 << 20;
/// The maximum length of one prefix.
const MAX_PREFIX_BYTES: usize = 512;

/// The ID of an interned prefix. ID 0 represents all prefixes that are not counted separately.
pub(super) type KeyPrefixId = u32;

/// A thread-safe table that assigns an ID to each key prefix.
#[derive(Debug)]
pub(super) struct KeyPrefixInterner {
    /// The number of path segments in a prefix.
    segment_count: u32,
    names: NameInterner,
}

impl KeyPrefixInterner {
    pub(super) fn new(segment_count: u32) -> Self {
        let limits = NameInternerLimits {
            max_names: MAX_COUNTED_KEY_PREFIXES,
            max_name_bytes: MAX_PREFIX_BYTES,
            max_total_bytes: MAX_TOTAL_PREFIX_BYTES,
        };
        Self { segment_count, names: NameInterner::new(limits) }
    }

    /// Returns the ID of the prefix of `key`.
    pub(super) fn intern_prefix(&self, cache: &mut InternCache, key: &[u8]) -> KeyPrefixId {
        self.names.intern(cache, self.prefix_of(key)).map_or(0, |id| id + 1)
    }

    /// Returns the first `segment_count` path segments of a key, including the trailing slash. A
    /// shorter key is cut after its last slash, and a key without slashes has the empty prefix.
    fn prefix_of<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        let mut end = 0;
        let mut segments = 0;
        for (position, _) in key.iter().enumerate().filter(|(_, byte)| **byte == b'/') {
            // A leading slash does not end a segment.
            if position > 0 {
                segments += 1;
            }
            if segments > self.segment_count || position >= MAX_PREFIX_BYTES {
                break;
            }
            end = position + 1;
            if segments == self.segment_count {
                break;
            }
        }
        key.get(..end).unwrap_or_default()
    }
}

/// The key, record and byte counts for one prefix.
#[derive(Debug, Clone, Copy, Default)]
struct KeyPrefixUsage {
    live_keys: u64,
    live_bytes: u64,
    revisions: u64,
    bytes: u64,
}

/// The counts for all prefixes, indexed by prefix ID.
#[derive(Debug, Default)]
pub(super) struct UsageByKeyPrefix(Vec<KeyPrefixUsage>);

impl UsageByKeyPrefix {
    fn get_mut(&mut self, id: KeyPrefixId) -> Option<&mut KeyPrefixUsage> {
        let id = id as usize;
        if self.0.len() <= id && id <= MAX_COUNTED_KEY_PREFIXES {
            self.0.resize(id + 1, KeyPrefixUsage::default());
        }
        self.0.get_mut(id)
    }

    /// Counts one record of `bytes` bytes under the prefix `id`.
    pub(super) fn add_record(&mut self, id: KeyPrefixId, bytes: u64) {
        if let Some(count) = self.get_mut(id) {
            count.revisions += 1;
            count.bytes += bytes;
        }
    }

    /// Counts `keys` live keys under the prefix `id`. One sampled key can represent several keys.
    pub(super) fn add_live_keys(&mut self, id: KeyPrefixId, keys: u64, bytes: u64) {
        if let Some(count) = self.get_mut(id) {
            count.live_keys = count.live_keys.saturating_add(keys);
            count.live_bytes = count.live_bytes.saturating_add(bytes);
        }
    }

    /// Builds the report, which lists the `top` prefixes by number of records and by size.
    pub(super) fn into_report(self, prefixes: KeyPrefixInterner, top: usize) -> Prefixes {
        let to_facts = |prefix: String, id: KeyPrefixId| {
            let count = self.0.get(id as usize).copied().unwrap_or_default();
            let KeyPrefixUsage { live_keys, live_bytes, revisions, bytes } = count;
            PrefixFacts { prefix, live_keys, live_bytes, revisions, bytes }
        };

        let named = (1..).zip(prefixes.names.into_names());
        let mut by_count: Vec<_> =
            named.map(|(id, prefix)| to_facts(display(&prefix), id)).collect();
        // A leaf that was read and then discarded may have interned prefixes that were never
        // counted.
        by_count.retain(|prefix| prefix.revisions > 0);
        let count = by_count.len() as u64;

        let mut by_bytes = by_count.clone();
        by_bytes.sort_by(|a, b| (b.bytes, &a.prefix).cmp(&(a.bytes, &b.prefix)));
        by_bytes.truncate(top);

        by_count.sort_by(|a, b| (b.revisions, &a.prefix).cmp(&(a.revisions, &b.prefix)));
        by_count.truncate(top);

        let others = Some(to_facts(String::new(), 0)).filter(|others| others.revisions > 0);
        Prefixes { depth: prefixes.segment_count, count, by_count, by_bytes, others }
    }
}

/// A sample of keys with a value for each, stored in bounded memory.
///
/// A corrupt database is read only once, so keys that do not fit cannot be deferred to another
/// pass. Instead, half of the keys are evicted based on their fingerprints, and each remaining key
/// counts double.
#[derive(Debug)]
pub(crate) struct KeySample<V> {
    map: HashMap<FingerprintTableKey, V, BuildHasherDefault<IdentityHasher>>,
    sampled_partition: KeyPartition,
    capacity: usize,
}

impl<V> KeySample<V> {
    /// Creates a sample that includes every key until there are more than `capacity` keys.
    pub(crate) fn new(capacity: usize) -> Self {
        Self { map: HashMap::default(), sampled_partition: KeyPartition::ALL, capacity }
    }

    /// Sets the value of a key, unless the key is outside the sample or `is_newer` returns `true`
    /// for its current value.
    pub(crate) fn insert(
        &mut self,
        key: FingerprintTableKey,
        value: V,
        is_newer: impl FnOnce(&V) -> bool,
    ) {
        if !self.sampled_partition.contains(key) {
            return;
        }

        match self.map.entry(key) {
            Entry::Occupied(mut entry) => {
                if !is_newer(entry.get()) {
                    entry.insert(value);
                }
            }
            Entry::Vacant(entry) => {
                entry.insert(value);
            }
        }

        // No database has enough records to reach the limit on halvings.
        while self.map.len() > self.capacity && self.sampled_partition.split_off_half().is_some() {
            let part = self.sampled_partition;
            retain_and_rehash(&mut self.map, |key| part.contains(*key));
        }
    }

    /// Returns the number of times that the sample was halved. Each sampled key represents
    /// `2^halvings` keys.
    pub(crate) const fn times_halved(&self) -> u32 {
        self.sampled_partition.halving_count()
    }

    /// Returns the values in no particular order.
    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.map.values()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;
    use crate::scan::fingerprint::KeyFingerprint;

    fn single_row_leaf(main_revision: i64, key: &str, is_tombstone: bool) -> LeafStats {
        let key = KeyFingerprint::from_key(key.as_bytes()).table_key;
        let row = KeyRecordSummary {
            key_fingerprint: key,
            main_revision,
            sub_revision: 0,
            size: 10,
            prefix: 1,
            is_tombstone,
        };
        LeafStats { record_count: 1, key_bytes: 10, key_records: vec![row], ..LeafStats::default() }
    }

    #[test]
    fn sampled_count_is_accurate_and_marked_as_estimate() {
        let mut keys = KeyStatsCollector::new(20_000);
        for number in 0..200_000 {
            keys.add_leaf(&single_row_leaf(number + 2, &format!("/k/{number}"), false));
        }

        let totals = keys.finish();
        let facts = totals.facts;
        assert!(facts.estimated && facts.live_keys.abs_diff(200_000) < 10_000, "{facts:?}");
        assert_eq!((facts.revisions, totals.newest_revision), (200_000, Some(Revision(200_001))));
    }

    #[test]
    fn empty_key_is_counted_separately() {
        let mut keys = KeyStatsCollector::new(MAX_SAMPLED_KEYS);
        keys.add_leaf(&single_row_leaf(5, "", false));
        keys.add_leaf(&single_row_leaf(2, "/a", false));

        let totals = keys.finish();
        assert_eq!((totals.facts.live_keys, totals.is_empty_key_live), (1, true));
    }

    proptest! {
        #[test]
        fn live_counts_match_model_in_any_row_order(
            rows in proptest::collection::vec((0u8..40, any::<bool>()), 1..200),
            order in any::<u64>(),
        ) {
            let mut model = HashMap::new();
            let mut leaves: Vec<_> = (2i64..).zip(&rows).map(|(main, (key, is_tombstone))| {
                model.insert(*key, *is_tombstone);
                single_row_leaf(main, &key.to_string(), *is_tombstone)
            }).collect();
            let scatter = 0x9e37_79b9_7f4a_7c15_u64.cast_signed();
            leaves.sort_by_key(|leaf| {
                leaf.key_records[0].main_revision.wrapping_mul(scatter) ^ order.cast_signed()
            });

            let mut keys = KeyStatsCollector::new(MAX_SAMPLED_KEYS);
            leaves.iter().for_each(|leaf| keys.add_leaf(leaf));

            let facts = keys.finish().facts;
            let live = model.values().filter(|is_tombstone| !**is_tombstone).count() as u64;
            prop_assert_eq!((facts.live_keys, facts.estimated), (live, false));
            prop_assert_eq!(facts.live_bytes, live * 10);
        }
    }

    #[test]
    fn prefix_is_limited_to_requested_depth() {
        let cases: [(&str, u32, &str); 9] = [
            ("/registry/pods/default/a", 2, "/registry/pods/"),
            ("/registry/pods/default/a", 3, "/registry/pods/default/"),
            ("/registry/health", 2, "/registry/"),
            ("/registry/health", 1, "/registry/"),
            ("/health", 2, "/"),
            ("health", 2, ""),
            ("a/b/c", 1, "a/"),
            ("a/b/c", 0, ""),
            ("", 2, ""),
        ];
        for (key, depth, expected) in cases {
            let prefix = KeyPrefixInterner::new(depth).prefix_of(key.as_bytes());
            assert_eq!(prefix, expected.as_bytes(), "{key} at {depth}");
        }
    }

    #[test]
    fn prefixes_over_limit_are_counted_together() {
        let prefixes = KeyPrefixInterner::new(1);
        let mut counts = UsageByKeyPrefix::default();
        let mut cache = InternCache::default();
        for number in 0..MAX_COUNTED_KEY_PREFIXES + 10 {
            let id = prefixes.intern_prefix(&mut cache, format!("{number}/").as_bytes());
            counts.add_record(id, 7);
            counts.add_live_keys(id, 1, 7);
        }

        let report = counts.into_report(prefixes, 3);

        let others = report.others.unwrap();
        assert_eq!((others.revisions, others.bytes, others.live_keys), (10, 70, 10));
        assert_eq!((report.count, report.by_count.len()), (MAX_COUNTED_KEY_PREFIXES as u64, 3));
    }

    #[test]
    fn repeated_halving_does_not_grow_sample() {
        let max_capacity = 1024 / 8 * 7;
        let mut sample = KeySample::new(max_capacity - 1);
        for key in 0u32..60_000 {
            sample.insert(KeyFingerprint::from_key(&key.to_be_bytes()).table_key, (), |()| false);
            assert!(sample.map.capacity() <= max_capacity, "{key}: {}", sample.map.capacity());
        }

        let estimate = sample.values().count() << sample.times_halved();
        assert!(sample.times_halved() > 3 && estimate.abs_diff(60_000) < 9000, "{estimate}");
    }
}
