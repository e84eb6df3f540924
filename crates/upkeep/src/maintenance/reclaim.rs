//! Clears a NOSPACE alarm by compacting, defragmenting one member at a time, and disarming the
//! alarm.
//!
//! No step writes a key, so every step works while the alarm is active and is safe to repeat. In
//! particular, Kubernetes' `compact_rev_key` is not written. Its version serves as the lock of the
//! API servers' compactor. If that compactor next requests a revision that is already compacted, it
//! logs the error and continues from the current revision
//! (`apiserver/pkg/storage/etcd3/compact.go`).

use std::collections::BTreeSet;
use std::time::Duration;

use etcdr_node::{Client, ConnectOptions, Error as NodeError};
use etcdr_schemas::config::DefragmentConfig;
use etcdr_schemas::units::{Span, format_bytes};
use etcdr_schemas::{MemberId, Revision};
use etcdr_setup::Error as SetupError;
use etcdr_setup::support::DEFAULT_QUOTA_BYTES;
use etcdr_setup::support::stop::StopFlag;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::Error;
use crate::maintenance::{
    self, Members, ObservedMember, Refusal, RoundConditions, RoundEvent, plan,
};

mod failure;
mod usage;

pub use failure::Failure;
pub use usage::describe_filling_kind;

/// The amount of free space that is enough at any quota: ten requests of etcd's default maximum
/// size.
const SUFFICIENT_HEADROOM_BYTES: u64 = 16 << 20;
/// The maximum number of compaction requests per member. A compaction may outlast the timeout of a
/// single request.
const MAX_COMPACT_CALLS: usize = 8;
/// The maximum number of attempts to disarm the alarms. A rejected write that is still in flight
/// can raise them again.
const MAX_ALARM_DISARM_ATTEMPTS: usize = 3;
/// The maximum time that defragmentation waits for a snapshot stream, an election or a lagging
/// member.
const BUSY_CLUSTER_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The planner input that selects every member for defragmentation, regardless of its size.
const DEFRAGMENT_EVERY_MEMBER: RoundConditions =
    RoundConditions { is_mine: true, saving: false, force: true };

/// The parameters for reclaiming space in a cluster.
#[derive(Debug, Clone)]
pub struct Request {
    /// The connection to any one member. The other members are found through its member list.
    pub connect: ConnectOptions,
    /// The last revision that a running change archive has stored. Later revisions are not
    /// compacted. With `None`, the cluster is compacted to its current revision.
    pub archived: Option<Revision>,
    /// The configured quota in bytes. A lower quota in any member's metrics takes precedence.
    /// Without either, etcd's default applies.
    pub quota: Option<u64>,
}

/// The state of the cluster after compaction and defragmentation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Every member is below the quota, and no NOSPACE alarm is active.
    Reclaimed,
    /// The current keys leave too little free space. No alarm was disarmed.
    LiveDataFillsQuota {
        /// The quota in bytes.
        quota: u64,
        /// The size of the largest member's database in bytes.
        size: u64,
        /// The largest key prefixes, each with the total size of its keys and values in bytes, in
        /// descending order. Empty if the keys could not be read.
        largest_prefixes: Vec<(String, u64)>,
    },
}

/// Reclaims space on every member and disarms the NOSPACE alarms. `progress` receives a message for
/// each finished step and for each wait.
///
/// # Errors
/// Returns [`Error::Reclaim`], which also wraps failed requests to etcd. Nothing is changed unless
/// all members are healthy at the start.
pub async fn reclaim(
    request: &Request,
    stop: &StopFlag,
    progress: &(dyn Fn(String) + Sync),
) -> Result<Outcome, Error> {
    if stop.is_raised() {
        return Err(Failure::Interrupted.into());
    }

    // Canceling is safe, because etcd finishes a compaction or defragmentation even if the client
    // disconnects.
    tokio::select! {
        outcome = run(request, progress) => outcome.map_err(|error| match error {
            // Wrap the error, because its own diagnosis would report that etcd was not modified.
            Error::Setup(SetupError::Node(error)) => Failure::Etcd(error).into(),
            other => other,
        }),
        () = stop.raised() => Err(Failure::Interrupted.into()),
    }
}

