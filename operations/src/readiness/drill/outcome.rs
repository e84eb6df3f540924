//! What a drill comes to, for reports and for people.

use std::path::PathBuf;

use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    DrillCheck, DrillOutcome, DrillRun, DrillScenario, DrillVerdict, DrilledSnapshot,
};
use etcdr_schemas::{ExitCode, Message, Notice};

use super::abort::Abort;
use super::checklist::Checklist;
use super::rehearsal::Observations;
use super::steps::{self, Steps};

/// One scenario that is over.
#[derive(Debug)]
pub(super) struct Ended {
    pub(super) scenario: DrillScenario,
    pub(super) members: u32,
    pub(super) steps: Steps,
    pub(super) checks: Checklist,
    pub(super) seen: Observations,
    /// Why it ended before its last check.
    pub(super) abort: Option<Abort>,
    /// Its sandbox, where that was to stay.
    pub(super) kept: Option<PathBuf>,
}

/// What a scenario comes to.
pub(super) struct Judged {
    pub(super) run: DrillRun,
    pub(super) code: ExitCode,
    pub(super) next: Option<Message>,
    pub(super) warnings: Vec<Notice>,
    pub(super) kept: Option<PathBuf>,
}

impl Ended {
    /// One that begins.
    pub(super) fn new(scenario: DrillScenario, members: u32) -> Self {
        Self {
            scenario,
            members,
            steps: Steps::begin(),
            checks: Checklist::default(),
            seen: Observations::default(),
            abort: None,
            kept: None,
        }
    }

    pub(super) fn judge(mut self) -> Judged {
        if let Some(abort) = &self.abort {
            self.checks.abort(abort);
        }
        // A difference that was found counts, whatever came after it.
        let verdict = match (self.checks.verdict(), &self.abort) {
            (DrillVerdict::BackupBad, _) => DrillVerdict::BackupBad,
            (_, Some(abort)) => abort.verdict(),
            (found, None) => found,
        };
        let steps = self.steps.report();
        let rto_seconds = steps::rto(&steps);
        let checks = self.checks.into_checks();
        let run = DrillRun {
            scenario: self.scenario,
            verdict,
            summary: summary(verdict, self.seen.snapshot.as_ref(), &checks, rto_seconds),
            snapshot: self.seen.snapshot,
            etcd_version: self.seen.etcd_version,
            members: self.members,
            checks,
            steps,
            rto_seconds,
            rpo: self.seen.rpo,
            commands: self.seen.commands,
        };
        let code = match verdict {
            DrillVerdict::Proven => ExitCode::Done,
            DrillVerdict::ProvenWithWarnings => ExitCode::Warnings,
            DrillVerdict::BackupBad => ExitCode::Damaged,
            DrillVerdict::NotCarriedOut => self.abort.as_ref().map_or(ExitCode::Failed, |h| h.code),
        };
        let next = match (&self.abort, verdict) {
            (Some(abort), _) => Some(abort.next.clone()).filter(|next| !next.is_empty()),
            (None, DrillVerdict::BackupBad) => Some(Abort::backup("", "", "").next),
            (None, _) => None,
        };
        Judged { run, code, next, warnings: self.seen.warnings, kept: self.kept }
    }
}

/// The verdict in one sentence. That a drill could not be carried out never sounds like a verdict
/// on the backup.
fn summary(
    verdict: DrillVerdict,
    snapshot: Option<&DrilledSnapshot>,
    checks: &[DrillCheck],
    rto: Option<f64>,
) -> String {
    let first = |outcome| {
        let check = checks.iter().find(|check| check.outcome == outcome);
        check.map_or_else(String::new, |check| {
            let found = check.found.lines().next().unwrap_or_default();
            format!("{}: {found} (expected {})", check.name, check.expected)
        })
    };
    let of = snapshot.map_or("no snapshot".to_owned(), |snapshot| {
        if let Some(file) = &snapshot.file {
            return format!("file {file:.300}");
        }
        match (&snapshot.moment, snapshot.taken_at) {
            (Some(moment), _) => format!("recovery point {moment}"),
            (None, Some(taken)) => {
                format!("snapshot from {}", taken.format("%Y-%m-%d %H:%M UTC"))
            }
            (None, None) => format!("snapshot {}", snapshot.id),
        }
    });
    let passed = checks.iter().filter(|check| check.outcome == DrillOutcome::Passed).count();
    let back = rto.map_or_else(String::new, |rto| format!(", recovery time {rto:.1} s"));
    match verdict {
        // A scenario that must end before anything is restored.
        DrillVerdict::Proven if rto.is_none() => {
            checks.last().map_or_else(String::new, |check| format!("passed: {}", check.expected))
        }
        DrillVerdict::Proven => {
            format!("restore verified: {of}, {} passed{back}", counted(passed, "check"))
        }
        DrillVerdict::ProvenWithWarnings => {
            format!("restore verified with warnings: {of}{back}; {}", first(DrillOutcome::Warning))
        }
        DrillVerdict::BackupBad => {
            format!("bad backup: {of}; {}", first(DrillOutcome::Failed))
        }
        DrillVerdict::NotCarriedOut => {
            let why = checks.last().map_or_else(String::new, |check| {
                let found = check.found.lines().next().unwrap_or_default();
                format!("{}: {found} (expected {})", check.name, check.expected)
            });
            format!("inconclusive (no verdict on the backup): {why}")
        }
    }
}
