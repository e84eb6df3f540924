//! Changes directory entries so that each change survives a power failure before the next begins.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Creates a directory with `mode`, and its parents so that every user can traverse them.
pub(super) fn create_dirs(directory: &Path, mode: u32) -> io::Result<()> {
    let Some(parent) = directory.parent().filter(|_| !directory.exists()) else { return Ok(()) };
    create_dirs(parent, 0o755)?;
    fs::create_dir_all(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(mode))?;
    sync_parent(directory)
}

pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)?;
    sync_parent(from)
}

pub(super) fn remove_file(path: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    sync_parent(path)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.with_file_name("."))?.sync_all()
}
