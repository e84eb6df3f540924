//! Checks that a manifest links to an existing manifest, or to one that was deliberately deleted.

use chrono::{DateTime, Utc};
use etcdr_schemas::manifest::ImageKind;
use etcdr_schemas::report::Unusable;
use etcdr_schemas::{ClusterId, ClusterName, Sha256Digest, SnapshotId};
use futures_util::StreamExt as _;

use crate::catalog::LoadedManifest;
use crate::error::{Error, Result, StoreFault};
use crate::newest::WINDOW;
use crate::repository::Repository;
use crate::store::overlap::Work;

/// The number of manifests to search on each side of a snapshot for its predecessor.
///
/// The predecessor was among the newest [`WINDOW`] snapshots at commit time, but imported snapshots
/// and snapshots of another etcd cluster may have been added in between. Without a limit, one
/// broken link would cause every manifest to be read.
const MAX_PREDECESSOR_DISTANCE: usize = 2 * WINDOW;

/// The status of the link from a manifest to its predecessor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Chain {
    /// The manifest has no link, which marks it as the first in its chain.
    First,
    /// The manifest links to this existing snapshot.
    Follows(SnapshotId),
    /// The manifest links to this snapshot, which the deletion log lists as deliberately deleted.
    Pruned(SnapshotId),
    /// The preceding manifest is missing or has been modified.
    Broken {
        /// The unreadable pages of the deletion log, which might explain the gap.
        unusable_pages: Vec<Unusable>,
    },
}

impl Repository {
    /// Checks the link from a manifest to its predecessor.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request to the storage backend fails.
    pub async fn chain(&self, loaded: &LoadedManifest) -> Result<Chain> {
        let Some(expected) = loaded.manifest.previous_manifest_sha256 else {
            return Ok(Chain::First);
        };

        let cluster = &loaded.manifest.cluster;
        let id = loaded.manifest.id;
        let listing = self.list(cluster).await?;
        // A snapshot that is dated in the future links to one that existed when it was stored.
        let effective_time = |id: &SnapshotId| match listing.stored_at.get(id) {
            Some(stored_at) => id.time().min(*stored_at),
            None => id.time(),
        };
        let position = (effective_time(&id), id);
        if let Some(previous) =
            self.find_manifest_by_checksum(cluster, &listing.ids, position, expected).await?
        {
            return Ok(Chain::Follows(previous));
        }

        let ledger = self.ledger(cluster).await?;
        // List again after reading the deletion log, so that a snapshot that was deleted since the
        // first listing does not count as existing.
        let ids = self.list(cluster).await?.ids;
        let chains =
            ledger.deleted_chains(&|id| ids.binary_search_by(|other| id.cmp(other)).is_ok());
        let oldest = self.oldest_snapshot_time(cluster, &ids, loaded.manifest.cluster_id).await?;

        let is_explained = match chains.get(&expected).map(|chain| (chain.last, chain.follows)) {
            Some((last, Some(digest))) => {
                chains.explains(&expected, |_| false, oldest)
                    || self
                        .find_manifest_by_checksum(
                            cluster,
                            &ids,
                            (effective_time(&last), last),
                            digest,
                        )
                        .await?
                        .is_some()
            }
            Some((_, None)) => true,
            None => false,
        };

        match ledger.snapshot(&expected).filter(|_| is_explained) {
            Some(pruned) => Ok(Chain::Pruned(pruned)),
            None => Ok(Chain::Broken { unusable_pages: ledger.unusable_pages }),
        }
    }

    /// Returns the time of the oldest non-imported snapshot of an etcd cluster. Only the oldest
    /// [`WINDOW`] snapshots are searched, so the result is `None` if too many imported ones precede
    /// it.
    async fn oldest_snapshot_time(
        &self,
        cluster: &ClusterName,
        ids: &[SnapshotId],
        cluster_id: Option<ClusterId>,
    ) -> Result<Option<DateTime<Utc>>> {
        for id in ids.iter().rev().take(WINDOW) {
            match self.manifest(cluster, id).await {
                Ok(loaded)
                    if loaded.manifest.kind == ImageKind::Full
                        && loaded.manifest.cluster_id == cluster_id =>
                {
                    return Ok(Some(id.time()));
                }
                Err(error) if error.store_fault().is_some_and(StoreFault::is_transient) => {
                    return Err(error);
                }
                // The snapshot is imported, from another cluster, deleted or unusable.
                _ => {}
            }
        }
        Ok(None)
    }

    /// Searches the snapshots around `time`, except `id`, for the manifest with the `expected`
    /// checksum.
    async fn find_manifest_by_checksum(
        &self,
        cluster: &ClusterName,
        ids: &[SnapshotId],
        (time, id): (DateTime<Utc>, SnapshotId),
        expected: Sha256Digest,
    ) -> Result<Option<SnapshotId>> {
        // Search both sides, because a save that started earlier may have been committed later. Try
        // the nearest older snapshots first.
        let position = ids.partition_point(|other| (other.time(), *other) > (time, id));
        let older = ids.iter().skip(position).take(MAX_PREDECESSOR_DISTANCE);
        let newer = ids.iter().take(position).rev().take(MAX_PREDECESSOR_DISTANCE);

        let others: Vec<_> = older.chain(newer).copied().filter(|other| *other != id).collect();

        // The first one is nearly always the predecessor, so no other is requested with it.
        let read = |other| async move { (other, self.read_manifest_bytes(cluster, &other).await) };
        let mut reads = self.overlap(Work::Request).run_first_alone(others.into_iter().map(read));

        while let Some((other, bytes)) = reads.next().await {
            match bytes {
                Ok(bytes) if Sha256Digest::of(&bytes) == expected => return Ok(Some(other)),
                // Skip neighbors that do not match, are invalid, or were pruned after the listing.
                Ok(_) | Err(Error::Damaged { .. }) => {}
                Err(error) if error.store_fault() == Some(StoreFault::Missing) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}
