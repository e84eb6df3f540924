//! Converts a stored object into a manifest that `kubectl apply` and `kubectl diff` accept.

use serde_json::{Map, Value as Json};

use super::Object;
use super::decode::{DecodedObject, UnknownFields};
use super::served::convert_to_served_version;

/// The metadata fields that a manifest keeps. The API server assigns the others, and an owner
/// reference would cause the object to be deleted if its owner no longer exists.
const KEPT_METADATA_FIELDS: [&str; 4] = ["name", "namespace", "labels", "annotations"];
/// The annotation in which `kubectl apply` keeps a copy of the manifest.
pub const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The labels that the API server generates from a Job's UID and name.
const GENERATED_JOB_LABELS: [&str; 4] = [
    "batch.kubernetes.io/controller-uid",
    "batch.kubernetes.io/job-name",
    "controller-uid",
    "job-name",
];

/// The metadata that a manifest has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManifestMetadata {
    /// Only the metadata that users set.
    Portable,
    /// All stored metadata.
    All,
}

/// Returns the manifest of an object. Returns `None` unless it has a key of Kubernetes, and is of a
/// built-in kind or is stored as JSON or CBOR.
#[must_use]
pub fn to_manifest(stored: &Object<'_>, kept: ManifestMetadata) -> Option<DecodedObject> {
    let key = stored.name()?;
    let mut object = stored.decode(UnknownFields::Omitted)?;
    let has_type = object.json["apiVersion"].is_string() && object.json["kind"].is_string();
    if object.is_unknown_kind || !has_type {
        return None;
    }
    convert_to_served_version(&mut object.json);
    if kept == ManifestMetadata::All {
        return Some(object);
    }

    remove_generated_job_fields(&mut object.json);
    let metadata = object.json.as_object_mut()?.entry("metadata").or_insert(Map::new().into());
    let metadata = metadata.as_object_mut()?;
    metadata.retain(|name, _| KEPT_METADATA_FIELDS.contains(&name.as_str()));
    metadata.entry("name").or_insert(key.name.into());
    if let Some(namespace) = key.namespace {
        metadata.entry("namespace").or_insert(namespace.into());
    }
    if let Some(Json::Object(annotations)) = metadata.get_mut("annotations") {
        annotations.remove(LAST_APPLIED_ANNOTATION);
    }
    metadata.retain(|_, value| !value.as_object().is_some_and(Map::is_empty));
    Some(object)
}

/// Removes the selector and the labels that the API server has generated for a Job. It rejects
/// them in a new one.
pub fn remove_generated_job_fields(object: &mut Json) {
    let is_job = object["apiVersion"] == "batch/v1" && object["kind"] == "Job";
    if !is_job || object["spec"]["manualSelector"] == true {
        return;
    }
    if let Some(Json::Object(spec)) = object.get_mut("spec") {
        spec.remove("selector");
    }
    for path in ["/metadata/labels", "/spec/template/metadata/labels"] {
        if let Some(Json::Object(labels)) = object.pointer_mut(path) {
            labels.retain(|name, _| !GENERATED_JOB_LABELS.contains(&name.as_str()));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn job_keeps_only_a_manual_selector() {
        for is_manual in [false, true] {
            let labels = json!({"app": "a", "controller-uid": "u"});
            let stored = json!({"apiVersion": "batch/v1", "kind": "Job", "spec": {
                "manualSelector": is_manual, "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}}}, "metadata": {"labels": labels}});
            let stored = stored.to_string();
            let object = Object::plain(b"/registry/jobs/a/b", stored.as_bytes());
            let text = to_manifest(&object, ManifestMetadata::Portable).unwrap().json.to_string();
            assert_eq!(text.contains("controller-uid"), is_manual, "{text}");
            assert_eq!(text.matches("\"app\"").count(), if is_manual { 3 } else { 2 }, "{text}");
        }
    }

    #[test]
    fn a_manifest_has_the_content_without_server_assigned_fields() {
        let metadata = json!({"name": "b", "namespace": "a"});
        let cases: [(&[u8], Option<Json>); 6] = [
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
            (b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Foo\x12\0", None),
            (
                b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\0",
                Some(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata})),
            ),
            (br#"{"metadata": {}}"#, None),
        ];
        for (value, expected) in cases {
            let object = Object::plain(b"/registry/things/a/b", value);
            let manifest = to_manifest(&object, ManifestMetadata::Portable);
            assert_eq!(manifest.map(|object| object.json), expected, "{}", value.escape_ascii());
        }
    }
}
