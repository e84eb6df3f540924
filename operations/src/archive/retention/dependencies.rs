//! Determines which snapshots the archived changes depend on, and which changes are no longer
//! needed.
//!
//! A recovery point consists of a snapshot and the changes after it. Changes can therefore be
//! deleted once an intact snapshot includes them and is older than the oldest retained recovery
//! point. The changes after the last snapshot of an ended lineage never expire, because no later
//! snapshot includes them.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Candidate, Error as RepositoryError, Identities, Inventory, Lineages, ListedSegment, Repository,
};
use etcdr_schemas::stream::{HistoryId, SegmentKind};
use etcdr_schemas::{ClusterName, Revision, SnapshotId};

use super::passes::SHORT_SEGMENTS_PER_PASS;
use crate::archive::graph::breaks::break_since;
use crate::archive::graph::coverage::{RevisionSpan, contiguous_ranges};
use crate::archive::graph::timeline_records::unreadable_timelines;
use crate::archive::graph::timelines::Timeline;
use crate::setup::trust::known::{
    ALL_REVISIONS, BackupCacheLoader, ClusterBackupCache, SegmentQuery, UncachedObjects,
    is_unavailable,
};

/// The object keys of the segments that no retained recovery point needs. A huge backlog of short
/// segments is included only in part, which at worst keeps a snapshot until the next prune.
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
    /// The merged segments, sorted by first revision.
    pub(super) packs: Vec<ListedSegment>,
    /// The time at which the last segment was stored, or `None` if there are no segments.
    pub(super) archived_until: Option<DateTime<Utc>>,
    /// The base snapshots, sorted by revision.
    base_snapshots: Vec<BaseSnapshot>,
    /// Whether this is the newest timeline of its lineage.
    is_newest_of_lineage: bool,
    /// If the etcd cluster has since started another lineage: the last snapshot of this one. It is
    /// kept with the changes after it.
    pub(super) last_snapshot: Option<SnapshotId>,
    /// Whether the timeline's record is needed to find the end of a lineage that is being kept.
    pub(super) marks_break: bool,
}

/// Lists the timelines of a cluster with their segments and base snapshots, oldest first.
///
/// # Errors
/// Fails if the storage backend is unavailable.
pub(super) async fn list_timeline_contents(
    repository: &Repository,
    cluster: &ClusterName,
    snapshots: KnownSnapshots<'_>,
) -> Result<Vec<TimelineContents>, RepositoryError> {
    BackupCacheLoader::decide(repository, cluster, |cache| timeline_contents(cache, snapshots))
        .await
}

fn timeline_contents(
    cache: &ClusterBackupCache,
    snapshots: KnownSnapshots<'_>,
) -> Result<Vec<TimelineContents>, UncachedObjects> {
    let timelines = Timeline::load_all(cache, None)?;
    let segments = UncachedObjects::collect_all(timelines.iter().map(|timeline| {
        let packs = cache.segments_starting(timeline.id, SegmentKind::Pack, ALL_REVISIONS)?;
        let last_merged = packs.last().map(|pack| pack.first).unwrap_or_default();
        let short = cache.query(SegmentQuery {
            history: timeline.id,
            kind: SegmentKind::Live,
            starts: last_merged..=Revision(i64::MAX),
            limit: Some(SHORT_SEGMENTS_PER_PASS),
        })?;
        Ok((packs, packs.iter().chain(short).map(|segment| segment.modified).max()))
    }))?;

    let lineages = Lineages::new(snapshots.candidates, &snapshots.inventory.states);
    let to_contents =
        |(timeline, (packs, archived_until)): (&Timeline, (&[_], _))| TimelineContents {
            timeline_id: timeline.id,
            packs: packs.to_vec(),
            archived_until,
            base_snapshots: find_base_snapshots(timeline, snapshots, &lineages),
            is_newest_of_lineage: false,
            last_snapshot: None,
            marks_break: false,
        };
    let mut contents: Vec<_> = timelines.iter().zip(segments).map(to_contents).collect();

    let cluster_ids: BTreeSet<_> =
        timelines.iter().map(|timeline| timeline.id.cluster_id).collect();
    for cluster_id in cluster_ids {
        let pairs = timelines.iter().zip(&mut contents);
        let own = pairs.filter(|(timeline, _)| timeline.id.cluster_id == cluster_id);
        mark_ends_of_lineages(own, &lineages);
    }
    Ok(contents)
}

