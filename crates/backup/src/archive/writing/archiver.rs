//! Defines the archiver's settings and callbacks, and connects to the member to watch.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::survey::MAX_QUERIED_MEMBERS;
use etcdr_node::{Client, Status, Watch};
use etcdr_repository::{Error as RepositoryError, Repository};
use etcdr_schemas::checksums::WrappedSecret;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::stream::{AccountsState, SegmentHeader, SegmentWriter, StreamHash, TimelineId};
use etcdr_schemas::{ClusterId, ClusterName, MemberId, Revision, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::schedule::in_window;
use etcdr_setup::{Clock, Error as SetupError};
use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::changes::WatchReader;
use crate::Error;
use crate::archive::reading::records::read_timeline_record;
use crate::save::watch_gate::{WatchGate, watch_new_changes};
use crate::save::{AgreementPolicy, connect_to_member};

/// The progress of the change archive, as reported by an [`Archiver`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArchiveProgress {
    /// The timeline that is being written.
    pub timeline: TimelineId,
    /// The last revision that is stored in the repository.
    pub durable: Revision,
    /// The number of revisions of the cluster that are not in the repository yet.
    pub behind: i64,
    /// The time up to which the repository contains every change, if known.
    pub until: Option<DateTime<Utc>>,
    /// `true` if this agent writes the archive, and `false` if it is a standby.
    pub writes: bool,
    /// The last revision up to which two members had the same changes, or `None` if none were
    /// compared.
    pub compared: Option<Revision>,
    /// `true` if this agent lacks the timeline's secret, so that it cannot continue the timeline.
    pub lacks_secret: bool,
}

/// The highest timeline number that is respected although nothing usable is stored under it.
const MAX_STRAY_TIMELINE_NUMBER: u16 = 9999;

/// A callback that takes the base snapshot for a timeline, or returns a message that explains why
/// it cannot.
pub type TakeBase<'a> = dyn Fn() -> BoxFuture<'a, Result<SnapshotId, String>> + Send + Sync + 'a;

/// A callback that deletes expired changes.
pub type PruneChanges<'a> = dyn Fn() -> BoxFuture<'a, ()> + Send + Sync + 'a;

/// The minimum time between two base snapshots.
const MIN_BASE_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a base snapshot, as a multiple of the time that the snapshot took.
const BASE_SNAPSHOT_PAUSE_FACTOR: u32 = 10;

/// Limits the rate of base snapshots, so that a timeline that ends repeatedly does not cause
/// back-to-back snapshots.
#[derive(Debug, Default)]
pub struct BaseSnapshotThrottle(Mutex<Option<Instant>>);

impl BaseSnapshotThrottle {
    /// Allows the next snapshot at once, because the last attempt put no load on etcd.
    pub async fn reset(&self) {
        *self.0.lock().await = None;
    }

    /// Runs `snapshot`, unless the previous snapshot was taken too recently.
    ///
    /// # Errors
    /// Returns a message if the previous snapshot is too recent or if `snapshot` fails.
    pub async fn take(
        &self,
        snapshot: impl Future<Output = Result<SnapshotId, String>>,
    ) -> Result<SnapshotId, String> {
        let mut not_before = self.0.lock().await;
        if not_before.is_some_and(|time| Instant::now() < time) {
            return Err(
                "cannot take another base snapshot yet: the previous one was taken too recently"
                    .to_owned(),
            );
        }

        let started_at = Instant::now();
        let result = snapshot.await;
        *not_before = Some(
            Instant::now()
                + MIN_BASE_SNAPSHOT_INTERVAL.max(started_at.elapsed() * BASE_SNAPSHOT_PAUSE_FACTOR),
        );
        result
    }
}

/// The authentication state (users and roles) of the last snapshot and of the member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SeenAccounts {
    /// The state in the last snapshot, or `None` if it is not known yet.
    pub saved: Option<AccountsState>,
    /// The member's state if it differs from the last snapshot's, and otherwise `None`.
    pub changed: Option<AccountsState>,
}

