//! etcd's own settings, as a person wrote them, and the command line that follows from them.
//!
//! With a configuration file etcd ignores its flags, and so a file is written anew with what the
//! node decides. What would make two clusters out of one is refused.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use etcdr_schemas::config::{FlagValue, Problem};
use serde_json::{Map, Value};

/// What a node does not let etcd do.
const REFUSED: [(&str, &str); 6] = [
    ("config-file", "set node.config_file instead"),
    ("force-new-cluster", "it would create a second cluster from one member's data"),
    ("initial-cluster-state", "the supervisor sets it automatically"),
    ("discovery", "list the members in initial-cluster instead"),
    ("discovery-srv", "list the members in initial-cluster instead"),
    ("discovery-endpoints", "list the members in initial-cluster instead"),
];

const INITIAL_CLUSTER: &str = "initial-cluster";
const INITIAL_TOKEN: &str = "initial-cluster-token";
const INITIAL_STATE: &str = "initial-cluster-state";

/// Settings of one etcd member.
#[derive(Debug, Clone, PartialEq)]
pub struct EtcdSettings {
    values: Map<String, Value>,
    from_file: bool,
    data_dir: PathBuf,
}

/// How a member begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Formation {
    /// It has data: they say which cluster it is of.
    Continued,
    /// It is one of the first members of a new cluster.
    New,
    /// It joins a cluster with these members, itself among them: `a=URL,b=URL`.
    Joining(String),
}

/// How etcd is started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandLine {
    /// Its arguments.
    pub args: Vec<String>,
    /// Content of the file that they name, where they name one.
    pub file: Option<Vec<u8>>,
}

impl EtcdSettings {
    /// Reads `node.flags`.
    ///
    /// # Errors
    /// Everything that a node cannot work with, with the path of its key.
    pub fn of_flags(flags: &BTreeMap<String, FlagValue>) -> Result<Self, Vec<Problem>> {
        let value = |value: &FlagValue| match value {
            FlagValue::Switch(value) => Value::from(*value),
            FlagValue::Number(value) => Value::from(*value),
            FlagValue::Text(value) => Value::from(value.as_str()),
        };
        let values = flags.iter().map(|(name, one)| (name.clone(), value(one))).collect();
        Self::new(values, false, "node.flags.")
    }

    /// Reads etcd's configuration file.
    ///
    /// # Errors
    /// As [`EtcdSettings::of_flags`].
    pub fn of_file(document: Value) -> Result<Self, Vec<Problem>> {
        match document {
            Value::Object(values) => Self::new(values, true, "node.config_file: "),
            _ => Err(vec![Problem::new("node.config_file", "expected a mapping of etcd settings")]),
        }
    }

    fn new(values: Map<String, Value>, from_file: bool, at: &str) -> Result<Self, Vec<Problem>> {
        let mut problems = Vec::new();
        for (name, why) in REFUSED {
            let set = values.get(name).is_some_and(|value| !is_off(value));
            if set {
                problems.push(Problem::new(
                    format!("{at}{name}"),
                    format!("remove this setting: {why}"),
                ));
            }
        }
        let strict = "strict-reconfig-check";
        if values.get(strict).is_some_and(is_off) {
            let why = "must stay enabled, because it prevents membership changes that would cause \
                       a loss of quorum";
            problems.push(Problem::new(format!("{at}{strict}"), why));
        }
        let data_dir = values.get("data-dir").map(text).unwrap_or_default();
        let data_dir = PathBuf::from(data_dir);
        if !data_dir.is_absolute() {
            let why = "must be set to an absolute path, such as /var/lib/etcd";
            problems.push(Problem::new(format!("{at}data-dir"), why));
        }
        if problems.is_empty() { Ok(Self { values, from_file, data_dir }) } else { Err(problems) }
    }

    fn get(&self, name: &str) -> Option<String> {
        self.values.get(name).map(text).filter(|text| !text.is_empty())
    }

    /// Name of the member.
    #[must_use]
    pub fn name(&self) -> String {
        self.get("name").unwrap_or_else(|| "default".to_owned())
    }

    /// Its data directory.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Its log, where that is outside.
    #[must_use]
    pub fn wal_dir(&self) -> Option<PathBuf> {
        self.get("wal-dir").map(PathBuf::from)
    }

    /// Where its peers reach it, sorted.
    #[must_use]
    pub fn peer_urls(&self) -> Vec<String> {
        self.advertised().unwrap_or_else(|| vec!["http://localhost:2380".to_owned()])
    }

