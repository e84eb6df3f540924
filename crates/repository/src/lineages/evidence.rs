//! Decides whether a state lies on a timeline.
//!
//! A cluster keeps its ID if it is rolled back, and then reuses revisions for different records.
//! Counters and times can therefore refute, but never prove. Callers differ in the evidence that
//! they can gather, and in what they do with [`Placement::Unknown`]:
//!
//! | Caller | Unknown |
//! |---|---|
//! | An agent | Does not append. It waits for another agent's segment, or starts a timeline |
//! | A restore | Compares the records. If that settles nothing, it prefers a proved base |
//! | A listing, `prune` and `copy` | Count the snapshot as a base |
//! | An alarm | Calls the loss possible |

use chrono::{DateTime, Utc};
use etcdr_schemas::lineage::{Break, LineageId, State, relate};
use etcdr_schemas::stream::TimelineAnswer::{self, Contains, Lacks};
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{RaftIndex, Revision, SnapshotId};

/// Whether a state has the history of a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// It has.
    Proved(Reason),
    /// It has not.
    Refuted(Reason),
    /// No evidence decides.
    Unknown,
}

/// The evidence for a [`Placement`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The state is from another etcd cluster.
    ClusterId,
    /// The state is the timeline's first snapshot, or a re-encrypted copy of it.
    OwnBase,
    /// A save compared the state with the timeline.
    RecordedAnswer,
    /// A HashKV was compared.
    Hash,
    /// The newest records were compared.
    Records,
    /// A break separates the state from a snapshot of the timeline.
    Lineage,
    /// The timeline had passed the state's revision before the state was read.
    Behind,
}

/// What a caller has found out about a state, beyond what the state records itself.
#[derive(Debug, Clone, Copy, Default)]
pub struct Findings<'a> {
    /// Whether the state has the HashKV of a snapshot that is proved to lie on the timeline.
    pub same_hash: Option<bool>,
    /// Whether the state has the newest records of the timeline, or of such a snapshot.
    pub same_records: Option<bool>,
    /// An earlier snapshot of the timeline.
    pub earlier: Option<&'a State>,
    /// A later snapshot, whose save may have lost the state, or found the timeline beyond it.
    pub later: Option<&'a State>,
    /// Whether a segment with a later revision was received before the state was read.
    pub was_overtaken: bool,
}

impl Placement {
    /// Returns `true` for [`Self::Proved`].
    #[must_use]
    pub const fn is_proved(self) -> bool {
        matches!(self, Self::Proved(_))
    }

    /// Returns `false` for [`Self::Refuted`].
    #[must_use]
    pub const fn is_possible(self) -> bool {
        !matches!(self, Self::Refuted(_))
    }

    /// Returns whether the data itself is the same, if it was compared. A break or a counter does
    /// not show which revisions differ.
    #[must_use]
    pub const fn has_same_data(self) -> Option<bool> {
        match self {
            Self::Proved(_) => Some(true),
            Self::Refuted(Reason::RecordedAnswer | Reason::Hash | Reason::Records) => Some(false),
            _ => None,
        }
    }
}

/// A change in the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArchivedChange {
    /// The timeline that contains the change.
    pub timeline: TimelineId,
    /// The revision of the change.
    pub revision: Revision,
    /// The time at which the change was received.
    pub at: DateTime<Utc>,
}

impl ArchivedChange {
    /// Returns the name that selects this change on every host and at any later time.
    #[must_use]
    pub fn pinned_name(&self) -> String {
        format!("@r{}@{}", self.revision, self.timeline)
    }
}

/// The start and the end of a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArchivedTimeline {
    /// The timeline ID.
    pub id: TimelineId,
    /// The snapshot that the timeline started from. It may have been pruned.
    pub base: SnapshotId,
    /// Whether the agent that started the timeline found that etcd does not continue the previous
    /// one.
    pub is_apart: bool,
    /// The last change, if there is one.
    pub last_change: Option<ArchivedChange>,
    /// The revision after which the changes are from a member that the others outvoted.
    pub last_valid_revision: Revision,
}

