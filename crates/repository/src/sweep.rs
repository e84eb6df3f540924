//! Deletes snapshots, and garbage-collects unreferenced objects after a grace period.
//!
//! Deleting a snapshot removes only its manifest, after the deletion has been logged. The snapshot
//! data stays until the grace period has passed, so that a running restore can finish and the
//! deletion can be undone. A tombstone, which is a copy of the manifest under `deleted/`, records
//! the time of the deletion and can restore the snapshot.
//!
//! An interruption at any point leaves only intact snapshots and unlisted snapshot data.
//!
//! Garbage collection also aborts abandoned uploads, if the storage backend can list them.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Duration, Utc};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{PruneOutcome, SweptKind, SweptObject, Unusable};
use etcdr_schemas::{ClusterName, SnapshotId};
use futures_util::StreamExt;
use object_store::path::Path;
use objects::classify_deletion;

use crate::error::{Result, StoreFault};
use crate::inventory::{
    Certainty, ClusterObjects, DeletionsByDataKey, Grace, Inventory, OrphanImage, StoredObject,
};
use crate::records::none_if_missing;
use crate::repository::Repository;
use crate::store::overlap::Work;
use crate::store::retry::with_retries;
use crate::store::unfinished::IncompleteUpload;
use crate::{layout, store};

mod objects;
mod votes;

/// The maximum number of objects that [`SweepSummary::objects`] lists individually.
pub const MAX_LISTED: usize = 1_000;

/// The result of a garbage collection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SweepSummary {
    /// The first [`MAX_LISTED`] objects that were deleted, would be deleted in a dry run, or could
    /// not be deleted.
    pub objects: Vec<SweptObject>,
    /// The count and total bytes of the objects that were deleted, or would be in a dry run.
    pub gone: (u64, u64),
    /// The count and total bytes of the snapshot data objects that are still within the grace
    /// period.
    pub waiting: (u64, u64),
    /// The time at which the grace period has ended for all of these objects.
    pub waiting_until: Option<DateTime<Utc>>,
    /// The count and total bytes of the snapshot data objects that were kept because an unreadable
    /// manifest may reference them.
    pub unsure: (u64, u64),
    /// The number of objects that the storage backend refused to delete.
    pub withheld: u64,
    /// The unusable manifests that appeared after the inventory was read.
    pub unusable: Vec<Unusable>,
}

impl SweepSummary {
    /// Merges this result with the result of a later garbage collection.
    #[must_use]
    pub fn merge(mut self, mut later: Self) -> Self {
        let remaining = MAX_LISTED.saturating_sub(self.objects.len());
        self.objects.extend(later.objects.drain(..).take(remaining));
        self.unusable.append(&mut later.unusable);
        self.gone.0 = self.gone.0.saturating_add(later.gone.0);
        self.gone.1 = self.gone.1.saturating_add(later.gone.1);

        // Only the later result describes the objects that remain.
        Self { objects: self.objects, unusable: self.unusable, gone: self.gone, ..later }
    }

    /// Adds an object to the totals and the list, unless it was already gone or is held.
    fn record_object(&mut self, object: SweptObject) {
        match object.outcome {
            None | Some(PruneOutcome::Deleted) => {
                self.gone.0 = self.gone.0.saturating_add(1);
                self.gone.1 = self.gone.1.saturating_add(object.size);
            }
            Some(PruneOutcome::Withheld) => self.withheld = self.withheld.saturating_add(1),
            Some(PruneOutcome::Gone | PruneOutcome::Held) => return,
        }

        if self.objects.len() < MAX_LISTED {
            self.objects.push(object);
        }
    }
}

/// The options for a garbage collection.
#[derive(Debug, Clone, Copy)]
pub struct SweepOptions {
    /// The current time, according to the caller's clock.
    pub now: DateTime<Utc>,
    /// The grace period: the minimum age at which an unreferenced object is deleted.
    pub age: Duration,
    /// Whether to only report what would be deleted.
    pub dry_run: bool,
}

impl SweepOptions {
    const fn grace_period(self) -> Grace {
        Grace { now: self.now, age: self.age }
    }
}

