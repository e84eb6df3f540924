//! Runs the stages of a recovery. Each stage returns what it has done, and is safe to repeat.

mod control_plane;
pub(super) mod join;
mod journaled;
mod new_journal;
mod rehearsal;
mod rejoin;
mod relocation;
mod restore;
mod save;
mod space;
mod unfinished;

use std::fs::File;
use std::time::Duration;

use etcdr_backup::archive::BuiltPoint;
use etcdr_backup::lookup::Choice;
use etcdr_platform::host_file::create_directory;
use etcdr_platform::installation::SetAside;
use etcdr_platform::layout::host_file_error;
use etcdr_platform::member::LocalMember;
use etcdr_platform::server_token::Token;
use etcdr_platform::steps::StepRecorder;
use etcdr_schemas::NoticeKind;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::RestoreReceipt;
use etcdr_setup::support::wait::{Event, POD_START_STOP_TIMEOUT, PollTimer};

use self::save::save_snapshot;
use self::space::reclaim_space;
use self::unfinished::UnfinishedRecovery;
use super::context::Context;
use super::host::host_control::Recovery;
use super::host::journal::{Journal, RecoveryPhase};
use super::host::relocation::MoveRecord;
use super::omissions::Omissions;
use super::outcomes::{Done, FollowUp, Outcomes};
use super::plan::stages::{Kind, Stage};
use super::plan::{RecoveryPlan, RecoveryTask, check_no_split_brain};
use super::preflight::clients::ClientImpact;
use super::preflight::source::CheckedSource;
use super::probe::connect_options;
use super::probe::facts::RecoveryFacts;
use super::report::findings::describe_restore_source;
use super::request::{Action, Request};
use super::step::{Place, Step};
use crate::Error;
use crate::error::recover::{RecoverError, wrap_error_after_changes};

/// A recovery that is being executed (`--yes`).
pub(crate) struct RecoveryRun<'a> {
    request: &'a Request,
    context: &'a Context<'a>,
    facts: &'a RecoveryFacts,
    host_control: &'a Recovery,
    steps: StepRecorder<'a>,
    /// The sum of what the stages have returned, apart from the `steps`.
    total: Done,

    // What one stage hands to a later one.
    has_saved_current_data: bool,
    impact: ClientImpact,
    omissions: Omissions,
    /// The reasons to check the recovered data, unless a running stage's journal has them.
    data_warnings: Vec<String>,
    /// The point in time that the preflight checks built and verified, until it is restored.
    built_source: Option<Choice<BuiltPoint>>,
    receipt: Option<RestoreReceipt>,
    prepared_move: Option<MoveRecord>,
    /// The server token of the cluster to join.
    join_token: Option<Token>,

    guard: UnfinishedRecovery<'a>,
    lock: Option<File>,
}

/// Marks an overtaken journal as finished, so that it stays abandoned if the evidence is lost.
/// Returns the journal that is on the disk afterward.
pub(crate) async fn record_abandonment(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    recovery: &Recovery,
) -> Result<Option<Journal>, Error> {
    let Some(journal) = facts.abandoned_journal() else { return Ok(facts.journal.clone()) };
    let _lock = recovery.lock().await?;
    if recovery.journal()?.as_ref() != Some(journal) {
        return Err(Error::RecoveryRuns);
    }

    let abandoned = Journal {
        done: RecoveryPhase::Started,
        before: journal.moved_aside_from(&facts.data_dir),
        abandoned_at: Some((context.clock)()),
        ..journal.clone()
    };
    recovery.write_journal(&abandoned)?;
    Ok(Some(abandoned))
}

impl<'a> RecoveryRun<'a> {
    pub(crate) fn new(
        request: &'a Request,
        context: &'a Context<'a>,
        facts: &'a RecoveryFacts,
        recovery: &'a Recovery,
    ) -> Self {
        Self {
            request,
            context,
            facts,
            host_control: recovery,
            steps: StepRecorder::start(context.on_event),
            total: Done::default(),
            has_saved_current_data: false,
            impact: ClientImpact::without_source(facts),
            omissions: Omissions::default(),
            data_warnings: Vec::new(),
            built_source: None,
            receipt: None,
            prepared_move: None,
            join_token: None,
            guard: UnfinishedRecovery { request, context, facts, recovery, is_finished: false },
            lock: None,
        }
    }

