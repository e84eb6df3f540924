//! The manifest: the commit point of a snapshot, format 1.
//!
//! A snapshot exists when, and only when, its manifest exists. Everything that a restore must know
//! before it touches the image is in here, and `docs/format.md` describes it for other programs.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::claim::Trigger;
use crate::digest::Sha256Digest;
use crate::ids::{ClusterId, ClusterName, MemberId, RaftIndex, SnapshotId, Term};
use crate::revision::Revision;
use crate::{Message, Notice, NoticeKind, Subcommand, message};

/// The manifest format that this version writes and the only one that it reads.
pub const FORMAT: u32 = 1;

/// Upper bound of a manifest's size in bytes; a larger object is refused unread.
pub const MAX_MANIFEST_BYTES: u64 = 4 << 20;

/// Manifest of one snapshot. Unknown fields are kept in `extra` and written back.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Manifest {
    /// Always 1.
    pub format: u32,
    /// What the image is.
    pub kind: ImageKind,
    /// Name of the snapshot; its time and revision are those of this manifest.
    pub id: SnapshotId,
    /// Cluster name in the repository.
    pub cluster: ClusterName,
    /// Id of the repository that it was written into; absent in manifests of 0.1. In another
    /// repository it is a replay, unless a record there says that it was copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository_id: Option<String>,
    /// Id that etcd gives the cluster, where known. Of an imported file it comes from the members
    /// in the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// Members of the cluster at the time of the capture.
    pub members: Vec<Member>,
    /// Where the bytes came from.
    pub source: Source,
    /// Current revision, read out of the image.
    pub revision: Revision,
    /// Revision up to which history is compacted, read out of the image; absent when never
    /// compacted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compact_revision: Option<Revision>,
    /// Raft term, read out of the image (absent in images of etcd 3.4).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_term: Option<Term>,
    /// Raft index that the image reflects (`consistent_index`), read out of the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_index: Option<RaftIndex>,
    /// Size of the database in bytes, without the digest trailer.
    pub db_size: u64,
    /// Bytes of the database that are in use, as the source reported them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db_size_in_use: Option<u64>,
    /// When the capture began; of an imported file, when it was taken, or when it was imported
    /// where nobody knows.
    pub started_at: DateTime<Utc>,
    /// When an imported file was taken, as its owner or the file itself says; absent where nobody
    /// knows, and for captured snapshots, which were taken when their capture began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<DateTime<Utc>>,
    /// When the stored image had been read back and matched.
    pub finished_at: DateTime<Utc>,
    /// The stored object.
    pub image: Image,
    /// Files of the host that saved it; absent where none are configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<FilesArchive>,
    /// HashKV of the live members at a revision that is in the image, asked before the capture;
    /// absent where only hashes of a compaction were compared (`agreement`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash_kv: Option<HashKv>,
    /// How the members were compared; absent in manifests of 0.1 and of imported files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agreement: Option<Agreement>,
    /// Alarms that were raised at the time. Where `unasked` names `alarms`, there may be others.
    pub alarms: Vec<Alarm>,
    /// What could not be asked of etcd. None of it was needed to take the snapshot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unasked: Vec<UnaskedQuestion>,
    /// What a person should know of this snapshot, and what is no reason not to trust it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Reasons not to trust this snapshot; empty for a good one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspect: Vec<String>,
    /// What it was taken for; absent for one that was taken by hand.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trigger: Option<Trigger>,
    /// Version of etcdr that wrote it.
    pub tool_version: String,
    /// SHA-256 of the manifest before this one of the same etcd cluster: the chain. Absent in the
    /// first one, and in those of imported files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_manifest_sha256: Option<Sha256Digest>,
    /// The snapshot that it takes the place of: one of the same time, revision and content, whose
    /// image was encrypted to others. Absent for one that was saved or imported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<SnapshotId>,
    /// Fields of later versions, kept as they are.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// What an image is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "Kind")]
pub enum ImageKind {
    /// Captured from a live member.
    Full,
    /// Brought in from a file with `snapshot import`.
    Imported,
}

/// One member, as the member list tells it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// Member id.
    pub id: MemberId,
    /// Name; empty for a member that has not started yet.
    pub name: String,
    /// Where its peers reach it.
    pub peer_urls: Vec<String>,
    /// Where clients reach it.
    pub client_urls: Vec<String>,
    /// Whether it does not vote.
    #[serde(default)]
    pub learner: bool,
}

/// Where the bytes came from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Source {
    /// The member that streamed the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<MemberId>,
    /// The endpoint that was asked, or the file that was imported.
    pub endpoint: String,
    /// Version of the server, e.g. `3.5.30`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_version: Option<String>,
    /// Storage version of the database (etcd 3.6 and later), read out of the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_version: Option<String>,
    /// Whether the member reported keys in etcd's v2 store. No snapshot contains those keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub v2_keys: bool,
}

