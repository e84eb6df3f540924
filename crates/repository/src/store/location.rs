//! Parses repository URLs, and defines and validates the options for connecting to a backend.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use etcdr_schemas::secrets::{self, StoreVariables};
use url::Url;

use super::retry::{DEFAULT_RETRY_DURATION, StoreWatch};
use crate::error::{Error, Result};
use crate::store::remembered::ReadMemoryHandle;

/// The location of a repository. Its `Display` output never contains credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location(StoreKind);

/// The type of a storage backend, with its path or bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StoreKind {
    /// A local directory.
    File(PathBuf),
    /// An in-memory backend, whose contents are lost when it is dropped.
    Memory,
    /// Amazon S3 or an S3-compatible service.
    S3(BucketPath),
    /// Google Cloud Storage.
    Gcs(BucketPath),
    /// Azure Blob Storage.
    Azure(BucketPath),
}

/// The name of a bucket or Azure container, and a key prefix within it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BucketPath {
    pub(crate) name: String,
    pub(crate) prefix: String,
}

impl Location {
    /// Returns the location of a local directory.
    #[must_use]
    pub fn directory(path: impl Into<PathBuf>) -> Self {
        Self(StoreKind::File(path.into()))
    }

    /// Returns the location of an in-memory repository.
    #[must_use]
    pub const fn memory() -> Self {
        Self(StoreKind::Memory)
    }

    /// Makes a relative directory path absolute. Other locations are returned unchanged.
    #[must_use]
    pub fn absolute(self) -> Self {
        let StoreKind::File(path) = &self.0 else { return self };
        std::path::absolute(path).map_or(self, Self::directory)
    }

    /// Returns a text that is the same for different spellings of this location, and differs
    /// between servers. `variables` are those of [`StoreOptions`].
    ///
    /// The location is not accessed, so symbolic links are not resolved. Local state is stored
    /// under a hash of the text, which therefore must not change.
    #[must_use]
    pub fn canonical_name(&self, variables: &BTreeMap<String, String>) -> String {
        let value = |name: &str| variables.get(name).and_then(|value| trim_value(value));
        // The names are in the order of their precedence.
        let endpoint = |label: &str, names: &[&str]| {
            let text = names.iter().copied().find_map(value)?;
            let url = Url::parse(text).map_or_else(|_| text.to_owned(), String::from);
            Some(format!("\n{label}={}", url.trim_end_matches('/')))
        };

        let server = match &self.0 {
            StoreKind::File(path) => return Self::directory(absolute_path(path)).to_string(),
            StoreKind::Memory => None,
            StoreKind::S3(_) => {
                let names = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
                endpoint("AWS_ENDPOINT_URL", &names)
            }
            StoreKind::Gcs(_) => {
                // Earlier versions used the bare URL for every endpoint, so no location gets it.
                let default = || "\nGOOGLE_BASE_URL=https://storage.googleapis.com".to_owned();
                Some(endpoint("GOOGLE_BASE_URL", &["GOOGLE_BASE_URL"]).unwrap_or_else(default))
            }
            StoreKind::Azure(_) => {
                let account = value("AZURE_STORAGE_ACCOUNT_NAME").map(str::to_ascii_lowercase);
                endpoint("AZURE_STORAGE_ENDPOINT", &["AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"])
                    .or(account.map(|name| format!("\nAZURE_STORAGE_ACCOUNT_NAME={name}")))
            }
        };
        format!("{self}{}", server.unwrap_or_default())
    }

    pub(crate) const fn kind(&self) -> &StoreKind {
        &self.0
    }

    /// Returns the parent directory or prefix, or `None` for a bucket's root or an in-memory
    /// location.
    ///
    /// The parent of a directory is `<path>/..`, which the operating system resolves after
    /// following symbolic links.
    #[must_use]
    pub fn parent(&self) -> Option<Self> {
        let parent_of = |bucket: &BucketPath| {
            let prefix = bucket.prefix.rsplit_once('/').map_or("", |(parent, _)| parent);
            let parent = BucketPath { name: bucket.name.clone(), prefix: prefix.to_owned() };
            (!bucket.prefix.is_empty()).then_some(parent)
        };

        Some(Self(match &self.0 {
            StoreKind::File(path) => StoreKind::File(path.join("..")),
            StoreKind::Memory => return None,
            StoreKind::S3(bucket) => StoreKind::S3(parent_of(bucket)?),
            StoreKind::Gcs(bucket) => StoreKind::Gcs(parent_of(bucket)?),
            StoreKind::Azure(bucket) => StoreKind::Azure(parent_of(bucket)?),
        }))
    }

