//! Parses a file of storage credentials, and combines it with the environment.
//!
//! The file contains `NAME=value` lines, `NAME: value` lines, or profiles as in
//! `~/.aws/credentials`. An unrecognized line is an error, because skipping it could cause other
//! credentials to be used.

use std::collections::BTreeMap;
use std::str::Lines;

/// An error in a credentials file. The message may quote names from the file, but never values.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub(super) struct CredentialsError {
    /// The line number, starting at 1.
    line: usize,
    /// A description of the problem.
    reason: String,
}

/// The prefixes of the variables that configure a storage backend.
const STORAGE_VARIABLE_PREFIXES: [&str; 3] = ["AWS_", "GOOGLE_", "AZURE_"];

/// The keys of an AWS profile whose environment variables have a different name.
const AWS_PROFILE_KEY_ALIASES: [(&str, &str); 2] =
    [("REGION", "AWS_REGION"), ("ENDPOINT_URL", "AWS_ENDPOINT_URL")];

/// The keys of an AWS profile that refer to credentials outside the profile.
const UNSUPPORTED_AWS_PROFILE_KEYS: [&str; 6] = [
    "CREDENTIAL_PROCESS",
    "CREDENTIAL_SOURCE",
    "ROLE_ARN",
    "SOURCE_PROFILE",
    "SSO_SESSION",
    "SSO_START_URL",
];

/// The variables with which one storage backend authenticates, under every name that object_store
/// accepts. Account, client and role IDs are not listed: they have no effect without a secret.
struct BackendCredentials {
    /// The keys and tokens, and the files that contain them.
    secrets: &'static [&'static str],
    /// The variables that select another way to authenticate.
    selectors: &'static [&'static str],
}

const BACKEND_CREDENTIALS: [BackendCredentials; 3] = [
    BackendCredentials {
        secrets: &[
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_SESSION_TOKEN",
            "AWS_TOKEN",
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        ],
        selectors: &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_SKIP_SIGNATURE"],
    },
    BackendCredentials {
        secrets: &[
            "AZURE_STORAGE_ACCOUNT_KEY",
            "AZURE_STORAGE_ACCESS_KEY",
            "AZURE_STORAGE_MASTER_KEY",
            "AZURE_STORAGE_SAS_KEY",
            "AZURE_STORAGE_SAS_TOKEN",
            "AZURE_STORAGE_TOKEN",
            "AZURE_STORAGE_CLIENT_SECRET",
            "AZURE_CLIENT_SECRET",
            "AZURE_FEDERATED_TOKEN_FILE",
            "AZURE_FABRIC_SESSION_TOKEN",
        ],
        selectors: &["AZURE_CREDENTIAL_TYPE", "AZURE_USE_AZURE_CLI", "AZURE_SKIP_SIGNATURE"],
    },
    BackendCredentials {
        secrets: &[
            "GOOGLE_SERVICE_ACCOUNT",
            "GOOGLE_SERVICE_ACCOUNT_PATH",
            "GOOGLE_SERVICE_ACCOUNT_KEY",
            "GOOGLE_APPLICATION_CREDENTIALS",
            "GOOGLE_BEARER_TOKEN",
        ],
        selectors: &["GOOGLE_SKIP_SIGNATURE"],
    },
];

/// The variables that are names for one setting.
const SYNONYMS: [&[&str]; 3] = [
    &["AWS_REGION", "AWS_DEFAULT_REGION"],
    &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"],
    &["AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"],
];

/// Overrides `environment` with the variables of a credentials file. If the file sets a key or a
/// token, none of that backend's credentials come from the environment, because a mix is invalid or
/// belongs to someone else.
pub(super) fn override_environment(
    environment: &mut BTreeMap<String, String>,
    file: BTreeMap<String, String>,
) {
    let is_set = |name: &&str| file.get(*name).is_some_and(|value| !value.trim().is_empty());
    for backend in BACKEND_CREDENTIALS.iter().filter(|it| it.secrets.iter().any(is_set)) {
        for name in backend.secrets.iter().chain(backend.selectors) {
            environment.remove(*name);
        }
    }
    for names in SYNONYMS.iter().filter(|names| names.iter().any(is_set)) {
        environment.retain(|name, _| !names.contains(&name.as_str()));
    }
    environment.extend(file);
}

