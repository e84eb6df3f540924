//! The data that a choice had to skip, although it may be newer than the chosen data.
//!
//! A read finds data, finds it corrupt, finds nothing, or fails. Code that chooses data and
//! continues after an error records a [`SkippedData`], so that a failure never looks like absence.

use std::fmt::Display;
use std::io;
use std::path::Path;

use etcdr_schemas::message::MessagePart::{Code, Text};
use etcdr_schemas::notice::Unevaluated;
use etcdr_schemas::{Diagnose, ExitCode, Message, Notice, NoticeKind, Revision};

use super::alternative::Alternative;

const TRUST_ADVICE: &str = "If you trust the key that signed it, add that key to repository.trust.";
const DISK_ADVICE: &str = "Check the disk, its mount and the file's permissions.";

/// The reason why data was skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipReason {
    /// The data was read and proved corrupt, so no repair of the host would bring it back.
    Corrupt,
    /// The data could not be read, decrypted or reached from the chosen data.
    Unreadable,
    /// The configured public key does not verify the data.
    Untrusted,
    /// The data is only in this host's spool.
    Spooled,
    /// This user may not read the spool, which is usually empty. Only a recovery must be sure.
    Forbidden,
    /// A whole repository could not be opened or listed.
    Unreachable,
}

/// A WAL, database, snapshot, segment or repository that a choice could not use.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct SkippedData {
    /// The name, the error and the fix, as a report lists them.
    pub entry: Unevaluated,
    /// The kind of failure, which determines the notice.
    pub reason: SkipReason,
    /// The highest revision that the data could lead to, or `None` if nothing limits it.
    reaches: Option<Revision>,
    /// The way to restore the data, if it is known to be newer and intact.
    pub alternative: Option<Alternative>,
}

impl SkippedData {
    /// Describes data that `error` made unusable. Only proved corruption counts as such.
    pub fn from_error(name: impl Display, error: &impl Diagnose) -> Self {
        if error.exit_code() == ExitCode::Damaged {
            Self::corrupt(name, error)
        } else {
            Self::unreadable(name, error, error.diagnosis().next)
        }
    }

    /// Describes data that could not be read, with the way to make it usable.
    pub fn unreadable(name: impl Display, error: impl Display, fix: impl Display) -> Self {
        let entry = Unevaluated::new(name.to_string(), error.to_string(), fix.to_string());
        Self { entry, reason: SkipReason::Unreadable, reaches: None, alternative: None }
    }

    /// Describes a local file that could not be read.
    pub fn unreadable_file(name: impl Display, error: impl Display) -> Self {
        Self::unreadable(name, error, DISK_ADVICE)
    }

    /// Describes the spool in `dir`, whose changes up to `last` are in no repository.
    pub fn spooled(dir: &str, last: Revision) -> Self {
        let error = format!("this spool has changes up to revision {last} that were not uploaded");
        let fix = "Run `etcdr stream upload` on this host, which needs no running etcd.";
        Self { reason: SkipReason::Spooled, ..Self::unreadable(dir, error, fix) }
    }

    /// Describes a spool that could not be read.
    pub fn unreadable_spool(path: &Path, error: &io::Error) -> Self {
        if error.kind() != io::ErrorKind::PermissionDenied {
            return Self::unreadable_file(path.display(), error);
        }
        let fix = "To check the agent's spool, run the command as root.";
        Self { reason: SkipReason::Forbidden, ..Self::unreadable(path.display(), error, fix) }
    }

    /// Describes an object without a trusted signature.
    pub fn untrusted(name: impl Display) -> Self {
        let error = "it has no valid signature from a trusted key";
        Self { reason: SkipReason::Untrusted, ..Self::unreadable(name, error, TRUST_ADVICE) }
    }

    /// Describes an object that is corrupt, for which there is no fix.
    pub fn corrupt(name: impl Display, error: impl Display) -> Self {
        Self { reason: SkipReason::Corrupt, ..Self::unreadable(name, error, "") }
    }

    /// Describes a repository that could not be opened, with the advice of its error.
    pub fn unreachable(name: impl Display, error: &impl Diagnose) -> Self {
        let skipped = Self::unreadable(name, error, error.diagnosis().next);
        Self { reason: SkipReason::Unreachable, ..skipped }
    }

    /// Sets the highest revision that the data could lead to.
    pub fn reaching(self, reaches: Option<Revision>) -> Self {
        Self { reaches, ..self }
    }

    /// Returns `true` unless the data is known to end at or before `revision`.
    pub fn may_be_newer_than(&self, revision: Option<Revision>) -> bool {
        self.reaches.is_none() || self.reaches > revision
    }

    /// Returns `true` if only the lack of a trusted signature made the data unusable.
    pub const fn is_untrusted(&self) -> bool {
        matches!(self.reason, SkipReason::Untrusted)
    }

    /// Returns `true` if the data may be intact, so that a repair would bring it back.
    pub const fn is_unreadable(&self) -> bool {
        matches!(
            self.reason,
            SkipReason::Unreadable
                | SkipReason::Untrusted
                | SkipReason::Spooled
                | SkipReason::Forbidden
        )
    }

    /// Returns `true` if the data affects the exit code only of a recovery.
    pub fn is_note(&self) -> bool {
        self.reason == SkipReason::Forbidden
    }

    /// Returns the warning about this data.
    pub fn notice(&self) -> Notice {
        match self.reason {
            SkipReason::Corrupt => NoticeKind::SourceCorrupt.with(Message::from_iter([
                Code(self.entry.name.clone()),
                Text(" is corrupt, and may have had newer data: ".to_owned()),
                Text(self.entry.error.clone()),
            ])),
            SkipReason::Forbidden => NoticeKind::SpoolNotUsed.with(self.entry.notice().text),
            _ => self.entry.notice(),
        }
    }
}

/// Returns `true` if `notice` describes a [`SkippedData`].
pub fn is_about_skipped_data(notice: &Notice) -> bool {
    notice.is(NoticeKind::SourceUnevaluated) || notice.is(NoticeKind::SourceCorrupt)
}
