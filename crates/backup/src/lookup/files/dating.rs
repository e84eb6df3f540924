//! Determines when each file of a cluster was taken, from its name and its modification time. Does
//! no I/O.
//!
//! Neither source is enough alone. The timestamp in a name can be ambiguous and often has no time
//! zone, while copying or uploading a file changes its modification time. Comparing files with
//! similar names resolves both problems. The time that is used depends on what the name has:
//!
//! - Unix time, or a time with a zone (`1713498563`, `2024-04-19T05:49:23+02:00`): the time in the
//!   name.
//! - A time without a zone that, read as UTC, is within minutes of the modification time: the time
//!   in the name.
//! - A date, or a time without a zone, that matches the modification time in some time zone: the
//!   modification time.
//! - A date, or a time without a zone, on a file that was copied later: the time in the name, in
//!   the time zone inferred from newer files of the same job. If there are no such files, etcdr
//!   uses the time in the metadata. If the metadata has no time, etcdr reads the time in the name
//!   as UTC.
//! - An ambiguous day and month (`05-04-2024`): as above, if similar names or their modification
//!   times resolve the order. Otherwise as in the next item.
//! - No time, a two-digit year, or a time later than the modification time: the time in the
//!   metadata if there is one, and otherwise the modification time.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::newest::SKEW;
use etcdr_repository::unpack::{Head, ListedFile};
use etcdr_schemas::report::TimeSource;

use super::names;
use super::stamps::{self, DateLayout, FileNameTimestamp, TimestampPrecision};
use crate::save::import::TakenAt;

/// The largest amount by which a local time can be ahead of UTC.
pub(super) const MAX_AHEAD_OF_UTC: TimeDelta = TimeDelta::hours(14);
/// The largest amount by which a local time can be behind UTC.
pub(super) const MAX_BEHIND_UTC: TimeDelta = TimeDelta::hours(12);
/// The maximum time between naming a snapshot and writing its last byte.
const MAX_SNAPSHOT_SAVE_DURATION: TimeDelta = TimeDelta::hours(1);
/// Every UTC offset is a multiple of this many seconds.
const UTC_OFFSET_STEP_SECONDS: i64 = 15 * 60;

/// A listed file, with the timestamps parsed from its name.
#[derive(Debug, Clone)]
pub(super) struct DatedFile {
    pub(super) listed_file: ListedFile,
    /// The possible interpretations of the timestamp in the name. There is exactly one unless the
    /// timestamp is missing or ambiguous.
    pub(super) name_timestamps: Vec<FileNameTimestamp>,
    /// The key from [`names::backup_series_key`], or `None` unless there is exactly one timestamp.
    pub(super) series_key: Option<String>,
    pub(super) time_from_name: FileNameTime,
}

/// The result of comparing the timestamp in a file's name with its modification time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileNameTime {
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
pub(super) fn infer_file_times(files: Vec<ListedFile>, now: DateTime<Utc>) -> Vec<DatedFile> {
    let undated = |listed: ListedFile| {
        let mut stamps = stamps::parse_timestamps(&listed.name);
        stamps.retain(|stamp| stamp.time <= now + MAX_AHEAD_OF_UTC);
        DatedFile {
            listed_file: listed,
            name_timestamps: stamps,
            series_key: None,
            time_from_name: FileNameTime::Unusable,
        }
    };
    let mut files: Vec<_> = files.into_iter().map(undated).collect();
    resolve_ambiguous_timestamps(&mut files, now);

    files.sort_by(|a, b| {
        a.series_key.cmp(&b.series_key).then(b.name_time_sort_key().cmp(&a.name_time_sort_key()))
    });
    for series in files.chunk_by_mut(|a, b| a.series_key == b.series_key) {
        infer_series_times(series, now);
    }

    files.sort_by_cached_key(|file| {
        Reverse((file.taken_at_from_listing(now), file.name_time_sort_key()))
    });
    files
}

