//! Decides which keys a comparison reads, which it omits, and which values it may show.

use etcdr_restore_engine::kubernetes::{
    ENCRYPTED_PREFIX, KeyState, Object, ObjectKey, Role, Selector,
};

use super::content::Content;
use super::fields::Visibility;
use crate::support::at_rest::EncryptionConfig;

/// The options of a comparison.
#[derive(Clone)]
pub struct DiffRules {
    /// The keys to compare. Its custom kinds must be resolved.
    pub selector: Selector,
    /// Whether routine objects and status updates are listed too.
    pub all_kinds: bool,
    /// What is recorded about each object.
    pub detail: Detail,
    /// The configurations that decrypt values.
    pub encryption: Vec<EncryptionConfig>,
}

/// What a comparison records about an object that differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Its name, for a preview.
    Names,
    /// Also its fields, with the values that are not confidential.
    Fields,
}

impl DiffRules {
    /// Returns a selector for every etcd key.
    #[must_use]
    pub fn all_keys() -> Selector {
        Selector { keys: vec![Vec::new()], prefix: true, ..Selector::default() }
    }

    /// Returns `true` if `key` is omitted in case it is routine. As for `undelete`, that depends on
    /// whether the user has asked for its kind or its name.
    pub(super) fn omits_routine(&self, key: &[u8]) -> bool {
        !self.all_kinds
            && self.selector.objects.is_empty()
            && !self.selector.names_individually(key)
    }

    /// Returns `false` if a checksum of the value is enough.
    pub(super) fn needs_value(&self, key: &[u8]) -> bool {
        if ObjectKey::parse(key).is_none() {
            return self.selector.names_individually(key);
        }
        self.selector.labels.is_some() || !(Role::of(key).is_noise() && self.omits_routine(key))
    }

    pub(super) fn object<'a>(&'a self, state: &'a KeyState) -> Object<'a> {
        EncryptionConfig::object_with_any(&self.encryption, &state.key, &state.value)
    }

    /// Returns what is compared of a key's version, given its [`Self::object`].
    pub(super) fn content_of_state(&self, state: &KeyState, object: &Object<'_>) -> Content {
        if self.needs_value(&state.key) {
            Content::of(object)
        } else {
            Content::Checksum(state.checksum)
        }
    }

    /// Returns the same content as [`Self::content_of_state`], for a value that is at hand.
    pub(super) fn content_of_value(&self, key: &[u8], value: &[u8]) -> Content {
        if self.needs_value(key) {
            Content::of(&EncryptionConfig::object_with_any(&self.encryption, key, value))
        } else {
            Content::Checksum(crc32c::crc32c(value))
        }
    }

    /// Returns `true` if the object may have the selected labels.
    pub(super) fn selects_labels(&self, object: &Object<'_>) -> bool {
        self.selector.labels.is_none() || !self.selector.rejects_labels(object.metadata())
    }

    /// Returns the values of a changed key that may be shown.
    pub(super) fn visibility(
        &self,
        key: &[u8],
        stored: [&[u8]; 2],
        contents: &[Content; 2],
    ) -> Visibility {
        let is_encrypted = stored.iter().any(|value| value.starts_with(ENCRYPTED_PREFIX));
        if is_encrypted && !self.selector.names_individually(key) {
            return Visibility::None;
        }

        // Under a custom etcd prefix, only the value shows that it is a Secret.
        let has_secret_key = ObjectKey::parse(key).is_some_and(|name| name.resource == "secrets");
        if has_secret_key || contents.iter().any(Content::is_secret) {
            Visibility::SecretMetadata
        } else {
            Visibility::All
        }
    }
}
