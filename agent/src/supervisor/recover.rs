//! Brings a member back after its data was lost.
//!
//! If the other members have quorum, the member rejoins as a new member. Otherwise, the supervisors
//! can recover the cluster together: each one declares the loss, waits for a recovery plan,
//! restores the planned snapshot and starts its member.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_platform::aside;
use etcdr_platform::join::{Obstacle, OtherMembers, RejoiningMember, Step};
use etcdr_platform::member_record::MemberRecord;
use etcdr_recovery::node::etcd_settings::StartMode;
use etcdr_recovery::node::examine::mark_disk;
use etcdr_recovery::node::point_import::PointInTimeImport;
use etcdr_recovery::node::recover::{
    PreparedRestore, Proposal, ProposalRequest, read_confirmed_plan,
};
use etcdr_repository::Repository;
use etcdr_schemas::config::OnDataLoss;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::recovery::{LossDeclaration, RECOVERY_FORMAT, RecoveryPlan};
use etcdr_schemas::{
    ClusterId, MemberId, Message, NoProgress, NodePhase, RaftIndex, Subcommand, message,
};
use etcdr_setup::trust::memory::Memory;
use tokio::time::sleep;

use super::monitoring::other_members_client_urls;
use super::{STATE_DIR_ADVICE, SupervisorAction, SupervisorLoop, create_data_dir};
use crate::Error;

/// The delay after a failure to replay the change archive. It is long because each attempt reads
/// all archived changes.
const ARCHIVE_REPLAY_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The maximum number of successive recoveries that a supervisor follows after being offline.
const MAX_CHAINED_RECOVERIES: usize = 16;

/// The error message of a failed recovery step, and the advice for the operator.
type RecoveryFailure = (String, Message);

fn to_recovery_failure(error: &(impl etcdr_schemas::Diagnose + ?Sized)) -> RecoveryFailure {
    (error.to_string(), error.diagnosis().next)
}

impl SupervisorLoop {
    /// Returns `true` if `node.on_data_loss` lets this supervisor take part in a cluster recovery.
    pub(super) fn is_recovery_enabled(&self) -> bool {
        self.supervisor.settings.config.node.on_data_loss == OnDataLoss::Recover
    }

    /// Returns `true` if `obstacle` calls for a cluster recovery: the other members cannot add this
    /// member, or they already form a new cluster. A recovery also requires the member's local
    /// state.
    pub(super) const fn needs_cluster_recovery(
        &self,
        obstacle: &Obstacle,
        record: Option<&MemberRecord>,
    ) -> bool {
        let needs_recovery = matches!(
            obstacle,
            Obstacle::NoCluster(_)
                | Obstacle::TooFew { .. }
                | Obstacle::Alone
                | Obstacle::OtherCluster(_)
        );
        needs_recovery && record.is_some()
    }

    /// Checks once for a confirmed recovery plan, and executes it. Returns `None` if the caller
    /// should check again later.
    pub(super) async fn try_recover_cluster(
        &mut self,
        reason: &str,
        obstacle: &Obstacle,
        record: Option<&MemberRecord>,
    ) -> Option<SupervisorAction> {
        let record = record?;
        match self.declare_loss_and_find_plan(reason, record).await {
            Ok(Some(plan)) => Some(self.execute_recovery_plan(reason, record, &plan).await),
            Ok(None) if matches!(obstacle, Obstacle::OtherCluster(_)) => {
                let advice = rejoin_obstacle_advice(obstacle);
                Some(SupervisorAction::AwaitOperator {
                    reason: format!("{reason}; {obstacle}"),
                    advice,
                })
            }
            Ok(None) => {
                let advice = message![
                    "If no member's data can be recovered, run ",
                    Subcommand::NodeRecover,
                    " to see the recovery plan."
                ];
                let reason = format!("{reason}; {obstacle}; waiting for a confirmed recovery plan");
                self.report_status(NodePhase::Recovering, &reason, advice, None);
                None
            }
            Err((error, advice)) => {
                let reason = format!("{reason}; {error}");
                self.report_status(NodePhase::Recovering, &reason, advice, None);
                None
            }
        }
    }

    async fn open_repository(&self) -> Result<Repository, RecoveryFailure> {
        let opened = self.supervisor.settings.open().await;
        opened.map_err(|error| to_recovery_failure(&error))
    }

