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

use etcdr_schemas::lineage::State;
use etcdr_schemas::stream::TimelineAnswer;
use etcdr_schemas::{Revision, SnapshotId};

use super::breaks::{break_since, leaves_timeline};
use super::timelines::Timeline;

/// Whether a state has the history of a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Placement {
    Proved(Reason),
    Refuted(Reason),
    Unknown,
}

/// The evidence for a [`Placement`]. The reasons up to `Records` rest on the data itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// The state is from another etcd cluster.
    ClusterId,
    /// The state is the timeline's first snapshot, or a re-encrypted copy of it.
    OwnBase,
    /// A save compared the state with the timeline.
    RecordedAnswer,
    Hash,
    Records,
    /// A break separates the state from a snapshot of the timeline.
    Lineage,
    /// The timeline had passed the state's revision before the state was read.
    Behind,
}

/// What a caller has found out about a state, beyond what the state records itself.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Findings<'a> {
    /// Whether the state has the HashKV of a snapshot that is proved to lie on the timeline.
    pub(crate) same_hash: Option<bool>,
    /// Whether the state has the newest records of the timeline, or of such a snapshot.
    pub(crate) same_records: Option<bool>,
    /// Whether a later save in the state's lineage found the timeline's records up to the state.
    pub(crate) is_witnessed: bool,
    /// An earlier snapshot of the timeline.
    pub(crate) earlier: Option<&'a State>,
    /// Whether a later snapshot has the timeline's records, but lacks the data of this state.
    pub(crate) is_lost: bool,
    /// Whether a segment with a later revision was received before the state was read.
    pub(crate) was_overtaken: bool,
}

impl Placement {
    pub(crate) const fn is_proved(self) -> bool {
        matches!(self, Self::Proved(_))
    }

    pub(crate) const fn is_refuted(self) -> bool {
        matches!(self, Self::Refuted(_))
    }

    /// Returns whether the data itself is the same, if it was compared. A break or a counter does
    /// not show which revisions differ.
    pub(crate) fn has_same_data(self) -> Option<bool> {
        match self {
            Self::Proved(_) => Some(true),
            Self::Refuted(reason) if reason <= Reason::Records => Some(false),
            _ => None,
        }
    }
}

/// Decides whether `state` has the history of `timeline` up to revision `up_to`.
pub(crate) fn place(
    timeline: &Timeline,
    state: &State,
    up_to: Revision,
    findings: Findings<'_>,
) -> Placement {
    // Records from an outvoted member are not in the snapshots of the other members.
    let up_to = up_to.min(timeline.last_valid_revision);
    let first = timeline.base_snapshot;
    let lacked = lacked_revision(timeline, state);
    let (proves, refutes) = (|seen: bool| seen.then_some(true), |seen: bool| seen.then_some(false));

    let is_other_cluster = state.cluster_id != Some(timeline.id.cluster_id);
    let is_apart = findings.is_lost
        || break_since(first, state).is_some()
        || findings.earlier.is_some_and(|earlier| leaves_timeline(earlier, state));
    let is_behind = findings.was_overtaken || lacked.is_some();
    let table = [
        (Reason::ClusterId, refutes(is_other_cluster)),
        (Reason::OwnBase, proves(is_same_snapshot(state, first) && up_to == first.revision())),
        (Reason::RecordedAnswer, proves(contained_until(timeline, state) >= Some(up_to))),
        (Reason::RecordedAnswer, proves(findings.is_witnessed)),
        (Reason::Hash, findings.same_hash),
        (Reason::Records, findings.same_records),
        // A manifest repeats this answer from earlier snapshots, which may only have been behind.
        (Reason::RecordedAnswer, refutes(lacked.is_some_and(|lacked| lacked <= up_to))),
        (Reason::Lineage, refutes(is_apart)),
        (Reason::Behind, refutes(is_behind)),
    ];
    match table.into_iter().find_map(|(reason, is_on_timeline)| Some((reason, is_on_timeline?))) {
        Some((reason, true)) => Placement::Proved(reason),
        Some((reason, false)) => Placement::Refuted(reason),
        None => Placement::Unknown,
    }
}

