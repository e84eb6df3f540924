//! The overall health of an agent and its cluster, which the most severe condition determines.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::message::json::{Describe, NextFields, TextFields};
use crate::{Message, SuggestedCommand};

/// The overall health: the most severe active condition, the potential data loss and the first step
/// to take.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(transform = Describe("text", "A one-sentence description of the condition."))]
#[schemars(transform = Describe("next", "The recommended action; empty if none is needed."))]
pub struct Health {
    /// The most severe active condition.
    pub state: HealthState,
    /// The severity of the condition.
    pub level: HealthLevel,
    /// A short title for the condition.
    pub title: String,
    /// A one-sentence description of the condition.
    #[serde(flatten, with = "TextFields")]
    pub text: Message,
    /// A description of the potential data loss if etcd had to be restored now.
    ///
    /// It is expressed as the age of the newest recovery point, or as `unknown` or `everything`
    /// with the reason. Replicated snapshots count only if the primary repository no longer exists.
    /// Suspect snapshots and the changes archived after them are not counted, although you can
    /// still restore them.
    pub loss: String,
    /// The recommended action; empty if none is needed.
    #[serde(flatten, with = "NextFields")]
    pub next: Message,
    /// The first command to run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// `command` in structured form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suggested_command: Option<SuggestedCommand>,
    /// The code of the corresponding warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
}

/// The severity of a health state. `etcdr status` exits with code 0 for `good`, 3 for `warning` and
/// `urgent`, and 1 for `lost`.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum HealthLevel {
    /// No problems were found.
    Good,
    /// Something needs attention.
    #[default]
    Warning,
    /// Backups are at risk.
    Urgent,
    /// The cluster is down or its backups are lost.
    Lost,
}

/// The health states, most severe first.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum HealthState {
    /// No etcd member is reachable. Level `lost`, exit code 1.
    EtcdDown,
    /// The etcd cluster has no quorum. Level `lost`, exit code 1.
    NoQuorum,
    /// The bucket or the repository's `etcdr.json` no longer exists. Level `lost`, exit code 1.
    RepositoryGone,
    /// The etcd cluster was rolled back and has lost data that it had before. Level `urgent`, exit
    /// code 3.
    WentBack,
    /// The storage backend is unreachable or rejects requests. Level `urgent`, exit code 3.
    StoreFailed,
    /// The newest snapshots were deleted or modified. Level `urgent`, exit code 3.
    SnapshotsMissing,
    /// There is no snapshot to restore. Level `urgent`, exit code 3.
    NoSnapshot,
    /// The newest restorable snapshot is older than the target age. Level `urgent`, exit code 3.
    OverTarget,
    /// A snapshot failed a drill or a verification. Level `urgent`, exit code 3.
    BackupBad,
    /// Another urgent warning is active. Level `urgent`, exit code 3.
    Urgent,
    /// Snapshots cannot be saved, for a reason that no warning covers. Level `urgent`, exit code 3.
    CannotSave,
    /// The agent has just started and has no status yet. Level `warning`, exit code 3.
    #[default]
    Starting,
    /// Something needs attention. Level `warning`, exit code 3.
    Warning,
    /// No problems were found, and the next snapshot is due soon. Level `good`, exit code 0.
    NearTarget,
    /// No problems were found. Level `good`, exit code 0.
    OnTarget,
}
