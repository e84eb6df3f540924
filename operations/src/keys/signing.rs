//! Rotates the signing key in a directory that `keygen` wrote.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, PublicKey, SigningKey, sign};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::key_text;

use crate::Error;

/// Replaces `signing.key` in `dir`. `signing.pub` then has the new key, and keeps the earlier ones
/// for objects dated before `until`. Returns the files that were written.
///
/// # Errors
/// Fails if the current keys are invalid, or a file cannot be written. `signing.pub` always trusts
/// `signing.key`, so it is safe to try again.
pub fn replace_signing_key(dir: &Path, until: DateTime<Utc>) -> Result<Vec<PathBuf>, Error> {
    let (public, secret) = (dir.join("signing.pub"), dir.join("signing.key"));
    let earlier = PublicKey::read(&public)?;
    SigningKey::read(&secret)?;

    let pair = sign::generate()?;
    let text = format!("{}\n{}", pair.public_file.trim_end(), earlier.to_earlier_lines(until));
    replace(&public, &text, 0o644)?;
    replace(&secret, &pair.secret_file, 0o600)?;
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
    replace(&public, &(kept.join("\n") + "\n"), 0o644)?;
    Ok(vec![public])
}

/// Replaces a file, and keeps its contents as `NAME.previous`.
fn replace(path: &Path, text: &str, mode: u32) -> Result<(), Error> {
    let previous = (path.with_added_extension("previous"), std::fs::read(path)?);
    for (path, content) in [previous, (path.canonicalize()?, text.into())] {
        let mut file = OutFile::in_place_of(&path)?;
        file.write_all(&content)?;
        file.set_mode(mode)?;
        file.commit()?;
    }
    Ok(())
}