/// Returns the snapshots that the changes of `timeline` can be replayed on, sorted by revision.
fn find_base_snapshots(
    timeline: &Timeline,
    KnownSnapshots { inventory, candidates }: KnownSnapshots<'_>,
    lineages: &Lineages,
) -> Vec<BaseSnapshot> {
    let first = timeline.base_snapshot;
    let window = timeline.time_window();
    let is_in_timeline = |candidate: &&Candidate| {
        let id = candidate.id;
        let origin = inventory.states.get(&id).and_then(|state| break_since(first, state));
        candidate.cluster_id == Some(timeline.id.cluster_id)
            && !candidate.imported
            && window.contains(&id)
            && id.revision() >= first.revision()
            && origin.is_none()
            && !lineages.are_apart(&first, &id)
    };
    let to_base = |candidate: &Candidate| {
        let id = candidate.id;
        let stored_at = inventory.objects.stored_at.get(&id);
        let available_at = stored_at.map_or(id.time(), |stored_at| id.time().max(*stored_at));
        BaseSnapshot { id, available_at, is_intact: candidate.proof.is_healthy() }
    };
    exclude_bases_after_rollback(candidates.iter().filter(is_in_timeline).map(to_base).collect())
}

/// Divides the timelines of one etcd cluster, oldest first, into lineages, and marks what must be
/// kept of those that have ended.
fn mark_ends_of_lineages<'a>(
    timelines: impl Iterator<Item = (&'a Timeline, &'a mut TimelineContents)>,
    lineages: &Lineages,
) {
    let mut current: Vec<&mut TimelineContents> = Vec::new();
    for (timeline, contents) in timelines {
        let earlier = current.iter().rev().find_map(|earlier| earlier.base_snapshots.last());
        let later = contents.base_snapshots.first();
        let is_seen_in_snapshots = earlier
            .zip(later)
            .is_some_and(|(earlier, later)| lineages.are_apart(&earlier.id, &later.id));

        if is_seen_in_snapshots || timeline.diverged_from_previous {
            let bases = current.iter().map(|ended| ended.last_base(is_seen_in_snapshots));
            let last = bases.flatten().max_by_key(|base| (base.is_intact, base.id.revision()));
            contents.marks_break = last.is_some();
            for (position, ended) in current.drain(..).rev().enumerate() {
                ended.last_snapshot = last.map(|last| last.id);
                ended.is_newest_of_lineage = position == 0;
                let is_last = |base: &BaseSnapshot| Some(base.id) == ended.last_snapshot;
                ended.marks_break |= ended.base_snapshots.iter().any(is_last);
            }
        }
        current.push(contents);
    }

    if let Some(newest) = current.last_mut() {
        newest.is_newest_of_lineage = true;
    }
}

/// Removes the snapshots that were taken after a rollback, which have a lower revision than an
/// earlier snapshot. Returns the rest sorted by revision.
fn exclude_bases_after_rollback(mut bases: Vec<BaseSnapshot>) -> Vec<BaseSnapshot> {
    // IDs from the same second sort by revision, so they never look like a rollback.
    bases.sort_unstable_by_key(|base| base.id);

    let mut highest = Revision(0);
    bases.retain(|base| {
        highest = highest.max(base.id.revision());
        base.id.revision() == highest
    });

    bases.sort_unstable_by_key(|base| (base.id.revision(), base.id));
    bases
}

impl TimelineContents {
    /// Returns the last base snapshot, preferring an intact one.
    ///
    /// If only the archive shows the break, a snapshot from after the last segment may already be
    /// on its far side, and is chosen only if there is no other.
    fn last_base(&self, is_break_seen_in_snapshots: bool) -> Option<BaseSnapshot> {
        let archived_until = self.archived_until;
        let precedes_break = |base: &BaseSnapshot| {
            is_break_seen_in_snapshots || archived_until.is_none_or(|end| base.available_at <= end)
        };
        let rank = |base: &BaseSnapshot| {
            let is_certain = precedes_break(base);
            let revision = base.id.revision().0;
            (base.is_intact, is_certain, if is_certain { revision } else { -revision })
        };
        self.base_snapshots.iter().copied().max_by_key(rank)
    }

    /// Returns the revision up to which no recovery point after `since` needs the changes, or
    /// `None` if all changes are needed.
    pub(super) fn last_expired_revision(&self, since: DateTime<Utc>) -> Option<Revision> {
        let older =
            self.base_snapshots.iter().filter(|base| base.is_intact && base.available_at <= since);
        older.map(|base| base.id.revision()).max()
    }

