//! Computes when schedules fire. Pure: the time is an argument, and every agent of a cluster gets
//! the same answers, which is what lets them claim the same tick.
//!
//! A **tick** is the nominal time, e.g. 03:00; it names the work. A tick *fires* a little later
//! where the schedule has splay or jitter.

use std::str::FromStr as _;
use std::time::Duration;

use chrono::{DateTime, Datelike as _, TimeDelta, Utc};
use cron::TimeUnitSpec;
use etcdr_schemas::config::{AgreementConfig, Config, Problem, ScheduleConfig};
use etcdr_schemas::units::{Span, UnitError};
use etcdr_schemas::{ClusterName, Sha256Digest, Zone};

use calendar::Calendar;

mod calendar;

/// Longest period of `@every`.
const MAX_PERIOD: Duration = Duration::from_secs(366 * 86_400);

/// Years in which ticks are computed: beyond them chrono's own arithmetic comes near its ends.
const YEARS: std::ops::Range<i32> = 1970..9000;

/// One schedule, understood.
#[derive(Debug, Clone)]
pub struct Schedule {
    name: String,
    cluster: ClusterName,
    ticks: Ticks,
    splay: Duration,
    jitter: Duration,
}

#[derive(Debug, Clone)]
enum Ticks {
    /// Multiples of so many seconds since 1970, so that agents that were started at different times
    /// agree.
    Every(i64),
    Calendar(Box<Calendar>),
}

impl Schedule {
    /// Reads a schedule of the configuration.
    ///
    /// # Errors
    /// What is wrong with the expression or the zone.
    pub fn parse(config: &ScheduleConfig, cluster: &ClusterName) -> Result<Self, ScheduleError> {
        let plain = Self::plain(&config.name, &config.cron, &config.time_zone, cluster)?;
        Ok(Self { splay: config.splay.0, jitter: config.jitter.0, ..plain })
    }

