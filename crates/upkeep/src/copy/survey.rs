//! Compares a cluster's snapshots in two repositories to determine which ones to copy. Only the
//! initial read does I/O.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use etcdr_backup::archive::{KnownSnapshots, Wanted};
use etcdr_repository::{ClusterObjects, Inventory, ListingScope, Repository};
use etcdr_schemas::report::{CopiedSnapshot, CopyOutcome, Unusable};
use etcdr_schemas::{ClusterName, SnapshotId};

use super::Error;

/// The snapshots of one cluster in the source and destination repositories.
#[derive(Debug, Clone)]
pub struct Survey {
    source_inventory: Inventory,
    target_objects: ClusterObjects,
    /// The snapshots that were deliberately deleted from the destination.
    deleted_from_target: BTreeSet<SnapshotId>,
    /// The snapshots that the ends of the lineages need, if they were determined.
    needed_by_ends: Option<BTreeSet<SnapshotId>>,
}

impl Survey {
    /// Reads both repositories. Manifests that the earlier survey `previous` contains are not read
    /// again.
    ///
    /// # Errors
    /// Returns [`Error::CopySource`] or [`Error::CopyTarget`] if the respective repository cannot
    /// be read.
    pub async fn take(
        from: &Repository,
        to: &Repository,
        cluster: &ClusterName,
        previous: Option<Self>,
    ) -> Result<Self, Error> {
        let location = to.location().to_string();
        let known = previous.as_ref().map(|previous| {
            (previous.source_inventory.objects.ids.clone(), previous.needed_by_ends.clone())
        });
        let source = match previous {
            Some(previous) => previous.source_inventory.read_again(from, cluster).await,
            None => from.inventory(cluster).await,
        };
        let source = source.map_err(Error::CopySource)?;
        if source.objects.count == 0 {
            from.require_cluster(cluster).await.map_err(Error::CopySource)?;
        }

        let target_error =
            |error| Error::CopyTarget { location: location.clone(), error: Box::new(error) };
        let target =
            to.list_objects(cluster, ListingScope::WithoutArchive).await.map_err(target_error)?;
        let in_target: BTreeSet<_> = target.ids.iter().collect();
        // The deletion log is only needed if a snapshot is missing from the destination.
        let deleted = if source.entries.keys().all(|id| in_target.contains(id)) {
            BTreeSet::new()
        } else {
            to.ledger(cluster).await.map_err(target_error)?.deleted_ids()
        };

        // An agent surveys often, and copies a new snapshot whatever needs it.
        let is_old = |id: &SnapshotId| known.as_ref().is_none_or(|(ids, _)| ids.contains(id));
        let mut missing = source.entries.keys().filter(|id| !in_target.contains(id));
        let lacks_old = missing.any(|id| !deleted.contains(id) && is_old(id));
        let needed_by_ends = match known {
            Some((ids, Some(needed))) if ids == source.objects.ids => Some(needed),
            _ if lacks_old => find_needed_by_ends(from, cluster, &source).await,
            _ => None,
        };
        Ok(Self {
            source_inventory: source,
            target_objects: target,
            deleted_from_target: deleted,
            needed_by_ends,
        })
    }

    /// Returns the state in the destination of each selected snapshot, newest first.
    ///
    /// Snapshots that the destination already has are omitted unless they were selected by name.
    /// For a snapshot dated in the future, [`Wanted::Since`] uses the time at which its manifest
    /// was stored.
    #[must_use]
    pub fn rows(&self, wanted: &Wanted, now: DateTime<Utc>) -> Vec<CopiedSnapshot> {
        let in_target = self.ids_in_target();
        let is_named = matches!(wanted, Wanted::Named(_));
        let needed = self.needed_by_ends.as_ref();
        let is_wanted = |id| wanted.includes(id, &self.source_inventory, needed, now);

        let trusted = self.source_inventory.entries.iter().rev().filter(|(_, entry)| entry.trusted);
        let rows = trusted.filter(|(id, _)| is_wanted(id)).map(|(id, entry)| {
            let outcome = if in_target.contains(id) {
                CopyOutcome::There
            } else if self.deleted_from_target.contains(id) && !is_named {
                CopyOutcome::DeletedThere
            } else {
                CopyOutcome::Missing
            };
            CopiedSnapshot { id: *id, stored_size: entry.stored_size, outcome, reason: None }
        });
        rows.filter(|row| is_named || row.outcome != CopyOutcome::There).collect()
    }

    /// Returns the snapshots that the destination has. A snapshot whose data is missing or has the
    /// wrong size is excluded, so that it is copied again.
    #[must_use]
    pub fn ids_in_target(&self) -> BTreeSet<SnapshotId> {
        let has_image = |id: &&SnapshotId| {
            self.source_inventory.entries.get(id).is_none_or(|entry| {
                let image = self.target_objects.images.get(&entry.image);
                image.is_some_and(|image| image.size == entry.stored_size)
            })
        };
        self.target_objects.ids.iter().filter(has_image).copied().collect()
    }

    /// Returns `(old, new)` for each snapshot in the destination that a re-encrypted snapshot has
    /// replaced in the source.
    pub(super) fn replaced_snapshots(&self) -> impl Iterator<Item = (SnapshotId, SnapshotId)> {
        let entries = self.source_inventory.entries.iter();
        let trusted = entries.filter(|(_, entry)| entry.trusted);
        let pairs = trusted.filter_map(|(new, entry)| Some((entry.replaces?, *new)));
        let point_in_time = |id: &SnapshotId| (id.time(), id.revision());
        pairs.filter(move |(old, new)| {
            point_in_time(old) == point_in_time(new) && self.target_objects.ids.contains(old)
        })
    }

    /// Returns the number of source snapshots that the destination has.
    #[must_use]
    pub(crate) fn count_in_target(&self) -> u64 {
        let in_target = self.ids_in_target();
        self.source_inventory.entries.keys().filter(|id| in_target.contains(id)).count() as u64
    }

    /// Returns the IDs of the repositories in which the source's snapshots were originally saved.
    #[must_use]
    pub(crate) fn origin_repository_ids(&self) -> BTreeSet<&str> {
        let trusted = self.source_inventory.entries.values().filter(|entry| entry.trusted);
        trusted.filter_map(|entry| entry.home.as_deref()).collect()
    }

    /// Returns the unusable manifests in the source.
    #[must_use]
    pub fn unusable(&self) -> &[Unusable] {
        &self.source_inventory.unusable
    }

    /// Returns the inventory of the source.
    #[must_use]
    pub const fn inventory(&self) -> &Inventory {
        &self.source_inventory
    }
}

/// Returns the snapshots that the ends of the lineages need, or `None` if the change archive cannot
/// be read, which must not prevent the copy of other snapshots.
async fn find_needed_by_ends(
    from: &Repository,
    cluster: &ClusterName,
    inventory: &Inventory,
) -> Option<BTreeSet<SnapshotId>> {
    let last_stored = inventory.objects.stored_at.values().copied().max()?;
    let candidates = inventory.candidates(&BTreeMap::new(), last_stored);
    let known = KnownSnapshots { inventory, candidates: &candidates };
    let needed = known.needed_by_ends(from, cluster, last_stored).await;
    needed.inspect_err(|error| tracing::warn!(%error, "cannot find the ends of the lineages")).ok()
}
