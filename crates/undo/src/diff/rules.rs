//! Decides which keys a comparison reads, which it omits, and which values it may show.

use etcdr_backup::lookup::keyspace::find_saved_encryption_configs;
use etcdr_restore_engine::kubernetes::{
    KeyState, Object, ObjectKey, Role, Selector, value_checksum,
};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::at_rest::EncryptionConfig;

use super::content::Content;
use super::fields::Visibility;
use super::undecrypted::UndecryptedValues;
use crate::Error;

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
    pub(crate) fn omits_routine(&self, key: &[u8]) -> bool {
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
        self.object_of(&state.key, &state.value)
    }

    pub(crate) fn object_of<'a>(&'a self, key: &'a [u8], value: &'a [u8]) -> Object<'a> {
        EncryptionConfig::object_with_any(&self.encryption, key, value)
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
            Content::of(&self.object_of(key, value))
        } else {
            Content::Checksum(value_checksum(value))
        }
    }

    /// Returns `true` if the object may have the selected labels.
    pub(crate) fn selects_labels(&self, object: &Object<'_>) -> bool {
        self.selector.labels.is_none() || !self.selector.rejects_labels(object.metadata())
    }

    /// Returns the values of a changed key that may be shown.
    pub(super) fn visibility(
        &self,
        key: &[u8],
        is_encrypted: bool,
        contents: &[Content; 2],
    ) -> Visibility {
        let is_named = self.selector.names_individually(key);
        if is_encrypted && !is_named {
            return Visibility::None;
        }

        // Under a custom etcd prefix, only the value shows that it is a Secret.
        let name = ObjectKey::parse(key);
        let mut objects = contents.iter().filter_map(Content::json);
        let is_secret = name.is_some_and(|name| name.resource == "secrets")
            || objects.clone().any(|object| object["kind"] == "Secret");
        // A record of Helm has the values of its release, and its rendered Secrets.
        let is_helm_record = name.is_some_and(|name| name.name.starts_with("sh.helm.release."))
            || objects.any(|object| object["metadata"]["labels"]["OWNER"] == "TILLER");

        if is_secret || is_helm_record && !is_named {
            Visibility::SecretMetadata
        } else if is_named {
            Visibility::All
        } else {
            Visibility::WithoutCredentials
        }
    }

    /// Adds the saved encryption configurations that open `values`. Returns `true` if there is one.
    ///
    /// # Errors
    /// Fails if a key is not found and some host files cannot be read.
    pub async fn add_saved_keys(
        &mut self,
        settings: &Settings,
        values: &UndecryptedValues,
    ) -> Result<bool, Error> {
        let known_count = self.encryption.len();
        for state in values.samples() {
            let value = [(&*state.key, &*state.value, state.revision)];
            let search = find_saved_encryption_configs(settings, &value, &self.encryption);
            let saved = Box::pin(search).await?;
            self.encryption.extend(saved);
        }
        Ok(self.encryption.len() > known_count)
    }
}
