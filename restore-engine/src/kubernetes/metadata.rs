//! The fields of an object's metadata that etcdr uses.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};

use super::message::FieldValue;

/// The maximum number of items to keep from a list, such as owner references or field managers.
const MAX_LIST_ITEMS: usize = 64;

/// The metadata of a Kubernetes object. It is empty if the value is encrypted, unreadable or not an
/// object.
#[derive(Debug, Clone, Default)]
pub struct Metadata {
    /// The object's UID.
    pub uid: String,
    /// The object's owners. Kubernetes deletes an object whose owners no longer exist.
    pub owners: Vec<Owner>,
    is_readable: bool,
    is_being_deleted: bool,
    labels: BTreeMap<String, String>,
    helm_release: Option<String>,
    managers: Vec<(String, DateTime<Utc>)>,
}

/// An owner reference.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Owner {
    /// The owner's API group; empty for the core group.
    pub group: String,
    /// The owner's API version, without the group.
    pub version: String,
    /// The owner's kind.
    pub kind: String,
    /// The owner's name.
    pub name: String,
    /// The owner's UID.
    pub uid: String,
    /// Whether the owner is the managing controller.
    pub is_controller: bool,
}

impl Metadata {
    /// Reads the field `metadata` of an object.
    pub(super) fn read(metadata: FieldValue<'_>) -> Self {
        let mut labels = BTreeMap::new();
        for (name, value) in metadata.map_entries("labels") {
            labels.insert(name.to_owned(), value.text());
        }

        let mut managers = Vec::new();
        for entry in metadata.list_items("managedFields").take(MAX_LIST_ITEMS) {
            if let Some(time) = entry.get("time").time() {
                managers.push((entry.get("manager").text(), time));
            }
        }

        // Helm 3 puts these annotations on every object of a release.
        let mut helm_release = None;
        let name = metadata.map_text("annotations", "meta.helm.sh/release-name");
        if !name.is_empty() {
            let namespace = metadata.map_text("annotations", "meta.helm.sh/release-namespace");
            helm_release = Some(format!("{namespace}/{name}"));
        }

        let owners = metadata.list_items("ownerReferences").take(MAX_LIST_ITEMS);
        Self {
            uid: metadata.get("uid").text(),
            owners: owners.map(decode_owner_reference).collect(),
            is_readable: true,
            is_being_deleted: metadata.get("deletionTimestamp").is_present(),
            labels,
            helm_release,
            managers,
        }
    }

    /// Returns `false` if the value is encrypted, unreadable or not an object.
    #[must_use]
    pub const fn is_readable(&self) -> bool {
        self.is_readable
    }

    /// Returns `true` if Kubernetes had started to delete the object. Such an object remains until
    /// its finalizers complete, and a namespace remains until it is empty.
    #[must_use]
    pub const fn is_being_deleted(&self) -> bool {
        self.is_being_deleted
    }

    /// Returns each field manager with the time of its last change, to the second. A write that
    /// only removes fields changes no time.
    #[must_use]
    pub fn managers(&self) -> &[(String, DateTime<Utc>)] {
        &self.managers
    }

    /// Returns the object's labels.
    #[must_use]
    pub const fn labels(&self) -> &BTreeMap<String, String> {
        &self.labels
    }

    /// Returns the Helm release that installed the object, as `NAMESPACE/NAME`.
    #[must_use]
    pub fn helm_release(&self) -> Option<&str> {
        self.helm_release.as_deref()
    }

    /// Returns the status of a Helm release, if the object is Helm's record of one.
    fn helm_status(&self) -> Option<&str> {
        if self.labels().get("owner")? != "helm" {
            return None;
        }
        self.labels().get("status").map(String::as_str)
    }

    /// Returns `true` if Kubernetes is deleting the object, or Helm the release that it records.
    /// Such a version is of no use to restore.
    #[must_use]
    pub fn is_amid_deletion(&self) -> bool {
        self.is_being_deleted() || self.helm_status() == Some("uninstalling")
    }

    /// Like [`Self::is_amid_deletion`], but includes the record that `helm uninstall
    /// --keep-history` leaves behind.
    #[must_use]
    pub fn has_deletion_begun(&self) -> bool {
        self.is_amid_deletion() || self.helm_status() == Some("uninstalled")
    }
}

