//! The members of the cluster: who answers, and who has declared that it stopped. Two clusters must
//! never live at once. The declarations are those of [`crate::member::recover`].

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_node::{Client, ConnectOptions};
use etcdr_schemas::manifest::{Alarm, Manifest, Member};
use etcdr_schemas::recovery::{LossDeclaration, RECOVERY_FORMAT};
use etcdr_schemas::{ClusterId, MemberId, RaftIndex, Revision};
use futures_util::future::join_all;

use super::Error;
use crate::kubeadm::Host;
use crate::settings::Settings;

/// How long a declaration counts: the host may have been started by hand since.
const VALID_FOR: TimeDelta = TimeDelta::hours(12);
/// Most members that are asked.
const MAX_MEMBERS: usize = 32;

/// What a member says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// Its cluster.
    pub cluster_id: ClusterId,
    /// Its id.
    pub member_id: MemberId,
    /// The revision that its cluster agrees on; `None` without a quorum.
    pub revision: Option<Revision>,
    /// What its cluster has raised.
    pub alarms: Vec<Alarm>,
    /// The members that it knows.
    pub members: Vec<Member>,
}

/// The members as etcd and a snapshot list them: one that lost its data may have begun a cluster of
/// its own, while the others go on.
#[derive(Debug, Clone)]
pub struct Members {
    /// What the member of this host says, or why it does not answer.
    pub own: Result<Answer, String>,
    /// The others, with the answer of each that runs.
    pub others: Vec<(Member, Option<Answer>)>,
    /// The cluster, and this host's member in it.
    ids: (Option<ClusterId>, Option<Member>),
}

impl Members {
    /// Asks the member of this host, and all others.
    pub async fn ask(
        connect: &ConnectOptions,
        host: Option<&Host>,
        snapshot: Option<&Manifest>,
    ) -> Self {
        let name = host.map(|host| &host.name);
        let listed =
            snapshot.map(|snapshot| snapshot.members.clone()).filter(|all| !all.is_empty());
        let listed = listed.or_else(|| host.map(Host::members)).unwrap_or_default();
        let own = ask(connect).await.map_err(|error| error.to_string());
        let answer = own.as_ref().ok();
        let mut all = answer.map(|own| own.members.clone()).unwrap_or_default();
        for member in listed.into_iter().take(MAX_MEMBERS) {
            if all.iter().all(|known| known.name != member.name) {
                all.push(member);
            }
        }
        let own_id = answer.map(|own| own.member_id);
        let (here, mut others): (Vec<_>, Vec<_>) = all
            .into_iter()
            .partition(|member| Some(&member.name) == name || Some(member.id) == own_id);
        // One without a name has never started.
        others.retain(|member| !member.name.is_empty());
        let others = join_all(others.into_iter().take(MAX_MEMBERS).map(|member| async move {
            let Some(url) = member.client_urls.first() else { return (member, None) };
            // This host may have taken over the address of a dead one.
            let answer = ask(&connect.at(url)).await.ok();
            (member, answer.filter(|answer| Some(answer.member_id) != own_id))
        }));
        let cluster_id = snapshot.and_then(|snapshot| snapshot.cluster_id);
        let ids = (cluster_id.or(answer.map(|own| own.cluster_id)), here.into_iter().next());
        Self { others: others.await, own, ids }
    }

    /// Where another member serves all that the cluster is known to have had.
    #[must_use]
    pub fn serving_at(&self, known: Option<Revision>) -> Option<&str> {
        self.others.iter().find_map(|(member, answer)| {
            let revision = answer.as_ref()?.revision?;
            member.client_urls.first().filter(|_| Some(revision) >= known).map(String::as_str)
        })
    }

    /// Whether a member answers for another cluster than that of this host.
    #[must_use]
    pub fn are_split(&self) -> bool {
        let mut answers = self.others.iter().filter_map(|(_, answer)| answer.as_ref());
        self.own.as_ref().is_ok_and(|own| answers.any(|other| other.cluster_id != own.cluster_id))
    }

