//! Deletes one snapshot or one object. That the store keeps it is an outcome and no error.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use bytes::Bytes;
use chrono::{DateTime, Duration, Utc};
use etcdr_schemas::ledger::{LedgerEntry, MAX_ENTRIES};
use etcdr_schemas::manifest::ImageKind;
use etcdr_schemas::report::{PruneOutcome, SweptKind};
use etcdr_schemas::stream::HistoryId;
use etcdr_schemas::{ClusterName, Sha256Digest, SnapshotId};
use object_store::path::Path;

use super::{SweepItem, SweepOptions, Swept};
use crate::error::{Error, Result, StoreFault};
use crate::inventory::{Inventory, StoredObject};
use crate::layout;
use crate::ledger::{Page, PageRead, RecordedDeletions};
use crate::repository::Repository;
use crate::sign::MAX_TEXT;

impl Repository {
    /// Makes a snapshot not exist any more: notes its manifest (and signature) under `deleted/`,
    /// then deletes the manifest, then the signature. Its image stays until [`Repository::sweep`]
    /// finds it old enough.
    ///
    /// A snapshot that is held by now stays, unless `held_too`. One whose manifest the store keeps,
    /// of which nothing can be noted, or whose end is not `recorded`
    /// ([`Repository::record_pruned`]), is withheld.
    ///
    /// # Errors
    /// [`Error::Store`] when the store fails: the snapshot is whole, or is not listed any more.
    /// [`Error::Damaged`] for a manifest that is too large to be noted.
    pub async fn delete_snapshot(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        recorded: &RecordedDeletions,
        now: DateTime<Utc>,
        held_too: bool,
    ) -> Result<PruneOutcome> {
        let hold = self.hold_of(cluster, id, now).await?;
        if !held_too && hold.as_ref().is_some_and(|hold| hold.holding().is_some()) {
            return Ok(PruneOutcome::Held);
        }
        let bytes = match self.manifest_bytes(cluster, id).await {
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => {
                return Ok(PruneOutcome::Gone);
            }
            other => other?,
        };
        if !recorded.has(id, &bytes) || !self.note_deletion(cluster, id, bytes.clone()).await? {
            return Ok(PruneOutcome::Withheld);
        }
        if self.erase_surely(&layout::manifest(cluster, id)).await? == PruneOutcome::Withheld {
            // The snapshot still exists, so it must not have a tombstone.
            self.erase(&layout::tombstone_signature(cluster, id)).await?;
            self.erase(&layout::tombstone(cluster, id)).await?;
            return Ok(PruneOutcome::Withheld);
        }
        // Whoever holds it looks afterwards whether it is there.
        let held_since = if held_too { None } else { self.hold_of(cluster, id, now).await? };
        if held_since.is_some_and(|hold| hold.holding().is_some()) {
            self.create(&layout::manifest(cluster, id), &bytes).await?;
            self.erase(&layout::tombstone_signature(cluster, id)).await?;
            self.erase(&layout::tombstone(cluster, id)).await?;
            return Ok(PruneOutcome::Held);
        }
        self.erase(&layout::signature(cluster, id)).await?;
        if hold.is_some() {
            self.erase(&layout::hold(cluster, id)).await?;
        }
        Ok(PruneOutcome::Deleted)
    }

    /// Notes manifest and signature; `false` where that is not allowed.
    async fn note_deletion(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        manifest: Bytes,
    ) -> Result<bool> {
        let key = layout::signature(cluster, id);
        let read = self.read_small(&key, MAX_TEXT).await;
        let signature = match read {
            Ok(signature) => Some(signature),
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => None,
            // Too large for a signature: nobody can use it.
            Err(Error::Damaged { .. }) => None,
            Err(error) => return Err(error),
        };
        // The manifest last: its time is that of the deletion, and a signature alone means nothing.
        if let Some(signature) = signature
            && !self.overwrite(&layout::tombstone_signature(cluster, id), signature).await?
        {
            return Ok(false);
        }
        self.overwrite(&layout::tombstone(cluster, id), manifest).await
    }

