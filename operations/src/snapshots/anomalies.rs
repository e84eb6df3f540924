//! What speaks against a snapshot that nothing is wrong with as an object: what is said before
//! somebody relies on it.

use std::fmt;

use chrono::{DateTime, Utc};
use etcdr_repository::{Candidate, Listing, Repository, newest};
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::{ClusterId, Notice, NoticeKind, SnapshotId};

/// A reason to look twice. None of them keeps a restore from going on: it may be the last chance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Anomaly {
    /// A reason that the manifest names itself.
    Suspect(String),
    /// An earlier snapshot of the same etcd cluster holds a higher revision.
    WentBack {
        /// This one.
        id: SnapshotId,
        /// The earlier one.
        earlier: SnapshotId,
    },
    /// An earlier snapshot of another etcd cluster holds a higher revision: a restored cluster goes
    /// on above it, and this one has begun with nothing.
    BeganAnew {
        /// The other etcd cluster.
        cluster_id: ClusterId,
        /// Its newest snapshot.
        earlier: SnapshotId,
    },
}

impl Anomaly {
    pub(crate) fn notice(&self) -> Notice {
        let kind = match self {
            Self::Suspect(_) => NoticeKind::SnapshotSuspect,
            Self::WentBack { .. } => NoticeKind::RevisionWentBack,
            Self::BeganAnew { .. } => NoticeKind::ClusterStartedEmpty,
        };
        kind.with(self.to_string())
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Suspect(reason) => write!(f, "this snapshot is suspect: {reason}"),
            Self::WentBack { id, earlier } => write!(
                f,
                "this snapshot is at revision {}, but the earlier snapshot {earlier} of the same \
                 etcd cluster is at revision {}. The cluster was rolled back or lost data, so \
                 only the earlier snapshot contains the changes in between",
                id.revision(),
                earlier.revision()
            ),
            Self::BeganAnew { cluster_id, earlier } => write!(
                f,
                "this snapshot is from a new etcd cluster that was not restored from the previous \
                 one. The previous cluster had reached at least revision {}. To restore the \
                 previous cluster, use `now@{cluster_id}`",
                earlier.revision()
            ),
        }
    }
}

/// The doubts about a snapshot. Reads the manifests of earlier ones only where their ids show a
/// higher revision. What cannot be read says nothing.
pub(crate) async fn of(
    repository: &Repository,
    listing: &Listing,
    manifest: &Manifest,
    now: DateTime<Utc>,
) -> Vec<Anomaly> {
    let mut found: Vec<_> = manifest.suspect.iter().cloned().map(Anomaly::Suspect).collect();
    let candidate = |manifest: &Manifest| {
        Candidate::of(manifest, listing.stored_at.get(&manifest.id).copied(), now)
    };
    let earlier = listing.ids.iter().filter(|id| id.time() < manifest.id.time());
    // The listing has the latest first.
    let above = earlier.take(newest::WINDOW).filter(|id| id.revision() > manifest.revision);
    let above: Vec<_> = above.copied().collect();
    if !above.is_empty() {
        let (loaded, _) = repository.manifests(&manifest.cluster, &above).await;
        let mut all: Vec<_> = loaded.iter().map(|one| candidate(&one.manifest)).collect();
        newest::sort(&mut all);
        let went_back = newest::went_back(&all, &candidate(manifest));
        found.extend(went_back.map(|one| Anomaly::WentBack { id: manifest.id, earlier: one.id }));
        let other = |one: &&Candidate| one.cluster_id != manifest.cluster_id && !one.imported;
        let other = all.iter().find(other).filter(|_| manifest.kind == ImageKind::Full);
        found.extend(other.and_then(|one| {
            Some(Anomaly::BeganAnew { cluster_id: one.cluster_id?, earlier: one.id })
        }));
    }
    found
}
