//! Detects reasons to doubt a snapshot whose data is intact, so that the user is warned before
//! relying on it.

use std::collections::BTreeSet;
use std::fmt;

use chrono::{DateTime, Utc};
use etcdr_repository::newest::WINDOW;
use etcdr_repository::{Candidate, Lineages, Listing, Loss, Repository};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{ClusterId, Notice, NoticeKind};

/// A reason to doubt a snapshot. An anomaly never blocks a restore, because the snapshot may be the
/// only one left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SnapshotAnomaly {
    /// The manifest marks the snapshot as suspect for the given reason.
    MarkedSuspect(String),
    /// The snapshot was taken after its etcd cluster lost data.
    AfterLoss(Loss),
    /// The snapshot is from a new etcd cluster that lacks the data of the previous one.
    AfterOtherCluster(Loss, ClusterId),
}

impl SnapshotAnomaly {
    /// Returns the notice for a user who selected the snapshot. `is_relative` means that the name
    /// could have meant the other side of a break, unlike an ID.
    pub(crate) fn notice(&self, is_relative: bool) -> Notice {
        let applies = |loss: &Loss| loss.is_behind || loss.is_active && is_relative;
        let kind = match self {
            Self::MarkedSuspect(_) => NoticeKind::SnapshotSuspect,
            Self::AfterLoss(loss) if applies(loss) => NoticeKind::RevisionWentBack,
            Self::AfterOtherCluster(loss, _) if applies(loss) => NoticeKind::ClusterStartedEmpty,
            Self::AfterLoss(_) | Self::AfterOtherCluster(..) => NoticeKind::LineageBreak,
        };
        kind.with(self.to_string())
    }
}

impl fmt::Display for SnapshotAnomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MarkedSuspect(reason) => write!(f, "this snapshot is suspect: {reason}"),
            Self::AfterLoss(Loss { origin, last, .. }) => write!(
                f,
                "{origin}, so this snapshot lacks data that was backed up. To restore that data, \
                 use snapshot {last}"
            ),
            Self::AfterOtherCluster(loss, _) => write!(
                f,
                "this snapshot is from a new etcd cluster that was not restored from the previous \
                 one. The previous cluster had reached at least revision {}. To restore the \
                 previous cluster, use snapshot {}",
                loss.last.revision(),
                loss.last
            ),
        }
    }
}

/// Returns the anomalies of a snapshot.
pub(crate) async fn detect_anomalies(
    repository: &Repository,
    listing: &Listing,
    manifest: &Manifest,
    now: DateTime<Utc>,
) -> Vec<SnapshotAnomaly> {
    let to_anomaly = |loss: Loss| match loss.cluster_id.zip(manifest.cluster_id) {
        Some((other, own)) if other != own => SnapshotAnomaly::AfterOtherCluster(loss, other),
        _ => SnapshotAnomaly::AfterLoss(loss),
    };
    let loss = find_loss(repository, listing, manifest, now).await;
    let suspect = manifest.suspect.iter().cloned().map(SnapshotAnomaly::MarkedSuspect);
    suspect.chain(loss.map(to_anomaly)).collect()
}

/// Returns the loss that precedes a snapshot.
///
/// Other manifests are read only if this one records a break, or if an earlier snapshot's ID shows
/// a higher revision. Unreadable manifests are ignored.
pub(crate) async fn find_loss(
    repository: &Repository,
    listing: &Listing,
    manifest: &Manifest,
    now: DateTime<Utc>,
) -> Option<Loss> {
    // The listing is sorted newest first, but IDs do not order snapshots within a second.
    let earlier = listing.ids.iter().filter(|id| id.time() <= manifest.id.time());
    let earlier = earlier.take(WINDOW + 1);
    let record = manifest.lineage();
    let origin = record.as_ref().and_then(|record| record.origin);
    let found_break = record
        .iter()
        .flat_map(|record| &record.checks)
        .any(|check| origin.is_none() && check.verdict.is_break());
    let may_follow_loss = origin.is_some_and(|origin| origin.kind.is_loss())
        || found_break
        || earlier.clone().any(|id| id.revision() > manifest.revision);
    if !may_follow_loss {
        return None;
    }

    // The newest snapshots show whether the alarm is still active.
    let mut ids: BTreeSet<_> = earlier.chain(listing.ids.iter().take(WINDOW)).copied().collect();
    ids.extend(origin.map(|origin| origin.previous).filter(|id| listing.ids.contains(id)));
    ids.remove(&manifest.id);
    let (loaded, _) = repository.manifests(&manifest.cluster, &Vec::from_iter(ids)).await;

    let manifests = || loaded.iter().map(|loaded| &loaded.manifest).chain([manifest]);
    let to_candidate = |manifest: &Manifest| {
        Candidate::from_manifest(manifest, listing.stored_at.get(&manifest.id).copied(), now)
    };
    let candidates: Vec<_> = manifests().map(to_candidate).collect();
    Lineages::new(&candidates, &manifests().collect()).loss_before(&manifest.id, now)
}
