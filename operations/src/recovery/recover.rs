//! Recovers kubeadm, k3s or an etcd under systemd, and prints the steps for other hosts.
//!
//! ```text
//! probe ─▶ diagnose ─▶ plan ─▶ preflight ─▶ execute ─▶ confirm
//! (reads)  (pure)      (pure)  (reads)      (journaled)
//! ```
//! [`run`] is the entry point. Without [`Mode::Execute`], it stops after the preflight checks and
//! reports the commands that would run the plan on each host.

use etcdr_schemas::report::{Instead, RecoverInstruction, RecoverReport};
use etcdr_schemas::{Diagnose as _, ExitCode, Notice, NoticeKind, message};

use crate::exit_code::with_warnings;
use crate::platform::agent_config;
use crate::support::steps::StepRecorder;

pub use crate::Error;
pub use crate::error::recover::RecoverError;
pub use crate::platform::SavedFiles;
pub use crate::platform::health::MIN_FREE_BYTES;
pub use crate::snapshots::resolve::DATABASE;
pub use crate::support::wait::Event;

// Inputs and shared types.
mod context;
mod host;
mod request;

// The stages.
mod cause;
mod confirm;
mod copies;
mod diagnosis;
mod execute;
mod omissions;
mod plan;
mod preflight;
mod probe;
mod report;

mod api;
mod deprecated;
#[cfg(test)]
mod tests;

pub use api::{
    Conclusion, Options, Request, Situation, Verdict, run, run_to_conclusion, run_with_diagnosis,
};
pub use context::{AgentFailure, Context, NewFile, SaveWithAgent};
#[expect(deprecated, reason = "kept for compatibility")]
pub use deprecated::{
    Answer, Etcd, Members, Survey, advice, checklist, end_kubelet, run_with_options,
};
pub use host::host_control::Recovery;
pub use host::journal::{Journal, Origin, RecoveryPhase, receipt};
pub use host::local::{WalReplay, database_in, databases, revision_of};
pub use host::relocation::MoveRecord;
pub(crate) use probe::addresses::{Overlap, PeerAddresses};
pub use probe::backups::skip_unresponsive_primary;
pub(crate) use probe::facts::was_restored_after_revision;
pub use request::{Action, JoinOptions, LeaseChoice, Mode};

use execute::RecoveryRun;
use execute::unfinished::UnfinishedRecovery;
use host::relocation::Proposal;
use omissions::Omissions;
use plan::{RecoveryPlan, RecoveryTask, TaskObjection};
use preflight::clients::ClientImpact;
use preflight::source::CheckedSource;
use probe::facts::RecoveryFacts;
use report::advice::RecoveryAdviser;
use report::{findings, instructions};
use request::RecoveryRequest;

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports previous names")]
pub use crate::deprecated::{Done, FULL};

/// The result of one run of `etcdr recover`.
#[derive(Debug)]
pub struct Outcome {
    /// The report to show to the operator.
    pub report: RecoverReport,
    /// The exit code. It does not apply if `failure` is set.
    pub code: ExitCode,
    /// `true` if the plan was executed, and `false` if it was only previewed.
    pub is_executed: bool,
    /// The command that previews undoing the restore, or `None` if there is no restore to undo.
    pub undo_command: Option<String>,
    /// The error from the preflight checks of a dry run. The caller shows it after the report.
    pub failure: Option<Error>,
    /// The error from the preflight checks as a warning, if the run is not a dry run.
    pub warning: Option<Notice>,
}

/// Runs the stages, and returns the outcome with the facts that it rests on and the data that it
/// omits.
async fn run_request(
    request: &RecoveryRequest,
    context: &Context<'_>,
) -> Result<(Outcome, RecoveryFacts, Omissions), Error> {
    // The diagnosis, the preflight checks and the restore all read the same backup.
    let settings = context.settings.with_shared_downloads();
    let context = &context.with_settings(&settings);

    let (mut facts, recovery) = Box::pin(probe::gather_facts(request, context)).await?;
    if let Some(proposal) = facts.proposal.clone() {
        let (outcome, omissions) =
            Box::pin(propose_move(request, context, &facts, &proposal)).await?;
        return Ok((outcome, facts, omissions));
    }
    if request.mode == Mode::Execute {
        record_abandonment(context, &mut facts, &recovery).await?;
    }
    let plan = plan::plan_recovery(request, &facts)?;
    let code = api::to_verdict(plan.diagnosis).code();
    let mut report = findings::build_diagnosis_report(&facts, code);
    let repetition = instructions::repetition_instruction(request, &facts);
    report.found.extend(repetition.iter().map(|it| format!("{} {}", it.why, it.commands.concat())));

    let is_supported = facts.is_automated()
        || matches!(plan.task, RecoveryTask::RestoreHostFiles | RecoveryTask::ReclaimSpace);
    let mut is_refused = request.mode == Mode::Execute && !is_supported;
    let mut executed = None;
    if request.mode == Mode::Execute && plan.objection.is_none() && is_supported {
        let (task, report) = (plan.task.clone(), report.clone());
        match Box::pin(execute_plan(request, context, &facts, &recovery, task, report)).await {
            // The preview has the commands that proceed without the data.
            Err(Error::Recover(RecoverError::Unevaluated(_))) => is_refused = true,
            result => executed = Some(result?),
        }
    }
    let Some((mut outcome, omissions)) = executed else {
        let (mut outcome, omissions) =
            Box::pin(preview_plan(request, context, &facts, plan, report)).await;
        if is_refused {
            outcome.code = ExitCode::NotCovered;
        }
        Box::pin(copies::offer_backup_choices(request, context, &facts, &mut outcome.report)).await;
        return Ok((outcome, facts, omissions));
    };

    outcome.report.instructions.extend(repetition);
    Box::pin(copies::offer_backup_choices(request, context, &facts, &mut outcome.report)).await;
    if let Some(restored) = agent_config::awaiting_installation().filter(|_| outcome.report.running)
    {
        let step = report::reinstall::reinstall_instruction(&restored, &settings.config);
        outcome.report.instructions.push(step);
    }
    Ok((outcome, facts, omissions))
}

