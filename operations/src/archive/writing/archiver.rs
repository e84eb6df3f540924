//! Who archives, of which member, and into what.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::{Client, Status};
use etcdr_repository::Repository;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::stream::{AccountsState, HistoryId, SegmentHead, SegmentWriter, StreamHash};
use etcdr_schemas::{MemberId, Revision, SnapshotId};
use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::changes::Reader;
use crate::Clock;
use crate::Error;
use crate::backup::capture::reach;
use crate::setup::settings::Settings;

/// How far the archive is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Archived {
    /// The history that is written on.
    pub history: HistoryId,
    /// The last revision that is in the repository.
    pub durable: Revision,
    /// Revisions of the cluster that are not.
    pub behind: i64,
    /// Up to this time nothing is missing.
    pub until: Option<DateTime<Utc>>,
    /// Whether this agent writes it, or another one does.
    pub writes: bool,
    /// The last revision up to which two members had the same changes, where they are compared.
    pub compared: Option<Revision>,
}

/// Most members that are asked; etcd advises against more than seven.
const MAX_MEMBERS: usize = 32;

/// Takes a snapshot that the archive can go on from; an error in words where it may not.
pub type TakeBase<'a> = dyn Fn() -> BoxFuture<'a, Result<SnapshotId, String>> + Send + Sync + 'a;

/// Deletes changes that are too old.
pub type PruneChanges<'a> = dyn Fn() -> BoxFuture<'a, ()> + Send + Sync + 'a;

/// Least time between two snapshots that the archive asks for.
const BASE_PAUSE: Duration = Duration::from_secs(10);
/// That time, in times that the last one took.
const BASE_SHARE: u32 = 10;

/// Keeps the archive from taking one snapshot after the other, where it ends again and again.
#[derive(Debug, Default)]
pub struct BasePace(Mutex<Option<Instant>>);

impl BasePace {
    /// Takes a snapshot, where the last one was not taken a moment ago.
    ///
    /// # Errors
    /// That it was, and those of `taken`, in words.
    pub async fn take(
        &self,
        taken: impl Future<Output = Result<SnapshotId, String>>,
    ) -> Result<SnapshotId, String> {
        let mut not_before = self.0.lock().await;
        if not_before.is_some_and(|at| Instant::now() < at) {
            return Err(
                "cannot take another base snapshot yet: the previous one was taken too recently"
                    .to_owned(),
            );
        }
        let began = Instant::now();
        let taken = taken.await;
        *not_before = Some(Instant::now() + BASE_PAUSE.max(began.elapsed() * BASE_SHARE));
        taken
    }
}

/// What is known of users and roles.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SeenAccounts {
    /// As the last snapshot has them.
    pub saved: Option<AccountsState>,
    /// As the member has them, where no snapshot has that yet.
    pub changed: Option<AccountsState>,
}

/// Who archives, and how.
pub struct Archiver<'a> {
    /// The configuration.
    pub settings: &'a Settings,
    /// Name of the agent.
    pub agent: &'a str,
    /// Random text of its run.
    pub instance: &'a str,
    /// The time.
    pub clock: &'a Clock,
    /// The other members, as long as none that is configured answers. One that restarts is waited
    /// for: agents beside several members compare what these have.
    pub others: &'a (dyn Fn() -> Vec<Member> + Send + Sync),
    /// How many agents come before this one: it writes only what is overdue.
    pub rank: &'a (dyn Fn() -> usize + Send + Sync),
    /// Hears that another agent writes the archive too.
    pub heard_other: &'a (dyn Fn() + Send + Sync),
    /// Returns whether this agent may take the base snapshot of a new history now. It is polled
    /// while a history is needed, so that several agents do not all take one.
    pub may_begin: &'a (dyn Fn() -> BoxFuture<'a, bool> + Send + Sync),
    /// Takes a snapshot.
    pub take_base: &'a TakeBase<'a>,
    /// Deletes changes that are too old, and says what comes of it.
    pub prune: &'a PruneChanges<'a>,
    /// Says what is known of users and roles.
    pub accounts: &'a (dyn Fn() -> SeenAccounts + Send + Sync),
    /// Hears what members said of one revision: one of them, or several.
    pub compared: &'a (dyn Fn(&StreamHash) + Send + Sync),
    /// Hears how far the archive is.
    pub hear: &'a (dyn Fn(Archived) + Send + Sync),
    /// Is called when changes that were reported as archived are no longer in the repository.
    pub report_lost: &'a (dyn Fn(&Error) + Send + Sync),
}

