//! Maps a time to a revision.

use std::ops::RangeInclusive;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Error as RepositoryError, ListedSegment};
use etcdr_schemas::stream::{AccountsState, SegmentHeader, SegmentKind, TimelineId};
use etcdr_schemas::units::format_point_time;
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::backup_cache::{
    ALL_REVISIONS, ChangeReceiveTimes, ClusterBackupCache, NextChange, UncachedObjects,
    is_corruption, is_unavailable,
};

use super::CacheQueryResult;
use super::base_snapshots::{Candidates, find_base_snapshot};
use super::recovery_point::PointName;
use super::rivals::{is_contradicted, segments_containing_revision};
use super::timeline_end::{TimelineEnd, find_timeline_end};
use super::timelines::Timeline;
use crate::Error;

/// The maximum number of snapshots that are checked to confirm that nothing had changed.
const MAX_MANIFEST_READS: usize = 16;

/// The maximum number of segments that are skipped because the writer's clock was ahead.
const MAX_CLOCK_SKEWED_SEGMENTS: usize = 8;

/// The number of merged segments, from the one that contains a time, whose short segments are
/// searched too.
const MAX_LATE_MERGED_SEGMENTS: usize = 4;

/// The number of headers that are read together, from the last segment that was stored by a time.
const LIKELY_SEGMENTS: usize = 5;

/// The maximum number of overlapping segments through which a time is followed.
const MAX_OVERLAPPING_SEGMENTS: usize = 16;

/// The segment kinds in search order. Merged segments come first because they cover more revisions.
const SEGMENT_KIND_SEARCH_ORDER: [SegmentKind; 2] = [SegmentKind::Pack, SegmentKind::Live];

/// The result of looking up the time at which a revision was received.
enum RevisionReceiveTime<'a> {
    /// The time, and the segment that recorded it.
    Known(NextChange, (ListedSegment, &'a SegmentHeader)),
    /// No decryption key matches the segment that contains the revision.
    Undecryptable,
    /// No segment contains the revision.
    Missing,
}

/// A revision and, if known, the time at which it was received.
pub(super) type TimedRevision = (Revision, Option<DateTime<Utc>>);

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
    let mut reached = found.filter(|(revision, _)| *revision > base).unwrap_or((base, None));

    for _ in 0..MAX_OVERLAPPING_SEGMENTS {
        // Several changes can share one recorded time, so the last change may be included already.
        if reached.0 >= last {
            return Ok((reached, None));
        }

        let next = Revision(reached.0.0 + 1);
        match revision_receive_time(cache, timeline.id, next)? {
            RevisionReceiveTime::Undecryptable => return Ok((reached, None)),
            RevisionReceiveTime::Known(change, _) if change.at > time => {
                return Ok((reached, Some(change)));
            }
            // A segment that starts earlier reaches farther.
            RevisionReceiveTime::Known(change, (segment, header)) => {
                let farther = revision_in_segment(cache, &segment, header, time)?;
                reached = farther.max((next, Some(change.at)));
            }
            RevisionReceiveTime::Missing => break,
        }
    }

    // The next change is missing, so only the agent's confirmation shows that it came later.
    if is_confirmed(cache, timeline.id, reached.0, time)? {
        return Ok((reached, None));
    }

    let wanted = PointName::At(time).to_string();
    let later = cache.next_segments(timeline.id, Revision(reached.0.0.saturating_add(2)))?;
    let after = later.first().map(|segment| segment.first);
    let before = reached.1.map(|_| reached.0);
    Err(Error::NotCovered { wanted, before, after }.into())
}

/// Returns the last revision that had been received by `time`, according to the segments that start
/// within `starts`.
fn search_segments(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
    starts: &RangeInclusive<Revision>,
    time: DateTime<Utc>,
) -> CacheQueryResult<Option<TimedRevision>> {
    let packs = cache.segments_starting(timeline, SegmentKind::Pack, starts.clone())?;
    let pack = last_started_segment(cache, packs, time)?;

    let from = pack.map_or(*starts.start(), |(pack, _)| pack.first);
    let later = packs.iter().filter(|pack| pack.first >= from).nth(MAX_LATE_MERGED_SEGMENTS);
    let to = later.map_or(*starts.end(), |later| later.first);
    let short = cache.segments_starting(timeline, SegmentKind::Live, from..=to)?;

    let mut reached = None::<TimedRevision>;
    for (segment, header) in pack.into_iter().chain(last_started_segment(cache, short, time)?) {
        let mut candidate = revision_in_segment(cache, segment, header, time)?;
        if reached.is_none_or(|reached| reached.0 < candidate.0)
            && may_be_outranked(cache, segment, packs, candidate.0)?
            && is_contradicted(cache, (segment, header), candidate.0)?
        {
            candidate = (Revision(header.first.0.saturating_sub(1)), None);
        }
        reached = reached.filter(|reached| reached.0 >= candidate.0).or(Some(candidate));
    }
    Ok(reached)
}

