//! The pairs of JSON fields in which reports write a [`Message`]: its rendered text, and its parts.
//!
//! A report has only the message, in a field such as `#[serde(flatten, with = "TextFields")]`.

use schemars::transform::Transform;
use schemars::{JsonSchema, Schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Message, MessagePart, SuggestedCommand};

/// Adds the functions that `#[serde(with)]` calls.
macro_rules! converts_message {
    ($($fields:ident: $text:ident, $parts:ident;)*) => {$(
        impl $fields {
            pub(crate) fn serialize<S: Serializer>(it: &Message, to: S) -> Result<S::Ok, S::Error> {
                let ($text, $parts) = it.to_fields();
                Self { $text, $parts }.serialize(to)
            }

            pub(crate) fn deserialize<'a, D: Deserializer<'a>>(it: D) -> Result<Message, D::Error> {
                let Self { $text, $parts } = Deserialize::deserialize(it)?;
                Ok(Message::from_fields(&$text, &$parts))
            }
        }
    )*};
}

converts_message! {
    TextFields: text, text_parts;
    NextFields: next, next_parts;
    OptionalNextFields: next, next_parts;
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(crate) struct TextFields {
    text: String,
    /// `text` split into text, code and commands; absent if it is plain text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    text_parts: Vec<MessagePart>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(crate) struct NextFields {
    next: String,
    /// `next` split into text, code and commands; absent if it is plain text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    next_parts: Vec<MessagePart>,
}

/// Omits an empty message.
#[derive(Serialize, Deserialize, JsonSchema)]
pub(crate) struct OptionalNextFields {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    next: String,
    /// `next` split into text, code and commands; absent if it is plain text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    next_parts: Vec<MessagePart>,
}

/// The advice of a finding, which stored reports have as a text and a list of its commands.
#[derive(Serialize, Deserialize, JsonSchema)]
pub(crate) struct AdviceFields {
    #[serde(default)]
    advice: String,
    /// The `etcdr` commands that `advice` suggests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    commands: Vec<SuggestedCommand>,
}

impl AdviceFields {
    pub(crate) fn serialize<S: Serializer>(it: &Message, to: S) -> Result<S::Ok, S::Error> {
        Self { advice: it.to_string(), commands: it.commands().cloned().collect() }.serialize(to)
    }

    pub(crate) fn deserialize<'a, D: Deserializer<'a>>(it: D) -> Result<Message, D::Error> {
        let Self { advice, commands } = Deserialize::deserialize(it)?;
        Ok(Message::with_commands(&advice, commands))
    }
}

/// The name of a rendered text, and its description in a report's schema. The documentation of a
/// flattened field does not reach the schema.
pub(crate) struct Describe(pub(crate) &'static str, pub(crate) &'static str);

impl Transform for Describe {
    fn transform(&mut self, schema: &mut Schema) {
        if let Some(property) = schema.pointer_mut(&format!("/properties/{}", self.0)) {
            property["description"] = self.1.into();
        }
    }
}

/// Lets readers of the schema expect a null in place of an omitted `next`.
pub(crate) fn allow_null_next(schema: &mut Schema) {
    if let Some(kind) = schema.pointer_mut("/properties/next/type") {
        *kind = serde_json::json!(["string", "null"]);
    }
}
