//! Reads the basic facts of a database: its revision, raft position, size and members.
//!
//! [`facts`] reads them from any database with random access.
//! [`SnapshotScanner`](crate::stream::SnapshotScanner) extracts the same facts from a streamed
//! snapshot file, which is a database followed by its SHA-256.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use etcdr_schemas::{ClusterId, MemberId, Notice, NoticeKind, RaftIndex, ReadAt, Revision, Term};
use serde::Deserialize;

use super::buckets::meta;
use crate::format::bolt::page::Node;
use crate::format::bolt::{Bucket, Db, Problem, Root, parse_bucket, parse_inline_bucket_page};
use crate::format::mvcc::RowKey;
use crate::format::{buckets, membership};
use crate::{Error, Result};

/// The basic facts that are recorded in an etcd database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageFacts {
    /// The page size in bytes.
    pub page_size: u32,
    /// The size of the database in bytes, up to its high-water mark and excluding any checksum.
    pub db_size: u64,
    /// The current revision: the maximum of 1, the last record's revision and the compact revision.
    pub revision: Revision,
    /// The revision of the latest accepted compaction, whether or not it has finished. `None` if
    /// the database was never compacted.
    pub compact_revision: Option<Revision>,
    /// The revision of the most recently accepted compaction.
    pub scheduled_compact: Option<Revision>,
    /// The revision of the most recently finished compaction.
    pub finished_compact: Option<Revision>,
    /// The revision of the last record in the `key` bucket. `None` if the bucket is empty.
    pub last_row: Option<Revision>,
    /// The raft index of the last entry applied to the database.
    pub raft_index: Option<RaftIndex>,
    /// The raft term of the last applied entry. Recorded by etcd 3.5 and later.
    pub raft_term: Option<Term>,
    /// The storage schema version. Recorded by etcd 3.6 and later.
    pub storage_version: Option<String>,
    /// The members listed in the database. The list is empty if it cannot be read.
    pub membership: Membership,
}

/// The cluster membership that is recorded in a database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    /// The member IDs in ascending order.
    pub members: Vec<MemberId>,
    /// The names and URLs of the members, as far as they can be read.
    pub records: Vec<FormerMember>,
    /// Whether a member was ever removed.
    pub removed: bool,
}

impl Membership {
    /// Reads a leaf of the `members` bucket. The result is empty if any key is not a member ID.
    pub(crate) fn from_leaf(node: Node<'_>) -> Self {
        let mut membership = Self::default();
        for row in node.rows() {
            let Ok(row) = row else { return Self::default() };
            let Some(id) = parse_member_id(row.key) else { return Self::default() };
            membership.members.push(id);
            membership.records.extend(serde_json::from_slice(row.value).ok());
        }
        membership.members.sort_unstable();
        membership
    }

    /// Returns about the number of bytes that the lists occupy.
    pub(crate) fn heap_bytes(&self) -> usize {
        let mut bytes = size_of_val(&*self.members) + size_of_val(&*self.records);
        for member in &self.records {
            bytes += member.name.len();
            for url in member.peer_urls.iter().chain(&member.client_urls) {
                bytes += size_of::<String>() + url.len();
            }
        }
        bytes
    }

    /// Computes the ID that etcd gave the cluster, assuming that these are its original members.
    ///
    /// etcd records the cluster ID only in the WAL. Returns `None` if there are no members or a
    /// member was ever removed, because the ID then cannot be derived from the database.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        let is_derivable = !self.removed && !self.members.is_empty();
        is_derivable.then(|| membership::compute_cluster_id(&self.members))
    }
}

impl ImageFacts {
    pub(crate) fn new(
        page_size: u32,
        db_size: u64,
        last_row: Option<Revision>,
        markers: MetaBucketValues,
        membership: Membership,
    ) -> Self {
        let compact_revision = markers.compact_revision();
        let revision = last_row.max(compact_revision).max(Some(Revision::FIRST));
        Self {
            page_size,
            db_size,
            revision: revision.unwrap_or(Revision::FIRST),
            compact_revision,
            scheduled_compact: markers.scheduled_compaction,
            finished_compact: markers.finished_compaction,
            last_row,
            raft_index: markers.raft_index,
            raft_term: markers.raft_term,
            storage_version: markers.storage_version,
            membership,
        }
    }

    /// Returns [`no_keys_note`] if the database has no key at any revision.
    #[must_use]
    pub fn empty_note(&self) -> Option<Notice> {
        self.last_row.is_none().then(no_keys_note)
    }
}

