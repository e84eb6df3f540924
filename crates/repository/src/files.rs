//! Reads small local files, such as keys and certificates, with a size limit.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use chrono::{DateTime, Utc};
use etcdr_schemas::file_watch::{self, Access};
use etcdr_schemas::key_text;

use crate::error::{Error, Result};

/// The contents of each pipe that has been read, by path.
static PIPE_CONTENTS: Mutex<BTreeMap<PathBuf, Vec<u8>>> = Mutex::new(BTreeMap::new());

/// Reads the first `limit` bytes of a file that holds a key or another secret.
///
/// A regular file is read on every call, so that a rotated key takes effect. A pipe, such as
/// `<(command)` or `/dev/stdin`, can be read only once, so later calls return the same bytes.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn read_secret_file(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    file_watch::access(Access::Read, path, move |path| read_file_or_pipe(path, limit))
}

fn read_file_or_pipe(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let read = || {
        let mut bytes = Vec::new();
        File::open(path)?.take(limit).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    if path.metadata()?.is_file() {
        return read();
    }

    // The lock is held while reading, so that two readers cannot each get a part.
    let mut pipes = PIPE_CONTENTS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(bytes) = pipes.get(path) {
        return Ok(bytes.clone());
    }
    let bytes = read()?;
    pipes.insert(path.to_owned(), bytes.clone());
    Ok(bytes)
}

/// Reads a key or certificate file of at most `limit` bytes, and cleans it with [`key_text::key`].
pub(crate) fn read_bounded_file(path: &Path, limit: u64) -> Result<Vec<u8>> {
    let file_error = |source| Error::File { path: path.display().to_string(), source };
    let bytes = read_secret_file(path, limit.saturating_add(1)).map_err(file_error)?;
    if bytes.len() as u64 > limit {
        return Err(file_error(io::Error::other(format!("the file is larger than {limit} bytes"))));
    }
    Ok(key_text::key(&bytes).into_bytes())
}

/// Reads a file like [`read_bounded_file`], and rejects invalid text outside `#` comments.
pub(crate) fn read_bounded_text_file(path: &Path, limit: u64) -> Result<String> {
    let is_valid =
        |line: &str| line.starts_with('#') || !line.contains(char::REPLACEMENT_CHARACTER);
    let text = String::from_utf8(read_bounded_file(path, limit)?).ok();
    text.filter(|text| text.lines().all(is_valid)).ok_or_else(|| Error::BadKey {
        origin: path.display().to_string(),
        reason: "the file is not UTF-8 text".to_owned(),
    })
}

/// Returns a file's modification time. chrono's own conversion is avoided, because it panics on
/// out-of-range times.
pub(crate) fn modification_time(metadata: &std::fs::Metadata) -> DateTime<Utc> {
    let nanoseconds = metadata.mtime_nsec().try_into().unwrap_or(0);
    DateTime::from_timestamp(metadata.mtime(), nanoseconds).unwrap_or_default()
}
