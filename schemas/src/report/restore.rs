//! The plan and the receipt of a restore.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::objects::Comparison;
use super::{EncryptionKey, OfflineHash, Salvage};
use crate::digest::Sha256Digest;
use crate::ids::{ClusterId, MemberId};
use crate::revision::Revision;
use crate::version::TargetVersion;
use crate::{Notice, Subcommand, SuggestedCommand};

/// The plan of a restore, as printed by `etcdr restore --dry-run`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RestorePlan {
    /// The snapshot ID or file to restore.
    pub source: String,
    /// The pinned name of the source, which means the same data on every host and at any later
    /// time; absent for `--file`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_name: Option<String>,
    /// The revision of the source.
    pub revision: Revision,
    /// When the source was taken from its cluster, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<DateTime<Utc>>,
    /// The etcd minor version that the data directories are written for.
    pub target_version: TargetVersion,
    /// The cluster token of the new cluster.
    pub cluster_token: String,
    /// The ID of the new cluster, derived from the token, the members and `content_sha256`.
    pub cluster_id: ClusterId,
    /// A checksum of everything that determines the members' initial data: the restored database,
    /// the revision bump and any exclusions. A member restored with a different checksum can never
    /// join this cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_sha256: Option<Sha256Digest>,
    /// All members of the new cluster, sorted by ID.
    pub members: Vec<PlannedMember>,
    /// The revision bump, which makes watchers and informers resync; absent if the revision is not
    /// bumped.
    pub bump: Option<PlannedBump>,
    /// The steps, in order, one sentence each.
    pub steps: Vec<String>,
    /// The disk space that each member needs, in bytes.
    pub bytes_per_member: u64,
    /// Warnings to review before continuing.
    pub warnings: Vec<String>,
    /// Informational notes about the effects of the requested options.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The warnings and notes, each with a stable code.
    #[serde(default)]
    pub notices: Vec<Notice>,
    /// The options for rebuilding the database; absent if its pages are copied unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild: Option<PlannedRebuild>,
    /// The objects that the restore removes, recreates and changes. Only present in a dry run that
    /// can reach the repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<Comparison>,
    /// The manual steps to take after the first start, in order; empty unless the restore is for
    /// Kubernetes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checklist: Vec<CheckStep>,
    /// The names of the source and of the old cluster's last recovery point, for `etcdr diff`.
    /// Absent unless the restore is for Kubernetes, and the backups have later data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discarded_period: Option<[String; 2]>,
    /// The commands that restore the remaining members, each to be run on that member's host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub member_commands: Vec<MemberCommand>,
    /// The commands that add the former members once the new cluster is running. Present if the
    /// cluster starts with only one of several members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub join_commands: Vec<MemberCommand>,
    /// What replaying a WAL recovered; absent if the source has no WAL or it was not replayed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub salvage: Option<Salvage>,
}

impl RestorePlan {
    /// Returns the command that names the nodes and volumes that the restore makes Kubernetes
    /// forget, or remember although they are gone.
    #[must_use]
    pub fn infrastructure_diff(&self) -> Option<SuggestedCommand> {
        let [from, to] = self.discarded_period.as_ref()?;
        Some(Subcommand::Diff.command().value(from).value(to).args(["nodes,persistentvolumes"]))
    }
}

/// A shell command for one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MemberCommand {
    /// The member name.
    pub member: String,
    /// The command, quoted for a POSIX shell.
    pub command: String,
}

/// A placeholder in a command that the operator must replace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Placeholder {
    /// The placeholder, in uppercase.
    pub word: String,
    /// What to replace the placeholder with.
    pub meaning: String,
}

/// The options for rebuilding a database, including what is excluded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlannedRebuild {
    /// Only keys with one of these prefixes are kept. If empty, all keys are kept.
    pub only_prefixes: Vec<String>,
    /// Keys with one of these prefixes are excluded, along with their history.
    pub exclude_prefixes: Vec<String>,
    /// The revisions to keep.
    pub history: History,
    /// Whether all leases are dropped. Their keys are kept and never expire.
    pub drop_leases: bool,
    /// If set, expired leases and their keys are excluded.
    pub drop_expired: Option<PlannedExpiry>,
    /// Whether users and roles are dropped and authentication is disabled.
    pub drop_auth: bool,
    /// Whether the registrations of the previous Kubernetes control plane are excluded.
    pub kubernetes: bool,
}

/// The revisions that a rebuild keeps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum History {
    /// All revisions in the source.
    #[default]
    All,
    /// Only the current value of each key. Earlier revisions are treated as compacted.
    Current,
}

/// The times used to decide whether a lease has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlannedExpiry {
    /// When the source was taken from the cluster.
    pub taken_at: DateTime<Utc>,
    /// A lease has expired if this time is later than `taken_at` plus the lease's TTL.
    pub now: DateTime<Utc>,
}

/// One step of a checklist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CheckStep {
    /// The action to take.
    pub title: String,
    /// The reason for the step, with details from this snapshot.
    pub why: String,
    /// The commands that perform or check the step.
    pub commands: Vec<String>,
}

