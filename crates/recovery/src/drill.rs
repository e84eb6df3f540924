//! Tests a recovery: restores a snapshot into a sandbox, starts etcd on it, and compares the
//! running cluster with the backup.
//!
//! ```text
//! run ─▶ scenario ─▶ restore ─▶ boot ─▶ checks ─▶ teardown ─▶ DrillReport
//! ```
//! The restore uses the same code as `etcdr restore`. The members open no TCP ports: they listen on
//! Unix sockets in a directory that only the current user can access. They exit with this process,
//! even if it is killed. The only request to the live cluster is for its status.
//!
//! A backup is reported as bad only if the data is at fault: it is corrupt, it differs from what
//! was saved, or etcd starts on an empty data directory but not on the restored one. Any other
//! failure makes the drill inconclusive. Only `abort` makes this distinction.
//!
//! The modules, in reading order:
//!
//! - [`request`] defines the options. `sandbox` and `estimate` prepare and check the host.
//! - `scenario` runs one scenario, with its state in `runner`. Its three steps are `restoration`,
//!   `boot` and `checks`, and `outcome` computes the verdict.
//! - `point_in_time` restores a point in time, and `external` restores an external snapshot.
//! - `member_loss` and `disasters` contain the other scenarios.
//! - [`defects`] and `injection` inject defects to show that the checks can fail.
//! - [`open`] uses the sandbox to serve a recovery point, without running any checks.

mod abort;
mod boot;
mod checklist;
mod checks;
pub mod defects;
mod disasters;
mod estimate;
mod expected;
mod external;
mod injection;
mod member_loss;
pub mod names;
mod needed_files;
pub mod open;
mod outcome;
mod point_in_time;
pub mod request;
mod restoration;
mod reuse;
mod runner;
mod sandbox;
mod scenario;
mod source_check;
mod steps;

use std::path::PathBuf;
use std::time::Duration;

use defects::DefectFacts;
use etcdr_backup::lookup::files::FileRepository;
use etcdr_schemas::report::{
    DefectOutcome, DrillCheck, DrillOutcome, DrillReport, DrillRun, DrillVerdict, PlantedDefect,
};
use etcdr_schemas::{DrillId, ExitCode, Message, Notice};
use etcdr_setup::settings::Settings;
use outcome::ScenarioOutcome;
pub use request::{Caller, Choice, DrillRequest, EtcdChoice, ExpectedPrefix, Limits, Probes};
pub use sandbox::clean;
use scenario::DrillContext;

use crate::Error;

/// The time that an interrupted drill has to stop its members and remove its sandbox.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// The result of a finished drill, whatever its verdict.
#[derive(Debug, Clone)]
pub struct DrillResult {
    /// The report to store and display.
    pub report: DrillReport,
    /// The exit code that corresponds to the verdict.
    pub code: ExitCode,
    /// Advice on what to do next, or `None` if no action is needed.
    pub next: Option<Message>,
    /// The warnings and notes.
    pub notices: Vec<Notice>,
    /// The paths of the sandboxes that were kept because of [`DrillRequest::keep`].
    pub kept: Vec<PathBuf>,
}

/// Runs the scenarios of `request` in order.
///
/// No process is left running afterward, and no file remains unless [`DrillRequest::keep`] is set.
///
/// # Errors
/// Fails if the repository cannot be opened, so that no report is possible, or if the drill is
/// interrupted.
pub async fn run(
    settings: &Settings,
    request: &DrillRequest,
    caller: &Caller,
) -> Result<DrillResult, Error> {
    let mut stop_signal = caller.stop.request_grace_period(TEARDOWN_TIMEOUT);

    let mut files = None;
    let mut request = request.clone();
    if settings.config.repository.has_files() {
        external::reject_unsupported_options(&request).map_err(drill_not_started_error)?;
        let listed = files.insert(
            FileRepository::open(settings, (caller.clock)())
                .await
                .map_err(drill_not_started_error)?,
        );
        request.cluster =
            listed.cluster(&request.cluster).await.map_err(drill_not_started_error)?;
    }
    let files = files.as_ref();
    let request = &request;

    let repository = settings.open_reports_or_empty().await.map_err(drill_not_started_error)?;
    let started_at = (caller.clock)();
    // Sandboxes of killed drills use disk space and memory that this drill may need.
    for path in clean(&request.sandbox, false).await {
        tracing::info!(path = %path.display(), "removed the sandbox of an aborted drill");
    }

    let drill = DrillId::generate(
        started_at,
        caller.nonce.to_le_bytes().first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes)),
    );
    let context = DrillContext {
        settings,
        request,
        caller,
        repository: &repository,
        external_snapshots: files,
    };
    let mut outcomes = Vec::new();
    for (number, scenario) in (1..).zip(&request.scenarios) {
        let name = format!("{drill}-{number}");
        let record = tokio::select! {
                    record = scenario::run(context, *scenario, &name) => record,
        _ = stop_signal.wait_for(|should_stop| *should_stop) => return Err(Error::DrillInterrupted),
                };
        outcomes.push(record.evaluate());
    }

    let report = DrillReport {
        drill,
        repository_id: repository.id().to_owned(),
        cluster: request.cluster.clone(),
        verdict: DrillVerdict::Proven,
        summary: String::new(),
        started_at,
        ended_at: (caller.clock)(),
        tool_version: caller.tool_version.clone(),
        by: caller.by.clone(),
        notified: None,
        scenarios: Vec::new(),
    };
    Ok(combine_scenario_outcomes(report, outcomes))
}

