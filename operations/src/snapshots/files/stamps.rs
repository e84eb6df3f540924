//! Parses the timestamps in file names. Pure.
//!
//! A name such as `05-04-2024` has more than one reading. This module returns all of them, and
//! `dating` decides.

use std::ops::Range;

use chrono::{DateTime, Month, NaiveDate, NaiveTime, TimeDelta, Utc};

/// From etcd's first year on.
pub(super) const YEARS: Range<i32> = 2013..2100;
/// From 2013000000 on, ten digits are a date and an hour.
const UNIX_SECONDS: Range<i64> = 1_356_998_400..2_013_000_000;
const DATE_SEPARATORS: [char; 5] = ['-', '_', '.', '/', ' '];
const TIME_SEPARATORS: [char; 9] = ['-', '_', '.', '/', ' ', ':', 'T', 'h', 'm'];

/// One reading of the timestamp in a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Stamp {
    /// A time without a zone is given as if it were UTC.
    pub(super) time: DateTime<Utc>,
    pub(super) precision: Precision,
    pub(super) layout: Layout,
    /// Its bytes in the name.
    pub(super) span: Range<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Precision {
    /// Unix time, or a time of day with a zone.
    Instant,
    /// A time of day without a zone.
    WallClock,
    /// A date, perhaps followed by one number that is an hour or a counter.
    Day,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Layout {
    Unix,
    YearFirst,
    DayFirst,
    MonthFirst,
}

/// Returns the readings of the timestamp in a file's name, or else in the names of its folders.
pub(super) fn parse(name: &str) -> Vec<Stamp> {
    let mut end = name.len();
    for part in name.rsplit('/') {
        let start = end.saturating_sub(part.len());
        let found = last_stamp(part, start);
        if !found.is_empty() {
            return found;
        }
        end = start.saturating_sub(1);
    }
    last_stamp(name, 0)
}

/// The last timestamp counts: the name of a node, which may contain a date, comes before it.
fn last_stamp(text: &str, offset: usize) -> Vec<Stamp> {
    let mut found = Vec::new();
    let mut previous = '/';
    for (start, first) in text.char_indices() {
        let begins_field = first.is_ascii_digit() && !previous.is_ascii_digit()
            || first.is_ascii_alphabetic() && !previous.is_ascii_alphabetic();
        previous = first;
        let Some(field) = text.get(start..).filter(|_| begins_field) else { continue };
        for layout in [Layout::Unix, Layout::YearFirst, Layout::DayFirst, Layout::MonthFirst] {
            let mut rest = Cursor(field);
            if let Some((time, precision)) = rest.stamp(layout) {
                let span = offset + start..offset + text.len() - rest.0.len();
                found.push(Stamp { time, precision, layout, span });
            }
        }
    }

    let end = found.iter().map(|stamp| stamp.span.end).max();
    found.retain(|stamp| Some(stamp.span.end) == end);
    // In `2024-04-19-2030`, `04-19-2030` is not a second date.
    if found.first().is_some_and(|first| first.layout <= Layout::YearFirst) {
        found.truncate(1);
    }
    found
}

/// The rest of a name. After a method returns `None`, the position is unspecified.
#[derive(Clone, Copy)]
struct Cursor<'a>(&'a str);

