//! The stored formats of the change archive ("stream"), which records every change between
//! snapshots.
//!
//! Changes are stored in segments, and segments belong to a timeline ("history"). `docs/format.md`
//! specifies the byte layout.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use crate::checksums::{Checksum, ChecksumSecret, WrappedSecret};
use crate::digest::Sha256Digest;
use crate::ids::{ClusterId, ClusterName, MemberId, SnapshotId};
use crate::manifest::Dissent;
use crate::revision::Revision;

mod answers;
mod position;

pub use answers::{MAX_TIMELINE_CHECKS, TimelineAnswer, TimelineCheck};
pub use position::{Position, StoredPosition, StoredSum};

/// The format version of segments and timeline records.
pub const STREAM_FORMAT: u32 = 1;

/// The maximum size of the header lines that precede a segment's body, in bytes.
pub const MAX_HEADER_BYTES: usize = 8192;

/// The maximum size of a watch response that etcdr reads, in bytes. No change in a segment is
/// larger.
pub const MAX_CHANGES_BYTES: usize = 64 << 20;

/// The maximum uncompressed size of a block in a segment, in bytes. A change is never split, so a
/// block must fit the largest change plus a few bytes of metadata.
pub const MAX_BLOCK_BYTES: usize = MAX_CHANGES_BYTES + 64;

/// The maximum size of a segment, both stored and uncompressed, in bytes.
pub const MAX_SEGMENT_BYTES: u64 = 256 << 20;

/// The ID of a timeline: a sequence of revisions in which each revision identifies exactly one
/// state.
///
/// A restore starts a new timeline, even if the cluster ID stays the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TimelineId {
    /// The etcd cluster ID.
    pub cluster_id: ClusterId,
    /// The sequence number of the timeline within the cluster, starting at 0.
    pub number: u16,
}

impl TimelineId {
    /// The numbers of forks. A fork holds changes that could not be added to their timeline. It is
    /// stored like a timeline, but apart from the timelines, and only its ID selects it.
    pub const FORK_NUMBERS: Range<u16> = 50_000..60_000;

    /// Returns `true` if this is the ID of a fork.
    #[must_use]
    pub fn is_fork(self) -> bool {
        Self::FORK_NUMBERS.contains(&self.number)
    }
}

/// An error from parsing a timeline ID.
#[derive(Debug, thiserror::Error)]
#[error("invalid timeline ID: expected a cluster ID (16 hex digits), a hyphen and four digits")]
pub struct ParseTimelineError;

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:04}", self.cluster_id.0, self.number)
    }
}

impl FromStr for TimelineId {
    type Err = ParseTimelineError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (cluster_id, number) = text.split_once('-').ok_or(ParseTimelineError)?;
        let cluster_id = u64::from_str_radix(cluster_id, 16).map_err(|_| ParseTimelineError)?;
        let number = number.parse().map_err(|_| ParseTimelineError)?;

        // Accept only the canonical form.
        let id = Self { cluster_id: ClusterId(cluster_id), number };
        if id.to_string() == text { Ok(id) } else { Err(ParseTimelineError) }
    }
}

impl Serialize for TimelineId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for TimelineId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

impl JsonSchema for TimelineId {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "TimelineId".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({ "type": "string", "pattern": "^[0-9a-f]{16}-[0-9]{4}$" })
    }
}

/// The record of a timeline, stored as `<cluster>/deltas/histories/<history>.json`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct TimelineRecord {
    /// The format version. Always 1.
    pub format: u32,
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The timeline ID.
    #[serde(rename = "history")]
    pub timeline: TimelineId,
    /// When the timeline started, by the writer's clock.
    pub begun_at: DateTime<Utc>,
    /// The base snapshot. The timeline continues from its revision.
    #[serde(alias = "base_snapshot")]
    pub base: SnapshotId,
    /// The previous timeline, and why it ended.
    pub after: Option<TimelineAfter>,
    /// The agent that started the timeline.
    pub by: String,
    /// The secret with which the timeline's checksums are encrypted, if they are.
    pub secret: Option<WrappedSecret>,
}

impl Serialize for TimelineRecord {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("format", &self.format)?;
        map.serialize_entry("cluster", &self.cluster)?;
        map.serialize_entry("history", &self.timeline)?;
        map.serialize_entry("begun_at", &self.begun_at)?;
        // A reader that knows only plain checksums must refuse the whole timeline. If it accepted
        // the record, it would take the segments for corrupt, and might prune them.
        let base = if self.secret.is_some() { "base_snapshot" } else { "base" };
        map.serialize_entry(base, &self.base)?;
        if let Some(after) = &self.after {
            map.serialize_entry("after", after)?;
        }
        map.serialize_entry("by", &self.by)?;
        if let Some(secret) = &self.secret {
            map.serialize_entry("secret", secret)?;
        }
        map.end()
    }
}

/// The timeline that precedes another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TimelineAfter {
    /// The ID of the previous timeline.
    #[serde(rename = "history")]
    pub timeline: TimelineId,
    /// A human-readable reason why the previous timeline ended.
    pub why: String,
    /// Whether the cluster's data is known to differ from the previous timeline because it was
    /// restored. `false` does not rule out a restore.
    #[serde(default)]
    pub apart: bool,
    /// If the previous timeline was archived from a member that diverged from the majority: the
    /// last revision on which the members agreed. Later revisions of that timeline are not used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agreed_until: Option<Revision>,
}

/// The kind of a segment.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum SegmentKind {
    /// A short segment that covers a few seconds.
    Live,
    /// A merged segment that covers several minutes and replaces the short segments in its range.
    Pack,
}

