//! Finds the keys that differ between two states of a cluster, with their values in both.
//!
//! One scan of each state fills a table of checksums. These scans also keep the values that
//! probably differ, so most comparisons need no further scan. The other values are read in batches.
//! When a table is full, half of its keys are deferred to another pass, so more keys cost time but
//! not memory.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::ops::RangeInclusive;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use etcdr_schemas::{ReadAt, Revision};

use crate::format::mvcc::{KeyValue, RowKey};
use crate::scan::Rows;
use crate::{Error, Result};

/// The kind that is reported for keys that are not Kubernetes objects.
pub const PLAIN_KEYS: &str = "keys";

/// These limits bound each of the two tables to 17 MiB, and the values of each state to 24 MiB.
const LIMITS: Limits = Limits { keys: 900_000, value_bytes: 24 << 20 };
/// The estimated memory of a [`KeyState`] and its entry in a map, without the key and the value.
const KEY_STATE_BYTES: usize = 192;

/// A predicate on etcd keys.
pub type KeyFilter<'a> = dyn Fn(&[u8]) -> bool + Sync + 'a;

/// One of the two states that are compared.
pub struct ComparedState<'a, R> {
    /// Opens the records. They are open only while they are read, so that only one state uses
    /// memory at a time.
    pub open: &'a dyn Fn() -> Result<Rows<R>>,
    /// Selects the keys. The others are treated as absent.
    pub includes: &'a KeyFilter<'a>,
}

/// The version of a key in one state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyState {
    /// The etcd key.
    pub key: Vec<u8>,
    /// The value, or an empty vector if it was not requested.
    pub value: Vec<u8>,
    /// The CRC-32C of the value, even if that was not requested.
    pub checksum: u32,
    /// The revision that wrote the value.
    pub revision: Revision,
    /// Whether the key has a lease.
    pub has_lease: bool,
}

/// A callback that receives a key before and after. At least one of the two exists.
pub type VisitDifference<'a> = dyn FnMut(Option<KeyState>, Option<KeyState>) + 'a;

/// Visits each key whose value differs between two states, in no particular order. Values for which
/// `needs_value` returns `false` are compared only by their checksums.
///
/// Returns the number of keys that exist in at least one state.
///
/// # Errors
/// Fails if either database is corrupt or cannot be read.
pub fn compare<R: ReadAt>(
    before: &ComparedState<'_, R>,
    after: &ComparedState<'_, R>,
    needs_value: &KeyFilter<'_>,
    visit: &mut VisitDifference<'_>,
) -> Result<u64> {
    Comparer { before, after, needs_value, limits: LIMITS }.run(visit)
}

#[derive(Clone, Copy)]
struct Limits {
    /// The maximum number of keys of one state in one pass.
    keys: usize,
    /// The maximum memory for the values of one state.
    value_bytes: usize,
}

/// The hash of a key. It is stored as bytes to avoid alignment padding.
type KeyHash = [u8; 8];

/// A summary of one version of a key.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Fingerprint {
    checksum: u32,
    /// The low bits of the revision. With them, a rewritten value is compared byte by byte even if
    /// its checksum is the same.
    revision: u16,
    /// The memory of the [`KeyState`], in units of 256 bytes.
    size: u16,
}

/// The keys of one state whose hashes are in a range.
struct KeyTable {
    hashes: RangeInclusive<u64>,
    fingerprints: HashMap<KeyHash, Fingerprint>,
    /// The versions that have been read with their values.
    loaded: HashMap<KeyHash, KeyState>,
}

struct Comparer<'a, R> {
    before: &'a ComparedState<'a, R>,
    after: &'a ComparedState<'a, R>,
    needs_value: &'a KeyFilter<'a>,
    limits: Limits,
}

