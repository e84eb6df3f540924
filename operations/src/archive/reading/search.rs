//! Finds a moment, as a decision over what is known of a cluster: no function here reads anything.
//!
//! # The model
//!
//! A **history** is one line of revisions: a revision means one thing only in it. It begins with a
//! snapshot, and **segments** hold what has changed since. Another one begins where the cluster was
//! restored or set back, where changes are missing, or where agents of another cluster write. They
//! are in the order of time ([`super::timelines`]). A moment is found in four steps:
//!
//! 1. *Which history?* The newest one that had begun by then. Where it does not have the moment, an
//!    older one may: a time means one state of a cluster, and a revision can mean two. Then nothing
//!    is guessed, and the error says how to name the other one.
//! 2. *Which revision?* Of a time, the last one that was received by then ([`super::revision_times`]). What
//!    comes after the last change is known only up to the time at which an agent saw that nothing
//!    was missing, or where a later snapshot has the same revision.
//! 3. *From which snapshot?* The newest one at or before it that has the rows of the history
//!    ([`super::base_snapshots`]); or a later one that still has the revision, where changes are missing.
//! 4. *By which segments?* Those that lead there without a gap ([`super::coverage`]).
//!
//! Then it is asked whether the answer is an older state than was meant: whether the cluster was
//! set back, saves without an archive, or has lost changes that this machine had seen
//! ([`super::staleness`]).
//!
//! What is damaged hides nothing but itself, and a clock that is wrong moves no revision.

use etcdr_repository::{ListedSegment, SnapshotName};
use etcdr_schemas::stream::{HistoryId, SegmentHead};
use etcdr_schemas::{ClusterId, Revision, SnapshotId};

use super::Decided;
use super::Undecided;
use super::base_snapshots::{base, has_common_rows, is_apart, later_snapshot, of_member, saved_by};
use super::recovery_point::{FoundMoment, MomentName};
use super::revision_times::{newest_head, revision_at, times, unchanged, until};
use super::settled;
use super::timelines::History;
use super::{coverage, staleness};
use crate::Error;
use crate::setup::trust::known::{KnownCluster, Unread, is_unusable};
use crate::setup::trust::memory::changes::SeenArchive;

/// Earlier histories that are searched for a later revision than the newest history has.
const MAX_OVERLAPPING: usize = 4;

/// Finds a moment of the newest history that can have it; `None` where nothing is archived. What
/// this machine has `seen` tells whether changes are gone that led there.
pub(super) fn find(
    known: &KnownCluster,
    seen: Option<&SeenArchive>,
    name: MomentName,
    cluster_id: Option<ClusterId>,
) -> Decided<Option<FoundMoment>> {
    let found = settled(find_there(known, name, cluster_id))?;
    match seen {
        Some(seen) => staleness::unless_gone(known, seen, (name, cluster_id), found),
        None => Ok(found?),
    }
}

/// The same, by what is there.
fn find_there(
    known: &KnownCluster,
    name: MomentName,
    cluster_id: Option<ClusterId>,
) -> Decided<Option<FoundMoment>> {
    let histories = History::all(known, cluster_id)?;
    let reaches = |one: &&History| match name {
        MomentName::Now => true,
        MomentName::Revision(revision) => one.base.revision() <= revision,
        MomentName::At(time) => one.base.time() <= time,
    };
    let Some(own) = histories.iter().rfind(reaches).or(histories.first()) else { return Ok(None) };
    let found = settled(find_in(known, own, name))?;
    if name == MomentName::Now {
        return newest_of_all(known, &histories, cluster_id, found);
    }
    let (found, missing) = match found {
        Err(Error::NotCovered { wanted, before, after }) => match name {
            MomentName::Revision(revision) => {
                let later = later_snapshot(known, own, revision)?;
                let after = later.map(|(_, first)| first).or(after);
                let exact = later.filter(|(_, first)| *first == revision);
                let found = exact.map(|(id, _)| FoundMoment {
                    revision,
                    ..FoundMoment::of_snapshot(own.id, id, name)
                });
                (found, Error::NotCovered { wanted, before, after })
            }
            _ => (None, Error::NotCovered { wanted, before, after }),
        },
        found => return is_of_now(known, &histories, found?).map(Some),
    };
    if let Some(found) = found {
        return is_of_now(known, &histories, found).map(Some);
    }
    if let MomentName::Revision(revision) = name
        && let Some(found) = exact_snapshot(known, &histories, revision)?
    {
        return Ok(Some(found));
    }
    match in_earlier_history(known, &histories, own.id, name)? {
        Some(found) => Ok(Some(found)),
        None => Err(missing.into()),
    }
}

