//! Lists all objects and manifests of a cluster, for audits, retention and garbage collection.
//!
//! Unlike [`crate::catalog`], which finds usable snapshots, the inventory omits and rejects
//! nothing. An audit must report unusable objects, and garbage collection must leave them alone.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Duration, Utc};
use etcdr_schemas::lineage::State;
use etcdr_schemas::manifest::{ImageKind, MAX_MANIFEST_BYTES, Manifest};
use etcdr_schemas::report::Unusable;
use etcdr_schemas::{AuditId, ClusterName, Diagnose as _, SnapshotId};
use futures_util::StreamExt;

use crate::error::{Error, Result};
use crate::layout;
use crate::lineages::SnapshotStates;
use crate::newest::{self, Candidate, LineagePlace, VerificationStatus};
use crate::repository::Repository;
use crate::store::overlap::Work;

mod listing;
mod omitted;
mod reencrypted;

pub use listing::{
    ClusterObjects, ExaminedManifest, ImageBytes, ListingScope, MAX_OBJECTS, MAX_UNKNOWN_KEYS,
    ManifestEntry, StoredObject,
};

/// All objects under a cluster's prefix, with a summary of each manifest. Uses about 1 KiB per
/// snapshot.
#[derive(Debug, Clone, Default)]
pub struct Inventory {
    /// The objects found by listing the cluster's prefix.
    pub objects: ClusterObjects,
    /// The summaries of the readable manifests.
    pub entries: BTreeMap<SnapshotId, ManifestEntry>,
    /// The evidence about the lineages in the trusted manifests.
    pub states: SnapshotStates,
    /// The unusable manifests, each with the reason.
    pub unusable: Vec<Unusable>,
    /// Whether any manifest could not be read or parsed. Such a manifest may reference any snapshot
    /// data, so no data counts as orphaned.
    pub incomplete: bool,
    /// Whether a storage error, rather than invalid contents, prevented reading a manifest.
    pub unread: bool,
}

impl Inventory {
    /// Lists the objects of a cluster that are in `scope`, and reads all its manifests.
    ///
    /// Calls `on_manifest` with each manifest or its read error, newest first. Manifests that
    /// disappear after the listing are skipped.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`] or [`crate::Error::TooManySnapshots`] if the listing fails.
    /// An unusable manifest is not an error.
    pub async fn read(
        repository: &Repository,
        cluster: &ClusterName,
        scope: ListingScope,
        on_manifest: impl FnMut(&SnapshotId, &Result<ExaminedManifest>),
    ) -> Result<Self> {
        let objects = repository.list_objects(cluster, scope).await?;
        let ids = objects.ids.clone();
        let mut inventory = Self { objects, ..Self::default() };
        inventory.read_manifests(repository, cluster, &ids, on_manifest).await;
        Ok(inventory)
    }

    /// Returns an up-to-date inventory. Only new manifests are read, because manifests never
    /// change.
    ///
    /// # Errors
    /// Returns the same errors as [`Inventory::read`].
    pub async fn read_again(&self, repository: &Repository, cluster: &ClusterName) -> Result<Self> {
        let objects = repository.list_objects(cluster, ListingScope::WithoutArchive).await?;
        let current_ids: BTreeSet<_> = objects.ids.iter().copied().collect();
        let previous_ids: BTreeSet<_> = self.objects.ids.iter().copied().collect();
        let new_ids: Vec<_> = current_ids.difference(&previous_ids).copied().collect();

        let entries = self.entries.iter().filter(|(id, _)| current_ids.contains(id));
        let mut fresh = Self {
            objects,
            entries: entries.map(|(id, entry)| (*id, entry.clone())).collect(),
            states: self.states.clone(),
            unusable: self.unusable.clone(),
            incomplete: self.incomplete,
            unread: self.unread,
        };
        fresh.read_manifests(repository, cluster, &new_ids, |_, _| ()).await;
        Ok(fresh)
    }

