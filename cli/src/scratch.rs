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