impl Repository {
    /// Deletes the unreferenced objects that are older than the grace period.
    ///
    /// These are snapshot data, chunk checksums, host files, signatures, lock records, deletion log
    /// pages, tombstones and incomplete uploads. The cluster is listed again first, which protects
    /// the objects of newly written manifests, and [`Inventory::add_unlisted`] completes that
    /// listing. An object that the storage backend refuses to delete is counted and skipped.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`] if the storage backend fails. Only unneeded objects have
    /// been deleted by then.
    pub async fn sweep(
        &self,
        cluster: &ClusterName,
        inventory: &Inventory,
        options: SweepOptions,
    ) -> Result<SweepSummary> {
        let mut fresh = if options.dry_run {
            inventory.clone()
        } else {
            self.require_info()?;
            let mut fresh = inventory.read_again(self, cluster).await?;
            fresh.add_unlisted(self, cluster, |_, _| ()).await?;
            fresh
        };
        let mut swept = SweepSummary {
            unusable: fresh.unusable.iter().skip(inventory.unusable.len()).cloned().collect(),
            ..SweepSummary::default()
        };

        let grace = options.grace_period();
        let deletions = self.match_data_to_tombstones(cluster, &fresh).await?;
        let mut orphans = plan_orphan_deletion(cluster, &fresh, &deletions, grace);
        // A full repository gets no new object whose time could end the grace period.
        if !options.dry_run && orphans.first_expiry.is_some_and(|expiry| expiry <= options.now) {
            let now = store::current_time(&self.store, &self.location, &self.retry_policy).await;
            fresh.objects.newest = fresh.objects.newest.max(now);
            orphans = plan_orphan_deletion(cluster, &fresh, &deletions, grace);
        }
        swept.waiting = orphans.within_grace_period;
        swept.waiting_until = orphans.waiting_until;
        swept.unsure = orphans.possibly_referenced;
        let kept_images =
            self.delete_garbage(cluster, orphans.snapshot_data, options, &mut swept).await?;

        // Delete tombstones after their snapshot data, whose grace period they determine.
        let kept_images: BTreeSet<&str> = kept_images.iter().map(Path::as_ref).collect();
        let tombstones = plan_tombstone_deletion(cluster, &fresh, &deletions, &kept_images, grace);
        self.delete_garbage(cluster, orphans.sidecar_objects, options, &mut swept).await?;
        let expired_tombstones: BTreeSet<Path> =
            tombstones.iter().map(|item| item.key.clone()).collect();
        let kept_tombstones = self.delete_garbage(cluster, tombstones, options, &mut swept).await?;
        let has_tombstone = |id: &SnapshotId| {
            let key = layout::tombstone(cluster, id);
            !expired_tombstones.contains(&key) || kept_tombstones.contains(&key)
        };

        let claims = self.find_expired_lock_records(cluster, &fresh.objects, grace).await?;
        self.delete_garbage(cluster, claims, options, &mut swept).await?;
        self.delete_old_votes(cluster, &fresh.objects, options, &mut swept).await?;
        self.compact_deletion_log(cluster, &fresh, has_tombstone, options, &mut swept).await?;
        self.abort_stale_uploads(cluster, &fresh.objects, options, &mut swept).await?;
        Ok(swept)
    }

    /// Runs only the step of [`Repository::sweep`] that keeps the deletion log short.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`] if the storage backend fails.
    pub async fn sweep_deletion_log(
        &self,
        cluster: &ClusterName,
        inventory: &Inventory,
        options: SweepOptions,
    ) -> Result<()> {
        let mut swept = SweepSummary::default();
        self.compact_deletion_log(cluster, inventory, |_| true, options, &mut swept).await
    }

    /// Deletes `items`, and records each outcome in `swept`. Returns the keys of the objects that
    /// were held or could not be deleted.
    async fn delete_garbage(
        &self,
        cluster: &ClusterName,
        items: Vec<GarbageObject>,
        options: SweepOptions,
        swept: &mut SweepSummary,
    ) -> Result<Vec<Path>> {
        let deletions = items.into_iter().map(|item| async move {
            let outcome = if options.dry_run {
                None
            } else {
                Some(self.delete_if_unreferenced(cluster, &item).await?)
            };
            Ok::<_, crate::Error>((item, outcome))
        });
        let (erased, result) = self.overlap(Work::Deletion).complete(deletions).await;
        result?;

        let mut kept = Vec::new();
        for (item, outcome) in erased {
            swept.record_object(SweptObject {
                key: item.key.to_string(),
                kind: item.kind,
                size: item.size,
                outcome,
            });
            if matches!(outcome, Some(PruneOutcome::Withheld | PruneOutcome::Held)) {
                kept.push(item.key);
            }
        }
        Ok(kept)
    }

