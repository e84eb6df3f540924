//! Decides when each file of a cluster was taken, from its name and its modification time. Pure.
//!
//! Neither is enough alone. A name may have several readings and often has no time zone; a copy or
//! an upload changes the modification time. Files that are named alike settle both questions.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::newest::SKEW;
use etcdr_repository::unpack::{Head, ListedFile};
use etcdr_schemas::report::TimeSource;

use super::names;
use super::stamps::{self, Layout, Precision, Stamp};
use crate::backup::import::TakenAt;

/// The furthest that a local clock is ahead of UTC.
pub(super) const MAX_EAST: TimeDelta = TimeDelta::hours(14);
/// The furthest that a local clock is behind UTC.
pub(super) const MAX_WEST: TimeDelta = TimeDelta::hours(12);
/// The longest time between naming a snapshot and writing its last byte.
const MAX_SAVE_TIME: TimeDelta = TimeDelta::hours(1);
/// Every UTC offset is a multiple of this many seconds.
const ZONE_STEP: i64 = 15 * 60;

/// A listed file, with the time that its name gives.
#[derive(Debug, Clone)]
pub(super) struct DatedFile {
    pub(super) listed: ListedFile,
    /// The readings of its name: one, unless the name has no timestamp or is ambiguous.
    pub(super) stamps: Vec<Stamp>,
    /// See [`names::series`]. `None` without exactly one reading.
    pub(super) series: Option<String>,
    pub(super) named: NamedTime,
}

/// The outcome of comparing a name with the modification time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NamedTime {
    /// The name has a zone, or modification times show which zone it is in.
    Known(DateTime<Utc>),
    /// The name has no zone and the file is a later copy, so UTC is assumed.
    AssumedUtc(DateTime<Utc>),
    /// The name is a local time or a date that fits the modification time, which is more exact.
    FitsObject,
    /// The name has no timestamp, is ambiguous, or is later than the modification time.
    Unusable,
}

/// Dates the files of one cluster, and returns them with the newest first.
pub(super) fn date_files(files: Vec<ListedFile>, now: DateTime<Utc>) -> Vec<DatedFile> {
    let undated = |listed: ListedFile| {
        let mut stamps = stamps::parse(&listed.name);
        stamps.retain(|stamp| stamp.time <= now + MAX_EAST);
        DatedFile { listed, stamps, series: None, named: NamedTime::Unusable }
    };
    let mut files: Vec<_> = files.into_iter().map(undated).collect();
    choose_readings(&mut files, now);

    files.sort_by(|a, b| a.series.cmp(&b.series).then(b.name_order().cmp(&a.name_order())));
    for series in files.chunk_by_mut(|a, b| a.series == b.series) {
        date_series(series, now);
    }

    files.sort_by_cached_key(|file| Reverse((file.listed_time(now), file.name_order())));
    files
}

/// One job writes one layout. It is the layout that is possible for most of the files with the same
/// shape of name, and then the one that most modification times confirm.
fn choose_readings(files: &mut [DatedFile], now: DateTime<Utc>) {
    let mut votes: BTreeMap<(String, Layout), (u64, u64)> = BTreeMap::new();
    for file in files.iter() {
        let written = file.written(now).unwrap_or(now);
        for stamp in &file.stamps {
            let key = (names::shape(&file.listed.name), stamp.layout);
            let (possible, confirmed) = votes.entry(key).or_default();
            *possible += u64::from(stamp.time <= written + MAX_EAST + SKEW);
            *confirmed += u64::from(fits_a_zone(stamp, written));
        }
    }

    for file in files {
        if file.stamps.len() > 1 {
            let shape = names::shape(&file.listed.name);
            let score = |stamp: &Stamp| votes.get(&(shape.clone(), stamp.layout)).copied();
            let best = file.stamps.iter().map(score).max();
            file.stamps.retain(|stamp| Some(score(stamp)) == best);
            file.stamps.dedup_by_key(|stamp| stamp.time);
        }
        file.series = file.stamp().map(|stamp| names::series(&file.listed.name, &stamp.span));
    }
}

/// Whether a file was written at the time in its name, in some time zone.
fn fits_a_zone(stamp: &Stamp, written: DateTime<Utc>) -> bool {
    let length = if stamp.precision == Precision::Day { TimeDelta::days(1) } else { MAX_SAVE_TIME };
    (-MAX_EAST - SKEW..=MAX_WEST + length).contains(&(written - stamp.time))
}

/// The file that follows another one in its series.
#[derive(Clone, Copy)]
struct Successor {
    named: DateTime<Utc>,
    taken: DateTime<Utc>,
    /// What is added to the times in the names to get UTC, if that is known.
    offset: Option<TimeDelta>,
}

/// Dates a series whose latest name comes first.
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