/// Combines the outcomes of all scenarios. The worst one determines the verdict, summary and exit
/// code.
fn combine_scenario_outcomes(
    mut report: DrillReport,
    outcomes: Vec<ScenarioOutcome>,
) -> DrillResult {
    let mut drilled = DrillResult {
        report: report.clone(),
        code: ExitCode::Done,
        next: None,
        notices: Vec::new(),
        kept: Vec::new(),
    };

    for outcome in outcomes {
        let is_worst = outcome.run_report.verdict > report.verdict || report.scenarios.is_empty();
        if is_worst {
            report.verdict = outcome.run_report.verdict;
            report.summary = format!("{}: {}", report.cluster, outcome.run_report.summary);
            drilled.code = outcome.exit_code;
            drilled.next = outcome.advice;
        }
        drilled.notices.extend(outcome.warnings);
        drilled.kept.extend(outcome.kept_sandbox);
        report.scenarios.push(outcome.run_report);
    }

    DrillResult { report, ..drilled }
}

/// Runs a drill with one injected defect, and reports whether the intended check detected it.
///
/// This is the drill's self-test. The report of the drill is not stored.
///
/// # Errors
/// Fails in the same cases as [`run`].
pub async fn inject_defect(
    settings: &Settings,
    request: &DrillRequest,
    caller: &Caller,
    facts: &DefectFacts,
) -> Result<PlantedDefect, Error> {
    let request = DrillRequest {
        defect: Some(facts.defect),
        scenarios: vec![facts.scenario],
        kubernetes: request.kubernetes || facts.check == names::KUBERNETES,
        fallback: false,
        keep: false,
        ..request.clone()
    };
    let drilled = run(settings, &request, caller).await?;
    let verdict = drilled.report.verdict;
    let detection = drilled
        .report
        .scenarios
        .into_iter()
        .next()
        .map(|run| evaluate_defect_detection(run, facts));
    let (outcome, observed) = detection.unwrap_or((DefectOutcome::Missed, String::new()));

    Ok(PlantedDefect {
        name: facts.name.to_owned(),
        what: facts.what.to_owned(),
        check: facts.check.to_owned(),
        outcome,
        said: observed,
        verdict,
    })
}

/// Determines whether a scenario detected the injected defect, and returns the observed text too.
///
/// A defect counts as detected only if the intended check reported it and the verdict is the
/// expected one.
fn evaluate_defect_detection(run: DrillRun, facts: &DefectFacts) -> (DefectOutcome, String) {
    let is_inconclusive = run.verdict == DrillVerdict::NotCarriedOut;
    let has_expected_verdict = run.verdict == facts.verdict;
    let last = run.checks.last().cloned();
    // Use the first intended check that did not pass, or else the first one that passed.
    let mut intended_checks: Vec<DrillCheck> =
        run.checks.into_iter().filter(|check| check.name == facts.check).collect();
    intended_checks.sort_by_key(|check| check.outcome == DrillOutcome::Passed);

    let Some(check) = intended_checks.into_iter().next() else {
        let last_check =
            last.map_or_else(String::new, |last| format!("{}: {}", last.name, last.found));
        // An inconclusive drill ended before the intended check, for an unrelated reason.
        let outcome =
            if is_inconclusive { DefectOutcome::NotApplicable } else { DefectOutcome::Missed };
        return (outcome, last_check);
    };

    match check.outcome {
        DrillOutcome::Failed if has_expected_verdict => (DefectOutcome::Found, check.found),
        DrillOutcome::Unchecked if is_inconclusive && has_expected_verdict => {
            (DefectOutcome::Found, check.found)
        }
        // The defect had no effect on this backup.
        DrillOutcome::Unchecked if is_inconclusive => (DefectOutcome::NotApplicable, check.found),
        DrillOutcome::Unchecked => {
            (DefectOutcome::NotApplicable, check.note.unwrap_or(check.found))
        }
        _ => (DefectOutcome::Missed, check.found),
    }
}

/// Wraps an error that prevented the drill from starting.
fn drill_not_started_error(error: impl Into<Error>) -> Error {
    Error::NoDrill(Box::new(error.into()))
}
