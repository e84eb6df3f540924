//! The report of `etcdr inspect`: the readable contents of a database, snapshot or data directory.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Finding, SalvageAdvice};
use crate::ids::{ClusterId, MemberId, RaftIndex, Term};
use crate::manifest::{Alarm, Member};
use crate::revision::Revision;

/// The report of `etcdr inspect`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct InspectReport {
    /// The inspected path or snapshot ID.
    pub subject: String,
    /// The kind of input.
    pub form: Form,
    /// The size of the file or of the decompressed snapshot data, in bytes.
    pub file_size: u64,
    /// Whether the checksum that etcd appends to a snapshot matches the database.
    pub digest: DigestState,
    /// The two bbolt meta pages.
    pub metas: Vec<MetaPage>,
    /// Page usage; absent if neither meta page points to a tree.
    pub space: Option<Space>,
    /// All bbolt buckets, sorted by name.
    pub buckets: Vec<BucketFacts>,
    /// The cluster ID, membership and version.
    pub cluster: ClusterFacts,
    /// The position of the database in the raft log.
    pub raft: RaftFacts,
    /// Statistics for the `key` bucket; absent if the bucket cannot be found.
    pub keys: Option<KeyFacts>,
    /// Statistics by key prefix.
    pub prefixes: Option<Prefixes>,
    /// Lease statistics.
    pub leases: LeaseFacts,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
    /// The authentication settings.
    pub auth: AuthFacts,
    /// The values that `etcdutl snapshot status` reports; absent for a corrupt database.
    pub status: Option<StatusFacts>,
    /// The raft log (WAL). Only present for a data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<LogFacts>,
    /// The newest raft snapshot. Only present for a data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_snapshot: Option<RaftSnapshotFacts>,
    /// The data that is still readable. Only present for a corrupt database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    /// How to recover the most data. Only present for a data directory that etcd is not using.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<SalvageAdvice>,
    /// The problems found; empty for an intact database.
    pub findings: Vec<Finding>,
    /// Whether no corruption was found.
    pub ok: bool,
}

/// The kind of input that was inspected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Form {
    /// A database followed by etcd's checksum, as written by `etcdctl snapshot save`.
    SnapshotFile,
    /// A database without a checksum, such as a copy of `member/snap/db`.
    RawDatabase,
    /// A snapshot in a repository.
    RepositoryImage,
    /// A member's data directory.
    DataDirectory,
}

/// The state of the checksum that etcd appends to a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DigestState {
    /// The checksum matches.
    Matches,
    /// The checksum does not match.
    Differs,
    /// The file has no checksum.
    None,
    /// The checksum was not verified because the file was not read in full.
    NotChecked,
}

/// A bbolt meta page, which may be invalid.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MetaPage {
    /// The page number: 0 or 1.
    pub page: u64,
    /// Whether the magic number, version and checksum are correct.
    pub valid: bool,
    /// Whether this meta page was used to read the database.
    pub used: bool,
    /// The page size, in bytes.
    pub page_size: u32,
    /// The transaction ID.
    pub txid: u64,
    /// The page number of the root bucket.
    pub root: u64,
    /// The page number of the freelist, if one is stored.
    pub freelist: Option<u64>,
    /// The number of the first page that has never been allocated.
    pub high_water_mark: u64,
}

/// The page usage of a database.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Space {
    /// The page size, in bytes.
    pub page_size: u32,
    /// The size up to the high-water mark, in bytes. etcd reports this as the database size.
    pub size: u64,
    /// The size of the meta, freelist and tree pages, in bytes. etcd reports this as the size in
    /// use.
    pub in_use: u64,
    /// The size of the unused pages, in bytes. For a corrupt database, this includes lost pages.
    pub free: u64,
    /// `free` as a percentage of `size`.
    pub fragmentation_percent: f64,
    /// The estimated size after defragmentation, in bytes.
    pub defragmented: u64,
    /// Whether a freelist is stored. etcd on Linux does not store one.
    pub freelist_stored: bool,
    /// The number of bytes after the end of the database: preallocated space or the checksum.
    pub behind: u64,
}