impl ArchivedTimeline {
    /// Describes a timeline. `last_change` is the revision and the time of its last change.
    #[must_use]
    pub fn new(
        id: TimelineId,
        base: SnapshotId,
        is_apart: bool,
        last_change: Option<(Revision, DateTime<Utc>)>,
    ) -> Self {
        let last_change = last_change
            .filter(|(revision, _)| *revision > base.revision())
            .map(|(revision, at)| ArchivedChange { timeline: id, revision, at });
        Self { id, base, is_apart, last_change, last_valid_revision: Revision(i64::MAX) }
    }

    /// Returns the revision of the last change, or else of the base snapshot.
    #[must_use]
    pub fn end(&self) -> Revision {
        self.last_change.map_or(self.base.revision(), |change| change.revision)
    }

    /// Decides whether `state` has the history of this timeline up to revision `up_to`.
    #[must_use]
    pub fn place(&self, state: &State, up_to: Revision, findings: Findings<'_>) -> Placement {
        // Records from an outvoted member are not in the snapshots of the other members.
        let up_to = up_to.min(self.last_valid_revision);
        let lacked = self.answer(state, Lacks);
        let proves = |seen: bool| seen.then_some(true);
        let refutes = |seen: bool| seen.then_some(false);

        let is_apart = break_since(self.base, state).is_some()
            || findings.earlier.is_some_and(|earlier| leaves_timeline(earlier, state))
            || findings.later.is_some_and(|later| self.went_on_without(state, later));
        // Times are the weakest evidence, because a clock can be wrong.
        let is_vouched_for = findings.later.is_some_and(|later| {
            state.record().zip(later.record()).is_some_and(|(own, later)| own.id == later.id)
                && self.answer(later, Contains) >= Some(state.revision)
        });
        let table = [
            (Reason::ClusterId, refutes(state.cluster_id != Some(self.id.cluster_id))),
            (Reason::OwnBase, proves(is_snapshot(state, self.base) && up_to == state.revision)),
            (Reason::RecordedAnswer, proves(self.answer(state, Contains) >= Some(up_to))),
            (Reason::Hash, findings.same_hash),
            (Reason::Records, findings.same_records),
            // A manifest repeats this from earlier snapshots, which may only have been behind.
            (Reason::RecordedAnswer, refutes(lacked.is_some_and(|lacked| lacked <= up_to))),
            (Reason::Lineage, refutes(is_apart)),
            (
                Reason::Behind,
                refutes(findings.was_overtaken && !is_vouched_for || lacked.is_some()),
            ),
        ];
        match table.into_iter().find_map(|(reason, is_on_it)| Some((reason, is_on_it?))) {
            Some((reason, true)) => Placement::Proved(reason),
            Some((reason, false)) => Placement::Refuted(reason),
            None => Placement::Unknown,
        }
    }

    /// Returns the revision of this timeline about which the save of `snapshot` recorded `answer`.
    /// The changes of an outvoted member are not expected in any other member's snapshot.
    #[must_use]
    pub fn answer(&self, snapshot: &State, answer: TimelineAnswer) -> Option<Revision> {
        let check = snapshot.timeline_checks.iter().find(|check| check.timeline == self.id)?;
        let is_expected = answer != Lacks || check.revision <= self.last_valid_revision;
        (check.answer == answer && is_expected).then_some(check.revision)
    }

    /// Returns `true` if `later` lies on this timeline, and began with the loss of `state`.
    fn went_on_without(&self, state: &State, later: &State) -> bool {
        let Some(record) = later.record() else { return false };
        let Some(origin) = record.origin.filter(|it| it.kind.is_loss()) else { return false };
        // A wrong clock can date the end of the previous lineage into the timeline.
        let starts_here = record.id == LineageId::starting_at(self.base);
        let has_passed = self.answer(later, Contains) >= Some(state.revision);
        starts_here && state.record().is_some_and(|own| origin.parent == Some(own.id))
            || has_passed && is_snapshot(state, origin.previous)
    }
}

