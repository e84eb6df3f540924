//! Detects reasons to doubt a snapshot whose data is intact, so that the user is warned before
//! relying on it.

use std::fmt;

use chrono::{DateTime, Utc};
use etcdr_repository::{Listing, Loss, Repository};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{Notice, NoticeKind};

use crate::archive::read_losses_before;

/// A reason to doubt a snapshot. It never blocks a restore by ID, because the snapshot may be the
/// only one left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SnapshotAnomaly {
    /// The manifest marks the snapshot as suspect for the given reason.
    MarkedSuspect(String),
    /// The snapshot was taken after its etcd cluster lost data.
    AfterLoss(Loss),
    /// The snapshot is from a new etcd cluster that lacks the data of the previous one.
    AfterOtherCluster(Loss),
}

impl SnapshotAnomaly {
    /// Returns the notice for a user who selected the snapshot. `is_relative` means that the name
    /// could have meant the other side of a break, unlike an ID.
    pub(crate) fn notice(&self, is_relative: bool) -> Notice {
        let applies = |loss: &Loss| loss.is_behind || loss.is_active && is_relative;
        let kind = match self {
            Self::MarkedSuspect(_) => NoticeKind::SnapshotSuspect,
            Self::AfterLoss(loss) if applies(loss) => NoticeKind::RevisionWentBack,
            Self::AfterOtherCluster(loss) if applies(loss) => NoticeKind::ClusterStartedEmpty,
            Self::AfterLoss(_) | Self::AfterOtherCluster(..) => NoticeKind::LineageBreak,
        };
        kind.with(self.to_string())
    }

    /// Returns the loss, if its alarm is active.
    pub(crate) const fn alarm(&self) -> Option<&Loss> {
        match self {
            Self::AfterLoss(loss) | Self::AfterOtherCluster(loss) if loss.is_active => Some(loss),
            _ => None,
        }
    }
}

impl fmt::Display for SnapshotAnomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MarkedSuspect(reason) => write!(f, "this snapshot is suspect: {reason}"),
            Self::AfterLoss(loss) => write!(
                f,
                "{}, so this snapshot lacks data that was backed up. To restore that data, use {}",
                loss.origin,
                describe_last_point(loss)
            ),
            Self::AfterOtherCluster(loss) => write!(
                f,
                "this snapshot is from a new etcd cluster that was not restored from the previous \
                 one. The previous cluster had reached at least revision {}. To restore the \
                 previous cluster, use {}",
                loss.revision(),
                describe_last_point(loss)
            ),
        }
    }
}

fn describe_last_point(loss: &Loss) -> String {
    match loss.last_change {
        Some(change) => format!("`{}`", change.pinned_name()),
        None => format!("snapshot {}", loss.last),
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
        Some((other, own)) if other != own => SnapshotAnomaly::AfterOtherCluster(loss),
        _ => SnapshotAnomaly::AfterLoss(loss),
    };
    let mut losses = read_losses_before(repository, listing, manifest, now).await.into_iter();
    let first = losses.next();
    let losses = first.into_iter().chain(losses.filter(|loss| loss.is_active));
    let suspect = manifest.suspect.iter().cloned().map(SnapshotAnomaly::MarkedSuspect);
    suspect.chain(losses.map(to_anomaly)).collect()
}
