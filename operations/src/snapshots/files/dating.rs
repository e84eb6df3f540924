//! Determines when each file of a cluster was taken, from its name and its modification time. Does
//! no I/O.
//!
//! Neither source is enough alone. The timestamp in a name can be ambiguous and often has no time
//! zone, while copying or uploading a file changes its modification time. Comparing files with
//! similar names resolves both problems.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::newest::SKEW;
use etcdr_repository::unpack::{Head, ListedFile};
use etcdr_schemas::report::TimeSource;

use super::names;
use super::stamps::{self, Layout, Precision, Timestamp};
use crate::backup::import::TakenAt;

/// The largest amount by which a local time can be ahead of UTC.
pub(super) const MAX_AHEAD_OF_UTC: TimeDelta = TimeDelta::hours(14);
/// The largest amount by which a local time can be behind UTC.
pub(super) const MAX_BEHIND_UTC: TimeDelta = TimeDelta::hours(12);
/// The maximum time between naming a snapshot and writing its last byte.
const MAX_SAVE_TIME: TimeDelta = TimeDelta::hours(1);
/// Every UTC offset is a multiple of this many seconds.
const UTC_OFFSET_STEP_SECONDS: i64 = 15 * 60;

/// A listed file, with the timestamps parsed from its name.
#[derive(Debug, Clone)]
pub(super) struct DatedFile {
    pub(super) listed: ListedFile,
    /// The possible interpretations of the timestamp in the name. There is exactly one unless the
    /// timestamp is missing or ambiguous.
    pub(super) stamps: Vec<Timestamp>,
    /// The key from [`names::series_key`], or `None` unless there is exactly one timestamp.
    pub(super) series: Option<String>,
    pub(super) named: NamedTime,
}

/// The result of comparing the timestamp in a file's name with its modification time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NamedTime {
    /// The name has a time zone, or the modification times reveal it.
    Known(DateTime<Utc>),
    /// The name has no zone and the file is a later copy, so UTC is assumed.
    AssumedUtc(DateTime<Utc>),
    /// The name has a local time or a date that is consistent with the modification time, which is
    /// more precise.
    MatchesModifiedTime,
    /// The name has no timestamp, is ambiguous, or is later than the modification time.
    Unusable,
}

/// Dates the files of one cluster, and returns them with the newest first.
pub(super) fn date_files(files: Vec<ListedFile>, now: DateTime<Utc>) -> Vec<DatedFile> {
    let undated = |listed: ListedFile| {
        let mut stamps = stamps::parse(&listed.name);
        stamps.retain(|stamp| stamp.time <= now + MAX_AHEAD_OF_UTC);
        DatedFile { listed, stamps, series: None, named: NamedTime::Unusable }
    };
    let mut files: Vec<_> = files.into_iter().map(undated).collect();
    resolve_ambiguous_stamps(&mut files, now);

    files.sort_by(|a, b| a.series.cmp(&b.series).then(b.name_order().cmp(&a.name_order())));
    for series in files.chunk_by_mut(|a, b| a.series == b.series) {
        date_series(series, now);
    }

    files.sort_by_cached_key(|file| Reverse((file.listed_time(now), file.name_order())));
    files
}

/// Resolves ambiguous timestamps and assigns each file to a series.
///
/// A backup job uses a single date layout. Among files with the same name pattern, the layout that
/// is possible for the most files wins. Ties go to the layout that the most modification times
/// confirm.
fn resolve_ambiguous_stamps(files: &mut [DatedFile], now: DateTime<Utc>) {
    let mut votes: BTreeMap<(String, Layout), (u64, u64)> = BTreeMap::new();
    for file in files.iter() {
        let modified = file.plausible_modified_time(now).unwrap_or(now);
        for stamp in &file.stamps {
            let key = (names::pattern(&file.listed.name), stamp.layout);
            let (possible, confirmed) = votes.entry(key).or_default();
            *possible += u64::from(stamp.time <= modified + MAX_AHEAD_OF_UTC + SKEW);
            *confirmed += u64::from(fits_any_zone(stamp, modified));
        }
    }

    for file in files {
        if file.stamps.len() > 1 {
            let pattern = names::pattern(&file.listed.name);
            let score = |stamp: &Timestamp| votes.get(&(pattern.clone(), stamp.layout)).copied();
            let best = file.stamps.iter().map(score).max();
            file.stamps.retain(|stamp| Some(score(stamp)) == best);
            file.stamps.dedup_by_key(|stamp| stamp.time);
        }
        file.series = file.stamp().map(|stamp| names::series_key(&file.listed.name, &stamp.span));
    }
}

/// Returns `true` if some time zone makes `stamp` consistent with the modification time.
fn fits_any_zone(stamp: &Timestamp, modified: DateTime<Utc>) -> bool {
    let max_delay =
        if stamp.precision == Precision::Day { TimeDelta::days(1) } else { MAX_SAVE_TIME };
    (-MAX_AHEAD_OF_UTC - SKEW..=MAX_BEHIND_UTC + max_delay).contains(&(modified - stamp.time))
}

