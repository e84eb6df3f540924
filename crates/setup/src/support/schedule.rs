//! Computes the times of scheduled runs.
//!
//! The current time is always an argument, so every agent of a cluster computes the same times and
//! competes for the same lock.
//!
//! A **tick** is the nominal time of a run, such as 03:00, and identifies that run. If the schedule
//! has splay or jitter, the tick *fires* slightly later.

use std::str::FromStr as _;
use std::time::Duration;

use calendar::CronCalendar;
use chrono::{DateTime, Datelike as _, TimeDelta, Utc};
use cron::TimeUnitSpec;
use etcdr_schemas::config::{AgreementConfig, Config, Problem, ScheduleConfig};
use etcdr_schemas::units::{Span, UnitError};
use etcdr_schemas::{ClusterName, Sha256Digest, Zone};

mod calendar;

/// The maximum period of an `@every` schedule.
const MAX_SCHEDULE_PERIOD: Duration = Duration::from_secs(366 * 86_400);

/// The years for which ticks are computed. Beyond them, chrono's arithmetic approaches its limits.
const SUPPORTED_YEARS: std::ops::Range<i32> = 1970..9000;

/// A parsed schedule.
#[derive(Debug, Clone)]
pub struct Schedule {
    name: String,
    cluster: ClusterName,
    recurrence: Recurrence,
    /// The upper bound of a delay that is fixed for each cluster name.
    max_cluster_delay: Duration,
    /// The upper bound of a delay that varies from tick to tick.
    jitter: Duration,
}

/// The rule that determines the ticks of a schedule.
#[derive(Debug, Clone)]
enum Recurrence {
    /// A period in seconds. The ticks are multiples of it since the Unix epoch, so agents agree on
    /// them regardless of when they started.
    Every(i64),
    /// A cron expression in a time zone.
    Calendar(Box<CronCalendar>),
}

impl Schedule {
    /// Parses a schedule from the configuration.
    ///
    /// # Errors
    /// Fails if the cron expression or the time zone is invalid.
    pub fn parse(config: &ScheduleConfig, cluster: &ClusterName) -> Result<Self, ScheduleError> {
        let plain = Self::plain(&config.name, &config.cron, &config.time_zone, cluster)?;
        Ok(Self { max_cluster_delay: config.splay.0, jitter: config.jitter.0, ..plain })
    }

    /// Parses a schedule without splay or jitter, as used for pruning, defragmentation and
    /// compaction.
    ///
    /// # Errors
    /// Fails if the cron expression or the time zone is invalid.
    pub fn plain(
        name: &str,
        cron: &str,
        time_zone: &str,
        cluster: &ClusterName,
    ) -> Result<Self, ScheduleError> {
        let recurrence = parse_recurrence(cron, parse_time_zone(time_zone)?)?;
        Ok(Self {
            name: name.to_owned(),
            cluster: cluster.clone(),
            recurrence,
            max_cluster_delay: Duration::ZERO,
            jitter: Duration::ZERO,
        })
    }

    /// Returns the name of the schedule.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the first tick that is later than `after`, or `None` if there is none in the
    /// supported date range.
    #[must_use]
    pub fn next_after(&self, after: DateTime<Utc>) -> Option<DateTime<Utc>> {
        if !SUPPORTED_YEARS.contains(&after.year()) {
            return None;
        }

        match &self.recurrence {
            Recurrence::Every(period) => {
                let elapsed_periods = after.timestamp().div_euclid(*period);
                DateTime::from_timestamp(elapsed_periods.checked_add(1)?.checked_mul(*period)?, 0)
            }
            Recurrence::Calendar(calendar) => calendar.next_run_after(after),
        }
    }

    /// Returns the last tick that is not later than `now`. This is the only tick to catch up on,
    /// however many were missed.
    #[must_use]
    pub fn last_at_or_before(&self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        if !SUPPORTED_YEARS.contains(&now.year()) {
            return None;
        }

        match &self.recurrence {
            Recurrence::Every(period) => {
                let elapsed_periods = now.timestamp().div_euclid(*period);
                DateTime::from_timestamp(elapsed_periods.checked_mul(*period)?, 0)
            }
            Recurrence::Calendar(calendar) => calendar.last_run_at_or_before(now),
        }
    }

