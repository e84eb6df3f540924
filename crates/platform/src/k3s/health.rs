//! Examines the files of a server, and explains its own reasons not to start.

use chrono::{DateTime, Utc};

use super::installation;
use super::server::{NAME_FILE, Server};
use crate::SavedFiles;
use crate::health::{HostHealth, is_expired};
use crate::instructions::quote_paths;
use crate::server_token::TokenStore;
use crate::status::{Persistence, ProcessState, Removal, ServiceStatus, StartObstacle};

/// The file in which a member records that it was removed.
pub(super) const TOMBSTONE: &str = "db/etcd/tombstone";

pub(super) fn examine_files(
    health: &mut HostHealth,
    server: &Server,
    saved: Option<&SavedFiles>,
    now: DateTime<Utc>,
) {
    // The server writes its other files again, and takes its CAs from the data.
    let mut needed = server.unit.definition_files.clone();
    needed.extend(["token", NAME_FILE].map(|name| server.path(name)));
    health.needs_restorable_files =
        needed.iter().any(|path| health.restorable_files.contains(path));
    health.mismatched_ca_files.clear();

    let certificate = server.path("tls/etcd/client.crt");
    if server.has_wal() && is_expired(&certificate, now) {
        health.expired_certificates.push(certificate);
    }

    let other = installation::find(server, saved);
    health.default_settings = match &other {
        Some(other) => other.paths.clone(),
        None => Vec::new(),
    };
    health.other_installation = other;
}

/// Returns the reason why the server cannot run a restored or a new member.
pub(super) fn find_problem(server: &Server, health: &HostHealth) -> Option<String> {
    let problem = if let Some(point) = &health.unmounted_disk {
        &format!("{} is not mounted", point.display())
    } else if !health.default_settings.is_empty() {
        "it is another installation. `etcdr recover` prints how to set that aside"
    } else if server.settings.is_enabled("cluster-reset") {
        "it sets cluster-reset, which would split the cluster"
    } else if !server.unit.settings.has_peer_urls() {
        "its address is unknown, so set node-ip"
    } else {
        return None;
    };
    Some(problem.to_owned())
}

/// Adds the failures that only these servers have to the `status` of the unit.
pub(super) fn explain(status: &mut ServiceStatus, server: &Server, tokens: &TokenStore) {
    for obstacle in &mut status.obstacles {
        if obstacle.code == "program_missing"
            && let Removal::Manual { advice, .. } = &mut obstacle.removal
        {
            *advice = "Install the version that this server ran, and do not start it. To check:";
        }
    }

    // A server keeps running after its member has been removed.
    if server.path(TOMBSTONE).exists() {
        let reason = "the member was removed from its cluster, and has left a tombstone";
        status.process = ProcessState::Failed(reason.to_owned());
    }

    if let ProcessState::Failed(error) = &mut status.process {
        *error = tokens.redact(error);
        if let Some(obstacle) = find_obstacle(error, server, tokens) {
            status.obstacles.push(obstacle);
        }
    }
}

fn find_obstacle(error: &str, server: &Server, tokens: &TokenStore) -> Option<StartObstacle> {
    let (code, advice, command) = if error.contains("encrypted with different token") {
        let (advice, command) = match &tokens.configured {
            Some((_, files)) => (
                "Set the cluster's current token, or disable the configured one:",
                TokenStore::removal_command(files),
            ),
            None if !tokens.file.exists() => return None,
            None => (
                "Copy this file from another server. Or move it aside, and `etcdr recover` \
                 restores the saved one:",
                format!("ls -l {}", quote_paths(&[&tokens.file])),
            ),
        };
        ("token_mismatch", advice, command)
    } else if error.contains("newer than datastore") {
        let [tls, cred] = ["tls", "cred"].map(|name| quote_paths(&[server.path(name)]));
        let advice = "Copy these files and backdate them, so that the server takes them from its \
                      data again. If the error returns, check the server's token:";
        let command = format!(
            "cp -a {tls} {cred} \"$(mktemp -d {tls}.XXXX)\" && find {tls} {cred} -type f -exec \
             touch -d @0 {{}} +"
        );
        ("files_newer", advice, command)
    } else {
        return None;
    };

    let summary = format!("{} fails to run: {error}", server.commands.distribution);
    let removal = Removal::Manual { advice, command };
    Some(StartObstacle { code, summary, removal, persistence: Persistence::UnlessDataIsLost })
}
