//! Plans the files of a unit that moves. The settings on this host belong to the user and their
//! configuration management, so only files that come from a snapshot are edited.

use std::path::PathBuf;

use etcdr_node::CertificateScope;
use etcdr_repository::{FileContent, HostFile};

use crate::instructions::{format_paths, quote_paths};
use crate::readdress::{contains_address, replacement_command};
use crate::relocation::{FileChanges, Move, MoveObstacle, text_of};
use crate::systemd::units::{Unit, replaces_template};

/// The certificates that etcd presents, each with the setting whose URLs it must match.
const CERTIFICATES: [(&str, &str); 2] =
    [("cert-file", "advertise-client-urls"), ("peer-cert-file", "initial-advertise-peer-urls")];

pub(super) fn plan_move(unit: &Unit, planned: &Move<'_>) -> Result<FileChanges, MoveObstacle> {
    let mut changes = FileChanges::default();
    let mut own_files = Vec::new();
    for path in &unit.definition_files {
        match planned.saved.iter().find(|file| file.path == *path) {
            Some(file) if planned.layout.lacks(file) || replaces_template(file) => {
                changes.edited.push(planned.readdress(file).unwrap_or_else(|| file.clone()));
            }
            _ => own_files.push(path),
        }
    }
    check_own_files(unit, &own_files, planned)?;

    // A package names the member after the machine.
    if unit.settings.name() != planned.name {
        let text = format!(
            "# Added by `etcdr recover`: this machine has taken over that member.\n\
             [Service]\nEnvironment=ETCD_NAME={}\n",
            planned.name
        );
        let path = unit.drop_in_path("etcdr-name.conf");
        let content = FileContent::Bytes(text.into());
        changes.edited.push(HostFile { path, mode: 0o644, uid: 0, gid: 0, content });
    }

    for (flag, setting) in CERTIFICATES {
        let urls = unit.settings.get(setting).unwrap_or_default();
        if !urls.contains("https") {
            continue;
        }
        let Some(path) = unit.settings.path(flag) else { continue };
        let Some(file) = planned.read(&path)? else { continue };
        let Some(scope) = CertificateScope::from_pem(text_of(&file).as_bytes()) else { continue };

        let Move { from, to, .. } = *planned;
        let has_new_url =
            from != to && (contains_address(urls, from) || contains_address(urls, to));
        if scope.expires_at < planned.now.timestamp() {
            changes.expired.push(path.clone());
            changes.reissued.push(path);
        } else if has_new_url && !scope.names.contains(&to.to_string()) {
            changes.reissued.push(path);
        }
    }
    changes.reissued.dedup();
    Ok(changes)
}

/// Returns the lines to change as an obstacle, if the user's files still set the old address.
fn check_own_files(
    unit: &Unit,
    paths: &[&PathBuf],
    planned: &Move<'_>,
) -> Result<(), MoveObstacle> {
    let Move { from, to, .. } = *planned;
    let settings = &unit.settings;
    let urls = [settings.listen_urls(), settings.client_urls(), vec![settings.peer_urls()]];
    if from == to || !contains_address(&urls.concat().join(","), from) {
        return Ok(());
    }

    let mut files = Vec::new();
    let mut places = Vec::new();
    for path in paths {
        let Some(file) = planned.read(path)? else { continue };

        let mut numbers = Vec::new();
        for (index, line) in text_of(&file).lines().enumerate() {
            if !line.trim_start().starts_with('#') && contains_address(line, from) {
                numbers.push((index + 1).to_string());
            }
        }
        if !numbers.is_empty() {
            places.push(format!("{} (lines {})", path.display(), numbers.join(", ")));
            files.push(path);
        }
    }
    if files.is_empty() {
        return Ok(());
    }

    let reason = format!("etcd's settings still have {from}, in {}", places.join(" and "));
    let advice = format!(
        "etcdr does not edit your files. Change that to {to}, also in your configuration \
         management:"
    );
    let command = replacement_command((from, to), &quote_paths(&files));
    Err(MoveObstacle::new(reason, advice).with_command(command))
}

/// Returns the reason why a unit cannot get new certificates: etcdr does not know their issuer.
pub(super) fn missing_issuer(planned: &Move<'_>, changes: &FileChanges) -> MoveObstacle {
    let files = format_paths(&changes.reissued);
    let reason = if changes.expired.is_empty() {
        format!("certificates lack the address {}: {files}", planned.to)
    } else {
        format!("certificates have expired: {files}")
    };
    let advice = "Issue them again with the same CA, and put them and their keys in place. etcdr \
        keeps the files that it finds.";
    MoveObstacle::new(reason, advice)
}