    /// Returns the time at which `tick` fires, after adding splay and jitter. The splay is fixed
    /// for each cluster, and the jitter varies by tick. All agents of a cluster compute the same
    /// time.
    #[must_use]
    pub fn fires_at(&self, tick: DateTime<Utc>) -> DateTime<Utc> {
        let splay = deterministic_delay(self.max_cluster_delay, &[self.cluster.as_str()]);
        let timestamp = tick.timestamp().to_string();
        let jitter =
            deterministic_delay(self.jitter, &[self.cluster.as_str(), &self.name, &timestamp]);

        let delay = TimeDelta::from_std(splay.saturating_add(jitter)).unwrap_or_default();
        tick.checked_add_signed(delay).unwrap_or(tick)
    }
}

/// The number of consecutive ticks to sample when searching for the shortest interval.
const SAMPLED_RUN_TIMES: usize = 200;

impl Recurrence {
    /// Returns the shortest interval between consecutive ticks, or `None` if there are fewer than
    /// two ticks.
    fn shortest_interval(&self) -> Option<Duration> {
        let calendar = match self {
            Self::Every(period) => return u64::try_from(*period).ok().map(Duration::from_secs),
            Self::Calendar(calendar) => calendar,
        };

        // The start is arbitrary but fixed, so that the result does not depend on the current time.
        let first = calendar.next_run_after(DateTime::from_timestamp(1_700_000_000, 0)?)?;
        let ticks = std::iter::successors(Some(first), |tick| calendar.next_run_after(*tick));
        let ticks: Vec<_> = ticks.take(SAMPLED_RUN_TIMES).collect();

        let gaps = ticks.windows(2).filter_map(|pair| match pair {
            [tick, next] => (*next - *tick).to_std().ok(),
            _ => None,
        });
        gaps.min()
    }
}

/// Returns an error message if the jitter exceeds the shortest interval between ticks. A tick that
/// fires after the next one is due would never run.
fn check_jitter(config: &ScheduleConfig) -> Option<String> {
    let recurrence =
        parse_recurrence(&config.cron, parse_time_zone(&config.time_zone).ok()?).ok()?;
    let shortest_interval = recurrence.shortest_interval()?;

    (config.jitter.0 > shortest_interval).then(|| {
        format!(
            "must not exceed the shortest interval between runs of {:?} ({}); otherwise a run \
             could start after the next one is due",
            config.cron,
            Span(shortest_interval)
        )
    })
}

/// Returns a pseudorandom delay below `max` that depends only on `seeds`. It uses SHA-256, because
/// the result must be the same in every etcdr version.
fn deterministic_delay(max: Duration, seeds: &[&str]) -> Duration {
    let max_millis = u64::try_from(max.as_millis()).unwrap_or(u64::MAX);
    if max_millis == 0 {
        return Duration::ZERO;
    }

    let digest = Sha256Digest::of(seeds.join("\0").as_bytes());
    let hash =
        digest.as_bytes().iter().take(8).fold(0u64, |sum, byte| (sum << 8) | u64::from(*byte));
    Duration::from_millis(hash % max_millis)
}

fn parse_time_zone(name: &str) -> Result<Zone, ScheduleError> {
    name.parse().map_err(|_| ScheduleError::Zone(name.to_owned()))
}

/// Parses a five-field cron expression, a shorthand such as `@daily`, or an `@every` period.
fn parse_recurrence(cron: &str, zone: Zone) -> Result<Recurrence, ScheduleError> {
    let cron = cron.trim();
    let expression = match cron {
        "@hourly" => "0 * * * *",
        "@daily" | "@midnight" => "0 0 * * *",
        "@weekly" => "0 0 * * 0",
        "@monthly" => "0 0 1 * *",
        "@yearly" | "@annually" => "0 0 1 1 *",
        other => other,
    };

    if let Some(period) = expression.strip_prefix("@every") {
        return parse_period_seconds(period).map(Recurrence::Every);
    }
    if expression.starts_with('@') {
        return Err(ScheduleError::Short(expression.to_owned()));
    }
    Ok(Recurrence::Calendar(Box::new(CronCalendar::new(parse_cron_fields(expression)?, zone)?)))
}

