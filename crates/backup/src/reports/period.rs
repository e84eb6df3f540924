//! Reads all drill and audit reports of a period, as evidence that the backups could be restored.

use chrono::{DateTime, NaiveDate, NaiveTime, TimeDelta, Utc};
use etcdr_repository::newest::SKEW;
use etcdr_repository::reports::MAX_LISTED_REPORTS;
use etcdr_repository::{AuditReportName, Error as RepositoryError, PublicKey, Repository, Work};
use etcdr_schemas::report::{
    AuditEvidence, AuditReport, AuditSummary, DrillEvidence, DrillOutcome, DrillPeriod,
    DrillReport, ReportSignature, SignatureState,
};
use etcdr_schemas::{ClusterName, Diagnose as _, DrillId};
use etcdr_setup::settings::Settings;
use futures_util::TryStreamExt as _;

use crate::Error;
use crate::reports::drills::{self, DATED_IN_FUTURE, ListedDrill};
use crate::reports::{self, PersistedReport, ReportReadError, upkeep};

mod protection;
mod results;

/// The length of a period whose first day is not given.
const DEFAULT_DAYS: i64 = 90;
/// The maximum length of a period: ten years.
const MAX_DAYS: i64 = 3653;

/// The number of audit reports that are read at once. Each has a result for every snapshot.
const MAX_AUDITS_IN_MEMORY: usize = 8;

/// Consecutive days in UTC, none of which is in the future. A part of a day could omit a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Period {
    from: NaiveDate,
    to: NaiveDate,
    /// Whether the user has chosen the first day.
    has_chosen_start: bool,
}

/// The reason why two days do not form a [`Period`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPeriod {
    /// The first day is after today.
    #[error("the period starts in the future, on {0}")]
    InFuture(NaiveDate),
    /// The last day is before the first one.
    #[error("the period ends on {1}, before it starts on {0}")]
    Reversed(NaiveDate, NaiveDate),
    /// The period has too many days.
    #[error("the period is longer than ten years")]
    TooLong,
}

impl Period {
    /// Creates a period that includes both days. It ends today at the latest, and has 90 days if
    /// `from` is absent.
    ///
    /// # Errors
    /// Fails if the period would be empty or too long.
    pub fn new(
        from: Option<NaiveDate>,
        to: Option<NaiveDate>,
        today: NaiveDate,
    ) -> Result<Self, InvalidPeriod> {
        let has_chosen_start = from.is_some();
        let to = to.unwrap_or(today).min(today);
        let from = from.or(to.checked_sub_signed(TimeDelta::days(DEFAULT_DAYS - 1))).unwrap_or(to);
        if from > today {
            Err(InvalidPeriod::InFuture(from))
        } else if from > to {
            Err(InvalidPeriod::Reversed(from, to))
        } else if (to - from).num_days() >= MAX_DAYS {
            Err(InvalidPeriod::TooLong)
        } else {
            Ok(Self { from, to, has_chosen_start })
        }
    }

    /// Leaves out the days before `first`, unless the user has asked for them.
    fn starting_by_default_at(self, first: NaiveDate) -> Self {
        if self.has_chosen_start {
            return self;
        }
        Self { from: first.clamp(self.from, self.to), ..self }
    }

    fn start(self) -> DateTime<Utc> {
        self.from.and_time(NaiveTime::MIN).and_utc()
    }

    fn contains(self, time: DateTime<Utc>) -> bool {
        (self.from..=self.to).contains(&time.date_naive())
    }

    fn overlaps(self, start: DateTime<Utc>, end: DateTime<Utc>) -> bool {
        start.date_naive() <= self.to && start.max(end).date_naive() >= self.from
    }
}

