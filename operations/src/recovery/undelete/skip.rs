//! Decides which objects a request for a namespace or a wide prefix leaves to their controllers.

use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_restore_engine::kubernetes::facts::{Details, ObjectFacts};

/// Records of current activity, which would be stale.
const TRANSIENT: [&str; 4] = ["events", "ipaddresses", "leases", "volumeattachments"];

/// Kinds whose objects are recreated if they have a controller.
const DERIVED: [&str; 6] = [
    "controllerrevisions",
    "csistoragecapacities",
    "endpointslices",
    "pods",
    "replicasets",
    "resourceslices",
];

/// Values of the label `endpointslice.kubernetes.io/managed-by`.
const SLICE_CONTROLLERS: [&str; 2] =
    ["endpointslice-controller.k8s.io", "endpointslicemirroring-controller.k8s.io"];

/// Returns whether Kubernetes manages an object, judging by the object alone. `decode` is called
/// only if the kind does not decide.
pub(super) fn is_managed(
    name: &ObjectKey<'_>,
    decode: impl FnOnce() -> Option<ObjectFacts>,
) -> bool {
    if name.group.is_some() {
        return false;
    }
    let is_api_server_endpoint = matches!(name.resource, "endpoints" | "endpointslices")
        && (name.namespace, name.name) == (Some("default"), "kubernetes");
    if is_api_server_endpoint || TRANSIENT.contains(&name.resource) {
        return true;
    }
    if !DERIVED.contains(&name.resource) {
        return false;
    }

    decode().is_some_and(|facts| match &facts.details {
        Details::EndpointSlice(manager) if !manager.is_empty() => {
            SLICE_CONTROLLERS.contains(&manager.as_str())
        }
        _ => facts.owners.iter().any(|owner| owner.is_controller),
    })
}

/// Returns whether objects of this kind usually have a controller.
pub(super) fn is_usually_managed(name: &ObjectKey<'_>) -> bool {
    name.group.is_none() && (DERIVED.contains(&name.resource) || name.resource == "endpoints")
}
