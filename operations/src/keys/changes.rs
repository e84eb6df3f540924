//! Finds the segments of the change archive that need to be re-encrypted.

use etcdr_repository::{Error, ListedSegment, Recipients, Repository, StoreFault, Work};
use etcdr_schemas::ClusterName;
use etcdr_schemas::stream::{SegmentKind, TimelineId};
use futures_util::TryStreamExt as _;

use super::survey::recipient_set;
use crate::archive::ShortSegmentPasses;
use crate::backup_cache::merge_listings;

/// Finds the encrypted segments whose recipients differ from the wanted ones, a part at a time.
/// This includes segments with a corrupt header, and segments from earlier versions that do not
/// record their recipients.
pub(super) struct SegmentsToRotate<'a> {
    repository: &'a Repository,
    cluster: &'a ClusterName,
    wanted: &'a Recipients,
    later_timelines: std::vec::IntoIter<TimelineId>,
    /// The merged segments of the current timeline, and the rest of its short segments.
    current: Option<(Vec<ListedSegment>, ShortSegmentPasses<'a>)>,
}

impl<'a> SegmentsToRotate<'a> {
    pub(super) async fn new(
        repository: &'a Repository,
        cluster: &'a ClusterName,
        wanted: &'a Recipients,
    ) -> Result<Self, Error> {
        let (timelines, forks) =
            tokio::try_join!(repository.timelines(cluster), repository.forks(cluster))?;
        let later_timelines = [timelines, forks].concat().into_iter();
        Ok(Self { repository, cluster, wanted, later_timelines, current: None })
    }

    /// Returns the next segments in order, or `None` after the last.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<ListedSegment>>, Error> {
        let Self { repository, cluster, .. } = *self;
        loop {
            if let Some((packs, passes)) = &mut self.current
                && let Some(pass) = passes.next().await?
            {
                let listed = merge_listings([pass.own_packs(packs), &pass.short]);
                let reads = listed.into_iter().map(|segment| self.keep_if_due(segment));
                let due: Vec<_> =
                    repository.overlap(Work::Request).run(reads).try_collect().await?;
                return Ok(Some(due.into_iter().flatten().collect()));
            }

            let Some(timeline) = self.later_timelines.next() else { return Ok(None) };
            let packs = repository.segments_of(cluster, timeline, SegmentKind::Pack).await?;
            self.current = Some((packs, ShortSegmentPasses::new(repository, cluster, timeline)));
        }
    }

    async fn keep_if_due(&self, segment: ListedSegment) -> Result<Option<ListedSegment>, Error> {
        if !segment.is_encrypted() {
            return Ok(None);
        }
        match self.repository.segment_header(&segment).await {
            Ok(header)
                if recipient_set(&header.body.recipients) == recipient_set(self.wanted.texts()) =>
            {
                Ok(None)
            }
            Err(error) => match error.store_fault() {
                // The segment was merged or has expired since the listing.
                Some(StoreFault::Missing) => Ok(None),
                Some(StoreFault::Archived) | None => Ok(Some(segment)),
                Some(_) => Err(error),
            },
            Ok(_) => Ok(Some(segment)),
        }
    }
}
