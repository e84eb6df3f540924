//! Keeps an undelete from bringing back a status that is no longer true.
//!
//! Such an object is written as JSON, which an API server reads for every kind.

use std::collections::HashMap;

use bytes::Bytes;
use etcdr_node::{Client, Error};
use etcdr_restore_engine::kubernetes::{ObjectKey, UnknownFields};
use etcdr_schemas::report::undelete::{Reason, ReasonCode};
use etcdr_setup::support::at_rest::EncryptionConfig;
use serde_json::Value;

use super::plan::Plan;
use super::reads::get_each_key;

/// The groups of the built-in kinds that are stored like custom resources.
const BUILT_IN_GROUPS: [&str; 2] = ["apiextensions.k8s.io", "apiregistration.k8s.io"];
/// The garbage collector's finalizers, which destroy nothing that a status describes.
const BUILT_IN_FINALIZERS: [&str; 2] = ["foregroundDeletion", "orphan"];

impl Plan {
    /// Gives a forced replacement the live status, and removes the status of a custom resource
    /// whose finalizers have run.
    pub(super) async fn correct_statuses(
        &mut self,
        client: &Client,
        encryption: &EncryptionConfig,
    ) -> Result<(), Error> {
        let mut forced = Vec::new();
        for write in &self.lost {
            let reasons = &mut self.verdicts[write.verdict_index].reasons;
            if reasons.extract_if(.., |reason| reason.code == ReasonCode::HasStatus).count() > 0 {
                forced.push(write.object.key.clone());
            }
        }
        let mut live = HashMap::new();
        get_each_key(client, forced, |stored| {
            live.insert(stored.key, stored.value);
        })
        .await?;

        for write in &mut self.lost {
            let (key, value) = (&write.object.key, &write.object.value);
            let (corrected, text) = if let Some(live) = live.get(key) {
                let text = "forced: it keeps the live status, and gets the next generation";
                (with_live_status(key, value, live, encryption), text)
            } else if write.replaces.is_none() && has_finalized_status(key, value, encryption) {
                let text = "it comes back without its status, because its finalizers have run";
                (without_status(key, value, encryption), text)
            } else {
                continue;
            };

            let mut reason = Reason::note(ReasonCode::HasStatus, text);
            if let Some(corrected) = corrected {
                write.object.value = corrected;
            } else {
                let text = "it comes back with its old status, because it cannot be decrypted or \
                            has unknown fields; restart its controller";
                reason = Reason::warning(ReasonCode::HasStatus, text);
            }
            self.verdicts[write.verdict_index].reasons.push(reason);
        }
        Ok(())
    }
}

/// Returns `true` for a custom resource with a status and a finalizer of its own.
fn has_finalized_status(key: &[u8], value: &[u8], encryption: &EncryptionConfig) -> bool {
    let group = ObjectKey::parse(key).and_then(|name| name.group);
    if group.is_none_or(|group| BUILT_IN_GROUPS.contains(&group)) {
        return false;
    }
    let Some(object) = encryption.object(key, value).decode(UnknownFields::Omitted) else {
        return false;
    };
    let finalizers = object.json["metadata"]["finalizers"].as_array().into_iter().flatten();
    let mut names = finalizers.filter_map(Value::as_str);
    object.json["status"].is_object() && names.any(|name| !BUILT_IN_FINALIZERS.contains(&name))
}

/// Decodes an object, unless writing it as JSON would lose a field.
fn editable(key: &[u8], value: &[u8], encryption: &EncryptionConfig) -> Option<Value> {
    let object = encryption.object(key, value).decode(UnknownFields::Omitted)?;
    (object.unknown_fields.is_empty() && !object.is_unknown_kind).then_some(object.json)
}

fn without_status(key: &[u8], value: &[u8], encryption: &EncryptionConfig) -> Option<Bytes> {
    let mut object = editable(key, value, encryption)?;
    object.as_object_mut()?.remove("status");
    Some(encryption.seal_like(key, value, object.to_string().into())?.into())
}

fn with_live_status(
    key: &[u8],
    value: &[u8],
    live: &[u8],
    encryption: &EncryptionConfig,
) -> Option<Bytes> {
    let (mut object, live) = (editable(key, value, encryption)?, editable(key, live, encryption)?);
    let fields = object.as_object_mut()?;
    match live.get("status") {
        Some(status) => fields.insert("status".to_owned(), status.clone()),
        None => fields.remove("status"),
    };
    if let Some(generation) = live["metadata"]["generation"].as_i64() {
        let metadata = fields.get_mut("metadata")?.as_object_mut()?;
        metadata.insert("generation".to_owned(), generation.saturating_add(1).into());
    }
    Some(encryption.seal_like(key, value, object.to_string().into())?.into())
}

#[cfg(test)]
mod tests {
    use etcdr_restore_engine::kubernetes::ENCRYPTED_PREFIX;
    use serde_json::json;

    use super::*;

    const KEY: &[u8] = b"/registry/a.io/mice/shop/m";

    #[test]
    fn only_a_custom_finalizer_of_a_custom_resource_outdates_a_status() {
        let cases = [
            ("a.io/mice/shop/m", json!(["a.io/disk"]), true),
            ("a.io/mice/shop/m", json!(["orphan", "a.io/disk"]), true),
            ("a.io/mice/shop/m", json!(["foregroundDeletion"]), false),
            ("a.io/mice/shop/m", Value::Null, false),
            ("persistentvolumeclaims/shop/m", json!(["kubernetes.io/pvc-protection"]), false),
            ("apiextensions.k8s.io/customresourcedefinitions/m", json!(["a.io/disk"]), false),
        ];
        for (path, finalizers, expected) in cases {
            let value = json!({"metadata": {"finalizers": finalizers}, "status": {}}).to_string();
            let (key, plain) = (format!("/registry/{path}"), EncryptionConfig::default());
            let found = has_finalized_status(key.as_bytes(), value.as_bytes(), &plain);
            assert_eq!(found, expected, "{path} {finalizers}");
        }
    }

    #[test]
    fn replacement_keeps_the_live_status_and_never_writes_an_encrypted_object_in_clear() {
        let object = |generation, spec, status| {
            let metadata = json!({"generation": generation});
            json!({"metadata": metadata, "spec": spec, "status": status})
        };
        let [old, live] = [object(1, "good", 1), object(4, "bad", 2)].map(|it| it.to_string());
        let no_keys = &EncryptionConfig::default();
        let merged = with_live_status(KEY, old.as_bytes(), live.as_bytes(), no_keys).unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&merged).unwrap(), object(5, "good", 2));

        let encrypted = [ENCRYPTED_PREFIX, b"aescbc:v1:key1:", old.as_bytes()].concat();
        assert_eq!(with_live_status(KEY, &encrypted, live.as_bytes(), no_keys), None);
        assert_eq!(with_live_status(KEY, old.as_bytes(), &encrypted, no_keys), None);
        assert_eq!(without_status(KEY, &encrypted, no_keys), None);
    }
}
