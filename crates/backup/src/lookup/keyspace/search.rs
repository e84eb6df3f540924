//! The searches of a keyspace whose results commands print.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::scan::Unread;
use etcdr_schemas::escape::key_text;
use etcdr_schemas::report::StoredKey;
use etcdr_schemas::{Diagnose as _, ExitCode, SnapshotId};
use etcdr_setup::support::at_rest::EncryptionConfig;

use super::Keyspace;
use super::reader::{Reader, Record, Selected, Summary, Version};
use crate::Error;
use crate::archive::{Finder, HistoryQuestion, LabeledKeys};

/// The maximum number of similar keys to suggest.
const MAX_SUGGESTED_KEYS: usize = 5;

/// The values that a search loads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Values {
    /// Load the values of all matching keys.
    All,
    /// Load only the values of individually named keys or objects. A listing shows no values.
    Single,
}

/// The result of searching a backup for keys.
#[derive(Debug, Default)]
pub struct KeyMatches {
    /// The selector that was used, with custom kinds resolved through their CRDs.
    pub selector: Selector,
    /// The matching live keys. A value that was not requested is empty.
    pub keys: BTreeMap<Vec<u8>, Version>,
    /// The most similar key names, if no key matched.
    pub nearest: Vec<String>,
    /// The names of the custom kinds in the backup, such as `widgets.example.com`, if it was
    /// scanned.
    pub custom_kinds: Vec<String>,
}

impl Keyspace {
    /// Returns the keys that match `selector`, and the revisions that corruption has hidden from
    /// the search.
    ///
    /// # Errors
    /// Fails if the source cannot be read, the selector is ambiguous, or the result is too large.
    pub async fn search_readable(
        &self,
        selector: Selector,
        values: Values,
    ) -> Result<(KeyMatches, Unread), Error> {
        self.read(move |reader| {
            let load = |record: &Record<'_>| {
                let is_named = selector.is_single()
                    || selector.keys.iter().any(|key| key == record.object.key());
                if record.is_selected && (values == Values::All || is_named) {
                    return record.stored.to_vec();
                }
                Vec::new()
            };
            let (selected, mut unread) = reader.collect_readable(&selector, &load)?;

            let mut matches = KeyMatches::without_keys(&selected);
            matches.keys = selected.keys;
            if matches.keys.is_empty() {
                (matches.nearest, unread) = similar_keys(reader, &matches.selector)?;
            }
            Ok((matches, unread))
        })
        .await
    }
}

impl KeyMatches {
    fn without_keys<T: Summary>(selected: &Selected<T>) -> Self {
        let selector = selected.selector.clone();
        Self { selector, custom_kinds: selected.custom_kinds(), ..Self::default() }
    }

    /// Describes a selection without its keys, which the caller keeps in another form.
    pub fn describe<T: Summary>(
        reader: &Reader<'_>,
        selected: &Selected<T>,
    ) -> Result<Self, Error> {
        let mut matches = Self::without_keys(selected);
        if selected.keys.is_empty() {
            // Corruption can only hide a suggestion.
            (matches.nearest, _) = similar_keys(reader, &matches.selector)?;
        }
        Ok(matches)
    }

    /// Drops the objects that lack the selector's labels. Their values must be loaded. Returns the
    /// number of objects that were dropped because they cannot be decrypted or decoded.
    pub fn retain_labeled(&mut self, encryption: &[EncryptionConfig]) -> usize {
        let Some(labels) = &self.selector.labels else { return 0 };
        let mut unreadable = 0;
        self.keys.retain(|key, version| {
            let object = EncryptionConfig::object_with_any(encryption, key, &version.value);
            let is_selected = labels.matches(object.metadata());
            unreadable += usize::from(is_selected.is_none());
            is_selected == Some(true)
        });
        unreadable
    }
}

impl Version {
    /// Converts this version of `key` into a report entry.
    #[must_use]
    pub fn into_stored_key(self, key: &[u8]) -> StoredKey {
        StoredKey {
            key: key_text(key),
            revision: self.at.main,
            version: self.number,
            size: self.value_size,
            lease: (self.lease != 0).then(|| format!("{:x}", self.lease)),
            value: STANDARD.encode(self.value),
        }
    }
}

