//! Renders a decision, or the outcomes of its execution, as the report. Nothing else writes to it.

pub(super) mod findings;
pub(super) mod reinstall;

use etcdr_schemas::report::{Instead, RecoverCause, RecoverInstruction, RecoverReport};
use etcdr_schemas::{Diagnose as _, ExitCode, Notice, NoticeKind, message};

use self::findings::{describe_facts, describe_local_databases, describe_restore_source};
use super::assessment::Cause;
use super::assessment::faults::Fault;
use super::decision::{Case, Decision};
use super::host::local::LocalDatabase;
use super::omissions::Omissions;
use super::outcomes::{FollowUp, Outcomes};
use super::plan::stages::describe_stages;
use super::plan::{RecoveryPlan, RecoveryTask, RestoreSource};
use super::preflight::Checks;
use super::request::{Action, Mode};
use super::step::{Place, Step};
use super::verdict::to_verdict;
use super::{Conclusion, Outcome};
use crate::Error;
use crate::exit_code::with_warnings;

/// Returns the findings that do not depend on the plan.
pub(super) fn list_findings(case: Case<'_>) -> Vec<String> {
    let mut found = describe_facts(case.facts);
    found.extend(repetition_step(case).map(|it| format!("{} {}", it.why, it.commands.concat())));
    found
}

/// Reports a run that has changed nothing. `offers` follow the decision's own steps.
pub(super) fn of_preview(
    case: Case<'_>,
    (plan, checks): (&RecoveryPlan, Checks),
    decision: &Decision,
    offers: &[Step],
) -> Conclusion {
    let Case { request, facts, .. } = case;
    let is_dry_run = request.mode == Mode::DryRun;
    let source = shown_source(case, plan, &checks);
    let accounts_warning = checks.source.as_ref().and_then(|it| it.accounts_warning.as_ref());

    let mut found = list_findings(case);
    found.extend(checks.omissions.describe());
    found.extend(source.map(|it| describe_restore_source(facts, it, &checks.omissions)));
    found.extend(accounts_warning.map(|text| format!("Its {text}")));

    let steps = to_instructions(case, decision.steps());
    let is_restore = matches!(plan.task, RecoveryTask::Restore(_));
    let is_manual = !facts.is_automated() && !decision.replaces_request();
    let own_steps = steps.iter().filter(|step| is_manual && step.host.is_some());
    let lists_stages = is_dry_run && facts.is_automated();
    let report = RecoverReport {
        found,
        instead: to_alternative(&steps).filter(|_| decision.replaces_request()),
        moments: if is_restore { facts.backups.offered_recovery_points() } else { Vec::new() },
        survivors: if is_restore { describe_local_databases(facts) } else { Vec::new() },
        source: source.map(|source| source.to_report(facts)),
        plan: if lists_stages { describe_stages(request, facts, plan) } else { Vec::new() },
        next: own_steps.flat_map(|step| step.commands.clone()).collect(),
        instructions: [steps.clone(), to_instructions(case, offers)].concat(),
        ..diagnosis_report(case)
    };

    let code = decision.exit_code(checks.omissions.need_attention() || accounts_warning.is_some());
    let Checks { mut failure, omissions, .. } = checks;
    let warning = failure.take_if(|_| !is_dry_run).map(|error| failure_warning(&error));
    let outcome =
        Outcome { report, code, is_executed: false, undo_command: None, failure, warning };
    let conclusion = conclude(case, outcome, &omissions);
    let Decision::FixCause { cause, steps, is_enough, .. } = decision else { return conclusion };
    let cause = Some(describe_cause(cause, to_instructions(case, steps)));
    Conclusion { cause, is_fix_enough: *is_enough, ..conclusion }
}

/// Reports an execution. `offers` follow what its stages have left to the operator.
pub(super) fn of_execution(case: Case<'_>, outcomes: Outcomes, offers: &[Step]) -> Conclusion {
    let Case { request, facts, .. } = case;
    let Outcomes { steps, follow_ups, is_running, source, omissions, can_undo } = outcomes;

    let (mut next, mut to_type) = (Vec::new(), Vec::new());
    for follow_up in follow_ups {
        match follow_up {
            FollowUp::Task(task) => next.push(task),
            FollowUp::Required(step) => {
                let host = step.to_instruction(&facts.member_name).host;
                let place = host.as_deref().unwrap_or("the host to restore");
                next.push(format!("on {place}: {}", step.commands.join(" && ")));
                to_type.push(step);
            }
            FollowUp::Offered(step) => to_type.push(step),
        }
    }
    to_type.extend(repetition_step(case).into_iter().chain(offers.iter().cloned()));

    let code = with_warnings(ExitCode::Done, is_running && !next.is_empty());
    let report = RecoverReport {
        found: list_findings(case).into_iter().chain(omissions.describe()).collect(),
        source: source.map(|source| source.to_report(facts)),
        steps,
        running: is_running,
        next,
        instructions: to_instructions(case, &to_type),
        ..diagnosis_report(case)
    };
    let undo_command = can_undo.then(|| request.follow_up(Action::Undo).render());
    let outcome =
        Outcome { report, code, is_executed: true, undo_command, failure: None, warning: None };
    conclude(case, outcome, &omissions)
}

/// Returns the parts of the report that every run has.
fn diagnosis_report(Case { facts, assessment, .. }: Case<'_>) -> RecoverReport {
    RecoverReport {
        host: facts.member_name.clone(),
        situation: to_verdict(assessment.problem).code().to_owned(),
        members: findings::member_reports(facts),
        ..RecoverReport::default()
    }
}

fn conclude(case: Case<'_>, outcome: Outcome, omissions: &Omissions) -> Conclusion {
    Conclusion {
        outcome,
        verdict: to_verdict(case.assessment.problem),
        cause: None,
        is_fix_enough: false,
        unevaluated: omissions.unevaluated(),
        abandoned_recovery: case.facts.abandoned_journal().map(|journal| journal.began_at),
    }
}

/// Returns the source that a preview names. A source that etcdr has chosen is left out if a restore
/// is not the next step.
fn shown_source<'a>(
    Case { request, .. }: Case<'_>,
    plan: &'a RecoveryPlan,
    checks: &'a Checks,
) -> Option<&'a RestoreSource> {
    let is_shown = plan.needs_checks(request) || request.action != Action::Recover;
    let checked = checks.source.as_ref().map(|checked| &checked.source);
    plan.task.sources().first().or(checked).filter(|_| is_shown)
}

fn describe_cause(Cause { fault, start }: &Cause, steps: Vec<RecoverInstruction>) -> RecoverCause {
    let mut report = RecoverCause::default();
    report.code = fault.code().to_owned();
    report.start = start.code().to_owned();
    report.summary = fault.describe();
    if let Some(objection) = start.describe_objection().filter(|_| *fault != Fault::Held) {
        report.summary += &format!(". Do not bring this member back as it is: {objection}");
    }
    report.steps = steps;
    report
}

fn failure_warning(error: &Error) -> Notice {
    let text = message![format!("the recovery would fail: {error}. "), error.diagnosis().advice()];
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