/// The times of the next newer file in a series.
#[derive(Clone, Copy)]
struct Successor {
    /// The time in the file's name.
    named: DateTime<Utc>,
    /// The time at which the file was taken.
    taken: DateTime<Utc>,
    /// The offset to add to the times in the names to get UTC, if known.
    offset: Option<TimeDelta>,
}

/// Dates the files of one series, which must be sorted newest first by name.
fn date_series(files: &mut [DatedFile], now: DateTime<Utc>) {
    let mut successor: Option<Successor> = None;
    let mut rest = files;

    while let Some((file, older)) = rest.split_first_mut() {
        if let Some(stamp) = file.stamp().cloned() {
            let (named, offset) = date_file(file, &stamp, older.first(), successor, now);
            file.named = named;
            if let Some(taken) = file.listed_time(now).filter(|_| named != NamedTime::Unusable) {
                successor = Some(Successor { named: stamp.time, taken, offset });
            }
        }
        rest = older;
    }
}

/// Returns the time of one file and, if known, the offset that converts its name to UTC.
fn date_file(
    file: &DatedFile,
    stamp: &Timestamp,
    predecessor: Option<&DatedFile>,
    successor: Option<Successor>,
    now: DateTime<Utc>,
) -> (NamedTime, Option<TimeDelta>) {
    // A snapshot cannot have been taken after its file was written.
    let latest = file.plausible_modified_time(now).unwrap_or(now) + SKEW;
    let if_possible = |time: DateTime<Utc>, named: fn(DateTime<Utc>) -> NamedTime| {
        if time <= latest { named(time) } else { NamedTime::Unusable }
    };
    if stamp.precision == Precision::Instant {
        return (if_possible(stamp.time, NamedTime::Known), None);
    }

    if let Some(modified) =
        file.plausible_modified_time(now).filter(|modified| fits_any_zone(stamp, *modified))
    {
        let steps =
            (modified + SKEW - stamp.time).num_seconds().div_euclid(UTC_OFFSET_STEP_SECONDS);
        let in_order = successor
            .is_none_or(|next| modified + min_write_gap(stamp.time, next.named) <= next.taken);
        let copied_together = predecessor.is_some_and(|before| {
            let gap = before.stamp().map(|earlier| min_write_gap(earlier.time, stamp.time));
            Some((modified - before.listed.modified).abs()) < gap
        });
        // A name that is ahead of the modification time is local, even if the file is a copy.
        if in_order && (!copied_together || steps <= 0) {
            let offset = TimeDelta::seconds(steps * UTC_OFFSET_STEP_SECONDS);
            return match stamp.precision {
                Precision::Day => (NamedTime::MatchesModifiedTime, None),
                _ if steps == 0 => (NamedTime::Known(stamp.time), Some(offset)),
                _ => (NamedTime::MatchesModifiedTime, Some(offset)),
            };
        }
    }

    match successor.and_then(|next| next.offset) {
        Some(offset) => (if_possible(stamp.time + offset, NamedTime::Known), Some(offset)),
        None => (if_possible(stamp.time, NamedTime::AssumedUtc), None),
    }
}

/// Returns the minimum expected gap between the modification times of two files with these name
/// timestamps. A smaller gap means that they were copied together.
fn min_write_gap(earlier: DateTime<Utc>, later: DateTime<Utc>) -> TimeDelta {
    ((later - earlier) / 2).min(SKEW)
}

impl DatedFile {
    /// Returns the time at which the snapshot was taken, and the source of that time.
    pub(super) fn taken_at(
        &self,
        head: &Head,
        now: DateTime<Utc>,
    ) -> Option<(DateTime<Utc>, TimeSource)> {
        let modified = self.plausible_modified_time(now);
        let latest = modified.unwrap_or(now) + SKEW;
        // Use a zip entry's local time only if no time zone explains the modification time.
        let is_copy = |local: &DateTime<Utc>| latest - *local > MAX_BEHIND_UTC + MAX_SAVE_TIME;
        let local = head.local_time.map(|time| time.and_utc()).filter(is_copy);
        let recorded =
            head.time.or(local).filter(|time| is_plausible(*time, now) && *time <= latest);
        let from_object = modified.map(|time| (time, TimeSource::Object));

        match self.named {
            NamedTime::Known(time) => Some((time, TimeSource::Name)),
            NamedTime::AssumedUtc(time) => {
                let shows_zone = |recorded: &DateTime<Utc>| {
                    let is_utc = (-SKEW..SKEW * 2).contains(&(*recorded - time));
                    !is_utc && self.stamp().is_some_and(|stamp| fits_any_zone(stamp, *recorded))
                };
                let recorded = recorded.filter(shows_zone);
                Some(recorded.map_or((time, TimeSource::Name), |time| (time, TimeSource::Metadata)))
            }
            NamedTime::MatchesModifiedTime => from_object,
            NamedTime::Unusable => {
                recorded.map(|time| (time, TimeSource::Metadata)).or(from_object)
            }
        }
    }

    /// Returns the time at which the snapshot was taken, without using the file's header.
    pub(super) fn listed_time(&self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        self.taken_at(&Head::default(), now).map(|(time, _)| time)
    }

