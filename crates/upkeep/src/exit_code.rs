//! Decides whether the result of an operation is a success, a warning or a failure.

use etcdr_backup::verify;
use etcdr_schemas::report::{
    AuditReport, AuditVerdict, ClustersReport, CopyOutcome, CopyReport, DrillVerdict, Finding,
    KeyRotateReport, PeriodResult, PruneReport, RotateOutcome, Severity, StreamVerifyReport,
    VerifyReport,
};
use etcdr_schemas::{ExitCode, Notice, NoticeKind};

use crate::audit::kinds;
use crate::prune;

/// Returns the exit code of an operation that succeeded with these notices.
///
/// A failover to a secondary repository and a skipped external snapshot, which a backup job may
/// still be writing, are expected. Both are printed as warnings, but scripts rely on exit code 0
/// for them.
#[must_use]
pub fn of_notices<'a>(notices: impl IntoIterator<Item = &'a Notice>) -> ExitCode {
    let is_expected = |notice: &Notice| {
        notice.is(NoticeKind::ReplicaFailover) || notice.is(NoticeKind::ExternalSkipped)
    };
    success_exit_code(notices.into_iter().any(|notice| notice.is_warning() && !is_expected(notice)))
}

/// Returns the exit code for the notices from resolving a snapshot name, in any operation except a
/// restore.
///
/// Warnings about a snapshot's contents are ignored, because scripts export and read suspect
/// snapshots deliberately. A rollback warning does apply to a point in time, because that point may
/// not be the intended one.
#[must_use]
pub fn of_resolution(notices: &[Notice]) -> ExitCode {
    let is_point_in_time = notices.iter().any(|notice| notice.is(NoticeKind::PitrResolved));
    let is_about_content = |notice: &Notice| {
        notice.is(NoticeKind::SnapshotSuspect)
            || notice.is(NoticeKind::ClusterStartedEmpty)
            || notice.is(NoticeKind::RevisionWentBack) && !is_point_in_time
    };
    of_notices(notices.iter().filter(|notice| !is_about_content(notice)))
}

/// Returns the exit code of a verification. Only findings that affect a restore are warnings.
#[must_use]
pub fn of_verification(report: &VerifyReport) -> ExitCode {
    if !report.ok {
        return ExitCode::Damaged;
    }

    let caveats = [
        verify::SUSPECT,
        verify::REVISION_BACK,
        verify::REVISION_MISMATCH,
        verify::CHAIN_BROKEN,
        verify::CHUNKS_UNUSABLE,
        verify::FILES_UNUSABLE,
    ];
    let is_caveat = |finding: &Finding| caveats.iter().any(|kind| kind.code == finding.code);
    success_exit_code(report.findings.iter().any(is_caveat))
}

/// Returns the exit code of a verification of the change archive. An empty archive is a warning.
#[must_use]
pub fn of_archive_verification(report: &StreamVerifyReport) -> ExitCode {
    if !report.ok {
        return ExitCode::Damaged;
    }

    let has_warnings = report.findings.iter().any(|finding| finding.severity == Severity::Warning);
    success_exit_code(has_warnings || report.parts.is_empty())
}

/// Returns the exit code of an audit.
///
/// Corruption takes precedence over an interruption. An audit that could verify no snapshot because
/// a decryption key is missing has failed.
#[must_use]
pub fn of_audit(report: &AuditReport, is_interrupted: bool) -> ExitCode {
    let lacks_key = report.counts.contains_key(kinds::KEY.code);
    match report.verdict {
        AuditVerdict::Damaged => ExitCode::Damaged,
        _ if is_interrupted => ExitCode::Interrupted,
        AuditVerdict::Warnings if lacks_key && report.totals.good == 0 => ExitCode::Key,
        AuditVerdict::Warnings => ExitCode::Warnings,
        AuditVerdict::Good => ExitCode::Done,
    }
}

/// Returns the exit code of the evidence for a period. A past failure is a warning, because the
/// present backups may be intact.
#[must_use]
pub fn of_period(result: PeriodResult) -> ExitCode {
    success_exit_code(result != PeriodResult::Passed)
}

