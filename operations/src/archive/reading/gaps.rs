//! Finds the revisions that are missing between the archived ranges of all timelines.

use chrono::{DateTime, Utc};
use etcdr_schemas::Revision;
use etcdr_schemas::report::StreamPart;

use super::survey::SurveyedTimeline;
use crate::archive::graph::timelines::shares_revision_history;

/// The interruptions of the change archive. Ranges that overlap or are adjacent have none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Gaps {
    /// The first and last revision of each gap.
    pub missing: Vec<(Revision, Revision)>,
    /// The first revision after each restore. Revisions are not comparable across a restore.
    pub restored: Vec<Revision>,
}

impl Gaps {
    /// Finds the revisions that are in no segment and are not the base snapshot of a timeline.
    #[must_use]
    pub fn of_revisions(timelines: &[SurveyedTimeline]) -> Self {
        Self::find(timelines, DateTime::<Utc>::MIN_UTC, |_, part| part.first)
    }

    /// Finds the revisions whose changes are in no segment, ignoring gaps before ranges that
    /// started by `since`. A base snapshot contains the state at its revision, but not the change.
    pub(super) fn in_changes_since(timelines: &[SurveyedTimeline], since: DateTime<Utc>) -> Self {
        Self::find(timelines, since, |timeline, part| {
            part.first.max(Revision(timeline.record.base.revision().0.saturating_add(1)))
        })
    }

    fn find(
        timelines: &[SurveyedTimeline],
        since: DateTime<Utc>,
        first_revision_of: fn(&SurveyedTimeline, &StreamPart) -> Revision,
    ) -> Self {
        let mut gaps = Self::default();
        let lineages = timelines
            .chunk_by(|previous, next| shares_revision_history(&previous.record, &next.record));

        let mut has_earlier_range = false;
        for lineage in lineages {
            let mut ranges = Vec::new();
            for timeline in lineage {
                let parts = timeline.parts().into_iter();
                ranges.extend(
                    parts.map(|part| (first_revision_of(timeline, &part), part.last, part.from)),
                );
            }
            ranges.sort_unstable();

            let mut reached = None::<Revision>;
            for (first, last, start_time) in ranges {
                match reached {
                    _ if start_time <= since => {}
                    None if has_earlier_range => gaps.restored.push(first),
                    Some(end) if end.0.saturating_add(1) < first.0 => {
                        gaps.missing.push((Revision(end.0 + 1), Revision(first.0 - 1)));
                    }
                    _ => {}
                }
                reached = reached.max(Some(last));
                has_earlier_range = true;
            }
        }

        gaps.restored.dedup();
        gaps
    }
}
