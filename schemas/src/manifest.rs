//! The snapshot manifest (format 1), which is the commit point of a snapshot.
//!
//! A snapshot exists if and only if its manifest exists. The manifest has everything that a restore
//! needs before it reads the snapshot data. `docs/format.md` specifies it for other programs.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::claim::Trigger;
use crate::digest::Sha256Digest;
use crate::ids::{ClusterId, ClusterName, MemberId, RaftIndex, SnapshotId, Term};
use crate::revision::Revision;
use crate::{Message, Notice, NoticeKind, Subcommand, message};

mod checksums;

pub use checksums::EncryptedChecksums;

/// The manifest format version that this build writes, and the only one that it reads.
pub const FORMAT: u32 = 1;

/// The maximum size of a manifest, in bytes. A larger object is rejected without being read.
pub const MAX_MANIFEST_BYTES: u64 = 4 << 20;

/// A snapshot manifest. Unknown fields are preserved when it is rewritten.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Manifest {
    /// The format version. Always 1.
    pub format: u32,
    /// How the snapshot was created.
    pub kind: ImageKind,
    /// The snapshot ID. Its time and revision match this manifest.
    pub id: SnapshotId,
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The ID of the repository that the manifest was written to. In another repository, the
    /// manifest is rejected as a replay unless a copy record authorizes it. Optional.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository_id: Option<String>,
    /// The etcd cluster ID, if known. For an imported file, it is derived from the members in the
    /// snapshot data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The cluster members when the snapshot was taken.
    pub members: Vec<Member>,
    /// The source of the snapshot.
    pub source: Source,
    /// The revision, read from the snapshot data.
    pub revision: Revision,
    /// The revision up to which history is compacted, read from the snapshot data; absent if it was
    /// never compacted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compact_revision: Option<Revision>,
    /// The raft term, read from the snapshot data; absent for etcd 3.4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_term: Option<Term>,
    /// The index of the last applied raft entry (`consistent_index`), read from the snapshot data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_index: Option<RaftIndex>,
    /// The database size in bytes, excluding the checksum trailer.
    pub db_size: u64,
    /// The database size in use, in bytes, as reported by the source member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db_size_in_use: Option<u64>,
    /// When the snapshot started. For an imported file, when it was taken or, if that is unknown,
    /// when it was imported.
    pub started_at: DateTime<Utc>,
    /// When an imported file was taken, according to the operator or the file itself. Absent if
    /// unknown, and for snapshots of a live member, which use `started_at`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<DateTime<Utc>>,
    /// When the stored data passed read-back verification.
    pub finished_at: DateTime<Utc>,
    /// The stored snapshot data.
    pub image: Image,
    /// The host files saved with the snapshot; absent if none are configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<FilesArchive>,
    /// The HashKV of the live members, queried before the snapshot at a revision that it contains.
    /// Absent if only cached compaction hashes were compared (see `agreement`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash_kv: Option<HashKv>,
    /// How the members' data was compared. Optional; absent for imported files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agreement: Option<Agreement>,
    /// The alarms that were active. The list may be incomplete if `unasked` includes `alarms`.
    pub alarms: Vec<Alarm>,
    /// The etcd queries that failed. None of them was required to take the snapshot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unasked: Vec<UnaskedQuestion>,
    /// Warnings that do not affect the snapshot's trustworthiness.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The reasons not to trust this snapshot; empty for a good snapshot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspect: Vec<String>,
    /// The agent and schedule that triggered the snapshot; absent for a manual snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trigger: Option<Trigger>,
    /// The version of etcdr that wrote the manifest.
    pub tool_version: String,
    /// The SHA-256 of the previous manifest of the same etcd cluster, which forms a hash chain.
    /// Absent in the first manifest and for imported files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_manifest_sha256: Option<Sha256Digest>,
    /// The snapshot that this one replaces after key rotation. It has the same time, revision and
    /// content, but other recipients. Absent for a saved or imported snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<SnapshotId>,
    /// Fields added by newer versions, preserved unchanged.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// The identity of the save or import that produced a snapshot. Re-encryption preserves it, and it
/// is readable without a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SaveId {
    time: DateTime<Utc>,
    revision: Revision,
    cluster_id: Option<ClusterId>,
    /// Its nanoseconds separate the saves that several agents start at once.
    finished_at: DateTime<Utc>,
}

