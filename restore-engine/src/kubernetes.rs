//! Parses the keys and values that Kubernetes stores in etcd.
//!
//! The API server stores an object under `<prefix>/<resource>/[<namespace>/]<name>`. Custom and
//! aggregated types have their API group before the resource, and a few resources use legacy names
//! (FORMATS.md 7). A value is the object in a protobuf envelope, JSON or CBOR. It may be
//! compressed, and then encrypted behind a prefix that names the provider and the encryption key.
//!
//! [`Object`] reads a value, and [`Role`] tells who writes the keys of a kind.

use std::fmt;

use etcdr_schemas::report::EncryptionKey;
use key_rules::kubectl_resource_name;

mod cbor;
mod checklist;
mod compare;
mod compression;
mod decode;
pub mod facts;
mod fields;
mod key_rules;
mod kinds;
mod labels;
mod manifest;
mod message;
mod metadata;
mod object;
mod roles;
mod selector;
mod served;
mod unreadable;
mod value;

pub(crate) use checklist::{ChecklistCounter, post_restore_checklist};
pub use compare::{
    ComparedState, Continuation, KeptVersion, KeyFilter, KeyState, PLAIN_KEYS, Summarize,
    VisitDifference, compare, value_checksum,
};
pub use compression::decompress;
pub use decode::{DecodedObject, UnknownFields};
pub use key_rules::{PREFIXES, is_api_server_record};
pub(crate) use key_rules::{api_server_lease_prefixes, is_api_server_lease_key};
pub use kinds::{CRD_KEY_PREFIX, ObjectKind};
pub use labels::{InvalidLabelSelector, LabelSelector};
pub use manifest::{
    LAST_APPLIED_ANNOTATION, ManifestMetadata, remove_generated_job_fields, to_manifest,
};
pub use metadata::{Metadata, Owner};
pub use object::Object;
pub use roles::Role;
pub use selector::{AmbiguousKind, InvalidNames, ObjectName, Selector};
pub use unreadable::Unreadable;
pub use value::{
    ENCRYPTED_PREFIX, Encoding, KMS_PROVIDERS, LOCAL_PROVIDERS, encoding, has_service,
};

/// The Kubernetes object that an etcd key identifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectKey<'a> {
    /// The API group if the key includes it, which is the case for custom and aggregated types.
    pub group: Option<&'a str>,
    /// The plural resource name, as used by `kubectl`.
    pub resource: &'a str,
    /// The namespace, or `None` for a cluster-scoped object.
    pub namespace: Option<&'a str>,
    /// The object's name.
    pub name: &'a str,
}

impl<'a> ObjectKey<'a> {
    /// Parses a key that starts with one of [`PREFIXES`]. Returns `None` if the key does not
    /// identify an object.
    #[must_use]
    pub fn parse(key: &'a [u8]) -> Option<Self> {
        PREFIXES.iter().find_map(|prefix| Self::parse_with_prefix(prefix, key))
    }

    /// Parses a key that starts with `prefix`, which must end with `/`.
    #[must_use]
    pub(crate) fn parse_with_prefix(prefix: &str, key: &'a [u8]) -> Option<Self> {
        let path = std::str::from_utf8(key.strip_prefix(prefix.as_bytes())?).ok()?;
        let (first, rest) = path.split_once('/')?;
        let (group, resource, rest) = match first {
            // Services and Endpoints are both stored under "services", in separate subdirectories.
            "services" => match rest.split_once('/')? {
                ("specs", rest) => (None, "services", rest),
                ("endpoints", rest) => (None, "endpoints", rest),
                _ => return None,
            },
            group if group.contains('.') => {
                let (resource, rest) = rest.split_once('/')?;
                (Some(group), resource, rest)
            }
            resource => (None, kubectl_resource_name(resource), rest),
        };

        let (namespace, name) = match rest.split_once('/') {
            Some((namespace, name)) => (Some(namespace), name),
            None => (None, rest),
        };

        let is_valid = !resource.is_empty() && !name.is_empty() && namespace != Some("");
        is_valid.then_some(Self { group, resource, namespace, name })
    }

    /// Returns `true` if the object is a Namespace.
    #[must_use]
    pub fn is_namespace(&self) -> bool {
        (self.group, self.resource) == (None, "namespaces")
    }