    /// The same, where the settings say it.
    #[must_use]
    pub fn advertised(&self) -> Option<Vec<String>> {
        let mut urls = self.urls("initial-advertise-peer-urls");
        urls.sort();
        (!urls.is_empty()).then_some(urls)
    }

    /// Where it listens, as far as the settings say it.
    #[must_use]
    pub fn listens(&self) -> Vec<String> {
        let flags = ["listen-client-urls", "listen-peer-urls", "listen-metrics-urls"];
        flags.iter().flat_map(|flag| self.urls(flag)).collect()
    }

    fn urls(&self, name: &str) -> Vec<String> {
        let urls = self.get(name).unwrap_or_default();
        let urls = urls.split(',').map(|url| url.trim().to_owned());
        urls.filter(|url| !url.is_empty()).collect()
    }

    /// How the member is started. `file` is where the content of a configuration file goes.
    #[must_use]
    pub fn command_line(&self, formation: &Formation, file: &Path) -> CommandLine {
        let mut values = self.values.clone();
        let mut decided = |name: &str, value: Option<&str>| {
            values.remove(name);
            values.extend(value.map(|value| (name.to_owned(), Value::from(value))));
        };
        match formation {
            // etcd reads neither where there are data.
            Formation::Continued => {
                decided(INITIAL_CLUSTER, None);
                decided(INITIAL_TOKEN, None);
                decided(INITIAL_STATE, None);
            }
            Formation::New => decided(INITIAL_STATE, Some("new")),
            Formation::Joining(members) => {
                decided(INITIAL_CLUSTER, Some(members));
                decided(INITIAL_STATE, Some("existing"));
            }
        }
        if self.from_file {
            let mut json = serde_json::to_vec_pretty(&values).unwrap_or_default();
            json.push(b'\n');
            let args = vec![format!("--config-file={}", file.display())];
            return CommandLine { args, file: Some(json) };
        }
        let args = values.iter().map(|(name, value)| format!("--{name}={}", text(value)));
        CommandLine { args: args.collect(), file: None }
    }
}

fn is_off(value: &Value) -> bool {
    matches!(value, Value::Null | Value::Bool(false))
        || value.as_str().is_some_and(|text| text.is_empty() || text == "false")
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn settings(document: Value) -> Result<EtcdSettings, Vec<Problem>> {
        EtcdSettings::of_file(document)
    }

    #[test]
    fn what_would_split_a_cluster_is_refused_by_name() {
        let good = json!({"name": "a", "data-dir": "/d", "force-new-cluster": false});
        assert!(settings(good.clone()).is_ok());
        let bad = [
            ("force-new-cluster", json!(true)),
            ("initial-cluster-state", json!("new")),
            ("strict-reconfig-check", json!(false)),
            ("strict-reconfig-check", json!("false")),
            ("discovery", json!("https://discovery.example/1")),
            ("data-dir", json!("relative")),
            ("data-dir", json!(null)),
        ];
        for (name, value) in bad {
            let mut document = good.clone();
            document[name] = value;
            let problems = settings(document).unwrap_err();
            assert!(problems[0].path.ends_with(name), "{name}: {problems:?}");
        }
    }

    #[test]
    fn the_node_decides_how_a_member_begins() {
        let document = json!({
            "name": "a", "data-dir": "/d", "initial-cluster": "a=http://a:2380",
            "client-transport-security": {"cert-file": "/c"},
        });
        let (file, member) = (Path::new("/s/etcd.json"), settings(document).unwrap());
        let joining = Formation::Joining("a=http://a:2380,b=http://b:2380".to_owned());
        let line = member.command_line(&joining, file);
        assert_eq!(line.args, ["--config-file=/s/etcd.json"]);
        let written: Value = serde_json::from_slice(&line.file.unwrap()).unwrap();
        assert_eq!(written["initial-cluster-state"], "existing");
        assert_eq!(written["initial-cluster"], "a=http://a:2380,b=http://b:2380");
        assert_eq!(written["client-transport-security"]["cert-file"], "/c");
        let flags = [
            ("data-dir", FlagValue::Text("/d".to_owned())),
            ("initial-cluster", FlagValue::Text("a=http://a:2380".to_owned())),
            ("heartbeat-interval", FlagValue::Number(50)),
        ];
        let flags = flags.map(|(name, value)| (name.to_owned(), value)).into();
        let member = EtcdSettings::of_flags(&flags).unwrap();
        let line = member.command_line(&Formation::Continued, file);
        assert_eq!(line.args, ["--data-dir=/d", "--heartbeat-interval=50"]);
        let line = member.command_line(&Formation::New, file);
        assert!(line.args.contains(&"--initial-cluster-state=new".to_owned()), "{line:?}");
    }
}
