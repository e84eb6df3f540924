//! The reports of `etcdr repository`, which decides what hosts trust in a repository.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Notice;
use crate::ids::{ClusterId, ClusterName, SnapshotId};
use crate::ledger::LedgerPage;

/// The report of `etcdr repository show`, `sign` and `accept`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RepositoryStateReport {
    /// The repository URL, with secrets removed.
    pub repository: String,
    /// The repository ID in `etcdr.json`.
    pub repository_id: String,
    /// The recipients in `etcdr.json`; empty if new snapshots are not encrypted.
    pub recipients: Vec<String>,
    /// The state of the signature on `etcdr.json`: `absent`, `good` or `bad`. Also `absent` if this
    /// host has no trusted public key.
    pub signature: String,
    /// Why the recipients in `used` are trusted: `configuration`, `signature`, `pin`, `first_use`
    /// or `nothing`.
    pub anchor: String,
    /// The recipients that new snapshots are encrypted to.
    pub used: Vec<String>,
    /// This host's local state for the repository; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known: Option<KnownRepository>,
    /// The newest snapshots that this host has seen.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub newest: Vec<SeenNewest>,
    /// Conditions that need attention.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The warnings and notes, each with a stable code.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// A host's local state for a repository.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KnownRepository {
    /// The saved repository ID.
    pub repository_id: String,
    /// The saved recipients.
    pub recipients: Vec<String>,
    /// When these values were saved.
    pub since: DateTime<Utc>,
}

/// The newest snapshot of an etcd cluster that a host has seen.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SeenNewest {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The etcd cluster ID, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The snapshot ID.
    pub id: SnapshotId,
}

/// The report of `etcdr repository accept --deletions`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct UnsignedDeletionsReport {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// Whether the pages were only listed, and not signed.
    pub dry_run: bool,
    /// The pages of the deletion log that had no valid signature, oldest first.
    pub pages: Vec<UnsignedPage>,
    /// The pages that are invalid, and therefore cannot be signed.
    pub warnings: Vec<String>,
    /// The warnings, each with a stable code.
    pub notices: Vec<Notice>,
}

/// A page of the deletion log without a valid signature.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct UnsignedPage {
    /// The object key.
    pub key: String,
    /// Whether the page has a signature that is invalid, rather than none.
    pub bad_signature: bool,
    /// The deletions that the page records.
    pub contents: LedgerPage,
}

crate::has_notices!(UnsignedDeletionsReport { warnings: Warning });
crate::has_notices!(RepositoryStateReport { warnings: Warning });
