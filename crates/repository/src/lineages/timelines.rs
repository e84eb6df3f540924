//! Adds the evidence of the change archive to the lineages of the snapshots.
//!
//! A lineage ends with the last change of its timelines, not with its last snapshot. Snapshots
//! cannot show a break if etcd went back no further than the last of them, so a lineage is split
//! wherever a later snapshot is known to lack the end of a timeline.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::lineage::{Break, BreakKind, Check, Evidence, Relation, State, relate};
use etcdr_schemas::stream::TimelineAnswer::{Contains, Lacks};
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{Revision, SnapshotId};

use super::evidence::{ArchivedChange, ArchivedTimeline, Findings, Placement, Reason, break_since};
use super::{Lineages, Member, Run, SnapshotStates, is_bumped};
use crate::newest::Candidate;

/// If a cluster still changes this long after another cluster was first backed up, both are
/// running, and neither has lost data.
pub(crate) const CONCURRENT_CLUSTER_THRESHOLD: TimeDelta = TimeDelta::minutes(1);

/// If a lineage still changes this long after the next one was first backed up, two copies of one
/// cluster are running.
const CONCURRENT_COPY_THRESHOLD: TimeDelta = TimeDelta::seconds(5);

impl Lineages {
    /// Groups `candidates` like [`Lineages::new`], with `timelines` in place of those in `states`.
    /// They must be in chronological order.
    #[must_use]
    pub fn with_timelines(
        candidates: &[Candidate],
        states: &SnapshotStates,
        timelines: &[ArchivedTimeline],
    ) -> Self {
        let mut lineages = Self::from_snapshots(candidates, states);
        let with_next = timelines.iter().enumerate().map(|(index, own)| {
            let mut later = timelines.iter().skip(index + 1);
            (own, later.find(|next| next.id.cluster_id == own.id.cluster_id))
        });
        if timelines.is_empty() {
            return lineages;
        }

        for (timeline, next) in with_next.clone() {
            lineages.split_after(timeline, next);
        }
        for (timeline, next) in with_next {
            let index = lineages.locate(timeline, next).map(|(index, _)| index);
            if let Some(run) = index.and_then(|index| lineages.runs.get_mut(index)) {
                run.timelines.push(*timeline);
            }
        }
        (0..lineages.runs.len()).for_each(|index| lineages.reclassify(index));
        lineages
    }

    /// Returns the number of a timeline's lineage, as [`Self::index_of`] does for a snapshot.
    #[must_use]
    pub fn index_of_timeline(&self, id: TimelineId) -> Option<usize> {
        self.runs.iter().position(|run| run.timelines.iter().any(|timeline| timeline.id == id))
    }

    /// Returns the lineage of a timeline, and the position in it of the first snapshot that is
    /// proved to have followed it furthest, or else of the first that may lie on it.
    fn locate(
        &self,
        timeline: &ArchivedTimeline,
        next: Option<&ArchivedTimeline>,
    ) -> Option<(usize, usize)> {
        let members = self.runs.iter().enumerate().flat_map(|(index, run)| {
            let lacked =
                run.members.iter().filter_map(|it| timeline.answer(&it.state, Lacks)).min();
            let members = run.members.iter().enumerate();
            members.map(move |(position, it)| ((index, position), (run, lacked), it))
        });
        let base = timeline.base;
        let is_within = |id: SnapshotId| {
            id.time() >= base.time()
                && id.revision() >= base.revision()
                && next.is_none_or(|next| id.time() < next.base.time())
        };
        let rank = |(run, lacked): (&Run, Option<Revision>), member: &Member| {
            let contained = timeline.answer(&member.state, Contains);
            // Both sides of a split have the changes before it.
            let is_past_split = contained >= lacked.min(Some(member.state.revision));
            match member.place(timeline, base.revision()) {
                Placement::Proved(Reason::OwnBase) => Some(Some(base.revision())),
                Placement::Proved(_) if is_past_split && run.has_followed(timeline, member) => {
                    Some(contained)
                }
                Placement::Refuted(_) => None,
                _ => (is_within(member.candidate.id) && break_since(base, &member.state).is_none())
                    .then_some(None),
            }
        };
        let ranked = members
            .filter_map(|(place, run, it)| Some((Reverse(rank(run, it)?), it.time(), place)));
        ranked.min().map(|(_, _, place)| place)
    }

