//! Calls the heartbeat URL while every task of this host keeps succeeding, and backups arrive.

use std::path::{Path, PathBuf};
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_backup::list::timeline::read_latest;
use etcdr_repository::newest::SKEW;
use etcdr_restore_engine::outfile;
use etcdr_schemas::report::UpkeepTask;
use etcdr_schemas::units::Span;
use etcdr_schemas::{ExitCode, Message, Notice, NoticeKind, message};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::text_file::read_text;
use etcdr_setup::support::webhook;

use super::task::{CONFIG, MAX_AGE, Task};
use crate::Error;
use crate::install::changes::read_existing_text;
use crate::install::error::{during, failure_with, refusal};

/// The default of `--max-age`, which allows for one snapshot a day.
const DEFAULT_MAX_AGE: Span = Span(Duration::from_secs(26 * 3600));

/// Records that `task`, which runs once per `period`, has ended with `exit_code`. After a success,
/// calls the heartbeat URL unless a task of this host has lapsed, or the backups are too old.
/// Returns the lapsed tasks.
///
/// # Errors
/// Fails if the result cannot be recorded, the backups cannot be read, or the URL cannot be called.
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
        if let Some(problem) = find_stale_backups(settings, read_max_age(Task(task))?, now).await? {
            tracing::warn!("no heartbeat, because {problem}");
            return Ok(Vec::new());
        }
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

/// Returns the configuration of one of this host's tasks, and a note for each task that has lapsed.
#[must_use]
pub fn local_status(now: DateTime<Utc>) -> (Option<PathBuf>, Vec<Notice>) {
    let tasks = Task::installed();
    // Only root can read the records.
    let is_readable = |task: &&Task| record_path(**task).try_exists().is_ok();
    let lapsed = tasks
        .iter()
        .filter(is_readable)
        .filter(|task| !is_current(&record_path(**task), now.timestamp()));
    let note = |task: &Task| {
        let command =
            Message::code(format!("systemctl status {} {}", task.timer(), task.service()));
        let text = format!("this host calls no heartbeat until its {task} succeeds. Run ");
        NoticeKind::UpkeepStopped.with(message![text, command])
    };
    (tasks.first().map(|task| task.file(CONFIG)), lapsed.map(note).collect())
}

pub(super) fn read_max_age(task: Task) -> Result<Span, Error> {
    let path = task.file(MAX_AGE);
    let Some(text) = read_existing_text(&path)? else { return Ok(DEFAULT_MAX_AGE) };
    text.trim().parse().map_err(|_| {
        let next = "Run `etcdr upkeep install --update` with --max-age.";
        refusal(ExitCode::Config, format!("{} has no duration", path.display()), next)
    })
}

/// Describes the problem if no recovery point is within `max_age`.
pub(super) async fn find_stale_backups(
    settings: &Settings,
    max_age: Span,
    now: DateTime<Utc>,
) -> Result<Option<String>, Error> {
    let latest = Box::pin(read_latest(settings, &settings.open().await?, now)).await?;
    Ok(describe_staleness(&latest.times, max_age, now))
}

/// A date in the future does not count, because it would hide stopped backups until then.
fn describe_staleness(
    points: &[DateTime<Utc>],
    max_age: Span,
    now: DateTime<Utc>,
) -> Option<String> {
    let Some(newest) = points.iter().filter(|time| **time <= now + SKEW).max() else {
        return Some("there is no recovery point with a date in the past".to_owned());
    };
    let is_stale = (now - newest).to_std().is_ok_and(|age| age > max_age.0);
    let time = newest.format("%F %T UTC");
    is_stale.then(|| format!("the newest recovery point, of {time}, is older than {max_age}"))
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
    fn only_a_recent_point_in_the_past_keeps_the_heartbeat() {
        let now = DateTime::UNIX_EPOCH;
        let cases: [(&[i64], bool); 6] = [
            (&[0], true),
            (&[-99, -26], true),
            (&[-1, 48], true),
            (&[-27], false),
            (&[-27, 48], false),
            (&[], false),
        ];
        for (hours, is_called) in cases {
            let points: Vec<_> =
                hours.iter().map(|it| now + chrono::TimeDelta::hours(*it)).collect();
            assert_eq!(
                describe_staleness(&points, DEFAULT_MAX_AGE, now).is_none(),
                is_called,
                "{hours:?}"
            );
        }
    }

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
