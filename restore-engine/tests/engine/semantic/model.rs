//! A simple in-memory model of etcd's MVCC store, with transactions, compaction and HashKV.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_restore_engine::mvcc::RowKey;
use etcdr_schemas::Revision;
use etcdr_schemas::pb::disk;
use prost::Message as _;

use crate::support::{Row, build_database};

/// A put or a deletion of one key at one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) main: i64,
    pub(crate) sub: i64,
    pub(crate) key: String,
    /// The new version of the key, or `None` for a deletion.
    pub(crate) put: Option<Version>,
}

/// The value and metadata that a put stores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Version {
    /// The revision at which the key was created.
    pub(crate) create: i64,
    pub(crate) version: i64,
    pub(crate) value: Vec<u8>,
    pub(crate) lease: i64,
}

impl Change {
    /// Encodes the change as an MVCC record.
    pub(crate) fn row(&self) -> Row {
        let key =
            RowKey { main: Revision(self.main), sub: self.sub, tombstone: self.put.is_none() };
        let mut message =
            disk::KeyValue { key: Some(self.key.clone().into()), ..Default::default() };
        if let Some(put) = &self.put {
            message.create_revision = Some(put.create);
            message.mod_revision = Some(self.main);
            message.version = Some(put.version);
            message.value = (!put.value.is_empty()).then(|| put.value.clone().into());
            message.lease = (put.lease != 0).then_some(put.lease);
        }
        (key.encode(), message.encode_to_vec())
    }
}

/// An operation in a transaction.
#[derive(Debug, Clone)]
pub(crate) enum Op {
    /// A put, given by a key number, a value and a number that selects the lease.
    Put(u8, Vec<u8>, u8),
    /// A deletion of the key with this number.
    Delete(u8),
}

/// A model of an MVCC store that also retains its full revision history.
#[derive(Debug, Clone, Default)]
pub(crate) struct ModelStore {
    /// Every change that was ever made.
    pub(crate) changes: Vec<Change>,
    /// The changes that have survived compaction.
    pub(crate) rows: Vec<Change>,
    pub(crate) revision: i64,
    /// The revision of the last compaction that was started.
    pub(crate) scheduled: Option<i64>,
    /// The revision of the last compaction that was completed.
    pub(crate) finished: Option<i64>,
    pub(crate) leases: BTreeSet<i64>,
}

impl ModelStore {
    pub(crate) fn new() -> Self {
        Self { revision: 1, ..Self::default() }
    }

    /// Returns the latest change of each key that is live at `revision`.
    pub(crate) fn state(&self, revision: i64) -> BTreeMap<String, Change> {
        let mut state = BTreeMap::new();
        for change in self.changes.iter().filter(|change| change.main <= revision) {
            match change.put {
                Some(_) => state.insert(change.key.clone(), change.clone()),
                None => state.remove(&change.key),
            };
        }
        state
    }

    /// Applies `ops` as one transaction. The revision advances only if a key changes.
    pub(crate) fn txn(&mut self, ops: &[Op]) {
        let mut sub = 0;
        let mut touched = BTreeSet::new();
        for op in ops {
            let (Op::Put(number, ..) | Op::Delete(number)) = op;
            let key = format!("/registry/things/ns-{}/{number}", number % 3);
            let live = self.state(i64::MAX).remove(&key);
            // etcd does not allow two changes to a key in one transaction, and deletes only
            // existing keys.
            if !touched.insert(*number) || (matches!(op, Op::Delete(_)) && live.is_none()) {
                continue;
            }

            let main = self.revision + 1;
            let put = match op {
                Op::Delete(_) => None,
                Op::Put(_, value, lease) => {
                    let previous = live.and_then(|change| change.put);
                    let (create, version) = previous
                        .map_or((main, 1), |previous| (previous.create, previous.version + 1));
                    let lease = i64::from(*lease % 4);
                    self.leases.extend((lease != 0).then_some(lease));
                    Some(Version { create, version, value: value.clone(), lease })
                }
            };
            let change = Change { main, sub, key, put };
            self.changes.push(change.clone());
            self.rows.push(change);
            sub += 1;
        }
        self.revision += i64::from(sub > 0);
    }

