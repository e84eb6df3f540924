//! Deletes individual snapshots and objects, and compacts the deletion log.
//!
//! If the storage backend refuses to delete an object, that is an outcome rather than an error.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use bytes::Bytes;
use chrono::{DateTime, Duration, Utc};
use etcdr_schemas::ledger::{LedgerEntry, MAX_ENTRIES};
use etcdr_schemas::manifest::ImageKind;
use etcdr_schemas::report::{PruneOutcome, SweptKind};
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{ClusterName, Sha256Digest, SnapshotId};
use object_store::path::Path;

use super::{GarbageObject, SweepOptions, SweepSummary};
use crate::error::{Error, Result, StoreFault};
use crate::inventory::{Inventory, StoredObject};
use crate::layout;
use crate::ledger::{DeletionLogPageRead, DeletionLogPageSummary, RecordedDeletions};
use crate::repository::Repository;
use crate::sign::MAX_MINISIGN_FILE_BYTES;

impl Repository {
    /// Deletes a snapshot by copying its manifest and signature to a tombstone under `deleted/`,
    /// and then deleting the manifest and the signature. The snapshot data stays until
    /// [`Repository::sweep`] collects it.
    ///
    /// A held snapshot is kept unless `ignore_holds` is set. The outcome is
    /// [`PruneOutcome::Withheld`] if the deletion is not in `recorded` (see
    /// [`Repository::record_pruned`]), or if the storage backend refuses to write the tombstone or
    /// to delete the manifest.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the storage backend fails. The snapshot is then either intact or
    /// no longer listed. Returns [`Error::Damaged`] if the manifest is too large to read.
    pub async fn delete_snapshot(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        recorded: &RecordedDeletions,
        now: DateTime<Utc>,
        ignore_holds: bool,
    ) -> Result<PruneOutcome> {
        let hold = self.hold_of(cluster, id, now).await?;
        if !ignore_holds && hold.as_ref().is_some_and(|hold| hold.hold_description().is_some()) {
            return Ok(PruneOutcome::Held);
        }

        let bytes = match self.read_manifest_bytes(cluster, id).await {
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => {
                return Ok(PruneOutcome::Gone);
            }
            other => other?,
        };
        if !recorded.contains(id, &bytes)
            || !self.write_tombstone(cluster, id, bytes.clone()).await?
        {
            return Ok(PruneOutcome::Withheld);
        }

        if self.delete_and_verify_gone(&layout::manifest(cluster, id)).await?
            == PruneOutcome::Withheld
        {
            // The snapshot still exists, so it must not have a tombstone.
            self.try_delete_object(&layout::tombstone_signature(cluster, id)).await?;
            self.try_delete_object(&layout::tombstone(cluster, id)).await?;
            return Ok(PruneOutcome::Withheld);
        }

        // Check for a hold that was placed in the meantime. The writer of a hold checks afterward
        // that the snapshot still exists, so one of the two sides detects the race.
        let new_hold = if ignore_holds { None } else { self.hold_of(cluster, id, now).await? };
        if new_hold.is_some_and(|hold| hold.hold_description().is_some()) {
            self.create_object(&layout::manifest(cluster, id), &bytes).await?;
            self.try_delete_object(&layout::tombstone_signature(cluster, id)).await?;
            self.try_delete_object(&layout::tombstone(cluster, id)).await?;
            return Ok(PruneOutcome::Held);
        }

        self.try_delete_object(&layout::signature(cluster, id)).await?;
        if hold.is_some() {
            for part in self.list_owner_objects(cluster, id).await? {
                self.try_delete_object(&part).await?;
            }
            self.try_delete_object(&layout::hold(cluster, id)).await?;
        }
        Ok(PruneOutcome::Deleted)
    }

    /// Deletes the data of a snapshot whose deletion cannot be logged for lack of space, unless the
    /// snapshot is held or shares its data. It stays listed until [`Repository::delete_snapshot`].
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the storage backend fails.
    pub async fn delete_snapshot_data(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        inventory: &Inventory,
        now: DateTime<Utc>,
    ) -> Result<()> {
        let Some(entry) = inventory.entries.get(id) else { return Ok(()) };
        let users = inventory.entries.values().filter(|other| other.image == entry.image).count();
        let hold = self.hold_of(cluster, id, now).await?;
        let is_held = hold.is_some_and(|hold| hold.hold_description().is_some());

        if let Some(key) = layout::parse_image(cluster, &entry.image)
            && users == 1
            && !is_held
        {
            self.delete_and_verify_gone(&key).await?;
        }
        Ok(())
    }

    /// Copies the manifest and its signature to `deleted/`. Returns `false` if the storage backend
    /// refuses the write.
    async fn write_tombstone(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        manifest: Bytes,
    ) -> Result<bool> {
        let key = layout::signature(cluster, id);
        let read = self.read_small_object(&key, MAX_MINISIGN_FILE_BYTES).await;
        let signature = match read {
            Ok(signature) => Some(signature),
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => None,
            // The object is too large to be a valid signature.
            Err(Error::Damaged { .. }) => None,
            Err(error) => return Err(error),
        };

        // Write the manifest last. Its modification time marks the deletion, and a signature alone
        // has no effect.
        if let Some(signature) = signature
            && !self
                .try_overwrite_object(&layout::tombstone_signature(cluster, id), signature)
                .await?
        {
            return Ok(false);
        }
        self.try_overwrite_object(&layout::tombstone(cluster, id), manifest).await
    }

