//! Builds the etcd keys of the objects that another object refers to.

use bytes::Bytes;
use etcdr_restore_engine::kubernetes::facts::Reference;
use etcdr_restore_engine::kubernetes::{CRD_KEY_PREFIX, ObjectKey, ObjectKind, Owner, PREFIXES};
use etcdr_schemas::escape::{key_text, shortened};

// The directories in which the API server stores each resource, relative to the registry root.
pub(crate) const SERVICE_ACCOUNTS: &str = "serviceaccounts";
pub(crate) const PERSISTENT_VOLUME_CLAIMS: &str = "persistentvolumeclaims";
pub(crate) const PERSISTENT_VOLUMES: &str = "persistentvolumes";
pub(crate) const NODES: &str = "minions";
pub(crate) const SERVICES: &str = "services/specs";
pub(crate) const SERVICE_CIDRS: &str = "servicecidrs";
pub(crate) const IP_ADDRESSES: &str = "ipaddresses";
pub(crate) const ALLOCATION_RANGES: &str = "ranges";

/// The key prefix under which an API server stores the built-in kinds, such as `/registry/`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RegistryRoot(&'static str);

impl RegistryRoot {
    /// Returns the registry root for an etcd key, or `None` if the key has no Kubernetes prefix.
    pub(crate) fn from_key(key: &[u8]) -> Option<Self> {
        let prefix = PREFIXES.into_iter().find(|prefix| key.starts_with(prefix.as_bytes()))?;
        // OpenShift stores its own kinds under a different prefix from their namespaces and owners.
        Some(Self(match prefix {
            "/openshift.io/" => "/kubernetes.io/",
            "openshift.io/" => "kubernetes.io/",
            prefix => prefix,
        }))
    }

    pub(crate) const fn prefix(self) -> &'static str {
        self.0
    }

    /// Returns the prefix of all keys in a resource directory.
    pub(crate) fn directory_prefix(self, directory: &str) -> Bytes {
        self.key(directory, None, "")
    }

    /// Returns the etcd key of an object. `namespace` is `None` for a cluster-scoped object.
    pub(crate) fn key(self, directory: &str, namespace: Option<&str>, name: &str) -> Bytes {
        let directory = directory.trim_end_matches('/');
        match namespace {
            Some(namespace) => format!("{}{directory}/{namespace}/{name}", self.0).into(),
            None => format!("{}{directory}/{name}", self.0).into(),
        }
    }

    /// Returns the etcd key of the namespaced object that `reference` points to.
    pub(crate) fn reference_key(self, directory: &str, reference: &Reference) -> Bytes {
        self.key(directory, Some(&reference.namespace), &reference.name)
    }

    pub(crate) fn namespace_key(self, name: &str) -> Bytes {
        self.key("namespaces", None, name)
    }

    /// Returns the key of the CRD that would define an object's kind, or `None` if the object's key
    /// has no API group.
    pub(crate) fn crd_key(self, object: &ObjectKey<'_>) -> Option<Bytes> {
        object.group.map(|_| self.key(CRD_KEY_PREFIX, None, &object.full_resource()))
    }

    /// Returns the possible keys of an owner. There may be two, because an owner reference does not
    /// specify whether the owner is namespaced or cluster-scoped.
    pub(crate) fn owner_keys(
        self,
        namespace: Option<&str>,
        owner: &Owner,
        kinds: &[ObjectKind],
    ) -> Vec<Bytes> {
        let guess_directory = || format!("{}/{}s", owner.group, owner.kind.to_lowercase());
        let directory =
            find_owner_kind(owner, kinds).map_or_else(guess_directory, ObjectKind::key_directory);
        let scopes = namespace.map(Some).into_iter().chain([None]);
        scopes.map(|scope| self.key(&directory, scope, &owner.name)).collect()
    }

    /// Returns the key of the APIService that serves an owner's kind.
    pub(crate) fn api_service_key(self, owner: &Owner) -> Bytes {
        let name = format!("{}.{}", owner.version, owner.group);
        self.key("apiregistration.k8s.io/apiservices", None, &name)
    }
}

pub(crate) fn find_owner_kind<'k>(
    owner: &Owner,
    kinds: &'k [ObjectKind],
) -> Option<&'k ObjectKind> {
    kinds.iter().find(|kind| kind.is_kind(&owner.group, &owner.kind))
}

/// Returns the keys of an object's containers: the namespace and the CRD that it needs to exist.
pub(crate) fn namespace_and_crd_keys(key: &[u8]) -> Vec<Bytes> {
    let Some((root, object)) = RegistryRoot::from_key(key).zip(ObjectKey::parse(key)) else {
        return Vec::new();
    };
    let namespace = object.namespace.map(|name| root.namespace_key(name));
    namespace.into_iter().chain(root.crd_key(&object)).collect()
}

/// Returns the key prefixes of a StatefulSet's PersistentVolumeClaims. The key of each claim is one
/// of these prefixes followed by an ordinal.
pub(crate) fn pvc_key_prefixes(
    root: RegistryRoot,
    stateful_set: &ObjectKey<'_>,
    templates: &[String],
) -> Vec<Bytes> {
    let prefix = |template| {
        root.key(
            PERSISTENT_VOLUME_CLAIMS,
            stateful_set.namespace,
            &format!("{template}-{}-", stateful_set.name),
        )
    };
    templates.iter().map(prefix).collect()
}

/// Returns `true` if `key` consists of `prefix` and an ordinal. See [`pvc_key_prefixes`].
pub(crate) fn is_pvc_key_with_prefix(key: &[u8], prefix: &[u8]) -> bool {
    let is_ordinal = |rest: &[u8]| !rest.is_empty() && rest.iter().all(u8::is_ascii_digit);
    key.strip_prefix(prefix).is_some_and(is_ordinal)
}

/// Returns `true` if controllers create this object in every new namespace.
pub(crate) fn is_created_with_namespace(object: &ObjectKey<'_>) -> bool {
    matches!(
        (object.group, object.resource, object.name),
        (None, SERVICE_ACCOUNTS, "default") | (None, "configmaps", "kube-root-ca.crt")
    )
}

/// Formats a key for a message, for example as `secrets/db -n shop`.
pub(crate) fn describe_key(key: &[u8]) -> String {
    let text = ObjectKey::parse(key).map_or_else(|| key_text(key), |object| object.to_string());
    shortened(&text).into_owned()
}

/// Returns the object that is stored under `key`, or `None` for a key outside Kubernetes.
pub(crate) fn object_id(key: &[u8]) -> Option<etcdr_revert::ObjectId> {
    let ObjectKey { group, resource, namespace, name } = ObjectKey::parse(key)?;
    Some(etcdr_revert::ObjectId {
        group: group.map(str::to_owned),
        resource: resource.to_owned(),
        namespace: namespace.map(str::to_owned),
        name: name.to_owned(),
    })
}
