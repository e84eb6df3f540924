//! Tests whether the storage backend supports conditional writes (create only if absent).
//!
//! Locks and manifests depend on conditional writes. The result that `init` recorded can become
//! outdated if the storage backend is upgraded, gets versioning, or is placed behind a gateway.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Claim, Error, Lineage, Repository, Slot, StoreFault};
use etcdr_schemas::claim::{ClaimRecord, ClaimStage};
use etcdr_schemas::{ClusterName, Message, Notice, NoticeKind, message};

use super::settings::Settings;

/// The advice for a storage backend without conditional writes, whenever it lost them.
pub const UNCONDITIONAL_ADVICE: &str = "Several agents can share this repository if the \
    storage backend lists each object as soon as it is written. A snapshot may be taken twice, \
    and scheduled defragmentation and `node recover` are disabled.";

/// The advice for a storage backend that had conditional writes during `init`.
pub const LOST_CONDITION_ADVICE: &str = "Run `etcdr config check` and restart the agent on every \
    host that uses this repository. Until then, those hosts can overwrite archived changes and \
    holds. On Ceph RGW, bucket versioning can be the cause.";

/// Returns the note about a repository that `init` found to have no conditional writes.
#[must_use]
pub fn unconditional_note() -> Notice {
    NoticeKind::StoreUnconditional.with(message![
        "the storage backend does not support conditional writes. Several agents can share this \
         repository if it lists each object as soon as it is written. A snapshot may be taken \
         twice, and scheduled defragmentation and ",
        Message::code("node recover"),
        " are disabled."
    ])
}

/// The schedule name under which test locks are written. It is not a valid name for a user's
/// schedule.
const TEST_LOCK_SCHEDULE_NAME: &str = "_check";

/// The identity of the process that writes a test lock.
#[derive(Debug, Clone, Copy)]
pub struct ProbeWriter<'a> {
    /// The random ID of this process.
    pub instance: &'a str,
    /// The agent name to record in the lock.
    pub agent: &'a str,
}

/// The result of a conditional write test.
#[derive(Debug)]
pub struct ProbeResult {
    /// Whether the condition was enforced: the second write of the same object was rejected.
    pub kept: bool,
    /// The time at which the test object was written, according to the storage backend's clock.
    pub stored_at: Option<DateTime<Utc>>,
    /// The result of deleting the test object.
    pub deleted: Result<(), Error>,
}

/// Tests conditional writes by writing the same lock object twice, and then deletes the object.
///
/// # Errors
/// Returns [`Error::Store`] if the storage backend denies a request or is unreachable. The test is
/// inconclusive in that case, and also if the first write is rejected or is not listed afterward.
pub async fn probe(
    repository: &Repository,
    cluster: &ClusterName,
    writer: ProbeWriter<'_>,
    now: DateTime<Utc>,
) -> Result<ProbeResult, Error> {
    let slot = test_lock_slot(cluster, writer.instance, now);
    let newest = repository.newest_claim(&slot).await;
    let number = newest.ok().flatten().map_or(0, |claim| claim.number + 1);

    let lock_record = |instance: &str| test_lock_record(instance, writer.agent, now);
    let first_record = lock_record(writer.instance);
    let first_succeeded = match repository.write_claim(&slot, number, &first_record).await {
        Err(error) if error.store_fault().is_some_and(StoreFault::lacks_conditional_writes) => {
            let unconditional = repository.clone().without_write_condition();
            unconditional.write_claim(&slot, number, &first_record).await?
        }
        written => written?,
    };
    if !first_succeeded {
        return Err(Error::AlreadyExists { key: "the test lock".to_owned() });
    }
    // Skip etcdr's own existence check, so that only the storage backend is tested.
    let second_write =
        repository.write_claim_without_precheck(&slot, number, &lock_record("another")).await;

    // A backend that rejects the condition as unsupported fails the test, but that is not an error.
    let fault = second_write.as_ref().err().and_then(Error::store_fault);
    let is_unsupported = fault.is_some_and(StoreFault::lacks_conditional_writes);
    let second_succeeded = if is_unsupported { false } else { second_write? };

    let stored = repository.newest_claim(&slot).await?;
    let deleted = repository.delete_claim(&slot, number).await;
    if stored.is_none() && !is_unsupported && !second_succeeded {
        let reason = "the storage backend does not list it after it was written".to_owned();
        return Err(Error::Damaged { key: "the test lock".to_owned(), reason, truncated: false });
    }
    Ok(ProbeResult {
        kept: !is_unsupported
            && is_conditional_write_enforced(
                first_succeeded,
                second_succeeded,
                stored.as_ref(),
                writer.instance,
            ),
        stored_at: stored.map(|claim| claim.stored_at),
        deleted,
    })
}

/// Records the result of a [`probe`] in the local state. Until another probe finds conditional
/// writes, [`Settings::open`] then treats the storage backend as one that never had them.
pub fn record(settings: &Settings, is_kept: bool) {
    if let Ok(Some(state)) = settings.state()
        && let Err(error) = state.set_lost_conditional_writes(!is_kept)
    {
        tracing::warn!(%error, "cannot record whether conditional writes work");
    }
}

/// Returns the lock slot in which the process `instance` writes its test locks.
pub(crate) fn test_lock_slot(cluster: &ClusterName, instance: &str, now: DateTime<Utc>) -> Slot {
    Slot {
        lineage: Lineage { name: cluster.clone(), cluster_id: None },
        schedule: TEST_LOCK_SCHEDULE_NAME.to_owned(),
        tick: now - instance_slot_offset(instance),
    }
}

/// Returns the contents of a test lock: a completed run without any snapshots.
pub(crate) fn test_lock_record(instance: &str, agent: &str, now: DateTime<Utc>) -> ClaimRecord {
    ClaimRecord {
        instance: instance.to_owned(),
        agent: agent.to_owned(),
        member: None,
        written_at: now,
        stage: ClaimStage::Done { ids: Vec::new() },
    }
}

/// Derives an offset of less than a day from the instance ID, so that agents that run the test at
/// the same time use different object keys.
fn instance_slot_offset(instance: &str) -> TimeDelta {
    let hash =
        instance.bytes().fold(0u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(u32::from(byte)));
    TimeDelta::seconds(i64::from(hash % 86_400))
}

/// Returns `true` if only the first write succeeded and the stored lock belongs to `instance`.
fn is_conditional_write_enforced(
    first_succeeded: bool,
    second_succeeded: bool,
    stored: Option<&Claim>,
    instance: &str,
) -> bool {
    first_succeeded
        && !second_succeeded
        && stored.is_some_and(|claim| claim.record.instance == instance)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn condition_is_enforced_only_if_the_first_write_wins() {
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

        for (first, second, stored_instance, expected) in cases {
            let is_enforced =
                is_conditional_write_enforced(first, second, Some(&claim(stored_instance)), "me");
            assert_eq!(is_enforced, expected, "{first} {second} {stored_instance}");
        }
        assert!(
            !is_conditional_write_enforced(true, false, None, "me"),
            "what was written is not there"
        );
    }
}
