//! Histories: lines of revisions, in the order of time. After a restore the same revisions come
//! again, and snapshots of another history lead to none of this one.

use std::collections::BTreeMap;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::stream::{HistoryId, HistoryRecord};
use etcdr_schemas::{ClusterId, Revision, SnapshotId};

use super::recovery_point::LastChange;
use super::timeline_records::record;
use crate::setup::trust::known::{KnownCluster, Unread};

/// A revision that is higher by so much was raised by a restore: what was before is settled.
const RAISED: i64 = 100_000_000;
/// A cluster that was changed so long after another one had begun is alive beside it.
const ALIVE: TimeDelta = TimeDelta::minutes(1);

/// A history, as it lies between those before and after it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct History {
    pub(crate) id: HistoryId,
    /// The snapshot that it begins with.
    pub(crate) base: SnapshotId,
    /// That of the next one.
    pub(crate) ended: Option<SnapshotId>,
    /// The same snapshot, if the next history continues this one: it is of the same etcd cluster,
    /// which was not rolled back. The two may overlap.
    pub(super) continued_by: Option<SnapshotId>,
    /// When the next one began that has other rows.
    pub(crate) replaced: Option<DateTime<Utc>>,
    /// What it has after this revision is not what the majority of the members held.
    pub(crate) agreed_until: Revision,
    /// Whether etcd had other rows than the history before it, or was not as far.
    pub(crate) apart: bool,
}

impl History {
    /// The histories of a cluster's name, or of one etcd cluster, the oldest first.
    pub(crate) fn all(
        known: &KnownCluster,
        cluster_id: Option<ClusterId>,
    ) -> Result<Vec<Self>, Unread> {
        let wanted = known.histories()?.iter();
        let wanted = wanted.filter(|one| cluster_id.is_none_or(|id| id == one.cluster_id));
        let found = Unread::all(wanted.map(|id| record(known, *id)))?;
        let mut records: Vec<_> = found.into_iter().flatten().map(|found| found.record).collect();
        in_order(&mut records, |record| record);
        Ok(Self::of(&records.iter().collect::<Vec<_>>()))
    }

    /// What records that are in order say of their histories.
    pub(crate) fn of(records: &[&HistoryRecord]) -> Vec<Self> {
        let one = |(at, record): (usize, &&HistoryRecord)| {
            let later = records.get(at + 1..).unwrap_or_default();
            Self {
                id: record.history,
                base: record.base,
                ended: later.first().map(|one| one.base),
                continued_by: later
                    .first()
                    .filter(|next| is_same_lineage(record, next))
                    .filter(|next| next.after.as_ref().is_none_or(|it| it.agreed_until.is_none()))
                    .map(|next| next.base),
                replaced: later.iter().find(|one| is_apart(one)).map(|one| one.base.time()),
                agreed_until: agreed_until(record.history, later),
                apart: is_apart(record),
            }
        };
        records.iter().enumerate().map(one).collect()
    }

    pub(crate) fn window(&self) -> Window {
        Window::new(self.base, self.ended)
    }
}

/// Returns whether a revision means the same in a history and in the next one.
pub(super) fn is_same_lineage(record: &HistoryRecord, next: &HistoryRecord) -> bool {
    record.history.cluster_id == next.history.cluster_id && !is_apart(next)
}

fn is_apart(record: &HistoryRecord) -> bool {
    record.after.as_ref().is_some_and(|after| after.apart)
}

/// From the snapshot that a history begins with to that of the next one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Window {
    begun: DateTime<Utc>,
    ended: Option<DateTime<Utc>>,
}

impl Window {
    pub(crate) fn new(base: SnapshotId, next: Option<SnapshotId>) -> Self {
        let begun = base.time();
        // A clock may have gone back between them.
        Self { begun, ended: next.map(|next| next.time()).filter(|ended| *ended >= begun) }
    }

    /// The snapshots that were taken in it.
    pub(crate) fn of(&self, snapshots: &[SnapshotId]) -> Vec<SnapshotId> {
        snapshots.iter().filter(|id| self.holds(id)).copied().collect()
    }

    /// Whether a snapshot was taken in it.
    pub(crate) fn holds(&self, id: &SnapshotId) -> bool {
        id.time() >= self.begun && self.ended.is_none_or(|ended| id.time() < ended)
    }
}

/// The last revision of a history that counts, as those say that came after it.
fn agreed_until(history: HistoryId, later: &[&HistoryRecord]) -> Revision {
    let mut after = later.iter().filter_map(|one| one.after.as_ref());
    let agreed = after.find_map(|after| after.agreed_until.filter(|_| after.history == history));
    agreed.unwrap_or(Revision(i64::MAX))
}

/// Rounds in which histories of several etcd clusters find their place.
const ROUNDS: usize = 8;

/// Sorts histories by the time of the snapshots that they begin with. One that was begun after
/// another one is later, whatever the clocks said; of one etcd cluster, that with the higher
/// number.
pub(super) fn in_order<T>(histories: &mut [T], of: impl Fn(&T) -> &HistoryRecord) {
    histories.sort_by_key(|one| of(one).history);
    let mut places = BTreeMap::new();
    for _ in 0..ROUNDS {
        let mut lower: Option<HistoryId> = None;
        for record in histories.iter().map(&of) {
            let (own, begun) = (record.history, record.base.time());
            let lower = lower.replace(own).filter(|lower| lower.cluster_id == own.cluster_id);
            let before = record.after.as_ref().map(|after| after.history).into_iter().chain(lower);
            let before = before.filter_map(|history| places.get(&history).copied()).max();
            let place = match before {
                Some((time, steps)) if time >= begun => (time, steps + 1),
                _ => (begun, 0),
            };
            places.insert(own, place);
        }
    }
    histories.sort_by_key(|one| (places.get(&of(one).history).copied(), of(one).history));
}

