//! Lists the Kubernetes keys that a restore treats specially. Review this table whenever a
//! Kubernetes release changes what API servers store.

use super::compression::COMPRESSED_PREFIX;
use super::value::{ENCRYPTED_PREFIX, PROTOBUF_PREFIX};

/// The key prefixes that API servers use: the Kubernetes default, and OpenShift's two prefixes with
/// and without a leading slash.
pub const PREFIXES: [&str; 5] =
    ["/registry/", "/kubernetes.io/", "/openshift.io/", "kubernetes.io/", "openshift.io/"];

/// The way in which a restore handles a group of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RestoreKeyAction {
    /// API servers register themselves under these keys with a lease of a few seconds, and running
    /// servers register again immediately. The keys are excluded with `--kubernetes`, and also with
    /// `--drop-leases` because they would otherwise never expire.
    Exclude,
    /// The keys are kept, and counted under this name for the checklist.
    CountForChecklist(&'static str),
    /// The keys are kept, and counted under this name if the APIService is backed by a Service.
    CountIfAggregatedApi(&'static str),
}

/// A description of a group of Kubernetes keys, and the way a restore handles them.
#[derive(Debug)]
pub(crate) struct RestoreKeyRule {
    /// The prefix of the keys, relative to one of [`PREFIXES`].
    pub(crate) prefix: &'static str,
    /// A description of the values.
    #[cfg_attr(not(test), expect(dead_code, reason = "for the reader of the table"))]
    pub(crate) description: &'static str,
    /// The first Kubernetes release that writes these keys.
    #[cfg_attr(not(test), expect(dead_code, reason = "for the reader of the table"))]
    pub(crate) since_kubernetes_version: &'static str,
    /// The way in which a restore handles these keys.
    pub(crate) action: RestoreKeyAction,
    /// The path in github.com/kubernetes/kubernetes that defines these keys.
    #[cfg_attr(not(test), expect(dead_code, reason = "for the reader of the table"))]
    pub(crate) upstream_source_path: &'static str,
}

/// The key in which API servers record their last compaction. It is also the name of its checklist
/// count.
pub(crate) const COMPACT_REV_KEY: &str = "compact_rev_key";

/// Returns `true` if only an API server writes such a record, under any `--etcd-prefix`. A prefix
/// proves nothing, because service registries use `/registry/` too.
#[must_use]
pub fn is_api_server_record(key: &[u8], value: &[u8]) -> bool {
    let prefixes = [PROTOBUF_PREFIX, ENCRYPTED_PREFIX, COMPRESSED_PREFIX];
    prefixes.iter().any(|prefix| value.starts_with(prefix))
        || key.ends_with(b"/namespaces/kube-system")
        || key == COMPACT_REV_KEY.as_bytes()
}

const CUSTOM_RESOURCES: &str = "staging/src/k8s.io/apiextensions-apiserver/pkg/apiserver";

const fn key_rule(
    prefix: &'static str,
    description: &'static str,
    since_kubernetes_version: &'static str,
    action: RestoreKeyAction,
    upstream_source_path: &'static str,
) -> RestoreKeyRule {
    RestoreKeyRule { prefix, description, since_kubernetes_version, action, upstream_source_path }
}

/// The rules for all Kubernetes keys that a restore excludes or counts.
#[rustfmt::skip]
pub(crate) const RESTORE_KEY_RULES: [RestoreKeyRule; 20] = {
    use RestoreKeyAction::{CountForChecklist, CountIfAggregatedApi, Exclude};
    [
        key_rule("masterleases/", "the address of each API server, lease 15 s",
            "1.9, by default 1.11",
            Exclude, "pkg/controlplane/reconcilers/lease.go"),
        key_rule("peerserverleases/", "where each API server reaches the others, lease 15 s",
            "1.28, by default 1.36",
            Exclude, "staging/src/k8s.io/apiserver/pkg/reconcilers/peer_endpoint_lease.go"),
        key_rule("leases/kube-system/apiserver-", "a Lease object for each API server; those that \
             are not renewed for an hour are removed", "1.20, by default 1.26",
            CountForChecklist("API server leases"), "pkg/controlplane/apiserver/server.go"),
        key_rule("leases/kube-system/kube-apiserver-", "such a Lease object under its first name",
            "1.20", CountForChecklist("API server leases"), "pkg/controlplane/instance.go"),
        key_rule("leases/kube-node-lease/", "a Lease object for each node, renewed every 10 s",
            "1.12, by default 1.14", CountForChecklist("node leases"), "pkg/kubelet/kubelet.go"),
        key_rule("events/", "events, lease 1 h", "1.0",
            CountForChecklist("events"), "pkg/registry/core/event/storage/storage.go"),
        key_rule("minions/", "nodes", "1.0",
            CountForChecklist("nodes"), "pkg/registry/core/node/storage"),
        key_rule("pods/", "pods", "1.0",
            CountForChecklist("pods"), "pkg/registry/core/pod/storage"),
        key_rule("validatingwebhookconfigurations/", "webhooks that may refuse writes", "1.9",
            CountForChecklist("webhooks"), "pkg/registry/admissionregistration"),
        key_rule("mutatingwebhookconfigurations/", "webhooks that may change writes", "1.9",
            CountForChecklist("webhooks"), "pkg/registry/admissionregistration"),
        key_rule("apiregistration.k8s.io/apiservices/", "API groups and who serves them: the API \
             server itself, or a service", "1.7",
            CountIfAggregatedApi("apiservices"), "staging/src/k8s.io/kube-aggregator/pkg/registry"),
        key_rule("persistentvolumes/", "volumes of the provider", "1.0",
            CountForChecklist("persistentvolumes"), "pkg/registry/core/persistentvolume/storage"),
        key_rule("volumeattachments/", "which volume is attached to which node", "1.9",
            CountForChecklist("volumeattachments"),
            "pkg/registry/storage/volumeattachment/storage"),
        key_rule("certificatesigningrequests/", "requests for certificates, removed within a day",
            "1.4", CountForChecklist("certificatesigningrequests"), "pkg/registry/certificates"),
        key_rule("secrets/kube-system/bootstrap-token-", "tokens of nodes that join, which expire",
            "1.6", CountForChecklist("bootstrap tokens"),
            "staging/src/k8s.io/cluster-bootstrap/token/api"),
        key_rule("jobs/", "Jobs, which run again if they had not finished", "1.2",
            CountForChecklist("jobs"), "pkg/registry/batch/job/storage"),
        key_rule("cronjobs/", "CronJobs, with the time of their last run", "1.5",
            CountForChecklist("cronjobs"), "pkg/registry/batch/cronjob/storage"),
        key_rule("crd.projectcalico.org/ipamblocks/", "the pod addresses that Calico has assigned",
            "1.7", CountForChecklist("address records"), CUSTOM_RESOURCES),
        key_rule("cilium.io/ciliumnodes/", "the pod addresses that Cilium has given to each node",
            "1.7", CountForChecklist("address records"), CUSTOM_RESOURCES),
        // The only key that is not under one of the prefixes.
        key_rule(COMPACT_REV_KEY, "the revision that API servers compacted last", "1.6",
            CountForChecklist(COMPACT_REV_KEY),
            "staging/src/k8s.io/apiserver/pkg/storage/etcd3/compact.go"),
    ]
};

/// Returns the full key prefixes under which API servers register themselves.
pub(crate) fn api_server_lease_prefixes() -> impl Iterator<Item = String> {
    // OpenShift stores the standard Kubernetes objects under `/kubernetes.io/`.
    let roots = ["/registry/", "/kubernetes.io/"];
    let excluded = RESTORE_KEY_RULES.iter().filter(|rule| rule.action == RestoreKeyAction::Exclude);
    excluded.flat_map(move |rule| roots.map(|root| format!("{root}{}", rule.prefix)))
}

/// Returns `true` if `key` is one with which an API server registers itself.
pub(crate) fn is_api_server_lease_key(key: &[u8]) -> bool {
    restore_action_for_key(key) == Some(RestoreKeyAction::Exclude)
}

/// Returns the way in which a restore handles `key`, or `None` if no rule matches.
pub(crate) fn restore_action_for_key(key: &[u8]) -> Option<RestoreKeyAction> {
    if key == COMPACT_REV_KEY.as_bytes() {
        return Some(RestoreKeyAction::CountForChecklist(COMPACT_REV_KEY));
    }

    let relative_key = PREFIXES.iter().find_map(|prefix| key.strip_prefix(prefix.as_bytes()))?;
    let matching_rule = RESTORE_KEY_RULES.iter().find(|rule| {
        rule.prefix != COMPACT_REV_KEY
            && relative_key
                .strip_prefix(rule.prefix.as_bytes())
                .is_some_and(|name| !name.is_empty())
    });
    matching_rule.map(|rule| rule.action)
}

/// The resources that are stored under a legacy name, as pairs of stored name and `kubectl` name.
const LEGACY_RESOURCE_NAMES: [(&str, &str); 4] = [
    ("minions", "nodes"),
    ("controllers", "replicationcontrollers"),
    ("ingress", "ingresses"),
    ("podsecuritypolicy", "podsecuritypolicies"),
];

/// Converts the resource name in a key to the name that `kubectl` uses.
pub(super) fn kubectl_resource_name(stored: &str) -> &str {
    LEGACY_RESOURCE_NAMES.iter().find(|(old, _)| *old == stored).map_or(stored, |(_, name)| name)
}

/// Converts a `kubectl` resource name to the name used in keys. This is the inverse of
/// [`kubectl_resource_name`].
pub(super) fn stored_resource_name(resource: &str) -> &str {
    LEGACY_RESOURCE_NAMES
        .iter()
        .find(|(_, name)| *name == resource)
        .map_or(resource, |(old, _)| old)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each case has a key that matches a rule, a similar key that does not, and the expected
    /// treatment.
    #[test]
    fn each_rule_matches_only_its_keys() {
        use RestoreKeyAction::{CountForChecklist, CountIfAggregatedApi, Exclude};
        let cases: [(&str, &str, RestoreKeyAction); 20] = [
            ("/registry/masterleases/10.0.0.1", "/registry/masterleases/", Exclude),
            ("/registry/peerserverleases/apiserver-x", "/registry/peerserverlease/x", Exclude),
            (
                "/registry/leases/kube-system/apiserver-abc",
                "/registry/leases/default/apiserver-abc",
                CountForChecklist("API server leases"),
            ),
            (
                "/registry/leases/kube-system/kube-apiserver-abc",
                "/registry/leases/kube-system/kube-scheduler",
                CountForChecklist("API server leases"),
            ),
            (
                "/registry/leases/kube-node-lease/n1",
                "/registry/leases/kube-node-leases/n1",
                CountForChecklist("node leases"),
            ),
            (
                "/registry/events/default/e",
                "/registry/events.k8s.io/x/e",
                CountForChecklist("events"),
            ),
            ("/registry/minions/n1", "/registry/nodes/n1", CountForChecklist("nodes")),
            ("/kubernetes.io/pods/a/b", "/calico/pods/a/b", CountForChecklist("pods")),
            (
                "/registry/validatingwebhookconfigurations/w",
                "/registry/validatingwebhookconfigurations",
                CountForChecklist("webhooks"),
            ),
            (
                "/registry/mutatingwebhookconfigurations/w",
                "/registry/mutatingwebhook/w",
                CountForChecklist("webhooks"),
            ),
            (
                "/registry/apiregistration.k8s.io/apiservices/v1.apps",
                "/registry/apiservices/v1.apps",
                CountIfAggregatedApi("apiservices"),
            ),
            (
                "/registry/persistentvolumes/v",
                "/registry/persistentvolumeclaims/a/v",
                CountForChecklist("persistentvolumes"),
            ),
            (
                "/registry/volumeattachments/v",
                "/registry/volumes/v",
                CountForChecklist("volumeattachments"),
            ),
            (
                "/registry/certificatesigningrequests/c",
                "/registry/certificates/c",
                CountForChecklist("certificatesigningrequests"),
            ),
            (
                "/registry/secrets/kube-system/bootstrap-token-abcdef",
                "/registry/secrets/default/bootstrap-token-abcdef",
                CountForChecklist("bootstrap tokens"),
            ),
            ("/registry/jobs/a/b", "/registry/jobsets/a/b", CountForChecklist("jobs")),
            ("/registry/cronjobs/a/b", "/cronjobs/a/b", CountForChecklist("cronjobs")),
            (
                "/registry/crd.projectcalico.org/ipamblocks/b",
                "/registry/crd.projectcalico.org/ippools/p",
                CountForChecklist("address records"),
            ),
            (
                "/registry/cilium.io/ciliumnodes/n",
                "/registry/cilium.io/ciliumnodeconfigs/a/n",
                CountForChecklist("address records"),
            ),
            ("compact_rev_key", "/registry/compact_rev_key", CountForChecklist(COMPACT_REV_KEY)),
        ];
        assert_eq!(cases.len(), RESTORE_KEY_RULES.len());
        for (rule, (key, near_miss, expected)) in RESTORE_KEY_RULES.iter().zip(cases) {
            assert_eq!(restore_action_for_key(key.as_bytes()), Some(expected), "{key}");
            assert!(key.contains(rule.prefix), "{key} is not of row {}", rule.prefix);
            assert_eq!(restore_action_for_key(near_miss.as_bytes()), None, "{near_miss}");
            assert!(
                !rule.description.is_empty() && rule.upstream_source_path.contains('/'),
                "{}",
                rule.prefix
            );
            assert!(rule.since_kubernetes_version.starts_with("1."), "{}", rule.prefix);
        }

        let prefixes: Vec<_> = api_server_lease_prefixes().collect();
        assert_eq!(
            prefixes,
            [
                "/registry/masterleases/",
                "/kubernetes.io/masterleases/",
                "/registry/peerserverleases/",
                "/kubernetes.io/peerserverleases/"
            ]
        );
        assert!(
            prefixes.iter().all(|prefix| is_api_server_lease_key(format!("{prefix}x").as_bytes()))
        );
    }
}
