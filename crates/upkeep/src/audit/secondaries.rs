//! Accounts for snapshots that exist only in a secondary repository, as after a failover.

use std::collections::BTreeSet;

use etcdr_backup::lookup::replicas::SecondarySnapshots;
use etcdr_repository::{Candidate, Clusters, Ledger};
use etcdr_schemas::SnapshotId;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::Finding;

use super::kinds;

/// The snapshots that exist in a secondary repository, but were neither found in nor deleted from
/// the audited repository.
#[derive(Debug, Default)]
pub(super) struct SecondaryOnlySnapshots {
    /// The newest restorable snapshot of each secondary repository, if only that repository has it.
    pub(super) newest: Vec<Candidate>,
    /// One finding for each secondary repository that has such snapshots.
    pub(super) findings: Vec<Finding>,
}

/// Finds the snapshots that exist only in a secondary repository.
pub(super) fn find_secondary_only_snapshots(
    secondaries: &[SecondarySnapshots],
    listed: &[SnapshotId],
    ledger: Option<&Ledger>,
) -> SecondaryOnlySnapshots {
    let mut known_ids = ledger.map(Ledger::deleted_ids).unwrap_or_default();
    known_ids.extend(listed);

    let mut result = SecondaryOnlySnapshots::default();
    for SecondarySnapshots { repository, ids, newest } in secondaries {
        let unknown_ids: BTreeSet<_> = ids.iter().filter(|id| !known_ids.contains(id)).collect();
        let Some(last) = unknown_ids.last() else { continue };

        let message = format!(
            "found {} only in this secondary repository; the latest is {last}",
            counted(unknown_ids.len(), "snapshot")
        );
        result.findings.push(kinds::ONLY_IN_SECONDARY.at(repository, message));
        result.newest.extend(newest.filter(|newest| unknown_ids.contains(&newest.id)));
    }
    result
}

/// Adds the snapshots of secondary repositories to the audited ones. Snapshots of another etcd
/// cluster are excluded, because they must not make stale backups look fresh.
pub(super) fn merge_secondary_snapshots(
    audited: &[Candidate],
    others: &[Candidate],
) -> Vec<Candidate> {
    let current = Clusters::from_snapshots(audited).current;
    let related = others.iter().filter(|other| audited.is_empty() || other.cluster_id == current);
    audited.iter().chain(related).copied().collect()
}
