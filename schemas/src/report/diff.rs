//! The report of `etcdr diff`, and the differences that the previews of other commands share.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{Notice, Revision};

/// The report of `etcdr diff`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DiffReport {
    /// The first recovery point, by a name that keeps referring to the same data.
    pub from: String,
    /// The second recovery point, by such a name.
    pub to: String,
    /// The time up to which the second point has every change. Absent for a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<DateTime<Utc>>,
    /// The objects and keys that differ, sorted by etcd key.
    pub objects: Vec<ObjectDifference>,
    /// The differences that `objects` does not have.
    pub omitted: OmittedDifferences,
    /// The bash commands that preview the revert of the objects whose `revert` is `included`:
    /// `etcdr undelete` for plain keys and for deleted namespaces, CRDs, claims and volumes, and
    /// `etcdr revert` for all other objects. With `--yes`, they write.
    pub revert_commands: Vec<String>,
    /// The warnings and notes, each with a stable code.
    pub notices: Vec<Notice>,
}

/// The numbers of objects that differ, but are not listed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OmittedDifferences {
    /// The objects that Kubernetes manages, such as events, and keys with a lease.
    pub routine: u64,
    /// The objects that differ only in their status, or in the API server's bookkeeping.
    pub status_only: u64,
    /// The other objects for which the report has no room.
    pub over_limit: u64,
}

/// An object or key that differs between two recovery points.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ObjectDifference {
    /// The etcd key. Bytes that are not UTF-8 are written as `\xNN`.
    pub key: String,
    /// The kind, as kubectl names it; `keys` for keys that are not Kubernetes objects.
    pub kind: String,
    /// The namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The name of the object, or else the etcd key.
    pub name: String,
    /// What happened between the first and the second point.
    pub change: ChangeKind,
    /// The fields that differ, for a changed object that can be decoded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<FieldDifference>,
    /// The number of further fields that differ.
    #[serde(default)]
    pub more_fields: u64,
    /// Whether the fields were not compared, because too much has changed.
    #[serde(default)]
    pub fields_omitted: bool,
    /// Whether a value cannot be decrypted. The object may then differ only in its encryption.
    #[serde(default)]
    pub encrypted: bool,
    /// Whether the value of a Kubernetes object cannot be decoded, so that its fields were not
    /// compared. The object may then differ only in its encoding.
    #[serde(default)]
    pub undecoded: bool,
    /// The last ten writes that changed more than the omitted fields, oldest first. Absent unless
    /// the change archive covers the whole period.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub writes: Vec<ObjectWrite>,
    /// Whether the revert commands have this object.
    pub revert: RevertState,
}

/// The way in which an object or a field differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// It exists only at the second point.
    Created,
    /// It exists at both points.
    Changed,
    /// It exists only at the first point.
    Deleted,
}

/// A field that differs. Its values are absent if they are confidential or too large.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FieldDifference {
    /// The path, such as `spec.containers[web].image`. A list item has its name or its index, and
    /// an unknown protobuf field its number, as in `spec.#17`.
    pub path: String,
    /// What happened to the field.
    pub change: ChangeKind,
    /// The value at the first point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<Value>,
    /// The value at the second point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<Value>,
    /// The differing parts of a long value, as the lines of a unified diff.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lines: Vec<String>,
}

/// An archived write or deletion of an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ObjectWrite {
    /// The revision of the write.
    pub revision: Revision,
    /// The time at which the agent received it.
    pub at: DateTime<Utc>,
    /// Whether the agent received it late, so that it may have happened earlier.
    pub late: bool,
    /// The field manager whose `managedFields` entry changed in this write; absent if none did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manager: Option<String>,
}

/// Whether the revert commands have an object, or the reason that they do not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RevertState {
    /// A command covers the object. `etcdr revert` takes back only what the selected writers did.
    Included,
    /// A plain key, namespace, CRD, claim or volume was created, and no command deletes those.
    Created,
    /// The key has changed again since the second point. `etcdr revert` checks that itself.
    ChangedAgain,
    /// Kubernetes manages the object, or the part that differs.
    Routine,
    /// The key has bytes that a printed command cannot have.
    Unprintable,
}
