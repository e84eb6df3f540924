//! What Kubernetes keeps in etcd: which object a key names, and how a value is encoded.
//!
//! The API server stores an object under `<prefix>/<resource>/[<namespace>/]<name>`, with the group
//! before the resource for custom and aggregated types, and a few old names (FORMATS.md
//! 7). Values are the object in a protobuf envelope, as JSON or as CBOR, or encrypted with a prefix
//! that names provider and key.

use std::fmt;

use etcdr_schemas::report::EncryptionKey;

use knowledge::modern_name;

mod checklist;
mod compare;
pub mod facts;
mod kinds;
mod knowledge;
mod manifest;
mod message;
mod metadata;
mod selector;
mod value;

pub(crate) use checklist::{ChecklistFacts, checklist};
pub use compare::{PLAIN_KEYS, compare};
pub use kinds::{DEFINITIONS, ObjectKind};
pub use knowledge::{PREFIXES, is_internal};
pub(crate) use knowledge::{is_registration, registrations};
pub use manifest::to_manifest;
pub use metadata::Metadata;
pub use selector::{AmbiguousKind, ObjectName, Selector};
pub use value::{Encoding, encoding, has_service};

/// The object that a key names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectKey<'a> {
    /// The API group, where the key contains it: custom and aggregated types.
    pub group: Option<&'a str>,
    /// The resource, plural, as `kubectl` names it.
    pub resource: &'a str,
    /// The namespace; `None` for an object of the cluster.
    pub namespace: Option<&'a str>,
    /// The object's name.
    pub name: &'a str,
}

impl<'a> ObjectKey<'a> {
    /// Reads a key below one of [`PREFIXES`]; `None` when it names no object.
    #[must_use]
    pub fn parse(key: &'a [u8]) -> Option<Self> {
        PREFIXES.iter().find_map(|prefix| Self::below(prefix, key))
    }

    /// Reads a key below `prefix`, which ends with `/`.
    #[must_use]
    pub fn below(prefix: &str, key: &'a [u8]) -> Option<Self> {
        let path = std::str::from_utf8(key.strip_prefix(prefix.as_bytes())?).ok()?;
        let (first, rest) = path.split_once('/')?;
        let (group, resource, rest) = match first {
            // "services" alone is no resource: its two kinds lie below it.
            "services" => match rest.split_once('/')? {
                ("specs", rest) => (None, "services", rest),
                ("endpoints", rest) => (None, "endpoints", rest),
                _ => return None,
            },
            group if group.contains('.') => {
                let (resource, rest) = rest.split_once('/')?;
                (Some(group), resource, rest)
            }
            resource => (None, modern_name(resource), rest),
        };
        let (namespace, name) = match rest.split_once('/') {
            Some((namespace, name)) => (Some(namespace), name),
            None => (None, rest),
        };
        let whole = !resource.is_empty() && !name.is_empty() && namespace != Some("");
        whole.then_some(Self { group, resource, namespace, name })
    }

    /// Whether it is a Namespace.
    #[must_use]
    pub fn is_namespace(&self) -> bool {
        (self.group, self.resource) == (None, "namespaces")
    }

    /// Whether it is a CustomResourceDefinition.
    #[must_use]
    pub fn is_definition(&self) -> bool {
        (self.group, self.resource) == (Some("apiextensions.k8s.io"), "customresourcedefinitions")
    }

    /// `pods`, or `certificates.cert-manager.io`.
    #[must_use]
    pub fn full_resource(&self) -> String {
        match self.group {
            Some(group) => format!("{}.{group}", self.resource),
            None => self.resource.to_owned(),
        }
    }
}

impl fmt::Display for ObjectKey<'_> {
    /// As for kubectl: `secrets/db -n shop`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.full_resource(), self.name)?;
        self.namespace.map_or(Ok(()), |namespace| write!(f, " -n {namespace}"))
    }
}

// The keys that encrypt values at rest, counted from the values that name them.

/// Of so many values that a key sealed, one looks as if its key had a longer name, at most.
const CHANCE: u64 = 100;

