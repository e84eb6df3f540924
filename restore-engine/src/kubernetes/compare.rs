//! Counts the differences between two states of a cluster, by kind and namespace.
//!
//! A table maps the hash of each key to the checksum of its value in both states. When the table is
//! full, half of the keys are deferred to another pass, so more keys cost time but not memory.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::{Mutex, PoisonError};

use etcdr_schemas::ReadAt;
use etcdr_schemas::escape::shortened;
use etcdr_schemas::report::KindChanges;

use super::ObjectKey;
use crate::format::mvcc::{KeyValue, RowKey};
use crate::scan::Rows;
use crate::{Error, Result};

/// The maximum number of keys in one pass, which bounds the table to 21 MiB.
const MAX_KEYS_PER_PASS: usize = 900_000;
/// The maximum number of kind and namespace pairs. Objects in any further pairs count as plain
/// keys.
const MAX_KIND_GROUPS: u16 = 30_000;

/// The kind that is reported for keys that are not Kubernetes objects.
pub const PLAIN_KEYS: &str = "keys";

/// Counts the keys that would disappear, reappear or change if `restored` replaced `newest`.
///
/// Keys for which `keeps` returns `false` are treated as absent from `restored`. Each database is
/// opened only while it is read, so only one uses memory at a time.
///
/// # Errors
/// Fails if either database is corrupt or cannot be read.
pub fn compare<R: ReadAt>(
    restored: &dyn Fn() -> Result<Rows<R>>,
    newest: &dyn Fn() -> Result<Rows<R>>,
    keeps: &(dyn Fn(&[u8]) -> bool + Sync),
) -> Result<Vec<KindChanges>> {
    compare_states_in_passes(restored, newest, keeps, MAX_KEYS_PER_PASS)
}

fn compare_states_in_passes<R: ReadAt>(
    restored: &dyn Fn() -> Result<Rows<R>>,
    newest: &dyn Fn() -> Result<Rows<R>>,
    keeps: &(dyn Fn(&[u8]) -> bool + Sync),
    capacity: usize,
) -> Result<Vec<KindChanges>> {
    let groups = KindGroupRegistry::default();
    let mut counts = BTreeMap::<u16, KindChanges>::new();
    let mut next_hash = Some(0);
    while let Some(first_key_hash) = next_hash {
        let mut table = ValueChecksumTable {
            by_key_hash: HashMap::new(),
            first_key_hash,
            last_key_hash: u64::MAX,
            capacity,
        };
        for (is_newest, rows) in [(false, restored), (true, newest)] {
            let summarize = |row_key: RowKey, row: &KeyValue<'_>| {
                let sum = if row_key.tombstone {
                    ABSENT_KEY_CHECKSUM
                } else {
                    crc32c::crc32c(row.value).max(1)
                };
                let is_included = is_newest || keeps(row.key);
                is_included.then(|| ((hash(row.key), groups.group_id(row.key), sum), 0))
            };
            if !rows()?.select(&summarize, &mut |row| table.put(is_newest, row))?.is_empty() {
                return Err(Error::Damaged { findings: Vec::new() });
            }
        }

        for checksums in
            table.by_key_hash.values().filter(|checksums| checksums.restored != checksums.newest)
        {
            let count = counts.entry(checksums.kind_group_id).or_default();
            match (checksums.restored, checksums.newest) {
                (ABSENT_KEY_CHECKSUM, _) => count.vanish += 1,
                (_, ABSENT_KEY_CHECKSUM) => count.come_back += 1,
                _ => count.change += 1,
            }
        }
        next_hash = table.last_key_hash.checked_add(1);
    }
    Ok(groups.into_kind_changes(counts))
}

/// The checksum that marks a missing or deleted key.
const ABSENT_KEY_CHECKSUM: u32 = 0;

/// The checksums of one key's value in both states, and the ID of its group.
struct ValueChecksums {
    kind_group_id: u16,
    restored: u32,
    newest: u32,
}

