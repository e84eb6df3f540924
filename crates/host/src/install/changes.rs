//! Compares the planned files with those on this host, writes the changes, and reverts them.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use etcdr_platform::Error as PlatformError;
use etcdr_restore_engine::durable::create_dirs;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::ExitCode;
use etcdr_schemas::secrets::hide_in_setting;
use etcdr_setup::support::yaml_edit::{self, is_comment};
use serde_json::Value;

use super::error::refusal;
use crate::Error;

const MAX_SHOWN_LINES: usize = 6;
/// The size from which a file cannot be one of an installation, which includes the binary.
const MAX_FILE_BYTES: u64 = 1 << 30;

/// The IDs of a user and its group.
pub(super) type Owner = (u32, u32);

/// A file with its content.
#[derive(Clone)]
pub(super) struct PlannedFile {
    pub(super) path: PathBuf,
    pub(super) content: Vec<u8>,
    pub(super) kind: FileKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileKind {
    /// Root owns the file, and everyone can read it.
    Text,
    /// Like `Text`, but no flag sets it. Only an update replaces it.
    Derived,
    /// Only the service's user can read the file, and its content is never shown.
    Secret,
    Program,
}

impl PlannedFile {
    pub(super) fn new(path: impl Into<PathBuf>, kind: FileKind, text: impl Into<Vec<u8>>) -> Self {
        Self { path: path.into(), content: text.into(), kind }
    }

    /// Writes the file atomically. A text file keeps the owner and the mode that it has.
    pub(super) fn write(&self, service: Owner) -> io::Result<()> {
        if let Some(parent) = self.path.parent() {
            create_dirs(parent, 0o755)?;
        }
        let (mode, (uid, gid)) = match (self.kind, fs::metadata(&self.path)) {
            (FileKind::Secret, _) => (0o400, service),
            (FileKind::Program, _) => (0o755, (0, 0)),
            (_, Ok(existing)) => (existing.mode() & 0o777, (existing.uid(), existing.gid())),
            (_, Err(_)) => (0o644, (0, 0)),
        };
        let mut output = OutFile::in_place_of(&self.target()).map_err(io::Error::other)?;
        output.write_all(&self.content)?;
        chown(output.current_path(), Some(uid), Some(gid))?;
        output.set_mode(mode).and_then(|()| output.commit()).map_err(io::Error::other)
    }

    /// Returns the path without symbolic links, so that a link stays one.
    fn target(&self) -> PathBuf {
        self.path.canonicalize().unwrap_or_else(|_| self.path.clone())
    }
}

/// The planned files that are missing or differ.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) files: Vec<PlannedFile>,
    /// The paths of those that exist with other content.
    replaced: Vec<PathBuf>,
}

impl Changes {
    /// Selects the files to write. Unless `is_update`, it fails with all differences.
    pub(super) fn find(planned: &[PlannedFile], is_update: bool) -> Result<Self, Error> {
        let mut changes = Self::default();
        let mut differences = Vec::new();
        for file in planned {
            if let Some(existing) = read_existing(&file.path)? {
                if existing == file.content || file.kind == FileKind::Derived && !is_update {
                    continue;
                }
                differences.push(describe_difference(file, &existing));
                changes.replaced.push(file.path.clone());
            }
            changes.files.push(file.clone());
        }
        if is_update || differences.is_empty() {
            return Ok(changes);
        }
        let next = "To apply these changes, add --update. Your other settings are kept.";
        Err(refusal(ExitCode::Config, differences.join("; "), next))
    }

    pub(super) fn has(&self, path: &Path) -> bool {
        self.files.iter().any(|file| file.path == path)
    }

    pub(super) fn paths(&self) -> Vec<String> {
        self.files.iter().map(|file| file.path.display().to_string()).collect()
    }

    /// Writes the files, and keeps each replaced one as `NAME.previous`.
    pub(super) fn apply(&self, service: Owner) -> Result<(), String> {
        self.files.iter().try_for_each(|file| {
            let write = || {
                if self.replaced.contains(&file.path) {
                    let previous = previous_path(&file.target());
                    remove_if_present(&previous)?;
                    fs::hard_link(file.target(), previous)?;
                }
                file.write(service)
            };
            write().map_err(|error| format!("cannot write {}: {error}", file.path.display()))
        })
    }