/// Parses the duration after `@every`, and returns it in seconds.
fn parse_period_seconds(text: &str) -> Result<i64, ScheduleError> {
    let Span(period) = text.parse()?;
    let is_whole_seconds = period.subsec_nanos() == 0 && !period.is_zero();
    match i64::try_from(period.as_secs()) {
        Ok(seconds) if is_whole_seconds && period <= MAX_SCHEDULE_PERIOD => Ok(seconds),
        _ => Err(ScheduleError::Period),
    }
}

/// Returns `true` if `now` is within the window for full member comparisons, which consists of the
/// minutes that the window's cron expression matches. A missing or invalid window never matches.
#[must_use]
pub fn in_window(config: &AgreementConfig, now: DateTime<Utc>) -> bool {
    let window = config.window.as_deref();
    let parse_window =
        |window| Schedule::plain("window", window, &config.time_zone, &ClusterName::default()).ok();
    let last_tick = window.and_then(parse_window).and_then(|window| window.last_at_or_before(now));
    last_tick.is_some_and(|last_tick| now - last_tick < TimeDelta::minutes(1))
}

/// Validates all cron expressions, time zones and jitters in a configuration. Returns a problem for
/// each invalid value, with the path of its setting.
#[must_use]
pub fn check(config: &Config) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut check_section = |path: &str, cron: Option<&str>, time_zone: &str| {
        if let Err(error) = parse_time_zone(time_zone) {
            problems.push(Problem::new(format!("{path}.time_zone"), error.to_string()));
        }
        if let Some(Err(error)) = cron.map(|cron| parse_recurrence(cron, Zone::UTC)) {
            problems.push(Problem::new(format!("{path}.cron"), error.to_string()));
        }
    };

    for (index, schedule) in config.schedules.iter().enumerate() {
        check_section(&format!("schedules[{index}]"), Some(&schedule.cron), &schedule.time_zone);
    }
    if let Some(time_zone) = &config.retention.time_zone {
        check_section("retention", None, time_zone);
    }
    check_section("prune", config.prune.cron.as_deref(), &config.prune.time_zone);
    check_section("drills", config.drills.cron.as_deref(), &config.drills.time_zone);
    if let Some(defragment) = &config.maintenance.defragment {
        check_section("maintenance.defragment", Some(&defragment.cron), &defragment.time_zone);
    }
    if let Some(compact) = &config.maintenance.compact {
        check_section("maintenance.compact", Some(&compact.cron), &compact.time_zone);
    }

    let AgreementConfig { window, time_zone, .. } = &config.agreement;
    if let Err(error) = parse_time_zone(time_zone) {
        problems.push(Problem::new("agreement.time_zone", error.to_string()));
    }
    if let Some(Err(error)) = window.as_deref().map(|window| parse_recurrence(window, Zone::UTC)) {
        problems.push(Problem::new("agreement.window", error.to_string()));
    }

    for (index, schedule) in config.schedules.iter().enumerate() {
        let problem = check_jitter(schedule);
        problems.extend(
            problem.map(|message| Problem::new(format!("schedules[{index}].jitter"), message)),
        );
    }
    problems
}

// Parsing of five-field cron expressions.

/// The fields of a cron expression as bit sets, in which bit `n` represents the value `n`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct CronFields {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    /// The days of the week. Bit 0 is Sunday.
    weekdays: u64,
    /// Whether a date needs to match only one of the day of month and the day of week. As in Vixie
    /// cron, this applies if both fields are restricted, meaning that neither starts with `*`.
    matches_day_or_weekday: bool,
}

