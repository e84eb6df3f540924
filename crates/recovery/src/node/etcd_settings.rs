//! Validates the etcd settings that the operator configured, and builds etcd's command line.
//!
//! etcd ignores its flags if it has a configuration file. In that case, the supervisor writes a new
//! file that includes its own settings. Settings that could split the cluster in two are rejected.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use etcdr_platform::process_settings::ProcessSettings;
use etcdr_schemas::config::{FlagValue, NodeConfig, Problem};
use serde_json::{Map, Value};

/// The etcd settings that the supervisor rejects, each with the reason or the alternative.
const FORBIDDEN_SETTINGS: [(&str, &str); 8] = [
    ("config-file", "set node.config_file instead"),
    ("force-new-cluster", "it would create a second cluster from one member's data"),
    ("initial-cluster-state", "the supervisor sets it automatically"),
    ("discovery", "list the members in initial-cluster instead"),
    ("discovery-srv", "list the members in initial-cluster instead"),
    ("discovery-endpoints", "list the members in initial-cluster instead"),
    ("discovery-token", "list the members in initial-cluster instead"),
    ("discovery-config", "list the members in initial-cluster instead"),
];

const INITIAL_CLUSTER: &str = "initial-cluster";
const INITIAL_CLUSTER_STATE: &str = "initial-cluster-state";

/// The validated settings of one etcd member.
#[derive(Debug, Clone, PartialEq)]
pub struct EtcdSettings {
    process: ProcessSettings,
    data_dir: PathBuf,
}

/// The way in which a starting member finds or forms its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartMode {
    /// The member has existing data, which determines its cluster.
    Continued,
    /// The member is one of the initial members of a new cluster.
    New,
    /// The member joins an existing cluster. Contains the value of `--initial-cluster`, such as
    /// `a=URL,b=URL`, which includes this member.
    Joining(String),
}

/// The arguments and the configuration file with which etcd is started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandLine {
    /// The command-line arguments.
    pub args: Vec<String>,
    /// The content of the configuration file that `args` refers to, or `None` if etcd is started
    /// with flags.
    pub file: Option<Vec<u8>>,
}

impl EtcdSettings {
    /// Creates the settings from either `node.flags` or `node.config_file`, which `read` parses.
    ///
    /// # Errors
    /// Returns the problems of `read`, or every setting that the supervisor cannot accept.
    pub fn from_node(
        node: &NodeConfig,
        read: impl FnOnce(&Path) -> Result<Value, Vec<Problem>>,
    ) -> Result<Self, Vec<Problem>> {
        let Some(file) = &node.config_file else { return Self::from_flags(&node.flags) };
        if !node.flags.is_empty() {
            let what = "cannot be combined with node.config_file, because etcd reads either flags \
                        or a configuration file, but not both";
            return Err(vec![Problem::new("node.flags", what)]);
        }
        Self::from_file(read(Path::new(file))?)
    }

