//! Reads the requested objects and their dependencies from a recovery point.

use std::collections::BTreeSet;

use etcdr_restore_engine::kubernetes::facts::{Details, ObjectFacts};
use etcdr_restore_engine::kubernetes::{ObjectKey, Selector};
use etcdr_restore_engine::mvcc::KeyValue;
use etcdr_restore_engine::scan::Rows;
use tokio::task::spawn_blocking;

use super::candidate::UndeleteCandidate;
use super::identity::SourceIdentity;
use super::keys::{is_pvc_key_with_prefix, namespace_and_crd_keys, pvc_key_prefixes};
use super::{InclusionReason, Object, Objects, skip};
use crate::Error;
use crate::lookup::key_reader::{
    DatabaseReader, KeyMatches, KeySearch, KeySource, MAX_BUFFERED_BYTES, Values,
};
use crate::support::at_rest::EncryptionConfig;
use crate::support::key_prefix::resource_kind_prefix;

/// Reads the selected objects, their namespaces and CRDs, and the PersistentVolumeClaims of
/// StatefulSets.
///
/// For a terminating object, the version from before the deletion is read if the source has it. If
/// `all_kinds` is set, a namespace or a prefix also selects the objects that controllers manage.
/// The caller must set [`Objects::from`] and the cluster ID. The returned [`KeyMatches`] has no
/// values.
///
/// # Errors
/// Returns the same errors as [`crate::lookup::key_reader::read`].
pub async fn read_objects(
    source: KeySource,
    selector: Selector,
    all_kinds: bool,
    encryption: EncryptionConfig,
) -> Result<(Objects, KeyMatches), Error> {
    spawn_blocking(move || {
        let reader = ObjectReader {
            mvcc_records: source.open_mvcc_records()?,
            include_all_kinds: all_kinds,
            encryption,
        };
        reader.read(selector)
    })
    .await?
}

/// A blocking reader of objects from the records of a recovery point.
struct ObjectReader {
    mvcc_records: Rows<DatabaseReader>,
    include_all_kinds: bool,
    encryption: EncryptionConfig,
}

impl ObjectReader {
    fn read(&self, selector: Selector) -> Result<(Objects, KeyMatches), Error> {
        let mut matches = self.search(selector)?;
        let names = matches.selector.split();
        let mut objects = MemoryLimitedObjects::default();

        for (key, version) in &mut matches.keys {
            let origin = if version.is_value_omitted {
                InclusionReason::SkippedAsManaged
            } else {
                self.inclusion_reason(&names, key)
            };
            objects.add(key, std::mem::take(&mut version.value), version.lease, origin)?;
        }
        if !matches.selector.is_whole_namespace() {
            self.add_stateful_set_pvcs(&matches, &mut objects)?;
        }
        self.add_namespaces_and_crds(&matches, &mut objects)?;

        let mut identity = SourceIdentity::read(&self.mvcc_records, &matches, &self.encryption)?;
        identity.newest_revision = matches.keys.values().map(|version| version.at.main).max();

        let unmatched =
            names.iter().filter(|name| !matches.keys.keys().any(|key| name.matches(key)));
        let objects = Objects {
            from: String::new(),
            all: objects.objects,
            unread: matches.unread.clone(),
            not_found: unmatched.map(Selector::to_string).collect(),
            identity,
        };
        Ok((objects, matches))
    }

    /// Finds the keys that match `selector`, omitting the values of objects that will be skipped.
    fn search(&self, selector: Selector) -> Result<KeyMatches, Error> {
        let Self { encryption, .. } = self;
        let names = selector.split();
        let includes_all = self.include_all_kinds;

        let omits_value = |row: &KeyValue<'_>| {
            let Some(name) = ObjectKey::parse(row.key) else { return false };
            let decode = || ObjectFacts::decode(&name, &encryption.open(row.key, row.value)?);
            !includes_all
                && most_specific_inclusion_reason(&names, row.key) == InclusionReason::BulkSelection
                && skip::is_managed_by_kubernetes(&name, decode)
        };
        let search = KeySearch {
            values: Values::All,
            max_buffered_bytes: MAX_BUFFERED_BYTES,
            omits_value: &omits_value,
            skips_version: &|row| encryption.metadata(row.key, row.value).is_being_deleted(),
        };
        search.run(&self.mvcc_records, selector)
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
        for object in &objects.objects {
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
        let needed: BTreeSet<_> =
            matches.keys.keys().flat_map(|key| namespace_and_crd_keys(key)).collect();
        let versions: Vec<_> = needed
            .iter()
            .filter_map(|key| matches.namespaces_and_crds.get_key_value(&**key))
            .collect();
        if versions.iter().map(|(_, it)| it.value_size).sum::<u64>() > MAX_BUFFERED_BYTES as u64 {
            return Err(Error::TooMuch { most: MAX_BUFFERED_BYTES });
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

/// A list of objects whose estimated memory use is limited to [`MAX_BUFFERED_BYTES`].
#[derive(Default)]
struct MemoryLimitedObjects {
    objects: Vec<Object>,
    memory_bytes: usize,
}

impl MemoryLimitedObjects {
    fn add(
        &mut self,
        key: &[u8],
        value: Vec<u8>,
        lease: i64,
        inclusion_reason: InclusionReason,
    ) -> Result<(), Error> {
        self.memory_bytes += Object::estimated_memory_bytes(key.len() + value.len());
        if self.memory_bytes > MAX_BUFFERED_BYTES {
            return Err(Error::TooMuch { most: MAX_BUFFERED_BYTES });
        }
        self.objects.push(Object {
            key: key.to_vec().into(),
            value: value.into(),
            inclusion_reason,
            had_lease: lease != 0,
        });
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