/// Previews the request with the move that it needs. A move is never made unless it is asked for.
async fn propose_move(
    request: &RecoveryRequest,
    context: &Context<'_>,
    facts: &RecoveryFacts,
    proposal: &Proposal,
) -> Result<(Outcome, Omissions), Error> {
    let code = api::to_verdict(diagnosis::diagnose(facts)).code();
    let report = findings::build_diagnosis_report(facts, code);
    let is_refused = request.mode == Mode::Execute && proposal.is_bare;
    let mode = if request.mode == Mode::Execute { Mode::Diagnose } else { request.mode };
    let request =
        &RecoveryRequest { mode, move_from: Some(proposal.host.clone()), ..request.clone() };
    let facts = &RecoveryFacts { proposal: None, ..facts.clone() };

    let mut plan = plan::plan_recovery(request, facts)?;
    if facts.move_obstacle.is_some() {
        plan.objection = Some(TaskObjection::WrongRemedy);
    }
    let (mut outcome, omissions) = preview_plan(request, context, facts, plan, report).await;
    let report = &mut outcome.report;
    if let Some(obstacle) = &facts.move_obstacle {
        report.instructions =
            vec![report::relocation::obstacle_instruction(request, facts, obstacle)];
    }
    report.instead =
        report.instructions.iter().find(|it| !it.commands.is_empty()).map(to_alternative);
    if report.instead.is_some() {
        report.instructions.insert(0, report::relocation::introduce(proposal));
    }
    outcome.code =
        if is_refused { ExitCode::NotCovered } else { with_warnings(outcome.code, true) };
    Ok((outcome, omissions))
}

/// Marks an overtaken journal as finished, so that it stays abandoned if the evidence is lost.
async fn record_abandonment(
    context: &Context<'_>,
    facts: &mut RecoveryFacts,
    recovery: &Recovery,
) -> Result<(), Error> {
    let Some(journal) = facts.abandoned_journal() else { return Ok(()) };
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
    facts.journal = Some(abandoned);
    Ok(())
}

/// Prints the findings, and executes the task.
async fn execute_plan(
    request: &RecoveryRequest,
    context: &Context<'_>,
    facts: &RecoveryFacts,
    recovery: &Recovery,
    task: RecoveryTask,
    report: RecoverReport,
) -> Result<(Outcome, Omissions), Error> {
    if let Some(names) = preflight::find_omissions(request, facts, &task, &[]).blockers() {
        return Err(RecoverError::Unevaluated(names).into());
    }
    for finding in &report.found {
        (context.on_event)(Event::Info(finding));
    }
    for name in &request.give_up {
        context.report_notice(&NoticeKind::RecoverFenceHost.with(format!(
            "keep {name} off the network until you can run `etcdr recover` on it. With its old \
             data, that host could serve stale objects or form a second cluster"
        )));
    }

    let is_restore = match &task {
        RecoveryTask::ResumeInterrupted(journal) => !matches!(journal.origin, Origin::Cluster(_)),
        task => matches!(task, RecoveryTask::Restore(_)),
    };
    let may_move = matches!(task, RecoveryTask::MoveMember | RecoveryTask::ResumeInterrupted(_));
    let steps = StepRecorder::start(context.on_event);
    let execution = RecoveryRun {
        request,
        impact: ClientImpact::default(),
        built_source: None,
        omissions: Omissions::default(),
        context,
        facts,
        host_control: recovery,
        steps,
        report,
    };
    let mut guard = UnfinishedRecovery { request, context, facts, recovery, is_finished: false };
    let (report, omissions) = Box::pin(execution.run(task)).await?;
    guard.is_finished = true;

    let has_work_left = report.running && !report.next.is_empty();
    let can_undo = recovery
        .journal()?
        .is_some_and(|last| is_restore && last.before.is_some() || may_move && last.keeps_data());
    let outcome = Outcome {
        code: if has_work_left { ExitCode::Warnings } else { ExitCode::Done },
        is_executed: true,
        undo_command: can_undo.then(|| request.render_command(Action::Undo.command())),
        failure: None,
        warning: None,
        report,
    };
    Ok((outcome, omissions))
}

