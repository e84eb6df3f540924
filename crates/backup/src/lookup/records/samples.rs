//! Samples the records of a backup, and looks them up in a live cluster.

use std::collections::{BTreeMap, VecDeque};

use etcdr_node::{Client, Error};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_schemas::Revision;
use etcdr_schemas::pb::etcd::{self as pb, RangeRequest};
use serde::{Deserialize, Serialize};

use super::{MAX_KEY_BYTES, RecordEvidence, RecordSummary};

/// The maximum number of samples of each kind: the oldest live keys, the newest puts, and the keys
/// of a live cluster.
const MAX_SAMPLES: usize = 32;

/// One version of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySample {
    /// The etcd key.
    pub key: Vec<u8>,
    /// The revision that created the key.
    pub created: Revision,
    /// The revision that wrote this version.
    pub modified: Revision,
    /// The size of the stored value.
    pub value_bytes: usize,
    /// The CRC-32C of the value, or `None` if it was not recorded.
    pub value_checksum: Option<u32>,
}

impl KeySample {
    /// Returns the sample of a record, or `None` if its key is empty or too long.
    pub fn new(row: RowKey, record: &KeyValue<'_>, value_checksum: u32) -> Option<Self> {
        (1..=MAX_KEY_BYTES).contains(&record.key.len()).then(|| Self {
            key: record.key.to_vec(),
            created: record.create_revision,
            modified: row.main,
            value_bytes: record.value.len(),
            value_checksum: Some(value_checksum),
        })
    }

    /// Returns whether the cluster has the same record, or `None` if that cannot be determined. The
    /// cluster must have reached the sample's revision.
    async fn look_up(&self, client: &Client) -> Option<bool> {
        let read = async |revision| {
            let key = self.key.clone().into();
            let request = RangeRequest { key, revision, serializable: true, ..Default::default() };
            client.range(request).await.map(|mut response| response.kvs.pop())
        };
        match read(self.modified.0).await {
            Ok(record) => Some(record.is_some_and(|record| self.is_same_record(&record))),
            Err(Error::Revision { .. }) => self.compare_with_current(&read(0).await.ok()??),
            // The etcd user may not have permission to read this key.
            Err(_) => None,
        }
    }

    /// Compares the sample with the key's current record, after the sample's revision was
    /// compacted.
    fn compare_with_current(&self, current: &pb::KeyValue) -> Option<bool> {
        if current.mod_revision <= self.modified.0 {
            return Some(self.is_same_record(current));
        }

        let has_existed = current.create_revision <= self.modified.0;
        (has_existed && current.create_revision != self.created.0).then_some(false)
    }

    fn is_same_record(&self, record: &pb::KeyValue) -> bool {
        (record.create_revision, record.mod_revision, record.value.len())
            == (self.created.0, self.modified.0, self.value_bytes)
            && self.value_checksum.is_none_or(|sum| sum == crc32c::crc32c(&record.value))
    }
}

/// A collector of the least recently modified live keys, which outlast compactions, and of the
/// newest puts, which a rollback loses first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeySampler {
    oldest: BTreeMap<Vec<u8>, KeySample>,
    newest: VecDeque<KeySample>,
}

impl KeySampler {
    /// Adds the next record in revision order.
    pub fn add(&mut self, sample: KeySample, is_deletion: bool) {
        self.oldest.remove(&sample.key);
        if is_deletion {
            return;
        }

        if self.oldest.len() < MAX_SAMPLES {
            self.oldest.insert(sample.key.clone(), sample.clone());
        }
        if self.newest.len() == MAX_SAMPLES {
            self.newest.pop_front();
        }
        self.newest.push_back(sample);
    }

    pub(super) fn oldest_live(&self) -> impl Iterator<Item = &KeySample> {
        self.oldest.values()
    }

    /// Returns all samples in revision order.
    pub fn samples(&self) -> Vec<KeySample> {
        let mut samples: Vec<_> = self.oldest.values().chain(&self.newest).cloned().collect();
        samples.sort_by(|a, b| (a.modified, &a.key).cmp(&(b.modified, &b.key)));
        samples.dedup();
        samples
    }
}

/// Looks up samples in a member that has reached `revision`. A failed request adds no evidence.
pub async fn compare_with_cluster(
    samples: &[KeySample],
    client: &Client,
    revision: Revision,
) -> RecordEvidence {
    let mut passed: Vec<_> = samples.iter().take(2 * MAX_SAMPLES).collect();
    passed.retain(|sample| sample.modified <= revision);
    passed.sort_by_key(|sample| sample.modified);

    let lookups = passed.iter().map(|sample| sample.look_up(client));
    let results = futures_util::future::join_all(lookups).await;
    let mut evidence = RecordEvidence::default();
    for (sample, is_equal) in passed.iter().zip(results) {
        if let Some(is_equal) = is_equal {
            evidence.add(sample.modified, is_equal);
        }
    }
    evidence
}

impl RecordSummary {
    /// Compares samples of these records with a member that has reached `revision`.
    pub async fn compare_with_cluster(
        &self,
        client: &Client,
        revision: Revision,
    ) -> RecordEvidence {
        let samples = self.sampler.samples();
        let mut evidence = compare_with_cluster(&samples, client, revision).await;
        if evidence.conflict.is_some() || revision < self.last_revision() {
            return evidence;
        }

        match evidence.matched {
            // Only deletions, which cannot be looked up, follow the newest sample.
            Some(matched) if samples.last().is_some_and(|last| last.modified == matched) => {
                evidence.matched = Some(self.last_revision());
            }
            Some(_) => {}
            None => {
                let records = read_first_keys(client).await;
                let live = records.iter().map(|live| (&*live.key, Revision(live.mod_revision)));
                evidence.conflict = self.first_missing_record(live);
            }
        }
        evidence
    }
}

/// Returns the first live keys of a cluster without their values, or none if the request fails.
async fn read_first_keys(client: &Client) -> Vec<pb::KeyValue> {
    let request = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        limit: i64::try_from(MAX_SAMPLES).unwrap_or(1),
        keys_only: true,
        serializable: true,
        ..RangeRequest::default()
    };
    client.range(request).await.map(|response| response.kvs).unwrap_or_default()
}
