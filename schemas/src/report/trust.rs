//! What a repository says of itself, and what a machine knows of it.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Notice;
use crate::ids::{ClusterId, ClusterName, SnapshotId};

/// `etcdr repository show`, `sign` and `accept`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RepositoryStateReport {
    /// Where the repository is, without secrets.
    pub repository: String,
    /// Its id, as `etcdr.json` says.
    pub repository_id: String,
    /// Recipients, as `etcdr.json` says; none: new images are not encrypted.
    pub recipients: Vec<String>,
    /// `absent`, `good` or `bad`; `absent` also where no key is trusted here.
    pub signature: String,
    /// Why new images are encrypted to the recipients that are used: `configuration`, `signature`,
    /// `pin`, `first_use`, `nothing`.
    pub anchor: String,
    /// The recipients that are used.
    pub used: Vec<String>,
    /// What this machine knows; absent where it knows nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known: Option<KnownRepository>,
    /// The newest snapshots that this machine has seen.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub newest: Vec<SeenNewest>,
    /// What needs a look.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// What a machine knows of a repository.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KnownRepository {
    /// Its id.
    pub repository_id: String,
    /// Its recipients.
    pub recipients: Vec<String>,
    /// Since when.
    pub since: DateTime<Utc>,
}

/// The newest snapshot of an etcd cluster that a machine has seen.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SeenNewest {
    /// The name in the repository.
    pub cluster: ClusterName,
    /// The etcd cluster, where known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The snapshot.
    pub id: SnapshotId,
}

crate::has_notices!(RepositoryStateReport { warnings: Warning });
