//! Orders timelines chronologically and determines how each relates to its neighbors.
//!
//! Revision numbers can repeat after a restore, so a snapshot from one timeline cannot serve as the
//! base for another.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_schemas::checksums::SecretId;
use etcdr_schemas::stream::{SegmentHeader, TimelineId, TimelineRecord};
use etcdr_schemas::{ClusterId, Revision, SnapshotId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects};

use super::CacheQueryResult;
use super::timeline_records::read_or_rebuild_record;

/// A timeline and its relation to the previous and later timelines.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeline {
    pub(crate) id: TimelineId,
    /// The snapshot that the timeline starts from.
    pub(crate) base_snapshot: SnapshotId,
    /// The base snapshot of the previous timeline, if this one has diverged from it.
    pub(super) base_before_break: Option<SnapshotId>,
    /// The base snapshot of the next timeline, or `None` if this timeline is the newest.
    pub(crate) next_base_snapshot: Option<SnapshotId>,
    /// The base snapshot of the next timeline, if that timeline continues this one: it belongs to
    /// the same etcd cluster, which was not rolled back. The two timelines may overlap.
    pub(in crate::archive) continuation_snapshot: Option<SnapshotId>,
    /// The start time of the first later timeline whose data diverged from its predecessor.
    pub(crate) replaced_at: Option<DateTime<Utc>>,
    /// The last valid revision. Later revisions came from a member whose data differed from the
    /// majority's.
    pub(crate) last_valid_revision: Revision,
    /// Whether etcd had different records than the previous timeline, or a lower revision, when
    /// this timeline started.
    pub(crate) diverged_from_previous: bool,
    /// The secret of the checksums, if they are encrypted.
    pub(super) secret: Option<SecretId>,
    /// The secret of the next timeline, or this one's if it is the newest.
    pub(super) next_secret: Option<SecretId>,
}

impl Timeline {
    /// Returns the timelines stored under the cluster name, oldest first. With `cluster_id`,
    /// returns only the timelines of that etcd cluster.
    pub(crate) fn load_all(
        cache: &ClusterBackupCache,
        cluster_id: Option<ClusterId>,
    ) -> Result<Vec<Self>, UncachedObjects> {
        let ids = cache.timeline_ids()?.iter();
        let ids = ids.filter(|timeline| cluster_id.is_none_or(|id| id == timeline.cluster_id));
        let resolved =
            UncachedObjects::collect_all(ids.map(|id| read_or_rebuild_record(cache, *id)))?;

        let mut records: Vec<_> =
            resolved.into_iter().flatten().map(|resolved| resolved.record).collect();
        sort_chronologically(&mut records, |record| record);
        Ok(Self::from_records(&records.iter().collect::<Vec<_>>()))
    }

    /// Returns the newest timeline of any etcd cluster under the cluster name.
    pub(in crate::archive) fn load_last(
        cache: &ClusterBackupCache,
    ) -> CacheQueryResult<Option<Self>> {
        Ok(Self::load_all(cache, None)?.pop())
    }

    /// Creates the timelines for `records`, which must be in chronological order.
    pub(crate) fn from_records(records: &[&TimelineRecord]) -> Vec<Self> {
        let secret_of = |record: &TimelineRecord| record.secret.map(|secret| secret.id);
        let to_timeline = |(index, record): (usize, &&TimelineRecord)| {
            let later = records.get(index + 1..).unwrap_or_default();
            let previous = index.checked_sub(1).and_then(|previous| records.get(previous));
            let left =
                previous.filter(|left| diverged_from_previous(record) && left.base != record.base);
            Self {
                id: record.timeline,
                base_snapshot: record.base,
                base_before_break: left.map(|left| left.base),
                next_base_snapshot: later.first().map(|next| next.base),
                continuation_snapshot: later
                    .first()
                    .filter(|next| shares_revision_history(record, next))
                    .filter(|next| {
                        next.after.as_ref().is_none_or(|after| after.agreed_until.is_none())
                    })
                    .map(|next| next.base),
                replaced_at: later
                    .iter()
                    .find(|next| diverged_from_previous(next))
                    .map(|next| next.base.time()),
                last_valid_revision: last_agreed_revision(record.timeline, later),
                diverged_from_previous: diverged_from_previous(record),
                secret: secret_of(record),
                next_secret: secret_of(later.first().unwrap_or(record)),
            }
        };
        records.iter().enumerate().map(to_timeline).collect()
    }

