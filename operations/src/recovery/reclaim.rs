//! Ends a NOSPACE alarm: compacts, defragments one member at a time, and disarms the alarm.
//!
//! No step writes a key, so all of them work while the alarm is active and can be repeated. That
//! includes Kubernetes' `compact_rev_key`, whose version is the lock of the API servers' compactor.
//! If that compactor next asks for a revision that is already compacted, it logs the error and
//! continues from the current revision (`apiserver/pkg/storage/etcd3/compact.go`).

use std::collections::BTreeSet;
use std::time::Duration;

use etcdr_node::{Client, ConnectOptions, Error as NodeError};
use etcdr_schemas::config::DefragmentConfig;
use etcdr_schemas::units::Span;
use etcdr_schemas::{MemberId, Revision};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::Error;
use crate::recovery::maintenance::{
    self, MemberSeen, Members, Refusal, RoundEvent, Situation, plan,
};
use crate::support::byte_size::ByteSize;
use crate::support::stop::StopFlag;

mod failure;
mod usage;

pub use failure::Failure;

/// etcd's quota without `--quota-backend-bytes`.
const DEFAULT_QUOTA: u64 = 2 << 30;
/// Free space that is enough at any quota: ten requests of etcd's default maximum size.
const MAX_HEADROOM: u64 = 16 << 20;
/// How often a member is asked to finish a compaction that outlasts the timeout of one call.
const MAX_COMPACT_CALLS: usize = 8;
/// How often the alarms are disarmed: a refused write that is still in flight raises them again.
const MAX_DISARM_ROUNDS: usize = 3;
/// How long defragmentation waits for a snapshot stream, an election or a lagging member.
const BUSY_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Selects every member for defragmentation, whatever its size.
const EVERY_MEMBER: Situation = Situation { is_mine: true, capturing: false, force: true };

/// The cluster in which to reclaim space.
#[derive(Debug, Clone)]
pub struct Request {
    /// Any one member. The others are found in its member list.
    pub connect: ConnectOptions,
    /// The last revision that a running change archive has stored. Later revisions are kept.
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
        /// Key prefixes with the bytes of their keys and values, the largest first. Empty if the
        /// keys could not be read.
        largest_prefixes: Vec<(String, u64)>,
    },
}

/// Reclaims space on every member and disarms the NOSPACE alarms. `progress` receives each finished
/// step, and the reason for a wait.
///
/// # Errors
/// [`Error::Reclaim`], which also wraps the failure of a call to etcd. Nothing is changed unless
/// all members are healthy at the start.
pub async fn reclaim(
    request: &Request,
    stop: &StopFlag,
    progress: &(dyn Fn(String) + Sync),
) -> Result<Outcome, Error> {
    if stop.is_raised() {
        return Err(Failure::Interrupted.into());
    }
    // etcd finishes a compaction or defragmentation whose caller has gone.
    tokio::select! {
        outcome = run(request, progress) => outcome.map_err(|error| match error {
            // Its own diagnosis would report that etcd was not modified.
            Error::Node(error) => Failure::Etcd(error).into(),
            other => other,
        }),
        () = stop.raised() => Err(Failure::Interrupted.into()),
    }
}

async fn run(request: &Request, progress: &(dyn Fn(String) + Sync)) -> Result<Outcome, Error> {
    let client = Client::connect(&request.connect).await?;
    let members = Members::through(request.connect.clone());
    let seen = healthy_members(&members).await?;
    let quota = lowest_quota(request.quota, reported_quotas(&members, &seen).await);

    let current = client.current_revision().await?;
    let target = request.archived.map_or(current, |archived| archived.min(current));
    compact(&members, &seen, target, progress).await?;
    defragment(&members, &seen, progress).await?;

    let size = largest_database(&members, &seen).await?;
    if has_headroom(size, quota) {
        disarm(&client, progress).await?;
        return Ok(Outcome::Reclaimed);
    }

    let usage = usage::measure(&client).await;
    if target < current && usage.as_ref().is_none_or(|usage| !usage.fills(quota)) {
        return Err(Failure::ArchiveBehind { archived: target, current }.into());
    }
    let largest_prefixes = usage.map(usage::Usage::largest_prefixes).unwrap_or_default();
    Ok(Outcome::LiveDataFillsQuota { quota, size, largest_prefixes })
}

/// Returns the members if all of them pass the safety checks of a defragmentation.
async fn healthy_members(members: &Members) -> Result<Vec<MemberSeen>, Error> {
    let probe = members.probe(&[]).await?;
    plan::order(&probe.members, &probe.alarms, &DefragmentConfig::default(), EVERY_MEMBER)
        .map_err(|refusal| Failure::refused(refusal, &probe.members))?;
    Ok(probe.members)
}

async fn reported_quotas(members: &Members, seen: &[MemberSeen]) -> Vec<u64> {
    let metrics = join_all(seen.iter().map(|member| members.metrics(member.id))).await;
    metrics.into_iter().filter_map(|metrics| metrics.ok()?.quota).collect()
}

