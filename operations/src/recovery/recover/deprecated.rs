//! The deprecated API of this module, implemented as wrappers around the current API.

#![expect(deprecated, reason = "these items refer to each other")]

use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_node::{ConnectOptions, ProcessFilter};
use etcdr_restore_engine::restore::old_member;
use etcdr_schemas::manifest::{Alarm, Manifest, Member};
use etcdr_schemas::report::{Instead, OfflineHash, RecoverMoment};
use etcdr_schemas::{ClusterId, MemberId, RaftIndex, Revision, Term};

use super::api::{Options, Request, run_to_conclusion};
use super::assessment::{Problem, assess};
use super::context::Context;
use super::decision::Case;
use super::execute::join::ClusterJoin;
use super::host::host_control::Recovery;
use super::host::local::{LocalDatabase, revision_of};
use super::plan::target::ExpectedCluster;
use super::preflight::admission::check_can_join_cluster;
use super::probe::addresses::PeerAddresses;
use super::probe::declarations::StopDeclarations;
use super::probe::facts::RecoveryFacts;
use super::probe::health::free_disk_bytes;
use super::probe::members::{self, MemberState, MemberStatus, Peer};
use super::report::{findings, to_alternative, to_instructions};
use super::request::RecoveryRequest;
use super::{Outcome, Verdict, confirm};
use crate::Error;
use crate::kubeadm::{Host, MANIFESTS, StaticPod};
use crate::platform::health::HostHealth;
use crate::platform::kubeadm::api_server::ApiServerClient;
use crate::platform::kubeadm::pods::StaticPods;
use crate::platform::kubeadm::{self, control_plane};
use crate::setup::settings::Settings;
use crate::snapshots::resolve::DATABASE;

/// Like [`run_to_conclusion`], without the cause.
///
/// # Errors
/// Returns the same errors as [`run_to_conclusion`].
#[deprecated(note = "use `recover::run_to_conclusion`")]
pub async fn run_with_options(
    request: &Request,
    options: &Options,
    context: &Context<'_>,
) -> Result<(Outcome, Verdict), Error> {
    let conclusion = run_to_conclusion(request, options, context).await?;
    Ok((conclusion.outcome, conclusion.verdict))
}

/// The status that a member reports.
#[derive(Debug, Clone, PartialEq, Eq)]
#[deprecated(note = "use `RecoverReport::members`")]
pub struct Answer {
    /// The ID of the member's cluster.
    pub cluster_id: ClusterId,
    /// The ID of the member.
    pub member_id: MemberId,
    /// The revision from a linearizable read, or `None` if the member has no quorum.
    pub revision: Option<Revision>,
    /// The active alarms of the cluster.
    pub alarms: Vec<Alarm>,
    /// The member list that the member reports.
    pub members: Vec<Member>,
}

impl Answer {
    fn of(state: &MemberState) -> Option<Self> {
        let MemberStatus { cluster_id, member_id, alarms, members, .. } = state.status()?.clone();
        let revision = state.status_if_serving().map(|status| status.revision);
        Some(Self { cluster_id, member_id, revision, alarms, members })
    }
}

/// The members that etcd and a snapshot list, with their statuses.
#[derive(Debug, Clone)]
#[deprecated(note = "use `recover::run`")]
pub struct Members {
    /// The status of this host's member, or the reason why it is unavailable.
    pub own: Result<Answer, String>,
    /// The other members, each with its status if it responds.
    pub others: Vec<(Member, Option<Answer>)>,
    peers: Vec<Peer>,
    declarations: StopDeclarations,
}