/// Returns the note for a snapshot without keys. A cluster that only uses the v2 API produces one.
#[must_use]
pub fn no_keys_note() -> Notice {
    NoticeKind::SnapshotEmpty.with(
        "the snapshot contains no keys; if the cluster is in use, check that the endpoint is \
         correct and that clients are not using the etcd v2 API (snapshots never include v2 keys)",
    )
}

/// Reads the facts of a database that supports random access.
///
/// # Errors
/// Fails if a required page is corrupt or unreadable, or if the `key` bucket is missing.
pub fn facts<R: ReadAt>(db: &Db<R>) -> Result<ImageFacts> {
    read_facts_and_key_bucket(db).map(|(facts, _)| facts)
}

/// Like [`facts`], but also returns the `key` bucket.
pub(crate) fn read_facts_and_key_bucket<R: ReadAt>(db: &Db<R>) -> Result<(ImageFacts, Bucket)> {
    let all_buckets = db.buckets()?;
    let mut markers = MetaBucketValues::default();
    if let Some(meta) = all_buckets.iter().find(|bucket| bucket.name == buckets::META) {
        for name in META_BUCKET_KEYS {
            if let Some(value) = db.get(meta, name)? {
                markers.add_record(name, &value)?;
            }
        }
    }

    let membership = read_membership(db, &all_buckets);
    let key_bucket = all_buckets
        .into_iter()
        .find(|bucket| bucket.name == buckets::KEY)
        .ok_or_else(missing_key_bucket_error)?;
    let last_revision = match db.last(&key_bucket)? {
        Some((last_key, _)) => {
            Some(RowKey::parse(&last_key).ok_or_else(invalid_last_key_error)?.main)
        }
        None => None,
    };
    Ok((ImageFacts::new(db.page_size(), db.size(), last_revision, markers, membership), key_bucket))
}

/// Reads the membership, omitting anything unreadable. The members only identify the cluster, and
/// nothing depends on them.
fn read_membership<R: ReadAt>(db: &Db<R>, all_buckets: &[Bucket]) -> Membership {
    let find_bucket = |name: &[u8]| all_buckets.iter().find(|bucket| bucket.name == name);
    let members = match find_bucket(buckets::MEMBERS).and_then(read_members_bucket_root) {
        Some(MembersBucketRoot::Inline(members)) => members,
        Some(MembersBucketRoot::Page(root)) => {
            let mut members = Membership::default();
            let bucket = find_bucket(buckets::MEMBERS);
            // A single leaf is large enough for the members of any cluster.
            let mut visit_leaf = |id, node: &Node<'_>| {
                if id == root {
                    members = Membership::from_leaf(*node);
                }
                Ok(ControlFlow::Break(()))
            };
            if let Some(bucket) = bucket {
                let _ = db.walk_bucket(bucket, &mut visit_leaf);
            }
            members
        }
        None => Membership::default(),
    };
    let removed = find_bucket(buckets::MEMBERS_REMOVED).is_some_and(has_records);
    Membership { removed, ..members }
}

/// Returns the error for a database without a `key` bucket.
pub(crate) fn missing_key_bucket_error() -> Error {
    Error::NotEtcd { reason: "the `key` bucket is missing".into() }
}

fn invalid_last_key_error() -> Error {
    Error::NotEtcd { reason: "the last key in the `key` bucket is not a valid revision".into() }
}

// Reading bucket roots from a leaf of the root bucket.

/// The roots of the buckets that the facts come from. `None` if a bucket has not been found.
#[derive(Debug, Clone, Default)]
pub(crate) struct BucketRoots {
    pub(crate) key_bucket: Option<KeyBucketRoot>,
    pub(crate) meta_bucket: Option<MetaBucketRoot>,
    pub(crate) members_bucket: Option<MembersBucketRoot>,
    /// Whether a member was ever removed.
    pub(crate) has_removed_members: bool,
}

/// The root page ID of the `key` bucket or, if the bucket is inline, its page and last revision.
#[derive(Debug, Clone)]
pub(crate) enum KeyBucketRoot {
    Page(u64),
    Inline { image: Vec<u8>, last: Option<Revision> },
}

/// The root page ID of the `meta` bucket or, if the bucket is inline, its markers.
#[derive(Debug, Clone)]
pub(crate) enum MetaBucketRoot {
    Page(u64),
    Inline(MetaBucketValues),
}

/// The root page ID of the `members` bucket or, if the bucket is inline, its members.
#[derive(Debug, Clone)]
pub(crate) enum MembersBucketRoot {
    Page(u64),
    Inline(Membership),
}

/// The buckets whose roots [`BucketRoots`] collects.
const FACT_SOURCE_BUCKETS: [&[u8]; 4] =
    [buckets::KEY, buckets::META, buckets::MEMBERS, buckets::MEMBERS_REMOVED];

