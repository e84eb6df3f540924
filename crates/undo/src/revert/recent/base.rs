//! The snapshot from which a step starts, which has the versions before the step's changes.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use etcdr_backup::Error;
use etcdr_backup::archive::Finder;
use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_schemas::SnapshotId;
use tokio::task::JoinSet;

use super::writes::PreviousVersions;
use crate::diff::DiffRules;

/// A snapshot that is downloaded in the background until it is read or dropped.
pub(super) struct Base {
    pub(super) id: SnapshotId,
    keyspace: Keyspace,
    stops_download: Arc<AtomicBool>,
    download: JoinSet<()>,
}

impl Base {
    pub(super) async fn open(finder: &Finder<'_>, id: SnapshotId) -> Result<Self, Error> {
        let keyspace = Keyspace::snapshot(finder, &id).await?;
        let stops_download = Arc::new(AtomicBool::new(false));
        let mut download = JoinSet::new();
        download.spawn(keyspace.clone().download_ahead(Arc::clone(&stops_download)));
        Ok(Self { id, keyspace, stops_download, download })
    }

    /// Reads the versions that `keys` have in the snapshot.
    pub(super) async fn read_versions(
        mut self,
        keys: HashSet<Vec<u8>>,
    ) -> Result<PreviousVersions, Error> {
        if keys.is_empty() {
            return Ok(PreviousVersions::default());
        }
        self.stops_download.store(true, Ordering::Relaxed);
        self.download.join_next().await;

        let read = self.keyspace.read(move |reader| {
            let choose = |at: RowKey, record: &KeyValue<'_>| {
                let key = keys.get(record.key)?;
                let version =
                    if at.tombstone { None } else { Some((record.value.to_vec(), record.lease)) };
                Some(((key, version), record.value.len()))
            };

            let mut previous = PreviousVersions::default();
            reader.visit_to_keep(&[DiffRules::all_keys()], &choose, &mut |(key, version)| {
                match version {
                    Some((value, lease)) => previous.insert(key, value, lease != 0),
                    None => drop(previous.remove(key)),
                }
            })?;
            Ok(previous)
        });
        read.await
    }
}
