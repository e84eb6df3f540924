//! User-facing text that contains structured commands.
//!
//! Libraries build a [`Message`] with [`message!`](crate::message!). The command line and the
//! status page render it, and adapt its commands without searching the text.
//!
//! Every value that has a text or advice holds it as a message. Only its JSON has two fields: the
//! rendered string, such as `next`, and its parts, such as `next_parts`.

use std::borrow::Cow;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

mod command;
pub(crate) mod json;

pub use command::{Subcommand, SuggestedCommand, quote};

/// Builds a [`Message`] from strings, commands and other messages.
///
/// ```
/// use etcdr_schemas::{Subcommand, message};
///
/// let advice = message!["Run ", Subcommand::Audit.args(["--all-clusters"]), "."];
/// assert_eq!(advice.to_string(), "Run `etcdr audit --all-clusters`.");
/// ```
#[macro_export]
macro_rules! message {
    ($($part:expr),* $(,)?) => {
        $crate::Message::default()$(.then($part))*
    };
}

/// A sequence of text and commands. `Display` puts commands and inline code in backticks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message(Vec<MessagePart>);

/// One part of a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MessagePart {
    /// Plain text. Backticks in it have no meaning.
    Text(String),
    /// Inline code, such as a setting or a command of another tool.
    Code(String),
    /// A suggested `etcdr` command.
    Command(SuggestedCommand),
}

impl Message {
    /// Creates a message that consists of inline code.
    pub fn code(code: impl Into<String>) -> Self {
        Self(vec![MessagePart::Code(code.into())])
    }

    /// Reads a message from its two fields. The result always renders as `text`: parts that are
    /// missing, or that render differently, are ignored.
    #[must_use]
    pub fn from_fields(text: &str, parts: &[MessagePart]) -> Self {
        let message = Self(parts.to_vec());
        if message.to_string() == text { message } else { text.to_owned().into() }
    }

    /// Returns the rendered string and the parts. Plain text has no parts.
    #[must_use]
    pub fn to_fields(&self) -> (String, Vec<MessagePart>) {
        let is_plain = self.0.iter().all(|part| matches!(part, MessagePart::Text(_)));
        (self.to_string(), if is_plain { Vec::new() } else { self.0.clone() })
    }

    /// Reads a text that quotes `commands` in backticks, in this order. The result always renders
    /// as `text`.
    pub fn with_commands(text: &str, commands: impl IntoIterator<Item = SuggestedCommand>) -> Self {
        let mut message = Self::default();
        let mut rest = text;
        for command in commands {
            if let Some((before, after)) = rest.split_once(&format!("`{command}`")) {
                message = message.then(before.to_owned()).then(command);
                rest = after;
            }
        }
        message.then(rest.to_owned())
    }

    /// Appends text, a command or another message.
    #[must_use]
    pub fn then(mut self, next: impl Into<Self>) -> Self {
        for part in next.into().0 {
            match (self.0.last_mut(), part) {
                (Some(MessagePart::Text(last)), MessagePart::Text(text)) => last.push_str(&text),
                (_, part) => self.0.push(part),
            }
        }
        self
    }

    /// Returns the parts in order.
    #[must_use]
    pub fn parts(&self) -> &[MessagePart] {
        &self.0
    }

    /// Returns `true` if the message has no content.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the suggested commands in order.
    pub fn commands(&self) -> impl Iterator<Item = &SuggestedCommand> {
        self.0.iter().filter_map(|part| match part {
            MessagePart::Command(command) => Some(command),
            MessagePart::Text(_) | MessagePart::Code(_) => None,
        })
    }

    /// Applies `edit` to each suggested command.
    #[must_use]
    pub fn edit_commands(mut self, mut edit: impl FnMut(&mut SuggestedCommand)) -> Self {
        for part in &mut self.0 {
            if let MessagePart::Command(command) = part {
                edit(command);
            }
        }
        self
    }

    /// Shortens the message to at most `max_chars` rendered characters. A command or inline code
    /// that does not fit is dropped, because a partial command could do something else.
    #[must_use]
    pub fn truncated(self, max_chars: usize) -> Self {
        let mut truncated = Self::default();
        let mut remaining = max_chars;

        for part in self.0 {
            let Some(rest) = remaining.checked_sub(part.to_string().chars().count()) else {
                if let MessagePart::Text(text) = part {
                    return truncated.then(text.chars().take(remaining).collect::<String>());
                }
                break;
            };
            remaining = rest;
            truncated.0.push(part);
        }
        truncated
    }
}

impl<T: Into<Cow<'static, str>>> From<T> for Message {
    fn from(text: T) -> Self {
        let text = text.into().into_owned();
        Self(if text.is_empty() { Vec::new() } else { vec![MessagePart::Text(text)] })
    }
}

impl From<SuggestedCommand> for Message {
    fn from(command: SuggestedCommand) -> Self {
        Self(vec![MessagePart::Command(command)])
    }
}

impl From<Subcommand> for Message {
    fn from(subcommand: Subcommand) -> Self {
        subcommand.command().into()
    }
}

impl FromIterator<MessagePart> for Message {
    fn from_iter<I: IntoIterator<Item = MessagePart>>(parts: I) -> Self {
        Self(parts.into_iter().collect())
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|part| part.fmt(f))
    }
}

impl fmt::Display for MessagePart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text),
            Self::Code(code) => write!(f, "`{code}`"),
            Self::Command(command) => write!(f, "`{command}`"),
        }
    }
}
