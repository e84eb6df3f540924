//! Remembers the secrets with which this host has encrypted checksums.
//!
//! The signing key opens only what was written with it. After that key is replaced, these secrets
//! let an agent continue its timeline, and a save compare its snapshot with the previous one.

use etcdr_repository::RememberedSecret;

use super::state::{self, StateFolder};

const FILE_NAME: &str = "checksum-secrets.json";

/// The maximum number of secrets in that file. A repository gets another one only if a host
/// without local state has a new signing key.
const MAX_REMEMBERED_SECRETS: usize = 16;

/// Returns the secrets in a state directory, newest first. Without them, less can be compared.
pub(super) fn read(folder: &StateFolder) -> Vec<RememberedSecret> {
    match state::read_json(&folder.path_of(FILE_NAME)) {
        Ok(secrets) => secrets.unwrap_or_default(),
        Err(error) => {
            tracing::debug!(%error, "cannot read the secrets of checksums in the local state");
            Vec::new()
        }
    }
}

/// Adds a secret to a state directory, unless it is there.
pub(super) fn remember(folder: &StateFolder, secret: RememberedSecret) {
    let mut secrets = read(folder);
    if secrets.contains(&secret) {
        return;
    }
    secrets.insert(0, secret);
    secrets.truncate(MAX_REMEMBERED_SECRETS);
    // The agent's status reports a directory that cannot be written.
    if let Err(error) = state::write_json(&folder.path_of(FILE_NAME), &secrets) {
        tracing::debug!(%error, "cannot write the secrets of checksums to the local state");
    }
}
