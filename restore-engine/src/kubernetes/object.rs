//! Reads one stored value. It is decrypted and parsed only as far as a caller needs, and only once.

use std::borrow::Cow;
use std::cell::{LazyCell, OnceCell};

use serde::Deserialize;
use serde_json::Value as Json;

use super::decode::{DecodedObject, UnknownFields, decode_protobuf};
use super::fields::Message;
use super::message::FieldValue;
use super::metadata::Metadata;
use super::roles::Role;
use super::value::{Document, ENCRYPTED_PREFIX};
use super::{ObjectKey, ObjectKind};
use crate::format::fields::ProtobufValue;

/// The values of the `endpointslice.kubernetes.io/managed-by` label for the built-in controllers.
const ENDPOINT_SLICE_CONTROLLERS: [&str; 2] =
    ["endpointslice-controller.k8s.io", "endpointslicemirroring-controller.k8s.io"];

type Decrypt<'a> = Box<dyn FnOnce() -> Cow<'a, [u8]> + 'a>;

/// An etcd key with its value, read as a Kubernetes object. A value that is no readable object has
/// empty metadata and no fields.
pub struct Object<'a> {
    key: &'a [u8],
    plaintext: LazyCell<Cow<'a, [u8]>, Decrypt<'a>>,
    document: OnceCell<Option<Document<'a>>>,
    /// The whole value, if it is JSON.
    json: OnceCell<Option<Json>>,
    metadata: OnceCell<Metadata>,
}

