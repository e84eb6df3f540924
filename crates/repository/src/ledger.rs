//! Reads the deletion log, which distinguishes deliberate deletions from data loss.
//!
//! Each manifest links to its predecessor by checksum, and pruning breaks that chain on purpose.
//! Before a run deletes manifests or archived changes, it lists them in immutable log pages. A gap
//! in the chain is not data loss if the log lists the missing checksum and the chain continues from
//! there. An entry whose manifest still exists is ignored, because the deletion either never
//! happened or was undone.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use etcdr_schemas::ledger::{LedgerChanges, LedgerEntry, LedgerPage, MAX_PAGE_BYTES};
use etcdr_schemas::report::Unusable;
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{ClusterId, ClusterName, Diagnose as _, Revision, Sha256Digest, SnapshotId};
use futures_util::StreamExt;
use object_store::path::Path;

use crate::error::{Result, StoreFault};
use crate::inventory::{Inventory, StoredObject};
use crate::layout;
use crate::repository::{MAX_SNAPSHOTS, Repository};
use crate::sign::SignatureSubject;
use crate::store::overlap::Work;
use crate::store::retry::with_retries;

mod record;
mod signatures;

pub use record::{GapEntries, Origin, RecordedDeletions};
pub use signatures::UnsignedDeletions;

/// The maximum number of times to read the log if pages disappear during a read.
const MAX_DELETION_LOG_READS: u32 = 3;

/// The maximum number of pages to read, newest first. Older pages are ignored.
const MAX_DELETION_LOG_PAGES: usize = 20_000;

/// The maximum number of log entries held in memory, at about 150 bytes each.
const MAX_DELETION_LOG_ENTRIES: usize = MAX_SNAPSHOTS;

/// A cluster's deletion log, which lists deliberately deleted snapshots and changes.
#[derive(Debug, Clone, Default)]
pub struct Ledger {
    /// The deleted snapshots, by manifest checksum.
    deleted_snapshots: BTreeMap<Sha256Digest, DeletedSnapshotEntry>,
    pub(crate) pruned_changes: PrunedChangesByTimeline,
    pub(crate) pages: Vec<DeletionLogPageSummary>,
    /// The signatures whose page does not exist.
    pub(crate) orphaned_signatures: Vec<(Path, StoredObject)>,
    /// The pages that are unusable, or were skipped because the log exceeds a limit.
    pub unusable_pages: Vec<Unusable>,
}

/// The in-memory form of the log entry for one deleted snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DeletedSnapshotEntry {
    id: SnapshotId,
    /// The checksum of the previous manifest in the chain.
    previous_manifest: Option<Sha256Digest>,
    cluster_id: Option<ClusterId>,
    imported: bool,
    /// Whether the snapshot existed only in the repository that this one receives copies from.
    only_in_source: bool,
    logged_at: DateTime<Utc>,
}

/// The result of reading one page of the deletion log.
pub(crate) enum DeletionLogPageRead {
    Usable(LedgerPage),
    /// The page is invalid or untrusted, for the given reason.
    Unusable(String),
    /// The page was deleted after it was listed.
    Gone,
}

impl DeletionLogPageRead {
    /// Returns what `error` shows about a page, or the error itself if a retry may succeed.
    fn from_error(error: crate::Error) -> Result<Self> {
        if error.store_fault() == Some(StoreFault::Missing) {
            return Ok(Self::Gone);
        }
        if error.is_permanent() { Ok(Self::Unusable(error.to_string())) } else { Err(error) }
    }
}

/// A snapshot that the deletion log lists as deliberately deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeletedSnapshot {
    /// The snapshot ID.
    pub id: SnapshotId,
    /// The ID of the etcd cluster that the snapshot came from, if the log records it.
    pub cluster_id: Option<ClusterId>,
}

/// A summary of a deletion log page that has been read.
#[derive(Debug, Clone)]
pub(crate) struct DeletionLogPageSummary {
    pub(crate) key: Path,
    pub(crate) object: StoredObject,
    /// The metadata of the page's signature, if it has one.
    pub(crate) signature: Option<StoredObject>,
    /// The manifest checksums of the snapshots on this page.
    pub(crate) manifest_checksums: Vec<Sha256Digest>,
    /// The timelines on this page, each with the revision up to which its changes were deleted.
    pub(crate) pruned_changes: Vec<(TimelineId, Revision)>,
}

/// The metadata of a deletion log page and its signature, from a listing.
#[derive(Debug, Clone, Copy)]
struct ListedDeletionLogPage {
    object: StoredObject,
    signature: Option<StoredObject>,
}

