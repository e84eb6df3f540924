//! Writes saved files to this host.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, chown, symlink};
use std::path::Path;

use etcdr_repository::{FileContent, HostDirectory, HostFile};
use etcdr_restore_engine::durable::{self, create_dirs};
use etcdr_restore_engine::outfile::OutFile;

/// Writes `files` into a new directory that only its owner can access.
///
/// # Errors
/// Fails if the directory already exists or a file cannot be written.
pub fn export(files: &[HostFile], directory: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(directory)?;
    for file in files {
        let relative_path = file.path.strip_prefix("/").map_err(io::Error::other)?;
        write(file, &directory.join(relative_path))?;
    }
    Ok(())
}

/// Writes a host file atomically with its saved mode and, when run as root, its saved owner. Never
/// replaces an existing file.
pub(crate) fn write(file: &HostFile, destination: &Path) -> io::Result<()> {
    if let Some(parent) = destination.parent() {
        create_dirs(parent, 0o755)?;
    }
    let bytes = match &file.content {
        FileContent::Link(target) => return symlink(target, destination),
        FileContent::Bytes(bytes) => bytes,
    };

    let mut output = OutFile::create(destination).map_err(io::Error::other)?;
    io::Write::write_all(&mut output, bytes)?;
    set_owner(&output.current_path(), file.uid, file.gid)?;
    output.set_mode(file.mode).map_err(io::Error::other)?;
    output.commit().map_err(io::Error::other)
}

/// Creates a saved directory with its mode and, when run as root, its owner, unless it exists.
pub fn create_directory(directory: &HostDirectory) -> io::Result<()> {
    match directory.path.symlink_metadata() {
        Ok(_) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }

    // An interrupted run must not leave a directory that etcd's user cannot enter.
    let temporary = directory.path.with_file_name(".etcdr-directory");
    create_dirs(&temporary, 0o755)?;
    set_owner(&temporary, directory.uid, directory.gid)?;
    fs::set_permissions(&temporary, Permissions::from_mode(directory.mode))?;
    durable::rename(&temporary, &directory.path)
}

fn set_owner(path: &Path, uid: u32, gid: u32) -> io::Result<()> {
    match chown(path, Some(uid), Some(gid)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        other => other,
    }
}