    /// Declares the loss of the member's data in the repository, and returns the confirmed recovery
    /// plan if there is one. Proposes a plan first if `node.recover_unasked` is set.
    async fn declare_loss_and_find_plan(
        &self,
        reason: &str,
        record: &MemberRecord,
    ) -> Result<Option<RecoveryPlan>, RecoveryFailure> {
        let settings = &self.supervisor.settings;
        let now = (self.supervisor.clock)();
        let cluster = &settings.config.cluster;
        let repository = self.open_repository().await?;
        let signing_key = settings.signing_key().map_err(|error| to_recovery_failure(&error))?;

        let loss = LossDeclaration {
            format: RECOVERY_FORMAT,
            cluster_id: record.cluster_id,
            member_id: record.member_id,
            members: record.members.clone(),
            raft_index: record.raft_index,
            repository_id: None,
            why: reason.to_owned(),
            declared_at: now,
        };
        let declared = repository.declare_loss(cluster, &loss, signing_key.as_ref()).await;
        declared.map_err(|error| to_recovery_failure(&error))?;

        let plan = read_confirmed_plan(&repository, cluster, record.cluster_id).await;
        let plan = plan.map_err(|error| to_recovery_failure(&error))?;
        if plan.is_some() || !settings.config.node.recover_unasked {
            return Ok(plan);
        }

        let proposal = self.create_recovery_proposal(&repository, record.cluster_id, now).await?;
        let proposed =
            repository.propose_recovery(cluster, &proposal.plan, signing_key.as_ref()).await;
        proposed.map_err(|error| to_recovery_failure(&error))?;
        // Read the plan back, because another supervisor's proposal may have been stored first.
        let plan = read_confirmed_plan(&repository, cluster, record.cluster_id).await;
        plan.map_err(|error| to_recovery_failure(&error))
    }

    /// Creates a recovery plan that needs no confirmation from an operator.
    async fn create_recovery_proposal(
        &self,
        repository: &Repository,
        lost_cluster: ClusterId,
        now: DateTime<Utc>,
    ) -> Result<Proposal, RecoveryFailure> {
        let settings = &self.supervisor.settings;
        let identities = settings.identities().map_err(|error| to_recovery_failure(&error))?;
        let folding = PointInTimeImport {
            settings,
            room: self.supervisor.etcd.data_dir().to_owned(),
            nonce: (self.supervisor.random)(),
            tool_version: self.supervisor.tool_version.clone(),
            clock: &*self.supervisor.clock,
            progress: Arc::new(NoProgress),
        };

        let proposing = ProposalRequest {
            repository,
            cluster: &settings.config.cluster,
            lost: lost_cluster,
            snapshot: None,
            folding,
            given_up: &[],
            identities: &identities,
            memory: &Memory::from_settings(settings),
            token: format!("etcdr-{}", self.supervisor.disk_id),
            now,
        };
        let proposal = proposing.propose().await.map_err(|error| to_recovery_failure(&error))?;

        let Some(error) = proposal.omission() else { return Ok(proposal) };
        // The plan would lose archived changes. Leave that decision to an operator, or retry later.
        sleep(ARCHIVE_REPLAY_RETRY_DELAY).await;
        let snapshot = proposal.plan.snapshot;
        let reason =
            format!("cannot restore the changes archived after snapshot {snapshot}: {error}");
        Err((
            reason,
            message![
                "To recover without those changes, run ",
                Subcommand::NodeRecover.args(["--yes"]),
                "."
            ],
        ))
    }

    async fn execute_recovery_plan(
        &mut self,
        reason: &str,
        record: &MemberRecord,
        plan: &RecoveryPlan,
    ) -> SupervisorAction {
        let status = format!("restoring snapshot {}", plan.snapshot);
        self.report_status(NodePhase::Recovering, &status, "", None);
        match self.restore_planned_snapshot(reason, record, plan).await {
            Ok(next) => next,
            // The cause may be temporary, such as a storage outage or a full disk.
            Err((error, advice)) => self.retry_with_backoff(format!("{reason}; {error}"), advice),
        }
    }

