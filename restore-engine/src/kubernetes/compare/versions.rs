//! Keeps the versions of keys for a comparison, in bounded memory.
//!
//! A listing shows the first keys, so those keep their values. For the others, a summary is enough
//! to count them.

use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasherDefault;
use std::sync::{Mutex, MutexGuard, PoisonError};

use etcdr_schemas::Revision;

use crate::format::mvcc::{KeyValue, RowKey};
use crate::scan::fingerprint::{FingerprintTableKey, IdentityHasher, KeyFingerprint};

/// The estimated memory of a version and its entry in a map, without the key and the value.
const VERSION_BYTES: usize = 192;

/// The version of a key in one state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyState {
    /// The etcd key.
    pub key: Vec<u8>,
    /// The value, or an empty vector if it was not requested.
    pub value: Vec<u8>,
    /// The [`value_checksum`], even if the value was not requested.
    pub checksum: u64,
    /// The revision that wrote the value.
    pub revision: Revision,
    /// Whether the key has a lease.
    pub has_lease: bool,
}

/// What a comparison has kept of a version.
#[derive(Debug)]
pub enum KeptVersion<S> {
    /// The version with its value.
    Whole(KeyState),
    /// The result of [`Summarize`].
    Summary(S),
}

/// A callback that reduces a version to its key and a few bytes. It runs on any thread, and also
/// for versions that turn out to be superseded.
pub type Summarize<'a, S> = dyn Fn(&KeyState) -> S + Sync + 'a;

pub(super) type KeyHash = FingerprintTableKey;
pub(super) type KeyMap<V> = HashMap<KeyHash, V, BuildHasherDefault<IdentityHasher>>;

/// What identifies one version of a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Fingerprint {
    /// Half of the value's checksum.
    checksum: [u8; 4],
    /// The low bits of the revision. With them, a rewritten value is compared even if its checksum
    /// is the same.
    revision: u16,
    /// The memory of the summary, in units of 64 bytes.
    size: u16,
}

/// The newest version of each key that has been added, from any thread and in any order.
pub(super) struct VersionStore<'a, S> {
    summarize: &'a Summarize<'a, S>,
    max_value_bytes: usize,
    values: Mutex<Values>,
    summaries: Mutex<Summaries<S>>,
}

#[derive(Default)]
struct Values {
    by_key: BTreeMap<Vec<u8>, (Fingerprint, KeyState)>,
    bytes: usize,
}

struct Summaries<S> {
    by_hash: KeyMap<(Fingerprint, Revision, S)>,
    free_bytes: usize,
}

impl<'a, S> VersionStore<'a, S> {
    pub(super) fn new(
        summarize: &'a Summarize<'a, S>,
        max_value_bytes: usize,
        max_summary_bytes: usize,
    ) -> Self {
        let summaries = Summaries { by_hash: KeyMap::default(), free_bytes: max_summary_bytes };
        Self {
            summarize,
            max_value_bytes,
            values: Mutex::default(),
            summaries: Mutex::new(summaries),
        }
    }

    /// Adds a version. If there is no room, the last keys are summarized, or else dropped.
    pub(super) fn add(&self, fingerprint: Fingerprint, state: KeyState) {
        let displaced = lock(&self.values).add(fingerprint, state, self.max_value_bytes);
        for (fingerprint, state) in displaced {
            let hash = hash_key(&state.key);
            if !lock(&self.summaries).accepts(&hash, fingerprint, state.revision) {
                continue;
            }
            let summary = (self.summarize)(&state);

            let mut summaries = lock(&self.summaries);
            if summaries.accepts(&hash, fingerprint, state.revision)
                && summaries.by_hash.insert(hash, (fingerprint, state.revision, summary)).is_none()
            {
                summaries.free_bytes -= fingerprint.summary_bytes();
            }
        }
    }

    /// Frees the version of a key that was deleted at `revision`.
    pub(super) fn remove(&self, key: &[u8], revision: Revision) {
        let mut values = lock(&self.values);
        if values.by_key.get(key).is_some_and(|(_, kept)| kept.revision <= revision)
            && let Some((_, state)) = values.by_key.remove(key)
        {
            values.bytes -= state.memory_bytes();
        }
        drop(values);

        let hash = hash_key(key);
        let mut summaries = lock(&self.summaries);
        if summaries.by_hash.get(&hash).is_some_and(|(_, kept, _)| *kept <= revision)
            && let Some((fingerprint, ..)) = summaries.by_hash.remove(&hash)
        {
            summaries.free_bytes += fingerprint.summary_bytes();
        }
    }