impl<R: ReadAt> Comparer<'_, R> {
    fn run(&self, visit: &mut VisitDifference<'_>) -> Result<u64> {
        let last_before = (self.before.open)()?.last_revision()?;
        let mut key_count = 0;
        let mut next_hash = Some(0);
        while let Some(first_hash) = next_hash {
            let is_recent = |_, _, revision| revision > last_before;
            let mut after = self.scan(self.after, first_hash..=u64::MAX, &is_recent)?;

            let is_replaced = |hash, fingerprint, _| match after.fingerprints.get(&hash) {
                Some(later) => *later != fingerprint && after.loaded.contains_key(&hash),
                None => true,
            };
            let before = self.scan(self.before, after.hashes.clone(), &is_replaced)?;
            after.narrow(before.hashes.clone());

            next_hash = before.hashes.end().checked_add(1);
            key_count += self.visit_differences(before, after, visit)?;
        }
        Ok(key_count)
    }

    /// Fills the table of a state. Keeps the values that `may_differ` selects, while there is room.
    fn scan(
        &self,
        state: &ComparedState<'_, R>,
        hashes: RangeInclusive<u64>,
        may_differ: &(dyn Fn(KeyHash, Fingerprint, Revision) -> bool + Sync),
    ) -> Result<KeyTable> {
        let (includes, needs_value) = (state.includes, self.needs_value);
        let room = AtomicUsize::new(self.limits.value_bytes);
        let choose = |at: RowKey, record: &KeyValue<'_>| {
            let hash = hash_key(record.key);
            if !hashes.contains(&u64::from_le_bytes(hash)) || !includes(record.key) {
                return None;
            }
            if at.tombstone {
                return Some(((hash, None, None), 0));
            }

            let fingerprint = Fingerprint::new(at, record, needs_value);
            let reserve = |room: usize| room.checked_sub(fingerprint.memory_bytes());
            let mut loaded = None;
            if may_differ(hash, fingerprint, at.main)
                && room.fetch_update(Relaxed, Relaxed, reserve).is_ok()
            {
                loaded = Some(Box::new(KeyState::new(at, record, needs_value)));
            }
            // `room` already bounds the values, so the scan need not count them.
            Some(((hash, Some(fingerprint), loaded), 0))
        };

        let (fingerprints, loaded) = Default::default();
        let mut table = KeyTable { hashes: hashes.clone(), fingerprints, loaded };
        let unread = (state.open)()?.select(&choose, &mut |(hash, fingerprint, loaded)| {
            room.fetch_add(table.put(hash, fingerprint, loaded), Relaxed);
            while table.fingerprints.len() > self.limits.keys {
                let (first, last) = table.hashes.clone().into_inner();
                table.narrow(first..=first.midpoint(last));
            }
        })?;
        if unread.is_empty() { Ok(table) } else { Err(Error::Damaged { findings: Vec::new() }) }
    }

    /// Visits the keys that differ between two tables, and returns the number of all their keys.
    fn visit_differences(
        &self,
        mut before: KeyTable,
        mut after: KeyTable,
        visit: &mut VisitDifference<'_>,
    ) -> Result<u64> {
        let mut key_count = after.fingerprints.len() as u64;
        let mut candidates = Vec::new();
        for (hash, fingerprint) in &after.fingerprints {
            if before.fingerprints.get(hash) != Some(fingerprint) {
                candidates.push(*hash);
            }
        }
        for hash in before.fingerprints.keys() {
            if !after.fingerprints.contains_key(hash) {
                candidates.push(*hash);
                key_count += 1;
            }
        }

        candidates.retain(|hash| !visit_if_loaded(hash, &mut before, &mut after, visit));
        while !candidates.is_empty() {
            // Only a value that must wait for the other one stays in memory.
            let mut batch = Vec::new();
            let mut batch_bytes = 0;
            while batch_bytes < self.limits.value_bytes
                && let Some(hash) = candidates.pop()
            {
                if after.missing_bytes(&hash) > 0 {
                    batch_bytes += before.missing_bytes(&hash);
                }
                batch.push(hash);
            }

            self.load(self.before, before.missing(&batch), &mut |hash, version| {
                before.insert_missing(hash, version);
                visit_if_loaded(&hash, &mut before, &mut after, visit);
            })?;
            self.load(self.after, after.missing(&batch), &mut |hash, version| {
                after.insert_missing(hash, version);
                visit_if_loaded(&hash, &mut before, &mut after, visit);
            })?;
            if !before.missing(&batch).is_empty() || !after.missing(&batch).is_empty() {
                // A source has changed since its first scan.
                return Err(Error::Damaged { findings: Vec::new() });
            }
        }
        Ok(key_count)
    }

    /// Reads the versions that have the `wanted` fingerprints.
    fn load(
        &self,
        state: &ComparedState<'_, R>,
        wanted: HashMap<KeyHash, Fingerprint>,
        take: &mut dyn FnMut(KeyHash, KeyState),
    ) -> Result<()> {
        if wanted.is_empty() {
            return Ok(());
        }

        let needs_value = self.needs_value;
        let choose = |at: RowKey, record: &KeyValue<'_>| {
            let hash = hash_key(record.key);
            let fingerprint = *wanted.get(&hash)?;
            if at.tombstone || fingerprint != Fingerprint::new(at, record, needs_value) {
                return None;
            }
            Some(((hash, KeyState::new(at, record, needs_value)), fingerprint.memory_bytes()))
        };
        (state.open)()?.select(&choose, &mut |(hash, version)| take(hash, version))?;
        Ok(())
    }
}

