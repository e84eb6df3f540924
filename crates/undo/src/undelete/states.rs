//! Reads which of the selected keys exist at a recovery point, without keeping their values.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use etcdr_backup::Error;
use etcdr_backup::archive::reading::incidents::removals::KeyFacts;
use etcdr_backup::lookup::keyspace::{KnownDeletions, Reader, Record, Selected, Summary};
use etcdr_restore_engine::kubernetes::{Role, Selector};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};

use crate::object_keys::namespace_and_crd_keys;

/// The selected keys at a recovery point.
pub(super) type KeyStates = BTreeMap<Vec<u8>, KeyState>;

/// What a recovery point shows of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyState {
    /// Whether the deletion of the object, its namespace or its CRD had begun.
    pub(super) is_terminating: bool,
    /// Whether a healthy cluster deletes this key sooner or later.
    pub(super) is_short_lived: bool,
    lacks_labels: bool,
}

/// The result of [`read_states`].
#[derive(Default)]
pub(super) struct PointStates {
    /// The selector, with its custom kinds resolved.
    pub(super) selector: Selector,
    pub(super) states: KeyStates,
    pub(super) deletions: KnownDeletions,
}

impl KeyState {
    fn of(record: &Record<'_>, selector: &Selector) -> Self {
        let metadata = record.object.metadata();
        let facts = KeyFacts::new(metadata, record.lease, selector.labels.as_ref());
        let is_routine_kind = Role::of(record.object.key()).is_routinely_deleted();
        Self {
            is_terminating: metadata.has_deletion_begun(),
            is_short_lived: is_routine_kind || facts.is_short_lived(),
            lacks_labels: facts.lacks_labels,
        }
    }
}

impl Summary for KeyState {}

/// Returns the keys that `selector` matches and that may have its labels.
pub(super) fn read_states(reader: &Reader<'_>, selector: &Selector) -> Result<PointStates, Error> {
    let summarize = |record: &Record<'_>| KeyState::of(record, selector);
    let selected = reader.collect(selector, &summarize)?;
    let needed: BTreeSet<_> =
        selected.keys.keys().flat_map(|key| namespace_and_crd_keys(key)).collect();
    let mut terminating = reader.containers(&selected, needed, &summarize)?;
    terminating.retain(|_, version| version.value.is_terminating);

    let Selected { selector, keys, deletions, .. } = selected;
    let mut states = KeyStates::new();
    for (key, version) in keys {
        let mut state = version.value;
        for container in namespace_and_crd_keys(&key) {
            state.is_terminating |= terminating.contains_key(&container[..]);
        }
        if !state.lacks_labels {
            states.insert(key, state);
        }
    }
    Ok(PointStates { selector, states, deletions })
}

/// Returns the facts of the last values of `keys`, which are objects or match `selector`.
pub(super) fn read_facts(
    reader: &Reader<'_>,
    keys: &HashSet<Vec<u8>>,
    selector: &Selector,
) -> Result<HashMap<Vec<u8>, KeyFacts>, Error> {
    let encryption = reader.encryption();
    let choose = |at: RowKey, row: &KeyValue<'_>| {
        if at.tombstone || !keys.contains(row.key) {
            return None;
        }
        let object = encryption.object(row.key, row.value);
        let mut facts = KeyFacts::new(object.metadata(), row.lease, selector.labels.as_ref());
        facts.claim = object.bound_claim().map(Box::new);
        Some(((row.key.to_vec(), facts), row.key.len()))
    };

    let mut found = HashMap::new();
    let needed = [selector.clone(), Selector::every_object()];
    reader.visit(&needed, &choose, &mut |(key, facts)| drop(found.insert(key, facts)))?;
    Ok(found)
}