    /// Overwrites an object, which also updates its modification time. Returns `false` if the
    /// storage backend refuses the write.
    async fn try_overwrite_object(&self, key: &Path, bytes: Bytes) -> Result<bool> {
        match self.put_object(key, &bytes).await {
            Ok(_) => Ok(true),
            Err(error) if is_refused_by_backend(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Deletes one object.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the storage backend fails. A refused delete is not an error.
    pub(super) async fn try_delete_object(&self, key: &Path) -> Result<PruneOutcome> {
        classify_object_deletion(self.delete_object(key).await)
    }

    /// Deletes one object, and verifies that it is gone. The outcome is [`PruneOutcome::Withheld`]
    /// if the object still exists although the storage backend reported success.
    pub(super) async fn delete_and_verify_gone(&self, key: &Path) -> Result<PruneOutcome> {
        classify_object_deletion(self.delete_and_verify(key).await)
    }
}

/// Converts the result of a delete into an outcome. `Ok(false)` means that the object did not
/// exist.
fn classify_object_deletion(deleted: Result<bool>) -> Result<PruneOutcome> {
    match deleted {
        Ok(false) => Ok(PruneOutcome::Gone),
        other => classify_deletion(other.map(drop)),
    }
}

/// Converts the result of a delete or an abort into an outcome. A missing object and a refused
/// request are outcomes rather than errors.
pub(super) fn classify_deletion(erased: Result<()>) -> Result<PruneOutcome> {
    match erased {
        Ok(()) => Ok(PruneOutcome::Deleted),
        Err(error) if error.store_fault() == Some(StoreFault::Missing) => Ok(PruneOutcome::Gone),
        Err(error) if is_refused_by_backend(&error) => {
            tracing::debug!(%error, "withheld");
            Ok(PruneOutcome::Withheld)
        }
        Err(error) => Err(error),
    }
}

/// Returns `true` if the storage backend refused to change an object. The cause may be a missing
/// permission, an object lock, a policy (which some backends report as a conflict), or an
/// acknowledged request that had no effect.
fn is_refused_by_backend(error: &Error) -> bool {
    let withheld = |fault: StoreFault| fault.is_protected() || fault == StoreFault::NotAsWritten;
    error.store_fault().is_some_and(withheld)
}

// Compaction of the deletion log.

/// The number of small deletion log pages that triggers a merge. Hourly pruning would otherwise
/// leave thousands of pages a year, all of which are read whenever a manifest is missing.
const MIN_LOG_PAGES_TO_MERGE: usize = 32;

/// The time for which a repository that receives copies keeps its deletion log entries. After that,
/// a snapshot that the source still has may be copied and pruned once more.
const REPLICA_DELETION_LOG_RETENTION: Duration = Duration::days(90);

/// The time for which the deletion log keeps the entry for a fully pruned timeline. Hosts keep a
/// timeline in their local state for as long as they retain changes.
const TIMELINE_DELETION_LOG_RETENTION: Duration = Duration::days(90);

/// The number of entries at which a deletion log page is too large to be worth merging.
const LARGE_LOG_PAGE_ENTRIES: usize = MAX_ENTRIES / 2;

impl Repository {
    /// Deletes the deletion log pages that are no longer needed, and merges small pages.
    ///
    /// Only pages older than the grace period are considered, so that a concurrent prune keeps its
    /// own pages. A deleted snapshot for which `has_tombstone` returns `true` can be restored and
    /// become the oldest snapshot again, so the chain must stay verifiable from that snapshot on.
    pub(super) async fn compact_deletion_log(
        &self,
        cluster: &ClusterName,
        inventory: &Inventory,
        has_tombstone: impl Fn(&SnapshotId) -> bool,
        options: SweepOptions,
        swept: &mut SweepSummary,
    ) -> Result<()> {
        // An unreadable manifest may link to an entry on any page.
        if inventory.incomplete {
            return Ok(());
        }

        let objects = &inventory.objects;
        let grace = options.grace_period();
        // An imported snapshot is not part of the chain, and may be dated long before it.
        let is_in_chain = |id: &&SnapshotId| {
            inventory.entries.get(id).is_none_or(|entry| entry.kind == ImageKind::Full)
        };
        let existing = objects.ids.iter().filter(is_in_chain);
        let recoverable = objects.tombstones.keys().filter(|id| has_tombstone(id));
        let oldest = existing.chain(recoverable).map(SnapshotId::time).min();

        let ledger = self.ledger(cluster).await?;
        let mut needed = ledger.entries_needed_by_chain(inventory, oldest);
        if objects.has_copies {
            let cutoff = grace.now - REPLICA_DELETION_LOG_RETENTION;
            needed.extend(ledger.manifests_deleted_since(cutoff));
        }

        let mut changes = ledger.pruned_changes.clone();
        let mut timelines = Vec::new();
        if !changes.is_empty() {
            // A host that saw a fully pruned timeline needs its entry to rule out data loss.
            let is_recent = |timeline: &TimelineId| {
                let noted_at = ledger.changes_of(*timeline).map(|changes| changes.noted_at);
                noted_at >= Some(grace.now - TIMELINE_DELETION_LOG_RETENTION)
            };
            let logged = ledger.pages.iter().flat_map(|page| &page.pruned_changes);
            timelines = self.timelines(cluster).await?;
            timelines.extend(logged.map(|(timeline, _)| *timeline).filter(is_recent));
            changes.retain_timelines(&timelines);
        }

        let old_pages =
            ledger.pages.iter().filter(|page| grace.passed(objects, page.object.modified));
        let (needed_pages, obsolete_pages): (Vec<_>, Vec<_>) =
            old_pages.partition(|page| page.has_needed_entries(&needed, &changes));
        self.delete_garbage(cluster, log_pages_to_garbage(&obsolete_pages), options, swept).await?;

        let signatures = ledger.orphaned_signatures.iter();
        let signatures = signatures.filter(|(_, stored)| grace.passed(objects, stored.modified));
        let signatures = signatures.map(|(key, stored)| deletion_log_garbage(key.clone(), *stored));
        self.delete_garbage(cluster, signatures.collect(), options, swept).await?;

        let mut small_pages = needed_pages;
        small_pages.retain(|page| page.manifest_checksums.len() < LARGE_LOG_PAGE_ENTRIES);
        // Without a signing key, merging would turn signed entries into unsigned ones.
        let loses_signatures =
            self.signer.is_none() && small_pages.iter().any(|page| page.signature.is_some());
        // If the backend refuses deletes, merging would only add more pages.
        let cannot_merge = options.dry_run || swept.withheld > 0 || loses_signatures;
        if small_pages.len() < MIN_LOG_PAGES_TO_MERGE || cannot_merge {
            return Ok(());
        }

        // The merged page is signed, so it must not take over unsigned entries.
        let verified = self.as_verified()?;
        if let Cow::Owned(verified) = &verified {
            let signed = verified.ledger(cluster).await?;
            let keys: BTreeSet<_> = signed.pages.iter().map(|page| &page.key).collect();
            small_pages.retain(|page| keys.contains(&page.key));
            if small_pages.len() < MIN_LOG_PAGES_TO_MERGE {
                return Ok(());
            }
            changes = signed.pruned_changes;
            changes.retain_timelines(&timelines);
        }

        let entries = verified.read_needed_log_entries(cluster, &small_pages, &needed).await?;
        let changes = changes.into_vec();
        // The entries for pruned changes are short, so they all go on the first page.
        let first_page =
            (entries.chunks(MAX_ENTRIES).next().unwrap_or_default(), changes.as_slice());
        let other_pages = entries.chunks(MAX_ENTRIES).skip(1).map(|chunk| (chunk, &[][..]));
        let mut written = BTreeSet::new();
        for page in iter::once(first_page).chain(other_pages) {
            let Some(key) = self.write_deletion_log_page(cluster, page, grace.now).await? else {
                return Ok(());
            };
            written.insert(key);
        }

        // A merged page has the key of an old page if both have the same contents and timestamp.
        small_pages.retain(|page| !written.contains(&page.key));
        // An interruption before this step only leaves duplicate entries in the log.
        let merged_pages = log_pages_to_garbage(&small_pages);
        self.delete_garbage(cluster, merged_pages, options, swept).await.map(drop)
    }

    /// Reads `pages`, and returns their `needed` entries without duplicates, oldest snapshot first.
    async fn read_needed_log_entries(
        &self,
        cluster: &ClusterName,
        pages: &[&DeletionLogPageSummary],
        needed: &BTreeSet<Sha256Digest>,
    ) -> Result<Vec<LedgerEntry>> {
        let mut entries = BTreeMap::new();
        for page in pages {
            // A page that has disappeared was merged into another page by a concurrent process.
            let read = self.read_deletion_log_page(cluster, &page.key).await?;
            let DeletionLogPageRead::Usable(page) = read else { continue };
            for entry in page.snapshots {
                if needed.contains(&entry.manifest_sha256) {
                    let key = (entry.id, entry.manifest_sha256);
                    let existing = entries.entry(key).or_insert_with(|| entry.clone());
                    if existing.never_here {
                        *existing = entry;
                    }
                }
            }
        }
        Ok(entries.into_values().collect())
    }
}

/// Returns the items that delete `pages` and their signatures.
fn log_pages_to_garbage(pages: &[&DeletionLogPageSummary]) -> Vec<GarbageObject> {
    let mut items = Vec::new();
    for page in pages {
        items.push(deletion_log_garbage(page.key.clone(), page.object));
        if let Some(signature) = page.signature {
            items.push(deletion_log_garbage(layout::signature_of(&page.key), signature));
        }
    }
    items
}

const fn deletion_log_garbage(key: Path, stored: StoredObject) -> GarbageObject {
    GarbageObject { key, kind: SweptKind::Ledger, size: stored.size }
}
