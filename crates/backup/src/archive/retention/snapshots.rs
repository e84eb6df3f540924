//! Selects the snapshots that a prune keeps, and those that a copy takes, without I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_repository::retention::{self, Policy, RetentionVerdict};
use etcdr_repository::{Candidate, HoldState, Inventory, Lineages};
use etcdr_schemas::SnapshotId;

/// Decides whether to keep or delete each snapshot, newest first. A snapshot that a re-encrypted
/// copy has replaced is not subject to the retention rules.
pub fn decide_snapshot_retention(
    policy: &Policy,
    inventory: &Inventory,
    mut candidates: Vec<Candidate>,
    timelines: &[ArchivedTimeline],
    holds: &BTreeMap<SnapshotId, HoldState>,
) -> Vec<RetentionVerdict> {
    let replaced = inventory.take_replaced(&mut candidates);
    let lineages = Lineages::with_timelines(&candidates, &inventory.states, timelines);
    let policy =
        policy.with_lineages(&lineages).with_copies(&inventory.copies_of_saves(&candidates));
    let mut verdicts = retention::decide(&policy, &candidates, holds);
    verdicts.extend(replaced.iter().map(|(old, new)| retention::replaced(old, new, holds)));
    verdicts.sort_unstable_by_key(|verdict| Reverse(verdict.candidate.id));
    verdicts
}

/// The selection of snapshots to copy.
#[derive(Debug, Clone)]
pub enum Wanted {
    /// All snapshots that the destination lacks, except those that were deleted from it.
    All,
    /// Like [`Wanted::All`], but only the snapshots saved at or after this time, and older ones
    /// that are needed to restore the end of a lineage.
    Since(DateTime<Utc>),
    /// The given snapshots, even if they were deleted from the destination.
    Named(Vec<SnapshotId>),
}

impl Wanted {
    /// Returns `true` if the snapshot `id` of the repository with this inventory is selected.
    pub fn includes(
        &self,
        id: &SnapshotId,
        inventory: &Inventory,
        needed_by_ends: Option<&BTreeSet<SnapshotId>>,
        now: DateTime<Utc>,
    ) -> bool {
        match self {
            Self::All => true,
            Self::Since(time) => {
                let stored_at = inventory.objects.stored_at.get(id).copied();
                let saved_at = if id.time() > now { stored_at.unwrap_or(now) } else { id.time() };
                saved_at >= *time || needed_by_ends.is_some_and(|it| it.contains(id))
            }
            Self::Named(ids) => ids.contains(id),
        }
    }
}
