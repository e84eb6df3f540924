//! Locates a recovery point. All functions here are pure and use only objects that were already
//! read.
//!
//! # The model
//!
//! A **timeline** is a sequence of revisions in which each revision identifies exactly one state.
//! It starts with a snapshot, and **segments** contain the changes after that snapshot. A new
//! timeline starts when the cluster is restored or rolled back, when changes are missing, or when
//! the agents of another cluster write. Timelines are ordered by time ([`super::timelines`]).
//!
//! A recovery point is located in four steps:
//!
//! 1. *Choose the timeline.* This is the newest timeline that had started by the requested point.
//!    If it does not contain the point, an older one may. A time identifies one state of a cluster,
//!    but a revision can identify two. An ambiguous revision is rejected with an error that
//!    explains how to name the other state. A pinned name specifies the timeline itself.
//! 2. *Determine the revision.* A time resolves to the last revision received by then
//!    ([`super::revision_times`]). A time after the last change is accepted only if an agent
//!    confirmed that the archive was complete then, or if a later snapshot has the same revision.
//! 3. *Choose the base snapshot.* This is the newest snapshot at or before the revision whose
//!    records match the timeline ([`super::base_snapshots`]). If changes are missing, a later
//!    snapshot that still contains the revision is used.
//! 4. *Select the segments* that lead from the snapshot to the revision without a gap
//!    ([`super::coverage`]).
//!
//! A final check detects whether the result is not what the user intended: the cluster may have
//! been rolled back ([`super::losses`]), may be backed up without an archive, or may have lost
//! changes that this host has seen ([`super::staleness`]).
//!
//! A corrupt object never hides other objects, and a wrong clock never reorders revisions.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, SnapshotName};
use etcdr_schemas::lineage::BreakKind;
use etcdr_schemas::stream::{SegmentHeader, TimelineAnswer, TimelineId};
use etcdr_schemas::{ClusterId, Revision, SnapshotId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects, is_corrupt_or_unsigned};
use etcdr_setup::trust::memory::changes::{SeenChangeArchive, compare_with_local_state};

use super::base_snapshots::{find_base_snapshot, find_later_snapshot};
use super::chains::segments_between;
use super::forks::find_in_fork;
use super::overlaps::{Reached, further_timelines, is_outside_timelines};
use super::records::decryptable_copy;
use super::recovery_point::{AccountsEvidence, FoundPoint, PointName, SearchScope};
use super::revision_times::{
    accounts_at_change, ensure_no_changes_until, find_snapshot_at_time, last_revision_at_time,
    segment_receive_times,
};
use super::seen::Position;
use super::timeline_end::{ensure_end_is_readable, find_timeline_end};
use super::timeline_records::read_or_rebuild_record;
use super::timelines::Timeline;
use super::{
    CacheQueryError, CacheQueryResult, coverage, losses, separate_cache_misses, staleness,
};
use crate::Error;

/// The maximum number of segment headers that are read to find a revision in a timeline.
const MAX_SEARCHED_SEGMENTS: usize = 16;

