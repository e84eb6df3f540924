//! Keeps the secrets among the arguments and settings out of etcdr's output.
//!
//! Results and commands are never redacted, and they repeat names and paths. A secret that stands
//! in place of one is therefore replaced here, before any command sees or repeats it.

use std::path::Path;

use etcdr_schemas::config::Config;
use etcdr_schemas::secrets::{self, has_private_key, hide_in_setting, is_inline_key};
use serde_json::Value;

use crate::failure::{Failure, Result};
use crate::overrides::ConfigOverrides;

/// The endings of the settings that name the file of a secret.
const SECRET_FILE_SETTINGS: [&str; 5] =
    ["password_file", "credentials_file", "url_file", ".key", ".signing_key"];
/// The setting that takes a decryption key as well as its path.
const IDENTITIES_SETTING: &str = "restore.identities";
/// The settings whose URLs are invalid if they contain credentials.
const ADDRESS_SETTINGS: [&str; 3] = ["repository.url", "repositories.url", "etcd.endpoint"];

// Settings.

/// Replaces the misplaced secrets in a configuration file.
pub(crate) fn replace_in_document(document: &mut Value) {
    replace_in_value("", document);
}

/// Replaces the misplaced secrets in the values of flags and environment variables.
pub(crate) fn replace_in_overrides(overrides: &mut ConfigOverrides) {
    for setting in &mut overrides.values {
        replace_in_value(setting.key, &mut setting.value);
    }
    for endpoint in &mut overrides.cli_only_options.endpoints {
        replace_in_text("etcd.endpoint", endpoint);
    }
}

/// Renders a configuration as YAML, without the credentials that are valid in it.
pub(crate) fn render_config(mut config: Config) -> Result<String> {
    for identity in &mut config.restore.identities {
        *identity = identity.to_string().into();
    }
    if config.etcd.password_file.is_none() {
        config.etcd.user = config.etcd.user.map(|user| repeatable_value("user", &user));
    }
    let yaml = serde_saphyr::to_string(&config).map_err(Failure::from_undiagnosed_error)?;
    Ok(hide_in_setting(&yaml).into_owned())
}

/// `setting` is the path of `value`, without the indexes of lists.
fn replace_in_value(setting: &str, value: &mut Value) {
    match value {
        Value::String(text) => replace_in_text(setting, text),
        Value::Array(items) => items.iter_mut().for_each(|item| replace_in_value(setting, item)),
        Value::Object(fields) => {
            for (name, field) in fields {
                replace_in_value(format!("{setting}.{name}").trim_start_matches('.'), field);
            }
        }
        _ => {}
    }
}

/// The path of a missing file appears in logs, status pages and reports. The replacement explains
/// the problem there.
fn replace_in_text(setting: &str, text: &mut String) {
    let is_identity = setting == IDENTITIES_SETTING;
    if text.is_empty() || is_identity && is_inline_key(text) {
        return;
    }

    let names_secret_file =
        is_identity || SECRET_FILE_SETTINGS.iter().any(|ending| setting.ends_with(ending));
    if has_private_key(text) || names_secret_file && !looks_like_file_path(text) {
        secrets::remember(text);
        *text = format!(
            "<value of {setting}, hidden because it is not a file path and may be a secret>"
        );
    } else if ADDRESS_SETTINGS.contains(&setting) && !text.starts_with("unix") {
        *text = hide_in_setting(text).into_owned();
    }
}

// Arguments.

/// Returns `true` if one of the `words` of a command line has a private key. A shell command may.
pub(crate) fn has_private_key_argument(words: &[String]) -> bool {
    let mut follows_exec = false;
    for word in words {
        if !follows_exec && !word.starts_with("--exec=") && has_private_key(word) {
            return true;
        }
        follows_exec = word == "--exec";
    }
    false
}

/// Returns the arguments of this process, without the program's name.
pub(crate) fn arguments() -> Vec<String> {
    std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect()
}

/// Returns the arguments of this process for a suggested command.
pub(crate) fn repeatable_arguments() -> Vec<String> {
    repeatable_words(&arguments())
}

/// Returns the value of the flag `name` for a suggested command, with a placeholder for a secret.
pub(crate) fn repeatable_value(name: &str, value: &str) -> String {
    match name {
        "password" => "PASSWORD".to_owned(),
        "auth-jwt-token" => "TOKEN".to_owned(),
        "heartbeat-url" => "URL".to_owned(),
        "user" if let Some((user, _)) = value.split_once(':') => format!("{user}:PASSWORD"),
        "repository" | "endpoints" | "to" if hide_in_setting(value) != value => "URL".to_owned(),
        "identity" | "credentials" | "signing-key" | "password-file" | "key"
            if !looks_like_file_path(value) =>
        {
            "FILE".to_owned()
        }
        _ => value.to_owned(),
    }
}