/// Runs the preflight checks without executing the plan, and adds the commands to run next to the
/// report.
async fn preview_plan(
    request: &RecoveryRequest,
    context: &Context<'_>,
    facts: &RecoveryFacts,
    mut plan: RecoveryPlan,
    mut report: RecoverReport,
) -> (Outcome, Omissions) {
    let is_dry_run = request.mode == Mode::DryRun;
    let mut omissions = preflight::find_omissions(request, facts, &plan.task, &[]);
    let (mut checked, mut failure) = (None, None);
    if plan.objection.is_none() || is_dry_run {
        // A run with `--yes` may write to the data disk, and so needs less temporary space.
        let data_dir = (request.mode == Mode::Execute).then_some(facts.data_dir.as_path());
        let checks =
            preflight::run_preflight_checks(request, context, facts, &mut plan.task, data_dir)
                .await;
        omissions = checks.omissions;
        match checks.result {
            Ok(source) => checked = source,
            Err(error) => failure = Some(error),
        }
    }
    let checked = checked.as_ref();
    describe_plan(request, facts, &plan, (checked, &omissions), &mut report);

    let is_resumed = matches!(plan.task, RecoveryTask::ResumeInterrupted(_));
    let impact = checked.filter(|_| !is_resumed).map(|it| it.impact.clone()).unwrap_or_default();
    let blockers = omissions.blockers();
    report.instructions = match (plan.objection, &blockers) {
        (Some(TaskObjection::WrongRemedy), _) => {
            RecoveryAdviser { request, facts }.advise(plan.diagnosis)
        }
        (Some(TaskObjection::ForeignBackup), _) => {
            instructions::foreign_backup_instructions(request, facts)
        }
        (Some(TaskObjection::SourceChoiceRequired(reason)), _) => {
            instructions::source_choice_instructions(request, facts, reason)
        }
        _ if failure.is_some() => Vec::new(),
        (None, Some(names)) => {
            instructions::instructions_without(names, (request, facts), &plan, checked)
        }
        (None, None) => instructions::client_aware_instructions(request, facts, &plan, &impact),
    };
    if plan.objection != Some(TaskObjection::WrongRemedy) && omissions.need_upload(facts) {
        report.instructions.insert(0, instructions::upload_instruction(request, facts));
    }

    let is_objected = plan.objection.is_some() || impact.needs_lease_choice(request);
    if is_objected {
        let first =
            report.instructions.iter().find(|step| blockers.is_none() || !step.commands.is_empty());
        report.instead = first.map(to_alternative);
    } else if !facts.is_automated() {
        let host_steps = report.instructions.iter().filter(|step| step.host.is_some());
        report.next = host_steps.flat_map(|step| step.commands.clone()).collect();
    }

    let has_doubts =
        omissions.need_attention() || checked.is_some_and(|it| it.accounts_warning.is_some());
    let code = if is_dry_run && !is_objected && blockers.is_some() {
        ExitCode::NotCovered
    } else {
        with_warnings(ExitCode::Done, is_objected || failure.is_some() || has_doubts)
    };
    let warning = failure.take_if(|_| !is_dry_run).map(|error| {
        let text =
            message![format!("the recovery would fail: {error}. "), error.diagnosis().advice()];
        NoticeKind::RecoverPreflightFailed.with(text)
    });
    (Outcome { report, code, is_executed: false, undo_command: None, failure, warning }, omissions)
}

/// Adds the omissions, the available sources, the chosen one and the steps to a preview.
fn describe_plan(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    plan: &RecoveryPlan,
    (checked, omissions): (Option<&CheckedSource>, &Omissions),
    report: &mut RecoverReport,
) {
    let is_dry_run = request.mode == Mode::DryRun;
    let mut source = checked.map(|checked| &checked.source);
    if let RecoveryTask::Restore(sources) = &plan.task {
        report.moments = facts.backups.offered_recovery_points();
        report.survivors = findings::describe_local_databases(facts);
        let is_source_explicit = request.action != Action::Recover;
        let shows_source = plan.objection.is_none() || is_dry_run || is_source_explicit;
        source = sources.first().filter(|_| shows_source);
    }

    report.found.extend(omissions.describe());
    report.found.extend(source.map(|it| findings::describe_restore_source(facts, it, omissions)));
    report
        .found
        .extend(checked.and_then(|it| Some(format!("Its {}", it.accounts_warning.as_ref()?))));
    report.source = source.map(|source| source.to_report(facts));
    if is_dry_run && facts.is_automated() {
        report.plan = instructions::dry_run_steps(request, facts, &plan.task);
    }
}

/// Converts an instruction into the alternative that the report recommends instead of the plan.
fn to_alternative(instruction: &RecoverInstruction) -> Instead {
    Instead { why: instruction.why.clone(), command: instruction.commands.join(" && ") }
}
