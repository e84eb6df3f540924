//! Runs the stages of a restore, and those that a restore, a join and a move have in common.

use std::fs;
use std::time::Duration;

use etcdr_node::Client;
use etcdr_platform::layout::DATABASE;
use etcdr_platform::member::LocalMember;
use etcdr_platform::{Error as PlatformError, agent_config};
use etcdr_recovery::restore::OpenedSource;
use etcdr_recovery::restore::members::is_same_host;
use etcdr_restore_engine::plan::DEFAULT_BUMP_MARGIN;
use etcdr_schemas::manifest::Member;
use etcdr_setup::support::wait::PollTimer;

use super::new_journal::journal_origin_for_database;
use super::restore::restore_in_place;
use super::save::{Unsaved, save_snapshot};
use super::{RecoveryRun, hand_over};
use crate::Error;
use crate::error::recover::RecoverError;
use crate::recover::confirm;
use crate::recover::decision::join_of_peer;
use crate::recover::host::journal::{Journal, Origin, RecoveryPhase, receipt_in};
use crate::recover::host::local::{database_in, revision_of};
use crate::recover::outcomes::{Done, FollowUp};
use crate::recover::plan::stages::{JournaledStage, Kind};
use crate::recover::probe::overtaken::may_have_later_writes;
use crate::recover::probe::replay;
use crate::recover::request::Action;
use crate::recover::step::Step;

/// The maximum time to wait for the agent's pod to start after the API server is ready.
const AGENT_START_TIMEOUT: Duration = Duration::from_secs(45);
/// The maximum time that the restored host waits for the other hosts, once the first of them has
/// started to join.
const PEER_JOIN_TIMEOUT: Duration = Duration::from_secs(90);