/// The settings and callbacks for continuously archiving the changes of an etcd cluster.
pub struct Archiver<'a> {
    /// The configuration of the cluster and its repository.
    pub settings: &'a Settings,
    /// The name of the agent, recorded in segment headers and timeline records.
    pub agent: &'a str,
    /// A random ID that distinguishes this run of the agent from other runs.
    pub instance: &'a str,
    /// The source of the current time.
    pub clock: &'a Clock,
    /// Returns the members to fall back to if no configured member responds. The caller should
    /// allow time for its own member to restart, because agents that watch different members
    /// compare their changes.
    pub others: &'a (dyn Fn() -> Vec<Member> + Send + Sync),
    /// Returns the number of agents that take precedence over this one. With a rank above 0, the
    /// agent writes only overdue changes.
    pub rank: &'a (dyn Fn() -> usize + Send + Sync),
    /// Called when another agent is found to be writing the archive too.
    pub heard_other: &'a (dyn Fn() + Send + Sync),
    /// Returns `true` if this agent may take the base snapshot of a new timeline now. Polled while
    /// a timeline is needed, so that several agents do not all take a snapshot.
    pub may_begin: &'a (dyn Fn() -> BoxFuture<'a, bool> + Send + Sync),
    /// Takes a base snapshot.
    pub take_base: &'a TakeBase<'a>,
    /// Deletes expired changes and reports the outcome.
    pub prune: &'a PruneChanges<'a>,
    /// Returns the authentication state of the last snapshot and of the member.
    pub accounts: &'a (dyn Fn() -> SeenAccounts + Send + Sync),
    /// Called with the HashKV that one or more members reported for a revision.
    pub compared: &'a (dyn Fn(&StreamHash) + Send + Sync),
    /// Called with the archive's progress after each flush.
    pub hear: &'a (dyn Fn(ArchiveProgress) + Send + Sync),
    /// Called when changes that were reported as archived are no longer in the repository.
    pub report_lost: &'a (dyn Fn(&Error) + Send + Sync),
}

impl Archiver<'_> {
    /// Returns the agent and member to record as the writer in a segment header.
    pub(super) fn segment_writer_info(&self, status: &Status) -> SegmentWriter {
        SegmentWriter {
            agent: self.agent.to_owned(),
            instance: self.instance.to_owned(),
            member: status.member_id,
            server: status.version.clone(),
        }
    }

    /// Returns the rules that currently apply to hashes.
    pub(super) fn agreement_policy(&self) -> AgreementPolicy {
        let config = &self.settings.config.agreement;
        AgreementPolicy::new(config, in_window(config, (self.clock)()))
    }

    /// Connects to the first member that responds and has a leader, skipping the `outvoted` member.
    ///
    /// The last configured member is returned even without a leader, because the watch then reports
    /// that error.
    pub(super) async fn connect_to_member(
        &self,
        outvoted: Option<MemberId>,
    ) -> Result<(Client, Status), Error> {
        let (client, status) = self.connect_to_endpoints().await?;
        let Some(outvoted) = outvoted.filter(|outvoted| *outvoted == status.member_id) else {
            return Ok((client, status));
        };

        match self.connect_to_any(other_voting_members(&client, outvoted).await).await? {
            Some(connection) => Ok(connection),
            None => Err(Error::Outvoted { member: outvoted, revision: status.revision }),
        }
    }

    /// Connects to the first of `members` that responds and has a leader.
    pub(super) async fn connect_to_any(
        &self,
        members: Vec<Member>,
    ) -> Result<Option<(Client, Status)>, Error> {
        let options = self.settings.own_member()?;
        for member in members {
            let attempt = async {
                let (client, _) = connect_to_member(&member, &options).await.ok()?;
                let status = client.status().await.ok()?;
                Some((client, status))
            };
            if let Some(connection) = attempt.await.filter(|(_, status)| status.leader.is_some()) {
                return Ok(Some(connection));
            }
        }
        Ok(None)
    }

    /// Tries the configured endpoints in order, and falls back to the other members if the last
    /// endpoint does not respond.
    async fn connect_to_endpoints(&self) -> Result<(Client, Status), Error> {
        let mut members = self.settings.endpoints()?.into_iter().peekable();
        loop {
            let member = members.next().map_or_else(|| self.settings.own_member(), Ok)?;
            let attempt = async {
                let client = Client::connect(&member).await?;
                let status = client.status().await?;
                Ok::<_, etcdr_node::Error>((client, status))
            };

            match attempt.await {
                Err(error) if members.peek().is_some() => {
                    tracing::debug!(%error, "cannot reach the member; trying the next one");
                }
                Ok((_, status)) if status.leader.is_none() && members.peek().is_some() => {
                    tracing::debug!("the member has no leader; trying the next one");
                }
                Err(error) => {
                    let fallback = self.connect_to_any((self.others)()).await?;
                    return fallback.ok_or(Error::Setup(SetupError::Node(error)));
                }
                result => return Ok(result?),
            }
        }
    }
}