    /// Deletes one object, unless its snapshot has a manifest that the listing lacks.
    async fn delete_if_unreferenced(
        &self,
        cluster: &ClusterName,
        item: &GarbageObject,
    ) -> Result<PruneOutcome> {
        if self.is_staged_data_in_use(cluster, &item.key).await? {
            return Ok(PruneOutcome::Held);
        }

        let snapshot_id = match item.kind {
            SweptKind::Image => layout::parse_image_id(item.key.as_ref()),
            SweptKind::ChunkList => layout::parse_chunks(cluster, &item.key),
            SweptKind::Files => layout::parse_host_files(cluster, &item.key),
            SweptKind::Signature => layout::parse_signature(cluster, &item.key),
            _ => None,
        };
        match snapshot_id {
            Some(id) if self.has_manifest(cluster, &id).await? => Ok(PruneOutcome::Held),
            _ if item.kind == SweptKind::Image => self.delete_and_verify_gone(&item.key).await,
            _ => self.try_delete_object(&item.key).await,
        }
    }

    /// Returns `true` if `key` is a staging key to which a manifest may refer.
    async fn is_staged_data_in_use(&self, cluster: &ClusterName, key: &Path) -> Result<bool> {
        let Some(staging_id) = layout::parse_staging_id(key.as_ref()) else { return Ok(false) };
        let Some(id) = self.find_staged_snapshot(cluster, staging_id).await? else {
            return Ok(false);
        };

        // A save can copy its data to the final key, and then fail to delete the original.
        let bytes = none_if_missing(self.read_manifest_bytes(cluster, &id).await)?;
        let manifest = bytes.and_then(|bytes| Manifest::from_json(&bytes).ok());
        Ok(manifest.is_none_or(|manifest| manifest.image.key == key.as_ref()))
    }
}

// Pure functions that plan which objects to delete, and in which order.

/// An object that garbage collection plans to delete.
#[derive(Debug, Clone, PartialEq, Eq)]
struct GarbageObject {
    key: Path,
    kind: SweptKind,
    size: u64,
}

/// The orphaned objects to delete, and the totals for the snapshot data that must stay for now.
#[derive(Debug, Default, PartialEq, Eq)]
struct OrphanDeletionPlan {
    /// The snapshot data to delete.
    snapshot_data: Vec<GarbageObject>,
    /// The signatures, chunk checksums and host files to delete.
    sidecar_objects: Vec<GarbageObject>,
    /// The count and total bytes of the snapshot data within the grace period.
    within_grace_period: (u64, u64),
    /// The earliest and the latest end of the grace period of that data.
    first_expiry: Option<DateTime<Utc>>,
    waiting_until: Option<DateTime<Utc>>,
    /// The count and total bytes of the snapshot data that an unreadable manifest may reference.
    possibly_referenced: (u64, u64),
}

