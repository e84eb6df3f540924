//! Runs scheduled drills.
//!
//! Each drill runs in a child process, so that its resource use and crashes do not affect the
//! agent. A drill yields to snapshots and defragmentation a limited number of times, and restarts
//! when they have finished.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::{HelperProcess, SpawnOptions};
use etcdr_repository::{Repository, Slot};
use etcdr_schemas::escape;
use etcdr_schemas::report::ErrorReport;
use etcdr_setup::settings::Settings;
use etcdr_setup::support::schedule::Schedule;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{SharedState, ShutdownPhase, monitor, tasks};
use crate::Error;
use crate::claims::{self, LockAcquisition, lock_poll_interval};
use crate::event::Event;
use crate::interlock::{self, LockLivenessTracker};

/// The time that a stopped drill is given to remove its sandbox.
pub(crate) const SANDBOX_TEARDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum number of times that a drill is interrupted for another task. Without a limit, a
/// drill that takes longer than the snapshot interval would never finish.
const MAX_DRILL_INTERRUPTIONS: usize = 3;

/// The command that runs a drill: `etcdr drill` with the agent's configuration file.
#[derive(Clone, Default)]
pub struct DrillProgram {
    /// The path of the binary.
    pub program: PathBuf,
    /// The arguments, to which the agent appends its name. Include `--output json`, so that the
    /// agent can read the error of a failed drill.
    pub args: Vec<String>,
    /// The environment of the process, and the launcher that makes it exit together with the agent.
    pub surroundings: SpawnOptions,
}

impl DrillProgram {
    /// Starts the drill process on behalf of the agent named `agent`.
    pub(crate) fn start(&self, settings: &Settings, agent: &str) -> Result<HelperProcess, Error> {
        let args = [self.args.as_slice(), &["--by".to_owned(), agent.to_owned()]].concat();
        let nice = settings.config.drills.nice;
        let surroundings = SpawnOptions { nice, ..self.surroundings.clone() };
        Ok(HelperProcess::start(&self.program, &args, &surroundings)?)
    }
}

/// Ensures that this agent or another one runs the drill scheduled at `tick`. Gives up when the
/// next drill is due.
pub(super) async fn run_scheduled_drill(
    shared: &Arc<SharedState>,
    schedule: &Schedule,
    tick: DateTime<Utc>,
) -> Result<bool, Error> {
    let settings = shared.settings();
    let terms = monitor::resolve_lock_parameters(shared, &settings).await;
    let repository = settings.open().await?;

    let lineage = shared.cluster_identity();
    let slot = Slot { lineage, schedule: interlock::DRILL_LOCK_NAME.to_owned(), tick };
    let identity = &shared.identity;
    let clock = &*shared.clock;
    let acquisition =
        claims::acquire_run_lock(&repository, slot.clone(), identity, terms, clock, |_| {});
    let claim_result = tokio::select! {
        claim_result = acquisition => claim_result?,
        () = tasks::wait_until_next_run_due(shared, schedule, tick) => return Ok(true),
        () = shared.wait_for_shutdown(ShutdownPhase::Draining) => return Err(Error::Stopping),
    };
    let LockAcquisition::Held(held, _) = claim_result else { return Ok(true) };

    let drill_result = tokio::select! {
        drill_result = run_drill(shared, &settings, &repository, &slot) => drill_result,
        () = tasks::wait_until_next_run_due(shared, schedule, tick) => Err(Error::NoTimeToDrill),
        () = held.renew_until_lost() => return Err(held.lost_error()),
    };

    if let Err(error @ Error::Stopping) = drill_result {
        held.release(&error).await?;
        return Err(error);
    }
    if let Err(error) = drill_result {
        shared.emit_event(&Event::DrillFailed { error: error.to_string() });
    }

    // Make the repository monitor read the new drill report.
    shared.repository_changed.notify_one();
    held.mark_run_complete(Vec::new()).await?;
    Ok(true)
}