/// Counts of names that are only sealed bytes behind a name go to that name.
///
/// A name may contain a colon, and a colon ends it. Where the length of the sealed bytes does not
/// say which colon is the end, about one value in 700 looks as if it had a longer name, each
/// another one. A key that is in use has more values.
pub(crate) fn without_chance(keys: Vec<EncryptionKey>) -> Vec<EncryptionKey> {
    let mut kept: Vec<EncryptionKey> = Vec::new();
    let mut keys = keys;
    keys.sort_by(|a, b| {
        (&a.provider, a.key.len(), &a.key).cmp(&(&b.provider, b.key.len(), &b.key))
    });
    for key in keys {
        let real = kept.iter_mut().find(|real| {
            let longer = key.key.strip_prefix(real.key.as_str());
            real.provider == key.provider
                && longer.is_some_and(|rest| rest.starts_with(':'))
                && key.values.saturating_mul(CHANCE) <= real.values
        });
        match real {
            Some(real) => real.values = real.values.saturating_add(key.values),
            None => kept.push(key),
        }
    }
    kept.sort_by(|a, b| (&a.provider, &a.key).cmp(&(&b.provider, &b.key)));
    kept
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn keys_name_their_objects() {
        let cases: [(&str, &str, Option<&str>, &str); 16] = [
            ("/registry/pods/default/web-1", "pods", Some("default"), "web-1"),
            ("/registry/minions/node-a", "nodes", None, "node-a"),
            ("/registry/namespaces/default", "namespaces", None, "default"),
            ("/registry/services/specs/kube-system/dns", "services", Some("kube-system"), "dns"),
            ("/registry/services/endpoints/a/b", "endpoints", Some("a"), "b"),
            ("/registry/ranges/serviceips", "ranges", None, "serviceips"),
            ("/registry/masterleases/10.0.0.1", "masterleases", None, "10.0.0.1"),
            ("/registry/controllers/a/b", "replicationcontrollers", Some("a"), "b"),
            ("/registry/leases/kube-node-lease/n", "leases", Some("kube-node-lease"), "n"),
            ("/registry/clusterroles/system:node", "clusterroles", None, "system:node"),
            (
                "/registry/cert-manager.io/certificates/web/tls",
                "certificates.cert-manager.io",
                Some("web"),
                "tls",
            ),
            (
                "/registry/apiregistration.k8s.io/apiservices/v1.apps",
                "apiservices.apiregistration.k8s.io",
                None,
                "v1.apps",
            ),
            ("/kubernetes.io/secrets/a/b", "secrets", Some("a"), "b"),
            ("/openshift.io/routes/a/b", "routes", Some("a"), "b"),
            ("openshift.io/routes/a/b", "routes", Some("a"), "b"),
            ("/registry/odd/a/b/c", "odd", Some("a"), "b/c"),
        ];
        for (key, resource, namespace, name) in cases {
            let object = ObjectKey::parse(key.as_bytes()).unwrap_or_else(|| panic!("{key}"));
            assert_eq!(object.full_resource(), resource, "{key}");
            assert_eq!((object.namespace, object.name), (namespace, name), "{key}");
        }
    }

    #[test]
    fn other_keys_name_none() {
        for key in [
            "compact_rev_key",
            "/registry",
            "/registry/",
            "/registry/pods",
            "/registry/pods/",
            "/registry/pods//x",
            "/registry/pods/a/",
            "/registry//a/b",
            "/registry/services/a/b",
            "/registry/group.io/things",
            "/registryx/pods/a/b",
            "/calico/v1/host",
        ] {
            assert_eq!(ObjectKey::parse(key.as_bytes()), None, "{key}");
        }
        assert_eq!(ObjectKey::parse(b"/registry/pods/a/\xff"), None);
        let custom = ObjectKey::below("/k8s/", b"/k8s/pods/a/b").unwrap();
        assert_eq!((custom.resource, custom.namespace), ("pods", Some("a")));
    }

    proptest! {
        #[test]
        fn arbitrary_keys_are_no_trouble(tail: Vec<u8>) {
            let key = [b"/registry/".as_slice(), &tail].concat();
            if let Some(object) = ObjectKey::parse(&key) {
                prop_assert!(!object.name.is_empty() && !object.resource.is_empty());
            }
        }
    }

    #[test]
    fn a_name_that_chance_made_is_not_a_key() {
        let key = |name: &str, values| EncryptionKey {
            provider: "aesgcm:v1".into(),
            key: name.into(),
            values,
        };
        let cases = [
            (vec![key("a", 1000), key("a:x", 1), key("a:y7", 1)], vec![key("a", 1002)]),
            // A key with few values, a key with a colon, and a key whose name begins with another.
            (vec![key("a", 3), key("a:b", 1)], vec![key("a", 3), key("a:b", 1)]),
            (vec![key("a:b", 700), key("a:b:q", 1)], vec![key("a:b", 701)]),
            (vec![key("a", 1000), key("ab", 1)], vec![key("a", 1000), key("ab", 1)]),
        ];
        for (given, expected) in cases {
            assert_eq!(without_chance(given), expected);
        }
    }
}
