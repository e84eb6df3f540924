//! Reads the state of a recorded unit or container, and builds the commands that control it.

use std::path::Path;

use etcdr_node::ProcessStatus;
use etcdr_restore_engine::LockHolder;
use etcdr_schemas::message::quote;

use super::engine::{Inspection, inspect, read_log};
use super::record::{Compose, Container, Record, Starter};
use crate::platform::etcd_log::last_error_in_output;
use crate::platform::instructions::quote_paths;
use crate::platform::layout::DATABASE;
use crate::platform::profile::ManualControl;
use crate::platform::status::{Persistence, ProcessState, Removal, ServiceStatus, StartObstacle};
use crate::platform::systemd::status::of_service;
use crate::platform::systemd::units::{UnitFiles, defining_files, real};

/// Returns the operator's commands. They are empty if the starter is unknown.
pub(super) fn control_of(starter: &Starter) -> ManualControl {
    match starter {
        Starter::Unit(name) => {
            let name = quote(name);
            ManualControl {
                stop: format!("systemctl stop {name}"),
                // etcd is not ready until it has a quorum.
                start: format!("systemctl start --no-block {name}"),
                show_log: format!("journalctl -u {name} -n 50 --no-pager"),
            }
        }
        Starter::Container(Container { engine, name, .. }) => {
            let command = |verb| format!("{} {verb} {}", engine.program(), quote(name));
            let show_log = command("logs --tail 50");
            ManualControl { stop: command("stop"), start: command("start"), show_log }
        }
        Starter::Unknown => ManualControl::default(),
    }
}

pub(super) async fn read_status(record: &Record) -> ServiceStatus {
    let data_dir = record.data_dir();
    let mut status = match &record.starter {
        Starter::Unit(name) => of_unit(name, &data_dir).await,
        Starter::Container(container) => of_container(container, record).await,
        Starter::Unknown => ServiceStatus { process: ProcessState::Stopped, ..Default::default() },
    };

    // The main process of a unit or a container may only be etcd's parent.
    let holder = LockHolder::of(&data_dir.join(DATABASE)).and_then(|it| ProcessStatus::of(it.pid));
    if let Some(etcd) = holder.filter(|_| status.is_active || record.starter == Starter::Unknown) {
        status.pid = Some(etcd.pid);
        if !matches!(status.process, ProcessState::Frozen(_)) {
            status =
                ServiceStatus { obstacles: status.obstacles, ..ServiceStatus::of_process(etcd) };
        }
    }
    status
}

async fn of_unit(name: &str, data_dir: &Path) -> ServiceStatus {
    let mut status = of_service(name, data_dir).await;
    if status.obstacles.is_empty() && defining_files(name, &UnitFiles::on_disk("")).is_empty() {
        let advice = "Install the unit as before, but do not start it. To check:";
        let removal = Removal::Manual { advice, command: format!("systemctl cat {}", quote(name)) };
        status.obstacles.push(obstacle("unit_missing", format!("{name} does not exist"), removal));
    }
    status
}

async fn of_container(container: &Container, record: &Record) -> ServiceStatus {
    let program = container.engine.program();
    let blocked = |obstacle| ServiceStatus { obstacles: vec![obstacle], ..Default::default() };
    let inspection = match inspect(container.engine, &container.name).await {
        Ok(Some(inspection)) => inspection,
        Ok(None) => return blocked(missing_container(container)),
        Err(error) => {
            let advice = "Install or start the container engine. To check it:";
            let removal = Removal::Manual { advice, command: format!("{program} info") };
            return blocked(obstacle("engine_unavailable", error, removal));
        }
    };

    let mut status = container_state(container, &inspection);
    if status.pid.is_none()
        && status.process != ProcessState::Stopped
        && let Some(error) = last_error_in_output(&read_log(container, &inspection).await)
    {
        status.process = ProcessState::Failed(error);
    }
    let volume = inspection.host_path(&record.inner_data_dir).map(|path| real(&path));
    if volume != Some(real(&record.data_dir())) {
        status.obstacles.push(changed_volume(container, record, volume.as_deref()));
    }
    status
}

