//! Deletes expired changes, and places holds on the snapshots that the retained changes need.

use std::collections::BTreeMap;
use std::ops::Range;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::holds::holders::{
    extend_hold_for_archive, is_archive_hold, new_archive_hold,
};
use etcdr_repository::{
    Error as RepositoryError, HoldState, ListedSegment, Repository, StoreFault,
};
use etcdr_schemas::ledger::LedgerChanges;
use etcdr_schemas::report::PrunedStream;
use etcdr_schemas::stream::{SegmentKind, TimelineId};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterId, ClusterName, Revision, SnapshotId};
use etcdr_setup::backup_cache::{BackupCacheLoader, is_unavailable, merge_listings};
use serde_json::Map;

use super::dependencies::{KnownSnapshots, OldSegments};
use super::merged::{MergedSegmentCheck, find_merged_segments};
use super::passes::{Pass, ShortSegmentPasses};
use crate::archive::graph::coverage;
use crate::archive::graph::retained::{ExpiredChanges, retention_period};
use crate::archive::graph::timeline_records::is_corruption;

/// The number of keys beyond which those of short segments are left out of [`OldSegments`].
const MAX_EXPIRED_KEYS: usize = 250_000;

/// The maximum number of snapshots whose holds are requested by key before changes are deleted.
const MAX_HOLD_LOOKUPS: usize = 1_000;

/// The period for which changes are retained, which determines how long base snapshots are held.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ArchiveRetentionWindow {
    /// The start of the period in which every point in time must be restorable.
    restorable_since: DateTime<Utc>,
    /// The additional time for which a base snapshot and its changes are kept, because snapshots
    /// can be a day apart.
    base_snapshot_margin: TimeDelta,
    now: DateTime<Utc>,
}

impl ArchiveRetentionWindow {
    pub(crate) fn new(keep: Span, now: DateTime<Utc>) -> Self {
        let keep = retention_period(keep);
        Self {
            restorable_since: now - keep,
            base_snapshot_margin: keep / 4 + TimeDelta::days(1),
            now,
        }
    }

    /// Returns `true` if it is time to place a hold on the newest snapshot, given the time of the
    /// previous hold.
    pub(crate) fn is_hold_due(&self, last_hold_at: Option<DateTime<Utc>>) -> bool {
        let interval = (self.now - self.restorable_since) / 8;
        last_hold_at.is_none_or(|last_hold_at| self.now - last_hold_at >= interval)
    }

    /// Holds a snapshot for as long as a retained recovery point may depend on it. A user's
    /// existing hold is kept, and extended if necessary.
    pub(crate) async fn hold_snapshot(
        &self,
        repository: &Repository,
        cluster: &ClusterName,
        snapshot: SnapshotId,
        by: &str,
    ) -> Result<(), RepositoryError> {
        let until = self.now + (self.now - self.restorable_since) + self.base_snapshot_margin;
        let update = |state| match state {
            Some(HoldState::Holds(hold)) if !is_archive_hold(&hold) => {
                Some(extend_hold_for_archive(hold, Some(until)))
            }
            None | Some(HoldState::Expired(_) | HoldState::Holds(_)) => {
                Some(new_archive_hold(snapshot, Some(by), self.now, until))
            }
            Some(HoldState::Unreadable(_) | HoldState::Vanished | HoldState::Needed) => None,
        };
        repository.change_hold(cluster, &snapshot, self.now, update).await.map(drop)
    }
}

/// Deletes the changes in all timelines of a cluster that no recovery point within `keep` needs.
///
/// Changes are kept regardless of their age if a hold protects them, no intact snapshot includes
/// them, or they follow the last snapshot of an ended lineage. Returns the statistics and the keys
/// of the expired segments, or `None` if the cluster has no timelines.
///
/// # Errors
/// Fails if the storage backend fails. Only expired changes have been deleted in that case, and the
/// next run continues.
pub async fn prune(
    repository: &Repository,
    cluster: &ClusterName,
    snapshots: KnownSnapshots<'_>,
    keep: Span,
    now: DateTime<Utc>,
    dry_run: bool,
) -> Result<Option<(PrunedStream, OldSegments)>, RepositoryError> {
    let timelines =
        snapshots.query_plans(repository, cluster, now, |it| it.expired_changes(keep, now));
    let timelines = timelines.await?;
    if timelines.is_empty() {
        return Ok(None);
    }

    let holds = repository.holds(cluster, now).await?;
    let deletion_log = repository.ledger(cluster).await?;

    let mut pruner = SegmentPruner {
        repository,
        cluster,
        snapshots: &snapshots.inventory.objects.ids,
        holds,
        now,
        dry_run,
        stats: PrunedStream::default(),
        expired_keys: OldSegments::new(),
    };
    for ExpiredChanges { timeline, until, is_record_obsolete, packs } in timelines {
        if is_record_obsolete && !dry_run {
            repository.delete_timeline(cluster, timeline).await?;
        }

        // Changes that a hold protected until now may be older than changes that are already
        // deleted.
        let pruned_until = deletion_log.changes_until(timeline);
        let cutoff = until.max(pruned_until.unwrap_or_default());

        let mut passes = ShortSegmentPasses::new(repository, cluster, timeline);
        while let Some(pass) = passes.next().await? {
            pruner.prune_pass(timeline, &packs, pass, (cutoff, pruned_until)).await?;
        }
    }
    Ok(Some((pruner.stats, pruner.expired_keys)))
}

