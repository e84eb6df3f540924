//! Parses the mount table of a process, in the format of `proc_pid_mountinfo(5)`.

use std::path::PathBuf;

/// One entry of a mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The ID of the mount, which is unique within the table.
    pub id: String,
    /// The file system's device, as `MAJOR:MINOR`.
    pub(crate) device: String,
    /// The directory of the file system that is mounted.
    pub(crate) root: PathBuf,
    /// The directory on which the file system is mounted.
    pub point: PathBuf,
    /// Whether the entry is only a trigger that mounts a file system on first use.
    pub is_automount: bool,
}

/// Returns the mounts in their order, in which a later one covers an earlier one.
pub fn parse_mounts(text: &str) -> Vec<Mount> {
    let mut mounts = Vec::new();
    for line in text.lines() {
        let Some((mount, file_system)) = line.split_once(" - ") else { continue };
        let fields: Vec<_> = mount.split(' ').collect();
        let [id, _, device, root, point, ..] = fields[..] else { continue };
        mounts.push(Mount {
            id: id.to_owned(),
            device: device.to_owned(),
            root: unescape(root),
            point: unescape(point),
            is_automount: file_system.starts_with("autofs "),
        });
    }
    mounts
}

fn unescape(field: &str) -> PathBuf {
    let mut text = field.to_owned();
    for (code, character) in [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")] {
        text = text.replace(code, character);
    }
    text.into()
}
