//! Reads the requested objects and their dependencies from a recovery point.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etcdr_backup::Error;
use etcdr_backup::archive::spans_all_kinds;
use etcdr_backup::get::ChosenKeyspace;
use etcdr_backup::lookup::keyspace::{KeyMatches, Keyspace, Reader, Record, Selected, Summary};
use etcdr_restore_engine::kubernetes::facts::Details;
use etcdr_restore_engine::kubernetes::{ObjectKey, Selector};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_schemas::Revision;
use etcdr_setup::support::at_rest::EncryptionConfig;
use etcdr_setup::support::key_prefix::resource_kind_prefix;

use super::adjustments::Adjustments;
use super::candidate::UndeleteCandidate;
use super::caused::find_caused;
use super::identity::SourceIdentity;
use super::{InclusionReason, Objects, SavedObject, max_object_bytes};
use crate::object_keys::{is_pvc_key_with_prefix, namespace_and_crd_keys, pvc_key_prefixes};

/// The result of [`read_objects`].
#[derive(Debug)]
pub struct ReadObjects {
    /// The objects.
    pub objects: Objects,
    /// The outcome of the search, without its keys.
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
/// Fails if the keyspace cannot be read, if corruption could affect the objects, if the selector is
/// ambiguous, or if the objects exceed the memory limit.
pub async fn read_objects(
    keyspace: &ChosenKeyspace,
    selector: Selector,
    adjustments: Adjustments,
    all_kinds: bool,
    encryption: &EncryptionConfig,
) -> Result<ReadObjects, Error> {
    let max_bytes = max_object_bytes();
    let limited =
        Keyspace::clone(keyspace).with_encryption(encryption).with_memory_limit(max_bytes);
    let read = limited.read(move |reader| {
        let objects = MemoryLimitedObjects::new(max_bytes);
        ObjectReader { reader, include_all_kinds: all_kinds, objects }.read(&selector, adjustments)
    });

    let mut read = read.await?;
    read.objects.from.clone_from(&keyspace.label);
    read.objects.identity.cluster_id = keyspace.cluster_id;
    Ok(read)
}

/// What is kept of a version of a key.
#[derive(Clone)]
struct Kept {
    content: Content,
    is_amid_deletion: bool,
}

#[derive(Clone)]
enum Content {
    /// The stored value of a selected object.
    Value(Vec<u8>),
    /// Kubernetes manages the object, so it is skipped.
    Managed,
    /// The object is not selected, by its key or by its labels.
    NotSelected,
    /// The selector has labels, and those of the object cannot be read.
    UnreadableLabels,
}

impl Kept {
    /// `names` are the parts of `selector`.
    fn of(record: &Record<'_>, selector: &Selector, names: &[Selector], all_kinds: bool) -> Self {
        if !record.is_selected {
            return Self::without_value(record);
        }
        let object = &record.object;
        let is_skipped = !all_kinds
            && object.is_managed()
            && most_specific_inclusion_reason(names, object.key())
                == InclusionReason::BulkSelection;

        let content = match &selector.labels {
            Some(_) if is_skipped => Content::NotSelected,
            Some(labels) => match labels.matches(object.metadata()) {
                Some(true) => Content::Value(record.stored.to_vec()),
                Some(false) => Content::NotSelected,
                None => Content::UnreadableLabels,
            },
            None if is_skipped => Content::Managed,
            None => Content::Value(record.stored.to_vec()),
        };
        Self { content, is_amid_deletion: object.metadata().is_amid_deletion() }
    }

    fn without_value(record: &Record<'_>) -> Self {
        let is_amid_deletion = record.object.metadata().is_amid_deletion();
        Self { content: Content::NotSelected, is_amid_deletion }
    }
}

impl Summary for Kept {
    fn heap_bytes(&self) -> usize {
        if let Content::Value(value) = &self.content { value.len() } else { 0 }
    }

