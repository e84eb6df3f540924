//! Reads earlier audit reports to find each snapshot's last result and any unfinished audit.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use etcdr_repository::newest::STORE_SKEW;
use etcdr_repository::{
    AuditReportName, ClusterObjects, Error as RepositoryError, Repository, StoreFault,
    VerificationStatus, layout,
};
use etcdr_schemas::report::{
    ArchiveAudit, AuditOutcome, AuditReport, AuditResult, AuditSettings, AuditState, Finding, Level,
};
use etcdr_schemas::{AuditId, ClusterName, SnapshotId};

use crate::archive::reading::check;
use crate::reports::{self, PersistedReport, ReportLocation, ReportReadError};

/// The maximum number of reports to read, newest first. A snapshot that appears only in older
/// reports is treated as never verified.
const MAX_REPORTS_TO_READ: usize = 200;

/// The minimum number of reports to read, even if every snapshot already has a result. An audit
/// that started earlier may have ended later.
const MIN_REPORTS_TO_READ: usize = 8;

/// The stored code of the finding about a manifest that cannot be parsed.
const MANIFEST_DAMAGED_CODE: &str = "manifest.damaged";

/// The results of earlier audits.
#[derive(Debug, Default)]
pub struct EarlierAudits {
    /// The time at which each snapshot last passed an audit at level `object` or deeper.
    pub last_verified_at: BTreeMap<SnapshotId, DateTime<Utc>>,
    /// The newest result with which each snapshot passed, for each of those levels.
    passed_results: BTreeMap<(SnapshotId, Level), AuditResult>,
    /// The time at which each snapshot was last found corrupt.
    last_found_corrupt_at: BTreeMap<SnapshotId, DateTime<Utc>>,
    /// The report of the newest audit that the query may resume, if it is unfinished.
    pub resumable_report: Option<AuditReport>,
    /// The newest results for the change archive at each level.
    pub archive_passes: BTreeMap<Level, EarlierPass>,
    /// The keys of the segments that a recent audit found damaged, at any level.
    pub damaged_segments: BTreeSet<String>,
    /// The reports that are corrupt or lack a valid signature.
    pub invalid_reports: Vec<(AuditReportName, ReportReadError)>,
}

/// The archive section of the last report at one level, with that report's findings.
#[derive(Debug)]
pub struct EarlierPass {
    /// The result for the change archive.
    pub archive: ArchiveAudit,
    /// The findings about the change archive.
    pub findings: Vec<Finding>,
    /// The time at which that audit began.
    pub started_at: DateTime<Utc>,
}

/// Returns the result of the last audit of each snapshot: either verified at level `object` or
/// deeper, or corrupt.
///
/// The result may include snapshots that no longer exist.
///
/// # Errors
/// Fails if the reports cannot be read. If access to them is denied, the result is empty instead.
pub async fn read_snapshot_results(
    repository: &Repository,
    cluster: &ClusterName,
    objects: &ClusterObjects,
    now: DateTime<Utc>,
) -> Result<BTreeMap<SnapshotId, VerificationStatus>, RepositoryError> {
    let query = EarlierAuditsQuery { snapshot_ids: &objects.ids, may_resume: None, now };
    let names = objects.reports.iter().rev().copied();
    match read(repository, cluster, names, query).await {
        Ok(audits) => Ok(audits.verification_statuses()),
        Err(error) if error.store_fault().is_some_and(StoreFault::is_denied) => Ok(BTreeMap::new()),
        Err(error) => Err(error),
    }
}

/// Reads the newest report of each audit, which includes the results of that audit's earlier
/// reports. If a report is invalid, the preceding report is used instead.
///
/// # Errors
/// Fails if the storage backend fails.
pub async fn read(
    repository: &Repository,
    cluster: &ClusterName,
    names: impl Iterator<Item = AuditReportName>,
    query: EarlierAuditsQuery<'_>,
) -> Result<EarlierAudits, RepositoryError> {
    let mut audits = EarlierAudits::default();
    let mut is_resume_decided = query.may_resume.is_none();
    let mut last_audit: Option<AuditId> = None;
    let mut remaining = MAX_REPORTS_TO_READ;

    for name in names {
        let has_read_enough =
            is_resume_decided && remaining <= MAX_REPORTS_TO_READ - MIN_REPORTS_TO_READ;
        let is_settled = |id: &SnapshotId| {
            audits.last_verified_at.contains_key(id) || is_saved_after(id, name.audit, query.now)
        };
        if remaining == 0 || (has_read_enough && query.snapshot_ids.iter().all(is_settled)) {
            break;
        }
        if last_audit == Some(name.audit) {
            continue;
        }

        remaining = remaining.saturating_sub(1);
        let mut report: AuditReport = match reports::read(repository, cluster, name, &[]).await {
            Ok(Some(report)) => report,
            Ok(None) => continue,
            Err(ReportReadError::Store(error)) => return Err(error),
            Err(error) => {
                audits.invalid_reports.push((name, error));
                continue;
            }
        };

        last_audit = Some(name.audit);
        if let Some(archive) = report.archive.take() {
            let started_at = report.started_at;
            let pass = || EarlierPass { archive, findings: report.findings.clone(), started_at };
            audits.archive_passes.entry(report.settings.level).or_insert_with(pass);
        }
        let damaged = report.findings.iter().filter(|finding| finding.code == check::DAMAGED.code);
        audits.damaged_segments.extend(damaged.map(|finding| finding.place.clone()));
        audits.record_passed_results(&report, query.now);
        record_latest_result_times(
            &mut audits.last_verified_at,
            &report,
            query.now,
            passed_data_verification,
        );
        record_latest_result_times(
            &mut audits.last_found_corrupt_at,
            &report,
            query.now,
            |result| is_damaged(&report, result),
        );
        if !is_resume_decided
            && query.may_resume.is_some_and(|may_resume| may_resume(&report.settings))
        {
            is_resume_decided = true;
            audits.resumable_report = (report.state != AuditState::Complete).then_some(report);
        }
    }
    Ok(audits)
}

