//! Adds the evidence of the change archive to the lineages of the snapshots.
//!
//! A lineage ends with the last change of its timelines, not with its last snapshot. Snapshots
//! cannot show a break if etcd went back no further than the last of them, so a lineage is split
//! wherever a later snapshot is known to lack the end of a timeline.

use std::collections::BTreeSet;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::lineage::{Break, BreakKind, Check, Evidence, Relation, State, relate};
use etcdr_schemas::stream::{HistoryId, TimelineAnswer};
use etcdr_schemas::{Revision, SnapshotId};

use super::{Lineages, Member, Run, SnapshotStates, is_bumped};
use crate::newest::Candidate;

/// If a cluster still changes this long after another cluster was first backed up, both are
/// running, and neither has lost data.
const CONCURRENT_CLUSTER_THRESHOLD: TimeDelta = TimeDelta::minutes(1);

/// If a lineage still changes this long after the next one was first backed up, two copies of one
/// cluster are running.
const CONCURRENT_COPY_THRESHOLD: TimeDelta = TimeDelta::seconds(5);

/// The start and the end of a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchivedTimeline {
    /// The timeline ID.
    pub id: HistoryId,
    /// The snapshot that the timeline started from. It may have been pruned.
    pub base: SnapshotId,
    /// Whether the agent that started the timeline found that etcd does not continue the previous
    /// one.
    pub is_apart: bool,
    /// The last change, if there is one.
    pub last_change: Option<ArchivedChange>,
}

impl ArchivedTimeline {
    /// Describes a timeline. `last_change` is the revision and the time of its last change.
    #[must_use]
    pub fn new(
        id: HistoryId,
        base: SnapshotId,
        is_apart: bool,
        last_change: Option<(Revision, DateTime<Utc>)>,
    ) -> Self {
        let last_change = last_change
            .filter(|(revision, _)| *revision > base.revision())
            .map(|(revision, at)| ArchivedChange { history: id, revision, at });
        Self { id, base, is_apart, last_change }
    }
}

/// A change in the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchivedChange {
    /// The timeline that contains the change.
    pub history: HistoryId,
    /// The revision of the change.
    pub revision: Revision,
    /// The time at which the change was received.
    pub at: DateTime<Utc>,
}

