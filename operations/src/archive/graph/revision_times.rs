//! Determines how far a timeline extends, and maps a time to a revision.

use std::ops::RangeInclusive;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, ListedSegment};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{HistoryId, SegmentHead, SegmentKind};

use super::CacheQueryResult;
use super::base_snapshots::snapshot_matches_timeline;
use super::recovery_point::{MomentName, NextChange};
use super::timelines::Timeline;
use crate::Error;
use crate::setup::trust::known::{
    ALL_REVISIONS, ChangeReceiveTimes, ClusterBackupCache, UncachedObjects, is_corruption,
    is_unavailable,
};

/// The maximum number of snapshots that are checked to confirm that nothing had changed.
const MAX_MANIFEST_READS: usize = 16;

/// The maximum number of segments that are skipped because the writer's clock was ahead.
const MAX_CLOCK_SKEWED_SEGMENTS: usize = 8;

/// The number of merged segments, from the one that contains a time, whose short segments are
/// searched too.
const MAX_LATE_MERGED_SEGMENTS: usize = 4;

/// The segment kinds in search order. Merged segments come first because they cover more revisions.
const SEGMENT_KIND_SEARCH_ORDER: [SegmentKind; 2] = [SegmentKind::Pack, SegmentKind::Live];

/// The result of looking up the time at which a revision was received.
enum RevisionReceiveTime {
    Known(NextChange),
    /// No decryption key matches the segment that contains the revision.
    Undecryptable,
    /// No segment contains the revision.
    Missing,
}

/// A revision and, if known, the time at which it was received.
pub(super) type TimedRevision = (Revision, Option<DateTime<Utc>>);

/// Returns the header of the intact segment that extends farthest.
///
/// # Errors
/// Fails if `name` is `now` and a newer segment is corrupt. For other names, corrupt segments are
/// skipped.
pub(in crate::archive) fn newest_intact_segment_header<'a>(
    cache: &'a ClusterBackupCache,
    listed: &[ListedSegment],
    name: MomentName,
) -> CacheQueryResult<Option<&'a SegmentHead>> {
    let mut newest_corrupt = None::<Revision>;
    let mut newest = None::<&SegmentHead>;
    let last_intact_head = |kind| -> Result<_, UncachedObjects> {
        let mut newest_corrupt = None::<Revision>;
        for segment in listed.iter().rev().filter(|segment| segment.kind == kind) {
            match cache.segment_header(segment)? {
                Ok(head) => return Ok((newest_corrupt, Some(head))),
                Err(_) => newest_corrupt = newest_corrupt.max(Some(segment.first)),
            }
        }
        Ok((newest_corrupt, None))
    };

    for (corrupt, head) in
        UncachedObjects::collect_all(SEGMENT_KIND_SEARCH_ORDER.map(last_intact_head))?
    {
        newest_corrupt = newest_corrupt.max(corrupt);
        // Short segments can remain next to their merged segment, and possibly only the older ones.
        let is_farther = |head: &&SegmentHead| newest.is_none_or(|newest| head.last > newest.last);
        newest = head.filter(is_farther).or(newest);
    }

    let last = newest.map(|head| head.last);
    if name == MomentName::Now && newest_corrupt > last {
        let is_newer = |segment: &&ListedSegment| Some(segment.first) > last;
        for segment in listed.iter().filter(is_newer) {
            if let Err(error) = cache.segment_header(segment)?
                && is_unavailable(error)
            {
                return Err(error.clone().into());
            }
        }
        let wanted = "`now` (the latest archived changes are corrupt)".to_owned();
        return Err(Error::NotCovered { wanted, before: last, after: None }.into());
    }
    Ok(newest)
}

/// Returns the time up to which the timeline is known to be complete. A merged segment is written
/// after its short segments, so its header may have a later time.
pub(in crate::archive) fn timeline_complete_until(
    cache: &ClusterBackupCache,
    listed: &[ListedSegment],
    newest: &SegmentHead,
) -> Result<DateTime<Utc>, UncachedObjects> {
    let until = newest.until.map_or(newest.to, |until| until.max(newest.to));
    let Some(pack) = listed.iter().rfind(|segment| segment.kind == SegmentKind::Pack) else {
        return Ok(until);
    };
    let pack = cache.segment_header(pack)?.as_ref().ok().filter(|pack| pack.last == newest.last);
    Ok(pack.and_then(|pack| pack.until).map_or(until, |pack_until| pack_until.max(until)))
}

