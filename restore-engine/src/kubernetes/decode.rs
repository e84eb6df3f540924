//! Converts a stored object into the JSON that an API server returns for it.
//!
//! The rules for zero values are those of Go's `encoding/json`. A field that is not a pointer is
//! always stored, so its absence means that the writer did not know it, and it is left out.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chrono::{DateTime, SecondsFormat};
use serde_json::{Map, Value as Json};

use super::cbor;
use super::fields::{Field, Message, Omit, Shape, ValueType};
use crate::format::fields::{ProtobufFields, ProtobufValue};

/// The maximum number of protobuf fields in an object. Two stored bytes can become a JSON object,
/// so the size of a value does not bound the memory.
const MAX_FIELDS: usize = 200_000;
/// The maximum nesting depth of messages. Those of the built-in kinds are less than half as deep.
const MAX_DEPTH: usize = 32;
/// The maximum number of unknown fields that are named.
const MAX_NAMED_UNKNOWN_FIELDS: usize = 32;

/// The treatment of protobuf fields that the table does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnknownFields {
    /// They appear under their numbers, as in `"#17": [1]`, with a list of their occurrences.
    Numbered,
    /// They are left out, so that an API server accepts the object.
    Omitted,
}

/// A decoded object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodedObject {
    /// The object, which is always a JSON object.
    pub json: Json,
    /// The paths of the first unknown fields, such as `spec.#17`.
    pub unknown_fields: Vec<String>,
    /// Whether the object is protobuf of an unknown kind, so that only its metadata has names.
    pub is_unknown_kind: bool,
}

/// Decodes a protobuf object. Returns `None` if it is malformed or exceeds a limit.
pub(super) fn decode_protobuf(
    api_version: &str,
    kind: &str,
    object: &[u8],
    unknown: UnknownFields,
) -> Option<DecodedObject> {
    let message = Message::of_kind(api_version, kind);
    let mut decoder = Decoder { unknown, unknown_fields: Vec::new(), path: Vec::new(), fields: 0 };
    let mut json = decoder.message(message.unwrap_or_else(Message::metadata_only), object)?;
    json.insert("apiVersion".into(), api_version.into());
    json.insert("kind".into(), kind.into());
    Some(DecodedObject {
        json: Json::Object(json),
        unknown_fields: decoder.unknown_fields,
        is_unknown_kind: message.is_none(),
    })
}

struct Decoder {
    unknown: UnknownFields,
    unknown_fields: Vec<String>,
    /// The fields that lead to the current message.
    path: Vec<&'static Field>,
    /// The number of fields read so far.
    fields: usize,
}

impl Decoder {
    /// Decodes a message. Returns `None` if it is malformed or exceeds a limit.
    fn message(&mut self, message: &'static Message, bytes: &[u8]) -> Option<Map<String, Json>> {
        if self.path.len() > MAX_DEPTH {
            return None;
        }

        let mut object = Map::new();
        let mut stored = ProtobufFields::new(bytes);
        loop {
            let start = stored.remaining();
            let Some(next) = stored.next() else { break };
            let (number, value) = next?;
            self.count_field()?;

            let mut is_decoded = false;
            if let Some(field) = message.field_with_number(number) {
                self.path.push(field);
                is_decoded = self.add_field(&mut object, field, value).is_some();
                self.path.pop();
            }
            if self.fields > MAX_FIELDS {
                return None;
            }
            if !is_decoded {
                let encoded = start.get(..start.len() - stored.remaining().len())?;
                self.add_unknown_field(&mut object, number, value, encoded);
            }
        }

        for field in &message.fields {
            let is_nullable = field.shape != Shape::Value || field.value_type == ValueType::Bytes;
            if let Some(name) = field.name
                && is_nullable
                && field.omit == Omit::Never
            {
                object.entry(name).or_insert(Json::Null);
            }
        }
        Some(object)
    }

    fn count_field(&mut self) -> Option<()> {
        self.fields += 1;
        if self.fields > MAX_FIELDS { None } else { Some(()) }
    }

    /// Adds one occurrence of a field. Returns `None` if the value does not have the field's type.
    fn add_field(
        &mut self,
        object: &mut Map<String, Json>,
        field: &Field,
        stored: ProtobufValue<'_>,
    ) -> Option<()> {
        let Some(name) = field.name else {
            object.extend(self.message(field.value_type.message()?, stored.as_bytes()?)?);
            return Some(());
        };

        match field.shape {
            Shape::Value | Shape::Pointer => {
                let value = self.value(field.value_type, stored)?;
                if !is_omitted(field, &value) {
                    object.insert(name.into(), value);
                }
            }
            Shape::List => {
                let item = self.value(field.value_type, stored)?;
                object.entry(name).or_insert(Json::Array(Vec::new())).as_array_mut()?.push(item);
            }
            Shape::Map => {
                let [key, value] = numbered_fields(stored)?;
                let value = self.value(field.value_type, value.unwrap_or(EMPTY))?;
                let entries = object.entry(name).or_insert(Json::Object(Map::new()));
                entries.as_object_mut()?.insert(text(key.unwrap_or(EMPTY))?, value);
            }
        }
        Some(())
    }

