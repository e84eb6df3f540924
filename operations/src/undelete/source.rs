//! Reads the requested objects and their dependencies from a recovery point.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etcdr_restore_engine::kubernetes::facts::{Details, ObjectFacts};
use etcdr_restore_engine::kubernetes::{ObjectKey, Selector};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::scan::Rows;
use tokio::task::spawn_blocking;

use super::adjustments::Adjustments;
use super::candidate::UndeleteCandidate;
use super::caused::find_caused;
use super::identity::SourceIdentity;
use crate::support::object_keys::{is_pvc_key_with_prefix, namespace_and_crd_keys, pvc_key_prefixes};
use super::{InclusionReason, SavedObject, Objects, max_object_bytes};
use crate::Error;
use crate::archive::spans_all_kinds;
use crate::lookup::keyspace::{DatabaseReader, KeyMatches, KeySearch, Keyspace, Values};
use crate::support::at_rest::EncryptionConfig;
use crate::support::key_prefix::resource_kind_prefix;
use crate::support::managed;

/// The result of [`read_objects`].
#[derive(Debug)]
pub struct ReadObjects {
    /// The objects. The caller must set [`Objects::from`] and the cluster ID.
    pub objects: Objects,
    /// The selected keys at the recovery point, without their values.
    pub matches: KeyMatches,
    /// Whether the adjustments have changed the result.
    pub is_adjusted: bool,
    /// The number of objects that are left out because the selector cannot read their labels.
    pub unreadable_labels: usize,
}

/// Reads the selected objects, the objects that their deletion would cause, their namespaces and
/// CRDs, and the PersistentVolumeClaims of StatefulSets.
///
/// For a terminating object, the version from before the deletion is read if the source has it. If
/// `all_kinds` is set, a namespace or a prefix also selects the objects that controllers manage.
///
/// # Errors
/// Returns the same errors as [`crate::lookup::keyspace::read`].
pub async fn read_objects(
    source: Keyspace,
    selector: Selector,
    adjustments: Adjustments,
    all_kinds: bool,
    encryption: EncryptionConfig,
) -> Result<ReadObjects, Error> {
    spawn_blocking(move || {
        let reader = ObjectReader {
            mvcc_records: source.open_mvcc_records()?,
            include_all_kinds: all_kinds,
            encryption,
            max_bytes: max_object_bytes(),
        };
        reader.read(selector, adjustments)
    })
    .await?
}

/// A blocking reader of objects from the records of a recovery point.
struct ObjectReader {
    mvcc_records: Rows<DatabaseReader>,
    include_all_kinds: bool,
    encryption: EncryptionConfig,
    max_bytes: usize,
}

impl ObjectReader {
    fn read(&self, selector: Selector, mut adjustments: Adjustments) -> Result<ReadObjects, Error> {
        let mut matches = self.search(selector)?;
        let unreadable_labels = matches.retain_labeled(std::slice::from_ref(&self.encryption));
        let names = matches.selector.split();
        let mut objects = MemoryLimitedObjects::new(self.max_bytes);

        for (key, version) in &mut matches.keys {
            let origin = if version.is_value_omitted {
                InclusionReason::SkippedAsManaged
            } else {
                self.inclusion_reason(&names, key)
            };
            objects.add(key, std::mem::take(&mut version.value), version.lease, origin)?;
        }
        if !matches.selector.is_whole_namespace() || matches.selector.labels.is_some() {
            self.add_stateful_set_pvcs(&matches, &mut objects)?;
        }
        self.add_namespaces_and_crds(&matches, &mut objects)?;
        if !(matches.selector.prefix && spans_all_kinds(&matches.selector)) {
            self.add_caused(&matches, &mut objects)?;
        }

        if let Some(labels) = &matches.selector.labels {
            adjustments.later_values.retain(|key, later| {
                let value = self.encryption.open(key, &later.value).unwrap_or_default();
                objects.objects.contains_key(&**key) || labels.matches_object(&value) == Some(true)
            });
        }
        let count = objects.objects.len();
        objects.objects.retain(|_, object| !adjustments.excludes(object));
        let is_adjusted = objects.objects.len() < count || !adjustments.later_values.is_empty();
        for (key, later) in std::mem::take(&mut adjustments.later_values) {
            let origin = if later.is_dependency && !matches.selector.matches(&key) {
                InclusionReason::Dependency
            } else {
                self.inclusion_reason(&names, &key)
            };
            objects.add(&key, later.value, later.lease, origin)?;
        }
        self.add_namespaces_and_crds(&matches, &mut objects)?;

        let mut identity = SourceIdentity::read(&self.mvcc_records, &matches, &self.encryption)?;
        identity.newest_revision = matches.keys.values().map(|version| version.at.main).max();

        let unmatched =
            names.iter().filter(|name| !objects.objects.keys().any(|key| name.matches(key)));
        let objects = Objects {
            from: String::new(),
            not_found: unmatched.map(Selector::to_string).collect(),
            all: objects.objects.into_values().collect(),
            unread: matches.unread.clone(),
            identity,
        };
        Ok(ReadObjects { objects, matches, is_adjusted, unreadable_labels })
    }

