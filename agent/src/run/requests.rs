//! Executes the requests that the agent receives through its admin API.

use std::sync::Arc;

use etcdr_backup::save::SaveOutcome;
use etcdr_schemas::Notice;
use etcdr_schemas::report::VerifyVerdict;
use tokio::task::JoinSet;

use super::{SharedState, ShutdownPhase, defragmenting, monitor, pauses, saving};
use crate::command::Command;
use crate::event::Event;

/// Executes `command` in a new task. The task continues even if the caller disconnects.
pub(super) fn spawn_command(
    requests: &mut JoinSet<()>,
    shared: &Arc<SharedState>,
    command: Command,
) {
    let shared = Arc::clone(shared);
    requests.spawn(async move {
        tokio::select! {
            () = execute_command(&shared, command) => {}
            () = shared.wait_for_shutdown(ShutdownPhase::Aborting) => {}
        }
    });
}

async fn execute_command(shared: &Arc<SharedState>, command: Command) {
    // If the caller is no longer waiting, the reply is discarded.
    match command {
        Command::Save { progress, reply } => {
            let result = saving::take_requested_snapshot(shared, &progress).await;
            if let Err(error) = &result {
                shared.report_snapshot_failure(None, error, false);
            }
            shared.repository_changed.notify_one();

            let result = result.map(|saved| {
                let warnings = saved
                    .iter()
                    .flat_map(SaveOutcome::all_notices)
                    .filter(Notice::is_warning)
                    .collect();
                (saved.into_iter().map(|saved| saved.manifest).collect(), warnings)
            });
            drop(reply.send(result));
        }
        Command::Verify { id, level, reply } => {
            let verification = async {
                let repository = shared.settings().open().await?;
                let (verdict, error) =
                    saving::verify_snapshot(shared, &repository, id, level).await;
                shared.emit_event(&Event::Verified { id, level, verdict: verdict.clone() });
                match (verdict, error) {
                    (VerifyVerdict::Good, _) => Ok(Vec::new()),
                    (_, Some(error)) => Err(error),
                    (
                        VerifyVerdict::Damaged(description) | VerifyVerdict::Unchecked(description),
                        None,
                    ) => Ok(vec![description]),
                }
            };
            drop(reply.send(verification.await));
        }
        Command::Pause { schedule, pause, all, reply } => {
            let schedule = schedule.as_deref();
            let changed = if all {
                pauses::set_paused_cluster_wide(shared, schedule, pause).await
            } else {
                Ok(set_paused_locally(shared, schedule, pause))
            };

            shared.emit_event(&Event::Schedules(monitor::schedule_states(shared)));
            drop(reply.send(changed));
        }
        Command::Defragment { force, reply } => {
            drop(reply.send(defragmenting::defragment_on_demand(shared, force).await));
        }
        // The main loop handles reloads itself.
        Command::Reload => {}
    }
}

/// Pauses or resumes the schedule `name` on this agent, or all schedules if `name` is `None`.
/// Returns the names of the schedules whose state changed.
fn set_paused_locally(shared: &SharedState, name: Option<&str>, pause: bool) -> Vec<String> {
    let settings = shared.settings();
    let Ok(mut paused) = shared.locally_paused_schedules.lock() else { return Vec::new() };

    let schedules = settings.config.schedules.iter().map(|schedule| schedule.name.clone());
    let selected = schedules.filter(|schedule| name.is_none_or(|name| name == schedule));
    let changed: Vec<_> = selected.filter(|schedule| paused.contains(schedule) != pause).collect();

    for schedule in &changed {
        if pause {
            paused.insert(schedule.clone());
        } else {
            paused.remove(schedule);
        }
    }
    changed
}
