//! Detects holds that have disappeared without being released on this host.
//!
//! Without this check, an attacker could delete a hold and let the next prune delete the snapshot.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_repository::HoldState;
use etcdr_schemas::{ClusterName, SnapshotId};

use super::memory::Memory;
use crate::state::HeldSnapshot;

/// The maximum number of holds to record for one cluster, and for all other clusters together.
const MAX_RECORDED_HOLDS: usize = 10_000;

impl Memory {
    /// Returns the snapshots in `existing` that had a hold when this host last pruned, but have
    /// none in `holds`.
    #[must_use]
    pub fn vanished_holds(
        &self,
        cluster: &ClusterName,
        existing: &[SnapshotId],
        holds: &BTreeMap<SnapshotId, HoldState>,
    ) -> Vec<SnapshotId> {
        let held = self.read_seen_snapshots().held.into_iter();
        let ids = held.filter(|snapshot| snapshot.cluster == *cluster).map(|snapshot| snapshot.id);
        ids.filter(|id| existing.contains(id) && !holds.contains_key(id)).collect()
    }

    /// Records the active holds of `cluster`, replacing those recorded earlier.
    pub fn note_holds(&self, cluster: &ClusterName, holds: &BTreeMap<SnapshotId, HoldState>) {
        let held = holds.iter().filter(|(_, hold)| hold.hold_description().is_some());
        let held = held.map(|(id, _)| HeldSnapshot { cluster: cluster.clone(), id: *id });
        let held: BTreeSet<_> = held.take(MAX_RECORDED_HOLDS).collect();

        self.update_seen_snapshots(|seen| {
            let others = seen.held.iter().filter(|snapshot| snapshot.cluster != *cluster).cloned();
            let updated: BTreeSet<_> = others.take(MAX_RECORDED_HOLDS).chain(held).collect();
            let is_changed = updated != seen.held;
            seen.held = updated;
            is_changed
        });
    }

    /// Removes the record of a hold that was released on this host.
    pub fn forget_hold(&self, id: &SnapshotId) {
        self.update_seen_snapshots(|seen| {
            let old_len = seen.held.len();
            seen.held.retain(|snapshot| snapshot.id != *id);
            seen.held.len() < old_len
        });
    }
}