/// Finds a moment of a history by its id.
pub(super) fn find_of(
    known: &KnownCluster,
    history: HistoryId,
    name: MomentName,
) -> Decided<FoundMoment> {
    let histories = History::all(known, Some(history.cluster_id))?;
    match histories.iter().find(|one| one.id == history) {
        Some(one) => find_in(known, one, name),
        None => {
            let wanted = name.to_string();
            Err(Error::NotCovered { wanted, before: None, after: None }.into())
        }
    }
}

/// Finds a moment of one history.
fn find_in(known: &KnownCluster, history: &History, name: MomentName) -> Decided<FoundMoment> {
    let begun = history.base;
    let not_covered = |before, after| -> Undecided {
        Error::NotCovered { wanted: name.to_string(), before, after }.into()
    };
    if matches!(name, MomentName::Revision(revision) if revision < begun.revision())
        || matches!(name, MomentName::At(time) if time < begun.time())
    {
        return Err(not_covered(None, Some(begun.revision())));
    }
    let listed = known.segments(history.id)?;
    // Nothing may have changed since the snapshot that it begins with.
    let head = newest_head(known, listed, name)?;
    let last = head.map_or(begun.revision(), |head| head.last);
    let to = head.map(|head| head.to);
    let (mut next, mut newest) = (None, None);
    let (revision, at) = match name {
        MomentName::Now => {
            newest = base(known, history, Revision(i64::MAX))?;
            match newest {
                // The archive has ended, and snapshots go on.
                Some(saved) if saved.revision() > last => {
                    return Ok(FoundMoment::of_snapshot(history.id, saved, name));
                }
                _ => (last, to),
            }
        }
        MomentName::Revision(revision) => (revision, None),
        MomentName::At(time) => {
            let until = head.map(|head| until(known, listed, head)).transpose()?;
            if until.is_none_or(|until| time > until) {
                unchanged(known, history, (last, until), time)?;
                (last, to)
            } else if to.is_some_and(|to| time >= to) {
                (last, to)
            } else {
                let (reached, change) = revision_at(known, history, time, last)?;
                next = change;
                reached
            }
        }
    };
    let until = last.min(history.agreed_until);
    if revision > until {
        let after = history.ended.map(|ended| ended.revision());
        return Err(not_covered(Some(until), after));
    }
    let base = match newest {
        Some(newest) => Some(newest),
        None => base(known, history, revision)?,
    };
    let Some(base) = base else {
        // What the history began with is gone, and with it the moments up to the next snapshot.
        let (snapshots, window) = (known.snapshots()?.ids.iter(), history.window());
        let later = snapshots.filter(|id| window.holds(id) && id.revision() > revision);
        return Err(not_covered(None, later.map(SnapshotId::revision).min()));
    };
    let segments = segments_between(known, listed, base.revision(), revision)?;
    let segments = segments.map_err(|reached| not_covered(Some(reached), None))?;
    let at = match (at, segments.last()) {
        (None, Some((last, _))) => times(known, last)?.and_then(|times| times.at(revision)),
        _ => at,
    };
    let found = FoundMoment::of_snapshot(history.id, base, name);
    Ok(FoundMoment { revision, at, next, newest: last, segments, ..found })
}

/// The segments that lead from a snapshot to a revision, or the last revision that is reached.
type Way = Result<Vec<(ListedSegment, SegmentHead)>, Revision>;

fn segments_between(
    known: &KnownCluster,
    listed: &[ListedSegment],
    base: Revision,
    to: Revision,
) -> Result<Way, Unread> {
    let between = listed.get(coverage::between(listed, base, to)).unwrap_or_default().iter();
    let between: Vec<_> =
        between.filter(|one| !known.damaged_segments.contains(one.key())).collect();
    let heads = Unread::all(between.iter().map(|one| known.head(one)))?;
    // Of a damaged one, another one may hold the same changes.
    let sound =
        between.into_iter().zip(heads).filter_map(|(one, head)| Some((one, head.as_ref().ok()?)));
    let sound: Vec<_> = sound.collect();
    let held: Vec<_> = sound.iter().map(|(_, head)| (head.first, head.last)).collect();
    let way = coverage::way(&held, base, to);
    let way = way.map(|way| way.into_iter().filter_map(|at: usize| sound.get(at)));
    Ok(way.map(|way| way.map(|(one, head)| ((*one).clone(), (*head).clone())).collect()))
}