/// Whether a history goes on from the one before it.
pub(super) enum Follows {
    /// It has what that one had, or more; or both are of clusters that are alive.
    On,
    /// The cluster was restored, and its revision raised.
    Restored,
    /// It has not what that one had.
    SetBack,
}

impl Follows {
    /// Of a history that began after this last change.
    pub(crate) fn of(history: &History, last: &LastChange) -> Self {
        let shown = if history.id.cluster_id == last.cluster_id {
            // Another agent may go on with the history before, until it hears of this one. So
            // revisions alone do not show that a cluster is not as far as it was.
            history.apart
        } else {
            // Of two clusters that save under one name, none was lost.
            last.at <= history.base.time() + ALIVE
        };
        match history.base.revision().0.saturating_sub(last.revision.0) {
            RAISED.. => Self::Restored,
            ..0 if shown => Self::SetBack,
            _ => Self::On,
        }
    }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::stream::{HistoryAfter, STREAM_FORMAT};

    use super::*;

    fn snapshot(hour: i64) -> SnapshotId {
        let at = DateTime::UNIX_EPOCH + TimeDelta::hours(hour);
        SnapshotId::new(at, Revision(1), 1)
    }

    #[test]
    fn a_wrong_clock_changes_no_order() {
        let id = |(cluster, number)| HistoryId { cluster_id: ClusterId(cluster), number };
        let one = |own, hour, after: Option<(u64, u16)>| HistoryRecord {
            format: STREAM_FORMAT,
            cluster: "default".parse().unwrap(),
            history: id(own),
            begun_at: snapshot(hour).time(),
            base: snapshot(hour),
            after: after.map(|history| HistoryAfter {
                history: id(history),
                why: String::new(),
                apart: true,
                agreed_until: None,
            }),
            by: String::new(),
        };
        let cases = [
            // The third one of cluster 1 was begun while the clock was behind.
            (
                vec![
                    one((1, 2), 9, None),
                    one((2, 0), 7, None),
                    one((1, 0), 5, None),
                    one((1, 1), 8, None),
                    one((1, 3), 6, None),
                ],
                vec![(1, 0), (2, 0), (1, 1), (1, 2), (1, 3)],
            ),
            // The clock of the lost cluster was ahead; the new one has a lower id, or a higher one.
            (vec![one((5, 0), 9, None), one((3, 0), 8, Some((5, 0)))], vec![(5, 0), (3, 0)]),
            (vec![one((5, 0), 9, None), one((7, 0), 8, Some((5, 0)))], vec![(5, 0), (7, 0)]),
            // Restored twice.
            (
                vec![
                    one((5, 0), 9, None),
                    one((4, 0), 7, Some((5, 0))),
                    one((3, 0), 8, Some((4, 0))),
                ],
                vec![(5, 0), (4, 0), (3, 0)],
            ),
            // No order is of no harm.
            (
                vec![one((5, 0), 9, Some((3, 0))), one((3, 0), 8, Some((5, 0)))],
                vec![(3, 0), (5, 0)],
            ),
        ];
        for (mut all, expected) in cases {
            in_order(&mut all, |one| one);
            let found: Vec<_> =
                all.iter().map(|one| (one.history.cluster_id.0, one.history.number)).collect();
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn a_clock_that_went_back_ends_no_history() {
        let ended = |from, to| Window::new(snapshot(from), Some(snapshot(to)));
        assert!(ended(5, 9).holds(&snapshot(8)) && !ended(5, 9).holds(&snapshot(9)));
        assert!(ended(9, 5).holds(&snapshot(9)));
    }

    #[test]
    fn only_what_etcd_has_shown_sets_a_cluster_back() {
        let at = |seconds: i64| DateTime::from_timestamp(1_795_000_000 + seconds, 0).unwrap();
        // Whether the cluster is the same, and was found apart; the revision with which the history
        // begins at 0 s; that of the last change before it, and when that came.
        let rows = [
            ("it goes on", (true, false, 90), (90, -5), "on"),
            ("another agent wrote on", (true, false, 90), (95, 3), "on"),
            ("the same, with a clock that is behind", (true, false, 90), (95, -300), "on"),
            ("changes that had waited on a machine", (true, false, 90), (400, 900), "on"),
            ("set back", (true, true, 50), (95, -5), "set back"),
            ("set back, and farther by now", (true, true, 99), (95, -5), "on"),
            ("restored by etcdr", (true, true, 1_000_000_095), (95, -5), "restored"),
            (
                "restored by etcdr, with a new id",
                (false, true, 1_000_000_095),
                (95, -5),
                "restored",
            ),
            ("begun with nothing", (false, true, 2), (95, -5), "set back"),
            ("two live clusters", (false, true, 2), (95, 61), "on"),
        ];
        for (name, (same, apart, begun), (revision, seconds), expected) in rows {
            let base = SnapshotId::new(at(0), Revision(begun), 1);
            let cluster_id = ClusterId(if same { 1 } else { 2 });
            let last = LastChange {
                cluster_id: ClusterId(1),
                revision: Revision(revision),
                at: at(seconds),
            };
            let id = HistoryId { cluster_id, number: 1 };
            let (ended, replaced, agreed_until) = (None, None, Revision(i64::MAX));
            let history =
                History { id, base, ended, continued_by: None, replaced, agreed_until, apart };
            let found = match Follows::of(&history, &last) {
                Follows::On => "on",
                Follows::Restored => "restored",
                Follows::SetBack => "set back",
            };
            assert_eq!(found, expected, "{name}");
        }
    }
}
