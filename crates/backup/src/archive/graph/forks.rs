//! Finds the forks, which hold spooled changes that could not be added to their timeline, and plans
//! their restores.

use chrono::{DateTime, Utc};
use etcdr_repository::{ListedSegment, SnapshotName};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{
    SegmentHeader, SegmentKind, TimelineAnswer, TimelineId, TimelineRecord,
};
use etcdr_setup::backup_cache::{ALL_REVISIONS, ClusterBackupCache, UncachedObjects};

use super::CacheQueryResult;
use super::recovery_point::{FoundPoint, PointName};
use super::timeline_records::read_or_rebuild_record;
use crate::Error;

/// The maximum number of manifests that are searched for the proof that a fork is in a snapshot.
/// Later manifests repeat the proof, so only the newest ones are read.
const MAX_MANIFEST_READS: usize = 16;

/// Changes that continue a timeline at some revision, but are not part of it.
#[derive(Debug, Clone)]
pub(crate) struct Fork {
    pub(crate) record: TimelineRecord,
    /// The timeline that the fork leaves.
    pub(crate) timeline: TimelineId,
    /// The last revision that the fork shares with that timeline.
    pub(crate) shared_until: Revision,
    /// Whether the changes are proved to differ from the timeline's, or may be duplicates.
    pub(crate) differs: bool,
    /// The header of the last segment.
    pub(crate) end: SegmentHeader,
}

impl Fork {
    /// Returns the fork with this ID, unless it has no usable record or no intact segment.
    pub(crate) fn load(
        cache: &ClusterBackupCache,
        id: TimelineId,
    ) -> Result<Option<Self>, UncachedObjects> {
        let Some(resolved) = read_or_rebuild_record(cache, id)? else { return Ok(None) };
        for segment in list_segments(cache, id)?.iter().rev() {
            if let Ok(header) = cache.segment_header(segment)? {
                return Ok(Self::new(resolved.record, header.clone()));
            }
        }
        Ok(None)
    }

    pub(crate) fn new(record: TimelineRecord, end: SegmentHeader) -> Option<Self> {
        let after = record.after.as_ref().filter(|after| !after.timeline.is_fork())?;
        let (timeline, shared_until, differs) = (after.timeline, after.agreed_until?, after.apart);
        Some(Self { record, timeline, shared_until, differs, end })
    }

    /// Returns the name that restores the end of the fork.
    pub(crate) fn name(&self) -> SnapshotName {
        SnapshotName::in_timeline(self.end.last, self.record.timeline)
    }

    /// Returns the time at which the fork was stored.
    pub(crate) const fn stored_at(&self) -> DateTime<Utc> {
        self.record.begun_at
    }

    /// Returns `true` if the spooled segment `header` is the fork's next one, or already its last.
    pub(crate) fn takes(&self, header: &SegmentHeader) -> bool {
        let end = &self.end;
        let is_match = |own: Option<_>| {
            let positions = own.zip(header.start_position());
            // An agent that changes its anchor has joined the timeline again.
            let is_match = positions.map(|(own, other)| other == own);
            is_match.unwrap_or(end.writer.agent == header.writer.agent)
        };
        let is_next = end.last.0.checked_add(1) == Some(header.first.0);
        let is_last = (end.first, end.last, end.sum) == (header.first, header.last, header.sum);
        self.timeline == header.timeline
            && (is_next && is_match(end.end_position())
                || is_last && is_match(end.start_position()))
    }

    /// Returns `true` if a recent snapshot is proved to contain all of the fork's writes.
    pub(crate) fn is_in_snapshot(
        &self,
        cache: &ClusterBackupCache,
    ) -> Result<bool, UncachedObjects> {
        let ids = cache.snapshots()?.ids.iter().filter(|id| id.revision() >= self.end.last);
        let loaded = ids.take(MAX_MANIFEST_READS).map(|id| cache.manifest(id));
        let loaded = UncachedObjects::collect_all(loaded)?;
        let mut checks = loaded.into_iter().flatten().flat_map(|it| it.manifest.timeline_checks());
        Ok(checks.any(|check| {
            (check.timeline, check.answer) == (self.record.timeline, TimelineAnswer::Contains)
                && check.revision >= self.end.last
        }))
    }
}

pub(in crate::archive) fn list_segments(
    cache: &ClusterBackupCache,
    id: TimelineId,
) -> Result<&[ListedSegment], UncachedObjects> {
    cache.segments_starting(id, SegmentKind::Live, ALL_REVISIONS)
}

/// Finds a revision in a fork. `find_in_timeline` finds the point at which the fork starts.
pub(in crate::archive) fn find_in_fork(
    cache: &ClusterBackupCache,
    id: TimelineId,
    name: PointName,
    find_in_timeline: impl Fn(TimelineId, PointName) -> CacheQueryResult<FoundPoint>,
) -> CacheQueryResult<FoundPoint> {
    let not_covered =
        |before| Error::NotCovered { wanted: format!("{name}@{id}"), before, after: None };
    let (Some(fork), PointName::Revision(revision)) = (Fork::load(cache, id)?, name) else {
        return Err(not_covered(None).into());
    };
    let shared = fork.shared_until.min(revision);
    let start = find_in_timeline(fork.timeline, PointName::Revision(shared))?;
    if revision == shared {
        return Ok(start);
    }

    let mut segments = start.segments.clone();
    for (_, header) in &mut segments {
        header.hash_kv.take_if(|hash| hash.revision > shared);
    }
    let needed = list_segments(cache, id)?.iter().filter(|segment| segment.first <= revision);
    let needed = needed.filter(|segment| !cache.damaged_segments.contains(segment.key()));
    let headers = needed.map(|segment| Ok((segment, cache.segment_header(segment)?)));
    let mut reached = shared;
    let mut at = None;
    for (segment, header) in UncachedObjects::collect_all(headers)? {
        let header = header.as_ref().map_err(Clone::clone)?;
        if reached.0.checked_add(1) != Some(header.first.0) {
            break;
        }
        reached = header.last;
        at = (header.last == revision).then_some(header.to);
        segments.push((segment.clone(), header.clone()));
    }
    if reached < revision {
        return Err(not_covered(Some(reached)).into());
    }
    Ok(FoundPoint { name, timeline: id, revision, at, newest: fork.end.last, segments, ..start })
}
