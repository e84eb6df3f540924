//! Finds the keys that differ between two states of a cluster, with their values in both.
//!
//! One scan of each state fills a table of checksums. These scans also keep the versions that
//! probably differ, so most comparisons need no further scan. The other versions are read in
//! batches. When a table is full, half of its keys are deferred to another pass, so more keys cost
//! time but not memory. Of a state that continues the other one, only the changes are scanned.

use etcdr_schemas::{NoProgress, ReadAt, Revision};

use crate::format::mvcc::{KeyValue, RowKey};
use crate::scan::fingerprint::{KeyPartition, retain_and_rehash};
use crate::scan::{Changes, Choose, RepeatedRecord, Rows};
use crate::{Error, Result};

mod versions;

use versions::{Fingerprint, KeyHash, KeyMap, VersionStore, hash_key};
pub use versions::{KeptVersion, KeyState, Summarize, value_checksum};

/// The kind that is reported for keys that are not Kubernetes objects.
pub const PLAIN_KEYS: &str = "keys";

/// These limits bound the table of each state to 17 MiB, and its summaries to 16 MiB.
const LIMITS: Limits = Limits { keys: 900_000, value_bytes: 0, summary_bytes: 16 << 20 };

/// A predicate on etcd keys.
pub type KeyFilter<'a> = dyn Fn(&[u8]) -> bool + Sync + 'a;

/// One of the two states that are compared.
pub struct ComparedState<'a, R> {
    /// Opens the records. They are open only while they are read, so that only one state uses
    /// memory at a time.
    pub open: &'a dyn Fn() -> Result<Rows<R>>,
    /// Selects the keys. The others are treated as absent.
    pub includes: &'a KeyFilter<'a>,
    /// For a second state that only adds archived changes to the first. It is then never opened.
    pub continuation: Option<&'a Continuation>,
}

/// The archived changes of a state whose history includes an earlier state.
pub struct Continuation {
    /// All changes since the snapshot that both states are based on.
    pub changes: Changes,
    /// The revision of the earlier state.
    pub same_until: Revision,
}

impl<R: ReadAt> ComparedState<'_, R> {
    /// Selects from the records, or from those that a continuation adds. Returns the record of the
    /// snapshot that a continuation repeats.
    fn select<T: Send>(
        &self,
        choose: &Choose<'_, T>,
        take: &mut dyn FnMut(T),
    ) -> Result<Option<RepeatedRecord>> {
        if let Some(Continuation { changes, same_until }) = self.continuation {
            let added = Changes { after: *same_until, ..changes.clone() };
            return added.select(changes.after, &NoProgress, choose, take);
        }

        (self.open)()?.select(choose, take)?;
        Ok(None)
    }
}

/// A callback that receives a key before and after. At least one of the two exists.
pub type VisitDifference<'a, S> = dyn FnMut(Option<KeptVersion<S>>, Option<KeptVersion<S>>) + 'a;

/// Visits each key whose value differs between two states, in no particular order. Values for which
/// `needs_value` returns `false` are compared only by their checksums.
///
/// If the values of a state exceed `max_value_bytes`, those of the last keys are replaced with
/// their summaries. A summarized key is also visited if it was only rewritten.
///
/// Returns the number of keys that exist in at least one state.
///
/// # Errors
/// Fails if either database is corrupt or cannot be read.
pub fn compare<R: ReadAt, S: Send>(
    before: &ComparedState<'_, R>,
    after: &ComparedState<'_, R>,
    needs_value: &KeyFilter<'_>,
    max_value_bytes: usize,
    summarize: &Summarize<'_, S>,
    visit: &mut VisitDifference<'_, S>,
) -> Result<u64> {
    let limits = Limits { value_bytes: max_value_bytes, ..LIMITS };
    Comparer { before, after, needs_value, summarize, limits }.run(visit)
}

#[derive(Clone, Copy)]
struct Limits {
    /// The maximum number of keys of one state in one pass.
    keys: usize,
    /// The maximum memory for the values of one state.
    value_bytes: usize,
    /// The maximum memory for the summaries of one state.
    summary_bytes: usize,
}

/// The keys of one state that are in a partition.
struct KeyTable<S> {
    partition: KeyPartition,
    fingerprints: KeyMap<Fingerprint>,
    /// The versions that have been read.
    loaded: KeyMap<KeptVersion<S>>,
    /// For a continuation, the record that it shares with the snapshot.
    repeated: Option<RepeatedRecord>,
}

