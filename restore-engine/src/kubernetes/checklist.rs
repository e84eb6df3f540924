//! What a person must check after a Kubernetes control plane starts on a restored store: an ordered
//! list, with what this store says about each step.

use std::collections::BTreeMap;

use etcdr_schemas::report::{CheckStep, EncryptionKey, KubernetesFacts};

use super::knowledge::{self, COMPACT_REV_KEY, Treatment};
use super::value::has_service;
use super::{Encoding, encoding, without_chance};

/// Most keys of encryption at rest that are counted separately; clusters have a handful.
const MAX_KEYS: usize = 1000;

/// Gathers the facts from the rows that are live.
#[derive(Debug, Default)]
pub(crate) struct ChecklistFacts {
    objects: BTreeMap<&'static str, u64>,
    keys: BTreeMap<(String, String), u64>,
}

impl ChecklistFacts {
    /// Takes one live key and its value.
    pub(crate) fn row(&mut self, key: &[u8], value: &[u8]) {
        let name = match knowledge::treatment(key) {
            Some(Treatment::Count(name)) => Some(name),
            Some(Treatment::CountAggregated(name)) => has_service(value).then_some(name),
            Some(Treatment::LeaveOut) | None => None,
        };
        if let Some(name) = name {
            *self.objects.entry(name).or_default() += 1;
        }
        // Other encodings would be parsed to their end, and their result is not used here.
        if !value.starts_with(b"k8s:enc:") {
            return;
        }
        if let Encoding::Encrypted { provider, key } = encoding(value) {
            let key = (provider.to_owned(), key.to_owned());
            if self.keys.len() < MAX_KEYS || self.keys.contains_key(&key) {
                *self.keys.entry(key).or_default() += 1;
            }
        }
    }

    pub(crate) fn facts(self) -> KubernetesFacts {
        let key = |((provider, key), values)| EncryptionKey { provider, key, values };
        KubernetesFacts {
            objects: self
                .objects
                .into_iter()
                .map(|(name, count)| (name.to_owned(), count))
                .collect(),
            encryption_keys: without_chance(self.keys.into_iter().map(key).collect()),
        }
    }
}

/// The list: general in a plan, with figures in a receipt.
pub(crate) fn checklist(
    facts: Option<&KubernetesFacts>,
    raised: bool,
    keeps_leases: bool,
) -> Vec<CheckStep> {
    let count = Count(facts);
    let mut steps = vec![at_rest(facts), control_plane(raised)];
    steps.extend([
        step(
            "Check that API servers and tokens are trusted",
            "Certificates and the key that signs service account tokens are not in etcd. With \
             other ones every pod's token is refused.",
            &["kubectl get --raw /readyz?verbose", "kubectl auth whoami"],
        ),
        step(
            "Look at webhooks before anything else is written",
            &format!(
                "{}A webhook whose pods do not run yet can refuse every write, the start of its \
                 own pods included.",
                count.of("webhooks")
            ),
            &["kubectl get validatingwebhookconfigurations,mutatingwebhookconfigurations"],
        ),
        step(
            "Look at aggregated APIs",
            &format!(
                "{}Those whose service is gone keep namespaces from being deleted.",
                count.of_kind("apiservices", "apiservices with a service")
            ),
            &["kubectl get apiservices | grep -v True"],
        ),
        step(
            "Compare nodes with the machines that exist",
            &format!(
                "{}{}Nodes that were removed since the snapshot are back and their pods wait for \
                 them; machines that joined since must join again.",
                count.of("nodes"),
                count.of("node leases")
            ),
            &["kubectl get nodes -o wide", "kubectl delete node NAME"],
        ),
        step(
            "Look for pods on nodes that are gone",
            &format!(
                "{}Pods that were deleted or moved since the snapshot are believed to run where \
                 they ran then.",
                count.of("pods")
            ),
            &[
                "kubectl get pods -A -o wide --field-selector spec.nodeName=NAME",
                "kubectl delete pod -n NAMESPACE NAME --force --grace-period=0",
            ],
        ),
    ]);
    steps.push(provider(&count));
    steps.extend(housekeeping(&count));
    steps.extend(compaction(facts));
    steps.push(kept(&count, keeps_leases));
    steps
}

