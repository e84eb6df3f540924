//! Computes the ticks of a cron expression in local time, handling daylight saving time.
//!
//! A schedule with specific hours (`30 2 * * *`) refers to a time of day. If the clock skips that
//! time, the schedule ticks once at the end of the gap. If the time occurs twice, the schedule
//! ticks only on the first occurrence.
//!
//! A schedule for every hour (`*`) follows elapsed time instead. It ticks whenever the local clock
//! matches: in both occurrences of a repeated hour, and not at all in a skipped hour.

use chrono::{DateTime, Datelike as _, NaiveDate, NaiveDateTime, Utc};
use etcdr_schemas::units::{LocalTimeMapping, Zone};

use super::{CronFields, ScheduleError};

/// The number of days to search for a tick. Nine years suffice, because the next February 29 can be
/// eight years away.
const MAX_SEARCHED_DAYS: usize = 9 * 366;

/// The hour set in which all 24 bits are set.
const ALL_HOURS_MASK: u64 = (1 << 24) - 1;

/// A five-field cron expression in a time zone.
#[derive(Debug, Clone)]
pub(super) struct CronCalendar {
    fields: CronFields,
    zone: Zone,
}

impl CronCalendar {
    /// Creates a calendar, rejecting expressions that never match, such as February 30.
    pub(super) fn new(fields: CronFields, zone: Zone) -> Result<Self, ScheduleError> {
        let calendar = Self { fields, zone };
        // Four years contain every possible date.
        let dates =
            NaiveDate::from_ymd_opt(2024, 1, 1).into_iter().flat_map(|date| date.iter_days());
        if dates.take(4 * 366).any(|date| calendar.matches_date(date)) {
            Ok(calendar)
        } else {
            Err(ScheduleError::NoSuchDay)
        }
    }

    /// Returns the first tick that is later than `after`.
    pub(super) fn next_run_after(&self, after: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let today = self.zone.local(after).date_naive();
        let mut dates = today.pred_opt()?.iter_days().take(MAX_SEARCHED_DAYS);
        let first_tick_on = |date: NaiveDate| {
            self.local_time_occurrences()
                .iter()
                .filter_map(|occurrence| {
                    self.run_times_on(date, *occurrence).find(|tick| *tick > after)
                })
                .min()
        };

        while let Some(date) = dates.next() {
            if let Some(tick) = first_tick_on(date) {
                // If the clock is set back across midnight, the next day can start before this one
                // ends.
                return dates.next().and_then(first_tick_on).into_iter().chain([tick]).min();
            }
        }
        None
    }

    /// Returns the last tick that is not later than `now`.
    pub(super) fn last_run_at_or_before(&self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let today = self.zone.local(now).date_naive();
        let mut date = today.succ_opt()?;
        let last_tick_on = |date: NaiveDate| {
            let ticks = self
                .local_time_occurrences()
                .iter()
                .flat_map(|occurrence| self.run_times_on(date, *occurrence));
            ticks.filter(|tick| *tick <= now).max()
        };

        for _ in 0..MAX_SEARCHED_DAYS {
            let last_tick = last_tick_on(date);
            date = date.pred_opt()?;
            if let Some(tick) = last_tick {
                return last_tick_on(date).into_iter().chain([tick]).max();
            }
        }
        None
    }

    /// Returns `true` if `date` matches the day, month and weekday fields.
    fn matches_date(&self, date: NaiveDate) -> bool {
        let fields = &self.fields;
        let in_set = |set: u64, number: u32| set & (1 << number) != 0;
        let matches_day = in_set(fields.days, date.day());
        let matches_weekday = in_set(fields.weekdays, date.weekday().num_days_from_sunday());

        let matches_day_fields = if fields.matches_day_or_weekday {
            matches_day || matches_weekday
        } else {
            matches_day && matches_weekday
        };
        matches_day_fields && in_set(fields.months, date.month())
    }

    /// Returns the occurrences of a local time at which this schedule ticks.
    const fn local_time_occurrences(&self) -> &'static [LocalTimeOccurrence] {
        if self.fields.hours == ALL_HOURS_MASK {
            &[LocalTimeOccurrence::First, LocalTimeOccurrence::Second]
        } else {
            &[LocalTimeOccurrence::FirstOrAfterDstGap]
        }
    }

    /// Returns the ticks on a local date for one kind of occurrence, in order. The times within a
    /// skipped hour may yield the same tick.
    fn run_times_on(
        &self,
        date: NaiveDate,
        occurrence: LocalTimeOccurrence,
    ) -> impl Iterator<Item = DateTime<Utc>> {
        let CronFields { minutes, hours, .. } = self.fields;
        let hours = if self.matches_date(date) { hours } else { 0 };
        let hours = (0..24).filter(move |hour| hours & (1 << hour) != 0);
        let times = hours.flat_map(move |hour| {
            let minutes = (0..60).filter(move |minute| minutes & (1 << minute) != 0);
            minutes.filter_map(move |minute| date.and_hms_opt(hour, minute, 0))
        });
        times.filter_map(move |time| to_utc(&self.zone, time, occurrence))
    }
}

/// A rule for converting a local time to UTC when the clock skips or repeats that time.
#[derive(Clone, Copy)]
enum LocalTimeOccurrence {
    /// The first or only occurrence of the local time. A skipped time has none.
    First,
    /// The first or only occurrence of the local time, or the end of the gap if the time is
    /// skipped.
    FirstOrAfterDstGap,
    /// The second occurrence of a repeated local time.
    Second,
}

/// Converts a local time to UTC. Returns `None` if the time has no such occurrence.
fn to_utc(
    zone: &Zone,
    time: NaiveDateTime,
    occurrence: LocalTimeOccurrence,
) -> Option<DateTime<Utc>> {
    match (zone.resolve_local_time(time)?, occurrence) {
        (LocalTimeMapping::Twice(_, second), LocalTimeOccurrence::Second) => Some(second),
        (_, LocalTimeOccurrence::Second)
        | (LocalTimeMapping::Never(_), LocalTimeOccurrence::First) => None,
        (LocalTimeMapping::Once(first) | LocalTimeMapping::Twice(first, _), _) => Some(first),
        (LocalTimeMapping::Never(gap_end), LocalTimeOccurrence::FirstOrAfterDstGap) => {
            Some(gap_end)
        }
    }
}
