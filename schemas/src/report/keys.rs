//! Whom the snapshots of a repository can be opened by.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Notice;
use crate::ids::{ClusterName, SnapshotId};

/// `etcdr key list`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyListReport {
    /// The repository, without secrets.
    pub repository: String,
    /// Everybody to whom a snapshot is or will be encrypted.
    pub recipients: Vec<RecipientUse>,
    /// Snapshots that are not encrypted.
    pub plain: u64,
}

/// A recipient, and what it opens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecipientUse {
    /// The public key.
    pub recipient: String,
    /// Whether new snapshots are encrypted to it.
    pub current: bool,
    /// Snapshots of all clusters that are encrypted to it.
    pub snapshots: u64,
    /// The newest of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest: Option<SnapshotId>,
}

/// `etcdr key test`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyTestReport {
    /// The repository, without secrets.
    pub repository: String,
    /// Whether the newest snapshot of every cluster can be opened.
    pub ok: bool,
    /// Each identity with the newest snapshot of each cluster.
    pub tried: Vec<TriedKey>,
}

/// An identity that was tried.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TriedKey {
    /// The cluster.
    pub cluster: ClusterName,
    /// Its newest snapshot.
    pub snapshot: SnapshotId,
    /// The file of the identity.
    pub identity: String,
    /// Whether it opens the snapshot.
    pub opens: bool,
}

/// `etcdr key rotate`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyRotateReport {
    /// The repository, without secrets.
    pub repository: String,
    /// Whom everything is to be encrypted to.
    pub recipients: Vec<String>,
    /// Whether nothing was written.
    pub dry_run: bool,
    /// Snapshots that were encrypted to others, the oldest of each cluster first.
    pub snapshots: Vec<RotatedSnapshot>,
    /// Snapshots that were encrypted to these recipients before.
    pub current: u64,
    /// What is archived between the snapshots.
    pub changes: RotatedChanges,
    /// Things that need a look.
    pub warnings: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// A snapshot that was encrypted to others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RotatedSnapshot {
    /// The cluster.
    pub cluster: ClusterName,
    /// The snapshot.
    pub id: SnapshotId,
    /// Bytes of its image.
    pub stored_size: u64,
    /// What became of it.
    pub outcome: RotateOutcome,
    /// The snapshot that has taken its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<SnapshotId>,
    /// Why it is as it was, where it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// What became of a snapshot that was encrypted to others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RotateOutcome {
    /// It is still to do.
    Due,
    /// Another one has taken its place, and it is deleted.
    Rotated,
    /// Another one is there, and the store does not let the old one go.
    Withheld,
    /// None of the identities at hand opens it.
    Unopened,
    /// Its image is damaged, or the new one did not come back as it was written. It stays as it is.
    Damaged,
    /// It is not encrypted, and stays as it is.
    Plain,
    /// Somebody deleted it meanwhile.
    Gone,
}

/// Segments of the stream that were encrypted to others, or that do not say to whom.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RotatedChanges {
    /// How many were written anew; in a dry run, how many would be.
    pub segments: u64,
    /// Their bytes.
    pub bytes: u64,
    /// How many are as they were, because no identity opens them or they are damaged.
    pub left: u64,
}

/// `etcdr key add` and `etcdr key remove`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyChangeReport {
    /// The repository, without secrets.
    pub repository: String,
    /// Recipients that are new.
    pub added: Vec<String>,
    /// Recipients that are gone.
    pub removed: Vec<String>,
    /// All that there are now.
    pub recipients: Vec<String>,
    /// Whether the list is signed: machines with the public key follow it.
    pub signed: bool,
    /// Whether this machine remembers it, and goes by it.
    pub accepted_here: bool,
    /// Whether nothing was written.
    pub dry_run: bool,
}

crate::has_notices!(KeyRotateReport { warnings: Warning });
