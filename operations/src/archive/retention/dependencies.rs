//! Determines which snapshots the archived changes depend on, and which changes are no longer
//! needed.
//!
//! A recovery point consists of a snapshot and the changes after it. Changes can therefore be
//! deleted once an intact snapshot includes them and is older than the oldest retained recovery
//! point.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Candidate, Error as RepositoryError, Identities, Inventory, ListedSegment, Repository,
};
use etcdr_schemas::stream::HistoryId;
use etcdr_schemas::{ClusterName, Revision, SnapshotId};

use crate::archive::reading::coverage::{RevisionSpan, contiguous_ranges};
use crate::archive::reading::survey::read_segment_headers;
use crate::archive::reading::timelines::Timeline;
use crate::setup::trust::known::{BackupCacheLoader, UncachedObjects};

/// The object keys of the segments that no retained recovery point needs.
pub type OldSegments = BTreeSet<String>;

/// The snapshots of a cluster, as input for the retention of the change archive.
#[derive(Debug, Clone, Copy)]
pub struct KnownSnapshots<'a> {
    /// The listing of the cluster's objects.
    pub inventory: &'a Inventory,
    /// The details of each snapshot, from its manifest and from audits.
    pub candidates: &'a [Candidate],
}

/// A snapshot that changes can be replayed on.
#[derive(Debug, Clone, Copy)]
struct BaseSnapshot {
    id: SnapshotId,
    /// The later of the snapshot's own timestamp and its modification time in the storage backend.
    available_at: DateTime<Utc>,
    is_intact: bool,
}

/// A timeline with its segments and base snapshots.
#[derive(Debug)]
pub(super) struct TimelineContents {
    pub(super) timeline_id: HistoryId,
    /// The segments, sorted by first revision.
    pub(super) segments: Vec<ListedSegment>,
    /// The base snapshots, sorted by revision.
    base_snapshots: Vec<BaseSnapshot>,
    /// Whether this is the newest timeline of its etcd cluster.
    is_newest_of_cluster: bool,
}

/// Lists the timelines of a cluster with their segments and base snapshots, oldest first.
///
/// # Errors
/// Fails if the storage backend is unavailable.
pub(super) async fn list_timeline_contents(
    repository: &Repository,
    cluster: &ClusterName,
    snapshots: KnownSnapshots<'_>,
    now: DateTime<Utc>,
) -> Result<Vec<TimelineContents>, RepositoryError> {
    let no_identities = Identities::none();
    let reader = BackupCacheLoader::new(repository, cluster, &no_identities);
    let mut cache = reader.empty_cache(now);
    let listing = reader.load_until_decided(&mut cache, |cache| {
        let timelines = Timeline::load_all(cache, None)?;
        let segments = UncachedObjects::collect_all(
            timelines.iter().map(|timeline| cache.segments(timeline.id)),
        )?;
        let segments: Vec<_> = segments.into_iter().map(<[_]>::to_vec).collect();
        Ok((timelines, segments))
    });
    let (timelines, segments) = listing.await?;

    let mut contents = Vec::new();
    for ((index, timeline), segments) in timelines.iter().enumerate().zip(segments) {
        let history = timeline.id;
        let window = timeline.time_window();
        let is_in_timeline = |candidate: &&Candidate| {
            let is_from_member =
                candidate.cluster_id == Some(history.cluster_id) && !candidate.imported;
            let id = candidate.id;
            is_from_member
                && window.contains(&id)
                && id.revision() >= timeline.base_snapshot.revision()
        };
        let to_base = |candidate: &Candidate| {
            let id = candidate.id;
            let stored_at = snapshots.inventory.objects.stored_at.get(&id);
            let available_at = stored_at.map_or(id.time(), |stored_at| id.time().max(*stored_at));
            BaseSnapshot { id, available_at, is_intact: candidate.proof.is_healthy() }
        };
        let bases = exclude_bases_after_rollback(
            snapshots.candidates.iter().filter(is_in_timeline).map(to_base).collect(),
        );

        let mut later = timelines.iter().skip(index + 1);
        contents.push(TimelineContents {
            timeline_id: history,
            segments,
            base_snapshots: bases,
            is_newest_of_cluster: !later.any(|later| later.id.cluster_id == history.cluster_id),
        });
    }
    Ok(contents)
}

