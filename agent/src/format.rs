//! Formats times, sizes and summaries for display.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    ClustersReport, DrillCheck, DrillPeriod, DrillStatus, PeriodResult, ProblemKind, StoredStatus,
    UpkeepOutcome, UpkeepRun,
};
use etcdr_schemas::units::format_bytes;

/// Formats a duration with at most two units: `45 s`, `12 min`, `2 h 5 min`, `3 d 4 h`.
#[must_use]
pub fn span(seconds: u64) -> String {
    let days = seconds / 86_400;
    let hours = seconds / 3600 % 24;
    let minutes = seconds / 60 % 60;

    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{minutes} min"),
        3600..86_400 => format_in_two_units(hours, "h", minutes, "min"),
        _ => format_in_two_units(days, "d", hours, "h"),
    }
}

/// Formats a value in two units, omitting the smaller unit if its value is zero.
fn format_in_two_units(large: u64, large_unit: &str, small: u64, small_unit: &str) -> String {
    match small {
        0 => format!("{large} {large_unit}"),
        small => format!("{large} {large_unit} {small} {small_unit}"),
    }
}

/// Formats a measured duration: `320 ms`, `4.2 s`, `41 s`, `3 min 25 s`. Durations of an hour or
/// more are formatted like [`span`].
#[must_use]
pub fn seconds(seconds: f64) -> String {
    let rounded = || Duration::try_from_secs_f64(seconds.round()).unwrap_or_default().as_secs();
    match seconds {
        ..0.9995 => format!("{:.0} ms", seconds.max(0.0) * 1000.0),
        ..9.95 => format!("{seconds:.1} s"),
        ..119.5 => format!("{seconds:.0} s"),
        ..3600.0 => format_in_two_units(rounded() / 60, "min", rounded() % 60, "s"),
        _ => span(rounded()),
    }
}

/// Formats a number with a no-break space between groups of three digits, which is unambiguous in
/// every locale.
#[must_use]
pub(crate) fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push('\u{a0}');
        }
        text.push(digit);
    }
    text
}

/// Formats `at` relative to `now`: `12 min ago`, `in 5 min`.
#[must_use]
pub fn relative(at: DateTime<Utc>, now: DateTime<Utc>) -> String {
    let seconds = (at - now).num_seconds();
    match seconds {
        1.. => format!("in {}", span(seconds.unsigned_abs())),
        0 => "now".to_owned(),
        _ => format!("{} ago", span(seconds.unsigned_abs())),
    }
}

/// Describes the last successful drill: `last passed 3 h ago (snapshot from 02:15, …)`.
#[must_use]
pub fn last_passed_drill(drills: &DrillStatus, now: DateTime<Utc>) -> String {
    let last_passed = drills.proven.as_ref();
    let Some((ended_at, restore)) =
        last_passed.and_then(|drill| Some((drill.ended_at, drill.proven.as_ref()?)))
    else {
        return "no successful drill yet".to_owned();
    };

    let snapshot = match restore.snapshot.taken_at {
        Some(taken) if taken.date_naive() == ended_at.date_naive() => {
            taken.format("%H:%M").to_string()
        }
        Some(taken) => taken.format("%b %-d %H:%M").to_string(),
        None => "an unknown time".to_owned(),
    };
    let differences = match restore.differences {
        0 => "0 differences".to_owned(),
        1 => "1 difference".to_owned(),
        count => format!("{count} differences"),
    };

    let when = relative(ended_at, now);
    let recovery_time = seconds(restore.rto_seconds);
    format!(
        "last passed {when} (snapshot from {snapshot}, {differences}, recovery time \
         {recovery_time})"
    )
}

/// Describes the last prune, audit or drill: `3 h ago, ok`.
#[must_use]
pub fn upkeep_run(run: Option<UpkeepRun>, now: DateTime<Utc>) -> String {
    let Some(UpkeepRun { at, outcome, .. }) = run else { return "not recorded".to_owned() };
    let name = outcome.name();
    let outcome = if outcome == UpkeepOutcome::Ok { name.to_owned() } else { name.to_uppercase() };
    format!("{}, {outcome}", relative(at, now))
}

/// Describes the size of the backups: `3 GiB, of which 1 GiB change archive and metadata`.
#[must_use]
pub fn stored_size(stored: &StoredStatus) -> String {
    match stored.other_bytes {
        Some(other) => format!(
            "{}, of which {} change archive and metadata",
            format_bytes(stored.bytes.saturating_add(other)),
            format_bytes(other)
        ),
        None => format!("{} without the change archive", format_bytes(stored.bytes)),
    }
}

/// Returns the label for the result of a day or a report.
#[must_use]
pub const fn period_result(result: PeriodResult) -> &'static str {
    match result {
        PeriodResult::Pending => "No drill yet",
        PeriodResult::Passed => "Passed",
        PeriodResult::Warnings => "Passed with warnings",
        PeriodResult::Unverified => "Passed, unverified",
        PeriodResult::NotTested => "Not tested",
        PeriodResult::NoDrill => "No drill",
        PeriodResult::Unknown => "Unknown",
        PeriodResult::Failed => "Failed",
    }
}

