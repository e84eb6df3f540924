//! The audit of files that another program has written. They are chosen, paid for, reported and
//! resumed as snapshots are; without manifests, the least that can be checked is their content.

use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Candidate, Proof, Repository, Taken};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    AuditInventory, AuditOutcome, AuditReport, AuditResult, AuditState, FileState, Finding,
    FindingKind, Level, Severity,
};
use etcdr_schemas::{Diagnose, ExitCode, Hidden, NoticeKind, Progress};

use super::checkpoints::Checkpoints;
use super::findings::Findings;
use super::history::{self, History};
use super::walk::{MAX_FINDINGS, Steps};
use super::{AuditRequest, Audited, Budget, Error, Stop, baseline, choose, kinds, timeline};
use crate::Clock;
use crate::snapshots::files::{
    ClusterFiles, Fetcher, FoundFile, FreshnessCheck, MAX_FILES, MAX_OPTIONAL_BYTES, RECENT,
    ReadBudget, target_age,
};
use crate::snapshots::verify;

/// A file that is still being written.
const INCOMPLETE: FindingKind = FindingKind {
    code: "file.incomplete",
    severity: Severity::Notice,
    advice: "Run the audit again later. If the file is still incomplete, check the job that writes \
        it.",
    commands: &[],
};
/// A file that cannot be read here.
const UNREADABLE: FindingKind = FindingKind {
    code: "file.unreadable",
    severity: Severity::Warning,
    advice: "Fix the reported problem and run the audit again. The file's contents were not \
        checked.",
    commands: &[],
};
/// Objects that were not looked at.
const LEFT_OUT: FindingKind = FindingKind {
    code: "file.left_out",
    severity: Severity::Notice,
    advice: "If the skipped objects include snapshots, point the repository URL at the directory \
             that contains them.",
    commands: &[],
};

/// The newest files hold old data, or a node has stopped writing files.
const STALE_DATA: FindingKind = FindingKind {
    code: "file.stale",
    severity: Severity::Warning,
    advice: "Check the job that writes these files, and take a snapshot now.",
    commands: &[],
};
/// A newer file that may be a backup is not used.
const SKIPPED: FindingKind = FindingKind {
    code: "file.skipped",
    severity: Severity::Warning,
    advice: "Check the job that wrote the file. If the file is not a backup, move it to another \
             directory.",
    commands: &[],
};
/// The files may be stale, but there is a harmless explanation.
const FRESHNESS_UNKNOWN: FindingKind = FindingKind {
    code: "file.freshness_unknown",
    severity: Severity::Notice,
    advice: "If this is unexpected, check the job that writes these files.",
    commands: &[],
};

/// Audits the files of one cluster. `reports` keeps what audits of them find.
///
/// # Errors
/// When the files cannot be listed. What is found is in the report.
pub async fn run_on_files(
    fetcher: Fetcher<'_>,
    reports: &Repository,
    request: &AuditRequest,
    budget: &mut Budget,
    clock: &Clock,
    stop: &mut Stop,
) -> Result<Audited, Error> {
    let began = clock();
    let (mut audit, mut steps) = FileAudit::prepare(fetcher, reports, request, began).await?;
    let (level, sequence) = (audit.base.settings.level, audit.base.sequence);
    let mut checkpoints =
        Checkpoints::new(reports, &request.destination, request.checkpoint, began, sequence);
    let hidden: Arc<dyn Progress> = Arc::new(Hidden);
    let quiet = Fetcher { progress: &hidden, ..fetcher };
    let mut freshness = FreshnessCheck::new(quiet, &audit.all);
    fetcher.progress.begin("auditing", None);
    let state = loop {
        let Some(id) = steps.pending.front() else { break AuditState::Complete };
        // One of an audit that is resumed may have been deleted since.
        let mut files = audit.all.files.iter_mut().enumerate();
        if let Some((position, file)) = files.find(|(_, file)| file.is(id)) {
            if !budget.allows(file.facts.size, clock()) {
                break AuditState::OutOfBudget;
            }
            let freshness = (position < RECENT).then_some(&mut freshness);
            let result = tokio::select! {
                biased;
                () = stop.raised() => break AuditState::Interrupted,
                result = examine(quiet, file, level, freshness, clock) => result,
            };
            budget.spend(file.facts.size);
            fetcher.progress.advance(file.facts.size);
            steps.bytes_read = steps.bytes_read.saturating_add(file.facts.size);
            match result {
                Ok(result) => steps.results.extend(result),
                Err(error) => {
                    steps.note = Some(kinds::UNCHECKED.at(&file.facts.name, error.to_string()));
                    break AuditState::Interrupted;
                }
            }
        }
        steps.pending.pop_front();
        let now = clock();
        if checkpoints.is_due(now) {
            checkpoints.add(audit.report(&steps, AuditState::Running, now), now).await;
        }
    };
    fetcher.progress.end();

    let may_read = state == AuditState::Complete && budget.allows(MAX_OPTIONAL_BYTES, clock());
    let reads = ReadBudget::new(0, if may_read { MAX_OPTIONAL_BYTES } else { 0 });
    audit.check_freshness(&mut freshness, &reads, target_age(fetcher.settings), clock()).await;
    let report = audit.report(&steps, state, clock());
    let (report, _) = super::conclude(report, request, budget, checkpoints).await;
    Ok(Audited { report, resumed: sequence > 0, key: None })
}

