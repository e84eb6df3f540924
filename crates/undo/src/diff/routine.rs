//! Recognizes the keys that change without anyone's request, which `undelete` skips too.

use etcdr_restore_engine::kubernetes::{KeyState, Object, Role};
use serde_json::Value;

use super::content::Content;

/// Returns `true` if Kubernetes manages this version of a key, or if it has a lease.
pub(super) fn is_routine(state: &KeyState, object: &Object<'_>, content: &Content) -> bool {
    if state.has_lease || Role::of(&state.key).is_noise() {
        return true;
    }
    match (object.name(), content) {
        (Some(name), Content::Object(json))
            if (name.group, name.resource) == (None, "endpoints") =>
        {
            has_mark_of_endpoints_controller(&json["metadata"])
        }
        _ => object.is_managed(),
    }
}

/// Endpoints have no owner. The controller sets the label since Kubernetes 1.33.
fn has_mark_of_endpoints_controller(metadata: &Value) -> bool {
    metadata["labels"]["endpoints.kubernetes.io/managed-by"] == "endpoint-controller"
        || metadata["annotations"]["endpoints.kubernetes.io/last-change-trigger-time"].is_string()
}