impl BucketRoots {
    /// Adds the bucket roots that a leaf of the root bucket contains.
    pub(crate) fn add_from_root_leaf(&mut self, page: u64, node: Node<'_>) -> Result<()> {
        let to_error = |problem| Error::Page { page, offset: 0, problem };
        for (index, row) in (0..).zip(node.rows()) {
            let row = row.map_err(to_error)?;
            if !FACT_SOURCE_BUCKETS.contains(&row.key) {
                continue;
            }

            let bucket = parse_bucket(page, index, row).map_err(to_error)?;
            match row.key {
                buckets::KEY => {
                    self.key_bucket = Some(read_key_bucket_root(&bucket).map_err(to_error)?);
                }
                buckets::META => self.meta_bucket = Some(read_meta_bucket_root(&bucket)?),
                buckets::MEMBERS => self.members_bucket = read_members_bucket_root(&bucket),
                _ => self.has_removed_members = has_records(&bucket),
            }
        }
        Ok(())
    }
}

/// Returns the root of the `members` bucket, or `None` if it is corrupt. Corruption is not an error
/// here, because nothing depends on the members.
fn read_members_bucket_root(bucket: &Bucket) -> Option<MembersBucketRoot> {
    match &bucket.root {
        Root::Page(id) => Some(MembersBucketRoot::Page(*id)),
        Root::Inline { image, .. } => {
            let leaf = parse_inline_bucket_page(image).ok()?;
            Some(MembersBucketRoot::Inline(Membership::from_leaf(leaf)))
        }
    }
}

/// Returns `true` if a bucket has any records. etcd always stores an empty bucket inline.
fn has_records(bucket: &Bucket) -> bool {
    match &bucket.root {
        Root::Page(_) => true,
        Root::Inline { image, .. } => {
            parse_inline_bucket_page(image).is_ok_and(|node| node.count() > 0)
        }
    }
}

/// Parses a key of the `members` bucket as a member ID.
pub(crate) fn parse_member_id(key: &[u8]) -> Option<MemberId> {
    std::str::from_utf8(key).ok().filter(|text| text.len() <= 16)?.parse().ok()
}

fn read_key_bucket_root(bucket: &Bucket) -> Result<KeyBucketRoot, Problem> {
    let image = match &bucket.root {
        Root::Page(id) => return Ok(KeyBucketRoot::Page(*id)),
        Root::Inline { image, .. } => image,
    };

    let leaf = parse_inline_bucket_page(image)?;
    let last = match leaf.count().checked_sub(1) {
        Some(last) => Some(RowKey::parse(leaf.row(last)?.key).ok_or(Problem::Revision(last))?.main),
        None => None,
    };
    Ok(KeyBucketRoot::Inline { image: image.clone(), last })
}

fn read_meta_bucket_root(bucket: &Bucket) -> Result<MetaBucketRoot> {
    match &bucket.root {
        Root::Page(id) => Ok(MetaBucketRoot::Page(*id)),
        Root::Inline { page, image } => {
            let to_error = |problem| Error::Page { page: *page, offset: 0, problem };
            let node = parse_inline_bucket_page(image).map_err(to_error)?;
            read_meta_bucket_values(node).map(MetaBucketRoot::Inline)
        }
    }
}

/// Reads the markers from a leaf of the `meta` bucket.
pub(crate) fn read_meta_bucket_values(node: Node<'_>) -> Result<MetaBucketValues> {
    let mut markers = MetaBucketValues::default();
    for row in node.rows() {
        let row = row.map_err(|problem| Error::Page { page: 0, offset: 0, problem })?;
        markers.add_record(row.key, row.value)?;
    }
    Ok(markers)
}

// Markers: the records of the `meta` bucket.

/// The maximum accepted length of the storage version.
const MAX_STORAGE_VERSION_BYTES: usize = 64;

/// The keys that [`MetaBucketValues::add_record`] recognizes.
pub(crate) const META_BUCKET_KEYS: [&[u8]; 5] = [
    meta::CONSISTENT_INDEX,
    meta::FINISHED_COMPACT,
    meta::SCHEDULED_COMPACT,
    meta::STORAGE_VERSION,
    meta::TERM,
];

/// The raft position, storage version and compaction state from the `meta` bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MetaBucketValues {
    pub(crate) raft_index: Option<RaftIndex>,
    pub(crate) raft_term: Option<Term>,
    pub(crate) storage_version: Option<String>,
    /// The revision of the most recently accepted compaction.
    pub(crate) scheduled_compaction: Option<Revision>,
    /// The revision of the most recently finished compaction.
    pub(crate) finished_compaction: Option<Revision>,
}