/// Runs a drill to completion, restarting it after each interruption by a higher-priority task.
async fn run_drill(
    shared: &SharedState,
    settings: &Settings,
    repository: &Repository,
    slot: &Slot,
) -> Result<(), Error> {
    let mut blockers = DrillBlockerWatcher {
        repository,
        slot,
        takeover: settings.config.agent.takeover.0,
        liveness: LockLivenessTracker::default(),
        snapshots_in_progress: shared.snapshots_in_progress.subscribe(),
    };

    let mut interruptions = 0;
    loop {
        tokio::select! {
            result = blockers.wait_until_unblocked(shared) => result?,
            () = shared.wait_for_shutdown(ShutdownPhase::Draining) => return Err(Error::Stopping),
        }

        shared.emit_event(&Event::DrillBegan);
        let mut program = shared.drill_program.start(settings, &shared.identity.name)?;
        let blocker = tokio::select! {
            status = program.wait_for_exit() => {
                return check_drill_exit(status?.code(), &program.last_lines());
            }
            blocker = blockers.wait_for_blocker(), if interruptions < MAX_DRILL_INTERRUPTIONS => {
                Some(blocker)
            }
            () = shared.wait_for_shutdown(ShutdownPhase::Draining) => None,
        };

        if let Err(error) = program.stop(SANDBOX_TEARDOWN_TIMEOUT).await {
            tracing::warn!(%error, "cannot stop the drill");
        }

        let Some(to) = blocker else { return Err(Error::Stopping) };
        shared.emit_event(&Event::DrillGivesWay { to });
        interruptions += 1;
    }
}

/// Watches for tasks that take priority over a drill, such as any agent's snapshots and
/// defragmentation.
struct DrillBlockerWatcher<'a> {
    repository: &'a Repository,
    slot: &'a Slot,
    takeover: Duration,
    liveness: LockLivenessTracker,
    /// The number of snapshots that this agent is currently taking.
    snapshots_in_progress: watch::Receiver<usize>,
}

impl DrillBlockerWatcher<'_> {
    /// Describes a task that currently blocks the drill, if there is one.
    async fn find_blocker(&mut self) -> Result<Option<String>, Error> {
        let Self { repository, slot, takeover, liveness, .. } = self;
        let blockers =
            interlock::find_drill_blockers(repository, slot, liveness, *takeover).await?;
        Ok(blockers.into_iter().next().map(|(_, description)| description))
    }

    /// Waits for the tasks that currently block the drill.
    async fn wait_until_unblocked(&mut self, shared: &SharedState) -> Result<(), Error> {
        let Self { repository, slot, takeover, liveness, .. } = self;
        let on_wait = |to| shared.emit_event(&Event::DrillGivesWay { to });
        interlock::wait_for_drill_blockers(repository, slot, liveness, *takeover, on_wait).await
    }

    /// Waits until a task blocks the drill, and returns its description. This agent's snapshots are
    /// detected immediately, and other agents' tasks at the next poll of their locks.
    async fn wait_for_blocker(&mut self) -> String {
        let mut saves = self.snapshots_in_progress.clone();
        let local_snapshot = async move {
            // The sender lives as long as the agent.
            let _ = saves.wait_for(|saves| *saves > 0).await;
            "a snapshot by this agent".to_owned()
        };
        let locked_task = async {
            loop {
                sleep(lock_poll_interval(self.takeover)).await;
                match self.find_blocker().await {
                    Ok(Some(blocker)) => return blocker,
                    Ok(None) => {}
                    // While the repository is unavailable, no other agent can acquire a lock
                    // either.
                    Err(error) => tracing::debug!(%error, "cannot read the locks of other agents"),
                }
            }
        };

        tokio::select! {
            blocker = local_snapshot => blocker,
            blocker = locked_task => blocker,
        }
    }
}

/// Checks that a drill process reached a verdict, whether good or bad.
///
/// A drill with a verdict has stored that verdict in its report. Any other drill may have left no
/// report, so its error is read from `stderr`.
pub(crate) fn check_drill_exit(code: Option<i32>, stderr: &str) -> Result<(), Error> {
    if matches!(code, Some(0 | 3 | 20)) {
        return Ok(());
    }

    let report =
        stderr.lines().rev().find_map(|line| serde_json::from_str::<ErrorReport>(line).ok());
    let reason = report.map(|report| escape(&report.error).into_owned());
    let reason = reason
        .as_deref()
        .unwrap_or("see the drill report, if one was written")
        .chars()
        .take(500)
        .collect();
    Err(Error::DrillEnded { reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exit_codes_without_a_verdict_are_errors() {
        for code in [0, 3, 20] {
            assert!(check_drill_exit(Some(code), "error: x").is_ok(), "{code}");
        }
        for code in [Some(1), Some(10), Some(12), Some(64), Some(130), None] {
            let report = r#"{"error":"no etcd","safe":"","next":"","exit_code":1}"#;
            let error =
                check_drill_exit(code, &format!("error: a log line\n{report}")).unwrap_err();
            assert!(error.to_string().contains("no etcd"), "{error}");
        }
    }
}