impl Members {
    /// Queries this host's member and all others.
    pub async fn ask(
        connect: &ConnectOptions,
        host: Option<&Host>,
        snapshot: Option<&Manifest>,
    ) -> Self {
        let state = members::query_member_state(connect).await;
        let own = Answer::of(&state).ok_or_else(|| format!("etcd {}", state.describe()));
        let status = state.status();

        let saved =
            snapshot.map(|snapshot| snapshot.members.clone()).filter(|members| !members.is_empty());
        let saved = saved.or_else(|| host.map(Host::members)).unwrap_or_default();
        let live = status.map(|status| status.members.clone()).unwrap_or_default();
        let is_own = |member: &Member| {
            host.is_some_and(|host| host.name == member.name)
                || status.is_some_and(|status| status.member_id == member.id)
        };
        let (own_members, others): (Vec<_>, Vec<_>) =
            members::merge_member_lists(live.into_iter().chain(saved))
                .into_iter()
                .partition(is_own);

        let known = PeerAddresses::of(own_members.iter().chain(&others));
        let peers = members::query_peers(connect, others.clone(), &known, &[]).await;
        let cluster_id = snapshot.and_then(|snapshot| snapshot.cluster_id);
        let cluster_id = cluster_id.or(status.map(|status| status.cluster_id));
        Self {
            own,
            others: peers
                .iter()
                .map(|peer| (peer.member.clone(), Answer::of(&peer.state)))
                .collect(),
            peers,
            declarations: StopDeclarations {
                cluster_id,
                own_member: own_members.into_iter().next(),
                other_members: others,
            },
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

    /// Returns `true` if any member belongs to a different cluster than this host's member.
    #[must_use]
    pub fn are_split(&self) -> bool {
        self.check_same_cluster(self.own.as_ref().ok().map(|own| own.cluster_id)).is_err()
    }

    /// Checks that every responding member belongs to the cluster `own`.
    ///
    /// # Errors
    /// Returns [`Error::RestoredAt`] with the URL of a member of a different cluster.
    pub fn check_same_cluster(&self, own: Option<ClusterId>) -> Result<(), Error> {
        let other = self.url_where(|answer| own.is_some_and(|own| own != answer.cluster_id));
        other.map_or(Ok(()), |url| Err(Error::RestoredAt(url.to_owned())))
    }

    /// Records in the repository that this host's member has stopped. Returns `true` if other hosts
    /// will accept the record.
    ///
    /// # Errors
    /// Returns an error if the repository cannot be written.
    pub async fn declare_stopped(
        &self,
        settings: &Settings,
        now: DateTime<Utc>,
    ) -> Result<bool, Error> {
        self.declarations.declare_own_member_stopped(settings, now).await
    }

    /// Deletes the record that this host's member has stopped.
    ///
    /// # Errors
    /// Returns an error if the record cannot be deleted.
    pub async fn withdraw(&self, settings: &Settings) -> Result<(), Error> {
        self.declarations.withdraw(settings).await
    }

    /// Returns the members that have recently recorded that they stopped.
    ///
    /// # Errors
    /// Returns an error if the repository cannot be read.
    pub async fn declared(
        &self,
        settings: &Settings,
        now: DateTime<Utc>,
    ) -> Result<Vec<MemberId>, Error> {
        self.declarations.read_stopped_members(settings, None, now).await
    }

    /// Checks that no other member is running.
    ///
    /// # Errors
    /// Returns [`Error::OthersRun`] if a member is running, and [`Error::OthersUnconfirmed`] if
    /// `is_confirmed` does not confirm that a member is stopped.
    pub fn check_stopped(&self, is_confirmed: impl Fn(&Member) -> bool) -> Result<(), Error> {
        let confirmed = self.peers.iter().filter(|peer| is_confirmed(&peer.member));
        let give_up = confirmed.map(|peer| peer.member.name.clone()).collect();

        let mut facts = RecoveryFacts::new(String::new(), PathBuf::new());
        facts.peers.clone_from(&self.peers);
        facts.peers.sort_by(|first, second| first.member.name.cmp(&second.member.name));
        let task = super::plan::RecoveryTask::Restore(Vec::new());
        super::plan::check_no_split_brain(
            &RecoveryRequest { give_up, ..RecoveryRequest::default() },
            &facts,
            &task,
        )
    }
}

/// The state of the etcd cluster, as seen from this host.
#[derive(Debug, Clone, PartialEq, Eq)]
#[deprecated(note = "use `RecoverReport::situation`")]
pub enum Etcd {
    /// This host's member is serving.
    Serves {
        /// The revision of the member.
        revision: Revision,
        /// The active alarms.
        alarms: Vec<Alarm>,
    },
    /// This member responds, but has no quorum.
    NoQuorum,
    /// This member is not serving, but the one at this URL is.
    ServesElsewhere(String),
    /// The member at this URL is serving, and this host's member runs in a different cluster.
    Replaced(String),
    /// No member responds.
    Down(String),
}

/// The results of examining a host and its etcd member.
#[derive(Debug, Clone)]
#[deprecated(note = "use `recover::run`")]
pub struct Survey {
    /// The state of etcd.
    pub etcd: Etcd,
    /// The highest revision in the repository.
    pub known: Option<Revision>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The revision of the local database, or `None` if it cannot be read.
    pub data: Option<Revision>,
    /// The expired certificates of etcd and the API server.
    pub expired: Vec<PathBuf>,
    /// The files that the static pod manifests refer to, but that are neither on the host nor in a
    /// snapshot.
    pub missing: Vec<PathBuf>,
    /// The missing files that can be restored from a snapshot.
    pub restorable: Vec<PathBuf>,
    /// The CA files that differ from the saved ones.
    pub other_authorities: Vec<PathBuf>,
    /// The free space in bytes on the disk of the data directory.
    pub free: u64,
    /// `true` if the kubelet is running.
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
            free: free_disk_bytes(data_dir).unwrap_or(u64::MAX),
            kubelet: true,
        }
    }