/// Finds a recovery point in the newest timeline that can contain it, or returns `None` if nothing
/// is archived. `seen` is this host's local state, used to detect that required changes were
/// deleted.
pub(in crate::archive) fn find_recovery_point(
    cache: &ClusterBackupCache,
    seen: Option<&SeenChangeArchive>,
    name: PointName,
    scope: SearchScope,
) -> CacheQueryResult<Option<FoundPoint>> {
    let result = separate_cache_misses(match scope {
        SearchScope::Cluster(cluster_id) => find_in_repository(cache, name, cluster_id),
        SearchScope::Timeline(fork) if fork.is_fork() => {
            let find_start = |timeline, start| find_by_timeline_id(cache, timeline, start);
            find_in_fork(cache, fork, name, find_start).map(Some)
        }
        SearchScope::Timeline(timeline) => find_timeline(cache, timeline, name)
            .and_then(|timeline| find_in_timeline_or_snapshot(cache, &timeline, name))
            .map(Some),
    });
    // The comparison with the local state does not have to wait for the search.
    let compared = |seen| compare_with_local_state(cache, seen).err();
    let mut result = result.map_err(|unread| unread.and(seen.and_then(compared)))?;
    if let Ok(Some(point)) = &mut result {
        let resolved = read_or_rebuild_record(cache, point.timeline)?;
        point.is_record_unverified = resolved.is_some_and(|resolved| resolved.is_unverified);
        let next = Revision(point.revision.0.saturating_add(1));
        if point.next.is_some()
            && let Some(state) = accounts_at_change(cache, point.timeline, next)?
        {
            point.accounts = AccountsEvidence::AtNextChange(state);
        }
    }

    match seen {
        Some(seen) => staleness::reject_if_changes_missing(cache, seen, (name, scope), result),
        None => Ok(result?),
    }
}

/// Finds a recovery point using only the repository's contents, without the local state.
fn find_in_repository(
    cache: &ClusterBackupCache,
    name: PointName,
    cluster_id: Option<ClusterId>,
) -> CacheQueryResult<Option<FoundPoint>> {
    let timelines = Timeline::load_all(cache, cluster_id)?;
    let has_started = |timeline: &&Timeline| match name {
        PointName::Now => true,
        PointName::Revision(revision) => timeline.base_snapshot.revision() <= revision,
        PointName::At(time) => timeline.base_snapshot.time() <= time,
    };
    let Some(timeline) = timelines.iter().rfind(has_started).or(timelines.first()) else {
        return Ok(None);
    };

    let result = separate_cache_misses(find_in_timeline_or_snapshot(cache, timeline, name))?;
    let point = match (name, result) {
        (PointName::Now, result) => {
            return resolve_newest_recovery_point(cache, &timelines, cluster_id, result);
        }
        (_, Err(error @ Error::NotCovered { .. })) => {
            match find_exact_snapshot(cache, &timelines, name)? {
                Some(point) => point,
                None => find_in_other_timelines(cache, &timelines, timeline, name)?.ok_or(error)?,
            }
        }
        (_, result) => {
            let point = extend_in_other_timelines(cache, &timelines, result?)?;
            reject_ambiguous_revision(cache, &timelines, point)?
        }
    };
    reject_ambiguous_time(cache, &timelines, &point)?;
    losses::add_preceding_loss(cache, &timelines, point).map(Some)
}

/// Fails if a time has selected a restored copy, and its ancestor's timeline went on next to it.
fn reject_ambiguous_time(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    point: &FoundPoint,
) -> CacheQueryResult<()> {
    let other = timelines.iter().rfind(|it| it.id.cluster_id != point.timeline.cluster_id);
    let (PointName::At(_), Some(other)) = (point.name, other) else { return Ok(()) };
    let origin = cache.state(&point.base)?.and_then(|state| state.record()?.origin);
    let Some(restore) = origin.filter(|it| it.kind == BreakKind::Restore) else { return Ok(()) };

    if other.base_snapshot.time() <= restore.seen_at
        && find_timeline_end(cache, other.id)?.is_some_and(|end| end.header.to > restore.seen_at)
        && let Err(error) = cache.resolve_snapshot_name(&SnapshotName::latest())?
        && let RepositoryError::TwoClusters { cluster, clusters, .. } = &**error
    {
        let name = point.name.to_string();
        let (cluster, clusters) = (cluster.clone(), clusters.clone());
        return Err(RepositoryError::TwoClusters { cluster, name, clusters }.into());
    }
    Ok(())
}

/// Finds a recovery point in the timeline with the given ID.
pub(in crate::archive) fn find_by_timeline_id(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
    name: PointName,
) -> CacheQueryResult<FoundPoint> {
    find_in_timeline(cache, &find_timeline(cache, timeline, name)?, name)
}