    /// Does what must precede the checks: excludes other recoveries, provided that the `journal`
    /// is still the one that was examined, and saves the data that `now` must include.
    pub(crate) async fn begin(
        &mut self,
        plan: &RecoveryPlan,
        journal: Option<&Journal>,
    ) -> Result<(), Error> {
        if plan.task == RecoveryTask::ReclaimSpace {
            return Ok(());
        }
        self.lock = Some(self.host_control.lock().await?);
        if self.host_control.journal()?.as_ref() != journal {
            return Err(Error::RecoveryRuns);
        }
        check_no_split_brain(self.request, self.facts, &plan.task)?;

        // A name such as `latest~1` must keep referring to the snapshot that the operator saw, so
        // any other name is resolved first.
        if plan.replaces_newest_data
            && matches!(&self.request.action, Action::RestoreBackup(name) if name.is_now())
        {
            let done = self.save_current_data().await;
            self.record(done);
        }
        Ok(())
    }

    /// Runs the `stages` of a task whose checks have passed.
    pub(crate) async fn run(
        mut self,
        task: &RecoveryTask,
        stages: Vec<Stage>,
        checked: Option<CheckedSource>,
        omissions: Omissions,
    ) -> Result<Outcomes, Error> {
        self.accept_omissions(omissions)?;
        let source = checked.as_ref().map(|checked| checked.source.clone());
        if let Some(checked) = checked {
            self.accept_source(checked)?;
        }

        for stage in stages {
            let is_preparation =
                matches!(stage, Stage::PrepareMove | Stage::SaveCurrentData | Stage::ReclaimSpace);
            let result = Box::pin(self.run_stage(task, stage)).await;
            let done =
                if is_preparation { result } else { result.map_err(wrap_error_after_changes) };
            self.record(done?);
        }
        self.guard.is_finished = true;

        let can_undo = self.host_control.journal()?.is_some_and(|last| can_undo(task, &last));
        let Self { steps, total, omissions, data_warnings, .. } = self;
        let checks = data_warnings.iter().map(|warning| format!("Check your data: {warning}"));
        let total = Done::default().and_tasks(checks).and(total);
        let is_running = total.is_running;
        let follow_ups = total.into_follow_ups();
        Ok(Outcomes { steps: steps.finish(), follow_ups, is_running, source, omissions, can_undo })
    }

    /// Reports the result of a stage, as soon as that has finished.
    fn record(&mut self, mut done: Done) {
        for sentence in done.did.drain(..) {
            self.steps.record(sentence);
        }
        self.total = std::mem::take(&mut self.total).and(done);
    }

    async fn run_stage(&mut self, task: &RecoveryTask, stage: Stage) -> Result<Done, Error> {
        let Self { context, facts, .. } = *self;
        // Only a host with a known member gets the stages that need one.
        let host = facts.member.as_ref().ok_or(RecoverError::NoSource);
        match stage {
            Stage::PrepareMove => {
                let prepared = self.prepare_move(host?).await?;
                self.create_saved_directories()?;
                Ok(prepared)
            }
            Stage::SaveCurrentData => Ok(self.save_current_data().await),
            Stage::ReclaimSpace => {
                let (connect, _credentials) = connect_options(context, facts)?;
                reclaim_space(context, facts, connect, &self.steps).await?;
                Ok(Done::default().running())
            }
            Stage::SetAside => {
                let other = facts.removable_installation().ok_or(RecoverError::NoSource)?;
                let earlier = facts.installation_to_put_back();
                let done = Done::with(SetAside::run(other, earlier, (context.clock)()).await?);
                Ok(done.and(self.check_again()))
            }
            Stage::PutBack => {
                let record = facts.installation_to_put_back().ok_or(Error::NothingToUndo)?;
                Ok(Done::with(record.put_back((context.clock)()).await?))
            }
            Stage::RestoreFiles => self.restore_host_files().await,
            Stage::StartOnRestoredFiles => self.start_on_restored_files(host?).await,
            Stage::Stop => self.stop_and_declare(host?).await,
            Stage::Start => self.resume_stopped_host(host?).await,
            Stage::ConfirmJoined => Ok(self.confirm_platform(host?, false).await?.running()),
            Stage::Journaled(stages) => {
                let host = host?;
                let mut journal = self.journal_for(host, task)?;
                self.write_journal_with_warnings(&mut journal)?;
                for stage in stages {
                    let done = Box::pin(self.run_journaled(host, &mut journal, stage)).await?;
                    self.record(done);
                }
                self.data_warnings = journal.data_warnings;
                Ok(Done::default())
            }
        }
    }

