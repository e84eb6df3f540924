//! Decides the result of each report, of each day and of the period, without side effects.

use chrono::NaiveDate;
use etcdr_schemas::report::{
    AuditEvidence, AuditSummary, DrillDay, DrillEvidence, DrillSummary, DrillVerdict, PeriodResult,
    ReportSignature, UpkeepOutcome,
};

use super::Period;

/// Returns the result of a drill. `report` is `None` if it cannot be read or is not trusted.
pub(super) fn of_drill(report: Option<&DrillSummary>, signature: ReportSignature) -> PeriodResult {
    let Some(report) = report else { return PeriodResult::Unknown };
    let claimed = match report.verdict {
        DrillVerdict::BackupBad => PeriodResult::Failed,
        DrillVerdict::NotCarriedOut => PeriodResult::NotTested,
        // Some scenarios pass without a restore.
        _ if report.proven.is_none() => PeriodResult::NotTested,
        DrillVerdict::ProvenWithWarnings => PeriodResult::Warnings,
        DrillVerdict::Proven => PeriodResult::Passed,
    };
    limit_by_signature(claimed, signature)
}

/// Like [`of_drill`], for an audit.
pub(super) fn of_audit(report: Option<&AuditSummary>, signature: ReportSignature) -> PeriodResult {
    let Some(report) = report else { return PeriodResult::Unknown };
    let claimed = match report.outcome {
        UpkeepOutcome::Damaged => PeriodResult::Failed,
        UpkeepOutcome::Incomplete => PeriodResult::NotTested,
        UpkeepOutcome::Warnings => PeriodResult::Warnings,
        UpkeepOutcome::Ok => PeriodResult::Passed,
    };
    limit_by_signature(claimed, signature)
}

/// Returns every day of `period` with its drills, which must be sorted oldest first. Up to the day
/// `last_unlisted`, reports may be missing from `drills`.
pub(super) fn group_by_day(
    drills: Vec<DrillEvidence>,
    period: Period,
    last_unlisted: Option<NaiveDate>,
    today: NaiveDate,
) -> Vec<DrillDay> {
    let mut drills = drills.into_iter().peekable();
    let mut days = Vec::new();
    for date in period.from.iter_days().take_while(|date| *date <= period.to) {
        let mut of_day = Vec::new();
        while let Some(drill) = drills.next_if(|it| it.drill.time().date_naive() == date) {
            of_day.push(drill);
        }

        let mut day = summarize_day(date, of_day, today);
        if last_unlisted.is_some_and(|last| date <= last) {
            day.result = day.result.max(PeriodResult::Unknown);
        }
        days.push(day);
    }
    days
}

/// Returns the most severe result. A good audit never makes up for a missing drill.
pub(super) fn of_period(days: &[DrillDay], audits: &[AuditEvidence]) -> PeriodResult {
    let of_days = match days.iter().map(|day| day.result).max() {
        None | Some(PeriodResult::Pending) => PeriodResult::NoDrill,
        Some(result) => result,
    };
    audits.iter().map(|audit| beside_success(audit.result)).fold(of_days, Ord::max)
}

fn summarize_day(date: NaiveDate, drills: Vec<DrillEvidence>, today: NaiveDate) -> DrillDay {
    let results = drills.iter().map(|drill| drill.result);
    let result = if results.clone().any(PeriodResult::is_success) {
        results.map(beside_success).max()
    } else {
        results.max()
    };
    let if_empty = if date == today { PeriodResult::Pending } else { PeriodResult::NoDrill };

    let passed = drills.iter().filter(|drill| drill.result.is_success());
    let restores = passed.filter_map(|drill| drill.report.as_ref()?.proven.as_ref());
    let losses: Option<Vec<_>> = restores.clone().map(|it| it.rpo?.age_seconds).collect();
    DrillDay {
        date,
        result: result.unwrap_or(if_empty),
        recovery_seconds: restores.map(|restore| restore.rto_seconds).reduce(f64::max),
        data_loss_seconds: losses.into_iter().flatten().max(),
        unprotected: None,
        drills,
    }
}

/// A run that tested nothing does not contradict a success.
fn beside_success(result: PeriodResult) -> PeriodResult {
    if result == PeriodResult::NotTested { PeriodResult::Warnings } else { result }
}

fn limit_by_signature(claimed: PeriodResult, signature: ReportSignature) -> PeriodResult {
    if signature == ReportSignature::Valid {
        claimed
    } else {
        claimed.max(PeriodResult::Unverified)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn day_without_a_listed_report_is_never_a_success() {
        use PeriodResult::{NoDrill, Pending, Unknown};

        let date = |day| NaiveDate::from_ymd_opt(2027, 1, day).unwrap();
        let period = Period { from: date(1), to: date(4), has_chosen_start: true };
        let days = group_by_day(Vec::new(), period, Some(date(2)), date(4));

        let results: Vec<_> = days.iter().map(|day| day.result).collect();
        assert_eq!(results, [Unknown, Unknown, NoDrill, Pending]);
        assert_eq!(of_period(&days[3..], &[]), NoDrill);
    }
}