/// Any member raises the alarm for the whole cluster, so the lowest quota applies.
fn lowest_quota(configured: Option<u64>, reported: Vec<u64>) -> u64 {
    let known = reported.into_iter().chain(configured);
    known.filter(|quota| *quota > 0).min().unwrap_or(DEFAULT_QUOTA)
}

/// etcd raises the alarm when a request would reach the quota, so a database just below it is full.
fn has_headroom(size: u64, quota: u64) -> bool {
    size.saturating_add((quota / 10).min(MAX_HEADROOM)) < quota
}

/// Compacts, and waits until every member has removed the old revisions from its database.
async fn compact(
    members: &Members,
    seen: &[MemberSeen],
    target: Revision,
    progress: &(dyn Fn(String) + Sync),
) -> Result<(), Error> {
    let mut is_new = false;
    // A learner rejects the call. Its size is still checked before the alarm is disarmed.
    for member in seen.iter().filter(|member| member.voter) {
        is_new |= compact_member(&connect(members, member).await?, target).await?;
    }

    progress(if is_new {
        format!("Compacted to revision {target}")
    } else {
        format!("Already compacted to revision {target}")
    });
    Ok(())
}

/// Returns whether this call started the compaction.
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

/// Defragments each member once, the leader last.
async fn defragment(
    members: &Members,
    seen: &[MemberSeen],
    progress: &(dyn Fn(String) + Sync),
) -> Result<(), Failure> {
    let config = DefragmentConfig { pause: Span::seconds(0), ..DefragmentConfig::default() };
    let mut done = BTreeSet::new();
    let mut deadline = None;
    loop {
        let mut failure = None;
        let mut report = |event| {
            let RoundEvent::Defragmented { member, result, .. } = event else { return };
            let member = name_of(member, seen);
            match result {
                Ok((before, after)) => progress(format!(
                    "Defragmented {member}: {} to {}",
                    ByteSize(before),
                    ByteSize(after)
                )),
                Err(cause) => failure = Some(Failure::Defragment { member, cause }),
            }
        };
        let round =
            maintenance::continue_round(members, &config, &|| EVERY_MEMBER, &mut done, &mut report)
                .await;
        let Some(refusal) = round.refusal else { return failure.map_or(Ok(()), Err) };

        let is_temporary =
            refusal.passes() || matches!(refusal, Refusal::Leaders(_) | Refusal::Behind(..));
        if !is_temporary || deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(Failure::refused(refusal, seen));
        }
        if deadline.is_none() {
            progress(format!("Waiting to defragment: {}", refusal.cause()));
            deadline = Some(Instant::now() + BUSY_TIMEOUT);
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn largest_database(members: &Members, seen: &[MemberSeen]) -> Result<u64, Error> {
    let mut largest = 0;
    for member in seen {
        largest = largest.max(connect(members, member).await?.status().await?.db_size);
    }
    Ok(largest)
}

/// Disarms the NOSPACE alarms, and returns once the cluster lists none.
async fn disarm(client: &Client, progress: &(dyn Fn(String) + Sync)) -> Result<(), Error> {
    let mut raised_by = members_out_of_space(client).await?;
    if raised_by.is_empty() {
        return Ok(());
    }

    for _ in 0..MAX_DISARM_ROUNDS {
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

async fn members_out_of_space(client: &Client) -> Result<Vec<MemberId>, NodeError> {
    let alarms = client.alarms().await?;
    Ok(alarms.iter().filter(|alarm| alarm.is_no_space()).map(|alarm| alarm.member_id).collect())
}

async fn connect(members: &Members, member: &MemberSeen) -> Result<Client, Failure> {
    members.reach(member.id).await.map_err(|error| Failure::Unreachable {
        member: name_of(member.id, std::slice::from_ref(member)),
        cause: error.to_string(),
    })
}

fn name_of(id: MemberId, seen: &[MemberSeen]) -> String {
    let member = seen.iter().find(|member| member.id == id && !member.name.is_empty());
    member.map_or_else(|| id.to_string(), |member| member.name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_lowest_known_quota_applies() {
        let cases = [
            (None, vec![], DEFAULT_QUOTA),
            (Some(0), vec![], DEFAULT_QUOTA),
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
    fn a_database_just_below_the_quota_is_full() {
        let cases = [
            (40 * MIB, 2048 * MIB, true),
            (2000 * MIB, 2048 * MIB, true),
            (2047 * MIB, 2048 * MIB, false),
            (7 * MIB, 8 * MIB, true),
            (8 * MIB - 4096, 8 * MIB, false),
            (u64::MAX, u64::MAX, false),
        ];
        for (size, quota, expected) in cases {
            assert_eq!(has_headroom(size, quota), expected, "{size} of {quota}");
        }
    }
}