/// Combines the exit codes of the audits of several clusters. `has_findings` refers to findings
/// outside of those audits.
#[must_use]
pub fn of_audits(codes: &[ExitCode], has_findings: bool) -> ExitCode {
    let all_lack_key = !codes.is_empty() && codes.iter().all(|code| *code == ExitCode::Key);
    if codes.contains(&ExitCode::Damaged) {
        ExitCode::Damaged
    } else if codes.contains(&ExitCode::Interrupted) {
        ExitCode::Interrupted
    } else if all_lack_key && !has_findings {
        ExitCode::Key
    } else {
        success_exit_code(has_findings || codes.iter().any(|code| *code != ExitCode::Done))
    }
}

/// Returns the exit code of a stored drill report, which does not record why a drill was aborted.
#[must_use]
pub const fn of_drill(verdict: DrillVerdict) -> ExitCode {
    match verdict {
        DrillVerdict::Proven => ExitCode::Done,
        DrillVerdict::ProvenWithWarnings => ExitCode::Warnings,
        DrillVerdict::NotCarriedOut => ExitCode::Failed,
        DrillVerdict::BackupBad => ExitCode::Damaged,
    }
}

/// Returns the exit code of a prune.
#[must_use]
pub fn of_prune(report: &PruneReport) -> ExitCode {
    success_exit_code(prune::needs_attention(report))
}

/// Returns the exit code of a copy that did not end with an error.
#[must_use]
pub fn of_copy(report: &CopyReport) -> ExitCode {
    let has_outcome = |outcome| report.snapshots.iter().any(|row| row.outcome == outcome);
    let has_corrupt_changes = report.changes.iter().any(|changes| !changes.damaged.is_empty());
    if has_outcome(CopyOutcome::Damaged) || has_corrupt_changes {
        return ExitCode::Damaged;
    }

    let has_diverged = report.changes.iter().any(|changes| !changes.apart.is_empty());
    success_exit_code(
        has_outcome(CopyOutcome::Refused) || has_diverged || !report.warnings.is_empty(),
    )
}

/// Returns the exit code of a key rotation that did not end with an error.
#[must_use]
pub fn of_rotation(report: &KeyRotateReport) -> ExitCode {
    let has_outcome = |outcome| report.snapshots.iter().any(|row| row.outcome == outcome);
    if has_outcome(RotateOutcome::Damaged) {
        ExitCode::Damaged
    } else if has_outcome(RotateOutcome::Unopened) {
        ExitCode::Key
    } else {
        let is_incomplete = has_outcome(RotateOutcome::Withheld)
            || has_outcome(RotateOutcome::Plain)
            || report.changes.left > 0;
        success_exit_code(is_incomplete || !report.warnings.is_empty())
    }
}

/// Returns the exit code for the backup health of all clusters.
#[must_use]
pub fn of_clusters(report: &ClustersReport) -> ExitCode {
    if report.repositories.iter().any(|repository| repository.error.is_some()) {
        return ExitCode::Failed;
    }
    success_exit_code(report.clusters.iter().any(|cluster| !cluster.problems.is_empty()))
}

/// Returns the most severe exit code: corruption, then any other failure, then warnings. Among
/// equally severe codes, it returns the last.
#[must_use]
pub fn most_severe(codes: &[ExitCode]) -> ExitCode {
    let severity = |code: &ExitCode| match code {
        ExitCode::Done => 0,
        ExitCode::Warnings => 1,
        ExitCode::Damaged => 3,
        _ => 2,
    };
    codes.iter().copied().max_by_key(severity).unwrap_or(ExitCode::Done)
}

/// Turns a success into a warning if `has_warnings` is set. A failure stays unchanged.
#[must_use]
pub const fn with_warnings(code: ExitCode, has_warnings: bool) -> ExitCode {
    match code {
        ExitCode::Done => success_exit_code(has_warnings),
        code => code,
    }
}

const fn success_exit_code(has_warnings: bool) -> ExitCode {
    if has_warnings { ExitCode::Warnings } else { ExitCode::Done }
}
