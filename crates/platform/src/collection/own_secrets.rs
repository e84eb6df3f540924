//! Recognizes etcdr's private keys and storage credentials in a file that nobody has listed.
//!
//! With those in a backup, the decryption key would also let its holder forge or delete backups.

use std::fmt;
use std::path::{Path, PathBuf};

use etcdr_setup::settings::Settings;
use etcdr_setup::support::text_file::read_text;
use serde_json::Value;

use crate::process::is_same_file;
use crate::systemd::units::parse_environment_file;

/// The settings, in any section, that name files with a secret.
const SECRET_SETTINGS: [&str; 6] = [
    "credentials_file",
    "heartbeat_url_file",
    "identities",
    "operator_key",
    "signing_key",
    "url_file",
];
/// The starts of age identities, and of minisign secret keys without and with a passphrase.
const KEY_PREFIXES: [&str; 4] = ["AGE-SECRET-KEY-", "AGE-PLUGIN-", "RWQAAEIy", "RWRTY0Iy"];
/// The endings of the storage variables whose value is a secret. Others may name a file with one.
const SECRET_VARIABLE_ENDINGS: [&str; 3] = ["_KEY", "_SECRET", "_TOKEN"];
/// The only storage variable that names a public file.
const CA_VARIABLE: &str = "AWS_CA_BUNDLE";
/// A shorter value would match unrelated text.
const MIN_SECRET_BYTES: usize = 8;

/// The places in which the settings keep secrets.
#[derive(Clone, Default)]
pub(super) struct SecretSources {
    files: Vec<PathBuf>,
    variables: Vec<(String, String)>,
}

/// The secrets themselves.
pub(super) struct OwnSecrets {
    files: Vec<PathBuf>,
    values: Vec<String>,
}

impl SecretSources {
    pub(super) fn of(settings: &Settings) -> Self {
        let mut files = Vec::new();
        let document = serde_json::to_value(&settings.config).unwrap_or_default();
        find_secret_files(&document, false, &mut files);
        Self { files, variables: settings.variables.clone().into_iter().collect() }
    }

    /// Reads the credentials. This function blocks.
    pub(super) fn read(&self) -> OwnSecrets {
        let mut variables = self.variables.clone();
        for path in &self.files {
            // This process cannot use credentials that it cannot read, so they are not its own.
            let Ok(text) = read_text(path) else { continue };
            variables.extend(parse_environment_file(&text.replace("export ", "")));
        }

        let mut secrets = OwnSecrets { files: self.files.clone(), values: Vec::new() };
        for (name, value) in variables {
            let name = name.to_uppercase();
            let is_secret = SECRET_VARIABLE_ENDINGS.iter().any(|ending| name.ends_with(ending));
            if is_secret && value.len() >= MIN_SECRET_BYTES {
                secrets.values.push(value);
            } else if value.starts_with('/') && name != CA_VARIABLE {
                secrets.files.push(value.into());
            }
        }
        secrets
    }
}

impl fmt::Debug for SecretSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretSources").finish_non_exhaustive()
    }
}

impl OwnSecrets {
    pub(super) fn are_in(&self, path: &Path, content: &[u8]) -> bool {
        let text = String::from_utf8_lossy(content);
        let mut secrets = self.values.iter().map(String::as_str).chain(KEY_PREFIXES);
        secrets.any(|secret| text.contains(secret))
            || self.files.iter().any(|file| is_same_file(file, path))
    }
}

fn find_secret_files(value: &Value, is_secret: bool, found: &mut Vec<PathBuf>) {
    match value {
        Value::Object(map) => {
            for (name, value) in map {
                find_secret_files(value, SECRET_SETTINGS.contains(&name.as_str()), found);
            }
        }
        Value::Array(items) => {
            for item in items {
                find_secret_files(item, is_secret, found);
            }
        }
        Value::String(path) if is_secret => found.push(path.into()),
        _ => {}
    }
}
