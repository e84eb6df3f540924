//! Reads the recipients of the segments in the change archive.

use etcdr_backup::archive::ShortSegmentPasses;
use etcdr_repository::{Error, ListedSegment, Recipients, Repository, StoreFault, Work};
use etcdr_schemas::ClusterName;
use etcdr_schemas::stream::{SegmentKind, TimelineId};
use etcdr_setup::backup_cache::merge_listings;
use futures_util::TryStreamExt as _;

use super::survey::recipient_set;

/// A segment with its recipients. The list is empty if the header is corrupt or does not record it.
type SegmentRecipients = (ListedSegment, Vec<String>);

/// Reads the headers of a cluster's encrypted segments, a part at a time.
pub(super) struct EncryptedSegments<'a> {
    repository: &'a Repository,
    cluster: &'a ClusterName,
    later_timelines: std::vec::IntoIter<TimelineId>,
    /// The merged segments of the current timeline, and the rest of its short segments.
    current: Option<(Vec<ListedSegment>, ShortSegmentPasses<'a>)>,
}

impl<'a> EncryptedSegments<'a> {
    pub(super) async fn new(
        repository: &'a Repository,
        cluster: &'a ClusterName,
    ) -> Result<Self, Error> {
        let (timelines, forks) =
            tokio::try_join!(repository.timelines(cluster), repository.forks(cluster))?;
        let later_timelines = [timelines, forks].concat().into_iter();
        Ok(Self { repository, cluster, later_timelines, current: None })
    }

    /// Returns the next segments in order, or `None` after the last.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<SegmentRecipients>>, Error> {
        let Self { repository, cluster, .. } = *self;
        loop {
            if let Some((packs, passes)) = &mut self.current
                && let Some(pass) = passes.next().await?
            {
                let listed = merge_listings([pass.own_packs(packs), &pass.short]);
                let reads = listed.into_iter().map(|segment| self.read_recipients(segment));
                let read: Vec<_> =
                    repository.overlap(Work::Request).run(reads).try_collect().await?;
                return Ok(Some(read.into_iter().flatten().collect()));
            }

            let Some(timeline) = self.later_timelines.next() else { return Ok(None) };
            let packs = repository.segments_of(cluster, timeline, SegmentKind::Pack).await?;
            self.current = Some((packs, ShortSegmentPasses::new(repository, cluster, timeline)));
        }
    }

    /// Returns the next segments whose recipients are not known to be the `wanted` ones.
    pub(super) async fn next_to_rotate(
        &mut self,
        wanted: &Recipients,
    ) -> Result<Option<Vec<ListedSegment>>, Error> {
        let Some(mut segments) = self.next().await? else { return Ok(None) };
        segments
            .retain(|(_, recipients)| recipient_set(recipients) != recipient_set(wanted.texts()));
        Ok(Some(segments.into_iter().map(|(segment, _)| segment).collect()))
    }

    async fn read_recipients(
        &self,
        segment: ListedSegment,
    ) -> Result<Option<SegmentRecipients>, Error> {
        if !segment.is_encrypted() {
            return Ok(None);
        }
        match self.repository.segment_header(&segment).await {
            Ok(header) => Ok(Some((segment, header.body.recipients))),
            Err(error) => match error.store_fault() {
                // The segment was merged or has expired since the listing.
                Some(StoreFault::Missing) => Ok(None),
                Some(StoreFault::Archived) | None => Ok(Some((segment, Vec::new()))),
                Some(_) => Err(error),
            },
        }
    }
}
