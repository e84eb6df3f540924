//! Reads, caches and updates the cluster-wide pauses that are stored in the repository.
//!
//! If the pauses cannot be read, or the cached copy is too old, no schedule is paused. A storage
//! outage must not stop backups for longer than the outage itself.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Lineage, Repository};
use etcdr_schemas::pause::{PauseRecord, SharedPause, find_pause};
use tokio::time::Instant;

use super::{SharedState, monitor};
use crate::Error;
use crate::claims::AgentIdentity;
use crate::event::Event;

/// The time for which a cached pause stays in effect. The repository monitor refreshes the cache
/// more often than this.
const MAX_PAUSE_CACHE_AGE: Duration = Duration::from_secs(180);
/// The timeout for reading the pauses before a scheduled run. It is well below the time after which
/// other agents take over the run's lock.
const PAUSE_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum interval between listings of the pause records.
const PAUSE_LISTING_INTERVAL: Duration = Duration::from_secs(900);
/// The interval at which an ongoing pause is reported again.
const PAUSE_REMINDER_INTERVAL: Duration = Duration::from_secs(3600);

/// The cluster-wide pauses that were last read from the repository.
#[derive(Debug, Default)]
pub(super) struct SchedulePauseCache {
    pauses: Vec<SharedPause>,
    read_at: Option<Instant>,
    reported_at: Option<Instant>,
}

impl SchedulePauseCache {
    /// Returns the cached pauses, or an empty slice if the cache has expired.
    pub(super) fn pauses(&self, now: Instant) -> &[SharedPause] {
        let is_fresh = self
            .read_at
            .is_some_and(|time| now.saturating_duration_since(time) < MAX_PAUSE_CACHE_AGE);
        if is_fresh { &self.pauses } else { &[] }
    }

    /// Stores `pauses`. Returns `true` if they should be reported, because they have changed or
    /// have lasted for another [`PAUSE_REMINDER_INTERVAL`].
    fn update(&mut self, pauses: Vec<SharedPause>, now: Instant) -> bool {
        let has_changed = pauses != self.pauses;
        let is_due = self
            .reported_at
            .is_none_or(|time| now.saturating_duration_since(time) >= PAUSE_REMINDER_INTERVAL);
        self.pauses = pauses;
        self.read_at = Some(now);

        let should_report = has_changed || (is_due && !self.pauses.is_empty());
        if should_report {
            self.reported_at = Some(now);
        }
        should_report
    }
}

/// Reads the pauses from the repository, and returns `true` if `schedule` is paused cluster-wide.
/// Waits for at most [`PAUSE_READ_TIMEOUT`].
pub(super) async fn is_paused_cluster_wide(
    shared: &SharedState,
    repository: &Repository,
    schedule: &str,
) -> bool {
    let lineage = shared.cluster_identity();
    let result =
        tokio::time::timeout(PAUSE_READ_TIMEOUT, read_schedule_pauses(repository, &lineage)).await;
    if update_pause_cache(
        shared,
        result.unwrap_or(Err(Error::PauseUnsure { limit: PAUSE_READ_TIMEOUT })),
    ) {
        // Wake the repository monitor, which polls more often during a pause.
        shared.repository_changed.notify_one();
    }
    shared.cluster_pause(schedule).is_some()
}

/// Refreshes the cached pauses periodically.
#[derive(Debug, Default)]
pub(super) struct PausePoller {
    /// The cluster and the time of the last listing, and the newest record that it showed.
    listed: Option<(Lineage, Instant, Option<u32>)>,
}

impl PausePoller {
    /// Does nothing until the etcd cluster ID is known, because pauses are stored per cluster ID.
    pub(super) async fn refresh(&mut self, shared: &SharedState) {
        let lineage = shared.cluster_identity();
        if lineage.cluster_id.is_some() {
            update_pause_cache(shared, self.read(shared, lineage).await);
        }
    }

