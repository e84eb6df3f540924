//! Holds of moments: the snapshot before one is kept, and the changes up to it. A snapshot has one
//! hold, which says of each who holds it what they hold.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, HoldState, Repository};
use etcdr_schemas::hold::{HeldMoments, Hold, Holder, StreamHold};
use etcdr_schemas::{ClusterName, Revision, SnapshotId};
use serde_json::Map;

use crate::archive::{Error, FoundMoment, MomentName};

/// Why a snapshot is held for the archive itself.
/// Earlier builds know the hold by this text.
const REASON: &str = "the stream goes on from it";
/// Longest reason that two holds are put together to, in bytes.
const LONGEST: usize = 1_000;

impl FoundMoment {
    /// What a hold of this moment keeps besides its snapshot. `None` where that has the moment.
    #[must_use]
    pub fn to_hold(&self) -> Option<HeldMoments> {
        let moments = HeldMoments { history: self.history, last: self.revision };
        (self.revision > self.base.revision()).then_some(moments)
    }
}

/// Holds a snapshot, with moments where `wanted` names some. Gives the hold that was written.
///
/// # Errors
/// When the store fails, or a prune is deleting what is to be held: it had begun before.
pub async fn hold(
    repository: &Repository,
    cluster: &ClusterName,
    wanted: Hold,
) -> Result<Hold, Error> {
    let beside = |before| match before {
        Some(HoldState::Holds(before)) => Some(together(before, wanted.clone())),
        _ => Some(wanted.clone()),
    };
    let (id, now) = (&wanted.snapshot, wanted.created_at);
    let hold = repository.change_hold(cluster, id, now, beside).await?;
    let hold = hold.unwrap_or_else(|| wanted.clone());
    let goes = |name: String| {
        let wanted = format!("{name} (a running prune is deleting it)");
        Err(Error::NotCovered { wanted, before: None, after: None })
    };
    if !repository.has_manifest(cluster, id).await? {
        return goes(id.to_string());
    }
    let Some(moments) = wanted.stream.and_then(|stream| stream.moments) else { return Ok(hold) };
    // The ledger says it before the changes go. What somebody else holds, too, stays.
    let others = holders(&hold).into_iter().filter(|one| one.by != wanted.by);
    let mut theirs = others.filter_map(|one| one.moments);
    let kept = theirs.any(|one| one.history == moments.history && one.last >= moments.last);
    let gone = repository.ledger(cluster).await?.changes_until(moments.history);
    if gone > Some(id.revision()) && !kept {
        goes(MomentName::Revision(moments.last).to_string())
    } else {
        Ok(hold)
    }
}

/// Holds a snapshot as another repository does, where that keeps more. Nothing is released.
///
/// # Errors
/// When the store fails.
pub(crate) async fn copy_hold(
    repository: &Repository,
    cluster: &ClusterName,
    held: Hold,
    now: DateTime<Utc>,
) -> Result<(), RepositoryError> {
    let beside = |here| match here {
        None | Some(HoldState::Expired(_)) => Some(held.clone()),
        Some(HoldState::Holds(here)) => {
            keeps_more(&held, &here).then(|| together(here, held.clone()))
        }
        Some(HoldState::Unreadable(_) | HoldState::Vanished | HoldState::Needed) => None,
    };
    repository.change_hold(cluster, &held.snapshot, now, beside).await.map(drop)
}

/// Whether it is the archive's own hold, and nobody's.
pub(crate) fn is_of_archive(hold: &Hold) -> bool {
    hold.of_archive.unwrap_or(hold.reason == REASON)
}

/// Whether a hold keeps what another one does not.
fn keeps_more(hold: &Hold, than: &Hold) -> bool {
    let last = |hold: &Hold| Some(hold.stream?.moments?.last);
    let longer = match (hold.expires_at, than.expires_at) {
        (None, Some(_)) => true,
        (Some(one), Some(other)) => one > other,
        (_, None) => false,
    };
    !is_of_archive(hold) && is_of_archive(than) || longer || last(hold) > last(than)
}

/// Somebody's hold of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// Who holds it.
    pub by: Option<String>,
    /// The last moment that it keeps; `None` for the snapshot alone.
    pub last: Option<Revision>,
}

/// Whose holds keep a snapshot. The archive's own is none of them.
///
/// # Errors
/// When the store fails.
pub async fn holds_of(
    repository: &Repository,
    cluster: &ClusterName,
    id: SnapshotId,
    now: DateTime<Utc>,
) -> Result<Vec<Held>, RepositoryError> {
    let state = repository.hold_of(cluster, &id, now).await?;
    Ok(state.into_iter().flat_map(|state| held(id, state, |_| true)).collect())
}

