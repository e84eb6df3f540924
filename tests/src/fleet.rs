//! Runs agents next to the members of a test cluster, and waits for their results.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::backup::BackupFixture;
use crate::etcd::{Cluster, free_port};
use crate::process::{BackgroundProcess, wrap_command};

/// The time that [`wait_until`] waits for a condition before it fails the test.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(30);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for reading an HTTP response.
const HTTP_TIMEOUT: Duration = Duration::from_secs(30);

/// An `etcdr agent` process and its configuration.
#[derive(Debug)]
pub struct Agent {
    /// The agent's name.
    pub name: String,
    /// The configuration. Changes take effect only after [`Agent::write_config`] saves them.
    pub config: Value,
    /// The port of the agent's HTTP server.
    pub port: u16,
    config_path: PathBuf,
    log_path: PathBuf,
    process: Option<BackgroundProcess>,
}

impl Agent {
    /// Configures an agent for the member at `endpoint`, without starting it. The agent uses the
    /// fixture's repository and has one schedule, named `often`.
    ///
    /// # Panics
    /// Panics if the configuration file cannot be written.
    #[must_use]
    pub fn new(fixture: &BackupFixture, name: &str, endpoint: &str, cron: &str) -> Self {
        let port = free_port();
        let config = json!({
            "etcd": {"endpoint": endpoint},
            "repository": {"url": fixture.repository, "retry_for": "3s"},
            "schedules": [{"name": "often", "cron": cron}],
            // At the default priority, other tests can starve the agent until its requests expire.
            "capture": {"retry_pause": "200ms", "nice": 0},
            "maintenance": {"every": "2s"},
            "agent": {
                "name": name,
                "http": format!("127.0.0.1:{port}"),
                "admin": {"listen": format!("unix://{}", fixture.path(&format!("{name}.sock")))},
                "takeover": "30s",
                "grace": "20s",
            },
        });

        let config_path = PathBuf::from(fixture.path(&format!("{name}.yaml")));
        let log_path = PathBuf::from(fixture.path(&format!("{name}.log")));
        let agent =
            Self { name: name.to_owned(), config, port, config_path, log_path, process: None };
        agent.write_config();
        agent
    }

    /// Shortens the takeover period, for a test that waits for it to pass.
    ///
    /// An agent abandons a commit that takes half of the period, so a shorter one would not survive
    /// a brief stall of the host.
    #[must_use]
    pub fn with_short_takeover(mut self) -> Self {
        self.config["agent"]["takeover"] = "10s".into();
        self.write_config();
        self
    }

    /// Writes the configuration to the agent's configuration file.
    ///
    /// # Panics
    /// Panics if the file cannot be written.
    pub fn write_config(&self) {
        let text = serde_json::to_vec_pretty(&self.config).expect("JSON, and so YAML");
        // A running agent rereads the file periodically, and must not find it truncated.
        let staged_path = self.config_path.with_extension("staged");
        std::fs::write(&staged_path, text).expect("a configuration file");
        std::fs::rename(staged_path, &self.config_path).expect("a configuration file");
    }

    /// Returns the path of the configuration file.
    #[must_use]
    pub fn config_file(&self) -> &Path {
        &self.config_path
    }

    /// Starts or restarts the agent. The log of earlier runs is preserved.
    ///
    /// # Panics
    /// Panics if the process cannot be started.
    pub fn start(&mut self, fixture: &BackupFixture) {
        self.start_wrapped(fixture, &[]);
    }

    /// Starts the agent through the command `wrapper`, which must `exec` its remaining arguments.
    ///
    /// # Panics
    /// Panics if the process cannot be started.
    pub fn start_wrapped(&mut self, fixture: &BackupFixture, wrapper: &[&str]) {
        self.kill_and_archive_log();

        let config_path = self.config_path.display().to_string();
        let mut command = fixture.command(&["agent", "--config", &config_path]);
        // These variables are meant for the fixture's other commands, not for the agent.
        for name in ["ETCDR_REPOSITORY", "ETCDR_IDENTITY", "ETCDCTL_ENDPOINTS"] {
            command.env_remove(name);
        }
        if !wrapper.is_empty() {
            command = wrap_command(&command, wrapper);
        }

        self.process = Some(BackgroundProcess::start(&mut command, &self.log_path));
    }