    /// Restores the planned snapshot. If this member is not in the plan or has already started from
    /// it, joins the recovered cluster as a new member instead.
    async fn restore_planned_snapshot(
        &self,
        reason: &str,
        record: &MemberRecord,
        plan: &RecoveryPlan,
    ) -> Result<SupervisorAction, RecoveryFailure> {
        let etcd = &self.supervisor.etcd;
        let cluster = &self.supervisor.settings.config.cluster;
        let repository = self.open_repository().await?;
        let member_name = etcd.name();

        let started = repository.has_started(cluster, plan, &member_name).await;
        let started = started.map_err(|error| to_recovery_failure(&error))?;
        if started || !plan.members.iter().any(|member| member.name == member_name) {
            // The member may have voted since then, and restoring the snapshot again would erase
            // its vote.
            let latest = self.find_latest_recovery_plan(&repository, plan).await?;
            return Ok(self.join_recovered_cluster(reason, &latest));
        }

        // Validate the plan against this supervisor's own computation before moving any data.
        let prepared = self.validate_recovery_plan(&repository, plan).await?;
        let io_failure = |error: io::Error| {
            (
                error.to_string(),
                Message::from("Fix the reported error. The supervisor retries automatically."),
            )
        };
        let data_dir = etcd.data_dir();
        let wal_dir = etcd.wal_dir();
        create_data_dir(data_dir).map_err(io_failure)?;
        let now = (self.supervisor.clock)();
        aside::move_aside(data_dir, wal_dir.as_deref(), reason, Some(record), now)
            .map_err(io_failure)?;

        let restored = prepared.carry_out(etcd, self.supervisor.clock.clone()).await;
        restored.map_err(|error| to_recovery_failure(&error))?;
        self.finish_recovery(record, plan, &repository).await
    }

    /// Checks that `plan` matches what this supervisor computes from the repository, and prepares
    /// the restore.
    async fn validate_recovery_plan(
        &self,
        repository: &Repository,
        plan: &RecoveryPlan,
    ) -> Result<PreparedRestore, RecoveryFailure> {
        let settings = &self.supervisor.settings;
        let identities = settings.identities().map_err(|error| to_recovery_failure(&error))?;
        let etcd = &self.supervisor.etcd;
        let cluster = &settings.config.cluster;
        let memory = Memory::from_settings(settings);
        let now = (self.supervisor.clock)();
        let prepared =
            PreparedRestore::new(repository, (cluster, plan), etcd, &identities, &memory, now)
                .await;
        prepared.map_err(|error| to_recovery_failure(&error))
    }

    /// Follows successive recovery plans from `plan` and returns the last one, because a recovered
    /// cluster may have been lost and recovered again. Without a public key, each plan is
    /// validated.
    async fn find_latest_recovery_plan(
        &self,
        repository: &Repository,
        plan: &RecoveryPlan,
    ) -> Result<RecoveryPlan, RecoveryFailure> {
        let config = &self.supervisor.settings.config;
        let mut latest = plan.clone();
        for _ in 0..MAX_CHAINED_RECOVERIES {
            if config.repository.public_key.is_none() {
                drop(self.validate_recovery_plan(repository, &latest).await?);
            }
            let next = read_confirmed_plan(repository, &config.cluster, latest.cluster_id).await;
            match next.map_err(|error| to_recovery_failure(&error))? {
                Some(next) => latest = next,
                None => break,
            }
        }
        Ok(latest)
    }

    /// Records that this member starts from the restored data, both in the repository and in the
    /// local state. Returns the action that starts the member.
    async fn finish_recovery(
        &self,
        record: &MemberRecord,
        plan: &RecoveryPlan,
        repository: &Repository,
    ) -> Result<SupervisorAction, RecoveryFailure> {
        let cluster = &self.supervisor.settings.config.cluster;
        let member_name = self.supervisor.etcd.name();
        let io_failure = |error: io::Error| {
            (
                error.to_string(),
                Message::from("Fix the reported error. The supervisor retries automatically."),
            )
        };

        let recorded = repository.record_started(cluster, plan, &member_name).await;
        recorded.map_err(|error| to_recovery_failure(&error))?;

        let member = plan.members.iter().find(|member| member.name == member_name);
        let member_id = member.map_or(record.member_id, |member| member.id);
        let disk = mark_disk(self.supervisor.etcd.data_dir(), &self.supervisor.disk_id)
            .map_err(io_failure)?;
        let new_record = MemberRecord {
            member_id,
            cluster_id: plan.cluster_id,
            members: plan.members.clone(),
            raft_index: RaftIndex::default(),
            // Record the URLs that the other members use. The host's address may have changed
            // since.
            advertised: member.map(|member| member.peer_urls.clone()),
            disk,
            clean: true,
            at: (self.supervisor.clock)(),
        };
        self.state_dir.write_record(&new_record).map_err(io_failure)?;
        Ok(SupervisorAction::StartEtcd(StartMode::Continued))
    }

    /// Completes an interrupted recovery, if the unrecognized data in the data directory was
    /// restored from this member's recovery plan. Returns `None` otherwise.
    pub(super) async fn resume_recovery(
        &mut self,
        member: MemberId,
        cluster: ClusterId,
    ) -> Option<SupervisorAction> {
        let record =
            self.state_dir.record().ok().flatten().filter(|_| self.is_recovery_enabled())?;
        let repository = self.open_repository().await.ok()?;
        let name = &self.supervisor.settings.config.cluster;
        let plan = repository.recovery_plan(name, record.cluster_id).await.ok().flatten()?;

        let member_name = self.supervisor.etcd.name();
        let is_planned_member =
            plan.members.iter().any(|planned| planned.id == member && planned.name == member_name);
        if !is_planned_member || plan.cluster_id != cluster {
            return None;
        }
        self.finish_recovery(&record, &plan, &repository).await.ok()
    }