    /// Reads the pauses. A listing costs as much as twelve reads, so it is skipped while the next
    /// record does not exist.
    async fn read(
        &mut self,
        shared: &SharedState,
        lineage: Lineage,
    ) -> Result<Vec<SharedPause>, Error> {
        let repository = shared.settings().open().await?;
        let is_recent = |(listed, at, _): &(Lineage, Instant, _)| {
            *listed == lineage && at.elapsed() < PAUSE_LISTING_INTERVAL
        };
        if let Some(listed @ (.., newest)) = self.listed.take().filter(is_recent).as_ref() {
            let next = newest.map_or(0, |newest: u32| newest.saturating_add(1));
            if !repository.has_pause(&lineage, next).await?
                && let Ok(pauses) = read_pause_record(&repository, &lineage, *newest).await
            {
                self.listed = Some(listed.clone());
                return Ok(pauses);
            }
        }

        let newest = repository.newest_pause(&lineage).await?;
        let pauses = read_pause_record(&repository, &lineage, newest).await?;
        self.listed = Some((lineage, Instant::now(), newest));
        Ok(pauses)
    }
}

/// Returns `true` if the pauses should be polled often: during a pause, or while the cluster ID is
/// unknown.
pub(super) fn needs_frequent_refresh(shared: &SharedState) -> bool {
    let cache = shared.cluster_pauses.lock();
    let has_pause = cache.is_ok_and(|cache| !cache.pauses(Instant::now()).is_empty());
    has_pause || shared.cluster_identity().cluster_id.is_none()
}

/// Pauses or resumes `schedule` on all agents, or every schedule if it is `None`. Returns the names
/// of the schedules whose state changed.
pub(super) async fn set_paused_cluster_wide(
    shared: &SharedState,
    schedule: Option<&str>,
    should_pause: bool,
) -> Result<Vec<String>, Error> {
    let settings = shared.settings();
    let lineage = monitor::resolve_cluster_identity(shared).await;
    if lineage.cluster_id.is_none() {
        return Err(Error::ClusterUnknown);
    }

    let configured: Vec<_> =
        settings.config.schedules.iter().map(|schedule| schedule.name.clone()).collect();
    let request =
        SchedulePauseRequest { schedule, should_pause, configured_schedules: &configured };
    let repository = settings.open().await?;
    let now = (shared.clock)();
    let changed = write_pause_change(&repository, &lineage, &shared.identity, request, now).await?;

    update_pause_cache(shared, read_schedule_pauses(&repository, &lineage).await);
    shared.repository_changed.notify_one();
    Ok(changed)
}

/// Caches and reports the result of reading the pauses. An error clears the cache. Returns `true`
/// if the state changed or a reminder was due.
fn update_pause_cache(shared: &SharedState, result: Result<Vec<SharedPause>, Error>) -> bool {
    let Ok(mut cache) = shared.cluster_pauses.lock() else { return false };
    let pauses = match result {
        Ok(pauses) => pauses,
        Err(error) => {
            let was_paused = cache.update(Vec::new(), Instant::now());
            drop(cache);
            // Storage failures are reported elsewhere, so log them only if they end a pause.
            if was_paused
                || (error.storage_failure_kind().is_none() && !error.is_repository_missing())
            {
                tracing::warn!(
                    %error,
                    "cannot read the cluster-wide pause; schedules keep running"
                );
            }
            return was_paused;
        }
    };

    let should_report = cache.update(pauses.clone(), Instant::now());
    drop(cache);
    if should_report {
        shared.emit_event(&Event::PausedForAll(pauses));
    }
    should_report
}

// Updates of the cluster-wide pauses.
//
// The repository stores numbered records, each with the complete state (`etcdr_schemas::pause`). An
// agent reads the newest record, applies the request, and creates the next record with a
// conditional write. It then reads again, so that its response reflects the stored state.

