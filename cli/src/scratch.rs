//! Temporary files for databases that are built or unpacked.

use std::io;
use std::path::Path;

use etcdr_operations::Error;
use etcdr_restore_engine::outfile::OutFile;

use crate::context;

/// Creates a temporary file in `directory`.
pub(crate) fn file_in(directory: &Path) -> Result<OutFile, Error> {
    let random = context::random_hex::<8>().map_err(|error| io::Error::other(error.to_string()))?;
    Ok(OutFile::create(&directory.join(format!(".etcdr-point-{random}")))?)
}

/// Creates a temporary file in the system's temporary directory.
pub(crate) fn temporary() -> Result<OutFile, Error> {
    file_in(&std::env::temp_dir())
}

/// Creates a temporary file on the disk that holds or will hold `data_dir`, so that a restore can
/// use it without copying. Without a directory, it is created in the system's temporary directory.
pub(crate) fn file_near(data_dir: Option<&Path>) -> Result<OutFile, Error> {
    let Some(data_dir) = data_dir else { return temporary() };
    let existing = data_dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));

    // The data directory may be a mount point, and must still look empty.
    if let Some(file) = OutFile::unseen(&existing.join("moment"))? {
        return Ok(file.with_write_behind()?);
    }
    let parent = if existing == data_dir { existing.parent() } else { Some(existing) };
    Ok(file_in(parent.unwrap_or(existing))?.with_write_behind()?)
}
