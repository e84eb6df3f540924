//! Warns when file names and modification times disagree about which file a snapshot name selects.
//! Does no I/O.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::SnapshotName;
use etcdr_repository::newest::SKEW;
use etcdr_schemas::report::TimeSource;
use etcdr_schemas::{Notice, NoticeKind, NoticeLevel};

use super::dating::{DatedFile, MAX_AHEAD_OF_UTC, MAX_BEHIND_UTC, NamedTime};
use super::stamps::Precision;
use super::{ClusterFiles, FoundFile};

impl ClusterFiles {
    /// Returns the notices about resolving `name` to `chosen`: skipped files, and timestamps that
    /// would select a different file. [`super::Fetcher::fetch_by_name`] adds these notices to its
    /// result.
    #[must_use]
    pub fn choice_notices(&self, name: &SnapshotName, chosen: &FoundFile) -> Vec<Notice> {
        if name.part().is_some() {
            return Vec::new();
        }
        let mut notices = Vec::from_iter(self.time_conflict(name, chosen));
        if name.before_latest() == 0 {
            notices.extend(self.unusable_newer_notices(chosen, name.time()));
            notices.extend(self.unrecognized_notices(Some(chosen), name.time()));
        }
        notices
    }

    /// Returns a note if file names and modification times disagree about the newest file.
    #[must_use]
    pub fn latest_time_conflict(&self) -> Option<Notice> {
        let conflict = self.time_conflict(&SnapshotName::latest(), self.complete().next()?)?;
        Some(Notice { level: NoticeLevel::Note, ..conflict })
    }

    /// Returns a warning if another source of time would resolve `name` to a different file.
    fn time_conflict(&self, name: &SnapshotName, chosen: &FoundFile) -> Option<Notice> {
        let is_other = |file: &&FoundFile| file.facts.id != chosen.facts.id;
        let older = self.complete().skip_while(is_other).skip(1).map(|file| &file.dated);
        let choice = FileChoice {
            newer: self.complete().take_while(is_other).map(|file| &file.dated).collect(),
            chosen: &chosen.dated,
            older: older.chain(&self.unexamined).collect(),
            is_zone_assumed: matches!(chosen.dated.named, NamedTime::AssumedUtc(_))
                && chosen.facts.time_from == Some(TimeSource::Name),
        };
        let (evidence, rival) = choice.conflict(name.time())?;

        let (kind, reason) = match evidence {
            Evidence::ModificationTimes => {
                (NoticeKind::ExternalTimeConflict, "the modification times suggest")
            }
            Evidence::Names => {
                (NoticeKind::ExternalTimeConflict, "the times in the file names suggest")
            }
            Evidence::UnknownZone => (
                NoticeKind::ExternalTimeConflict,
                "its name has no time zone, and a zone other than UTC would select",
            ),
            Evidence::LocalNames => (
                NoticeKind::ExternalLocalTime,
                "the file names appear to use local time; read as UTC, they would select",
            ),
        };
        Some(kind.with(format!(
            "{name} resolves to {}, but {reason} {}; pass a file name to choose a file explicitly",
            chosen.describe(),
            rival.listed.name
        )))
    }
}

/// The chosen file and the files around it. Both lists are sorted newest first.
struct FileChoice<'a> {
    newer: Vec<&'a DatedFile>,
    chosen: &'a DatedFile,
    older: Vec<&'a DatedFile>,
    is_zone_assumed: bool,
}

/// The kind of evidence that points to a different file than the chosen one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// The modification times select a different file.
    ModificationTimes,
    /// The times in the file names select a different file.
    Names,
    /// The names select a different file when read as UTC, but both files have the same UTC offset.
    LocalNames,
    /// The chosen file's name has no time zone, and a zone other than UTC selects a different file.
    UnknownZone,
}

impl<'a> FileChoice<'a> {
    /// Returns a file that other evidence would select instead. `until` is the time of an `@TIME`
    /// name.
    fn conflict(&self, until: Option<DateTime<Utc>>) -> Option<(Evidence, &'a DatedFile)> {
        let with_evidence = |evidence| move |rival| (evidence, rival);
        self.rival_by_modification(until)
            .map(with_evidence(Evidence::ModificationTimes))
            .or_else(|| self.rival_by_name_order(until).map(with_evidence(Evidence::Names)))
            .or_else(|| {
                self.rival_in_another_zone(until?).map(with_evidence(Evidence::UnknownZone))
            })
            .or_else(|| self.rival_by_name_time(until?))
    }

    /// Returns the file that the modification times would select instead. Differences up to
    /// [`SKEW`] are ignored, because files that were copied together can be in any order.
    fn rival_by_modification(&self, until: Option<DateTime<Utc>>) -> Option<&'a DatedFile> {
        let modified = |file: &DatedFile| file.listed.modified;
        let chosen_modified = modified(self.chosen);
        let older = self.older.iter().copied();
        let last = older.filter(|file| until.is_none_or(|until| modified(file) <= until));
        let last = last.max_by_key(|file| modified(file));
        let is_chosen_too_late = until.is_some_and(|until| chosen_modified - until > SKEW);
        let later =
            last.filter(|last| is_chosen_too_late || modified(last) - chosen_modified > SKEW);