/// Returns the timeline with the given ID, or an error that reports `wanted` as not covered.
fn find_timeline(
    cache: &ClusterBackupCache,
    timeline_id: TimelineId,
    wanted: PointName,
) -> CacheQueryResult<Timeline> {
    let timelines = Timeline::load_all(cache, Some(timeline_id.cluster_id))?;
    timelines.into_iter().find(|timeline| timeline.id == timeline_id).ok_or_else(|| {
        let wanted = format!("{wanted}@{timeline_id}");
        Error::NotCovered { wanted, before: None, after: None }.into()
    })
}

/// Returns the timeline that recorded `point`, as a change or as its base snapshot.
pub(in crate::archive) fn find_timeline_of_point(
    cache: &ClusterBackupCache,
    cluster_id: Option<ClusterId>,
    (revision, at): (Revision, DateTime<Utc>),
) -> CacheQueryResult<Option<TimelineId>> {
    let before = Revision(revision.0.saturating_sub(1));
    for timeline in Timeline::load_all(cache, cluster_id)?.iter().rev() {
        let base = timeline.base_snapshot;
        if (base.revision(), base.time()) == (revision, at) {
            return Ok(Some(timeline.id));
        }

        // Receive times are stored in whole milliseconds.
        let has_point = |header: &SegmentHeader| {
            let period = header.from.timestamp_millis()..=header.to.timestamp_millis();
            (header.first..=header.last).contains(&revision)
                && period.contains(&at.timestamp_millis())
        };
        let listed = &cache.segments_around(timeline.id, before..=revision)?;
        let candidates = listed.get(coverage::candidate_segments(listed, before, revision));
        for segment in candidates.unwrap_or_default().iter().rev().take(MAX_SEARCHED_SEGMENTS) {
            if cache.segment_header(segment)?.as_ref().is_ok_and(has_point) {
                return Ok(Some(timeline.id));
            }
        }
    }
    Ok(None)
}

/// Finds a recovery point in one timeline. A revision that its segments do not cover may still be
/// in the history of a later snapshot.
fn find_in_timeline_or_snapshot(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    name: PointName,
) -> CacheQueryResult<FoundPoint> {
    match (separate_cache_misses(find_in_timeline(cache, timeline, name))?, name) {
        (Err(Error::NotCovered { wanted, before, after }), PointName::Revision(revision)) => {
            match find_later_snapshot(cache, timeline, revision)? {
                Some((id, first)) if first == revision => {
                    let point = FoundPoint::from_snapshot(timeline.id, id, name);
                    Ok(FoundPoint { revision, ..point })
                }
                later => {
                    let after = later.map(|(_, first)| first).or(after);
                    Err(Error::NotCovered { wanted, before, after }.into())
                }
            }
        }
        (result, _) => Ok(result?),
    }
}

/// Finds a recovery point in one timeline. The changes before a snapshot may be missing or have no
/// base, so a time shortly after that snapshot may need the snapshot itself.
fn find_in_timeline(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    name: PointName,
) -> CacheQueryResult<FoundPoint> {
    let result = separate_cache_misses(find_by_replay(cache, timeline, name))?;
    if let (Err(Error::NotCovered { before, .. }), PointName::At(time)) = (&result, name)
        && let Some((base, next)) = find_snapshot_at_time(cache, timeline, time, *before)?
    {
        let point = FoundPoint::from_snapshot(timeline.id, base, name);
        let end = find_timeline_end(cache, timeline.id)?;
        let newest = end.map_or(point.newest, |end| end.header.last.max(point.newest));
        return Ok(FoundPoint { next, newest, ..point });
    }

    // The last change before a missing time may itself lie behind missing changes.
    if let (Err(Error::NotCovered { wanted, before: Some(last), after }), PointName::At(_)) =
        (&result, name)
        && let Err(Error::NotCovered { before, .. }) =
            separate_cache_misses(find_by_replay(cache, timeline, PointName::Revision(*last)))?
    {
        return Err(Error::NotCovered { wanted: wanted.clone(), before, after: *after }.into());
    }
    Ok(result?)
}

