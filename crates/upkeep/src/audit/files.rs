//! Audits external snapshots.
//!
//! Selection, budgets, reports and resumption work as they do for etcdr's own snapshots. External
//! snapshots have no manifests, so the shallowest possible check is of their content.

use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::lookup::files::{
    ClusterFiles, Fetcher, FileFetchBudget, FoundFile, FreshnessCheck, MAX_COMPARISON_TOTAL_BYTES,
    MAX_FILES, MAX_RECENT_FILES, configured_target_age,
};
use etcdr_backup::reports::audits::EarlierAudits;
use etcdr_backup::{Error as BackupError, verify};
use etcdr_repository::{Candidate, Repository, SnapshotTime, VerificationStatus};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    AuditInventory, AuditOutcome, AuditReport, AuditResult, AuditState, FileState, Finding,
    FindingKind, Level, Severity,
};
use etcdr_schemas::{Diagnose, ExitCode, NoProgress, NoticeKind, Progress};
use etcdr_setup::Clock;

use super::checkpoints::AuditCheckpointWriter;
use super::findings::Findings;
use super::verifier::{AuditQueue, MAX_FINDINGS_PER_SNAPSHOT};
use super::{AuditRequest, Audited, Budget, Error, Stop, baseline, choose, kinds, sequence};

/// A file that is still being written.
const FILE_INCOMPLETE: FindingKind = FindingKind {
    code: "file.incomplete",
    severity: Severity::Notice,
    advice: "Run the audit again later. If the file is still incomplete, check the job that writes \
        it.",
    commands: &[],
};
/// A file that cannot be read on this host.
const FILE_UNREADABLE: FindingKind = FindingKind {
    code: "file.unreadable",
    severity: Severity::Warning,
    advice: "Fix the reported problem and run the audit again. The file's contents were not \
        checked.",
    commands: &[],
};
/// Objects that were not examined.
const OBJECTS_NOT_EXAMINED: FindingKind = FindingKind {
    code: "file.left_out",
    severity: Severity::Notice,
    advice: "If the skipped objects include snapshots, point the repository URL at the directory \
             that contains them.",
    commands: &[],
};

/// The newest files contain old data, or a node has stopped writing files.
const STALE_DATA: FindingKind = FindingKind {
    code: "file.stale",
    severity: Severity::Warning,
    advice: "Check the job that writes these files, and take a snapshot now.",
    commands: &[],
};
/// A newer file that may be a backup was skipped.
const NEWER_FILE_SKIPPED: FindingKind = FindingKind {
    code: "file.skipped",
    severity: Severity::Warning,
    advice: "Check the job that wrote the file. If the file is not a backup, move it to another \
             directory.",
    commands: &[],
};
/// The files may be stale, but there could be a harmless explanation.
const FRESHNESS_UNKNOWN: FindingKind = FindingKind {
    code: "file.freshness_unknown",
    severity: Severity::Notice,
    advice: "If this is unexpected, check the job that writes these files.",
    commands: &[],
};

/// Audits the external snapshots of one cluster. `reports` is the repository that stores the audit
/// reports.
///
/// # Errors
/// Fails if the files cannot be listed. Problems with the files are findings in the report, not
/// errors.
pub async fn run_on_files(
    fetcher: Fetcher<'_>,
    reports: &Repository,
    request: &AuditRequest,
    budget: &mut Budget,
    clock: &Clock,
    stop: &mut Stop,
) -> Result<Audited, Error> {
    let started_at = clock();
    let (mut audit, mut queue) =
        ExternalSnapshotAudit::prepare(fetcher, reports, request, started_at).await?;
    let level = audit.report_template.settings.level;
    let sequence = audit.report_template.sequence;
    let mut checkpoints = AuditCheckpointWriter::new(
        reports,
        &request.destination,
        request.checkpoint,
        started_at,
        sequence,
    );

    let no_progress: Arc<dyn Progress> = Arc::new(NoProgress);
    let quiet_fetcher = Fetcher { progress: &no_progress, ..fetcher };
    let mut freshness = FreshnessCheck::new(quiet_fetcher, &audit.listing);

    fetcher.progress.begin("auditing", None);
    let state = loop {
        let Some(id) = queue.pending.front() else { break AuditState::Complete };
        // In a resumed audit, a pending file may have been deleted in the meantime.
        let mut files = audit.listing.files.iter_mut().enumerate();
        if let Some((position, file)) = files.find(|(_, file)| file.has_id(id)) {
            if !budget.allows_read(file.facts.size, clock()) {
                break AuditState::OutOfBudget;
            }

            let freshness = (position < MAX_RECENT_FILES).then_some(&mut freshness);
            let verify = verify_external_snapshot(quiet_fetcher, file, level, freshness, clock);
            let result = tokio::select! {
                biased;
                () = stop.wait() => break AuditState::Interrupted,
                result = verify => result,
            };
            budget.deduct_bytes(file.facts.size);
            fetcher.progress.advance(file.facts.size);
            queue.bytes_read = queue.bytes_read.saturating_add(file.facts.size);
            match result {
                Ok(result) => queue.results.extend(result),
                Err(error) => {
                    queue.abort_reason =
                        Some(kinds::UNCHECKED.at(&file.facts.name, error.to_string()));
                    break AuditState::Interrupted;
                }
            }
        }

        queue.pending.pop_front();
        let now = clock();
        if checkpoints.is_due(now) {
            let report = audit.build_report(&queue, AuditState::Running, now);
            checkpoints.save_progress(report, now).await;
        }
    };
    fetcher.progress.end();

    let may_read =
        state == AuditState::Complete && budget.allows_read(MAX_COMPARISON_TOTAL_BYTES, clock());
    let read_budget =
        FileFetchBudget::new(0, if may_read { MAX_COMPARISON_TOTAL_BYTES } else { 0 });
    let target_age = configured_target_age(fetcher.settings);
    audit.check_freshness(&mut freshness, &read_budget, target_age, clock()).await;

    let report = audit.build_report(&queue, state, clock());
    let is_starved = state == AuditState::OutOfBudget && !budget.has_read_bytes();
    let (report, _) = super::write_final_report(report, request, is_starved, checkpoints).await;
    Ok(Audited { report, resumed: sequence > 0, key: None })
}

