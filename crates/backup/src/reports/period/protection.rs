//! Finds the times of a period in which the repository shows no backup.
//!
//! A drill measures the potential data loss only at its own start. An agent that was off catches up
//! from etcd's revision history, so a timeline without a gap proves nothing either. Only the times
//! at which backups were made count.

use std::collections::BTreeMap;
use std::ops::Range;

use chrono::{DateTime, NaiveTime, TimeDelta, Utc};
use etcdr_repository::{Error as RepositoryError, Repository};
use etcdr_schemas::ClusterName;
use etcdr_schemas::report::{DrillDay, DrillEvidence, UnprotectedTime};

use crate::archive;

/// The instant of a snapshot, or the time in which an agent received the changes of a segment.
pub(super) type BackupTime = Range<DateTime<Utc>>;

/// Reads the times of the snapshots, including those in the deletion log, and of the segments from
/// `since` on. An object that cannot be read or is not trusted proves no backup.
pub(super) async fn read_backup_times(
    repository: &Repository,
    cluster: &ClusterName,
    since: DateTime<Utc>,
    now: DateTime<Utc>,
) -> Result<Vec<BackupTime>, RepositoryError> {
    let mut times = Vec::new();
    let inventory = repository.inventory(cluster).await?;
    for snapshot in inventory.candidates(&BTreeMap::new(), now) {
        if snapshot.proof.is_healthy()
            && let Some(time) = snapshot.taken.time()
        {
            times.push(time..time);
        }
    }

    let deletion_log = repository.ledger(cluster).await?;
    for deleted in deletion_log.deleted(&|id| inventory.entries.contains_key(id)) {
        times.push(deleted.id.time()..deleted.id.time());
    }

    for timeline in Box::pin(archive::survey_since(repository, cluster, since)).await? {
        for header in timeline.segments.into_iter().filter_map(|segment| segment.header.ok()) {
            times.push(header.from..header.until.unwrap_or(header.to).max(header.to));
        }
    }
    Ok(times)
}

/// Gives each day its longest time without protection within `window`.
pub(super) fn add_unprotected_times(
    days: &mut [DrillDay],
    mut backups: Vec<BackupTime>,
    window: Range<DateTime<Utc>>,
) {
    // A drill's report outlasts the changes that it restored, and also covers external snapshots.
    let restored = days.iter().flat_map(|day| &day.drills).filter_map(restored_time);
    backups.extend(restored.map(|time| time..time));
    let gaps = find_gaps(backups, &window);

    for day in days {
        let start = day.date.and_time(NaiveTime::MIN).and_utc();
        let end = window.end.min(start + TimeDelta::days(1));
        if end > window.start {
            day.unprotected = Some(longest_gap(&gaps, start..end));
        }
    }
}

/// Returns the time of the recovery point that a successful drill restored.
fn restored_time(drill: &DrillEvidence) -> Option<DateTime<Utc>> {
    if !drill.result.is_success() {
        return None;
    }
    let report = drill.report.as_ref()?;
    let age = i64::try_from(report.proven.as_ref()?.rpo?.age_seconds?).ok()?;
    report.started_at.checked_sub_signed(TimeDelta::try_seconds(age)?)
}

/// Returns the parts of `window` that are outside all `backups`, in order.
fn find_gaps(mut backups: Vec<BackupTime>, window: &Range<DateTime<Utc>>) -> Vec<UnprotectedTime> {
    backups.retain(|backup| backup.start < window.end);
    backups.sort_unstable_by_key(|backup| backup.start);
    backups.push(window.end..window.end);

    let mut gaps = Vec::new();
    let mut protected_until = window.start;
    for backup in backups {
        if backup.start > protected_until {
            gaps.push(UnprotectedTime { from: protected_until, to: backup.start });
        }
        protected_until = protected_until.max(backup.end);
    }
    gaps
}

/// Returns the longest gap that overlaps `day`, up to the day's end. It is empty if there is none.
fn longest_gap(gaps: &[UnprotectedTime], day: Range<DateTime<Utc>>) -> UnprotectedTime {
    let (_, remaining) = gaps.split_at(gaps.partition_point(|gap| gap.to <= day.start));
    let overlapping = remaining.iter().take_while(|gap| gap.from < day.end);
    let cut = overlapping.map(|gap| UnprotectedTime { to: gap.to.min(day.end), ..*gap });
    let empty = UnprotectedTime { from: day.start, to: day.start };
    cut.max_by_key(UnprotectedTime::seconds).unwrap_or(empty)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_day_has_the_greatest_loss_that_a_failure_on_it_could_have_caused() {
        // The backups, and the longest gap of each day, in hours. The third day is half over.
        type Hours = (i64, i64);
        let cases: [(&[Hours], [Hours; 3]); 6] = [
            (&[], [(0, 24), (0, 48), (0, 60)]),
            (&[(-9, 99)], [(0, 0), (24, 24), (48, 48)]),
            (&[(2, 3), (26, 27), (50, 51)], [(3, 24), (3, 26), (27, 50)]),
            (&[(40, 58), (0, 30), (5, 6), (33, 33)], [(0, 0), (33, 40), (58, 60)]),
            (&[(-50, -50), (20, 48)], [(0, 20), (24, 24), (48, 60)]),
            (&[(0, 24), (70, 80)], [(0, 0), (24, 48), (24, 60)]),
        ];
        let at = |hour| DateTime::UNIX_EPOCH + TimeDelta::hours(hour);
        for (backups, expected) in cases {
            let times = backups.iter().map(|(from, to)| at(*from)..at(*to)).collect();
            let gaps = find_gaps(times, &(at(0)..at(60)));

            let days = [(0, 24), (24, 48), (48, 60)];
            let found = days.map(|(start, end)| longest_gap(&gaps, at(start)..at(end)));
            let expected =
                expected.map(|(from, to)| UnprotectedTime { from: at(from), to: at(to) });
            assert_eq!(found, expected, "{backups:?}");
        }
    }
}