    /// Returns `true` for a directory or an in-memory location. Their requests need no network
    /// round trip, so reading ahead would only waste memory.
    #[must_use]
    pub const fn is_local(&self) -> bool {
        match self.0 {
            StoreKind::File(_) | StoreKind::Memory => true,
            StoreKind::S3(_) | StoreKind::Gcs(_) | StoreKind::Azure(_) => false,
        }
    }

    /// Returns the path of a location that is a local directory.
    #[must_use]
    pub fn directory_path(&self) -> Option<&Path> {
        if let StoreKind::File(path) = &self.0 { Some(path) } else { None }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut write_url = |scheme: &str, bucket: &BucketPath| {
            let slash = if bucket.prefix.is_empty() { "" } else { "/" };
            write!(f, "{scheme}://{}{slash}{}", bucket.name, bucket.prefix)
        };
        match &self.0 {
            StoreKind::S3(bucket) => write_url("s3", bucket),
            StoreKind::Gcs(bucket) => write_url("gs", bucket),
            StoreKind::Azure(bucket) => write_url("az", bucket),
            StoreKind::Memory => f.write_str("memory:"),
            StoreKind::File(path) => match Url::from_file_path(path) {
                Ok(url) => f.write_str(url.as_str()),
                Err(()) => write!(f, "file:{}", path.display()),
            },
        }
    }
}

impl FromStr for Location {
    type Err = Error;

    /// Parses `file:///path`, `file:relative/path`, a bare path that starts with `/`, `./` or
    /// `../`, `s3://bucket/prefix`, `gs://bucket/prefix`, `az://container/prefix` or `memory:`.
    fn from_str(text: &str) -> Result<Self> {
        if text.starts_with('/') || text.starts_with("./") || text.starts_with("../") {
            return directory_location(text, text.into());
        }

        match text.split_once(':') {
            Some(("file", rest)) => parse_file_url(text, rest),
            Some(("memory", "" | "/" | "///")) => Ok(Self::memory()),
            Some(("s3" | "s3a", _)) => Ok(Self(StoreKind::S3(parse_bucket_url(text)?))),
            Some(("gs", _)) => Ok(Self(StoreKind::Gcs(parse_bucket_url(text)?))),
            Some(("az" | "azure", _)) => Ok(Self(StoreKind::Azure(parse_bucket_url(text)?))),
            Some((scheme, _)) => {
                Err(invalid_location_error(text, format!("unsupported scheme {scheme:?}")))
            }
            None => Err(invalid_location_error(text, "the URL has no scheme")),
        }
    }
}

/// Makes `path` absolute, and resolves its leading `..` components. A later `..` stays, because it
/// may follow a symbolic link, whereas the path of the working directory contains none.
fn absolute_path(path: &Path) -> PathBuf {
    let Ok(mut base) = std::path::absolute(".") else { return path.to_owned() };
    let mut parts = path.components().filter(|part| *part != Component::CurDir).peekable();
    while parts.next_if_eq(&Component::ParentDir).is_some() {
        base.pop();
    }
    base.extend(parts);
    base
}

/// Parses a `file:` URL, where `rest` is the text after the scheme. Unlike `Url`, this accepts
/// paths that are relative to the working directory.
fn parse_file_url(text: &str, rest: &str) -> Result<Location> {
    let path = if rest.starts_with("//") {
        let url =
            Url::parse(text).map_err(|error| invalid_location_error(text, error.to_string()))?;
        if url.query().is_some() || url.fragment().is_some() {
            return Err(invalid_location_error(
                text,
                "in a file URL, ? must be encoded as %3F and # as %23",
            ));
        }
        url.to_file_path().map_err(|()| {
            invalid_location_error(text, "a file URL needs three slashes, as in file:///path")
        })?
    } else {
        PathBuf::from(rest)
    };
    directory_location(text, path)
}

/// Returns the location for `path`. Rejects an empty path and every spelling of the root directory.
fn directory_location(text: &str, path: PathBuf) -> Result<Location> {
    let has_name = path.components().any(|part| matches!(part, Component::Normal(_)));
    if path.as_os_str().is_empty() || (path.has_root() && !has_name) {
        return Err(invalid_location_error(text, "the path must be a directory other than /"));
    }
    Ok(Location::directory(path))
}

