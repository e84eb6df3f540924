//! A test fixture for a control plane host with a real etcd and a simulated kubelet.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use etcdr_tests::backup::{BackupFixture, assert_matches_schema, etcdr_binary};
use etcdr_tests::etcd::free_port;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::kubelet::{CONTAINER_DATA_DIR, Kubelet, wrap_in_namespace};
use etcdr_tests::network::{Bridge, Namespace};
use etcdr_tests::process::{CommandOutput, command, run_to_exit, send_signal, wrap_command};
use etcdr_tests::versions::newest;
use serde_json::{Value, json};

/// A control plane host with its own directory, static pod manifest and etcd member.
pub(super) struct Host {
    pub(super) backup: BackupFixture,
    pub(super) name: String,
    /// The client URL of the host's etcd member.
    pub(super) endpoint: String,
    /// The simulated kubelet, or `None` while the kubelet and etcd are stopped.
    pub(super) kubelet: Option<Kubelet>,
    /// The host's network namespace, or `None` in a single-host test.
    namespace: Option<Namespace>,
}

impl Host {
    pub(super) fn new() -> Self {
        Self::with_flags("")
    }

    /// Starts a single host. `flags` contains additional YAML lines for etcd's command.
    pub(super) fn with_flags(flags: &str) -> Self {
        Self::start_cluster(&[(None, "127.0.0.1")], flags).remove(0)
    }

    /// Starts a single host on `address`, which is written as in a URL.
    pub(super) fn at(address: &str) -> Self {
        Self::start_cluster(&[(None, address)], "").remove(0)
    }

    /// Starts one host in each network namespace of the bridge. The hosts form one cluster.
    pub(super) fn start_on_bridge(network: &Bridge) -> Vec<Self> {
        let addresses =
            network.hosts.iter().map(|(namespace, address)| (Some(*namespace), &**address));
        Self::start_cluster(&addresses.collect::<Vec<_>>(), "")
    }

    /// Creates a host without a static pod manifest. Its `systemctl` is a stub that always fails,
    /// so that the real one is never called.
    pub(super) fn without_manifest(mut backup: BackupFixture, name: &str, endpoint: &str) -> Self {
        let bin = backup.dir().join("bin");
        fs::create_dir_all(backup.path("kubernetes/manifests")).unwrap();
        fs::create_dir(&bin).unwrap();
        let programs = [("etcdr", etcdr_binary()), ("kubelet", "/bin/sleep".as_ref())];
        for (name, target) in programs.into_iter().chain([("systemctl", "/bin/false".as_ref())]) {
            symlink(target, bin.join(name)).unwrap();
        }

        backup.set_env("PATH", &format!("{}:{}", bin.display(), std::env::var("PATH").unwrap()));
        backup.set_env("ETCDCTL_ENDPOINTS", endpoint);
        Self {
            backup,
            name: name.into(),
            endpoint: endpoint.into(),
            kubelet: None,
            namespace: None,
        }
    }

    /// Starts the hosts of one cluster. Each has its own directory, and all share one repository.
    fn start_cluster(addresses: &[(Option<Namespace>, &str)], flags: &str) -> Vec<Self> {
        let client_port = free_port();
        let peer_port = free_port();
        let members = addresses.iter().enumerate();
        let members =
            members.map(|(n, (_, address))| format!("cp{n}=http://{address}:{peer_port}"));
        let initial_cluster = members.collect::<Vec<_>>().join(",");

        let mut hosts: Vec<Self> = Vec::new();
        for (n, &(namespace, address)) in addresses.iter().enumerate() {
            let mut backup =
                if n == 0 { BackupFixture::new() } else { BackupFixture::without_repository() };
            if let Some(first) = hosts.first() {
                backup.set_env("ETCDR_REPOSITORY", &first.backup.repository);
                backup.set_env("ETCDR_IDENTITY", &first.backup.path("keys/identity.txt"));
            }
            let endpoint = format!("http://{address}:{client_port}");
            let mut host = Self::without_manifest(backup, &format!("cp{n}"), &endpoint);
            host.namespace = namespace;

            let pod_manifest = format!(
                "metadata:\n  name: etcd\nspec:\n  containers:\n  - command:\n    - etcd\n    \
                 - --name=cp{n} # this host\n    - --data-dir={CONTAINER_DATA_DIR}\n    \
                 - --listen-client-urls={endpoint}\n    - --advertise-client-urls={endpoint}\n    \
                 - --listen-peer-urls=http://{address}:{peer_port}\n    \
                 - --initial-advertise-peer-urls=http://{address}:{peer_port}\n    \
                 - --initial-cluster={initial_cluster}\n{flags}    name: etcd\n    \
                 volumeMounts: [{{name: data, mountPath: {CONTAINER_DATA_DIR}}}]\n  volumes:\n  \
                 - name: data\n    hostPath:\n      type: DirectoryOrCreate\n      path: {}\n",
                host.backup.path("etcd")
            );
            fs::write(host.manifest(), pod_manifest).unwrap();
            fs::set_permissions(host.manifest(), fs::Permissions::from_mode(0o640)).unwrap();
            host.power_on();
            hosts.push(host);
        }
        hosts.iter().for_each(Self::wait_for_etcd);
        hosts
    }

