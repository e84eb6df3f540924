//! Reads the timeline records and segment headers for a verification, and tells the objects that
//! are damaged from those that cannot be read at present.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, ListedSegment, Repository};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::Finding;
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{ClusterName, SnapshotId};
use etcdr_setup::backup_cache::{BackupCacheLoader, ClusterBackupCache};

use super::{UNCHECKED, damaged_header_finding, header_findings};
use crate::archive::graph::forks;
use crate::archive::graph::timeline_records::read_or_rebuild_record;
use crate::archive::reading::survey::{
    SurveyedSegment, SurveyedTimeline, survey_segments, with_headers,
};

/// The timelines of a cluster, as far as their records and segment headers can be read.
#[derive(Debug, Default)]
pub struct ArchiveHeaders {
    /// The timelines, oldest first. Each segment without a header is damaged.
    pub timelines: Vec<SurveyedTimeline>,
    /// The segments of the forks.
    forked: Vec<(TimelineId, SurveyedSegment)>,
    /// The segments that cannot be read at present, as in cold storage, in order.
    pub unavailable: BTreeMap<TimelineId, Vec<ListedSegment>>,
    /// The findings about these segments, and about records that cannot be read.
    unchecked: Vec<Finding>,
    /// The timelines whose record nothing signed confirms.
    pub(super) unverified: Vec<TimelineId>,
}

impl ArchiveHeaders {
    /// Reads the headers of the segments that make up the timelines of a cluster.
    ///
    /// # Errors
    /// Fails if the storage backend is unreachable or the archive cannot be listed.
    pub async fn read(
        repository: &Repository,
        cluster: &ClusterName,
    ) -> Result<Self, RepositoryError> {
        let mut loader = BackupCacheLoader::new(repository, cluster, DateTime::<Utc>::MIN_UTC);
        let mut headers = Self::default();
        for mut timeline in survey_segments(&mut loader, ClusterBackupCache::all_segments).await? {
            let (id, cache) = (timeline.record.timeline, &loader.cache);
            headers.set_aside_unavailable(cache, id, &mut timeline.segments);
            timeline.lost.take_if(|_| cache.unavailable_records().any(|(other, _)| other == id));
            let record = read_or_rebuild_record(cache, id).ok().flatten();
            headers.unverified.extend(record.filter(|it| it.is_unverified).map(|_| id));
            headers.timelines.push(timeline);
        }
        for (id, error) in loader.cache.unavailable_records() {
            let message = format!("the timeline record was not checked: {error}");
            headers.unchecked.push(UNCHECKED.at(id.to_string(), message));
        }
        for id in repository.forks(cluster).await? {
            let read = |cache: &_| with_headers(cache, forks::list_segments(cache, id)?);
            let mut segments = loader.load_until_decided(read).await?;
            headers.set_aside_unavailable(&loader.cache, id, &mut segments);
            headers.forked.extend(segments.into_iter().map(|segment| (id, segment)));
        }
        Ok(headers)
    }

    /// Returns the segments of all timelines and forks, except for the unavailable ones.
    pub fn segments(&self) -> impl Iterator<Item = (TimelineId, &SurveyedSegment)> {
        let in_timelines = self.timelines.iter().flat_map(|timeline| {
            timeline.segments.iter().map(|segment| (timeline.record.timeline, segment))
        });
        in_timelines.chain(self.forked.iter().map(|(id, segment)| (*id, segment)))
    }

    /// Returns the problems that the headers and the list of snapshots show.
    pub fn findings(&self, snapshots: &[SnapshotId]) -> Vec<Finding> {
        let mut findings = header_findings(&self.timelines, snapshots, &self.unavailable);
        findings.extend(self.forked.iter().filter_map(|(_, it)| damaged_header_finding(it)));
        findings.extend(self.unchecked.iter().cloned());
        findings
    }

    /// Removes the segments that cannot be read although they may be intact.
    fn set_aside_unavailable(
        &mut self,
        cache: &ClusterBackupCache,
        id: TimelineId,
        segments: &mut Vec<SurveyedSegment>,
    ) {
        let error_of = |segment: &SurveyedSegment| cache.unavailable_segment(&segment.listed);
        let Some(error) = segments.iter().find_map(error_of) else { return };
        let removed = segments.extract_if(.., |segment| error_of(segment).is_some());
        let removed: Vec<_> = removed.map(|segment| segment.listed).collect();
        let message = format!("cannot check {}: {error}", counted(removed.len(), "segment"));
        self.unchecked.push(UNCHECKED.at(id.to_string(), message));
        self.unavailable.insert(id, removed);
    }
}