    fn prefers_previous(&self) -> bool {
        self.is_amid_deletion
    }
}

/// Gathers the objects of one request from a recovery point.
struct ObjectReader<'r, 'k> {
    reader: &'r Reader<'k>,
    include_all_kinds: bool,
    objects: MemoryLimitedObjects,
}

impl ObjectReader<'_, '_> {
    fn read(mut self, selector: &Selector, adjustments: Adjustments) -> Result<ReadObjects, Error> {
        let mut selected = self.collect(selector)?;
        let matches = KeyMatches::describe(self.reader, &selected)?;
        let selector = &matches.selector;
        let names = selector.split();

        // The revisions of the requested objects, and of those among them that can cause others.
        let mut newest_revision = None;
        let mut causes = BTreeMap::new();
        let mut unreadable_labels = 0;
        for (key, version) in &mut selected.keys {
            let (value, reason) = match &mut version.value.content {
                Content::Value(value) => {
                    (std::mem::take(value), self.inclusion_reason(&names, key))
                }
                Content::Managed => (Vec::new(), InclusionReason::SkippedAsManaged),
                Content::NotSelected => continue,
                Content::UnreadableLabels => {
                    unreadable_labels += 1;
                    continue;
                }
            };
            self.objects.add(key, value, version.lease, reason)?;
            newest_revision = newest_revision.max(Some(version.at.main));
            if reason != InclusionReason::SkippedAsManaged && ObjectKey::parse(key).is_some() {
                causes.insert(Bytes::copy_from_slice(key), version.at.main);
            }
        }

        if !selector.is_whole_namespace() || selector.labels.is_some() {
            self.add_stateful_set_pvcs(selector)?;
        }
        self.add_namespaces_and_crds(&selected)?;
        if !(selector.prefix && spans_all_kinds(selector)) {
            self.add_caused(&causes)?;
        }
        let is_adjusted = self.adjust(selector, &names, adjustments)?;
        self.add_namespaces_and_crds(&selected)?;

        let mut identity = SourceIdentity::read(self.reader, &selected, &Kept::without_value)?;
        identity.newest_revision = newest_revision;

        let all = self.objects.objects;
        let unmatched = names.iter().filter(|name| !all.keys().any(|key| name.matches(key)));
        let objects = Objects {
            from: String::new(),
            not_found: unmatched.map(Selector::to_string).collect(),
            all: all.into_values().collect(),
            unread: self.reader.unread().ranges().to_vec(),
            identity,
        };
        Ok(ReadObjects { objects, matches, is_adjusted, unreadable_labels })
    }

    /// Finds the keys that match `selector`, omitting the values of objects that will be skipped.
    fn collect(&self, selector: &Selector) -> Result<Selected<Kept>, Error> {
        let (names, all_kinds) = (selector.split(), self.include_all_kinds);
        self.reader.collect(selector, &|record| Kept::of(record, selector, &names, all_kinds))
    }

    /// Turns the objects at the recovery point into those of the incident. Returns `true` if they
    /// differ.
    fn adjust(
        &mut self,
        selector: &Selector,
        names: &[Selector],
        mut adjustments: Adjustments,
    ) -> Result<bool, Error> {
        let mut later_values = std::mem::take(&mut adjustments.later_values);
        if let Some(labels) = &selector.labels {
            later_values.retain(|key, later| {
                let object = self.reader.encryption().object(key, &later.value);
                self.objects.contains(key) || labels.matches(object.metadata()) == Some(true)
            });
        }

        let count = self.objects.objects.len();
        self.objects.objects.retain(|_, object| !adjustments.excludes(object));
        let is_adjusted = self.objects.objects.len() < count || !later_values.is_empty();

        for (key, later) in later_values {
            let reason = if later.is_dependency && !selector.matches(&key) {
                InclusionReason::Dependency
            } else {
                self.inclusion_reason(names, &key)
            };
            self.objects.add(&key, later.value, later.lease, reason)?;
        }
        Ok(is_adjusted)
    }

