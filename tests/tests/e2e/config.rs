//! Tests that every configuration key has an observable effect.
//!
//! A table lists, for each key, the commands that read it and the check that observes its effect.
//! A key that is missing from the table fails the tests.

mod agent;
mod capture;
mod drills;
mod etcd;
mod file_notes;
mod node;
mod overrides;
mod repository;
mod secrets;
mod stream;

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::process::CommandOutput;
use etcdr_tests::versions;
use serde_json::{Value, json};

/// The check that observes the effect of a configuration key.
enum EffectCheck {
    /// A function in this module, which typically compares runs with and without the key.
    Inline(fn(&ConfigFixture)),
    /// The name of a test function elsewhere in the workspace that covers the key.
    CoveredBy(&'static str),
}
use EffectCheck::{CoveredBy, Inline};

/// A configuration key, the commands that read it, and the check of its effect.
type KeyCase = (&'static str, &'static str, EffectCheck);

fn all_cases() -> Vec<KeyCase> {
    let agent_cases = [drills::cases(), agent::cases(), node::cases(), stream::cases()];
    let backup_cases = [etcd::cases(), repository::cases(), capture::cases()];
    backup_cases.into_iter().chain(agent_cases).flatten().collect()
}

/// Returns the dotted paths of all leaf keys in the configuration's JSON Schema.
fn schema_keys() -> BTreeSet<String> {
    fn collect_keys(root: &Value, schema: &Value, path: &str, keys: &mut BTreeSet<String>) {
        // Follow references until the schema describes the value itself.
        let mut schema = schema;
        loop {
            let first_alternative =
                schema["anyOf"].as_array().and_then(|alternatives| alternatives.first());
            let reference = schema["$ref"].as_str().and_then(|pointer| pointer.strip_prefix('#'));
            match (reference, first_alternative) {
                (Some(pointer), _) => schema = root.pointer(pointer).unwrap(),
                (None, Some(alternative)) if alternative.get("$ref").is_some() => {
                    schema = alternative;
                }
                _ => break,
            }
        }

        let child_path =
            |name: &str| if path.is_empty() { name.into() } else { format!("{path}.{name}") };
        if let Some(fields) = schema["properties"].as_object() {
            for (name, field_schema) in fields {
                collect_keys(root, field_schema, &child_path(name), keys);
            }
        } else if schema["items"].get("$ref").is_some() {
            collect_keys(root, &schema["items"], &format!("{path}[]"), keys);
        } else {
            keys.insert(path.to_owned());
        }
    }

    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../schemas/json/config.v1.json");
    let schema: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    let mut keys = BTreeSet::new();
    collect_keys(&schema, &schema, "", &mut keys);
    keys
}

#[test]
fn table_lists_every_schema_key_once_and_names_existing_tests() {
    let cases: Vec<KeyCase> = all_cases();
    let covered_keys: BTreeSet<String> = cases.iter().map(|(key, ..)| (*key).to_owned()).collect();
    assert_eq!(covered_keys.len(), cases.len(), "a key has two rows");

    let keys = schema_keys();
    assert!(keys.contains("schedules[].cron") && keys.contains("capture.spool.max_size"));
    assert_eq!(keys, covered_keys);

    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut sources = String::new();
    for crate_dir in ["schemas", "crates", "agent", "tests"] {
        for file in files_under(&root.join(crate_dir)).iter().filter(|file| file.ends_with(".rs")) {
            sources.push_str(&std::fs::read_to_string(root.join(crate_dir).join(file)).unwrap());
        }
    }
    for (key, _, check) in cases {
        let CoveredBy(name) = check else { continue };
        assert!(sources.contains(&format!("fn {name}(")), "{key}: there is no test {name}");
    }
}

/// Runs the inline checks of `cases`. The table is split across several tests so that they can run
/// in parallel.
fn check_effects(cases: Vec<KeyCase>) {
    let fixture = ConfigFixture::new();
    for (key, commands, check) in cases {
        if let Inline(run_check) = check {
            eprintln!("{key}: {commands}");
            run_check(&fixture);
        }
    }
}

#[test]
#[ignore = "extended: slow"]
fn etcd_and_repository_keys_take_effect() {
    check_effects([etcd::cases(), repository::cases()].into_iter().flatten().collect());
}

#[test]
#[ignore = "extended: slow"]
fn capture_keys_take_effect() {
    check_effects(capture::cases());
}

#[test]
#[ignore = "extended: slow"]
fn drill_and_stream_keys_take_effect() {
    check_effects([drills::cases(), stream::cases()].into_iter().flatten().collect());
}

#[test]
#[ignore = "extended: slow"]
fn agent_and_node_keys_take_effect() {
    check_effects([agent::cases(), node::cases()].into_iter().flatten().collect());
}

/// A cluster and a repository that commands can find only through a configuration file, because the
/// corresponding environment variables are unset.
struct ConfigFixture {
    backup: BackupFixture,
    cluster: Cluster,
}

impl ConfigFixture {
    fn new() -> Self {
        let mut backup = BackupFixture::new();
        let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
        etcdr_tests::workload::write_bulk(&cluster, 7, 12);
        backup.unset_env("ETCDR_REPOSITORY");
        backup.unset_env("ETCDR_IDENTITY");
        Self { backup, cluster }
    }