/// Returns `false` if the listing `packs` shows that only `segment` can provide `revision`.
fn may_be_outranked(
    cache: &ClusterBackupCache,
    segment: &ListedSegment,
    packs: &[ListedSegment],
    revision: Revision,
) -> Result<bool, UncachedObjects> {
    if segment.kind == SegmentKind::Pack {
        return Ok(!cache.is_merged(segment)?);
    }
    let Some(pack) = packs.iter().rfind(|pack| pack.first <= revision) else { return Ok(false) };
    Ok(cache.segment_header(pack)?.as_ref().is_ok_and(|header| header.last >= revision))
}

/// Returns the snapshot from `time`, or the last earlier one with a revision after `after`, with
/// the change that follows it, if the archive shows that this change came after `time`.
pub(super) fn find_snapshot_at_time(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    time: DateTime<Utc>,
    after: Option<Revision>,
) -> CacheQueryResult<Option<(SnapshotId, Option<NextChange>)>> {
    if time < timeline.base_snapshot.time() {
        return Ok(None);
    }
    let Some(end) = find_timeline_end(cache, timeline.id)? else { return Ok(None) };
    let last = end.header.last.min(timeline.last_valid_revision);
    let mut snapshots = Candidates::new(timeline, &cache.snapshots()?.ids, last).in_window;
    snapshots.retain(|id| id.time() == time || id.time() < time && Some(id.revision()) > after);

    // Several snapshots can share one second.
    let second = snapshots.iter().map(SnapshotId::time).max();
    snapshots.retain(|id| Some(id.time()) == second);
    for id in snapshots.into_iter().take(MAX_MANIFEST_READS) {
        let next = Revision(id.revision().0.saturating_add(1));
        let next = match revision_receive_time(cache, timeline.id, next)? {
            RevisionReceiveTime::Known(change, _) if change.at > time => Some(change),
            RevisionReceiveTime::Missing if time == id.time() => None,
            // A clock that was behind has dated all changes before the snapshot that they follow.
            _ if time == id.time() && time > end.until => None,
            RevisionReceiveTime::Missing
                if is_confirmed(cache, timeline.id, id.revision(), time)? =>
            {
                None
            }
            _ => continue,
        };
        let base = find_base_snapshot(cache, timeline, id.revision())?;
        if let Some((base, _)) = base.filter(|(base, _)| base.revision() == id.revision()) {
            return Ok(Some((base, next)));
        }
    }
    Ok(None)
}

/// Returns the earliest authentication state in the headers of the segments with `revision`.
pub(super) fn accounts_at_change(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
    revision: Revision,
) -> Result<Option<AccountsState>, UncachedObjects> {
    let segments = segments_containing_revision(cache, timeline, revision)?;
    let headers = segments.into_iter().flat_map(|(_, header)| header);
    let states = headers.filter_map(|header| header.changed_accounts.or(header.accounts));
    Ok(states.min_by_key(|state| (state.revision, state.enabled)))
}

/// Returns `true` if an agent confirmed that no change followed `revision` until `time`.
fn is_confirmed(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
    revision: Revision,
    time: DateTime<Utc>,
) -> Result<bool, UncachedObjects> {
    let segments = segments_containing_revision(cache, timeline, revision)?;
    let end = TimelineEnd::among(segments.iter().filter_map(|(_, header)| header.as_ref().ok()));
    Ok(end.is_some_and(|end| end.header.last == revision && time <= end.until))
}

/// Returns the first revision of the last segment that started before `time`, or 0 if none did.
pub(in crate::archive) fn start_of_period(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
    time: DateTime<Utc>,
) -> Result<Revision, UncachedObjects> {
    let likely = cache.revisions_around_time(timeline, time)?;
    for starts in [likely, ALL_REVISIONS] {
        for kind in SEGMENT_KIND_SEARCH_ORDER {
            let listed = cache.segments_starting(timeline, kind, starts.clone())?;
            // Changes that share the first millisecond of the period can be in two segments.
            let before = time.checked_sub_signed(TimeDelta::milliseconds(1)).unwrap_or(time);
            if let Some((segment, _)) = last_started_segment(cache, listed, before)? {
                return Ok(segment.first);
            }
        }
    }
    Ok(Revision(0))
}