fn container_state(container: &Container, inspection: &Inspection) -> ServiceStatus {
    let is = |field| inspection.state(field).as_bool() == Some(true);
    let running = inspection.pid().and_then(ProcessStatus::of).map(ServiceStatus::of_process);
    let mut status = running.unwrap_or_else(|| {
        let process = match inspection.state("ExitCode").as_i64() {
            _ if is("OOMKilled") => ProcessState::Killed("for lack of memory".to_owned()),
            // An engine adds 128 to the number of the signal.
            Some(0 | 143) => ProcessState::Stopped,
            Some(137) => ProcessState::Killed("by signal 9".to_owned()),
            _ => ProcessState::Unknown,
        };
        ServiceStatus { process, is_active: is("Restarting"), ..Default::default() }
    });
    if is("Paused") {
        let resume = format!("{} unpause {}", container.engine.program(), quote(&container.name));
        status.process = ProcessState::Frozen(resume);
    }
    status
}

/// The container must exist before a restore, because its engine creates the volume with it.
fn missing_container(Container { engine, name, compose }: &Container) -> StartObstacle {
    let program = engine.program();
    let removal = match compose {
        Some(Compose { project, service, directory, files, env_files }) => {
            let flags = [("-f", files), ("--env-file", env_files)].into_iter();
            let flags = flags.flat_map(|(flag, paths)| paths.iter().map(move |path| (flag, path)));
            let files: Vec<_> =
                flags.map(|(flag, path)| format!("{flag} {}", quote_paths(&[path]))).collect();
            let command = format!(
                "{program} compose -p {} --project-directory {} {} create {}",
                quote(project),
                quote_paths(&[directory]),
                files.join(" "),
                quote(service)
            );
            Removal::Command { action: "Create the container", command }
        }
        None => Removal::Manual {
            advice: "Create the container as before, with `create` instead of `run`, so that etcd \
                     does not start yet. To check:",
            command: format!(
                "{program} container inspect --format '{{{{.Name}}}}' {}",
                quote(name)
            ),
        },
    };
    obstacle("container_missing", format!("the container {name} does not exist"), removal)
}

fn changed_volume(container: &Container, record: &Record, volume: Option<&Path>) -> StartObstacle {
    let place = volume.map_or("no volume".to_owned(), |path| path.display().to_string());
    let summary = format!(
        "the container {} has {place} as its data directory, not {}",
        container.name,
        record.data_dir().display()
    );
    let removal = Removal::Manual {
        advice: "Create the container with its former volume, or pass the new path to `etcdr \
                 recover` as --data-dir. To list its volumes:",
        command: format!(
            "{} container inspect --format '{{{{json .Mounts}}}}' {}",
            container.engine.program(),
            quote(&container.name)
        ),
    };
    obstacle("volume_changed", summary, removal)
}

const fn obstacle(code: &'static str, summary: String, removal: Removal) -> StartObstacle {
    StartObstacle { code, summary, removal, persistence: Persistence::Remains }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::cgroup::Engine;
    use super::*;

    #[test]
    fn container_is_created_with_the_environment_files_of_its_project() {
        for (label, flags) in [("", ""), ("a.env,/b", " --env-file /app/a.env --env-file /b")] {
            let details = json!([{"Config": {"Labels": {
                "com.docker.compose.project": "app",
                "com.docker.compose.service": "etcd",
                "com.docker.compose.project.working_dir": "/app",
                "com.docker.compose.project.config_files": "c.yaml",
                "com.docker.compose.project.environment_file": label,
            }}}]);
            let container =
                Inspection::parse(&details.to_string()).unwrap().container(Engine::Docker);
            let Removal::Command { command, .. } = missing_container(&container).removal else {
                panic!("no command");
            };
            assert!(command.ends_with(&format!("-f /app/c.yaml{flags} create etcd")), "{command}");
        }
    }
}