    /// Runs `etcdr` with the base configuration merged with `patch`.
    fn run(&self, patch: Value, args: &[&str]) -> CommandOutput {
        self.backup.run(&[&["--config", &self.write_config(patch)], args].concat())
    }

    /// Runs `etcdr snapshot save` with the base configuration merged with `patch`.
    fn save(&self, patch: Value) -> CommandOutput {
        self.run(patch, &["snapshot", "save"])
    }

    /// Runs `etcdr` like [`Self::run`] and returns its JSON report. Panics if the command fails,
    /// but accepts warnings.
    fn run_json(&self, patch: Value, args: &[&str]) -> Value {
        let output = self.run(patch, &[args, &["--output", "json"]].concat());
        assert!(matches!(output.code, 0 | 3), "{output:?}");
        output.json()
    }

    /// Writes the base configuration merged with `patch` to a file, and returns the file's path.
    fn write_config(&self, patch: Value) -> String {
        let mut config = json!({
            "etcd": {"endpoint": self.cluster.endpoint()},
            "repository": {"url": self.backup.repository},
        });
        merge(&mut config, patch);
        let file = self.backup.path("case.yaml");
        std::fs::write(&file, config.to_string()).unwrap();
        file
    }

    /// Writes `text` to the file `name` in the temporary directory, and returns the file's path.
    fn write_file(&self, name: &str, text: &str) -> String {
        let file = self.backup.path(name);
        std::fs::write(&file, text).unwrap();
        file
    }
}

/// Merges `patch` into `target`. Objects are merged recursively, and other values are replaced.
fn merge(target: &mut Value, patch: Value) {
    match (target, patch) {
        (Value::Object(target), Value::Object(patch)) => {
            for (name, value) in patch {
                merge(target.entry(name).or_insert(Value::Null), value);
            }
        }
        (target, patch) => *target = patch,
    }
}

/// An HTTP server that counts requests and either sends a generated response or never responds.
struct StubHttpServer {
    address: String,
    request_count: Arc<AtomicUsize>,
}

impl StubHttpServer {
    /// Starts the server. `body` generates each response from the zero-based request number. With
    /// `None`, the server accepts connections but never responds.
    fn start(body: Option<fn(usize) -> String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let request_count = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&request_count);

        thread::spawn(move || {
            let mut open_connections = Vec::new();
            for mut stream in listener.incoming().flatten() {
                let request_number = counter.fetch_add(1, Ordering::SeqCst);
                let Some(body) = body else {
                    open_connections.push(stream);
                    continue;
                };

                let _ = stream.read(&mut [0; 4096]);
                let text = body(request_number);
                let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nConnection: close\r\n";
                let length = text.len();
                let _ = write!(stream, "{head}Content-Length: {length}\r\n\r\n{text}");
            }
        });
        Self { address, request_count }
    }

    fn url(&self) -> String {
        format!("http://{}/metrics", self.address)
    }

    fn request_count(&self) -> usize {
        self.request_count.load(Ordering::SeqCst)
    }
}
