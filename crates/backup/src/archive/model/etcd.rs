//! The truth of the model: a tree of states, and the clusters that move through it.

use std::fmt;
use std::io::Cursor;
use std::rc::Rc;

use chrono::{DateTime, Utc};
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::bolt::writer::Writer;
use etcdr_restore_engine::buckets::{self, meta};
use etcdr_restore_engine::lineage::{Measured, measure};
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_schemas::lineage::RecordRange;
use etcdr_schemas::{ClusterId, Revision};

/// The amount by which a restore raises the revision.
const BUMP: i64 = 1_000_000_000;

/// The raft index of a cluster that has just started a new log.
const FIRST_RAFT_INDEX: u64 = 4;

/// One revision: a put, or the record with which a restore raises the revision.
pub(super) struct Change {
    pub(super) parent: Data,
    pub(super) revision: Revision,
    /// The key, or `None` for a revision bump.
    key: Option<u8>,
    /// The encoded record. No other change has its value.
    pub(super) message: Vec<u8>,
    pub(super) written_at: DateTime<Utc>,
    /// The [`Etcd::run`] that made the change.
    run: usize,
}

impl Change {
    pub(super) const fn row_key(&self) -> RowKey {
        RowKey::put(self.revision, 0)
    }
}

/// A state that existed, given by its last change. The default is an empty cluster.
#[derive(Clone, Default)]
pub(super) struct Data(Option<Rc<Change>>);

impl Data {
    pub(super) fn revision(&self) -> Revision {
        self.0.as_ref().map_or(Revision::FIRST, |change| change.revision)
    }

    pub(super) fn written_at(&self) -> Option<DateTime<Utc>> {
        self.0.as_ref().map(|change| change.written_at)
    }

    /// Returns this state and the earlier ones, except the empty one.
    fn ancestors(&self) -> impl Iterator<Item = &Rc<Change>> {
        std::iter::successors(self.0.as_ref(), |change| change.parent.0.as_ref())
    }

    /// Returns the changes after `revision`, oldest first.
    pub(super) fn changes_after(&self, revision: Revision) -> Vec<&Change> {
        let later = self.ancestors().take_while(|change| change.revision.0 > revision.0);
        let mut changes: Vec<_> = later.map(Rc::as_ref).collect();
        changes.reverse();
        changes
    }

    /// Returns the state as it was at `revision`.
    pub(super) fn until(&self, revision: Revision) -> Self {
        Self(self.ancestors().find(|change| change.revision.0 <= revision.0).cloned())
    }

    /// Returns `true` if this state has every write of `other`. A revision bump is not a write.
    pub(super) fn includes(&self, other: &Self) -> bool {
        let written = Self(other.ancestors().find(|change| change.key.is_some()).cloned());
        self.until(written.revision()) == written
    }

    /// Returns `true` if both states have the same records, byte for byte. Two restores of one
    /// snapshot are different runs, but write the same bump record.
    pub(super) fn has_same_records(&self, other: &Self) -> bool {
        let own = self.ancestors().map(|change| (change.revision, &change.message));
        self == other || own.eq(other.ancestors().map(|change| (change.revision, &change.message)))
    }

    /// Returns the records that remain after a compaction, oldest first.
    pub(super) fn records(&self, compacted: Revision) -> Vec<&Change> {
        let mut seen_keys = [false; 256];
        let remains = |change: &&Rc<Change>| {
            let is_live = |key| !std::mem::replace(&mut seen_keys[usize::from(key)], true);
            change.revision.0 > compacted.0 || change.key.is_none_or(is_live)
        };
        let mut records: Vec<_> = self.ancestors().filter(remains).map(Rc::as_ref).collect();
        records.reverse();
        records
    }
}

impl PartialEq for Data {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_ref().map(Rc::as_ptr) == other.0.as_ref().map(Rc::as_ptr)
    }
}

impl fmt::Debug for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let run = self.0.as_ref().map_or(0, |change| change.run);
        write!(f, "revision {} of run {run}", self.revision())
    }
}

