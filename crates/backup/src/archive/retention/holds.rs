//! Places and releases holds, which protect a recovery point's base snapshot and changes from
//! pruning.
//!
//! Each snapshot has at most one hold object, which lists every holder and what that holder
//! protects.

use chrono::{DateTime, Utc};
use etcdr_repository::holds::holders::{
    combine_holders, extend_hold_for_archive, is_archive_hold, list_holders, merge_holds,
    new_archive_hold,
};
use etcdr_repository::{Error as RepositoryError, HoldState, Repository};
use etcdr_schemas::hold::{HeldPoints, Hold, Holder};
use etcdr_schemas::{ClusterName, Revision, SnapshotId};

use crate::archive::{Error, FoundPoint, PointName};

impl FoundPoint {
    /// Returns the changes that a hold must protect in addition to the base snapshot, or `None` if
    /// the snapshot alone contains this recovery point.
    #[must_use]
    pub fn to_hold(&self) -> Option<HeldPoints> {
        let points = HeldPoints { timeline: self.timeline, last: self.revision };
        (self.revision > self.base.revision()).then_some(points)
    }
}

/// Places a hold on a snapshot and on any changes that `requested` specifies, merging it with an
/// existing hold. Returns the hold that was written.
///
/// # Errors
/// Fails if the storage backend fails, or if a prune has already started to delete the snapshot or
/// the changes.
pub async fn hold(
    repository: &Repository,
    cluster: &ClusterName,
    requested: Hold,
) -> Result<Hold, Error> {
    let merge = |existing| match existing {
        Some(HoldState::Holds(existing)) => Some(merge_holds(existing, requested.clone())),
        _ => Some(requested.clone()),
    };
    let id = &requested.snapshot;
    let now = requested.created_at;
    let hold = repository.change_hold(cluster, id, now, merge).await?;
    let hold = hold.unwrap_or_else(|| requested.clone());

    let being_pruned = |name: String| {
        let wanted = format!("{name} (a running prune is deleting it)");
        Err(Error::NotCovered { wanted, before: None, after: None })
    };
    if !repository.has_manifest(cluster, id).await? {
        return being_pruned(id.to_string());
    }

    let Some(points) = requested.stream.and_then(|stream| stream.points) else { return Ok(hold) };
    // A prune writes the deletion log before it deletes changes, but keeps changes that another
    // holder protects.
    let others = list_holders(&hold).into_iter().filter(|holder| holder.by != requested.by);
    let is_held_by_others = others
        .filter_map(|holder| holder.points)
        .any(|held| held.timeline == points.timeline && held.last >= points.last);
    let pruned_until = repository.ledger(cluster).await?.changes_until(points.timeline);
    if pruned_until > Some(id.revision()) && !is_held_by_others {
        being_pruned(PointName::Revision(points.last).to_string())
    } else {
        Ok(hold)
    }
}

/// Copies a hold from another repository if it protects more than the existing hold. Never releases
/// anything.
///
/// # Errors
/// Fails if the storage backend fails.
pub async fn copy_hold_if_stronger(
    repository: &Repository,
    cluster: &ClusterName,
    source_hold: Hold,
    now: DateTime<Utc>,
) -> Result<(), RepositoryError> {
    let merge = |existing| match existing {
        None | Some(HoldState::Expired(_)) => Some(source_hold.clone()),
        Some(HoldState::Holds(existing)) => protects_more(&source_hold, &existing)
            .then(|| merge_holds(existing, source_hold.clone())),
        Some(HoldState::Unreadable(_) | HoldState::Vanished | HoldState::Needed) => None,
    };
    repository.change_hold(cluster, &source_hold.snapshot, now, merge).await.map(drop)
}

/// Returns `true` if `hold` protects anything that `other` does not.
fn protects_more(hold: &Hold, other: &Hold) -> bool {
    let last_revision = |hold: &Hold| Some(hold.stream?.points?.last);
    let lasts_longer = match (hold.expires_at, other.expires_at) {
        (None, Some(_)) => true,
        (Some(expiry), Some(other_expiry)) => expiry > other_expiry,
        (_, None) => false,
    };
    !is_archive_hold(hold) && is_archive_hold(other)
        || lasts_longer
        || last_revision(hold) > last_revision(other)
}