/// Deletes all timelines and forks of an etcd cluster. Returns `false` if the storage backend
/// denies a deletion.
pub async fn delete_timelines(
    repository: &Repository,
    cluster: &ClusterName,
    cluster_id: ClusterId,
    now: DateTime<Utc>,
) -> Result<bool, RepositoryError> {
    let repository = &repository.with_confirmed_listings();
    let mut timelines = repository.forks(cluster).await?;
    timelines.extend(repository.timelines(cluster).await?);
    timelines.retain(|timeline| timeline.cluster_id == cluster_id);

    for timeline in timelines {
        let end = BackupCacheLoader::decide(repository, cluster, |cache| {
            Ok(cache.last_segment_header(timeline)?.map(|header| header.last))
        });
        if let Some(end) = end.await?.filter(|_| !timeline.is_fork())
            && !record_in_deletion_log(repository, cluster, timeline, end, now).await?
        {
            return Ok(false);
        }

        let packs = repository.segments_of(cluster, timeline, SegmentKind::Pack).await?;
        let mut passes = ShortSegmentPasses::new(repository, cluster, timeline);
        let mut withheld = 0;
        while let Some(pass) = passes.next().await? {
            let segments: Vec<_> = pass.own_packs(&packs).iter().chain(&pass.short).collect();
            withheld += repository.delete_segments(&segments).await?;
        }
        if withheld > 0 || !repository.delete_timeline(cluster, timeline).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Deletes the segments of a cluster that have expired or been merged, and counts all segments.
struct SegmentPruner<'a> {
    repository: &'a Repository,
    cluster: &'a ClusterName,
    /// The IDs of all snapshots, newest first.
    snapshots: &'a [SnapshotId],
    holds: BTreeMap<SnapshotId, HoldState>,
    now: DateTime<Utc>,
    dry_run: bool,
    stats: PrunedStream,
    expired_keys: OldSegments,
}

impl SegmentPruner<'_> {
    /// Prunes the segments that start within a pass. Changes up to `cutoff` have expired, and those
    /// up to `pruned_until` are in the deletion log.
    async fn prune_pass(
        &mut self,
        timeline: TimelineId,
        packs: &[ListedSegment],
        Pass { starts, short }: Pass,
        (cutoff, pruned_until): (Revision, Option<Revision>),
    ) -> Result<(), RepositoryError> {
        let Self { repository, cluster, now, .. } = *self;
        let segments = merge_listings([packs, &short]);
        drop(short);
        let held = held_segment_ranges(&segments, timeline, &self.holds);

        // Standbys and replication read the short segments of the newest merged segment by key.
        let newest_merged = packs.last().map(|pack| pack.first).unwrap_or_default();
        let mut expired = Vec::new();
        let mut kept = Vec::new();
        let mut delete_until = Revision(0);
        for (index, segment) in
            segments.iter().enumerate().filter(|(_, it)| starts.contains(&it.first))
        {
            let end = segment_last_revision(repository, &segments, index, cutoff).await?;
            if end <= cutoff && !held.iter().any(|range| range.contains(&index)) {
                self.count_deleted(segment);
                expired.push((index, segment));
                delete_until = delete_until.max(end);
            } else {
                kept.push((segment, end <= cutoff));
            }
        }

        let may_be_merged =
            |it: &&ListedSegment| it.kind == SegmentKind::Live && it.first < newest_merged;
        let mut merged: Vec<_> = kept.iter().map(|(it, _)| *it).filter(may_be_merged).collect();
        let check = MergedSegmentCheck::Body;
        let firsts =
            find_merged_segments(repository, packs, &merged, &BTreeMap::new(), check).await?;
        merged.retain(|segment| firsts.contains(&segment.first));
        for (segment, is_held) in kept {
            if may_be_merged(&segment) && firsts.contains(&segment.first) {
                self.count_deleted(segment);
            } else {
                add_segment_to_prune_stats(&mut self.stats, segment, is_held.then_some(true));
            }
        }
        if self.dry_run {
            return Ok(());
        }

        // Deleting these loses no change, so it needs no entry in the deletion log.
        self.stats.withheld += repository.delete_segments(&merged).await?;
        if expired.is_empty() {
            return Ok(());
        }
        let until = delete_until.max(pruned_until.unwrap_or_default());
        if !record_in_deletion_log(repository, cluster, timeline, until, now).await? {
            self.stats.withheld += expired.len() as u64;
            return Ok(());
        }

        // Read the holds again. Any hold placed after this point sees the deletion in the log.
        let bases = self.possible_bases(&segments, delete_until);
        self.holds = repository.holds_including(cluster, &bases, now).await?;
        let held = held_segment_ranges(&segments, timeline, &self.holds);
        expired.retain(|(index, _)| !held.iter().any(|range| range.contains(index)));
        let expired: Vec<_> = expired.into_iter().map(|(_, segment)| segment).collect();
        self.stats.withheld += repository.delete_segments(&expired).await?;
        Ok(())
    }

    /// Returns the snapshots on which a hold could protect changes in `segments` up to `until`.
    fn possible_bases(&self, segments: &[ListedSegment], until: Revision) -> Vec<SnapshotId> {
        let first = segments.first().map_or(0, |segment| segment.first.0.saturating_sub(1));
        let bases = self.snapshots.iter().filter(|id| (first..until.0).contains(&id.revision().0));
        bases.take(MAX_HOLD_LOOKUPS).copied().collect()
    }

    fn count_deleted(&mut self, segment: &ListedSegment) {
        add_segment_to_prune_stats(&mut self.stats, segment, Some(false));
        if segment.kind == SegmentKind::Pack || self.expired_keys.len() < MAX_EXPIRED_KEYS {
            self.expired_keys.insert(segment.key().to_owned());
        }
    }
}

