//! Lists the timelines and segments of a cluster by reading segment headers, which needs no
//! decryption key.

use std::collections::BTreeMap;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, HoldState, ListedSegment, Repository};
use etcdr_schemas::report::StreamPart;
use etcdr_schemas::stream::{HistoryId, HistoryRecord, SegmentHead};
use etcdr_schemas::{ClusterName, Revision, SnapshotId};

use crate::archive::graph::coverage::{Edge, select_chain};
use crate::archive::graph::revision_times::start_of_period;
use crate::archive::graph::timeline_end::find_timeline_end;
use crate::archive::graph::timeline_records::{
    ResolvedTimelineRecord, read_or_rebuild_record, resolve_record_or_unsigned,
};
use crate::archive::graph::timelines::{Timeline, sort_chronologically};
use crate::backup_cache::{
    BackupCacheLoader, CachedRead, ClusterBackupCache, UncachedObjects, is_unavailable,
};

/// A timeline with its stored segments.
#[derive(Debug, Clone)]
pub struct SurveyedHistory {
    /// The timeline record, which identifies the base snapshot and the previous timeline.
    pub record: HistoryRecord,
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
}

/// A stored segment with its header.
#[derive(Debug, Clone)]
pub struct SurveyedSegment {
    /// The segment's entry in the object listing.
    pub listed: ListedSegment,
    /// The segment header, or the reason why it is unusable.
    pub head: Result<SegmentHead, String>,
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
) -> Result<Vec<SurveyedHistory>, RepositoryError> {
    let (histories, unavailable) =
        survey_timelines(repository, cluster, ClusterBackupCache::all_segments).await?;
    // The caller would report the object as corrupt.
    unavailable.and_then(Arc::into_inner).map_or(Ok(histories), Err)
}

/// Like [`survey`], but treats unavailable segments as unusable.
pub(crate) async fn survey_readable(
    repository: &Repository,
    cluster: &ClusterName,
) -> Result<Vec<SurveyedHistory>, RepositoryError> {
    Ok(survey_timelines(repository, cluster, ClusterBackupCache::all_segments).await?.0)
}

/// Like [`survey_readable`], but leaves out most of the segments that precede the time `since`.
pub(super) async fn survey_since(
    repository: &Repository,
    cluster: &ClusterName,
    since: DateTime<Utc>,
) -> Result<Vec<SurveyedHistory>, RepositoryError> {
    let list = |cache: &ClusterBackupCache, history| {
        if let Some(end) = find_timeline_end(cache, history)?.filter(|end| end.head.to < since) {
            let mut last = cache.last_segments(history)?;
            last.retain(|segment| segment.first >= end.head.first);
            return Ok(last);
        }
        cache.segments_within(history, start_of_period(cache, history, since)?..=Revision(i64::MAX))
    };
    Ok(survey_timelines(repository, cluster, list).await?.0)
}