/// Whose holds keep a moment.
///
/// # Errors
/// When the store fails.
pub async fn holds_of_moment(
    repository: &Repository,
    cluster: &ClusterName,
    found: &FoundMoment,
    now: DateTime<Utc>,
) -> Result<Vec<Held>, RepositoryError> {
    let all = repository.holds(cluster, now).await?.into_iter();
    let keeping = |(id, state): (SnapshotId, HoldState)| {
        let keeps = move |one: &Holder| match one.moments {
            Some(HeldMoments { history, last }) => {
                let range = id.revision()..=last;
                history == found.history && range.contains(&found.revision)
            }
            None => id == found.base && id.revision() == found.revision,
        };
        held(id, state, keeps)
    };
    Ok(all.flat_map(keeping).collect())
}

fn held(id: SnapshotId, state: HoldState, keeps: impl Fn(&Holder) -> bool) -> Vec<Held> {
    let all = match state {
        HoldState::Holds(hold) if !is_of_archive(&hold) => holders(&hold),
        _ => Vec::new(),
    };
    let held = |one: Holder| Held {
        snapshot: id,
        by: one.by,
        last: one.moments.map(|moments| moments.last),
    };
    all.into_iter().filter(keeps).map(held).collect()
}

/// Ends one hold of a snapshot. What others hold stays, and so does what the archive needs. Gives
/// the hold of the others.
///
/// # Errors
/// When the store fails.
pub async fn release(
    repository: &Repository,
    cluster: &ClusterName,
    one: &Held,
    now: DateTime<Utc>,
) -> Result<Option<Hold>, RepositoryError> {
    let without = |state| {
        let Some(HoldState::Holds(hold)) = state else { return None };
        let mut others = holders(&hold);
        let last = |holder: &Holder| holder.moments.map(|moments| moments.last);
        others.retain(|other| other.by != one.by || last(other) != one.last);
        let needed = hold.stream.and_then(|stream| stream.needed_until);
        let needed = needed.filter(|until| *until > now);
        match of_all(others, &hold) {
            Some(hold) => Some(needed_until(hold, needed)),
            None => Some(match needed {
                Some(until) => of_archive(one.snapshot, None, now, until),
                // Not deleted: somebody may hold it in this moment.
                None => Hold { expires_at: Some(now), stream: None, ..hold },
            }),
        }
    };
    let left = repository.change_hold(cluster, &one.snapshot, now, without).await?;
    Ok(left.filter(|hold| !is_of_archive(hold) && hold.holds(now)))
}

/// The hold of the archive itself.
pub(super) fn of_archive(
    snapshot: SnapshotId,
    by: Option<&str>,
    now: DateTime<Utc>,
    until: DateTime<Utc>,
) -> Hold {
    Hold {
        snapshot,
        reason: REASON.to_owned(),
        by: by.map(str::to_owned),
        created_at: now,
        expires_at: Some(until),
        stream: None,
        holders: Vec::new(),
        of_archive: Some(true),
        extra: Map::new(),
    }
}

/// A hold beside another one. Whoever holds the same again, holds it as they say last.
fn together(before: Hold, wanted: Hold) -> Hold {
    if is_of_archive(&before) {
        return needed_until(wanted, before.expires_at);
    }
    let needed = before.stream.and_then(|stream| stream.needed_until);
    let (mut all, new) = (holders(&before), holders(&wanted));
    let what = |one: &Holder| (one.by.clone(), one.moments);
    all.retain(|old| new.iter().all(|new| what(new) != what(old)));
    all.extend(new);
    needed_until(of_all(all, &wanted).unwrap_or(wanted), needed)
}

fn holders(hold: &Hold) -> Vec<Holder> {
    if !hold.holders.is_empty() {
        return hold.holders.clone();
    }
    vec![Holder {
        reason: hold.reason.clone(),
        by: hold.by.clone(),
        created_at: hold.created_at,
        expires_at: hold.expires_at,
        moments: hold.stream.and_then(|stream| stream.moments),
    }]
}

/// The hold of all of them, in the place of another one. `None` where there is nobody.
fn of_all(all: Vec<Holder>, hold: &Hold) -> Option<Hold> {
    let several = all.len() > 1;
    let describe = |one: &Holder| match &one.by {
        Some(by) if several => format!("{by}: {}", one.reason),
        _ => one.reason.clone(),
    };
    let mut reasons: Vec<_> = all.iter().map(describe).collect();
    reasons.dedup();
    let mut reason = reasons.join("; ");
    if several && reason.len() > LONGEST {
        reason = format!("{} people or tools hold it", all.len());
    }
    let last = all.iter().max_by_key(|one| one.created_at)?;
    let (by, created_at) = (last.by.clone().filter(|_| !several), last.created_at);
    let ends: Option<Vec<_>> = all.iter().map(|one| one.expires_at).collect();
    let moments = all.iter().filter_map(|one| one.moments).max_by_key(|one| one.last);
    Some(Hold {
        reason,
        by,
        created_at,
        expires_at: ends.and_then(|ends| ends.into_iter().max()),
        stream: moments.map(|one| StreamHold { moments: Some(one), needed_until: None }),
        of_archive: Some(!several && is_of_archive(hold)),
        holders: if several { all } else { Vec::new() },
        ..hold.clone()
    })
}