/// The maximum number of attempts at an update while other agents are also changing the pauses.
const MAX_PAUSE_WRITE_ATTEMPTS: u32 = 8;
/// The maximum length of an agent name that is read from a pause record.
const MAX_AGENT_NAME_CHARS: usize = 200;

/// A request to pause or resume schedules cluster-wide.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SchedulePauseRequest<'a> {
    /// The name of the schedule, or `None` for all schedules.
    pub(crate) schedule: Option<&'a str>,
    /// `true` to pause, or `false` to resume.
    pub(crate) should_pause: bool,
    /// The names of the schedules in this agent's configuration.
    pub(crate) configured_schedules: &'a [String],
}

/// Reads the current cluster-wide pauses from the repository.
pub(crate) async fn read_schedule_pauses(
    repository: &Repository,
    lineage: &Lineage,
) -> Result<Vec<SharedPause>, Error> {
    read_pause_record(repository, lineage, repository.newest_pause(lineage).await?).await
}

async fn read_pause_record(
    repository: &Repository,
    lineage: &Lineage,
    number: Option<u32>,
) -> Result<Vec<SharedPause>, Error> {
    let Some(number) = number else { return Ok(Vec::new()) };
    Ok(truncate_agent_names(repository.read_pause(lineage, number).await?.pauses))
}

/// Applies `request` to the pauses in the repository. Returns the names of the schedules whose
/// state changed, which is empty if the request had no effect.
pub(crate) async fn write_pause_change(
    repository: &Repository,
    lineage: &Lineage,
    identity: &AgentIdentity,
    request: SchedulePauseRequest<'_>,
    now: DateTime<Utc>,
) -> Result<Vec<String>, Error> {
    let mut applied_changes = Vec::new();
    let mut last_attempt = None;
    for _ in 0..MAX_PAUSE_WRITE_ATTEMPTS {
        let newest = repository.newest_pause(lineage).await?;
        let record = match newest {
            None => None,
            Some(number) => match repository.read_pause(lineage, number).await {
                Ok(record) => Some(record),
                // A corrupt record pauses nothing, and must not block the update.
                Err(RepositoryError::Damaged { .. }) => None,
                Err(error) => return Err(error.into()),
            },
        };

        // The previous write may have succeeded even if its response was lost.
        if let Some((_, changed)) =
            last_attempt.take_if(|(attempted, _)| record.as_ref() == Some(&*attempted))
        {
            applied_changes = changed;
        }

        let current = record.map(|record| record.pauses).unwrap_or_default();
        let (pauses, changed) = apply_pause_request(&current, request, &identity.name, now);
        if changed.is_empty() {
            return Ok(applied_changes);
        }

        let number = newest.map_or(Some(0), |number| number.checked_add(1));
        let number = number.ok_or(Error::PauseContended)?;
        let instance = identity.instance_id.clone();
        let agent = identity.name.clone();
        let record = PauseRecord { instance, agent, written_at: now, pauses };
        if repository.write_pause(lineage, number, &record).await? {
            applied_changes.clone_from(&changed);
        }
        last_attempt = Some((record, changed));
    }
    Err(Error::PauseContended)
}