    /// Writes an object in the place of an earlier one, so that its time is new; `false` where that
    /// is not allowed.
    async fn overwrite(&self, key: &Path, bytes: Bytes) -> Result<bool> {
        match self.put(key, &bytes).await {
            Ok(_) => Ok(true),
            Err(error) if kept(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Deletes one object.
    ///
    /// # Errors
    /// [`Error::Store`] when the store fails. That it keeps the object is no error.
    pub(super) async fn erase(&self, key: &Path) -> Result<PruneOutcome> {
        became(self.delete(key).await)
    }

    /// Deletes one object whose end matters, and looks whether it is gone. One that is not, after
    /// the store has said so, is withheld.
    pub(super) async fn erase_surely(&self, key: &Path) -> Result<PruneOutcome> {
        became(self.remove(key).await)
    }
}

fn became(deleted: Result<bool>) -> Result<PruneOutcome> {
    match deleted {
        Ok(false) => Ok(PruneOutcome::Gone),
        other => outcome(other.map(drop)),
    }
}

/// What became of something that was to go. That the store keeps it is no error.
pub(super) fn outcome(erased: Result<()>) -> Result<PruneOutcome> {
    match erased {
        Ok(()) => Ok(PruneOutcome::Deleted),
        Err(error) if error.store_fault() == Some(StoreFault::Missing) => Ok(PruneOutcome::Gone),
        Err(error) if kept(&error) => {
            tracing::debug!(%error, "withheld");
            Ok(PruneOutcome::Withheld)
        }
        Err(error) => Err(error),
    }
}

/// Whether the store does not let an object go: no right, a lock, a policy (which some answer with
/// a conflict), or words without deeds.
fn kept(error: &Error) -> bool {
    let withheld = |fault: StoreFault| fault.is_withheld() || fault == StoreFault::NotAsWritten;
    error.store_fault().is_some_and(withheld)
}

// Pages of the ledger that explain no gap any more, and many small ones that become few.

/// Small pages from which on they become fewer: an hourly prune would leave thousands in a year,
/// each of which is read whenever a manifest is missed.
const MANY: usize = 32;

/// For how long a repository with copies knows what was deleted in it: what the other repository
/// still has is copied again after that, at most, and pruned again.
const COPIED_AGAIN: Duration = Duration::days(90);

/// For how long the ledger says of a history that is gone that it was deleted for its age. Machines
/// remember it as long as changes are kept there.
const KNOWN_ELSEWHERE: Duration = Duration::days(90);

/// Entries from which on a page is no small one.
const LARGE: usize = MAX_ENTRIES / 2;

impl Repository {
    /// Deletes pages of the ledger that no manifest leads to, and makes few large ones of many
    /// small ones. Only pages that are older than the grace are considered, so that a prune which
    /// is running now keeps its own.
    ///
    /// A deleted snapshot that can be `undone` may be the oldest again: from it on, the chain is to
    /// hold.
    pub(super) async fn sweep_ledger(
        &self,
        cluster: &ClusterName,
        inventory: &Inventory,
        undone: impl Fn(&SnapshotId) -> bool,
        options: SweepOptions,
        swept: &mut Swept,
    ) -> Result<()> {
        // A manifest that cannot be read may follow any of them.
        if inventory.incomplete {
            return Ok(());
        }
        let (objects, grace) = (&inventory.objects, options.grace());
        // An imported file is no part of the chain, and may be dated long before it.
        let linked = |id: &&SnapshotId| {
            inventory.entries.get(id).is_none_or(|entry| entry.kind == ImageKind::Full)
        };
        let there = objects.ids.iter().filter(linked);
        let all = there.chain(objects.tombstones.keys().filter(|id| undone(id)));
        let oldest = all.map(SnapshotId::time).min();
        let ledger = self.ledger(cluster).await?;
        let mut needed = ledger.needed(inventory, oldest);
        if objects.has_copies {
            needed.extend(ledger.deleted_since(grace.now - COPIED_AGAIN));
        }
        let mut changes = ledger.changes.clone();
        if !changes.is_empty() {
            // Whoever has seen one that is gone as a whole reads here that it was meant.
            let recent = |history: &HistoryId| {
                let noted_at = ledger.changes_of(*history).map(|changes| changes.noted_at);
                noted_at >= Some(grace.now - KNOWN_ELSEWHERE)
            };
            let noted = ledger.pages.iter().flat_map(|page| &page.changes);
            let mut kept = self.histories(cluster).await?;
            kept.extend(noted.map(|(history, _)| *history).filter(recent));
            changes.retain(&kept);
        }
        let old = ledger.pages.iter().filter(|page| grace.passed(objects, page.stored.modified));
        let (useful, useless): (Vec<&Page>, Vec<&Page>) =
            old.partition(|page| page.has_any(&needed, &changes));
        self.erase_all(cluster, to_delete(&useless), options, swept).await?;
        let lone = ledger.lone_signatures.iter();
        let lone = lone.filter(|(_, stored)| grace.passed(objects, stored.modified));
        let lone = lone.map(|(key, stored)| item(key.clone(), *stored)).collect();
        self.erase_all(cluster, lone, options, swept).await?;
        let small: Vec<&Page> =
            useful.into_iter().filter(|page| page.digests.len() < LARGE).collect();
        // What was signed would not be any more.
        let unsigned = self.signer.is_none() && small.iter().any(|page| page.signature.is_some());
        // Where nothing can be deleted, more pages would be no help.
        if small.len() < MANY || options.dry_run || swept.withheld > 0 || unsigned {
            return Ok(());
        }
        let entries = self.entries(cluster, &small, &needed).await?;
        let (changes, mut written) = (changes.into_vec(), BTreeSet::new());
        // What is told of changes is short, and goes into the first page.
        let first = entries.chunks(MAX_ENTRIES).next().unwrap_or_default();
        let pages = iter::once((first, changes.as_slice()));
        for page in pages.chain(entries.chunks(MAX_ENTRIES).skip(1).map(|more| (more, &[][..]))) {
            match self.write_page(cluster, page, grace.now).await? {
                Some(key) => written.insert(key),
                None => return Ok(()),
            };
        }
        // One that says the same, of the same second, was there already.
        let small: Vec<_> = small.into_iter().filter(|page| !written.contains(&page.key)).collect();
        // Killed before this, the ledger says some things twice.
        self.erase_all(cluster, to_delete(&small), options, swept).await.map(drop)
    }

    /// Entries of these pages that are `needed`, each once, oldest snapshot first.
    async fn entries(
        &self,
        cluster: &ClusterName,
        pages: &[&Page],
        needed: &BTreeSet<Sha256Digest>,
    ) -> Result<Vec<LedgerEntry>> {
        let mut entries = BTreeMap::new();
        for page in pages {
            // One that is gone has become part of another one, which somebody else wrote.
            let read = self.ledger_page(cluster, &page.key).await?;
            let PageRead::Usable(page) = read else { continue };
            for entry in page.snapshots {
                if needed.contains(&entry.manifest_sha256) {
                    let key = (entry.id, entry.manifest_sha256);
                    let known = entries.entry(key).or_insert_with(|| entry.clone());
                    if known.never_here {
                        *known = entry;
                    }
                }
            }
        }
        Ok(entries.into_values().collect())
    }
}

/// Pages, and their signatures.
fn to_delete(pages: &[&Page]) -> Vec<SweepItem> {
    let of = |page: &&Page| {
        let signature = page.signature.map(|stored| item(layout::signature_of(&page.key), stored));
        iter::once(item(page.key.clone(), page.stored)).chain(signature)
    };
    pages.iter().flat_map(of).collect()
}

const fn item(key: Path, stored: StoredObject) -> SweepItem {
    SweepItem { key, kind: SweptKind::Ledger, size: stored.size }
}