    /// Returns the action that joins the recovered cluster as a new member.
    fn join_recovered_cluster(&self, reason: &str, plan: &RecoveryPlan) -> SupervisorAction {
        let member_name = self.supervisor.etcd.name();
        let others = plan.members.iter().filter(|member| member.name != member_name);
        let endpoints = others.flat_map(|member| member.client_urls.clone()).collect();
        let recovered_cluster = Some(plan.cluster_id);
        SupervisorAction::ReplaceMember {
            reason: reason.to_owned(),
            endpoints,
            is_requested: true,
            recovered_cluster,
        }
    }

    /// Returns the action that rejoins the cluster, if the cluster was recovered without this
    /// member. This requires a signed recovery plan and a response from the new cluster.
    pub(super) async fn rejoin_if_left_out_of_recovery(
        &self,
        record: &MemberRecord,
    ) -> Option<SupervisorAction> {
        let settings = &self.supervisor.settings;
        if !self.is_recovery_enabled() || settings.config.repository.public_key.is_none() {
            return None;
        }

        let lookup = async {
            let repository = settings.open().await?;
            let name = &settings.config.cluster;
            let Some(plan) = repository.recovery_plan(name, record.cluster_id).await? else {
                return Ok(None);
            };
            Ok::<_, Error>(self.find_latest_recovery_plan(&repository, &plan).await.ok())
        };
        let plan = lookup.await.ok().flatten()?;

        let endpoints = plan.members.iter().flat_map(|member| member.client_urls.clone());
        let connect = settings.own_member().ok()?;
        let others =
            OtherMembers::query(&connect, &endpoints.collect::<Vec<_>>(), None).await.ok()?;
        if others.cluster_id() != plan.cluster_id {
            return None;
        }
        Some(self.join_recovered_cluster("the cluster was recovered without this member", &plan))
    }
}

// Replacing a member whose data is lost.

/// The interval between attempts to rejoin or recover the cluster.
const REJOIN_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The advice that is reported when the preparation of the new member fails.
const FIX_ERROR_ADVICE: &str = "Fix the reported error. The supervisor retries automatically.";

impl SupervisorLoop {
    /// Rejoins the cluster as a new member, or takes part in a recovery if the cluster cannot add
    /// the member.
    pub(super) async fn replace_member(
        &mut self,
        reason: &str,
        endpoints: &[String],
        is_requested: bool,
        recovered_cluster: Option<ClusterId>,
    ) -> SupervisorAction {
        self.report_status(NodePhase::Joining, reason, "", None);
        self.data_check_warning = None;

        let record = match self.state_dir.record() {
            Ok(record) => record,
            Err(error) if is_requested => {
                tracing::warn!(%error, "discarding the member's unreadable local state");
                None
            }
            Err(error) => return self.retry_soon(&error.to_string(), STATE_DIR_ADVICE),
        };

        let recorded_urls = record.iter().flat_map(other_members_client_urls);
        let endpoints: Vec<String> = endpoints.iter().cloned().chain(recorded_urls).collect();
        // This member never belonged to a recovered cluster, so its old IDs do not apply there.
        let previous = record.as_ref().filter(|_| recovered_cluster.is_none());
        let mut returning = RejoiningMember {
            name: self.supervisor.etcd.name(),
            peer_urls: self.supervisor.etcd.peer_urls(),
            lost: previous.map(|record| record.member_id),
            cluster_id: recovered_cluster.or_else(|| previous.map(|record| record.cluster_id)),
        };

        loop {
            match self.run_rejoin_step(&mut returning, &endpoints, is_requested).await {
                Ok(Step::Start { member, cluster, members, initial_cluster }) => {
                    let ids = (member, cluster);
                    return match self.prepare_new_member(reason, record.as_ref(), ids, members) {
                        Ok(()) => SupervisorAction::StartEtcd(StartMode::Joining(initial_cluster)),
                        Err(error) => self.retry_soon(&error.to_string(), FIX_ERROR_ADVICE),
                    };
                }
                Ok(step) => tracing::info!(?step, "completed a step of rejoining the cluster"),
                // The recovered cluster may have been lost and recovered again.
                Err(obstacle @ (Obstacle::NoCluster(_) | Obstacle::OtherCluster(_)))
                    if recovered_cluster.is_some() =>
                {
                    let reason = format!("{reason}; {obstacle}");
                    return self.retry_with_backoff(reason, Message::default());
                }
                Err(obstacle) => {
                    if let Some(next) = self.handle_obstacle(reason, &obstacle, previous).await {
                        return next;
                    }
                }
            }
        }
    }

