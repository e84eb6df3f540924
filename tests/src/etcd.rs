//! Real etcd clusters that run on free ports and are queried with the matching `etcdctl`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::certs::Certs;
use crate::gateway::{Gateway, encode_base64};
pub use crate::ports::free_port;
use crate::process::{BackgroundProcess, CommandOutput, command, run_to_exit};
use crate::versions::{EtcdVersion, GO_GC_PERCENT};

/// Optional settings for a test cluster.
#[derive(Debug, Clone, Default)]
pub struct ClusterSettings {
    /// Additional flags for each etcd server.
    pub server_args: Vec<String>,
    /// Whether clients connect over TLS.
    pub tls: bool,
    /// Additional flags for `etcdctl`.
    pub client_args: Vec<String>,
}

impl ClusterSettings {
    /// Returns the settings for a single member that will get peers. With the short election
    /// timeout of other single members, it would step down whenever its peers stall for 200 ms.
    #[must_use]
    pub fn growing() -> Self {
        let etcd_defaults = ["--heartbeat-interval=100", "--election-timeout=1000"];
        Self { server_args: etcd_defaults.map(str::to_owned).into(), ..Self::default() }
    }

    /// Returns settings that require clients to present a certificate issued by the CA of `certs`.
    #[must_use]
    pub fn mutual_tls(certs: &Certs) -> Self {
        let format_flags = |options: &[(&str, &Path)]| {
            options
                .iter()
                .map(|(flag, path)| format!("{flag}={}", path.display()))
                .collect::<Vec<_>>()
        };

        let mut server_args = format_flags(&[
            ("--cert-file", &certs.server.cert),
            ("--key-file", &certs.server.key),
            ("--trusted-ca-file", &certs.ca),
        ]);
        server_args.push("--client-cert-auth".to_owned());

        let client_args = format_flags(&[
            ("--cacert", &certs.ca),
            ("--cert", &certs.client.cert),
            ("--key", &certs.client.key),
        ]);
        Self { server_args, tls: true, client_args }
    }
}

/// The name, peer URL and directories of a member to start.
#[derive(Debug, Clone)]
pub struct TestMember {
    /// The member's name.
    pub name: String,
    /// The member's peer URL.
    pub peer_url: String,
    /// The data directory, which etcd creates if it is missing.
    pub data_dir: PathBuf,
    /// The WAL directory, or `None` to keep the WAL in the data directory.
    pub wal_dir: Option<PathBuf>,
}

impl TestMember {
    /// Creates a member configuration with a free peer port.
    #[must_use]
    pub fn new(name: &str, data_dir: PathBuf) -> Self {
        let peer = format!("http://127.0.0.1:{}", free_port());
        Self { name: name.to_owned(), peer_url: peer, data_dir, wal_dir: None }
    }
}

/// Returns the value of `--initial-cluster` for these members.
#[must_use]
pub fn initial_cluster(members: &[TestMember]) -> String {
    members
        .iter()
        .map(|member| format!("{}={}", member.name, member.peer_url))
        .collect::<Vec<_>>()
        .join(",")
}

/// A running etcd cluster. Dropping it kills its members.
#[derive(Debug)]
pub struct Cluster {
    /// The etcd version that the members run.
    pub version: EtcdVersion,
    /// The client endpoint of each member.
    pub endpoints: Vec<String>,
    /// The configuration of each member, in the same order as `endpoints`.
    pub members: Vec<TestMember>,
    processes: Vec<BackgroundProcess>,
    settings: ClusterSettings,
    user: Option<String>,
    log_dir: TempDir,
}

impl Cluster {
    /// Starts an empty cluster of `count` members, with data directories under `dir`.
    ///
    /// # Panics
    /// Panics if the cluster does not become ready.
    #[must_use]
    pub fn new(version: &EtcdVersion, count: usize, dir: &Path) -> Self {
        Self::with_settings(version, count, dir, ClusterSettings::default())
    }

    /// Starts an empty cluster of `count` members with custom settings.
    ///
    /// # Panics
    /// Panics if the cluster does not become ready.
    #[must_use]
    pub fn with_settings(
        version: &EtcdVersion,
        count: usize,
        dir: &Path,
        settings: ClusterSettings,
    ) -> Self {
        let members: Vec<_> = (0..count)
            .map(|index| TestMember::new(&format!("m{index}"), dir.join(format!("m{index}.etcd"))))
            .collect();
        Self::from_members(version, members, settings)
    }

