//! The table of who writes and deletes the keys of each kind. Commands choose roles from it, and
//! have no lists of kinds of their own.

use super::ObjectKey;
use super::key_rules::COMPACT_REV_KEY;

/// The part that a key plays in a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The API server's own state, which is no API object.
    Internal,
    /// A record of current activity, which would be stale if it were restored.
    Transient,
    /// An object that usually has a controller, which then creates it again.
    Derived,
    /// An object that a healthy cluster deletes once it has served its purpose. Nothing creates it
    /// again.
    ShortLived,
    /// Anything else, including every key outside Kubernetes.
    Authored,
}

impl Role {
    /// Returns the role of an etcd key.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        match ObjectKey::parse(key) {
            Some(object) => object.role(),
            None if key == COMPACT_REV_KEY.as_bytes() => Self::Internal,
            None => Self::Authored,
        }
    }

    /// Returns `true` if a healthy cluster deletes such keys without anyone's request.
    #[must_use]
    pub const fn is_routinely_deleted(self) -> bool {
        !matches!(self, Self::Authored)
    }

    /// Returns `true` if such keys change all the time, whatever their values and owners are.
    #[must_use]
    pub const fn is_noise(self) -> bool {
        matches!(self, Self::Internal | Self::Transient)
    }
}

impl ObjectKey<'_> {
    /// Returns the role of the object.
    #[must_use]
    pub fn role(&self) -> Role {
        match (self.group, self.resource) {
            (None, "masterleases" | "peerserverleases" | "ranges") => Role::Internal,

            (None, "events" | "ipaddresses" | "leases" | "volumeattachments") => Role::Transient,
            // The addresses of the API servers.
            (None, "endpoints" | "endpointslices")
                if (self.namespace, self.name) == (Some("default"), "kubernetes") =>
            {
                Role::Transient
            }

            (
                None,
                "controllerrevisions"
                | "csistoragecapacities"
                | "endpoints"
                | "endpointslices"
                | "pods"
                | "replicasets"
                | "resourceslices",
            ) => Role::Derived,

            (None, "certificatesigningrequests" | "jobs" | "resourceclaims")
            | (Some("cilium.io"), "ciliumendpoints" | "ciliumidentities")
            | (Some("crd.projectcalico.org"), "ipamhandles") => Role::ShortLived,
            (None, "secrets")
                if self.namespace == Some("kube-system")
                    && self.name.starts_with("bootstrap-token-") =>
            {
                Role::ShortLived
            }

            _ => Role::Authored,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_depends_on_the_group_and_for_some_kinds_on_the_name() {
        let cases = [
            ("compact_rev_key", Role::Internal),
            ("/registry/ranges/serviceips", Role::Internal),
            ("/kubernetes.io/masterleases/10.0.0.1", Role::Internal),
            ("/registry/events/a/e", Role::Transient),
            ("/registry/services/endpoints/default/kubernetes", Role::Transient),
            ("/registry/services/endpoints/a/kubernetes", Role::Derived),
            ("/registry/jobs/a/x", Role::ShortLived),
            ("/registry/example.com/jobs/a/x", Role::Authored),
            ("/registry/cilium.io/ciliumidentities/7", Role::ShortLived),
            ("/registry/secrets/kube-system/bootstrap-token-x", Role::ShortLived),
            ("/registry/secrets/a/bootstrap-token-x", Role::Authored),
            ("/app/events/a", Role::Authored),
        ];
        for (key, expected) in cases {
            assert_eq!(Role::of(key.as_bytes()), expected, "{key}");
        }
    }
}
