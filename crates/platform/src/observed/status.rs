//! Reads the state of a recorded unit or container, and builds the commands that control it.

use std::path::Path;

use etcdr_node::ProcessStatus;
use etcdr_restore_engine::LockHolder;
use etcdr_schemas::message::quote;

use super::engine::{Inspection, inspect, read_log};
use super::record::{Compose, Container, Record, Starter};
use crate::etcd_log::last_error_in_output;
use crate::instructions::quote_paths;
use crate::layout::DATABASE;
use crate::profile::ManualControl;
use crate::status::{Persistence, ProcessState, Removal, ServiceStatus, StartObstacle};
use crate::systemd::status::of_service;
use crate::systemd::units::{UnitFiles, defining_files, real};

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
            let program = engine.program();
            let name = quote(name);
            ManualControl {
                stop: format!("{program} stop {name}"),
                start: format!("{program} start {name}"),
                show_log: format!("{program} logs --tail 50 {name}"),
            }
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
    if let Some(holder) = LockHolder::of(&data_dir.join(DATABASE))
        && let Some(etcd) = ProcessStatus::of(holder.pid)
        && (status.is_active || record.starter == Starter::Unknown)
    {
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
    let mut status = if let Some(pid) = inspection.pid()
        && let Some(running) = ProcessStatus::of(pid)
    {
        ServiceStatus::of_process(running)
    } else {
        let is_active = inspection.state("Restarting") == true;
        ServiceStatus { process: exit_state(inspection), is_active, ..Default::default() }
    };

    if inspection.state("Paused") == true {
        let resume = format!("{} unpause {}", container.engine.program(), quote(&container.name));
        status.process = ProcessState::Frozen(resume);
    }
    status
}

/// Returns the way in which a container's last process has ended.
fn exit_state(inspection: &Inspection) -> ProcessState {
    if inspection.state("OOMKilled") == true {
        return ProcessState::Killed("for lack of memory".to_owned());
    }
    match inspection.state("ExitCode").as_i64() {
        // An engine adds 128 to the number of the signal.
        Some(0 | 143) => ProcessState::Stopped,
        Some(137) => ProcessState::Killed("by signal 9".to_owned()),
        _ => ProcessState::Unknown,
    }
}

/// The container must exist before a restore, because its engine creates the volume with it.
fn missing_container(Container { engine, name, compose }: &Container) -> StartObstacle {
    let program = engine.program();
    let removal = match compose {
        Some(Compose { project, service, directory, files, env_files }) => {
            let mut flags = Vec::new();
            for path in files {
                flags.push(format!("-f {}", quote_paths(&[path])));
            }
            for path in env_files {
                flags.push(format!("--env-file {}", quote_paths(&[path])));
            }

            let command = format!(
                "{program} compose -p {} --project-directory {} {} create {}",
                quote(project),
                quote_paths(&[directory]),
                flags.join(" "),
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
    let place = match volume {
        Some(path) => path.display().to_string(),
        None => "no volume".to_owned(),
    };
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

fn blocked(obstacle: StartObstacle) -> ServiceStatus {
    ServiceStatus { obstacles: vec![obstacle], ..Default::default() }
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