/// Plans the deletion of the objects that no manifest references.
fn plan_orphan_deletion(
    cluster: &ClusterName,
    inventory: &Inventory,
    deletions: &DeletionsByDataKey,
    grace: Grace,
) -> OrphanDeletionPlan {
    let orphans = inventory.find_orphaned_objects(deletions, grace);
    let mut plan = OrphanDeletionPlan::default();
    let add_to_totals = |totals: &mut (u64, u64), size: u64| {
        *totals = (totals.0.saturating_add(1), totals.1.saturating_add(size));
    };

    for OrphanImage { key, size, snapshot, old, certainty } in orphans.images {
        let Some(path) = layout::parse_image(cluster, &key) else { continue };
        match (certainty, old) {
            // An unreadable manifest may reference this object.
            (Certainty::Likely | Certainty::Unknown, _) => {
                add_to_totals(&mut plan.possibly_referenced, size);
            }
            (Certainty::Certain, false) => {
                add_to_totals(&mut plan.within_grace_period, size);
                let written_at = inventory.objects.images.get(&key).map(|stored| stored.modified);
                let since = written_at.max(deletions.get(&key).map(|(_, deleted_at)| *deleted_at));
                let expiry = since.and_then(|since| since.checked_add_signed(grace.age));
                plan.first_expiry = plan.first_expiry.into_iter().chain(expiry).min();
                plan.waiting_until = plan.waiting_until.max(expiry);
            }
            (Certainty::Certain, true) => {
                let is_partial_upload = snapshot.is_none() && layout::is_staging(&key);
                let kind = if is_partial_upload { SweptKind::Part } else { SweptKind::Image };
                plan.snapshot_data.push(GarbageObject { key: path, kind, size });
            }
        }
    }

    let item = |key, kind, stored: StoredObject| GarbageObject { key, kind, size: stored.size };
    for (id, stored) in orphans.signatures {
        plan.sidecar_objects.push(item(
            layout::signature(cluster, &id),
            SweptKind::Signature,
            stored,
        ));
    }
    for (id, stored) in orphans.chunk_list {
        plan.sidecar_objects.push(item(
            layout::chunk_list(cluster, &id),
            SweptKind::ChunkList,
            stored,
        ));
    }
    for (id, stored) in orphans.host_files {
        plan.sidecar_objects.push(item(layout::host_files(cluster, &id), SweptKind::Files, stored));
    }
    plan
}

/// Plans the deletion of expired tombstones and their signatures. A tombstone is no longer needed
/// once its snapshot data is gone, or if its manifest was never deleted.
fn plan_tombstone_deletion(
    cluster: &ClusterName,
    inventory: &Inventory,
    deletions: &DeletionsByDataKey,
    kept_images: &BTreeSet<&str>,
    grace: Grace,
) -> Vec<GarbageObject> {
    // Snapshot data past its grace period has just been deleted, unless it is in `kept_images`.
    let image_remains = |key: &str, deleted_at: DateTime<Utc>| {
        inventory.incomplete
            || kept_images.contains(key)
            || !grace.passed(&inventory.objects, deleted_at)
    };
    let still_needed: BTreeSet<SnapshotId> = deletions
        .iter()
        .filter(|(key, (_, deleted_at))| image_remains(key, *deleted_at))
        .map(|(_, (id, _))| *id)
        .collect();

    let objects = &inventory.objects;
    let is_expired = |id: &SnapshotId, stored: &StoredObject| {
        grace.passed(objects, stored.modified) && !still_needed.contains(id)
    };
    let item = |key, stored: &StoredObject| GarbageObject {
        key,
        kind: SweptKind::Tombstone,
        size: stored.size,
    };

    let mut items = Vec::new();
    for (id, stored) in objects.tombstones.iter().filter(|(id, stored)| is_expired(id, stored)) {
        if let Some(signature) = objects.tombstone_signatures.get(id) {
            items.push(item(layout::tombstone_signature(cluster, id), signature));
        }
        items.push(item(layout::tombstone(cluster, id), stored));
    }

    let orphaned_signatures = objects.tombstone_signatures.iter().filter(|(id, stored)| {
        !objects.tombstones.contains_key(id) && grace.passed(objects, stored.modified)
    });
    items.extend(
        orphaned_signatures
            .map(|(id, stored)| item(layout::tombstone_signature(cluster, id), stored)),
    );
    items
}

// Expired lock records.

/// The maximum number of lock records that one garbage collection deletes. The next one deletes the
/// rest.
const MAX_LOCK_DELETIONS_PER_GC: usize = 100_000;

/// The maximum number of schedules whose latest run is tracked, far more than any real cluster has.
const MAX_TRACKED_SCHEDULES: usize = 10_000;

