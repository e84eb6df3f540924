//! Computes the potential data loss: the age of the newest recovery point that can be restored.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::SnapshotTime;
use etcdr_schemas::report::UpkeepRun;

/// The times up to which one repository has a cluster's data.
#[derive(Debug, Clone, Copy, Default)]
pub struct Backups<'a> {
    /// The name of the repository, if it is a secondary one.
    pub secondary: Option<&'a str>,
    /// The time of the repository's newest restorable snapshot.
    pub snapshot_at: Option<DateTime<Utc>>,
    /// The time up to which the repository's change archive is complete.
    pub archived_until: Option<DateTime<Utc>>,
}

impl Backups<'_> {
    /// Leaves out the archived changes from the damage onward that `last_audit` found, unless a
    /// later snapshot has replaced them.
    #[must_use]
    pub fn without_damaged_changes(self, last_audit: Option<UpkeepRun>) -> Self {
        let damage = last_audit.and_then(|audit| audit.damaged_changes);
        let Some(damage) = damage.filter(|damage| self.snapshot_at <= Some(damage.found_at)) else {
            return self;
        };
        Self { archived_until: self.archived_until.min(Some(damage.restorable_until)), ..self }
    }
}

/// The writes that a restore would not bring back if etcd were lost now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataLoss<'a> {
    /// The time of the newest recovery point.
    pub since: DateTime<Utc>,
    /// The time elapsed since the newest recovery point.
    pub period: Duration,
    /// The secondary repository that has this recovery point, if the primary one does not.
    pub secondary: Option<&'a str>,
}

/// Returns the data loss after a restore from the repository with the newest recovery point. In a
/// tie, the first repository is used.
///
/// Returns `None` if no backup of known age can be restored. Archived changes are considered only
/// if there is a snapshot to apply them to. A time in the future indicates a wrong clock and is
/// ignored.
pub fn potential_data_loss<'a>(
    repositories: impl IntoIterator<Item = Backups<'a>>,
    now: DateTime<Utc>,
) -> Option<DataLoss<'a>> {
    let plausible_time = |time| SnapshotTime::imported(time, now).time();
    let losses = repositories.into_iter().filter_map(|backups| {
        backups.snapshot_at?;
        let since =
            plausible_time(backups.snapshot_at).max(plausible_time(backups.archived_until))?;
        let period = (now - since).to_std().unwrap_or_default();
        Some(DataLoss { since, period, secondary: backups.secondary })
    });
    losses.min_by_key(|loss| loss.period)
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;

    use super::*;

    #[test]
    fn the_loss_is_the_age_of_the_newest_usable_recovery_point() {
        let now = DateTime::from_timestamp(1_000_000, 0).unwrap();
        let ago = |seconds: Option<i64>| seconds.map(|seconds| now - TimeDelta::seconds(seconds));
        // Each case has the snapshot age and archive age in the primary repository, the same two
        // ages in the secondary repository, and the expected loss.
        let cases = [
            ((None, None), (None, None), None),
            ((Some(60), None), (None, None), Some((60, None))),
            ((Some(60), Some(5)), (None, None), Some((5, None))),
            ((Some(60), Some(90)), (None, None), Some((60, None))),
            ((None, Some(5)), (None, None), None),
            ((Some(-10), None), (None, None), Some((0, None))),
            ((Some(-3600), None), (None, None), None),
            ((Some(60), Some(-3600)), (None, None), Some((60, None))),
            ((Some(60), None), (Some(60), None), Some((60, None))),
            ((Some(60), Some(30)), (Some(10), None), Some((10, Some("second")))),
            ((None, None), (Some(60), Some(7)), Some((7, Some("second")))),
        ];
        for (primary, second, expected) in cases {
            let backups = |secondary, (snapshot, archive)| Backups {
                secondary,
                snapshot_at: ago(snapshot),
                archived_until: ago(archive),
            };
            let repositories = [backups(None, primary), backups(Some("second"), second)];

            let loss = potential_data_loss(repositories, now);
            let actual = loss.map(|loss| (loss.period.as_secs(), loss.secondary));
            assert_eq!(actual, expected, "{primary:?} {second:?}");
        }
    }
}