/// Finds the base snapshot and the segments that lead to a recovery point in one timeline.
fn find_by_replay(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    name: PointName,
) -> CacheQueryResult<FoundPoint> {
    let first_base = timeline.base_snapshot;
    let not_covered = |before, after| -> CacheQueryError {
        Error::NotCovered { wanted: name.to_string(), before, after }.into()
    };
    if matches!(name, PointName::Revision(revision) if revision < first_base.revision())
        || matches!(name, PointName::At(time) if time < first_base.time())
    {
        return Err(not_covered(None, Some(first_base.revision())));
    }

    // There is no segment if nothing has changed since the base snapshot.
    let end = find_timeline_end(cache, timeline.id)?;
    let last = end.map_or(first_base.revision(), |end| end.header.last);
    let last_received_at = end.map(|end| end.header.to);

    let mut next = None;
    let (revision, at) = match name {
        PointName::Now => {
            ensure_end_is_readable(cache, timeline.id, end.map(|end| end.header.last))?;
            let newest_base = find_base_snapshot(cache, timeline, Revision(i64::MAX))?;
            // Archiving has stopped, but snapshots are still being taken.
            if let Some((snapshot, _)) =
                newest_base.filter(|(snapshot, _)| snapshot.revision() > last)
            {
                return Ok(FoundPoint::from_snapshot(timeline.id, snapshot, name));
            }
            (last, last_received_at)
        }
        PointName::Revision(revision) => (revision, None),
        PointName::At(time) => {
            let until = end.map(|end| end.until);
            if Some(time) > until {
                ensure_no_changes_until(cache, timeline, (last, until), time)?;
            }
            if Some(time) >= last_received_at {
                (last, last_received_at)
            } else {
                let (reached, change) = last_revision_at_time(cache, timeline, time, last)?;
                next = change;
                reached
            }
        }
    };

    let last_valid = last.min(timeline.last_valid_revision);
    if revision > last_valid {
        let after = timeline.next_base_snapshot.map(|next_base| next_base.revision());
        return Err(not_covered(Some(last_valid), after));
    }

    let Some((base, is_proved)) = find_base_snapshot(cache, timeline, revision)? else {
        // The base snapshot is gone, so nothing before the next snapshot can be restored.
        let own = cache.snapshots()?.ids.iter().filter(|id| timeline.is_in_window(id));
        let after = own.map(SnapshotId::revision).filter(|it| *it > revision).min();
        return Err(not_covered(None, after));
    };
    let point = replay_from(cache, timeline, base, (name, revision, at))?;
    // The snapshot may only have the revision of the start, and a revision must keep its meaning.
    let has_answers = cache.state(&base)?.is_some_and(|it| !it.timeline_checks.is_empty());
    let is_outside_timeline = end.is_none() && !is_proved && has_answers;
    if is_outside_timeline && matches!(name, PointName::Revision(_)) {
        return Err(not_covered(None, None));
    }
    Ok(FoundPoint {
        next,
        newest: last,
        is_outside_timeline,
        is_base_unproved: !is_proved,
        ..point
    })
}