fn provider(count: &Count<'_>) -> CheckStep {
    step(
        "Compare volumes and load balancers with what the provider has",
        &format!(
            "{}{}What was made since the snapshot is not known any more and is neither used nor \
             removed.",
            count.of("persistentvolumes"),
            count.of("volumeattachments")
        ),
        &[
            "kubectl get persistentvolumes",
            "kubectl get volumeattachments",
            "kubectl get services -A | grep LoadBalancer",
        ],
    )
}

fn housekeeping(count: &Count<'_>) -> [CheckStep; 3] {
    [
        step(
            "Look at tokens and requests that have expired",
            &format!(
                "{}{}They are as old as the snapshot.",
                count.of("bootstrap tokens"),
                count.of("certificatesigningrequests")
            ),
            &["kubeadm token list", "kubectl get certificatesigningrequests"],
        ),
        step(
            "Check that only living API servers are endpoints",
            "Entries of API servers were left out and each one that lives has written its own \
             again.",
            &["kubectl get endpointslices -n default -l kubernetes.io/service-name=kubernetes"],
        ),
        step(
            "Look for the identities of API servers that are gone",
            &format!(
                "{}Each API server has a Lease object (since 1.26). Those that nobody renews for \
                 an hour are removed by the living ones; until then they count as servers.",
                count.of("API server leases")
            ),
            &[
                "kubectl get leases -n kube-system \
                 -l apiserver.kubernetes.io/identity=kube-apiserver",
                "kubectl delete lease -n kube-system NAME",
            ],
        ),
    ]
}

/// Only where API servers compact: a store without the key is compacted by somebody else.
fn compaction(facts: Option<&KubernetesFacts>) -> Option<CheckStep> {
    let has_key = |facts: &KubernetesFacts| facts.objects.contains_key(COMPACT_REV_KEY);
    facts.is_none_or(has_key).then(|| {
        step(
            "Expect one failed compaction",
            "compact_rev_key, where there is one, holds a revision from before the restore. API \
             servers meet an error at their next compaction, read it again and go on by \
             themselves.",
            &["etcdctl get compact_rev_key"],
        )
    })
}

fn kept(count: &Count<'_>, keeps_leases: bool) -> CheckStep {
    let events = if keeps_leases {
        "events expire by themselves an hour after the start"
    } else {
        "events have no lease any more and stay until they are deleted"
    };
    step(
        "Know what was kept",
        &format!(
            "{}Node leases are renewed by kubelets within seconds and {events}. To leave them \
             out, restore with --exclude-prefix /registry/events/ or --exclude-prefix \
             /registry/leases/kube-node-lease/.",
            count.of("events")
        ),
        if keeps_leases { &[] } else { &["kubectl delete events --all --all-namespaces"] },
    )
}

fn at_rest(facts: Option<&KubernetesFacts>) -> CheckStep {
    let keys = facts.map(|facts| facts.encryption_keys.as_slice());
    let why = match keys {
        None => "Values that are encrypted at rest name their key; the receipt lists those \
                 that are needed."
            .to_owned(),
        Some([]) => "No value is encrypted at rest.".to_owned(),
        Some(keys) => {
            let key = |key: &EncryptionKey| {
                format!("{} {} ({} values)", key.provider, key.key, key.values)
            };
            let keys: Vec<_> = keys.iter().map(key).collect();
            format!(
                "This store is useless without these keys, which are not in it: {}.",
                keys.join(", ")
            )
        }
    };
    step(
        "Before API servers start: have the keys of encryption at rest in place",
        &why,
        &["grep encryption-provider-config /etc/kubernetes/manifests/kube-apiserver.yaml"],
    )
}

fn control_plane(raised: bool) -> CheckStep {
    let why = if raised {
        "Their caches hold a later state than the store has now. The revision was raised, so that \
         watches are refused and lists are made anew; a restart makes sure."
    } else {
        "Their caches hold a later state than the store has now, and the revision was not raised: \
         without a restart they act on what is not there any more and wait in silence for what \
         never comes."
    };
    step(
        "Restart API servers, controller managers, schedulers, kubelets and operators",
        why,
        &[
            // The kubelet starts static pods again.
            "crictl ps -q --name 'kube-apiserver|kube-controller-manager|kube-scheduler' \
             | xargs -r crictl stop",
            "systemctl restart kubelet",
            "kubectl rollout restart deployment -n NAMESPACE OPERATOR",
        ],
    )
}

fn step(title: &str, why: &str, commands: &[&str]) -> CheckStep {
    CheckStep {
        title: title.to_owned(),
        why: why.trim_end().to_owned(),
        commands: commands.iter().map(|&command| command.to_owned()).collect(),
    }
}

