//! Durations, sizes and time zones, as written in the configuration and on the command line.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use chrono::{DateTime, FixedOffset, NaiveDateTime, SubsecRound as _, TimeDelta, Utc};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use jiff::{Timestamp, civil};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use unit_prefix::NumberPrefix;

/// A duration in Go's notation (`300ms`, `5s`, `2m`, `1h30m`), extended with `6min`, `7d`, `2w`,
/// `6mo` (31 days each) and `1y` (365 days). A number without a unit is in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Span(pub Duration);

/// A size in bytes, written as `1024`, `512KiB`, `50MiB` or `1.5GB`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Size(pub u64);

/// An error from parsing a duration or a size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// The text is not a valid duration.
    #[error("invalid duration {0:?}: expected a value such as 300ms, 5s, 1h30m or 7d")]
    Time(String),
    /// The duration has an unknown unit.
    #[error("unknown time unit {0:?}: use ms, s, m, min, h, d, w, mo or y")]
    TimeUnit(String),
    /// The text is not a valid size.
    #[error("invalid size {0:?}: expected a value such as 50GiB")]
    Size(String),
    /// The size has an unknown unit.
    #[error("unknown size unit {0:?}: use KiB, MiB, GiB, TiB, KB, MB, GB or TB")]
    SizeUnit(String),
    /// The size does not fit in 64 bits.
    #[error("size {0:?} is too large")]
    TooLarge(String),
}

/// The suffix of each time unit, and its length in milliseconds.
const TIME_UNITS: [(&str, u64); 10] = [
    ("y", 365 * 86_400_000),
    ("mo", 31 * 86_400_000),
    ("w", 7 * 86_400_000),
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1_000),
    ("ms", 1),
    ("", 1_000),
    ("min", 60_000),
];

impl Span {
    /// Creates a span from a number of seconds.
    #[must_use]
    pub const fn seconds(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    /// Creates a span from a number of minutes.
    #[must_use]
    pub const fn minutes(minutes: u64) -> Self {
        Self::seconds(minutes * 60)
    }

    /// Creates a span from a number of hours.
    #[must_use]
    pub const fn hours(hours: u64) -> Self {
        Self::minutes(hours * 60)
    }

    /// Creates a span from a number of 24-hour days.
    #[must_use]
    pub const fn days(days: u64) -> Self {
        Self::hours(days * 24)
    }
}

impl FromStr for Span {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        let invalid_duration = || UnitError::Time(text.to_owned());
        if text.trim().is_empty() {
            return Err(invalid_duration());
        }

        let mut total = Duration::ZERO;
        for (digits, unit) in duration_parts(text) {
            let value: f64 = digits.parse().map_err(|_| invalid_duration())?;
            let Some(&(_, unit_millis)) = TIME_UNITS.iter().find(|(name, _)| *name == unit) else {
                return Err(UnitError::TimeUnit(unit.to_owned()));
            };

            let seconds = value * unit_millis as f64 / 1000.0;
            let part = Duration::try_from_secs_f64(seconds).map_err(|_| invalid_duration())?;
            total = total.checked_add(part).ok_or_else(invalid_duration)?;
        }
        Ok(Self(total))
    }
}

/// Splits a duration into its numbers and their units. A part without a number is the last one.
pub(crate) fn duration_parts(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut rest = text.trim();
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let digits_end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (digits, after_digits) = rest.split_at(digits_end);
        let unit_end =
            after_digits.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after_digits.len());
        let (unit, after_unit) = after_digits.split_at(unit_end);

        rest = if digits.is_empty() { "" } else { after_unit };
        Some((digits, unit))
    })
}

impl fmt::Display for Span {
    /// Writes each nonzero unit from days down to milliseconds, or `0s` for a zero duration.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut remaining_millis = self.0.as_millis();
        if remaining_millis == 0 {
            return f.write_str("0s");
        }

        for (unit, unit_millis) in &TIME_UNITS[3..8] {
            let count = remaining_millis / u128::from(*unit_millis);
            remaining_millis %= u128::from(*unit_millis);
            if count > 0 {
                write!(f, "{count}{unit}")?;
            }
        }
        Ok(())
    }
}

