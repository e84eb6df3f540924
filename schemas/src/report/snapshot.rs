//! Snapshots: one, a list, one that was exported, and plain files.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Notice;
use crate::digest::Sha256Digest;
use crate::ids::{ClusterId, ClusterName, MemberId, RaftIndex, SnapshotId};
use crate::manifest::Manifest;
use crate::report::inspect::{DigestState, StatusFacts};
use crate::revision::Revision;

/// `etcdr snapshot save`, `import` and `show`: one snapshot.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotReport {
    /// The manifest.
    pub manifest: Manifest,
    /// What is known of its signature.
    pub signature: SignatureState,
    /// Things that need a look.
    pub warnings: Vec<String>,
    /// What follows from what was asked for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    #[serde(default)]
    pub notices: Vec<Notice>,
    /// Why it is held; absent when it is not, or when that was not looked at.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<String>,
}

/// What is known of a manifest's signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SignatureState {
    /// There is none.
    Unsigned,
    /// There is one; no public key was given to check it with.
    NotChecked,
    /// It is good.
    Verified,
}

/// `etcdr snapshot list`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotList {
    /// The cluster that was listed.
    pub cluster: ClusterName,
    /// Where the repository is, without secrets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
    /// The etcd cluster that `latest` is of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The etcd clusters whose snapshots take turns under this name: none, or two and more, of
    /// which `latest` does not choose one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub live_clusters: Vec<ClusterId>,
    /// Newest first.
    pub snapshots: Vec<SnapshotSummary>,
    /// Manifests that are there but cannot be used.
    pub unusable: Vec<Unusable>,
}

/// One line of a list.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotSummary {
    /// The snapshot's name.
    pub id: SnapshotId,
    /// The time in its id: when the capture began, or when an imported file was taken or imported.
    pub time: DateTime<Utc>,
    /// Its revision.
    pub revision: Revision,
    /// Revision up to which its history is compacted; absent when never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compact_revision: Option<Revision>,
    /// Raft index that it reflects, where known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_index: Option<RaftIndex>,
    /// Bytes of the snapshot file.
    pub plain_size: u64,
    /// Bytes stored.
    pub stored_size: u64,
    /// Version of the source's server.
    pub server_version: Option<String>,
    /// Whether the image is encrypted.
    pub encrypted: bool,
    /// Whether there are reasons not to trust it.
    pub suspect: bool,
    /// Why it is held; absent when it is not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<String>,
    /// When it was taken; absent where nobody knows that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<DateTime<Utc>>,
    /// Whether it is dated in the future: a clock was wrong.
    #[serde(default)]
    pub dated_ahead: bool,
    /// Whether it was brought in from a file.
    #[serde(default)]
    pub imported: bool,
    /// Why it cannot be restored; absent as far as nobody has found damage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged: Option<String>,
    /// An earlier snapshot of the same etcd cluster that holds a higher revision: the cluster went
    /// back, by a restore or by lost data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub went_back_from: Option<SnapshotId>,
    /// Whether an audit or a drill has found it good, after it was read back when it was saved.
    #[serde(default)]
    pub verified: bool,
    /// When a drill last restored it and started etcd on it; absent where none of the newest drills
    /// did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proven_at: Option<DateTime<Utc>>,
    /// The etcd cluster that it is of, where known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// Whether `latest` cannot mean it: it is of another etcd cluster, or several save under this
    /// name.
    #[serde(default)]
    pub other_cluster: bool,
}

/// A manifest that is there but cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Unusable {
    /// Key of the manifest.
    pub key: String,
    /// Why.
    pub reason: String,
}

/// `etcdr snapshot get`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoredKeysReport {
    /// The snapshot, moment or file that was read.
    pub subject: String,
    /// Keys that were there, in order.
    pub keys: Vec<StoredKey>,
}