/// Visits a key if its values differ, and removes it from the tables. Returns `false` instead if
/// one of the values is not loaded.
fn visit_if_loaded(
    hash: &KeyHash,
    before: &mut KeyTable,
    after: &mut KeyTable,
    visit: &mut VisitDifference<'_>,
) -> bool {
    if before.missing_bytes(hash) + after.missing_bytes(hash) > 0 {
        return false;
    }

    let (old, new) = (before.loaded.remove(hash), after.loaded.remove(hash));
    before.fingerprints.remove(hash);
    after.fingerprints.remove(hash);
    match (old, new) {
        (Some(old), Some(new)) if (old.checksum, &old.value) == (new.checksum, &new.value) => {}
        (None, None) => {}
        (old, new) => visit(old, new),
    }
    true
}

impl KeyTable {
    /// Replaces the version of a key, and returns the number of bytes that this releases.
    fn put(
        &mut self,
        hash: KeyHash,
        fingerprint: Option<Fingerprint>,
        loaded: Option<Box<KeyState>>,
    ) -> usize {
        if !self.hashes.contains(&u64::from_le_bytes(hash)) {
            return 0;
        }

        let previous = match fingerprint {
            Some(fingerprint) => self.fingerprints.insert(hash, fingerprint),
            None => self.fingerprints.remove(&hash),
        };
        let unloaded = match loaded {
            Some(version) => self.loaded.insert(hash, *version),
            None => self.loaded.remove(&hash),
        };
        previous.zip(unloaded).map_or(0, |(previous, _)| previous.memory_bytes())
    }

    /// Drops the keys outside `hashes`.
    fn narrow(&mut self, hashes: RangeInclusive<u64>) {
        if hashes == self.hashes {
            return;
        }
        // Collect into a new map, because the slots of removed keys would make the old one grow.
        let entries = std::mem::take(&mut self.fingerprints).into_iter();
        self.fingerprints =
            entries.filter(|(hash, _)| hashes.contains(&u64::from_le_bytes(*hash))).collect();
        self.loaded.retain(|hash, _| self.fingerprints.contains_key(hash));
        self.hashes = hashes;
    }

    /// Returns the fingerprints of the keys in `batch` that exist, but are not loaded.
    fn missing(&self, batch: &[KeyHash]) -> HashMap<KeyHash, Fingerprint> {
        let missing = batch.iter().filter(|hash| !self.loaded.contains_key(*hash));
        missing.filter_map(|hash| Some((*hash, *self.fingerprints.get(hash)?))).collect()
    }

    fn insert_missing(&mut self, hash: KeyHash, version: KeyState) {
        if self.missing_bytes(&hash) > 0 {
            self.loaded.insert(hash, version);
        }
    }

    /// Returns the memory that loading a key takes, or 0 if the key is absent or loaded.
    fn missing_bytes(&self, hash: &KeyHash) -> usize {
        match self.fingerprints.get(hash) {
            Some(fingerprint) if !self.loaded.contains_key(hash) => fingerprint.memory_bytes(),
            _ => 0,
        }
    }
}

impl Fingerprint {
    const SIZE_UNIT: usize = 256;

    fn new(at: RowKey, record: &KeyValue<'_>, needs_value: &KeyFilter<'_>) -> Self {
        let value_bytes = if needs_value(record.key) { record.value.len() } else { 0 };
        let bytes = KEY_STATE_BYTES + record.key.len() + value_bytes;
        let [first, second, ..] = at.main.0.to_le_bytes();
        Self {
            checksum: crc32c::crc32c(record.value),
            revision: u16::from_le_bytes([first, second]),
            size: u16::try_from(bytes.div_ceil(Self::SIZE_UNIT)).unwrap_or(u16::MAX),
        }
    }

    fn memory_bytes(self) -> usize {
        usize::from(self.size) * Self::SIZE_UNIT
    }
}

impl KeyState {
    fn new(at: RowKey, record: &KeyValue<'_>, needs_value: &KeyFilter<'_>) -> Self {
        Self {
            key: record.key.to_vec(),
            value: if needs_value(record.key) { record.value.to_vec() } else { Vec::new() },
            checksum: crc32c::crc32c(record.value),
            revision: at.main,
            has_lease: record.lease != 0,
        }
    }
}

