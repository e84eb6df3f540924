//! Runs several supervisors (`etcdr node`) that form one cluster on this host.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::backup::BackupFixture;
use crate::etcd::free_port;
use crate::fleet::wait_until;
use crate::process::{BackgroundProcess, CommandOutput, find_processes, send_signal, wrap_command};
use crate::trees::remove_tree;
use crate::versions::EtcdVersion;

/// An `etcdr node` process and its configuration. Dropping it kills etcdr and its etcd.
#[derive(Debug)]
pub struct Node {
    /// The name of the node and of its etcd member.
    pub name: String,
    /// The configuration. Changes take effect only after [`Node::write_config`] saves them.
    pub config: Value,
    /// The client URL of the node's etcd.
    pub client_url: String,
    /// The port of the agent's HTTP server.
    pub port: u16,
    /// Environment variables for the process, in addition to those of the fixture.
    pub environment: Vec<(String, String)>,
    config_path: PathBuf,
    log_path: PathBuf,
    process: Option<BackgroundProcess>,
    /// The status that the previous supervisor left behind, until the current one replaces it.
    previous_status: Value,
}

impl Node {
    /// Configures one node per name, as the members of one cluster, without starting them.
    #[must_use]
    pub fn new_cluster(
        fixture: &BackupFixture,
        version: &EtcdVersion,
        names: &[&str],
    ) -> Vec<Self> {
        let peers: Vec<String> =
            names.iter().map(|_| format!("http://127.0.0.1:{}", free_port())).collect();
        let initial_cluster: Vec<String> =
            names.iter().zip(&peers).map(|(name, url)| format!("{name}={url}")).collect();

        let new_node = |(name, peer): (&&str, &String)| {
            Self::new(fixture, version, name, peer, &initial_cluster.join(","))
        };
        names.iter().zip(&peers).map(new_node).collect()
    }

    fn new(
        fixture: &BackupFixture,
        version: &EtcdVersion,
        name: &str,
        peer: &str,
        initial_cluster: &str,
    ) -> Self {
        let client = format!("http://127.0.0.1:{}", free_port());
        let port = free_port();
        let config = json!({
            "etcd": {"endpoint": client},
            "repository": {"url": fixture.repository, "retry_for": "3s"},
            "schedules": [{"name": "yearly", "cron": "0 0 1 1 *", "on_start": "wait"}],
            "capture": {"nice": 0},
            "maintenance": {"every": "2s"},
            "agent": {
                "name": name,
                "http": format!("127.0.0.1:{port}"),
                "admin": {"listen": ""},
                "grace": "10s",
            },
            "node": {
                "etcd_bin_dir": version.dir,
                "state_dir": fixture.path(&format!("{name}.state")),
                "grace": "20s",
                "flags": {
                    "name": name,
                    "data-dir": fixture.path(&format!("{name}.etcd")),
                    "listen-client-urls": client,
                    "advertise-client-urls": client,
                    "listen-peer-urls": peer,
                    "initial-advertise-peer-urls": peer,
                    "initial-cluster": initial_cluster,
                    "unsafe-no-fsync": true,
                    "bcrypt-cost": 4,
                },
            },
        });

        let config_path = PathBuf::from(fixture.path(&format!("{name}.yaml")));
        let log_path = PathBuf::from(fixture.path(&format!("{name}.log")));
        let name = name.to_owned();
        let environment = Vec::new();
        let node = Self {
            name,
            config,
            client_url: client,
            port,
            environment,
            config_path,
            log_path,
            process: None,
            previous_status: Value::Null,
        };
        node.write_config();
        node
    }

    /// Writes the configuration to the node's configuration file.
    ///
    /// # Panics
    /// Panics if the file cannot be written.
    pub fn write_config(&self) {
        let text = serde_json::to_vec_pretty(&self.config).expect("JSON, and so YAML");
        std::fs::write(&self.config_path, text).expect("a configuration file");
    }

    /// Starts etcdr, killing the previous etcdr process if there is one. A running etcd is not
    /// affected.
    pub fn start(&mut self, fixture: &BackupFixture) {
        self.start_with_args(fixture, &[]);
    }

    /// Starts or restarts etcdr with additional arguments.
    ///
    /// # Panics
    /// Panics if the process cannot be started.
    pub fn start_with_args(&mut self, fixture: &BackupFixture, extra_args: &[&str]) {
        let command = self.command(fixture, extra_args);
        self.spawn(command);
    }

    /// Starts or restarts etcdr through the command `wrapper`.
    pub fn start_wrapped(&mut self, fixture: &BackupFixture, wrapper: &[&str]) {
        let command = wrap_command(&self.command(fixture, &[]), wrapper);
        self.spawn(command);
    }