/// The segment header, stored as the second line of a segment. It is not encrypted and contains no
/// etcd keys or values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentHeader {
    /// The format version. Always 1.
    pub format: u32,
    /// The kind of segment.
    pub kind: SegmentKind,
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The timeline ID.
    #[serde(rename = "history")]
    pub timeline: TimelineId,
    /// The ID of the repository that the segment was written to. In another repository, the segment
    /// is rejected as a replay unless a copy record authorizes it. Optional.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository_id: Option<String>,
    /// The first revision.
    pub first: Revision,
    /// The last revision. Every revision in the range has at least one record.
    pub last: Revision,
    /// The number of records.
    pub rows: u64,
    /// The checksum of all records.
    pub sum: StoredSum,
    /// When the first revision was received, by the writer's clock.
    pub from: DateTime<Utc>,
    /// When the last revision was received.
    pub to: DateTime<Utc>,
    /// The time up to which the segment is complete: the cluster reported no later revision at that
    /// time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<DateTime<Utc>>,
    /// Whether all changes were received late, so that their times are upper bounds.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub late: bool,
    /// The agent that wrote the segment.
    pub writer: SegmentWriter,
    /// A description of the data that follows the header.
    pub body: SegmentBody,
    /// The latest HashKV that a member reported for an archived revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash_kv: Option<StreamHash<Checksum>>,
    /// The auth state in the last snapshot; absent if the member does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accounts: Option<AccountsState>,
    /// The member's auth state, if no snapshot contains it yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed_accounts: Option<AccountsState>,
    /// A copy of the timeline record's fields, in case that record is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub begun: Option<TimelineBeginning>,
    /// The secret with which the timeline's checksums are encrypted, if they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<WrappedSecret>,
    /// That secret, if this process knows it. It is not part of the stored header.
    #[serde(skip)]
    pub known_secret: Option<ChecksumSecret>,
    /// Fields added by newer versions, preserved unchanged.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// The origin of a timeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TimelineBeginning {
    /// The base snapshot.
    pub base: SnapshotId,
    /// The previous timeline, and why it ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<TimelineAfter>,
}

/// The state of etcd's users and roles. Changes to them do not create keyspace revisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AccountsState {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The auth revision, which counts changes to users and roles.
    pub revision: u64,
}

/// A CRC-32C over records in order, covering each record's bbolt key and value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RowSum {
    /// The checksum.
    pub crc32c: u32,
    /// The number of bytes covered.
    pub bytes: u64,
}

/// The agent that wrote a segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SegmentWriter {
    /// The agent name.
    pub agent: String,
    /// A random string that identifies the agent process.
    pub instance: String,
    /// The ID of the member that the agent watched.
    pub member: MemberId,
    /// The etcd version of that member.
    pub server: String,
}

/// The data that follows a segment header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SegmentBody {
    /// The stored size, in bytes.
    pub stored_size: u64,
    /// The SHA-256 of the stored bytes.
    pub stored_sha256: Sha256Digest,
    /// The number of zstd frames.
    pub frames: u32,
    /// The recipients that the data is encrypted to; empty if it is not encrypted, the list is too
    /// long or the writer did not record it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recipients: Vec<String>,
}

/// A HashKV that members reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamHash<H = u32> {
    /// The revision of the hash.
    pub revision: Revision,
    /// The compact revision of the hash; -1 if the cluster was never compacted.
    pub compact_revision: i64,
    /// The hash.
    pub hash: H,
    /// The members that reported this hash.
    #[serde(default)]
    pub agreed: Vec<MemberId>,
    /// The members that reported a different hash.
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    pub dissented: Vec<Dissent<H>>,
}

impl<H: Copy> StreamHash<H> {
    /// Converts each hash. `convert` also receives the context in which a hash is encrypted.
    fn try_map<T>(&self, convert: impl Fn(H, &str) -> Option<T>) -> Option<StreamHash<T>> {
        let Self { revision, compact_revision, .. } = *self;
        let context = format!("hash {revision} {compact_revision}");
        let mut dissented = Vec::new();
        for Dissent { member_id, hash } in &self.dissented {
            dissented.push(Dissent { member_id: *member_id, hash: convert(*hash, &context)? });
        }
        let (hash, agreed) = (convert(self.hash, &context)?, self.agreed.clone());
        Some(StreamHash { revision, compact_revision, hash, agreed, dissented })
    }
}

impl StreamHash {
    /// Returns the hashes in the form that a segment header has until it is encrypted.
    #[must_use]
    pub fn to_stored(&self) -> Option<StreamHash<Checksum>> {
        self.try_map(|hash, _| Some(Checksum::Plain(hash)))
    }
}

impl StreamHash<Checksum> {
    /// Returns the values, or `None` if they are encrypted and `secret` does not decrypt them.
    #[must_use]
    pub fn plain(&self, secret: Option<&ChecksumSecret>) -> Option<StreamHash> {
        self.try_map(|hash, context| hash.plain(secret, context))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeline_id_accepts_only_the_canonical_form() {
        let timeline = TimelineId { cluster_id: ClusterId(0xcdf8), number: 7 };
        let text = timeline.to_string();
        assert_eq!(text, "000000000000cdf8-0007");
        assert_eq!(text.parse::<TimelineId>().unwrap(), timeline);

        for text in ["", "cdf8-0007", "000000000000CDF8-0007", "000000000000cdf8-7"] {
            assert!(text.parse::<TimelineId>().is_err(), "{text}");
        }
    }
}