    /// Moves the warnings about the data into the `journal`, so that they survive an interruption.
    fn write_journal_with_warnings(&mut self, journal: &mut Journal) -> Result<(), Error> {
        journal.add_data_warnings(self.data_warnings.drain(..));
        self.host_control.write_journal(journal)
    }

    /// Reports the data that the task omits, unless that data stops it.
    fn accept_omissions(&mut self, omissions: Omissions) -> Result<(), RecoverError> {
        if let Some(names) = omissions.blockers() {
            return Err(RecoverError::Unevaluated(names));
        }
        for finding in omissions.describe() {
            (self.context.on_event)(Event::Info(&finding));
            if omissions.affect_result() {
                self.data_warnings.push(finding);
            }
        }
        self.omissions = omissions;
        Ok(())
    }

    /// Reports the verified source, and keeps what the restore needs of it.
    fn accept_source(&mut self, checked: CheckedSource) -> Result<(), Error> {
        let verified = Done::with(checked.describe_checks());
        let CheckedSource { source, impact, built, accounts_warning, token, .. } = checked;
        if let Some(tokens) = self.facts.tokens()
            && let Some(token) = token
        {
            tokens.keep(&token)?;
        }

        self.data_warnings.extend(accounts_warning);
        self.record(verified.and_tasks(impact.patroni_advice()));
        self.impact = impact;
        self.built_source = built;

        let description = describe_restore_source(self.facts, &source, &self.omissions);
        (self.context.on_event)(Event::Info(&description));
        Ok(())
    }

    /// Saves a snapshot of the writes that are not in any backup yet.
    async fn save_current_data(&mut self) -> Done {
        if self.has_saved_current_data {
            return Done::default();
        }
        self.has_saved_current_data = true;

        let Some(host) = &self.facts.member else { return Done::default() };
        match save_snapshot(self.context, self.facts, &host.connect, Duration::ZERO).await {
            Ok(()) => Done::with("Saved a snapshot of the current data"),
            Err(reason) => {
                self.context.report_notice(&NoticeKind::RecoverSaveFailed.with(format!(
                    "cannot save a snapshot of the current data (the data is still kept in the old \
                     data directory): {reason}"
                )));
                Done::default()
            }
        }
    }

    /// Restores the missing host files, and makes the services use them.
    async fn restore_host_files(&self) -> Result<Done, Error> {
        let Some(saved) = &self.facts.backups.host_files else { return Ok(Done::default()) };
        let health = &self.facts.host_health;
        if health.needs_restorable_files
            && let Some(host) = &self.facts.member
        {
            let missing =
                saved.files.iter().filter(|file| health.restorable_files.contains(&file.path));
            host.platform.hold_for_files(&missing.collect::<Vec<_>>()).await?;
        }
        self.create_saved_directories()?;
        let count = self.host_control.restore_missing_files(&saved.files)?;
        if count == 0 {
            return Ok(Done::default());
        }

        if let Some(host) = &self.facts.member {
            host.platform.reload(&health.restorable_files).await?;
        }
        let files = counted(count, "host file");
        Ok(Done::with(format!("Restored {files} from snapshot {}", saved.snapshot)))
    }

    /// Creates the missing directories of the saved files, with their modes and owners.
    fn create_saved_directories(&self) -> Result<(), Error> {
        let backups = &self.facts.backups;
        let Some(saved) = &backups.host_files else { return Ok(()) };
        let Some(directories) = backups.saved_directories.get(&saved.snapshot) else {
            return Ok(());
        };
        for directory in directories {
            if saved.files.iter().any(|file| file.path.starts_with(&directory.path)) {
                create_directory(directory).map_err(host_file_error(&directory.path))?;
            }
        }
        Ok(())
    }