/// Resolves ambiguous timestamps and assigns each file to a series.
///
/// A backup job uses a single date layout. Among files with the same name pattern, the layout that
/// is possible for the most files wins. Ties go to the layout that the most modification times
/// confirm.
fn resolve_ambiguous_timestamps(files: &mut [DatedFile], now: DateTime<Utc>) {
    let mut votes: BTreeMap<(String, DateLayout), (u64, u64)> = BTreeMap::new();
    for file in files.iter() {
        let modified = file.plausible_modified_time(now).unwrap_or(now);
        for stamp in &file.name_timestamps {
            let key = (names::mask_digits(&file.listed_file.name), stamp.layout);
            let (possible, confirmed) = votes.entry(key).or_default();
            *possible += u64::from(stamp.time <= modified + MAX_AHEAD_OF_UTC + SKEW);
            *confirmed += u64::from(fits_any_time_zone(stamp, modified));
        }
    }

    for file in files {
        if file.name_timestamps.len() > 1 {
            let pattern = names::mask_digits(&file.listed_file.name);
            let score =
                |stamp: &FileNameTimestamp| votes.get(&(pattern.clone(), stamp.layout)).copied();
            let best = file.name_timestamps.iter().map(score).max();
            file.name_timestamps.retain(|stamp| Some(score(stamp)) == best);
            file.name_timestamps.dedup_by_key(|stamp| stamp.time);
        }
        file.series_key = file
            .name_timestamp()
            .map(|stamp| names::backup_series_key(&file.listed_file.name, &stamp.span_in_name));
    }
}

/// Returns `true` if some time zone makes `stamp` consistent with the modification time.
fn fits_any_time_zone(stamp: &FileNameTimestamp, modified: DateTime<Utc>) -> bool {
    let max_delay = if stamp.precision == TimestampPrecision::Day {
        TimeDelta::days(1)
    } else {
        MAX_SNAPSHOT_SAVE_DURATION
    };
    (-MAX_AHEAD_OF_UTC - SKEW..=MAX_BEHIND_UTC + max_delay).contains(&(modified - stamp.time))
}

/// The times of the next newer file in a series.
#[derive(Clone, Copy)]
struct NextFileTimes {
    /// The time in the file's name.
    time_in_name: DateTime<Utc>,
    /// The time at which the file was taken.
    taken_at: DateTime<Utc>,
    /// The offset to add to the times in the names to get UTC, if known.
    offset_to_utc: Option<TimeDelta>,
}

/// Dates the files of one series, which must be sorted newest first by name.
fn infer_series_times(files: &mut [DatedFile], now: DateTime<Utc>) {
    let mut successor: Option<NextFileTimes> = None;
    let mut rest = files;

    while let Some((file, older)) = rest.split_first_mut() {
        if let Some(stamp) = file.name_timestamp().cloned() {
            let (named, offset) = infer_file_time(file, &stamp, older.first(), successor, now);
            file.time_from_name = named;
            if let Some(taken_at) =
                file.taken_at_from_listing(now).filter(|_| named != FileNameTime::Unusable)
            {
                successor = Some(NextFileTimes {
                    time_in_name: stamp.time,
                    taken_at,
                    offset_to_utc: offset,
                });
            }
        }
        rest = older;
    }
}

/// Returns the time of one file and, if known, the offset that converts its name to UTC.
fn infer_file_time(
    file: &DatedFile,
    stamp: &FileNameTimestamp,
    predecessor: Option<&DatedFile>,
    successor: Option<NextFileTimes>,
    now: DateTime<Utc>,
) -> (FileNameTime, Option<TimeDelta>) {
    // A snapshot cannot have been taken after its file was written.
    let latest = file.plausible_modified_time(now).unwrap_or(now) + SKEW;
    let if_possible = |time: DateTime<Utc>, named: fn(DateTime<Utc>) -> FileNameTime| {
        if time <= latest { named(time) } else { FileNameTime::Unusable }
    };
    if stamp.precision == TimestampPrecision::Instant {
        return (if_possible(stamp.time, FileNameTime::Known), None);
    }

    if let Some(modified) =
        file.plausible_modified_time(now).filter(|modified| fits_any_time_zone(stamp, *modified))
    {
        let steps =
            (modified + SKEW - stamp.time).num_seconds().div_euclid(UTC_OFFSET_STEP_SECONDS);
        let in_order = successor.is_none_or(|next| {
            modified + min_modified_time_gap(stamp.time, next.time_in_name) <= next.taken_at
        });
        let copied_together = predecessor.is_some_and(|before| {
            let gap = before
                .name_timestamp()
                .map(|earlier| min_modified_time_gap(earlier.time, stamp.time));
            Some((modified - before.listed_file.modified).abs()) < gap
        });
        // A name that is ahead of the modification time is local, even if the file is a copy.
        if in_order && (!copied_together || steps <= 0) {
            let offset = TimeDelta::seconds(steps * UTC_OFFSET_STEP_SECONDS);
            return match stamp.precision {
                TimestampPrecision::Day => (FileNameTime::MatchesModifiedTime, None),
                _ if steps == 0 => (FileNameTime::Known(stamp.time), Some(offset)),
                _ => (FileNameTime::MatchesModifiedTime, Some(offset)),
            };
        }
    }

    match successor.and_then(|next| next.offset_to_utc) {
        Some(offset) => (if_possible(stamp.time + offset, FileNameTime::Known), Some(offset)),
        None => (if_possible(stamp.time, FileNameTime::AssumedUtc), None),
    }
}

