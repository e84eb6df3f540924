//! Continues an existing timeline after checking that the member has the same changes.

use std::time::Duration;

use etcdr_repository::{ListedSegment, Repository};
use etcdr_schemas::lineage::{RecordRange, State};
use etcdr_schemas::stream::{HistoryId, SegmentHead};
use etcdr_schemas::{Revision, SnapshotId};
use tokio::time::timeout;

use super::archiver::{ArchiveSession, Archiver, ResumePosition};
use super::offline_start::StorageOutageReader;
use super::timeline_start::ActiveTimeline;
use crate::Error;
use crate::archive::graph::base_snapshots::is_known_to_contain;
use crate::archive::graph::breaks::leaves_timeline;
use crate::archive::graph::recovery_point::FoundMoment;
use crate::archive::graph::timeline_records::{ResolvedTimelineRecord, read_timeline_record};
use crate::backup::member_records::{
    MAX_CATCH_UP_REVISIONS, RecordComparison, compare_with_member, has_record_range,
    read_earlier_headers, read_last_segments,
};

/// The timeout for reading the last records of a snapshot from the member.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(15);

impl<'a> Archiver<'a> {
    /// Continues `newest`, the newest timeline of the cluster.
    ///
    /// The watch starts at the first revision of the newest segment, so that the segment's records
    /// can be compared with the member's. `offline` may have read those records already. It is
    /// consumed only on success.
    pub(super) async fn resume_newest_timeline(
        &self,
        session: &ArchiveSession,
        newest: Option<HistoryId>,
        offline: &mut Option<StorageOutageReader<'a>>,
    ) -> Result<ActiveTimeline<'a>, Error> {
        let ArchiveSession { repository, client, .. } = session;
        let cluster = &self.settings.config.cluster;
        let no_base = |why: String| Err(Error::NoBase { why });

        let Some(history) = newest else {
            return no_base("no changes have been archived for this cluster".to_owned());
        };
        // Undoing a restore brings back the old cluster, which then needs a new timeline to become
        // the newest again.
        let last_archived = self.last_timeline(repository).await?;
        if last_archived.is_some_and(|last| last.cluster_id != history.cluster_id) {
            return no_base("another etcd cluster was archived in the meantime".to_owned());
        }

        let (segments, newest_head) = read_last_segments(repository, cluster, history).await?;
        let (start_after, last) = match &newest_head {
            Some(head) => (Revision(head.first.0 - 1), head.last),
            None => {
                let Some(resolved) = read_timeline_record(repository, cluster, history).await?
                else {
                    return no_base(format!("timeline {history} no longer exists"));
                };
                let base = resolved.record.base.revision();
                (base, base)
            }
        };
        let base = self.verify_timeline_restorable(repository, history).await?.base;
        let current = self.check_not_rolled_back(session, base, last).await?;

        let compacted = client.compact_revision(None).await?.unwrap_or_default();
        match &newest_head {
            Some(head) => {
                self.compare_earlier_segments(session, &segments, head, compacted).await?;
            }
            None => self.compare_base_snapshot(session, (history, last), base, compacted).await?,
        }

        let position = ResumePosition {
            timeline: history,
            base_snapshot: base,
            start_after,
            newest_segment_header: newest_head,
        };
        if let Some(StorageOutageReader { reader, .. }) =
            offline.take_if(|offline| offline.reader.start_after <= start_after)
        {
            return Ok(ActiveTimeline { position, reader });
        }

        if compacted > start_after {
            return no_base(
                "etcd has compacted the revisions needed to resume archiving".to_owned(),
            );
        }
        if current.0 - start_after.0 > MAX_CATCH_UP_REVISIONS {
            return no_base(format!(
                "the change archive ends at revision {last}, which is too far behind to catch up"
            ));
        }