/// Everything that is known before the first file is fetched.
struct FileAudit<'a> {
    request: &'a AuditRequest,
    all: ClusterFiles,
    history: History,
    base: AuditReport,
    notes: Vec<String>,
    /// The findings about all files together.
    overall: Vec<Finding>,
}

impl<'a> FileAudit<'a> {
    async fn prepare(
        Fetcher { repository, .. }: Fetcher<'_>,
        reports: &Repository,
        request: &'a AuditRequest,
        now: DateTime<Utc>,
    ) -> Result<(Self, Steps), Error> {
        let all = repository.look(&request.cluster, MAX_FILES).await?;
        let ids: Vec<_> = all.complete().map(|file| file.facts.id).collect();
        let wanted = request.resume.then_some(&request.selection);
        let names = reports.reports(&request.cluster).await?.into_iter().map(|(name, _)| name);
        let search = history::Search { ids: &ids, wanted, now };
        let mut history = history::read(reports, &request.cluster, names, search).await?;
        let mut base = history.unfinished.take().unwrap_or_else(|| {
            let mut settings = request.selection.settings(request.seed);
            settings.level = request.selection.level.unwrap_or(Level::Structure);
            let pending = choose::choose(&ids, &settings, &history.verified);
            AuditReport { pending, ..baseline::begin(reports, request, settings, now) }
        });
        base.tool_version.clone_from(&request.tool_version);
        base.inventory.objects = repository.objects;
        let mut notes = repository.notes.clone();
        notes.extend(
            (all.older > 0).then(|| format!("skipped {}", counted(all.older, "older file"))),
        );
        let steps = Steps::take_from(&mut base);
        Ok((Self { request, all, history, base, notes, overall: Vec::new() }, steps))
    }

    /// Adds the findings about stale data and about skipped objects.
    async fn check_freshness(
        &mut self,
        check: &mut FreshnessCheck<'_>,
        reads: &ReadBudget,
        target_age: TimeDelta,
        now: DateTime<Utc>,
    ) {
        let (all, max_age) = (&self.all, self.request.limits.max_age);
        let mut notices = check.run(all, max_age.unwrap_or(target_age), reads).await;
        notices.extend(all.age_note(target_age, now).filter(|_| max_age.is_none()));
        let place = all.cluster.as_str();
        for notice in notices {
            let kind = if notice.is_warning() { STALE_DATA } else { FRESHNESS_UNKNOWN };
            self.overall.push(kind.at(place, notice.text));
        }

        let conflict = all.latest_time_conflict();
        self.overall.extend(conflict.map(|notice| FRESHNESS_UNKNOWN.at(place, notice.text)));
        // A file that is being written has a finding of its own.
        let skipped = all.skipped_notices(now).into_iter();
        for notice in skipped.filter(|notice| !notice.is(NoticeKind::ExternalNotExamined)) {
            let kind = if notice.is_warning() { SKIPPED } else { LEFT_OUT };
            self.overall.push(kind.at(place, notice.text));
        }
    }