/// Removes the snapshots that were taken after a rollback, which have a lower revision than an
/// earlier snapshot. Returns the rest sorted by revision.
fn exclude_bases_after_rollback(mut bases: Vec<BaseSnapshot>) -> Vec<BaseSnapshot> {
    bases.sort_unstable_by_key(|base| base.id.time());

    let mut highest = Revision(0);
    bases.retain(|base| {
        highest = highest.max(base.id.revision());
        base.id.revision() == highest
    });

    bases.sort_unstable_by_key(|base| (base.id.revision(), base.id));
    bases
}

impl TimelineContents {
    /// Returns the revision up to which no recovery point after `since` needs the changes, or
    /// `None` if all changes are needed.
    pub(super) fn last_expired_revision(&self, since: DateTime<Utc>) -> Option<Revision> {
        let older =
            self.base_snapshots.iter().filter(|base| base.is_intact && base.available_at <= since);
        older.map(|base| base.id.revision()).max()
    }

    /// Returns the snapshots that the changes depend on: the first usable snapshot of each
    /// contiguous range in `ranges`, and the newest snapshot.
    fn required_base_snapshots(&self, ranges: &[RevisionSpan]) -> Vec<SnapshotId> {
        let first_base_of = |(first, last): &RevisionSpan| {
            let is_usable =
                |base: &&BaseSnapshot| (first.0 - 1..=last.0).contains(&base.id.revision().0);
            let usable_bases = || self.base_snapshots.iter().filter(is_usable);
            usable_bases().find(|base| base.is_intact).or_else(|| usable_bases().next())
        };

        let newest =
            self.base_snapshots.iter().rfind(|base| base.is_intact).or(self.base_snapshots.last());
        let newest = newest.filter(|_| self.is_newest_of_cluster || !ranges.is_empty());
        ranges.iter().filter_map(first_base_of).chain(newest).map(|base| base.id).collect()
    }
}

/// Returns the snapshots that retention must keep because archived changes are replayed on them.
/// Segments in `expired` are ignored, whether or not they have been deleted yet.
///
/// # Errors
/// Fails if the storage backend is unavailable.
pub async fn required_snapshots(
    repository: &Repository,
    cluster: &ClusterName,
    snapshots: KnownSnapshots<'_>,
    expired: Option<&OldSegments>,
    now: DateTime<Utc>,
) -> Result<BTreeSet<SnapshotId>, RepositoryError> {
    let mut required = BTreeSet::new();
    for mut timeline in list_timeline_contents(repository, cluster, snapshots, now).await? {
        let mut segments = std::mem::take(&mut timeline.segments);
        segments.retain(|segment| !expired.is_some_and(|expired| expired.contains(segment.key())));
        let segments = read_segment_headers(repository, segments).await?;
        let heads = segments.iter().filter_map(|segment| segment.head.as_ref().ok());
        let ranges = contiguous_ranges(heads.map(|head| (head.first, head.last)));
        required.extend(timeline.required_base_snapshots(&ranges));
    }

    // If a snapshot was re-encrypted to other recipients, keep its replacement instead.
    for (old, new) in snapshots.inventory.take_replaced(&mut snapshots.candidates.to_vec()) {
        if required.remove(&old.id) {
            required.insert(new);
        }
    }
    Ok(required)
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;

    use super::*;

    #[test]
    fn snapshots_after_rollback_are_not_bases_for_earlier_changes() {
        let base = |(minute, revision): &(i64, i64)| {
            let available_at = DateTime::UNIX_EPOCH + TimeDelta::minutes(*minute);
            BaseSnapshot {
                id: SnapshotId::new(available_at, Revision(*revision), 0),
                available_at,
                is_intact: true,
            }
        };
        // The minute and revision of each snapshot, and the revisions that are expected to remain.
        for (taken, expected) in [
            (vec![], vec![]),
            (vec![(1, 10), (2, 50), (3, 70)], vec![10, 50, 70]),
            (vec![(3, 70), (1, 10), (2, 50)], vec![10, 50, 70]),
            // An idle cluster.
            (vec![(1, 10), (2, 10), (3, 10)], vec![10, 10, 10]),
            // The cluster is rolled back to revision 10 after the second snapshot.
            (vec![(1, 10), (2, 50), (3, 20), (4, 40)], vec![10, 50]),
            // Keeping one snapshot too many only costs storage space.
            (vec![(1, 10), (2, 50), (3, 20), (4, 60)], vec![10, 50, 60]),
        ] {
            let remaining = exclude_bases_after_rollback(taken.iter().map(base).collect());
            assert!(remaining.iter().map(|base| base.id.revision().0).eq(expected), "{taken:?}");
        }
    }
}
