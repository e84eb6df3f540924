//! Parses time arguments such as `02:41`, `5m` or a date, with an optional UTC offset.
//!
//! Without an offset, a time of day or a date alone is in the local time zone. A date with a time
//! could also be copied from etcdr's tables, which are in UTC, so it needs an offset wherever the
//! two differ.

use std::iter::successors;
use std::sync::{Mutex, OnceLock, PoisonError};

use chrono::{
    DateTime, Datelike as _, FixedOffset, Local, NaiveDate, NaiveDateTime, NaiveTime, Offset as _,
    SecondsFormat, SubsecRound as _, TimeDelta, TimeZone, Utc, Weekday,
};
use clap::builder::ValueParser;
use clap::{Arg, Command, value_parser};
use etcdr_repository::{Error, SnapshotName, names};
use etcdr_schemas::config::{AmbiguousPeriod, Period};
use etcdr_schemas::units::{LocalTimeMapping, Span, Zone};
use etcdr_schemas::{Notice, NoticeKind};

use crate::{context, details, environment, output};

const TIME_FORMAT_HINT: &str = "expected a time such as 02:41, 5m (ago), 2026-11-22, \
    \"2026-11-22 07:00Z\" or 2026-11-22T07:00:00+01:00";

/// The notes that have not been printed yet, each with whether its time was ambiguous.
static PENDING_NOTES: Mutex<Vec<(Notice, bool)>> = Mutex::new(Vec::new());
/// The value of `--quiet`, once the arguments have been parsed.
static IS_QUIET: OnceLock<bool> = OnceLock::new();

/// Installs the parsers from this module on every snapshot name and time argument of `command` and
/// its subcommands.
pub(crate) fn install_time_parsers(command: Command) -> Command {
    let set_parser = |arg: Arg| match &arg {
        _ if is_snapshot_name_arg(&arg) => arg.value_parser(parse_snapshot_name),
        _ if has_value_type(&arg, value_parser!(DateTime<Utc>)) => arg.value_parser(parse_time),
        _ => arg,
    };
    command.mut_args(set_parser).mut_subcommands(install_time_parsers)
}

/// Returns `true` if `arg` takes the name of a snapshot or a point in time.
pub(crate) fn is_snapshot_name_arg(arg: &Arg) -> bool {
    has_value_type(arg, value_parser!(SnapshotName))
}

/// Returns `true` if `arg` is parsed into the same type that `parser` produces.
fn has_value_type(arg: &Arg, parser: impl Into<ValueParser>) -> bool {
    arg.get_value_parser().type_id() == parser.into().type_id()
}

/// Parses the name of a snapshot or a point in time.
pub(crate) fn parse_snapshot_name(text: &str) -> Result<SnapshotName, Error> {
    if text.starts_with("now-") && parse_duration_ago(text).is_some() {
        return SnapshotName::parse_with_file_names(&format!("@{text}"), parse_time);
    }
    SnapshotName::parse_with_file_names(text, parse_time)
}

/// Returns `true` if `text` has the form of a time.
pub(crate) fn is_time(text: &str) -> bool {
    resolve_time(text, context::now(), &InputTimeZone::Offset(Utc.fix())).is_ok()
}

/// Parses a time. Unless the input is an exact timestamp, notes its interpretation.
pub(crate) fn parse_time(text: &str) -> Result<DateTime<Utc>, String> {
    parse_and_report_time(text, context::now())
}

/// Parses a day in UTC, such as `2026-10-01` or `30d`.
pub(crate) fn parse_utc_day(text: &str) -> Result<NaiveDate, String> {
    if let Ok(period) = text.parse::<Period>()
        && let Some(AmbiguousPeriod { meanings: [longer, _], .. }) = period.ambiguity()
    {
        return Err(format!("{text} is ambiguous: for {}, write {}", longer.unit, longer.spelling));
    }

    let instant = resolve_time(text, context::now(), &InputTimeZone::Offset(Utc.fix()));
    let hint = "expected a day such as 2026-10-01, or 30d (ago)";
    instant.map(|instant| instant.date_naive()).map_err(|_| hint.to_owned())
}

/// Prints the notes on the times that were parsed before `--quiet` and `--wide` were known, and
/// lets later ones be printed at once.
pub(crate) fn start_printing_notes(quiet: bool) {
    IS_QUIET.get_or_init(|| quiet);
    print_pending_notes();
}

