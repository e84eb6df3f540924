//! Warnings and notes as typed values with stable codes.
//!
//! Create a [`Notice`] where the condition is detected, with [`NoticeKind::with`], and pass it on
//! as a value. Code must branch on a notice's code or level, never on its text.
//!
//! JSON reports also have the texts in the fields `warnings` and `notes`. They implement
//! [`HasNotices`], which derives those fields from the notices. Other types have a `Vec<Notice>`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::message::Message;
use crate::message::json::{Describe, TextFields};

mod kinds;
mod unevaluated;

pub use kinds::NoticeKind;
pub use unevaluated::Unevaluated;

/// A warning or a note.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(transform = Describe("text", "The message for the user. Its wording may change."))]
pub struct Notice {
    /// A stable code, such as `snapshot.suspect`.
    pub code: String,
    /// Whether the notice is a warning or a note.
    pub level: NoticeLevel,
    /// The message for the user. Its wording may change.
    #[serde(flatten, with = "TextFields")]
    pub text: Message,
    /// The data that the warning is about, which a restore's report lists in a field of its own.
    #[serde(skip)]
    pub unevaluated: Option<Box<Unevaluated>>,
}

/// The level of a notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum NoticeLevel {
    /// A condition that needs attention.
    Warning,
    /// Information that does not affect the exit code.
    Note,
}

impl NoticeKind {
    /// Creates a notice of this kind.
    pub fn with(self, message: impl Into<Message>) -> Notice {
        Notice {
            code: self.code().to_owned(),
            level: self.level(),
            text: message.into(),
            unevaluated: None,
        }
    }
}

impl Notice {
    /// Returns `true` if the notice is of the given kind.
    #[must_use]
    pub fn is(&self, kind: NoticeKind) -> bool {
        self.code == kind.code()
    }

    /// Returns `true` if the notice is a warning.
    #[must_use]
    pub fn is_warning(&self) -> bool {
        self.level == NoticeLevel::Warning
    }

    /// Raises the level to a warning.
    #[must_use]
    pub fn into_warning(self) -> Self {
        Self { level: NoticeLevel::Warning, ..self }
    }

    /// Inserts `prefix` before the text.
    #[must_use]
    pub fn prefixed(self, prefix: impl Into<Message>) -> Self {
        Self { text: prefix.into().then(self.text), ..self }
    }
}

/// A type that has a `notices` field, and also exposes the texts in string fields.
///
/// Change these fields only through this trait: every method that writes derives the string fields
/// from the notices. Implement it with [`has_notices!`](crate::has_notices!).
pub trait HasNotices: Sized {
    /// Returns one notice for each entry of the string fields, in the order they were added. An
    /// entry without a matching notice, as in JSON from an older version, gets an `unclassified`
    /// code.
    fn notices(&self) -> Vec<Notice>;

    /// Replaces all notices. A notice is dropped if the type has no string field for it.
    fn set_notices(&mut self, notices: Vec<Notice>);

    /// Returns the notices of one level.
    fn notices_at(&self, level: NoticeLevel) -> Vec<Notice> {
        self.notices().into_iter().filter(|notice| notice.level == level).collect()
    }

    /// Appends a notice.
    fn add_notice(&mut self, notice: Notice) {
        self.add_notices([notice]);
    }

    /// Appends notices.
    fn add_notices(&mut self, notices: impl IntoIterator<Item = Notice>) {
        self.set_notices(self.notices().into_iter().chain(notices).collect());
    }

    /// Inserts notices before the existing ones.
    fn prepend_notices(&mut self, notices: impl IntoIterator<Item = Notice>) {
        self.set_notices(notices.into_iter().chain(self.notices()).collect());
    }

    /// Returns `self` with these notices appended.
    #[must_use]
    fn with_notices(mut self, notices: impl IntoIterator<Item = Notice>) -> Self {
        self.add_notices(notices);
        self
    }
}

/// Implements [`HasNotices`], given the string field for each level:
/// `has_notices!(Report { warnings: Warning, notes: Note })`.
#[macro_export]
macro_rules! has_notices {
    ($type:ty { $($field:ident: $level:ident),+ }) => {
        impl $crate::HasNotices for $type {
            fn notices(&self) -> Vec<$crate::Notice> {
                let fields = [$(($crate::NoticeLevel::$level, self.$field.as_slice())),+];
                $crate::notice::reconcile(&self.notices, &fields)
            }

            fn set_notices(&mut self, notices: Vec<$crate::Notice>) {
                $(self.$field = $crate::notice::TextField::from_notices(
                    &notices,
                    $crate::NoticeLevel::$level,
                );)+
                self.notices = notices;
                self.notices = $crate::HasNotices::notices(self);
            }
        }
    };
}

/// A string field that [`has_notices!`](crate::has_notices!) can derive from notices.
#[doc(hidden)]
pub trait TextField {
    /// Builds the field from the texts of the notices at `level`.
    fn from_notices(notices: &[Notice], level: NoticeLevel) -> Self;
}

impl TextField for Vec<String> {
    fn from_notices(notices: &[Notice], level: NoticeLevel) -> Self {
        let matching = notices.iter().filter(|notice| notice.level == level);
        matching.map(|notice| notice.text.to_string()).collect()
    }
}

impl TextField for Option<String> {
    fn from_notices(notices: &[Notice], level: NoticeLevel) -> Self {
        Vec::from_notices(notices, level).into_iter().next()
    }
}

/// Returns exactly one notice for each string in `fields`: the matching notice from `notices` if
/// there is one, or else an unclassified notice.
#[doc(hidden)]
#[must_use]
pub fn reconcile(notices: &[Notice], fields: &[(NoticeLevel, &[String])]) -> Vec<Notice> {
    let mut pending: Vec<_> =
        fields.iter().map(|(level, texts)| (*level, texts.iter().peekable())).collect();
    let mut reconciled = Vec::new();

    for notice in notices {
        if let Some((_, texts)) = pending.iter_mut().find(|(level, _)| *level == notice.level)
            && texts.next_if_eq(&&notice.text.to_string()).is_some()
        {
            reconciled.push(notice.clone());
        }
    }

    for (level, texts) in pending {
        let kind = match level {
            NoticeLevel::Warning => NoticeKind::WarningUnclassified,
            NoticeLevel::Note => NoticeKind::NoteUnclassified,
        };
        reconciled.extend(texts.map(|text| kind.with(text.clone())));
    }
    reconciled
}