    /// Starts the members on their data directories, and waits until each member serves reads.
    ///
    /// # Panics
    /// Panics if the cluster does not become ready.
    #[must_use]
    pub fn from_members(
        version: &EtcdVersion,
        members: Vec<TestMember>,
        settings: ClusterSettings,
    ) -> Self {
        let log_dir = tempfile::tempdir().expect("a temporary directory");
        let mut cluster = Self {
            version: version.clone(),
            endpoints: Vec::new(),
            members,
            processes: Vec::new(),
            settings,
            user: None,
            log_dir,
        };

        for index in 0..cluster.members.len() {
            cluster.spawn_member(index);
        }
        cluster.wait_until_ready();
        cluster
    }

    /// Starts a member without waiting for the cluster to become ready.
    pub fn spawn_member(&mut self, index: usize) {
        crate::clock::leave_second_of_last_save();

        let member = &self.members[index];
        let scheme = if self.settings.tls { "https" } else { "http" };
        // A restarted member keeps its endpoint.
        let previous_url = self.endpoints.get(index).cloned();
        let client_url =
            previous_url.unwrap_or_else(|| format!("{scheme}://127.0.0.1:{}", free_port()));

        let mut etcd = command(self.version.tool("etcd"));
        etcd.args(["--name", &member.name, "--initial-cluster", &initial_cluster(&self.members)]);
        etcd.arg("--data-dir").arg(&member.data_dir);
        etcd.args([
            "--listen-peer-urls",
            &member.peer_url,
            "--initial-advertise-peer-urls",
            &member.peer_url,
        ]);
        etcd.args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url]);

        etcd.env("GOGC", GO_GC_PERCENT);
        // Test data need not be durable.
        etcd.arg("--unsafe-no-fsync");
        // At the default cost, one login takes over a second on a busy host.
        etcd.arg("--bcrypt-cost=4");
        // A single member has no peers to wait for, so it can elect itself sooner.
        if self.members.len() == 1 {
            etcd.args(["--heartbeat-interval", "20", "--election-timeout", "200"]);
        }
        if let Some(wal) = &member.wal_dir {
            etcd.arg("--wal-dir").arg(wal);
        }
        etcd.args(&self.settings.server_args);

        let log = self.log_dir.path().join(format!("{}.log", member.name));
        let process = BackgroundProcess::start(&mut etcd, &log);

        if let Some(old_process) = self.processes.get_mut(index) {
            *old_process = process;
        } else {
            self.processes.push(process);
            self.endpoints.push(client_url);
        }
    }

    fn is_ready(&self, endpoint: &str) -> bool {
        // After a refused connection, etcdctl would wait for a second.
        if !self.settings.tls && TcpStream::connect(endpoint.trim_start_matches("http://")).is_err()
        {
            return false;
        }
        // The read is linearizable, so it succeeds only if the member has a leader.
        let read = ["--dial-timeout=2s", "--command-timeout=3s", "get", "no-such-key"];
        let output = self.ctl_at(endpoint, &read);
        output.code == 0 || output.stderr.contains("user name is empty")
    }

    fn wait_until_ready(&mut self) {
        let start = Instant::now();
        loop {
            if self.endpoints.iter().all(|endpoint| self.is_ready(endpoint)) {
                return;
            }

            let has_exited = self.processes.iter_mut().any(|process| !process.is_running());
            if has_exited || start.elapsed() > Duration::from_secs(60) {
                let logs: Vec<_> = self
                    .processes
                    .iter()
                    .map(|process| last_bytes(&process.log(), 4000).to_owned())
                    .collect();
                panic!("etcd {} is not ready:\n{}", self.version.text(), logs.join("\n----\n"));
            }
            thread::sleep(Duration::from_millis(30));
        }
    }

    /// Makes later `etcdctl` commands authenticate as `user`, given as `name:password`.
    pub fn login(&mut self, user: &str) {
        self.user = Some(user.to_owned());
    }

    /// Returns the credentials that were passed to [`Cluster::login`].
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Returns the client endpoint of the first member.
    #[must_use]
    pub fn endpoint(&self) -> &str {
        &self.endpoints[0]
    }

    /// Returns the first member's gateway, unless it needs credentials. A request costs a small
    /// fraction of the CPU time that `etcdctl` needs to start.
    fn gateway(&self) -> Option<Gateway> {
        (!self.settings.tls && self.user.is_none()).then(|| Gateway::new(self.endpoint()))
    }

    /// Sets `key` to `value` on the first member.
    ///
    /// # Panics
    /// Panics if the request fails.
    #[track_caller]
    pub fn put(&self, key: &str, value: impl AsRef<[u8]>) {
        match self.gateway() {
            Some(gateway) => gateway.put(key, value),
            // etcdctl does not accept an empty value on stdin.
            None if value.as_ref().is_empty() => _ = self.ctl(&["put", key, ""]),
            None => _ = self.ctl_with_stdin(&["put", key], value.as_ref()),
        }
    }

    /// Runs `etcdctl` against `endpoint`, without checking the exit code.
    pub fn ctl_at(&self, endpoint: &str, args: &[&str]) -> CommandOutput {
        self.run_etcdctl(endpoint, args, &[])
    }

    fn run_etcdctl(&self, endpoint: &str, args: &[&str], input: &[u8]) -> CommandOutput {
        let mut ctl = self.version.etcdctl();
        ctl.args(["--endpoints", endpoint]).args(&self.settings.client_args);
        if let Some(user) = &self.user {
            ctl.args(["--user", user]);
        }
        run_to_exit(ctl.args(args), input)
    }

    /// Runs `etcdctl` against the first member and returns its stdout.
    ///
    /// Only one member is used, because the others may not yet accept an auth token that it issued.
    ///
    /// # Panics
    /// Panics if `etcdctl` fails.
    #[track_caller]
    pub fn ctl(&self, args: &[&str]) -> String {
        self.ctl_with_stdin(args, &[])
    }

    /// Runs `etcdctl` against the first member with `input` on stdin, and returns its stdout.
    ///
    /// # Panics
    /// Panics if `etcdctl` fails.
    #[track_caller]
    pub fn ctl_with_stdin(&self, args: &[&str], input: &[u8]) -> String {
        self.run_etcdctl(self.endpoint(), args, input).assert_ok().stdout_text()
    }

    /// Runs `etcdctl` against the first member and returns its JSON output.
    ///
    /// # Panics
    /// Panics if `etcdctl` fails or does not print JSON.
    #[must_use]
    #[track_caller]
    pub fn ctl_json(&self, args: &[&str]) -> Value {
        self.ctl_json_at(self.endpoint(), args)
    }

    /// Runs `etcdctl` against `endpoint` and returns its JSON output.
    ///
    /// # Panics
    /// Panics if `etcdctl` fails or does not print JSON.
    #[must_use]
    #[track_caller]
    pub fn ctl_json_at(&self, endpoint: &str, args: &[&str]) -> Value {
        self.ctl_at(endpoint, &[args, &["-w", "json"]].concat()).assert_ok().json()
    }

    /// Returns each member's HashKV and compact revision. A `revision` of 0 hashes the current
    /// revision.
    ///
    /// # Panics
    /// Panics if a member does not respond.
    #[must_use]
    #[track_caller]
    pub fn hash_kv(&self, revision: i64) -> Vec<(u64, i64)> {
        let revision_arg = revision.to_string();
        let query_member = |endpoint: &String| {
            let response =
                self.ctl_json_at(endpoint, &["endpoint", "hashkv", "--rev", &revision_arg]);
            let result = &response[0]["HashKV"];
            let hash = result["hash"].as_u64().unwrap_or_else(|| panic!("no hash in {response}"));
            (hash, result["compact_revision"].as_i64().unwrap_or(0))
        };
        self.endpoints.iter().map(query_member).collect()
    }

    /// Returns the cluster's current revision.
    ///
    /// # Panics
    /// Panics if the cluster does not respond.
    #[must_use]
    pub fn revision(&self) -> i64 {
        let from_gateway = |gateway: Gateway| {
            let response = gateway.send("kv/range", &json!({"key": encode_base64("no-such-key")}));
            response["header"]["revision"].as_str()?.parse().ok()
        };
        // Only etcdctl repeats a read that an election has interrupted.
        let from_etcdctl = || self.ctl_json(&["get", "no-such-key"])["header"]["revision"].as_i64();
        self.gateway().and_then(from_gateway).or_else(from_etcdctl).expect("a revision")
    }

    /// Sums the samples of a member's metric whose labels contain all of `labels`.
    ///
    /// # Panics
    /// Panics if the member does not serve its metrics over plain HTTP.
    #[must_use]
    #[track_caller]
    pub fn metric(&self, member: usize, name: &str, labels: &[&str]) -> f64 {
        let address = self.endpoints[member].trim_start_matches("http://");
        let mut stream = TcpStream::connect(address).expect("a running member");
        // HTTP/1.0, so that the response is not chunked.
        stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: x\r\n\r\n").expect("a request");
        let mut text = String::new();
        stream.read_to_string(&mut text).expect("a response");

        let mut sum = 0.0;
        for (series, value) in text.lines().filter_map(|line| line.rsplit_once(' ')) {
            let has_name = series.split('{').next() == Some(name);
            if has_name && labels.iter().all(|label| series.contains(label)) {
                sum += value.parse::<f64>().expect("a sample");
            }
        }
        sum
    }

    /// Returns the number of snapshot streams that the first member has completed.
    #[must_use]
    pub fn snapshots_sent(&self) -> f64 {
        self.metric(0, "grpc_server_handled_total", &["\"Snapshot\"", "\"OK\""])
    }

    /// Kills all members with SIGKILL.
    pub fn kill(&mut self) {
        self.processes.iter_mut().for_each(BackgroundProcess::kill);
    }

    /// Kills one member with SIGKILL.
    pub fn kill_member(&mut self, index: usize) {
        self.processes[index].kill();
    }

    /// Restarts a killed member with the same data directory and addresses.
    ///
    /// # Panics
    /// Panics if the cluster does not become ready.
    pub fn start_member(&mut self, index: usize) {
        self.spawn_member(index);
        self.wait_until_ready();
    }

    /// Waits until the leader has appended the cluster version to the Raft log, which happens some
    /// time after its election. A new member cannot join before that.
    ///
    /// # Panics
    /// Panics if the version is not set in time.
    pub fn wait_for_cluster_version(&self) {
        let is_set = poll_for_a_minute(|| self.metric(0, "etcd_cluster_version", &[]) > 0.0);
        assert!(is_set, "the cluster has no version:\n{}", self.log());
    }

    /// Adds a member to the running cluster and starts it. See [`ClusterSettings::growing`].
    ///
    /// # Panics
    /// Panics if etcd keeps rejecting the member, or the cluster does not become ready.
    pub fn add_member(&mut self, member: TestMember) {
        self.wait_for_cluster_version();

        let add = ["member", "add", &member.name, "--peer-urls", &member.peer_url];
        // etcd rejects the request until the members have been connected for a few seconds.
        let is_added = poll_for_a_minute(|| self.ctl_at(self.endpoint(), &add).code == 0);
        assert!(is_added, "etcd rejects the member:\n{}", self.log());

        self.members.push(member);
        self.settings.server_args.push("--initial-cluster-state=existing".to_owned());
        self.start_member(self.members.len() - 1);
    }

    /// Stops one member with SIGTERM, and restarts it on `version`.
    ///
    /// # Panics
    /// Panics if the cluster does not become ready, as when any member has exited.
    pub fn upgrade_member(&mut self, index: usize, version: &EtcdVersion) {
        self.signal_member(index, "TERM");
        assert!(poll_for_a_minute(|| !self.processes[index].is_running()), "etcd does not stop");

        self.version = version.clone();
        self.start_member(index);
    }

    /// Sends the signal `name`, such as `STOP`, to one member.
    pub fn signal_member(&self, index: usize, name: &str) {
        self.processes[index].signal(name);
    }

    /// Returns the process ID of the first member.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.processes[0].id()
    }

    /// Returns the log of the first member.
    #[must_use]
    pub fn log(&self) -> String {
        self.processes[0].log()
    }
}

/// Returns `true` as soon as `condition` does, or `false` after at least a minute.
fn poll_for_a_minute(mut condition: impl FnMut() -> bool) -> bool {
    (0..300).any(|_| {
        thread::sleep(Duration::from_millis(200));
        condition()
    })
}

/// Returns the end of `text`, cut at a character boundary to at most `max_bytes` bytes.
fn last_bytes(text: &str, max_bytes: usize) -> &str {
    let mut start = text.len().saturating_sub(max_bytes);
    while !text.is_char_boundary(start) {
        start += 1;
    }
    &text[start..]
}