/// Returns the plan that leads from the snapshot `base` to `revision`.
fn replay_from(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    base: SnapshotId,
    (name, revision, at): (PointName, Revision, Option<DateTime<Utc>>),
) -> CacheQueryResult<FoundPoint> {
    let chain = segments_between(cache, timeline.id, base.revision(), revision)?;
    if chain.reached < revision {
        let unavailable = chain.unavailable.map(|error| error.clone().into());
        let (wanted, before) = (name.to_string(), Some(chain.reached));
        return Err(unavailable.unwrap_or(Error::NotCovered { wanted, before, after: None }.into()));
    }
    let to_replay = |(segment, header): (_, &SegmentHeader)| (segment, header.clone());
    let segments: Vec<_> = chain.segments.into_iter().map(to_replay).collect();
    let at = match (at, segments.last()) {
        (None, Some((segment, _))) => {
            segment_receive_times(cache, segment)?.and_then(|times| times.received_at(revision))
        }
        _ => at,
    };

    let point = FoundPoint::from_snapshot(timeline.id, base, name);
    let mut checks = cache.state(&base)?.into_iter().flat_map(|it| &it.timeline_checks);
    let own = checks.find(|it| (it.timeline, it.answer) == (timeline.id, TimelineAnswer::Contains));
    Ok(FoundPoint {
        revision,
        at,
        segments,
        base_position: own.and_then(|it| it.position),
        ..point
    })
}

/// Resolves `now` across all timelines, given the result for the newest timeline. Returns `None` if
/// the changes of the currently backed up cluster are not archived.
fn resolve_newest_recovery_point(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    cluster_id: Option<ClusterId>,
    result: Result<FoundPoint, Error>,
) -> CacheQueryResult<Option<FoundPoint>> {
    let latest = cluster_id.map_or_else(SnapshotName::latest, SnapshotName::latest_of);
    let latest = match cache.resolve_snapshot_name(&latest)? {
        Ok(latest) => Some(*latest),
        Err(error) if is_corrupt_or_unsigned(error) => None,
        Err(error) => return Err(error.clone().into()),
    };

    // The cluster with the newest snapshot is the one that is currently backed up.
    if cluster_id.is_none()
        && let (Some(latest), Some(newest)) = (&latest, timelines.last())
        && let Some(current_id) = cache.state(latest)?.and_then(|it| it.cluster_id)
        && current_id != newest.id.cluster_id
        && timelines.iter().any(|timeline| timeline.id.cluster_id == current_id)
    {
        return find_in_repository(cache, PointName::Now, Some(current_id));
    }

    let base = result.as_ref().ok().map(|point| point.base);
    if let Some(latest) = latest.filter(|latest| Some(*latest) != base)
        && (is_outside_timelines(cache, &latest, timelines, base)?
            || is_superseded_by(cache, result.as_ref().ok(), &latest)?)
    {
        let reached = Reached { base: latest, revision: latest.revision(), timeline: None };
        let later = find_further_point(cache, timelines, reached, PointName::Now)?;
        return later.map(|point| losses::add_preceding_loss(cache, timelines, point)).transpose();
    }

    let point = extend_in_other_timelines(cache, timelines, result?)?;
    losses::add_preceding_loss(cache, timelines, point).map(Some)
}

/// Returns `true` if the records show that the snapshot `latest` comes after `point`. The search of
/// a timeline misses it if a wrong clock has dated it, or if the timeline's changes have expired.
fn is_superseded_by(
    cache: &ClusterBackupCache,
    point: Option<&FoundPoint>,
    latest: &SnapshotId,
) -> Result<bool, UncachedObjects> {
    let Some(point) = point else { return Ok(false) };
    let (Some(base), Some(state)) = (cache.state(&point.base)?, cache.state(latest)?) else {
        return Ok(false);
    };
    let (Some(base), Some(record)) = (base.record(), state.record()) else { return Ok(false) };

    if base.id == record.id {
        return Ok(record.number > base.number
            && state.revision > point.revision
            && Position::from(point).may_precede(state));
    }
    let has_left_base = record.origin.is_some_and(|origin| origin.parent == Some(base.id));
    Ok(has_left_base && point.segments.is_empty() && point.base < *latest)
}

