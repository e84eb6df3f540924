//! The reports of the `etcdr snapshot` commands.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Notice;
use crate::digest::Sha256Digest;
use crate::ids::{ClusterId, ClusterName, MemberId, RaftIndex, SnapshotId};
use crate::manifest::Manifest;
use crate::report::inspect::{DigestState, StatusFacts};
use crate::report::timeline::BreakReport;
use crate::revision::Revision;

/// The report of `etcdr snapshot save`, `import` and `show`, which describes one snapshot.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotReport {
    /// The snapshot manifest.
    pub manifest: Manifest,
    /// The state of the manifest's signature.
    pub signature: SignatureState,
    /// Conditions that need attention.
    pub warnings: Vec<String>,
    /// Informational notes about the effects of the requested options.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The warnings and notes, each with a stable code.
    #[serde(default)]
    pub notices: Vec<Notice>,
    /// The reason for the snapshot's hold; absent if it has no hold or holds were not checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<String>,
}

/// The state of a manifest's signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SignatureState {
    /// The manifest is not signed.
    Unsigned,
    /// The manifest is signed, but no public key was given to verify it.
    NotChecked,
    /// The signature is valid.
    Verified,
}

/// The report of `etcdr snapshot list`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotList {
    /// The name of the listed cluster.
    pub cluster: ClusterName,
    /// The repository URL, with secrets removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
    /// The ID of the etcd cluster that `latest` refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The etcd clusters that alternately save snapshots under this name. The list is empty or has
    /// at least two entries, in which case `latest` is ambiguous.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub live_clusters: Vec<ClusterId>,
    /// The snapshots, newest first.
    pub snapshots: Vec<SnapshotSummary>,
    /// The manifests that exist but are unusable.
    pub unusable: Vec<Unusable>,
    /// The breaks, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub breaks: Vec<BreakReport>,
}

/// A summary of one snapshot.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotSummary {
    /// The snapshot ID.
    pub id: SnapshotId,
    /// The time in the snapshot ID: when the snapshot started, or when an imported file was taken
    /// or imported.
    pub time: DateTime<Utc>,
    /// The snapshot's revision.
    pub revision: Revision,
    /// The revision up to which history is compacted; absent if it was never compacted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compact_revision: Option<Revision>,
    /// The index of the last raft entry applied to the snapshot, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_index: Option<RaftIndex>,
    /// The size of the uncompressed snapshot file, in bytes.
    pub plain_size: u64,
    /// The stored size, in bytes.
    pub stored_size: u64,
    /// The etcd version of the source member.
    pub server_version: Option<String>,
    /// Whether the snapshot data is encrypted.
    pub encrypted: bool,
    /// Whether the snapshot is marked as suspect (possibly inconsistent or outdated).
    pub suspect: bool,
    /// The reason for the snapshot's hold; absent if it has no hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<String>,
    /// When the snapshot was taken; absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<DateTime<Utc>>,
    /// Whether the snapshot is dated in the future because a clock was wrong.
    #[serde(default)]
    pub dated_ahead: bool,
    /// Whether the snapshot was imported from a file.
    #[serde(default)]
    pub imported: bool,
    /// Why the snapshot cannot be restored; absent if no corruption has been found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged: Option<String>,
    /// The last snapshot of the same etcd cluster before a rollback, reset or fork. It is present
    /// while this snapshot has a lower revision than that one, or the loss is still reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub went_back_from: Option<SnapshotId>,
    /// Whether the snapshot has passed an audit or a drill, in addition to the read-back check when
    /// it was saved.
    #[serde(default)]
    pub verified: bool,
    /// When a drill last restored the snapshot and started etcd on it; absent if no recent drill
    /// did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proven_at: Option<DateTime<Utc>>,
    /// The ID of the source etcd cluster, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// Whether `latest` cannot refer to this snapshot, because it belongs to another etcd cluster
    /// or several clusters use this name.
    #[serde(default)]
    pub other_cluster: bool,
}

/// A manifest that exists but is unusable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Unusable {
    /// The object key of the manifest.
    pub key: String,
    /// Why the manifest is unusable.
    pub reason: String,
}

/// The report of `etcdr snapshot get`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoredKeysReport {
    /// The snapshot, recovery point or file that was read.
    pub subject: String,
    /// The matching keys, in order.
    pub keys: Vec<StoredKey>,
}

