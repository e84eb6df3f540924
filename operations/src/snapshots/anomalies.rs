//! Detects reasons to doubt a snapshot whose data is intact, so that the user is warned before
//! relying on it.

use std::fmt;

use chrono::{DateTime, Utc};
use etcdr_repository::{Candidate, Listing, Repository, newest};
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::{ClusterId, Notice, NoticeKind, SnapshotId};

/// A reason to doubt a snapshot. An anomaly never blocks a restore, because the snapshot may be the
/// only one left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SnapshotAnomaly {
    /// The manifest marks the snapshot as suspect for the given reason.
    MarkedSuspect(String),
    /// An earlier snapshot of the same etcd cluster has a higher revision.
    RevisionDecreased {
        /// The snapshot being checked.
        id: SnapshotId,
        /// The earlier snapshot with the higher revision.
        earlier: SnapshotId,
    },
    /// An earlier snapshot of a different etcd cluster has a higher revision. A restored cluster
    /// would have continued above that revision, so this cluster started empty.
    ClusterStartedEmpty {
        /// The ID of the previous etcd cluster.
        cluster_id: ClusterId,
        /// The newest snapshot of the previous etcd cluster.
        earlier: SnapshotId,
    },
}

impl SnapshotAnomaly {
    pub(crate) fn notice(&self) -> Notice {
        let kind = match self {
            Self::MarkedSuspect(_) => NoticeKind::SnapshotSuspect,
            Self::RevisionDecreased { .. } => NoticeKind::RevisionWentBack,
            Self::ClusterStartedEmpty { .. } => NoticeKind::ClusterStartedEmpty,
        };
        kind.with(self.to_string())
    }
}

impl fmt::Display for SnapshotAnomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MarkedSuspect(reason) => write!(f, "this snapshot is suspect: {reason}"),
            Self::RevisionDecreased { id, earlier } => write!(
                f,
                "this snapshot is at revision {}, but the earlier snapshot {earlier} of the same \
                 etcd cluster is at revision {}. The cluster was rolled back or lost data, so \
                 only the earlier snapshot contains the changes in between",
                id.revision(),
                earlier.revision()
            ),
            Self::ClusterStartedEmpty { cluster_id, earlier } => write!(
                f,
                "this snapshot is from a new etcd cluster that was not restored from the previous \
                 one. The previous cluster had reached at least revision {}. To restore the \
                 previous cluster, use `now@{cluster_id}`",
                earlier.revision()
            ),
        }
    }
}

/// Returns the anomalies of a snapshot.
///
/// An earlier manifest is read only if its ID shows a higher revision. Unreadable manifests are
/// ignored.
pub(crate) async fn detect_anomalies(
    repository: &Repository,
    listing: &Listing,
    manifest: &Manifest,
    now: DateTime<Utc>,
) -> Vec<SnapshotAnomaly> {
    let mut anomalies: Vec<_> =
        manifest.suspect.iter().cloned().map(SnapshotAnomaly::MarkedSuspect).collect();
    let to_candidate = |manifest: &Manifest| {
        Candidate::from_manifest(manifest, listing.stored_at.get(&manifest.id).copied(), now)
    };

    // The listing is sorted newest first.
    let higher_ids: Vec<_> = listing
        .ids
        .iter()
        .filter(|id| id.time() < manifest.id.time())
        .take(newest::WINDOW)
        .filter(|id| id.revision() > manifest.revision)
        .copied()
        .collect();
    if higher_ids.is_empty() {
        return anomalies;
    }

    let (loaded, _) = repository.manifests(&manifest.cluster, &higher_ids).await;
    let mut candidates: Vec<_> =
        loaded.iter().map(|loaded| to_candidate(&loaded.manifest)).collect();
    newest::sort(&mut candidates);
    if let Some(earlier) = newest::find_rollback_before(&candidates, &to_candidate(manifest)) {
        anomalies.push(SnapshotAnomaly::RevisionDecreased { id: manifest.id, earlier: earlier.id });
    }

    let is_other_cluster =
        |candidate: &&Candidate| candidate.cluster_id != manifest.cluster_id && !candidate.imported;
    if let Some(earlier) = candidates.iter().find(is_other_cluster)
        && manifest.kind == ImageKind::Full
        && let Some(cluster_id) = earlier.cluster_id
    {
        anomalies.push(SnapshotAnomaly::ClusterStartedEmpty { cluster_id, earlier: earlier.id });
    }
    anomalies
}