/// Parses the result of [`etcdr_schemas::key_text::lines`] into environment variables.
///
/// # Errors
/// Returns the first invalid line, with the reason.
pub(super) fn parse_credentials(text: &str) -> Result<BTreeMap<String, String>, CredentialsError> {
    let profiles = text.lines().filter_map(aws_profile_name);
    let selected_profile = match profiles.collect::<Vec<_>>().as_slice() {
        [] => None,
        [only] => Some((*only).to_owned()),
        names if names.contains(&"default") => Some("default".to_owned()),
        names => {
            let reason =
                format!("found the profiles {}, but none is named `default`", names.join(", "));
            let line = text.lines().position(|line| aws_profile_name(line).is_some());
            return Err(CredentialsError { line: line.unwrap_or(0) + 1, reason });
        }
    };

    let mut parser =
        CredentialsParser { lines: text.lines(), line_number: 0, variables: BTreeMap::new() };
    let mut is_selected = true;
    while let Some(line) = parser.next_line() {
        match aws_profile_name(line) {
            Some(name) => is_selected = Some(name) == selected_profile.as_deref(),
            None if is_selected => parser.parse_line(line, selected_profile.is_some())?,
            None => {}
        }
    }

    let CredentialsParser { variables, .. } = parser;
    let is_storage_variable =
        |name: &String| STORAGE_VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    if variables.is_empty() || variables.keys().any(is_storage_variable) {
        return Ok(variables);
    }

    let names: Vec<_> = variables.into_keys().collect();
    let names = names.join(", ");
    let reason = format!(
        "the file sets {names}, but does not set any storage variable such as AWS_ACCESS_KEY_ID"
    );
    Err(CredentialsError { line: 1, reason })
}

/// Returns the profile name if `line` is a header such as `[default]` or `[profile backup]`.
fn aws_profile_name(line: &str) -> Option<&str> {
    let name = line.trim().strip_prefix('[')?.strip_suffix(']')?.trim();
    Some(name.strip_prefix("profile ").unwrap_or(name).trim())
}

/// A line-by-line parser that collects the variables of a credentials file.
struct CredentialsParser<'a> {
    lines: Lines<'a>,
    /// The number of the most recently read line, starting at 1.
    line_number: usize,
    variables: BTreeMap<String, String>,
}