/// Checks that the cluster was still at revision `last` at `time`, which is after the end of the
/// archive. Only a later snapshot with the same revision can confirm this.
pub(super) fn ensure_no_changes_until(
    cache: &ClusterBackupCache,
    timeline: &Timeline,
    (last, until): (Revision, Option<DateTime<Utc>>),
    time: DateTime<Utc>,
) -> CacheQueryResult<()> {
    let snapshots = cache.snapshots()?.ids.iter();
    let in_timeline = snapshots
        .filter(|id| timeline.is_in_window(id) || timeline.continuation_snapshot == Some(**id));
    let later = in_timeline.filter(|id| id.revision() == last && id.time() >= time);
    for id in later.take(MAX_MANIFEST_READS) {
        if cache.state(id)?.is_some_and(|it| it.cluster_id == Some(timeline.id.cluster_id))
            && timeline.place_by_records(cache, id, last)?.has_same_data() != Some(false)
        {
            return Ok(());
        }
    }

    let why = match until {
        _ if time > cache.now => {
            let now = cache.now.format("%Y-%m-%d %H:%M:%S UTC");
            format!("that time is in the future; the current time is {now}")
        }
        Some(until) => format!("the change archive ends at {} UTC", format_point_time(until)),
        None => "no changes have been archived".to_owned(),
    };
    let wanted = format!("{} ({why})", PointName::At(time));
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
) -> Result<Option<(&'a ListedSegment, &'a SegmentHeader)>, UncachedObjects> {
    let mut segments: Vec<_> = listed.iter().collect();
    let mut low = 0;
    let mut best = None;

    // A segment that was stored before `time` was also received before it. The storage backend's
    // clock shows this even if a writer's clock was ahead for some earlier segments.
    let last_stored = segments.iter().rposition(|segment| segment.modified <= time);
    // Unless uploads were delayed, the answer is that segment or one of the next.
    let likely = segments.iter().skip(last_stored.unwrap_or(usize::MAX)).take(LIKELY_SEGMENTS);
    UncachedObjects::collect_all(likely.map(|segment| cache.segment_header(segment)))?;
    let mut likely_end = 0;
    if let Some((index, segment)) =
        last_stored.and_then(|index| Some((index, *segments.get(index)?)))
        && let Ok(header) = cache.segment_header(segment)?
        && header.from <= time
    {
        (low, likely_end) = (index + 1, index + LIKELY_SEGMENTS);
        best = Some((segment, header));
    }

    for _ in 0..MAX_CLOCK_SKEWED_SEGMENTS {
        let mut high = segments.len();
        while low < high {
            let middle = if low < likely_end { low } else { low + (high - low) / 2 };
            let Some(segment) = segments.get(middle).copied() else { break };
            match cache.segment_header(segment)? {
                Err(_) => {
                    segments.remove(middle);
                    high -= 1;
                }
                Ok(header) if header.from <= time => {
                    (low, best) = (middle + 1, Some((segment, header)));
                }
                Ok(_) => high = middle,
            }
        }

        // If the next two segments start before `time`, the clock was wrong for the one at `low`.
        for segment in segments.iter().skip(low + 1).take(2) {
            if !cache.segment_header(segment)?.as_ref().is_ok_and(|header| header.from <= time) {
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
    header: &SegmentHeader,
    time: DateTime<Utc>,
) -> CacheQueryResult<TimedRevision> {
    let segment_end = (header.last, Some(header.to));
    if time >= header.to {
        return Ok(segment_end);
    }

    let times = match cache.receive_times(segment)? {
        Ok(times) => times,
        // Without a decryption key nothing can be restored, and a hold can cover the whole segment.
        Err(error) if is_missing_decryption_key(error) => return Ok(segment_end),
        // Return a lower bound, because another segment may give a more precise result.
        Err(error) if is_corruption(error) => return Ok((header.first, Some(header.from))),
        Err(error) => return Err(error.clone().into()),
    };
    let revision = times.last_revision_at(time).map_or(header.last, |last| last.max(header.first));
    Ok((revision, times.received_at(revision)))
}

/// Returns the time at which `revision` was received. If two segments contain the revision, prefers
/// a time that is not marked as late.
///
/// # Errors
/// Returns the error of a corrupt segment if no other segment contains the revision.
fn revision_receive_time(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
    revision: Revision,
) -> CacheQueryResult<RevisionReceiveTime<'_>> {
    let mut received = None::<(NextChange, _)>;
    let mut corruption = None;
    for (segment, header) in segments_containing_revision(cache, timeline, revision)? {
        match cache.receive_times(&segment)? {
            Err(error) if is_missing_decryption_key(error) => {
                return Ok(RevisionReceiveTime::Undecryptable);
            }
            Err(error) if is_corruption(error) || is_unavailable(error) => {
                corruption = Some(error.clone());
            }
            Err(error) => return Err(error.clone().into()),
            Ok(times) => {
                if received.as_ref().is_none_or(|(change, _)| change.late)
                    && let Some((change, header)) =
                        times.change_at_revision(revision).zip(header.as_ref().ok())
                    && !is_contradicted(cache, (&segment, header), revision)?
                {
                    received = Some((change, (segment, header)));
                }
            }
        }
    }

    match (received, corruption) {
        (Some((change, segment)), _) => Ok(RevisionReceiveTime::Known(change, segment)),
        (None, Some(error)) => Err(error.into()),
        (None, None) => Ok(RevisionReceiveTime::Missing),
    }
}
