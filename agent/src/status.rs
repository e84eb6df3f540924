//! Tracks the status of a running agent, derived from its [`Event`]s and the upkeep records.
//!
//! The main loop applies events, and the status page, the admin API and the metrics read reports.
//! This module waits only for its own locks, which are held just long enough to copy data, so
//! applying an event is cheap. Memory use is bounded, however long the agent runs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use conditions::{BACKUP_BAD, DRILL_INCOMPLETE, DRILL_OVERDUE};
use etcdr_backup::reports::drills::StoredDrills;
use etcdr_schemas::ClusterName;
use etcdr_schemas::config::{Config, Problem};
use etcdr_schemas::report::{BreakReport, DrillStatus, DrillVerdict, StatusReport, StatusWarning};
use etcdr_schemas::units::Span;
use state::ObservedState;

use crate::event::Event;

mod conditions;
mod health;
mod history;
mod report;
mod restorable;
mod state;
mod upkeep;

pub(crate) use health::summarize_data_loss;
pub use upkeep::KnownUpkeep;

/// The properties of an agent that are fixed at startup.
#[derive(Debug, Clone)]
pub struct AgentInfo {
    /// The name of the agent.
    pub name: String,
    /// The name of the cluster that the agent backs up.
    pub cluster: ClusterName,
    /// The location of the repository, without secrets.
    pub repository: Option<String>,
    /// The address of the admin API in the form that `--agent` accepts, for suggested commands.
    pub admin: Option<String>,
    /// The etcdr version.
    pub version: String,
    /// The time at which the agent started.
    pub started_at: DateTime<Utc>,
}

/// The thresholds for warnings and readiness. They are replaced when the configuration is reloaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// The maximum acceptable age of the newest restorable snapshot.
    pub target_age: Duration,
    /// The projected time until the quota is reached, below which a warning is raised.
    pub quota_warning: Duration,
    /// The time without a successful drill after which a warning is raised.
    pub drill_age: Duration,
    /// Whether drills are configured. If so, a drill counts as overdue even before the first report
    /// exists.
    pub drills: bool,
    /// The time after which the members' status is stale. The agent polls at least twice as often.
    pub member_timeout: Duration,
    /// The time without a response from the storage backend after which the agent is not ready.
    pub store_timeout: Duration,
    /// The periods in the configuration that have two meanings, each of which is a warning.
    pub ambiguous_periods: Vec<Problem>,
}

impl Limits {
    /// Derives the thresholds from a configuration.
    #[must_use]
    pub fn from_config(config: &Config) -> Self {
        // Two polling intervals of the member monitor, plus a margin.
        let member_timeout = config.maintenance.every.0 * 2 + Duration::from_secs(10);
        Self {
            target_age: config.watch.target_age.0,
            quota_warning: config.maintenance.quota_warning.0,
            drill_age: config.drills.target_age.0,
            drills: config.drills.are_expected(),
            member_timeout,
            store_timeout: STORE_RESPONSE_TIMEOUT,
            ambiguous_periods: config.all_ambiguous_periods(),
        }
    }
}

/// The time after which an unresponsive storage backend makes the agent not ready: three polling
/// intervals.
const STORE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(180);
/// The number of panics of one task within [`TASK_PANIC_WINDOW`] at which the liveness check fails,
/// so that the agent is restarted.
const TASK_PANIC_LIMIT: usize = 3;
/// The period in which panics count toward [`TASK_PANIC_LIMIT`].
const TASK_PANIC_WINDOW: Duration = Duration::from_secs(900);
/// The time without activity in the main loop after which the liveness check fails.
const MAIN_LOOP_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The live status of an agent, shared between tasks through an `Arc`.
#[derive(Debug)]
pub struct AgentStatus {
    info: AgentInfo,
    state: Mutex<ObservedState>,
    /// The time at which the main loop was last active. Monotonic, because wall time can jump.
    main_loop_active_at: Mutex<Instant>,
    /// The times of the most recent panics, by task name.
    panic_times_by_task: Mutex<BTreeMap<String, Vec<Instant>>>,
    pub(crate) upkeep: Arc<KnownUpkeep>,
}

impl AgentStatus {
    /// Creates the status of an agent that has not emitted any events yet.
    #[must_use]
    pub fn new(info: AgentInfo, limits: Limits) -> Self {
        Self {
            info,
            state: Mutex::new(ObservedState::new(limits)),
            main_loop_active_at: Mutex::new(Instant::now()),
            panic_times_by_task: Mutex::default(),
            upkeep: Arc::default(),
        }
    }