/// The checksums of the keys whose hashes are in `first..=last`.
struct ValueChecksumTable {
    /// The checksums by key hash. The hash is stored as bytes to avoid alignment padding.
    by_key_hash: HashMap<[u8; 8], ValueChecksums>,
    first_key_hash: u64,
    last_key_hash: u64,
    capacity: usize,
}

impl ValueChecksumTable {
    fn put(&mut self, is_newest: bool, (hash, kind_group_id, sum): (u64, u16, u32)) {
        if !(self.first_key_hash..=self.last_key_hash).contains(&hash) {
            return;
        }
        let absent = ValueChecksums {
            kind_group_id,
            restored: ABSENT_KEY_CHECKSUM,
            newest: ABSENT_KEY_CHECKSUM,
        };
        let sums = self.by_key_hash.entry(hash.to_le_bytes()).or_insert(absent);
        *(if is_newest { &mut sums.newest } else { &mut sums.restored }) = sum;

        while self.by_key_hash.len() > self.capacity {
            self.last_key_hash = self.first_key_hash.midpoint(self.last_key_hash);
            // Collect into a new map, because the slots of removed keys would make the old one
            // grow.
            let entries = std::mem::take(&mut self.by_key_hash).into_iter();
            self.by_key_hash = entries
                .filter(|(hash, _)| u64::from_le_bytes(*hash) <= self.last_key_hash)
                .collect();
        }
    }
}

/// Assigns an ID to each pair of kind and namespace, looked up by the hash of the key prefix. Plain
/// keys have ID 0.
#[derive(Default)]
struct KindGroupRegistry(Mutex<HashMap<u64, KindGroup>>);

struct KindGroup {
    id: u16,
    kind: String,
    namespace: Option<String>,
}

impl KindGroupRegistry {
    fn group_id(&self, key: &[u8]) -> u16 {
        let Some(object) = ObjectKey::parse(key) else { return 0 };
        let prefix_hash = hash(key.strip_suffix(object.name.as_bytes()).unwrap_or(key));
        let mut groups = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(group) = groups.get(&prefix_hash) {
            return group.id;
        }

        let Ok(id @ ..=MAX_KIND_GROUPS) = u16::try_from(groups.len() + 1) else { return 0 };
        let kind = shortened(&object.full_resource()).into_owned();
        let namespace = object.namespace.map(|name| shortened(name).into_owned());
        groups.insert(prefix_hash, KindGroup { id, kind, namespace });
        id
    }

    fn into_kind_changes(self, mut counts: BTreeMap<u16, KindChanges>) -> Vec<KindChanges> {
        let plain = KindGroup { id: 0, kind: PLAIN_KEYS.to_owned(), namespace: None };
        let groups = self.0.into_inner().unwrap_or_else(PoisonError::into_inner).into_values();
        let named = groups.chain([plain]).filter_map(|KindGroup { id, kind, namespace }| {
            Some(KindChanges { kind, namespace, ..counts.remove(&id)? })
        });

        let mut changes: Vec<_> = named.collect();
        changes.sort_by(|a, b| (&a.namespace, &a.kind).cmp(&(&b.namespace, &b.kind)));
        changes
    }
}

fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::bolt::Db;
    use crate::local::LocalFile;
    use crate::scan::key_space;

    #[test]
    fn counts_do_not_depend_on_table_capacity() {
        let file = || LocalFile::open("tests/data/busy-3.5.30.db".as_ref()).unwrap();
        let rows = || Rows::open(file(), None, 2);
        let live = key_space(&Db::open(file()).unwrap(), None, 2).unwrap().live_keys;
        assert!(live > 2);
        for capacity in [1, 2, MAX_KEYS_PER_PASS] {
            let run = |keeps| compare_states_in_passes(&rows, &rows, &|_| keeps, capacity);
            assert_eq!(run(true).unwrap(), []);
            assert_eq!(run(false).unwrap().iter().map(|changes| changes.vanish).sum::<u64>(), live);
        }
    }
}