fn parse_bucket_url(text: &str) -> Result<BucketPath> {
    let url = Url::parse(text).map_err(|error| invalid_location_error(text, error.to_string()))?;
    if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
        return Err(invalid_location_error(
            text,
            "credentials and options must be set in the environment, not in the URL",
        ));
    }

    let name = url.host_str().unwrap_or_default().to_owned();
    if name.is_empty() {
        return Err(invalid_location_error(text, "the bucket name is missing"));
    }

    let prefix = url.path().trim_matches('/');
    let is_allowed =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '/' | '.' | '_' | '-' | '=');
    let segments = || prefix.split('/');
    let is_invalid_segment = |part: &str| part == "." || part == ".." || part.is_empty();
    if !prefix.is_empty() && (!prefix.chars().all(is_allowed) || segments().any(is_invalid_segment))
    {
        return Err(invalid_location_error(
            text,
            "the prefix must consist of names separated by single slashes, and each name may \
             contain only letters, digits, '.', '_', '-' and '='",
        ));
    }
    Ok(BucketPath { name, prefix: prefix.to_owned() })
}

/// Returns an [`Error::BadLocation`] without the URL's user info and query, which may contain
/// secrets.
fn invalid_location_error(text: &str, reason: impl Into<String>) -> Error {
    let redacted = match text.split_once('@') {
        Some((_, host)) if text.contains("://") => format!("…@{host}"),
        _ => text.to_owned(),
    };
    let redacted = redacted.split('?').next().unwrap_or_default().chars().take(200).collect();
    Error::BadLocation { text: redacted, reason: reason.into() }
}

/// Options for connecting to a storage backend. The caller collects the environment variables.
#[derive(Clone)]
pub struct StoreOptions {
    /// The `AWS_*`, `AZURE_*` and `GOOGLE_*` variables. Other names are ignored.
    pub variables: StoreVariables,
    /// A PEM file with private CA certificates, which are trusted in addition to the system's.
    pub ca_bundle: Option<PathBuf>,
    /// The timeout for establishing a connection.
    pub connect_timeout: Duration,
    /// The timeout for one whole request, including its body.
    pub request_timeout: Duration,
    /// The timeout for receiving the response headers of a small request.
    pub answer_timeout: Duration,
    /// The time for which a request is retried after transient failures.
    pub retry_for: Duration,
    /// Disables retries if 0. With any other value, `retry_for` limits the retries.
    pub retries: usize,
    /// The maximum delay before the first retry. The maximum doubles with each retry.
    pub retry_pause: Duration,
    /// Whether a newly created local repository is readable by its group.
    pub group_readable: bool,
    /// The listener that is notified when requests are slow or being retried.
    pub watch: StoreWatch,
    /// A counter of invalid object keys. If set, listings skip and count such keys instead of
    /// failing.
    pub skipped_keys: Option<Arc<AtomicU64>>,
    /// The memory that answers repeated requests.
    pub read_memory: ReadMemoryHandle,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            variables: StoreVariables::default(),
            ca_bundle: None,
            connect_timeout: Duration::from_secs(10),
            request_timeout: Duration::from_secs(120),
            answer_timeout: Duration::from_secs(30),
            retry_for: DEFAULT_RETRY_DURATION,
            retries: 5,
            retry_pause: Duration::from_millis(200),
            group_readable: false,
            watch: StoreWatch::default(),
            skipped_keys: None,
            read_memory: ReadMemoryHandle::default(),
        }
    }
}

impl StoreOptions {
    /// Returns the default options with the non-empty storage variables from an environment.
    pub fn from_variables(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        let is_storage_variable = |name: &str| {
            ["AWS_", "AZURE_", "GOOGLE_"].iter().any(|prefix| name.starts_with(prefix))
        };
        let variables: StoreVariables = variables
            .into_iter()
            .filter(|(name, value)| is_storage_variable(name) && trim_value(value).is_some())
            .collect();

        let ca_bundle = variables.get("AWS_CA_BUNDLE").and_then(|value| trim_value(value));
        let ca_bundle = ca_bundle.map(PathBuf::from);
        Self { variables, ca_bundle, ..Self::default() }
    }
}

impl fmt::Debug for StoreOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreOptions")
            .field("variables", &self.variables)
            .field("ca_bundle", &self.ca_bundle)
            .finish_non_exhaustive()
    }
}

// Validation of storage variables. Values are trimmed before a library receives them. A value that
// would cause a confusing failure is rejected with an error that names the variable.
//
// Secrets often come from a file with a trailing newline. The HTTP library panics, instead of
// returning an error, if such a value is used in a header.

