//! Merges command-line flags, the configuration file and the defaults into one configuration.
//!
//! Flags take precedence over the file, and the file over the defaults. The agent and all commands
//! resolve their configuration through this module.

use serde_json::{Map, Value};

use super::check::without_empty_sections;
use super::{Config, CopyConfig, PRIMARY, Problem, parse};

/// The kind of process that a configuration is resolved for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Runner {
    /// An agent, which uses only the configuration file and ignores overrides.
    Agent,
    /// A single command, run by an operator or a job.
    Command,
}

/// A setting that a flag or an environment variable overrides.
#[derive(Debug, Clone, PartialEq)]
pub struct SettingOverride {
    /// The name of the flag, for error messages.
    pub flag: &'static str,
    /// The path of the setting, such as `etcd.dial_timeout`.
    pub key: &'static str,
    /// The new value. `null` removes the value that the file sets.
    pub value: Value,
}

/// An error from resolving a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResolveConfigError {
    /// The configuration file is invalid.
    File(Vec<Problem>),
    /// The file is valid, but a value from a flag or an environment variable is invalid.
    Typed(Vec<Problem>),
}

/// Applies `overrides` and the defaults to `file`, which is `null` if there is no configuration
/// file.
///
/// # Errors
/// Returns [`ResolveConfigError::File`] if the file is invalid, even if an override would replace
/// the invalid value. Otherwise, returns [`ResolveConfigError::Typed`] if an override is invalid,
/// with the name of its flag as the path of the problem.
pub fn resolve(
    file: Value,
    overrides: &[SettingOverride],
    runner: Runner,
) -> Result<Config, ResolveConfigError> {
    let config = parse(file.clone()).map_err(ResolveConfigError::File)?;
    if runner == Runner::Agent {
        return Ok(config);
    }

    let mut document = without_empty_sections(file);
    for (key, value) in interactive_command_defaults() {
        set_setting_if_absent(&mut document, key, value);
    }

    let selection = select_repository(&config, overrides)
        .map_err(|problem| ResolveConfigError::Typed(vec![problem]))?;
    if let RepositorySelection::Configured(selected) = &selection {
        set_setting(&mut document, "repository", serde_json::json!(selected.repository));
        set_setting(&mut document, "retention", serde_json::json!(selected.retention));
    }

    for setting in overrides {
        if setting.key != REPOSITORY_URL_KEY || matches!(selection, RepositorySelection::Url(_)) {
            set_setting(&mut document, setting.key, setting.value.clone());
        }
    }

    // `repositories` was validated above. Its entries must not be validated again, because the
    // `repository` section may now describe a different repository.
    set_setting(&mut document, "repositories", Value::Null);
    let mut resolved = parse(document).map_err(|problems| {
        let attribute_to_flag = |problem: Problem| {
            let setting = overrides.iter().find(|setting| setting.key == problem.path);
            let flag = setting.map(|setting| setting.flag);
            Problem { path: flag.map_or(problem.path, str::to_owned), ..problem }
        };
        ResolveConfigError::Typed(problems.into_iter().map(attribute_to_flag).collect())
    })?;

    match selection {
        RepositorySelection::Configured(selected) => {
            resolved.repository.name = selected.repository.name;
            resolved.repositories = selected.repositories;
        }
        RepositorySelection::Url(configured) => {
            // If the file has a primary repository, the selected one is named after its URL.
            // Otherwise, the selected repository is the primary.
            if configured.iter().any(|repository| repository.name == PRIMARY) {
                resolved.repository.name.clone_from(&resolved.repository.url);
            }
            resolved.repositories = configured;
        }
    }
    Ok(resolved)
}

/// The path of the setting that `--repository` overrides.
const REPOSITORY_URL_KEY: &str = "repository.url";

/// The repository that a command operates on.
enum RepositorySelection {
    /// A repository from the file. The configuration has it in its `repository` section.
    Configured(Box<Config>),
    /// A URL that is not in the file, or no URL. The list has all repositories from the file.
    Url(Vec<CopyConfig>),
}