/// The stored object and what it unpacks to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Image {
    /// Key under the repository's root.
    pub key: String,
    /// Bytes of the snapshot file: database and digest trailer.
    pub plain_size: u64,
    /// SHA-256 of the snapshot file.
    pub plain_sha256: Sha256Digest,
    /// Bytes of the stored object.
    pub stored_size: u64,
    /// SHA-256 of the stored object.
    pub stored_sha256: Sha256Digest,
    /// How plain bytes became stored ones.
    pub codec: Codec,
    /// Where the digests of its pieces are; absent in manifests of 0.1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pieces: Option<PieceList>,
}

/// A tar archive of files of a host, encrypted to the recipients of the image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FilesArchive {
    /// Key under the repository's root.
    pub key: String,
    /// Bytes of the stored object.
    pub size: u64,
    /// SHA-256 of the stored object.
    pub sha256: Sha256Digest,
    /// The host that the files are from: the name of the agent, or else the host name. Absent in
    /// manifests of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Changes whenever one of the files does. It is computed from paths, inode numbers and change
    /// times, never from contents or sizes. Absent in manifests of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<Sha256Digest>,
}

/// How an image is packed: compressed, then encrypted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Codec {
    /// Absent for an image that is not compressed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
    /// Absent for an image that is not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
}

/// Compression of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "algorithm", rename_all = "snake_case")]
pub enum Compression {
    /// zstd seekable format.
    Zstd {
        /// Compression level.
        level: i32,
        /// Plain bytes of every frame but the last.
        frame_size: u32,
    },
}

/// Encryption of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "algorithm", rename_all = "snake_case")]
pub enum Encryption {
    /// One age file.
    Age {
        /// The recipients, each as the text that was given (public keys are public).
        recipients: Vec<String>,
    },
}

/// HashKV of the members at one common revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HashKv {
    /// Revision that was asked for.
    pub revision: Revision,
    /// Compact revision that the hash depends on; -1 when never compacted.
    pub compact_revision: i64,
    /// The value that the agreeing members gave.
    pub hash: u32,
    /// Members that gave this value.
    pub agreed: Vec<MemberId>,
    /// Members that gave another value at the same revision and compact revision.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dissented: Vec<Dissent>,
    /// Members that could not be asked, or not compared, with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown: Vec<Unasked>,
}

/// A member whose HashKV differs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Dissent {
    /// The member.
    pub member_id: MemberId,
    /// Its value.
    pub hash: u32,
}

/// A member whose HashKV is not known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Unasked {
    /// The member.
    pub member_id: MemberId,
    /// Why.
    pub reason: String,
}

/// An alarm of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Alarm {
    /// The member that raised it.
    pub member_id: MemberId,
    /// `NOSPACE`, `CORRUPT`, or a number for one that we do not know.
    pub kind: String,
}

impl Alarm {
    /// Returns whether a database has reached its quota, so that the cluster refuses writes.
    #[must_use]
    pub fn is_no_space(&self) -> bool {
        self.kind == "NOSPACE"
    }

    /// Returns what to do about the alarm.
    #[must_use]
    pub fn advice(&self) -> Message {
        if self.is_no_space() {
            let reclaim = Subcommand::Recover.args(["--reclaim-space"]);
            message!["Run ", reclaim, " on an etcd host to compact, defragment and disarm it."]
        } else {
            message![
                "Run ",
                Subcommand::Recover,
                " on that member's host to replace its data. Do not disarm the alarm first."
            ]
        }
    }

    /// Returns the alarm as a warning, with its effect and advice if etcd refuses writes.
    #[must_use]
    pub fn notice(&self) -> Notice {
        let raised = format!("member {} has alarm {}", self.member_id, self.kind);
        NoticeKind::EtcdAlarm.with(if self.is_no_space() {
            message![raised, ", so etcd is refusing writes. "].then(self.advice())
        } else {
            raised.into()
        })
    }
}

/// A manifest that cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ManifestError {
    /// A later format.
    #[error("the manifest has format {0}, and this version of etcdr reads format {FORMAT}")]
    UnknownFormat(u64),
    /// Not a manifest.
    #[error("not a manifest: {0}")]
    Malformed(String),
}

impl Manifest {
    /// The JSON that is stored, ending with a newline.
    ///
    /// # Errors
    /// Never for a manifest that was built or parsed here; the error of serde_json otherwise.
    pub fn to_json(&self) -> Result<Vec<u8>, serde_json::Error> {
        let mut json = serde_json::to_vec_pretty(self)?;
        json.push(b'\n');
        Ok(json)
    }

