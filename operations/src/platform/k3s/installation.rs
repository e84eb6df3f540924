//! Recognizes a reinstalled server: on SQLite, with other CAs, or with fewer settings.

use std::fs;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};

use super::server::{GENERATED_CONFIG, NAME_FILE, NODE_PASSWORD, SQLITE_FILE, Server};
use crate::platform::SavedFiles;
use crate::platform::installation::OtherInstallation;
use crate::platform::systemd::units::UnitFiles;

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
    let versions = |name| saved.content(&server.path(name)).zip(fs::read(server.path(name)).ok());
    // Of another host's files, only the token is available. It starts with a hash of the CA.
    let ca_hash = |token: &[u8]| token.strip_prefix(b"K10")?.get(..64).map(<[u8]>::to_vec);
    let hashes = versions("token").and_then(|(old, new)| ca_hash(old).zip(ca_hash(&new)));

    let has_other_ca = versions(ETCD_CA).is_some_and(|(old, new)| old != new)
        || hashes.is_some_and(|(old, new)| old != new);
    server.is_automated() && has_other_ca && versions(NAME_FILE).is_none_or(|(old, new)| old != new)
}

/// Returns the installation on this host, if it is in the way of the `saved` one.
pub(super) fn find(server: &Server, saved: Option<&SavedFiles>) -> Option<OtherInstallation> {
    let has_other_cas = saved.is_some_and(|saved| has_other_authorities(server, saved));
    let has_run_etcd = server.has_wal() || server.path(GENERATED_CONFIG).exists();
    let is_clustered =
        server.settings.is_enabled("cluster-init") || server.settings.get("server").is_some();
    let missing = saved.map(|saved| missing_settings(server, saved)).unwrap_or_default();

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
    paths.retain(|path| {
        let versions = saved.and_then(|saved| saved.content(path)).zip(fs::read(path).ok());
        versions.is_some_and(|(saved, current)| saved != current)
    });
    paths.extend(state.iter().map(|name| server.path(name)).filter(|path| path.exists()));

    let mut description = format!("{} has {what}", server.unit.name);
    if !missing.is_empty() {
        description += &format!(". It lacks the saved settings {}", missing.join(", "));
    }
    let unit_drop_ins = server.unit.drop_in_path("any").parent().map(PathBuf::from);
    let mut later_paths = vec![server.path("db/etcd"), server.commands.drop_in_dir()];
    later_paths.extend(unit_drop_ins);
    let unit = server.unit.name.clone();
    (!paths.is_empty()).then_some(OtherInstallation { description, unit, paths, later_paths })
}

/// Returns the needed settings that the saved server had, and that this one has not or otherwise.
fn missing_settings(server: &Server, saved: &SavedFiles) -> Vec<&'static str> {
    let files = UnitFiles::saved("", &saved.files);
    let Ok(Some(earlier)) = Server::read(&server.unit.name, &files) else { return Vec::new() };
    let is_missing = |name: &&str| {
        earlier.settings.get(name).is_some_and(|value| server.settings.get(name) != Some(value))
    };
    NEEDED_SETTINGS.into_iter().filter(is_missing).collect()
}

/// Describes the age of an installation by a file that only its first start writes.
fn age(path: &Path) -> String {
    let time = path.metadata().and_then(|it| it.created().or_else(|_| it.modified()));
    let describe = |time: DateTime<Utc>| format!(", created at {}", time.format("%F %T UTC"));
    time.map(DateTime::from).map(describe).unwrap_or_default()
}
