//! The rules that decide what a prune deletes from the change archive, each with the reason why it
//! is safe. `retained` collects the facts that they need.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::Revision;

pub(super) const LAST_REVISION: Revision = Revision(i64::MAX);

// Ages.

/// Returns the start of the retention period, measured from the object that was stored last.
///
/// A clock that is ahead then expires nothing, and the last changes stay if archiving has stopped.
pub(super) fn period_start(
    last_stored: Option<DateTime<Utc>>,
    now: DateTime<Utc>,
    keep: TimeDelta,
) -> DateTime<Utc> {
    last_stored.map_or(now, |stored| stored.min(now)) - keep
}

/// Returns the time from which a snapshot ages.
///
/// It is the later of two clocks, so one that is behind cannot expire changes early.
pub(super) fn available_at(taken: DateTime<Utc>, stored: Option<DateTime<Utc>>) -> DateTime<Utc> {
    stored.map_or(taken, |stored| taken.max(stored))
}

// Base snapshots.

/// Returns the revision up to which a save proves the snapshots of its lineage, if it `found` the
/// records of a timeline up to some revision.
///
/// A save that found the timeline's `end` lacks none of its changes, and so proves itself.
pub(super) fn witnessed_until(found: Revision, end: Revision, saved: Revision) -> Revision {
    if found < end { found } else { saved }
}

/// Returns the last revision whose segment a base snapshot makes unnecessary.
///
/// A restore must compare an unchecked snapshot with the segment that has its revision, so that
/// segment stays.
pub(super) fn last_superseded(base: Revision, end: Revision, is_checked: bool) -> Revision {
    if is_checked || base >= end { base } else { Revision(base.0 - 1) }
}

/// Returns `true` if changes may expire because of this snapshot.
///
/// A damaged snapshot, or one that may be from the other side of a split, replaces nothing.
pub(super) const fn is_usable_base(is_healthy: bool, is_proved: bool, is_in_lineage: bool) -> bool {
    is_healthy && (is_proved || is_in_lineage)
}

/// Returns `true` if the changes from `first` to `last` can be replayed on a snapshot.
///
/// Keeping the first such snapshot keeps every point of the range that any of them leads to.
pub(super) fn leads_into(base: Revision, (first, last): (Revision, Revision)) -> bool {
    (first.0 - 1..=last.0).contains(&base.0)
}

/// Returns the revisions of the snapshots to keep for a timeline whose record is unreadable.
///
/// Its base precedes the `first` archived revision, or follows it if earlier changes have expired,
/// so both neighbors stay.
pub(super) fn around_start(
    snapshots: impl Iterator<Item = Revision> + Clone,
    first: Option<Revision>,
) -> [Option<Revision>; 2] {
    [
        snapshots.clone().filter(|it| Some(*it) < first).max(),
        snapshots.filter(|it| Some(*it) >= first).min(),
    ]
}

// Expiry.

/// Returns `true` if an old base snapshot of a later timeline supersedes the one that has `end`.
///
/// Without a break, a snapshot that is behind the end does not include it. After a break,
/// [`EndBase`] protects the end.
pub(super) fn supersedes_timeline(old_base: Revision, end: Revision, has_break: bool) -> bool {
    old_base >= end || has_break
}

/// The base snapshots of a timeline.
#[derive(Debug, Clone, Copy)]
pub(super) enum Bases {
    /// There are some. Those from before the retention period supersede the changes up to here.
    Present(Revision),
    /// None is known, but an unreadable snapshot may be one.
    Unreadable { precedes_divergence: bool },
    /// There is none. `is_old` means that the last segment precedes the retention period.
    Absent { is_old: bool },
}

/// Returns the revision up to which the changes of a timeline have expired.
///
/// No retained point needs changes that an old snapshot includes, or that nothing can be replayed
/// on. An unreadable snapshot never counts as absent, and nothing after `kept_after` expires.
pub(super) fn expired_until(bases: Bases, is_superseded: bool, kept_after: Revision) -> Revision {
    let until = match bases {
        Bases::Unreadable { precedes_divergence: true } => Revision::default(),
        _ if is_superseded => LAST_REVISION,
        Bases::Absent { is_old: true } => LAST_REVISION,
        Bases::Present(superseded) => superseded,
        Bases::Unreadable { .. } | Bases::Absent { .. } => Revision::default(),
    };
    until.min(kept_after)
}

