//! How an agent and its cluster are, in short: the worst that is the matter decides.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Message, MessagePart, SuggestedCommand};

/// The worst that is the matter, what it would cost, and what to begin with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Health {
    /// What is the matter.
    pub state: HealthState,
    /// How bad that is.
    pub level: HealthLevel,
    /// The state in a few words.
    pub title: String,
    /// What is the matter, in a sentence.
    pub text: String,
    /// The parts of `text`; absent if it is plain text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub text_parts: Vec<MessagePart>,
    /// What would be lost if etcd had to be restored now.
    pub loss: String,
    /// What to do about it; empty when there is nothing to do.
    pub next: String,
    /// The parts of `next`; absent if it is plain text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next_parts: Vec<MessagePart>,
    /// The command to begin with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// `command` as a typed value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suggested_command: Option<SuggestedCommand>,
    /// The code of the warning that says the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
}

impl Health {
    /// Returns `text` with typed commands.
    #[must_use]
    pub fn message(&self) -> Message {
        Message::from_fields(&self.text, &self.text_parts)
    }

    /// Returns `next` with typed commands.
    #[must_use]
    pub fn advice(&self) -> Message {
        Message::from_fields(&self.next, &self.next_parts)
    }
}

/// How bad it is. `etcdr status` ends with 0, 3, 3 and 1.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum HealthLevel {
    /// All is well.
    Good,
    /// Something needs a look.
    Warning,
    /// Backups are at risk.
    Urgent,
    /// The cluster is down, or its backups are gone.
    Lost,
}

/// What is the matter, the worst first.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum HealthState {
    /// No etcd member answers.
    EtcdDown,
    /// The etcd cluster has no quorum.
    NoQuorum,
    /// The bucket, or what makes it a repository, is not there any more.
    RepositoryGone,
    /// The etcd cluster has not what it had.
    WentBack,
    /// The store does not answer, or refuses.
    StoreFailed,
    /// The newest snapshots were deleted or changed.
    SnapshotsMissing,
    /// There is no snapshot to restore.
    NoSnapshot,
    /// The newest restorable snapshot is older than the target.
    OverTarget,
    /// A drill or a verification found a snapshot bad.
    BackupBad,
    /// Something else that is urgent.
    Urgent,
    /// Nothing can be saved, for a reason that no warning names.
    CannotSave,
    /// Nothing is known yet: the agent has just started.
    Starting,
    /// Something needs a look.
    Warning,
    /// All is well, and the next snapshot should come soon.
    NearTarget,
    /// All is well.
    OnTarget,
}
