//! Creates the agent's user, writes the missing files, and starts the units.

use std::fs::{self, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use etcdr_repository::{FileContent, HostFile};
use etcdr_schemas::ExitCode;

use super::Request;
use super::error::{failure, refusal};
use super::files::{FileKind, PlannedFile};
use super::probe::{AGENT_UNIT, HostFacts};
use crate::Error;
use crate::backup::host_files;
use crate::systemd::run_program;

const USER: &str = "etcdr";
const MAX_SHOWN_LINES: usize = 6;

/// Returns the files that do not exist yet. Fails if a file exists with other content.
pub(super) fn select_missing_files(planned: Vec<PlannedFile>) -> Result<Vec<PlannedFile>, Error> {
    let mut missing = Vec::new();
    for file in planned {
        let mut existing = Vec::new();
        let limit = file.content.len() as u64 + (1 << 20);
        match fs::File::open(&file.path).and_then(|it| it.take(limit).read_to_end(&mut existing)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => missing.push(file),
            Err(source) => return Err(Error::HostFile { path: file.path, source }),
            Ok(_) if existing == file.content => {}
            Ok(_) if is_template(&file, &existing) => missing.push(file),
            Ok(_) => {
                let next = "To keep that file, change the flags to match it, or stop here. To \
                            replace it, move it away and run the command again.";
                return Err(refusal(ExitCode::Config, describe_difference(&file, &existing), next));
            }
        }
    }
    Ok(missing)
}

/// Returns `true` for a configuration file of only comments, such as the package's.
fn is_template(file: &PlannedFile, existing: &[u8]) -> bool {
    file.path.extension() == Some("yaml".as_ref())
        && String::from_utf8_lossy(existing).lines().all(is_comment)
}

fn is_comment(line: &str) -> bool {
    line.trim().is_empty() || line.trim().starts_with('#')
}

fn describe_difference(file: &PlannedFile, existing: &[u8]) -> String {
    let mut text = format!("{} differs from the file that would be written", file.path.display());
    if file.kind != FileKind::Text {
        return text;
    }
    let [existing, planned] = [existing, &file.content].map(String::from_utf8_lossy);
    for (label, own, other) in [("has", &existing, &planned), ("lacks", &planned, &existing)] {
        let lines =
            own.lines().filter(|line| !is_comment(line) && !other.lines().any(|it| it == *line));
        let lines = lines.take(MAX_SHOWN_LINES).map(|line| format!("`{}`", line.trim()));
        let lines: Vec<_> = lines.collect();
        if !lines.is_empty() {
            text += &format!(". It {label} {}", lines.join(", "));
        }
    }
    text
}

pub(super) async fn install(
    request: &Request,
    host: &HostFacts,
    missing: &[PlannedFile],
) -> Result<(), Error> {
    let owner = create_user().await.map_err(failure)?;
    for file in missing {
        let written = write_file(file, owner);
        written
            .map_err(|error| failure(format!("cannot write {}: {error}", file.path.display())))?;
    }
    if let Some(directory) = host.location.directory_path()
        && fs::metadata(directory).is_ok_and(|metadata| metadata.uid() == 0)
    {
        let (owner, directory) = (format!("{USER}:"), directory.to_string_lossy());
        run_program("chown", &["-hR", "--", &owner, &directory]).await.map_err(failure)?;
    }

    let mut enable = vec!["enable", "--now", AGENT_UNIT, "etcdr-audit.timer"];
    enable.extend(request.prunes.then_some("etcdr-prune.timer"));
    let restart = (!missing.is_empty()).then_some(&["try-restart", AGENT_UNIT][..]);
    for arguments in [&["daemon-reload"][..]].into_iter().chain(restart).chain([&enable[..]]) {
        if let Err(reason) = run_program("systemctl", arguments).await {
            let log = ["--unit", AGENT_UNIT, "--lines=3", "--output=cat", "--no-pager"];
            let log = run_program("journalctl", &log).await.unwrap_or_default();
            return Err(failure(format!("{reason} {}", log.trim())));
        }
    }
    Ok(())
}

/// Returns the IDs of the agent's user and group, which are created if they are missing.
async fn create_user() -> Result<(u32, u32), String> {
    let look_up = async || {
        let entry = run_program("getent", &["passwd", USER]).await?;
        let mut ids = entry.split(':').skip(2).map_while(|id| id.parse().ok());
        ids.next().zip(ids.next()).ok_or_else(|| format!("the user {USER} has no IDs"))
    };
    if let Ok(ids) = look_up().await {
        return Ok(ids);
    }
    let options = "--system --user-group --no-create-home --home-dir /nonexistent --shell \
                   /usr/sbin/nologin";
    run_program("useradd", &options.split(' ').chain([USER]).collect::<Vec<_>>()).await?;
    look_up().await
}

fn write_file(file: &PlannedFile, agent: (u32, u32)) -> io::Result<()> {
    let is_missing = |directory: &&Path| !directory.exists();
    let directories: Vec<_> = file.path.ancestors().skip(1).take_while(is_missing).collect();
    for directory in directories.into_iter().rev() {
        // The agent must be able to enter it, whatever root's umask is.
        fs::create_dir(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    }
    if fs::read(&file.path).is_ok_and(|existing| is_template(file, &existing)) {
        fs::remove_file(&file.path)?;
    }

    let (mode, (uid, gid)) = match file.kind {
        FileKind::Text => (0o644, (0, 0)),
        FileKind::Secret => (0o400, agent),
        FileKind::Program => (0o755, (0, 0)),
    };
    let content = FileContent::Bytes(file.content.clone());
    host_files::write(&HostFile { path: file.path.clone(), mode, uid, gid, content }, &file.path)
}
