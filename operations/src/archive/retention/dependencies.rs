//! Which snapshots the archived changes need, and which changes no moment needs that is kept.
//!
//! A moment is a snapshot and the changes after it. So changes may go when a sound snapshot has
//! them that is older than the oldest moment that is kept.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Candidate, Error as RepositoryError, Identities, Inventory, ListedSegment, Repository,
};
use etcdr_schemas::stream::HistoryId;
use etcdr_schemas::{ClusterName, Revision, SnapshotId};

use crate::archive::reading::coverage::{Held, runs};
use crate::archive::reading::survey::heads_of;
use crate::archive::reading::timelines::History;
use crate::setup::trust::known::{Reader, Unread};

/// Keys of segments that no moment needs that is kept.
pub type OldSegments = BTreeSet<String>;

/// What is known of the snapshots of a cluster.
#[derive(Debug, Clone, Copy)]
pub struct KnownSnapshots<'a> {
    /// What is there.
    pub inventory: &'a Inventory,
    /// What its manifests and the audits say.
    pub candidates: &'a [Candidate],
}

/// A snapshot that changes can be added to.
#[derive(Debug, Clone, Copy)]
struct Base {
    id: SnapshotId,
    /// When it was there, by the later of the clocks of its writer and of the store.
    at: DateTime<Utc>,
    is_intact: bool,
}

/// A history, and the snapshots that its moments are built from.
#[derive(Debug)]
pub(super) struct BasedHistory {
    pub(super) history: HistoryId,
    /// By their first revision.
    pub(super) segments: Vec<ListedSegment>,
    /// By their revision.
    bases: Vec<Base>,
    /// Whether no later one of the same etcd cluster is there.
    newest: bool,
}

/// Reads which histories there are, the oldest first.
///
/// # Errors
/// When the store does not answer.
pub(super) async fn based_histories(
    repository: &Repository,
    cluster: &ClusterName,
    known: KnownSnapshots<'_>,
    now: DateTime<Utc>,
) -> Result<Vec<BasedHistory>, RepositoryError> {
    let none = Identities::none();
    let reader = Reader::new(repository, cluster, &none);
    let mut read = reader.nothing(now);
    let there = reader.decide(&mut read, |read| {
        let histories = History::all(read, None)?;
        let segments = Unread::all(histories.iter().map(|one| read.segments(one.id)))?;
        let segments: Vec<_> = segments.into_iter().map(<[_]>::to_vec).collect();
        Ok((histories, segments))
    });
    let (histories, segments) = there.await?;
    let mut found = Vec::new();
    for ((at, one), segments) in histories.iter().enumerate().zip(segments) {
        let (history, window) = (one.id, one.window());
        let own = |candidate: &&Candidate| {
            let of_member = candidate.cluster_id == Some(history.cluster_id) && !candidate.imported;
            let id = candidate.id;
            of_member && window.holds(&id) && id.revision() >= one.base.revision()
        };
        let base = |one: &Candidate| {
            let (id, stored_at) = (one.id, known.inventory.objects.stored_at.get(&one.id));
            let at = stored_at.map_or(id.time(), |stored_at| id.time().max(*stored_at));
            Base { id, at, is_intact: one.proof.is_sound() }
        };
        let bases = of_one_state(known.candidates.iter().filter(own).map(base).collect());
        let mut later = histories.iter().skip(at + 1);
        found.push(BasedHistory {
            history,
            segments,
            bases,
            newest: !later.any(|later| later.id.cluster_id == history.cluster_id),
        });
    }
    Ok(found)
}

/// Leaves out snapshots of the cluster after it was set back: they were taken later, and have a
/// lower revision. The others are ordered by revision.
fn of_one_state(mut bases: Vec<Base>) -> Vec<Base> {
    bases.sort_unstable_by_key(|base| base.id.time());
    let mut highest = Revision(0);
    bases.retain(|base| {
        highest = highest.max(base.id.revision());
        base.id.revision() == highest
    });
    bases.sort_unstable_by_key(|base| (base.id.revision(), base.id));
    bases
}

impl BasedHistory {
    /// The last revision that no moment since that time needs a change for; `None` where all are
    /// needed.
    pub(super) fn past(&self, since: DateTime<Utc>) -> Option<Revision> {
        let older = self.bases.iter().filter(|base| base.is_intact && base.at <= since);
        older.map(|base| base.id.revision()).max()
    }

    /// The snapshots without which changes are of no use: of each run of them, the first that they
    /// can be added to; and the newest.
    fn needed(&self, runs: &[Held]) -> Vec<SnapshotId> {
        let first_of = |(first, last): &Held| {
            let leads = |base: &&Base| (first.0 - 1..=last.0).contains(&base.id.revision().0);
            let leading = || self.bases.iter().filter(leads);
            leading().find(|base| base.is_intact).or_else(|| leading().next())
        };
        let newest = self.bases.iter().rfind(|base| base.is_intact).or(self.bases.last());
        let newest = newest.filter(|_| self.newest || !runs.is_empty());
        runs.iter().filter_map(first_of).chain(newest).map(|base| base.id).collect()
    }
}

/// The snapshots that a retention must not delete, as changes are added to them. Those segments
/// that are `old` do not count, whether they are deleted yet or not.
///
/// # Errors
/// When the store does not answer.
pub async fn needed(
    repository: &Repository,
    cluster: &ClusterName,
    known: KnownSnapshots<'_>,
    old: Option<&OldSegments>,
    now: DateTime<Utc>,
) -> Result<BTreeSet<SnapshotId>, RepositoryError> {
    let mut needed = BTreeSet::new();
    for mut one in based_histories(repository, cluster, known, now).await? {
        let mut segments = std::mem::take(&mut one.segments);
        segments.retain(|segment| !old.is_some_and(|old| old.contains(segment.key())));
        let segments = heads_of(repository, segments).await?;
        let heads = segments.iter().filter_map(|one| one.head.as_ref().ok());
        needed.extend(one.needed(&runs(heads.map(|head| (head.first, head.last)))));
    }
    // One with the same content for other recipients is as good, and stays.
    for (old, new) in known.inventory.take_replaced(&mut known.candidates.to_vec()) {
        if needed.remove(&old.id) {
            needed.insert(new);
        }
    }
    Ok(needed)
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;

    use super::*;

    #[test]
    fn snapshots_after_a_set_back_are_not_needed_for_the_changes_before_it() {
        let base = |(minute, revision): &(i64, i64)| {
            let at = DateTime::UNIX_EPOCH + TimeDelta::minutes(*minute);
            Base { id: SnapshotId::new(at, Revision(*revision), 0), at, is_intact: true }
        };
        // Minutes and revisions of snapshots, and revisions of those that stay.
        for (taken, stay) in [
            (vec![], vec![]),
            (vec![(1, 10), (2, 50), (3, 70)], vec![10, 50, 70]),
            (vec![(3, 70), (1, 10), (2, 50)], vec![10, 50, 70]),
            // An idle cluster.
            (vec![(1, 10), (2, 10), (3, 10)], vec![10, 10, 10]),
            // Set back to 10 after the second one.
            (vec![(1, 10), (2, 50), (3, 20), (4, 40)], vec![10, 50]),
            // One too many costs only its room.
            (vec![(1, 10), (2, 50), (3, 20), (4, 60)], vec![10, 50, 60]),
        ] {
            let found = of_one_state(taken.iter().map(base).collect());
            assert!(found.iter().map(|base| base.id.revision().0).eq(stay), "{taken:?}");
        }
    }
}