/// The required format of a storage variable's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VariableFormat {
    /// Printable ASCII without whitespace, as required in headers and signatures.
    AsciiToken,
    /// The `http://` or `https://` URL of a service.
    Url,
    /// The part of a URL after the host, starting with `/`.
    UrlPath,
    /// A single label of a host name, such as `us-east-1` or `auto`.
    DnsLabel,
    /// A file path, which may contain non-ASCII characters.
    FilePath,
    /// `true` or `false`.
    Boolean,
    /// Any text whose only control characters are line breaks and tabs.
    Text,
}

/// The formats of known variables. Other variables are matched against
/// [`VARIABLE_FORMATS_BY_SUFFIX`].
const VARIABLE_FORMATS_BY_NAME: &[(&str, VariableFormat)] = &[
    ("AWS_ACCESS_KEY_ID", VariableFormat::AsciiToken),
    ("AWS_SECRET_ACCESS_KEY", VariableFormat::AsciiToken),
    ("AWS_SESSION_TOKEN", VariableFormat::AsciiToken),
    ("AWS_TOKEN", VariableFormat::AsciiToken),
    ("AWS_REGION", VariableFormat::DnsLabel),
    ("AWS_DEFAULT_REGION", VariableFormat::DnsLabel),
    ("AWS_ENDPOINT", VariableFormat::Url),
    ("AWS_ENDPOINT_URL", VariableFormat::Url),
    ("AWS_ENDPOINT_URL_S3", VariableFormat::Url),
    ("AWS_ENDPOINT_URL_STS", VariableFormat::Url),
    ("AWS_METADATA_ENDPOINT", VariableFormat::Url),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", VariableFormat::UrlPath),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", VariableFormat::Url),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", VariableFormat::FilePath),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", VariableFormat::FilePath),
    ("AWS_CA_BUNDLE", VariableFormat::FilePath),
    ("AWS_ROLE_ARN", VariableFormat::AsciiToken),
    ("AWS_ROLE_SESSION_NAME", VariableFormat::AsciiToken),
    ("AWS_CHECKSUM_ALGORITHM", VariableFormat::AsciiToken),
    ("AWS_SERVER_SIDE_ENCRYPTION", VariableFormat::AsciiToken),
    ("AWS_SSE_KMS_KEY_ID", VariableFormat::AsciiToken),
    ("AWS_SSE_CUSTOMER_KEY_BASE64", VariableFormat::AsciiToken),
    ("AWS_SSE_BUCKET_KEY_ENABLED", VariableFormat::Boolean),
    ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", VariableFormat::Boolean),
    ("AWS_S3_EXPRESS", VariableFormat::Boolean),
    ("AWS_IMDSV1_FALLBACK", VariableFormat::Boolean),
    ("AWS_EC2_METADATA_DISABLED", VariableFormat::Boolean),
    ("AWS_UNSIGNED_PAYLOAD", VariableFormat::Boolean),
    ("AWS_SKIP_SIGNATURE", VariableFormat::Boolean),
    ("AWS_DISABLE_TAGGING", VariableFormat::Boolean),
    ("AWS_DISABLE_BULK_DELETE", VariableFormat::Boolean),
    ("AWS_REQUEST_PAYER", VariableFormat::Boolean),
    ("GOOGLE_APPLICATION_CREDENTIALS", VariableFormat::FilePath),
    ("GOOGLE_SERVICE_ACCOUNT", VariableFormat::FilePath),
    ("GOOGLE_SERVICE_ACCOUNT_PATH", VariableFormat::FilePath),
    ("GOOGLE_SERVICE_ACCOUNT_KEY", VariableFormat::Text),
    ("GOOGLE_BASE_URL", VariableFormat::Url),
    ("GOOGLE_SKIP_SIGNATURE", VariableFormat::Boolean),
    ("GOOGLE_DISABLE_BULK_DELETE", VariableFormat::Boolean),
    ("AZURE_STORAGE_ACCOUNT_NAME", VariableFormat::DnsLabel),
    ("AZURE_STORAGE_ACCOUNT_KEY", VariableFormat::AsciiToken),
    ("AZURE_STORAGE_SAS_KEY", VariableFormat::AsciiToken),
    ("AZURE_STORAGE_SAS_TOKEN", VariableFormat::AsciiToken),
    ("AZURE_STORAGE_TOKEN", VariableFormat::AsciiToken),
    ("AZURE_STORAGE_ENDPOINT", VariableFormat::Url),
    ("AZURE_ENDPOINT", VariableFormat::Url),
    ("AZURE_AUTHORITY_HOST", VariableFormat::Url),
    ("AZURE_MSI_ENDPOINT", VariableFormat::Url),
    ("AZURE_FEDERATED_TOKEN_FILE", VariableFormat::FilePath),
    ("AZURE_USE_AZURE_CLI", VariableFormat::Boolean),
    ("AZURE_SKIP_SIGNATURE", VariableFormat::Boolean),
    ("AZURE_STORAGE_USE_EMULATOR", VariableFormat::Boolean),
    ("AZURE_USE_FABRIC_ENDPOINT", VariableFormat::Boolean),
];

