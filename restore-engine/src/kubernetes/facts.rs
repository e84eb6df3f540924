//! Decodes the fields of an object that determine how controllers react when it is written.

use chrono::{DateTime, Utc};

use super::message::FieldValue;
use super::{Object, ObjectKey, Owner};

/// The decoded fields of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObjectFacts {
    /// The API version in which the object is stored, such as `apps/v1`.
    pub api_version: String,
    /// The object's kind, such as `Deployment`.
    pub kind: String,
    /// The object's UID.
    pub uid: String,
    /// Whether the object has a `deletionTimestamp`.
    pub is_terminating: bool,
    /// The object's owner references.
    pub owners: Vec<Owner>,
    /// The fields that are specific to the object's kind.
    pub details: Details,
}

/// A reference to a namespaced object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reference {
    /// The namespace of the referenced object.
    pub namespace: String,
    /// The name of the referenced object.
    pub name: String,
    /// The UID; empty if the reference has none.
    pub uid: String,
}

/// The fields that are specific to a kind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Details {
    /// A kind for which no additional fields are decoded.
    #[default]
    None,
    /// A PersistentVolume.
    Volume(Volume),
    /// A PersistentVolumeClaim.
    Claim {
        /// The name of the bound PersistentVolume, or empty if the claim is unbound.
        volume: String,
        /// The claim's phase: `Pending`, `Bound` or `Lost`.
        phase: String,
    },
    /// A Service.
    Service(Service),
    /// A service account token Secret, with a reference to its ServiceAccount.
    Token(Reference),
    /// A Job.
    Job {
        /// Whether the Job has the condition `Complete` or `Failed`.
        is_finished: bool,
    },
    /// A CronJob.
    CronJob {
        /// The value of `spec.suspend`.
        is_suspended: bool,
    },
    /// A pod.
    Pod {
        /// Whether the pod's phase is `Succeeded` or `Failed`.
        is_finished: bool,
    },
    /// A StatefulSet, with the names of its volume claim templates.
    StatefulSet(Vec<String>),
    /// A CustomResourceDefinition.
    Definition(Definition),
    /// An IPAddress, with the object that it is allocated to.
    IpAddress(Reference),
    /// A ServiceCIDR or an allocation bitmap, with its ranges.
    Ranges(Vec<String>),
    /// A webhook configuration or an APIService, with the Services that must be available for
    /// requests to succeed.
    Backends(Vec<Reference>),
    /// A Node, with its pod CIDRs.
    Node(Vec<String>),
    /// A Lease, with the identity of its holder.
    Lease(String),
}

/// The fields that determine whether Kubernetes starts a one-time task for a restored object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Task {
    /// A pod with the restart policy `Never` or `OnFailure`.
    Once,
    /// A CronJob.
    Scheduled(CronSchedule),
}

/// The schedule of a CronJob.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CronSchedule {
    /// The value of `spec.schedule`.
    pub expression: String,
    /// The value of `spec.timeZone`, or empty if the controller manager's time zone applies.
    pub time_zone: String,
    /// The number of seconds after which a missed run is no longer started.
    pub starting_deadline_seconds: Option<u64>,
    /// The time of the last run that the status records, or else the creation time.
    pub last_scheduled: Option<DateTime<Utc>>,
}

/// The fields of a PersistentVolume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Volume {
    /// The claim that the volume is bound to (`spec.claimRef`), if any.
    pub claim: Option<Reference>,
    /// The reclaim policy: `Retain`, `Delete` or `Recycle`.
    pub reclaim_policy: String,
    /// The value of `status.phase`.
    pub phase: String,
}

impl Volume {
    /// Returns `true` if Kubernetes erases the volume's data once its claim is deleted.
    #[must_use]
    pub fn is_erased_on_release(&self) -> bool {
        matches!(&*self.reclaim_policy, "Delete" | "Recycle")
    }
}

/// The fields of a Service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Service {
    /// The Service's ClusterIPs. The list is empty for a headless Service.
    pub cluster_ips: Vec<std::net::IpAddr>,
    /// The Service's node ports, including `healthCheckNodePort`.
    pub node_ports: Vec<u64>,
    /// Whether the endpoints controller manages the Service's Endpoints.
    pub has_managed_endpoints: bool,
}

/// The fields of a CustomResourceDefinition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Definition {
    /// The kind of the custom resource (`spec.names.kind`).
    pub kind: String,
    /// The scope of the custom resource: `Namespaced` or `Cluster`.
    pub scope: String,
    /// The version names in `spec.versions`.
    pub versions: Vec<String>,
    /// The versions in which objects may be stored (`status.storedVersions`).
    pub stored_versions: Vec<String>,
}

