//! Lists the timelines and segments of a cluster by reading segment headers, which needs no
//! decryption key.

use std::collections::BTreeMap;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, HoldState, ListedSegment, Repository};
use etcdr_schemas::report::StreamPart;
use etcdr_schemas::stream::{SegmentHeader, TimelineId, TimelineRecord};
use etcdr_schemas::{ClusterName, Revision, SnapshotId};

use crate::archive::graph::base_snapshots::Candidates;
use crate::archive::graph::coverage::{Edge, select_chain};
use crate::archive::graph::revision_times::start_of_period;
use crate::archive::graph::timeline_end::find_timeline_end;
use crate::archive::graph::timeline_records::read_or_rebuild_record;
use crate::archive::graph::timelines::{Timeline, sort_chronologically};
use crate::backup_cache::{BackupCacheLoader, ClusterBackupCache, UncachedObjects};

/// A timeline with its stored segments.
#[derive(Debug, Clone)]
pub struct SurveyedTimeline {
    /// The timeline record, which identifies the base snapshot and the previous timeline.
    pub record: TimelineRecord,
    /// The reason why the stored record is unusable, or `None` if it is valid. If this is set,
    /// `record` is reconstructed or unsigned.
    pub lost: Option<String>,
    /// The segments, sorted by first revision.
    pub segments: Vec<SurveyedSegment>,
    /// The last revision that each hold protects, including expired holds. A hold may be the reason
    /// why older segments still exist.
    pub held: Vec<Revision>,
    /// The revision up to which expired changes were deliberately deleted, if any.
    pub pruned_until: Option<Revision>,
    /// The last valid revision. Later revisions came from a member whose data differed from the
    /// majority's.
    pub agreed_until: Revision,
    /// The last revision of each range that retention has left without a base snapshot.
    expired: Vec<Revision>,
}

/// A stored segment with its header.
#[derive(Debug, Clone)]
pub struct SurveyedSegment {
    /// The segment's entry in the object listing.
    pub listed: ListedSegment,
    /// The segment header, or the reason why it is unusable.
    pub head: Result<SegmentHeader, String>,
}

/// Reads the segment headers of a cluster, grouped by timeline, oldest timeline first. Short
/// segments are left out if they start within an intact merged segment that another one follows
/// directly.
///
/// # Errors
/// Fails if the storage backend or a segment is unavailable.
pub async fn survey(
    repository: &Repository,
    cluster: &ClusterName,
) -> Result<Vec<SurveyedTimeline>, RepositoryError> {
    let mut loader = BackupCacheLoader::new(repository, cluster, DateTime::<Utc>::MIN_UTC);
    let histories = loader.survey(ClusterBackupCache::all_segments).await?;
    // The caller would report the object as corrupt.
    let segments = histories.iter().flat_map(|history| &history.segments);
    let segments = segments.filter_map(|it| loader.cache.unavailable_segment(&it.listed));
    let records = loader.cache.unavailable_records().map(|(_, error)| error);
    let unavailable = records.chain(segments).next().cloned();
    drop(loader);
    unavailable.and_then(Arc::into_inner).map_or(Ok(histories), Err)
}

/// Like [`survey`], but leaves out most of the segments that precede the time `since`, and treats
/// unavailable ones as unusable.
pub(super) async fn survey_since(
    repository: &Repository,
    cluster: &ClusterName,
    since: DateTime<Utc>,
) -> Result<Vec<SurveyedTimeline>, RepositoryError> {
    let list = |cache: &ClusterBackupCache, history| {
        if let Some(end) = find_timeline_end(cache, history)?.filter(|end| end.head.to < since) {
            let mut last = cache.last_segments(history)?;
            last.retain(|segment| segment.first >= end.head.first);
            return Ok(last);
        }
        cache.segments_within(history, start_of_period(cache, history, since)?..=Revision(i64::MAX))
    };
    BackupCacheLoader::new(repository, cluster, DateTime::<Utc>::MIN_UTC).survey(list).await
}

impl BackupCacheLoader<'_> {
    /// Returns the timelines with the segments that `list` selects.
    pub(super) async fn survey<F>(
        &mut self,
        list: F,
    ) -> Result<Vec<SurveyedTimeline>, RepositoryError>
    where
        F: Fn(&ClusterBackupCache, TimelineId) -> Result<Vec<ListedSegment>, UncachedObjects>,
    {
        let read = self.load_until_decided(|cache| {
            UncachedObjects::collect_all(cache.timeline_ids()?.iter().map(|id| {
                let segments = with_headers(cache, &list(cache, *id)?)?;
                let (record, lost) =
                    match (read_or_rebuild_record(cache, *id)?, cache.timeline_record(*id)?) {
                        (Some(resolved), _) => (resolved.record, resolved.stored_record_problem),
                        // The segments are reported even if nothing confirms their record.
                        (None, Ok((record, _))) if !segments.is_empty() => {
                            (record.clone(), Some("the record is not signed".to_owned()))
                        }
                        (None, _) => return Ok(None),
                    };
                let (held, pruned_until, agreed_until, expired) = Default::default();
                Ok(Some(SurveyedTimeline {
                    record,
                    lost,
                    segments,
                    held,
                    pruned_until,
                    agreed_until,
                    expired,
                }))
            }))
        });
        let mut histories: Vec<_> = read.await?.into_iter().flatten().collect();
        if histories.is_empty() {
            return Ok(histories);
        }

        sort_chronologically(&mut histories, |history| &history.record);
        let (repository, cluster) = (self.source.repository, self.source.cluster);
        let holds = repository.holds(cluster, DateTime::<Utc>::MIN_UTC).await?;
        let deletion_log = repository.ledger(cluster).await?;
        for (timeline, history) in timelines_of(&histories).into_iter().zip(&mut histories) {
            history.held = revisions_protected_by_holds(&holds, timeline.id);
            history.pruned_until = deletion_log.changes_until(timeline.id);
            history.agreed_until = timeline.last_valid_revision;
            let find = |cache: &_| history.find_expired_parts(cache, &timeline);
            history.expired = self.load_until_decided(find).await?;
        }
        Ok(histories)
    }
}

