//! Tracks whether a writer can rely on its knowledge of where the timeline ends, and reads the
//! stored segments when it cannot.
//!
//! A conditional write detects another writer only while that writer's short segment exists. After
//! a storage failure or a pause, the segment may have been merged and deleted.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Repository};
use etcdr_schemas::config::StreamConfig;
use etcdr_schemas::stream::{SegmentHeader, TimelineId};
use etcdr_schemas::{ClusterName, Revision};
use etcdr_setup::backup_cache::{BackupCacheLoader, UncachedObjects};

use crate::archive::graph::chains::competing_segments;
use crate::archive::graph::coverage::RevisionSpan;

/// The number of intervals that a standby may need to notice or write a segment.
const MAX_QUIET_INTERVALS: u32 = 4;
/// The delay of a flush that counts as a pause. A busy writer merges sooner than `stream.pack`.
const MAX_FLUSH_DELAY: Duration = Duration::from_secs(30);

/// When a writer last saw the end of its timeline. The times are from the wall clock, because the
/// monotonic clock stops while the host is suspended.
#[derive(Debug)]
pub(super) struct StoredEnd {
    /// The time of the last read or write at the end, or `None` after a failure or a pause.
    seen_at: Option<DateTime<Utc>>,
    flushed_at: DateTime<Utc>,
}

impl StoredEnd {
    pub(super) const fn new(now: DateTime<Utc>) -> Self {
        Self { seen_at: Some(now), flushed_at: now }
    }

    pub(super) const fn is_known(&self) -> bool {
        self.seen_at.is_some()
    }

    pub(super) const fn confirm(&mut self, now: DateTime<Utc>) {
        self.seen_at = Some(now);
    }

    pub(super) const fn forget(&mut self) {
        self.seen_at = None;
    }

    /// Forgets the end if the writer was paused, or if it has records to write and another writer
    /// has had the time to merge since the end was seen.
    pub(super) fn expire(&mut self, now: DateTime<Utc>, has_records: bool, config: &StreamConfig) {
        let since = |time: DateTime<Utc>| (now - time).abs().to_std().unwrap_or(Duration::MAX);
        let quiet_time = config.interval.0.saturating_mul(MAX_QUIET_INTERVALS);
        let was_paused = since(self.flushed_at) > quiet_time.saturating_add(MAX_FLUSH_DELAY);
        let is_old = |seen_at| has_records && since(seen_at) > config.pack.0.max(quiet_time);

        self.seen_at = self.seen_at.filter(|seen_at| !was_paused && !is_old(*seen_at));
        self.flushed_at = now;
    }
}

/// Reads the intact headers of a timeline that overlap or touch the revisions `first` to `last`.
pub(super) async fn read_headers_around(
    repository: &Repository,
    cluster: &ClusterName,
    timeline: TimelineId,
    (first, last): RevisionSpan,
) -> Result<Vec<SegmentHeader>, RepositoryError> {
    let before = Revision(first.0.saturating_sub(1));
    let after = Revision(last.0.saturating_add(1));
    let headers = BackupCacheLoader::decide(repository, cluster, |cache| {
        let listed = cache.segments_around(timeline, before..=after)?;
        let candidates = listed.get(competing_segments(cache, &listed, before, after)?);
        let candidates = candidates.unwrap_or_default().iter();
        UncachedObjects::collect_all(
            candidates.map(|segment| Ok(cache.segment_header(segment)?.as_ref().ok().cloned())),
        )
    });
    Ok(headers.await?.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;
    use etcdr_schemas::units::Span;

    use super::*;

    #[test]
    fn end_is_read_again_only_after_a_pause_or_a_quiet_merge_period() {
        let span = |seconds| Span(Duration::from_secs(seconds));
        let config = StreamConfig { interval: span(5), pack: span(300), ..StreamConfig::default() };
        // The seconds since the end was seen and since the last flush, whether there are records,
        // and whether the end is still known.
        for (seen, flushed, has_records, is_known) in [
            (5, 5, true, true),
            (300, 5, true, true),
            (301, 5, true, false),
            (86_400, 5, false, true),
            (51, 51, false, false),
            (-400, -400, true, false),
        ] {
            let ago = |seconds| DateTime::UNIX_EPOCH - TimeDelta::seconds(seconds);
            let mut end = StoredEnd { seen_at: Some(ago(seen)), flushed_at: ago(flushed) };
            end.expire(ago(0), has_records, &config);
            assert_eq!(end.is_known(), is_known, "{seen} {flushed} {has_records}");
        }
    }
}
