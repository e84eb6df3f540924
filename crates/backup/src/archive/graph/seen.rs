//! Checks a choice of data against everything that was seen while it was made.
//!
//! A failover, a ranking by time or a search that stops at a gap can leave newer data behind
//! although no read has failed. Each source therefore reports its newest position, usable or not,
//! and [`Seen::left_behind`] compares those with the result, however that was chosen.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use etcdr_repository::SnapshotName;
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_repository::lineages::evidence::Findings;
use etcdr_schemas::lineage::{State, relate};
use etcdr_schemas::stream::{SegmentHeader, TimelineAnswer, TimelineId};
use etcdr_schemas::{ClusterId, Notice, Revision, SnapshotId};
use etcdr_setup::support::alternative::{Alternative, PinnedPoint};
use etcdr_setup::support::skipped::SkippedData;

use super::recovery_point::{FoundPoint, PointName};

mod advice;
mod cached;
mod disputes;
#[cfg(test)]
mod tests;

/// The data that a name has resolved to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The revision of the data.
    pub revision: Revision,
    /// The time of the last change, or else of the snapshot.
    pub at: DateTime<Utc>,
    /// The snapshot that the data starts from.
    pub(crate) base: SnapshotId,
    /// The timeline that the data lies on, or `None` for a snapshot on its own.
    pub(crate) timeline: Option<TimelineId>,
    /// Whether the next change is known to come after the requested time.
    pub(super) is_settled: bool,
}

impl From<SnapshotId> for Position {
    fn from(id: SnapshotId) -> Self {
        Self { revision: id.revision(), at: id.time(), base: id, timeline: None, is_settled: false }
    }
}

impl From<&FoundPoint> for Position {
    fn from(point: &FoundPoint) -> Self {
        let is_settled = match (point.name, point.next) {
            (PointName::At(time), Some(next)) => next.at >= time,
            _ => false,
        };
        Self {
            revision: point.revision,
            at: point.at.unwrap_or(point.base.time()),
            base: point.base,
            timeline: (!point.is_outside_timeline).then_some(point.timeline),
            is_settled,
        }
    }
}

impl From<Position> for PinnedPoint {
    fn from(position: Position) -> Self {
        Self::new(&position.pinned_name(), position.revision)
    }
}

impl Position {
    /// Returns `false` if the save of `snapshot` compared it with timelines, and did not find the
    /// changes after the base. Both sides of a split continue the same base.
    pub(super) fn may_precede(&self, snapshot: &State) -> bool {
        let Some(timeline) = self.timeline else { return true };
        let timeline = ArchivedTimeline::new(timeline, self.base, false, None);
        self.revision == self.base.revision()
            || snapshot.timeline_checks.is_empty()
            || timeline.answer(snapshot, TimelineAnswer::Contains) >= Some(self.revision)
    }

    /// Returns the name that always restores this revision.
    pub fn pinned_name(&self) -> SnapshotName {
        match self.timeline {
            Some(timeline) => SnapshotName::in_timeline(self.revision, timeline),
            None => self.base.into(),
        }
    }
}

/// Where data was seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Place {
    /// The repository that the result comes from.
    ChosenRepository,
    /// Another repository with this name.
    OtherRepository(String),
    /// This host's record of a repository that cannot be read now, because of this error.
    LocalState(String),
    /// This host's spool.
    Spool,
}

/// A position that some source has reached.
#[derive(Debug, Clone)]
struct Sighting {
    /// The snapshot ID, object key, path or repository.
    name: String,
    place: Place,
    revision: Revision,
    at: DateTime<Utc>,
    data: SightedData,
}

#[derive(Debug, Clone, Copy)]
enum SightedData {
    Snapshot { id: SnapshotId, is_in_future: bool },
    Changes(ArchivedTimeline),
}