    /// Adds the objects that Kubernetes or Helm would delete along with the `causes`.
    fn add_caused(&mut self, causes: &BTreeMap<Bytes, Revision>) -> Result<(), Error> {
        if causes.is_empty() {
            return Ok(());
        }
        let (encryption, all_kinds) = (self.reader.encryption(), self.include_all_kinds);
        let objects = &self.objects;
        let caused = find_caused(self.reader, causes, all_kinds, &|key| objects.contains(key))?;
        if caused.is_empty() {
            return Ok(());
        }

        let bulk = self.inclusion_reason(&[], &[]);
        let choose = |at: RowKey, row: &KeyValue<'_>| {
            let cause = Some(caused.get(&at)?.clone());
            let object = if !all_kinds && encryption.object(row.key, row.value).is_managed() {
                new_object(row.key, Vec::new(), row.lease, InclusionReason::SkippedAsManaged)
            } else {
                new_object(row.key, row.value.to_vec(), row.lease, bulk)
            };
            Some((SavedObject { cause, ..object }, row.value.len()))
        };
        let mut result = Ok(());
        self.reader.visit_to_keep(&[Selector::every_object()], &choose, &mut |object| {
            if result.is_ok() {
                result = self.objects.insert(object);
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
    fn add_stateful_set_pvcs(&mut self, selector: &Selector) -> Result<(), Error> {
        let mut prefixes = Vec::new();
        for object in self.objects.objects.values() {
            if ObjectKey::parse(&object.key).is_some_and(|name| name.resource == "statefulsets")
                && let candidate = UndeleteCandidate::new(object, self.reader.encryption())
                && let Some((root, name)) = candidate.parsed_key
                && let Details::StatefulSet(templates) = candidate.content.details()
            {
                prefixes.extend(pvc_key_prefixes(root, &name, templates));
            }
        }

        // Skip the claims that a requested prefix already covers.
        prefixes.retain(|prefix| !(selector.prefix && selector.matches(prefix)));
        if prefixes.is_empty() {
            return Ok(());
        }

        let keys = prefixes.iter().map(|prefix| prefix.to_vec()).collect();
        let claims = self.collect(&Selector { keys, prefix: true, ..Selector::default() })?;
        for (key, version) in claims.keys {
            if let Content::Value(value) = version.value.content
                && prefixes.iter().any(|prefix| is_pvc_key_with_prefix(&key, prefix))
                && !self.objects.contains(&key)
            {
                self.objects.add(&key, value, version.lease, InclusionReason::Dependency)?;
            }
        }
        Ok(())
    }

    /// Adds the namespaces and CRDs that the objects need.
    fn add_namespaces_and_crds(&mut self, selected: &Selected<Kept>) -> Result<(), Error> {
        let mut needed: BTreeSet<_> =
            self.objects.objects.keys().flat_map(|key| namespace_and_crd_keys(key)).collect();
        needed.retain(|key| !self.objects.contains(key));
        let versions = self.reader.containers(selected, needed, &Kept::without_value)?;

        let max_bytes = self.objects.max_bytes;
        if versions.values().map(|version| version.value_size).sum::<u64>() > max_bytes as u64 {
            return Err(Error::TooMuch { most: max_bytes });
        }
        let records = versions.values().map(|version| version.at).collect();
        let mut values = self.reader.rows().values(&records)?;
        for (key, version) in versions {
            if let Some(value) = values.remove(&version.at) {
                self.objects.add(&key, value, version.lease, InclusionReason::Dependency)?;
            }
        }
        Ok(())
    }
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

fn new_object(
    key: &[u8],
    value: Vec<u8>,
    lease: i64,
    inclusion_reason: InclusionReason,
) -> SavedObject {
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

    fn contains(&self, key: &[u8]) -> bool {
        self.objects.contains_key(key)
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
        self.memory_bytes +=
            SavedObject::estimated_memory_bytes(object.key.len() + object.value.len());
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
