//! Turns a stored value into the version of an object that a revert works with.

use etcdr_restore_engine::kubernetes::{
    ManifestMetadata, Object, UnknownFields, remove_generated_job_fields, to_manifest,
};
use etcdr_revert::Version;
use etcdr_schemas::Revision;
use serde_json::json;

use crate::diff::DiffRules;

/// Returns the object as an API server would, with the `revision` that wrote it.
pub(super) fn to_version(
    rules: &DiffRules,
    key: &[u8],
    value: &[u8],
    revision: Revision,
) -> Version {
    let stored = rules.object_of(key, value);
    let mut decoded = to_manifest(&stored, ManifestMetadata::All);
    // A revert must notice the fields that it cannot write.
    if decoded.as_ref().is_some_and(|object| !object.unknown_fields.is_empty()) {
        decoded = stored.decode(UnknownFields::Numbered);
    }

    let Some(mut object) = decoded.map(|decoded| decoded.json) else { return Version::Unreadable };
    if !object["metadata"].is_object() {
        return Version::Unreadable;
    }
    remove_generated_job_fields(&mut object);
    object["metadata"]["resourceVersion"] = revision.to_string().into();
    Version::Object(object)
}

/// Returns `true` if Kubernetes manages the object, and the selection does not name its kind.
pub(super) fn is_routine(rules: &DiffRules, key: &[u8], value: &[u8]) -> bool {
    rules.omits_routine(key) && rules.object_of(key, value).is_managed()
}

/// Returns `true` unless the version is known to lack the selected labels.
pub(super) fn may_have_labels(rules: &DiffRules, key: &[u8], version: &Version) -> bool {
    match version {
        Version::Object(object) if rules.selector.labels.is_some() => {
            let labels = json!({"metadata": {"labels": object["metadata"]["labels"]}}).to_string();
            rules.selects_labels(&Object::plain(key, labels.as_bytes()))
        }
        Version::Absent => false,
        _ => true,
    }
}