    /// Returns `true` if a snapshot was taken since the start of this timeline. Dates decide that,
    /// except where the timeline records contradict a wrong clock.
    pub(crate) fn precedes(&self, id: &SnapshotId) -> bool {
        id.time() >= self.base_snapshot.time() && Some(*id) != self.base_before_break
    }

    /// Returns `true` if a snapshot was taken between the start of this timeline and of the next.
    pub(crate) fn is_in_window(&self, id: &SnapshotId) -> bool {
        let start = self.base_snapshot.time();
        // Ignore an end before the start, because a clock may have been set back.
        let end = self.next_base_snapshot.map(|next| next.time()).filter(|end| *end >= start);
        self.precedes(id) && end.is_none_or(|end| id.time() < end)
    }

    /// Returns `true` if a later writer could not compare its data with this timeline, because it
    /// had another secret. `saved` has each snapshot with its secret.
    pub(super) fn has_writer_without_secret(
        &self,
        mut saved: impl Iterator<Item = (SnapshotId, Option<SecretId>)>,
    ) -> bool {
        self.secret.is_some()
            && (self.next_secret != self.secret
                || saved.any(|(id, secret)| self.is_in_window(&id) && secret != self.secret))
    }

    /// Returns the timeline as the lineages know it, given its last change.
    pub(crate) fn archived(&self, last: Option<&SegmentHeader>) -> ArchivedTimeline {
        let last = last.map(|header| (header.last.min(self.last_valid_revision), header.to));
        let is_apart = self.diverged_from_previous;
        let mut archived = ArchivedTimeline::new(self.id, self.base_snapshot, is_apart, last);
        archived.last_valid_revision = self.last_valid_revision;
        archived
    }
}

/// Returns `true` if each revision identifies the same state in a timeline and in the next one.
pub(in crate::archive) fn shares_revision_history(
    record: &TimelineRecord,
    next: &TimelineRecord,
) -> bool {
    record.timeline.cluster_id == next.timeline.cluster_id && !diverged_from_previous(next)
}

fn diverged_from_previous(record: &TimelineRecord) -> bool {
    record.after.as_ref().is_some_and(|after| after.apart)
}

/// Returns the last valid revision of a timeline, according to the records of the later timelines.
fn last_agreed_revision(timeline: TimelineId, later: &[&TimelineRecord]) -> Revision {
    let mut after = later.iter().filter_map(|record| record.after.as_ref());
    let agreed = after.find_map(|after| after.agreed_until.filter(|_| after.timeline == timeline));
    agreed.unwrap_or(Revision(i64::MAX))
}

/// The number of passes that propagate ordering constraints between the timelines of different etcd
/// clusters.
const TIMELINE_SORT_PASSES: usize = 8;

