//! Determines whether a live cluster is the cluster that was backed up, or was restored from it.
//!
//! The etcd cluster ID is weak evidence: a restore can change the ID, and two clusters with the
//! same peer URLs have the same ID. The data is better evidence, because a restore preserves UIDs
//! and revisions.
//!
//! A target that shares neither its ID, a record nor the UID of `kube-system` with the backup is
//! unrelated. A cluster that was restored from a much earlier backup shares only the first records.

use bytes::Bytes;
use etcdr_backup::Error;
use etcdr_backup::lookup::keyspace::{Reader, Record, Selected, Summary};
use etcdr_backup::lookup::records::{KeySample, KeySampler, RecordEvidence, compare_with_cluster};
use etcdr_node::Client;
use etcdr_restore_engine::kubernetes::PREFIXES;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_schemas::lineage::{Evidence, State};
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_schemas::report::undelete::{ClusterRelation, UndeleteTarget};
use etcdr_schemas::{ClusterId, Diagnose as _, ExitCode, Revision};
use etcdr_setup::support::at_rest::EncryptionConfig;
use serde::{Deserialize, Serialize};

use super::reads::get_key_value;

/// The maximum length of a UID.
const MAX_UID_BYTES: usize = 256;
/// The maximum number of samples from the start of the history.
const MAX_FIRST_WRITES: usize = 32;

/// The data that identifies the cluster that was backed up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceIdentity {
    /// The etcd cluster ID, if the backup records one.
    pub cluster_id: Option<ClusterId>,
    /// The etcd key and the UID of the `kube-system` namespace, which cannot be deleted.
    system_namespace: Option<(String, String)>,
    /// The record of `kube-system`, or else a sample of the oldest and the newest records.
    samples: Vec<(Vec<u8>, KeyFingerprint)>,
    /// The CRC-32C of each sample's value. Files from earlier versions have none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    checksums: Vec<u32>,
    /// The first records of the history, which may have been overwritten since.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    first_writes: Vec<KeySample>,
    /// The revision of the newest requested object. Files from earlier versions have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) newest_revision: Option<Revision>,
}

/// A key's create revision, mod revision and value length.
type KeyFingerprint = (i64, i64, usize);