pub(super) fn timelines_of(histories: &[SurveyedTimeline]) -> Vec<Timeline> {
    Timeline::from_records(&histories.iter().map(|history| &history.record).collect::<Vec<_>>())
}

pub(super) fn with_headers(
    cache: &ClusterBackupCache,
    listed: &[ListedSegment],
) -> Result<Vec<SurveyedSegment>, UncachedObjects> {
    UncachedObjects::collect_all(listed.iter().map(|segment| {
        let head = cache.segment_header(segment)?.clone().map_err(|error| error.to_string());
        Ok(SurveyedSegment { listed: cache.prefetched(segment).clone(), head })
    }))
}

/// Returns the last revision that each hold protects in the given timeline.
pub(super) fn revisions_protected_by_holds(
    holds: &BTreeMap<SnapshotId, HoldState>,
    history: TimelineId,
) -> Vec<Revision> {
    let held_ranges = holds.values().filter_map(|state| match state {
        HoldState::Holds(hold) => Some(hold.moments()),
        _ => None,
    });
    let in_timeline = held_ranges.flatten().filter(|moments| moments.history == history);
    in_timeline.map(|moments| moments.last).collect()
}

impl SurveyedTimeline {
    /// Returns the newest revision for which a HashKV of the members was recorded.
    #[must_use]
    pub fn last_hashed_revision(&self) -> Option<Revision> {
        let heads = self.intact_headers();
        heads.filter_map(|head| Some(head.hash_kv.as_ref()?.revision)).max()
    }

    /// Returns the last revision of the segment that contains `revision` or starts right after it.
    /// Returns `revision` if there is no such segment.
    pub(super) fn end_of_segment(&self, revision: Revision) -> Revision {
        let heads = self.intact_headers();
        let containing =
            heads.filter(|head| head.first.0 <= revision.0 + 1 && head.last >= revision);
        containing.map(|head| head.last).max().unwrap_or(revision)
    }

    /// Returns the contiguous ranges of archived revisions that have not expired, in order.
    #[must_use]
    pub fn parts(&self) -> Vec<StreamPart> {
        let mut parts = self.recorded_parts();
        parts.retain(|part| !self.expired.contains(&part.last));
        parts
    }

    /// Returns the last revision of each range that has neither a snapshot nor retained changes. A
    /// timeline's record outlives both. Retained changes without a snapshot are damage instead.
    fn find_expired_parts(
        &self,
        cache: &ClusterBackupCache,
        timeline: &Timeline,
    ) -> Result<Vec<Revision>, UncachedObjects> {
        let mut expired = Vec::new();
        for part in self.recorded_parts() {
            if !self.segments.is_empty() && self.pruned_until < Some(part.last) {
                continue;
            }
            let bases = Candidates::new(timeline, &cache.snapshots()?.ids, part.last).in_window;
            if bases.iter().all(|base| base.revision().0 < part.first.0.saturating_sub(1)) {
                expired.push(part.last);
            }
        }
        Ok(expired)
    }

    /// Returns the contiguous ranges of the record and the segments, in order. A timeline without
    /// changes has one range, the revision of its base snapshot.
    pub(super) fn recorded_parts(&self) -> Vec<StreamPart> {
        let history = self.record.history;
        let mut heads: Vec<_> = self.intact_headers().collect();
        heads.retain(|head| head.first <= self.agreed_until);
        let edges: Vec<_> = heads.iter().copied().map(Edge::from).collect();

        let mut parts = Vec::new();
        let mut part = StreamPart::from_base_snapshot(history, self.record.base);
        let mut skipped = 0;
        loop {
            let remaining = edges.get(skipped..).unwrap_or_default();
            let chain = select_chain(remaining, part.last, self.agreed_until);
            if let Some(head) = chain.indexes.last().and_then(|index| heads.get(skipped + index)) {
                let last = head.last.min(self.agreed_until);
                let segments = chain.indexes.len() as u64;
                parts.push(StreamPart { last, to: head.to, until: head.until, segments, ..part });
            }

            // The next range follows a gap, or belongs to another history.
            let is_later =
                |head: &&&SegmentHeader| head.last.min(self.agreed_until) > chain.reached;
            let mut later = heads.iter().enumerate().skip(skipped);
            let Some((index, head)) = later.find(|(_, head)| is_later(head)) else { break };
            skipped = index;
            (part.first, part.last, part.from) =
                (head.first, Revision(head.first.0 - 1), head.from);
        }

        // The changes that followed the base snapshot may have expired.
        if parts.is_empty() { vec![part] } else { parts }
    }

    pub(super) fn intact_headers(&self) -> impl Iterator<Item = &SegmentHeader> {
        self.segments.iter().filter_map(|segment| segment.head.as_ref().ok())
    }
}
