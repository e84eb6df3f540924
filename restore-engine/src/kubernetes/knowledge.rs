//! What is known of Kubernetes' keys, release by release: the one table that is read again when a
//! release changes what API servers store.

/// What all keys of an API server begin with: Kubernetes' default, and OpenShift's two.
pub const PREFIXES: [&str; 5] =
    ["/registry/", "/kubernetes.io/", "/openshift.io/", "kubernetes.io/", "openshift.io/"];

/// What a restore does with keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Treatment {
    /// API servers register themselves there, with a lease of seconds, and those that live do it
    /// again at once. Left out with --kubernetes, and with --drop-leases, without which they would
    /// live for ever.
    LeaveOut,
    /// Kept, and counted under this name for the checklist.
    Count(&'static str),
    /// Kept, and counted where the APIService is served by a service of the cluster.
    CountAggregated(&'static str),
}

/// What is known of keys.
#[derive(Debug)]
pub(crate) struct Known {
    /// What they begin with, below one of [`PREFIXES`].
    pub(crate) below: &'static str,
    /// What they hold.
    #[cfg_attr(not(test), expect(dead_code, reason = "for the reader of the table"))]
    pub(crate) what: &'static str,
    /// The first release that writes them.
    #[cfg_attr(not(test), expect(dead_code, reason = "for the reader of the table"))]
    pub(crate) since: &'static str,
    /// What a restore does with them.
    pub(crate) treatment: Treatment,
    /// Where that is said: a path of github.com/kubernetes/kubernetes.
    #[cfg_attr(not(test), expect(dead_code, reason = "for the reader of the table"))]
    pub(crate) source: &'static str,
}

/// The name of `compact_rev_key` among the counts.
pub(crate) const COMPACT_REV_KEY: &str = "compact_rev_key";

const fn known(
    below: &'static str,
    what: &'static str,
    since: &'static str,
    treatment: Treatment,
    source: &'static str,
) -> Known {
    Known { below, what, since, treatment, source }
}

/// The table.
#[rustfmt::skip]
pub(crate) const TABLE: [Known; 16] = {
    use Treatment::{Count, CountAggregated, LeaveOut};
    [
        known("masterleases/", "the address of each API server, lease 15 s",
            "1.9, by default 1.11",
            LeaveOut, "pkg/controlplane/reconcilers/lease.go"),
        known("peerserverleases/", "where each API server reaches the others, lease 15 s",
            "1.28, by default 1.36",
            LeaveOut, "staging/src/k8s.io/apiserver/pkg/reconcilers/peer_endpoint_lease.go"),
        known("leases/kube-system/apiserver-", "a Lease object for each API server; those that \
             are not renewed for an hour are removed", "1.20, by default 1.26",
            Count("API server leases"), "pkg/controlplane/apiserver/server.go"),
        known("leases/kube-system/kube-apiserver-", "such a Lease object under its first name",
            "1.20", Count("API server leases"), "pkg/controlplane/instance.go"),
        known("leases/kube-node-lease/", "a Lease object for each node, renewed every 10 s",
            "1.12, by default 1.14", Count("node leases"), "pkg/kubelet/kubelet.go"),
        known("events/", "events, lease 1 h", "1.0",
            Count("events"), "pkg/registry/core/event/storage/storage.go"),
        known("minions/", "nodes", "1.0", Count("nodes"), "pkg/registry/core/node/storage"),
        known("pods/", "pods", "1.0", Count("pods"), "pkg/registry/core/pod/storage"),
        known("validatingwebhookconfigurations/", "webhooks that may refuse writes", "1.9",
            Count("webhooks"), "pkg/registry/admissionregistration"),
        known("mutatingwebhookconfigurations/", "webhooks that may change writes", "1.9",
            Count("webhooks"), "pkg/registry/admissionregistration"),
        known("apiregistration.k8s.io/apiservices/", "API groups and who serves them: the API \
             server itself, or a service", "1.7",
            CountAggregated("apiservices"), "staging/src/k8s.io/kube-aggregator/pkg/registry"),
        known("persistentvolumes/", "volumes of the provider", "1.0",
            Count("persistentvolumes"), "pkg/registry/core/persistentvolume/storage"),
        known("volumeattachments/", "which volume is attached to which node", "1.9",
            Count("volumeattachments"), "pkg/registry/storage/volumeattachment/storage"),
        known("certificatesigningrequests/", "requests for certificates, removed within a day",
            "1.4", Count("certificatesigningrequests"), "pkg/registry/certificates"),
        known("secrets/kube-system/bootstrap-token-", "tokens of nodes that join, which expire",
            "1.6", Count("bootstrap tokens"), "staging/src/k8s.io/cluster-bootstrap/token/api"),
        // The one key outside the prefixes.
        known(COMPACT_REV_KEY, "the revision that API servers compacted last", "1.6",
            Count(COMPACT_REV_KEY), "staging/src/k8s.io/apiserver/pkg/storage/etcd3/compact.go"),
    ]
};

/// Prefixes that API servers register themselves under, with each prefix of their own.
pub(crate) fn registrations() -> impl Iterator<Item = String> {
    // OpenShift keeps Kubernetes' own objects below the first of its prefixes.
    let roots = ["/registry/", "/kubernetes.io/"];
    let left_out = TABLE.iter().filter(|known| known.treatment == Treatment::LeaveOut);
    left_out.flat_map(move |known| roots.map(|root| format!("{root}{}", known.below)))
}

/// Whether an API server registered itself with this key.
pub(crate) fn is_registration(key: &[u8]) -> bool {
    treatment(key) == Some(Treatment::LeaveOut)
}

/// Returns whether a key is private state of the API servers, and not an API object.
#[must_use]
pub fn is_internal(key: &[u8]) -> bool {
    // The allocation bitmaps of ClusterIPs and node ports.
    let is_allocation = |prefix: &&str| {
        key.strip_prefix(prefix.as_bytes()).is_some_and(|rest| rest.starts_with(b"ranges/"))
    };
    key == COMPACT_REV_KEY.as_bytes() || is_registration(key) || PREFIXES.iter().any(is_allocation)
}

/// What a restore does with a key; `None` for a key that the table does not have.
pub(crate) fn treatment(key: &[u8]) -> Option<Treatment> {
    if key == COMPACT_REV_KEY.as_bytes() {
        return Some(Treatment::Count(COMPACT_REV_KEY));
    }
    let below = PREFIXES.iter().find_map(|prefix| key.strip_prefix(prefix.as_bytes()))?;
    let found = TABLE.iter().find(|known| {
        known.below != COMPACT_REV_KEY
            && below.strip_prefix(known.below.as_bytes()).is_some_and(|name| !name.is_empty())
    });
    found.map(|known| known.treatment)
}

/// Resources whose keys kept an old name: the name in keys, and the name that `kubectl` uses.
const OLD_NAMES: [(&str, &str); 4] = [
    ("minions", "nodes"),
    ("controllers", "replicationcontrollers"),
    ("ingress", "ingresses"),
    ("podsecuritypolicy", "podsecuritypolicies"),
];

/// The name that `kubectl` uses for a resource's name in keys.
pub(super) fn modern_name(stored: &str) -> &str {
    OLD_NAMES.iter().find(|(old, _)| *old == stored).map_or(stored, |(_, name)| name)
}

/// The inverse of [`modern_name`].
pub(super) fn stored_name(resource: &str) -> &str {
    OLD_NAMES.iter().find(|(_, name)| *name == resource).map_or(resource, |(old, _)| old)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A key of each row, a key that only looks like it, and what is done with the key.
    #[test]
    fn each_row_knows_its_keys() {
        use Treatment::{Count, CountAggregated, LeaveOut};
        let rows: [(&str, &str, Treatment); 16] = [
            ("/registry/masterleases/10.0.0.1", "/registry/masterleases/", LeaveOut),
            ("/registry/peerserverleases/apiserver-x", "/registry/peerserverlease/x", LeaveOut),
            (
                "/registry/leases/kube-system/apiserver-abc",
                "/registry/leases/default/apiserver-abc",
                Count("API server leases"),
            ),
            (
                "/registry/leases/kube-system/kube-apiserver-abc",
                "/registry/leases/kube-system/kube-scheduler",
                Count("API server leases"),
            ),
            (
                "/registry/leases/kube-node-lease/n1",
                "/registry/leases/kube-node-leases/n1",
                Count("node leases"),
            ),
            ("/registry/events/default/e", "/registry/events.k8s.io/x/e", Count("events")),
            ("/registry/minions/n1", "/registry/nodes/n1", Count("nodes")),
            ("/kubernetes.io/pods/a/b", "/calico/pods/a/b", Count("pods")),
            (
                "/registry/validatingwebhookconfigurations/w",
                "/registry/validatingwebhookconfigurations",
                Count("webhooks"),
            ),
            (
                "/registry/mutatingwebhookconfigurations/w",
                "/registry/mutatingwebhook/w",
                Count("webhooks"),
            ),
            (
                "/registry/apiregistration.k8s.io/apiservices/v1.apps",
                "/registry/apiservices/v1.apps",
                CountAggregated("apiservices"),
            ),
            (
                "/registry/persistentvolumes/v",
                "/registry/persistentvolumeclaims/a/v",
                Count("persistentvolumes"),
            ),
            ("/registry/volumeattachments/v", "/registry/volumes/v", Count("volumeattachments")),
            (
                "/registry/certificatesigningrequests/c",
                "/registry/certificates/c",
                Count("certificatesigningrequests"),
            ),
            (
                "/registry/secrets/kube-system/bootstrap-token-abcdef",
                "/registry/secrets/default/bootstrap-token-abcdef",
                Count("bootstrap tokens"),
            ),
            ("compact_rev_key", "/registry/compact_rev_key", Count(COMPACT_REV_KEY)),
        ];
        assert_eq!(rows.len(), TABLE.len());
        for (row, (key, other, expected)) in TABLE.iter().zip(rows) {
            assert_eq!(treatment(key.as_bytes()), Some(expected), "{key}");
            assert!(key.contains(row.below), "{key} is not of row {}", row.below);
            assert_eq!(treatment(other.as_bytes()), None, "{other}");
            assert!(!row.what.is_empty() && row.source.contains('/'), "{}", row.below);
            assert!(row.since.starts_with("1."), "{}", row.below);
        }
        let prefixes: Vec<_> = registrations().collect();
        assert_eq!(
            prefixes,
            [
                "/registry/masterleases/",
                "/kubernetes.io/masterleases/",
                "/registry/peerserverleases/",
                "/kubernetes.io/peerserverleases/"
            ]
        );
        assert!(prefixes.iter().all(|prefix| is_registration(format!("{prefix}x").as_bytes())));
    }
}
