//! Detects an etcd cluster that still stores changes after another one has taken its cluster name.
//!
//! A restored cluster replaces its ancestor only if the ancestor has ended. The ancestor's next
//! snapshot may be hours away, so its change archive is the earliest evidence that it has not.

use std::ops::RangeInclusive;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::stream::{SegmentKind, TimelineId};
use etcdr_schemas::{ClusterId, ClusterName, Revision, SnapshotId};
use futures_util::future::try_join;

use crate::catalog::Listing;
use crate::error::{Result, StoreFault};
use crate::lineages::{CONCURRENT_CLUSTER_THRESHOLD, Lineages};
use crate::newest::{Candidate, Clusters};
use crate::repository::Repository;

/// The delays between receiving and storing a change that show that the change was not spooled, and
/// that both clocks agree. Storage backends round their times down to seconds.
const PROMPT_UPLOAD: RangeInclusive<TimeDelta> = TimeDelta::seconds(-1)..=TimeDelta::seconds(15);

/// The maximum number of segment headers that are read to find a cluster's last change.
const MAX_SEARCHED_SEGMENTS: usize = 4;

/// The times of a snapshot or an archived change, by two independent clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Activity {
    /// The time at which the data was read from etcd, by the writer's clock.
    pub at: DateTime<Utc>,
    /// The time at which the data was stored, by the storage backend's clock.
    pub stored_at: DateTime<Utc>,
    /// The time between the first and the last change of a short segment, and otherwise zero. For a
    /// busy cluster, this is about the interval between its uploads.
    pub span: TimeDelta,
}

impl Activity {
    /// Describes data that was read `at` one time, and stored at another.
    #[must_use]
    pub const fn new(at: DateTime<Utc>, stored_at: DateTime<Utc>) -> Self {
        Self { at, stored_at, span: TimeDelta::zero() }
    }

    /// Returns the times of a listed snapshot.
    #[must_use]
    pub fn of_snapshot(id: SnapshotId, listing: &Listing) -> Self {
        Self::new(id.time(), listing.stored_at.get(&id).copied().unwrap_or(id.time()))
    }

    /// Returns `true` if this data was made after `earlier`, and not merely uploaded after it.
    ///
    /// The storage backend's clock alone orders a prompt upload. Otherwise, the clocks of the two
    /// writers are compared, with a tolerance.
    #[must_use]
    pub fn follows(&self, earlier: &Self) -> bool {
        let is_prompt = PROMPT_UPLOAD.contains(&(self.stored_at - self.at));
        let is_later_by_storage = is_prompt && self.at > earlier.stored_at;
        self.stored_at > earlier.stored_at
            && (is_later_by_storage || self.clearly_follows(earlier.at))
    }

    /// Returns `true` if this data was made after `time`, which was read from another clock.
    #[must_use]
    pub fn clearly_follows(&self, time: DateTime<Utc>) -> bool {
        self.at.min(self.stored_at) - time > CONCURRENT_CLUSTER_THRESHOLD
    }
}

impl Repository {
    /// Returns [`Lineages::clusters`], with the clusters that only the change archive shows to be
    /// live. Sends no request unless the recent snapshots are from several etcd clusters.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`] if the change archive cannot be read.
    pub async fn live_clusters(
        &self,
        cluster: &ClusterName,
        listing: &Listing,
        lineages: &Lineages,
        candidates: &[Candidate],
    ) -> Result<Clusters> {
        let mut clusters = lineages.clusters(candidates);
        let handovers = lineages.handovers(candidates);
        if handovers.is_empty() || clusters.ambiguous().is_some() {
            return Ok(clusters);
        }

        let timelines = Box::pin(self.recorded_timelines(cluster)).await?;
        for handover in handovers {
            let since = Activity::of_snapshot(handover.since, listing);
            let saved = (handover.from, handover.saved_until);
            let read = self.last_activity(cluster, &timelines, saved, Some(since.stored_at));
            let last = Box::pin(read).await?;
            if last.is_some_and(|last| last.follows(&since) && handover.is_recent(last.at)) {
                clusters.interleaved.extend([handover.from, handover.to]);
            }
        }
        Ok(clusters)
    }

    /// Returns the times of an etcd cluster's last archived change beyond a revision, among the
    /// segments that were stored after `stored_after`. Changes that an agent caught up on may have
    /// any age, and do not count.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`] if the segments cannot be listed or read.
    pub async fn last_activity(
        &self,
        cluster: &ClusterName,
        timelines: &[TimelineId],
        (cluster_id, beyond): (ClusterId, Revision),
        stored_after: Option<DateTime<Utc>>,
    ) -> Result<Option<Activity>> {
        let own = timelines.iter().filter(|timeline| timeline.cluster_id == cluster_id);
        let Some(&timeline) = own.max() else { return Ok(None) };

        let starts = Revision(beyond.0.saturating_add(1))..=Revision(i64::MAX);
        let list = |kind| self.list_segments(cluster, timeline, kind, starts.clone(), None);
        let (mut segments, short) =
            try_join(list(SegmentKind::Pack), list(SegmentKind::Live)).await?;
        segments.extend(short);
        segments.retain(|segment| Some(segment.modified) > stored_after);
        segments.sort_by_key(|segment| segment.first);

        for segment in segments.iter().rev().take(MAX_SEARCHED_SEGMENTS) {
            match self.segment_header(segment).await {
                Ok(header) if !header.late => {
                    let is_short = segment.kind == SegmentKind::Live;
                    let span = if is_short { header.to - header.from } else { TimeDelta::zero() };
                    return Ok(Some(Activity {
                        span,
                        ..Activity::new(header.to, segment.modified)
                    }));
                }
                Err(error) if error.store_fault().is_some_and(|it| it != StoreFault::Missing) => {
                    return Err(error);
                }
                // A corrupt or forged segment proves nothing, and a missing one has been merged.
                _ => {}
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_that_was_made_after_the_restore_follows_it() {
        // The seconds at which the copy's first snapshot was taken and stored, and those at which
        // the ancestor's last change was received and stored.
        let cases = [
            ("the ancestor ended", (0, 2), (-30, -28), false),
            ("it goes on", (0, 2), (3, 5), true),
            ("its last upload was under way", (0, 2), (-1, 4), false),
            ("a late upload", (0, 2), (-30, 900), false),
            ("a late upload, with a clock that is ahead", (0, 2), (50, 900), false),
            ("a late upload of later changes", (0, 2), (61, 900), true),
            ("it ended, and its clock was ahead", (0, 2), (600, -28), false),
            ("it goes on, and its clock is ahead", (0, 2), (670, 70), true),
            ("it ended, and the copy's clock is behind", (-600, 2), (-30, -28), false),
            ("it goes on, and the copy's clock is ahead", (600, 2), (3, 5), true),
        ];
        let time = |second| DateTime::UNIX_EPOCH + TimeDelta::seconds(second);
        let activity = |(at, stored_at)| Activity::new(time(at), time(stored_at));
        for (name, snapshot, change, expected) in cases {
            assert_eq!(activity(change).follows(&activity(snapshot)), expected, "{name}");
        }
    }
}
