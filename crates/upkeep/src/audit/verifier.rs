//! Verifies the selected snapshots in batches, at the requested level. A failed snapshot does not
//! end the audit.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use etcdr_backup::verify;
use etcdr_repository::{Identities, Overlap, Repository, Work};
use etcdr_schemas::report::{
    AuditOutcome, AuditReport, AuditResult, AuditState, Finding, Level, Severity, VerifyVerdict,
};
use etcdr_schemas::{ClusterName, Diagnose, ExitCode, NoProgress, Progress, SnapshotId};
use etcdr_setup::Clock;
use futures_util::StreamExt as _;

use super::choose::{self, Budget};
use super::manifest_facts::{AuditedSnapshots, ManifestState};
use super::{Stop, kinds};
use crate::Error;

/// The maximum number of findings that are retained for one snapshot.
pub(super) const MAX_FINDINGS_PER_SNAPSHOT: usize = 20;

/// The number of consecutive snapshots that may fail with a transient error before the audit stops.
const MAX_CONSECUTIVE_FAILURES: u32 = 3;

/// The least that a snapshot counts against the budget for overlapping if it is decompressed, which
/// needs threads and buffers of its own.
const MIN_DECOMPRESSED_BYTES: u64 = 1 << 20;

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
    /// Verifies the next snapshots, up to `max_batch` at once. Returns the reason if no
    /// further snapshot can follow.
    pub(super) async fn verify_next(
        &self,
        queue: &mut AuditQueue,
        max_batch: usize,
        budget: &mut Budget,
        stop: &mut Stop,
    ) -> Option<AuditState> {
        let Some(first) = queue.pending.front() else { return Some(AuditState::Complete) };
        if !budget.allows_read(self.bytes_to_read(first), (self.clock)()) {
            return Some(AuditState::OutOfBudget);
        }

        let mut overlap = self.repository.overlap(Work::Transfer).at_most(max_batch);
        if self.level > Level::Object {
            overlap = overlap.at_most(self.identities.max_concurrent_uses());
        }
        let batch = self.next_batch(queue, budget, &overlap);
        let mut checks = overlap.run(batch.into_iter().map(|id| self.verify_unless_deleted(id)));

        loop {
            let next = tokio::select! {
                biased;
                () = stop.wait() => return Some(AuditState::Interrupted),
                next = checks.next() => next,
            };
            let (id, check) = next?;
            queue.pending.pop_front();
            match check {
                Checked::Deleted => queue.deleted_during_audit.push(id),
                Checked::Unknown => {}
                Checked::Verified(verification) => self.record(verification, queue, budget),
            }
            if queue.consecutive_failures >= MAX_CONSECUTIVE_FAILURES {
                self.abort(queue);
                return Some(AuditState::Interrupted);
            }
        }
    }

    /// Returns the next pending snapshot, and those after it that fit into `overlap`. Together,
    /// they take at most half of the remaining bytes, so that the segments get their share.
    fn next_batch(
        &self,
        queue: &AuditQueue,
        budget: &Budget,
        overlap: &Overlap<'_>,
    ) -> Vec<SnapshotId> {
        let count = overlap.count_fitting(queue.pending.iter().map(|id| self.bytes_in_flight(id)));
        let mut batch = Vec::new();
        let mut bytes = 0_u64;
        for id in queue.pending.iter().take(count) {
            bytes = bytes.saturating_add(self.bytes_to_read(id));
            if !batch.is_empty() && budget.bytes.is_some_and(|remaining| bytes > remaining / 2) {
                break;
            }
            batch.push(*id);
        }
        batch
    }

    /// Returns the size with which a snapshot counts against the budget for overlapping.
    fn bytes_in_flight(&self, id: &SnapshotId) -> u64 {
        let Some(details) = self.audited_snapshots.get(id).and_then(|fact| fact.details()) else {
            return 0;
        };
        match self.level {
            Level::Manifest => 0,
            Level::Object => details.stored_size,
            _ => details.stored_size.max(details.plain_size).max(MIN_DECOMPRESSED_BYTES),
        }
    }

    async fn verify_unless_deleted(&self, id: SnapshotId) -> (SnapshotId, Checked) {
        let Some(verification) = self.verify_snapshot(&id).await else {
            return (id, Checked::Unknown);
        };
        let was_deleted = !verification.has_passed()
            && self.repository.was_deliberately_deleted(self.cluster, &id).await.unwrap_or(false);
        (id, if was_deleted { Checked::Deleted } else { Checked::Verified(verification) })
    }

    fn record(
        &self,
        SnapshotVerification { result, is_transient_failure }: SnapshotVerification,
        queue: &mut AuditQueue,
        budget: &mut Budget,
    ) {
        queue.consecutive_failures =
            if is_transient_failure { queue.consecutive_failures + 1 } else { 0 };
        budget.deduct_bytes(result.bytes);
        queue.bytes_read = queue.bytes_read.saturating_add(result.bytes);
        self.progress.advance(result.bytes);
        queue.results.push(result);
    }

    /// Records why the audit ends, and returns the snapshots that failed last to the queue.
    fn abort(&self, queue: &mut AuditQueue) {
        let failures = queue.consecutive_failures;
        let last_finding = queue.results.last().and_then(|result| result.findings.first());
        let cause = last_finding.map(|finding| finding.message.as_str()).unwrap_or_default();
        let message = format!(
            "requests to the storage backend failed for {failures} snapshots in a row: {cause}"
        );
        queue.abort_reason = Some(kinds::UNCHECKED.at(self.cluster.to_string(), message));
        requeue_last_results(queue, failures);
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

/// The outcome for a pending snapshot.
enum Checked {
    Verified(SnapshotVerification),
    /// Another command has deleted the snapshot in the meantime.
    Deleted,
    /// The snapshot is not among the audited manifests.
    Unknown,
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