    pub(super) fn manifest(&self) -> PathBuf {
        self.backup.dir().join("kubernetes/manifests/etcd.yaml")
    }

    pub(super) fn database(&self) -> PathBuf {
        self.backup.dir().join("etcd/member/snap/db")
    }

    pub(super) fn power_on(&mut self) {
        self.kubelet = Some(Kubelet::start(self.backup.dir().to_owned(), self.namespace));
    }

    /// Kills the kubelet and etcd. In a test with several hosts, this also disconnects the host.
    pub(super) fn power_off(&mut self) {
        self.disconnect();
        self.kubelet = None;
    }

    /// Keeps the kubelet from starting etcd, as a container runtime that is not ready does.
    pub(super) fn hold_containers(&self, is_held: bool) {
        let marker = self.backup.path("held");
        if is_held { fs::write(marker, "") } else { fs::remove_file(marker) }.unwrap();
    }

    pub(super) fn reconnect(&self) {
        self.namespace.iter().for_each(|namespace| namespace.set_connected(true));
    }

    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.backup.path("etcd.log")).unwrap_or_default()
    }

    pub(super) fn ctl_with_input(&self, args: &[&str], input: &[u8]) -> CommandOutput {
        let endpoint = format!("--endpoints={}", self.endpoint);
        let mut etcdctl = wrap_in_namespace(self.namespace, newest().etcdctl());
        run_to_exit(etcdctl.arg(endpoint).args(args), input)
    }

    pub(super) fn ctl(&self, args: &[&str]) -> CommandOutput {
        self.ctl_with_input(args, &[])
    }

    /// Sets the key that [`Host::value`] reads.
    pub(super) fn put(&self, value: &str) {
        self.ctl(&["put", "a", value]).assert_ok();
    }

    pub(super) fn value(&self) -> String {
        self.ctl(&["get", "a", "--print-value-only"]).assert_ok().stdout_text().trim().to_owned()
    }

    pub(super) fn revision(&self) -> i64 {
        self.ctl(&["get", "a", "-w", "json"]).assert_ok().json()["header"]["revision"]
            .as_i64()
            .unwrap()
    }

    /// Waits until etcd has flushed its last write to the database.
    pub(super) fn wait_for_flush(&self) {
        let revision = self.revision();
        let stored_revision = || crate::recover::revision_of(&self.database());
        wait_until(
            "etcd flushes",
            || stored_revision().is_some_and(|stored| stored.0 >= revision),
            || self.log(),
        );
    }

    /// Raises a CORRUPT alarm for this member through etcd's JSON gateway, as a hash check would.
    pub(super) fn raise_corrupt_alarm(&self) {
        let header = self.ctl(&["get", "a", "-w", "json"]).json()["header"].take();
        let body = json!({"action": 1, "alarm": 2, "memberID": header["member_id"].to_string()});
        let body = body.to_string();
        let address = self.endpoint["http://".len()..].replace(':', "/");
        let request = format!(
            "POST /v3/maintenance/alarm HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );

        let mut bash = command("bash");
        bash.args(["-c", &format!("exec 3<>/dev/tcp/{address}; cat >&3; cat <&3")]);
        let reply = run_to_exit(&mut wrap_in_namespace(self.namespace, bash), request.as_bytes())
            .assert_ok();
        assert!(reply.stdout_text().contains("CORRUPT"), "{reply:?}");
    }

    pub(super) fn disconnect(&self) {
        self.namespace.iter().for_each(|namespace| namespace.set_connected(false));
    }

    pub(super) fn etcdr(&self, args: &[&str]) -> Command {
        wrap_in_namespace(self.namespace, self.backup.command(args))
    }

    pub(super) fn save(&self) -> String {
        run_to_exit(&mut self.etcdr(&["snapshot", "save"]), &[])
            .assert_ok()
            .stdout_text()
            .trim()
            .to_owned()
    }

    /// Builds an `etcdr recover` command that uses this host's manifest directory.
    pub(super) fn recover(&self, args: &[&str]) -> Command {
        let manifests = self.backup.path("kubernetes/manifests");
        self.etcdr(&[&["recover", "--manifests", &manifests], args].concat())
    }

    /// Runs `etcdr recover` to completion.
    pub(super) fn run(&self, args: &[&str]) -> CommandOutput {
        run_to_exit(&mut self.recover(args), &[])
    }

    /// Runs `recover`, checks its exit code, and returns its report.
    #[track_caller]
    pub(super) fn report(&self, args: &[&str], code: i32) -> Value {
        let report = self.run(&[args, &["--output", "json"]].concat()).assert_code(code).json();
        assert_matches_schema(&report);
        report
    }

    /// Waits until the diagnosis is `situation`, and returns that report.
    pub(super) fn wait_for_diagnosis(&self, situation: &str) -> Value {
        let mut report = Value::Null;
        let is_diagnosed = || {
            report = self.run(&["--output", "json"]).json();
            report["situation"] == situation
        };
        wait_until(situation, is_diagnosed, || self.run(&[]).stdout_text());
        report
    }

    /// Builds a shell command that runs the instruction for this host from a report that `reporter`
    /// printed.
    pub(super) fn suggested_command(&self, report: &Value, reporter: &Self) -> Command {
        let instructions = report["instructions"].as_array().unwrap().iter();
        let own_steps = instructions.filter(|step| step["host"] == *self.name);
        let commands = own_steps.flat_map(|step| step["commands"].as_array().unwrap());
        let commands: Vec<_> = commands.map(|command| command.as_str().unwrap()).collect();
        assert_eq!(commands.len(), 1, "one command for {}: {report:#}", self.name);

        // Real hosts all use the same paths, but each test host has its own directory.
        let script = commands[0].replace(&reporter.backup.path(""), &self.backup.path(""));
        let shell =
            wrap_command(&self.backup.command(&[]), &["sh", "-c", &format!("exec {script}")]);
        wrap_in_namespace(self.namespace, shell)
    }

    /// Runs the single command that this host's own report suggests.
    pub(super) fn run_suggested_command(&self, report: &Value) -> CommandOutput {
        run_to_exit(&mut self.suggested_command(report, self), &[])
    }

    /// Runs `etcdr recover`, and kills it as soon as it reports `step`.
    pub(super) fn kill_after_step(&self, step: &str, args: &[&str]) {
        let mut child = self.recover(args).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let reached = lines.any(|line| line.unwrap().contains(&format!(" s  {step}")));
        drop(child.kill());
        child.wait().unwrap();
        assert!(reached, "{step}");
    }

    pub(super) fn wait_for_etcd(&self) {
        wait_until("etcd serves", || self.ctl(&["get", "a"]).code == 0, || self.log());
    }

    /// Moves the data directory away and kills etcd. The kubelet then restarts etcd, which
    /// bootstraps an empty cluster.
    pub(super) fn lose_data(&self) {
        let data_dir = self.backup.path("etcd");
        fs::rename(&data_dir, self.backup.path(&format!("lost{}", free_port()))).unwrap();

        let flag = format!("--data-dir={data_dir}");
        for process in fs::read_dir("/proc").unwrap().flatten() {
            let command = fs::read(process.path().join("cmdline")).unwrap_or_default();
            if command.split(|byte| *byte == 0).any(|word| word == flag.as_bytes()) {
                let id = process.file_name().into_string().unwrap();
                send_signal(id, "KILL").assert_ok();
            }
        }
        let is_empty = || self.ctl(&["get", "a"]).code == 0 && self.value().is_empty();
        wait_until("etcd is empty", is_empty, || self.log());
    }

    /// Zeroes the database pages that contain `marker`. The database can still be opened.
    pub(super) fn corrupt_pages_with(&self, marker: &str) {
        let mut bytes = fs::read(self.database()).unwrap();
        let has_marker =
            |page: &[u8]| page.windows(marker.len()).any(|window| window == marker.as_bytes());
        let pages: Vec<_> = bytes.chunks_mut(4096).filter(|page| has_marker(page)).collect();
        assert!(!pages.is_empty());
        pages.into_iter().for_each(|page| page.fill(0));
        fs::write(self.database(), bytes).unwrap();
    }
}