impl ArchivedChange {
    /// Returns the name that selects this change on every host and at any later time.
    #[must_use]
    pub fn pinned_name(&self) -> String {
        format!("@r{}@{}", self.revision, self.history)
    }
}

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
        if timelines.is_empty() {
            return lineages;
        }
        let with_later = || {
            let later = (1..).map(|next| timelines.get(next..).unwrap_or_default());
            timelines.iter().zip(later)
        };

        for (timeline, later) in with_later() {
            lineages.split_after(timeline, later);
        }
        for (timeline, later) in with_later() {
            let index = lineages.locate(timeline, later).map(|(index, _)| index);
            if let Some(run) = index.and_then(|index| lineages.runs.get_mut(index)) {
                run.timelines.push(*timeline);
            }
        }
        (0..lineages.runs.len()).for_each(|index| lineages.reclassify(index));
        lineages
    }

    /// Returns `true` if the save of `member` found the last backed-up data of the lineage `ended`.
    pub(super) fn has_end_of(&self, member: &Member, ended: &Run) -> bool {
        if let Some(end) = ended.last_change() {
            return member.contains(end.history, end.revision);
        }
        let last = ended.members.iter().rfind(|it| Some(it.candidate.id) == ended.last_healthy);
        let Some(last) = last else { return false };
        let (id, revision) = (last.candidate.id, last.state.revision);

        let mut checks = member.state.record().into_iter().flat_map(|record| &record.checks);
        let timelines = self.runs.iter().flat_map(|run| &run.timelines);
        let mut through_last =
            timelines.filter(|it| it.base == id || last.contains(it.id, revision));
        checks.any(|check| check.snapshot == id && check.verdict.shared_until >= Some(revision))
            || through_last.any(|timeline| member.contains(timeline.id, revision))
    }

    /// Returns the lineage of a timeline, and the position in it of a snapshot of that timeline.
    /// Returns `None` if none of the timeline's snapshots remain.
    fn locate(
        &self,
        timeline: &ArchivedTimeline,
        later: &[ArchivedTimeline],
    ) -> Option<(usize, usize)> {
        let members = || {
            let runs = self.runs.iter().enumerate();
            let own = runs
                .filter(|(_, run)| run.tip().candidate.cluster_id == Some(timeline.id.cluster_id));
            own.flat_map(|(index, run)| {
                run.members.iter().enumerate().map(move |(position, it)| ((index, position), it))
            })
        };

        // After a fork, the timeline follows the side that has what the other side lacks.
        let lacked = members().filter_map(|(_, it)| it.answer(timeline.id, TimelineAnswer::Lacks));
        let on_own_side = lacked.min().and_then(|lacked| {
            let has_it = |it: &Member| {
                it.contains(timeline.id, lacked)
                    && it.answer(timeline.id, TimelineAnswer::Lacks).is_none()
            };
            members().find(|(_, it)| has_it(it))
        });

        let base = timeline.base;
        let next = later.iter().find(|next| next.id.cluster_id == timeline.id.cluster_id);
        let is_within = |it: &Member| {
            let id = it.candidate.id;
            let origin = it.state.record().and_then(|record| record.origin);
            id.time() >= base.time()
                && id.revision() >= base.revision()
                && next.is_none_or(|next| id.time() < next.base.time())
                && it.answer(timeline.id, TimelineAnswer::Lacks).is_none()
                && origin.is_none_or(|it| it.previous != base && it.previous.time() <= base.time())
        };
        let found = on_own_side
            .or_else(|| members().find(|(_, it)| it.candidate.id == base))
            .or_else(|| members().filter(|(_, it)| is_within(it)).min_by_key(|(_, it)| it.time()));
        let (place @ (index, _), _) = found?;

        let followed = members().filter(|((later, _), _)| *later > index);
        let mut followed = followed.filter(|((later, _), it)| {
            self.runs.get(*later).is_some_and(|run| run.has_followed(timeline, index, it))
        });
        Some(followed.next().map_or(place, |(place, _)| place))
    }

    /// Starts a new lineage at the first snapshot that lacks the end of `timeline`, if that
    /// snapshot is in the timeline's own lineage.
    fn split_after(&mut self, timeline: &ArchivedTimeline, later: &[ArchivedTimeline]) {
        let Some((end, (index, own))) = timeline.last_change.zip(self.locate(timeline, later))
        else {
            return;
        };
        let Some(run) = self.runs.get_mut(index) else { return };
        let Some((position, seen_at)) = run.find_far_side(end, own, later) else { return };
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
            lacked_timeline: Some(timeline.id),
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
            && timelines.any(|timeline| first.contains(timeline.id, parent.reached()));
        let is_missing = |end: &ArchivedChange| {
            !run.members.iter().any(|it| it.contains(end.history, end.revision))
        };
        let end = parent.last_change().filter(is_missing);

        let is_same_cluster = !first.state.is_other_cluster(&parent.tip().state);
        // The newest timeline may belong to another branch than the data that was restored.
        let newest = first.state.timeline_checks.iter().find(|check| !check.history.is_fork());
        let lacks_newest = is_same_cluster
            && newest.is_some_and(|it| first.answer(it.history, TimelineAnswer::Lacks).is_some());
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
                    is_behind || is_reported && first.name().is_some() || first.lacks(end)
                } else {
                    is_behind && end.at <= first.time() + CONCURRENT_CLUSTER_THRESHOLD
                }
            });

        // A cluster that was rolled back cannot go on, nor have what its last snapshot lacked.
        let went_on = end.is_some_and(|end| end.at > first.time() + CONCURRENT_COPY_THRESHOLD);
        let mut checks = parent.tip().state.timeline_checks.iter();
        let has_more = checks.any(|check| {
            check.answer == TimelineAnswer::Lacks && first.contains(check.history, check.revision)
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
    /// Returns `true` if `member` shows that `timeline`, which started in the earlier lineage
    /// `start`, went on in this one.
    fn has_followed(&self, timeline: &ArchivedTimeline, start: usize, member: &Member) -> bool {
        let Some(end) = timeline.last_change else { return false };
        let (revision, is_child) = (member.state.revision, self.parent == Some(start));
        let contained = member.answer(timeline.id, TimelineAnswer::Contains);

        // An agent continues its timeline across a restore that lost nothing.
        let was_extended =
            contained >= Some(revision) && end.revision > revision && end.at >= member.time();
        // The last snapshot of `start` is from the other side of a split.
        let has_other_records = self.origin.is_some_and(|it| it.evidence == Evidence::Records);
        let has_end = has_other_records && contained >= Some(end.revision);
        // Two timelines that overlap may each have followed one side of a split.
        let has_other_side = self.lacked_timeline.is_some_and(|other| other < timeline.id)
            && contained > Some(timeline.base.revision());
        was_extended || is_child && (has_end || has_other_side)
    }

    /// Returns the position of the first snapshot after position `own` that lacks the change `end`,
    /// and the time of the first backup that did.
    fn find_far_side(
        &self,
        end: ArchivedChange,
        own: usize,
        later: &[ArchivedTimeline],
    ) -> Option<(usize, DateTime<Utc>)> {
        let following = || self.members.iter().enumerate().skip(own + 1);
        if following().any(|(_, it)| it.contains(end.history, end.revision)) {
            return None;
        }

        let by_answer =
            following().find(|(_, it)| it.lacks(end)).map(|(position, it)| (position, it.time()));
        // Without an answer, the agent that started the next timeline is the only witness.
        let next = later.iter().find(|next| next.id.cluster_id == end.history.cluster_id);
        let by_record = next.filter(|next| next.is_apart).and_then(|next| {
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
            && earlier.state.revision >= end.revision
            && relate(&earlier.state, &later.state).relation == Relation::Continues
        {
            (position, seen_at) = (position - 1, earlier.time());
        }
        (position > own).then_some((position, seen_at))
    }

    /// Returns the last archived change, if it is later than the last healthy snapshot.
    pub(super) fn last_change(&self) -> Option<ArchivedChange> {
        let saved = self.last_healthy?.revision();
        let changes = self.timelines.iter().filter_map(|timeline| timeline.last_change);
        changes.filter(|change| change.revision > saved).max_by_key(|change| change.revision)
    }

    /// Returns the highest revision that was backed up.
    pub(super) fn reached(&self) -> Revision {
        let saved = self.last_healthy.map_or(self.tip().state.revision, |id| id.revision());
        self.last_change().map_or(saved, |change| change.revision)
    }
}

impl Member {
    /// Returns `true` if this snapshot's save found the records of `history` up to `revision`.
    pub(super) fn contains(&self, history: HistoryId, revision: Revision) -> bool {
        self.answer(history, TimelineAnswer::Contains) >= Some(revision)
    }

    /// Returns `true` if the snapshot's save found that it lacks a change up to `end`. A later
    /// change came from a member that the others outvoted.
    pub(super) fn lacks(&self, end: ArchivedChange) -> bool {
        self.answer(end.history, TimelineAnswer::Lacks).is_some_and(|it| it <= end.revision)
    }

    /// Returns the revision of `history` about which the snapshot's save recorded `answer`.
    fn answer(&self, history: HistoryId, answer: TimelineAnswer) -> Option<Revision> {
        let checks = self.state.timeline_checks.iter().filter(|_| !self.is_suspect);
        let matching = checks.filter(|check| check.history == history && check.answer == answer);
        matching.map(|check| check.revision).max()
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
