//! Reports about Kubernetes objects and etcd keys: the effects of a restore, `undelete` and `open`.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::diff::{ObjectDifference, OmittedDifferences};
use super::undelete::{ObjectVerdict, UndeleteTarget, UndoEntry};
use crate::Revision;

/// The effect of a restore, compared with the newest state in the repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Comparison {
    /// The revision of the newest state.
    pub newest_revision: Revision,
    /// The time of the newest state. Later writes are also lost, but are not counted here.
    pub newest_at: DateTime<Utc>,
    /// The differences, sorted by namespace and kind.
    pub kinds: Vec<KindChanges>,
    /// The same without routine objects and status updates.
    #[serde(default)]
    pub shown_kinds: Vec<KindChanges>,
    /// The first 1,000 objects of `shown_kinds`, as `etcdr diff` lists them from the restored point
    /// to the newest one, without fields. The restore removes those that were `created`.
    #[serde(default)]
    pub objects: Vec<ObjectDifference>,
    /// The differences that `objects` does not have.
    #[serde(default)]
    pub omitted: OmittedDifferences,
}

/// The effect of a restore on the objects of one kind in one namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KindChanges {
    /// The kind, as kubectl names it; `keys` for keys that are not Kubernetes objects.
    pub kind: String,
    /// The namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The number of objects that the restore removes.
    pub vanish: u64,
    /// The number of deleted objects that the restore recreates.
    pub come_back: u64,
    /// The number of objects whose value changes.
    pub change: u64,
}

/// A range of revisions whose records may be on corrupt pages. A key written in this range is
/// missing or has an earlier value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnreadRevisions {
    /// The first revision.
    pub first: Revision,
    /// The last revision; absent if the range extends to the end of the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<Revision>,
}

/// The report of `etcdr open`, with the address of the temporary etcd that serves a recovery point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OpenReport {
    /// The snapshot, recovery point or file that was opened.
    pub source: String,
    /// The revision being served.
    pub revision: Revision,
    /// The endpoint of the temporary etcd.
    pub endpoint: String,
    /// The path of the kubeconfig file, if an API server is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubeconfig: Option<String>,
}

/// The report of `etcdr undelete`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UndeleteReport {
    /// The recovery point that the objects come from.
    pub from: String,
    /// The objects to restore, by kind and namespace.
    pub lost: Vec<LostObjects>,
    /// The number of other objects that are unchanged, or were skipped because they have changed.
    pub left: u64,
    /// The number of objects that were written and not deleted again; absent if no writes were
    /// requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub back: Option<u64>,
    /// How many of the objects in `lost` currently exist in another version, which is overwritten.
    #[serde(default)]
    pub replaced: u64,
    /// The objects in `lost` that were not written, or were deleted again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_back: Vec<LostObjects>,
    /// How many of the objects in `not_back` another client wrote first.
    #[serde(default)]
    pub overtaken: u64,
    /// The keys that are not restored because they have a deletion timestamp at the recovery point.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub being_deleted: Vec<String>,
    /// The revisions that cannot be read because of corruption.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unread: Vec<UnreadRevisions>,
    /// The output file given with `--to`. If set, etcd was not queried and `lost` lists all objects
    /// in the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The revision of the live cluster before the first write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision_before: Option<Revision>,
    /// The path where this report is saved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receipt: Option<String>,
    /// The bash commands that revert the writes.
    pub undo_commands: Vec<String>,
    /// What the undo commands cannot restore, and what else they delete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub undo_limits: Vec<String>,
    /// The writes that `undelete --undo` reverts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub undo_entries: Vec<UndoEntry>,
    /// The live etcd cluster that was compared and written to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<UndeleteTarget>,
    /// The verdict for each object.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<ObjectVerdict>,
    /// Requested names that match nothing at the recovery point.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_found: Vec<String>,
    /// In a preview: the command that restores from exactly this recovery point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_command: Option<String>,
    /// In a preview: the deletions that have left selected objects missing, newest first, if the
    /// chosen one is not the only one or needs confirmation. The first is the chosen one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incidents: Vec<super::undelete::IncidentChoice>,
    /// Whether this receipt was stored before the first write. Any of its writes may have happened.
    #[serde(default)]
    pub in_progress: bool,
}

impl UndeleteReport {
    /// Returns `true` if a requested name was not found, or an object has a warning.
    #[must_use]
    pub fn has_warnings(&self) -> bool {
        !self.not_found.is_empty() || self.objects.iter().any(ObjectVerdict::has_warnings)
    }
}

/// The objects of one kind in one namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LostObjects {
    /// The kind, as kubectl names it; `keys` for keys that are not Kubernetes objects.
    pub kind: String,
    /// The namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The object names.
    pub names: Vec<String>,
}
