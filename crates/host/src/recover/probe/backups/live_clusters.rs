//! Reads the last recovery point of each live etcd cluster, if several share the cluster name.

use etcdr_backup::archive::Finder;
use etcdr_schemas::ClusterId;
use etcdr_schemas::manifest::{Manifest, Member};
use etcdr_schemas::report::RecoverPoint;
use etcdr_setup::support::peer_addresses::PeerAddresses;

use super::AvailableBackups;

/// One of several etcd clusters that are being backed up under one cluster name.
#[derive(Debug, Clone)]
pub(crate) struct LiveCluster {
    /// The last recovery point, under its pinned name.
    pub(crate) last_point: RecoverPoint,
    pub(crate) has_this_host: bool,
}

impl LiveCluster {
    /// Reads the `live` clusters, given the newest snapshot of each etcd cluster.
    pub(super) async fn read_all(
        finder: &Finder<'_>,
        snapshots: &[Manifest],
        live: &[ClusterId],
        is_own: impl Fn(&Member) -> bool,
    ) -> Vec<Self> {
        let mut clusters = Vec::new();
        for snapshot in snapshots {
            let Some(id) = snapshot.cluster_id else { continue };
            if !live.contains(&id) {
                continue;
            }

            let mut backups = AvailableBackups::default();
            Box::pin(backups.read_newest_point_of_cluster(finder, snapshot)).await;
            let Some(point) = backups.pinned_recovery_points().pop() else { continue };

            let peers = PeerAddresses::of(&snapshot.members);
            let what = format!("the newest backup of etcd cluster {id} at {peers}");
            let has_this_host = snapshot.members.iter().any(&is_own);
            clusters.push(Self { last_point: RecoverPoint { what, ..point }, has_this_host });
        }
        clusters
    }

    /// Returns `true` if this host's membership does not single out one of several `clusters`.
    pub(crate) fn need_choice(clusters: &[Self]) -> bool {
        clusters.len() > 1 && clusters.iter().filter(|cluster| cluster.has_this_host).count() != 1
    }
}
