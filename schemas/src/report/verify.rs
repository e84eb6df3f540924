//! The results of verifying a snapshot.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{AuditOutcome, Contents, Finding};
use crate::level::Level;
use crate::revision::Revision;

/// The report of `etcdr verify`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct VerifyReport {
    /// The snapshot ID or file path.
    pub subject: String,
    /// The requested verification level.
    pub level: Level,
    /// The levels that passed, lowest first.
    pub passed: Vec<Level>,
    /// The findings; empty for an intact snapshot.
    pub findings: Vec<Finding>,
    /// Whether every level up to `level` passed.
    pub ok: bool,
    /// The snapshot's revision. Requires level `structure` or higher.
    pub revision: Option<Revision>,
    /// The number of bytes of the snapshot file that were checked.
    pub plain_size: Option<u64>,
    /// A summary of the database contents. Requires level `semantic`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<Contents>,
}

/// The outcome of a verification. Data that could not be checked is never reported as corrupt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VerifyVerdict {
    /// Every check at the requested level ran and passed.
    Good,
    /// The data is corrupt. The string describes the first problem found.
    Damaged(String),
    /// The check could not run because a key was missing or a request got no response. The string
    /// gives the reason. The data may or may not be intact.
    Unchecked(String),
}

impl VerifyVerdict {
    /// Returns the outcome without its reason, in the form that audit reports record.
    #[must_use]
    pub const fn outcome(&self) -> AuditOutcome {
        match self {
            Self::Good => AuditOutcome::Good,
            Self::Damaged(_) => AuditOutcome::Damaged,
            Self::Unchecked(_) => AuditOutcome::Unchecked,
        }
    }
}