    /// Starts a new lineage at the first snapshot that lacks the end of `timeline`, if that
    /// snapshot is in the timeline's own lineage.
    fn split_after(&mut self, timeline: &ArchivedTimeline, next: Option<&ArchivedTimeline>) {
        let Some((end, (index, own))) = timeline.last_change.zip(self.locate(timeline, next))
        else {
            return;
        };
        let next = next.filter(|next| self.index_of(&next.base).is_none_or(|it| it == index));
        let Some(run) = self.runs.get_mut(index) else { return };
        let Some((position, seen_at)) = run.find_far_side(timeline, own, next) else { return };
        let (Some(previous), Some(first)) =
            (run.members.get(position - 1), run.members.get(position))
        else {
            return;
        };

        let origin = break_after(end, previous, first, seen_at);
        let child = Run {
            origin,
            // Versions that store no lineage reported a lower revision, and nothing else.
            is_origin_recorded: first.name().is_some() || first.state.revision < end.revision,
            earlier_snapshots: first.number(),

            members: run.members.split_off(position),
            ..Run::default()
        };
        let after = self.runs.partition_point(|run| run.start() <= child.start());
        self.runs.insert(after.max(index + 1), child);
        self.reindex();
    }

    /// Derives the indexes and the summaries of all lineages from their snapshots again.
    fn reindex(&mut self) {
        for (index, run) in std::mem::take(self).runs.into_iter().enumerate() {
            self.runs.push(Run {
                members: Vec::new(),
                tip: 0,
                snapshot_count: 0,
                names: BTreeSet::new(),
                ..run
            });
            run.members.iter().for_each(|member| self.add(index, member));
        }
        (0..self.runs.len()).for_each(|index| self.complete(index));
    }

    /// Corrects the kind of the break before lineage `index`, which its save derived from the last
    /// snapshot alone.
    fn reclassify(&mut self, index: usize) {
        let Some(run) = self.runs.get(index) else { return };
        let Some(((origin, parent), first)) =
            run.origin.zip(self.parent_of(run)).zip(run.members.first())
        else {
            return;
        };
        // A timeline may go on in the new lineage. Different records prove a loss regardless.
        let continued = run.timelines.iter().filter(|it| it.base.time() <= parent.end());
        let mut timelines = parent.timelines.iter().chain(continued);
        let has_everything = origin.evidence != Evidence::Records
            && timelines
                .any(|timeline| timeline.answer(&first.state, Contains) >= Some(parent.reached()));
        let last = parent.last_timeline();
        let missing =
            last.filter(|last| run.members.iter().all(|it| it.has_end(last) != Some(true)));
        let end = missing.and_then(|timeline| timeline.last_change);

        let is_same_cluster = !first.state.is_other_cluster(&parent.tip().state);
        // The newest timeline may belong to another branch than the data that was restored.
        let newest = first.state.timeline_checks.iter().find(|check| !check.timeline.is_fork());
        let lacks_newest = is_same_cluster && newest.is_some_and(|it| it.answer == Lacks);
        // The restored data may predate a lineage that took over since.
        let is_overtaken = !is_bumped(&origin)
            && self.runs.iter().take(index).any(|other| {
                other.parent == run.parent
                    && other.reached() > first.state.revision
                    && other.origin.as_ref().is_some_and(is_bumped)
            });
        let is_lost = lacks_newest
            || is_overtaken
            || end.is_some_and(|end| {
                let is_behind = first.state.revision < end.revision;
                let is_reported = run.timelines.first().is_some_and(|next| next.is_apart);
                if is_same_cluster {
                    is_behind
                        || is_reported && first.name().is_some()
                        || missing.and_then(|it| first.has_end(it)) == Some(false)
                } else {
                    is_behind && end.at <= first.time() + CONCURRENT_CLUSTER_THRESHOLD
                }
            });

        // A cluster that was rolled back cannot go on, nor have what its last snapshot lacked.
        let went_on = end.is_some_and(|end| end.at > first.time() + CONCURRENT_COPY_THRESHOLD);
        let has_more = self.runs.iter().flat_map(|run| &run.timelines).any(|timeline| {
            let lacked = timeline.answer(&parent.tip().state, Lacks);
            lacked.is_some_and(|lacked| first.place(timeline, lacked).is_proved())
        });

        let kind = match origin.kind {
            BreakKind::Rollback if has_everything => BreakKind::Restore,
            BreakKind::Rollback if is_same_cluster && (went_on || has_more) => BreakKind::Fork,
            BreakKind::Restore | BreakKind::Replacement if is_lost => BreakKind::Rollback,
            kind => kind,
        };
        if let Some(origin) = self.runs.get_mut(index).and_then(|run| run.origin.as_mut()) {
            origin.kind = kind;
        }
    }
}