/// How a snapshot was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "Kind")]
pub enum ImageKind {
    /// Taken from a live member.
    Full,
    /// Imported from a file with `etcdr snapshot import`.
    Imported,
}

/// An entry in etcd's member list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// The member ID.
    pub id: MemberId,
    /// The member name; empty if the member has not started yet.
    pub name: String,
    /// The member's peer URLs.
    pub peer_urls: Vec<String>,
    /// The member's client URLs.
    pub client_urls: Vec<String>,
    /// Whether the member is a learner (non-voting).
    #[serde(default)]
    pub learner: bool,
}

/// The source of a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Source {
    /// The ID of the member that served the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<MemberId>,
    /// The etcd endpoint, or the file that was imported.
    pub endpoint: String,
    /// The etcd version, such as `3.5.30`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_version: Option<String>,
    /// The storage schema version (etcd 3.6 and later), read from the snapshot data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_version: Option<String>,
    /// Whether the member reported keys in etcd's v2 store. No snapshot contains those keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub v2_keys: bool,
}

/// The stored snapshot data and its decoded size and checksum.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Image {
    /// The object key, relative to the repository root.
    pub key: String,
    /// The size of the snapshot file (database and checksum trailer), in bytes.
    pub plain_size: u64,
    /// The SHA-256 of the snapshot file. A signed, encrypted snapshot stores it in `checksums`, so
    /// it is absent for a reader without a key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plain_sha256: Option<Sha256Digest>,
    /// The size of the stored object, in bytes.
    pub stored_size: u64,
    /// The SHA-256 of the stored object.
    pub stored_sha256: Sha256Digest,
    /// The compression and encryption of the stored object.
    pub codec: Codec,
    /// The list of chunk checksums. Optional.
    #[serde(rename = "pieces", default, skip_serializing_if = "Option::is_none")]
    pub chunk_list: Option<ChunkList>,
}

/// A tarball of host files, encrypted to the same recipients as the snapshot data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FilesArchive {
    /// The object key, relative to the repository root.
    pub key: String,
    /// The size of the stored object, in bytes.
    pub size: u64,
    /// The SHA-256 of the stored object.
    pub sha256: Sha256Digest,
    /// The host that the files came from: the agent name, or else the hostname. Optional.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// A value that changes whenever one of the files changes. It is computed from paths, inode
    /// numbers and change times, never from contents or sizes. Optional.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<Sha256Digest>,
}

/// The encoding of snapshot data, which is compressed and then encrypted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Codec {
    /// The compression; absent if the data is not compressed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
    /// The encryption; absent if the data is not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
}

/// The compression of snapshot data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "algorithm", rename_all = "snake_case")]
pub enum Compression {
    /// The zstd seekable format.
    Zstd {
        /// The compression level.
        level: i32,
        /// The uncompressed size of every frame except the last, in bytes.
        frame_size: u32,
    },
}

/// The encryption of snapshot data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "algorithm", rename_all = "snake_case")]
pub enum Encryption {
    /// A single age file.
    Age {
        /// The recipients (public keys), exactly as they were given.
        recipients: Vec<String>,
    },
}

/// The HashKV of the members at a common revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HashKv {
    /// The revision at which the hash was requested.
    pub revision: Revision,
    /// The compact revision that the hash depends on; -1 if the cluster was never compacted.
    pub compact_revision: i64,
    /// The hash that the members in `agreed` returned.
    pub hash: u32,
    /// The members that returned this hash.
    pub agreed: Vec<MemberId>,
    /// The members that returned a different hash at the same revision and compact revision.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dissented: Vec<Dissent>,
    /// The members that could not be queried or compared, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown: Vec<Unasked>,
}

/// A member whose HashKV differs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Dissent<H = u32> {
    /// The member ID.
    pub member_id: MemberId,
    /// The hash that the member returned.
    pub hash: H,
}

/// A member whose HashKV is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Unasked {
    /// The member ID.
    pub member_id: MemberId,
    /// Why the hash is unknown.
    pub reason: String,
}

/// An etcd alarm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Alarm {
    /// The ID of the member that raised the alarm.
    pub member_id: MemberId,
    /// `NOSPACE`, `CORRUPT`, or the number of an unrecognized alarm type.
    pub kind: String,
}