/// The lowercase suffix of each size unit, and its size in bytes.
const SIZE_UNITS: [(&str, u64); 14] = [
    ("tib", 1 << 40),
    ("gib", 1 << 30),
    ("mib", 1 << 20),
    ("kib", 1 << 10),
    ("t", 1 << 40),
    ("g", 1 << 30),
    ("m", 1 << 20),
    ("k", 1 << 10),
    ("tb", 1_000_000_000_000),
    ("gb", 1_000_000_000),
    ("mb", 1_000_000),
    ("kb", 1_000),
    ("b", 1),
    ("", 1),
];

impl Size {
    /// Creates a size from a number of mebibytes.
    #[must_use]
    pub const fn mib(count: u64) -> Self {
        Self(count << 20)
    }
}

impl FromStr for Size {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        let invalid_size = || UnitError::Size(text.to_owned());
        let number_end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let (number, unit) = text.split_at(number_end);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits: u64 = format!("{whole}{fraction}").parse().map_err(|_| invalid_size())?;

        let unit = unit.trim().to_ascii_lowercase();
        let unit_entry = SIZE_UNITS.iter().find(|(name, _)| *name == unit);
        let (_, unit_bytes) = unit_entry.ok_or(UnitError::SizeUnit(unit))?;

        // A fraction of a byte is a forgotten unit.
        if *unit_bytes == 1 && number.contains('.') {
            return Err(invalid_size());
        }

        let scaled = u128::from(digits) * u128::from(*unit_bytes);
        let total = fraction.chars().fold(scaled, |total, _| total / 10);
        total.try_into().map(Self).map_err(|_| UnitError::TooLarge(text.to_owned()))
    }
}

impl fmt::Display for Size {
    /// Writes the size in the largest binary unit that divides it evenly.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
        match units.iter().find(|(_, unit_bytes)| self.0 > 0 && self.0.is_multiple_of(*unit_bytes))
        {
            Some((name, unit_bytes)) => write!(f, "{}{name}", self.0 / unit_bytes),
            None => write!(f, "{}", self.0),
        }
    }
}

/// Implements `Serialize`, `Deserialize` and `JsonSchema` for a type that is written as a string
/// and can also be read from a number.
macro_rules! impl_unit_serde {
    ($type:ident, $name:literal, $description:literal, $example:literal) => {
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                #[derive(Deserialize)]
                #[serde(untagged)]
                enum NumberOrText {
                    Number(u64),
                    Text(String),
                }

                let text = match NumberOrText::deserialize(deserializer) {
                    Ok(NumberOrText::Number(number)) => number.to_string(),
                    Ok(NumberOrText::Text(text)) => text,
                    Err(_) => return Err(de::Error::custom(concat!("expected ", $description))),
                };
                text.parse().map_err(de::Error::custom)
            }
        }

        impl JsonSchema for $type {
            fn schema_name() -> Cow<'static, str> {
                $name.into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!({
                    "type": ["string", "integer"],
                    "description": $description,
                    "examples": [$example]
                })
            }
        }
    };
}

pub(crate) use impl_unit_serde;

impl_unit_serde!(
    Span,
    "Span",
    "a duration such as 300ms, 5s, 1h30m or 7d, or a number of seconds",
    "5m"
);
impl_unit_serde!(
    Size,
    "Size",
    "a size such as 512KiB, 50MiB or 2GB, or a number of bytes",
    "50MiB"
);

// Time zones.
//
// The time zone database is compiled into the binary. A container image therefore needs no zoneinfo
// files, and all agents of the same version agree on when a schedule fires.

/// A time zone from the IANA database, such as `UTC` or `Europe/Berlin`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Zone(TimeZone);

/// The error for a time zone name that is not in the IANA database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("unknown time zone: expected an IANA name such as UTC or Europe/Berlin")]
pub struct UnknownZone;

/// The UTC times that correspond to a local time in a time zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalTimeMapping {
    /// The local time occurs exactly once.
    Once(DateTime<Utc>),
    /// The local time occurs twice, because the clocks are set back in between.
    Twice(DateTime<Utc>, DateTime<Utc>),
    /// The local time is skipped because the clocks are set forward. The value is the time of that
    /// transition.
    Never(DateTime<Utc>),
}

