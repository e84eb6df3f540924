//! Reads the fields of a stored object through one interface for both JSON and protobuf.

use chrono::{DateTime, Utc};
use serde_json::Value as Json;

use super::metadata::MAX_OBJECT_BYTES;
use super::value::{Encoding, PROTOBUF_PREFIX, encoding, protobuf_bytes_field};
use crate::format::fields::{ProtobufFields, ProtobufValue};

/// The JSON name and the protobuf number of a field.
pub(super) type FieldId = (&'static str, u64);

/// The length at which text fields are truncated. Kubernetes names have at most 253 characters.
const MAX_TEXT_CHARS: usize = 512;
/// The maximum number of items to read from a list. This exceeds the size of the default node port
/// range.
const MAX_LIST_ITEMS: usize = 4096;

/// A stored Kubernetes object, with its JSON or protobuf envelope parsed.
pub(super) enum StoredObject<'a> {
    Json(Json),
    Protobuf { api_version: &'a str, kind: &'a str, object: &'a [u8] },
}

impl<'a> StoredObject<'a> {
    /// Parses a stored value. Returns `None` if the value is encrypted, CBOR, malformed or too
    /// large.
    pub(super) fn parse(value: &'a [u8]) -> Option<Self> {
        if value.len() > MAX_OBJECT_BYTES {
            return None;
        }
        let Some(envelope) = value.strip_prefix(PROTOBUF_PREFIX) else {
            return serde_json::from_slice(value).ok().filter(Json::is_object).map(Self::Json);
        };
        let Encoding::Protobuf { api_version, kind } = encoding(value) else { return None };
        Some(Self::Protobuf { api_version, kind, object: protobuf_bytes_field(envelope, 2)? })
    }

    pub(super) fn root(&self) -> FieldValue<'_> {
        match self {
            Self::Json(json) => FieldValue::Json(json),
            Self::Protobuf { object, .. } => FieldValue::Protobuf(ProtobufValue::Bytes(object)),
        }
    }

    /// Returns `apiVersion` and `kind`.
    pub(super) fn type_meta(&self) -> (String, String) {
        match self {
            Self::Json(json) => (
                FieldValue::Json(&json["apiVersion"]).text(),
                FieldValue::Json(&json["kind"]).text(),
            ),
            Self::Protobuf { api_version, kind, .. } => {
                (truncate_text(api_version), truncate_text(kind))
            }
        }
    }
}

/// The value of a field, which is a message or a scalar. A missing or mistyped field reads as
/// empty, like a Go zero value.
#[derive(Clone, Copy)]
pub(super) enum FieldValue<'a> {
    Json(&'a Json),
    Protobuf(ProtobufValue<'a>),
    Absent,
}

impl<'a> FieldValue<'a> {
    pub(super) fn get(self, (name, number): FieldId) -> Self {
        match self {
            Self::Json(json) => json.get(name).filter(|json| !json.is_null()).map(Self::Json),
            _ => self.protobuf_occurrences(number).next(),
        }
        .unwrap_or(Self::Absent)
    }

    /// Returns the items of a repeated field.
    pub(super) fn list_items(self, (name, number): FieldId) -> impl Iterator<Item = Self> {
        let array = match self {
            Self::Json(json) => json.get(name).and_then(Json::as_array),
            _ => None,
        };
        array
            .into_iter()
            .flatten()
            .map(Self::Json)
            .chain(self.protobuf_occurrences(number))
            .take(MAX_LIST_ITEMS)
    }

    /// Returns the entries of a map field.
    pub(super) fn map_entries(
        self,
        (name, number): FieldId,
    ) -> impl Iterator<Item = (&'a str, Self)> {
        let object = match self {
            Self::Json(json) => json.get(name).and_then(Json::as_object),
            _ => None,
        };
        let from_json = object.into_iter().flatten().map(|(key, json)| (&**key, Self::Json(json)));
        let from_protobuf = self.protobuf_occurrences(number).filter_map(|entry| {
            let key = std::str::from_utf8(entry.get(("key", 1)).bytes()).ok()?;
            Some((key, entry.get(("value", 2))))
        });
        from_json.chain(from_protobuf)
    }

    /// Returns the text under a key of a map field, such as a label.
    pub(super) fn map_text(self, field: FieldId, key: &str) -> String {
        let entry = self.map_entries(field).find(|(entry_key, _)| *entry_key == key);
        entry.map(|(_, value)| value.text()).unwrap_or_default()
    }

    pub(super) const fn is_present(self) -> bool {
        !matches!(self, Self::Absent)
    }

    pub(super) fn bytes(self) -> &'a [u8] {
        match self {
            Self::Json(json) => json.as_str().map(str::as_bytes),
            Self::Protobuf(value) => value.as_bytes(),
            Self::Absent => None,
        }
        .unwrap_or_default()
    }

    pub(super) fn text(self) -> String {
        truncate_text(&String::from_utf8_lossy(self.bytes()))
    }

    pub(super) fn number(self) -> u64 {
        match self {
            Self::Json(json) => json.as_u64().or(json.as_bool().map(u64::from)),
            Self::Protobuf(value) => value.as_u64(),
            Self::Absent => None,
        }
        .unwrap_or_default()
    }

    /// Reads a `Time`, which is text in JSON and a message in protobuf.
    pub(super) fn time(self) -> Option<DateTime<Utc>> {
        if let Self::Json(json) = self {
            return json.as_str()?.parse().ok();
        }
        let seconds = Some(self.get(("seconds", 1))).filter(|seconds| seconds.is_present())?;
        DateTime::from_timestamp(seconds.number().try_into().ok()?, 0)
    }

    pub(super) fn is_true(self) -> bool {
        self.number() != 0
    }

    /// Returns every occurrence of the protobuf field with the given number.
    fn protobuf_occurrences(self, number: u64) -> impl Iterator<Item = Self> {
        let message = match self {
            Self::Protobuf(ProtobufValue::Bytes(message)) => message,
            _ => &[],
        };
        let fields = ProtobufFields::new(message)
            .flatten()
            .filter(move |(field_number, _)| *field_number == number);
        fields.map(|(_, value)| Self::Protobuf(value))
    }
}

fn truncate_text(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}