/// Returns the minimum expected gap between the modification times of two files with these name
/// timestamps. A smaller gap means that they were copied together.
fn min_modified_time_gap(earlier: DateTime<Utc>, later: DateTime<Utc>) -> TimeDelta {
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
        let is_copy =
            |local: &DateTime<Utc>| latest - *local > MAX_BEHIND_UTC + MAX_SNAPSHOT_SAVE_DURATION;
        let local = head.local_time.map(|time| time.and_utc()).filter(is_copy);
        let recorded =
            head.time.or(local).filter(|time| is_plausible_time(*time, now) && *time <= latest);
        let from_object = modified.map(|time| (time, TimeSource::Object));

        match self.time_from_name {
            FileNameTime::Known(time) => Some((time, TimeSource::Name)),
            FileNameTime::AssumedUtc(time) => {
                let shows_zone = |recorded: &DateTime<Utc>| {
                    let is_utc = (-SKEW..SKEW * 2).contains(&(*recorded - time));
                    !is_utc
                        && self
                            .name_timestamp()
                            .is_some_and(|stamp| fits_any_time_zone(stamp, *recorded))
                };
                let recorded = recorded.filter(shows_zone);
                Some(recorded.map_or((time, TimeSource::Name), |time| (time, TimeSource::Metadata)))
            }
            FileNameTime::MatchesModifiedTime => from_object,
            FileNameTime::Unusable => {
                recorded.map(|time| (time, TimeSource::Metadata)).or(from_object)
            }
        }
    }

    /// Returns the time at which the snapshot was taken, without using the file's header.
    pub(super) fn taken_at_from_listing(&self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        self.taken_at(&Head::default(), now).map(|(time, _)| time)
    }

    /// Returns the timestamp in the name, or `None` if it is missing or ambiguous.
    pub(super) fn name_timestamp(&self) -> Option<&FileNameTimestamp> {
        self.name_timestamps.first().filter(|_| self.name_timestamps.len() == 1)
    }

    /// Returns a sort key: the time in the name, followed by the modification time.
    pub(super) fn name_time_sort_key(&self) -> (Option<DateTime<Utc>>, DateTime<Utc>) {
        (self.name_timestamp().map(|stamp| stamp.time), self.listed_file.modified)
    }

    fn plausible_modified_time(&self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        Some(self.listed_file.modified).filter(|time| is_plausible_time(*time, now))
    }
}

fn is_plausible_time(time: DateTime<Utc>, now: DateTime<Utc>) -> bool {
    TakenAt::from_modification_time(Some(time), now) != TakenAt::Unknown
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns the time that is `hour` hours after 2024-04-19T00:00:00Z.
    pub(in crate::lookup::files) fn hour(hour: i64) -> DateTime<Utc> {
        DateTime::from_timestamp(1_713_484_800 + hour * 3600, 0).unwrap()
    }

    /// Dates files, given their names and the hours at which they were written.
    pub(in crate::lookup::files) fn dated(files: &[(&str, i64)], now: i64) -> Vec<DatedFile> {
        let listed = |&(name, written): &(&str, i64)| ListedFile {
            modified: hour(written),
            name: name.into(),
            size: 1,
            path: None,
        };
        infer_file_times(files.iter().map(listed).collect(), hour(now))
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
            let actual = actual
                .iter()
                .map(|file| (&*file.listed_file.name, file.taken_at_from_listing(hour(100))));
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