/// Compacts and defragments every member, and disarms the alarms if that frees enough space.
async fn run(request: &Request, progress: &(dyn Fn(String) + Sync)) -> Result<Outcome, Error> {
    let client = Client::connect(&request.connect).await?;
    let members = Members::new(request.connect.clone());
    let statuses = healthy_members(&members).await?;
    let quota = lowest_quota(request.quota, reported_quotas(&members, &statuses).await);

    let current = client.current_revision().await?;
    let target = request.archived.map_or(current, |archived| archived.min(current));
    compact_cluster(&members, &statuses, target, progress).await?;
    defragment_cluster(&members, &statuses, progress).await?;

    let size = largest_database_size(&members, &statuses).await?;
    if has_quota_headroom(size, quota) {
        disarm_nospace_alarms(&client, progress).await?;
        return Ok(Outcome::Reclaimed);
    }

    let usage = usage::measure_keyspace(&client).await;
    if target < current && usage.as_ref().is_none_or(|usage| !usage.fills_quota(quota)) {
        return Err(Failure::ArchiveBehind { archived: target, current }.into());
    }
    let largest_prefixes = usage.map(usage::KeyspaceUsage::largest_prefixes).unwrap_or_default();
    Ok(Outcome::LiveDataFillsQuota { quota, size, largest_prefixes })
}

/// Returns the status of every member, or an error if the safety checks for a defragmentation fail.
async fn healthy_members(members: &Members) -> Result<Vec<ObservedMember>, Error> {
    let probe = members.probe(&[]).await?;
    plan::order(
        &probe.members,
        &probe.alarms,
        &DefragmentConfig::default(),
        DEFRAGMENT_EVERY_MEMBER,
    )
    .map_err(|refusal| Failure::from_refusal(refusal, &probe.members))?;
    Ok(probe.members)
}

/// Returns the quotas that the members report, skipping members that report none.
async fn reported_quotas(members: &Members, statuses: &[ObservedMember]) -> Vec<u64> {
    let quotas = join_all(statuses.iter().map(|member| reported_quota(members, member))).await;
    quotas.into_iter().flatten().collect()
}

/// Returns the quota in a member's status, or else the one in its metrics.
async fn reported_quota(members: &Members, member: &ObservedMember) -> Option<u64> {
    match member.state.as_ref().ok()?.quota {
        Some(quota) => Some(quota),
        None => members.metrics(member.id).await.ok()?.quota,
    }
}

/// Returns the lowest configured or reported quota. The lowest quota applies, because any member
/// can raise the alarm for the whole cluster.
fn lowest_quota(configured: Option<u64>, reported: Vec<u64>) -> u64 {
    let quotas = reported.into_iter().chain(configured);
    quotas.filter(|quota| *quota > 0).min().unwrap_or(DEFAULT_QUOTA_BYTES)
}

/// Returns `true` if a database of `size` bytes is far enough below the quota. etcd raises the
/// alarm when a request would reach the quota, so a database just below the quota is already full.
fn has_quota_headroom(size: u64, quota: u64) -> bool {
    size.saturating_add((quota / 10).min(SUFFICIENT_HEADROOM_BYTES)) < quota
}

/// Compacts to revision `target`, and waits until every voting member has removed the old revisions
/// from its database.
async fn compact_cluster(
    members: &Members,
    statuses: &[ObservedMember],
    target: Revision,
    progress: &(dyn Fn(String) + Sync),
) -> Result<(), Error> {
    let mut did_compact = false;
    // Skip learners, which reject the request. Their size is still checked before the alarm is
    // disarmed.
    for member in statuses.iter().filter(|member| member.voter) {
        did_compact |= compact_member(&connect_to_member(members, member).await?, target).await?;
    }

    progress(if did_compact {
        format!("Compacted to revision {target}")
    } else {
        format!("Already compacted to revision {target}")
    });
    Ok(())
}