/// One member of a planned cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct PlannedMember {
    /// The member name.
    pub name: String,
    /// The new member ID.
    pub id: MemberId,
    /// The member's peer URLs.
    pub peer_urls: Vec<String>,
    /// The path of the data directory; absent if this run does not restore the member.
    pub data_dir: Option<String>,
    /// The path of the WAL directory, if it is outside the data directory.
    pub wal_dir: Option<String>,
}

/// A revision bump.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlannedBump {
    /// The revision that the new cluster starts at.
    pub to: Revision,
    /// The number of revisions added.
    pub by: i64,
    /// How the amount was determined.
    pub reason: String,
}

/// The record of a completed restore, written next to each data directory as
/// `<data-dir>.etcdr-receipt.json`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RestoreReceipt {
    /// The plan that was applied.
    pub plan: RestorePlan,
    /// When the restore started.
    pub started_at: DateTime<Utc>,
    /// When the restore finished.
    pub finished_at: DateTime<Utc>,
    /// The SHA-256 of the restored snapshot file. A point-in-time restore has no such file; the
    /// value then identifies the recovery point and its timeline.
    pub source_sha256: Sha256Digest,
    /// The HashKV of each restored member at its starting revision, computed offline.
    pub hash_kv: OfflineHash,
    /// The number of live keys in the restored database.
    pub live_keys: u64,
    /// The changes made to the database, one sentence each.
    pub changes: Vec<String>,
    /// The directories that were moved aside, and their new locations.
    pub moved_aside: Vec<MovedAside>,
    /// The command that restores the data that was moved aside, at a revision higher than both the
    /// old and the restored data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo_command: Option<String>,
    /// The command that starts each member.
    pub start_commands: Vec<String>,
    /// The placeholders in these commands that the operator must replace.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placeholders: Vec<Placeholder>,
    /// The commands that copy each member's directory to its host. Present if the members were
    /// restored together but do not all run on this host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copy_commands: Vec<MemberCommand>,
    /// The etcdr version.
    pub tool_version: String,
    /// What the rebuild wrote and excluded; absent if the pages were copied unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuilt: Option<Rebuilt>,
    /// The leases that keys refer to but that are missing from the source, and how they were
    /// repaired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dangling_leases: Option<DanglingLeases>,
    /// Details of the Kubernetes cluster in this database. Only present if the restore is for
    /// Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<KubernetesFacts>,
}

/// The totals of a database rebuild.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rebuilt {
    /// The size of the source database, in bytes.
    pub source_bytes: u64,
    /// The size of the new database, in bytes.
    pub bytes: u64,
    /// The number of records in the source's `key` bucket.
    pub rows_read: u64,
    /// The number of `key` bucket records that were kept.
    pub rows_kept: u64,
    /// The records excluded from the `key` bucket, by reason. Each record is counted once.
    pub dropped: Vec<DroppedKeys>,
    /// The number of leases dropped.
    pub leases_dropped: u64,
    /// The number of records detached from their lease.
    pub rows_detached: u64,
    /// The number of users dropped.
    pub users_dropped: u64,
    /// The number of roles dropped.
    pub roles_dropped: u64,
    /// The revision of an empty record that was added because all records at that revision were
    /// excluded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision_held_at: Option<Revision>,
}

/// The records that were excluded for one reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DroppedKeys {
    /// Why the records were excluded.
    pub reason: DropReason,
    /// The excluded prefix, if that is the reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The number of live keys excluded.
    pub keys: u64,
    /// The number of records excluded, including deletions and older revisions.
    pub rows: u64,
}

/// The reason for excluding records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DropReason {
    /// The key has an excluded prefix.
    Prefix,
    /// The key has none of the requested prefixes.
    OtherPrefix,
    /// The key's lease had expired.
    Expired,
    /// The record is an older revision or a deletion.
    Superseded,
}

/// Leases that keys refer to but that are missing from the source. etcd would crash on a write that
/// keeps such a lease, so the restore recreates each one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DanglingLeases {
    /// The number of leases.
    pub count: u64,
    /// The number of live keys that refer to them.
    pub keys: u64,
    /// The TTL given to each lease, in seconds.
    pub ttl_seconds: i64,
    /// The lease IDs, in hex as etcdctl prints them; at most 100.
    pub ids: Vec<String>,
}

/// Details of the Kubernetes cluster stored in a database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KubernetesFacts {
    /// The number of live objects for each resource that the checklist mentions.
    pub objects: std::collections::BTreeMap<String, u64>,
    /// The encryption-at-rest keys in use. The values that they encrypt cannot be read without
    /// them.
    pub encryption_keys: Vec<EncryptionKey>,
}

/// A directory that was moved aside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MovedAside {
    /// The original path.
    pub from: String,
    /// The new path.
    pub to: String,
}

crate::has_notices!(RestorePlan { warnings: Warning, notes: Note });