/// Parses the end of a period that starts at `from`. A time of day refers to its first occurrence
/// at or after `from`.
pub(crate) fn parse_end_time(text: &str, from: DateTime<Utc>) -> Result<DateTime<Utc>, String> {
    let is_time_of_day =
        parse_time_of_day(split_utc_offset(text.trim_start_matches('@')).0).is_some();
    let end_of_first_day = from.checked_add_signed(TimeDelta::days(1) - TimeDelta::milliseconds(1));
    parse_and_report_time(
        text,
        end_of_first_day.filter(|_| is_time_of_day).unwrap_or_else(context::now),
    )
}

/// Parses a time relative to `now`, and notes its interpretation unless it is an exact timestamp.
fn parse_and_report_time(text: &str, now: DateTime<Utc>) -> Result<DateTime<Utc>, String> {
    let text = text.strip_prefix('@').unwrap_or(text);
    if let Ok(exact) = text.parse() {
        return Ok(exact);
    }

    let named_zone = environment::non_empty_variable("TZ").and_then(|name| name.parse().ok());
    let zone = named_zone.map_or(InputTimeZone::System, InputTimeZone::Named);
    let instant = resolve_time(text, now.trunc_subsecs(3), &zone)?;

    let local = zone.to_local(instant);
    let local_suffix = if local.naive_local() == instant.naive_utc() {
        String::new()
    } else {
        local.format(" (%Y-%m-%d %H:%M:%S %:z local time)").to_string()
    };
    let utc = instant.format("%Y-%m-%d %H:%M:%S%.f UTC");
    let note = NoticeKind::TimeResolved.with(format!("interpreting {text} as {utc}{local_suffix}"));

    let is_ambiguous = is_ambiguous(text, instant, context::now(), &zone);
    PENDING_NOTES.lock().unwrap_or_else(PoisonError::into_inner).push((note, is_ambiguous));
    print_pending_notes();
    Ok(instant)
}

/// Returns `true` if the user could have meant another instant by `text`: the same time in UTC,
/// which etcdr's tables show, or the same time of day today.
fn is_ambiguous(
    text: &str,
    instant: DateTime<Utc>,
    now: DateTime<Utc>,
    zone: &InputTimeZone,
) -> bool {
    if parse_duration_ago(text).is_some() || parse_absolute_time(text).is_some() {
        return false;
    }

    let (rest, offset) = split_utc_offset(text);
    let local = zone.to_local(instant);
    let is_other_day = local.date_naive() != zone.to_local(now).date_naive();
    (offset.is_none() && local.naive_local() != instant.naive_utc())
        || (parse_time_of_day(rest).is_some() && is_other_day)
}

fn print_pending_notes() {
    let Some(is_quiet) = IS_QUIET.get() else { return };
    let mut pending = PENDING_NOTES.lock().unwrap_or_else(PoisonError::into_inner);
    for (note, is_ambiguous) in pending.drain(..) {
        if !is_quiet && (is_ambiguous || details::are_enabled()) {
            output::print_notice(&note);
        }
    }
}

/// The time zone in which a time argument is interpreted.
enum InputTimeZone {
    /// The zone named in `TZ`. Its rules are built into the binary, so it also works in container
    /// images without time zone files.
    Named(Zone),
    /// The system's local time zone.
    System,
    /// A fixed offset that was part of the argument.
    Offset(FixedOffset),
}

impl InputTimeZone {
    /// Converts a UTC instant to the local time in this zone.
    fn to_local(&self, instant: DateTime<Utc>) -> DateTime<FixedOffset> {
        match self {
            Self::Named(zone) => zone.local(instant),
            Self::System => instant.with_timezone(&Local).fixed_offset(),
            Self::Offset(offset) => instant.with_timezone(offset),
        }
    }

    /// Formats an instant with this zone's offset, as an argument that has one meaning.
    fn format_exact(&self, instant: DateTime<Utc>) -> String {
        self.to_local(instant).to_rfc3339_opts(SecondsFormat::AutoSi, true)
    }

