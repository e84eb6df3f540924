//! Builds the ordered checklist for an operator to follow after restoring a Kubernetes control
//! plane, including relevant counts from the restored data.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{CheckStep, EncryptionKey, KubernetesFacts};
use etcdr_schemas::{Notice, NoticeKind};

use super::key_rules::{self, COMPACT_REV_KEY, PREFIXES, RestoreKeyAction};
use super::value::has_service;
use super::{ENCRYPTED_PREFIX, Encoding, encoding, merge_misparsed_key_names};

/// The maximum number of encryption-at-rest keys to count separately. Real clusters have only a
/// few.
const MAX_ENCRYPTION_KEYS: usize = 1000;

/// The maximum number of unknown key prefixes that a warning names.
const MAX_OTHER_PREFIXES: usize = 20;

/// A collector for the object and encryption key counts that the checklist reports.
#[derive(Debug, Clone, Default)]
pub(crate) struct ChecklistCounter {
    object_counts: BTreeMap<&'static str, u64>,
    encryption_key_counts: BTreeMap<(String, String), u64>,
    /// The prefixes of other API servers, recognized by their `kube-system` namespace.
    other_prefixes: BTreeSet<String>,
}

impl ChecklistCounter {
    /// Counts one live key and its value.
    pub(crate) fn add_key(&mut self, key: &[u8], value: &[u8]) {
        let name = match key_rules::restore_action_for_key(key) {
            Some(RestoreKeyAction::CountForChecklist(name)) => Some(name),
            Some(RestoreKeyAction::CountIfAggregatedApi(name)) => {
                (has_service(value) == Some(true)).then_some(name)
            }
            Some(RestoreKeyAction::Exclude) | None => None,
        };
        if let Some(name) = name {
            *self.object_counts.entry(name).or_default() += 1;
        }

        if let Some(prefix) = key.strip_suffix(b"namespaces/kube-system")
            && prefix.ends_with(b"/")
            && !PREFIXES.iter().any(|known| prefix == known.as_bytes())
            && super::ObjectKey::parse(key)
                .is_none_or(|object| object.namespace != Some("namespaces"))
            && self.other_prefixes.len() < MAX_OTHER_PREFIXES
        {
            self.other_prefixes.insert(prefix.escape_ascii().take(200).map(char::from).collect());
        }

        // Skip unencrypted values, which `encoding` would needlessly parse in full.
        if !value.starts_with(ENCRYPTED_PREFIX) {
            return;
        }
        if let Encoding::Encrypted { provider, key } = encoding(value) {
            let key = (provider.to_owned(), key.to_owned());
            if self.encryption_key_counts.len() < MAX_ENCRYPTION_KEYS
                || self.encryption_key_counts.contains_key(&key)
            {
                *self.encryption_key_counts.entry(key).or_default() += 1;
            }
        }
    }

    /// Returns a warning if there is Kubernetes data that `--kubernetes` did not treat as such.
    pub(crate) fn other_prefix_warning(&self) -> Option<Notice> {
        let prefixes = Vec::from_iter(self.other_prefixes.iter().map(String::as_str));
        let first = prefixes.first()?;
        Some(NoticeKind::RestoreOtherEtcdPrefix.with(format!(
            "The Kubernetes data under {} was restored unchanged, because --kubernetes does not \
             know that --etcd-prefix. The checklist does not count it, and the old API servers \
             stay registered until their leases expire. To omit them, restore with \
             --exclude-prefix {first}masterleases/ and the same for any other prefix.",
            prefixes.join(", ")
        )))
    }

    pub(crate) fn finish(self) -> KubernetesFacts {
        let to_encryption_key = |((provider, key), values)| EncryptionKey { provider, key, values };
        KubernetesFacts {
            objects: self
                .object_counts
                .into_iter()
                .map(|(name, count)| (name.to_owned(), count))
                .collect(),
            encryption_keys: merge_misparsed_key_names(
                self.encryption_key_counts.into_iter().map(to_encryption_key).collect(),
            ),
        }
    }
}

