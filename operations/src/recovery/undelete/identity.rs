//! Determines whether a live cluster is the cluster that was backed up, or was restored from it.
//!
//! The etcd cluster ID is weak evidence: a restore can change the ID, and two clusters with the
//! same peer URLs have the same ID. The data is better evidence, because a restore preserves UIDs
//! and revisions.

use std::collections::BTreeMap;

use etcdr_node::Client;
use etcdr_restore_engine::kubernetes::PREFIXES;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::scan::Rows;
use etcdr_schemas::ClusterId;
use etcdr_schemas::report::undelete::{ClusterRelation, UndeleteTarget};
use serde::{Deserialize, Serialize};

use super::live::get_key_value;
use crate::snapshots::get::{DatabaseReader, EncryptionConfig, Error, KeyMatches};

/// The maximum number of keys that are sampled to identify a cluster.
const MAX_SAMPLED_KEYS: usize = 32;
/// The maximum length of a sampled key or a UID.
const MAX_SAMPLE_KEY_BYTES: usize = 256;

/// The data that identifies the cluster that was backed up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceIdentity {
    /// The etcd cluster ID, if the backup records one.
    pub cluster_id: Option<ClusterId>,
    /// The etcd key and the UID of the `kube-system` namespace, which cannot be deleted.
    system_namespace: Option<(String, String)>,
    /// A sample of the least recently modified keys. It is used only if `kube-system` is missing.
    samples: Vec<(Vec<u8>, KeyFingerprint)>,
}

/// A key's create revision, mod revision and value length.
type KeyFingerprint = (i64, i64, usize);

impl SourceIdentity {
    /// Reads the cluster's identity from the records of a recovery point.
    pub(super) fn read(
        rows: &Rows<DatabaseReader>,
        matches: &KeyMatches,
        encryption: &EncryptionConfig,
    ) -> Result<Self, Error> {
        for key in PREFIXES.map(|prefix| format!("{prefix}namespaces/kube-system")) {
            let key_bytes = key.as_bytes();
            let Some(version) =
                matches.keys.get(key_bytes).or(matches.namespaces_and_crds.get(key_bytes))
            else {
                continue;
            };
            let uid =
                encryption.metadata(key_bytes, &rows.value(version.at)?.unwrap_or_default()).uid;
            if !uid.is_empty() && uid.len() <= MAX_SAMPLE_KEY_BYTES {
                return Ok(Self { system_namespace: Some((key, uid)), ..Self::default() });
            }
        }
        Ok(Self { samples: sample_key_fingerprints(rows)?, ..Self::default() })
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
        let mut shares_data = None;
        if let Some((key, uid)) = &self.system_namespace
            && let Some(live) = get_key_value(client, key.clone().into()).await?
        {
            let live_uid = encryption.metadata(&live.key, &live.value).uid;
            shares_data = (!live_uid.is_empty()).then(|| live_uid == *uid);
        }

        for (key, fingerprint) in self.samples.iter().take(MAX_SAMPLED_KEYS) {
            // Ignore errors, because the etcd user may not have permission to read this key.
            let live = get_key_value(client, key.clone().into()).await.ok().flatten();
            if live.is_some_and(|live| {
                (live.create_revision, live.mod_revision, live.value.len()) == *fingerprint
            }) {
                shares_data = Some(true);
                break;
            }
        }

        let has_same_id = self.cluster_id.map(|id| id == cluster_id);
        let relation = classify_cluster_relation(has_same_id, shares_data);
        Ok(UndeleteTarget { endpoint: client.endpoint().to_owned(), cluster_id, relation })
    }
}

/// Classifies a live cluster by its ID and its data. `None` means that there is no evidence.
const fn classify_cluster_relation(
    has_same_id: Option<bool>,
    shares_data: Option<bool>,
) -> ClusterRelation {
    match (has_same_id, shares_data) {
        (_, Some(false)) | (Some(false), None) => ClusterRelation::Other,
        (Some(true), _) => ClusterRelation::Source,
        (_, Some(true)) => ClusterRelation::SameData,
        (None, None) => ClusterRelation::Unknown,
    }
}

/// Returns up to [`MAX_SAMPLED_KEYS`] of the least recently modified keys, with their fingerprints.
fn sample_key_fingerprints(
    rows: &Rows<DatabaseReader>,
) -> Result<Vec<(Vec<u8>, KeyFingerprint)>, Error> {
    let to_sample = |row_key: RowKey, row: &KeyValue<'_>| {
        let fingerprint = (!row_key.tombstone).then_some((
            row.create_revision.0,
            row_key.main.0,
            row.value.len(),
        ));
        (row.key.len() <= MAX_SAMPLE_KEY_BYTES)
            .then(|| ((row.key.to_vec(), fingerprint), row.key.len()))
    };

    let mut samples = BTreeMap::new();
    rows.select(&to_sample, &mut |(key, fingerprint)| {
        samples.remove(&key);
        if let Some(fingerprint) = fingerprint.filter(|_| samples.len() < MAX_SAMPLED_KEYS) {
            samples.insert(key, fingerprint);
        }
    })?;
    Ok(samples.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_outweighs_the_cluster_id() {
        let cases = [
            (Some(true), Some(true), ClusterRelation::Source),
            (Some(true), None, ClusterRelation::Source),
            (Some(true), Some(false), ClusterRelation::Other),
            (Some(false), Some(true), ClusterRelation::SameData),
            (Some(false), None, ClusterRelation::Other),
            (None, Some(true), ClusterRelation::SameData),
            (None, Some(false), ClusterRelation::Other),
            (None, None, ClusterRelation::Unknown),
        ];
        for (has_same_id, shares_data, expected) in cases {
            assert_eq!(
                classify_cluster_relation(has_same_id, shares_data),
                expected,
                "{has_same_id:?}"
            );
        }
    }
}
