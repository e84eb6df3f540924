//! Rotates the signing key in a directory that `keygen` wrote.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, PublicKey, sign};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::key_text;

use crate::Error;

/// Replaces `signing.key` in `dir`, which may be lost or corrupt. `signing.pub` then has the new
/// key, and keeps the earlier ones for objects dated before `until`. Returns the files that were
/// written.
///
/// # Errors
/// Fails if `signing.pub` is invalid, or a file cannot be written. `signing.pub` always trusts
/// `signing.key`, so it is safe to try again.
pub fn replace_signing_key(dir: &Path, until: DateTime<Utc>) -> Result<Vec<PathBuf>, Error> {
    let (public, secret) = (dir.join("signing.pub"), dir.join("signing.key"));
    let earlier = PublicKey::read(&public)?;
    let (public_file, secret_file) = (KeyFile::read(&public)?, KeyFile::read(&secret)?);

    let pair = sign::generate()?;
    let text = format!("{}\n{}", pair.public_file.trim_end(), earlier.to_earlier_lines(until));
    public_file.replace(&text, 0o644)?;
    secret_file.replace(&pair.secret_file, 0o600)?;
    Ok(vec![secret, public])
}

/// Removes the earlier key whose base64 text is `key` from `signing.pub` in `dir`.
///
/// # Errors
/// Fails if the file has no such earlier key, or cannot be written.
pub fn drop_earlier_key(dir: &Path, key: &str) -> Result<Vec<PathBuf>, Error> {
    let public = dir.join("signing.pub");
    PublicKey::read(&public)?;
    let text = key_text::key(&std::fs::read(&public)?);
    let (dropped, kept): (Vec<_>, Vec<_>) =
        text.lines().partition(|line| line.starts_with(&format!("earlier {key} ")));
    if dropped.is_empty() {
        let reason = "it has no such earlier key. Rotate the current key before you drop it".into();
        return Err(RepositoryError::BadKey { origin: public.display().to_string(), reason }.into());
    }
    KeyFile::read(&public)?.replace(&(kept.join("\n") + "\n"), 0o644)?;
    Ok(vec![public])
}

/// A key file that is about to be replaced.
struct KeyFile<'a> {
    path: &'a Path,
    /// `None` if the file does not exist.
    contents: Option<Vec<u8>>,
}

impl<'a> KeyFile<'a> {
    fn read(path: &'a Path) -> Result<Self, Error> {
        match std::fs::read(path) {
            Ok(contents) => Ok(Self { path, contents: Some(contents) }),
            Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => {
                Ok(Self { path, contents: None })
            }
            Err(source) => {
                Err(RepositoryError::File { path: path.display().to_string(), source }.into())
            }
        }
    }

    /// Writes `text` to the file, and keeps its former contents as `NAME.previous`.
    fn replace(self, text: &str, mode: u32) -> Result<(), Error> {
        let Some(contents) = self.contents else { return write(self.path, text.as_bytes(), mode) };
        write(&self.path.with_added_extension("previous"), &contents, mode)?;
        write(&self.path.canonicalize()?, text.as_bytes(), mode)
    }
}

fn write(path: &Path, contents: &[u8], mode: u32) -> Result<(), Error> {
    let mut file = OutFile::in_place_of(path)?;
    file.write_all(contents)?;
    file.set_mode(mode)?;
    file.commit()?;
    Ok(())
}
