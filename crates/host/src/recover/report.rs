//! Renders a decision, or the outcomes of its execution, as the report.

pub(super) mod findings;
pub(super) mod reinstall;
mod summary;

use etcdr_schemas::report::{Instead, RecoverCause, RecoverInstruction, RecoverReport};
use etcdr_schemas::{Diagnose as _, ExitCode, Notice, NoticeKind, message};
use etcdr_upkeep::exit_code::with_warnings;

use self::findings::{describe_facts, describe_local_databases, describe_restore_source};
use super::Outcome;
use super::assessment::Cause;
use super::assessment::faults::Fault;
use super::briefing::Briefing;
use super::decision::{Case, Decision, OLD_CLUSTER_RUNS};
use super::host::local::LocalDatabase;
use super::omissions::Omissions;
use super::outcomes::{FollowUp, Outcomes};
use super::plan::stages::describe_stages;
use super::plan::{RecoveryPlan, RecoveryTask, RestoreSource};
use super::preflight::Checks;
use super::request::{Action, Mode};
use super::step::{Place, Step};
use crate::Error;

const REPLACEMENT_CONDITION: &str =
    "The remaining steps apply only if this cluster replaces the other one";

/// Returns the findings that do not depend on the plan.
pub(super) fn list_findings(case: Case<'_>) -> Vec<String> {
    let mut found = describe_facts(case.facts, case.request.is_detailed);
    if let Some(step) = repetition_step(case) {
        found.push(format!("{} {}", step.why, step.commands.concat()));
    }
    found
}

/// Reports a run that has changed nothing. `offers` follow the decision's own steps.
pub(super) fn of_preview(
    case: Case<'_>,
    (plan, checks): (&RecoveryPlan, Checks),
    decision: &Decision,
    offers: &[Step],
) -> Outcome {
    let Case { request, facts, .. } = case;
    let is_dry_run = request.mode == Mode::DryRun;
    let source = shown_source(case, plan, &checks);
    let mut has_doubts = checks.omissions.need_attention();

    let mut report = diagnosis_report(case, &checks.omissions);
    if let Some(source) = source {
        report.found.push(describe_restore_source(facts, source, &checks.omissions));
        report.source = Some(source.to_report(facts));
    }
    if let Some(checked) = &checks.source
        && let Some(warning) = &checked.accounts_warning
    {
        report.found.push(format!("Its {warning}"));
        has_doubts = true;
    }
    if matches!(plan.task, RecoveryTask::Restore(_)) {
        report.points = facts.backups.offered_recovery_points();
        report.survivors = describe_local_databases(facts);
    }
    if is_dry_run && facts.is_automated() {
        report.plan = describe_stages(request, facts, plan);
    }

    let steps = to_instructions(case, decision.steps());
    if decision.replaces_request() {
        report.instead = to_alternative(&steps);
    } else if !facts.is_automated() {
        for step in steps.iter().filter(|step| step.host.is_some()) {
            report.next.extend_from_slice(&step.commands);
        }
    }
    report.instructions = [steps, to_instructions(case, offers)].concat();

    let mut is_fix_enough = false;
    if let Decision::FixCause { cause, steps, is_enough, .. } = decision {
        report.cause = Some(describe_cause(cause, to_instructions(case, steps)));
        is_fix_enough = *is_enough;
    }

    let mut sections = summary::preview_sections(case, decision);
    if !offers.is_empty() {
        sections.push(summary::section(facts, None, offers));
    }
    let restored = if decision.replaces_request() && !request.force { None } else { source };
    // The findings describe this host's own database, which is the first survivor.
    let own_databases = usize::from(facts.database.is_some());
    let briefing = Briefing {
        headline: summary::headline(case),
        other_databases: report.survivors.iter().skip(own_databases).cloned().collect(),
        risk: summary::describe_risk(facts, restored, &checks.omissions),
        sections,
    };

    let mut outcome = Outcome {
        report,
        briefing,
        code: decision.exit_code(has_doubts),
        is_executed: false,
        is_fix_enough,
        undo_command: None,
        failure: None,
        warning: None,
    };
    if is_dry_run {
        outcome.failure = checks.failure;
    } else {
        outcome.warning = checks.failure.as_ref().map(failure_warning);
    }
    outcome
}