    fn kill_and_archive_log(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill();

            let current_log = std::fs::read(&self.log_path).unwrap_or_default();
            let archive_path = self.log_path.with_extension("old");
            let mut archived_log = std::fs::read(&archive_path).unwrap_or_default();
            archived_log.extend(current_log);
            std::fs::write(archive_path, archived_log).expect("a log file");
        }
    }

    /// Returns the agent's process.
    ///
    /// # Panics
    /// Panics if the agent has not been started.
    pub fn process(&mut self) -> &mut BackgroundProcess {
        self.process.as_mut().expect("the agent was started")
    }

    /// Returns the agent's current resident memory in bytes.
    ///
    /// # Panics
    /// Panics if the agent is not running.
    #[must_use]
    pub fn resident_bytes(&mut self) -> u64 {
        let status_path = format!("/proc/{}/status", self.process().id());
        let status = std::fs::read_to_string(status_path).expect("the agent lives");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("its memory");
        let kibibytes: u64 = line.trim().trim_end_matches(" kB").parse().expect("a number");
        kibibytes << 10
    }

    /// Kills the agent with SIGKILL.
    pub fn kill(&mut self) {
        self.kill_and_archive_log();
    }

    /// Returns the agent's complete log, including earlier runs.
    #[must_use]
    pub fn log(&self) -> String {
        let archived_log =
            std::fs::read_to_string(self.log_path.with_extension("old")).unwrap_or_default();
        archived_log + &std::fs::read_to_string(&self.log_path).unwrap_or_default()
    }

    /// Requests `path` from the agent, and returns the status code and the response with its
    /// headers. The status code is 0 if the agent is not listening.
    ///
    /// # Panics
    /// Panics if the agent does not respond in time.
    #[must_use]
    #[track_caller]
    pub fn http_get(&self, path: &str) -> (u16, String) {
        http_get(self.port, path)
    }

    /// Returns the agent's status from `/status.json`.
    ///
    /// # Panics
    /// Panics if the agent does not respond with JSON.
    #[must_use]
    #[track_caller]
    pub fn status(&self) -> Value {
        let response = self.http_get("/status.json").1;
        let (_, body) = response.split_once("\r\n\r\n").expect("a body");
        serde_json::from_str(body).expect("JSON")
    }

    /// Waits until the agent's log contains `text`.
    ///
    /// # Panics
    /// Panics if the text does not appear in time.
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) {
        wait_until(
            &format!("{} says {text:?}", self.name),
            || self.log().contains(text),
            || self.log(),
        );
    }

    /// Waits until the agent responds to HTTP requests. From then on, SIGHUP reloads the agent's
    /// configuration and SIGTERM starts its grace period. The startup message precedes all three.
    ///
    /// # Panics
    /// Panics if the agent does not respond in time.
    #[track_caller]
    pub fn wait_until_listening(&self) {
        let is_listening = || self.http_get("/livez").0 != 0;
        wait_until(&format!("{} listens", self.name), is_listening, || self.log());
    }

    /// Waits until the agent's status satisfies `condition`, and returns that status.
    ///
    /// The agent logs an event first, then counts it in the metrics, and updates the status last.
    /// The log and the counters therefore include every event that the status shows.
    ///
    /// # Panics
    /// Panics if the status does not satisfy the condition in time.
    #[track_caller]
    pub fn wait_for_status(&self, description: &str, condition: impl Fn(&Value) -> bool) -> Value {
        self.wait_until_listening();
        let mut status = Value::Null;
        let is_satisfied = || {
            status = self.status();
            condition(&status)
        };
        wait_until(description, is_satisfied, || format!("{}\n{}", self.status(), self.log()));
        status
    }

    /// Waits until the agent's status has a warning with this code.
    ///
    /// # Panics
    /// Panics if the warning does not appear in time.
    #[track_caller]
    pub fn wait_for_warning(&self, code: &str) {
        self.wait_for_status(code, |status| {
            let mut warnings = status["warnings"].as_array().into_iter().flatten();
            warnings.any(|warning| warning["code"] == code)
        });
    }
}

