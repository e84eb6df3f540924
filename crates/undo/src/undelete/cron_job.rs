//! Predicts the Job that the CronJob controller starts as soon as a CronJob is restored.
//!
//! The controller starts the latest scheduled run that is newer than `status.lastScheduleTime`,
//! unless its starting deadline has passed or a Job with that run's name exists.

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_restore_engine::kubernetes::facts::{CronSchedule, Task};
use etcdr_schemas::ClusterName;
use etcdr_setup::support::schedule::Schedule;

use super::candidate::UndeleteCandidate;

/// A scheduled run that a CronJob's status does not record.
pub(super) struct DueRun {
    pub(super) scheduled_at: DateTime<Utc>,
    /// The etcd key of the run's Job.
    pub(super) job_key: Bytes,
}

impl DueRun {
    /// Returns the run that is due at `now`. Returns `None` if there is none, if the candidate is
    /// not a CronJob, or if its schedule cannot be parsed.
    pub(super) fn find(candidate: &UndeleteCandidate<'_>, now: DateTime<Utc>) -> Option<Self> {
        let (root, cron_job) = candidate.parsed_key?;
        let Some(Task::Scheduled(schedule)) = candidate.content.task.as_deref() else {
            return None;
        };

        let scheduled_at = parse_schedule(schedule)?.last_at_or_before(now)?;
        let delay_seconds = (now - scheduled_at).num_seconds().unsigned_abs();
        let is_due = scheduled_at > schedule.last_scheduled?
            && schedule.starting_deadline_seconds.is_none_or(|limit| delay_seconds <= limit);

        let job = format!("{}-{}", cron_job.name, scheduled_at.timestamp() / 60);
        is_due.then(|| Self { scheduled_at, job_key: root.key("jobs", cron_job.namespace, &job) })
    }
}

/// Parses a CronJob's schedule. The default time zone is that of kube-controller-manager, which is
/// UTC in its container image.
fn parse_schedule(schedule: &CronSchedule) -> Option<Schedule> {
    let CronSchedule { expression, time_zone, .. } = schedule;
    let default_zone = if time_zone.is_empty() { "UTC" } else { time_zone };
    let zoned = ["TZ=", "CRON_TZ="].iter().find_map(|prefix| expression.strip_prefix(prefix));
    let (zone, expression) =
        zoned.and_then(|text| text.split_once(' ')).unwrap_or((default_zone, expression));
    Schedule::plain("", &expression.replace('?', "*"), zone, &ClusterName::default()).ok()
}