/// Reads and evaluates a cluster's reports of `period`. A report that cannot be read or is not
/// trusted is part of the result.
///
/// # Errors
/// Fails if the reports cannot be listed, if the storage backend is unavailable, or if a public key
/// cannot be read.
pub async fn read(
    settings: &Settings,
    repository: &Repository,
    cluster: &ClusterName,
    period: Period,
    now: DateTime<Utc>,
) -> Result<DrillPeriod, Error> {
    let drill_reader = ReportReader::for_drills(settings, repository, cluster, now)?;
    let audit_reader = ReportReader::for_audits(settings, repository, cluster, now);
    let listed_drills = repository.reports::<DrillId>(cluster).await?;
    let listed_audits = repository.reports::<AuditReportName>(cluster).await?;

    let last_unlisted = [
        listed_drills.get(MAX_LISTED_REPORTS - 1).map(|(drill, _)| drill.time()),
        listed_audits.get(MAX_LISTED_REPORTS - 1).map(|(name, _)| name.audit.time()),
    ];
    let last_unlisted = last_unlisted.into_iter().flatten().max().map(|time| time.date_naive());

    // Nothing could be drilled before the repository existed. A copy may have older reports.
    let oldest = [
        listed_drills.last().map(|(drill, _)| drill.time()),
        listed_audits.last().map(|(name, _)| name.audit.time()),
    ];
    let first = oldest.into_iter().flatten().fold(repository.info().created_at, DateTime::min);
    let period = period.starting_by_default_at(first.date_naive());

    let start = if period.has_chosen_start { period.start() } else { period.start().max(first) };
    let backups = match protection::read_backup_times(repository, cluster, start, now).await {
        Ok(backups) => Some(backups),
        // An auditor's credentials may cover only the reports.
        Err(error) if error.is_permanent() => None,
        Err(error) => return Err(error.into()),
    };

    let drills = drill_reader.read_drills(listed_drills, period).await?;
    let audits = audit_reader.read_audits(listed_audits, period).await?;
    let mut days = results::group_by_day(drills, period, last_unlisted, now.date_naive());
    if let Some(backups) = backups {
        protection::add_unprotected_times(&mut days, backups, start..now);
    }

    let configured_key = settings.public_key()?;
    let key_ids =
        |keys: &[PublicKey]| configured_key.iter().chain(keys).map(PublicKey::id).collect();
    Ok(DrillPeriod {
        cluster: cluster.clone(),
        repository: repository.location().to_string(),
        at: now,
        from: period.from,
        to: period.to,
        result: results::of_period(&days, &audits),
        drill_keys: key_ids(&drill_reader.keys),
        audit_keys: key_ids(&audit_reader.keys),
        days,
        audits,
    })
}

/// A reader of one kind of report.
struct ReportReader<'a> {
    repository: &'a Repository,
    cluster: &'a ClusterName,
    /// The keys that verify signatures in addition to the repository's public key.
    keys: Vec<PublicKey>,
    /// Whether a key is configured. A key that was only found does not reject unsigned reports.
    requires_signature: bool,
    now: DateTime<Utc>,
}

impl<'a> ReportReader<'a> {
    fn for_drills(
        settings: &Settings,
        repository: &'a Repository,
        cluster: &'a ClusterName,
        now: DateTime<Utc>,
    ) -> Result<Self, Error> {
        let trusted = drills::trusted_keys(settings)?;
        let requires_signature = repository.checks_signatures() || !trusted.is_empty();
        let keys = if requires_signature { trusted } else { repository.found_report_keys() };
        Ok(Self { repository, cluster, keys, requires_signature, now })
    }

    /// The drill key is left out, so that a drill host cannot forge an audit.
    fn for_audits(
        settings: &Settings,
        repository: &'a Repository,
        cluster: &'a ClusterName,
        now: DateTime<Utc>,
    ) -> Self {
        let keys = settings.found_keys.signing.iter().map(|(_, key)| key.clone()).collect();
        Self { repository, cluster, keys, requires_signature: repository.checks_signatures(), now }
    }

    /// Reads the drills that started in `period`, oldest first. `listed` is sorted newest first.
    async fn read_drills(
        &self,
        mut listed: Vec<ListedDrill>,
        period: Period,
    ) -> Result<Vec<DrillEvidence>, RepositoryError> {
        listed.retain(|(drill, _)| period.contains(drill.time()));
        let reads: Vec<_> = listed.into_iter().rev().map(|drill| self.read_drill(drill)).collect();
        self.repository.overlap(Work::Request).run(reads).try_collect().await
    }

    async fn read_drill(
        &self,
        (drill, stored_at): ListedDrill,
    ) -> Result<DrillEvidence, RepositoryError> {
        let (signature, report) = self.read_report::<DrillReport>(drill).await?;
        let report = report.and_then(|report| {
            match drills::reason_if_implausible(&report, stored_at, self.now) {
                Some(reason) => Err(reason.to_owned()),
                None => Ok(report),
            }
        });

        let checks = report.iter().flat_map(|report| &report.scenarios).flat_map(|run| &run.checks);
        let warnings = checks.filter(|check| check.outcome == DrillOutcome::Warning);
        let summary = report.as_ref().ok().map(DrillReport::summarised);
        Ok(DrillEvidence {
            drill,
            result: results::of_drill(summary.as_ref(), signature),
            signature,
            report: summary,
            warnings: warnings.cloned().collect(),
            problem: report.err(),
        })
    }