/// The result of listing the deletion log's prefix.
#[derive(Debug, Default)]
struct DeletionLogListing {
    /// The pages, newest first. Contains more than [`MAX_DELETION_LOG_PAGES`] after an overflow.
    pages: Vec<(Path, ListedDeletionLogPage)>,
    orphaned_signatures: Vec<(Path, StoredObject)>,
}

impl DeletionLogPageSummary {
    /// Returns `true` if the page lists any of `digests`, or has the latest entry for a timeline in
    /// `changes`.
    pub(crate) fn has_needed_entries(
        &self,
        digests: &BTreeSet<Sha256Digest>,
        changes: &PrunedChangesByTimeline,
    ) -> bool {
        self.manifest_checksums.iter().any(|digest| digests.contains(digest))
            || self.pruned_changes.iter().any(|entry| changes.is_pruned_at_most_to(entry))
    }
}

impl Ledger {
    /// Returns the ID of the deleted snapshot whose manifest had this checksum.
    #[must_use]
    pub fn snapshot(&self, digest: &Sha256Digest) -> Option<SnapshotId> {
        self.deleted_snapshots.get(digest).map(|deleted| deleted.id)
    }

    /// Returns the non-imported snapshots that were deliberately deleted from this repository,
    /// newest first. Omits snapshots for which `exists` returns `true`.
    #[must_use]
    pub fn deleted(&self, exists: &dyn Fn(&SnapshotId) -> bool) -> Vec<DeletedSnapshot> {
        let not_imported = self
            .deletions_in_this_repository()
            .filter(|entry| !entry.imported && !exists(&entry.id));
        let mut deleted: Vec<_> = not_imported
            .map(|entry| DeletedSnapshot { id: entry.id, cluster_id: entry.cluster_id })
            .collect();
        deleted.sort_unstable_by_key(|snapshot| std::cmp::Reverse(snapshot.id));
        deleted
    }

    /// Returns the entries for snapshots that once existed in this repository.
    fn deletions_in_this_repository(&self) -> impl Iterator<Item = &DeletedSnapshotEntry> {
        self.deleted_snapshots.values().filter(|entry| !entry.only_in_source)
    }

    /// Returns the IDs of all snapshots logged as deleted from this repository, even if they exist.
    #[must_use]
    pub fn deleted_ids(&self) -> BTreeSet<SnapshotId> {
        self.deletions_in_this_repository().map(|entry| entry.id).collect()
    }

    /// Returns the manifest checksums of the snapshots deleted from this repository since `time`.
    /// Without their entries, these snapshots would be copied from the source again.
    pub(crate) fn manifests_deleted_since(&self, time: DateTime<Utc>) -> BTreeSet<Sha256Digest> {
        let is_recent =
            |entry: &DeletedSnapshotEntry| !entry.only_in_source && entry.logged_at >= time;
        self.deleted_snapshots
            .iter()
            .filter(|(_, entry)| is_recent(entry))
            .map(|(digest, _)| *digest)
            .collect()
    }

    /// Returns `true` if the log has an entry for the snapshot.
    #[must_use]
    pub fn contains_snapshot(&self, id: &SnapshotId) -> bool {
        self.deleted_snapshots.values().any(|deleted| deleted.id == *id)
    }

    /// Follows the links from every deleted snapshot back as far as the log reaches. Skips
    /// snapshots for which `exists` returns `true`.
    ///
    /// Takes one step per entry, even if malicious pages form a cycle.
    #[must_use]
    pub fn deleted_chains(&self, exists: &dyn Fn(&SnapshotId) -> bool) -> DeletedChains {
        let mut chains: BTreeMap<Sha256Digest, DeletedChain> = BTreeMap::new();
        for (start, first) in &self.deleted_snapshots {
            let mut path = Vec::new();
            let mut visited = BTreeSet::new();
            let mut cursor = Some(*start);
            let mut last = first.id;

            // Walk back until the links leave the log or reach a chain that is already computed.
            let known_chain = loop {
                let Some(digest) = cursor else { break None };
                if let Some(chain) = chains.get(&digest) {
                    break Some(*chain);
                }
                match self.deleted_snapshots.get(&digest) {
                    Some(deleted) if !exists(&deleted.id) && visited.insert(digest) => {
                        path.push((digest, deleted.id));
                        cursor = deleted.previous_manifest;
                        last = deleted.id;
                    }
                    _ => break None,
                }
            };

            let mut chain = known_chain.unwrap_or(DeletedChain {
                last,
                earliest: last.time(),
                follows: cursor,
            });
            for (digest, id) in path.into_iter().rev() {
                chain.earliest = chain.earliest.min(id.time());
                chains.insert(digest, chain);
            }
        }
        DeletedChains(chains)
    }