/// Returns the last revision at or before `time`, and the change that follows it, in a timeline
/// that ends at revision `last`.
///
/// Short segments can remain next to their merged segment, and either may have received the changes
/// late. The higher of the two revisions is used.
pub(super) fn last_revision_at_time(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    time: DateTime<Utc>,
    last: Revision,
) -> CacheQueryResult<(TimedRevision, Option<NextChange>)> {
    let likely = cache.revisions_around_time(timeline.id, time)?;
    let mut found = search_segments(cache, timeline.id, &likely, time)?;
    // A clock was wrong, or nothing changed for a long time.
    if found.is_none_or(|(revision, _)| revision >= *likely.end()) {
        found = search_segments(cache, timeline.id, &ALL_REVISIONS, time)?;
    }

    // Default to the base snapshot, for a time before the first change.
    let base = timeline.base_snapshot.revision();
    let reached = found.filter(|(revision, _)| *revision > base).unwrap_or((base, None));

    // Several changes can share one recorded time, so the last change may be included already.
    if reached.0 == last {
        return Ok((reached, None));
    }

    let next = Revision(reached.0.0 + 1);
    let listed = cache.segments_around(timeline.id, next..=next)?;
    match revision_receive_time(cache, &listed, next)? {
        RevisionReceiveTime::Undecryptable => Ok((reached, None)),
        RevisionReceiveTime::Known(change) if change.late || change.at > time => {
            Ok((reached, Some(change)))
        }
        // The next change is missing, and may have been made by the requested time.
        RevisionReceiveTime::Known(_) | RevisionReceiveTime::Missing => {
            let wanted = MomentName::At(time).to_string();
            let later = cache.next_segments(timeline.id, Revision(next.0 + 1))?;
            let after = later.first().map(|segment| segment.first);
            let before = reached.1.map(|_| reached.0);
            Err(Error::NotCovered { wanted, before, after }.into())
        }
    }
}

/// Returns the last revision that had been received by `time`, according to the segments that start
/// within `starts`.
fn search_segments(
    cache: &ClusterBackupCache,
    history: HistoryId,
    starts: &RangeInclusive<Revision>,
    time: DateTime<Utc>,
) -> CacheQueryResult<Option<TimedRevision>> {
    let packs = cache.segments_starting(history, SegmentKind::Pack, starts.clone())?;
    let pack = last_started_segment(cache, packs, time)?;

    let from = pack.map_or(*starts.start(), |(pack, _)| pack.first);
    let later = packs.iter().filter(|pack| pack.first >= from).nth(MAX_LATE_MERGED_SEGMENTS);
    let to = later.map_or(*starts.end(), |later| later.first);
    let short = cache.segments_starting(history, SegmentKind::Live, from..=to)?;

    let mut reached = None::<TimedRevision>;
    for (segment, head) in pack.into_iter().chain(last_started_segment(cache, short, time)?) {
        let candidate = revision_in_segment(cache, segment, head, time)?;
        reached = reached.filter(|reached| reached.0 >= candidate.0).or(Some(candidate));
    }
    Ok(reached)
}

/// Checks that the cluster was still at revision `last` at `time`, which is after the end of the
/// archive. Only a later snapshot with the same revision can confirm this.
pub(super) fn ensure_no_changes_until(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    (last, until): (Revision, Option<DateTime<Utc>>),
    time: DateTime<Utc>,
) -> CacheQueryResult<()> {
    let window = timeline.time_window();
    let snapshots = cache.snapshots()?.ids.iter();
    let in_timeline =
        snapshots.filter(|id| window.contains(id) || timeline.continuation_snapshot == Some(**id));
    let later = in_timeline.filter(|id| id.revision() == last && id.time() >= time);
    for id in later.take(MAX_MANIFEST_READS) {
        let Ok(loaded) = cache.manifest(id)? else { continue };
        if loaded.manifest.cluster_id == Some(timeline.id.cluster_id)
            && snapshot_matches_timeline(cache, timeline, loaded, last)? != Some(false)
        {
            return Ok(());
        }
    }

    let format_time = |time: DateTime<Utc>| time.format("%Y-%m-%d %H:%M:%S UTC").to_string();
    let why = match until {
        _ if time > cache.now => {
            format!("that time is in the future; the current time is {}", format_time(cache.now))
        }
        Some(until) => format!("the change archive ends at {}", format_time(until)),
        None => "no changes have been archived".to_owned(),
    };
    let wanted = format!("{} ({why})", MomentName::At(time));
    let after = timeline.next_base_snapshot.map(|next_base| next_base.revision());
    Err(Error::NotCovered { wanted, before: Some(last), after }.into())
}

/// Returns the receive times of a segment's changes, or `None` if the segment is corrupt or cannot
/// be decrypted.
pub(super) fn segment_receive_times<'a>(
    cache: &'a ClusterBackupCache,
    segment: &ListedSegment,
) -> CacheQueryResult<Option<&'a ChangeReceiveTimes>> {
    match cache.receive_times(segment)? {
        Ok(times) => Ok(Some(times)),
        // Corruption is reported when the recovery point is built.
        Err(error) if is_missing_decryption_key(error) || is_corruption(error) => Ok(None),
        Err(error) => Err(error.clone().into()),
    }
}

const fn is_missing_decryption_key(error: &RepositoryError) -> bool {
    matches!(error, RepositoryError::NoIdentity { .. })
}