/// Sorts timelines by the time of their base snapshots.
///
/// Regardless of the clocks, a timeline sorts after the predecessor named in its record, and after
/// the timelines of the same etcd cluster that have a lower number.
pub(in crate::archive) fn sort_chronologically<T>(
    items: &mut [T],
    get_record: impl Fn(&T) -> &TimelineRecord,
) {
    items.sort_by_key(|item| get_record(item).timeline);

    let mut sort_keys = BTreeMap::new();
    for _ in 0..TIMELINE_SORT_PASSES {
        let mut previous_id: Option<TimelineId> = None;
        for record in items.iter().map(&get_record) {
            let id = record.timeline;
            let started_at = record.base.time();
            let lower_id =
                previous_id.replace(id).filter(|lower| lower.cluster_id == id.cluster_id);
            let predecessors =
                record.after.as_ref().map(|after| after.timeline).into_iter().chain(lower_id);
            let latest_key =
                predecessors.filter_map(|timeline| sort_keys.get(&timeline).copied()).max();

            let sort_key = match latest_key {
                Some((time, steps)) if time >= started_at => (time, steps + 1),
                _ => (started_at, 0),
            };
            sort_keys.insert(id, sort_key);
        }
    }

    // The time in a snapshot ID has whole seconds, so the record's own time breaks a tie.
    items.sort_by_key(|item| {
        let record = get_record(item);
        (sort_keys.get(&record.timeline).copied(), record.begun_at, record.timeline)
    });
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;
    use etcdr_schemas::stream::{STREAM_FORMAT, TimelineAfter};

    use super::*;

    fn snapshot(hour: i64) -> SnapshotId {
        let at = DateTime::UNIX_EPOCH + TimeDelta::hours(hour);
        SnapshotId::new(at, Revision(1), 1)
    }

    #[test]
    fn wrong_clock_does_not_change_timeline_order() {
        let id = |(cluster, number)| TimelineId { cluster_id: ClusterId(cluster), number };
        let record = |timeline_id, hour, after: Option<(u64, u16)>| TimelineRecord {
            format: STREAM_FORMAT,
            cluster: "default".parse().unwrap(),
            timeline: id(timeline_id),
            begun_at: snapshot(hour).time(),
            base: snapshot(hour),
            after: after.map(|timeline| TimelineAfter {
                timeline: id(timeline),
                why: String::new(),
                apart: true,
                agreed_until: None,
            }),
            by: String::new(),
            secret: None,
        };
        let delayed = |mut record: TimelineRecord| {
            record.begun_at += TimeDelta::milliseconds(300);
            record
        };
        let cases = [
            // Two clusters start a timeline in the same second, the lower ID last.
            (
                vec![
                    record((3, 0), 7, None),
                    record((5, 0), 8, Some((3, 0))),
                    delayed(record((3, 1), 8, Some((3, 0)))),
                ],
                vec![(3, 0), (5, 0), (3, 1)],
            ),
            // The last timeline of cluster 1 started while the clock was behind.
            (
                vec![
                    record((1, 2), 9, None),
                    record((2, 0), 7, None),
                    record((1, 0), 5, None),
                    record((1, 1), 8, None),
                    record((1, 3), 6, None),
                ],
                vec![(1, 0), (2, 0), (1, 1), (1, 2), (1, 3)],
            ),
            // The lost cluster's clock was ahead. The new cluster has a lower or a higher ID.
            (vec![record((5, 0), 9, None), record((3, 0), 8, Some((5, 0)))], vec![(5, 0), (3, 0)]),
            (vec![record((5, 0), 9, None), record((7, 0), 8, Some((5, 0)))], vec![(5, 0), (7, 0)]),
            // The cluster was restored twice.
            (
                vec![
                    record((5, 0), 9, None),
                    record((4, 0), 7, Some((5, 0))),
                    record((3, 0), 8, Some((4, 0))),
                ],
                vec![(5, 0), (4, 0), (3, 0)],
            ),
            // A cycle between the records is harmless.
            (
                vec![record((5, 0), 9, Some((3, 0))), record((3, 0), 8, Some((5, 0)))],
                vec![(3, 0), (5, 0)],
            ),
        ];
        for (mut records, expected) in cases {
            sort_chronologically(&mut records, |record| record);
            let actual: Vec<_> = records
                .iter()
                .map(|record| (record.timeline.cluster_id.0, record.timeline.number))
                .collect();
            assert_eq!(actual, expected);
        }
    }

    #[test]
    fn window_ignores_an_end_before_its_start() {
        let window = |from, to| Timeline {
            id: TimelineId { cluster_id: ClusterId(1), number: 0 },
            base_snapshot: snapshot(from),
            base_before_break: None,
            next_base_snapshot: Some(snapshot(to)),
            continuation_snapshot: None,
            replaced_at: None,
            last_valid_revision: Revision(i64::MAX),
            diverged_from_previous: false,
            secret: None,
            next_secret: None,
        };
        assert!(
            window(5, 9).is_in_window(&snapshot(8)) && !window(5, 9).is_in_window(&snapshot(9))
        );
        assert!(window(9, 5).is_in_window(&snapshot(9)));
    }
}
