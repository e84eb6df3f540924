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
    /// Whether writing needs `--allow-other-cluster`: the target shares neither its ID, a record
    /// nor the UID of `kube-system` with the backup, has another such UID, or its history lacks the
    /// backup's oldest sampled key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unrelated: bool,
}

/// The relationship between a live cluster and the cluster that was backed up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClusterRelation {
    /// The target has the same cluster ID, and nothing shows a break.
    Source,
    /// The target shares data with the backup, but was restored or rolled back, or the backup has
    /// no cluster ID.
    SameData,
    /// The target has none of the backup's sampled values, and has another ID, another
    /// `kube-system` UID, a lower revision or different records. Without `--allow-other-cluster`,
    /// etcdr refuses to write if the target is `unrelated`, and otherwise prints a warning.
    Other,
    /// The backup has no cluster ID, and no record could be compared.
    Unknown,
}

/// A deletion that `undelete` can undo.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct IncidentChoice {
    /// The time of the deletion, and what it has left missing.
    pub description: String,
    /// The recovery point before the deletion.
    pub from: String,
    /// The command that undoes it.
    pub command: String,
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
    pub verdict: UndeleteVerdict,
    /// The reasons for the decision, and its consequences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<Reason>,
    /// In a preview: the paths of the first 100 fields that replacing the live object changes, as
    /// in `etcdr diff`. Empty if only omitted fields differ, and absent if a value is not readable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fields: Option<Vec<String>>,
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
pub enum UndeleteVerdict {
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

impl UndeleteVerdict {
    /// Returns `true` if applying the verdict modifies etcd.
    #[must_use]
    pub const fn is_write(self) -> bool {
        matches!(self, Self::Create | Self::Replace | Self::Delete)
    }
}

/// The result of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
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
    /// Whether the reason is a note that text output shows only with `--wide`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub routine: bool,
}

impl Reason {
    /// Creates a reason that needs attention.
    pub fn warning(code: ReasonCode, text: impl Into<String>) -> Self {
        Self { code, warning: true, text: text.into(), routine: false }
    }

    /// Creates a reason that does not affect the exit code.
    pub fn note(code: ReasonCode, text: impl Into<String>) -> Self {
        Self { code, warning: false, text: text.into(), routine: false }
    }
}

/// The rules of `undelete`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReasonCode {
    /// The key is private state of the API servers.
    InternalKey,
    /// A controller manages the object.
    ControllerManaged,
    /// The live object has a different value.
    Differs,
    /// The live object has a different UID. etcdr blocks replacing a PVC, a PersistentVolume (PV),
    /// a ServiceAccount or an object with live dependents. An unmodified `default` ServiceAccount
    /// can be replaced. If a namespace was recreated, etcdr keeps the new namespace and restores
    /// the contents into it.
    Recreated,
    /// etcdr blocks an object that is terminating, either in the cluster or in every version in the
    /// backup.
    Terminating,
    /// etcdr blocks an object that needs one that is blocked or was not written, such as a
    /// StatefulSet whose PVC is blocked.
    Dependency,
    /// An owner of the object does not exist. etcdr blocks an object whose owners are all missing,
    /// terminating or recreated.
    OwnerMissing,
    /// The garbage collector may have cached a restored owner as deleted. etcdr blocks an ownership
    /// tree that the garbage collector may delete again.
    OwnerCached,
    /// etcdr blocks a token Secret whose ServiceAccount is missing or was recreated.
    AccountMissing,
    /// Kubernetes would reclaim or release the volume, or may have deleted its disk. etcdr blocks a
    /// PV with the reclaim policy `Delete` or `Recycle`, unless it is `Bound` to a PVC that refers
    /// to it and is not terminating.
    VolumeReclaim,
    /// The write would change a live binding between a PersistentVolumeClaim and a volume. etcdr
    /// blocks it.
    VolumeBinding,
    /// A restored PVC refers to a PV that is missing or may be unusable.
    ClaimLost,
    /// etcdr blocks objects that must be written together but exceed 128 keys or 1.5 MiB.
    TransactionTooLarge,
    /// etcdr blocks a Service whose ClusterIP, node port or `healthCheckNodePort` is in use or out
    /// of range, and a Node whose pod CIDR overlaps that of another Node, or differs from that of
    /// the live Node it would replace.
    AddressConflict,
    /// The API server has not allocated the Service's addresses yet.
    AddressUnallocated,
    /// etcdr blocks a custom resource whose version, kind or scope does not match its CRD, or a CRD
    /// that would replace the live CRD but lacks one of its stored versions.
    DefinitionMismatch,
    /// A Job, CronJob or pod would run again. etcdr blocks a Job that had not finished. It warns
    /// about an unfinished pod with the restart policy `Never` or `OnFailure`, and about a CronJob
    /// that starts a Job immediately because its restored status does not record the latest
    /// scheduled run. etcdr evaluates a schedule without a time zone in UTC.
    RunsAgain,
    /// etcdr blocks an APIService, or a webhook that fails closed, whose Service is missing.
    BackendMissing,
    /// The key had an etcd lease, which cannot be restored, so the key would never expire. etcdr
    /// skips it, unless you name it individually or pass `--skip-leased=false`.
    LeaseDropped,
    /// The live object has a status or is a custom resource, so only `etcdr revert` may change it.
    HasStatus,
    /// A rule could not be evaluated, for example because the object is encrypted by a KMS plugin
    /// or has an unknown encoding. etcdr blocks such a PV or Job, and any value that is malformed
    /// or whose `aescbc` key cannot be confirmed. It restores other objects with a warning.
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
