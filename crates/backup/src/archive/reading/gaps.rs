//! Finds the uninterrupted ranges of the archive, and the revisions that are missing between them.

use chrono::{DateTime, Utc};
use etcdr_repository::lineages::ArchivedChange;
use etcdr_schemas::Revision;
use etcdr_schemas::report::StreamPart;
use etcdr_schemas::stream::TimelineId;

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
        Self::between(&join_parts(timelines, |_, part| part.first), DateTime::<Utc>::MIN_UTC)
    }

    /// Finds the revisions whose changes are in no segment, ignoring gaps before ranges that
    /// started by `since`.
    pub(super) fn in_changes_since(timelines: &[SurveyedTimeline], since: DateTime<Utc>) -> Self {
        Self::between(&find_stretches(timelines), since)
    }

    fn between(stretches: &[Stretch], since: DateTime<Utc>) -> Self {
        let mut gaps = Self::default();
        for (previous, next) in stretches.iter().zip(stretches.iter().skip(1)) {
            if next.from <= since {
                continue;
            }
            if next.lineage == previous.lineage {
                gaps.missing.push((Revision(previous.last.0 + 1), Revision(next.first.0 - 1)));
            } else {
                gaps.restored.push(next.first);
            }
        }
        gaps.restored.dedup();
        gaps
    }
}

/// A range of revisions whose changes are all archived, in one timeline or in several.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stretch {
    /// A number that grows with each restore, rollback or reset of the cluster.
    pub lineage: usize,
    /// The timelines that have the changes. The last one has the last revision.
    pub timelines: Vec<TimelineId>,
    /// The first archived revision.
    pub first: Revision,
    /// The last archived revision.
    pub last: Revision,
    /// The time at which the range starts.
    pub from: DateTime<Utc>,
    /// The time of the last revision.
    pub to: DateTime<Utc>,
}

impl Stretch {
    /// Returns `true` if `change` has one of these revisions, in one of these timelines.
    pub fn contains(&self, change: ArchivedChange) -> bool {
        (self.first..=self.last).contains(&change.revision)
            && self.timelines.contains(&change.timeline)
    }
}

/// Returns the ranges in which every change is archived, oldest first. A base snapshot contains the
/// state at its revision, but not the change.
pub fn find_stretches(timelines: &[SurveyedTimeline]) -> Vec<Stretch> {
    join_parts(timelines, |timeline, part| {
        part.first.max(Revision(timeline.record.base.revision().0.saturating_add(1)))
    })
}

/// Joins the parts of a lineage that overlap or are adjacent.
fn join_parts(
    timelines: &[SurveyedTimeline],
    first_revision_of: fn(&SurveyedTimeline, &StreamPart) -> Revision,
) -> Vec<Stretch> {
    let mut stretches: Vec<Stretch> = Vec::new();
    let lineages = timelines
        .chunk_by(|previous, next| shares_revision_history(&previous.record, &next.record));
    for (lineage, timelines) in lineages.enumerate() {
        let mut parts = Vec::new();
        for timeline in timelines {
            for part in timeline.parts() {
                parts.push((first_revision_of(timeline, &part), part));
            }
        }
        parts.sort_by_key(|(first, part)| (*first, part.last, part.from));

        for (first, StreamPart { timeline, last, from, to, .. }) in parts {
            match stretches.last_mut() {
                Some(open)
                    if open.lineage == lineage && first.0 <= open.last.0.saturating_add(1) =>
                {
                    if last >= open.last {
                        (open.last, open.to) = (last, to);
                        open.timelines.push(timeline);
                    } else {
                        open.timelines.insert(0, timeline);
                    }
                }
                _ => {
                    let timelines = vec![timeline];
                    stretches.push(Stretch { lineage, timelines, first, last, from, to });
                }
            }
        }
    }
    stretches
}