/// Returns `true` if the record of a timeline may be deleted. `is_referenced` means that a fork may
/// start at its snapshot, or that it [marks a break](marks_break).
///
/// The last record of an etcd cluster is never superseded, so no timeline ID is used twice.
pub(super) const fn is_record_obsolete(
    has_segments: bool,
    is_superseded: bool,
    is_referenced: bool,
) -> bool {
    !has_segments && is_superseded && !is_referenced
}

// Ends.

/// The snapshot that is kept with all changes after it, so that a timeline's end stays restorable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EndBase {
    /// Later snapshots may be from beyond a break, so only a proved one is certain to lead there.
    LastCertain,
    /// Nothing contradicts the newest snapshot, and it needs the fewest changes.
    Newest,
    /// A later timeline of the lineage has the end.
    Unneeded,
}

impl EndBase {
    /// `is_last` means that the timeline has the end of its lineage, `is_lost` that a loss follows
    /// that lineage, and `is_disputed` that a snapshot or an agent has found other data.
    pub(super) const fn choose(is_last: bool, is_lost: bool, is_disputed: bool) -> Self {
        if is_disputed || is_last && is_lost {
            Self::LastCertain
        } else if is_last {
            Self::Newest
        } else {
            Self::Unneeded
        }
    }
}

/// The facts by which a timeline relates to the others of its etcd cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct Link {
    /// `true` if the agent that started it found other data than the previous timeline has.
    pub(super) has_diverged: bool,
    pub(super) has_bases: bool,
    pub(super) has_kept_end: bool,
}

/// Returns `true` if an agent found other data before the next timeline that still has a snapshot.
///
/// A timeline without snapshots cannot stand in for the end of an earlier one, so it is skipped.
pub(super) fn precedes_divergence(later: &[Link]) -> bool {
    later.iter().find(|it| it.has_diverged || it.has_bases).is_some_and(|it| it.has_diverged)
}

/// Returns `true` if the record of `own` is needed to find an end that is being kept.
///
/// A record bounds the previous timeline, and a divergence can end any earlier one.
pub(super) fn marks_break(earlier: &[Link], own: Link, later: &[Link]) -> bool {
    let searched = if own.has_diverged { usize::MAX } else { 1 };
    earlier.iter().rev().take(searched).any(|it| it.has_kept_end)
        || own.has_kept_end && !later.is_empty()
}

/// Returns `true` if a timeline's newest base snapshot is kept.
///
/// It is dropped only if no change is left, and a later timeline has the end.
pub(super) const fn keeps_newest_base(own: Link, later: &[Link], has_changes: bool) -> bool {
    has_changes || own.has_kept_end || later.is_empty()
}

/// Returns `true` if the snapshot that lacks a timeline's end is kept.
///
/// It is the only evidence of the loss, unless a later record shows the divergence too. The saves
/// of an older version do not repeat it.
pub(super) fn keeps_contradiction(own: Link, later: &[Link]) -> bool {
    own.has_kept_end && !precedes_divergence(later)
}

#[cfg(test)]
mod tests {
    use super::{Revision as R, *};

    const EMPTY: Link = Link { has_diverged: false, has_bases: false, has_kept_end: false };
    const PLAIN: Link = Link { has_bases: true, ..EMPTY };
    const DIVERGED: Link = Link { has_diverged: true, ..EMPTY };
    const END: Link = Link { has_kept_end: true, ..PLAIN };

    fn check<T: PartialEq + std::fmt::Debug>(rows: &[(&str, T, T)]) {
        for (name, actual, expected) in rows {
            assert_eq!(actual, expected, "{name}");
        }
    }

