//! Parses the timestamps in file names. Does no I/O.
//!
//! A timestamp such as `05-04-2024` has more than one interpretation. This module returns all of
//! them, and `dating` chooses one.

use std::ops::Range;

use chrono::{DateTime, Month, NaiveDate, NaiveTime, TimeDelta, Utc};

/// The plausible years of a snapshot, starting with etcd's first release.
pub(super) const PLAUSIBLE_YEARS: Range<i32> = 2013..2100;
/// The plausible Unix times. Ten-digit numbers from 2013000000 up are read as a date and an hour
/// instead.
const PLAUSIBLE_UNIX_SECONDS: Range<i64> = 1_356_998_400..2_013_000_000;
const DATE_SEPARATORS: [char; 5] = ['-', '_', '.', '/', ' '];
const TIME_SEPARATORS: [char; 9] = ['-', '_', '.', '/', ' ', ':', 'T', 'h', 'm'];

/// One interpretation of the timestamp in a file name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FileNameTimestamp {
    /// The parsed time. A time without a zone is treated as UTC.
    pub(super) time: DateTime<Utc>,
    pub(super) precision: TimestampPrecision,
    pub(super) layout: DateLayout,
    /// The byte range of the timestamp in the name.
    pub(super) span_in_name: Range<usize>,
}

/// The accuracy with which a timestamp identifies a point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TimestampPrecision {
    /// Unix time, or a time of day with a zone.
    Instant,
    /// A time of day without a zone.
    WallClock,
    /// A date, optionally followed by one number that may be an hour or a counter.
    Day,
}

/// The order of the date fields in a timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DateLayout {
    Unix,
    YearFirst,
    DayFirst,
    MonthFirst,
}

/// Returns all interpretations of the timestamp in a file's name or, if it has none, in its
/// directory names.
pub(super) fn parse_timestamps(name: &str) -> Vec<FileNameTimestamp> {
    let mut end = name.len();
    for part in name.rsplit('/') {
        let start = end.saturating_sub(part.len());
        let stamps = parse_last_timestamp(part, start);
        if !stamps.is_empty() {
            return stamps;
        }
        end = start.saturating_sub(1);
    }
    parse_last_timestamp(name, 0)
}

/// Returns the interpretations of the last timestamp in `text`, with `offset` added to their spans.
///
/// Only the last one is used, because it follows the node name, which may itself contain a date.
fn parse_last_timestamp(text: &str, offset: usize) -> Vec<FileNameTimestamp> {
    let mut stamps = Vec::new();
    let mut previous = '/';
    for (start, character) in text.char_indices() {
        let starts_field = character.is_ascii_digit() && !previous.is_ascii_digit()
            || character.is_ascii_alphabetic() && !previous.is_ascii_alphabetic();
        previous = character;
        let Some(field) = text.get(start..).filter(|_| starts_field) else { continue };
        for layout in
            [DateLayout::Unix, DateLayout::YearFirst, DateLayout::DayFirst, DateLayout::MonthFirst]
        {
            let mut rest = TimestampParser(field);
            if let Some((time, precision)) = rest.parse_timestamp(layout) {
                let span = offset + start..offset + text.len() - rest.0.len();
                stamps.push(FileNameTimestamp { time, precision, layout, span_in_name: span });
            }
        }
    }

    let end = stamps.iter().map(|stamp| stamp.span_in_name.end).max();
    stamps.retain(|stamp| Some(stamp.span_in_name.end) == end);
    // In `2024-04-19-2030`, `04-19-2030` is not a second date.
    if stamps.first().is_some_and(|first| first.layout <= DateLayout::YearFirst) {
        stamps.truncate(1);
    }
    stamps
}

/// A parser over the remaining text of a name. After a method returns `None`, the position is
/// unspecified.
#[derive(Clone, Copy)]
struct TimestampParser<'a>(&'a str);