    fn value(&mut self, value_type: ValueType, stored: ProtobufValue<'_>) -> Option<Json> {
        Some(match value_type {
            ValueType::Bool => (stored.as_u64()? != 0).into(),
            ValueType::Int => stored.as_i64()?.into(),
            ValueType::String => text(stored)?.into(),
            ValueType::Bytes => STANDARD.encode(stored.as_bytes()?).into(),
            ValueType::Time => time(stored, SecondsFormat::Secs)?,
            ValueType::MicroTime => time(stored, SecondsFormat::Micros)?,
            ValueType::Quantity => match numbered_fields(stored)? {
                [Some(quantity)] => text(quantity)?.into(),
                [None] => "0".into(),
            },
            ValueType::IntOrString => match numbered_fields(stored)? {
                [Some(ProtobufValue::Varint(1)), _, name] => text(name.unwrap_or(EMPTY))?.into(),
                [_, number, _] => number.unwrap_or(ZERO).as_i64()?.into(),
            },
            ValueType::Json => match numbered_fields(stored)? {
                [None | Some(EMPTY)] => Json::Null,
                [Some(json)] => embedded_document(json.as_bytes()?)?,
            },
            ValueType::Strings => {
                let mut items = Vec::new();
                for field in ProtobufFields::new(stored.as_bytes()?) {
                    let (1, item) = field? else { return None };
                    self.count_field()?;
                    items.push(text(item)?);
                }
                items.into()
            }
            ValueType::Message(_) => {
                Json::Object(self.message(value_type.message()?, stored.as_bytes()?)?)
            }
        })
    }

    /// Records a field that has an unknown number or an unexpected type. `encoded` is the field
    /// with its tag.
    fn add_unknown_field(
        &mut self,
        object: &mut Map<String, Json>,
        number: u64,
        stored: ProtobufValue<'_>,
        encoded: &[u8],
    ) {
        let name = format!("#{number}");
        if self.unknown_fields.len() < MAX_NAMED_UNKNOWN_FIELDS {
            let mut path: Vec<_> = self.path.iter().filter_map(|field| field.name).collect();
            path.push(&name);
            let path = path.join(".");
            if !self.unknown_fields.contains(&path) {
                self.unknown_fields.push(path);
            }
        }
        if self.unknown == UnknownFields::Omitted {
            return;
        }

        let value: Json = match (stored, stored.as_str()) {
            (_, Some(text)) if !text.contains(char::is_control) => text.into(),
            (ProtobufValue::Varint(number), _) => number.cast_signed().into(),
            (ProtobufValue::Bytes(bytes), _) => STANDARD.encode(bytes).into(),
            (ProtobufValue::Fixed, _) => STANDARD.encode(encoded).into(),
        };
        if let Json::Array(occurrences) = object.entry(name).or_insert(Json::Array(Vec::new())) {
            occurrences.push(value);
        }
    }
}

const EMPTY: ProtobufValue<'static> = ProtobufValue::Bytes(&[]);
const ZERO: ProtobufValue<'static> = ProtobufValue::Varint(0);

/// Returns `true` if Go leaves this stored value of a field out of JSON.
fn is_omitted(field: &Field, value: &Json) -> bool {
    let is_scalar = matches!(
        field.value_type,
        ValueType::Bool | ValueType::Int | ValueType::String | ValueType::Bytes
    );
    let is_zero = value.is_null()
        || *value == false
        || *value == 0
        || *value == ""
        || value.as_object().is_some_and(Map::is_empty);
    match field.omit {
        _ if field.shape == Shape::Pointer => false,
        Omit::Never => false,
        Omit::Empty => is_scalar && is_zero,
        Omit::Zero => is_zero,
    }
}

/// Returns the fields 1 to `N` of a message. Returns `None` if it is malformed or has others.
fn numbered_fields<const N: usize>(
    message: ProtobufValue<'_>,
) -> Option<[Option<ProtobufValue<'_>>; N]> {
    let mut values = [None; N];
    for field in ProtobufFields::new(message.as_bytes()?) {
        let (number, value) = field?;
        *values.get_mut(usize::try_from(number).ok()?.checked_sub(1)?)? = Some(value);
    }
    Some(values)
}

fn text(stored: ProtobufValue<'_>) -> Option<String> {
    Some(String::from_utf8_lossy(stored.as_bytes()?).into_owned())
}

/// Parses the bytes of a `RawExtension` or `FieldsV1`, which Kubernetes accepts as JSON or CBOR.
fn embedded_document(bytes: &[u8]) -> Option<Json> {
    if bytes.first()?.is_ascii() {
        serde_json::from_slice(bytes).ok()
    } else {
        serde_json::from_slice(&cbor::to_json(bytes).ok()?).ok()
    }
}