    /// Creates the settings from the flags in `node.flags`.
    ///
    /// # Errors
    /// Returns every setting that the supervisor cannot accept, each with its path in the
    /// configuration.
    pub fn from_flags(flags: &BTreeMap<String, FlagValue>) -> Result<Self, Vec<Problem>> {
        let to_json = |value: &FlagValue| match value {
            FlagValue::Switch(value) => Value::from(*value),
            FlagValue::Number(value) => Value::from(*value),
            FlagValue::Text(value) => Value::from(value.as_str()),
        };
        let values: Map<_, _> =
            flags.iter().map(|(name, it)| (name.clone(), to_json(it))).collect();
        let to_text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), Into::into);
        let flags = values.iter().map(|(name, value)| (name.clone(), to_text(value))).collect();
        Self::new(&values, ProcessSettings::from_flags(flags), "node.flags.")
    }

    /// Creates the settings from the parsed content of etcd's configuration file.
    ///
    /// # Errors
    /// Returns the same problems as [`EtcdSettings::from_flags`], or a problem if the document is
    /// not a mapping.
    pub fn from_file(document: Value) -> Result<Self, Vec<Problem>> {
        match document {
            Value::Object(values) => Self::new(
                &values,
                ProcessSettings::from_document(values.clone()),
                "node.config_file: ",
            ),
            _ => Err(vec![Problem::new("node.config_file", "expected a mapping of etcd settings")]),
        }
    }

    /// Returns `true` if etcd is told to start although its raft snapshot has v2 keys.
    pub(super) fn skips_v2_check(&self) -> bool {
        self.process.get("v2-deprecation") == Some("write-only-skip-check")
    }

    /// Validates `values`. The path of each reported problem starts with `path_prefix`.
    fn new(
        values: &Map<String, Value>,
        process: ProcessSettings,
        path_prefix: &str,
    ) -> Result<Self, Vec<Problem>> {
        let mut problems = Vec::new();
        for (name, reason) in FORBIDDEN_SETTINGS {
            let is_set = values.get(name).is_some_and(|value| !is_disabled(value));
            if is_set {
                problems.push(Problem::new(
                    format!("{path_prefix}{name}"),
                    format!("remove this setting: {reason}"),
                ));
            }
        }

        let strict_check = "strict-reconfig-check";
        if values.get(strict_check).is_some_and(is_disabled) {
            let reason = "must stay enabled, because it prevents membership changes that would \
                          cause a loss of quorum";
            problems.push(Problem::new(format!("{path_prefix}{strict_check}"), reason));
        }

        let data_dir = PathBuf::from(process.get("data-dir").unwrap_or_default());
        if !data_dir.is_absolute() {
            let reason = "must be set to an absolute path, such as /var/lib/etcd";
            problems.push(Problem::new(format!("{path_prefix}data-dir"), reason));
        }

        if problems.is_empty() { Ok(Self { process, data_dir }) } else { Err(problems) }
    }

    /// Returns the name of the member, or etcd's default name if none is set.
    #[must_use]
    pub fn name(&self) -> String {
        self.process.name().to_owned()
    }

    /// Returns the member's data directory.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Returns the dedicated WAL directory, or `None` if the WAL is in the data directory.
    #[must_use]
    pub fn wal_dir(&self) -> Option<PathBuf> {
        self.process.get("wal-dir").map(PathBuf::from)
    }

    /// Returns the member's peer URLs in sorted order, or etcd's default URL if none are set.
    #[must_use]
    pub fn peer_urls(&self) -> Vec<String> {
        self.advertised_peer_urls().unwrap_or_else(|| vec![self.process.peer_urls()])
    }

    /// Returns the URLs in `initial-advertise-peer-urls` in sorted order, or `None` if none are
    /// set.
    #[must_use]
    pub fn advertised_peer_urls(&self) -> Option<Vec<String>> {
        let mut urls = self.process.urls("initial-advertise-peer-urls", "");
        urls.sort();
        (!urls.is_empty()).then_some(urls)
    }

    /// Returns the client, peer and metrics URLs that etcd is configured to listen on. etcd's
    /// defaults are not included.
    #[must_use]
    pub fn listen_urls(&self) -> Vec<String> {
        self.process.listen_urls()
    }

    /// Builds the command line that starts the member. If the settings came from a configuration
    /// file, the caller must write the returned file content to `file`.
    #[must_use]
    pub fn command_line(&self, formation: &StartMode, file: &Path) -> CommandLine {
        let command = match formation {
            // etcd ignores these settings if the member already has data.
            StartMode::Continued => {
                let removed = [INITIAL_CLUSTER, "initial-cluster-token", INITIAL_CLUSTER_STATE];
                self.process.start_command(&removed, &[], file)
            }
            StartMode::New => {
                let state = (INITIAL_CLUSTER_STATE, "new");
                self.process.start_command(&[INITIAL_CLUSTER_STATE], &[state], file)
            }
            StartMode::Joining(members) => self.process.join_command(members, file),
        };
        CommandLine { args: command.arguments, file: command.config_file.map(String::into_bytes) }
    }
}

/// Returns `true` if a setting is null, false or empty.
fn is_disabled(value: &Value) -> bool {
    matches!(value, Value::Null | Value::Bool(false))
        || value.as_str().is_some_and(|text| text.is_empty() || text == "false")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse_settings(document: Value) -> Result<EtcdSettings, Vec<Problem>> {
        EtcdSettings::from_file(document)
    }

    #[test]
    fn unsafe_settings_are_rejected_by_name() {
        let valid = json!({"name": "a", "data-dir": "/d", "force-new-cluster": false});
        assert!(parse_settings(valid.clone()).is_ok());

        let invalid = [
            ("force-new-cluster", json!(true)),
            ("initial-cluster-state", json!("new")),
            ("strict-reconfig-check", json!(false)),
            ("strict-reconfig-check", json!("false")),
            ("discovery", json!("https://discovery.example/1")),
            ("discovery-token", json!("token")),
            ("discovery-config", json!({"discovery-token": "token"})),
            ("data-dir", json!("relative")),
            ("data-dir", json!(null)),
        ];
        for (name, value) in invalid {
            let mut document = valid.clone();
            document[name] = value;
            let problems = parse_settings(document).unwrap_err();
            assert!(problems[0].path.ends_with(name), "{name}: {problems:?}");
        }
    }

    #[test]
    fn command_line_overrides_initial_cluster_settings() {
        let document = json!({
            "name": "a", "data-dir": "/d", "initial-cluster": "a=http://a:2380",
            "client-transport-security": {"cert-file": "/c"},
        });
        let file = Path::new("/s/etcd.json");
        let member = parse_settings(document).unwrap();

        let joining = StartMode::Joining("a=http://a:2380,b=http://b:2380".to_owned());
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
        let member = EtcdSettings::from_flags(&flags).unwrap();
        let line = member.command_line(&StartMode::Continued, file);
        assert_eq!(line.args, ["--data-dir=/d", "--heartbeat-interval=50"]);
        let line = member.command_line(&StartMode::New, file);
        assert!(line.args.contains(&"--initial-cluster-state=new".to_owned()), "{line:?}");
    }
}