    #[test]
    fn wrong_clocks_and_stopped_agents_expire_nothing() {
        let day = |number| DateTime::UNIX_EPOCH + TimeDelta::days(number);
        let start = |stored, now| period_start(Some(day(stored)), day(now), TimeDelta::days(7));
        check(&[
            ("host is ahead", start(10, 99), day(3)),
            ("store is ahead", start(99, 10), day(3)),
            ("saver is behind", available_at(day(1), Some(day(5))), day(5)),
            ("store is behind", available_at(day(5), Some(day(1))), day(5)),
        ]);
    }

    #[test]
    fn changes_expire_only_up_to_what_replaces_them() {
        let until = |bases, is_superseded| expired_until(bases, is_superseded, R(90)).0;
        let unreadable = |precedes_divergence| Bases::Unreadable { precedes_divergence };
        check(&[
            ("old base", until(Bases::Present(R(5)), false), 5),
            ("base beyond a kept end", until(Bases::Present(R(95)), false), 90),
            ("superseded", until(Bases::Present(R(5)), true), 90),
            ("old without a base", until(Bases::Absent { is_old: true }, false), 90),
            ("new without a base", until(Bases::Absent { is_old: false }, false), 0),
            ("unreadable base", until(unreadable(false), false), 0),
            ("unreadable, superseded", until(unreadable(false), true), 90),
            ("unreadable, may have an end", until(unreadable(true), true), 0),
            ("checked base", last_superseded(R(5), R(9), true).0, 5),
            ("unchecked base", last_superseded(R(5), R(9), false).0, 4),
            ("unchecked base at the end", last_superseded(R(9), R(9), false).0, 9),
            ("save found a part", witnessed_until(R(5), R(9), R(12)).0, 5),
            ("save found the end", witnessed_until(R(9), R(9), R(12)).0, 12),
        ]);
    }

    #[test]
    fn snapshots_and_records_stay_while_they_are_needed() {
        check(&[
            ("damaged", is_usable_base(false, true, true), false),
            ("other side", is_usable_base(true, false, false), false),
            ("proved", is_usable_base(true, true, false), true),
            ("same lineage", is_usable_base(true, false, true), true),
            ("gap", leads_into(R(3), (R(5), R(9))), false),
            ("adjacent", leads_into(R(4), (R(5), R(9))), true),
            ("after the range", leads_into(R(10), (R(5), R(9))), false),
            ("behind the end", supersedes_timeline(R(8), R(9), false), false),
            ("at the end", supersedes_timeline(R(9), R(9), false), true),
            ("after a break", supersedes_timeline(R(2), R(9), true), true),
            ("obsolete record", is_record_obsolete(false, true, false), true),
            ("record with changes", is_record_obsolete(true, true, false), false),
            ("last record", is_record_obsolete(false, false, false), false),
            ("referenced record", is_record_obsolete(false, true, true), false),
            ("empty timeline between", precedes_divergence(&[EMPTY, DIVERGED]), true),
            ("continued", precedes_divergence(&[PLAIN, DIVERGED]), false),
            ("follows an end", marks_break(&[END], EMPTY, &[]), true),
            ("follows it later", marks_break(&[END, EMPTY], EMPTY, &[]), false),
            ("diverges later", marks_break(&[END, EMPTY], DIVERGED, &[]), true),
            ("is an end", marks_break(&[], END, &[PLAIN]), true),
            ("emptied", keeps_newest_base(PLAIN, &[PLAIN], false), false),
            ("has changes", keeps_newest_base(PLAIN, &[PLAIN], true), true),
            ("has an end", keeps_newest_base(END, &[PLAIN], false), true),
            ("is current", keeps_newest_base(PLAIN, &[], false), true),
            ("only evidence", keeps_contradiction(END, &[PLAIN]), true),
            ("recorded divergence", keeps_contradiction(END, &[DIVERGED]), false),
        ]);
        check(&[
            ("current", EndBase::choose(true, false, false), EndBase::Newest),
            ("lost", EndBase::choose(true, true, false), EndBase::LastCertain),
            ("continued, then lost", EndBase::choose(false, true, false), EndBase::Unneeded),
            ("disputed", EndBase::choose(false, false, true), EndBase::LastCertain),
        ]);
        assert_eq!(
            around_start([1, 3, 5, 7].into_iter().map(R), Some(R(5))),
            [Some(R(3)), Some(R(5))]
        );
    }
}
