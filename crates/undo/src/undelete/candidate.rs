//! Decrypts and decodes the objects to restore, extracting the fields that the preflight checks.

use bytes::Bytes;
use etcdr_backup::archive::reading::incidents::removals::recorded_release;
use etcdr_restore_engine::kubernetes::facts::{Details, ObjectFacts, Task};
use etcdr_restore_engine::kubernetes::{
    Encoding, Metadata, ObjectKey, ObjectKind, Owner, Unreadable, decompress, encoding,
};
use etcdr_schemas::Sha256Digest;
use etcdr_setup::support::at_rest::{EncryptionConfig, is_key_in_doubt};

use super::SavedObject;
use crate::object_keys::RegistryRoot;

/// The workload resources, whose controllers create pods or other workloads.
const WORKLOAD_RESOURCES: [&str; 7] = [
    "cronjobs",
    "daemonsets",
    "deployments",
    "jobs",
    "replicasets",
    "replicationcontrollers",
    "statefulsets",
];

/// An object from the recovery point that the preflight considers for writing.
pub(super) struct UndeleteCandidate<'a> {
    pub(super) object: &'a SavedObject,
    /// The parsed Kubernetes key, or `None` for a plain etcd key.
    pub(super) parsed_key: Option<(RegistryRoot, ObjectKey<'a>)>,
    pub(super) content: ObjectContent,
}

impl<'a> UndeleteCandidate<'a> {
    pub(super) fn new(object: &'a SavedObject, encryption: &EncryptionConfig) -> Self {
        Self {
            object,
            parsed_key: RegistryRoot::from_key(&object.key).zip(ObjectKey::parse(&object.key)),
            content: ObjectContent::new(&object.key, &object.value, encryption),
        }
    }

    pub(super) const fn key(&self) -> &'a Bytes {
        &self.object.key
    }

    /// Returns `true` if the object is of the given built-in resource type, such as `services`.
    pub(super) fn is_resource(&self, resource: &str) -> bool {
        self.parsed_key.is_some_and(|(_, name)| name.group.is_none() && name.resource == resource)
    }

    /// Returns `true` for a workload or a custom resource, whose controller may create dependents.
    pub(super) fn is_workload_or_custom(&self) -> bool {
        self.parsed_key.is_some_and(|(_, name)| {
            name.group.is_some() && !name.is_definition()
                || WORKLOAD_RESOURCES.contains(&name.resource)
        })
    }
}

/// A summary of a stored value: its checksum and its decoded fields.
#[derive(Debug, Clone)]
pub(super) struct ObjectContent {
    /// The checksum of the decompressed plaintext. Ciphertexts cannot be compared, because they
    /// differ each time.
    pub(super) checksum: Sha256Digest,
    /// The reason why the value of a Kubernetes object cannot be decoded, if it cannot.
    pub(super) obstacle: Option<DecodingObstacle>,
    /// The decoded fields, or `None` if the value is not a decodable Kubernetes object.
    pub(super) decoded_fields: Option<Box<ObjectFacts>>,
    pub(super) task: Option<Box<Task>>,
    /// Whether Kubernetes writes the object automatically.
    pub(super) is_managed: bool,
    /// The metadata, if the value is Helm's record of a release.
    release_record: Option<Box<Metadata>>,
}

/// The reason why the value of a Kubernetes object cannot be decoded.
#[derive(Debug, Clone, Copy)]
pub(super) struct DecodingObstacle {
    /// A lowercase clause.
    pub(super) cause: &'static str,
    /// Whether there is evidence that the API server cannot read the value either.
    pub(super) may_break_lists: bool,
}

impl DecodingObstacle {
    /// Classifies a value that could not be decoded. Returns `None` if it belongs to another
    /// application, such as a service registry under `/registry/`.
    fn of(name: &ObjectKey<'_>, stored: &[u8], plaintext: &[u8]) -> Option<Self> {
        let (cause, may_break_lists) = match encoding(plaintext) {
            _ if is_key_in_doubt(stored, plaintext) => {
                ("the value has an unknown encoding, which cannot confirm its aescbc key", true)
            }
            Encoding::Unreadable(_) if is_text_of_another_application(name, stored) => return None,
            Encoding::Unreadable(Unreadable::Malformed(problem)) => (problem, true),
            Encoding::Unreadable(Unreadable::Unknown(reason)) => (reason, false),
            Encoding::Encrypted { .. } => ("etcdr cannot decrypt the value", false),
            _ => ("the value is too large or too deeply nested to decode", false),
        };
        Some(Self { cause, may_break_lists })
    }
}

fn is_text_of_another_application(name: &ObjectKey<'_>, value: &[u8]) -> bool {
    let is_kubernetes_type = name.group.is_some() || ObjectKind::group_of(name.resource).is_some();
    let is_binary = |character: char| character.is_control() && !character.is_whitespace();
    !is_kubernetes_type && str::from_utf8(value).is_ok_and(|text| !text.contains(is_binary))
}

impl ObjectContent {
    pub(super) fn new(key: &[u8], value: &[u8], encryption: &EncryptionConfig) -> Self {
        let object = encryption.object(key, value);
        let (name, plaintext, facts) = (object.name(), object.plaintext(), object.facts());

        let mut release_record = None;
        if name.is_some_and(|name| recorded_release(&name).is_some()) {
            release_record = Some(Box::new(object.metadata().clone()));
        }

        let obstacle = match (name, &facts) {
            (Some(name), None) => DecodingObstacle::of(&name, value, plaintext),
            _ => None,
        };
        Self {
            checksum: Sha256Digest::of(decompress(plaintext).as_deref().unwrap_or(plaintext)),
            obstacle,
            decoded_fields: facts.map(Box::new),
            task: object.task().map(Box::new),
            is_managed: object.is_managed(),
            release_record,
        }
    }

    /// Returns `true` for a Kubernetes object that etcdr cannot decode.
    pub(super) const fn is_undecodable(&self) -> bool {
        self.obstacle.is_some()
    }

    /// Returns `true` if the key and the value both belong to a Kubernetes object.
    pub(super) const fn is_kubernetes_object(&self) -> bool {
        self.decoded_fields.is_some() || self.is_undecodable()
    }

    /// Returns the object's UID, or an empty string if the UID is unknown.
    pub(super) fn uid(&self) -> &str {
        self.decoded_fields.as_ref().map_or("", |facts| &facts.uid)
    }

    pub(super) fn is_terminating(&self) -> bool {
        self.decoded_fields.as_ref().is_some_and(|facts| facts.is_terminating)
            || self.release_record.as_ref().is_some_and(|record| record.is_amid_deletion())
    }

    /// Like [`Self::is_terminating`], but includes the record that an uninstall has left behind.
    pub(super) fn has_deletion_begun(&self) -> bool {
        self.is_terminating()
            || self.release_record.as_ref().is_some_and(|record| record.has_deletion_begun())
    }

    pub(super) fn owners(&self) -> &[Owner] {
        self.decoded_fields.as_ref().map_or(&[], |facts| &facts.owners)
    }

    pub(super) fn details(&self) -> &Details {
        static NO_DETAILS: Details = Details::None;
        self.decoded_fields.as_ref().map_or(&NO_DETAILS, |facts| &facts.details)
    }

    /// Returns `true` if the UIDs are equal and neither value is opaque.
    pub(super) fn has_same_uid(&self, other: &Self) -> bool {
        !self.is_undecodable() && !other.is_undecodable() && self.uid() == other.uid()
    }
}