    /// Reads the audits that ran in `period`, oldest first. `listed` is sorted newest first.
    async fn read_audits(
        &self,
        mut listed: Vec<(AuditReportName, DateTime<Utc>)>,
        period: Period,
    ) -> Result<Vec<AuditEvidence>, RepositoryError> {
        // The last report of an audit includes the results of the earlier ones.
        listed.dedup_by_key(|(name, _)| name.audit);
        listed.retain(|(name, stored_at)| period.overlaps(name.audit.time(), *stored_at));
        let reads: Vec<_> =
            listed.into_iter().rev().map(|(name, _)| self.read_audit(name)).collect();
        let overlap = self.repository.overlap(Work::Request).at_most(MAX_AUDITS_IN_MEMORY);
        let mut audits: Vec<_> = overlap.run(reads).try_collect().await?;

        // A report that was copied was stored later than it was written.
        audits.retain(|AuditEvidence { audit, report, .. }| {
            report.as_ref().is_none_or(|report| period.overlaps(audit.time(), report.written_at))
        });
        Ok(audits)
    }

    async fn read_audit(&self, name: AuditReportName) -> Result<AuditEvidence, RepositoryError> {
        let (signature, report) = self.read_report::<AuditReport>(name).await?;
        let summary = report.and_then(|report| {
            if report.written_at > self.now + SKEW {
                return Err(DATED_IN_FUTURE.to_owned());
            }
            Ok(AuditSummary {
                written_at: report.written_at,
                outcome: upkeep::summarize_audit(&report).outcome,
                level: report.settings.level,
                totals: report.totals,
            })
        });

        let result = results::of_audit(summary.as_ref().ok(), signature);
        let problem = summary.as_ref().err().cloned();
        Ok(AuditEvidence { audit: name.audit, result, signature, report: summary.ok(), problem })
    }

    /// Returns the state of a listed report's signature, and the report or its problem.
    async fn read_report<R: PersistedReport>(
        &self,
        name: R::Name,
    ) -> Result<(ReportSignature, Result<R, String>), RepositoryError> {
        let Self { repository, cluster, requires_signature, .. } = *self;
        let unread = |problem: String| Ok((ReportSignature::NotChecked, Err(problem)));
        let stored = repository.report(cluster, name, &self.keys).await;
        let stored = match stored.map_err(ReportReadError::from) {
            Ok(Some(stored)) => stored,
            Ok(None) => return unread("the report is listed, but cannot be found".to_owned()),
            Err(ReportReadError::BadSignature(reason)) => {
                return Ok((ReportSignature::Invalid, Err(reason)));
            }
            // An outage is no property of this report, and would delay each of the others too.
            Err(ReportReadError::Store(error)) if !error.is_permanent() => return Err(error),
            Err(error) => return unread(error.to_string()),
        };

        let signature = match stored.signature {
            SignatureState::Verified => ReportSignature::Valid,
            SignatureState::Unsigned => ReportSignature::Unsigned,
            SignatureState::NotChecked => ReportSignature::NotChecked,
        };
        let report = reports::validate(repository, cluster, name, &stored, requires_signature);
        Ok((signature, report.map_err(|error| error.to_string())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_chosen_period_starts_before_the_repository() {
        let date = |text: &str| text.parse::<NaiveDate>().unwrap();
        // The chosen start, the first day of the repository, and the start of the period.
        let cases = [
            (None, "2027-01-03", "2027-01-03"),
            (None, "2020-01-01", "2026-10-08"),
            (None, "2028-01-01", "2027-01-05"),
            (Some("2026-12-01"), "2027-01-03", "2026-12-01"),
        ];
        for (from, first, expected) in cases {
            let period = Period::new(from.map(date), None, date("2027-01-05")).unwrap();
            assert_eq!(period.starting_by_default_at(date(first)).from, date(expected), "{first}");
        }
    }

    #[test]
    fn period_ends_today_at_the_latest_and_rejects_impossible_days() {
        let day = |text: &str| text.parse::<NaiveDate>().ok();
        let date = |text| day(text).unwrap();
        let period = |from, to| Ok((date(from), date(to)));
        let cases = [
            ("", "", period("2026-10-08", "2027-01-05")),
            ("", "2026-12-31", period("2026-10-03", "2026-12-31")),
            ("2027-01-01", "2027-03-31", period("2027-01-01", "2027-01-05")),
            ("2027-01-05", "", period("2027-01-05", "2027-01-05")),
            ("2027-01-06", "2027-03-31", Err(InvalidPeriod::InFuture(date("2027-01-06")))),
            (
                "2026-12-02",
                "2026-12-01",
                Err(InvalidPeriod::Reversed(date("2026-12-02"), date("2026-12-01"))),
            ),
            ("2016-01-01", "", Err(InvalidPeriod::TooLong)),
        ];
        for (from, to, expected) in cases {
            assert_eq!(
                Period::new(day(from), day(to), date("2027-01-05")).map(|it| (it.from, it.to)),
                expected,
                "{from} {to}"
            );
        }
    }
}
