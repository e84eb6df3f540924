//! Care for etcd itself: rolling defragmentation, compaction, and the forecast of the quota.
//!
//! Every agent of a cluster knows this; only one may act at a time, and none beside a capture of an
//! agent, which is decided outside. What is decided ([`plan`]) is apart from what is
//! done ([`defragment`], [`compact`]). A round asks all members again before it touches each of
//! them, checks whether that one streams a snapshot to anybody, and ends at the first problem.

use std::collections::BTreeSet;
use std::time::Duration;

use etcdr_node::{Client, ConnectOptions, Error as NodeError, Metrics, Status};
use etcdr_schemas::config::{CompactConfig, DefragmentConfig};
use etcdr_schemas::manifest::{Alarm, Member};
use etcdr_schemas::plural::counted;
use etcdr_schemas::{ClusterId, MemberId, Quorum, Revision};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::backup::capture::quorum::{Read, Voices, judge};
use crate::backup::capture::{self, PATIENCE, ReachError};

pub mod plan;

pub use plan::{MAX_LAG, Refusal, Situation};

/// Longest time for which a member may catch up after it was defragmented.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for a stream that has just ended to be counted as such.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Pause between two checks of a member that catches up, or whose stream may have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What came of a round.
#[derive(Debug, Default)]
pub struct Round {
    /// A sentence for each member, and one that says why nothing more was done.
    pub sentences: Vec<String>,
    /// Why it was ended early.
    pub refusal: Option<Refusal>,
    /// Whether a member could not be defragmented; the round ends there.
    pub failed: bool,
}

impl Round {
    /// Whether all was done that was meant to be.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.refusal.is_none() && !self.failed
    }
}

/// A step of a round of defragmentation.
#[derive(Debug, Clone)]
pub enum RoundEvent {
    /// A member was defragmented, or the attempt failed.
    Defragmented {
        /// The member.
        member: MemberId,
        /// The size of its database in bytes before and after, or the error.
        result: Result<(u64, u64), String>,
        /// How long the member was busy.
        took: Duration,
    },
    /// A safety check ended the round.
    Skipped {
        /// The check that failed.
        reason: String,
    },
}

/// One round of defragmentation: one member at a time, the leader last. Emits each event as it
/// happens.
///
/// `situation` is asked before each member: what has changed in between ends the round.
pub async fn defragment(
    members: &Members,
    config: &DefragmentConfig,
    situation: &(dyn Fn() -> Situation + Sync),
    emit: &mut (dyn FnMut(RoundEvent) + Send),
) -> Round {
    continue_round(members, config, situation, &mut BTreeSet::new(), emit).await
}

