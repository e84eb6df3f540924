//! Recovers kubeadm, k3s or an etcd under systemd, and prints the steps for other hosts.
//!
//! ```text
//! probe        reads   the host, the backups and the members  ─▶ Facts
//! assess       pure                                           ─▶ Assessment
//! abandon      WRITES  an overtaken journal, with --yes
//! plan         pure                                           ─▶ Plan
//! begin        WRITES  the lock, and a snapshot for --to now, if the plan is ordered
//! preflight    reads   the source, or the cluster to join     ─▶ Checks
//! decide       pure                                           ─▶ Decision
//! execute      WRITES  if that is the decision                ─▶ Outcomes
//! offer        reads   whether the original cluster runs      ─▶ further steps
//! report       pure                                           ─▶ Outcome
//! the caller   adds    `milliseconds` or `comparison` to the report
//! ```
//! [`run`] is the entry point, and runs these stages from top to bottom. A plan is the task that
//! the request selects. It is *ordered* if the request has [`Mode::Execute`] and the facts raise no
//! objection. Without that mode, a run changes nothing, and reports the commands for each host.
//!
//! # Rules of the stages
//!
//! - Each round of probing returns its own type, which holds the result of the round before.
//! - A run has one problem, and at most one cause. Their matches have no wildcard arms, so a new
//!   one does not compile without its advice.
//! - The plan and the execution share one list of stages. Each printed command for this host passes
//!   the vetoes that it would meet when it runs.
//! - Each stage of the execution returns what it did. Words such as "stopped" and "verified" have
//!   no other source.
//!
//! Five properties, which `tests/README.md` describes, check the pure stages on generated facts.

use etcdr_platform::agent_config;
use etcdr_repository::ReadMemory;
use etcdr_schemas::report::RecoverReport;
use etcdr_schemas::{ExitCode, Notice, NoticeKind};
use etcdr_setup::support::wait::Event;

use crate::Error;
use crate::error::recover::{RecoverError, wrap_error_after_changes};

// Inputs and shared types.
mod briefing;
mod context;
mod host;
mod outcomes;
mod request;
mod step;

// The stages.
mod assessment;
mod confirm;
mod copies;
mod decision;
mod execute;
mod omissions;
mod plan;
mod preflight;
mod probe;
mod report;

#[cfg(test)]
mod tests;

use assessment::assess;
pub use briefing::{Briefing, BriefingSection};
pub use context::{AgentFailure, Context, NewFile, SaveWithAgent};
use decision::{Case, Decision, OLD_CLUSTER_RUNS, Refusal, decide};
use execute::RecoveryRun;
pub use host::local::database_in;
use plan::{RecoveryPlan, RecoveryTask, plan_recovery};
use preflight::{Checks, run_preflight_checks};
pub use probe::backups::skip_unresponsive_primary;
pub use request::{Action, JoinOptions, LeaseChoice, Mode, Request};

/// The result of one run of `etcdr recover`.
#[derive(Debug)]
pub struct Outcome {
    /// The report to show to the operator.
    pub report: RecoverReport,
    /// The same report, arranged for a person.
    pub briefing: Briefing,
    /// The exit code. It does not apply if `failure` is set.
    pub code: ExitCode,
    /// `true` if the plan was executed, and `false` if it was only previewed.
    pub is_executed: bool,
    /// `true` if the steps of the report's cause should end the outage, and no restore was asked
    /// for.
    pub is_fix_enough: bool,
    /// The command that previews undoing the restore, or `None` if there is no restore to undo.
    pub undo_command: Option<String>,
    /// The error from the preflight checks of a dry run. The caller shows it after the report.
    pub failure: Option<Error>,
    /// The error from the preflight checks as a warning, if the run is not a dry run.
    pub warning: Option<Notice>,
}

/// Diagnoses this host, and runs the recovery if the request's mode is [`Mode::Execute`].
///
/// # Errors
/// Returns an error if the host cannot be examined, or if a step of the recovery fails. After a
/// failed step, repeating the request resumes the recovery from the journal.
pub async fn run(request: &Request, context: &Context<'_>) -> Result<Outcome, Error> {
    // The diagnosis, the preflight checks and the restore all read the same backup.
    let settings = context.settings.with_shared_downloads();
    let context = &context.with_settings(&settings);

    let (mut first, has_set_aside) = Box::pin(run_once(request, context)).await?;
    if !has_set_aside {
        return Ok(first);
    }

    // `--restore` has confirmed only the setting aside, so the rest must be undisputed.
    let rest = request.clone().forced(false);
    let (mut second, _) =
        Box::pin(run_once(&rest, context)).await.map_err(wrap_error_after_changes)?;
    if !second.is_executed {
        first.code = ExitCode::NotCovered;
        return Ok(first);
    }
    second.report.steps.splice(..0, first.report.steps);
    Ok(second)
}

