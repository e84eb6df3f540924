//! Fixed-size stand-ins for keys and names, for use in tables of bounded size.
//!
//! The fingerprint of a key is its 128-bit SipHash-1-3. One half is the key in a hash table, and 6
//! bits of the other half select one of 64 shards. With ten million keys, a collision in these 70
//! bits occurs in one of 20 million databases.
//!
//! A database may be malicious, so collisions must be hard to find. An attacker who finds one can
//! only mislead the check of a file that they already control.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};
use std::sync::{Mutex, PoisonError};

use siphasher::sip128::{Hash128, SipHasher13};

/// The 128-bit hash of an etcd key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyFingerprint {
    /// The half of the hash that identifies the key within its shard.
    pub(crate) table_key: FingerprintTableKey,
    /// The half of the hash whose top 6 bits select the shard.
    shard_bits: u64,
}

/// A 64-bit key in a hash table, stored as bytes to avoid alignment padding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FingerprintTableKey([u8; 8]);

/// The number of shards in a key table. Each shard grows independently.
pub(crate) const KEY_SHARD_COUNT: usize = 64;

impl KeyFingerprint {
    /// Computes the fingerprint of an etcd key.
    pub(crate) fn from_key(key: &[u8]) -> Self {
        // The SipHash key is zero, because a key embedded in the binary would not be secret anyway.
        let Hash128 { h1: slot, h2: shard_bits } = SipHasher13::new().hash(key);
        Self { table_key: FingerprintTableKey(slot.to_le_bytes()), shard_bits }
    }

    /// Returns the bytes that a key table uses: the table key and the byte that selects the shard.
    pub(crate) fn to_bytes(self) -> [u8; 9] {
        let [a, b, c, d, e, f, g, h] = self.table_key.0;
        let [shard_byte, ..] = self.shard_bits.to_be_bytes();
        [a, b, c, d, e, f, g, h, shard_byte]
    }

    pub(crate) fn from_bytes([slot @ .., shard_byte]: [u8; 9]) -> Self {
        Self { table_key: FingerprintTableKey(slot), shard_bits: u64::from(shard_byte) << 56 }
    }

    pub(crate) fn shard(self) -> usize {
        usize::try_from(self.shard_bits >> 58).unwrap_or_default()
    }
}

impl Hash for KeyFingerprint {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.table_key.hash(state);
    }
}

impl Hash for FingerprintTableKey {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        state.write_u64(u64::from_le_bytes(self.0));
    }
}

/// The maximum number of times that a partition can be halved. Reaching it would mean 2^32 passes.
const MAX_PARTITION_HALVINGS: u32 = 32;

/// The number of low bits of a table key that are reserved for selecting a position in a hash map.
///
/// Partitions use the bits above these, excluding the highest seven. If they used the low bits, the
/// remaining keys would crowd into a fraction of the map.
const HASH_MAP_INDEX_BITS: u32 = 24;

/// A partition of the key space: the keys whose fingerprints match a pattern in their middle bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyPartition {
    /// The number of bits in the pattern.
    pattern_len: u32,
    fingerprint_pattern: u64,
}

impl KeyPartition {
    /// The partition that contains every key.
    pub(crate) const ALL: Self = Self { pattern_len: 0, fingerprint_pattern: 0 };

    /// Returns the number of times that the key space was halved to produce this partition.
    pub(crate) const fn halving_count(self) -> u32 {
        self.pattern_len
    }

    /// Shrinks this partition to one half and returns the other half, or `None` if the limit on
    /// halvings has been reached.
    pub(crate) const fn split_off_half(&mut self) -> Option<Self> {
        let Self { pattern_len: bits, fingerprint_pattern: pattern } = *self;
        if bits == MAX_PARTITION_HALVINGS {
            return None;
        }

        self.pattern_len += 1;
        Some(Self { pattern_len: bits + 1, fingerprint_pattern: pattern | 1 << bits })
    }

    /// Returns `true` if `key` belongs to this partition.
    pub(crate) const fn contains(self, key: FingerprintTableKey) -> bool {
        (u64::from_le_bytes(key.0) >> HASH_MAP_INDEX_BITS) & ((1 << self.pattern_len) - 1)
            == self.fingerprint_pattern
    }
}

/// Retains the entries whose keys match `keep`, without causing the map to grow later.
///
/// The map is drained and refilled, because it counts the slots of removed entries as used and
/// would double its memory instead of reusing them.
pub(crate) fn retain_and_rehash<K, V, S>(map: &mut HashMap<K, V, S>, keep: impl Fn(&K) -> bool)
where
    K: Eq + Hash,
    S: BuildHasher + Default,
{
    let retained: Vec<_> = map.drain().filter(|(key, _)| keep(key)).collect();
    map.extend(retained);
}

/// A hasher that returns a fingerprint unchanged, because the fingerprint is already a hash.
#[derive(Debug, Default)]
pub(crate) struct IdentityHasher(u64);

impl std::hash::Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = value;
    }
}