        // For `latest~N`, the newer files decide the position as well.
        let mut newer = self.newer.iter().copied().filter(|_| until.is_none());
        later.or_else(|| newer.find(|file| chosen_modified - modified(file) > SKEW))
    }

    /// Returns the file that the order of the timestamps in the names would select instead.
    fn rival_by_name_order(&self, until: Option<DateTime<Utc>>) -> Option<&'a DatedFile> {
        let mut older = self.older.iter().copied();
        let mut newer = self.newer.iter().copied().filter(|_| until.is_none());
        older
            .find(|file| may_be_named_later(file, self.chosen, until))
            .or_else(|| newer.find(|file| may_be_named_later(self.chosen, file, None)))
    }

    /// Returns the file that `until` would select if the names were in a zone other than UTC.
    fn rival_in_another_zone(&self, until: DateTime<Utc>) -> Option<&'a DatedFile> {
        let stamp = self.chosen.stamp().filter(|_| self.is_zone_assumed)?;
        let day = TimeDelta::days((stamp.precision == Precision::Day).into());
        let older = self.older.first().filter(|_| stamp.time + day + MAX_BEHIND_UTC > until);
        let newer = self.newer.last().filter(|file| match file.named {
            NamedTime::AssumedUtc(time) => time - MAX_AHEAD_OF_UTC <= until,
            _ => false,
        });
        older.or(newer).copied()
    }

    /// Returns the file that `until` would select if the times in the names were read as UTC.
    fn rival_by_name_time(&self, until: DateTime<Utc>) -> Option<(Evidence, &'a DatedFile)> {
        let newer =
            self.newer.iter().find(|file| clock_time(file).is_some_and(|time| time <= until));
        let is_chosen_too_late = clock_time(self.chosen).is_some_and(|time| time - until > SKEW);
        let rival = *newer.or(self.older.first().filter(|_| is_chosen_too_late))?;

        let offset = |file: &DatedFile| Some(file.listed.modified - clock_time(file)?);
        let offsets = offset(rival).zip(offset(self.chosen));
        let is_local = self.chosen.named == NamedTime::MatchesModifiedTime
            && offsets.is_some_and(|(rival, chosen)| (rival - chosen).abs() <= SKEW);
        Some((if is_local { Evidence::LocalNames } else { Evidence::Names }, rival))
    }
}

/// Returns the time in a file's name, or `None` unless the name includes a time of day.
fn clock_time(file: &DatedFile) -> Option<DateTime<Utc>> {
    file.stamp().filter(|stamp| stamp.precision != Precision::Day).map(|stamp| stamp.time)
}

/// Returns `true` if any interpretation of the names dates `file` after `other` and no later than
/// `until`.
///
/// Names from different series are not compared, because they may use different time zones.
fn may_be_named_later(file: &DatedFile, other: &DatedFile, until: Option<DateTime<Utc>>) -> bool {
    let is_comparable =
        file.series.is_none() || other.series.is_none() || file.series == other.series;
    let both_ambiguous = file.stamps.len() > 1 && other.stamps.len() > 1;
    let mut stamps =
        file.stamps.iter().filter(|stamp| until.is_none_or(|until| stamp.time <= until));
    is_comparable
        && stamps.any(|stamp| {
            let mut others = other.stamps.iter();
            others.any(|other_stamp| {
                stamp.time > other_stamp.time
                    && (!both_ambiguous || stamp.layout == other_stamp.layout)
            })
        })
}

#[cfg(test)]
mod tests {
    use super::super::dating::tests::{dated, hour};
    use super::Evidence::{LocalNames, ModificationTimes, Names, UnknownZone};
    use super::*;

    #[test]
    fn only_a_disagreement_that_changes_the_choice_is_reported() {
        // Names with the hours at which they were written, and the hour of `@TIME`.
        type Case = ([(&'static str, i64); 2], Option<i64>, Option<Evidence>);
        let (early, late) = ("2024-04-19T01:00Z", "2024-04-19T05:00Z");
        let (local_early, local_late) = ("2024-04-19_0100", "2024-04-19_0500");
        let cases: [Case; 14] = [
            ([(early, 1), (late, 5)], None, None),
            ([(early, 50), (late, 50)], None, None),
            ([(early, 50), (late, 50)], Some(2), None),
            ([(early, 50), (late, 5)], None, Some(ModificationTimes)),
            ([(early, 1), (late, 9)], Some(6), Some(ModificationTimes)),
            ([(early, 1), (late, 9)], Some(10), None),
            ([(early, 1), (late, -9)], None, Some(Names)),
            ([("01-03-2024_01-00", 50), ("02-01-2024_01-00", 51)], None, Some(Names)),
            ([(local_early, 9), (local_late, 13)], None, None),
            ([(local_early, 9), (local_late, 13)], Some(11), Some(LocalNames)),
            ([(local_early, -7), (local_late, -3)], Some(2), Some(LocalNames)),
            ([(local_early, 1), (local_late, 9)], Some(6), Some(Names)),
            ([(local_early, 50), (local_late, 50)], Some(6), Some(UnknownZone)),
            ([(local_early, 50), (local_late, 50)], Some(30), None),
        ];
        for (files, until, expected) in cases {
            let dated_files = dated(&files, 100);
            let until = until.map(hour);
            let is_newer =
                |file: &&DatedFile| until.is_some() && file.listed_time(hour(100)) > until;
            let (newer, mut older): (Vec<_>, Vec<_>) = dated_files.iter().partition(is_newer);
            let chosen = older.remove(0);
            let is_zone_assumed = matches!(chosen.named, NamedTime::AssumedUtc(_));
            let conflict = FileChoice { newer, chosen, older, is_zone_assumed }.conflict(until);
            assert_eq!(conflict.map(|(evidence, _)| evidence), expected, "{files:?} at {until:?}");
        }
    }
}