/// Selects the repository that `--repository` refers to: a configured repository, by name or URL,
/// or any other URL. Without the flag, selects the primary repository.
fn select_repository(
    config: &Config,
    overrides: &[SettingOverride],
) -> Result<RepositorySelection, Problem> {
    let select_primary = || RepositorySelection::Configured(Box::new(config.clone()));
    let Some(setting) = overrides.iter().find(|setting| setting.key == REPOSITORY_URL_KEY) else {
        return Ok(select_primary());
    };

    let requested = setting.value.as_str().unwrap_or_default();
    let has_primary = !config.repository.url.is_empty();
    if has_primary && (requested == PRIMARY || requested == config.repository.url) {
        return Ok(select_primary());
    }
    if let Some(selected) = config.with_repository(requested) {
        return Ok(RepositorySelection::Configured(Box::new(selected)));
    }

    let primary = has_primary.then(|| config.active_repository());
    let configured: Vec<_> =
        primary.into_iter().chain(config.repositories.iter().cloned()).collect();
    if !requested.contains([':', '/']) && !config.repositories.is_empty() {
        let names: Vec<_> = configured.iter().map(|repository| repository.name.as_str()).collect();
        let message = format!(
            "unknown repository {requested}; configured repositories: {}",
            names.join(", ")
        );
        return Err(Problem::new(setting.flag, message));
    }

    Ok(RepositorySelection::Url(configured))
}

