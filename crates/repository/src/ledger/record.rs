//! Writes entries to the deletion log before the deletions happen.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_schemas::ledger::{
    FORMAT, LedgerChanges, LedgerEntry, LedgerPage, MAX_ENTRIES, MAX_REASON,
};
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::{ClusterName, Sha256Digest, SnapshotId};
use object_store::path::Path;

use super::{DeletedSnapshotEntry, Ledger};
use crate::error::{Error, Result, StoreFault};
use crate::inventory::Inventory;
use crate::layout;
use crate::repository::Repository;
use crate::sign::SignatureSubject;
use crate::store::objects::VerifiedWrite;

/// The snapshots whose deletion has been logged, with their manifest checksums. A manifest may be
/// deleted only if it is in this set and its checksum still matches.
#[derive(Debug, Clone, Default)]
pub struct RecordedDeletions(BTreeMap<SnapshotId, Sha256Digest>);

impl RecordedDeletions {
    /// Returns `true` if the deletion of exactly this manifest has been logged.
    pub(crate) fn contains(&self, id: &SnapshotId, manifest: &[u8]) -> bool {
        self.0.get(id) == Some(&Sha256Digest::of(manifest))
    }
}

impl Repository {
    /// Logs that the given snapshots are about to be deleted, each with a reason. `agent` is the
    /// name of the agent that deletes them. Existing entries are not written again.
    ///
    /// If the storage backend refuses a write, the affected snapshots are missing from the result
    /// and will not be deleted.
    ///
    /// # Errors
    /// Returns [`Error::UnsignedDeletion`], [`Error::Store`] if the storage backend fails, or
    /// [`Error::Damaged`] if a manifest is too large to read.
    pub async fn record_pruned(
        &self,
        cluster: &ClusterName,
        inventory: &Inventory,
        deletions: Vec<(SnapshotId, String)>,
        agent: Option<&str>,
        now: DateTime<Utc>,
    ) -> Result<RecordedDeletions> {
        self.require_deletion_key(&inventory.objects.shown)?;
        let mut recorded = RecordedDeletions::default();
        if deletions.is_empty() {
            return Ok(recorded);
        }

        let ledger = self.as_verified()?.ledger(cluster).await?;
        let mut new_entries = Vec::new();
        for (id, reason) in deletions {
            let Some((manifest_sha256, previous)) =
                self.read_manifest_checksums(cluster, inventory, id).await?
            else {
                continue;
            };

            let is_logged = |logged: &DeletedSnapshotEntry| {
                logged.id == id && logged.previous_manifest == previous && !logged.only_in_source
            };
            if ledger.deleted_snapshots.get(&manifest_sha256).is_some_and(is_logged) {
                recorded.0.insert(id, manifest_sha256);
                continue;
            }

            let entry = inventory.entries.get(&id);
            new_entries.push(LedgerEntry {
                id,
                cluster_id: entry.and_then(|entry| entry.cluster_id),
                imported: entry.is_some_and(|entry| entry.kind == ImageKind::Imported),
                never_here: false,
                manifest_sha256,
                previous_manifest_sha256: previous,
                noted_at: now,
                by: agent.map(str::to_owned),
                reason: reason.chars().take(MAX_REASON).collect(),
                extra: serde_json::Map::new(),
            });
        }

        // Write the log before any manifest is deleted. An interrupted run then leaves harmless
        // entries for existing manifests, rather than an unexplained gap.
        for entries in new_entries.chunks(MAX_ENTRIES) {
            if self.write_deletion_log_page(cluster, (entries, &[]), now).await?.is_some() {
                recorded.0.extend(entries.iter().map(|entry| (entry.id, entry.manifest_sha256)));
            }
        }
        Ok(recorded)
    }

    /// Logs that changes of a timeline are about to be pruned.
    ///
    /// Returns `false` if the storage backend refuses the write. The changes must then be kept.
    ///
    /// # Errors
    /// Returns [`Error::UnsignedDeletion`], or [`Error::Store`] if the storage backend fails.
    pub async fn record_old_changes(
        &self,
        cluster: &ClusterName,
        changes: LedgerChanges,
    ) -> Result<bool> {
        let mut listed = BTreeMap::new();
        if self.signer.is_none() {
            listed = self.list(cluster).await?.shown;
        }
        self.require_deletion_key(&listed)?;
        self.explain_missing_changes(cluster, changes).await
    }