    /// Returns the instants at which this zone has the local time `local`. When the UTC offset
    /// changes, a local time can occur twice or not at all.
    fn instants_at(&self, local: NaiveDateTime) -> Vec<DateTime<Utc>> {
        fn instants_in(zone: &impl TimeZone, local: NaiveDateTime) -> Vec<DateTime<Utc>> {
            let mapping = zone.from_local_datetime(&local).map(|instant| instant.to_utc());
            let mut instants: Vec<_> =
                mapping.earliest().into_iter().chain(mapping.latest()).collect();
            instants.dedup();
            instants
        }

        match self {
            Self::System => instants_in(&Local, local),
            Self::Offset(offset) => instants_in(offset, local),
            Self::Named(zone) => match zone.resolve_local_time(local) {
                Some(LocalTimeMapping::Once(instant)) => vec![instant],
                Some(LocalTimeMapping::Twice(first, second)) => vec![first, second],
                Some(LocalTimeMapping::Never(_)) | None => Vec::new(),
            },
        }
    }
}

/// Converts `text` to a single instant. A time of day refers to its most recent occurrence at or
/// before `now`.
fn resolve_time(
    text: &str,
    now: DateTime<Utc>,
    local_zone: &InputTimeZone,
) -> Result<DateTime<Utc>, String> {
    if let Some(instant) = parse_absolute_time(text) {
        return Ok(instant);
    }
    let (rest, offset) = split_utc_offset(without_weekday(text));
    let explicit_zone = offset.map(InputTimeZone::Offset);
    let zone = explicit_zone.as_ref().unwrap_or(local_zone);

    let mut instants = if let Some(time) = parse_time_of_day(rest) {
        // Search three days, because a daylight saving change may have skipped this time yesterday.
        let today = zone.to_local(now).date_naive();
        let days = successors(Some(today), NaiveDate::pred_opt).take(3);
        let past_instants = |day: NaiveDate| -> Vec<_> {
            zone.instants_at(day.and_time(time))
                .into_iter()
                .filter(|instant| *instant <= now)
                .collect()
        };
        days.map(past_instants).find(|instants| !instants.is_empty()).unwrap_or_default()
    } else if let Some(local) = parse_journal_time(rest, zone.to_local(now).naive_local()) {
        zone.instants_at(local)
    } else if let Ok(day) = rest.parse::<NaiveDate>() {
        zone.instants_at(day.into())
    } else if let Some(in_utc) = names::parse_datetime(rest) {
        let instants = zone.instants_at(in_utc.naive_utc());
        if explicit_zone.is_none() && instants != [in_utc] {
            return Err(describe_missing_offset(text, zone, &instants, in_utc));
        }
        instants
    } else {
        parse_duration_ago(text).and_then(|ago| now.checked_sub_signed(ago)).into_iter().collect()
    };

    instants.retain(|instant| (1000..=9999).contains(&instant.year()));
    match instants[..] {
        [instant] => Ok(instant),
        [first, second] => Err(format!(
            "{text} is ambiguous because the clocks were set back: use {} or {}",
            zone.format_exact(first),
            zone.format_exact(second)
        )),
        _ => Err(TIME_FORMAT_HINT.to_owned()),
    }
}

/// Returns the error for a date with a time, which means `in_utc` or one of the `local` instants.
fn describe_missing_offset(
    text: &str,
    zone: &InputTimeZone,
    local: &[DateTime<Utc>],
    in_utc: DateTime<Utc>,
) -> String {
    let utc = in_utc.to_rfc3339_opts(SecondsFormat::AutoSi, true);
    if local.is_empty() {
        return format!("{text} does not exist in local time: use {utc} for UTC");
    }
    let local: Vec<_> = local.iter().map(|instant| zone.format_exact(*instant)).collect();
    format!("{text} has no time zone: use {} for local time, or {utc} for UTC", local.join(" or "))
}

/// Parses the times of `kubectl describe`, and Unix time in seconds or milliseconds.
fn parse_absolute_time(text: &str) -> Option<DateTime<Utc>> {
    if let Ok(time) = DateTime::parse_from_rfc2822(text) {
        return Some(time.to_utc());
    }
    let whole = text.split('.').next()?;
    match whole.len() {
        _ if !whole.bytes().all(|byte| byte.is_ascii_digit()) => None,
        10 => NaiveDateTime::parse_from_str(text, "%s%.f").ok().map(|time| time.and_utc()),
        13 => DateTime::from_timestamp_millis(text.parse().ok()?),
        _ => None,
    }
}