    /// Returns the checksums of the entries that are needed to explain the links of existing
    /// manifests. `oldest` has the same meaning as in [`DeletedChains::explains`].
    pub(crate) fn entries_needed_by_chain(
        &self,
        inventory: &Inventory,
        oldest: Option<DateTime<Utc>>,
    ) -> BTreeSet<Sha256Digest> {
        let digests: BTreeSet<_> = inventory.entries.values().map(|entry| entry.sha256).collect();
        let ids: BTreeSet<_> = inventory.objects.ids.iter().collect();
        let chains = self.deleted_chains(&|id| ids.contains(id));

        let mut needed = BTreeSet::new();
        for entry in inventory.entries.values() {
            let mut cursor = entry.previous;
            while let Some(digest) = cursor
                && let Some(chain) = chains.get(&digest)
                && let Some(deleted) = self.deleted_snapshots.get(&digest)
                && needed.insert(digest)
            {
                // A chain that leads to an existing manifest is needed in full. Otherwise, stop at
                // the first entry before the oldest snapshot, whose own link is checked too.
                let reaches_existing =
                    chain.follows.is_some_and(|digest| digests.contains(&digest));
                let predates_oldest = oldest.is_some_and(|oldest| deleted.id.time() < oldest);
                cursor = if predates_oldest && !reaches_existing {
                    None
                } else {
                    deleted.previous_manifest
                };
            }
        }
        needed
    }

    /// Adds an entry. Pages are read newest first, so the first entry for a manifest wins. However,
    /// an entry for a deletion from this repository always replaces an `only_in_source` entry.
    fn add_entry(&mut self, entry: &LedgerEntry) {
        let deleted = DeletedSnapshotEntry {
            id: entry.id,
            previous_manifest: entry.previous_manifest_sha256,
            cluster_id: entry.cluster_id,
            imported: entry.imported,
            only_in_source: entry.never_here,
            logged_at: entry.noted_at,
        };

        let existing = self.deleted_snapshots.entry(entry.manifest_sha256).or_insert(deleted);
        if existing.only_in_source {
            *existing = deleted;
        }
    }

    /// Adds all entries of a page, or marks the page as unusable if the log would grow too large.
    fn add_page(&mut self, key: Path, listed: ListedDeletionLogPage, page: &LedgerPage) {
        let remaining = MAX_DELETION_LOG_ENTRIES.saturating_sub(self.deleted_snapshots.len());
        if page.snapshots.len() + page.changes.len() > remaining {
            let reason = format!(
                "this page was skipped because the deletion log has more than \
                 {MAX_DELETION_LOG_ENTRIES} entries"
            );
            self.unusable_pages.push(Unusable { key: key.to_string(), reason });
            return;
        }

        let manifest_checksums = page.snapshots.iter().map(|entry| entry.manifest_sha256).collect();
        page.snapshots.iter().for_each(|entry| self.add_entry(entry));
        page.changes.iter().for_each(|changes| self.pruned_changes.record(changes));
        let pruned_changes =
            page.changes.iter().map(|entry| (entry.timeline, entry.until)).collect();
        let ListedDeletionLogPage { object, signature } = listed;
        self.pages.push(DeletionLogPageSummary {
            key,
            object,
            signature,
            manifest_checksums,
            pruned_changes,
        });
    }
}

impl<'a> FromIterator<&'a LedgerEntry> for Ledger {
    fn from_iter<I: IntoIterator<Item = &'a LedgerEntry>>(entries: I) -> Self {
        let mut ledger = Self::default();
        entries.into_iter().for_each(|entry| ledger.add_entry(entry));
        ledger
    }
}

impl Repository {
    /// Returns `true` if a previously listed snapshot has been deliberately deleted, meaning that
    /// its manifest is gone and the deletion log lists it.
    ///
    /// # Errors
    /// Returns [`Error::Store`](crate::Error::Store) if a request fails.
    pub async fn was_deliberately_deleted(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
    ) -> Result<bool> {
        Ok(!self.has_manifest(cluster, id).await?
            && self.ledger(cluster).await?.contains_snapshot(id))
    }

