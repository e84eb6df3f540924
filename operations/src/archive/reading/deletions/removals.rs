//! Follows each key from the request to delete it to its removal from etcd.

use std::collections::BTreeMap;

use chrono::TimeDelta;
use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_schemas::report::KeyChange;

/// Resources that controllers, expiring leases and finished jobs delete in a healthy cluster.
const ROUTINELY_DELETED_RESOURCES: [&str; 19] = [
    "certificatesigningrequests",
    "ciliumendpoints.cilium.io",
    "ciliumidentities.cilium.io",
    "controllerrevisions",
    "csistoragecapacities",
    "endpoints",
    "endpointslices",
    "events",
    "ipaddresses",
    "ipamhandles.crd.projectcalico.org",
    "jobs",
    "leases",
    "masterleases",
    "peerserverleases",
    "pods",
    "replicasets",
    "resourceclaims",
    "resourceslices",
    "volumeattachments",
];

/// The longest pause within the deletion of a namespace: twice the default grace period of a pod.
const MAX_NAMESPACE_DELETION_PAUSE: TimeDelta = TimeDelta::seconds(60);

/// The deletion of one key.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeyRemoval<'h> {
    /// The Kubernetes object, or `None` if the key is not an object key.
    pub(super) object: Option<ObjectKey<'h>>,
    /// The update that set the deletion timestamp, or else the removal itself.
    pub(super) first_change: &'h KeyChange,
    /// The change that removed the key, or `None` for a namespace or CustomResourceDefinition that
    /// is still terminating.
    pub(super) final_change: Option<&'h KeyChange>,
    key: &'h str,
}

impl<'h> KeyRemoval<'h> {
    fn new(start: &'h KeyChange, end: Option<&'h KeyChange>) -> Self {
        let key = end.unwrap_or(start).key.as_str();
        Self {
            object: ObjectKey::parse(key.as_bytes()),
            first_change: start,
            final_change: end,
            key,
        }
    }

    pub(super) const fn key(&self) -> &'h str {
        self.key
    }

    /// Returns the namespace of the object. A Namespace belongs to itself.
    pub(super) fn namespace(&self) -> Option<&'h str> {
        namespace_of(&self.object?)
    }

    pub(super) fn is_namespace(&self) -> bool {
        self.object.is_some_and(|object| object.is_namespace())
    }

    /// Returns `true` if deleting this object makes Kubernetes delete other objects.
    pub(super) fn cascades_to_other_objects(&self) -> bool {
        self.object.is_some_and(|object| object.is_namespace() || object.is_definition())
    }
}

/// Returns the removals in one timeline, in the order in which they started.
pub(super) fn find_key_removals(changes: &[KeyChange]) -> Vec<KeyRemoval<'_>> {
    let mut terminating: BTreeMap<&str, &KeyChange> = BTreeMap::new();
    let mut unmarked = NamespaceDeletionTracker::default();
    let mut removals = Vec::new();
    for change in changes {
        let inferred_start = unmarked.observe_change(change);
        if change.deleted {
            let start = terminating.remove(change.key.as_str()).or(inferred_start);
            removals.push(KeyRemoval::new(start.unwrap_or(change), Some(change)));
        } else if change.deleting {
            terminating.entry(&change.key).or_insert(change);
        } else {
            terminating.remove(change.key.as_str());
        }
    }

    // A namespace that is stuck on a finalizer has already lost everything else.
    let unfinished = terminating.into_values().map(|start| KeyRemoval::new(start, None));
    removals.extend(unfinished.filter(KeyRemoval::cascades_to_other_objects));
    removals.sort_by_key(|removal| {
        (removal.first_change.revision, !removal.cascades_to_other_objects())
    });
    removals
}

/// Infers where the deletion of a namespace began if its deletion timestamp is unreadable, as with
/// encryption at rest: at the first of its updates and deletions that follow without a long pause.
#[derive(Default)]
struct NamespaceDeletionTracker<'h> {
    /// For each namespace, the first and last change of its current run of closely spaced changes.
    change_bursts: BTreeMap<&'h str, (&'h KeyChange, &'h KeyChange)>,
}

impl<'h> NamespaceDeletionTracker<'h> {
    /// Adds `change` to its namespace's run. If `change` removes the namespace, returns the first
    /// change of that run.
    fn observe_change(&mut self, change: &'h KeyChange) -> Option<&'h KeyChange> {
        let object = ObjectKey::parse(change.key.as_bytes())?;
        let namespace = namespace_of(&object)?;
        let is_update = object.is_namespace() && change.version > 1;
        if !is_update && (!change.deleted || is_routinely_deleted(&change.key)) {
            return None;
        }

        let run = self.change_bursts.remove(namespace);
        let run = run.filter(|(_, last)| change.at - last.at <= MAX_NAMESPACE_DELETION_PAUSE);
        let first = run.map_or(change, |(first, _)| first);
        if object.is_namespace() && change.deleted {
            return Some(first);
        }
        self.change_bursts.insert(namespace, (first, change));
        None
    }
}

fn namespace_of<'k>(object: &ObjectKey<'k>) -> Option<&'k str> {
    if object.is_namespace() { Some(object.name) } else { object.namespace }
}

/// Returns `true` if a healthy cluster routinely deletes keys like this one.
pub(crate) fn is_routinely_deleted(key: &str) -> bool {
    ObjectKey::parse(key.as_bytes()).is_some_and(|object| {
        let is_token = (object.resource, object.namespace) == ("secrets", Some("kube-system"))
            && object.name.starts_with("bootstrap-token-");
        is_token || ROUTINELY_DELETED_RESOURCES.contains(&object.full_resource().as_str())
    })
}

/// Returns `true` if a change can be part of a mass deletion.
pub(super) fn can_belong_to_mass_deletion(change: &KeyChange) -> bool {
    if change.deleted || change.deleting {
        return !is_routinely_deleted(&change.key);
    }
    ObjectKey::parse(change.key.as_bytes()).is_some_and(|object| object.is_namespace())
}
