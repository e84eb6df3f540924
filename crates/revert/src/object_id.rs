//! Names an object, and classifies it by its kind.

use std::fmt;

/// The resource type, namespace and name of a Kubernetes object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectId {
    /// The API group, if the object's etcd key has one. Most built-in types have none there.
    pub group: Option<String>,
    /// The plural resource name, such as `deployments`.
    pub resource: String,
    /// The namespace, or `None` for a cluster-scoped object.
    pub namespace: Option<String>,
    /// The name.
    pub name: String,
}

/// The Secret or ConfigMap in which Helm keeps one revision of a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HelmRecord<'a> {
    /// The namespace of the release.
    pub namespace: &'a str,
    /// The name of the release.
    pub release: &'a str,
    /// The revision.
    pub revision: u64,
}

const HELM_RECORD_PREFIX: &str = "sh.helm.release.v1.";

impl ObjectId {
    pub(crate) fn of_namespace(name: &str) -> Self {
        Self { group: None, resource: "namespaces".into(), namespace: None, name: name.into() }
    }

    /// Returns `true` for the built-in resource type `resource`.
    #[must_use]
    pub fn is(&self, resource: &str) -> bool {
        self.resource == resource && !self.is_custom()
    }

    pub(crate) fn is_custom(&self) -> bool {
        let built_in = ["apiextensions.k8s.io", "apiregistration.k8s.io"];
        self.group.as_deref().is_some_and(|group| !built_in.contains(&group))
    }

    /// Returns `true` for a namespace, CRD, claim or volume. It may hold what others have put
    /// there, and others refer to its UID, so a revert neither deletes nor creates it.
    #[must_use]
    pub fn is_container(&self) -> bool {
        ["namespaces", "customresourcedefinitions", "persistentvolumeclaims", "persistentvolumes"]
            .iter()
            .any(|resource| self.is(resource))
    }

    /// Returns the resource type as kubectl names it.
    #[must_use]
    pub fn kind(&self) -> String {
        match &self.group {
            Some(group) => format!("{}.{group}", self.resource),
            None => self.resource.clone(),
        }
    }

    /// Returns the release and the revision, if the object is one of Helm's records.
    #[must_use]
    pub fn helm_record(&self) -> Option<HelmRecord<'_>> {
        if !self.is("secrets") && !self.is("configmaps") {
            return None;
        }
        let (release, revision) = self.name.strip_prefix(HELM_RECORD_PREFIX)?.rsplit_once(".v")?;
        let namespace = self.namespace.as_deref()?;
        Some(HelmRecord { namespace, release, revision: revision.parse().ok()? })
    }

    /// Returns the record of the next revision, if the object is one of Helm's records.
    pub(crate) fn next_helm_record(&self) -> Option<Self> {
        let HelmRecord { release, revision, .. } = self.helm_record()?;
        let name = format!("{HELM_RECORD_PREFIX}{release}.v{}", revision.saturating_add(1));
        Some(Self { name, ..self.clone() })
    }
}

impl fmt::Display for ObjectId {
    /// Writes `KIND/NAME`, without the namespace.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind(), self.name)
    }
}