/// A key and its value in a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoredKey {
    /// The etcd key. Bytes that are not valid UTF-8 are escaped.
    pub key: String,
    /// The revision at which the key was last modified.
    pub revision: Revision,
    /// The number of writes since the key was created, starting at 1.
    pub version: i64,
    /// The size of the value, in bytes.
    pub size: u64,
    /// The lease that the key is attached to, in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
    /// The value, in base64.
    pub value: String,
}

/// The report of `etcdr snapshot export`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ExportReport {
    /// The snapshot ID. For a point-in-time export, this is the base snapshot.
    pub id: SnapshotId,
    /// The exported revision, for a point-in-time export.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Revision>,
    /// The output path; `-` for stdout.
    pub file: String,
    /// The number of bytes written.
    pub size: u64,
    /// The SHA-256 of the file.
    pub sha256: Sha256Digest,
    /// With `--files`: the host files, written under the directory `file`. `size` and `sha256` then
    /// describe their stored tarball.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<String>,
}

/// The report of `etcdr snapshot save FILE`, which saves a live cluster to a file instead of a
/// repository.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SavedFileReport {
    /// The output path; `-` for stdout.
    pub file: String,
    /// The snapshot's revision.
    pub revision: Revision,
    /// The number of bytes written.
    pub size: u64,
    /// The SHA-256 of the file.
    pub sha256: Sha256Digest,
    /// The endpoint that served the snapshot.
    pub endpoint: String,
    /// The ID of the member at that endpoint, if it reported one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<MemberId>,
    /// The etcd cluster ID, if the member reported one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// Conditions that need attention.
    pub warnings: Vec<String>,
    /// The warnings and notes, each with a stable code.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// The report of `etcdr snapshot status`, which has the same values as `etcdutl snapshot status`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotStatusReport {
    /// The file path or snapshot ID.
    pub subject: String,
    /// The hash, revision, key count and size of the database.
    #[serde(flatten)]
    pub status: StatusFacts,
    /// The storage schema version (etcd 3.6 and later).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_version: Option<String>,
    /// Whether etcd's checksum at the end of the file matches.
    pub digest: DigestState,
}

// External snapshots (files written by other tools).

/// The report of `etcdr snapshot list` for a location of external snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FileList {
    /// The URL of the external snapshots, with secrets removed.
    pub repository: String,
    /// The cluster name: the directory that contains the files, or `default` for the top level.
    pub cluster: ClusterName,
    /// The files, newest first.
    pub files: Vec<SnapshotFile>,
    /// The number of objects of all kinds in the whole repository.
    pub objects: u64,
    /// Conditions that need attention.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Notes on what was not examined, and why.
    pub notes: Vec<String>,
    /// The warnings and notes, each with a stable code.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// An external snapshot: a file that is a snapshot or is named like one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotFile {
    /// An ID made of the file's time, revision 0, and 8 digits of a hash of its name, size and
    /// time. Commands accept those 8 digits as a snapshot name.
    pub id: SnapshotId,
    /// The path, relative to the repository root.
    pub name: String,
    /// The stored size, in bytes.
    pub size: u64,
    /// The database size in bytes, if it can be determined from the start of the file.
    pub db_size: Option<u64>,
    /// The detected format, written as a file extension: `db`, `db.zip`, `tar.gz`, `age`.
    pub form: String,
    /// When the snapshot was taken; absent if none of the file's timestamps is plausible.
    pub taken_at: Option<DateTime<Utc>>,
    /// The source of `taken_at`.
    pub time_from: Option<TimeSource>,
    /// The state of the file.
    pub state: FileState,
    /// The reason, if the state is not `listed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// When a drill on this host last restored the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proven_at: Option<DateTime<Utc>>,
}

/// The source of an external snapshot's time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TimeSource {
    /// The name of the file or of a parent directory.
    Name,
    /// The gzip, zip or tar header.
    Metadata,
    /// The modification time of the object.
    Object,
}

impl TimeSource {
    /// Returns the name used in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Name => "name",
            Self::Metadata => "metadata",
            Self::Object => "object",
        }
    }
}

/// The state of an external snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FileState {
    /// No problems are known.
    Listed,
    /// The file is still being written.
    Incomplete,
    /// etcdr cannot read the file. Its contents may be intact.
    Unreadable,
    /// The file is not a complete, valid snapshot.
    Damaged,
}

crate::has_notices!(SnapshotReport { warnings: Warning, notes: Note });

crate::has_notices!(SavedFileReport { warnings: Warning });

crate::has_notices!(FileList { warnings: Warning, notes: Note });