/// Returns the post-restore checklist. A plan has no `facts` yet, so only the checklist in a
/// receipt includes counts. `diff` is the command that names the nodes and volumes which differ.
pub(crate) fn post_restore_checklist(
    facts: Option<&KubernetesFacts>,
    is_bumped: bool,
    keeps_leases: bool,
    diff: Option<&str>,
) -> Vec<CheckStep> {
    let counts = ObjectCounts(facts);
    let mut steps = vec![encryption_keys_step(facts), restart_components_step(is_bumped)];
    steps.extend([
        checklist_step(
            "Check that certificates and service account tokens are accepted",
            "The cluster certificates and the service account signing key are not stored in etcd. \
             If they have changed, existing pod tokens are rejected.",
            &["kubectl get --raw /readyz?verbose", "kubectl auth whoami"],
        ),
        checklist_step(
            "Check admission webhooks before making other changes",
            &format!(
                "A webhook whose pods are not running yet can block all writes, including the \
                 creation of its own pods.{}",
                counts.summary(&[("webhooks", "webhook configuration")])
            ),
            &["kubectl get validatingwebhookconfigurations,mutatingwebhookconfigurations"],
        ),
        checklist_step(
            "Check aggregated APIs",
            &format!(
                "An unavailable aggregated API blocks namespace deletion.{}",
                counts.summary(&[("apiservices", "aggregated APIService")])
            ),
            &["kubectl get apiservices | grep -v True"],
        ),
    ]);
    if let Some(diff) = diff {
        steps.push(checklist_step(
            "List the nodes and volumes that were created or deleted after the recovery point",
            "Kubernetes no longer knows the created ones, and expects the deleted ones to exist.",
            &[diff],
        ));
    }
    steps.extend([
        checklist_step(
            "Compare the node list with the hosts that exist",
            &format!(
                "Nodes removed after the snapshot reappear, and their pods stay assigned to them. \
                 Nodes added after the snapshot must rejoin the cluster.{}",
                counts.summary(&[("nodes", "node"), ("node leases", "node lease")])
            ),
            &["kubectl get nodes -o wide", "kubectl delete node NAME"],
        ),
        checklist_step(
            "Check for pods on nodes that no longer exist",
            &format!(
                "Pods deleted or rescheduled after the snapshot still appear to be running on \
                 their previous nodes.{}",
                counts.summary(&[("pods", "pod")])
            ),
            &[
                "kubectl get pods -A -o wide --field-selector spec.nodeName=NAME",
                "kubectl delete pod -n NAMESPACE NAME --force --grace-period=0",
            ],
        ),
    ]);
    steps.extend(pod_network_step(&counts));
    steps.extend(jobs_step(&counts));
    steps.push(orphaned_infrastructure_step(&counts));
    steps.extend(housekeeping_steps(&counts));
    steps.extend(compaction_step(&counts));
    steps.push(events_step(&counts, keeps_leases));
    steps
}

fn pod_network_step(counts: &ObjectCounts<'_>) -> Option<CheckStep> {
    counts.may_have("address records").then(|| {
        checklist_step(
            "Check the pod network for duplicate addresses",
            "The address records of Calico and Cilium roll back, while running pods keep their \
             addresses. An address can then leak or be assigned twice. Delete the pods that share \
             one, except those on the host network. Calico also has `calicoctl ipam check`.",
            &["kubectl get pods -A -o wide --sort-by=.status.podIP"],
        )
    })
}

fn jobs_step(counts: &ObjectCounts<'_>) -> Option<CheckStep> {
    (counts.may_have("jobs") || counts.may_have("cronjobs")).then(|| {
        checklist_step(
            "Check for Jobs and CronJobs that must not run twice",
            &format!(
                "A Job that finished after the snapshot runs again, and a CronJob can repeat its \
                 last run.{}",
                counts.summary(&[("jobs", "Job"), ("cronjobs", "CronJob")])
            ),
            &["kubectl get jobs,cronjobs -A"],
        )
    })
}

fn orphaned_infrastructure_step(counts: &ObjectCounts<'_>) -> CheckStep {
    checklist_step(
        "Compare volumes and load balancers with your infrastructure provider",
        &format!(
            "Volumes and load balancers created after the snapshot are orphaned: Kubernetes \
             neither uses nor deletes them.{}",
            counts.summary(&[
                ("persistentvolumes", "PersistentVolume"),
                ("volumeattachments", "VolumeAttachment")
            ])
        ),
        &[
            "kubectl get persistentvolumes",
            "kubectl get volumeattachments",
            "kubectl get services -A | grep LoadBalancer",
        ],
    )
}