    /// Returns the timestamp in the name, or `None` if it is missing or ambiguous.
    pub(super) fn stamp(&self) -> Option<&Timestamp> {
        self.stamps.first().filter(|_| self.stamps.len() == 1)
    }

    /// Returns a sort key: the time in the name, followed by the modification time.
    pub(super) fn name_order(&self) -> (Option<DateTime<Utc>>, DateTime<Utc>) {
        (self.stamp().map(|stamp| stamp.time), self.listed.modified)
    }

    fn plausible_modified_time(&self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        Some(self.listed.modified).filter(|time| is_plausible(*time, now))
    }
}

fn is_plausible(time: DateTime<Utc>, now: DateTime<Utc>) -> bool {
    TakenAt::from_modification_time(Some(time), now) != TakenAt::Unknown
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns the time that is `hour` hours after 2024-04-19T00:00:00Z.
    pub(in crate::snapshots::files) fn hour(hour: i64) -> DateTime<Utc> {
        DateTime::from_timestamp(1_713_484_800 + hour * 3600, 0).unwrap()
    }

    /// Dates files, given their names and the hours at which they were written.
    pub(in crate::snapshots::files) fn dated(files: &[(&str, i64)], now: i64) -> Vec<DatedFile> {
        let listed = |&(name, written): &(&str, i64)| ListedFile {
            modified: hour(written),
            name: name.into(),
            size: 1,
            path: None,
        };
        date_files(files.iter().map(listed).collect(), hour(now))
    }

    #[test]
    fn names_and_modification_times_are_cross_checked() {
        // The name, the hour at which the file was written, and the hour at which it was taken.
        type File = (&'static str, i64, i64);
        let cases: [(&str, &[File]); 13] = [
            ("day first", &[("19-04-2024_01-00", 1, 1), ("18-04-2024_23-00", -1, -1)]),
            ("the modification time settles the order", &[("05-04-2024_01-00", -335, -335)]),
            (
                "another name settles the order",
                &[("13-04-2024_00-00", 90, -144), ("03-04-2024_00-00", 90, -384)],
            ),
            ("ambiguous", &[("03-04-2024_00-00", 90, 90)]),
            ("west", &[("2024-04-19_0500", 13, 13), ("2024-04-19_0100", 9, 9)]),
            ("east", &[("2024-04-19_1400", 5, 5), ("2024-04-19_1000", 1, 1)]),
            (
                "a copy takes the zone of its series",
                &[("2024-04-19_0500", 13, 13), ("2024-04-19_0100", 90, 9)],
            ),
            ("copied together", &[("2024-04-19_0500", 9, 5), ("2024-04-19_0100", 9, 1)]),
            ("copied together, east", &[("2024-04-19_1400", 5, 5), ("2024-04-19_1000", 5, 1)]),
            ("a date in the west", &[("2024-04-18", 3, 3), ("2024-04-17", -21, -21)]),
            ("copied dates", &[("2024-04-19", 3, 0), ("2024-04-18", 3, -24)]),
            ("a zone outranks the upload", &[("2024-04-19T01:00Z", 9, 1)]),
            ("named later than written", &[("2024-04-19T09:00Z", 1, 1), ("2099-01-01", 0, 0)]),
        ];
        for (case, files) in cases {
            let listed: Vec<_> = files.iter().rev().map(|file| (file.0, file.1)).collect();
            let actual = dated(&listed, 100);
            let actual =
                actual.iter().map(|file| (&*file.listed.name, file.listed_time(hour(100))));
            let expected = files.iter().map(|file| (file.0, Some(hour(file.2))));
            assert_eq!(actual.collect::<Vec<_>>(), expected.collect::<Vec<_>>(), "{case}");
        }
    }

    #[test]
    fn archive_header_is_used_when_name_is_insufficient() {
        use TimeSource::{Metadata, Name, Object};
        // The name, the header's UTC time, its local time, the modification time, and the result.
        for (name, utc, local, written, expected) in [
            ("2024-04-19T01:00Z.db", Some(2), None, 3, Some((1, Name))),
            ("2024-04-19T01:00.db", Some(9), None, 50, Some((9, Metadata))),
            ("2024-04-19T01:00.db", Some(1), None, 50, Some((1, Name))),
            ("2024-04-19T01:00.db", None, None, -400_000, Some((1, Name))),
            ("a.db", Some(2), None, 3, Some((2, Metadata))),
            ("a.db", Some(-400_000), None, 3, Some((3, Object))),
            ("a.zip", None, Some(1), 9, Some((9, Object))),
            ("a.zip", None, Some(1), 50, Some((1, Metadata))),
            ("2099-01-01.db", None, None, 200, None),
        ] {
            let local_time = local.map(|hours| hour(hours).naive_utc());
            let head = Head { time: utc.map(hour), local_time, ..Head::default() };
            let taken = dated(&[(name, written)], 100)[0].taken_at(&head, hour(100));
            assert_eq!(taken, expected.map(|(hours, source)| (hour(hours), source)), "{name}");
        }
    }
}