impl Object<'_> {
    /// Returns the facts of the object, or `None` unless it has a key of Kubernetes and a known
    /// encoding.
    #[must_use]
    pub fn facts(&self) -> Option<ObjectFacts> {
        let name = self.name()?;
        let [api_version, kind] = self.type_meta()?.map(FieldValue::text);
        let metadata = self.metadata();
        Some(ObjectFacts {
            api_version,
            kind,
            uid: metadata.uid.clone(),
            is_terminating: metadata.is_being_deleted(),
            owners: metadata.owners.clone(),
            details: decode_kind_details(&name, self.root()?),
        })
    }

    /// Returns the task of a CronJob, or of a pod that runs to completion.
    #[must_use]
    pub fn task(&self) -> Option<Task> {
        let name = self.name()?;
        if name.group.is_some() || !matches!(name.resource, "cronjobs" | "pods") {
            return None;
        }
        let object = self.root()?;
        let spec = object.get("spec");
        if name.resource == "pods" {
            let policy = spec.get("restartPolicy").bytes();
            return matches!(policy, b"Never" | b"OnFailure").then_some(Task::Once);
        }

        let deadline = spec.get("startingDeadlineSeconds");
        let last_run = object.get("status").get("lastScheduleTime").time();
        let created = object.get("metadata").get("creationTimestamp").time();
        Some(Task::Scheduled(CronSchedule {
            expression: spec.get("schedule").text(),
            time_zone: spec.get("timeZone").text(),
            starting_deadline_seconds: deadline.is_present().then(|| deadline.number()),
            last_scheduled: last_run.or(created),
        }))
    }

    /// Returns the time at which a Lease was last renewed, and its duration in seconds.
    #[must_use]
    pub fn lease_term(&self) -> Option<(DateTime<Utc>, u64)> {
        let spec = self.root()?.get("spec");
        Some((spec.get("renewTime").time()?, spec.get("leaseDurationSeconds").number()))
    }

    /// Returns the claim that a PersistentVolume is or was bound to.
    #[must_use]
    pub fn bound_claim(&self) -> Option<Reference> {
        let name = self.name()?;
        if (name.group, name.resource) != (None, "persistentvolumes") {
            return None;
        }
        decode_object_reference(self.root()?.get("spec").get("claimRef"))
    }
}

fn decode_kind_details(key: &ObjectKey<'_>, object: FieldValue<'_>) -> Details {
    let metadata = object.get("metadata");
    let spec = object.get("spec");
    let status = object.get("status");
    let phase = || status.get("phase").text();

    match (key.group, key.resource) {
        (None, "persistentvolumes") => Details::Volume(Volume {
            claim: decode_object_reference(spec.get("claimRef")),
            reclaim_policy: spec.get("persistentVolumeReclaimPolicy").text(),
            phase: phase(),
        }),
        (None, "persistentvolumeclaims") => {
            Details::Claim { volume: spec.get("volumeName").text(), phase: phase() }
        }
        (None, "services") => Details::Service(decode_service(spec)),
        (None, "secrets")
            if object.get("type").bytes() == b"kubernetes.io/service-account-token" =>
        {
            Details::Token(Reference {
                namespace: key.namespace.unwrap_or_default().to_owned(),
                name: metadata.map_text("annotations", "kubernetes.io/service-account.name"),
                uid: metadata.map_text("annotations", "kubernetes.io/service-account.uid"),
            })
        }
        (None, "jobs") => {
            Details::Job { is_finished: status.list_items("conditions").any(is_terminal_condition) }
        }
        (None, "cronjobs") => Details::CronJob { is_suspended: spec.get("suspend").is_true() },
        (None, "pods") => Details::Pod { is_finished: matches!(&*phase(), "Succeeded" | "Failed") },
        (None, "statefulsets") => {
            let name = |template: FieldValue<'_>| template.get("metadata").get("name").text();
            Details::StatefulSet(spec.list_items("volumeClaimTemplates").map(name).collect())
        }
        (None, "ipaddresses") => {
            Details::IpAddress(decode_object_reference(spec.get("parentRef")).unwrap_or_default())
        }
        (None, "servicecidrs") => {
            Details::Ranges(spec.list_items("cidrs").map(FieldValue::text).collect())
        }
        (None, "nodes") => Details::Node(decode_pod_cidrs(spec)),
        (None, "leases") => Details::Lease(spec.get("holderIdentity").text()),
        (None, "ranges") => Details::Ranges(vec![object.get("range").text()]),
        (None, "validatingwebhookconfigurations" | "mutatingwebhookconfigurations") => {
            Details::Backends(
                object.list_items("webhooks").filter_map(required_webhook_service).collect(),
            )
        }
        (Some("apiregistration.k8s.io"), "apiservices") => {
            Details::Backends(Vec::from_iter(decode_object_reference(spec.get("service"))))
        }
        _ if key.is_definition() => Details::Definition(Definition {
            kind: spec.get("names").get("kind").text(),
            scope: spec.get("scope").text(),
            versions: spec
                .list_items("versions")
                .map(|version| version.get("name").text())
                .collect(),
            stored_versions: status.list_items("storedVersions").map(FieldValue::text).collect(),
        }),
        _ => Details::None,
    }
}

