//! Rehearses a disaster: a snapshot is restored into a sandbox, as `restore` does it, real etcd is
//! started on it, and what runs is compared with what was saved.
//!
//! ```text
//! run ─▶ scenario ─▶ restore ─▶ boot ─▶ prove ─▶ everything is torn down ─▶ DrillReport
//! ```
//! The members listen on sockets in a directory that only its user can enter, and on no port. They
//! end with this process, whatever ends it. Of the live cluster nothing is asked but its status.
//!
//! A backup is bad when the data accuse it: damage, a difference, an etcd that serves an empty
//! directory and not the restored one. Whatever else goes wrong means that the drill could not be
//! carried out, and `abort` is the one place that tells the two apart.
//!
//! Modules in reading order: [`request`]; `sandbox` and `estimate`; `scenario`, which works on a
//! `rehearsal` in three steps, `restored`, `boot` and `checks`; `outcome`, which judges.
//! `moment` finds and writes any moment of the archive. `member_loss` and `disasters` are the
//! other scenarios. [`defects`], `plant` and `breaking` are what a drill does to itself to show
//! that its checks can fail. `file` opens what another program has written.
//! [`open`] uses the sandbox to serve a moment, and checks nothing.

mod abort;
mod boot;
mod checklist;
mod checks;
pub mod defects;
mod disasters;
mod estimate;
mod expected;
mod file;
mod member_loss;
mod moment;
pub mod names;
pub mod open;
mod outcome;
mod plant;
mod rehearsal;
pub mod request;
mod restored;
mod reuse;
mod sandbox;
mod scenario;
mod steps;

use std::path::PathBuf;
use std::time::Duration;

use etcdr_schemas::report::{
    DefectOutcome, DrillCheck, DrillOutcome, DrillReport, DrillRun, DrillVerdict, PlantedDefect,
};
use etcdr_schemas::{DrillId, ExitCode, HasNotices as _, Message, MessagePart, Notice};

pub use crate::Error;
use crate::setup::settings::Settings;
use crate::snapshots::files::FileRepository;
use defects::DefectFacts;
use outcome::Judged;
use scenario::Common;

pub use request::{Caller, Choice, DrillRequest, EtcdChoice, ExpectedPrefix, Limits, Probes};
pub use sandbox::clean;

/// How long a drill that is interrupted may take to remove what it made.
const TEAR_DOWN: Duration = Duration::from_secs(20);

/// A drill that is over, whatever came of it.
#[derive(Debug, Clone)]
pub struct Drilled {
    /// What is kept, and shown to people.
    pub report: DrillReport,
    /// How the process ends.
    pub code: ExitCode,
    /// What to do next, where something is to be done.
    pub next: Option<String>,
    /// The parts of `next`; empty if it is plain text.
    pub next_parts: Vec<MessagePart>,
    /// What `restore` would have warned of.
    pub warnings: Vec<String>,
    /// Information that does not affect the verdict.
    pub notes: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
    /// The sandboxes, where they were to stay.
    pub kept: Vec<PathBuf>,
}