    /// Updates the status with an event. Every event also counts as activity of the main loop.
    pub fn apply(&self, event: &Event, now: DateTime<Utc>) {
        self.mark_alive();
        if let Event::TaskFailed { task, .. } = event {
            self.record_panic(task, Instant::now());
        }
        if matches!(event, Event::Pruned(_) | Event::PruneFailed { .. } | Event::Drills(_)) {
            self.upkeep.request_refresh();
        }
        self.state().apply_event(event, now);
    }

    /// Replaces the thresholds after a configuration reload.
    pub(crate) fn set_limits(&self, limits: Limits) {
        self.state().limits = limits;
    }

    /// Records that the main loop is still running.
    pub(crate) fn mark_alive(&self) {
        *self.main_loop_active_at.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    /// Returns `true` if the main loop was active within the last minute and no task keeps
    /// panicking.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.liveness_failure().is_none()
    }

    /// Returns `true` if the local member responded to the last poll and reported a leader.
    #[must_use]
    pub(crate) fn is_local_member_serving(&self) -> bool {
        let state = self.state();
        let local = state.members.iter().find(|member| member.own);
        local.is_some_and(|member| member.state.as_ref().is_ok_and(|state| state.leader.is_some()))
    }

    /// Returns the reason why the agent must be restarted, or `None` if it is alive.
    #[must_use]
    pub(crate) fn liveness_failure(&self) -> Option<String> {
        self.liveness_failure_at(Instant::now())
    }

    fn liveness_failure_at(&self, now: Instant) -> Option<String> {
        let last_activity =
            *self.main_loop_active_at.lock().unwrap_or_else(PoisonError::into_inner);
        if now.saturating_duration_since(last_activity) > MAIN_LOOP_STALL_TIMEOUT {
            return Some("the agent's main loop has been stuck for more than a minute".to_owned());
        }

        let panics = self.panic_times_by_task.lock().unwrap_or_else(PoisonError::into_inner);
        let failing_task = panics.iter().find(|(_, times)| {
            let is_recent =
                |time: &&Instant| now.saturating_duration_since(**time) <= TASK_PANIC_WINDOW;
            times.iter().filter(is_recent).count() >= TASK_PANIC_LIMIT
        });
        failing_task.map(|(task, _)| format!("agent task {task} keeps panicking"))
    }

    fn record_panic(&self, task: &str, now: Instant) {
        let mut panics = self.panic_times_by_task.lock().unwrap_or_else(PoisonError::into_inner);
        let times = panics.entry(task.to_owned()).or_default();
        times.push(now);

        let excess = times.len().saturating_sub(TASK_PANIC_LIMIT);
        times.drain(..excess);
    }

    /// Returns a report of the agent's status as of `now`.
    #[must_use]
    pub fn report(&self, now: DateTime<Utc>) -> StatusReport {
        report::build_report(&self.info, &self.state(), &self.upkeep, self.is_alive(), now)
    }

    /// Returns the report of the last drill and the history of earlier drills.
    #[must_use]
    pub fn drills(&self) -> Arc<StoredDrills> {
        Arc::clone(&self.state().drills)
    }

    /// Returns the breaks between the lineages of the recent snapshots, oldest first.
    pub(crate) fn breaks(&self) -> Vec<BreakReport> {
        self.state().snapshot_history.lineages().breaks()
    }