    /// Undoes as much of [`Self::apply`] as has happened.
    pub(super) fn revert(&self) -> Result<(), String> {
        let is_written = |it: &&PlannedFile| fs::read(&it.path).is_ok_and(|now| now == it.content);
        self.files.iter().rev().filter(is_written).try_for_each(|file| {
            let reverted = if self.replaced.contains(&file.path) {
                fs::rename(previous_path(&file.target()), file.target())
            } else {
                fs::remove_file(&file.path)
            };
            reverted.map_err(|error| format!("cannot put back {}: {error}", file.path.display()))
        })
    }
}

/// Reads an installed file. A configuration of only comments, such as the package's, is absent.
pub(super) fn read_existing(path: impl AsRef<Path>) -> Result<Option<Vec<u8>>, Error> {
    let path = path.as_ref();
    let mut bytes = Vec::new();
    match fs::File::open(path).and_then(|it| it.take(MAX_FILE_BYTES).read_to_end(&mut bytes)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result.map_err(|source| {
            Error::Platform(PlatformError::HostFile { path: path.to_owned(), source })
        })?,
    };
    let is_template = path.extension() == Some("yaml".as_ref())
        && String::from_utf8_lossy(&bytes).lines().all(is_comment);
    Ok((!is_template).then_some(bytes))
}

/// Like [`read_existing`], for text.
pub(super) fn read_existing_text(path: impl AsRef<Path>) -> Result<Option<String>, Error> {
    Ok(read_existing(path)?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// Returns the configuration `existing` with the values that `planned` has for the `owned` keys.
pub(super) fn merge_settings(
    existing: Option<&str>,
    planned: String,
    owned: &[&str],
) -> Result<String, Error> {
    let Some(existing) = existing else { return Ok(planned) };
    let planned = yaml_edit::parse(&planned)
        .map_err(|reason| refusal(ExitCode::Usage, reason, "Correct the flags."))?;
    let set = |text: String, key: &&str| set_setting(&text, key, yaml_edit::get(&planned, key));
    owned.iter().try_fold(existing.to_owned(), set)
}

pub(super) fn set_setting(text: &str, key: &str, value: &Value) -> Result<String, Error> {
    yaml_edit::set(text, key, value).ok_or_else(|| {
        let reason = format!("`{key}` cannot be changed without changing other settings");
        let next = "Write that setting without YAML anchors or quoted keys, and try again.";
        refusal(ExitCode::Config, reason, next)
    })
}

pub(super) fn previous_path(path: &Path) -> PathBuf {
    path.with_added_extension("previous")
}

pub(super) fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Replaces each occurrence of the path `from` that is not a part of a longer path.
pub(super) fn replace_path(text: &str, from: &str, to: &str) -> String {
    let is_path_char = |it: char| it.is_alphanumeric() || "/._-".contains(it);
    let mut pieces = text.split(from);
    let mut replaced = pieces.next().unwrap_or_default().to_owned();
    for after in pieces {
        let is_part = replaced.ends_with(is_path_char) || after.starts_with(is_path_char);
        replaced.extend([if is_part { from } else { to }, after]);
    }
    replaced
}

fn describe_difference(file: &PlannedFile, existing: &[u8]) -> String {
    let mut text = format!("{} differs from the file that would be written", file.path.display());
    if file.kind != FileKind::Text {
        return text;
    }
    let [existing, planned] = [existing, &file.content].map(String::from_utf8_lossy);
    let [existing, planned] = [&existing, &planned].map(|text| hide_in_setting(text));
    for (label, own, other) in [("has", &existing, &planned), ("lacks", &planned, &existing)] {
        let lines = own
            .lines()
            .filter(|line| !line.contains("heartbeat_url:"))
            .filter(|line| !is_comment(line) && !other.lines().any(|it| it == *line));
        let lines = lines.take(MAX_SHOWN_LINES).map(|line| format!("`{}`", line.trim()));
        let lines: Vec<_> = lines.collect();
        if !lines.is_empty() {
            text += &format!(". It {label} {}", lines.join(", "));
        }
    }
    text
}