struct Comparer<'a, R, S> {
    before: &'a ComparedState<'a, R>,
    after: &'a ComparedState<'a, R>,
    needs_value: &'a KeyFilter<'a>,
    summarize: &'a Summarize<'a, S>,
    limits: Limits,
}

impl<R: ReadAt, S: Send> Comparer<'_, R, S> {
    fn run(&self, visit: &mut VisitDifference<'_, S>) -> Result<u64> {
        let has_only_changes = self.after.continuation.is_some();
        let last_before = match self.after.continuation {
            Some(continuation) => continuation.same_until,
            None => (self.before.open)()?.last_revision()?,
        };
        let mut key_count = 0;
        let mut is_confirmed = false;
        let mut deferred = vec![KeyPartition::ALL];
        while let Some(partition) = deferred.pop() {
            let is_recent = |_, _, revision| revision > last_before;
            let mut after = self.scan(self.after, partition, &mut deferred, &is_recent)?;

            let KeyTable { fingerprints, loaded, .. } = &after;
            let rewritten: KeyMap<()> = loaded.keys().map(|hash| (*hash, ())).collect();
            let is_replaced = |hash, fingerprint, _| match fingerprints.get(&hash) {
                Some(&Fingerprint::DELETED) => true,
                Some(later) => *later != fingerprint && rewritten.contains_key(&hash),
                None => !has_only_changes,
            };
            let mut before =
                self.scan(self.before, after.partition, &mut deferred, &is_replaced)?;
            // After the scan of the snapshot, this lookup usually needs no download.
            if !is_confirmed && let Some(repeated) = &after.repeated {
                (self.before.open)()?.confirm(repeated)?;
                is_confirmed = true;
            }
            if before.partition != after.partition {
                after.partition = before.partition;
                after.drop_keys_outside_partition();
            }
            if has_only_changes {
                let count = before.fingerprints.len();
                before.fingerprints.retain(|hash, _| after.fingerprints.contains_key(hash));
                key_count += (count - before.fingerprints.len()) as u64;
                after.fingerprints.retain(|_, fingerprint| *fingerprint != Fingerprint::DELETED);
            }

            key_count += self.visit_differences(before, after, visit)?;
        }
        Ok(key_count)
    }

    /// Fills the table of a state. Keeps the versions that `may_differ` selects, if they fit.
    /// Adds the parts of `partition` for which the table has no room to `deferred`.
    fn scan(
        &self,
        state: &ComparedState<'_, R>,
        partition: KeyPartition,
        deferred: &mut Vec<KeyPartition>,
        may_differ: &(dyn Fn(KeyHash, Fingerprint, Revision) -> bool + Sync),
    ) -> Result<KeyTable<S>> {
        let (includes, needs_value) = (state.includes, self.needs_value);
        let deleted = state.continuation.map(|_| Fingerprint::DELETED);
        let store =
            VersionStore::new(self.summarize, self.limits.value_bytes, self.limits.summary_bytes);
        let choose = |at: RowKey, record: &KeyValue<'_>| {
            let hash = hash_key(record.key);
            if !partition.contains(hash) || !includes(record.key) {
                return None;
            }
            if at.tombstone {
                store.remove(record.key, at.main);
                return Some(((hash, deleted), 0));
            }

            let fingerprint = Fingerprint::new(at, record);
            if may_differ(hash, fingerprint, at.main) {
                store.add(fingerprint, KeyState::new(at, record, needs_value));
            }
            Some(((hash, Some(fingerprint)), 0))
        };

        let (fingerprints, loaded) = Default::default();
        let mut table = KeyTable { partition, fingerprints, loaded, repeated: None };
        table.repeated = state.select(&choose, &mut |(hash, fingerprint)| {
            table.put(hash, fingerprint);
            while table.fingerprints.len() > self.limits.keys
                && let Some(other_half) = table.partition.split_off_half()
            {
                deferred.push(other_half);
                table.drop_keys_outside_partition();
            }
        })?;
        table.loaded = store.into_versions(&table.fingerprints);
        Ok(table)
    }

    /// Visits the keys that differ between two tables, and returns the number of all their keys.
    fn visit_differences(
        &self,
        mut before: KeyTable<S>,
        mut after: KeyTable<S>,
        visit: &mut VisitDifference<'_, S>,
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
            let mut batch = Vec::new();
            let mut batch_bytes = 0;
            while batch_bytes < self.limits.summary_bytes
                && let Some(hash) = candidates.pop()
            {
                batch_bytes += before.missing_bytes(&hash).max(after.missing_bytes(&hash));
                batch.push(hash);
            }

            self.load(self.before, &mut before, &batch)?;
            self.load(self.after, &mut after, &batch)?;
            for hash in &batch {
                if !visit_if_loaded(hash, &mut before, &mut after, visit) {
                    // A source has changed since its first scan.
                    return Err(Error::Damaged { findings: Vec::new() });
                }
            }
        }
        Ok(key_count)
    }

    /// Reads the versions of the keys in `batch` that `table` has not loaded.
    fn load(
        &self,
        state: &ComparedState<'_, R>,
        table: &mut KeyTable<S>,
        batch: &[KeyHash],
    ) -> Result<()> {
        let wanted = table.missing(batch);
        if wanted.is_empty() {
            return Ok(());
        }

        let needs_value = self.needs_value;
        let store = VersionStore::new(self.summarize, self.limits.value_bytes, usize::MAX);
        let choose = |at: RowKey, record: &KeyValue<'_>| {
            let fingerprint = *wanted.get(&hash_key(record.key))?;
            if !at.tombstone && fingerprint == Fingerprint::new(at, record) {
                store.add(fingerprint, KeyState::new(at, record, needs_value));
            }
            None
        };
        state.select(&choose, &mut |()| {})?;
        table.loaded.extend(store.into_versions(&wanted));
        Ok(())
    }
}

