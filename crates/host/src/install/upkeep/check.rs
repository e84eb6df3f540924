//! Checks that this host suits the tasks and that each would work, and describes what it would do.

use std::path::Path;

use chrono::{DateTime, Utc};
use etcdr_node::EtcdBinary;
use etcdr_platform::host_role::{find_member, is_in_use};
use etcdr_repository::{Repository, SnapshotName};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::UpkeepTask::{Audit, Drill, Prune};
use etcdr_schemas::{EtcdVersion, ExitCode, NoticeKind};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::wait::Event;
use etcdr_upkeep::doctor;

use super::heartbeat::find_stale_backups;
use super::plan::{ETCD_ADVICE, TaskPlan};
use super::task::{CONFIG, REPOSITORY_ID, Task};
use crate::Error;
use crate::install::Context;
use crate::install::changes::{FileKind, PlannedFile, read_existing};
use crate::install::error::refusal;
use crate::install::retention::{dry_run, list_rules};
use crate::install::store::report_checks;
use crate::install::trusted_keys::report_distrusted;
use crate::install::units::AGENT_UNIT;

/// The directories that the sandbox of the units hides.
const HIDDEN_DIRS: [&str; 4] = ["/home", "/root", "/tmp", "/var/tmp"];

/// Refuses a host with an agent or a member, and a task that was set up by hand.
pub(super) async fn check_role(tasks: &[Task], context: &Context<'_>) -> Result<(), Error> {
    if tasks != [Task(Audit)]
        && let Some(member) = find_member(&context.host_name).await
    {
        let reason = format!(
            "this host runs etcd ({member}), so it must get neither the decryption key nor \
             credentials that can delete"
        );
        let next = "Run this command on another host. If etcd is here only for drills, stop it \
                    with `systemctl disable --now`.";
        return Err(refusal(ExitCode::NotCovered, reason, next));
    }
    if is_in_use(AGENT_UNIT).await {
        let next = "Run this command on a host without an agent.";
        return Err(refusal(ExitCode::NotCovered, "this host runs an agent", next));
    }
    for task in tasks {
        let config = task.file(CONFIG);
        if !config.exists() && is_in_use(&task.timer()).await {
            let reason = format!("{} was set up in another way", task.timer());
            let next = format!(
                "To keep its settings, copy its configuration to {}, and add --update. Otherwise, \
                 disable and stop the timer.",
                config.display()
            );
            return Err(refusal(ExitCode::Config, reason, next));
        }
    }
    Ok(())
}

/// Returns the file that ties the task to its repository, and the task's lines of the plan.
pub(super) async fn check_task(
    TaskPlan { task, settings, installed, .. }: &TaskPlan,
    context: &Context<'_>,
) -> Result<(PlannedFile, Vec<String>), Error> {
    let config = &settings.config;
    let lacks_file = config.repository.credentials_file.is_none();
    if lacks_file && context.has_credential_variables && !settings.location()?.is_local() {
        let reason = "the services would not inherit the credentials in this shell's variables";
        let next = "Write them to a file as NAME=value lines, and pass it with --credentials.";
        return Err(refusal(ExitCode::Usage, reason, next));
    }

    let repository = settings.open().await?;
    let id_file = PlannedFile::new(task.file(REPOSITORY_ID), FileKind::Text, repository.id());
    let has_other_id = read_existing(&id_file.path)?.is_some_and(|id| id != id_file.content);
    if let Some(old) = installed.as_ref().filter(|it| has_other_id || it.cluster != config.cluster)
    {
        let reason = format!(
            "this is another repository or cluster name, so {} in {} would lose its {task}",
            old.cluster, old.repository.url
        );
        let next = "Use another host, or run `etcdr upkeep uninstall` first.";
        return Err(refusal(ExitCode::Config, reason, next));
    }

    if let Some((installed, keys)) = installed.as_ref().zip(settings.public_key()?) {
        report_distrusted(&repository, installed, &keys, context).await?;
    }

    // This rejects a mistyped cluster name, and a public key that did not sign the backups.
    let now = (context.clock)();
    let newest = repository.resolve(&config.cluster, &SnapshotName::latest(), now).await?;
    let newest = repository.manifest(&config.cluster, &newest).await?.manifest;

    let instance = format!("{:016x}", context.random >> 64);
    let checks = doctor::examine_for(Some(task.0), settings, &instance, &*context.clock);
    report_checks(Box::pin(checks).await.iter(), context)?;

    let subject = format!("The nightly {task} of {} in {}", config.cluster, repository.location());
    let lines = match task.0 {
        Audit => vec![format!("{subject} verifies the stored backups")],
        Drill => vec![format!("{subject} uses etcd {}", find_etcd(settings, &newest).await?)],
        Prune => vec![
            format!("{subject} applies {}", describe_retention(*task, settings)),
            Box::pin(preview_prune(settings, &repository, now)).await?,
        ],
    };
    Ok((id_file, lines))
}

