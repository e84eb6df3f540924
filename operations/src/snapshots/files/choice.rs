//! Reports when the other evidence of time would make a name select another file. Pure.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::SnapshotName;
use etcdr_repository::newest::SKEW;
use etcdr_schemas::report::TimeSource;
use etcdr_schemas::{Notice, NoticeKind, NoticeLevel};

use super::dating::{DatedFile, MAX_EAST, MAX_WEST, NamedTime};
use super::stamps::Precision;
use super::{ClusterFiles, FoundFile};

impl ClusterFiles {
    /// Returns what a user must know when `name` resolves to `chosen`: files that were skipped on
    /// the way, and times that disagree about the choice. [`super::Fetcher::fetch_by_name`] adds
    /// these notices to its result.
    #[must_use]
    pub fn choice_notices(&self, name: &SnapshotName, chosen: &FoundFile) -> Vec<Notice> {
        if name.part().is_some() {
            return Vec::new();
        }
        let mut notices = Vec::from_iter(self.time_conflict(name, chosen));
        if name.before_latest() == 0 {
            notices.extend(self.passed_over(chosen, name.time()));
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

    fn time_conflict(&self, name: &SnapshotName, chosen: &FoundFile) -> Option<Notice> {
        let is_other = |file: &&FoundFile| file.facts.id != chosen.facts.id;
        let older = self.complete().skip_while(is_other).skip(1).map(|file| &file.dated);
        let choice = Choice {
            newer: self.complete().take_while(is_other).map(|file| &file.dated).collect(),
            chosen: &chosen.dated,
            older: older.chain(&self.unexamined).collect(),
            zone_is_assumed: matches!(chosen.dated.named, NamedTime::AssumedUtc(_))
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

/// A chosen file among the others, each list with the newest first.
struct Choice<'a> {
    newer: Vec<&'a DatedFile>,
    chosen: &'a DatedFile,
    older: Vec<&'a DatedFile>,
    zone_is_assumed: bool,
}

/// The evidence that selects another file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Evidence {
    ModificationTimes,
    Names,
    /// The names, but both files show the same offset from UTC.
    LocalNames,
    UnknownZone,
}

impl<'a> Choice<'a> {
    /// `until` is the time of `@TIME`.
    fn conflict(&self, until: Option<DateTime<Utc>>) -> Option<(Evidence, &'a DatedFile)> {
        let by = |evidence| move |rival| (evidence, rival);
        self.rival_by_modification(until)
            .map(by(Evidence::ModificationTimes))
            .or_else(|| self.rival_by_name_order(until).map(by(Evidence::Names)))
            .or_else(|| self.rival_in_another_zone(until?).map(by(Evidence::UnknownZone)))
            .or_else(|| self.rival_by_name_time(until?))
    }

    /// Files that were copied together differ by less than the tolerance, whatever their order.
    fn rival_by_modification(&self, until: Option<DateTime<Utc>>) -> Option<&'a DatedFile> {
        let written = |file: &DatedFile| file.listed.modified;
        let chosen = written(self.chosen);
        let older = self.older.iter().copied();
        let last = older.filter(|file| until.is_none_or(|until| written(file) <= until));
        let last = last.max_by_key(|file| written(file));
        let too_late = until.is_some_and(|until| chosen - until > SKEW);
        let later = last.filter(|last| too_late || written(last) - chosen > SKEW);

        // For `latest~N`, the newer files decide the position as well.
        let mut newer = self.newer.iter().copied().filter(|_| until.is_none());
        later.or_else(|| newer.find(|file| chosen - written(file) > SKEW))
    }

    fn rival_by_name_order(&self, until: Option<DateTime<Utc>>) -> Option<&'a DatedFile> {
        let mut older = self.older.iter().copied();
        let mut newer = self.newer.iter().copied().filter(|_| until.is_none());
        older
            .find(|file| may_be_named_later(file, self.chosen, until))
            .or_else(|| newer.find(|file| may_be_named_later(self.chosen, file, None)))
    }

    fn rival_in_another_zone(&self, until: DateTime<Utc>) -> Option<&'a DatedFile> {
        let stamp = self.chosen.stamp().filter(|_| self.zone_is_assumed)?;
        let day = TimeDelta::days((stamp.precision == Precision::Day).into());
        let older = self.older.first().filter(|_| stamp.time + day + MAX_WEST > until);
        let newer = self.newer.last().filter(
            |file| matches!(file.named, NamedTime::AssumedUtc(time) if time - MAX_EAST <= until),
        );
        older.or(newer).copied()
    }

    fn rival_by_name_time(&self, until: DateTime<Utc>) -> Option<(Evidence, &'a DatedFile)> {
        let newer = self.newer.iter().find(|file| clock_time(file).is_some_and(|at| at <= until));
        let too_late = clock_time(self.chosen).is_some_and(|at| at - until > SKEW);
        let rival = *newer.or(self.older.first().filter(|_| too_late))?;

        let offset = |file: &DatedFile| Some(file.listed.modified - clock_time(file)?);
        let offsets = offset(rival).zip(offset(self.chosen));
        let is_local = self.chosen.named == NamedTime::FitsObject
            && offsets.is_some_and(|(rival, chosen)| (rival - chosen).abs() <= SKEW);
        Some((if is_local { Evidence::LocalNames } else { Evidence::Names }, rival))
    }
}

/// The time in the name of a file, if the name has a time of day.
fn clock_time(file: &DatedFile) -> Option<DateTime<Utc>> {
    file.stamp().filter(|stamp| stamp.precision != Precision::Day).map(|stamp| stamp.time)
}

/// Whether some reading puts the name of `file` after that of `other`, and not after `until`.
/// Names of different series may be in different zones, and are not compared.
fn may_be_named_later(file: &DatedFile, other: &DatedFile, until: Option<DateTime<Utc>>) -> bool {
    let comparable = file.series.is_none() || other.series.is_none() || file.series == other.series;
    let both_ambiguous = file.stamps.len() > 1 && other.stamps.len() > 1;
    let mut readings = file.stamps.iter().filter(|own| until.is_none_or(|until| own.time <= until));
    comparable
        && readings.any(|own| {
            let mut others = other.stamps.iter();
            others.any(|its| own.time > its.time && (!both_ambiguous || own.layout == its.layout))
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
            let (all, until) = (dated(&files, 100), until.map(hour));
            let is_newer =
                |file: &&DatedFile| until.is_some() && file.listed_time(hour(100)) > until;
            let (newer, mut older): (Vec<_>, Vec<_>) = all.iter().partition(is_newer);
            let chosen = older.remove(0);
            let zone_is_assumed = matches!(chosen.named, NamedTime::AssumedUtc(_));
            let found = Choice { newer, chosen, older, zone_is_assumed }.conflict(until);
            assert_eq!(found.map(|(evidence, _)| evidence), expected, "{files:?} at {until:?}");
        }
    }
}
