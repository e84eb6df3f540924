//! Recognizes a reinstalled server: on SQLite, with other CAs, or with fewer settings.

use std::fs;
use std::path::Path;

use chrono::{DateTime, Utc};

use super::server::{GENERATED_CONFIG, NAME_FILE, NODE_PASSWORD, SQLITE_FILE, Server};
use crate::SavedFiles;
use crate::installation::OtherInstallation;
use crate::systemd::units::UnitFiles;

const ETCD_CA: &str = "tls/etcd/server-ca.crt";
/// What a server creates at its first start without etcd.
const SQLITE_STATE: [&str; 6] =
    ["token", "tls", "cred", "db/state.db-wal", "db/state.db-shm", SQLITE_FILE];
/// What it creates with etcd.
const ETCD_STATE: [&str; 4] = ["token", "cred", "db/etcd", "tls"];
/// The settings without which a server cannot use its cluster's data.
const NEEDED_SETTINGS: [&str; 5] =
    ["secrets-encryption", "service-cidr", "cluster-cidr", "cluster-domain", "cluster-dns"];

/// Returns `true` if the server has CAs and a member's name that the saved host did not have. A
/// rotation of the CAs keeps the name, and a join keeps the CAs.
pub(super) fn has_other_authorities(server: &Server, saved: &SavedFiles) -> bool {
    let has_other_ca =
        token_has_other_ca(server, saved) || differs_from_saved(&server.path(ETCD_CA), saved);
    if !server.is_automated() || !has_other_ca {
        return false;
    }

    match read_versions(&server.path(NAME_FILE), saved) {
        Some((old_name, new_name)) => old_name != new_name,
        None => true,
    }
}

/// Of another host's files, only the token is available. It starts with a hash of the CA.
fn token_has_other_ca(server: &Server, saved: &SavedFiles) -> bool {
    let Some((old, new)) = read_versions(&server.path("token"), saved) else { return false };
    match (ca_hash(old), ca_hash(&new)) {
        (Some(old_hash), Some(new_hash)) => old_hash != new_hash,
        _ => false,
    }
}

fn ca_hash(token: &[u8]) -> Option<&[u8]> {
    token.strip_prefix(b"K10")?.get(..64)
}

fn differs_from_saved(path: &Path, saved: &SavedFiles) -> bool {
    read_versions(path, saved).is_some_and(|(old, new)| old != new)
}

/// Returns the saved and the current content of a file, if both exist.
fn read_versions<'a>(path: &Path, saved: &'a SavedFiles) -> Option<(&'a [u8], Vec<u8>)> {
    Some((saved.content(path)?, fs::read(path).ok()?))
}

/// Returns the installation on this host, if it is in the way of the `saved` one.
pub(super) fn find(server: &Server, saved: Option<&SavedFiles>) -> Option<OtherInstallation> {
    let has_other_cas = saved.is_some_and(|saved| has_other_authorities(server, saved));
    let has_run_etcd = server.has_wal() || server.path(GENERATED_CONFIG).exists();
    let is_clustered =
        server.settings.is_enabled("cluster-init") || server.settings.get("server").is_some();
    let missing = match saved {
        Some(saved) => missing_settings(server, saved),
        None => Vec::new(),
    };

    let (what, state): (_, &[&str]) = if server.uses_sqlite() {
        (format!("a cluster of its own on SQLite{}", age(&server.path("tls"))), &SQLITE_STATE)
    } else if has_other_cas {
        let age = age(&server.path(ETCD_CA));
        (format!("a cluster of its own on etcd, with other CAs{age}"), &ETCD_STATE)
    } else if !has_run_etcd && (!is_clustered || !missing.is_empty()) {
        ("other settings than the saved ones".to_owned(), &[])
    } else {
        return None;
    };

    let mut paths = server.unit.definition_files.clone();
    paths.push(NODE_PASSWORD.into());
    paths.retain(|path| saved.is_some_and(|saved| differs_from_saved(path, saved)));
    paths.extend(state.iter().map(|name| server.path(name)).filter(|path| path.exists()));
    if paths.is_empty() {
        return None;
    }

    let mut description = format!("{} has {what}", server.unit.name);
    if !missing.is_empty() {
        description += &format!(". It lacks the saved settings {}", missing.join(", "));
    }

    let mut later_paths = vec![server.path("db/etcd"), server.commands.drop_in_dir()];
    if let Some(unit_drop_ins) = server.unit.drop_in_path("any").parent() {
        later_paths.push(unit_drop_ins.to_owned());
    }
    Some(OtherInstallation { description, unit: server.unit.name.clone(), paths, later_paths })
}

/// Returns the needed settings that the saved server had, and that this one has not or otherwise.
fn missing_settings(server: &Server, saved: &SavedFiles) -> Vec<&'static str> {
    let files = UnitFiles::saved("", &saved.files);
    let Ok(Some(earlier)) = Server::read(&server.unit.name, &files) else { return Vec::new() };

    let mut missing = Vec::new();
    for name in NEEDED_SETTINGS {
        if let Some(value) = earlier.settings.get(name)
            && server.settings.get(name) != Some(value)
        {
            missing.push(name);
        }
    }
    missing
}

/// Describes the age of an installation by a file that only its first start writes.
fn age(path: &Path) -> String {
    let Ok(metadata) = path.metadata() else { return String::new() };
    let Ok(time) = metadata.created().or(metadata.modified()) else { return String::new() };
    format!(", created at {}", DateTime::<Utc>::from(time).format("%F %T UTC"))
}