/// Returns the oldest etcd version of the drill that is at least the minor version of `newest`.
async fn find_etcd(settings: &Settings, newest: &Manifest) -> Result<EtcdVersion, Error> {
    let refuse = |reason: String| refusal(ExitCode::NotCovered, reason, ETCD_ADVICE);
    let mut versions = Vec::new();
    for directory in &settings.config.drills.etcd_bin_dirs {
        if HIDDEN_DIRS.iter().any(|hidden| Path::new(directory).starts_with(hidden)) {
            return Err(refuse(format!("the drill's sandbox hides {directory}")));
        }
        let found = EtcdBinary::locate_all(directory.as_ref()).await;
        versions
            .extend(found.map_err(|it| refuse(it.to_string()))?.iter().map(EtcdBinary::version));
    }

    let saved = newest.source.server_version.as_deref().and_then(|text| text.parse().ok());
    let minor = saved.map_or(0, |version: EtcdVersion| version.minor);
    let suitable = versions.into_iter().filter(|version| version.minor >= minor).min();
    suitable
        .ok_or_else(|| refuse(format!("this host's etcd is older than the cluster's 3.{minor}")))
}

fn describe_retention(task: Task, settings: &Settings) -> String {
    let rules = list_rules(&settings.config.retention).join(", ").replace(':', "");
    format!("the retention policy in {}: {rules}", task.file(CONFIG).display())
}

async fn preview_prune(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<String, Error> {
    let (report, changes) = dry_run(settings, repository, now).await?;
    let archived = report.stream.map_or(0, |archive| archive.deleted_bytes);
    Ok(format!(
        "A prune now would delete {} of {}, and {} MiB of changes older than {changes}. This \
         command deletes no backup",
        report.totals.deleted,
        counted(report.snapshots.len(), "snapshot"),
        archived.div_ceil(1 << 20)
    ))
}

/// Describes the heartbeat, and warns if the backups are already too old for it.
pub(super) async fn check_heartbeat(
    plans: &[TaskPlan],
    context: &Context<'_>,
) -> Result<String, Error> {
    let Some(TaskPlan { settings, max_age, .. }) =
        plans.iter().find(|plan| matches!(plan.settings.heartbeat(), Ok(Some(_))))
    else {
        return Ok(
            "Without --heartbeat-url, only `etcdr status` and the metrics show a failed task"
                .into(),
        );
    };
    if let Some(problem) = find_stale_backups(settings, *max_age, (context.clock)()).await? {
        let text = format!("no heartbeat, because {problem}. Check the agents, or raise --max-age");
        (context.on_event)(Event::Notice(&NoticeKind::AgentInstallCheck.with(text)));
    }
    Ok(format!(
        "The heartbeat is called after each run, while every task has succeeded within two days \
         and the newest recovery point is at most {max_age} old"
    ))
}
