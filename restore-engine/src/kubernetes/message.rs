//! Reads the fields of a stored object through one interface for both JSON and protobuf.

use chrono::{DateTime, Utc};
use serde_json::Value as Json;

use super::fields::Message;
use super::value::protobuf_bytes_field;
use crate::format::fields::{ProtobufFields, ProtobufValue};

/// The length at which text fields are truncated. Kubernetes names have at most 253 characters.
const MAX_TEXT_BYTES: usize = 512;
/// The maximum number of items to read from a list. This exceeds the size of the default node port
/// range.
const MAX_LIST_ITEMS: usize = 4096;

/// The value of a field, which is a message or a scalar. A missing or mistyped field reads as
/// empty, like a Go zero value.
#[derive(Clone, Copy)]
pub(super) enum FieldValue<'a> {
    Json(&'a Json),
    /// A stored value, with its type if that is a message with named fields.
    Protobuf(ProtobufValue<'a>, Option<&'static Message>),
    Absent,
}

impl<'a> FieldValue<'a> {
    /// Returns the field with this JSON name. The fields of an inlined message are not found.
    pub(super) fn get(self, name: &str) -> Self {
        match self {
            Self::Json(json) => json.get(name).filter(|json| !json.is_null()).map(Self::Json),
            _ => self.protobuf_occurrences(name).next(),
        }
        .unwrap_or(Self::Absent)
    }

    /// Returns the items of a repeated field.
    pub(super) fn list_items(self, name: &str) -> impl Iterator<Item = Self> {
        let array = match self {
            Self::Json(json) => json.get(name).and_then(Json::as_array),
            _ => None,
        };
        array
            .into_iter()
            .flatten()
            .map(Self::Json)
            .chain(self.protobuf_occurrences(name))
            .take(MAX_LIST_ITEMS)
    }

    /// Returns the entries of a map of strings.
    pub(super) fn map_entries(self, name: &str) -> impl Iterator<Item = (&'a str, Self)> {
        let object = match self {
            Self::Json(json) => json.get(name).and_then(Json::as_object),
            _ => None,
        };
        let from_json = object.into_iter().flatten().map(|(key, json)| (&**key, Self::Json(json)));
        let from_protobuf = self.protobuf_occurrences(name).filter_map(|entry| {
            let [key, value] =
                [1, 2].map(|number| protobuf_bytes_field(entry.bytes(), number).unwrap_or(&[]));
            let value = Self::Protobuf(ProtobufValue::Bytes(value), None);
            Some((str::from_utf8(key).ok()?, value))
        });
        from_json.chain(from_protobuf)
    }

    /// Returns the text under a key of a map field, such as a label.
    pub(super) fn map_text(self, field: &str, key: &str) -> String {
        let entry = self.map_entries(field).find(|(entry_key, _)| *entry_key == key);
        entry.map(|(_, value)| value.text()).unwrap_or_default()
    }

    pub(super) const fn is_present(self) -> bool {
        !matches!(self, Self::Absent)
    }

    pub(super) fn bytes(self) -> &'a [u8] {
        match self {
            Self::Json(json) => json.as_str().map(str::as_bytes),
            Self::Protobuf(value, _) => value.as_bytes(),
            Self::Absent => None,
        }
        .unwrap_or_default()
    }

    pub(super) fn text(self) -> String {
        let mut text = String::from_utf8_lossy(self.bytes()).into_owned();
        text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        text
    }

    pub(super) fn number(self) -> u64 {
        match self {
            Self::Json(json) => json.as_u64().or(json.as_bool().map(u64::from)),
            Self::Protobuf(value, _) => value.as_u64(),
            Self::Absent => None,
        }
        .unwrap_or_default()
    }

    /// Reads a `Time`, which is text in JSON and a message in protobuf.
    pub(super) fn time(self) -> Option<DateTime<Utc>> {
        if let Self::Json(json) = self {
            return json.as_str()?.parse().ok();
        }
        let (_, seconds) =
            ProtobufFields::new(self.bytes()).flatten().find(|field| field.0 == 1)?;
        DateTime::from_timestamp(seconds.as_i64()?, 0)
    }

    pub(super) fn is_true(self) -> bool {
        self.number() != 0
    }

    /// Returns every occurrence of the protobuf field with this JSON name.
    fn protobuf_occurrences(self, name: &str) -> impl Iterator<Item = Self> {
        let field = match self {
            Self::Protobuf(_, Some(message)) => message.field_with_name(name),
            _ => None,
        };
        let stored = ProtobufFields::new(if field.is_some() { self.bytes() } else { &[] });
        stored.flatten().filter_map(move |(number, value)| match field {
            Some(field) if field.number == number => {
                Some(Self::Protobuf(value, field.value_type.message()))
            }
            _ => None,
        })
    }
}

/// Builds protobuf values for tests.
#[cfg(test)]
pub(super) mod encode {
    /// Encodes length-delimited fields.
    pub(in crate::kubernetes) fn message(fields: &[(u64, &[u8])]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (number, content) in fields {
            prost::encoding::encode_varint(number << 3 | 2, &mut bytes);
            prost::encoding::encode_varint(content.len() as u64, &mut bytes);
            bytes.extend_from_slice(content);
        }
        bytes
    }

    pub(in crate::kubernetes) fn envelope(api_version: &str, kind: &str, object: &[u8]) -> Vec<u8> {
        let type_meta = message(&[(1, api_version.as_bytes()), (2, kind.as_bytes())]);
        [b"k8s\0", &*message(&[(1, &type_meta), (2, object)])].concat()
    }
}