    async fn read_manifests(
        &mut self,
        repository: &Repository,
        cluster: &ClusterName,
        ids: &[SnapshotId],
        mut on_manifest: impl FnMut(&SnapshotId, &Result<ExaminedManifest>),
    ) {
        let stamps = self.objects.shown.clone();
        let reads = ids.iter().map(|&id| {
            let stamps = stamps.get(&id).copied().unwrap_or_default();
            async move { (id, repository.examine(cluster, &id, stamps).await) }
        });
        let mut examined = repository.overlap(Work::Request).run(reads);

        while let Some((id, examined)) = examined.next().await {
            let Some(examined) = examined.transpose() else { continue };
            on_manifest(&id, &examined);
            let summary = listing::summarize_manifest(cluster, &id, &examined);
            if let Ok(ExaminedManifest { manifest: Ok(manifest), .. }) = &examined
                && summary.entry.as_ref().is_some_and(|entry| entry.trusted)
            {
                self.states.insert(manifest);
            }
            self.incomplete |= summary.has_unknown_references;
            self.unread |= summary.read_failed;
            self.entries.extend(summary.entry.map(|entry| (id, entry)));
            self.unusable.extend(summary.unusable_reason);
        }
    }

    /// Returns the trusted snapshots, newest first. `proofs` contains the results of earlier
    /// audits.
    #[must_use]
    pub fn candidates(
        &self,
        proofs: &BTreeMap<SnapshotId, VerificationStatus>,
        now: DateTime<Utc>,
    ) -> Vec<Candidate> {
        let trusted = self.entries.iter().filter(|(_, entry)| entry.trusted);
        let mut candidates: Vec<_> = trusted
            .map(|(id, entry)| {
                let stored_size = self.objects.images.get(&entry.image).map(|image| image.size);
                let proof = match proofs.get(id).copied() {
                    Some(VerificationStatus::Damaged) => VerificationStatus::Damaged,
                    // Snapshot data that is missing or has the wrong size cannot be restored.
                    _ if stored_size != Some(entry.stored_size) => VerificationStatus::Damaged,
                    // An audit only shows that the stored bytes are unchanged. The data of a
                    // suspect snapshot may have been wrong from the start.
                    _ if entry.suspect => VerificationStatus::Suspect,
                    Some(VerificationStatus::Audited) => VerificationStatus::Audited,
                    _ => VerificationStatus::ReadBack,
                };
                Candidate {
                    id: *id,
                    taken: entry.snapshot_time(id, self.objects.stored_at.get(id).copied(), now),
                    cluster_id: entry.cluster_id,
                    imported: entry.kind == ImageKind::Imported,
                    stored_size: entry.stored_size,
                    proof,
                    lineage: self.states.get(id).and_then(State::record).map(LineagePlace::from),
                }
            })
            .collect();
        newest::sort(&mut candidates);
        candidates
    }
}

impl Repository {
    /// Reads the inventory of a cluster, without its change archive.
    ///
    /// # Errors
    /// Returns the same errors as [`Inventory::read`].
    pub async fn inventory(&self, cluster: &ClusterName) -> Result<Inventory> {
        Inventory::read(self, cluster, ListingScope::WithoutArchive, |_, _| ()).await
    }
}

// The grace period for objects without a manifest.
//
// Until its last step, a running save has snapshot data but no manifest, just like an orphan. Only
// the age distinguishes the two, so ages are computed conservatively.

/// The grace period during which an unreferenced object must not be deleted.
#[derive(Debug, Clone, Copy)]
pub struct Grace {
    /// The current time, according to the caller's clock.
    pub now: DateTime<Utc>,
    /// The length of the grace period.
    pub age: Duration,
}

impl Grace {
    /// Returns `true` if the grace period has passed for an object that was written at `modified`.
    ///
    /// The age is measured up to `now` or the time of the newest listed object, whichever is
    /// earlier. A local clock that jumps ahead therefore cannot make objects expire.
    #[must_use]
    pub fn passed(self, objects: &ClusterObjects, modified: DateTime<Utc>) -> bool {
        let reference_time = objects.newest.unwrap_or(self.now).min(self.now);
        // An object that was written after `now` has a negative age, which counts as zero.
        reference_time.signed_duration_since(modified).max(Duration::zero()) >= self.age
    }
}

// Detection of orphaned objects. These functions are pure, and both audits and garbage collection
// use them.

/// The objects that no manifest references.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Orphans {
    /// All unreferenced snapshot data, regardless of its age.
    pub images: Vec<OrphanImage>,
    /// The signatures without a manifest whose grace period has passed.
    pub signatures: Vec<(SnapshotId, StoredObject)>,
    /// The chunk checksum lists without a manifest whose grace period has passed, both since they
    /// were written and since their snapshot was deleted.
    pub chunk_list: Vec<(SnapshotId, StoredObject)>,
    /// The host file tarballs without a manifest, under the same conditions as `pieces`.
    pub host_files: Vec<(SnapshotId, StoredObject)>,
}