impl Archiver<'_> {
    /// Who writes a segment of what this member sent.
    pub(super) fn writer(&self, status: &Status) -> SegmentWriter {
        SegmentWriter {
            agent: self.agent.to_owned(),
            instance: self.instance.to_owned(),
            member: status.member_id,
            server: status.version.clone(),
        }
    }

    /// The first member that answers and has a leader. Of one alone, the watch says so. One that
    /// was `outvoted` is passed over.
    pub(super) async fn connect(
        &self,
        outvoted: Option<MemberId>,
    ) -> Result<(Client, Status), Error> {
        let found = self.configured().await?;
        let Some(outvoted) = outvoted.filter(|outvoted| *outvoted == found.1.member_id) else {
            return Ok(found);
        };
        match self.first_of(others(&found.0, outvoted).await).await? {
            Some(answered) => Ok(answered),
            None => Err(Error::Outvoted { member: outvoted, revision: found.1.revision }),
        }
    }

    /// The first of these members that answers and has a leader.
    pub(super) async fn first_of(
        &self,
        members: Vec<Member>,
    ) -> Result<Option<(Client, Status)>, Error> {
        let options = self.settings.own_member()?;
        for member in members {
            let asked = async {
                let (client, _) = reach(&member, &options).await.ok()?;
                let status = client.status().await.ok()?;
                Some((client, status))
            };
            if let Some(answered) = asked.await.filter(|(_, status)| status.leader.is_some()) {
                return Ok(Some(answered));
            }
        }
        Ok(None)
    }

    async fn configured(&self) -> Result<(Client, Status), Error> {
        let mut members = self.settings.endpoints()?.into_iter().peekable();
        loop {
            let member = members.next().map_or_else(|| self.settings.own_member(), Ok)?;
            let asked = async {
                let client = Client::connect(&member).await?;
                let status = client.status().await?;
                Ok::<_, etcdr_node::Error>((client, status))
            };
            match asked.await {
                Err(error) if members.peek().is_some() => {
                    tracing::debug!(%error, "cannot reach the member; trying the next one");
                }
                Ok((_, status)) if status.leader.is_none() && members.peek().is_some() => {
                    tracing::debug!("the member has no leader; trying the next one");
                }
                Err(error) => {
                    let other = self.first_of((self.others)()).await?;
                    return other.ok_or(Error::Node(error));
                }
                answer => return Ok(answer?),
            }
        }
    }
}

/// The other members that can give a hash, the leader last.
pub(super) async fn others(client: &Client, own: MemberId) -> Vec<Member> {
    let members = client.member_list(false).await.unwrap_or_default();
    let leader = client.status().await.ok().and_then(|status| status.leader);
    let others = members.into_iter().filter(|one| one.id != own && !one.learner);
    let mut others: Vec<_> = others.take(MAX_MEMBERS).collect();
    others.sort_by_key(|one| Some(one.id) == leader);
    others
}

/// The member that is watched, and where its changes go.
#[derive(Clone)]
pub(super) struct Session {
    pub repository: Repository,
    pub client: Client,
    pub status: Status,
}

/// The position at which a writer continues a history.
#[derive(Clone)]
pub(super) struct Position {
    pub(super) history: HistoryId,
    /// The snapshot that leads to its newest moment.
    pub(super) base: SnapshotId,
    /// The revision before the first one that is written.
    pub(super) after: Revision,
    /// The newest segment, which begins there: its rows are compared.
    pub(super) newest: Option<SegmentHead>,
}

/// The newest of these histories that is of the cluster that is watched.
pub(super) fn newest(histories: Vec<HistoryId>, status: &Status) -> Option<HistoryId> {
    histories.into_iter().rev().find(|one| one.cluster_id == status.cluster_id)
}

impl<'a> Archiver<'a> {
    /// Reads all that changes after a revision.
    pub(super) async fn read(&self, client: &Client, after: Revision) -> Result<Reader<'a>, Error> {
        let watch = client.watch_all(Revision(after.0 + 1)).await?;
        Ok(Reader::new(watch, after, self.clock, self.settings.config.stream.memory.0))
    }
}
