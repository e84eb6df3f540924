//! Determines the settings of an etcd process from its flags, variables and configuration file.
//!
//! With a configuration file, etcd ignores all flags and variables.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use etcdr_setup::support::go_yaml;
use serde_json::{Map, Value};

use super::file_flags::required_files;

/// The settings with which a member without data finds its cluster.
const BOOTSTRAP_SETTINGS: [&str; 7] = [
    "initial-cluster",
    "initial-cluster-state",
    "discovery",
    "discovery-srv",
    "discovery-endpoints",
    "discovery-token",
    "discovery-config",
];
/// The TLS sections of the configuration file, each with the prefix of the equivalent flags.
const TLS_SECTIONS: [(&str, &str); 2] =
    [("client-transport-security", ""), ("peer-transport-security", "peer-")];

/// The settings that an etcd process starts with.
#[derive(Debug, Clone, PartialEq)]
pub struct ProcessSettings {
    /// The effective settings, by the name of their flag.
    values: BTreeMap<String, String>,
    /// The flags on the command line, in order.
    flags: Vec<(String, String)>,
    /// The content of the configuration file.
    document: Option<Map<String, Value>>,
    config_file: Option<PathBuf>,
    working_dir: PathBuf,
}

/// The way to start etcd with changed settings.
#[derive(Debug)]
pub struct StartCommand {
    /// The arguments, without the program.
    pub arguments: Vec<String>,
    /// The variables to remove, because etcd exits if both a flag and its variable are set.
    pub(crate) unset_variables: Vec<String>,
    /// The content of the configuration file that `arguments` refers to, if any.
    pub config_file: Option<String>,
}

impl ProcessSettings {
    /// Creates the settings of a process that has only these flags.
    pub fn from_flags(flags: Vec<(String, String)>) -> Self {
        let values = flags.iter().cloned().collect();
        Self { values, flags, document: None, config_file: None, working_dir: PathBuf::new() }
    }

    /// Creates the settings of a process whose configuration file has this content.
    pub fn from_document(document: Map<String, Value>) -> Self {
        let values = flatten_config_file(&document);
        Self { values, document: Some(document), ..Self::from_flags(Vec::new()) }
    }

    /// Reads the settings of a process with these arguments and variables. `read_file` returns the
    /// text of a file, or `None` if it does not exist.
    pub(crate) fn read<E: From<String>>(
        arguments: &[String],
        environment: &BTreeMap<String, String>,
        working_dir: PathBuf,
        read_file: impl Fn(&Path) -> Result<Option<String>, E>,
    ) -> Result<Self, E> {
        let flags = parse_flags(arguments)?;

        let mut values = BTreeMap::new();
        for (variable, value) in environment {
            if let Some(name) = flag_of_variable(variable) {
                values.insert(name, value.clone());
            }
        }
        values.extend(flags.clone());
        let mut settings = Self { values, working_dir, ..Self::from_flags(flags) };

        if let Some(path) = settings.path("config-file") {
            let Some(text) = read_file(&path)? else {
                return Err(format!("{} does not exist", path.display()).into());
            };
            let Some(Value::Object(document)) = go_yaml::parse(&text) else {
                return Err(format!("{} is not a valid YAML mapping", path.display()).into());
            };
            settings.values = flatten_config_file(&document);
            settings.config_file = Some(path);
            settings.document = Some(document);
        }
        Ok(settings)
    }

    /// Returns the last value of a flag on the command line.
    pub(crate) fn argument(&self, name: &str) -> Option<&str> {
        let (_, value) = self.flags.iter().rfind(|(flag, _)| flag == name)?;
        Some(value)
    }

