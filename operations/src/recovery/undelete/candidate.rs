//! An object to restore, decrypted and decoded as far as the rules need.

use bytes::Bytes;
use etcdr_restore_engine::kubernetes::facts::{Details, ObjectFacts, Owner};
use etcdr_restore_engine::kubernetes::{Encoding, ObjectKey, encoding};
use etcdr_schemas::Sha256Digest;

use super::Object;
use super::keys::Root;
use crate::snapshots::get::EncryptionConfig;

/// An object of the recovery point.
pub(super) struct Candidate<'a> {
    pub(super) object: &'a Object,
    /// `None` for a plain key.
    pub(super) location: Option<(Root, ObjectKey<'a>)>,
    pub(super) content: Content,
}

impl<'a> Candidate<'a> {
    pub(super) fn new(object: &'a Object, encryption: &EncryptionConfig) -> Self {
        Self {
            object,
            location: Root::of(&object.key).zip(ObjectKey::parse(&object.key)),
            content: Content::new(&object.key, &object.value, encryption),
        }
    }

    pub(super) const fn key(&self) -> &'a Bytes {
        &self.object.key
    }

    /// Returns whether it is an object of this built-in resource.
    pub(super) fn is(&self, resource: &str) -> bool {
        self.location.is_some_and(|(_, name)| name.group.is_none() && name.resource == resource)
    }
}

/// What is known of a value, without the value itself.
#[derive(Debug, Clone)]
pub(super) struct Content {
    /// The checksum of the plaintext, because each encryption yields other bytes.
    pub(super) checksum: Sha256Digest,
    /// Whether it is an object that cannot be decoded here: encrypted by KMS, or CBOR.
    pub(super) is_opaque: bool,
    pub(super) facts: Option<Box<ObjectFacts>>,
}

impl Content {
    pub(super) fn new(key: &[u8], value: &[u8], encryption: &EncryptionConfig) -> Self {
        let opened = encryption.open(key, value);
        let plaintext = opened.as_deref().unwrap_or(value);
        let name = ObjectKey::parse(key);
        let facts = name.and_then(|name| ObjectFacts::decode(&name, plaintext));

        let is_object = || !matches!(encoding(plaintext), Encoding::Unknown { .. });
        Self {
            checksum: Sha256Digest::of(plaintext),
            is_opaque: name.is_some() && facts.is_none() && is_object(),
            facts: facts.map(Box::new),
        }
    }

    /// Empty if it is unknown.
    pub(super) fn uid(&self) -> &str {
        self.facts.as_ref().map_or("", |facts| &facts.uid)
    }

    pub(super) fn is_terminating(&self) -> bool {
        self.facts.as_ref().is_some_and(|facts| facts.is_terminating)
    }

    pub(super) fn owners(&self) -> &[Owner] {
        self.facts.as_ref().map_or(&[], |facts| &facts.owners)
    }

    pub(super) fn details(&self) -> &Details {
        static NONE: Details = Details::None;
        self.facts.as_ref().map_or(&NONE, |facts| &facts.details)
    }

    /// Returns whether both are known to be versions of one object.
    pub(super) fn has_same_uid(&self, other: &Self) -> bool {
        !self.is_opaque && !other.is_opaque && self.uid() == other.uid()
    }
}