    /// Finds the keys that match `selector`, omitting the values of objects that will be skipped.
    fn search(&self, selector: Selector) -> Result<KeyMatches, Error> {
        let Self { encryption, include_all_kinds, .. } = self;
        let names = selector.split();
        let omits_value = |row: &KeyValue<'_>| {
            !include_all_kinds
                && is_managed(row, encryption)
                && most_specific_inclusion_reason(&names, row.key) == InclusionReason::BulkSelection
        };
        let search = KeySearch {
            values: Values::All,
            max_buffered_bytes: self.max_bytes,
            omits_value: &omits_value,
            skips_version: &|row| encryption.metadata(row.key, row.value).is_amid_deletion(),
        };
        search.run(&self.mvcc_records, selector)
    }

    /// Adds the objects that Kubernetes or Helm would delete along with the selected ones.
    fn add_caused(
        &self,
        matches: &KeyMatches,
        objects: &mut MemoryLimitedObjects,
    ) -> Result<(), Error> {
        let Self { mvcc_records, include_all_kinds, encryption, .. } = self;
        let mut selected = BTreeMap::new();
        for (key, version) in &matches.keys {
            if ObjectKey::parse(key).is_some() && !version.is_value_omitted {
                selected.insert(Bytes::copy_from_slice(key), version.at.main);
            }
        }
        if selected.is_empty() {
            return Ok(());
        }
        let mut caused = find_caused(mvcc_records, &selected, *include_all_kinds, encryption)?;
        for version in matches.keys.values() {
            caused.remove(&version.at);
        }
        if caused.is_empty() {
            return Ok(());
        }

        let bulk = self.inclusion_reason(&[], &[]);
        let choose = |at: RowKey, row: &KeyValue<'_>| {
            let cause = caused.get(&at)?.clone();
            let (value, origin) = if !include_all_kinds && is_managed(row, encryption) {
                (Vec::new(), InclusionReason::SkippedAsManaged)
            } else {
                (row.value.to_vec(), bulk)
            };
            let object =
                SavedObject { cause: Some(cause), ..new_object(row.key, value, row.lease, origin) };
            Some((object, row.value.len()))
        };
        let mut result = Ok(());
        mvcc_records.select(&choose, &mut |object: SavedObject| {
            if result.is_ok() && !objects.objects.contains_key(&object.key) {
                result = objects.insert(object);
            }
        })?;
        result
    }

    /// Like [`most_specific_inclusion_reason`], but treats a bulk selection as a selection by kind
    /// if `include_all_kinds` is set.
    fn inclusion_reason(&self, names: &[Selector], key: &[u8]) -> InclusionReason {
        match most_specific_inclusion_reason(names, key) {
            InclusionReason::BulkSelection if self.include_all_kinds => {
                InclusionReason::RequestedKind
            }
            origin => origin,
        }
    }

    /// Adds the PersistentVolumeClaims of the selected StatefulSets. A StatefulSet that is restored
    /// without its claims would create new, empty ones.
    fn add_stateful_set_pvcs(
        &self,
        matches: &KeyMatches,
        objects: &mut MemoryLimitedObjects,
    ) -> Result<(), Error> {
        let mut prefixes = Vec::new();
        for object in objects.objects.values() {
            if ObjectKey::parse(&object.key).is_some_and(|name| name.resource == "statefulsets")
                && let candidate = UndeleteCandidate::new(object, &self.encryption)
                && let Some((root, name)) = candidate.parsed_key
                && let Details::StatefulSet(templates) = candidate.content.details()
            {
                prefixes.extend(pvc_key_prefixes(root, &name, templates));
            }
        }

        // Skip the claims that a requested prefix already covers.
        prefixes.retain(|prefix| !(matches.selector.prefix && matches.selector.matches(prefix)));
        if prefixes.is_empty() {
            return Ok(());
        }

        let keys = prefixes.iter().map(|prefix| prefix.to_vec()).collect();
        let claims = self.search(Selector { keys, prefix: true, ..Selector::default() })?;
        for (key, version) in claims.keys {
            let is_claim = prefixes.iter().any(|prefix| is_pvc_key_with_prefix(&key, prefix));
            if is_claim && !matches.keys.contains_key(&key) {
                objects.add(&key, version.value, version.lease, InclusionReason::Dependency)?;
            }
        }
        Ok(())
    }

    /// Adds the namespaces and CRDs that the selected objects need.
    fn add_namespaces_and_crds(
        &self,
        matches: &KeyMatches,
        objects: &mut MemoryLimitedObjects,
    ) -> Result<(), Error> {
        let mut needed: BTreeSet<_> =
            objects.objects.keys().flat_map(|key| namespace_and_crd_keys(key)).collect();
        needed.retain(|key| !objects.objects.contains_key(key));
        let versions: Vec<_> = needed
            .iter()
            .filter_map(|key| matches.namespaces_and_crds.get_key_value(&**key))
            .collect();
        if versions.iter().map(|(_, it)| it.value_size).sum::<u64>() > self.max_bytes as u64 {
            return Err(Error::TooMuch { most: self.max_bytes });
        }

        let records = versions.iter().map(|(_, version)| version.at).collect();
        let mut values = self.mvcc_records.values(&records)?;
        for (key, version) in versions {
            if let Some(value) = values.remove(&version.at) {
                objects.add(key, value, version.lease, InclusionReason::Dependency)?;
            }
        }
        Ok(())
    }
}

