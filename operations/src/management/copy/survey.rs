//! What two repositories hold of a cluster, and what follows for a copy. Deciding is pure.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use etcdr_repository::{ClusterObjects, Inventory, Repository};
use etcdr_schemas::report::{CopiedSnapshot, CopyOutcome, Unusable};
use etcdr_schemas::{ClusterName, SnapshotId};

use super::Error;

/// Which snapshots are wanted.
#[derive(Debug, Clone)]
pub enum Wanted {
    /// All that are not there, but for those that were deleted there.
    All,
    /// Those of them that were saved since this time.
    Since(DateTime<Utc>),
    /// These, also when they were deleted there.
    Named(Vec<SnapshotId>),
}

/// What two repositories hold of one cluster.
#[derive(Debug, Clone)]
pub struct Survey {
    source: Inventory,
    target: ClusterObjects,
    /// What was deleted in the target on purpose.
    deleted: BTreeSet<SnapshotId>,
}

impl Survey {
    /// Looks at both. `before` is an earlier survey: manifests that it knows are not read again.
    ///
    /// # Errors
    /// [`Error::CopySource`] and [`Error::CopyTarget`] for what the stores say.
    pub async fn take(
        from: &Repository,
        to: &Repository,
        cluster: &ClusterName,
        before: Option<Self>,
    ) -> Result<Self, Error> {
        let location = to.location().to_string();
        let source = match before {
            Some(before) => before.source.read_again(from, cluster).await,
            None => from.inventory(cluster).await,
        };
        let source = source.map_err(Error::CopySource)?;
        if source.objects.count == 0 {
            from.require_cluster(cluster).await.map_err(Error::CopySource)?;
        }
        let failed =
            |error| Error::CopyTarget { location: location.clone(), error: Box::new(error) };
        let target = to.list_objects(cluster).await.map_err(failed)?;
        let here: BTreeSet<_> = target.ids.iter().collect();
        // Nobody asks the ledger where nothing is missing.
        let deleted = if source.entries.keys().all(|id| here.contains(id)) {
            BTreeSet::new()
        } else {
            to.ledger(cluster).await.map_err(failed)?.deleted_ids()
        };
        Ok(Self { source, target, deleted })
    }

    /// What becomes of each snapshot that is wanted, newest first; those that are there are left
    /// out unless they are named. What is dated ahead was saved when its manifest was written.
    #[must_use]
    pub fn rows(&self, wanted: &Wanted, now: DateTime<Utc>) -> Vec<CopiedSnapshot> {
        let here = self.ids_there();
        let named = matches!(wanted, Wanted::Named(_));
        let is_wanted = |id: &SnapshotId| match wanted {
            Wanted::All => true,
            Wanted::Since(time) => {
                let stored_at = self.source.objects.stored_at.get(id).copied();
                let saved = if id.time() > now { stored_at.unwrap_or(now) } else { id.time() };
                saved >= *time
            }
            Wanted::Named(ids) => ids.contains(id),
        };
        let believed = self.source.entries.iter().rev().filter(|(_, entry)| entry.trusted);
        let rows = believed.filter(|(id, _)| is_wanted(id)).map(|(id, entry)| {
            let outcome = match () {
                () if here.contains(id) => CopyOutcome::There,
                () if self.deleted.contains(id) && !named => CopyOutcome::DeletedThere,
                () => CopyOutcome::Missing,
            };
            CopiedSnapshot { id: *id, stored_size: entry.stored_size, outcome, reason: None }
        });
        rows.filter(|row| named || row.outcome != CopyOutcome::There).collect()
    }

    /// Snapshots that are in the target, with their images: one whose image is gone or has another
    /// size is copied again.
    #[must_use]
    pub fn ids_there(&self) -> BTreeSet<SnapshotId> {
        let whole = |id: &&SnapshotId| {
            self.source.entries.get(id).is_none_or(|entry| {
                let image = self.target.images.get(&entry.image);
                image.is_some_and(|image| image.size == entry.stored_size)
            })
        };
        self.target.ids.iter().filter(whole).copied().collect()
    }

    /// Snapshots of the target whose place another one of the source has taken, for other
    /// recipients: the old one, and the new one.
    pub(super) fn replaced(&self) -> impl Iterator<Item = (SnapshotId, SnapshotId)> {
        let entries = self.source.entries.iter();
        let believed = entries.filter(|(_, entry)| entry.trusted);
        let pairs = believed.filter_map(|(new, entry)| Some((entry.replaces?, *new)));
        let moment = |id: &SnapshotId| (id.time(), id.revision());
        pairs.filter(move |(old, new)| moment(old) == moment(new) && self.target.ids.contains(old))
    }

    /// How many snapshots of the source are in the target.
    #[must_use]
    pub fn there(&self) -> u64 {
        let here = self.ids_there();
        self.source.entries.keys().filter(|id| here.contains(id)).count() as u64
    }

    /// Ids of the repositories that the snapshots of the source were written into.
    #[must_use]
    pub fn homes(&self) -> BTreeSet<&str> {
        let believed = self.source.entries.values().filter(|entry| entry.trusted);
        believed.filter_map(|entry| entry.home.as_deref()).collect()
    }

    /// Manifests of the source that cannot be used.
    #[must_use]
    pub fn unusable(&self) -> &[Unusable] {
        &self.source.unusable
    }

    /// What the source holds.
    #[must_use]
    pub const fn inventory(&self) -> &Inventory {
        &self.source
    }
}
