//! The advice for host files that are missing, or that are in the way of the saved ones.

use std::path::Path;

use etcdr_schemas::message::quote;

use super::health::HostHealth;
use super::member::LocalMember;
use super::status::ServiceCommands;
use crate::instructions::quote_paths;

/// Returns the advice and the command for files that no snapshot has.
pub fn missing_files(
    health: &HostHealth,
    service: ServiceCommands,
    manifests: &Path,
) -> (&'static str, String) {
    if let Some((advice, command)) = service.create_certificates
        && !health.lacks_shared_file()
    {
        return (advice, command.to_owned());
    }

    (
        "etcd and the API server cannot start without the missing files, and newly generated \
         files would not match the cluster. Copy the missing files from another control-plane \
         host or from a backup. To see which files remain:",
        format!("ls -lR {}/pki", kubernetes_dir(manifests)),
    )
}

/// Returns the advice and the command that make way for the saved CAs or server token.
pub fn other_authorities(health: &HostHealth, manifests: &Path) -> (&'static str, String) {
    let (advice, path) = match health.mismatched_token() {
        Some(token) => (
            "This host's server token differs from the saved token, so it cannot decrypt the \
             restored bootstrap data. Move this host's token aside so that the saved token can be \
             restored:",
            quote_paths(&[token]),
        ),
        None => (
            "This host's CAs would reject the nodes and tokens of the restored cluster. Unless you \
             replaced the CAs on purpose, move the whole Kubernetes directory aside, including the \
             static pod manifests, so that the saved CAs can be restored:",
            kubernetes_dir(manifests),
        ),
    };
    (advice, format!("mv -T {path} {path}.new"))
}

/// Returns the advice and the commands that let the saved settings replace a package's defaults.
pub fn default_settings(
    health: &HostHealth,
    member: Option<&LocalMember>,
) -> (&'static str, Vec<String>) {
    let mut commands = Vec::new();
    if let Some(member) = member
        && let Some(unit) = &member.profile.runner.unit
    {
        commands.push(format!("systemctl stop {}", quote(unit)));
    }
    for file in &health.default_settings {
        let file = file.to_string_lossy();
        let aside = quote(&format!("{file}.etcdr-before"));
        let file = quote(&file);
        // The stop can delete a file, as SQLite does with its WAL.
        commands.push(format!("{{ [ ! -e {file} ] || mv -T --backup=numbered {file} {aside}; }}"));
    }

    let advice = if health.other_installation.is_some() {
        "This server is not the one in the backups. If it is to get their data, set its files \
         aside:"
    } else {
        "etcd's settings here do not describe a cluster member, but the saved ones do. etcdr \
         overwrites no file, so move these aside. The recovery then restores the saved ones:"
    };
    (advice, commands)
}

fn kubernetes_dir(manifests: &Path) -> String {
    quote_paths(&[manifests.parent().unwrap_or(manifests)])
}
