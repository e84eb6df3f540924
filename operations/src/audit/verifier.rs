//! Verifies the selected snapshots in turn, at the requested level. A failed snapshot does not end
//! the audit.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use etcdr_repository::{Identities, Repository};
use etcdr_schemas::report::{
    AuditOutcome, AuditReport, AuditResult, AuditState, Finding, Level, Severity, VerifyVerdict,
};
use etcdr_schemas::{ClusterName, Diagnose, ExitCode, NoProgress, Progress, SnapshotId};

use super::choose::{self, Budget};
use super::manifest_facts::{AuditedSnapshots, ManifestState};
use super::{Stop, kinds};
use crate::{Clock, Error, verify};

/// The maximum number of findings that are retained for one snapshot.
pub(super) const MAX_FINDINGS_PER_SNAPSHOT: usize = 20;

/// The number of consecutive snapshots that may fail with a transient error before the audit stops.
const MAX_CONSECUTIVE_FAILURES: u32 = 3;

/// The context for verifying the snapshots of one cluster.
pub(super) struct AuditVerifier<'a> {
    pub(super) repository: &'a Repository,
    pub(super) cluster: &'a ClusterName,
    pub(super) level: Level,
    pub(super) identities: &'a Identities,
    pub(super) scratch_dir: Option<&'a Path>,
    pub(super) audited_snapshots: &'a AuditedSnapshots,
    pub(super) clock: &'a Clock,
    pub(super) progress: &'a Arc<dyn Progress>,
}

/// The finished and pending snapshots of an audit.
#[derive(Debug, Default)]
pub(super) struct AuditQueue {
    pub(super) results: Vec<AuditResult>,
    pub(super) pending: VecDeque<SnapshotId>,
    pub(super) bytes_read: u64,
    /// The snapshots that another command deleted before they were verified.
    pub(super) deleted_during_audit: Vec<SnapshotId>,
    /// The finding that explains why the audit ended early, if the storage backend became
    /// unreachable.
    pub(super) abort_reason: Option<Finding>,
    /// The number of snapshots in a row that failed with a transient error.
    pub(super) consecutive_failures: u32,
}

impl AuditQueue {
    /// Moves the results and pending snapshots out of `report`, to resume its audit.
    pub(super) fn take_from(report: &mut AuditReport) -> Self {
        Self {
            results: std::mem::take(&mut report.results),
            pending: std::mem::take(&mut report.pending).into(),
            bytes_read: report.totals.bytes_read,
            ..Self::default()
        }
    }
}

