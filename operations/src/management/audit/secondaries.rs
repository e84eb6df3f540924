//! Accounts for snapshots that exist only in a secondary repository, as after a failover.

use std::collections::BTreeSet;

use etcdr_repository::{Candidate, Clusters, Ledger};
use etcdr_schemas::SnapshotId;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::Finding;

use super::kinds;
use crate::snapshots::replicas::SecondarySnapshots;

/// The snapshots that the audited repository does not have, and did not delete.
#[derive(Debug, Default)]
pub(super) struct OnlyElsewhere {
    /// The newest restorable one of each secondary repository.
    pub(super) newest: Vec<Candidate>,
    /// One finding for each secondary repository that has any.
    pub(super) findings: Vec<Finding>,
}

pub(super) fn compare(
    secondaries: &[SecondarySnapshots],
    listed: &[SnapshotId],
    ledger: Option<&Ledger>,
) -> OnlyElsewhere {
    let mut known = ledger.map(Ledger::deleted_ids).unwrap_or_default();
    known.extend(listed);

    let mut result = OnlyElsewhere::default();
    for SecondarySnapshots { repository, ids, newest } in secondaries {
        let unknown: BTreeSet<_> = ids.iter().filter(|id| !known.contains(id)).collect();
        let Some(last) = unknown.last() else { continue };

        let message = format!(
            "found {} only in this secondary repository; the latest is {last}",
            counted(unknown.len(), "snapshot")
        );
        result.findings.push(kinds::ONLY_IN_SECONDARY.at(repository, message));
        result.newest.extend(newest.filter(|newest| unknown.contains(&newest.id)));
    }
    result
}

/// Adds the snapshots of secondary repositories to the audited ones. Those of another etcd cluster
/// are left out, because they must not make stale backups look fresh.
pub(super) fn with_snapshots(audited: &[Candidate], others: &[Candidate]) -> Vec<Candidate> {
    let current = Clusters::of(audited).current;
    let related = others.iter().filter(|other| audited.is_empty() || other.cluster_id == current);
    audited.iter().chain(related).copied().collect()
}
