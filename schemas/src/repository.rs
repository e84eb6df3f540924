//! Repository metadata: `etcdr.json`, which marks a prefix as a repository, and related records.

use std::fmt;

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::ids::{ClusterName, MemberId};

/// The repository format version that this build writes, and the only one that it opens.
pub const FORMAT: u32 = 1;

/// The contents of `etcdr.json`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RepositoryInfo {
    /// The format version. Always 1.
    pub format: u32,
    /// The repository ID: 32 random hex digits.
    pub repository_id: String,
    /// When `etcdr init` created the repository.
    pub created_at: DateTime<Utc>,
    /// The default recipients that snapshots are encrypted to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recipients: Vec<String>,
    /// `true` if the repository was created with `etcdr init --no-encryption`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unencrypted: bool,
    /// Whether the storage backend supports conditional writes (create if absent), as tested by
    /// `etcdr init`. Optional. If `false`, two agents can acquire the same lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conditional_writes: Option<bool>,
    /// Fields added by newer versions, preserved unchanged.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// The recipients that an agent encrypts to, as published to the other agents of its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AgentRecipients {
    /// The agent name.
    pub agent: String,
    /// The recipients of the agent's new snapshots; empty if they are not encrypted.
    pub recipients: Vec<String>,
    /// When the agent last published this record, by its own clock.
    pub written_at: DateTime<Utc>,
    /// The ID of the agent's local etcd member, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<MemberId>,
}

impl fmt::Display for AgentRecipients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Agent {} ", self.agent)?;
        match self.recipients.as_slice() {
            [] => f.write_str(
                "does not encrypt its snapshots, so anyone with read access to the repository \
                 can read them",
            ),
            recipients => write!(f, "encrypts to {}", recipients.join(", ")),
        }
    }
}

/// A copy record, which authorizes manifests copied from another repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CopyRecord {
    /// The ID of the repository that the manifests were originally written to.
    pub copy_of: String,
    /// The ID of this repository. The record is not valid if it is copied to another repository.
    pub repository_id: String,
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// When copying started.
    pub written_at: DateTime<Utc>,
}