/// Adds a segment to the prune statistics. `is_held` is `None` if the segment has not expired, and
/// otherwise indicates whether a hold protects it.
fn add_segment_to_prune_stats(
    stats: &mut PrunedStream,
    segment: &ListedSegment,
    is_held: Option<bool>,
) {
    let (count, bytes) = match is_held {
        Some(false) => (&mut stats.deleted, &mut stats.deleted_bytes),
        Some(true) | None => (&mut stats.kept, &mut stats.kept_bytes),
    };
    *count = count.saturating_add(1);
    *bytes = bytes.saturating_add(segment.size);

    if is_held == Some(true) {
        stats.held = stats.held.saturating_add(1);
        stats.held_bytes = stats.held_bytes.saturating_add(segment.size);
    }
}

/// Records in the deletion log that changes up to `until` will be deleted, so that an audit does
/// not report them as lost. Returns `false` if the write is not permitted.
async fn record_in_deletion_log(
    repository: &Repository,
    cluster: &ClusterName,
    timeline: TimelineId,
    until: Revision,
    now: DateTime<Utc>,
) -> Result<bool, RepositoryError> {
    let changes = LedgerChanges { timeline, until, noted_at: now, extra: Map::new() };
    repository.record_old_changes(cluster, changes).await
}

/// Returns the last revision of the segment at `index`, precisely enough to compare it with
/// `cutoff`.
///
/// The start of the next segment of the same kind gives an upper bound. The header is read only if
/// that bound is inconclusive, because there may be a gap between the two segments.
async fn segment_last_revision(
    repository: &Repository,
    segments: &[ListedSegment],
    index: usize,
    cutoff: Revision,
) -> Result<Revision, RepositoryError> {
    let Some(segment) = segments.get(index) else { return Ok(Revision(i64::MAX)) };
    let mut later = segments.iter().skip(index + 1);
    let next = later.find(|next| next.kind == segment.kind && next.first > segment.first);
    if let Some(next) = next.filter(|next| next.first.0 - 1 <= cutoff.0) {
        return Ok(Revision(next.first.0 - 1));
    }

    if segment.first > cutoff {
        return Ok(segment.first);
    }
    match repository.segment_header(segment).await {
        Err(error) if is_corruption(&error) => Ok(segment.first),
        // The segment was deleted since the listing, or cannot be read. It is left alone.
        Err(error)
            if is_unavailable(&error) || error.store_fault() == Some(StoreFault::Missing) =>
        {
            Ok(Revision(i64::MAX))
        }
        header => Ok(header?.last),
    }
}