/// Returns the path of a secret's file for a suggested command, which may run in another directory.
pub(crate) fn repeatable_path(file: &Path) -> String {
    if !looks_like_file_path(&file.to_string_lossy()) {
        return "FILE".to_owned();
    }
    std::path::absolute(file).as_deref().unwrap_or(file).display().to_string()
}

fn repeatable_words(words: &[String]) -> Vec<String> {
    let mut repeatable = Vec::new();
    let mut previous = "";
    for word in words {
        let name = previous.strip_prefix("--").unwrap_or_default();
        let value = repeatable_value(name, word);
        match word.strip_prefix("--").and_then(|flag| flag.split_once('=')) {
            Some((name, joined)) if value == *word => {
                repeatable.push(format!("--{name}={}", repeatable_value(name, joined)));
            }
            _ => repeatable.push(value),
        }
        previous = word;
    }
    repeatable
}

/// Returns `true` if `text` looks like a file path. The file does not have to exist.
fn looks_like_file_path(text: &str) -> bool {
    const KNOWN_EXTENSIONS: [&str; 12] = [
        "age", "conf", "crt", "env", "json", "key", "pass", "password", "pem", "txt", "url", "yaml",
    ];
    let path = Path::new(text);
    if text.contains(char::is_control) || text.contains("://") {
        return false;
    }

    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    let extension = path.extension().and_then(|extension| extension.to_str());
    path.exists()
        || directory.is_some_and(Path::exists) && secrets::hide_in_answer(text) == text
        || path.is_absolute() && secrets::hide_in_answer(text) == text
        || extension.is_some_and(|extension| KNOWN_EXTENSIONS.contains(&extension))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const KEY: &str = "AGE-SECRET-KEY-1QQPZRY9X8GF2TVDW0S3JN54KHCE6MUA7LQQPZRY9X8GF2TVDW0S3JN54K";

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn repeated_arguments_keep_their_data_and_lose_their_secrets() {
        let cases = [
            ("--password hush --password=hush", "--password PASSWORD --password=PASSWORD"),
            ("--password --a=b", "--password PASSWORD"),
            ("--user root:hush --user=root", "--user root:PASSWORD --user=root"),
            ("--auth-jwt-token t --heartbeat-url=u", "--auth-jwt-token TOKEN --heartbeat-url=URL"),
            ("--identity Hush4711 --key /a/b.key", "--identity FILE --key /a/b.key"),
            ("--repository s3://id:hush@b --to s3://b", "--repository URL --to s3://b"),
        ];
        for (typed, expected) in cases {
            assert_eq!(repeatable_words(&words(typed)), words(expected));
        }

        let data =
            words("undelete password pg://a:b@c ASIAAAAAAAAAAAAAAAAA --cluster=a-1 --to now");
        assert_eq!(repeatable_words(&data), data);
    }

    #[test]
    fn only_a_shell_command_may_have_a_private_key() {
        for (line, is_refused) in [
            ("restore KEY", true),
            ("--cluster=KEY status", true),
            ("drill --exec true KEY", true),
            ("drill --exec KEY --exec=KEY", false),
            ("snapshot get latest /app/KEY", false),
        ] {
            let words = words(&line.replace("KEY", KEY));
            assert_eq!(has_private_key_argument(&words), is_refused, "{line}");
        }
    }

    #[test]
    fn misplaced_secrets_are_replaced_and_other_settings_stay() {
        let valid = json!({
            "cluster": "backstage-plugin-catalog-backend-config",
            "etcd": {"endpoint": "unix://a:b@c", "metrics_url": "http://h/m?token=t"},
            "restore": {"identities": [KEY, "/keys/identity.txt"]},
            "node": {"config_file": "etcd"},
        });
        let mut document = valid.clone();
        replace_in_document(&mut document);
        assert_eq!(document, valid);

        let mut document = json!({
            "etcd": {"endpoint": "https://root:hush@h:1", "password_file": "hush", "cert": KEY},
            "repositories": [{"url": "s3://id:hush@b", "credentials_file": "hush"}],
            "repository": {"trust": [{"public_key": KEY}], "recipients": [KEY]},
            "restore": {"identities": ["hush"]},
        });
        replace_in_document(&mut document);
        let text = document.to_string();
        assert!(!text.contains("hush") && !text.contains(KEY), "{text}");
    }

    #[test]
    fn file_paths_are_distinguished_from_secrets() {
        for text in ["/etc/etcdr/identity.txt", "/nowhere", "nowhere.key", "./src/x", "src", "../x"]
        {
            assert!(looks_like_file_path(text), "{text}");
        }
        for text in [
            "pass-word-1234",
            "hunter2",
            "no/such/folder",
            "https://hc.example/ping/a1b2",
            "one\ntwo",
            "/K7MDENGbPxRfiCYEXAMPLEKEYwJalrXUtnFEMI",
            "RWRTY0IyAAAA",
            "",
        ] {
            assert!(!looks_like_file_path(text), "{text}");
        }
    }
}