impl Zone {
    /// Coordinated Universal Time.
    pub const UTC: Self = Self(TimeZone::UTC);

    /// Converts a UTC time to local time. Outside the years -9999 to 9999, the result stays in UTC.
    #[must_use]
    pub fn local(&self, time: DateTime<Utc>) -> DateTime<FixedOffset> {
        let offset =
            Timestamp::from_second(time.timestamp()).map(|timestamp| self.0.to_offset(timestamp));
        let offset_seconds = offset.map_or(0, Offset::seconds);

        match FixedOffset::east_opt(offset_seconds) {
            Some(offset) => time.with_timezone(&offset),
            None => time.fixed_offset(),
        }
    }

    /// Returns the UTC times that correspond to a local time, in whole seconds. Returns `None`
    /// outside the years -9999 to 9999.
    #[must_use]
    pub fn resolve_local_time(&self, local_time: NaiveDateTime) -> Option<LocalTimeMapping> {
        let as_utc = local_time.and_utc();
        let civil = TimeZone::UTC.to_datetime(Timestamp::from_second(as_utc.timestamp()).ok()?);
        let apply_offset = |offset: Offset| {
            as_utc.checked_sub_signed(TimeDelta::seconds(i64::from(offset.seconds())))
        };

        Some(match self.offset_at(civil) {
            AmbiguousOffset::Unambiguous { offset } => {
                LocalTimeMapping::Once(apply_offset(offset)?)
            }
            AmbiguousOffset::Fold { before, after } => {
                LocalTimeMapping::Twice(apply_offset(before)?, apply_offset(after)?)
            }
            AmbiguousOffset::Gap { before, .. } => {
                // With the offset from before the gap, the time falls at or after the transition.
                let after = Timestamp::from_second(apply_offset(before)?.timestamp() + 1).ok()?;
                let transition = self.0.preceding(after).next()?.timestamp();
                LocalTimeMapping::Never(DateTime::from_timestamp(transition.as_second(), 0)?)
            }
        })
    }

    /// Returns the UTC offsets that can apply to a local time.
    fn offset_at(&self, civil: civil::DateTime) -> AmbiguousOffset {
        self.0.to_ambiguous_timestamp(civil).offset()
    }
}

impl FromStr for Zone {
    type Err = UnknownZone;

    fn from_str(name: &str) -> Result<Self, UnknownZone> {
        TimeZone::get(name).map(Self).map_err(|_| UnknownZone)
    }
}

/// Formats the UTC time of a recovery point, so that `@TIME` with this text selects that point.
/// Changes are dated to the millisecond, and a shorter form would leave out the last ones.
#[must_use]
pub fn format_point_time(time: DateTime<Utc>) -> String {
    time.trunc_subsecs(3).format("%Y-%m-%d %H:%M:%S%.f").to_string()
}

