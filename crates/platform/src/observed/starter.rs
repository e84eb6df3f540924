//! Finds the unit or the container that starts a process.

use std::path::Path;

use super::cgroup::{Engine, Placement, placement};
use super::engine::{Inspection, inspect};
use super::record::Starter;
use crate::process::Process;
use crate::status::query;
use crate::systemd::units::service_of;

/// The label in which podman records the unit that has started a container.
const UNIT_LABEL: &str = "PODMAN_SYSTEMD_UNIT";

/// Returns what starts `process`, and the details of its container. Returns `None` unless root
/// manages the process, because any user and any pod can run an etcd with forged IDs.
pub(super) async fn find_starter(process: Process) -> Option<(Starter, Option<Inspection>)> {
    let (user, _) = process.owner()?;
    let container = match placement(&process.cgroups()) {
        Placement::Pod => return None,
        Placement::Container(engine, id) => confirm_container(process, engine, &id).await,
        Placement::Other => None,
    };
    let Some((engine, inspection)) = container else {
        if let Some(unit) = find_unit(process).await {
            return Some((Starter::Unit(unit), None));
        }
        return if user == 0 { Some((Starter::Unknown, None)) } else { None };
    };

    let container = inspection.container(engine);
    let mut unit = None;
    // podman-compose sets the label whether or not the unit exists.
    if let Some(name) = inspection.label(UNIT_LABEL)
        && main_process(name).await.is_some()
    {
        unit = Some(name.to_owned());
    }

    let clients: Vec<_> = Process::all()
        .filter(|client| starts_container(&client.command_line(), engine, &container.name))
        .collect();
    for client in clients {
        if unit.is_none() && client.owner().is_some_and(|(user, _)| user == 0) {
            unit = find_unit(client).await;
        }
    }

    let starter = match unit {
        Some(unit) => Starter::Unit(unit),
        None => Starter::Container(container),
    };
    Some((starter, Some(inspection)))
}

/// Returns the container `id`, if root's engine runs `process` in it.
async fn confirm_container(
    process: Process,
    engine: Engine,
    id: &str,
) -> Option<(Engine, Inspection)> {
    let Ok(Some(inspection)) = inspect(engine, id).await else { return None };
    if !process.shares("ns/mnt", Process(inspection.pid()?)) {
        return None;
    }
    Some((engine, inspection))
}

/// Returns the system service whose command has started `process`.
///
/// systemd gives each command a session of its own. So do `sshd` and `cron` for the commands of
/// their users, which are in their cgroup but not under their control.
async fn find_unit(process: Process) -> Option<String> {
    let mut candidates = vec![process];
    if let Some(leader) = process.session_leader() {
        candidates.push(leader);
    }

    for candidate in candidates {
        let Some(unit) = service_of(&candidate.cgroups()) else { continue };
        if main_process(&unit).await == Some(candidate) {
            return Some(unit);
        }
    }
    None
}

async fn main_process(unit: &str) -> Option<Process> {
    let shown = query("systemctl", &["show", "--property=MainPID", "--", unit]).await;
    let pid = shown.trim().strip_prefix("MainPID=")?.parse().ok()?;
    if pid > 0 { Some(Process(pid)) } else { None }
}

/// Returns `true` if a command line is that of an engine's client which runs the container `name`.
fn starts_container(command_line: &[String], engine: Engine, name: &str) -> bool {
    let Some((program, arguments)) = command_line.split_first() else { return false };
    if !Path::new(program).ends_with(engine.program()) {
        return false;
    }

    let words: Vec<_> = arguments.iter().map(String::as_str).collect();
    let is_named = words.contains(&format!("--name={name}").as_str())
        || words.windows(2).any(|pair| pair == ["--name", name]);
    let runs_new = words.contains(&"run") && is_named;
    let starts_existing = words.contains(&"start") && words.contains(&name);
    runs_new || starts_existing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_client_that_starts_the_container_leads_to_its_unit() {
        for (command, expected) in [
            ("/usr/bin/docker run --restart=on-failure:5 --net=host --name=etcd1 etcd", true),
            ("docker run --name etcd1 --rm image", true),
            ("docker start -a etcd1", true),
            ("docker run --name etcd12 image", false),
            ("docker run --name backup --volumes-from etcd1 image", false),
            ("docker logs -f etcd1", false),
            ("podman run --name etcd1 image", false),
            ("", false),
        ] {
            let words: Vec<_> = command.split_whitespace().map(str::to_owned).collect();
            assert_eq!(starts_container(&words, Engine::Docker, "etcd1"), expected, "{command}");
        }
    }
}