    /// Returns the versions that have the `wanted` fingerprints.
    pub(super) fn into_versions(self, wanted: &KeyMap<Fingerprint>) -> KeyMap<KeptVersion<S>> {
        let mut versions = KeyMap::default();
        for (hash, (fingerprint, _, summary)) in lock(&self.summaries).by_hash.drain() {
            if wanted.get(&hash) == Some(&fingerprint) {
                versions.insert(hash, KeptVersion::Summary(summary));
            }
        }
        for (key, (fingerprint, state)) in std::mem::take(&mut lock(&self.values).by_key) {
            let hash = hash_key(&key);
            if wanted.get(&hash) == Some(&fingerprint) {
                versions.insert(hash, KeptVersion::Whole(state));
            }
        }
        versions
    }
}

impl Values {
    /// Adds a version unless its key has a newer one. Returns the versions that no longer fit.
    fn add(
        &mut self,
        fingerprint: Fingerprint,
        state: KeyState,
        max_bytes: usize,
    ) -> Vec<(Fingerprint, KeyState)> {
        let mut displaced = Vec::new();
        if self.by_key.get(&state.key).is_some_and(|(_, kept)| kept.revision >= state.revision) {
            return displaced;
        }

        self.bytes += state.memory_bytes();
        if let Some((_, older)) = self.by_key.insert(state.key.clone(), (fingerprint, state)) {
            self.bytes -= older.memory_bytes();
        }
        while self.bytes > max_bytes
            && self.by_key.len() > 1
            && let Some((_, (fingerprint, state))) = self.by_key.pop_last()
        {
            self.bytes -= state.memory_bytes();
            displaced.push((fingerprint, state));
        }
        displaced
    }
}

impl<S> Summaries<S> {
    fn accepts(&self, hash: &KeyHash, fingerprint: Fingerprint, revision: Revision) -> bool {
        match self.by_hash.get(hash) {
            Some((_, kept, _)) => *kept < revision,
            None => fingerprint.summary_bytes() <= self.free_bytes,
        }
    }
}

impl Fingerprint {
    /// Marks a deleted key in a table that has only changes. No version has the size 0.
    pub(super) const DELETED: Self = Self { checksum: [0; 4], revision: 0, size: 0 };
    const SIZE_UNIT: usize = 64;

    pub(super) fn new(at: RowKey, record: &KeyValue<'_>) -> Self {
        let bytes = VERSION_BYTES + record.key.len();
        let [first, second, ..] = at.main.0.to_le_bytes();
        let [checksum @ .., _, _, _, _] = value_checksum(record.value).to_le_bytes();
        Self {
            checksum,
            revision: u16::from_le_bytes([first, second]),
            size: u16::try_from(bytes.div_ceil(Self::SIZE_UNIT)).unwrap_or(u16::MAX),
        }
    }

    pub(super) fn summary_bytes(self) -> usize {
        usize::from(self.size) * Self::SIZE_UNIT
    }
}

impl KeyState {
    pub(super) fn new(
        at: RowKey,
        record: &KeyValue<'_>,
        needs_value: &dyn Fn(&[u8]) -> bool,
    ) -> Self {
        Self {
            key: record.key.to_vec(),
            value: if needs_value(record.key) { record.value.to_vec() } else { Vec::new() },
            checksum: value_checksum(record.value),
            revision: at.main,
            has_lease: record.lease != 0,
        }
    }

    const fn memory_bytes(&self) -> usize {
        VERSION_BYTES + 2 * self.key.len() + self.value.len()
    }
}

/// Returns the checksum by which values are compared. A CRC would not do, because all values that
/// end with their own CRC have the same one.
#[must_use]
pub fn value_checksum(value: &[u8]) -> u64 {
    twox_hash::XxHash3_64::oneshot(value)
}

pub(super) fn hash_key(key: &[u8]) -> KeyHash {
    KeyFingerprint::from_key(key).table_key
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