/// The newest moment, unless nobody archives the changes of the cluster that is saved now.
fn newest_of_all(
    known: &KnownCluster,
    histories: &[History],
    cluster_id: Option<ClusterId>,
    found: Result<FoundMoment, Error>,
) -> Decided<Option<FoundMoment>> {
    let latest = cluster_id.map_or_else(SnapshotName::latest, SnapshotName::latest_of);
    let latest = match known.resolve(&latest)? {
        Ok(latest) => Some(*latest),
        Err(error) if is_unusable(error) => None,
        Err(error) => return Err(error.clone().into()),
    };
    // The cluster whose snapshot is the newest is the one that is saved now.
    if cluster_id.is_none()
        && let (Some(latest), Some(newest)) = (&latest, histories.last())
        && let Ok(latest) = known.manifest(latest)?
        && let Some(own) = saved_by(&latest.manifest)
        && own != newest.id.cluster_id
        && histories.iter().any(|one| one.id.cluster_id == own)
    {
        return find_there(known, MomentName::Now, Some(own));
    }
    let used = |id: &SnapshotId| found.as_ref().is_ok_and(|found| found.base == *id);
    if let Some(latest) = latest.filter(|latest| !used(latest))
        && is_apart(known, &latest, histories)?
    {
        return Ok(None);
    }
    let found = farthest(known, histories, found?)?;
    let set_back = staleness::set_back(known, histories, &found)?;
    Ok(Some(FoundMoment { set_back, ..found }))
}

/// The newest moment of the newest history, or that of an earlier history that reaches farther.
fn farthest(
    known: &KnownCluster,
    histories: &[History],
    mut found: FoundMoment,
) -> Decided<FoundMoment> {
    let earlier = histories.iter().rev().skip(1);
    for history in earlier.take_while(|one| one.continued_by.is_some()).take(MAX_OVERLAPPING) {
        let last = staleness::last_change(known, history.id)?;
        if last.is_some_and(|last| last.revision > found.revision)
            && overlaps_next(known, history)?
            && let Ok(farther) = settled(find_in(known, history, MomentName::Now))?
        {
            found = farther;
        }
    }
    Ok(found)
}

/// Returns whether an agent kept archiving the same cluster into a history after the next one had
/// begun. Those changes may be the only copy. Changes that were received earlier can be from before
/// an undetected rollback.
fn overlaps_next(known: &KnownCluster, history: &History) -> Decided<bool> {
    let Some(next) = history.continued_by.filter(|_| history.replaced.is_none()) else {
        return Ok(false);
    };
    let last = staleness::last_change(known, history.id)?;
    if !last.is_some_and(|last| last.revision > next.revision() && last.at >= next.time()) {
        return Ok(false);
    }

    let Some(snapshot) = of_member(known, history, &next)? else { return Ok(false) };
    Ok(has_common_rows(known, history, snapshot, next.revision())? != Some(false))
}

/// The newest snapshot of exactly this revision, which no history may have: that of a cluster that
/// had just been restored.
fn exact_snapshot(
    known: &KnownCluster,
    histories: &[History],
    revision: Revision,
) -> Result<Option<FoundMoment>, Unread> {
    let Some(newest) = histories.last() else { return Ok(None) };
    // An older one of a higher revision is of the state before it was set back.
    let own =
        |id: &SnapshotId| id.time() >= newest.base.time() || revision <= newest.base.revision();
    let same = known.snapshots()?.ids.iter().filter(|id| id.revision() == revision && own(id));
    let Some(id) = same.max_by_key(|id| id.time()) else { return Ok(None) };
    let name = MomentName::Revision(revision);
    let ours = of_member(known, newest, id)?.is_some();
    Ok(ours.then(|| FoundMoment::of_snapshot(newest.id, *id, name)))
}

