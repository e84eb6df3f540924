//! Lists the timelines and segments of a cluster by reading segment headers, which needs no
//! decryption key.

use std::collections::BTreeMap;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, HoldState, ListedSegment, Repository};
use etcdr_schemas::report::StreamPart;
use etcdr_schemas::stream::{SegmentHeader, TimelineId, TimelineRecord};
use etcdr_schemas::{ClusterName, Revision, SnapshotId};
use etcdr_setup::backup_cache::{BackupCacheLoader, ClusterBackupCache, UncachedObjects};

use crate::archive::graph::base_snapshots::Candidates;
use crate::archive::graph::coverage::{Edge, select_chain};
use crate::archive::graph::revision_times::start_of_period;
use crate::archive::graph::timeline_end::find_timeline_end;
use crate::archive::graph::timeline_records::read_or_rebuild_record;
use crate::archive::graph::timelines::{Timeline, sort_chronologically};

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
    pub header: Result<SegmentHeader, String>,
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
    let timelines = survey_segments(&mut loader, ClusterBackupCache::all_segments).await?;
    // The caller would report the object as corrupt.
    let segments = timelines.iter().flat_map(|timeline| &timeline.segments);
    let segments = segments.filter_map(|it| loader.cache.unavailable_segment(&it.listed));
    let records = loader.cache.unavailable_records().map(|(_, error)| error);
    let unavailable = records.chain(segments).next().cloned();
    drop(loader);
    unavailable.and_then(Arc::into_inner).map_or(Ok(timelines), Err)
}

/// Like [`survey`], but leaves out most of the segments that precede the time `since`, and treats
/// unavailable ones as unusable.
pub(crate) async fn survey_since(
    repository: &Repository,
    cluster: &ClusterName,
    since: DateTime<Utc>,
) -> Result<Vec<SurveyedTimeline>, RepositoryError> {
    survey_period(repository, cluster, since, Revision(i64::MAX)).await
}

/// Like [`survey_since`], but also leaves out the segments that start after revision `last`.
pub async fn survey_period(
    repository: &Repository,
    cluster: &ClusterName,
    since: DateTime<Utc>,
    last: Revision,
) -> Result<Vec<SurveyedTimeline>, RepositoryError> {
    let list = |cache: &ClusterBackupCache, timeline| {
        if let Some(end) = find_timeline_end(cache, timeline)?.filter(|end| end.header.to < since) {
            let mut last = cache.last_segments(timeline)?;
            last.retain(|segment| segment.first >= end.header.first);
            return Ok(last);
        }
        cache.segments_within(timeline, start_of_period(cache, timeline, since)?.min(last)..=last)
    };
    let mut loader = BackupCacheLoader::new(repository, cluster, DateTime::<Utc>::MIN_UTC);
    survey_segments(&mut loader, list).await
}