impl MetaBucketValues {
    /// Parses one record of the `meta` bucket. Keys that are not in [`META_BUCKET_KEYS`] are
    /// ignored.
    pub(crate) fn add_record(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        match key {
            meta::CONSISTENT_INDEX => self.raft_index = Some(RaftIndex(parse_u64(key, value)?)),
            meta::TERM => self.raft_term = Some(Term(parse_u64(key, value)?)),
            meta::STORAGE_VERSION => {
                self.storage_version = Some(parse_storage_version(key, value)?);
            }
            meta::SCHEDULED_COMPACT => {
                self.scheduled_compaction = Some(parse_revision(key, value)?);
            }
            meta::FINISHED_COMPACT => self.finished_compaction = Some(parse_revision(key, value)?),
            _ => {}
        }
        Ok(())
    }

    /// Returns the latest compaction, whether or not it has finished. etcd rejects reads below this
    /// revision.
    pub(crate) fn compact_revision(&self) -> Option<Revision> {
        self.scheduled_compaction.max(self.finished_compaction)
    }
}

fn invalid_meta_value_error(key: &[u8], problem: &'static str) -> Error {
    let bucket = buckets::display(buckets::META);
    let key = buckets::display(key);
    Error::Row { bucket, key, problem }
}

fn parse_u64(key: &[u8], value: &[u8]) -> Result<u64> {
    let raw = value
        .try_into()
        .map_err(|_| invalid_meta_value_error(key, "the value is not 8 bytes long"))?;
    Ok(u64::from_be_bytes(raw))
}

fn parse_revision(key: &[u8], value: &[u8]) -> Result<Revision> {
    RowKey::parse(value)
        .map(|row| row.main)
        .ok_or(invalid_meta_value_error(key, "the value is not a valid revision"))
}

fn parse_storage_version(key: &[u8], value: &[u8]) -> Result<String> {
    let text =
        std::str::from_utf8(value).ok().filter(|text| text.len() <= MAX_STORAGE_VERSION_BYTES);
    text.map(String::from).ok_or(invalid_meta_value_error(key, "the value is not a valid version"))
}

// Active alarms.

/// The maximum number of alarms to read. etcd has two kinds of alarm per member.
const MAX_ALARMS: usize = 1000;

/// Returns the distinct kinds of the active alarms in a database.
///
/// # Errors
/// Returns the error for the first corrupt page.
pub(crate) fn read_alarm_kinds<R: ReadAt>(db: &Db<R>) -> Result<Vec<String>> {
    let Some(bucket) = db.bucket(buckets::ALARM)? else { return Ok(Vec::new()) };
    let mut kinds = BTreeSet::new();
    let mut alarm_count = 0;
    db.scan(&bucket, &mut |key, _| {
        alarm_count += 1;
        kinds.insert(alarm_kind(key));
        Ok(if alarm_count < MAX_ALARMS {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(kinds.into_iter().collect())
}

/// Returns the kind of an alarm from its key, which encodes the member and the kind (FORMATS.md
/// 2.4).
fn alarm_kind(key: &[u8]) -> String {
    use etcdr_schemas::pb::etcd::AlarmMember;
    match <AlarmMember as prost::Message>::decode(key).map(|alarm| alarm.alarm) {
        Ok(1) => "NOSPACE".to_owned(),
        Ok(2) => "CORRUPT".to_owned(),
        Ok(other) => other.to_string(),
        Err(_) => "unreadable".to_owned(),
    }
}

// The members of the cluster that a snapshot was taken from.

/// The maximum number of members to read. In practice, a cluster has at most seven.
const MAX_MEMBERS: usize = 100;

/// A member of the cluster that a snapshot was taken from.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct FormerMember {
    /// The name of the member.
    #[serde(default)]
    pub name: String,
    /// The URLs at which other members reached this member.
    #[serde(rename = "peerURLs", default)]
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reached this member.
    #[serde(rename = "clientURLs", default)]
    pub client_urls: Vec<String>,
}

/// Returns the members listed in a database. Unreadable members are omitted, because a restore does
/// not depend on them.
pub(crate) fn read_former_members<R: ReadAt>(db: &Db<R>) -> Vec<FormerMember> {
    let mut members = Vec::new();
    if let Ok(Some(bucket)) = db.bucket(buckets::MEMBERS) {
        let _ = db.scan(&bucket, &mut |_, value| {
            members.extend(serde_json::from_slice(value).ok());
            let is_full = members.len() >= MAX_MEMBERS;
            Ok(if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        });
    }
    members
}
