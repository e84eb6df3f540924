//! Findings, which are the issues that checks report.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Message;
use crate::message::json::{AdviceFields, Describe};
use crate::{Subcommand, SuggestedCommand};

/// The severity of a finding.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Informational.
    Notice,
    /// Needs attention.
    Warning,
    /// Data is corrupt.
    Damage,
}

/// An issue found by a check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(transform = Describe("advice", "The recommended action."))]
pub struct Finding {
    /// A stable code, such as `bolt.page.unreachable`.
    pub code: String,
    /// The severity of the finding.
    pub severity: Severity,
    /// The location: a bbolt bucket, page, etcd key, revision or object key.
    pub place: String,
    /// A description of the finding.
    pub message: String,
    /// The recommended action.
    #[serde(flatten, with = "AdviceFields")]
    pub advice: Message,
}

/// A kind of finding. Each crate lists its kinds in tables, so that a test can require an injected
/// defect for every kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FindingKind {
    /// The stable code. It is part of the report contract: codes are added, but never changed.
    pub code: &'static str,
    /// The severity of findings of this kind.
    pub severity: Severity,
    /// The recommended action, as a sentence.
    pub advice: &'static str,
    /// The `etcdr` commands that `advice` suggests, each with its arguments.
    pub commands: &'static [(Subcommand, &'static [&'static str])],
}

impl FindingKind {
    /// Returns the commands that the advice suggests.
    #[must_use]
    pub fn suggested_commands(&self) -> Vec<SuggestedCommand> {
        self.commands.iter().map(|(command, args)| command.args(args.iter().copied())).collect()
    }

    /// Creates a finding of this kind at the location `place`.
    #[must_use]
    pub fn at(&self, place: impl Into<String>, message: impl Into<String>) -> Finding {
        Finding {
            code: self.code.to_owned(),
            severity: self.severity,
            place: place.into(),
            message: message.into(),
            advice: Message::with_commands(self.advice, self.suggested_commands()),
        }
    }
}
