//! Finds breaks between a timeline and later states, by preparing the evidence for [`relate`].

use etcdr_schemas::lineage::{Break, LineageId, State, relate};
use etcdr_schemas::{RaftIndex, SnapshotId};

/// Returns the break that started the lineage of the snapshot `later`, if that break came after the
/// snapshot `base`. Works even if `base` has been deleted.
pub(crate) fn break_since(base: SnapshotId, later: &State) -> Option<Break> {
    let record = later.record().filter(|record| record.id != LineageId::starting_at(base))?;
    record.origin.filter(|origin| {
        origin.previous == base || origin.previous.time().min(origin.seen_at) > base.time()
    })
}

/// Returns `true` if the manifests show a break between the snapshot `base` and the snapshot
/// `later`. `earlier` is the state of `base`, unless that has been deleted.
pub(crate) fn follows_break(base: SnapshotId, earlier: Option<&State>, later: &State) -> bool {
    break_since(base, later).is_some() || earlier.is_some_and(|it| relate(it, later).is_break())
}

/// Returns `true` if `later`, which was read after the snapshot `base`, cannot be on a timeline
/// that passes through `base`.
pub(crate) fn leaves_timeline(base: &State, later: &State) -> bool {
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
    use etcdr_schemas::Revision;

    use super::*;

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
}