    /// Returns the value of a setting, or `None` if it is missing or empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        let value = self.values.get(name)?;
        if value.is_empty() { None } else { Some(value) }
    }

    /// Returns `true` if a Boolean setting is enabled.
    pub(crate) fn is_enabled(&self, name: &str) -> bool {
        self.get(name).is_some_and(is_true)
    }

    /// Returns the absolute path in a setting.
    pub(crate) fn path(&self, name: &str) -> Option<PathBuf> {
        Some(self.to_absolute(self.get(name)?))
    }

    fn to_absolute(&self, path: &str) -> PathBuf {
        self.working_dir.join(path).components().collect()
    }

    /// Returns the member's name, which is `default` unless it is set.
    pub fn name(&self) -> &str {
        self.get("name").unwrap_or("default")
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        match self.path("data-dir") {
            Some(path) => path,
            None => self.working_dir.join(format!("{}.etcd", self.name())),
        }
    }

    /// Returns the directory that contains the WAL files.
    pub(crate) fn wal_dir(&self) -> PathBuf {
        self.path("wal-dir").unwrap_or_else(|| self.data_dir().join("member/wal"))
    }

    /// Returns `true` if the peer URLs are set. Otherwise, no other host can be a member.
    pub(crate) fn has_peer_urls(&self) -> bool {
        self.get("initial-advertise-peer-urls").is_some()
    }

    /// Returns the advertised peer URLs, separated by commas.
    pub fn peer_urls(&self) -> String {
        self.urls("initial-advertise-peer-urls", "http://localhost:2380").join(",")
    }

    /// Returns the advertised client URLs, followed by those that etcd listens on.
    pub(crate) fn client_urls(&self) -> Vec<String> {
        let mut urls = self.urls("advertise-client-urls", "");
        for url in self.urls("listen-client-urls", "http://localhost:2379") {
            urls.push(url.replace("//0.0.0.0:", "//127.0.0.1:"));
        }
        urls
    }

    /// Returns the URLs in a comma-separated setting, or else those in `default`.
    pub fn urls(&self, name: &str, default: &str) -> Vec<String> {
        let urls = self.get(name).unwrap_or(default).split(',').map(str::trim);
        urls.filter(|url| !url.is_empty()).map(str::to_owned).collect()
    }

    /// Returns the client, peer and metrics URLs that etcd listens on, without etcd's defaults.
    pub fn listen_urls(&self) -> Vec<String> {
        let names = ["listen-client-urls", "listen-peer-urls", "listen-metrics-urls"];
        names.iter().flat_map(|name| self.urls(name, "")).collect()
    }

    pub(crate) fn config_file(&self) -> Option<&Path> {
        self.config_file.as_deref()
    }

    /// Returns the certificates and keys that etcd reads.
    pub(crate) fn referenced_files(&self) -> Vec<PathBuf> {
        let flags = self.values.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let mut files: Vec<_> =
            required_files(flags).into_iter().map(|path| self.to_absolute(path)).collect();
        files.sort();
        files.dedup();
        files
    }

    /// Returns the command that joins `initial_cluster`. A changed configuration file is expected
    /// at `config_path`.
    pub fn join_command(&self, initial_cluster: &str, config_path: &Path) -> StartCommand {
        let added = [("initial-cluster", initial_cluster), ("initial-cluster-state", "existing")];
        self.start_command(&BOOTSTRAP_SETTINGS, &added, config_path)
    }

    /// Returns the command that starts etcd without the `removed` settings and with the `added`
    /// ones. A changed configuration file is expected at `config_path`.
    pub fn start_command(
        &self,
        removed: &[&str],
        added: &[(&str, &str)],
        config_path: &Path,
    ) -> StartCommand {
        if let Some(document) = &self.document {
            let mut document = document.clone();
            document.retain(|name, _| !removed.contains(&name.as_str()));
            for &(name, value) in added {
                document.insert(name.to_owned(), value.into());
            }
            return StartCommand {
                arguments: vec![format!("--config-file={}", config_path.display())],
                unset_variables: vec![variable_of_flag("config-file")],
                config_file: Some(format!("{:#}\n", Value::Object(document))),
            };
        }

        let mut arguments = Vec::new();
        for (name, value) in &self.flags {
            if !removed.contains(&name.as_str()) {
                arguments.push(format!("--{name}={value}"));
            }
        }
        for (name, value) in added {
            arguments.push(format!("--{name}={value}"));
        }
        StartCommand {
            arguments,
            unset_variables: removed.iter().copied().map(variable_of_flag).collect(),
            config_file: None,
        }
    }
}

/// Returns the flag that a variable of etcd stands for, or `None` for any other name.
pub fn flag_of_variable(name: &str) -> Option<String> {
    Some(name.strip_prefix("ETCD_")?.to_lowercase().replace('_', "-"))
}

fn variable_of_flag(name: &str) -> String {
    format!("ETCD_{}", name.to_uppercase().replace('-', "_"))
}

/// Parses the arguments of an etcd server, which are all flags. A flag without a value is `true`.
fn parse_flags(arguments: &[String]) -> Result<Vec<(String, String)>, String> {
    let mut flags = Vec::new();
    let mut words = arguments.iter().peekable();

    while let Some(word) = words.next() {
        let flag = word.strip_prefix('-').ok_or("it does not run etcd as a member")?;
        let flag = flag.trim_start_matches('-');
        if let Some((name, value)) = flag.split_once('=') {
            flags.push((name.to_owned(), value.to_owned()));
        } else if let Some(value) = words.next_if(|next| is_flag_value(next)) {
            flags.push((flag.to_owned(), value.clone()));
        } else {
            flags.push((flag.to_owned(), "true".to_owned()));
        }
    }
    Ok(flags)
}

/// Returns `true` unless `word` is a flag. A negative number starts with a dash too.
fn is_flag_value(word: &str) -> bool {
    !word.starts_with('-') || word.parse::<i64>().is_ok()
}

/// Returns `true` unless the value of a Boolean flag is one of Go's spellings of `false`.
pub(crate) fn is_true(value: &str) -> bool {
    !matches!(value.to_lowercase().as_str(), "false" | "f" | "0")
}

/// Returns the settings of a configuration file under the names of the equivalent flags.
fn flatten_config_file(document: &Map<String, Value>) -> BTreeMap<String, String> {
    let mut sections = vec![(document, "")];
    for (name, prefix) in TLS_SECTIONS {
        if let Some(Value::Object(section)) = document.get(name) {
            sections.push((section, prefix));
        }
    }

    let mut values = BTreeMap::new();
    for (section, prefix) in sections {
        for (name, value) in section {
            let text = match value {
                Value::Null => continue,
                Value::String(text) => text.clone(),
                other => other.to_string(),
            };
            values.insert(format!("{prefix}{name}"), text);
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    /// etcd rejects a discovery token without endpoints, and any discovery beside a member list.
    #[test]
    fn join_drops_every_setting_of_the_discovery_service() {
        let flags =
            ["discovery-endpoints", "discovery-token"].map(|name| (name.into(), "x".into()));
        let document = Map::from_iter([("discovery-config".to_owned(), Value::Object(Map::new()))]);
        for settings in
            [ProcessSettings::from_flags(flags.into()), ProcessSettings::from_document(document)]
        {
            let command = settings.join_command("a=u", Path::new("/c"));
            let passed = command.config_file.unwrap_or(command.arguments.concat());
            assert!(passed.contains("a=u") && !passed.contains("discovery"), "{passed}");
        }
    }
}