fn hash_key(key: &[u8]) -> KeyHash {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish().to_le_bytes()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use etcdr_schemas::pb::disk;
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;
    use crate::format::bolt::Db;
    use crate::local::LocalFile;
    use crate::scan::{Changes, key_space};

    /// A key and its new value, or `None` for a deletion.
    type Write = (u8, Option<u8>);
    type Differences = BTreeMap<Vec<u8>, (Option<Vec<u8>>, Option<Vec<u8>>)>;

    fn file() -> LocalFile {
        LocalFile::open("tests/data/busy-3.5.30.db".as_ref()).unwrap()
    }

    /// Opens the fixture with `writes` on top of it.
    fn open_with(writes: &[Write]) -> Result<Rows<LocalFile>> {
        let after = Rows::open(file(), None, 1)?.last_revision()?;
        let up_to = Revision(after.0 + i64::try_from(writes.len()).unwrap());
        let writes = writes.to_vec();
        let source = Arc::new(move |_, take: &mut crate::format::mvcc::TakeRow<'_>| {
            for (revision, (key, value)) in (after.0 + 1..).zip(&writes) {
                let record = disk::KeyValue {
                    key: Some(vec![b'?', *key].into()),
                    value: value.map(|value| vec![value].into()),
                    ..Default::default()
                };
                let at = RowKey { main: Revision(revision), sub: 0, tombstone: value.is_none() };
                take(at, &record.encode_to_vec())?;
            }
            Ok(())
        });
        Rows::open(file(), Some(Changes { source, after, up_to }), 1)
    }

    /// Returns the differences, and the number of times that a state was opened.
    fn differences(before: &[Write], after: &[Write], limits: Limits) -> (Differences, usize) {
        let opened = Cell::new(0);
        let open = |writes| {
            opened.set(opened.get() + 1);
            open_with(writes)
        };
        let includes = &|key: &[u8]| key.starts_with(b"?");
        let comparer = Comparer {
            before: &ComparedState { open: &|| open(before), includes },
            after: &ComparedState { open: &|| open(after), includes },
            needs_value: &|_| true,
            limits,
        };
        let mut found = Differences::new();
        let mut visit = |old: Option<KeyState>, new: Option<KeyState>| {
            let key = old.as_ref().or(new.as_ref()).unwrap().key.clone();
            let values = (old.map(|old| old.value), new.map(|new| new.value));
            assert_eq!(found.insert(key, values), None);
        };
        comparer.run(&mut visit).unwrap();
        (found, opened.get())
    }

    fn expected_differences(before: &[Write], after: &[Write]) -> Differences {
        let mut expected = Differences::new();
        for key in 0..=u8::MAX {
            let value = |writes: &[Write]| {
                writes.iter().rfind(|write| write.0 == key)?.1.map(|value| vec![value])
            };
            if value(before) != value(after) {
                expected.insert(vec![b'?', key], (value(before), value(after)));
            }
        }
        expected
    }

    fn writes() -> impl Strategy<Value = Vec<Write>> {
        prop::collection::vec((0..8u8, prop::option::weighted(0.7, 0..3u8)), 0..20)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn unrelated_states_are_compared_within_any_limits(
            before in writes(),
            after in writes(),
            keys in 1..10usize,
            value_bytes in 1..2000usize,
        ) {
            let (found, _) = differences(&before, &after, Limits { keys, value_bytes });
            prop_assert_eq!(found, expected_differences(&before, &after));
        }

        #[test]
        fn later_state_takes_one_scan_of_each(before in writes(), later in writes()) {
            let after = [&*before, &later].concat();
            // The first state is also opened for its revision.
            let expected = (expected_differences(&before, &after), 3);
            prop_assert_eq!(differences(&before, &after, LIMITS), expected);
        }
    }

    #[test]
    fn excluded_keys_count_as_absent() {
        let open = &|| Rows::open(file(), None, 2);
        let live = key_space(&Db::open(file()).unwrap(), None, 2).unwrap().live_keys;
        assert!(live > 2);
        for keys in [1, 2, LIMITS.keys] {
            for (is_included, expected) in [(true, 0), (false, live)] {
                let comparer = Comparer {
                    before: &ComparedState { open, includes: &|_| is_included },
                    after: &ComparedState { open, includes: &|_| true },
                    needs_value: &|_| false,
                    limits: Limits { keys, ..LIMITS },
                };
                let mut created = 0;
                let key_count = comparer.run(&mut |old, _| created += u64::from(old.is_none()));
                assert_eq!((key_count.unwrap(), created), (live, expected));
            }
        }
    }
}