/// A hold of somebody's, of a snapshot that the archive needs until then.
pub(super) fn needed_until(hold: Hold, until: Option<DateTime<Utc>>) -> Hold {
    let Some(until) = until else { return hold };
    let stream = hold.stream.unwrap_or_default();
    Hold {
        expires_at: hold.expires_at.map(|end| end.max(until)),
        stream: Some(StreamHold { needed_until: Some(until), ..stream }),
        ..hold
    }
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;
    use etcdr_schemas::ClusterId;
    use etcdr_schemas::stream::HistoryId;

    use super::*;

    fn at(hour: i64) -> DateTime<Utc> {
        DateTime::UNIX_EPOCH + TimeDelta::hours(hour)
    }

    fn held(reason: &str, last: Option<i64>, until: Option<i64>) -> Hold {
        let history = HistoryId { cluster_id: ClusterId(1), number: 0 };
        let moments = last.map(|last| HeldMoments { history, last: Revision(last) });
        Hold {
            reason: reason.to_owned(),
            expires_at: until.map(at),
            stream: moments.map(|one| StreamHold { moments: Some(one), needed_until: None }),
            of_archive: Some(reason == REASON),
            ..of_archive(SnapshotId::new(at(0), Revision(5), 1), None, at(1), at(2))
        }
    }

    #[test]
    fn a_later_hold_takes_nothing_from_an_earlier_one() {
        let describe = |before: Hold, wanted: Hold| {
            let hold = together(before, wanted);
            let stream = hold.stream.unwrap_or_default();
            let last = stream.moments.map(|moments| moments.last.0);
            (hold.reason, last, hold.expires_at, stream.needed_until)
        };
        let stream = held(REASON, None, Some(9));
        let a = |last, until| held("a", last, until);
        let cases = [
            (stream.clone(), a(None, None), ("a", None, None, Some(9))),
            (
                together(stream.clone(), a(None, None)),
                a(Some(7), None),
                ("a", Some(7), None, Some(9)),
            ),
            (stream, a(Some(7), Some(3)), ("a", Some(7), Some(9), Some(9))),
            (held("b", None, Some(9)), a(None, Some(3)), ("a", None, Some(3), None)),
            (held("b", Some(9), Some(9)), a(Some(7), Some(3)), ("b; a", Some(9), Some(9), None)),
            (held("b", Some(9), None), a(None, Some(3)), ("b; a", Some(9), None, None)),
        ];
        for (before, wanted, (reason, last, until, needed)) in cases {
            let expected = (reason.to_owned(), last, until.map(at), needed.map(at));
            assert_eq!(describe(before, wanted), expected);
        }
    }

    #[test]
    fn what_several_hold_is_kept_for_each_of_them() {
        let by =
            |by: &str, last, until| Hold { by: Some(by.to_owned()), ..held("why", last, until) };
        let both = together(by("anna", Some(7), Some(5)), by("bob", None, Some(9)));
        assert_eq!((both.reason.as_str(), both.expires_at), ("anna: why; bob: why", Some(at(9))));
        // Again by one of them: for ever, and then not.
        let again = together(both.clone(), by("bob", None, None));
        assert_eq!((again.holders.len(), again.expires_at), (2, None));
        assert_eq!(together(again, by("bob", None, Some(9))), both);
        let left = of_all(both.holders[..1].to_vec(), &both).unwrap();
        assert_eq!(left, by("anna", Some(7), Some(5)));
    }

    #[test]
    fn a_copied_hold_takes_nothing_and_adds_what_is_missing() {
        let stream = held(REASON, None, Some(9));
        let cases = [
            (held("a", None, None), &stream, true),
            (stream.clone(), &held("a", None, Some(9)), false),
            (held("a", None, None), &held("a", None, None), false),
            (held("a", None, Some(3)), &held("b", None, Some(9)), false),
            (held("a", None, Some(9)), &held("b", None, Some(3)), true),
            (held("a", None, None), &held("b", None, Some(3)), true),
            (held("a", Some(7), None), &held("b", None, None), true),
            (held("a", Some(7), None), &held("b", Some(9), None), false),
        ];
        for (hold, than, expected) in cases {
            assert_eq!(keeps_more(&hold, than), expected, "{hold:?} {than:?}");
        }
    }

    #[test]
    fn the_field_says_whose_hold_it_is_and_the_text_only_where_it_is_absent() {
        let now = DateTime::UNIX_EPOCH;
        let own = of_archive(SnapshotId::new(now, Revision(1), 0), None, now, now);
        for (of_archive, reason, expected) in [
            (own.of_archive, "other words", true),
            (Some(false), REASON, false),
            (None, REASON, true),
            (None, "other words", false),
        ] {
            assert_eq!(
                is_of_archive(&Hold { of_archive, reason: reason.into(), ..own.clone() }),
                expected
            );
        }
    }
}
