//! The earlier API of this module, as wrappers around the current implementation.

#![expect(deprecated, reason = "these items refer to each other")]

use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_node::{ConnectOptions, ProcessFilter};
use etcdr_restore_engine::restore::old_member;
use etcdr_schemas::manifest::{Alarm, Manifest, Member};
use etcdr_schemas::report::{Instead, OfflineHash, RecoverMoment};
use etcdr_schemas::{ClusterId, MemberId, RaftIndex, Revision, Term};

use super::advice::Adviser;
use super::api_server::ApiServer;
use super::declarations::Declarations;
use super::diagnosis::{Situation, diagnose};
use super::facts::Facts;
use super::health::{HostHealth, free_bytes};
use super::host_control::Recovery;
use super::join::{Join, check_join};
use super::local::{LocalDatabase, revision_of};
use super::members::{self, MemberState, MemberStatus, Peer};
use super::request::Request;
use super::target::Expectation;
use super::{confirm, findings};
use crate::Error;
use crate::kubernetes::kubeadm::{Host, MANIFESTS, StaticPod};
use crate::setup::settings::Settings;
use crate::snapshots::resolve::DATABASE;

/// What a member reports.
#[derive(Debug, Clone, PartialEq, Eq)]
#[deprecated(note = "use `RecoverReport::members`")]
pub struct Answer {
    /// Its cluster.
    pub cluster_id: ClusterId,
    /// Its ID.
    pub member_id: MemberId,
    /// The revision that its cluster agrees on; `None` without quorum.
    pub revision: Option<Revision>,
    /// The alarms of its cluster.
    pub alarms: Vec<Alarm>,
    /// The members that it knows.
    pub members: Vec<Member>,
}

impl Answer {
    fn of(state: &MemberState) -> Option<Self> {
        let MemberStatus { cluster_id, member_id, alarms, members, .. } = state.status()?.clone();
        let revision = state.serving().map(|status| status.revision);
        Some(Self { cluster_id, member_id, revision, alarms, members })
    }
}

/// The members that etcd and a snapshot list.
#[derive(Debug, Clone)]
#[deprecated(note = "use `recover::run`")]
pub struct Members {
    /// The answer of this host's member, or the reason why there is none.
    pub own: Result<Answer, String>,
    /// The other members, with the answer of each one that responds.
    pub others: Vec<(Member, Option<Answer>)>,
    peers: Vec<Peer>,
    declarations: Declarations,
}

impl Members {
    /// Queries this host's member and all others.
    pub async fn ask(
        connect: &ConnectOptions,
        host: Option<&Host>,
        snapshot: Option<&Manifest>,
    ) -> Self {
        let state = members::query(connect).await;
        let own = Answer::of(&state).ok_or_else(|| format!("etcd {}", state.describe()));
        let status = state.status();

        let saved = snapshot.map(|snapshot| snapshot.members.clone()).filter(|all| !all.is_empty());
        let saved = saved.or_else(|| host.map(Host::members)).unwrap_or_default();
        let live = status.map(|status| status.members.clone()).unwrap_or_default();
        let is_own = |member: &Member| {
            host.is_some_and(|host| host.name == member.name)
                || status.is_some_and(|status| status.member_id == member.id)
        };
        let (here, others): (Vec<_>, Vec<_>) =
            members::merge(live.into_iter().chain(saved)).into_iter().partition(is_own);

        let peers = members::query_peers(connect, others.clone()).await;
        let cluster_id = snapshot.and_then(|snapshot| snapshot.cluster_id);
        let cluster_id = cluster_id.or(status.map(|status| status.cluster_id));
        Self {
            own,
            others: peers.iter().map(|p| (p.member.clone(), Answer::of(&p.state))).collect(),
            peers,
            declarations: Declarations { cluster_id, own: here.into_iter().next(), others },
        }
    }

    /// Returns the URL of another member that serves at revision `known` or later.
    #[must_use]
    pub fn serving_at(&self, known: Option<Revision>) -> Option<&str> {
        self.url_where(|answer| answer.revision.is_some() && answer.revision >= known)
    }

    fn url_where(&self, applies: impl Fn(&Answer) -> bool) -> Option<&str> {
        let mut others = self.others.iter();
        let (member, _) = others.find(|(_, answer)| answer.as_ref().is_some_and(&applies))?;
        member.client_urls.first().map(String::as_str)
    }

