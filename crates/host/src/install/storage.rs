//! Carries over what the checks need to reach the storage backend: files and proxy variables.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use etcdr_repository::read_secret_file;
use etcdr_schemas::secrets::StoreVariables;
use etcdr_schemas::{ExitCode, key_text};
use etcdr_setup::Error as SetupError;
use etcdr_setup::settings::Settings;
use etcdr_setup::support::text_file::read_text;

use super::changes::{FileKind, PlannedFile, read_existing, replace_path};
use super::error::refusal;
use super::units::unit_file;
use crate::Error;

/// The variables of a shell that change how the storage backend is reached.
pub const NETWORK_VARIABLES: [&str; 10] = [
    "ALL_PROXY",
    "HTTPS_PROXY",
    "HTTP_PROXY",
    "NO_PROXY",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
    "all_proxy",
    "http_proxy",
    "https_proxy",
    "no_proxy",
];
/// The file from which the services get those variables. A proxy's URL can have a password.
pub(super) const ENVIRONMENT_PATH: &str = "/etc/etcdr/environment";
/// The variables of a credentials file that name a file to copy, and the names of the copies.
pub(super) const COPIED_FILES: [(&str, &str); 4] = [
    ("AWS_CA_BUNDLE", "aws-ca.pem"),
    ("GOOGLE_APPLICATION_CREDENTIALS", "google-credentials.json"),
    ("GOOGLE_SERVICE_ACCOUNT", "google-account.json"),
    ("GOOGLE_SERVICE_ACCOUNT_PATH", "google-account-path.json"),
];
/// The variables that state when credentials expire, or that hold a token that always does.
const TEMPORARY_VARIABLES: [&str; 6] = [
    "AWS_CREDENTIAL_EXPIRATION",
    "AWS_SESSION_EXPIRATION",
    "AWS_SESSION_TOKEN",
    "AWS_TOKEN",
    "AZURE_STORAGE_TOKEN",
    "GOOGLE_BEARER_TOKEN",
];
/// The variables for a shared access signature, whose `se` parameter is its expiry.
const SAS_VARIABLES: [&str; 2] = ["AZURE_STORAGE_SAS_KEY", "AZURE_STORAGE_SAS_TOKEN"];
const MAX_COPIED_BYTES: u64 = 1 << 20;

/// Returns the network variables of the installed services, which a later run must use too.
#[must_use]
pub fn installed_variables() -> BTreeMap<String, String> {
    let text = read_text(ENVIRONMENT_PATH.as_ref()).unwrap_or_default();
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let pairs = pairs.filter(|(name, _)| NETWORK_VARIABLES.contains(name));
    pairs.map(|(name, value)| (name.to_owned(), value.trim_matches('\'').to_owned())).collect()
}

/// Plans the files that give `variables` to the services `units`.
pub(super) fn plan_environment(
    variables: &BTreeMap<String, String>,
    units: &[&str],
) -> Vec<PlannedFile> {
    if variables.is_empty() {
        return Vec::new();
    }
    let mut text = String::new();
    for (name, value) in variables {
        text +=
            &format!("{name}='{}'\n", value.replace(char::is_control, " ").replace('\'', "%27"));
    }
    let drop_in = format!("[Service]\nEnvironmentFile={ENVIRONMENT_PATH}\n");
    let drop_ins =
        units.iter().map(|unit| unit_file(&format!("{unit}.d/environment.conf"), drop_in.clone()));
    let file = PlannedFile::new(ENVIRONMENT_PATH, FileKind::Secret, text);
    [file].into_iter().chain(drop_ins).collect()
}

/// The copy of a credentials file, and the files that its variables name.
#[derive(Default)]
pub(super) struct Credentials {
    pub(super) files: Vec<PlannedFile>,
    /// The files that are not copied, such as a token that another program renews.
    pub(super) in_place: Vec<PathBuf>,
}

impl Credentials {
    /// Like [`Self::read`], for a file that the operator has passed. Nothing renews the copy, so
    /// credentials that expire are refused.
    pub(super) fn read_new(source: &Path, destination: &Path) -> Result<Self, Error> {
        let credentials = Self::read(source, destination)?;
        for (name, value) in read_variables(source)? {
            if is_temporary(&name, value.trim()) {
                let reason = format!(
                    "the credentials in {} expire ({name}), and nothing would renew them",
                    source.display()
                );
                let next = "Pass --credentials with a key that does not expire. If this host has \
                            a role or a managed identity, leave the keys out of that file.";
                return Err(refusal(ExitCode::Usage, reason, next));
            }
        }
        Ok(credentials)
    }

    /// Plans a copy of `source` at `destination`, with copies of its keys and CAs beside it. If
    /// `destination` already equals `source`, the files that it names stay where they are.
    pub(super) fn read(source: &Path, destination: &Path) -> Result<Self, Error> {
        let mut content = read_secret(source)?;
        let is_installed = read_existing(destination)?.as_ref() == Some(&content);

        let mut credentials = Self::default();
        for (name, value) in read_variables(source)? {
            let value = value.trim();
            let copy = COPIED_FILES.iter().find(|(variable, _)| *variable == name);
            // A variable of another storage backend can name a file that this host lacks.
            if copy.is_none() && !name.ends_with("_TOKEN_FILE") || !Path::new(value).is_file() {
                continue;
            }
            let mut path = std::path::absolute(value)?;
            if let Some((_, file_name)) = copy.filter(|_| !is_installed) {
                let secret = read_secret(&path)?;
                path = destination.with_file_name(file_name);
                credentials.files.push(PlannedFile::new(&path, FileKind::Secret, secret));
            } else {
                credentials.in_place.push(path.clone());
            }
            if path != Path::new(value) {
                let text = key_text::lines(&content);
                content = replace_path(&text, value, &path.to_string_lossy()).into();
            }
        }
        credentials.files.push(PlannedFile::new(destination, FileKind::Secret, content));
        Ok(credentials)
    }
}

fn read_variables(file: &Path) -> Result<StoreVariables, Error> {
    let mut settings = Settings::default();
    settings.config.repository.credentials_file = Some(file.display().to_string());
    Ok(settings.storage_variables()?)
}

fn is_temporary(name: &str, value: &str) -> bool {
    if SAS_VARIABLES.contains(&name) {
        return value.split(['?', '&']).any(|parameter| parameter.starts_with("se="));
    }
    TEMPORARY_VARIABLES.contains(&name) && !value.is_empty()
}

/// Reads a file that is to be copied to this host, which must not hold a decryption key.
pub(super) fn read_secret(path: &Path) -> Result<Vec<u8>, Error> {
    let content = read_secret_file(path, MAX_COPIED_BYTES).map_err(|source| {
        Error::Setup(SetupError::Local { what: format!("cannot read {}", path.display()), source })
    })?;
    if String::from_utf8_lossy(&content).contains("AGE-SECRET-KEY-") {
        let reason = format!("{} contains a decryption key", path.display());
        return Err(refusal(ExitCode::Usage, reason, "Keep the decryption key off etcd hosts."));
    }
    Ok(content)
}