    fn command(&self, fixture: &BackupFixture, extra_args: &[&str]) -> Command {
        let config_path = self.config_path.display().to_string();
        let mut command =
            fixture.command(&[&["node", "--config", &config_path], extra_args].concat());
        for name in ["ETCDR_REPOSITORY", "ETCDR_IDENTITY"] {
            command.env_remove(name);
        }
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    fn spawn(&mut self, mut command: Command) {
        self.process = None;
        self.previous_status = self.status();
        let earlier_log = self.log();
        std::fs::write(self.log_path.with_extension("old"), earlier_log).expect("a log file");
        self.process = Some(BackgroundProcess::start(&mut command, &self.log_path));
    }

    /// Sends SIGHUP, which is expected to replace the supervisor with a new one.
    pub fn reload(&mut self) {
        self.previous_status = self.status();
        self.process().signal("HUP");
    }

    /// Runs an `etcdr node` subcommand with this node's configuration.
    #[must_use]
    pub fn run_subcommand(&self, fixture: &BackupFixture, args: &[&str]) -> CommandOutput {
        let config_path = self.config_path.display().to_string();
        fixture.run(&[&["node"], args, &["--config", &config_path]].concat())
    }

    /// Returns the etcdr process.
    ///
    /// # Panics
    /// Panics if the node has not been started.
    pub fn process(&mut self) -> &mut BackgroundProcess {
        self.process.as_mut().expect("the node was started")
    }

    /// Kills etcdr with SIGKILL, leaving its etcd running.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Kills the node's etcd with SIGKILL, and waits for it to exit.
    pub fn kill_etcd(&self) {
        if let Some(pid) = self.etcd_pid() {
            send_signal(pid, "KILL");
            wait_until(
                "etcd is gone",
                || !Path::new(&format!("/proc/{pid}/exe")).exists(),
                String::new,
            );
        }
    }

    /// Kills the node's etcd and deletes its data directory. The supervisor is suspended meanwhile,
    /// because it would restart etcd on whatever data is left after a second.
    ///
    /// # Panics
    /// Panics if the node has not been started, or if the directory cannot be deleted.
    pub fn kill_etcd_and_delete_data(&self) {
        let supervisor = self.process.as_ref().expect("the node was started");
        supervisor.signal("STOP");
        self.kill_etcd();
        remove_tree(self.data_dir()).expect("a data directory");
        supervisor.signal("CONT");
    }

    /// Returns the contents of the node's `status.json`, or null if the file is missing or invalid.
    #[must_use]
    pub fn status(&self) -> Value {
        let file = self.state_file("status.json");
        std::fs::read(file)
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok())
            .unwrap_or_default()
    }

    /// Returns the process ID of the node's etcd, or `None` if etcd is not running.
    #[must_use]
    pub fn etcd_pid(&self) -> Option<i64> {
        let pid = self.status()["etcd_pid"].as_i64()?;
        let cmdline = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        cmdline.contains(&self.data_dir().display().to_string()).then_some(pid)
    }

    /// Waits until the current supervisor is in `phase` and the reason in its status contains
    /// `reason`.
    #[track_caller]
    pub fn wait_for_phase(&self, phase: &str, reason: &str) {
        let is_in_phase = || {
            let status = self.status();
            status != self.previous_status
                && status["phase"] == phase
                && status["why"].as_str().is_some_and(|text| text.contains(reason))
        };
        wait_until(&format!("{} is {phase}: {reason}", self.name), is_in_phase, || {
            format!("{:#}\n{}", self.status(), self.log())
        });
    }

    /// Returns the path of a file in the node's state directory.
    #[must_use]
    pub fn state_file(&self, name: &str) -> PathBuf {
        Path::new(self.config["node"]["state_dir"].as_str().unwrap_or_default()).join(name)
    }

    /// Returns etcd's data directory.
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.config["node"]["flags"]["data-dir"].as_str().unwrap_or_default().into()
    }

    /// Returns the combined output of etcdr and etcd, including earlier runs.
    #[must_use]
    pub fn log(&self) -> String {
        let earlier_log =
            std::fs::read_to_string(self.log_path.with_extension("old")).unwrap_or_default();
        earlier_log + &std::fs::read_to_string(&self.log_path).unwrap_or_default()
    }

    /// Waits until etcdr has installed its SIGTERM handler. Until then, the signal would terminate
    /// etcdr immediately.
    ///
    /// # Panics
    /// Panics if the handler is not installed in time.
    #[track_caller]
    pub fn wait_for_signal_handler(&mut self) {
        self.process().wait_for_signal_handlers();
    }

    /// Stops etcdr and its etcd gracefully with SIGTERM.
    ///
    /// # Panics
    /// Panics if etcdr does not exit successfully in time.
    #[track_caller]
    pub fn stop(&mut self) {
        self.wait_for_signal_handler();
        let mut process = self.process.take().expect("the node was started");
        process.signal("TERM");
        assert_eq!(process.wait(), 0, "{}", self.log());
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.process = None;
        // The status does not yet name an etcd that has just started.
        let data_dir = self.data_dir().display().to_string();
        if !data_dir.is_empty() {
            for pid in find_processes(&data_dir) {
                send_signal(pid, "KILL");
            }
        }
    }
}
