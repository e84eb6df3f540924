//! Audits the change archive: checks all segment headers, and verifies segment bodies in batches.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_backup::Error as BackupError;
use etcdr_backup::archive::reading::check::{self, ArchiveHeaders, SegmentOutcome};
use etcdr_backup::archive::{Finder, PointName};
use etcdr_repository::{Error as RepositoryError, Identities, Lineages, Listing, Repository};
use etcdr_schemas::report::{AuditState, Finding, Level};
use etcdr_schemas::{ClusterName, Diagnose as _, ExitCode, Progress, SnapshotId};
use etcdr_setup::Clock;

use super::choose::Budget;
use super::manifest_facts::AuditedSnapshots;
use super::segment_queue::{NeededChanges, Needs, SegmentQueue};
use super::verifier::AuditQueue;
use super::{AuditRequest, Stop, kinds, sequence};

/// Reads the segment headers. Returns them with the problems that they show, and with the changes
/// that are in this host's local state but have disappeared.
pub(super) async fn check_headers(
    repository: &Repository,
    request: &AuditRequest,
    snapshots: &[SnapshotId],
    now: DateTime<Utc>,
) -> (ArchiveHeaders, Vec<Finding>) {
    let cluster = &request.cluster;
    let read = async {
        let headers = ArchiveHeaders::read(repository, cluster).await?;
        let gone = request.memory.missing_changes(repository, cluster, now).await?;
        Ok::<_, RepositoryError>((headers, gone))
    };

    match read.await {
        Ok((headers, gone)) => {
            let mut findings = headers.findings(snapshots);
            findings.extend(check::missing_change_findings(&gone, &findings));
            (headers, findings)
        }
        Err(error) => {
            let is_damaged = error.diagnosis().code == ExitCode::Damaged;
            let kind = if is_damaged { check::DAMAGED } else { kinds::UNCHECKED };
            let finding = kind.at(format!("{cluster}/deltas"), error.to_string());
            (ArchiveHeaders::default(), vec![finding])
        }
    }
}

/// Reports a second live cluster that the snapshots alone do not show yet.
pub(super) async fn check_handover(
    repository: &Repository,
    cluster: &ClusterName,
    listing: &Listing,
    facts: &AuditedSnapshots,
    now: DateTime<Utc>,
) -> Option<Finding> {
    let candidates = facts.restore_candidates(now);
    let lineages = Lineages::new(&candidates, &sequence::snapshot_states(&facts.manifests));
    if facts.timelines.is_empty() || !lineages.clusters(&candidates).interleaved.is_empty() {
        return None;
    }

    let live = match repository.live_clusters(cluster, listing, &lineages, &candidates).await {
        Ok(live) => live,
        Err(error) => {
            return Some(kinds::UNCHECKED.at(format!("{cluster}/deltas"), error.to_string()));
        }
    };
    let ids: Vec<_> = live.ambiguous()?.iter().map(ToString::to_string).collect();
    let message = format!("etcd clusters {} were backed up at the same time", ids.join(" and "));
    Some(kinds::CLUSTERS_INTERLEAVE.at(cluster.to_string(), message))
}

/// Finds the changes that the most important recovery points need. A failure only affects the order
/// of the audit, and the headers show its cause.
pub(super) async fn find_needs(
    repository: &Repository,
    cluster: &ClusterName,
    facts: &AuditedSnapshots,
    now: DateTime<Utc>,
) -> Needs {
    if facts.timelines.is_empty() {
        return Needs::default();
    }

    let states = sequence::snapshot_states(&facts.manifests);
    let lineages =
        Lineages::with_timelines(&facts.restore_candidates(now), &states, &facts.timelines);
    let lost_ends = lineages.ends().into_iter().filter(|end| end.is_lost).flat_map(|end| {
        let after = end.last_snapshot.revision();
        end.timelines.into_iter().map(move |timeline| NeededChanges { timeline, after })
    });

    let no_identities = Identities::none();
    let finder = Finder::new(repository, cluster, &no_identities, now);
    let newest = match Box::pin(finder.find(PointName::Now, None)).await {
        Err(BackupError::NotCovered { before: Some(reached), .. }) => {
            Box::pin(finder.find(PointName::Revision(reached), None)).await
        }
        newest => newest,
    };

    let now = newest.ok().flatten().map(|point| {
        (
            NeededChanges { timeline: point.timeline, after: point.base.revision() },
            point.base.time(),
        )
    });
    Needs { now, lost_ends: lost_ends.collect() }
}

/// The context for verifying the segments of one cluster.
pub(super) struct SegmentVerifier<'a> {
    pub(super) finder: Finder<'a>,
    pub(super) level: Level,
    pub(super) clock: &'a Clock,
    pub(super) progress: &'a Arc<dyn Progress>,
}

impl SegmentVerifier<'_> {
    /// Verifies the next batch of segments, of at most `max_bytes`. Returns the reason if no
    /// further batch can follow.
    pub(super) async fn verify_next(
        &self,
        segments: &mut SegmentQueue,
        queue: &mut AuditQueue,
        (max_bytes, budget): (u64, &mut Budget),
        stop: &mut Stop,
    ) -> Option<AuditState> {
        if segments.next_segments().next().is_none() {
            return Some(AuditState::Complete);
        }
        let batch = check::take_batch(self.finder.repository, segments.next_segments(), max_bytes);
        if batch.is_empty() || !budget.allows_read(0, (self.clock)()) {
            return Some(AuditState::OutOfBudget);
        }

        let results = tokio::select! {
            biased;
            () = stop.wait() => return Some(AuditState::Interrupted),
            results = check::verify_batch(&self.finder, &batch, self.level) => results,
        };
        let batch: Vec<_> = batch.into_iter().cloned().collect();

        for (segment, result) in batch.iter().zip(results) {
            let outcome = match result {
                Ok(outcome) => outcome,
                Err(error) => {
                    let finding = check::UNCHECKED.at(segment.key(), error.to_string());
                    // The request was already retried, and the segment stays pending.
                    if !error.is_permanent() {
                        queue.abort_reason = Some(Finding { place: self.place(), ..finding });
                        return Some(AuditState::Interrupted);
                    }
                    SegmentOutcome::Failed(finding)
                }
            };

            if !matches!(outcome, SegmentOutcome::Gone) {
                budget.deduct_bytes(segment.size);
                queue.bytes_read = queue.bytes_read.saturating_add(segment.size);
            }
            self.progress.advance(segment.size);
            segments.finish_next(outcome);
        }
        None
    }

    fn place(&self) -> String {
        format!("{}/deltas", self.finder.cluster)
    }
}