// Interning of names that repeat, such as resources, namespaces and key prefixes.

/// The maximum number of names in the cache of one thread.
const MAX_CACHED_NAMES: usize = 4096;

/// Limits on the interned names, because a malicious database may contain any number of them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NameInternerLimits {
    /// The maximum number of names.
    pub(crate) max_names: usize,
    /// The maximum length of one name.
    pub(crate) max_name_bytes: usize,
    /// The total length of all names at which no further name is accepted.
    pub(crate) max_total_bytes: usize,
}

/// A thread-safe table that assigns a small integer ID to each distinct name.
///
/// If the limits are exceeded, the set of names that get an ID can differ between runs. The total
/// counts do not differ.
#[derive(Debug)]
pub(crate) struct NameInterner {
    limits: NameInternerLimits,
    interned: Mutex<InternedNames>,
}

#[derive(Debug, Default)]
struct InternedNames {
    ids: HashMap<Box<[u8]>, u32>,
    total_bytes: usize,
}

/// A per-thread cache of the results of [`NameInterner::intern`], which avoids taking the lock.
#[derive(Debug, Default)]
pub(crate) struct InternCache(HashMap<Box<[u8]>, Option<u32>>);

impl NameInterner {
    pub(crate) fn new(limits: NameInternerLimits) -> Self {
        Self { limits, interned: Mutex::default() }
    }

    /// Returns the ID of `name`, or `None` if the name exceeds the limits. IDs start at 0 and are
    /// assigned in order of first appearance.
    pub(crate) fn intern(&self, cache: &mut InternCache, name: &[u8]) -> Option<u32> {
        if let Some(id) = cache.0.get(name) {
            return *id;
        }
        if name.len() > self.limits.max_name_bytes {
            return None;
        }

        let id = self.intern_shared(name);
        if cache.0.len() >= MAX_CACHED_NAMES {
            cache.0.clear();
        }
        cache.0.insert(name.into(), id);
        id
    }

    fn intern_shared(&self, name: &[u8]) -> Option<u32> {
        let mut interned = self.interned.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(id) = interned.ids.get(name) {
            return Some(*id);
        }
        if interned.ids.len() >= self.limits.max_names
            || interned.total_bytes >= self.limits.max_total_bytes
        {
            return None;
        }

        let id = u32::try_from(interned.ids.len()).ok()?;
        interned.ids.insert(name.into(), id);
        interned.total_bytes += name.len();
        Some(id)
    }

    /// Returns the names in the order of their IDs.
    pub(crate) fn into_names(self) -> Vec<Box<[u8]>> {
        let interned = self.interned.into_inner().unwrap_or_else(PoisonError::into_inner);
        let mut names: Vec<_> = interned.ids.into_iter().collect();
        names.sort_unstable_by_key(|(_, id)| *id);
        names.into_iter().map(|(name, _)| name).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn distinct_keys_have_distinct_fingerprints(a: Vec<u8>, b: Vec<u8>) {
            let first = KeyFingerprint::from_key(&a);
            let second = KeyFingerprint::from_key(&b);

            prop_assert_eq!(first == second, a == b);
            let halves_differ =
                first.table_key != second.table_key && first.shard_bits != second.shard_bits;
            prop_assert!(a == b || halves_differ);
            prop_assert!(first.shard() < KEY_SHARD_COUNT);
        }
    }

    #[test]
    fn interner_assigns_stable_ids_within_limits() {
        let interner = NameInterner::new(NameInternerLimits {
            max_names: 3,
            max_name_bytes: 320,
            max_total_bytes: 1000,
        });
        let mut first_cache = InternCache::default();
        let mut second_cache = InternCache::default();

        let names = ["a", "b", "a", "c", "d", "a"];
        let ids = names.map(|name| interner.intern(&mut first_cache, name.as_bytes()));
        assert_eq!(ids, [Some(0), Some(1), Some(0), Some(2), None, Some(0)]);

        let ids = ["d", "c"].map(|name| interner.intern(&mut second_cache, name.as_bytes()));
        assert_eq!(ids, [None, Some(2)]);
        assert_eq!(interner.intern(&mut second_cache, &[b'x'; 321]), None);

        let interned: Vec<_> = interner.into_names();
        assert_eq!(interned, [b"a", b"b", b"c"].map(|name| Box::from(name.as_slice())));
    }

    #[test]
    fn interner_limits_total_bytes_and_ids_survive_cache_eviction() {
        let limits =
            NameInternerLimits { max_names: 1 << 20, max_name_bytes: 100, max_total_bytes: 50_000 };
        let interner = NameInterner::new(limits);
        let mut cache = InternCache::default();
        let name = |number: u32| format!("{number:010}").into_bytes();

        let last_id =
            (0..6000).filter_map(|number| interner.intern(&mut cache, &name(number))).last();

        assert_eq!(last_id, Some(4999));
        assert_eq!(interner.intern(&mut cache, &name(7)), Some(7));
        assert!(cache.0.len() <= MAX_CACHED_NAMES);
    }
}