    /// Compacts at `revision`, removing at most `batch` records. If `keeps_tombstone` is set, a
    /// tombstone at the compact revision survives, as it does since etcd 3.4.34 and 3.5.16.
    pub(crate) fn compact(&mut self, revision: i64, keeps_tombstone: bool, batch: usize) {
        if revision <= self.scheduled.unwrap_or(0) || revision > self.revision {
            return;
        }
        self.scheduled = Some(revision);

        let mut newest = BTreeMap::new();
        for row in self.rows.iter().filter(|row| row.main <= revision) {
            newest.insert(row.key.clone(), (row.main, row.sub));
        }

        let mut remaining = batch;
        let mut removed = 0;
        self.rows.retain(|row| {
            let is_newest = newest.get(&row.key) == Some(&(row.main, row.sub));
            let survives = row.main > revision
                || (is_newest && (row.put.is_some() || (keeps_tombstone && row.main == revision)));
            if survives || remaining == 0 {
                return true;
            }
            remaining -= 1;
            removed += 1;
            false
        });

        if remaining > 0 {
            self.finished = Some(revision);
        }
    }

    /// Returns the compact revision, or -1 if the store was never compacted.
    pub(crate) fn compacted(&self) -> i64 {
        self.scheduled.unwrap_or(-1)
    }

    /// Computes HashKV at `revision`, as specified in FORMATS.md section 5.1.
    pub(crate) fn hash_kv(&self, revision: i64) -> u32 {
        let keep: BTreeSet<_> =
            self.state(revision).into_values().map(|change| (change.main, change.sub)).collect();
        let mut bytes = b"key".to_vec();
        let compact = self.compacted();
        for row in self.rows.iter().filter(|row| row.main <= revision) {
            let superseded =
                row.main <= compact && !keep.is_empty() && !keep.contains(&(row.main, row.sub));
            if !(superseded || row.main == compact && row.put.is_none()) {
                let (key, value) = row.row();
                bytes.extend(key);
                bytes.extend(value);
            }
        }
        crc32c::crc32c(&bytes)
    }

    /// Returns the buckets of an etcd database that contains this store.
    pub(crate) fn buckets(&self) -> Vec<(&'static [u8], Vec<Row>)> {
        let revision_key = |main: i64| RowKey::put(Revision(main), 0).encode();
        let mut meta = vec![
            (b"confState".to_vec(), br#"{"voters":[1],"auto_leave":false}"#.to_vec()),
            (b"consistent_index".to_vec(), 77u64.to_be_bytes().to_vec()),
            (b"term".to_vec(), 3u64.to_be_bytes().to_vec()),
        ];
        meta.extend(self.finished.map(|main| (b"finishedCompactRev".to_vec(), revision_key(main))));
        meta.extend(
            self.scheduled.map(|main| (b"scheduledCompactRev".to_vec(), revision_key(main))),
        );
        meta.sort();

        let lease = |id: &i64| {
            let lease = disk::Lease { id: Some(*id), ttl: Some(60), remaining_ttl: None };
            (id.to_be_bytes().to_vec(), lease.encode_to_vec())
        };
        let member = (b"1".to_vec(), br#"{"id":1,"peerURLs":["http://a:1"],"name":"a"}"#.to_vec());
        vec![
            (b"alarm", vec![]),
            (b"auth", vec![(b"authRevision".to_vec(), 1u64.to_be_bytes().to_vec())]),
            (b"authRoles", vec![]),
            (b"authUsers", vec![]),
            (b"cluster", vec![(b"clusterVersion".to_vec(), b"3.5.0".to_vec())]),
            (b"key", self.rows.iter().map(Change::row).collect()),
            (b"lease", self.leases.iter().map(lease).collect()),
            (b"members", vec![member]),
            (b"members_removed", vec![]),
            (b"meta", meta),
        ]
    }

    pub(crate) fn database(&self, page_size: u32) -> Vec<u8> {
        build_database(page_size, &self.buckets())
    }
}