    /// A schedule without splay and jitter: pruning, defragmentation, compaction.
    ///
    /// # Errors
    /// As [`Schedule::parse`].
    pub fn plain(
        name: &str,
        cron: &str,
        time_zone: &str,
        cluster: &ClusterName,
    ) -> Result<Self, ScheduleError> {
        let (name, cluster) = (name.to_owned(), cluster.clone());
        let ticks = ticks(cron, zone(time_zone)?)?;
        Ok(Self { name, cluster, ticks, splay: Duration::ZERO, jitter: Duration::ZERO })
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The first tick after a moment; `None` when there is none that this program's calendar
    /// reaches.
    #[must_use]
    pub fn next_after(&self, after: DateTime<Utc>) -> Option<DateTime<Utc>> {
        if !YEARS.contains(&after.year()) {
            return None;
        }
        match &self.ticks {
            Ticks::Every(period) => {
                let last = after.timestamp().div_euclid(*period);
                DateTime::from_timestamp(last.checked_add(1)?.checked_mul(*period)?, 0)
            }
            Ticks::Calendar(calendar) => calendar.next_after(after),
        }
    }

    /// The latest tick that is not after `now`: the one to catch up with, however many were missed.
    #[must_use]
    pub fn last_at_or_before(&self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        if !YEARS.contains(&now.year()) {
            return None;
        }
        match &self.ticks {
            Ticks::Every(period) => {
                let last = now.timestamp().div_euclid(*period);
                DateTime::from_timestamp(last.checked_mul(*period)?, 0)
            }
            Ticks::Calendar(calendar) => calendar.last_at_or_before(now),
        }
    }

    /// When a tick fires: splay, which is always the same for one cluster, and jitter, which
    /// differs from tick to tick, are added. All agents of a cluster get the same.
    #[must_use]
    pub fn fires_at(&self, tick: DateTime<Utc>) -> DateTime<Utc> {
        let splay = share(self.splay, &[self.cluster.as_str()]);
        let second = tick.timestamp().to_string();
        let jitter = share(self.jitter, &[self.cluster.as_str(), &self.name, &second]);
        let later = TimeDelta::from_std(splay.saturating_add(jitter)).unwrap_or_default();
        tick.checked_add_signed(later).unwrap_or(tick)
    }
}

/// Ticks that are compared to find the shortest time between two.
const SAMPLE: usize = 200;

impl Ticks {
    /// The shortest time between two ticks that follow one another; `None` when there are not two.
    fn shortest(&self) -> Option<Duration> {
        let calendar = match self {
            Self::Every(period) => return u64::try_from(*period).ok().map(Duration::from_secs),
            Self::Calendar(calendar) => calendar,
        };
        // Any beginning will do; the answer must not depend on when it is asked.
        let first = calendar.next_after(DateTime::from_timestamp(1_700_000_000, 0)?)?;
        let ticks = std::iter::successors(Some(first), |tick| calendar.next_after(*tick));
        let ticks: Vec<_> = ticks.take(SAMPLE).collect();
        let gaps = ticks.windows(2).filter_map(|pair| match pair {
            [one, next] => (*next - *one).to_std().ok(),
            _ => None,
        });
        gaps.min()
    }
}

/// What is wrong with the jitter of a schedule: ticks that fire after the next one are never taken.
fn jitter(config: &ScheduleConfig) -> Option<String> {
    let ticks = ticks(&config.cron, zone(&config.time_zone).ok()?).ok()?;
    let shortest = ticks.shortest()?;
    (config.jitter.0 > shortest).then(|| {
        format!(
            "must not exceed the shortest interval between runs of {:?} ({}); otherwise a run \
             could start after the next one is due",
            config.cron,
            Span(shortest)
        )
    })
}

/// A part of `most` that only the texts decide. SHA-256, since it must be the same in every later
/// version.
fn share(most: Duration, texts: &[&str]) -> Duration {
    let most = u64::try_from(most.as_millis()).unwrap_or(u64::MAX);
    if most == 0 {
        return Duration::ZERO;
    }
    let digest = Sha256Digest::of(texts.join("\0").as_bytes());
    let number =
        digest.as_bytes().iter().take(8).fold(0u64, |sum, byte| (sum << 8) | u64::from(*byte));
    Duration::from_millis(number % most)
}

fn zone(name: &str) -> Result<Zone, ScheduleError> {
    name.parse().map_err(|_| ScheduleError::Zone(name.to_owned()))
}

fn ticks(cron: &str, zone: Zone) -> Result<Ticks, ScheduleError> {
    let cron = cron.trim();
    let five = match cron {
        "@hourly" => "0 * * * *",
        "@daily" | "@midnight" => "0 0 * * *",
        "@weekly" => "0 0 * * 0",
        "@monthly" => "0 0 1 * *",
        "@yearly" | "@annually" => "0 0 1 1 *",
        other => other,
    };
    if let Some(period) = five.strip_prefix("@every") {
        return every(period).map(Ticks::Every);
    }
    if five.starts_with('@') {
        return Err(ScheduleError::Short(five.to_owned()));
    }
    Ok(Ticks::Calendar(Box::new(Calendar::new(parse_fields(five)?, zone)?)))
}

fn every(text: &str) -> Result<i64, ScheduleError> {
    let Span(period) = text.parse()?;
    let whole = period.subsec_nanos() == 0 && !period.is_zero();
    match i64::try_from(period.as_secs()) {
        Ok(seconds) if whole && period <= MAX_PERIOD => Ok(seconds),
        _ => Err(ScheduleError::Period),
    }
}

/// Whether a moment is in the window of the full comparison of members: its minute is one that the
/// expression names. Without a window, or with one that is not understood, none is.
#[must_use]
pub fn in_window(config: &AgreementConfig, now: DateTime<Utc>) -> bool {
    let window = config.window.as_deref();
    let plain =
        |window| Schedule::plain("window", window, &config.time_zone, &ClusterName::default()).ok();
    let began = window.and_then(plain).and_then(|window| window.last_at_or_before(now));
    began.is_some_and(|began| now - began < TimeDelta::minutes(1))
}

/// What is wrong with the times of day and the zones of a whole configuration, by the paths of
/// their keys.
#[must_use]
pub fn check(config: &Config) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut check_key = |path: &str, cron: Option<&str>, time_zone: &str| {
        if let Err(what) = zone(time_zone) {
            problems.push(Problem::new(format!("{path}.time_zone"), what.to_string()));
        }
        if let Some(Err(what)) = cron.map(|cron| ticks(cron, Zone::UTC)) {
            problems.push(Problem::new(format!("{path}.cron"), what.to_string()));
        }
    };
    for (at, schedule) in config.schedules.iter().enumerate() {
        check_key(&format!("schedules[{at}]"), Some(&schedule.cron), &schedule.time_zone);
    }
    if let Some(time_zone) = &config.retention.time_zone {
        check_key("retention", None, time_zone);
    }
    check_key("prune", config.prune.cron.as_deref(), &config.prune.time_zone);
    check_key("drills", config.drills.cron.as_deref(), &config.drills.time_zone);
    if let Some(defragment) = &config.maintenance.defragment {
        check_key("maintenance.defragment", Some(&defragment.cron), &defragment.time_zone);
    }
    if let Some(compact) = &config.maintenance.compact {
        check_key("maintenance.compact", Some(&compact.cron), &compact.time_zone);
    }
    let AgreementConfig { window, time_zone, .. } = &config.agreement;
    if let Err(what) = zone(time_zone) {
        problems.push(Problem::new("agreement.time_zone", what.to_string()));
    }
    if let Some(Err(what)) = window.as_deref().map(|window| ticks(window, Zone::UTC)) {
        problems.push(Problem::new("agreement.window", what.to_string()));
    }
    for (at, schedule) in config.schedules.iter().enumerate() {
        let problem = jitter(schedule);
        problems.extend(problem.map(|what| Problem::new(format!("schedules[{at}].jitter"), what)));
    }
    problems
}

