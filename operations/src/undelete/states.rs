//! Reads which of the selected keys exist at a recovery point, without keeping their values.

use std::collections::{BTreeMap, HashMap, HashSet};

use etcdr_restore_engine::kubernetes::{ObjectKey, ObjectKind, Selector};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::scan::Rows;

use super::keys::namespace_and_crd_keys;
use crate::Error;
use crate::archive::reading::incidents::removals::{KeyFacts, is_routinely_deleted};
use crate::lookup::key_reader::DatabaseReader;
use crate::support::at_rest::EncryptionConfig;

/// The selected keys at a recovery point.
pub(super) type KeyStates = BTreeMap<Vec<u8>, KeyState>;

/// What a recovery point shows of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyState {
    /// Whether the deletion of the object, its namespace or its CRD had begun.
    pub(super) is_terminating: bool,
    /// Whether a healthy cluster deletes this key sooner or later.
    pub(super) is_short_lived: bool,
}

/// Returns the selected keys. Resolves the custom kinds in `selector` with the CRDs of `rows`.
pub(super) fn read_states(
    rows: &Rows<DatabaseReader>,
    selector: &mut Selector,
    encryption: &EncryptionConfig,
) -> Result<KeyStates, Error> {
    let needs_definitions = selector.needs_definitions();
    let choose = |at: RowKey, row: &KeyValue<'_>| {
        let object = ObjectKey::parse(row.key);
        let is_definition = object.is_some_and(|object| object.is_definition());
        let is_container = is_definition || object.is_some_and(|object| object.is_namespace());
        if !is_container && !selector.matches(row.key) {
            return None;
        }

        let mut found = None;
        if !at.tombstone {
            let metadata = encryption.metadata(row.key, row.value);
            let state = KeyState {
                is_terminating: metadata.has_deletion_begun(),
                is_short_lived: is_routinely_deleted(row.key)
                    || KeyFacts::new(&metadata, row.lease).is_short_lived(),
            };
            let is_wanted = is_definition && needs_definitions;
            let kind = if is_wanted { ObjectKind::defined_by(row.value) } else { None };
            found = Some((state, kind.map(Box::new)));
        }
        Some(((row.key.to_vec(), found), row.key.len()))
    };

    let mut all = BTreeMap::new();
    rows.select(&choose, &mut |(key, found)| match found {
        Some(found) => drop(all.insert(key, found)),
        None => drop(all.remove(&key)),
    })?;

    // Words that are both keys and kinds mean the keys if those exist.
    if selector.keys.is_empty() || !selector.keys.iter().all(|key| all.contains_key(key)) {
        let kinds: Vec<_> = all.values().filter_map(|(_, kind)| kind.as_deref()).collect();
        selector.resolve(&kinds)?;
    }

    let is_terminating = |key: &[u8]| all.get(key).is_some_and(|(state, _)| state.is_terminating);
    let mut states = KeyStates::new();
    for (key, (state, _)) in &all {
        if selector.matches(key) {
            let in_terminating = namespace_and_crd_keys(key).iter().any(|it| is_terminating(it));
            let is_terminating = state.is_terminating || in_terminating;
            states.insert(key.clone(), KeyState { is_terminating, ..*state });
        }
    }
    Ok(states)
}

/// Returns the facts of those `keys` that exist in `rows`.
pub(super) fn read_facts(
    rows: &Rows<DatabaseReader>,
    keys: &HashSet<Vec<u8>>,
    encryption: &EncryptionConfig,
) -> Result<HashMap<Vec<u8>, KeyFacts>, Error> {
    let choose = |at: RowKey, row: &KeyValue<'_>| {
        if at.tombstone || !keys.contains(row.key) {
            return None;
        }
        let facts = KeyFacts::new(&encryption.metadata(row.key, row.value), row.lease);
        Some(((row.key.to_vec(), facts), row.key.len()))
    };
    let mut found = HashMap::new();
    rows.select(&choose, &mut |(key, facts)| drop(found.insert(key, facts)))?;
    Ok(found)
}
