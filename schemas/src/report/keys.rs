//! The reports of the `etcdr key` commands, which manage the keys that can decrypt snapshots.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Notice;
use crate::ids::{ClusterName, SnapshotId};

/// The report of `etcdr key list`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyListReport {
    /// The repository URL, with secrets removed.
    pub repository: String,
    /// All recipients that existing or new backups are encrypted to.
    pub recipients: Vec<RecipientUse>,
    /// The number of unencrypted snapshots.
    pub plain: u64,
    /// The backups that are unreadable or untrusted, and may need other keys than those listed.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The warnings, each with a stable code.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// A recipient and the backups that it can decrypt.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecipientUse {
    /// The public key.
    pub recipient: String,
    /// Whether new snapshots are encrypted to this recipient.
    pub current: bool,
    /// The number of snapshots encrypted to this recipient, across all clusters.
    pub snapshots: u64,
    /// The newest of those snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest: Option<SnapshotId>,
    /// The number of segments of archived changes that are encrypted to this recipient.
    #[serde(default)]
    pub segments: u64,
}

/// The report of `etcdr key test`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyTestReport {
    /// The repository URL, with secrets removed.
    pub repository: String,
    /// Whether the newest snapshot of every cluster can be decrypted.
    pub ok: bool,
    /// The result of testing each decryption key against the newest snapshot of each cluster.
    pub tried: Vec<TriedKey>,
}

/// The result of testing one decryption key (age identity) against one snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TriedKey {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The ID of the cluster's newest snapshot.
    pub snapshot: SnapshotId,
    /// The path of the identity file.
    pub identity: String,
    /// Whether the key decrypts the snapshot.
    pub opens: bool,
}

/// The report of `etcdr key rotate`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyRotateReport {
    /// The repository URL, with secrets removed.
    pub repository: String,
    /// The recipients that all data is re-encrypted to.
    pub recipients: Vec<String>,
    /// Whether this was a dry run, in which nothing was written.
    pub dry_run: bool,
    /// The snapshots that were encrypted to other recipients, oldest first within each cluster.
    pub snapshots: Vec<RotatedSnapshot>,
    /// The number of snapshots that were already encrypted to these recipients.
    pub current: u64,
    /// The result for the change archive.
    pub changes: RotatedChanges,
    /// Conditions that need attention.
    pub warnings: Vec<String>,
    /// The warnings and notes, each with a stable code.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// The result of re-encrypting one snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RotatedSnapshot {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The snapshot ID.
    pub id: SnapshotId,
    /// The stored size of the snapshot data, in bytes.
    pub stored_size: u64,
    /// The outcome of the re-encryption.
    pub outcome: RotateOutcome,
    /// The ID of the snapshot that replaces this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<SnapshotId>,
    /// Why the snapshot was left unchanged, if it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The outcome of re-encrypting a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RotateOutcome {
    /// The snapshot has not been re-encrypted yet.
    Due,
    /// The snapshot was replaced by a re-encrypted copy and deleted.
    Rotated,
    /// A re-encrypted copy exists, but the storage backend denied deletion of the original.
    Withheld,
    /// None of the available decryption keys can decrypt the snapshot.
    Unopened,
    /// The snapshot data is corrupt, or the new copy failed read-back verification. The snapshot
    /// was left unchanged.
    Damaged,
    /// The snapshot is not encrypted and was left unchanged.
    Plain,
    /// Another process deleted the snapshot during the rotation.
    Gone,
}

/// The result for archive segments whose recipients were different or not recorded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RotatedChanges {
    /// The number of segments that were rewritten, or would be in a dry run.
    pub segments: u64,
    /// Their total size, in bytes.
    pub bytes: u64,
    /// The number of segments left unchanged because they are corrupt or no available key decrypts
    /// them.
    pub left: u64,
}

/// The report of `etcdr key add` and `etcdr key remove`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyChangeReport {
    /// The repository URL, with secrets removed.
    pub repository: String,
    /// The recipients that were added.
    pub added: Vec<String>,
    /// The recipients that were removed.
    pub removed: Vec<String>,
    /// All recipients after the change.
    pub recipients: Vec<String>,
    /// Whether the list is signed. Hosts that have the public key accept a signed list
    /// automatically.
    pub signed: bool,
    /// Whether this host saved the new list in its local state and now uses it.
    pub accepted_here: bool,
    /// Whether this was a dry run, in which nothing was written.
    pub dry_run: bool,
}

crate::has_notices!(KeyListReport { warnings: Warning });
crate::has_notices!(KeyRotateReport { warnings: Warning });
