//! Prepares the first start of a server on new data, without editing the user's files.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::UNIX_EPOCH;

use etcdr_restore_engine::durable;

use super::health::TOMBSTONE;
use super::server::{NAME_FILE, Server};
use crate::Error;
use crate::collection::{FileSelection, collect};
use crate::host_file;
use crate::layout::host_file_error;
use crate::process_settings::StartCommand;
use crate::systemd::control::{remove_synced, write_synced};

/// Makes the server accept whatever CAs and keys its new data has. It replaces a file that differs
/// only if that file is older, and exits otherwise. A copy of each goes to `journal_dir`.
pub(super) fn prepare_files(server: &Server, journal_dir: &Path) -> Result<(), Error> {
    let collected =
        collect(FileSelection::of_paths(&["tls", "cred"].map(|name| server.path(name))));
    let files: Vec<_> = collected.files.into_values().collect();

    let mut copies = (1..u16::MAX).map(|number| journal_dir.join(format!("credentials-{number}")));
    if let Some(copy) = copies.find(|path| !path.exists()) {
        host_file::export(&files, &copy).map_err(host_file_error(&copy))?;
    }

    for file in &files {
        backdate(&file.path).map_err(host_file_error(&file.path))?;
    }

    write_synced(&server.path(NAME_FILE), server.unit.settings.name(), 0o600)?;
    remove_synced(&server.path(TOMBSTONE))
}

fn backdate(path: &Path) -> io::Result<()> {
    File::open(path)?.set_modified(UNIX_EPOCH)?;
    durable::sync(path)
}

/// Returns the command that joins the server at `url`, or that ignores any configured one if `url`
/// is empty. Without a configured token, a joining server would start an empty SQLite cluster.
pub(super) fn command(server: &Server, url: &str) -> StartCommand {
    let replaced = ["server", "token", "token-file"];
    let mut arguments = vec!["server".to_owned()];
    arguments.extend(server.settings.flags_without(|name| replaced.contains(&name)));
    arguments.push(format!("--server={url}"));
    arguments.push(format!("--token-file={}", server.path("token").display()));
    StartCommand { arguments, unset_variables: vec!["K3S_URL".to_owned()], config_file: None }
}
