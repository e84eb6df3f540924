//! Holds that are gone though nobody ended them here: whoever can delete from the store could else
//! have a prune delete what was held.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_repository::HoldState;
use etcdr_schemas::{ClusterName, SnapshotId};

use super::memory::Memory;
use crate::setup::state::HeldSnapshot;

/// Most holds that are remembered.
const MOST: usize = 10_000;

impl Memory {
    /// Snapshots that are there, were held when this machine pruned last, and have no hold now.
    #[must_use]
    pub fn vanished_holds(
        &self,
        cluster: &ClusterName,
        there: &[SnapshotId],
        holds: &BTreeMap<SnapshotId, HoldState>,
    ) -> Vec<SnapshotId> {
        let held = self.seen().held.into_iter();
        let own = held.filter(|one| one.cluster == *cluster).map(|one| one.id);
        own.filter(|id| there.contains(id) && !holds.contains_key(id)).collect()
    }

    /// Remembers what is held now, and nothing of before.
    pub fn note_holds(&self, cluster: &ClusterName, holds: &BTreeMap<SnapshotId, HoldState>) {
        let held = holds.iter().filter(|(_, hold)| hold.holding().is_some());
        let held = held.map(|(id, _)| HeldSnapshot { cluster: cluster.clone(), id: *id });
        let held: BTreeSet<_> = held.take(MOST).collect();
        self.change(|seen| {
            let others = seen.held.iter().filter(|one| one.cluster != *cluster).cloned();
            let all: BTreeSet<_> = others.take(MOST).chain(held).collect();
            let changed = all != seen.held;
            seen.held = all;
            changed
        });
    }

    /// Forgets a hold that is ended here.
    pub fn forget_hold(&self, id: &SnapshotId) {
        self.change(|seen| {
            let before = seen.held.len();
            seen.held.retain(|one| one.id != *id);
            seen.held.len() < before
        });
    }
}