/// Returns the voting members other than `own_id`, with the leader last. Learners cannot report a
/// hash.
pub(super) async fn other_voting_members(client: &Client, own_id: MemberId) -> Vec<Member> {
    let members = client.member_list(false).await.unwrap_or_default();
    let leader = client.status().await.ok().and_then(|status| status.leader);

    let others = members.into_iter().filter(|member| member.id != own_id && !member.learner);
    let mut others: Vec<_> = others.take(MAX_QUERIED_MEMBERS).collect();
    others.sort_by_key(|member| Some(member.id) == leader);
    others
}

/// The connections to the watched member and to the repository that stores its changes.
#[derive(Clone)]
pub struct ArchiveSession {
    /// The repository that receives the changes.
    pub repository: Repository,
    /// The connection to the watched member.
    pub client: Client,
    /// The status that the member reported when the session began.
    pub member_status: Status,
}

/// The position at which a writer continues a timeline.
#[derive(Clone)]
pub(super) struct ResumePosition {
    pub(super) timeline: TimelineId,
    /// The base snapshot of the timeline's newest recovery point.
    pub(super) base_snapshot: SnapshotId,
    /// The revision before the first one that the writer handles.
    pub(super) start_after: Revision,
    /// The header of the newest stored segment, which follows `start_after`. The writer compares
    /// this segment with the member's records.
    pub(super) newest_segment_header: Option<SegmentHeader>,
    /// The secret of the timeline's checksums, as its record or its newest segment names it.
    pub(super) secret: Option<WrappedSecret>,
}

/// The reason why an agent cannot compare its member with a timeline whose secret it lacks.
pub(super) const UNKNOWN_SECRET: &str =
    "the checksums of the timeline were encrypted with another signing key";

impl ResumePosition {
    /// Returns `true` unless the timeline's checksums have a secret that this agent lacks.
    pub(super) fn is_decryptable(&self, repository: &Repository) -> bool {
        self.secret.is_none_or(|secret| repository.checksum_keys().find(&secret).is_some())
    }
}

/// Returns the newest of `histories`, which must be sorted, that belongs to an etcd cluster.
///
/// An unusable timeline counts too, so that its successor gets a higher number. It is ignored only
/// if it jumps beyond [`MAX_STRAY_TIMELINE_NUMBER`], because one stray object could otherwise use
/// up all numbers.
pub(super) async fn newest_timeline(
    repository: &Repository,
    cluster: &ClusterName,
    timelines: Vec<TimelineId>,
    cluster_id: ClusterId,
) -> Result<Option<TimelineId>, RepositoryError> {
    let mut newest = None::<TimelineId>;
    for timeline in timelines.into_iter().filter(|timeline| timeline.cluster_id == cluster_id) {
        if timeline.number <= MAX_STRAY_TIMELINE_NUMBER
            || newest.is_some_and(|newest| timeline.number.abs_diff(newest.number) == 1)
            || read_timeline_record(repository, cluster, timeline).await?.is_some()
        {
            newest = Some(timeline);
        }
    }
    Ok(newest)
}

impl ArchiveSession {
    /// Returns the newest timeline of the watched etcd cluster.
    pub(super) async fn newest_timeline(
        &self,
        cluster: &ClusterName,
    ) -> Result<Option<TimelineId>, RepositoryError> {
        let timelines = self.repository.timelines(cluster).await?;
        newest_timeline(&self.repository, cluster, timelines, self.member_status.cluster_id).await
    }
}

impl<'a> Archiver<'a> {
    /// Opens a watch for all changes after revision `after`, unless `gate` refuses it.
    pub(super) async fn open_watch_after(
        &self,
        gate: &mut WatchGate<'_>,
        after: Revision,
    ) -> Result<Option<WatchReader<'a>>, Error> {
        let watch = gate.open(Revision(after.0 + 1)).await?;
        Ok(watch.map(|watch| self.watch_reader(watch, after)))
    }

    /// Opens a watch for all changes after the cluster's current revision.
    pub(super) async fn open_watch(&self, client: &Client) -> Result<WatchReader<'a>, Error> {
        let (current, watch) = watch_new_changes(client).await?;
        Ok(self.watch_reader(watch, current))
    }

    fn watch_reader(&self, watch: Watch, after: Revision) -> WatchReader<'a> {
        WatchReader::new(watch, after, self.clock, self.settings.config.stream.memory.0)
    }
}
