//! Warns when file names and modification times disagree about which file a snapshot name selects.
//! Does no I/O.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::SnapshotName;
use etcdr_repository::newest::SKEW;
use etcdr_schemas::report::TimeSource;
use etcdr_schemas::{Notice, NoticeKind, NoticeLevel};

use super::dating::{DatedFile, FileNameTime, MAX_AHEAD_OF_UTC, MAX_BEHIND_UTC};
use super::stamps::TimestampPrecision;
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
        let mut notices = Vec::from_iter(self.time_conflict_warning(name, chosen));
        notices.extend(self.failed_path_notices(Some(chosen)));
        if name.before_latest() == 0 {
            notices.extend(self.newer_unusable_file_notices(chosen, name.time()));
            notices.extend(self.unrecognized_file_notices(Some(chosen), name.time()));
        }
        notices
    }

    /// Returns a note if file names and modification times disagree about the newest file.
    #[must_use]
    pub fn latest_time_conflict(&self) -> Option<Notice> {
        let conflict =
            self.time_conflict_warning(&SnapshotName::latest(), self.complete().next()?)?;
        Some(Notice { level: NoticeLevel::Note, ..conflict })
    }

    /// Returns a warning if another source of time would resolve `name` to a different file.
    fn time_conflict_warning(&self, name: &SnapshotName, chosen: &FoundFile) -> Option<Notice> {
        let is_other = |file: &&FoundFile| file.facts.id != chosen.facts.id;
        let older = self.complete().skip_while(is_other).skip(1).map(|file| &file.dated_file);
        let choice = SnapshotFileChoice {
            newer: self.complete().take_while(is_other).map(|file| &file.dated_file).collect(),
            chosen: &chosen.dated_file,
            older: older.chain(&self.unexamined).collect(),
            is_time_zone_assumed: matches!(
                chosen.dated_file.time_from_name,
                FileNameTime::AssumedUtc(_)
            ) && chosen.facts.time_from == Some(TimeSource::Name),
        };
        let (evidence, rival) = choice.find_time_conflict(name.time())?;

        let (kind, reason) = match evidence {
            ConflictingTimeSource::ModificationTimes => {
                (NoticeKind::ExternalTimeConflict, "the modification times suggest")
            }
            ConflictingTimeSource::FileNameTimes => {
                (NoticeKind::ExternalTimeConflict, "the times in the file names suggest")
            }
            ConflictingTimeSource::UnknownTimeZone => (
                NoticeKind::ExternalTimeConflict,
                "its name has no time zone, and a zone other than UTC would select",
            ),
            ConflictingTimeSource::LocalFileNameTimes => (
                NoticeKind::ExternalLocalTime,
                "the file names appear to use local time; read as UTC, they would select",
            ),
        };
        Some(kind.with(format!(
            "{name} resolves to {}, but {reason} {}; pass a file name to choose a file explicitly",
            chosen.describe(),
            rival.listed_file.name
        )))
    }
}

/// The chosen file and the files around it. Both lists are sorted newest first.
struct SnapshotFileChoice<'a> {
    newer: Vec<&'a DatedFile>,
    chosen: &'a DatedFile,
    older: Vec<&'a DatedFile>,
    is_time_zone_assumed: bool,
}

/// The kind of evidence that points to a different file than the chosen one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConflictingTimeSource {
    /// The modification times select a different file.
    ModificationTimes,
    /// The times in the file names select a different file.
    FileNameTimes,
    /// The names select a different file when read as UTC, but both files have the same UTC offset.
    LocalFileNameTimes,
    /// The chosen file's name has no time zone, and a zone other than UTC selects a different file.
    UnknownTimeZone,
}

impl<'a> SnapshotFileChoice<'a> {
    /// Returns a file that other evidence would select instead. `until` is the time of an `@TIME`
    /// name.
    fn find_time_conflict(
        &self,
        until: Option<DateTime<Utc>>,
    ) -> Option<(ConflictingTimeSource, &'a DatedFile)> {
        let with_evidence = |evidence| move |rival| (evidence, rival);
        self.alternative_by_modified_time(until)
            .map(with_evidence(ConflictingTimeSource::ModificationTimes))
            .or_else(|| {
                self.alternative_by_name_order(until)
                    .map(with_evidence(ConflictingTimeSource::FileNameTimes))
            })
            .or_else(|| {
                self.alternative_in_other_time_zone(until?)
                    .map(with_evidence(ConflictingTimeSource::UnknownTimeZone))
            })
            .or_else(|| self.alternative_by_name_time(until?))
    }

