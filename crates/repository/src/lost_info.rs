//! Opens a repository whose `etcdr.json` is lost or damaged, and finds its ID in the other objects.

use std::collections::BTreeSet;

use bytes::Bytes;
use chrono::DateTime;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::repository::{CopyRecord, FORMAT, RepositoryInfo};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;

use crate::error::{Error, Result};
use crate::layout;
use crate::records::JsonRecord as _;
use crate::repository::Repository;
use crate::store::location::{Location, StoreOptions};
use crate::store::{self, OpenedStore};

/// The maximum number of clusters that are examined, and of copy records and manifests in each.
const MAX_EXAMINED: usize = 16;

impl Repository {
    /// Opens a repository for reading as if its `etcdr.json` contained `repository_id`. Every write
    /// and delete fails with [`Error::RepositoryMissing`].
    ///
    /// # Errors
    /// Returns the errors of [`Repository::open`], except that `etcdr.json` is not read.
    pub async fn open_without_info(
        location: &Location,
        options: &StoreOptions,
        repository_id: &str,
    ) -> Result<Self> {
        let OpenedStore { store, .. } = store::open_store(location, options, false).await?;
        let info = RepositoryInfo {
            format: FORMAT,
            repository_id: repository_id.to_owned(),
            created_at: DateTime::UNIX_EPOCH,
            recipients: Vec::new(),
            unencrypted: false,
            conditional_writes: None,
            extra: serde_json::Map::new(),
        };
        Ok(Self::new(store, location, info, Bytes::new(), store::retry_policy(options)))
    }

    /// Returns the repository IDs that the newest manifests and the copy records at `location` give
    /// to their repository. Signatures are not verified.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the storage backend fails.
    pub async fn recorded_ids(
        location: &Location,
        options: &StoreOptions,
    ) -> Result<BTreeSet<String>> {
        let repository = match Self::open_without_info(location, options, "").await {
            Err(Error::RepositoryMissing { .. }) => return Ok(BTreeSet::new()),
            opened => opened?,
        };

        let mut ids = BTreeSet::new();
        for cluster in repository.clusters().await?.iter().take(MAX_EXAMINED) {
            // A copied manifest names the repository that it came from.
            let mut sources = BTreeSet::new();
            let prefix = Path::from(format!("{cluster}/copies"));
            let listed = repository.list_prefix(&prefix).take(2 * MAX_EXAMINED);
            for entry in listed.try_collect::<Vec<_>>().await? {
                let key = &entry.location;
                let bytes = repository.read_small_object(key, CopyRecord::MAX_BYTES).await;
                if let Ok(record) = CopyRecord::decode(key, &empty_if_unusable(bytes)?) {
                    ids.insert(record.repository_id);
                    sources.insert(record.copy_of);
                }
            }

            for id in repository.list(cluster).await?.ids.iter().take(MAX_EXAMINED) {
                let bytes = empty_if_unusable(repository.read_manifest_bytes(cluster, id).await)?;
                let origin = Manifest::from_json(&bytes).ok().and_then(|it| it.repository_id);
                ids.extend(origin.filter(|origin| !sources.contains(origin)));
            }
        }
        ids.retain(|id| layout::is_repository_id(id));
        Ok(ids)
    }
}

impl Error {
    /// Returns `true` if `etcdr.json` exists but cannot be parsed. The backups can then be read
    /// with [`Repository::open_without_info`].
    #[must_use]
    pub fn is_info_damaged(&self) -> bool {
        matches!(self, Self::Damaged { key, .. } if key == layout::REPOSITORY)
    }
}

fn empty_if_unusable(read: Result<Bytes>) -> Result<Bytes> {
    read.or_else(|error| match error.store_fault() {
        Some(fault) if fault.is_transient() => Err(error),
        _ => Ok(Bytes::new()),
    })
}