/// A key as it was in a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoredKey {
    /// The key. Bytes that are no text are escaped.
    pub key: String,
    /// The revision at which it was changed last.
    pub revision: Revision,
    /// Number of that change since the key was created, from 1.
    pub version: i64,
    /// Bytes of the value.
    pub size: u64,
    /// The lease that the key is attached to, in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
    /// The value, in base64.
    pub value: String,
}

/// `etcdr snapshot export`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ExportReport {
    /// The snapshot; of a moment of the stream, the one before it.
    pub id: SnapshotId,
    /// The revision, where it is a moment of the stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Revision>,
    /// The file; `-` for stdout.
    pub file: String,
    /// Bytes written.
    pub size: u64,
    /// SHA-256 of the file.
    pub sha256: Sha256Digest,
    /// With `--files`: the files of the host, which are below the folder `file`. Size and SHA-256
    /// are then those of their stored archive.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<String>,
}

/// `etcdr snapshot save FILE`: a file of a live cluster, which no repository knows.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SavedFileReport {
    /// The file; `-` for stdout.
    pub file: String,
    /// Its revision.
    pub revision: Revision,
    /// Bytes written.
    pub size: u64,
    /// SHA-256 of the file.
    pub sha256: Sha256Digest,
    /// The endpoint that gave it.
    pub endpoint: String,
    /// The member behind it, where it said so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<MemberId>,
    /// Its cluster, where it said so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// Things that need a look.
    pub warnings: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// `etcdr snapshot status`: the numbers of `etcdutl snapshot status`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotStatusReport {
    /// The file, or the id of a snapshot.
    pub subject: String,
    /// The numbers.
    #[serde(flatten)]
    pub status: StatusFacts,
    /// Version of the storage schema; etcd 3.6 and later write it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_version: Option<String>,
    /// Whether etcd's digest at the end of the file matches.
    pub digest: DigestState,
}

// Snapshot files that other programs have written.

/// `etcdr snapshot list` of a repository of files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FileList {
    /// Where the files are, without secrets.
    pub repository: String,
    /// The cluster: the folder that the files are in, `default` for the top one.
    pub cluster: ClusterName,
    /// The newest first.
    pub files: Vec<SnapshotFile>,
    /// Objects of any kind in the whole repository.
    pub objects: u64,
    /// Conditions that need attention.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// What was not looked at, and why.
    pub notes: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// A file that is a snapshot, or is named like one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotFile {
    /// Its time, revision 0, and 8 digits of a hash of name, size and time. Commands take these
    /// digits as a name.
    pub id: SnapshotId,
    /// Its path below the repository.
    pub name: String,
    /// Bytes as it is stored.
    pub size: u64,
    /// Bytes of its database, where its first bytes tell.
    pub db_size: Option<u64>,
    /// What its content is, as the endings of a name would say it: `db`, `db.zip`, `tar.gz`, `age`.
    pub form: String,
    /// When it was taken; absent where none of its times can be right.
    pub taken_at: Option<DateTime<Utc>>,
    /// Where that time is from.
    pub time_from: Option<TimeSource>,
    /// What is known of it.
    pub state: FileState,
    /// Why it is not `listed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// When a drill on this machine last restored it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proven_at: Option<DateTime<Utc>>,
}

/// Where the time of a file is from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TimeSource {
    /// Its name, or that of a folder above it.
    Name,
    /// The header of its gzip, zip or tar.
    Metadata,
    /// When the object was last written.
    Object,
}

impl TimeSource {
    /// As in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Name => "name",
            Self::Metadata => "metadata",
            Self::Object => "object",
        }
    }
}

/// What is known of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FileState {
    /// Nothing speaks against it.
    Listed,
    /// It is still being written.
    Incomplete,
    /// It cannot be read here, which says nothing of its content.
    Unreadable,
    /// It is no whole snapshot.
    Damaged,
}

crate::has_notices!(SnapshotReport { warnings: Warning, notes: Note });

crate::has_notices!(SavedFileReport { warnings: Warning });

crate::has_notices!(FileList { warnings: Warning, notes: Note });