fn housekeeping_steps(counts: &ObjectCounts<'_>) -> [CheckStep; 3] {
    [
        checklist_step(
            "Check for expired bootstrap tokens and certificate signing requests",
            &format!(
                "These tokens and requests date from the time of the snapshot and may have \
                 expired.{}",
                counts.summary(&[
                    ("bootstrap tokens", "bootstrap token"),
                    ("certificatesigningrequests", "certificate signing request")
                ])
            ),
            &["kubeadm token list", "kubectl get certificatesigningrequests"],
        ),
        checklist_step(
            "Check that the kubernetes Service lists only running API servers",
            "The API server endpoint records were not restored. Each running API server registers \
             itself again.",
            &["kubectl get endpointslices -n default -l kubernetes.io/service-name=kubernetes"],
        ),
        checklist_step(
            "Check for stale API server identity leases",
            &format!(
                "Since Kubernetes 1.26, each API server has a Lease object. The lease of a server \
                 that no longer exists counts as active until it is garbage collected, an hour \
                 after its last renewal.{}",
                counts.summary(&[("API server leases", "API server lease")])
            ),
            &[
                "kubectl get leases -n kube-system \
                 -l apiserver.kubernetes.io/identity=kube-apiserver",
                "kubectl delete lease -n kube-system NAME",
            ],
        ),
    ]
}

/// Returns the step about `compact_rev_key`, unless the restored data lacks that key. In that case,
/// the API servers are not the ones that compact etcd.
fn compaction_step(counts: &ObjectCounts<'_>) -> Option<CheckStep> {
    counts.may_have(COMPACT_REV_KEY).then(|| {
        checklist_step(
            "Expect one failed compaction",
            "If compact_rev_key exists, it contains a revision from before the restore. The API \
             servers log an error at their next compaction, then recover automatically.",
            &["etcdctl get compact_rev_key"],
        )
    })
}

fn events_step(counts: &ObjectCounts<'_>, keeps_leases: bool) -> CheckStep {
    let events = if keeps_leases {
        "events expire an hour after etcd starts"
    } else {
        "events no longer have a lease, so they remain until you delete them"
    };
    checklist_step(
        "Review restored events and node leases",
        &format!(
            "Kubelets renew node leases within seconds, and {events}. To exclude events or node \
             leases, restore with --exclude-prefix /registry/events/ or --exclude-prefix \
             /registry/leases/kube-node-lease/.{}",
            counts.summary(&[("events", "event")])
        ),
        if keeps_leases { &[] } else { &["kubectl delete events --all --all-namespaces"] },
    )
}

fn encryption_keys_step(facts: Option<&KubernetesFacts>) -> CheckStep {
    let keys = facts.map(|facts| facts.encryption_keys.as_slice());
    let explanation = match keys {
        None => "Values that are encrypted at rest cannot be read without their keys. The restore \
            receipt lists the keys that are needed."
            .to_owned(),
        Some([]) => "No values are encrypted at rest.".to_owned(),
        Some(keys) => {
            let describe = |key: &EncryptionKey| {
                format!("{} {} ({})", key.provider, key.key, counted(key.values, "value"))
            };
            let keys: Vec<_> = keys.iter().map(describe).collect();
            format!(
                "The API servers cannot read the encrypted data without these keys, which are not \
                 stored in etcd: {}.",
                keys.join(", ")
            )
        }
    };
    checklist_step(
        "Put the encryption-at-rest keys in place before starting the API servers",
        &explanation,
        &["grep encryption-provider-config /etc/kubernetes/manifests/kube-apiserver.yaml"],
    )
}

fn restart_components_step(is_bumped: bool) -> CheckStep {
    let explanation = if is_bumped {
        "The caches of these components are newer than the restored data. The revision bump \
         invalidates their watches and forces a relist, but a restart guarantees a clean state."
    } else {
        "The caches of these components are newer than the restored data, and the revision was not \
         bumped. Until you restart the components, they act on stale objects and silently miss \
         updates."
    };
    checklist_step(
        "Restart API servers, controller managers, schedulers, kubelets and operators",
        explanation,
        &[
            // The kubelet restarts static pods automatically.
            "crictl ps -q --name 'kube-apiserver|kube-controller-manager|kube-scheduler' \
             | xargs -r crictl stop",
            "systemctl restart kubelet",
            "kubectl rollout restart deployment -n NAMESPACE OPERATOR",
        ],
    )
}