impl SourceIdentity {
    /// Reads the cluster's identity from a recovery point, from which `selected` was collected.
    /// Any record identifies the cluster, so corruption only leaves fewer of them.
    pub(super) fn read<T: Summary + Clone>(
        reader: &Reader<'_>,
        selected: &Selected<T>,
        summarize: &(dyn Fn(&Record<'_>) -> T + Sync),
    ) -> Result<Self, Error> {
        let keys = PREFIXES.map(|prefix| Bytes::from(format!("{prefix}namespaces/kube-system")));
        let namespaces = match reader.containers(selected, keys.into(), summarize) {
            Err(error) if error.exit_code() == ExitCode::Damaged => Default::default(),
            result => result?,
        };
        for (key, version) in namespaces {
            let value = reader.rows().value(version.at)?.unwrap_or_default();
            let uid = reader.encryption().object(&key, &value).metadata().uid.clone();
            if !uid.is_empty() && uid.len() <= MAX_UID_BYTES {
                let message = reader.rows().message(version.at)?.unwrap_or_default();
                let record = KeyValue::parse(&message);
                let sample = record.and_then(|record| to_sample(version.at, &record));
                let system_namespace = Some((String::from_utf8_lossy(&key).into_owned(), uid));
                return Ok(Self { system_namespace, ..Self::from_samples(Vec::from_iter(sample)) });
            }
        }

        let mut sampler = KeySampler::default();
        let mut first_writes = Vec::new();
        let choose = |row: RowKey, record: &KeyValue<'_>| {
            Some(((to_sample(row, record)?, row.tombstone), record.key.len()))
        };
        let _unread = reader.visit_readable(&choose, &mut |(sample, is_deletion)| {
            if !is_deletion && first_writes.len() < MAX_FIRST_WRITES {
                first_writes.push(sample.clone());
            }
            sampler.add(sample, is_deletion);
        })?;
        Ok(Self { first_writes, ..Self::from_samples(sampler.samples()) })
    }

    fn from_samples(samples: Vec<KeySample>) -> Self {
        let checksums = samples.iter().filter_map(|sample| sample.value_checksum).collect();
        let to_stored = |sample: KeySample| {
            (sample.key, (sample.created.0, sample.modified.0, sample.value_bytes))
        };
        Self { samples: samples.into_iter().map(to_stored).collect(), checksums, ..Self::default() }
    }

    fn key_samples(&self) -> Vec<KeySample> {
        let samples = self.samples.iter().enumerate();
        let samples = samples.map(|(index, (key, (created, modified, value_bytes)))| KeySample {
            key: key.clone(),
            created: Revision(*created),
            modified: Revision(*modified),
            value_bytes: *value_bytes,
            value_checksum: self.checksums.get(index).copied(),
        });
        samples.collect()
    }

    /// Compares the backup with a live cluster, and returns how the two are related.
    ///
    /// # Errors
    /// Fails if a request to etcd fails.
    pub async fn compare(
        &self,
        client: &Client,
        cluster_id: ClusterId,
        encryption: &EncryptionConfig,
    ) -> Result<UndeleteTarget, etcdr_node::Error> {
        let samples = self.key_samples();
        let sampled_revision = samples.iter().map(|sample| sample.modified).max();
        let mut backup =
            State::new(self.cluster_id, sampled_revision.unwrap_or(Revision::FIRST), None);

        // The etcd user may not have permission for the linearizable read.
        let mut live = match client.current_revision().await {
            Ok(revision) => State::new(Some(cluster_id), revision, None).current(),
            Err(_) => State::new(Some(cluster_id), client.status().await?.revision, None),
        };
        if let Some((key, uid)) = &self.system_namespace
            && let Some(record) = get_key_value(client, key.clone().into()).await?
        {
            backup.fingerprint.set_kube_system_uid(uid);
            let namespace = encryption.object(&record.key, &record.value);
            live.fingerprint.set_kube_system_uid(&namespace.metadata().uid);
        }

        let records = compare_with_cluster(&samples, client, live.revision).await;
        let relation = classify_cluster_relation(&backup, &live, records);
        let mut unrelated = false;
        if relation == ClusterRelation::Other {
            unrelated = records.relate(&backup, &live).evidence == Evidence::KubernetesUid
                || lacks_oldest_key(&samples, records, client, live.revision).await;
        }
        let shares_data = matches!(relation, ClusterRelation::Source | ClusterRelation::SameData);
        if !unrelated && !shares_data && self.cluster_id != Some(cluster_id) {
            let first = compare_with_cluster(&self.first_writes, client, live.revision).await;
            unrelated = first.matched.is_none();
        }
        let endpoint = client.endpoint().to_owned();
        Ok(UndeleteTarget { endpoint, cluster_id, relation, unrelated })
    }
}

/// Returns `true` if a cluster's history provably lacks the creation of the oldest sampled key. A
/// failed request proves nothing.
async fn lacks_oldest_key(
    samples: &[KeySample],
    records: RecordEvidence,
    client: &Client,
    live_revision: Revision,
) -> bool {
    let Some(oldest) = samples.iter().min_by_key(|sample| sample.created) else { return false };
    let created = oldest.created;
    if live_revision < created || records.conflict.is_some_and(|conflict| conflict <= created) {
        return true;
    }

    let read_creation = async |revision| {
        let key = oldest.key.clone().into();
        let request = RangeRequest { key, revision, keys_only: true, ..Default::default() };
        let record = client.range(request).await?.kvs.pop();
        Ok(record.map(|record| Revision(record.create_revision)))
    };
    match read_creation(created.0).await {
        Ok(live_created) => live_created != Some(created),
        // After a compaction, a missing or younger key may merely have been deleted since.
        Err(etcdr_node::Error::Revision { .. }) => {
            matches!(read_creation(0).await, Ok(Some(live_created)) if live_created < created)
        }
        Err(_) => false,
    }
}

fn to_sample(row: RowKey, record: &KeyValue<'_>) -> Option<KeySample> {
    KeySample::new(row, record, crc32c::crc32c(record.value))
}

/// Classifies a live cluster by its relation to the backup.
fn classify_cluster_relation(
    backup: &State,
    live: &State,
    records: RecordEvidence,
) -> ClusterRelation {
    let verdict = records.relate(backup, live);
    let has_uids =
        backup.fingerprint.kube_system.is_some() && live.fingerprint.kube_system.is_some();
    let shares_data =
        verdict.evidence != Evidence::KubernetesUid && (has_uids || records.matched.is_some());

    if !verdict.is_break() && backup.cluster_id.is_some() {
        ClusterRelation::Source
    } else if shares_data {
        ClusterRelation::SameData
    } else if verdict.is_break() {
        ClusterRelation::Other
    } else {
        ClusterRelation::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_outweighs_the_cluster_id() {
        use ClusterRelation::{Other, SameData, Source, Unknown};
        // The backup's cluster ID, the live revision and UID, and the last match and first
        // conflict.
        let cases = [
            (Some(1), 20, "ours", (None, None), Source),
            (Some(1), 20, "", (None, None), Source),
            (Some(1), 20, "", (Some(9), None), Source),
            (Some(1), 20, "new", (None, None), Other),
            // A reset, before and after the revision has overtaken the backup.
            (Some(1), 1, "", (None, None), Other),
            (Some(1), 20, "", (None, Some(2)), Other),
            // A rollback.
            (Some(1), 20, "", (Some(5), Some(6)), SameData),
            (Some(2), 20, "ours", (None, None), SameData),
            (Some(2), 20, "", (Some(5), None), SameData),
            (Some(2), 20, "", (None, None), Other),
            (None, 20, "ours", (None, None), SameData),
            (None, 20, "new", (None, None), Other),
            (None, 20, "", (None, None), Unknown),
        ];
        for (row, (id, revision, uid, (matched, conflict), expected)) in (0..).zip(cases) {
            let mut backup = State::new(id.map(ClusterId), Revision(9), None);
            backup.fingerprint.set_kube_system_uid("ours");
            let mut live = State::new(Some(ClusterId(1)), Revision(revision), None).current();
            live.fingerprint.set_kube_system_uid(uid);

            let records =
                RecordEvidence { matched: matched.map(Revision), conflict: conflict.map(Revision) };
            assert_eq!(classify_cluster_relation(&backup, &live, records), expected, "row {row}");
        }
    }

    #[test]
    fn samples_without_checksums_stay_readable() {
        let stored = r#"{"system_namespace": null, "samples": [[[97], [2, 3, 4]]]}"#;
        let samples = serde_json::from_str::<SourceIdentity>(stored).unwrap().key_samples();
        assert_eq!((samples[0].modified, samples[0].value_checksum), (Revision(3), None));
    }
}