    /// Checks a kubeadm host for expired certificates, missing files and a stopped kubelet.
    pub fn add_host(&mut self, host: &Host, now: DateTime<Utc>) {
        let mut health = self.facts().host_health;
        kubeadm::health::check_kubeadm_host(&mut health, host, now);
        self.kubelet = matches!(self.etcd, Etcd::Serves { .. }) || health.stopped_manager.is_none();
        (self.expired, self.missing) = (health.expired_certificates, health.missing_files);
    }

    /// Returns etcd's revision and the highest revision in the repository, if etcd is behind the
    /// repository.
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
            facts.database.iter_mut().for_each(|data| data.cluster_id = Some(own.cluster_id));
            if let MemberState::Serving(status) | MemberState::NoQuorum(status) =
                &mut facts.own_member_state
            {
                status.cluster_id = own.cluster_id;
            }
        }
        findings::describe_facts(&RecoveryFacts { peers: members.peers.clone(), ..facts })
    }

    /// Converts the survey into [`RecoveryFacts`], with neutral values for the fields that it does
    /// not record.
    fn facts(&self) -> RecoveryFacts {
        let status = |revision, alarms| MemberStatus {
            cluster_id: ClusterId(0),
            member_id: MemberId(0),
            revision,
            raft_term: Term(0),
            raft_index: RaftIndex(0),
            cluster_uid: None,
            alarms,
            members: Vec::new(),
            records: crate::recovery::records::RecordEvidence::default(),
        };
        let etcd = "[--name=etcd, --data-dir=/, --initial-advertise-peer-urls=]";

        let mut facts = RecoveryFacts::new(String::new(), self.data_dir.clone());
        facts.member = StaticPod::parse(etcd)
            .and_then(|pod| Host::new(pod, None).ok())
            .as_ref()
            .map(|host| kubeadm::member(host, &StaticPods::new(MANIFESTS.as_ref())));
        facts.database = self.data.map(|revision| LocalDatabase {
            path: self.data_dir.join(DATABASE),
            revision: Some(revision),
            ..LocalDatabase::default()
        });
        facts.host_health = HostHealth {
            expired_certificates: self.expired.clone(),
            missing_files: self.missing.clone(),
            restorable_files: self.restorable.clone(),
            needs_restorable_files: !self.restorable.is_empty(),
            mismatched_ca_files: self.other_authorities.clone(),
            free_disk_bytes: Some(self.free),
            stopped_manager: (!self.kubelet).then(kubeadm::obstacles::stopped_kubelet),
            ..HostHealth::default()
        };
        let (name, what, at) = (String::new(), String::new(), DateTime::UNIX_EPOCH);
        facts.backups.recovery_points =
            vec![RecoverMoment { name, at, revision: self.known, what }];

        match &self.etcd {
            Etcd::Serves { revision, alarms } => {
                facts.own_member_state = MemberState::Serving(status(*revision, alarms.clone()));
            }
            Etcd::NoQuorum => {
                let revision = self.data.unwrap_or_default();
                facts.own_member_state = MemberState::NoQuorum(status(revision, Vec::new()));
            }
            Etcd::ServesElsewhere(url) | Etcd::Replaced(url) => {
                let (name, peer_urls, client_urls) = (url.clone(), Vec::new(), vec![url.clone()]);
                let member =
                    Member { id: MemberId(0), name, peer_urls, client_urls, learner: false };
                let state = MemberState::Serving(status(Revision(i64::MAX), Vec::new()));
                facts.peers.push(Peer { member, state, is_former_member: false });
            }
            Etcd::Down(_) => {}
        }
        facts
    }
}

/// Returns the action to take instead of a restore, or `None` if a restore is needed. `undelete` is
/// the command that restores the most recently deleted objects.
#[must_use]
#[deprecated(note = "use `recover::run`")]
pub fn advice(survey: &Survey, undelete: Option<&str>) -> Option<Instead> {
    let facts = survey.facts();
    let is_replaced = matches!(survey.etcd, Etcd::Replaced(_));
    let assessment = &assess(&facts);
    let situation = if is_replaced { Problem::Replaced } else { assessment.problem };

    let request = RecoveryRequest { manifests: MANIFESTS.into(), ..RecoveryRequest::default() };
    let case = Case { request: &request, facts: &facts, assessment };
    let mut instead = to_alternative(&to_instructions(case, &case.advise(situation)))?;
    if let Some(command) = undelete.filter(|_| situation == Problem::Healthy) {
        command.clone_into(&mut instead.command);
    }
    Some(instead)
}