    /// Starts etcd on a host that had lost its files but not its data.
    async fn start_on_restored_files(&self, host: &LocalMember) -> Result<Done, Error> {
        let can_start =
            self.facts.local_revision().is_some() && self.facts.unfinished_journal().is_none();
        let restored_settings =
            self.facts.host_health.needs_restorable_files && !self.facts.is_held;
        let started = if can_start && host.platform.is_held_for_files(restored_settings) {
            self.release(host).await?
        } else {
            Done::default()
        };
        Ok(started.and(self.check_again()))
    }

    fn check_again(&self) -> Done {
        let diagnosis = self.request.follow_up(Action::Recover);
        let check = Step::recover(Place::ThisHost, "Check the host again:", diagnosis);
        Done::leaving([FollowUp::Required(check)])
    }

    /// Holds etcd down, and records in the repository that this host has stopped.
    async fn stop_and_declare(&mut self, host: &LocalMember) -> Result<Done, Error> {
        let Self { request, context, .. } = *self;
        let held = self.hold_and_swap(host, None).await?;
        self.record(held);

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

        let restore = Request {
            others_stopped: !declared.unwrap_or(false),
            ..request.follow_up(Action::Recover).confirmed()
        };
        let why = "Once all other hosts are stopped, run this on the host that you want to \
                   restore. It prints the command for joining this host to the restored cluster:";
        let undo = request.follow_up(Action::Undo).confirmed();
        let steps = [
            Step::recover(Place::Described, why, restore),
            Step::recover(Place::ThisHost, "Or start this host again:", undo),
        ];
        Ok(Done::leaving(steps.map(FollowUp::Required)))
    }

    /// Withdraws the record that this host has stopped, and starts etcd again.
    async fn resume_stopped_host(&self, host: &LocalMember) -> Result<Done, Error> {
        if let Err(error) = self.facts.stop_declarations.withdraw(self.context.settings).await
            && self.facts.backups.snapshot_manifest.is_some()
        {
            let text = format!("this host may still be recorded as stopped: {error}");
            self.context.report_notice(&NoticeKind::RecoverResumeNotRecorded.with(text));
        }
        self.release(host).await
    }

    /// Ends the hold, and waits for the etcd process. etcd may still need the other members before
    /// it can serve.
    async fn release(&self, host: &LocalMember) -> Result<Done, Error> {
        if host.profile.manual_control.is_some() {
            self.host_control.finish_untouched_journal()?;
            let started = hand_over(host, &self.request.follow_up(Action::Recover));
            return Ok(Done::with("Kept the existing data").and(started));
        }
        host.platform.release().await?;
        self.host_control.finish_untouched_journal()?;

        let mut wait = PollTimer::start(self.context.on_event);
        while !host.platform.is_running().await {
            if !wait.sleep_before_retry(POD_START_STOP_TIMEOUT, &host.profile.phrases.start()).await
            {
                let reason = "no etcd process is running".to_owned();
                return Err(host.platform.not_ready_error(reason).into());
            }
        }
        Ok(Done::with("Started etcd on its existing data"))
    }
}

/// Leaves the start of etcd to the operator, who then makes the `next` request.
fn hand_over(host: &LocalMember, next: &Request) -> Done {
    let Some(control) = &host.profile.manual_control else { return Done::default() };
    Done::leaving([FollowUp::Required(Step::start_manually(control, next))])
}

/// Returns `true` if `--undo` can reverse `task`, whose journal is `last`.
fn can_undo(task: &RecoveryTask, last: &Journal) -> bool {
    let has_written_journal = matches!(
        task,
        RecoveryTask::Restore(_) | RecoveryTask::MoveMember | RecoveryTask::ResumeInterrupted(_)
    );
    let is_rehearsal = last.moved.as_ref().is_some_and(|record| record.is_rehearsal);
    let has_old_data = Kind::of(last) == Kind::Restore && last.before.is_some();
    has_written_journal && (last.keeps_data() || is_rehearsal || has_old_data)
}
