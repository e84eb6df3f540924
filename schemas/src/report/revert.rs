//! The reports of `etcdr revert`, and of `etcdr diff` without a recovery point.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::diff::{FieldDifference, ObjectDifference};
use crate::Notice;

/// The report of `etcdr revert`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RevertReport {
    /// The recovery point before the change, by a name that keeps referring to the same data.
    pub from: String,
    /// The recovery point after the change, by such a name.
    pub to: String,
    /// The context of the kubeconfig. Absent if there was nothing to revert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
    /// The URL of the API server. Absent if there was nothing to revert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    /// Whether only dry runs were sent.
    pub dry_run: bool,
    /// The objects with selected writes.
    pub objects: Vec<RevertedObject>,
    /// The writers whose changes are not selected.
    pub left_out: Vec<LeftOutWriter>,
    /// What remains to be done, in order.
    pub next: Vec<NextStep>,
    /// The warnings and notes, each with a stable code.
    pub notices: Vec<Notice>,
}

/// One object of a revert.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RevertedObject {
    /// The kind, as kubectl names it.
    pub kind: String,
    /// The namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The name.
    pub name: String,
    /// The request that takes back the change.
    pub action: RevertAction,
    /// The result.
    pub outcome: RevertOutcome,
    /// The reason for the outcome, or a warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The fields of an edit, from the live value to the reverted one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<FieldDifference>,
    /// The number of further fields of the edit.
    #[serde(default)]
    pub more_fields: u64,
    /// The paths of the fields that have changed again, and so keep their values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<String>,
}

/// The request that takes back the change of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RevertAction {
    /// The object was created, and is deleted.
    Delete,
    /// The object was deleted, and is created.
    Create,
    /// The object was edited, and its fields get their earlier values.
    Edit,
}

/// The result of a revert for one object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RevertOutcome {
    /// The request has passed its dry run.
    Planned,
    /// The API server has accepted the request.
    Written,
    /// The live object no longer has the change.
    Unchanged,
    /// The object has changed again, or cannot be decoded.
    Conflict,
    /// The API server has refused the read or the dry run.
    Refused,
    /// The step could destroy data, and the selection does not name the object's kind.
    Unnamed,
    /// The object is a namespace, CRD, claim or volume, or one of these is missing.
    Skipped,
    /// The write has failed despite its dry run.
    Failed,
    /// Another writer has put the change back.
    Undone,
}

/// A field manager whose changes a revert does not select.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeftOutWriter {
    /// The field manager, which `--by` selects.
    pub manager: String,
    /// The number of objects that it has changed.
    pub objects: u64,
}

/// A command to run, with its purpose.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NextStep {
    /// The purpose.
    pub why: String,
    /// The bash command.
    pub command: String,
}

/// The report of `etcdr diff` without a recovery point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecentChangesReport {
    /// The changes, newest first.
    pub changes: Vec<RecentChange>,
    /// The number of older changes in the searched period for which the report has no room.
    pub omitted: u64,
    /// The busiest of the other writers.
    pub writers: Vec<BusyWriter>,
    /// The start of the searched period.
    pub since: DateTime<Utc>,
    /// The time at which the backups end.
    pub until: DateTime<Utc>,
    /// The bash command that searches further back. Absent if there are no earlier backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_command: Option<String>,
    /// The warnings and notes, each with a stable code.
    pub notices: Vec<Notice>,
}

/// The writes of one command, or a period whose writes are known only from snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecentChange {
    /// The time of the first write, or the start of the period.
    pub at: DateTime<Utc>,
    /// The namespace, if all objects are in the same one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The tool that has made the change. Absent if Kubernetes has recorded no writer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer: Option<String>,
    /// What has happened, in words.
    pub summary: String,
    /// The first objects, if the command has a selection. Those that were edited have their fields.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<ObjectDifference>,
    /// The bash command that previews taking the change back, or that shows it.
    pub command: String,
}

/// The writes of a field manager that is no tool, to one kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BusyWriter {
    /// The field manager, or `unknown`.
    pub manager: String,
    /// The kind, as kubectl names it; `keys` for keys that are not Kubernetes objects.
    pub kind: String,
    /// The number of writes.
    pub writes: u64,
    /// The size of the written values in bytes.
    pub bytes: u64,
    /// The number of objects that it has created, less those that were deleted.
    pub added: i64,
    /// The bash command that previews deleting what it has created, if it keeps growing etcd.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
}