    /// The report as of now.
    fn report(&self, steps: &Steps, state: AuditState, now: DateTime<Utc>) -> AuditReport {
        let (cluster, mut findings) = (&self.request.cluster, Findings::default());
        let all = self.candidates(steps, now);
        findings.extend(timeline::staleness(cluster, &all, &self.request.limits, now));
        if all.is_empty() && self.request.limits.max_age.is_none() {
            findings.add(kinds::STALE.at(cluster.as_str(), "no snapshot files found"));
        }
        findings.extend(self.notes.iter().map(|note| LEFT_OUT.at(cluster.as_str(), note)));
        findings.extend(steps.note.clone());
        findings.extend(self.overall.iter().cloned());
        // What the first bytes show is said of every file, also outside of the sample.
        for file in &self.all.files {
            if let Err(error) = file.check()
                && !steps.results.iter().any(|result| file.is(&result.id))
            {
                findings.add(finding(file, &error));
            }
        }
        let newest = |fits: fn(Proof) -> bool| all.iter().find(|one| fits(one.proof));
        let inventory = AuditInventory {
            snapshots: all.len() as u64,
            bytes: self.all.bytes,
            newest: newest(Proof::is_sound).map(|one| one.id),
            newest_verified: newest(|proof| proof == Proof::Audited).map(|one| one.id),
            never_verified: all.iter().filter(|one| one.proof == Proof::ReadBack).count() as u64,
            ..self.base.inventory.clone()
        };
        let base = AuditReport { state, written_at: now, inventory, ..self.base.clone() };
        baseline::with_results(base, steps, &findings)
    }

    /// The complete files, with what this audit and earlier ones found.
    fn candidates(&self, steps: &Steps, now: DateTime<Utc>) -> Vec<Candidate> {
        let mut proofs = self.history.proofs();
        proofs.extend(steps.results.iter().filter_map(|result| match result.outcome {
            AuditOutcome::Good => Some((result.id, Proof::Audited)),
            AuditOutcome::Damaged => Some((result.id, Proof::Damaged)),
            AuditOutcome::Unchecked => None,
        }));
        let candidate = |FoundFile { facts, .. }: &FoundFile| Candidate {
            id: facts.id,
            taken: Taken::imported(facts.taken_at, now),
            cluster_id: None,
            imported: true,
            stored_size: facts.size,
            proof: match facts.state {
                FileState::Listed => proofs.get(&facts.id).copied().unwrap_or(Proof::ReadBack),
                _ => Proof::Suspect,
            },
        };
        self.all.complete().map(candidate).collect()
    }
}

/// Checks one file. One that is not complete is marked, and is no result.
///
/// # Errors
/// When the store does not answer: the next file would fare no better.
async fn examine(
    fetcher: Fetcher<'_>,
    file: &mut FoundFile,
    level: Level,
    freshness: Option<&mut FreshnessCheck<'_>>,
    clock: &Clock,
) -> Result<Option<AuditResult>, Error> {
    let fetched = fetcher.fetch(file).await;
    if let (Ok(fetched), Some(freshness)) = (&fetched, freshness) {
        freshness.record(fetched).await;
    }
    let (mut findings, passed) = match fetched {
        Ok(fetched) => match fetched.verify(level, fetcher.progress).await {
            Ok(report) => (report.findings, report.passed.last().copied()),
            Err(error) => (vec![finding(file, &error)], None),
        },
        Err(Error::UnusableFile { state: state @ FileState::Incomplete, reason, .. }) => {
            file.mark(state, reason);
            return Ok(None);
        }
        Err(error) if !error.is_permanent() => return Err(error),
        Err(error) => (vec![finding(file, &error)], None),
    };
    let outcome = match findings.iter().any(|finding| finding.severity == Severity::Damage) {
        true => AuditOutcome::Damaged,
        false if passed == Some(level) => AuditOutcome::Good,
        false => AuditOutcome::Unchecked,
    };
    findings.truncate(MAX_FINDINGS);
    let (id, bytes) = (file.facts.id, file.facts.size);
    Ok(Some(AuditResult { id, outcome, passed, at: clock(), bytes, findings }))
}

fn finding(file: &FoundFile, error: &impl Diagnose) -> Finding {
    let kind = match error.exit_code() {
        ExitCode::Damaged => verify::CONTENT_DAMAGED,
        ExitCode::Key => kinds::KEY,
        ExitCode::NotCovered => INCOMPLETE,
        _ => UNREADABLE,
    };
    let name = &file.facts.name;
    kind.at(name, error.to_string().replacen(name, "the file", 1))
}