    /// Returns the snapshots that the changes depend on: the first usable snapshot of each
    /// contiguous range in `ranges`, the newest snapshot, and the last one of an ended lineage.
    fn required_base_snapshots(&self, ranges: &[RevisionSpan]) -> Vec<SnapshotId> {
        let first_base_of = |(first, last): &RevisionSpan| {
            let is_usable =
                |base: &&BaseSnapshot| (first.0 - 1..=last.0).contains(&base.id.revision().0);
            let usable_bases = || self.base_snapshots.iter().filter(is_usable);
            usable_bases().find(|base| base.is_intact).or_else(|| usable_bases().next())
        };

        let newest =
            self.base_snapshots.iter().rfind(|base| base.is_intact).or(self.base_snapshots.last());
        let newest = newest.filter(|_| self.is_newest_of_lineage || !ranges.is_empty());
        let bases = ranges.iter().filter_map(first_base_of).chain(newest);
        bases.map(|base| base.id).chain(self.last_snapshot).collect()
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
    let no_identities = Identities::none();
    let reader = BackupCacheLoader::new(repository, cluster, &no_identities);
    let mut cache = reader.cache_with(&snapshots.inventory.objects.listing(), now);
    let bases = reader.load_until_decided(&mut cache, |cache| {
        let mut bases = UncachedObjects::collect_all(
            timeline_contents(cache, snapshots)?.iter().map(|timeline| {
                let ranges = retained_ranges(cache, timeline.timeline_id, expired)?;
                Ok(timeline.required_base_snapshots(&ranges))
            }),
        )?;
        for (history, _) in unreadable_timelines(cache)? {
            bases.push(likely_base_snapshots(cache, history, snapshots.candidates)?);
        }
        Ok(bases)
    });
    let mut required: BTreeSet<_> = Box::pin(bases).await?.into_iter().flatten().collect();

    // If a snapshot was re-encrypted to other recipients, keep its replacement instead.
    for (old, new) in snapshots.inventory.take_replaced(&mut snapshots.candidates.to_vec()) {
        if required.remove(&old.id) {
            required.insert(new);
        }
    }
    Ok(required)
}

/// Returns the snapshots on either side of the start of an unreadable timeline's first segment.
fn likely_base_snapshots(
    cache: &ClusterBackupCache,
    history: HistoryId,
    candidates: &[Candidate],
) -> Result<Vec<SnapshotId>, UncachedObjects> {
    let first = cache.first_segments(history)?.first().map(|segment| segment.first);
    let own =
        candidates.iter().filter(|candidate| candidate.cluster_id == Some(history.cluster_id));
    let ids = own.map(|candidate| candidate.id);

    // If earlier changes have expired, the base snapshot lies within the first segment.
    let before = ids.clone().map(|id| id.revision()).filter(|it| Some(*it) < first).max();
    let within = ids.clone().map(|id| id.revision()).filter(|it| Some(*it) >= first).min();
    Ok(ids.filter(|id| [before, within].contains(&Some(id.revision()))).collect())
}

/// Returns the contiguous ranges of revisions in the segments that have not expired. An unavailable
/// segment is assumed to extend to the next one, so that its base snapshot is kept.
fn retained_ranges(
    cache: &ClusterBackupCache,
    history: HistoryId,
    expired: Option<&OldSegments>,
) -> Result<Vec<RevisionSpan>, UncachedObjects> {
    let mut segments = cache.all_segments(history)?;
    segments.retain(|segment| !expired.is_some_and(|expired| expired.contains(segment.key())));

    let spans = segments.iter().enumerate().map(|(index, segment)| {
        let last = match cache.segment_header(segment)? {
            Ok(head) => head.last,
            Err(error) if is_unavailable(error) => {
                let next = segments.iter().skip(index + 1).find(|next| next.kind == segment.kind);
                next.map_or(Revision(i64::MAX), |next| Revision(next.first.0 - 1))
            }
            Err(_) => return Ok(None),
        };
        Ok(Some((segment.first, last)))
    });
    Ok(contiguous_ranges(UncachedObjects::collect_all(spans)?.into_iter().flatten()))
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
            // Snapshots from the same second, in either order.
            (vec![(1, 10), (1, 11), (2, 12)], vec![10, 11, 12]),
            (vec![(2, 12), (1, 11), (1, 10)], vec![10, 11, 12]),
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