impl<'a> Object<'a> {
    /// Wraps a stored value. `decrypt` is called if the value is encrypted and must be read, and
    /// returns it unchanged if there is no key for it.
    pub fn new(
        key: &'a [u8],
        stored: &'a [u8],
        decrypt: impl FnOnce() -> Cow<'a, [u8]> + 'a,
    ) -> Self {
        let open: Decrypt<'a> = Box::new(move || {
            if stored.starts_with(ENCRYPTED_PREFIX) { decrypt() } else { Cow::Borrowed(stored) }
        });
        Self {
            key,
            plaintext: LazyCell::new(open),
            document: OnceCell::new(),
            json: OnceCell::new(),
            metadata: OnceCell::new(),
        }
    }

    /// Wraps a value without a way to decrypt it.
    #[must_use]
    pub fn plain(key: &'a [u8], value: &'a [u8]) -> Self {
        Self::new(key, value, move || Cow::Borrowed(value))
    }

    /// Returns the etcd key.
    #[must_use]
    pub const fn key(&self) -> &'a [u8] {
        self.key
    }

    /// Returns the kind and the name, or `None` if the key is outside Kubernetes.
    #[must_use]
    pub fn name(&self) -> Option<ObjectKey<'a>> {
        ObjectKey::parse(self.key)
    }

    /// Returns the decrypted value, or the stored one if it cannot be decrypted.
    #[must_use]
    pub fn plaintext(&self) -> &[u8] {
        &self.plaintext
    }

    /// Returns the metadata. The rest of the object is skipped, which is much faster than parsing.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        self.metadata.get_or_init(|| self.read_metadata().unwrap_or_default())
    }

    /// Returns `true` if Kubernetes writes the object automatically, so that no restore needs to.
    /// Related objects are not considered, and so Endpoints are not recognized.
    #[must_use]
    pub fn is_managed(&self) -> bool {
        let Some(name) = self.name() else { return false };
        match name.role() {
            Role::Transient => return true,
            Role::Derived if name.resource != "endpoints" => {}
            _ => return false,
        }

        let metadata = self.metadata();
        match metadata.labels().get("endpointslice.kubernetes.io/managed-by") {
            Some(manager) if name.resource == "endpointslices" && !manager.is_empty() => {
                ENDPOINT_SLICE_CONTROLLERS.contains(&manager.as_str())
            }
            _ => metadata.owners.iter().any(|owner| owner.is_controller),
        }
    }

    /// Returns the custom kind that the object defines, if it is a readable CRD.
    #[must_use]
    pub fn defined_kind(&self) -> Option<ObjectKind> {
        if !self.name()?.is_definition() {
            return None;
        }
        ObjectKind::defined_by(self.plaintext())
    }

    /// Returns the whole object as an API server would, unless it is unreadable or exceeds a limit.
    #[must_use]
    pub fn decode(&self, unknown: UnknownFields) -> Option<DecodedObject> {
        match self.document()? {
            Document::Json { text, .. } => Some(DecodedObject {
                json: serde_json::from_slice(text).ok()?,
                unknown_fields: Vec::new(),
                is_unknown_kind: false,
            }),
            Document::Protobuf { api_version, kind, object } => {
                decode_protobuf(api_version, kind, object, unknown)
            }
        }
    }

    /// Returns the fields of the object, or `None` if it is unreadable.
    pub(super) fn root(&self) -> Option<FieldValue<'_>> {
        match self.document()? {
            Document::Json { text, .. } => {
                let json = self.json.get_or_init(|| serde_json::from_slice(text).ok());
                json.as_ref().map(FieldValue::Json)
            }
            Document::Protobuf { api_version, kind, object } => {
                let message = Message::of_kind(api_version, kind)
                    .or_else(|| Message::of_stable_kind(kind))
                    .unwrap_or_else(Message::metadata_only);
                Some(FieldValue::Protobuf(ProtobufValue::Bytes(object), Some(message)))
            }
        }
    }

    /// Returns `apiVersion` and `kind`, or `None` if the object is unreadable.
    pub(super) fn type_meta(&self) -> Option<[FieldValue<'_>; 2]> {
        if let Document::Protobuf { api_version, kind, .. } = self.document()? {
            let texts = [api_version, kind].map(|text| ProtobufValue::Bytes(text.as_bytes()));
            return Some(texts.map(|text| FieldValue::Protobuf(text, None)));
        }
        let root = self.root()?;
        Some([root.get("apiVersion"), root.get("kind")])
    }

    fn document(&self) -> Option<&Document<'a>> {
        let open = || match &*self.plaintext {
            Cow::Borrowed(stored) => Document::open_for_parsing(stored),
            Cow::Owned(decrypted) => Some(Document::open_for_parsing(decrypted)?.into_owned()),
        };
        self.document.get_or_init(open).as_ref()
    }

    fn read_metadata(&self) -> Option<Metadata> {
        #[derive(Deserialize)]
        struct MetadataOnly {
            #[serde(default)]
            metadata: Json,
        }

        match self.document()? {
            Document::Json { text, .. } => {
                let MetadataOnly { metadata } = serde_json::from_slice(text).ok()?;
                Some(Metadata::read(FieldValue::Json(&metadata)))
            }
            Document::Protobuf { object, .. } => {
                let message = Some(Message::metadata_only());
                let root = FieldValue::Protobuf(ProtobufValue::Bytes(object), message);
                Some(Metadata::read(root.get("metadata")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use serde_json::json;

    use super::*;

    #[test]
    fn value_is_decrypted_once_and_only_if_it_is_read() {
        let calls = Cell::new(0);
        let object = Object::new(b"/registry/secrets/a/b", b"k8s:enc:aesgcm:v1:a:b", || {
            calls.set(calls.get() + 1);
            Cow::Owned(br#"{"metadata": {"uid": "u"}}"#.to_vec())
        });
        assert_eq!((object.is_managed(), object.defined_kind(), calls.get()), (false, None, 0));

        assert_eq!(object.metadata().uid, "u");
        assert!(object.facts().is_some() && object.decode(UnknownFields::Omitted).is_some());
        assert_eq!(calls.get(), 1);
    }

    #[test]
    fn derived_object_is_managed_only_if_it_has_a_controller() {
        let owned = json!({"ownerReferences": [{"controller": true}]});
        let slice = |manager| {
            json!({"labels": {"endpointslice.kubernetes.io/managed-by": manager},
                "ownerReferences": [{"controller": true}]})
        };
        let cases = [
            ("events/a/b", json!({}), true),
            ("pods/a/b", json!({"ownerReferences": [{}]}), false),
            ("pods/a/b", owned.clone(), true),
            ("jobs/a/b", owned.clone(), false),
            ("example.com/pods/a/b", owned, false),
            ("endpointslices/a/b", slice("endpointslice-controller.k8s.io"), true),
            ("endpointslices/a/b", slice("example.com"), false),
        ];
        for (path, metadata, expected) in cases {
            let key = format!("/registry/{path}");
            let value = json!({"metadata": metadata}).to_string();
            let is_managed = Object::plain(key.as_bytes(), value.as_bytes()).is_managed();
            assert_eq!(is_managed, expected, "{path}");
        }
    }
}
