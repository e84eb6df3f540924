//! Reads which of the selected keys exist at a recovery point, without keeping their values.

use std::collections::{BTreeMap, HashMap, HashSet};

use etcdr_restore_engine::kubernetes::{LabelSelector, ObjectKey, ObjectKind, Selector};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::scan::Rows;

use crate::support::object_keys::namespace_and_crd_keys;
use crate::Error;
use crate::archive::reading::incidents::removals::{KeyFacts, is_routinely_deleted};
use crate::lookup::keyspace::{DatabaseReader, Keyspace, KnownDeletions};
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
    lacks_labels: bool,
}

/// Returns the selected keys, and the deletions that the key index led to. Resolves the custom
/// kinds in `selector` with the CRDs of `source`.
pub(super) fn read_states(
    source: &Keyspace,
    selector: &mut Selector,
    encryption: &EncryptionConfig,
) -> Result<(KeyStates, KnownDeletions), Error> {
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
            let facts = KeyFacts::new(&metadata, row.lease, selector.labels.as_ref());
            let state = KeyState {
                is_terminating: metadata.has_deletion_begun(),
                is_short_lived: is_routinely_deleted(row.key) || facts.is_short_lived(),
                lacks_labels: facts.lacks_labels,
            };
            let is_wanted = is_definition && needs_definitions;
            let kind = if is_wanted { ObjectKind::defined_by(row.value) } else { None };
            found = Some((state, kind.map(Box::new)));
        }
        Some(((row.key.to_vec(), found), row.key.len()))
    };

    let mut all = BTreeMap::new();
    let mut take = |(key, found)| match found {
        Some(found) => drop(all.insert(key, found)),
        None => drop(all.remove(&key)),
    };
    let mut deletions = KnownDeletions::new();
    let rows = source.open_mvcc_records()?;
    if let Some(records) = look_up_with_containers(source, &rows, selector) {
        for (at, message) in records {
            if let Some((chosen, _)) = KeyValue::parse(&message).and_then(|row| choose(at, &row)) {
                if at.tombstone {
                    deletions.insert(chosen.0.clone(), at);
                }
                take(chosen);
            }
        }
    } else {
        rows.select(&choose, &mut take)?;
    }

    // Words that are both keys and kinds mean the keys if those exist.
    if selector.keys.is_empty() || !selector.keys.iter().all(|key| all.contains_key(key)) {
        let kinds: Vec<_> = all.values().filter_map(|(_, kind)| kind.as_deref()).collect();
        selector.resolve(&kinds)?;
    }

    let is_terminating = |key: &[u8]| all.get(key).is_some_and(|(state, _)| state.is_terminating);
    let mut states = KeyStates::new();
    for (key, (state, _)) in &all {
        if selector.matches(key) && !state.lacks_labels {
            let in_terminating = namespace_and_crd_keys(key).iter().any(|it| is_terminating(it));
            let is_terminating = state.is_terminating || in_terminating;
            states.insert(key.clone(), KeyState { is_terminating, ..*state });
        }
    }
    Ok((states, deletions))
}

/// Looks up named keys, their namespaces and their CRDs in the key index, if that is possible.
fn look_up_with_containers(
    source: &Keyspace,
    rows: &Rows<DatabaseReader>,
    selector: &Selector,
) -> Option<Vec<(RowKey, Vec<u8>)>> {
    let mut records = source.search_index(rows, selector).filter(|it| it.is_exhaustive)?.records;
    let containers = records.keys().flat_map(|key| namespace_and_crd_keys(key));
    let keys: Vec<_> = containers.map(|key| key.to_vec()).collect();
    if !keys.is_empty() {
        records
            .extend(source.search_index(rows, &Selector { keys, ..Selector::default() })?.records);
    }
    Some(records.into_values().collect())
}

/// Returns the facts of those `keys` that exist in `rows`.
pub(super) fn read_facts(
    rows: &Rows<DatabaseReader>,
    keys: &HashSet<Vec<u8>>,
    labels: Option<&LabelSelector>,
    encryption: &EncryptionConfig,
) -> Result<HashMap<Vec<u8>, KeyFacts>, Error> {
    let choose = |at: RowKey, row: &KeyValue<'_>| {
        if at.tombstone || !keys.contains(row.key) {
            return None;
        }
        let facts = KeyFacts::new(&encryption.metadata(row.key, row.value), row.lease, labels);
        Some(((row.key.to_vec(), facts), row.key.len()))
    };
    let mut found = HashMap::new();
    rows.select(&choose, &mut |(key, facts)| drop(found.insert(key, facts)))?;
    Ok(found)
}
