//! Tries whether the store keeps the condition "only where there is none" of a write: claims and
//! manifests rest on it. What `init` found out can change, by a new version of the store, or by a
//! gateway before it.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Claim, Error, Lineage, Repository, Slot, StoreFault};
use etcdr_schemas::ClusterName;
use etcdr_schemas::claim::{ClaimRecord, ClaimStage};

/// The schedule under which the store is tried; no user's can be named so.
const PROBE_SCHEDULE: &str = "_check";

/// Who tries it.
#[derive(Debug, Clone, Copy)]
pub struct By<'a> {
    /// Random text of this run.
    pub instance: &'a str,
    /// Its name.
    pub agent: &'a str,
}

/// What was found.
#[derive(Debug)]
pub struct Probed {
    /// Whether the second of two writes of one key was refused.
    pub kept: bool,
    /// When the first one was written, by the store's clock.
    pub stored_at: Option<DateTime<Utc>>,
    /// Whether it could be deleted.
    pub deleted: Result<(), Error>,
}

/// Writes one key twice, and deletes it.
///
/// # Errors
/// [`Error::Store`] when the store refuses or does not answer: nothing was found out.
pub async fn probe(
    repository: &Repository,
    cluster: &ClusterName,
    by: By<'_>,
    now: DateTime<Utc>,
) -> Result<Probed, Error> {
    let slot = slot(cluster, by.instance, now);
    let newest = repository.newest_claim(&slot).await;
    let number = newest.ok().flatten().map_or(0, |claim| claim.number + 1);
    let record = |instance: &str| record(instance, by.agent, now);
    let first = repository.write_claim(&slot, number, &record(by.instance)).await?;
    // Without a look before it: this is about the store and not about etcdr.
    let second = repository.write_claim_blindly(&slot, number, &record("another")).await;
    let refused = second.as_ref().err().and_then(Error::store_fault);
    // A store that cannot do it keeps nothing, and there is no more to it.
    let lacks = refused.is_some_and(StoreFault::lacks_condition);
    let second = if lacks { false } else { second? };
    let found = repository.newest_claim(&slot).await?;
    Ok(Probed {
        kept: !lacks && is_kept(first, second, found.as_ref(), by.instance),
        stored_at: found.map(|claim| claim.stored_at),
        deleted: repository.delete_claim(&slot, number).await,
    })
}

/// Where a run writes to try the store.
pub(crate) fn slot(cluster: &ClusterName, instance: &str, now: DateTime<Utc>) -> Slot {
    Slot {
        lineage: Lineage { name: cluster.clone(), cluster_id: None },
        schedule: PROBE_SCHEDULE.to_owned(),
        tick: now - own_second(instance),
    }
}

/// What it writes there: a claim of nothing.
pub(crate) fn record(instance: &str, agent: &str, now: DateTime<Utc>) -> ClaimRecord {
    ClaimRecord {
        instance: instance.to_owned(),
        agent: agent.to_owned(),
        member: None,
        written_at: now,
        stage: ClaimStage::Done { ids: Vec::new() },
    }
}

/// Several agents may start, and try, at once: each has a key of its own, within a day.
fn own_second(instance: &str) -> TimeDelta {
    let number =
        instance.bytes().fold(0u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(u32::from(byte)));
    TimeDelta::seconds(i64::from(number % 86_400))
}

fn is_kept(first: bool, second: bool, found: Option<&Claim>, instance: &str) -> bool {
    first && !second && found.is_some_and(|claim| claim.record.instance == instance)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_two_writes_show_is_weighed() {
        let claim = |instance: &str| Claim {
            number: 0,
            stored_at: DateTime::UNIX_EPOCH,
            record: ClaimRecord {
                instance: instance.to_owned(),
                agent: "a".to_owned(),
                member: None,
                written_at: DateTime::UNIX_EPOCH,
                stage: ClaimStage::Working,
            },
        };
        let cases = [
            (true, false, "me", true),
            (true, true, "another", false),
            (true, false, "another", false),
            (true, true, "me", false),
            (false, false, "another", false),
        ];
        for (first, second, found, want) in cases {
            let kept = is_kept(first, second, Some(&claim(found)), "me");
            assert_eq!(kept, want, "{first} {second} {found}");
        }
        assert!(!is_kept(true, false, None, "me"), "what was written is not there");
    }
}