/// Returns `point`, or a later point for the same name in a timeline that overlaps its own.
fn extend_in_other_timelines(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    point: FoundPoint,
) -> CacheQueryResult<FoundPoint> {
    // An agent that received a change late does not know when it was made, but another one may.
    if point.name != PointName::Now && !point.next.is_some_and(|next| next.late) {
        return Ok(point);
    }
    let timeline = timelines.iter().find(|timeline| timeline.id == point.timeline);
    let reached = Reached { base: point.base, revision: point.revision, timeline };
    Ok(find_further_point(cache, timelines, reached, point.name)?.unwrap_or(point))
}

/// Returns the furthest point for `name` in the timelines that go beyond `reached`.
fn find_further_point(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    reached: Reached<'_>,
    name: PointName,
) -> CacheQueryResult<Option<FoundPoint>> {
    let further = further_timelines(cache, timelines, reached)?.into_iter();
    let found = further.map(|it| separate_cache_misses(find_in_timeline(cache, it, name)));
    let points = UncachedObjects::collect_all(found)?.into_iter().flatten();
    Ok(points.filter(|point| point.revision > reached.revision).max_by_key(|point| point.revision))
}

/// Finds the newest snapshot with the revision `name`. Such a snapshot may belong to no timeline,
/// for example if it was taken right after a restore.
fn find_exact_snapshot(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    name: PointName,
) -> Result<Option<FoundPoint>, UncachedObjects> {
    let (PointName::Revision(revision), Some(newest)) = (name, timelines.last()) else {
        return Ok(None);
    };
    // An older snapshot with a higher revision shows the state before a rollback.
    let is_current = |id: &SnapshotId| {
        id.time() >= newest.base_snapshot.time() || revision <= newest.base_snapshot.revision()
    };
    let matching =
        cache.snapshots()?.ids.iter().filter(|id| id.revision() == revision && is_current(id));
    let matching = matching.filter(|id| !cache.damaged_snapshots.contains(id));
    let Some(id) = matching.max_by_key(|id| id.time()) else { return Ok(None) };

    let is_from_member =
        cache.state(id)?.is_some_and(|it| it.cluster_id == Some(newest.id.cluster_id));
    let point = FoundPoint::from_snapshot(newest.id, decryptable_copy(cache, *id)?, name);
    Ok(is_from_member.then_some(FoundPoint { is_outside_timeline: true, ..point }))
}

/// Fails if `point` was requested by revision, lies before a rollback, and the cluster has reused
/// that revision with different records. If the records cannot be compared, the point is returned
/// with the name of the other state.
fn reject_ambiguous_revision(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    point: FoundPoint,
) -> CacheQueryResult<FoundPoint> {
    let PointName::Revision(revision) = point.name else { return Ok(point) };
    let Some(timeline) = timelines.iter().find(|timeline| timeline.id == point.timeline) else {
        return Ok(point);
    };

    let next =
        timelines.iter().find(|next| timeline.replaced_at == Some(next.base_snapshot.time()));
    let next = next.filter(|next| next.id.cluster_id == timeline.id.cluster_id);
    let Some(next) = next else { return Ok(point) };

    match timeline.place_by_records(cache, &next.base_snapshot, revision)?.has_same_data() {
        Some(false) => {
            let at = point.at.unwrap_or(point.base.time());
            Err(Error::SetBack { wanted: point.name, at }.into())
        }
        None => losses::add_reused_revision(cache, next, point),
        Some(true) => Ok(point),
    }
}

