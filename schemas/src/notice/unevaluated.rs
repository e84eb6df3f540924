//! The data that a choice of data could not evaluate.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::message::MessagePart::{Code, Text};
use crate::{Message, Notice, NoticeKind};

/// Data that could not be read or trusted, and that may be newer than the chosen data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Unevaluated {
    /// The path, object key, snapshot ID or repository.
    pub name: String,
    /// The error that prevented the evaluation.
    pub error: String,
    /// How to make the data usable.
    pub fix: String,
}

impl Unevaluated {
    /// Creates an entry.
    #[must_use]
    pub const fn new(name: String, error: String, fix: String) -> Self {
        Self { name, error, fix }
    }

    /// Returns the warning for this entry.
    #[must_use]
    pub fn notice(&self) -> Notice {
        let Self { name, error, fix } = self.clone();
        let text = |text: &str| Text(text.to_owned());
        let notice = NoticeKind::SourceUnevaluated.with(Message::from_iter([
            text("Cannot use "),
            Code(name),
            text(", which may have newer data: "),
            Text(error),
            text(". "),
            Text(fix),
        ]));
        Notice { unevaluated: Some(Box::new(self.clone())), ..notice }
    }

    /// Returns the entries whose warnings are among `notices`.
    #[must_use]
    pub fn among(notices: &[Notice]) -> Vec<Self> {
        notices.iter().filter_map(|notice| notice.unevaluated.as_deref().cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_survive_as_notices_whatever_their_text() {
        for text in ["", "a. b: `c`", "line\nbreak"] {
            let entry = Unevaluated::new(text.into(), format!("{text}{text}"), text.into());
            let notices = [NoticeKind::SourceCorrupt.with("other"), entry.notice()];
            assert_eq!(Unevaluated::among(&notices), [entry]);
        }
    }
}