    /// Returns the action to take when `obstacle` keeps the member from rejoining. Returns `None`,
    /// after a delay, if the caller should try again.
    async fn handle_obstacle(
        &mut self,
        reason: &str,
        obstacle: &Obstacle,
        previous: Option<&MemberRecord>,
    ) -> Option<SupervisorAction> {
        if self.is_recovery_enabled() && self.needs_cluster_recovery(obstacle, previous) {
            if let Some(next) = self.try_recover_cluster(reason, obstacle, previous).await {
                return Some(next);
            }
        } else if obstacle.is_transient() {
            self.report_status(NodePhase::Joining, &format!("{reason}; {obstacle}"), "", None);
        } else {
            return Some(SupervisorAction::AwaitOperator {
                reason: format!("{reason}; {obstacle}"),
                advice: rejoin_obstacle_advice(obstacle),
            });
        }

        // The obstacle may persist until an operator supplies an endpoint or restores the data.
        self.sleep_unless_requested(REJOIN_POLL_INTERVAL).await
    }

    /// Determines the next step of rejoining the cluster, and has the other members perform their
    /// part of it.
    async fn run_rejoin_step(
        &mut self,
        returning: &mut RejoiningMember,
        endpoints: &[String],
        is_requested: bool,
    ) -> Result<Step, Obstacle> {
        let connect = self.supervisor.settings.own_member();
        let connect = connect.map_err(|error| Obstacle::NoCluster(error.to_string()))?;
        let others = OtherMembers::query(&connect, endpoints, None).await?;
        if is_requested && returning.lost.is_none() {
            returning.lost = others.find_by_name_and_peer_urls(returning);
        }

        let step = others.next(returning)?;
        others.carry_out(&step, returning).await?;
        Ok(step)
    }

    /// Moves the old data aside, and records the new member before it starts. If the new member's
    /// data is lost immediately, the record still identifies the member.
    fn prepare_new_member(
        &self,
        reason: &str,
        previous: Option<&MemberRecord>,
        (member_id, cluster_id): (MemberId, ClusterId),
        members: Vec<Member>,
    ) -> io::Result<()> {
        let data_dir = self.supervisor.etcd.data_dir();
        let wal_dir = self.supervisor.etcd.wal_dir();
        let now = (self.supervisor.clock)();
        let moved = aside::move_aside(data_dir, wal_dir.as_deref(), reason, previous, now)?;
        if !moved.is_empty() {
            tracing::warn!(
                ?moved,
                "moved the old data aside; delete it when you no longer need it"
            );
        }

        create_data_dir(data_dir)?;
        let disk = mark_disk(data_dir, &self.supervisor.disk_id)?;
        let new_record = MemberRecord {
            member_id,
            cluster_id,
            members,
            raft_index: RaftIndex::default(),
            advertised: Some(self.supervisor.etcd.peer_urls()),
            disk,
            clean: true,
            at: now,
        };
        self.state_dir.write_record(&new_record)
    }
}

/// Returns the advice for an operator whose member cannot rejoin because of `obstacle`.
fn rejoin_obstacle_advice(obstacle: &Obstacle) -> Message {
    match obstacle {
        Obstacle::Alone => {
            message![
                "Restore a snapshot with ",
                Subcommand::Restore.args(["now", "--data-dir", "DIR", "…"]),
                ", then run ",
                Subcommand::NodeAdopt,
                "."
            ]
        }
        Obstacle::Alive(_) => {
            "Stop the member on the other host, or give this member its own name and peer URLs."
                .into()
        }
        Obstacle::Changed(_) | Obstacle::UrlsTaken(_) => {
            message![
                "Check ",
                Message::code("etcdctl member list"),
                ", remove the lost member, then run ",
                Subcommand::NodeReplace,
                "."
            ]
        }
        Obstacle::OtherCluster(_) => {
            message![
                "To join that cluster, move this member's data aside, run ",
                Subcommand::NodeAdopt,
                ", then run ",
                Subcommand::NodeReplace.args(["--endpoint", "URL"]),
                ". Make sure first that the repository has a snapshot: without one, a member with \
                 no data starts an empty cluster."
            ]
        }
        _ => message!["Retry with ", Subcommand::NodeRetry, "."],
    }
}
