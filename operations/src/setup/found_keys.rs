//! Finds the public keys that `keygen` has written beside the key files of a command.

use std::collections::BTreeSet;
use std::path::Path;

use etcdr_repository::{FoundKeys, Identities, PublicKey};
use etcdr_schemas::config::Config;
use etcdr_schemas::{Notice, NoticeKind};

/// Reads each `signing.pub` and `drill.pub` beside the private keys in `config`. Also returns a
/// note for each such file that is unusable.
#[must_use]
pub fn find_public_keys(config: &Config) -> (FoundKeys, Vec<Notice>) {
    let mut found = FoundKeys::default();
    let mut notes = Vec::new();
    if config.repository.public_key.is_some() {
        return (found, notes);
    }

    let identities = config.restore.identities.iter().filter(|it| !Identities::is_inline_key(it));
    let files = identities.chain(&config.repository.signing_key).chain(&config.drills.signing_key);
    let directories: BTreeSet<_> = files.filter_map(|file| Path::new(file).parent()).collect();
    for directory in directories {
        let file = directory.join("signing.pub");
        if let Some(key) = read_if_present(&file, &mut notes) {
            found.signing.push((file, key));
        }
        found.drill.extend(read_if_present(&directory.join("drill.pub"), &mut notes));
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