/// Returns `true` if `state` is the snapshot `id`, or a re-encrypted copy of it.
fn is_snapshot(state: &State, id: SnapshotId) -> bool {
    state.snapshot.as_ref().is_some_and(|(own, _)| {
        let is_same_point = (own.time(), own.revision()) == (id.time(), id.revision());
        match state.replaces {
            _ if *own == id => true,
            Some(old) => is_same_point && (old == id || old.may_replace(&id)),
            None => false,
        }
    })
}

/// Returns the break that started the lineage of the snapshot `later`, if that break came after the
/// snapshot `base`. Works even if `base` has been deleted.
#[must_use]
pub fn break_since(base: SnapshotId, later: &State) -> Option<Break> {
    let record = later.record().filter(|record| record.id != LineageId::starting_at(base))?;
    record.origin.filter(|origin| {
        origin.previous == base || origin.previous.time().min(origin.seen_at) > base.time()
    })
}

/// Returns `true` if `later`, which was read after the snapshot `base`, cannot be on a timeline
/// that passes through `base`.
#[must_use]
pub fn leaves_timeline(base: &State, later: &State) -> bool {
    // Every state continues an empty snapshot, but not the changes that were archived after it. So
    // `later` is also related to the timeline's own state at that revision, which has at least one
    // more raft entry per revision. A new etcd 3.4 cluster may not have recorded a raft index yet.
    let revision = later.revision.max(base.revision);
    let entries = revision.0.abs_diff(base.revision.0);
    let lowest_index = RaftIndex(base.raft_index.unwrap_or_default().0.saturating_add(entries));
    let archived = State::new(base.cluster_id, revision, Some(lowest_index));
    let counters = State::new(later.cluster_id, later.revision, later.raft_index).current();

    relate(&archived, &counters).is_break() || relate(base, later).is_break()
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::ClusterId;
    use etcdr_schemas::lineage::{Check, Fingerprint, LineageRecord};
    use etcdr_schemas::stream::TimelineCheck;

    use super::Placement::{Proved, Refuted, Unknown};
    use super::*;

    const HISTORY: TimelineId = TimelineId { cluster_id: ClusterId(7), number: 0 };

    fn snapshot(revision: i64, nonce: u32) -> State {
        let id = SnapshotId::new(DateTime::UNIX_EPOCH, Revision(revision), nonce);
        let index = RaftIndex(100 + revision.unsigned_abs());
        let mut state = State::new(Some(HISTORY.cluster_id), id.revision(), Some(index));
        state.snapshot = Some((id, None));
        state
    }

    fn with(mut state: State, change: impl FnOnce(&mut State)) -> State {
        change(&mut state);
        state
    }

    fn answered(revision: i64, answer: TimelineAnswer) -> State {
        let check = TimelineCheck::new(HISTORY, Revision(revision), None, answer);
        with(snapshot(30, 1), |it| it.timeline_checks = vec![check])
    }

    /// Returns a snapshot that lacks `lost`, and has the timeline up to revision `contained`.
    fn after_loss_of(lost: &State, contained: i64) -> State {
        let (previous, behind) = (lost.snapshot.as_ref().unwrap().0, snapshot(25, 9).current());
        let id = behind.snapshot.as_ref().unwrap().0;
        let check = Check::new(previous, None, relate(lost, &behind));
        let mut record = LineageRecord::first(id, Fingerprint::default());
        record.origin = Break::from_check(&check, (lost, &behind), id.time());
        with(answered(contained, Contains), |it| it.snapshot = Some((id, Some(record))))
    }

    #[test]
    fn restored_cluster_is_not_a_continuation() {
        let state = |revision, index| State::new(None, Revision(revision), Some(RaftIndex(index)));
        for (base, later, expected) in [
            (state(31, 40), state(31, 40), false),
            (state(31, 40), state(90, 99), false),
            (state(31, 40), state(90, 98), true),
            // The cluster has a new Raft log and a bumped revision.
            (state(31, 40), state(90, 63), true),
            (state(31, 40), state(1_000_000_032, 90), true),
            (state(31, 40), state(30, 90), true),
            // The timeline started on an empty cluster.
            (state(1, 4), state(90, 93), false),
            (state(1, 4), state(90, 63), true),
            (State::new(None, Revision(1), None), state(90, 63), true),
        ] {
            assert_eq!(leaves_timeline(&base, &later), expected, "{base:?} {later:?}");
        }
    }

    #[test]
    fn strongest_evidence_decides_and_counters_never_prove() {
        let first = snapshot(20, 1);
        let id = first.snapshot.as_ref().unwrap().0;
        let mut timeline = ArchivedTimeline::new(HISTORY, id, false, None);
        timeline.last_valid_revision = Revision(50);
        let none = Findings { earlier: Some(&first), ..Findings::default() };
        let hash = |is_same| Findings { same_hash: Some(is_same), ..none };
        let records = |is_same| Findings { same_records: Some(is_same), ..none };
        let later = || snapshot(30, 1);
        let copy = |revision| with(snapshot(revision, 2), |it| it.replaces = Some(id));
        let second_copy = with(snapshot(20, 2), |it| it.replaces = Some(id.for_replacement(5)));
        let foreign = with(first.clone(), |it| it.cluster_id = Some(ClusterId(8)));
        let restored = || with(later(), |it| it.raft_index = Some(RaftIndex(4)));
        let (passed, short) = (after_loss_of(&later(), 30), after_loss_of(&later(), 29));
        let only_hash = Findings { same_records: Some(true), ..hash(false) };

        let cases = [
            ("counters that fit", later(), none, Unknown),
            ("the revision of the base", snapshot(20, 2), none, Unknown),
            ("another cluster", foreign, hash(true), Refuted(Reason::ClusterId)),
            ("the base", first.clone(), none, Proved(Reason::OwnBase)),
            ("its copy", copy(20), none, Proved(Reason::OwnBase)),
            ("a copy of its copy", second_copy, none, Proved(Reason::OwnBase)),
            ("a false copy", copy(30), none, Unknown),
            ("contains", answered(30, Contains), records(false), Proved(Reason::RecordedAnswer)),
            ("contains less", answered(29, Contains), none, Unknown),
            ("lacks", answered(30, Lacks), none, Refuted(Reason::RecordedAnswer)),
            ("lacked them before", answered(30, Lacks), records(true), Proved(Reason::Records)),
            ("lacks a later change", answered(40, Lacks), none, Refuted(Reason::Behind)),
            ("but has these", answered(40, Lacks), records(true), Proved(Reason::Records)),
            ("lacks an outvoted change", answered(60, Lacks), none, Unknown),
            ("same hash", later(), hash(true), Proved(Reason::Hash)),
            ("other hash", later(), only_hash, Refuted(Reason::Hash)),
            ("other records", later(), records(false), Refuted(Reason::Records)),
            ("a new Raft log", restored(), none, Refuted(Reason::Lineage)),
            ("with the same records", restored(), records(true), Proved(Reason::Records)),
            ("lost", later(), Findings { later: Some(&passed), ..none }, Refuted(Reason::Lineage)),
            ("lost with the end", later(), Findings { later: Some(&short), ..none }, Unknown),
            ("late", later(), Findings { was_overtaken: true, ..none }, Refuted(Reason::Behind)),
        ];
        for (name, state, findings, expected) in cases {
            assert_eq!(timeline.place(&state, state.revision, findings), expected, "{name}");
        }
    }
}
