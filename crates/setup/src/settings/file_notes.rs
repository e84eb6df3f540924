//! Points out the parts of valid files that have no effect, although they seem to.

use std::collections::BTreeSet;
use std::path::Path;

use etcdr_repository::PublicKey;
use etcdr_schemas::file_watch::{self, Access};
use etcdr_schemas::{Notice, NoticeKind};
use serde_json::Value;

use super::{Settings, read_credentials};

impl Settings {
    /// Returns the notes on the credentials files, the public key files and the configuration
    /// `document`, which may be `null`. An unusable file is left for its reader to report.
    #[must_use]
    pub fn file_notices(&self, document: &Value) -> Vec<Notice> {
        let repository = &self.config.repository;
        let secondaries = self.config.repositories.iter().flat_map(|it| &it.credentials_file);
        let credentials: BTreeSet<_> = secondaries.chain(&repository.credentials_file).collect();
        let public_keys: BTreeSet<_> = (repository.trust.iter().map(|it| &it.public_key))
            .chain(&repository.public_key)
            .chain(&repository.operator_key)
            .chain(&self.config.drills.public_keys)
            .collect();
        // A pipe would block a command that does not need it.
        let is_file = |file: &&String| {
            let metadata = file_watch::access(Access::Read, file.as_ref(), Path::metadata);
            metadata.is_ok_and(|it| it.is_file())
        };

        let mut notes = empty_until_notes(document);
        for file in credentials.into_iter().filter(is_file) {
            notes.extend(empty_credentials_note(file));
        }
        for file in public_keys.into_iter().filter(is_file) {
            notes.extend(ignored_key_notes(file.as_ref()));
        }
        notes
    }
}

/// Returns a note for each public key in `file` that is ignored, because only the last counts.
pub fn ignored_key_notes(file: &Path) -> Vec<Notice> {
    let to_note = |key: String| {
        NoticeKind::KeysPublicKeyIgnored.with(format!(
            "only the last key in {} counts. To trust {key} too, replace its line with `earlier \
             {key} until YYYY-MM-DD`, with the day after its last use",
            file.display()
        ))
    };
    PublicKey::read_ignored(file).unwrap_or_default().into_iter().map(to_note).collect()
}

fn empty_credentials_note(file: &str) -> Option<Notice> {
    let is_empty = read_credentials(file).ok()?.values().all(|value| value.trim().is_empty());
    is_empty.then(|| {
        NoticeKind::ConfigEmpty.with(format!(
            "the credentials file {file} has no values, so etcdr looks for credentials elsewhere, \
             such as this host's cloud identity"
        ))
    })
}

fn empty_until_notes(document: &Value) -> Vec<Notice> {
    let keys = document.pointer("/repository/trust").and_then(Value::as_array);
    let keys = keys.into_iter().flatten().enumerate();
    let to_note = |(index, _)| {
        NoticeKind::ConfigEmpty.with(format!(
            "repository.trust[{index}].until is empty, so that key is trusted for new backups too. \
             Set the time of its retirement, or remove the line"
        ))
    };
    keys.filter(|(_, key)| key.get("until").is_some_and(Value::is_null)).map(to_note).collect()
}
