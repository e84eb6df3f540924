//! Renders a decision, or the outcomes of its execution, as the report. Nothing else writes to it.

pub(super) mod findings;
pub(super) mod reinstall;
mod summary;

use etcdr_schemas::report::{Instead, RecoverCause, RecoverInstruction, RecoverReport};
use etcdr_schemas::{Diagnose as _, ExitCode, Notice, NoticeKind, message};

use self::findings::{describe_facts, describe_local_databases, describe_restore_source};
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
use super::verdict::to_verdict;
use super::{Conclusion, Outcome};
use crate::Error;
use crate::exit_code::with_warnings;

const REPLACEMENT_CONDITION: &str =
    "The remaining steps apply only if this cluster replaces the other one";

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

    let mut sections = summary::preview_sections(case, decision);
    sections.extend((!offers.is_empty()).then(|| summary::section(facts, None, offers)));
    let restored = source.filter(|_| !decision.replaces_request() || request.force);
    let briefing = Briefing {
        headline: summary::headline(case),
        other_databases: report
            .survivors
            .iter()
            .skip(facts.database.iter().len())
            .cloned()
            .collect(),
        risk: summary::describe_risk(facts, restored, &checks.omissions),
        sections,
    };

    let code = decision.exit_code(checks.omissions.need_attention() || accounts_warning.is_some());
    let Checks { mut failure, omissions, .. } = checks;
    let warning = failure.take_if(|_| !is_dry_run).map(|error| failure_warning(&error));
    let outcome =
        Outcome { report, code, is_executed: false, undo_command: None, failure, warning };
    let conclusion = conclude(case, outcome, briefing, &omissions);
    let Decision::FixCause { cause, steps, is_enough, .. } = decision else { return conclusion };
    let cause = Some(describe_cause(cause, to_instructions(case, steps)));
    Conclusion { cause, is_fix_enough: *is_enough, ..conclusion }
}

/// Reports an execution. `choices` are the options if the cluster that was restored still runs, and
/// `reinstall` installs the agent, which saves a snapshot and so comes last.
pub(super) fn of_execution(
    case: Case<'_>,
    outcomes: Outcomes,
    mut choices: Vec<Step>,
    reinstall: Option<Step>,
) -> Conclusion {
    let Case { request, facts, .. } = case;
    let Outcomes { steps, mut follow_ups, is_running, source, omissions, can_undo } = outcomes;
    follow_ups.extend(repetition_step(case).into_iter().chain(reinstall).map(FollowUp::Offered));
    if choices.is_empty() && facts.is_archive_advancing {
        choices.push(Step::text(OLD_CLUSTER_RUNS));
    }

    let mut next: Vec<_> = follow_ups.iter().filter_map(|it| to_line(case, it)).collect();
    if let Some(finding) = choices.first().filter(|_| !next.is_empty()) {
        next.insert(0, format!("{} {REPLACEMENT_CONDITION}", finding.why));
    }
    let remaining: Vec<_> = follow_ups.iter().map(FollowUp::to_step).collect();
    let has_commands = remaining.iter().filter(|step| !step.commands.is_empty());
    let to_type: Vec<_> = choices.iter().chain(has_commands).cloned().collect();

    let introduction = if choices.is_empty() {
        "Remaining steps, most urgent first"
    } else {
        REPLACEMENT_CONDITION
    };
    let introduction = is_running.then(|| format!("{introduction}:"));
    let sections = [
        summary::section(facts, None, &choices),
        summary::section(facts, introduction, &remaining),
    ];
    let briefing = Briefing {
        headline: summary::headline(case),
        risk: source.iter().map(|source| summary::describe_result(facts, source)).collect(),
        sections: sections.into_iter().filter(|it| !it.steps.is_empty()).collect(),
        ..Briefing::default()
    };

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
    conclude(case, outcome, briefing, &omissions)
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
fn diagnosis_report(Case { facts, assessment, .. }: Case<'_>) -> RecoverReport {
    RecoverReport {
        host: facts.member_name.clone(),
        situation: to_verdict(assessment.problem).code().to_owned(),
        members: findings::member_reports(facts),
        ..RecoverReport::default()
    }
}

fn conclude(
    case: Case<'_>,
    outcome: Outcome,
    briefing: Briefing,
    omissions: &Omissions,
) -> Conclusion {
    Conclusion {
        briefing,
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