/// A snapshot data object that no manifest references.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrphanImage {
    /// The object key.
    pub key: Box<str>,
    /// The size of the object, in bytes.
    pub size: u64,
    /// The snapshot that the data belonged to, according to its key or a tombstone. `None` for data
    /// under a staging key without a tombstone.
    pub snapshot: Option<SnapshotId>,
    /// Whether the grace period has passed since the data was written and its manifest was deleted.
    pub old: bool,
    /// The confidence that no manifest references the data.
    pub certainty: Certainty,
}

/// The confidence that snapshot data is orphaned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Certainty {
    /// All manifests were read and parsed.
    Certain,
    /// The manifest of another snapshot was read but is invalid.
    Likely,
    /// The data's own manifest is invalid, or a storage error prevented reading a manifest.
    Unknown,
}

impl Inventory {
    /// Returns the objects that no manifest references. Snapshot data is matched to deleted
    /// snapshots by its key alone, without reading tombstones.
    #[must_use]
    pub fn orphans(&self, grace: Grace) -> Orphans {
        self.find_orphaned_objects(&self.deletions_by_key(), grace)
    }

    /// Returns the objects that no manifest references, using the deletion times in `deletions`.
    pub(crate) fn find_orphaned_objects(
        &self,
        deletions: &DeletionsByDataKey,
        grace: Grace,
    ) -> Orphans {
        let listed_ids: BTreeSet<&SnapshotId> = self.objects.ids.iter().collect();
        let referenced_keys: BTreeSet<&str> =
            self.entries.values().map(|entry| entry.image.as_ref()).collect();

        let describe_orphan = |key: &str, stored: &StoredObject| {
            let deletion = deletions.get(key);
            let since = deletion
                .map_or(stored.modified, |(_, deleted_at)| stored.modified.max(*deleted_at));
            let snapshot = deletion.map(|(id, _)| *id).or_else(|| layout::parse_image_id(key));

            // A listed manifest may have been missing when it was read. Either it was deleted in
            // the meantime, or the backend was inconsistent. The next garbage collection decides.
            let is_unread = |id| listed_ids.contains(&id) && !self.entries.contains_key(&id);
            let staging_id = layout::parse_staging_id(key);
            let has_unread_manifest = snapshot.is_some_and(is_unread)
                || staging_id.is_some_and(|staging_id| {
                    let is_owner =
                        |id: &SnapshotId| AuditId::new(id.time(), id.nonce()) == staging_id;
                    self.objects.ids.iter().any(|id| is_owner(id) && is_unread(*id))
                });

            let certainty = if !self.incomplete {
                Certainty::Certain
            } else if self.unread || snapshot.is_some_and(is_unread) {
                Certainty::Unknown
            } else {
                Certainty::Likely
            };
            let old = !has_unread_manifest && grace.passed(&self.objects, since);
            OrphanImage { key: key.into(), size: stored.size, snapshot, old, certainty }
        };
        let unreferenced =
            self.objects.images.iter().filter(|(key, _)| !referenced_keys.contains(key.as_ref()));

        let is_expired = |id: &SnapshotId, since: DateTime<Utc>| {
            !listed_ids.contains(id) && grace.passed(&self.objects, since)
        };
        let signatures = self.objects.signatures.iter();
        let signatures = signatures.filter(|(id, stored)| is_expired(id, stored.modified));

        // A deletion can be undone during its grace period, so these objects must stay until then.
        let deleted_at = |id: &SnapshotId| Some(self.objects.tombstones.get(id)?.modified);
        let expired_companions = |objects: &BTreeMap<SnapshotId, StoredObject>| {
            let expired = objects.iter().filter(|(id, stored)| {
                let since =
                    deleted_at(id).map_or(stored.modified, |time| time.max(stored.modified));
                is_expired(id, since)
            });
            expired.map(|(id, stored)| (*id, *stored)).collect()
        };

        Orphans {
            images: unreferenced.map(|(key, stored)| describe_orphan(key, stored)).collect(),
            signatures: signatures.map(|(id, stored)| (*id, *stored)).collect(),
            chunk_list: expired_companions(&self.objects.chunk_list),
            host_files: expired_companions(&self.objects.host_files),
        }
    }
}

// Matching of snapshot data to tombstones.

