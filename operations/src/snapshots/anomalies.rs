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
pub(crate) enum Anomaly {
    /// The manifest marks the snapshot as suspect for the given reason.
    Suspect(String),
    /// An earlier snapshot of the same etcd cluster has a higher revision.
    RevisionDecreased {
        /// The snapshot being checked.
        id: SnapshotId,
        /// The earlier snapshot with the higher revision.
        earlier: SnapshotId,
    },
    /// An earlier snapshot of a different etcd cluster has a higher revision. A restored cluster
    /// would have continued above that revision, so this cluster started empty.
    StartedEmpty {
        /// The ID of the previous etcd cluster.
        cluster_id: ClusterId,
        /// The newest snapshot of the previous etcd cluster.
        earlier: SnapshotId,
    },
}

impl Anomaly {
    pub(crate) fn notice(&self) -> Notice {
        let kind = match self {
            Self::Suspect(_) => NoticeKind::SnapshotSuspect,
            Self::RevisionDecreased { .. } => NoticeKind::RevisionWentBack,
            Self::StartedEmpty { .. } => NoticeKind::ClusterStartedEmpty,
        };
        kind.with(self.to_string())
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Suspect(reason) => write!(f, "this snapshot is suspect: {reason}"),
            Self::RevisionDecreased { id, earlier } => write!(
                f,
                "this snapshot is at revision {}, but the earlier snapshot {earlier} of the same \
                 etcd cluster is at revision {}. The cluster was rolled back or lost data, so \
                 only the earlier snapshot contains the changes in between",
                id.revision(),
                earlier.revision()
            ),
            Self::StartedEmpty { cluster_id, earlier } => write!(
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
pub(crate) async fn detect(
    repository: &Repository,
    listing: &Listing,
    manifest: &Manifest,
    now: DateTime<Utc>,
) -> Vec<Anomaly> {
    let mut anomalies: Vec<_> = manifest.suspect.iter().cloned().map(Anomaly::Suspect).collect();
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
        anomalies.push(Anomaly::RevisionDecreased { id: manifest.id, earlier: earlier.id });
    }

    let is_other_cluster =
        |candidate: &&Candidate| candidate.cluster_id != manifest.cluster_id && !candidate.imported;
    if let Some(earlier) = candidates.iter().find(is_other_cluster)
        && manifest.kind == ImageKind::Full
        && let Some(cluster_id) = earlier.cluster_id
    {
        anomalies.push(Anomaly::StartedEmpty { cluster_id, earlier: earlier.id });
    }
    anomalies
}