    /// Returns the checksums of a manifest and its predecessor, or `None` if the manifest no longer
    /// exists.
    async fn read_manifest_checksums(
        &self,
        cluster: &ClusterName,
        inventory: &Inventory,
        id: SnapshotId,
    ) -> Result<Option<(Sha256Digest, Option<Sha256Digest>)>> {
        if let Some(entry) = inventory.entries.get(&id) {
            return Ok(Some((entry.sha256, entry.previous)));
        }

        // The manifest is unusable, but its deletion was explicitly requested.
        match self.read_manifest_bytes(cluster, &id).await {
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => Ok(None),
            bytes => {
                let bytes = bytes?;
                let parsed = Manifest::from_json(&bytes).ok();
                let previous = parsed.and_then(|parsed| parsed.previous_manifest_sha256);
                Ok(Some((Sha256Digest::of(&bytes), previous)))
            }
        }
    }

    /// Creates a deletion log page and returns its key, or `None` if the storage backend refuses
    /// the write.
    ///
    /// The key includes part of the page's checksum. Different pages from the same second therefore
    /// get different keys, and identical pages get the same key.
    pub(crate) async fn write_deletion_log_page(
        &self,
        cluster: &ClusterName,
        (snapshots, changes): (&[LedgerEntry], &[LedgerChanges]),
        now: DateTime<Utc>,
    ) -> Result<Option<Path>> {
        let page = LedgerPage {
            format: FORMAT,
            cluster: cluster.clone(),
            repository_id: Some(self.id().to_owned()),
            written_at: now,
            snapshots: snapshots.to_vec(),
            changes: changes.to_vec(),
            extra: serde_json::Map::new(),
        };

        let json = page.to_json();
        let json = json.map_err(|error| Error::Worker(format!("cannot write JSON: {error}")))?;
        let [a, b, c, d, ..] = *Sha256Digest::of(&json).as_bytes();
        let key = layout::ledger_page(cluster, now, u32::from_be_bytes([a, b, c, d]));

        if let Some(signer) = &self.signer {
            let text = signer.sign(&SignatureSubject::deletion_log_page(&key), &json)?;
            let signature = layout::signature_of(&key);
            if !was_write_accepted(self.create_object(&signature, &Bytes::from(text)).await)? {
                return Ok(None);
            }
        }
        let written = was_write_accepted(self.create_object(&key, &Bytes::from(json)).await)?;
        Ok(written.then_some(key))
    }
}

/// Converts the result of a conditional write into `false` if the storage backend refused it.
fn was_write_accepted(created: Result<VerifiedWrite>) -> Result<bool> {
    match created {
        Ok(_) => Ok(true),
        // Some backends report a conflict when a policy denies the write.
        Err(Error::AlreadyExists { .. }) => Ok(false),
        Err(error) if error.store_fault().is_some_and(StoreFault::is_denied) => Ok(false),
        Err(error) => Err(error),
    }
}

// Log entries in a repository that receives copies. A snapshot that was deleted from the source, or
// has not been copied, must not be reported as lost. These entries delete nothing, so a missing
// signing key does not stop a copy.

/// The human-readable reasons why a snapshot is absent from a repository that receives copies.
const DELETED_FROM_SOURCE_REASON: &str = "deleted from the source repository";
const NOT_COPIED_REASON: &str = "not copied from the source repository";

/// The result of [`Repository::explain_gaps`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GapEntries {
    /// Audits accept every gap that remains after the copy.
    Complete,
    /// The entries lack the signature that the snapshots have.
    Unsigned,
    /// The storage backend refused the write.
    Refused,
}

/// The state of the source repository of a copy.
#[derive(Debug, Clone, Copy)]
pub struct Origin<'a> {
    /// The inventory of the source repository.
    pub inventory: &'a Inventory,
    /// The deletion log of the source repository.
    pub ledger: &'a Ledger,
}