/// Fails where a revision was found in the state before the cluster was set back, and the state
/// after it has had the same revision, with other rows.
fn is_of_now(
    known: &KnownCluster,
    histories: &[History],
    found: FoundMoment,
) -> Decided<FoundMoment> {
    let MomentName::Revision(revision) = found.name else { return Ok(found) };
    let Some(own) = histories.iter().find(|one| one.id == found.history) else { return Ok(found) };
    let next = histories.iter().find(|next| own.replaced == Some(next.base.time()));
    let next = next.filter(|next| next.id.cluster_id == own.id.cluster_id);
    let Some(next) = next else { return Ok(found) };
    let Some(begun) = of_member(known, next, &next.base)? else { return Ok(found) };
    match has_common_rows(known, own, begun, revision)? {
        Some(false) => {
            let at = found.at.unwrap_or(found.base.time());
            Err(Error::SetBack { wanted: found.name, at }.into())
        }
        _ => Ok(found),
    }
}

/// Looks for a moment in the other histories. A time means one state of this cluster, also where it
/// was set back in that second.
///
/// # Errors
/// Where one has the revision, and another one may be meant: that of an etcd cluster that was saved
/// under the same name before, or of this one before it was set back.
fn in_earlier_history(
    known: &KnownCluster,
    histories: &[History],
    own: HistoryId,
    wanted: MomentName,
) -> Decided<Option<FoundMoment>> {
    for history in histories.iter().rev().filter(|one| one.id != own) {
        let Ok(found) = settled(find_in(known, history, wanted))? else { continue };
        let cluster_id = history.id.cluster_id;
        if cluster_id != own.cluster_id {
            return Err(Error::OtherCluster { wanted, cluster_id }.into());
        }
        if matches!(wanted, MomentName::At(_)) || overlaps_next(known, history)? {
            return Ok(Some(found));
        }
        let at = found.at.unwrap_or(found.base.time());
        return Err(Error::SetBack { wanted, at }.into());
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use chrono::{DateTime, TimeDelta};
    use etcdr_repository::Listing;
    use etcdr_schemas::ClusterName;
    use etcdr_schemas::stream::{HistoryAfter, HistoryRecord, STREAM_FORMAT};

    use super::*;
    use crate::setup::trust::known::{Content, Object};

    fn snapshot(hour: i64) -> SnapshotId {
        SnapshotId::new(DateTime::UNIX_EPOCH + TimeDelta::hours(hour), Revision(hour * 10), 1)
    }

    /// What three histories hold in which nothing has changed, as a store would give it.
    fn read(object: &Object) -> Content {
        let id = |cluster, number| HistoryId { cluster_id: ClusterId(cluster), number };
        let all = vec![id(7, 0), id(7, 1), id(8, 0)];
        match object {
            Object::Histories => Content::Histories(all),
            Object::Snapshots => {
                let ids = vec![snapshot(3), snapshot(2), snapshot(1)];
                Content::Snapshots(Arc::new(Listing { ids, ..Listing::default() }))
            }
            Object::Segments(id) => Content::Segments(*id, Vec::new()),
            Object::Record(id) => {
                let at = all.iter().position(|one| one == id).unwrap();
                let base = snapshot(i64::try_from(at).unwrap() + 1);
                let after = at.checked_sub(1).and_then(|before| all.get(before));
                let record = HistoryRecord {
                    format: STREAM_FORMAT,
                    cluster: ClusterName::default(),
                    history: *id,
                    begun_at: base.time(),
                    base,
                    after: after.map(|history| HistoryAfter {
                        history: *history,
                        why: String::new(),
                        apart: true,
                        agreed_until: None,
                    }),
                    by: String::new(),
                };
                Content::Record(*id, Ok((record, true)))
            }
            other => panic!("{other:?} was not to be read"),
        }
    }

    /// Decisions read nothing by themselves: each names all that it needs next, at once. A time
    /// before the first snapshot costs no manifest.
    #[test]
    fn a_decision_names_what_it_needs_and_no_more() {
        let now = DateTime::UNIX_EPOCH + TimeDelta::hours(9);
        let mut known = KnownCluster::new(ClusterName::default(), "a".to_owned(), now, false);
        let mut asked = Vec::new();
        let found = loop {
            match find(&known, None, MomentName::At(DateTime::UNIX_EPOCH), None) {
                Err(Undecided::Unread(unread)) => {
                    let objects = unread.into_objects();
                    asked.push(objects.len());
                    objects.iter().for_each(|object| known.add(read(object)));
                }
                found => break found,
            }
        };
        // The histories, and then the records of all of them.
        assert_eq!(asked, [1, 3]);
        let Err(Undecided::Failed(Error::NotCovered { before: None, after, .. })) = found else {
            panic!("{found:?}");
        };
        assert_eq!(after, Some(Revision(10)));
    }
}
