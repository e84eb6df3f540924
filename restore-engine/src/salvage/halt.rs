//! The two ways in which applying an entry can fail.

use crate::Error;

/// Why an entry was not applied.
#[derive(Debug)]
pub(super) enum Halt {
    /// Its effect cannot be reproduced exactly. The state before it is still valid.
    Stop(&'static str),
    /// A file could not be read or written.
    Failed(Error),
}

pub(super) type Applied<T = ()> = Result<T, Halt>;

impl From<Error> for Halt {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// Whether etcd accepted a request. Ordered so that the maximum combines several checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Accepted,
    /// It depends on something that the WAL does not record.
    Unknown(&'static str),
    Rejected,
}

impl Verdict {
    pub(super) const fn accepted_if(condition: bool) -> Self {
        if condition { Self::Accepted } else { Self::Rejected }
    }

    /// Turns a rejection into [`Verdict::Unknown`], for a check that not every member performs.
    pub(super) const fn if_checked(self, reason: &'static str) -> Self {
        match self {
            Self::Rejected => Self::Unknown(reason),
            other => other,
        }
    }

    /// Returns whether to apply the request.
    pub(super) const fn decide(self) -> Applied<bool> {
        match self {
            Self::Accepted => Ok(true),
            Self::Rejected => Ok(false),
            Self::Unknown(reason) => Err(Halt::Stop(reason)),
        }
    }
}