    /// Returns whether a member belongs to another cluster than this host's.
    #[must_use]
    pub fn are_split(&self) -> bool {
        self.check_same_cluster(self.own.as_ref().ok().map(|own| own.cluster_id)).is_err()
    }

    /// Checks that no member belongs to another cluster than `own`.
    ///
    /// # Errors
    /// [`Error::RestoredAt`].
    pub fn check_same_cluster(&self, own: Option<ClusterId>) -> Result<(), Error> {
        let other = self.url_where(|answer| own.is_some_and(|own| own != answer.cluster_id));
        other.map_or(Ok(()), |url| Err(Error::RestoredAt(url.to_owned())))
    }

    /// Records in the repository that this host's member has stopped, and returns whether other
    /// hosts will accept the record.
    ///
    /// # Errors
    /// Fails if the repository cannot be written.
    pub async fn declare_stopped(
        &self,
        settings: &Settings,
        now: DateTime<Utc>,
    ) -> Result<bool, Error> {
        self.declarations.declare(settings, now).await
    }

    /// Deletes this host's record.
    ///
    /// # Errors
    /// Fails if it cannot be deleted.
    pub async fn withdraw(&self, settings: &Settings) -> Result<(), Error> {
        self.declarations.withdraw(settings).await
    }

    /// Returns the members that have recently recorded that they stopped.
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub async fn declared(
        &self,
        settings: &Settings,
        now: DateTime<Utc>,
    ) -> Result<Vec<MemberId>, Error> {
        self.declarations.read(settings, now).await
    }

    /// Checks that no other member is running.
    ///
    /// # Errors
    /// [`Error::OthersRun`], [`Error::OthersUnconfirmed`].
    pub fn check_stopped(&self, is_confirmed: impl Fn(&Member) -> bool) -> Result<(), Error> {
        let confirmed = self.peers.iter().filter(|peer| is_confirmed(&peer.member));
        let give_up = confirmed.map(|peer| peer.member.name.clone()).collect();

        let mut facts = Facts::new(String::new(), PathBuf::new());
        facts.peers.clone_from(&self.peers);
        facts.peers.sort_by(|first, second| first.member.name.cmp(&second.member.name));
        let task = super::plan::Task::Restore(Vec::new());
        super::plan::check_peers(&Request { give_up, ..Request::default() }, &facts, &task)
    }
}

/// The state of etcd.
#[derive(Debug, Clone, PartialEq, Eq)]
#[deprecated(note = "use `RecoverReport::situation`")]
pub enum Etcd {
    /// This host's member is serving.
    Serves {
        /// Its revision.
        revision: Revision,
        /// The active alarms.
        alarms: Vec<Alarm>,
    },
    /// This member responds, but has no quorum.
    NoQuorum,
    /// This member is not serving, but the one at this URL is.
    ServesElsewhere(String),
    /// The same, and this member runs in another cluster.
    Replaced(String),
    /// No member responds.
    Down(String),
}

/// The state of a host.
#[derive(Debug, Clone)]
#[deprecated(note = "use `recover::run`")]
pub struct Survey {
    /// The state of etcd.
    pub etcd: Etcd,
    /// The highest revision in the repository.
    pub known: Option<Revision>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The revision of its database, if that can be read.
    pub data: Option<Revision>,
    /// Expired certificates of etcd and the API server.
    pub expired: Vec<PathBuf>,
    /// Files that the manifests name, and that neither the host nor a snapshot has.
    pub missing: Vec<PathBuf>,
    /// Missing files that a snapshot has.
    pub restorable: Vec<PathBuf>,
    /// CA files that differ from the saved ones.
    pub other_authorities: Vec<PathBuf>,
    /// The free bytes on the disk of the data directory.
    pub free: u64,
    /// Whether the kubelet is running.
    pub kubelet: bool,
}

impl Survey {
    /// Examines a member whose cluster had reached revision `known`.
    #[must_use]
    pub fn of(members: &Members, data_dir: &Path, known: Option<Revision>) -> Self {
        let etcd = match (&members.own, members.serving_at(known).map(str::to_owned)) {
            (Ok(Answer { revision: Some(revision), alarms, .. }), elsewhere)
                if elsewhere.is_none() || Some(*revision) >= known =>
            {
                Etcd::Serves { revision: *revision, alarms: alarms.clone() }
            }
            (_, Some(url)) if members.are_split() => Etcd::Replaced(url),
            (_, Some(url)) => Etcd::ServesElsewhere(url),
            (Ok(_), None) => Etcd::NoQuorum,
            (Err(reason), None) => Etcd::Down(reason.clone()),
        };
        Self {
            etcd,
            known,
            data_dir: data_dir.to_owned(),
            data: revision_of(&data_dir.join(DATABASE)),
            expired: Vec::new(),
            missing: Vec::new(),
            restorable: Vec::new(),
            other_authorities: Vec::new(),
            free: free_bytes(data_dir).unwrap_or(u64::MAX),
            kubelet: true,
        }
    }