/// Reports an execution. `choices` are the options if the cluster that was restored still runs, and
/// `reinstall` installs the agent, which saves a snapshot and so comes last.
pub(super) fn of_execution(
    case: Case<'_>,
    outcomes: Outcomes,
    mut choices: Vec<Step>,
    reinstall: Option<Step>,
) -> Outcome {
    let Case { request, facts, .. } = case;
    let Outcomes { steps, mut follow_ups, is_running, source, omissions, can_undo } = outcomes;
    if let Some(step) = repetition_step(case) {
        follow_ups.push(FollowUp::Offered(step));
    }
    if let Some(step) = reinstall {
        follow_ups.push(FollowUp::Offered(step));
    }
    if choices.is_empty() && facts.is_archive_advancing {
        choices.push(Step::text(OLD_CLUSTER_RUNS));
    }

    let mut next: Vec<_> =
        follow_ups.iter().filter_map(|follow_up| to_line(case, follow_up)).collect();
    if !next.is_empty()
        && let Some(finding) = choices.first()
    {
        next.insert(0, format!("{} {REPLACEMENT_CONDITION}", finding.why));
    }
    let remaining: Vec<_> = follow_ups.iter().map(FollowUp::to_step).collect();
    let mut to_type = choices.clone();
    to_type.extend(remaining.iter().filter(|step| !step.commands.is_empty()).cloned());

    let mut briefing = Briefing { headline: summary::headline(case), ..Briefing::default() };
    if let Some(source) = &source {
        briefing.risk = summary::describe_result(facts, source);
    }
    if !choices.is_empty() {
        briefing.sections.push(summary::section(facts, None, &choices));
    }
    if !remaining.is_empty() {
        let introduction = if !is_running {
            None
        } else if choices.is_empty() {
            Some("Remaining steps, most urgent first:".to_owned())
        } else {
            Some(format!("{REPLACEMENT_CONDITION}:"))
        };
        briefing.sections.push(summary::section(facts, introduction, &remaining));
    }

    let code = with_warnings(ExitCode::Done, is_running && !next.is_empty());
    let report = RecoverReport {
        source: source.map(|source| source.to_report(facts)),
        steps,
        running: is_running,
        next,
        instructions: to_instructions(case, &to_type),
        ..diagnosis_report(case, &omissions)
    };
    let undo_command = if can_undo { Some(request.follow_up(Action::Undo).render()) } else { None };
    Outcome {
        report,
        briefing,
        code,
        is_executed: true,
        is_fix_enough: false,
        undo_command,
        failure: None,
        warning: None,
    }
}

/// Returns the entry in the report's `next`, unless the recovery is complete without it.
fn to_line(case: Case<'_>, follow_up: &FollowUp) -> Option<String> {
    match follow_up {
        FollowUp::Task(task) => Some(task.clone()),
        FollowUp::Required(step) => {
            let host = step.to_instruction(&case.facts.member_name).host;
            let place = host.as_deref().unwrap_or("the host to restore");
            Some(format!("on {place}: {}", step.commands.join(" && ")))
        }
        FollowUp::Offered(_) => None,
    }
}

/// Returns the parts of the report that every run has.
fn diagnosis_report(case: Case<'_>, omissions: &Omissions) -> RecoverReport {
    let Case { facts, assessment, .. } = case;
    let mut found = list_findings(case);
    found.extend(omissions.describe());

    RecoverReport {
        host: facts.member_name.clone(),
        situation: assessment.problem.code().to_owned(),
        found,
        members: findings::member_reports(facts),
        unevaluated: omissions.unevaluated(),
        abandoned_recovery: facts.abandoned_journal().map(|journal| journal.began_at),
        ..RecoverReport::default()
    }
}

/// Returns the source that a preview names. A source that etcdr has chosen is left out if a restore
/// is not the next step.
fn shown_source<'a>(
    Case { request, .. }: Case<'_>,
    plan: &'a RecoveryPlan,
    checks: &'a Checks,
) -> Option<&'a RestoreSource> {
    if request.action == Action::Recover && !plan.needs_checks(request) {
        return None;
    }
    let checked = checks.source.as_ref().map(|checked| &checked.source);
    plan.task.sources().first().or(checked)
}

fn describe_cause(Cause { fault, start }: &Cause, steps: Vec<RecoverInstruction>) -> RecoverCause {
    let mut summary = fault.describe();
    if *fault != Fault::Held
        && let Some(objection) = start.describe_objection()
    {
        summary += &format!(". Do not bring this member back as it is: {objection}");
    }
    RecoverCause { code: fault.code().to_owned(), summary, start: start.code().to_owned(), steps }
}

fn failure_warning(error: &Error) -> Notice {
    let text = message![format!("the recovery would fail: {error}. "), error.diagnosis().next];
    NoticeKind::RecoverPreflightFailed.with(text)
}

/// Returns the step that brings back the original data, if the request repeats a restore.
fn repetition_step(Case { request, facts, .. }: Case<'_>) -> Option<Step> {
    let original = LocalDatabase { path: facts.original_database.clone()?, ..Default::default() };
    let restore = request.follow_up(Action::RestoreDirectory(original.directory().to_owned()));
    let why = "This restore was done before, and --undo reverts only its last run. To bring back \
               the data from before the first run:";
    Some(Step::recover(Place::ThisHost, why, restore.forced(true)))
}

pub(super) fn to_instructions(case: Case<'_>, steps: &[Step]) -> Vec<RecoverInstruction> {
    steps.iter().map(|step| step.to_instruction(&case.facts.member_name)).collect()
}

/// Returns the first of the instructions that has a command, as the alternative to the request.
pub(super) fn to_alternative(instructions: &[RecoverInstruction]) -> Option<Instead> {
    let first = instructions.iter().find(|step| !step.commands.is_empty())?;
    Some(Instead { why: first.why.clone(), command: first.commands.join(" && ") })
}