/// Statistics for one bbolt bucket.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct BucketFacts {
    /// The bucket name. Non-text bytes are escaped.
    pub name: String,
    /// Whether the bucket is stored inline in its parent page.
    pub inline: bool,
    /// The number of records.
    pub rows: u64,
    /// The total size of all keys, in bytes.
    pub key_bytes: u64,
    /// The total size of all values, in bytes.
    pub value_bytes: u64,
    /// The depth of the tree, including the leaves; 0 for an inline bucket.
    pub depth: u32,
    /// The number of leaf pages, excluding overflow pages.
    pub leaf_pages: u64,
    /// The number of branch pages, excluding overflow pages.
    pub branch_pages: u64,
    /// The number of overflow pages of large leaves and branches.
    pub overflow_pages: u64,
    /// The fill rate of the leaf pages, in percent.
    pub fill_percent: f64,
}

/// The ID, membership and version of an etcd cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterFacts {
    /// The etcd cluster ID.
    pub id: Option<ClusterId>,
    /// The source of the ID: `log` (read from the WAL) or `members` (computed from the member list,
    /// which is correct only if these are the original members).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id_from: Option<String>,
    /// The current members.
    pub members: Vec<Member>,
    /// The IDs of removed members.
    pub removed: Vec<MemberId>,
    /// The cluster version.
    pub version: Option<String>,
    /// The requested downgrade, if any.
    pub downgrade: Option<Downgrade>,
    /// The storage schema version (etcd 3.6 and later).
    pub storage_version: Option<String>,
}

/// A requested cluster downgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Downgrade {
    /// The target version.
    #[serde(rename = "target-version", default)]
    pub target: String,
    /// Whether the downgrade is in progress.
    #[serde(default)]
    pub enabled: bool,
}

/// The position of a database in the raft log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RaftFacts {
    /// The index of the last entry applied to the database.
    pub consistent_index: Option<RaftIndex>,
    /// The term of that entry (etcd 3.5 and later).
    pub term: Option<Term>,
    /// The stored raft configuration, as JSON (etcd 3.5 and later). etcd never reads it back.
    pub conf_state: Option<String>,
}

/// Statistics for the `key` bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyFacts {
    /// The current revision.
    pub revision: Revision,
    /// The revision up to which history is compacted; absent if it was never compacted.
    pub compact_revision: Option<Revision>,
    /// The revision of the last scheduled compaction.
    pub scheduled_compact_revision: Option<Revision>,
    /// The revision of the last finished compaction.
    pub finished_compact_revision: Option<Revision>,
    /// The revision of the oldest record.
    pub oldest_row: Option<Revision>,
    /// The number of records: all key revisions, including deletions.
    pub revisions: u64,
    /// The number of deletion records (tombstones).
    pub deletions: u64,
    /// The total size of all records, in bytes.
    pub bytes: u64,
    /// The number of keys that exist at the current revision.
    pub live_keys: u64,
    /// The total size of the latest record of each live key, in bytes.
    pub live_bytes: u64,
    /// Whether the live totals are estimated from a sample, which happens with millions of keys.
    pub estimated: bool,
    /// The size of the largest record, in bytes.
    pub largest_row: u64,
    /// The number of records that cannot be decoded.
    pub malformed: u64,
}

/// Statistics by key prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Prefixes {
    /// The number of path segments in each prefix.
    pub depth: u32,
    /// The number of distinct prefixes.
    pub count: u64,
    /// The prefixes with the most revisions, in descending order.
    pub by_count: Vec<PrefixFacts>,
    /// The prefixes with the most bytes, in descending order.
    pub by_bytes: Vec<PrefixFacts>,
    /// The combined total of the prefixes that exceeded the limit on distinct prefixes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub others: Option<PrefixFacts>,
}