/// Returns the pauses that result from `request`, and the names of the schedules whose state
/// changes.
fn apply_pause_request(
    current: &[SharedPause],
    request: SchedulePauseRequest<'_>,
    agent: &str,
    now: DateTime<Utc>,
) -> (Vec<SharedPause>, Vec<String>) {
    let SchedulePauseRequest { schedule, should_pause, configured_schedules: configured } = request;
    let unchanged = || (current.to_vec(), Vec::new());
    let global_pause = current.iter().find(|pause| pause.schedule.is_none());
    let new_pause = |schedule| SharedPause { schedule, by: agent.to_owned(), since: now };

    match (should_pause, schedule) {
        (true, None) if global_pause.is_some() => unchanged(),
        (true, None) => (vec![new_pause(None)], schedule_names_or_placeholder(configured.to_vec())),
        (true, Some(name)) => {
            if find_pause(current, name).is_some()
                || !configured.iter().any(|candidate| candidate == name)
            {
                return unchanged();
            }
            let pauses = current.iter().cloned().chain([new_pause(Some(name.to_owned()))]);
            (pauses.collect(), vec![name.to_owned()])
        }
        (false, None) if current.is_empty() => unchanged(),
        (false, None) => {
            let mut names: Vec<_> = configured
                .iter()
                .filter(|candidate| find_pause(current, candidate).is_some())
                .cloned()
                .collect();
            let paused_names = current.iter().filter_map(|pause| pause.schedule.clone());
            names.extend(paused_names.filter(|name| !configured.contains(name)));
            (Vec::new(), schedule_names_or_placeholder(names))
        }
        (false, Some(name)) => resume_schedule(current, name, configured).unwrap_or_else(unchanged),
    }
}

/// Resumes the schedule `name`, or returns `None` if that changes nothing. A pause of all schedules
/// is replaced by a pause of each other configured schedule.
fn resume_schedule(
    current: &[SharedPause],
    name: &str,
    configured: &[String],
) -> Option<(Vec<SharedPause>, Vec<String>)> {
    let is_for_schedule = |pause: &SharedPause| pause.schedule.as_deref() == Some(name);
    let global_pause = current.iter().find(|pause| pause.schedule.is_none());
    let is_configured = configured.iter().any(|candidate| candidate == name);

    let mut pauses: Vec<_> = current
        .iter()
        .filter(|pause| pause.schedule.is_some() && !is_for_schedule(pause))
        .cloned()
        .collect();
    match global_pause {
        Some(_) if !is_configured => return None,
        Some(global_pause) => {
            for other in configured.iter().filter(|candidate| *candidate != name) {
                if find_pause(&pauses, other).is_none() {
                    pauses.push(SharedPause {
                        schedule: Some(other.clone()),
                        ..global_pause.clone()
                    });
                }
            }
        }
        None if !current.iter().any(is_for_schedule) => return None,
        None => {}
    }
    Some((pauses, vec![name.to_owned()]))
}

/// Returns `names`, or a placeholder if it is empty. An agent without schedules can also receive a
/// pause request.
fn schedule_names_or_placeholder(names: Vec<String>) -> Vec<String> {
    if names.is_empty() { vec!["every schedule".to_owned()] } else { names }
}

/// Limits the length of each agent name, because the names come from the repository and are shown
/// to users.
fn truncate_agent_names(pauses: Vec<SharedPause>) -> Vec<SharedPause> {
    let truncate = |text: String| text.chars().take(MAX_AGENT_NAME_CHARS).collect::<String>();
    let truncate_name = |pause: SharedPause| SharedPause { by: truncate(pause.by), ..pause };
    pauses.into_iter().map(truncate_name).collect()
}

#[cfg(test)]
mod cache_tests {
    use super::*;

    #[test]
    fn ongoing_pause_is_reported_hourly_and_expires_without_a_refresh() {
        let mut cache = SchedulePauseCache::default();
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let since = DateTime::UNIX_EPOCH;
        let pause = || vec![SharedPause { schedule: None, by: "a".into(), since }];

        assert!(!cache.update(Vec::new(), after(0)), "nothing to say");
        assert!(cache.update(pause(), after(10)));
        assert!(!cache.update(pause(), after(20)), "as before");
        assert_eq!(cache.pauses(after(199)).len(), 1);
        assert!(cache.pauses(after(200)).is_empty(), "read too long ago");
        assert!(cache.update(pause(), after(3610)), "it lasts");
        assert!(cache.update(Vec::new(), after(3620)), "it is over");
        assert!(!cache.update(Vec::new(), after(9999)));
    }
}

#[cfg(test)]
mod tests;
