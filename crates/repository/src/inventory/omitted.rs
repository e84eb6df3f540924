//! Finds the objects that a listing has omitted, before a deletion is decided.
//!
//! Some storage backends occasionally leave a key out of a listing. A listing therefore proves
//! that an object exists, but only a request for its key proves that it does not.

use std::collections::BTreeSet;
use std::sync::Arc;

use etcdr_schemas::{AuditId, ClusterName, SnapshotId};
use futures_util::TryStreamExt as _;
use object_store::ObjectMeta;
use object_store::path::Path;

use super::{ClusterObjects, ExaminedManifest, Inventory, listing};
use crate::error::Result;
use crate::layout;
use crate::repository::Repository;
use crate::scan::KeyPosition;
use crate::store::confirmed_listing::with_confirmed_listings;
use crate::store::location::StoreKind;
use crate::store::overlap::Work;
use crate::store::retry::with_retries;

impl Repository {
    /// Returns a handle that continues a listing that silently ends early, at the cost of one more
    /// request for each listing. Use it to decide what to delete.
    #[must_use]
    pub fn with_confirmed_listings(&self) -> Self {
        let mut repository = self.clone();
        // A directory has neither pages nor an order in which to continue.
        if !matches!(self.location.kind(), StoreKind::File(_)) {
            repository.store = with_confirmed_listings(Arc::clone(&self.store));
        }
        repository
    }

    /// Returns the snapshot whose data was uploaded under a staging key, if it has a manifest.
    ///
    /// A staging key lacks the revision, so only a listing can name the manifest. This one starts
    /// at the time in the key, which puts the manifest on the first page.
    pub(crate) async fn find_staged_snapshot(
        &self,
        cluster: &ClusterName,
        staging_id: AuditId,
    ) -> Result<Option<SnapshotId>> {
        let prefix = layout::manifests(cluster);
        let start = layout::start_of_manifests_at(cluster, staging_id.time());

        with_retries(&self.retry_policy, || async {
            let mut found = None;
            let visit = |entry: ObjectMeta| {
                let key = &entry.location;
                let manifest = layout::parse_manifest(cluster, key);
                found = found.or(manifest.filter(|id| staging_id_of(id) == staging_id));

                let id = manifest.or_else(|| layout::parse_signature(cluster, key));
                let is_later = id.is_some_and(|id| id.time() > staging_id.time());
                Ok(if is_later { KeyPosition::Beyond } else { KeyPosition::Within })
            };
            self.scan(&prefix, Some(start.clone()), visit).await?;
            Ok(found)
        })
        .await
    }

    /// Requests keys that a listing lacks, and returns the objects that exist nevertheless.
    pub(crate) async fn look_up_unlisted(&self, keys: Vec<Path>) -> Result<Vec<ObjectMeta>> {
        let look_up = |location: Path| async move {
            let found = self.head_object(&location).await?;
            Ok(found.map(|object| ObjectMeta { location, ..object }))
        };
        let found = self.overlap(Work::Request).run(keys.into_iter().map(look_up));
        found.try_filter_map(|object| std::future::ready(Ok(object))).try_collect().await
    }
}

impl Inventory {
    /// Adds the manifests, tombstones and snapshot data that other objects refer to, and that exist
    /// although the listing lacks them. Call this before deciding what to delete.
    ///
    /// Calls `on_manifest` like [`Inventory::read`], for each manifest that it adds.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`] or [`crate::Error::TooManySnapshots`] if a request fails.
    pub async fn add_unlisted(
        &mut self,
        repository: &Repository,
        cluster: &ClusterName,
        on_manifest: impl FnMut(&SnapshotId, &Result<ExaminedManifest>),
    ) -> Result<()> {
        let listed: BTreeSet<_> = self.objects.ids.iter().copied().collect();
        let mut named = named_snapshots(&self.objects);
        let staged = unnamed_staging_ids(&self.objects, &named)
            .into_iter()
            .map(|staging_id| repository.find_staged_snapshot(cluster, staging_id));
        let staged: Vec<_> = repository.overlap(Work::Request).run(staged).try_collect().await?;
        named.extend(staged.into_iter().flatten());

        let mut keys = Vec::new();
        for id in named.difference(&listed) {
            keys.push(layout::manifest(cluster, id));
            if !self.objects.tombstones.contains_key(id) {
                keys.push(layout::tombstone(cluster, id));
            }
        }
        self.add_existing(repository, cluster, keys).await?;

        self.objects.ids.sort_unstable_by(|a, b| b.cmp(a));
        let mut added = self.objects.ids.clone();
        added.retain(|id| !listed.contains(id));
        self.read_manifests(repository, cluster, &added, on_manifest).await;

        // A snapshot without data of the right size counts as corrupt, and loses the protection of
        // a healthy one. The listed size of a file that could not be examined is an estimate.
        let images = &self.objects.images;
        let doubtful = self.entries.values().filter(|entry| {
            images.get(&entry.image).is_none_or(|image| image.size != entry.stored_size)
        });
        let data_keys: BTreeSet<_> = doubtful.map(|entry| &entry.image).collect();
        data_keys.iter().for_each(|key| listing::remove_image(&mut self.objects, key));
        let keys = data_keys.iter().filter_map(|key| layout::parse_image(cluster, key)).collect();
        self.add_existing(repository, cluster, keys).await
    }

    async fn add_existing(
        &mut self,
        repository: &Repository,
        cluster: &ClusterName,
        keys: Vec<Path>,
    ) -> Result<()> {
        for object in repository.look_up_unlisted(keys).await? {
            listing::add_object(&mut self.objects, cluster, &object);
        }
        Ok(())
    }
}

/// Returns every snapshot ID that is part of a listed key.
fn named_snapshots(objects: &ClusterObjects) -> BTreeSet<SnapshotId> {
    let companions = [
        &objects.signatures,
        &objects.chunk_list,
        &objects.host_files,
        &objects.tombstones,
        &objects.tombstone_signatures,
    ];
    let mut ids: BTreeSet<_> = objects.ids.iter().copied().collect();
    ids.extend(companions.into_iter().flat_map(|listed| listed.keys().copied()));
    ids.extend(objects.images.keys().filter_map(|key| layout::parse_image_id(key)));
    ids
}

/// Returns the IDs in the staging keys that belong to none of the `named` snapshots.
fn unnamed_staging_ids(objects: &ClusterObjects, named: &BTreeSet<SnapshotId>) -> Vec<AuditId> {
    let owners: BTreeSet<_> = named.iter().map(staging_id_of).collect();
    let staged = objects.images.keys().filter_map(|key| layout::parse_staging_id(key));
    staged.filter(|staging_id| !owners.contains(staging_id)).collect()
}

fn staging_id_of(id: &SnapshotId) -> AuditId {
    AuditId::new(id.time(), id.nonce())
}
