//! The view of an object: the fields that a revert may change.

use serde_json::{Map, Value, json};

/// The annotations in which Kubernetes counts the changes of a pod template.
pub const COUNTER_ANNOTATIONS: [&str; 2] =
    ["deployment.kubernetes.io/revision", "deprecated.daemonset.template.generation"];
/// The annotation in which `kubectl apply` keeps a copy of the manifest.
pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The top-level fields that a view omits, apart from the labels and annotations.
const KEPT_FIELDS: [&str; 4] = ["apiVersion", "kind", "metadata", "status"];

/// Returns the view of an object. It always has labels and annotations, which may be empty.
pub(crate) fn view(object: &Value) -> Value {
    let mut fields = Map::new();
    for (name, value) in entries(object) {
        if !KEPT_FIELDS.contains(&name.as_str()) {
            fields.insert(name.clone(), value.clone());
        }
    }

    let metadata = &object["metadata"];
    let labels = metadata["labels"].as_object().cloned().unwrap_or_default();
    let mut annotations = metadata["annotations"].as_object().cloned().unwrap_or_default();
    annotations.retain(|name, _| !COUNTER_ANNOTATIONS.contains(&name.as_str()));
    fields.insert("metadata".into(), json!({"labels": labels, "annotations": annotations}));
    Value::Object(fields)
}

/// Returns `object` with another view.
pub(crate) fn with_view(object: &Value, view: &Value) -> Value {
    let mut result = view.clone();
    for name in KEPT_FIELDS {
        if let Some(value) = object.get(name) {
            result[name] = value.clone();
        }
    }

    let mut annotations = view["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
    for name in COUNTER_ANNOTATIONS {
        if let Some(value) = object["metadata"]["annotations"].get(name) {
            annotations.insert(name.into(), value.clone());
        }
    }
    result["metadata"]["annotations"] = annotations.into();
    result["metadata"]["labels"] = view["metadata"]["labels"].clone();
    result
}

/// Returns `true` if two versions are of one object, and differ in no field that a revert changes.
#[must_use]
pub fn has_same_view(first: &Value, second: &Value) -> bool {
    uid(first) == uid(second)
        && is_terminating(first) == is_terminating(second)
        && view(first) == view(second)
}

/// Returns `true` if the deletion of the object has been requested.
#[must_use]
pub fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

/// Returns only the type and the metadata of an object, which are enough to delete it.
#[must_use]
pub fn outline(object: &Value) -> Value {
    json!({
        "apiVersion": object["apiVersion"],
        "kind": object["kind"],
        "metadata": object["metadata"],
    })
}

pub(crate) fn uid(object: &Value) -> &str {
    object["metadata"]["uid"].as_str().unwrap_or_default()
}

/// Returns the fields of a JSON object. Any other value has none.
pub(crate) fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Returns the items of a list that has only objects. A missing list is empty.
pub(crate) fn object_items(value: &Value) -> Option<&[Value]> {
    match value {
        Value::Null => Some(&[]),
        Value::Array(items) if items.iter().all(Value::is_object) => Some(items),
        _ => None,
    }
}

/// Sets a field, or removes it if `value` is null.
pub(crate) fn set_field(fields: &mut Map<String, Value>, name: &str, value: Value) {
    if value.is_null() {
        fields.remove(name);
    } else {
        fields.insert(name.to_owned(), value);
    }
}

/// Returns the protobuf fields that the decoder could only number, as in `#17`.
pub(crate) fn unknown_fields(value: &Value) -> Vec<(&String, &Value)> {
    let mut found = Vec::new();
    for (name, field) in entries(value) {
        if name.strip_prefix('#').is_some_and(|number| number.parse::<u32>().is_ok()) {
            found.push((name, field));
        }
        found.extend(unknown_fields(field));
    }
    for item in value.as_array().into_iter().flatten() {
        found.extend(unknown_fields(item));
    }
    found
}