    fn state(&self) -> MutexGuard<'_, ObservedState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// Drill status and warnings.

/// Compares the last successful drill with its target age. Returns `None` if drills are not in use.
fn drill_status(state: &ObservedState, now: DateTime<Utc>) -> Option<DrillStatus> {
    let drills = &state.drills.history.drills;
    if drills.is_empty() && !state.limits.drills {
        return None;
    }

    let last_passed = drills.iter().find(|drill| drill.proven.is_some()).cloned();
    let age = last_passed.as_ref().map(|drill| (now - drill.ended_at).to_std().unwrap_or_default());
    Some(DrillStatus {
        last: drills.first().cloned(),
        proven: last_passed,
        proven_age_seconds: age.map(|age| age.as_secs()),
        target_age_seconds: state.limits.drill_age.as_secs(),
        on_target: age.is_some_and(|age| age <= state.limits.drill_age),
    })
}

/// Returns only the most severe drill warning, because the milder ones are consequences of it.
fn drill_warning(
    agent: &AgentInfo,
    drills: &DrillStatus,
    now: DateTime<Utc>,
) -> Option<StatusWarning> {
    let verdict = drills.last.as_ref().map(|last| last.verdict);
    let kind = match verdict {
        Some(DrillVerdict::BackupBad) => &BACKUP_BAD,
        Some(DrillVerdict::NotCarriedOut) => &DRILL_INCOMPLETE,
        _ if !drills.on_target => &DRILL_OVERDUE,
        _ => return None,
    };

    let failed_drill = drills.last.as_ref().filter(|_| kind.code != DRILL_OVERDUE.code);
    let relevant_drill = failed_drill.or(drills.proven.as_ref());
    let since = relevant_drill.map_or(agent.started_at, |drill| drill.ended_at);

    let target = Span::seconds(drills.target_age_seconds);
    let text = match failed_drill {
        Some(last) if verdict == Some(DrillVerdict::BackupBad) => {
            format!("The last drill found a bad backup: {}", last.summary)
        }
        Some(last) => format!("The last drill could not be completed: {}", last.summary),
        None if drills.proven.is_none() => "No drill has passed yet.".to_owned(),
        None => format!("No drill has passed in the last {target}."),
    };
    Some(kind.build_warning(since, now, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info() -> AgentInfo {
        AgentInfo {
            name: "a".into(),
            cluster: ClusterName::default(),
            repository: None,
            admin: None,
            version: "1".into(),
            started_at: DateTime::UNIX_EPOCH,
        }
    }

    #[test]
    fn liveness_fails_after_the_main_loop_hangs_for_a_minute() {
        let hour = Duration::from_secs(3600);
        let limits = Limits {
            target_age: hour,
            quota_warning: hour,
            drill_age: hour,
            drills: false,
            member_timeout: hour,
            store_timeout: hour,
            ambiguous_periods: Vec::new(),
        };
        let status = AgentStatus::new(info(), limits);

        let now = Instant::now();
        assert_eq!(status.liveness_failure_at(now + Duration::from_secs(59)), None);
        assert!(status.liveness_failure_at(now + Duration::from_secs(61)).is_some());

        status.mark_alive();
        assert!(status.is_alive());
    }

    /// Alerts select warnings by their code, so one must not hide the other.
    #[test]
    fn unreadable_host_file_is_reported_beside_the_warning_of_the_snapshot() {
        let status = AgentStatus::new(info(), Limits::from_config(&Config::default()));
        let now = DateTime::UNIX_EPOCH;
        let problem = etcdr_schemas::NoticeKind::FilesSkipped.with("cannot save host file /a");
        let codes = || {
            let codes = status.report(now).warnings.into_iter().map(|warning| warning.code);
            codes.collect::<Vec<_>>()
        };

        status.upkeep.host_file_problems.send_replace((vec![problem.clone()], now));
        assert_eq!(codes(), ["files.incomplete"]);

        let kind = &conditions::SNAPSHOT_WARNING;
        status.state().active_warnings.raise(kind, "", problem.text, now);
        assert_eq!(codes(), ["capture.warning", "files.incomplete"]);
    }

    #[test]
    fn ambiguous_period_is_a_warning_until_a_reload_corrects_it() {
        let status = AgentStatus::new(info(), Limits::from_config(&Config::default()));
        for (keep, is_reported) in [("5m7d3h", true), ("5mo7d3h", false)] {
            let mut config = Config::default();
            config.stream.keep = keep.parse().unwrap();
            status.set_limits(Limits::from_config(&config));

            let report = status.report(DateTime::UNIX_EPOCH);
            assert_eq!(report.has_warning(&["config.retention_unit"]), is_reported, "{keep}");
        }
    }

    #[test]
    fn liveness_fails_while_a_task_panics_repeatedly() {
        let status = AgentStatus::new(info(), Limits::from_config(&Config::default()));
        let failed = |task: &str| Event::TaskFailed { task: task.into(), error: "x".into() };
        let now = DateTime::UNIX_EPOCH;

        for task in ["hourly", "daily", "hourly", "daily"] {
            status.apply(&failed(task), now);
        }
        assert!(status.is_alive(), "twice may be chance");
        assert!(
            status.report(now).warnings.iter().any(|warning| warning.code == "agent.task_failed")
        );

        status.apply(&failed("hourly"), now);
        let reason = status.liveness_failure().expect("three times is not chance");
        assert!(reason.contains("hourly"), "{reason}");

        status.mark_alive();
        let later = Instant::now() + Duration::from_secs(901);
        *status.main_loop_active_at.lock().unwrap() = later;
        assert_eq!(status.liveness_failure_at(later), None, "it has run since");
    }
}