/// Runs the pipeline once. Also returns `true` if it has only set another installation aside.
async fn run_once(request: &Request, context: &Context<'_>) -> Result<(Outcome, bool), Error> {
    let mut memory = ReadMemory::default();
    let (facts, recovery) = &Box::pin(probe::gather_facts(request, context, &memory)).await?;
    let assessment = assess(facts);
    let request = &Request {
        manual_stop: facts.manual_control().map(|control| control.stop.clone()),
        ..request.with_proposal(facts.proposal.as_ref().map(|proposal| &proposal.host))
    };
    let case = Case { request, facts, assessment: &assessment };

    let journal = if request.mode == Mode::Execute && facts.proposal.is_none() {
        execute::record_abandonment(context, facts, recovery).await?
    } else {
        None
    };

    let plan = plan_recovery(request, facts, &assessment)?;
    let run = if plan.is_ordered {
        announce(case, context);
        let mut run = RecoveryRun::new(request, context, facts, recovery);
        Box::pin(run.begin(&plan, journal.as_ref())).await?;
        Some(run)
    } else {
        None
    };

    // The probe may have waited for minutes, and what is restored must be the newest data.
    if request.mode == Mode::Execute {
        memory = ReadMemory::default();
    }
    let settings = context.settings.remembering(&memory);
    let checking = &context.with_settings(&settings);
    let (plan, checks) = Box::pin(run_preflight_checks(request, checking, facts, plan)).await;
    drop(memory);

    let outcome = match (decide(case, &plan, &checks), run) {
        (Decision::Execute(stages), Some(run)) => {
            let outcomes = Box::pin(run.run(&plan.task, stages, checks.source, checks.omissions));
            report_execution(case, context, outcomes.await?).await
        }
        (decision, run) => {
            drop(run);
            report_preview(case, context, (&plan, checks), &decision).await?
        }
    };
    let has_set_aside = outcome.is_executed && plan.task == RecoveryTask::SetAside;
    Ok((outcome, has_set_aside))
}

/// Prints the findings and the conditions of an execution, before its first step.
fn announce(case: Case<'_>, context: &Context<'_>) {
    for finding in report::list_findings(case) {
        (context.on_event)(Event::Info(&finding));
    }
    let Case { request, facts, .. } = case;
    let mut condition = "";
    if facts.is_archive_advancing {
        (context.on_event)(Event::Info(OLD_CLUSTER_RUNS));
        condition = "unless this is a rehearsal, ";
    }
    for name in request.give_up.iter().map(|name| facts.label_of(name)) {
        context.report_notice(&NoticeKind::RecoverFenceHost.with(format!(
            "{condition}keep {name} off the network until you can run `etcdr recover` on it. With \
             its old data, that host could serve stale objects or form a second cluster"
        )));
    }
}

async fn report_execution(
    case: Case<'_>,
    context: &Context<'_>,
    outcomes: outcomes::Outcomes,
) -> Outcome {
    let Case { request, facts, .. } = case;
    let choices =
        Box::pin(copies::find_backup_choices(request, context, facts, Some(&outcomes))).await;

    let reinstall = match agent_config::awaiting_installation() {
        Some(restored) if outcomes.is_running => {
            Some(report::reinstall::reinstall_step(&restored, &context.settings.config))
        }
        _ => None,
    };
    report::of_execution(case, outcomes, choices, reinstall)
}

/// Reports a run that has changed nothing. An order that fails its checks ends with their error.
async fn report_preview(
    case: Case<'_>,
    context: &Context<'_>,
    (plan, mut checks): (&RecoveryPlan, Checks),
    decision: &Decision,
) -> Result<Outcome, Error> {
    if let Some(Refusal::NoConsent(missing)) = decision.refusal() {
        return Err(RecoverError::ConsentRequired(missing.clone()).into());
    }
    if plan.is_ordered
        && let Some(error) = checks.failure.take()
    {
        return Err(error);
    }

    let offers =
        Box::pin(copies::find_backup_choices(case.request, context, case.facts, None)).await;
    Ok(report::of_preview(case, (plan, checks), decision, &offers))
}
