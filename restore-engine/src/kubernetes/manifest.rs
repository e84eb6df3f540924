//! Converts a stored object into a manifest that `kubectl apply` and `kubectl diff` accept.
//!
//! The field numbers come from k8s.io/api, core/v1.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value as Json, json};

use super::ObjectKey;
use super::message::{FieldId, FieldValue, StoredObject};

/// The metadata fields that a manifest keeps. The API server assigns the others, and an owner
/// reference would cause the object to be deleted if its owner no longer exists.
const KEPT_METADATA_FIELDS: [&str; 4] = ["name", "namespace", "labels", "annotations"];
/// An annotation that is removed from manifests, because kubectl writes it itself.
const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Returns the manifest of a ConfigMap, a Secret or any object that is stored as JSON. Returns
/// `None` for any other plaintext value.
#[must_use]
pub fn to_manifest(key: &ObjectKey<'_>, value: &[u8]) -> Option<Json> {
    let mut object = match StoredObject::parse(value)? {
        StoredObject::Json(json) => json,
        protobuf => manifest_from_protobuf(key, &protobuf)?,
    };
    if !object["apiVersion"].is_string() || !object["kind"].is_string() {
        return None;
    }

    let metadata = object.get_mut("metadata")?.as_object_mut()?;
    metadata.retain(|name, _| KEPT_METADATA_FIELDS.contains(&name.as_str()));
    if let Some(Json::Object(annotations)) = metadata.get_mut("annotations") {
        annotations.remove(LAST_APPLIED_ANNOTATION);
    }
    remove_empty_maps(metadata);
    Some(object)
}

fn manifest_from_protobuf(key: &ObjectKey<'_>, document: &StoredObject<'_>) -> Option<Json> {
    let root = document.root();
    let (api_version, kind) = document.type_meta();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let base64 = |bytes: &[u8]| STANDARD.encode(bytes);

    let (mut object, immutable_field_number) = match (&*api_version, &*kind) {
        ("v1", "ConfigMap") => {
            let binary = map_to_json(root, ("binaryData", 3), base64);
            (json!({"data": map_to_json(root, ("data", 2), text), "binaryData": binary}), 4)
        }
        ("v1", "Secret") => {
            let secret_type = root.get(("type", 3)).text();
            (json!({"data": map_to_json(root, ("data", 2), base64), "type": secret_type}), 5)
        }
        _ => return None,
    };
    remove_empty_maps(object.as_object_mut()?);
    if root.get(("immutable", immutable_field_number)).is_true() {
        object["immutable"] = true.into();
    }

    let metadata = root.get(("metadata", 1));
    object["apiVersion"] = api_version.into();
    object["kind"] = kind.into();
    object["metadata"] = json!({
        "name": key.name,
        "namespace": key.namespace,
        "labels": map_to_json(metadata, ("labels", 11), text),
        "annotations": map_to_json(metadata, ("annotations", 12), text),
    });
    Some(object)
}

fn map_to_json(message: FieldValue<'_>, field: FieldId, render: impl Fn(&[u8]) -> String) -> Json {
    message.map_entries(field).map(|(key, value)| (key, render(value.bytes()))).collect()
}

fn remove_empty_maps(object: &mut Map<String, Json>) {
    object.retain(|_, value| !value.as_object().is_some_and(Map::is_empty));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_has_the_content_without_server_assigned_fields() {
        let metadata = json!({"name": "b", "namespace": "a"});
        let cases: [(&[u8], Option<Json>); 5] = [
            (
                b"k8s\0\x0a\x0f\x0a\x02v1\x12\x09ConfigMap\x12\x17\x0a\x03\x2a\x01u\
                  \x12\x06\x0a\x01k\x12\x01v\x1a\x06\x0a\x01b\x12\x01\xff\x20\x01",
                Some(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata,
                    "data": {"k": "v"}, "binaryData": {"b": "/w=="}, "immutable": true})),
            ),
            (
                b"k8s\0\x0a\x0c\x0a\x02v1\x12\x06Secret\x12\x10\
                  \x12\x06\x0a\x01k\x12\x01v\x1a\x06Opaque",
                Some(json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata,
                    "data": {"k": "dg=="}, "type": "Opaque"})),
            ),
            (
                br#"{"apiVersion": "a.io/v1", "kind": "A", "spec": {}, "metadata": {"name": "b",
                    "namespace": "a", "uid": "u", "ownerReferences": [], "annotations": {
                    "kubectl.kubernetes.io/last-applied-configuration": "{}"}}}"#,
                Some(json!({"apiVersion": "a.io/v1", "kind": "A", "spec": {},
                    "metadata": metadata})),
            ),
            (b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\0", None),
            (br#"{"metadata": {}}"#, None),
        ];
        let key = ObjectKey::parse(b"/registry/things/a/b").unwrap();
        for (value, expected) in cases {
            assert_eq!(to_manifest(&key, value), expected, "{}", value.escape_ascii());
        }
    }
}
