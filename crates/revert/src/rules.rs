//! Chooses the objects of a revert, and the advice for those that another tool must take back.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::history::{History, Intent};
use crate::object_id::ObjectId;
use crate::writers::Writers;

/// What has happened between two recovery points.
#[derive(Debug, Clone)]
pub struct Request {
    /// The selected objects that differ.
    pub selected: Vec<History>,
    /// The other namespaces, CRDs, claims, volumes and records of Helm that differ.
    pub related: Vec<History>,
    /// The UIDs that each namespace has at either point.
    pub namespace_uids: BTreeMap<String, BTreeSet<String>>,
    /// The writers whose changes are taken back.
    pub writers: Writers,
    /// Whether the selection names kinds or objects, which allows the dangerous steps.
    pub names_kinds: bool,
}

/// What the operator must do, or should be aware of, beside the revert.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Advice {
    /// These are missing, and come back only through `undelete`.
    Undelete(Vec<ObjectId>),
    /// Helm has changed a release, and must take that back itself.
    Helm {
        /// The last record that it has created.
        record: ObjectId,
        /// The revision that was deployed before, unless there is none or a later one.
        previous: Option<u64>,
    },
    /// The object was skipped, because the selection does not name its kind.
    NameKind(ObjectId),
    /// The stored value of the object cannot be read.
    Unreadable(ObjectId),
    /// This Argo CD application would put the change back.
    ArgoCd(String),
    /// This Flux object would put the change back.
    Flux {
        /// The kind, as `flux suspend` names it.
        kind: &'static str,
        /// The namespace.
        namespace: String,
        /// The name.
        name: String,
    },
}

/// An object with selected writes.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    pub(crate) id: ObjectId,
    pub(crate) intent: Intent,
    /// The object at the first point, or null.
    pub(crate) first: Value,
    /// The fields that another writer has changed between a selected write and the second point.
    pub(crate) conflicts: Vec<String>,
}

/// The result of the rules that need no cluster.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) all: Vec<Change>,
    /// The containers that were deleted, whoever created them, each with its API version.
    pub(crate) deleted_containers: Vec<(ObjectId, String)>,
    /// The number of objects with writes that are not selected, by manager.
    pub(crate) left_out: BTreeMap<String, u64>,
    pub(crate) advice: BTreeSet<Advice>,
}

/// The namespace and the name of a Helm release.
type Release = (String, String);

impl Changes {
    pub(crate) fn of(selected: Vec<History>, related: &[History], writers: &Writers) -> Self {
        let mut changes = Self::default();
        let releases = changed_releases(selected.iter().chain(related));
        for history in selected.iter().chain(related) {
            if history.id.is_container() && history.is_deleted() && !belongs_to_pod(history) {
                let version = history.last_object().and_then(|last| last["apiVersion"].as_str());
                let version = version.unwrap_or("v1").to_owned();
                changes.deleted_containers.push((history.id.clone(), version));
            }
        }

        for mut history in selected {
            if let Some(advice) = release_of(&history).and_then(|release| releases.get(&release)) {
                changes.advice.insert(advice.clone());
                continue;
            }

            let intent = history.intent(writers);
            for manager in &history.left_out {
                *changes.left_out.entry(manager.clone()).or_default() += 1;
            }
            let Some((intent, conflicts)) = intent else { continue };
            changes.advice.extend(history.last_object().and_then(gitops_advice));
            let first = history.first_object().cloned().unwrap_or_default();
            changes.all.push(Change { id: history.id, intent, first, conflicts });
        }
        changes
    }
}

/// Returns `true` for the claim of an ephemeral volume, which goes with its pod.
fn belongs_to_pod(history: &History) -> bool {
    let owners =
        history.last_object().and_then(|last| last["metadata"]["ownerReferences"].as_array());
    owners.into_iter().flatten().any(|owner| owner["kind"] == "Pod")
}

/// Returns the advice for each release of which a record was created.
fn changed_releases<'h>(histories: impl Iterator<Item = &'h History>) -> BTreeMap<Release, Advice> {
    let mut created: BTreeMap<Release, (u64, &ObjectId)> = BTreeMap::new();
    let mut deployed = BTreeMap::new();
    for history in histories {
        let Some(record) = history.id.helm_record() else { continue };
        let release = (record.namespace.to_owned(), record.release.to_owned());
        let status = history.first_object().map(|first| &first["metadata"]["labels"]["status"]);
        if history.is_created() {
            let last = created.entry(release).or_insert((record.revision, &history.id));
            *last = (*last).max((record.revision, &history.id));
        } else if status.is_some_and(|status| status == "deployed") {
            deployed.insert(release, record.revision);
        }
    }

    let mut advice = BTreeMap::new();
    for (release, (_, record)) in created {
        let previous = deployed.get(&release).copied();
        advice.insert(release, Advice::Helm { record: record.clone(), previous });
    }
    advice
}

/// Returns the release whose record or object this is.
fn release_of(history: &History) -> Option<Release> {
    if let Some(record) = history.id.helm_record() {
        return Some((record.namespace.to_owned(), record.release.to_owned()));
    }
    let annotations = &history.last_object()?["metadata"]["annotations"];
    let namespace = annotations["meta.helm.sh/release-namespace"].as_str()?;
    Some((namespace.to_owned(), annotations["meta.helm.sh/release-name"].as_str()?.to_owned()))
}

/// Returns the GitOps application that tracks an object.
fn gitops_advice(object: &Value) -> Option<Advice> {
    let (labels, annotations) = (&object["metadata"]["labels"], &object["metadata"]["annotations"]);
    if let Some(id) = annotations["argocd.argoproj.io/tracking-id"].as_str() {
        // An application outside Argo CD's own namespace is written as `NAMESPACE_NAME`.
        return Some(Advice::ArgoCd(id.split(':').next()?.replacen('_', "/", 1)));
    }
    let has_argo_entry = crate::owners::managed_fields(object)
        .iter()
        .any(|entry| entry["manager"] == "argocd-controller");
    if has_argo_entry && let Some(name) = labels["app.kubernetes.io/instance"].as_str() {
        return Some(Advice::ArgoCd(name.to_owned()));
    }

    for (kind, group) in [("kustomization", "kustomize"), ("helmrelease", "helm")] {
        let label = |name: &str| labels[format!("{group}.toolkit.fluxcd.io/{name}")].as_str();
        if let (Some(namespace), Some(name)) = (label("namespace"), label("name")) {
            return Some(Advice::Flux { kind, namespace: namespace.into(), name: name.into() });
        }
    }
    None
}

/// Returns `true` if an object that is created could need the deleted `container`. A StatefulSet
/// would otherwise get empty claims in place of its own.
pub(crate) fn may_need(created: &ObjectId, container: &ObjectId) -> bool {
    if container.is("namespaces") {
        return created.namespace.as_ref() == Some(&container.name);
    }
    if container.is("customresourcedefinitions") {
        return created.kind() == container.name;
    }
    container.is("persistentvolumeclaims") && created.namespace == container.namespace
}
