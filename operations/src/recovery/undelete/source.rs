//! Reads the requested objects from a recovery point, with the objects that they need.

use std::collections::BTreeSet;

use etcdr_restore_engine::kubernetes::facts::{Details, ObjectFacts};
use etcdr_restore_engine::kubernetes::{ObjectKey, Selector};
use etcdr_restore_engine::mvcc::KeyValue;
use etcdr_restore_engine::scan::Rows;
use tokio::task::spawn_blocking;

use super::candidate::Candidate;
use super::identity::SourceIdentity;
use super::keys::{claim_prefixes, containers_of, is_claim_with_prefix};
use super::{Object, Objects, Origin, skip};
use crate::snapshots::get::{
    EncryptionConfig, Error, Found, KeySource, MOST_HELD, Medium, Search, Values,
};
use crate::support::key_prefix::kind_prefix;

/// Reads the selected objects, their namespaces and CRDs, and the claims of StatefulSets. Of a
/// terminating object it reads the version before the deletion began, if the source has it.
///
/// With `all_kinds`, a namespace or a prefix also includes what controllers manage. The caller
/// sets [`Objects::from`] and the cluster ID. The returned [`Found`] has no values.
///
/// # Errors
/// Those of [`crate::snapshots::get::read`].
pub async fn read_objects(
    source: KeySource,
    selector: Selector,
    all_kinds: bool,
    encryption: EncryptionConfig,
) -> Result<(Objects, Found), Error> {
    spawn_blocking(move || {
        let reader = Reader { rows: source.rows()?, all_kinds, encryption };
        reader.read(selector)
    })
    .await?
}

/// Reads the selected objects, without those that are skipped in any case.
///
/// # Errors
/// Those of [`read_objects`].
#[deprecated(note = "use `read_objects`, which also reports skipped and missing names")]
pub async fn read(
    source: KeySource,
    selector: Selector,
    all_kinds: bool,
    encryption: EncryptionConfig,
) -> Result<(Vec<Object>, Found), Error> {
    let (Objects { mut all, .. }, found) =
        read_objects(source, selector, all_kinds, encryption).await?;
    all.retain(|object| !object.is_omitted());
    Ok((all, found))
}

struct Reader {
    rows: Rows<Medium>,
    all_kinds: bool,
    encryption: EncryptionConfig,
}

impl Reader {
    fn read(&self, selector: Selector) -> Result<(Objects, Found), Error> {
        let mut found = self.search(selector)?;
        let names = found.selector.split();
        let mut objects = Collection::default();

        for (key, version) in &mut found.keys {
            let origin =
                if version.is_omitted { Origin::Omitted } else { self.origin(&names, key) };
            objects.add(key, std::mem::take(&mut version.value), origin)?;
        }
        if !found.selector.is_whole_namespace() {
            self.add_claims(&found, &mut objects)?;
        }
        self.add_containers(&found, &mut objects)?;

        let unmatched = names.iter().filter(|name| !found.keys.keys().any(|key| name.fits(key)));
        let objects = Objects {
            from: String::new(),
            all: objects.all,
            unread: found.unread.clone(),
            not_found: unmatched.map(Selector::to_string).collect(),
            identity: SourceIdentity::read(&self.rows, &found, &self.encryption)?,
        };
        Ok((objects, found))
    }