/// Resolves the custom kinds of `selector` through the CRDs of the keyspaces. Also returns the
/// first argument that is neither a known kind, nor matches a key in one of them.
///
/// # Errors
/// Fails if a keyspace is corrupt or cannot be read, or if the selector is ambiguous.
pub async fn resolve_kinds(
    keyspaces: &[&Keyspace],
    mut selector: Selector,
) -> Result<(Selector, Option<String>), Error> {
    if !selector.needs_definitions() {
        return Ok((selector, None));
    }

    let mut found = Vec::new();
    let mut unknown = None;
    for keyspace in keyspaces {
        let selected = keyspace.read(move |reader| reader.collect(&selector, &|_| ())).await?;
        selector = selected.selector;
        found.extend(selected.keys.into_keys());
        unknown = selector.split().into_iter().find(|part| {
            part.objects.iter().any(|object| !object.is_resolved())
                && !found.iter().any(|key| part.matches(key))
        });
        if unknown.is_none() && !found.is_empty() {
            break;
        }
    }
    Ok((selector, unknown.and_then(|part| part.to_arguments().into_iter().next())))
}

/// Reads the keys that may have the labels of a question from the last intact snapshot before its
/// period, or else from the first snapshot. Reads nothing if the question has no labels.
///
/// # Errors
/// Fails if no such snapshot can be read.
pub async fn read_labeled_keys(
    finder: &Finder<'_>,
    question: &HistoryQuestion,
) -> Result<LabeledKeys, Error> {
    if question.selector.labels.is_none() {
        return Ok(LabeledKeys::default());
    }
    let mut ids = finder.repository.list(finder.cluster).await?.ids;
    ids.sort_by_key(SnapshotId::time);
    ids.truncate(ids.partition_point(|id| id.time() <= question.since).max(1));

    while let Some(id) = ids.pop() {
        match read_labeled_keys_of(finder, id, question.selector.clone()).await {
            Err(error) if error.exit_code() == ExitCode::Damaged && !ids.is_empty() => {}
            result => return result,
        }
    }
    Ok(LabeledKeys::default())
}

async fn read_labeled_keys_of(
    finder: &Finder<'_>,
    id: SnapshotId,
    selector: Selector,
) -> Result<LabeledKeys, Error> {
    let keyspace = Keyspace::snapshot(finder, &id).await?;
    let selected = keyspace.read(move |reader| {
        reader.collect(&selector, &|record| !selector.rejects_labels(record.object.metadata()))
    });

    let mut versions = selected.await?.keys;
    versions.retain(|_, version| version.value);
    Ok(LabeledKeys { at: Some(id.time()), keys: versions.into_keys().collect() })
}

/// Returns the live keys that are most similar to the requested one.
///
/// Similarity is Dice's coefficient over pairs of adjacent bytes. It is cheap enough for millions
/// of keys, and does not depend on which part was mistyped.
fn similar_keys(reader: &Reader<'_>, selector: &Selector) -> Result<(Vec<String>, Unread), Error> {
    /// Longer keys are skipped, because a user would not type them.
    const MAX_KEY_BYTES: usize = 512;
    /// This exceeds the number of suggestions, because later records may delete candidates.
    const MAX_CANDIDATES: usize = 1000;
    fn bigrams(text: &str) -> Vec<(u8, u8)> {
        let mut pairs: Vec<_> = text.bytes().zip(text.bytes().skip(1)).collect();
        pairs.sort_unstable();
        pairs.dedup();
        pairs
    }

    let wanted = bigrams(&selector.first_name());

    let choose = |record_key: RowKey, record: &KeyValue<'_>| {
        if record.key.len() > MAX_KEY_BYTES {
            return None;
        }
        let name = selector.name_of(record.key);
        let candidate = bigrams(&name);
        let shared = candidate.iter().filter(|pair| wanted.binary_search(pair).is_ok()).count();
        let percent = 200 * shared / (candidate.len() + wanted.len()).max(1);
        let weight = name.len();
        (percent >= 30).then_some(((record_key.tombstone, (Reverse(percent), name)), weight))
    };

    let mut best = BTreeSet::new();
    let unread = reader.visit_readable(&choose, &mut |(is_deleted, key)| {
        if is_deleted {
            best.remove(&key);
        } else if best.insert(key) && best.len() > MAX_CANDIDATES {
            best.pop_last();
        }
    })?;
    let names = best.into_iter().take(MAX_SUGGESTED_KEYS).map(|(_, name)| name);
    Ok((names.collect(), unread))
}
