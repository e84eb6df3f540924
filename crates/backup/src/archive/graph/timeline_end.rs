//! Determines where a timeline ends.
//!
//! Agents divide the same changes at different revisions, so the segment that starts last need not
//! be the one that reaches farthest.

use chrono::{DateTime, Utc};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{SegmentHeader, TimelineId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects, is_unavailable};

use super::CacheQueryResult;
use crate::Error;

/// The last archived change of a timeline, or of a range within it.
#[derive(Debug, Clone, Copy)]
pub(in crate::archive) struct TimelineEnd<'a> {
    /// The header of the segment that ends with the change.
    pub(in crate::archive) header: &'a SegmentHeader,
    /// The time up to which no further change was made.
    pub(in crate::archive) until: DateTime<Utc>,
}

impl<'a> TimelineEnd<'a> {
    /// Returns the furthest revision in these segments. A merged segment is written after its short
    /// segments, so it may confirm a later time than they do.
    pub(in crate::archive) fn among(
        headers: impl IntoIterator<Item = &'a SegmentHeader>,
    ) -> Option<Self> {
        let ends = headers
            .into_iter()
            .map(|header| Self { header, until: header.until.unwrap_or(header.to).max(header.to) });
        ends.reduce(|end, other| match other.header.last.cmp(&end.header.last) {
            std::cmp::Ordering::Less => end,
            std::cmp::Ordering::Equal => Self { until: end.until.max(other.until), ..end },
            std::cmp::Ordering::Greater => other,
        })
    }
}

/// Returns the furthest revision in the intact segments of a timeline, or `None` if it has none.
/// Earlier changes may be missing.
pub(in crate::archive) fn find_timeline_end(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
) -> Result<Option<TimelineEnd<'_>>, UncachedObjects> {
    Ok(TimelineEnd::among(cache.final_headers(timeline)?))
}

/// Checks that no unreadable segment starts after `last`, the end of the timeline.
pub(super) fn ensure_end_is_readable(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
    last: Option<Revision>,
) -> CacheQueryResult<()> {
    let mut later = cache.last_segments(timeline)?;
    later.retain(|segment| Some(segment.first) > last);
    for segment in &later {
        if let Err(error) = cache.segment_header(segment)?
            && is_unavailable(error)
        {
            return Err(error.clone().into());
        }
    }

    if later.is_empty() {
        return Ok(());
    }
    let wanted = "`now` (the latest archived changes are corrupt)".to_owned();
    Err(Error::NotCovered { wanted, before: last, after: None }.into())
}
