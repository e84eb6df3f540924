//! Reads small configuration files.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// Reads a regular file. Any other file, such as the `/dev/null` of a masked unit, is empty.
pub fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    if fs::metadata(path)?.is_file() {
        File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    }
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other("the file is larger than 1 MiB"));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