    /// Adds the state of a kubeadm host's certificates, files and kubelet.
    pub fn add_host(&mut self, host: &Host, now: DateTime<Utc>) {
        let mut health = self.facts().health;
        health.add_host(host, now);
        self.kubelet = matches!(self.etcd, Etcd::Serves { .. }) || !health.is_kubelet_stopped;
        (self.expired, self.missing) = (health.expired, health.missing);
    }

    /// Returns etcd's revision and the known one, if etcd is behind.
    #[must_use]
    pub fn went_back(&self) -> Option<(Revision, Revision)> {
        let Etcd::Serves { revision, .. } = self.etcd else { return None };
        self.known.filter(|known| *known > revision).map(|known| (revision, known))
    }

    /// Returns the findings, one sentence each.
    #[must_use]
    pub fn sentences(&self, members: &Members) -> Vec<String> {
        let mut facts = self.facts();
        if let Ok(own) = &members.own {
            facts.data.iter_mut().for_each(|data| data.cluster_id = Some(own.cluster_id));
            if let MemberState::Serving(status) | MemberState::NoQuorum(status) = &mut facts.own {
                status.cluster_id = own.cluster_id;
            }
        }
        findings::sentences(&Facts { peers: members.peers.clone(), ..facts })
    }

    /// Converts the survey, with neutral values for what it does not record.
    fn facts(&self) -> Facts {
        let status = |revision, alarms| MemberStatus {
            cluster_id: ClusterId(0),
            member_id: MemberId(0),
            revision,
            raft_term: Term(0),
            raft_index: RaftIndex(0),
            cluster_uid: None,
            alarms,
            members: Vec::new(),
        };
        let etcd = "[--name=etcd, --data-dir=/, --initial-advertise-peer-urls=]";

        let mut facts = Facts::new(String::new(), self.data_dir.clone());
        facts.host = StaticPod::parse(etcd).and_then(|pod| Host::new(pod, None).ok());
        facts.data = self.data.map(|revision| LocalDatabase {
            path: self.data_dir.join(DATABASE),
            revision: Some(revision),
            ..LocalDatabase::default()
        });
        facts.health = HostHealth {
            expired: self.expired.clone(),
            missing: self.missing.clone(),
            restorable: self.restorable.clone(),
            needs_restorable: !self.restorable.is_empty(),
            other_authorities: self.other_authorities.clone(),
            free_bytes: Some(self.free),
            is_kubelet_stopped: !self.kubelet,
            ..HostHealth::default()
        };
        let (name, what, at) = (String::new(), String::new(), DateTime::UNIX_EPOCH);
        facts.backups.points = vec![RecoverMoment { name, at, revision: self.known, what }];

        match &self.etcd {
            Etcd::Serves { revision, alarms } => {
                facts.own = MemberState::Serving(status(*revision, alarms.clone()));
            }
            Etcd::NoQuorum => {
                let revision = self.data.unwrap_or_default();
                facts.own = MemberState::NoQuorum(status(revision, Vec::new()));
            }
            Etcd::ServesElsewhere(url) | Etcd::Replaced(url) => {
                let (name, peer_urls, client_urls) = (url.clone(), Vec::new(), vec![url.clone()]);
                let member =
                    Member { id: MemberId(0), name, peer_urls, client_urls, learner: false };
                let state = MemberState::Serving(status(Revision(i64::MAX), Vec::new()));
                facts.peers.push(Peer { member, state, is_former: false });
            }
            Etcd::Down(_) => {}
        }
        facts
    }
}

