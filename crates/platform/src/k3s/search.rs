//! Finds the server among this host's units and the saved ones.

use etcdr_repository::HostFile;

use super::installation::has_other_authorities;
use super::server::Server;
use crate::SavedFiles;
use crate::systemd::units::{UnitFiles, UnitProblem, UnitSearch};

const SQLITE_REASON: &str =
    "it keeps its data in SQLite. k3s migrates that to etcd if you add --cluster-init";

/// Returns the server in a view of a host's files. It may never have run a member.
pub(super) fn find_server(
    search: UnitSearch<'_>,
    files: &UnitFiles<'_>,
) -> Result<Option<Server>, UnitProblem> {
    let names = match search.name {
        Some(name) => [format!("{}.service", name.trim_end_matches(".service"))].into(),
        None => &files.service_names("k3s") | &files.service_names("rke2"),
    };

    let mut servers = Vec::new();
    let mut problem = None;
    for unit in names {
        match Server::read(&unit, files) {
            Ok(Some(server)) if let Some(reason) = server.other_datastore() => {
                problem = Some(UnitProblem::NoEtcd { unit, reason });
            }
            Ok(Some(server)) if search.mismatch(&server.unit, files.host_name).is_none() => {
                servers.push(server);
            }
            Err(reason) if ["k3s.service", "rke2-server.service"].contains(&unit.as_str()) => {
                problem = Some(UnitProblem::Unusable { unit, reason: reason.to_string() });
            }
            _ => {}
        }
    }

    if servers.iter().any(|server| server.has_member) {
        servers.retain(|server| server.has_member);
    }
    if servers.len() > 1 {
        let names = servers.into_iter().map(|server| server.unit.name).collect();
        return Err(UnitProblem::Ambiguous(names));
    }
    if servers.is_empty()
        && let Some(problem) = problem
    {
        return Err(problem);
    }
    Ok(servers.pop())
}

/// Returns the server that runs a member on this host.
pub(super) fn find_on_disk(
    search: UnitSearch<'_>,
    host_name: &str,
) -> Result<Option<Server>, UnitProblem> {
    let server = find_server(search, &UnitFiles::on_disk(host_name))?;
    // Every RKE2 agent has the unit of a server too.
    Ok(reject_sqlite(server)?.filter(|server| server.has_member))
}

pub(super) fn reject_sqlite(server: Option<Server>) -> Result<Option<Server>, UnitProblem> {
    match server {
        Some(server) if server.uses_sqlite() => {
            Err(UnitProblem::NoEtcd { unit: server.unit.name, reason: SQLITE_REASON })
        }
        server => Ok(server),
    }
}

/// Returns the server once the `saved` and the `staged` files are in place. Removes the saved
/// settings that a server with a member no longer has.
pub(super) fn find_restored(
    search: UnitSearch<'_>,
    host_name: &str,
    saved: &mut Option<SavedFiles>,
    staged: &[HostFile],
) -> Result<Option<Server>, UnitProblem> {
    let on_disk = UnitFiles::on_disk(host_name);
    if let Some(saved) = saved
        && let Ok(Some(current)) = find_server(search, &on_disk)
        && let Ok(Some(earlier)) = find_server(search, &UnitFiles::saved(host_name, &saved.files))
        && current.has_wal()
        && !has_other_authorities(&current, saved)
    {
        saved.files.retain(|file| !earlier.is_defined_by(file) || staged.contains(file));
    }

    let saved: &[HostFile] = match saved {
        Some(saved) => &saved.files,
        None => &[],
    };
    find_server(search, &UnitFiles { saved, staged, ..on_disk })
}
