//! Recognizes the keys that change without anyone's request, which `undelete` skips too.

use etcdr_restore_engine::kubernetes::facts::ObjectFacts;
use etcdr_restore_engine::kubernetes::{KeyState, ObjectKey, is_internal};
use serde_json::{Value, json};

use super::content::Content;
use crate::support::managed::is_managed_by_kubernetes;

/// Returns `true` if the key is routine whatever its value is.
pub(super) fn is_routine_key(key: &[u8]) -> bool {
    is_internal(key)
        || ObjectKey::parse(key).is_some_and(|name| is_managed_by_kubernetes(&name, || None))
}

/// Returns `true` if Kubernetes manages this version of a key, or if it has a lease.
pub(super) fn is_routine(state: &KeyState, content: &Content) -> bool {
    if state.has_lease || is_routine_key(&state.key) {
        return true;
    }
    let (Some(name), Content::Object(object)) = (ObjectKey::parse(&state.key), content) else {
        return false;
    };

    let metadata = &object["metadata"];
    if (name.group, name.resource) == (None, "endpoints") {
        return has_mark_of_endpoints_controller(metadata);
    }
    let facts = || ObjectFacts::decode(&name, json!({"metadata": metadata}).to_string().as_bytes());
    is_managed_by_kubernetes(&name, facts)
}

/// Endpoints have no owner. The controller sets the label since Kubernetes 1.33.
fn has_mark_of_endpoints_controller(metadata: &Value) -> bool {
    metadata["labels"]["endpoints.kubernetes.io/managed-by"] == "endpoint-controller"
        || metadata["annotations"]["endpoints.kubernetes.io/last-change-trigger-time"].is_string()
}