/// A map from the key of snapshot data to its deleted snapshot and the time of deletion, according
/// to the storage backend's clock.
pub(crate) type DeletionsByDataKey = BTreeMap<Box<str>, (SnapshotId, DateTime<Utc>)>;

impl Inventory {
    /// Matches snapshot data to tombstones by the snapshot ID in its key. This misses data that is
    /// still under its staging key.
    pub(crate) fn deletions_by_key(&self) -> DeletionsByDataKey {
        let deletions = self.objects.images.keys().filter_map(|key| {
            let id = layout::parse_image_id(key)?;
            let stored = self.objects.tombstones.get(&id)?;
            Some((key.clone(), (id, stored.modified)))
        });
        deletions.collect()
    }
}

impl Repository {
    /// Like [`Inventory::orphans`], but also recognizes a deleted snapshot's data under a staging
    /// key, where it stays on backends that cannot rename objects.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the storage backend fails.
    pub async fn orphans(
        &self,
        cluster: &ClusterName,
        inventory: &Inventory,
        grace: Grace,
    ) -> Result<Orphans> {
        let deletions = self.match_data_to_tombstones(cluster, inventory).await?;
        Ok(inventory.find_orphaned_objects(&deletions, grace))
    }

    /// Matches all snapshot data to tombstones. If any data is under a staging key, the tombstones
    /// are read, because only they link that key to a snapshot.
    pub(crate) async fn match_data_to_tombstones(
        &self,
        cluster: &ClusterName,
        inventory: &Inventory,
    ) -> Result<DeletionsByDataKey> {
        let images = &inventory.objects.images;
        let tombstones = &inventory.objects.tombstones;
        let mut deletions = inventory.deletions_by_key();
        if !images.keys().any(|key| layout::is_staging(key)) {
            return Ok(deletions);
        }

        let matched: BTreeSet<SnapshotId> = deletions.values().map(|(id, _)| *id).collect();
        let unmatched = tombstones.iter().filter(|(id, _)| !matched.contains(id));
        let unmatched: Vec<_> = unmatched.map(|(id, stored)| (*id, stored.modified)).collect();
        let reads = unmatched.into_iter().map(|(id, modified)| async move {
            let key = self.read_tombstone_data_key(cluster, &id).await?;
            Ok::<_, Error>(key.map(|key| (key, (id, modified))))
        });
        let mut reads = self.overlap(Work::Request).run(reads);

        while let Some(result) = reads.next().await {
            deletions.extend(result?.filter(|(key, _)| images.contains_key(key)));
        }
        Ok(deletions)
    }

    /// Returns the snapshot data key from a snapshot's tombstone, or `None` if the tombstone is
    /// invalid or permanently unreadable.
    async fn read_tombstone_data_key(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
    ) -> Result<Option<Box<str>>> {
        let key = layout::tombstone(cluster, id);
        let read = self.read_small_object(&key, MAX_MANIFEST_BYTES);
        match read.await {
            Ok(bytes) => {
                Ok(Manifest::from_json(&bytes).ok().map(|manifest| manifest.image.key.into()))
            }
            Err(error) if !error.is_permanent() => Err(error),
            Err(_) => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use chrono::Duration;
    use etcdr_schemas::Revision;

    use super::{ClusterObjects, *};

    /// The manifest appears in the listing, but the storage backend reports it as missing when it
    /// is read.
    #[test]
    fn image_of_a_listed_but_missing_manifest_does_not_expire() {
        let time = DateTime::UNIX_EPOCH;
        let id = SnapshotId::new(time, Revision(1), 7);
        let stored = StoredObject { size: 1, modified: time };
        for key in [format!("c/images/{id}.db"), "c/images/19700101T000000Z-00000007.part".into()] {
            for (ids, old) in [(vec![id], false), (Vec::new(), true)] {
                let images = [(key.as_str().into(), stored)].into();
                let newest = Some(time + Duration::days(9));
                let objects = ClusterObjects { ids, images, newest, ..ClusterObjects::default() };
                let inventory = Inventory { objects, ..Inventory::default() };
                let grace = Grace { now: time + Duration::days(9), age: Duration::days(1) };
                let orphans = inventory.orphans(grace).images;
                assert_eq!(
                    orphans.iter().map(|orphan| orphan.old).collect::<Vec<_>>(),
                    [old],
                    "{key}"
                );
            }
        }
    }
}