impl AuditVerifier<'_> {
    /// Verifies the next snapshot. Returns the reason if no further snapshot can follow.
    pub(super) async fn verify_next(
        &self,
        queue: &mut AuditQueue,
        budget: &mut Budget,
        stop: &mut Stop,
    ) -> Option<AuditState> {
        let Some(&id) = queue.pending.front() else { return Some(AuditState::Complete) };
        if !budget.allows_read(self.bytes_to_read(&id), (self.clock)()) {
            return Some(AuditState::OutOfBudget);
        }

        let check = tokio::select! {
            biased;
            () = stop.wait() => return Some(AuditState::Interrupted),
            check = self.verify_snapshot(&id) => check,
        };
        queue.pending.pop_front();

        // A snapshot that was deleted in the meantime gets no result.
        let is_good = check.as_ref().is_none_or(SnapshotVerification::has_passed);
        if !is_good
            && self.repository.was_deliberately_deleted(self.cluster, &id).await.unwrap_or(false)
        {
            queue.deleted_during_audit.push(id);
        } else if let Some(SnapshotVerification { result, is_transient_failure }) = check {
            queue.consecutive_failures =
                if is_transient_failure { queue.consecutive_failures + 1 } else { 0 };
            budget.deduct_bytes(result.bytes);
            queue.bytes_read = queue.bytes_read.saturating_add(result.bytes);
            self.progress.advance(result.bytes);
            queue.results.push(result);
        }

        let failures = queue.consecutive_failures;
        if failures < MAX_CONSECUTIVE_FAILURES {
            return None;
        }
        let last_finding = queue.results.last().and_then(|result| result.findings.first());
        let cause = last_finding.map(|finding| finding.message.as_str()).unwrap_or_default();
        let message = format!(
            "requests to the storage backend failed for {failures} snapshots in a row: {cause}"
        );
        queue.abort_reason = Some(kinds::UNCHECKED.at(self.cluster.to_string(), message));
        requeue_last_results(queue, failures);
        Some(AuditState::Interrupted)
    }

    /// Returns the number of stored bytes that verifying a snapshot will read.
    pub(super) fn bytes_to_read(&self, id: &SnapshotId) -> u64 {
        let intact = self
            .audited_snapshots
            .get(id)
            .filter(|fact| !self.audited_snapshots.with_damaged_data.contains(&fact.id));
        let details = intact.and_then(|fact| fact.details());
        details
            .map_or(0, |details| choose::verification_read_bytes(self.level, details.stored_size))
    }

    /// Verifies one snapshot. Returns `None` if the snapshot is not among the audited manifests.
    async fn verify_snapshot(&self, id: &SnapshotId) -> Option<SnapshotVerification> {
        let fact = self.audited_snapshots.get(id)?;
        let from_metadata = |outcome, passed| {
            Some(SnapshotVerification::from_result(self.new_result(id, outcome, passed)))
        };
        match &fact.state {
            ManifestState::Damaged => return from_metadata(AuditOutcome::Damaged, None),
            ManifestState::UnsupportedOrUnsigned | ManifestState::ReadFailed => {
                return from_metadata(AuditOutcome::Unchecked, None);
            }
            ManifestState::Usable(_) if self.audited_snapshots.with_damaged_data.contains(id) => {
                return from_metadata(AuditOutcome::Damaged, Some(Level::Manifest));
            }
            ManifestState::Usable(_) if self.level == Level::Manifest => {
                return from_metadata(AuditOutcome::Good, Some(Level::Manifest));
            }
            ManifestState::Usable(_) => {}
        }

        // Read the manifest again, because the summary is incomplete and the manifest may have
        // changed.
        let loaded = match self.repository.manifest(self.cluster, id).await {
            Ok(loaded) => loaded,
            Err(error) => return Some(self.verification_from_error(id, None, &error)),
        };

        let no_progress: Arc<dyn Progress> = Arc::new(NoProgress);
        let manifest = &loaded.manifest;
        let scratch_dir = self.scratch_dir.map(Path::to_owned);
        let options = verify::VerifyOptions { level: self.level, scratch_dir };
        let (report, outcome) =
            verify::image(self.repository, manifest, options, self.identities, &no_progress).await;

        let passed = report.passed.last().copied();
        let mut check = match outcome {
            Ok(()) => {
                let verdict = verify::verdict::<Error>(&report.findings, Ok(()));
                SnapshotVerification::from_result(self.new_result(id, verdict.outcome(), passed))
            }
            Err(error) => self.verification_from_error(id, passed, &error),
        };

        let result = &mut check.result;
        // A level that failed has read all or most of the data. A level that could not run has not.
        let last_read_level = match result.outcome {
            AuditOutcome::Good | AuditOutcome::Unchecked => passed.unwrap_or(Level::Manifest),
            AuditOutcome::Damaged => {
                next_deeper_level(passed.unwrap_or(Level::Manifest)).min(self.level)
            }
        };
        result.bytes = choose::verification_read_bytes(last_read_level, manifest.image.stored_size);

        let mut findings = report.findings;
        // Keep the most severe findings.
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        findings.truncate(MAX_FINDINGS_PER_SNAPSHOT);
        result.findings.extend(findings);
        Some(check)
    }

    /// Builds the result for a verification that could not run, or that found the manifest corrupt.
    fn verification_from_error(
        &self,
        id: &SnapshotId,
        passed: Option<Level>,
        error: &(impl Diagnose + ?Sized),
    ) -> SnapshotVerification {
        let text: String = error.to_string().chars().take(600).collect();
        let place = id.to_string();
        let verdict = verify::verdict(&[], Err(error));
        let finding: Finding = match (&verdict, error.exit_code()) {
            (VerifyVerdict::Damaged(_), _) => kinds::MANIFEST_UNREADABLE.at(place, text),
            (_, ExitCode::Key) => kinds::KEY.at(place, text),
            _ => kinds::UNCHECKED.at(place, text),
        };

        let mut result = self.new_result(id, verdict.outcome(), passed);
        result.findings.push(finding);
        SnapshotVerification { result, is_transient_failure: !error.is_permanent() }
    }

    fn new_result(
        &self,
        id: &SnapshotId,
        outcome: AuditOutcome,
        passed: Option<Level>,
    ) -> AuditResult {
        let at = (self.clock)();
        AuditResult { id: *id, outcome, passed, at, bytes: 0, findings: Vec::new() }
    }
}

/// The result of verifying one snapshot.
struct SnapshotVerification {
    result: AuditResult,
    /// Whether the verification failed with an error that a retry may resolve.
    is_transient_failure: bool,
}

impl SnapshotVerification {
    const fn from_result(result: AuditResult) -> Self {
        Self { result, is_transient_failure: false }
    }

    fn has_passed(&self) -> bool {
        self.result.outcome == AuditOutcome::Good
    }
}

/// Returns the next deeper level, or `level` itself if it is the deepest.
fn next_deeper_level(level: Level) -> Level {
    Level::ALL.into_iter().find(|other| *other > level).unwrap_or(level)
}

/// Moves the last `count` results back to the pending snapshots, so that `--resume` retries them.
fn requeue_last_results(queue: &mut AuditQueue, count: u32) {
    let keep = queue.results.len().saturating_sub(count as usize);
    for result in queue.results.split_off(keep).into_iter().rev() {
        queue.pending.push_front(result.id);
    }
}

/// Returns the highest severity among the findings in `results`.
pub(super) fn worst_severity(results: &[AuditResult]) -> Option<Severity> {
    results.iter().flat_map(|result| &result.findings).map(|finding| finding.severity).max()
}
