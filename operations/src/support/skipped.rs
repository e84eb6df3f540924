//! The data that a choice had to skip, although it may be newer than the chosen data.
//!
//! A read finds data, finds it corrupt, finds nothing, or fails. Code that chooses data and
//! continues after an error records a [`SkippedData`], so that a failure never looks like absence.

use std::fmt::Display;

use etcdr_schemas::message::MessagePart::{Code, Text};
use etcdr_schemas::report::Unevaluated;
use etcdr_schemas::{Diagnose, ExitCode, Message, Notice, NoticeKind, Revision};

const TRUST_ADVICE: &str = "If you trust the key that signed it, add that key to repository.trust.";
const DISK_ADVICE: &str = "Check the disk, its mount and the file's permissions.";

/// The reason why data was skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SkipReason {
    /// The data was read and proved corrupt, so no repair of the host would bring it back.
    Corrupt,
    /// The data could not be read, decrypted or trusted.
    Unreadable,
    /// A whole repository could not be opened or listed.
    Unreachable,
}

/// A WAL, database, snapshot, segment or repository that a choice could not use.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub(crate) struct SkippedData {
    pub(crate) entry: Unevaluated,
    pub(crate) reason: SkipReason,
    /// The highest revision that the data could lead to, or `None` if nothing limits it.
    reaches: Option<Revision>,
}

impl SkippedData {
    /// Describes data that `error` made unusable. Only proved corruption counts as such.
    pub(crate) fn from_error(name: impl Display, error: &impl Diagnose) -> Self {
        if error.exit_code() == ExitCode::Damaged {
            Self::corrupt(name, error)
        } else {
            Self::unreadable(name, error, error.diagnosis().advice())
        }
    }

    pub(crate) fn unreadable(name: impl Display, error: impl Display, fix: impl Display) -> Self {
        Unevaluated::new(name.to_string(), error.to_string(), fix.to_string()).into()
    }

    pub(crate) fn unreadable_file(name: impl Display, error: impl Display) -> Self {
        Self::unreadable(name, error, DISK_ADVICE)
    }

    pub(crate) fn untrusted(name: impl Display) -> Self {
        Self::unreadable(name, "it has no valid signature from a trusted key", TRUST_ADVICE)
    }

    pub(crate) fn corrupt(name: impl Display, error: impl Display) -> Self {
        Self { reason: SkipReason::Corrupt, ..Self::unreadable(name, error, "") }
    }

    pub(crate) fn unreachable(name: impl Display, error: &impl Diagnose) -> Self {
        let skipped = Self::unreadable(name, error, error.diagnosis().advice());
        Self { reason: SkipReason::Unreachable, ..skipped }
    }

    /// Sets the highest revision that the data could lead to.
    pub(crate) fn reaching(self, reaches: Option<Revision>) -> Self {
        Self { reaches, ..self }
    }

    pub(crate) fn may_be_newer_than(&self, revision: Option<Revision>) -> bool {
        self.reaches.is_none() || self.reaches > revision
    }

    pub(crate) fn is_unreadable(&self) -> bool {
        self.reason == SkipReason::Unreadable
    }

    pub(crate) fn notice(&self) -> Notice {
        if self.reason != SkipReason::Corrupt {
            return self.entry.notice();
        }
        NoticeKind::SourceCorrupt.with(Message::from_iter([
            Code(self.entry.name.clone()),
            Text(" is corrupt, and may have had newer data: ".to_owned()),
            Text(self.entry.error.clone()),
        ]))
    }

    /// Separates the skipped data from the other notices of a resolution.
    pub(crate) fn take_from(notices: Vec<Notice>) -> (Vec<Self>, Vec<Notice>) {
        let (own, others): (Vec<_>, _) = notices.into_iter().partition(is_about_skipped_data);
        let corrupt = own.iter().filter_map(|notice| match notice.text_parts.as_slice() {
            [Code(name), _, Text(error)] => Some(Self::corrupt(name, error)),
            _ => None,
        });
        (Unevaluated::among(&own).into_iter().map(Self::from).chain(corrupt).collect(), others)
    }
}

impl From<Unevaluated> for SkippedData {
    fn from(entry: Unevaluated) -> Self {
        Self { entry, reason: SkipReason::Unreadable, reaches: None }
    }
}

/// Returns `true` if `notice` describes a [`SkippedData`].
pub(crate) fn is_about_skipped_data(notice: &Notice) -> bool {
    notice.is(NoticeKind::SourceUnevaluated) || notice.is(NoticeKind::SourceCorrupt)
}