/// Returns the defaults that commands use in place of the agent's defaults.
///
/// An operator watches a command and can cancel it. A command therefore does not abort, pause or
/// retry a snapshot automatically, unless the file configures that.
fn interactive_command_defaults() -> [(&'static str, Value); 3] {
    [
        ("capture.max_hold", "7d".into()),
        ("capture.back_off", serde_json::json!({ "enabled": false })),
        ("capture.retries", 0.into()),
    ]
}

/// Returns the section that contains the dotted path `key`, and the last component of the path.
/// Missing sections are created.
fn parent_section<'a, 'k>(
    document: &'a mut Value,
    key: &'k str,
) -> Option<(&'a mut Value, &'k str)> {
    let (parent_path, name) = key.rsplit_once('.').unwrap_or(("", key));

    let mut section = document;
    for component in parent_path.split('.').filter(|component| !component.is_empty()) {
        section =
            section.as_object_mut()?.entry(component).or_insert_with(|| Value::Object(Map::new()));
    }
    Some((section, name))
}

/// Sets the value at the dotted path `key`, or removes the setting if `value` is `null`.
fn set_setting(document: &mut Value, key: &str, value: Value) {
    let Some((Value::Object(fields), name)) = parent_section(document, key) else { return };
    match value {
        Value::Null => _ = fields.remove(name),
        value => _ = fields.insert(name.to_owned(), value),
    }
}

fn set_setting_if_absent(document: &mut Value, key: &str, value: Value) {
    if let Some((Value::Object(fields), name)) = parent_section(document, key) {
        fields.entry(name).or_insert(value);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::RepositoryConfig;
    use super::*;
    use crate::units::Span;

    fn flag_override(
        flag: &'static str,
        key: &'static str,
        value: impl Into<Value>,
    ) -> SettingOverride {
        SettingOverride { flag, key, value: value.into() }
    }

    fn resolve_for_command(file: Value, overrides: &[SettingOverride]) -> Config {
        resolve(file, overrides, Runner::Command).unwrap()
    }

    #[test]
    fn flags_override_the_file_and_the_file_overrides_defaults() {
        let file = json!({"etcd": {"dial_timeout": "7s", "stall_timeout": "8s"}});
        let flags = [flag_override("--dial-timeout", "etcd.dial_timeout", "9s")];

        let etcd = resolve_for_command(file.clone(), &flags).etcd;
        assert_eq!(etcd.dial_timeout, Span::seconds(9));
        assert_eq!(etcd.stall_timeout, Span::seconds(8));
        assert_eq!(etcd.command_timeout, Span::seconds(10));

        let agent = resolve(file, &flags, Runner::Agent).unwrap();
        assert_eq!(agent.etcd.dial_timeout, Span::seconds(7), "an agent looks at its file only");
    }

    #[test]
    fn commands_apply_capture_limits_only_if_the_file_sets_them() {
        let defaults = resolve_for_command(Value::Null, &[]).capture;
        assert_eq!((defaults.max_hold, defaults.back_off.enabled), (Span::days(7), false));
        assert_eq!(defaults.retries, 0);

        let file =
            json!({"capture": {"max_hold": "1m", "back_off": {"every": "2s"}, "retries": 2}});
        let configured = resolve_for_command(file, &[]).capture;
        assert_eq!((configured.max_hold, configured.back_off.enabled), (Span::minutes(1), true));
        assert_eq!((configured.back_off.every, configured.retries), (Span::seconds(2), 2));

        let agent = resolve(Value::Null, &[], Runner::Agent).unwrap().capture;
        assert_eq!(agent, super::super::SaveConfig::default());
    }

    #[test]
    fn null_override_removes_the_file_value() {
        let file = json!({"etcd": {"user": "a", "password_file": "/a"}});
        let flags = [
            flag_override("--user", "etcd.user", "b"),
            flag_override("--user", "etcd.password_file", Value::Null),
        ];

        let etcd = resolve_for_command(file, &flags).etcd;
        assert_eq!((etcd.user.as_deref(), etcd.password_file), (Some("b"), None));
    }

    #[test]
    fn selecting_a_repository_by_name_or_url_applies_its_settings() {
        let file = json!({
            "repository": {
                "url": "s3://one", "credentials_file": "/one", "public_key": "/pub",
                "signing_key": "/key", "retry_for": "7s",
            },
            "repositories": [
                {"name": "fra", "url": "s3://two", "cacert": "/ca", "retention": {"keep_last": 3}},
                {"name": "usb", "url": "file:///usb", "credentials_file": "/usb"},
            ],
            "retention": {"keep_daily": 9},
        });
        let select = |name_or_url: &str| {
            let flags = [flag_override("--repository", "repository.url", name_or_url)];
            resolve_for_command(file.clone(), &flags)
        };
        let repository_names = |config: &Config| {
            let names = config.repositories.iter().map(|repository| repository.name.clone());
            names.collect::<Vec<_>>().join(" ")
        };

        for name_or_url in ["fra", "s3://two"] {
            let config = select(name_or_url);
            let RepositoryConfig { url, credentials_file, cacert, public_key, .. } =
                config.repository.clone();
            assert_eq!((url.as_str(), credentials_file), ("s3://two", None), "not the first one's");
            assert_eq!((cacert.as_deref(), public_key.as_deref()), (Some("/ca"), Some("/pub")));
            assert_eq!(config.repository.signing_key.as_deref(), Some("/key"));
            assert_eq!(config.repository.retry_for, Span::seconds(7));
            assert_eq!((config.retention.keep_last, config.retention.keep_daily), (Some(3), None));
            assert!(config.repository.is_copy());
            assert_eq!(repository_names(&config), "primary usb");

            let switched_back = config.with_repository("primary").unwrap();
            assert_eq!(
                (switched_back.repository.url.as_str(), repository_names(&switched_back).as_str()),
                ("s3://one", "fra usb")
            );
            assert_eq!(switched_back.repository.credentials_file.as_deref(), Some("/one"));
            assert!(!switched_back.repository.is_copy());
        }

        for name_or_url in ["primary", "s3://one"] {
            let config = select(name_or_url);
            assert_eq!(
                (config.repository.url.as_str(), repository_names(&config).as_str()),
                ("s3://one", "fra usb")
            );
        }

        let unconfigured = select("s3://three");
        assert_eq!(
            (unconfigured.repository.url.as_str(), repository_names(&unconfigured).as_str()),
            ("s3://three", "primary fra usb")
        );

        let flags = [flag_override("--repository", "repository.url", "fro")];
        let error = resolve(file.clone(), &flags, Runner::Command).unwrap_err();
        let ResolveConfigError::Typed(problems) = error else { panic!("{error:?}") };
        assert!(problems[0].what.contains("primary, fra, usb"), "{problems:?}");

        // Other flags override the settings of the selected repository.
        let flags = [
            flag_override("--repository", "repository.url", "fra"),
            flag_override("--store-cacert", "repository.cacert", "/typed"),
        ];
        assert_eq!(resolve_for_command(file, &flags).repository.cacert.as_deref(), Some("/typed"));
    }

    #[test]
    fn problems_are_attributed_to_the_flag_or_the_file() {
        let rate_flag = |value: &str| flag_override("--rate-limit", "capture.rate_limit", value);

        let error = resolve(json!({}), &[rate_flag("1KiB")], Runner::Command).unwrap_err();
        let ResolveConfigError::Typed(problems) = error else { panic!("{error:?}") };
        assert_eq!(problems[0].path, "--rate-limit");

        let file = json!({"capture": {"rate_limit": "1KiB"}});
        let error = resolve(file, &[rate_flag("1MiB")], Runner::Command).unwrap_err();
        assert!(matches!(error, ResolveConfigError::File(_)), "{error:?}");
    }
}
