//! The parts of the report of `etcdr undelete`: the target, the verdicts and the undo log.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{ClusterId, Revision};

/// The etcd cluster that `undelete` writes to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UndeleteTarget {
    /// The endpoint.
    pub endpoint: String,
    /// The etcd cluster ID.
    pub cluster_id: ClusterId,
    /// The target's relationship to the cluster that was backed up.
    pub relation: ClusterRelation,
}

/// The relationship between a live cluster and the cluster that was backed up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ClusterRelation {
    /// The cluster is the source of the backup.
    Source,
    /// The cluster shares data with the backup, so it is the source or was restored from it.
    SameData,
    /// The cluster is unrelated to the backup.
    Other,
    /// The backup records no cluster ID, and shares no data with the cluster.
    Unknown,
}

/// The decision about one object or key, and its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ObjectVerdict {
    /// The kind, as kubectl names it; `keys` for a key that is not an object.
    pub kind: String,
    /// The namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The object name, or the key.
    pub name: String,
    /// The decision.
    pub verdict: Verdict,
    /// The reasons for the decision, and its consequences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<Reason>,
    /// The result of the write; absent if none was attempted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<WriteResult>,
}

impl ObjectVerdict {
    /// Returns `true` if any reason for the verdict needs attention.
    #[must_use]
    pub fn has_warnings(&self) -> bool {
        self.reasons.iter().any(|reason| reason.warning)
    }
}

/// The decision about an object.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Verdict {
    /// The object is missing, and is written.
    Create,
    /// The live object is overwritten.
    Replace,
    /// `--undo` deletes the key.
    Delete,
    /// The live object is kept.
    Present,
    /// The object is not restored by default.
    Skipped,
    /// Writing the object would be harmful or have no effect.
    Blocked,
}

impl Verdict {
    /// Returns `true` if applying the verdict modifies etcd.
    #[must_use]
    pub const fn is_write(self) -> bool {
        matches!(self, Self::Create | Self::Replace | Self::Delete)
    }
}

/// The result of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum WriteResult {
    /// etcd accepted the write. A Kubernetes object was not checked afterwards.
    Written,
    /// The object still existed at the end of the watch.
    Confirmed,
    /// The object was deleted, or marked for deletion, during the watch.
    DeletedAgain,
    /// Another client wrote the key first.
    Conflict,
    /// The write failed, or was not attempted. After a timeout it may still have been applied.
    NotWritten,
}

/// A reason for a verdict, or a consequence of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Reason {
    /// The rule.
    pub code: ReasonCode,
    /// Whether the reason needs attention and causes exit code 3.
    pub warning: bool,
    /// The message for the user. Its wording may change.
    pub text: String,
}

impl Reason {
    /// Creates a reason that needs attention.
    pub fn warning(code: ReasonCode, text: impl Into<String>) -> Self {
        Self { code, warning: true, text: text.into() }
    }

    /// Creates a reason that does not affect the exit code.
    pub fn note(code: ReasonCode, text: impl Into<String>) -> Self {
        Self { code, warning: false, text: text.into() }
    }
}

/// The rules of `undelete`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ReasonCode {
    /// The key is private state of the API servers.
    InternalKey,
    /// A controller manages the object.
    ControllerManaged,
    /// The live object has a different value.
    Differs,
    /// The live object has a different UID.
    Recreated,
    /// The object is terminating, in the backup or in the cluster.
    Terminating,
    /// An object that this one needs is blocked or was not written.
    Dependency,
    /// An owner of the object does not exist.
    OwnerMissing,
    /// The ServiceAccount of a token does not exist.
    AccountMissing,
    /// Kubernetes would reclaim or release the volume, or may have deleted its disk.
    VolumeReclaim,
    /// The write would change a live binding between a PersistentVolumeClaim and a volume.
    VolumeBinding,
    /// The PersistentVolumeClaim has no volume.
    ClaimLost,
    /// The objects that must be written together exceed the limits of one transaction.
    TransactionTooLarge,
    /// A ClusterIP or node port is in use or out of range.
    AddressConflict,
    /// The API server has not allocated the Service's addresses yet.
    AddressUnallocated,
    /// The object does not match the CustomResourceDefinition, or the reverse.
    DefinitionMismatch,
    /// A Job, CronJob or pod would run again.
    RunsAgain,
    /// The Service behind a webhook or an APIService does not exist.
    BackendMissing,
    /// A rule could not be evaluated.
    Unchecked,
    /// The object did not persist, or another client wrote it first.
    NotRestored,
    /// `--undo` cannot restore the previous state.
    UndoIncomplete,
}

/// One write that `undelete --undo` can revert. The entry does not contain the value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UndoEntry {
    /// The etcd key, in base64.
    pub key: String,
    /// The revision of the write, once it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Revision>,
    /// The version that was overwritten; absent if the key was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<PreviousVersion>,
    /// A 16-bit checksum of the value, too short to reveal it. While `revision` is absent, it tells
    /// this write from another client's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_checksum: Option<u16>,
}

/// The etcd metadata of an overwritten value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PreviousVersion {
    /// The revision at which the key was created.
    pub create_revision: Revision,
    /// The revision at which the value was written.
    pub mod_revision: Revision,
    /// The number of writes since the key was created.
    pub version: i64,
}