impl Ledger {
    /// Returns the entries that this log needs so that the chain of every copied snapshot is
    /// explained as soon as the snapshot exists.
    ///
    /// `present` lists the snapshots in this repository, and `incoming` lists those about to be
    /// copied. The entry for an incoming snapshot covers the time until it arrives, and is ignored
    /// afterward.
    fn entries_missing_for_copy(
        &self,
        origin: Origin<'_>,
        present: &BTreeSet<SnapshotId>,
        incoming: &[SnapshotId],
        now: DateTime<Utc>,
    ) -> Vec<LedgerEntry> {
        let in_source: BTreeMap<Sha256Digest, DeletedSnapshotEntry> = origin
            .inventory
            .entries
            .iter()
            .map(|(id, entry)| {
                let deleted = DeletedSnapshotEntry {
                    id: *id,
                    previous_manifest: entry.previous,
                    cluster_id: entry.cluster_id,
                    imported: entry.kind == ImageKind::Imported,
                    only_in_source: true,
                    logged_at: now,
                };
                (entry.sha256, deleted)
            })
            .collect();

        // Stop one snapshot before the oldest, because no check follows the chain any further.
        let oldest = present.iter().chain(incoming).map(SnapshotId::time).min();
        let mut visited = BTreeSet::new();
        let mut entries = Vec::new();
        for id in present.iter().chain(incoming) {
            let mut cursor = origin.inventory.entries.get(id).and_then(|entry| entry.previous);
            while let Some(digest) = cursor.filter(|digest| visited.insert(*digest)) {
                let (absent, reason) =
                    match (in_source.get(&digest), origin.ledger.deleted_snapshots.get(&digest)) {
                        (Some(entry), _) if present.contains(&entry.id) => break,
                        (Some(entry), _) => (entry, NOT_COPIED_REASON),
                        (None, Some(entry)) => (entry, DELETED_FROM_SOURCE_REASON),
                        // The manifest is missing from the source too.
                        (None, None) => break,
                    };
                cursor = absent.previous_manifest.filter(|_| Some(absent.id.time()) >= oldest);
                if !self.deleted_snapshots.contains_key(&digest) {
                    entries.push(absent.source_only_entry(digest, reason, now));
                }
            }
        }
        entries
    }
}

impl DeletedSnapshotEntry {
    /// Builds the log entry for a snapshot that exists or existed only in the source repository.
    fn source_only_entry(
        &self,
        digest: Sha256Digest,
        reason: &str,
        now: DateTime<Utc>,
    ) -> LedgerEntry {
        LedgerEntry {
            id: self.id,
            manifest_sha256: digest,
            previous_manifest_sha256: self.previous_manifest,
            cluster_id: self.cluster_id,
            imported: self.imported,
            never_here: true,
            noted_at: now,
            by: None,
            reason: reason.to_owned(),
            extra: serde_json::Map::new(),
        }
    }
}

impl Repository {
    /// Logs why the predecessors of copied snapshots are absent from this repository. Call this
    /// before copying the `incoming` snapshots.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`] if the storage backend fails.
    pub async fn explain_gaps(
        &self,
        cluster: &ClusterName,
        origin: Origin<'_>,
        (present, incoming): (&BTreeSet<SnapshotId>, &[SnapshotId]),
        now: DateTime<Utc>,
    ) -> Result<GapEntries> {
        let ledger = self.as_verified()?.ledger(cluster).await?;
        let mut gaps = ledger.entries_missing_for_copy(origin, present, incoming, now);
        let is_unsigned =
            self.signer.is_none() && self.expects_signatures(&origin.inventory.objects.shown);
        if is_unsigned {
            // An unsigned page would cause warnings long after the copy has closed these gaps.
            let incoming: BTreeSet<_> = incoming.iter().collect();
            if gaps.iter().all(|entry| incoming.contains(&entry.id)) {
                gaps.clear();
            }
        }

        for entries in gaps.chunks(MAX_ENTRIES) {
            if self.write_deletion_log_page(cluster, (entries, &[]), now).await?.is_none() {
                return Ok(GapEntries::Refused);
            }
        }
        Ok(if is_unsigned && !gaps.is_empty() {
            GapEntries::Unsigned
        } else {
            GapEntries::Complete
        })
    }

    /// Logs that changes of a timeline are absent, because the source repository has pruned them.
    /// Returns `false` if the storage backend refuses the write.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the storage backend fails.
    pub async fn explain_missing_changes(
        &self,
        cluster: &ClusterName,
        changes: LedgerChanges,
    ) -> Result<bool> {
        let noted_at = changes.noted_at;
        Ok(self.write_deletion_log_page(cluster, (&[], &[changes]), noted_at).await?.is_some())
    }
}