impl Alarm {
    /// Returns `true` if a database has reached its quota, so that the cluster rejects writes.
    #[must_use]
    pub fn is_no_space(&self) -> bool {
        self.kind == "NOSPACE"
    }

    /// Returns the recommended action for the alarm.
    #[must_use]
    pub fn advice(&self) -> Message {
        if self.is_no_space() {
            let reclaim = Subcommand::Recover.args(["--reclaim-space"]);
            message![
                "Run ",
                reclaim,
                " on an etcd host. This compacts and defragments the database and disarms the \
                 alarm."
            ]
        } else {
            message![
                "Run ",
                Subcommand::Recover,
                " on that member's host to replace the member's data. Do not disarm the alarm \
                 before you run the command."
            ]
        }
    }

    /// Returns the alarm as a warning. For a NOSPACE alarm, the warning includes its effect and
    /// advice.
    #[must_use]
    pub fn notice(&self) -> Notice {
        let summary = format!("member {} has an active {} alarm", self.member_id, self.kind);
        NoticeKind::EtcdAlarm.with(if self.is_no_space() {
            message![summary, ", so etcd is rejecting writes. "].then(self.advice())
        } else {
            summary.into()
        })
    }
}

/// An error from parsing a snapshot manifest.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// The manifest has an unsupported format version.
    #[error("unsupported manifest format {0}: this version of etcdr reads format {FORMAT}")]
    UnknownFormat(u64),
    /// The data is not a valid manifest.
    #[error("invalid snapshot manifest: {0}")]
    Malformed(String),
}

impl Manifest {
    /// Serializes the manifest to its stored form: JSON followed by a newline. Checksums that are
    /// stored encrypted are left out.
    ///
    /// # Errors
    /// Returns any error from serde_json. This does not happen for a manifest that etcdr built or
    /// parsed.
    pub fn to_json(&self) -> Result<Vec<u8>, serde_json::Error> {
        let mut stored = self.clone();
        stored.remove_encrypted_checksums();
        let mut json = serde_json::to_vec_pretty(&stored)?;
        json.push(b'\n');
        Ok(json)
    }

    /// Parses a stored manifest. The format version is read first, so that a manifest from a newer
    /// version is reported as unsupported rather than malformed.
    ///
    /// # Errors
    /// Returns [`ManifestError`] if the format is unsupported, the data is not a manifest or its
    /// fields are inconsistent.
    pub fn from_json(bytes: &[u8]) -> Result<Self, ManifestError> {
        /// The format version alone, which can be read from an object of any version.
        #[derive(Deserialize)]
        struct FormatVersionOnly {
            format: u64,
        }

        let malformed = |error: serde_json::Error| ManifestError::Malformed(error.to_string());
        let probe: FormatVersionOnly = serde_json::from_slice(bytes).map_err(malformed)?;
        if probe.format != u64::from(FORMAT) {
            return Err(ManifestError::UnknownFormat(probe.format));
        }

        let manifest: Self = serde_json::from_slice(bytes).map_err(malformed)?;
        manifest.check_consistency()?;
        Ok(manifest)
    }

    /// Returns what this snapshot shares with its re-encrypted copies.
    #[must_use]
    pub const fn save_id(&self) -> SaveId {
        let Self { id, revision, cluster_id, finished_at, .. } = *self;
        SaveId { time: id.time(), revision, cluster_id, finished_at }
    }

    /// Returns the hashes by which the members were compared: the full HashKV if there is one, or
    /// else the cached compaction hashes.
    #[must_use]
    pub fn compared_hashes(&self) -> Option<&HashKv> {
        let cached = self.agreement.as_ref().and_then(|agreement| agreement.compared.as_ref());
        self.hash_kv.as_ref().or(cached)
    }

    /// Returns the last full comparison of the cluster's members that this manifest records.
    ///
    /// A manifest from etcdr 0.1 has no `agreement`, and records a full comparison if it has
    /// `hash_kv`.
    #[must_use]
    pub fn last_full(&self) -> Option<FullAgreement> {
        if let Some(agreement) = &self.agreement {
            return agreement.last_full.clone();
        }

        self.hash_kv.as_ref().map(|hash| FullAgreement {
            snapshot: self.id,
            at: self.started_at,
            slowest_ms: None,
            db_size_in_use: None,
            dissent: !hash.dissented.is_empty(),
        })
    }

