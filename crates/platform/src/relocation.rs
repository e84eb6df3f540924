//! What a platform is told, and what it answers, when a member moves to another address.

use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use chrono::{DateTime, Utc};
use etcdr_repository::{FileContent, HostFile};
use etcdr_schemas::report::RecoverInstruction;
use etcdr_setup::support::wait::EventCallback;

use super::layout::HostLayout;
use super::readdress::{AddressChange, replace_addresses};
use super::saved::{find_saved_file, regular_file_content};
use crate::Error;

/// The files outside a platform's own that often have the host's address.
pub const FILES_WITH_ADDRESS: [&str; 3] =
    ["/etc/hosts", "/etc/default/kubelet", "/etc/sysconfig/kubelet"];
const MAX_FILE_BYTES: u64 = 4 << 20;

/// A member that is to run at the address `to`. If that equals `from`, only expired certificates
/// and the setting for the Node's name change.
pub struct Move<'a> {
    /// The name that the member and its Node keep.
    pub name: &'a str,
    /// `true` if this machine takes the place of a saved host.
    pub is_new_machine: bool,
    /// The address at which the member has run.
    pub from: IpAddr,
    /// The address at which it is to run.
    pub to: IpAddr,
    /// The changes of this host and of any peers.
    pub changes: Vec<AddressChange>,
    /// The directories in which the recovery keeps its own files.
    pub layout: &'a HostLayout,
    /// The files that stand in for those which this host lacks.
    pub saved: &'a [HostFile],
    /// The time from which new certificates are valid.
    pub now: DateTime<Utc>,
}

/// The files that a move changes.
#[derive(Debug, Clone, Default)]
pub struct FileChanges {
    /// The files with their new contents.
    pub edited: Vec<HostFile>,
    /// The certificates that must be issued again, for the new address or a new period.
    pub reissued: Vec<PathBuf>,
    /// Those among them that have expired, and that the cluster needs.
    pub expired: Vec<PathBuf>,
    /// The name that the edits give the Node, which would otherwise be named after the machine.
    pub node_name: Option<String>,
}

/// A reason to refuse a move before any change, with the steps that overcome it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveObstacle {
    /// The reason, as a clause.
    pub reason: String,
    /// The way to remove the obstacle, as a sentence.
    pub advice: String,
    /// The shell commands that the advice refers to.
    pub commands: Vec<String>,
}

/// A member that serves after a move.
pub struct Moved<'a> {
    /// The old address and the new one.
    pub change: AddressChange,
    /// The time after which a sign of life proves that it comes from this machine.
    pub since: DateTime<Utc>,
    /// Receives the progress.
    pub on_event: EventCallback<'a>,
}

/// What is done after a move, and what is left to the operator.
#[derive(Default)]
pub struct MoveChecklist {
    /// The steps that were carried out, one sentence each.
    pub done: Vec<String>,
    /// The tasks that lead the clients to the new address.
    pub redirections: Vec<String>,
    /// The steps that do so.
    pub instructions: Vec<RecoverInstruction>,
    /// The tasks that can wait.
    pub tasks: Vec<String>,
}

impl MoveObstacle {
    /// Creates an obstacle whose advice needs no command.
    pub fn new(reason: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { reason: reason.into(), advice: advice.into(), commands: Vec::new() }
    }

    /// Adds a shell command to the advice.
    pub fn with_command(mut self, command: String) -> Self {
        self.commands.push(command);
        self
    }
}

impl From<MoveObstacle> for Error {
    fn from(MoveObstacle { reason, advice, commands }: MoveObstacle) -> Self {
        Error::CannotMove { reason, advice, commands }
    }
}

impl Move<'_> {
    /// Returns the file that `path` leads to on this host, or else among the saved files.
    pub(super) fn read(&self, path: &Path) -> Result<Option<HostFile>, MoveObstacle> {
        for place in [path, &self.layout.destination(path)] {
            match read_link_target(place) {
                // A manifest keeps its path, by which it is parked.
                Ok(file) if self.layout.is_manifest(path) => {
                    return Ok(Some(HostFile { path: path.to_owned(), ..file }));
                }
                Ok(file) => return Ok(Some(file)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    let reason = format!("{} cannot be read: {error}", place.display());
                    return Err(MoveObstacle::new(reason, "Make the file readable."));
                }
            }
        }
        Ok(find_saved_file(self.saved, path).cloned())
    }

    /// Returns `file` with the new addresses, or `None` if it has none of the old ones.
    pub fn readdress(&self, file: &HostFile) -> Option<HostFile> {
        let text = text_of(file);
        let replaced = replace_addresses(&text, &self.changes);
        if replaced == text {
            return None;
        }
        Some(with_text(file, replaced))
    }
}

/// Reads the file that `path` leads to, after any symbolic links.
fn read_link_target(path: &Path) -> io::Result<HostFile> {
    read_host_file(&path.canonicalize()?)
}

/// Reads a regular file or a symbolic link.
pub(super) fn read_host_file(path: &Path) -> io::Result<HostFile> {
    let metadata = path.symlink_metadata()?;
    let content = if metadata.is_symlink() {
        FileContent::Link(fs::read_link(path)?)
    } else if metadata.is_file() && metadata.len() <= MAX_FILE_BYTES {
        FileContent::Bytes(fs::read(path)?)
    } else {
        return Err(io::Error::other("it is not a regular file of at most 4 MiB"));
    };

    Ok(HostFile {
        path: path.to_owned(),
        mode: metadata.mode() & 0o777,
        uid: metadata.uid(),
        gid: metadata.gid(),
        content,
    })
}

/// Returns the text of a saved file. It is empty unless that is a regular file.
pub fn text_of(file: &HostFile) -> String {
    String::from_utf8_lossy(regular_file_content(file).unwrap_or_default()).into_owned()
}

/// Returns `file` with other content, and with its owner and permissions.
pub fn with_text(file: &HostFile, text: String) -> HostFile {
    HostFile { content: FileContent::Bytes(text.into()), ..file.clone() }
}

/// Adds `newer` to `files`, in the place of any file with the same path.
pub fn overlay(files: &mut Vec<HostFile>, newer: &[HostFile]) {
    files.retain(|file| newer.iter().all(|other| other.path != file.path));
    files.extend_from_slice(newer);
}