/// Parses a five-field cron expression. The `cron` crate parses every field except the day of week,
/// which that crate numbers from 1 instead of the usual 0.
fn parse_cron_fields(text: &str) -> Result<CronFields, ScheduleError> {
    if text.len() > MAX_CRON_EXPRESSION_BYTES {
        return Err(ScheduleError::TooLong);
    }

    let fields: Vec<&str> = text.split_whitespace().collect();
    let [minute, hour, day, month, weekday] = fields[..] else {
        return Err(ScheduleError::Fields { text: text.to_owned(), count: fields.len() });
    };

    validate_cron_field("minute", minute, false)?;
    validate_cron_field("hour", hour, false)?;
    validate_cron_field("day of month", day, false)?;
    validate_cron_field("month", month, true)?;
    validate_cron_field("day of week", weekday, true)?;

    let minute = expand_whole_steps(minute, 60);
    let hour = expand_whole_steps(hour, 24);
    let with_seconds = format!("0 {minute} {hour} {day} {month} *");
    let parsed = cron::Schedule::from_str(&with_seconds).map_err(|error| ScheduleError::Cron {
        text: text.to_owned(),
        reason: summarize_cron_error(&error),
    })?;
    Ok(CronFields {
        minutes: to_bit_set(parsed.minutes()),
        hours: to_bit_set(parsed.hours()),
        days: to_bit_set(parsed.days_of_month()),
        months: to_bit_set(parsed.months()),
        weekdays: parse_weekdays(weekday)?,
        matches_day_or_weekday: !day.starts_with('*') && !weekday.starts_with('*'),
    })
}

/// Replaces each range whose step is the number of values in the field, such as the hours `*/24`,
/// with its first value. The `cron` crate rejects that step.
///
/// Longer steps stay invalid. Other parsers accept the minutes `*/90`, but run them every hour.
fn expand_whole_steps(field: &str, value_count: u32) -> String {
    let first_value = |part: &str| {
        let (range, step) = part.split_once('/')?;
        let (first, last) = if range == "*" {
            (0, 0)
        } else {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            (first.parse().ok()?, last.parse().ok()?)
        };
        (step.parse() == Ok(value_count) && (first..value_count).contains(&last))
            .then(|| first.to_string())
    };
    let parts = field.split(',').map(|part| first_value(part).unwrap_or_else(|| part.to_owned()));
    parts.collect::<Vec<_>>().join(",")
}

fn to_bit_set(unit: &impl TimeUnitSpec) -> u64 {
    unit.iter().filter(|ordinal| *ordinal < 64).fold(0, |set, ordinal| set | 1 << ordinal)
}

/// Rejects unsupported syntax in one field, with a specific error for the extensions of other cron
/// implementations. `allows_names` permits letters, for month and weekday names.
fn validate_cron_field(
    name: &'static str,
    field: &str,
    allows_names: bool,
) -> Result<(), ScheduleError> {
    let field_text = || field.to_owned();
    let upper = field.to_ascii_uppercase();
    let has_modifier = |letter: char| {
        upper.split(',').any(|part| {
            part == letter.to_string()
                || part
                    .strip_suffix(letter)
                    .is_some_and(|rest| rest.ends_with(|c: char| c.is_ascii_digit()))
        })
    };

    if upper.contains('#') || has_modifier('L') || has_modifier('W') {
        return Err(ScheduleError::Unsupported { field: field_text(), name });
    }
    if upper.contains('?') {
        return Err(ScheduleError::AnyMark { field: field_text(), name });
    }

    let is_allowed = |c: char| c.is_ascii_digit() || matches!(c, '*' | ',' | '-' | '/');
    if let Some(bad) =
        field.chars().find(|c| !(is_allowed(*c) || allows_names && c.is_ascii_alphabetic()))
    {
        return Err(ScheduleError::Letter { field: field_text(), name, bad });
    }
    Ok(())
}

/// Returns the last non-empty line of a `cron` crate error. The preceding lines only illustrate the
/// position of the error.
fn summarize_cron_error(error: &cron::error::Error) -> String {
    let text = error.to_string();
    let message = text.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default();
    message.trim().chars().take(120).collect()
}

const WEEKDAY_NAMES: [&str; 7] =
    ["sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday"];

