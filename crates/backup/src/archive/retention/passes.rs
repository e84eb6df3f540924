//! Visits every segment of a timeline in bounded memory.

use std::ops::RangeInclusive;

use etcdr_repository::{Error as RepositoryError, ListedSegment, Repository};
use etcdr_schemas::stream::{SegmentKind, TimelineId};
use etcdr_schemas::{ClusterName, Revision};

use crate::archive::graph::retained::SHORT_SEGMENTS_PER_PASS;

/// Lists the short segments of a timeline in ascending passes.
pub struct ShortSegmentPasses<'a> {
    repository: &'a Repository,
    cluster: &'a ClusterName,
    timeline: TimelineId,
    /// The revision at which the next pass starts, or `None` after the last.
    next_start: Option<Revision>,
}

/// All short segments that start within a range. The ranges of all passes cover every revision.
pub struct Pass {
    pub(crate) starts: RangeInclusive<Revision>,
    pub short: Vec<ListedSegment>,
}

impl<'a> ShortSegmentPasses<'a> {
    /// Starts before the first segment of `timeline`.
    pub const fn new(
        repository: &'a Repository,
        cluster: &'a ClusterName,
        timeline: TimelineId,
    ) -> Self {
        Self { repository, cluster, timeline, next_start: Some(Revision(0)) }
    }

    /// Returns the next pass, or `None` after the last.
    ///
    /// # Errors
    /// Fails if the listing fails.
    pub async fn next(&mut self) -> Result<Option<Pass>, RepositoryError> {
        let Self { repository, cluster, timeline, .. } = *self;
        let Some(start) = self.next_start else { return Ok(None) };
        let (rest, limit) = (start..=Revision(i64::MAX), Some(SHORT_SEGMENTS_PER_PASS));
        let short =
            repository.list_segments(cluster, timeline, SegmentKind::Live, rest, limit).await?;

        let last = short.last().filter(|_| short.len() == SHORT_SEGMENTS_PER_PASS);
        let end = last.map_or(Revision(i64::MAX), |last| last.first);
        self.next_start = end.0.checked_add(1).map(Revision);
        Ok(Some(Pass { starts: start..=end, short }))
    }
}

impl Pass {
    /// Returns those of `packs`, which must be sorted, that start within this pass.
    pub fn own_packs<'p>(&self, packs: &'p [ListedSegment]) -> &'p [ListedSegment] {
        let from = packs.partition_point(|pack| pack.first < *self.starts.start());
        let to = packs.partition_point(|pack| pack.first <= *self.starts.end());
        packs.get(from..to).unwrap_or_default()
    }
}