/// Infers how long the agents retain changes, from the age of the oldest snapshot that they hold.
/// Agents hold each snapshot for as long as a retained recovery point may depend on it.
///
/// # Errors
/// Fails if the storage backend fails.
pub async fn infer_agent_retention(
    repository: &Repository,
    cluster: &ClusterName,
    now: DateTime<Utc>,
) -> Result<Span, RepositoryError> {
    let held_snapshot_time = |(id, state): (SnapshotId, HoldState)| {
        let HoldState::Holds(hold) = state else { return None };
        let needed_until = hold.stream.and_then(|stream| stream.needed_until);
        let archive_expiry = hold.expires_at.filter(|_| is_archive_hold(&hold));
        needed_until.or(archive_expiry).filter(|until| *until > now).map(|_| id.time())
    };
    let oldest =
        repository.holds(cluster, now).await?.into_iter().filter_map(held_snapshot_time).min();
    Ok(Span(oldest.and_then(|oldest| (now - oldest).to_std().ok()).unwrap_or_default()))
}

/// Returns the index ranges of the segments that held recovery points need.
fn held_segment_ranges(
    segments: &[ListedSegment],
    timeline: TimelineId,
    holds: &BTreeMap<SnapshotId, HoldState>,
) -> Vec<Range<usize>> {
    let held_range = |(id, state): (&SnapshotId, &HoldState)| {
        let last = match state {
            HoldState::Holds(hold) => {
                hold.points().filter(|it| it.timeline == timeline).map(|it| it.last).max()?
            }
            // It may protect any later change.
            HoldState::Unreadable(_) => Revision(i64::MAX),
            HoldState::Expired(_) | HoldState::Vanished | HoldState::Needed => return None,
        };
        Some(coverage::candidate_segments(segments, id.revision(), last))
    };
    holds.iter().filter_map(held_range).collect()
}

#[cfg(test)]
mod tests {
    use etcdr_repository::holds::holders::merge_holds;
    use etcdr_schemas::hold::{HeldPoints, Hold, StreamHold};

    use super::*;

    #[test]
    fn every_change_that_a_hold_may_protect_is_kept() {
        let time = DateTime::UNIX_EPOCH;
        let id = SnapshotId::new(time, Revision(15), 0);
        let timeline = |number| TimelineId { cluster_id: ClusterId(1), number };
        let segments = [1, 11, 21, 31].map(|first| {
            let cluster = ClusterName::default();
            ListedSegment::new(&cluster, timeline(0), SegmentKind::Pack, Revision(first), time)
        });
        let hold = |number, last| {
            let points = Some(HeldPoints { timeline: timeline(number), last: Revision(last) });
            let stream = Some(StreamHold { points, needed_until: None });
            Hold { stream, of_archive: Some(false), ..new_archive_hold(id, None, time, time) }
        };

        for (state, expected) in [
            (HoldState::Holds(hold(0, 25)), Some(1..3)),
            (HoldState::Holds(hold(1, 25)), None),
            (HoldState::Expired(hold(0, 25)), None),
            (HoldState::Holds(merge_holds(hold(0, 25), hold(1, 35))), Some(1..3)),
            (HoldState::Unreadable(String::new()), Some(1..4)),
        ] {
            let holds = BTreeMap::from([(id, state)]);
            let held = held_segment_ranges(&segments, timeline(0), &holds);
            assert_eq!(held, Vec::from_iter(expected), "{holds:?}");
        }
    }

    #[test]
    fn oldest_recovery_point_always_has_a_held_base_snapshot() {
        for (keep, interval_hours) in [(Span::days(1), 24), (Span::days(7), 24), (Span::days(7), 1)]
        {
            let mut last_hold_at = None;
            let mut holds = Vec::new();
            for hour in (0..2000).step_by(interval_hours) {
                let now = DateTime::UNIX_EPOCH + TimeDelta::hours(hour);
                let retention = ArchiveRetentionWindow::new(keep, now);
                if retention.is_hold_due(last_hold_at) {
                    last_hold_at = Some(now);
                    holds.push((
                        now,
                        now + (now - retention.restorable_since) + retention.base_snapshot_margin,
                    ));
                }

                let is_held_base = |(from, to): &(DateTime<Utc>, DateTime<Utc>)| {
                    *from <= retention.restorable_since
                        && *to > now
                        && *from >= retention.restorable_since - retention.base_snapshot_margin
                };
                if retention.restorable_since > DateTime::UNIX_EPOCH {
                    assert!(holds.iter().any(is_held_base), "{keep} {interval_hours} {now}");
                }
            }
        }
    }
}