/// Returns the time of one file, and the offset of its name if that is known.
fn date_file(
    file: &DatedFile,
    stamp: &Stamp,
    predecessor: Option<&DatedFile>,
    successor: Option<Successor>,
    now: DateTime<Utc>,
) -> (NamedTime, Option<TimeDelta>) {
    // No snapshot is taken after its file was written.
    let latest = file.written(now).unwrap_or(now) + SKEW;
    let if_possible = |time: DateTime<Utc>, named: fn(DateTime<Utc>) -> NamedTime| {
        if time <= latest { named(time) } else { NamedTime::Unusable }
    };
    if stamp.precision == Precision::Instant {
        return (if_possible(stamp.time, NamedTime::Known), None);
    }

    if let Some(written) = file.written(now).filter(|written| fits_a_zone(stamp, *written)) {
        let steps = (written + SKEW - stamp.time).num_seconds().div_euclid(ZONE_STEP);
        let in_order =
            successor.is_none_or(|next| written + least_gap(stamp.time, next.named) <= next.taken);
        let copied_together = predecessor.is_some_and(|before| {
            let gap = before.stamp().map(|earlier| least_gap(earlier.time, stamp.time));
            Some((written - before.listed.modified).abs()) < gap
        });
        // A name that is ahead of the modification time is local, even if the file is a copy.
        if in_order && (!copied_together || steps <= 0) {
            let offset = TimeDelta::seconds(steps * ZONE_STEP);
            return match stamp.precision {
                Precision::Day => (NamedTime::FitsObject, None),
                _ if steps == 0 => (NamedTime::Known(stamp.time), Some(offset)),
                _ => (NamedTime::FitsObject, Some(offset)),
            };
        }
    }

    match successor.and_then(|next| next.offset) {
        Some(offset) => (if_possible(stamp.time + offset, NamedTime::Known), Some(offset)),
        None => (if_possible(stamp.time, NamedTime::AssumedUtc), None),
    }
}

/// The least time between writing two files with these names, unless they were copied together.
fn least_gap(earlier: DateTime<Utc>, later: DateTime<Utc>) -> TimeDelta {
    ((later - earlier) / 2).min(SKEW)
}

impl DatedFile {
    /// When the file was taken, and the source of that time.
    pub(super) fn taken(
        &self,
        head: &Head,
        now: DateTime<Utc>,
    ) -> Option<(DateTime<Utc>, TimeSource)> {
        let written = self.written(now);
        let latest = written.unwrap_or(now) + SKEW;
        // A zip's local time only helps if no zone explains the modification time.
        let is_copy = |local: &DateTime<Utc>| latest - *local > MAX_WEST + MAX_SAVE_TIME;
        let local = head.local_time.map(|time| time.and_utc()).filter(is_copy);
        let recorded =
            head.time.or(local).filter(|time| is_plausible(*time, now) && *time <= latest);
        let from_object = written.map(|time| (time, TimeSource::Object));

        match self.named {
            NamedTime::Known(time) => Some((time, TimeSource::Name)),
            NamedTime::AssumedUtc(time) => {
                let shows_zone = |recorded: &DateTime<Utc>| {
                    let is_utc = (-SKEW..SKEW * 2).contains(&(*recorded - time));
                    !is_utc && self.stamp().is_some_and(|stamp| fits_a_zone(stamp, *recorded))
                };
                let recorded = recorded.filter(shows_zone);
                Some(recorded.map_or((time, TimeSource::Name), |at| (at, TimeSource::Metadata)))
            }
            NamedTime::FitsObject => from_object,
            NamedTime::Unusable => recorded.map(|at| (at, TimeSource::Metadata)).or(from_object),
        }
    }

    /// When the file was taken, as far as the listing shows.
    pub(super) fn listed_time(&self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        self.taken(&Head::default(), now).map(|(time, _)| time)
    }

    /// The reading of its name, if there is exactly one.
    pub(super) fn stamp(&self) -> Option<&Stamp> {
        self.stamps.first().filter(|_| self.stamps.len() == 1)
    }

    /// Orders files by the times in their names, and then by their modification times.
    pub(super) fn name_order(&self) -> (Option<DateTime<Utc>>, DateTime<Utc>) {
        (self.stamp().map(|stamp| stamp.time), self.listed.modified)
    }

    fn written(&self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        Some(self.listed.modified).filter(|time| is_plausible(*time, now))
    }
}

fn is_plausible(time: DateTime<Utc>, now: DateTime<Utc>) -> bool {
    TakenAt::of_file(Some(time), now) != TakenAt::Unknown
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Hours after 2024-04-19T00:00:00Z.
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
            let found = dated(&listed, 100);
            let found = found.iter().map(|file| (&*file.listed.name, file.listed_time(hour(100))));
            let expected = files.iter().map(|file| (file.0, Some(hour(file.2))));
            assert_eq!(found.collect::<Vec<_>>(), expected.collect::<Vec<_>>(), "{case}");
        }
    }

    #[test]
    fn the_header_of_an_archive_counts_where_the_name_is_not_enough() {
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
            let local_time = local.map(|at| hour(at).naive_utc());
            let head = Head { time: utc.map(hour), local_time, ..Head::default() };
            let taken = dated(&[(name, written)], 100)[0].taken(&head, hour(100));
            assert_eq!(taken, expected.map(|(at, source)| (hour(at), source)), "{name}");
        }
    }
}