    /// Returns the file that the modification times would select instead. Differences up to
    /// [`SKEW`] are ignored, because files that were copied together can be in any order.
    fn alternative_by_modified_time(&self, until: Option<DateTime<Utc>>) -> Option<&'a DatedFile> {
        let modified = |file: &DatedFile| file.listed_file.modified;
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
    fn alternative_by_name_order(&self, until: Option<DateTime<Utc>>) -> Option<&'a DatedFile> {
        let mut older = self.older.iter().copied();
        let mut newer = self.newer.iter().copied().filter(|_| until.is_none());
        older
            .find(|file| may_have_later_time_in_name(file, self.chosen, until))
            .or_else(|| newer.find(|file| may_have_later_time_in_name(self.chosen, file, None)))
    }

    /// Returns the file that `until` would select if the names were in a zone other than UTC.
    fn alternative_in_other_time_zone(&self, until: DateTime<Utc>) -> Option<&'a DatedFile> {
        let stamp = self.chosen.name_timestamp().filter(|_| self.is_time_zone_assumed)?;
        let day = TimeDelta::days((stamp.precision == TimestampPrecision::Day).into());
        let older = self.older.first().filter(|_| stamp.time + day + MAX_BEHIND_UTC > until);
        let newer = self.newer.last().filter(|file| match file.time_from_name {
            FileNameTime::AssumedUtc(time) => time - MAX_AHEAD_OF_UTC <= until,
            _ => false,
        });
        older.or(newer).copied()
    }

    /// Returns the file that `until` would select if the times in the names were read as UTC.
    fn alternative_by_name_time(
        &self,
        until: DateTime<Utc>,
    ) -> Option<(ConflictingTimeSource, &'a DatedFile)> {
        let newer = self
            .newer
            .iter()
            .find(|file| precise_time_in_name(file).is_some_and(|time| time <= until));
        let is_chosen_too_late =
            precise_time_in_name(self.chosen).is_some_and(|time| time - until > SKEW);
        let rival = *newer.or(self.older.first().filter(|_| is_chosen_too_late))?;

        let offset =
            |file: &DatedFile| Some(file.listed_file.modified - precise_time_in_name(file)?);
        let offsets = offset(rival).zip(offset(self.chosen));
        let is_local = self.chosen.time_from_name == FileNameTime::MatchesModifiedTime
            && offsets.is_some_and(|(rival, chosen)| (rival - chosen).abs() <= SKEW);
        Some((
            if is_local {
                ConflictingTimeSource::LocalFileNameTimes
            } else {
                ConflictingTimeSource::FileNameTimes
            },
            rival,
        ))
    }
}

/// Returns the time in a file's name, or `None` unless the name includes a time of day.
fn precise_time_in_name(file: &DatedFile) -> Option<DateTime<Utc>> {
    file.name_timestamp()
        .filter(|stamp| stamp.precision != TimestampPrecision::Day)
        .map(|stamp| stamp.time)
}

/// Returns `true` if any interpretation of the names dates `file` after `other` and no later than
/// `until`.
///
/// Names from different series are not compared, because they may use different time zones.
fn may_have_later_time_in_name(
    file: &DatedFile,
    other: &DatedFile,
    until: Option<DateTime<Utc>>,
) -> bool {
    let is_comparable = file.series_key.is_none()
        || other.series_key.is_none()
        || file.series_key == other.series_key;
    let both_ambiguous = file.name_timestamps.len() > 1 && other.name_timestamps.len() > 1;
    let mut stamps =
        file.name_timestamps.iter().filter(|stamp| until.is_none_or(|until| stamp.time <= until));
    is_comparable
        && stamps.any(|stamp| {
            let mut others = other.name_timestamps.iter();
            others.any(|other_stamp| {
                stamp.time > other_stamp.time
                    && (!both_ambiguous || stamp.layout == other_stamp.layout)
            })
        })
}

#[cfg(test)]
mod tests {
    use super::super::dating::tests::{dated, hour};
    use super::ConflictingTimeSource::{
        FileNameTimes, LocalFileNameTimes, ModificationTimes, UnknownTimeZone,
    };
    use super::*;

    #[test]
    fn only_a_disagreement_that_changes_the_choice_is_reported() {
        // Names with the hours at which they were written, and the hour of `@TIME`.
        type Case = ([(&'static str, i64); 2], Option<i64>, Option<ConflictingTimeSource>);
        let (early, late) = ("2024-04-19T01:00Z", "2024-04-19T05:00Z");
        let (local_early, local_late) = ("2024-04-19_0100", "2024-04-19_0500");
        let cases: [Case; 14] = [
            ([(early, 1), (late, 5)], None, None),
            ([(early, 50), (late, 50)], None, None),
            ([(early, 50), (late, 50)], Some(2), None),
            ([(early, 50), (late, 5)], None, Some(ModificationTimes)),
            ([(early, 1), (late, 9)], Some(6), Some(ModificationTimes)),
            ([(early, 1), (late, 9)], Some(10), None),
            ([(early, 1), (late, -9)], None, Some(FileNameTimes)),
            ([("01-03-2024_01-00", 50), ("02-01-2024_01-00", 51)], None, Some(FileNameTimes)),
            ([(local_early, 9), (local_late, 13)], None, None),
            ([(local_early, 9), (local_late, 13)], Some(11), Some(LocalFileNameTimes)),
            ([(local_early, -7), (local_late, -3)], Some(2), Some(LocalFileNameTimes)),
            ([(local_early, 1), (local_late, 9)], Some(6), Some(FileNameTimes)),
            ([(local_early, 50), (local_late, 50)], Some(6), Some(UnknownTimeZone)),
            ([(local_early, 50), (local_late, 50)], Some(30), None),
        ];
        for (files, until, expected) in cases {
            let dated_files = dated(&files, 100);
            let until = until.map(hour);
            let is_newer = |file: &&DatedFile| {
                until.is_some() && file.taken_at_from_listing(hour(100)) > until
            };
            let (newer, mut older): (Vec<_>, Vec<_>) = dated_files.iter().partition(is_newer);
            let chosen = older.remove(0);
            let is_zone_assumed = matches!(chosen.time_from_name, FileNameTime::AssumedUtc(_));
            let conflict =
                SnapshotFileChoice { newer, chosen, older, is_time_zone_assumed: is_zone_assumed }
                    .find_time_conflict(until);
            assert_eq!(conflict.map(|(evidence, _)| evidence), expected, "{files:?} at {until:?}");
        }
    }
}
