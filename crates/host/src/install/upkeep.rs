//! Installs the nightly prune, audit and drill on a host without an etcd member.
//!
//! The tasks share the user `etcdr`, who owns a repository in a directory. Each has its own group,
//! and only that group can enter the directory with the task's configuration and secrets.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use etcdr_schemas::report::{UpkeepInstallReport, UpkeepTask};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterName, ExitCode};
use task::Task;

use super::changes::Changes;
use super::error::{during, failure, refusal};
use super::retention::check_first_prune;
use super::storage::{COPIED_FILES, ENVIRONMENT_PATH};
use super::units::{Program, unit_path};
use super::{Context, directory, probe, removal, store, user};
use crate::Error;

mod check;
mod execute;
mod heartbeat;
mod plan;
mod task;

pub use heartbeat::{conclude_run, local_status};

/// The options of `etcdr upkeep install`. An absent option keeps its installed value, and all paths
/// are absolute.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The tasks. If empty, an update selects the installed ones, and an installation all.
    pub tasks: Vec<UpkeepTask>,
    /// The URL of the repository.
    pub repository: Option<String>,
    /// The name under which the cluster is backed up.
    pub cluster: Option<ClusterName>,
    /// The file with the storage backend's credentials, which is copied.
    pub credentials: Option<PathBuf>,
    /// The CA certificate of the storage backend, which is copied.
    pub store_cacert: Option<PathBuf>,
    /// The directory that `keygen` wrote. Each task gets copies of the keys that it needs.
    pub keys: Option<PathBuf>,
    /// The public keys to trust, instead of `signing.pub` in that directory.
    pub public_key: Option<PathBuf>,
    /// The age of the newest recovery point from which the heartbeat is withheld.
    pub max_age: Option<Span>,
    /// `true` if the backups are not signed.
    pub is_unsigned: bool,
    /// The URL of a dead man's switch.
    pub heartbeat_url: Option<String>,
    /// The directory of the etcd binary for drills.
    pub etcd_bin_dir: Option<PathBuf>,
    /// The value of `PATH`, which is searched if no such directory is given or installed.
    pub search_path: Option<OsString>,
    /// The [`super::NETWORK_VARIABLES`] of this process, which the services get too.
    pub variables: BTreeMap<String, String>,
    /// `true` to replace what differs.
    pub is_update: bool,
    /// `true` to make the changes, and `false` to only check and describe them.
    pub is_confirmed: bool,
}

/// Checks that the tasks would work on this host. If the request is confirmed, installs them, runs
/// each once without deleting a backup, and enables their timers.
///
/// # Errors
/// Fails before the first change if a check fails, or if a setting differs outside an update. If a
/// first run fails, the previous files are put back.
pub async fn install(
    request: &Request,
    context: &Context<'_>,
) -> Result<UpkeepInstallReport, Error> {
    let result = Box::pin(install_tasks(request, context)).await;
    result.map_err(|error| during("install the upkeep", error))
}

/// Lists the files of `tasks`, or of all tasks if it is empty. If `is_confirmed`, stops the tasks
/// and removes the files.
///
/// # Errors
/// Fails if a unit or a file cannot be removed.
pub async fn uninstall(
    tasks: &[UpkeepTask],
    is_confirmed: bool,
    context: &Context<'_>,
) -> Result<UpkeepInstallReport, Error> {
    let result = remove_tasks(tasks, is_confirmed, context).await;
    result.map_err(|error| during("uninstall the upkeep", error))
}

/// Refuses an agent on this host if it has a task, whose units and secrets the agent would share.
pub(super) fn check_absent() -> Result<(), Error> {
    let Some(task) = Task::installed().pop() else { return Ok(()) };
    let next = "Move the task to a host without etcd, and run `etcdr upkeep uninstall` here.";
    Err(refusal(ExitCode::NotCovered, format!("this host runs the nightly {task}"), next))
}