/// Decodes an object reference. Not every type of reference has a UID.
fn decode_object_reference(reference: FieldValue<'_>) -> Option<Reference> {
    if !reference.is_present() {
        return None;
    }
    Some(Reference {
        namespace: reference.get("namespace").text(),
        name: reference.get("name").text(),
        uid: reference.get("uid").text(),
    })
}

fn decode_service(spec: FieldValue<'_>) -> Service {
    let addresses = spec.list_items("clusterIPs").chain([spec.get("clusterIP")]);
    let mut cluster_ips: Vec<_> = addresses.filter_map(|ip| ip.text().parse().ok()).collect();
    cluster_ips.sort_unstable();
    cluster_ips.dedup();

    let ports = spec.list_items("ports").map(|port| port.get("nodePort"));
    let ports = ports.chain([spec.get("healthCheckNodePort")]).map(FieldValue::number);
    let mut node_ports: Vec<_> = ports.filter(|port| *port != 0).collect();
    node_ports.sort_unstable();
    node_ports.dedup();

    let has_selector = spec.map_entries("selector").next().is_some();
    let is_alias = spec.get("type").bytes() == b"ExternalName";
    Service { cluster_ips, node_ports, has_managed_endpoints: has_selector && !is_alias }
}

fn decode_pod_cidrs(spec: FieldValue<'_>) -> Vec<String> {
    // `podCIDR` repeats the first of the `podCIDRs`, which has one entry for each IP family.
    let cidrs = spec.list_items("podCIDRs").take(2).chain([spec.get("podCIDR")]);
    let mut cidrs: Vec<_> = cidrs.map(FieldValue::text).filter(|cidr| !cidr.is_empty()).collect();
    cidrs.sort_unstable();
    cidrs.dedup();
    cidrs
}

fn is_terminal_condition(condition: FieldValue<'_>) -> bool {
    matches!(condition.get("type").bytes(), b"Complete" | b"Failed")
        && condition.get("status").bytes() == b"True"
}

