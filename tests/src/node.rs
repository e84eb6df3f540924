//! Nodes (`etcdr node`) that form one cluster on this machine.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::backup::Backup;
use crate::etcd::free_port;
use crate::fleet::until;
use crate::process::{Running, Said, run, wrapped};
use crate::versions::EtcdVersion;

/// One node. Dropping it kills etcdr and its etcd.
#[derive(Debug)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Its configuration; [`Node::write`] writes it to its file.
    pub config: Value,
    /// Where clients reach its etcd.
    pub client: String,
    /// The port of the agent's pages.
    pub port: u16,
    /// Variables of its process besides those of the place.
    pub environment: Vec<(String, String)>,
    file: PathBuf,
    log: PathBuf,
    running: Option<Running>,
}

impl Node {
    /// Nodes that are to form one cluster; not yet started.
    #[must_use]
    pub fn fleet(place: &Backup, version: &EtcdVersion, names: &[&str]) -> Vec<Self> {
        let peers: Vec<String> =
            names.iter().map(|_| format!("http://127.0.0.1:{}", free_port())).collect();
        let initial: Vec<String> =
            names.iter().zip(&peers).map(|(name, url)| format!("{name}={url}")).collect();
        let node = |(name, peer): (&&str, &String)| {
            Self::new(place, version, name, peer, &initial.join(","))
        };
        names.iter().zip(&peers).map(node).collect()
    }

    fn new(place: &Backup, version: &EtcdVersion, name: &str, peer: &str, initial: &str) -> Self {
        let (client, port) = (format!("http://127.0.0.1:{}", free_port()), free_port());
        let config = json!({
            "etcd": {"endpoint": client},
            "repository": {"url": place.repository, "retry_for": "3s"},
            "schedules": [{"name": "yearly", "cron": "0 0 1 1 *", "on_start": "wait"}],
            "maintenance": {"every": "2s"},
            "agent": {
                "name": name,
                "http": format!("127.0.0.1:{port}"),
                "admin": {"listen": ""},
                "grace": "5s",
            },
            "node": {
                "etcd_bin_dir": version.dir,
                "state_dir": place.path(&format!("{name}.state")),
                "grace": "10s",
                "flags": {
                    "name": name,
                    "data-dir": place.path(&format!("{name}.etcd")),
                    "listen-client-urls": client,
                    "advertise-client-urls": client,
                    "listen-peer-urls": peer,
                    "initial-advertise-peer-urls": peer,
                    "initial-cluster": initial,
                    "unsafe-no-fsync": true,
                    "bcrypt-cost": 4,
                },
            },
        });
        let file = PathBuf::from(place.path(&format!("{name}.yaml")));
        let log = PathBuf::from(place.path(&format!("{name}.log")));
        let (name, environment) = (name.to_owned(), Vec::new());
        let node = Self { name, config, client, port, environment, file, log, running: None };
        node.write();
        node
    }

    /// Writes the configuration.
    ///
    /// # Panics
    /// When that fails.
    pub fn write(&self) {
        let text = serde_json::to_vec_pretty(&self.config).expect("JSON, and so YAML");
        std::fs::write(&self.file, text).expect("a configuration file");
    }

    /// Starts etcdr, or starts it again after killing it; its etcd is left as it is.
    pub fn start(&mut self, place: &Backup) {
        self.start_with(place, &[]);
    }

    /// The same with more arguments.
    ///
    /// # Panics
    /// When it cannot be started.
    pub fn start_with(&mut self, place: &Backup, more: &[&str]) {
        let command = self.command(place, more);
        self.run(command);
    }

    /// The same, but another program starts it: `words` come before it.
    pub fn start_by(&mut self, place: &Backup, words: &[&str]) {
        let command = wrapped(&self.command(place, &[]), words);
        self.run(command);
    }