async fn install_tasks(
    request: &Request,
    context: &Context<'_>,
) -> Result<UpkeepInstallReport, Error> {
    let mut tasks = Task::select(&request.tasks);
    if request.is_update && request.tasks.is_empty() && !Task::installed().is_empty() {
        tasks = Task::installed();
    }
    probe::check_host(context).await?;
    check::check_role(&tasks, context).await?;

    let program = Program::read()?;
    let mut report = new_report(&tasks, request.is_confirmed, context);
    let mut files = plan::plan_shared_files(request, &tasks, &program);
    let mut plans = Vec::new();
    let mut uid = None;
    for task in tasks {
        let plan = plan::plan_task(task, request, &program).await?;
        if plans.is_empty() {
            store::report_file_notes(&plan.settings, None, context);
        }
        uid = uid.or(directory::check(&plan.settings.location()?, context).await?);
        let (id_file, lines) = Box::pin(check::check_task(&plan, context)).await?;
        let config = task.file(task::CONFIG);
        removal::mention_kept_settings(&config, context);
        if task.0 == UpkeepTask::Prune {
            report.instructions =
                Box::pin(check_first_prune(&plan.settings, &config, context)).await?;
        }
        let is_scheduled = task.0 != UpkeepTask::Prune || report.instructions.is_empty();
        report.schedule.extend(lines.iter().filter(|_| is_scheduled).cloned());
        report.plan.extend(lines);
        files.extend(plan.files.iter().cloned().chain([id_file]));
        plans.push(plan);
    }
    let changes = Changes::find(&files, request.is_update)?;
    let heartbeat = Box::pin(check::check_heartbeat(&plans, context)).await?;
    report.plan.push(heartbeat.clone());
    report.schedule.push(heartbeat);
    report.plan.extend(plan::describe_host(request, &plans));
    report.files = changes.paths();

    if request.is_confirmed {
        if let Some(plan) = plans.iter().find(|it| changes.has(&it.task.file(task::HEARTBEAT_URL)))
        {
            store::test_heartbeat(&plan.settings).await?;
        }
        let owner = user::create(uid).await.map_err(failure)?;
        let enables_prune = report.instructions.is_empty();
        Box::pin(execute::install(
            &plans,
            &changes,
            owner,
            request.is_update,
            enables_prune,
            context,
        ))
        .await?;
    }
    Ok(report)
}

async fn remove_tasks(
    tasks: &[UpkeepTask],
    is_confirmed: bool,
    context: &Context<'_>,
) -> Result<UpkeepInstallReport, Error> {
    probe::check_host(context).await?;
    let selected = Task::select(tasks);
    let (tasks, kept): (Vec<_>, Vec<_>) =
        Task::installed().into_iter().partition(|task| selected.contains(task));
    let mut report = new_report(&tasks, is_confirmed, context);
    if tasks.is_empty() {
        report.plan.push("There is no task to remove".to_owned());
        return Ok(report);
    }

    let mut paths = Vec::from_iter(kept.is_empty().then(|| PathBuf::from(ENVIRONMENT_PATH)));
    let mut units = Vec::new();
    for task in tasks {
        let names = COPIED_FILES.map(|(_, name)| name).into_iter().chain(task::FILES);
        let environment = format!("{}.d/environment.conf", task.service());
        paths.extend(names.map(|name| task.file(name)));
        paths.extend([task.timer(), task.service(), environment].map(|name| unit_path(&name)));
        // The drop-in goes last, so that the same command finishes an interrupted run.
        paths.push(task.drop_in());
        units.extend([task.timer(), task.service()]);
        let config = task.file(task::CONFIG);
        report.plan.push(format!("The {task} stops. {}.previous is kept", config.display()));
    }
    let files = removal::select_existing(paths);
    report.files = files.iter().map(|path| path.display().to_string()).collect();
    report.plan.push(
        "The backups, the binary and the local state stay. The copies of the keys are deleted, so \
         make sure that you have the originals"
            .to_owned(),
    );

    if is_confirmed {
        let units: Vec<_> = units.iter().map(String::as_str).collect();
        removal::remove(&units, &files).await.map_err(failure)?;
    }
    Ok(report)
}

fn new_report(tasks: &[Task], is_confirmed: bool, context: &Context<'_>) -> UpkeepInstallReport {
    let mut report = UpkeepInstallReport::default();
    report.host.clone_from(&context.host_name);
    report.tasks = tasks.iter().map(ToString::to_string).collect();
    report.applied = is_confirmed;
    report
}