/// One holder's share of the hold on a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HoldEntry {
    /// The protected snapshot.
    pub snapshot: SnapshotId,
    /// The user or tool that placed the hold, if recorded.
    pub by: Option<String>,
    /// The last protected revision, or `None` if only the snapshot is protected.
    pub last: Option<Revision>,
}

/// Returns the holders of a snapshot, excluding the archive's own hold.
///
/// # Errors
/// Fails if the storage backend fails.
pub async fn holds_of(
    repository: &Repository,
    cluster: &ClusterName,
    id: SnapshotId,
    now: DateTime<Utc>,
) -> Result<Vec<HoldEntry>, RepositoryError> {
    let state = repository.hold_of(cluster, &id, now).await?;
    Ok(state.into_iter().flat_map(|state| matching_holders(id, state, |_| true)).collect())
}

/// Returns the holders that protect a recovery point, excluding the archive's own hold.
///
/// # Errors
/// Fails if the storage backend fails.
pub async fn holds_of_point(
    repository: &Repository,
    cluster: &ClusterName,
    point: &FoundPoint,
    now: DateTime<Utc>,
) -> Result<Vec<HoldEntry>, RepositoryError> {
    let holds = repository.holds(cluster, now).await?.into_iter();
    let holders_of_point = |(id, state): (SnapshotId, HoldState)| {
        let protects_point = move |holder: &Holder| match holder.points {
            Some(HeldPoints { timeline, last }) => {
                let range = id.revision()..=last;
                timeline == point.timeline && range.contains(&point.revision)
            }
            None => id == point.base && id.revision() == point.revision,
        };
        matching_holders(id, state, protects_point)
    };
    Ok(holds.flat_map(holders_of_point).collect())
}

/// Returns the holders of an active user hold that match `predicate`.
fn matching_holders(
    id: SnapshotId,
    state: HoldState,
    predicate: impl Fn(&Holder) -> bool,
) -> Vec<HoldEntry> {
    let candidates = match state {
        HoldState::Holds(hold) if !is_archive_hold(&hold) => list_holders(&hold),
        _ => Vec::new(),
    };
    let to_held = |holder: Holder| HoldEntry {
        snapshot: id,
        by: holder.by,
        last: holder.points.map(|points| points.last),
    };
    candidates.into_iter().filter(predicate).map(to_held).collect()
}

