//! Identifies the objects that Kubernetes manages, which `undelete` skips and `diff` omits unless
//! their kind is selected.

use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_restore_engine::kubernetes::facts::{Details, ObjectFacts};

/// Resources that record current activity, and would be stale if they were restored.
const TRANSIENT_RESOURCES: [&str; 4] = ["events", "ipaddresses", "leases", "volumeattachments"];

/// Resources whose objects are recreated automatically if they have a controller.
const DERIVED_RESOURCES: [&str; 6] = [
    "controllerrevisions",
    "csistoragecapacities",
    "endpointslices",
    "pods",
    "replicasets",
    "resourceslices",
];

/// The values of the `endpointslice.kubernetes.io/managed-by` label for the built-in controllers.
const ENDPOINT_SLICE_CONTROLLERS: [&str; 2] =
    ["endpointslice-controller.k8s.io", "endpointslicemirroring-controller.k8s.io"];

/// Returns `true` if Kubernetes manages the object. Related objects are not considered. `decode` is
/// called only if the key is not enough to decide.
pub(crate) fn is_managed_by_kubernetes(
    name: &ObjectKey<'_>,
    decode: impl FnOnce() -> Option<ObjectFacts>,
) -> bool {
    if name.group.is_some() {
        return false;
    }

    let is_api_server_endpoint = matches!(name.resource, "endpoints" | "endpointslices")
        && (name.namespace, name.name) == (Some("default"), "kubernetes");
    if is_api_server_endpoint || TRANSIENT_RESOURCES.contains(&name.resource) {
        return true;
    }
    if !DERIVED_RESOURCES.contains(&name.resource) {
        return false;
    }

    decode().is_some_and(|facts| match &facts.details {
        Details::EndpointSlice(manager) if !manager.is_empty() => {
            ENDPOINT_SLICE_CONTROLLERS.contains(&manager.as_str())
        }
        _ => facts.owners.iter().any(|owner| owner.is_controller),
    })
}

/// Returns `true` if objects of this kind usually have a controller.
pub(crate) fn usually_has_controller(name: &ObjectKey<'_>) -> bool {
    name.group.is_none()
        && (DERIVED_RESOURCES.contains(&name.resource) || name.resource == "endpoints")
}