/// Carries out all scenarios of a request, one after the other. When it returns, no process and,
/// unless it was to be kept, no file is left.
///
/// # Errors
/// [`Error`] where there is no repository that a report could be of, and when it was interrupted.
pub async fn run(
    settings: &Settings,
    request: &DrillRequest,
    caller: &Caller,
) -> Result<Drilled, Error> {
    let mut ends = caller.stop.wind_up(TEAR_DOWN);
    let (mut files, mut request) = (None, request.clone());
    if settings.config.repository.has_files() {
        file::check_request(&request).map_err(no_drill)?;
        let listed =
            files.insert(FileRepository::open(settings, (caller.clock)()).await.map_err(no_drill)?);
        request.cluster = listed.cluster(&request.cluster).await.map_err(no_drill)?;
    }
    let (files, request) = (files.as_ref(), &request);
    let repository = settings.open_reports_or_empty().await.map_err(no_drill)?;
    let started_at = (caller.clock)();
    // What a killed drill left takes room and memory that this one may need.
    for path in clean(&request.sandbox, false).await {
        tracing::info!(path = %path.display(), "removed the sandbox of an aborted drill");
    }
    let drill = DrillId::new(
        started_at,
        caller.nonce.to_le_bytes().first_chunk().map_or(0, |n| u32::from_le_bytes(*n)),
    );
    let common = Common { settings, request, caller, repository: &repository, files };
    let mut all = Vec::new();
    for (number, scenario) in (1..).zip(&request.scenarios) {
        let name = format!("{drill}-{number}");
        let ended = tokio::select! {
            ended = scenario::carry_out(common, *scenario, &name) => ended,
            _ = ends.wait_for(|ends| *ends) => return Err(Error::DrillInterrupted),
        };
        all.push(ended.judge());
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
    Ok(together(report, all))
}

/// The worst scenario speaks for all of them.
fn together(mut report: DrillReport, all: Vec<Judged>) -> Drilled {
    let mut drilled = Drilled {
        report: report.clone(),
        code: ExitCode::Done,
        next: None,
        next_parts: Vec::new(),
        warnings: Vec::new(),
        notes: Vec::new(),
        notices: Vec::new(),
        kept: Vec::new(),
    };
    for one in all {
        let worse = one.run.verdict > report.verdict || report.scenarios.is_empty();
        if worse {
            report.verdict = one.run.verdict;
            report.summary = format!("{}: {}", report.cluster, one.run.summary);
            let (next, next_parts) = one.next.map(Message::into_fields).unzip();
            drilled.code = one.code;
            drilled.next = next;
            drilled.next_parts = next_parts.unwrap_or_default();
        }
        drilled.add_notices(one.warnings);
        drilled.kept.extend(one.kept);
        report.scenarios.push(one.run);
    }
    Drilled { report, ..drilled }
}

// Why there is no report.

// The drill's own test: each defect is planted in a sandbox, and must be found by the check that
// is meant for it.

/// Plants one defect, and says whether the drill finds it. The report of that drill is kept
/// nowhere.
///
/// # Errors
/// Those of [`run`].
pub async fn plant(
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
    let made = drilled.report.scenarios.into_iter().next().map(|run| judge(run, facts));
    let (outcome, last_check) = made.unwrap_or((DefectOutcome::Missed, String::new()));
    Ok(PlantedDefect {
        name: facts.name.to_owned(),
        what: facts.what.to_owned(),
        check: facts.check.to_owned(),
        outcome,
        said: last_check,
        verdict,
    })
}

/// The check that is meant for the defect must have found it, and the verdict must be the right
/// one.
fn judge(run: DrillRun, facts: &DefectFacts) -> (DefectOutcome, String) {
    let halted = run.verdict == DrillVerdict::NotCarriedOut;
    let as_meant = run.verdict == facts.verdict;
    let last = run.checks.last().cloned();
    // The first of them that is not as expected, else the last.
    let mut of_name: Vec<DrillCheck> =
        run.checks.into_iter().filter(|check| check.name == facts.check).collect();
    of_name.sort_by_key(|check| check.outcome == DrillOutcome::Passed);
    let Some(check) = of_name.into_iter().next() else {
        let last_check =
            last.map_or_else(String::new, |last| format!("{}: {}", last.name, last.found));
        // It came to an end before, and not by this defect.
        let outcome = if halted { DefectOutcome::NotApplicable } else { DefectOutcome::Missed };
        return (outcome, last_check);
    };
    match check.outcome {
        DrillOutcome::Failed if as_meant => (DefectOutcome::Found, check.found),
        DrillOutcome::Unchecked if halted && as_meant => (DefectOutcome::Found, check.found),
        // It was no defect here.
        DrillOutcome::Unchecked if halted => (DefectOutcome::NotApplicable, check.found),
        DrillOutcome::Unchecked => {
            (DefectOutcome::NotApplicable, check.note.unwrap_or(check.found))
        }
        _ => (DefectOutcome::Missed, check.found),
    }
}

fn no_drill(error: Error) -> Error {
    Error::NoDrill(Box::new(error))
}

etcdr_schemas::has_notices!(Drilled { warnings: Warning, notes: Note });