impl TimestampParser<'_> {
    fn parse_timestamp(
        &mut self,
        layout: DateLayout,
    ) -> Option<(DateTime<Utc>, TimestampPrecision)> {
        if layout == DateLayout::Unix {
            return Some((self.parse_unix_time()?, TimestampPrecision::Instant));
        }
        let date = self.parse_date(layout)?;
        let (time_of_day, precision) = self
            .try_parse(Self::parse_time_of_day)
            .unwrap_or((NaiveTime::MIN, TimestampPrecision::Day));
        if self.digit_count() > 0 {
            return None;
        }

        let time = date.and_time(time_of_day).and_utc();
        let zone = if precision == TimestampPrecision::WallClock {
            self.try_parse(Self::parse_utc_offset)
        } else {
            None
        };
        Some(zone.map_or((time, precision), |offset| (time - offset, TimestampPrecision::Instant)))
    }

    /// Parses a Unix time in seconds, as k3s, RKE2 and Gardener write it, or in milliseconds.
    fn parse_unix_time(&mut self) -> Option<DateTime<Utc>> {
        let millisecond_digits =
            self.digit_count().checked_sub(10).filter(|extra| matches!(extra, 0 | 3))?;
        let seconds = i64::from(self.parse_number(10)?);
        self.0 = self.0.get(millisecond_digits..)?;
        DateTime::from_timestamp(seconds, 0).filter(|_| PLAUSIBLE_UNIX_SECONDS.contains(&seconds))
    }

    /// Parses a date. Both separators must be the same, so that `2026_01-02` in `25-12-2026_01-02`
    /// is not read as a date.
    fn parse_date(&mut self, layout: DateLayout) -> Option<NaiveDate> {
        let first = match layout {
            DateLayout::Unix | DateLayout::YearFirst => self.parse_number(4)?,
            DateLayout::DayFirst => self.parse_short_number()?,
            DateLayout::MonthFirst => self.parse_month()?,
        };
        let separator = self.eat_one_of(&DATE_SEPARATORS);
        let second = if layout == DateLayout::MonthFirst {
            self.parse_short_number()?
        } else {
            self.parse_month()?
        };
        if self.eat_one_of(&DATE_SEPARATORS) != separator {
            return None;
        }

        let (year, month, day) = match layout {
            DateLayout::Unix | DateLayout::YearFirst if separator.is_none() => {
                (first, second, self.parse_number(2)?)
            }
            DateLayout::Unix | DateLayout::YearFirst => (first, second, self.parse_short_number()?),
            // In `node-1-2-20240419`, `1-2-2024` is not a date.
            _ if separator.is_some() && self.digit_count() != 4 => return None,
            DateLayout::DayFirst => (self.parse_number(4)?, second, first),
            DateLayout::MonthFirst => (self.parse_number(4)?, first, second),
        };
        let year = year.try_into().ok().filter(|year| PLAUSIBLE_YEARS.contains(year))?;
        NaiveDate::from_ymd_opt(year, month, day)
    }

    fn parse_month(&mut self) -> Option<u32> {
        let letters = self.0.bytes().take_while(u8::is_ascii_alphabetic).count();
        if letters == 0 {
            return self.parse_short_number();
        }
        let (name, rest) = self.0.split_at_checked(letters)?;
        self.0 = rest;
        name.parse().ok().map(|month: Month| month.number_from_month())
    }

    fn parse_time_of_day(&mut self) -> Option<(NaiveTime, TimestampPrecision)> {
        let hour = self.parse_time_field()?;
        let minute = self.try_parse(Self::parse_time_field);
        // After the minutes, `-05:00` is a zone.
        let second =
            self.try_parse(|rest| rest.parse_time_field().filter(|_| !rest.0.starts_with(':')));
        if second.is_some() {
            self.try_parse(Self::skip_fraction);
        }
        let hour = match self.try_parse(|rest| rest.parse_word(&["AM", "PM"])) {
            Some("AM") => hour % 12,
            Some(_) => hour % 12 + 12,
            None => hour,
        };

        let time = NaiveTime::from_hms_opt(hour, minute.unwrap_or(0), second.unwrap_or(0))?;
        let precision =
            if minute.is_some() { TimestampPrecision::WallClock } else { TimestampPrecision::Day };
        (self.digit_count() == 0).then_some((time, precision))
    }

    fn parse_time_field(&mut self) -> Option<u32> {
        self.eat_one_of(&TIME_SEPARATORS);
        self.parse_number(2)
    }

    fn skip_fraction(&mut self) -> Option<()> {
        let digits = if self.eat_one_of(&['.']).is_some() { 1..=9 } else { 3..=3 };
        self.0 =
            self.0.get(self.digit_count()..).filter(|_| digits.contains(&self.digit_count()))?;
        Some(())
    }

    /// Parses `Z`, `UTC`, `+02`, `+0200`, `+02:00` or `-05:00`. Rejects `-0500`, which may be a
    /// counter.
    fn parse_utc_offset(&mut self) -> Option<TimeDelta> {
        let utc = self.try_parse(|rest| rest.parse_word(&["Z", "UTC", "GMT"]));
        let offset = self.try_parse(|rest| {
            let is_west = rest.eat_one_of(&['+', '-'])? == '-';
            let hours = rest.parse_short_number().filter(|hours| *hours <= 14)?;
            let has_colon = rest.0.starts_with(':');
            let minutes = rest.try_parse(Self::parse_time_field).filter(|minutes| *minutes < 60);
            let offset = TimeDelta::minutes((hours * 60 + minutes.unwrap_or(0)).into());
            let is_valid = rest.digit_count() == 0 && (has_colon || !is_west);
            is_valid.then_some(if is_west { -offset } else { offset })
        });
        offset.or(utc.map(|_| TimeDelta::zero()))
    }

    /// Parses one of `words`, ignoring case, after an optional separator.
    fn parse_word(&mut self, words: &[&'static str]) -> Option<&'static str> {
        self.eat_one_of(&DATE_SEPARATORS);
        let letters = self.0.bytes().take_while(u8::is_ascii_alphabetic).count();
        let (text, rest) = self.0.split_at_checked(letters)?;
        self.0 = rest;
        words.iter().copied().find(|word| word.eq_ignore_ascii_case(text))
    }

    /// Runs `parser`, and leaves the position unchanged if it fails.
    fn try_parse<T>(&mut self, parser: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let mut rest = *self;
        let value = parser(&mut rest)?;
        *self = rest;
        Some(value)
    }

    fn eat_one_of(&mut self, characters: &[char]) -> Option<char> {
        let first = self.0.chars().next()?;
        self.0 = self.0.strip_prefix(characters)?;
        Some(first)
    }

    /// Parses a number of one or two digits.
    fn parse_short_number(&mut self) -> Option<u32> {
        self.parse_number(self.digit_count().min(2))
    }

    fn parse_number(&mut self, digits: usize) -> Option<u32> {
        let (number, rest) =
            self.0.split_at_checked(digits).filter(|_| self.digit_count() >= digits)?;
        self.0 = rest;
        number.parse().ok()
    }

    fn digit_count(self) -> usize {
        self.0.bytes().take_while(u8::is_ascii_digit).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_returns_exactly_the_valid_interpretations() {
        const INSTANT: &[&str] = &["2024-04-19 03:49:23 Instant"];
        const SECOND: &[&str] = &["2024-04-19 03:49:23 WallClock"];
        const MINUTE: &[&str] = &["2024-04-19 01:02:00 WallClock"];
        const DAY: &[&str] = &["2024-04-19 00:00:00 Day"];
        let cases: [(&str, &[&str]); 30] = [
            ("on-demand-ip-172-31-23-173-1713498563", INSTANT),
            ("eu/shop/etcd-snapshot-node-20200101-1713498563.zip", INSTANT),
            ("v2/Full-00000000-20240101-1713498563.gz.final", INSTANT),
            ("etcd-1713498563123.db", INSTANT),
            ("main/2024-04-19T03:49:23Z-000017/etcd.backup.gz", INSTANT),
            ("c-7w8nc-rs-s45pk_2024-04-19T03-49-23Z.zip", INSTANT),
            ("prod-2024-04-19T05:49:23+02:00.snap.zst.age", INSTANT),
            ("prod-2024-04-19T05:49:23+02.snap", INSTANT),
            ("prod-2024-04-19T09:19:23.5+0530.snap", INSTANT),
            ("prod-2024-04-18T22:49:23-05:00.snap", INSTANT),
            ("prod-2024-04-18T22:49-05:00.snap", &["2024-04-19 03:49:00 Instant"]),
            ("etcd_2024-04-19_03-49-23_UTC.db", INSTANT),
            ("snapshot_2024-04-19_034923__POSSIBLY_DIRTY__.db", SECOND),
            ("etcd-20240419034923.tar.gz", SECOND),
            ("etcd-2024-04-19-03:49:23", SECOND),
            ("ip-10-0-1-12-2024-04-19-034923.db", SECOND),
            ("db-2024-04-19_01-02", MINUTE),
            ("etcd-19-04-2024_01-02.db", MINUTE),
            ("etcd-04.19.2024_01.02.db", MINUTE),
            ("etcd-190420240102.db", MINUTE),
            ("etcd-19-Apr-2024_01-02-AM.db", MINUTE),
            ("etcd-April_19_2024-01-02pm.db", &["2024-04-19 13:02:00 WallClock"]),
            ("etcd-2024-04-09-2030.db", &["2024-04-09 20:30:00 WallClock"]),
            ("a/2024/04/19/etcd.db", DAY),
            ("a/copy-20240419/member/snap/db", DAY),
            ("node-1-2-20240419.db", DAY),
            ("etcd-5-4-2024.db", &["2024-04-05 00:00:00 Day", "2024-05-04 00:00:00 Day"]),
            ("e-19-04-2024-01-02", &["2024-04-19 01:02:00 WallClock", "2024-01-02 00:00:00 Day"]),
            ("etcd-19-04-24_01-02.db", &[]),
            ("17/etcd-3.5.30-99999999.db", &[]),
        ];
        for (name, expected) in cases {
            let text = |stamp: &FileNameTimestamp| {
                format!("{} {:?}", stamp.time.naive_utc(), stamp.precision)
            };
            assert_eq!(
                parse_timestamps(name).iter().map(text).collect::<Vec<_>>(),
                expected,
                "{name}"
            );
        }
    }

    proptest::proptest! {
        #[test]
        fn spans_are_within_the_name(name in "(20[0-9]{2}|[01][0-9]|[-+:/TZ]|Dec|.){0,40}") {
            for stamp in parse_timestamps(&name) {
                assert!(name.get(stamp.span_in_name).is_some());
            }
        }
    }
}
