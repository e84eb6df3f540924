//! Plans the files that an installation consists of, without side effects.

use std::path::{Path, PathBuf};

use etcdr_schemas::ExitCode;

use super::Request;
use super::access::{Access, SYSTEM_PATHS};
use super::configuration::{
    CONFIG_PATH, CREDENTIALS_PATH, HEARTBEAT_PATH, PUBLIC_KEY_PATH, SIGNING_KEY_PATH,
    agent_configuration, prune_configuration,
};
use super::error::refusal;
use super::probe::{AGENT_UNIT, HostFacts, PROGRAM_PATH};
use crate::Error;
use crate::systemd::LOCAL_UNITS_DIR;

macro_rules! units {
    ($($name:literal),*) => {
        [$(($name, include_str!(concat!("../../../../examples/systemd/", $name)))),*]
    };
}
/// The units that the packages contain too.
const UNITS: [(&str, &str); 5] = units![
    "etcdr-agent.service",
    "etcdr-audit.service",
    "etcdr-audit.timer",
    "etcdr-prune.service",
    "etcdr-prune.timer"
];

/// A file with its content.
pub(super) struct PlannedFile {
    pub(super) path: PathBuf,
    pub(super) content: Vec<u8>,
    pub(super) kind: FileKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileKind {
    /// Root owns the file, and everyone can read it.
    Text,
    /// Only the agent can read the file, and its content is never shown.
    Secret,
    Program,
}

pub(super) fn plan_files(request: &Request, host: &HostFacts) -> Result<Vec<PlannedFile>, Error> {
    let mut files = Vec::new();
    let mut add = |path: &str, kind, content: Option<Vec<u8>>| {
        let path = Path::new(LOCAL_UNITS_DIR).join(path);
        files.extend(content.map(|content| PlannedFile { path, content, kind }));
    };
    let (secret_key, public_key) = host.signing_keys.clone().unzip();
    let heartbeat_url = request.heartbeat_url.as_ref().map(|url| format!("{url}\n").into());
    let prune = request.prunes.then(|| prune_configuration(request, host).into());

    add(PROGRAM_PATH, FileKind::Program, host.program.clone());
    add(CREDENTIALS_PATH, FileKind::Secret, host.credentials.clone());
    add(SIGNING_KEY_PATH, FileKind::Secret, secret_key);
    add(PUBLIC_KEY_PATH, FileKind::Text, public_key.map(Into::into));
    add(HEARTBEAT_PATH, FileKind::Secret, heartbeat_url);
    add(CONFIG_PATH, FileKind::Text, Some(agent_configuration(request, host).into()));
    add("/etc/etcdr/prune.yaml", FileKind::Text, prune);

    for (name, text) in UNITS.iter().filter(|(name, _)| request.prunes || !name.contains("prune")) {
        add(name, FileKind::Text, host.program.as_ref().map(|_| (*text).into()));
    }
    let directory = host.location.directory_path();
    if let Some(directory) = directory {
        let text = format!("[Service]\nReadWritePaths={}\n", unit_word("", directory)?);
        add("etcdr-.service.d/repository.conf", FileKind::Text, Some(text.into()));
    }
    if let Some(access) = &host.access {
        let text = access_drop_in(access, directory)?;
        add(&format!("{AGENT_UNIT}.d/access.conf"), FileKind::Text, Some(text.into()));
    }
    Ok(files)
}

fn access_drop_in(access: &Access, repository: Option<&Path>) -> Result<String, Error> {
    let mut text = format!(
        "# Written by `etcdr agent install`. The agent can read private files, but sees only these \
         paths.\n[Service]\nCapabilityBoundingSet=CAP_DAC_READ_SEARCH\n\
         AmbientCapabilities=CAP_DAC_READ_SEARCH\nSystemCallFilter=~open_by_handle_at\n\
         TemporaryFileSystem=/:ro\nMountAPIVFS=yes\nProtectSystem=no\nProtectHome=no\n\
         BindReadOnlyPaths={}\n",
        SYSTEM_PATHS.join("\nBindReadOnlyPaths=")
    );
    let lists = [("BindReadOnlyPaths", &access.mounted), ("InaccessiblePaths", &access.hidden)];
    for (directive, paths) in lists {
        for path in paths {
            text += &format!("{directive}={}\n", unit_word("-", path)?);
        }
    }
    if let Some(directory) = repository {
        text += &format!("BindPaths={}\n", unit_word("", directory)?);
    }
    Ok(text)
}

/// Formats a path as one word of a directive.
fn unit_word(prefix: &str, path: &Path) -> Result<String, Error> {
    let is_special = |it: char| it.is_control() || ":\"'\\".contains(it);
    let Some(text) = path.to_str().filter(|text| !text.contains(is_special)) else {
        let reason = format!("a systemd unit cannot name the path {path:?}");
        return Err(refusal(ExitCode::NotCovered, reason, "Rename it, or move it elsewhere."));
    };
    let word = format!("{prefix}{}", text.replace('%', "%%"));
    Ok(if word.contains(' ') { format!("\"{word}\"") } else { word })
}
