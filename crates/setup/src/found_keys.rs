//! Finds the public keys that `keygen` has written beside the key files of a command.

use std::collections::BTreeSet;
use std::path::Path;

use etcdr_repository::{FoundKeys, PublicKey};
use etcdr_schemas::config::Config;
use etcdr_schemas::secrets::IdentitySource;
use etcdr_schemas::{Notice, NoticeKind};

/// Reads each `signing.pub` and `drill.pub` beside the key files in `config`, unless such a key is
/// configured. Also returns a note for each of those files that is unusable.
#[must_use]
pub fn find_public_keys(config: &Config) -> (FoundKeys, Vec<Notice>) {
    let Config { repository, drills, restore, .. } = config;
    let mut found = FoundKeys::default();
    let mut notes = Vec::new();

    let identities = restore.identities.iter().filter_map(IdentitySource::path);
    let others = [&repository.signing_key, &repository.public_key, &drills.signing_key];
    let files = identities.chain(others.into_iter().flatten().map(String::as_str));
    let directories: BTreeSet<_> = files.filter_map(|file| Path::new(file).parent()).collect();
    for directory in directories {
        let file = directory.join("signing.pub");
        if repository.public_key.is_none()
            && let Some(key) = read_if_present(&file, &mut notes)
        {
            found.signing.push((file, key));
        }
        if drills.public_keys.is_empty() {
            found.drill.extend(read_if_present(&directory.join("drill.pub"), &mut notes));
        }
    }
    (found, notes)
}

fn read_if_present(file: &Path, notes: &mut Vec<Notice>) -> Option<PublicKey> {
    if !file.is_file() {
        return None;
    }
    match PublicKey::read(file) {
        Ok(key) => Some(key),
        Err(error) => {
            let text = format!("signatures are not checked with this key: {error}");
            notes.push(NoticeKind::KeysPublicKeyUnusable.with(text));
            None
        }
    }
}
