//! Reads the timeline records and segment headers for a verification, and tells the objects that
//! are damaged from those that cannot be read at present.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_repository::{Error as RepositoryError, ListedSegment, Repository, StoreFault};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::Finding;
use etcdr_schemas::stream::{HistoryId, SegmentKind};
use etcdr_schemas::{ClusterName, SnapshotId};
use futures_util::future::join_all;

use super::bodies::MAX_BATCH_SEGMENTS;
use super::{UNCHECKED, damaged_header_finding, header_findings};
use crate::archive::reading::survey::{SurveyedHistory, SurveyedSegment, survey_readable};
use crate::backup_cache::is_unavailable;

/// The timelines of a cluster, as far as their records and segment headers can be read.
#[derive(Debug, Default)]
pub(crate) struct ArchiveHeaders {
    /// The timelines, oldest first. Each segment without a header is damaged.
    pub(crate) histories: Vec<SurveyedHistory>,
    /// The segments of the forks.
    forked: Vec<(HistoryId, SurveyedSegment)>,
    /// The segments that cannot be read at present, as in cold storage, in order.
    pub(crate) unavailable: BTreeMap<HistoryId, Vec<ListedSegment>>,
    /// The findings about these segments, and about records that cannot be read.
    unchecked: Vec<Finding>,
}

impl ArchiveHeaders {
    /// Reads the headers of the segments that make up the timelines of a cluster.
    ///
    /// # Errors
    /// Fails if the storage backend is unreachable or the archive cannot be listed.
    pub(crate) async fn read(
        repository: &Repository,
        cluster: &ClusterName,
    ) -> Result<Self, RepositoryError> {
        let mut headers = Self::default();
        for mut history in survey_readable(repository, cluster).await? {
            headers
                .read_missing_headers(repository, history.record.history, &mut history.segments)
                .await;
            headers.histories.push(history);
        }

        for id in repository.forks(cluster).await? {
            let listed = repository.segments_of(cluster, id, SegmentKind::Live).await?;
            let unread = |listed| SurveyedSegment { listed, head: Err(String::new()) };
            let mut segments = listed.into_iter().map(unread).collect();
            headers.read_missing_headers(repository, id, &mut segments).await;
            headers.forked.extend(segments.into_iter().map(|segment| (id, segment)));
        }

        for id in repository.histories(cluster).await? {
            let history = headers.histories.iter_mut().find(|it| it.record.history == id);
            if history.as_ref().is_none_or(|history| history.lost.is_some())
                && let Err(error) = repository.history(cluster, id).await
                && is_unavailable(&error)
            {
                let message = format!("the timeline record was not checked: {error}");
                headers.unchecked.push(UNCHECKED.at(id.to_string(), message));
                history.into_iter().for_each(|history| history.lost = None);
            }
        }
        Ok(headers)
    }

    /// Returns the segments of all timelines and forks, except for the unavailable ones.
    pub(crate) fn segments(&self) -> impl Iterator<Item = (HistoryId, &SurveyedSegment)> {
        let in_timelines = self.histories.iter().flat_map(|history| {
            history.segments.iter().map(|segment| (history.record.history, segment))
        });
        in_timelines.chain(self.forked.iter().map(|(id, segment)| (*id, segment)))
    }

    /// Returns the problems that the headers and the list of snapshots show.
    pub(crate) fn findings(&self, snapshots: &[SnapshotId]) -> Vec<Finding> {
        let mut findings = header_findings(&self.histories, snapshots, &self.unavailable);
        findings.extend(self.forked.iter().filter_map(|(_, it)| damaged_header_finding(it)));
        findings.extend(self.unchecked.iter().cloned());
        findings
    }

    /// Requests the headers that `segments` lack, because a survey keeps only the text of an error.
    /// Removes the segments that cannot be read although they may be intact.
    async fn read_missing_headers(
        &mut self,
        repository: &Repository,
        id: HistoryId,
        segments: &mut Vec<SurveyedSegment>,
    ) {
        let mut failed: Vec<_> =
            segments.iter_mut().filter(|segment| segment.head.is_err()).collect();
        let mut removed = BTreeSet::new();
        let mut unavailable = Vec::new();
        let mut first_error = None;

        for batch in failed.chunks_mut(MAX_BATCH_SEGMENTS) {
            let mut reads = Vec::new();
            for segment in &*batch {
                reads.push(repository.segment_head(&segment.listed));
            }
            let reads = join_all(reads).await;

            for (SurveyedSegment { listed, head }, read) in batch.iter_mut().zip(reads) {
                let error = match read {
                    Err(error) if error.store_fault().is_some() => error,
                    read => {
                        *head = read.map_err(|error| error.to_string());
                        continue;
                    }
                };
                removed.insert(listed.key().to_owned());
                if error.store_fault() != Some(StoreFault::Missing) {
                    unavailable.push(listed.clone());
                    first_error.get_or_insert(error);
                }
            }
        }

        segments.retain(|segment| !removed.contains(segment.listed.key()));
        if let Some(error) = first_error {
            let message =
                format!("cannot check {}: {error}", counted(unavailable.len(), "segment"));
            self.unchecked.push(UNCHECKED.at(id.to_string(), message));
            self.unavailable.insert(id, unavailable);
        }
    }
}