fn decode_owner_reference(reference: FieldValue<'_>) -> Owner {
    let api_version = reference.get("apiVersion").text();
    let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
    Owner {
        group: group.to_owned(),
        version: version.to_owned(),
        kind: reference.get("kind").text(),
        name: reference.get("name").text(),
        uid: reference.get("uid").text(),
        is_controller: reference.get("controller").is_true(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::kubernetes::Object;

    fn parse(value: &[u8]) -> Metadata {
        Object::plain(b"", value).metadata().clone()
    }

    fn protobuf_object(meta: &[u8]) -> Vec<u8> {
        let length = u8::try_from(meta.len()).unwrap();
        [b"k8s\0\x12".as_slice(), &[length + 2, 0x0a, length], meta].concat()
    }

    #[test]
    fn deletion_timestamp_is_detected() {
        let nested = format!("{{\"metadata\": {{\"x\": {}", "[".repeat(1_000_000));
        let cases: [(&[u8], bool); 9] = [
            (&protobuf_object(b"\x0a\x01n\x4a\x02\x08\x05"), true),
            (&protobuf_object(b"\x0a\x01n"), false),
            (br#"{"metadata": {"deletionTimestamp": "2026-12-22T14:45:46Z"}}"#, true),
            (br#"{"metadata": {"deletionTimestamp": "x", "managedFields": null}}"#, true),
            (br#"{"metadata": {"name": "n", "deletionTimestamp": null}}"#, false),
            (b"k8s:enc:aescbc:v1:key1:0123456789abcdef", false),
            (b"k8s\0\x12\xff", false),
            (nested.as_bytes(), false),
            (b"", false),
        ];
        for (number, (value, expected)) in cases.into_iter().enumerate() {
            assert_eq!(parse(value).is_being_deleted(), expected, "{number}");
        }
    }

    #[test]
    fn owners_and_managers_are_read_from_both_encodings() {
        let protobuf = protobuf_object(
            b"\x2a\x01u\x6a\x03\x22\x01o\
              \x8a\x01\x07\x0a\x01b\x22\x02\x08\x09\x8a\x01\x07\x0a\x01a\x22\x02\x08\x05",
        );
        let json = br#"{"metadata": {"uid": "u", "ownerReferences": [{"uid": "o"}],
            "managedFields": [{"manager": "b", "time": "1970-01-01T00:00:09Z"},
                              {"manager": "a", "time": "1970-01-01T00:00:05Z"}]}}"#;
        for metadata in [parse(&protobuf), parse(json)] {
            let managers =
                metadata.managers().iter().map(|(name, time)| (&**name, time.timestamp()));
            assert!(managers.eq([("b", 9), ("a", 5)]));
            assert_eq!(metadata.uid, "u");
            assert!(metadata.owners.iter().map(|owner| &owner.uid).eq(["o"]));
        }
    }

    #[test]
    fn helm_metadata_is_read_from_both_encodings() {
        let protobuf = protobuf_object(
            b"\x5a\x0d\x0a\x05owner\x12\x04helm\x5a\x16\x0a\x06status\x12\x0cuninstalling\
              \x62\x1e\x0a\x19meta.helm.sh/release-name\x12\x01r\
              \x62\x23\x0a\x1emeta.helm.sh/release-namespace\x12\x01n",
        );
        let json = br#"{"metadata": {"labels": {"owner": "helm", "status": "uninstalling"},
            "annotations": {"meta.helm.sh/release-name": "r", "other": "x",
                            "meta.helm.sh/release-namespace": "n"}}}"#;
        for metadata in [parse(&protobuf), parse(json)] {
            assert_eq!(metadata.helm_release(), Some("n/r"));
            assert!(metadata.is_amid_deletion() && !metadata.is_being_deleted());
        }
    }

    proptest! {
        #[test]
        fn arbitrary_metadata_does_not_panic(meta in prop::collection::vec(any::<u8>(), 0..120)) {
            let owner_count = parse(&protobuf_object(&meta)).owners.len();
            prop_assert!(owner_count <= MAX_LIST_ITEMS);
        }
    }
}