impl<'a> CredentialsParser<'a> {
    fn next_line(&mut self) -> Option<&'a str> {
        self.line_number += 1;
        self.lines.next()
    }

    /// Creates an error for the current line.
    fn error(&self, reason: impl Into<String>) -> CredentialsError {
        CredentialsError { line: self.line_number, reason: reason.into() }
    }

    /// Parses one line and records the variable that it sets, if any.
    fn parse_line(&mut self, line: &str, in_profile: bool) -> Result<(), CredentialsError> {
        let line = line.trim();
        // Skip blank lines, comments, and shell commands that assign no variable.
        let sets_nothing = line.is_empty()
            || line.starts_with(['#', ';'])
            || ["set -", "set +", "umask "].iter().any(|prefix| line.starts_with(prefix));
        if sets_nothing {
            return Ok(());
        }

        let exported = line.strip_prefix("export ");
        let line = exported.unwrap_or(line).trim_start();
        let is_name = |text: &str| {
            let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
            !text.is_empty()
                && text.chars().all(is_name_char)
                && !text.starts_with(|c: char| c.is_ascii_digit())
        };

        // `export NAME...` without a value only exports variables that are already set.
        if exported.is_some() && line.split_whitespace().all(is_name) {
            return Ok(());
        }

        let parts = line.split_once(['=', ':']).map(|(name, value)| (name.trim(), value.trim()));
        let Some((name, value)) = parts.filter(|(name, _)| is_name(name)) else {
            return Err(self.error("expected NAME=value or a comment"));
        };
        let name = name.to_ascii_uppercase();
        if in_profile && UNSUPPORTED_AWS_PROFILE_KEYS.contains(&name.as_str()) {
            return Err(self.error(format!(
                "{name} is not supported; use an access key, or the role of this host or service \
                 account"
            )));
        }

        let alias = AWS_PROFILE_KEY_ALIASES.iter().find(|(key, _)| in_profile && *key == name);
        let name = alias.map_or(name, |(_, name)| (*name).to_owned());
        let value = self.parse_value(&name, value)?;
        self.variables.insert(name, value);
        Ok(())
    }

    /// Returns a value without its quotes or trailing comment. A quoted value may span several
    /// lines, as a JSON service account key does.
    fn parse_value(&mut self, name: &str, text: &str) -> Result<String, CredentialsError> {
        let Some(quote) = text.chars().next().filter(|first| ['"', '\''].contains(first)) else {
            let comment_start = [" #", "\t#"].iter().filter_map(|marker| text.find(marker)).min();
            let value = text.get(..comment_start.unwrap_or(text.len())).unwrap_or(text);
            return Ok(value.trim().to_owned());
        };

        let start_line = self.line_number;
        let mut value = text.get(1..).unwrap_or_default().to_owned();
        loop {
            if let Some((inside, after)) = value.rsplit_once(quote)
                && (after.trim().is_empty() || after.trim_start().starts_with(['#', ';']))
            {
                return Ok(inside.to_owned());
            }
            let Some(next_line) = self.next_line() else {
                let reason = format!("the value of {name} has no closing quote");
                return Err(CredentialsError { line: start_line, reason });
            };
            value.push('\n');
            value.push_str(next_line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_parsed_in_every_supported_format() {
        for text in [
            "AWS_ACCESS_KEY_ID=AK\nAWS_SECRET_ACCESS_KEY=s=e/c+r\n",
            "# comment\nexport AWS_ACCESS_KEY_ID=AK\n\nAWS_SECRET_ACCESS_KEY='s=e/c+r'\n",
            "\u{feff}AWS_ACCESS_KEY_ID=AK\r\nAWS_SECRET_ACCESS_KEY=\"s=e/c+r\"\r\n",
            "AWS_ACCESS_KEY_ID=AK\rAWS_SECRET_ACCESS_KEY=s=e/c+r\r",
            "AWS_ACCESS_KEY_ID: AK\nAWS_SECRET_ACCESS_KEY: s=e/c+r # of the agent",
            "set -a\nAWS_ACCESS_KEY_ID=AK\nAWS_SECRET_ACCESS_KEY=s=e/c+r\nset +a\n\
             export AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY",
            "[default]\naws_access_key_id = AK\naws_secret_access_key = s=e/c+r\n",
            "[profile backup]\naws_access_key_id=AK\naws_secret_access_key=s=e/c+r",
            "[other]\naws_access_key_id = X\n[default]\naws_access_key_id = AK\n\
             aws_secret_access_key = s=e/c+r\n[third]\naws_access_key_id = Y\n",
        ] {
            let lines = etcdr_schemas::key_text::lines(text.as_bytes());
            let variables = parse_credentials(&lines).unwrap();
            let expected = [("AWS_ACCESS_KEY_ID", "AK"), ("AWS_SECRET_ACCESS_KEY", "s=e/c+r")];
            assert_eq!(
                variables,
                expected.map(|(name, value)| (name.into(), value.into())).into(),
                "{text}"
            );
        }

        assert_eq!(parse_credentials("# AWS_REGION=x\n"), Ok(BTreeMap::new()));
        let profile = "[default]\naws_access_key_id = a\nregion = eu\noutput = json\n";
        assert_eq!(parse_credentials(profile).unwrap()["AWS_REGION"], "eu");

        let json = "GOOGLE_SERVICE_ACCOUNT_KEY='{\n \"a\": \"b\"\n}'\nAWS_REGION=x\n";
        let variables = parse_credentials(json).unwrap();
        assert_eq!(variables["GOOGLE_SERVICE_ACCOUNT_KEY"], "{\n \"a\": \"b\"\n}");
        assert_eq!(variables["AWS_REGION"], "x");
    }

    #[test]
    fn secret_in_the_file_replaces_only_the_credentials_of_its_backend() {
        // The file, the variables that are ignored, and the variables that remain.
        let cases = [
            (
                "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=s",
                "AWS_SESSION_TOKEN AWS_TOKEN AWS_SKIP_SIGNATURE",
                "AWS_REGION AWS_ENDPOINT_URL AWS_SSE_CUSTOMER_KEY_BASE64 AZURE_STORAGE_TOKEN",
            ),
            (
                "AWS_WEB_IDENTITY_TOKEN_FILE=/t",
                "AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY",
                "AWS_ROLE_ARN AWS_EC2_METADATA_DISABLED",
            ),
            ("AWS_REGION=r\nAWS_SESSION_TOKEN=", "", "AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY"),
            (
                "AZURE_STORAGE_SAS_TOKEN=t",
                "AZURE_STORAGE_ACCOUNT_KEY AZURE_STORAGE_TOKEN AZURE_FEDERATED_TOKEN_FILE",
                "AZURE_STORAGE_ACCOUNT_NAME AZURE_STORAGE_ENCRYPTION_KEY AWS_SESSION_TOKEN",
            ),
            (
                "AZURE_CLIENT_SECRET=s",
                "AZURE_STORAGE_ACCESS_KEY AZURE_CREDENTIAL_TYPE",
                "AZURE_CLIENT_ID AZURE_TENANT_ID",
            ),
            ("AWS_DEFAULT_REGION=r", "AWS_REGION", "AWS_ENDPOINT_URL"),
            ("AWS_DEFAULT_REGION=", "", "AWS_REGION"),
            ("AWS_ENDPOINT_URL=e", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL_STS"),
            ("AZURE_ENDPOINT=e", "AZURE_STORAGE_ENDPOINT", ""),
            ("AZURE_STORAGE_ACCOUNT_NAME=n", "", "AZURE_STORAGE_ACCOUNT_KEY"),
            (
                "GOOGLE_SERVICE_ACCOUNT=/k",
                "GOOGLE_SERVICE_ACCOUNT_KEY GOOGLE_SERVICE_ACCOUNT_PATH GOOGLE_BEARER_TOKEN",
                "GOOGLE_BASE_URL",
            ),
        ];
        let variables = |names: &str| -> BTreeMap<String, String> {
            names.split_whitespace().map(|name| (name.into(), "shell".into())).collect()
        };

        for (text, ignored, remaining) in cases {
            let file = parse_credentials(text).unwrap();
            let mut expected = variables(remaining);
            expected.extend(file.clone());

            let mut environment = variables(&format!("{ignored} {remaining}"));
            override_environment(&mut environment, file);
            assert_eq!(environment, expected, "{text}");
        }
    }

    #[test]
    fn invalid_line_is_reported_without_revealing_its_value() {
        for (text, line, expected_reason) in [
            ("AWS_REGION=x\nhunter2\n", 2, "expected NAME=value"),
            ("AWS_REGION=x\n{\"AccessKeyId\": \"hunter2\"}\n", 2, "expected NAME=value"),
            ("AWS_SECRET_ACCESS_KEY='hunter2\n", 1, "no closing quote"),
            ("access_key=hunter2\n", 1, "sets ACCESS_KEY, but does not set any storage variable"),
            ("[a]\naws_access_key_id=hunter2\n[b]\n", 1, "none is named `default`"),
            ("[default]\nrole_arn = hunter2\n", 2, "ROLE_ARN is not supported"),
        ] {
            let error = parse_credentials(text).unwrap_err();
            assert_eq!(error.line, line, "{text}");
            assert!(error.reason.contains(expected_reason), "{text}: {error}");
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
    }
}
