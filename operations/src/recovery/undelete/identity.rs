//! Decides whether a live cluster is the one that was backed up, or a restore of it.
//!
//! The etcd cluster ID is weak evidence: a restore can change it, and two clusters with the same
//! peer URLs share it. Data is better evidence, because a restore keeps UIDs and revisions.

use std::collections::BTreeMap;

use etcdr_node::Client;
use etcdr_restore_engine::kubernetes::PREFIXES;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::scan::Rows;
use etcdr_schemas::ClusterId;
use etcdr_schemas::report::undelete::{ClusterRelation, UndeleteTarget};
use serde::{Deserialize, Serialize};

use super::live::get;
use crate::snapshots::get::{EncryptionConfig, Error, Found, Medium};

const MAX_SAMPLES: usize = 32;
const MAX_SAMPLE_KEY: usize = 256;

/// Identifies the cluster that was backed up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceIdentity {
    /// Its etcd cluster ID, if the backup records one.
    pub cluster_id: Option<ClusterId>,
    /// The key and the UID of the namespace `kube-system`, which cannot be deleted.
    system_namespace: Option<(String, String)>,
    /// Without that namespace: some of the keys that were unchanged for the longest time.
    samples: Vec<(Vec<u8>, Stamp)>,
}

/// The create revision, the mod revision and the length of a value.
type Stamp = (i64, i64, usize);

impl SourceIdentity {
    pub(super) fn read(
        rows: &Rows<Medium>,
        found: &Found,
        encryption: &EncryptionConfig,
    ) -> Result<Self, Error> {
        for key in PREFIXES.map(|prefix| format!("{prefix}namespaces/kube-system")) {
            let bytes = key.as_bytes();
            let Some(version) = found.keys.get(bytes).or(found.containers.get(bytes)) else {
                continue;
            };
            let uid = encryption.metadata(bytes, &rows.value(version.at)?.unwrap_or_default()).uid;
            if !uid.is_empty() && uid.len() <= MAX_SAMPLE_KEY {
                return Ok(Self { system_namespace: Some((key, uid)), ..Self::default() });
            }
        }
        Ok(Self { samples: sample_keys(rows)?, ..Self::default() })
    }

    /// Compares the backup with a live cluster.
    ///
    /// # Errors
    /// Those of any call to etcd.
    pub async fn compare(
        &self,
        client: &Client,
        cluster_id: ClusterId,
        encryption: &EncryptionConfig,
    ) -> Result<UndeleteTarget, etcdr_node::Error> {
        let mut shares_data = None;
        if let Some((key, uid)) = &self.system_namespace
            && let Some(live) = get(client, key.clone().into()).await?
        {
            let live_uid = encryption.metadata(&live.key, &live.value).uid;
            shares_data = (!live_uid.is_empty()).then(|| live_uid == *uid);
        }

        for (key, stamp) in self.samples.iter().take(MAX_SAMPLES) {
            // The etcd user may lack the permission to read this key.
            let live = get(client, key.clone().into()).await.ok().flatten();
            if live
                .is_some_and(|it| (it.create_revision, it.mod_revision, it.value.len()) == *stamp)
            {
                shares_data = Some(true);
                break;
            }
        }

        let relation = relation(self.cluster_id.map(|id| id == cluster_id), shares_data);
        Ok(UndeleteTarget { endpoint: client.endpoint().to_owned(), cluster_id, relation })
    }
}

const fn relation(has_same_id: Option<bool>, shares_data: Option<bool>) -> ClusterRelation {
    match (has_same_id, shares_data) {
        (_, Some(false)) | (Some(false), None) => ClusterRelation::Other,
        (Some(true), _) => ClusterRelation::Source,
        (_, Some(true)) => ClusterRelation::SameData,
        (None, None) => ClusterRelation::Unknown,
    }
}

fn sample_keys(rows: &Rows<Medium>) -> Result<Vec<(Vec<u8>, Stamp)>, Error> {
    let choose = |at: RowKey, row: &KeyValue<'_>| {
        let stamp = (!at.tombstone).then_some((row.create_revision.0, at.main.0, row.value.len()));
        (row.key.len() <= MAX_SAMPLE_KEY).then(|| ((row.key.to_vec(), stamp), row.key.len()))
    };

    let mut samples = BTreeMap::new();
    rows.select(&choose, &mut |(key, stamp)| {
        samples.remove(&key);
        if let Some(stamp) = stamp.filter(|_| samples.len() < MAX_SAMPLES) {
            samples.insert(key, stamp);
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
            assert_eq!(relation(has_same_id, shares_data), expected, "{has_same_id:?}");
        }
    }
}