/// Searches the timelines other than `searched` for a recovery point. A time identifies one state
/// of the cluster, even if the cluster was rolled back in that second.
///
/// # Errors
/// Fails if the match may not be the intended state, because it belongs to another etcd cluster
/// that was saved under the same name, or is a revision from before a rollback.
fn find_in_other_timelines(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    searched: &Timeline,
    wanted: PointName,
) -> CacheQueryResult<Option<FoundPoint>> {
    for timeline in timelines.iter().rev().filter(|timeline| timeline.id != searched.id) {
        let Ok(point) = separate_cache_misses(find_in_timeline(cache, timeline, wanted))? else {
            continue;
        };
        let cluster_id = timeline.id.cluster_id;
        if cluster_id != searched.id.cluster_id {
            return Err(Error::OtherCluster { wanted, cluster_id }.into());
        }

        // An agent may have kept archiving into the timeline after a later one had started.
        let base = searched.base_snapshot;
        let start = Reached { base, revision: base.revision(), timeline: Some(searched) };
        if matches!(wanted, PointName::At(_))
            || timeline.replaced_at.is_none()
                && !further_timelines(cache, &[*timeline], start)?.is_empty()
        {
            return Ok(Some(point));
        }
        let at = point.at.unwrap_or(point.base.time());
        return Err(Error::SetBack { wanted, at }.into());
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use chrono::TimeDelta;
    use etcdr_repository::Listing;
    use etcdr_schemas::ClusterName;
    use etcdr_schemas::stream::{STREAM_FORMAT, TimelineAfter, TimelineRecord};
    use etcdr_setup::backup_cache::{ObjectContent, ObjectRequest};

    use super::*;

    fn snapshot(hour: i64) -> SnapshotId {
        SnapshotId::new(DateTime::UNIX_EPOCH + TimeDelta::hours(hour), Revision(hour * 10), 1)
    }

    /// Simulates reading an object from a repository with three timelines that have no changes.
    fn simulate_read(object: &ObjectRequest) -> ObjectContent {
        let id = |cluster, number| TimelineId { cluster_id: ClusterId(cluster), number };
        let timeline_ids = vec![id(7, 0), id(7, 1), id(8, 0)];
        match object {
            ObjectRequest::TimelineListing => ObjectContent::TimelineListing(timeline_ids),
            ObjectRequest::SnapshotListing => {
                let ids = vec![snapshot(3), snapshot(2), snapshot(1)];
                ObjectContent::SnapshotListing(Arc::new(Listing { ids, ..Listing::default() }))
            }

            ObjectRequest::TimelineRecord(id) => {
                let index = timeline_ids.iter().position(|candidate| candidate == id).unwrap();
                let base = snapshot(i64::try_from(index).unwrap() + 1);
                let after = index.checked_sub(1).and_then(|before| timeline_ids.get(before));
                let record = TimelineRecord {
                    format: STREAM_FORMAT,
                    cluster: ClusterName::default(),
                    timeline: *id,
                    begun_at: base.time(),
                    base,
                    after: after.map(|timeline| TimelineAfter {
                        timeline: *timeline,
                        why: String::new(),
                        apart: true,
                        agreed_until: None,
                    }),
                    by: String::new(),
                    secret: None,
                };
                ObjectContent::TimelineRecord(*id, Ok((record, true)))
            }
            other => panic!("{other:?} was not to be read"),
        }
    }

    /// A search performs no reads itself, and requests all the objects for its next step at once. A
    /// time before the first snapshot requires no manifest.
    #[test]
    fn search_requests_only_the_objects_it_needs() {
        let now = DateTime::UNIX_EPOCH + TimeDelta::hours(9);
        let mut cache = ClusterBackupCache::new(ClusterName::default(), "a".to_owned(), now, false);
        let mut batch_sizes = Vec::new();

        let result = loop {
            let name = PointName::At(DateTime::UNIX_EPOCH);
            match find_recovery_point(&cache, None, name, SearchScope::Cluster(None)) {
                Err(CacheQueryError::NeedsObjects(unread)) => {
                    let objects = unread.into_requests();
                    batch_sizes.push(objects.len());
                    objects.iter().for_each(|object| cache.add(simulate_read(object)));
                }
                result => break result,
            }
        };

        // First the list of timelines, and then the records of all three.
        assert_eq!(batch_sizes, [1, 3]);
        let Err(CacheQueryError::Failed(Error::NotCovered { before: None, after, .. })) = result
        else {
            panic!("{result:?}");
        };
        assert_eq!(after, Some(Revision(10)));
    }
}
