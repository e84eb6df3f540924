//! Executes a recovery plan. Restores and joins are recorded in the journal, and each of their
//! steps is safe to repeat.

mod control_plane;
pub(super) mod join;
mod relocation;
mod restore;
mod save;
mod space;
pub(super) mod unfinished;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use etcdr_node::Client;
use etcdr_restore_engine::plan::DEFAULT_BUMP_MARGIN;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{RecoverInstruction, RecoverReport};
use etcdr_schemas::{NoticeKind, Revision, Subcommand};

use self::join::ClusterJoin;
use self::restore::restore_in_place;
use self::save::save_snapshot;
use self::space::reclaim_space;
use super::confirm;
use super::context::Context;
use super::host::host_control::Recovery;
use super::host::journal::{Journal, Origin, RecoveryPhase, receipt_in};
use super::host::local::{LocalDatabase, WalReplayState, database_in, revision_of};
use super::host::relocation::MoveRecord;
use super::omissions::Omissions;
use super::plan::target::ExpectedCluster;
use super::plan::{
    RecoveryTask, RestoreSource, SourceLocation, check_no_split_brain, join_options,
    removable_members,
};
use super::preflight::admission::identify_cluster;
use super::preflight::clients::ClientImpact;
use super::preflight::server_token::token_of_cluster;
use super::preflight::source::CheckedSource;
use super::preflight::{Preflight, run_preflight_checks};
use super::probe::connect_options;
use super::probe::facts::RecoveryFacts;
use super::probe::members::is_same_host;
use super::probe::replay;
use super::probe::split::Split;
use super::report::findings::describe_restore_source;
use super::report::relocation::join_of_peer;
use super::request::{Action, JoinOptions, RecoveryRequest};
use crate::Error;
use crate::archive::BuiltMoment;
use crate::error::recover::{RecoverError, unconfirmed_recovery_error, wrap_error_after_changes};
use crate::platform::agent_config;
use crate::platform::member::LocalMember;
use crate::recovery::restore::OpenedSource;
use crate::snapshots::resolve::{DATABASE, Source};
use crate::support::instructions::{format_paths, host_instruction, instruction_without_host};
use crate::support::steps::StepRecorder;
use crate::support::wait::{Event, POD_START_STOP_TIMEOUT, PollTimer};

/// The maximum time to wait for the agent's pod to start after the API server is ready.
const AGENT_START_TIMEOUT: Duration = Duration::from_secs(45);
/// The maximum time that the restored host waits for the other hosts, once the first of them has
/// started to join.
const PEER_JOIN_TIMEOUT: Duration = Duration::from_secs(90);

/// The state of a recovery that is being executed (`--yes`).
pub(crate) struct RecoveryRun<'a> {
    pub(crate) request: &'a RecoveryRequest,
    pub(crate) context: &'a Context<'a>,
    pub(crate) facts: &'a RecoveryFacts,
    pub(crate) host_control: &'a Recovery,
    /// The effects of a restore on clients. Set by the preflight checks.
    pub(crate) impact: ClientImpact,
    /// The point in time that the preflight checks built and verified, until it is restored.
    pub(crate) built_source: Option<Source<BuiltMoment>>,
    pub(crate) steps: StepRecorder<'a>,
    pub(crate) report: RecoverReport,
    pub(crate) omissions: Omissions,
}