/// The state of an audit of external snapshots before any file is downloaded.
struct ExternalSnapshotAudit<'a> {
    request: &'a AuditRequest,
    listing: ClusterFiles,
    earlier_audits: EarlierAudits,
    /// The report fields that stay the same throughout the run.
    report_template: AuditReport,
    notes: Vec<String>,
    /// The findings that concern the cluster's files as a whole.
    cluster_findings: Vec<Finding>,
}

impl<'a> ExternalSnapshotAudit<'a> {
    /// Lists the files, reads earlier reports, and selects the files to verify.
    async fn prepare(
        Fetcher { repository, .. }: Fetcher<'_>,
        reports: &Repository,
        request: &'a AuditRequest,
        now: DateTime<Utc>,
    ) -> Result<(Self, AuditQueue), Error> {
        let listing = repository.examine_files(&request.cluster, MAX_FILES).await?;
        let ids: Vec<_> = listing.complete().map(|file| file.facts.id).collect();

        let names = reports.reports(&request.cluster).await?.into_iter().map(|(name, _)| name);
        let mut earlier_audits =
            super::read_earlier_audits(reports, request, names, &ids, now).await?;

        let mut template = earlier_audits.resumable_report.take().unwrap_or_else(|| {
            let mut settings = request.selection.audit_settings(request.seed);
            settings.level = request.selection.level.unwrap_or(Level::Structure);
            let pending =
                choose::select_snapshots(&ids, &settings, &earlier_audits.last_verified_at);
            AuditReport { pending, ..baseline::new_report(reports, request, settings, now) }
        });

        template.tool_version.clone_from(&request.tool_version);
        template.inventory.objects = repository.objects;
        let mut notes =
            repository.notices.iter().map(|note| note.text.to_string()).collect::<Vec<_>>();
        notes.extend(
            (listing.older > 0)
                .then(|| format!("skipped {}", counted(listing.older, "older file"))),
        );

        let queue = AuditQueue::take_from(&mut template);
        Ok((
            Self {
                request,
                listing,
                earlier_audits,
                report_template: template,
                notes,
                cluster_findings: Vec::new(),
            },
            queue,
        ))
    }

    /// Adds the findings about stale data and about skipped objects.
    async fn check_freshness(
        &mut self,
        check: &mut FreshnessCheck<'_>,
        read_budget: &FileFetchBudget,
        target_age: TimeDelta,
        now: DateTime<Utc>,
    ) {
        let listing = &self.listing;
        let max_age = self.request.limits.max_age;
        let mut notices = check.run(listing, max_age.unwrap_or(target_age), read_budget).await;
        notices
            .extend(listing.outdated_snapshot_note(target_age, now).filter(|_| max_age.is_none()));

        let place = listing.cluster.as_str();
        for notice in notices {
            let kind = if notice.is_warning() { STALE_DATA } else { FRESHNESS_UNKNOWN };
            self.cluster_findings.push(kind.at(place, notice.text.to_string()));
        }

        let conflict = listing.latest_time_conflict();
        self.cluster_findings
            .extend(conflict.map(|notice| FRESHNESS_UNKNOWN.at(place, notice.text.to_string())));
        // A file that is still being written is reported separately.
        let skipped = listing.skipped_notices(now).into_iter();
        for notice in skipped.filter(|notice| !notice.is(NoticeKind::ExternalNotExamined)) {
            let kind = if notice.is_warning() { NEWER_FILE_SKIPPED } else { OBJECTS_NOT_EXAMINED };
            self.cluster_findings.push(kind.at(place, notice.text.to_string()));
        }
    }