/// Statistics for the keys that share a prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PrefixFacts {
    /// The prefix. Non-text bytes are escaped.
    pub prefix: String,
    /// The number of live keys.
    pub live_keys: u64,
    /// The total size of the latest record of each live key, in bytes.
    pub live_bytes: u64,
    /// The number of records, including old revisions and deletions.
    pub revisions: u64,
    /// The total size of those records, in bytes.
    pub bytes: u64,
}

/// Lease statistics.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeaseFacts {
    /// The number of leases.
    pub count: u64,
    /// Lease counts by TTL, most common first. The list is limited in length.
    pub by_ttl: Vec<LeasesOfTtl>,
}

/// The leases that have the same TTL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeasesOfTtl {
    /// The granted TTL, in seconds.
    pub ttl_seconds: i64,
    /// The number of leases.
    pub count: u64,
}

/// The authentication settings of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuthFacts {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The auth revision.
    pub revision: Option<u64>,
    /// The number of users.
    pub users: u64,
    /// The number of roles.
    pub roles: u64,
}

/// The values that `etcdutl snapshot status` reports (`etcdctl snapshot status` in etcd 3.4).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StatusFacts {
    /// The CRC-32C of all records in all buckets.
    pub hash: u32,
    /// The revision of the last record.
    pub revision: i64,
    /// The key count as etcd 3.4 and 3.5 report it: the records in all buckets.
    pub total_rows: u64,
    /// The key count as etcd 3.6 reports it: the live keys. Absent if only an estimate is
    /// available.
    pub total_keys: Option<u64>,
    /// The database size, in bytes.
    pub total_size: u64,
}

/// A summary of a raft log (WAL).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogFacts {
    /// The ID of the member that wrote the log.
    pub member_id: MemberId,
    /// The etcd cluster ID.
    pub cluster_id: ClusterId,
    /// The number of WAL files.
    pub segments: u64,
    /// The index of the first entry.
    pub first_index: Option<RaftIndex>,
    /// The index of the last entry.
    pub last_index: Option<RaftIndex>,
    /// The term in the last recorded raft state.
    pub term: Term,
    /// The highest index known to be committed.
    pub commit: RaftIndex,
    /// The byte offset of a torn write in the last file, if there is one.
    pub torn_at: Option<u64>,
}

/// A summary of the newest raft snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RaftSnapshotFacts {
    /// The file name.
    pub file: String,
    /// The raft index.
    pub index: RaftIndex,
    /// The raft term.
    pub term: Term,
    /// The IDs of the voting members.
    pub voters: Vec<MemberId>,
    /// The IDs of the learners (non-voting members).
    pub learners: Vec<MemberId>,
}

/// The data that is still readable in a corrupt database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Recovery {
    /// The number of readable records in all buckets.
    pub rows_read: u64,
    /// The number of unreadable subtrees.
    pub lost_parts: u64,
    /// The number of unreachable pages that look like tree pages. Free pages keep their old
    /// contents, so not all of these contain lost data.
    pub stray_pages: u64,
    /// The number of `key` bucket records on those pages, including outdated copies.
    pub stray_revisions: u64,
    /// The highest revision on any of those pages.
    pub newest_stray_revision: Option<Revision>,
    /// The unreachable pages that list etcd's buckets and could serve as a database root. The list
    /// is limited in length.
    pub stray_roots: Vec<u64>,
    /// The other meta page, if it is valid and points to a different tree.
    pub other_meta: Option<OtherMeta>,
}

/// The tree that the unused meta page points to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OtherMeta {
    /// The page number: 0 or 1.
    pub page: u64,
    /// The transaction ID.
    pub txid: u64,
    /// Whether the tree is intact.
    pub sound: bool,
    /// The number of readable records in the tree.
    pub rows_read: u64,
}