/// Returns what to do if a restore is the wrong answer. `undelete` is the command that brings back
/// the last deleted objects.
#[must_use]
#[deprecated(note = "use `recover::run`")]
pub fn advice(survey: &Survey, undelete: Option<&str>) -> Option<Instead> {
    let facts = survey.facts();
    let is_replaced = matches!(survey.etcd, Etcd::Replaced(_));
    let situation = if is_replaced { Situation::Replaced } else { diagnose(&facts) };

    let request = Request { manifests: MANIFESTS.into(), ..Request::default() };
    let mut instead =
        super::instead(Adviser { request: &request, facts: &facts }.advise(situation).first()?);
    if let Some(command) = undelete.filter(|_| situation == Situation::Healthy) {
        command.clone_into(&mut instead.command);
    }
    Some(instead)
}

/// Returns what the operator has to do after a restore, one sentence each.
#[deprecated(note = "use `recover::run`")]
pub async fn checklist(host: &Host) -> Vec<String> {
    if host.api_url().is_none() {
        return Vec::new();
    }
    match ApiServer::new(host, Recovery::at(Path::new(MANIFESTS)).kubernetes_dir()) {
        Ok(api_server) => super::checklist::run(host, &api_server).await,
        Err(error) => vec![super::checklist::manual_checklist(host, &error)],
    }
}

/// Sends SIGTERM to the kubelet.
#[deprecated(note = "use `ProcessFilter::terminate`")]
pub fn end_kubelet() {
    ProcessFilter::in_host_network("kubelet").terminate();
}

impl Recovery {
    /// Moves the manifests back unchanged.
    ///
    /// # Errors
    /// [`Error::RestoredAt`], [`Error::HostFile`].
    #[deprecated(note = "use `recover::run`")]
    pub fn resume(&self, host: &Host, members: &Members) -> Result<(), Error> {
        let own = old_member(&host.data_dir, host.wal_dir.as_deref());
        members.check_same_cluster(own.and_then(|own| own.cluster_id))?;
        self.unpark()
    }

    /// Stops the API server and etcd.
    ///
    /// # Errors
    /// [`Error::HostFile`], [`Error::StillRuns`].
    #[deprecated(note = "use `recover::run`")]
    pub async fn stop(&self, host: &Host) -> Result<(), Error> {
        self.stop_pods(host, &|_| {}).await
    }

    /// Starts etcd as the only member, and compares its HashKV with `restored`.
    ///
    /// # Errors
    /// Fails if etcd does not start, or has other data.
    #[deprecated(note = "use `recover::run`")]
    pub async fn start_etcd(
        &self,
        host: &Host,
        restored: Option<OfflineHash>,
    ) -> Result<(), Error> {
        self.place_etcd(&host.alone())?;
        let client = confirm::serving_etcd(host, &|_| {}).await?;
        match restored {
            Some(hash) => confirm::hash(&client, hash).await.map(drop),
            None => Ok(()),
        }
    }

    /// Stops this host, moves its data aside, and adds it to the cluster at `url`.
    ///
    /// # Errors
    /// Fails if the cluster does not accept the member.
    #[deprecated(note = "use `recover::run`")]
    pub async fn add_member(
        &self,
        host: &Host,
        url: &str,
        now: DateTime<Utc>,
    ) -> Result<(), Error> {
        let on_event = &|_: super::context::Event<'_>| {};
        check_join(host, &host.connect(), url, &Expectation::default(), on_event).await?;
        self.stop_pods(host, on_event).await?;

        let join = Join { recovery: self, host, url, cluster_id: None, on_event };
        join.retire_old_member(now).await?;
        join.become_voter(now).await
    }

    /// Waits until the member that [`Recovery::add_member`] added serves as a voter.
    ///
    /// # Errors
    /// Fails if the member does not catch up.
    #[deprecated(note = "use `recover::run`")]
    pub async fn promote(&self, host: &Host, url: &str) -> Result<(), Error> {
        let started = self.journal()?.map_or(DateTime::UNIX_EPOCH, |journal| journal.began_at);
        let join = Join { recovery: self, host, url, cluster_id: None, on_event: &|_| {} };
        join.become_voter(started).await?;
        confirm::serving_etcd(host, &|_| {}).await.map(drop)
    }

    /// Starts the API server, and waits until it is ready.
    ///
    /// # Errors
    /// Fails if it does not become ready.
    #[deprecated(note = "use `recover::run`")]
    pub async fn start_api_server(&self, host: &Host) -> Result<(), Error> {
        self.place_api_server()?;
        if host.api_url().is_some() {
            confirm::api_server(host, self.kubernetes_dir(), &|_| {}).await?;
        }
        Ok(())
    }
}
