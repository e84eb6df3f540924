//! Reads selected fields of an object's metadata from JSON or protobuf.
//!
//! The field numbers come from `ObjectMeta` in k8s.io/apimachinery, pkg/apis/meta/v1.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::value::{Document, protobuf_bytes_field};
use crate::format::fields::ProtobufFields;

/// The maximum number of items to keep from a list, such as owner references or field managers.
const MAX_LIST_ITEMS: usize = 64;

/// The metadata of a Kubernetes object. It is empty if the value is encrypted, unreadable or not an
/// object.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    /// The object's UID.
    pub uid: String,
    deletion_timestamp: Option<IgnoredAny>,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<HelmAnnotations>,
    #[serde(deserialize_with = "deserialize_bounded_list")]
    owner_references: Vec<OwnerReference>,
    #[serde(deserialize_with = "deserialize_bounded_list")]
    managed_fields: Vec<ManagedFieldsEntry>,
}

/// The annotations that Helm 3 puts on every object of a release.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct HelmAnnotations {
    #[serde(rename = "meta.helm.sh/release-namespace")]
    namespace: String,
    #[serde(rename = "meta.helm.sh/release-name")]
    name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct OwnerReference {
    uid: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct ManagedFieldsEntry {
    manager: String,
    time: Option<DateTime<Utc>>,
}

impl Metadata {
    /// Parses the metadata from an etcd value.
    #[must_use]
    pub fn parse(value: &[u8]) -> Self {
        #[derive(Deserialize)]
        struct ObjectWithMetadata {
            metadata: Metadata,
        }

        let metadata = match Document::open_for_parsing(value) {
            Some(Document::Protobuf { object, .. }) => Self::from_protobuf(&object),
            Some(Document::Json { text, .. }) => {
                let object = serde_json::from_slice::<ObjectWithMetadata>(&text);
                object.ok().map(|object| object.metadata)
            }
            None => None,
        };
        metadata.unwrap_or_default()
    }

    fn from_protobuf(object: &[u8]) -> Option<Self> {
        // Field 1 of every object is its `ObjectMeta`.
        let meta = protobuf_bytes_field(object, 1)?;
        let text = |message, number| {
            String::from_utf8_lossy(protobuf_bytes_field(message, number).unwrap_or_default())
                .into_owned()
        };
        let repeated = |number| {
            let fields = ProtobufFields::new(meta)
                .flatten()
                .filter(move |(field_number, _)| *field_number == number);
            fields.filter_map(|(_, value)| value.as_bytes())
        };
        let time = |entry| {
            let (_, seconds) = ProtobufFields::new(protobuf_bytes_field(entry, 4)?)
                .flatten()
                .find(|field| field.0 == 1)?;
            DateTime::from_timestamp(seconds.as_i64()?, 0)
        };
        let manager = |entry| ManagedFieldsEntry { manager: text(entry, 1), time: time(entry) };

        let mut annotations = HelmAnnotations::default();
        for entry in repeated(12) {
            match protobuf_bytes_field(entry, 1) {
                Some(b"meta.helm.sh/release-namespace") => annotations.namespace = text(entry, 2),
                Some(b"meta.helm.sh/release-name") => annotations.name = text(entry, 2),
                _ => {}
            }
        }

        Some(Self {
            labels: Some(repeated(11).map(|entry| (text(entry, 1), text(entry, 2))).collect()),
            annotations: Some(annotations),
            uid: text(meta, 5),
            deletion_timestamp: protobuf_bytes_field(meta, 9).map(|_| IgnoredAny),
            owner_references: repeated(13)
                .take(MAX_LIST_ITEMS)
                .map(|owner| OwnerReference { uid: text(owner, 4) })
                .collect(),
            managed_fields: repeated(17).take(MAX_LIST_ITEMS).map(manager).collect(),
        })
    }

    /// Returns `true` if Kubernetes had started to delete the object. Such an object remains until
    /// its finalizers complete, and a namespace remains until it is empty.
    #[must_use]
    pub const fn is_being_deleted(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    /// Returns the UIDs of the object's owners. Kubernetes deletes an object whose owners no longer
    /// exist.
    pub fn owners(&self) -> impl Iterator<Item = &str> {
        self.owner_references.iter().map(|owner| owner.uid.as_str())
    }

    /// Returns each field manager with the time of its last change, to the second. A write that
    /// only removes fields changes no time.
    pub fn managers(&self) -> impl Iterator<Item = (&str, DateTime<Utc>)> {
        self.managed_fields.iter().filter_map(|entry| Some((entry.manager.as_str(), entry.time?)))
    }

    /// Returns the object's labels.
    #[must_use]
    pub fn labels(&self) -> &BTreeMap<String, String> {
        static NO_LABELS: BTreeMap<String, String> = BTreeMap::new();
        self.labels.as_ref().unwrap_or(&NO_LABELS)
    }

    /// Returns the Helm release that installed the object, as `NAMESPACE/NAME`.
    #[must_use]
    pub fn helm_release(&self) -> Option<String> {
        let HelmAnnotations { namespace, name } = self.annotations.as_ref()?;
        if name.is_empty() { None } else { Some(format!("{namespace}/{name}")) }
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

/// Deserializes the first [`MAX_LIST_ITEMS`] items of a list. `null` is treated as an empty list.
pub(super) fn deserialize_bounded_list<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Deserialize<'de>,
{
    struct BoundedListVisitor<T>(Vec<T>);
    impl<'de, T: Deserialize<'de>> serde::de::Visitor<'de> for BoundedListVisitor<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a list")
        }

        fn visit_unit<E>(self) -> Result<Vec<T>, E> {
            Ok(self.0)
        }

        fn visit_seq<A: serde::de::SeqAccess<'de>>(
            mut self,
            mut items: A,
        ) -> Result<Vec<T>, A::Error> {
            while let Some(item) = items.next_element()? {
                if self.0.len() < MAX_LIST_ITEMS {
                    self.0.push(item);
                }
            }
            Ok(self.0)
        }
    }
    deserializer.deserialize_any(BoundedListVisitor(Vec::new()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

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
            assert_eq!(Metadata::parse(value).is_being_deleted(), expected, "{number}");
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
        for metadata in [Metadata::parse(&protobuf), Metadata::parse(json)] {
            let managers = metadata.managers().map(|(name, time)| (name, time.timestamp()));
            assert!(managers.eq([("b", 9), ("a", 5)]));
            assert_eq!(metadata.uid, "u");
            assert!(metadata.owners().eq(["o"]));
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
        for metadata in [Metadata::parse(&protobuf), Metadata::parse(json)] {
            assert_eq!(metadata.helm_release().as_deref(), Some("n/r"));
            assert!(metadata.is_amid_deletion() && !metadata.is_being_deleted());
        }
    }

    proptest! {
        #[test]
        fn arbitrary_metadata_does_not_panic(meta in prop::collection::vec(any::<u8>(), 0..120)) {
            let owner_count = Metadata::parse(&protobuf_object(&meta)).owners().count();
            prop_assert!(owner_count <= MAX_LIST_ITEMS);
        }
    }
}