    /// Checks that no member answers for another cluster than `own`, that of this host's data.
    ///
    /// # Errors
    /// [`Error::RestoredAt`].
    pub fn check_same_cluster(&self, own: Option<ClusterId>) -> Result<(), Error> {
        let other = self.others.iter().find_map(|(member, answer)| {
            let differs = answer.as_ref()?.cluster_id != own?;
            member.client_urls.first().filter(|_| differs)
        });
        other.map_or(Ok(()), |url| Err(Error::RestoredAt(url.clone())))
    }

    /// Declares in the repository that the etcd of this host has stopped. `false` where it is in no
    /// list of members, or nobody would believe it.
    ///
    /// # Errors
    /// When the repository cannot be written.
    pub async fn declare_stopped(
        &self,
        settings: &Settings,
        now: DateTime<Utc>,
    ) -> Result<bool, Error> {
        let (Some(cluster_id), Some(own)) = &self.ids else { return Ok(false) };
        // An earlier declaration stays where nothing may be deleted: it is checked below.
        let _ = self.withdraw(settings).await;
        let others = self.others.iter().map(|(member, _)| member);
        let loss = LossDeclaration {
            format: RECOVERY_FORMAT,
            cluster_id: *cluster_id,
            member_id: own.id,
            members: others.chain([own]).cloned().collect(),
            raft_index: RaftIndex::default(),
            repository_id: None,
            why: "its etcd was stopped for a recovery".to_owned(),
            declared_at: now,
        };
        let (repository, key) = (settings.open().await?, settings.signing_key()?);
        if key.is_none() && repository.checks_signatures() {
            return Ok(false);
        }
        repository.declare_loss(&settings.config.cluster, &loss, key.as_ref()).await?;
        Ok(self.declared(settings, now).await?.contains(&own.id))
    }

    /// Takes the declaration of this host back.
    ///
    /// # Errors
    /// When it cannot be deleted.
    pub async fn withdraw(&self, settings: &Settings) -> Result<(), Error> {
        let (Some(cluster_id), Some(own)) = &self.ids else { return Ok(()) };
        let repository = settings.open().await?;
        Ok(repository.withdraw_loss(&settings.config.cluster, *cluster_id, own.id).await?)
    }

    /// The members that have declared lately that they stopped.
    ///
    /// # Errors
    /// When the repository cannot be read.
    pub async fn declared(
        &self,
        settings: &Settings,
        now: DateTime<Utc>,
    ) -> Result<Vec<MemberId>, Error> {
        let (Some(cluster_id), _) = self.ids else { return Ok(Vec::new()) };
        let losses = settings.open().await?.losses(&settings.config.cluster, cluster_id).await?;
        let valid = losses.iter().filter(|loss| (now - loss.declared_at).abs() < VALID_FOR);
        Ok(valid.map(|loss| loss.member_id).collect())
    }

    /// Checks that no other member runs. Nobody's word counts for one that answers.
    ///
    /// # Errors
    /// [`Error::OthersRun`], [`Error::OthersUnconfirmed`].
    pub fn check_stopped(&self, is_confirmed: impl Fn(&Member) -> bool) -> Result<(), Error> {
        let (mut running, mut unconfirmed) = (Vec::new(), Vec::new());
        for (member, answer) in &self.others {
            if answer.is_some() {
                running.push(member.name.clone());
            } else if !is_confirmed(member) {
                unconfirmed.push(member.name.clone());
            }
        }
        running.sort();
        unconfirmed.sort();
        if !running.is_empty() {
            return Err(Error::OthersRun(running));
        }
        if unconfirmed.is_empty() { Ok(()) } else { Err(Error::OthersUnconfirmed(unconfirmed)) }
    }
}

async fn ask(connect: &ConnectOptions) -> Result<Answer, etcdr_node::Error> {
    let client = Client::connect(connect).await?;
    let status = client.status().await?;
    let (mut revision, mut alarms) = (None, Vec::new());
    // A member that has just lost the others still names the last leader.
    if status.leader.is_some() {
        revision = client.current_revision().await.ok();
    }
    if revision.is_some() {
        alarms = client.alarms().await.unwrap_or_default();
    }
    let members = client.member_list(false).await.unwrap_or_default();
    let (cluster_id, member_id) = (status.cluster_id, status.member_id);
    Ok(Answer { cluster_id, member_id, revision, alarms, members })
}