/// The formats implied by name suffixes, which cover related variables and future additions.
const VARIABLE_FORMATS_BY_SUFFIX: &[(&str, VariableFormat)] = &[
    ("_KEY", VariableFormat::AsciiToken),
    ("_KEY_ID", VariableFormat::AsciiToken),
    ("_TOKEN", VariableFormat::AsciiToken),
    ("_SECRET", VariableFormat::AsciiToken),
    ("_ID", VariableFormat::AsciiToken),
    ("_ENDPOINT", VariableFormat::Url),
    ("_FILE", VariableFormat::FilePath),
    ("_PATH", VariableFormat::FilePath),
];

/// Pairs of credential variables in which the first is useless without the second. The libraries
/// ignore such incomplete credentials and query the instance metadata service instead.
const CREDENTIAL_VARIABLE_PAIRS: &[(&str, &str)] = &[
    ("AWS_SESSION_TOKEN", "AWS_ACCESS_KEY_ID"),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "AWS_CONTAINER_CREDENTIALS_FULL_URI"),
    ("AZURE_CLIENT_SECRET", "AZURE_CLIENT_ID"),
    ("AZURE_CLIENT_SECRET", "AZURE_TENANT_ID"),
    ("AZURE_FEDERATED_TOKEN_FILE", "AZURE_CLIENT_ID"),
    ("AZURE_FEDERATED_TOKEN_FILE", "AZURE_TENANT_ID"),
];

/// Returns the reason not to query the instance metadata service, or `None` if it may be queried.
///
/// The service is skipped if it is disabled, or if incomplete credentials are set. `prefix` selects
/// the backend's variables, for example `AWS_`.
pub(crate) fn imds_skip_reason(
    variables: &BTreeMap<String, String>,
    prefix: &str,
) -> Option<String> {
    const DISABLE_IMDS_VARIABLE: &str = "AWS_EC2_METADATA_DISABLED";
    let is_disabled = DISABLE_IMDS_VARIABLE.starts_with(prefix)
        && variables.get(DISABLE_IMDS_VARIABLE).is_some_and(|value| is_true(value));
    if is_disabled {
        return Some(format!("{DISABLE_IMDS_VARIABLE} disables the instance metadata service"));
    }

    let is_incomplete = |(present, required): &&(&str, &str)| {
        present.starts_with(prefix)
            && variables.contains_key(*present)
            && !variables.contains_key(*required)
    };
    CREDENTIAL_VARIABLE_PAIRS
        .iter()
        .find(is_incomplete)
        .map(|(present, required)| format!("{present} is set, but {required} is not"))
}

/// Returns `true` if `value` is one of the accepted spellings of true.
pub(super) fn is_true(value: &str) -> bool {
    matches!(value.to_ascii_lowercase().as_str(), "1" | "true" | "on" | "yes" | "y")
}

/// Returns `true` for characters that are trimmed from a value: whitespace, control characters and
/// the byte order mark that some editors insert.
fn is_trimmable_char(c: char) -> bool {
    c.is_whitespace() || c.is_control() || c == '\u{feff}'
}

/// Trims `value`. Returns `None` if nothing remains, because an empty variable counts as unset.
fn trim_value(value: &str) -> Option<&str> {
    Some(value.trim_matches(is_trimmable_char)).filter(|value| !value.is_empty())
}

/// Trims and validates `variables`, and registers the secrets among them for redaction.
///
/// # Errors
/// Returns [`Error::BadVariable`] for the first invalid variable. The error omits the value.
pub(crate) fn validate_store_variables(
    variables: &BTreeMap<String, String>,
) -> Result<StoreVariables> {
    let mut validated = StoreVariables::default();
    for (name, value) in variables {
        let Some(value) = trim_value(value) else { continue };
        if let Some(reason) = invalid_value_reason(expected_variable_format(name), value) {
            return Err(Error::BadVariable { name: name.clone(), reason });
        }
        if is_secret_variable(name) {
            secrets::remember(value);
        }
        validated.insert(name.clone(), value.to_owned());
    }
    Ok(validated)
}