        let reader = self.open_watch(client, start_after).await?;
        *offline = None;
        Ok(ActiveTimeline { position, reader })
    }

    /// Returns the cluster's current revision. Fails if the cluster is behind the archived revision
    /// `last`, or if its Raft log does not continue the log of the snapshot `base`.
    async fn check_not_rolled_back(
        &self,
        session: &ArchiveSession,
        base: SnapshotId,
        last: Revision,
    ) -> Result<Revision, Error> {
        let ArchiveSession { repository, client, .. } = session;
        let cluster = &self.settings.config.cluster;

        // This read is linearizable, so a member that lags briefly is not mistaken for a rollback.
        let current = client.current_revision().await?;
        if current < last {
            let what = format!("the cluster went back from revision {last} to {current}");
            return Err(Error::Parted { what, first: Revision(current.0 + 1) });
        }

        let live = State::new(None, current, Some(client.status().await?.raft_index));
        if let Ok(base) = repository.manifest(cluster, &base).await
            && leaves_timeline(&State::from_manifest(&base.manifest), &live)
        {
            let what = "the cluster has a new Raft log".to_owned();
            return Err(Error::Parted { what, first: Revision(base.manifest.revision.0 + 1) });
        }
        Ok(current)
    }

    /// Compares the member's HashKV and its last records with those of the snapshot `base`. This is
    /// the only evidence about a timeline without changes, which is still at revision `start`.
    ///
    /// An upgrade of etcd can also change the hash, so a mismatch only calls for a new timeline.
    /// The lineage of its base snapshot shows whether there was a break. A compaction up to
    /// `compacted` that removed the evidence also calls for a new timeline.
    async fn compare_base_snapshot(
        &self,
        ArchiveSession { repository, client, member_status }: &ArchiveSession,
        (history, start): (HistoryId, Revision),
        base: SnapshotId,
        compacted: Revision,
    ) -> Result<(), Error> {
        let loaded = repository.manifest(&self.settings.config.cluster, &base).await.ok();
        let Some(manifest) = loaded.map(|loaded| loaded.manifest) else { return Ok(()) };
        let state = State::from_manifest(&manifest);
        if base.revision() > start && !is_known_to_contain(&state, history, start) {
            let why = format!("snapshot {base} cannot be compared with timeline {history}");
            return Err(Error::NoBase { why });
        }
        if compacted > manifest.compact_revision.unwrap_or_default() {
            let why = format!("etcd has compacted the revisions to compare with snapshot {base}");
            return Err(Error::NoBase { why });
        }

        let mut is_same = None;
        let saved = manifest.hash_kv;
        if let Some(saved) = saved.filter(|saved| saved.agreed.contains(&member_status.member_id))
            && let Ok(live) = client.hash_kv(Some(saved.revision)).await
            && live.compact_revision == saved.compact_revision
        {
            is_same = Some(live.hash == saved.hash)
                .filter(|is_same| !is_same || saved.revision >= base.revision());
        }

        // Most saves compute no hash, because that blocks the member's writes.
        let is_watchable = |it: &&RecordRange| {
            it.first > compacted
                && it.records > 0
                && it.last.0.saturating_sub(it.first.0) < MAX_CATCH_UP_REVISIONS
        };
        let last_range = state.fingerprint.ranges.last().filter(is_watchable);
        if let Some(range) = last_range.filter(|_| is_same.is_none()) {
            let compared = timeout(COMPARISON_TIMEOUT, has_record_range(client, *range)).await;
            is_same = compared.unwrap_or(Ok(None))?;
        }

        if is_same == Some(false) {
            let why = format!("the member's data differs from that of snapshot {base}");
            return Err(Error::NoBase { why });
        }
        Ok(())
    }

    /// Compares the segments before the newest one with the member's records.
    ///
    /// Comparing only the newest segment is not enough. A cluster that was rolled back may produce
    /// the same final changes again, for example when a deployment is repeated.
    async fn compare_earlier_segments(
        &self,
        session: &ArchiveSession,
        segments: &[ListedSegment],
        newest: &SegmentHead,
        compacted: Revision,
    ) -> Result<(), Error> {
        let ArchiveSession { repository, client, member_status } = session;
        let mut heads = read_earlier_headers(repository, segments, newest.first, compacted).await?;
        heads.retain(|head| head.last <= newest.last);

        let RecordComparison::Different { first, archived_from } =
            compare_with_member(client, &heads).await?
        else {
            return Ok(());
        };
        let what = format!(
            "the changes on member {} differ from those archived from member {archived_from}",
            member_status.member_id
        );
        Err(Error::Parted { what, first })
    }

    /// Returns the newest recovery point of a timeline, and fails if that point cannot be reached
    /// from a snapshot. Also rewrites the timeline record if it is missing or corrupt.
    pub(super) async fn verify_timeline_restorable(
        &self,
        repository: &Repository,
        history: HistoryId,
    ) -> Result<FoundMoment, Error> {
        let cluster = &self.settings.config.cluster;

        if let Some(ResolvedTimelineRecord { record, stored_record_problem: Some(why), .. }) =
            read_timeline_record(repository, cluster, history).await?
            && (self.rank)() == 0
        {
            tracing::warn!(%history, why, "rewriting the timeline record");
            repository.repair_history(&record).await?;
        }

        self.find_restorable_end(repository, history).await
    }
}