/// Finds the last of these segments that starts at or before `time`. Uses a binary search, because
/// reading each header costs one request.
fn last_started_segment<'a>(
    cache: &'a ClusterBackupCache,
    listed: &'a [ListedSegment],
    time: DateTime<Utc>,
) -> Result<Option<(&'a ListedSegment, &'a SegmentHead)>, UncachedObjects> {
    let mut segments: Vec<_> = listed.iter().collect();
    let mut low = 0;
    let mut best = None;

    // A segment that was stored before `time` was also received before it. The storage backend's
    // clock shows this even if a writer's clock was ahead for some earlier segments.
    let last_stored = segments.iter().rposition(|segment| segment.modified <= time);
    if let Some((index, segment)) =
        last_stored.and_then(|index| Some((index, *segments.get(index)?)))
        && let Ok(head) = cache.segment_header(segment)?
        && head.from <= time
    {
        low = index + 1;
        best = Some((segment, head));
    }

    for _ in 0..MAX_CLOCK_SKEWED_SEGMENTS {
        let mut high = segments.len();
        while low < high {
            let middle = low + (high - low) / 2;
            let Some(segment) = segments.get(middle).copied() else { break };
            match cache.segment_header(segment)? {
                Err(_) => {
                    segments.remove(middle);
                    high -= 1;
                }
                Ok(head) if head.from <= time => (low, best) = (middle + 1, Some((segment, head))),
                Ok(_) => high = middle,
            }
        }

        // If the next two segments start before `time`, the clock was wrong for the one at `low`.
        for segment in segments.iter().skip(low + 1).take(2) {
            if !cache.segment_header(segment)?.as_ref().is_ok_and(|head| head.from <= time) {
                return Ok(best);
            }
        }
        if low + 2 >= segments.len() {
            break;
        }
        low += 1;
    }
    Ok(best)
}

/// Returns the last revision of a segment that had been received by `time`.
fn revision_in_segment(
    cache: &ClusterBackupCache,
    segment: &ListedSegment,
    head: &SegmentHead,
    time: DateTime<Utc>,
) -> CacheQueryResult<TimedRevision> {
    let segment_end = (head.last, Some(head.to));
    if time >= head.to {
        return Ok(segment_end);
    }

    let times = match cache.receive_times(segment)? {
        Ok(times) => times,
        // Without a decryption key nothing can be restored, and a hold can cover the whole segment.
        Err(error) if is_missing_decryption_key(error) => return Ok(segment_end),
        // Return a lower bound, because another segment may give a more precise result.
        Err(error) if is_corruption(error) => return Ok((head.first, Some(head.from))),
        Err(error) => return Err(error.clone().into()),
    };
    let revision = times.last_revision_at(time).map_or(head.last, |last| last.max(head.first));
    Ok((revision, times.received_at(revision)))
}

/// Returns the time at which `revision` was received. If two segments contain the revision, prefers
/// a time that is not marked as late.
///
/// # Errors
/// Returns the error of a corrupt segment if no other segment contains the revision.
fn revision_receive_time(
    cache: &ClusterBackupCache,
    listed: &[ListedSegment],
    revision: Revision,
) -> CacheQueryResult<RevisionReceiveTime> {
    let mut received = None::<NextChange>;
    let mut corruption = None;
    for segment in segments_containing_revision(cache, listed, revision)? {
        match cache.receive_times(segment)? {
            Err(error) if is_missing_decryption_key(error) => {
                return Ok(RevisionReceiveTime::Undecryptable);
            }
            Err(error) if is_corruption(error) || is_unavailable(error) => {
                corruption = Some(error.clone());
            }
            Err(error) => return Err(error.clone().into()),
            Ok(times) => {
                received = received
                    .filter(|received| !received.late)
                    .or(times.change_at_revision(revision));
            }
        }
    }

    match (received, corruption) {
        (Some(change), _) => Ok(RevisionReceiveTime::Known(change)),
        (None, Some(error)) => Err(error.into()),
        (None, None) => Ok(RevisionReceiveTime::Missing),
    }
}

/// Returns the segments that may contain `revision`: a merged segment, a short segment, or both.
fn segments_containing_revision<'a>(
    cache: &ClusterBackupCache,
    listed: &'a [ListedSegment],
    revision: Revision,
) -> Result<Vec<&'a ListedSegment>, UncachedObjects> {
    let last_started =
        |kind| listed.iter().rfind(|segment| segment.kind == kind && segment.first <= revision);
    let candidates: Vec<_> =
        SEGMENT_KIND_SEARCH_ORDER.into_iter().filter_map(last_started).collect();
    let heads = UncachedObjects::collect_all(
        candidates.iter().map(|segment| cache.segment_header(segment)),
    )?;

    let mut containing = Vec::new();
    for (segment, head) in candidates.into_iter().zip(heads) {
        if head.as_ref().map_or_else(|error| is_unavailable(error), |head| head.last >= revision) {
            containing.push(segment);
        }
    }
    Ok(containing)
}