fn time(stored: ProtobufValue<'_>, format: SecondsFormat) -> Option<Json> {
    let (seconds, nanos) = match numbered_fields(stored)? {
        [None, None] => return Some(Json::Null),
        [seconds, nanos] => (seconds.unwrap_or(ZERO).as_i64()?, nanos.unwrap_or(ZERO).as_u64()?),
    };
    let time = DateTime::from_timestamp(seconds, nanos.try_into().ok()?)?;
    Some(time.to_rfc3339_opts(format, true).into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kubernetes::Object;
    use crate::kubernetes::message::encode::{envelope, message};

    fn decode(value: &[u8], unknown: UnknownFields) -> Option<DecodedObject> {
        Object::plain(b"", value).decode(unknown)
    }

    fn check(api_version: &str, kind: &str, object: &[u8], mut expected: Json) -> Vec<String> {
        expected["apiVersion"] = api_version.into();
        expected["kind"] = kind.into();
        let decoded =
            decode(&envelope(api_version, kind, object), UnknownFields::Numbered).unwrap();
        assert_eq!(decoded.json, expected);
        decoded.unknown_fields
    }

    #[test]
    fn zero_values_follow_the_rules_of_go() {
        // `replicas` is a pointer, and `paused` is not. The selector is unset, and not optional.
        let spec = [b"\x08\0\x38\0".as_slice(), &message(&[(4, b"\x0a\0")])].concat();
        let metadata = message(&[(1, b"web"), (2, b""), (8, b""), (15, b"")]);
        let object = message(&[(1, &metadata), (2, &spec), (3, b"\x10\0")]);
        let expected = json!({"metadata": {"name": "web"}, "status": {},
            "spec": {"replicas": 0, "selector": null, "strategy": {}}});
        assert_eq!(check("apps/v1", "Deployment", &object, expected), [""; 0]);
    }

    #[test]
    fn special_types_have_their_own_json() {
        let limits = message(&[(1, &message(&[(1, b"cpu"), (2, b"\x0a\x04100m")]))]);
        let probe = |port: &[u8]| message(&[(1, &message(&[(3, &message(&[(1, port)]))]))]);
        let (by_number, by_name) = (probe(b"\x08\0\x10\0\x1a\0"), probe(b"\x08\x01\x1a\x01p"));
        let container = message(&[(8, &limits), (10, &by_number), (11, &by_name)]);
        let manager = message(&[(4, b"\x08\x09\x10\0"), (7, &message(&[(1, br#"{"f:a":{}}"#)]))]);
        let cases = [
            (
                "v1",
                "Pod",
                message(&[(1, &message(&[(17, &manager)])), (2, &message(&[(2, &container)]))]),
                json!({"metadata": {"managedFields": [
                        {"time": "1970-01-01T00:00:09Z", "fieldsV1": {"f:a": {}}}]},
                    "spec": {"containers": [{"resources": {"limits": {"cpu": "100m"}},
                        "livenessProbe": {"tcpSocket": {"port": 0}},
                        "readinessProbe": {"tcpSocket": {"port": "p"}}}]}}),
            ),
            (
                "coordination.k8s.io/v1",
                "Lease",
                message(&[(2, &message(&[(4, b"\x08\x09\x10\xe8\x07")]))]),
                json!({"spec": {"renewTime": "1970-01-01T00:00:09.000001Z"}}),
            ),
            (
                "certificates.k8s.io/v1",
                "CertificateSigningRequest",
                message(&[(2, &message(&[(6, &message(&[(1, b"k"), (2, b"\x0a\x01v")]))]))]),
                json!({"spec": {"request": null, "extra": {"k": ["v"]}}}),
            ),
            (
                "scheduling.k8s.io/v1",
                "PriorityClass",
                b"\x10\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01".to_vec(),
                json!({"value": -1}),
            ),
        ];
        for (api_version, kind, object, expected) in cases {
            assert_eq!(check(api_version, kind, &object, expected), [""; 0]);
        }
    }

    #[test]
    fn unknown_fields_are_numbered_and_named() {
        // An unknown text, a number in place of the data, and an unknown fixed-size value.
        let object = [&*message(&[(1, &message(&[(99, b"new")]))]), b"\x10\x07\x4d\0\0\0\x01"];
        let expected = json!({"metadata": {"#99": ["new"]}, "#2": [7], "#9": ["TQAAAAE="]});
        let named = check("v1", "ConfigMap", &object.concat(), expected);
        assert_eq!(named, ["metadata.#99", "#2", "#9"]);

        let value = envelope("v1", "ConfigMap", &object.concat());
        let omitted = decode(&value, UnknownFields::Omitted).unwrap();
        assert_eq!(omitted.json, json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {}}));
        assert_eq!(omitted.unknown_fields, named);

        let route = message(&[(1, b"\x0a\x01a"), (2, b"host")]);
        check("a.io/v1", "Route", &route, json!({"metadata": {"name": "a"}, "#2": ["host"]}));
    }

    #[test]
    fn object_with_too_many_fields_is_refused() {
        let object = message(&[(2, &b"\x12\0".repeat(MAX_FIELDS))]);
        assert_eq!(decode(&envelope("v1", "Pod", &object), UnknownFields::Numbered), None);
    }
}
