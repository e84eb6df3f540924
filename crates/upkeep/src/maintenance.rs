//! Maintains etcd itself: rolling defragmentation, compaction and quota forecasts.
//!
//! Any agent can run maintenance. The caller must ensure that only one agent does so at a time, and
//! never while an agent takes a snapshot. [`plan`] makes the decisions, and [`defragment`] and
//! [`compact`] execute them.
//!
//! A *round* defragments the members one at a time. Before each member, it queries all members
//! again and checks that the member is not streaming a snapshot. It stops at the first problem.

use std::collections::BTreeSet;
use std::time::Duration;

use etcdr_backup::save::{self, ETCD_QUERY_TIMEOUT};
use etcdr_node::quorum::{ReadOutcome, VoterResponses, evaluate_quorum};
use etcdr_node::survey::{MAX_QUERIED_MEMBERS, ReachError, Survey};
use etcdr_node::{Client, ConnectOptions, Error as NodeError, Metrics, Status, response_timeout};
use etcdr_schemas::config::{CompactConfig, DefragmentConfig};
use etcdr_schemas::manifest::{Alarm, Member};
use etcdr_schemas::plural::counted;
use etcdr_schemas::{MemberId, Quorum, Revision};
use etcdr_setup::Error as SetupError;
use tokio::time::Instant;

pub mod plan;
pub mod reclaim;

pub use plan::{MAX_LAG, Refusal, RoundConditions};

/// The maximum time for a member to catch up after it has been defragmented.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum time to wait for etcd's metrics to show that a snapshot stream has ended.
const SNAPSHOT_STREAM_END_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between checks while a member catches up or a snapshot stream ends.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a defragmentation round.
#[derive(Debug, Default)]
pub struct Round {
    /// The messages for the user: one per member, and one for the reason if the round stopped
    /// early.
    pub sentences: Vec<String>,
    /// The failed safety check that ended the round early, if any.
    pub refusal: Option<Refusal>,
    /// Whether defragmenting a member failed, which ends the round.
    pub failed: bool,
}

impl Round {
    /// Returns `true` if every member that needed defragmentation was defragmented.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.refusal.is_none() && !self.failed
    }
}

/// An event in a defragmentation round.
#[derive(Debug, Clone)]
pub enum RoundEvent {
    /// A member was defragmented, or the attempt failed.
    Defragmented {
        /// The ID of the member.
        member: MemberId,
        /// The database size in bytes before and after defragmentation, or the error message.
        result: Result<(u64, u64), String>,
        /// The time that the member took to defragment and catch up.
        took: Duration,
    },
    /// A safety check ended the round.
    Skipped {
        /// A description of the check that failed.
        reason: String,
    },
}

/// Defragments the members one at a time, with the leader last, and calls `emit` for each event.
///
/// `situation` is called again before each member, so a change in the meantime can end the round.
pub async fn defragment(
    members: &Members,
    config: &DefragmentConfig,
    situation: &(dyn Fn() -> RoundConditions + Sync),
    emit: &mut (dyn FnMut(RoundEvent) + Send),
) -> Round {
    defragment_remaining_members(members, config, situation, &mut BTreeSet::new(), emit).await
}

/// Like [`defragment`], but skips the members in `done` and adds those that it defragments.
pub(crate) async fn defragment_remaining_members(
    members: &Members,
    config: &DefragmentConfig,
    situation: &(dyn Fn() -> RoundConditions + Sync),
    done: &mut BTreeSet<MemberId>,
    emit: &mut (dyn FnMut(RoundEvent) + Send),
) -> Round {
    let mut round = Round::default();
    loop {
        let (member, has_more) =
            match next_member_to_defragment(members, config, situation, done).await {
                Ok(Some(next)) => next,
                Ok(None) => {
                    if done.is_empty() {
                        round.sentences.push("no member needs defragmentation".to_owned());
                    }
                    return round;
                }
                Err(refusal) => {
                    let reason = refusal.to_string();
                    round.sentences.push(reason.clone());
                    emit(RoundEvent::Skipped { reason });
                    round.refusal = Some(refusal);
                    return round;
                }
            };

        done.insert(member);
        let started_at = Instant::now();
        let result = defragment_member(members, member).await;
        round.sentences.push(describe_defragment_result(member, &result));
        round.failed = result.is_err();
        let result = result.map_err(|error| error.to_string());
        emit(RoundEvent::Defragmented { member, result, took: started_at.elapsed() });

        // Do not pause after the last member, because snapshots are waiting for the round to end.
        if round.failed || !has_more {
            return round;
        }
        tokio::time::sleep(config.pause.0).await;
    }
}