/// Like [`defragment`], but skips the members in `done` and adds those that it defragments.
pub(crate) async fn continue_round(
    members: &Members,
    config: &DefragmentConfig,
    situation: &(dyn Fn() -> Situation + Sync),
    done: &mut BTreeSet<MemberId>,
    emit: &mut (dyn FnMut(RoundEvent) + Send),
) -> Round {
    let mut round = Round::default();
    loop {
        let (member, more) = match next(members, config, situation, done).await {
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
        let began = Instant::now();
        let result = one(members, member).await;
        round.sentences.push(sentence(member, &result));
        round.failed = result.is_err();
        let result = result.map_err(|error| error.to_string());
        emit(RoundEvent::Defragmented { member, result, took: began.elapsed() });
        // Captures wait for the round: it does not rest after its last member.
        if round.failed || !more {
            return round;
        }
        tokio::time::sleep(config.pause.0).await;
    }
}

/// The next member of those that are not done, and whether there are more; `None` when there is
/// none.
async fn next(
    members: &Members,
    config: &DefragmentConfig,
    situation: &(dyn Fn() -> Situation + Sync),
    done: &BTreeSet<MemberId>,
) -> Result<Option<(MemberId, bool)>, Refusal> {
    let seen = members.probe(&[]).await;
    let Probe { members: seen, alarms } =
        seen.map_err(|error| Refusal::NotSeen(error.to_string()))?;
    let order = plan::order(&seen, &alarms, config, situation())?;
    let mut left = order.into_iter().filter(|member| !done.contains(member));
    let Some(member) = left.next() else { return Ok(None) };
    plan::may_begin(member, settled_streams(members, member).await)?;
    Ok(Some((member, left.next().is_some())))
}

/// Snapshots that a member streams. etcd counts a stream as ended a moment after its last byte.
async fn settled_streams(members: &Members, member: MemberId) -> Option<u64> {
    let since = Instant::now();
    loop {
        let streams = members.snapshot_streams(member).await?;
        if streams == 0 || since.elapsed() >= SETTLE_TIME {
            return Some(streams);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn sentence(member: MemberId, result: &Result<(u64, u64), DefragmentError>) -> String {
    match result {
        Ok((before, after)) => {
            format!("member {member}: defragmented from {before} to {after} bytes")
        }
        Err(error) => format!("member {member}: {error}"),
    }
}

/// Why a member was not defragmented, or does not serve as before.
#[derive(Debug, thiserror::Error)]
enum DefragmentError {
    #[error(transparent)]
    Reach(#[from] ReachError),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(
        "the member was defragmented, but is still {} behind after {after} s",
        counted(*.0, "revision"), after = RECOVERY_TIMEOUT.as_secs())]
    Behind(u64),
    #[error(
        "the member was defragmented, but has not caught up after {after} s: {0}",
        after = RECOVERY_TIMEOUT.as_secs()
    )]
    NotServing(NodeError),
}

/// Defragments one member and waits until it serves and has caught up.
async fn one(members: &Members, member: MemberId) -> Result<(u64, u64), DefragmentError> {
    let client = members.reach(member).await?;
    let before = client.status().await?;
    if before.member_id != member {
        return Err(ReachError::Other(client.endpoint().to_owned(), before.member_id).into());
    }
    client.maintenance().defragment().await?;
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let missing = match caught_up(&client).await {
            Ok(None) => break,
            Ok(Some(behind)) => DefragmentError::Behind(behind),
            Err(error) => DefragmentError::NotServing(error),
        };
        if Instant::now() >= deadline {
            return Err(missing);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let after = client.status().await?;
    Ok((before.db_size, after.db_size))
}

/// By how many revisions the member is behind what it says of the cluster; `None` when that is
/// little.
async fn caught_up(client: &Client) -> Result<Option<u64>, NodeError> {
    let status = client.status().await?;
    // A learner serves no linearizable read; its own revision must do.
    let cluster = if status.learner { status.revision } else { client.current_revision().await? };
    Ok(plan::behind(cluster, status.revision))
}

/// Compacts all but the last revisions. `None` when there is nothing to compact.
///
/// # Errors
/// Those of a call to etcd.
pub async fn compact(
    client: &Client,
    config: &CompactConfig,
) -> Result<Option<Revision>, NodeError> {
    let now = client.current_revision().await?;
    let Some(at) = plan::compact_at(now, config.keep_revisions) else { return Ok(None) };
    match client.maintenance().compact(at, false).await {
        Ok(()) => Ok(Some(at)),
        // It was compacted that far or further, by somebody else or the last time.
        Err(NodeError::Revision { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

// Asks all members of a cluster for their status, and connects to single ones.

/// Most members that are asked; etcd advises against more than seven.
const MAX_MEMBERS: usize = 32;

/// One member, as it was seen.
#[derive(Debug, Clone)]
pub struct MemberSeen {
    /// Its id.
    pub id: MemberId,
    /// Its name; empty when it has not started yet.
    pub name: String,
    /// Whether it is the one beside this agent.
    pub own: bool,
    /// Whether it votes, as far as is known.
    pub voter: bool,
    /// Where clients reach it.
    pub client_urls: Vec<String>,
    /// What it said, or why it said nothing.
    pub state: Result<MemberState, String>,
}

impl MemberSeen {
    /// How it is reached.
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

/// What a member said of itself.
#[derive(Debug, Clone, Default)]
pub struct MemberState {
    /// Server version.
    pub version: String,
    /// Whether it leads.
    pub leader: bool,
    /// Whether it knows a leader, itself or another.
    pub knows_leader: bool,
    /// Whether it does not vote.
    pub learner: bool,
    /// Bytes of the database file.
    pub db_size: u64,
    /// Bytes of it in use.
    pub db_size_in_use: u64,
    /// Its revision.
    pub revision: Revision,
    /// Errors that it reports.
    pub errors: Vec<String>,
    /// The etcd cluster that it is of.
    pub cluster_id: ClusterId,
}

/// How all members are, and which alarms are raised.
#[derive(Debug, Clone, Default)]
pub struct Probe {
    /// The members.
    pub members: Vec<MemberSeen>,
    /// The alarms.
    pub alarms: Vec<Alarm>,
}

/// Whether the cluster has quorum, as its members say.
#[must_use]
pub fn quorum_of(members: &[MemberSeen]) -> Option<Quorum> {
    let answers = |member: &&MemberSeen| member.state.is_ok();
    let states = members.iter().filter_map(|member| member.state.as_ref().ok());
    let leaders: Vec<bool> = states.map(|state| state.knows_leader).collect();
    let voices = Voices {
        voters: members.iter().filter(|member| member.voter).count(),
        answering: members.iter().filter(|member| member.voter).filter(answers).count(),
        leader: (!leaders.is_empty()).then(|| leaders.contains(&true)),
    };
    judge(Read::NotAsked, voices)
}

/// The members of a cluster, as the one beside us knows them.
#[derive(Debug, Clone)]
pub struct Members {
    options: ConnectOptions,
    metrics_url: Option<String>,
}

impl Members {
    /// Through the member that these options lead to.
    #[must_use]
    pub const fn through(options: ConnectOptions) -> Self {
        Self { options, metrics_url: None }
    }

    /// Where the metrics of the member beside us are, when not at `/metrics` of its endpoint.
    #[must_use]
    pub fn with_metrics(self, url: Option<String>) -> Self {
        Self { metrics_url: url, ..self }
    }

    /// Asks every member how it is, at the client URLs that it advertises, and our own at its
    /// endpoint. What else cannot be asked is done without: where the list of members is not given,
    /// `before` says who they are, and alarms are also reported by our own member.
    ///
    /// # Errors
    /// Those of asking our own member for its status; what others do is in their state.
    pub async fn probe(&self, before: &[MemberSeen]) -> Result<Probe, NodeError> {
        let client = Client::connect(&self.options).await?;
        let own = patient(&client, client.status()).await?;
        let (alarms, members) =
            tokio::join!(alarms(&client, &own), patient(&client, client.member_list(false)));
        let members = match members {
            // `etcd grpc-proxy` keeps the members to itself, and any of them answers through it.
            Ok(members) if members.is_empty() => known(&[], &own),
            Ok(members) => members,
            Err(error) => {
                tracing::debug!(%error, "cannot list the members; using the last known list");
                known(before, &own)
            }
        };
        let asked = members.into_iter().take(MAX_MEMBERS).map(|member| self.ask(member, &own));
        Ok(Probe { members: join_all(asked).await, alarms })
    }

    async fn ask(&self, member: Member, own: &Status) -> MemberSeen {
        let is_own = member.id == own.member_id;
        let state = if is_own { Ok(state(own.clone())) } else { self.state_of(&member).await };
        MemberSeen {
            id: member.id,
            name: member.name,
            own: is_own,
            voter: !member.learner,
            client_urls: member.client_urls,
            state,
        }
    }

    /// Asks members that were seen before, without the one beside us, which is silent for the
    /// reason that is given.
    pub async fn probe_others(&self, before: Vec<MemberSeen>, silence: &str) -> Vec<MemberSeen> {
        let asked = before.into_iter().take(MAX_MEMBERS).map(|before| async move {
            if before.own {
                return MemberSeen { state: Err(silence.to_owned()), ..before };
            }
            let state = self.state_of(&before.member()).await;
            MemberSeen { state, ..before }
        });
        join_all(asked).await
    }

    /// What a member says of itself. Why it says nothing becomes text here: what was seen is kept
    /// and shown, and nobody decides by it.
    async fn state_of(&self, member: &Member) -> Result<MemberState, String> {
        self.status_of(member).await.map(state).map_err(|error| error.to_string())
    }

    async fn status_of(&self, member: &Member) -> Result<Status, ReachError> {
        let asked = async {
            let (client, _) = capture::reach(member, &self.options).await?;
            let status = client.status().await?;
            Ok::<_, ReachError>((client, status))
        };
        let asked = tokio::time::timeout(PATIENCE, asked).await;
        let (client, status) = asked.unwrap_or(Err(ReachError::Late))?;
        if status.member_id == member.id {
            Ok(status)
        } else {
            Err(ReachError::Other(client.endpoint().to_owned(), status.member_id))
        }
    }

    /// A connection to one member.
    ///
    /// # Errors
    /// Why there is none.
    pub async fn reach(&self, member: MemberId) -> Result<Client, ReachError> {
        self.find(member).await.map(|(client, _, _)| client)
    }

    /// How many snapshots a member streams now, to any client; `None`, and a line for `debug`, when
    /// its metrics cannot be read or do not say.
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
        let (_, options, url) = self.find(member).await?;
        Ok(Metrics::read(&options, url).await?)
    }

    /// A connection to one member, how it was made, and where its metrics are when not at its
    /// endpoint.
    async fn find(
        &self,
        member: MemberId,
    ) -> Result<(Client, ConnectOptions, Option<&str>), ReachError> {
        let client = Client::connect(&self.options).await?;
        if client.status().await?.member_id == member {
            return Ok((client, self.options.clone(), self.metrics_url.as_deref()));
        }
        let members = client.member_list(false).await?;
        match members.iter().find(|one| one.id == member) {
            Some(member) => {
                let (client, options) = capture::reach(member, &self.options).await?;
                Ok((client, options, None))
            }
            None => Err(ReachError::Removed),
        }
    }
}

/// Waits for an answer no longer than [`PATIENCE`]: a member that hangs must be seen as one soon.
async fn patient<T>(
    client: &Client,
    answer: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, NodeError> {
    let endpoint = client.endpoint().to_owned();
    let late = |_| NodeError::Timeout { endpoint, call: "health check", after: PATIENCE };
    tokio::time::timeout(PATIENCE, answer).await.map_err(late)?
}

/// The alarms, as all members agree on them; without a leader, as our own member reports them.
async fn alarms(client: &Client, own: &Status) -> Vec<Alarm> {
    let agreed = match own.leader {
        Some(_) => patient(client, client.alarms()).await.ok(),
        None => None,
    };
    agreed.unwrap_or_else(|| capture::reported_alarms(own))
}

/// The members that were seen before, and our own.
fn known(before: &[MemberSeen], own: &Status) -> Vec<Member> {
    let mut members: Vec<Member> = before.iter().map(MemberSeen::member).collect();
    if !members.iter().any(|member| member.id == own.member_id) {
        members.push(Member {
            id: own.member_id,
            name: String::new(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            learner: own.learner,
        });
    }
    members
}

fn state(status: Status) -> MemberState {
    MemberState {
        leader: status.is_leader(),
        knows_leader: status.leader.is_some(),
        version: status.version,
        learner: status.learner,
        db_size: status.db_size,
        db_size_in_use: status.db_size_in_use,
        revision: status.revision,
        errors: status.errors,
        cluster_id: status.cluster_id,
    }
}