    /// Builds the report for the audit's current progress.
    fn build_report(
        &self,
        queue: &AuditQueue,
        state: AuditState,
        now: DateTime<Utc>,
    ) -> AuditReport {
        let cluster = &self.request.cluster;
        let candidates = self.usable_snapshots(queue, now);

        let mut findings = Findings::default();
        findings.extend(sequence::staleness_findings(
            cluster,
            (&candidates, &etcdr_repository::SnapshotStates::default()),
            &self.request.limits,
            now,
        ));
        if candidates.is_empty() && self.request.limits.max_age.is_none() {
            findings.add(kinds::STALE.at(cluster.as_str(), "no snapshot files found"));
        }

        findings
            .extend(self.notes.iter().map(|note| OBJECTS_NOT_EXAMINED.at(cluster.as_str(), note)));
        findings.extend(queue.abort_reason.clone());
        findings.extend(self.cluster_findings.iter().cloned());
        // Problems that show in a file's first bytes are reported even if the file is not in the
        // sample.
        for file in &self.listing.files {
            if let Err(error) = file.check()
                && !queue.results.iter().any(|result| file.has_id(&result.id))
            {
                findings.add(error_finding(file, &error));
            }
        }

        let newest = |predicate: fn(VerificationStatus) -> bool| {
            candidates.iter().find(|file| predicate(file.proof)).map(|file| file.id)
        };
        let unverified =
            candidates.iter().filter(|file| file.proof == VerificationStatus::ReadBack);
        let inventory = AuditInventory {
            snapshots: candidates.len() as u64,
            bytes: self.listing.bytes,
            newest: newest(VerificationStatus::is_healthy),
            newest_verified: newest(|proof| proof == VerificationStatus::Audited),
            never_verified: unverified.count() as u64,
            ..self.report_template.inventory.clone()
        };
        let report =
            AuditReport { state, written_at: now, inventory, ..self.report_template.clone() };
        baseline::finish_report(report, queue, &findings)
    }

    /// Returns the complete files, with the results of this audit and of earlier audits applied.
    fn usable_snapshots(&self, queue: &AuditQueue, now: DateTime<Utc>) -> Vec<Candidate> {
        let mut proofs = self.earlier_audits.verification_statuses();
        proofs.extend(queue.results.iter().filter_map(|result| match result.outcome {
            AuditOutcome::Good => Some((result.id, VerificationStatus::Audited)),
            AuditOutcome::Damaged => Some((result.id, VerificationStatus::Damaged)),
            AuditOutcome::Unchecked => None,
        }));

        let candidate = |FoundFile { facts, .. }: &FoundFile| Candidate {
            id: facts.id,
            taken: SnapshotTime::imported(facts.taken_at, now),
            cluster_id: None,
            imported: true,
            lineage: None,
            stored_size: facts.size,
            proof: match facts.state {
                FileState::Listed => {
                    proofs.get(&facts.id).copied().unwrap_or(VerificationStatus::ReadBack)
                }
                _ => VerificationStatus::Suspect,
            },
        };
        self.listing.complete().map(candidate).collect()
    }
}

/// Downloads and verifies one file. If the file is incomplete, marks it as such and returns `None`.
///
/// # Errors
/// Fails on a transient error, such as an unreachable storage backend, which would affect the next
/// file too.
async fn verify_external_snapshot(
    fetcher: Fetcher<'_>,
    file: &mut FoundFile,
    level: Level,
    freshness: Option<&mut FreshnessCheck<'_>>,
    clock: &Clock,
) -> Result<Option<AuditResult>, Error> {
    let fetched = fetcher.fetch(file).await;
    if let (Ok(fetched), Some(freshness)) = (&fetched, freshness) {
        freshness.cache.insert(fetched).await;
    }

    let (mut findings, passed) = match fetched {
        Ok(fetched) => match fetched.verify(level, fetcher.progress).await {
            Ok(report) => (report.findings, report.passed.last().copied()),
            Err(error) => (vec![error_finding(file, &error)], None),
        },
        Err(BackupError::UnusableFile { state: state @ FileState::Incomplete, reason, .. }) => {
            file.mark_unusable(state, reason);
            return Ok(None);
        }
        Err(error) if !error.is_permanent() => return Err(error.into()),
        Err(error) => (vec![error_finding(file, &error)], None),
    };

    let outcome = if findings.iter().any(|finding| finding.severity == Severity::Damage) {
        AuditOutcome::Damaged
    } else if passed == Some(level) {
        AuditOutcome::Good
    } else {
        AuditOutcome::Unchecked
    };
    findings.truncate(MAX_FINDINGS_PER_SNAPSHOT);
    let (id, bytes) = (file.facts.id, file.facts.size);
    Ok(Some(AuditResult { id, outcome, passed, at: clock(), bytes, findings }))
}

/// Converts an error from reading or verifying a file into a finding.
fn error_finding(file: &FoundFile, error: &impl Diagnose) -> Finding {
    let kind = match error.exit_code() {
        ExitCode::Damaged => verify::CONTENT_DAMAGED,
        ExitCode::Key => kinds::KEY,
        ExitCode::NotCovered => FILE_INCOMPLETE,
        _ => FILE_UNREADABLE,
    };
    let name = &file.facts.name;
    kind.at(name, error.to_string().replacen(name, "the file", 1))
}