/// A cluster, or a copy of its disk.
#[derive(Debug, Clone)]
pub(super) struct Etcd {
    pub(super) id: ClusterId,
    /// Counts the breaks and splits. Within one run, each state continues the previous one.
    pub(super) run: usize,
    pub(super) data: Data,
    pub(super) raft_index: u64,
    /// The compact revision, or 0.
    pub(super) compacted: Revision,
    /// Whether saves and agents may compute a HashKV, which a large database rules out.
    pub(super) permits_hashes: bool,
}

impl Etcd {
    /// Returns a cluster that has started without data. Its ID is always the same.
    pub(super) fn empty() -> Self {
        let (data, compacted) = Default::default();
        let raft_index = FIRST_RAFT_INDEX;
        Self { id: ClusterId(1), run: 0, data, raft_index, compacted, permits_hashes: true }
    }

    pub(super) fn revision(&self) -> Revision {
        self.data.revision()
    }

    /// Writes one key. The key depends only on the revision, so that both sides of a break have the
    /// same write pattern.
    pub(super) fn put(&mut self, key_count: u8, now: DateTime<Utc>) {
        let revision = self.revision().0 + 1;
        let key = u8::try_from(revision % i64::from(key_count)).unwrap();
        self.append(Revision(revision), Some(key), now);
    }

    fn append(&mut self, revision: Revision, key: Option<u8>, now: DateTime<Utc>) {
        let mut message = Vec::new();
        if let Some(key) = key {
            message.extend([0x0a, 2, b'k', key]);
            for tag in [0x10, 0x18] {
                message.push(tag);
                push_varint(&mut message, revision.0.unsigned_abs());
            }
            message.extend([0x20, 1, 0x2a, 8]);
            message.extend(now.timestamp_millis().to_be_bytes());
        }

        let (parent, run) = (self.data.clone(), self.run);
        let change = Change { parent, revision, key, message, written_at: now, run };
        self.data = Data(Some(Rc::new(change)));
        self.raft_index += 1;
    }

    pub(super) fn compact(&mut self) {
        self.compacted = self.revision();
        self.raft_index += 1;
    }

    /// Compacts all but the last few revisions. Kubernetes keeps those of its last interval.
    pub(super) fn compact_keeping(&mut self, revisions: usize) {
        let records = self.data.records(self.compacted);
        if let Some(change) = records.iter().rev().nth(revisions) {
            self.compacted = self.compacted.max(change.revision);
            self.raft_index += 1;
        }
    }

    /// Starts a new raft log, as a restore does, and optionally raises the revision.
    pub(super) fn restore(&mut self, raises_above: Option<Revision>, now: DateTime<Utc>) {
        if let Some(revision) = raises_above {
            self.append(Revision(revision.0 + BUMP), None, now);
            self.compact();
        }
        self.raft_index = FIRST_RAFT_INDEX;
    }

    /// Writes the cluster's database, and measures it as a save does.
    pub(super) fn measure(&self, wanted: &[RecordRange]) -> Measured {
        let mut writer = Writer::create(Cursor::new(Vec::new()), 1024).unwrap();
        writer.bucket(buckets::KEY).unwrap();
        for change in self.data.records(self.compacted) {
            writer.row(&change.row_key().encode(), &change.message).unwrap();
        }

        writer.bucket(buckets::META).unwrap();
        writer.row(meta::CONSISTENT_INDEX, &self.raft_index.to_be_bytes()).unwrap();
        if self.compacted.0 > 0 {
            let compacted = RowKey::put(self.compacted, 0).encode();
            writer.row(meta::FINISHED_COMPACT, &compacted).unwrap();
            writer.row(meta::SCHEDULED_COMPACT, &compacted).unwrap();
        }
        measure(&Db::open(writer.finish().unwrap().into_inner()).unwrap(), wanted).unwrap()
    }
}

fn push_varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    bytes.push(number.to_le_bytes()[0]);
}