/// Removes the weekday with which systemd starts a time.
fn without_weekday(text: &str) -> &str {
    match text.split_once(' ') {
        Some((first, rest)) if first.parse::<Weekday>().is_ok() => rest,
        _ => text,
    }
}

/// Parses a time of journalctl, such as `Jan 08 15:04:58`, as its last occurrence before `now`.
fn parse_journal_time(text: &str, now: NaiveDateTime) -> Option<NaiveDateTime> {
    for year in [now.year(), now.year() - 1] {
        let parsed =
            NaiveDateTime::parse_from_str(&format!("{year} {text}"), "%Y %b %d %H:%M:%S%.f");
        if let Ok(time) = parsed
            && time <= now
        {
            return Some(time);
        }
    }
    None
}

fn parse_time_of_day(text: &str) -> Option<NaiveTime> {
    ["%H:%M", "%H:%M:%S%.f"].iter().find_map(|format| NaiveTime::parse_from_str(text, format).ok())
}

/// Parses a duration before now, such as `5m`. The unit is required, because a bare number could
/// mean a revision or an hour.
fn parse_duration_ago(text: &str) -> Option<TimeDelta> {
    let period = text.strip_prefix("now-").or_else(|| text.strip_prefix('-'));
    let Span(span) = period.unwrap_or(text).parse().ok()?;
    TimeDelta::from_std(span).ok().filter(|_| text.ends_with(char::is_alphabetic))
}

