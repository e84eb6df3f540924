//! Computes the verdict, exit code and summary of a scenario.

use std::path::PathBuf;

use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    DrillCheck, DrillOutcome, DrillRun, DrillScenario, DrillVerdict, DrilledSnapshot,
};
use etcdr_schemas::{ExitCode, Message, Notice};

use super::abort::ScenarioAbort;
use super::checklist::DrillCheckResults;
use super::runner::ScenarioObservations;
use super::steps::{self, StageTimer};

/// The raw results of a scenario, before the verdict is computed.
#[derive(Debug)]
pub(super) struct RawScenarioResults {
    pub(super) scenario: DrillScenario,
    pub(super) member_count: u32,
    pub(super) timer: StageTimer,
    pub(super) checks: DrillCheckResults,
    pub(super) observations: ScenarioObservations,
    /// The reason why the scenario ended early, if it did.
    pub(super) abort: Option<ScenarioAbort>,
    /// The path of the sandbox, if it was kept.
    pub(super) kept_sandbox: Option<PathBuf>,
}

/// The evaluated result of a scenario.
pub(super) struct ScenarioOutcome {
    pub(super) run_report: DrillRun,
    pub(super) exit_code: ExitCode,
    /// Advice on what to do next, if any action is needed.
    pub(super) advice: Option<Message>,
    pub(super) warnings: Vec<Notice>,
    pub(super) kept_sandbox: Option<PathBuf>,
}

impl RawScenarioResults {
    /// Creates an empty record and starts its timer.
    pub(super) fn new(scenario: DrillScenario, member_count: u32) -> Self {
        Self {
            scenario,
            member_count,
            timer: StageTimer::new(),
            checks: DrillCheckResults::default(),
            observations: ScenarioObservations::default(),
            abort: None,
            kept_sandbox: None,
        }
    }

    /// Computes the verdict and builds the scenario's report.
    pub(super) fn evaluate(mut self) -> ScenarioOutcome {
        if let Some(abort) = &self.abort {
            self.checks.record_abort(abort);
        }

        // A failed check makes the backup bad, even if the scenario was aborted later.
        let verdict = match (self.checks.verdict(), &self.abort) {
            (DrillVerdict::BackupBad, _) => DrillVerdict::BackupBad,
            (_, Some(abort)) => abort.verdict(),
            (verdict, None) => verdict,
        };

        let steps = self.timer.report();
        let rto_seconds = steps::recovery_seconds(&steps);
        let checks = self.checks.into_checks();
        let run = DrillRun {
            scenario: self.scenario,
            verdict,
            summary: summarize_verdict(
                verdict,
                self.observations.snapshot.as_ref(),
                &checks,
                rto_seconds,
            ),
            snapshot: self.observations.snapshot,
            etcd_version: self.observations.etcd_version,
            members: self.member_count,
            checks,
            steps,
            rto_seconds,
            rpo: self.observations.rpo,
            commands: self.observations.recovery_commands,
        };

        let code = match verdict {
            DrillVerdict::Proven => ExitCode::Done,
            DrillVerdict::ProvenWithWarnings => ExitCode::Warnings,
            DrillVerdict::BackupBad => ExitCode::Damaged,
            DrillVerdict::NotCarriedOut => {
                self.abort.as_ref().map_or(ExitCode::Failed, |abort| abort.exit_code)
            }
        };
        let advice = match (&self.abort, verdict) {
            (Some(abort), _) => Some(abort.advice.clone()).filter(|advice| !advice.is_empty()),
            (None, DrillVerdict::BackupBad) => Some(ScenarioAbort::bad_backup("", "", "").advice),
            (None, _) => None,
        };
        ScenarioOutcome {
            run_report: run,
            exit_code: code,
            advice,
            warnings: self.observations.warnings,
            kept_sandbox: self.kept_sandbox,
        }
    }
}

/// Summarizes the verdict in one line. The summary of an inconclusive drill must not read like a
/// verdict on the backup.
fn summarize_verdict(
    verdict: DrillVerdict,
    snapshot: Option<&DrilledSnapshot>,
    checks: &[DrillCheck],
    rto: Option<f64>,
) -> String {
    let describe_first = |outcome| {
        let check = checks.iter().find(|check| check.outcome == outcome);
        check.map_or_else(String::new, |check| {
            let found = check.found.lines().next().unwrap_or_default();
            format!("{}: {found} (expected {})", check.name, check.expected)
        })
    };
    let subject = snapshot.map_or("no snapshot".to_owned(), |snapshot| {
        if let Some(file) = &snapshot.file {
            return format!("file {file:.300}");
        }
        match (&snapshot.point, snapshot.taken_at) {
            (Some(point), _) => format!("recovery point {point}"),
            (None, Some(taken)) => {
                format!("snapshot from {}", taken.format("%Y-%m-%d %H:%M UTC"))
            }
            (None, None) => format!("snapshot {}", snapshot.id),
        }
    });

    let passed = checks.iter().filter(|check| check.outcome == DrillOutcome::Passed).count();
    let recovery_time = rto.map_or_else(String::new, |rto| format!(", recovery time {rto:.1} s"));
    match verdict {
        // Some scenarios pass without starting etcd, and so have no recovery time.
        DrillVerdict::Proven if rto.is_none() => {
            checks.last().map_or_else(String::new, |check| format!("passed: {}", check.expected))
        }
        DrillVerdict::Proven => {
            format!(
                "restore verified: {subject}, {} passed{recovery_time}",
                counted(passed, "check")
            )
        }
        DrillVerdict::ProvenWithWarnings => {
            format!(
                "restore verified with warnings: {subject}{recovery_time}; {}",
                describe_first(DrillOutcome::Warning)
            )
        }
        DrillVerdict::BackupBad => {
            format!("bad backup: {subject}; {}", describe_first(DrillOutcome::Failed))
        }
        DrillVerdict::NotCarriedOut => {
            let reason = checks.last().map_or_else(String::new, |check| {
                let found = check.found.lines().next().unwrap_or_default();
                format!("{}: {found} (expected {})", check.name, check.expected)
            });
            format!("inconclusive (the backup was not verified): {reason}")
        }
    }
}