fn checklist_step(title: &str, explanation: &str, commands: &[&str]) -> CheckStep {
    CheckStep {
        title: title.to_owned(),
        why: explanation.to_owned(),
        commands: commands.iter().map(|&command| command.to_owned()).collect(),
    }
}

/// The object counts of the restored data, or `None` if they are not known yet.
struct ObjectCounts<'a>(Option<&'a KubernetesFacts>);

impl ObjectCounts<'_> {
    fn may_have(&self, name: &str) -> bool {
        self.0.is_none_or(|facts| facts.objects.contains_key(name))
    }

    /// Returns a sentence with the counts of `kinds`, to append to a step. Each kind is a pair of
    /// its name in the facts and the noun to display.
    fn summary(&self, kinds: &[(&str, &str)]) -> String {
        let Some(facts) = self.0 else { return String::new() };
        let describe = |(name, noun): &(&str, &str)| {
            counted(facts.objects.get(*name).copied().unwrap_or_default(), noun)
        };
        let counts: Vec<_> = kinds.iter().map(describe).collect();
        format!(" The restored data has {}.", counts.join(" and "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checklist_counts_live_keys() {
        let mut collector = ChecklistCounter::default();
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
            ("/registry/cronjobs/a/b", ""),
            ("/registry/crd.projectcalico.org/ipamblocks/b", ""),
        ] {
            collector.add_key(key.as_bytes(), value.as_bytes());
        }

        let facts = collector.finish();
        let objects: Vec<_> =
            facts.objects.iter().map(|(name, count)| (name.as_str(), *count)).collect();
        let expected = [
            ("API server leases", 1),
            ("address records", 1),
            ("apiservices", 2),
            ("bootstrap tokens", 1),
            ("compact_rev_key", 1),
            ("cronjobs", 1),
            ("node leases", 1),
            ("nodes", 2),
        ];
        assert_eq!(objects, expected);
        let keys: Vec<_> =
            facts.encryption_keys.iter().map(|key| (key.key.as_str(), key.values)).collect();
        assert_eq!(keys, [("key1", 2), ("key2", 1)]);

        let list = post_restore_checklist(Some(&facts), true, true, None);
        assert!(list[0].why.contains("cannot read") && list[0].why.contains("key1 (2 values)"));
        assert!(list.iter().any(|step| step.why.ends_with("2 nodes and 1 node lease.")));
        // A plan has the same steps in the same order.
        let titles =
            |list: &[CheckStep]| list.iter().map(|step| step.title.clone()).collect::<Vec<_>>();
        assert_eq!(titles(&list), titles(&post_restore_checklist(None, false, true, None)));
        assert!(post_restore_checklist(None, false, true, None)[1].why.contains("not bumped"));
    }

    #[test]
    fn steps_depend_on_the_restored_data() {
        let checklist_text = |facts: Option<&KubernetesFacts>, keeps_leases| {
            let steps = post_restore_checklist(facts, true, keeps_leases, None);
            steps.iter().map(|step| format!("{} {}\n", step.title, step.why)).collect::<String>()
        };
        let empty_facts = KubernetesFacts::default();
        for topic in ["compaction", "pod network", "CronJobs"] {
            assert!(!checklist_text(Some(&empty_facts), true).contains(topic));
            assert!(checklist_text(None, true).contains(topic));
        }
        assert!(checklist_text(None, true).contains("compact_rev_key"));
        assert!(checklist_text(Some(&empty_facts), true).contains("events expire"));
        assert!(checklist_text(Some(&empty_facts), false).contains("until you delete them"));
        assert!(checklist_text(Some(&empty_facts), true).contains("0 API server leases."));
    }

    #[test]
    fn number_of_encryption_keys_is_bounded() {
        let mut collector = ChecklistCounter::default();
        for number in 0..3 * MAX_ENCRYPTION_KEYS {
            collector.add_key(b"x", format!("k8s:enc:kms:v2:key-{number}:x").as_bytes());
        }
        assert_eq!(collector.finish().encryption_keys.len(), MAX_ENCRYPTION_KEYS);
    }
}
