//! Reads the records of a base by etcd key, and by revision from the newest to the oldest.

use std::collections::HashMap;
use std::hash::BuildHasherDefault;
use std::ops::ControlFlow;

use bytes::Bytes;
use etcdr_schemas::{Progress, Revision};

use crate::format::bolt::Root;
use crate::format::bolt::db::ReadWindow;
use crate::format::bolt::page::Node;
use crate::format::mvcc::{KeyValue, RowKey, key_of};
use crate::format::request::{KvOperation, RaftRequest};
use crate::salvage::base::Base;
use crate::scan::fingerprint::{
    FingerprintTableKey, IdentityHasher, KEY_SHARD_COUNT, KeyFingerprint,
};
use crate::{Error, Result};

/// The number of newest revisions at which the state of every key can be looked up.
pub(super) const RECENT_REVISION_COUNT: i64 = 32;
/// The maximum number of keys in one shard of the index. All shards together hold 3.6 million keys
/// in 105 MB.
const MAX_KEYS_PER_SHARD: usize = 57_000;
/// The maximum number of records to keep of one revision. Only deletions produce more.
const MAX_RECORDS_PER_REVISION: usize = 4096;

/// The state of an etcd key at some revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyState {
    Unknown,
    Absent,
    /// The key exists, and this is the position of its record.
    Live(RowKey),
}

/// A [`RowKey`] in 16 bytes.
#[derive(Clone, Copy)]
struct RecordPosition {
    main: Revision,
    sub: u32,
    is_tombstone: bool,
}

type IndexShard = HashMap<FingerprintTableKey, RecordPosition, BuildHasherDefault<IdentityHasher>>;

/// An index of the last record of each key in a base.
pub(super) struct RecordIndex<'a> {
    base: &'a Base,
    /// The shards grow one at a time, which limits the peak memory.
    shards: Vec<IndexShard>,
    /// For each key that changed in a recent revision, its last record before that revision.
    replaced: HashMap<(FingerprintTableKey, Revision), Option<RecordPosition>>,
    /// The page IDs of the leaves, in revision order.
    leaves: Vec<u64>,
}

