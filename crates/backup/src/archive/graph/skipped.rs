//! Finds the objects that a search could not use, and that may be newer than its result.
//!
//! The cache keeps every failed read. This module starts from those, so no step of the search can
//! hide an object by ignoring its error.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::newest::SKEW;
use etcdr_repository::{Error as RepositoryError, ListedSegment};
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects};
use etcdr_setup::support::skipped::SkippedData;

use super::ranges::newest_range;
use super::recovery_point::{PointName, SearchScope};
use super::seen::Position;
use super::timelines::Timeline;

/// The maximum number of later snapshots whose manifests are read.
const MAX_LATER_SNAPSHOTS: usize = 16;
/// The maximum number of segments that are reported for one timeline.
const MAX_SEGMENTS_PER_TIMELINE: usize = 3;

/// The data that a name resolves to, or the newest readable data if the search has failed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Choice {
    pub(crate) name: PointName,
    /// The snapshot that the data starts from, or `None` if no snapshot is usable.
    pub(crate) base: Option<SnapshotId>,
    pub(crate) revision: Revision,
}

impl Choice {
    pub(crate) fn of_snapshot(name: PointName, id: Option<SnapshotId>) -> Self {
        Self { name, base: id, revision: id.map(|id| id.revision()).unwrap_or_default() }
    }

    /// Returns `true` if a snapshot would be a newer match for the name. A later snapshot with a
    /// lower revision follows a rollback.
    fn may_lack_snapshot(&self, id: &SnapshotId) -> bool {
        let matches_name = match self.name {
            PointName::Now => true,
            PointName::At(time) => id.time() <= time,
            PointName::Revision(revision) => id.revision() <= revision,
        };
        let is_later = |base: SnapshotId| {
            *id > base && !(base.revision()..=self.revision).contains(&id.revision())
        };
        matches_name && self.base.is_none_or(is_later)
    }

    /// Returns `true` if the data may lack changes that end at revision `last`, or anywhere, and
    /// that were made by the time `until`. Changes from before the snapshot were rolled back.
    pub(in crate::archive) fn may_lack_changes(
        &self,
        last: Option<Revision>,
        until: DateTime<Utc>,
    ) -> bool {
        self.name != PointName::Revision(self.revision)
            && last.is_none_or(|last| last > self.revision)
            && self.base.is_none_or(|base| until >= base.time())
    }
}

/// A segment whose header could not be used.
pub(in crate::archive) struct FailedSegment {
    pub(in crate::archive) segment: ListedSegment,
    pub(in crate::archive) error: Arc<RepositoryError>,
    /// The revision before the next segment of the same kind, if there is one.
    pub(in crate::archive) last: Option<Revision>,
    /// The last revision in the timeline's usable headers.
    pub(in crate::archive) timeline_end: Revision,
}

/// Returns the last segments of a timeline whose headers were requested in vain.
pub(in crate::archive) fn failed_segments(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
) -> Vec<FailedSegment> {
    let listed = cache.listed_segments(timeline);
    let headers = listed.iter().flat_map(|segment| cache.segment_header(segment)).flatten();
    let timeline_end = headers.map(|header| header.last).max().unwrap_or_default();

    let failed = listed.iter().enumerate().rev().filter_map(|(index, segment)| {
        let Ok(Err(error)) = cache.segment_header(segment) else { return None };
        let next = listed.iter().skip(index + 1).find(|next| next.kind == segment.kind);
        let last = next.map(|next| Revision(next.first.0.saturating_sub(1)));
        Some(FailedSegment {
            segment: segment.clone(),
            error: Arc::clone(error),
            last,
            timeline_end,
        })
    });
    failed.take(MAX_SEGMENTS_PER_TIMELINE).collect()
}

/// Returns the snapshots with an unusable manifest that may be newer than `choice`.
pub(in crate::archive) fn skipped_snapshots(
    cache: &ClusterBackupCache,
    choice: &Choice,
) -> Result<Vec<SkippedData>, UncachedObjects> {
    let later = cache.snapshots()?.ids.iter().filter(|id| choice.may_lack_snapshot(id));
    // No name prefers a snapshot that is dated in the future, even if it is usable.
    let later = later.filter(|id| id.time().signed_duration_since(cache.now) <= SKEW);
    let skipped = later.take(MAX_LATER_SNAPSHOTS).map(|id| {
        let skipped = match cache.manifest(id)?.as_ref().map_err(Arc::as_ref) {
            Ok(_) | Err(RepositoryError::UnknownSnapshot { .. }) => return Ok(None),
            Err(RepositoryError::Unsigned { .. } | RepositoryError::BadSignature { .. }) => {
                SkippedData::untrusted(id)
            }
            Err(error) => SkippedData::from_error(id, error),
        };
        // Revisions do not rank the sides of a rollback.
        Ok(Some(skipped.reaching(Some(id.revision()).filter(|it| *it > choice.revision))))
    });
    Ok(UncachedObjects::collect_all(skipped)?.into_iter().flatten().collect())
}

/// Returns the newest point that the usable manifests and headers lead to.
pub(in crate::archive) fn newest_readable_point(
    cache: &ClusterBackupCache,
    scope: SearchScope,
) -> Result<Option<Position>, UncachedObjects> {
    let timelines = Timeline::load_all(cache, scope.cluster_id())?;
    for timeline in timelines.iter().rev().filter(|timeline| scope.includes(timeline.id)) {
        if let Some(range) = newest_range(cache, timeline, &cache.snapshots()?.ids)? {
            return Ok(Some(Position {
                revision: range.last,
                at: range.last_at.unwrap_or(range.base.time()),
                timeline: Some(timeline.id),
                ..range.base.into()
            }));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use PointName::{At, Now};

    use super::*;

    fn time(seconds: i64) -> DateTime<Utc> {
        DateTime::from_timestamp(seconds, 0).unwrap()
    }

    /// Revision 20, built from a snapshot of revision 10 at second 100.
    fn choice(name: PointName) -> Choice {
        let base = SnapshotId::new(time(100), Revision(10), 0);
        Choice { name, base: Some(base), revision: Revision(20) }
    }

    #[test]
    fn only_a_later_snapshot_with_other_data_may_be_newer() {
        for (case, name, second, revision, expected) in [
            ("later", Now, 101, 21, true),
            ("in the same second", Now, 100, 21, true),
            ("after a rollback", Now, 101, 9, true),
            ("covered by the changes", Now, 101, 20, false),
            ("older", Now, 99, 9, false),
            ("before a rollback", Now, 99, 50, false),
            ("by the wanted time", At(time(101)), 101, 21, true),
            ("after the wanted time", At(time(101)), 102, 21, false),
            ("beyond the wanted revision", PointName::Revision(Revision(25)), 101, 26, false),
        ] {
            let id = SnapshotId::new(time(second), Revision(revision), 0);
            assert_eq!(choice(name).may_lack_snapshot(&id), expected, "{case}");
        }
    }

    #[test]
    fn only_later_changes_beyond_the_revision_may_be_newer() {
        for (case, name, last, second, expected) in [
            ("beyond", Now, Some(21), 100, true),
            ("with an unknown end", Now, None, 100, true),
            ("covered", Now, Some(20), 200, false),
            ("before the snapshot", Now, None, 99, false),
            ("exact match", PointName::Revision(Revision(20)), None, 200, false),
        ] {
            let may_lack = choice(name).may_lack_changes(last.map(Revision), time(second));
            assert_eq!(may_lack, expected, "{case}");
        }
    }
}