    /// Reads a cluster's deletion log. Unusable pages are reported in [`Ledger::unusable_pages`].
    ///
    /// # Errors
    /// Returns [`Error::Store`](crate::Error::Store) if the storage backend is unavailable.
    pub async fn ledger(&self, cluster: &ClusterName) -> Result<Ledger> {
        // A page that disappears during the read may have been merged into an unlisted new page.
        for _ in 1..MAX_DELETION_LOG_READS {
            let (ledger, vanished) = self.read_deletion_log_once(cluster).await?;
            if !vanished {
                return Ok(ledger);
            }
        }
        Ok(self.read_deletion_log_once(cluster).await?.0)
    }

    /// Reads the deletion log, and also returns whether a page disappeared during the read.
    async fn read_deletion_log_once(&self, cluster: &ClusterName) -> Result<(Ledger, bool)> {
        let mut ledger = Ledger::default();
        let listing = match with_retries(&self.retry_policy, || {
            self.list_deletion_log_pages(cluster)
        })
        .await
        {
            Err(error) if error.store_fault().is_some_and(StoreFault::is_denied) => {
                let key = layout::ledger(cluster).to_string();
                let reason = error.to_string();
                ledger.unusable_pages.push(Unusable { key, reason });
                return Ok((ledger, false));
            }
            other => other?,
        };

        let DeletionLogListing { pages, orphaned_signatures } = listing;
        ledger.orphaned_signatures = orphaned_signatures;
        if let Some((key, _)) = pages.get(MAX_DELETION_LOG_PAGES) {
            let reason = format!(
                "older pages were skipped because the deletion log has more than \
                 {MAX_DELETION_LOG_PAGES} pages"
            );
            ledger.unusable_pages.push(Unusable { key: key.to_string(), reason });
        }

        let reads = pages.into_iter().take(MAX_DELETION_LOG_PAGES).map(|(key, listed)| {
            let read = async move {
                let page = self.read_deletion_log_page(cluster, &key).await;
                (key, listed, page)
            };
            (listed.object.size, read)
        });
        let mut reads = self.overlap(Work::Request).run_sized(reads);
        let mut vanished = false;
        while let Some((key, listed, page)) = reads.next().await {
            match page? {
                DeletionLogPageRead::Usable(page) => ledger.add_page(key, listed, &page),
                DeletionLogPageRead::Unusable(reason) => {
                    ledger.unusable_pages.push(Unusable { key: key.to_string(), reason });
                }
                DeletionLogPageRead::Gone => vanished = true,
            }
        }
        Ok((ledger, vanished))
    }

    /// Reads one page of the deletion log. If a public key is configured, a page without a valid
    /// signature is unusable, because an attacker who deletes a manifest could also write a page.
    pub(crate) async fn read_deletion_log_page(
        &self,
        cluster: &ClusterName,
        key: &Path,
    ) -> Result<DeletionLogPageRead> {
        let read = async {
            let bytes = self
                .read_signed_object(key, MAX_PAGE_BYTES, &SignatureSubject::deletion_log_page(key))
                .await?;
            self.parse_deletion_log_page(cluster, &bytes).await
        };
        read.await.or_else(DeletionLogPageRead::from_error)
    }

    /// Parses a page, and checks that it belongs to this repository.
    async fn parse_deletion_log_page(
        &self,
        cluster: &ClusterName,
        bytes: &[u8],
    ) -> Result<DeletionLogPageRead> {
        let page = match LedgerPage::from_json(cluster, bytes) {
            Ok(page) => page,
            Err(error) => return Ok(DeletionLogPageRead::Unusable(error.to_string())),
        };
        let origin_id = page.repository_id.as_deref();
        self.check_origin_repository(cluster, origin_id, &|| "it".to_owned()).await?;
        Ok(DeletionLogPageRead::Usable(page))
    }

    /// Lists the newest pages of the deletion log, and pairs them with their signatures.
    async fn list_deletion_log_pages(&self, cluster: &ClusterName) -> Result<DeletionLogListing> {
        let prefix = layout::ledger(cluster);
        let mut entries = self.list_prefix(&prefix);
        let mut pages: BTreeMap<Path, StoredObject> = BTreeMap::new();
        let mut signatures: BTreeMap<Path, StoredObject> = BTreeMap::new();

        while let Some(entry) = entries.next().await {
            let entry = entry?;
            let object = StoredObject { size: entry.size, modified: entry.last_modified };
            if layout::is_ledger_page(cluster, &entry.location) {
                pages.insert(entry.location, object);
            } else if let Some(page) = layout::signed_ledger_page(cluster, &entry.location) {
                signatures.insert(page, object);
            }
            for listed in [&mut pages, &mut signatures] {
                if listed.len() > MAX_DELETION_LOG_PAGES.saturating_add(1) {
                    listed.pop_first();
                }
            }
        }

        // A page whose signature is deleted as an orphan would never be trusted again.
        let unlisted = signatures.keys().filter(|page| !pages.contains_key(*page));
        for page in self.look_up_unlisted(unlisted.cloned().collect()).await? {
            let object = StoredObject { size: page.size, modified: page.last_modified };
            pages.insert(page.location, object);
        }

        let newest_first = pages.into_iter().rev();
        let pages = newest_first
            .map(|(key, object)| {
                let signature = signatures.remove(&key);
                (key, ListedDeletionLogPage { object, signature })
            })
            .collect();
        let orphaned_signatures = signatures
            .into_iter()
            .map(|(page, object)| (layout::signature_of(&page), object))
            .collect();
        Ok(DeletionLogListing { pages, orphaned_signatures })
    }
}