/// Removes one holder from the hold on a snapshot, keeping the other holders and the archive's own
/// protection. Returns the hold of the remaining holders, if there are any.
///
/// # Errors
/// Fails if the storage backend fails.
pub async fn release(
    repository: &Repository,
    cluster: &ClusterName,
    released: &HoldEntry,
    now: DateTime<Utc>,
) -> Result<Option<Hold>, RepositoryError> {
    let remove_holder = |state| {
        let Some(HoldState::Holds(hold)) = state else { return None };
        let mut others = list_holders(&hold);
        let last_revision = |holder: &Holder| holder.points.map(|points| points.last);
        others.retain(|other| other.by != released.by || last_revision(other) != released.last);

        let needed_until = hold.stream.and_then(|stream| stream.needed_until);
        let needed_until = needed_until.filter(|until| *until > now);
        match combine_holders(others, &hold) {
            Some(hold) => Some(extend_hold_for_archive(hold, needed_until)),
            None => Some(match needed_until {
                Some(until) => new_archive_hold(released.snapshot, None, now, until),
                // Expire the hold rather than delete it, because another holder may be added
                // concurrently.
                None => Hold { expires_at: Some(now), stream: None, ..hold },
            }),
        }
    };
    let remaining = repository.change_hold(cluster, &released.snapshot, now, remove_holder).await?;
    Ok(remaining.filter(|hold| !is_archive_hold(hold) && hold.is_active(now)))
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;
    use etcdr_schemas::ClusterId;
    use etcdr_schemas::hold::StreamHold;
    use etcdr_schemas::stream::TimelineId;

    use super::*;

    const ARCHIVE_HOLD_REASON: &str = "the stream goes on from it";

    fn at_hour(hour: i64) -> DateTime<Utc> {
        DateTime::UNIX_EPOCH + TimeDelta::hours(hour)
    }

    fn test_hold(reason: &str, last: Option<i64>, until: Option<i64>) -> Hold {
        let timeline = TimelineId { cluster_id: ClusterId(1), number: 0 };
        let points = last.map(|last| HeldPoints { timeline, last: Revision(last) });
        Hold {
            reason: reason.to_owned(),
            expires_at: until.map(at_hour),
            stream: points.map(|points| StreamHold { points: Some(points), needed_until: None }),
            of_archive: Some(reason == ARCHIVE_HOLD_REASON),
            ..new_archive_hold(
                SnapshotId::new(at_hour(0), Revision(5), 1),
                None,
                at_hour(1),
                at_hour(2),
            )
        }
    }

    #[test]
    fn merging_holds_preserves_earlier_protection() {
        let describe = |existing: Hold, requested: Hold| {
            let hold = merge_holds(existing, requested);
            let stream = hold.stream.unwrap_or_default();
            let last = stream.points.map(|points| points.last.0);
            (hold.reason, last, hold.expires_at, stream.needed_until)
        };
        let archive_hold = test_hold(ARCHIVE_HOLD_REASON, None, Some(9));
        let hold_a = |last, until| test_hold("a", last, until);
        let cases = [
            (archive_hold.clone(), hold_a(None, None), ("a", None, None, Some(9))),
            (
                merge_holds(archive_hold.clone(), hold_a(None, None)),
                hold_a(Some(7), None),
                ("a", Some(7), None, Some(9)),
            ),
            (archive_hold, hold_a(Some(7), Some(3)), ("a", Some(7), Some(9), Some(9))),
            (test_hold("b", None, Some(9)), hold_a(None, Some(3)), ("a", None, Some(3), None)),
            (
                test_hold("b", Some(9), Some(9)),
                hold_a(Some(7), Some(3)),
                ("b; a", Some(9), Some(9), None),
            ),
            (test_hold("b", Some(9), None), hold_a(None, Some(3)), ("b; a", Some(9), None, None)),
        ];
        for (existing, requested, (reason, last, until, needed)) in cases {
            let expected = (reason.to_owned(), last, until.map(at_hour), needed.map(at_hour));
            assert_eq!(describe(existing, requested), expected);
        }
    }

    #[test]
    fn merged_hold_keeps_each_holder() {
        let by = |by: &str, last, until| Hold {
            by: Some(by.to_owned()),
            ..test_hold("why", last, until)
        };
        let both = merge_holds(by("anna", Some(7), Some(5)), by("bob", None, Some(9)));
        assert_eq!(
            (both.reason.as_str(), both.expires_at),
            ("anna: why; bob: why", Some(at_hour(9)))
        );
        // One holder renews the hold without an expiry, and then with the original expiry.
        let again = merge_holds(both.clone(), by("bob", None, None));
        assert_eq!((again.holders.len(), again.expires_at), (2, None));
        assert_eq!(merge_holds(again, by("bob", None, Some(9))), both);
        let remaining = combine_holders(both.holders[..1].to_vec(), &both).unwrap();
        assert_eq!(remaining, by("anna", Some(7), Some(5)));
    }

    #[test]
    fn hold_is_copied_only_if_it_protects_more() {
        let archive_hold = test_hold(ARCHIVE_HOLD_REASON, None, Some(9));
        let cases = [
            (test_hold("a", None, None), &archive_hold, true),
            (archive_hold.clone(), &test_hold("a", None, Some(9)), false),
            (test_hold("a", None, None), &test_hold("a", None, None), false),
            (test_hold("a", None, Some(3)), &test_hold("b", None, Some(9)), false),
            (test_hold("a", None, Some(9)), &test_hold("b", None, Some(3)), true),
            (test_hold("a", None, None), &test_hold("b", None, Some(3)), true),
            (test_hold("a", Some(7), None), &test_hold("b", None, None), true),
            (test_hold("a", Some(7), None), &test_hold("b", Some(9), None), false),
        ];
        for (hold, other, expected) in cases {
            assert_eq!(protects_more(&hold, other), expected, "{hold:?} {other:?}");
        }
    }

    #[test]
    fn archive_hold_is_identified_by_flag_or_else_by_reason() {
        let now = DateTime::UNIX_EPOCH;
        let own = new_archive_hold(SnapshotId::new(now, Revision(1), 0), None, now, now);
        for (of_archive, reason, expected) in [
            (own.of_archive, "other words", true),
            (Some(false), ARCHIVE_HOLD_REASON, false),
            (None, ARCHIVE_HOLD_REASON, true),
            (None, "other words", false),
        ] {
            assert_eq!(
                is_archive_hold(&Hold { of_archive, reason: reason.into(), ..own.clone() }),
                expected
            );
        }
    }
}