impl RecoveryRun<'_> {
    pub(super) async fn run_journaled(
        &mut self,
        host: &LocalMember,
        journal: &mut Journal,
        stage: JournaledStage,
    ) -> Result<Done, Error> {
        match stage {
            JournaledStage::UpdatePeerUrls => {
                Box::pin(self.update_serving_cluster(host, journal)).await
            }
            JournaledStage::Hold => Box::pin(self.hold(host, journal)).await,
            JournaledStage::ReplaceData => Box::pin(self.replace_data(host, journal)).await,
            JournaledStage::StartRestored => Box::pin(self.start_restored(host, journal)).await,
            JournaledStage::FindCluster => Box::pin(self.find_cluster(host, journal)).await,
            JournaledStage::RetireMember => Box::pin(self.retire_member(host, journal)).await,
            JournaledStage::PrepareLearner => Box::pin(self.prepare_learner(host, journal)).await,
            JournaledStage::HandOver => {
                Ok(hand_over(host, &self.request.follow_up(Action::Recover).confirmed()))
            }
            JournaledStage::Join => Box::pin(self.join(host, journal)).await,
            JournaledStage::StartMoved => Box::pin(self.start_moved(host, journal)).await,
            JournaledStage::ReturnToOldAddress => {
                Box::pin(self.return_to_old_address(host, journal)).await
            }
            JournaledStage::Release => {
                host.platform.release().await?;
                // The start has already reported a rejected login.
                let _ = confirm::wait_until_serving(host, self.context.on_event).await?;
                Ok(Done::default())
            }
            JournaledStage::ConfirmPlatform => {
                let is_kubernetes = Kind::of(journal) == Kind::Restore && !journal.is_plain_etcd;
                let mut confirmed = self.confirm_platform(host, is_kubernetes).await?;
                confirmed.left.extend(self.infrastructure_diff(host, journal));
                if is_kubernetes && let Some(advice) = self.impact.api_server_advice() {
                    return Ok(confirmed.and_urgent_tasks([advice]));
                }
                Ok(confirmed)
            }
            JournaledStage::AnnounceMove => Ok(Box::pin(self.announce_move(host, journal)).await),
            JournaledStage::AwaitPeers => Ok(Box::pin(self.await_peers(host, journal)).await),
            JournaledStage::Finish => Box::pin(self.finish(host, journal)).await,
            JournaledStage::FinishRehearsal => Box::pin(self.finish_rehearsal(host, journal)).await,
        }
    }

    /// Stops etcd, and records its last revision. A higher one shows that it has run again.
    async fn hold(&self, host: &LocalMember, journal: &mut Journal) -> Result<Done, Error> {
        let held = self.hold_and_swap(host, journal.moved.as_ref()).await?;
        let stopped_at = revision_of(&host.data_dir.join(DATABASE));
        match Kind::of(journal) {
            Kind::Move => {
                journal.own_revision = stopped_at;
                self.host_control.complete_phase(journal, RecoveryPhase::Restored)?;
            }
            Kind::Restore | Kind::Join if stopped_at > journal.own_revision => {
                journal.own_revision = stopped_at;
                self.host_control.write_journal(journal)?;
            }
            Kind::Restore | Kind::Join | Kind::UndoMove => {}
        }
        Ok(held)
    }

    /// Restores the data directory, even if etcd starts once more after the hold. A container
    /// runtime can complete a start that the kubelet requested before its own restart.
    async fn replace_data(
        &mut self,
        host: &LocalMember,
        journal: &mut Journal,
    ) -> Result<Done, Error> {
        let result = Box::pin(self.try_replace_data(host, journal)).await;
        if !result.as_ref().is_err_and(replay::is_file_lock_error) {
            return result;
        }

        let held = host.platform.hold(self.context.on_event).await?;
        self.record(Done::with(held));
        // The operator has not agreed to discard later writes. The next run diagnoses them.
        let near = self.facts.spare_dir.as_deref();
        if let Some(data) = Box::pin(replay::read_stopped_data(self.context, host, near)).await
            && may_have_later_writes(&data, journal)
        {
            return Err(RecoverError::StartedAgain.into());
        }
        Box::pin(self.try_replace_data(host, journal)).await
    }

    /// Restores the data directory, unless an interrupted run has left its receipt.
    async fn try_replace_data(
        &mut self,
        host: &LocalMember,
        journal: &mut Journal,
    ) -> Result<Done, Error> {
        let context = self.context;
        Box::pin(self.stage_source_database(host, journal)).await?;
        if receipt_in(&host.data_dir, journal).is_none() {
            host.platform.prepare_directories().await?;
            let built = self.built_source.take();
            let work = Box::pin(restore_in_place(self.request, context, host, journal, built));
            let mut wait = PollTimer::start(context.on_event);
            self.receipt = Some(wait.run_attempt("the restore", work).await?);
        }

        journal.before = journal.moved_aside_from(&host.data_dir);
        self.host_control.complete_phase(journal, RecoveryPhase::Restored)?;
        Ok(Done::with(format!("Restored {}", host.data_dir.display())))
    }

    /// Starts etcd on the restored directory, and confirms that it serves the restored data.
    async fn start_restored(
        &mut self,
        host: &LocalMember,
        journal: &mut Journal,
    ) -> Result<Done, Error> {
        // Ignore errors, because the copy exists only if this host's own database was restored.
        let _ = fs::remove_file(self.host_control.copied_database());

        if self.receipt.is_none() {
            self.receipt = receipt_in(&host.data_dir, journal);
        }
        let Some(receipt) = self.receipt.take() else {
            let reason = "the receipt of the restore is missing".to_owned();
            return Err(Error::Platform(PlatformError::Unconfirmed(reason)));
        };

        host.platform.start_restored().await?;
        let client = match confirm::wait_until_serving(host, self.context.on_event).await? {
            Ok(client) => client,
            Err(reason) => {
                if !confirm::is_restored_member(host, &receipt).await {
                    return Err(PlatformError::LoginRejected(reason).into());
                }
                self.host_control.complete_phase(journal, RecoveryPhase::Confirmed)?;
                let started = Done::with("Started etcd, and confirmed its member ID and revision");
                return Ok(started.and_tasks([rejected_login_task(&reason)]));
            }
        };
        let hash_kv = receipt.hash_kv;
        confirm::check_cluster_identity(&client, receipt.plan.cluster_id, hash_kv.revision).await?;

        let is_compared = confirm::compare_hash_kv(&client, hash_kv).await?;
        let confirmed = if is_compared {
            "cluster ID, revision and HashKV"
        } else {
            let warning = "etcd accepted writes before its HashKV could be compared";
            journal.add_data_warnings([warning.to_owned()]);
            "cluster ID and revision"
        };
        self.host_control.complete_phase(journal, RecoveryPhase::Confirmed)?;
        Ok(Done::with(format!("Started etcd, and confirmed its {confirmed}")))
    }

    /// Replays the source's WAL, and keeps the source database outside the data directory. The
    /// restore moves that directory aside, and must be able to find its source again if the process
    /// is killed.
    async fn stage_source_database(
        &self,
        host: &LocalMember,
        journal: &mut Journal,
    ) -> Result<(), Error> {
        let Origin::Database { path, bump } = &journal.origin else { return Ok(()) };
        let revision_gap = bump.saturating_sub(DEFAULT_BUMP_MARGIN);

        let mut replayed = None;
        if let Some(replay) = &journal.replay {
            let work = replay::build_database_from_wal(self.context, replay, Some(&host.data_dir));
            let mut wait = PollTimer::start(self.context.on_event);
            replayed = Some(wait.run_attempt("the replay of the WAL", work).await?);
        }

        let in_data_dir = database_in(&host.data_dir).filter(|own_path| own_path == path);
        let replayed_file = replayed.as_ref().and_then(OpenedSource::written_database_path);
        if let Some(database) = replayed_file.or(in_data_dir.as_deref()) {
            let copy = self.host_control.keep_database(database)?;
            // Journals written by earlier versions record the bump, but not the highest revision.
            let mut highest = journal.highest_revision;
            if highest.is_none()
                && let Some(revision) = revision_of(&copy)
            {
                highest = revision.checked_add(revision_gap);
            }
            journal.origin = journal_origin_for_database(copy, None, highest);
        }

        if let Some(replayed) = &replayed {
            let warnings = replay::wal_replay_warnings(replayed);
            journal.add_data_warnings(warnings.iter().map(|warning| warning.text.to_string()));
        }
        journal.replay = None;
        self.host_control.write_journal(journal)
    }

    /// Waits for the hosts that are joining, and returns the join of each that is still missing.
    async fn await_peers(&self, host: &LocalMember, journal: &Journal) -> Done {
        let mut wait = PollTimer::start(self.context.on_event);
        let mut missing = loop {
            let members = current_members(host).await;
            let missing = journal.peers.iter().filter(|peer| !is_voter_among(peer, &members));
            let missing: Vec<_> = missing.map(|peer| peer.name.clone()).collect();

            let is_any_expected = missing.iter().any(|name| !self.request.give_up.contains(name));
            let are_joining = members.len() > 1 && is_any_expected;
            let waiting_for = format!("{} to join", missing.join(" and "));
            if !are_joining || !wait.sleep_before_retry(PEER_JOIN_TIMEOUT, &waiting_for).await {
                break missing;
            }
        };

        // Journals written by earlier versions do not list the peers.
        if journal.peers.is_empty()
            && let Some(receipt) = receipt_in(&host.data_dir, journal)
        {
            missing = receipt.plan.join_commands.into_iter().map(|join| join.member).collect();
        }

        let join = Action::Join(host.client_url.clone(), journal.join);
        let why = "Join the restored cluster, unless a join is already running on that host:";
        let mut done = Done::default();
        for name in &missing {
            let step = join_of_peer(self.request, &join, name, journal.moved.as_ref(), why);
            done.left.push(FollowUp::Required(step));
        }
        done
    }

    /// Offers the command that names the nodes and volumes which the restore has taken back.
    fn infrastructure_diff(&self, host: &LocalMember, journal: &Journal) -> Option<FollowUp> {
        let receipt = receipt_in(&host.data_dir, journal)?;
        if !receipt.kubernetes?.objects.contains_key("nodes") {
            return None;
        }

        // Scripts run every command of a report's instructions, so this one stays in the text.
        let command = self.request.render_command(receipt.plan.infrastructure_diff()?);
        Some(FollowUp::Offered(Step::text(format!(
            "To list the nodes and volumes that were created or deleted since, run `{command}`."
        ))))
    }

    /// Saves a snapshot of the recovered member, and marks the journal as finished.
    async fn finish(&self, host: &LocalMember, journal: &mut Journal) -> Result<Done, Error> {
        self.borrow_agent_settings(host)?;
        let saving = save_snapshot(self.context, self.facts, &host.connect, AGENT_START_TIMEOUT);
        let mut saved = match Box::pin(saving).await {
            Ok(()) => Done::with("Saved a snapshot"),
            // The installation, which is the last instruction, saves one.
            Err(_) if agent_config::awaiting_installation().is_some() => Done::default(),
            Err(reason @ Unsaved::NameInUse(_)) => {
                Done::default().and_tasks([format!("No snapshot was saved, because {reason}")])
            }
            Err(Unsaved::Failed(reason)) => Done::default().and_tasks([format!(
                "Save a snapshot manually, because the automatic snapshot failed: {reason}"
            )]),
        };

        self.host_control.complete_phase(journal, RecoveryPhase::Started)?;
        if let Some(task) = self.facts.host_health.missing_mounts_task() {
            saved.left.push(FollowUp::Task(task));
        }
        Ok(saved.running())
    }
}

/// Returns the member list of this host's etcd, or an empty list if the request fails.
async fn current_members(host: &LocalMember) -> Vec<Member> {
    let Ok(client) = Client::connect(&host.connect).await else { return Vec::new() };
    client.member_list(false).await.unwrap_or_default()
}

fn is_voter_among(peer: &Member, members: &[Member]) -> bool {
    members
        .iter()
        .any(|member| !member.learner && (is_same_host(member, peer) || member.name == peer.name))
}

fn rejected_login_task(reason: &str) -> String {
    format!(
        "Check etcd's login, without which its HashKV was not compared: {reason}. A restore also \
         brings back the users and passwords of its time. Log in with the password of that time, \
         and set the current one with `etcdctl user passwd`, or agents and joins fail"
    )
}
