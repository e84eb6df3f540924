//! Lets the audits of any number of hosts share their work through their reports.
//!
//! Each object is due once per period, at an offset that is derived from its name. The hosts thus
//! agree without coordination, and objects that were first verified together are not due together.

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::newest::SKEW;
use etcdr_schemas::Sha256Digest;
use etcdr_schemas::report::{AuditReport, AuditState};

/// The age of its last checkpoint at which an audit counts as killed.
const MAX_CHECKPOINT_AGE: TimeDelta = TimeDelta::minutes(5);

/// The schedule on which an audit at `now` verifies objects again.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reverification {
    pub(super) period: Duration,
    pub(super) now: DateTime<Utc>,
}

impl Reverification {
    /// Returns `true` if the object `name` has become due after `valid_at`. A time in the future
    /// comes from a wrong clock, and must not exempt the object until then.
    pub(super) fn is_due(self, name: &str, valid_at: DateTime<Utc>) -> bool {
        let [a, b, c, d, e, f, g, h, ..] = *Sha256Digest::of(name.as_bytes()).as_bytes();
        let offset = i128::from(u64::from_be_bytes([a, b, c, d, e, f, g, h]));
        let cycle = |time: DateTime<Utc>| {
            (i128::from(time.timestamp()) + offset).checked_div(self.period.as_secs().into())
        };
        valid_at - self.now > SKEW
            || cycle(valid_at).zip(cycle(self.now)).is_none_or(|(then, now)| then < now)
    }
}

/// Returns `true` if the audit that wrote `report` seems to be running at `now`.
pub(super) fn is_running(report: &AuditReport, now: DateTime<Utc>) -> bool {
    report.state == AuditState::Running && (now - report.written_at).abs() < MAX_CHECKPOINT_AGE
}

#[cfg(test)]
mod tests {
    use super::*;

    fn due_names(period_days: u64, valid_on: i64, today: i64) -> Vec<u32> {
        let day = |number: i64| DateTime::UNIX_EPOCH + TimeDelta::days(20_000 + number);
        let period = Duration::from_secs(period_days * 86_400);
        let schedule = Reverification { period, now: day(today) };
        (0..3000).filter(|name: &u32| schedule.is_due(&name.to_string(), day(valid_on))).collect()
    }

    #[test]
    fn every_object_is_due_once_per_period_and_the_nights_are_even() {
        let nights: Vec<_> = (0..30).map(|day| due_names(30, day, day + 1)).collect();
        assert!(nights.iter().all(|names| (60..140).contains(&names.len())));

        let mut all = nights.concat();
        all.sort_unstable();
        assert!(all.into_iter().eq(0..3000));
    }

    #[test]
    fn missed_nights_and_wrong_clocks_exempt_nothing() {
        let cases = [
            ("just verified", 30, 0, 0),
            ("no audit for a period", 30, -30, 3000),
            ("verified in the future", 30, 1, 3000),
            ("no period", 0, 0, 3000),
        ];
        for (name, period, valid_on, expected) in cases {
            assert_eq!(due_names(period, valid_on, 0).len(), expected, "{name}");
        }
    }
}