/// Returns the Service that a webhook calls, unless the webhook's failures are ignored.
fn required_webhook_service(webhook: FieldValue<'_>) -> Option<Reference> {
    let service = webhook.get("clientConfig").get("service");
    decode_object_reference(service).filter(|_| webhook.get("failurePolicy").bytes() != b"Ignore")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::kubernetes::message::encode::{self, message};

    fn decode(path: &str, value: &[u8]) -> Option<ObjectFacts> {
        Object::plain(format!("/registry/{path}").as_bytes(), value).facts()
    }

    /// Wraps an object in the envelope of the kind that is stored under `path`, without a version.
    fn envelope(path: &str, object: &[u8]) -> Vec<u8> {
        let kind = match path.trim_start_matches("/registry/").split('/').next().unwrap() {
            "cronjobs" => "CronJob",
            "jobs" => "Job",
            "leases" => "Lease",
            "minions" => "Node",
            "persistentvolumes" => "PersistentVolume",
            "pods" => "Pod",
            "secrets" => "Secret",
            "services" => "Service",
            _ => "Unknown",
        };
        encode::envelope("", kind, object)
    }

    #[test]
    fn protobuf_and_json_yield_the_same_facts() {
        let owner =
            [&*message(&[(1, b"Job"), (3, b"j"), (4, b"o"), (5, b"batch/v1")]), b"\x30\x01"];
        let claim = message(&[(2, b"shop"), (3, b"data"), (4, b"c")]);
        let service = message(&[(1, b"\x28\x07"), (2, b"\x0a\x01a"), (18, b"fd00::1")]);
        let account = message(&[(1, b"kubernetes.io/service-account.name"), (2, b"robot")]);
        let cases = [
            (
                "routes/a/b",
                message(&[(1, &message(&[(5, b"u"), (9, b""), (13, &owner.concat())]))]),
                json!({"metadata": {"uid": "u", "deletionTimestamp": "t", "ownerReferences": [{
                    "apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "o",
                    "controller": true}]}}),
            ),
            (
                "persistentvolumes/v",
                message(&[(2, &message(&[(4, &claim), (5, b"Delete")])), (3, b"\x0a\x05Bound")]),
                json!({"status": {"phase": "Bound"}, "spec": {
                    "claimRef": {"namespace": "shop", "name": "data", "uid": "c"},
                    "persistentVolumeReclaimPolicy": "Delete"}}),
            ),
            (
                "services/specs/a/b",
                message(&[(2, &[&*service, b"\x60\x09"].concat())]),
                json!({"spec": {"ports": [{"nodePort": 7}], "healthCheckNodePort": 9,
                    "selector": {"a": ""}, "clusterIPs": ["fd00:0::1"]}}),
            ),
            (
                "secrets/a/b",
                message(&[
                    (1, &message(&[(12, &account)])),
                    (3, b"kubernetes.io/service-account-token"),
                ]),
                json!({"type": "kubernetes.io/service-account-token",
                    "metadata": {"annotations": {"kubernetes.io/service-account.name": "robot"}}}),
            ),
            (
                "minions/n",
                message(&[(2, &message(&[(1, b"a"), (7, b"a"), (7, b"b")]))]),
                json!({"spec": {"podCIDRs": ["a", "b"]}}),
            ),
            (
                "leases/a/b",
                message(&[(2, &message(&[(1, b"cp1")]))]),
                json!({"spec": {"holderIdentity": "cp1"}}),
            ),
        ];
        for (path, protobuf, json) in cases {
            let facts = decode(path, &envelope(path, &protobuf)).unwrap();
            let facts = ObjectFacts { kind: String::new(), ..facts };
            assert_ne!(Some(&facts), decode(path, b"{}").as_ref(), "{path}");
            assert_eq!(Some(facts), decode(path, json.to_string().as_bytes()), "{path}");
        }
    }

    #[test]
    fn protobuf_and_json_yield_the_same_task() {
        let spec = [&*message(&[(1, b"@daily"), (8, b"UTC")]), b"\x10\x05"].concat();
        let schedule = CronSchedule {
            expression: "@daily".into(),
            time_zone: "UTC".into(),
            starting_deadline_seconds: Some(5),
            last_scheduled: DateTime::from_timestamp(9, 0),
        };
        let never_run =
            CronSchedule { last_scheduled: schedule.last_scheduled, ..CronSchedule::default() };
        let cases = [
            (
                "/registry/cronjobs/a/b",
                message(&[(2, &spec), (3, &message(&[(4, b"\x08\x09")]))]),
                json!({"status": {"lastScheduleTime": "1970-01-01T00:00:09Z"}, "spec": {
                    "schedule": "@daily", "timeZone": "UTC", "startingDeadlineSeconds": 5}}),
                Some(Task::Scheduled(schedule)),
            ),
            (
                "/registry/cronjobs/a/b",
                message(&[(1, &message(&[(8, b"\x08\x09")]))]),
                json!({"metadata": {"creationTimestamp": "1970-01-01T00:00:09Z"}}),
                Some(Task::Scheduled(never_run)),
            ),
            (
                "/registry/pods/a/b",
                message(&[(2, &message(&[(3, b"Never")]))]),
                json!({"spec": {"restartPolicy": "OnFailure"}}),
                Some(Task::Once),
            ),
            (
                "/registry/pods/a/b",
                message(&[(2, &message(&[(3, b"Always")]))]),
                json!({"spec": {}}),
                None,
            ),
        ];
        for (path, protobuf, json, expected) in cases {
            for value in [envelope(path, &protobuf), json.to_string().into_bytes()] {
                assert_eq!(Object::plain(path.as_bytes(), &value).task(), expected);
            }
        }
    }

    proptest! {
        #[test]
        fn arbitrary_objects_do_not_panic(spec: Vec<u8>, metadata: Vec<u8>) {
            let object = message(&[(1, &metadata), (2, &spec), (3, &spec)]);
            for path in ["services/specs/a/b", "persistentvolumes/v", "jobs/a/b", "secrets/a/b"] {
                let facts = decode(path, &envelope(path, &object)).unwrap();
                prop_assert!(facts.owners.len() <= 64);
            }
        }
    }
}
