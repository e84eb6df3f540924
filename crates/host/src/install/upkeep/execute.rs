//! Writes the files, runs each task once in its sandbox, and enables the timers if all pass.

use std::fs;
use std::path::Path;

use chrono::{DateTime, Utc};
use etcdr_backup::reports::upkeep::UpkeepReader;
use etcdr_platform::program::run_program;
use etcdr_platform::systemd::units::RUNTIME_UNITS_DIR;
use etcdr_schemas::report::{UpkeepOutcome, UpkeepTask};
use etcdr_schemas::{NoticeKind, Subcommand, message};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::wait::Event;

use super::plan::TaskPlan;
use super::task::{CONFIG, Task, UNCONFIRMED, UPKEEP_DIR};
use crate::Error;
use crate::install::Context;
use crate::install::changes::{Changes, Owner, remove_if_present};
use crate::install::error::failure_with;
use crate::install::store::keep_local_state;

const RETRY_ADVICE: &str = "Fix the cause, and run the same command again.";
const MAX_SHOWN_LINES: &str = "--lines=16";

pub(super) async fn install(
    plans: &[TaskPlan],
    changes: &Changes,
    owner: Owner,
    is_update: bool,
    enables_prune: bool,
    context: &Context<'_>,
) -> Result<(), Error> {
    let unfinished = |reason| {
        failure_with(reason, "No backup was deleted. The changes so far are kept.", RETRY_ADVICE)
    };
    // An update without changes can follow a package upgrade.
    let mut is_proven = !is_update && changes.files.is_empty();
    for TaskPlan { task, .. } in plans {
        is_proven &= !task.file(UNCONFIRMED).exists() && is_scheduled(*task).await;
    }

    if !is_proven
        && let Err(reason) = Box::pin(write_and_prove(plans, changes, owner, context)).await
    {
        changes.revert().map_err(|second| unfinished(format!("{reason}; {second}")))?;
        systemctl(&["daemon-reload"]).await.map_err(unfinished)?;
        let safe = "No backup was deleted, no timer was enabled, and the previous files are back.";
        return Err(failure_with(reason, safe, RETRY_ADVICE));
    }

    for TaskPlan { task, settings, .. } in plans {
        let timer = task.timer();
        if !is_scheduled(*task).await {
            // With the stamp of an earlier installation, the timer would fire at once.
            remove_if_present(format!("/var/lib/systemd/timers/stamp-{timer}").as_ref())?;
        }
        let is_prune = task.0 == UpkeepTask::Prune;
        if enables_prune || !is_prune {
            systemctl(&["enable", "--now", &timer]).await.map_err(unfinished)?;
        }
        if enables_prune
            && is_prune
            && let Err(error) = announce_prune(settings, (context.clock)()).await
        {
            tracing::debug!(%error, "cannot record that the prune is scheduled");
        }
        remove_if_present(&task.file(UNCONFIRMED))?;
    }
    Ok(())
}

/// Records the policy before the cluster's first prune, so that `status` knows that one will come.
async fn announce_prune(settings: &Settings, now: DateTime<Utc>) -> Result<(), Error> {
    let (repository, config) = (settings.open().await?, &settings.config);
    if repository.last_prune(&config.cluster).await?.is_none() {
        repository.record_prune_policy(&config.cluster, &config.retention, now).await?;
    }
    Ok(())
}