    /// Checks that related fields agree, so that a forged or corrupt manifest is rejected before
    /// its values are used.
    fn check_consistency(&self) -> Result<(), ManifestError> {
        let malformed = |message: String| Err(ManifestError::Malformed(message));
        if self.id.revision() != self.revision {
            return malformed(format!(
                "snapshot ID {} does not match revision {}",
                self.id, self.revision
            ));
        }

        if self.image.plain_sha256.is_none() && !self.extra.contains_key(checksums::MANIFEST_FIELD)
        {
            return malformed("it has neither plain_sha256 nor encrypted checksums".to_owned());
        }

        let trailer_len = Sha256Digest::LEN as u64;
        if self.image.plain_size != self.db_size.saturating_add(trailer_len) {
            return malformed(format!(
                "plain_size {} does not equal db_size {} plus the {trailer_len}-byte checksum",
                self.image.plain_size, self.db_size
            ));
        }
        Ok(())
    }
}

// The consistency check between members.

/// The consistency check between members that ran before a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Agreement {
    /// The comparison method: `full`, `cached` or `none`.
    pub how: AgreementKind,
    /// Why the comparison was not `full`; absent if it was, or if another method was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The members' cached compaction hashes, if `how` is `cached`. They cover only the data up to
    /// that compaction. Unlike the manifest's `hash_kv`, they cannot be recomputed from the
    /// snapshot data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared: Option<HashKv>,
    /// The last full comparison of this cluster. If `how` is `full`, it is this snapshot's
    /// comparison.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_full: Option<FullAgreement>,
    /// The members that had no cached hash for the latest compaction and had to compute it, which
    /// briefly blocks their writes. They are not queried again until the next compaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub computed: Option<ComputedHashes>,
}

/// A method of comparing the members' data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum AgreementKind {
    /// HashKV at a current revision. Each member reads all its records and blocks writes while it
    /// does. This ties the snapshot to the live data.
    Full,
    /// HashKV at a compaction revision, which etcd 3.5.10 and later cache in memory.
    Cached,
    /// The members were not compared.
    None,
}

/// A comparison of the members by HashKV at a current revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FullAgreement {
    /// The snapshot whose `hash_kv` records the comparison.
    pub snapshot: SnapshotId,
    /// The time of the comparison.
    pub at: DateTime<Utc>,
    /// The response time of the slowest member, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slowest_ms: Option<u64>,
    /// The source member's database size in use, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db_size_in_use: Option<u64>,
    /// Whether any member's data differed from the others'.
    #[serde(default)]
    pub dissent: bool,
}

/// The members that had to compute a compaction hash because they had none cached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ComputedHashes {
    /// The revision of the compaction.
    pub revision: Revision,
    /// The member IDs.
    pub members: Vec<MemberId>,
}

// The chunk checksums of the snapshot data.

/// An object that lists the SHA-256 of each chunk of the stored snapshot data: the age header, then
/// every `piece_size` bytes after it. Readers verify each chunk before using it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ChunkList {
    /// The object key of the list, relative to the repository root.
    pub key: String,
    /// The size of the list, in bytes.
    pub size: u64,
    /// The SHA-256 of the list.
    pub sha256: Sha256Digest,
    /// The size of the age header (the first chunk), in bytes; 0 if the data is not encrypted.
    pub header_size: u64,
    /// The size of every chunk after the header except the last, in bytes.
    #[serde(rename = "piece_size")]
    pub chunk_size: u32,
}

// Optional etcd queries that failed during a save.

/// An optional etcd query that failed while a snapshot was taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnaskedQuestion {
    /// The query: `status`, `members`, `alarms`, `linearizable_read`, `member_status`,
    /// `compact_revision` or `hash_kv`. Newer versions may add others.
    pub question: String,
    /// The ID of the queried member, if it is not the source of the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<MemberId>,
    /// Why the query failed.
    pub reason: String,
}

impl Manifest {
    /// Returns `suspect` and `warnings` as notices. A manifest stores them without codes.
    #[must_use]
    pub fn notices(&self) -> Vec<Notice> {
        let suspect =
            self.suspect.iter().map(|text| NoticeKind::SnapshotSuspect.with(text.clone()));
        let warnings =
            self.warnings.iter().map(|text| NoticeKind::ManifestWarning.with(text.clone()));
        suspect.chain(warnings).collect()
    }
}