/// Returns `true` if the variable `name` holds a secret itself, as opposed to a path or an ID.
fn is_secret_variable(name: &str) -> bool {
    let markers = ["SECRET", "TOKEN", "_KEY", "SAS"];
    let has_marker = markers.iter().any(|marker| name.contains(marker));
    has_marker && !["_ID", "_FILE", "_PATH", "_ENABLED"].iter().any(|suffix| name.ends_with(suffix))
}

fn expected_variable_format(name: &str) -> VariableFormat {
    let name = name.to_ascii_uppercase();
    let by_name = VARIABLE_FORMATS_BY_NAME.iter().find(|(known_name, _)| *known_name == name);
    let by_suffix = || VARIABLE_FORMATS_BY_SUFFIX.iter().find(|(suffix, _)| name.ends_with(suffix));
    by_name.or_else(by_suffix).map_or(VariableFormat::Text, |(_, format)| *format)
}

/// Returns the reason why `value` is invalid, as a phrase that follows the variable's name, or
/// `None` if it is valid.
fn invalid_value_reason(format: VariableFormat, value: &str) -> Option<String> {
    // Only free text, such as a service account key in JSON, may span several lines.
    if value
        .chars()
        .any(|c| c.is_control() && !(format == VariableFormat::Text && "\n\r\t".contains(c)))
    {
        return Some("contains a line break or control character".to_owned());
    }
    if value.contains(char::REPLACEMENT_CHARACTER) {
        return Some("is not valid UTF-8".to_owned());
    }

    match format {
        VariableFormat::FilePath | VariableFormat::Text => None,
        VariableFormat::AsciiToken if value.contains(char::is_whitespace) => {
            Some("contains whitespace".to_owned())
        }
        VariableFormat::AsciiToken if !value.is_ascii() => {
            Some("contains a non-ASCII character".to_owned())
        }
        VariableFormat::AsciiToken => None,
        VariableFormat::UrlPath => {
            let is_valid =
                value.starts_with('/') && format!("http://h{value}").parse::<http::Uri>().is_ok();
            (!is_valid).then(|| "must be a URL path that starts with /".to_owned())
        }
        VariableFormat::DnsLabel => {
            let is_label_char = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
            let is_valid = value.chars().all(is_label_char) && value.len() <= 63;
            (!is_valid).then(|| "must be a single word of letters, digits and hyphens".to_owned())
        }
        VariableFormat::Boolean => {
            let spellings = ["1", "0", "true", "false", "on", "off", "yes", "no", "y", "n"];
            let is_valid = spellings.contains(&value.to_ascii_lowercase().as_str());
            (!is_valid).then(|| "must be true or false".to_owned())
        }
        VariableFormat::Url => invalid_url_reason(value),
    }
}