    fn search(&self, selector: Selector) -> Result<Found, Error> {
        let Self { encryption, .. } = self;
        let names = selector.split();
        let includes_all = self.all_kinds;

        let omits_value = |row: &KeyValue<'_>| {
            let Some(name) = ObjectKey::parse(row.key) else { return false };
            let decode = || ObjectFacts::decode(&name, &encryption.open(row.key, row.value)?);
            !includes_all
                && origin(&names, row.key) == Origin::Bulk
                && skip::is_managed(&name, decode)
        };
        let search = Search {
            values: Values::All,
            most: MOST_HELD,
            omits_value: &omits_value,
            passes_over: &|row| encryption.metadata(row.key, row.value).is_being_deleted(),
        };
        search.run(&self.rows, selector)
    }

    fn origin(&self, names: &[Selector], key: &[u8]) -> Origin {
        match origin(names, key) {
            Origin::Bulk if self.all_kinds => Origin::Kind,
            origin => origin,
        }
    }

    /// A StatefulSet that is restored without its claims would create empty ones.
    fn add_claims(&self, found: &Found, objects: &mut Collection) -> Result<(), Error> {
        let mut prefixes = Vec::new();
        for object in &objects.all {
            if ObjectKey::parse(&object.key).is_some_and(|name| name.resource == "statefulsets")
                && let candidate = Candidate::new(object, &self.encryption)
                && let Some((root, name)) = candidate.location
                && let Details::StatefulSet(templates) = candidate.content.details()
            {
                prefixes.extend(claim_prefixes(root, &name, templates));
            }
        }
        // A requested prefix may already cover them.
        prefixes.retain(|prefix| !(found.selector.prefix && found.selector.fits(prefix)));
        if prefixes.is_empty() {
            return Ok(());
        }

        let keys = prefixes.iter().map(|prefix| prefix.to_vec()).collect();
        let claims = self.search(Selector { keys, prefix: true, ..Selector::default() })?;
        for (key, version) in claims.keys {
            let is_claim = prefixes.iter().any(|prefix| is_claim_with_prefix(&key, prefix));
            if is_claim && !found.keys.contains_key(&key) {
                objects.add(&key, version.value, Origin::Dependency)?;
            }
        }
        Ok(())
    }

    fn add_containers(&self, found: &Found, objects: &mut Collection) -> Result<(), Error> {
        let needed: BTreeSet<_> = found.keys.keys().flat_map(|key| containers_of(key)).collect();
        for key in needed {
            if let Some(version) = found.containers.get(&*key)
                && let Some(value) = self.rows.value(version.at)?
            {
                objects.add(&key, value, Origin::Dependency)?;
            }
        }
        Ok(())
    }
}

/// Returns the most specific way in which the requested names select a key.
fn origin(names: &[Selector], key: &[u8]) -> Origin {
    let mut origin = Origin::Bulk;
    for name in names.iter().filter(|name| name.fits(key)) {
        let is_exact_key = !name.prefix && name.keys.iter().any(|exact| exact == key);
        if is_exact_key || name.is_single() {
            return Origin::Name;
        }
        if !name.objects.is_empty() || name.keys.iter().any(|prefix| names_kind(prefix, key)) {
            origin = Origin::Kind;
        }
    }
    origin
}

/// Returns whether a prefix of a key includes the whole name of its resource.
fn names_kind(prefix: &[u8], key: &[u8]) -> bool {
    ObjectKey::parse(key).is_none() || prefix.len() + 1 >= kind_prefix(key).len()
}

/// Objects within the memory limit.
#[derive(Default)]
struct Collection {
    all: Vec<Object>,
    bytes: usize,
}

impl Collection {
    fn add(&mut self, key: &[u8], value: Vec<u8>, origin: Origin) -> Result<(), Error> {
        self.bytes += Object::weight(key.len() + value.len());
        if self.bytes > MOST_HELD {
            return Err(Error::TooMuch { most: MOST_HELD });
        }
        self.all.push(Object { key: key.to_vec().into(), value: value.into(), origin });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use etcdr_restore_engine::kubernetes::ObjectName;

    use super::*;

    #[test]
    fn the_most_specific_name_decides_the_origin() {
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
            (objects(&[]), Origin::Bulk),
            (objects(&["pods", "secret/web"]), Origin::Kind),
            (objects(&["pods", "pod/web"]), Origin::Name),
            (Selector { all_namespaces: true, ..objects(&["pod/web"]) }, Origin::Kind),
            (prefix("/registry/"), Origin::Bulk),
            (prefix("/registry/pod"), Origin::Bulk),
            (prefix("/registry/pods"), Origin::Kind),
            (prefix(key), Origin::Kind),
            (Selector { prefix: false, ..prefix(key) }, Origin::Name),
        ];
        for (selector, expected) in cases {
            assert_eq!(origin(&selector.split(), key.as_bytes()), expected, "{selector:?}");
        }
    }
}