    /// Parses stored bytes. The format number is read first, so that a manifest of a later
    /// version is called that and not malformed.
    ///
    /// # Errors
    /// [`ManifestError`] for a later format, for JSON that is not a manifest, and for a manifest
    /// whose parts contradict one another.
    pub fn from_json(bytes: &[u8]) -> Result<Self, ManifestError> {
        #[derive(Deserialize)]
        struct Probe {
            format: u64,
        }
        let malformed = |error: serde_json::Error| ManifestError::Malformed(error.to_string());
        let probe: Probe = serde_json::from_slice(bytes).map_err(malformed)?;
        if probe.format != u64::from(FORMAT) {
            return Err(ManifestError::UnknownFormat(probe.format));
        }
        let manifest: Self = serde_json::from_slice(bytes).map_err(malformed)?;
        manifest.check_consistency()?;
        Ok(manifest)
    }

    /// The hashes that the members were compared by, whatever they cover.
    #[must_use]
    pub fn compared(&self) -> Option<&HashKv> {
        let cached = self.agreement.as_ref().and_then(|agreement| agreement.compared.as_ref());
        self.hash_kv.as_ref().or(cached)
    }

    /// The last full comparison of its cluster that it knows of; one of 0.1 was compared fully
    /// where it has `hash_kv`.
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

    /// Parts that must agree: hostile or damaged manifests are refused before their numbers are
    /// used.
    fn check_consistency(&self) -> Result<(), ManifestError> {
        let fail = |text: String| Err(ManifestError::Malformed(text));
        if self.id.revision() != self.revision {
            return fail(format!("id {} does not carry revision {}", self.id, self.revision));
        }
        let trailer = Sha256Digest::LEN as u64;
        if self.image.plain_size != self.db_size.saturating_add(trailer) {
            return fail(format!(
                "plain_size {} is not db_size {} and a trailer of {trailer} bytes",
                self.image.plain_size, self.db_size
            ));
        }
        Ok(())
    }
}

// How the members of a cluster were compared when a snapshot was taken.

/// How the members were compared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Agreement {
    /// `full`, `cached` or `none`.
    pub how: AgreementKind,
    /// Why it was not `full`; absent where it was, or where something else was asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The hashes that the members keep of a compaction, where `how` is `cached`. They cover the
    /// data up to that compaction and no later data, and cannot be computed from the image: the
    /// manifest's `hash_kv` can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared: Option<HashKv>,
    /// The last full comparison of this cluster: that of this snapshot where `how` is `full`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_full: Option<FullAgreement>,
    /// Members that had no hash of the newest compaction and computed it, which stops their writes
    /// for a moment: they are not asked again before the next compaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub computed: Option<ComputedHashes>,
}

/// How members are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum AgreementKind {
    /// HashKV at a current revision: every member reads all its rows, and lets no write through
    /// meanwhile. It ties the image to the live data.
    Full,
    /// HashKV at a compaction, which etcd from 3.5.10 on keeps in memory.
    Cached,
    /// They were not compared.
    None,
}

/// A comparison of the members by HashKV at a current revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FullAgreement {
    /// The snapshot whose `hash_kv` it is.
    pub snapshot: SnapshotId,
    /// When.
    pub at: DateTime<Utc>,
    /// Milliseconds that the slowest member took.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slowest_ms: Option<u64>,
    /// Bytes of the source's database that were in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db_size_in_use: Option<u64>,
    /// Whether a member held other data than the rest.
    #[serde(default)]
    pub dissent: bool,
}

/// Members that computed the hash of a compaction anew, because they keep none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ComputedHashes {
    /// The revision of the compaction.
    pub revision: Revision,
    /// The members.
    pub members: Vec<MemberId>,
}

// The list of the digests of an image's pieces, as its manifest names it.

/// An object that lists the SHA-256 of each piece of an image: of the age header, then of every
/// `piece_size` bytes after it. A reader checks each piece before it uses a byte of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PieceList {
    /// Key of the list under the repository's root.
    pub key: String,
    /// Bytes of the list.
    pub size: u64,
    /// SHA-256 of the list.
    pub sha256: Sha256Digest,
    /// Bytes of the age header, the first piece; 0 for an image that is not encrypted.
    pub header_size: u64,
    /// Bytes of every piece after the header but the last.
    pub piece_size: u32,
}

// Questions to etcd that got no answer: a save asks them, and does not depend on them.

/// Something that a save would know of etcd and does not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnaskedQuestion {
    /// What was asked for: `status`, `members`, `alarms`, `linearizable_read`, `member_status`,
    /// `compact_revision`, `hash_kv`. Later versions may name others.
    pub question: String,
    /// The member that was asked, where it is not the source of the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<MemberId>,
    /// Why there is no answer.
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
