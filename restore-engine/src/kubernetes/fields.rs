//! Reads the table of the protobuf fields of Kubernetes' built-in kinds.
//!
//! `tests/kubernetes` generates `fields.txt`. A line without indentation starts a message, and
//! has its API version and name. Each indented line is one field:
//!
//! ```text
//! apps/v1.DeploymentSpec
//!  1 replicas *int omitempty
//! ```
//!
//! The words are the field number, the JSON name (`-` if the field is inlined), the type and Go's
//! JSON option. A type may start with `*` for a pointer, `[]` for a list or `{}` for a map. A
//! message type without an API version has that of the enclosing message.

use std::collections::HashMap;
use std::sync::LazyLock;

/// The message that has only the metadata of an object, which is field 1 of every kind.
const METADATA_ONLY: (&str, &str) = ("meta.k8s.io/v1", "PartialObjectMetadata");

static TABLE: LazyLock<Table> = LazyLock::new(|| {
    Table::parse(include_str!("fields.txt")).expect("a test parses the committed table")
});

/// A protobuf message type.
#[derive(Debug)]
pub(super) struct Message {
    api_version: &'static str,
    name: &'static str,
    /// The fields, in ascending order of their numbers.
    pub(super) fields: Vec<Field>,
}

/// A field of a [`Message`].
#[derive(Debug)]
pub(super) struct Field {
    pub(super) number: u64,
    /// The JSON name, or `None` if JSON has the field's own fields in its place.
    pub(super) name: Option<&'static str>,
    pub(super) shape: Shape,
    /// The type of the value, or of each item of a list or map.
    pub(super) value_type: ValueType,
    pub(super) omit: Omit,
}

/// The way in which a Go struct holds the values of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// One value, which is stored even if it is zero.
    Value,
    /// A value that is stored only if it is set. A stored zero is therefore meaningful.
    Pointer,
    List,
    /// A map with string keys.
    Map,
}

/// The values that Go leaves out of JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Omit {
    Never,
    /// Unset pointers, empty lists and maps, and zero scalars.
    Empty,
    /// Also zero structs. The fields that Kubernetes has removed are marked this way too.
    Zero,
}

/// The type of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueType {
    Bool,
    Int,
    String,
    Bytes,
    Time,
    MicroTime,
    Quantity,
    IntOrString,
    /// A message whose field 1 contains JSON or CBOR.
    Json,
    /// A message whose field 1 is a list of strings.
    Strings,
    /// The message with this index in the table.
    Message(usize),
}

impl Message {
    /// Returns the message of a kind in an API version, such as `apps/v1`.
    pub(super) fn of_kind(api_version: &str, kind: &str) -> Option<&'static Self> {
        let table = &*TABLE;
        let indexes: &HashMap<(&str, &str), usize> = &table.indexes;
        table.messages.get(*indexes.get(&(api_version, kind))?)
    }

    /// Returns the message of a kind in a stable API version, for an object whose own version is
    /// not in the table. Kubernetes keeps the numbers of long-standing fields across versions.
    pub(super) fn of_stable_kind(kind: &str) -> Option<&'static Self> {
        let mut messages = TABLE.messages.iter();
        messages.find(|message| message.name == kind && message.api_version.ends_with("v1"))
    }

    /// Returns the message with the fields that all kinds share.
    pub(super) fn metadata_only() -> &'static Self {
        let (api_version, kind) = METADATA_ONLY;
        Self::of_kind(api_version, kind).expect("a test finds it in the committed table")
    }

    pub(super) fn field_with_number(&self, number: u64) -> Option<&Field> {
        let index = self.fields.binary_search_by_key(&number, |field| field.number).ok()?;
        self.fields.get(index)
    }

    pub(super) fn field_with_name(&self, name: &str) -> Option<&Field> {
        self.fields.iter().find(|field| field.name == Some(name))
    }
}

