//! Creates temporary files for databases that are rebuilt or decompressed.

use std::io;
use std::path::Path;

use etcdr_backup::Error;
use etcdr_restore_engine::outfile::OutFile;

use crate::context;

/// Creates a temporary file in `directory`.
pub(crate) fn create_file_in(directory: &Path) -> Result<OutFile, Error> {
    let suffix = context::random_hex::<8>().map_err(|error| io::Error::other(error.to_string()))?;
    Ok(OutFile::create(&directory.join(format!(".etcdr-point-{suffix}")))?.temporary()?)
}

/// Creates a temporary file in the system's temporary directory.
pub(crate) fn create_file_in_temp_dir() -> Result<OutFile, Error> {
    create_file_in(&std::env::temp_dir())
}

/// Creates an encrypted temporary file, for the database of a point in time that is only read.
pub(crate) fn create_encrypted_file() -> Result<OutFile, Error> {
    create_file_in_temp_dir().map(etcdr_backup::lookup::encrypted)
}

/// Creates a temporary file on the file system that contains or will contain `data_dir`, so that a
/// restore can use the file without copying it. If `data_dir` is `None`, uses the system's
/// temporary directory.
pub(crate) fn create_file_near_data_dir(data_dir: Option<&Path>) -> Result<OutFile, Error> {
    let Some(data_dir) = data_dir else { return create_file_in_temp_dir() };
    let existing_dir = data_dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));

    // Prefer an unnamed file, because the data directory may be a mount point and must still look
    // empty.
    if let Some(file) = OutFile::create_unnamed(&existing_dir.join("moment"))? {
        return Ok(file.temporary()?.with_write_behind()?);
    }

    let parent = if existing_dir == data_dir { existing_dir.parent() } else { Some(existing_dir) };
    Ok(create_file_in(parent.unwrap_or(existing_dir))?.with_write_behind()?)
}