/// Polls `condition` until it returns `true`.
///
/// # Panics
/// Panics if the wait times out. The message contains `description` and the output of
/// `diagnostics`.
#[track_caller]
pub fn wait_until(
    description: &str,
    mut condition: impl FnMut() -> bool,
    diagnostics: impl Fn() -> String,
) {
    let start = Instant::now();
    loop {
        let poll_start = Instant::now();
        if condition() {
            return;
        }
        assert!(
            start.elapsed() < WAIT_TIMEOUT,
            "not within {WAIT_TIMEOUT:?}: {description}\n{}",
            diagnostics()
        );

        // Sleep in proportion to the cost of the check. Cheap conditions are polled often, while
        // those that start a process do not take the CPU from the work that they wait for.
        std::thread::sleep((poll_start.elapsed() * 4).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
}

/// Configures one agent for each member of `cluster`, all with the schedule `cron` and a short
/// takeover period.
#[must_use]
pub fn agent_per_member(fixture: &BackupFixture, cluster: &Cluster, cron: &str) -> Vec<Agent> {
    let endpoints = cluster.endpoints.iter().enumerate();
    endpoints
        .map(|(index, endpoint)| Agent::new(fixture, &format!("a{index}"), endpoint, cron))
        .map(Agent::with_short_takeover)
        .collect()
}

/// Counts the runs that a local repository records as done, for the schedules whose names start
/// with `schedule`. An agent records a run only after it has stored and logged the snapshot.
#[must_use]
pub fn finished_runs(fixture: &BackupFixture, schedule: &str) -> usize {
    let directory = format!("/claims/{schedule}");
    let is_lock_record = |key: &String| key.contains(&directory) && key.ends_with(".json");
    let keys = fixture.object_keys().into_iter().filter(is_lock_record);
    let records = keys.filter_map(|key| std::fs::read_to_string(fixture.object_path(&key)).ok());
    records.filter(|record| record.contains("\"done\"")).count()
}

/// Returns the IDs of scheduled snapshots, grouped by the time of their scheduled run (tick).
///
/// # Panics
/// Panics if the repository cannot be listed.
#[must_use]
#[track_caller]
pub fn snapshots_by_tick(fixture: &BackupFixture) -> BTreeMap<String, Vec<String>> {
    let mut ids_by_tick: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for id in fixture.snapshot_ids() {
        let report = fixture.run_json(&["snapshot", "show", &id]);
        if let Some(tick) = report["manifest"]["trigger"]["tick"].as_str() {
            ids_by_tick.entry(tick.to_owned()).or_default().push(id);
        }
    }
    ids_by_tick
}

/// Sends an HTTP GET request to a local port, and returns the status code and the raw response. The
/// status code is 0 if the connection fails.
///
/// # Panics
/// Panics if the server does not respond in time.
#[must_use]
#[track_caller]
pub fn http_get(port: u16, path: &str) -> (u16, String) {
    let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)) else {
        return (0, String::new());
    };

    stream.set_read_timeout(Some(HTTP_TIMEOUT)).expect("a timeout");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .expect("sent");

    let mut response = String::new();
    stream.read_to_string(&mut response).expect("an answer in time");
    let code = response.split(' ').nth(1).and_then(|code| code.parse().ok());
    (code.expect("a status"), response)
}