/// Parses the day-of-week field into a bit set. Both 0 and 7 mean Sunday.
fn parse_weekdays(field: &str) -> Result<u64, ScheduleError> {
    let mut set = 0;
    for part in field.split(',') {
        let invalid = || ScheduleError::Weekday(part.to_owned());
        let (range, step) = match part.split_once('/') {
            Some((range, step)) => (range, step.parse().map_err(|_| invalid())?),
            None => (part, 1usize),
        };
        let (first, last) = match range.split_once('-') {
            _ if range == "*" => (0, 6),
            Some((first, last)) => {
                let first = parse_weekday(first).ok_or_else(invalid)?;
                let last = parse_weekday(last).ok_or_else(invalid)?;
                // A range such as `FRI-SUN` ends on the following Sunday.
                (first, if last == 0 && first > 0 { 7 } else { last })
            }
            None if part.contains('/') => (parse_weekday(range).ok_or_else(invalid)?, 6),
            None => {
                let day = parse_weekday(range).ok_or_else(invalid)?;
                (day, day)
            }
        };

        if !(1..=7).contains(&step) || first > last {
            return Err(invalid());
        }
        for day in (first..=last).step_by(step) {
            set |= 1 << (day % 7);
        }
    }
    Ok(set)
}

/// Parses one day of the week: a full name, a three-letter abbreviation, or a digit from 0 to 7.
fn parse_weekday(text: &str) -> Option<u32> {
    let lower = text.to_ascii_lowercase();
    let name_index = WEEKDAY_NAMES.iter().position(|name| *name == lower || name[..3] == lower);
    match name_index {
        Some(day) => u32::try_from(day).ok(),
        None if lower.len() == 1 => lower.parse().ok().filter(|day| *day <= 7),
        None => None,
    }
}

// Errors.

/// The maximum length of a cron expression.
const MAX_CRON_EXPRESSION_BYTES: usize = 256;

/// An error in the cron expression or the time zone of a schedule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    /// The time zone is unknown.
    #[error("unknown time zone {0:?}: expected an IANA name such as UTC or Europe/Berlin")]
    Zone(String),
    /// The `@` shorthand is unknown.
    #[error(
        "unknown schedule {0:?}: expected @hourly, @daily, @midnight, @weekly, @monthly, @yearly, \
         @annually or an interval such as @every 10s"
    )]
    Short(String),
    /// The duration after `@every` cannot be parsed.
    #[error(transparent)]
    Time(#[from] UnitError),
    /// The duration after `@every` is zero, too long, or not a whole number of seconds.
    #[error("the @every interval must be in whole seconds, between 1s and one year")]
    Period,
    /// The expression is too long.
    #[error("the cron expression is longer than {} characters", MAX_CRON_EXPRESSION_BYTES)]
    TooLong,
    /// The expression does not have exactly five fields.
    #[error(
        "a cron expression needs five fields (minute, hour, day of month, month, day of week), but \
         {text:?} has {count}"
    )]
    Fields {
        /// The expression.
        text: String,
        /// The number of fields in the expression.
        count: usize,
    },
    /// The cron parser rejected the expression.
    #[error("invalid cron expression {text:?}: {reason}")]
    Cron {
        /// The expression.
        text: String,
        /// The parser's error message.
        reason: String,
    },
    /// A field uses `L`, `W` or `#`, which only some cron implementations support.
    #[error("invalid {name} {field:?}: L, W and # are not supported; list the days instead")]
    Unsupported {
        /// The text of the field.
        field: String,
        /// The name of the field, such as `day of month`.
        name: &'static str,
    },
    /// A field contains a question mark.
    #[error("invalid {name} {field:?}: `?` is not supported; use `*` to match any value")]
    AnyMark {
        /// The text of the field.
        field: String,
        /// The name of the field, such as `day of month`.
        name: &'static str,
    },
    /// A field contains a character that is not allowed in it.
    #[error("invalid {name} {field:?}: unexpected character {bad:?}")]
    Letter {
        /// The text of the field.
        field: String,
        /// The name of the field, such as `day of month`.
        name: &'static str,
        /// The invalid character.
        bad: char,
    },
    /// An element of the day-of-week field is invalid.
    #[error(
        "invalid day of week {0:?}: expected 0 to 7 or SUN to SAT, optionally with ranges, lists \
         and steps"
    )]
    Weekday(String),
    /// The expression matches no date, for example because it specifies February 30.
    #[error("the schedule never runs: it specifies a date that does not exist in any year")]
    NoSuchDay,
}

#[cfg(test)]
mod tests;