/// Returns the timelines with the segments that `list` selects.
pub(super) async fn survey_segments<F>(
    loader: &mut BackupCacheLoader<'_>,
    list: F,
) -> Result<Vec<SurveyedTimeline>, RepositoryError>
where
    F: Fn(&ClusterBackupCache, TimelineId) -> Result<Vec<ListedSegment>, UncachedObjects>,
{
    let read = loader.load_until_decided(|cache| {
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
    let mut timelines: Vec<_> = read.await?.into_iter().flatten().collect();
    if timelines.is_empty() {
        return Ok(timelines);
    }

    sort_chronologically(&mut timelines, |timeline| &timeline.record);
    let (repository, cluster) = (loader.source.repository, loader.source.cluster);
    let holds = Box::pin(repository.holds(cluster, DateTime::<Utc>::MIN_UTC));
    let (holds, deletion_log) = tokio::try_join!(holds, Box::pin(repository.ledger(cluster)))?;
    for (timeline, surveyed) in timelines_of(&timelines).into_iter().zip(&mut timelines) {
        surveyed.held = revisions_protected_by_holds(&holds, timeline.id);
        surveyed.pruned_until = deletion_log.changes_until(timeline.id);
        surveyed.agreed_until = timeline.last_valid_revision;
        let find = |cache: &_| surveyed.find_expired_parts(cache, &timeline);
        surveyed.expired = loader.load_until_decided(find).await?;
    }
    Ok(timelines)
}

pub(super) fn timelines_of(timelines: &[SurveyedTimeline]) -> Vec<Timeline> {
    Timeline::from_records(&timelines.iter().map(|timeline| &timeline.record).collect::<Vec<_>>())
}

pub(super) fn with_headers(
    cache: &ClusterBackupCache,
    listed: &[ListedSegment],
) -> Result<Vec<SurveyedSegment>, UncachedObjects> {
    UncachedObjects::collect_all(listed.iter().map(|segment| {
        let header = cache.segment_header(segment)?.clone().map_err(|error| error.to_string());
        Ok(SurveyedSegment { listed: cache.prefetched(segment).clone(), header })
    }))
}

/// Returns the last revision that each hold protects in the given timeline.
pub(super) fn revisions_protected_by_holds(
    holds: &BTreeMap<SnapshotId, HoldState>,
    timeline: TimelineId,
) -> Vec<Revision> {
    let held_ranges = holds.values().filter_map(|state| match state {
        HoldState::Holds(hold) => Some(hold.points()),
        _ => None,
    });
    let in_timeline = held_ranges.flatten().filter(|points| points.timeline == timeline);
    in_timeline.map(|points| points.last).collect()
}

impl SurveyedTimeline {
    /// Returns the newest revision for which a HashKV of the members was recorded.
    #[must_use]
    pub fn last_hashed_revision(&self) -> Option<Revision> {
        let headers = self.intact_headers();
        headers.filter_map(|header| Some(header.hash_kv.as_ref()?.revision)).max()
    }

    /// Returns the last revision of the segment that contains `revision` or starts right after it.
    /// Returns `revision` if there is no such segment.
    pub(super) fn end_of_segment(&self, revision: Revision) -> Revision {
        let headers = self.intact_headers();
        let containing =
            headers.filter(|header| header.first.0 <= revision.0 + 1 && header.last >= revision);
        containing.map(|header| header.last).max().unwrap_or(revision)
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
        let timeline = self.record.timeline;
        let mut headers: Vec<_> = self.intact_headers().collect();
        headers.retain(|header| header.first <= self.agreed_until);
        let edges: Vec<_> = headers.iter().copied().map(Edge::from).collect();

        let mut parts = Vec::new();
        let mut part = StreamPart::from_base_snapshot(timeline, self.record.base);
        let mut skipped = 0;
        loop {
            let remaining = edges.get(skipped..).unwrap_or_default();
            let chain = select_chain(remaining, part.last, self.agreed_until);
            if let Some(header) =
                chain.indexes.last().and_then(|index| headers.get(skipped + index))
            {
                let last = header.last.min(self.agreed_until);
                let segments = chain.indexes.len() as u64;
                parts.push(StreamPart {
                    last,
                    to: header.to,
                    until: header.until,
                    segments,
                    ..part
                });
            }

            // The next range follows a gap, or belongs to another history.
            let is_later =
                |header: &&&SegmentHeader| header.last.min(self.agreed_until) > chain.reached;
            let mut later = headers.iter().enumerate().skip(skipped);
            let Some((index, header)) = later.find(|(_, header)| is_later(header)) else { break };
            skipped = index;
            (part.first, part.last, part.from) =
                (header.first, Revision(header.first.0 - 1), header.from);
        }

        // The changes that followed the base snapshot may have expired.
        if parts.is_empty() { vec![part] } else { parts }
    }

    pub(super) fn intact_headers(&self) -> impl Iterator<Item = &SegmentHeader> {
        self.segments.iter().filter_map(|segment| segment.header.as_ref().ok())
    }
}