/// Visits a key unless its values are known to be equal. Returns `false` instead if one of its
/// versions is not loaded.
fn visit_if_loaded<S>(
    hash: &KeyHash,
    before: &mut KeyTable<S>,
    after: &mut KeyTable<S>,
    visit: &mut VisitDifference<'_, S>,
) -> bool {
    if before.missing_bytes(hash) + after.missing_bytes(hash) > 0 {
        return false;
    }

    match (before.loaded.remove(hash), after.loaded.remove(hash)) {
        (Some(KeptVersion::Whole(old)), Some(KeptVersion::Whole(new)))
            if (old.checksum, &old.value) == (new.checksum, &new.value) => {}
        (old, new) => visit(old, new),
    }
    true
}

impl<S> KeyTable<S> {
    /// Replaces the version of a key, or removes the key.
    fn put(&mut self, hash: KeyHash, fingerprint: Option<Fingerprint>) {
        if !self.partition.contains(hash) {
            return;
        }
        match fingerprint {
            Some(fingerprint) => self.fingerprints.insert(hash, fingerprint),
            None => self.fingerprints.remove(&hash),
        };
    }

    fn drop_keys_outside_partition(&mut self) {
        retain_and_rehash(&mut self.fingerprints, |hash| self.partition.contains(*hash));
        self.loaded.retain(|hash, _| self.partition.contains(*hash));
    }

    /// Returns the fingerprints of the keys in `batch` that exist, but are not loaded.
    fn missing(&self, batch: &[KeyHash]) -> KeyMap<Fingerprint> {
        let missing = batch.iter().filter(|hash| !self.loaded.contains_key(*hash));
        missing.filter_map(|hash| Some((*hash, *self.fingerprints.get(hash)?))).collect()
    }