/// Returns the next member to defragment and whether more members follow, or `None` if no member is
/// left.
async fn next_member_to_defragment(
    members: &Members,
    config: &DefragmentConfig,
    situation: &(dyn Fn() -> RoundConditions + Sync),
    done: &BTreeSet<MemberId>,
) -> Result<Option<(MemberId, bool)>, Refusal> {
    let probe = members.probe(&[]).await.map_err(|error| Refusal::NotSeen(error.to_string()))?;
    let order = plan::order(&probe.members, &probe.alarms, config, situation())?;

    let mut remaining = order.into_iter().filter(|member| !done.contains(member));
    let Some(member) = remaining.next() else { return Ok(None) };
    plan::require_no_snapshot_stream(member, settled_snapshot_stream_count(members, member).await)?;
    Ok(Some((member, remaining.next().is_some())))
}

/// Returns the number of snapshots that a member is streaming, or `None` if it is unknown. Waits
/// briefly for the count to reach zero, because etcd updates it shortly after a stream's last byte.
async fn settled_snapshot_stream_count(members: &Members, member: MemberId) -> Option<u64> {
    let started_at = Instant::now();
    loop {
        let streams = members.snapshot_streams(member).await?;
        if streams == 0 || started_at.elapsed() >= SNAPSHOT_STREAM_END_TIMEOUT {
            return Some(streams);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn describe_defragment_result(
    member: MemberId,
    result: &Result<(u64, u64), DefragmentError>,
) -> String {
    match result {
        Ok((before, after)) => {
            format!("member {member}: defragmented from {before} to {after} bytes")
        }
        Err(error) => format!("member {member}: {error}"),
    }
}

/// An error from defragmenting a member or from waiting for it to catch up.
#[derive(Debug, thiserror::Error)]
enum DefragmentError {
    #[error(transparent)]
    Unreachable(#[from] ReachError),
    #[error(transparent)]
    EtcdRequest(#[from] NodeError),
    #[error(
        "the member was defragmented, but did not catch up within {after} seconds (it is still \
         {} behind)",
        counted(*.0, "revision"), after = CATCH_UP_TIMEOUT.as_secs())]
    StillLagging(u64),
    #[error(
        "the member was defragmented, but did not catch up within {after} seconds: {0}",
        after = CATCH_UP_TIMEOUT.as_secs()
    )]
    NotServing(NodeError),
}

/// Defragments one member, and waits until it serves requests and has caught up. Returns the
/// database size in bytes before and after.
async fn defragment_member(
    members: &Members,
    member: MemberId,
) -> Result<(u64, u64), DefragmentError> {
    let client = members.reach(member).await?;
    let before = client.status().await?;
    if before.member_id != member {
        return Err(ReachError::Other(client.endpoint().to_owned(), before.member_id).into());
    }

    client.maintenance().defragment().await?;

    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        let problem = match revision_lag(&client).await {
            Ok(None) => break,
            Ok(Some(lag)) => DefragmentError::StillLagging(lag),
            Err(error) => DefragmentError::NotServing(error),
        };
        if Instant::now() >= deadline {
            return Err(problem);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let after = client.status().await?;
    Ok((before.db_size, after.db_size))
}

/// Returns the number of revisions by which a member lags behind the cluster, or `None` if the lag
/// is within [`MAX_LAG`].
async fn revision_lag(client: &Client) -> Result<Option<u64>, NodeError> {
    let status = client.status().await?;
    // A learner cannot serve linearizable reads, so use its own revision instead.
    let cluster_revision =
        if status.learner { status.revision } else { client.current_revision().await? };
    Ok(plan::excessive_revision_lag(cluster_revision, status.revision))
}

/// Compacts etcd's history, keeping the configured number of recent revisions. Returns the revision
/// that was compacted to, or `None` if there was nothing to compact.
///
/// # Errors
/// Fails if a request to etcd fails.
pub async fn compact(
    client: &Client,
    config: &CompactConfig,
) -> Result<Option<Revision>, NodeError> {
    let current = client.current_revision().await?;
    let Some(revision) = plan::compaction_revision(current, config.keep_revisions) else {
        return Ok(None);
    };
    match client.maintenance().compact(revision, false).await {
        Ok(()) => Ok(Some(revision)),
        // Another client or an earlier run has already compacted to this revision or beyond.
        Err(NodeError::Revision { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

// Querying and connecting to the members of a cluster.

/// A cluster member and the result of querying its status.
#[derive(Debug, Clone)]
pub struct ObservedMember {
    /// The member ID.
    pub id: MemberId,
    /// The member's name, which is empty if the member has not started yet.
    pub name: String,
    /// Whether this is the local member, which runs next to this agent.
    pub own: bool,
    /// Whether this is a voting member, according to the last known member list.
    pub voter: bool,
    /// The URLs at which the member serves clients.
    pub client_urls: Vec<String>,
    /// The state that the member reported, or the error from querying it.
    pub state: Result<Status, ProbeError>,
}

/// The reason why a member's state is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProbeError {
    /// etcdr's credentials or TLS settings are at fault, which says nothing about the member.
    #[error("no access: {0}")]
    NoAccess(String),
    /// The member did not respond.
    #[error("{0}")]
    Unreachable(String),
}

impl From<&SetupError> for ProbeError {
    fn from(error: &SetupError) -> Self {
        let is_access_problem = match error {
            SetupError::Node(error) => error.is_access_problem(),
            // The password file cannot be read.
            error => matches!(error, SetupError::Local { .. }),
        };
        if is_access_problem {
            Self::NoAccess(error.to_string())
        } else {
            Self::Unreachable(error.to_string())
        }
    }
}

impl ObservedMember {
    /// Returns the cause if the query failed because of etcdr's credentials or TLS settings.
    #[must_use]
    pub fn access_problem(&self) -> Option<&str> {
        match &self.state {
            Err(ProbeError::NoAccess(cause)) => Some(cause),
            Ok(_) | Err(ProbeError::Unreachable(_)) => None,
        }
    }

    /// Converts this entry to a [`Member`] that can be connected to. The peer URLs are left empty.
    #[must_use]
    pub fn member(&self) -> Member {
        Member {
            id: self.id,
            name: self.name.clone(),
            peer_urls: Vec::new(),
            client_urls: self.client_urls.clone(),
            learner: !self.voter,
        }
    }
}

/// The status of all members of a cluster, and the active alarms.
#[derive(Debug, Clone, Default)]
pub struct Probe {
    /// The members, each with its state or the error from querying it.
    pub members: Vec<ObservedMember>,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
}

/// Determines from the members' responses whether the cluster has quorum. Returns `None` if no
/// member responded.
#[must_use]
pub fn quorum_of(members: &[ObservedMember]) -> Option<Quorum> {
    let listed: Vec<_> = members.iter().map(ObservedMember::member).collect();
    let statuses = members.iter().filter_map(|member| member.state.as_ref().ok());
    evaluate_quorum(ReadOutcome::NotAsked, VoterResponses::count(&listed, statuses))
}

/// A handle for querying all members of a cluster, which are discovered through the local member.
#[derive(Debug, Clone)]
pub struct Members {
    connect_options: ConnectOptions,
    metrics_url: Option<String>,
}

impl Members {
    /// Creates a handle that uses `options` to connect to the local member.
    #[must_use]
    pub const fn new(options: ConnectOptions) -> Self {
        Self { connect_options: options, metrics_url: None }
    }

    /// Sets the URL of the local member's metrics. `None` means `/metrics` on its client endpoint.
    #[must_use]
    pub fn with_metrics(self, url: Option<String>) -> Self {
        Self { metrics_url: url, ..self }
    }

    /// Queries the status of every member, and the active alarms.
    ///
    /// The local member is queried at its configured endpoint, and the others at their advertised
    /// client URLs. If the member list is unavailable, the members in `last_known` are queried.
    /// The alarms come from the local member's status, because listing them appends to the Raft
    /// log.
    ///
    /// # Errors
    /// Fails if the local member's status cannot be read. Errors from other members are returned in
    /// [`ObservedMember::state`].
    pub async fn probe(&self, last_known: &[ObservedMember]) -> Result<Probe, NodeError> {
        let client = Client::connect(&self.connect_options).await?;
        let local_status = with_query_timeout(&client, client.status()).await?;

        let alarms = local_status.alarms();
        let members = match with_query_timeout(&client, client.member_list(false)).await {
            // `etcd grpc-proxy` hides the member list, and forwards requests to any member.
            Ok(members) if members.is_empty() => fallback_members(&[], &local_status),
            Ok(members) => members,
            Err(error) => {
                tracing::debug!(%error, "cannot list the members; using the last known list");
                fallback_members(last_known, &local_status)
            }
        };

        let members = self.survey(&members, Some(local_status.member_id), Ok(local_status)).await;
        Ok(Probe { members, alarms })
    }

    /// Queries the members in `last_known` while the local member is unreachable. The local member
    /// is not queried, and gets `local_error` as its state.
    pub async fn probe_others(
        &self,
        last_known: Vec<ObservedMember>,
        local_error: &ProbeError,
    ) -> Vec<ObservedMember> {
        let own_id = last_known.iter().find(|member| member.own).map(|member| member.id);
        let members: Vec<_> = last_known.iter().map(ObservedMember::member).collect();
        self.survey(&members, own_id, Err(local_error.clone())).await
    }

    /// Returns `members` with their states. The local member gets `own_state` without a query.
    async fn survey(
        &self,
        members: &[Member],
        own_id: Option<MemberId>,
        own_state: Result<Status, ProbeError>,
    ) -> Vec<ObservedMember> {
        let members = &members[..members.len().min(MAX_QUERIED_MEMBERS)];
        let others: Vec<_> = members.iter().filter(|member| Some(member.id) != own_id).collect();
        let survey = Survey::new(&self.connect_options, ETCD_QUERY_TIMEOUT);
        let mut answers = survey.ask_all(others).await.into_iter();

        let mut observed = Vec::new();
        for member in members {
            let own = Some(member.id) == own_id;
            let answer = if own { None } else { answers.next() };
            let state = match answer {
                None => own_state.clone(),
                Some((_, Ok(reached))) => Ok(reached.status),
                Some((_, Err(error))) => Err(ProbeError::Unreachable(error.to_string())),
            };
            let Member { id, name, client_urls, learner, .. } = member.clone();
            observed.push(ObservedMember { id, name, own, voter: !learner, client_urls, state });
        }
        observed
    }

    /// Connects to the given member.
    ///
    /// # Errors
    /// Fails if the member is unreachable or is no longer in the cluster.
    pub async fn reach(&self, member: MemberId) -> Result<Client, ReachError> {
        self.connect_with_options(member).await.map(|(client, _, _)| client)
    }

    /// Returns the number of snapshots that a member is currently streaming to clients. Returns
    /// `None` and logs a debug message if its metrics are unreadable or lack this count.
    pub async fn snapshot_streams(&self, member: MemberId) -> Option<u64> {
        let reason = match self.metrics(member).await.map(|metrics| metrics.snapshot_streams) {
            Ok(Some(count)) => return Some(count),
            Ok(None) => "the metrics do not include gRPC call counts".to_owned(),
            Err(error) => error.to_string(),
        };
        tracing::debug!(%member, reason, "cannot tell whether the member is streaming a snapshot");
        None
    }

    /// Reads the Prometheus metrics of one member.
    pub(crate) async fn metrics(&self, member: MemberId) -> Result<Metrics, ReachError> {
        let (_, options, url) = self.connect_with_options(member).await?;
        Ok(Metrics::read(&options, url).await?)
    }

    /// Connects to a member. Returns the client, the connection options that were used, and the
    /// metrics URL if it differs from the default.
    async fn connect_with_options(
        &self,
        member: MemberId,
    ) -> Result<(Client, ConnectOptions, Option<&str>), ReachError> {
        let client = Client::connect(&self.connect_options).await?;
        if client.status().await?.member_id == member {
            return Ok((client, self.connect_options.clone(), self.metrics_url.as_deref()));
        }

        let members = client.member_list(false).await?;
        match members.iter().find(|listed| listed.id == member) {
            Some(member) => {
                let (client, options) =
                    save::connect_to_member(member, &self.connect_options).await?;
                Ok((client, options, None))
            }
            None => Err(ReachError::Removed),
        }
    }
}

/// Waits at most [`ETCD_QUERY_TIMEOUT`] for `request`, so that an unresponsive member is detected
/// quickly.
async fn with_query_timeout<T>(
    client: &Client,
    request: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, NodeError> {
    let endpoint = client.endpoint().to_owned();
    let timeout_error =
        |_| NodeError::Timeout { endpoint, call: "health check", after: ETCD_QUERY_TIMEOUT };
    response_timeout(ETCD_QUERY_TIMEOUT, request).await.map_err(timeout_error)?
}

/// Returns the last known members plus the local member, for use when the member list is
/// unavailable.
fn fallback_members(last_known: &[ObservedMember], local_status: &Status) -> Vec<Member> {
    let mut members: Vec<Member> = last_known.iter().map(ObservedMember::member).collect();
    if !members.iter().any(|member| member.id == local_status.member_id) {
        members.push(Member {
            id: local_status.member_id,
            name: String::new(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            learner: local_status.learner,
        });
    }
    members
}