impl Cursor<'_> {
    fn stamp(&mut self, layout: Layout) -> Option<(DateTime<Utc>, Precision)> {
        if layout == Layout::Unix {
            return Some((self.unix_time()?, Precision::Instant));
        }
        let date = self.date(layout)?;
        let (clock, precision) =
            self.attempt(Self::clock).unwrap_or((NaiveTime::MIN, Precision::Day));
        if self.digit_count() > 0 {
            return None;
        }

        let time = date.and_time(clock).and_utc();
        let zone = if precision == Precision::WallClock { self.attempt(Self::zone) } else { None };
        Some(zone.map_or((time, precision), |offset| (time - offset, Precision::Instant)))
    }

    /// Seconds, as k3s, RKE2 and Gardener write them, or milliseconds.
    fn unix_time(&mut self) -> Option<DateTime<Utc>> {
        let milliseconds =
            self.digit_count().checked_sub(10).filter(|more| matches!(more, 0 | 3))?;
        let seconds = i64::from(self.number(10)?);
        self.0 = self.0.get(milliseconds..)?;
        DateTime::from_timestamp(seconds, 0).filter(|_| UNIX_SECONDS.contains(&seconds))
    }

    /// Both separators must be the same: in `25-12-2026_01-02`, `2026_01-02` is not a date.
    fn date(&mut self, layout: Layout) -> Option<NaiveDate> {
        let first = match layout {
            Layout::Unix | Layout::YearFirst => self.number(4)?,
            Layout::DayFirst => self.short_number()?,
            Layout::MonthFirst => self.month()?,
        };
        let separator = self.one_of(&DATE_SEPARATORS);
        let second =
            if layout == Layout::MonthFirst { self.short_number()? } else { self.month()? };
        if self.one_of(&DATE_SEPARATORS) != separator {
            return None;
        }

        let (year, month, day) = match layout {
            Layout::Unix | Layout::YearFirst if separator.is_none() => {
                (first, second, self.number(2)?)
            }
            Layout::Unix | Layout::YearFirst => (first, second, self.short_number()?),
            // In `node-1-2-20240419`, `1-2-2024` is not a date.
            _ if separator.is_some() && self.digit_count() != 4 => return None,
            Layout::DayFirst => (self.number(4)?, second, first),
            Layout::MonthFirst => (self.number(4)?, first, second),
        };
        let year = year.try_into().ok().filter(|year| YEARS.contains(year))?;
        NaiveDate::from_ymd_opt(year, month, day)
    }

    fn month(&mut self) -> Option<u32> {
        let letters = self.0.bytes().take_while(u8::is_ascii_alphabetic).count();
        if letters == 0 {
            return self.short_number();
        }
        let (name, rest) = self.0.split_at_checked(letters)?;
        self.0 = rest;
        name.parse().ok().map(|month: Month| month.number_from_month())
    }

    fn clock(&mut self) -> Option<(NaiveTime, Precision)> {
        let hour = self.clock_field()?;
        let minute = self.attempt(Self::clock_field);
        // After the minutes, `-05:00` is a zone.
        let second = self.attempt(|rest| rest.clock_field().filter(|_| !rest.0.starts_with(':')));
        if second.is_some() {
            self.attempt(Self::fraction);
        }
        let hour = match self.attempt(|rest| rest.word(&["AM", "PM"])) {
            Some("AM") => hour % 12,
            Some(_) => hour % 12 + 12,
            None => hour,
        };

        let time = NaiveTime::from_hms_opt(hour, minute.unwrap_or(0), second.unwrap_or(0))?;
        let precision = if minute.is_some() { Precision::WallClock } else { Precision::Day };
        (self.digit_count() == 0).then_some((time, precision))
    }

    fn clock_field(&mut self) -> Option<u32> {
        self.one_of(&TIME_SEPARATORS);
        self.number(2)
    }

    fn fraction(&mut self) -> Option<()> {
        let digits = if self.one_of(&['.']).is_some() { 1..=9 } else { 3..=3 };
        self.0 =
            self.0.get(self.digit_count()..).filter(|_| digits.contains(&self.digit_count()))?;
        Some(())
    }

    /// `Z`, `UTC`, `+02`, `+0200`, `+02:00` or `-05:00`. `-0500` may be a counter.
    fn zone(&mut self) -> Option<TimeDelta> {
        let utc = self.attempt(|rest| rest.word(&["Z", "UTC", "GMT"]));
        let offset = self.attempt(|rest| {
            let west = rest.one_of(&['+', '-'])? == '-';
            let hours = rest.short_number().filter(|hours| *hours <= 14)?;
            let colon = rest.0.starts_with(':');
            let minutes = rest.attempt(Self::clock_field).filter(|minutes| *minutes < 60);
            let offset = TimeDelta::minutes((hours * 60 + minutes.unwrap_or(0)).into());
            let whole = rest.digit_count() == 0 && (colon || !west);
            whole.then_some(if west { -offset } else { offset })
        });
        offset.or(utc.map(|_| TimeDelta::zero()))
    }

    /// One of these words in either case, after at most one separator.
    fn word(&mut self, words: &[&'static str]) -> Option<&'static str> {
        self.one_of(&DATE_SEPARATORS);
        let letters = self.0.bytes().take_while(u8::is_ascii_alphabetic).count();
        let (found, rest) = self.0.split_at_checked(letters)?;
        self.0 = rest;
        words.iter().copied().find(|word| word.eq_ignore_ascii_case(found))
    }

    /// Runs a parser, and keeps the position if the parser fails.
    fn attempt<T>(&mut self, parser: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let mut rest = *self;
        let value = parser(&mut rest)?;
        *self = rest;
        Some(value)
    }

    fn one_of(&mut self, characters: &[char]) -> Option<char> {
        let first = self.0.chars().next()?;
        self.0 = self.0.strip_prefix(characters)?;
        Some(first)
    }

    /// Two digits, or one if no other follows.
    fn short_number(&mut self) -> Option<u32> {
        self.number(self.digit_count().min(2))
    }

    fn number(&mut self, digits: usize) -> Option<u32> {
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
    fn names_have_all_their_readings_and_no_others() {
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
            let text = |stamp: &Stamp| format!("{} {:?}", stamp.time.naive_utc(), stamp.precision);
            assert_eq!(parse(name).iter().map(text).collect::<Vec<_>>(), expected, "{name}");
        }
    }

    proptest::proptest! {
        #[test]
        fn spans_are_parts_of_any_name(name in "(20[0-9]{2}|[01][0-9]|[-+:/TZ]|Dec|.){0,40}") {
            for stamp in parse(&name) {
                assert!(name.get(stamp.span).is_some());
            }
        }
    }
}