    /// Returns `true` if the object is a CustomResourceDefinition.
    #[must_use]
    pub fn is_definition(&self) -> bool {
        (self.group, self.resource) == (Some("apiextensions.k8s.io"), "customresourcedefinitions")
    }

    /// Returns `true` for a namespace or a CRD, whose deletion deletes the objects in it.
    #[must_use]
    pub fn is_container(&self) -> bool {
        self.is_namespace() || self.is_definition()
    }

    /// Returns the resource name with its API group if the key has one, such as `pods` or
    /// `certificates.cert-manager.io`.
    #[must_use]
    pub fn full_resource(&self) -> String {
        match self.group {
            Some(group) => format!("{}.{group}", self.resource),
            None => self.resource.to_owned(),
        }
    }

    /// Returns the argument that selects this object within its namespace, such as `secret/db` or
    /// `certificates.cert-manager.io/web`.
    #[must_use]
    pub fn to_argument(&self) -> String {
        match (self.group, self.resource) {
            (Some(_), _) | (None, "endpoints") => format!("{}/{}", self.full_resource(), self.name),
            (None, plural) => format!("{}/{}", kinds::singular(plural), self.name),
        }
    }
}

impl fmt::Display for ObjectKey<'_> {
    /// Formats the object as kubectl arguments, such as `secrets/db -n shop`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.full_resource(), self.name)?;
        self.namespace.map_or(Ok(()), |namespace| write!(f, " -n {namespace}"))
    }
}

// Counting the values that each encryption-at-rest key protects.

/// A key name counts as spurious only if the shorter name that it extends has at least this many
/// times as many values.
const MIN_KEY_NAME_MERGE_RATIO: u64 = 100;

/// Merges the counts of spurious encryption key names into the real names that they extend.
///
/// A key name ends with a colon, but may also contain colons. If the ciphertext length does not
/// show which colon ends the name, about one value in 700 appears to have a longer name, a
/// different one each time. A key that is really in use has far more values.
pub(crate) fn merge_misparsed_key_names(keys: Vec<EncryptionKey>) -> Vec<EncryptionKey> {
    let mut merged: Vec<EncryptionKey> = Vec::new();
    let mut keys = keys;
    keys.sort_by(|a, b| {
        (&a.provider, a.key.len(), &a.key).cmp(&(&b.provider, b.key.len(), &b.key))
    });

    for key in keys {
        let real = merged.iter_mut().find(|real| {
            let suffix = key.key.strip_prefix(real.key.as_str());
            real.provider == key.provider
                && suffix.is_some_and(|rest| rest.starts_with(':'))
                && key.values.saturating_mul(MIN_KEY_NAME_MERGE_RATIO) <= real.values
        });
        match real {
            Some(real) => real.values = real.values.saturating_add(key.values),
            None => merged.push(key),
        }
    }

    merged.sort_by(|a, b| (&a.provider, &a.key).cmp(&(&b.provider, &b.key)));
    merged
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn object_keys_are_parsed() {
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
    fn non_object_keys_are_rejected() {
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
        let custom = ObjectKey::parse_with_prefix("/k8s/", b"/k8s/pods/a/b").unwrap();
        assert_eq!((custom.resource, custom.namespace), ("pods", Some("a")));
    }

    proptest! {
        #[test]
        fn arbitrary_keys_do_not_panic(tail: Vec<u8>) {
            let key = [b"/registry/".as_slice(), &tail].concat();
            if let Some(object) = ObjectKey::parse(&key) {
                prop_assert!(!object.name.is_empty() && !object.resource.is_empty());
            }
        }
    }

    #[test]
    fn spurious_encryption_key_names_are_merged() {
        let key = |name: &str, values| EncryptionKey {
            provider: "aesgcm:v1".into(),
            key: name.into(),
            values,
        };
        let cases = [
            (vec![key("a", 1000), key("a:x", 1), key("a:y7", 1)], vec![key("a", 1002)]),
            // A key with few values, a name with a colon, and a name that starts with another name.
            (vec![key("a", 3), key("a:b", 1)], vec![key("a", 3), key("a:b", 1)]),
            (vec![key("a:b", 700), key("a:b:q", 1)], vec![key("a:b", 701)]),
            (vec![key("a", 1000), key("ab", 1)], vec![key("a", 1000), key("ab", 1)]),
        ];
        for (input, expected) in cases {
            assert_eq!(merge_misparsed_key_names(input), expected);
        }
    }
}
