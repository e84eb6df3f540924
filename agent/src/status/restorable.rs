//! Limits the progress of the change archive to the changes that can be restored. The agent that
//! stores them does not notice if their base snapshot or an earlier segment is lost.

use chrono::{DateTime, Utc};
use etcdr_backup::lookup::data_loss::Backups;
use etcdr_repository::Candidate;
use etcdr_schemas::Revision;
use etcdr_schemas::report::{PeriodKind, StreamStatus, UpkeepRun};

/// The revisions that were stored when the last two checks of the archive ended.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ArchiveChecks {
    before_last: Option<Revision>,
    last: Option<Revision>,
}

impl ArchiveChecks {
    /// Records the end of a check.
    pub(super) const fn record(&mut self, durable: Option<Revision>) {
        *self = Self { before_last: self.last, last: durable };
    }

    /// Returns `status`, with `until` set to the time of the newest point that can be restored.
    pub(super) fn limit(
        self,
        status: &StreamStatus,
        newest_snapshot: Option<&Candidate>,
        last_audit: Option<UpkeepRun>,
    ) -> StreamStatus {
        let snapshot_at = newest_snapshot.and_then(|snapshot| snapshot.taken.time());
        let mut archived_until = status.until;
        if let Some(end) = newest_snapshot.and_then(|it| self.find_early_end(status, it)) {
            archived_until = archived_until.min(Some(end));
        }

        let backups = Backups { secondary: None, snapshot_at, archived_until };
        let until = backups.without_damaged_changes(last_audit).archived_until;
        StreamStatus { until, ..status.clone() }
    }

    /// Returns the time of the newest recovery point, if the last check found none for a revision
    /// that had been stored before that check started.
    fn find_early_end(self, status: &StreamStatus, snapshot: &Candidate) -> Option<DateTime<Utc>> {
        let stored = self.before_last.min(self.last).min(status.durable)?;
        // A period that ended before the snapshot may have the higher revisions of a lost lineage.
        let periods = status.periods.iter();
        let periods =
            periods.filter(|it| it.kind == PeriodKind::Changes && it.to >= snapshot.id.time());
        let reached = periods.clone().filter_map(|period| period.last).max();
        if reached.max(Some(snapshot.id.revision())) >= Some(stored) {
            return None;
        }
        periods.map(|period| period.to).chain(snapshot.taken.time()).max()
    }
}

#[cfg(test)]
mod tests {
    use etcdr_repository::{SnapshotTime, VerificationStatus};
    use etcdr_schemas::SnapshotId;
    use etcdr_schemas::report::{DamagedChanges, TimelinePeriod, UpkeepOutcome};
    use serde_json::json;

    use super::*;

    /// Revision N is written at second N, and the agent has stored everything up to 100.
    #[test]
    fn archive_ends_at_the_newest_point_that_can_be_restored() {
        let at = |second| DateTime::from_timestamp(1_800_000_000 + second, 0).unwrap();
        // The stored revision at each check, the end of the restorable period, the newest snapshot,
        // the last point before the damage that an audit found at second 70, and the result.
        let cases: [(&str, &[i64], _, _, _, _); 9] = [
            ("intact", &[60, 90], Some(89), 20, None, 100),
            ("one check, which raced with the writer", &[90], Some(40), 20, None, 100),
            ("a gap", &[60, 90], Some(40), 20, None, 40),
            ("no base snapshot", &[60, 90], None, 20, None, 20),
            ("a new base snapshot", &[60, 90], None, 95, None, 100),
            ("a rollback", &[900, 30], None, 30, None, 100),
            ("damage", &[60, 90], Some(89), 20, Some(35), 35),
            ("damage before a gap", &[60, 90], Some(40), 20, Some(35), 35),
            ("a snapshot after the audit", &[60, 90], Some(89), 75, Some(35), 100),
        ];
        let lost_lineage =
            json!({"kind": "changes", "from": at(-9), "to": at(-1), "last": 900, "snapshots": []});
        let lost_lineage: TimelinePeriod = serde_json::from_value(lost_lineage).unwrap();
        for (name, durable, period_end, snapshot, damaged_after, expected) in cases {
            let mut checks = ArchiveChecks::default();
            durable.iter().for_each(|revision| checks.record(Some(Revision(*revision))));
            let period = period_end.map(|last| {
                let period = json!({"kind": "changes", "from": at(0), "to": at(last), "last": last,
                    "snapshots": []});
                serde_json::from_value(period).unwrap()
            });
            let status = StreamStatus {
                durable: Some(Revision(100)),
                until: Some(at(100)),
                periods: [lost_lineage.clone()].into_iter().chain(period).collect(),
                ..StreamStatus::default()
            };
            let snapshot = Candidate {
                id: SnapshotId::new(at(snapshot), Revision(snapshot), 1),
                taken: SnapshotTime::imported(Some(at(snapshot)), at(100)),
                cluster_id: None,
                imported: false,
                lineage: None,
                stored_size: 1,
                proof: VerificationStatus::ReadBack,
            };
            let mut audit = UpkeepRun::new(at(80), UpkeepOutcome::Damaged);
            audit.damaged_changes = damaged_after.map(|last| DamagedChanges::new(at(last), at(70)));

            let limited = checks.limit(&status, Some(&snapshot), Some(audit));
            assert_eq!(limited.until, Some(at(expected)), "{name}");
        }
    }
}