// Parses the five fields of a cron expression into sets.

/// The minutes, hours, days and months that an expression names: bit `n` stands for the number `n`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Fields {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    /// 0 is Sunday.
    weekdays: u64,
    /// Both kinds of day were given, so either of them is enough: the rule of Vixie's cron. A field
    /// that begins with `*` does not count as given.
    either_day: bool,
}

/// Reads five fields. Ranges, lists, steps and names are the cron crate's, for all but the weekday,
/// which that crate counts from 1 and the rest of the world from 0.
fn parse_fields(text: &str) -> Result<Fields, ScheduleError> {
    if text.len() > MAX_TEXT {
        return Err(ScheduleError::TooLong);
    }
    let fields: Vec<&str> = text.split_whitespace().collect();
    let [minute, hour, day, month, weekday] = fields[..] else {
        return Err(ScheduleError::Fields { text: text.to_owned(), count: fields.len() });
    };
    fits("minute", minute, false)?;
    fits("hour", hour, false)?;
    fits("day of month", day, false)?;
    fits("month", month, true)?;
    fits("day of week", weekday, true)?;
    let seconds_first = format!("0 {minute} {hour} {day} {month} *");
    let parsed = cron::Schedule::from_str(&seconds_first)
        .map_err(|error| ScheduleError::Cron { text: text.to_owned(), reason: one_line(&error) })?;
    Ok(Fields {
        minutes: set(parsed.minutes()),
        hours: set(parsed.hours()),
        days: set(parsed.days_of_month()),
        months: set(parsed.months()),
        weekdays: weekdays(weekday)?,
        either_day: !day.starts_with('*') && !weekday.starts_with('*'),
    })
}

fn set(unit: &impl TimeUnitSpec) -> u64 {
    unit.iter().filter(|ordinal| *ordinal < 64).fold(0, |set, ordinal| set | 1 << ordinal)
}

/// Refuses what other crons know and this one does not, by its name.
fn fits(name: &'static str, field: &str, names: bool) -> Result<(), ScheduleError> {
    let text = || field.to_owned();
    let upper = field.to_ascii_uppercase();
    let digits_and = |letter: char| {
        upper.split(',').any(|part| {
            part == letter.to_string()
                || part
                    .strip_suffix(letter)
                    .is_some_and(|rest| rest.ends_with(|c: char| c.is_ascii_digit()))
        })
    };
    if upper.contains('#') || digits_and('L') || digits_and('W') {
        return Err(ScheduleError::Unsupported { field: text(), name });
    }
    if upper.contains('?') {
        return Err(ScheduleError::AnyMark { field: text(), name });
    }
    let known = |c: char| c.is_ascii_digit() || matches!(c, '*' | ',' | '-' | '/');
    if let Some(bad) = field.chars().find(|c| !(known(*c) || names && c.is_ascii_alphabetic())) {
        return Err(ScheduleError::Letter { field: text(), name, bad });
    }
    Ok(())
}