async fn write_and_prove(
    plans: &[TaskPlan],
    changes: &Changes,
    owner: Owner,
    context: &Context<'_>,
) -> Result<(), String> {
    run_program("install", &["-d", "-m755", UPKEEP_DIR]).await?;
    for TaskPlan { task, installed, settings, .. } in plans {
        let (group, directory) = (task.group(), task.directory());
        run_program("groupadd", &["--system", "--force", &group]).await?;
        run_program("install", &["-d", "-m750", "-g", &group, &directory.to_string_lossy()])
            .await?;
        fs::write(task.file(UNCONFIRMED), "")
            .and_then(|()| installed.iter().try_for_each(|it| keep_local_state(it, settings)))
            .map_err(|error| format!("cannot prepare the {task}: {error}"))?;
    }
    changes.apply(owner)?;
    systemctl(&["daemon-reload"]).await?;

    for plan in plans {
        let is_prune = plan.task.0 == UpkeepTask::Prune;
        let manner = if is_prune { " as a dry run" } else { "" };
        (context.on_event)(Event::Info(&format!("Running the {}{manner}", plan.task)));

        let started_at = (context.clock)();
        run_copy_of_service(plan, context).await?;
        if !is_prune {
            confirm_report(plan, started_at, context).await?;
        }
    }
    Ok(())
}

/// Runs the task in a copy of its unit, so that an interruption cannot leave the real prune a dry
/// run, and so that the journal has only this run.
async fn run_copy_of_service(plan: &TaskPlan, context: &Context<'_>) -> Result<(), String> {
    let TaskPlan { task, command, .. } = plan;
    let mut text = systemctl(&["cat", &task.service()]).await?;
    if task.0 == UpkeepTask::Prune {
        text += &format!("\n[Service]\nExecStart=\nExecStart={command} --dry-run\n");
        if is_scheduled(*task).await {
            // Regular updates must not hide a real prune that keeps failing.
            text += "ExecStopPost=\n";
        }
    }
    let name = format!("check-etcdr-{task}-{:08x}.service", context.random >> 96);
    let path = Path::new(RUNTIME_UNITS_DIR).join(&name);
    fs::write(&path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
    systemctl(&["daemon-reload"]).await?;

    // A task can outlast the timeout of a command. The unit's own timeout ends this loop.
    let mut started = systemctl(&["start", &name]).await;
    while started.is_err()
        && systemctl(&["show", "--property=ActiveState", &name]).await?.contains("activating")
    {
        started = systemctl(&["start", &name]).await;
    }
    let _ = systemctl(&["reset-failed", &name]).await;
    let _ = fs::remove_file(path);
    let Err(reason) = started else { return Ok(()) };

    let _ = run_program("journalctl", &["--sync"]).await;
    let log = run_program("journalctl", &["--unit", &name, MAX_SHOWN_LINES, "--output=cat"]).await;
    log.unwrap_or(reason)
        .lines()
        .for_each(|it| (context.on_event)(Event::Info(&format!("  {it}"))));
    Err(format!("the {task} failed as shown above. The full log is in `journalctl -u {name}`"))
}

/// Checks that the run left a trusted report, because a task only warns if it cannot store one.
async fn confirm_report(
    TaskPlan { task, settings, .. }: &TaskPlan,
    started_at: DateTime<Utc>,
    context: &Context<'_>,
) -> Result<(), String> {
    let upkeep = UpkeepReader::default().read(settings, (context.clock)()).await;
    let run = upkeep.map_err(|error| error.to_string())?.last(task.0);
    let Some(run) = run.filter(|run| run.at >= started_at) else {
        return Err(format!(
            "the {task} left no trusted report. The credentials must be able to write under \
             reports/, as in upkeep-policy.json"
        ));
    };
    if run.outcome == UpkeepOutcome::Warnings {
        let command =
            if task.0 == UpkeepTask::Drill { Subcommand::Drill } else { Subcommand::Audit };
        let text = message![
            format!("the {task} passed with warnings. To see them, run "),
            command.args(["--last", "--config"]).value(task.file(CONFIG).display())
        ];
        (context.on_event)(Event::Notice(&NoticeKind::AgentInstallCheck.with(text)));
    }
    Ok(())
}

async fn is_scheduled(task: Task) -> bool {
    systemctl(&["is-active", &task.timer()]).await.is_ok()
}

async fn systemctl(arguments: &[&str]) -> Result<String, String> {
    run_program("systemctl", arguments).await
}