// Chains of deleted snapshots.

/// A sequence of deleted snapshots in which each one links to the next older one.
#[derive(Debug, Clone, Copy)]
pub struct DeletedChain {
    /// The last snapshot reached by following the links back.
    pub last: SnapshotId,
    /// The earliest snapshot time in the chain.
    pub earliest: DateTime<Utc>,
    /// The checksum of the manifest that `last` links to, or `None` if `last` was the first
    /// snapshot.
    pub follows: Option<Sha256Digest>,
}

/// The chain that starts at each deleted snapshot, by manifest checksum.
#[derive(Debug, Clone, Default)]
pub struct DeletedChains(BTreeMap<Sha256Digest, DeletedChain>);

impl DeletedChains {
    /// Returns the chain that starts at the manifest with this checksum.
    #[must_use]
    pub fn get(&self, missing: &Sha256Digest) -> Option<&DeletedChain> {
        self.0.get(missing)
    }

    /// Returns `true` if the deletion log accounts for the `missing` manifest.
    ///
    /// The chain of deleted snapshots from `missing` must reach the first snapshot, a manifest for
    /// which `exists` returns `true`, or a snapshot no newer than `oldest`, the time of the oldest
    /// remaining snapshot. Everything before that time has been pruned.
    #[must_use]
    pub fn explains(
        &self,
        missing: &Sha256Digest,
        exists: impl Fn(&Sha256Digest) -> bool,
        oldest: Option<DateTime<Utc>>,
    ) -> bool {
        self.get(missing).is_some_and(|chain| {
            chain.follows.is_none_or(|digest| exists(&digest))
                || oldest.is_some_and(|oldest| chain.earliest <= oldest)
        })
    }

    /// Returns the number of snapshots that were deliberately deleted and do not exist.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.len() as u64
    }
}

// Archived changes that were pruned because of their age.

/// The revision up to which each timeline's changes have been pruned.
#[derive(Debug, Clone, Default)]
pub(crate) struct PrunedChangesByTimeline(BTreeMap<TimelineId, LedgerChanges>);

impl PrunedChangesByTimeline {
    /// Adds an entry, keeping only the one with the highest revision for each timeline.
    fn record(&mut self, changes: &LedgerChanges) {
        let latest = self.0.entry(changes.timeline).or_insert_with(|| changes.clone());
        if latest.until < changes.until {
            *latest = changes.clone();
        }
    }

    /// Returns `true` if the timeline has an entry, and its pruned changes do not extend past
    /// `until`.
    pub(crate) fn is_pruned_at_most_to(&self, (timeline, until): &(TimelineId, Revision)) -> bool {
        self.0.get(timeline).is_some_and(|latest| latest.until <= *until)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes the entries of all timelines except `histories`.
    pub(crate) fn retain_timelines(&mut self, timelines: &[TimelineId]) {
        self.0.retain(|timeline, _| timelines.contains(timeline));
    }

    pub(crate) fn into_vec(self) -> Vec<LedgerChanges> {
        self.0.into_values().collect()
    }
}

impl FromIterator<LedgerChanges> for Ledger {
    fn from_iter<I: IntoIterator<Item = LedgerChanges>>(entries: I) -> Self {
        let mut ledger = Self::default();
        entries.into_iter().for_each(|changes| ledger.pruned_changes.record(&changes));
        ledger
    }
}

impl Ledger {
    /// Returns the latest log entry for the changes pruned from a timeline, if any.
    #[must_use]
    pub fn changes_of(&self, timeline: TimelineId) -> Option<&LedgerChanges> {
        self.pruned_changes.0.get(&timeline)
    }

    /// Returns the revision up to which a timeline's changes were deliberately pruned, if any.
    #[must_use]
    pub fn changes_until(&self, timeline: TimelineId) -> Option<Revision> {
        self.changes_of(timeline).map(|changes| changes.until)
    }
}
