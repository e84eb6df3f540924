//! Compares the source member with the change archive while its snapshot is stored.

use std::time::Duration;

use etcdr_node::response_timeout;
use etcdr_repository::Repository;
use etcdr_schemas::lineage::State;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::stream::{SegmentHeader, TimelineId};
use etcdr_schemas::{ClusterName, Revision};
use etcdr_setup::backup_cache::BackupCacheLoader;

use super::query::ETCD_QUERY_TIMEOUT;
use super::source::SourceMember;
use crate::Error;
use crate::save::member_records::{
    MAX_CATCH_UP_REVISIONS, RecordComparison, compare_with_member, read_earlier_headers,
    read_last_segments, timeline_watch_gate,
};
use crate::save::timeline_answers::{TimelineObservation, decide_answers, select_timelines};
use crate::save::watch_gate::WatchGate;

/// The timeout for comparing one timeline, so that no watch stays open throughout a long snapshot.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum number of forks that are compared. Each agent on one side of a split can store one.
const MAX_COMPARED_FORKS: usize = 4;

/// What a save has found out about the timelines of its etcd cluster.
#[derive(Debug, Default)]
pub(super) struct ObservedTimelines {
    /// The timelines that exist, or `None` if they were not listed.
    listed: Option<Vec<TimelineId>>,
    observations: Vec<TimelineObservation>,
}

impl ObservedTimelines {
    /// Observes the timelines while `work` runs, and for at most [`ETCD_QUERY_TIMEOUT`] after it
    /// has succeeded. Whatever fails or takes longer stays unknown.
    pub(super) async fn collect_during<T>(
        (repository, cluster): (&Repository, &ClusterName),
        source: &SourceMember,
        recent: &[Manifest],
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<(T, Self), Error> {
        let mut observed = Self::default();
        let mut observing = Box::pin(observed.collect(repository, cluster, source, recent));
        tokio::pin!(work);
        let output = tokio::select! {
            output = &mut work => {
                let output = output?;
                let _ = response_timeout(ETCD_QUERY_TIMEOUT, &mut observing).await;
                output
            }
            () = &mut observing => work.await?,
        };
        drop(observing);
        Ok((output, observed))
    }

    async fn collect(
        &mut self,
        repository: &Repository,
        cluster: &ClusterName,
        source: &SourceMember,
        recent: &[Manifest],
    ) {
        // Without a leader there is no linearizable read, and waiting for one would delay the save.
        let Some(status) = source.status().filter(|status| status.leader.is_some()) else { return };
        let Ok(mut timelines) = repository.recorded_timelines(cluster).await else { return };
        timelines.retain(|timeline| timeline.cluster_id == status.cluster_id);

        let previous = recent.iter().find(|it| it.cluster_id == Some(status.cluster_id));
        let previous = previous.map(Manifest::timeline_checks).unwrap_or_default();
        let selected = select_timelines(&timelines, &previous);
        self.listed = Some(timelines);

        let gate = &mut timeline_watch_gate(&source.client);
        self.observe(repository, cluster, gate, selected).await;

        // Only a member that differs from a timeline can have the changes of one of its forks.
        let differs = |observed: &TimelineObservation| {
            observed.cluster_revision < observed.end
                || matches!(observed.records, RecordComparison::Different { .. })
        };
        if self.observations.iter().any(differs) {
            let forks = repository.forks(cluster).await.unwrap_or_default().into_iter();
            let newest = forks.rev().filter(|fork| fork.cluster_id == status.cluster_id);
            self.observe(repository, cluster, gate, newest.take(MAX_COMPARED_FORKS).collect())
                .await;
        }
    }

    async fn observe(
        &mut self,
        repository: &Repository,
        cluster: &ClusterName,
        gate: &mut WatchGate<'_>,
        timelines: Vec<TimelineId>,
    ) {
        for timeline in timelines {
            let observing = observe_timeline(repository, cluster, gate, timeline);
            match response_timeout(COMPARISON_TIMEOUT, observing).await {
                Ok(Ok(observation)) => self.observations.extend(observation),
                Ok(Err(error)) => {
                    tracing::debug!(%error, history = %timeline, "cannot compare the timeline");
                }
                Err(_) => {
                    tracing::debug!(
                        history = %timeline,
                        "the comparison with the timeline timed out"
                    );
                }
            }
        }
    }

    /// Stores the answers in a manifest that has its lineage record. A suspect snapshot gets none,
    /// because its data may be wrong or out of date.
    pub(super) fn record_in(&self, manifest: &mut Manifest, recent: &[Manifest]) {
        if !manifest.suspect.is_empty() || self.listed.as_ref().is_some_and(Vec::is_empty) {
            return;
        }

        let recent: Vec<_> = recent.iter().map(State::from_manifest).collect();
        let snapshot = State::from_manifest(manifest);
        let mut checks = decide_answers(&snapshot, &recent, &self.observations);
        checks.retain(|check| {
            self.listed
                .as_ref()
                .is_none_or(|it| check.timeline.is_fork() || it.contains(&check.timeline))
        });
        manifest.set_timeline_checks(&checks);
    }
}

/// Reads the end of a timeline, and compares it with the member. Returns `None` if the timeline has
/// neither segments nor a trusted record.
async fn observe_timeline(
    repository: &Repository,
    cluster: &ClusterName,
    gate: &mut WatchGate<'_>,
    timeline: TimelineId,
) -> Result<Option<TimelineObservation>, Error> {
    let read_record = BackupCacheLoader::decide(repository, cluster, |cache| {
        let record = cache.timeline_record(timeline)?.as_ref().ok();
        Ok(record.filter(|(_, is_trusted)| *is_trusted).map(|(record, _)| record.clone()))
    });
    let (record, last) =
        tokio::join!(read_record, read_last_segments(repository, cluster, timeline));
    let (record, (segments, last)) = (record?, last?);
    let base = record.as_ref().map(|record| record.base);
    let fork_start = record.and_then(|it| it.after?.agreed_until).filter(|_| timeline.is_fork());

    // The read must follow the listing. It returns once the member has caught up, so a member that
    // lags lacks nothing.
    let client = gate.client;
    let cluster_revision = client.current_revision().await?;
    let compacted = client.compact_revision(None).await?.unwrap_or_default();
    let floor = compacted.max(Revision(cluster_revision.0.saturating_sub(MAX_CATCH_UP_REVISIONS)));

    let position = last.as_ref().and_then(SegmentHeader::plain_end);
    let end = last.as_ref().map(|header| header.last).or(base.map(|base| base.revision()));
    let Some(end) = end else { return Ok(None) };

    let mut records = RecordComparison::Impossible;
    if let Some(last) = last.filter(|last| last.first > floor && end <= cluster_revision) {
        let mut headers = read_earlier_headers(repository, &segments, last.first, floor).await?;
        headers.push(last);
        records = compare_with_member(gate, headers).await?;
    }
    // However few the writes of a fork are, the member has them if all were compared.
    if let RecordComparison::Same { after, is_conclusive } = &mut records {
        *is_conclusive |= Some(*after) == fork_start;
    }
    Ok(Some(TimelineObservation { timeline, base, end, position, cluster_revision, records }))
}