impl<'a> RecordIndex<'a> {
    pub(super) fn build(base: &'a Base, progress: &dyn Progress) -> Result<Self> {
        let shards = vec![IndexShard::default(); KEY_SHARD_COUNT];
        let mut index = Self { base, shards, replaced: HashMap::new(), leaves: Vec::new() };
        base.db().walk_bucket(base.key_bucket(), &mut |page, leaf| {
            progress.go_on().map_err(|source| Error::Source { source })?;
            index.leaves.push(page);
            for record in leaf.rows().flatten() {
                if let Some((row, key)) = RowKey::parse(record.key).zip(key_of(record.value)) {
                    index.add(row, KeyFingerprint::from_key(key));
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(index)
    }

    /// Returns the final state of `key`, or [`KeyState::Unknown`] if it changed after `revision`.
    pub(super) fn state_if_unchanged_since(&self, key: &[u8], revision: Revision) -> KeyState {
        self.look_up(key, revision, false)
    }

    /// Returns the state of `key` at one of the recent revisions.
    pub(super) fn state_at(&self, key: &[u8], revision: Revision) -> KeyState {
        self.look_up(key, revision, true)
    }

    /// Returns the revisions that have records, newest first.
    pub(super) fn revisions(&self) -> RevisionsBackward<'_> {
        RevisionsBackward {
            base: self.base,
            unread_leaves: &self.leaves,
            window: ReadWindow::default(),
            records: Vec::new(),
        }
    }

    fn add(&mut self, row: RowKey, key: KeyFingerprint) {
        let Some(shard) = self.shards.get_mut(key.shard()) else { return };
        if shard.len() >= MAX_KEYS_PER_SHARD && !shard.contains_key(&key.table_key) {
            return;
        }

        let sub = u32::try_from(row.sub).unwrap_or(u32::MAX);
        let position = RecordPosition { main: row.main, sub, is_tombstone: row.tombstone };
        let previous = shard.insert(key.table_key, position);
        let is_recent = row.main.0 > self.base.facts().revision.0 - RECENT_REVISION_COUNT;
        if is_recent && (sub as usize) < MAX_RECORDS_PER_REVISION {
            self.replaced.entry((key.table_key, row.main)).or_insert(previous);
        }
    }

    fn look_up(&self, key: &[u8], revision: Revision, may_rewind: bool) -> KeyState {
        let key = KeyFingerprint::from_key(key);
        let Some(shard) = self.shards.get(key.shard()) else { return KeyState::Unknown };
        let mut position = shard.get(&key.table_key).copied();
        if position.is_none() && shard.len() >= MAX_KEYS_PER_SHARD {
            return KeyState::Unknown;
        }

        while let Some(later) = position.filter(|position| position.main > revision) {
            let previous = may_rewind.then(|| self.replaced.get(&(key.table_key, later.main)));
            match previous.flatten() {
                Some(previous) if previous.is_none_or(|it| it.main < later.main) => {
                    position = *previous;
                }
                _ => return KeyState::Unknown,
            }
        }
        match position {
            Some(RecordPosition { main, sub, is_tombstone: false }) => {
                KeyState::Live(RowKey::put(main, sub.into()))
            }
            _ => KeyState::Absent,
        }
    }
}

/// The records of one revision that no compaction has removed.
pub(super) struct RevisionRecords {
    pub(super) revision: Revision,
    records: Vec<(RowKey, Bytes)>,
}

impl RevisionRecords {
    pub(super) fn iter(&self) -> impl Iterator<Item = (RowKey, KeyValue<'_>)> {
        let records = self.records.iter();
        records.map(|(row, message)| (*row, KeyValue::parse(message).unwrap_or_default()))
    }

    /// Returns `true` if some branch of `request` writes each of the records.
    pub(super) fn can_result_from(&self, request: &RaftRequest<'_>) -> bool {
        self.iter().all(|(row, kv)| match request {
            RaftRequest::LeaseRevoke { .. } => row.tombstone,
            RaftRequest::Kv(operation) => operation.matches_recursively(&|write| match write {
                KvOperation::Put(put) => {
                    // A put that keeps the value fails unless the key exists.
                    !row.tombstone
                        && put.key == kv.key
                        && (put.ignore_value && kv.version > 1 || put.value == kv.value)
                        && (put.ignore_lease || put.lease == kv.lease)
                }
                KvOperation::Delete { range, .. } => row.tombstone && range.contains(kv.key),
                KvOperation::Range { .. } | KvOperation::Txn(_) => false,
            }),
            _ => false,
        })
    }
}

/// A reader for the revisions of a base, from the newest to the oldest.
pub(super) struct RevisionsBackward<'a> {
    base: &'a Base,
    unread_leaves: &'a [u64],
    window: ReadWindow,
    /// The unread records of the current leaf.
    records: Vec<(RowKey, Bytes)>,
}

impl RevisionsBackward<'_> {
    /// Returns the next older revision, or `None` after the oldest.
    pub(super) fn read_next(&mut self) -> Result<Option<RevisionRecords>> {
        let mut next: Option<RevisionRecords> = None;
        while !self.records.is_empty() || self.load_leaf()? {
            let revision = next.as_ref().map(|next| next.revision);
            let belongs = |(row, _): &mut (RowKey, Bytes)| revision.is_none_or(|it| it == row.main);
            let Some((row, message)) = self.records.pop_if(belongs) else { break };

            let empty = RevisionRecords { revision: row.main, records: Vec::new() };
            let records = &mut next.get_or_insert(empty).records;
            records.extend((records.len() < MAX_RECORDS_PER_REVISION).then_some((row, message)));
        }
        Ok(next)
    }

    /// Loads the next older leaf that has records. Returns `false` if there is none.
    fn load_leaf(&mut self) -> Result<bool> {
        let db = self.base.db();
        while self.records.is_empty() {
            let Some(page) = self.unread_leaves.split_off_last() else { return Ok(false) };
            let leaf = Bytes::copy_from_slice(match &self.base.key_bucket().root {
                Root::Inline { image, .. } => image,
                Root::Page(_) => db.load_node(&mut self.window, *page, 0)?.bytes(),
            });

            let node = Node::parse(&leaf).map_err(|problem| db.page_error(*page, problem))?;
            self.records.extend(node.rows().flatten().filter_map(|record| {
                Some((RowKey::parse(record.key)?, leaf.slice_ref(record.value)))
            }));
        }
        Ok(true)
    }
}

pub(super) fn fingerprint(key: &[u8]) -> FingerprintTableKey {
    KeyFingerprint::from_key(key).table_key
}
