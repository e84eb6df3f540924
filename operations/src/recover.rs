//! Recovers kubeadm, k3s or an etcd under systemd, and prints the steps for other hosts.
//!
//! ```text
//! probe ─▶ Facts ─▶ assess ─▶ Assessment ─▶ decide ─▶ Decision ─▶ execute ─▶ Outcomes
//!  I/O    immutable   pure                    pure        │          I/O         │
//!                                                         └──▶ report ◀──────────┘
//! ```
//! A decision is about a plan, which is the task that the request selects. The preflight checks of
//! that plan are the last round of the probe. [`run`] is the entry point. Without
//! [`Mode::Execute`], it changes nothing, and reports the commands to run on each host.

use chrono::{DateTime, Utc};
use etcdr_schemas::report::{RecoverCause, RecoverReport};
use etcdr_schemas::notice::Unevaluated;
use etcdr_schemas::{ExitCode, Notice, NoticeKind};

use crate::error::recover::wrap_error_after_changes;
use crate::platform::agent_config;

pub use crate::Error;
pub use crate::error::recover::RecoverError;
pub use crate::lookup::DATABASE;
pub use crate::platform::SavedFiles;
pub use crate::platform::health::MIN_FREE_BYTES;
pub use crate::support::wait::Event;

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

mod api;
#[cfg(test)]
mod tests;
mod verdict;

pub use api::{Options, Request, run, run_to_conclusion, run_with_diagnosis};
pub use briefing::{Briefing, BriefingSection};
pub use context::{AgentFailure, Context, NewFile, SaveWithAgent};
pub use host::host_control::Recovery;
pub use host::journal::{Journal, Origin, RecoveryPhase};
pub use host::local::{WalReplay, database_in, databases, revision_of};
pub use host::relocation::MoveRecord;
pub use host::static_pods::receipt;
pub use probe::backups::skip_unresponsive_primary;
pub use request::{Action, JoinOptions, LeaseChoice, Mode};
pub use verdict::{Situation, Verdict};

use assessment::{Assessment, assess};
use decision::{Case, Decision, OLD_CLUSTER_RUNS, Refusal, decide};
use execute::RecoveryRun;
use plan::{RecoveryPlan, RecoveryTask, plan_recovery};
use preflight::{Checks, run_preflight_checks};
use request::RecoveryRequest;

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

/// The outcome of a run, with the diagnosis that it rests on.
#[derive(Debug)]
pub struct Conclusion {
    /// The report and the exit code.
    pub outcome: Outcome,
    /// The same report, arranged for a person.
    pub briefing: Briefing,
    /// The diagnosis.
    pub verdict: Verdict,
    /// The reason why this host's etcd does not serve its data, if the run looked for one.
    pub cause: Option<RecoverCause>,
    /// `true` if the steps of `cause` should end the outage, and no restore was asked for.
    pub is_fix_enough: bool,
    /// The data that could not be evaluated and may be newer than the source.
    pub unevaluated: Vec<Unevaluated>,
    /// The start of the interrupted recovery that the cluster has overtaken, if there is one.
    pub abandoned_recovery: Option<DateTime<Utc>>,
}

/// Runs the pipeline, and returns its conclusion with the assessment that this rests on.
async fn run_request(
    request: &RecoveryRequest,
    context: &Context<'_>,
) -> Result<(Conclusion, Assessment), Error> {
    // The diagnosis, the preflight checks and the restore all read the same backup.
    let settings = context.settings.with_shared_downloads();
    let context = &context.with_settings(&settings);

    let (mut first, assessment, has_set_aside) = Box::pin(run_once(request, context)).await?;
    if !has_set_aside {
        return Ok((first, assessment));
    }
    // `--restore` has confirmed only the setting aside, so the rest must be undisputed.
    let rest = request.clone().forced(false);
    let (mut second, ..) =
        Box::pin(run_once(&rest, context)).await.map_err(wrap_error_after_changes)?;
    if !second.outcome.is_executed {
        first.outcome.code = ExitCode::NotCovered;
        return Ok((first, assessment));
    }
    second.outcome.report.steps.splice(..0, first.outcome.report.steps);
    Ok((second, assessment))
}

/// Runs the pipeline once. Also returns `true` if it has only set another installation aside.
async fn run_once(
    request: &RecoveryRequest,
    context: &Context<'_>,
) -> Result<(Conclusion, Assessment, bool), Error> {
    let (facts, recovery) = &Box::pin(probe::gather_facts(request, context)).await?;
    let assessment = assess(facts);
    let request = &RecoveryRequest {
        manual_stop: facts.manual_control().map(|control| control.stop.clone()),
        ..request.with_proposal(facts.proposal.as_ref().map(|it| &it.host))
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
    let (plan, checks) = Box::pin(run_preflight_checks(request, context, facts, plan)).await;

    let conclusion = match (decide(case, &plan, &checks), run) {
        (Decision::Execute(stages), Some(run)) => {
            let outcomes = Box::pin(run.run(&plan.task, stages, checks.source, checks.omissions));
            report_execution(case, context, outcomes.await?).await
        }
        (decision, run) => {
            drop(run);
            report_preview(case, context, (&plan, checks), &decision).await?
        }
    };
    let has_set_aside = conclusion.outcome.is_executed && plan.task == RecoveryTask::SetAside;
    Ok((conclusion, assessment, has_set_aside))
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
) -> Conclusion {
    let Case { request, facts, .. } = case;
    let choices =
        Box::pin(copies::find_backup_choices(request, context, facts, Some(&outcomes))).await;
    let restored = agent_config::awaiting_installation().filter(|_| outcomes.is_running);
    let reinstall =
        restored.map(|it| report::reinstall::reinstall_step(&it, &context.settings.config));
    report::of_execution(case, outcomes, choices, reinstall)
}

/// Reports a run that has changed nothing. An order that fails its checks ends with their error.
async fn report_preview(
    case: Case<'_>,
    context: &Context<'_>,
    (plan, mut checks): (&RecoveryPlan, Checks),
    decision: &Decision,
) -> Result<Conclusion, Error> {
    if let Some(Refusal::NoConsent(missing)) = decision.refusal() {
        return Err(RecoverError::ConsentRequired(missing.clone()).into());
    }
    if let Some(error) = checks.failure.take_if(|_| plan.is_ordered) {
        return Err(error);
    }

    let offers =
        Box::pin(copies::find_backup_choices(case.request, context, case.facts, None)).await;
    Ok(report::of_preview(case, (plan, checks), decision, &offers))
}