/// Returns the timelines with the segments that `list` selects, and the error of one of the objects
/// that are unavailable.
async fn survey_timelines(
    repository: &Repository,
    cluster: &ClusterName,
    list: impl Fn(&ClusterBackupCache, HistoryId) -> Result<Vec<ListedSegment>, UncachedObjects>,
) -> Result<(Vec<SurveyedHistory>, Option<Arc<RepositoryError>>), RepositoryError> {
    let read = BackupCacheLoader::decide(repository, cluster, |cache| {
        let timelines = UncachedObjects::collect_all(cache.timeline_ids()?.iter().map(|id| {
            let listed = list(cache, *id)?;
            let resolved = if listed.is_empty() {
                read_or_rebuild_record(cache, *id)?
            } else {
                resolve_record_or_unsigned(cache, *id)?
            };
            let Some(resolved) = resolved else { return Ok(None) };

            let heads = listed.iter().map(|segment| cache.segment_header(segment));
            let heads = UncachedObjects::collect_all(heads)?.into_iter().cloned();
            let listed = listed.iter().map(|segment| cache.prefetched(segment).clone());
            Ok(Some((resolved, listed.zip(heads).collect::<Vec<_>>())))
        }))?;
        Ok((timelines, cache.unavailable_records().next().map(|(_, error)| Arc::clone(error))))
    });

    let (timelines, unavailable) = read.await?;
    let mut listings: Vec<_> = timelines.into_iter().flatten().collect();
    let heads = listings.iter().flat_map(|(_, segments)| segments).map(|(_, head)| head);
    let mut errors = heads.filter_map(|head| head.as_ref().err());
    let unavailable = unavailable.or_else(|| errors.find(|error| is_unavailable(error)).cloned());
    if listings.is_empty() {
        return Ok((Vec::new(), unavailable));
    }

    sort_chronologically(&mut listings, |(resolved, _)| &resolved.record);
    let records: Vec<_> = listings.iter().map(|(resolved, _)| &resolved.record).collect();
    let timelines = Timeline::from_records(&records);

    let holds = repository.holds(cluster, DateTime::<Utc>::MIN_UTC).await?;
    let deletion_log = repository.ledger(cluster).await?;

    let to_surveyed = |(listed, head): (_, CachedRead<_>)| SurveyedSegment {
        listed,
        head: head.map_err(|error| error.to_string()),
    };
    let mut surveyed = Vec::new();
    for (
        (ResolvedTimelineRecord { record, stored_record_problem: problem, .. }, listed),
        timeline,
    ) in listings.into_iter().zip(timelines)
    {
        surveyed.push(SurveyedHistory {
            record,
            lost: problem,
            segments: listed.into_iter().map(to_surveyed).collect(),
            held: revisions_protected_by_holds(&holds, timeline.id),
            pruned_until: deletion_log.changes_until(timeline.id),
            agreed_until: timeline.last_valid_revision,
        });
    }
    Ok((surveyed, unavailable))
}

/// Returns the last revision that each hold protects in the given timeline.
pub(super) fn revisions_protected_by_holds(
    holds: &BTreeMap<SnapshotId, HoldState>,
    history: HistoryId,
) -> Vec<Revision> {
    let held_ranges = holds.values().filter_map(|state| match state {
        HoldState::Holds(hold) => Some(hold.moments()),
        _ => None,
    });
    let in_timeline = held_ranges.flatten().filter(|moments| moments.history == history);
    in_timeline.map(|moments| moments.last).collect()
}

impl SurveyedHistory {
    /// Returns the newest revision for which a HashKV of the members was recorded.
    #[must_use]
    pub fn last_hashed_revision(&self) -> Option<Revision> {
        let heads = self.segments.iter().filter_map(|segment| segment.head.as_ref().ok());
        heads.filter_map(|head| Some(head.hash_kv.as_ref()?.revision)).max()
    }

    /// Returns the last revision of the segment that contains `revision` or starts right after it.
    /// Returns `revision` if there is no such segment.
    pub(super) fn end_of_segment(&self, revision: Revision) -> Revision {
        let heads = self.segments.iter().filter_map(|segment| segment.head.as_ref().ok());
        let containing =
            heads.filter(|head| head.first.0 <= revision.0 + 1 && head.last >= revision);
        containing.map(|head| head.last).max().unwrap_or(revision)
    }

    /// Returns the contiguous ranges of archived revisions, in order. A timeline without changes
    /// has one range, the revision of its base snapshot.
    #[must_use]
    pub fn parts(&self) -> Vec<StreamPart> {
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
            let is_later = |head: &&&SegmentHead| head.last.min(self.agreed_until) > chain.reached;
            let mut later = heads.iter().enumerate().skip(skipped);
            let Some((index, head)) = later.find(|(_, head)| is_later(head)) else { break };
            skipped = index;
            (part.first, part.last, part.from) =
                (head.first, Revision(head.first.0 - 1), head.from);
        }

        // The changes that followed the base snapshot may have expired.
        if parts.is_empty() { vec![part] } else { parts }
    }

    pub(super) fn intact_headers(&self) -> impl Iterator<Item = &SegmentHead> {
        self.segments.iter().filter_map(|segment| segment.head.as_ref().ok())
    }
}
