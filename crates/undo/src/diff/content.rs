//! Turns a stored value into what is compared: the decrypted and decoded object, if there is one.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use etcdr_restore_engine::kubernetes::{ENCRYPTED_PREFIX, Object, UnknownFields};
use etcdr_revert::COUNTER_ANNOTATIONS;
use serde_json::Value;

/// The metadata that the API server updates with other changes.
const BOOKKEEPING_METADATA: [&str; 3] = ["managedFields", "resourceVersion", "generation"];

/// A hash of a [`Content`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Digest(u64);

impl Digest {
    fn of(content: &impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        content.hash(&mut hasher);
        Self(hasher.finish())
    }
}

/// The content of a key at one point.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Content {
    Absent,
    /// A Kubernetes object.
    Object(Value),
    /// JSON with a `kind` outside Kubernetes. It has no status or metadata to omit.
    Document(Value),
    /// A plaintext value that is not a readable object.
    Bytes(Vec<u8>),
    /// A value that cannot be decrypted.
    Encrypted(Vec<u8>),
    /// The checksum of a value that is not needed.
    Checksum(u64),
}

impl Content {
    pub(super) fn of(object: &Object<'_>) -> Self {
        let plaintext = object.plaintext();
        if plaintext.starts_with(ENCRYPTED_PREFIX) {
            return Self::Encrypted(plaintext.to_vec());
        }

        let Some(decoded) = object.decode(UnknownFields::Numbered) else {
            return Self::Bytes(plaintext.to_vec());
        };
        // Under a custom etcd prefix, only the value shows that it is an object.
        let json = decoded.json;
        let has_identity = json["apiVersion"].is_string() && json["metadata"]["uid"].is_string();
        if object.name().is_some() || has_identity {
            Self::Object(json)
        } else if json["kind"].is_string() {
            Self::Document(json)
        } else {
            Self::Bytes(plaintext.to_vec())
        }
    }

    pub(super) const fn json(&self) -> Option<&Value> {
        match self {
            Self::Object(json) | Self::Document(json) => Some(json),
            _ => None,
        }
    }

    /// Returns the digest without the status and the bookkeeping.
    pub(super) fn digest(mut self) -> Digest {
        self.remove_bookkeeping();
        Digest::of(&self)
    }

    /// Returns a digest that covers all that [`Self::digest`] omits.
    pub(super) fn bookkeeping_digest(&self) -> Digest {
        match self {
            Self::Object(object) => Digest::of(&[object.get("status"), object.get("metadata")]),
            _ => Digest(0),
        }
    }

    /// Removes the status of an object, and the metadata that changes as a side effect.
    pub(super) fn remove_bookkeeping(&mut self) {
        let Self::Object(Value::Object(object)) = self else { return };
        object.remove("status");

        let Some(Value::Object(metadata)) = object.get_mut("metadata") else { return };
        metadata.retain(|name, _| !BOOKKEEPING_METADATA.contains(&name.as_str()));
        if let Some(Value::Object(annotations)) = metadata.get_mut("annotations") {
            annotations.retain(|name, _| !COUNTER_ANNOTATIONS.contains(&name.as_str()));
            if annotations.is_empty() {
                metadata.remove("annotations");
            }
        }
    }
}