/// Splits off a trailing UTC offset: `Z`, `UTC`, `+01:00`, `+0100` or `+01`.
fn split_utc_offset(text: &str) -> (&str, Option<FixedOffset>) {
    if let Some(rest) = text.strip_suffix('Z').or_else(|| text.strip_suffix("UTC")) {
        return (rest.trim_end(), FixedOffset::east_opt(0));
    }

    let Some(sign_index) = text.rfind(['+', '-']) else { return (text, None) };
    let (rest, suffix) = text.split_at(sign_index);
    let offset = match suffix.len() - usize::from(suffix.contains(':')) {
        5 => suffix.parse(),
        // Unless a time of day precedes it, `-22` is the day of a date.
        3 if suffix.starts_with('+') || rest.contains(':') => format!("{suffix}:00").parse(),
        _ => return (text, None),
    };

    match offset {
        Ok(offset) => (rest.trim_end(), Some(offset)),
        Err(_) => (text, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve_in_berlin(text: &str, now: &str) -> Result<String, String> {
        let zone = InputTimeZone::Named("Europe/Berlin".parse().unwrap());
        let instant = resolve_time(text, format!("2026-{now}:00Z").parse().unwrap(), &zone)?;
        Ok(instant.format("%m-%dT%H:%M:%S%.f").to_string())
    }

    #[test]
    fn day_is_not_counted_back_in_a_unit_that_may_be_months() {
        assert!(parse_utc_day("3m").is_err());
        assert!(parse_utc_day("3mo").is_ok() && parse_utc_day("2026-10-01").is_ok());
    }

    #[test]
    fn times_resolve_in_local_zone_to_latest_occurrence() {
        let cases = [
            ("02:41", "11-22T07:00", "11-22T01:41:00"),
            ("2:41:10.118", "11-22T07:00", "11-22T01:41:10.118"),
            ("08:01", "11-22T07:00", "11-21T07:01:00"),
            ("00:10", "11-22T23:30", "11-22T23:10:00"),
            ("02:41Z", "11-22T07:00", "11-22T02:41:00"),
            ("02:41-05:00", "11-22T07:00", "11-21T07:41:00"),
            ("5m", "11-22T07:00", "11-22T06:55:00"),
            ("now-5m", "11-22T07:00", "11-22T06:55:00"),
            ("Fri, 20 Nov 2026 15:04:58 +0100", "11-22T07:00", "11-20T14:04:58"),
            ("Nov 20 15:04:58", "11-22T07:00", "11-20T14:04:58"),
            ("Dec 31 23:30:00", "01-01T07:00", "12-31T22:30:00"),
            ("Fri 2026-11-20 15:04:58 UTC", "11-22T07:00", "11-20T15:04:58"),
            ("1795187098", "11-22T07:00", "11-20T15:04:58"),
            ("1795187098.25", "11-22T07:00", "11-20T15:04:58.250"),
            ("1795187098250", "11-22T07:00", "11-20T15:04:58.250"),
            ("-1h30m", "11-22T07:00", "11-22T05:30:00"),
            ("2026-11-20", "11-22T07:00", "11-19T23:00:00"),
            ("2026-11-20 02:41Z", "11-22T07:00", "11-20T02:41:00"),
            ("2026-11-20 02:41:10.118 UTC", "11-22T07:00", "11-20T02:41:10.118"),
            ("2026-11-20 02:41 +0200", "11-22T07:00", "11-20T00:41:00"),
            ("2026-11-20T02:41+02", "11-22T07:00", "11-20T00:41:00"),
            ("2026-11-20 02:41:10-05", "11-22T07:00", "11-20T07:41:10"),
            ("2026-11-20+02", "11-22T07:00", "11-19T22:00:00"),
            ("02:41+02", "11-22T07:00", "11-22T00:41:00"),
            // Daylight saving time: 02:41 is skipped on March 29, and occurs twice on October 25.
            ("02:41", "03-29T07:00", "03-28T01:41:00"),
            ("02:41", "10-25T00:50", "10-25T00:41:00"),
        ];
        for (text, now, expected) in cases {
            assert_eq!(resolve_in_berlin(text, now).as_deref(), Ok(expected), "{text} at {now}");
        }
    }

    #[test]
    fn date_with_a_time_needs_an_offset_where_local_time_is_not_utc() {
        // The zone, the argument, and the times in UTC that the suggested forms mean.
        let cases: [(&str, &str, &[&str]); 7] = [
            ("UTC", "2026-11-22 07:30", &[]),
            ("Europe/London", "2026-11-22 07:30", &[]),
            ("Europe/London", "2026-07-22 07:30", &["06:30", "07:30"]),
            ("Europe/Berlin", "2026-11-22 07:30", &["06:30", "07:30"]),
            ("America/New_York", "2026-11-22T07:30:10.5", &["12:30", "07:30"]),
            ("Europe/Berlin", "2026-10-25 02:30", &["00:30", "01:30", "02:30"]),
            ("Europe/Berlin", "2026-03-29 02:30", &["02:30"]),
        ];
        let now = "2026-12-01T00:00:00Z".parse().unwrap();
        for (zone, text, expected) in cases {
            let zone = InputTimeZone::Named(zone.parse().unwrap());
            let error = resolve_time(text, now, &zone).err().unwrap_or_default();
            let mut suggested = Vec::new();
            for word in error.split(' ').skip(1) {
                if word.starts_with("2026-") {
                    let instant = resolve_time(word, now, &zone).unwrap();
                    suggested.push(instant.format("%H:%M").to_string());
                }
            }
            assert_eq!(suggested, expected, "{text}: {error}");
        }
    }

    #[test]
    fn only_a_time_with_another_plausible_meaning_is_ambiguous() {
        let cases = [
            ("Europe/Berlin", "5m", false),
            ("Europe/Berlin", "2d", false),
            ("Europe/Berlin", "02:41Z", false),
            ("Europe/Berlin", "2026-11-20 02:41+01", false),
            ("Europe/Berlin", "02:41", true),
            ("Europe/Berlin", "2026-11-20", true),
            ("UTC", "02:41", false),
            ("UTC", "2026-11-20", false),
            ("UTC", "07:01", true),
        ];
        let now = "2026-11-22T07:00:00Z".parse().unwrap();
        for (name, text, expected) in cases {
            let zone = InputTimeZone::Named(name.parse().unwrap());
            let instant = resolve_time(text, now, &zone).unwrap();
            assert_eq!(is_ambiguous(text, instant, now, &zone), expected, "{text} in {name}");
        }
    }

    #[test]
    fn ambiguous_and_invalid_times_are_rejected() {
        let error = resolve_in_berlin("02:41", "10-25T07:00").unwrap_err();
        assert!(
            error.ends_with("2026-10-25T02:41:00+02:00 or 2026-10-25T02:41:00+01:00"),
            "{error}"
        );
        for text in ["", "5", "25:00", "yesterday", "99999999y", "2026-13-01", "11-12-26", "é-éé"]
        {
            assert_eq!(
                resolve_in_berlin(text, "11-22T07:00"),
                Err(TIME_FORMAT_HINT.to_owned()),
                "{text}"
            );
        }
    }
}
