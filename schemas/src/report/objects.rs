//! Reports about single objects: what a restore does to them, what comes back, where to look.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::undelete::{ClusterRelation, ObjectVerdict, UndeleteTarget, UndoEntry};
use crate::Revision;

/// What a restore changes, compared with the newest state in the repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Comparison {
    /// Revision of the newest state.
    pub newest_revision: Revision,
    /// Its time. What was written since is lost, too, and is not counted.
    pub newest_at: DateTime<Utc>,
    /// What differs, in order of namespace and kind.
    pub kinds: Vec<KindChanges>,
}

/// What a restore does to the objects of one kind in one namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KindChanges {
    /// The kind, as kubectl names it; `keys` for what is no object.
    pub kind: String,
    /// The namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Objects that only the newest state has.
    pub vanish: u64,
    /// Objects that only the restored state has.
    pub come_back: u64,
    /// Objects that get another value.
    pub change: u64,
}

/// Revisions whose rows may be in damaged pages. A key that was written then is missing, or is
/// given as it was before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnreadRevisions {
    /// The first one.
    pub first: Revision,
    /// The last one; absent for all up to the end of the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<Revision>,
}

/// `etcdr open`: where a moment answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OpenReport {
    /// The snapshot, moment or file.
    pub source: String,
    /// Its revision.
    pub revision: Revision,
    /// Where etcd listens.
    pub endpoint: String,
    /// The file for kubectl, where an API server runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubeconfig: Option<String>,
}

/// `etcdr undelete`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UndeleteReport {
    /// The moment that they are of.
    pub from: String,
    /// Objects that were lost, by kind and namespace.
    pub lost: Vec<LostObjects>,
    /// How many others are there as they were, or were left alone because they have changed.
    pub left: u64,
    /// How many were written and not deleted again; absent when nothing was to be changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub back: Option<u64>,
    /// How many of the lost ones are there now in another version, which makes way.
    #[serde(default)]
    pub replaced: u64,
    /// The lost ones that were not written, or were deleted again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_back: Vec<LostObjects>,
    /// How many of those somebody else has written meanwhile.
    #[serde(default)]
    pub overtaken: u64,
    /// Keys that stay away, because the moment has them only with a deletion timestamp.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub being_deleted: Vec<String>,
    /// What damage has put out of reach.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unread: Vec<UnreadRevisions>,
    /// The file of `--to`. etcd was not asked then, and `lost` has all objects of the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// Revision of the live etcd before the first write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision_before: Option<Revision>,
    /// Where this report is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receipt: Option<String>,
    /// The commands, for bash, that take back what was written.
    pub undo_commands: Vec<String>,
    /// What these commands cannot restore, and what else they delete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub undo_limits: Vec<String>,
    /// The writes that `undelete --undo` reverts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub undo_entries: Vec<UndoEntry>,
    /// The etcd cluster that was compared and written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<UndeleteTarget>,
    /// The verdict on each object.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<ObjectVerdict>,
    /// Requested names that match nothing at the recovery point.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_found: Vec<String>,
    /// In a preview: the command that restores from exactly this recovery point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_command: Option<String>,
    /// Whether this receipt was stored before the first write. Any of its writes may have happened.
    #[serde(default)]
    pub in_progress: bool,
}

impl UndeleteReport {
    /// Returns whether anything that was requested needs attention.
    #[must_use]
    pub fn has_warnings(&self) -> bool {
        !self.not_found.is_empty()
            || self.objects.iter().any(ObjectVerdict::has_warnings)
            || self.target.as_ref().is_some_and(|it| it.relation == ClusterRelation::Other)
    }
}

/// Objects of one kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LostObjects {
    /// The kind, as kubectl names it; `keys` for what is no object.
    pub kind: String,
    /// Their namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Their names.
    pub names: Vec<String>,
}