/// Everything that the resolution of one name has seen.
#[derive(Debug, Clone, Default)]
pub struct Seen {
    /// The time up to which the newest data is wanted, or `None` if the name leaves no choice.
    wanted_until: Option<DateTime<Utc>>,
    /// The etcd cluster that the name selects.
    cluster_id: Option<ClusterId>,
    sightings: Vec<Sighting>,
    /// The evidence in the manifests of the chosen and the sighted snapshots.
    states: BTreeMap<SnapshotId, State>,
    /// The data that could not be read, and may be newer.
    pub skipped: Vec<SkippedData>,
    /// The notices about data that is not known to be newer.
    pub notes: Vec<Notice>,
    /// The data across a loss, and the data whose order is disputed.
    pub alternatives: Vec<Alternative>,
    /// The newest position that can be restored, if the search has failed.
    pub readable: Option<Position>,
}

impl Seen {
    /// Starts an empty record for a search for `name`, within one etcd cluster if that is given.
    pub fn new(name: PointName, cluster_id: Option<ClusterId>) -> Self {
        let wanted_until = match name {
            PointName::Now => Some(DateTime::<Utc>::MAX_UTC),
            PointName::At(time) => Some(time),
            PointName::Revision(_) => None,
        };
        Self { wanted_until, cluster_id, ..Self::default() }
    }

    /// Returns the data that is newer than `chosen`, or may be. Without a result, the comparison is
    /// with the newest position that can be restored.
    pub fn left_behind(&self, chosen: Option<Position>) -> Vec<SkippedData> {
        let mut left = self.skipped.clone();
        let Some(chosen) = chosen.or(self.readable).filter(|it| self.may_exceed(it)) else {
            return left;
        };

        let mut newer: Vec<_> = self.sightings.iter().collect();
        newer.retain(|it| it.revision > chosen.revision && self.continues(it, &chosen));
        newer.sort_by_key(|it| Reverse(it.revision));

        let mut places = Vec::new();
        for sighting in newer {
            if !places.contains(&&sighting.place) && !self.is_explained(sighting) {
                places.push(&sighting.place);
                left.push(sighting.describe(&chosen));
            }
        }
        left
    }

    /// Returns `true` if a failed read already accounts for a sighting. The changes after a corrupt
    /// segment are lost with it, and must not stop a recovery either.
    fn is_explained(&self, sighting: &Sighting) -> bool {
        let is_archived = sighting.place == Place::ChosenRepository
            && matches!(sighting.data, SightedData::Changes(_));
        let before = Revision(sighting.revision.0.saturating_sub(1));
        self.skipped.iter().any(|skipped| {
            skipped.entry.name == sighting.name
                || is_archived && !skipped.is_note() && skipped.may_be_newer_than(Some(before))
        })
    }

    /// Returns `true` if the sighted data follows `chosen`, so that their revisions are comparable.
    fn continues(&self, sighting: &Sighting, chosen: &Position) -> bool {
        let Some(base) = self.states.get(&chosen.base) else { return false };
        match sighting.data {
            SightedData::Changes(timeline) if Some(timeline.id) == chosen.timeline => true,
            SightedData::Changes(timeline) if timeline.base.time() > chosen.base.time() => {
                let start = self.states.get(&timeline.base);
                base.cluster_id == Some(timeline.id.cluster_id)
                    && !timeline.is_apart
                    && start.is_none_or(|start| {
                        !relate(base, start).is_break() && chosen.may_precede(start)
                    })
            }
            // Changes from before the snapshot may have been rolled back.
            SightedData::Changes(timeline) => {
                sighting.at >= chosen.base.time()
                    && timeline.answer(base, TimelineAnswer::Lacks).is_none()
                    && timeline.place(base, chosen.revision, Findings::default()).is_proved()
            }
            SightedData::Snapshot { id, is_in_future } => {
                let Some(state) = self.states.get(&id) else { return false };
                match base.record().zip(state.record()) {
                    _ if !chosen.may_precede(state) => false,
                    // The numbers order the saves even if a clock was wrong.
                    Some((own, other)) if own.id == other.id => {
                        id > chosen.base || other.number > own.number
                    }
                    // With a correct clock, the name would have followed the restore.
                    Some((own, other)) if is_in_future && other.origin.is_some() => {
                        other.origin.is_some_and(|origin| origin.parent == Some(own.id))
                    }
                    _ => id > chosen.base && !relate(base, state).is_break(),
                }
            }
        }
    }