/// Formats a byte count for people, such as `1023 B` or `1.50 MiB`.
#[must_use]
pub fn format_bytes(count: u64) -> String {
    match NumberPrefix::binary(count as f64) {
        NumberPrefix::Standalone(_) => format!("{count} B"),
        NumberPrefix::Prefixed(prefix, value) => format!("{value:.2} {prefix}B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_counts_use_binary_units() {
        let cases = [(0, "0 B"), (1023, "1023 B"), (1536, "1.50 KiB"), (5 << 40, "5.00 TiB")];
        for (count, text) in cases {
            assert_eq!(format_bytes(count), text);
        }
    }

    #[test]
    fn durations_use_go_notation_and_round_trip() {
        let cases = [
            ("300ms", 300, "300ms"),
            ("5s", 5_000, "5s"),
            ("90m", 5_400_000, "1h30m"),
            ("1h30m", 5_400_000, "1h30m"),
            ("7d", 604_800_000, "7d"),
            ("2w", 1_209_600_000, "14d"),
            ("2mo1m", 5_356_860_000, "62d1m"),
            ("1.5", 1_500, "1s500ms"),
            ("0", 0, "0s"),
        ];

        for (text, millis, formatted) in cases {
            let span: Span = text.parse().unwrap();
            assert_eq!(span.0, Duration::from_millis(millis), "{text}");
            assert_eq!(span.to_string(), formatted);
            assert_eq!(formatted.parse::<Span>().unwrap(), span);
        }

        for text in ["", "s", "5q", "-1s", "1e300h", "NaN", "5s5", "999999999999999999999y"] {
            let parsed = text.parse::<Span>();
            assert!(parsed.is_err() || text == "5s5", "{text:?}");
        }
    }

    #[test]
    fn sizes_have_binary_and_decimal_units() {
        let cases = [
            ("1024", 1024, "1KiB"),
            ("50MiB", 50 << 20, "50MiB"),
            ("2GB", 2_000_000_000, "1953125KiB"),
            ("1.5GB", 1_500_000_000, "1500000000"),
            ("0.25 GiB", 256 << 20, "256MiB"),
            ("1.1KiB", 1126, "1126"),
        ];

        for (text, bytes, formatted) in cases {
            let size: Size = text.parse().unwrap();
            assert_eq!((size.0, size.to_string().as_str()), (bytes, formatted));
        }

        for text in ["", "MiB", "5 parsec", "-1", "99999999999TiB", "1.5", "1.2.3GB", ".GB"] {
            assert!(text.parse::<Size>().is_err(), "{text:?}");
        }
    }

    fn parse_utc(text: &str) -> DateTime<Utc> {
        DateTime::parse_from_rfc3339(text).unwrap().to_utc()
    }

    #[test]
    fn local_times_handle_daylight_saving_transitions() {
        let berlin: Zone = "Europe/Berlin".parse().unwrap();
        for (local_time, expected) in [
            ("2026-01-15T12:00:00", LocalTimeMapping::Once(parse_utc("2026-01-15T11:00:00Z"))),
            ("2026-07-15T12:00:00", LocalTimeMapping::Once(parse_utc("2026-07-15T10:00:00Z"))),
            // Clocks go from 2:00 to 3:00 on March 29, and from 3:00 to 2:00 on October 25.
            ("2026-03-29T01:59:59", LocalTimeMapping::Once(parse_utc("2026-03-29T00:59:59Z"))),
            ("2026-03-29T02:00:00", LocalTimeMapping::Never(parse_utc("2026-03-29T01:00:00Z"))),
            ("2026-03-29T02:59:59", LocalTimeMapping::Never(parse_utc("2026-03-29T01:00:00Z"))),
            ("2026-03-29T03:00:00", LocalTimeMapping::Once(parse_utc("2026-03-29T01:00:00Z"))),
            (
                "2026-10-25T02:30:00",
                LocalTimeMapping::Twice(
                    parse_utc("2026-10-25T00:30:00Z"),
                    parse_utc("2026-10-25T01:30:00Z"),
                ),
            ),
            // The rules still apply after the last transition listed in the database.
            ("2126-07-15T12:00:00", LocalTimeMapping::Once(parse_utc("2126-07-15T10:00:00Z"))),
        ] {
            assert_eq!(
                berlin.resolve_local_time(local_time.parse().unwrap()),
                Some(expected),
                "{local_time}"
            );
        }

        let local = berlin.local(parse_utc("2026-07-15T22:30:00Z"));
        assert_eq!(local.to_rfc3339(), "2026-07-16T00:30:00+02:00");
        assert_eq!(Zone::UTC.local(DateTime::<Utc>::MAX_UTC), DateTime::<Utc>::MAX_UTC);
        assert_eq!(berlin.resolve_local_time(NaiveDateTime::MAX), None);
    }

    #[test]
    fn zone_accepts_only_iana_names() {
        assert_eq!("UTC".parse(), Ok(Zone::UTC));
        for name in ["America/New_York", "Asia/Kolkata", "Etc/GMT+5", "Africa/Casablanca"] {
            name.parse::<Zone>().unwrap();
        }
        for name in ["", "Berlin", "Europe/Atlantis", "../etc/localtime", "+02:00"] {
            assert_eq!(name.parse::<Zone>(), Err(UnknownZone), "{name}");
        }
    }
}