fn invalid_url_reason(value: &str) -> Option<String> {
    let lowercase = value.to_ascii_lowercase();
    if !lowercase.starts_with("http://") && !lowercase.starts_with("https://") {
        return Some("must start with https:// or http://".to_owned());
    }
    let Ok(url) = Url::parse(value) else {
        return Some("is not a valid URL".to_owned());
    };
    if value.contains(char::is_whitespace) || !value.is_ascii() {
        return Some("is not a valid URL: it contains whitespace or a non-ASCII character".into());
    }

    let has_no_extras =
        url.username().is_empty() && url.password().is_none() && url.fragment().is_none();
    match url.host_str() {
        None | Some("") => Some("is a URL without a host".to_owned()),
        Some(_) if !has_no_extras || url.query().is_some() => {
            Some("must not contain a user name, query (?) or fragment (#)".to_owned())
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_display_in_canonical_form() {
        let cases = [
            ("file:///var/backups/etcd", "file:///var/backups/etcd"),
            ("/var/backups/etcd", "file:///var/backups/etcd"),
            ("file:./x", "file:./x"),
            ("./x", "file:./x"),
            ("file:///with%20space", "file:///with%20space"),
            ("/with?question", "file:///with%3Fquestion"),
            ("s3://bucket", "s3://bucket"),
            ("s3://bucket/a/b/", "s3://bucket/a/b"),
            ("gs://bucket/a", "gs://bucket/a"),
            ("az://container/a", "az://container/a"),
            ("memory:", "memory:"),
        ];
        for (text, expected) in cases {
            assert_eq!(text.parse::<Location>().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn canonical_name_is_shared_only_by_spellings_of_one_location() {
        let here = std::path::absolute(".").unwrap();
        let absolute = format!("{}/r", here.display());
        let from_parent = format!("../{}/r", here.file_name().unwrap().display());
        let groups: [&[&str]; 13] = [
            &["./r", "./r/", "file:r", "././r//", &absolute, &from_parent],
            &["../r", "./../r"],
            &["/r", "/r/", "file:///r/", "//r/.", "/r AWS_ENDPOINT_URL=http://a"],
            &["/link/../r"],
            &[
                "s3://b/p",
                "s3a://b/p/",
                "s3://b/p AWS_ENDPOINT_URL=",
                "s3://b/p AWS_METADATA_ENDPOINT=http://a AZURE_ENDPOINT=http://a",
            ],
            &[
                "s3://b/p AWS_ENDPOINT_URL=https://a",
                "s3://b/p AWS_ENDPOINT=https://A:443/",
                "s3://b/p AWS_ENDPOINT_URL=https://a AWS_ENDPOINT=https://z",
                "s3://b/p AWS_ENDPOINT_URL_S3=https://a AWS_ENDPOINT_URL=https://z",
            ],
            &["s3://b/p AWS_ENDPOINT_URL=https://a:9000"],
            &["gs://b/p", "gs://b/p/ AWS_ENDPOINT_URL=https://a"],
            &["gs://b/p GOOGLE_BASE_URL=https://a"],
            &["az://b/p AZURE_STORAGE_ACCOUNT_NAME=a", "azure://b/p/ AZURE_STORAGE_ACCOUNT_NAME=a"],
            &["az://b/p AZURE_STORAGE_ACCOUNT_NAME=z"],
            &["az://b/p AZURE_ENDPOINT=https://a/", "az://b/p AZURE_STORAGE_ENDPOINT=https://a"],
            &["az://b/p AZURE_ENDPOINT=https://z"],
        ];
        let name_of = |case: &str| {
            let mut words = case.split(' ');
            let location: Location = words.next().unwrap().parse().unwrap();
            let pairs = words.filter_map(|word| word.split_once('='));
            location.canonical_name(&pairs.map(|(name, it)| (name.into(), it.into())).collect())
        };

        let mut names = std::collections::BTreeSet::new();
        for group in groups {
            assert!(names.insert(name_of(group[0])), "{}", group[0]);
            for case in group {
                assert_eq!(name_of(case), name_of(group[0]), "{case}");
            }
        }
        assert!(names.contains("file:///r") && !names.contains("gs://b/p"));
        assert!(names.contains("s3://b/p\nAWS_ENDPOINT_URL=https://a"));
    }

    #[test]
    fn parent_stops_at_bucket_root() {
        let mut location: Location = "s3://bucket/a/b".parse().unwrap();
        for expected_parent in ["s3://bucket/a", "s3://bucket"] {
            location = location.parent().unwrap();
            assert_eq!(location.to_string(), expected_parent);
        }
        assert_eq!(location.parent(), None);

        let directory: Location = "/var/backups/etcd".parse().unwrap();
        assert_eq!(directory.parent(), Some(Location::directory("/var/backups/etcd/..")));
    }

    #[test]
    fn invalid_urls_are_rejected_without_printing_secrets() {
        let cases = [
            "",
            "backup",
            "ftp://host/x",
            "s3://",
            "s3:///x",
            "file:",
            "file:///",
            "/",
            "//",
            "/..",
            "file://host/x",
            "file:///with?question",
            "s3://bucket/a//b",
            "gs://bucket/a b",
            "s3://b/?secret=hunter2",
            "s3://user:hunter2@bucket/x",
        ];
        for text in cases {
            let error = text.parse::<Location>().unwrap_err().to_string();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn options_do_not_print_secrets() {
        let options = StoreOptions::from_variables([
            ("AWS_SECRET_ACCESS_KEY".to_owned(), "hunter2".to_owned()),
            ("HOME".to_owned(), "/root".to_owned()),
        ]);
        let text = format!("{options:?}");
        assert!(text.contains("AWS_SECRET_ACCESS_KEY") && !text.contains("hunter2"));
        assert!(!text.contains("HOME"));
    }

    fn validate_variable(name: &str, value: &str) -> Result<Option<String>, String> {
        let variables = BTreeMap::from([(name.to_owned(), value.to_owned())]);
        match validate_store_variables(&variables) {
            Ok(mut validated) => Ok(validated.remove(name)),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn values_are_trimmed_and_empty_values_are_unset() {
        for (name, value, expected) in [
            ("AWS_ACCESS_KEY_ID", "k\n", Some("k")),
            ("AWS_SESSION_TOKEN", " t\r\n", Some("t")),
            ("AWS_REGION", "\u{feff}us-east-1\n", Some("us-east-1")),
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:1\n", Some("http://127.0.0.1:1")),
            ("AWS_REGION", "", None),
            ("AWS_REGION", " \n", None),
            ("AWS_CA_BUNDLE", "/etc/ünï/ca.pem", Some("/etc/ünï/ca.pem")),
            ("AZURE_STORAGE_ACCOUNT_KEY", "a+b/c==\n", Some("a+b/c==")),
            ("GOOGLE_SERVICE_ACCOUNT_KEY", "{\n\"a\": 1\n}\n", Some("{\n\"a\": 1\n}")),
        ] {
            assert_eq!(
                validate_variable(name, value),
                Ok(expected.map(str::to_owned)),
                "{name} {value:?}"
            );
        }
    }

    #[test]
    fn metadata_service_is_skipped_if_disabled_or_credentials_are_incomplete() {
        for (assignments, prefix, expected_reason) in [
            (&["AWS_EC2_METADATA_DISABLED=TRUE"][..], "AWS_", Some("AWS_EC2_METADATA_DISABLED")),
            (&["AWS_EC2_METADATA_DISABLED=false"], "AWS_", None),
            (&["AWS_EC2_METADATA_DISABLED=true"], "AZURE_", None),
            (&["AWS_REGION=r", "AWS_ROLE_ARN=a"], "AWS_", None),
            (&["AWS_SESSION_TOKEN=t"], "AWS_", Some("but AWS_ACCESS_KEY_ID")),
            (&["AWS_WEB_IDENTITY_TOKEN_FILE=/t"], "AWS_", Some("but AWS_ROLE_ARN")),
            (&["AWS_WEB_IDENTITY_TOKEN_FILE=/t", "AWS_ROLE_ARN=a"], "AWS_", None),
            (&["AZURE_CLIENT_SECRET=s", "AZURE_CLIENT_ID=i"], "AZURE_", Some("AZURE_TENANT_ID")),
            (&["AZURE_CLIENT_ID=i"], "AZURE_", None),
            (&["AZURE_CLIENT_SECRET=s"], "AWS_", None),
        ] {
            let pairs = assignments.iter().filter_map(|assignment| assignment.split_once('='));
            let variables = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let reason = imds_skip_reason(&variables.collect(), prefix);
            assert_eq!(reason.is_some(), expected_reason.is_some(), "{assignments:?}: {reason:?}");
            assert!(
                reason.unwrap_or_default().contains(expected_reason.unwrap_or_default()),
                "{assignments:?}"
            );
        }
    }

    #[test]
    fn invalid_variables_are_reported_by_name_without_value() {
        for (name, value, reason) in [
            ("AWS_ACCESS_KEY_ID", "hunter\n2", "line break"),
            ("AWS_SECRET_ACCESS_KEY", "hunter 2", "space"),
            ("AWS_SESSION_TOKEN", "hunter\u{0}2", "control"),
            ("AWS_SESSION_TOKEN", "hünter2", "ASCII"),
            ("AWS_REGION", "us east 1", "single word"),
            ("AWS_REGION", "eu-central-1/", "single word"),
            ("AWS_ENDPOINT_URL", "minio.example:9000", "https://"),
            ("AWS_ENDPOINT_URL", "s3://hunter2", "https://"),
            ("AWS_ENDPOINT_URL", "https://", "URL"),
            ("AWS_ENDPOINT_URL", "https://user:hunter2@host", "user name"),
            ("AWS_ENDPOINT_URL", "http://ho st/", "URL"),
            ("AWS_SKIP_SIGNATURE", "maybe", "true or false"),
            ("AZURE_STORAGE_ENDPOINT", "account.blob.example", "https://"),
            ("GOOGLE_BASE_URL", "storage.example", "https://"),
            ("AZURE_CLIENT_SECRET", "a b", "space"),
            ("AWS_REGION", "us\u{fffd}", "UTF-8"),
        ] {
            let message = validate_variable(name, value).unwrap_err();
            assert!(message.starts_with(name) && message.contains(reason), "{message}");
            assert!(!message.contains("hunter"), "{message}");
        }
    }
}
