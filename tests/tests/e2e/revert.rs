//! `etcdr diff` and `etcdr revert` on a real API server.
//!
//! The tests run only the commands that etcdr prints, with a kubeconfig and without etcd's address.
//! The objects that exist before a mistake are made before the agent starts.

mod data_loss;
mod encryption;
mod failures;
mod mistakes;

use std::env;
use std::path::Path;

use etcdr_tests::api_server::ApiServer;
use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::{BackgroundProcess, CommandOutput, command, run_long_job, run_to_exit};
use etcdr_tests::versions;
use serde_json::{Value, json};

use crate::stream::{archiving_agent, durable_revision, wait_for_archive};

/// Defines `Database`, with a status of its own.
const DEFINITION: &str = "kubectl apply -f - <<END
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition,
 metadata: {name: databases.example.com},
 spec: {group: example.com, scope: Namespaced, names: {plural: databases, kind: Database},
  versions: [{name: v1, served: true, storage: true, subresources: {status: {}},
   schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}
END
kubectl wait --for condition=established crd/databases.example.com --timeout 60s
database() {
  echo \"{apiVersion: example.com/v1, kind: Database, metadata: {name: $1}, spec: $2}\"
}
";

/// An API server with the namespace `shop`, which is that of the kubeconfig.
struct Kubernetes {
    processes: Vec<BackgroundProcess>,
    agents: Vec<Agent>,
    cluster: Cluster,
    backup: BackupFixture,
    server: ApiServer,
}

impl Kubernetes {
    /// Returns `None`, and records a skip, if Kubernetes has not been set up.
    fn start() -> Option<Self> {
        let mut kubernetes = Self::without_api_server(&[])?;
        kubernetes.start_api_server(&[]);
        Some(kubernetes)
    }

    fn without_api_server(etcd_flags: &[&str]) -> Option<Self> {
        let server = ApiServer::find()?;
        let backup = BackupFixture::new();
        let server_args = etcd_flags.iter().map(|flag| (*flag).to_owned()).collect();
        let settings = ClusterSettings { server_args, ..ClusterSettings::default() };
        let cluster =
            Cluster::with_settings(versions::newest(), 1, &backup.dir().join("live"), settings);
        let (processes, agents) = (Vec::new(), Vec::new());
        Some(Self { processes, agents, cluster, backup, server })
    }

    fn start_api_server(&mut self, flags: &[&str]) {
        let args = self.server.prepare(&self.backup, self.cluster.endpoint());
        let args = [&args.iter().map(String::as_str).collect::<Vec<_>>(), flags].concat();
        self.spawn(&self.server.bin.join("kube-apiserver"), &args);
        self.wait_for("kubectl get --raw /readyz && kubectl get namespace kube-system");
        self.sh("kubectl create namespace shop");
    }

    /// Starts an API server that can read `resource` only through `provider`.
    fn start_encrypting_api_server(&mut self, resource: &str, provider: &Value) {
        let config = json!({"apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "EncryptionConfiguration",
            "resources": [{"resources": [resource], "providers": [provider]}]});
        std::fs::write(self.backup.path("encryption.json"), config.to_string()).unwrap();
        self.start_api_server(&["--encryption-provider-config=encryption.json"]);
    }

    fn start_controllers(&mut self, controllers: &str) {
        let config = format!("--kubeconfig={}", self.backup.path(".kube/config"));
        let controllers = format!("--controllers={controllers}");
        let args = [&*config, &controllers, "--leader-elect=false", "--secure-port=0"];
        self.spawn(&self.server.bin.join("kube-controller-manager"), &args);
    }

    /// Builds and starts a program of `tests/controllers`.
    fn start_test_controller(&mut self, program: &str, argument: &str) {
        let binary = self.backup.path("controllers");
        let mut go = command("go");
        go.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/controllers"));
        // Go needs the user's caches and proxy settings.
        go.args(["build", "-o", &binary]).envs(env::vars_os());
        run_long_job(&mut go).assert_ok();
        self.spawn(Path::new(&binary), &[program, argument]);
    }

    fn spawn(&mut self, program: &Path, args: &[&str]) {
        let log = self.backup.dir().join(format!("process-{}.log", self.processes.len()));
        let mut command = self.backup.command_of(program, args);
        command.env("KUBECONFIG", self.backup.path(".kube/config"));
        self.processes.push(BackgroundProcess::start(&mut command, &log));
    }

    fn start_agent(&mut self) {
        self.agents.iter_mut().for_each(Agent::kill);
        let mut agent = archiving_agent(&self.backup, "one", self.cluster.endpoint());
        agent.start(&self.backup);
        wait_until("a timeline", || durable_revision(&agent).is_some(), || agent.log());
        self.agents = vec![agent];
        wait_for_archive(&self.cluster, &self.agents);
    }

    fn try_sh(&self, script: &str) -> CommandOutput {
        run_to_exit(&mut self.server.shell(&self.backup, script), &[])
    }

    #[track_caller]
    fn sh(&self, script: &str) -> String {
        self.try_sh(script).assert_ok().stdout_text().trim().to_owned()
    }

    #[track_caller]
    fn wait_for(&self, script: &str) {
        let logs = || self.processes.iter().map(BackgroundProcess::log).collect();
        wait_until(script, || self.try_sh(script).code == 0, logs);
    }

    /// Returns a field of an object, as in `get("cm/a", ".data.b")`.
    #[track_caller]
    fn get(&self, object: &str, path: &str) -> String {
        self.sh(&format!("kubectl get {object} -o 'jsonpath={{{path}}}'"))
    }

    /// Returns what people set in the objects of some kinds, by kind and name.
    fn dump(&self, kinds: &str) -> Value {
        let list: Value =
            serde_json::from_str(&self.sh(&format!("kubectl get {kinds} -o json"))).unwrap();
        let mut objects = json!({});
        for mut object in list["items"].as_array().unwrap().iter().cloned() {
            let mut metadata = object["metadata"].take();
            let name = format!("{} {}", object["kind"], metadata["name"]);
            let mut annotations = metadata["annotations"].as_object().cloned().unwrap_or_default();
            annotations
                .retain(|name, _| !name.contains("revision") && !name.contains("generation"));
            object["metadata"] = json!([metadata["labels"].take(), annotations]);
            object["status"] = Value::Null;
            objects[name] = object;
        }
        objects
    }

    /// Runs a printed command of etcdr, and returns its report.
    #[track_caller]
    fn report(&self, command: &str, code: i32) -> Value {
        let report = self.try_sh(&format!("{command} -o json")).assert_code(code).json();
        assert_matches_schema(&report);
        report
    }

    /// Returns the report of a bare `etcdr diff`, once all writes are archived.
    #[track_caller]
    fn recent(&self) -> Value {
        wait_for_archive(&self.cluster, &self.agents);
        self.report("etcdr diff", 0)
    }

    /// Returns the command for the newest change.
    #[track_caller]
    fn newest_command(&self) -> String {
        let report = self.recent();
        report["changes"][0]["command"].as_str().unwrap_or_else(|| panic!("{report:#}")).to_owned()
    }

    /// Runs a preview, and then the command that it prints to write. Both must exit with `code`.
    #[track_caller]
    fn follow(&self, preview: &str, code: i32) -> Value {
        let revision = self.last_write_in_shop();
        let report = self.report(preview, code);
        assert_eq!(self.last_write_in_shop(), revision, "the preview has written");
        self.report(next_command(&report, "--yes"), code)
    }

    fn last_write_in_shop(&self) -> Vec<(Value, Value)> {
        let mut records = Vec::new();
        for kind in ["configmaps", "secrets", "networkpolicies", "services/specs", "jobs"] {
            let found = self.cluster.ctl_json(&[
                "get",
                &format!("/registry/{kind}/shop/"),
                "--prefix",
                "--keys-only",
            ]);
            let found = found["kvs"].as_array().into_iter().flatten();
            records.extend(
                found.map(|record| (record["key"].clone(), record["mod_revision"].clone())),
            );
        }
        records
    }
}

/// Returns the printed command that has `word`.
#[track_caller]
fn next_command<'r>(report: &'r Value, word: &str) -> &'r str {
    let mut commands =
        report["next"].as_array().unwrap().iter().filter_map(|step| step["command"].as_str());
    commands
        .find(|command| command.contains(word))
        .unwrap_or_else(|| panic!("no {word} in {report:#}"))
}

/// Returns the outcome of each object in a report, by name.
fn outcomes(report: &Value) -> Value {
    let objects = report["objects"].as_array().unwrap().iter();
    objects.map(|object| (object["name"].as_str().unwrap(), object["outcome"].clone())).collect()
}