impl Run {
    /// Returns `true` if `timeline` went on in this lineage, given that `member` has some of its
    /// changes. A restore has those too, but may have ended the timeline.
    fn has_followed(&self, timeline: &ArchivedTimeline, member: &Member) -> bool {
        let Some(end) = timeline.last_change else { return false };
        let is_restored = self.origin.is_some_and(|it| {
            it.seen_at >= timeline.base.time()
                && (it.evidence == Evidence::RaftLog || is_bumped(&it))
        });
        let revision = member.state.revision;
        let was_extended = end.revision > revision && end.at >= member.time();
        !is_restored || was_extended && member.place(timeline, revision).is_proved()
    }

    /// Returns the position of the first snapshot after position `own` that lacks the end of
    /// `timeline`, and the time of the first backup that did.
    fn find_far_side(
        &self,
        timeline: &ArchivedTimeline,
        own: usize,
        next: Option<&ArchivedTimeline>,
    ) -> Option<(usize, DateTime<Utc>)> {
        let with_end = self.members.iter().rposition(|it| it.has_end(timeline) == Some(true));
        let own = own.max(with_end.unwrap_or(own));
        let following = || self.members.iter().enumerate().skip(own + 1);

        let lacking = following().find(|(_, it)| it.has_end(timeline) == Some(false));
        let by_answer = lacking.map(|(position, it)| (position, it.time()));
        // Without an answer, the agent that started the next timeline is the only witness.
        let by_record = next.filter(|next| next.is_apart && with_end.is_none()).and_then(|next| {
            let is_later = |it: &Member| it.candidate.id.time() >= next.base.time();
            let (position, _) = following()
                .find(|(_, it)| it.candidate.id == next.base)
                .or_else(|| following().find(|(_, it)| is_later(it)))?;
            Some((position, next.base.time()))
        });
        let (mut position, mut seen_at) = by_answer.into_iter().chain(by_record).min()?;

        // If a snapshot that has passed the end had it, so would every snapshot that continues it.
        while position > own
            && let Some([earlier, later]) = self.members.get(position - 1..=position)
            && earlier.state.revision >= timeline.end()
            && relate(&earlier.state, &later.state).relation == Relation::Continues
        {
            (position, seen_at) = (position - 1, earlier.time());
        }
        (position > own).then_some((position, seen_at))
    }

    /// Returns the timeline that reaches furthest beyond the last healthy snapshot.
    pub(super) fn last_timeline(&self) -> Option<&ArchivedTimeline> {
        let saved = self.last_healthy?.revision();
        let with_changes = self.timelines.iter().filter(|it| it.last_change.is_some());
        with_changes.filter(|it| it.end() > saved).max_by_key(|it| it.end())
    }

    pub(super) fn last_change(&self) -> Option<ArchivedChange> {
        self.last_timeline()?.last_change
    }

    /// Returns the highest revision that was backed up.
    pub(super) fn reached(&self) -> Revision {
        let saved = self.last_healthy.map_or(self.tip().state.revision, |id| id.revision());
        self.last_change().map_or(saved, |change| change.revision)
    }
}

impl Member {
    pub(super) fn place(&self, timeline: &ArchivedTimeline, up_to: Revision) -> Placement {
        timeline.place(&self.state, up_to, Findings::default())
    }

    /// Returns whether the snapshot has the last change of `timeline`, if a save compared them.
    pub(super) fn has_end(&self, timeline: &ArchivedTimeline) -> Option<bool> {
        self.place(timeline, timeline.end()).has_same_data()
    }
}

/// Describes the break between the change `end`, which follows the snapshot `previous`, and the
/// snapshot `first`.
fn break_after(
    end: ArchivedChange,
    previous: &Member,
    first: &Member,
    seen_at: DateTime<Utc>,
) -> Option<Break> {
    let earlier = State::new(previous.state.cluster_id, end.revision, None);
    let later = State::new(first.state.cluster_id, first.state.revision, None).current();
    let mut verdict = relate(&earlier, &later);
    if !verdict.is_break() {
        // The revision has caught up, so the records differed.
        (verdict.relation, verdict.evidence) = (Relation::Diverged, Evidence::Records);
    }
    let check = Check::new(previous.candidate.id, None, verdict);
    Break::from_check(&check, (&earlier, &later), seen_at)
}