/// Returns `true` if the snapshot did not exist when `audit` selected its snapshots, so that
/// neither this audit nor an earlier one can have a result for it.
fn is_saved_after(id: &SnapshotId, audit: AuditId, now: DateTime<Utc>) -> bool {
    // An ID in the future comes from a wrong clock, and is no evidence of the snapshot's age.
    id.time() > audit.time() + STORE_SKEW && id.time() <= now + STORE_SKEW
}

/// The information to look for in earlier audit reports.
#[derive(Clone, Copy)]
pub struct EarlierAuditsQuery<'a> {
    /// The snapshots whose last verification is needed.
    pub snapshot_ids: &'a [SnapshotId],
    /// The test that an audit's settings must pass to be resumed, or `None` to resume no audit.
    pub may_resume: Option<&'a (dyn Fn(&AuditSettings) -> bool + Sync)>,
    /// The current time. Later timestamps in reports are clamped to it.
    pub now: DateTime<Utc>,
}

impl EarlierAudits {
    /// Returns the newest result with which a snapshot passed at `level`, unless the snapshot has
    /// been found corrupt since.
    pub fn passed_result(&self, id: SnapshotId, level: Level) -> Option<&AuditResult> {
        let result = self.passed_results.get(&(id, level))?;
        if self.last_found_corrupt_at.get(&id).is_some_and(|at| *at >= result.at) {
            return None;
        }
        Some(result)
    }

    /// Ignores results from the future, which would take precedence over damage found since.
    fn record_passed_results(&mut self, report: &AuditReport, now: DateTime<Utc>) {
        let passed = report.results.iter().filter(|result| passed_data_verification(result));
        for result in passed.filter(|result| result.at <= now) {
            let key = (result.id, report.settings.level);
            if self.passed_results.get(&key).is_none_or(|known| known.at < result.at) {
                self.passed_results.insert(key, result.clone());
            }
        }
    }

    /// Returns the result of the last audit that checked each snapshot.
    pub fn verification_statuses(&self) -> BTreeMap<SnapshotId, VerificationStatus> {
        let good = self.last_verified_at.keys().map(|id| (*id, VerificationStatus::Audited));
        let damaged = self.last_found_corrupt_at.iter().filter(|(id, damaged_at)| {
            // If both results have the same time, treat the snapshot as corrupt.
            self.last_verified_at.get(id).is_none_or(|verified_at| verified_at <= *damaged_at)
        });
        good.chain(damaged.map(|(id, _)| (*id, VerificationStatus::Damaged))).collect()
    }
}

/// Records in `times` the latest time at which each snapshot had a result that matches `predicate`.
fn record_latest_result_times(
    times: &mut BTreeMap<SnapshotId, DateTime<Utc>>,
    report: &AuditReport,
    now: DateTime<Utc>,
    predicate: impl Fn(&AuditResult) -> bool,
) {
    for result in report.results.iter().filter(|result| predicate(result)) {
        let checked_at = result.at.min(now);
        let entry = times.entry(result.id).or_insert(checked_at);
        *entry = (*entry).max(checked_at);
    }
}

/// Returns `true` if the snapshot passed at level `object` or deeper.
fn passed_data_verification(result: &AuditResult) -> bool {
    result.outcome == AuditOutcome::Good
        && result.passed.is_some_and(|level| level >= Level::Object)
}

/// Returns `true` if the audit found the snapshot corrupt. A manifest that it could not parse does
/// not count: the auditor may be older than the manifest, and every reader parses it again.
fn is_damaged(report: &AuditReport, result: &AuditResult) -> bool {
    if result.outcome != AuditOutcome::Damaged {
        return false;
    }
    let key = layout::manifest(&report.cluster, &result.id);
    !report.findings.iter().any(|it| it.code == MANIFEST_DAMAGED_CODE && it.place == key.as_ref())
}

impl PersistedReport for AuditReport {
    type Name = AuditReportName;

    fn origin(&self) -> ReportLocation<'_, AuditReportName> {
        ReportLocation {
            name: AuditReportName { audit: self.audit, sequence: self.sequence },
            cluster: &self.cluster,
            repository_id: &self.repository_id,
        }
    }
}
