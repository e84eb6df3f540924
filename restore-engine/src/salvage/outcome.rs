//! Defines the possible outcomes of applying a WAL entry.

use crate::Error;

/// The reason why a WAL entry was not applied.
#[derive(Debug)]
pub(super) enum ApplyEntryError {
    /// The entry's effect cannot be reproduced exactly. The state before the entry is still valid.
    NotReproducible(&'static str),
    /// A file could not be read or written.
    Failed(Error),
}

/// The result of applying all or part of a WAL entry.
pub(super) type ApplyEntryResult<T = ()> = Result<T, ApplyEntryError>;

impl From<Error> for ApplyEntryError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// The outcome of etcd's checks on a request. The variants are ordered by severity, so `max`
/// combines several checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RequestOutcome {
    /// etcd accepted the request.
    Accepted,
    /// The outcome depends on something that the WAL does not record, such as the etcd version.
    Unknown(&'static str),
    /// etcd rejected the request.
    Rejected,
}

impl RequestOutcome {
    pub(super) const fn accepted_if(condition: bool) -> Self {
        if condition { Self::Accepted } else { Self::Rejected }
    }

    /// Turns a rejection into [`RequestOutcome::Unknown`], for a check that not every member
    /// performs.
    pub(super) const fn unknown_if_rejected(self, reason: &'static str) -> Self {
        match self {
            Self::Rejected => Self::Unknown(reason),
            other => other,
        }
    }

    /// Returns `true` if the request was accepted, or an error that stops the replay if the verdict
    /// is unknown.
    pub(super) const fn should_apply(self) -> ApplyEntryResult<bool> {
        match self {
            Self::Accepted => Ok(true),
            Self::Rejected => Ok(false),
            Self::Unknown(reason) => Err(ApplyEntryError::NotReproducible(reason)),
        }
    }
}