    /// Returns the memory that the summary of a key takes, or 0 if the key is absent or loaded.
    fn missing_bytes(&self, hash: &KeyHash) -> usize {
        match self.fingerprints.get(hash) {
            Some(fingerprint) if !self.loaded.contains_key(hash) => fingerprint.summary_bytes(),
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::{BTreeMap, HashSet};
    use std::sync::Arc;

    use etcdr_schemas::pb::disk;
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;
    use crate::format::bolt::Db;
    use crate::format::mvcc::TakeRow;
    use crate::local::LocalFile;
    use crate::scan::key_space;

    /// A key and its new value, or `None` for a deletion.
    type Write = (u8, Option<u8>);
    type Differences = BTreeMap<Vec<u8>, (Option<Vec<u8>>, Option<Vec<u8>>)>;

    fn file() -> LocalFile {
        LocalFile::open("tests/data/busy-3.5.30.db".as_ref()).unwrap()
    }

    /// Returns `writes` as changes on top of the fixture.
    fn changes_of(writes: &[Write]) -> Changes {
        let after = Rows::open(file(), None, 1).unwrap().last_revision().unwrap();
        let up_to = Revision(after.0 + i64::try_from(writes.len()).unwrap());
        let writes = writes.to_vec();
        let source = Arc::new(move |_, take: &mut TakeRow<'_>| {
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
        Changes { source, after, up_to }
    }

    /// Returns the differences, and the number of times that a state was opened.
    fn differences(
        before: &[Write],
        after: &[Write],
        continuation: Option<&Continuation>,
        limits: Limits,
    ) -> (Differences, usize) {
        let opened = Cell::new(0);
        let open = |writes| {
            opened.set(opened.get() + 1);
            Rows::open(file(), Some(changes_of(writes)), 1)
        };
        let includes = &|key: &[u8]| key.starts_with(b"?");
        let comparer = Comparer {
            before: &ComparedState { open: &|| open(before), includes, continuation: None },
            after: &ComparedState { open: &|| open(after), includes, continuation },
            needs_value: &|_| true,
            summarize: &KeyState::clone,
            limits,
        };
        let mut found = Differences::new();
        let mut summarized = Vec::new();
        let mut visit = |old: Option<KeptVersion<KeyState>>, new| {
            let [old, new] = [old, new].map(|version| match version? {
                KeptVersion::Whole(state) => Some(state),
                KeptVersion::Summary(state) => {
                    summarized.push(state.key.clone());
                    Some(state)
                }
            });
            let key = old.as_ref().or(new.as_ref()).unwrap().key.clone();
            let (old, new) = (old.map(|old| old.value), new.map(|new| new.value));
            assert!(old != new || summarized.contains(&key));
            if old != new {
                assert_eq!(found.insert(key, (old, new)), None);
            }
        };
        let key_count = comparer.run(&mut visit).unwrap();
        let keys: HashSet<_> = [before, after]
            .iter()
            .flat_map(|it| expected_differences(&[], it).into_keys())
            .collect();
        assert_eq!(key_count, keys.len() as u64);
        assert!(!summarized.contains(&vec![b'?', 0]), "the first key keeps its values");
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
            summary_bytes in 1..2000usize,
        ) {
            let (found, _) =
                differences(&before, &after, None, Limits { keys, value_bytes, summary_bytes });
            prop_assert_eq!(found, expected_differences(&before, &after));
        }

        #[test]
        fn only_the_changes_of_a_continued_state_are_needed(
            before in writes(),
            later in writes(),
            keys in 1..10usize,
            bytes in 1..2000usize,
        ) {
            let after = [&*before, &later].concat();
            let same_until = changes_of(&before).up_to;
            let continuation = Continuation { changes: changes_of(&after), same_until };
            let limits = Limits { keys, value_bytes: bytes, summary_bytes: bytes };
            let (found, _) = differences(&before, &after, Some(&continuation), limits);
            prop_assert_eq!(found, expected_differences(&before, &after));
        }

        #[test]
        fn later_state_takes_one_scan_of_each(
            before in writes(),
            later in writes(),
            value_bytes in 1..2000usize,
        ) {
            let after = [&*before, &later].concat();
            // The first state is also opened for its revision.
            let expected = (expected_differences(&before, &after), 3);
            let limits = Limits { value_bytes, ..LIMITS };
            prop_assert_eq!(differences(&before, &after, None, limits), expected);
        }
    }

    #[test]
    fn continuation_is_not_opened_and_must_agree_with_the_snapshot() {
        let snapshot = Rows::open(file(), None, 1).unwrap();
        let mut records = Vec::new();
        snapshot.select(&|at, _| Some((at, 0)), &mut |at| records.push(at)).unwrap();
        let (first, last) = (records[0], records[records.len() - 1]);

        for (copied, agrees) in [(last, true), (first, false)] {
            let message = snapshot.message(copied).unwrap().unwrap();
            let source = Arc::new(move |_, take: &mut TakeRow<'_>| take(last, &message));
            let changes = Changes { source, after: last.main, up_to: last.main };
            let continuation = Some(&Continuation { changes, same_until: last.main });
            let (open, includes) = (&|| Rows::open(file(), None, 1), &|_: &[u8]| true);

            let before = ComparedState { open, includes, continuation: None };
            let after = ComparedState { open: &|| panic!("opened"), includes, continuation };
            let result = compare(&before, &after, includes, 1 << 20, &|_| (), &mut |_, _| {});
            assert_eq!(result.is_ok(), agrees);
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
                    before: &ComparedState { open, includes: &|_| is_included, continuation: None },
                    after: &ComparedState { open, includes: &|_| true, continuation: None },
                    needs_value: &|_| false,
                    summarize: &|_| (),
                    limits: Limits { keys, ..LIMITS },
                };
                let mut created = 0;
                let key_count = comparer.run(&mut |old, _| created += u64::from(old.is_none()));
                assert_eq!((key_count.unwrap(), created), (live, expected));
            }
        }
    }
}