    fn command(&self, place: &Backup, more: &[&str]) -> Command {
        let file = self.file.display().to_string();
        let mut command = place.command(&[&["node", "--config", &file], more].concat());
        for name in ["ETCDR_REPOSITORY", "ETCDR_IDENTITY"] {
            command.env_remove(name);
        }
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    fn run(&mut self, mut command: Command) {
        self.running = None;
        let old = self.said();
        std::fs::write(self.log.with_extension("old"), old).expect("a log file");
        self.running = Some(Running::start(&mut command, &self.log));
    }

    /// Asks the node something by the command line.
    #[must_use]
    pub fn ask(&self, place: &Backup, words: &[&str]) -> Said {
        let file = self.file.display().to_string();
        place.run(&[&["node"], words, &["--config", &file]].concat())
    }

    /// The process of etcdr.
    ///
    /// # Panics
    /// When it was not started.
    pub fn process(&mut self) -> &mut Running {
        self.running.as_mut().expect("the node was started")
    }

    /// SIGKILL for etcdr; its etcd runs on.
    pub fn kill(&mut self) {
        self.running = None;
        // What it last said is not said of the next one.
    }

    /// SIGKILL for etcd.
    pub fn kill_etcd(&self) {
        if let Some(pid) = self.etcd_pid() {
            run(Path::new("/bin/kill"), &["-9".to_owned(), pid.to_string()]);
            until("etcd is gone", || !Path::new(&format!("/proc/{pid}/exe")).exists(), String::new);
        }
    }

    /// What the node says that it does; null before it says anything.
    #[must_use]
    pub fn status(&self) -> Value {
        let file = self.state("status.json");
        std::fs::read(file)
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok())
            .unwrap_or_default()
    }

    /// Process id of etcd, where the node runs one.
    #[must_use]
    pub fn etcd_pid(&self) -> Option<i64> {
        let pid = self.status()["etcd_pid"].as_i64()?;
        let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        line.contains(&self.data_dir().display().to_string()).then_some(pid)
    }

    /// Waits for a phase, with these words in its reason.
    #[track_caller]
    pub fn is(&self, phase: &str, why: &str) {
        let so = || {
            let status = self.status();
            status["phase"] == phase
                && status["why"].as_str().is_some_and(|text| text.contains(why))
        };
        until(&format!("{} is {phase}: {why}", self.name), so, || {
            format!("{:#}\n{}", self.status(), self.said())
        });
    }

    /// A file of its state folder.
    #[must_use]
    pub fn state(&self, name: &str) -> PathBuf {
        Path::new(self.config["node"]["state_dir"].as_str().unwrap_or_default()).join(name)
    }

    /// Its data directory.
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.config["node"]["flags"]["data-dir"].as_str().unwrap_or_default().into()
    }

    /// All that etcdr and etcd wrote.
    #[must_use]
    pub fn said(&self) -> String {
        let old = std::fs::read_to_string(self.log.with_extension("old")).unwrap_or_default();
        old + &std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until etcdr hears signals. Before that, one ends it as it ends any program.
    ///
    /// # Panics
    /// When it does not start.
    #[track_caller]
    pub fn hears(&mut self) {
        let pid = self.process().id();
        let caught = || {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"))?;
            u64::from_str_radix(caught.trim(), 16).ok()
        };
        const TERM: u64 = 1 << 14;
        let hears = || caught().is_some_and(|caught| caught & TERM != 0);
        until("etcdr hears signals", hears, || self.said());
    }

    /// Ends etcdr and etcd as a person does.
    ///
    /// # Panics
    /// When they do not end.
    #[track_caller]
    pub fn stop(&mut self) {
        self.hears();
        let mut running = self.running.take().expect("the node was started");
        running.signal("TERM");
        assert_eq!(running.wait(), 0, "{}", self.said());
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.running = None;
        std::thread::sleep(Duration::from_millis(1));
        if let Some(pid) = self.etcd_pid() {
            run(Path::new("/bin/kill"), &["-9".to_owned(), pid.to_string()]);
        }
    }
}
