//! How far a history reaches, and which revision was there at a time.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, ListedSegment};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{SegmentHead, SegmentKind};

use super::Decided;
use super::base_snapshots::has_common_rows;
use super::recovery_point::{MomentName, NextChange};
use super::timelines::History;
use crate::Error;
use crate::setup::trust::known::{KnownCluster, Times, Unread, is_damage};

/// Snapshots that are asked whether nothing had changed.
const MOST_ASKED: usize = 16;

/// Segments that are passed over because a clock was ahead when they were written.
const MOST_WRONG: usize = 8;

/// Packs first: they hold more.
const KINDS: [SegmentKind; 2] = [SegmentKind::Pack, SegmentKind::Live];

/// When the change of a revision was received.
enum Change {
    Known(NextChange),
    /// No key opens the segment that has it.
    Unknown,
    /// No segment has it.
    Missing,
}

/// A revision, and when it was received, where that is known.
pub(super) type Reached = (Revision, Option<DateTime<Utc>>);

/// The head of the segment that reaches farthest. One that is damaged hides nothing but itself;
/// whoever wants the newest moment is told.
pub(super) fn newest_head<'a>(
    known: &'a KnownCluster,
    listed: &[ListedSegment],
    name: MomentName,
) -> Decided<Option<&'a SegmentHead>> {
    let (mut damaged, mut newest) = (None::<Revision>, None::<&SegmentHead>);
    let last_of = |kind| -> Result<_, Unread> {
        let mut damaged = None::<Revision>;
        for one in listed.iter().rev().filter(|one| one.kind == kind) {
            match known.head(one)? {
                Ok(head) => return Ok((damaged, Some(head))),
                Err(_) => damaged = damaged.max(Some(one.first)),
            }
        }
        Ok((damaged, None))
    };
    for (unreadable, head) in Unread::all(KINDS.map(last_of))? {
        damaged = damaged.max(unreadable);
        // Short segments may be left beside their pack, also the older ones alone.
        let farther = |head: &&SegmentHead| newest.is_none_or(|newest| head.last > newest.last);
        newest = head.filter(farther).or(newest);
    }
    let last = newest.map(|head| head.last);
    if name == MomentName::Now && damaged > last {
        let wanted = "`now` (the latest archived changes are corrupt)".to_owned();
        return Err(Error::NotCovered { wanted, before: last, after: None }.into());
    }
    Ok(newest)
}

/// Up to when nothing is missing. A pack is written after the short segments in it, and may know
/// more.
pub(super) fn until(
    known: &KnownCluster,
    listed: &[ListedSegment],
    newest: &SegmentHead,
) -> Result<DateTime<Utc>, Unread> {
    let until = newest.until.map_or(newest.to, |until| until.max(newest.to));
    let Some(pack) = listed.iter().rfind(|one| one.kind == SegmentKind::Pack) else {
        return Ok(until);
    };
    let pack = known.head(pack)?.as_ref().ok().filter(|pack| pack.last == newest.last);
    Ok(pack.and_then(|pack| pack.until).map_or(until, |more| more.max(until)))
}

/// The last revision at or before a time, and the change after it, of a history that ends with a
/// revision. Short segments may be left beside a pack, and one of both may have been received late:
/// what says the most counts.
pub(super) fn revision_at(
    known: &KnownCluster,
    history: &History,
    time: DateTime<Utc>,
    last: Revision,
) -> Decided<(Reached, Option<NextChange>)> {
    let listed = known.segments(history.id)?;
    // Between the snapshot and the first change after it, where there is no other.
    let mut reached: Reached = (history.base.revision(), None);
    for kind in KINDS {
        if let Some((one, head)) = last_begun(known, listed, kind, time)? {
            let found = reached_in(known, one, head, time)?;
            reached = if found.0 > reached.0 { found } else { reached };
        }
    }
    // Times are noted for some changes at once, and the last one may be among them.
    if reached.0 == last {
        return Ok((reached, None));
    }
    let next = Revision(reached.0.0 + 1);
    match change_of(known, listed, next)? {
        Change::Unknown => Ok((reached, None)),
        Change::Known(change) if change.late || change.at > time => Ok((reached, Some(change))),
        // What came next is missing, and may have been there at that time.
        Change::Known(_) | Change::Missing => {
            let (wanted, later) = (MomentName::At(time).to_string(), listed.iter());
            let after = later.map(|one| one.first).filter(|first| *first > next).min();
            let before = reached.1.map(|_| reached.0);
            Err(Error::NotCovered { wanted, before, after }.into())
        }
    }
}

/// Nothing is archived after the last change, and so a time after it may have had others. A later
/// snapshot of the same revision shows that it had none.
pub(super) fn unchanged(
    known: &KnownCluster,
    history: &History,
    (last, until): (Revision, Option<DateTime<Utc>>),
    time: DateTime<Utc>,
) -> Decided<()> {
    let window = history.window();
    let snapshots = known.snapshots()?.ids.iter();
    let own = snapshots.filter(|id| window.holds(id) || history.continued_by == Some(**id));
    let later = own.filter(|id| id.revision() == last && id.time() >= time);
    for id in later.take(MOST_ASKED) {
        let Ok(loaded) = known.manifest(id)? else { continue };
        if loaded.manifest.cluster_id == Some(history.id.cluster_id)
            && has_common_rows(known, history, loaded, last)? != Some(false)
        {
            return Ok(());
        }
    }
    let shown = |time: DateTime<Utc>| time.format("%Y-%m-%d %H:%M:%S UTC").to_string();
    let why = match until {
        _ if time > known.now => {
            format!("that time is in the future; the current time is {}", shown(known.now))
        }
        Some(until) => format!("the change archive ends at {}", shown(until)),
        None => "no changes have been archived".to_owned(),
    };
    let wanted = format!("{} ({why})", MomentName::At(time));
    let after = history.ended.map(|ended| ended.revision());
    Err(Error::NotCovered { wanted, before: Some(last), after }.into())
}

