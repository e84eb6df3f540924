//! Finds the snapshots that a policy would delete although an earlier prune has kept them.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use etcdr_repository::retention::{self, Policy};
use etcdr_repository::{Candidate, Repository};
use etcdr_schemas::SnapshotId;
use etcdr_schemas::config::Retention;
use etcdr_schemas::report::{PruneAction, PruneReport};

use super::read_prune_input;
use crate::Error;

/// Returns those deletions of the dry run `plan` that an earlier prune must have avoided on
/// purpose, and the recorded policy if it differs.
pub async fn find_kept_on_purpose(
    repository: &Repository,
    plan: &PruneReport,
) -> Result<(Vec<SnapshotId>, Option<Retention>), Error> {
    let PruneReport { cluster, policy, decided_at, .. } = plan;
    let mut pruned_at = repository.last_prune(cluster).await?.map(|run| run.at);
    if pruned_at.is_none() {
        // Earlier versions leave only the deletion log.
        let deleted = repository.ledger(cluster).await?.deleted(&|_| false);
        pruned_at = deleted.iter().map(|it| it.id.time()).max();
    }
    let recorded = match repository.prune_policy(cluster).await? {
        Some((recorded, at)) if recorded == *policy && Some(at) >= pruned_at => {
            return Ok((Vec::new(), None));
        }
        recorded => recorded.map(|(recorded, _)| recorded).filter(|it| it != policy),
    };

    let candidates = read_prune_input(repository, cluster, *decided_at).await?.candidates;
    let earlier = recorded.as_ref().and_then(|it| Policy::new(it).ok());
    let wanted = wanted_snapshots(&candidates, &Policy::new(policy)?, earlier.as_ref(), pruned_at);
    let deleted = plan.snapshots.iter().filter(|it| it.action == PruneAction::Delete);
    Ok((deleted.map(|it| it.id).filter(|id| wanted.contains(id)).collect(), recorded))
}

/// Returns the snapshots that the `earlier` policy keeps, and those that `planned` would already
/// have deleted at the time of the last prune.
fn wanted_snapshots(
    candidates: &[Candidate],
    planned: &Policy,
    earlier: Option<&Policy>,
    pruned_at: Option<DateTime<Utc>>,
) -> BTreeSet<SnapshotId> {
    let decide = |policy, candidates| retention::decide(policy, candidates, &BTreeMap::new());
    let pruned: Vec<_> =
        candidates.iter().filter(|it| Some(it.id.time()) <= pruned_at).copied().collect();
    let survivors = decide(planned, &pruned).into_iter().filter(|it| !it.keeps());
    let kept = earlier
        .into_iter()
        .flat_map(|it| decide(it, candidates))
        .filter(retention::RetentionVerdict::keeps);
    survivors.chain(kept).map(|it| it.candidate.id).collect()
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;
    use etcdr_repository::{SnapshotTime, VerificationStatus};
    use etcdr_schemas::Revision;

    use super::*;

    #[test]
    fn snapshot_is_wanted_if_it_survived_a_prune_or_the_recorded_policy_keeps_it() {
        let day = |number| DateTime::UNIX_EPOCH + TimeDelta::days(number);
        let candidates = [6, 5, 4, 3, 2, 1].map(|number| Candidate {
            id: SnapshotId::new(day(number), Revision(number), 0),
            taken: SnapshotTime::At(day(number)),
            cluster_id: None,
            imported: false,
            lineage: None,
            stored_size: 1,
            proof: VerificationStatus::ReadBack,
        });
        let daily = |days| {
            Policy::new(&Retention { keep_daily: Some(days), ..Retention::default() }).unwrap()
        };
        // The recorded `keep_daily`, the day of the last prune, and the wanted days.
        let cases: [(_, _, &[i64]); 5] = [
            (None, None, &[]),
            (None, Some(2), &[]),
            (None, Some(4), &[1, 2]),
            (Some(3), Some(2), &[4, 5, 6]),
            (Some(1), Some(4), &[1, 2, 6]),
        ];
        for (recorded, pruned, expected) in cases {
            let wanted = wanted_snapshots(
                &candidates,
                &daily(2),
                recorded.map(daily).as_ref(),
                pruned.map(day),
            );
            let days: Vec<_> = wanted.iter().map(|id| id.revision().0).collect();
            assert_eq!(days, expected, "{recorded:?}, {pruned:?}");
        }
    }
}
