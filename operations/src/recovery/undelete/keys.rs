//! Builds the etcd keys of the objects that another object refers to.

use bytes::Bytes;
use etcdr_restore_engine::kubernetes::facts::{Owner, Reference};
use etcdr_restore_engine::kubernetes::{DEFINITIONS, ObjectKey, ObjectKind, PREFIXES};
use etcdr_schemas::escape::{key_text, shortened};

pub(super) const ACCOUNTS: &str = "serviceaccounts";
pub(super) const CLAIMS: &str = "persistentvolumeclaims";
pub(super) const VOLUMES: &str = "persistentvolumes";
pub(super) const SERVICES: &str = "services/specs";
pub(super) const SERVICE_CIDRS: &str = "servicecidrs";
pub(super) const IP_ADDRESSES: &str = "ipaddresses";
pub(super) const RANGES: &str = "ranges";

/// The prefix under which an API server stores the built-in kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Root(&'static str);

impl Root {
    pub(super) fn of(key: &[u8]) -> Option<Self> {
        let prefix = PREFIXES.into_iter().find(|prefix| key.starts_with(prefix.as_bytes()))?;
        // OpenShift's own kinds have another prefix than their namespaces and owners.
        Some(Self(match prefix {
            "/openshift.io/" => "/kubernetes.io/",
            "openshift.io/" => "kubernetes.io/",
            prefix => prefix,
        }))
    }

    pub(super) const fn prefix(self) -> &'static str {
        self.0
    }

    /// Returns the prefix of all keys in a directory.
    pub(super) fn directory(self, directory: &str) -> Bytes {
        self.key(directory, None, "")
    }

    pub(super) fn key(self, directory: &str, namespace: Option<&str>, name: &str) -> Bytes {
        let directory = directory.trim_end_matches('/');
        match namespace {
            Some(namespace) => format!("{}{directory}/{namespace}/{name}", self.0).into(),
            None => format!("{}{directory}/{name}", self.0).into(),
        }
    }

    pub(super) fn referenced(self, directory: &str, reference: &Reference) -> Bytes {
        self.key(directory, Some(&reference.namespace), &reference.name)
    }

    pub(super) fn namespace(self, name: &str) -> Bytes {
        self.key("namespaces", None, name)
    }

    /// Returns the key of the CRD that would define an object's kind.
    pub(super) fn definition(self, object: &ObjectKey<'_>) -> Option<Bytes> {
        object.group.map(|_| self.key(DEFINITIONS, None, &object.full_resource()))
    }

    /// Returns the keys that an owner may have. A reference does not state the owner's scope.
    pub(super) fn owner_keys(
        self,
        namespace: Option<&str>,
        owner: &Owner,
        kinds: &[ObjectKind],
    ) -> Vec<Bytes> {
        let guess = || format!("{}/{}s", owner.group, owner.kind.to_lowercase());
        let directory = kind_of(owner, kinds).map_or_else(guess, ObjectKind::key_directory);
        let scopes = namespace.map(Some).into_iter().chain([None]);
        scopes.map(|scope| self.key(&directory, scope, &owner.name)).collect()
    }

    /// Returns the key of the APIService that serves an owner's kind.
    pub(super) fn api_service(self, owner: &Owner) -> Bytes {
        let name = format!("{}.{}", owner.version, owner.group);
        self.key("apiregistration.k8s.io/apiservices", None, &name)
    }
}

pub(super) fn kind_of<'k>(owner: &Owner, kinds: &'k [ObjectKind]) -> Option<&'k ObjectKind> {
    kinds.iter().find(|kind| kind.is_kind(&owner.group, &owner.kind))
}

/// Returns the keys of the namespace and of the CRD that an object needs.
pub(super) fn containers_of(key: &[u8]) -> Vec<Bytes> {
    let Some((root, object)) = Root::of(key).zip(ObjectKey::parse(key)) else { return Vec::new() };
    let namespace = object.namespace.map(|name| root.namespace(name));
    namespace.into_iter().chain(root.definition(&object)).collect()
}

/// Returns the prefixes of the keys of a StatefulSet's claims. An ordinal follows each.
pub(super) fn claim_prefixes(root: Root, set: &ObjectKey<'_>, templates: &[String]) -> Vec<Bytes> {
    let prefix = |template| root.key(CLAIMS, set.namespace, &format!("{template}-{}-", set.name));
    templates.iter().map(prefix).collect()
}

pub(super) fn is_claim_with_prefix(key: &[u8], prefix: &[u8]) -> bool {
    let is_ordinal = |rest: &[u8]| !rest.is_empty() && rest.iter().all(u8::is_ascii_digit);
    key.strip_prefix(prefix).is_some_and(is_ordinal)
}

/// Returns whether controllers create this object in every namespace.
pub(super) fn is_created_with_namespace(object: &ObjectKey<'_>) -> bool {
    matches!(
        (object.group, object.resource, object.name),
        (None, ACCOUNTS, "default") | (None, "configmaps", "kube-root-ca.crt")
    )
}

/// Names a key in a message: `secrets/db -n shop`.
pub(super) fn describe(key: &[u8]) -> String {
    let text = ObjectKey::parse(key).map_or_else(|| key_text(key), |object| object.to_string());
    shortened(&text).into_owned()
}