impl Repository {
    /// Returns the lock records that are older than the grace period. The records of each
    /// schedule's latest run are always kept, because they show that the run took place.
    async fn find_expired_lock_records(
        &self,
        cluster: &ClusterName,
        objects: &ClusterObjects,
        grace: Grace,
    ) -> Result<Vec<GarbageObject>> {
        let (expired, latest_runs) = with_retries(&self.retry_policy, || {
            self.list_old_lock_records(cluster, objects, grace)
        })
        .await?;

        let is_latest_run = |item: &GarbageObject| {
            layout::parse_claim(cluster, &item.key).is_none_or(|(schedule, tick)| {
                latest_runs.get(schedule).is_none_or(|latest| tick >= *latest)
            })
        };
        Ok(expired.into_iter().filter(|item| !is_latest_run(item)).collect())
    }

    /// Lists the lock records that are older than the grace period, and the time of each schedule's
    /// latest run.
    async fn list_old_lock_records(
        &self,
        cluster: &ClusterName,
        objects: &ClusterObjects,
        grace: Grace,
    ) -> Result<(Vec<GarbageObject>, BTreeMap<String, DateTime<Utc>>)> {
        let prefix = layout::all_claims(cluster);
        let mut entries = self.list_prefix(&prefix);

        let mut expired = Vec::new();
        let mut latest_runs = BTreeMap::new();
        while let Some(entry) = entries.next().await {
            let entry = entry?;
            let Some((schedule, tick)) = layout::parse_claim(cluster, &entry.location) else {
                continue;
            };

            let has_capacity = latest_runs.len() < MAX_TRACKED_SCHEDULES;
            if let Some(latest) = latest_runs.get_mut(schedule) {
                *latest = tick.max(*latest);
            } else if has_capacity {
                latest_runs.insert(schedule.to_owned(), tick);
            }

            if grace.passed(objects, entry.last_modified)
                && expired.len() < MAX_LOCK_DELETIONS_PER_GC
            {
                expired.push(GarbageObject {
                    key: entry.location,
                    kind: SweptKind::Claim,
                    size: entry.size,
                });
            }
        }
        Ok((expired, latest_runs))
    }
}

// Abandoned uploads.

impl Repository {
    /// Aborts incomplete uploads that are older than the grace period. If the storage backend
    /// cannot list uploads, only logs a warning, because a bucket lifecycle rule can remove them
    /// instead.
    async fn abort_stale_uploads(
        &self,
        cluster: &ClusterName,
        objects: &ClusterObjects,
        options: SweepOptions,
        swept: &mut SweepSummary,
    ) -> Result<()> {
        let grace = options.grace_period();
        let listed =
            with_retries(&self.retry_policy, || self.incomplete_uploads.list(cluster)).await;
        let uploads = match listed {
            Err(error) if is_upload_listing_unavailable(&error) => {
                tracing::warn!(
                    %error,
                    "cannot list incomplete multipart uploads; use a bucket lifecycle rule to \
                     abort them"
                );
                return Ok(());
            }
            uploads => uploads?,
        };

        for upload in uploads.into_iter().filter(|upload| grace.passed(objects, upload.started_at))
        {
            let outcome = if options.dry_run {
                None
            } else {
                Some(self.abort_upload(cluster, &upload).await?)
            };
            swept.record_object(SweptObject {
                key: upload.key.to_string(),
                kind: SweptKind::Part,
                size: upload.size,
                outcome,
            });
        }
        Ok(())
    }

    async fn abort_upload(
        &self,
        cluster: &ClusterName,
        upload: &IncompleteUpload,
    ) -> Result<PruneOutcome> {
        let aborted = with_retries(&self.retry_policy, || self.incomplete_uploads.abort(upload));
        let outcome = classify_deletion(aborted.await)?;
        if outcome != PruneOutcome::Gone {
            return Ok(outcome);
        }

        // An endpoint that cannot abort uploads may also respond with "not found".
        let left = with_retries(&self.retry_policy, || self.incomplete_uploads.list(cluster));
        let is_left = left.await?.iter().any(|it| it.key == upload.key && it.id == upload.id);
        Ok(if is_left { PruneOutcome::Withheld } else { PruneOutcome::Gone })
    }
}

/// Returns `true` if the error shows that listing uploads is forbidden or unsupported.
fn is_upload_listing_unavailable(error: &crate::Error) -> bool {
    error.store_fault().is_some_and(|fault| {
        fault.is_denied() || matches!(fault, StoreFault::Unsupported | StoreFault::Missing)
    })
}