/// Returns `true` if Kubernetes manages the object in a record.
fn is_managed(row: &KeyValue<'_>, encryption: &EncryptionConfig) -> bool {
    let Some(name) = ObjectKey::parse(row.key) else { return false };
    let decode = || ObjectFacts::decode(&name, &encryption.open(row.key, row.value)?);
    managed::is_managed_by_kubernetes(&name, decode)
}

/// Returns the most specific way in which the requested names select a key.
fn most_specific_inclusion_reason(names: &[Selector], key: &[u8]) -> InclusionReason {
    let mut origin = InclusionReason::BulkSelection;
    for name in names.iter().filter(|name| name.matches(key)) {
        let is_exact_key = !name.prefix && name.keys.iter().any(|exact| exact == key);
        if is_exact_key || name.is_single() {
            return InclusionReason::RequestedName;
        }
        if !name.objects.is_empty()
            || name.keys.iter().any(|prefix| prefix_selects_kind(prefix, key))
        {
            origin = InclusionReason::RequestedKind;
        }
    }
    origin
}

/// Returns `true` if `prefix` includes the whole resource name in `key`, or if `key` is a plain
/// key.
fn prefix_selects_kind(prefix: &[u8], key: &[u8]) -> bool {
    ObjectKey::parse(key).is_none() || prefix.len() + 1 >= resource_kind_prefix(key).len()
}

fn new_object(key: &[u8], value: Vec<u8>, lease: i64, inclusion_reason: InclusionReason) -> SavedObject {
    let key = Bytes::copy_from_slice(key);
    SavedObject { key, value: value.into(), inclusion_reason, had_lease: lease != 0, cause: None }
}

/// Objects by key, whose estimated memory use is limited.
struct MemoryLimitedObjects {
    objects: BTreeMap<Bytes, SavedObject>,
    memory_bytes: usize,
    max_bytes: usize,
}

impl MemoryLimitedObjects {
    const fn new(max_bytes: usize) -> Self {
        Self { objects: BTreeMap::new(), memory_bytes: 0, max_bytes }
    }

    fn add(
        &mut self,
        key: &[u8],
        value: Vec<u8>,
        lease: i64,
        inclusion_reason: InclusionReason,
    ) -> Result<(), Error> {
        self.insert(new_object(key, value, lease, inclusion_reason))
    }

    fn insert(&mut self, object: SavedObject) -> Result<(), Error> {
        self.memory_bytes += SavedObject::estimated_memory_bytes(object.key.len() + object.value.len());
        if self.memory_bytes > self.max_bytes {
            return Err(Error::TooMuch { most: self.max_bytes });
        }
        self.objects.insert(object.key.clone(), object);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use etcdr_restore_engine::kubernetes::ObjectName;

    use super::*;

    #[test]
    fn most_specific_name_determines_origin() {
        let prefix = |prefix: &str| Selector {
            keys: vec![prefix.into()],
            prefix: true,
            ..Selector::default()
        };
        let objects = |words: &[&str]| Selector {
            objects: words.iter().filter_map(|word| ObjectName::parse(word)).collect(),
            namespace: Some("shop".to_owned()),
            ..Selector::default()
        };
        let key = "/registry/pods/shop/web";
        let cases = [
            (objects(&[]), InclusionReason::BulkSelection),
            (objects(&["pods", "secret/web"]), InclusionReason::RequestedKind),
            (objects(&["pods", "pod/web"]), InclusionReason::RequestedName),
            (
                Selector { all_namespaces: true, ..objects(&["pod/web"]) },
                InclusionReason::RequestedKind,
            ),
            (prefix("/registry/"), InclusionReason::BulkSelection),
            (prefix("/registry/pod"), InclusionReason::BulkSelection),
            (prefix("/registry/pods"), InclusionReason::RequestedKind),
            (prefix(key), InclusionReason::RequestedKind),
            (Selector { prefix: false, ..prefix(key) }, InclusionReason::RequestedName),
        ];
        for (selector, expected) in cases {
            assert_eq!(
                most_specific_inclusion_reason(&selector.split(), key.as_bytes()),
                expected,
                "{selector:?}"
            );
        }
    }
}