impl RecoveryRun<'_> {
    /// Executes the task, and returns the completed report with the data that the task omits.
    pub(crate) async fn run(
        mut self,
        mut task: RecoveryTask,
    ) -> Result<(RecoverReport, Omissions), Error> {
        let Self { request, context, facts, .. } = self;
        if task == RecoveryTask::ReclaimSpace {
            let (connect, _credentials) = connect_options(context, facts)?;
            reclaim_space(context, facts, connect, &self.steps).await?;
            let report = RecoverReport { steps: self.steps.finish(), running: true, ..self.report };
            return Ok((report, self.omissions));
        }

        let _lock = self.host_control.lock().await?;
        if self.host_control.journal()? != facts.journal {
            return Err(Error::RecoveryRuns);
        }
        check_no_split_brain(request, facts, &task)?;

        // Restoring `now` must include the new snapshot, so it is saved first. A name such as
        // `latest~1` must keep referring to the snapshot that the operator saw, so it is resolved
        // first.
        let saves_first = matches!(&request.action, Action::RestoreBackup(name) if name.is_now());
        let replaces_newest_data = self.replaces_newest_data(&task);
        if saves_first && replaces_newest_data {
            self.save_current_data().await;
        }
        let data_dir = facts.member.as_ref().map(|host| host.data_dir.as_path());
        let Preflight { result, omissions } =
            run_preflight_checks(request, context, facts, &mut task, data_dir).await;
        let checked = result?;
        self.accept_omissions(omissions)?;
        if let Some(checked) = checked {
            self.accept_source(&task, checked)?;
        }
        let moved = match task {
            RecoveryTask::Restore(_) | RecoveryTask::JoinCluster(..) | RecoveryTask::MoveMember => {
                Box::pin(self.stage_move()).await?
            }
            _ => None,
        };
        if replaces_newest_data && !saves_first || !replaces_newest_data && self.ends_lineage(&task)
        {
            self.save_current_data().await;
        }

        Box::pin(self.change_host(task, moved)).await.map_err(wrap_error_after_changes)?;
        Ok((RecoverReport { steps: self.steps.finish(), ..self.report }, self.omissions))
    }

    /// Reports the data that the task omits, unless that data stops it.
    fn accept_omissions(&mut self, omissions: Omissions) -> Result<(), RecoverError> {
        if let Some(names) = omissions.blockers() {
            return Err(RecoverError::Unevaluated(names));
        }
        for finding in omissions.describe() {
            (self.context.on_event)(Event::Info(&finding));
            let task = format!("Check your data: {finding}");
            self.report.next.extend(omissions.affect_result().then_some(task));
            self.report.found.push(finding);
        }
        self.omissions = omissions;
        Ok(())
    }

    /// Reports the verified source. A journal already has the decisions about clients.
    fn accept_source(&mut self, task: &RecoveryTask, checked: CheckedSource) -> Result<(), Error> {
        let CheckedSource { source, impact, built, accounts_warning, token, .. } = checked;
        if matches!(task, RecoveryTask::Restore(_)) {
            impact.check_consent(self.request)?;
        }
        if let Some((tokens, token)) = self.facts.tokens().zip(token) {
            tokens.keep(&token)?;
        }
        self.report.next.extend(impact.patroni_advice());
        (self.impact, self.built_source) = (impact, built);

        self.steps.record("Verified the source, the encryption keys and the disk space");
        let description = describe_restore_source(self.facts, &source, &self.omissions);
        (self.context.on_event)(Event::Info(&description));
        self.report.source = Some(source.to_report(self.facts));
        self.report.next.extend(accounts_warning.map(|text| format!("Check your data: {text}")));
        Ok(())
    }

    /// Executes the part of the task that changes this host's files, data or pods.
    async fn change_host(
        &mut self,
        task: RecoveryTask,
        moved: Option<MoveRecord>,
    ) -> Result<(), Error> {
        // A move writes the missing files together with those that it changes.
        if self.facts.relocation.is_none()
            && !matches!(
                task,
                RecoveryTask::StopPods | RecoveryTask::AlreadyJoined | RecoveryTask::UndoMove
            )
        {
            self.restore_host_files().await?;
        }
        match &self.facts.member {
            Some(host) => self.run_on_host(host, task, moved).await,
            None => Ok(()),
        }
    }

    /// Executes the part of the task that needs the member's settings.
    async fn run_on_host(
        &mut self,
        host: &LocalMember,
        task: RecoveryTask,
        moved: Option<MoveRecord>,
    ) -> Result<(), Error> {
        let journal = match task {
            RecoveryTask::Restore(sources) => {
                let source = sources.first().ok_or(RecoverError::NoSource)?;
                Journal { moved, ..self.new_restore_journal(host, source) }
            }
            RecoveryTask::JoinCluster(url, join) => {
                let stopped = self.request.give_up.clone();
                Journal { join, stopped, moved, ..self.new_journal(host, Origin::Cluster(url)) }
            }
            RecoveryTask::MoveMember => {
                let kept_cluster = Some(self.facts.own_cluster_id().ok_or(RecoverError::NoSource)?);
                let origin = Origin::Database { path: host.data_dir.join(DATABASE), bump: 0 };
                let moved = moved.map(|record| MoveRecord { kept_cluster, ..record });
                Journal { moved, ..self.new_journal(host, origin) }
            }
            RecoveryTask::UndoMove => {
                let last = self.facts.journal.clone().ok_or(Error::NothingToUndo)?;
                let moved = last.moved.map(|record| MoveRecord { is_reversed: true, ..record });
                Journal { moved, ..self.new_journal(host, last.origin) }
            }
            RecoveryTask::ResumeInterrupted(journal) => *journal,
            RecoveryTask::AlreadyJoined => {
                self.confirm_platform(host, false).await?;
                self.report.running = true;
                return Ok(());
            }
            RecoveryTask::RestoreHostFiles => return self.start_restored_static_pods(host).await,
            RecoveryTask::StopPods => return self.stop_pods_and_declare(host).await,
            RecoveryTask::StartPods => return self.resume_stopped_host(host).await,
            RecoveryTask::ReclaimSpace => return Ok(()),
        };

        self.host_control.write_journal(&journal)?;
        match journal.moved.clone().filter(|record| record.is_reversed) {
            Some(record) => Box::pin(self.undo_move(host, journal, &record)).await,
            None => self.run_remaining_phases(host, journal).await,
        }
    }

    /// Returns `true` if the task restores other data over a member that continues the backups.
    fn replaces_newest_data(&self, task: &RecoveryTask) -> bool {
        let facts = self.facts;
        let RecoveryTask::Restore(sources) = task else { return false };

        // Skip a member that is behind the backups, because its outdated data would become the
        // newest backup.
        facts.own_member_state.status().is_some()
            && !facts.lacks_backed_up_data(&facts.own_member_state)
            && facts.local_revision().is_some()
            && facts.local_revision() >= facts.backup_revision()
            && !sources.iter().any(|source| source.is_data_dir(facts))
    }

    /// Returns `true` if the task discards a running member's side of a break, and with it the
    /// writes of clients.
    fn ends_lineage(&self, task: &RecoveryTask) -> bool {
        let facts = self.facts;
        let own_sides = || facts.splits().filter_map(Split::own_side);
        let has_writes = own_sides().any(|side| side.has_client_writes);

        facts.own_member_state.status().is_some()
            && match task {
                RecoveryTask::Restore(sources) => {
                    has_writes && !sources.iter().any(|source| source.is_data_dir(facts))
                }
                RecoveryTask::JoinCluster(_, options) => {
                    let is_unmeasured = own_sides().next().is_none() && facts.serves_wrong_data();
                    options.rollback && (has_writes || is_unmeasured)
                }
                _ => false,
            }
    }

    /// Saves a snapshot of the writes that are not in any backup yet.
    async fn save_current_data(&self) {
        let Some(host) = &self.facts.member else { return };
        match save_snapshot(self.context, self.facts, &host.connect, Duration::ZERO).await {
            Ok(()) => self.steps.record("Saved a snapshot of the current data"),
            Err(reason) => {
                self.context.report_notice(&NoticeKind::RecoverSaveFailed.with(format!(
                    "cannot save a snapshot of the current data (the data is still kept in the old \
                 data directory): {reason}"
                )));
            }
        }
    }

    /// Restores the missing host files, and makes the services use them.
    async fn restore_host_files(&self) -> Result<(), Error> {
        let Some(saved) = &self.facts.backups.host_files else { return Ok(()) };
        let health = &self.facts.host_health;
        if let Some(host) = self.facts.member.as_ref().filter(|_| health.needs_restorable_files) {
            let missing =
                saved.files.iter().filter(|it| health.restorable_files.contains(&it.path));
            host.platform.hold_for_files(&missing.collect::<Vec<_>>()).await?;
        }
        let count = self.host_control.restore_missing_files(&saved.files)?;
        if count == 0 {
            return Ok(());
        }

        if let Some(host) = &self.facts.member {
            host.platform.reload(&health.restorable_files).await?;
        }
        let files = counted(count, "host file");
        self.steps.record(format!("Restored {files} from snapshot {}", saved.snapshot));
        Ok(())
    }

    /// Starts the static pods or the unit of a host that had lost its files but not its data.
    async fn start_restored_static_pods(&mut self, host: &LocalMember) -> Result<(), Error> {
        let can_start =
            self.facts.local_revision().is_some() && self.facts.unfinished_journal().is_none();
        let restored_settings =
            self.facts.host_health.needs_restorable_files && !self.facts.is_held;
        if can_start && host.platform.is_held_for_files(restored_settings) {
            self.start_parked_pods(host).await?;
        }

        let command = self.request.render_command(Subcommand::Recover.command());
        self.add_instruction(host_instruction(&host.name, "Check the host again:", command));
        Ok(())
    }

    /// Stops etcd and the API server, and records in the repository that this host has stopped.
    async fn stop_pods_and_declare(&mut self, host: &LocalMember) -> Result<(), Error> {
        let context = self.context;
        self.hold_and_swap(host, None).await?;

        let declared = self
            .facts
            .stop_declarations
            .declare_own_member_stopped(context.settings, (context.clock)())
            .await;
        if let Err(error) = &declared {
            let text =
                format!("cannot record in the repository that this host has stopped: {error}");
            context.report_notice(&NoticeKind::RecoverStopNotRecorded.with(text));
        }

        let others_stopped_flag = (!declared.unwrap_or(false)).then_some("--others-stopped");
        let restore = self
            .request
            .render_command(Subcommand::Recover.args(others_stopped_flag).args(["--yes"]));
        let why = "Once all other hosts are stopped, run this on the host that you want to \
                   restore. It prints the command for joining this host to the restored cluster:";
        self.add_instruction(instruction_without_host(why, [restore]));

        let undo = self.request.render_confirmed_command(&Action::Undo);
        self.add_instruction(host_instruction(&host.name, "Or start this host again:", undo));
        Ok(())
    }

    /// Withdraws the record that this host has stopped, and starts its pods again.
    async fn resume_stopped_host(&self, host: &LocalMember) -> Result<(), Error> {
        if let Err(error) = self.facts.stop_declarations.withdraw(self.context.settings).await
            && self.facts.backups.snapshot_manifest.is_some()
        {
            let text = format!("this host may still be recorded as stopped: {error}");
            self.context.report_notice(&NoticeKind::RecoverResumeNotRecorded.with(text));
        }
        self.start_parked_pods(host).await
    }

    /// Starts the pods with unchanged manifests, and waits for the etcd process. etcd may still
    /// need the other members before it can serve.
    async fn start_parked_pods(&self, host: &LocalMember) -> Result<(), Error> {
        host.platform.release().await?;
        self.host_control.finish_untouched_journal()?;

        let mut wait = PollTimer::start(self.context.on_event);
        while !host.platform.is_running().await {
            if !wait.sleep_before_retry(POD_START_STOP_TIMEOUT, host.profile.phrases.start).await {
                let reason = "no etcd process is running".to_owned();
                return Err(host.platform.not_ready_error(reason));
            }
        }
        self.steps.record("Started etcd on its existing data");
        Ok(())
    }

    /// Stops etcd, and records its last revision. A higher one shows that it has run again.
    async fn stop_for_journal(
        &self,
        host: &LocalMember,
        journal: &mut Journal,
    ) -> Result<(), Error> {
        self.hold_and_swap(host, journal.moved.as_ref()).await?;
        let stopped_at = revision_of(&host.data_dir.join(DATABASE));
        if stopped_at <= journal.own_revision {
            return Ok(());
        }
        journal.own_revision = stopped_at;
        self.host_control.write_journal(journal)
    }

    /// Creates the journal for a recovery from `origin`, with a new cluster token.
    fn new_journal(&self, host: &LocalMember, origin: Origin) -> Journal {
        let context = self.context;
        let token = format!("etcdr-{:016x}", context.random);
        let key = self.request.action.journal_key();
        Journal {
            peers: self.facts.peers.iter().map(|peer| peer.member.clone()).collect(),
            directory_birth: self.facts.database.as_ref().and_then(|data| data.directory_birth),
            own_revision: self.facts.own_highest_revision().max(Some(Revision::FIRST)),
            ..Journal::for_data_dir(&host.data_dir, key, origin, token, (context.clock)())
        }
    }

    /// Creates the journal for a restore of `source`.
    fn new_restore_journal(&self, host: &LocalMember, source: &RestoreSource) -> Journal {
        let facts = self.facts;
        let highest_revision = facts.highest_seen_revision().max(source.revision);
        let (origin, replay) = match &source.location {
            SourceLocation::Backup(name) => (Origin::Moment(name.to_string()), None),
            SourceLocation::Database { file, replay, .. } => (
                journal_origin_for_database(file.clone(), source.revision, highest_revision),
                replay.clone(),
            ),
        };

        let repository = &self.context.settings.config.repository;
        Journal {
            stopped: facts.peers.iter().map(|peer| peer.member.name.clone()).collect(),
            repository: repository.is_copy().then(|| repository.display_name().to_owned()),
            original: facts.original_database.clone(),
            highest_revision,
            replay,
            is_plain_etcd: self.impact.is_plain_etcd(),
            drops_leased_keys: self.impact.drops_leased_keys(self.request),
            join: JoinOptions { wait: false, ..join_options(self.request, facts, source) },
            ..self.new_journal(host, origin)
        }
    }

    /// Runs the phases of a restore or a join that the journal does not record as completed.
    async fn run_remaining_phases(
        &mut self,
        host: &LocalMember,
        mut journal: Journal,
    ) -> Result<(), Error> {
        let kept_cluster = journal.moved.as_ref().and_then(|record| record.kept_cluster);
        let is_restore = !matches!(journal.origin, Origin::Cluster(_)) && kept_cluster.is_none();
        match journal.origin.clone() {
            _ if journal.done == RecoveryPhase::Confirmed => {
                host.platform.release().await?;
                confirm::wait_for_etcd(host, self.context.on_event).await?;
            }
            _ if let Some(id) = kept_cluster => {
                Box::pin(self.move_member(host, &mut journal, id)).await?;
            }
            Origin::Cluster(url) => Box::pin(self.join_cluster(host, &url, &mut journal)).await?,
            _ => Box::pin(self.restore_and_start_etcd(host, &mut journal)).await?,
        }

        self.confirm_platform(host, is_restore && !journal.is_plain_etcd).await?;
        Box::pin(self.finish_move(host, &journal)).await;
        self.borrow_agent_settings(host)?;
        if is_restore {
            self.report_missing_members(host, &journal).await;
        }

        match save_snapshot(self.context, self.facts, &host.connect, AGENT_START_TIMEOUT).await {
            Ok(()) => self.steps.record("Saved a snapshot"),
            // The installation, which is the last instruction, saves one.
            Err(_) if agent_config::awaiting_installation().is_some() => {}
            Err(reason @ save::Unsaved::NameInUse(_)) => {
                self.report.next.push(format!("No snapshot was saved, because {reason}"));
            }
            Err(reason) => self.report.next.push(format!(
                "Save a snapshot manually, because the automatic snapshot failed: {reason}"
            )),
        }

        let mounts = &self.facts.host_health.missing_mounts;
        if !mounts.is_empty() {
            let advice = format!(
                "Provide these hostPath volumes, which static pods need: {}",
                format_paths(mounts)
            );
            self.report.next.push(advice);
        }

        self.report.running = true;
        self.record_completed_phase(&mut journal, RecoveryPhase::Started)
    }

    /// Records in the journal that `phase` has been completed.
    fn record_completed_phase(
        &self,
        journal: &mut Journal,
        phase: RecoveryPhase,
    ) -> Result<(), Error> {
        journal.done = phase;
        self.host_control.write_journal(journal)
    }

    /// Restores the data directory, starts etcd on it, and confirms that etcd serves the restored
    /// data.
    async fn restore_and_start_etcd(
        &mut self,
        host: &LocalMember,
        journal: &mut Journal,
    ) -> Result<(), Error> {
        let Self { context, host_control, .. } = *self;
        let mut restore_receipt = receipt_in(&host.data_dir, journal);

        if journal.done == RecoveryPhase::Decided {
            self.stop_for_journal(host, journal).await?;
            Box::pin(self.stage_source_database(host, journal)).await?;
            if restore_receipt.is_none() {
                host.platform.prepare_directories().await?;
                let work =
                    Box::pin(restore_in_place(context, host, journal, self.built_source.take()));
                restore_receipt = Some(
                    PollTimer::start(context.on_event).run_attempt("the restore", work).await?,
                );
            }

            journal.before = journal.moved_aside_from(&host.data_dir);
            self.record_completed_phase(journal, RecoveryPhase::Restored)?;
            self.steps.record(format!("Restored {}", host.data_dir.display()));
        }

        // Ignore errors, because the copy exists only if this host's own database was restored.
        let _ = fs::remove_file(host_control.copied_database());

        let missing_receipt =
            || RecoverError::Unconfirmed("the receipt of the restore is missing".into());
        let restore_receipt = restore_receipt.ok_or_else(missing_receipt)?;
        host.platform.start_restored().await?;
        let client = confirm::wait_for_etcd(host, context.on_event).await?;
        confirm::check_cluster_identity(
            &client,
            restore_receipt.plan.cluster_id,
            restore_receipt.hash_kv.revision,
        )
        .await?;

        let is_compared = confirm::compare_hash_kv(&client, restore_receipt.hash_kv).await?;
        self.record_completed_phase(journal, RecoveryPhase::Confirmed)?;
        if is_compared {
            self.steps.record("Started etcd, and confirmed its cluster ID, revision and HashKV");
        } else {
            self.steps.record("Started etcd, and confirmed its cluster ID and revision");
            let advice = "Check your data: etcd accepted writes before its HashKV could be \
                compared";
            self.report.next.push(advice.to_owned());
        }
        Ok(())
    }

    /// Replays the source's WAL, and keeps the source database outside the data directory. The
    /// restore moves that directory aside, and must be able to find its source again if the process
    /// is killed.
    async fn stage_source_database(
        &mut self,
        host: &LocalMember,
        journal: &mut Journal,
    ) -> Result<(), Error> {
        let Origin::Database { path, bump } = &journal.origin else { return Ok(()) };
        let revision_gap = bump.saturating_sub(DEFAULT_BUMP_MARGIN);

        let mut replayed = None;
        if let Some(replay) = &journal.replay {
            let work = replay::build_database_from_wal(self.context, replay, Some(&host.data_dir));
            let mut wait = PollTimer::start(self.context.on_event);
            let opened = wait.run_attempt("the replay of the WAL", work).await?;
            let warnings = replay::wal_replay_warnings(&opened).into_iter();
            self.report
                .next
                .extend(warnings.map(|notice| format!("Check your data: {}", notice.text)));
            replayed = Some(opened);
        }

        let in_data_dir = database_in(&host.data_dir).filter(|own_path| own_path == path);
        let replayed_file = replayed.as_ref().and_then(OpenedSource::written_database_path);
        if let Some(database) = replayed_file.or(in_data_dir.as_deref()) {
            let copy = self.host_control.keep_database(database)?;
            // Journals written by earlier versions record the bump, but not the highest revision.
            let highest = journal
                .highest_revision
                .or(revision_of(&copy).and_then(|revision| revision.checked_add(revision_gap)));
            journal.origin = journal_origin_for_database(copy, None, highest);
        }

        journal.replay = None;
        self.host_control.write_journal(journal)
    }

    /// Replaces this host's member with a new member of the cluster at `url`, and confirms that it
    /// serves.
    async fn join_cluster(
        &mut self,
        host: &LocalMember,
        url: &str,
        journal: &mut Journal,
    ) -> Result<(), Error> {
        let Self { context, host_control, .. } = *self;
        let on_event = context.on_event;
        let mut join = ClusterJoin {
            host,
            cluster_url: url,
            clock: &*context.clock,
            cluster_id: journal.joined_cluster,
            on_event,
        };

        if journal.done == RecoveryPhase::Decided {
            self.stop_for_journal(host, journal).await?;
            if journal.join.wait && self.facts.local_revision().is_some() {
                let undo = self.request.render_confirmed_command(&Action::Undo);
                on_event(Event::Info(&format!("To cancel, press Ctrl-C and run: {undo}")));
            }

            let expectation = Box::pin(self.expect_cluster(host, journal.join)).await?;
            let writes = expectation.check_no_newer_local_writes(journal.join.seed_revision);
            writes.map_err(|rejection| expectation.rejection_error(rejection, url))?;
            let connect = host.connect.with_endpoint(url);
            let target = identify_cluster(&connect, &expectation, on_event).await?;
            let token = Box::pin(token_of_cluster(context, self.facts, host, &connect)).await?;

            join.cluster_id = Some(target.cluster_id);
            journal.joined_cluster = join.cluster_id;
            host_control.write_journal(journal)?;
            let removed =
                join.remove_lost_members(&removable_members(self.request, self.facts)).await?;
            if removed > 0 {
                self.steps.record(format!("Removed {}", counted(removed, "lost member")));
            }
            join.retire_old_member().await?;
            if let Some((tokens, token)) = self.facts.tokens().zip(token) {
                tokens.install(&token)?;
            }
            journal.before = journal.moved_aside_from(&host.data_dir);
            self.record_completed_phase(journal, RecoveryPhase::Restored)?;
            self.steps.record(format!(
                "Found cluster {}, and moved the old data aside",
                target.cluster_id
            ));
        }

        host.platform.join(&join).await?;
        let client = confirm::wait_for_etcd(host, on_event).await?;
        if let Some(cluster_id) = join.cluster_id {
            confirm::check_cluster_identity(&client, cluster_id, Revision(0)).await?;
        }
        join.disarm_stale_alarms().await.map_err(unconfirmed_recovery_error)?;

        self.record_completed_phase(journal, RecoveryPhase::Confirmed)?;
        self.steps.record("Joined the cluster as a voting member");
        Ok(())
    }

    /// Returns the criteria for the cluster to join. Reads the stopped member's data again, because
    /// it may have accepted more writes since the diagnosis, and no longer locks its WAL.
    async fn expect_cluster(
        &mut self,
        host: &LocalMember,
        options: JoinOptions,
    ) -> Result<ExpectedCluster, Error> {
        let facts = self.facts;
        let mut expectation = ExpectedCluster::new(facts, options, self.request.force);
        let final_revision = revision_of(&host.data_dir.join(DATABASE));
        expectation.local_revision =
            expectation.local_revision.map(|known| final_revision.unwrap_or(known));

        let is_unexamined = facts.database.as_ref().is_some_and(|data| {
            matches!(data.wal, WalReplayState::NotExamined | WalReplayState::Locked)
        });
        if is_unexamined
            && !options.rollback
            && facts.may_join_other_cluster(options)
            && let Some(mut data) =
                LocalDatabase::from_data_dir(&host.data_dir, host.wal_dir.as_deref())
        {
            data.check_integrity().await;
            replay::try_wal_replay(self.context, &mut data, facts.spare_dir.as_deref()).await;
            let is_foreign = facts.is_foreign_cluster(data.cluster_uid.as_deref());
            expectation.wal_revision = data.restorable_revision().filter(|_| !is_foreign);
            self.accept_omissions(Omissions::of_join(facts, Some(&data), options))?;
        }
        Ok(expectation)
    }

    /// Waits for the hosts that are joining, and adds the join command to the report for each host
    /// that is still missing.
    async fn report_missing_members(&mut self, host: &LocalMember, journal: &Journal) {
        let names_from_receipt = || {
            let join_commands = receipt_in(&host.data_dir, journal)
                .into_iter()
                .flat_map(|receipt| receipt.plan.join_commands);
            join_commands.map(|join_command| join_command.member).collect()
        };
        let mut wait = PollTimer::start(self.context.on_event);

        let missing: Vec<String> = loop {
            let members = current_members(host).await;
            let is_voter = |peer: &&Member| {
                let is_peer =
                    |member: &Member| is_same_host(member, peer) || member.name == peer.name;
                members.iter().any(|member| is_peer(member) && !member.learner)
            };
            let missing = journal.peers.iter().filter(|peer| !is_voter(peer));
            let missing: Vec<_> = missing.map(|peer| peer.name.clone()).collect();

            let is_expected = |name: &String| !self.request.give_up.contains(name);
            let are_joining = members.len() > 1 && missing.iter().any(is_expected);
            let waiting_for = format!("{} to join", missing.join(" and "));
            if !are_joining || !wait.sleep_before_retry(PEER_JOIN_TIMEOUT, &waiting_for).await {
                // Journals written by earlier versions do not list the peers.
                break if journal.peers.is_empty() { names_from_receipt() } else { missing };
            }
        };

        let join = Action::Join(host.client_url.clone(), journal.join);
        for name in missing {
            let why = "Join the restored cluster, unless a join is already running on that host:";
            let command = join_of_peer(&join, &name, journal.moved.as_ref());
            self.add_instruction(host_instruction(
                &name,
                why,
                self.request.render_command(command.args(["--yes"])),
            ));
        }
    }

    /// Adds an instruction to the report, both in structured form and as a line of text.
    fn add_instruction(&mut self, instruction: RecoverInstruction) {
        let place = instruction.host.as_deref().unwrap_or("the host to restore");
        self.report.next.push(format!("on {place}: {}", instruction.commands.join(" && ")));
        self.report.instructions.push(instruction);
    }
}

/// Returns the origin for a local database, with a revision bump that raises the database to one
/// bump margin above `highest`. `known` is the revision of a file that must be unpacked first.
fn journal_origin_for_database(
    path: PathBuf,
    known: Option<Revision>,
    highest: Option<Revision>,
) -> Origin {
    let revision = revision_of(&path).or(known).unwrap_or_default();
    let gap = highest.unwrap_or_default().0.saturating_sub(revision.0).max(0);
    Origin::Database { path, bump: gap.saturating_add(DEFAULT_BUMP_MARGIN) }
}

/// Returns the member list of this host's etcd, or an empty list if the request fails.
async fn current_members(host: &LocalMember) -> Vec<Member> {
    let list = async { Client::connect(&host.connect).await?.member_list(false).await };
    list.await.unwrap_or_default()
}