/// Says how many there are, once that is known.
struct Count<'a>(Option<&'a KubernetesFacts>);

impl Count<'_> {
    fn of(&self, what: &str) -> String {
        self.of_kind(what, what)
    }

    fn of_kind(&self, what: &str, called: &str) -> String {
        match self.0 {
            Some(facts) => {
                format!("{} {called}. ", facts.objects.get(what).copied().unwrap_or_default())
            }
            None => String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_come_from_live_rows() {
        let mut live = ChecklistFacts::default();
        for (key, value) in [
            ("/registry/minions/n1", "k8s\0"),
            ("/registry/minions/n2", "k8s\0"),
            ("/registry/secrets/a/b", "k8s:enc:kms:v2:key2:xxx"),
            ("/registry/secrets/a/c", "k8s:enc:kms:v2:key1:xxx"),
            ("/registry/secrets/kube-system/bootstrap-token-abcdef", "k8s:enc:kms:v2:key1:xxx"),
            ("/registry/leases/kube-node-lease/n1", ""),
            ("/registry/leases/kube-system/kube-scheduler", ""),
            ("/registry/leases/kube-system/apiserver-x7", ""),
            (
                "/registry/apiregistration.k8s.io/apiservices/v1.apps",
                r#"{"kind":"APIService","spec":{"service":null,"version":"v1"}}"#,
            ),
            (
                "/registry/apiregistration.k8s.io/apiservices/v1beta1.metrics.k8s.io",
                r#"{"kind":"APIService","spec":{"service":{"name":"metrics-server"}}}"#,
            ),
            (
                "/registry/apiregistration.k8s.io/apiservices/v1.custom",
                "k8s\0\x12\x06\x12\x04\x0a\x02\x0a\0",
            ),
            (
                "/registry/apiregistration.k8s.io/apiservices/v1.batch",
                "k8s\0\x12\x06\x12\x04\x12\x02v1",
            ),
            ("compact_rev_key", "12"),
        ] {
            live.row(key.as_bytes(), value.as_bytes());
        }
        let facts = live.facts();
        let objects: Vec<_> =
            facts.objects.iter().map(|(name, count)| (name.as_str(), *count)).collect();
        let expected = [
            ("API server leases", 1),
            ("apiservices", 2),
            ("bootstrap tokens", 1),
            ("compact_rev_key", 1),
            ("node leases", 1),
            ("nodes", 2),
        ];
        assert_eq!(objects, expected);
        let keys: Vec<_> =
            facts.encryption_keys.iter().map(|key| (key.key.as_str(), key.values)).collect();
        assert_eq!(keys, [("key1", 2), ("key2", 1)]);
        let list = checklist(Some(&facts), true, true);
        assert!(list[0].why.contains("useless without") && list[0].why.contains("key1 (2 values)"));
        assert!(list.iter().any(|step| step.why.starts_with("2 nodes. 1 node leases.")));
        // In a plan the same steps stand in the same order.
        let titles =
            |list: &[CheckStep]| list.iter().map(|step| step.title.clone()).collect::<Vec<_>>();
        assert_eq!(titles(&list), titles(&checklist(None, false, true)));
        assert!(checklist(None, false, true)[1].why.contains("not raised"));
    }

    #[test]
    fn steps_are_there_for_what_the_store_has() {
        let list = |facts: Option<&KubernetesFacts>, keeps_leases| {
            let steps = checklist(facts, true, keeps_leases);
            steps.iter().map(|step| format!("{} {}\n", step.title, step.why)).collect::<String>()
        };
        let none = KubernetesFacts::default();
        assert!(!list(Some(&none), true).contains("compaction"));
        assert!(list(None, true).contains("where there is one"));
        assert!(list(Some(&none), true).contains("expire by themselves"));
        assert!(list(Some(&none), false).contains("stay until they are deleted"));
        assert!(list(Some(&none), true).contains("0 API server leases."));
    }

    #[test]
    fn hostile_names_do_not_pile_up() {
        let mut live = ChecklistFacts::default();
        for number in 0..3 * MAX_KEYS {
            live.row(b"x", format!("k8s:enc:kms:v2:key-{number}:x").as_bytes());
        }
        assert_eq!(live.facts().encryption_keys.len(), MAX_KEYS);
    }
}