/// Returns `true` if a snapshot's manifest proves that it has the history of `timeline` up to
/// revision `up_to`. The snapshots of older versions have no answers, and are trusted.
pub(super) fn is_trusted(timeline: &Timeline, snapshot: &State, up_to: Revision) -> bool {
    snapshot.timeline_checks.is_empty()
        || place(timeline, snapshot, up_to, Findings::default()).is_proved()
}

/// Returns `true` if `state` is the snapshot `id`, or a re-encrypted copy of it.
fn is_same_snapshot(state: &State, id: SnapshotId) -> bool {
    state.snapshot.as_ref().is_some_and(|(own, _)| {
        let is_same_point = (own.time(), own.revision()) == (id.time(), id.revision());
        *own == id || state.replaces == Some(id) && is_same_point
    })
}

/// Returns the revision up to which the save of `snapshot` found the records of `timeline`.
pub(super) fn contained_until(timeline: &Timeline, snapshot: &State) -> Option<Revision> {
    recorded_revision(timeline, snapshot, TimelineAnswer::Contains)
}

/// Returns the revision of `timeline` that the save of `snapshot` found missing. The changes of an
/// outvoted member are not expected in any other member's snapshot.
pub(super) fn lacked_revision(timeline: &Timeline, snapshot: &State) -> Option<Revision> {
    let lacked = recorded_revision(timeline, snapshot, TimelineAnswer::Lacks);
    lacked.filter(|revision| *revision <= timeline.last_valid_revision)
}

fn recorded_revision(
    timeline: &Timeline,
    snapshot: &State,
    answer: TimelineAnswer,
) -> Option<Revision> {
    let check = snapshot.timeline_checks.iter().find(|check| check.history == timeline.id)?;
    (check.answer == answer).then_some(check.revision)
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;
    use etcdr_schemas::stream::TimelineAnswer::{Contains, Lacks};
    use etcdr_schemas::stream::{HistoryId, TimelineCheck};
    use etcdr_schemas::{ClusterId, RaftIndex};

    use super::Placement::{Proved, Refuted, Unknown};
    use super::*;

    const HISTORY: HistoryId = HistoryId { cluster_id: ClusterId(7), number: 0 };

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

    #[test]
    fn strongest_evidence_decides_and_counters_never_prove() {
        let first = snapshot(20, 1);
        let id = first.snapshot.as_ref().unwrap().0;
        let timeline = Timeline {
            id: HISTORY,
            base_snapshot: id,
            next_base_snapshot: None,
            continuation_snapshot: None,
            replaced_at: None,
            last_valid_revision: Revision(50),
            diverged_from_previous: false,
        };
        let none = Findings { earlier: Some(&first), ..Findings::default() };
        let hash = |is_same| Findings { same_hash: Some(is_same), ..none };
        let records = |is_same| Findings { same_records: Some(is_same), ..none };
        let later = || snapshot(30, 1);
        let copy = |revision| with(snapshot(revision, 2), |it| it.replaces = Some(id));
        let foreign = with(first.clone(), |it| it.cluster_id = Some(ClusterId(8)));
        let restored = || with(later(), |it| it.raft_index = Some(RaftIndex(4)));
        let witnessed = Findings { is_witnessed: true, ..none };
        let only_hash = Findings { same_records: Some(true), ..hash(false) };

        let cases = [
            ("counters that fit", later(), none, Unknown),
            ("the revision of the base", snapshot(20, 2), none, Unknown),
            ("another cluster", foreign, hash(true), Refuted(Reason::ClusterId)),
            ("the base", first.clone(), none, Proved(Reason::OwnBase)),
            ("its copy", copy(20), none, Proved(Reason::OwnBase)),
            ("a false copy", copy(30), none, Unknown),
            ("contains", answered(30, Contains), records(false), Proved(Reason::RecordedAnswer)),
            ("contains less", answered(29, Contains), none, Unknown),
            ("witnessed", answered(29, Contains), witnessed, Proved(Reason::RecordedAnswer)),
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
            ("lost", later(), Findings { is_lost: true, ..none }, Refuted(Reason::Lineage)),
            ("late", later(), Findings { was_overtaken: true, ..none }, Refuted(Reason::Behind)),
        ];
        for (name, state, findings, expected) in cases {
            assert_eq!(place(&timeline, &state, state.revision, findings), expected, "{name}");
        }
    }
}
