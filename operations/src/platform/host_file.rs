//! Writes saved files to this host.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, chown, symlink};
use std::path::Path;

use etcdr_repository::{FileContent, HostFile};
use etcdr_restore_engine::durable::create_dirs;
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
    match chown(output.current_path(), Some(file.uid), Some(file.gid)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
        other => other?,
    }
    output.set_mode(file.mode).and_then(|()| output.commit()).map_err(io::Error::other)
}
