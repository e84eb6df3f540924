//! Merges the settings of a server: its variables, its configuration file, that file's drop-ins
//! and its flags. Later ones win.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use etcdr_setup::support::go_yaml;
use serde_json::Value;

use crate::process_settings::is_true;
use crate::systemd::units::{Service, UnitError, UnitFiles};

/// The variables that a recovery depends on, without their prefix, each with its setting.
const VARIABLES: [(&str, &str); 11] = [
    ("TOKEN", "token"),
    ("TOKEN_FILE", "token-file"),
    ("URL", "server"),
    ("CLUSTER_INIT", "cluster-init"),
    ("CLUSTER_RESET", "cluster-reset"),
    ("DATA_DIR", "data-dir"),
    ("NODE_NAME", "node-name"),
    ("DATASTORE_ENDPOINT", "datastore-endpoint"),
    ("KUBECONFIG_OUTPUT", "write-kubeconfig"),
    ("SUPERVISOR_PORT", "supervisor-port"),
    ("CONFIG_FILE", "config"),
];
const SHORT_FLAGS: [(&str, &str); 6] = [
    ("t", "token"),
    ("s", "server"),
    ("d", "data-dir"),
    ("c", "config"),
    ("i", "node-ip"),
    ("o", "write-kubeconfig"),
];
/// The ends of the names of the flags whose values are secret.
const SECRET_FLAGS: [&str; 4] = ["token", "secret", "secret-key", "access-key"];

/// The settings of a server. They contain secrets.
pub(super) struct ServerSettings {
    values: BTreeMap<String, String>,
    /// The name of each flag, with the words that make it up.
    flags: Vec<(String, Vec<String>)>,
    working_dir: PathBuf,
    pub(super) config_file: PathBuf,
    /// The configuration file and its drop-ins, as far as they exist.
    pub(super) files: Vec<PathBuf>,
}

impl ServerSettings {
    pub(super) fn read(
        service: &Service,
        distribution: &str,
        files: &UnitFiles<'_>,
    ) -> Result<Self, UnitError> {
        let mut values = BTreeMap::new();
        for (variable, name) in VARIABLES {
            let variable = format!("{}_{variable}", distribution.to_uppercase());
            if let Some(value) = service.environment.get(&variable) {
                values.insert(name.to_owned(), value.clone());
            }
        }

        let flags = group_flags(service.arguments.get(1..).unwrap_or_default());
        let given: BTreeMap<_, _> =
            flags.iter().map(|(name, words)| (name.clone(), flag_value(words).into())).collect();

        // This is the only variable that takes precedence over its flag.
        let default = format!("/etc/rancher/{distribution}/config.yaml");
        let config_file = values.get("config").or(given.get("config")).unwrap_or(&default);
        let config_file = service.working_dir.join(config_file);

        let mut paths = vec![config_file.clone()];
        let directory = PathBuf::from(format!("{}.d", config_file.display()));
        for name in files.list(&directory) {
            let path = directory.join(name);
            if path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml") {
                paths.push(path);
            }
        }

        let mut found = Vec::new();
        for path in paths {
            if let Some(text) = files.read(&path)? {
                merge_file(&mut values, &path, &text)?;
                found.push(path);
            }
        }
        values.extend(given);

        let working_dir = service.working_dir.clone();
        Ok(Self { values, flags, working_dir, config_file, files: found })
    }

    /// Returns the value of a setting. Commas separate the items of a list.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub(super) fn is_enabled(&self, name: &str) -> bool {
        self.get(name).is_some_and(is_true)
    }

    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        Some(self.working_dir.join(self.get(name)?).components().collect())
    }

    pub(super) fn argument(&self, name: &str) -> Option<&str> {
        self.flags.iter().rfind(|(flag, _)| flag == name).map(|(_, words)| flag_value(words))
    }

    /// Returns the unit's flags, except for those whose names are `excluded`.
    pub(super) fn flags_without(&self, excluded: impl Fn(&str) -> bool) -> Vec<String> {
        let kept = self.flags.iter().filter(|(name, _)| !excluded(name));
        kept.flat_map(|(_, words)| words.clone()).collect()
    }

    /// Returns the flags that give a reset in a shell the settings of the unit.
    pub(super) fn printable_flags(&self) -> Vec<String> {
        let mut flags = self.flags_without(|name| {
            name == "server" || SECRET_FLAGS.iter().any(|end| name.ends_with(end))
        });
        for name in ["config", "data-dir", "node-name"] {
            if self.argument(name).is_none()
                && let Some(value) = self.get(name)
            {
                flags.push(format!("--{name}={value}"));
            }
        }
        flags
    }
}

fn group_flags(arguments: &[String]) -> Vec<(String, Vec<String>)> {
    let mut flags = Vec::new();
    let mut words = arguments.iter().peekable();
    while let Some(word) = words.next() {
        let name = long_flag_name(word);
        let needs_value = name.ends_with("-arg") || name.ends_with("token");

        let mut group = vec![word.clone()];
        if !word.contains('=')
            && let Some(value) = words.next_if(|next| needs_value || !next.starts_with('-'))
        {
            group.push(value.clone());
        }
        flags.push((name.to_owned(), group));
    }
    flags
}

fn long_flag_name(word: &str) -> &str {
    let name = word.trim_start_matches('-').split('=').next().unwrap_or_default();
    match SHORT_FLAGS.iter().find(|(short, _)| *short == name) {
        Some((_, long)) => long,
        None => name,
    }
}

fn flag_value(words: &[String]) -> &str {
    match words {
        [_, value] => value,
        [word, ..] if let Some((_, value)) = word.split_once('=') => value,
        _ => "true",
    }
}

/// Applies one configuration file. A key that ends in `+` appends to a list.
fn merge_file(
    values: &mut BTreeMap<String, String>,
    path: &Path,
    text: &str,
) -> Result<(), String> {
    let document = match go_yaml::parse(text) {
        Some(Value::Object(document)) => document,
        Some(Value::Null) => return Ok(()),
        _ => return Err(format!("{} is not a valid YAML mapping", path.display())),
    };

    for (key, value) in document {
        let name = key.trim_end_matches('+');
        let text = match values.get(name) {
            Some(earlier) if name != key => format!("{earlier},{}", to_text(&value)),
            _ => to_text(&value),
        };
        values.insert(name.to_owned(), text);
    }
    Ok(())
}

fn to_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(to_text).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}