/// Compacts one member. Returns `true` if this call started the compaction, and `false` if the
/// revision was already compacted.
///
/// A physical compaction waits only for the member that receives it. If the revision is already
/// compacted, that member still finishes its pending compactions before it returns the error
/// (`EtcdServer.Compact` and `store.compactBarrier`).
async fn compact_member(client: &Client, target: Revision) -> Result<bool, NodeError> {
    let mut calls = 1;
    loop {
        match client.maintenance().compact(target, true).await {
            Ok(()) => return Ok(true),
            Err(NodeError::Revision { .. }) => return Ok(calls > 1),
            Err(NodeError::Timeout { .. }) if calls < MAX_COMPACT_CALLS => calls += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Defragments each member once, with the leader last.
async fn defragment_cluster(
    members: &Members,
    statuses: &[ObservedMember],
    progress: &(dyn Fn(String) + Sync),
) -> Result<(), Failure> {
    let config = DefragmentConfig { pause: Span::seconds(0), ..DefragmentConfig::default() };
    let mut defragmented = BTreeSet::new();
    let mut deadline = None;

    loop {
        let mut failure = None;
        let mut on_event = |event| {
            let RoundEvent::Defragmented { member, result, .. } = event else { return };
            let member = member_name(member, statuses);
            match result {
                Ok((before, after)) => progress(format!(
                    "Defragmented {member}: {} to {}",
                    format_bytes(before),
                    format_bytes(after)
                )),
                Err(cause) => failure = Some(Failure::Defragment { member, cause }),
            }
        };

        let round = maintenance::defragment_remaining_members(
            members,
            &config,
            &|| DEFRAGMENT_EVERY_MEMBER,
            &mut defragmented,
            &mut on_event,
        )
        .await;
        let Some(refusal) = round.refusal else { return failure.map_or(Ok(()), Err) };

        let is_temporary =
            refusal.is_transient() || matches!(refusal, Refusal::Leaders(_) | Refusal::Behind(..));
        if !is_temporary || deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(Failure::from_refusal(refusal, statuses));
        }
        if deadline.is_none() {
            progress(format!("Waiting to defragment: {}", refusal.cause()));
            deadline = Some(Instant::now() + BUSY_CLUSTER_TIMEOUT);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the size in bytes of the largest database among the members.
async fn largest_database_size(
    members: &Members,
    statuses: &[ObservedMember],
) -> Result<u64, Error> {
    let mut largest = 0;
    for member in statuses {
        largest = largest.max(connect_to_member(members, member).await?.status().await?.db_size);
    }
    Ok(largest)
}

/// Disarms the NOSPACE alarms, and returns once the cluster lists none.
async fn disarm_nospace_alarms(
    client: &Client,
    progress: &(dyn Fn(String) + Sync),
) -> Result<(), Error> {
    let mut raised_by = members_out_of_space(client).await?;
    if raised_by.is_empty() {
        return Ok(());
    }

    for _ in 0..MAX_ALARM_DISARM_ATTEMPTS {
        for member in raised_by {
            client.maintenance().disarm_no_space(member).await?;
        }
        raised_by = members_out_of_space(client).await?;
        if raised_by.is_empty() {
            progress("Disarmed the NOSPACE alarm".to_owned());
            return Ok(());
        }
    }
    Err(Failure::AlarmReturned.into())
}

/// Returns the IDs of the members that have an active NOSPACE alarm.
async fn members_out_of_space(client: &Client) -> Result<Vec<MemberId>, NodeError> {
    let alarms = client.alarms().await?;
    Ok(alarms.iter().filter(|alarm| alarm.is_no_space()).map(|alarm| alarm.member_id).collect())
}

async fn connect_to_member(members: &Members, member: &ObservedMember) -> Result<Client, Failure> {
    members.reach(member.id).await.map_err(|error| Failure::Unreachable {
        member: member_name(member.id, std::slice::from_ref(member)),
        cause: error.to_string(),
    })
}

/// Returns the name of a member, or its ID if the name is unknown.
fn member_name(id: MemberId, statuses: &[ObservedMember]) -> String {
    let member = statuses.iter().find(|member| member.id == id && !member.name.is_empty());
    member.map_or_else(|| id.to_string(), |member| member.name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn lowest_known_quota_applies() {
        let cases = [
            (None, vec![], DEFAULT_QUOTA_BYTES),
            (Some(0), vec![], DEFAULT_QUOTA_BYTES),
            (Some(8192 * MIB), vec![], 8192 * MIB),
            (None, vec![8192 * MIB], 8192 * MIB),
            // The quota was raised on this host only.
            (Some(8192 * MIB), vec![8192 * MIB, 2048 * MIB], 2048 * MIB),
        ];
        for (configured, reported, expected) in cases {
            assert_eq!(lowest_quota(configured, reported), expected, "{configured:?}");
        }
    }

    #[test]
    fn database_just_below_quota_has_no_headroom() {
        let cases = [
            (40 * MIB, 2048 * MIB, true),
            (2000 * MIB, 2048 * MIB, true),
            (2047 * MIB, 2048 * MIB, false),
            (7 * MIB, 8 * MIB, true),
            (8 * MIB - 4096, 8 * MIB, false),
            (u64::MAX, u64::MAX, false),
        ];
        for (size, quota, expected) in cases {
            assert_eq!(has_quota_headroom(size, quota), expected, "{size} of {quota}");
        }
    }
}