/// Summarizes the days of a period: `Drills restored the backups on 90 of 92 days.`
#[must_use]
pub fn period_summary(period: &DrillPeriod) -> String {
    let results = period.days.iter().map(|day| day.result);
    let days = results.clone().filter(|result| *result != PeriodResult::Pending).count();
    let restored = results.clone().filter(|result| result.is_success()).count();
    let unverified = results.filter(|result| *result == PeriodResult::Unverified).count();

    let text = format!("Drills restored the backups on {restored} of {}", counted(days, "day"));
    match unverified {
        _ if days == 0 => "No drill has run yet.".to_owned(),
        0 => format!("{text}."),
        _ => format!("{text}, but that is unverified for {}.", counted(unverified, "day")),
    }
}

/// Describes the longest time without protection: `at most 21 h, from 2026-11-03 … to …`.
#[must_use]
pub fn period_unprotected(period: &DrillPeriod) -> String {
    match period.longest_unprotected() {
        None => "unknown".to_owned(),
        Some(time) if time.seconds() == 0 => "none".to_owned(),
        Some(time) => {
            let length = span(time.seconds());
            format!("at most {length}, from {} to {}", moment(time.from), moment(time.to))
        }
    }
}

/// Describes each check that has warned in a period, with its last warning and the number of days.
#[must_use]
pub fn period_warnings(period: &DrillPeriod) -> Vec<String> {
    let mut checks = BTreeMap::new();
    for day in &period.days {
        for warning in day.drills.iter().flat_map(|drill| &drill.warnings) {
            let (days, last) = checks.entry(&warning.name).or_insert((BTreeSet::new(), warning));
            days.insert(day.date);
            *last = warning;
        }
    }

    let mut texts = Vec::new();
    for (days, last) in checks.into_values() {
        texts.push(format!("{} (on {})", drill_warning(last), counted(days.len(), "day")));
    }
    texts
}

/// Describes a check that has the outcome `warning`, in one line.
pub(crate) fn drill_warning(check: &DrillCheck) -> String {
    format!("{}: {}", check.name, check.found.lines().next().unwrap_or_default())
}

/// Summarizes the audits of a period: `91 passed; 1 failed`.
#[must_use]
pub fn period_audits(period: &DrillPeriod) -> String {
    let mut results: Vec<_> = period.audits.iter().map(|audit| audit.result).collect();
    results.sort_unstable();
    let describe = |same: &[PeriodResult]| {
        Some(format!("{} {}", same.len(), period_result(*same.first()?).to_lowercase()))
    };
    let counts: Vec<_> = results.chunk_by(|a, b| a == b).filter_map(describe).collect();
    if counts.is_empty() { "none".to_owned() } else { counts.join("; ") }
}

/// Summarizes the state of all clusters: `3 of 40 clusters need attention`.
#[must_use]
pub fn clusters_summary(report: &ClustersReport) -> String {
    let unreachable =
        report.repositories.iter().filter(|repository| repository.error.is_some()).count();
    let unhealthy = report.clusters.iter().filter(|cluster| !cluster.problems.is_empty()).count();

    match (unreachable, unhealthy, report.clusters.len()) {
        (1, ..) => "1 repository cannot be listed".to_owned(),
        (2.., ..) => format!("{unreachable} repositories cannot be listed"),
        (_, _, 0) => "No clusters found".to_owned(),
        (_, 0, 1) => "1 cluster is backed up and has passed a drill".to_owned(),
        (_, 0, total) => format!("All {total} clusters are backed up and have passed a drill"),
        (_, _, 1) => "1 cluster needs attention".to_owned(),
        (_, 1, total) => format!("1 of {total} clusters needs attention"),
        (_, _, total) if total == unhealthy => format!("{total} clusters need attention"),
        (_, _, total) => format!("{unhealthy} of {total} clusters need attention"),
    }
}

/// Returns the display name of a problem kind.
#[must_use]
pub fn problem(kind: ProblemKind) -> String {
    // These stay close to the identifiers, because users pass them to `--only`.
    kind.name().replace('_', " ")
}

/// Formats a timestamp as `2026-11-24 12:00:00 UTC`.
#[must_use]
pub fn moment(at: DateTime<Utc>) -> String {
    at.format("%Y-%m-%d %H:%M:%S UTC").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_durations_numbers_and_sizes() {
        for (seconds, text) in [
            (0, "0 s"),
            (59, "59 s"),
            (60, "1 min"),
            (3599, "59 min"),
            (3600, "1 h"),
            (7500, "2 h 5 min"),
            (86_400, "1 d"),
            (273_600, "3 d 4 h"),
        ] {
            assert_eq!(span(seconds), text);
        }

        for (time, text) in [
            (0.0, "0 ms"),
            (0.3204, "320 ms"),
            (0.9996, "1.0 s"),
            (9.96, "10 s"),
            (41.4, "41 s"),
            (120.2, "2 min"),
            (205.0, "3 min 25 s"),
            (7500.0, "2 h 5 min"),
            (f64::MAX, "0 s"),
        ] {
            assert_eq!(seconds(time), text);
        }

        for (number, text) in [(0, "0"), (999, "999"), (1_234_567, "1\u{a0}234\u{a0}567")] {
            assert_eq!(grouped(number), text);
        }
    }
}