/// Returns one sentence for each task that the operator must do after a restore.
#[deprecated(note = "use `recover::run`")]
pub async fn checklist(host: &Host) -> Vec<String> {
    if host.api_url().is_none() {
        return Vec::new();
    }
    match ApiServerClient::new(host, StaticPods::new(Path::new(MANIFESTS)).kubernetes_dir()) {
        Ok(api_server) => kubeadm::checklist::run(host, &api_server).await,
        Err(error) => vec![kubeadm::checklist::manual_checklist_advice(host, &error)],
    }
}

/// Sends SIGTERM to the kubelet.
#[deprecated(note = "use `ProcessFilter::terminate`")]
pub fn end_kubelet() {
    ProcessFilter::in_host_network("kubelet").terminate();
}

impl Recovery {
    /// Starts etcd and the API server by moving their manifests back unchanged.
    ///
    /// # Errors
    /// Returns [`Error::RestoredAt`] if a member belongs to a different cluster, and
    /// [`Error::HostFile`] if a manifest cannot be moved.
    #[deprecated(note = "use `recover::run`")]
    pub fn resume(&self, host: &Host, members: &Members) -> Result<(), Error> {
        let own = old_member(&host.data_dir, host.wal_dir.as_deref());
        members.check_same_cluster(own.and_then(|own| own.cluster_id))?;
        self.pods().unpark_manifests()?;
        self.finish_untouched_journal()
    }

    /// Stops the API server and etcd.
    ///
    /// # Errors
    /// Returns [`Error::HostFile`] if a manifest cannot be moved, and [`Error::StillRuns`] if a
    /// process does not exit.
    #[deprecated(note = "use `recover::run`")]
    pub async fn stop(&self, host: &Host) -> Result<(), Error> {
        self.pods().stop_pods(host, &|_| {}).await.map(drop)
    }

    /// Starts etcd as the only member, and compares its HashKV with `restored`.
    ///
    /// # Errors
    /// Returns an error if etcd does not start, or if its HashKV differs.
    #[deprecated(note = "use `recover::run`")]
    pub async fn start_etcd(
        &self,
        host: &Host,
        restored: Option<OfflineHash>,
    ) -> Result<(), Error> {
        self.pods().install_etcd_manifest(&host.single_member_initial_cluster())?;
        let host = &kubeadm::member(host, &self.pods());
        let client = confirm::wait_for_etcd(host, &|_| {}).await?;
        match restored {
            Some(hash) => confirm::compare_hash_kv(&client, hash).await.map(drop),
            None => Ok(()),
        }
    }

    /// Stops this host, moves its data aside, and adds it to the cluster at `url`.
    ///
    /// # Errors
    /// Returns an error if the cluster does not accept the member.
    #[deprecated(note = "use `recover::run`")]
    pub async fn add_member(
        &self,
        host: &Host,
        url: &str,
        now: DateTime<Utc>,
    ) -> Result<(), Error> {
        let on_event = &|_: super::Event<'_>| {};
        let host = &kubeadm::member(host, &self.pods());
        check_can_join_cluster(host, &host.connect, url, &ExpectedCluster::default(), on_event)
            .await?;
        host.platform.hold(on_event).await?;

        let join =
            ClusterJoin { clock: &move || now, host, cluster_url: url, cluster_id: None, on_event };
        join.retire_old_member().await?;
        host.platform.join(&join).await
    }

    /// Waits until the member that [`Recovery::add_member`] added serves as a voter.
    ///
    /// # Errors
    /// Returns an error if the member does not catch up.
    #[deprecated(note = "use `recover::run`")]
    pub async fn promote(&self, host: &Host, url: &str) -> Result<(), Error> {
        let host = &kubeadm::member(host, &self.pods());
        let started = self.journal()?.map_or(DateTime::UNIX_EPOCH, |journal| journal.began_at);
        let join = ClusterJoin {
            clock: &move || started,
            host,
            cluster_url: url,
            cluster_id: None,
            on_event: &|_| {},
        };
        host.platform.join(&join).await?;
        confirm::wait_for_etcd(host, &|_| {}).await.map(drop)
    }

    /// Starts the API server, and waits until it is ready.
    ///
    /// # Errors
    /// Returns an error if the API server does not become ready.
    #[deprecated(note = "use `recover::run`")]
    pub async fn start_api_server(&self, host: &Host) -> Result<(), Error> {
        self.pods().install_api_server_manifest()?;
        if host.api_url().is_some() {
            control_plane::wait_for_api_server(host, self.pods().kubernetes_dir(), &|_| {}).await?;
        }
        Ok(())
    }
}