/// The times of a segment; `None` where it cannot be read.
pub(super) fn times<'a>(
    known: &'a KnownCluster,
    one: &ListedSegment,
) -> Decided<Option<&'a Times>> {
    match known.times(one)? {
        Ok(times) => Ok(Some(times)),
        // That it is damaged is told when the moment is built.
        Err(error) if is_closed(error) || is_damage(error) => Ok(None),
        Err(error) => Err(error.clone().into()),
    }
}

const fn is_closed(error: &RepositoryError) -> bool {
    matches!(error, RepositoryError::NoIdentity { .. })
}

/// The last segment of a kind that begins at or before a time, found by halves: each look costs one
/// small request.
fn last_begun<'a>(
    known: &'a KnownCluster,
    listed: &'a [ListedSegment],
    kind: SegmentKind,
    time: DateTime<Utc>,
) -> Result<Option<(&'a ListedSegment, &'a SegmentHead)>, Unread> {
    let mut all: Vec<_> = listed.iter().filter(|one| one.kind == kind).collect();
    let (mut low, mut last) = (0, None);
    // What was stored before that time was received before it. The store's clock shows that also
    // where a writer's clock was ahead for a while before.
    let stored = all.iter().rposition(|one| one.modified <= time);
    if let Some((at, one)) = stored.and_then(|at| Some((at, *all.get(at)?)))
        && let Ok(head) = known.head(one)?
        && head.from <= time
    {
        (low, last) = (at + 1, Some((one, head)));
    }
    for _ in 0..MOST_WRONG {
        let mut high = all.len();
        while low < high {
            let middle = low + (high - low) / 2;
            let Some(one) = all.get(middle).copied() else { break };
            match known.head(one)? {
                Err(_) => {
                    all.remove(middle);
                    high -= 1;
                }
                Ok(head) if head.from <= time => (low, last) = (middle + 1, Some((one, head))),
                Ok(_) => high = middle,
            }
        }
        // Where two go on before that time, the clock was wrong when this one was written.
        for one in all.iter().skip(low + 1).take(2) {
            if !known.head(one)?.as_ref().is_ok_and(|head| head.from <= time) {
                return Ok(last);
            }
        }
        if low + 2 >= all.len() {
            break;
        }
        low += 1;
    }
    Ok(last)
}

fn reached_in(
    known: &KnownCluster,
    one: &ListedSegment,
    head: &SegmentHead,
    time: DateTime<Utc>,
) -> Decided<Reached> {
    let whole = (head.last, Some(head.to));
    if time >= head.to {
        return Ok(whole);
    }
    let times = match known.times(one)? {
        Ok(times) => times,
        // Without a key, nothing can be restored, and to hold the whole segment is enough.
        Err(error) if is_closed(error) => return Ok(whole),
        // Another one may say more.
        Err(error) if is_damage(error) => return Ok((head.first, Some(head.from))),
        Err(error) => return Err(error.clone().into()),
    };
    let revision = times.until(time).map_or(head.last, |last| last.max(head.first));
    Ok((revision, times.at(revision)))
}

/// When the change of a revision was received. Of two segments that have it, one may have been
/// late.
///
/// # Errors
/// That of a damaged segment, where no other has the revision.
fn change_of(
    known: &KnownCluster,
    listed: &[ListedSegment],
    revision: Revision,
) -> Decided<Change> {
    let (mut found, mut damaged) = (None::<NextChange>, None);
    for one in holding(known, listed, revision)? {
        match known.times(one)? {
            Err(error) if is_closed(error) => return Ok(Change::Unknown),
            Err(error) if is_damage(error) => damaged = Some(error.clone()),
            Err(error) => return Err(error.clone().into()),
            Ok(times) => found = found.filter(|found| !found.late).or(times.change(revision)),
        }
    }
    match (found, damaged) {
        (Some(change), _) => Ok(Change::Known(change)),
        (None, Some(error)) => Err(error.into()),
        (None, None) => Ok(Change::Missing),
    }
}

/// Segments that hold a revision: a pack, a short one, or both.
fn holding<'a>(
    known: &KnownCluster,
    listed: &'a [ListedSegment],
    revision: Revision,
) -> Result<Vec<&'a ListedSegment>, Unread> {
    let begun = |kind| listed.iter().rfind(|one| one.kind == kind && one.first <= revision);
    let begun: Vec<_> = KINDS.into_iter().filter_map(begun).collect();
    let heads = Unread::all(begun.iter().map(|one| known.head(one)))?;
    let holds = heads.into_iter().map(|head| head.as_ref().is_ok_and(|head| head.last >= revision));
    Ok(begun.into_iter().zip(holds).filter_map(|(one, holds)| holds.then_some(one)).collect())
}