    /// Returns `true` if etcdr chooses the data for the name.
    pub(crate) const fn is_choice(&self) -> bool {
        self.wanted_until.is_some()
    }

    /// Returns `true` if other data can be a better match for the name than `chosen`.
    pub(crate) const fn may_exceed(&self, chosen: &Position) -> bool {
        self.is_choice() && !chosen.is_settled
    }

    fn admits(&self, cluster_id: Option<ClusterId>, at: DateTime<Utc>) -> bool {
        Some(at) <= self.wanted_until
            && (self.cluster_id.is_none() || self.cluster_id == cluster_id)
    }

    /// Records a snapshot of which only the ID and the etcd cluster are known.
    pub(crate) fn add_snapshot_id(
        &mut self,
        (place, name): (Place, &str),
        id: SnapshotId,
        cluster_id: Option<ClusterId>,
    ) {
        self.add_snapshot((place, name), id, State::new(cluster_id, id.revision(), None), false);
    }

    fn add_snapshot(
        &mut self,
        (place, name): (Place, &str),
        id: SnapshotId,
        state: State,
        is_in_future: bool,
    ) {
        if self.admits(state.cluster_id, id.time()) {
            self.states.entry(id).or_insert(state);
            self.sightings.push(Sighting {
                name: name.to_owned(),
                place,
                revision: id.revision(),
                at: id.time(),
                data: SightedData::Snapshot { id, is_in_future },
            });
        }
    }

    /// Records that `timeline` had reached `revision` at the time `at`.
    pub(crate) fn add_change(
        &mut self,
        (place, name): (Place, &str),
        timeline: ArchivedTimeline,
        (revision, at): (Revision, DateTime<Utc>),
    ) {
        if self.admits(Some(timeline.id.cluster_id), at) {
            self.sightings.push(Sighting {
                name: name.to_owned(),
                place,
                revision: revision.min(timeline.last_valid_revision),
                at,
                data: SightedData::Changes(timeline),
            });
        }
    }

    /// Records the last change of a segment that its header shows to match the name.
    pub(in crate::archive) fn add_segment(
        &mut self,
        source: (Place, &str),
        timeline: ArchivedTimeline,
        header: &SegmentHeader,
    ) {
        let is_whole = Some(header.to) <= self.wanted_until;
        let change = if is_whole { (header.last, header.to) } else { (header.first, header.from) };
        self.add_change(source, timeline, change);
    }

    /// Adds what a lookup of the same name has seen in the repository `name`, which was not chosen.
    pub(crate) fn add_repository(&mut self, name: &str, other: &Self, chosen: &Position) {
        // An object that the chosen repository has too is no further source.
        let known: BTreeSet<_> = self.sightings.iter().map(|it| it.name.clone()).collect();
        let skipped = other.skipped.iter().filter(|it| !known.contains(&it.entry.name));
        let skipped = skipped.filter(|it| it.may_be_newer_than(Some(chosen.revision)));
        self.skipped.extend(skipped.cloned());

        for sighting in other.sightings.iter().filter(|it| !known.contains(&it.name)) {
            let place = Place::OtherRepository(name.to_owned());
            self.sightings.push(Sighting { place, ..sighting.clone() });
        }
        self.states.extend(other.states.clone());
    }

    /// Drops the repository's positions, because a failed replay explains why they are unusable.
    pub(in crate::archive) fn forget_repository(&mut self) {
        self.sightings.retain(|sighting| sighting.place != Place::ChosenRepository);
    }
}