impl ValueType {
    /// Returns the message, if this is a type whose JSON is an object with its fields.
    pub(super) fn message(self) -> Option<&'static Message> {
        match self {
            Self::Message(index) => TABLE.messages.get(index),
            _ => None,
        }
    }
}

struct Table {
    messages: Vec<Message>,
    /// The indexes of the messages, by API version and name.
    indexes: HashMap<(&'static str, &'static str), usize>,
}

impl Table {
    fn parse(text: &'static str) -> Option<Self> {
        // A field may refer to a later message, so the names are collected first.
        let mut indexes = HashMap::new();
        for line in text.lines().filter(|line| !line.starts_with(['#', ' '])) {
            indexes.insert(line.rsplit_once('.')?, indexes.len());
        }

        let mut messages = Vec::<Message>::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            if let Some(words) = line.strip_prefix(' ') {
                let message = messages.last_mut()?;
                message.fields.push(parse_field(words, message.api_version, &indexes)?);
            } else {
                let (api_version, name) = line.rsplit_once('.')?;
                messages.push(Message { api_version, name, fields: Vec::new() });
            }
        }
        Some(Self { messages, indexes })
    }
}

fn parse_field(
    line: &'static str,
    api_version: &'static str,
    indexes: &HashMap<(&'static str, &'static str), usize>,
) -> Option<Field> {
    let mut words = line.split(' ');
    let number = words.next()?.parse().ok()?;
    let name = match words.next()? {
        "-" => None,
        name => Some(name),
    };

    let declared = words.next()?;
    let type_name = declared.trim_start_matches(['*', '[', ']', '{', '}']);
    let shape = match declared.strip_suffix(type_name)? {
        "" => Shape::Value,
        "*" => Shape::Pointer,
        "[]" => Shape::List,
        "{}" => Shape::Map,
        _ => return None,
    };
    let value_type = match type_name {
        "bool" => ValueType::Bool,
        "int" => ValueType::Int,
        "string" => ValueType::String,
        "bytes" => ValueType::Bytes,
        "time" => ValueType::Time,
        "microtime" => ValueType::MicroTime,
        "quantity" => ValueType::Quantity,
        "intorstring" => ValueType::IntOrString,
        "json" => ValueType::Json,
        "strings" => ValueType::Strings,
        message => {
            let qualified = message.rsplit_once('.').unwrap_or((api_version, message));
            ValueType::Message(*indexes.get(&qualified)?)
        }
    };
    let omit = match words.next() {
        None => Omit::Never,
        Some("omitempty") => Omit::Empty,
        Some("omitzero") => Omit::Zero,
        Some(_) => return None,
    };
    Some(Field { number, name, shape, value_type, omit })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::ObjectKind;

    #[test]
    fn committed_table_is_consistent() {
        assert_eq!(TABLE.messages.len(), TABLE.indexes.len());
        assert!(Message::metadata_only().field_with_name("metadata").is_some());
        for message in &TABLE.messages {
            assert!(message.fields.is_sorted_by(|a, b| a.number < b.number), "{message:?}");
            for field in message.fields.iter().filter(|field| field.name.is_none()) {
                assert!(field.shape == Shape::Value && field.value_type.message().is_some());
            }
        }
    }

    #[test]
    fn table_has_every_built_in_kind_that_is_stored_as_protobuf() {
        for kind in ObjectKind::built_in() {
            let is_listed = TABLE.messages.iter().any(|message| {
                let group = message.api_version.split_once('/').map_or("", |(group, _)| group);
                kind.is_kind(group, message.name)
            });
            let is_json = matches!(&*kind.plural, "customresourcedefinitions" | "apiservices");
            assert_eq!(is_listed, !is_json, "{kind:?}");
        }
    }

    #[test]
    fn malformed_tables_are_rejected() {
        assert!(Table::parse("v1.A\n 1 a *A omitempty").is_some());
        for text in ["A", " 1 a int", "v1.A\n 1 a B", "v1.A\n 1 a **int", "v1.A\n 1 a int x"] {
            assert!(Table::parse(text).is_none(), "{text}");
        }
    }
}
