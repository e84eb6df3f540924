//! Calls the heartbeat URL while every task of this host keeps succeeding.

use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_restore_engine::outfile;
use etcdr_schemas::ExitCode;
use etcdr_schemas::report::UpkeepTask;
use etcdr_schemas::units::Span;

use super::task::Task;
use crate::Error;
use crate::readiness::install::error::{during, failure_with};
use crate::setup::settings::Settings;
use crate::support::webhook;
use crate::systemd::read_text;

/// Records that `task`, which runs once per `period`, has ended with `exit_code`. After a success,
/// calls the heartbeat URL unless a task of this host has lapsed. Returns the lapsed tasks.
///
/// # Errors
/// Fails if the result cannot be recorded, or if the URL cannot be called.
pub async fn conclude_run(
    task: UpkeepTask,
    exit_code: Option<u8>,
    period: Span,
    settings: &Settings,
    now: DateTime<Utc>,
) -> Result<Vec<UpkeepTask>, Error> {
    let has_succeeded = record_run(&record_path(Task(task)), exit_code, period, now.timestamp())?;
    let mut lapsed = Task::installed();
    lapsed.retain(|task| !is_current(&record_path(*task), now.timestamp()));

    if has_succeeded
        && lapsed.is_empty()
        && let Some(url) = settings.heartbeat()?
    {
        webhook::call(&url).await.map_err(|error| {
            let next = "Check that this host can reach the URL, or correct --heartbeat-url.";
            during(
                "call the heartbeat URL",
                failure_with(error, "The task itself succeeded.", next),
            )
        })?;
    }
    Ok(lapsed.into_iter().map(|task| task.0).collect())
}

/// Returns the file with the Unix time of the last success, and the seconds for which it counts.
fn record_path(task: Task) -> PathBuf {
    task.state_directory().join("last-success")
}

/// Returns `true` for a success. One failure is tolerated, unless the task found damage.
fn record_run(path: &Path, exit_code: Option<u8>, period: Span, now: i64) -> Result<bool, Error> {
    let is = |code: ExitCode| exit_code == Some(code as u8);
    let has_succeeded = is(ExitCode::Done) || is(ExitCode::Warnings);
    if has_succeeded {
        let validity = period.0.as_secs().saturating_mul(2);
        outfile::replace(path, format!("{now} {validity}\n").as_bytes())?;
    } else if is(ExitCode::Damaged) {
        outfile::replace(path, b"")?;
    }
    Ok(has_succeeded)
}

fn is_current(path: &Path, now: i64) -> bool {
    let text = read_text(path).unwrap_or_default();
    let record = text.trim().split_once(' ');
    let record = record.and_then(|(at, validity)| at.parse().ok().zip(validity.parse().ok()));
    // A record from a clock that was far ahead must not count until that date.
    record.is_some_and(|(at, validity): (i64, u64)| now.abs_diff(at) <= validity)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_success_counts_for_two_periods_or_until_damage_is_found() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("last-success");
        // The time and the exit code of each run, and whether the task is current afterward.
        let runs = [
            (0, Some(1), false),
            (10, Some(0), true),
            (30, Some(1), true),
            (31, None, false),
            (40, Some(3), true),
            (41, Some(20), false),
            (42, Some(130), false),
            (9000, Some(0), true),
            (50, Some(1), false),
        ];
        for (now, exit_code, expected) in runs {
            record_run(&path, exit_code, Span::seconds(10), now).unwrap();
            assert_eq!(is_current(&path, now), expected, "at {now}");
        }
    }
}