/// The crate draws a picture of where it stopped; the first line says it.
fn one_line(error: &cron::error::Error) -> String {
    let text = error.to_string();
    let message = text.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default();
    message.trim().chars().take(120).collect()
}

const NAMES: [&str; 7] =
    ["sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday"];

/// Days of the week, 0 and 7 being Sunday.
fn weekdays(field: &str) -> Result<u64, ScheduleError> {
    let mut set = 0;
    for part in field.split(',') {
        let wrong = || ScheduleError::Weekday(part.to_owned());
        let (range, step) = match part.split_once('/') {
            Some((range, step)) => (range, step.parse().map_err(|_| wrong())?),
            None => (part, 1usize),
        };
        let (first, last) = match range.split_once('-') {
            _ if range == "*" => (0, 6),
            Some((first, last)) => {
                let (first, last) = (day(first).ok_or_else(wrong)?, day(last).ok_or_else(wrong)?);
                // `FRI-SUN` ends with the Sunday that comes then.
                (first, if last == 0 && first > 0 { 7 } else { last })
            }
            None if part.contains('/') => (day(range).ok_or_else(wrong)?, 6),
            None => {
                let day = day(range).ok_or_else(wrong)?;
                (day, day)
            }
        };
        if !(1..=7).contains(&step) || first > last {
            return Err(wrong());
        }
        for day in (first..=last).step_by(step) {
            set |= 1 << (day % 7);
        }
    }
    Ok(set)
}

fn day(text: &str) -> Option<u32> {
    let lower = text.to_ascii_lowercase();
    let named = NAMES.iter().position(|name| *name == lower || name[..3] == lower);
    match named {
        Some(day) => u32::try_from(day).ok(),
        None if lower.len() == 1 => lower.parse().ok().filter(|day| *day <= 7),
        None => None,
    }
}

// Why a schedule cannot be followed.

/// Longest expression that is parsed, in bytes.
const MAX_TEXT: usize = 256;

/// What is wrong with the expression or the zone of a schedule, as a sentence for whoever wrote it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    /// There is no such zone.
    #[error("unknown time zone {0:?}: expected an IANA name such as UTC or Europe/Berlin")]
    Zone(String),
    /// A short form that nobody knows.
    #[error(
        "unknown schedule {0:?}: expected @hourly, @daily, @midnight, @weekly, @monthly, @yearly, \
         @annually or an interval such as @every 10s"
    )]
    Short(String),
    /// The time after `@every` cannot be read.
    #[error(transparent)]
    Time(#[from] UnitError),
    /// The time after `@every` is no period.
    #[error("the @every interval must be in whole seconds, between 1s and one year")]
    Period,
    /// The expression is too long.
    #[error("the cron expression is longer than {} characters", MAX_TEXT)]
    TooLong,
    /// Not five fields.
    #[error(
        "a cron expression needs five fields (minute, hour, day of month, month, day of week), but \
         {text:?} has {count}"
    )]
    Fields {
        /// The expression.
        text: String,
        /// How many it has.
        count: usize,
    },
    /// The fields are not those of cron.
    #[error("invalid cron expression {text:?}: {reason}")]
    Cron {
        /// The expression.
        text: String,
        /// The parser's words.
        reason: String,
    },
    /// A field holds what other crons know.
    #[error("invalid {name} {field:?}: L, W and # are not supported; list the days instead")]
    Unsupported {
        /// The text of the field.
        field: String,
        /// What the field is.
        name: &'static str,
    },
    /// A field holds a question mark.
    #[error("invalid {name} {field:?}: ? is not supported; use * to match any value")]
    AnyMark {
        /// The text of the field.
        field: String,
        /// What the field is.
        name: &'static str,
    },
    /// A field holds a letter that no field may hold.
    #[error("invalid {name} {field:?}: unexpected character {bad:?}")]
    Letter {
        /// The text of the field.
        field: String,
        /// What the field is.
        name: &'static str,
        /// The letter.
        bad: char,
    },
    /// A part of the last field is no day of the week.
    #[error(
        "invalid day of week {0:?}: expected 0 to 7 or SUN to SAT, optionally with ranges, lists \
         and steps"
    )]
    Weekday(String),
    /// The expression never ticks, such as that of 30 February.
    #[error("the schedule never runs: it specifies a date that does not exist in any year")]
    NoSuchDay,
}

#[cfg(test)]
mod tests;
